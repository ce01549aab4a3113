//! JSON documents as a [`DataType`]. They have no element records.

use super::input::JsonInput;
use super::output::JsonWriter;
use super::work_limit::WorkBudget;
use crate::call::CommandCall;
use crate::layout::value::ValueRecord;
use crate::rdb::{module, ValueContent, Writer};
use crate::types::data_type::{DataType, ElementOwnership, TypeResult, BAD_CONTENT};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};

pub(crate) struct JsonType;

impl DataType for JsonType {
    fn encoding(&self, _: &ValueRecord<Bytes>) -> Option<&'static str> {
        Some("raw")
    }

    fn size(&self, _: &dyn View, _: &Bytes, _: &ValueRecord<Bytes>, _: u64) -> u64 {
        0
    }

    fn dump(
        &self,
        _: &dyn View,
        _: &Bytes,
        value: &ValueRecord<Bytes>,
        out: &mut Writer,
    ) -> TypeResult {
        module::write_document(value.payload(), out);
        Ok(())
    }

    fn restore(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: ValueContent,
    ) -> TypeResult {
        let ValueContent::Json(text) = content else {
            return Err(BAD_CONTENT);
        };
        let work = WorkBudget::of(call.txn);
        let text = JsonWriter::document(&work, &JsonInput::read(&work, &text)?.json)?;
        call.put_document(key.clone(), expires_at_ms, &text);
        Ok(())
    }

    fn extend(&self, _: &mut CommandCall<'_, '_>, _: &Bytes, _: ValueContent) -> TypeResult {
        Err(BAD_CONTENT)
    }

    fn version(&self, _: &Bytes, _: &ValueRecord<Bytes>) -> Option<u64> {
        None
    }

    fn element_records(
        &self,
        _: &dyn View,
        _: &Bytes,
        _: &ValueRecord<Bytes>,
        _: Visitor<'_>,
    ) -> TypeResult {
        Ok(())
    }

    fn put_with_version(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        _: u64,
    ) -> TypeResult {
        call.put(key.clone(), value.with_expiry(value.expires_at_ms));
        Ok(())
    }

    fn copy(
        &self,
        call: &mut CommandCall<'_, '_>,
        _: &Bytes,
        value: &ValueRecord<Bytes>,
        to: &Bytes,
    ) -> TypeResult {
        self.put_with_version(call, to, value, 0)
    }

    fn live_records(&self, _: &[u8], _: &ValueRecord<&[u8]>) -> ElementOwnership {
        ElementOwnership::None
    }
}
