//! `XDELEX XACKDEL`, and what `KEEPREF`, `DELREF` and `ACKED` mean, as in Redis 8.8.
//!
//! Consumer groups refer to the entries that are pending in them. An entry can be removed and stay pending (`KEEPREF`), it
//! can be removed from all groups as well (`DELREF`), or it is removed only when no group needs it any more (`ACKED`).

use super::RedisStream;
use super::group::ConsumerGroup;
use super::id::StreamId;
use super::write::delete;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::reply::{self, ReplyWriter};
use crate::types::arguments::bounded;
use bytes::Bytes;
use rangekv_model::eval::View;

/// The policy for the groups' references to an entry that is removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum PendingRefPolicy {
    #[default]
    Keep,
    Delete,
    /// An entry stays until all groups have got and acknowledged it.
    Acked,
}

/// Answers for an id.
const MISSING: i64 = -1;
const REMOVED: i64 = 1;
/// The entry stays, because a group needs it.
const NEEDED: i64 = 2;

impl PendingRefPolicy {
    /// The option with this name.
    pub fn parse(name: &[u8]) -> Option<PendingRefPolicy> {
        match &name.to_ascii_lowercase()[..] {
            b"keepref" => Some(PendingRefPolicy::Keep),
            b"delref" => Some(PendingRefPolicy::Delete),
            b"acked" => Some(PendingRefPolicy::Acked),
            _ => None,
        }
    }
}

/// The groups of a stream, while entries are removed.
pub(super) struct ReferencingGroups {
    all: Vec<ConsumerGroup>,
    /// Indexes of those to save.
    changed: Vec<bool>,
}

impl ReferencingGroups {
    pub fn open(view: &dyn View, stream: &RedisStream) -> ReferencingGroups {
        let all = stream.all_groups(view);
        let changed = vec![false; all.len()];
        ReferencingGroups { all, changed }
    }

    /// Whether a group has the entry pending, or has still to get it.
    pub fn need(&self, view: &dyn View, id: StreamId) -> bool {
        let mut groups = self.all.iter();
        groups.any(|group| id > group.last || group.pending_at(view, id).is_some())
    }

    /// Removes the entry from all groups.
    pub fn forget(&mut self, call: &mut CommandCall, id: StreamId) {
        for index in 0..self.all.len() {
            self.acknowledge(call, index, id);
        }
    }

    /// Removes the entry from one group; returns whether it was pending there.
    fn acknowledge(&mut self, call: &mut CommandCall, index: usize, id: StreamId) -> bool {
        let group = &mut self.all[index];
        let Some(pending) = group.pending_at(&*call.txn, id) else {
            return false;
        };
        group.take(call, id, &pending);
        self.changed[index] = true;
        true
    }

    pub fn save(&mut self, call: &mut CommandCall) {
        for (group, changed) in self.all.iter_mut().zip(&self.changed) {
            if *changed {
                group.save(call);
            }
        }
    }
}

/// Finds `[KEEPREF | DELREF | ACKED] IDS count id …`, in any order.
fn options(args: &[Bytes]) -> CommandResult<(PendingRefPolicy, &[Bytes])> {
    let (mut refs, mut ids) = (None, None);
    let mut rest = args;
    while let [option, behind @ ..] = rest {
        rest = behind;
        if let Some(named) = PendingRefPolicy::parse(option) {
            if refs.replace(named).is_some() {
                return Err(CommandError::Syntax);
            }
            continue;
        }
        let [count, behind @ ..] = behind else {
            return Err(CommandError::Syntax);
        };
        if !option.eq_ignore_ascii_case(b"ids") || ids.is_some() {
            return Err(CommandError::Syntax);
        }
        let count = bounded(count, 1.., "ERR Number of IDs must be a positive integer")? as usize;
        let (named, behind) = behind.split_at_checked(count).ok_or(CommandError::Of(
            "ERR The `numids` parameter must match the number of arguments",
        ))?;
        (ids, rest) = (Some(named), behind);
    }
    let ids = ids.ok_or(CommandError::Syntax)?;
    Ok((refs.unwrap_or_default(), ids))
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id …`: for each id whether the entry was removed.
pub(crate) fn xdelex(call: &mut CommandCall) -> CommandResult {
    let stream = call.stream_at(1)?;
    let (refs, ids) = options(&call.args[2..])?;
    let Some(stream) = stream else {
        return Ok(all_missing(call, ids.len()));
    };
    remove(call, stream, refs, ids, None)
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id …`: for each id whether the entry was acknowledged, and
/// removed.
pub(crate) fn xackdel(call: &mut CommandCall) -> CommandResult {
    let stream = call.stream_at(1)?;
    let (refs, ids) = options(&call.args[3..])?;
    let exists = |stream: &RedisStream| stream.group(&*call.txn, &call.args[2]).is_some();
    let Some(stream) = stream.filter(exists) else {
        return Ok(all_missing(call, ids.len()));
    };
    let group = call.args[2].clone();
    remove(call, stream, refs, ids, Some(group))
}

fn all_missing(call: &CommandCall, count: usize) -> Bytes {
    reply::array_of(call.protocol, 0..count, |reply, _| reply.int(MISSING))
}

/// Removes entries. If a group is named, only those that are pending there, and it has them no longer.
fn remove(
    call: &mut CommandCall,
    mut stream: RedisStream,
    refs: PendingRefPolicy,
    ids: &[Bytes],
    group: Option<Bytes>,
) -> CommandResult {
    let ids = StreamId::parse_all(ids)?;
    let mut groups = ReferencingGroups::open(&*call.txn, &stream);
    let index = group.and_then(|name| groups.all.iter().position(|group| group.name == name));
    let (first, length) = (stream.first, stream.length);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(ids.len());
    for id in &ids {
        let was_pending = index.map(|index| groups.acknowledge(call, index, *id));
        reply.int(if was_pending == Some(false) {
            MISSING
        } else if refs == PendingRefPolicy::Acked && groups.need(&*call.txn, *id) {
            NEEDED
        } else {
            if refs == PendingRefPolicy::Delete {
                groups.forget(call, *id);
            }
            let existed = delete(call, &mut stream, *id);
            if existed || was_pending == Some(true) {
                REMOVED
            } else {
                MISSING
            }
        });
    }
    groups.save(call);
    if stream.length < length {
        if ids.contains(&first) {
            stream.settle_first(&*call.txn);
        }
        call.save_stream(&stream);
        call.notify(EventClasses::STREAM, "xdel", 1);
    }
    Ok(reply.finish())
}
