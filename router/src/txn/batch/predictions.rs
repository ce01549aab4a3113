//! Predicts the reply to a command from the last replies to commands of the same [fingerprint](BatchMember::fingerprints): value prediction.
//!
//! A prediction decides nothing. A wrong one costs a round trip.

use crate::dispatch::IdHasher;
use crate::txn::work::BatchMember;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasherDefault;

/// Longer replies are not remembered beyond their batch.
const REPLY_BYTES_MAX: usize = 2 << 10;

/// Fingerprints in one generation. With two generations and two replies for each fingerprint, a process keeps 32 MiB at most.
const FINGERPRINTS_MAX: usize = 4096;

/// The last two replies, by fingerprint.
type PredictionTable = HashMap<u64, (Bytes, Bytes), BuildHasherDefault<IdHasher>>;

/// The replies that the batches of a process have seen. Fingerprints that are no longer used leave with the older generation.
#[derive(Default)]
pub struct ReplyPredictions(Mutex<(PredictionTable, PredictionTable)>);

impl ReplyPredictions {
    fn get(&self, fingerprint: u64) -> Option<(Bytes, Bytes)> {
        let (young, old) = &*self.0.lock();
        let replies = young.get(&fingerprint).or_else(|| old.get(&fingerprint));
        replies.cloned()
    }

    /// Takes in real replies with the fingerprints of their commands, in the order in which they were given.
    pub(super) fn learn(&self, replies: impl Iterator<Item = ([u64; 2], Bytes)>) {
        let (young, old) = &mut *self.0.lock();
        for (fingerprints, reply) in replies.filter(|(_, reply)| reply.len() <= REPLY_BYTES_MAX) {
            if young.len() >= FINGERPRINTS_MAX {
                *old = std::mem::take(young);
            }
            // The reply is a part of a larger frame.
            push(young, fingerprints, &Bytes::copy_from_slice(&reply));
        }
    }
}

fn push(table: &mut PredictionTable, fingerprints: [u64; 2], reply: &Bytes) {
    for fingerprint in fingerprints {
        let (before, last) = table.entry(fingerprint).or_default();
        *before = std::mem::replace(last, reply.clone());
    }
}

/// The predictions of one batch. Each prediction counts as a reply for the next one, so a counter goes on from member to member.
#[derive(Default)]
pub(super) struct ReplyPredictor {
    seen: PredictionTable,
    /// Others hold these lock keys. A member stops before a prediction leads it there.
    pub avoided: BTreeSet<Bytes>,
    /// Nothing is predicted any more.
    pub is_off: bool,
}

impl ReplyPredictor {
    /// The probable reply to a command of these fingerprints, if there was any like it.
    pub fn predict(
        &mut self,
        fingerprints: [u64; 2],
        of: &dyn BatchMember,
        known: &ReplyPredictions,
    ) -> Option<Bytes> {
        let find = |it: &u64| self.seen.get(it).cloned().or_else(|| known.get(*it));
        let (before, last) = fingerprints.iter().find_map(find)?;
        let prediction = of.extrapolate(&before, &last);
        self.seen
            .insert(fingerprints[0], (last, prediction.clone()));
        Some(prediction)
    }

    /// Takes in the reply to a speculative run.
    pub fn see(&mut self, fingerprints: [u64; 2], reply: &Bytes) {
        push(&mut self.seen, fingerprints, reply);
    }
}
