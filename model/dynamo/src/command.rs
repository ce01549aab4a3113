//! Commands from a frontend to a range, and the replies: types and their encodings.
//!
//! Expressions travel as text with their placeholders, because all versions understand this text. The frontend
//! has already parsed them, so a parse error here means that the frontend and the leader are of different versions.

use super::derived_writes::DerivedWrite;
use super::encoded_items::EncodedItems;
use super::idempotency::IdempotencyToken;
use super::item_codec::{DecodeCursor, put_bytes, put_length};
use super::keys::{self, TOKENS};
use super::schema::{InvalidOperation, KeyAttribute, KeySchema, KeyType};
use super::stream::StreamShard;
use super::value::{DynamoValue, Item};
use super::wire::{Wire, put_fields, put_variant};
use super::write_plan::TableWritePlan;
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
pub struct OperationExpressions {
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
    pub expressions: OperationExpressions,
    /// Whether to answer the item as it was before the operation.
    pub want_old: bool,
    /// Whether to answer the item as it is after the operation.
    pub want_new: bool,
    /// Whether to answer the item if it does not fulfil the condition.
    pub want_failed: bool,
}

/// A scan over items in key order.
#[derive(Clone, PartialEq, Debug)]
pub struct ScanPageRequest {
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
    pub expressions: OperationExpressions,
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
    Page(ScanPageRequest),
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
    Apply(Vec<DerivedWrite>),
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
pub struct ScanPageResult {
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
    Page(ScanPageResult),
    /// To [`DynamoCommand::Drop`] and [`DynamoCommand::Gc`]: the number of records removed, and where
    /// to continue. This is a key within the range, or the end of the range or the table, whichever comes first.
    Removed(u32, Bytes),
    /// The command has effects in other ranges, and needs a transaction. Nothing was written.
    NeedsOtherRanges,
    /// To [`DynamoCommand::WithEffects`], if it was not refused: the results, and the effects in other ranges.
    WithEffects(Vec<OperationResult>, Vec<DerivedWrite>),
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

fn encode(message: &impl Wire) -> Bytes {
    let mut out = begin();
    message.put(&mut out);
    out.into()
}

fn decode<T: Wire>(encoded: &[u8]) -> Option<T> {
    let mut input = DecodeCursor(encoded.strip_prefix(&[FORMAT])?);
    input.field().filter(|_| input.0.is_empty())
}

impl Wire for KeyAttribute {
    fn put(&self, out: &mut Vec<u8>) {
        self.name.put(out);
        put_bytes(out, self.kind.name().as_bytes());
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        let name = input.text()?;
        let kind = KeyType::named(std::str::from_utf8(input.bytes()?).ok()?)?;
        Some(KeyAttribute { name, kind })
    }
}

impl Wire for TableInfo {
    fn put(&self, out: &mut Vec<u8>) {
        put_fields(out, &[&self.id, &self.schema.partition, &self.schema.sort]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        let (id, partition, sort) = (input.field()?, input.field()?, input.field()?);
        let schema = KeySchema { partition, sort };
        Some(TableInfo { id, schema })
    }
}

impl Wire for OperationExpressions {
    fn put(&self, out: &mut Vec<u8>) {
        put_fields(out, &[&self.condition, &self.update, &self.projection]);
        put_length(out, self.names.len() as u128);
        for (placeholder, name) in &self.names {
            put_fields(out, &[placeholder, name]);
        }
        self.values.put(out);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(OperationExpressions {
            condition: input.field()?,
            update: input.field()?,
            projection: input.field()?,
            names: BTreeMap::from_iter(input.field::<Vec<(String, String)>>()?),
            values: input.field()?,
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

impl Wire for ItemAction {
    fn put(&self, out: &mut Vec<u8>) {
        let verb = VERBS.iter().position(|v| v == self);
        out.push(verb.expect("all verbs are listed") as u8);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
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
            expressions: OperationExpressions::default(),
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
}

impl Wire for ItemOperation {
    fn put(&self, out: &mut Vec<u8>) {
        put_fields(
            out,
            &[&self.verb, &self.table, &self.item, &self.expressions],
        );
        put_fields(out, &[&self.want_old, &self.want_new, &self.want_failed]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(ItemOperation {
            verb: input.field()?,
            table: input.field()?,
            item: input.field()?,
            expressions: input.field()?,
            want_old: input.field()?,
            want_new: input.field()?,
            want_failed: input.field()?,
        })
    }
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
        encode(self)
    }

    /// Reads what [`encode`](Self::encode) wrote; `None` if it is of another version.
    pub fn decode(encoded: &[u8]) -> Option<DynamoCommand> {
        decode(encoded)
    }
}

impl Wire for DynamoCommand {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::One(one) => put_variant(out, ONE, &[one]),
            Self::Each(each) => put_variant(out, EACH, &[each]),
            Self::All(all) => put_variant(out, 3, &[all]),
            Self::Page(page) => {
                put_variant(out, 4, &[&page.table, &page.start, &page.end]);
                put_fields(out, &[&page.reverse, &page.items_max, &page.bytes_max]);
                put_fields(out, &[&page.expressions, &page.count_only]);
            }
            Self::Drop { table, max } => put_variant(out, 5, &[table, max]),
            Self::Gc { start, max } => put_variant(out, 8, &[&TOKENS, start, max]),
            Self::OptimisticRead(all) => put_variant(out, 9, &[all]),
            Self::AreUnchanged(items) => put_variant(out, 10, &[items]),
            Self::Claim(all, token) => put_variant(out, 11, &[all, token]),
            Self::WithEffects(command) => put_variant(out, 12, &[&**command]),
            Self::Apply(effects) => put_variant(out, 13, &[effects]),
            Self::Publish(table, plan) => put_variant(out, 14, &[table, plan]),
            Self::Seal { shard, closes } => put_variant(out, 15, &[shard, closes]),
            Self::Changes {
                span,
                max,
                bytes_max,
            } => put_variant(out, 16, &[&span.start, &span.end, max, bytes_max]),
            Self::Trim { generation, max } => put_variant(out, 17, &[generation, max]),
        }
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(match input.byte()? {
            ONE => Self::One(input.field()?),
            EACH => Self::Each(input.field()?),
            3 => Self::All(input.field()?),
            4 => Self::Page(ScanPageRequest {
                table: input.field()?,
                start: input.field()?,
                end: input.field()?,
                reverse: input.field()?,
                items_max: input.field()?,
                bytes_max: input.field()?,
                expressions: input.field()?,
                count_only: input.field()?,
            }),
            5 => Self::Drop {
                table: input.field()?,
                max: input.field()?,
            },
            // 6 and 7 were used below cluster version 8.
            8 if u32::get(input)? == TOKENS => Self::Gc {
                start: input.field()?,
                max: input.field()?,
            },
            9 => Self::OptimisticRead(input.field()?),
            10 => Self::AreUnchanged(input.field()?),
            11 => Self::Claim(input.field()?, input.field()?),
            // One within another is refused, so that no input makes this recurse without a bound.
            12 if input.0.first() != Some(&12) => Self::WithEffects(Box::new(input.field()?)),
            13 => Self::Apply(input.field()?),
            14 => Self::Publish(input.field()?, input.field()?),
            15 => Self::Seal {
                shard: input.field()?,
                closes: input.field()?,
            },
            16 => Self::Changes {
                span: input.field()?..input.field()?,
                max: input.field()?,
                bytes_max: input.field()?,
            },
            17 => Self::Trim {
                generation: input.field()?,
                max: input.field()?,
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
}

impl Wire for OperationResult {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Done(done) => {
                // The first form is for tables without indexes.
                let form = if done.entries.is_empty() { DONE } else { 4 };
                put_variant(out, form, &[&done.old, &done.new]);
                put_fields(out, &[&done.old_bytes, &done.new_bytes]);
                if form != DONE {
                    done.entries.put(out);
                }
            }
            Self::ConditionFailed(item) => put_variant(out, 2, &[item]),
            Self::Invalid(InvalidOperation::Other(why)) => put_variant(out, 3, &[why]),
            Self::Invalid(InvalidOperation::EmptyKey(why)) => put_variant(out, 5, &[why]),
        }
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(match input.byte()? {
            form @ (DONE | 4) => Self::Done(OperationOutput {
                old: input.field()?,
                new: input.field()?,
                old_bytes: input.field()?,
                new_bytes: input.field()?,
                entries: if form == DONE { vec![] } else { input.field()? },
            }),
            2 => Self::ConditionFailed(input.field()?),
            3 => Self::Invalid(InvalidOperation::Other(input.field()?)),
            5 => Self::Invalid(InvalidOperation::EmptyKey(input.field()?)),
            _ => return None,
        })
    }
}

impl DynamoReply {
    /// The encoding for the wire.
    pub fn encode(&self) -> Bytes {
        encode(self)
    }

    /// Reads what [`encode`](Self::encode) wrote; `None` if it is of another version.
    pub fn decode(encoded: &[u8]) -> Option<DynamoReply> {
        decode(encoded)
    }
}

impl Wire for DynamoReply {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Ended(all) => put_variant(out, ENDED, &[all]),
            Self::Cancelled(all) => put_variant(out, 2, &[all]),
            Self::Page(found) => {
                put_variant(out, 3, &[&found.items, &found.count, &found.scanned]);
                put_fields(out, &[&found.bytes, &found.stopped_at, &found.covered_to]);
            }
            Self::Removed(count, next) => put_variant(out, 4, &[count, next]),
            Self::OutsideRange => out.push(5),
            Self::Failed(why) => put_variant(out, 6, &[why]),
            Self::Repeated => out.push(7),
            Self::OtherContent => out.push(8),
            Self::Stamped(stamp, all) => put_variant(out, 9, &[stamp, all]),
            Self::Unchanged(all) => put_variant(out, 10, &[all]),
            Self::NeedsOtherRanges => out.push(12),
            Self::WithEffects(all, effects) => put_variant(out, 13, &[all, effects]),
            Self::Published(end) => put_variant(out, 14, &[end]),
            Self::Sealed(time_ms) => put_variant(out, 15, &[time_ms]),
            Self::Changes(found, end) => put_variant(out, 16, &[found, end]),
        }
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        Some(match input.byte()? {
            ENDED => Self::Ended(input.field()?),
            2 => Self::Cancelled(input.field()?),
            3 => Self::Page(ScanPageResult {
                items: input.field()?,
                count: input.field()?,
                scanned: input.field()?,
                bytes: input.field()?,
                stopped_at: input.field()?,
                covered_to: input.field()?,
            }),
            4 => Self::Removed(input.field()?, input.field()?),
            5 => Self::OutsideRange,
            6 => Self::Failed(input.field()?),
            7 => Self::Repeated,
            8 => Self::OtherContent,
            9 => Self::Stamped(input.field()?, input.field()?),
            10 => Self::Unchanged(input.field()?),
            12 => Self::NeedsOtherRanges,
            13 => Self::WithEffects(input.field()?, input.field()?),
            14 => Self::Published(input.field()?),
            15 => Self::Sealed(input.field()?),
            16 => Self::Changes(input.field()?, input.field()?),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests;
