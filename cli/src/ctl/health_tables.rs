//! The history of health and the resources of stores, as text for people.

use super::table::{bytes, duration, table};
use rangekv_backup::time_text;
use rangekv_node::admin::wire::StoreInfo;
use rangekv_node::health::history::HealthEvent;

/// `rangekv ctl history`.
pub fn history(events: &[HealthEvent]) -> String {
    if events.is_empty() {
        return "no check has failed, and no node was restarted".into();
    }
    let row = |it: &HealthEvent| {
        [
            seconds(it.began_ms),
            if it.is_ongoing {
                "ongoing".into()
            } else {
                seconds(it.until_ms)
            },
            length(it),
            it.severity.name().into(),
            it.check.clone(),
            Vec::from_iter(it.nodes.iter().cloned()).join(","),
            it.facts.clone(),
        ]
    };
    let header = [
        "BEGAN", "ENDED", "LASTED", "SEVERITY", "CHECK", "NODES", "FACTS",
    ];
    table(header, &[2], events.iter().map(row))
}

/// The lines of `rangekv ctl status` about an incident that is over.
pub fn incident(it: &HealthEvent) -> String {
    let (time, length) = (seconds(it.began_ms), length(it));
    let length = if length == "-" {
        String::new()
    } else {
        format!(" ({length})")
    };
    format!(
        "last incident     {} at {time}{length}: {}\n                  `rangekv ctl history` has all events\n",
        it.check, it.facts
    )
}

/// A table of what the stores run and use.
pub fn resources<'a>(stores: impl Iterator<Item = &'a StoreInfo>) -> String {
    let row = |store: &StoreInfo| {
        let Some(it) = &store.resources else {
            return [&store.name[..], "-", "-", "-", "-", "-", "-", "-"].map(String::from);
        };
        [
            store.name.clone(),
            it.version.clone(),
            format!("{} %", it.cpu_percent),
            it.memory_used_bytes.map_or("-".into(), bytes),
            it.memory_limit_bytes.map_or("-".into(), bytes),
            it.connections.to_string(),
            it.sync_us
                .map_or("-".into(), |us| format!("{:.2} ms", us as f64 / 1e3)),
            hit_rate(it.cache_hits, it.cache_misses),
        ]
    };
    let header = [
        "NODE",
        "VERSION",
        "CPU",
        "MEMORY",
        "LIMIT",
        "CLIENTS",
        "SYNC",
        "CACHE HITS",
    ];
    table(header, &[2, 3, 4, 5, 6, 7], stores.map(row))
}

/// Such as `99.5 %`, or `-` without lookups.
pub fn hit_rate(hits: u64, misses: u64) -> String {
    match hits + misses {
        0 => "-".into(),
        all => format!("{:.1} %", hits as f64 * 100.0 / all as f64),
    }
}

fn seconds(ms: u64) -> String {
    time_text(ms / 1_000 * 1_000).replace(".000", "")
}

fn length(it: &HealthEvent) -> String {
    match (it.times, duration(it.until_ms - it.began_ms)) {
        (2.., span) => format!("{} times in {span}", it.times),
        (_, span) if it.is_upper_bound => format!("at most {span}"),
        _ if it.until_ms == it.began_ms => "-".into(),
        (_, span) => span,
    }
}
