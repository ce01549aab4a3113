//! `LATENCY`: when commands took `latency-monitor-threshold` milliseconds or more. The threshold is
//! 0 (off) until `CONFIG SET` changes it.
//!
//! There are two kinds of events, as in Redis: `fast-command` for commands that take constant or
//! logarithmic time, and `command` for the others. [`super::slowlog`] says how commands are timed.

use super::{help, unknown_subcommand};
use crate::metrics::LATENCY_BOUNDS_US;
use crate::session::{Session, counters};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::spec::{self, CommandFlags, CommandSpec};
use std::collections::{BTreeMap, VecDeque};

/// Number of seconds for which an event's worst latency is kept, as in Redis.
const SAMPLES_MAX: usize = 160;

const HELP: &[&str] = &[
    "DOCTOR",
    "    Answers in words which commands were slow.",
    "GRAPH <event>",
    "    Draws the latest times of an event.",
    "HISTOGRAM [<command> ...]",
    "    Answers how many commands took up to so many microseconds, by name.",
    "HISTORY <event>",
    "    Answers Unix times and milliseconds of an event: command or fast-command.",
    "LATEST",
    "    Answers of each event when it was last, its milliseconds then, and the most ever.",
    "RESET [<event> ...]",
    "    Forgets events; all of them if none is named.",
];

/// Slow commands by kind of event.
#[derive(Default)]
pub(crate) struct LatencyMonitor(Mutex<BTreeMap<&'static str, LatencyEvent>>);

#[derive(Default)]
struct LatencyEvent {
    max_ms: u64,
    /// Unix second, and the longest time in it in milliseconds; the oldest first.
    samples: VecDeque<(i64, u64)>,
}

impl LatencyMonitor {
    /// Records that a command of this name took `took_ms`.
    pub(crate) fn add(&self, name: &[u8], unix_s: i64, took_ms: u64) {
        let is_fast =
            spec::lookup(name).is_some_and(|spec| spec.flags.contains(CommandFlags::FAST));
        let event = if is_fast { "fast-command" } else { "command" };
        let mut events = self.0.lock();
        let event = events.entry(event).or_default();
        event.max_ms = event.max_ms.max(took_ms);
        match event.samples.back_mut() {
            Some((second, ms)) if *second == unix_s => *ms = took_ms.max(*ms),
            _ => event.samples.push_back((unix_s, took_ms)),
        }
        if event.samples.len() > SAMPLES_MAX {
            event.samples.pop_front();
        }
    }
}

impl Session {
    pub(crate) fn latency_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let sub = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        if sub == "histogram" {
            return Ok(self.histograms(&args[2..]));
        }
        let mut events = self.frontend.latency.0.lock();
        let mut reply = ReplyWriter::new(self.state.protocol);
        let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        match (sub.as_str(), &args[2..]) {
            ("latest", []) => {
                reply.array(events.len());
                for (name, event) in &*events {
                    let (at, ms) = event.samples.back().copied().unwrap_or_default();
                    reply.array(4).bulk(name.as_bytes()).int(at);
                    reply.int(number(ms)).int(number(event.max_ms));
                }
            }
            ("history", [name]) => {
                let event = events.iter().find(|(n, _)| name[..] == *n.as_bytes());
                let samples = event.map(|(_, event)| &event.samples);
                reply.array(samples.map_or(0, VecDeque::len));
                for (at, ms) in samples.into_iter().flatten() {
                    reply.array(2).int(*at).int(number(*ms));
                }
            }
            ("doctor", []) => {
                let is_on = self.frontend.settings.watches_latency();
                return Ok(self.text(&diagnosis(&events, is_on)));
            }
            ("graph", [name]) => {
                let event = events.iter().find(|(n, _)| name[..] == *n.as_bytes());
                let Some((name, event)) = event else {
                    let name = String::from_utf8_lossy(name);
                    let text = format!("ERR No samples available for event '{name}'");
                    return Err(reply::error(&text));
                };
                let now = (self.frontend.node.unix_micros() / 1_000_000) as i64;
                return Ok(self.text(&graph(name, event, now)));
            }
            ("reset", names) => {
                let before = events.len();
                let is_named = |event: &str| names.iter().any(|n| n[..] == *event.as_bytes());
                events.retain(|event, _| !names.is_empty() && !is_named(event));
                return Ok(reply::int((before - events.len()) as i64));
            }
            ("help", []) => return Ok(help(self.state.protocol, "LATENCY", HELP)),
            _ => return Err(unknown_subcommand("LATENCY", &args[1])),
        }
        Ok(reply.finish())
    }

    /// `LATENCY HISTOGRAM`: for each command how many took up to so many microseconds. Bounds at which nothing is added are
    /// left out. There is no distinction of subcommands.
    fn histograms(&self, names: &[Bytes]) -> Bytes {
        let metrics = &self.frontend.metrics;
        let named: Vec<&CommandSpec> = match names {
            [] => spec::all().iter().collect(),
            names => names.iter().filter_map(|name| spec::lookup(name)).collect(),
        };
        let counts_of =
            |spec: &&'static CommandSpec| (spec.name, metrics.latencies(counters::index(spec)));
        let mut counted = Vec::from_iter(named.iter().map(counts_of));
        counted.retain(|(_, counts)| counts.iter().any(|count| *count > 0));
        let mut reply = ReplyWriter::new(self.state.protocol);
        reply.map(counted.len());
        for (name, counts) in counted {
            let calls: u64 = counts.iter().sum();
            reply.bulk(name.as_bytes()).map(2);
            reply.bulk(b"calls").int(calls as i64);
            let filled = counts.iter().filter(|count| **count > 0).count();
            reply.bulk(b"histogram_usec").map(filled);
            let mut sum = 0;
            for (at, count) in counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                sum += count;
                // The last bucket has no bound.
                let bound = LATENCY_BOUNDS_US.get(at).map_or(i64::MAX, |us| *us as i64);
                reply.int(bound).int(sum as i64);
            }
        }
        reply.finish()
    }
}

