//! Strings, in one record or in chunks.
//!
//! A large string is stored in chunks of [`CHUNK_BYTES`], so changing or reading a part costs as much as
//! the part. Its metadata record holds version and length:
//!
//! ```text
//! version, 8 bytes big-endian | length, 8 bytes big-endian [| 0A]    payload of the key's metadata record
//! version, 8 bytes | 50 | number, 4 bytes big-endian                 sub-key of a chunk
//! ```
//!
//! The byte `0A` marks chunks of [`BITMAP_CHUNK_BYTES`]. A string has them if a command on bits has cut it, since each such command logs a chunk.
//!
//! Chunk `n` holds the bytes from `n` chunks' length on. Bytes of a missing chunk, or beyond the end of
//! a short one, are zeros: parts that were never written take no space.
//!
//! A string that is written as a whole is cut into chunks if it is longer than [`WHOLE_BYTES_MAX`]. An
//! edited string is cut as soon as it is longer than one chunk, because it is likely to be edited again.
//! Strings in one record stay readable at any length, and the first edit cuts them.
//!
//! Invariants:
//! - A string in chunks has a version that its key never had before, so it cannot mistake garbage for its
//!   own chunks. Deleting or replacing it is one write; [`gc`](crate::internal::gc) collects the chunks.
//! - No chunk is empty, ends with a zero byte, or reaches beyond the string's length.
//! - A string never gets shorter under the same version. An edit keeps or extends its length; any other
//!   write replaces it.

use super::keys;
use super::value::{self, ValueKind, ValueRecord, RAW};
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::reply::{self, ReplyWriter};
use crate::WRITTEN_BYTES_MAX;
use bytes::Bytes;
use rangekv_model::eval::{Txn, View, BYTES_PER_STEP};
use rangekv_model::memory::make;
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Length of a chunk; part of the format.
pub const CHUNK_BYTES: usize = 8 << 10;

/// Length of a bitmap's chunk; part of the format. It divides [`CHUNK_BYTES`].
pub const BITMAP_CHUNK_BYTES: usize = 1 << BITMAP_MARK;
const BITMAP_MARK: u8 = 10;

/// The longest string that is written as one record when it is written as a whole.
pub const WHOLE_BYTES_MAX: usize = 64 << 10;

/// Bytes that the key of a chunk has beyond the record key.
pub(crate) const SUB_KEY_BYTES: usize = keys::VERSION_BYTES + 5;

static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// Called with an offset and the bytes there, until it breaks.
pub(crate) type ChunkVisitor<'a> = &'a mut dyn FnMut(u64, &[u8]) -> ControlFlow<()>;

/// The content of the metadata record of a string in chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LargeStringMeta {
    /// The version in the sub-keys of its chunks.
    pub version: u64,
    /// Length of the string in bytes.
    pub length: u64,
    /// [`CHUNK_BYTES`] or [`BITMAP_CHUNK_BYTES`].
    pub chunk_bytes: usize,
}

impl LargeStringMeta {
    /// A string with chunks of [`CHUNK_BYTES`].
    pub fn new(version: u64, length: u64) -> LargeStringMeta {
        LargeStringMeta {
            version,
            length,
            chunk_bytes: CHUNK_BYTES,
        }
    }

    /// `None` if the value is not a string in chunks.
    pub fn parse<B: AsRef<[u8]>>(value: &ValueRecord<B>) -> Option<LargeStringMeta> {
        if value.kind != ValueKind::LargeString {
            return None;
        }
        let (version, rest) = value.payload().split_first_chunk::<8>()?;
        let (length, rest) = rest.split_first_chunk::<8>()?;
        Some(LargeStringMeta {
            version: u64::from_be_bytes(*version),
            length: u64::from_be_bytes(*length),
            chunk_bytes: match rest {
                [] => CHUNK_BYTES,
                [BITMAP_MARK] => BITMAP_CHUNK_BYTES,
                _ => return None,
            },
        })
    }

    fn record(&self, expires_at_ms: Option<u64>) -> Bytes {
        let (version, length) = (self.version.to_be_bytes(), self.length.to_be_bytes());
        let mark = &[BITMAP_MARK][..usize::from(self.chunk_bytes != CHUNK_BYTES)];
        let parts = [&version[..], &length, mark];
        value::record(ValueKind::LargeString, 0, expires_at_ms, &parts)
    }

    /// The key of a chunk.
    fn chunk_key(&self, key: &[u8], number: u32) -> Vec<u8> {
        let mut chunk = Vec::with_capacity(key.len() + SUB_KEY_BYTES);
        chunk.extend_from_slice(key);
        chunk.extend_from_slice(&self.version.to_be_bytes());
        chunk.push(keys::CHUNKS);
        chunk.extend_from_slice(&number.to_be_bytes());
        chunk
    }

    /// The numbers of all chunks that may exist.
    fn numbers(&self) -> std::ops::Range<u32> {
        0..self.length.div_ceil(self.chunk_bytes as u64) as u32
    }
}

