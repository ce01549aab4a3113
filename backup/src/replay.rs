//! Reads a section of an archive back, as changes of a cluster, a database or a table.
//!
//! Batches are blind writes, and a full backup clears all keys. So any section can be replayed again, and a replay from the start of a
//! full backup gives the same state whatever was there before.
//!
//! Invariant (old-records-are-skipped): a full backup of release 0.2.0 may have begun before the databases migrated, and then has
//! [interleaved](keys::is_interleaved) records. The replay [of a point](ArchiveReplay::of_point) leaves them out. It refuses a point that needs them.

use crate::archive::points::RestorePoint;
use crate::archive::{Archive, FetchedObject};
use crate::pb::{ArchivePosition, Batch, Scope, Span};
use crate::spans::{DisjointSpans, intersection, span};
use crate::writes::{self, Write};
use crate::{Result, closed_scopes};
use bytes::Bytes;
use futures::stream::{self, LocalBoxStream, StreamExt};
use rangekv_model_dynamo::keys as items;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseSet};

/// Changes end with the object that exceeds so many bytes of batches.
pub(crate) const BYTES_MAX: usize = 6 << 20;

/// Objects that are fetched ahead.
const AHEAD: usize = 4;

/// The selection of records to replay, and their new keys.
#[derive(Clone, Debug)]
pub enum KeyMapping {
    /// All data of clients, under its own keys.
    Cluster,
    /// All Redis databases, and the functions.
    Redis,
    /// One Redis database, as another one.
    Database {
        /// Its number in the archive.
        from: u8,
        /// Its number in the destination.
        to: u8,
    },
    /// A table and some of its indexes: their ids in the archive, and in the destination.
    Tables(Vec<(u32, u32)>),
}

/// All keys of the table or index `id`.
pub(crate) fn table_span(id: u32) -> Span {
    span(items::table_start(id), items::table_end(id))
}

/// The same key in the table or index `id`.
fn in_table(key: &[u8], id: u32) -> Bytes {
    Bytes::from([&key[..1], &id.to_be_bytes()[..], &key[5..]].concat())
}

fn is_redis(key: &[u8]) -> bool {
    Database::of_key(key).is_some() || keys::is_interleaved(key) || key == keys::FUNCTIONS
}

/// Whether the record is data of clients. Plans are not (plans-are-made-anew).
pub(crate) fn is_data(key: &[u8]) -> bool {
    is_redis(key) || items::table_of(key).is_some() && !items::is_plan(key)
}

impl KeyMapping {
    /// The part of the destination that is written.
    pub fn scope(&self) -> Scope {
        let mut scope = Scope::default();
        match self {
            KeyMapping::Cluster => scope = closed_scopes::whole_cluster(),
            KeyMapping::Redis => {
                scope = closed_scopes::scope_of_databases(DatabaseSet::ALL);
                scope.functions = true;
            }
            KeyMapping::Database { to, .. } => {
                scope = closed_scopes::scope_of_databases(DatabaseSet::from_iter([*to]))
            }
            KeyMapping::Tables(ids) => scope.tables.extend(ids.iter().map(|(_, to)| to)),
        }
        scope.tables.sort_unstable();
        scope
    }

    /// The key of a record in the destination; `None` if it is left out.
    pub fn key(&self, key: Bytes) -> Option<Bytes> {
        match self {
            // plans-are-made-anew: they lie where ranges began.
            _ if items::is_plan(&key) => None,
            KeyMapping::Cluster => is_data(&key).then_some(key),
            KeyMapping::Redis => is_redis(&key).then_some(key),
            KeyMapping::Database { from, to } => {
                let [from, to] = [*from, *to].map(Database::new);
                from.contains(&key).then(|| from.translate(&key, to))
            }
            KeyMapping::Tables(ids) => {
                let table = items::table_of(&key)?;
                let (_, to) = ids.iter().find(|(from, _)| *from == table)?;
                Some(in_table(&key, *to))
            }
        }
    }

    /// Adds the spans of the destination whose records of the [scope](Self::scope) correspond to those of `cleared`.
    fn add_spans(&self, cleared: &Span, spans: &mut DisjointSpans) {
        match self {
            KeyMapping::Cluster | KeyMapping::Redis => spans.add(cleared.clone()),
            KeyMapping::Database { from, to } => {
                let [from, to] = [*from, *to].map(Database::new);
                let [start, end] = [&cleared.start, &cleared.end].map(|it| from.translate(it, to));
                spans.add(span(start, end));
            }
            KeyMapping::Tables(ids) => {
                for (from, to) in ids {
                    let whole = table_span(*from);
                    let bound = |key: Bytes| match key {
                        _ if key == whole.end => items::table_end(*to),
                        _ => in_table(&key, *to),
                    };
                    let part = intersection(cleared, &whole);
                    spans.extend(part.map(|part| span(bound(part.start), bound(part.end))));
                }
            }
        }
    }
}

/// The combined effect of some batches: first the spans are cleared, then the writes follow, in any order.
#[derive(Debug, Default)]
pub struct ReplayedChanges {
    /// Only the records of the mapping's scope go.
    pub cleared: DisjointSpans,
    /// In key order, and each key once.
    pub writes: Vec<Write>,
    /// The place behind the last batch.
    pub end: ArchivePosition,
    /// The checksum of the object there.
    pub checksum: Bytes,
    /// The size of the objects that were read for them.
    pub stored_bytes: u64,
}

