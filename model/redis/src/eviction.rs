//! Redis as a cache: the policies of `maxmemory`, the commands that it refuses, and the removal of the keys that a node has chosen to evict.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::{self, EventClasses};
use crate::internal::InternalCommand;
use crate::layout::keys::{self, Database, DatabaseLayout, DatabaseSet};
use crate::layout::value::ValueRecord;
use crate::table::cross_range_plan::CrossRangePlan;
use crate::table::spec::{self, CommandFlags, CommandSpec};
use crate::table::subcommands;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, View};

/// The order in which keys are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionOrder {
    /// Those that were not used for longest.
    LeastRecentlyUsed,
    /// Those that were not written for longest.
    LeastRecentlyModified,
    /// Those that are used least often.
    LeastFrequentlyUsed,
    /// Any.
    Random,
    /// Those that expire next.
    Expiry,
}

/// A `maxmemory-policy` that evicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionPolicy {
    /// Only keys with an expiry time are evicted.
    pub is_volatile: bool,
    /// Which of them go first.
    pub order: EvictionOrder,
}

impl EvictionPolicy {
    /// The policy with one of the names in [`POLICIES`](rangekv_proto::settings::POLICIES); `None` = `noeviction`.
    pub fn named(name: &str) -> Option<EvictionPolicy> {
        let (keys, order) = name.split_once('-')?;
        let order = match order {
            "lru" => EvictionOrder::LeastRecentlyUsed,
            "lrm" => EvictionOrder::LeastRecentlyModified,
            "lfu" => EvictionOrder::LeastFrequentlyUsed,
            "random" => EvictionOrder::Random,
            _ => EvictionOrder::Expiry,
        };
        Some(EvictionPolicy {
            is_volatile: keys == "volatile",
            order,
        })
    }
}

/// The bound of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryQuota {
    /// Its own `maxmemory`, or else the cluster's; 0 = none.
    pub limit_bytes: u64,
    /// The keys and values of all databases that share this bound; `None` without a bound.
    pub used_bytes: Option<u64>,
    /// The name of its policy.
    pub policy: String,
}

/// The error for a client's command in database `db`, if it may add data to one of the `full` databases.
/// A value that has been uploaded is not refused, since its chunks would stay.
#[inline]
pub fn refusal(
    full: DatabaseSet,
    db: Database,
    spec: &CommandSpec,
    args: &[Bytes],
) -> Option<Bytes> {
    (!full.is_empty() && is_refused(full, db, spec, args))
        .then(|| CommandError::MemoryExceeded.to_reply())
}

#[cold]
fn is_refused(full: DatabaseSet, db: Database, spec: &CommandSpec, args: &[Bytes]) -> bool {
    let is_full = |db: Database| full.contains(db.number);
    let flags = subcommands::named(spec, args).map_or(spec.flags, |sub| sub.flags);
    let grows = flags.contains(CommandFlags::DENYOOM)
        && !spec::only_reads(args)
        && !InternalCommand::is_reserved(&args[0]);
    if !matches!(spec.plan, CrossRangePlan::Transfer(_)) {
        return grows && is_full(db);
    }
    let named = spec::record_keys(spec, db, args);
    let destination = named.last().and_then(|key| keys::slot_and_database(key));
    destination.is_some_and(|(_, to)| is_full(to) && (grows || !is_full(db)))
}

/// Runs `copy`, which writes the value of a renamed key at `key`. Its bytes don't count for `maxmemory` while the old ones do.
pub(crate) fn renaming(
    call: &mut CommandCall,
    key: &[u8],
    copy: impl FnOnce(&mut CommandCall) -> CommandResult<()>,
) -> CommandResult<()> {
    let before = call.txn.size().1;
    copy(call)?;
    if let Some(cache) = call.context.cache {
        cache.note_rename(key, (call.txn.size().1 - before) as u64);
    }
    Ok(())
}

/// Notes an access to the key with this record key.
#[inline]
pub(crate) fn touch(context: &EvalContext<'_>, key: &[u8], writes: bool) {
    if let Some(cache) = context.cache {
        cache.touch(key, writes, context.seed);
    }
}

/// The command that evicts the keys with these record keys, as far as `policy` still allows it.
pub fn command(
    layout: DatabaseLayout,
    policy: EvictionPolicy,
    keys: impl Iterator<Item = Bytes>,
) -> Bytes {
    let which = if policy.is_volatile {
        "volatile"
    } else {
        "allkeys"
    };
    InternalCommand::Evict.encode(layout.first(), [which.into()].into_iter().chain(keys))
}

/// The first byte of the reply to [`command`]. No other [answer](crate::range_answer) begins with it. A store sends that command only to
/// itself, so the encoding needs no cluster version.
const EVICTED: u8 = 3;

/// Reads the reply to [`command`]: the number of keys that were removed. `None` if it is an error.
pub fn evicted_keys(reply: &[u8]) -> Option<u64> {
    let keys = reply.strip_prefix(&[EVICTED])?.try_into().ok()?;
    Some(u64::from_be_bytes(keys))
}

/// `\0EVICT volatile|allkeys record-key …`: answers their [number](evicted_keys). The elements of the keys become garbage.
/// It skips keys that others hold, so that none of them delays the rest.
pub(crate) fn evict(call: &mut CommandCall) -> CommandResult {
    let (is_volatile, mut evicted) = (call.args[1] == "volatile", 0_u64);
    for key in &call.args[2..] {
        let is_free = call.contains(key) && !call.txn.is_held(key);
        let record = is_free.then(|| call.txn.get(key));
        let value = record.flatten().map(ValueRecord::parse);
        // Garbage collection removes keys that have expired, with another event.
        if value.is_some_and(|it| {
            !it.is_expired(call.context.now_ms) && (!is_volatile || it.expires_at_ms.is_some())
        }) {
            call.delete(key.clone());
            events::note(call.txn, EventClasses::EVICTED, "evicted", key);
            evicted += 1;
        }
    }
    Ok([&[EVICTED][..], &evicted.to_be_bytes()].concat().into())
}
