//! Commands from a frontend to a range, and the replies: types and their encodings.
//!
//! Expressions travel as text with their placeholders, because all versions understand this text. The frontend
//! has already parsed them, so a parse error here means that the frontend and the leader are of different versions.

use super::codec::{put_bytes, put_length, put_map, DecodeCursor};
use super::effects::SideEffect;
use super::encoded_items::EncodedItems;
use super::keys::{self, TOKENS};
use super::plan::TableWritePlan;
use super::schema::{InvalidOperation, KeyAttribute, KeySchema, KeyType};
use super::stream::StreamShard;
use super::token::IdempotencyToken;
use super::value::{DynamoValue, Item};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;

/// Format of commands and replies.
pub(super) const FORMAT: u8 = 1;
/// The codes of [`DynamoCommand::One`], [`DynamoCommand::Each`], [`DynamoReply::Ended`], and of [`OperationResult::Done`] without entries.
pub(super) const ONE: u8 = 1;
pub(super) const EACH: u8 = 2;
pub(super) const ENDED: u8 = 1;
pub(super) const DONE: u8 = 1;

/// The id and key schema of a table, as evaluation needs them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableInfo {
    /// The table's id, which all its keys begin with after the tag.
    pub id: u32,
    /// What identifies an item.
    pub schema: KeySchema,
}

impl TableInfo {
    /// The stored key of an item; `None` if a key attribute is absent or of another type.
    pub fn key_of(&self, item: &Item) -> Option<Bytes> {
        let value = |a: &KeyAttribute| item.get(&a.name).filter(|value| a.kind.fits(value));
        let partition = value(&self.schema.partition)?;
        let sort = match &self.schema.sort {
            Some(sort) => Some(value(sort)?),
            None => None,
        };
        Some(keys::item(self.id, partition, sort))
    }
}

/// Expressions of one operation, with the placeholders that they share.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Expressions {
    /// `ConditionExpression`, or of a page `FilterExpression`.
    pub condition: Option<String>,
    /// `UpdateExpression`.
    pub update: Option<String>,
    /// `ProjectionExpression`.
    pub projection: Option<String>,
    /// `ExpressionAttributeNames`.
    pub names: BTreeMap<String, String>,
    /// `ExpressionAttributeValues`.
    pub values: BTreeMap<String, DynamoValue>,
}

/// The action on one item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemAction {
    /// Reads it.
    Get,
    /// Replaces or creates it.
    Put,
    /// Changes or creates it.
    Update,
    /// Removes it.
    Delete,
    /// Checks its condition only (an operation of a transaction).
    Check,
    /// Removes it because its time to live is over.
    Expire,
    /// Leaves it as it is, and writes its entries into the indexes that are being filled.
    Fill,
}

/// An operation on one item.
#[derive(Clone, PartialEq, Debug)]
pub struct ItemOperation {
    /// What to do.
    pub verb: ItemAction,
    /// The item's table.
    pub table: TableInfo,
    /// The key attributes; for [`ItemAction::Put`] the whole item.
    pub item: Item,
    /// Conditions and the like.
    pub expressions: Expressions,
    /// Whether to answer the item as it was before the operation.
    pub want_old: bool,
    /// Whether to answer the item as it is after the operation.
    pub want_new: bool,
    /// Whether to answer the item if it does not fulfil the condition.
    pub want_failed: bool,
}

/// A scan over items in key order.
#[derive(Clone, PartialEq, Debug)]
pub struct PageRequest {
    /// The table that the items belong to.
    pub table: TableInfo,
    /// First key of the scan.
    pub start: Bytes,
    /// End of the scan, exclusive.
    pub end: Bytes,
    /// Whether to scan from the end to the start.
    pub reverse: bool,
    /// The most items to look at; at least 1.
    pub items_max: u32,
    /// The scan stops after the item with which so many bytes were looked at.
    pub bytes_max: u32,
    /// The condition is the filter.
    pub expressions: Expressions,
    /// Whether to answer only the number of items.
    pub count_only: bool,
}