impl ReplayedChanges {
    pub(crate) fn add(&mut self, batch: &Batch, mapping: &KeyMapping) -> Option<()> {
        let mut cleared = DisjointSpans::default();
        for span in &batch.cleared {
            mapping.add_spans(span, &mut cleared);
        }
        if !cleared.is_empty() {
            self.writes.retain(|(key, _)| !cleared.contains(key));
            self.cleared.extend(cleared.iter());
        }
        writes::decode(batch.writes.clone(), |(key, value)| {
            self.writes.extend(mapping.key(key).map(|key| (key, value)));
        })
    }

    /// Keeps the last write of each key.
    pub(crate) fn sort(&mut self) {
        self.writes.sort_by(|(a, _), (b, _)| a.cmp(b));
        self.writes.dedup_by(|later, kept| {
            let is_same = later.0 == kept.0;
            if is_same {
                std::mem::swap(later, kept);
            }
            is_same
        });
    }
}

/// The order of places in an archive.
pub fn order(position: ArchivePosition) -> (u64, u32) {
    (position.object, position.batches)
}

/// Reads a part of an archive back, as changes of a cluster, a database or a table.
pub struct ArchiveReplay<'a> {
    archive: &'a Archive,
    mapping: &'a KeyMapping,
    /// Whether interleaved records stay. Only a comparison with checksums needs them.
    is_raw: bool,
    fetched: LocalBoxStream<'a, (u64, Result<FetchedObject>)>,
    /// The archive's random number.
    id: u64,
    from: ArchivePosition,
    to: ArchivePosition,
    /// The checksum of the last object.
    previous: Option<Bytes>,
    /// The checksums that the objects with these numbers must have.
    pub(crate) expected: Vec<(u64, Bytes)>,
    /// The pages of later full backups than this are left out. The result must be the same.
    pub(crate) full_backup_max: u64,
}

impl<'a> ArchiveReplay<'a> {
    /// Replays what clients saw at `point`. `from` is its start, or a place that a replay of an earlier point has reached.
    pub fn of_point(
        archive: &'a Archive,
        point: &RestorePoint,
        mapping: &'a KeyMapping,
        from: ArchivePosition,
    ) -> Result<ArchiveReplay<'a>> {
        point.check_age()?;
        Ok(ArchiveReplay {
            is_raw: false,
            ..ArchiveReplay::raw(archive, point.archive, mapping, from, point.end)
        })
    }

    /// Replays the batches from `from` up to `to` of the archive with the random number `id`.
    pub(crate) fn raw(
        archive: &'a Archive,
        id: u64,
        mapping: &'a KeyMapping,
        from: ArchivePosition,
        to: ArchivePosition,
    ) -> ArchiveReplay<'a> {
        let fetch = move |number| async move { (number, archive.fetch(number).await) };
        let numbers = stream::iter(from.object..=to.object);
        ArchiveReplay {
            archive,
            mapping,
            is_raw: true,
            fetched: numbers.map(fetch).buffered(AHEAD).boxed_local(),
            id,
            from,
            to,
            previous: None,
            expected: Vec::new(),
            full_backup_max: u64::MAX,
        }
    }

    /// The next changes; `None` at the end. After an error the replay must not go on.
    pub async fn next(&mut self) -> Result<Option<ReplayedChanges>> {
        let (mut changes, mut bytes) = (None::<ReplayedChanges>, 0);
        while bytes < BYTES_MAX {
            let Some((number, fetched)) = self.fetched.next().await else {
                break;
            };
            match self.add(fetched?, changes.get_or_insert_default()) {
                Ok(more) => bytes += more,
                Err(fault) => return Err(self.archive.fault(number, fault).await),
            }
        }
        if let Some(changes) = &mut changes {
            let is_kept = |(key, _): &Write| self.is_raw || !keys::is_interleaved(key);
            changes.writes.retain(is_kept);
            changes.sort();
        }
        Ok(changes)
    }

    /// Returns the bytes of the object's batches. The error is its fault.
    fn add(
        &mut self,
        fetched: FetchedObject,
        changes: &mut ReplayedChanges,
    ) -> Result<usize, String> {
        let stored = self.archive.open(fetched)?;
        let object = &stored.object;
        // chain-or-error
        let previous = self.previous.replace(stored.checksum.clone());
        if object.archive != self.id || previous.is_some_and(|it| it != object.previous) {
            return Err(
                "does not follow the object before it: it comes from another archive".into(),
            );
        }
        let mut expected = self.expected.iter();
        if expected.any(|(number, sum)| *number == object.number && *sum != stored.checksum) {
            return Err("was replaced while it was read".into());
        }
        changes.checksum = stored.checksum.clone();
        let within =
            |at: ArchivePosition| (at.object == object.number).then_some(at.batches as usize);
        let (first, end) = (within(self.from).unwrap_or(0), within(self.to));
        let end = end.unwrap_or(object.batches.len());
        let damaged = || "is damaged: its batches do not decode".to_owned();
        let batches = object.batches.get(first..end).ok_or_else(damaged)?;
        let is_wanted = |batch: &&Batch| batch.of_full_backup <= self.full_backup_max;
        for batch in batches.iter().filter(is_wanted) {
            changes.add(batch, self.mapping).ok_or_else(damaged)?;
        }
        changes.stored_bytes += stored.bytes;
        changes.end = ArchivePosition {
            object: object.number,
            batches: end as u32,
        };
        // Keys and values keep the whole object in memory.
        Ok(prost::Message::encoded_len(object))
    }
}
