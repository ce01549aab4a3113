//! The payload of a log entry: the outcome of an evaluation, or an admin command.
//!
//! Layout: one kind byte, then
//! - data (0): the range's clock in ms, the number of writes, and per write a flag (0 delete, 1 put), the key, and, for
//!   a put, the value. Integers are varints. Then come the outcomes of named writes, see [`crate::replica`], `outcomes`;
//! - split (1): `AdminCommand.Split` in protobuf;
//! - merge (2): a `MergeEntry` in protobuf, except for its `Commit`;
//! - commit of a merge (3): `MergeEntry.Commit` in protobuf. It has a kind of its own, so that it is recognised before
//!   it is decoded;
//! - chunk (4) of the writes of one command: the clock, the chunk's number from 0, 1 if it is the last (otherwise 0),
//!   then as data, with the outcome in the last chunk; see [`crate::replica`], `large`;
//! - clear (5): the clock, the number of spans, per span its start and its end, then the outcome; see
//!   [`crate::replica`], `clear`;
//! - checksum (6): `AdminCommand.Checksum` in protobuf; see [`crate::checksum`].
//!
//! An empty payload is raft's own: a new leader's first entry. Membership changes travel as raft's configuration
//! entries, with `AdminCommand.ChangeReplicas` as their context.

use crate::codec::{CorruptBytes, get_byte, get_bytes, get_varint, put_bytes, put_varint};
use crate::config::Config;
use bytes::{Buf, Bytes};
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};
use rangekv_proto::internal as pb;
use std::collections::BTreeMap;

/// Keys and their new values; `None` deletes.
pub type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// Limits on the writes in one entry or record.
#[derive(Clone, Copy, Debug)]
pub struct WriteLimits {
    /// Number of writes.
    pub records_max: usize,
    /// Bytes of keys and values.
    pub bytes_max: usize,
}

impl WriteLimits {
    /// The configured limits.
    pub fn of(config: &Config) -> Self {
        WriteLimits {
            records_max: config.chunk_records_max,
            bytes_max: config.chunk_bytes_max,
        }
    }
}

/// A decoded entry payload.
#[derive(Debug, Clone, PartialEq)]
pub enum EntryPayload {
    /// Blind writes.
    Data {
        /// The range's clock after this entry, ms since the Unix epoch.
        clock_ms: u64,
        /// In key order.
        writes: Vec<(Bytes, Option<Bytes>)>,
        /// The outcomes of the named writes among them.
        outcomes: Bytes,
    },
    /// Removes all records of some spans.
    Clear {
        /// As in [`EntryPayload::Data`].
        clock_ms: u64,
        /// `[start, end)`; `end` is never empty.
        spans: Vec<(Bytes, Bytes)>,
        /// As in [`EntryPayload::Data`].
        outcomes: Bytes,
    },
    /// One chunk of a large write. All chunks take effect together.
    Chunk(WriteChunk),
    /// A split of the range.
    Split(pb::admin_command::Split),
    /// A step of a merge, except for the commit.
    Merge(pb::merge_entry::Step),
    /// The commit of a merge: absorb the right neighbour.
    MergeCommit(pb::merge_entry::Commit),
    /// Each replica pins its state, so that they can be compared.
    Checksum(pb::admin_command::Checksum),
}

/// One chunk of the writes of a command.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteChunk {
    /// As in [`EntryPayload::Data`].
    pub clock_ms: u64,
    /// Number of the chunk, from 0.
    pub number: u64,
    /// Whether this is the last chunk.
    pub is_last: bool,
    /// In key order.
    pub writes: Vec<(Bytes, Option<Bytes>)>,
    /// The outcome of the command, in the last chunk.
    pub outcomes: Bytes,
}

const DATA: u8 = 0;
const SPLIT: u8 = 1;
const MERGE: u8 = 2;
const MERGE_COMMIT: u8 = 3;
const CHUNK: u8 = 4;
const CLEAR: u8 = 5;
const CHECKSUM: u8 = 6;

/// Encodes the writes of commands, and the range's clock in ms since the Unix epoch. The caller will append up to `more`
/// bytes of outcomes.
pub fn encode_data(clock_ms: u64, writes: &Writes, more: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(size(writes) + 8 * writes.len() + 16 + more);
    out.push(DATA);
    put_varint(&mut out, clock_ms);
    put_writes(&mut out, writes.iter());
    out
}