/// A command to one range.
#[derive(Clone, PartialEq, Debug)]
pub enum DynamoCommand {
    /// Evaluated alone, as most requests are.
    One(ItemOperation),
    /// Several operations, none of which depends on another.
    Each(Vec<ItemOperation>),
    /// Several operations: all are carried out, or none.
    All(Vec<ItemOperation>),
    /// As [`DynamoCommand::All`], unless the token was claimed before. The token's record lies at a place of its own. Without
    /// operations this is the token's participant in a cross-range transaction.
    Claim(Vec<ItemOperation>, IdempotencyToken),
    /// Reads for a transaction that reads in several ranges.
    OptimisticRead(Vec<ItemOperation>),
    /// Whether items, given by their keys, are unchanged since these stamps of [`DynamoReply::Stamped`].
    AreUnchanged(Vec<(Bytes, Bytes)>),
    /// Reads one page of items.
    Page(PageRequest),
    /// Removes at most `max` records of a deleted table.
    Drop {
        /// The table's id.
        table: u32,
        /// The most records to remove.
        max: u32,
    },
    /// Removes records of tokens that no longer count.
    Gc {
        /// First key to look at.
        start: Bytes,
        /// The most records to look at.
        max: u32,
    },
    /// A command that writes items, as a step of a transaction: its effects in other ranges are answered.
    WithEffects(Box<DynamoCommand>),
    /// Writes effects of items in other ranges.
    Apply(Vec<SideEffect>),
    /// Gives the range the plan of the table with this id.
    Publish(u32, TableWritePlan),
    /// Makes the changes of a shard so far final.
    Seal {
        /// Its seal lies in the range.
        shard: StreamShard,
        /// Whether the shard takes no further changes.
        closes: bool,
    },
    /// Reads changes of a shard.
    Changes {
        /// Their keys, all below the seal. The first one lies in the range.
        span: Range<Bytes>,
        /// The most changes to read; at least 1.
        max: u32,
        /// The read stops after the change with which it has so many bytes.
        bytes_max: u32,
    },
    /// As [`DynamoCommand::Drop`], for the shards of a generation.
    Trim {
        /// The generation's id.
        generation: u32,
        /// The most records to remove.
        max: u32,
    },
}

/// The result of one operation.
#[derive(Clone, PartialEq, Debug)]
pub enum OperationResult {
    /// It was carried out.
    Done(OperationOutput),
    /// The item does not fulfil the condition. Contains the item if it was wanted and exists.
    ConditionFailed(Option<Item>),
    /// The operation can't be carried out on this item.
    Invalid(InvalidOperation),
}

/// See [`OperationResult::Done`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct OperationOutput {
    /// The item as it was (for [`ItemAction::Get`] as it is), if it was wanted and exists.
    pub old: Option<Item>,
    /// The item as it became, if it was wanted.
    pub new: Option<Item>,
    /// Bytes of the item before the operation; 0 = it did not exist.
    pub old_bytes: u32,
    /// Bytes of the item after the operation; 0 = it does not exist.
    pub new_bytes: u32,
    /// For each entry of an index that was written or removed: the id of the index, and the bytes of the entry.
    pub entries: Vec<(u32, u32)>,
}

/// The result of a scan.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct PageResult {
    /// The items that passed the filter, projected.
    pub items: EncodedItems,
    /// The number of items that passed the filter, even if only this number was asked for.
    pub count: u32,
    /// Items looked at.
    pub scanned: u32,
    /// Bytes looked at.
    pub bytes: u32,
    /// The last item's key if the scan stopped at a limit.
    pub stopped_at: Option<Bytes>,
    /// The end of the keys that this range covered. The scan continues here, unless it stopped or this is its end.
    pub covered_to: Bytes,
}

