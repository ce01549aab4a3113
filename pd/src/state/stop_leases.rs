//! Remembers which stores have been told that they may stop, so that the next leader of range 1 knows it too.
//!
//! The leader decides by its soft state (`leader/can_stop.rs`), and by the leases of one revision. A grant is a
//! compare-and-swap on that revision. So of two grants that were decided without knowing of each other, one is refused.

use super::refuse;
use crate::config::Config;
use crate::keys;
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::placement_command::GrantStopLease;
use rangekv_proto::internal::stop_leases::Lease;
use rangekv_proto::internal::{PlacementState, StopLeases};

/// The leases that have not expired at `now_ms`, by the clock of range 1; `None` = there never were any.
pub(super) fn read(
    view: &dyn View,
    state: &PlacementState,
    now_ms: u64,
) -> Result<Option<StopLeases>, String> {
    let Some(record) = view.get(keys::STOP_LEASES) else {
        return Ok(None);
    };
    let all = StopLeases::decode(record);
    let mut all = all.map_err(|e| format!("the record of stop leases is unreadable: {e}"))?;
    let lease_ms = Config::of(state).stop_lease_ms;
    // A clock that was set far back must not make a lease last.
    all.leases
        .retain(|it| now_ms.abs_diff(it.granted_ms) < lease_ms);
    Ok(Some(all))
}

/// Gives a store a lease, or renews it.
pub(super) fn grant(
    state: &PlacementState,
    c: &GrantStopLease,
    now_ms: u64,
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    let Some(record) = state.stores.iter().find(|s| s.store == c.store) else {
        return refuse(format!("there is no store {}", c.store));
    };
    let mut all = read(txn, state, now_ms)?.unwrap_or_default();
    if all.revision != c.expected {
        return refuse("another store has just been allowed to stop; ask again");
    }
    all.revision += 1;
    all.leases.retain(|it| it.store != c.store);
    all.leases.push(Lease {
        store: c.store,
        starts: record.starts + u32::from(c.is_down),
        granted_ms: now_ms,
    });
    txn.put(keys::STOP_LEASES, all.encode_to_vec());
    Ok(())
}
