//! What a store's leaders have lately done, for the heat map and the lists of hot keys. The process takes it every second.
//!
//! Accesses to keys are sampled with a probability in proportion to their cost (threshold sampling, Duffield, Lund and Thorup 2005).
//! A cheap use has one chance in 256. Each KiB of its request and reply adds a chance, and so do each 4 µs of its evaluation. So a use
//! of 256 KiB or of a millisecond is always noted. A sample counts for the inverse of its probability.
//!
//! Invariants:
//! - The expected sums of a key's samples are its true requests, bytes and time.
//! - A key's probability does not depend on whether it is used alone, or in a pipeline or a transaction.
//! - A request that is not sampled pays for a few instructions. It reads no clock, and writes to no shared memory.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::{Evaluator, SEED_STEP};
use rangekv_proto::RangeId;
use std::iter::zip;

/// A use with so many chances is always sampled.
const CHANCES_MAX: u64 = 256;

/// So many bytes give one chance, and so many ns.
const BYTES_PER_CHANCE: u64 = 1 << 10;
const NS_PER_CHANCE: u64 = 1 << 12;

/// A [step](rangekv_model::eval::Txn::with_steps) is taken to last at least so long. Short evaluations have no other measure.
const STEP_NS: u64 = 500;

/// The commands of one request share its time in proportion to their bytes, plus so many for each.
const COMMAND_BYTES: u64 = 128;

/// So many notes wait at most. Later ones are dropped.
const NOTES_MAX: usize = 1 << 15;

/// Longer lock keys are cut off after so many bytes.
const LOCK_KEY_BYTES_MAX: usize = 512;

/// The kind of a change of a range's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderChangeKind {
    /// Its leader was lost, and this store has won.
    Election,
    /// This store was told to lead it.
    Transfer,
}

/// The cost of a request, or of a part of one, to its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestCost {
    /// Of the request and its reply.
    pub bytes: u64,
    /// Of the evaluation.
    pub ns: u64,
}

impl RequestCost {
    /// How many of 256 such accesses are sampled, if there were no upper bound. At least 1.
    #[inline]
    pub fn chances(self) -> u64 {
        1 + self.bytes / BYTES_PER_CHANCE + self.ns / NS_PER_CHANCE
    }
}

/// The commands of a request that a leader has evaluated.
#[derive(Clone, Copy)]
pub struct ServedCommands<'a> {
    /// As the model has got them.
    pub commands: &'a [Bytes],
    /// In the same order. Commands without one were not evaluated.
    pub replies: &'a [Bytes],
    /// Whether any of them has written.
    pub writes: bool,
    /// The [steps](rangekv_model::eval::Txn::with_steps) of all.
    pub steps: u64,
    /// Their time by a clock; 0 = it was not measured.
    pub measured_ns: u64,
}

impl<'a> ServedCommands<'a> {
    /// A request of one command.
    #[inline]
    pub fn one(
        command: &'a Bytes,
        reply: &'a Bytes,
        writes: bool,
        steps: u64,
        measured_ns: u64,
    ) -> Self {
        ServedCommands {
            commands: std::slice::from_ref(command),
            replies: std::slice::from_ref(reply),
            writes,
            steps,
            measured_ns,
        }
    }
}

/// One thing that has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActivityEvent {
    /// A sampled use of a lock key.
    Access {
        /// As [`Evaluator::accesses`].
        lock_key: Bytes,
        /// The use has written.
        writes: bool,
        /// For how many accesses it stands, from 1 to 256.
        weight: u64,
        /// Of this one use.
        cost: RequestCost,
    },
    /// A request has waited for a lock key, for so many ns.
    Wait(Bytes, u64),
    /// This store has become the leader.
    Led(RangeId, LeaderChangeKind),
}

/// The recent events and sampled key accesses of a store's leaders, for the heat map and the lists of hot keys.
#[derive(Debug, Default)]
pub struct ActivityLog {
    notes: Mutex<Vec<ActivityEvent>>,
}

/// The draw by which a request, or a part of one, was sampled.
#[derive(Clone, Copy)]
struct SamplingDraw {
    /// The probability of having come so far.
    probability: f64,
    /// Uniform from 0 to 1.
    luck: f64,
}

impl SamplingDraw {
    /// Draws for the part at `index`, so that it is sampled with `probability` in all, or with that of the whole if this is less.
    /// Parts are a golden ratio apart, because requests repeat patterns.
    fn of_part(self, index: usize, probability: f64) -> Option<SamplingDraw> {
        let probability = probability.min(self.probability);
        let offset = fraction((index as u64).wrapping_mul(SEED_STEP));
        let luck = (self.luck + offset).fract() * self.probability / probability;
        (luck < 1.0).then_some(SamplingDraw { probability, luck })
    }
}

