//! Effects: what the write of an item writes besides the item, by its table's [`TableWritePlan`].
//!
//! Effects in the item's own range are written at once. If some lie elsewhere, the command writes nothing and answers
//! `DynamoReply::NeedsOtherRanges`. The gateway then repeats it as the first step of a transaction (`DynamoCommand::WithEffects`), and brings the
//! effects to their ranges (`DynamoCommand::Apply`).
//!
//! Invariant (effects-with-the-item): an item and its effects are written by one evaluation, or by one transaction.

use super::command::{ItemAction, ItemOperation};
use super::evaluate::{Result, check_inside, is_inside};
use super::index::SecondaryIndex;
use super::item_codec::{DecodeCursor, encode_item};
use super::schema::InvalidOperation;
use super::stream::{self, ItemChangeRecord, ItemEventKind, StreamShard};
use super::value::{Item, item_size};
use super::wire::{Wire, put_variant};
use super::write_plan::{self, TableWritePlan};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn};

/// A write that accompanies the write of an item: an index entry or a stream record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DerivedWrite {
    /// The key of an entry of an index, and its new record; `None` removes the entry.
    Entry(Bytes, Option<Bytes>),
    /// A shard, the item's part of the position there, and the record of a change.
    Change(StreamShard, u32, Bytes),
}

impl DerivedWrite {
    /// A lock key in the range where the effect belongs, and whether the effect writes it.
    pub fn lock_key(&self) -> (Bytes, bool) {
        match self {
            DerivedWrite::Entry(key, _) => (key.clone(), true),
            DerivedWrite::Change(shard, ..) => (shard.seal(), false),
        }
    }

    pub(super) fn may_grow(&self) -> bool {
        match self {
            DerivedWrite::Entry(_, record) => record.is_some(),
            // Items must be removable from a full disk.
            DerivedWrite::Change(.., record) => matches!(
                stream::event_of(record),
                Some(ItemEventKind::Insert | ItemEventKind::Modify)
            ),
        }
    }
}

impl Wire for DerivedWrite {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Entry(key, record) => put_variant(out, 1, &[key, record]),
            Self::Change(shard, item, record) => put_variant(out, 2, &[shard, item, record]),
        }
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(match input.byte()? {
            1 => Self::Entry(input.field()?, input.field()?),
            2 => Self::Change(input.field()?, input.field()?, input.field()?),
            _ => return None,
        })
    }
}

/// Collects the effects of one command.
#[derive(Default)]
pub(super) struct DerivedWrites {
    /// The table whose plan was read last, and this plan.
    table: Option<u32>,
    plan: TableWritePlan,
    all: Vec<DerivedWrite>,
}

impl DerivedWrites {
    /// The next item belongs to `table`.
    pub fn begin(&mut self, context: &EvalContext<'_>, table: u32, txn: &Txn<'_>) -> Result<()> {
        if self.table.replace(table) != Some(table) {
            self.plan = write_plan::read(context, table, txn)?;
        }
        Ok(())
    }

    /// Whether the table has neither indexes nor a stream.
    pub fn are_none(&self) -> bool {
        self.plan.is_empty()
    }

    /// Runs one of the checks of [`SecondaryIndex`] for all indexes.
    pub fn check(
        &self,
        check: impl Fn(&SecondaryIndex) -> Result<(), InvalidOperation>,
    ) -> Result<(), InvalidOperation> {
        self.plan.indexes.iter().try_for_each(check)
    }

    /// Notes the entries for an operation that has made `new` of `old`. Returns the index and the bytes of each entry
    /// that is written or removed.
    pub fn note_entries(
        &mut self,
        one: &ItemOperation,
        old: Option<&Item>,
        new: Option<&Item>,
    ) -> Vec<(u32, u32)> {
        let schema = &one.table.schema;
        let entry = |index: &SecondaryIndex, item: Option<&Item>| {
            Some((index.key_of(schema, item?)?, index.project(schema, item?)))
        };
        let mut written = Vec::new();
        for index in &self.plan.indexes {
            let (old, new) = match one.verb {
                ItemAction::Fill if index.is_filling => (None, entry(index, old)),
                ItemAction::Fill => continue,
                _ => (entry(index, old), entry(index, new)),
            };
            if old == new {
                continue;
            }
            let mut replaced = 0;
            match old {
                Some((key, item)) if new.as_ref().is_some_and(|new| new.0 == key) => {
                    replaced = item_size(&item);
                }
                Some((key, item)) => {
                    written.push((index.id, item_size(&item) as u32));
                    self.all.push(DerivedWrite::Entry(key, None));
                }
                None => {}
            }
            if let Some((key, item)) = new {
                written.push((index.id, item_size(&item).max(replaced) as u32));
                self.all
                    .push(DerivedWrite::Entry(key, Some(encode_item(&item).into())));
            }
        }
        written
    }

    /// Notes the change for an operation that has made `new` of `old` at `key`, if they differ.
    pub fn note_change(
        &mut self,
        one: &ItemOperation,
        key: &[u8],
        at_ms: u64,
        old: Option<&Item>,
        new: Option<&Item>,
    ) {
        let is_changed = || one.verb != ItemAction::Fill && old != new;
        let Some(stream) = self.plan.stream.filter(|_| is_changed()) else {
            return;
        };
        let event = match (old, new) {
            (None, _) => ItemEventKind::Insert,
            (_, Some(_)) => ItemEventKind::Modify,
            _ if one.verb == ItemAction::Expire => ItemEventKind::Expire,
            _ => ItemEventKind::Remove,
        };
        let change = ItemChangeRecord {
            event,
            at_ms,
            key: one.table.schema.key_in(&one.item),
            old: old.filter(|_| stream.has_old).cloned(),
            new: new.filter(|_| stream.has_new).cloned(),
        };
        self.all.push(stream.effect(key, &change));
    }

    /// Writes the effects that lie in this range, and returns the others. A command that was refused has none.
    pub fn end(self, context: &EvalContext<'_>, txn: &mut Txn<'_>) -> Result<Vec<DerivedWrite>> {
        if txn.is_refused() {
            return Ok(Vec::new());
        }
        let is_here = |effect: &DerivedWrite| is_inside(context, &effect.lock_key().0);
        let (here, elsewhere) = self.all.into_iter().partition(is_here);
        apply(context, here, txn)?;
        Ok(elsewhere)
    }
}

/// Writes effects, all of which must lie in this range.
pub(super) fn apply(
    context: &EvalContext<'_>,
    all: Vec<DerivedWrite>,
    txn: &mut Txn<'_>,
) -> Result<()> {
    for effect in all {
        let (lock_key, _) = effect.lock_key();
        check_inside(context, &lock_key)?;
        txn.uses(&lock_key);
        match effect {
            DerivedWrite::Entry(key, Some(record)) => txn.put(key, record),
            DerivedWrite::Entry(key, None) => txn.delete(key),
            DerivedWrite::Change(shard, item, record) => {
                stream::append(context, shard, item, record, txn)?
            }
        }
    }
    Ok(())
}
