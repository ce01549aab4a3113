//! Code for all collections. Each has a metadata record. A collection without elements does not exist.
//!
//! Elements are stored in one of two forms. A small hash, set or sorted set is
//! [`packed`] into its key's metadata record: a command reads one record and writes one, and
//! removed members leave no tombstones for later scans to step over. A larger collection, and every
//! list or suggestion dictionary, is *spread*: each element has a record of its own, so using one element costs the same at any
//! size.
//!
//! Opening a collection reads one record, whatever its size. Deleting it deletes that record. The
//! records of its elements become garbage, which [`gc`](crate::internal::gc) collects. A spread collection
//! gets a version that its key never had before, so it cannot mistake such garbage for its own
//! elements.
//!
//! The form changes within one evaluation:
//! - A packed collection becomes spread when an element does not fit.
//! - A spread collection is packed again before an element is set, if at most `PACKED_AGAIN_MAX`
//!   elements are left and they fit. If the elements are too long to fit, a flag in the metadata
//!   says so, which saves reading them in vain each time.

use super::keys;
use super::meta::{CollectionMeta, NO_VERSION, ObjectEncoding};
use super::packed::{self, ElementOrder, PackedElements};
use super::value::{ValueKind, ValueRecord};
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::number::parse_int;
use crate::types::hash::hash_expiry;
use crate::types::zset;
use bytes::Bytes;
use rangekv_model::eval::{DISTINCT_SEED_BITS, View, Visitor};
use std::ops::ControlFlow;

/// The most elements that may be packed again. This is far below [`packed::ENTRIES_MAX`], so that a
/// collection does not change its form with every other command.
const PACKED_AGAIN_MAX: u64 = 64;

/// Called with the hash of a member or field, the member or field itself, and its value, until it
/// breaks. The hash is 0 if the collection is packed.
pub(crate) type MemberVisitor<'a> = &'a mut dyn FnMut(u64, &[u8], &[u8]) -> ControlFlow<()>;

/// An opened collection. Changes of `meta` take effect with [`CommandCall::save`].
#[derive(Clone, Debug)]
pub(crate) struct Collection {
    /// The record key.
    pub key: Bytes,
    pub meta: CollectionMeta,
    /// The metadata when the collection was opened. `None` if its record has skip marks, which any write must drop.
    stored: Option<CollectionMeta>,
    /// The elements, unless they are spread.
    packed: Option<PackedElements>,
    /// The beginning of all its sub-keys; empty if it has none.
    prefix: Vec<u8>,
}

impl CommandCall<'_, '_> {
    /// The collection at a record key, if there is one; an error if something else is there.
    pub fn open(&mut self, key: &Bytes, kind: ValueKind) -> CommandResult<Option<Collection>> {
        let Some(value) = self.read(key) else {
            return Ok(None);
        };
        let found = Collection::parse(key, &value).filter(|found| found.meta.kind == kind);
        found.map(Some).ok_or(CommandError::WrongType)
    }

    /// As [`open`](Self::open), for the key at `index` of the arguments.
    pub fn open_at(&mut self, index: usize, kind: ValueKind) -> CommandResult<Option<Collection>> {
        self.open(&self.key(index), kind)
    }

    /// The first collection that exists among the keys at these `indexes` of the arguments, with its index.
    pub fn open_first(
        &mut self,
        indexes: std::ops::Range<usize>,
        kind: ValueKind,
    ) -> CommandResult<Option<(usize, Collection)>> {
        for index in indexes {
            if let Some(found) = self.open_at(index, kind)? {
                return Ok(Some((index, found)));
            }
        }
        Ok(None)
    }

    /// As [`open`](Self::open), or an empty collection.
    pub fn open_or_create(&mut self, key: &Bytes, kind: ValueKind) -> CommandResult<Collection> {
        let found = self.open(key, kind)?;
        Ok(found.unwrap_or_else(|| self.create(key, kind)))
    }

