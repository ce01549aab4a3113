//! Hashes whose fields have expiry times. Redis has them since 7.4, and Valkey since 9. Neither reads the other's.
//!
//! ```text
//! Redis 24    earliest, 8 | number | (expiry time - earliest + 1, or 0 | field | value) × number
//! Redis 25    earliest, 8 | listpack of (field | value | expiry time, or 0)
//! Redis 22    number | (expiry time, or 0 | field | value) × number          release candidates of 7.4
//! Redis 23    listpack of (field | value | expiry time, or 0)                release candidates of 7.4
//! Valkey 22   number | (field | value | expiry time or -1, 8) × number
//! ```
//!
//! Expiry times are milliseconds since the Unix epoch.

use super::{BAD, ContentSink, HashField, RdbDialect, RdbReader, RdbValue, RdbWriter};
use crate::number::parse_int;
use crate::rdb::RdbResult;
use bytes::Bytes;

/// The types that are written.
pub(crate) const KIND: u8 = 24;
pub(crate) const KIND_VALKEY: u8 = 22;

/// Valkey's expiry time of a field that has none.
const NEVER: u64 = u64::MAX;

/// Begins a hash of so many fields, none of which expires before `earliest_ms`.
pub(crate) fn begin(out: &mut RdbWriter, fields: usize, earliest_ms: u64) {
    match out.dialect {
        RdbDialect::Valkey9 => out.begin(KIND_VALKEY).length(fields),
        _ => out
            .begin(KIND)
            .raw(&earliest_ms.to_le_bytes())
            .length(fields),
    };
}

/// Writes a field of that hash.
pub(crate) fn write(out: &mut RdbWriter, field: &HashField, earliest_ms: u64) {
    if out.dialect == RdbDialect::Valkey9 {
        out.text(&field.name).text(&field.value);
        out.raw(&field.expiry_ms.unwrap_or(NEVER).to_le_bytes());
    } else {
        out.number(field.expiry_ms.map_or(0, |at| at - earliest_ms + 1));
        out.text(&field.name).text(&field.value);
    }
}

/// Reads the fields after Redis's type byte `kind`, 22 to 25.
pub(super) fn read(kind: u8, reader: &mut RdbReader, emit: ContentSink<'_>) -> RdbResult<()> {
    let earliest_ms = if kind >= KIND { reader.time()? } else { 1 };
    if matches!(kind, 23 | 25) {
        return RdbValue::Hash(of_listpack(&reader.listpack()?)?).emit_unless_empty(emit);
    }
    reader.parts((RdbValue::Hash, emit), |reader, fields| {
        let later_ms = reader.number()?.checked_sub(1);
        let expiry_ms = later_ms.map(|later_ms| earliest_ms.saturating_add(later_ms));
        fields.push(field(reader.element()?, reader.element()?, expiry_ms)?);
        Ok(())
    })
}

/// Reads the fields after [`KIND_VALKEY`].
pub(super) fn read_valkey(reader: &mut RdbReader, emit: ContentSink<'_>) -> RdbResult<()> {
    reader.parts((RdbValue::Hash, emit), |reader, fields| {
        let (name, value) = (reader.element()?, reader.element()?);
        let expiry_ms = Some(reader.time()?).filter(|at| *at != NEVER);
        fields.push(field(name, value, expiry_ms)?);
        Ok(())
    })
}

fn of_listpack(elements: &[Bytes]) -> RdbResult<Vec<HashField>> {
    let (triples, []) = elements.as_chunks() else {
        return Err(BAD);
    };
    let fields = triples.iter().cloned().map(|[name, value, at]| {
        let at = parse_int(&at).ok_or(BAD)? as u64;
        field(name, value, Some(at).filter(|at| *at != 0))
    });
    fields.collect()
}

/// Refuses an expiry time that is negative as a signed number.
fn field(name: Bytes, value: Bytes, expiry_ms: Option<u64>) -> RdbResult<HashField> {
    if expiry_ms.is_some_and(|at| i64::try_from(at).is_err()) {
        return Err(BAD);
    }
    Ok(HashField {
        name,
        value,
        expiry_ms,
    })
}
