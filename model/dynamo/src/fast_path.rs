//! The fast path for plain operations: a whole item is read, replaced or removed, without expressions.
//!
//! Most requests are plain. Their items stay [encoded](super::item_codec) from the frontend to the record and back, which saves an
//! allocation for each name and value at each step.
//!
//! Invariant (plain-is-the-same): commands, writes and replies are byte for byte those of the general path. Whatever
//! is unusual or invalid is left to that path.

use super::command::{DONE, EACH, ENDED, FORMAT, ItemAction, ONE, TableInfo, begin};
use super::encoded_items::{measure, pass_entries, pass_value};
use super::evaluate::{Result, is_inside, unreadable};
use super::item_codec::{DecodeCursor, ValueHeader, map_of, put_length, put_map, record_of};
use super::keys;
use super::schema::{KeyAttribute, KeyType, PARTITION_KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use super::value::{ITEM_BYTES_MAX, Item};
use super::wire::Wire;
use super::write_plan::{self, TableWritePlan};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn, View};

/// The end of a plain operation: three absent expressions, no names, no values, and no item is wanted back.
const NOTHING_ELSE: [u8; 8] = [0; 8];

/// An item or a key, as an encoded map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodedItem(pub Vec<u8>);

impl From<&Item> for EncodedItem {
    fn from(item: &Item) -> Self {
        let mut map = Vec::new();
        put_map(&mut map, item);
        EncodedItem(map)
    }
}

impl EncodedItem {
    /// The item; `None` if it is damaged.
    pub fn decode(&self) -> Option<Item> {
        DecodeCursor(&self.0).map(0)
    }

    /// The key of the item's record. `None` unless this is a valid item of `table` for [`ItemAction::Put`], or a valid key for
    /// another verb.
    pub fn key(&self, verb: ItemAction, table: &TableInfo) -> Option<Bytes> {
        FastPathOperation::read(&mut DecodeCursor(&self.0), verb, table)
            .map(|operation| operation.key)
    }

    /// The encoding of a plain operation on this item, for [`DynamoCommand::encode_each`](super::command::DynamoCommand::encode_each).
    pub fn operation(&self, verb: ItemAction, table: &TableInfo) -> Vec<u8> {
        self.operation_behind(&[], verb, table)
    }

    /// The encoding of a [`DynamoCommand::One`](super::command::DynamoCommand::One) with a plain operation on this item.
    pub fn command(&self, verb: ItemAction, table: &TableInfo) -> Bytes {
        self.operation_behind(&[FORMAT, ONE], verb, table).into()
    }

    fn operation_behind(&self, head: &[u8], verb: ItemAction, table: &TableInfo) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.0.len() + 64);
        out.extend_from_slice(head);
        verb.put(&mut out);
        table.put(&mut out);
        out.extend_from_slice(&self.0);
        out.extend(NOTHING_ELSE);
        out
    }
}

/// The result of a plain operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FastPathResult<'a> {
    /// For [`ItemAction::Get`]: the encoded item, if it exists.
    pub item: Option<&'a [u8]>,
    /// Bytes of the item before the operation; 0 = it did not exist.
    pub old_bytes: u32,
    /// Bytes of the item that was written.
    pub new_bytes: u32,
}

impl<'a> FastPathResult<'a> {
    /// Reads the reply to [`EncodedItem::command`]. `None` unless it says that the operation was carried out, and has
    /// written no entry of an index.
    pub fn read(reply: &'a [u8]) -> Option<Self> {
        let mut input = DecodeCursor(reply.strip_prefix(&[FORMAT, ENDED, 1, DONE])?);
        let item = match input.byte()? {
            0 => None,
            _ => {
                let (all, count) = (input.0, input.count()?);
                pass_entries(&mut input, count, 0, &mut 0)?;
                Some(&all[..all.len() - input.0.len()])
            }
        };
        input.0 = input.0.strip_prefix(&[0])?;
        Some(FastPathResult {
            item,
            old_bytes: input.field()?,
            new_bytes: input.field()?,
        })
    }

    fn put(self, out: &mut Vec<u8>) {
        out.push(DONE);
        self.item.is_some().put(out);
        out.extend_from_slice(self.item.unwrap_or_default());
        false.put(out);
        put_length(out, self.old_bytes.into());
        put_length(out, self.new_bytes.into());
    }
}

/// A plain operation that fits its table.
struct FastPathOperation<'a> {
    verb: ItemAction,
    key: Bytes,
    map: &'a [u8],
    /// Of the item, as DynamoDB counts.
    bytes: usize,
}

