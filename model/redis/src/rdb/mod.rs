//! Values in the format of Redis's snapshots (RDB): what `DUMP` answers and `RESTORE` takes.
//!
//! ```text
//! type, 1 byte | value | version, 2 bytes | checksum, 8 bytes      numbers are little-endian
//! ```
//!
//! Redis writes small collections as `listpack` and the like. This module reads all of these forms, those of older
//! versions included ([`read`]), and writes the plain ones. It compresses nothing.
//!
//! The version rises with many releases of Redis, while most types stay as they are. So a payload is read whatever its
//! version. Redis refuses versions above its own, so a payload is written with the first version that had its type.
//!
//! The source is the documentation of the format by its community (<https://rdb.fnordig.de/file_format.html>), and
//! payloads that Redis 7.2 to 8.8 and Valkey 9 wrote.
//!
//! Invariant: a payload that is damaged, or made to do harm, gets an error. It makes this module use no more than
//! [`BUDGET_BYTES`](read::BUDGET_BYTES) beyond its own length.

mod checksum;
mod compact;
pub(crate) mod deadlines;
mod lzf;
mod read;

use super::error::CommandError;
use super::float;
use super::number::parse_int;
use crate::types::stream::dump as stream;
use bytes::Bytes;
pub(crate) use compact::Listpack;
pub(crate) use read::{Content, Reader, BAD};

/// Valkey counts its versions from here on, since Valkey 9. Above 21, its types are not those of Redis.
const VALKEY_VERSION: u16 = 80;
const FOOTER_BYTES: usize = 10;

/// The type byte of a value.
pub(crate) mod kind {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    /// With scores as texts.
    pub const SORTED_SET: u8 = 3;
    pub const HASH: u8 = 4;
}

/// A field of a hash.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Field {
    pub name: Bytes,
    pub value: Bytes,
    /// When it expires, in milliseconds since the Unix epoch; below 2^63.
    pub deadline_ms: Option<u64>,
}

impl Field {
    /// Whether it has not expired at `now_ms`.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.deadline_ms.is_none_or(|at| at > now_ms)
    }
}

/// A payload that is being written.
#[derive(Default, Debug)]
pub(crate) struct Writer(Vec<u8>);

impl Writer {
    /// Begins with a type byte.
    pub fn new(kind: u8) -> Self {
        Writer(vec![kind])
    }

    /// Anything of one byte.
    pub fn byte(&mut self, byte: u8) -> &mut Self {
        self.0.push(byte);
        self
    }

    /// The payload without a footer.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Bytes so far.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// A number of elements or bytes.
    pub fn length(&mut self, length: usize) -> &mut Self {
        match length {
            0..0x40 => self.0.push(length as u8),
            0x40..0x4000 => self.0.extend((length as u16 | 0x4000).to_be_bytes()),
            _ => {
                self.0.push(0x80);
                self.0.extend((length as u32).to_be_bytes());
            }
        }
        self
    }

    /// A string. Integers of up to 32 bits get a short form.
    pub fn text(&mut self, text: &[u8]) -> &mut Self {
        let number = parse_int(text).and_then(|number| i32::try_from(number).ok());
        let Some(number) = number else {
            self.length(text.len()).0.extend_from_slice(text);
            return self;
        };
        match (i8::try_from(number), i16::try_from(number)) {
            (Ok(number), _) => self.0.extend([0xC0, number as u8]),
            (_, Ok(number)) => {
                self.0.push(0xC1);
                self.0.extend(number.to_le_bytes());
            }
            _ => {
                self.0.push(0xC2);
                self.0.extend(number.to_le_bytes());
            }
        }
        self
    }

    /// Bytes as they are.
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    /// A number that may have 64 bits.
    pub fn number(&mut self, number: u64) -> &mut Self {
        match u32::try_from(number) {
            Ok(number) => self.length(number as usize),
            Err(_) => self.byte(0x81).raw(&number.to_be_bytes()),
        }
    }

    /// The score of the member before it.
    pub fn score(&mut self, score: f64) -> &mut Self {
        if score.is_infinite() {
            return self.byte(if score > 0.0 { 0xFE } else { 0xFF });
        }
        let text = float::text(score);
        self.byte(text.len() as u8).raw(text.as_bytes())
    }

    /// The payload with its footer.
    pub fn finish(mut self) -> Vec<u8> {
        let version: u16 = match self.0.first().copied() {
            // Redis 2.6, the first with `RESTORE`.
            Some(kind::STRING..=kind::HASH) => 6,
            Some(stream::KIND_5_0) => 9,
            Some(stream::KIND_7_2) => 11,
            Some(deadlines::KIND) => 12,
            Some(stream::KIND_8_6) => 13,
            Some(stream::KIND_8_8) => 14,
            Some(deadlines::KIND_VALKEY) => VALKEY_VERSION,
            // Redis 7.0: its streams, and libraries of functions.
            _ => 10,
        };
        self.0.extend(version.to_le_bytes());
        let sum = checksum::of(&self.0);
        self.0.extend(sum.to_le_bytes());
        self.0
    }
}

/// The payload without its footer, and its version, if the checksum is right.
pub(crate) fn check(payload: &Bytes) -> Result<(Bytes, u16), CommandError> {
    const WRONG: CommandError = CommandError::Of("ERR DUMP payload version or checksum are wrong");
    let length = payload.len().checked_sub(FOOTER_BYTES).ok_or(WRONG)?;
    let (signed, sum) = payload.split_at(length + 2);
    if checksum::of(signed).to_le_bytes() != *sum {
        return Err(WRONG);
    }
    let version = u16::from_le_bytes([signed[length], signed[length + 1]]);
    Ok((payload.slice(..length), version))
}

/// The value in a payload. A payload is read whole or not at all: the error says what RangeKV can't hold.
pub(crate) fn value(payload: &Bytes, spend: read::Spend<'_>) -> Result<Content, CommandError> {
    let (payload, version) = check(payload)?;
    let mut reader = Reader::new(payload, spend);
    let content = reader.content(version >= VALKEY_VERSION)?;
    // A later version may have added something.
    if !reader.is_empty() {
        return Err(BAD);
    }
    Ok(content)
}
