//! Counts the items and bytes of tables by scanning them in the background.
//!
//! DescribeTable answers with the result of the last scan; Amazon's counts are some hours old as well. It
//! begins another scan if the last one has ended long enough ago ([`rest`]). So a client that polls a large table keeps no
//! node busy.

use super::DynamoBackend;
use parking_lot::Mutex;
use rangekv_model_dynamo::command::{OperationExpressions, ScanPageRequest};
use rangekv_model_dynamo::keys;
use rangekv_proto::internal::TableRecord;
use rangekv_router::client::each_range;
use rangekv_router_dynamo::backend::{Backend, next_page};
use rangekv_router_dynamo::error::DynamoError;
use rangekv_router_dynamo::table;
use std::collections::BTreeMap;
use std::time::Duration;

/// Between two scans over a small table.
const REST_MIN: Duration = Duration::from_secs(30);
/// Between two scans over the largest table.
const REST_MAX: Duration = Duration::from_secs(6 * 3600);
/// Bytes that one step of a scan looks at.
const STEP_BYTES: u32 = 1 << 20;

#[derive(Clone, Copy, Default)]
struct TableItemCount {
    items: u64,
    bytes: u64,
    is_scanning: bool,
    /// No scan begins before this time.
    due: Option<Duration>,
}

impl TableItemCount {
    /// Whether a scan begins now.
    fn begin(&mut self, now: Duration) -> bool {
        let begins = !self.is_scanning && self.due.is_none_or(|due| now >= due);
        self.is_scanning |= begins;
        begins
    }

    /// `found` has items and bytes, unless the scan has failed.
    fn end(&mut self, began: Duration, now: Duration, found: Option<(u64, u64)>) {
        (self.items, self.bytes) = found.unwrap_or((self.items, self.bytes));
        self.is_scanning = false;
        self.due = Some(now + rest(now - began));
    }
}

/// The pause after a scan that `took` so long.
fn rest(took: Duration) -> Duration {
    (took * 100).clamp(REST_MIN, REST_MAX)
}

/// The last counts, by table id.
#[derive(Default)]
pub struct TableItemCounts(Mutex<BTreeMap<u32, TableItemCount>>);

impl TableItemCounts {
    /// Items and bytes under the id of `table` or of an index, as last counted; (0, 0) before it was counted at all.
    pub fn of(&self, ranges: &DynamoBackend, table: &TableRecord, id: u32) -> (u64, u64) {
        let mut counts = self.0.lock();
        let count = counts.entry(id).or_default();
        let known = (count.items, count.bytes);
        let began = ranges.node.world.uptime();
        if !table.deleting && count.begin(began) {
            let (ranges, table) = (ranges.clone(), table.clone());
            ranges.node.world.clone().spawn(async move {
                let found = scan(&ranges, &table, id).await.inspect_err(|error| {
                    tracing::debug!(table = table.name, ?error, "the items were not counted");
                });
                let mut counts = ranges.counts.0.lock();
                let count = counts.entry(id).or_default();
                count.end(began, ranges.node.world.uptime(), found.ok());
            });
        }
        known
    }
}

async fn scan(
    ranges: &DynamoBackend,
    record: &TableRecord,
    id: u32,
) -> Result<(u64, u64), DynamoError> {
    let page = ScanPageRequest {
        table: table::model(record)?,
        start: keys::table_start(id),
        end: keys::table_end(id),
        reverse: false,
        items_max: u32::MAX,
        bytes_max: STEP_BYTES,
        expressions: OperationExpressions::default(),
        count_only: true,
    };
    let (mut items, mut bytes) = (0, 0);
    let mut each = each_range(page.start.clone()..page.end.clone());
    while let Some(found) = next_page(ranges, &mut each, &page).await? {
        items += u64::from(found.count);
        bytes += u64::from(found.bytes);
        ranges.pause().await;
    }
    Ok((items, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_do_not_overlap_and_a_slow_one_is_followed_by_a_long_rest() {
        let began = Duration::ZERO;
        let at = |seconds| began + Duration::from_secs(seconds);
        let mut count = TableItemCount::default();
        assert!(count.begin(began) && !count.begin(at(59)));
        count.end(began, at(60), Some((7, 70)));
        assert!(!count.begin(at(6_059)) && count.begin(at(6_060)));
        count.end(at(6_060), at(6_060), None);
        assert_eq!((count.items, count.bytes), (7, 70));
        assert!(!count.begin(at(6_089)) && count.begin(at(6_090)));
    }
}
