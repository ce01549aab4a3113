//! `CONFIG`: the settings of this node's Redis door, and fixed values that clients look up.
//!
//! A setting applies to this node until its process ends. `notify-keyspace-events` applies to all nodes, as long as one of
//! them runs. `requirepass` changes the user `default`, for good.
//! Other settings of the cluster are changed by `rangekv ctl config`. Errors are those of Redis 7.4.

use super::connection::{arity, help, unknown_subcommand};
use super::{Config, Session};
use bytes::Bytes;
use rangekv_model::redis::events::Classes;
use rangekv_model::redis::reply::{self, Reply};
use rangekv_model::redis::{glob, keys, number, BOUNDS};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};

const HELP: &[&str] = &[
    "CONFIG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "GET <pattern> [<pattern> ...]",
    "    Answers the parameters that match, and their values.",
    "SET <parameter> <value> [<parameter> <value> ...]",
    "    Sets parameters of this node until it ends.",
    "RESETSTAT",
    "    Sets the counters of INFO to 0.",
    "REWRITE",
    "    Refused: there is no configuration file.",
    "HELP",
    "    Prints this help.",
];

/// The parameter that holds for all nodes.
const EVENTS: &str = "notify-keyspace-events";

/// Whether a parameter holds for all nodes.
pub(super) fn is_for_all(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(EVENTS.as_bytes())
}

/// Parameters that `CONFIG SET` changes.
pub struct Settings {
    values: [AtomicI64; SETTINGS.len()],
}

/// A parameter that can be set: its name and bounds.
struct Setting {
    name: &'static str,
    min: i64,
    max: i64,
}

const REFUSALS_MAX: usize = 0;
const LATENCY: usize = 1;
const MAX_CLIENTS: usize = 2;
const SLOWER_THAN: usize = 3;
const SLOW_MAX_LEN: usize = 4;
const TIMEOUT: usize = 5;

/// Sorted by name. The constants above are positions in it.
const SETTINGS: [Setting; 6] = [
    Setting {
        name: "acllog-max-len",
        min: 0,
        max: 100_000,
    },
    Setting {
        name: "latency-monitor-threshold",
        min: 0,
        max: i64::MAX,
    },
    Setting {
        name: "maxclients",
        min: 1,
        max: u32::MAX as i64,
    },
    Setting {
        name: "slowlog-log-slower-than",
        min: -1,
        max: i64::MAX,
    },
    Setting {
        name: "slowlog-max-len",
        min: 0,
        // Each entry takes a few kilobytes at most.
        max: 100_000,
    },
    // Seconds after which an idle client is disconnected; 0 = never.
    Setting {
        name: "timeout",
        min: 0,
        max: i32::MAX as i64,
    },
];

impl Settings {
    /// The values of `config`, and Redis's defaults for the others.
    pub(super) fn new(config: &Config) -> Self {
        let clients_max = i64::try_from(config.clients_max).unwrap_or(i64::MAX);
        Settings {
            values: [128, 0, clients_max, 10_000, 128, 0].map(AtomicI64::new),
        }
    }

    /// Most connections at a time.
    pub fn clients_max(&self) -> usize {
        self.get(MAX_CLIENTS) as usize
    }

    /// How long a client may be idle, in milliseconds; `None` = for ever.
    pub(super) fn idle_ms_max(&self) -> Option<u64> {
        let seconds = self.get(TIMEOUT).max(0) as u64;
        (seconds > 0).then_some(seconds * 1000)
    }

    /// Whether slow commands are recorded for `LATENCY`.
    pub(super) fn watches_latency(&self) -> bool {
        self.get(LATENCY) > 0
    }

    /// Whether commands are timed at all.
    pub(super) fn logs_slow(&self) -> bool {
        self.get(SLOWER_THAN) >= 0 || self.get(LATENCY) > 0
    }

    /// Whether a command that took so long is a latency event.
    pub(super) fn is_latency(&self, took_us: u64) -> bool {
        let least = self.get(LATENCY).max(0) as u64;
        least > 0 && took_us / 1000 >= least
    }

    /// Whether a command that took so long is to be logged.
    pub(super) fn is_slow(&self, took_us: u64) -> bool {
        u64::try_from(self.get(SLOWER_THAN)).is_ok_and(|least| took_us >= least)
    }

    /// Most entries of `ACL LOG`.
    pub(super) fn refusals_max(&self) -> usize {
        self.get(REFUSALS_MAX) as usize
    }

    /// Most entries of the slow log.
    pub(super) fn slow_max_len(&self) -> usize {
        self.get(SLOW_MAX_LEN) as usize
    }

    fn get(&self, index: usize) -> i64 {
        self.values[index].load(Ordering::Relaxed)
    }
}

/// Why a parameter can't be changed.
fn why_not(name: &str) -> &'static str {
    match name {
        "maxmemory" | "maxmemory-policy" => {
            "data lies on disk, and nothing is evicted: the policy is noeviction, without a limit"
        }
        "appendonly" | "appendfsync" => "every write is on disk before it is answered",
        "acl-pubsub-default" => "a new user has no channels; give it the rule allchannels",
        name if BOUNDS.iter().any(|(bound, _)| *bound == name) => {
            "it only decides what OBJECT ENCODING answers"
        }
        "busy-reply-threshold" | "lua-time-limit" => {
            "a long script delays only requests for its keys, and SCRIPT KILL works at any time"
        }
        _ => "can't set immutable config",
    }
}

