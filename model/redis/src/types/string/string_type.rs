//! Strings as a [`DataType`]. The element records of a large string are its [chunks](crate::layout::text).

use super::string_edit;
use crate::call::CommandCall;
use crate::continue_if;
use crate::error::CommandError::WrongType;
use crate::layout::keys;
use crate::layout::text::{self, LargeStringMeta, StoredString, CHUNK_BYTES, SUB_KEY_BYTES};
use crate::layout::value::{ValueKind, ValueRecord, RAW, TEXT};
use crate::number::parse_int;
use crate::rdb::kind;
use crate::rdb::{ValueContent, Writer};
use crate::types::data_type::{
    DataType, ElementOwnership, GarbageVerdict, TypeResult, BAD_CONTENT,
};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use std::ops::ControlFlow;

/// Redis stores longer strings apart from their header (`OBJ_ENCODING_EMBSTR_SIZE_LIMIT`).
const EMBEDDED_BYTES_MAX: usize = 44;

pub(crate) struct StringType;

impl DataType for StringType {
    fn encoding(&self, value: &ValueRecord<Bytes>) -> Option<&'static str> {
        let payload = value.payload();
        Some(
            if value.kind == ValueKind::LargeString || value.flags & RAW != 0 {
                "raw"
            } else if value.flags & TEXT == 0 && parse_int(payload).is_some() {
                "int"
            } else if payload.len() <= EMBEDDED_BYTES_MAX {
                "embstr"
            } else {
                "raw"
            },
        )
    }

    fn size(&self, view: &dyn View, key: &Bytes, value: &ValueRecord<Bytes>, samples: u64) -> u64 {
        StoredString::new(key, value.clone()).map_or(0, |text| chunks(view, key, &text, samples))
    }

    fn dump(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        out: &mut Writer,
    ) -> TypeResult {
        let text = StoredString::new(key, value.clone()).ok_or(WrongType)?;
        out.begin(kind::STRING);
        if let Some(whole) = text.whole() {
            out.text(whole);
            return Ok(());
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
        Ok(())
    }

    fn restore(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: ValueContent,
    ) -> TypeResult {
        let ValueContent::String(text) = content else {
            return Err(BAD_CONTENT);
        };
        call.put_string(key.clone(), expires_at_ms, &text)
    }

    fn extend(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        chunk: ValueContent,
    ) -> TypeResult {
        let (Some(text), ValueContent::String(addition)) = (call.read_string(key)?, chunk) else {
            return Err(BAD_CONTENT);
        };
        string_edit::add(call, key, text, &addition).map(drop)
    }

    fn version(&self, _: &Bytes, value: &ValueRecord<Bytes>) -> Option<u64> {
        LargeStringMeta::parse(value).map(|large| large.version)
    }

    fn element_records(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        visit: Visitor<'_>,
    ) -> TypeResult {
        if value.kind == ValueKind::String {
            return Ok(());
        }
        let LargeStringMeta { version, .. } = LargeStringMeta::parse(value).ok_or(WrongType)?;
        let (start, end) = (
            keys::version_prefix(key, version),
            keys::version_prefix(key, version + 1),
        );
        view.scan(&start, &end, &mut |chunk, record| {
            visit(&chunk[start.len()..], record)
        });
        Ok(())
    }

    fn put_with_version(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        version: u64,
    ) -> TypeResult {
        let large = LargeStringMeta::parse(value).ok_or(WrongType)?;
        text::put_chunks(
            call,
            key.clone(),
            value.expires_at_ms,
            LargeStringMeta { version, ..large },
        )
    }

    fn copy(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        to: &Bytes,
    ) -> TypeResult {
        let text = StoredString::new(key, value.clone()).ok_or(WrongType)?;
        text.copy_to(call, to.clone())
    }

    fn live_records(&self, key: &[u8], value: &ValueRecord<&[u8]>) -> ElementOwnership {
        if value.kind == ValueKind::String {
            return ElementOwnership::None;
        }
        let Some(LargeStringMeta { version, .. }) = LargeStringMeta::parse(value) else {
            return ElementOwnership::Unknown(Bytes::copy_from_slice(key));
        };
        // All chunks of this version are live, and need not be read.
        let end = Bytes::from(keys::version_prefix(key, version + 1));
        ElementOwnership::ElementRecords {
            prefix: keys::version_prefix(key, version),
            judge: Box::new(move |_| GarbageVerdict::LivesUntil(end.clone())),
        }
    }
}

/// Bytes of the records of a string's chunks.
fn chunks(view: &dyn View, key: &[u8], text: &StoredString<'_>, samples: u64) -> u64 {
    if text.whole().is_some() {
        return 0;
    }
    let (mut read, mut bytes, mut seen) = (0, 0, text.len());
    text.visit(view, 0, text.len(), &mut |at, chunk| {
        if read == samples {
            seen = at;
            return ControlFlow::Break(());
        }
        read += 1;
        bytes += (key.len() + SUB_KEY_BYTES + chunk.len()) as u64;
        ControlFlow::Continue(())
    });
    let estimate = u128::from(bytes) * u128::from(text.len()) / u128::from(seen.max(1));
    u64::try_from(estimate).unwrap_or(u64::MAX)
}
