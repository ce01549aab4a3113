//! Streams: a record for each entry, in the order of the ids.
//!
//! ```text
//! version, 8 bytes | length, 8 | entries ever added, 8 | groups, 8        the key's metadata record, after its header
//!                  | last id, 16 | greatest deleted id, 16 | first id, 16
//!                  | see producers/; nothing if the stream has never used them
//! 60 | id, 16 bytes                           number of fields and values | (length | bytes) × number       an entry
//! 61 | group                                                              see group.rs
//! 62 | number of a group, 8 | …                                           see group.rs
//! 63 | …                                                                  see producers/
//! ```
//!
//! Numbers in the key's metadata record, and ids, are big-endian; those in an entry are varints. The sub-keys follow the
//! version, as in other [collections](crate::layout::collection).
//!
//! | file | commands |
//! |---|---|
//! | [`mod@write`] | `XADD XDEL XTRIM XSETID` |
//! | [`read`] | `XLEN XRANGE XREVRANGE XREAD` |
//! | [`group`] | `XGROUP`, and how groups are stored |
//! | [`read_group`] | `XREADGROUP XACK` |
//! | [`pending`] | `XPENDING XCLAIM XAUTOCLAIM` |
//! | [`nack`] | `XNACK`, and `CLAIM` of `XREADGROUP` |
//! | [`producers`] | `XCFGSET XIDMPRECORD`, and `IDMP` of `XADD` |
//! | [`delete_refs`] | `XDELEX XACKDEL` |
//! | [`info`] | `XINFO` |
//! | [`dump`] | `DUMP` and `RESTORE` of streams |
//! | [`blocking_read`] | how `BLOCK` waits |
//! | [`replication_forms`] | forms of `XADD` and `XTRIM` that only a master sends |
//!
//! Invariants:
//! - A new entry has a greater id than all entries before it, so its record is new.
//! - No entry lies before the first id. What is there is garbage of a trim, for [`gc`](crate::internal::gc) to collect. So a
//!   queue whose entries are deleted in their order never steps over those that are gone.
//! - A stream may be empty. Then its first id is 0-0, and all records of entries are garbage.

pub mod blocking_read;
pub(crate) mod delete_refs;
pub(crate) mod dump;
pub(crate) mod group;
mod id;
pub(crate) mod info;
pub(crate) mod nack;
pub(crate) mod pending;
pub(crate) mod producers;
pub(crate) mod read;
pub(crate) mod read_group;
pub mod replication_forms;
#[cfg(test)]
mod tests;
pub(crate) mod write;

use super::data_type::GarbageVerdict;
use crate::call::CommandCall;
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::keys;
use crate::layout::value::{self, ValueKind, ValueRecord};
use crate::reply::ReplyWriter;
use bytes::Bytes;
pub(crate) use id::StreamId;
use producers::IdempotenceState;
use rangekv_model::eval::{View, Visitor};
use rangekv_proto::varint;
pub use read::reply_streams;
use std::ops::{ControlFlow, Range, RangeInclusive};

/// Called with the id of an entry and its record, until it breaks.
type EntryVisitor<'a> = &'a mut dyn FnMut(StreamId, &[u8]) -> ControlFlow<()>;

/// An opened stream. Changes take effect with [`CommandCall::save_stream`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct RedisStream {
    /// The record key.
    pub key: Bytes,
    pub expires_at_ms: Option<u64>,
    /// The version in its sub-keys.
    pub version: u64,
    /// Number of entries.
    pub length: u64,
    /// Number of entries that were ever added, unless `XSETID` has changed it.
    pub added: u64,
    /// Number of consumer groups.
    pub groups: u64,
    /// The greatest id so far.
    pub last: StreamId,
    /// The greatest id that `XDEL` has removed.
    pub max_deleted: StreamId,
    /// The id of the first entry; 0-0 if there is none.
    pub first: StreamId,
    pub idempotence: IdempotenceState,
}

impl CommandCall<'_, '_> {
    /// The stream at a record key, if there is one; an error if something else is there.
    pub fn stream(&mut self, key: &Bytes) -> Result<Option<RedisStream>, CommandError> {
        let Some(value) = self.read(key) else {
            return Ok(None);
        };
        let found = RedisStream::parse(key, &value);
        found.map(Some).ok_or(CommandError::WrongType)
    }

    /// As [`stream`](Self::stream), for the key at `index` of the arguments.
    pub fn stream_at(&mut self, index: usize) -> Result<Option<RedisStream>, CommandError> {
        self.stream(&self.key(index))
    }

    /// An empty stream, which is not saved yet.
    pub fn new_stream(&self, key: &Bytes) -> RedisStream {
        let stream = RedisStream {
            key: key.clone(),
            version: self.fresh_version(),
            ..RedisStream::default()
        };
        self.txn.begin_prefix(stream.prefix());
        stream
    }

