//! The worker's mailbox: many producers (connections, streams, timers), one consumer.
//!
//! Invariants:
//! - Events of one producer arrive in the order in which it pushed them.
//! - Client requests are bounded by number and bytes; what is over the bound is answered
//!   `Busy` here, before it costs the worker anything. Everything else is never refused:
//!   raft messages are bounded by what the worker reads off its links between two rounds.
//! - Once closed, nothing gets in: requests are answered `Unavailable`.
//! - While the worker is stuck, requests and messages are [turned away](turn_away) (stuck-holds-nobody).
//!
//! The lock is held for a push to a `Vec` or a swap of two; the worker takes all that is
//! there at once, so that a loop of any length costs it one lock.

use crate::clock;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rangekv_net::OutgoingRequest;
use rangekv_net::frame::request_bytes;
use rangekv_net::poll::Waker;
use rangekv_pd::store_latency::{LatencyMeter, STALL_US};
use rangekv_proto::{RejectedStreams, ReplySink, Request, RequestBody, RequestError, StoreId};
use rangekv_store::event::Event;
use rangekv_store::metrics::{Metrics, Refusal};
use rangekv_store::worker::stall::{is_turned_away, turn_away};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

/// Messages of transactions up to this size may exceed the limits by as many again. Most of them end locks for which requests wait.
const SHORT_BYTES: usize = 256;

/// The worker is behind if a round leaves requests for so many more rounds, and at least so many requests.
const BEHIND_ROUNDS: usize = 25;
const BEHIND_REQUESTS_MIN: usize = 2_048;
/// So often the senders of requests that rounds have left hear that the worker is at work, ns.
const AT_WORK_NS: u64 = 500_000_000;

/// The limits on the requests that wait in a mailbox.
#[derive(Clone, Copy, Debug)]
pub struct MailboxLimits {
    /// Client requests.
    pub requests_max: usize,
    /// Their bytes.
    pub request_bytes_max: usize,
}

impl Default for MailboxLimits {
    fn default() -> Self {
        // A worker drains some 100,000 requests per second: a full queue is a tenth of a
        // second of work, after which waiting at the gateway is better than waiting here.
        MailboxLimits {
            requests_max: 16_384,
            request_bytes_max: 64 << 20,
        }
    }
}

/// Does the work of the sleeping consumer on the caller's thread. Returns whether the consumer has
/// [fallen asleep](MailboxReceiver::fall_asleep) again; otherwise the caller must wake it.
pub type ConsumerTurn = Box<dyn Fn() -> bool + Send + Sync>;

/// The producers' end.
pub struct Mailbox {
    queue: Mutex<MailboxContents>,
    waker: Arc<Waker>,
    turn: OnceLock<ConsumerTurn>,
    limits: MailboxLimits,
    /// Requests that wait for the consumer's secondary workers, and their bytes.
    passed_on: [AtomicUsize; 2],
    /// See [`BEHIND_ROUNDS`]. Commands in request streams then wait at their gateways: the limits would let in many seconds of costly ones.
    is_behind: AtomicBool,
    metrics: Arc<Metrics>,
    /// How quick the consumer is, and its disk.
    pub pacer: Mutex<LatencyMeter>,
    /// What part of a core the consumer takes, or its busiest secondary worker.
    pub busy_percent: Arc<AtomicU64>,
}

#[derive(Default)]
struct MailboxContents {
    events: Vec<Event>,
    requests: usize,
    /// When the oldest of them arrived, monotonic ns.
    requests_since_ns: u64,
    /// The same for those that the consumer took last.
    taken_since_ns: u64,
    /// How many it took.
    taken: usize,
    /// See [`AT_WORK_NS`].
    told_ns: u64,
    request_bytes: usize,
    rejected: RejectedStreams,
    /// The consumer sleeps, or is about to.
    asleep: bool,
    closed: bool,
    is_stuck: bool,
    /// Syncs that have ended since the consumer last looked.
    synced: Vec<Event>,
    /// Since when the consumer is called, monotonic ns.
    called_ns: Option<u64>,
    /// The consumer has something to look at elsewhere.
    is_nudged: bool,
}

