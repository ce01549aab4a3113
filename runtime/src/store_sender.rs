//! The way from this process's callers to any store: the local worker's mailbox, or a link.

use super::fair_share::WorkOwner;
use super::memory::MemoryMonitor;
use super::transport::{FRONTENDS, LinkIndex, Transport};
use super::worker_threads::disk_reads::DiskWaitTime;
use super::worker_threads::evaluation_pool::EvaluationPool;
use super::worker_threads::mailbox::Mailbox;
use crate::clock;
use bytes::Bytes;
use rangekv_model::memory::MemoryCheck;
use rangekv_node::placement::PlacementServer;
use rangekv_node::placement::heartbeat::HeartbeatTrigger;
use rangekv_node::sequencer::SequencerMailbox;
use rangekv_proto::internal::{Reads, ReadsReply, reads::Read};
use rangekv_proto::read_index::ReadIndex;
use rangekv_proto::reservation::Reservation;
use rangekv_proto::{
    EvaluatorId, PeerCall, RangeId, ReplySink, Request, RequestError, Route, StoreId, UserNameHash,
};
use rangekv_router::stores::{OutgoingCall, StoreSender};
use rangekv_router::txn::snapshot_read;
use rangekv_store::event::{ClockReading, is_refusable};
use rangekv_store::prefetch::PrefetchRequest;
use rangekv_store::reader::LocalReader;
use rangekv_store::shared::{PeerLiveness, StoreShared};
use std::sync::Arc;

/// [`StoreSender`] of a running store, for one thread of the Redis frontend, for its heartbeats, or for everybody else.
#[derive(Clone)]
pub struct NodeStoreSender {
    pub me: StoreId,
    /// By which links requests go.
    pub way: LinkIndex,
    /// Its worker.
    pub mailbox: Arc<Mailbox>,
    /// The other stores.
    pub transport: Arc<Transport>,
    /// Reads without the worker.
    pub reader: LocalReader,
    /// Whether such reads must keep off the disk.
    pub disk_waits: Arc<DiskWaitTime>,
    /// What the worker publishes.
    pub shared: Arc<StoreShared>,
    /// Whether requests can be taken at all.
    pub memory: Arc<MemoryMonitor>,
    /// Heartbeats are answered here, not by the worker.
    pub placement: Arc<PlacementServer>,
    pub heartbeat_trigger: Arc<HeartbeatTrigger>,
    /// For what takes long.
    pub evaluations: EvaluationPool,
    /// Takes in the transactions that gateways forward to this node.
    pub sequencer: SequencerMailbox,
}

impl StoreSender for NodeStoreSender {
    fn local(&self) -> StoreId {
        self.me
    }

    fn others(&self) -> Vec<StoreId> {
        self.transport.others()
    }

    fn is_silent(&self, store: StoreId) -> bool {
        if self.mailbox.is_stuck() {
            return store == self.me;
        }
        self.shared.presence(store) == Some(PeerLiveness::Silent)
    }

    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        self.call(store, request.into(), sink, token);
    }

    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        self.pass_on(store, std::iter::once((call, sink.clone(), token)));
    }

    fn send_calls(&self, store: StoreId, calls: &mut Vec<OutgoingCall>) {
        let mut send = || self.pass_on(store, calls.drain(..));
        if self.way < FRONTENDS {
            return send();
        }
        self.mailbox.send_and_run(send);
    }

    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        self.read((range, version), None, evaluator, command)
    }

    fn may_read_as_follower(&self, range: RangeId, model: EvaluatorId, command: &Bytes) -> bool {
        !self.mailbox.is_stuck() && self.reader.may_read_as_follower(range, model, command)
    }

    fn read_as_follower(
        &self,
        range: (RangeId, u64),
        leader: &ReadIndex,
        model: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        let reply = self.read(range, Some(leader), model, command);
        self.reader
            .note_follower_read(range.0, leader, reply.is_some());
        reply
    }

    fn read_ranges(&self, reads: &Reads) -> Option<ReadsReply> {
        let now = clock::now();
        let may_need_disk = |read: &Read| {
            let ask = PrefetchRequest {
                range: RangeId(read.range),
                version: read.version,
                leader: None,
                evaluator: EvaluatorId(reads.evaluator as u8),
                command: read.command.clone(),
            };
            self.reader.may_need_disk(&ask, now)
        };
        // The watchdog reads the links of a stuck worker, and must keep off the disk.
        if self.mailbox.is_stuck()
            || self.memory.is_short_at(now.mono_ns)
            || self.disk_waits.is_cold(now.mono_ns) && reads.reads.iter().any(may_need_disk)
        {
            return None;
        }
        let reply = self.reader.read_ranges(reads, now, clock::mono_ns);
        self.disk_waits.note(now.mono_ns, clock::mono_ns());
        reply
    }

    fn offload(&self, user: UserNameHash, job: Box<dyn FnOnce() + Send>) {
        self.evaluations.submit(WorkOwner::uncancellable(user), job);
    }

    fn reserve_memory(&self, bytes: usize) -> Option<Reservation> {
        Reservation::of(self.memory.clone(), bytes)
    }

    fn memory_guard(&self) -> MemoryCheck {
        self.memory.guard()
    }

    fn give_back_memory(&self) {
        self.memory.give_back_if_scarce();
    }

    fn local_routes(&self) -> Vec<Route> {
        self.shared.routes()
    }

    fn want_route(&self, _key: &[u8]) {
        self.heartbeat_trigger.miss_route();
    }
}

