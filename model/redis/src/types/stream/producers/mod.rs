//! Idempotent producers: `XADD … IDMP`, `XADD … IDMPAUTO`, `XCFGSET` and `XIDMPRECORD`.
//!
//! A stream remembers the last idempotent ids of each producer, and the entries that they have made. An `XADD` that repeats
//! one adds nothing, and answers the id of that entry, even if the entry was deleted since.
//!
//! ```text
//! duration, 8 bytes | size, 8 | ids ever added, 8 | duplicates, 8      the end of the stream's metadata record
//! 63 | 01 | hash, 6 bytes | producer                first number, 8 | next number, 8
//!    | 02 | length, 4 | producer | number, 8        id of the entry, 16 | idempotent id
//!    | 03 | length, 4 | producer | idempotent id    id of the entry, 16
//! ```
//!
//! A producer's ids are a queue. They leave it at the front, when it is full or when they expire. An id expires the stream's
//! duration after the time in its entry's id. A producer's own commands remove its expired ids. For producers that have gone,
//! each new producer looks at a few others.
//!
//! Invariants:
//! - A producer has exactly the numbers from its first to before its next one. It has at least one.
//! - A stream whose metadata record lacks the four numbers has no producers.

mod rdb_format;
#[cfg(test)]
mod tests;

use super::id::ID_BYTES;
use super::{RedisStream, StreamId};
use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::keys;
use crate::number::integer;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::eval::View;
pub(super) use rdb_format::RdbProducers;
use std::ops::{Range, RangeInclusive};
use xxhash_rust::xxh3::Xxh3Default;

/// Sub-keys behind [`keys::PRODUCERS`].
const NAMES: u8 = 0x01;
const QUEUES: u8 = 0x02;
const KNOWN: u8 = 0x03;

const HASH_BYTES: usize = keys::HASH_BITS as usize / 8;
/// A new producer removes the expired ids of so many others. So the producers that have gone stay a fraction of all.
const OTHERS_CHECKED: usize = 3;

const DURATIONS_S: RangeInclusive<u64> = 1..=86_400;
const SIZES: RangeInclusive<u64> = 1..=10_000;

/// A stream's settings and counters for idempotent ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdempotenceState {
    /// For how long an id is remembered.
    duration_s: u64,
    /// The most ids of one producer.
    size_max: u64,
    /// Number of ids that were ever remembered.
    added: u64,
    /// Number of `XADD`s that have repeated an id.
    duplicates: u64,
}

impl Default for IdempotenceState {
    /// The defaults of Redis.
    fn default() -> Self {
        IdempotenceState {
            duration_s: 100,
            size_max: 100,
            added: 0,
            duplicates: 0,
        }
    }
}

impl IdempotenceState {
    /// Reads the end of a stream's metadata record.
    pub(super) fn parse(bytes: &[u8]) -> Option<IdempotenceState> {
        match bytes.as_chunks::<8>() {
            ([], []) => Some(IdempotenceState::default()),
            ([duration_s, size_max, added, duplicates], []) => Some(IdempotenceState {
                duration_s: u64::from_be_bytes(*duration_s),
                size_max: u64::from_be_bytes(*size_max),
                added: u64::from_be_bytes(*added),
                duplicates: u64::from_be_bytes(*duplicates),
            }),
            _ => None,
        }
    }

    pub(super) fn append_to(self, record: &mut Vec<u8>) {
        if self.is_used() {
            let numbers = [self.duration_s, self.size_max, self.added, self.duplicates];
            record.extend(numbers.into_iter().flat_map(u64::to_be_bytes));
        }
    }

    /// Counts an `XADD` that has repeated an id.
    pub(super) fn count_duplicate(&mut self) {
        self.duplicates = self.duplicates.saturating_add(1);
    }

    /// Whether the stream has ever had idempotent ids, or has other settings than the defaults.
    pub(super) fn is_used(self) -> bool {
        self != IdempotenceState::default()
    }

    /// Whether the idempotent id of this entry has expired.
    fn has_expired(self, entry: StreamId, now_ms: u64) -> bool {
        entry.ms.saturating_add(self.duration_s * 1000) <= now_ms
    }
}

