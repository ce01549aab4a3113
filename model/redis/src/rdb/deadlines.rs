//! Hashes whose fields have deadlines. Redis has them since 7.4, and Valkey since 9. Neither reads the other's.
//!
//! ```text
//! Redis 24    earliest, 8 | number | (deadline - earliest + 1, or 0 | field | value) × number
//! Redis 25    earliest, 8 | listpack of (field | value | deadline, or 0)
//! Redis 22    number | (deadline, or 0 | field | value) × number          release candidates of 7.4
//! Redis 23    listpack of (field | value | deadline, or 0)                release candidates of 7.4
//! Valkey 22   number | (field | value | deadline or -1, 8) × number
//! ```
//!
//! Deadlines are milliseconds since the Unix epoch.

use super::{Field, Reader, Writer, BAD};
use crate::error::CommandError;
use crate::number::parse_int;
use bytes::Bytes;

type Read<T> = Result<T, CommandError>;

/// The types that are written.
pub(crate) const KIND: u8 = 24;
pub(crate) const KIND_VALKEY: u8 = 22;

/// Valkey's deadline of a field that has none.
const NEVER: u64 = u64::MAX;

/// Writes a hash for Redis. No field expires before `earliest_ms`.
pub(crate) fn write(fields: &[Field], earliest_ms: u64) -> Writer {
    let mut payload = Writer::new(KIND);
    payload.raw(&earliest_ms.to_le_bytes()).length(fields.len());
    for field in fields {
        payload.number(field.deadline_ms.map_or(0, |at| at - earliest_ms + 1));
        payload.text(&field.name).text(&field.value);
    }
    payload
}

/// Writes a hash for Valkey.
pub(crate) fn write_valkey(fields: &[Field]) -> Writer {
    let mut payload = Writer::new(KIND_VALKEY);
    payload.length(fields.len());
    for field in fields {
        payload.text(&field.name).text(&field.value);
        payload.raw(&field.deadline_ms.unwrap_or(NEVER).to_le_bytes());
    }
    payload
}

/// Reads the fields after Redis's type byte `kind`, 22 to 25.
pub(super) fn read(kind: u8, reader: &mut Reader<'_>) -> Read<Vec<Field>> {
    let earliest_ms = if kind >= KIND { reader.time()? } else { 1 };
    if matches!(kind, 23 | 25) {
        return of_listpack(&reader.listpack()?);
    }
    let mut fields = Vec::new();
    for _ in 0..reader.length()? {
        let later_ms = reader.number()?.checked_sub(1);
        let deadline_ms = later_ms.map(|later_ms| earliest_ms.saturating_add(later_ms));
        let (name, value) = pair(reader)?;
        fields.push(field(name, value, deadline_ms)?);
    }
    Ok(fields)
}

/// Reads the fields after [`KIND_VALKEY`].
pub(super) fn read_valkey(reader: &mut Reader<'_>) -> Read<Vec<Field>> {
    let mut fields = Vec::new();
    for _ in 0..reader.length()? {
        let (name, value) = pair(reader)?;
        let deadline_ms = Some(reader.time()?).filter(|at| *at != NEVER);
        fields.push(field(name, value, deadline_ms)?);
    }
    Ok(fields)
}

fn of_listpack(elements: &[Bytes]) -> Read<Vec<Field>> {
    let (triples, []) = elements.as_chunks() else {
        return Err(BAD);
    };
    let fields = triples.iter().cloned().map(|[name, value, at]| {
        let at = parse_int(&at).ok_or(BAD)? as u64;
        field(name, value, Some(at).filter(|at| *at != 0))
    });
    fields.collect()
}

fn pair(reader: &mut Reader<'_>) -> Read<(Bytes, Bytes)> {
    reader.note_element()?;
    reader.note_element()?;
    Ok((reader.text()?, reader.text()?))
}

/// Refuses a deadline that is negative as a signed number.
fn field(name: Bytes, value: Bytes, deadline_ms: Option<u64>) -> Read<Field> {
    if deadline_ms.is_some_and(|at| i64::try_from(at).is_err()) {
        return Err(BAD);
    }
    Ok(Field {
        name,
        value,
        deadline_ms,
    })
}
