//! The part of [`DataType`] that is the same for all types whose values are a [`Collection`]: hashes, lists, sets, sorted sets and suggestions.

use super::data_type::{sampled_size, Checked, DataType, Judged, Owner};
use crate::call::Call;
use crate::error::CommandError::WrongType;
use crate::layout::collection::Collection;
use crate::layout::keys;
use crate::layout::meta::{Meta, NO_VERSION};
use crate::layout::value::Value;
use crate::rdb::{Content, Writer};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use std::ops::ControlFlow;

/// The operations that differ between the types of collections. It implements [`DataType`].
pub(super) trait CollectionType {
    /// Element records for each element, all of about the same size.
    const RECORDS_PER_ELEMENT: u64;

    /// What `OBJECT ENCODING` answers.
    fn encoding(meta: &Meta) -> &'static str;

    /// As [`DataType::dump`].
    fn dump(view: &dyn View, from: &Collection, out: &mut Writer);

    /// Adds the content of a `RESTORE` to a collection that has none of its elements. The caller saves it.
    fn fill(call: &mut Call<'_, '_>, to: &mut Collection, content: Content) -> Checked;
}

impl<T: CollectionType> DataType for T {
    fn encoding(&self, value: &Value<Bytes>) -> Option<&'static str> {
        Meta::parse(value).map(|meta| <T as CollectionType>::encoding(&meta))
    }

    fn size(&self, view: &dyn View, key: &Bytes, value: &Value<Bytes>, samples: u64) -> u64 {
        Meta::parse(value).map_or(0, |meta| {
            let records = meta.size.saturating_mul(T::RECORDS_PER_ELEMENT);
            sampled_size(view, key, meta.version, records, samples)
        })
    }

    fn dump(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &Value<Bytes>,
        out: &mut Writer,
    ) -> Checked {
        let from = Collection::parse(key, value).ok_or(WrongType)?;
        <T as CollectionType>::dump(view, &from, out);
        Ok(())
    }

    fn restore(
        &self,
        call: &mut Call<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: Content,
    ) -> Checked {
        let mut to = call.create(key, content.kind());
        to.meta.expires_at_ms = expires_at_ms;
        T::fill(call, &mut to, content)?;
        call.save(&to);
        Ok(())
    }

    fn extend(&self, call: &mut Call<'_, '_>, key: &Bytes, chunk: Content) -> Checked {
        let mut to = call.open(key, chunk.kind())?.ok_or(WrongType)?;
        T::fill(call, &mut to, chunk)?;
        call.save(&to);
        Ok(())
    }

    fn version(&self, _: &Bytes, value: &Value<Bytes>) -> Option<u64> {
        Some(Meta::parse(value)?.version).filter(|version| *version != NO_VERSION)
    }

    fn element_records(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &Value<Bytes>,
        visit: Visitor<'_>,
    ) -> Checked {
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
        call: &mut Call<'_, '_>,
        key: &Bytes,
        value: &Value<Bytes>,
        version: u64,
    ) -> Checked {
        let meta = Meta::parse(value).ok_or(WrongType)?;
        call.put(key.clone(), Meta { version, ..meta }.record());
        Ok(())
    }

    fn copy(
        &self,
        call: &mut Call<'_, '_>,
        key: &Bytes,
        value: &Value<Bytes>,
        to: &Bytes,
    ) -> Checked {
        Collection::parse(key, value)
            .ok_or(WrongType)?
            .copy_to(call, to);
        Ok(())
    }

    fn live_records(&self, key: &[u8], value: &Value<&[u8]>) -> Owner {
        let Some(meta) = Meta::parse(value) else {
            return Owner::Unknown(Bytes::copy_from_slice(key));
        };
        if value.is_packed() {
            return Owner::None;
        }
        let prefix = keys::version_prefix(key, meta.version);
        let collection = Collection::new(Bytes::copy_from_slice(key), meta);
        let end = collection.live_end();
        let judge = Box::new(move |element: &[u8]| {
            if collection.is_live(element) {
                Judged::FewLiveUntil(end.clone())
            } else {
                Judged::Garbage
            }
        });
        Owner::ElementRecords { prefix, judge }
    }
}
