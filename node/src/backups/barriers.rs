//! Makes the worker stand still for a backup's consistent point, until the release comes or the time is up.
//!
//! Reads under a lease go on meanwhile: they see the held state.
//!
//! Invariant (barrier-is-bounded): a store takes one barrier at a time, for [`BARRIER_MAX_US`] at most, and stands still for a twentieth of its
//! time at most, whatever it is asked.
//!
//! A barrier may *pin* the state of the ranges that the store leads, for their checksums. It stays pinned while those are being asked for.

use crate::Node;
use futures::channel::oneshot::{channel, Sender};
use parking_lot::{Condvar, Mutex};
use rangekv_backup::log_shipper::BARRIER_MAX_US;
use rangekv_proto::backup::{Barrier, Held};
use rangekv_proto::internal::admin_command::{Checksum, Kind};
use rangekv_proto::RangeId;
use rangekv_store::engine::AppliedState;
use rangekv_store::metrics::{Histogram, DURATIONS_NS};
use rangekv_store::worker::Worker;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// After a barrier, the next one is refused for so many times its length.
const REST_FACTOR: u32 = 19;

/// A pinned state that nobody has asked for is released after this time, or for the sake of so many others.
const PIN_IDLE_MAX: Duration = Duration::from_secs(30);
const PINS_MAX: usize = 4;

/// When it was last used, as an uptime, and the states by their ranges.
type PinnedRangeStates = (Duration, BTreeMap<u64, AppliedState>);

/// The barriers at which this store's worker pauses, so that a backup gets a consistent point.
pub struct BackupBarriers {
    /// By the ids of barriers. The worker holds the lock while it pins, so only threads that may block wait for it.
    pins: Mutex<BTreeMap<u64, PinnedRangeStates>>,
    /// Held while ranges get their timeline hashes.
    seeding: futures::lock::Mutex<()>,
    state: Mutex<BarrierState>,
    released: Condvar,
    /// How long the worker has stood still, ns.
    pub lengths: Histogram,
}

#[derive(Default)]
struct BarrierState {
    /// The id of the barrier that is asked for, and whether the worker has begun it.
    current: Option<(u64, bool)>,
    /// An uptime.
    rest_until: Duration,
}

impl Default for BackupBarriers {
    fn default() -> Self {
        BackupBarriers {
            pins: Mutex::default(),
            seeding: Default::default(),
            state: Mutex::default(),
            released: Condvar::new(),
            lengths: Histogram::new(DURATIONS_NS),
        }
    }
}

impl BackupBarriers {
    /// Ends a barrier. Returns whether the worker has stood still from its report until now.
    pub(super) fn release(&self, id: u64) -> bool {
        let ended = self.state.lock().current.take_if(|it| it.0 == id);
        self.released.notify_one();
        ended == Some((id, true))
    }

    /// Lets the next barrier begin at once. So the simulation fits many consistent points into a short run.
    pub fn skip_rest(&self) {
        self.state.lock().rest_until = Duration::ZERO;
    }
}

/// The state of a range at a barrier, if it is pinned. May block.
pub(super) fn pinned(node: &Node, barrier: u64, range: u64) -> Option<AppliedState> {
    let mut pins = node.backups.barriers.pins.lock();
    let (used, states) = pins.get_mut(&barrier)?;
    *used = node.world.uptime();
    states.get(&range).cloned()
}

/// Releases idle states. A damaged file can't be removed while any is pinned.
pub(super) fn expire_pins(node: &Node) {
    if let Some(mut pins) = node.backups.barriers.pins.try_lock() {
        pins.retain(|_, (used, _)| {
            node.world.since(*used) < PIN_IDLE_MAX && node.engine.damage().is_none()
        });
    }
}

