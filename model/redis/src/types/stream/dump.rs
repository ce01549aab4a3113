//! Streams in Redis's format, for `DUMP` and `RESTORE`.
//!
//! ```text
//! number of nodes | (first id, 16 bytes | listpack) × number
//! length | last id | first id | greatest deleted id | entries added | number of groups | group × number
//! group       name | last delivered id | entries read | number pending | (id, 16 | delivered, 8 | deliveries) × number
//!             | number of consumers | consumer × number
//! consumer    name | seen, 8 | active, 8 | number pending | (id, 16) × number
//! ```
//!
//! Redis 5.0 has no first id, greatest deleted id, entries added and entries read. Redis 7.0 has no time `active`. Later
//! versions add [producers](super::producers) and [released entries](super::nack):
//!
//! ```text
//! 8.6, after the groups    IDMP-DURATION | IDMP-MAXSIZE | number of producers | producer × number | two counters
//!      producer            name | number | (idempotent id | id) × number
//! 8.8, after each group    number of entries that XNACK has released | (id, 16) × number
//! ```
//!
//! The `listpack` of a node has the fields of its first entry once:
//!
//! ```text
//! entries | deleted entries | number of fields | field × number | 0
//! (flags | milliseconds and sequence number since the first id | fields and values | number of elements) × entries
//! ```
//!
//! If an entry has the same fields as the first one, only its values are there.

use super::group::{ConsumerGroup, PendingEntry, PendingOwner};
use super::id::ID_BYTES;
use super::nack::released;
use super::producers::RdbProducers;
use super::write::NODE_ENTRIES;
use super::{RedisStream, StreamId, entry_record, fields};
use crate::call::CommandCall;
use crate::continue_if;
use crate::number::parse_int;
use crate::rdb::digest::ValueDigest;
use crate::rdb::{
    BAD, ContentSink, Listpack, RdbDialect, RdbReader, RdbResult, RdbValue, RdbWriter,
};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::collections::{BTreeMap, BTreeSet};

/// Type bytes, by the version of Redis that first wrote them. Each has all that the one before it has.
pub(crate) const KIND_5_0: u8 = 15;
const KIND_7_0: u8 = 19;
pub(crate) const KIND_7_2: u8 = 21;
pub(crate) const KIND_8_6: u8 = 26;
pub(crate) const KIND_8_8: u8 = 27;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
/// What Redis writes for a number that is not known.
const UNKNOWN: u64 = u64::MAX;

// ---- Writing

/// Writes a stream.
pub(crate) fn dump(stream: &RedisStream, view: &dyn View, payload: &mut RdbWriter) {
    let groups = stream.all_groups(view);
    let kind = match (oldest_kind(stream, view, &groups), payload.dialect) {
        // Only statistics are lost.
        (..=KIND_7_2, RdbDialect::Redis6_2) => KIND_5_0,
        (KIND_7_2, RdbDialect::Redis7_0) => KIND_7_0,
        (kind, _) => kind,
    };
    payload.begin(kind);
    payload.length(stream.length.div_ceil(NODE_ENTRIES) as usize);
    let mut node = ListpackNode::default();
    stream.entries(view, StreamId::ALL, false, &mut |id, record| {
        node.add(id, &fields(record));
        if node.entries == NODE_ENTRIES {
            std::mem::take(&mut node).finish(payload);
        }
        continue_if(payload.goes_on())
    });
    if node.entries > 0 {
        node.finish(payload);
    }
    payload.number(stream.length);
    write_id(payload, stream.last);
    if kind >= KIND_7_0 {
        write_id(payload, stream.first);
        write_id(payload, stream.max_deleted);
        payload.number(stream.added);
    }
    payload.number(stream.groups);
    for group in groups {
        if !payload.goes_on() {
            break;
        }
        dump_group(payload, kind, view, &group);
    }
    if kind >= KIND_8_6 {
        RdbProducers::of(stream, view, payload.now_ms).write(payload);
    }
}

/// The oldest type that loses nothing of a stream.
fn oldest_kind(stream: &RedisStream, view: &dyn View, groups: &[ConsumerGroup]) -> u8 {
    let mut consumers = groups.iter().flat_map(|group| group.all_consumers(view));
    let is_whole = stream.added == stream.length && stream.max_deleted == StreamId::ZERO;
    if groups.iter().any(|group| group.released > 0) {
        KIND_8_8
    } else if stream.idempotence.is_used() {
        KIND_8_6
    } else if consumers.any(|(_, consumer)| consumer.active_ms != Some(consumer.seen_ms)) {
        KIND_7_2
    } else if groups.is_empty() && is_whole && stream.length > 0 {
        KIND_5_0
    } else {
        KIND_7_0
    }
}

