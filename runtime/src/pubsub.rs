//! Hands Pub/Sub messages of other nodes to this node's subscribers.
//!
//! The messages come on the links between stores. To hand one to ten thousand subscribers takes long, and
//! Raft's messages wait on the same link. So a thread of its own hands them out, in the order in which they
//! came. The senders bound how many messages are under way (`PUBSUB_MESSAGES_MAX` in `net/src/send_queue.rs`).

use super::quarantine;
use parking_lot::Mutex;
use rangekv_node::eviction::EvictionState;
use rangekv_node::flow_control::FlowControl;
use rangekv_node::metadata::MetadataCache;
use rangekv_proto::{PeerCall, ReplySink, RequestError, StoreId};
use rangekv_router_redis::pubsub::PubSubHub;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};

/// Messages handed out before their senders are told.
const BATCH_MAX: usize = 256;

/// The queue of a thread that hands other nodes' Pub/Sub messages to this node's subscribers.
pub struct InboundPubSub {
    messages: Sender<InboundPublish>,
    /// The number of each store's newest link.
    links: Mutex<BTreeMap<StoreId, Arc<AtomicU64>>>,
}

/// A link that messages come on.
///
/// What is left on a link when the next one of the same store is open is not handed out: it
/// would come after what its publishers have published since.
pub struct PubSubLink {
    messages: Sender<InboundPublish>,
    newest: Arc<AtomicU64>,
    number: u64,
}

struct InboundPublish {
    newest: Arc<AtomicU64>,
    number: u64,
    ask: PeerCall,
    sink: Arc<dyn ReplySink>,
    token: u64,
}

impl InboundPubSub {
    /// Starts the thread, which ends with the last of this and its links.
    pub fn start(
        hub: Arc<PubSubHub>,
        metadata: Arc<MetadataCache>,
        eviction: Arc<EvictionState>,
        flow_control: Arc<FlowControl>,
    ) -> io::Result<Self> {
        let (messages, received) = channel();
        super::spawn_thread("pubsub", move || {
            hand_out(&hub, &metadata, &eviction, &flow_control, &received)
        })?;
        Ok(InboundPubSub {
            messages,
            links: Mutex::default(),
        })
    }

    /// A link for messages whose order does not matter. It supersedes no other link.
    pub fn unordered_link(&self) -> PubSubLink {
        PubSubLink {
            messages: self.messages.clone(),
            newest: Arc::default(),
            number: 0,
        }
    }

    /// A store has opened a link.
    pub fn link(&self, from: StoreId) -> PubSubLink {
        let newest = self.links.lock().entry(from).or_default().clone();
        let number = newest.fetch_add(1, Ordering::Relaxed) + 1;
        PubSubLink {
            messages: self.messages.clone(),
            newest,
            number,
        }
    }
}

impl PubSubLink {
    /// A message, and who hears what became of it.
    pub fn push(&self, ask: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        let message = InboundPublish {
            newest: self.newest.clone(),
            number: self.number,
            ask,
            sink: sink.clone(),
            token,
        };
        if self.messages.send(message).is_err() {
            let why = "the node's Pub/Sub has stopped".into();
            sink.complete(token, Err(RequestError::Unavailable(why)));
        }
    }
}

fn hand_out(
    hub: &PubSubHub,
    metadata: &MetadataCache,
    eviction: &EvictionState,
    flow_control: &FlowControl,
    received: &Receiver<InboundPublish>,
) {
    let mut answered: Vec<Arc<dyn ReplySink>> = Vec::new();
    while let Ok(first) = received.recv() {
        let rest = received.try_iter().take(BATCH_MAX - 1);
        for message in std::iter::once(first).chain(rest) {
            let is_current = message.newest.load(Ordering::Relaxed) == message.number;
            let response = match &message.ask {
                PeerCall::Metadata(copy) => metadata.answer(copy),
                PeerCall::Quarantine(list) => quarantine::answer(list),
                PeerCall::Eviction(report) if is_current => eviction.answer(report),
                PeerCall::WriteDelays(delays) if is_current => flow_control.answer(delays),
                PeerCall::PubSub(ask) if is_current => hub.answer_encoded(ask),
                _ => Err(RequestError::Unavailable(
                    "of a link before this one".into(),
                )),
            };
            message.sink.deposit(message.token, response);
            if !answered.iter().any(|sink| Arc::ptr_eq(sink, &message.sink)) {
                answered.push(message.sink);
            }
        }
        answered.drain(..).for_each(|sink| sink.nudge());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangekv_proto::Response;
    use rangekv_router_redis::pubsub::{PubSubRequest, PubSubResponse};
    use std::sync::mpsc;

    struct Answers(mpsc::Sender<(u64, Response)>);
    impl ReplySink for Answers {
        fn complete(&self, token: u64, response: Response) {
            self.0.send((token, response)).unwrap();
        }

        fn at_work(&self, _: u64) {}
    }

    #[test]
    fn answers_in_order_and_hands_out_nothing_of_an_older_link() {
        let dir = tempfile::tempdir().unwrap();
        let metadata = MetadataCache::open(
            rangekv_node::identity::DataDir::open(dir.path())
                .unwrap()
                .files,
        )
        .unwrap();
        let inbound = InboundPubSub::start(
            Arc::default(),
            metadata,
            EvictionState::new(0),
            Arc::default(),
        )
        .unwrap();
        let (answers, answered) = mpsc::channel();
        let sink: Arc<dyn ReplySink> = Arc::new(Answers(answers));
        let (old, other) = (inbound.link(StoreId(2)), inbound.link(StoreId(3)));
        let new = inbound.link(StoreId(2));
        let ask = PeerCall::PubSub(PubSubRequest::Patterns.encode());
        for (token, link) in [&old, &new, &other, &old].into_iter().enumerate() {
            link.push(ask.clone(), &sink, token as u64);
        }
        new.push(PeerCall::PubSub(Bytes::from_static(b"\xff")), &sink, 4);
        let nothing = PubSubResponse::Names(Vec::new()).encode();
        for token in 0..5 {
            let (answered, response) = answered.recv().unwrap();
            assert_eq!(answered, token);
            match token {
                1 | 2 => assert_eq!(response, Ok(nothing.clone())),
                0 | 3 => assert!(matches!(response, Err(RequestError::Unavailable(_)))),
                _ => assert!(matches!(response, Err(RequestError::Invalid(_)))),
            }
        }
    }
}
