//! The commands of a restore or an import, as a data model: a leader evaluates them like any other, and its log carries their writes.
//!
//! Invariants:
//! - loads-use-the-log: no file is ingested, so the next backup has what a restore has written.
//! - load-stays-inside: a load writes only records of the scope that its owner has closed.

use crate::closed_scopes::{self, ClosedScopes};
use crate::pb::load::Kind;
use crate::pb::{Load, Loaded, Scope, Span};
use crate::writes;
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View, continue_if};
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::ValueRecord;
use std::sync::Arc;

/// Records that one command writes or looks at, at most. They fit into one entry of the log.
pub const RECORDS_MAX: usize = 1_000;

/// A command ends with the record that exceeds so many bytes.
pub const BYTES_MAX: usize = 200 << 10;

/// Commands are `Load`, replies `Loaded`, both in protobuf.
pub struct BulkLoadModel(pub Arc<ClosedScopes>);

impl Evaluator for BulkLoadModel {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let load = Load::decode(command.clone()).map_err(|error| error.to_string());
        let loaded = load.and_then(|load| self.execute(context, load, txn));
        let loaded = loaded.unwrap_or_else(|refusal| {
            txn.clear();
            Loaded {
                refusal,
                ..Loaded::default()
            }
        });
        loaded.encode_to_vec().into()
    }

    fn split_key(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Bytes> {
        None
    }

    /// A restore that has filled a disk can be aborted.
    fn may_grow(&self, command: &Bytes) -> bool {
        Load::decode(command.clone()).is_ok_and(|load| matches!(load.kind, Some(Kind::Put(_))))
    }
}

impl BulkLoadModel {
    fn execute(
        &self,
        context: &EvalContext<'_>,
        load: Load,
        txn: &mut Txn<'_>,
    ) -> Result<Loaded, String> {
        let mut span = load.span.unwrap_or_default();
        if !context.end.is_empty() && context.end < &span.end[..] {
            span.end = Bytes::copy_from_slice(context.end);
        }
        if &span.start[..] < context.start || span.start >= span.end {
            return Err("the load begins outside this range".into());
        }
        let closed = self.0.scope_of(load.owner);
        // load-has-a-term: a leader that takes a load knows its owner, even if it finds nothing to remove.
        if closed.is_none() && matches!(load.kind, Some(Kind::Put(_) | Kind::Clear(_))) {
            return Err("this store does not know the owner of this load".into());
        }
        let closed = closed.unwrap_or_default();
        let (mut loaded, mut records) = (Loaded::default(), Vec::new());
        loaded.end = match load.kind.ok_or("a load of a newer version")? {
            Kind::Put(records) => {
                let is_here = |key: &Bytes| span.start <= *key && *key < span.end;
                let decoded = writes::decode(records, |write| match write {
                    (key, _) if !is_here(&key) => {}
                    (key, Some(value)) => txn.put(key, value),
                    (key, None) => txn.delete(key),
                });
                decoded.ok_or("the writes of a load are cut short")?;
                span.end
            }
            Kind::Clear(scope) => {
                let mut found = Vec::new();
                let end = scan(txn, &scope, span, &mut |key, _| {
                    found.push(Bytes::copy_from_slice(key));
                    (0, None)
                });
                found.into_iter().for_each(|key| txn.delete(key));
                end
            }
            Kind::Count(scope) => scan(txn, &scope, span, &mut |key, record| {
                (0, count(&mut loaded, key, record, context.now_ms))
            }),
            Kind::Read(scope) => scan(txn, &scope, span, &mut |key, record| {
                writes::put(&mut records, key, Some(record));
                (record.len(), None)
            }),
            Kind::Get(keys) => {
                let decoded = writes::decode(keys, |(key, _)| match key {
                    _ if key < span.start || key >= span.end => {}
                    _ if records.len() >= BYTES_MAX => span.end = key,
                    _ => writes::put(&mut records, &key, txn.get(&key).as_deref()),
                });
                decoded.ok_or("the keys of a load are cut short")?;
                span.end
            }
        };
        loaded.records = records.into();
        // load-stays-inside
        let is_closed = |key: &[u8]| closed_scopes::contains(&closed, key);
        if !txn.written().all(|key| is_closed(key)) {
            return Err("this store does not know that the restore has closed these keys".into());
        }
        Ok(loaded)
    }
}

/// Counts the record if it is a key's metadata record, or that of the functions. Returns the key behind the elements, if it is one of them.
fn count(loaded: &mut Loaded, key: &[u8], record: &[u8], now_ms: u64) -> Option<Bytes> {
    let is_metadata = keys::is_metadata(key);
    if is_metadata && ValueRecord::parse(record).is_expired(now_ms) {
        loaded.expired += 1;
    } else if is_metadata || key == keys::FUNCTIONS && !record.is_empty() {
        loaded.keys += 1;
        if loaded.first.is_empty() {
            loaded.first = Bytes::copy_from_slice(key);
        }
    }
    keys::next_user_key_prefix(key).filter(|_| !is_metadata)
}

/// A callback for each record. It returns the bytes that it keeps of the value, and may name a later key at which to go on.
type RecordVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> (usize, Option<Bytes>);

/// Visits the first records of `scope` in `span`. Returns the key up to which that is done.
fn scan(
    view: &dyn View,
    scope: &Scope,
    Span { mut start, end }: Span,
    visit: RecordVisitor<'_>,
) -> Bytes {
    let (mut records, mut bytes) = (0, 0);
    let is_full = |records, bytes| records >= RECORDS_MAX || bytes >= BYTES_MAX;
    while start < end && !is_full(records, bytes) {
        let mut next = None;
        view.scan(&start, &end, &mut |key, record| {
            next = if is_full(records, bytes) {
                Some(Bytes::copy_from_slice(key))
            } else if closed_scopes::contains(scope, key) {
                let (kept, next) = visit(key, record);
                bytes += kept;
                next
            } else {
                Some(closed_scopes::next_part(scope, key).unwrap_or_else(|| end.clone()))
            };
            // Long values take time even if they are not kept.
            (records, bytes) = (records + 1, bytes + key.len() + record.len() / 16);
            continue_if(next.is_none())
        });
        start = next.unwrap_or_else(|| end.clone());
    }
    start.min(end)
}
