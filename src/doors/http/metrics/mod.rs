//! `/metrics`: all metrics of this store, as text for Prometheus and as JSON for people.
//!
//! A scrape collects [`Family`]s from the places that count; nothing is stored here. Every family
//! has a help text and a unit. Labels come from fixed lists, or have at most one value per store.
//! No family has a series per range or per key, so the number of series does not grow with the
//! data. docs/METRICS.md is generated from the same families.

mod backups;
mod doors;
mod eviction;
mod imports;
mod json;
mod placement;
mod process;
mod pubsub;
mod search;
mod store;
mod text;
mod transactions;

#[cfg(test)]
mod tests;

pub use json::json;
pub use text::{text, CONTENT_TYPE};

use super::site::Site;
use rangekv_node::operator::backups::{backup_info, restore_infos};
use rangekv_store::metrics::{Family, MetricKind, Unit, Value};
use std::sync::Arc;
use tokio::task::JoinError;

/// Collects all metrics, sorted by name. While the store has no place in a cluster, the metrics
/// that depend on it are missing.
pub async fn gather(site: &Arc<Site>) -> Result<Vec<Family>, JoinError> {
    let placement = match site.running() {
        Some(node) => placement::look(node).await,
        None => None,
    };
    let site = site.clone();
    // The engine's metrics and those from /proc need blocking reads.
    let read = tokio::task::spawn_blocking(move || {
        let mut families = process::families(site.uptime());
        families.extend(doors::families(&site));
        if let Some(node) = site.running() {
            families.extend(store::families(node));
            let barriers = &node.barriers.lengths;
            families.extend(backups::of(backup_info(node).as_ref(), barriers));
            families.extend(eviction::of(&node.eviction));
            families.extend(imports::of(&restore_infos(node)));
            families.extend(pubsub::of(&node.hub.metrics()));
            families.push(search::of(&node.search));
            families.extend(transactions::of(&node.transactions.metrics));
            families.extend(transactions::of_ambiguous_results(
                &node.transactions.names.metrics,
            ));
        }
        families
    });
    let mut families = read.await?;
    families.extend(placement.unwrap_or_default());
    families.sort_by_key(|family| family.name);
    Ok(families)
}

/// Generates the content of docs/METRICS.md.
#[cfg(test)]
pub fn markdown(families: &[Family]) -> String {
    let mut text = String::from(
        "# Metrics\n\n\
         `GET /metrics` on a store's HTTP address answers in the OpenMetrics text format if the URL \
         has `?format=prometheus`, or if the `Accept` header asks for it, as Prometheus does. \
         Otherwise it answers in JSON. A test generates this page from the definitions in the code \
         (`UPDATE_GOLDEN=1 ./x test -p rangekv metrics_page`).\n\n\
         Counters begin at 0 with the process. No series is per range or per key, so their number \
         does not grow with the data. `store` labels are store ids.\n\n\
         | name | kind | labels | what it tells |\n|---|---|---|---|\n",
    );
    for family in families {
        let mut labels: Vec<&str> = family
            .samples
            .iter()
            .flat_map(|s| s.labels.iter().map(|(name, _)| *name))
            .collect();
        labels.sort_unstable();
        labels.dedup();
        let kind = format!("{:?}", family.kind).to_lowercase();
        let labels = labels.join(", ");
        let (name, help) = (&family.name, family.help.replace('|', "\\|"));
        text.push_str(&format!("| `{name}` | {kind} | {labels} | {help} |\n"));
    }
    text
}
