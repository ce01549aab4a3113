//! Reads values in all forms that Redis has written since its first version.

use super::{compact, deadlines, lzf, Field};
use crate::error::CommandError;
use crate::float;
use crate::layout::value::Kind;
use crate::types::stream::dump as stream;
use bytes::Bytes;

/// A value that was read.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Content {
    String(Bytes),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    Hash(Vec<Field>),
    SortedSet(Vec<(Bytes, f64)>),
    Stream(stream::Saved),
}

impl Content {
    /// The kind of value that holds it.
    pub fn kind(&self) -> Kind {
        match self {
            Content::String(_) => Kind::String,
            Content::List(_) => Kind::List,
            Content::Set(_) => Kind::Set,
            Content::Hash(_) => Kind::Hash,
            Content::SortedSet(_) => Kind::SortedSet,
            Content::Stream(_) => Kind::Stream,
        }
    }

    /// Sorts what has no order, and drops what has expired at `now_ms`. Equal values then have equal contents.
    pub fn normalize(&mut self, now_ms: u64) {
        match self {
            Content::String(_) | Content::List(_) | Content::Stream(_) => {}
            Content::Set(members) => members.sort_unstable(),
            Content::SortedSet(members) => members.sort_unstable_by(|a, b| a.0.cmp(&b.0)),
            Content::Hash(fields) => {
                fields.retain(|field| field.is_live(now_ms));
                fields.sort_unstable();
            }
        }
    }
}

type Read<T> = Result<T, CommandError>;

pub(crate) const BAD: CommandError = CommandError::Of("ERR Bad data format");

const MODULE: CommandError = CommandError::Of(
    "ERR Bad data format: RangeKV can't hold values of modules, such as JSON and vector sets",
);
const ARRAY: CommandError = CommandError::Of("ERR Bad data format: RangeKV can't hold arrays");
const UNKNOWN: CommandError =
    CommandError::Of("ERR Bad data format: RangeKV does not know this type of value");

/// The most bytes that a payload may take beyond its own length: decompressed strings, and [`ELEMENT_BYTES`] for each
/// element.
pub(crate) const BUDGET_BYTES: usize = 72 << 20;

/// What an element takes beside its own bytes.
const ELEMENT_BYTES: usize = 40;

/// Called with a number of bytes before they are worked on.
pub(crate) type Spend<'a> = &'a dyn Fn(usize);

/// Elements of a collection, up to a bound.
pub(super) struct Elements<'a> {
    found: Vec<Bytes>,
    budget_bytes: usize,
    spend: Spend<'a>,
}

impl Elements<'_> {
    pub fn push(&mut self, element: Bytes) -> Read<()> {
        self.count_memory(ELEMENT_BYTES)?;
        self.found.push(element);
        Ok(())
    }

    fn count_memory(&mut self, bytes: usize) -> Read<()> {
        (self.spend)(bytes);
        rangekv_model::memory::make(bytes);
        self.budget_bytes = self
            .budget_bytes
            .checked_sub(bytes)
            .ok_or(CommandError::TooMuch)?;
        Ok(())
    }
}

/// What is left of a payload.
pub(crate) struct Reader<'a> {
    rest: Bytes,
    elements: Elements<'a>,
}

/// A length, or the kind of a string that does not begin with its length.
enum Prefix {
    Length(u64),
    Special(u8),
}

impl<'a> Reader<'a> {
    /// Reads a payload without its footer.
    pub fn new(payload: Bytes, spend: Spend<'a>) -> Self {
        let elements = Elements {
            found: Vec::new(),
            budget_bytes: BUDGET_BYTES,
            spend,
        };
        Reader {
            rest: payload,
            elements,
        }
    }

