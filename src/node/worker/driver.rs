//! The worker's thread: read links, drain the mailbox, handle, write, send, sync, send, reply.
//!
//! One loop is one group commit. While `sync` waits for the disk, the mailbox fills, and the next loop takes
//! all of it. On a slow disk other threads wait for the sync ([`super::syncers`]), and the worker goes on. A
//! leader's appends may leave before its own sync, and do, so that followers write at the same time.
//!
//! A loop takes requests for [`REQUESTS_MAX`] at most. Others wait in the mailbox: a leader that answered thousands of
//! large reads in one loop would meanwhile say nothing to its followers, and hold all the replies.

use super::company::Company;
use super::mailbox::{Inbox, Taken};
use super::syncers::Syncers;
use super::watchdog::{Doing, Pulse};
use crate::clock;
use crate::node::memory::{give_back, is_refusable, MemoryWatch};
use rangekv_net::poll::ports::Ports;
use rangekv_proto::StoreId;
use rangekv_store::event::{Aside, Event, Outbox, SnapshotToSend};
use rangekv_store::replica::txn::Orphan;
use rangekv_store::trace::{Election, Traced};
use rangekv_store::wire::Envelope;
use rangekv_store::worker::Worker;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use std::vec::Drain;

/// An idle worker wakes at least this often, whatever its next tick.
const PARK_MAX: Duration = Duration::from_secs(1);

/// How long a loop takes requests. It is long beside a sync, and short beside an election timeout.
const REQUESTS_MAX: Duration = Duration::from_millis(20);

/// Where a worker's messages go. Never blocks.
pub trait Post: Send {
    /// Sends `envelopes` to `store`, in order, or drops them.
    fn envelopes(&self, store: StoreId, envelopes: Vec<Envelope>);
    /// Streams a snapshot, and posts `Event::SnapshotSent` when that has ended.
    fn snapshot(&self, snapshot: SnapshotToSend);
    /// Does the work on another thread, and posts the event that it returns.
    fn aside(&self, work: Aside);
    /// Lets this process end a transaction across ranges.
    fn orphan(&self, orphan: Orphan);
    /// Tells who traces of what was done for requests that are traced, and of elections won.
    fn figures(&self, traced: Drain<'_, Traced>, elections: Drain<'_, Election>);
}

/// Runs a worker until its mailbox is closed, then returns it. What comes on the links of
/// `ports` goes through the mailbox as everything else does. Requests that have waited while `memory` became short are
/// refused.
pub fn run(
    mut worker: Worker,
    inbox: Inbox,
    mut ports: Ports,
    post: impl Post,
    pulse: &Arc<Pulse>,
    syncers: &Syncers,
    memory: &MemoryWatch,
) -> Worker {
    let mut events: Vec<Event> = Vec::new();
    let mut outbox = Outbox::default();
    let mut company = Company::default();
    let mut handled = 0;
    loop {
        let events_before = std::mem::take(&mut handled);
        if let Some(pause) = company.wait(clock::mono_ns(), events_before, syncers.mean_ns()) {
            std::thread::sleep(pause);
        }
        // One look at the links for each round. A wait returns at once if they have something.
        let until_tick_ns = worker.next_tick().saturating_sub(clock::mono_ns());
        if until_tick_ns > 0 && !worker.has_work() && inbox.fall_asleep(syncers.are_busy()) {
            pulse.rest();
            wait(
                &mut ports,
                Duration::from_nanos(until_tick_ns).min(PARK_MAX),
            );
            inbox.awake();
        } else {
            wait(&mut ports, Duration::ZERO);
        }
        ports.turns(|_, _| {});
        let taken = inbox.take(&mut events);
        let now = clock::now();
        if events.is_empty() && !worker.has_work() && now.mono_ns < worker.next_tick() {
            if taken == Taken::Closed && !syncers.are_busy() {
                return worker;
            }
            continue;
        }
        pulse.begin(Doing::Working);
        // Other threads have freed the replies that this one made.
        if now.mono_ns >= worker.next_tick() && memory.is_short() {
            give_back();
        }
        handled = events.len();
        let until_ns = now.mono_ns + REQUESTS_MAX.as_nanos() as u64;
        let latest_ns = Cell::new(now.mono_ns);
        let late = handle_all(
            events.drain(..),
            || {
                latest_ns.set(clock::mono_ns());
                latest_ns.get() >= until_ns
            },
            |event| match event {
                Event::Request {
                    request,
                    sink,
                    token,
                    ..
                } if memory.is_short_at(latest_ns.get()) && is_refusable(&request) => {
                    memory.refuse(&worker.shared().metrics, &*sink, token);
                }
                event => worker.handle(now, event),
            },
        );
        inbox.put_back(late);
        let sync = worker.begin_round(now, &mut outbox);
        send(&post, &mut outbox);
        let later = if sync && syncers.are_worth_it() {
            worker.sync_later()
        } else {
            None
        };
        match later {
            Some(job) => syncers.submit(job),
            None if sync => {
                pulse.begin(Doing::Syncing);
                let began = clock::now();
                worker.sync(began);
                syncers.observe(clock::mono_ns() - began.mono_ns);
                pulse.begin(Doing::Working);
            }
            None => {}
        }
        worker.finish_round(clock::now(), &mut outbox);
        send(&post, &mut outbox);
    }
}

