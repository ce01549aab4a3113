//! Has the worker hold its writes for a backup's consistent point, until the release comes or the time is up.
//!
//! Invariant (barrier-is-bounded): a store takes one barrier at a time, for [`BARRIER_MAX_US`] at most. Whatever it is asked, it
//! [rests](barrier_period_us) in between, apart from a burst of [`CREDIT`]. The barriers of flushes rest apart from the others, so that
//! they can't crowd those out.
//!
//! A barrier may *pin* the state of the ranges that the store leads, for their checksums. It stays pinned while those are being asked for.

use crate::Node;
use futures::channel::oneshot::channel;
use parking_lot::Mutex;
use rangekv_backup::log_shipper::{BARRIER_MAX_US, barrier_period_us, point_records};
use rangekv_proto::backup::{Barrier, Held};
use rangekv_proto::internal::admin_command::{Checksum, Kind};
use rangekv_proto::{PLACEMENT_RANGE, RangeId};
use rangekv_store::engine::AppliedState;
use rangekv_store::event::Event;
use rangekv_store::metrics::{DURATIONS_NS, Histogram};
use rangekv_store::worker::Worker;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A barrier is granted although so much of the rest is left. So a failed try can be repeated.
const CREDIT: Duration = Duration::from_secs(4);

/// A pinned state that nobody has asked for is released after this time, or for the sake of so many others.
const PIN_IDLE_MAX: Duration = Duration::from_secs(30);
const PINS_MAX: usize = 4;

/// When it was last used, as an uptime, and the states by their ranges.
type PinnedRangeStates = (Duration, BTreeMap<u64, AppliedState>);

/// The barriers at which this store's writes wait, so that a backup gets a consistent point.
pub struct BackupBarriers {
    /// By the ids of barriers. The worker holds the lock while it pins, so only threads that may block wait for it.
    pins: Mutex<BTreeMap<u64, PinnedRangeStates>>,
    /// Held while ranges get their timeline hashes.
    seeding: futures::lock::Mutex<()>,
    state: Mutex<BarrierState>,
    /// How long the writes of clients have waited, ns.
    pub lengths: Histogram,
}

#[derive(Default)]
struct BarrierState {
    /// The last barrier, until it is released.
    current: Option<OpenBarrier>,
    /// Uptimes: for log shippers, and for flushes.
    rest_until: [Duration; 2],
}

struct OpenBarrier {
    id: u64,
    is_for_flush: bool,
    /// An uptime.
    began: Duration,
    limit: Duration,
    /// `None` until the worker has made it.
    report: Option<Held>,
}

impl Default for BackupBarriers {
    fn default() -> Self {
        BackupBarriers {
            pins: Mutex::default(),
            seeding: Default::default(),
            state: Mutex::default(),
            lengths: Histogram::new(DURATIONS_NS),
        }
    }
}

impl BackupBarriers {
    /// Ends the current barrier, and adds its rest. A store that leads only range 1 has let no client wait.
    fn end(&self, state: &mut BarrierState, now: Duration) -> Option<Held> {
        let barrier = state.current.take()?;
        let took = now.saturating_sub(barrier.began).min(barrier.limit);
        let leads_data = |held: &Held| {
            let mut ranges = held.led.iter().flat_map(|led| &led.range);
            ranges.any(|it| it.id != PLACEMENT_RANGE.0)
        };
        if barrier.report.as_ref().is_none_or(leads_data) {
            let period = Duration::from_micros(barrier_period_us(took.as_micros() as u64));
            let until = &mut state.rest_until[usize::from(barrier.is_for_flush)];
            *until = barrier.began.max(*until) + period;
            self.lengths.observe(took.as_nanos() as u64);
        }
        barrier.report
    }

    /// Lets the next barrier begin at once. So the simulation fits many consistent points into a short run.
    pub fn skip_rest(&self) {
        self.state.lock().rest_until = Default::default();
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

/// Answers when the worker holds. The error says why it does not.
pub(super) async fn enter(node: &Arc<Node>, barrier: Barrier) -> Result<Held, &'static str> {
    let (barriers, now) = (&node.backups.barriers, node.world.uptime());
    let limit = Duration::from_micros(barrier.limit_us.min(BARRIER_MAX_US));
    let (this, (sender, reported)) = (node.clone(), channel());
    // Nobody waits any more if the caller has hung up.
    let report = Box::new(move |worker: &Worker| drop(sender.send(report(&this, worker, barrier))));
    if limit.is_zero() {
        node.machine.push(Event::Inspect(report));
    } else {
        let state = &mut *barriers.state.lock();
        if matches!(&state.current, Some(it) if now < it.began + it.limit) {
            return Err("it holds for another backup");
        }
        barriers.end(state, now);
        if now + CREDIT < state.rest_until[usize::from(barrier.with_records)] {
            return Err("it has just held for a backup");
        }
        state.current = Some(OpenBarrier {
            id: barrier.id,
            is_for_flush: barrier.with_records,
            began: now,
            limit,
            report: None,
        });
        node.machine
            .push(Event::Hold(limit.as_nanos() as u64, report));
    }
    let ended = "the barrier has ended before its report";
    let (mut held, states) = reported.await.map_err(|_| ended)?;
    let led = held.led.iter();
    let new = led.filter(|led| led.applied.is_some_and(|it| it.timeline == 0));
    let new = Vec::from_iter(new.flat_map(|led| &led.range).map(|it| RangeId(it.id)));
    if !new.is_empty() {
        node.world.spawn(seed_timelines(node.clone(), new));
    }
    if barrier.with_records {
        let led = held.led.clone();
        let records = node.world.blocking(move || point_records(&led, &states));
        held.records = records.await.map_err(|_| ended)?;
    }
    Ok(held)
}

/// The worker's state, and the states of its ranges if their records are wanted.
fn report(node: &Node, worker: &Worker, barrier: Barrier) -> (Held, BTreeMap<u64, AppliedState>) {
    let (barriers, mut held) = (&node.backups.barriers, worker.held());
    if let Some(open) = barriers
        .state
        .lock()
        .current
        .as_mut()
        .filter(|it| it.id == barrier.id)
    {
        open.report = Some(held.clone());
    }
    held.time_ms = node.time_ms();
    if barrier.pins {
        let mut pins = barriers.pins.lock();
        let oldest = pins.values().map(|(used, _)| *used).min();
        let oldest = oldest.filter(|_| pins.len() >= PINS_MAX);
        pins.retain(|_, (used, _)| Some(*used) != oldest);
        pins.insert(barrier.id, (node.world.uptime(), worker.led_states()));
    }
    let states = barrier.with_records.then(|| worker.led_states());
    (held, states.unwrap_or_default())
}

/// Ends a barrier. Returns whether its report is still true.
pub(super) async fn release(node: &Node, id: u64) -> bool {
    let (barriers, (sender, is_same)) = (&node.backups.barriers, channel());
    {
        let state = &mut *barriers.state.lock();
        if state.current.as_ref().is_none_or(|it| it.id != id) {
            return false;
        }
        let before = barriers.end(state, node.world.uptime());
        node.machine.push(Event::Release(Box::new(move |worker| {
            _ = sender.send(before == Some(worker.held()));
        })));
    }
    is_same.await.unwrap_or(false)
}
