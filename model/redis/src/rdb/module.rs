//! The data of Redis's modules. RangeKV holds two kinds of it: JSON documents and suggestion dictionaries.
//!
//! ```text
//! id | (tag | number or string) × any number | 0        a value, or data that belongs to no key
//! name, 9 letters of 6 bits | encoding, 10 bits         the id
//! ```
//!
//! A document is one string of JSON text. In encoding 2, the name of an index may follow it.
//! A dictionary is a count, and for each entry a text, a score and a payload. In encoding 2, a number follows each entry.
//! Its strings end with a zero byte.

use super::{BAD, ContentSink, RdbReader, RdbValue, RdbWriter, kind};
use crate::error::CommandError;
use crate::rdb::RdbResult;
use bytes::Bytes;

pub(super) const UNSUPPORTED: CommandError = CommandError::Of(
    "ERR Bad data format: RangeKV can't hold values of modules other than suggestions and RedisJSON 2 and later, such as vector sets",
);

const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const ENCODING_BITS: u32 = 10;
const JSON: &str = "ReJSON-RL";
const DICTIONARY: &str = "trietype0";
/// The modules that write a count of their indexes, even if it is 0.
const INDEXING: [&str; 3] = [JSON, "ft_index0", "scdtype00"];

/// The tags.
const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

/// An entry of a suggestion dictionary.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Suggestion {
    pub text: Bytes,
    pub score: f32,
    /// Empty if there is none.
    pub payload: Bytes,
}

/// Says whose data follows.
#[derive(Clone, Copy)]
pub(super) struct ModuleId(pub u64);

impl ModuleId {
    fn name(self) -> String {
        let letter = |at: u64| char::from(LETTERS[(self.0 >> (58 - 6 * at) & 63) as usize]);
        (0..9).map(letter).collect()
    }

    fn encoding(self) -> u64 {
        self.0 % (1 << ENCODING_BITS)
    }

    /// Whether RangeKV can read a value with this id.
    pub fn is_supported(self) -> bool {
        matches!(
            (self.name().as_str(), self.encoding()),
            (JSON, 2 | 3) | (DICTIONARY, 1 | 2)
        )
    }
}

impl std::fmt::Display for ModuleId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.name() {
            name if name == JSON => write!(f, "{name} in its encoding {}", self.encoding()),
            name => f.write_str(&name),
        }
    }
}

fn begin(name: &str, encoding: u64, out: &mut RdbWriter) {
    let bits = |letter| LETTERS.iter().take_while(|it| **it != letter).count() as u64;
    let name = name
        .bytes()
        .fold(0, |name, letter| name << 6 | bits(letter));
    out.begin(kind::MODULE)
        .number(name << ENCODING_BITS | encoding);
}

/// Writes a document in encoding 3.
pub(crate) fn write_document(text: &[u8], out: &mut RdbWriter) {
    begin(JSON, 3, out);
    out.number(STRING).text(text).number(END);
}

/// Writes a dictionary in encoding 1. `entries` calls [`write_suggestion`] `count` times.
pub(crate) fn write_dictionary(
    count: u64,
    out: &mut RdbWriter,
    entries: impl FnOnce(&mut RdbWriter),
) {
    begin(DICTIONARY, 1, out);
    entries(out.number(UNSIGNED).number(count));
    out.number(END);
}

pub(crate) fn write_suggestion(text: &[u8], score: f32, payload: &[u8], out: &mut RdbWriter) {
    let string = |out: &mut RdbWriter, bytes: &[u8]| {
        out.number(STRING).length(bytes.len() + 1);
        out.raw(bytes).byte(0);
    };
    string(out, text);
    out.number(DOUBLE).raw(&f64::from(score).to_le_bytes());
    string(out, payload);
}

/// Reads a value behind its id.
pub(super) fn read(id: ModuleId, reader: &mut RdbReader, emit: ContentSink) -> RdbResult<()> {
    id.is_supported().ok_or(UNSUPPORTED)?;
    if id.name() == JSON {
        let text = tagged(reader, STRING)?.text()?;
        pass(reader, None)?;
        return emit(RdbValue::Json(text));
    }
    tagged(reader, UNSIGNED)?.parts((RdbValue::Suggestions, emit), |reader, all| {
        all.push(Suggestion {
            text: terminated(reader)?,
            score: tagged(reader, DOUBLE)?.score(true)? as f32,
            payload: terminated(reader)?,
        });
        if id.encoding() == 2 {
            tagged(reader, UNSIGNED)?.number()?;
        }
        Ok(())
    })?;
    tagged(reader, END).map(|_| ())
}

/// The reader behind the next tag, which must be `tag`.
fn tagged<'r, 'a>(reader: &'r mut RdbReader<'a>, tag: u64) -> RdbResult<&'r mut RdbReader<'a>> {
    (reader.number()? == tag).then_some(reader).ok_or(BAD)
}

/// A string without the zero byte at its end.
fn terminated(reader: &mut RdbReader) -> RdbResult<Bytes> {
    let string = tagged(reader, STRING)?.element()?;
    Ok(string.slice(..string.len().checked_sub(1).ok_or(BAD)?))
}

/// Passes over data that belongs to no key. Returns its module, unless the data only says that there are no indexes.
pub(super) fn pass_keyless(
    reader: &mut RdbReader,
    chunk_bytes: usize,
) -> RdbResult<Option<ModuleId>> {
    let id = ModuleId(reader.number()?);
    // This says whether the data stands before or behind the keys.
    if reader.number()? != UNSIGNED {
        return Err(BAD);
    }
    reader.number()?;
    let is_empty = pass(reader, Some(chunk_bytes))? && INDEXING.contains(&&id.name()[..]);
    Ok((!is_empty).then_some(id))
}

/// Passes over the rest of a module's data. Returns whether it has nothing but zeros. In a file, each string is read in
/// chunks of `chunk_bytes`.
pub(super) fn pass(reader: &mut RdbReader, chunk_bytes: Option<usize>) -> RdbResult<bool> {
    let mut is_empty = true;
    loop {
        if let Some(bytes) = chunk_bytes {
            reader.begin_chunk(bytes);
        }
        let tag = reader.number()?;
        match tag {
            END => return Ok(is_empty),
            SIGNED | UNSIGNED => is_empty &= reader.number()? == 0,
            FLOAT => drop(reader.take(4)?),
            DOUBLE => drop(reader.take(8)?),
            STRING => reader.value(kind::STRING, false, &mut |_| Ok(()))?,
            _ => return Err(UNSUPPORTED),
        }
        is_empty &= tag <= UNSIGNED;
    }
}