/// The chunk in which a byte lies.
fn number_of(offset: u64, chunk_bytes: usize) -> u32 {
    (offset / chunk_bytes as u64) as u32
}

/// Where a chunk begins.
fn start_of(number: u32, chunk_bytes: usize) -> u64 {
    u64::from(number) * chunk_bytes as u64
}

/// The length of a chunk without the zeros at its end.
pub(crate) fn trimmed(chunk: &[u8]) -> usize {
    let last = chunk.iter().rposition(|byte| *byte != 0);
    last.map_or(0, |at| at + 1)
}

/// The string at a key.
#[derive(Clone, Debug)]
pub(crate) struct StoredString<'k> {
    /// The record key.
    pub key: &'k Bytes,
    value: ValueRecord<Bytes>,
    /// Set if the string is in chunks.
    pub large: Option<LargeStringMeta>,
}

impl<'k> StoredString<'k> {
    /// `None` if the value is not a string.
    pub fn new(key: &'k Bytes, value: ValueRecord<Bytes>) -> Option<Self> {
        let large = match value.kind {
            ValueKind::String => None,
            _ => Some(LargeStringMeta::parse(&value)?),
        };
        Some(StoredString { key, value, large })
    }

    /// Length in bytes.
    pub fn len(&self) -> u64 {
        self.large
            .map_or(self.value.payload().len() as u64, |large| large.length)
    }

    /// When the key ceases to exist, milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.value.expires_at_ms
    }

    /// The key's metadata record, for changes that do not concern the string itself.
    pub fn into_value(self) -> ValueRecord<Bytes> {
        self.value
    }

    /// The string if it is in one record. A string in chunks is too long to be a number, for example.
    pub fn whole(&self) -> Option<&[u8]> {
        self.large.is_none().then(|| self.value.payload())
    }

    /// All bytes of the string.
    pub fn all(&self, txn: &Txn<'_>) -> Vec<u8> {
        make(self.len() as usize);
        let mut bytes = Vec::with_capacity(self.len() as usize);
        self.append_to(txn, 0, self.len(), &mut bytes);
        bytes
    }

    /// The string as a bulk string.
    pub fn reply(&self, call: &CommandCall) -> Bytes {
        match self.whole() {
            Some(bytes) => reply::bulk(bytes),
            None => self.reply_part(call, 0, self.len()),
        }
    }

    /// The bytes of `[from, to)`, which must lie within the string, as a bulk string.
    pub fn reply_part(&self, call: &CommandCall, from: u64, to: u64) -> Bytes {
        let length = (to - from) as usize;
        let mut reply = ReplyWriter::with_capacity(call.protocol, length + 32);
        reply.bulk_of(length, |out| self.append_to(&*call.txn, from, to, out));
        reply.finish()
    }

    /// Adds the string to a reply, as a bulk string.
    pub fn add_to<'r>(
        &self,
        reply: &'r mut ReplyWriter,
        call: &CommandCall,
    ) -> &'r mut ReplyWriter {
        let length = self.len();
        reply.bulk_of(length as usize, |out| {
            self.append_to(&*call.txn, 0, length, out)
        })
    }

    /// Appends the bytes of `[from, to)`, which must lie within the string.
    pub fn append_to(&self, txn: &Txn<'_>, from: u64, to: u64, out: &mut Vec<u8>) {
        let start = out.len();
        // Zeros that are stored nowhere take no read, but time to write.
        let fill = |out: &mut Vec<u8>, at: u64| {
            let length = start + (at - from) as usize;
            txn.spend((length.saturating_sub(out.len()) / BYTES_PER_STEP) as u64);
            out.resize(length, 0);
        };
        self.visit_stored(txn, from, to, &mut |at, bytes| {
            fill(out, at);
            out.extend_from_slice(bytes);
            ControlFlow::Continue(())
        });
        fill(out, to);
    }

    fn chunk_bytes(&self) -> usize {
        self.large.map_or(CHUNK_BYTES, |it| it.chunk_bytes)
    }

    /// Visits the bytes of `[from, to)` in order, in parts that begin at `from` or at a multiple of [`CHUNK_BYTES`], and reach at most to
    /// the next one. All bytes between the visited ones are zeros.
    pub fn visit(&self, view: &dyn View, from: u64, to: u64, each: ChunkVisitor<'_>) {
        if self.chunk_bytes() == CHUNK_BYTES {
            return self.visit_stored(view, from, to, each);
        }
        let (mut part_start, mut part) = (from, Vec::new());
        self.visit_stored(view, from, to, &mut |at, bytes| {
            let start = from.max(at - at % CHUNK_BYTES as u64);
            if start != part_start && !part.is_empty() {
                let flow = each(part_start, &part);
                part.clear();
                flow?;
            }
            part_start = start;
            part.resize((at - start) as usize, 0);
            part.extend_from_slice(bytes);
            ControlFlow::Continue(())
        });
        if !part.is_empty() {
            let _ = each(part_start, &part);
        }
    }

    /// As [`visit`](Self::visit), chunk by chunk.
    fn visit_stored(&self, view: &dyn View, from: u64, to: u64, each: ChunkVisitor<'_>) {
        let chunk_bytes = self.chunk_bytes();
        let to = to.min(self.len());
        if from >= to {
            return;
        }
        let mut clipped = |number, chunk: &[u8]| {
            let start = start_of(number, chunk_bytes);
            let first = from.saturating_sub(start) as usize;
            let end = ((to - start) as usize).min(chunk.len());
            if first < end {
                each(start + first as u64, &chunk[first..end])
            } else {
                ControlFlow::Continue(())
            }
        };
        let [first, last] = [from, to - 1].map(|it| number_of(it, chunk_bytes));
        let Some(large) = self.large else {
            let chunks = self.value.payload().chunks(CHUNK_BYTES).zip(0..);
            let count = (last - first) as usize + 1;
            let mut wanted = chunks.skip(first as usize).take(count);
            let _ = wanted.try_for_each(|(chunk, number)| clipped(number, chunk));
            return;
        };
        if first == last {
            if let Some(chunk) = view.get(&large.chunk_key(self.key, first)) {
                let _ = clipped(first, &chunk);
            }
            return;
        }
        let [start, end] = [first, last + 1].map(|number| large.chunk_key(self.key, number));
        let mut visit = |key: &[u8], chunk: &[u8]| match key.last_chunk::<4>() {
            Some(number) => clipped(u32::from_be_bytes(*number), chunk),
            None => ControlFlow::Continue(()),
        };
        view.scan(&start, &end, &mut visit);
    }

    /// Writes the same string, with its expiry, under another record key.
    pub fn copy_to(&self, call: &mut CommandCall, to: Bytes) -> CommandResult<()> {
        let Some(from) = self.large else {
            call.put(to, self.value.with_expiry(self.value.expires_at_ms));
            return Ok(());
        };
        let copy = LargeStringMeta {
            version: call.fresh_version(),
            ..from
        };
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        self.visit_stored(&*call.txn, 0, from.length, &mut |at, chunk| {
            let key = copy.chunk_key(&to, number_of(at, copy.chunk_bytes));
            bytes += key.len() + chunk.len();
            chunks.push((key, Bytes::copy_from_slice(chunk)));
            continue_if(bytes <= WRITTEN_BYTES_MAX)
        });
        if bytes > WRITTEN_BYTES_MAX {
            return Err(CommandError::TooMuch);
        }
        for (key, chunk) in chunks {
            call.txn.put(key, chunk);
        }
        call.put(to, copy.record(self.value.expires_at_ms));
        Ok(())
    }
}

