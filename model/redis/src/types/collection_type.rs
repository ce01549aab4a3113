//! The part of [`DataType`] that is the same for all types whose values are a [`Collection`]: hashes, lists, sets, sorted sets and suggestions.

use super::data_type::{sampled_size, DataType, ElementOwnership, GarbageVerdict, TypeResult};
use crate::call::CommandCall;
use crate::error::CommandError::WrongType;
use crate::layout::collection::Collection;
use crate::layout::keys;
use crate::layout::meta::{CollectionMeta, NO_VERSION};
use crate::layout::value::ValueRecord;
use crate::rdb::{ValueContent, Writer};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use std::ops::ControlFlow;

/// The operations that differ between the types of collections. It implements [`DataType`].
pub(super) trait CollectionType {
    /// Element records for each element, all of about the same size.
    const RECORDS_PER_ELEMENT: u64;

    /// What `OBJECT ENCODING` answers.
    fn encoding(meta: &CollectionMeta) -> &'static str;

    /// As [`DataType::dump`].
    fn dump(view: &dyn View, from: &Collection, out: &mut Writer);

    /// Adds the content of a `RESTORE` to a collection that has none of its elements. The caller saves it.
    fn fill(
        call: &mut CommandCall<'_, '_>,
        to: &mut Collection,
        content: ValueContent,
    ) -> TypeResult;
}

impl<T: CollectionType> DataType for T {
    fn encoding(&self, value: &ValueRecord<Bytes>) -> Option<&'static str> {
        CollectionMeta::parse(value).map(|meta| <T as CollectionType>::encoding(&meta))
    }

    fn size(&self, view: &dyn View, key: &Bytes, value: &ValueRecord<Bytes>, samples: u64) -> u64 {
        CollectionMeta::parse(value).map_or(0, |meta| {
            let records = meta.size.saturating_mul(T::RECORDS_PER_ELEMENT);
            sampled_size(view, key, meta.version, records, samples)
        })
    }

    fn dump(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        out: &mut Writer,
    ) -> TypeResult {
        let from = Collection::parse(key, value).ok_or(WrongType)?;
        <T as CollectionType>::dump(view, &from, out);
        Ok(())
    }

    fn restore(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: ValueContent,
    ) -> TypeResult {
        let mut to = call.create(key, content.kind());
        to.meta.expires_at_ms = expires_at_ms;
        T::fill(call, &mut to, content)?;
        call.save(&to);
        Ok(())
    }

    fn extend(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        chunk: ValueContent,
    ) -> TypeResult {
        let mut to = call.open(key, chunk.kind())?.ok_or(WrongType)?;
        T::fill(call, &mut to, chunk)?;
        call.save(&to);
        Ok(())
    }

    fn version(&self, _: &Bytes, value: &ValueRecord<Bytes>) -> Option<u64> {
        Some(CollectionMeta::parse(value)?.version).filter(|version| *version != NO_VERSION)
    }

    fn element_records(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        visit: Visitor<'_>,
    ) -> TypeResult {
        let from = Collection::parse(key, value).ok_or(WrongType)?;
        if from.packed().is_some() {
            return Ok(());
        }
        let start = keys::version_prefix(key, from.meta.version);
        view.scan(&start, &from.live_end(), &mut |element, record| {
            if from.is_live(element) {
                visit(&element[start.len()..], record)
            } else {
                ControlFlow::Continue(())
            }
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
        let meta = CollectionMeta::parse(value).ok_or(WrongType)?;
        call.put(key.clone(), CollectionMeta { version, ..meta }.record());
        Ok(())
    }

    fn copy(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        to: &Bytes,
    ) -> TypeResult {
        Collection::parse(key, value)
            .ok_or(WrongType)?
            .copy_to(call, to);
        Ok(())
    }

    fn live_records(&self, key: &[u8], value: &ValueRecord<&[u8]>) -> ElementOwnership {
        let Some(meta) = CollectionMeta::parse(value) else {
            return ElementOwnership::Unknown(Bytes::copy_from_slice(key));
        };
        if value.is_packed() {
            return ElementOwnership::None;
        }
        let prefix = keys::version_prefix(key, meta.version);
        let collection = Collection::new(Bytes::copy_from_slice(key), meta);
        let end = collection.live_end();
        let judge = Box::new(move |element: &[u8]| {
            if collection.is_live(element) {
                GarbageVerdict::FewLiveUntil(end.clone())
            } else {
                GarbageVerdict::Garbage
            }
        });
        ElementOwnership::ElementRecords { prefix, judge }
    }
}