    /// An empty collection. Saving it replaces whatever is at the key.
    pub fn create(&self, key: &Bytes, kind: ValueKind) -> Collection {
        if !kind.may_be_packed() {
            let new = Collection::new(key.clone(), CollectionMeta::new(kind, self.fresh_version()));
            self.txn.begin_prefix(new.prefix.clone());
            return new;
        }
        let elements = PackedElements::new(kind, Bytes::new());
        Collection::of_packed(key.clone(), CollectionMeta::new(kind, NO_VERSION), elements)
    }

    /// A version that no collection at any key had: `latest_ms` never runs backwards in a range, and
    /// the seeds of commands of one millisecond differ in their low bits.
    pub fn fresh_version(&self) -> u64 {
        let low = self.context.seed & ((1 << DISTINCT_SEED_BITS) - 1);
        self.context.latest_ms << DISTINCT_SEED_BITS | low
    }

    /// Writes the key's metadata record if it has changed, or removes it if no elements are left.
    ///
    /// A new value or score of a spread element does not change this record.
    pub fn save(&mut self, collection: &Collection) {
        let Collection {
            key, meta, stored, ..
        } = collection;
        if meta.size == 0 {
            self.delete(key.clone());
        } else if let Some(elements) = &collection.packed {
            self.put(key.clone(), meta.packed_record(elements));
        } else if stored.as_ref() != Some(meta) || self.txn.has_written(key) {
            self.put(collection.key.clone(), collection.meta.record());
        }
    }

    /// [Saves](Self::save) a collection that the command has changed, and emits its event.
    pub fn save_and_notify(&mut self, collection: &Collection, event: &str) {
        self.save(collection);
        self.notify_changed(collection, event);
    }

    /// Deletes a collection whose elements the command has all removed, and emits its event. The elements become garbage.
    pub fn clear_and_notify(&mut self, mut collection: Collection, event: &str) {
        collection.meta.size = 0;
        self.save_and_notify(&collection, event);
    }

    /// Replaces whatever is at a key by a command's result, and emits its event. An empty result deletes the key instead.
    pub fn store_and_notify(&mut self, result: &Collection, event: &str) {
        if result.meta.size == 0 {
            self.delete_and_notify(result.key.clone());
        } else {
            let before = self.kind_before_overwrite(&result.key);
            self.save(result);
            self.notify_overwritten(&result.key, before);
            self.notify_changed(result, event);
        }
    }

    /// Emits an event in the class of a collection's type, and then `del` if no elements are left.
    pub fn notify_changed(&mut self, collection: &Collection, event: &str) {
        let class = match collection.meta.kind {
            ValueKind::Hash => EventClasses::HASH,
            ValueKind::List => EventClasses::LIST,
            ValueKind::Set => EventClasses::SET,
            ValueKind::SortedSet => EventClasses::SORTED_SET,
            other => unreachable!("{other:?} is no collection"),
        };
        self.notify_key(class, event, &collection.key);
        if collection.meta.size == 0 {
            self.notify_key(EventClasses::GENERIC, "del", &collection.key);
        }
    }
}

impl Collection {
    /// The collection at `key` with this metadata, whose elements are spread.
    pub fn new(key: Bytes, meta: CollectionMeta) -> Self {
        let prefix = keys::version_prefix(&key, meta.version);
        Collection {
            key,
            meta,
            stored: None,
            packed: None,
            prefix,
        }
    }

    fn of_packed(key: Bytes, meta: CollectionMeta, elements: PackedElements) -> Self {
        Collection {
            key,
            meta,
            stored: None,
            packed: Some(elements),
            prefix: Vec::new(),
        }
    }

    /// The collection in a record at `key`. `None` if it is not a collection, or not one that this version can read.
    pub fn parse(key: &Bytes, value: &ValueRecord<Bytes>) -> Option<Self> {
        let meta = CollectionMeta::parse(value)?;
        if value.is_packed() {
            let elements = PackedElements::new(meta.kind, CollectionMeta::elements(value));
            return Some(Collection::of_packed(key.clone(), meta, elements));
        }
        let stored = value.skip_marks().next().is_none().then(|| meta.clone());
        Some(Collection {
            stored,
            ..Collection::new(key.clone(), meta)
        })
    }

