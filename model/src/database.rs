//! Where the records of each Redis database lie. Every record key begins with a header of four bytes:
//!
//! ```text
//! database 0           20 | slot, 2 bytes | 00
//! databases 1 to 255   20 | bits 01 | database, 8 bits | slot, 14 bits
//! ```
//!
//! So each database is one span, in the order of its slots, and all of them lie in [`all_databases`]. `docs/design/databases.md` has the design.

use crate::slots::{self, SLOTS, TAG};
use bytes::Bytes;
use std::ops::Range;

/// Bytes of the header.
pub const HEADER_BYTES: usize = 4;

/// The number of databases unless `databases` is raised.
pub const DATABASES_DEFAULT: u8 = 16;

/// The least header of the second form, as a number.
const SEPARATE_START: u32 = u32::from_be_bytes([TAG, 0x40, 0, 0]);

/// The span with the records of all databases.
pub fn all_databases() -> Range<Bytes> {
    Bytes::from_static(&[TAG, 0, 0])..Bytes::from_static(&[TAG, 0x80])
}

/// Whether `key` lies where release 0.1 kept databases 1 to 15: in the slots of database 0, with their number in place of the `00`.
///
/// No leader has such records. But an archive, or the log of a replica that lags, may still write and then remove them.
#[inline]
pub fn is_interleaved(key: &[u8]) -> bool {
    matches!(*key, [TAG, ..0x40, _, 1..DATABASES_DEFAULT, ..])
}

/// The databases that a cluster has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatabaseLayout {
    last: u8,
}

impl DatabaseLayout {
    /// That of a new cluster.
    pub const DEFAULT: DatabaseLayout = DatabaseLayout::up_to(DATABASES_DEFAULT - 1);
    /// Every number is a database.
    pub const WIDEST: DatabaseLayout = DatabaseLayout::up_to(u8::MAX);

    /// The databases from 0 to `last`.
    pub const fn up_to(last: u8) -> DatabaseLayout {
        DatabaseLayout { last }
    }

    /// The highest number that clients may select: the setting `databases`, less one.
    pub fn last(self) -> u8 {
        self.last
    }

    /// Database 0.
    pub const fn first(self) -> Database {
        Database {
            number: 0,
            layout: self,
        }
    }

    /// The database with this number; `None` if it is out of range.
    pub fn database(self, number: impl TryInto<u8>) -> Option<Database> {
        let number = number.try_into().ok().filter(|it| *it <= self.last())?;
        let layout = self;
        Some(Database { number, layout })
    }

    /// All databases, in ascending order.
    pub fn databases(self) -> impl Iterator<Item = Database> {
        (0..=self.last()).filter_map(move |number| self.database(number))
    }
}

/// One database of a cluster. Two are equal if their numbers are.
#[derive(Clone, Copy, Debug)]
pub struct Database {
    /// The number that `SELECT` takes.
    pub number: u8,
    /// The databases which `MOVE`, `COPY` and a script's `SELECT` reach from here.
    pub layout: DatabaseLayout,
}

impl Default for Database {
    fn default() -> Self {
        Database::ZERO
    }
}

impl Database {
    /// Database 0, for the cluster's own commands that reach no other database.
    pub const ZERO: Database = DatabaseLayout::DEFAULT.first();

    /// A database of a new cluster. A running node must ask for its layout instead.
    pub const fn new(number: u8) -> Database {
        let layout = if number < DATABASES_DEFAULT {
            DatabaseLayout::DEFAULT
        } else {
            DatabaseLayout::WIDEST
        };
        Database { number, layout }
    }

    /// The slot and the database that a key's header names; `None` if it has no such header. The layout is not the
    /// cluster's, so it is no way to other databases.
    #[inline]
    pub fn of_key(key: &[u8]) -> Option<(u16, Database)> {
        match *key.first_chunk()? {
            [TAG, high @ ..0x40, low, 0] => Some((u16::from_be_bytes([high, low]), Database::ZERO)),
            header @ [TAG, 0x40..0x80, ..] => {
                let place = u32::from_be_bytes(header) - SEPARATE_START;
                let (number, slot) = (place / u32::from(SLOTS), place % u32::from(SLOTS));
                (number > 0).then_some((slot as u16, Database::new(number as u8)))
            }
            _ => None,
        }
    }

    /// The first bytes of all its records in a slot.
    #[inline]
    pub fn header(self, slot: u16) -> [u8; HEADER_BYTES] {
        if self.number > 0 {
            let place = u32::from(self.number) * u32::from(SLOTS) + u32::from(slot);
            return (SEPARATE_START + place).to_be_bytes();
        }
        let [high, low] = slot.to_be_bytes();
        [TAG, high, low, 0]
    }

    /// The span of exactly its records in a slot.
    pub fn slot_span(self, slot: u16) -> Range<Bytes> {
        let start = self.header(slot);
        let end = (u32::from_be_bytes(start) + 1).to_be_bytes();
        Bytes::copy_from_slice(&start)..Bytes::copy_from_slice(&end).min(all_databases().end)
    }

    /// The key at which ranges are cut before a slot. `slot` is at most [`SLOTS`], whose start ends the database.
    pub fn slot_start(self, slot: u16) -> Bytes {
        if self.number > 0 {
            return Bytes::copy_from_slice(&self.header(slot)).min(all_databases().end);
        }
        slots::slot_start(slot)
    }

    /// The span with all its records.
    pub fn span(self) -> Range<Bytes> {
        self.slot_start(0)..self.slot_start(SLOTS)
    }

    /// The slot in which a record key or a range's bound lies: 0 before the [span](Self::span), and [`SLOTS`] behind it.
    pub fn slot_at(self, key: &[u8]) -> u16 {
        if self.number == 0 {
            return slots::slot_at(key);
        }
        let header = std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
        let place = u32::from_be_bytes(header).saturating_sub(u32::from_be_bytes(self.header(0)));
        place.min(SLOTS.into()) as u16
    }

