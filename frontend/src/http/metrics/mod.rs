//! `/metrics`: all metrics of this store, as text for Prometheus and as JSON for people.
//!
//! A scrape collects [`MetricFamily`]s from the places that count; nothing is stored here. Every family
//! has a help text and a unit. Labels come from fixed lists, or have at most one value per store or tenant.
//! No family has a series per range or per key, so the number of series does not grow with the
//! data. docs/reference/metrics.md is generated from the same families.

mod backups;
mod debts;
mod deprecated;
mod frontends;
mod health;
mod imports;
mod json;
mod network;
mod placement;
mod process;
mod pubsub;
mod search;
mod store;
mod tenants;
mod text;
mod transactions;

#[cfg(test)]
mod tests;

pub use json::json;
pub use text::{CONTENT_TYPE, text};

use super::routes::StatusServerState;
use rangekv_node::admin::backups::{backup_info, restore_infos};
use rangekv_node::admin::tenants::TenantReport;
use rangekv_store::metrics::{MetricFamily, MetricKind, MetricUnit, SampleValue};
use std::sync::Arc;
use tokio::task::JoinError;

/// Collects all metrics, sorted by name. While the store has no place in a cluster, the metrics
/// that depend on it are missing. Users are told apart only `with_names`. A renamed metric appears under its old name too.
pub async fn gather(
    site: &Arc<StatusServerState>,
    with_names: bool,
) -> Result<Vec<MetricFamily>, JoinError> {
    let (placement, health, load) = match site.running() {
        Some(node) => tokio::join!(
            placement::collect(node),
            health::collect(node),
            TenantReport::totals(node, with_names)
        ),
        None => (None, None, TenantReport::default()),
    };
    let site = site.clone();
    // The engine's metrics and those from /proc need blocking reads.
    let read = tokio::task::spawn_blocking(move || {
        let mut families = process::families(site.uptime());
        families.extend(frontends::families(&site));
        let certificate = site.access().certificate.read().clone();
        families.push(network::of_certificate(certificate.as_ref()));
        if let Some(node) = site.running() {
            families.extend(store::families(node));
            let barriers = &node.backups.barriers.lengths;
            families.extend(backups::of(backup_info(node).as_ref(), barriers));
            families.extend(debts::of(&node.largest_debts(debts::SERIES_MAX)));
            families.extend(imports::of(&restore_infos(node)));
            families.push(network::of(node.stores.transport.damaged_frames()));
            families.extend(pubsub::of(&node.hub.metrics()));
            families.extend(search::of(Some(&node.search.indexes)));
            families.extend(transactions::of(&node.transactions.metrics));
            let ambiguous = &node.transactions.names.metrics;
            families.extend(transactions::of_ambiguous_results(ambiguous));
        }
        families
    });
    let mut families = read.await?;
    families.extend(placement.unwrap_or_default());
    families.extend(health);
    families.extend(tenants::of(&load));
    families.extend(deprecated::aliases(&families));
    families.sort_by_key(|family| family.name);
    Ok(families)
}

/// A gauge without series.
fn gauge(name: &'static str, help: &'static str) -> MetricFamily {
    MetricFamily::new(name, MetricKind::Gauge, unit_of(name), help)
}

/// A counter without series.
fn counter(name: &'static str, help: &'static str) -> MetricFamily {
    MetricFamily::new(name, MetricKind::Counter, unit_of(name), help)
}

/// `family` with a series for each of these values of `label`.
fn labelled(
    mut family: MetricFamily,
    label: &'static str,
    series: impl IntoIterator<Item = (&'static str, u64)>,
) -> MetricFamily {
    for (value, number) in series {
        family.add([(label, value.into())], SampleValue::Whole(number));
    }
    family
}

/// By Prometheus's rules, a metric's name ends with its unit.
fn unit_of(name: &str) -> MetricUnit {
    match name.trim_end_matches("_total").rsplit('_').next() {
        Some("bytes") => MetricUnit::Bytes,
        Some("seconds") => MetricUnit::Seconds,
        _ => MetricUnit::Count,
    }
}
