//! Disconnects the subscribers that a message has not reached. One Redis loses a message only with the connection, and clients rely on that.
//!
//! The publisher's node remembers the channels of the messages that another node has not confirmed. It tells that node once a second, until
//! it gets through. That node then closes the connections which had subscribed at the time.

use super::{ChannelKind, PubSubHub, PubSubOutbox, PubSubRequest};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::glob;
use rangekv_proto::{PeerCall, ReplySink, RequestError, Response, StoreId};
use rangekv_router::stores::StoreSender;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::Arc;

/// The names of lost channels take at most so many bytes for each store. Beyond that, all its channels count as lost.
const BYTES_MAX: usize = 256 << 10;

/// Memory of a channel besides its name.
const CHANNEL_BYTES: usize = 64;

/// By the store that has not got them.
#[derive(Default)]
pub(super) struct LostMessages(Mutex<BTreeMap<StoreId, LostChannels>>);

#[derive(Default)]
struct LostChannels {
    /// Each with the second of its last lost message.
    channels: BTreeMap<Bytes, u64>,
    bytes: usize,
    /// Counts the losses, so that the answer to a report does not clear later ones.
    losses: u64,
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
            self.hub.note_loss(StoreId(store), &self.channel);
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

/// Forgets the losses that a store has heard of. Its token is their count.
struct ReportSink(Arc<PubSubHub>, StoreId);

impl ReplySink for ReportSink {
    fn complete(&self, losses: u64, response: Response) {
        // Release 0.2.0 does not know the report.
        let is_heard = matches!(response, Ok(_) | Err(RequestError::Invalid(_)));
        let mut all = self.0.lost.0.lock();
        if is_heard && all.get(&self.1).is_some_and(|it| it.losses == losses) {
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

    fn note_loss(&self, store: StoreId, channel: &[u8]) {
        let (mut all, now) = (self.lost.0.lock(), self.counters.seconds.load(Relaxed));
        let lost = all.entry(store).or_default();
        lost.losses += 1;
        if lost
            .channels
            .insert(Bytes::copy_from_slice(channel), now)
            .is_none()
        {
            lost.bytes = lost.bytes.saturating_add(CHANNEL_BYTES + channel.len());
        }
        if lost.bytes > BYTES_MAX {
            lost.channels.clear();
        }
    }

    /// Tells the other nodes what they have lost. To be called every second.
    pub(super) fn report_losses(self: &Arc<Self>, stores: &dyn StoreSender) {
        let (now, others) = (self.counters.seconds.fetch_add(1, Relaxed), stores.others());
        let mut all = self.lost.0.lock();
        all.retain(|store, _| others.contains(store));
        let report = |(store, lost): (&StoreId, &LostChannels)| {
            let ages = lost.channels.iter();
            let ages = ages.map(|(channel, at)| (channel.clone(), now.saturating_sub(*at)));
            (*store, PubSubRequest::Lost(ages.collect()), lost.losses)
        };
        let reports = Vec::from_iter(all.iter().map(report));
        drop(all);
        for (store, report, losses) in reports {
            let sink: Arc<dyn ReplySink> = Arc::new(ReportSink(self.clone(), store));
            stores.call(store, PeerCall::PubSub(report.encode()), &sink, losses);
        }
    }

    /// Carries out a [`PubSubRequest::Lost`].
    pub(super) fn cut_off_subscribers(&self, channels: &[(Bytes, u64)]) {
        let registry = self.registry.read();
        for kind in ChannelKind::ALL {
            for (name, subscribers) in registry.names(kind) {
                let is_lost = |channel: &Bytes| match kind {
                    ChannelKind::Pattern => glob::matches(name, channel),
                    ChannelKind::Channel | ChannelKind::Shard => name == channel,
                };
                let ages = channels.iter().filter(|it| is_lost(&it.0)).map(|it| it.1);
                let Some(age) = ages.min().or(channels.is_empty().then_some(0)) else {
                    continue;
                };
                // Both ages are counted in whole seconds, by different nodes.
                let was_there = |it: &&Arc<PubSubOutbox>| it.age_seconds() + 1 >= age;
                subscribers
                    .values()
                    .filter(was_there)
                    .for_each(|it| it.cut_off());
            }
        }
    }
}