/// The answer to a [`DynamoCommand`].
#[derive(Clone, PartialEq, Debug)]
pub enum DynamoReply {
    /// To [`DynamoCommand::One`] and [`DynamoCommand::Each`]. To [`DynamoCommand::All`] and [`DynamoCommand::Claim`] if all
    /// operations were carried out.
    Ended(Vec<OperationResult>),
    /// To [`DynamoCommand::All`] and [`DynamoCommand::Claim`] if an operation failed: nothing was written.
    Cancelled(Vec<OperationResult>),
    /// To [`DynamoCommand::Claim`]: the operations were carried out before, and not again.
    Repeated,
    /// To [`DynamoCommand::Claim`]: the token was used before, for other operations. Nothing was written.
    OtherContent,
    /// To [`DynamoCommand::OptimisticRead`]: the stamp, and the results.
    Stamped(Bytes, Vec<OperationResult>),
    /// To [`DynamoCommand::AreUnchanged`].
    Unchanged(bool),
    /// To [`DynamoCommand::Page`].
    Page(PageResult),
    /// To [`DynamoCommand::Drop`] and [`DynamoCommand::Gc`]: the number of records removed, and where
    /// to continue. This is a key within the range, or the end of the range or the table, whichever comes first.
    Removed(u32, Bytes),
    /// The command has effects in other ranges, and needs a transaction. Nothing was written.
    NeedsOtherRanges,
    /// To [`DynamoCommand::WithEffects`], if it was not refused: the results, and the effects in other ranges.
    WithEffects(Vec<OperationResult>, Vec<SideEffect>),
    /// To [`DynamoCommand::Publish`]: the end of the range or the table, whichever comes first.
    Published(Bytes),
    /// To [`DynamoCommand::Seal`]: the time of the seal, in milliseconds since the Unix epoch.
    Sealed(u64),
    /// To [`DynamoCommand::Changes`]: keys and records, and the end of the range or the span, whichever comes first.
    Changes(Vec<(Bytes, Bytes)>, Bytes),
    /// A key lies in another range.
    OutsideRange,
    /// The command is not understood, or a record is damaged.
    Failed(String),
}

// ---- Encoding

/// The beginning of a command or a reply, with room for most.
pub(super) fn begin() -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    out.push(FORMAT);
    out
}

pub(super) fn flag(out: &mut Vec<u8>, flag: bool) {
    out.push(u8::from(flag));
}

pub(super) fn optional<T: ?Sized>(
    out: &mut Vec<u8>,
    value: Option<&T>,
    put: impl Fn(&mut Vec<u8>, &T),
) {
    flag(out, value.is_some());
    if let Some(value) = value {
        put(out, value);
    }
}

pub(super) fn text(out: &mut Vec<u8>, text: &String) {
    put_bytes(out, text.as_bytes());
}

pub(super) fn list<T>(out: &mut Vec<u8>, all: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_length(out, all.len() as u128);
    all.iter().for_each(|one| put(out, one));
}

impl KeyAttribute {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        text(out, &self.name);
        put_bytes(out, self.kind.name().as_bytes());
    }

    pub(super) fn get(input: &mut DecodeCursor<'_>) -> Option<KeyAttribute> {
        let name = input.text()?;
        let kind = KeyType::named(std::str::from_utf8(input.bytes()?).ok()?)?;
        Some(KeyAttribute { name, kind })
    }
}

impl TableInfo {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_length(out, self.id.into());
        self.schema.partition.put(out);
        optional(out, self.schema.sort.as_ref(), |out, sort| sort.put(out));
    }

    pub(super) fn get(input: &mut DecodeCursor<'_>) -> Option<TableInfo> {
        let id = small(input)?;
        let partition = KeyAttribute::get(input)?;
        let sort = maybe(input, KeyAttribute::get)?;
        Some(TableInfo {
            id,
            schema: KeySchema { partition, sort },
        })
    }
}