    /// Whether `key` is one of its records.
    pub fn contains(self, key: &[u8]) -> bool {
        Database::of_key(key).is_some_and(|(_, db)| db == self)
    }

    /// The key that has the same place among the records of `to` as `key` has among its own. `key` is a record key, or any bound of a span.
    pub fn translate(self, key: &[u8], to: Database) -> Bytes {
        let slot = self.slot_at(key);
        let header = self.header(slot);
        match key.strip_prefix(&header) {
            _ if slot == SLOTS => to.slot_start(SLOTS),
            Some(rest) => [&to.header(slot), rest].concat().into(),
            None if *key < header[..] => to.slot_span(slot).start,
            None => to.slot_span(slot).end,
        }
    }
}

impl PartialEq for Database {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Database {}

impl PartialOrd for Database {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Database {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.number.cmp(&other.number)
    }
}

impl std::hash::Hash for Database {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.number.hash(state);
    }
}

/// Prints the number.
impl std::fmt::Display for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.number.fmt(f)
    }
}

/// A set of the numbers of databases. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DatabaseSet(pub [u64; 4]);

impl DatabaseSet {
    /// No database.
    pub const NONE: DatabaseSet = DatabaseSet([0; 4]);
    /// All 256.
    pub const ALL: DatabaseSet = DatabaseSet([u64::MAX; 4]);

    /// Whether `number` is in the set.
    #[inline]
    pub fn contains(self, number: u8) -> bool {
        self.0[usize::from(number / 64)] >> (number % 64) & 1 != 0
    }

    /// Adds `number`.
    pub fn insert(&mut self, number: u8) {
        self.0[usize::from(number / 64)] |= 1 << (number % 64);
    }

    /// Whether it has no database.
    pub fn is_empty(self) -> bool {
        self == DatabaseSet::NONE
    }

    /// The databases of either set.
    pub fn union(self, other: DatabaseSet) -> DatabaseSet {
        DatabaseSet(std::array::from_fn(|at| self.0[at] | other.0[at]))
    }

    /// Whether a database is in both sets.
    pub fn overlaps(self, other: DatabaseSet) -> bool {
        (0..4).any(|at| self.0[at] & other.0[at] != 0)
    }

    /// The numbers, in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..=u8::MAX).filter(move |number| self.contains(*number))
    }

    /// The databases that have a part of `[start, end)`; `end` empty = unbounded.
    pub fn touched_by(start: &[u8], end: &[u8]) -> DatabaseSet {
        let is_touched = |number: &u8| {
            let span = Database::new(*number).span();
            *start < span.end[..] && (end.is_empty() || span.start[..] < *end)
        };
        (0..=u8::MAX).filter(is_touched).collect()
    }
}

impl FromIterator<u8> for DatabaseSet {
    fn from_iter<I: IntoIterator<Item = u8>>(numbers: I) -> Self {
        let mut set = DatabaseSet::NONE;
        numbers.into_iter().for_each(|number| set.insert(number));
        set
    }
}

/// The Redis data that no command may touch at a store. The default has nothing closed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClosedDatabases {
    /// A restore or an import loads these.
    pub loading: DatabaseSet,
    /// It loads the libraries of functions.
    pub functions: bool,
}

impl ClosedDatabases {
    /// Whether `db` is closed.
    #[inline]
    pub fn contains(&self, db: Database) -> bool {
        self.loading.contains(db.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn database() -> impl Strategy<Value = Database> {
        prop_oneof![0..3u8, 254..=255u8].prop_map(Database::new)
    }

    fn slot() -> impl Strategy<Value = u16> {
        prop_oneof![0..2u16, SLOTS - 2..SLOTS, 0..SLOTS]
    }

    #[test]
    fn headers_are_as_documented() {
        assert_eq!(Database::new(0).header(0x1234), [0x20, 0x12, 0x34, 0]);
        assert_eq!(Database::new(1).header(0x1234), [0x20, 0x40, 0x52, 0x34]);
        assert_eq!(
            Database::new(255).header(SLOTS - 1),
            [0x20, 0x7F, 0xFF, 0xFF]
        );
        let old = [0x20, 0x12, 0x34, 3];
        assert!(is_interleaved(&old) && Database::of_key(&old).is_none());
    }

    proptest! {
        #[test]
        fn a_record_lies_in_its_own_spans_only(db in database(), slot in slot(), other in database()) {
            let key = Bytes::from([&db.header(slot)[..], b"k"].concat());
            prop_assert_eq!(Database::of_key(&key), Some((slot, db)));
            prop_assert_eq!(db.slot_at(&key), slot);
            prop_assert_eq!(db.slot_at(&db.span().end), SLOTS);
            prop_assert!(db.span().contains(&key) && all_databases().contains(&key) && !is_interleaved(&key));
            prop_assert_eq!(other.slot_span(slot).contains(&key), other == db);
            prop_assert_eq!(other.span().contains(&key), other == db);
        }

        #[test]
        fn a_translated_bound_has_the_same_records_before_it(
            (from, to, of_bound) in (database(), database(), database()),
            slots in [slot(), slot()], names: [u8; 2], length in 0..=5usize,
        ) {
            let key = [&from.header(slots[0])[..], &names[..1]].concat();
            let bound = &[&of_bound.header(slots[1])[..], &names[1..]].concat()[..length];
            let moved = from.translate(&key, to);
            prop_assert_eq!(Database::of_key(&moved), Some((slots[0], to)));
            prop_assert_eq!(key[..] < *bound, moved < from.translate(bound, to));
        }
    }
}
