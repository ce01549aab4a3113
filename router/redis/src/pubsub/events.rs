//! Messages between nodes about changed keys: for keyspace notifications, client-side caches and `MONITOR`.
//!
//! The leader of a key's range [notes](rangekv_model_redis::events) what happens there. Its process passes the notices on
//! ([`EventForwarder`]): events to all nodes, if `notify-keyspace-events` asks for any; written keys to nodes whose clients track
//! keys.
//!
//! Nodes *greet* each other for that. A greeting says what the node listens to. The node that changes this greets before it
//! answers its client, and each node that listens repeats it every second.
//!
//! Invariants:
//! - While nobody listens and the setting is empty, [`subscriptions`](PeerSubscriptions::subscriptions) are 0, and stores do nothing for all this.
//! - A listener that may have missed a written key is told so by the answer to its next greeting, and then empties its
//!   clients' caches (missed-means-flushed).

use super::wire::PubSubRequest;
use super::{PubSubHub, PubSubResponse};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use rangekv_model::eval::LOCK_KEYS;
use rangekv_model_redis::events::{CALLS, EventClasses};
use rangekv_proto::{PeerCall, ReplySink, Response, StoreId};
use rangekv_router::stores::StoreSender;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Written keys, for client-side caches.
pub const CACHES: u32 = 1;
/// Commands, for `MONITOR`.
pub const COMMANDS: u32 = 2;

/// A listener that has not greeted for so many seconds is forgotten.
const SILENT_MAX: u32 = 10;

/// A node's announcement of its subscriptions to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerAnnouncement {
    /// The store of the node that greets.
    pub from: StoreId,
    /// A number that no earlier process of this store had.
    pub boot: u64,
    /// What it listens to: [`CACHES`] and [`COMMANDS`].
    pub listens: u32,
}

/// Bytes behind the fields are zeros, and are ignored.
const GREETING_BYTES: usize = 32;

impl ListenerAnnouncement {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(GREETING_BYTES);
        out.put_u64_le(self.from.0);
        out.put_u64_le(self.boot);
        out.put_u32_le(self.listens);
        out.resize(GREETING_BYTES, 0);
        out.freeze()
    }

    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        (bytes.len() == GREETING_BYTES).then(|| ListenerAnnouncement {
            from: StoreId(bytes.get_u64_le()),
            boot: bytes.get_u64_le(),
            listens: bytes.get_u32_le(),
        })
    }
}

/// What a node knows of the others' subscriptions.
#[derive(Default)]
pub struct PeerSubscriptions {
    subscriptions: Arc<AtomicU32>,
    is_monitored: AtomicBool,
    known: Mutex<PeerListeners>,
}

#[derive(Default)]
struct PeerListeners {
    me: StoreId,
    boot: u64,
    classes: EventClasses,
    listeners: BTreeMap<StoreId, ListeningNode>,
    /// Nodes that have confirmed that they know this one's subscriptions.
    confirmed: BTreeMap<StoreId, bool>,
}

struct ListeningNode {
    boot: u64,
    listens: u32,
    /// Seconds since its last greeting.
    silent: u32,
    /// Something did not reach it.
    has_missed: bool,
}

impl PeerSubscriptions {
    /// What evaluations on this store have to [note](rangekv_model::eval::Txn::with_subscriptions), kept up to date.
    pub fn subscriptions(&self) -> Arc<AtomicU32> {
        self.subscriptions.clone()
    }

    /// Says who this node is. `boot` is greater than that of all earlier processes of this store.
    pub fn introduce(&self, me: StoreId, boot: u64) {
        let mut known = self.known.lock();
        (known.me, known.boot) = (me, boot);
    }

    /// The events that are published.
    pub fn classes(&self) -> EventClasses {
        self.known.lock().classes
    }

    /// Changes the events that are published: [`crate::settings::events`].
    pub fn set_classes(&self, classes: EventClasses) {
        let mut known = self.known.lock();
        known.classes = classes;
        self.weigh(&known);
    }

    /// Whether some client sees all commands.
    pub fn is_monitored(&self) -> bool {
        self.is_monitored.load(Ordering::Relaxed)
    }

    /// The nodes that listen to any of `what`.
    pub fn listeners(&self, what: u32) -> Vec<StoreId> {
        let known = self.known.lock();
        let listeners = known.listeners.iter();
        let listeners = listeners.filter(|(_, listener)| listener.listens & what != 0);
        listeners.map(|(store, _)| *store).collect()
    }