/// Bytes of keys and values.
pub fn size<'a>(writes: impl IntoIterator<Item = (&'a Bytes, &'a Option<Bytes>)>) -> usize {
    let bytes =
        |(key, value): (&Bytes, &Option<Bytes>)| key.len() + value.as_ref().map_or(0, Bytes::len);
    writes.into_iter().map(bytes).sum()
}

/// Encodes the writes of a chunk.
pub fn encode_writes(writes: &[(&Bytes, &Option<Bytes>)]) -> Vec<u8> {
    let mut out = Vec::with_capacity(size(writes.iter().copied()) + 8 * writes.len() + 16);
    put_writes(&mut out, writes.iter().copied());
    out
}

/// Cuts writes into chunks, each encoded by [`encode_writes`]. A chunk ends once it has reached a limit.
pub fn encode_chunks(writes: &[(&Bytes, &Option<Bytes>)], limits: WriteLimits) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    let (mut from, mut bytes) = (0, 0);
    for (at, write) in writes.iter().enumerate() {
        bytes += size([*write]);
        let is_full = bytes >= limits.bytes_max || at + 1 - from >= limits.records_max;
        if is_full || at + 1 == writes.len() {
            chunks.push(encode_writes(&writes[from..=at]));
            (from, bytes) = (at + 1, 0);
        }
    }
    chunks
}

/// Encodes a chunk. `writes` are already encoded.
pub fn encode_chunk(clock_ms: u64, number: u64, is_last: bool, writes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(writes.len() + 16);
    out.push(CHUNK);
    put_varint(&mut out, clock_ms);
    put_varint(&mut out, number);
    out.push(u8::from(is_last));
    out.extend_from_slice(writes);
    out
}

/// Encodes the removal of all records of `spans`.
pub fn encode_clear(clock_ms: u64, spans: &[(Bytes, Bytes)]) -> Vec<u8> {
    let mut out = vec![CLEAR];
    put_varint(&mut out, clock_ms);
    put_varint(&mut out, spans.len() as u64);
    for (start, end) in spans {
        put_bytes(&mut out, start);
        put_bytes(&mut out, end);
    }
    out
}

fn get_spans(bytes: &mut Bytes) -> Result<Vec<(Bytes, Bytes)>, CorruptBytes> {
    let n = get_varint(bytes)?;
    if n > bytes.len() as u64 {
        return Err(CorruptBytes("entry: more spans than bytes"));
    }
    let spans = (0..n).map(|_| Ok((get_bytes(bytes)?, get_bytes(bytes)?)));
    let spans = spans.collect::<Result<Vec<_>, CorruptBytes>>()?;
    if spans.iter().any(|(start, end)| start >= end) {
        return Err(CorruptBytes("entry: a span without an inside"));
    }
    Ok(spans)
}

fn put_writes<'a>(
    out: &mut Vec<u8>,
    writes: impl ExactSizeIterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
) {
    put_varint(out, writes.len() as u64);
    for (key, value) in writes {
        out.push(u8::from(value.is_some()));
        put_bytes(out, key);
        if let Some(value) = value {
            put_bytes(out, value);
        }
    }
}

fn get_writes(bytes: &mut Bytes) -> Result<Vec<(Bytes, Option<Bytes>)>, CorruptBytes> {
    let n = get_varint(bytes)?;
    if n > bytes.len() as u64 {
        return Err(CorruptBytes("entry: more writes than bytes"));
    }
    let mut writes = Vec::with_capacity(n as usize);
    for _ in 0..n {
        let put = get_byte(bytes, "entry: ends early")? == 1;
        let key = get_bytes(bytes)?;
        let value = if put { Some(get_bytes(bytes)?) } else { None };
        writes.push((key, value));
    }
    Ok(writes)
}

/// The reverse of [`encode_writes`]. Keys and values share `bytes`.
pub fn decode_writes(mut bytes: Bytes) -> Result<Vec<(Bytes, Option<Bytes>)>, CorruptBytes> {
    get_writes(&mut bytes)
}

