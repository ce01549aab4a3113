//! The clients of a frontend that wait for the same keys share their requests: request coalescing.
//!
//! Hundreds of idle workers repeat one `BRPOP` over many queues. If each asked the leaders by itself, they would keep a core busy. So in
//! such a *wait queue* only [`WATCHERS`] clients wait at the leaders. The others *stand by* at the frontend, and send nothing.
//!
//! | when | then |
//! |---|---|
//! | a watcher is woken | the client that has waited longest tries, and the watcher asks again |
//! | a client leaves after its try, most likely with an element | the clients that have waited longest try |
//! | a watcher's time is over | the newest client takes its place, as it will stay longest |
//!
//! Tries at one time compete for the same elements and locks. So their number grows as in TCP's slow start: by one for each client that
//! leaves after its try. A try that finds nothing halves it.
//!
//! A pop across ranges locks all its keys, so producers wait for it. If each push woke a client at once, pushes and pops would take
//! turns, with a transaction over all ranges for each element. So a wait queue that has just emptied its keys *pauses*, as in interrupt
//! coalescing: no client that waits begins a try. Producers run freely meanwhile, and the pops that follow share their transactions.
//!
//! Invariants:
//! - While clients stand by, another one watches or tries, or has been called to.
//! - A client ends with nil only if a try that began after its arrival has found nothing. Whose try that was does not matter.

use crate::session::ClientHandle;
use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rangekv_model_redis::layout::value::ValueKind;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// So many clients of a wait queue wait at the leaders.
const WATCHERS: usize = 2;

/// A pause lasts so many milliseconds for each range beyond the first. That is about ten times what a range adds to a pop.
const PAUSE_PER_RANGE_MS: u64 = 3;
/// The longest pause. It is well below the time for which a leader promises an element.
const PAUSE_MS_MAX: u64 = 100;

/// Tries across ranges name about so many keys at one time. Each speculative run of a batch reads them all, and may settle only the
/// pops from one key.
const TRIED_KEYS_MAX: usize = 1_600;

/// The key of a wait queue: whether its clients pop from lists, and the record keys, sorted.
type WaitQueueKey = (bool, Vec<Bytes>);

/// The wait queues of a frontend.
#[derive(Default)]
pub(crate) struct WaitQueues(Arc<DashMap<WaitQueueKey, Weak<WaitQueue>>>);

struct WaitQueue {
    all: WaitQueues,
    wanted: WaitQueueKey,
    state: Mutex<WaitQueueState>,
}

#[derive(Default)]
struct WaitQueueState {
    /// Counts arrivals and the beginnings of tries.
    clock: u64,
    /// When the latest try began that has found nothing.
    found_empty: u64,
    /// So many clients may be called while another one tries.
    window: usize,
    /// How many ranges beyond the first held the keys when the last client arrived.
    further_ranges: u64,
    paused_until_ms: u64,
    clients: usize,
    watchers: usize,
    /// By their arrival, each with the time in milliseconds since which it waits.
    standby: BTreeMap<u64, (Arc<ClientHandle>, u64)>,
}

impl WaitQueueState {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Calls the client that has waited longest, unless enough others try. Returns whether it did.
    fn call_first(&mut self) -> bool {
        let trying = self.clients - self.watchers - self.standby.len();
        let may_call = trying <= self.window && !self.standby.is_empty();
        if may_call {
            call(self.standby.pop_first());
        }
        may_call
    }
}