    /// The elements if they stand in the key's metadata record.
    pub fn packed(&self) -> Option<&PackedElements> {
        self.packed.as_ref()
    }

    /// The record that a packed collection would have with only these members; `None` if it is spread.
    pub fn record_of(&self, members: &[&[u8]]) -> Option<Bytes> {
        let all = self.packed.as_ref()?;
        let mut some = PackedElements::new(self.meta.kind, Bytes::new());
        let mut meta = self.meta.clone();
        meta.size = 0;
        for member in members {
            let put = all
                .value(member)
                .and_then(|value| some.put(ElementOrder::Arrival, member, &value));
            meta.size += u64::from(put == Some(true));
        }
        Some(meta.packed_record(&some))
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        self.meta.size as usize
    }

    /// The sub-key of these parts in a space, such as [`keys::MEMBERS`].
    pub fn sub_key(&self, space: u8, parts: &[&[u8]]) -> Vec<u8> {
        debug_assert!(self.packed.is_none(), "a packed collection has one record");
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut key = Vec::with_capacity(self.prefix.len() + 1 + length);
        key.extend_from_slice(&self.prefix);
        key.push(space);
        for part in parts {
            key.extend_from_slice(part);
        }
        key
    }

    /// The part of a key after the space. The key must be one of this collection.
    pub fn tail<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        &key[self.prefix.len() + 1..]
    }

    /// The key of a member's or field's record.
    pub fn member_key(&self, member: &[u8]) -> Vec<u8> {
        let hash = keys::member_hash(member).to_be_bytes();
        self.sub_key(keys::MEMBERS, &[&hash[2..], member])
    }

    /// The value of a member or field.
    pub fn member(&self, view: &dyn View, member: &[u8]) -> Option<Bytes> {
        match &self.packed {
            Some(elements) => elements.value(member),
            None => view.get(&self.member_key(member)),
        }
    }

    /// Visits members or fields with their values. Of a packed collection it visits all, in the order in which
    /// they are stored; of a spread one those whose hash is at least `from`, in the order of their hashes.
    pub fn members(&self, view: &dyn View, from: u64, visit: MemberVisitor<'_>) {
        if let Some(elements) = &self.packed {
            let mut elements = elements.elements();
            let _ = elements.try_for_each(|element| visit(0, element.member, element.value));
            return;
        }
        let start = self.sub_key(keys::MEMBERS, &[&from.to_be_bytes()[2..]]);
        let end = self.sub_key(keys::MEMBERS + 1, &[]);
        view.scan(&start, &end, &mut |key, value| {
            let (hash, member) = self.tail(key).split_at(6);
            let hash = hash.iter().fold(0, |sum, &byte| sum << 8 | u64::from(byte));
            visit(hash, member, value)
        });
    }

    /// Says that the evaluation will visit so many elements, see [`Txn::foresee`](rangekv_model::eval::Txn::foresee).
    pub fn foresee(&self, call: &CommandCall, elements: usize) {
        if self.packed.is_none() {
            call.txn.foresee(elements);
        }
    }

    /// All members or fields with their values.
    pub fn all_members(&self, view: &dyn View) -> Vec<(Bytes, Bytes)> {
        let mut all = Vec::with_capacity(self.len().min(1 << 16));
        self.members(view, 0, &mut |_, member, value| {
            all.push(copied(member, value));
            ControlFlow::Continue(())
        });
        all
    }

    /// Sets a member or field; returns whether it is new. Updates the size, but does not write the key's metadata record.
    pub fn put_member(&mut self, call: &mut CommandCall, member: &[u8], value: &[u8]) -> bool {
        if let Some(new) = self.put_packed(call, member, value) {
            return new;
        }
        let key = self.member_key(member);
        let new = call.txn.get(&key).is_none();
        if new || self.meta.kind != ValueKind::Set {
            call.txn.put(key, Bytes::copy_from_slice(value));
        }
        self.meta.size += u64::from(new);
        new
    }

    /// Sets an element of a packed collection; returns whether it is new. `None` if the collection is spread,
    /// or becomes spread now because there was no room: then the caller has to write a record for the element.
    pub fn put_packed(
        &mut self,
        call: &mut CommandCall,
        member: &[u8],
        value: &[u8],
    ) -> Option<bool> {
        self.pack(call);
        let order = self.order(member);
        let elements = self.packed.as_mut()?;
        // In a full collection, only an existing element can get another value.
        let fits = self.meta.size < packed::ENTRIES_MAX as u64 || elements.value(member).is_some();
        let put = fits.then(|| elements.put(order, member, value)).flatten();
        match put {
            Some(new) => self.meta.size += u64::from(new),
            None => self.spread(call),
        }
        put
    }

    fn order(&self, member: &[u8]) -> ElementOrder {
        match (self.meta.kind, self.meta.encoding) {
            (ValueKind::SortedSet, _) => ElementOrder::Scores,
            (ValueKind::Set, ObjectEncoding::Integers) if parse_int(member).is_some() => {
                ElementOrder::Integers
            }
            _ => ElementOrder::Arrival,
        }
    }

    /// Packs a spread collection if that is allowed and the elements fit. This writes nothing: the
    /// old records become garbage when the collection is saved.
    pub fn pack(&mut self, call: &CommandCall) {
        if self.packed.is_some()
            || !self.meta.kind.may_be_packed()
            || self.meta.next_expiry_ms.is_some()
        {
            return;
        }
        if self.meta.size > PACKED_AGAIN_MAX {
            self.meta.long = false;
            return;
        }
        if self.meta.long {
            return;
        }
        let mut elements = PackedElements::new(self.meta.kind, Bytes::new());
        let mut fits = true;
        self.members(&*call.txn, 0, &mut |_, member, value| {
            fits = elements.put(self.order(member), member, value).is_some();
            continue_if(fits)
        });
        if fits {
            (self.meta.version, self.meta.salt) = (NO_VERSION, NO_VERSION);
            self.meta.height = 0;
            (self.packed, self.prefix) = (Some(elements), Vec::new());
        } else {
            self.meta.long = true;
        }
    }

    /// Gives each element a record of its own, even if there is room in the key's metadata record.
    pub fn use_records(&mut self, call: &mut CommandCall) {
        if self.packed.is_some() {
            self.spread(call);
            // It may be packed again when nothing speaks against it.
            self.meta.long = false;
        }
    }

    /// Writes packed elements as records of their own.
    fn spread(&mut self, call: &mut CommandCall) {
        let Some(elements) = self.packed.take() else {
            return;
        };
        self.meta.long = self.meta.size <= PACKED_AGAIN_MAX;
        self.meta.version = call.fresh_version();
        self.meta.salt = self.meta.version;
        self.meta.size = 0;
        self.prefix = keys::version_prefix(&self.key, self.meta.version);
        call.txn.begin_prefix(self.prefix.clone());
        for element in elements.elements() {
            let value = Bytes::copy_from_slice(element.value);
            if self.meta.kind == ValueKind::SortedSet {
                zset::insert(call, self, element.member, zset::score_from(&value));
            } else {
                call.txn.put(self.member_key(element.member), value);
                self.meta.size += 1;
            }
        }
    }

    /// Removes a member or field; returns whether it existed.
    pub fn remove_member(&mut self, call: &mut CommandCall, member: &[u8]) -> bool {
        if let Some(elements) = &mut self.packed {
            let found = elements.remove(member);
            self.meta.size -= u64::from(found);
            return found;
        }
        let key = self.member_key(member);
        let found = call.txn.get(&key).is_some();
        if found {
            call.txn.delete(key);
            self.meta.size -= 1;
            hash_expiry::forget(call, self, member);
        }
        found
    }

    /// If `large`, notes that Redis would no longer store the collection as a `listpack`.
    pub fn grow_if(&mut self, large: bool) {
        if large {
            self.meta.encoding = ObjectEncoding::Large;
        }
    }

    /// The first possible key after its live records.
    pub fn live_end(&self) -> Bytes {
        match self.meta.kind {
            ValueKind::List => match self.meta.last.checked_add(1) {
                Some(after) => self.sub_key(keys::POSITIONS, &[&position_bytes(after)]),
                None => self.sub_key(keys::POSITIONS + 1, &[]),
            },
            _ => keys::version_prefix(&self.key, self.meta.version + 1),
        }
        .into()
    }

    /// Whether a record of this version is an element, and not garbage that a trim left behind.
    pub fn is_live(&self, key: &[u8]) -> bool {
        if self.meta.kind != ValueKind::List {
            return true;
        }
        let first = self.sub_key(keys::POSITIONS, &[&position_bytes(self.meta.first)]);
        key >= &first[..] && key < &self.live_end()[..]
    }

    /// Visits its element records, without garbage. `visit` gets what follows the version.
    pub fn records(&self, view: &dyn View, visit: Visitor<'_>) {
        if self.packed.is_none() {
            view.scan(&self.prefix, &self.live_end(), &mut |key, record| {
                continue_if(
                    !self.is_live(key) || visit(&key[self.prefix.len()..], record).is_continue(),
                )
            });
        }
    }

    /// Writes all its records again under another key, with a version that is new there.
    pub fn copy_to(mut self, call: &mut CommandCall, key: &Bytes) {
        self.pack(call);
        if self.packed.is_some() {
            self.key = key.clone();
            return call.save(&self);
        }
        let mut meta = self.meta.clone();
        meta.version = call.fresh_version();
        let copy = Collection::new(key.clone(), meta);
        let mut records = Vec::with_capacity(self.len().min(1 << 16));
        self.records(&*call.txn, &mut |sub_key, record| {
            let to = [&copy.prefix, sub_key].concat();
            records.push((to, Bytes::copy_from_slice(record)));
            ControlFlow::Continue(())
        });
        for (key, record) in records {
            call.txn.put(key, record);
        }
        call.save(&copy);
    }
}

