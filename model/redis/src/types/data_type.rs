//! What commands on keys of any type need from a type. Each type implements [`DataType`], and [`of`](super::of) finds it.
//!
//! A value has its key's metadata record, and may have *element records*. Their keys begin with the record key and a version that
//! the metadata record names ([`keys`]). Records of any other version are garbage.
//!
//! Invariant: a value that this version can't read is never copied in part, and none of its records is garbage.

use crate::call::CommandCall;
use crate::error::CommandError;
use crate::layout::keys;
use crate::layout::value::ValueRecord;
use crate::rdb::{ValueContent, Writer};
use bytes::Bytes;
use rangekv_model::eval::{View, Visitor};
use std::ops::ControlFlow;

/// The most bytes of a dumped value. `RESTORE` could not take a larger one.
pub(crate) const DUMP_BYTES_MAX: usize = 64 << 20;

pub(crate) const DUMP_TOO_LARGE: CommandError =
    CommandError::Of("ERR a value of more than 64 MiB can't be dumped");

/// The error of a `RESTORE` whose content can't be a value, for example because a member comes twice.
pub(crate) const BAD_CONTENT: CommandError = CommandError::Of("ERR Bad data format");

/// The result of a method that fails with `WRONGTYPE` if it can't read the value.
pub(crate) type TypeResult<T = ()> = Result<T, CommandError>;

/// The operations that every Redis type provides for commands on keys of any type.
/// In each method, `key` is a record key and `value` is its metadata record.
pub(crate) trait DataType {
    /// What `OBJECT ENCODING` answers; `None` if the value can't be read.
    fn encoding(&self, value: &ValueRecord<Bytes>) -> Option<&'static str>;

    /// The bytes of the element records, for `MEMORY USAGE`. It reads at most `samples` of them, and estimates the others.
    fn size(&self, view: &dyn View, key: &Bytes, value: &ValueRecord<Bytes>, samples: u64) -> u64;

    /// Writes the value as `DUMP` and snapshot files have it. It stops when `out` does not [go on](Writer::goes_on).
    fn dump(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        out: &mut Writer,
    ) -> TypeResult;

    /// Replaces whatever is at `key` by the content of a `RESTORE`. After an error, the caller clears all writes.
    fn restore(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        expires_at_ms: Option<u64>,
        content: ValueContent,
    ) -> TypeResult;

    /// Adds a later chunk of a value whose first chunk was [restored](Self::restore).
    fn extend(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        chunk: ValueContent,
    ) -> TypeResult;

    /// The version of the element records; `None` if the value is one record, or can't be read.
    fn version(&self, key: &Bytes, value: &ValueRecord<Bytes>) -> Option<u64>;

    /// Visits the element records without garbage. `visit` gets the part of each key behind the version.
    fn element_records(
        &self,
        view: &dyn View,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        visit: Visitor<'_>,
    ) -> TypeResult;

    /// Sets `key` to `value`, whose element records the caller has written there under another `version`.
    fn put_with_version(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        version: u64,
    ) -> TypeResult;

    /// Writes the whole value, with its expiry, under the key `to` of the same range. After an error, nothing is written.
    fn copy(
        &self,
        call: &mut CommandCall<'_, '_>,
        key: &Bytes,
        value: &ValueRecord<Bytes>,
        to: &Bytes,
    ) -> TypeResult {
        let version = call.fresh_version();
        let prefix = keys::version_prefix(to, version);
        let mut records = Vec::new();
        self.element_records(&*call.txn, key, value, &mut |sub_key, record| {
            records.push(([&prefix, sub_key].concat(), Bytes::copy_from_slice(record)));
            ControlFlow::Continue(())
        })?;
        call.txn.begin_prefix(prefix);
        for (key, record) in records {
            call.txn.put(key, record);
        }
        self.put_with_version(call, to, value, version)
    }

    /// Tells the [garbage collector](crate::internal::gc) which records under `key` are live.
    fn live_records(&self, key: &[u8], value: &ValueRecord<&[u8]>) -> ElementOwnership;
}

/// What a key's metadata record says about the records under the key.
#[derive(Default)]
pub(crate) enum ElementOwnership {
    /// There is no such key, or it has no element records. All records under it are garbage.
    #[default]
    None,
    /// The value can't be read. No record under this key may be touched.
    Unknown(Bytes),
    /// The function judges the records whose keys begin with `prefix`. All others are garbage.
    ElementRecords {
        prefix: Vec<u8>,
        judge: GarbageFilter,
    },
}

/// Judges an element record by its key.
pub(crate) type GarbageFilter = Box<dyn Fn(&[u8]) -> GarbageVerdict>;

/// What the garbage collector does about a record.
#[derive(Debug)]
pub(crate) enum GarbageVerdict {
    Garbage,
    /// No garbage lies between this record and that key. Garbage collection jumps there.
    LivesUntil(Bytes),
    /// The same, but the records may be so few that reading them is faster than a jump.
    FewLiveUntil(Bytes),
}

/// For [`DataType::size`]: the bytes of `records` element records of a version, if they all have about the same size.
pub(crate) fn sampled_size(
    view: &dyn View,
    key: &[u8],
    version: u64,
    records: u64,
    samples: u64,
) -> u64 {
    let start = keys::version_prefix(key, version);
    let end = keys::version_prefix(key, version + 1);
    let (mut read, mut bytes, mut more) = (0u64, 0u64, false);
    view.scan(&start, &end, &mut |key, record| {
        if read == samples {
            more = true;
            return ControlFlow::Break(());
        }
        read += 1;
        bytes += (key.len() + record.len()) as u64;
        ControlFlow::Continue(())
    });
    if !more {
        return bytes;
    }
    let estimate = u128::from(bytes) * u128::from(records) / u128::from(read.max(1));
    u64::try_from(estimate).unwrap_or(u64::MAX).max(bytes)
}
