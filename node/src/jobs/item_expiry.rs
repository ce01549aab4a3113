//! Removes the expired items of a DynamoDB table, and reports them as a [debt](crate::flow_control).
//!
//! No index names these items, so a *pass* scans the whole table. As in Redis's active expiry, the share of expired items among the scanned
//! ones says how far the work is behind. So a large table in which little expires has no debt, however long a pass takes.

use super::table_jobs::each_span;
use crate::admin::tenants::TenantReport;
use crate::flow_control::kinds::ITEM_EXPIRY;
use crate::flow_control::{DebtReading, Tenant};
use crate::tables::DynamoBackend;
use futures::{FutureExt, select_biased};
use parking_lot::Mutex;
use rangekv_model_dynamo::keys;
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::{RangeIterator, each_range};
use rangekv_router_dynamo::backend::Backend;
use rangekv_router_dynamo::error::DynamoError;
use rangekv_router_dynamo::table_maintenance::{self, ItemCounts};
use std::convert::Infallible;
use std::time::Duration;

/// Between two passes over a table in which little expires.
pub(super) const EXPIRE_EVERY: Duration = Duration::from_secs(10);
/// Items that one step looks at, and one of urgent work. A step waits in the same queues as clients, so its size decides its share.
const STEP_ITEMS: u32 = 500;
const URGENT_STEP_ITEMS: u32 = 1_500;
/// A table is scanned in at least so many segments, so that even one range has several steps under way.
const SEGMENTS: u32 = 4;
/// The bound of the debt is a quarter of the living items, and at least this.
const BOUND_MIN: u64 = 50_000;
/// Beyond this share of its bound, the work is urgent.
const URGENT_PRESSURE: f64 = 0.5;
/// The next pass begins when the debt is expected to have this share of its bound.
const PASS_PRESSURE: f64 = 0.4;
/// A pass that has scanned so many items is a better sample than the pass before.
const SAMPLE_MIN: u64 = 4_000;
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The counts of the passes over one table.
#[derive(Default)]
struct ExpiryProgress {
    previous: ItemCounts,
    current: ItemCounts,
    /// Items, in all passes.
    removed: u64,
}

impl ExpiryProgress {
    /// The expired items that a pass finds, and their bound.
    fn debt(&self) -> DebtReading {
        let items = self.previous.scanned.max(self.current.scanned);
        let sample = match self.current.scanned {
            SAMPLE_MIN.. => self.current,
            _ => self.previous,
        };
        let expired = (items as f64 * sample.done as f64 / sample.scanned.max(1) as f64) as u64;
        DebtReading::of_size(expired, BOUND_MIN.max(items.saturating_sub(expired) / 4))
    }

    /// The first pass does not know the table's size, and so underrates the debt. It goes by the share of expired items.
    fn is_urgent(&self) -> bool {
        let ItemCounts { scanned, done } = self.current;
        let is_much = done >= SAMPLE_MIN && done > (scanned - done) / 8;
        is_much || self.debt().pressure() > URGENT_PRESSURE
    }
}

/// Makes passes over the table for as long as the job's usual pause would be too long. Returns the number of removed items.
pub(super) async fn run(ranges: &DynamoBackend, table: &TableRecord) -> Result<u64, DynamoError> {
    let progress = Mutex::default();
    select_biased! {
        result = make_passes(ranges, table, &progress).fuse() => result,
        never = report(ranges, table, &progress).fuse() => match never {},
    }
}

async fn make_passes(
    ranges: &DynamoBackend,
    table: &TableRecord,
    progress: &Mutex<ExpiryProgress>,
) -> Result<u64, DynamoError> {
    let (world, mut last_ended) = (&ranges.node.world, None);
    loop {
        let began = world.uptime();
        let segments = (0..SEGMENTS).map(|n| each_range(keys::segment(table.id, n, SEGMENTS)));
        let spans = segments.flat_map(|it| it.split(ranges.client()));
        let scans = Vec::from_iter(spans.map(|span| scan(ranges, table, span, progress)));
        let removed = each_span(scans).await;
        let (pressure, all_removed) = {
            let mut progress = progress.lock();
            progress.previous = std::mem::take(&mut progress.current);
            (progress.debt().pressure(), progress.removed)
        };
        let took = world.since(began);
        let usual = EXPIRE_EVERY.max(took);
        // The time in which the items of this pass have expired.
        let interval = last_ended.map_or(usual, |it| world.since(it));
        last_ended = Some(world.uptime());
        let period = interval.as_secs_f64() * PASS_PRESSURE / pressure;
        if pressure == 0.0 || period >= usual.as_secs_f64() {
            return removed.map(|_| all_removed);
        }
        if let Err(error) = removed {
            tracing::warn!(
                table = table.name,
                error = error.message,
                "some expired items are not removed yet"
            );
        }
        world
            .sleep(Duration::from_secs_f64(period).saturating_sub(took))
            .await;
        // attempts-read-anew
        let current = ranges.table(&table.name).await?;
        if current.is_none_or(|it| it.id != table.id || it.ttl_attribute != table.ttl_attribute) {
            return Ok(all_removed);
        }
    }
}

