//! The parts of [`data_type`](crate::types::data_type) for strings.
//! The element records of a large string are its [chunks](crate::layout::strings).

use crate::continue_if;
use crate::layout::keys;
use crate::layout::strings::{CHUNK_BYTES, LargeStringMeta, SUB_KEY_BYTES, StoredString};
use crate::layout::value::{RAW, TEXT, ValueRecord};
use crate::number::parse_int;
use crate::rdb::{RdbWriter, kind};
use crate::types::data_type::{ElementOwnership, GarbageVerdict};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use std::ops::ControlFlow;

/// Redis stores longer strings apart from their header (`OBJ_ENCODING_EMBSTR_SIZE_LIMIT`).
const EMBEDDED_BYTES_MAX: usize = 44;

/// What `OBJECT ENCODING` answers for a string in one record.
pub(crate) fn encoding(value: &ValueRecord<Bytes>) -> &'static str {
    match value.payload() {
        _ if value.flags & RAW != 0 => "raw",
        text if value.flags & TEXT == 0 && parse_int(text).is_some() => "int",
        text if text.len() <= EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    }
}

pub(crate) fn dump(view: &dyn View, text: &StoredString<'_>, out: &mut RdbWriter) {
    out.begin(kind::STRING);
    if let Some(whole) = text.whole() {
        out.text(whole);
        return;
    }
    out.expect(text.len()).number(text.len());
    let mut written = 0;
    let mut write = |at: u64, chunk: &[u8]| {
        while written < at && out.goes_on() {
            let zeros = (at - written).min(CHUNK_BYTES as u64);
            out.raw(&[0; CHUNK_BYTES][..zeros as usize]);
            written += zeros;
        }
        written += chunk.len() as u64;
        continue_if(out.raw(chunk).goes_on())
    };
    text.visit(view, 0, text.len(), &mut write);
    let _ = write(text.len(), &[]);
}

pub(crate) fn element_records(view: &dyn View, text: &StoredString<'_>, visit: Visitor<'_>) {
    if let Some(large) = text.large {
        let start = keys::version_prefix(text.key, large.version);
        let end = keys::version_prefix(text.key, large.version + 1);
        view.scan(&start, &end, &mut |chunk, record| {
            visit(&chunk[start.len()..], record)
        });
    }
}

/// For a string in chunks; `None` if its metadata can't be read.
pub(crate) fn live_records(key: &[u8], value: &ValueRecord<&[u8]>) -> Option<ElementOwnership> {
    let LargeStringMeta { version, .. } = LargeStringMeta::parse(value)?;
    // All chunks of this version are live, and need not be read.
    let end = Bytes::from(keys::version_prefix(key, version + 1));
    Some(ElementOwnership::ElementRecords {
        prefix: keys::version_prefix(key, version),
        judge: Box::new(move |_| GarbageVerdict::LivesUntil(end.clone())),
    })
}

/// Bytes of the records of a string's chunks.
pub(crate) fn size(view: &dyn View, text: &StoredString<'_>, samples: u64) -> u64 {
    if text.whole().is_some() {
        return 0;
    }
    let (mut read, mut bytes, mut seen) = (0, 0, text.len());
    text.visit_stored(view, 0, text.len(), &mut |at, chunk| {
        if read == samples {
            seen = at;
            return ControlFlow::Break(());
        }
        read += 1;
        bytes += (text.key.len() + SUB_KEY_BYTES + chunk.len()) as u64;
        ControlFlow::Continue(())
    });
    let estimate = u128::from(bytes) * u128::from(text.len()) / u128::from(seen.max(1));
    u64::try_from(estimate).unwrap_or(u64::MAX)
}