/// Encodes a split, which is an entry of its own.
pub fn encode_split(split: &pb::admin_command::Split) -> Vec<u8> {
    [vec![SPLIT], split.encode_to_vec()].concat()
}

/// Encodes an entry that asks for a checksum.
pub fn encode_checksum(wanted: &pb::admin_command::Checksum) -> Vec<u8> {
    [vec![CHECKSUM], wanted.encode_to_vec()].concat()
}

/// The *timeline hash* of a log after an entry of `term`. A change of members counts as an empty `payload`.
///
/// Index and term name an entry only while no disk goes back in time. The hash also tells apart two logs that have forked. It is 0
/// until a range's first checksum entry, which no replica of an older release sees. So all replicas have the same. A split passes it on.
pub fn timeline_hash_after(before: u64, term: u64, payload: &[u8]) -> u64 {
    if before == 0 && payload.first() != Some(&CHECKSUM) {
        return 0;
    }
    xxhash_rust::xxh3::xxh3_64_with_seed(payload, before ^ term).max(1)
}

/// Encodes a step of a merge.
pub fn encode_merge(step: pb::merge_entry::Step) -> Vec<u8> {
    if let pb::merge_entry::Step::Commit(commit) = &step {
        return [vec![MERGE_COMMIT], commit.encode_to_vec()].concat();
    }
    let entry = pb::MergeEntry { step: Some(step) };
    [vec![MERGE], entry.encode_to_vec()].concat()
}

/// Whether an entry is the commit of a merge. The absorbed range must have reached the index that the entry names
/// before it is applied.
pub fn is_merge_commit(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryNormal && entry.data.first() == Some(&MERGE_COMMIT)
}

/// Whether an entry writes data, or is empty.
pub fn is_plain(entry: &Entry) -> bool {
    let kind = entry.data.first();
    entry.get_entry_type() == EntryType::EntryNormal && kind.is_none_or(|kind| *kind == DATA)
}

/// The range's clock after an entry that writes data; `None` for other entries.
pub fn clock_ms(entry: &Entry) -> Option<u64> {
    let mut data = entry.data.clone();
    let writes = entry.get_entry_type() == EntryType::EntryNormal
        && matches!(data.first(), Some(&(DATA | CHUNK | CLEAR)));
    writes.then(|| data.advance(1))?;
    get_varint(&mut data).ok()
}

/// Decodes a payload that is not empty. Keys and values share `bytes`.
pub fn decode(mut bytes: Bytes) -> Result<EntryPayload, CorruptBytes> {
    match get_byte(&mut bytes, "entry: empty")? {
        DATA => Ok(EntryPayload::Data {
            clock_ms: get_varint(&mut bytes)?,
            writes: get_writes(&mut bytes)?,
            outcomes: bytes,
        }),
        CHUNK => Ok(EntryPayload::Chunk(WriteChunk {
            clock_ms: get_varint(&mut bytes)?,
            number: get_varint(&mut bytes)?,
            is_last: get_byte(&mut bytes, "entry: ends early")? == 1,
            writes: get_writes(&mut bytes)?,
            outcomes: bytes,
        })),
        CLEAR => Ok(EntryPayload::Clear {
            clock_ms: get_varint(&mut bytes)?,
            spans: get_spans(&mut bytes)?,
            outcomes: bytes,
        }),
        SPLIT => pb::admin_command::Split::decode(bytes)
            .map(EntryPayload::Split)
            .map_err(|_| CorruptBytes("entry: split")),
        MERGE => pb::MergeEntry::decode(bytes)
            .ok()
            .and_then(|e| e.step)
            .map(EntryPayload::Merge)
            .ok_or(CorruptBytes("entry: merge")),
        MERGE_COMMIT => pb::merge_entry::Commit::decode(bytes)
            .map(EntryPayload::MergeCommit)
            .map_err(|_| CorruptBytes("entry: commit of a merge")),
        CHECKSUM => pb::admin_command::Checksum::decode(bytes)
            .map(EntryPayload::Checksum)
            .map_err(|_| CorruptBytes("entry: checksum")),
        _ => Err(CorruptBytes("entry: unknown kind")),
    }
}
