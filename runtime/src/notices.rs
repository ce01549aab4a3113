//! Passes on what this store's worker tells of changes of keys.
//!
//! A thread of its own does that: the worker only leaves its notices here. They are bounded. If too many wait, events are
//! lost, and listeners hear that they have missed written keys ([`EventForwarder::dropped`]).

use bytes::{Bytes, BytesMut};
use rangekv_proto::{ReplySink, Response};
use rangekv_router::stores::StoreSender;
use rangekv_router_redis::pubsub::events::EventForwarder;
use rangekv_router_redis::pubsub::{PubSubHub, PubSubRequest};
use rangekv_store::notices::{NOTES, TAKEN_OVER, WRITTEN, WriteNotifier};
use rangekv_store::shared::StoreShared;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Most bytes of waiting notices.
const WAITING_MAX: usize = 64 << 20;
/// Notices of one kind are sent together until they have so many bytes.
const BATCH_BYTES: usize = 64 << 10;
/// How often this node greets the others.
const GREET_EVERY: Duration = Duration::from_secs(1);

enum KeyNoticeEvent {
    /// From the worker.
    Notice(u64, Bytes),
    /// An answer to the event forwarder.
    Answer(u64, Response),
}

/// The size of the queue between the worker and the thread.
#[derive(Default)]
struct NoticeBacklog {
    bytes: AtomicUsize,
    has_dropped: AtomicBool,
}

struct NoticeSender(Sender<KeyNoticeEvent>, Arc<NoticeBacklog>);

impl ReplySink for NoticeSender {
    fn complete(&self, token: u64, response: Response) {
        // What a leader could not write did not happen.
        let Ok(notice) = response else { return };
        let NoticeSender(thread, load) = self;
        let length = notice.len();
        if load.bytes.fetch_add(length, Ordering::Relaxed) > WAITING_MAX
            || thread.send(KeyNoticeEvent::Notice(token, notice)).is_err()
        {
            load.bytes.fetch_sub(length, Ordering::Relaxed);
            load.has_dropped.store(true, Ordering::Relaxed);
        }
    }

    /// A notice answers no request.
    fn at_work(&self, _: u64) {}
}

struct NoticeReplySink(Sender<KeyNoticeEvent>);

impl ReplySink for NoticeReplySink {
    fn complete(&self, token: u64, response: Response) {
        // The thread ends with the process.
        drop(self.0.send(KeyNoticeEvent::Answer(token, response)));
    }

    /// Other nodes answer at once.
    fn at_work(&self, _: u64) {}
}

/// Starts the thread, and has the worker of `stores` tell it what is wanted. It ends with the process.
pub fn start(
    hub: &Arc<PubSubHub>,
    stores: Arc<dyn StoreSender>,
    shared: &StoreShared,
) -> io::Result<()> {
    let (send, heard) = channel();
    let load = Arc::<NoticeBacklog>::default();
    let answers = Arc::new(NoticeReplySink(send.clone()));
    let forwarder = EventForwarder::new(hub.clone(), stores, answers);
    let from_worker = Arc::new(NoticeSender(send, load.clone()));
    let notices = WriteNotifier::new(hub.peer_subscriptions.subscriptions(), from_worker);
    if shared.notices.set(notices).is_err() {
        return Err(io::Error::other("the worker has somebody to tell already"));
    }
    super::spawn_thread("notices", move || run(&forwarder, &heard, &load))
}

fn run(forwarder: &EventForwarder, heard: &Receiver<KeyNoticeEvent>, load: &NoticeBacklog) {
    let began = Instant::now();
    let mut greeted = began;
    loop {
        let left = GREET_EVERY.saturating_sub(greeted.elapsed());
        match heard.recv_timeout(left) {
            Ok(first) => {
                let rest = heard.try_iter().take(1000);
                take_in(forwarder, load, std::iter::once(first).chain(rest));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if load.has_dropped.swap(false, Ordering::Relaxed) {
            forwarder.dropped();
        }
        if greeted.elapsed() >= GREET_EVERY {
            greeted = Instant::now();
            forwarder.tick(began.elapsed().as_secs());
        }
    }
}

/// Passes notices on, those of one kind together.
fn take_in(
    forwarder: &EventForwarder,
    load: &NoticeBacklog,
    all: impl Iterator<Item = KeyNoticeEvent>,
) {
    let mut together: Option<(u64, BytesMut)> = None;
    let pass_on = |kind: u64, bytes: BytesMut| {
        let bytes = bytes.freeze();
        load.bytes.fetch_sub(bytes.len(), Ordering::Relaxed);
        match kind {
            NOTES => forwarder.pass_on(PubSubRequest::Events(bytes)),
            WRITTEN => forwarder.pass_on(PubSubRequest::Written(bytes)),
            TAKEN_OVER => forwarder.pass_on(PubSubRequest::TakenOver(bytes)),
            _ => unreachable!("the worker has three kinds of notices"),
        }
    };
    for heard in all {
        let (kind, notice) = match heard {
            KeyNoticeEvent::Notice(kind, notice) => (kind, notice),
            KeyNoticeEvent::Answer(token, response) => {
                forwarder.on_response(token, &response);
                continue;
            }
        };
        match &mut together {
            Some((of, bytes)) if *of == kind && kind != TAKEN_OVER && bytes.len() < BATCH_BYTES => {
                bytes.extend_from_slice(&notice);
            }
            _ => {
                let next = (kind, BytesMut::from(&notice[..]));
                if let Some((kind, bytes)) = together.replace(next) {
                    pass_on(kind, bytes);
                }
            }
        }
    }
    if let Some((kind, bytes)) = together {
        pass_on(kind, bytes);
    }
}
