//! Backlog entries of one group's log: raft has forgotten them, and they can still be read from the log on disk.
//!
//! Raft asks for the entries that a replica lacks. [`RaftLogBacklog::request`] notes what it wants, and raft waits. The worker
//! has another thread read them ([`crate::replica::catch_up`]), and asks raft to send again. Only then are they in memory.

use crate::log::entry_bytes;
use raft::GetEntriesContext;
use raft::eraftpb::Entry;
use std::cell::RefCell;
use std::collections::VecDeque;

/// Entries that raft wants to send.
#[derive(Debug)]
pub struct BacklogFetch {
    /// Index of the first one.
    pub index: u64,
    /// Tells raft what it wanted them for.
    pub context: GetEntriesContext,
}

/// The entries of a group's log that raft has dropped from memory, and that can still be read from disk.
#[derive(Default)]
pub struct RaftLogBacklog {
    /// Entries after this index can be read.
    after: u64,
    /// Terms of the entries from `after` on, with the first index of each. Without `after` itself, nothing can be sent:
    /// a message names the entry before its first one.
    terms: VecDeque<(u64, u64)>,
    wanted: RefCell<Vec<BacklogFetch>>,
    /// Entries that have been read, while raft sends them.
    provided: Vec<Entry>,
}

impl RaftLogBacklog {
    /// Nothing is truncated yet. The log begins after the entry (`index`, `term`).
    pub fn new(index: u64, term: u64) -> Self {
        RaftLogBacklog {
            after: index,
            terms: [(index, term)].into(),
            ..RaftLogBacklog::default()
        }
    }

    /// Entries after this index can be read.
    pub fn after(&self) -> u64 {
        self.after
    }

    /// An entry is truncated: the one that follows the last truncated one.
    pub fn add(&mut self, entry: &Entry) {
        if self.terms.back().is_none_or(|it| it.1 != entry.term) {
            self.terms.push_back((entry.index, entry.term));
        }
    }

    /// Entries up to `index` can no longer be read.
    pub fn forget(&mut self, index: u64) {
        self.after = self.after.max(index);
        while self.terms.get(1).is_some_and(|it| it.0 <= self.after) {
            self.terms.pop_front();
        }
    }

    /// The term of a truncated entry, or of the one before the first; `None` if it is forgotten.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let behind = self.terms.partition_point(|&(first, _)| first <= index);
        let (_, term) = self.terms.get(behind.checked_sub(1)?)?;
        (index >= self.after).then_some(*term)
    }

    /// A copy that knows the terms, for another thread.
    pub fn terms(&self) -> RaftLogBacklog {
        RaftLogBacklog {
            after: self.after,
            terms: self.terms.clone(),
            ..RaftLogBacklog::default()
        }
    }

    /// Entries from `index` up to `end`, of `bytes_max` bytes, if they are provided. Otherwise notes that raft wants them.
    pub fn request(
        &self,
        (index, end): (u64, u64),
        bytes_max: u64,
        context: GetEntriesContext,
    ) -> Option<Vec<Entry>> {
        if self.provided.first().is_none_or(|it| it.index != index) {
            self.wanted
                .borrow_mut()
                .push(BacklogFetch { index, context });
            return None;
        }
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            bytes += entry_bytes(entry);
            entry.index < end && (is_first || bytes <= bytes_max)
        };
        Some(self.provided.iter().take_while(fits).cloned().collect())
    }

    /// What raft wanted since the last call.
    pub fn take_wanted(&self) -> Vec<BacklogFetch> {
        std::mem::take(&mut self.wanted.borrow_mut())
    }

    /// Provides entries to raft. Returns whether they are the ones that were truncated.
    pub fn provide(&mut self, entries: Vec<Entry>) -> bool {
        let is_ours = |entry: &Entry| self.term_at(entry.index) == Some(entry.term);
        let are_ours = entries.iter().all(is_ours);
        if are_ours {
            self.provided = entries;
        }
        are_ours
    }

    /// Raft has sent what it could.
    pub fn take_back(&mut self) {
        self.provided.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry {
            index,
            term,
            ..Entry::default()
        }
    }

    #[test]
    fn terms_are_known_as_far_as_entries_can_be_read() {
        let mut backlog = RaftLogBacklog::new(5, 1);
        for (index, term) in [(6, 1), (7, 3), (8, 3), (9, 4)] {
            backlog.add(&entry(index, term));
        }
        let terms = |c: &RaftLogBacklog| {
            (4..10)
                .map(|i| c.term_at(i).unwrap_or(0))
                .collect::<Vec<_>>()
        };
        assert_eq!(terms(&backlog), [0, 1, 1, 3, 3, 4]);
        backlog.forget(7);
        assert_eq!(terms(&backlog), [0, 0, 0, 3, 3, 4]);
        backlog.forget(6);
        assert_eq!(backlog.after(), 7);
    }

    #[test]
    fn raft_gets_entries_only_when_they_are_provided() {
        let mut backlog = RaftLogBacklog::new(5, 1);
        (6..20).for_each(|index| backlog.add(&entry(index, 1)));
        let ask = |c: &RaftLogBacklog, index| {
            let entries = c.request((index, 20), 1 << 20, GetEntriesContext::empty(true));
            entries.map(|entries| entries.iter().map(|e| e.index).collect::<Vec<_>>())
        };
        assert_eq!(ask(&backlog, 8), None);
        assert_eq!(backlog.take_wanted()[0].index, 8);
        assert!(!backlog.provide(vec![entry(8, 2)]), "of another term");
        assert!(backlog.provide(vec![entry(8, 1), entry(9, 1)]));
        assert_eq!(ask(&backlog, 8), Some(vec![8, 9]));
        assert_eq!(ask(&backlog, 10), None);
        backlog.take_back();
        assert_eq!(ask(&backlog, 8), None);
    }
}
