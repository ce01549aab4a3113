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
use super::value::{self, RAW, ValueKind, ValueRecord};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::long_double::LongDouble;
use crate::reply::{self, ReplyWriter};
use crate::{WRITTEN_BYTES_MAX, continue_if};
use bytes::Bytes;
use rangekv_model::eval::{BYTES_PER_STEP, Txn, View};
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

    /// The string if it is in one record. A string in chunks is too long to be an integer, for example.
    pub fn whole(&self) -> Option<&[u8]> {
        self.large.is_none().then(|| self.value.payload())
    }

    /// The string as a floating-point number. A bitmap in chunks may be short enough to be one.
    pub fn float(&self, txn: &Txn<'_>) -> Option<LongDouble> {
        match self.whole() {
            Some(text) => LongDouble::parse(text),
            None if self.len() <= CHUNK_BYTES as u64 => LongDouble::parse(&self.all(txn)),
            None => None,
        }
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
    pub fn visit_stored(&self, view: &dyn View, from: u64, to: u64, each: ChunkVisitor<'_>) {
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
                    chunk.map_or_default(Vec::from)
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
mod tests;
