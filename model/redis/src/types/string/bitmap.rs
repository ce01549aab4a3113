//! Strings as bits: `SETBIT GETBIT BITCOUNT BITPOS BITOP`. `BITFIELD` is in
//! [`bitfield`](super::bitfield).
//!
//! Bit 0 is the most significant bit of the first byte. A write extends the string with zeros if
//! necessary, and keeps the key's expiry. Parts of a large string that were never written are skipped.

use super::STRING_BYTES_MAX;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::strings::{CHUNK_BYTES, StoredString, StringEdit};
use crate::number::{integer, parse_int};
use crate::types::arguments::{bounded, keyword};
use crate::{WRITTEN_BYTES_MAX, reply};
use bytes::Bytes;
use rangekv_model::eval::BYTES_PER_STEP;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Parses the index of a bit, multiplied by `times`. The bit must lie within the longest string.
pub(crate) fn parse_offset(text: &[u8], times: i64) -> CommandResult<u64> {
    parse_int(text)
        .and_then(|offset| offset.checked_mul(times))
        .and_then(|offset| u64::try_from(offset).ok())
        .filter(|offset| offset >> 3 < STRING_BYTES_MAX)
        .ok_or(CommandError::Of(
            "ERR bit offset is not an integer or out of range",
        ))
}

/// `SETBIT key offset value`: the old bit.
pub(crate) fn setbit(call: &mut CommandCall) -> CommandResult {
    let offset = parse_offset(&call.args[2], 1)?;
    let error = "ERR bit is not an integer or out of range";
    let on = bounded(&call.args[3], 0..=1, error)? as u8;
    let key = call.key(1);
    let text = call.read_string(&key)?;
    let at = offset >> 3;
    let grows = text.as_ref().is_none_or(|text| text.len() <= at);
    let mut edit = StringEdit::new(&key, text, at + 1).of_bits(call.context.cluster);
    let mut byte = [0];
    edit.read(&*call.txn, at, &mut byte);
    let shift = 7 - (offset & 7);
    let old = byte[0] >> shift & 1;
    byte[0] = byte[0] & !(1 << shift) | on << shift;
    edit.write(&*call.txn, at, &byte);
    edit.save(call)?;
    if grows || old != on {
        call.notify(EventClasses::STRING, "setbit", 1);
    }
    Ok(reply::int(i64::from(old)))
}

/// `GETBIT key offset`: 0 beyond the end.
pub(crate) fn getbit(call: &mut CommandCall) -> CommandResult {
    let offset = parse_offset(&call.args[2], 1)?;
    let key = call.key(1);
    let (at, mut bit) = (offset >> 3, 0);
    if let Some(text) = call.read_string(&key)? {
        text.visit(&*call.txn, at, at + 1, &mut |_, byte| {
            bit = byte[0] >> (7 - (offset & 7)) & 1;
            ControlFlow::Continue(())
        });
    }
    Ok(reply::int(i64::from(bit)))
}

/// Parses `BYTE` or `BIT`; returns whether it is `BIT`.
fn parse_unit(text: &[u8]) -> CommandResult<bool> {
    keyword(text, [("byte", false), ("bit", true)])
}

/// The bits `[from, to)` of a range that was typed in bytes or bits; `None` if it is empty.
fn bits_of(start: i64, end: i64, bits: bool, length: u64) -> Option<(u64, u64)> {
    let unit = if bits { 1 } else { 8 };
    let (from, to) = super::span_of(start, end, length * 8 / unit)?;
    Some((from * unit, to * unit))
}

/// The bits of byte `at` that lie in `[from, to)`.
fn mask(at: u64, from: u64, to: u64) -> u8 {
    let (first, last) = (at * 8, at * 8 + 8);
    let head = 0xFFu8 >> from.saturating_sub(first).min(7);
    let tail = 0xFFu16 << last.saturating_sub(to);
    head & tail as u8
}

