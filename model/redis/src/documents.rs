//! Reads hashes and JSON documents without a command, for search.

use crate::continue_if;
use crate::layout::collection::Collection;
use crate::layout::keys::{self, Database};
use crate::layout::meta::Meta;
use crate::layout::value::Value;
use crate::types::hash::hash_expiry;
use bytes::Bytes;
use rangekv_model::eval::View;

/// A page ends after so many records, or bytes of records that it keeps.
const PAGE: (usize, usize) = (1_000, 1 << 20);

/// The fields of a hash that have not expired at one time.
pub struct Hash<'a> {
    view: &'a dyn View,
    collection: Collection,
    now_ms: u64,
}

impl<'a> Hash<'a> {
    /// The hash whose own record is `value`; `None` if that has another type.
    pub fn new(view: &'a dyn View, key: &Bytes, value: &Value<Bytes>, now_ms: u64) -> Option<Self> {
        let collection = Collection::parse(key, value)
            .filter(|it| it.meta.kind == crate::layout::value::ValueKind::Hash)?;
        Some(Hash {
            view,
            collection,
            now_ms,
        })
    }

    fn is_live(&self, field: &[u8]) -> bool {
        hash_expiry::expiry_of(&self.collection, self.view, field).is_none_or(|at| at > self.now_ms)
    }

    /// The value of a field.
    pub fn field(&self, name: &[u8]) -> Option<Bytes> {
        self.collection
            .member(self.view, name)
            .filter(|_| self.is_live(name))
    }

    /// All fields with their values.
    pub fn fields(&self) -> Vec<(Bytes, Bytes)> {
        let mut all = self.collection.all_members(self.view);
        all.retain(|(name, _)| self.is_live(name));
        all
    }

    /// Whether all fields have expired, so that the key no longer exists.
    pub fn is_gone(&self) -> bool {
        self.collection
            .meta
            .next_expiry_ms
            .is_some_and(|at| at <= self.now_ms)
            && self.fields().is_empty()
    }
}

/// No field of the value expires before this time, ms since the Unix epoch. `None` = none expires.
pub fn next_expiry_ms(value: &Value<Bytes>) -> Option<u64> {
    Meta::next_expiry_of(value)
}

/// The first own records of the database `db` in `[start, end)` whose record keys are `wanted`, and where to go on.
pub fn page(
    view: &dyn View,
    db: Database,
    (start, end): (&Bytes, &Bytes),
    wanted: &dyn Fn(&[u8]) -> bool,
) -> (Vec<(Bytes, Bytes)>, Bytes) {
    let span = db.span();
    let (mut at, until) = (span.start.max(start.clone()), span.end.min(end.clone()));
    let (mut found, mut visited, mut bytes) = (Vec::new(), 0, 0);
    while at < until && visited < PAGE.0 && bytes < PAGE.1 {
        let mut next = None;
        view.scan(&at, &until, &mut |key, record| {
            next = match db.skip(key) {
                _ if visited >= PAGE.0 || bytes >= PAGE.1 => Some(Bytes::copy_from_slice(key)),
                Some(own) => Some(own),
                _ if !keys::is_metadata(key) => keys::next_user_key_prefix(key),
                _ if wanted(key) => {
                    bytes += record.len();
                    found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(record)));
                    None
                }
                _ => None,
            };
            visited += 1;
            continue_if(next.is_none())
        });
        at = next.unwrap_or_else(|| end.clone());
    }
    (found, if at < until { at } else { end.clone() })
}
