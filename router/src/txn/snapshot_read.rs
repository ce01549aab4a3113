//! Reads keys of several ranges as of one moment, with one message for each store, and most often in one round trip.
//!
//! Each store counts its changes, and a reading of that counter is a *stamp*. A store answers with its current stamp, and with the stamp
//! since which its replies have been true. The gateway remembers the last stamp that it has heard from each store. If all replies have been
//! true since stamps that the gateway knew before it asked, they were all true when it asked. No clocks are compared.
//!
//! Otherwise the gateway asks again, now with fresh stamps. After that it gives up, and its caller uses a [run](super::run).
//!
//! Invariant (true-when-asked): the read takes effect when a round begins. Each accepted reply was true from before that moment until
//! after it. A store that answers before any other is asked may use the stamp at which it began: then that is the moment.

use super::run::TxnIo;
use super::work::{OPTIMISTIC_READS_MAX, SubRequest};
use super::{SharedTxnState, TxnFailure, count};
use crate::bugs::{self, Bug};
use crate::cache::Routes;
use crate::stores::StoreSender;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rangekv_proto::internal::reads::Read;
use rangekv_proto::internal::{Reads, ReadsReply};
use rangekv_proto::{EvaluatorId, PeerCall, RequestError, Response, StoreId};
use std::collections::BTreeMap;

/// Stores have so many milliseconds for their answers.
const ANSWERS_MS: u64 = 1_000;

/// The boot id and the latest stamp that this process has heard from each store.
pub(super) type StoreStamps = Mutex<BTreeMap<StoreId, (u64, u64)>>;

/// The replies to the commands, in their order, or why there are none.
pub type SnapshotReplies = Result<Vec<Bytes>, TxnFailure>;

/// A store's response to a [`PeerCall::Reads`].
pub fn answer(request: &Bytes, stores: &dyn StoreSender) -> Response {
    let reads = Reads::decode(request.clone());
    let reads = reads.map_err(|error| RequestError::Invalid(error.to_string()))?;
    let reply = stores.read_ranges(&reads).unwrap_or_default();
    Ok(reply.encode_to_vec().into())
}

/// A read of keys in several ranges as of one moment, with one message for each store.
pub struct SnapshotRead {
    /// This process's own store comes first.
    shares: Vec<StoreReads>,
    replies: Vec<Bytes>,
    rounds: u32,
    first_token: u64,
    timer_ms: u64,
}

/// The reads of one store.
struct StoreReads {
    store: StoreId,
    reads: Reads,
    /// Indexes of the commands.
    of: Vec<usize>,
    /// The store's entry in [`StoreStamps`] when the round began.
    known: Option<(u64, u64)>,
    /// Whether its replies were true when the round began; `None` = it has not answered.
    is_true: Option<bool>,
}

impl SnapshotRead {
    /// A read that begins with its first [timer](Self::on_timer). `None` if a leader is not known, or is silent.
    pub fn new(
        evaluator: EvaluatorId,
        sub_requests: Vec<SubRequest>,
        routes: &Routes,
        stores: &dyn StoreSender,
    ) -> Option<Self> {
        let (mut shares, total) = (Vec::<StoreReads>::new(), sub_requests.len());
        for (index, sub_request) in sub_requests.into_iter().enumerate() {
            let route = routes.lookup(&sub_request.lock_keys[0].0)?;
            let store = route.leader?.store;
            let at = shares.iter().position(|it| it.store == store);
            let at = at.unwrap_or_else(|| {
                let reads = Reads {
                    evaluator: evaluator.0.into(),
                    reads: Vec::with_capacity(total / 2),
                };
                shares.push(StoreReads {
                    store,
                    reads,
                    of: Vec::with_capacity(total / 2),
                    known: None,
                    is_true: None,
                });
                shares.len() - 1
            });
            let (range, version) = (route.range.id.0, route.range.epoch.version);
            shares[at].reads.reads.push(Read {
                range,
                version,
                command: sub_request.command,
            });
            shares[at].of.push(index);
        }
        shares.sort_unstable_by_key(|it| (it.store != stores.local(), it.store));
        let is_silent = shares.iter().any(|it| stores.is_silent(it.store));
        (!is_silent).then(|| SnapshotRead {
            shares,
            replies: vec![Bytes::new(); total],
            rounds: 0,
            first_token: 0,
            timer_ms: 0,
        })
    }

