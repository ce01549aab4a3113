//! `CONFIG`: the cluster's [settings], and fixed values that clients look up.
//!
//! `CONFIG SET` is a node request: it is answered when the change is replicated. `requirepass` changes the user `default`.
//! Errors are those of Redis.

use super::cluster::{LocalNodeTask, NodeCommandAction};
use super::{arity, help, unknown_subcommand};
use crate::session::pipeline::PendingCommand;
use crate::session::{ClusterMode, Config, RedisFrontend, Session};
use crate::settings::{self, SettingArea, SettingSpec, SettingValues, SettingsChange};
use crate::settings::{
    BUSY_AFTER, CLIENTS_MAX, EVENTS, LATENCY, REFUSALS_MAX, SLOW_MAX_LEN, SLOWER_THAN, TIMEOUT,
};
use crate::users;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::subcommands;
use rangekv_model_redis::{BOUNDS, glob};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// The name that [`BUSY_AFTER`] had before Redis 7.
const BUSY_AFTER_ALIAS: &str = "lua-time-limit";

const HELP: &[&str] = &[
    "GET <pattern> [<pattern> ...]",
    "    Answers the parameters that match, and their values.",
    "SET <parameter> <value> [<parameter> <value> ...]",
    "    Sets parameters on all nodes, for good.",
    "RESETSTAT",
    "    Sets the counters of INFO to 0.",
    "REWRITE",
    "    Refused: CONFIG SET stores each change.",
];

/// This node's copy of the parameters that `CONFIG SET` changes.
#[derive(Default)]
pub struct Settings {
    /// For `CONFIG GET`. Commands read the numbers below, without a lock.
    values: Mutex<SettingValues>,
    refusals_max: AtomicI64,
    latency_ms: AtomicI64,
    clients_max: AtomicI64,
    slower_than_us: AtomicI64,
    slow_max_len: AtomicI64,
    timeout_s: AtomicI64,
}

impl Settings {
    /// The defaults.
    pub(crate) fn new(config: &Config) -> Self {
        let settings = Settings::default();
        settings.replace(config, SettingValues::default());
        settings
    }

    fn replace(&self, config: &Config, values: SettingValues) {
        let clients_max = if values.has(&CLIENTS_MAX) {
            // Another node may allow more open files.
            (values.number(&CLIENTS_MAX) as usize).min(config.clients_possible)
        } else {
            config.clients_max
        };
        let clients_max = i64::try_from(clients_max).unwrap_or(i64::MAX);
        self.clients_max.store(clients_max, Relaxed);
        for (number, parameter) in [
            (&self.refusals_max, &REFUSALS_MAX),
            (&self.latency_ms, &LATENCY),
            (&self.slower_than_us, &SLOWER_THAN),
            (&self.slow_max_len, &SLOW_MAX_LEN),
            (&self.timeout_s, &TIMEOUT),
        ] {
            number.store(values.number(parameter), Relaxed);
        }
        *self.values.lock() = values;
    }

    /// The value that `CONFIG GET` answers, after the changes in `pending`.
    fn shown(&self, parameter: &SettingSpec, pending: &SettingValues) -> String {
        let stored = self.values.lock();
        let is_pending = pending.has(parameter);
        let values = if is_pending { pending } else { &stored };
        if parameter.name == EVENTS.name {
            settings::events(values).text()
        } else if parameter.name == CLIENTS_MAX.name && !is_pending {
            self.clients_max().to_string()
        } else {
            values.text(parameter).to_owned()
        }
    }

    /// The value of a parameter, as it is stored.
    pub(crate) fn text(&self, parameter: &SettingSpec) -> String {
        self.values.lock().text(parameter).to_owned()
    }

    /// Most connections at a time.
    pub fn clients_max(&self) -> usize {
        self.clients_max.load(Relaxed) as usize
    }

    /// How long a client may be idle, in milliseconds; `None` = for ever.
    pub(crate) fn idle_ms_max(&self) -> Option<u64> {
        let seconds = self.timeout_s.load(Relaxed) as u64;
        (seconds > 0).then_some(seconds * 1000)
    }

