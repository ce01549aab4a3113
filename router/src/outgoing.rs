//! Collects the requests that a thread has made in one turn, and sends them in one batch per
//! store.

use crate::stores::{OutgoingCall, Reservation, StoreSender};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::memory::MemoryCheck;
use rangekv_proto::internal::{Reads, ReadsReply};
use rangekv_proto::{
    EvaluatorId, PeerCall, RangeId, ReplySink, Request, Route, StoreId, UserNameHash,
};
use std::sync::Arc;

/// [`StoreSender`] for one thread: keeps its requests until [`flush`](Self::flush).
/// Requests of one connection to one store leave in order.
pub struct BatchingSender {
    stores: Arc<dyn StoreSender>,
    // Never contended: only the owning thread sends. A list is enough, as a cluster has few stores.
    calls: Mutex<Vec<(StoreId, Vec<OutgoingCall>)>>,
}

impl BatchingSender {
    /// Nothing is kept yet.
    pub fn new(stores: Arc<dyn StoreSender>) -> Self {
        BatchingSender {
            stores,
            calls: Mutex::default(),
        }
    }

    /// Sends the requests that were kept.
    pub fn flush(&self) {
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