impl Session {
    pub(super) fn config_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let sub = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        match (sub.as_str(), &args[2..]) {
            ("get", patterns @ [_, ..]) => Ok(self.config_get(patterns)),
            ("set", pairs @ [_, _, ..]) if pairs.len().is_multiple_of(2) => self.config_set(pairs),
            ("resetstat", []) => {
                self.door.reset_stats();
                Ok(reply::ok())
            }
            ("rewrite", []) => {
                let text = "ERR The server is running without a config file";
                Err(reply::error(text))
            }
            ("help", []) => Ok(help(HELP, self.state.protocol)),
            // A name without a value.
            ("set", _) => Err(arity("config|set")),
            _ => Err(unknown_subcommand("CONFIG", &args[1])),
        }
    }

    /// All parameters by name, with their values.
    fn parameters(&self) -> Vec<(&'static str, String)> {
        let config = &self.door.config;
        let bulk_max = config.limits.bulk_bytes_max;
        let messages = config.messages_limit;
        // There are no replicas among the clients.
        let output_max = format!(
            "normal 0 {} {} slave 0 0 0 pubsub {} {} {}",
            config.replies_bytes,
            config.replies_ms / 1000,
            messages.hard_bytes,
            messages.soft_bytes,
            messages.soft_ms / 1000,
        );
        let mut all = vec![
            ("acl-pubsub-default", "resetchannels".to_owned()),
            ("aclfile", String::new()),
            // A write is synced on a majority before it is answered.
            ("appendfsync", "always".to_owned()),
            ("appendonly", "yes".to_owned()),
            ("client-output-buffer-limit", output_max),
            (
                "client-query-buffer-limit",
                config.limits.request_bytes_max.to_string(),
            ),
            // A script never makes the node busy for others.
            ("busy-reply-threshold", "0".to_owned()),
            ("lua-time-limit", "0".to_owned()),
            (
                "cluster-enabled",
                if config.is_standalone { "no" } else { "yes" }.to_owned(),
            ),
            ("databases", keys::DATABASES.to_string()),
            ("maxmemory", "0".to_owned()),
            ("maxmemory-clients", config.clients_bytes_max().to_string()),
            ("maxmemory-policy", "noeviction".to_owned()),
            ("proto-max-bulk-len", bulk_max.to_string()),
            // Only hashes of passwords are kept.
            ("requirepass", String::new()),
            ("save", String::new()),
        ];
        all.extend(BOUNDS.map(|(name, bound)| (name, bound.to_string())));
        all.push((EVENTS, self.door.pubsub.news.classes().text()));
        let settings = &self.door.settings;
        let set = SETTINGS.iter().enumerate();
        all.extend(set.map(|(i, setting)| (setting.name, settings.get(i).to_string())));
        all.sort_unstable();
        all
    }

    fn config_get(&self, patterns: &[Bytes]) -> Bytes {
        let asked = |name: &str| {
            let matches = |p: &Bytes| glob::matches(&p.to_ascii_lowercase(), name.as_bytes());
            patterns.iter().any(matches)
        };
        let mut found = self.parameters();
        found.retain(|(name, _)| asked(name));
        let mut reply = Reply::new(self.state.protocol);
        reply.map(found.len());
        for (name, value) in found {
            reply.bulk(name.as_bytes()).bulk(value.as_bytes());
        }
        reply.finish()
    }

    /// Sets all parameters, or none.
    fn config_set(&self, pairs: &[Bytes]) -> Result<Bytes, Bytes> {
        let facts = self.parameters();
        let possible = self.door.config.clients_possible;
        let mut seen = BTreeSet::new();
        let mut changes = Vec::new();
        let mut events = None;
        for pair in pairs.chunks_exact(2) {
            let typed = String::from_utf8_lossy(&pair[0]).into_owned();
            let name = typed.to_ascii_lowercase();
            let Some((_, current)) = facts.iter().find(|(fact, _)| *fact == name) else {
                return Err(reply::error(&format!(
                    "ERR Unknown option or number of arguments for CONFIG SET - '{typed}'"
                )));
            };
            let failed = |why: &str| {
                reply::error(&format!(
                    "ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"
                ))
            };
            if !seen.insert(name.clone()) {
                return Err(failed("duplicate parameter"));
            }
            // The caller changes the user afterwards.
            if name == "requirepass" {
                continue;
            }
            if name == EVENTS {
                events = Some(Classes::parse(&pair[1]).ok_or_else(|| {
                    failed("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
                })?);
                continue;
            }
            let Some(index) = SETTINGS.iter().position(|s| s.name == name) else {
                // Setting the current value changes nothing.
                if pair[1].eq_ignore_ascii_case(current.as_bytes()) {
                    continue;
                } else {
                    return Err(failed(why_not(&name)));
                }
            };
            let Setting { min, max, .. } = SETTINGS[index];
            match number::parse_int(&pair[1]) {
                None => return Err(failed("argument couldn't be parsed into an integer")),
                Some(value) if !(min..=max).contains(&value) => {
                    let why = format!("argument must be between {min} and {max} inclusive");
                    return Err(failed(&why));
                }
                Some(value) if index == MAX_CLIENTS && value as usize > possible => {
                    return Err(failed(&format!(
                        "The operating system is not able to handle the specified number of clients, try with {possible}"
                    )))
                }
                Some(value) => changes.push((index, value)),
            }
        }
        if let Some(classes) = events {
            let now_us = self.door.node.unix_micros();
            self.door.pubsub.news.set_classes(classes, now_us);
        }
        for (index, value) in changes {
            self.door.settings.values[index].store(value, Ordering::Relaxed);
        }
        self.door.slow.trim(self.door.settings.slow_max_len());
        Ok(reply::ok())
    }
}