/// The source of an edited string's bytes.
#[derive(Debug)]
enum StringSource {
    /// The bytes of one record; empty if there was no such key.
    Whole(Bytes),
    Chunks(LargeStringMeta),
}

/// A chunk of a string that is being edited.
#[derive(Default, Debug)]
struct StringChunk {
    /// The zeros at its end may be missing.
    bytes: Vec<u8>,
    changed: bool,
}

/// A string that is being edited, or a new one. Changes take effect when it is [saved](StringEdit::save).
#[derive(Debug)]
pub(crate) struct StringEdit {
    key: Bytes,
    source: StringSource,
    expires_at_ms: Option<u64>,
    length: u64,
    chunk_bytes: usize,
    chunks: BTreeMap<u32, StringChunk>,
}

impl StringEdit {
    /// The string that was found at a key, followed by zeros up to `length` if it is shorter.
    pub fn new(key: &Bytes, found: Option<StoredString<'_>>, length: u64) -> Self {
        let mut edit = StringEdit {
            key: key.clone(),
            source: StringSource::Whole(Bytes::new()),
            expires_at_ms: None,
            length,
            chunk_bytes: CHUNK_BYTES,
            chunks: BTreeMap::new(),
        };
        if let Some(found) = found {
            edit.length = length.max(found.len());
            edit.expires_at_ms = found.expires_at_ms();
            edit.chunk_bytes = found.chunk_bytes();
            edit.source = match found.large {
                Some(large) => StringSource::Chunks(large),
                None => StringSource::Whole(found.value.into_payload()),
            };
        }
        edit
    }

    /// Gives the string a bitmap's chunks, unless it has chunks already or the cluster does not allow it. It must not be edited yet.
    pub fn of_bits(mut self, cluster: ClusterVersion) -> Self {
        // Each chunk repeats the key.
        let may_change = matches!(self.source, StringSource::Whole(_))
            && self.key.len() <= BITMAP_CHUNK_BYTES / 4;
        if may_change && cluster >= ClusterVersion::SMALL_BITMAP_CHUNKS {
            self.chunk_bytes = BITMAP_CHUNK_BYTES;
        }
        self
    }

    /// Length in bytes.
    pub fn len(&self) -> u64 {
        self.length
    }

