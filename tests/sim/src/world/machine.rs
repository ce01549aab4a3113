//! The links and gauges of a simulated store: its [`LocalMachine`], and its way to all [`StoreSender`].

use super::runtime::{Effect, SimWorld};
use super::schedule::SEC;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::placement::heartbeat::HeartbeatTrigger;
use rangekv_node::trace::BackgroundSpan;
use rangekv_node::world::{LocalMachine, World};
use rangekv_pd::store_latency::LatencyMeter;
use rangekv_proto::internal::Heartbeat;
use rangekv_proto::internal::{Reads, ReadsReply};
use rangekv_proto::read_index::ReadIndex;
use rangekv_proto::{EvaluatorId, PeerCall, RangeId, ReplySink, Request, Route, StoreId};
use rangekv_router::stores::StoreSender;
use rangekv_store::event::Event;
use rangekv_store::reader::LocalReader;
use rangekv_store::shared::{PeerLiveness, StoreShared};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The links and gauges of a simulated store.
pub(crate) struct SimMachine {
    pub me: StoreId,
    pub world: SimWorld,
    pub reader: LocalReader,
    pub shared: Arc<StoreShared>,
    pub book: Arc<AddressBook>,
    pub heartbeat_trigger: Arc<HeartbeatTrigger>,
    pub gauges: Mutex<Gauges>,
}

#[derive(Default)]
pub(crate) struct Gauges {
    /// How quick the store is, by its monotonic clock.
    pub pacer: LatencyMeter,
    /// The stores to which its links are up.
    pub connected: Vec<StoreId>,
    pub local_reads: u64,
    /// The last answer of each range's leader, for a planted bug.
    read_indexes: BTreeMap<RangeId, ReadIndex>,
    pub is_stuck: bool,
    /// The free space that the store reports; `None` = plenty.
    pub disk_free_bytes: Option<u64>,
    /// The store refuses the requests that reach it by a call.
    pub is_memory_short: bool,
}

impl LocalMachine for SimMachine {
    fn push(&self, event: Event) {
        self.world.emit(Effect::Push(event));
    }

    fn request(&self, request: Request, sink: Arc<dyn ReplySink>) {
        self.send(self.me, request, &sink, 0);
    }

    fn is_stuck(&self) -> bool {
        self.gauges.lock().is_stuck
    }

    fn is_connected(&self, store: StoreId) -> bool {
        self.gauges.lock().connected.contains(&store)
    }

    /// A stream opens with its first call.
    fn connect_all(&self) {}

    /// A page takes one access to the disk.
    fn throttle_backup(&self, _: u64, _: bool) {}

    fn note_round_trip(&self, store: StoreId, took: Duration) {
        let now_us = self.world.now().mono_ns / 1_000;
        self.gauges
            .lock()
            .pacer
            .answered(now_us, store, took.as_micros() as u64);
    }

    fn store_report(&self, is_slow: bool) -> Heartbeat {
        let gauges = &mut *self.gauges.lock();
        let (pacer, now_us) = (&mut gauges.pacer, self.world.now().mono_ns / 1_000);
        if is_slow && now_us >= pacer.last_sync_us() + SEC / 1_000 {
            pacer.synced(now_us, self.world.disk_time() / 1_000);
        }
        Heartbeat {
            disk_used_bytes: 1 << 30,
            disk_free_bytes: gauges.disk_free_bytes.unwrap_or(1 << 40),
            pace: Some(pacer.pace(now_us)),
            ..Heartbeat::default()
        }
    }

    fn begin_span(
        &self,
        _: &'static str,
        _: RangeId,
        _: &[(&'static str, String)],
    ) -> Option<BackgroundSpan> {
        None
    }
}

impl StoreSender for SimMachine {
    fn local(&self) -> StoreId {
        self.me
    }

    fn others(&self) -> Vec<StoreId> {
        self.book.others(self.me)
    }

    fn is_silent(&self, store: StoreId) -> bool {
        if self.is_stuck() {
            return store == self.me;
        }
        self.shared.presence(store) == Some(PeerLiveness::Silent)
    }

    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        self.call(store, request.into(), sink, token);
    }

    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        self.world
            .emit(Effect::Call(store, call, sink.clone(), token));
    }

    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        let now = self.world.now();
        let read = self.reader.begin(range, version, evaluator, command, now)?;
        let reply = read.validate(now)?;
        self.gauges.lock().local_reads += 1;
        Some(reply)
    }

    fn may_read_as_follower(&self, range: RangeId, model: EvaluatorId, command: &Bytes) -> bool {
        self.reader.may_read_as_follower(range, model, command)
    }

    fn read_as_follower(
        &self,
        range: (RangeId, u64),
        leader: &ReadIndex,
        model: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        let earlier = self.gauges.lock().read_indexes.insert(range.0, *leader);
        let earlier = earlier.filter(|_| crate::bugs::is_planted("answer_predates_read"));
        let (leader, now) = (earlier.as_ref().unwrap_or(leader), self.world.now());
        let read = self
            .reader
            .begin_with(range, Some(leader), model, command, now);
        let reply = read.and_then(|it| it.validate(now));
        // A run has so many writes that followers would otherwise hardly ever ask.
        if reply.is_some() || leader.time_ms % 64 == 1 {
            self.reader
                .note_follower_read(range.0, leader, reply.is_some());
        }
        reply
    }

    fn read_ranges(&self, reads: &Reads) -> Option<ReadsReply> {
        let now = self.world.now();
        self.reader.read_ranges(reads, now, || now.mono_ns)
    }

    fn local_routes(&self) -> Vec<Route> {
        self.shared.routes()
    }

    fn want_route(&self, _key: &[u8]) {
        self.heartbeat_trigger.miss_route();
    }
}
