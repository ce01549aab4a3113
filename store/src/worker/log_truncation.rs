//! Log truncation: forgets entries that neither a crash nor a lagging replica needs. The log on disk keeps them for a
//! while, for replicas that come back ([`crate::replica::catch_up`]). It keeps no more of them than the store has data:
//! a replica or a backup that has missed more copies the records instead.
//!
//! On a full disk, the log keeps only what a crash needs, and what replicas on live stores are about to get.
//!
//! Invariant durable-before-truncated (I4): no entry above the *durable* applied index is removed.

use super::{Worker, quiesce};
use crate::event::ClockReading;
use crate::meta::{self, ApplyState};
use crate::replica::Replica;
use rangekv_proto::StoreId;

/// So much of the log may stay on disk however little data the store has, bytes.
const HISTORY_MIN: u64 = 192 << 20;
/// A larger log has its dead segments retired without waiting for writes, bytes.
const IDLE_LOG_MAX: u64 = 64 << 20;

impl Worker {
    /// Compacts logs, and moves small live logs off old segments.
    pub(super) fn truncate_log(&mut self, now: ClockReading) {
        let generation = self.engine.durable_generation();
        let new_durable = self.durable_generation.replace(generation) != Some(generation);
        let total = self.log.lock().total_bytes();
        let crowded = total > self.config.log_total_bytes_max;
        let is_full = self.full_stores.contains(&self.config.store);
        let keep_bytes = if is_full {
            0
        } else {
            self.config.log_keep_bytes
        };
        let mut wants_flush =
            (crowded || is_full) && !self.unburied.is_empty() || self.engine.is_flush_due();
        let may_flush = crowded || self.ticks.is_multiple_of(self.config.flush_ticks);
        if new_durable {
            self.bury_merged();
        }
        for (range, r) in &mut self.replicas {
            if r.descriptor.is_none() {
                continue;
            }
            let readable_after = self.log.lock().readable_after(*range);
            r.raw.mut_store().forget_truncated(readable_after);
            if new_durable {
                let durable = self.engine.get_durable(&meta::applied_key(*range));
                let index = durable
                    .and_then(|v| ApplyState::decode(&v))
                    .map_or(0, |a| a.index);
                r.durable_applied = r.durable_applied.max(index);
            }
            let bytes = r.raw.store().entries_bytes();
            let wanted = std::mem::take(&mut r.compact_wanted);
            if bytes <= keep_bytes && !crowded && !wanted {
                continue;
            }
            // durable-before-truncated (I4)
            let mut target = r.durable_applied.min(r.raw.store().applied.index);
            if bytes <= self.config.log_max_bytes && !crowded {
                let is_live = |store| quiesce::is_live(&self.neighbours, store);
                let needed = if is_full {
                    least_needed(r, is_live)
                } else {
                    least_matched(r)
                };
                target = target.min(needed);
            }
            let (truncated, _) = r.raw.store().truncated();
            if target > truncated {
                r.raw.mut_store().compact(target);
                let (index, term) = r.raw.store().truncated();
                self.log.lock().compact(*range, index, term);
            }
            wants_flush |= may_flush
                && r.raw.store().entries_bytes() > keep_bytes
                && r.durable_applied < r.raw.store().applied.index;
        }
        if wants_flush {
            self.engine.flush_in_background();
        }
        self.trim_history(now);
        self.release_segments(is_full);
    }

    /// Pins the entries behind snapshots, and removes truncated entries that nobody would read.
    fn trim_history(&mut self, now: ClockReading) {
        // Seldom, because it moves the write buffer.
        if self.ticks.is_multiple_of(200) {
            let engine = &self.engine;
            self.data_bytes = engine.approximate_size(meta::USER_START, meta::USER_END);
        }
        let (log, bytes, mut futile) = (&self.log, self.data_bytes, Vec::new());
        let pin =
            |r: &mut Replica| Some((r.range, r.review_snapshots(now, log, bytes, &mut futile)?));
        let pins = Vec::from_iter(self.replicas.values_mut().filter_map(pin));
        let trimmed = log.lock().trim_truncated(&pins, bytes.max(HISTORY_MIN));
        trimmed.unwrap_or_else(|e| crate::fatal("truncating the raft log", &e));
        for (range, to) in futile {
            self.snapshot_sent(now, range, to, false);
        }
    }

    /// Moves small live logs off old segments. If the log is large or the disk full, has segments removed without waiting for writes.
    fn release_segments(&mut self, is_full: bool) {
        let pinning = self.log.lock().pinning_groups(is_full);
        for range in pinning {
            let live = self
                .replicas
                .get(&range)
                .map(|r| r.raw.store().to_group_log());
            if let Some(log) = live.as_ref().or_else(|| self.dormant.get(&range)) {
                self.log.lock().rewrite(range, log);
            }
        }
        if is_full || self.log.lock().total_bytes() > IDLE_LOG_MAX {
            let freed = self.log.lock().free_space(is_full);
            self.wants_sync = freed.unwrap_or_else(|e| crate::fatal("truncating the raft log", &e));
        }
    }
}

/// The least index that all members are known to have. Only a leader knows it: others return the maximum.
fn least_matched(r: &Replica) -> u64 {
    if !r.is_leader() {
        return u64::MAX;
    }
    r.followers().map(|p| p.matched).min().unwrap_or(u64::MAX)
}

/// As [`least_matched`], but only of members on live stores that can go on from this log, perhaps after the snapshot that
/// they are getting.
fn least_needed(r: &Replica, is_live: impl Fn(StoreId) -> bool) -> u64 {
    let Some(descriptor) = r.descriptor.as_ref().filter(|_| r.is_leader()) else {
        return u64::MAX;
    };
    let (truncated, _) = r.raw.store().truncated();
    let members = descriptor.replicas.iter();
    members
        .filter(|member| member.id != r.id && is_live(member.store))
        .filter_map(|member| r.progress_of(member.id.0))
        .map(|progress| progress.matched.max(progress.pending_snapshot))
        // A new leader knows nothing of a member until it answers.
        .filter(|index| *index == 0 || *index >= truncated)
        .min()
        .unwrap_or(u64::MAX)
}
