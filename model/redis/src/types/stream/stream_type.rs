//! Streams as a [`DataType`]. The element records of a stream are its entries and the records of its groups and producers.

use super::{dump, RedisStream};
use crate::call::CommandCall;
use crate::error::CommandError::WrongType;
use crate::layout::value::ValueRecord;
use crate::rdb::{ValueContent, Writer};
use crate::types::data_type::{sampled_size, DataType, ElementOwnership, TypeResult, BAD_CONTENT};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};

pub(crate) struct StreamType;

impl DataType for StreamType {
    fn encoding(&self, _: &ValueRecord<Bytes>) -> Option<&'static str> {
        Some("stream")
    }

    fn size(&self, view: &dyn View, key: &Bytes, value: &ValueRecord<Bytes>, samples: u64) -> u64 {
        RedisStream::parse(key, value).map_or(0, |stream| {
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
        value: &ValueRecord<Bytes>,
        out: &mut Writer,
    ) -> TypeResult {
        dump::dump(&RedisStream::parse(key, value).ok_or(WrongType)?, view, out);
        Ok(())
    }

    fn restore(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: ValueContent,
    ) -> TypeResult {
        let ValueContent::Stream(saved) = content else {
            return Err(BAD_CONTENT);
        };
        let stream = RedisStream {
            expires_at_ms,
            ..call.new_stream(key)
        };
        saved.store(call, stream)
    }

    fn extend(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        chunk: ValueContent,
    ) -> TypeResult {
        let (Some(stream), ValueContent::Stream(saved)) = (call.stream(key)?, chunk) else {
            return Err(BAD_CONTENT);
        };
        saved.store(call, stream)
    }

    fn version(&self, key: &Bytes, value: &ValueRecord<Bytes>) -> Option<u64> {
        RedisStream::parse(key, value).map(|stream| stream.version)
    }

    fn element_records(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        visit: Visitor<'_>,
    ) -> TypeResult {
        RedisStream::parse(key, value)
            .ok_or(WrongType)?
            .records(view, visit);
        Ok(())
    }

    fn put_with_version(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        version: u64,
    ) -> TypeResult {
        let stream = RedisStream::parse(key, value).ok_or(WrongType)?;
        call.save_stream(&RedisStream { version, ..stream });
        Ok(())
    }

    fn live_records(&self, key: &[u8], value: &ValueRecord<&[u8]>) -> ElementOwnership {
        let key = Bytes::copy_from_slice(key);
        let Some(stream) = RedisStream::parse(&key, value) else {
            return ElementOwnership::Unknown(key);
        };
        ElementOwnership::ElementRecords {
            prefix: stream.prefix(),
            judge: Box::new(move |record| stream.judge(record)),
        }
    }
}
