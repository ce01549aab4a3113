//! Collects the requests that a thread has made in one turn, and sends them in one batch per
//! store. All reads that want a read index from a store share one question.

use crate::stores::{OutgoingCall, Reservation, StoreSender};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::memory::MemoryCheck;
use rangekv_proto::internal::{Reads, ReadsReply};
use rangekv_proto::read_index::{ReadIndex, encode_question};
use rangekv_proto::{
    EvaluatorId, PeerCall, RangeId, ReplySink, Request, Response, Route, StoreId, UserNameHash,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// [`StoreSender`] for one thread: keeps its requests until [`flush`](Self::flush).
/// Requests of one connection to one store leave in order.
pub struct BatchingSender {
    stores: Arc<dyn StoreSender>,
    // Never contended: only the owning thread sends. A list is enough, as a cluster has few stores.
    calls: Mutex<Vec<(StoreId, Vec<OutgoingCall>)>>,
    questions: Mutex<BTreeMap<StoreId, SharedQuestion>>,
}

/// One question to a leader, which hands each read its part of the answer.
#[derive(Default)]
struct SharedQuestion {
    /// Each with its number of reads.
    ranges: Vec<(RangeId, u64)>,
    /// The position of each read's range, with its sink and token.
    reads: Vec<(usize, Arc<dyn ReplySink>, u64)>,
}

impl ReplySink for SharedQuestion {
    fn complete(&self, token: u64, response: Response) {
        self.deposit(token, response);
        self.nudge();
    }

    fn deposit(&self, _: u64, response: Response) {
        for (at, sink, token) in &self.reads {
            let [start, end] = [*at, at + 1].map(|it| it * ReadIndex::BYTES);
            let part = |all: Bytes| all.slice_ref(all.get(start..end).unwrap_or_default());
            sink.deposit(*token, response.clone().map(part));
        }
    }

    /// A leader answers at once.
    fn at_work(&self, _: u64) {}

    fn nudge(&self) {
        self.reads.iter().for_each(|(_, sink, _)| sink.nudge());
    }
}

impl BatchingSender {
    /// Nothing is kept yet.
    pub fn new(stores: Arc<dyn StoreSender>) -> Self {
        BatchingSender {
            stores,
            calls: Mutex::default(),
            questions: Mutex::default(),
        }
    }

    /// Sends the requests that were kept.
    pub fn flush(&self) {
        for (store, shared) in std::mem::take(&mut *self.questions.lock()) {
            let question = PeerCall::ReadIndex(encode_question(&shared.ranges));
            self.call(store, question, &(Arc::new(shared) as _), 0);
        }
        for (store, calls) in &mut *self.calls.lock() {
            if !calls.is_empty() {
                self.stores.send_calls(*store, calls);
                calls.clear();
            }
        }
    }

    fn keep(&self, store: StoreId, calls: impl Iterator<Item = OutgoingCall>) {
        let mut kept = self.calls.lock();
        match kept.iter_mut().find(|(to, _)| *to == store) {
            Some((_, kept)) => kept.extend(calls),
            None => kept.push((store, calls.collect())),
        }
    }
}

impl StoreSender for BatchingSender {
    fn local(&self) -> StoreId {
        self.stores.local()
    }

    fn others(&self) -> Vec<StoreId> {
        self.stores.others()
    }

    fn is_silent(&self, store: StoreId) -> bool {
        self.stores.is_silent(store)
    }

    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        self.call(store, request.into(), sink, token);
    }

    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        self.keep(store, std::iter::once((call, sink.clone(), token)));
    }

    fn send_batch(
        &self,
        store: StoreId,
        batch: &mut Vec<(Request, u64)>,
        sink: &Arc<dyn ReplySink>,
    ) {
        let call = |(request, token)| (PeerCall::Range(request), sink.clone(), token);
        self.keep(store, batch.drain(..).map(call));
    }

    fn offload(&self, user: UserNameHash, job: Box<dyn FnOnce() + Send>) {
        self.stores.offload(user, job);
    }

    fn reserve_memory(&self, bytes: usize) -> Option<Reservation> {
        self.stores.reserve_memory(bytes)
    }

    fn give_back_memory(&self) {
        self.stores.give_back_memory();
    }

    fn memory_guard(&self) -> MemoryCheck {
        self.stores.memory_guard()
    }

    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        self.stores.read_local(range, version, evaluator, command)
    }

    fn may_read_as_follower(&self, range: RangeId, model: EvaluatorId, command: &Bytes) -> bool {
        self.stores.may_read_as_follower(range, model, command)
    }

    fn ask_read_index(
        &self,
        store: StoreId,
        range: RangeId,
        sink: &Arc<dyn ReplySink>,
        token: u64,
    ) {
        let mut questions = self.questions.lock();
        let SharedQuestion { ranges, reads } = questions.entry(store).or_default();
        let known = ranges.iter().position(|it| it.0 == range);
        let at = known.unwrap_or(ranges.len());
        ranges.extend(known.is_none().then_some((range, 0)));
        ranges[at].1 += 1;
        reads.push((at, sink.clone(), token));
    }

    fn read_as_follower(
        &self,
        range: (RangeId, u64),
        leader: &ReadIndex,
        model: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        self.stores.read_as_follower(range, leader, model, command)
    }

    fn read_ranges(&self, reads: &Reads) -> Option<ReadsReply> {
        self.stores.read_ranges(reads)
    }

    fn local_routes(&self) -> Vec<Route> {
        self.stores.local_routes()
    }

    fn want_route(&self, key: &[u8]) {
        self.stores.want_route(key);
    }
}
