//! Writes values in their plain forms: as the payload of a `DUMP`, or into a [file](super::file).

use super::{VALKEY_VERSION, checksum, field_ttls, kind};
use crate::float;
use crate::number::parse_int;
use crate::types::data_type::DUMP_BYTES_MAX;
use crate::types::stream::dump as stream;
use rangekv_model::memory::make;
use std::io;

/// A file's bytes are passed on when there are so many.
const BUFFER_BYTES: usize = 256 << 10;

/// The oldest server that must be able to read what is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RdbDialect {
    /// No functions. Streams lose their counters, and consumers their time of activity.
    Redis6_2,
    /// Consumers lose their time of activity.
    Redis7_0,
    /// Also Valkey 8. No expiry times of fields.
    Redis7_2,
    /// No streams with idempotent ids or released entries.
    Redis7_4,
    /// All that RangeKV holds. No other dialect has JSON documents or suggestions.
    #[default]
    Redis8_8,
    /// As Redis 7.4, in a form that Redis does not read.
    Valkey9,
}

impl RdbDialect {
    /// Whether it reads files of this version.
    pub(super) fn reads(self, version: u16) -> bool {
        version
            <= match self {
                RdbDialect::Redis6_2 => 9,
                RdbDialect::Redis7_0 => 10,
                RdbDialect::Valkey9 if version == VALKEY_VERSION => version,
                RdbDialect::Redis7_2 | RdbDialect::Valkey9 => 11,
                RdbDialect::Redis7_4 => 12,
                RdbDialect::Redis8_8 => 14,
            }
    }
}

/// The first version that had this type byte.
pub(super) fn version_of(kind: u8) -> u16 {
    match kind {
        // Redis 2.6, the first with `RESTORE`.
        kind::STRING..=kind::HASH => 6,
        kind::MODULE => 8,
        stream::KIND_5_0 => 9,
        stream::KIND_7_2 => 11,
        field_ttls::KIND => 12,
        stream::KIND_8_6 => 13,
        stream::KIND_8_8 => 14,
        field_ttls::KIND_VALKEY => VALKEY_VERSION,
        // Redis 7.0: its streams, and libraries of functions.
        _ => 10,
    }
}

/// A payload or a file that is being written. The default is a payload.
#[derive(Default)]
pub(crate) struct RdbWriter {
    bytes: Vec<u8>,
    pub dialect: RdbDialect,
    /// Idempotent ids that have expired at this time are left out, ms since the Unix epoch.
    pub now_ms: u64,
    pub(super) file: Option<Box<RdbOutput>>,
}

/// The destination of a file that is being written.
pub(super) struct RdbOutput {
    pub sink: Box<dyn io::Write>,
    /// Nothing is written after an error.
    pub error: Option<io::Error>,
    /// Of all bytes that the sink has got.
    pub checksum: u64,
    /// The name of the key whose value comes next, and the type byte of the last value.
    pub key: Vec<u8>,
    pub kind: u8,
}

impl RdbWriter {
    /// Begins a value with its type byte.
    pub fn begin(&mut self, kind: u8) -> &mut Self {
        self.byte(kind);
        if let Some(mut file) = self.file.take() {
            file.kind = kind;
            self.text(&file.key);
            self.file = Some(file);
        }
        self
    }

    /// Says that so many bytes follow which are not read from records. A payload [asks](make) for their memory.
    pub fn expect(&mut self, bytes: u64) -> &mut Self {
        if self.file.is_none() {
            make(bytes.min(DUMP_BYTES_MAX as u64) as usize);
        }
        self
    }

    /// To be called between elements. Returns false if more are of no use: a payload has more than [`DUMP_BYTES_MAX`], or a
    /// file has failed.
    pub fn goes_on(&mut self) -> bool {
        match &self.file {
            None => self.bytes.len() <= DUMP_BYTES_MAX,
            Some(file) if self.bytes.len() < BUFFER_BYTES => file.error.is_none(),
            Some(_) => self.drain(),
        }
    }

    /// Passes a file's bytes on. Returns whether that has always worked.
    pub(super) fn drain(&mut self) -> bool {
        let file = self.file.as_mut().expect("a payload stays in memory");
        if file.error.is_none() {
            file.checksum = checksum::extend(file.checksum, &self.bytes);
            file.error = file.sink.write_all(&self.bytes).err();
        }
        self.bytes.clear();
        file.error.is_none()
    }

    /// Anything of one byte.
    pub fn byte(&mut self, byte: u8) -> &mut Self {
        self.bytes.push(byte);
        self
    }

    /// The payload without a footer.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Bytes so far.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// A number of elements or bytes.
    pub fn length(&mut self, length: usize) -> &mut Self {
        match length {
            0..0x40 => self.byte(length as u8),
            0x40..0x4000 => self.raw(&(length as u16 | 0x4000).to_be_bytes()),
            _ => self.byte(0x80).raw(&(length as u32).to_be_bytes()),
        }
    }

    /// A string. Integers of up to 32 bits get a short form.
    pub fn text(&mut self, text: &[u8]) -> &mut Self {
        let number = parse_int(text).and_then(|number| i32::try_from(number).ok());
        let Some(number) = number else {
            return self.length(text.len()).raw(text);
        };
        let bytes = number.to_le_bytes();
        match number {
            -0x80..0x80 => self.byte(0xC0).raw(&bytes[..1]),
            -0x8000..0x8000 => self.byte(0xC1).raw(&bytes[..2]),
            _ => self.byte(0xC2).raw(&bytes),
        }
    }

    /// Bytes as they are.
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.bytes.extend_from_slice(bytes);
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
        let version = version_of(self.bytes.first().copied().unwrap_or(kind::LIBRARY));
        self.bytes.extend(version.to_le_bytes());
        let sum = checksum::of(&self.bytes);
        self.bytes.extend(sum.to_le_bytes());
        self.bytes
    }
}
