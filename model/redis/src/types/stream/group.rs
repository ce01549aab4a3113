//! Consumer groups: how they are stored, and `XGROUP`.
//!
//! ```text
//! 61 | group                                  number, 8 bytes | consumers, 8 | pending, 8 | entries read + 1, 8; 0 = unknown
//!                                             | last delivered id, 16 | first and last pending id, 16 each
//!                                             | if entries are released: their count, 8 | the next place, 8
//! 62 | number, 8 | nothing                    the mark: the group exists
//!                | 01 | consumer              seen, 8 | active, 8; 0 = never | pending, 8 | first pending id, 16
//!                | 02 | id, 16                delivered, 8 | deliveries, 8 | consumer
//!                                             or, if the entry is released: deliveries, 8 | place, 7
//!                | 03 | length, 4 | consumer | id, 16       nothing
//! ```
//!
//! Times are in milliseconds since the Unix epoch. A pending entry has a record by its id and one by its consumer.
//! A [released](super::nack) one has no consumer; the length of its record says so.
//!
//! Invariants:
//! - The number was never used before in this stream. So to destroy a group is to remove its record and its mark, whatever
//!   is pending. Garbage collection removes the records behind a mark that is gone.
//! - No pending entry lies before the first pending id of its group, or of its consumer. So a group whose entries are
//!   acknowledged in their order never steps over those that are gone.
//! - No command on a group but `XGROUP`, and an `XREADGROUP` that leaves entries behind, writes the stream's metadata record. Requests that
//!   wait for entries are woken by writes of that record.

use super::RedisStream;
use super::id::{ID_BYTES, StreamId};
use crate::call::{CommandCall, CommandResult};
use crate::error::{CommandError, printable};
use crate::events::EventClasses;
use crate::layout::keys;
use crate::number::integer;
use crate::reply;
use bytes::Bytes;
use rangekv_model::eval::View;
use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

/// Sub-keys behind a group's number.
const CONSUMERS: u8 = 0x01;
const PENDING: u8 = 0x02;
const OWNED: u8 = 0x03;

const NUMBER_BYTES: usize = 8;
/// Bytes of the record of a released entry. That of any other pending entry is longer.
const RELEASED_BYTES: usize = 15;
/// Counts of deliveries stop here.
pub(super) const DELIVERIES_MAX: u64 = i64::MAX as u64;

/// Whether what follows the version in a key is that of a group's mark.
pub(super) fn is_mark(sub_key: &[u8]) -> bool {
    sub_key.len() == 1 + NUMBER_BYTES && sub_key[0] == keys::GROUP
}

/// The first possible key after all records of the group with this mark; `None` if it is the last possible number.
pub(super) fn after(mark: &[u8]) -> Option<Bytes> {
    let (before, number) = mark.split_last_chunk::<NUMBER_BYTES>()?;
    let next = u64::from_be_bytes(*number).checked_add(1)?;
    Some([before, &next.to_be_bytes()].concat().into())
}

/// An opened group. Changes take effect with [`save`](Self::save).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ConsumerGroup {
    pub name: Bytes,
    /// The record key of its stream.
    pub stream_key: Bytes,
    /// The version in the sub-keys of its stream.
    version: u64,
    pub number: u64,
    pub consumers: u64,
    /// Number of pending entries.
    pub pending: u64,
    /// How many entries of the stream come before the next one to deliver, if that is known.
    pub read: Option<u64>,
    /// `>` means the entries after this one.
    pub last: StreamId,
    /// The id of the first pending entry; 0-0 if there is none.
    pub first: StreamId,
    /// No pending entry has a greater id.
    pub top: StreamId,
    /// Number of the pending entries that are released.
    pub released: u64,
    /// The place of the entry that is released next.
    next_place: u64,
    /// The first pending entry is gone, and [`save`](Self::save) is to find the next.
    is_first_gone: bool,
    /// The consumers that the command uses.
    opened: BTreeMap<Bytes, Consumer>,
}

/// A member of a group, with the entries that it has not acknowledged.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Consumer {
    /// When it last tried to get entries.
    pub seen_ms: u64,
    /// When it last got some.
    pub active_ms: Option<u64>,
    /// Number of its pending entries.
    pub pending: u64,
    /// The id of the first of them; 0-0 if there is none.
    pub first: StreamId,
    /// As in [`ConsumerGroup`].
    is_first_gone: bool,
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PendingEntry {
    /// 0 if it is released.
    pub delivered_ms: u64,
    pub deliveries: u64,
    pub owner: PendingOwner,
}

