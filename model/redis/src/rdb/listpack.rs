//! Small collections as Redis keeps them in memory, and writes them: all elements in one string.
//!
//! ```text
//! listpack   bytes, 4 | count, 2 | (encoding | element | length of both, backwards) × count | FF
//! ziplist    bytes, 4 | last, 4 | count, 2 | (length of the one before | encoding | element) × count | FF
//! zipmap     count, 1 | (length | field | length | unused, 1 | value | unused bytes) × count | FF
//! intset     width, 4 | count, 4 | integer × count
//! ```
//!
//! Numbers are little-endian, except in the lengths within a ziplist. Redis 7 writes listpacks and intsets. Counts and
//! totals are not needed to read the elements, and not compared with them.

use super::read::{BAD, ElementBuffer};
use crate::number::parse_int;
use crate::rdb::RdbResult;
use bytes::{Buf, Bytes};

const END: u8 = 0xFF;

fn take(from: &mut Bytes, count: usize) -> RdbResult<Bytes> {
    if count > from.len() {
        return Err(BAD);
    }
    Ok(from.split_to(count))
}

fn byte(from: &mut Bytes) -> RdbResult<u8> {
    Ok(take(from, 1)?[0])
}

/// A big-endian number.
fn length(from: &mut Bytes, bytes: usize) -> RdbResult<usize> {
    Ok(take(from, bytes)?.get_uint(bytes) as usize)
}

/// A little-endian number without sign.
fn little(from: &mut Bytes, bytes: usize) -> RdbResult<usize> {
    Ok(take(from, bytes)?.get_uint_le(bytes) as usize)
}

/// The text of a little-endian integer of so many bytes, with sign.
fn integer(from: &mut Bytes, bytes: usize) -> RdbResult<Bytes> {
    Ok(number(take(from, bytes)?.get_int_le(bytes)))
}

fn number(number: i64) -> Bytes {
    number.to_string().into()
}

pub(super) fn listpack(mut from: Bytes, elements: &mut ElementBuffer<'_>) -> RdbResult<()> {
    take(&mut from, 6)?;
    loop {
        let before = from.len();
        let encoding = byte(&mut from)?;
        let low = |bits: u32| usize::from(encoding) & ((1 << bits) - 1);
        let element = match encoding {
            END => return Ok(()),
            0..0x80 => number(i64::from(encoding)),
            0x80..0xC0 => take(&mut from, low(6))?,
            0xC0..0xE0 => {
                let bits = (low(5) << 8 | usize::from(byte(&mut from)?)) as i64;
                // The highest of the 13 bits is the sign.
                number(bits << 51 >> 51)
            }
            0xE0..0xF0 => {
                let length = low(4) << 8 | usize::from(byte(&mut from)?);
                take(&mut from, length)?
            }
            0xF0 => {
                let length = little(&mut from, 4)?;
                take(&mut from, length)?
            }
            0xF1..=0xF3 => integer(&mut from, low(2) + 1)?,
            0xF4 => integer(&mut from, 8)?,
            _ => return Err(BAD),
        };
        let length = before - from.len();
        take(&mut from, backwards(length))?;
        elements.push(element)?;
    }
}

/// A `listpack` that is being written, without its header.
#[derive(Default, Debug)]
pub(crate) struct Listpack {
    bytes: Vec<u8>,
    count: usize,
}

impl Listpack {
    /// Elements so far.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Their encoded size, without the header.
    pub fn element_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Adds an integer.
    pub fn number(&mut self, number: i64) {
        let bytes = number.to_le_bytes();
        match number {
            0..0x80 => self.element(&[bytes[0]], &[]),
            -0x1000..0x1000 => {
                let bits = number as u16 & 0x1FFF | 0xC000;
                self.element(&bits.to_be_bytes(), &[]);
            }
            -0x8000..0x8000 => self.element(&[0xF1], &bytes[..2]),
            -0x80_0000..0x80_0000 => self.element(&[0xF2], &bytes[..3]),
            -0x8000_0000..0x8000_0000 => self.element(&[0xF3], &bytes[..4]),
            _ => self.element(&[0xF4], &bytes),
        }
    }

