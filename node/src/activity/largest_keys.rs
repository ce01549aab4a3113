//! Finds the largest keys and items that this store leads, by reading them all. That happens only when somebody asks.

use crate::Node;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::value::{ValueKind, ValueRecord};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// So many are kept.
const KEPT: usize = 50;

/// A page ends after so many bytes. Each record counts [`RECORD_BYTES`] more than it has.
const PAGE_BYTES: u64 = 1 << 20;
const RECORD_BYTES: u64 = 200;

/// After its first second, a scan rests so many times as long as it works.
const UNTHROTTLED: Duration = Duration::from_secs(1);
const REST_FACTOR: u32 = 9;

/// A result serves for as long as its scan has taken, and for this long more.
const FRESH: Duration = Duration::from_secs(3);

/// The state of the search.
#[derive(Default)]
pub struct LargestKeyScanner {
    state: Mutex<KeyScanState>,
    scan_ended: Notify,
}

#[derive(Default)]
struct KeyScanState {
    /// Lock keys with their bytes, the largest first.
    found: Vec<(Bytes, u64)>,
    is_scanning: bool,
    fresh_until: Option<Duration>,
}

/// What is found `within` this time, and whether that is all.
pub async fn find(node: &Arc<Node>, within: Duration) -> (Vec<(Bytes, u64)>, bool) {
    let ended = node.activity.largest.scan_ended.notified();
    if begin_scan(node) {
        node.world.timeout(within, ended).await;
    }
    let state = node.activity.largest.state.lock();
    (state.found.clone(), !state.is_scanning)
}

/// Begins a scan unless one runs or has just ended. Returns whether one runs.
fn begin_scan(node: &Arc<Node>) -> bool {
    let mut state = node.activity.largest.state.lock();
    let has_passed = |until| node.world.uptime() > until;
    if !state.is_scanning && state.fresh_until.is_none_or(has_passed) {
        *state = KeyScanState {
            is_scanning: true,
            ..KeyScanState::default()
        };
        node.world.spawn(scan(node.clone()));
    }
    state.is_scanning
}

/// The lock key that is being read.
#[derive(Default)]
struct LockKeySize {
    key: Vec<u8>,
    bytes: u64,
    /// It is no garbage, and has not expired.
    exists: bool,
    /// Further records are garbage of an earlier value.
    is_one_record: bool,
}

impl LargestKeyScanner {
    fn offer(&self, current: &LockKeySize) {
        let found = &mut self.state.lock().found;
        let at = found.partition_point(|it| it.1 >= current.bytes);
        if current.exists && at < KEPT {
            found.insert(at, (Bytes::copy_from_slice(&current.key), current.bytes));
            found.truncate(KEPT);
        }
    }
}

/// Reads a page of `[start, end)`. Returns where the next one begins.
fn read(node: &Node, current: &mut LockKeySize, start: &[u8], end: &[u8]) -> Option<Bytes> {
    let (now_ms, mut read_bytes, mut next) = (node.time_ms(), 0, None);
    node.engine.scan(start, end, &mut |key, record| {
        if read_bytes >= PAGE_BYTES {
            next = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        let prefix = keys::user_key_prefix(key);
        let bytes = (key.len() + record.len()) as u64;
        if prefix != Some(&current.key[..]) {
            node.activity.largest.offer(current);
            current.exists = prefix.map_or(super::history::band_of(key).is_some(), |it| {
                it == key && !ValueRecord::parse(record).is_expired(now_ms)
            });
            let own = prefix
                .filter(|it| *it == key)
                .map(|_| ValueRecord::parse(record));
            current.is_one_record =
                own.is_some_and(|it| it.kind == ValueKind::String || it.is_packed());
            current.bytes = if current.is_one_record { bytes } else { 0 };
            prefix.unwrap_or(key).clone_into(&mut current.key);
        }
        current.bytes += if current.is_one_record { 0 } else { bytes };
        read_bytes += bytes + RECORD_BYTES;
        ControlFlow::Continue(())
    });
    next
}

async fn scan(node: Arc<Node>) {
    let (began, mut current) = (node.world.uptime(), LockKeySize::default());
    for (range, _) in node.led_data() {
        let (start, end) = rangekv_store::meta::spans(&range).data;
        let mut next = Some(start);
        while let Some(start) = next {
            let (page_began, reader, end) = (node.world.uptime(), node.clone(), end.clone());
            let page = move || (read(&reader, &mut current, &start, &end), current);
            (next, current) = node.world.blocking(page).await.unwrap_or_default();
            if node.world.since(began) > UNTHROTTLED {
                node.world
                    .sleep(REST_FACTOR * node.world.since(page_began))
                    .await;
            }
        }
    }
    node.activity.largest.offer(&current);
    let mut state = node.activity.largest.state.lock();
    state.is_scanning = false;
    state.fresh_until = Some(node.world.uptime() + node.world.since(began) + FRESH);
    node.activity.largest.scan_ended.notify_waiters();
}
