//! Closes a scope of the destination, loads an archive into it, and opens it again.
//!
//! The restore's record in the destination says how far the load is, so another process can take it up. The record's *owner* is
//! a fencing token: leaders take loads only from the present one. After a load whose outcome is unknown, the owner changes
//! before any later changes are sent. So a late copy never overwrites newer records.
//!
//! Invariants:
//! - loaded-is-in-the-chain: the record has the checksums of the objects up to which it has loaded, and may have loaded. A load goes on
//!   only if these objects lie on the chain to its point, and were replayed for the same layout. Otherwise it begins at the point's
//!   full backup.
//! - whole-stays-whole: a cluster that has a whole point *stages* all changes up to the next one in its own keyspace, as in a redo log.
//!   One write of the record commits them, and any owner can then apply them without the archive.

use crate::archive::points::RestorePoint;
use crate::archive::{Archive, ObjectSizes, bytes_of};
use crate::closed_scopes::{STAGING_TABLE, whole_cluster};
use crate::environment::{BackupEnvironment, DestinationCluster, ProgressCallback};
use crate::load::{BYTES_MAX, RECORDS_MAX};
use crate::pb::load::Kind;
use crate::pb::{
    Batch, Catalog, Describe, Description, Load, Loaded, Outcome, Restore, Scope, SetRestore, Span,
    answer, order, question,
};
use crate::replay::{self, ArchiveReplay, KeyMapping, ReplayedChanges, table_span};
use crate::spans::{span, successor};
use crate::writes::{self, Write};
use crate::{Error, Result, log_shipper};
use bytes::Bytes;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use prost::Message;
use rangekv_model_redis::layout::keys;
use rangekv_pd::keys::PLACEMENT_END;
use rangekv_proto::StoreId;
use rangekv_router::client::{RangeIterator, each_range};
use rangekv_store::meta::USER_END;
use std::collections::BTreeMap;

/// Loads that are under way at the same time.
const LOADS_MAX: usize = 16;

/// The record is written this often while the load goes on, µs.
const NOTE_EVERY_US: u64 = 2_000_000;

/// What fails is tried again after this time, µs,
pub(super) const PAUSE_US: u64 = 250_000;
/// and for this long.
const TRY_FOR_US: u64 = 60_000_000;

/// A store that has not confirmed a closing after this time is fenced, µs.
const CONFIRM_FOR_US: u64 = 2_000_000;

/// The stores that answer have this long to hear of an opening, µs.
const OPEN_FOR_US: u64 = 10_000_000;

/// Two stores whose times are this near agree, ms. The times of stores that have heard each other differ by less.
const CLOCKS_AGREE_MS: u64 = 3 * rangekv_store::clocks::OFF_MS;

/// The keys of all data.
pub fn everything() -> Span {
    span(PLACEMENT_END, USER_END)
}

/// For how long the process of `record` has not written it, in ms, at the cluster's time `now_ms`.
///
/// A record from the future counts as old, too: its process may have found no [agreed time](RestoreTarget::agreed_time_ms).
/// If that process is in fact alive, it is fenced when another one takes over.
pub fn silent_ms(record: &Restore, now_ms: u64) -> u64 {
    now_ms.abs_diff(record.noted_ms)
}

/// Record 0 of the staging table holds the catalog, and the others a `Batch` each. The last byte keeps the key from being a plan's.
fn staging_key(number: u64) -> Bytes {
    let table = table_span(STAGING_TABLE).start;
    [&table[..], &number.to_be_bytes(), &[0xff]].concat().into()
}

fn staged_span() -> Span {
    span(staging_key(1), table_span(STAGING_TABLE).end)
}

/// The records that stage `changes` behind the `count` that there are.
fn staged(mut changes: ReplayedChanges, count: &mut u64) -> ReplayedChanges {
    // The source may have been a standby itself.
    let (own, mut records) = (staged_span(), ReplayedChanges::default());
    changes.cleared.remove(&own);
    changes.writes.retain(|(key, _)| *key < own.start);
    let mut cleared: Vec<Span> = changes.cleared.iter().collect();
    let first = (!cleared.is_empty()).then(Bytes::new);
    let rest = chunks(&changes.writes).map(|it| it.1);
    for writes in first.into_iter().chain(rest) {
        let mut batch = Batch::default();
        (batch.cleared, batch.writes) = (std::mem::take(&mut cleared), writes);
        *count += 1;
        let record = Some(batch.encode_to_vec().into());
        records.writes.push((staging_key(*count), record));
    }
    records
}

