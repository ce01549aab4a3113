//! What commands on keys of any type need from a type. Each function here has an arm for each way to store a value, and no
//! default arm. So a new type does not compile before it has all of them.
//!
//! A value has its key's metadata record, and may have *element records*. Their keys begin with the record key and a version that
//! the metadata record names ([`keys`]). Records of any other version are garbage.
//!
//! Invariant: a value that this version can't read is never copied in part, and none of its records is garbage.

use super::stream::{self, RedisStream};
use super::string::{string_edit, string_type};
use super::{collection_type, json};
use crate::call::CommandCall;
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::keys;
use crate::layout::meta::{CollectionMeta, NO_VERSION};
use crate::layout::strings::{self, LargeStringMeta, StoredString};
use crate::layout::value::{ValueKind, ValueRecord};
use crate::rdb::{RdbValue, RdbWriter, module};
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

/// An opened value of any type.
pub(crate) enum StoredValue<'k> {
    String(StoredString<'k>),
    Collection(Collection),
    /// Its element records are its entries, and the records of its groups and producers.
    Stream(RedisStream),
    /// A document has no element records.
    Json(ValueRecord<Bytes>),
}

impl<'k> StoredValue<'k> {
    /// `key` is a record key, and `value` is its metadata record.
    pub fn open(key: &'k Bytes, value: &ValueRecord<Bytes>) -> TypeResult<Self> {
        let opened = match value.kind {
            ValueKind::String | ValueKind::LargeString => {
                StoredString::new(key, value.clone()).map(Self::String)
            }
            ValueKind::Hash
            | ValueKind::List
            | ValueKind::Set
            | ValueKind::SortedSet
            | ValueKind::Suggestions => Collection::parse(key, value).map(Self::Collection),
            ValueKind::Stream => RedisStream::parse(key, value).map(Self::Stream),
            ValueKind::Json => Some(Self::Json(value.clone())),
            ValueKind::Unknown => None,
        };
        opened.ok_or(CommandError::WrongType)
    }

    /// The bytes of the element records, for `MEMORY USAGE`. It reads at most `samples` of them, and estimates the others.
    pub fn size(&self, view: &dyn View, key: &[u8], samples: u64) -> u64 {
        let (version, records) = match self {
            Self::String(text) => return string_type::size(view, text, samples),
            Self::Collection(it) => (it.meta.version, collection_type::count_records(&it.meta)),
            Self::Stream(stream) => (stream.version, stream.count_records(view)),
            Self::Json(_) => return 0,
        };
        sampled_size(view, key, version, records, samples)
    }

    /// Writes the value as `DUMP` and snapshot files have it. It stops when `out` does not [go on](RdbWriter::goes_on).
    pub fn dump(&self, view: &dyn View, out: &mut RdbWriter) {
        match self {
            Self::String(text) => string_type::dump(view, text, out),
            Self::Collection(from) => collection_type::dump(view, from, out),
            Self::Stream(from) => stream::dump::dump(from, view, out),
            Self::Json(value) => module::write_document(value.payload(), out),
        }
    }

    /// Whether the metadata record names a version, under which element records may lie.
    pub fn has_version(&self) -> bool {
        match self {
            Self::String(text) => text.large.is_some(),
            Self::Collection(it) => it.meta.version != NO_VERSION,
            Self::Stream(_) => true,
            Self::Json(_) => false,
        }
    }

    /// Visits the element records without garbage. `visit` gets the part of each key behind the version.
    pub fn element_records(&self, view: &dyn View, visit: Visitor<'_>) {
        match self {
            Self::String(text) => string_type::element_records(view, text, visit),
            Self::Collection(from) => from.records(view, visit),
            Self::Stream(stream) => stream.records(view, visit),
            Self::Json(_) => {}
        }
    }

    /// Sets its key to a value that [has a version](Self::has_version). The caller has written its element records there under
    /// another `version`.
    pub fn put_with_version(self, call: &mut CommandCall, version: u64) -> TypeResult {
        match self {
            Self::String(it) => {
                let large = it.large.ok_or(CommandError::WrongType)?;
                let large = LargeStringMeta { version, ..large };
                strings::put_chunks(call, it.key.clone(), it.expires_at_ms(), large)?;
            }
            Self::Collection(it) => {
                call.put(it.key, CollectionMeta { version, ..it.meta }.record())
            }
            Self::Stream(stream) => call.save_stream(&RedisStream { version, ..stream }),
            Self::Json(_) => return Err(CommandError::WrongType),
        }
        Ok(())
    }

