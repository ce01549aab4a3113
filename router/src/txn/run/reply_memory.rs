//! Reserves memory for the keys of a transaction, and for what the gateway makes of the replies of a try.
//!
//! Each range checks that its own reply fits into its store. Only the gateway sees the sum.

use super::{RouterError, TxnCoordinator, TxnFailure};
use crate::stores::{Reservation, StoreSender};
use rangekv_model::eval::REPLY_BYTES_MAX;
use rangekv_model::memory::MemoryCheck;
use rangekv_proto::reservation::{copies, overhead};

/// Replies need no reservation while they have fewer bytes than this together.
const FREE_BYTES: usize = 1 << 20;

impl TxnCoordinator {
    /// Reserves memory for these keys until the run ends. Few keys need no reservation.
    pub fn reserve_for_keys(
        &mut self,
        keys: usize,
        stores: &dyn StoreSender,
    ) -> Result<(), TxnFailure> {
        if overhead::LOCKED_KEY * keys > FREE_BYTES {
            let why = format!("this node has too little memory for a transaction of {keys} keys");
            let reservation = stores.reserve_memory(overhead::LOCKED_KEY * keys);
            self.keys_reservation =
                Some(reservation.ok_or(TxnFailure::Router(RouterError::Busy(why.into())))?);
        }
        Ok(())
    }
}

/// How a transaction ends that has no memory before its commit.
pub(super) fn no_memory() -> TxnFailure {
    let why = "this node has too little memory for the replies of the ranges";
    TxnFailure::Router(RouterError::Busy(why.into()))
}

/// The memory that the replies of one try take.
#[derive(Default)]
pub(super) struct ReplyMemory {
    received_bytes: usize,
    reservation: Option<Reservation>,
    guard: Option<MemoryCheck>,
    /// The process has too little memory for the replies.
    pub is_exceeded: bool,
}

impl ReplyMemory {
    /// Takes in a reply of so many bytes.
    pub fn add(&mut self, bytes: usize, stores: &dyn StoreSender) {
        self.received_bytes += bytes;
        if self.received_bytes > FREE_BYTES && !self.is_exceeded {
            self.reservation = None;
            // A script may read any amount, but it keeps little of it.
            let kept = self.received_bytes.min(REPLY_BYTES_MAX);
            self.reservation = stores.reserve_memory(copies::CROSS_RANGE_REPLIES * kept);
            self.is_exceeded = self.reservation.is_none();
        }
    }

    /// Decides on what the work makes of the replies.
    pub fn guard(&mut self, stores: &dyn StoreSender) -> &MemoryCheck {
        self.guard.get_or_insert_with(|| stores.memory_guard())
    }
}