fn write_id(payload: &mut RdbWriter, id: StreamId) {
    payload.number(id.ms).number(id.seq);
}

fn write_ids(payload: &mut RdbWriter, ids: Vec<StreamId>) {
    payload.length(ids.len());
    for id in ids {
        payload.raw(&id.to_bytes());
    }
}

fn dump_group(payload: &mut RdbWriter, kind: u8, view: &dyn View, group: &ConsumerGroup) {
    payload.text(&group.name);
    write_id(payload, group.last);
    if kind >= KIND_7_0 {
        payload.number(group.read.unwrap_or(UNKNOWN));
    }
    payload.number(group.pending);
    let mut owned: BTreeMap<Bytes, Vec<StreamId>> = BTreeMap::new();
    group.pending_from(view, StreamId::ALL, false, &mut |id, pending| {
        payload.raw(&id.to_bytes());
        payload.raw(&pending.delivered_ms.to_le_bytes());
        payload.number(pending.deliveries);
        if let PendingOwner::Consumer(name) = pending.owner {
            owned.entry(name).or_default().push(id);
        }
        continue_if(payload.goes_on())
    });
    let consumers = group.all_consumers(view);
    payload.length(consumers.len());
    for (name, consumer) in consumers {
        payload.text(&name).raw(&consumer.seen_ms.to_le_bytes());
        if kind >= KIND_7_2 {
            payload.raw(&consumer.active_ms.unwrap_or(UNKNOWN).to_le_bytes());
        }
        write_ids(payload, owned.remove(&name).unwrap_or_default());
    }
    if kind >= KIND_8_8 {
        write_ids(payload, released(view, group));
    }
}

/// A node that is being written.
#[derive(Default)]
struct ListpackNode {
    first: StreamId,
    /// The fields of the first entry.
    fields: Vec<Vec<u8>>,
    entries: u64,
    elements: Listpack,
}

impl ListpackNode {
    fn add(&mut self, id: StreamId, fields: &[&[u8]]) {
        let names = fields.iter().step_by(2);
        if self.entries == 0 {
            self.first = id;
            self.fields = names.clone().map(|name| name.to_vec()).collect();
        }
        let is_same = names.eq(self.fields.iter());
        let before = self.elements.count();
        self.elements.number(if is_same { SAME_FIELDS } else { 0 });
        for (own, first) in [(id.ms, self.first.ms), (id.seq, self.first.seq)] {
            self.elements.number(own.wrapping_sub(first) as i64);
        }
        if is_same {
            let values = fields.iter().skip(1).step_by(2);
            values.for_each(|value| self.elements.text(value));
        } else {
            self.elements.number(fields.len() as i64 / 2);
            fields.iter().for_each(|text| self.elements.text(text));
        }
        let elements = self.elements.count() - before;
        self.elements.number(elements as i64);
        self.entries += 1;
    }

    fn finish(self, payload: &mut RdbWriter) {
        let mut all = Listpack::default();
        all.number(self.entries as i64);
        all.number(0);
        all.number(self.fields.len() as i64);
        self.fields.iter().for_each(|field| all.text(field));
        all.number(0);
        all.append(self.elements);
        payload.text(&self.first.to_bytes()).text(&all.finish());
    }
}

// ---- Reading

/// A stream that was read, or a chunk of one. The ids of its entries ascend. Groups follow the entries, and
/// one with many pending entries is in several chunks.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct RdbStream {
    /// Each with its fields and values.
    entries: Vec<(StreamId, Vec<Bytes>)>,
    last: StreamId,
    max_deleted: StreamId,
    added: u64,
    groups: Vec<RdbConsumerGroup>,
    producers: RdbProducers,
    /// More chunks follow.
    is_partial: bool,
}

#[derive(Clone, PartialEq, Debug)]
struct RdbConsumerGroup {
    name: Bytes,
    last: StreamId,
    read: Option<u64>,
    consumers: Vec<RdbConsumer>,
    /// In the order of their release, each with its number of deliveries.
    released: Vec<(StreamId, u64)>,
    /// An earlier chunk has begun the group.
    is_continued: bool,
}

#[derive(Clone, PartialEq, Debug)]
struct RdbConsumer {
    name: Bytes,
    seen_ms: u64,
    active_ms: Option<u64>,
    /// When an entry was delivered, and how often.
    pending: Vec<(StreamId, u64, u64)>,
}

