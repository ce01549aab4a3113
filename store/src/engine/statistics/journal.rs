//! Keeps the table on disk, at the price of one record for a batch.
//!
//! ```text
//! 00 FC | number, 4 bytes | 00    generation | listed_until | for each bucket: id, kind, and unless it is empty: due time, counts
//! ```
//!
//! Record 0 is a checkpoint with all buckets. Each later one has those that a batch has changed. A new checkpoint begins a new generation,
//! whose records overwrite the old ones. Values are varints.

use super::prefix_stats::{END, PrefixStats, PrefixStatsTable};
use crate::codec::{CorruptBytes, get_varint, put_varint};
use bytes::Bytes;
use rangekv_model::eval::{View, continue_if};

/// A checkpoint is written when the records behind the last one have so many times its bytes.
const GROWTH_MAX: usize = 4;

/// What a record counts beside its value, bytes.
const RECORD_BYTES: usize = 64;

const EMPTY: u64 = 0;
const EXACT: u64 = 1;
const ESTIMATED: u64 = 2;
/// Added to the kind.
const HAS_SUMMARIES: u64 = 4;

/// The end of the journal. The default has no records.
#[derive(Default)]
pub(super) struct StatisticsJournal {
    generation: u64,
    next: u32,
    /// Until the next checkpoint.
    bytes_left: usize,
}

/// The key of the journal's record with this number.
pub fn key(number: u32) -> Vec<u8> {
    [&[0, 0xfc][..], &number.to_be_bytes(), &[0]].concat()
}

impl StatisticsJournal {
    /// Fails if the records are damaged.
    pub fn read(view: &dyn View) -> Result<(StatisticsJournal, PrefixStatsTable), String> {
        let (mut journal, mut table, mut goes_on) = (
            StatisticsJournal::default(),
            PrefixStatsTable::default(),
            Ok(true),
        );
        view.try_scan(&key(0), &key(u32::MAX), &mut |_, record| {
            goes_on = journal.replay(Bytes::copy_from_slice(record), &mut table);
            continue_if(goes_on == Ok(true))
        })?;
        goes_on
            .map(|_| (journal, table))
            .map_err(|error| error.to_string())
    }

    /// Returns false for a record of an earlier generation.
    fn replay(
        &mut self,
        mut record: Bytes,
        table: &mut PrefixStatsTable,
    ) -> Result<bool, CorruptBytes> {
        let generation = get_varint(&mut record)?;
        if generation < self.generation {
            return Ok(false);
        }
        (self.generation, self.next) = (generation, self.next + 1);
        table.listed_until = get_varint(&mut record)?.swap_bytes();
        while !record.is_empty() {
            let id = get_varint(&mut record)?.swap_bytes();
            let kind = get_varint(&mut record)?;
            if kind == EMPTY {
                table.remove(id);
                continue;
            }
            let bucket = table.entry(id);
            *bucket = PrefixStats::new(kind & EXACT != 0);
            bucket.has_summaries = kind & HAS_SUMMARIES != 0;
            bucket.due_ms = get_varint(&mut record)?.wrapping_sub(1);
            for count in bucket.counts.fields() {
                *count = get_varint(&mut record)? as i64;
            }
        }
        Ok(true)
    }

    /// Differs after each record.
    pub fn position(&self) -> Bytes {
        let position = self.generation << 24 | u64::from(self.next);
        position.to_be_bytes().to_vec().into()
    }

    /// The next record is a checkpoint.
    pub fn restart(&mut self) {
        self.bytes_left = 0;
    }

    /// The key and the value of the next record, after the buckets `changed` have changed.
    pub fn append(&mut self, table: &PrefixStatsTable, changed: &[u64]) -> (Vec<u8>, Vec<u8>) {
        let is_checkpoint = self.bytes_left == 0;
        if is_checkpoint {
            (self.generation, self.next) = (self.generation + 1, 0);
        }
        let mut record = Vec::with_capacity(16 + 24 * changed.len());
        put_varint(&mut record, self.generation);
        put_varint(&mut record, table.listed_until.swap_bytes());
        if is_checkpoint {
            table
                .range(0..END)
                .for_each(|(id, it)| encode(&mut record, id, Some(it)));
            self.bytes_left = GROWTH_MAX * (record.len() + RECORD_BYTES);
        } else {
            changed
                .iter()
                .for_each(|id| encode(&mut record, *id, table.get(*id)));
            self.bytes_left = self.bytes_left.saturating_sub(record.len() + RECORD_BYTES);
        }
        self.next += 1;
        (key(self.next - 1), record)
    }
}

fn encode(out: &mut Vec<u8>, id: u64, bucket: Option<&PrefixStats>) {
    put_varint(out, id.swap_bytes());
    let Some(bucket) = bucket else {
        return put_varint(out, EMPTY);
    };
    let kind = if bucket.is_durable() {
        EXACT
    } else {
        ESTIMATED
    };
    put_varint(out, kind + HAS_SUMMARIES * u64::from(bucket.has_summaries));
    put_varint(out, bucket.due_ms.wrapping_add(1));
    for count in { bucket.counts }.fields() {
        put_varint(out, *count as u64);
    }
}