    /// Adds a text. Integers get their own form.
    pub fn text(&mut self, text: &[u8]) {
        if let Some(number) = parse_int(text) {
            return self.number(number);
        }
        match text.len() {
            0..0x40 => self.element(&[0x80 | text.len() as u8], text),
            0x40..0x1000 => self.element(&(0xE000 | text.len() as u16).to_be_bytes(), text),
            _ => {
                let length = (text.len() as u32).to_le_bytes();
                self.element(&[&[0xF0], &length[..]].concat(), text);
            }
        }
    }

    fn element(&mut self, encoding: &[u8], data: &[u8]) {
        self.bytes.extend_from_slice(encoding);
        self.bytes.extend_from_slice(data);
        let length = encoding.len() + data.len();
        let groups = backwards(length);
        for group in (0..groups).rev() {
            let more = if group + 1 < groups { 0x80 } else { 0 };
            self.bytes.push((length >> (7 * group)) as u8 & 0x7F | more);
        }
        self.count += 1;
    }

    /// Adds the elements of another one.
    pub fn append(&mut self, other: Listpack) {
        self.bytes.extend(other.bytes);
        self.count += other.count;
    }

    /// The whole `listpack`.
    pub fn finish(self) -> Vec<u8> {
        let total = (self.bytes.len() + 7) as u32;
        // The greatest number means that the elements must be counted.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        let header = [&total.to_le_bytes()[..], &count.to_le_bytes()];
        [&header.concat(), &self.bytes[..], &[END]].concat()
    }
}

/// Bytes that the length of an element takes behind it, in groups of 7 bits.
fn backwards(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..16383 => 2,
        16383..2097151 => 3,
        2097151..268435455 => 4,
        _ => 5,
    }
}

pub(super) fn ziplist(mut from: Bytes, elements: &mut ElementBuffer<'_>) -> RdbResult<()> {
    take(&mut from, 10)?;
    loop {
        match byte(&mut from)? {
            END => return Ok(()),
            0xFE => drop(take(&mut from, 4)?),
            _ => {}
        }
        let encoding = byte(&mut from)?;
        let low = usize::from(encoding) & 0x3F;
        let element = match encoding {
            0..0x40 => take(&mut from, low)?,
            0x40..0x80 => {
                let length = low << 8 | usize::from(byte(&mut from)?);
                take(&mut from, length)?
            }
            0x80 => {
                let length = length(&mut from, 4)?;
                take(&mut from, length)?
            }
            0xC0 => integer(&mut from, 2)?,
            0xD0 => integer(&mut from, 4)?,
            0xE0 => integer(&mut from, 8)?,
            0xF0 => integer(&mut from, 3)?,
            0xFE => integer(&mut from, 1)?,
            0xF1..=0xFD => number(i64::from(encoding) - 0xF1),
            _ => return Err(BAD),
        };
        elements.push(element)?;
    }
}

pub(super) fn zipmap(mut from: Bytes, elements: &mut ElementBuffer<'_>) -> RdbResult<()> {
    take(&mut from, 1)?;
    // `None` at the end.
    let length = |from: &mut Bytes| match byte(from)? {
        END => Ok(None),
        0xFE => little(from, 4).map(Some),
        length => Ok(Some(usize::from(length))),
    };
    while let Some(field) = length(&mut from)? {
        elements.push(take(&mut from, field)?)?;
        let value = length(&mut from)?.ok_or(BAD)?;
        let unused = byte(&mut from)?;
        elements.push(take(&mut from, value)?)?;
        take(&mut from, usize::from(unused))?;
    }
    Ok(())
}

pub(super) fn intset(mut from: Bytes, elements: &mut ElementBuffer<'_>) -> RdbResult<()> {
    let (width, count) = (little(&mut from, 4)?, little(&mut from, 4)?);
    if !matches!(width, 2 | 4 | 8) || from.len() != count.saturating_mul(width) {
        return Err(BAD);
    }
    while !from.is_empty() {
        elements.push(integer(&mut from, width)?)?;
    }
    Ok(())
}
