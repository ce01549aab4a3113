//! Reads values in all forms that Redis has written since its first version.
//!
//! A value comes in *chunks*. Each is a [`RdbValue`] with some of its elements, or of a string's bytes. A payload is one chunk.

use super::input::RdbInput;
use super::{HashField, field_ttls, listpack, lzf, module};
use crate::error::CommandError;
use crate::float;
use crate::layout::value::ValueKind;
use crate::types::stream::dump as stream;
use bytes::{Buf, Bytes};

/// A value that was read, or a chunk of one.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum RdbValue {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    Hash(Vec<HashField>),
    SortedSet(Vec<(Bytes, f64)>),
    Stream(stream::RdbStream),
    /// The text of a whole document, not yet checked.
    Json(Bytes),
    Suggestions(Vec<module::Suggestion>),
}

impl RdbValue {
    /// The kind of value that holds it.
    pub fn kind(&self) -> ValueKind {
        match self {
            RdbValue::String(_) => ValueKind::String,
            RdbValue::List(_) => ValueKind::List,
            RdbValue::Set(_) => ValueKind::Set,
            RdbValue::Hash(_) => ValueKind::Hash,
            RdbValue::SortedSet(_) => ValueKind::SortedSet,
            RdbValue::Stream(_) => ValueKind::Stream,
            RdbValue::Json(_) => ValueKind::Json,
            RdbValue::Suggestions(_) => ValueKind::Suggestions,
        }
    }

    pub(super) fn emit_unless_empty(self, emit: ContentSink) -> RdbResult<()> {
        match &self {
            RdbValue::List(elements) | RdbValue::Set(elements) if elements.is_empty() => Ok(()),
            RdbValue::Hash(fields) if fields.is_empty() => Ok(()),
            RdbValue::SortedSet(members) if members.is_empty() => Ok(()),
            _ => emit(self),
        }
    }

    /// Sorts what has no order, and drops what has expired at `now_ms`. Equal values then have equal contents.
    pub fn normalize(&mut self, now_ms: u64) {
        match self {
            RdbValue::String(_) | RdbValue::List(_) | RdbValue::Stream(_) | RdbValue::Json(_) => {}
            RdbValue::Set(members) => members.sort_unstable(),
            RdbValue::Suggestions(all) => all.sort_unstable_by(|a, b| a.text.cmp(&b.text)),
            RdbValue::SortedSet(members) => members.sort_unstable_by(|a, b| a.0.cmp(&b.0)),
            RdbValue::Hash(fields) => {
                fields.retain(|field| field.is_live(now_ms));
                fields.sort_unstable();
            }
        }
    }
}

pub(crate) type RdbResult<T> = Result<T, CommandError>;

pub(crate) const BAD: CommandError = CommandError::Of("ERR Bad data format");

const CUT_SHORT: CommandError = CommandError::Of("ERR it is cut short");
const TOO_LONG: CommandError = CommandError::Of(
    "ERR Bad data format: RangeKV can't hold an element or a name of more than 64 MiB",
);
const ARRAY: CommandError = CommandError::Of("ERR Bad data format: RangeKV can't hold arrays");
const UNKNOWN: CommandError =
    CommandError::Of("ERR Bad data format: RangeKV does not know this type of value");

/// The most bytes that a payload may take beyond its own length: decompressed strings, and [`ELEMENT_BYTES`] for each
/// element.
pub(crate) const BUDGET_BYTES: usize = 72 << 20;

/// What an element takes beside its own bytes.
const ELEMENT_BYTES: usize = 40;

/// The most bytes of one element in a file.
const TEXT_BYTES_MAX: usize = 64 << 20;

/// Takes the next chunk of a value. An error ends the reading.
pub(crate) type ContentSink<'a> = &'a mut dyn FnMut(RdbValue) -> RdbResult<()>;

/// Called with a number of bytes before they are worked on.
pub(crate) type WorkCallback<'a> = &'a dyn Fn(usize);

/// Elements of a collection, up to a bound.
pub(super) struct ElementBuffer<'a> {
    found: Vec<Bytes>,
    budget_bytes: usize,
    /// The chunk is full after so many more bytes.
    chunk_bytes: usize,
    spend: WorkCallback<'a>,
}

