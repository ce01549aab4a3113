//! Says to which [sequencer](super::sequencer) a gateway forwards a transaction.
//!
//! Transactions that conflict must meet at one sequencer, and separate queues should use separate ones. So a hint names a contended
//! lock key, and that lock key's leader is the sequencer. Where transactions with different hints meet, all take the oldest. This is label
//! propagation, which finds the connected components of the graph of conflicts.
//!
//! A wrong hint costs time, and decides nothing.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_proto::internal::SequencerHint;
use std::collections::BTreeMap;

/// The most lock keys and scripts for which a gateway has hints.
const HINTS_MAX: usize = 8192;
/// A gateway keeps a hint for so many milliseconds. Under overload, the replies that renew it are seconds apart.
const KEPT_MS: u64 = 10_000;
/// A hint lasts so many microseconds. So two queues that one transaction has joined come apart again.
const LIFETIME_US: u64 = 60_000_000;

/// The hint of a transaction that has met no batch yet. Its sequencer gives it a time.
pub(super) fn new(lock_key: Bytes) -> SequencerHint {
    SequencerHint {
        since_us: u64::MAX,
        lock_key,
    }
}

/// The hint that wins.
pub(super) fn oldest<'a>(hints: impl Iterator<Item = &'a SequencerHint>) -> Option<SequencerHint> {
    hints.min_by_key(|it| (it.since_us, &it.lock_key)).cloned()
}

/// Whether a hint still counts at this time, in microseconds since the Unix epoch.
pub(super) fn is_current(hint: &SequencerHint, now_us: u64) -> bool {
    now_us.saturating_sub(hint.since_us) < LIFETIME_US
}

/// A gateway's hints, by the hash of a lock key or of a script's name, each with the time until which it counts.
#[derive(Default)]
pub(super) struct SequencerHints(Mutex<BTreeMap<u64, (SequencerHint, u64)>>);

impl SequencerHints {
    /// The oldest hint for any of these hashes.
    pub fn get(&self, keys: &[u64], now_ms: u64) -> Option<SequencerHint> {
        let all = self.0.lock();
        let known = keys.iter().filter_map(|key| all.get(key));
        let current = known.filter(|(_, until_ms)| now_ms < *until_ms);
        oldest(current.map(|(hint, _)| hint))
    }

    /// Replaces the hints for these hashes.
    pub fn set(&self, keys: impl Iterator<Item = u64>, hint: &SequencerHint, now_ms: u64) {
        // The lock key is a part of a larger frame.
        let hint = SequencerHint {
            lock_key: Bytes::copy_from_slice(&hint.lock_key),
            ..*hint
        };
        let mut all = self.0.lock();
        if all.len() >= HINTS_MAX {
            all.retain(|_, (_, until_ms)| now_ms < *until_ms);
            if all.len() > HINTS_MAX / 2 {
                all.clear();
            }
        }
        all.extend(keys.map(|key| (key, (hint.clone(), now_ms + KEPT_MS))));
    }
}
