//! What a process does while its worker is stuck, most often in a disk that hangs.
//!
//! The replicas of a stuck worker are as good as dead, and the other stores elect new leaders. The rest of the process goes on as
//! a router without a store. The watchdog of the process, or the simulation, applies these rules.
//!
//! Invariants:
//! - silent-without-disk: a worker whose sync is [overdue](Worker::is_sync_overdue) runs no rounds, even if another thread does the sync. Its
//!   heartbeats would keep leaderships that it can't use.
//! - stuck-holds-nobody: no request waits in the mailbox of a stuck worker. The senders of those that it has already taken stop
//!   waiting by themselves, and ask the other replicas for the outcome.

use super::Worker;
use crate::event::Event;
use rangekv_proto::RequestError;

/// A worker is stuck when it has spent so long on one step, ns. By then the others are electing new leaders.
pub const STUCK_NS: u64 = 1_250_000_000;

/// A sync is overdue after this time if other stores are quicker, ns.
const OUTRUN_NS: u64 = 500_000_000;

/// A sync is overdue after this time in any case, ns. Clients wait no longer.
const OVERDUE_NS: u64 = 5_000_000_000;

impl Worker {
    /// Whether the worker must wait for a sync that another thread began `age_ns` ago. If all disks stall alike, nobody could take over,
    /// and the leases still serve reads. Replicas that are assigned to secondary workers don't count.
    pub fn is_sync_overdue(&self, age_ns: u64) -> bool {
        let mut logs = self.replicas.values().map(|it| &it.raw.raft.raft_log);
        age_ns >= OVERDUE_NS || age_ns >= OUTRUN_NS && logs.any(|it| it.committed > it.persisted)
    }
}

/// Whether `event` must not wait for a stuck worker. Messages would pile up without bound, and Raft sends them again.
pub fn is_turned_away(event: &Event) -> bool {
    matches!(
        event,
        Event::Request { .. } | Event::Raft { .. } | Event::Inspect(_)
    )
}

/// Ends such an event. A request is refused.
pub fn turn_away(event: Event) {
    if let Event::Request { sink, token, .. } = event {
        let why = "the store is stuck, waiting for its disk or a core".into();
        sink.complete(token, Err(RequestError::Unavailable(why)));
    }
}
