//! Where the records of each Redis database lie. Every record key begins with a header of four bytes:
//!
//! ```text
//! database 0           20 | slot, 2 bytes | 00
//! databases 1 to 255   20 | bits 01 | database, 8 bits | slot, 14 bits
//! ```
//!
//! So each database is one span, in the order of its slots, and all of them lie in [`all_databases`]. Release 0.1 kept databases 1 to 15
//! inside the slots of database 0, with their number in place of the `00`. That is [`Layout::Interleaved`], from which a cluster
//! migrates once (`docs/design/databases.md`). It can go when the oldest supported cluster version has migrated.

use crate::slots::{self, SLOTS, TAG};
use bytes::Bytes;
use std::ops::Range;

/// Bytes of the header.
pub const HEADER_BYTES: usize = 4;

/// The number of databases unless `databases` is raised, and always in [`Layout::Interleaved`].
pub const DATABASES_DEFAULT: u8 = 16;

/// The least header of the second form, as a number.
const SEPARATE_START: u32 = u32::from_be_bytes([TAG, 0x40, 0, 0]);

/// The span with the records of all databases, in both layouts.
pub fn all_databases() -> Range<Bytes> {
    Bytes::from_static(&[TAG, 0, 0])..Bytes::from_static(&[TAG, 0x80])
}

/// Which databases a cluster has, and where they lie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    /// 16 databases share each slot. The cluster was founded by release 0.1, and has not migrated yet.
    Interleaved,
    /// Each database is a span of its own.
    Separate {
        /// The highest number that clients may select: the setting `databases`, less one.
        last: u8,
    },
}

impl Layout {
    /// That of a new cluster.
    pub const DEFAULT: Layout = Layout::Separate {
        last: DATABASES_DEFAULT - 1,
    };

    /// The highest number of a database.
    pub fn last(self) -> u8 {
        match self {
            Layout::Interleaved => DATABASES_DEFAULT - 1,
            Layout::Separate { last } => last,
        }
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
        Some(Database {
            number,
            layout: self,
        })
    }

    /// All databases, in ascending order.
    pub fn databases(self) -> impl Iterator<Item = Database> {
        (0..=self.last()).filter_map(move |number| self.database(number))
    }

    /// Whether the records of `db` are those that clients see in this layout. The others are a migration's copies or leftovers.
    pub fn serves(self, db: Database) -> bool {
        db.number == 0 || db.is_interleaved() == (self == Layout::Interleaved)
    }

    /// The span with the records of all databases in this layout.
    pub fn span(self) -> Range<Bytes> {
        match self {
            Layout::Interleaved => self.first().span(),
            Layout::Separate { .. } => all_databases(),
        }
    }
}

/// A database in a layout. A command keeps the one with which it began, so all its keys lie in one layout.
///
/// Two are equal if they have the same records. Database 0 has the same ones in each layout.
#[derive(Clone, Copy, Debug)]
pub struct Database {
    /// The number that `SELECT` takes.
    pub number: u8,
    /// Also that of the databases which `MOVE`, `COPY` and a script's `SELECT` reach from here.
    pub layout: Layout,
}

impl Database {
    /// Database 0, for the cluster's own commands that reach no other database. Every leader takes them, also one of release 0.1.
    pub const ZERO: Database = Layout::Interleaved.first();

    /// A database of a new cluster. A running node must ask for its layout instead.
    pub const fn new(number: u8) -> Database {
        let last = if number < DATABASES_DEFAULT {
            DATABASES_DEFAULT - 1
        } else {
            u8::MAX
        };
        Database {
            number,
            layout: Layout::Separate { last },
        }
    }

    /// The slot and the database that a key's header names; `None` if it has no such header. The layout tells only where these
    /// records lie, so it is no way to other databases.
    #[inline]
    pub fn of_key(key: &[u8]) -> Option<(u16, Database)> {
        match *key.first_chunk()? {
            [TAG, high @ ..0x40, low, number] => Some((
                u16::from_be_bytes([high, low]),
                Layout::Interleaved.database(number)?,
            )),
            header @ [TAG, 0x40..0x80, ..] => {
                let place = u32::from_be_bytes(header) - SEPARATE_START;
                let (number, slot) = (place / u32::from(SLOTS), place % u32::from(SLOTS));
                (number > 0).then_some((slot as u16, Database::new(number as u8)))
            }
            _ => None,
        }
    }

