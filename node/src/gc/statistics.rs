//! The reads that keep the store's [statistics](rangekv_store::engine::statistics) exact, and the debts of its state engine.

use super::blocking;
use crate::Node;
use crate::flow_control::kinds::{COMPACTION, DEFERRED_READS, RECOUNT};
use crate::flow_control::{DebtReading, Tenant};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// The pause of a task that has found nothing to do.
const IDLE: Duration = Duration::from_secs(1);
/// The pause of a task that has done all that there was.
const BUSY: Duration = Duration::from_millis(20);

/// So many threads read the old records of deferred keys while these pile up, each so many at a time.
const READERS: usize = 8;
const READ_KEYS: usize = 512;
/// At about three times as many deferred keys, the statistics give up exact counts.
const DEFERRED_KEYS_MAX: u64 = 12_000;

/// What one step of a recount reads.
const RECOUNT_BYTES: usize = 1 << 20;

/// From 16 files on, compactions run at full speed. At 32, RocksDB stalls the worker, and with it all reads.
const UNCOMPACTED_FILES_MAX: u64 = 20;

pub(super) async fn read_deferred(node: &Arc<Node>) {
    let mut readers = 1;
    loop {
        let reads = (0..readers).map(|_| {
            blocking(node, |it| {
                (
                    it.statistics.read_deferred(READ_KEYS),
                    it.statistics.deferred_keys(),
                )
            })
        });
        let reads = Vec::from_iter(join_all(reads).await.into_iter().flatten());
        let keys: usize = reads.iter().map(|it| it.0).sum();
        let left = reads.iter().map(|it| it.1).min().unwrap_or(0);
        let reading = DebtReading {
            paid: Some(keys as u64),
            ..DebtReading::of_size(left as u64, DEFERRED_KEYS_MAX)
        };
        node.report_debt(&DEFERRED_READS, Tenant::All, reading);
        if keys == readers * READ_KEYS {
            readers = READERS.min(readers + 1);
        } else {
            readers = 1;
            node.world
                .sleep(if keys == 0 { IDLE / 4 } else { BUSY })
                .await;
        }
    }
}

/// Takes at most a third of a thread's time.
pub(super) async fn recount(node: &Arc<Node>) {
    loop {
        let began = node.world.uptime();
        let step = blocking(node, |node| {
            let files =
                DebtReading::of_size(node.engine.uncompacted_files(), UNCOMPACTED_FILES_MAX);
            node.report_debt(&COMPACTION, Tenant::All, files);
            node.statistics.recount(RECOUNT_BYTES)
        });
        let pause = match step.await {
            Some(Ok(true)) => 2 * node.world.since(began),
            Some(Ok(false)) | None => IDLE,
            Some(Err(error)) => {
                tracing::warn!(error, "the records can't be counted");
                IDLE
            }
        };
        let buckets = DebtReading {
            balance: 0,
            ..DebtReading::of_size(node.statistics.recount_backlog(), 1)
        };
        node.report_debt(&RECOUNT, Tenant::All, buckets);
        node.world.sleep(pause.min(IDLE)).await;
    }
}