/// The consumer's end.
pub struct MailboxReceiver {
    mailbox: Arc<Mailbox>,
}

/// The state in which [`MailboxReceiver::take`] found the mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MailboxStatus {
    /// Perhaps nothing, but more may come.
    Open,
    /// Closed; what was taken is the last.
    Closed,
}

/// A mailbox, whose consumer is woken by `waker`, and the consumer's end.
pub fn mailbox(
    limits: MailboxLimits,
    metrics: Arc<Metrics>,
    waker: Arc<Waker>,
) -> (Arc<Mailbox>, MailboxReceiver) {
    let mailbox = Arc::new(Mailbox {
        queue: Mutex::default(),
        waker,
        turn: OnceLock::new(),
        limits,
        metrics,
        is_behind: AtomicBool::new(false),
        passed_on: Default::default(),
        pacer: Mutex::default(),
        busy_percent: Arc::default(),
    });
    (mailbox.clone(), MailboxReceiver { mailbox })
}

impl Mailbox {
    /// Adds an event that is neither a client request nor raft's.
    pub fn push(&self, event: Event) {
        let mut queue = self.queue.lock();
        if queue.closed {
            return;
        }
        queue.events.push(event);
        self.wake(queue);
    }

    /// A sync that the consumer waits for has ended: it hears so also from a closed mailbox.
    pub fn synced(&self, sequence: u64, took_ns: u64) {
        let mut queue = self.queue.lock();
        queue.synced.push(Event::Synced { sequence, took_ns });
        self.wake(queue);
    }

    /// Calls the consumer, which was to be called at `due_ns`. When it next looks, its delay is noted.
    pub fn call(&self, due_ns: u64) {
        let mut queue = self.queue.lock();
        queue.called_ns.get_or_insert(due_ns);
        self.wake(queue);
    }

    /// Lets the consumer look once more, although there may be no event.
    pub fn nudge(&self) {
        let mut queue = self.queue.lock();
        queue.is_nudged = true;
        self.wake(queue);
    }

    /// A sync of the consumer's log took so long.
    pub fn synced_in(&self, took_ns: u64) {
        let now_us = clock::mono_ns() / 1_000;
        self.pacer.lock().synced(now_us, took_ns / 1_000);
    }

    /// Adds raft envelopes.
    pub fn push_raft(&self, from: StoreId, envelopes: Bytes) {
        self.push(Event::Raft { from, envelopes });
    }

    /// Adds a client request, or answers it at once.
    pub fn request(&self, request: Request, sink: Arc<dyn ReplySink>, token: u64) {
        self.requests(std::iter::once((request, sink, token)));
    }

    /// Adds requests in order under one lock, and answers at once those that don't fit.
    pub fn requests(&self, calls: impl Iterator<Item = OutgoingRequest<Request>>) {
        let mut refused: Vec<(Arc<dyn ReplySink>, u64)> = Vec::new();
        let mut queue = self.queue.lock();
        let (closed, mut full) = (queue.closed, false);
        let [passed, passed_bytes] = self.passed_on.each_ref().map(|n| n.load(Ordering::Relaxed));
        let is_behind = self.is_behind.load(Ordering::Relaxed) && !queue.is_stuck;
        for (request, sink, token) in calls {
            let bytes = request_bytes(&request);
            // An empty queue takes one request of any size: a limit is no size check.
            let waiting = queue.requests + passed;
            let all_bytes = queue.request_bytes + passed_bytes + bytes;
            // Once one does not fit, those behind it are refused: their order survives a retry.
            full |= waiting >= self.limits.requests_max
                || (waiting > 0 && all_bytes > self.limits.request_bytes_max);
            let frees_locks = matches!(request.body, RequestBody::Txn(_))
                && bytes <= SHORT_BYTES
                && waiting < 2 * self.limits.requests_max;
            if closed
                || full && !frees_locks
                || is_behind && request.request_stream.connection().is_some()
                || queue.rejected.refusal(request.request_stream).is_some()
            {
                queue.rejected.reject(request.request_stream);
                refused.push((sink, token));
                continue;
            }
            if queue.requests == 0 {
                queue.requests_since_ns = clock::mono_ns();
            }
            queue.requests += 1;
            queue.request_bytes += bytes;
            let arrived_ns = if request.mark.is_some() {
                clock::mono_ns()
            } else {
                0
            };
            queue.events.push(Event::Request {
                request,
                sink,
                token,
                arrived_ns,
            });
        }
        self.wake(queue);
        let count = self.metrics.refused.of(Refusal::Mailbox);
        count.add(refused.len() as u64);
        for (sink, token) in &refused {
            let error = if closed {
                RequestError::Unavailable("this store is shutting down".into())
            } else {
                RequestError::backpressure("the worker's mailbox is full", 20)
            };
            sink.deposit(*token, Err(error));
        }
        refused.dedup_by(|a, b| Arc::ptr_eq(&a.0, &b.0));
        refused.iter().for_each(|(sink, _)| sink.nudge());
    }

