//! Applies committed entries: blind writes, splits, steps of merges, membership changes.
//!
//! The commit of a merge waits until this store's replica of the other range has caught up, and later entries wait
//! behind it. The worker applies that commit ([`crate::worker`], `merge.rs`).
//!
//! Invariant nothing-refused-at-apply (I9): each entry was checked when it was proposed, and every replica carries it
//! out. A surprise is a bug or corruption, and ends the process.

use super::ready::RoundOutput;
use super::{Completions, Replica, ReplicaContext};
use crate::bugs::{self, Bug};
use crate::consistent_read::SeqlockTable;
use crate::engine::WriteBatch;
use crate::meta::{self, ApplyState};
use crate::payload::{self, EntryPayload};
use crate::trace::ElectionTrace;
use raft::eraftpb::{Entry, EntryType};

impl Replica {
    /// Applies entries into the round's batch, together with the applied index (one-batch, I3). Returns
    /// whether one was an admin entry.
    pub(super) fn apply(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        entries: Vec<Entry>,
        round: &mut RoundOutput<'_>,
    ) -> bool {
        self.unapplied.extend(entries);
        let before = self.applied.index;
        let mut admin = false;
        let written = self.write_chunk(ctx, round);
        while self.can_apply() {
            let applied = self.applied;
            let entry = self.begin_next_entry().expect("can_apply has seen it");
            if self.apply_entry(ctx, &entry, applied, round) {
                admin = true;
                let (range, at) = (self.range.0, ctx.now.mono_ns);
                tracing::debug!(range, index = entry.index, at, "admin entry");
            }
            self.end_entry(ctx, &entry, &mut round.completions);
        }
        if !self.unapplied.is_empty() {
            round.noted.push(self.range);
        }
        if self.applied.index == before && !written {
            return false;
        }
        let applied = if written {
            self.applied
        } else {
            self.replayed_from()
        };
        let record = (meta::applied_key(self.range), applied.encode());
        if bugs::active(Bug::AppliedIndexApart) {
            let mut apart = WriteBatch::default();
            apart.put(record.0, record.1);
            ctx.observer.write(&**ctx.engine, &apart);
        } else {
            round.batch.put(record.0, record.1);
        }
        admin
    }

    /// Whether this replica alone can apply the next entry.
    pub(super) fn can_apply(&self) -> bool {
        let next = self.unapplied.front();
        // same-entry-same-state
        self.check.due.is_none()
            && next.is_some_and(|e| !payload::is_merge_commit(e) && self.may_overtake_chunks(e))
    }

    /// Takes the next entry and counts it as applied.
    pub(crate) fn begin_next_entry(&mut self) -> Option<Entry> {
        let entry = self.unapplied.pop_front()?;
        assert_eq!(
            entry.index,
            self.applied.index + 1,
            "range {}: entry {} applied after {}",
            self.range,
            entry.index,
            self.applied.index
        );
        let (from, to) = (self.applied.term, entry.term);
        assert!(to >= from, "term regression {from} → {to}");
        self.end_incomplete_chunks(entry.term);
        self.applied.index = entry.index;
        self.cell.set_applied(entry.index);
        self.applied.term = entry.term;
        let is_normal = entry.get_entry_type() == EntryType::EntryNormal;
        let data = if is_normal { &entry.data[..] } else { &[] };
        self.applied.timeline =
            payload::timeline_hash_after(self.applied.timeline, entry.term, data);
        Some(entry)
    }

    /// Effects of an applied entry on a leader: it may begin to serve, its lease is renewed, and
    /// replies are released.
    pub(crate) fn end_entry(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        entry: &Entry,
        completions: &mut Completions,
    ) {
        ctx.metrics.entries_applied.increment();
        let mut sent = None;
        if let Some(lead) = self.lead.as_mut() {
            // own-entry-first (E1)
            if entry.term == lead.term && !lead.has_own_entry {
                lead.has_own_entry = true;
                ctx.metrics.leaders_elected.increment();
                if let Some(campaigned_ns) = self.campaign.since_ns.take() {
                    ctx.traces.elected(ElectionTrace {
                        range: self.range,
                        term: entry.term,
                        lap: (campaigned_ns, ctx.now.mono_ns),
                    });
                }
            }
            while let Some(next) = lead.sends.pop_front_if(|it| it.index <= entry.index) {
                sent = Some(next);
            }
        }
        if let Some(sent) = sent {
            if let Some(durable_ns) = sent.durable_ns {
                let waited = ctx.now.mono_ns.saturating_sub(durable_ns);
                ctx.metrics.write.commit.observe(waited);
            }
            self.renew_lease(sent.sent_ns);
        }
        ctx.traces
            .committed(self.range, entry.index, ctx.now.mono_ns);
        self.release(entry.index, completions);
    }

    fn apply_entry(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        entry: &Entry,
        before: ApplyState,
        round: &mut RoundOutput<'_>,
    ) -> bool {
        let (range, index) = (self.range, entry.index);
        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => return false,
            EntryType::EntryNormal => {}
            EntryType::EntryConfChangeV2 => {
                self.apply_conf_change(entry, round);
                return true;
            }
            EntryType::EntryConfChange => {
                panic!("range {range} entry {index}: a version 1 configuration change")
            }
        }
        let decoded = payload::decode(entry.data.clone()).unwrap_or_else(|e| {
            panic!("range {range} entry {index}: {e}: the raft log is corrupt")
        });
        assert!(
            !self.is_frozen() || matches!(decoded, EntryPayload::Merge(_)),
            "range {range} entry {index}: {decoded:?} in a frozen range"
        );
        match decoded {
            EntryPayload::Data {
                clock_ms,
                writes,
                outcomes,
            } => {
                self.raise_clock(clock_ms);
                self.remember(ctx, entry.term, &outcomes);
                let names = ctx.wants_lock_keys();
                for (key, value) in writes {
                    let lock_key = ctx.evaluators.lock_key(&key);
                    round.marks.push(SeqlockTable::of(lock_key));
                    if let Some(lead) = &mut self.lead {
                        self.pending_writes.applied(&key, entry.index);
                        if names {
                            let author = lead.authors.of(entry.index, lock_key);
                            round.written.add(lock_key, author);
                        }
                    } else if key.starts_with(meta::LOCKS_START) {
                        // window-is-whole
                        self.cell.close_window();
                    }
                    round.batch.puts.push((key, value));
                }
                false
            }
            EntryPayload::Clear {
                clock_ms,
                spans,
                outcomes,
            } => {
                self.raise_clock(clock_ms);
                self.remember(ctx, entry.term, &outcomes);
                self.apply_clear(ctx, spans, round);
                false
            }
            EntryPayload::Chunk(chunk) => {
                self.raise_clock(chunk.clock_ms);
                self.collect_chunk(ctx, entry.term, before, chunk);
                false
            }
            EntryPayload::Checksum(wanted) => {
                self.check.due = Some(wanted);
                false
            }
            EntryPayload::Split(split) => {
                self.apply_split(ctx, &split, round);
                true
            }
            EntryPayload::Merge(step) => {
                self.apply_merge_step(&step, entry.index, round);
                true
            }
            EntryPayload::MergeCommit(_) => {
                panic!("range {range} entry {index}: applied by the worker only")
            }
        }
    }
}
