//! Reads hashes and JSON documents without a command, for search.

use crate::continue_if;
use crate::layout::collection::Collection;
use crate::layout::keys::{self, Database};
use crate::layout::meta::CollectionMeta;
use crate::layout::value::ValueRecord;
use crate::types::hash::hash_expiry;
use bytes::Bytes;
use rangekv_model::database::HEADER_BYTES;
use rangekv_model::eval::View;

/// A page ends after it has visited so many records, or bytes.
const PAGE: (usize, usize) = (1_000, 1 << 20);

/// A seek opens an iterator. That costs about as much as to step over so many records, or bytes.
const SEEK: (usize, usize) = (32, 16 << 10);

/// The fields of a hash that have not expired at one time.
pub struct HashView<'a> {
    view: &'a dyn View,
    collection: Collection,
    now_ms: u64,
}

impl<'a> HashView<'a> {
    /// The hash whose metadata record is `value`; `None` if that has another type.
    pub fn new(
        view: &'a dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        now_ms: u64,
    ) -> Option<Self> {
        let collection = Collection::parse(key, value)
            .filter(|it| it.meta.kind == crate::layout::value::ValueKind::Hash)?;
        Some(HashView {
            view,
            collection,
            now_ms,
        })
    }

    fn is_live(&self, field: &[u8]) -> bool {
        hash_expiry::expiry_of(&self.collection, self.view, field).is_none_or(|at| at > self.now_ms)
    }

    /// The value of a field.
    pub fn field(&self, name: &[u8]) -> Option<Bytes> {
        let value = self.collection.member(self.view, name);
        value.filter(|_| self.is_live(name))
    }

    /// All fields with their values.
    pub fn fields(&self) -> Vec<(Bytes, Bytes)> {
        let mut all = self.collection.all_members(self.view);
        all.retain(|(name, _)| self.is_live(name));
        all
    }

    /// Whether all fields have expired, so that the key no longer exists.
    pub fn is_gone(&self) -> bool {
        let next_expiry_ms = self.collection.meta.next_expiry_ms;
        next_expiry_ms.is_some_and(|at| at <= self.now_ms) && self.fields().is_empty()
    }
}

/// No field of the value expires before this time, ms since the Unix epoch. `None` = none expires.
pub fn next_expiry_ms(value: &ValueRecord<Bytes>) -> Option<u64> {
    CollectionMeta::next_expiry_of(value)
}

/// The keys of one database that begin with any of some prefixes.
pub struct KeyPrefixes {
    db: Database,
    /// As record keys have them behind their header. They are sorted, and none begins with another.
    escaped: Vec<Bytes>,
}

impl KeyPrefixes {
    /// `prefixes` are those of user keys.
    pub fn new(db: Database, prefixes: &[Bytes]) -> KeyPrefixes {
        let escape = |prefix: &Bytes| {
            let key = keys::record_key(db, prefix);
            key.slice(HEADER_BYTES..HEADER_BYTES + key.len() - keys::PLAIN_KEY_EXTRA_BYTES)
        };
        KeyPrefixes::of_escaped(db, prefixes.iter().map(escape).collect())
    }

    /// The keys that any of `all` has. They all belong to `db`.
    pub fn union<'a>(db: Database, all: impl Iterator<Item = &'a KeyPrefixes>) -> KeyPrefixes {
        KeyPrefixes::of_escaped(db, all.flat_map(|it| &it.escaped).cloned().collect())
    }

    fn of_escaped(db: Database, mut escaped: Vec<Bytes>) -> KeyPrefixes {
        escaped.sort();
        escaped.dedup_by(|later, earlier| later.starts_with(earlier));
        KeyPrefixes { db, escaped }
    }

    /// Whether a record key has one of the prefixes.
    pub fn has(&self, record: &[u8]) -> bool {
        self.db.contains(record) && {
            let name = &record[HEADER_BYTES..];
            let before = self.around(name).0.last();
            before.is_some_and(|prefix| name.starts_with(prefix))
        }
    }

    /// The record keys of its first keys in `[start, end)`, and where to go on. That span lies within the database's. It seeks to the
    /// prefixes in each slot, so its cost is bounded however many other keys there are. `spend` counts its steps.
    pub fn page(
        &self,
        view: &dyn View,
        (start, end): &(Bytes, Bytes),
        spend: &dyn Fn(u64),
    ) -> (Vec<Bytes>, Bytes) {
        let (mut found, mut at, mut visited) = (Vec::new(), start.clone(), (0, 0));
        let is_below =
            |count: (usize, usize), max: (usize, usize)| count.0 < max.0 && count.1 < max.1;
        while at < *end && is_below(visited, PAGE) {
            let (mut next, mut skipped, mut last_slot) = (None, (0, 0), None);
            view.scan(&at, end, &mut |key, record| {
                // A seek skips no more than the rest of a slot, so small slots are stepped over.
                let slot = keys::slot_and_database(key).map(|it| it.0);
                if slot != last_slot {
                    (last_slot, skipped) = (slot, (0, 0));
                }
                let bytes = key.len() + record.len();
                visited = (visited.0 + 1, visited.1 + bytes);
                skipped = (skipped.0 + 1, skipped.1 + bytes);
                if self.has(key) && keys::is_metadata(key) {
                    found.push(Bytes::copy_from_slice(key));
                    skipped = (0, 0);
                }
                let goes_on = is_below(visited, PAGE) && is_below(skipped, SEEK);
                if !goes_on {
                    next = self.after(key);
                }
                continue_if(goes_on)
            });
            at = next.filter(|it| it < end).unwrap_or_else(|| end.clone());
        }
        spend(visited.0 as u64);
        (found, at)
    }

    /// The prefixes up to `name`, and those behind it.
    fn around(&self, name: &[u8]) -> (&[Bytes], &[Bytes]) {
        let at = self.escaped.partition_point(|it| it[..] <= *name);
        self.escaped.split_at(at)
    }

    /// The first place behind `record` at which one of its keys may begin.
    fn after(&self, record: &[u8]) -> Option<Bytes> {
        if self.has(record) || !self.db.contains(record) {
            let next = keys::next_user_key_prefix(record);
            return Some(next.unwrap_or_else(|| [record, &[0]].concat().into()));
        }
        let (slot, _) = keys::slot_and_database(record)?;
        let (slot, prefix) = match self.around(&record[HEADER_BYTES..]).1.first() {
            Some(prefix) => (slot, prefix),
            None => (slot + 1, self.escaped.first()?),
        };
        Some([&self.db.header(slot)[..], &prefix[..]].concat().into())
    }
}