    /// From now on, [`send_and_run`](Self::send_and_run) calls `turn` instead of waking the consumer.
    pub fn let_senders_run(&self, turn: ConsumerTurn) {
        self.turn.get_or_init(|| turn);
    }

    /// Calls `send`, which may add events. The caller must hold no lock that the consumer takes, because it may do the consumer's work.
    pub fn send_and_run(&self, send: impl FnOnce()) {
        let is_asleep = |_: &_| std::mem::take(&mut self.queue.lock().asleep);
        let turn = self.turn.get().filter(is_asleep);
        send();
        if turn.is_some_and(|turn| !turn()) {
            self.waker.wake();
        }
    }

    /// Says whether the consumer is stuck.
    pub fn set_stuck(&self, is_stuck: bool) {
        let mut queue = self.queue.lock();
        queue.is_stuck = is_stuck;
        self.wake(queue);
    }

    /// Whether the consumer is stuck.
    pub fn is_stuck(&self) -> bool {
        self.queue.lock().is_stuck
    }

    /// Lets nothing more in. The consumer sees what is there, then the end.
    pub fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        self.wake(queue);
    }

    /// Ends a push: wakes the consumer if it sleeps, or turns away what would wait for a stuck one.
    fn wake(&self, mut queue: MutexGuard<'_, MailboxContents>) {
        let asleep = std::mem::take(&mut queue.asleep);
        if queue.is_stuck {
            (queue.requests, queue.request_bytes) = (0, 0);
            let unwanted = Vec::from_iter(queue.events.extract_if(.., |it| is_turned_away(it)));
            drop(queue);
            unwanted.into_iter().for_each(turn_away);
        } else {
            drop(queue);
        }
        if asleep {
            self.waker.wake();
        }
    }
}

impl MailboxReceiver {
    /// Swaps all that is there for the empty `events`.
    pub fn take(&self, events: &mut Vec<Event>) -> MailboxStatus {
        assert!(
            events.is_empty(),
            "{} events were not handled",
            events.len()
        );
        let mut queue = self.mailbox.queue.lock();
        // First what others wait for.
        std::mem::swap(&mut queue.synced, events);
        if events.is_empty() {
            std::mem::swap(&mut queue.events, events)
        } else {
            events.append(&mut queue.events)
        }
        let requests = std::mem::take(&mut queue.requests);
        let (since_ns, closed) = (queue.requests_since_ns, queue.closed);
        (queue.taken, queue.taken_since_ns) = (requests, since_ns);
        queue.request_bytes = 0;
        queue.is_nudged = false;
        let called_ns = queue.called_ns.take();
        drop(queue);
        if let Some(called_ns) = called_ns {
            let now_us = clock::mono_ns() / 1_000;
            self.mailbox.pacer.lock().waited(now_us, called_ns / 1_000);
        }
        if requests > 0 {
            let waited_ns = clock::mono_ns().saturating_sub(since_ns);
            self.mailbox.metrics.write.queue.observe(waited_ns);
            if waited_ns > STALL_US * 1_000 {
                let now_us = (since_ns + waited_ns) / 1_000;
                self.mailbox.pacer.lock().stalled(now_us);
            }
        }
        if closed {
            MailboxStatus::Closed
        } else {
            MailboxStatus::Open
        }
    }

