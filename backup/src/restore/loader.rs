//! Closes a scope of the destination, loads an archive into it, and opens it again.
//!
//! The restore's record in the destination says how far the load is, so another process can take it up. The record's *owner* is
//! a fencing token: leaders take loads only from the present one. After a load whose outcome is unknown, the owner changes
//! before any later changes are sent. So a late copy never overwrites newer records.

use crate::archive::points::RestorePoint;
use crate::archive::{bytes_of, Archive, Listing};
use crate::closed::CLUSTER;
use crate::load::{BYTES_MAX, RECORDS_MAX};
use crate::outside::{Destination, Progress, World};
use crate::pb::load::Kind;
use crate::pb::{
    answer, order, question, Catalog, Describe, Load, Loaded, Outcome, Restore, Scope, SetRestore,
    Span,
};
use crate::replay::{self, Changes, Mapping, Replay};
use crate::spans::{span, successor};
use crate::writes::{self, Write};
use crate::{tailer, Error};
use bytes::Bytes;
use futures::future::{join, join_all};
use futures::{stream, StreamExt, TryStreamExt};
use prost::Message;
use rangekv_model_redis::layout::keys;
use rangekv_pd::keys::PLACEMENT_END;
use rangekv_proto::internal::StoreAddress;
use rangekv_proto::StoreId;
use rangekv_router::client::{each_range, RangeIterator};
use rangekv_store::meta::USER_END;
use ring::digest::{digest, SHA256};
use std::collections::BTreeMap;
use std::future::Future;

/// Loads that are under way at the same time.
const LOADS_MAX: usize = 16;

/// The record is written this often while the load goes on, µs.
const NOTE_EVERY_US: u64 = 2_000_000;

/// What fails is tried again after this time, µs,
pub(super) const PAUSE_US: u64 = 250_000;
/// and for this long.
const TRY_FOR_US: u64 = 60_000_000;

/// All stores have this long to confirm the closing, µs.
const CONFIRM_FOR_US: u64 = 10_000_000;

/// The keys of all data.
pub fn everything() -> Span {
    span(PLACEMENT_END, USER_END)
}

fn checksum(catalog: &Catalog) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, &catalog.encode_to_vec()).as_ref())
}

/// The place where a restore goes.
#[derive(Clone, Copy)]
pub struct Site<'a> {
    /// The cluster that is restored into.
    pub destination: &'a dyn Destination,
    /// The clock of this process.
    pub world: &'a dyn World,
}

impl Site<'_> {
    /// Calls `attempt` again after errors that pass, for a minute.
    pub async fn persist<T, F: Future<Output = Result<T, Error>>>(
        self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        let until_us = self.world.now_us() + TRY_FOR_US;
        loop {
            match attempt().await {
                Err(error) if error.is_passing() && self.world.now_us() < until_us => {}
                result => return result,
            }
            self.world.sleep(PAUSE_US).await;
        }
    }

    /// Gives an order once.
    pub(super) async fn order_once(self, order: order::Kind) -> Result<Outcome, Error> {
        let outcome = self.destination.order(order).await;
        match outcome.map_err(Error::Cluster)? {
            outcome if outcome.refusal.is_empty() => Ok(outcome),
            refused => Err(Error::Refused(refused.refusal)),
        }
    }

    /// Gives an order that may take effect twice.
    pub async fn order(self, order: order::Kind) -> Result<Outcome, Error> {
        self.persist(|| self.order_once(order.clone())).await
    }

    /// The record of the restore that is called `name`.
    pub async fn record(self, name: &str) -> Result<Option<Restore>, Error> {
        Ok(self.records().await?.remove(name))
    }

    /// The records of all restores and imports, by name.
    pub async fn records(self) -> Result<BTreeMap<String, Restore>, Error> {
        Ok(self.order(order::Kind::ReadRestores(true)).await?.restores)
    }

    /// The point that the restore of a cluster has loaded completely, if it has.
    pub(super) async fn loaded_point(
        self,
        record: &Restore,
    ) -> Result<Option<RestorePoint>, Error> {
        let outcome = self.order(order::Kind::ReadCatalog(true)).await?;
        let catalog = outcome.catalog.unwrap_or_default();
        let position = record.loaded.unwrap_or_default();
        Ok(
            (checksum(&catalog) == record.catalog_checksum).then_some(RestorePoint {
                archive: record.archive,
                cluster: 0,
                cluster_version: 0,
                time_ms: record.point_ms,
                start: position,
                end: position,
                catalog,
            }),
        )
    }

    /// Sends a load to the next of `ranges`.
    async fn load(self, owner: u64, ranges: &RangeIterator, kind: &Kind) -> Result<Loaded, Error> {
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
    pub async fn read(self, ranges: &mut RangeIterator, kind: &Kind) -> Result<Vec<Write>, Error> {
        let loaded = self.persist(|| self.load(0, ranges, kind)).await?;
        let mut records = Vec::new();
        let decoded = writes::decode(loaded.records, |write| records.push(write));
        decoded.ok_or_else(|| Error::Cluster("a store's answer is cut short".into()))?;
        ranges.advance(loaded.end).map_err(Error::Cluster)?;
        Ok(records)
    }

    /// As [`read`](Self::read), for all of `span`.
    pub async fn read_all(self, span: Span, kind: Kind) -> Result<Vec<Write>, Error> {
        let (mut ranges, mut all) = (each_range(span.start..span.end), Vec::new());
        while !ranges.is_done() {
            all.extend(self.read(&mut ranges, &kind).await?);
        }
        Ok(all)
    }

    /// Reads the records with the keys of these writes, which are in key order and have no values.
    pub async fn get(self, keys: &[Write]) -> Result<Vec<Write>, Error> {
        stream::iter(pieces(keys))
            .map(|(span, keys)| self.read_all(span, Kind::Get(keys)))
            .buffered(LOADS_MAX)
            .try_concat()
            .await
    }

    /// Some Redis data of `scope`, in words; `None` = it has none.
    pub async fn some_data(self, scope: &Scope) -> Result<Option<String>, Error> {
        let first = self.count(scope, false).await?.first;
        Ok(match keys::decode(&first) {
            Some((_, db, key)) => Some(format!(
                "the key \"{:.100}\" in database {db}",
                key.escape_ascii().to_string()
            )),
            None => (!first.is_empty()).then(|| "libraries of functions".to_owned()),
        })
    }

    /// Sends a load to all ranges of `span`.
    async fn load_all(self, owner: u64, span: Span, kind: Kind) -> Result<(), Error> {
        let mut ranges = each_range(span.start..span.end);
        while !ranges.is_done() {
            let loaded = self.load(owner, &ranges, &kind).await?;
            ranges.advance(loaded.end).map_err(Error::Cluster)?;
        }
        Ok(())
    }

    /// Counts the Redis keys of `scope`. Unless `all`, it ends soon after the first one.
    pub(super) async fn count(self, scope: &Scope, all: bool) -> Result<Loaded, Error> {
        let end = rangekv_model::keyspace::TABLE_TAG;
        let mut ranges = each_range(PLACEMENT_END.into()..vec![end].into());
        let (mut sum, kind) = (Loaded::default(), Kind::Count(scope.clone()));
        while !ranges.is_done() && (all || sum.keys == 0) {
            let counted = self.persist(|| self.load(0, &ranges, &kind)).await?;
            ranges
                .advance(counted.end.clone())
                .map_err(Error::Cluster)?;
            sum = Loaded {
                keys: sum.keys + counted.keys,
                expired: sum.expired + counted.expired,
                ..counted
            };
        }
        Ok(sum)
    }
}

