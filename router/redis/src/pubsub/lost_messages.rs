//! Disconnects the subscribers that a message has not reached. One Redis loses a message only with the connection, and clients rely on that.
//!
//! The publisher's node remembers the channels of the messages that another node has not confirmed. It tells that node once a second, until
//! it gets through. That node then closes the connections which had subscribed at the time.
//!
//! If the channels are very many, only their beginnings are kept. Tenants divide channels by prefix, so one's flood spares the others.

use super::{ChannelKind, PubSubHub, PubSubOutbox, PubSubRequest};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::glob;
use rangekv_proto::{PeerCall, ReplySink, RequestError, Response, StoreId};
use rangekv_router::stores::StoreSender;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The most channels that are kept for a store, and the most bytes of a name.
const CHANNELS_MAX: usize = 1_024;
const NAME_BYTES_MAX: usize = 256;

/// The channels of all keyspace events begin so.
const EVENTS_PREFIX: &[u8] = b"__key";

/// One channel, or all whose names begin alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChannelSelector {
    /// The name, or the beginning of the names.
    pub name: Bytes,
    /// It is only the beginning.
    pub is_prefix: bool,
}

impl ChannelSelector {
    /// A selector of these channels whose name has at most `bytes`.
    fn cut(name: &[u8], is_prefix: bool, bytes: usize) -> ChannelSelector {
        ChannelSelector {
            name: Bytes::copy_from_slice(&name[..bytes.min(name.len())]),
            is_prefix: is_prefix || name.len() > bytes,
        }
    }

    /// Whether the subscribers of a pattern may get messages of these channels.
    fn meets(&self, pattern: &[u8]) -> bool {
        if !self.is_prefix {
            return glob::matches(pattern, &self.name);
        }
        let literal = pattern.iter().take_while(|it| !b"*?[\\".contains(it));
        literal.zip(&self.name).all(|(a, b)| a == b)
    }
}

#[derive(Default)]
pub(super) struct LostMessages {
    /// By the store that has not got them.
    unsent: Mutex<BTreeMap<StoreId, LostChannels>>,
    /// Numbers the losses, so that the answer to a report does not clear later ones.
    count: AtomicU64,
    /// What this node has lost, with the seconds since then. It waits for the next tick, when the ages of subscribers are up to date.
    reported: Mutex<BTreeMap<ChannelSelector, u64>>,
}

struct LostChannels {
    /// Each with the second of its last lost message.
    channels: BTreeMap<ChannelSelector, u64>,
    name_bytes: usize,
    last_loss: u64,
}

/// Notes the failures of a message, and passes all responses on. Its tokens are store ids.
struct PublishSink {
    hub: Arc<PubSubHub>,
    channel: Bytes,
    sink: Arc<dyn ReplySink>,
    token: u64,
}

impl ReplySink for PublishSink {
    fn complete(&self, store: u64, response: Response) {
        self.deposit(store, response);
        self.nudge();
    }

    fn deposit(&self, store: u64, response: Response) {
        if response.is_err() {
            self.hub.note_loss(StoreId(store), &self.channel, false);
        }
        self.sink.deposit(self.token, response);
    }

    fn at_work(&self, _: u64) {
        self.sink.at_work(self.token);
    }

    fn nudge(&self) {
        self.sink.nudge();
    }
}

/// Forgets the losses that a store has heard of. Its token is the number of the last one.
struct ReportSink(Arc<PubSubHub>, StoreId);

impl ReplySink for ReportSink {
    fn complete(&self, last_loss: u64, response: Response) {
        // Release 0.2.0 does not know the report.
        let is_heard = matches!(response, Ok(_) | Err(RequestError::Invalid(_)));
        let mut all = self.0.lost.unsent.lock();
        if is_heard && all.get(&self.1).is_some_and(|it| it.last_loss == last_loss) {
            all.remove(&self.1);
        }
    }

    fn at_work(&self, _: u64) {}
}

impl PubSubHub {
    /// Sends a request to other nodes. Each response goes to `sink`.
    pub(crate) fn send(
        self: &Arc<Self>,
        others: &[StoreId],
        request: &PubSubRequest,
        stores: &dyn StoreSender,
        (sink, token): (&Arc<dyn ReplySink>, u64),
    ) {
        let call = PeerCall::PubSub(request.encode());
        let PubSubRequest::Publish { channel, .. } = request else {
            let send = |store: &StoreId| stores.call(*store, call.clone(), sink, token);
            return others.iter().for_each(send);
        };
        let sink: Arc<dyn ReplySink> = Arc::new(PublishSink {
            hub: self.clone(),
            channel: channel.clone(),
            sink: sink.clone(),
            token,
        });
        for store in others {
            stores.call(*store, call.clone(), &sink, store.0);
        }
    }

