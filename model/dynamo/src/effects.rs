//! Effects: what the write of an item writes besides the item, by its table's [`Plan`].
//!
//! Effects in the item's own range are written at once. If some lie elsewhere, the command writes nothing and answers
//! `Reply::NeedsOtherRanges`. The gateway then repeats it as the first step of a transaction (`Command::WithEffects`), and brings the
//! effects to their ranges (`Command::Apply`).
//!
//! Invariant (effects-with-the-item): an item and its effects are written by one evaluation, or by one transaction.

use super::codec::{encode_item, put_bytes, put_length, Input};
use super::command::{bytes, maybe, optional, small, Operation, Verb};
use super::evaluate::{is_inside, Stop};
use super::index::Index;
use super::plan::{self, Plan};
use super::schema::Invalid;
use super::stream::{self, Change, Event, Shard};
use super::value::{item_size, Item};
use bytes::Bytes;
use rangekv_model::eval::{Context, Txn};

/// A write that accompanies the write of an item: an index entry or a stream record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The key of an entry of an index, and its new record; `None` removes the entry.
    Entry(Bytes, Option<Bytes>),
    /// A shard, the item's part of the position there, and the record of a change.
    Change(Shard, u32, Bytes),
}

impl Effect {
    /// A lock key in the range where the effect belongs, and whether the effect writes it.
    pub fn lock_key(&self) -> (Bytes, bool) {
        match self {
            Effect::Entry(key, _) => (key.clone(), true),
            Effect::Change(shard, ..) => (shard.seal(), false),
        }
    }

    pub(super) fn may_grow(&self) -> bool {
        match self {
            Effect::Entry(_, record) => record.is_some(),
            // Items must be removable from a full disk.
            Effect::Change(.., record) => matches!(
                stream::event_of(record),
                Some(Event::Insert | Event::Modify)
            ),
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        match self {
            Effect::Entry(key, record) => {
                out.push(1);
                put_bytes(out, key);
                optional(out, record.as_deref(), put_bytes);
            }
            Effect::Change(shard, item, record) => {
                out.push(2);
                shard.put(out);
                put_length(out, (*item).into());
                put_bytes(out, record);
            }
        }
    }

    pub(super) fn get(input: &mut Input<'_>) -> Option<Effect> {
        Some(match input.byte()? {
            1 => Effect::Entry(bytes(input)?, maybe(input, bytes)?),
            2 => Effect::Change(Shard::get(input)?, small(input)?, bytes(input)?),
            _ => return None,
        })
    }
}

/// Collects the effects of one command.
#[derive(Default)]
pub(super) struct Effects {
    /// The table whose plan was read last, and this plan.
    table: Option<u32>,
    plan: Plan,
    all: Vec<Effect>,
}

impl Effects {
    /// The next item belongs to `table`.
    pub fn begin(&mut self, context: &Context<'_>, table: u32, txn: &Txn<'_>) -> Result<(), Stop> {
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
    pub fn check(&self, check: impl Fn(&Index) -> Result<(), Invalid>) -> Result<(), Invalid> {
        self.plan.indexes.iter().try_for_each(check)
    }

    /// Notes the entries for an operation that has made `new` of `old`. Returns the index and the bytes of each entry
    /// that is written or removed.
    pub fn note_entries(
        &mut self,
        one: &Operation,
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
                Verb::Fill if index.is_filling => (None, entry(index, old)),
                Verb::Fill => continue,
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
                    self.all.push(Effect::Entry(key, None));
                }
                None => {}
            }
            if let Some((key, item)) = new {
                written.push((index.id, item_size(&item).max(replaced) as u32));
                self.all
                    .push(Effect::Entry(key, Some(encode_item(&item).into())));
            }
        }
        written
    }

    /// Notes the change for an operation that has made `new` of `old` at `key`, if they differ.
    pub fn note_change(
        &mut self,
        one: &Operation,
        key: &[u8],
        at_ms: u64,
        old: Option<&Item>,
        new: Option<&Item>,
    ) {
        let Some(stream) = self
            .plan
            .stream
            .filter(|_| one.verb != Verb::Fill && old != new)
        else {
            return;
        };
        let event = match (old, new) {
            (None, _) => Event::Insert,
            (_, Some(_)) => Event::Modify,
            _ if one.verb == Verb::Expire => Event::Expire,
            _ => Event::Remove,
        };
        let change = Change {
            event,
            at_ms,
            key: one.table.schema.key_in(&one.item),
            old: old.filter(|_| stream.has_old).cloned(),
            new: new.filter(|_| stream.has_new).cloned(),
        };
        self.all.push(stream.effect(key, &change));
    }

    /// Writes the effects that lie in this range, and returns the others. A command that was refused has none.
    pub fn end(self, context: &Context<'_>, txn: &mut Txn<'_>) -> Result<Vec<Effect>, Stop> {
        if txn.is_refused() {
            return Ok(Vec::new());
        }
        let is_here = |effect: &Effect| is_inside(context, &effect.lock_key().0);
        let (here, elsewhere) = self.all.into_iter().partition(is_here);
        apply(context, here, txn)?;
        Ok(elsewhere)
    }
}

/// Writes effects, all of which must lie in this range.
pub(super) fn apply(
    context: &Context<'_>,
    all: Vec<Effect>,
    txn: &mut Txn<'_>,
) -> Result<(), Stop> {
    for effect in all {
        let (lock_key, _) = effect.lock_key();
        if !is_inside(context, &lock_key) {
            return Err(Stop::OutsideRange);
        }
        txn.uses(&lock_key);
        match effect {
            Effect::Entry(key, Some(record)) => txn.put(key, record),
            Effect::Entry(key, None) => txn.delete(key),
            Effect::Change(shard, item, record) => {
                stream::append(context, shard, item, record, txn)?
            }
        }
    }
    Ok(())
}