/// The owner of a pending entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum PendingOwner {
    Consumer(Bytes),
    /// Nobody: it was released. Entries that were released later have greater places.
    Released {
        place: u64,
    },
}

/// Called with the id and state of a pending entry, until it breaks.
type PendingVisitor<'a> = &'a mut dyn FnMut(StreamId, PendingEntry) -> ControlFlow<()>;

/// Reads numbers and ids one after another.
pub(super) struct GroupRecordReader<'r>(pub &'r [u8]);

impl GroupRecordReader<'_> {
    pub fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_be_bytes(*number))
    }

    pub fn id(&mut self) -> Option<StreamId> {
        let (id, rest) = self.0.split_first_chunk::<ID_BYTES>()?;
        self.0 = rest;
        Some(StreamId::of_bytes(*id))
    }
}

impl Consumer {
    fn parse(record: &[u8]) -> Option<Consumer> {
        let mut fields = GroupRecordReader(record);
        Some(Consumer {
            seen_ms: fields.number()?,
            active_ms: fields.number().filter(|ms| *ms > 0),
            pending: fields.number()?,
            first: fields.id()?,
            is_first_gone: false,
        })
    }

    fn record(&self) -> Vec<u8> {
        let numbers = [self.seen_ms, self.active_ms.unwrap_or(0), self.pending];
        let numbers = numbers.map(u64::to_be_bytes).concat();
        [&numbers[..], &self.first.to_bytes()].concat()
    }
}

impl PendingEntry {
    /// The name of its consumer; empty if it is released.
    pub fn consumer(&self) -> &[u8] {
        match &self.owner {
            PendingOwner::Consumer(name) => name,
            PendingOwner::Released { .. } => &[],
        }
    }

    /// Its place among the released entries, if it is one.
    pub fn place(&self) -> Option<u64> {
        match self.owner {
            PendingOwner::Consumer(_) => None,
            PendingOwner::Released { place } => Some(place),
        }
    }

    /// The same entry when it is delivered once more.
    pub fn delivered_again(&self, consumer: &Bytes, now_ms: u64) -> PendingEntry {
        PendingEntry {
            delivered_ms: now_ms,
            deliveries: self.deliveries.saturating_add(1).min(DELIVERIES_MAX),
            owner: PendingOwner::Consumer(consumer.clone()),
        }
    }

    fn parse(record: &[u8]) -> Option<PendingEntry> {
        let mut fields = GroupRecordReader(record);
        if record.len() == RELEASED_BYTES {
            let deliveries = fields.number()?;
            let place = fields.0.iter().fold(0, |sum, b| sum << 8 | u64::from(*b));
            return Some(PendingEntry {
                delivered_ms: 0,
                deliveries,
                owner: PendingOwner::Released { place },
            });
        }
        Some(PendingEntry {
            delivered_ms: fields.number()?,
            deliveries: fields.number()?,
            owner: PendingOwner::Consumer(Bytes::copy_from_slice(fields.0)),
        })
    }

    fn record(&self) -> Vec<u8> {
        if let Some(place) = self.place() {
            let [deliveries, place] = [self.deliveries, place].map(u64::to_be_bytes);
            return [&deliveries[..], &place[1..]].concat();
        }
        let numbers = [self.delivered_ms, self.deliveries].map(u64::to_be_bytes);
        [&numbers.concat()[..], self.consumer()].concat()
    }
}

impl ConsumerGroup {
    fn parse(of: &RedisStream, name: Bytes, record: &[u8]) -> Option<ConsumerGroup> {
        let mut fields = GroupRecordReader(record);
        Some(ConsumerGroup {
            name,
            stream_key: of.key.clone(),
            version: of.version,
            number: fields.number()?,
            consumers: fields.number()?,
            pending: fields.number()?,
            read: fields.number()?.checked_sub(1),
            last: fields.id()?,
            first: fields.id()?,
            top: fields.id()?,
            released: fields.number().unwrap_or(0),
            next_place: fields.number().unwrap_or(0),
            is_first_gone: false,
            opened: BTreeMap::new(),
        })
    }

