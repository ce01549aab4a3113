//! `rangekv ctl hot-keys`, `rangekv ctl clients`, `rangekv ctl database list` and `rangekv ctl timeline`, as tables for people.

use super::health_tables::hit_rate;
use super::table::{bytes, duration, table};
use rangekv_backup::time_text;
use rangekv_node::admin::clients::{ClientGroupStats, ClientLoadReport, SlowCommand};
use rangekv_node::admin::history::{LoadPeriod, LoadTimeline};
use rangekv_node::admin::hot_keys::{HotKeyStats, HotKeys};
use rangekv_node::admin::tenants::{TenantInfo, TenantReport};

/// Longer commands are cut off after so many characters. `--json` has all that `SLOWLOG` has.
const COMMAND_CHARS_MAX: usize = 100;

/// A table under its title.
fn titled<const N: usize>(
    title: &str,
    header: [&str; N],
    right_aligned: &[usize],
    rows: impl ExactSizeIterator<Item = [String; N]>,
) -> String {
    match rows.len() {
        0 => format!("{title}: none"),
        _ => format!("{title}:\n{}", table(header, right_aligned, rows)),
    }
}

/// Names the stores that have not answered, if there are any.
fn without(what: &str, missing: &[String]) -> Option<String> {
    let names = missing.join(", ");
    (!missing.is_empty()).then(|| format!("without the {what} of {names}: no answer"))
}

fn micros(us: u64) -> String {
    match us {
        1..1_000 => format!("{us} µs"),
        _ => duration(us / 1_000),
    }
}

/// `largest`: those were asked for.
pub fn hot_keys(keys: &HotKeys, largest: bool) -> String {
    let row = |it: &HotKeyStats| {
        let unnamed = if keys.has_names { "-" } else { "(hidden)" };
        let key = it.key.clone().unwrap_or_else(|| unnamed.into());
        let range = it.range.map_or("?".into(), |it| it.to_string());
        let size = it.size_bytes.map_or("-".into(), bytes);
        [
            key,
            it.place.clone(),
            range,
            it.load.reads.to_string(),
            it.load.writes.to_string(),
            micros(it.load.time_us),
            bytes(it.load.bytes),
            micros(it.load.waited_us),
            size,
        ]
    };
    let header = [
        "KEY", "IN", "RANGE", "READS", "WRITES", "TIME", "TRAFFIC", "WAITED", "SIZE",
    ];
    let list = |title: &str, keys: &[HotKeyStats]| {
        titled(title, header, &[2, 3, 4, 5, 6, 7, 8], keys.iter().map(row))
    };
    let mut parts = vec![
        list("used most in the last minute, by samples", &keys.hottest),
        list("most time in the last minute", &keys.most_time),
        list("most traffic in the last minute", &keys.most_bytes),
        list("waited for in the last minute", &keys.waited_for),
    ];
    if largest {
        let so_far = if keys.done { "" } else { " so far" };
        parts.push(list(&format!("largest{so_far}"), &keys.largest));
    }
    parts.extend(without("keys", &keys.missing));
    parts.extend((!keys.has_names).then(|| "The names of keys need the role operator.".into()));
    parts.join("\n\n")
}

pub fn clients(load: &ClientLoadReport) -> String {
    let named = |name: &String| match (name.is_empty(), load.has_names) {
        (false, _) => name.clone(),
        (true, true) => "-".into(),
        (true, false) => "(hidden)".into(),
    };
    let slow = |it: &SlowCommand| {
        let words = [std::slice::from_ref(&it.command), &it.args[..]];
        let mut line = words.concat().join(" ");
        if let Some((end, _)) = line.char_indices().nth(COMMAND_CHARS_MAX) {
            line.replace_range(end.., "…");
        }
        let (at, took) = (time_text(it.at_ms), micros(it.took_us));
        let (client, name) = (named(&it.address), named(&it.name));
        [at, took, it.node.clone(), client, name, line]
    };
    let client = |it: &ClientGroupStats| {
        [
            named(&it.address),
            named(&it.name),
            named(&it.user),
            it.node.clone(),
            it.commands.to_string(),
            bytes(it.received_bytes),
            bytes(it.sent_bytes),
        ]
    };
    let header = ["CLIENT", "NAME", "USER", "NODE", "COMMANDS", "IN", "OUT"];
    let list =
        |title, all: &[ClientGroupStats]| titled(title, header, &[4, 5, 6], all.iter().map(client));
    let mut parts = vec![
        titled(
            "slowest commands of the last hour",
            ["AT", "TOOK", "NODE", "CLIENT", "NAME", "COMMAND"],
            &[1],
            load.slowest.iter().map(slow),
        ),
        list("most commands in the last minute", &load.most_commands),
        list("most traffic in the last minute", &load.most_bytes),
    ];
    parts.extend(without("clients", &load.missing));
    let hidden = "Arguments, addresses and names need the role operator.";
    parts.extend((!load.has_names).then(|| hidden.into()));
    parts.join("\n\n")
}