/// Removes the expired items of one span. Its steps take turns with those of all other spans and tables.
async fn scan(
    ranges: &DynamoBackend,
    table: &TableRecord,
    mut span: RangeIterator,
    progress: &Mutex<ExpiryProgress>,
) -> Result<u64, DynamoError> {
    let (node, mut removed) = (&ranges.node, 0);
    while !span.is_done() {
        let is_urgent = progress.lock().is_urgent();
        let items = if is_urgent {
            URGENT_STEP_ITEMS
        } else {
            STEP_ITEMS
        };
        let step = table_maintenance::expire(ranges, table, &mut span, items);
        let counts = node.gc_turns.take(&*node.world, is_urgent, step).await?;
        removed += counts.done;
        let mut progress = progress.lock();
        progress.current.scanned += counts.scanned;
        progress.current.done += counts.done;
        progress.removed += counts.done;
    }
    Ok(removed)
}

/// The debt's balance follows the number of the table's items, so that a write counts when it is made. The stores are asked for that
/// only while urgent work gets on. At other times no write counts, and so a delay falls.
async fn report(
    ranges: &DynamoBackend,
    table: &TableRecord,
    progress: &Mutex<ExpiryProgress>,
) -> Infallible {
    // Only changes of the balance count, so it begins far from 0.
    let (node, mut balance) = (&ranges.node, 1_u64 << 48);
    let (mut reported, mut last_items) = (0, None);
    loop {
        node.world.sleep(REPORT_EVERY).await;
        let is_paying = {
            let progress = progress.lock();
            progress.is_urgent() && progress.removed > reported
        };
        let items = if is_paying {
            count_items(ranges, table).await
        } else {
            None
        };
        let progress = progress.lock();
        let paid = progress.removed - std::mem::replace(&mut reported, progress.removed);
        balance = match std::mem::replace(&mut last_items, items.clone()).zip(items) {
            Some((before, now)) if before.1 == now.1 => balance + now.0 - before.0,
            _ => balance - paid,
        };
        let reading = DebtReading {
            balance,
            paid: Some(paid),
            ..progress.debt()
        };
        node.report_debt(&ITEM_EXPIRY, Tenant::Table(table.name.clone()), reading);
    }
}

/// The items by the statistics of the stores that answer, and the names of the others. Only counts with the same names can be compared.
async fn count_items(ranges: &DynamoBackend, table: &TableRecord) -> Option<(u64, Vec<String>)> {
    let all = TenantReport::of_cluster(&ranges.node, false).await;
    Some((all.tables.get(&table.id)?.keys, all.missing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_debt_follows_the_share_of_expired_items_in_the_latest_sample() {
        let debt = |previous, current| {
            let counts = |(scanned, done)| ItemCounts { scanned, done };
            let progress = ExpiryProgress {
                previous: counts(previous),
                current: counts(current),
                removed: 0,
            };
            (progress.debt().size, progress.debt().bound)
        };
        assert_eq!(debt((0, 0), (0, 0)), (0, BOUND_MIN));
        assert_eq!(debt((0, 0), (80_000, 80_000)), (80_000, BOUND_MIN));
        let half_expired = (1_000_000, 500_000);
        assert_eq!(debt(half_expired, (500, 0)), (500_000, 125_000));
        assert_eq!(debt(half_expired, (5_000, 0)), (0, 250_000));
        assert_eq!(debt(half_expired, (5_000, 1_000)), (200_000, 200_000));
    }
}