    /// Whether it lies inside the slots of database 0, and so must migrate.
    #[inline]
    pub fn is_interleaved(self) -> bool {
        self.number > 0 && self.layout == Layout::Interleaved
    }

    fn has_own_span(self) -> bool {
        self.number > 0 && self.layout != Layout::Interleaved
    }

    /// The first bytes of all its records in a slot.
    #[inline]
    pub fn header(self, slot: u16) -> [u8; HEADER_BYTES] {
        if self.has_own_span() {
            let place = u32::from(self.number) * u32::from(SLOTS) + u32::from(slot);
            return (SEPARATE_START + place).to_be_bytes();
        }
        let [high, low] = slot.to_be_bytes();
        [TAG, high, low, self.number]
    }

    /// The span of exactly its records in a slot.
    pub fn slot_span(self, slot: u16) -> Range<Bytes> {
        let start = self.header(slot);
        let end = (u32::from_be_bytes(start) + 1).to_be_bytes();
        Bytes::copy_from_slice(&start)..Bytes::copy_from_slice(&end).min(all_databases().end)
    }

    /// The key at which ranges are cut before a slot. `slot` is at most [`SLOTS`], whose start ends the database.
    pub fn slot_start(self, slot: u16) -> Bytes {
        if self.has_own_span() {
            return Bytes::copy_from_slice(&self.header(slot)).min(all_databases().end);
        }
        slots::slot_start(slot)
    }

    /// The span with all its records. Until a migration has ended, that of database 0 has others too: see [`skip`](Self::skip).
    pub fn span(self) -> Range<Bytes> {
        self.slot_start(0)..self.slot_start(SLOTS)
    }

    /// The slot in which a record key or a range's bound lies: 0 before the [span](Self::span), and [`SLOTS`] behind it.
    pub fn slot_at(self, key: &[u8]) -> u16 {
        if !self.has_own_span() {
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

    /// For a scan of its [span](Self::span): where to go on if `key` is another database's record. `None` if it is its own.
    pub fn skip(self, key: &[u8]) -> Option<Bytes> {
        let (slot, other) = Database::of_key(key).filter(|(_, db)| *db != self)?;
        let slot = slot + u16::from(other.number > self.number);
        Some(Bytes::copy_from_slice(&self.header(slot)))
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

    fn identity(self) -> (u8, bool) {
        (self.number, self.is_interleaved())
    }
}

impl PartialEq for Database {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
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
        self.identity().cmp(&other.identity())
    }
}

impl std::hash::Hash for Database {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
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
    /// The [interleaved](Database::is_interleaved) databases are frozen for their migration, or have migrated.
    pub interleaved: bool,
}

impl ClosedDatabases {
    /// Whether `db` is closed.
    #[inline]
    pub fn contains(&self, db: Database) -> bool {
        self.loading.contains(db.number) || self.interleaved && db.is_interleaved()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn database() -> impl Strategy<Value = Database> {
        let interleaved = (0..16u8).prop_map(|it| Layout::Interleaved.database(it).unwrap());
        prop_oneof![
            interleaved,
            prop_oneof![0..3u8, 254..=255u8].prop_map(Database::new)
        ]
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
        let old = Layout::Interleaved.database(3).unwrap();
        assert_eq!(old.header(0x1234), [0x20, 0x12, 0x34, 3]);
    }

    proptest! {
        #[test]
        fn a_record_lies_in_its_own_spans_only(db in database(), slot in slot(), other in database()) {
            let key = Bytes::from([&db.header(slot)[..], b"k"].concat());
            prop_assert_eq!(Database::of_key(&key), Some((slot, db)));
            prop_assert_eq!(db.slot_at(&key), slot);
            prop_assert_eq!(db.slot_at(&db.span().end), SLOTS);
            prop_assert!(db.span().contains(&key) && db.layout.span().contains(&key));
            prop_assert_eq!(other.slot_span(slot).contains(&key), other == db);
            if other != db && other.span().contains(&key) {
                prop_assert!(db.is_interleaved() || other.is_interleaved());
                prop_assert!(other.skip(&key).unwrap() > key);
            }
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
