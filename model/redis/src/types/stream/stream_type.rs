//! Streams as a [`DataType`]. The element records of a stream are its entries and the records of its groups and producers.

use super::{dump, Stream};
use crate::call::Call;
use crate::error::CommandError::WrongType;
use crate::layout::value::Value;
use crate::rdb::{Content, Writer};
use crate::types::data_type::{sampled_size, Checked, DataType, Owner, BAD_CONTENT};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};

pub(crate) struct Streams;

impl DataType for Streams {
    fn encoding(&self, _: &Value<Bytes>) -> Option<&'static str> {
        Some("stream")
    }

    fn size(&self, view: &dyn View, key: &Bytes, value: &Value<Bytes>, samples: u64) -> u64 {
        Stream::parse(key, value).map_or(0, |stream| {
            sampled_size(
                view,
                key,
                stream.version,
                stream.count_records(view),
                samples,
            )
        })
    }

    fn dump(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &Value<Bytes>,
        out: &mut Writer,
    ) -> Checked {
        dump::dump(&Stream::parse(key, value).ok_or(WrongType)?, view, out);
        Ok(())
    }

    fn restore(
        &self,
        call: &mut Call<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: Content,
    ) -> Checked {
        let Content::Stream(saved) = content else {
            return Err(BAD_CONTENT);
        };
        let stream = Stream {
            expires_at_ms,
            ..call.new_stream(key)
        };
        saved.store(call, stream)
    }

    fn extend(&self, call: &mut Call<'_, '_>, key: &Bytes, chunk: Content) -> Checked {
        let (Some(stream), Content::Stream(saved)) = (call.stream(key)?, chunk) else {
            return Err(BAD_CONTENT);
        };
        saved.store(call, stream)
    }

    fn version(&self, key: &Bytes, value: &Value<Bytes>) -> Option<u64> {
        Stream::parse(key, value).map(|stream| stream.version)
    }

    fn element_records(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &Value<Bytes>,
        visit: Visitor<'_>,
    ) -> Checked {
        Stream::parse(key, value)
            .ok_or(WrongType)?
            .records(view, visit);
        Ok(())
    }

    fn put_with_version(
        &self,
        call: &mut Call<'_, '_>,
        key: &Bytes,
        value: &Value<Bytes>,
        version: u64,
    ) -> Checked {
        let stream = Stream::parse(key, value).ok_or(WrongType)?;
        call.save_stream(&Stream { version, ..stream });
        Ok(())
    }

    fn live_records(&self, key: &[u8], value: &Value<&[u8]>) -> Owner {
        let key = Bytes::copy_from_slice(key);
        let Some(stream) = Stream::parse(&key, value) else {
            return Owner::Unknown(key);
        };
        Owner::ElementRecords {
            prefix: stream.prefix(),
            judge: Box::new(move |record| stream.judge(record)),
        }
    }
}
