//! Sends each write to its place: the clients' data to the archive, locks and range 1 to the log shipper's memory.
//!
//! Locks never reach the archive: they name ranges and terms of this cluster. Shards of DynamoDB's streams are left out.
//!
//! Invariant (settled-at-each-point): a restore point ends with the new values in the locks of all transactions that are
//! committed at its consistent point. Their `Commit` writes the same values again later.

use super::consistent_point::{ConsistentPoint, descriptor};
use crate::archive::writer::ArchiveWriter;
use crate::pb::{Catalog, Led, Span};
use crate::spans::span;
use crate::writes::{self, Write};
use crate::{Error, Result, closed_scopes};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::continue_if;
use rangekv_model::hashed_spans::STREAM_TAG;
use rangekv_pd::keys::{METADATA, PLACEMENT_END, TABLES, TABLES_END};
use rangekv_proto::internal::{LockRecord, MetadataSet, TableRecord};
use rangekv_proto::settings::last_database;
use rangekv_store::bugs::{self, Bug};
use rangekv_store::engine::AppliedState;
use rangekv_store::meta::{LOCKS_START, USER_END, USER_START};
use rangekv_store::payload;
use rangekv_store::txn_records::{self, Attempt};
use std::collections::BTreeMap;

/// A point with more locks, users and tables does not fit into a record of range 1.
const POINT_RECORDS_BYTES_MAX: usize = 512 << 10;

/// Sends clients' writes to the archive, and keeps locks and range 1 in memory.
pub(super) struct ArchiveSink {
    pub writer: ArchiveWriter,
    /// The records of [`in_memory`].
    memory: BTreeMap<Bytes, Bytes>,
    /// Bytes that have gone to the archive since this was last taken.
    pub bytes: u64,
}

/// The keys of the locks, and of range 1.
pub(super) fn in_memory() -> Span {
    span(LOCKS_START, PLACEMENT_END)
}

/// The keys of the archive.
pub(super) fn archived() -> [Span; 2] {
    let streams = excluded();
    [
        span(PLACEMENT_END, streams.start),
        span(streams.end, USER_END),
    ]
}

/// The keys that are not read.
pub(super) fn excluded() -> Span {
    span(vec![STREAM_TAG], vec![STREAM_TAG + 1])
}

fn damaged(what: &str) -> Error {
    Error::Refused(format!(
        "{what} does not decode: the backup needs a newer version of rangekv"
    ))
}