    fn record(&self) -> Vec<u8> {
        let read = self.read.map_or(0, |read| read.saturating_add(1));
        let numbers = [self.number, self.consumers, self.pending, read];
        let ids = [self.last, self.first, self.top].map(StreamId::to_bytes);
        let mut record = [numbers.map(u64::to_be_bytes).concat(), ids.concat()].concat();
        if self.released > 0 {
            let released = [self.released, self.next_place];
            record.extend(released.map(u64::to_be_bytes).concat());
        }
        record
    }

    /// A group without consumers, whose number is new in the stream. It is not saved yet.
    pub fn begin(
        call: &mut CommandCall,
        stream: &RedisStream,
        name: Bytes,
        number: u64,
        last: StreamId,
        read: Option<u64>,
    ) -> ConsumerGroup {
        let mark = stream.sub_key(keys::GROUP, &[&number.to_be_bytes()]);
        call.txn.put(mark, Bytes::new());
        ConsumerGroup {
            name,
            stream_key: stream.key.clone(),
            version: stream.version,
            number,
            read,
            last,
            ..ConsumerGroup::default()
        }
    }

    /// A sub-key of its stream.
    fn sub_key(&self, space: u8, tail: &[u8]) -> Vec<u8> {
        let mut key = keys::version_prefix(&self.stream_key, self.version);
        key.push(space);
        key.extend_from_slice(tail);
        key
    }

    /// A key behind the group's number.
    fn key(&self, space: u8, parts: &[&[u8]]) -> Vec<u8> {
        let mut key = self.sub_key(keys::GROUP, &self.number.to_be_bytes());
        key.push(space);
        parts.iter().for_each(|part| key.extend_from_slice(part));
        key
    }

    fn pending_key(&self, id: StreamId) -> Vec<u8> {
        self.key(PENDING, &[&id.to_bytes()])
    }

    fn owned_key(&self, consumer: &[u8], id: StreamId) -> Vec<u8> {
        let length = (consumer.len() as u32).to_be_bytes();
        self.key(OWNED, &[&length, consumer, &id.to_bytes()])
    }

    // ---- Consumers

    /// A consumer that exists.
    pub fn consumer(&mut self, view: &dyn View, name: &Bytes) -> Option<&mut Consumer> {
        if !self.opened.contains_key(name) {
            let record = view.get(&self.key(CONSUMERS, &[name]))?;
            self.opened.insert(name.clone(), Consumer::parse(&record)?);
        }
        self.opened.get_mut(name)
    }

    /// Adds a consumer if there is none of this name; returns whether it is new.
    pub fn add_consumer(&mut self, view: &dyn View, name: &Bytes, now_ms: u64) -> bool {
        if self.consumer(view, name).is_some() {
            return false;
        }
        let new = Consumer {
            seen_ms: now_ms,
            ..Consumer::default()
        };
        self.opened.insert(name.clone(), new);
        self.consumers += 1;
        true
    }

    /// All consumers in the order of their names, as they are stored.
    pub fn all_consumers(&self, view: &dyn View) -> Vec<(Bytes, Consumer)> {
        let start = self.key(CONSUMERS, &[]);
        let end = self.key(PENDING, &[]);
        let mut all = Vec::new();
        view.scan(&start, &end, &mut |key, record| {
            let name = Bytes::copy_from_slice(&key[start.len()..]);
            all.extend(Consumer::parse(record).map(|consumer| (name, consumer)));
            ControlFlow::Continue(())
        });
        all
    }

    // ---- Pending entries

    pub fn pending_at(&self, view: &dyn View, id: StreamId) -> Option<PendingEntry> {
        let may_be = self.pending > 0 && (self.first..=self.top).contains(&id);
        let record = may_be.then(|| view.get(&self.pending_key(id)));
        PendingEntry::parse(&record.flatten()?)
    }