fn fraction(bits: u64) -> f64 {
    bits as f64 / u64::MAX as f64
}

fn probability(cost: RequestCost) -> f64 {
    cost.chances() as f64 / CHANCES_MAX as f64
}

fn size(command: &Bytes, reply: &Bytes) -> u64 {
    (command.len() + reply.len()) as u64
}

/// A copy, so that no request's buffer is kept.
fn copy_of(lock_key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&lock_key[..lock_key.len().min(LOCK_KEY_BYTES_MAX)])
}

impl ActivityLog {
    fn add(&self, note: ActivityEvent) {
        let mut notes = self.notes.lock();
        if notes.len() < NOTES_MAX {
            notes.push(note);
        }
    }

    /// Notes some of a request's accesses to keys, or most often none. `seed` is that of its [evaluation](rangekv_model::eval::EvalContext::seed).
    #[inline]
    pub fn observe(&self, model: &dyn Evaluator, seed: u64, served: ServedCommands<'_>) {
        let sizes = zip(served.commands, served.replies).map(|it| size(it.0, it.1));
        let cost = RequestCost {
            bytes: sizes.sum(),
            ns: served.measured_ns.max(served.steps.saturating_mul(STEP_NS)),
        };
        if seed / (u64::MAX / CHANCES_MAX + 1) < cost.chances() {
            self.sample(model, seed, served, cost);
        }
    }

    #[cold]
    fn sample(
        &self,
        model: &dyn Evaluator,
        seed: u64,
        served: ServedCommands<'_>,
        cost: RequestCost,
    ) {
        let probability = probability(cost).min(1.0);
        let luck = fraction(seed) / probability;
        let parts = zip(served.commands, served.replies).map(|it| (it.0.clone(), it.1.clone()));
        let (parts, draw) = (Vec::from_iter(parts), SamplingDraw { probability, luck });
        self.sample_parts(model, &parts, served.writes, cost.ns, draw);
    }

    /// Only the parts that are drawn are decoded. `ns` is the time of all.
    fn sample_parts(
        &self,
        model: &dyn Evaluator,
        parts: &[(Bytes, Bytes)],
        writes: bool,
        ns: u64,
        draw: SamplingDraw,
    ) {
        let shares = parts.iter().map(|it| size(&it.0, &it.1) + COMMAND_BYTES);
        let ns_per_byte = ns as f64 / shares.sum::<u64>() as f64;
        for (index, (command, reply)) in parts.iter().enumerate() {
            let bytes = size(command, reply);
            let ns = ((bytes + COMMAND_BYTES) as f64 * ns_per_byte).round() as u64;
            let Some(draw) = draw.of_part(index, probability(RequestCost { bytes, ns })) else {
                continue;
            };
            match &model.parts(command, reply)[..] {
                [] => self.sample_keys(
                    model.accesses(command, writes),
                    RequestCost { bytes, ns },
                    draw,
                ),
                inner => self.sample_parts(model, inner, writes, ns, draw),
            }
        }
    }

    /// The keys of one command share its cost equally.
    fn sample_keys(&self, accesses: Vec<(Bytes, bool)>, of_all: RequestCost, draw: SamplingDraw) {
        let count = accesses.len().max(1) as u64;
        let cost = RequestCost {
            bytes: of_all.bytes / count,
            ns: of_all.ns / count,
        };
        let weight = (1.0 / probability(cost).min(draw.probability)).ceil();
        for (index, (lock_key, writes)) in accesses.into_iter().enumerate() {
            if draw.of_part(index, 1.0 / weight).is_some() {
                self.add(ActivityEvent::Access {
                    lock_key: copy_of(&lock_key),
                    writes,
                    weight: weight as u64,
                    cost,
                });
            }
        }
    }

    /// Notes that a request has waited for `lock_key`.
    pub fn waited(&self, lock_key: &[u8], ns: u64) {
        if ns > 0 {
            self.add(ActivityEvent::Wait(copy_of(lock_key), ns));
        }
    }

    /// Notes that this store has become the leader of `range`.
    pub fn note(&self, range: RangeId, change: LeaderChangeKind) {
        self.add(ActivityEvent::Led(range, change));
    }

    /// The notes since the last call, oldest first.
    pub fn take(&self) -> Vec<ActivityEvent> {
        std::mem::take(&mut self.notes.lock())
    }
}
