//! Tells all stores which Redis databases have search indexes, so that a cluster without any sends no request to find that out.
//!
//! The cluster [metadata](crate::metadata) has an empty record for each such database. The store that leads the range with a database's
//! definitions compares the two. So the records also follow flushes and restores. They are hints: no answer depends on them.

use crate::Node;
use crate::admin::ClusterAdmin;
use bytes::Bytes;
use rangekv_model_redis::layout::keys::{self, Database};
use std::sync::Arc;

fn record_name(db: Database) -> String {
    format!("search/{}", db.number)
}

/// The databases with indexes, by this node's copy of the metadata.
pub fn indexed_databases(node: &Node) -> Vec<Database> {
    let metadata = node.metadata.latest();
    let is_indexed = |db: &Database| metadata.records.contains_key(&record_name(*db));
    node.layout().databases().filter(is_indexed).collect()
}

/// Corrects the records of the databases whose definitions this store leads. It sends nothing while they are right.
///
/// # Errors
/// If the metadata can't be changed now. The next call tries again.
pub async fn announce(node: &Arc<Node>) -> anyhow::Result<()> {
    let this = node.clone();
    for (db, is_indexed) in node.world.blocking(move || corrections(&this)).await? {
        let cluster = ClusterAdmin::of(node);
        let changed = cluster.change_metadata(|records| {
            records.remove(&record_name(db));
            records.extend(is_indexed.then(|| (record_name(db), Bytes::new())));
            Ok(())
        });
        changed.await?;
    }
    Ok(())
}

/// The databases whose records are wrong, and whether they have indexes. May wait for the disk.
fn corrections(node: &Node) -> Vec<(Database, bool)> {
    let (led, announced) = (node.led_data(), indexed_databases(node));
    let correction = |db: Database| {
        let key = keys::indexes(db);
        let is_led = led.iter().any(|(range, _)| range.contains(&key));
        let is_indexed = is_led.then(|| node.engine.get(&key).is_some())?;
        (is_indexed != announced.contains(&db)).then_some((db, is_indexed))
    };
    node.layout().databases().filter_map(correction).collect()
}
