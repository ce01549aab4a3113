//! Measures how far shards are behind the writes, for flow control.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::journal::{JournalChanges, WrittenKeysJournal, lock_key_bytes};
use std::ops::{AddAssign, Deref};

/// The work that writes have left to some shards. Bytes are those of keys in journals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexBacklog {
    /// About the time that a refresh needs for it. A query would wait so long.
    pub wait_ns: u64,
    /// A build can't go on until its journal has become shorter.
    pub blocks_build: bool,
    /// What writes have added since the last measurement. The keys that a build lists don't count. A measurement during a batch may be
    /// off, and the next one makes up for it, so this can be negative.
    pub written_bytes: i64,
    /// What refreshes and builds have read since the last measurement.
    pub read_bytes: u64,
}

impl AddAssign for IndexBacklog {
    fn add_assign(&mut self, other: IndexBacklog) {
        self.wait_ns += other.wait_ns;
        self.blocks_build |= other.blocks_build;
        self.written_bytes += other.written_bytes;
        self.read_bytes += other.read_bytes;
    }
}

/// A shard's journal, which can be measured without the shard's lock.
pub(super) struct MeteredJournal {
    journal: Box<dyn WrittenKeysJournal>,
    counts: Mutex<JournalCounts>,
}

#[derive(Default)]
struct JournalCounts {
    /// The backlog at the last measurement, and the keys that were listed since.
    known_bytes: usize,
    /// Since the last measurement.
    read_bytes: usize,
    /// The keys that the last batch could not read. No delay of writes would pay for them.
    unsettled_bytes: usize,
    /// The time of the last batch, for each byte of its keys. So it follows the size of documents and the load of the machine.
    ns_per_byte: f64,
}

fn bytes_of(keys: &[Bytes]) -> usize {
    keys.iter().map(|it| lock_key_bytes(it)).sum()
}

impl Deref for MeteredJournal {
    type Target = dyn WrittenKeysJournal;

    fn deref(&self) -> &Self::Target {
        &*self.journal
    }
}

impl MeteredJournal {
    pub fn new(journal: Box<dyn WrittenKeysJournal>) -> MeteredJournal {
        let counts = Mutex::default();
        MeteredJournal { journal, counts }
    }

    /// Adds keys that no client has written.
    pub fn add_listed(&self, keys: Vec<Bytes>) {
        self.counts.lock().known_bytes += bytes_of(&keys);
        self.journal.add(keys);
    }

    /// Forgets the settled keys, which a batch has read in `took_ns`.
    pub fn end_batch(&self, changes: &JournalChanges, took_ns: u64) {
        self.journal.forget(changes);
        let (mut counts, bytes) = (self.counts.lock(), bytes_of(&changes.settled));
        counts.read_bytes += bytes;
        counts.unsettled_bytes = bytes_of(&changes.unsettled);
        if bytes > 0 {
            counts.ns_per_byte = took_ns as f64 / bytes as f64;
        }
    }

    /// A build is blocked from `blocking_bytes` on. `None` = the journal is lost.
    pub fn measure(&self, blocking_bytes: usize) -> Option<IndexBacklog> {
        let bytes = self.journal.backlog()?;
        let mut counts = self.counts.lock();
        let known_bytes = std::mem::replace(&mut counts.known_bytes, bytes);
        let read_bytes = std::mem::take(&mut counts.read_bytes);
        let readable_bytes = bytes.saturating_sub(counts.unsettled_bytes);
        Some(IndexBacklog {
            wait_ns: (readable_bytes as f64 * counts.ns_per_byte) as u64,
            blocks_build: readable_bytes >= blocking_bytes,
            written_bytes: (bytes + read_bytes) as i64 - known_bytes as i64,
            read_bytes: read_bytes as u64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model::eval::View;
    use std::collections::BTreeMap;
    use std::sync::Arc;

    /// The first key is held.
    struct Keys(Mutex<Vec<Bytes>>);

    impl WrittenKeysJournal for Keys {
        fn backlog(&self) -> Option<usize> {
            Some(bytes_of(&self.0.lock()))
        }

        fn lock_keys(&self) -> Option<Vec<Bytes>> {
            Some(self.0.lock().clone())
        }

        fn changes(&self, settled_max: usize) -> Option<JournalChanges> {
            let keys = self.0.lock();
            let state: Arc<dyn View + Send + Sync> = Arc::new(BTreeMap::<Bytes, Bytes>::new());
            Some(JournalChanges {
                state,
                settled: keys[1..=settled_max].to_vec(),
                unsettled: keys[..1].to_vec(),
                is_all: false,
                number: 0,
            })
        }

        fn forget(&self, changes: &JournalChanges) {
            self.0.lock().retain(|it| !changes.settled.contains(it));
        }

        fn add(&self, lock_keys: Vec<Bytes>) {
            self.0.lock().extend(lock_keys);
        }
    }

    #[test]
    fn the_wait_follows_the_cost_of_the_last_batch_and_leaves_out_held_keys() {
        let journal = MeteredJournal::new(Box::new(Keys(Mutex::default())));
        journal.add((0..10).map(|n| Bytes::from(vec![n])).collect());
        let key_bytes = lock_key_bytes(&[0]) as u64;
        for (ns_per_byte, keys_left) in [(1, 7), (1_000, 5)] {
            journal.end_batch(&journal.changes(2).unwrap(), 2 * key_bytes * ns_per_byte);
            let wait_ns = journal.measure(usize::MAX).unwrap().wait_ns;
            assert_eq!(wait_ns, keys_left * key_bytes * ns_per_byte);
        }
    }
}