/// What `LATENCY DOCTOR` says.
fn diagnosis(events: &BTreeMap<&'static str, LatencyEvent>, is_on: bool) -> String {
    if !is_on {
        return "Slow commands are not recorded. CONFIG SET latency-monitor-threshold <milliseconds> changes that.\n"
            .to_owned();
    }
    if events.is_empty() {
        return "No command has reached the threshold.\n".to_owned();
    }
    let mut text = String::new();
    for (name, event) in events {
        let count = event.samples.len() as u64;
        let sum: u64 = event.samples.iter().map(|(_, ms)| ms).sum();
        text.push_str(&format!(
            "{name}: {count} seconds with slow commands, {} ms on average, {} ms at most.\n",
            sum / count.max(1),
            event.max_ms
        ));
    }
    text.push_str(
        "SLOWLOG GET shows the commands. Their times include the sync of a majority's disks and the way between nodes.\n",
    );
    text
}

/// What `LATENCY GRAPH` draws: a line for each of the latest seconds with an event.
fn graph(name: &str, event: &LatencyEvent, now: i64) -> String {
    const LINES_MAX: usize = 40;
    const WIDTH: u64 = 50;
    let latest = event.samples.iter().rev().take(LINES_MAX);
    let high = latest.clone().map(|(_, ms)| *ms).max().unwrap_or(0).max(1);
    let low = latest.clone().map(|(_, ms)| *ms).min().unwrap_or(0);
    let max = event.max_ms;
    let mut text = format!("{name} - high {high} ms, low {low} ms (all time high {max} ms)\n");
    for (at, ms) in latest {
        let bar = "#".repeat((ms * WIDTH / high).max(1) as usize);
        text.push_str(&format!("{:>7} s ago {ms:>7} ms {bar}\n", now - at));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_keeps_its_worst_and_old_seconds_go() {
        let latency = LatencyMonitor::default();
        for (second, ms) in [(1, 5), (1, 9), (1, 7), (2, 3)] {
            latency.add(b"GET", second, ms);
        }
        latency.add(b"keys", 3, 40);
        {
            let events = latency.0.lock();
            assert_eq!(events["fast-command"].samples, [(1, 9), (2, 3)]);
            assert_eq!(events["fast-command"].max_ms, 9);
            assert_eq!(events["command"].samples, [(3, 40)]);
        }
        for second in 0..1000 {
            latency.add(b"keys", second + 10, 1);
        }
        let events = latency.0.lock();
        let drawn = graph("fast-command", &events["fast-command"], 12);
        let second = drawn.lines().nth(2).unwrap();
        let bar = "#".repeat(50);
        assert_eq!(second, format!("     11 s ago       9 ms {bar}"));
        assert!(diagnosis(&events, true).contains("fast-command: 2 seconds"));
        assert_eq!(events["command"].samples.len(), SAMPLES_MAX);
        assert_eq!(events["command"].max_ms, 40);
    }
}