    /// Writes the key's metadata record.
    pub fn save_stream(&mut self, stream: &RedisStream) {
        self.put(stream.key.clone(), stream.record());
    }
}

impl RedisStream {
    /// `None` if the value is not a stream, or not one that this version can read.
    pub fn parse<B: AsRef<[u8]>>(key: &Bytes, value: &ValueRecord<B>) -> Option<RedisStream> {
        if value.kind != ValueKind::Stream {
            return None;
        }
        let mut fields = group::GroupRecordReader(value.payload());
        Some(RedisStream {
            key: key.clone(),
            expires_at_ms: value.expires_at_ms,
            version: fields.number()?,
            length: fields.number()?,
            added: fields.number()?,
            groups: fields.number()?,
            last: fields.id()?,
            max_deleted: fields.id()?,
            first: fields.id()?,
            idempotence: IdempotenceState::parse(fields.0)?,
        })
    }

    /// The key's metadata record.
    pub fn record(&self) -> Bytes {
        let mut payload = Vec::with_capacity(4 * 8 + 3 * id::ID_BYTES);
        for number in [self.version, self.length, self.added, self.groups] {
            payload.extend_from_slice(&number.to_be_bytes());
        }
        for id in [self.last, self.max_deleted, self.first] {
            payload.extend_from_slice(&id.to_bytes());
        }
        self.idempotence.append_to(&mut payload);
        value::record(ValueKind::Stream, 0, self.expires_at_ms, &[&payload])
    }

    /// The beginning of all its sub-keys.
    pub fn prefix(&self) -> Vec<u8> {
        keys::version_prefix(&self.key, self.version)
    }

    fn sub_key(&self, space: u8, parts: &[&[u8]]) -> Vec<u8> {
        let mut key = self.prefix();
        key.push(space);
        for part in parts {
            key.extend_from_slice(part);
        }
        key
    }

    fn entry_key(&self, id: StreamId) -> Vec<u8> {
        self.sub_key(keys::ENTRIES, &[&id.to_bytes()])
    }

    /// The record of an entry.
    fn entry(&self, view: &dyn View, id: StreamId) -> Option<Bytes> {
        let exists = self.length > 0 && (self.first..=self.last).contains(&id);
        exists.then(|| view.get(&self.entry_key(id))).flatten()
    }

    /// Visits the entries from one id to another, both included.
    fn entries(
        &self,
        view: &dyn View,
        ids: RangeInclusive<StreamId>,
        reverse: bool,
        visit: EntryVisitor<'_>,
    ) {
        let (from, to) = (self.first.max(*ids.start()), self.last.min(*ids.end()));
        if self.length == 0 || from > to {
            return;
        }
        let (start, mut end) = (self.entry_key(from), self.entry_key(to));
        end.push(0);
        let visit = &mut |key: &[u8], record: &[u8]| match StreamId::at_end(key) {
            Some(id) => visit(id, record),
            None => ControlFlow::Continue(()),
        };
        view.scan_directed(&start, &end, reverse, visit);
    }

    /// The id of the first entry from `from` on; in reverse, of the last entry up to there.
    fn nearest(&self, view: &dyn View, from: StreamId, reverse: bool) -> Option<StreamId> {
        let mut found = None;
        let ids = if reverse {
            StreamId::ZERO..=from
        } else {
            from..=StreamId::MAX
        };
        self.entries(view, ids, reverse, &mut |id, _| {
            found = Some(id);
            ControlFlow::Break(())
        });
        found
    }

    /// Finds the first id anew after entries were deleted. It looks only at what lies behind the old one.
    fn settle_first(&mut self, view: &dyn View) {
        self.first = self.nearest(view, self.first, false).unwrap_or_default();
    }

    /// Visits all its records under sub-keys, without garbage. `visit` gets what follows the version.
    pub fn records(&self, view: &dyn View, visit: Visitor<'_>) {
        let prefix = self.prefix();
        let mut goes_on = true;
        self.entries(view, StreamId::ALL, false, &mut |id, record| {
            let sub_key = [&[keys::ENTRIES], &id.to_bytes()[..]].concat();
            let flow = visit(&sub_key, record);
            goes_on = flow.is_continue();
            flow
        });
        let (start, end) = (self.sub_key(keys::GROUPS, &[]), self.after());
        let mut live = Vec::new();
        if !goes_on {
            return;
        }
        view.scan(&start, &end, &mut |key, record| {
            if group::is_mark(&key[prefix.len()..]) {
                live = key.to_vec();
            }
            let is_live =
                key[prefix.len()] != keys::GROUP || key.starts_with(&live) && !live.is_empty();
            continue_if(!is_live || visit(&key[prefix.len()..], record).is_continue())
        });
    }