    /// This node's greeting.
    fn greeting(&self, listens: u32) -> ListenerAnnouncement {
        let known = self.known.lock();
        ListenerAnnouncement {
            from: known.me,
            boot: known.boot,
            listens,
        }
    }

    /// Takes in a greeting. Returns whether its sender has heard everything since the last one.
    pub(super) fn greeted(&self, greeting: &ListenerAnnouncement) -> bool {
        let mut known = self.known.lock();
        let listener = ListeningNode {
            boot: greeting.boot,
            listens: greeting.listens,
            silent: 0,
            has_missed: false,
        };
        let before = known.listeners.insert(greeting.from, listener);
        if greeting.listens == 0 {
            known.listeners.remove(&greeting.from);
        }
        self.weigh(&known);
        before.is_some_and(|before| {
            let heard = before.listens & greeting.listens == greeting.listens;
            before.boot == greeting.boot && heard && !before.has_missed
        })
    }

    /// A listener did not get a notice.
    fn missed(&self, store: StoreId) {
        if let Some(listener) = self.known.lock().listeners.get_mut(&store) {
            listener.has_missed = true;
        }
    }

    /// Takes in what became of a greeting. Returns whether this node may have missed something.
    fn confirmed(&self, store: StoreId, has_heard_all: Option<bool>) -> bool {
        let mut known = self.known.lock();
        let before = known.confirmed.insert(store, has_heard_all.is_some());
        match has_heard_all {
            Some(all) => !all,
            None => before == Some(true),
        }
    }

    /// A second has passed. Forgets listeners that have not been heard for long.
    fn tick(&self) {
        let mut known = self.known.lock();
        known.listeners.retain(|_, listener| {
            listener.silent += 1;
            listener.silent <= SILENT_MAX
        });
        self.weigh(&known);
    }

    fn weigh(&self, known: &PeerListeners) {
        let all = known.listeners.values();
        let all = all.fold(0, |all, listener| all | listener.listens);
        let lock_keys = if all & CACHES != 0 { LOCK_KEYS } else { 0 };
        let calls = if all & COMMANDS != 0 { CALLS } else { 0 };
        let subscriptions = known.classes.subscriptions() | lock_keys | calls;
        self.subscriptions.store(subscriptions, Ordering::Relaxed);
        self.is_monitored.store(calls != 0, Ordering::Relaxed);
    }
}

impl PubSubHub {
    /// What this node says to the others now.
    pub fn greeting(&self) -> PubSubRequest {
        let caches = if self.caches.clients() > 0 { CACHES } else { 0 };
        let has_monitors = !self.monitors.lock().is_empty();
        let commands = if has_monitors { COMMANDS } else { 0 };
        PubSubRequest::Greet(self.peer_subscriptions.greeting(caches | commands))
    }
}

/// Passes a store's notices on to this node and the others. Its calls are answered to a sink, which hands the answers to
/// [`on_response`](Self::on_response).
pub struct EventForwarder {
    hub: Arc<PubSubHub>,
    stores: Arc<dyn StoreSender>,
    sink: Arc<dyn ReplySink>,
}

/// Bits in the tokens of greetings, and of keyspace events. The others are store ids.
const GREETED: u64 = 1 << 63;
const EVENTS: u64 = 1 << 62;

impl EventForwarder {
    /// For the store that `stores` belong to.
    pub fn new(
        hub: Arc<PubSubHub>,
        stores: Arc<dyn StoreSender>,
        sink: Arc<dyn ReplySink>,
    ) -> Self {
        EventForwarder { hub, stores, sink }
    }

    /// Passes on a notice from the store's leaders: `Events`, `Written` or `TakenOver`.
    pub fn pass_on(&self, ask: PubSubRequest) {
        let me = self.stores.local();
        let to = match ask {
            // Nobody knows the subscriptions of another node.
            PubSubRequest::Events(_) => self.stores.others().into_iter().chain([me]).collect(),
            _ => self.hub.peer_subscriptions.listeners(CACHES),
        };
        let encoded = ask.encode();
        let kind = EVENTS * u64::from(matches!(ask, PubSubRequest::Events(_)));
        for store in to.iter().filter(|store| **store != me) {
            let call = PeerCall::PubSub(encoded.clone());
            self.stores.call(*store, call, &self.sink, store.0 | kind);
        }
        if to.contains(&me) {
            self.hub.answer(&ask);
        }
    }