    /// Whether slow commands are recorded for `LATENCY`.
    pub(crate) fn watches_latency(&self) -> bool {
        self.latency_ms.load(Relaxed) > 0
    }

    /// Whether commands are timed at all.
    pub(crate) fn logs_slow(&self) -> bool {
        self.slower_than_us.load(Relaxed) >= 0 || self.watches_latency()
    }

    /// Whether a command that took so long is a latency event.
    pub(crate) fn is_latency(&self, took_us: u64) -> bool {
        let least = self.latency_ms.load(Relaxed) as u64;
        least > 0 && took_us / 1000 >= least
    }

    /// Whether a command that took so long is to be logged.
    pub(crate) fn is_slow(&self, took_us: u64) -> bool {
        u64::try_from(self.slower_than_us.load(Relaxed)).is_ok_and(|least| took_us >= least)
    }

    /// Most entries of `ACL LOG`.
    pub(crate) fn refusals_max(&self) -> usize {
        self.refusals_max.load(Relaxed) as usize
    }

    /// Most entries of the slow log.
    pub(crate) fn slow_max_len(&self) -> usize {
        self.slow_max_len.load(Relaxed) as usize
    }
}

impl RedisFrontend {
    /// Replaces the settings. The [classes of events](crate::pubsub::events::PeerSubscriptions::set_classes) are left to the process,
    /// which needs them also without a frontend.
    pub fn set_settings(&self, values: SettingValues) {
        let keys_max = values.number(&settings::TRACKED_KEYS_MAX) as usize;
        self.pubsub.caches.set_keys_max(keys_max);
        self.settings.replace(&self.config, values);
        self.slow.trim(self.settings.slow_max_len());
    }
}

/// Why a parameter can't be changed.
fn why_not(name: &str, config: &Config) -> &'static str {
    match name {
        "appendonly" | "appendfsync" if config.is_throwaway => {
            "this throwaway node keeps nothing on disk"
        }
        "appendonly" | "appendfsync" => "every write is on disk before it is answered",
        name if BOUNDS.iter().any(|(bound, _)| *bound == name) => {
            "it only decides what OBJECT ENCODING answers"
        }
        _ => "can't set immutable config",
    }
}

impl Session {
    /// Starts a `CONFIG SET`. The error is the reply.
    pub(crate) fn begin_config_set(
        &mut self,
        command: &PendingCommand,
        args: &[Bytes],
    ) -> Result<NodeCommandAction, Bytes> {
        let values = self.config_set(&args[2..], &SettingValues::default())?;
        let password = subcommands::required_password(args)
            .map(|password| users::AclChange::require(&self.login.users, password))
            .transpose()?;
        if password.is_some() {
            self.login.changing = Some(command.number);
        } else if values.is_empty() {
            return Ok(NodeCommandAction::Reply(reply::ok()));
        }
        let change = SettingsChange { values, password };
        Ok(NodeCommandAction::Request(LocalNodeTask::Settings(change)))
    }

    /// Answers a `CONFIG` of an executed transaction. `new` collects the transaction's changes. Returns `None` if the
    /// reply is that of the request which stores them.
    pub(crate) fn queued_config(&self, args: &[Bytes], new: &mut SettingValues) -> Option<Bytes> {
        if !args[1].eq_ignore_ascii_case(b"set") {
            let (Ok(reply) | Err(reply)) = self.config_command(args, new);
            return Some(reply);
        }
        match self.config_set(&args[2..], new) {
            Ok(values) if values.is_empty() => Some(reply::ok()),
            Ok(values) => {
                *new = values;
                None
            }
            Err(error) => Some(error),
        }
    }

