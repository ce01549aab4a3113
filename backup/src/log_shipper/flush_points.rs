//! Makes restore points of the consistent points that nodes have taken just before flushes.
//!
//! The log shipper stops at each such point on its way through the logs, even if it was not running at the time. A [`FlushPoint`] has its
//! own locks and catalog, because a log shipper that has just begun knows those only from later on.

use super::consistent_point::{ConsistentPoint, PointTaker};
use super::{LogShipper, describe, entries, sink};
use crate::environment::{BackupEnvironment, SourceCluster, UNKNOWN_CALL, persist};
use crate::pb::{Barrier, FlushPoint, FlushPoints, Held, PointId, answer, question};
use crate::{Error, Result};
use rangekv_proto::StoreId;
use std::collections::BTreeMap;

/// Takes the consistent point before the flush that is called `name`.
pub async fn take(
    source: &dyn SourceCluster,
    world: &dyn BackupEnvironment,
    name: String,
) -> Result<FlushPoint> {
    let stores = describe(source).await?.stores;
    let stores = Vec::from_iter(stores.iter().map(|it| StoreId(it.store)));
    let wanted = Barrier {
        with_records: true,
        ..Barrier::default()
    };
    let taker = futures::lock::Mutex::new(PointTaker::default());
    let attempt = || async {
        let point = taker
            .lock()
            .await
            .take((source, world), &stores, wanted)
            .await;
        point.map_err(Error::Cluster)
    };
    let point = persist(world, 4, attempt).await?;
    let why = "a store has sent no locks: it has release 0.2.0, or very many";
    let state = Held {
        replicas: Vec::new(),
        led: point.ranges,
        time_ms: point.time_ms,
        cluster_version: point.cluster_version,
        records: Some(point.records.ok_or(Error::Cluster(why.into()))?),
    };
    let (id, state) = (point.id, Some(state));
    Ok(FlushPoint {
        id,
        name,
        state,
        number: 0,
    })
}

/// The log shipper keeps at most so many points that lie ahead.
const AHEAD_MAX: usize = 64;

/// What the log shipper knows of the points before flushes.
#[derive(Default)]
pub(super) struct KnownFlushPoints {
    /// The highest number that it has fetched; `None` = it has not asked since its last consistent point.
    number: Option<u64>,
    /// Those that it has yet to reach.
    ahead: Vec<ConsistentPoint>,
    /// The newest restore point that it has made.
    pub last_restore_point: Option<PointId>,
}

/// Whether none of these states of ranges lies behind `point`.
fn precede(mut states: impl Iterator<Item = (u64, u64, u64)>, point: &ConsistentPoint) -> bool {
    let indexes = BTreeMap::from_iter(entries::states(point).map(|it| (it.0, it.1)));
    states.all(|(range, index, _)| indexes.get(&range).is_none_or(|own| index <= *own))
}

impl LogShipper {
    /// Reads the entries up to each flush's point that lies before `next`, and makes it a restore point.
    pub(super) async fn pass_flush_points(&mut self, next: &ConsistentPoint) -> Result<()> {
        self.fetch_flush_points(next).await?;
        while let Some(at) =
            (self.flushes.ahead.iter()).position(|it| precede(entries::states(it), next))
        {
            let point = self.flushes.ahead[at].clone();
            // pages-then-entries: a page may already show the flush.
            let has_range = |it: &(u64, u64, u64)| entries::states(&point).any(|own| own.0 == it.0);
            let is_usable = self.seen.iter().all(has_range)
                && precede(
                    self.seen
                        .iter()
                        .copied()
                        .chain(entries::states(&self.last_point)),
                    &point,
                )
                && !self
                    .sink
                    .writer
                    .index()
                    .flush_points
                    .contains_key(&point.id);
            // A point from the time of a restore has no catalog.
            if let Some(settled) = sink::settle_flush(&point).ok().filter(|_| is_usable) {
                self.read_entries(point).await?;
                let has_gap = (sink::archived().iter()).any(|it| self.gaps.first_in(it).is_some());
                if self.full_backups.full_backup != 0 && !has_gap {
                    self.sink.append_point(
                        &self.last_point,
                        self.full_backups.full_backup,
                        settled,
                    );
                    let made = self.sink.writer.newest_point();
                    self.sink.writer.name_flush_point(self.last_point.id, made);
                }
            }
            self.flushes.ahead.remove(at);
        }
        Ok(())
    }

    async fn fetch_flush_points(&mut self, next: &ConsistentPoint) -> Result<()> {
        let known = self.flushes.number;
        let fetched = self.ask_for_flush_points(next, known.unwrap_or(0)).await?;
        // After a rollback, numbers are used again.
        self.flushes.number = fetched
            .as_ref()
            .map(|it| it.count)
            .filter(|it| known <= Some(*it));
        for FlushPoint { id, state, .. } in fetched.unwrap_or_default().all {
            let state = state.unwrap_or_default();
            let point = ConsistentPoint {
                id,
                ranges: state.led,
                stores: next.stores.clone(),
                time_ms: state.time_ms,
                cluster_version: state.cluster_version,
                records: state.records,
            };
            // It was not in range 1 when the last consistent point was taken, so its flush had not begun.
            if let Some(earlier) = known.and(self.flushes.last_restore_point)
                && !precede(entries::states(&self.last_point), &point)
            {
                self.sink.writer.name_flush_point(id, earlier);
            }
            self.flushes
                .ahead
                .extend((!self.last_point.ranges.is_empty()).then_some(point));
        }
        let ahead = &mut self.flushes.ahead;
        ahead.sort_by_key(|it| it.time_ms);
        ahead.drain(..ahead.len().saturating_sub(AHEAD_MAX));
        Ok(())
    }

    /// `None` = all these stores have release 0.2.0.
    async fn ask_for_flush_points(
        &self,
        next: &ConsistentPoint,
        known: u64,
    ) -> Result<Option<FlushPoints>> {
        let mut result = Ok(None);
        for store in &next.stores {
            match self
                .source
                .ask(*store, question::Kind::FlushPoints(known))
                .await
            {
                Ok(answer::Kind::FlushPoints(it)) => return Ok(Some(it)),
                Err(why) if why.contains(UNKNOWN_CALL) => {}
                other => result = Err(Error::Cluster(super::failure(other))),
            }
        }
        result
    }
}