/// Gives ranges their [timeline hashes](rangekv_store::payload::timeline_hash_after), by a checksum entry with a random key.
async fn seed_timelines(node: Arc<Node>, ranges: Vec<RangeId>) {
    let Some(_alone) = node.backups.barriers.seeding.try_lock() else {
        return;
    };
    for range in ranges {
        let from = node.world.random().to_be_bytes().to_vec().into();
        let entry = Kind::Checksum(Checksum { from, bytes_max: 1 });
        if let Err(error) = node.client.admin(range, entry, super::CALL_TIME_MAX).await {
            tracing::debug!(%error, %range, "no timeline hash; the next barrier tries again");
        }
    }
}

/// Answers when the worker stands still. The error says why it does not.
pub(super) async fn enter(node: &Arc<Node>, barrier: Barrier) -> Result<Held, &'static str> {
    {
        let mut state = node.backups.barriers.state.lock();
        if state.current.is_some() || node.world.uptime() < state.rest_until {
            return Err("it has just held for a backup");
        }
        state.current = Some((barrier.id, false));
    }
    let (report, held) = channel();
    node.machine.stand_still(ActiveBarrier {
        node: node.clone(),
        id: barrier.id,
        pins: barrier.pins,
        limit: Duration::from_micros(barrier.limit_us.min(BARRIER_MAX_US)),
        report: Some(report),
        began: None,
    });
    let held = held
        .await
        .map_err(|_| "the release came before the barrier began")?;
    let led = held.led.iter();
    let new = led.filter(|led| led.applied.is_some_and(|it| it.timeline == 0));
    let new = Vec::from_iter(new.flat_map(|led| &led.range).map(|it| RangeId(it.id)));
    if !new.is_empty() {
        node.world.spawn(seed_timelines(node.clone(), new));
    }
    Ok(held)
}

/// The worker's end of a barrier. A release counts only until this is dropped.
pub struct ActiveBarrier {
    node: Arc<Node>,
    id: u64,
    pins: bool,
    /// The worker waits no longer for the release.
    pub limit: Duration,
    report: Option<Sender<Held>>,
    began: Option<Duration>,
}

impl ActiveBarrier {
    /// Reports the state of the worker. Returns whether the worker must wait for the release.
    pub fn begin(&mut self, worker: &Worker) -> bool {
        let mut state = self.node.backups.barriers.state.lock();
        if state.current != Some((self.id, false)) {
            return false;
        }
        (state.current, self.began) = (Some((self.id, true)), Some(self.node.world.uptime()));
        drop(state);
        let mut held = worker.held();
        held.time_ms = self.node.time_ms();
        let mut pins = self.node.backups.barriers.pins.lock();
        let is_sent = self.report.take().is_some_and(|it| it.send(held).is_ok());
        // After the report, because this empties the write buffer.
        if is_sent && self.pins {
            let oldest = pins.values().map(|(used, _)| *used).min();
            let oldest = oldest.filter(|_| pins.len() >= PINS_MAX);
            pins.retain(|_, (used, _)| Some(*used) != oldest);
            pins.insert(self.id, (self.node.world.uptime(), worker.led_states()));
        }
        is_sent
    }

    /// Blocks until the release, for `time` at most.
    pub fn is_released_within(&self, time: Duration) -> bool {
        let barriers = &self.node.backups.barriers;
        let goes_on = |state: &mut BarrierState| state.current == Some((self.id, true));
        let mut state = barriers.state.lock();
        barriers.released.wait_while_for(&mut state, goes_on, time);
        !goes_on(&mut state)
    }
}

impl Drop for ActiveBarrier {
    fn drop(&mut self) {
        let Some(began) = self.began else { return };
        let (barriers, took) = (&self.node.backups.barriers, self.node.world.since(began));
        let mut state = barriers.state.lock();
        state.current.take_if(|(id, _)| *id == self.id);
        // A process that was paused meanwhile has not held for that long.
        let held = took.min(Duration::from_micros(BARRIER_MAX_US));
        state.rest_until = began + held * (1 + REST_FACTOR);
        barriers.lengths.observe(took.as_nanos() as u64);
    }
}
