//! Runs a transaction's slow computations on another thread, so that the frontend's other connections go on.
//!
//! The work is with that thread meanwhile. The run does nothing until it has it back.

use super::{TxnControlFlow, TxnCoordinator, TxnIo, TxnStage, reply_memory};
use crate::txn::work::{TxnNextStep, TxnWork};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::memory::guarded;
use rangekv_proto::UserNameHash;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// Processing more bytes of replies than this counts as slow.
const LARGE_BYTES: usize = 1 << 20;

/// The work, unless another thread has it.
pub(super) struct TxnWorkSlot(pub Option<Box<dyn TxnWork>>);

/// The work when it is given back, and how it goes on; `None` if it has no memory for that.
pub(super) type OffloadResult = Arc<Mutex<Option<(Box<dyn TxnWork>, Option<TxnNextStep>)>>>;

const AWAY: &str = "nothing asks for the work while another thread has it";

impl Deref for TxnWorkSlot {
    type Target = dyn TxnWork;

    fn deref(&self) -> &(dyn TxnWork + 'static) {
        self.0.as_deref().expect(AWAY)
    }
}

impl DerefMut for TxnWorkSlot {
    fn deref_mut(&mut self) -> &mut (dyn TxnWork + 'static) {
        self.0.as_deref_mut().expect(AWAY)
    }
}

impl TxnCoordinator {
    /// Slow computations count towards the share of this user.
    pub fn charge_to(&mut self, user: UserNameHash) {
        self.user = user;
    }

    /// Lets the work go on with these replies.
    pub(super) fn compute(&mut self, replies: Vec<Bytes>, io: TxnIo<'_>) -> TxnControlFlow {
        if replies.iter().map(Bytes::len).sum::<usize>() > LARGE_BYTES {
            return self.offload_work(replies, io);
        }
        let next = self.compute_here(replies, io);
        self.go_on_with(next, io)
    }

    /// What comes next; `None` if the process has too little memory to find out.
    pub(super) fn compute_here(
        &mut self,
        replies: Vec<Bytes>,
        io: TxnIo<'_>,
    ) -> Option<TxnNextStep> {
        let guard = self.reply_memory.guard(io.stores);
        guarded(guard, || self.work.next(replies, &self.routes.cache))
    }

    fn go_on_with(&mut self, next: Option<TxnNextStep>, io: TxnIo<'_>) -> TxnControlFlow {
        match next {
            Some(next) => self.carry_out(next, io),
            None => TxnControlFlow::End(Err(reply_memory::no_memory())),
        }
    }

    pub(super) fn offload_work(&mut self, replies: Vec<Bytes>, io: TxnIo<'_>) -> TxnControlFlow {
        let mut work = self.work.0.take().expect(AWAY);
        let token = self.round.begin(1, &self.shared);
        let (routes, sink) = (self.routes.cache.clone(), io.sink.clone());
        let computed = OffloadResult::default();
        self.stage = TxnStage::Computing(computed.clone());
        self.timer_ms = u64::MAX;
        let guard = self.reply_memory.guard(io.stores).clone();
        let job = move || {
            let next = guarded(&guard, || work.next(replies, &routes));
            *computed.lock() = Some((work, next));
            sink.complete(token, Ok(Bytes::new()));
        };
        io.stores.offload(self.user, Box::new(job));
        TxnControlFlow::Wait
    }

    /// Goes on if the other thread has given the work back.
    pub(super) fn on_computed(&mut self, io: TxnIo<'_>) -> TxnControlFlow {
        let TxnStage::Computing(computed) = &self.stage else {
            return TxnControlFlow::Wait;
        };
        let Some((work, next)) = computed.lock().take() else {
            return TxnControlFlow::Wait;
        };
        self.work = TxnWorkSlot(Some(work));
        self.retries.note_progress(io.now_ms);
        self.go_on_with(next, io)
    }
}