    /// Notices were dropped. All listeners will hear that they have missed something.
    pub fn dropped(&self) {
        for store in self.hub.peer_subscriptions.listeners(CACHES) {
            self.hub.peer_subscriptions.missed(store);
        }
        if self.hub.peer_subscriptions.classes().subscriptions() != 0 {
            for store in self
                .stores
                .others()
                .into_iter()
                .chain([self.stores.local()])
            {
                self.hub.note_lost_events(store);
            }
        }
    }

    /// Called every second, with the seconds since the start: greets the others if there is something to say.
    pub fn tick(&self, seconds: u64) {
        self.hub.peer_subscriptions.tick();
        self.hub.report_losses(&*self.stores, seconds);
        let ask = self.hub.greeting();
        let PubSubRequest::Greet(greeting) = &ask else {
            return;
        };
        if greeting.listens == 0 {
            return;
        }
        let me = self.stores.local();
        if !self.hub.peer_subscriptions.greeted(greeting) && greeting.listens & CACHES != 0 {
            self.hub.caches.forget_all();
        }
        for store in self.stores.others().into_iter().filter(|s| *s != me) {
            let call = PeerCall::PubSub(ask.encode());
            self.stores.call(store, call, &self.sink, store.0 | GREETED);
        }
    }

    /// Takes in what became of a call.
    pub fn on_response(&self, token: u64, response: &Response) {
        let store = StoreId(token & !(GREETED | EVENTS));
        if token & GREETED == 0 {
            if response.is_err() {
                self.hub.peer_subscriptions.missed(store);
                self.hub.unreached();
                if token & EVENTS != 0 {
                    self.hub.note_lost_events(store);
                }
            }
            return;
        }
        let answer = response.as_ref().ok().and_then(PubSubResponse::decode);
        let has_heard_all = answer.map(|answer| answer == PubSubResponse::Count(1));
        if self.hub.peer_subscriptions.confirmed(store, has_heard_all) {
            // missed-means-flushed
            self.hub.caches.forget_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(from: u64, listens: u32) -> ListenerAnnouncement {
        ListenerAnnouncement {
            from: StoreId(from),
            boot: 7,
            listens,
        }
    }

    #[test]
    fn the_subscription_mask_follows_the_setting_and_the_listeners() {
        let peer_subscriptions = PeerSubscriptions::default();
        let subscriptions = peer_subscriptions.subscriptions();
        peer_subscriptions.set_classes(EventClasses::parse(b"Kg").expect("classes"));
        assert_eq!(subscriptions.load(Ordering::Relaxed), 4);
        peer_subscriptions.greeted(&greeting(2, CACHES));
        assert_eq!(subscriptions.load(Ordering::Relaxed), 4 | LOCK_KEYS);
        peer_subscriptions.set_classes(EventClasses::parse(b"El").expect("classes"));
        for _ in 0..=SILENT_MAX {
            peer_subscriptions.tick();
        }
        assert_eq!(subscriptions.load(Ordering::Relaxed), 16);
    }

    #[test]
    fn whoever_has_missed_something_hears_of_it_once() {
        let peer_subscriptions = PeerSubscriptions::default();
        let caches = greeting(2, CACHES);
        assert!(
            !peer_subscriptions.greeted(&caches),
            "nothing was sent before"
        );
        assert!(peer_subscriptions.greeted(&caches));
        peer_subscriptions.missed(StoreId(2));
        assert!(!peer_subscriptions.greeted(&caches));
        assert!(peer_subscriptions.greeted(&caches));
        assert!(!peer_subscriptions.greeted(&ListenerAnnouncement { boot: 8, ..caches }));
        let more = greeting(2, CACHES | COMMANDS);
        assert!(!peer_subscriptions.greeted(&more) && peer_subscriptions.is_monitored());
        // A node that can't be reached may have written.
        assert!(!peer_subscriptions.confirmed(StoreId(3), Some(true)));
        assert!(peer_subscriptions.confirmed(StoreId(3), None));
        assert!(!peer_subscriptions.confirmed(StoreId(3), None));
        assert!(peer_subscriptions.confirmed(StoreId(3), Some(false)));
    }
}
