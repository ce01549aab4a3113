//! Announces each restore point to all stores, and adds their [deletions](crate::deletions) to the archive.

use super::LogShipper;
use crate::deletions::{DELETIONS_MAX, add};
use crate::environment::CallFuture;
use crate::pb::{Deletion, answer, question};
use futures::future::select;
use futures::stream::{FuturesUnordered, StreamExt};
use rangekv_proto::StoreId;
use std::collections::BTreeMap;
use std::pin::pin;

#[derive(Default)]
pub(super) struct DeletionReports {
    /// Each call ends within its time limit.
    asked: FuturesUnordered<CallFuture<(StoreId, answer::Kind)>>,
    /// The last answer of each store.
    known: BTreeMap<StoreId, Vec<Deletion>>,
}

impl LogShipper {
    /// Follows a new point. Waits for a twentieth of a step at most: later answers count the next time.
    pub(super) async fn collect_deletions(&mut self) {
        let (writer, DeletionReports { asked, known }) = (&mut self.sink.writer, &mut self.reports);
        let point = writer.newest_point();
        for &store in &self.stores {
            let call = self.source.ask(store, question::Kind::Deletions(point));
            asked.push(Box::pin(async move { Ok((store, call.await?)) }));
        }
        let all = async {
            while let Some(answer) = asked.next().await {
                // A store that has failed is asked for its whole list again at the next point.
                if let Ok((store, answer::Kind::Deletions(found))) = answer {
                    let known = known.entry(store).or_default();
                    let changed = found.all.iter().filter(|it| !known.contains(it));
                    changed.for_each(|it| add(writer.deletions(), it.clone()));
                    *known = found.all;
                }
            }
        };
        let time_is_up = async { self.world.sleep(self.settings.point_every_us / 20).await };
        select(pin!(all), pin!(time_is_up)).await;
        // Somebody may look for a new one at once, unless deletions are routine.
        if (writer.index().deletions.len() + 1..DELETIONS_MAX).contains(&writer.deletions().len()) {
            self.due.store_us = 0;
        }
    }
}