    /// Puts requests that were taken back before those that have come since.
    pub fn put_back(&self, requests: Vec<Event>) {
        if requests.is_empty() {
            return self.mailbox.is_behind.store(false, Ordering::Relaxed);
        }
        let bytes = |event: &Event| match event {
            Event::Request { request, .. } => request_bytes(request),
            _ => 0,
        };
        let mut queue = self.mailbox.queue.lock();
        queue.requests += requests.len();
        queue.request_bytes += requests.iter().map(bytes).sum::<usize>();
        queue.requests_since_ns = queue.taken_since_ns;
        let handled = queue.taken.saturating_sub(requests.len());
        let is_behind = requests.len() > BEHIND_REQUESTS_MIN.max(BEHIND_ROUNDS * handled)
            || queue.request_bytes > self.mailbox.limits.request_bytes_max;
        self.mailbox.is_behind.store(is_behind, Ordering::Relaxed);
        let (now_ns, mut senders) = (clock::mono_ns(), Vec::new());
        if now_ns >= queue.told_ns.max(queue.taken_since_ns) + AT_WORK_NS {
            (queue.told_ns, senders) = (now_ns, first_of_request_streams(&requests));
        }
        queue.events.splice(..0, requests);
        drop(queue);
        senders
            .iter()
            .for_each(|(sink, token)| sink.at_work(*token));
    }

    /// So many requests that were taken, and so many bytes, wait for secondary workers. They count towards the limits.
    pub fn count_in(&self, (requests, bytes): (usize, usize)) {
        for (count, now) in self.mailbox.passed_on.iter().zip([requests, bytes]) {
            count.store(now, Ordering::Relaxed);
        }
    }

    /// Whether the consumer may sleep: from now on a push wakes it. `false`: something is there, or
    /// the mailbox was closed and it does not wait for a sync.
    pub fn fall_asleep(&self, waits_for_sync: bool) -> bool {
        let mut queue = self.mailbox.queue.lock();
        let nothing =
            queue.events.is_empty() && queue.synced.is_empty() && queue.called_ns.is_none();
        queue.asleep = nothing && !queue.is_nudged && (waits_for_sync || !queue.closed);
        queue.asleep
    }

    /// The consumer is awake, and will look.
    pub fn awake(&self) {
        self.mailbox.queue.lock().asleep = false;
    }
}

