//! Where the entries of one group lie, also those that are truncated. Replicas that were away get them from there.
//!
//! Invariants: places ascend, without gaps, and the last one ends before `next`. The valid copy of an entry begins at
//! its place's offset or after it. A later record overwrites earlier copies, so each overwriting append begins a place.

use super::codec::{self, LogOperationReader, RECORD_HEADER_BYTES};
use crate::log::disk::SegmentReader;
use crate::log::entry_bytes;
use raft::eraftpb::Entry;
use rangekv_proto::RangeId;
use std::collections::VecDeque;
use std::io::{self, BufReader, Read, Seek, SeekFrom};

/// Bytes of one group's entries that share a place. A reader skips half of this on average.
const PLACE_BYTES: u64 = 256 << 10;

/// An extent of entries that were written one after another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EntryLocation {
    first_index: u64,
    segment: u64,
    /// Where the record of its first entry begins, bytes.
    offset: u64,
    /// Size of its entries.
    bytes: u64,
}

/// The locations of one group's entries in the log's segments.
#[derive(Debug)]
pub(super) struct EntryLocations {
    places: VecDeque<EntryLocation>,
    /// Index of the next entry.
    next: u64,
}

impl Default for EntryLocations {
    fn default() -> Self {
        EntryLocations {
            places: VecDeque::new(),
            next: 1,
        }
    }
}

impl EntryLocations {
    /// Entries from `first_index` to `last_index` were written in the record at `offset` of `segment`.
    pub(super) fn append(
        &mut self,
        (first_index, last_index): (u64, u64),
        (segment, offset): (u64, u64),
        bytes: u64,
    ) {
        if first_index > self.next {
            self.places.clear();
        }
        let follows = first_index == self.next;
        let is_replaced = |place: &mut EntryLocation| place.first_index >= first_index;
        while self.places.pop_back_if(is_replaced).is_some() {}
        self.next = last_index + 1;
        match self.places.back_mut() {
            Some(last) if follows && last.segment == segment && last.bytes < PLACE_BYTES => {
                last.bytes += bytes;
            }
            _ => self.places.push_back(EntryLocation {
                first_index,
                segment,
                offset,
                bytes,
            }),
        }
    }

    /// The log is empty, and goes on after `index`.
    pub(super) fn reset(&mut self, index: u64) {
        self.places.clear();
        self.next = index + 1;
    }

    /// Segments up to `segment` are gone.
    pub(super) fn forget(&mut self, segment: u64) {
        let places = &mut self.places;
        while places.pop_front_if(|it| it.segment <= segment).is_some() {}
    }

    /// Entries after this index can be read.
    pub(super) fn after(&self) -> u64 {
        self.places
            .front()
            .map_or(self.next, |place| place.first_index)
            - 1
    }

    /// Approximate bytes of the entries from `index` on.
    pub(super) fn bytes_from(&self, index: u64) -> u64 {
        let from = self.place_of(index);
        self.places.range(from..).map(|place| place.bytes).sum()
    }

    /// The segment with the entry `index`; `None` if that is gone, or not written yet.
    pub(super) fn segment_of(&self, index: u64) -> Option<u64> {
        (self.after() < index && index < self.next)
            .then(|| self.places[self.place_of(index)].segment)
    }

    fn place_of(&self, index: u64) -> usize {
        let behind = self
            .places
            .partition_point(|place| place.first_index <= index);
        behind.saturating_sub(1)
    }

    /// What to read for entries from `index` on, of `bytes_max` bytes or a little more. `None` if the entry is gone.
    pub(super) fn extents(&self, index: u64, bytes_max: u64) -> Option<Vec<SegmentExtent>> {
        self.segment_of(index)?;
        let from = self.place_of(index);
        let mut bytes = 0;
        let mut extents = Vec::new();
        for (i, place) in self.places.iter().enumerate().skip(from) {
            if i > from && bytes >= bytes_max {
                break;
            }
            bytes += place.bytes;
            let next = self.places.get(i + 1);
            extents.push(SegmentExtent {
                segment: place.segment,
                offset: place.offset,
                end: next.map_or(self.next, |next| next.first_index),
            });
        }
        Some(extents)
    }
}