/// Gives a turn to a client that has stood by. It never blocks.
fn call(client: Option<(u64, (Arc<ClientHandle>, u64))>) {
    if let Some((_, (client, _))) = client {
        client.control.wake();
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WaiterRole {
    /// Since this moment of the wait queue's clock.
    Tries(u64),
    Watches,
    StandsBy,
}

/// A client's place in a wait queue. It leaves when this is dropped.
pub(crate) struct WaitTicket {
    queue: Arc<WaitQueue>,
    arrived: u64,
    role: WaiterRole,
}

impl WaitQueues {
    /// A client is about to try a pop from these record keys, which lie in so many ranges.
    pub fn join(&self, kind: ValueKind, mut keys: Vec<Bytes>, ranges: usize) -> WaitTicket {
        keys.sort_unstable();
        let wanted = (kind == ValueKind::List, keys);
        let mut entry = self.0.entry(wanted).or_default();
        let queue = entry.upgrade().unwrap_or_else(|| {
            let queue = Arc::new(WaitQueue {
                all: WaitQueues(self.0.clone()),
                wanted: entry.key().clone(),
                state: Mutex::default(),
            });
            *entry = Arc::downgrade(&queue);
            queue
        });
        drop(entry);
        let mut state = queue.state.lock();
        state.clients += 1;
        state.further_ranges = ranges.saturating_sub(1) as u64;
        let arrived = state.tick();
        drop(state);
        WaitTicket {
            queue,
            arrived,
            role: WaiterRole::Tries(arrived),
        }
    }
}

impl Drop for WaitQueue {
    fn drop(&mut self) {
        // A new wait queue may have taken its place.
        let WaitQueues(all) = &self.all;
        all.remove_if(&self.wanted, |_, it| it.strong_count() == 0);
    }
}

impl WaitTicket {
    /// Stands by instead of trying, if others stand by before it. Returns whether it does.
    pub fn skip_try(&mut self, client: &Arc<ClientHandle>, now_ms: u64) -> bool {
        let mut state = self.queue.state.lock();
        if !state.standby.is_empty() {
            state.standby.insert(self.arrived, (client.clone(), now_ms));
            self.role = WaiterRole::StandsBy;
        }
        self.role == WaiterRole::StandsBy
    }

    /// Watches or stands by after a try. `is_empty`: that has found all keys empty.
    pub fn wait(&mut self, client: &Arc<ClientHandle>, since_ms: u64, is_empty: bool, now_ms: u64) {
        let WaiterRole::Tries(began) = self.role else {
            return;
        };
        let mut state = self.queue.state.lock();
        // The window is open only if elements were taken lately. So an idle wait queue does not pause.
        if state.window > 0 && state.further_ranges > 0 {
            let pause_ms = PAUSE_MS_MAX.min(PAUSE_PER_RANGE_MS * state.further_ranges);
            state.paused_until_ms = now_ms + pause_ms;
        }
        state.window /= 2;
        if is_empty {
            state.found_empty = state.found_empty.max(began);
        }
        if state.watchers < WATCHERS {
            state.watchers += 1;
            self.role = WaiterRole::Watches;
        } else {
            let waiter = (client.clone(), since_ms);
            state.standby.insert(self.arrived, waiter);
            self.role = WaiterRole::StandsBy;
        }
    }

    /// Whether it sends nothing. It must not go on before it [is called](Self::is_called).
    pub fn stands_by(&self) -> bool {
        self.role == WaiterRole::StandsBy
    }

    /// No client that waits is to try before this time.
    pub fn paused_until_ms(&self) -> u64 {
        self.queue.state.lock().paused_until_ms
    }

    /// Whether it has stood by, and is to try as soon as there is no pause.
    pub fn is_called(&self) -> bool {
        let is_listed = || self.queue.state.lock().standby.contains_key(&self.arrived);
        self.stands_by() && !is_listed()
    }

    /// Whether the keys were all empty at some moment since its arrival.
    pub fn has_seen_empty(&self) -> bool {
        self.queue.state.lock().found_empty >= self.arrived
    }

    /// Since when the first of those who stand by has waited, in milliseconds.
    pub fn others_since_ms(&self) -> Option<u64> {
        let state = self.queue.state.lock();
        let (_, since_ms) = state.standby.values().next()?;
        Some(*since_ms)
    }

    /// A watcher is woken. `None`: it is its turn. Otherwise a client has waited longer, and the result says whether that was
    /// called. It is not while enough others try.
    pub fn pass_turn(&self) -> Option<bool> {
        let mut state = self.queue.state.lock();
        let (first, _) = state.standby.first_key_value()?;
        (*first < self.arrived).then(|| state.call_first())
    }

    /// Its next try begins.
    pub fn try_again(&mut self) {
        let mut state = self.queue.state.lock();
        state.watchers -= usize::from(self.role == WaiterRole::Watches);
        state.standby.remove(&self.arrived);
        self.role = WaiterRole::Tries(state.tick());
    }
}

impl Drop for WaitTicket {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.clients -= 1;
        match self.role {
            WaiterRole::Watches => {
                state.watchers -= 1;
                call(state.standby.pop_last());
            }
            WaiterRole::StandsBy if state.standby.remove(&self.arrived).is_some() => {}
            WaiterRole::StandsBy | WaiterRole::Tries(_) => {
                state.window = usize::min(state.window + 1, state.clients);
                if state.further_ranges > 0 {
                    let (_, keys) = &self.queue.wanted;
                    state.window = state.window.min(TRIED_KEYS_MAX.div_ceil(keys.len()));
                }
                while state.call_first() {}
            }
        }
    }
}