/// Reads the stream after the type byte `kind`.
pub(crate) fn read(kind: u8, reader: &mut RdbReader, emit: ContentSink<'_>) -> RdbResult<()> {
    let (mut saved, mut length) = (RdbStream::default(), 0);
    for _ in 0..reader.length()? {
        let first = id_of(&reader.text()?)?;
        let elements = reader.listpack()?;
        saved.add_node(first, &elements)?;
        if reader.ends_chunk() {
            length += saved.entries.len() as u64;
            emit(saved.take_chunk())?;
        }
    }
    length += saved.entries.len() as u64;
    if length != reader.number()? {
        return Err(BAD);
    }
    let top = saved.last;
    saved.last = read_id(reader)?;
    saved.added = length;
    if kind != KIND_5_0 {
        // The first id follows from the entries.
        read_id(reader)?;
        saved.max_deleted = read_id(reader)?;
        saved.added = reader.number()?;
    }
    if saved.last < top {
        return Err(BAD);
    }
    let mut names = BTreeSet::new();
    for _ in 0..reader.length()? {
        reader.note_element()?;
        let mut emit_with = |group| {
            saved.groups.push(group);
            emit(saved.take_chunk())
        };
        let group = read_group(kind, reader, &mut emit_with)?;
        names.insert(group.name.clone()).ok_or(BAD)?;
        saved.groups.push(group);
    }
    if kind >= KIND_8_6 {
        saved.producers = RdbProducers::read(reader)?;
    }
    emit(RdbValue::Stream(saved))
}

fn id_of(bytes: &[u8]) -> RdbResult<StreamId> {
    bytes.try_into().map(StreamId::of_bytes).map_err(|_| BAD)
}

fn read_id(reader: &mut RdbReader) -> RdbResult<StreamId> {
    Ok(StreamId {
        ms: reader.number()?,
        seq: reader.number()?,
    })
}

/// Elements of a node that are still to be read.
struct ListpackElements<'a>(std::slice::Iter<'a, Bytes>);

impl ListpackElements<'_> {
    fn text(&mut self) -> RdbResult<Bytes> {
        self.0.next().cloned().ok_or(BAD)
    }

    fn number(&mut self) -> RdbResult<i64> {
        parse_int(&self.text()?).ok_or(BAD)
    }

    fn texts(&mut self, count: i64) -> RdbResult<Vec<Bytes>> {
        let count = usize::try_from(count).ok();
        let count = count.filter(|count| *count <= self.0.len()).ok_or(BAD)?;
        Ok(self.0.by_ref().take(count).cloned().collect())
    }
}

impl RdbStream {
    /// Takes the entries and groups so far, as a chunk that others follow.
    fn take_chunk(&mut self) -> RdbValue {
        RdbValue::Stream(RdbStream {
            entries: std::mem::take(&mut self.entries),
            groups: std::mem::take(&mut self.groups),
            producers: RdbProducers::default(),
            is_partial: true,
            ..*self
        })
    }

    /// Adds the entries of a node.
    fn add_node(&mut self, first: StreamId, elements: &[Bytes]) -> RdbResult<()> {
        let mut items = ListpackElements(elements.iter());
        let (live, deleted, width) = (items.number()?, items.number()?, items.number()?);
        let names = items.texts(width)?;
        // The end of the fields.
        items.text()?;
        for _ in 0..live.checked_add(deleted).ok_or(BAD)? {
            let (flags, ms, seq) = (items.number()?, items.number()?, items.number()?);
            let id = StreamId {
                ms: first.ms.wrapping_add(ms as u64),
                seq: first.seq.wrapping_add(seq as u64),
            };
            let pairs: Vec<Bytes> = if flags & SAME_FIELDS != 0 {
                let pairs = names.iter().cloned().zip(items.texts(width)?);
                pairs.flat_map(|(name, value)| [name, value]).collect()
            } else {
                let count = items.number()?.checked_mul(2).ok_or(BAD)?;
                items.texts(count)?
            };
            // The number of elements, for reading backwards.
            items.text()?;
            if flags & DELETED != 0 {
                continue;
            }
            if id <= self.last || pairs.is_empty() {
                return Err(BAD);
            }
            self.last = id;
            self.entries.push((id, pairs));
        }
        Ok(())
    }

    /// Adds it to the digest of its stream.
    pub fn add_to(&self, digest: &mut ValueDigest) {
        for (id, pairs) in &self.entries {
            let head = [&id.to_bytes()[..], &(pairs.len() as u32).to_le_bytes()].concat();
            let pairs = pairs.iter().map(|it| &it[..]);
            digest.add_ordered([&head[..]].into_iter().chain(pairs));
        }
        if !self.is_partial {
            digest.add_unordered(&[&self.last.to_bytes()]);
        }
        for group in &self.groups {
            if !group.is_continued {
                digest.add_unordered(&[&group.name, &group.last.to_bytes()]);
            }
            for (id, _) in &group.released {
                digest.add_unordered(&[&group.name, &id.to_bytes()]);
            }
            for consumer in &group.consumers {
                for (id, ..) in &consumer.pending {
                    digest.add_unordered(&[&group.name, &consumer.name, &id.to_bytes()]);
                }
            }
        }
    }

