//! Evaluates commands on one range.
//!
//! Invariants:
//! - An operation whose condition fails, or that can't be carried out, writes nothing.
//! - Either all operations of a [`DynamoCommand::All`] write, or none.
//! - [`DynamoCommand::Claim`] writes its items and the record that identifies a repetition together, or neither of them.
//! - A page never leaves its range. It says where it stopped, or how far the range reaches.

use super::command::{
    DynamoCommand, DynamoReply, ItemAction, ItemOperation, OperationExpressions, OperationOutput,
    OperationResult, ScanPageRequest, ScanPageResult,
};
use super::derived_writes::{self, DerivedWrite, DerivedWrites};
use super::encoded_items::measure;
use super::expr::ast::ParsedUpdate;
use super::expr::path::project;
use super::expr::{ExpressionKind, Placeholders};
use super::expr::{condition, parse_condition, parse_projection, parse_update, update};
use super::idempotency::{self, IdempotencyToken};
use super::item_codec::{decode_item, encode_item};
use super::schema::InvalidOperation;
use super::stream::{self, StreamShard};
use super::value::{DEPTH_MAX, ITEM_BYTES_MAX, Item, item_size};
use super::{cross_range, fast_path, keys, write_plan};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View, continue_if};
use rangekv_model::quarantine;
use std::ops::{ControlFlow, Range};

/// How long after its expiry an item can still expire. An attribute that is further in the past
/// does not count as a time ("Time to Live", Amazon DynamoDB Developer Guide: five years).
pub const EXPIRY_AGE_MAX_SECONDS: i64 = 5 * 365 * 24 * 3600;

/// The error for lists and maps that are nested deeper than [`DEPTH_MAX`].
pub const NESTED_TOO_DEEP: &str =
    "Nesting Levels have exceeded supported limits: Attributes can be nested up to 32 levels deep";

/// Evaluates DynamoDB commands.
#[derive(Clone, Copy, Debug, Default)]
pub struct DynamoModel;

impl Evaluator for DynamoModel {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let reply = quarantine::evaluating(command, || {
            let reply = fast_path::evaluate(context, command, txn);
            reply.unwrap_or_else(|| evaluate_generally(context, command, txn))
        });
        let reply = reply.unwrap_or_else(|| Err(CommandAbort::Failed(quarantine::REFUSAL.into())));
        reply.unwrap_or_else(|stop| {
            txn.clear();
            txn.refuse();
            let reply = match stop {
                CommandAbort::OutsideRange => DynamoReply::OutsideRange,
                CommandAbort::NeedsOtherRanges => DynamoReply::NeedsOtherRanges,
                CommandAbort::Failed(why) => DynamoReply::Failed(why),
            };
            reply.encode()
        })
    }

    /// The changes of an item in one millisecond, or any other record.
    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        match record.first() {
            Some(&stream::TAG) => stream::lock_key(record),
            _ => record,
        }
    }

    fn is_for_followers(&self, _: &Bytes) -> bool {
        true
    }

    /// Between any two items.
    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
        let near = match *near.first()? {
            keys::TAG => keys::cut_at(near),
            stream::TAG => stream::cut_at(near),
            _ => return None,
        };
        let inside = near > start && (end.is_empty() || near < end);
        inside.then(|| Bytes::copy_from_slice(near))
    }

    fn before_split(
        &self,
        context: &EvalContext<'_>,
        cut: &[u8],
        txn: &mut Txn<'_>,
    ) -> Result<(), String> {
        stream::before_split(context, cut, txn)?;
        write_plan::before_split(context, cut, txn)
    }

    /// An item is written by its table's plan, and a change above its shard's seal.
    fn guard(&self, start: &[u8], lock_key: &[u8]) -> Option<Bytes> {
        let plan = keys::table_of(lock_key).map(|table| keys::plan(table, start));
        plan.or(StreamShard::of(lock_key).map(StreamShard::seal))
    }

    fn named(&self, command: &Bytes) -> Vec<Bytes> {
        let Some(command) = DynamoCommand::decode(command) else {
            return Vec::new();
        };
        let items = command.operations().iter().filter_map(ItemOperation::key);
        match command.bare() {
            DynamoCommand::Claim(_, token) => items.chain([keys::token(&token.text)]).collect(),
            DynamoCommand::AreUnchanged(all) => all.iter().map(|(key, _)| key.clone()).collect(),
            DynamoCommand::Apply(effects) => written(effects).map(|(key, _)| key).collect(),
            DynamoCommand::Seal { shard, .. } => vec![shard.seal()],
            _ => items.collect(),
        }
    }

    /// A query uses its partition, and a scan a quarter of its table: see [`keys::paged`].
    fn accesses(&self, command: &Bytes, writes: bool) -> Vec<(Bytes, bool)> {
        let access = |one: &ItemOperation| {
            let writes = writes && !matches!(one.verb, ItemAction::Get | ItemAction::Check);
            Some((one.key()?, writes))
        };
        let Some(command) = DynamoCommand::decode(command) else {
            return Vec::new();
        };
        match command.bare() {
            DynamoCommand::Page(page) => {
                let (table, kind) = (page.table.id, page.table.schema.partition.kind);
                vec![(keys::paged(table, kind, &page.start, &page.end), false)]
            }
            DynamoCommand::Apply(effects) => written(effects).collect(),
            other => other.operations().iter().filter_map(access).collect(),
        }
    }

    /// The record of a transaction's token does not count: it is small, and gone after ten minutes.
    fn may_grow(&self, command: &Bytes) -> bool {
        DynamoCommand::decode(command).is_some_and(|command| match command.bare() {
            DynamoCommand::Apply(effects) => effects.iter().any(DerivedWrite::may_grow),
            DynamoCommand::OptimisticRead(_) => false,
            other => other.operations().iter().any(ItemOperation::may_grow),
        })
    }
}

