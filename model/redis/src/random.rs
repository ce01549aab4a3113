//! Random choices of a command, all derived from the seed of its context.
//!
//! Elements are ordered by a hash, so the first element after a random place is a random one. This choice is
//! not quite even: an element after a wide gap is chosen more often. So one of the next [`NEIGHBOURS`] elements
//! is taken, as Redis takes one from a sample of its buckets. In a small collection the choice is even.

use super::call::CommandCall;
use super::continue_if;
use super::error::CommandError;
use crate::layout::collection::{Collection, copied};
use crate::layout::keys;
use bytes::Bytes;
use rangekv_model::memory::make;
use std::collections::BTreeSet;

/// The number of elements after a random place from which one is chosen.
const NEIGHBOURS: usize = 15;
/// The most choices of one command that may repeat an element, and the most bytes of them. Redis has no bound, and runs
/// out of memory when it is asked for 2^62.
const REPEATED_MAX: usize = 1 << 20;
const REPEATED_BYTES_MAX: usize = 64 << 20;
/// Up to this size the choice is among all elements. In a packed collection it always is.
const SMALL: usize = 64;

/// SplitMix64 (Steele, Lea, Flood 2014).
pub(crate) struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(seed)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        keys::mix(self.0)
    }

    /// A random number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        ((u128::from(self.next()) * bound as u128) >> 64) as usize
    }
}

/// A member or field with its value.
pub(crate) type RandomMember = (Bytes, Bytes);

/// One element of a collection, which must not be empty.
pub(crate) fn one(call: &CommandCall, of: &Collection, random: &mut Random) -> RandomMember {
    if let Some(elements) = of.packed() {
        let chosen = elements.elements().nth(random.below(of.len()));
        let chosen = chosen.expect("a collection has as many elements as it says");
        return copied(chosen.member, chosen.value);
    }
    let limit = if of.len() <= SMALL { SMALL } else { NEIGHBOURS };
    let mut found = Vec::with_capacity(limit);
    let from = match of.len() {
        0..=SMALL => 0,
        _ => random.next() >> (64 - keys::HASH_BITS),
    };
    // After the end, continue at the beginning.
    for from in [from, 0] {
        of.members(&*call.txn, from, &mut |_, member, value| {
            found.push(copied(member, value));
            continue_if(found.len() < limit)
        });
        if found.len() >= limit.min(of.len()) {
            break;
        }
    }
    assert!(!found.is_empty(), "a collection that exists has elements");
    found.swap_remove(random.below(found.len()))
}

fn is_small(of: &Collection) -> bool {
    of.len() <= SMALL || of.packed().is_some()
}

/// `count` different elements, or all if there are no more.
pub(crate) fn distinct(
    call: &CommandCall,
    of: &Collection,
    count: usize,
    random: &mut Random,
) -> Vec<RandomMember> {
    // As in Redis: finding most of the elements by chance would take long.
    if is_small(of) || count.saturating_mul(3) >= of.len() {
        let mut all = of.all_members(&*call.txn);
        if count >= all.len() {
            // A request for all elements gets them in their order.
            return all;
        }
        for at in 0..count {
            let other = at + random.below(all.len() - at);
            all.swap(at, other);
        }
        all.truncate(count);
        return all;
    }
    let mut seen = BTreeSet::new();
    let mut found = Vec::with_capacity(count);
    while found.len() < count {
        let element = one(call, of, random);
        if seen.insert(element.0.clone()) {
            found.push(element);
        }
    }
    found
}

/// `count` elements, each chosen independently.
fn repeated(
    call: &CommandCall,
    of: &Collection,
    count: usize,
    random: &mut Random,
) -> Result<Vec<RandomMember>, CommandError> {
    let all = if count.saturating_mul(3) >= of.len() || is_small(of) {
        call.txn.spend(count as u64);
        of.all_members(&*call.txn)
    } else {
        Vec::new()
    };
    make(count * size_of::<RandomMember>());
    let mut bytes = 0;
    let mut found = Vec::with_capacity(count);
    for _ in 0..count {
        let chosen = if all.is_empty() {
            one(call, of, random)
        } else {
            all[random.below(all.len())].clone()
        };
        bytes += chosen.0.len() + chosen.1.len();
        if bytes > REPEATED_BYTES_MAX {
            return Err(CommandError::Of(
                "ERR the reply would have more than 64 MiB of random elements",
            ));
        }
        found.push(chosen);
    }
    Ok(found)
}

/// `count` different elements, or, if `count` is negative, so many independent choices.
pub(crate) fn choose(
    call: &CommandCall,
    of: &Collection,
    count: i64,
    random: &mut Random,
) -> Result<Vec<RandomMember>, CommandError> {
    if count >= 0 {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        return Ok(distinct(call, of, count, random));
    }
    let count = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count > REPEATED_MAX {
        return Err(CommandError::Of("ERR value is out of range"));
    }
    repeated(call, of, count, random)
}