impl ElementBuffer<'_> {
    pub fn push(&mut self, element: Bytes) -> RdbResult<()> {
        self.count_memory(ELEMENT_BYTES)?;
        self.found.push(element);
        Ok(())
    }

    fn count_memory(&mut self, bytes: usize) -> RdbResult<()> {
        (self.spend)(bytes);
        self.chunk_bytes = self.chunk_bytes.saturating_sub(bytes);
        let left = self.budget_bytes.checked_sub(bytes);
        self.budget_bytes = left.ok_or(CommandError::TooMuch)?;
        rangekv_model::memory::make(bytes);
        Ok(())
    }
}

/// A reader of the rest of a payload or a file.
pub(crate) struct RdbReader<'a> {
    pub(super) rest: Bytes,
    /// The bytes behind `rest`.
    pub(super) input: Option<RdbInput<'a>>,
    /// A chunk ends with the element that exceeds so many bytes.
    chunk_bytes: usize,
    elements: ElementBuffer<'a>,
}

/// The kind of a string in [LZF](lzf).
const COMPRESSED: u8 = 3;

/// A length, or the kind of a string that does not begin with its length.
enum RdbLengthPrefix {
    Length(u64),
    Special(u8),
}

impl<'a> RdbReader<'a> {
    /// Reads a payload without its footer.
    pub fn new(payload: Bytes, spend: WorkCallback<'a>) -> Self {
        let elements = ElementBuffer {
            found: Vec::new(),
            budget_bytes: BUDGET_BYTES,
            chunk_bytes: usize::MAX,
            spend,
        };
        RdbReader {
            rest: payload,
            input: None,
            chunk_bytes: usize::MAX,
            elements,
        }
    }

    /// Reads a file.
    pub(super) fn of_file(source: &'a mut dyn std::io::Read) -> Self {
        RdbReader {
            input: Some(RdbInput::new(source)),
            ..RdbReader::new(Bytes::new(), &|_| {})
        }
    }

    /// Begins a chunk. It and the following ones have about so many bytes, and each has a budget of its own.
    pub(super) fn begin_chunk(&mut self, bytes: usize) {
        (self.chunk_bytes, self.elements.chunk_bytes) = (bytes, bytes);
        self.elements.budget_bytes = BUDGET_BYTES;
    }

    /// Whether the chunk is full. If so, the next one begins.
    pub fn ends_chunk(&mut self) -> bool {
        let is_full = self.elements.chunk_bytes == 0;
        if is_full {
            self.begin_chunk(self.chunk_bytes);
        }
        is_full
    }

    /// Whether everything of a payload has been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    #[inline]
    pub fn take(&mut self, count: usize) -> RdbResult<Bytes> {
        if count > self.rest.len() {
            self.refill(count)?;
        }
        self.elements.chunk_bytes = self.elements.chunk_bytes.saturating_sub(count);
        Ok(self.rest.split_to(count))
    }

    fn refill(&mut self, count: usize) -> RdbResult<()> {
        let input = self.input.as_mut().ok_or(BAD)?;
        if count > TEXT_BYTES_MAX {
            return Err(TOO_LONG);
        }
        input.refill(&mut self.rest, count);
        (count <= self.rest.len()).ok_or(CUT_SHORT)
    }

    pub fn byte(&mut self) -> RdbResult<u8> {
        Ok(self.take(1)?[0])
    }

    fn prefix(&mut self) -> RdbResult<RdbLengthPrefix> {
        let first = self.byte()?;
        let low = first & 0x3F;
        let more = match (first >> 6, low) {
            (0, _) => return Ok(RdbLengthPrefix::Length(u64::from(low))),
            (1, _) => {
                let length = u64::from(low) << 8 | u64::from(self.byte()?);
                return Ok(RdbLengthPrefix::Length(length));
            }
            (2, 0) => 4,
            (2, 1) => 8,
            (3, _) => return Ok(RdbLengthPrefix::Special(low)),
            _ => return Err(BAD),
        };
        Ok(RdbLengthPrefix::Length(self.take(more)?.get_uint(more)))
    }

    pub fn length(&mut self) -> RdbResult<usize> {
        usize::try_from(self.number()?).map_err(|_| BAD)
    }

    /// A number that may have 64 bits.
    pub fn number(&mut self) -> RdbResult<u64> {
        match self.prefix()? {
            RdbLengthPrefix::Length(length) => Ok(length),
            RdbLengthPrefix::Special(_) => Err(BAD),
        }
    }

    /// Milliseconds since the Unix epoch.
    pub fn time(&mut self) -> RdbResult<u64> {
        Ok(self.take(8)?.get_u64_le())
    }