/// A member or field with its value, as they outlive a scan.
pub(crate) fn copied(member: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    let copy = Bytes::copy_from_slice;
    (copy(member), copy(value))
}

/// Eight bytes that sort as positions of list elements do.
pub(crate) fn position_bytes(position: i64) -> [u8; 8] {
    (position as u64 ^ 1 << 63).to_be_bytes()
}

/// The position of these [`position_bytes`].
pub(crate) fn position_of(bytes: [u8; 8]) -> i64 {
    (u64::from_be_bytes(bytes) ^ 1 << 63) as i64
}

#[cfg(test)]
mod tests {
    use super::super::keys;
    use crate::harness::Keyspace;
    use crate::layout::keys::Database;
    use crate::random::Random;
    use bytes::Bytes;

    /// The text of a reply's bulk strings.
    fn bulks(reply: &str) -> Vec<&str> {
        let words: Vec<&str> = reply.split(' ').collect();
        let is_length = |word: &&str| word.starts_with('$');
        let after = words.windows(2).filter(|two| is_length(&two[0]));
        after.map(|two| two[1]).collect()
    }

    /// The versions of a key's elements.
    fn record_versions(keyspace: &Keyspace, key: &str) -> Vec<u64> {
        let prefix = keys::record_key(Database::new(0), key.as_bytes());
        let records = keyspace.records.keys().filter(|k| k.starts_with(&prefix));
        let mut versions: Vec<u64> = records.filter_map(|k| keys::element_version(k)).collect();
        versions.dedup();
        versions
    }

