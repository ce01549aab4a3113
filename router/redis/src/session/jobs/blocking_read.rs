//! `XREAD` and `XREADGROUP` with `BLOCK` on a connection.
//!
//! They wait as [other commands](super::blocking) do. `$` means what is added after the command, so its value is asked for
//! first. All tries then have ids in its place.

use super::JobStep;
use crate::cross_range::CrossRangeWait;
use crate::reply as parse;
use bytes::Bytes;
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{CommandGroup, CommandSpec};
use rangekv_model_redis::types::stream::blocking_read::BlockingReadArgs;

/// An `XREADGROUP` with `CLAIM` tries again after so many milliseconds. No write tells it that an entry has become idle.
const CLAIM_AGAIN_MS: u64 = 200;

/// When a command must try again although none of its keys has been written.
pub(crate) fn next_try_ms(args: &[Bytes], now_ms: u64) -> u64 {
    match BlockingReadArgs::parse(args) {
        Some(follow) if follow.claims => now_ms + CLAIM_AGAIN_MS,
        _ => u64::MAX,
    }
}

/// Whether the command is an `XREAD` that waits and still has a `$`.
pub(crate) fn has_open_end(spec: &CommandSpec, args: &[Bytes]) -> bool {
    spec.plan == CrossRangePlan::ReadStreams
        && BlockingReadArgs::parse(args).is_some_and(|follow| follow.has_open_end(args))
}

/// The same wait, but for entries if the command reads streams.
pub(crate) fn for_entries(
    wait: CrossRangeWait,
    spec: &CommandSpec,
    args: &[Bytes],
) -> CrossRangeWait {
    let follow = BlockingReadArgs::parse(args).filter(|_| spec.group == CommandGroup::Stream);
    let Some(follow) = follow else {
        return wait;
    };
    let ids = follow.keys.clone().map(|key| follow.after(args, key));
    let ids = ids.collect();
    wait.for_entries(follow.group, ids)
}

/// Puts the ids at which the streams of an `XREAD` end in the places of its `$`. `reply` has these ids, or is an error.
pub(crate) fn ends_known(args: &mut [Bytes], reply: Bytes) -> JobStep {
    let (Some(follow), Some(ids)) = (BlockingReadArgs::parse(args), parse::array(&reply)) else {
        return JobStep::Reply(reply);
    };
    for (key, id) in follow.keys.clone().zip(ids) {
        let typed = &mut args[follow.id_of(key)];
        if let Some(Some(id)) = parse::bulk(&id).filter(|_| *typed == "$") {
            *typed = id;
        }
    }
    JobStep::StartAgain
}
