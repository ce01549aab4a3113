//! JSON documents as a [`DataType`]. They have no element records.

use super::input::Input;
use super::output::Output;
use super::work_limit::Work;
use crate::call::Call;
use crate::layout::value::Value;
use crate::rdb::{module, Content, Writer};
use crate::types::data_type::{Checked, DataType, Owner, BAD_CONTENT};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};

pub(crate) struct Documents;

impl DataType for Documents {
    fn encoding(&self, _: &Value<Bytes>) -> Option<&'static str> {
        Some("raw")
    }

    fn size(&self, _: &dyn View, _: &Bytes, _: &Value<Bytes>, _: u64) -> u64 {
        0
    }

    fn dump(&self, _: &dyn View, _: &Bytes, value: &Value<Bytes>, out: &mut Writer) -> Checked {
        module::write_document(value.payload(), out);
        Ok(())
    }

    fn restore(
        &self,
        call: &mut Call<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: Content,
    ) -> Checked {
        let Content::Json(text) = content else {
            return Err(BAD_CONTENT);
        };
        let work = Work::of(call.txn);
        let text = Output::document(&work, &Input::read(&work, &text)?.json)?;
        call.put_document(key.clone(), expires_at_ms, &text);
        Ok(())
    }

    fn extend(&self, _: &mut Call<'_, '_>, _: &Bytes, _: Content) -> Checked {
        Err(BAD_CONTENT)
    }

    fn version(&self, _: &Bytes, _: &Value<Bytes>) -> Option<u64> {
        None
    }

    fn element_records(&self, _: &dyn View, _: &Bytes, _: &Value<Bytes>, _: Visitor<'_>) -> Checked {
        Ok(())
    }

    fn put_with_version(
        &self,
        call: &mut Call<'_, '_>,
        key: &Bytes,
        value: &Value<Bytes>,
        _: u64,
    ) -> Checked {
        call.put(key.clone(), value.with_expiry(value.expires_at_ms));
        Ok(())
    }

    fn copy(
        &self,
        call: &mut Call<'_, '_>,
        _: &Bytes,
        value: &Value<Bytes>,
        to: &Bytes,
    ) -> Checked {
        self.put_with_version(call, to, value, 0)
    }

    fn live_records(&self, _: &[u8], _: &Value<&[u8]>) -> Owner {
        Owner::None
    }
}
