//! Has a range's leader remove the garbage of some keys: record by record, or by a range deletion if a value has left much.

use super::blocking;
use crate::Node;
use bytes::Bytes;
use rangekv_model::eval::continue_if;
use rangekv_model_redis::internal::gc::{GcPageResult, clear_version_command, command_for};
use rangekv_model_redis::layout::keys;
use rangekv_proto::{ClusterVersion, EvaluatorId, RangeDescriptor};
use std::sync::Arc;

/// Records of one command: about a millisecond of the worker. More would travel in chunks.
pub(super) const PAGE_RECORDS: usize = 768;

/// A value's elements go by a range deletion if they have so many records, each of which counts once more for each KiB. A range deletion
/// stops its range for a round trip, and costs each replica a flush and a recount of the slot.
const CLEAR_WEIGHT_MIN: usize = 32 << 10;

/// A range deletion that was not possible is tried again after so many pages.
const CLEAR_EVERY_PAGES: usize = 32;

/// After so many pages of one value, such as a long list that was trimmed, the other keys have their turn.
const PAGES_MAX: usize = 64;

/// Removes garbage of these keys of one range, which are in order, and tells `on_removed` the number of records of each step. It stops
/// early if the range has changed: the next pass finds the rest. Returns whether it has left garbage of a key that has very much.
pub(crate) async fn collect_garbage(
    node: &Arc<Node>,
    led: (&RangeDescriptor, u64),
    mut owners: &[Bytes],
    is_urgent: bool,
    on_removed: &mut (dyn FnMut(u64) + Send),
) -> bool {
    // The pages that have ended among the elements of the same value.
    let (mut start, mut pages) = (Bytes::new(), 0);
    let mut has_left_some = false;
    while node.engine.damage().is_none() {
        owners = &owners[owners.partition_point(|it| keys::after_user_key(it) <= start)..];
        if owners.is_empty() {
            break;
        }
        let step = remove_page(node, led, owners, &start, pages % CLEAR_EVERY_PAGES == 0);
        let Some(page) = node.gc_turns.take(&*node.world, is_urgent, step).await else {
            break;
        };
        on_removed(page.removed);
        if page.next.is_empty() {
            break;
        }
        let is_same_value = keys::after_version(&page.next) == keys::after_version(&start);
        (start, pages) = (page.next, if is_same_value { pages + 1 } else { 0 });
        let is_much = pages >= PAGES_MAX && page.removed > 0;
        if let Some(owner) = keys::user_key_prefix(&start).filter(|_| is_much) {
            (start, pages, has_left_some) = (keys::after_user_key(owner), 0, true);
        }
    }
    has_left_some
}

async fn remove_page(
    node: &Arc<Node>,
    (range, term): (&RangeDescriptor, u64),
    owners: &[Bytes],
    start: &Bytes,
    may_clear: bool,
) -> Option<GcPageResult> {
    let mut command = command_for(node.layout(), owners, start, PAGE_RECORDS as u32);
    if start > &owners[0] {
        let (id, version, read, from) = (
            range.id,
            range.epoch.version,
            command.clone(),
            start.clone(),
        );
        // The elements of a large value may be on disk only. These reads bring them into the cache for the worker.
        let is_large = blocking(node, move |node| {
            if may_clear && node.shared.cluster_version() >= ClusterVersion::CLEARED_GARBAGE {
                return is_worth_clearing(node, &from);
            }
            node.stores
                .read_local(id, version, EvaluatorId::REDIS, &read);
            false
        });
        if is_large.await? {
            command = clear_version_command(node.layout(), start);
        }
    }
    let reply = node.write_redis(range, term, command).await?;
    let page = GcPageResult::parse(&reply);
    if page.is_none() {
        tracing::warn!(range = range.id.0, ?reply, "garbage can't be removed");
    }
    page
}

/// Whether much of the version of the element record `start` lies behind it. Blocks.
fn is_worth_clearing(node: &Node, start: &[u8]) -> bool {
    let mut weight = 0;
    if let Some(end) = keys::after_version(start) {
        node.engine.snapshot().scan(start, &end, &mut |_, record| {
            weight += 1 + (record.len() >> 10);
            continue_if(weight < CLEAR_WEIGHT_MIN)
        });
    }
    weight >= CLEAR_WEIGHT_MIN
}
