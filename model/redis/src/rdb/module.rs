//! The data of Redis's modules. RangeKV holds one kind of it: JSON documents.
//!
//! ```text
//! id | (tag | number or string) × any number | 0        a value, or data that belongs to no key
//! name, 9 letters of 6 bits | encoding, 10 bits         the id
//! ```
//!
//! A document is one string of JSON text. In encoding 2, the name of an index may follow it.

use super::{kind, Content, Reader, Writer, BAD};
use crate::error::CommandError;

type Read<T> = Result<T, CommandError>;

pub(super) const UNSUPPORTED: CommandError = CommandError::Of(
    "ERR Bad data format: RangeKV can't hold values of modules other than RedisJSON 2 and later, such as vector sets",
);

const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const ENCODING_BITS: u32 = 10;
const JSON: &str = "ReJSON-RL";
/// The modules that write a count of their indexes, even if it is 0.
const INDEXING: [&str; 3] = [JSON, "ft_index0", "scdtype00"];

/// The tags.
const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

/// Says whose data follows.
#[derive(Clone, Copy)]
pub(super) struct Id(pub u64);

impl Id {
    fn name(self) -> String {
        let letter = |at: u64| char::from(LETTERS[(self.0 >> (58 - 6 * at) & 63) as usize]);
        (0..9).map(letter).collect()
    }

    fn encoding(self) -> u64 {
        self.0 % (1 << ENCODING_BITS)
    }

    /// Whether a value with this id is a document that RangeKV can read.
    pub fn is_document(self) -> bool {
        self.name() == JSON && matches!(self.encoding(), 2 | 3)
    }
}

impl std::fmt::Display for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.name() {
            name if name == JSON => write!(f, "{name} in its encoding {}", self.encoding()),
            name => f.write_str(&name),
        }
    }
}

/// Writes a document in encoding 3.
pub(crate) fn write_document(text: &[u8], out: &mut Writer) {
    let bits = |letter| LETTERS.iter().take_while(|it| **it != letter).count() as u64;
    let name = JSON
        .bytes()
        .fold(0, |name, letter| name << 6 | bits(letter));
    out.begin(kind::MODULE).number(name << ENCODING_BITS | 3);
    out.number(STRING).text(text).number(END);
}

/// Reads a value behind its id.
pub(super) fn read_document(id: Id, reader: &mut Reader<'_>) -> Read<Content> {
    if !id.is_document() {
        return Err(UNSUPPORTED);
    }
    if reader.number()? != STRING {
        return Err(BAD);
    }
    let text = reader.text()?;
    pass(reader, None)?;
    Ok(Content::Json(text))
}

/// Passes over data that belongs to no key. Returns its module, unless the data only says that there are no indexes.
pub(super) fn pass_keyless(reader: &mut Reader<'_>, piece_bytes: usize) -> Read<Option<Id>> {
    let id = Id(reader.number()?);
    // This says whether the data stands before or behind the keys.
    if reader.number()? != UNSIGNED {
        return Err(BAD);
    }
    reader.number()?;
    let is_empty = pass(reader, Some(piece_bytes))? && INDEXING.contains(&&id.name()[..]);
    Ok((!is_empty).then_some(id))
}

/// Passes over the rest of a module's data. Returns whether it has nothing but zeros. In a file, each string is read in
/// pieces of `piece_bytes`.
pub(super) fn pass(reader: &mut Reader<'_>, piece_bytes: Option<usize>) -> Read<bool> {
    let mut is_empty = true;
    loop {
        if let Some(bytes) = piece_bytes {
            reader.begin_piece(bytes);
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
