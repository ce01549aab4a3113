//! A table's plan: what else is written when one of its items is written.
//!
//! Each range that holds a part of the table keeps a copy of the plan, in a record where this part begins
//! ([`keys::plan`]). Every write of an item reads that record. So the gateway that sends a write need not know the plan.
//! A table that has never had an index or a stream has no such records. `docs/design/indexes.md` has the reasons.
//!
//! Invariants:
//! - plan-follows-splits: a split copies the record to its right half first ([`before_split`]).
//! - plan-never-goes-back: the version of the plan that governs a key only grows. A plan is published from the table's
//!   first range to its last, and a merged range uses the record of its left half.
//!
//! A record is the format byte 0x03, then the plan. It is not an item, and scans skip it.

use super::command::DynamoReply;
use super::evaluate::{CommandAbort, Result, clip, is_inside, unreadable};
use super::index::SecondaryIndex;
use super::item_codec::DecodeCursor;
use super::keys;
use super::stream::StreamSettings;
use super::wire::{Wire, put_fields};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn, View};

const FORMAT: u8 = 3;

/// The indexes and the stream that each write to a table must update.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TableWritePlan {
    /// Grows with each change; 0 = the table has never had a plan.
    pub version: u32,
    /// The indexes that writes keep up to date.
    pub indexes: Vec<SecondaryIndex>,
    /// Where writes leave their changes.
    pub stream: Option<StreamSettings>,
}

impl TableWritePlan {
    /// Whether a write of an item writes nothing else.
    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty() && self.stream.is_none()
    }
}

impl Wire for TableWritePlan {
    fn put(&self, out: &mut Vec<u8>) {
        put_fields(out, &[&self.version, &self.indexes, &self.stream]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(TableWritePlan {
            version: input.field()?,
            indexes: input.field()?,
            stream: input.field()?,
        })
    }
}

impl Wire for SecondaryIndex {
    fn put(&self, out: &mut Vec<u8>) {
        put_fields(out, &[&self.id, &self.name, &self.partition, &self.sort]);
        put_fields(out, &[&self.included, &self.is_filling]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(SecondaryIndex {
            id: input.field()?,
            name: input.field()?,
            partition: input.field()?,
            sort: input.field()?,
            included: input.field()?,
            is_filling: input.field()?,
        })
    }
}

impl Wire for StreamSettings {
    fn put(&self, out: &mut Vec<u8>) {
        self.generation.put(out);
        out.push(self.shards);
        put_fields(out, &[&self.has_old, &self.has_new]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(StreamSettings {
            generation: input.field()?,
            shards: input.byte()?,
            has_old: input.field()?,
            has_new: input.field()?,
        })
    }
}

/// Whether `record` is that of a plan, rather than an item.
pub(super) fn is_plan(record: &[u8]) -> bool {
    record.first() == Some(&FORMAT)
}

/// The plan of a table in this range.
pub(super) fn read(
    context: &EvalContext<'_>,
    table: u32,
    view: &dyn View,
) -> Result<TableWritePlan> {
    let key = keys::plan(table, context.start);
    let Some(record) = is_inside(context, &key).then(|| view.get(&key)).flatten() else {
        return Ok(TableWritePlan::default());
    };
    let plan = record
        .strip_prefix(&[FORMAT])
        .and_then(|rest| TableWritePlan::get(&mut DecodeCursor(rest)));
    plan.ok_or_else(|| unreadable(&key))
}

/// Keeps `plan` in this range, unless it has a later one.
pub(super) fn publish(
    context: &EvalContext<'_>,
    table: u32,
    plan: &TableWritePlan,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let (first, last) = (keys::table_start(table), keys::table_end(table));
    let (start, end) = clip(context, &first, &last);
    if start >= end {
        return Err(CommandAbort::OutsideRange);
    }
    let key = keys::plan(table, context.start);
    if !is_inside(context, &key) {
        return Err(CommandAbort::Failed(format!(
            "the range that begins at {start:02x?} is too narrow for its table's plan: merge it with its neighbour"
        )));
    }
    if read(context, table, txn)?.version < plan.version {
        let mut record = vec![FORMAT];
        plan.put(&mut record);
        txn.put(key, record);
    }
    Ok(DynamoReply::Published(Bytes::copy_from_slice(end)))
}

/// Copies the plan of the table in which `cut` lies to the right half of a split.
pub(super) fn before_split(
    context: &EvalContext<'_>,
    cut: &[u8],
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    let Some(table) = keys::table_of(cut).filter(|table| keys::table_start(*table) != cut) else {
        return Ok(());
    };
    let (left, right) = (keys::plan(table, context.start), keys::plan(table, cut));
    let Some(record) = is_inside(context, &left).then(|| txn.get(&left)).flatten() else {
        return Ok(());
    };
    if &left[..] >= cut || !is_inside(context, &right) {
        return Err("one half would be too narrow for the plan of its table".into());
    }
    txn.put(right, record);
    Ok(())
}