    /// Visits the pending entries from one id to another, both included.
    pub fn pending_from(
        &self,
        view: &dyn View,
        ids: RangeInclusive<StreamId>,
        reverse: bool,
        visit: PendingVisitor<'_>,
    ) {
        let (from, to) = (self.first.max(*ids.start()), self.top.min(*ids.end()));
        if self.pending == 0 || from > to {
            return;
        }
        let (start, mut end) = (self.pending_key(from), self.pending_key(to));
        end.push(0);
        let mut left = self.pending;
        let visit = &mut |key: &[u8], record: &[u8]| {
            if let Some((id, pending)) = StreamId::at_end(key).zip(PendingEntry::parse(record)) {
                visit(id, pending)?;
            }
            // Behind the last one there may be many that are gone.
            left -= 1;
            super::continue_if(left > 0)
        };
        view.scan_directed(&start, &end, reverse, visit);
    }

    /// The ids of a consumer's pending entries from one id on, at most so many.
    pub fn owned_from(
        &mut self,
        view: &dyn View,
        name: &Bytes,
        ids: RangeInclusive<StreamId>,
        most: u64,
    ) -> Vec<StreamId> {
        let Some(consumer) = self.consumer(view, name).cloned() else {
            return Vec::new();
        };
        let (from, to) = (consumer.first.max(*ids.start()), *ids.end());
        let most = most.min(consumer.pending);
        let mut ids = Vec::new();
        if most == 0 || from > to {
            return ids;
        }
        let (start, mut end) = (self.owned_key(name, from), self.owned_key(name, to));
        end.push(0);
        view.scan(&start, &end, &mut |key, _| {
            ids.extend(StreamId::at_end(key));
            super::continue_if((ids.len() as u64) < most)
        });
        ids
    }

    /// Gives an entry to its new owner. A consumer must exist. `before` is what was known about the entry: `None` if it was not pending.
    pub fn give(
        &mut self,
        call: &mut CommandCall,
        id: StreamId,
        before: Option<&PendingEntry>,
        now: &PendingEntry,
    ) {
        let moves = before.is_none_or(|before| before.owner != now.owner);
        if let Some(before) = before.filter(|_| moves) {
            self.disown(call, id, &before.owner);
        }
        if before.is_none() {
            if self.pending == 0 {
                (self.first, self.top) = (id, id);
            }
            (self.first, self.top) = (self.first.min(id), self.top.max(id));
            self.pending += 1;
        }
        match &now.owner {
            _ if !moves => {}
            PendingOwner::Released { .. } => self.released += 1,
            PendingOwner::Consumer(name) => {
                call.txn.put(self.owned_key(name, id), Bytes::new());
                if let Some(consumer) = self.consumer(&*call.txn, name) {
                    if consumer.pending == 0 || id < consumer.first {
                        consumer.first = id;
                    }
                    consumer.pending += 1;
                }
            }
        }
        call.txn.put(self.pending_key(id), now.record());
    }

    /// Makes an entry the last of the released ones. `before` is as for [`give`](Self::give).
    pub fn release(
        &mut self,
        call: &mut CommandCall,
        id: StreamId,
        before: Option<&PendingEntry>,
        deliveries: u64,
    ) {
        let place = self.next_place;
        self.next_place += 1;
        let now = PendingEntry {
            delivered_ms: 0,
            deliveries,
            owner: PendingOwner::Released { place },
        };
        self.give(call, id, before, &now);
    }

    /// Removes a pending entry.
    pub fn take(&mut self, call: &mut CommandCall, id: StreamId, before: &PendingEntry) {
        self.disown(call, id, &before.owner);
        call.txn.delete(self.pending_key(id));
        self.pending -= 1;
        self.is_first_gone |= id == self.first;
    }

    fn disown(&mut self, call: &mut CommandCall, id: StreamId, owner: &PendingOwner) {
        let PendingOwner::Consumer(consumer) = owner else {
            self.released -= 1;
            return;
        };
        call.txn.delete(self.owned_key(consumer, id));
        if let Some(consumer) = self.consumer(&*call.txn, consumer) {
            consumer.pending -= 1;
            consumer.is_first_gone |= id == consumer.first;
        }
    }

    /// Removes a consumer with its pending entries; returns their number.
    fn remove_consumer(&mut self, call: &mut CommandCall, name: &Bytes) -> u64 {
        let ids = self.owned_from(&*call.txn, name, StreamId::ALL, u64::MAX);
        for id in &ids {
            call.txn.delete(self.owned_key(name, *id));
            call.txn.delete(self.pending_key(*id));
        }
        self.pending -= ids.len() as u64;
        self.is_first_gone |= ids.first() == Some(&self.first);
        if self.consumer(&*call.txn, name).is_some() {
            call.txn.delete(self.key(CONSUMERS, &[name]));
            self.opened.remove(name);
            self.consumers -= 1;
            let event = "xgroup-delconsumer";
            call.notify_key(EventClasses::STREAM, event, &self.stream_key);
        }
        ids.len() as u64
    }