    fn chunk(&mut self, view: &dyn View, number: u32) -> &mut StringChunk {
        let (key, source, chunk_bytes) = (&self.key, &self.source, self.chunk_bytes);
        self.chunks.entry(number).or_insert_with(|| {
            let bytes = match source {
                StringSource::Whole(bytes) => chunk_of(bytes, number, chunk_bytes).to_vec(),
                StringSource::Chunks(large) => {
                    let chunk = view.get(&large.chunk_key(key, number));
                    chunk.map_or(Vec::new(), Vec::from)
                }
            };
            let changed = false;
            StringChunk { bytes, changed }
        })
    }

    /// Reads the bytes from `offset` on into `out`. Bytes beyond the end are zeros.
    pub fn read(&mut self, view: &dyn View, offset: u64, out: &mut [u8]) {
        each_part(
            offset,
            out.len(),
            self.chunk_bytes,
            |number, first, part| {
                let kept = &self.chunk(view, number).bytes;
                let kept = kept.get(first..).unwrap_or_default();
                let out = &mut out[part];
                let length = kept.len().min(out.len());
                out[..length].copy_from_slice(&kept[..length]);
                out[length..].fill(0);
            },
        );
    }

    /// Replaces the bytes from `offset` on, which must all lie within the string's length.
    pub fn write(&mut self, view: &dyn View, offset: u64, bytes: &[u8]) {
        let length = self.length;
        debug_assert!(offset + bytes.len() as u64 <= length, "beyond {length}");
        each_part(
            offset,
            bytes.len(),
            self.chunk_bytes,
            |number, first, part| {
                let chunk = if part.len() == self.chunk_bytes {
                    self.chunks.entry(number).or_default()
                } else {
                    self.chunk(view, number)
                };
                let end = first + part.len();
                if chunk.bytes.len() < end {
                    make(end - chunk.bytes.len());
                    chunk.bytes.resize(end, 0);
                }
                chunk.bytes[first..end].copy_from_slice(&bytes[part]);
                chunk.changed = true;
            },
        );
    }

    /// Writes the changes. For `OBJECT ENCODING`, the string counts as edited.
    pub fn save(mut self, call: &mut CommandCall) -> CommandResult<()> {
        self.chunks.retain(|_, chunk| chunk.changed);
        let before = match &self.source {
            StringSource::Whole(bytes) if !self.is_cut(bytes, self.chunk_bytes) => {
                let record = self.whole(bytes);
                call.put(self.key, record);
                return Ok(());
            }
            StringSource::Whole(_) => None,
            StringSource::Chunks(large) => Some(*large),
        };
        self.save_chunks(call, before)
    }

    /// Whether to cut a string that was in one record, or a new one, if one record may have at most `whole_max` bytes.
    fn is_cut(&self, bytes: &Bytes, whole_max: usize) -> bool {
        // The old string has to fit into one command's writes, together with the keys of its chunks and of
        // those that it replaces. It does not fit if its key is long, or if it grew too long in one record.
        let keys = 2 * self.written_chunks() * self.key.len();
        self.length > whole_max as u64 && bytes.len() + keys <= WRITTEN_BYTES_MAX
    }

    /// The most chunks that saving the string writes.
    fn written_chunks(&self) -> usize {
        let cut = match &self.source {
            StringSource::Whole(bytes) => bytes.len().div_ceil(self.chunk_bytes),
            StringSource::Chunks(_) => 0,
        };
        cut + self.chunks.len()
    }

    /// The record of the whole string.
    fn whole(&self, bytes: &Bytes) -> Bytes {
        let mut parts: Vec<&[u8]> = Vec::with_capacity(2);
        for number in 0..self.length.div_ceil(self.chunk_bytes as u64) as u32 {
            let chunk = match self.chunks.get(&number) {
                Some(chunk) => &chunk.bytes[..],
                None => chunk_of(bytes, number, self.chunk_bytes),
            };
            let rest = self.length - start_of(number, self.chunk_bytes);
            let length = rest.min(self.chunk_bytes as u64) as usize;
            parts.extend([chunk, &ZEROS[..length - chunk.len()]]);
        }
        value::string(RAW, self.expires_at_ms, &parts)
    }

    fn save_chunks(
        self,
        call: &mut CommandCall,
        before: Option<LargeStringMeta>,
    ) -> CommandResult<()> {
        let length = self.length;
        let large = match before {
            Some(before) => LargeStringMeta { length, ..before },
            None => self.begin(call),
        };
        debug_assert!(
            before.is_none_or(|before| before.length <= length),
            "{before:?} → {large:?}"
        );
        if let (StringSource::Whole(bytes), None) = (&self.source, before) {
            for (start, number) in (0..bytes.len()).step_by(self.chunk_bytes).zip(0..) {
                let length = trimmed(chunk_of(bytes, number, self.chunk_bytes));
                if length > 0 && !self.chunks.contains_key(&number) {
                    let chunk = bytes.slice(start..start + length);
                    call.txn.put(large.chunk_key(&self.key, number), chunk);
                }
            }
        }
        let key = self.key.clone();
        let expires_at_ms = self.expires_at_ms;
        self.write_chunks(call, large, before.is_some())?;
        if before != Some(large) {
            call.put(key, large.record(expires_at_ms));
        }
        Ok(())
    }

