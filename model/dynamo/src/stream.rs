//! The shards of a table's stream: logs of changes, to which many transactions append at once.
//!
//! ```text
//! 0x41 | id of the generation, 4 bytes | shard | time in ms, 6 bytes | item, 4 bytes | count, 4 bytes     a change
//! 0x41 | id of the generation, 4 bytes | shard | 0xFF                                                     the seal
//! ```
//!
//! Time, item and count are the change's *position*. The item is the shard's number and a digest of the item's key. The
//! count orders the changes of one item within one millisecond. These have one lock key.
//!
//! The seal holds a time. Writers only read it, so they don't wait for each other. A reader raises it, and then reads
//! below it. `docs/design/streams.md` has the reasons.
//!
//! Invariants:
//! - nothing-below-the-seal: no change is given a time below the seal.
//! - item-in-order: a later change of an item has a higher position. Times come from the clock of the seal's range, which
//!   never runs backwards.
//! - tail-with-the-seal: all positions that may still be given lie in the seal's range.

use super::command::DynamoReply;
use super::derived_writes::DerivedWrite;
use super::evaluate::{CommandAbort, Result, check_inside, clip, is_inside, unreadable};
use super::item_codec::DecodeCursor;
use super::keys;
use super::value::Item;
use super::wire::{Wire, put_fields};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn, View, continue_if};
use std::ops::{ControlFlow, Range};

/// First byte of the keys of all shards.
pub const TAG: u8 = rangekv_model::hashed_spans::STREAM_TAG;

/// The seal of a closed shard: a time that never comes.
pub const CLOSED_MS: u64 = 1 << 47;

/// Bytes of a key up to the end of the shard, of the time, and of the item.
const SHARD_END: usize = 6;
const TIME_END: usize = 12;
const ITEM_END: usize = 16;

const FORMAT: u8 = 1;

/// The settings of a table's stream, as its plan has them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamSettings {
    /// The id of the open generation of shards.
    pub generation: u32,
    /// How many shards it has, at least 1. They divide the hashes of partition keys evenly.
    pub shards: u8,
    /// Whether changes have the item as it was.
    pub has_old: bool,
    /// Whether changes have the item as it became.
    pub has_new: bool,
}

/// One log of changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamShard {
    /// The id of its generation.
    pub generation: u32,
    /// Its number there, from 0.
    pub number: u8,
}

/// The kind of change to an item. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemEventKind {
    /// It did not exist before.
    Insert = 0,
    /// Some attribute is different.
    Modify = 1,
    /// A client has removed it.
    Remove = 2,
    /// Its time to live was over.
    Expire = 3,
}

/// One record of a shard.
#[derive(Clone, PartialEq, Debug)]
pub struct ItemChangeRecord {
    /// What has happened.
    pub event: ItemEventKind,
    /// When, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The item's key attributes.
    pub key: Item,
    /// The item as it was, if it existed and the stream keeps that.
    pub old: Option<Item>,
    /// The item as it became, if it exists and the stream keeps that.
    pub new: Option<Item>,
}

impl StreamSettings {
    /// The shard for the item with this stored key.
    pub fn shard(&self, item: &[u8]) -> StreamShard {
        let hash = u32::from(keys::hash_of(item).unwrap_or(0));
        StreamShard {
            generation: self.generation,
            number: ((hash * u32::from(self.shards)) >> 16) as u8,
        }
    }

    /// The effect that appends a change of the item with this stored key.
    pub(super) fn effect(&self, item: &[u8], change: &ItemChangeRecord) -> DerivedWrite {
        let shard = self.shard(item);
        let digest = (keys::digest(item) % 0xff_ffff) as u32;
        let item = u32::from(shard.number) << 24 | digest;
        DerivedWrite::Change(shard, item, change.encode())
    }
}

impl StreamShard {
    /// The key of the change at `position`, which is below 2^112.
    pub fn key(self, position: u128) -> Bytes {
        self.with(&position.to_be_bytes()[2..])
    }

    /// The key of the seal.
    pub fn seal(self) -> Bytes {
        self.with(&[0xff])
    }

    fn with(self, rest: &[u8]) -> Bytes {
        let generation = self.generation.to_be_bytes();
        Bytes::from([&[TAG][..], &generation, &[self.number], rest].concat())
    }

    /// The shard in which `key` lies.
    pub fn of(key: &[u8]) -> Option<StreamShard> {
        StreamShard::get(&mut DecodeCursor(key.strip_prefix(&[TAG])?))
    }
}

impl Wire for StreamShard {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend(&self.with(&[])[1..]);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<StreamShard> {
        let (id, rest) = input.0.split_first_chunk()?;
        input.0 = rest;
        Some(StreamShard {
            generation: u32::from_be_bytes(*id),
            number: input.byte()?,
        })
    }
}

impl ItemChangeRecord {
    fn encode(&self) -> Bytes {
        let mut out = vec![FORMAT, self.event as u8];
        put_fields(&mut out, &[&self.at_ms, &self.key, &self.old, &self.new]);
        out.into()
    }

    /// The change in a record; `None` if it is damaged or of a later format.
    pub fn decode(record: &[u8]) -> Option<ItemChangeRecord> {
        let input = &mut DecodeCursor(record.get(2..)?);
        Some(ItemChangeRecord {
            event: event_of(record)?,
            at_ms: input.field()?,
            key: input.field()?,
            old: input.field()?,
            new: input.field()?,
        })
    }
}