impl<'a> FastPathOperation<'a> {
    /// Reads the item.
    fn read(input: &mut DecodeCursor<'a>, verb: ItemAction, table: &TableInfo) -> Option<Self> {
        let (all, count, schema) = (input.0, input.count()?, &table.schema);
        let (mut bytes, mut partition, mut sort) = (0, None, None);
        for _ in 0..count {
            let name = input.bytes()?;
            let is_named = |key: &KeyAttribute| key.name.as_bytes() == name;
            if is_named(&schema.partition) {
                partition = DecodeCursor(input.0).head(0);
            } else if schema.sort.as_ref().is_some_and(is_named) {
                sort = DecodeCursor(input.0).head(0);
            } else if verb != ItemAction::Put {
                return None;
            }
            bytes += name.len() + pass_value(input, 0, &mut 0)?;
        }
        let partition =
            partition.filter(|p| fits(p, &schema.partition, PARTITION_KEY_BYTES_MAX))?;
        let mut key = keys::partition_by(table.id, |key| encode(partition, key));
        if let Some(attribute) = &schema.sort {
            let sort = sort.filter(|s| fits(s, attribute, SORT_KEY_BYTES_MAX))?;
            encode(sort, &mut key);
        }
        (bytes <= ITEM_BYTES_MAX).then(|| FastPathOperation {
            verb,
            key: key.into(),
            map: &all[..all.len() - input.0.len()],
            bytes,
        })
    }
}

fn fits(value: &ValueHeader<'_>, attribute: &KeyAttribute, bytes_max: usize) -> bool {
    match (value, attribute.kind) {
        (ValueHeader::S(bytes), KeyType::S) | (ValueHeader::B(bytes), KeyType::B) => {
            (1..=bytes_max).contains(&bytes.len())
        }
        (ValueHeader::N(_), KeyType::N) => true,
        _ => false,
    }
}

/// As [`keys::encode`], for a value that [`fits`].
fn encode(value: ValueHeader<'_>, key: &mut Vec<u8>) {
    match value {
        ValueHeader::S(bytes) | ValueHeader::B(bytes) => keys::escape(bytes, key),
        ValueHeader::N(number) => number.encode_ordered(key),
        other => unreachable!("{other:?} is no key"),
    }
}

/// The table's id and the operations of a command, if all are plain and in one table.
fn operations(command: &[u8]) -> Option<(u32, Vec<FastPathOperation<'_>>)> {
    // Most other commands end here.
    command.ends_with(&NOTHING_ELSE).then_some(())?;
    let mut input = DecodeCursor(command.strip_prefix(&[FORMAT])?);
    let count = match input.byte()? {
        ONE => 1,
        EACH => input.count()?,
        _ => return None,
    };
    let behind_verb = input.0.get(1..)?;
    let mut behind_table = DecodeCursor(behind_verb);
    let table = TableInfo::get(&mut behind_table)?;
    let encoded_table = &behind_verb[..behind_verb.len() - behind_table.0.len()];
    // The count is the sender's word.
    let mut all = Vec::with_capacity(count.min(128));
    for _ in 0..count {
        let verb = ItemAction::get(&mut input);
        let verb = verb.filter(|verb| {
            matches!(verb, ItemAction::Get | ItemAction::Put | ItemAction::Delete)
        })?;
        input.0 = input.0.strip_prefix(encoded_table)?;
        all.push(FastPathOperation::read(&mut input, verb, &table)?);
        input.0 = input.0.strip_prefix(&NOTHING_ELSE)?;
    }
    input.0.is_empty().then_some((table.id, all))
}

/// Evaluates a command of plain operations. `None` if the general path must do it; nothing is written then.
pub(super) fn evaluate(
    context: &EvalContext<'_>,
    command: &[u8],
    txn: &mut Txn<'_>,
) -> Option<Result<Bytes>> {
    let (table, operations) = operations(command)?;
    if !operations.iter().all(|one| is_inside(context, &one.key)) {
        return None;
    }
    let mut reply = begin();
    reply.push(ENDED);
    put_length(&mut reply, operations.len() as u128);
    let mut may_write = false;
    for one in operations {
        // Before the plan: the first key that is read stands for the load of the range.
        let old = txn.get(&one.key);
        if one.verb != ItemAction::Get && !may_write {
            let plan = write_plan::read(context, table, txn).ok();
            plan.filter(TableWritePlan::is_empty)?;
            may_write = true;
        }
        let Some((old_bytes, _)) = old.as_deref().map_or(Some((0, 0)), measure) else {
            return Some(Err(unreadable(&one.key)));
        };
        let mut found = FastPathResult {
            item: None,
            old_bytes: old_bytes as u32,
            new_bytes: 0,
        };
        match (one.verb, &old) {
            (ItemAction::Put, _) => {
                found.new_bytes = one.bytes as u32;
                txn.put(one.key, record_of(one.map));
            }
            (ItemAction::Delete, Some(_)) => txn.delete(one.key),
            (_, Some(record)) => found.item = map_of(record),
            (_, None) => {}
        }
        found.put(&mut reply);
    }
    Some(Ok(reply.into()))
}

#[cfg(test)]
mod tests;