impl NodeStoreSender {
    /// Microseconds since the Unix epoch. What `EXPIREAT` is given by this clock expires when it shows that.
    pub fn unix_micros(&self) -> u64 {
        let now = clock::now();
        self.shared.time_ms(now) * 1_000 + now.mono_ns / 1_000 % 1_000
    }

    /// Reads on the calling thread, under the lease or with the answer of the `leader`.
    #[inline]
    fn read(
        &self,
        (range, version): (RangeId, u64),
        leader: Option<&ReadIndex>,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        let now = clock::now();
        if self.memory.is_short_at(now.mono_ns) {
            return None;
        }
        let ask = || PrefetchRequest {
            range,
            version,
            leader: leader.copied(),
            evaluator,
            command: command.clone(),
        };
        if self.disk_waits.is_cold(now.mono_ns) && self.reader.may_need_disk(&ask(), now) {
            return None;
        }
        let read = self
            .reader
            .begin_with((range, version), leader, evaluator, command, now)?;
        // The clock is read again: the lease must cover the whole read.
        let mono_ns = clock::mono_ns();
        self.disk_waits.note(now.mono_ns, mono_ns);
        read.validate(ClockReading { mono_ns, ..now })
    }

    /// Calls of this process to any store, in order.
    fn pass_on(&self, store: StoreId, calls: impl Iterator<Item = OutgoingCall>) {
        if store == self.me {
            self.deliver(calls);
        } else if self.memory.is_short() {
            let calls = self.refuse(calls);
            self.transport
                .send_calls(self.way, store, calls.into_iter());
        } else {
            self.transport.send_calls(self.way, store, calls);
        }
    }

    /// Answers the requests of clients: memory is short. Returns the other calls, which the cluster needs.
    #[cold]
    fn refuse(&self, calls: impl Iterator<Item = OutgoingCall>) -> Vec<OutgoingCall> {
        let is_client = |call: &PeerCall| match call {
            PeerCall::Range(request) => is_refusable(request),
            PeerCall::Sequencer(_) | PeerCall::Reads(_) | PeerCall::ReadIndex(_) => true,
            PeerCall::Heartbeat(_)
            | PeerCall::PubSub(_)
            | PeerCall::Metadata(_)
            | PeerCall::Quarantine(_)
            | PeerCall::Eviction(_)
            | PeerCall::WriteDelays(_)
            | PeerCall::Ping => false,
        };
        let (refused, others): (Vec<_>, Vec<_>) = calls.partition(|call| is_client(&call.0));
        for (_, sink, token) in refused {
            self.memory.refuse(&self.shared.metrics, &*sink, token);
        }
        others
    }

    /// Calls to this store, its own or another's, in order.
    pub fn deliver(&self, calls: impl Iterator<Item = OutgoingCall>) {
        if self.memory.is_short() {
            let others = self.refuse(calls);
            return self.hand_over(others.into_iter());
        }
        self.hand_over(calls);
    }

    fn hand_over(&self, calls: impl Iterator<Item = OutgoingCall>) {
        let mut reads = Vec::new();
        let for_worker = calls.filter_map(|(call, sink, token)| match call {
            PeerCall::Range(request) => Some((request, sink, token)),
            PeerCall::Ping => {
                sink.complete(token, Ok(self.transport.membership.witness.progress()));
                None
            }
            PeerCall::ReadIndex(question) => {
                sink.complete(token, Ok(self.reader.read_indexes(&question, clock::now)));
                None
            }
            PeerCall::Heartbeat(heartbeat) => {
                self.placement.answer(heartbeat, sink, token);
                None
            }
            PeerCall::Sequencer(request) => {
                self.sequencer.request(request, sink, token);
                None
            }
            PeerCall::Reads(request) => {
                reads.push((request, sink, token));
                None
            }
            // Messages of other nodes leave the link before this, and a node sends none to itself.
            PeerCall::PubSub(_)
            | PeerCall::Metadata(_)
            | PeerCall::Quarantine(_)
            | PeerCall::Eviction(_)
            | PeerCall::WriteDelays(_) => {
                let why = "a node sends no message to itself".into();
                sink.complete(token, Err(RequestError::Invalid(why)));
                None
            }
        });
        self.mailbox.requests(for_worker);
        for (request, sink, token) in &reads {
            sink.deposit(*token, snapshot_read::answer(request, self));
        }
        reads.iter().for_each(|(_, sink, _)| sink.nudge());
    }
}