    /// The order is that of Redis 7.2 for a `listpack` or `intset`.
    #[test]
    fn small_collections_keep_their_order() {
        let mut keyspace = Keyspace::new();
        for (line, then, expected) in [
            ("HSET h name n age 5 city c", "HKEYS h", "name age city"),
            (
                "HSET h age 6 zip z",
                "HGETALL h",
                "name n age 6 city c zip z",
            ),
            ("HINCRBY h age 1", "HVALS h", "n 7 c z"),
            ("HDEL h name", "HSCAN h 0 COUNT 1", "0 age 7 city c zip z"),
            ("HSET h name n", "HRANDFIELD h 9", "age city zip name"),
            ("SADD s z b a", "SMEMBERS s", "z b a"),
            ("SADD s b c", "SSCAN s 0", "0 z b a c"),
            ("SREM s z", "SRANDMEMBER s 5", "b a c"),
            ("SADD i 10 9 -1 100", "SMEMBERS i", "-1 9 10 100"),
            ("SADD i x 5", "SMEMBERS i", "-1 9 10 100 x 5"),
            ("SADD j 30 5 9", "SUNION j j", "5 9 30"),
            ("SUNIONSTORE u s j", "SMEMBERS u", "b a c 5 9 30"),
            ("SADD v c a", "SINTER s v", "c a"),
            ("SORT s BY nosort", "SORT s BY nosort", "b a c"),
            ("ZADD z 2 b 1 c 2 a", "ZSCAN z 0", "0 c 1 a 2 b 2"),
            ("COPY h g", "HKEYS g", "age city zip name"),
        ] {
            keyspace.run(line);
            assert_eq!(
                bulks(&keyspace.run(then)).join(" "),
                expected,
                "{line}, {then}"
            );
        }
    }