    /// Writes the whole value, with its expiry, under the key `to` of the same range. After an error, nothing is written.
    pub fn copy(self, call: &mut CommandCall, to: &Bytes) -> TypeResult {
        match self {
            Self::String(text) => text.copy_to(call, to.clone())?,
            Self::Collection(from) => from.copy_to(call, to),
            Self::Stream(stream) => stream.copy_to(call, to),
            Self::Json(value) => call.put(to.clone(), value.with_expiry(value.expires_at_ms)),
        }
        Ok(())
    }
}

/// What `OBJECT ENCODING` answers.
pub(crate) fn encoding(view: &dyn View, key: &Bytes, value: &ValueRecord<Bytes>) -> &'static str {
    match value.kind {
        ValueKind::String => string_type::encoding(value),
        ValueKind::LargeString | ValueKind::Json => "raw",
        ValueKind::Stream => "stream",
        ValueKind::Hash
        | ValueKind::List
        | ValueKind::Set
        | ValueKind::SortedSet
        | ValueKind::Suggestions
        | ValueKind::Unknown => Collection::parse(key, value)
            .map_or("unknown", |it| collection_type::encoding(view, &it)),
    }
}

/// Replaces whatever is at `key` by the content of a `RESTORE`. After an error, the caller clears all writes.
pub(crate) fn restore(
    call: &mut CommandCall,
    key: &Bytes,
    expires_at_ms: Option<u64>,
    content: RdbValue,
) -> TypeResult {
    match content {
        RdbValue::String(text) => call.put_string(key.clone(), expires_at_ms, &text),
        RdbValue::Json(text) => json::restore(call, key, expires_at_ms, &text),
        RdbValue::Stream(saved) => {
            let mut stream = call.new_stream(key);
            stream.expires_at_ms = expires_at_ms;
            saved.store(call, stream)
        }
        RdbValue::Hash(_)
        | RdbValue::List(_)
        | RdbValue::Set(_)
        | RdbValue::SortedSet(_)
        | RdbValue::Suggestions(_) => {
            let mut to = call.create(key, content.kind());
            to.meta.expires_at_ms = expires_at_ms;
            collection_type::fill(call, to, content)
        }
    }
}

/// Adds a later chunk of a value whose first chunk was [restored](restore).
pub(crate) fn extend(call: &mut CommandCall, key: &Bytes, chunk: RdbValue) -> TypeResult {
    match chunk {
        RdbValue::String(addition) => {
            let text = call.read_string(key)?.ok_or(BAD_CONTENT)?;
            string_edit::add(call, key, text, &addition).map(drop)
        }
        RdbValue::Json(_) => Err(BAD_CONTENT),
        RdbValue::Stream(saved) => {
            let stream = call.stream(key)?.ok_or(BAD_CONTENT)?;
            saved.store(call, stream)
        }
        RdbValue::Hash(_)
        | RdbValue::List(_)
        | RdbValue::Set(_)
        | RdbValue::SortedSet(_)
        | RdbValue::Suggestions(_) => {
            let to = call.open(key, chunk.kind())?;
            collection_type::fill(call, to.ok_or(CommandError::WrongType)?, chunk)
        }
    }
}

/// Tells the [garbage collector](crate::internal::gc) which records under `key` are live at `now_ms`.
pub(crate) fn live_records(
    key: &[u8],
    value: &ValueRecord<&[u8]>,
    now_ms: u64,
) -> ElementOwnership {
    let known = match value.kind {
        ValueKind::Unknown => None,
        _ if value.is_expired(now_ms) => Some(ElementOwnership::None),
        ValueKind::String | ValueKind::Json => Some(ElementOwnership::None),
        ValueKind::LargeString => string_type::live_records(key, value),
        ValueKind::Hash
        | ValueKind::List
        | ValueKind::Set
        | ValueKind::SortedSet
        | ValueKind::Suggestions => collection_type::live_records(key, value),
        ValueKind::Stream => {
            RedisStream::parse(&Bytes::copy_from_slice(key), value).map(|stream| {
                ElementOwnership::ElementRecords {
                    prefix: stream.prefix(),
                    judge: Box::new(move |record| stream.judge(record)),
                }
            })
        }
    };
    known.unwrap_or_else(|| ElementOwnership::Unknown(Bytes::copy_from_slice(key)))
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

/// The bytes of `records` element records of a version, if they all have about the same size.
fn sampled_size(view: &dyn View, key: &[u8], version: u64, records: u64, samples: u64) -> u64 {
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