/// The sinks and tokens of these requests, without those that follow another one of their request stream.
fn first_of_request_streams(requests: &[Event]) -> Vec<(Arc<dyn ReplySink>, u64)> {
    let mut seen = BTreeSet::new();
    let first = |event: &Event| match event {
        Event::Request {
            request,
            sink,
            token,
            ..
        } => {
            let connection = request.request_stream.connection();
            let is_first = connection.is_none_or(|it| seen.insert((it, request.range)));
            is_first.then(|| (sink.clone(), *token))
        }
        _ => None,
    };
    requests.iter().filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_net::poll::{Events, Poll};
    use rangekv_proto::{EvaluatorId, RangeId, RequestBody, RequestStreamTag, Response, TraceMark};
    use std::time::{Duration, Instant};

    #[derive(Default)]
    struct Answers(Mutex<Vec<(u64, Response)>>);
    impl ReplySink for Answers {
        fn complete(&self, token: u64, response: Response) {
            self.0.lock().push((token, response));
        }

        fn at_work(&self, _: u64) {}
    }

    fn request(bytes: usize) -> Request {
        Request {
            range: RangeId(1),
            version: 1,
            term: 0,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Command {
                evaluator: EvaluatorId::REDIS,
                read_only: false,
                command: Bytes::from(vec![0; bytes]),
            },
        }
    }

    fn mailbox(limits: MailboxLimits) -> (Arc<Mailbox>, MailboxReceiver) {
        let (_, waker) = Poll::new().unwrap();
        super::mailbox(limits, Arc::default(), waker)
    }

    fn small() -> MailboxLimits {
        MailboxLimits {
            requests_max: 3,
            request_bytes_max: 1000,
        }
    }

    fn tokens(events: &[Event]) -> Vec<u64> {
        let token = |e: &Event| match e {
            Event::Request { token, .. } => Some(*token),
            _ => None,
        };
        events.iter().filter_map(token).collect()
    }

    #[test]
    fn refuses_requests_over_the_count_and_takes_them_again_after_a_drain() {
        let (mailbox, inbox) = mailbox(small());
        let sink = Arc::new(Answers::default());
        for token in 0..5 {
            mailbox.request(request(1), sink.clone(), token);
        }
        let answers = std::mem::take(&mut *sink.0.lock());
        assert_eq!(answers.iter().map(|a| a.0).collect::<Vec<_>>(), [3, 4]);
        assert!(matches!(answers[0].1, Err(RequestError::Busy { .. })));
        let mut events = Vec::new();
        assert_eq!(inbox.take(&mut events), MailboxStatus::Open);
        assert_eq!(tokens(&events), [0, 1, 2]);
        mailbox.request(request(1), sink.clone(), 9);
        assert!(sink.0.lock().is_empty());
    }

    #[test]
    fn commands_wait_at_their_gateways_until_a_worker_has_caught_up() {
        let (mailbox, inbox) = mailbox(MailboxLimits::default());
        let sink = Arc::new(Answers::default());
        let request_stream = rangekv_proto::RequestStreamTag::new(std::num::NonZeroU64::MIN, true);
        let send = |token| {
            mailbox.request(
                Request {
                    request_stream,
                    ..request(1)
                },
                sink.clone(),
                token,
            )
        };
        (0..3_000).for_each(send);
        let mut events = Vec::new();
        assert_eq!(inbox.take(&mut events), MailboxStatus::Open);
        assert_eq!(first_of_request_streams(&events).len(), 1);
        inbox.put_back(events.split_off(10));
        assert_eq!(inbox.take(&mut Vec::new()), MailboxStatus::Open);
        send(3_000);
        inbox.put_back(Vec::new());
        send(3_001);
        let answers = sink.0.lock();
        let refused = answers
            .iter()
            .filter(|it| it.1 != Err(RequestError::AtWork));
        assert_eq!(Vec::from_iter(refused.map(|it| it.0)), [3_000]);
    }

    #[test]
    fn no_request_overtakes_a_refused_one_of_its_connection() {
        let (mailbox, inbox) = mailbox(small());
        let send = |token, connection: u64, is_first| {
            let request_stream =
                rangekv_proto::RequestStreamTag::new(connection.try_into().unwrap(), is_first);
            mailbox.request(
                Request {
                    request_stream,
                    ..request(1)
                },
                Arc::new(Answers::default()),
                token,
            );
        };
        (0..4).for_each(|token| send(token, 1, token == 0));
        assert_eq!(inbox.take(&mut Vec::new()), MailboxStatus::Open);
        for (token, connection, is_first) in
            [(4, 1, false), (5, 2, false), (6, 1, true), (7, 1, false)]
        {
            send(token, connection, is_first);
        }
        let mut events = Vec::new();
        assert_eq!(inbox.take(&mut events), MailboxStatus::Open);
        assert_eq!(tokens(&events), [5, 6, 7]);
    }

    #[test]
    fn refuses_requests_over_the_bytes_and_all_that_follow_in_the_batch() {
        let (mailbox, inbox) = mailbox(small());
        let sink = Arc::new(Answers::default());
        let sizes = [500, 600, 1];
        let call =
            |(i, n): (usize, usize)| (request(n), sink.clone() as Arc<dyn ReplySink>, i as u64);
        mailbox.requests(sizes.into_iter().enumerate().map(call));
        assert_eq!(
            sink.0.lock().iter().map(|a| a.0).collect::<Vec<_>>(),
            [1, 2]
        );
        let mut events = Vec::new();
        inbox.take(&mut events);
        assert_eq!(tokens(&events), [0]);
    }

    #[test]
    fn requests_that_are_put_back_come_first_and_count() {
        let (mailbox, inbox) = mailbox(small());
        let sink = Arc::new(Answers::default());
        (0..3).for_each(|token| mailbox.request(request(1), sink.clone(), token));
        let mut events = Vec::new();
        inbox.take(&mut events);
        mailbox.request(request(1), sink.clone(), 3);
        inbox.put_back(events.split_off(1));
        mailbox.request(request(1), sink.clone(), 4);
        assert_eq!(sink.0.lock().len(), 1, "three wait");
        events.clear();
        inbox.take(&mut events);
        assert_eq!(tokens(&events), [1, 2, 3]);
    }

    #[test]
    fn takes_one_request_of_any_size() {
        let (mailbox, _inbox) = mailbox(small());
        let sink = Arc::new(Answers::default());
        mailbox.request(request(100_000), sink.clone(), 1);
        assert!(sink.0.lock().is_empty());
    }

    #[test]
    fn after_closing_requests_are_answered_and_the_consumer_sees_the_end() {
        let (mailbox, inbox) = mailbox(small());
        let sink = Arc::new(Answers::default());
        mailbox.request(request(1), sink.clone(), 1);
        mailbox.close();
        mailbox.request(request(1), sink.clone(), 2);
        mailbox.push(Event::Drain);
        let mut events = Vec::new();
        assert_eq!(inbox.take(&mut events), MailboxStatus::Closed);
        assert_eq!(events.len(), 1);
        assert!(matches!(
            sink.0.lock()[..],
            [(2, Err(RequestError::Unavailable(_)))]
        ));
    }

    #[test]
    fn nothing_that_piles_up_waits_for_a_stuck_consumer() {
        let (mailbox, inbox) = mailbox(small());
        let sink = Arc::new(Answers::default());
        mailbox.request(request(1), sink.clone(), 1);
        mailbox.set_stuck(true);
        (2..9).for_each(|token| mailbox.request(request(1), sink.clone(), token));
        mailbox.push_raft(StoreId(2), Bytes::new());
        mailbox.push(Event::Drain);
        mailbox.set_stuck(false);
        mailbox.request(request(1), sink.clone(), 9);
        let is_refused = |it: &&(u64, Response)| matches!(it.1, Err(RequestError::Unavailable(_)));
        assert_eq!(sink.0.lock().iter().filter(is_refused).count(), 8);
        let mut events = Vec::new();
        inbox.take(&mut events);
        assert!(matches!(
            events[..],
            [Event::Drain, Event::Request { token: 9, .. }]
        ));
    }

    #[test]
    fn a_sleeping_consumer_is_woken_by_each_push_and_no_event_is_lost() {
        let (poll, waker) = Poll::new().unwrap();
        let (mailbox, inbox) = super::mailbox(MailboxLimits::default(), Arc::default(), waker);
        const EACH: u64 = 20_000;
        let consumer = std::thread::spawn(move || {
            let (mut seen, mut events) = ([0u64; 2], Vec::new());
            let mut sockets = Events::new();
            loop {
                let taken = inbox.take(&mut events);
                for event in events.drain(..) {
                    if let Event::Raft { from, envelopes } = event {
                        let n = u64::from_le_bytes(envelopes[..].try_into().unwrap());
                        assert_eq!(n, seen[from.0 as usize], "out of order");
                        seen[from.0 as usize] += 1;
                    }
                }
                if taken == MailboxStatus::Closed {
                    return seen;
                }
                if inbox.fall_asleep(false) {
                    // Far longer than the test may take: progress comes from wake-ups alone.
                    let timeout = Some(Duration::from_secs(60));
                    poll.wait(&mut sockets, timeout).unwrap();
                    inbox.awake();
                }
            }
        });
        let began = Instant::now();
        std::thread::scope(|scope| {
            for store in 0..2 {
                let mailbox = mailbox.clone();
                scope.spawn(move || {
                    for n in 0..EACH {
                        let envelopes = Bytes::copy_from_slice(&n.to_le_bytes());
                        mailbox.push_raft(StoreId(store), envelopes);
                        if n % 1000 == 0 {
                            std::thread::sleep(Duration::from_millis(1));
                        }
                    }
                });
            }
        });
        mailbox.close();
        assert_eq!(consumer.join().unwrap(), [EACH, EACH]);
        assert!(
            began.elapsed() < Duration::from_secs(50),
            "a wake-up was lost"
        );
    }
}
