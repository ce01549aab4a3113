//! Scatter-gather: commands that are split into a sub-command per range, and whose reply is merged from the replies of the
//! sub-commands: `MGET`, sums such as `DEL`, and commands that combine values, such as `LCS` and `SUNION`.
//! The values of the latter are fetched and combined here.
//!
//! The sub-commands are steps of a transaction across ranges ([`crate::cross_range`]), which makes the command atomic.

use crate::reply as parse;
use crate::session::commands::array_of;
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::raw_reads;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_proto::Route;
use rangekv_router::cache::Routes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The rule that merges the replies to the sub-commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplyMerge {
    /// Elements in the order of the keys.
    Array,
    /// The sum of integers.
    Sum,
    /// Values, which LCS compares here.
    Lcs,
    /// Records, over which the command is evaluated here.
    Records,
}

/// A command that is split into sub-commands.
#[derive(Debug)]
pub(crate) struct ScatterGatherJob {
    merge: ReplyMerge,
    db: Database,
    protocol: RespVersion,
    /// The command as the client sent it.
    args: Vec<Bytes>,
    /// Positions of its keys among the arguments.
    positions: Vec<usize>,
    parts: Vec<SubCommand>,
    unanswered: usize,
    /// An error reply to a sub-command, which becomes the reply to the whole command.
    failed: Option<Bytes>,
}

#[derive(Debug)]
struct SubCommand {
    /// Indexes into `positions`.
    of: Vec<u32>,
    reply: Option<Bytes>,
}

/// Keys that lie in one range: its route, and their indexes in ascending order.
pub(crate) type RangeKeyGroup = (Option<Arc<Route>>, Vec<u32>);

/// Groups keys by the range that holds them. Keys without a route form the last group.
pub(crate) fn group(cache: &Routes, keys: &[Bytes], of: &[u32]) -> Vec<RangeKeyGroup> {
    let mut order = of.to_vec();
    order.sort_unstable_by(|a, b| keys[*a as usize].cmp(&keys[*b as usize]));
    let mut groups: Vec<RangeKeyGroup> = Vec::new();
    let mut unrouted = Vec::new();
    for index in order {
        let key = &keys[index as usize];
        match groups.last_mut() {
            Some((Some(route), group)) if route.range.contains(key) => group.push(index),
            _ => match cache.lookup(key) {
                Some(route) => groups.push((Some(route.clone()), vec![index])),
                None => unrouted.push(index),
            },
        }
    }
    if !unrouted.is_empty() {
        groups.push((None, unrouted));
    }
    for (_, group) in &mut groups {
        group.sort_unstable();
    }
    groups
}

/// As [`group`], for all keys.
pub(crate) fn group_all(cache: &Routes, keys: &[Bytes]) -> Vec<RangeKeyGroup> {
    let all: Vec<u32> = (0..keys.len() as u32).collect();
    group(cache, keys, &all)
}

/// How a command over several ranges is merged; `None` if it can't be split.
pub(crate) fn merge_of(spec: &CommandSpec) -> Option<ReplyMerge> {
    match spec.plan {
        CrossRangePlan::JoinArrays => Some(ReplyMerge::Array),
        CrossRangePlan::AddIntegers => Some(ReplyMerge::Sum),
        CrossRangePlan::Lcs => Some(ReplyMerge::Lcs),
        CrossRangePlan::OverRecords => Some(ReplyMerge::Records),
        _ => None,
    }
}

/// Adds the records in a range's reply; `None` if it can't be read.
pub(crate) fn take_records(all: &mut BTreeMap<Bytes, Bytes>, reply: &Bytes) -> Option<()> {
    for [name, value] in parse::array(reply)?.as_chunks().0 {
        all.insert(parse::bulk(name)??, parse::bulk(value)??);
    }
    Some(())
}

impl ScatterGatherJob {
    /// A command without sub-commands yet.
    pub fn new(
        merge: ReplyMerge,
        spec: &CommandSpec,
        db: Database,
        protocol: RespVersion,
        args: Vec<Bytes>,
    ) -> Self {
        let positions = spec::keys(spec, &args).collect();
        ScatterGatherJob {
            merge,
            db,
            protocol,
            args,
            positions,
            parts: Vec::new(),
            unanswered: 0,
            failed: None,
        }
    }

    /// Adds a sub-command over the keys with these indexes. Returns the arguments of its command.
    pub fn add(&mut self, of: Vec<u32>) -> Vec<Bytes> {
        let keys = of.iter().map(|i| self.positions[*i as usize]);
        let arg = |at: usize| self.args[at].clone();
        let args: Vec<Bytes> = match self.merge {
            // A sub-command of LCS has one key. LCS is not split if one range holds both keys.
            ReplyMerge::Lcs => vec!["GET".into(), arg(self.positions[of[0] as usize])],
            ReplyMerge::Records => raw_reads::arguments(&self.args[0], keys.map(arg)),
            ReplyMerge::Array | ReplyMerge::Sum => {
                // The path of `JSON.MGET` follows its keys.
                let rest = self.positions.last().map_or(1, |at| at + 1)..self.args.len();
                Vec::from_iter([0].into_iter().chain(keys).chain(rest).map(arg))
            }
        };
        self.parts.push(SubCommand { of, reply: None });
        self.unanswered += 1;
        args
    }

    /// Takes in the reply to a sub-command. Returns the whole reply if it was the last sub-command.
    pub fn answer(&mut self, part: u32, reply: Bytes) -> Option<Bytes> {
        if parse::is_error(&reply) {
            let reply = match self.merge {
                ReplyMerge::Lcs => CommandError::LcsNotStrings.to_reply(),
                ReplyMerge::Array | ReplyMerge::Sum | ReplyMerge::Records => reply,
            };
            self.failed.get_or_insert(reply);
        } else {
            self.parts[part as usize].reply = Some(reply);
        }
        self.unanswered -= 1;
        if self.unanswered > 0 {
            return None;
        }
        let whole = self.failed.take().or_else(|| self.merged());
        Some(whole.unwrap_or_else(|| {
            reply::error("ERR a range answered with a reply that can't be merged")
        }))
    }

    fn merged(&self) -> Option<Bytes> {
        match self.merge {
            ReplyMerge::Sum => {
                let mut sum = 0i64;
                for part in &self.parts {
                    sum = sum.checked_add(parse::int(part.reply.as_ref()?)?)?;
                }
                Some(reply::int(sum))
            }
            ReplyMerge::Array => {
                let mut elements = vec![Bytes::new(); self.positions.len()];
                for part in &self.parts {
                    let of_sub_command = parse::array(part.reply.as_ref()?)?;
                    if of_sub_command.len() != part.of.len() {
                        return None;
                    }
                    for (i, element) in part.of.iter().zip(of_sub_command) {
                        elements[*i as usize] = element;
                    }
                }
                Some(array_of(self.protocol, &elements))
            }
            ReplyMerge::Records => {
                let (mut all, db) = (BTreeMap::new(), self.db);
                for part in &self.parts {
                    take_records(&mut all, part.reply.as_ref()?)?;
                }
                let reply = raw_reads::evaluate_over(&all, self.protocol, db, &self.args);
                Some(reply)
            }
            ReplyMerge::Lcs => {
                let mut values = [Bytes::new(), Bytes::new()];
                for part in &self.parts {
                    let value = parse::bulk(part.reply.as_ref()?)?.unwrap_or_default();
                    *values.get_mut(part.of[0] as usize)? = value;
                }
                let [a, b] = &values;
                Some(rangekv_model_redis::lcs(self.protocol, &self.args, a, b))
            }
        }
    }
}