    /// Writes the edited chunks. With `removes`, it deletes chunks that have become zeros, because they may exist.
    fn write_chunks(
        self,
        call: &mut CommandCall,
        large: LargeStringMeta,
        removes: bool,
    ) -> CommandResult<()> {
        for (number, mut chunk) in self.chunks {
            let key = large.chunk_key(&self.key, number);
            chunk.bytes.truncate(trimmed(&chunk.bytes));
            debug_assert!(
                start_of(number, large.chunk_bytes) + chunk.bytes.len() as u64 <= large.length
            );
            if !chunk.bytes.is_empty() {
                call.txn.put(key, chunk.bytes);
            } else if removes {
                call.txn.delete(key);
            }
            // Each chunk repeats the key, which may be long.
            if call.txn.size().1 > 2 * WRITTEN_BYTES_MAX {
                call.txn.clear();
                return Err(CommandError::TooMuch);
            }
        }
        Ok(())
    }

    /// Begins a string that was not in chunks, or is new.
    ///
    /// If it replaces another string in chunks, it removes as many old chunks as it writes new ones. So a
    /// large value that is set again and again leaves nothing to garbage collection.
    fn begin(&self, call: &mut CommandCall) -> LargeStringMeta {
        let (version, length) = (call.fresh_version(), self.length);
        let record = call.contains(&self.key).then(|| call.txn.get(&self.key));
        let replaced = record
            .flatten()
            .and_then(|record| LargeStringMeta::parse(&ValueRecord::parse(record)));
        if let Some(replaced) = replaced {
            let removed_max = if replaced.version == version {
                // `MSET` has named the key twice: no chunk of the first value may stay.
                usize::MAX
            } else {
                self.written_chunks()
            };
            for number in replaced.numbers().take(removed_max) {
                call.txn.delete(replaced.chunk_key(&self.key, number));
            }
        }
        LargeStringMeta {
            version,
            length,
            chunk_bytes: self.chunk_bytes,
        }
    }
}

/// Appends bytes to the first `large.length` ones of a version that no key has.
pub(crate) fn add_chunks(
    call: &mut CommandCall,
    key: &Bytes,
    large: LargeStringMeta,
    bytes: &[u8],
) -> CommandResult<()> {
    let length = large.length + bytes.len() as u64;
    let mut edit = StringEdit::new(key, None, length);
    edit.source = StringSource::Chunks(large);
    edit.write(&*call.txn, large.length, bytes);
    edit.write_chunks(call, LargeStringMeta { length, ..large }, false)
}

/// Sets a key to a string whose chunks already exist, under a version that no key has. A short string becomes one
/// record.
pub(crate) fn put_chunks(
    call: &mut CommandCall,
    key: Bytes,
    expires_at_ms: Option<u64>,
    large: LargeStringMeta,
) -> CommandResult<()> {
    let record = large.record(expires_at_ms);
    if large.length > WHOLE_BYTES_MAX as u64 {
        call.put(key, record);
        return Ok(());
    }
    let text = StoredString {
        key: &key,
        value: ValueRecord::parse(record),
        large: Some(large),
    };
    let bytes = text.all(&*call.txn).into();
    for number in large.numbers() {
        call.txn.delete(large.chunk_key(&key, number));
    }
    call.put_string(key, expires_at_ms, &bytes)
}

/// The bytes of chunk `number` in a string that is in one record.
fn chunk_of(bytes: &[u8], number: u32, chunk_bytes: usize) -> &[u8] {
    bytes
        .chunks(chunk_bytes)
        .nth(number as usize)
        .unwrap_or_default()
}

/// Calls `each` for every chunk that the bytes of `[offset, offset + length)` touch, with the chunk's number,
/// the offset in the chunk where they begin, and which of the bytes lie in it.
fn each_part(
    offset: u64,
    length: usize,
    chunk_bytes: usize,
    mut each: impl FnMut(u32, usize, std::ops::Range<usize>),
) {
    let mut done = 0;
    while done < length {
        let at = offset + done as u64;
        let first = (at % chunk_bytes as u64) as usize;
        let end = length.min(done + chunk_bytes - first);
        each(number_of(at, chunk_bytes), first, done..end);
        done = end;
    }
}