/// The arguments of `IDMP` or `IDMPAUTO`.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdempotentId<'a> {
    pub producer: &'a Bytes,
    /// `None` if it is computed from the entry.
    pub id: Option<&'a Bytes>,
}

impl IdempotentId<'_> {
    /// The idempotent id of an entry with these fields and values.
    pub fn id_for(self, fields: &[Bytes]) -> Bytes {
        self.id.cloned().unwrap_or_else(|| content_id(fields))
    }
}

/// The id that `IDMPAUTO` gives an entry, whatever the order of its fields. It has the same bytes as in Redis, because ids
/// travel in dumps.
fn content_id(fields: &[Bytes]) -> Bytes {
    let (mut sums, mut xors) = ([0u64; 2], [0u64; 2]);
    for pair in fields.as_chunks::<2>().0 {
        let mut hash = Xxh3Default::new();
        hash.update(&pair[0]);
        hash.update(&(pair[0].len() as u64).to_le_bytes());
        hash.update(&pair[1]);
        let hash = hash.digest128();
        for (at, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
            sums[at] = sums[at].wrapping_add(half);
            xors[at] ^= half;
        }
    }
    let halves = [0, 1].map(|at| sums[at] ^ xors[1 - at].rotate_left(1));
    halves.map(u64::to_le_bytes).concat().into()
}

/// An opened producer. Changes take effect with [`save`](Self::save).
pub(super) struct StreamProducer {
    name: Bytes,
    /// The places of its ids in its queue.
    numbers: Range<u64>,
}

impl StreamProducer {
    /// A producer without its expired ids. It need not exist.
    pub fn open(call: &mut CommandCall, stream: &RedisStream, name: &Bytes) -> StreamProducer {
        let record = call.txn.get(&name_key(stream, name));
        if record.is_none() {
            expire_others(call, stream);
        }
        let mut producer = StreamProducer::parse(name.clone(), &record.unwrap_or_default());
        producer.expire(call, stream, call.context.now_ms);
        producer
    }

    fn parse(name: Bytes, record: &[u8]) -> StreamProducer {
        let numbers = match record.as_chunks::<8>() {
            ([first, next], _) => u64::from_be_bytes(*first)..u64::from_be_bytes(*next),
            _ => 0..0,
        };
        StreamProducer { name, numbers }
    }

    /// The entry that an idempotent id has made.
    pub fn entry_of(&self, view: &dyn View, stream: &RedisStream, id: &[u8]) -> Option<StreamId> {
        StreamId::at_end(&view.get(&self.key(stream, KNOWN, id))?)
    }

    /// Remembers a new idempotent id. The caller saves the stream.
    pub fn add(
        &mut self,
        call: &mut CommandCall,
        stream: &mut RedisStream,
        id: &[u8],
        entry: StreamId,
    ) {
        let entry = entry.to_bytes();
        let place = self.key(stream, QUEUES, &self.numbers.end.to_be_bytes());
        call.txn.put(place, [&entry[..], id].concat());
        call.txn.put(self.key(stream, KNOWN, id), entry.to_vec());
        self.numbers.end += 1;
        if self.len() > stream.idempotence.size_max {
            self.remove_before(call, stream, self.numbers.start + 1);
        }
        stream.idempotence.added = stream.idempotence.added.saturating_add(1);
    }

    pub fn save(&self, call: &mut CommandCall, stream: &RedisStream) {
        let key = name_key(stream, &self.name);
        if self.numbers.is_empty() {
            call.txn.delete(key);
        } else {
            let numbers = [self.numbers.start, self.numbers.end];
            call.txn.put(key, numbers.map(u64::to_be_bytes).concat());
        }
    }

    fn len(&self) -> u64 {
        self.numbers.end - self.numbers.start
    }

    fn key(&self, stream: &RedisStream, space: u8, tail: &[u8]) -> Vec<u8> {
        let length = (self.name.len() as u32).to_be_bytes();
        stream.sub_key(keys::PRODUCERS, &[&[space], &length, &self.name, tail])
    }