fn undecodable() -> Error {
    Error::Refused("a record that this restore has staged does not decode".into())
}

/// The place where a restore goes.
#[derive(Clone, Copy)]
pub struct RestoreTarget<'a> {
    /// The cluster that is restored into.
    pub destination: &'a dyn DestinationCluster,
    /// The clock of this process.
    pub world: &'a dyn BackupEnvironment,
}

impl RestoreTarget<'_> {
    /// Describes the destination. Fails if its version is too old for this program.
    pub async fn describe(self) -> Result<Description> {
        log_shipper::describe(self.destination).await
    }

    /// The description that one store gives; `None` if it does not answer.
    fn ask_store(self, store: u64) -> impl Future<Output = Option<Description>> {
        let question = question::Kind::Describe(Describe {});
        let asked = self.destination.ask(StoreId(store), question);
        asked.map(|answer| match answer {
            Ok(answer::Kind::Description(description)) => Some(description),
            _ => None,
        })
    }

    /// Calls `attempt` again after errors that pass, for a minute.
    pub async fn persist<T, F: Future<Output = Result<T>>>(
        self,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let until_us = self.world.now_us() + TRY_FOR_US;
        loop {
            match attempt().await {
                Err(error) if error.is_passing() && self.world.now_us() < until_us => {}
                result => return result,
            }
            self.world.sleep(PAUSE_US).await;
        }
    }

    /// The time of the destination, for a process that keeps it: ms since the Unix epoch.
    ///
    /// A store that has just started goes by its own clock, which may be hours wrong. So this is the first time on which two stores
    /// agree. If there is none, it is that of the store to which the process talks.
    pub async fn agreed_time_ms(self) -> Result<u64> {
        let described = self.persist(|| self.describe()).await?;
        let uptime_ms = || (self.world.now_us() / 1_000) as i64;
        let mut chosen = described.time_ms as i64 - uptime_ms();
        let stores = described.stores.iter();
        let mut answers = FuturesUnordered::from_iter(stores.map(|it| self.ask_store(it.store)));
        let mut heard = Vec::<i64>::new();
        while let Some(answer) = answers.next().await {
            let Some(store) = answer else { continue };
            let ahead = store.time_ms as i64 - uptime_ms();
            let agrees = |other: &i64| other.abs_diff(ahead) <= CLOCKS_AGREE_MS;
            if heard.iter().any(agrees) {
                // Other readers of the time talk to the same store as this process.
                chosen = Some(chosen).filter(agrees).unwrap_or(ahead);
                break;
            }
            heard.push(ahead);
        }
        Ok((chosen + uptime_ms()) as u64)
    }

    /// Gives an order once.
    pub(super) async fn order_once(self, order: order::Kind) -> Result<Outcome> {
        let outcome = self.destination.order(order).await;
        match outcome.map_err(Error::Cluster)? {
            outcome if outcome.refusal.is_empty() => Ok(outcome),
            refused => Err(Error::Refused(refused.refusal)),
        }
    }

    /// Gives an order that may take effect twice.
    pub async fn order(self, order: order::Kind) -> Result<Outcome> {
        self.persist(|| self.order_once(order.clone())).await
    }

    /// The record of the restore that is called `name`.
    pub async fn record(self, name: &str) -> Result<Option<Restore>> {
        Ok(self.records().await?.remove(name))
    }

    /// The records of all restores and imports, by name.
    pub async fn records(self) -> Result<BTreeMap<String, Restore>> {
        Ok(self.order(order::Kind::ReadRestores(true)).await?.restores)
    }

    /// The catalog of the point that a cluster has loaded. It is empty once its tables and users are added.
    pub(super) async fn kept_catalog(self) -> Result<Catalog> {
        let record = self.get(&[(staging_key(0), None)]).await?.pop();
        Catalog::decode(record.and_then(|it| it.1).unwrap_or_default()).map_err(|_| undecodable())
    }

    /// Waits until the stores that answer have heard of the end of the record `name`.
    pub(super) async fn wait_for_stores(self, name: &str) -> Result<()> {
        let until_us = self.world.now_us() + OPEN_FOR_US;
        let mut stores = self.persist(|| self.describe()).await?.stores;
        loop {
            let answers = join_all(stores.iter().map(|it| self.ask_store(it.store))).await;
            let mut answers = answers.into_iter();
            stores.retain(
                |_| matches!(answers.next(), Some(Some(it)) if it.restores.contains_key(name)),
            );
            if stores.is_empty() || self.world.now_us() >= until_us {
                return Ok(());
            }
            self.world.sleep(PAUSE_US).await;
        }
    }

    /// Sends a load to the next of `ranges`.
    async fn load(self, owner: u64, ranges: &RangeIterator, kind: &Kind) -> Result<Loaded> {
        let load = Load {
            owner,
            span: Some(span(ranges.rest.start.clone(), ranges.rest.end.clone())),
            kind: Some(kind.clone()),
        };
        let loaded = self.order_once(order::Kind::Load(load)).await?.loaded;
        match loaded.unwrap_or_default() {
            loaded if loaded.end > ranges.rest.start => Ok(loaded),
            // The leader hears of the owner in a moment.
            refused => Err(Error::Cluster(refused.refusal)),
        }
    }

    /// Reads the next records of `ranges`, as `kind` says.
    pub async fn read(self, ranges: &mut RangeIterator, kind: &Kind) -> Result<Vec<Write>> {
        let loaded = self.persist(|| self.load(0, ranges, kind)).await?;
        let mut records = Vec::new();
        let decoded = writes::decode(loaded.records, |write| records.push(write));
        decoded.ok_or_else(|| Error::Cluster("a store's answer is cut short".into()))?;
        ranges.advance(loaded.end).map_err(Error::Cluster)?;
        Ok(records)
    }

    /// As [`read`](Self::read), for all of `span`.
    pub async fn read_all(self, span: Span, kind: Kind) -> Result<Vec<Write>> {
        let (mut ranges, mut all) = (each_range(span.start..span.end), Vec::new());
        while !ranges.is_done() {
            all.extend(self.read(&mut ranges, &kind).await?);
        }
        Ok(all)
    }

    /// Reads the records with the keys of these writes, which are in key order and have no values.
    pub async fn get(self, keys: &[Write]) -> Result<Vec<Write>> {
        stream::iter(chunks(keys))
            .map(|(span, keys)| self.read_all(span, Kind::Get(keys)))
            .buffered(LOADS_MAX)
            .try_concat()
            .await
    }

    /// Some Redis data of `scope`, in words; `None` = it has none.
    pub async fn some_data(self, scope: &Scope) -> Result<Option<String>> {
        let first = self.count(scope, false).await?.first;
        let Some((_, db, key)) = keys::decode(&first) else {
            return Ok((!first.is_empty()).then(|| "libraries of functions".to_owned()));
        };
        let key = key.escape_ascii().to_string();
        Ok(Some(format!("the key \"{key:.100}\" in database {db}")))
    }

    /// Sends a load to all ranges of `span`.
    async fn load_all(self, owner: u64, span: Span, kind: Kind) -> Result<()> {
        let mut ranges = each_range(span.start..span.end);
        while !ranges.is_done() {
            let loaded = self.load(owner, &ranges, &kind).await?;
            ranges.advance(loaded.end).map_err(Error::Cluster)?;
        }
        Ok(())
    }

    /// Counts the Redis keys of `scope`. Unless `all`, it ends soon after the first one.
    pub(super) async fn count(self, scope: &Scope, all: bool) -> Result<Loaded> {
        let end = rangekv_model::hashed_spans::TABLE_TAG;
        let mut ranges = each_range(PLACEMENT_END.into()..vec![end].into());
        let (mut sum, kind) = (Loaded::default(), Kind::Count(scope.clone()));
        while !ranges.is_done() && (all || sum.keys == 0) {
            let counted = self.persist(|| self.load(0, &ranges, &kind)).await?;
            ranges.advance(counted.end).map_err(Error::Cluster)?;
            sum.keys += counted.keys;
            sum.expired += counted.expired;
            sum.first = counted.first;
        }
        Ok(sum)
    }
}

