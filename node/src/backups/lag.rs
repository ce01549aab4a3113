//! Reports the log that the continuous backup has yet to read as a [debt](crate::flow_control) of all writers.
//!
//! The replicas of this store are the sample: their log grows with the writes, and the log shipper's reads of their ranges pay.
//!
//! Invariant (failing-backup-delays-nobody): there is a debt only between a successful step and the next failure, once the log shipper
//! has a restore point, and while it reads entries. A target that hangs stops these reads.

use crate::Node;
use crate::flow_control::kinds::BACKUP;
use crate::flow_control::{DebtReading, Tenant};
use futures::TryFutureExt;
use rangekv_backup::environment::{CallFuture, SourceCluster};
use rangekv_proto::backup::{Description, answer, question};
use rangekv_proto::{RangeId, StoreId};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Half of the log that a store keeps however little data it has (`store/src/worker/log_truncation.rs`).
const BACKLOG_BYTES_MAX: u64 = 96 << 20;
/// A log shipper whose last consistent point is younger keeps up, however many bytes that are.
const LAG_MAX: Duration = Duration::from_secs(3);
/// A log shipper that has read no entry for so long waits for something else.
const STALLED_AFTER: Duration = Duration::from_secs(2);
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The bytes that this store has written to its log, at an uptime.
#[derive(Clone, Copy, Default)]
struct LogMark {
    bytes: u64,
    at: Duration,
}

impl LogMark {
    fn now(node: &Node) -> LogMark {
        LogMark {
            bytes: node.shared.metrics.log_bytes.get(),
            at: node.world.uptime(),
        }
    }
}

/// The position of the log shipper in this store's log.
#[derive(Default)]
struct ShippingProgress {
    /// The latest consistent point.
    barrier: LogMark,
    /// The consistent point of the last step; `None` = the backup does not work.
    shipped: Option<LogMark>,
    /// The bytes of entries that were read since then, and since the last reading.
    step_bytes: u64,
    paid_bytes: u64,
    /// The uptime of the last such read.
    read_at: Duration,
}

impl ShippingProgress {
    /// `None` = there is no debt that a delay would lessen.
    fn take_reading(&mut self, now: LogMark) -> Option<DebtReading> {
        let (paid, shipped) = (std::mem::take(&mut self.paid_bytes), self.shipped?);
        let size = (now.bytes - shipped.bytes).saturating_sub(self.step_bytes);
        let bound = match now.at > shipped.at + LAG_MAX {
            true if now.at > self.read_at + STALLED_AFTER => return None,
            true => BACKLOG_BYTES_MAX,
            false => BACKLOG_BYTES_MAX.max(size),
        };
        Some(DebtReading {
            paid: Some(paid),
            ..DebtReading::of_size(size, bound)
        })
    }
}

/// The cluster as the log shipper reads it. It measures how far the log shipper has got.
pub(super) struct MeteredSource {
    node: Arc<Node>,
    source: Rc<dyn SourceCluster>,
    progress: Rc<RefCell<ShippingProgress>>,
}

impl MeteredSource {
    pub fn new(node: Arc<Node>, source: Rc<dyn SourceCluster>) -> MeteredSource {
        MeteredSource {
            node,
            source,
            progress: Rc::default(),
        }
    }

    /// To be called after each step. `is_healthy`: it has succeeded, and the log shipper has made a restore point.
    pub fn end_step(&self, is_healthy: bool) {
        let progress = &mut *self.progress.borrow_mut();
        (progress.shipped, progress.step_bytes) = (is_healthy.then_some(progress.barrier), 0);
    }

    /// Reports the debt until the future is dropped.
    pub async fn report(&self) {
        loop {
            self.node.world.sleep(REPORT_EVERY).await;
            let now = LogMark::now(&self.node);
            if let Some(reading) = self.progress.borrow_mut().take_reading(now) {
                self.node.report_debt(&BACKUP, Tenant::All, reading);
            }
        }
    }
}

impl SourceCluster for MeteredSource {
    fn describe(&self) -> CallFuture<Description> {
        self.source.describe()
    }

    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind> {
        if matches!(question, question::Kind::Barrier(_)) {
            self.progress.borrow_mut().barrier = LogMark::now(&self.node);
        }
        let question::Kind::Entries(wanted) = &question else {
            return self.source.ask(store, question);
        };
        let (node, progress) = (self.node.clone(), self.progress.clone());
        let cells = wanted
            .log_spans
            .iter()
            .map(|it| node.shared.cell(RangeId(it.range)));
        let is_here = Vec::from_iter(cells.map(|it| it.is_some()));
        let count = move |answer: &answer::Kind| {
            let answer::Kind::Entries(found) = answer else {
                return;
            };
            let own = found.ranges.iter().zip(is_here).filter(|it| it.1);
            let entries = own.flat_map(|(range, _)| &range.entries);
            let bytes: u64 = entries.map(|it| it.payload.len() as u64).sum();
            let mut progress = progress.borrow_mut();
            progress.step_bytes += bytes;
            progress.paid_bytes += bytes;
            progress.read_at = node.world.uptime();
        };
        Box::pin(self.source.ask(store, question).inspect_ok(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_late_log_shipper_that_still_reads_is_beyond_its_bound() {
        let mark = |bounds, seconds| LogMark {
            bytes: bounds * BACKLOG_BYTES_MAX,
            at: Duration::from_secs(seconds),
        };
        let pressure = |shipped, read_seconds, now| {
            let mut progress = ShippingProgress {
                shipped,
                step_bytes: BACKLOG_BYTES_MAX,
                read_at: Duration::from_secs(read_seconds),
                ..ShippingProgress::default()
            };
            progress.take_reading(now).map(|it| it.pressure())
        };
        let shipped = Some(mark(1, 10));
        assert_eq!(pressure(shipped, 19, mark(4, 20)), Some(2.0));
        assert_eq!(pressure(shipped, 11, mark(4, 12)), Some(1.0), "in time");
        assert_eq!(pressure(shipped, 11, mark(4, 20)), None, "it hangs");
        assert_eq!(pressure(None, 19, mark(4, 20)), None, "it fails");
    }
}