impl CommandCall<'_, '_> {
    /// Sets a key to a string that is not an edit of the old one. A short string is written without
    /// reading the old one.
    pub fn put_string(
        &mut self,
        key: Bytes,
        expires_at_ms: Option<u64>,
        bytes: &Bytes,
    ) -> CommandResult<()> {
        if bytes.len() > WHOLE_BYTES_MAX {
            let mut edit = StringEdit::new(&key, None, bytes.len() as u64);
            edit.expires_at_ms = expires_at_ms;
            edit.source = StringSource::Whole(bytes.clone());
            if edit.is_cut(bytes, WHOLE_BYTES_MAX) {
                return edit.save_chunks(self, None);
            }
        }
        self.put(key, value::string(0, expires_at_ms, &[bytes]));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::internal::gc::GcPageResult;
    use crate::internal::InternalCommand;
    use crate::layout::keys::Database;
    use crate::RedisModel;
    use proptest::prelude::*;
    use rangekv_model::eval::{attempt, Evaluator};

    const CHUNK: usize = CHUNK_BYTES;

    fn command(words: &[&[u8]]) -> Vec<Bytes> {
        words
            .iter()
            .map(|word| Bytes::copy_from_slice(word))
            .collect()
    }

    /// The bytes of a string of `length`, none of them zero.
    fn filling(length: usize, seed: usize) -> Vec<u8> {
        (0..length)
            .map(|at| ((at * 7 + seed) % 255) as u8 + 1)
            .collect()
    }

    fn bulk(reply: &Bytes) -> &[u8] {
        let header = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        &reply[header..reply.len() - 2]
    }

    fn large(keyspace: &Keyspace, user_key: &str) -> Option<LargeStringMeta> {
        let key = keys::record_key(Database::new(0), user_key.as_bytes());
        LargeStringMeta::parse(&ValueRecord::parse(keyspace.records.get(&key)?.clone()))
    }

    /// The number of chunk records that a string has.
    fn chunks(keyspace: &Keyspace, user_key: &str) -> usize {
        let large = large(keyspace, user_key).expect("a string in chunks");
        let key = keys::record_key(Database::new(0), user_key.as_bytes());
        let start = keys::version_prefix(&key, large.version);
        let of_version = keyspace
            .records
            .iter()
            .filter(|(key, _)| key.starts_with(&start));
        of_version
            .map(|(key, chunk)| {
                let number = u32::from_be_bytes(*key.last_chunk::<4>().unwrap());
                assert_eq!(&key[..], large.chunk_key(&key[..start.len() - 8], number));
                assert!(chunk.len() <= large.chunk_bytes);
                assert!(
                    chunk.last().is_some_and(|byte| *byte != 0),
                    "ends with a zero"
                );
                assert!(start_of(number, large.chunk_bytes) + chunk.len() as u64 <= large.length);
            })
            .count()
    }

    /// Collects all garbage; returns how many records were removed.
    fn collect_garbage(keyspace: &mut Keyspace) -> usize {
        let before = keyspace.records.len();
        let reply = keyspace.run_args(&command(&[InternalCommand::Gc.name(), b"", b"1000000"]));
        assert!(
            GcPageResult::parse(&reply).unwrap().next.is_empty(),
            "one page"
        );
        before - keyspace.records.len()
    }

    /// A worker gives commands up that take too many steps. Zeros that are stored nowhere take time as well.
    #[test]
    fn zeros_are_work() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SETBIT b 4294967295 1");
        keyspace.steps = 4_000;
        for line in [
            "GETRANGE b 0 99999999",
            "PFADD b x",
            "BITOP NOT c b",
            "EVAL return(redis.call('get',KEYS[1])) 1 b",
        ] {
            assert_eq!(attempt(|| keyspace.run(line)), None, "{line}");
        }
        assert_eq!(keyspace.run("BITCOUNT b"), ":1 ");
    }

    #[test]
    fn a_bit_far_out_costs_one_chunk() {
        let mut keyspace = Keyspace::new();
        assert_eq!(keyspace.run("SETBIT b 4294967295 1"), ":0 ");
        assert_eq!((keyspace.writes, chunks(&keyspace, "b")), (2, 1));
        for (line, reply) in [
            ("SETBIT b 4294967295 1", ":1 "),
            ("GETBIT b 4294967295", ":1 "),
            ("GETBIT b 4294967294", ":0 "),
            ("STRLEN b", ":536870912 "),
            ("BITCOUNT b", ":1 "),
            ("BITCOUNT b 5 536870910", ":0 "),
            ("BITCOUNT b -1 -1", ":1 "),
            ("BITPOS b 1", ":4294967295 "),
            ("BITPOS b 0", ":0 "),
            ("BITPOS b 0 -1 -1", ":4294967288 "),
            ("GETRANGE b 100000000 100000002", "$3 \0\0\0 "),
            ("BITFIELD b GET u8 4294967288", "*1 :1 "),
            ("BITFIELD b INCRBY u16 4294967280 1", "*1 :2 "),
            ("SETBIT b 4294967295 1", ":0 "),
            ("SETRANGE b 100000000 x", ":536870912 "),
            (
                "APPEND b x",
                "-ERR string exceeds maximum allowed size (proto-max-bulk-len) ",
            ),
            ("INCR b", "-ERR value is not an integer or out of range "),
            ("OBJECT ENCODING b", "$3 raw "),
            ("TYPE b", "+string "),
            ("COPY b c", ":1 "),
            ("RENAME b d", "+OK "),
            ("BITOP XOR e c d", ":536870912 "),
            ("BITCOUNT e", ":0 "),
            ("BITOP OR e c none", ":536870912 "),
            ("BITCOUNT e", ":6 "),
            ("BITOP AND f c e", ":536870912 "),
            ("BITPOS f 1", ":800000001 "),
            (
                "LCS c d LEN",
                "-ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len ",
            ),
        ] {
            assert_eq!(keyspace.run(line), reply, "{line}");
            assert!(keyspace.writes <= 5, "{line}: {}", keyspace.writes);
        }
        assert!(keyspace.run("BITOP NOT f c").starts_with("-ERR"));
        assert_eq!([chunks(&keyspace, "c"), chunks(&keyspace, "f")], [2, 2]);
        let bytes: usize = keyspace.records.values().map(Bytes::len).sum();
        assert!(bytes < 20 * CHUNK, "{bytes}");
    }