    /// Whether everything has been read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub fn take(&mut self, count: usize) -> Read<Bytes> {
        if count > self.rest.len() {
            return Err(BAD);
        }
        Ok(self.rest.split_to(count))
    }

    pub fn byte(&mut self) -> Read<u8> {
        Ok(self.take(1)?[0])
    }

    fn prefix(&mut self) -> Read<Prefix> {
        let first = self.byte()?;
        let low = first & 0x3F;
        let more = match (first >> 6, low) {
            (0, _) => return Ok(Prefix::Length(u64::from(low))),
            (1, _) => {
                let length = u64::from(low) << 8 | u64::from(self.byte()?);
                return Ok(Prefix::Length(length));
            }
            (2, 0) => 4,
            (2, 1) => 8,
            (3, _) => return Ok(Prefix::Special(low)),
            _ => return Err(BAD),
        };
        let bytes = self.take(more)?;
        let length = bytes
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        Ok(Prefix::Length(length))
    }

    pub fn length(&mut self) -> Read<usize> {
        usize::try_from(self.number()?).map_err(|_| BAD)
    }

    /// A number that may have 64 bits.
    pub fn number(&mut self) -> Read<u64> {
        match self.prefix()? {
            Prefix::Length(length) => Ok(length),
            Prefix::Special(_) => Err(BAD),
        }
    }

    /// Milliseconds since the Unix epoch.
    pub fn time(&mut self) -> Read<u64> {
        let bytes = self.take(8)?;
        bytes
            .first_chunk()
            .map(|time| u64::from_le_bytes(*time))
            .ok_or(BAD)
    }

    /// Counts an element that the caller keeps.
    pub fn note_element(&mut self) -> Read<()> {
        self.elements.count_memory(ELEMENT_BYTES)
    }

    /// The elements of a `listpack`.
    pub fn listpack(&mut self) -> Read<Vec<Bytes>> {
        self.compact(compact::listpack)?;
        Ok(self.found())
    }

    pub fn text(&mut self) -> Read<Bytes> {
        let bytes = match self.prefix()? {
            Prefix::Length(length) => {
                return self.take(usize::try_from(length).map_err(|_| BAD)?);
            }
            Prefix::Special(3) => {
                let (from, to) = (self.length()?, self.length()?);
                let compressed = self.take(from)?;
                self.elements.count_memory(to)?;
                return Ok(lzf::decompress(&compressed, to).ok_or(BAD)?.into());
            }
            Prefix::Special(width @ 0..3) => self.take(1 << width)?,
            Prefix::Special(_) => return Err(BAD),
        };
        let number = match bytes[..] {
            [one] => i32::from(one as i8),
            [low, high] => i32::from(i16::from_le_bytes([low, high])),
            _ => i32::from_le_bytes(*bytes.first_chunk().ok_or(BAD)?),
        };
        Ok(number.to_string().into())
    }

    /// So many strings.
    fn texts(&mut self, count: usize) -> Read<Vec<Bytes>> {
        for _ in 0..count {
            let text = self.text()?;
            self.elements.push(text)?;
        }
        Ok(self.found())
    }

    /// The elements of a string that holds a whole collection.
    fn compact(&mut self, read: fn(Bytes, &mut Elements<'_>) -> Read<()>) -> Read<()> {
        let whole = self.text()?;
        read(whole, &mut self.elements)
    }

    fn found(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.elements.found)
    }

    /// A type byte, and the value after it.
    pub(super) fn content(&mut self, is_of_valkey: bool) -> Read<Content> {
        let kind = self.byte()?;
        let content = match kind {
            deadlines::KIND_VALKEY if is_of_valkey => Content::Hash(deadlines::read_valkey(self)?),
            22.. if is_of_valkey => return Err(UNKNOWN),
            0 => Content::String(self.text()?),
            1 | 2 => {
                let count = self.length()?;
                let elements = self.texts(count)?;
                match kind {
                    1 => Content::List(elements),
                    _ => Content::Set(elements),
                }
            }
            3 | 5 => self.scored(kind == 5)?,
            4 => {
                let fields = self.length()?;
                hash_of(&self.texts(fields.checked_mul(2).ok_or(BAD)?)?)?
            }
            6 | 7 => return Err(MODULE),
            9 => self.hash(compact::zipmap)?,
            10 => {
                self.compact(compact::ziplist)?;
                Content::List(self.found())
            }
            11 => {
                self.compact(compact::intset)?;
                Content::Set(self.found())
            }
            12 => self.sorted_set(compact::ziplist)?,
            13 => self.hash(compact::ziplist)?,
            14 => {
                for _ in 0..self.length()? {
                    self.compact(compact::ziplist)?;
                }
                Content::List(self.found())
            }
            16 => self.hash(compact::listpack)?,
            17 => self.sorted_set(compact::listpack)?,
            18 => self.quicklist()?,
            20 => {
                self.compact(compact::listpack)?;
                Content::Set(self.found())
            }
            15 | 19 | 21 | 26 | 27 => Content::Stream(stream::read(kind, self)?),
            22..=25 => Content::Hash(deadlines::read(kind, self)?),
            28 => return Err(ARRAY),
            _ => return Err(UNKNOWN),
        };
        let is_empty = match &content {
            Content::String(_) | Content::Stream(_) => false,
            Content::List(elements) | Content::Set(elements) => elements.is_empty(),
            Content::Hash(fields) => fields.is_empty(),
            Content::SortedSet(members) => members.is_empty(),
        };
        // An empty collection does not exist.
        if is_empty {
            return Err(BAD);
        }
        Ok(content)
    }

    /// Nodes that are one long element, or a `listpack` of many.
    fn quicklist(&mut self) -> Read<Content> {
        for _ in 0..self.length()? {
            match self.length()? {
                1 => {
                    let element = self.text()?;
                    self.elements.push(element)?;
                }
                2 => self.compact(compact::listpack)?,
                _ => return Err(BAD),
            }
        }
        Ok(Content::List(self.found()))
    }

    fn hash(&mut self, read: fn(Bytes, &mut Elements<'_>) -> Read<()>) -> Read<Content> {
        self.compact(read)?;
        hash_of(&self.found())
    }

    /// Members, each followed by the text of its score.
    fn sorted_set(&mut self, read: fn(Bytes, &mut Elements<'_>) -> Read<()>) -> Read<Content> {
        self.compact(read)?;
        let found = self.found();
        if !found.len().is_multiple_of(2) {
            return Err(BAD);
        }
        let scored = found.chunks_exact(2).map(|pair| {
            let score = float::parse(&pair[1]).ok_or(BAD)?;
            Ok((pair[0].clone(), score))
        });
        Ok(Content::SortedSet(scored.collect::<Read<_>>()?))
    }

    /// Members with scores of eight bytes, or with scores as texts.
    fn scored(&mut self, binary: bool) -> Read<Content> {
        let mut members = Vec::new();
        for _ in 0..self.length()? {
            let member = self.text()?;
            self.elements.count_memory(ELEMENT_BYTES)?;
            let score = if binary {
                f64::from_le_bytes(*self.take(8)?.first_chunk().ok_or(BAD)?)
            } else {
                match self.byte()? {
                    0xFD => f64::NAN,
                    0xFE => f64::INFINITY,
                    0xFF => f64::NEG_INFINITY,
                    length => float::parse(&self.take(usize::from(length))?).ok_or(BAD)?,
                }
            };
            if score.is_nan() {
                return Err(BAD);
            }
            members.push((member, score));
        }
        Ok(Content::SortedSet(members))
    }
}

/// The hash of fields that are each followed by their value.
fn hash_of(texts: &[Bytes]) -> Read<Content> {
    let (pairs, []) = texts.as_chunks() else {
        return Err(BAD);
    };
    let fields = pairs.iter().cloned().map(|[name, value]| Field {
        name,
        value,
        deadline_ms: None,
    });
    Ok(Content::Hash(fields.collect()))
}
