//! Effects: what the write of an item writes besides the item, by its table's [`TableWritePlan`].
//!
//! Effects in the item's own range are written at once. If some lie elsewhere, the command writes nothing and answers
//! `DynamoReply::NeedsOtherRanges`. The gateway then repeats it as the first step of a transaction (`DynamoCommand::WithEffects`), and brings the
//! effects to their ranges (`DynamoCommand::Apply`).
//!
//! Invariant (effects-with-the-item): an item and its effects are written by one evaluation, or by one transaction.

use super::codec::{encode_item, put_bytes, put_length, DecodeCursor};
use super::command::{bytes, maybe, optional, small, ItemAction, ItemOperation};
use super::evaluate::{check_inside, is_inside, CommandAbort};
use super::index::Index;
use super::plan::{self, TableWritePlan};
use super::schema::InvalidOperation;
use super::stream::{self, ItemChangeRecord, ItemEventKind, StreamShard};
use super::value::{item_size, Item};
use bytes::Bytes;
use rangekv_model::eval::{Context, Txn};

/// A write that accompanies the write of an item: an index entry or a stream record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SideEffect {
    /// The key of an entry of an index, and its new record; `None` removes the entry.
    Entry(Bytes, Option<Bytes>),
    /// A shard, the item's part of the position there, and the record of a change.
    Change(StreamShard, u32, Bytes),
}

impl SideEffect {
    /// A lock key in the range where the effect belongs, and whether the effect writes it.
    pub fn lock_key(&self) -> (Bytes, bool) {
        match self {
            SideEffect::Entry(key, _) => (key.clone(), true),
            SideEffect::Change(shard, ..) => (shard.seal(), false),
        }
    }

    pub(super) fn may_grow(&self) -> bool {
        match self {
            SideEffect::Entry(_, record) => record.is_some(),
            // Items must be removable from a full disk.
            SideEffect::Change(.., record) => matches!(
                stream::event_of(record),
                Some(ItemEventKind::Insert | ItemEventKind::Modify)
            ),
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        match self {
            SideEffect::Entry(key, record) => {
                out.push(1);
                put_bytes(out, key);
                optional(out, record.as_deref(), put_bytes);
            }
            SideEffect::Change(shard, item, record) => {
                out.push(2);
                shard.put(out);
                put_length(out, (*item).into());
                put_bytes(out, record);
            }
        }
    }

    pub(super) fn get(input: &mut DecodeCursor<'_>) -> Option<SideEffect> {
        Some(match input.byte()? {
            1 => SideEffect::Entry(bytes(input)?, maybe(input, bytes)?),
            2 => SideEffect::Change(StreamShard::get(input)?, small(input)?, bytes(input)?),
            _ => return None,
        })
    }
}

/// Collects the effects of one command.
#[derive(Default)]
pub(super) struct SideEffects {
    /// The table whose plan was read last, and this plan.
    table: Option<u32>,
    plan: TableWritePlan,
    all: Vec<SideEffect>,
}

impl SideEffects {
    /// The next item belongs to `table`.
    pub fn begin(
        &mut self,
        context: &Context<'_>,
        table: u32,
        txn: &Txn<'_>,
    ) -> Result<(), CommandAbort> {
        if self.table.replace(table) != Some(table) {
            self.plan = plan::read(context, table, txn)?;
        }
        Ok(())
    }

    /// Whether the table has neither indexes nor a stream.
    pub fn are_none(&self) -> bool {
        self.plan.is_empty()
    }

    /// Runs one of the checks of [`Index`] for all indexes.
    pub fn check(
        &self,
        check: impl Fn(&Index) -> Result<(), InvalidOperation>,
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
        let entry = |index: &Index, item: Option<&Item>| {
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
                    self.all.push(SideEffect::Entry(key, None));
                }
                None => {}
            }
            if let Some((key, item)) = new {
                written.push((index.id, item_size(&item).max(replaced) as u32));
                self.all
                    .push(SideEffect::Entry(key, Some(encode_item(&item).into())));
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
    pub fn end(
        self,
        context: &Context<'_>,
        txn: &mut Txn<'_>,
    ) -> Result<Vec<SideEffect>, CommandAbort> {
        if txn.is_refused() {
            return Ok(Vec::new());
        }
        let is_here = |effect: &SideEffect| is_inside(context, &effect.lock_key().0);
        let (here, elsewhere) = self.all.into_iter().partition(is_here);
        apply(context, here, txn)?;
        Ok(elsewhere)
    }
}

/// Writes effects, all of which must lie in this range.
pub(super) fn apply(
    context: &Context<'_>,
    all: Vec<SideEffect>,
    txn: &mut Txn<'_>,
) -> Result<(), CommandAbort> {
    for effect in all {
        let (lock_key, _) = effect.lock_key();
        check_inside(context, &lock_key)?;
        txn.uses(&lock_key);
        match effect {
            SideEffect::Entry(key, Some(record)) => txn.put(key, record),
            SideEffect::Entry(key, None) => txn.delete(key),
            SideEffect::Change(shard, item, record) => {
                stream::append(context, shard, item, record, txn)?
            }
        }
    }
    Ok(())
}
