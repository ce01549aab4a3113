//! Guesses the reply to a command from the last replies to commands of the same [shape](Member::shapes): value prediction.
//!
//! A guess decides nothing. A wrong one costs a round trip.

use crate::dispatch::IdHasher;
use crate::txn::work::Member;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasherDefault;

/// Longer replies are not remembered.
const REPLY_BYTES_MAX: usize = 2 << 10;

/// Shapes in one generation. With two generations and two replies for each shape, a process keeps 32 MiB at most.
const SHAPES_MAX: usize = 4096;

/// The last two replies, by shape.
type Table = HashMap<u64, (Bytes, Bytes), BuildHasherDefault<IdHasher>>;

/// The replies that the batches of a process have seen. Shapes that are no longer used leave with the older generation.
#[derive(Default)]
pub struct Guesses(Mutex<(Table, Table)>);

impl Guesses {
    fn get(&self, shape: u64) -> Option<(Bytes, Bytes)> {
        let (young, old) = &*self.0.lock();
        young.get(&shape).or_else(|| old.get(&shape)).cloned()
    }

    /// Takes in real replies with the shapes of their commands, in the order in which they were given.
    pub(super) fn learn<'a>(&self, replies: impl Iterator<Item = ([u64; 2], &'a Bytes)>) {
        let (young, old) = &mut *self.0.lock();
        for (shapes, reply) in replies.filter(|(_, reply)| reply.len() <= REPLY_BYTES_MAX) {
            if young.len() >= SHAPES_MAX {
                *old = std::mem::take(young);
            }
            // The reply is a part of a larger frame.
            let reply = Bytes::copy_from_slice(reply);
            shapes.iter().for_each(|shape| push(young, *shape, &reply));
        }
    }
}

fn push(table: &mut Table, shape: u64, reply: &Bytes) {
    let (before, last) = table.entry(shape).or_default();
    *before = std::mem::replace(last, reply.clone());
}

/// The guesses of one batch. Each guess counts as a reply for the next one, so a counter goes on from member to member.
#[derive(Default)]
pub(super) struct Guesser {
    seen: Table,
    /// Others hold these units. A member stops before a guess leads it there.
    pub avoided: BTreeSet<Bytes>,
    /// Nothing is guessed any more.
    pub is_off: bool,
}

impl Guesser {
    /// The probable reply to a command of these shapes, if there was any like it.
    pub fn guess(&mut self, shapes: [u64; 2], of: &dyn Member, known: &Guesses) -> Option<Bytes> {
        let find = |shape: &u64| self.seen.get(shape).cloned().or_else(|| known.get(*shape));
        let (before, last) = shapes.iter().find_map(find)?;
        let guess = of.extrapolate(&before, &last);
        self.seen.insert(shapes[0], (last, guess.clone()));
        Some(guess)
    }

    /// Takes in the reply to a trial.
    pub fn see(&mut self, shapes: [u64; 2], reply: &Bytes) {
        if reply.len() <= REPLY_BYTES_MAX {
            shapes
                .iter()
                .for_each(|shape| push(&mut self.seen, *shape, reply));
        }
    }
}