    /// Writes the group, and the consumers that the command has used.
    pub fn save(&mut self, call: &mut CommandCall) {
        if self.pending == 0 {
            (self.first, self.top) = (StreamId::ZERO, StreamId::ZERO);
        } else if self.is_first_gone {
            let mut first = self.first;
            self.pending_from(&*call.txn, StreamId::ALL, false, &mut |id, _| {
                first = id;
                ControlFlow::Break(())
            });
            self.first = first;
        }
        let names: Vec<Bytes> = self.opened.keys().cloned().collect();
        for name in names {
            let consumer = &self.opened[&name];
            let (mut first, is_gone) = (consumer.first, consumer.is_first_gone);
            if is_gone || consumer.pending == 0 {
                let next = self.owned_from(&*call.txn, &name, StreamId::ALL, 1);
                first = next.first().copied().unwrap_or(StreamId::ZERO);
            }
            let key = self.key(CONSUMERS, &[&name]);
            if let Some(consumer) = self.opened.get_mut(&name) {
                consumer.first = first;
                call.txn.put(key, consumer.record());
            }
        }
        call.txn
            .put(self.sub_key(keys::GROUPS, &self.name), self.record());
    }
}

impl RedisStream {
    /// The consumer group of this name.
    pub(super) fn group(&self, view: &dyn View, name: &Bytes) -> Option<ConsumerGroup> {
        let record = view.get(&self.sub_key(keys::GROUPS, &[name]))?;
        ConsumerGroup::parse(self, name.clone(), &record)
    }

    /// All groups in the order of their names.
    pub(super) fn all_groups(&self, view: &dyn View) -> Vec<ConsumerGroup> {
        let start = self.sub_key(keys::GROUPS, &[]);
        let end = self.sub_key(keys::GROUP, &[]);
        let mut all = Vec::new();
        view.scan(&start, &end, &mut |key, record| {
            let name = Bytes::copy_from_slice(&key[start.len()..]);
            all.extend(ConsumerGroup::parse(self, name, record));
            ControlFlow::Continue(())
        });
        all
    }
}

/// The error for a group that does not exist. The key and the group are the first arguments.
pub(super) fn no_group(call: &CommandCall) -> CommandError {
    let (key, group) = (printable(&call.args[1]), printable(&call.args[2]));
    CommandError::Text(format!(
        "NOGROUP No such key '{key}' or consumer group '{group}'"
    ))
}

/// As [`no_group`], for subcommands: the key and the group are their first arguments.
pub(super) fn no_such_group(call: &CommandCall) -> CommandError {
    let (key, group) = (printable(&call.args[2]), printable(&call.args[3]));
    CommandError::Text(format!(
        "NOGROUP No such consumer group '{group}' for key name '{key}'"
    ))
}

/// A subcommand of `XGROUP`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum XgroupSubcommand {
    Create,
    SetId,
    Destroy,
    CreateConsumer,
    DeleteConsumer,
}

const HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "    Creates a group that begins after an entry; $ means the last one.",
    "CREATECONSUMER <key> <group> <consumer>",
    "    Adds a consumer to a group.",
    "DELCONSUMER <key> <group> <consumer>",
    "    Removes a consumer and its pending entries, and answers their number.",
    "DESTROY <key> <group>",
    "    Removes a group.",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "    Lets a group go on after another entry.",
    "HELP",
    "    Prints this help.",
];