    /// The idempotent id at a place of the queue, and its entry.
    fn at(&self, view: &dyn View, stream: &RedisStream, number: u64) -> Option<(Bytes, StreamId)> {
        let record = view.get(&self.key(stream, QUEUES, &number.to_be_bytes()))?;
        let entry = StreamId::of_bytes(*record.first_chunk()?);
        Some((record.slice(ID_BYTES..), entry))
    }

    /// The places from the first id on that has not expired.
    fn live(&self, view: &dyn View, stream: &RedisStream, now_ms: u64) -> Range<u64> {
        let is_live = |number: &u64| {
            let found = self.at(view, stream, *number);
            found.is_some_and(|(_, entry)| !stream.idempotence.has_expired(entry, now_ms))
        };
        let end = self.numbers.end;
        self.numbers.clone().find(is_live).unwrap_or(end)..end
    }

    /// Removes the ids that have expired; returns whether there were any.
    fn expire(&mut self, call: &mut CommandCall, stream: &RedisStream, now_ms: u64) -> bool {
        let first = self.live(&*call.txn, stream, now_ms).start;
        let has_expired = first > self.numbers.start;
        self.remove_before(call, stream, first);
        has_expired
    }

    fn remove_before(&mut self, call: &mut CommandCall, stream: &RedisStream, first: u64) {
        for number in self.numbers.start..first {
            if let Some((id, _)) = self.at(&*call.txn, stream, number) {
                call.txn.delete(self.key(stream, KNOWN, &id));
            }
            let place = self.key(stream, QUEUES, &number.to_be_bytes());
            call.txn.delete(place);
        }
        self.numbers.start = first;
    }
}

fn name_key(stream: &RedisStream, name: &[u8]) -> Vec<u8> {
    let hash = keys::member_hash(name).to_be_bytes();
    stream.sub_key(keys::PRODUCERS, &[&[NAMES], &hash[8 - HASH_BYTES..], name])
}

/// Removes the expired ids of a few producers, from a random place on.
fn expire_others(call: &mut CommandCall, stream: &RedisStream) {
    let place = keys::mix(call.context.seed).to_be_bytes();
    let mut others = stream.producers(&*call.txn, &place[..HASH_BYTES], OTHERS_CHECKED);
    if others.is_empty() {
        others = stream.producers(&*call.txn, &[], OTHERS_CHECKED);
    }
    for mut other in others {
        if other.expire(call, stream, call.context.now_ms) {
            other.save(call, stream);
        }
    }
}

impl RedisStream {
    /// At most so many producers, from a hash on.
    fn producers(&self, view: &dyn View, from: &[u8], most: usize) -> Vec<StreamProducer> {
        let mut found = Vec::new();
        if !self.idempotence.is_used() {
            return found;
        }
        let start = self.sub_key(keys::PRODUCERS, &[&[NAMES], from]);
        let end = self.sub_key(keys::PRODUCERS, &[&[QUEUES]]);
        view.scan(&start, &end, &mut |key, record| {
            let name = key.get(end.len() + HASH_BYTES..).unwrap_or_default();
            found.push(StreamProducer::parse(Bytes::copy_from_slice(name), record));
            continue_if(found.len() < most)
        });
        found
    }

    fn all_producers(&self, view: &dyn View) -> Vec<StreamProducer> {
        self.producers(view, &[], usize::MAX)
    }

    pub(super) fn count_producer_records(&self, view: &dyn View) -> u64 {
        let producers = self.all_producers(view).into_iter();
        producers.map(|producer| 1 + 2 * producer.len()).sum()
    }

