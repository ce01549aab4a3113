//! Pub/Sub: the subscriptions of this node's connections, and how a message reaches subscribers,
//! here and on the other nodes of the cluster.
//!
//! A [`PubSubHub`] holds the subscriptions of one node's connections ([`registry`]). A message is encoded
//! once and left in the [`outbox`] of each subscriber, whose own thread writes it. Other nodes get
//! the message as a [`PubSubRequest`] and reply with a [`PubSubResponse`] ([`wire`]). They are asked for their
//! subscriptions in the same way.
//!
//! Delivery is at most once, as in Redis: nothing is kept for a client that is not connected. A subscriber that has missed a
//! message is disconnected ([`lost_messages`]). Invariant: the messages of one connection arrive
//! in the order in which it published them, except for those that are lost.

mod database_filter;
pub mod events;
pub mod invalidation_queue;
mod lost_messages;
pub mod outbox;
pub mod registry;
pub mod tracked_keys;
pub mod wire;

pub use outbox::{OutboxLimit, PubSubOutbox};
pub use rangekv_model_redis::table::action::ChannelKind;
pub use wire::{PubSubRequest, PubSubResponse};

use crate::functions::FunctionCache;
use crate::scripts::ScriptCache;
use crate::session::commands::pause::ClientPause;
use crate::session::{ClientRegistry, ConnectionControl};
use crate::users::acl_log::AclLog;
use bytes::Bytes;
use database_filter::ConfinedConnections;
use events::PeerSubscriptions;
pub use lost_messages::ChannelSelector;
use lost_messages::LostMessages;
use parking_lot::{Mutex, RwLock};
use rangekv_model::memory::is_safe;
use rangekv_model_redis::acl::AllowedDatabases;
use rangekv_model_redis::events::{self as key_events, EventClasses};
use rangekv_model_redis::glob;
use rangekv_model_redis::script::{self, ScriptSource};
use rangekv_proto::{RequestError, Response};
use registry::SubscriptionRegistry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tracked_keys::TrackedKeys;

/// Clients send their passwords to the address in this channel's messages. So no client's message is delivered there.
pub(crate) const SWITCH_MASTER: &str = "+switch-master";

/// The subscriptions of one node's connections, and what else frontends ask each other for.
#[derive(Default)]
pub struct PubSubHub {
    // Read while a message is handed out, written when a connection subscribes. So no message follows the end of its subscription.
    pub(crate) registry: RwLock<SubscriptionRegistry<Arc<PubSubOutbox>>>,
    counters: Arc<PubSubCounters>,
    /// This node's connections.
    pub(crate) clients: Arc<ClientRegistry>,
    /// The scripts that this node knows.
    pub scripts: ScriptCache,
    /// This node's copy of the functions.
    pub functions: FunctionCache,
    /// `CLIENT PAUSE` of the cluster's clients.
    pub(crate) pause: ClientPause,
    /// What nodes want to hear about keys and commands.
    pub peer_subscriptions: PeerSubscriptions,
    /// Keys that clients have in their caches.
    pub caches: TrackedKeys,
    /// Clients that see all commands, by id.
    pub monitors: Mutex<BTreeMap<u64, Arc<PubSubOutbox>>>,
    pub(crate) confined: ConfinedConnections,
    pub(crate) refusals: AclLog,
    lost: LostMessages,
}

/// Counters of a hub. They only grow.
#[derive(Debug, Default)]
struct PubSubCounters {
    published: AtomicU64,
    delivered: AtomicU64,
    dropped: AtomicU64,
    cut_off: AtomicU64,
    unreached: AtomicU64,
    /// The seconds since the hub began.
    seconds: AtomicU64,
}

/// The metrics of a hub at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PubSubMetrics {
    /// Connections with a subscription.
    pub subscribers: u64,
    /// Subscriptions to channels, to patterns, and to shard channels.
    pub subscriptions: [u64; 3],
    /// Channels, patterns and shard channels that have subscribers.
    pub names: [u64; 3],
    /// Messages that clients of this node have published.
    pub published: u64,
    /// Messages left for subscribers of this node, once for each subscription.
    pub delivered: u64,
    /// Messages among these whose connection ended before they were written.
    pub dropped: u64,
    /// Connections closed because they did not read.
    pub cut_off: u64,
    /// Messages for which another node did not answer. It may not have received them.
    pub unreached: u64,
}

impl PubSubHub {
    /// Whether clients of this node wait for the end of a `CLIENT PAUSE` at this time.
    pub fn pauses_clients(&self, now_unix_ms: u64) -> bool {
        self.pause.holds_clients(now_unix_ms)
    }