pub(super) fn maybe<T>(
    input: &mut DecodeCursor<'_>,
    get: impl Fn(&mut DecodeCursor<'_>) -> Option<T>,
) -> Option<Option<T>> {
    if truth(input)? {
        get(input).map(Some)
    } else {
        Some(None)
    }
}

pub(super) fn truth(input: &mut DecodeCursor<'_>) -> Option<bool> {
    match input.byte()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

pub(super) fn small(input: &mut DecodeCursor<'_>) -> Option<u32> {
    u32::try_from(input.number()?).ok()
}

pub(super) fn many<T>(
    input: &mut DecodeCursor<'_>,
    get: impl Fn(&mut DecodeCursor<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = input.count()?;
    // The count is the sender's word.
    let mut all = Vec::with_capacity(count.min(128));
    for _ in 0..count {
        all.push(get(input)?);
    }
    Some(all)
}

fn item(input: &mut DecodeCursor<'_>) -> Option<Item> {
    input.map(0)
}

pub(super) fn bytes(input: &mut DecodeCursor<'_>) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(input.bytes()?))
}

impl Expressions {
    fn put(&self, out: &mut Vec<u8>) {
        for expression in [&self.condition, &self.update, &self.projection] {
            optional(out, expression.as_ref(), text);
        }
        put_length(out, self.names.len() as u128);
        for (placeholder, name) in &self.names {
            text(out, placeholder);
            text(out, name);
        }
        put_map(out, &self.values);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Expressions> {
        let condition = maybe(input, |i| i.text())?;
        let update = maybe(input, |i| i.text())?;
        let projection = maybe(input, |i| i.text())?;
        let names = many(input, |input| Some((input.text()?, input.text()?)))?;
        Some(Expressions {
            condition,
            update,
            projection,
            names: names.into_iter().collect(),
            values: item(input)?,
        })
    }
}

const VERBS: [ItemAction; 7] = [
    ItemAction::Get,
    ItemAction::Put,
    ItemAction::Update,
    ItemAction::Delete,
    ItemAction::Check,
    ItemAction::Expire,
    ItemAction::Fill,
];

impl ItemAction {
    pub(super) fn put(self, out: &mut Vec<u8>) {
        let verb = VERBS.iter().position(|v| *v == self);
        out.push(verb.expect("all verbs are listed") as u8);
    }

    pub(super) fn get(input: &mut DecodeCursor<'_>) -> Option<ItemAction> {
        VERBS.get(usize::from(input.byte()?)).copied()
    }
}

impl ItemOperation {
    /// An operation without expressions that wants no item back.
    pub fn plain(verb: ItemAction, table: TableInfo, item: Item) -> Self {
        ItemOperation {
            verb,
            table,
            item,
            expressions: Expressions::default(),
            want_old: false,
            want_new: false,
            want_failed: false,
        }
    }

    /// The [key](TableInfo::key_of) of its item.
    pub fn key(&self) -> Option<Bytes> {
        self.table.key_of(&self.item)
    }

    /// The encoding, for [`DynamoCommand::encode_each`].
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        self.put(&mut out);
        out
    }

    /// Reads what [`encode`](Self::encode) wrote.
    pub fn decode(encoded: &[u8]) -> Option<ItemOperation> {
        ItemOperation::get(&mut DecodeCursor(encoded))
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.verb.put(out);
        self.table.put(out);
        put_map(out, &self.item);
        self.expressions.put(out);
        flag(out, self.want_old);
        flag(out, self.want_new);
        flag(out, self.want_failed);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<ItemOperation> {
        Some(ItemOperation {
            verb: ItemAction::get(input)?,
            table: TableInfo::get(input)?,
            item: item(input)?,
            expressions: Expressions::get(input)?,
            want_old: truth(input)?,
            want_new: truth(input)?,
            want_failed: truth(input)?,
        })
    }
}

fn pair(out: &mut Vec<u8>, (first, second): &(Bytes, Bytes)) {
    put_bytes(out, first);
    put_bytes(out, second);
}

fn read_pair(input: &mut DecodeCursor<'_>) -> Option<(Bytes, Bytes)> {
    Some((bytes(input)?, bytes(input)?))
}

/// Appends the encoding of some operations.
pub(super) fn encode_operations(out: &mut Vec<u8>, operations: &[ItemOperation]) {
    list(out, operations, |out, operation| operation.put(out));
}

impl DynamoCommand {
    /// The encoding of a [`DynamoCommand::Each`] with these encoded operations.
    pub fn encode_each(operations: &[&[u8]]) -> Bytes {
        let mut head = vec![FORMAT, EACH];
        put_length(&mut head, operations.len() as u128);
        [&[&head[..]], operations].concat().concat().into()
    }

    /// The encoding for the wire.
    pub fn encode(&self) -> Bytes {
        let mut out = begin();
        match self {
            DynamoCommand::One(one) => {
                out.push(ONE);
                one.put(&mut out);
            }
            DynamoCommand::Each(each) => {
                out.push(EACH);
                encode_operations(&mut out, each);
            }
            DynamoCommand::All(all) => {
                out.push(3);
                encode_operations(&mut out, all);
            }
            DynamoCommand::Page(page) => {
                out.push(4);
                page.table.put(&mut out);
                put_bytes(&mut out, &page.start);
                put_bytes(&mut out, &page.end);
                flag(&mut out, page.reverse);
                put_length(&mut out, page.items_max.into());
                put_length(&mut out, page.bytes_max.into());
                page.expressions.put(&mut out);
                flag(&mut out, page.count_only);
            }
            DynamoCommand::Drop { table, max } => {
                out.push(5);
                put_length(&mut out, (*table).into());
                put_length(&mut out, (*max).into());
            }
            DynamoCommand::Claim(all, token) => {
                out.push(11);
                encode_operations(&mut out, all);
                token.put(&mut out);
            }
            DynamoCommand::OptimisticRead(all) => {
                out.push(9);
                encode_operations(&mut out, all);
            }
            DynamoCommand::AreUnchanged(items) => {
                out.push(10);
                list(&mut out, items, pair);
            }
            DynamoCommand::Gc { start, max } => {
                out.push(8);
                put_length(&mut out, TOKENS.into());
                put_bytes(&mut out, start);
                put_length(&mut out, (*max).into());
            }
            DynamoCommand::WithEffects(command) => {
                out.push(12);
                out.extend(&command.encode()[1..]);
            }
            DynamoCommand::Apply(effects) => {
                out.push(13);
                list(&mut out, effects, |out, effect| effect.put(out));
            }
            DynamoCommand::Publish(table, plan) => {
                out.push(14);
                put_length(&mut out, (*table).into());
                plan.put(&mut out);
            }
            DynamoCommand::Seal { shard, closes } => {
                out.push(15);
                shard.put(&mut out);
                flag(&mut out, *closes);
            }
            DynamoCommand::Changes {
                span,
                max,
                bytes_max,
            } => {
                out.push(16);
                put_bytes(&mut out, &span.start);
                put_bytes(&mut out, &span.end);
                put_length(&mut out, (*max).into());
                put_length(&mut out, (*bytes_max).into());
            }
            DynamoCommand::Trim { generation, max } => {
                out.push(17);
                put_length(&mut out, (*generation).into());
                put_length(&mut out, (*max).into());
            }
        }
        out.into()
    }

    /// Reads what [`encode`](Self::encode) wrote; `None` if it is of another version.
    pub fn decode(encoded: &[u8]) -> Option<DynamoCommand> {
        let mut input = DecodeCursor(encoded.strip_prefix(&[FORMAT])?);
        let command = Self::get(&mut input)?;
        input.0.is_empty().then_some(command)
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<DynamoCommand> {
        Some(match input.byte()? {
            ONE => DynamoCommand::One(ItemOperation::get(input)?),
            EACH => DynamoCommand::Each(many(input, ItemOperation::get)?),
            3 => DynamoCommand::All(many(input, ItemOperation::get)?),
            4 => DynamoCommand::Page(PageRequest {
                table: TableInfo::get(input)?,
                start: bytes(input)?,
                end: bytes(input)?,
                reverse: truth(input)?,
                items_max: small(input)?,
                bytes_max: small(input)?,
                expressions: Expressions::get(input)?,
                count_only: truth(input)?,
            }),
            5 => DynamoCommand::Drop {
                table: small(input)?,
                max: small(input)?,
            },
            // 6 and 7 were used below cluster version 8.
            8 if small(input)? == TOKENS => DynamoCommand::Gc {
                start: bytes(input)?,
                max: small(input)?,
            },
            9 => DynamoCommand::OptimisticRead(many(input, ItemOperation::get)?),
            10 => DynamoCommand::AreUnchanged(many(input, read_pair)?),
            11 => DynamoCommand::Claim(
                many(input, ItemOperation::get)?,
                IdempotencyToken::get(input)?,
            ),
            // One within another is refused, so that no input makes this recurse without a bound.
            12 if input.0.first() != Some(&12) => {
                DynamoCommand::WithEffects(Box::new(Self::get(input)?))
            }
            13 => DynamoCommand::Apply(many(input, SideEffect::get)?),
            14 => DynamoCommand::Publish(small(input)?, TableWritePlan::get(input)?),
            15 => DynamoCommand::Seal {
                shard: StreamShard::get(input)?,
                closes: truth(input)?,
            },
            16 => DynamoCommand::Changes {
                span: bytes(input)?..bytes(input)?,
                max: small(input)?,
                bytes_max: small(input)?,
            },
            17 => DynamoCommand::Trim {
                generation: small(input)?,
                max: small(input)?,
            },
            _ => return None,
        })
    }
}

impl OperationResult {
    /// Whether the operation was carried out.
    pub fn is_done(&self) -> bool {
        matches!(self, OperationResult::Done(_))
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            OperationResult::Done(done) => {
                // The first form is for tables without indexes.
                out.push(if done.entries.is_empty() { DONE } else { 4 });
                optional(out, done.old.as_ref(), put_map);
                optional(out, done.new.as_ref(), put_map);
                put_length(out, done.old_bytes.into());
                put_length(out, done.new_bytes.into());
                if !done.entries.is_empty() {
                    list(out, &done.entries, |out, (index, bytes)| {
                        put_length(out, (*index).into());
                        put_length(out, (*bytes).into());
                    });
                }
            }
            OperationResult::ConditionFailed(item) => {
                out.push(2);
                optional(out, item.as_ref(), put_map);
            }
            OperationResult::Invalid(InvalidOperation::Other(why)) => {
                out.push(3);
                text(out, why);
            }
            OperationResult::Invalid(InvalidOperation::EmptyKey(why)) => {
                out.push(5);
                text(out, why);
            }
        }
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<OperationResult> {
        Some(match input.byte()? {
            form @ (DONE | 4) => OperationResult::Done(OperationOutput {
                old: maybe(input, item)?,
                new: maybe(input, item)?,
                old_bytes: small(input)?,
                new_bytes: small(input)?,
                entries: match form {
                    DONE => Vec::new(),
                    _ => many(input, |i| Some((small(i)?, small(i)?)))?,
                },
            }),
            2 => OperationResult::ConditionFailed(maybe(input, item)?),
            3 => OperationResult::Invalid(InvalidOperation::Other(input.text()?)),
            5 => OperationResult::Invalid(InvalidOperation::EmptyKey(input.text()?)),
            _ => return None,
        })
    }
}

impl DynamoReply {
    /// The encoding for the wire.
    pub fn encode(&self) -> Bytes {
        let mut out = begin();
        let ended =
            |out: &mut Vec<u8>, all: &[OperationResult]| list(out, all, |out, e| e.put(out));
        match self {
            DynamoReply::Ended(all) => {
                out.push(ENDED);
                ended(&mut out, all);
            }
            DynamoReply::Cancelled(all) => {
                out.push(2);
                ended(&mut out, all);
            }
            DynamoReply::Page(found) => {
                out.push(3);
                found.items.put(&mut out);
                for n in [found.count, found.scanned, found.bytes] {
                    put_length(&mut out, n.into());
                }
                optional(&mut out, found.stopped_at.as_deref(), put_bytes);
                put_bytes(&mut out, &found.covered_to);
            }
            DynamoReply::Removed(count, next) => {
                out.push(4);
                put_length(&mut out, (*count).into());
                put_bytes(&mut out, next);
            }
            DynamoReply::OutsideRange => out.push(5),
            DynamoReply::Failed(why) => {
                out.push(6);
                text(&mut out, why);
            }
            DynamoReply::Repeated => out.push(7),
            DynamoReply::OtherContent => out.push(8),
            DynamoReply::Stamped(stamp, all) => {
                out.push(9);
                put_bytes(&mut out, stamp);
                ended(&mut out, all);
            }
            DynamoReply::Unchanged(all) => {
                out.push(10);
                flag(&mut out, *all);
            }
            DynamoReply::NeedsOtherRanges => out.push(12),
            DynamoReply::WithEffects(all, effects) => {
                out.push(13);
                ended(&mut out, all);
                list(&mut out, effects, |out, effect| effect.put(out));
            }
            DynamoReply::Published(end) => {
                out.push(14);
                put_bytes(&mut out, end);
            }
            DynamoReply::Sealed(time_ms) => {
                out.push(15);
                put_length(&mut out, (*time_ms).into());
            }
            DynamoReply::Changes(found, end) => {
                out.push(16);
                list(&mut out, found, pair);
                put_bytes(&mut out, end);
            }
        }
        out.into()
    }

    /// Reads what [`encode`](Self::encode) wrote; `None` if it is of another version.
    pub fn decode(encoded: &[u8]) -> Option<DynamoReply> {
        let mut input = DecodeCursor(encoded.strip_prefix(&[FORMAT])?);
        let reply = Self::get(&mut input)?;
        input.0.is_empty().then_some(reply)
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<DynamoReply> {
        Some(match input.byte()? {
            ENDED => DynamoReply::Ended(many(input, OperationResult::get)?),
            2 => DynamoReply::Cancelled(many(input, OperationResult::get)?),
            3 => DynamoReply::Page(PageResult {
                items: EncodedItems::get(input)?,
                count: small(input)?,
                scanned: small(input)?,
                bytes: small(input)?,
                stopped_at: maybe(input, bytes)?,
                covered_to: bytes(input)?,
            }),
            4 => DynamoReply::Removed(small(input)?, bytes(input)?),
            5 => DynamoReply::OutsideRange,
            6 => DynamoReply::Failed(input.text()?),
            7 => DynamoReply::Repeated,
            8 => DynamoReply::OtherContent,
            9 => DynamoReply::Stamped(bytes(input)?, many(input, OperationResult::get)?),
            10 => DynamoReply::Unchanged(truth(input)?),
            12 => DynamoReply::NeedsOtherRanges,
            13 => DynamoReply::WithEffects(
                many(input, OperationResult::get)?,
                many(input, SideEffect::get)?,
            ),
            14 => DynamoReply::Published(bytes(input)?),
            15 => DynamoReply::Sealed(input.number()?.try_into().ok()?),
            16 => DynamoReply::Changes(many(input, read_pair)?, bytes(input)?),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests;