impl ArchiveSink {
    pub fn new(writer: ArchiveWriter) -> ArchiveSink {
        ArchiveSink {
            writer,
            memory: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub fn write_all(&mut self, writes: Vec<Write>) {
        writes.into_iter().for_each(|write| self.write(write));
    }

    /// Removes the records of a span that lies in one range.
    pub fn clear(&mut self, span: Span) {
        if &span.start[..] >= PLACEMENT_END {
            return self.writer.clear(span);
        }
        let inside = self.memory.extract_if(span.start..span.end, |_, _| true);
        inside.for_each(drop);
    }

    fn write(&mut self, (key, value): Write) {
        if &key[..] < PLACEMENT_END {
            // Copies, so that the message in which they came can go.
            let copy = Bytes::copy_from_slice;
            match value {
                Some(value) => self.memory.insert(copy(&key), copy(&value)),
                None => self.memory.remove(&key),
            };
        } else if key[0] != STREAM_TAG {
            self.bytes += (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
            self.writer.write(&key, value.as_deref());
        }
    }

    /// A span of one range has these records, and no others.
    pub fn page(&mut self, span: Span, records: Bytes, of_full_backup: u64) -> Result<()> {
        if &span.start[..] >= PLACEMENT_END {
            self.writer.page(span, records, of_full_backup);
            return Ok(());
        }
        self.clear(span);
        writes::decode(records, |write| self.write(write)).ok_or_else(|| damaged("a page"))
    }

    /// Makes `point` a restore point. All up to the consistent point has been written.
    pub fn point(&mut self, point: &ConsistentPoint, full_backup: u64) -> Result<()> {
        self.append_point(point, full_backup, settle(&self.memory)?);
        Ok(())
    }

    /// As [`point`](Self::point), with the result of [`settle_flush`].
    pub fn append_point(
        &mut self,
        point: &ConsistentPoint,
        full_backup: u64,
        (catalog, committed): (Catalog, Vec<Write>),
    ) {
        if !bugs::active(Bug::LocksNotSettled) {
            self.write_all(committed);
        }
        self.writer
            .point(point.time_ms, full_backup, point.cluster_version, catalog);
    }

    /// See [`committed`].
    pub fn committed(&self) -> Result<Vec<Write>> {
        committed(&self.memory)
    }
}

/// The records of these ranges that a restore point needs besides their data, as in [`writes`]. `None` if they are too many. Blocks.
pub fn point_records(ranges: &[Led], states: &BTreeMap<u64, AppliedState>) -> Option<Bytes> {
    let mut records = Vec::new();
    for range in ranges.iter().map(descriptor) {
        let [locks, _] = super::spans_of(&range);
        let catalog = [
            span(METADATA, [METADATA, &[0]].concat()),
            span(TABLES, TABLES_END),
        ];
        let spans = catalog.iter().filter(|it| range.contains(&it.start));
        states.get(&range.id.0)?(&mut |view| {
            for Span { start, end } in spans.clone().chain([&locks]) {
                view.scan(start, end, &mut |key, record| {
                    writes::put(&mut records, key, Some(record));
                    continue_if(records.len() <= POINT_RECORDS_BYTES_MAX)
                });
            }
        });
    }
    (records.len() <= POINT_RECORDS_BYTES_MAX).then(|| records.into())
}

/// As [`settle`], for a point that has its own [records](point_records).
pub(super) fn settle_flush(point: &ConsistentPoint) -> Result<(Catalog, Vec<Write>)> {
    let (mut memory, records) = (BTreeMap::new(), point.records.clone().unwrap_or_default());
    let add = |(key, value): Write| memory.extend(value.map(|value| (key, value)));
    writes::decode(records, add).ok_or_else(|| damaged("the point of a flush"))?;
    settle(&memory)
}

/// The catalog of a point with these records, and the writes of its committed transactions.
fn settle(memory: &BTreeMap<Bytes, Bytes>) -> Result<(Catalog, Vec<Write>)> {
    Ok((catalog(memory)?, committed(memory)?))
}

fn catalog(memory: &BTreeMap<Bytes, Bytes>) -> Result<Catalog> {
    let metadata = memory.get(METADATA).cloned().unwrap_or_default();
    let metadata = MetadataSet::decode(metadata).map_err(|_| damaged("the record of users"))?;
    let mut records = metadata.records;
    let restores = closed_scopes::restores(&records).into_values();
    let scopes = Vec::from_iter(restores.filter_map(|it| it.scope));
    if scopes.iter().any(|scope| scope.is_cluster) {
        let why = "the cluster is being restored, so it has no restore points of its own";
        return Err(Error::Cluster(why.into()));
    }
    let closed = scopes.iter().map(closed_scopes::databases);
    let loading = closed_scopes::scope_of_databases(closed.flat_map(|it| it.iter()).collect());
    let databases = u32::from(last_database(&records)) + 1;
    records.retain(|name, _| closed_scopes::is_user(name));
    let keys = Bytes::from(TABLES)..Bytes::from(TABLES_END);
    let decode = |(_, record): (_, &Bytes)| TableRecord::decode(record.clone());
    let tables: Result<_, _> = memory.range(keys).map(decode).collect();
    Ok(Catalog {
        tables: tables.map_err(|_| damaged("a table's record"))?,
        users: records,
        closed_databases: loading.databases,
        closed_listed_databases: loading.listed_databases,
        has_separate_databases: true,
        databases,
    })
}

/// The new values in the locks of committed transactions. A transaction is committed if its head's record is there, and each
/// participant that this lists has a lock or a mark at its anchor (committed-means-all, mark-until-resolved). A lock of a group
/// needs only the participants that it names.
fn committed(memory: &BTreeMap<Bytes, Bytes>) -> Result<Vec<Write>> {
    let mut attempts: BTreeMap<Attempt, Vec<LockRecord>> = BTreeMap::new();
    for (key, record) in memory.range(Bytes::from(LOCKS_START)..Bytes::from(USER_START)) {
        let lock = txn_records::parse(key).zip(txn_records::decode(record.clone()).ok());
        let ((lock_key, attempt, _), mut record) = lock.ok_or_else(|| damaged("a lock"))?;
        let packed = txn_records::unpack(&key.slice_ref(lock_key), &mut record).into_iter();
        let of_attempt = attempts.entry(attempt).or_default();
        of_attempt.extend(packed.map(|(_, lock)| lock).chain([record]));
    }
    let mut values = Vec::new();
    for (attempt, records) in attempts {
        let is_there = |anchor: &Bytes| {
            let record = memory.get(&txn_records::key(anchor, attempt, 0));
            let record = record.and_then(|record| txn_records::decode(record.clone()).ok());
            record.is_some_and(|record| record.participant.is_some())
        };
        let anchors = records.iter().filter_map(|it| it.participant.as_ref());
        let mut lists = anchors.map(txn_records::participants);
        let listed = lists.find(|all| !all.as_ref().is_ok_and(Vec::is_empty));
        let all = listed.transpose().map_err(|_| damaged("a lock"))?;
        let all = all.unwrap_or_default();
        let missing = Vec::from_iter((0..all.len()).filter(|at| !is_there(&all[*at].anchor)));
        let is_committed = |needs: u64| {
            let is_unneeded = |at: &usize| attempt.is_group() && needs & 1 << at == 0;
            let is_prepared = !all.is_empty() && missing.iter().all(is_unneeded);
            is_prepared || bugs::active(Bug::UnpreparedSettled)
        };
        let is_settled = |it: &LockRecord| !it.writes.is_empty() && is_committed(it.needs);
        for record in records.into_iter().filter(is_settled) {
            values.extend(payload::decode_writes(record.writes).map_err(|_| damaged("a lock"))?);
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_proto::StoreId;
    use rangekv_proto::internal::lock_record::Packed;
    use rangekv_proto::internal::{Addresses, ParticipantAddress};

    /// The record of a participant in a group over a, m and x. Each lock key comes with the participants that it needs.
    fn prepared(lock_keys: &[(&'static str, u64)]) -> (Bytes, Bytes) {
        let mut locks = lock_keys.iter().map(|&(lock_key, needs)| Packed {
            lock_key: lock_key.into(),
            writes: payload::encode_writes(&[(&Bytes::from(lock_key), &None)]).into(),
            needs,
        });
        let anchor = locks.next().unwrap();
        let mut record = LockRecord {
            is_locked: true,
            is_written: true,
            writes: anchor.writes,
            needs: anchor.needs,
            packed: locks.collect(),
            ..Default::default()
        };
        let all = Vec::from(["a", "m", "x"].map(|anchor| ParticipantAddress {
            anchor: anchor.into(),
            ..Default::default()
        }));
        record.participant.get_or_insert_default().group = Addresses { all }.encode_to_vec().into();
        let group = Attempt {
            store: StoreId(1),
            boot: 1,
            number: Attempt::GROUP,
        };
        (
            txn_records::key(&anchor.lock_key, group, 0),
            txn_records::encode(&record),
        )
    }

    #[test]
    fn a_member_of_a_group_is_committed_once_its_own_participants_are_prepared() {
        let mut memory = BTreeMap::<Bytes, Bytes>::new();
        for (lock_keys, expected) in [
            (&[("m", 0b011), ("n", 0b010), ("o", 0b110)][..], "n"),
            (&[("x", 0b110), ("y", 0b101)][..], "nox"),
            (&[("a", 0b011), ("b", 0b101)][..], "abmnoxy"),
        ] {
            memory.extend([prepared(lock_keys)]);
            let mut keys = Vec::from_iter(committed(&memory).unwrap().iter().map(|it| it.0[0]));
            keys.sort_unstable();
            assert_eq!(keys, expected.as_bytes());
        }
    }
}
