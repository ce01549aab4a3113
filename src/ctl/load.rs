//! `rangekv ctl hot-keys` and `rangekv ctl timeline`, as tables for people.

use super::table::{bytes, duration, table};
use rangekv_backup::time_text;
use rangekv_node::operator::history::{Period, Timeline};
use rangekv_node::operator::hot_keys::{HotKeys, KeyInfo};

/// `largest`: those were asked for.
pub fn hot_keys(keys: &HotKeys, largest: bool) -> String {
    let row = |it: &KeyInfo| {
        let unnamed = if keys.has_names { "-" } else { "(hidden)" };
        let key = it.key.clone().unwrap_or_else(|| unnamed.into());
        let range = it.range.map_or("?".into(), |it| it.to_string());
        let size = it.size_bytes.map_or("-".into(), bytes);
        [
            key,
            it.place.clone(),
            range,
            it.reads.to_string(),
            it.writes.to_string(),
            bytes(it.bytes),
            duration(it.waited_us / 1_000),
            size,
        ]
    };
    let list = |title: &str, keys: &[KeyInfo]| match keys {
        [] => format!("{title}: none"),
        _ => format!(
            "{title}:\n{}",
            table(
                ["KEY", "IN", "RANGE", "READS", "WRITES", "TRAFFIC", "WAITED", "SIZE"],
                &[2, 3, 4, 5, 6, 7],
                keys.iter().map(row)
            )
        ),
    };
    let mut parts = vec![
        list(
            "used most in the last minute, by one request in 256",
            &keys.hottest,
        ),
        list("waited for in the last minute", &keys.waited_for),
    ];
    if largest {
        let so_far = if keys.done { "" } else { " so far" };
        parts.push(list(&format!("largest{so_far}"), &keys.largest));
    }
    if !keys.missing.is_empty() {
        let missing = keys.missing.join(", ");
        parts.push(format!("without the keys of {missing}: no answer"));
    }
    parts.extend((!keys.has_names).then(|| "The names of keys need the role operator.".into()));
    parts.join("\n\n")
}

pub fn timeline(timeline: &Timeline) -> String {
    let row = |it: &Period| {
        let rate = |count: u64| format!("{:.1}", count as f64 * 1_000.0 / it.length_ms as f64);
        let latency =
            |us: Option<u64>| us.map_or("-".into(), |us| format!("{} ms", us as f64 / 1_000.0));
        let bands = it.heat.iter();
        let hottest = bands.max_by_key(|(_, [reads, writes, ..])| reads + writes);
        let hottest = hottest.and_then(|(band, _)| timeline.bands.get(band));
        let events = it
            .events
            .iter()
            .map(|(what, ranges)| format!("{what:?} {ranges:?}").to_lowercase());
        [
            time_text(it.start_ms),
            rate(it.requests),
            rate(it.errors),
            latency(it.p50_us),
            latency(it.p99_us),
            hottest.cloned().unwrap_or_default(),
            Vec::from_iter(events).join(", "),
        ]
    };
    let header = [
        "FROM",
        "REQUESTS/S",
        "ERRORS/S",
        "P50",
        "P99",
        "BUSIEST KEYS",
        "EVENTS {RANGES}",
    ];
    table(header, &[1, 2, 3, 4], timeline.periods.iter().map(row))
}