    /// Writes all its records again under another key, with a version that is new there.
    pub fn copy_to(self, call: &mut CommandCall, to: &Bytes) {
        let (key, version) = (to.clone(), call.fresh_version());
        let prefix = keys::version_prefix(to, version);
        let mut records = Vec::new();
        self.records(&*call.txn, &mut |sub_key, record| {
            records.push(([&prefix, sub_key].concat(), Bytes::copy_from_slice(record)));
            ControlFlow::Continue(())
        });
        call.txn.begin_prefix(prefix);
        for (key, record) in records {
            call.txn.put(key, record);
        }
        call.save_stream(&RedisStream {
            key,
            version,
            ..self
        });
    }

    /// Number of its records under sub-keys.
    pub fn count_records(&self, view: &dyn View) -> u64 {
        let of_groups = self.all_groups(view).into_iter().map(|group| {
            // A pending entry has two.
            let records = group.pending.saturating_mul(2);
            records.saturating_add(group.consumers).saturating_add(2)
        });
        let others = [self.length, self.count_producer_records(view)];
        of_groups.chain(others).fold(0, u64::saturating_add)
    }

    /// The first possible key after all its records.
    fn after(&self) -> Bytes {
        keys::version_prefix(&self.key, self.version + 1).into()
    }

    /// For garbage collection: whether one of its records is garbage, or else where the next record may be that could be garbage.
    pub fn judge(&self, key: &[u8]) -> GarbageVerdict {
        let sub_key = &key[self.key.len() + keys::VERSION_BYTES..];
        let id = StreamId::at_end(key).unwrap_or_default();
        match sub_key.first() {
            Some(&keys::ENTRIES) if self.length == 0 || id < self.first => GarbageVerdict::Garbage,
            Some(&(keys::ENTRIES | keys::GROUPS)) => {
                GarbageVerdict::LivesUntil(self.sub_key(keys::GROUP, &[]).into())
            }
            Some(&keys::GROUP) if group::is_mark(sub_key) => {
                let after = group::after(key);
                GarbageVerdict::LivesUntil(after.unwrap_or_else(|| self.after()))
            }
            // Its mark would have been met before it.
            Some(&keys::GROUP) => GarbageVerdict::Garbage,
            _ => GarbageVerdict::LivesUntil(self.after()),
        }
    }
}

/// The record of an entry with these fields and values.
fn entry_record(fields: &[Bytes]) -> Vec<u8> {
    let size = |field: &Bytes| varint::size(field.len() as u64) + field.len();
    let bytes: usize = fields.iter().map(size).sum();
    let mut record = Vec::with_capacity(varint::size(fields.len() as u64) + bytes);
    varint::put(&mut record, fields.len() as u64);
    for field in fields {
        varint::put(&mut record, field.len() as u64);
        record.extend_from_slice(field);
    }
    record
}

/// The fields and values in the record of an entry, in turn.
fn fields(record: &[u8]) -> Vec<&[u8]> {
    let mut rest = record;
    let number = |rest: &mut &[u8]| {
        let (number, size) = varint::get(rest).ok()?;
        *rest = &rest[size..];
        usize::try_from(number).ok()
    };
    let count = number(&mut rest).unwrap_or(0).min(record.len());
    let mut fields = Vec::with_capacity(count);
    for _ in 0..count {
        let field = number(&mut rest).and_then(|length| rest.split_at_checked(length));
        let Some((field, after)) = field else { break };
        fields.push(field);
        rest = after;
    }
    fields
}

/// Writes an entry: its id, and its fields with their values.
fn reply_entry(reply: &mut ReplyWriter, id: StreamId, record: &[u8]) {
    reply.array(2).id(id).bulks(fields(record));
}

/// The indexes of the keys among the arguments of an `XREAD` or `XREADGROUP`, which need not be right.
pub(crate) fn keys_of(args: &[Bytes]) -> Range<usize> {
    let at = read::keys_at(args);
    at.map_or(0..0, |at| at..at + (args.len() - at) / 2)
}

/// How long an `XREAD` or `XREADGROUP` waits for entries, in milliseconds; 0 = for ever. `None` if it does not.
pub(crate) fn waits_ms(args: &[Bytes]) -> Option<u64> {
    read::XreadArgs::parse(args).ok()?.block_ms
}

/// A `COUNT`, where 0 and negative numbers mean no limit.
fn limit_of(count: i64) -> u64 {
    match u64::try_from(count) {
        Ok(0) | Err(_) => u64::MAX,
        Ok(count) => count,
    }
}
