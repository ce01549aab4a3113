//! Makes the worker stand still for a backup's cut, until the release comes or the time is up.
//!
//! Reads under a lease go on meanwhile: they see the held state.
//!
//! Invariant (barrier-is-bounded): a store takes one barrier at a time, for [`BARRIER_MAX_US`] at most, and stands still for a twentieth of its
//! time at most, whatever it is asked. Time in a barrier counts neither as a slow worker nor as waiting clients.

use crate::clock;
use crate::node::worker::mailbox::Mailbox;
use parking_lot::{Condvar, Mutex};
use rangekv_backup::tailer::BARRIER_MAX_US;
use rangekv_proto::backup::{Barrier, Held};
use rangekv_store::event::Event;
use rangekv_store::metrics::{Histogram, DURATIONS_NS};
use rangekv_store::worker::Worker;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// After a barrier, the next one is refused for so many times its length.
const REST_FACTOR: u64 = 19;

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
    /// Monotonic ns.
    rest_until_ns: u64,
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
    /// Answers when the worker stands still. The error says why it does not.
    pub async fn enter(
        self: &Arc<Self>,
        mailbox: &Arc<Mailbox>,
        barrier: Barrier,
    ) -> Result<Held, &'static str> {
        {
            let mut state = self.state.lock();
            if state.current.is_some() || clock::mono_ns() < state.rest_until_ns {
                return Err("it has just held for a backup");
            }
            state.current = Some((barrier.id, false));
        }
        let (report, held) = oneshot::channel();
        let (this, own) = (self.clone(), mailbox.clone());
        mailbox.push_first(Event::Inspect(Box::new(move |worker| {
            this.stand_still(worker, barrier, report);
            own.excuse_waiting();
        })));
        held.await
            .map_err(|_| "the release came before the hold began")
    }

    /// Ends a barrier. Returns whether the worker has stood still from its report until now.
    pub fn release(&self, id: u64) -> bool {
        let ended = self.state.lock().current.take_if(|it| it.0 == id);
        self.released.notify_one();
        ended == Some((id, true))
    }

    /// Runs on the worker's thread.
    fn stand_still(
        &self,
        worker: &Worker,
        Barrier { id, limit_us }: Barrier,
        report: oneshot::Sender<Held>,
    ) {
        let began_ns = clock::mono_ns();
        let until = Instant::now() + Duration::from_micros(limit_us.min(BARRIER_MAX_US));
        let mut state = self.state.lock();
        if state.current != Some((id, false)) {
            return;
        }
        state.current = Some((id, true));
        if report.send(worker.held()).is_ok() {
            let goes_on = |state: &mut State| state.current == Some((id, true));
            self.released.wait_while_until(&mut state, goes_on, until);
        }
        state.current.take_if(|(current, _)| *current == id);
        let took_ns = clock::mono_ns() - began_ns;
        // A process that was paused meanwhile has not held for that long.
        state.rest_until_ns = began_ns + (1 + REST_FACTOR) * took_ns.min(BARRIER_MAX_US * 1_000);
        self.lengths.observe(took_ns);
    }
}