/// The process that owns a restore or an import.
pub struct Loader<'a> {
    site: Site<'a>,
    name: String,
    /// As it was last written, or is to be.
    pub record: Restore,
    /// The owner from the next write of the record on.
    next_owner: u64,
    /// How many restores and imports have ended in the destination, as far as this process has heard.
    ended: u64,
    /// The time of the restore point whose state the scope has, if it has that of one.
    pub reached_ms: Option<u64>,
    noted_us: u64,
    /// The time of the destination, less that of [`World::now_us`], ms.
    clock_ms: u64,
}

impl<'a> Loader<'a> {
    /// Writes `record` under a new owner. Its present owner is the one in the destination, or 0.
    pub async fn take_over(
        site: Site<'a>,
        name: &str,
        record: Restore,
    ) -> Result<Loader<'a>, Error> {
        let time_ms = site
            .persist(|| tailer::describe(site.destination))
            .await?
            .time_ms;
        let mut loader = Loader {
            site,
            name: name.to_owned(),
            record,
            next_owner: 0,
            ended: 0,
            reached_ms: None,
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
    pub async fn note(&mut self) -> Result<(), Error> {
        self.write_record().await.map(drop)
    }

    /// Returns false if the record was not created, because a restore has ended meanwhile (ended-stays-ended).
    async fn write_record(&mut self) -> Result<bool, Error> {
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
            return Err(Error::Cluster(format!("another process was loading the {} until now, and is stopped: run this command again", self.name)));
        }
        Ok(true)
    }

    /// Ends the restore. Its scope is open afterwards, at all stores that answer.
    pub async fn open(self) -> Result<(), Error> {
        let set = SetRestore {
            name: self.name.clone(),
            expected: self.record.owner,
            ..SetRestore::default()
        };
        self.site.order(order::Kind::SetRestore(set)).await?;
        if self.name == CLUSTER {
            self.site
                .order(order::Kind::KeepCatalog(Catalog::default()))
                .await?;
        }
        self.wait_for_stores(false).await.map(drop)
    }

    /// Waits until all stores heed the closing (closed-while-loading).
    pub async fn confirm(&self) -> Result<(), Error> {
        match self.wait_for_stores(true).await? {
            None => Ok(()),
            Some(store) => Err(Error::Refused(format!(
                "{0} at {1} has not confirmed that the {2} is closed, so it might serve half of the data. \
                 Start it, or remove it with `rangekv ctl store remove {0}`",
                store.name, store.grpc_address, self.name
            ))),
        }
    }