impl DynamoCommand {
    /// The command, without a [`DynamoCommand::WithEffects`] around it.
    fn bare(&self) -> &DynamoCommand {
        match self {
            DynamoCommand::WithEffects(command) => command,
            command => command,
        }
    }

    /// Its operations on items.
    fn operations(&self) -> &[ItemOperation] {
        use DynamoCommand::{All, Claim, Each, One, OptimisticRead};
        match self.bare() {
            One(one) => std::slice::from_ref(one),
            Each(all) | All(all) | Claim(all, _) | OptimisticRead(all) => all,
            _ => &[],
        }
    }
}

/// The lock keys of effects that write theirs.
fn written(effects: &[DerivedWrite]) -> impl Iterator<Item = (Bytes, bool)> {
    effects.iter().map(DerivedWrite::lock_key).filter(|it| it.1)
}

impl OperationExpressions {
    fn placeholders(&self) -> Placeholders {
        Placeholders::new(self.names.clone(), self.values.clone())
    }
}

/// Parses an expression, if there is one. The frontend has parsed it before, so an error fails the command.
fn parsed<T>(
    text: &Option<String>,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>> {
    let parsed = text.as_deref().map(parse).transpose();
    parsed.map_err(CommandAbort::Failed)
}

impl ItemOperation {
    /// An update that only removes attributes, or elements of sets, does not make an item larger.
    fn may_grow(&self) -> bool {
        match self.verb {
            ItemAction::Get | ItemAction::Delete | ItemAction::Check | ItemAction::Expire => false,
            ItemAction::Put | ItemAction::Fill => true,
            ItemAction::Update => {
                let e = &self.expressions;
                let update = parsed(&e.update, |text| parse_update(text, &e.placeholders()));
                !matches!(update, Ok(Some(update)) if !update.gives())
            }
        }
    }
}

pub(super) type Result<T, E = CommandAbort> = std::result::Result<T, E>;

/// Why a command as a whole has no result.
pub(super) enum CommandAbort {
    OutsideRange,
    NeedsOtherRanges,
    Failed(String),
}

/// Evaluates any command, and returns the reply.
pub(super) fn evaluate_generally(
    context: &EvalContext<'_>,
    command: &[u8],
    txn: &mut Txn<'_>,
) -> Result<Bytes> {
    let unknown = || CommandAbort::Failed("a DynamoDB command of another version".into());
    let command = DynamoCommand::decode(command).ok_or_else(unknown)?;
    let returns_effects = matches!(command, DynamoCommand::WithEffects(_));
    let mut effects = DerivedWrites::default();
    let reply = carry_out(context, command, &mut effects, txn)?;
    let elsewhere = effects.end(context, txn)?;
    match reply {
        DynamoReply::Ended(ended) if returns_effects => {
            Ok(DynamoReply::WithEffects(ended, elsewhere).encode())
        }
        reply if elsewhere.is_empty() => Ok(reply.encode()),
        // effects-with-the-item
        _ => Err(CommandAbort::NeedsOtherRanges),
    }
}

fn carry_out(
    context: &EvalContext<'_>,
    command: DynamoCommand,
    effects: &mut DerivedWrites,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    match command {
        DynamoCommand::One(operation) => Ok(DynamoReply::Ended(vec![operate(
            context, &operation, effects, txn,
        )?])),
        DynamoCommand::Each(each) => {
            let ended = each.iter().map(|one| operate(context, one, effects, txn));
            Ok(DynamoReply::Ended(ended.collect::<Result<_, _>>()?))
        }
        DynamoCommand::All(all) => all_or_none(context, &all, effects, txn),
        DynamoCommand::Claim(all, token) => claim(context, &all, &token, effects, txn),
        DynamoCommand::OptimisticRead(all) => cross_range::optimistic_read(context, &all, txn),
        DynamoCommand::AreUnchanged(items) => cross_range::are_unchanged(context, &items, txn),
        DynamoCommand::Page(page) => scan_page(context, &page, txn),
        DynamoCommand::Drop { table, max } => {
            drop_records(context, keys::table_span(table), max, txn)
        }
        DynamoCommand::Gc { start, max } => collect_garbage(context, &start, max, txn),
        DynamoCommand::WithEffects(command) => carry_out(context, *command, effects, txn),
        DynamoCommand::Apply(all) => {
            derived_writes::apply(context, all, txn).map(|()| DynamoReply::Ended(Vec::new()))
        }
        DynamoCommand::Publish(table, plan) => write_plan::publish(context, table, &plan, txn),
        DynamoCommand::Seal { shard, closes } => stream::seal(context, shard, closes, txn),
        DynamoCommand::Changes {
            span,
            max,
            bytes_max,
        } => stream::read(context, &span, max, bytes_max, txn),
        DynamoCommand::Trim { generation, max } => {
            drop_records(context, stream::span(generation), max, txn)
        }
    }
}

pub(super) fn all_or_none(
    context: &EvalContext<'_>,
    all: &[ItemOperation],
    effects: &mut DerivedWrites,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    for key in all.iter().filter_map(ItemOperation::key) {
        txn.uses(&key);
    }
    // Each operation sees the items as they were, because no two are about the same item.
    let ended = all.iter().map(|one| operate(context, one, effects, txn));
    let ended = ended.collect::<Result<Vec<_>, _>>()?;
    if ended.iter().all(OperationResult::is_done) {
        return Ok(DynamoReply::Ended(ended));
    }
    txn.clear();
    txn.refuse();
    Ok(DynamoReply::Cancelled(ended))
}

/// Carries out the operations, unless their token was claimed before.
fn claim(
    context: &EvalContext<'_>,
    all: &[ItemOperation],
    token: &IdempotencyToken,
    effects: &mut DerivedWrites,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let at = keys::token(&token.text);
    check_inside(context, &at)?;
    txn.uses(&at);
    // The token comes before the items, because some of the items may lie in another range by now.
    if let Some(record) = txn.get(&at) {
        let (at_ms, seen) = idempotency::read(&record).ok_or_else(|| unreadable(&at))?;
        if seen.text == token.text && !idempotency::is_over(at_ms, context.now_ms) {
            txn.refuse();
            return Ok(if seen.digest == token.digest {
                DynamoReply::Repeated
            } else {
                DynamoReply::OtherContent
            });
        }
    }
    let reply = all_or_none(context, all, effects, txn)?;
    if matches!(reply, DynamoReply::Ended(_)) {
        txn.put(at, token.record(context.now_ms));
    }
    Ok(reply)
}

pub(super) fn invalid_key() -> CommandAbort {
    CommandAbort::Failed("a key that does not fit its table".into())
}

pub(super) fn unreadable(key: &[u8]) -> CommandAbort {
    CommandAbort::Failed(format!("the record at {key:02x?} is unreadable"))
}

pub(super) fn is_inside(context: &EvalContext<'_>, key: &[u8]) -> bool {
    key >= context.start && (context.end.is_empty() || key < context.end)
}

/// Refuses a key that lies in another range.
pub(super) fn check_inside(context: &EvalContext<'_>, key: &[u8]) -> Result<()> {
    let inside = is_inside(context, key).then_some(());
    inside.ok_or(CommandAbort::OutsideRange)
}

fn operate(
    context: &EvalContext<'_>,
    one: &ItemOperation,
    effects: &mut DerivedWrites,
    txn: &mut Txn<'_>,
) -> Result<OperationResult> {
    let key = one.key().ok_or_else(invalid_key)?;
    check_inside(context, &key)?;
    let record = txn.get(&key);
    let writes = !matches!(one.verb, ItemAction::Get | ItemAction::Check);
    if writes {
        effects.begin(context, one.table.id, txn)?;
        if !effects.are_none() {
            txn.uses(&key);
        }
    }
    let e = &one.expressions;
    let is_blind = e.condition.is_none() && !(one.want_old || one.want_new) && effects.are_none();
    if is_blind && one.verb == ItemAction::Put {
        return replace(key, record.as_deref(), &one.item, txn);
    }
    let old = match &record {
        Some(record) => Some(decode_item(record).ok_or_else(|| unreadable(&key))?),
        None => None,
    };
    let placeholders = e.placeholders();
    let mut changes = parsed(&e.update, |text| parse_update(text, &placeholders))?;
    if let (Some(changes), None) = (&mut changes, &old) {
        // Nothing can be removed from a missing item. DynamoDB does not ask for the parents of these paths then.
        changes.remove.clear();
        changes.delete.clear();
    }
    // As in DynamoDB, these faults of the request come before the condition.
    let checked = effects.check(|index| match (one.verb, &changes) {
        (ItemAction::Put, _) => index.check(&one.item),
        (_, Some(changes)) => index.check_assignments(changes),
        _ => Ok(()),
    });
    if let Err(why) = checked {
        return Ok(OperationResult::Invalid(why));
    }
    let parse = |text: &str| parse_condition(ExpressionKind::Condition, text, &placeholders);
    if let Some(wanted) = parsed(&e.condition, parse)?
        && !condition::holds(&wanted, old.as_ref().unwrap_or(&Item::new()))
    {
        let shown = old.filter(|_| one.want_failed);
        return Ok(OperationResult::ConditionFailed(shown));
    }
    let mut new = None;
    match one.verb {
        ItemAction::Get => {
            let paths = parsed(&e.projection, |text| parse_projection(text, &placeholders))?;
            let old_bytes = old.as_ref().map_or(0, item_size) as u32;
            let shown = |item: Item| match &paths {
                Some(paths) => project(&item, paths),
                None => item,
            };
            return Ok(OperationResult::Done(OperationOutput {
                old: old.map(shown),
                old_bytes,
                ..OperationOutput::default()
            }));
        }
        ItemAction::Check | ItemAction::Fill => {}
        ItemAction::Delete | ItemAction::Expire => {
            if record.is_some() {
                txn.delete(key.clone());
            }
        }
        ItemAction::Put => new = Some(one.item.clone()),
        ItemAction::Update => match updated(one, changes.as_ref(), old.as_ref(), effects) {
            Ok(updated) => new = updated,
            Err(why) => return Ok(OperationResult::Invalid(why)),
        },
    }
    let new_bytes = new.as_ref().map_or(0, item_size);
    if new_bytes > ITEM_BYTES_MAX {
        return Ok(too_large());
    }
    if let Some(new) = &new {
        txn.put(key.clone(), encode_item(new));
    }
    let mut entries = Vec::new();
    if writes {
        entries = effects.note_entries(one, old.as_ref(), new.as_ref());
        effects.note_change(one, &key, context.now_ms, old.as_ref(), new.as_ref());
    }
    Ok(OperationResult::Done(OperationOutput {
        entries,
        old_bytes: old.as_ref().map_or(0, item_size) as u32,
        new_bytes: new_bytes as u32,
        old: old.filter(|_| one.want_old),
        new: new.filter(|_| one.want_new),
    }))
}

fn too_large() -> OperationResult {
    OperationResult::Invalid(update::UpdateError::TooLarge.to_string().into())
}

/// The item that an update leaves in place of `old`; `None` = there is still none. The error is for the client.
fn updated(
    one: &ItemOperation,
    changes: Option<&ParsedUpdate>,
    old: Option<&Item>,
    effects: &DerivedWrites,
) -> Result<Option<Item>, InvalidOperation> {
    let before = old.unwrap_or(&one.item);
    let after = match changes {
        Some(changes) => update::apply(changes, before).map_err(|why| why.to_string())?,
        None => before.clone(),
    };
    // Each value is within the limit, but values nested in one another may exceed it.
    if after.values().any(|value| value.deeper_than(DEPTH_MAX)) {
        return Err(InvalidOperation::Other(NESTED_TOO_DEEP.into()));
    }
    // An update that only removes creates no item.
    if old.is_none() && changes.is_some_and(|changes| !changes.gives()) {
        return Ok(None);
    }
    effects.check(|index| index.check_updated(&after, old))?;
    Ok(Some(after))
}

/// Writes an item where only the size of the one before matters.
fn replace(
    key: Bytes,
    old: Option<&[u8]>,
    new: &Item,
    txn: &mut Txn<'_>,
) -> Result<OperationResult> {
    let measured = old.map_or(Some((0, 0)), measure);
    let (old_bytes, _) = measured.ok_or_else(|| unreadable(&key))?;
    let new_bytes = item_size(new);
    if new_bytes > ITEM_BYTES_MAX {
        return Ok(too_large());
    }
    txn.put(key, encode_item(new));
    Ok(OperationResult::Done(OperationOutput {
        old_bytes: old_bytes as u32,
        new_bytes: new_bytes as u32,
        ..OperationOutput::default()
    }))
}

/// The part of `[start, end)` that lies within the range.
pub(super) fn clip<'a>(
    context: &EvalContext<'a>,
    start: &'a [u8],
    end: &'a [u8],
) -> (&'a [u8], &'a [u8]) {
    let end = match (context.end.is_empty(), end.is_empty()) {
        (true, _) => end,
        (_, true) => context.end,
        _ => end.min(context.end),
    };
    (start.max(context.start), end)
}