    /// Answers any subcommand but `SET`, as if the changes in `pending` were made.
    pub(crate) fn config_command(
        &self,
        args: &[Bytes],
        pending: &SettingValues,
    ) -> Result<Bytes, Bytes> {
        let sub = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        match (sub.as_str(), &args[2..]) {
            ("get", patterns @ [_, ..]) => Ok(self.config_get(patterns, pending)),
            ("resetstat", []) => {
                self.frontend.reset_stats();
                Ok(reply::ok())
            }
            ("rewrite", []) => {
                let text = "ERR The server is running without a config file";
                Err(reply::error(text))
            }
            ("help", []) => Ok(help(self.state.protocol, "CONFIG", HELP)),
            _ => Err(unknown_subcommand("CONFIG", &args[1])),
        }
    }

    /// All parameters by name, with their values.
    fn parameters(&self, pending: &SettingValues) -> Vec<(&'static str, String)> {
        let (config, settings) = (&self.frontend.config, &self.frontend.settings);
        let is_cluster = config.cluster_mode == ClusterMode::Announced;
        let cluster_enabled = if is_cluster { "yes" } else { "no" };
        let bulk_max = config.limits.bulk_bytes_max;
        let query_max = config.limits.request_bytes_max;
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
        let port = self.client.local_address.rsplit(':').next();
        let mut all = vec![
            ("aclfile", String::new()),
            // A write is synced on a majority before it is answered.
            ("appendfsync", "always".to_owned()),
            ("appendonly", "yes".to_owned()),
            ("client-output-buffer-limit", output_max),
            ("client-query-buffer-limit", query_max.to_string()),
            (BUSY_AFTER_ALIAS, settings.shown(&BUSY_AFTER, pending)),
            ("cluster-enabled", cluster_enabled.to_owned()),
            ("maxmemory-clients", config.clients_bytes_max().to_string()),
            ("port", port.unwrap_or_default().to_owned()),
            ("proto-max-bulk-len", bulk_max.to_string()),
            // Only hashes of passwords are kept.
            ("requirepass", String::new()),
            ("save", String::new()),
        ];
        all.extend(BOUNDS.map(|(name, bound)| (name, bound.to_string())));
        let shown = |it: &SettingSpec| (it.name, settings.shown(it, pending));
        all.extend(SettingArea::Redis.settings().map(shown));
        all.splice(..0, self.frontend.node.parameters());
        all.sort_by_key(|it| it.0);
        all.dedup_by_key(|it| it.0);
        all
    }

    fn config_get(&self, patterns: &[Bytes], pending: &SettingValues) -> Bytes {
        let asked = |name: &str| {
            let matches = |p: &Bytes| glob::matches(&p.to_ascii_lowercase(), name.as_bytes());
            patterns.iter().any(matches)
        };
        let mut found = self.parameters(pending);
        found.retain(|(name, _)| asked(name));
        let mut reply = ReplyWriter::new(self.state.protocol);
        reply.map(found.len());
        for (name, value) in found {
            reply.bulk(name.as_bytes()).bulk(value.as_bytes());
        }
        reply.finish()
    }

    /// Checks the arguments of a `CONFIG SET`, and returns `pending` with its changes. The error is the reply.
    fn config_set(&self, pairs: &[Bytes], pending: &SettingValues) -> Result<SettingValues, Bytes> {
        if !pairs.len().is_multiple_of(2) {
            return Err(arity("config|set"));
        }
        let facts = self.parameters(pending);
        let possible = self.frontend.config.clients_possible;
        let mut seen = BTreeSet::new();
        let mut values = pending.clone();
        for pair in pairs.as_chunks::<2>().0 {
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
            let is_alias = name == BUSY_AFTER_ALIAS;
            let Some(parameter) =
                SettingArea::Redis.find(if is_alias { BUSY_AFTER.name } else { &name })
            else {
                // Setting the current value changes nothing.
                if pair[1].eq_ignore_ascii_case(current.as_bytes()) {
                    continue;
                }
                return Err(failed(why_not(&name, &self.frontend.config)));
            };
            let set = values.set(parameter, &pair[1]);
            set.map_err(|why| failed(&why))?;
            if name == CLIENTS_MAX.name && values.number(parameter) as usize > possible {
                return Err(failed(&format!(
                    "The operating system is not able to handle the specified number of clients, try with {possible}"
                )));
            }
        }
        Ok(values)
    }
}