/// The process that owns a restore or an import.
pub struct BulkLoader<'a> {
    site: RestoreTarget<'a>,
    name: String,
    /// As it was last written, or is to be.
    pub record: Restore,
    /// The owner from the next write of the record on.
    next_owner: u64,
    /// How many restores and imports have ended in the destination, as far as this process has heard.
    ended: u64,
    noted_us: u64,
    /// The time of the destination, less that of [`BackupEnvironment::now_us`], ms.
    clock_ms: u64,
}

impl<'a> BulkLoader<'a> {
    /// Writes `record` under a new owner. Its present owner is the one in the destination, or 0.
    pub async fn take_over(site: RestoreTarget<'a>, name: &str, record: Restore) -> Result<Self> {
        let time_ms = site.agreed_time_ms().await?;
        let mut loader = BulkLoader {
            site,
            name: name.to_owned(),
            record,
            next_owner: 0,
            ended: 0,
            noted_us: 0,
            clock_ms: time_ms.wrapping_sub(site.world.now_us() / 1_000),
        };
        loop {
            loader.fence();
            if loader.write_record().await? {
                return Ok(loader);
            }
        }
    }

    /// The name of its record.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The time of the destination, ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.clock_ms.wrapping_add(self.site.world.now_us() / 1_000)
    }

    /// Has the next [`note`](Self::note) change the owner. No load that has been sent can take effect after that.
    fn fence(&mut self) {
        self.next_owner = (self.site.world.random() as u64).max(1);
    }

    /// Writes the record. Fails for good if another process has taken the restore over.
    pub async fn note(&mut self) -> Result<()> {
        self.write_record().await.map(drop)
    }

    /// Returns false if the record was not created, because a restore has ended meanwhile (ended-stays-ended).
    async fn write_record(&mut self) -> Result<bool> {
        (self.noted_us, self.record.noted_ms) = (self.site.world.now_us(), self.time_ms());
        self.record.revision += 1;
        let set = order::Kind::SetRestore(SetRestore {
            name: self.name.clone(),
            expected: self.record.owner,
            restore: Some(Restore {
                owner: self.next_owner,
                ..self.record.clone()
            }),
            ended: self.ended,
        });
        let mut outcome = self.site.order(set).await?;
        self.ended = outcome.ended;
        let Some(stored) = outcome.restores.remove(&self.name) else {
            return Ok(false);
        };
        self.record.owner = self.next_owner;
        self.record.is_promoted |= stored.is_promoted;
        self.record.is_loaded |= stored.is_loaded;
        self.record.cutover.clone_from(&stored.cutover);
        // record-never-goes-back: what this process has decided from its record no longer holds.
        if stored.revision > 0 && stored != self.record {
            return Err(Error::Cluster(format!(
                "another process was loading the {} until now, and is stopped: run this command again",
                self.name
            )));
        }
        Ok(true)
    }

    /// Ends the restore. Its scope is open afterwards, at all stores that answer.
    pub async fn open(self) -> Result<()> {
        let set = SetRestore {
            name: self.name.clone(),
            expected: self.record.owner,
            ..SetRestore::default()
        };
        self.site.order(order::Kind::SetRestore(set)).await?;
        self.site.wait_for_stores(&self.name).await
    }

    /// Waits until each store heeds the closing (closed-while-loading), or is fenced (fenced-gets-no-data).
    pub async fn confirm(&self) -> Result<()> {
        let (site, until_us) = (self.site, self.site.world.now_us() + CONFIRM_FOR_US);
        let confirm = || site.order_once(order::Kind::Confirm(site.world.now_us() > until_us));
        site.persist(confirm).await.map(drop)
    }

    /// [Confirms](Self::confirm) the closing, and then runs `check_empty`. If either fails, the restore ends.
    pub(super) async fn confirm_empty(
        mut self,
        check_empty: impl Future<Output = Result<()>>,
    ) -> Result<Self> {
        if let Err(error) = self.confirm().and_then(|()| check_empty).await {
            self.open().await?;
            return Err(error);
        }
        self.record.is_checked = true;
        Ok(self)
    }

    /// The replay that leads from what is loaded to `point`, and the record for it (loaded-is-in-the-chain).
    async fn plan<'r>(
        &self,
        archive: &'r Archive,
        point: &RestorePoint,
        mapping: &'r KeyMapping,
    ) -> Result<(ArchiveReplay<'r>, Restore)> {
        let mut record = self.record.clone();
        let [loaded, end] = [record.loaded, record.end].map(Option::unwrap_or_default);
        let mut expected = vec![
            (loaded.object, record.loaded_checksum.clone()),
            (end.object, record.end_checksum.clone()),
        ];
        record.has_separate_databases =
            point.catalog.has_separate_databases && !matches!(mapping, KeyMapping::Tables(_));
        let mut goes_on = record.has_separate_databases == self.record.has_separate_databases
            && replay::order(point.start) < replay::order(loaded)
            && replay::order(end) <= replay::order(point.end);
        for (number, checksum) in &expected {
            goes_on = goes_on && archive.read(*number).await?.checksum == *checksum;
        }
        if !goes_on {
            expected.clear();
            record.loaded_checksum.clear();
        }
        let from = if goes_on { loaded } else { point.start };
        let Some((holder, _)) = super::point_at(archive, point.end, point.time_ms).await? else {
            let why = format!("{} has changed while it was read", archive.name());
            return Err(Error::Target(why));
        };
        expected.push((point.end.object, holder.checksum.clone()));
        (record.loaded, record.point_ms) = (Some(from), point.time_ms);
        (record.end, record.end_checksum) = (Some(point.end), holder.checksum.clone());
        let mut replay = ArchiveReplay::of_point(archive, point, mapping, from)?;
        replay.expected = expected;
        Ok((replay, record))
    }

    /// Brings the scope to the state at `point`. It goes on from the record's place if that lies on the way.
    pub async fn load(
        &mut self,
        archive: &Archive,
        (point, listing): (&RestorePoint, &ObjectSizes),
        mapping: &KeyMapping,
        progress: ProgressCallback<'_>,
    ) -> Result<()> {
        self.apply_staged().await?;
        let (mut replay, planned) = self.plan(archive, point, mapping).await?;
        // Any other restore that is interrupted must go on to its own point, and not open at the one before.
        let stages = self.record.is_whole && self.record.standby.is_some();
        let (scope, mut count) = (mapping.scope(), 0);
        let total = bytes_of(listing, point.start.object..=point.end.object);
        let first = planned.loaded.unwrap_or_default().object;
        let mut done = total - bytes_of(listing, first..=point.end.object);
        progress(done, total);
        if !stages {
            self.record = planned.clone();
            self.record.is_whole = false;
            self.note().await?;
        } else if planned == self.record {
            return Ok(());
        } else {
            self.clear(&scope, [staged_span()]).await?;
        }
        let mut catalog = scope.is_cluster.then(|| ReplayedChanges {
            writes: vec![(staging_key(0), Some(point.catalog.encode_to_vec().into()))],
            end: point.end,
            checksum: planned.end_checksum.clone(),
            ..ReplayedChanges::default()
        });
        let mut next = replay.next().await?;
        while let Some(mut changes) = next.or_else(|| catalog.take()) {
            done += changes.stored_bytes;
            if stages {
                changes = staged(changes, &mut count);
            }
            let (applied, read) = join(self.apply(&changes, &scope), replay.next()).await;
            applied?;
            if !stages {
                self.record.loaded = Some(changes.end);
                self.record.loaded_checksum = changes.checksum;
            }
            if read.is_err() || self.site.world.now_us() >= self.noted_us + NOTE_EVERY_US {
                self.note().await?;
            }
            progress(done, total);
            next = read?;
        }
        let record = &mut self.record;
        (record.loaded, record.end, record.point_ms) = (planned.end, planned.end, point.time_ms);
        record.loaded_checksum = planned.end_checksum.clone();
        record.end_checksum = planned.end_checksum;
        record.has_separate_databases = planned.has_separate_databases;
        (record.is_staged, record.is_whole) = (stages, scope.is_cluster && !stages);
        self.note().await?;
        self.apply_staged().await
    }

    /// Applies the staged changes if they are committed (whole-stays-whole). It may be repeated.
    pub(super) async fn apply_staged(&mut self) -> Result<()> {
        if !self.record.is_staged {
            return Ok(());
        }
        let (Span { start, end }, scope) = (staged_span(), whole_cluster());
        let (mut ranges, read) = (each_range(start..end), Kind::Read(scope.clone()));
        while !ranges.is_done() {
            let (mut changes, mut bytes) = (ReplayedChanges::default(), 0);
            while !ranges.is_done() && bytes < replay::BYTES_MAX {
                for (_, record) in self.site.read(&mut ranges, &read).await? {
                    let batch = record.and_then(|it| Batch::decode(it).ok());
                    bytes += batch.as_ref().map_or(0, Batch::encoded_len);
                    let added = batch.and_then(|it| changes.add(&it, &KeyMapping::Cluster));
                    added.ok_or_else(undecodable)?;
                }
            }
            changes.sort();
            self.apply(&changes, &scope).await?;
            (self.record.is_whole, self.record.is_staged) = (ranges.is_done(), !ranges.is_done());
            self.note().await?;
        }
        self.clear(&scope, [staged_span()]).await
    }

    /// Removes the records of `scope` in these spans.
    pub async fn clear(
        &mut self,
        scope: &Scope,
        spans: impl IntoIterator<Item = Span>,
    ) -> Result<()> {
        let changes = ReplayedChanges {
            cleared: spans.into_iter().collect(),
            ..ReplayedChanges::default()
        };
        self.apply(&changes, scope).await
    }

    /// Clears the records of `scope` in the spans of `changes`, and then writes. After an error it may be called again.
    pub async fn apply(&mut self, changes: &ReplayedChanges, scope: &Scope) -> Result<()> {
        let mut until_us = None;
        loop {
            let error = match self.try_to_apply(changes, scope).await {
                Err(error) if error.is_passing() => error,
                result => return result,
            };
            self.fence();
            let now_us = self.site.world.now_us();
            if now_us >= *until_us.get_or_insert(now_us + TRY_FOR_US) {
                return Err(error);
            }
            self.site.world.sleep(PAUSE_US).await;
            self.note().await?;
        }
    }

    async fn try_to_apply(&self, changes: &ReplayedChanges, scope: &Scope) -> Result<()> {
        let load = |(span, kind)| self.site.load_all(self.record.owner, span, kind);
        let spans = changes.cleared.iter();
        let clears = spans.map(|span| (span, Kind::Clear(scope.clone())));
        let clears = stream::iter(clears).map(load).buffer_unordered(LOADS_MAX);
        clears.try_collect::<()>().await?;
        let puts = chunks(&changes.writes).map(|(span, writes)| (span, Kind::Put(writes)));
        let puts = stream::iter(puts).map(load);
        puts.buffer_unordered(LOADS_MAX).try_collect().await
    }
}

/// Cuts writes that are in key order into loads. A load visits its ranges in turn, so even a few writes make several.
fn chunks(mut writes: &[Write]) -> impl Iterator<Item = (Span, Bytes)> {
    let records_max = (writes.len() / LOADS_MAX).clamp(64, RECORDS_MAX);
    std::iter::from_fn(move || {
        let (mut encoded, mut count) = (Vec::new(), 0);
        while count < writes.len().min(records_max) && encoded.len() < BYTES_MAX {
            writes::put(&mut encoded, &writes[count].0, writes[count].1.as_deref());
            count += 1;
        }
        let (chunk, rest) = writes.split_at(count);
        writes = rest;
        let span = span(chunk.first()?.0.clone(), successor(&chunk.last()?.0));
        Some((span, encoded.into()))
    })
}
