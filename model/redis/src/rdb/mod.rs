//! Values in the format of Redis's snapshots (RDB): what `DUMP` answers and `RESTORE` takes.
//!
//! ```text
//! type, 1 byte | value | version, 2 bytes | checksum, 8 bytes      numbers are little-endian
//! ```
//!
//! Redis writes small collections as `listpack` and the like. This module reads all of these forms, those of older
//! versions included ([`read`]), and writes the plain ones. It compresses nothing.
//!
//! A whole snapshot is a [`mod@file`], whose values are read and written in chunks. [`digest`] compares them.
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
pub mod digest;
pub(crate) mod field_ttls;
pub mod file;
mod input;
mod listpack;
mod lzf;
pub(crate) mod module;
mod read;
mod write;

use super::error::CommandError;
use bytes::Bytes;
pub(crate) use listpack::Listpack;
pub(crate) use read::{BAD, ContentSink, RdbReader, RdbResult, RdbValue};
pub use write::RdbDialect;
pub(crate) use write::RdbWriter;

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
    /// A value of a [module](super::module).
    pub const MODULE: u8 = 7;
    /// A library of functions.
    pub const LIBRARY: u8 = 0xF5;
}

/// A field of a hash.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct HashField {
    pub name: Bytes,
    pub value: Bytes,
    /// When it expires, in milliseconds since the Unix epoch; below 2^63.
    pub expiry_ms: Option<u64>,
}

impl HashField {
    /// A field without an expiry time.
    fn lasting([name, value]: [Bytes; 2]) -> HashField {
        HashField {
            name,
            value,
            expiry_ms: None,
        }
    }

    /// Whether it has not expired at `now_ms`.
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.expiry_ms.is_none_or(|at| at > now_ms)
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
pub(crate) fn value(payload: &Bytes, spend: read::WorkCallback<'_>) -> read::RdbResult<RdbValue> {
    let (payload, version) = check(payload)?;
    let mut reader = RdbReader::new(payload, spend);
    let (kind, mut whole) = (reader.byte()?, None);
    reader.value(kind, version >= VALKEY_VERSION, &mut |content| {
        whole = Some(content);
        Ok(())
    })?;
    // An empty collection does not exist. And a later version may have added something.
    whole.filter(|_| reader.is_empty()).ok_or(BAD)
}
