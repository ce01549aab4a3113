//! Finds the clients' commands and keys in a request to a range, for the lists of hot keys.

use super::InternalCommand;
use crate::command_codec::{DecodedCommand, encode_slices};
use crate::exec;
use crate::layout::keys::record_key;
use crate::range_answer::RangeAnswer;
use crate::reply::parse::array;
use crate::table::cross_range_plan::CrossRangePlan;
use crate::table::spec::{self, CommandSpec};
use bytes::Bytes;

/// See [`Evaluator::parts`](rangekv_model::eval::Evaluator::parts). `MGET` and `MSET` have a part for each key, so that a large value
/// does not count for its neighbours. A value of `MSET` stands in the place of its part's reply, where it counts without being copied.
pub(crate) fn parts(command: &DecodedCommand, reply: &Bytes) -> Vec<(Bytes, Bytes)> {
    let (name, rest) = (&command.args[0], &command.args[1..]);
    let replies = || array(&RangeAnswer::decode(reply.clone()).into_reply().1);
    let by_key = |each: usize| {
        let part = |key: &Bytes| encode_slices(command.protocol, command.db, &[name, key]);
        rest.iter().step_by(each).map(part).collect()
    };
    let values = || rest.iter().skip(1).step_by(2).cloned().collect();
    let carried = || exec::parts(&command.args).unwrap_or_default().1.to_vec();
    let (commands, replies): (Vec<Bytes>, _) = match InternalCommand::parse(name) {
        Some(InternalCommand::Exec) => (carried(), replies()),
        Some(InternalCommand::OptimisticRead) => {
            (carried(), replies().and_then(|it| array(it.last()?)))
        }
        Some(_) => return Vec::new(),
        None => match spec::lookup(name).map(|spec| (spec.plan, spec.last_key)) {
            Some((CrossRangePlan::JoinArrays, -1)) if rest.len() > 1 => (by_key(1), replies()),
            Some((CrossRangePlan::SetPairs, -1)) if rest.len() > 2 => (by_key(2), Some(values())),
            _ => return Vec::new(),
        },
    };
    let replies = replies.into_iter().flatten();
    let replies = replies.chain(std::iter::repeat(Bytes::new()));
    commands.into_iter().zip(replies).collect()
}

/// See [`Evaluator::accesses`](rangekv_model::eval::Evaluator::accesses).
pub(crate) fn of(command: &DecodedCommand, writes: bool) -> Vec<(Bytes, bool)> {
    let DecodedCommand { db, args, .. } = command;
    let read = |key: &Bytes| (record_key(*db, key), false);
    match InternalCommand::parse(&args[0]) {
        // Without commands, it only checks that the keys of an earlier read are unchanged.
        Some(InternalCommand::Exec | InternalCommand::OptimisticRead) => Vec::new(),
        Some(InternalCommand::Records) => args.iter().skip(2).map(read).collect(),
        Some(InternalCommand::Named) => args.iter().skip(1).step_by(2).map(read).collect(),
        internal => {
            let only_reads = internal == Some(InternalCommand::Get)
                || spec::lookup(&args[0]).is_some_and(CommandSpec::is_readonly);
            let keys = crate::record_keys(*db, args).into_iter();
            keys.map(|key| (key, writes && !only_reads)).collect()
        }
    }
}
