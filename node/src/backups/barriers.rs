//! Makes the worker stand still for a backup's cut, until the release comes or the time is up.
//!
//! Reads under a lease go on meanwhile: they see the held state.
//!
//! Invariant (barrier-is-bounded): a store takes one barrier at a time, for [`BARRIER_MAX_US`] at most, and stands still for a twentieth of its
//! time at most, whatever it is asked.

use crate::Node;
use futures::channel::oneshot::{channel, Sender};
use parking_lot::{Condvar, Mutex};
use rangekv_backup::tailer::BARRIER_MAX_US;
use rangekv_proto::backup::{Barrier, Held};
use rangekv_store::metrics::{Histogram, DURATIONS_NS};
use rangekv_store::worker::Worker;
use std::sync::Arc;
use std::time::Duration;

/// After a barrier, the next one is refused for so many times its length.
const REST_FACTOR: u32 = 19;

/// See the module's documentation.
pub struct Barriers {
    state: Mutex<State>,
    released: Condvar,
    /// How long the worker has stood still, ns.
    pub lengths: Histogram,
}

#[derive(Default)]
struct State {
    /// The id of the barrier that is asked for, and whether the worker has begun it.
    current: Option<(u64, bool)>,
    /// An uptime.
    rest_until: Duration,
}

impl Default for Barriers {
    fn default() -> Self {
        Barriers {
            state: Mutex::default(),
            released: Condvar::new(),
            lengths: Histogram::new(DURATIONS_NS),
        }
    }
}

impl Barriers {
    /// Ends a barrier. Returns whether the worker has stood still from its report until now.
    pub(super) fn release(&self, id: u64) -> bool {
        let ended = self.state.lock().current.take_if(|it| it.0 == id);
        self.released.notify_one();
        ended == Some((id, true))
    }

    /// Lets the next barrier begin at once. So the simulation fits many cuts into a short run.
    pub fn skip_rest(&self) {
        self.state.lock().rest_until = Duration::ZERO;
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
    node.machine.stand_still(Standstill {
        node: node.clone(),
        id: barrier.id,
        limit: Duration::from_micros(barrier.limit_us.min(BARRIER_MAX_US)),
        report: Some(report),
        began: None,
    });
    held.await
        .map_err(|_| "the release came before the hold began")
}

/// The worker's end of a barrier. A release counts only until this is dropped.
pub struct Standstill {
    node: Arc<Node>,
    id: u64,
    /// The worker waits no longer for the release.
    pub limit: Duration,
    report: Option<Sender<Held>>,
    began: Option<Duration>,
}

impl Standstill {
    /// Reports the state of the worker. Returns whether the worker must wait for the release.
    pub fn begin(&mut self, worker: &Worker) -> bool {
        let mut state = self.node.backups.barriers.state.lock();
        if state.current != Some((self.id, false)) {
            return false;
        }
        (state.current, self.began) = (Some((self.id, true)), Some(self.node.world.uptime()));
        let mut held = worker.held();
        held.time_ms = self.node.time_ms();
        self.report.take().is_some_and(|it| it.send(held).is_ok())
    }

    /// Blocks until the release, for `time` at most.
    pub fn is_released_within(&self, time: Duration) -> bool {
        let barriers = &self.node.backups.barriers;
        let goes_on = |state: &mut State| state.current == Some((self.id, true));
        let mut state = barriers.state.lock();
        barriers.released.wait_while_for(&mut state, goes_on, time);
        !goes_on(&mut state)
    }
}

impl Drop for Standstill {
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