/// `XGROUP CREATE|SETID|DESTROY|CREATECONSUMER|DELCONSUMER key group …`, `XGROUP HELP`.
pub(crate) fn xgroup(call: &mut CommandCall) -> CommandResult {
    let action = match &call.args[1].to_ascii_lowercase()[..] {
        b"create" => XgroupSubcommand::Create,
        b"setid" => XgroupSubcommand::SetId,
        b"destroy" => XgroupSubcommand::Destroy,
        b"createconsumer" => XgroupSubcommand::CreateConsumer,
        b"delconsumer" => XgroupSubcommand::DeleteConsumer,
        _ => return Ok(reply::lines(call.protocol, HELP)),
    };
    let (creates_stream, read) = options(call.args, action)?;
    let key = call.key(2);
    let mut stream = match call.stream(&key)? {
        Some(stream) => stream,
        None if creates_stream => call.new_stream(&key),
        None => {
            return Err(CommandError::Of(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
                 MKSTREAM option to create an empty stream automatically.",
            ));
        }
    };
    // No group has read more entries than the stream has had.
    let read = read.map(|read| read.min(stream.added));
    let group = stream.group(&*call.txn, &call.args[3]);
    match (action, group) {
        (XgroupSubcommand::Create, group) => {
            let last = start(call, &stream)?;
            if group.is_some() {
                let error = "BUSYGROUP Consumer Group name already exists";
                return Err(CommandError::Of(error));
            }
            let (name, number) = (call.args[3].clone(), call.fresh_version());
            ConsumerGroup::begin(call, &stream, name, number, last, read).save(call);
            stream.groups += 1;
            call.save_stream(&stream);
            call.notify(EventClasses::STREAM, "xgroup-create", 2);
            Ok(reply::ok())
        }
        (XgroupSubcommand::Destroy, None) => Ok(reply::int(0)),
        (_, None) => Err(no_such_group(call)),
        (XgroupSubcommand::Destroy, Some(group)) => {
            let mark = group.sub_key(keys::GROUP, &group.number.to_be_bytes());
            call.txn.delete(group.sub_key(keys::GROUPS, &group.name));
            call.txn.delete(mark);
            stream.groups -= 1;
            call.save_stream(&stream);
            call.notify(EventClasses::STREAM, "xgroup-destroy", 2);
            Ok(reply::int(1))
        }
        (XgroupSubcommand::SetId, Some(mut group)) => {
            (group.last, group.read) = (start(call, &stream)?, read);
            group.save(call);
            // Consumers that wait for entries may get some now.
            call.save_stream(&stream);
            call.notify(EventClasses::STREAM, "xgroup-setid", 2);
            Ok(reply::ok())
        }
        (XgroupSubcommand::CreateConsumer, Some(mut group)) => {
            let is_new = group.add_consumer(&*call.txn, &call.args[4], call.context.now_ms);
            if is_new {
                call.notify(EventClasses::STREAM, "xgroup-createconsumer", 2);
                group.save(call);
            }
            Ok(reply::int(is_new.into()))
        }
        (XgroupSubcommand::DeleteConsumer, Some(mut group)) => {
            let removed = group.remove_consumer(call, &call.args[4]);
            group.save(call);
            Ok(reply::int(removed as i64))
        }
    }
}

/// Whether to create the stream, and what `ENTRIESREAD` says.
fn options(args: &[Bytes], action: XgroupSubcommand) -> CommandResult<(bool, Option<u64>)> {
    let (mut creates_stream, mut read) = (false, None);
    let creates = action == XgroupSubcommand::Create;
    let mut rest = args.get(5..).unwrap_or_default().iter();
    while let Some(option) = rest.next() {
        if creates && option.eq_ignore_ascii_case(b"mkstream") {
            creates_stream = true;
            continue;
        }
        let is_read = option.eq_ignore_ascii_case(b"entriesread");
        let Some(number) = rest.next().filter(|_| is_read) else {
            return Err(CommandError::subcommand_syntax("XGROUP", &args[1]));
        };
        let number = integer(number)?;
        if number < -1 {
            let error = "ERR value for ENTRIESREAD must be positive or -1";
            return Err(CommandError::Of(error));
        }
        read = u64::try_from(number).ok();
    }
    let options_max = if creates { 5 } else { 2 };
    if args.len() > 5 + options_max {
        return Err(CommandError::subcommand_syntax("XGROUP", &args[1]));
    }
    Ok((creates_stream, read))
}

/// The entry after which a group begins.
fn start(call: &CommandCall, stream: &RedisStream) -> CommandResult<StreamId> {
    match &call.args[4][..] {
        b"$" => Ok(stream.last),
        text if call.args[1].eq_ignore_ascii_case(b"setid") => StreamId::parse_bound(text, 0),
        text => StreamId::parse(text, 0),
    }
}