    /// Waits until all stores take the scope for closed, or for open. Returns one that does not in time.
    async fn wait_for_stores(&self, closed: bool) -> Result<Option<StoreAddress>, Error> {
        let Site { destination, world } = self.site;
        let until_us = world.now_us() + CONFIRM_FOR_US;
        let described = self.site.persist(|| tailer::describe(destination)).await?;
        let mut stores = described.stores;
        loop {
            let ask =
                |store| destination.ask(StoreId(store), question::Kind::Describe(Describe {}));
            let answers = join_all(stores.iter().map(|it| ask(it.store))).await;
            let mut is_closed = answers.iter().map(|answer| {
                matches!(answer, Ok(answer::Kind::Description(it)) if it.restores.contains_key(&self.name))
            });
            stores.retain(|_| is_closed.next() != Some(closed));
            if stores.is_empty() || world.now_us() >= until_us {
                return Ok(stores.pop());
            }
            world.sleep(PAUSE_US).await;
        }
    }

    /// Brings the scope to the state at `point`. It goes on from the record's place if that lies on the way.
    pub async fn load(
        &mut self,
        archive: &Archive,
        (point, listing): (&RestorePoint, &Listing),
        mapping: &Mapping,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        // Changes behind the record's place may be loaded too, up to the record's point.
        let noted = self
            .record
            .loaded
            .filter(|_| self.record.point_ms <= point.time_ms);
        let from = std::cmp::max_by_key(noted.unwrap_or_default(), point.start, |it| {
            replay::order(*it)
        });
        // First, so that an archive which is gone leaves the last point whole.
        let mut replay = Replay::new(archive, point.archive, mapping, from, point.end);
        let mut next = replay.next().await?;
        (self.record.loaded, self.record.point_ms) = (Some(from), point.time_ms);
        let kept = std::mem::take(&mut self.record.catalog_checksum);
        self.note().await?;

        let total = bytes_of(listing, point.start.object..=point.end.object);
        let mut done = total - bytes_of(listing, from.object..=point.end.object);
        progress(done, total);
        while let Some(changes) = next {
            let (applied, read) = join(self.apply(&changes, &mapping.scope()), replay.next()).await;
            applied?;
            self.record.loaded = Some(changes.end);
            if read.is_err() || self.site.world.now_us() >= self.noted_us + NOTE_EVERY_US {
                self.note().await?;
            }
            done += changes.stored_bytes;
            progress(done, total);
            next = read?;
        }
        self.reached_ms = Some(point.time_ms);
        if mapping.scope().is_cluster {
            let checksum = checksum(&point.catalog);
            let keep = || {
                self.site
                    .order(order::Kind::KeepCatalog(point.catalog.clone()))
            };
            // A catalog of thousands of tables is refused. Only this process can open the cluster without the archive then.
            if checksum == kept || keep().await.is_ok() {
                self.record.catalog_checksum = checksum;
            }
        }
        self.note().await
    }

    /// Removes the records of `scope` in these spans.
    pub async fn clear(
        &mut self,
        scope: &Scope,
        spans: impl IntoIterator<Item = Span>,
    ) -> Result<(), Error> {
        let changes = Changes {
            cleared: spans.into_iter().collect(),
            ..Changes::default()
        };
        self.apply(&changes, scope).await
    }

    /// Clears the records of `scope` in the spans of `changes`, and then writes. After an error it may be called again.
    pub async fn apply(&mut self, changes: &Changes, scope: &Scope) -> Result<(), Error> {
        let mut until_us = None;
        self.reached_ms = None;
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

    async fn try_to_apply(&self, changes: &Changes, scope: &Scope) -> Result<(), Error> {
        let load = |(span, kind)| self.site.load_all(self.record.owner, span, kind);
        let clears = changes
            .cleared
            .iter()
            .map(|span| (span, Kind::Clear(scope.clone())));
        let clears = stream::iter(clears).map(load).buffer_unordered(LOADS_MAX);
        clears.try_collect::<()>().await?;
        let puts = pieces(&changes.writes).map(|(span, writes)| (span, Kind::Put(writes)));
        let puts = stream::iter(puts).map(load);
        puts.buffer_unordered(LOADS_MAX).try_collect().await
    }
}

/// Cuts writes that are in key order into loads. A load visits its ranges in turn, so even a few writes make several.
fn pieces(mut writes: &[Write]) -> impl Iterator<Item = (Span, Bytes)> + '_ {
    let records_max = (writes.len() / LOADS_MAX).clamp(64, RECORDS_MAX);
    std::iter::from_fn(move || {
        let (mut encoded, mut count) = (Vec::new(), 0);
        while count < writes.len().min(records_max) && encoded.len() < BYTES_MAX {
            writes::put(&mut encoded, &writes[count].0, writes[count].1.as_deref());
            count += 1;
        }
        let (piece, rest) = writes.split_at(count);
        writes = rest;
        let span = span(piece.first()?.0.clone(), successor(&piece.last()?.0));
        Some((span, encoded.into()))
    })
}