pub(super) fn event_of(record: &[u8]) -> Option<ItemEventKind> {
    use ItemEventKind::{Expire, Insert, Modify, Remove};
    let mut all = [Insert, Modify, Remove, Expire].into_iter();
    all.find(|event| record.starts_with(&[FORMAT, *event as u8]))
}

/// The first position of a millisecond, which is at most [`CLOSED_MS`].
pub fn position_at(time_ms: u64) -> u128 {
    u128::from(time_ms) << 64
}

/// The position in the key of a change.
pub fn position_of(key: &[u8]) -> u128 {
    let position = key.iter().skip(SHARD_END);
    position.fold(0, |n, byte| n << 8 | u128::from(*byte))
}

/// The keys of all shards of a generation.
pub fn span(generation: u32) -> Range<Bytes> {
    let start = [&[TAG][..], &generation.to_be_bytes()].concat();
    let end = keys::after_prefix(&start);
    start.into()..end
}

/// The lock key of a key that begins with [`TAG`].
pub(super) fn lock_key(key: &[u8]) -> &[u8] {
    key.get(..ITEM_END).unwrap_or(key)
}

/// Where a range may begin at or before a key that begins with [`TAG`]: with a millisecond, or with a shard.
pub(super) fn cut_at(key: &[u8]) -> &[u8] {
    key.get(..TIME_END).or(key.get(..SHARD_END)).unwrap_or(key)
}

fn sealed_ms(context: &EvalContext<'_>, shard: StreamShard, txn: &Txn<'_>) -> Result<u64> {
    let key = shard.seal();
    check_inside(context, &key)?;
    let record = txn.get(&key);
    let time = record.map_or(Ok([0; 8]), |record| record[..].try_into());
    time.map(u64::from_be_bytes).map_err(|_| unreadable(&key))
}

/// Adds a change of `item` to a shard.
pub(super) fn append(
    context: &EvalContext<'_>,
    shard: StreamShard,
    item: u32,
    change: Bytes,
    txn: &mut Txn<'_>,
) -> Result<()> {
    // nothing-below-the-seal
    let time_ms = sealed_ms(context, shard, txn)?.max(context.latest_ms);
    if time_ms >= CLOSED_MS {
        // The gateway begins again, and the item's range has a later plan by now.
        return Err(CommandAbort::OutsideRange);
    }
    let mut position = position_at(time_ms) | u128::from(item) << 32;
    let first = shard.key(position);
    if txn.get(&first).is_some() {
        let last = shard.key(position | u128::from(u32::MAX));
        txn.scan_reverse(&first, &last, &mut |key, _| {
            position = position_of(key) + 1;
            ControlFlow::Break(())
        });
    }
    txn.put(shard.key(position), change);
    Ok(())
}

/// Raises the seal above all changes so far, or `closes` the shard. If nothing is new, nothing is written.
pub(super) fn seal(
    context: &EvalContext<'_>,
    shard: StreamShard,
    closes: bool,
    txn: &mut Txn<'_>,
) -> Result<DynamoReply> {
    let before = sealed_ms(context, shard, txn)?;
    let open = shard.key(position_at(before)).slice(..TIME_END);
    let has_updates = &open[..] < context.start || txn.first_key(&open, &shard.seal()).is_some();
    let after = match (closes, has_updates) {
        (true, _) => CLOSED_MS,
        (_, true) => CLOSED_MS.min(before.max(context.latest_ms) + 1),
        _ => before,
    };
    if after > before {
        txn.put(shard.seal(), after.to_be_bytes().to_vec());
    }
    Ok(DynamoReply::Sealed(after))
}

/// Reads the changes of `span` that lie in this range, until there are `max` of them or `bytes_max` bytes.
pub(super) fn read(
    context: &EvalContext<'_>,
    span: &Range<Bytes>,
    max: u32,
    bytes_max: u32,
    txn: &Txn<'_>,
) -> Result<DynamoReply> {
    check_inside(context, &span.start)?;
    let (start, end) = clip(context, &span.start, &span.end);
    let (mut found, mut bytes) = (Vec::new(), 0);
    // The scan begins with a whole lock key, so that it meets any lock on it.
    txn.scan(lock_key(start), end, &mut |key, record| {
        if key >= start {
            bytes += record.len();
            found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(record)));
        }
        continue_if(found.len() < max as usize && bytes < bytes_max as usize)
    });
    Ok(DynamoReply::Changes(found, Bytes::copy_from_slice(end)))
}

/// Refuses a split that would separate a seal from positions that may still be given (tail-with-the-seal).
pub(super) fn before_split(
    context: &EvalContext<'_>,
    cut: &[u8],
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    let is_parted = |shard: &StreamShard| {
        cut.len() > SHARD_END && cut <= &shard.seal()[..] && is_inside(context, &shard.seal())
    };
    let Some(shard) = StreamShard::of(cut).filter(is_parted) else {
        return Ok(());
    };
    let sealed_ms =
        sealed_ms(context, shard, txn).map_err(|_| "the seal of its shard is unreadable")?;
    if cut > &shard.key(position_at(sealed_ms.max(context.latest_ms)))[..TIME_END] {
        return Err("a shard of a stream can only be split in its past".into());
    }
    // The seal stays as it is. But a write moves the range's clock, which the right half inherits.
    txn.put(shard.seal(), sealed_ms.to_be_bytes().to_vec());
    Ok(())
}
