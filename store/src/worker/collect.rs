//! Log collection: forgets entries that neither a crash nor a lagging replica needs. The log on disk keeps them for a
//! while, for replicas that come back ([`crate::replica::catch_up`]).
//!
//! Invariant durable-before-truncated (I4): no entry above the *durable* applied index is removed.

use super::Worker;
use crate::meta::{self, Applied};
use crate::replica::Replica;

impl Worker {
    /// Compacts logs, and moves small live logs off old segments.
    pub(super) fn collect_log(&mut self) {
        let generation = self.engine.durable_generation();
        let new_durable = self.durable_generation.replace(generation) != Some(generation);
        let total = self.log.lock().total_bytes();
        let crowded = total > self.config.log_total_bytes_max;
        let mut wants_flush = crowded && !self.unburied.is_empty() || self.engine.is_flush_due();
        let may_flush = crowded || self.ticks.is_multiple_of(self.config.flush_ticks);
        if new_durable {
            self.bury_merged();
        }
        for (range, r) in &mut self.replicas {
            if r.descriptor.is_none() {
                continue;
            }
            let readable_after = self.log.lock().readable_after(*range);
            r.raw.mut_store().forget_collected(readable_after);
            if new_durable {
                let durable = self.engine.get_durable(&meta::applied_key(*range));
                let index = durable
                    .and_then(|v| Applied::decode(&v))
                    .map_or(0, |a| a.index);
                r.durable_applied = r.durable_applied.max(index);
            }
            let bytes = r.raw.store().entries_bytes();
            let wanted = std::mem::take(&mut r.compact_wanted);
            if bytes <= self.config.log_keep_bytes && !crowded && !wanted {
                continue;
            }
            // durable-before-truncated (I4)
            let mut target = r.durable_applied.min(r.raw.store().applied.index);
            if bytes <= self.config.log_max_bytes && !crowded {
                target = target.min(least_matched(r));
            }
            let (truncated, _) = r.raw.store().truncated();
            if target > truncated {
                r.raw.mut_store().compact(target);
                let (index, term) = r.raw.store().truncated();
                self.log.lock().compact(*range, index, term);
            }
            wants_flush |= may_flush
                && r.raw.store().entries_bytes() > self.config.log_keep_bytes
                && r.durable_applied < r.raw.store().applied.index;
        }
        if wants_flush {
            self.engine.flush_in_background();
        }
        let pinning = self.log.lock().pinning_groups();
        for range in pinning {
            match self.replicas.get(&range) {
                Some(r) => self
                    .log
                    .lock()
                    .rewrite(range, &r.raw.store().to_group_log()),
                None => {
                    if let Some(log) = self.dormant.get(&range) {
                        self.log.lock().rewrite(range, log);
                    }
                }
            }
        }
    }
}

/// The least index that all members are known to have. Only a leader knows it: others return the maximum.
fn least_matched(r: &Replica) -> u64 {
    if !r.is_leader() {
        return u64::MAX;
    }
    r.raw
        .raft
        .prs()
        .iter()
        .filter(|(id, _)| **id != r.id.0)
        .map(|(_, p)| p.matched)
        .min()
        .unwrap_or(u64::MAX)
}