/// `BITCOUNT key [start [end [BYTE | BIT]]]`. Only Valkey takes a start without an end.
pub(crate) fn bitcount(call: &mut CommandCall) -> CommandResult {
    let range = match &call.args[2..] {
        [] => None,
        [start] => Some((integer(start)?, -1, false)),
        [start, end] => Some((integer(start)?, integer(end)?, false)),
        [start, end, unit] => Some((integer(start)?, integer(end)?, parse_unit(unit)?)),
        _ => return Err(CommandError::Syntax),
    };
    let key = call.key(1);
    let Some(text) = call.read_string(&key)? else {
        return Ok(reply::int(0));
    };
    let bits = match range {
        None => Some((0, text.len() * 8)),
        Some((start, end, _)) if start < 0 && end < 0 && start > end => None,
        Some((start, end, bits)) => bits_of(start, end, bits, text.len()),
    };
    let mut count = 0;
    if let Some((from, to)) = bits {
        text.visit(&*call.txn, from / 8, to.div_ceil(8), &mut |at, bytes| {
            let ones = |byte: &u8| i64::from(byte.count_ones());
            count += bytes.iter().map(ones).sum::<i64>();
            // Some bits of the first and the last byte may lie outside the range.
            let (first, last) = (at, at + bytes.len() as u64 - 1);
            count -= ones(&(bytes[0] & !mask(first, from, to)));
            if last > first {
                count -= ones(&(bytes[bytes.len() - 1] & !mask(last, from, to)));
            }
            ControlFlow::Continue(())
        });
    }
    Ok(reply::int(count))
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`: the first such bit, or -1. The string counts as
/// followed by zeros, unless an end is given.
pub(crate) fn bitpos(call: &mut CommandCall) -> CommandResult {
    let wanted = match integer(&call.args[2])? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::Of("ERR The bit argument must be 1 or 0.")),
    };
    let (start, end, bits) = match &call.args[3..] {
        [] => (0, None, false),
        [start] => (integer(start)?, None, false),
        [start, end] => (integer(start)?, Some(integer(end)?), false),
        [start, end, unit] => {
            let (start, bits) = (integer(start)?, parse_unit(unit)?);
            (start, Some(integer(end)?), bits)
        }
        _ => return Err(CommandError::Syntax),
    };
    let key = call.key(1);
    let Some(text) = call.read_string(&key)? else {
        return Ok(reply::int(if wanted { -1 } else { 0 }));
    };
    let Some((from, to)) = bits_of(start, end.unwrap_or(i64::MAX), bits, text.len()) else {
        return Ok(reply::int(-1));
    };
    let skip = if wanted { 0x00 } else { 0xFFu8 };
    // The bit up to which the string was searched, and whether a wanted bit is there.
    let (mut seen, mut found) = (from, false);
    text.visit(&*call.txn, from / 8, to.div_ceil(8), &mut |at, bytes| {
        // The bytes between the visited ones are zeros.
        found = !wanted && at * 8 > seen;
        if found {
            return ControlFlow::Break(());
        }
        for (byte, at) in bytes.iter().zip(at..) {
            if *byte != skip {
                let differs = (byte ^ skip) & mask(at, from, to);
                if differs != 0 {
                    seen = at * 8 + u64::from(differs.leading_zeros());
                    found = true;
                    return ControlFlow::Break(());
                }
            }
        }
        seen = (at + bytes.len() as u64) * 8;
        ControlFlow::Continue(())
    });
    found |= !wanted && seen < to;
    Ok(reply::int(if found {
        seen as i64
    } else if wanted || end.is_some() {
        -1
    } else {
        to as i64
    }))
}

/// The operation of a `BITOP`.
#[derive(Clone, Copy)]
enum BitopOperator {
    /// A function of each source in turn.
    All(fn(u8, u8) -> u8),
    /// A function of the first source, and of the `OR` of the others.
    FirstAndOthers(fn(u8, u8) -> u8),
    Not,
    /// The bits that exactly one source has.
    One,
}

impl BitopOperator {
    fn parse(name: &[u8], sources: usize) -> CommandResult<BitopOperator> {
        let of_several = |operation, error| match sources {
            1 => Err(CommandError::Of(error)),
            _ => Ok(BitopOperator::FirstAndOthers(operation)),
        };
        match &name.to_ascii_lowercase()[..] {
            b"and" => Ok(BitopOperator::All(|a, b| a & b)),
            b"or" => Ok(BitopOperator::All(|a, b| a | b)),
            b"xor" => Ok(BitopOperator::All(|a, b| a ^ b)),
            b"not" if sources > 1 => Err(CommandError::Of(
                "ERR BITOP NOT must be called with a single source key.",
            )),
            b"not" => Ok(BitopOperator::Not),
            b"one" => Ok(BitopOperator::One),
            b"diff" => of_several(
                |a, b| a & !b,
                "ERR BITOP DIFF must be called with at least two source keys.",
            ),
            b"diff1" => of_several(
                |a, b| !a & b,
                "ERR BITOP DIFF1 must be called with at least two source keys.",
            ),
            b"andor" => of_several(
                |a, b| a & b,
                "ERR BITOP ANDOR must be called with at least two source keys.",
            ),
            _ => Err(CommandError::Syntax),
        }
    }

    /// Combines the same part of all sources. For `NOT`, the caller negates the result.
    fn of(self, mut parts: impl Iterator<Item = Chunks>) -> Chunks {
        let or = |sum, other| combine(|a, b| a | b, sum, other);
        let first = parts.next().unwrap_or_default();
        match self {
            BitopOperator::All(all) => parts.fold(first, |sum, other| combine(all, sum, other)),
            BitopOperator::FirstAndOthers(both) => {
                combine(both, first, parts.fold(Chunks::new(), or))
            }
            BitopOperator::Not => first,
            BitopOperator::One => {
                let (mut any, mut several) = (first, Chunks::new());
                for part in parts {
                    several = or(several, combine(|a, b| a & b, part.clone(), any.clone()));
                    any = or(any, part);
                }
                combine(|a, b| a & !b, any, several)
            }
        }
    }
}

/// `BITOP AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE destination key …`: the length of the result.
pub(crate) fn bitop(call: &mut CommandCall) -> CommandResult {
    let operation = BitopOperator::parse(&call.args[1], call.args.len() - 3)?;
    let keys: Vec<Bytes> = (3..call.args.len()).map(|at| call.key(at)).collect();
    let mut sources = Vec::with_capacity(keys.len());
    for key in &keys {
        sources.push(call.read_string(key)?);
    }
    let lengths = sources.iter().flatten().map(StoredString::len);
    let length = lengths.max().unwrap_or(0);
    let destination = call.key(2);
    if length == 0 {
        // The old value is removed, if there was one.
        call.read(&destination);
        call.delete_and_notify(destination);
        return Ok(reply::int(0));
    }
    let (mut edit, mut written) = (StringEdit::new(&destination, None, length), 0);
    for from in (0..length).step_by(BITOP_STEP_BYTES) {
        let to = length.min(from + BITOP_STEP_BYTES as u64);
        let parts = sources.iter().map(|source| chunks(call, source, from, to));
        let mut result = operation.of(parts);
        if matches!(operation, BitopOperator::Not) {
            // Also of zeros that are stored nowhere.
            call.txn.spend((to - from) / BYTES_PER_STEP as u64);
            for start in (from..to).step_by(CHUNK_BYTES) {
                let chunk = result.entry(start).or_default();
                chunk.resize(CHUNK_BYTES.min((to - start) as usize), 0);
                chunk.iter_mut().for_each(|byte| *byte = !*byte);
            }
        }
        result.retain(|_, chunk| chunk.iter().any(|byte| *byte != 0));
        for (start, chunk) in result {
            written += chunk.len();
            edit.write(&*call.txn, start, &chunk);
        }
        if written > WRITTEN_BYTES_MAX {
            return Err(CommandError::TooMuch);
        }
    }
    let before = call.kind_before_overwrite(&destination);
    edit.save(call)?;
    call.notify_overwritten(&destination, before);
    call.notify(EventClasses::STRING, "set", 2);
    Ok(reply::int(length as i64))
}

/// The bytes of each source that are processed at a time: a multiple of [`CHUNK_BYTES`].
const BITOP_STEP_BYTES: usize = 512 * CHUNK_BYTES;

/// Chunks of a string by their offsets. Bytes that no chunk covers are zeros.
type Chunks = BTreeMap<u64, Vec<u8>>;

fn chunks(call: &CommandCall, source: &Option<StoredString<'_>>, from: u64, to: u64) -> Chunks {
    let mut chunks = Chunks::new();
    if let Some(text) = source {
        text.visit(&*call.txn, from, to, &mut |at, bytes| {
            chunks.insert(at, bytes.to_vec());
            ControlFlow::Continue(())
        });
    }
    chunks
}

fn combine(operation: fn(u8, u8) -> u8, mut sum: Chunks, mut other: Chunks) -> Chunks {
    for (start, chunk) in &mut sum {
        let other = other.remove(start).unwrap_or_default();
        chunk.resize(chunk.len().max(other.len()), 0);
        let others = other.into_iter().chain(std::iter::repeat(0));
        for (byte, other) in chunk.iter_mut().zip(others) {
            *byte = operation(*byte, other);
        }
    }
    // Where `sum` has only zeros, an operation either leaves them or takes the other side's bytes.
    if operation(0, 1) != 0 {
        sum.append(&mut other);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    #[test]
    fn xor_of_one_key_is_the_key() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET k abc");
        keyspace.run("BITOP XOR d k");
        assert_eq!(keyspace.run("GET d"), "$3 abc ");
    }

    /// The expected replies are those of Valkey 9.1.
    #[test]
    fn bits_are_counted_from_a_start_to_the_end() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET k foobar");
        for (start, expected) in [(2, ":16 "), (-2, ":7 "), (-20, ":26 "), (6, ":0 ")] {
            assert_eq!(keyspace.run(&format!("BITCOUNT k {start}")), expected);
        }
    }

    #[test]
    fn masks_cover_the_ends_of_a_range() {
        for (at, from, to, expected) in [
            (0, 0, 8, 0xFF),
            (0, 3, 8, 0x1F),
            (0, 3, 5, 0x18),
            (1, 3, 9, 0x80),
            (1, 3, 40, 0xFF),
            (0, 7, 8, 0x01),
        ] {
            assert_eq!(mask(at, from, to), expected, "{at} {from} {to}");
        }
    }
}