    #[test]
    fn a_string_that_is_deleted_or_replaced_is_garbage() {
        let mut keyspace = Keyspace::new();
        let value = filling(WHOLE_BYTES_MAX + 1, 0);
        let count = value.len().div_ceil(CHUNK);
        for replace in ["DEL k", "SET k v", "SADD k m", "SETBIT k 99999999 1"] {
            keyspace.run("DEL k");
            collect_garbage(&mut keyspace);
            keyspace.run_args(&command(&[b"SET", b"k", &value]));
            assert_eq!((keyspace.reads, keyspace.writes), (1, count + 1));
            assert_eq!(collect_garbage(&mut keyspace), 0);
            assert_eq!(chunks(&keyspace, "k"), count);
            if replace.starts_with("SADD") {
                keyspace.run("DEL k");
            }
            let replies = !replace.starts_with("SETBIT");
            keyspace.run(replace);
            assert!(keyspace.writes <= 2, "{replace}");
            let garbage = if replies { count } else { 0 };
            assert_eq!(collect_garbage(&mut keyspace), garbage, "{replace}");
        }
        // Replacing a large string by another one leaves at most the chunks by which the new one is shorter.
        keyspace.run_args(&command(&[b"SET", b"k", &value]));
        collect_garbage(&mut keyspace);
        keyspace.run_args(&command(&[b"SET", b"k", &value]));
        assert_eq!(collect_garbage(&mut keyspace), 0);
        // A key that one command sets twice has the last value, and no chunk of the first.
        keyspace.run("DEL k");
        collect_garbage(&mut keyspace);
        let mut shorter = vec![0; WHOLE_BYTES_MAX + 1];
        shorter[0] = 1;
        keyspace.run_args(&command(&[b"MSET", b"k", &value, b"k", &shorter]));
        assert_eq!(chunks(&keyspace, "k"), 1);
        assert_eq!(bulk(&keyspace.run_args(&command(&[b"GET", b"k"]))), shorter);
    }

    #[test]
    fn gc_jumps_over_chunks_that_live() {
        let mut keyspace = Keyspace::new();
        keyspace.run_args(&command(&[b"SET", b"k", &filling(100 * CHUNK, 1)]));
        let page = keyspace.run_args(&command(&[InternalCommand::Gc.name(), b"", b"2"]));
        let page = GcPageResult::parse(&page).unwrap();
        assert_eq!((page.next.len(), page.removed), (0, 0));
    }

    #[test]
    fn a_large_string_in_one_record_is_read_and_cut_by_its_first_edit() {
        let mut keyspace = Keyspace::new();
        let value = filling(3 * WHOLE_BYTES_MAX, 2);
        let mut value = value.to_vec();
        // The edit below sets this bit.
        value[0] |= 1;
        keyspace.set_whole("k", &value);
        keyspace.set_whole("l", &[&vec![0; 1_000_000][..], b"x"].concat());
        assert_eq!(bulk(&keyspace.run_args(&command(&[b"GET", b"k"]))), value);
        keyspace.run("SETBIT k 7 1");
        keyspace.run("SETBIT l 7 1");
        assert_eq!(chunks(&keyspace, "k"), value.len() / BITMAP_CHUNK_BYTES);
        assert_eq!(chunks(&keyspace, "l"), 2);
        assert_eq!(bulk(&keyspace.run_args(&command(&[b"GET", b"k"]))), value);
    }

    /// Downloads and `BITOP` rely on the bounds of the parts.
    #[test]
    fn a_bitmap_is_visited_as_one_of_an_older_cluster() {
        let parts = [ClusterVersion::OLDEST, ClusterVersion::CURRENT].map(|cluster| {
            let mut keyspace = Keyspace::new();
            keyspace.cluster = cluster;
            for byte in [100_000, 3, 1023, 1024, 5000, 8191, 8192, 30_000] {
                keyspace.run(&format!("SETBIT k {} 1", byte * 8));
            }
            let is_old = large(&keyspace, "k").unwrap().chunk_bytes == CHUNK;
            assert_eq!(is_old, cluster == ClusterVersion::OLDEST);
            let key = keys::record_key(Database::new(0), b"k");
            let record = ValueRecord::parse(keyspace.records[&key].clone());
            let (text, mut parts) = (StoredString::new(&key, record).unwrap(), Vec::new());
            for (from, count) in [(0, 9), (4, 9), (2000, 1), (8192, 2)] {
                let enough = parts.len() + count;
                text.visit(&keyspace.records, from, u64::MAX, &mut |at, bytes| {
                    parts.push((at, bytes.to_vec()));
                    continue_if(parts.len() < enough)
                });
            }
            parts
        });
        assert!(parts[0] == parts[1] && parts[0].len() == 11);
    }