/// A part of a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SegmentExtent {
    /// The segment's id.
    pub(super) segment: u64,
    /// Where the first record begins.
    offset: u64,
    /// The last entry's index + 1.
    end: u64,
}

/// Reads a group's entries from `index` on: at least one, and further ones up to `bytes_max` bytes.
pub(super) fn read(
    group: RangeId,
    index: u64,
    bytes_max: u64,
    extents: Vec<(SegmentExtent, Box<dyn SegmentReader>)>,
) -> io::Result<Vec<Entry>> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    let mut next = index;
    for (extent, reader) in extents {
        let mut reader = BufReader::with_capacity(128 << 10, reader);
        reader.seek(SeekFrom::Start(extent.offset))?;
        while next < extent.end {
            let record = read_record(&mut reader, extent.segment)?;
            for entry in entries_of(group, &record)? {
                if entry.index != next || next >= extent.end {
                    continue;
                }
                bytes += entry_bytes(&entry);
                if bytes > bytes_max && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(entry);
                next += 1;
            }
        }
    }
    Ok(entries)
}

/// The group's entries in this record, as it leaves them: a later append overwrites an earlier one.
fn entries_of(group: RangeId, record: &[u8]) -> io::Result<Vec<Entry>> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut ops = LogOperationReader {
        rest: &record[RECORD_HEADER_BYTES..],
    };
    while let Some(appended) = ops.next_entries_of(group).map_err(|error| gone(error.0))? {
        let kept = entries.partition_point(|entry| entry.index < appended[0].index);
        entries.truncate(kept);
        entries.extend(appended);
    }
    Ok(entries)
}

fn read_record(reader: &mut impl Read, segment: u64) -> io::Result<Vec<u8>> {
    let mut record = vec![0; RECORD_HEADER_BYTES];
    reader.read_exact(&mut record)?;
    let payload = codec::payload_bytes(&record);
    // Not allocated at once: the length may be that of another file by now.
    let read = reader.take(payload).read_to_end(&mut record)?;
    if read as u64 != payload || codec::decode_record(&record, segment, &(0..=u64::MAX)).is_none() {
        return Err(gone("a record is damaged, or its segment is gone"));
    }
    Ok(record)
}

fn gone(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_follow_what_is_appended_overwritten_and_removed() {
        let mut places = EntryLocations::default();
        assert_eq!(places.after(), 0);
        places.reset(10);
        assert_eq!(places.after(), 10);
        assert_eq!(places.extents(11, 1), None);
        places.append((11, 20), (1, 100), 50);
        places.append((21, 30), (1, 200), 50);
        assert_eq!(places.places.len(), 1, "what is written together");
        places.append((25, 40), (1, 300), 50);
        places.append((41, 50), (2, 32), PLACE_BYTES);
        places.append((51, 51), (2, 900), 50);
        let extent = |segment, offset, end| SegmentExtent {
            segment,
            offset,
            end,
        };
        assert_eq!(places.extents(12, 1), Some(vec![extent(1, 100, 25)]));
        assert_eq!(
            places.extents(25, u64::MAX),
            Some(vec![
                extent(1, 300, 41),
                extent(2, 32, 51),
                extent(2, 900, 52)
            ])
        );
        assert_eq!(places.bytes_from(45), PLACE_BYTES + 50);
        assert_eq!(places.extents(10, 1), None);
        assert_eq!(places.extents(52, 1), None);
        places.forget(1);
        assert_eq!(places.after(), 40);
        places.forget(2);
        assert_eq!(places.after(), 51);
        places.append((60, 60), (3, 32), 1);
        assert_eq!(places.after(), 59, "entries between are unknown");
    }
}
