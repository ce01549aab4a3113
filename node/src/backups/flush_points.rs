//! Takes a consistent point just before a flush or the deletion of a table, and keeps it in range 1.
//!
//! The point is only a place in each range's log. So it needs neither the target nor the log shipper, which makes a restore point of it when
//! it reads these logs. A flush that gets no point goes on without one.

use super::storage::BackupEnvAdapter;
use super::{decode, read, replace};
use crate::Node;
use futures::channel::oneshot::channel;
use parking_lot::Mutex;
use prost::Message;
use rangekv_backup::log_shipper::flush_points;
use rangekv_proto::backup::{FlushPoint, FlushPoints};
use rangekv_router::retry::RouterError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const RECORD: &str = "flush-points";

/// A flush waits no longer for its point.
const TIME_MAX: Duration = Duration::from_secs(4);

/// The flushes of one database get a point this often, after a burst of so many.
const EVERY: Duration = Duration::from_secs(2);
const BURST: u32 = 5;

/// More than there are databases.
const NAMES_MAX: usize = 1_000;

/// The bounds of the record.
const POINTS_MAX: usize = 32;
const BYTES_MAX: usize = 1_000_000;

/// By name: the uptime until which its flushes have used up their rate.
#[derive(Default)]
pub(super) struct FlushRates(Mutex<BTreeMap<String, Duration>>);

impl FlushRates {
    fn admit(&self, name: &str, now: Duration) -> bool {
        let mut all = self.0.lock();
        all.retain(|_, until| now < *until);
        let has_room = all.len() < NAMES_MAX;
        let until = all.get(name).copied().or(has_room.then_some(now));
        let until = until
            .map(|it| it + EVERY)
            .filter(|it| *it <= now + BURST * EVERY);
        until.map(|it| all.insert(name.to_owned(), it)).is_some()
    }
}

/// Returns the id of a point that has all writes which were answered before this call; 0 = there is none. `name` says what will be deleted.
pub async fn take(node: &Arc<Node>, name: String) -> u64 {
    let storage = node.jobs.executions.storage.get().cloned();
    let has_backup = node.backups.status().continuous.is_some();
    let is_wanted = has_backup && node.backups.flush_rates.admit(&name, node.world.uptime());
    let Some(storage) = storage.filter(|_| is_wanted) else {
        return 0;
    };
    let (world, (sender, taken)) = (node.world.clone(), channel());
    let work = || async move {
        let (source, env) = (storage.connect(), BackupEnvAdapter(world));
        drop(sender.send(flush_points::take(&*source, &env, name).await));
    };
    let kept = async {
        node.world
            .spawn_thread("flush-point", Box::new(|| Box::pin(work())))?;
        anyhow::Ok(keep(node, taken.await??).await?)
    };
    let kept = node.world.timeout(TIME_MAX, kept).await;
    let kept = kept.unwrap_or_else(|| Err(anyhow::anyhow!("it takes more than {TIME_MAX:?}")));
    kept.inspect_err(|error| tracing::warn!(%error, "a flush gets no restore point of its own"))
        .unwrap_or(0)
}

async fn stored(node: &Node) -> Result<Option<FlushPoints>, RouterError> {
    read(node, RECORD)
        .await?
        .remove(RECORD)
        .map(decode)
        .transpose()
}

/// Adds a point to the record, and returns its id. The name with the most points loses its oldest, so routine flushes push out only their own.
async fn keep(node: &Node, point: FlushPoint) -> Result<u64, RouterError> {
    loop {
        let old = stored(node).await?;
        let mut new = old.clone().unwrap_or_default();
        new.count += 1;
        new.all.push(FlushPoint {
            number: new.count,
            ..point.clone()
        });
        while new.all.len() > POINTS_MAX || new.all.len() > 1 && new.encoded_len() > BYTES_MAX {
            let count = |at: &usize| {
                new.all
                    .iter()
                    .filter(|it| it.name == new.all[*at].name)
                    .count()
            };
            let at = (0..new.all.len()).rev().max_by_key(count);
            new.all.remove(at.expect("there are several"));
        }
        if replace(&node.client, RECORD, old.as_ref(), Some(&new)).await? {
            return Ok(point.id);
        }
    }
}

/// The points with higher numbers than `known`.
pub(super) async fn since(node: &Node, known: u64) -> Result<FlushPoints, RouterError> {
    let mut points = stored(node).await?.unwrap_or_default();
    points.all.retain(|it| it.number > known);
    Ok(points)
}