    /// Writes the six fields of `XINFO STREAM` about idempotent ids.
    pub(super) fn describe_producers(&self, reply: &mut ReplyWriter, view: &dyn View, now_ms: u64) {
        let (mut producers, mut ids) = (0, 0);
        for producer in self.all_producers(view) {
            let live = producer.live(view, self, now_ms);
            producers += u64::from(!live.is_empty());
            ids += live.end - live.start;
        }
        for (name, number) in [
            ("idmp-duration", self.idempotence.duration_s),
            ("idmp-maxsize", self.idempotence.size_max),
            ("pids-tracked", producers),
            ("iids-tracked", ids),
            ("iids-added", self.idempotence.added),
            ("iids-duplicates", self.idempotence.duplicates),
        ] {
            reply.bulk(name.as_bytes()).int(number as i64);
        }
    }
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`. If a setting changes, the stream forgets all idempotent ids.
pub(crate) fn xcfgset(call: &mut CommandCall) -> CommandResult {
    let mut stream = call.stream_at(1)?.ok_or(CommandError::NoSuchKey)?;
    let (mut duration_s, mut size_max) = (None, None);
    for option in call.args[2..].chunks(2) {
        let (setting, allowed, repeated, wrong) = match &option[0].to_ascii_lowercase()[..] {
            b"idmp-duration" => (
                &mut duration_s,
                DURATIONS_S,
                "ERR IDMP-DURATION specified multiple times",
                "ERR IDMP-DURATION must be between 1 and 86400 seconds",
            ),
            b"idmp-maxsize" => (
                &mut size_max,
                SIZES,
                "ERR IDMP-MAXSIZE specified multiple times",
                "ERR IDMP-MAXSIZE must be between 1 and 10000 entries",
            ),
            _ => return Err(CommandError::Syntax),
        };
        if setting.is_some() {
            return Err(CommandError::Of(repeated));
        }
        let number = integer(option.get(1).ok_or(CommandError::Syntax)?)?;
        let number = u64::try_from(number).ok().filter(|n| allowed.contains(n));
        *setting = Some(number.ok_or(CommandError::Of(wrong))?);
    }
    if duration_s.or(size_max).is_none() {
        let error = "ERR At least one parameter must be specified";
        return Err(CommandError::Of(error));
    }
    let before = stream.idempotence;
    let after = IdempotenceState {
        duration_s: duration_s.unwrap_or(before.duration_s),
        size_max: size_max.unwrap_or(before.size_max),
        ..before
    };
    if after != before {
        for mut producer in stream.all_producers(&*call.txn) {
            producer.remove_before(call, &stream, producer.numbers.end);
            producer.save(call, &stream);
        }
        stream.idempotence = after;
        call.save_stream(&stream);
    }
    Ok(reply::ok())
}

/// `XIDMPRECORD key producer idempotent-id id`: remembers an idempotent id for an entry that exists.
pub(crate) fn xidmprecord(call: &mut CommandCall) -> CommandResult {
    let (name, id) = (&call.args[2], &call.args[3]);
    let entry = StreamId::parse(&call.args[4], 0)?;
    if name.is_empty() {
        return Err(CommandError::Of("ERR producer ID must be non-empty"));
    }
    if id.is_empty() {
        return Err(CommandError::Of("ERR idempotent ID must be non-empty"));
    }
    let mut stream = call.stream_at(1)?.ok_or(CommandError::NoSuchKey)?;
    if stream.entry(&*call.txn, entry).is_none() {
        return Err(CommandError::Of("ERR No such message in stream"));
    }
    // Whoever has made the entry may have a later clock than this range.
    let now_ms = call.context.now_ms;
    let later_ms = now_ms.max(entry.ms);
    let record = call.txn.get(&name_key(&stream, name));
    let stored = StreamProducer::parse(name.clone(), &record.unwrap_or_default());
    let known = stored.entry_of(&*call.txn, &stream, id);
    if let Some(known) = known {
        let live = stored.live(&*call.txn, &stream, later_ms);
        let at = |number| stored.at(&*call.txn, &stream, number);
        if live.filter_map(at).any(|(it, _)| it == id) {
            let error = "ERR IID already exists for this producer with a different stream ID";
            let is_same = known == entry;
            return is_same.then(reply::ok).ok_or(CommandError::Of(error));
        }
    }
    let mut producer = StreamProducer::open(call, &stream, name);
    if known.is_some() {
        producer.expire(call, &stream, later_ms);
    }
    producer.add(call, &mut stream, id, entry);
    producer.save(call, &stream);
    call.save_stream(&stream);
    Ok(reply::ok())
}