    #[test]
    fn small_collections_are_one_record_and_large_ones_many() {
        for (add, kind) in [("HSET k", 0), ("SADD k", 1), ("ZADD k", 2)] {
            let element = |n: usize| match kind {
                0 => format!("field:{n} value"),
                1 => format!("member:{n}"),
                _ => format!("{n} member:{n}"),
            };
            let mut keyspace = Keyspace::new();
            keyspace.run(&format!("{add} {}", element(0)));
            keyspace.run("PEXPIRE k 1000");
            assert_eq!(keyspace.records.len(), 1);
            let mut size = 1;
            while keyspace.records.len() == 1 {
                keyspace.run(&format!("{add} {}", element(size)));
                if keyspace.records.len() == 1 {
                    assert_eq!((keyspace.reads, keyspace.writes), (1, 1));
                }
                size += 1;
            }
            assert!((100..600).contains(&size), "{add}: {size}");
            assert_eq!(record_versions(&keyspace, "k").len(), 1);
            assert_eq!(keyspace.run("PTTL k"), ":1000 ", "{add}");
            assert_eq!(keyspace.run("OBJECT REFCOUNT k"), ":1 ");
            keyspace.now_ms += 1000;
            assert_eq!(keyspace.run("EXISTS k"), ":0 ");
            // Records left behind belong to no collection.
            keyspace.run(&format!("{add} {}", element(7)));
            let card = ["HLEN k", "SCARD k", "ZCARD k"][kind];
            assert_eq!(keyspace.run(card), ":1 ");
        }
    }