    /// Counts an element that the caller keeps.
    pub fn note_element(&mut self) -> RdbResult<()> {
        self.elements.count_memory(ELEMENT_BYTES)
    }

    /// The elements of a `listpack`.
    pub fn listpack(&mut self) -> RdbResult<Vec<Bytes>> {
        self.all_of(listpack::listpack)
    }

    pub fn text(&mut self) -> RdbResult<Bytes> {
        let prefix = self.prefix()?;
        self.text_after(prefix)
    }

    fn text_after(&mut self, prefix: RdbLengthPrefix) -> RdbResult<Bytes> {
        match prefix {
            RdbLengthPrefix::Length(length) => self.take(usize::try_from(length).map_err(|_| BAD)?),
            RdbLengthPrefix::Special(COMPRESSED) => {
                let (from, to) = (self.length()?, self.length()?);
                self.decompress(from, to)
            }
            RdbLengthPrefix::Special(width @ 0..3) => {
                let number = self.take(1 << width)?.get_int_le(1 << width);
                Ok(number.to_string().into())
            }
            RdbLengthPrefix::Special(_) => Err(BAD),
        }
    }

    fn decompress(&mut self, from: usize, to: usize) -> RdbResult<Bytes> {
        let compressed = self.take(from)?;
        self.elements.count_memory(to)?;
        Ok(lzf::decompress(&compressed, to).ok_or(BAD)?.into())
    }

    /// A string of any length.
    fn string(&mut self, emit: ContentSink) -> RdbResult<()> {
        match self.prefix()? {
            RdbLengthPrefix::Length(mut left) if left > self.chunk_bytes as u64 => {
                while left > 0 {
                    let chunk = self.take(left.min(self.chunk_bytes as u64) as usize)?;
                    left -= chunk.len() as u64;
                    emit(RdbValue::String(chunk))?;
                }
                Ok(())
            }
            RdbLengthPrefix::Special(COMPRESSED) => match (self.length()?, self.length()?) {
                (from, to) if to > self.chunk_bytes => self.decompress_in_chunks(from, to, emit),
                (from, to) => emit(RdbValue::String(self.decompress(from, to)?)),
            },
            prefix => emit(RdbValue::String(self.text_after(prefix)?)),
        }
    }

    /// Makes `to` bytes of `from` bytes.
    fn decompress_in_chunks(
        &mut self,
        mut from: usize,
        mut to: usize,
        emit: ContentSink,
    ) -> RdbResult<()> {
        let (mut compressed, mut output) = (Vec::new(), Vec::new());
        while from > 0 {
            let more = self.take(from.min(lzf::WINDOW_BYTES))?;
            from -= more.len();
            compressed.extend_from_slice(&more);
            let mut input = &compressed[..];
            // An instruction may go on in the bytes that are yet to come.
            while input.len() > from.min(1) * lzf::INSTRUCTION_BYTES_MAX {
                lzf::step(&mut input, &mut output).ok_or(BAD)?;
            }
            compressed = input.to_vec();
            while output.len() >= self.chunk_bytes + lzf::WINDOW_BYTES {
                let later = output.split_off(self.chunk_bytes);
                let chunk = std::mem::replace(&mut output, later);
                to = to.checked_sub(chunk.len()).ok_or(BAD)?;
                emit(RdbValue::String(chunk.into()))?;
            }
        }
        if output.len() != to {
            return Err(BAD);
        }
        emit(RdbValue::String(output.into()))
    }

    /// A number, and so many parts of a collection. `part` reads one of them, and adds its elements.
    pub(super) fn parts<T>(
        &mut self,
        (content, emit): (fn(Vec<T>) -> RdbValue, ContentSink),
        mut part: impl FnMut(&mut Self, &mut Vec<T>) -> RdbResult<()>,
    ) -> RdbResult<()> {
        let mut elements = Vec::new();
        for left in (0..self.number()?).rev() {
            part(self, &mut elements)?;
            if (self.ends_chunk() || left == 0) && !elements.is_empty() {
                emit(content(std::mem::take(&mut elements)))?;
            }
        }
        Ok(())
    }

    /// A string that the caller keeps.
    pub(super) fn element(&mut self) -> RdbResult<Bytes> {
        self.note_element()?;
        self.text()
    }