    #[test]
    fn long_keys_do_not_multiply() {
        let mut keyspace = Keyspace::new();
        let (key, value) = (filling(8 << 20, 3), filling(1 << 20, 4));
        keyspace.run_args(&command(&[b"SET", &key, &value]));
        assert_eq!(keyspace.writes, 1);
        keyspace.run_args(&command(&[b"SETRANGE", &key[1..], b"0", &value]));
        assert_eq!(keyspace.writes, 1);
        // A string that is already in chunks can't take many more.
        keyspace.run_args(&command(&[b"SETRANGE", &key[2..], b"100000000", b"x"]));
        assert_eq!(keyspace.writes, 2);
        let reply = keyspace.run_args(&command(&[b"SETRANGE", &key[2..], b"0", &value]));
        assert!(reply.starts_with(b"-ERR"), "{reply:?}");
        assert_eq!(keyspace.writes, 0);
    }

    #[test]
    fn a_split_never_separates_them() {
        let mut keyspace = Keyspace::new();
        keyspace.run_args(&command(&[b"SET", b"k", &filling(100 * CHUNK, 1)]));
        let slot = keys::slot(b"k");
        let (start, end) = (keys::slot_start(slot), keys::slot_start(slot + 1));
        for near in keyspace.records.keys() {
            let cut = RedisModel.split_key(&start, &end, near).unwrap();
            let before = keyspace.records.keys().filter(|key| **key < cut).count();
            assert!(before == 0 || before == keyspace.records.len(), "{near:?}");
        }
    }

    /// An edit: its kind, its place in the string, and its number of bytes.
    fn edit() -> impl Strategy<Value = (u8, usize, usize)> {
        let near = |max: usize| {
            let edge = (0..=max, 0..5usize).prop_map(|(n, by)| (n * CHUNK + by).saturating_sub(2));
            prop_oneof![edge, 0..max * CHUNK]
        };
        (0..7u8, near(12), prop_oneof![1..20usize, near(10)])
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]
        #[test]
        fn a_string_is_the_bytes_that_were_written(
            edits in proptest::collection::vec(edit(), 1..12), whole_until in 0..6usize
        ) {
            let mut keyspace = Keyspace::new();
            let mut expected: Vec<u8> = Vec::new();
            for (turn, (kind, offset, length)) in edits.into_iter().enumerate() {
                if turn <= whole_until && !expected.is_empty() {
                    keyspace.set_whole("k", &expected);
                }
                let mut patch = filling(length, turn);
                if turn % 3 == 0 {
                    patch.fill(0);
                }
                let at = offset.to_string();
                match kind {
                    0 => {
                        keyspace.run_args(&command(&[b"SET", b"k", &patch]));
                        expected = patch;
                    }
                    1 => {
                        keyspace.run_args(&command(&[b"APPEND", b"k", &patch]));
                        expected.extend(patch);
                    }
                    2 | 3 if length > 0 => {
                        keyspace.run_args(&command(&[b"SETRANGE", b"k", at.as_bytes(), &patch]));
                        expected.resize(expected.len().max(offset + length), 0);
                        expected[offset..offset + length].copy_from_slice(&patch);
                    }
                    4 => {
                        keyspace.run(&format!("BITFIELD k SET i64 {} -2 GET u8 0", offset * 8 + 4));
                        expected.resize(expected.len().max(offset + 9), 0);
                        let ends = (expected[offset] & 0xF0, expected[offset + 8] & 0x0F);
                        expected[offset..offset + 9].fill(0xFF);
                        expected[offset] = ends.0 | 0x0F;
                        expected[offset + 8] = ends.1 | 0xE0;
                    }
                    5 => {
                        keyspace.run("RENAME k l");
                        keyspace.run("COPY l k REPLACE");
                    }
                    _ => {}
                }
                if large(&keyspace, "k").is_some() {
                    chunks(&keyspace, "k");
                }
                let to = (offset + length).to_string();
                let range = [b"GETRANGE", &b"k"[..], at.as_bytes(), to.as_bytes()];
                let reply = keyspace.run_args(&command(&range));
                let end = expected.len().min(offset + length + 1);
                prop_assert_eq!(bulk(&reply), expected.get(offset..end).unwrap_or_default());
                let count: u32 = expected.iter().map(|byte| byte.count_ones()).sum();
                prop_assert_eq!(keyspace.run("BITCOUNT k"), format!(":{count} "));
            }
            let whole = keyspace.run_args(&command(&[b"GET", b"k"]));
            prop_assert!(expected.is_empty() || bulk(&whole) == expected);
        }
    }
}
