//! Claims memory for the keys of a transaction, and for what the door makes of the replies of a try.
//!
//! Each range checks that its own reply fits into its store. Only the door sees the sum.

use super::{DoorError, Failure, Run};
use crate::stores::{Claim, Stores};
use rangekv_model::eval::REPLY_BYTES_MAX;
use rangekv_model::intake::Guard;

/// Replies need no claim while they have fewer bytes than this together.
const FREE_BYTES: usize = 1 << 20;
/// How often replies are copied: into the reply to the client, or into the commands for other ranges.
const COPIES: usize = 3;
/// Memory of a key at the door and in the lock table of its range.
const KEY_BYTES: usize = 1_200;

impl Run {
    /// Claims memory for these keys until the run ends. Few keys need no claim.
    pub fn claim_keys(&mut self, keys: usize, stores: &dyn Stores) -> Result<(), Failure> {
        if KEY_BYTES * keys > FREE_BYTES {
            let why = format!("this node has too little memory for a transaction of {keys} keys");
            let claim = stores.claim_memory(KEY_BYTES * keys);
            self.keys_claim = Some(claim.ok_or(Failure::Door(DoorError::Busy(why)))?);
        }
        Ok(())
    }
}

/// How a transaction ends that has no memory before its commit.
pub(super) fn no_memory() -> Failure {
    let why = "this node has too little memory for the replies of the ranges";
    Failure::Door(DoorError::Busy(why.into()))
}

/// Of one try.
#[derive(Default)]
pub(super) struct Room {
    received_bytes: usize,
    claim: Option<Claim>,
    guard: Option<Guard>,
    is_exceeded: bool,
}

impl Room {
    /// Takes in a reply of so many bytes.
    pub fn add(&mut self, bytes: usize, stores: &dyn Stores) {
        self.received_bytes += bytes;
        if self.received_bytes > FREE_BYTES && !self.is_exceeded {
            self.claim = None;
            // A script may read any amount, but it keeps little of it.
            self.claim = stores.claim_memory(COPIES * self.received_bytes.min(REPLY_BYTES_MAX));
            self.is_exceeded = self.claim.is_none();
        }
    }

    /// Decides on what the work makes of the replies.
    pub fn guard(&mut self, stores: &dyn Stores) -> &Guard {
        self.guard.get_or_insert_with(|| stores.memory_guard())
    }

    /// Whether the process has too little memory for the replies.
    pub fn is_exceeded(&self) -> bool {
        self.is_exceeded
    }
}
