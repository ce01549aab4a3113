//! The trait through which the router reaches stores. The crate `runtime` implements it with workers and
//! streams, the simulation with its network.

use bytes::Bytes;
use rangekv_model::memory::MemoryCheck;
use rangekv_proto::internal::{Reads, ReadsReply};
use rangekv_proto::read_index::{ReadIndex, encode_question};
use rangekv_proto::{
    EvaluatorId, PeerCall, RangeId, ReplySink, Request, RequestError, Route, StoreId, UserNameHash,
};
use std::sync::Arc;

pub use rangekv_net::OutgoingCall;
pub use rangekv_proto::reservation::Reservation;

/// Sends requests towards stores.
pub trait StoreSender: Send + Sync {
    /// This process's own store.
    fn local(&self) -> StoreId;

    /// All other known stores of the cluster. Their nodes have frontends too.
    fn others(&self) -> Vec<StoreId> {
        Vec::new()
    }

    /// Whether `store` has stopped working although its connection lasts, as when its disk hangs. Responses may then never come.
    fn is_silent(&self, _store: StoreId) -> bool {
        false
    }

    /// Sends `request` to `store`. Requests of one caller to one store arrive in order. `sink` gets
    /// exactly one response. If the connection breaks, the response is `OutcomeUnknown` for a write
    /// that may have been sent, and `Unavailable` otherwise.
    fn send(&self, store: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64);

    /// Makes any call to the node of `store`, under the same rules. An implementation that knows no
    /// other nodes can send requests only.
    fn call(&self, store: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        match call {
            PeerCall::Range(request) => self.send(store, request, sink, token),
            _ => {
                let why = format!("the node of store {store} can't be reached");
                sink.complete(token, Err(RequestError::Unavailable(why)));
            }
        }
    }

    /// Sends the requests in `batch`, in order, and leaves it empty. All that a connection has read
    /// at once comes in one batch, which takes one push into a mailbox, or one frame of a stream.
    fn send_batch(
        &self,
        store: StoreId,
        batch: &mut Vec<(Request, u64)>,
        sink: &Arc<dyn ReplySink>,
    ) {
        for (request, token) in batch.drain(..) {
            self.send(store, request, sink, token);
        }
    }

    /// Makes calls of several callers, in order, and leaves `calls` empty.
    fn send_calls(&self, store: StoreId, calls: &mut Vec<OutgoingCall>) {
        for (call, sink, token) in calls.drain(..) {
            self.call(store, call, &sink, token);
        }
    }

    /// Does a user's slow work on another thread. An implementation that has no other threads does it at once.
    fn offload(&self, _user: UserNameHash, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    /// Keeps so many bytes free for the caller; `None` if the process has too little memory. An implementation that does
    /// not watch its memory always agrees.
    fn reserve_memory(&self, _bytes: usize) -> Option<Reservation> {
        Some(Reservation::default())
    }

    /// Reserves memory for one computation while it asks, and holds it until the guard is dropped.
    fn memory_guard(&self) -> MemoryCheck {
        Arc::new(|_| true)
    }

    /// Returns the calling thread's freed memory to the system, if memory is short. Cheap otherwise.
    fn give_back_memory(&self) {}

    /// Evaluates a read-only command on the calling thread if this store leads `range` at `version`
    /// under a valid lease. `None` = it can't; use [`send`](Self::send).
    fn read_local(
        &self,
        range: RangeId,
        version: u64,
        evaluator: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes>;

    /// Whether a read-only command should [ask](Self::ask_read_index) the leader of `range`, and be evaluated at this store's follower.
    fn may_read_as_follower(&self, _range: RangeId, _: EvaluatorId, _command: &Bytes) -> bool {
        false
    }

    /// Asks `store` for the [`ReadIndex`] of `range`, under the rules of [`send`](Self::send).
    fn ask_read_index(
        &self,
        store: StoreId,
        range: RangeId,
        sink: &Arc<dyn ReplySink>,
        token: u64,
    ) {
        let question = encode_question(&[(range, 1)]);
        self.call(store, PeerCall::ReadIndex(question), sink, token);
    }

    /// As [`read_local`](Self::read_local), at a follower whose leader has answered. It takes the range with its version.
    fn read_as_follower(
        &self,
        _range: (RangeId, u64),
        _leader: &ReadIndex,
        _: EvaluatorId,
        _command: &Bytes,
    ) -> Option<Bytes> {
        None
    }

    /// As [`read_local`](Self::read_local), for the commands of a [snapshot read](crate::txn::snapshot_read).
    fn read_ranges(&self, _reads: &Reads) -> Option<ReadsReply> {
        None
    }

    /// Descriptors and leaders of the replicas on this store, to fill an empty cache.
    fn local_routes(&self) -> Vec<Route>;

    /// Reports that a request for `key` found no route, or only replicas that know nothing of its
    /// range. An implementation that can ask the placement driver does so, and passes the answer to
    /// [`SharedRouteCache::apply_routes`](crate::cache::SharedRouteCache::apply_routes). Never blocks. It is
    /// called with every retry, so it must limit its own rate.
    fn want_route(&self, _key: &[u8]) {}
}