    /// When [`on_timer`](Self::on_timer) has something to do.
    pub fn next_timer(&self) -> u64 {
        self.timer_ms
    }

    /// Begins the read, or gives it up if a store has not answered in time.
    pub fn on_timer(&mut self, shared: &SharedTxnState, io: TxnIo<'_>) -> Option<SnapshotReplies> {
        match self.rounds {
            0 => self.begin_round(shared, io),
            _ => (io.now_ms >= self.timer_ms).then_some(Err(TxnFailure::YIELDED)),
        }
    }

    /// Takes in a response, which may be for somebody else.
    pub fn on_response(
        &mut self,
        token: u64,
        response: Response,
        shared: &SharedTxnState,
        io: TxnIo<'_>,
    ) -> Option<SnapshotReplies> {
        let at = usize::try_from(token.checked_sub(self.first_token)?).ok()?;
        if at >= self.shares.len() || response == Err(RequestError::AtWork) {
            return None;
        }
        let reply = response.ok().and_then(|it| ReadsReply::decode(it).ok());
        self.take_in(at, reply, shared, io)
    }

    fn begin_round(&mut self, shared: &SharedTxnState, io: TxnIo<'_>) -> Option<SnapshotReplies> {
        if self.rounds == OPTIMISTIC_READS_MAX {
            return Some(Err(TxnFailure::YIELDED));
        }
        (self.rounds, self.timer_ms) = (self.rounds + 1, io.now_ms + ANSWERS_MS);
        self.first_token = shared.take_tokens(self.shares.len() as u64);
        let stamps = shared.stamps.lock();
        for share in &mut self.shares {
            (share.known, share.is_true) = (stamps.get(&share.store).copied(), None);
        }
        drop(stamps);
        for at in 0..self.shares.len() {
            let StoreReads { store, reads, .. } = &self.shares[at];
            if *store != io.stores.local() {
                let call = PeerCall::Reads(reads.encode_to_vec().into());
                io.stores
                    .call(*store, call, io.sink, self.first_token + at as u64);
            } else if let Some(ended) = self.take_in(at, io.stores.read_ranges(reads), shared, io) {
                return Some(ended);
            }
        }
        None
    }

    fn take_in(
        &mut self,
        at: usize,
        reply: Option<ReadsReply>,
        shared: &SharedTxnState,
        io: TxnIo<'_>,
    ) -> Option<SnapshotReplies> {
        let is_first = self.shares.len() == 1 || self.shares[at].store == io.stores.local();
        let share = &mut self.shares[at];
        let Some(reply) = reply.filter(|it| it.replies.len() == share.of.len()) else {
            return Some(Err(TxnFailure::YIELDED));
        };
        let heard = (reply.boot, reply.began);
        shared.stamps.lock().insert(share.store, heard);
        let is_own_moment = is_first || bugs::active(Bug::StampsNotCompared);
        let known = is_own_moment.then_some(heard).or(share.known);
        let covers = |(boot, stamp)| boot == reply.boot && reply.true_since <= stamp;
        share.is_true = Some(known.is_some_and(covers));
        for (index, reply) in share.of.iter().zip(reply.replies) {
            self.replies[*index] = reply;
        }
        let mut shares = self.shares.iter();
        if shares.try_fold(true, |all, it| Some(it.is_true? && all))? {
            count(&shared.metrics.snapshot_reads);
            return Some(Ok(std::mem::take(&mut self.replies)));
        }
        count(&shared.metrics.reads_repeated);
        self.begin_round(shared, io)
    }
}