    /// A scan finds an element that exists all the time, whatever form the collection takes meanwhile.
    #[test]
    fn a_scan_misses_nothing_when_the_form_changes() {
        for (add, remove, scan) in [
            ("HSET k v", "HDEL k", "HSCAN k"),
            ("SADD k", "SREM k", "SSCAN k"),
            ("ZADD k 1", "ZREM k", "ZSCAN k"),
        ] {
            let mut keyspace = Keyspace::new();
            let mut random = Random::new(3);
            let put = |keyspace: &mut Keyspace, member: &str| match add {
                "HSET k v" => keyspace.run(&format!("HSET k {member} v")),
                _ => keyspace.run(&format!("{add} {member}")),
            };
            (0..20).for_each(|n| drop(put(&mut keyspace, &format!("stays{n}"))));
            let mut forms = [0, 0];
            for round in 0..30 {
                let mut found = Vec::new();
                let mut cursor = "0".to_owned();
                loop {
                    let reply = keyspace.run(&format!("{scan} {cursor} COUNT 7"));
                    let mut words = bulks(&reply).into_iter().map(str::to_owned);
                    cursor = words.next().unwrap();
                    // A floating-point number can hold it exactly.
                    assert!(cursor.parse::<u64>().unwrap() < 1 << 53, "{cursor}");
                    found.extend(words);
                    if cursor == "0" {
                        break;
                    }
                    // The collection grows beyond its bound and shrinks again in the middle of scans.
                    let grows = random.below(2) == 0;
                    for n in 0..600 {
                        if grows {
                            put(&mut keyspace, &format!("m{n}"))
                        } else {
                            keyspace.run(&format!("{remove} m{n}"))
                        };
                    }
                    keyspace.run(&format!("{remove} other"));
                    put(&mut keyspace, "other");
                    forms[usize::from(record_count(&keyspace) > 1)] += 1;
                }
                for n in 0..20 {
                    let stays = format!("stays{n}");
                    assert!(found.contains(&stays), "{scan}, round {round}: {stays}");
                }
                (0..600).for_each(|n| drop(put(&mut keyspace, &format!("m{n}"))));
            }
            assert!(forms[0] > 5 && forms[1] > 5, "{forms:?}");
        }
    }

    /// 1 if the elements of `k` stand in its metadata record.
    fn record_count(keyspace: &Keyspace) -> usize {
        let record = &keyspace.records[&keys::record_key(Database::new(0), b"k")];
        if super::ValueRecord::parse(record).is_packed() {
            1
        } else {
            2
        }
    }

    #[test]
    fn small_spread_collections_are_packed_when_they_change() {
        for (line, ask) in [
            ("HSET k f3 v", "HLEN k"),
            ("SADD k f3", "SCARD k"),
            ("ZADD k 3 f3", "ZCARD k"),
        ] {
            let mut keyspace = Keyspace::new();
            let first = match line.as_bytes()[0] {
                b'H' => "HSET k f1 v f2 v",
                b'S' => "SADD k f1 f2",
                _ => "ZADD k 1 f1 2 f2",
            };
            keyspace.run(first);
            keyspace.spread("k", false);
            assert_eq!(record_count(&keyspace), 2, "{first}");
            assert_eq!(keyspace.run(ask), ":2 ");
            assert_eq!(keyspace.run(line), ":1 ");
            assert_eq!((record_count(&keyspace), keyspace.writes), (1, 1), "{line}");
            assert_eq!(keyspace.run(ask), ":3 ");
        }
    }

    #[test]
    fn few_but_long_elements_are_not_read_again_and_again() {
        let mut keyspace = Keyspace::new();
        let long = "x".repeat(3000);
        keyspace.run(&format!("HSET k a {long} b {long} c {long}"));
        assert_eq!(record_count(&keyspace), 2);
        keyspace.run("HSET k d v");
        // The metadata, and the field.
        assert_eq!((keyspace.reads, keyspace.writes), (2, 2));
        assert_eq!(keyspace.run("HLEN k"), ":4 ");
    }

    /// Both forms give the same answers to random commands, even if collections change their form.
    #[test]
    fn both_forms_answer_the_same() {
        let mut random = Random::new(11);
        for round in 0..40 {
            let (mut old, mut new) = (Keyspace::new(), Keyspace::new());
            for step in 0..250 {
                for key in ["h", "s0", "s1", "z0", "z1"] {
                    old.spread(key, true);
                    if round % 2 == 1 && step <= 100 {
                        new.spread(key, step < 100);
                    }
                }
                let line = command(&mut random, step / 50 % 2 == 0);
                let (expected, found) = (old.run(&line), new.run(&line));
                let sorted = |reply: &str| {
                    let mut words: Vec<String> = reply.split(' ').map(str::to_owned).collect();
                    words.sort();
                    words
                };
                assert_eq!(sorted(&found), sorted(&expected), "round {round}: {line}");
                if line.starts_with('Z') {
                    assert_eq!(found, expected, "round {round}: {line}");
                }
            }
        }
    }