    /// An outbox whose messages this hub counts.
    pub fn outbox(
        &self,
        thread: Arc<dyn ConnectionControl>,
        limit: OutboxLimit,
    ) -> Arc<PubSubOutbox> {
        Arc::new(PubSubOutbox::new(thread, limit, self.counters.clone()))
    }

    /// Publishes a message from a client of this node. Leaves it with the subscribers of this node,
    /// and returns how many got it.
    pub fn publish(&self, shard: bool, channel: &[u8], payload: &[u8]) -> u64 {
        self.counters.published.fetch_add(1, Ordering::Relaxed);
        self.deliver_from_client(shard, channel, payload)
    }

    /// No client or script reaches [`SWITCH_MASTER`], whose subscribers send their passwords to the address in a message.
    fn deliver_from_client(&self, shard: bool, channel: &[u8], payload: &[u8]) -> u64 {
        if channel == SWITCH_MASTER.as_bytes() {
            return 0;
        }
        self.deliver(shard, channel, payload)
    }

    /// Counts a message for which another node did not answer.
    pub fn unreached(&self) {
        self.counters.unreached.fetch_add(1, Ordering::Relaxed);
    }

    /// As [`publish`](Self::publish), for a message from anywhere.
    fn deliver(&self, shard: bool, channel: &[u8], payload: &[u8]) -> u64 {
        let registry = self.registry.read();
        let mut taken = 0;
        let named = registry.subscribers(channel_space(shard), channel);
        if let Some(named) = named {
            let kind: &[u8] = if shard { b"smessage" } else { b"message" };
            let message = wire::push(&[kind, channel, payload]);
            taken += leave(named.values(), &message);
        }
        if !shard {
            for (pattern, subscribers) in registry.names(ChannelKind::Pattern) {
                if !glob::matches(pattern, channel) {
                    continue;
                }
                // Subscribers of a single channel were checked when they subscribed.
                let is_shared = AllowedDatabases::NONE.cover_channel(channel);
                let outboxes = subscribers
                    .iter()
                    .filter(|(id, _)| is_shared || self.confined.receives(**id, pattern, channel))
                    .map(|(_, outbox)| outbox);
                // Each pattern has a copy of the message.
                if is_safe(payload.len()) {
                    let message = wire::push(&[b"pmessage", pattern, channel, payload]);
                    taken += leave(outboxes, &message);
                } else {
                    outboxes.for_each(|outbox| outbox.cut_off());
                }
            }
        }
        self.counters.delivered.fetch_add(taken, Ordering::Relaxed);
        taken
    }

    /// Leaves events of keys with the subscribers of this node.
    fn publish_events(&self, mut notes: Bytes) {
        let classes = self.peer_subscriptions.classes();
        while let Some(event) = key_events::take(&mut notes) {
            let (name, db, key) = (event.name, event.db, event.key);
            if !classes.has(event.class) {
                continue;
            }
            if classes.has(EventClasses::BY_KEY) {
                let channel = [format!("__keyspace@{db}__:").as_bytes(), &key].concat();
                self.deliver(false, &channel, &name);
            }
            if classes.has(EventClasses::BY_EVENT) {
                let channel = [format!("__keyevent@{db}__:").as_bytes(), &name].concat();
                self.deliver(false, &channel, &key);
            }
        }
    }

    /// Whether a client of this node would hear of a new master.
    pub fn has_switch_master_subscribers(&self) -> bool {
        self.receivers(false, SWITCH_MASTER.as_bytes()) > 0
    }

    /// Tells this node's subscribers of a new master.
    pub(crate) fn switch_master(&self, payload: &Bytes) {
        self.deliver(false, SWITCH_MASTER.as_bytes(), payload);
    }