/// Handles events in order. Once the time is up, returns the requests that are left, and handles the rest.
fn handle_all(
    events: impl Iterator<Item = Event>,
    is_time_up: impl Fn() -> bool,
    mut handle: impl FnMut(Event),
) -> Vec<Event> {
    let mut late = Vec::new();
    for event in events {
        let is_request = matches!(event, Event::Request { .. });
        if is_request && (!late.is_empty() || is_time_up()) {
            late.push(event);
        } else {
            handle(event);
        }
    }
    late
}

fn wait(ports: &mut Ports, timeout: Duration) {
    let waited = ports.wait(Some(timeout));
    waited.expect("waiting on an epoll of our own");
}

/// Hands the outbox over, coalesced per store; the order per store is kept.
fn send(post: &impl Post, outbox: &mut Outbox) {
    for (store, envelopes) in by_store(outbox.envelopes.drain(..)) {
        post.envelopes(store, envelopes);
    }
    for snapshot in outbox.snapshots.drain(..) {
        post.snapshot(snapshot);
    }
    for work in outbox.asides.drain(..) {
        post.aside(work);
    }
    for orphan in outbox.orphans.drain(..) {
        post.orphan(orphan);
    }
    if !outbox.traced.is_empty() || !outbox.elections.is_empty() {
        post.figures(outbox.traced.drain(..), outbox.elections.drain(..));
    }
}

/// Groups messages by store. A cluster has few stores: a vector beats a map.
fn by_store<T>(messages: impl Iterator<Item = (StoreId, T)>) -> Vec<(StoreId, Vec<T>)> {
    let mut groups: Vec<(StoreId, Vec<T>)> = Vec::new();
    for (store, message) in messages {
        match groups.iter_mut().find(|(s, _)| *s == store) {
            Some((_, group)) => group.push(message),
            None => groups.push((store, vec![message])),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangekv_proto::{Body, Mark, RangeId, ReplySink, Request, Response};

    struct Nobody;
    impl ReplySink for Nobody {
        fn complete(&self, _: u64, _: Response) {}
    }

    /// Multiples of 10 are no requests.
    fn event(number: u64) -> Event {
        if number.is_multiple_of(10) {
            return Event::Unreachable(StoreId(number));
        }
        let request = Request {
            range: RangeId(1),
            version: 1,
            term: 0,
            mark: Mark::NONE,
            body: Body::Admin(Bytes::new()),
        };
        Event::Request {
            request,
            sink: Arc::new(Nobody),
            token: number,
            arrived_ns: 0,
        }
    }

    fn number(event: &Event) -> u64 {
        match event {
            Event::Request { token, .. } => *token,
            Event::Unreachable(store) => store.0,
            _ => unreachable!("the test has no others"),
        }
    }

    #[test]
    fn requests_wait_for_the_next_round_when_the_time_is_up_and_nothing_else_does() {
        let mut handled = Vec::new();
        // Up at the third request only: those behind it must not overtake it.
        let asked = Cell::new(0);
        let is_time_up = || {
            asked.set(asked.get() + 1);
            asked.get() == 3
        };
        let events = [1, 10, 2, 3, 20, 4, 30].into_iter().map(event);
        let late = handle_all(events, is_time_up, |event| handled.push(number(&event)));
        assert_eq!(handled, [1, 10, 2, 20, 30]);
        assert_eq!(late.iter().map(number).collect::<Vec<_>>(), [3, 4]);
    }

    #[test]
    fn groups_by_store_and_keeps_the_order() {
        let messages = [(1, 'a'), (2, 'b'), (1, 'c'), (3, 'd'), (2, 'e')];
        let groups = by_store(messages.into_iter().map(|(s, m)| (StoreId(s), m)));
        let want = vec![
            (StoreId(1), vec!['a', 'c']),
            (StoreId(2), vec!['b', 'e']),
            (StoreId(3), vec!['d']),
        ];
        assert_eq!(groups, want);
    }
}