    /// A command on a hash, set or sorted set, which tends to grow or to shrink.
    fn command(random: &mut Random, grows: bool) -> String {
        let member = format!("m{}", random.below(300));
        let (a, b) = (random.below(40), random.below(40));
        let many = |random: &mut Random, each: &dyn Fn(usize) -> String| -> String {
            let most = if random.below(4) == 0 { 150 } else { 5 };
            let count = 1 + random.below(most);
            let words: Vec<String> = (0..count).map(|_| each(random.below(300))).collect();
            words.join(" ")
        };
        if random.below(2) == 0 {
            let members = many(random, &|n| format!("m{n}"));
            return match (random.below(3), grows) {
                (0, true) => format!("HSET h {}", many(random, &|n| format!("m{n} {}", n * a))),
                (1, true) => format!("SADD s{} {members}", a % 2),
                (2, true) => format!(
                    "ZADD z{} {}",
                    a % 2,
                    many(random, &|n| format!("{} m{n}", n % 40))
                ),
                (0, false) => format!("HDEL h {members}"),
                (1, false) => format!("SREM s{} {members}", a % 2),
                _ => format!("ZREM z{} {members}", a % 2),
            };
        }
        let (key, other) = (a % 2, b % 2);
        match random.below(30) {
            0 => format!("HGET h {member}"),
            1 => format!("HINCRBY h {member} {a}"),
            2 => "HGETALL h".to_owned(),
            3 => format!("HSETNX h {member} {a}"),
            4 => format!("SISMEMBER s{key} {member}"),
            5 => format!("SMEMBERS s{key}"),
            6 => format!("SMOVE s{key} s{other} {member}"),
            7 => "SINTERSTORE s1 s0 s1".to_owned(),
            8 => "SUNIONSTORE s0 s0 s1".to_owned(),
            9 => "SDIFF s0 s1".to_owned(),
            10 => format!("ZSCORE z{key} {member}"),
            11 => format!("ZINCRBY z{key} {a} {member}"),
            12 => format!("ZRANK z{key} {member}"),
            13 => format!("ZREVRANK z{key} {member}"),
            14 => format!("ZRANGE z{key} {a} {b} WITHSCORES"),
            15 => format!("ZREVRANGE z{key} {a} {b}"),
            16 => format!("ZRANGEBYSCORE z{key} ({a} {} LIMIT {b} 5", a + b),
            17 => format!("ZREVRANGEBYSCORE z{key} {} {a} LIMIT 2 5", a + b),
            18 => format!("ZCOUNT z{key} {a} ({}", a + b),
            19 => format!("ZREMRANGEBYSCORE z{key} {a} {}", a + 2),
            20 => format!("ZREMRANGEBYRANK z{key} {a} {}", a + 5),
            21 => format!("ZPOPMIN z{key} {a}"),
            22 => format!("ZPOPMAX z{key}"),
            23 => "ZUNIONSTORE z0 2 z0 z1 WEIGHTS 1 0.5".to_owned(),
            24 => format!("ZRANGESTORE z{key} z0 0 {}", 10 * b),
            25 => format!("COPY z{key} z{other} REPLACE"),
            26 => format!("RENAME s{key} s{other}"),
            27 => "COPY h g REPLACE".to_owned(),
            28 => "HVALS g".to_owned(),
            _ => format!("SORT s{key} ALPHA LIMIT {a} 5 GET # GET h->x"),
        }
    }

    #[test]
    fn patterns_of_a_sort_fetch_fields_and_not_hashes() {
        let mut keyspace = Keyspace::new();
        keyspace.run(&format!("HSET h1 w 5 x {}", "x".repeat(3000)));
        let args = ["\0NAMED", "h1", "+w", "h1", "+none", "h1", "-", "h2", "+w"];
        let reply = keyspace.run_args(&args.map(Bytes::from));
        assert!(reply.len() < 100, "{reply:?}");
        assert!(
            reply.ends_with(b"\x12\x02\0\x01\x01w\x015\r\n"),
            "{reply:?}"
        );
    }
}