pub fn tenants(all: &TenantReport) -> String {
    let or = |text: &str, empty: &str| String::from(if text.is_empty() { empty } else { text });
    let bound = |max: u64, text: String| if max == 0 { "none".to_owned() } else { text };
    let row = |what: String, it: &TenantInfo, unset: &str| {
        [
            what,
            or(&it.name, "-"),
            it.keys.to_string(),
            bytes(it.bytes),
            it.maxmemory
                .map_or(unset.into(), |max| bound(max, bytes(max))),
            or(&it.policy, "-"),
            it.answered.requests.to_string(),
            it.p50_us.map_or("-".into(), micros),
            it.p99_us.map_or("-".into(), micros),
            it.answered.errors.to_string(),
            it.evictions.to_string(),
            hit_rate(it.hits, it.misses),
        ]
    };
    let databases = all.databases.iter();
    let mut rows = Vec::from_iter(databases.map(|(db, it)| row(db.to_string(), it, "shared")));
    rows.extend(all.tables.values().map(|it| row("table".into(), it, "-")));
    let header = [
        "DB",
        "NAME",
        "KEYS",
        "SIZE",
        "MAXMEMORY",
        "POLICY",
        "REQUESTS",
        "P50",
        "P99",
        "ERRORS",
        "EVICTED",
        "HITS",
    ];
    let title = "databases and tables, with the requests of the last minute";
    let tenants = titled(
        title,
        header,
        &[2, 3, 4, 6, 7, 8, 9, 10, 11],
        rows.into_iter(),
    );
    let users = all.users.iter().map(|(name, it)| {
        [
            or(name, "(all: names need the role operator)"),
            it.requests.to_string(),
            bytes(it.bytes),
            bound(it.requests_max, it.requests_max.to_string()),
            bound(it.bytes_max, bytes(it.bytes_max)),
            duration(it.throttled_ms),
        ]
    });
    let header = [
        "USER",
        "REQUESTS",
        "TRAFFIC",
        "MAX REQUESTS/S",
        "MAX BYTES/S",
        "THROTTLED",
    ];
    let title = "users in the last minute, and their limits on each node";
    let mut parts = vec![tenants, titled(title, header, &[1, 2, 3, 4, 5], users)];
    parts.extend(without("data and requests", &all.missing));
    parts.join("\n\n")
}

pub fn timeline(timeline: &LoadTimeline) -> String {
    let row = |it: &LoadPeriod| {
        let rate = |count: u64| format!("{:.1}", count as f64 * 1_000.0 / it.length_ms as f64);
        let latency =
            |us: Option<u64>| us.map_or("-".into(), |us| format!("{} ms", us as f64 / 1_000.0));
        let bands = it.heat.iter();
        let hottest = bands.max_by_key(|(_, [reads, writes, ..])| reads + writes);
        let hottest = hottest.and_then(|(band, _)| timeline.bands.get(band));
        let events = it.events.iter();
        let events = events.map(|(what, ranges)| format!("{what:?} {ranges:?}").to_lowercase());
        [
            time_text(it.start_ms),
            rate(it.requests),
            rate(it.errors),
            latency(it.p50_us),
            latency(it.p99_us),
            hottest.cloned().unwrap_or_default(),
            Vec::from_iter(events.chain(it.deletions.clone())).join(", "),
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