fn scan_page(
    context: &EvalContext<'_>,
    page: &ScanPageRequest,
    txn: &Txn<'_>,
) -> Result<DynamoReply> {
    // A scan that began in another range would leave out the items in between.
    let begins_here = if page.reverse {
        context.end.is_empty() || (&page.end[..] <= context.end && !page.end.is_empty())
    } else {
        &page.start[..] >= context.start
    };
    begins_here.ok_or(CommandAbort::OutsideRange)?;
    let (start, end) = clip(context, &page.start, &page.end);
    let e = &page.expressions;
    let placeholders = e.placeholders();
    let parse = |text: &str| parse_condition(ExpressionKind::Filter, text, &placeholders);
    let filter = parsed(&e.condition, parse)?;
    let paths = parsed(&e.projection, |text| parse_projection(text, &placeholders))?;
    let mut found = ScanPageResult {
        covered_to: Bytes::copy_from_slice(if page.reverse { start } else { end }),
        ..ScanPageResult::default()
    };
    let mut stop = None;
    // Takes the item of a record in, and returns its size.
    let take = |found: &mut ScanPageResult, record: &[u8]| {
        if filter.is_none() && paths.is_none() {
            found.count += 1;
            if page.count_only {
                return measure(record).map(|(size, _)| size);
            }
            return found.items.push_record(record);
        }
        let item = decode_item(record)?;
        if filter.as_ref().is_none_or(|f| condition::holds(f, &item)) {
            found.count += 1;
            if !page.count_only {
                let shown = paths.as_ref().map(|p| project(&item, p));
                found.items.push(shown.as_ref().unwrap_or(&item));
            }
        }
        Some(item_size(&item))
    };
    let mut visit = |key: &[u8], record: &[u8]| {
        if write_plan::is_plan(record) {
            return ControlFlow::Continue(());
        }
        let Some(size) = take(&mut found, record) else {
            stop = Some(unreadable(key));
            return ControlFlow::Break(());
        };
        found.scanned += 1;
        found.bytes += size as u32;
        if found.scanned >= page.items_max || found.bytes >= page.bytes_max {
            found.stopped_at = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    if end.is_empty() || start < end {
        txn.scan_directed(start, end, page.reverse, &mut visit);
    }
    stop.map_or(Ok(DynamoReply::Page(found)), Err)
}

fn drop_records(
    context: &EvalContext<'_>,
    span: Range<Bytes>,
    max: u32,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let (start, end) = clip(context, &span.start, &span.end);
    if let Some(reply) = clear(start, end, txn) {
        return Ok(reply);
    }
    remove_some(start..end, max, |_| Some(true), txn)
}

/// Removes `[start, end)` at once, up to the first item that others hold. `None` if little lies there, or if that is not
/// possible now.
fn clear(start: &[u8], end: &[u8], txn: &mut Txn<'_>) -> Option<DynamoReply> {
    let least = txn.clears_from()?;
    let (mut first, mut seen) = (None, 0);
    if start < end {
        txn.scan(start, end, &mut |key, _| {
            first.get_or_insert_with(|| Bytes::copy_from_slice(DynamoModel.lock_key(key)));
            seen += 1;
            continue_if(seen < least)
        });
    }
    let first = first.filter(|_| seen >= least)?;
    let stopped = txn.clear_span(first.clone(), Bytes::copy_from_slice(end));
    (stopped > first).then(|| DynamoReply::Removed(seen as u32, stopped))
}

fn collect_garbage(
    context: &EvalContext<'_>,
    from: &[u8],
    max: u32,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let tokens = keys::table_span(keys::TOKENS);
    let (start, end) = clip(context, from.max(&tokens.start), &tokens.end);
    let is_over = |record: &[u8]| {
        Some(idempotency::is_over(
            idempotency::read(record)?.0,
            context.now_ms,
        ))
    };
    remove_some(start..end, max, is_over, txn)
}

/// Looks at up to `max` records, and removes those that are doomed. `is_doomed` answers `None` for an unreadable one.
fn remove_some(
    Range { start, end }: Range<&[u8]>,
    max: u32,
    is_doomed: impl Fn(&[u8]) -> Option<bool>,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let (mut seen, mut doomed) = (0, Vec::new());
    let mut next = Bytes::copy_from_slice(end);
    let mut stop = None;
    if start < end {
        txn.scan(start, end, &mut |key, record| {
            if seen == max {
                next = Bytes::copy_from_slice(key);
                return ControlFlow::Break(());
            }
            seen += 1;
            match is_doomed(record) {
                Some(true) => doomed.push(Bytes::copy_from_slice(key)),
                Some(false) => {}
                None => stop = Some(unreadable(key)),
            }
            continue_if(stop.is_none())
        });
    }
    stop.map_or(Ok(()), Err)?;
    let count = doomed.len() as u32;
    doomed.into_iter().for_each(|key| txn.delete(key));
    Ok(DynamoReply::Removed(count, next))
}

#[cfg(test)]
mod tests;