    /// The elements of a string that holds a whole collection.
    fn all_of(
        &mut self,
        read: fn(Bytes, &mut ElementBuffer) -> RdbResult<()>,
    ) -> RdbResult<Vec<Bytes>> {
        read(self.text()?, &mut self.elements)?;
        Ok(std::mem::take(&mut self.elements.found))
    }

    /// The value after the type byte `kind`. A collection without elements has no chunk.
    pub(super) fn value(
        &mut self,
        kind: u8,
        is_of_valkey: bool,
        emit: ContentSink,
    ) -> RdbResult<()> {
        let element = |this: &mut Self, all: &mut Vec<Bytes>| this.element().map(|it| all.push(it));
        let whole = match kind {
            field_ttls::KIND_VALKEY if is_of_valkey => return field_ttls::read_valkey(self, emit),
            22.. if is_of_valkey => return Err(UNKNOWN),
            0 => return self.string(emit),
            1 => return self.parts((RdbValue::List, emit), element),
            2 => return self.parts((RdbValue::Set, emit), element),
            3 | 5 => {
                let member = |this: &mut Self, all: &mut Vec<_>| {
                    all.push((this.element()?, this.score(kind == 5)?));
                    Ok(())
                };
                return self.parts((RdbValue::SortedSet, emit), member);
            }
            4 => {
                let field = |this: &mut Self, all: &mut Vec<_>| {
                    all.push(HashField::lasting([this.element()?, this.element()?]));
                    Ok(())
                };
                return self.parts((RdbValue::Hash, emit), field);
            }
            6 => return Err(module::UNSUPPORTED),
            7 => return module::read(module::ModuleId(self.number()?), self, emit),
            9 => hash_of(&self.all_of(listpack::zipmap)?)?,
            10 => RdbValue::List(self.all_of(listpack::ziplist)?),
            11 => RdbValue::Set(self.all_of(listpack::intset)?),
            12 => sorted_set_of(&self.all_of(listpack::ziplist)?)?,
            13 => hash_of(&self.all_of(listpack::ziplist)?)?,
            14 => {
                let node = |this: &mut Self, all: &mut Vec<_>| {
                    this.all_of(listpack::ziplist).map(|it| all.extend(it))
                };
                return self.parts((RdbValue::List, emit), node);
            }
            16 => hash_of(&self.listpack()?)?,
            17 => sorted_set_of(&self.listpack()?)?,
            18 => {
                // A node is one long element, or a `listpack` of many.
                let node = |this: &mut Self, all: &mut Vec<_>| match this.length()? {
                    1 => element(this, all),
                    2 => this.listpack().map(|it| all.extend(it)),
                    _ => Err(BAD),
                };
                return self.parts((RdbValue::List, emit), node);
            }
            20 => RdbValue::Set(self.listpack()?),
            15 | 19 | 21 | 26 | 27 => return stream::read(kind, self, emit),
            22..=25 => return field_ttls::read(kind, self, emit),
            28 => return Err(ARRAY),
            _ => return Err(UNKNOWN),
        };
        whole.emit_unless_empty(emit)
    }

    /// A score of eight bytes, or one as a text.
    pub(super) fn score(&mut self, binary: bool) -> RdbResult<f64> {
        let score = if binary {
            self.take(8)?.get_f64_le()
        } else {
            match self.byte()? {
                0xFD => f64::NAN,
                0xFE => f64::INFINITY,
                0xFF => f64::NEG_INFINITY,
                length => float::parse(&self.take(usize::from(length))?).ok_or(BAD)?,
            }
        };
        Some(score).filter(|score| !score.is_nan()).ok_or(BAD)
    }
}

/// The sorted set of members that are each followed by the text of their score.
fn sorted_set_of(texts: &[Bytes]) -> RdbResult<RdbValue> {
    let (pairs, []) = texts.as_chunks() else {
        return Err(BAD);
    };
    let scored = pairs
        .iter()
        .map(|[member, score]| Ok((member.clone(), float::parse(score).ok_or(BAD)?)));
    Ok(RdbValue::SortedSet(scored.collect::<RdbResult<_>>()?))
}

/// The hash of fields that are each followed by their value.
fn hash_of(texts: &[Bytes]) -> RdbResult<RdbValue> {
    let (pairs, []) = texts.as_chunks() else {
        return Err(BAD);
    };
    Ok(RdbValue::Hash(
        pairs.iter().cloned().map(HashField::lasting).collect(),
    ))
}