    /// This node's answer to a question.
    pub fn answer(&self, ask: &PubSubRequest) -> PubSubResponse {
        match ask {
            PubSubRequest::Publish {
                shard,
                channel,
                payload,
            } => return PubSubResponse::Count(self.deliver_from_client(*shard, channel, payload)),
            PubSubRequest::Receivers { shard, channel } => {
                return PubSubResponse::Count(self.receivers(*shard, channel));
            }
            PubSubRequest::Channels { shard, pattern } => {
                return self.names(channel_space(*shard), pattern.as_deref());
            }
            PubSubRequest::Patterns => return self.names(ChannelKind::Pattern, None),
            PubSubRequest::Subscribers { shard, channels } => {
                let registry = self.registry.read();
                let count = |name: &Bytes| {
                    let found = registry.subscribers(channel_space(*shard), name);
                    found.map_or(0, |subscribers| subscribers.len() as u64)
                };
                return PubSubResponse::Counts(channels.iter().map(count).collect());
            }
            PubSubRequest::KillScripts => return PubSubResponse::Count(script::kill() as u64),
            PubSubRequest::Kill { asker, filter } => {
                return PubSubResponse::Count(self.clients.kill(filter, *asker));
            }
            PubSubRequest::Unblock { client, with_error } => {
                let client = self.clients.get(*client);
                return PubSubResponse::Count(
                    client.is_some_and(|it| it.unblock(*with_error)).into(),
                );
            }
            PubSubRequest::Greet(greeting) => {
                return PubSubResponse::Count(self.peer_subscriptions.greeted(greeting).into());
            }
            PubSubRequest::Redirect { client, changes } => match self.clients.get(*client) {
                Some(client) => client.leave_redirected(changes.clone()),
                None => return PubSubResponse::Count(0),
            },
            // Its node has checked it.
            PubSubRequest::LoadScript(text) => match ScriptSource::new(text.clone()) {
                Ok(source) => drop(self.scripts.add(&source, true)),
                Err(_) => return PubSubResponse::Count(0),
            },
            PubSubRequest::AclLog(count) => {
                return PubSubResponse::Names(self.refusals.latest(*count as usize));
            }
            PubSubRequest::ResetAclLog => self.refusals.clear(),
            PubSubRequest::FlushScripts => self.scripts.clear(),
            PubSubRequest::ForgetFunctions => self.functions.forget(),
            PubSubRequest::Pause {
                now_unix_ms,
                until_unix_ms,
                all,
            } => self.pause.begin(*now_unix_ms, *until_unix_ms, *all),
            PubSubRequest::Unpause => self.pause.end(),
            PubSubRequest::Events(notes) => self.publish_events(notes.clone()),
            PubSubRequest::Written(keys) => self.caches.written(keys.clone(), &self.confined),
            PubSubRequest::TakenOver(bounds) => {
                self.caches.taken_over(bounds.clone(), &self.confined)
            }
            PubSubRequest::Flushed(db) => self.caches.flushed(*db, &self.confined),
            PubSubRequest::Lost(channels) => self.hear_of_losses(channels),
            PubSubRequest::Command(line) => self.show_command(line),
        }
        // The request is carried out.
        PubSubResponse::Count(1)
    }

    /// Number of subscriptions that would get a message.
    fn receivers(&self, shard: bool, channel: &[u8]) -> u64 {
        let registry = self.registry.read();
        let named = registry.subscribers(channel_space(shard), channel);
        let patterns = registry.names(ChannelKind::Pattern);
        let matching = patterns.filter(|(pattern, _)| !shard && glob::matches(pattern, channel));
        let all = matching.map(|(_, subscribers)| subscribers).chain(named);
        all.map(|subscribers| subscribers.len() as u64).sum()
    }

    /// The names that have subscribers, and match `pattern` if there is one.
    fn names(&self, space: ChannelKind, pattern: Option<&[u8]>) -> PubSubResponse {
        let pattern = pattern.map(glob::GlobPattern::new);
        let asked = |name: &&Bytes| pattern.as_ref().is_none_or(|it| it.matches(name, &|_| {}));
        let registry = self.registry.read();
        let names = registry.names(space).map(|(name, _)| name);
        PubSubResponse::Names(names.filter(asked).cloned().collect())
    }

    /// Leaves a line with the monitors that may see its database.
    fn show_command(&self, line: &Bytes) {
        for (id, outbox) in self.monitors.lock().iter() {
            if self.confined.monitors(*id, line) {
                outbox.push(line);
            }
        }
    }

    /// Answers another node. An error says what is wrong with its question.
    pub fn answer_encoded(&self, ask: &Bytes) -> Response {
        match PubSubRequest::decode(ask) {
            Some(ask) => Ok(self.answer(&ask).encode()),
            None => Err(RequestError::Invalid(
                "a Pub/Sub message of another version".into(),
            )),
        }
    }

    /// The current metrics.
    pub fn metrics(&self) -> PubSubMetrics {
        let registry = self.registry.read();
        let now = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PubSubMetrics {
            subscribers: registry.subscriber_count() as u64,
            subscriptions: ChannelKind::ALL.map(|space| registry.count(space) as u64),
            names: ChannelKind::ALL.map(|space| registry.name_count(space) as u64),
            published: now(&self.counters.published),
            delivered: now(&self.counters.delivered),
            dropped: now(&self.counters.dropped),
            cut_off: now(&self.counters.cut_off),
            unreached: now(&self.counters.unreached),
        }
    }
}

fn channel_space(shard: bool) -> ChannelKind {
    if shard {
        ChannelKind::Shard
    } else {
        ChannelKind::Channel
    }
}

/// Leaves a message in each outbox. Returns how many took it.
fn leave<'a>(outboxes: impl Iterator<Item = &'a Arc<PubSubOutbox>>, message: &Bytes) -> u64 {
    outboxes.filter(|outbox| outbox.push(message)).count() as u64
}