    /// Adds it to a stream that has only the entries of earlier chunks, and saves that stream.
    pub fn store(self, call: &mut CommandCall, mut stream: RedisStream) -> RdbResult<()> {
        self.producers.store(call, &mut stream);
        if stream.length == 0 {
            stream.first = self.entries.first().map_or(StreamId::ZERO, |(id, _)| *id);
        }
        stream.length += self.entries.len() as u64;
        (stream.last, stream.max_deleted, stream.added) = (self.last, self.max_deleted, self.added);
        for (id, pairs) in &self.entries {
            call.txn.put(stream.entry_key(*id), entry_record(pairs));
        }
        for group in self.groups {
            stream.groups += u64::from(!group.is_continued);
            group.store(call, &stream)?;
        }
        call.save_stream(&stream);
        Ok(())
    }
}

/// Returns the last part of a group. `emit` takes the earlier ones, if chunks end within it. The list of pending entries comes before their
/// consumers, so it is held whole: 40 bytes for each.
fn read_group(
    kind: u8,
    reader: &mut RdbReader,
    emit: &mut dyn FnMut(RdbConsumerGroup) -> RdbResult<()>,
) -> RdbResult<RdbConsumerGroup> {
    let (name, last) = (reader.text()?, read_id(reader)?);
    let read = match kind {
        KIND_5_0 => None,
        _ => Some(reader.number()?).filter(|read| *read != UNKNOWN),
    };
    let mut pending = Vec::new();
    for _ in 0..reader.length()? {
        reader.note_element()?;
        reader.ends_chunk();
        let id = id_of(&reader.take(ID_BYTES)?)?;
        pending.push((id, Some((reader.time()?, reader.number()?))));
    }
    pending.sort_unstable_by_key(|(id, _)| *id);
    let mut take_pending = |reader: &mut RdbReader| -> RdbResult<_> {
        let id = id_of(&reader.take(ID_BYTES)?)?;
        let at = pending.binary_search_by_key(&id, |(id, _)| *id);
        let state = at.ok().and_then(|at| pending[at].1.take());
        let (delivered_ms, deliveries) = state.ok_or(BAD)?;
        Ok((id, delivered_ms, deliveries))
    };
    let part = |is_continued| RdbConsumerGroup {
        name: name.clone(),
        last,
        read,
        consumers: Vec::new(),
        released: Vec::new(),
        is_continued,
    };
    let (mut group, mut names) = (part(false), BTreeSet::new());
    for _ in 0..reader.length()? {
        reader.note_element()?;
        let (name, seen_ms) = (reader.text()?, reader.time()?);
        let active_ms = match kind {
            KIND_7_2.. => Some(reader.time()?).filter(|active| *active != UNKNOWN),
            _ => Some(seen_ms),
        };
        names.insert(name.clone()).ok_or(BAD)?;
        let consumer = |pending| RdbConsumer {
            name: name.clone(),
            seen_ms,
            active_ms,
            pending,
        };
        let mut own = Vec::new();
        for _ in 0..reader.length()? {
            own.push(take_pending(reader)?);
            if reader.ends_chunk() {
                group.consumers.push(consumer(std::mem::take(&mut own)));
                emit(std::mem::replace(&mut group, part(true)))?;
            }
        }
        group.consumers.push(consumer(own));
    }
    if kind >= KIND_8_8 {
        for _ in 0..reader.length()? {
            let (id, _, deliveries) = take_pending(reader)?;
            group.released.push((id, deliveries));
        }
    }
    // Each pending entry has a consumer, or is released.
    if pending.iter().any(|(_, state)| state.is_some()) {
        return Err(BAD);
    }
    Ok(group)
}

impl RdbConsumerGroup {
    /// A new group gets the number of the stream's groups.
    fn store(self, call: &mut CommandCall, stream: &RedisStream) -> RdbResult<()> {
        let mut group = if self.is_continued {
            stream.group(&*call.txn, &self.name).ok_or(BAD)?
        } else {
            ConsumerGroup::begin(call, stream, self.name, stream.groups, self.last, self.read)
        };
        for consumer in self.consumers {
            let name = consumer.name;
            group.add_consumer(&*call.txn, &name, consumer.seen_ms);
            if let Some(new) = group.consumer(&*call.txn, &name) {
                new.active_ms = consumer.active_ms;
            }
            for (id, delivered_ms, deliveries) in consumer.pending {
                let now = PendingEntry {
                    delivered_ms,
                    deliveries,
                    owner: PendingOwner::Consumer(name.clone()),
                };
                group.give(call, id, None, &now);
            }
        }
        for (id, deliveries) in self.released {
            group.release(call, id, None, deliveries);
        }
        group.save(call);
        Ok(())
    }
}
