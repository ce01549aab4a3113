//! One page of the span cache: a copy of all records of a span, in one allocation.

use bytes::Bytes;
use rangekv_model::eval::Visitor;
use std::ops::ControlFlow;

/// Memory of a page besides its records and bounds.
const OVERHEAD_BYTES: usize = 320;

/// Where a record lies in [`CachedPage::bytes`]: its key, and then its value.
#[derive(Clone, Copy)]
struct RecordPlace {
    at: u32,
    key_bytes: u16,
    value_bytes: u16,
}

/// The records of `[start, end)`. None has more than 64 KiB.
#[derive(Clone, Default)]
pub(super) struct CachedPage {
    pub start: Bytes,
    pub end: Bytes,
    /// In key order, once the page is complete.
    places: Vec<RecordPlace>,
    /// Also has the records that were removed or replaced.
    bytes: Vec<u8>,
}

impl CachedPage {
    /// The page of `[start, end)` with these records of other pages.
    pub fn of<'a>(
        (start, end): (Bytes, Bytes),
        records: impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone,
    ) -> CachedPage {
        let sizes = records.clone().map(|it| it.0.len() + it.1.len());
        let mut page = CachedPage {
            start,
            end,
            places: Vec::with_capacity(records.size_hint().0),
            bytes: Vec::with_capacity(sizes.sum()),
        };
        records.for_each(|(key, value)| page.push(key, value));
        page
    }

    /// Adds a record behind all others.
    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let place = self.append(key, value);
        self.places.push(place);
    }

    /// Completes a page whose records were [pushed](Self::push) in the order of a scan.
    pub fn complete(mut self, (start, end): (Bytes, Bytes), reverse: bool) -> CachedPage {
        if reverse {
            self.places.reverse();
        }
        self.bytes.shrink_to_fit();
        CachedPage { start, end, ..self }
    }

    fn append(&mut self, key: &[u8], value: &[u8]) -> RecordPlace {
        let at = self.bytes.len() as u32;
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        RecordPlace {
            at,
            key_bytes: key.len() as u16,
            value_bytes: value.len() as u16,
        }
    }

    fn record(&self, place: &RecordPlace) -> (&[u8], &[u8]) {
        let (key, rest) = self.bytes[place.at as usize..].split_at(place.key_bytes.into());
        (key, &rest[..place.value_bytes.into()])
    }

    pub fn records(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        self.places.iter().map(|it| self.record(it))
    }

    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.places
            .binary_search_by(|it| self.record(it).0.cmp(key))
    }

    /// Sets or removes a record of its span.
    pub fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        match (self.find(key), value) {
            (Ok(at), None) => _ = self.places.remove(at),
            (Err(_), None) => {}
            (Ok(at), Some(value)) if value.len() == usize::from(self.places[at].value_bytes) => {
                let first = self.places[at].at as usize + key.len();
                self.bytes[first..first + value.len()].copy_from_slice(value);
            }
            (Ok(at), Some(value)) => self.places[at] = self.append(key, value),
            (Err(at), Some(value)) => {
                let place = self.append(key, value);
                self.places.insert(at, place);
            }
        }
    }

    /// Visits its records within `[start, end)`, which must overlap it.
    pub fn visit(
        &self,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        visit: Visitor<'_>,
    ) -> ControlFlow<()> {
        let position = |key| self.find(key).unwrap_or_else(|at| at);
        let first = if *start <= self.start {
            0
        } else {
            position(start)
        };
        let after = if self.end <= *end {
            self.places.len()
        } else {
            position(end)
        };
        let mut records = self.places[first..after].iter().map(|it| self.record(it));
        if reverse {
            records.rev().try_for_each(|it| visit(it.0, it.1))
        } else {
            records.try_for_each(|it| visit(it.0, it.1))
        }
    }

    /// The bytes of its records, including those that were removed or replaced.
    pub fn filled_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn memory_bytes(&self) -> usize {
        let places = self.places.capacity() * size_of::<RecordPlace>();
        OVERHEAD_BYTES + self.start.len() + self.end.len() + places + self.bytes.capacity()
    }
}