    /// Notes that keyspace events have not reached a store.
    pub(super) fn note_lost_events(&self, store: StoreId) {
        self.note_loss(store, EVENTS_PREFIX, true);
    }

    fn note_loss(&self, store: StoreId, channel: &[u8], is_prefix: bool) {
        let (mut all, now) = (self.lost.unsent.lock(), self.counters.seconds.load(Relaxed));
        let lost = all.entry(store).or_insert(LostChannels {
            channels: BTreeMap::new(),
            name_bytes: NAME_BYTES_MAX,
            last_loss: 0,
        });
        lost.last_loss = self.lost.count.fetch_add(1, Relaxed);
        lost.channels.insert(
            ChannelSelector::cut(channel, is_prefix, lost.name_bytes),
            now,
        );
        while lost.channels.len() > CHANNELS_MAX {
            lost.name_bytes = lost.name_bytes * 3 / 4;
            for (it, second) in std::mem::take(&mut lost.channels) {
                let shorter = ChannelSelector::cut(&it.name, it.is_prefix, lost.name_bytes);
                let last = lost.channels.entry(shorter).or_default();
                *last = second.max(*last);
            }
        }
    }

    /// Tells the nodes what they have lost, and acts on what this one was told. To be called every second, with the seconds since the start.
    pub(super) fn report_losses(self: &Arc<Self>, stores: &dyn StoreSender, now: u64) {
        self.counters.seconds.fetch_max(now, Relaxed);
        let (me, others) = (stores.local(), stores.others());
        let mut all = self.lost.unsent.lock();
        let ages = |lost: &LostChannels| {
            let channels = lost.channels.iter();
            Vec::from_iter(channels.map(|(it, at)| (it.clone(), now.saturating_sub(*at))))
        };
        if let Some(own) = all.remove(&me) {
            self.hear_of_losses(&ages(&own));
        }
        all.retain(|store, _| others.contains(store));
        let reports = Vec::from_iter(
            all.iter()
                .map(|(store, it)| (*store, ages(it), it.last_loss)),
        );
        drop(all);
        for (store, channels, last_loss) in reports {
            let sink: Arc<dyn ReplySink> = Arc::new(ReportSink(self.clone(), store));
            let report = PubSubRequest::Lost(channels).encode();
            stores.call(store, PeerCall::PubSub(report), &sink, last_loss);
        }
        let reported = std::mem::take(&mut *self.lost.reported.lock());
        if !reported.is_empty() {
            self.cut_off_subscribers(&reported);
        }
    }

    /// Takes in a [`PubSubRequest::Lost`].
    pub(super) fn hear_of_losses(&self, channels: &[(ChannelSelector, u64)]) {
        let mut reported = self.lost.reported.lock();
        for (channel, age) in channels {
            let least = reported.entry(channel.clone()).or_insert(*age);
            *least = (*age).min(*least);
        }
    }

    fn cut_off_subscribers(&self, lost: &BTreeMap<ChannelSelector, u64>) {
        let lengths = BTreeSet::from_iter(
            lost.keys()
                .filter(|it| it.is_prefix)
                .map(|it| it.name.len()),
        );
        let registry = self.registry.read();
        for kind in ChannelKind::ALL {
            for (name, subscribers) in registry.names(kind) {
                let age = if kind == ChannelKind::Pattern {
                    lost.iter()
                        .filter(|it| it.0.meets(name))
                        .map(|it| it.1)
                        .min()
                } else {
                    let selector = |length, is_prefix| ChannelSelector {
                        name: name.slice(..length),
                        is_prefix,
                    };
                    let prefixes = lengths.range(..=name.len()).map(|it| selector(*it, true));
                    prefixes
                        .chain([selector(name.len(), false)])
                        .filter_map(|it| lost.get(&it))
                        .min()
                };
                // Both ages are counted in whole seconds, by different nodes.
                let was_there =
                    |it: &&Arc<PubSubOutbox>| age.is_some_and(|age| it.age_seconds() + 1 >= *age);
                subscribers
                    .values()
                    .filter(was_there)
                    .for_each(|it| it.cut_off());
            }
        }
    }
}
