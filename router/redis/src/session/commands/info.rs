//! `INFO`: the frontend's own metrics, and those that the node adds to each section.
//!
//! All metrics are true. Metrics of Redis that would mean nothing here are absent: `docs/reference/info.md` lists both.

use super::clients::ConnectionCounts;
use crate::metrics::{CommandStats, FrontendMetricsSnapshot, OTHER};
use crate::session::{ClusterMode, ClusterView, RedisFrontend, Session, node_id};
use crate::settings::{MEMORY_MAX, POLICY};
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::eviction::MemoryQuota;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_model_redis::table::modules::{self, MODULES};

/// Sections in the order in which Redis shows them. [`KEYSPACE`] is the last, because its keys are counted after the
/// other sections are written.
const SECTIONS: &[&str] = &[
    "server",
    "clients",
    "memory",
    "persistence",
    "stats",
    "replication",
    "cpu",
    "modules",
    "commandstats",
    "errorstats",
    "cluster",
    KEYSPACE,
];

/// The section that [`info_keyspace`](crate::session::jobs::info_keyspace) fills in.
pub(crate) const KEYSPACE: &str = "keyspace";

/// Sections that are shown only if they are named, or with everything.
const ASKED_FOR: &[&str] = &["commandstats"];

/// The counters as they were at the last reset.
#[derive(Default)]
pub(crate) struct StatsBaseline {
    pub commands: u64,
    pub connections: ConnectionCounts,
    pub subscribers_cut_off: u64,
    pub evicted_scripts: u64,
    pub lookups: LookupTotals,
    pub snapshot: FrontendMetricsSnapshot,
}

/// The version of Redis that the frontend reports. Libraries choose their commands by it. From 8.4 on they would send `FT.HYBRID`.
pub const REDIS_VERSION: &str = "8.2.0";

/// Results of key lookups since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LookupTotals {
    /// Keys that read-only commands found.
    pub found: u64,
    /// Keys that read-only commands did not find.
    pub missed: u64,
    /// Keys that were removed because they had expired.
    pub expired: u64,
    /// Fields of hashes that were removed because they had expired.
    pub expired_fields: u64,
    /// Keys that the running processes of the whole cluster have evicted.
    pub evicted: u64,
}

impl RedisFrontend {
    /// `CONFIG RESETSTAT`: starts the counters of `INFO` anew.
    pub(crate) fn reset_stats(&self) {
        *self.since.lock() = StatsBaseline {
            commands: self.commands(),
            connections: self.clients.counts(),
            subscribers_cut_off: self.pubsub.metrics().cut_off,
            evicted_scripts: self.pubsub.scripts.evicted(),
            lookups: self.node.lookups().unwrap_or_default(),
            snapshot: self.metrics.snapshot(),
        };
    }

    /// Commands processed by all connections so far.
    pub fn commands(&self) -> u64 {
        self.metrics.totals()[0]
    }

    /// Samples the counters, and closes connections if the buffers of all are too large together. To be called every
    /// [`SAMPLE_EVERY_MS`](crate::session::SAMPLE_EVERY_MS): `INFO` has no rates otherwise.
    pub fn sample(&self, now_ms: u64) {
        self.rates.sample(now_ms, self.metrics.totals());
        self.clients.note_time(now_ms);
        self.clients.evict(self.config.clients_bytes_max());
        if !self.node.has_memory_for(0) {
            self.clients.evict_large();
        }
        if let Some(idle_ms_max) = self.settings.idle_ms_max() {
            self.clients.end_idle(now_ms, idle_ms_max);
        }
    }
}

impl Session {
    /// Answers `INFO` with what this node knows: everything but the contents of the databases.
    pub(crate) fn info(&self, args: &[Bytes]) -> Bytes {
        reply(&self.info_text(args, self.state.db), self.state.protocol)
    }

    /// The lines of the requested sections. A user who may not see database `db` gets the memory of its first own one.
    pub(crate) fn info_text(&self, args: &[Bytes], db: Database) -> String {
        let visible = self.visible_databases(args);
        let db = std::iter::once(db.number)
            .chain(0..=db.layout.last())
            .find(|db| visible.contains(*db));
        self.frontend.info_text(args, db, &self.here())
    }
}

impl RedisFrontend {
    /// The lines of the sections that an `INFO` requests. `here` is the host under which the client has reached this node.
    pub(crate) fn info_text(&self, args: &[Bytes], db: Option<u8>, here: &str) -> String {
        let mut text = String::new();
        for section in SECTIONS.iter().filter(|section| shows(args, section)) {
            let InfoLines(mut lines) = own_lines(self, section, db, here);
            self.node.info(section, &mut lines);
            if !text.is_empty() {
                text.push_str("\r\n");
            }
            let (first, rest) = section.split_at(1);
            text.push_str(&format!("# {}{rest}\r\n", first.to_ascii_uppercase()));
            for (name, value) in lines {
                text.push_str(&format!("{name}:{value}\r\n"));
            }
        }
        text
    }
}

/// Whether an `INFO` with these arguments names the section.
pub(crate) fn names(args: &[Bytes], section: &str) -> bool {
    let is_section = |arg: &Bytes| arg.eq_ignore_ascii_case(section.as_bytes());
    args[1..].iter().any(is_section)
}

/// Whether an `INFO` with these arguments shows the section.
pub(crate) fn shows(args: &[Bytes], section: &str) -> bool {
    let usual = args.len() == 1 || names(args, "default");
    names(args, section)
        || names(args, "all")
        || names(args, "everything")
        || usual && !ASKED_FOR.contains(&section)
}

/// Lines as `INFO` answers them.
pub(crate) fn reply(lines: &str, protocol: RespVersion) -> Bytes {
    let mut reply = ReplyWriter::new(protocol);
    reply.verbatim(b"txt", lines.as_bytes());
    reply.finish()
}

/// A number of bytes for people, as Redis writes it: `1.50M`.
pub fn human_bytes(bytes: u64) -> String {
    let units = ["K", "M", "G", "T", "P", "E"];
    let mut size = bytes as f64 / 1024.0;
    if size < 1.0 {
        return format!("{bytes}B");
    }
    let mut at = 0;
    while size >= 1024.0 && at + 1 < units.len() {
        size /= 1024.0;
        at += 1;
    }
    format!("{size:.2}{}", units[at])
}

/// The names and values of one section.
#[derive(Default)]
struct InfoLines(Vec<(String, String)>);

impl InfoLines {
    fn add(&mut self, name: &str, value: impl ToString) {
        self.0.push((name.to_owned(), value.to_string()));
    }

    /// Adds a number of bytes, and the same for people.
    fn add_size(&mut self, name: &str, bytes: u64) {
        self.add(name, bytes);
        self.add(&format!("{name}_human"), human_bytes(bytes));
    }
}

fn own_lines(frontend: &RedisFrontend, section: &str, db: Option<u8>, here: &str) -> InfoLines {
    let mut lines = InfoLines::default();
    match section {
        "server" => server(frontend, &mut lines),
        "clients" => clients(frontend, &mut lines),
        "memory" => memory(frontend, db, &mut lines),
        "persistence" => {
            let node = &frontend.node;
            lines.add("loading", u8::from(node.is_loading()));
            // As `LASTSAVE`.
            lines.add("rdb_last_save_time", node.restore_point_ms() / 1_000);
            lines.add("aof_enabled", u8::from(!frontend.config.is_throwaway));
            for (name, value) in PERSISTENCE {
                lines.add(name, value);
            }
        }
        "stats" => stats(frontend, &mut lines),
        "modules" => {
            for module in MODULES {
                let (name, version) = (module.name, modules::VERSION);
                let rest = "api=1,filters=0,usedby=[],using=[],options=[]";
                lines.add("module", format!("name={name},ver={version},{rest}"));
            }
        }
        "commandstats" => command_stats(frontend, &mut lines),
        "errorstats" => {
            let (since, snapshot) = (frontend.since.lock(), frontend.metrics.snapshot());
            for (kind, count) in errors(&snapshot, &since.snapshot).filter(|it| it.1 > 0) {
                lines.add(&format!("errorstat_{kind}"), format!("count={count}"));
            }
        }
        "replication" => replication(&frontend.node.cluster(), here, &mut lines),
        "cluster" => {
            let is_enabled = frontend.config.cluster_mode == ClusterMode::Announced;
            lines.add("cluster_enabled", u8::from(is_enabled));
        }
        _ => {}
    }
    lines
}

/// A write is synced on a majority before it is answered, a failed sync ends
/// the process, and no data is saved or rewritten besides.
const PERSISTENCE: [(&str, &str); 6] = [
    ("async_loading", "0"),
    ("rdb_changes_since_last_save", "0"),
    ("rdb_bgsave_in_progress", "0"),
    ("aof_rewrite_in_progress", "0"),
    ("aof_rewrite_scheduled", "0"),
    ("aof_last_write_status", "ok"),
];

/// Any node answers as a master does: it takes writes, and reads are linearizable. The other nodes that it reaches are its replicas.
fn replication(view: &ClusterView, here: &str, lines: &mut InfoLines) {
    let others = || view.stores.iter().filter(|it| it.is_up && it.id != view.me);
    lines.add("role", "master");
    lines.add("connected_slaves", others().count());
    for (n, store) in others().enumerate() {
        let (host, port) = (store.host(here), store.port);
        let replica = format!("ip={host},port={port},state=online,offset=0,lag=0");
        lines.add(&format!("slave{n}"), replica);
    }
}

fn memory(frontend: &RedisFrontend, db: Option<u8>, lines: &mut InfoLines) {
    let (node, settings) = (&frontend.node, &frontend.settings);
    let limit = || settings.text(&MEMORY_MAX).parse();
    let of_all = || MemoryQuota {
        limit_bytes: limit().expect("a checked number"),
        used_bytes: None,
        policy: settings.text(&POLICY),
    };
    let memory = db.and_then(|db| node.memory(db)).unwrap_or_else(of_all);
    lines.add_size("maxmemory", memory.limit_bytes);
    lines.add("maxmemory_policy", memory.policy);
    if let Some(bytes) = memory.used_bytes {
        lines.add_size("used_memory", bytes);
        lines.add_size("used_memory_dataset", bytes);
    }
}

fn server(frontend: &RedisFrontend, lines: &mut InfoLines) {
    let (store, boot) = frontend.transactions.process;
    lines.add("redis_version", REDIS_VERSION);
    lines.add("rangekv_version", env!("CARGO_PKG_VERSION"));
    lines.add("redis_mode", "standalone");
    lines.add("arch_bits", usize::BITS);
    lines.add("multiplexing_api", "epoll");
    lines.add("process_id", std::process::id());
    lines.add("server_time_usec", frontend.node.unix_micros());
    lines.add("run_id", node_id(boot, store));
}

fn clients(frontend: &RedisFrontend, lines: &mut InfoLines) {
    let (watching, watched_keys) = frontend.clients.watching();
    lines.add("connected_clients", frontend.clients.count());
    lines.add("maxclients", frontend.settings.clients_max());
    lines.add("blocked_clients", frontend.clients.blocked());
    lines.add("tracking_clients", frontend.pubsub.caches.clients());
    lines.add("pubsub_clients", frontend.pubsub.metrics().subscribers);
    lines.add("watching_clients", watching);
    lines.add("total_watched_keys", watched_keys);
}

fn stats(frontend: &RedisFrontend, lines: &mut InfoLines) {
    let hub = &frontend.pubsub;
    let lookups = frontend.node.lookups();
    // The counters are read under the lock. Otherwise a reset in between would make `since` the greater.
    let since = frontend.since.lock();
    let (now, before) = (frontend.metrics.snapshot(), &since.snapshot);
    let (counts, base) = (frontend.clients.counts(), since.connections);
    let accepted = counts.accepted - base.accepted;
    let commands = frontend.commands() - since.commands;
    let [commands_rate, in_rate, out_rate] = frontend.rates.per_second();
    let kib = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    lines.add("total_connections_received", accepted);
    lines.add("total_commands_processed", commands);
    lines.add("instantaneous_ops_per_sec", commands_rate);
    lines.add("total_net_input_bytes", now.bytes_in - before.bytes_in);
    lines.add("total_net_output_bytes", now.bytes_out - before.bytes_out);
    lines.add("instantaneous_input_kbps", kib(in_rate));
    lines.add("instantaneous_output_kbps", kib(out_rate));
    lines.add("rejected_connections", counts.refused - base.refused);

    let evicted_keys = lookups.map_or(0, |it| it.evicted.saturating_sub(since.lookups.evicted));
    let evicted_scripts = hub.scripts.evicted() - since.evicted_scripts;
    let errors: u64 = errors(&now, before).map(|(_, count)| count).sum();
    let cut_off = counts.cut_off - base.cut_off + hub.metrics().cut_off - since.subscribers_cut_off;
    let too_long = counts.too_long - base.too_long;
    lines.add("evicted_keys", evicted_keys);
    lines.add("evicted_clients", counts.evicted - base.evicted);
    lines.add("evicted_scripts", evicted_scripts);
    lines.add("total_error_replies", errors);
    lines.add("client_output_buffer_limit_disconnections", cut_off);
    lines.add("client_query_buffer_limit_disconnections", too_long);

    let refusals = &frontend.pubsub.refusals;
    lines.add("acl_access_denied_auth", refusals.count("auth"));
    lines.add("acl_access_denied_cmd", refusals.count("command"));
    lines.add("acl_access_denied_key", refusals.count("key"));
    lines.add("acl_access_denied_channel", refusals.count("channel"));
    lines.add("acl_access_denied_db", refusals.count("database"));

    let [channels, patterns, shard_channels] = hub.metrics().names;
    let tracked = hub.caches.metrics();
    lines.add("pubsub_channels", channels);
    lines.add("pubsub_patterns", patterns);
    lines.add("pubsubshard_channels", shard_channels);
    lines.add("tracking_total_keys", tracked.keys);
    lines.add("tracking_total_items", tracked.items);
    lines.add("tracking_total_prefixes", tracked.prefixes);
    if let Some(now) = lookups {
        // The counters may go back for a moment when a range leaves.
        let mut add = |name, now: u64, before: u64| lines.add(name, now.saturating_sub(before));
        let before = since.lookups;
        add("keyspace_hits", now.found, before.found);
        add("keyspace_misses", now.missed, before.missed);
        add("expired_keys", now.expired, before.expired);
        add("expired_subkeys", now.expired_fields, before.expired_fields);
    }
}

/// Calls, times and errors of each command. The time runs until the answer. There is no processor time of a single
/// command, which may run on several stores and together with many others.
fn command_stats(frontend: &RedisFrontend, lines: &mut InfoLines) {
    let (since, snapshot) = (frontend.since.lock(), frontend.metrics.snapshot());
    let before = |name: &str| {
        let at = since.snapshot.requests.iter().position(|(n, _)| *n == name);
        at.map_or((0, CommandStats::default()), |at| {
            (since.snapshot.requests[at].1, since.snapshot.outcomes[at])
        })
    };
    for ((name, count), outcomes) in snapshot.requests.iter().zip(&snapshot.outcomes) {
        let (count_before, outcomes_before) = before(name);
        let rejected = outcomes.rejected - outcomes_before.rejected;
        let failed = outcomes.failed - outcomes_before.failed;
        // The counters are read one after the other, while connections go on counting.
        let calls = (count - count_before).saturating_sub(rejected);
        let time_us = outcomes.time_us - outcomes_before.time_us;
        let per_call = match calls {
            0 => 0.0,
            calls => time_us as f64 / calls as f64,
        };
        if calls + rejected > 0 && *name != OTHER {
            let times = format!("calls={calls},usec={time_us},usec_per_call={per_call:.2}");
            let stats = format!("{times},rejected_calls={rejected},failed_calls={failed}");
            lines.add(&format!("cmdstat_{name}"), stats);
        }
    }
}

/// Error replies by kind, since the last reset.
fn errors(
    snapshot: &FrontendMetricsSnapshot,
    since: &FrontendMetricsSnapshot,
) -> impl Iterator<Item = (&'static str, u64)> {
    let before = |i: usize| since.errors.get(i).map_or(0, |(_, count)| *count);
    let all = snapshot.errors.iter().enumerate();
    all.map(move |(i, (kind, count))| (*kind, count - before(i)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::NodeServices;
    use rangekv_proto::{ReplySink, Response, StoreId};
    use rangekv_router::txn::SharedTxnState;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{OnceLock, Weak};

    /// Counts a byte and resets the counters, once, while `INFO` is being answered.
    #[derive(Default)]
    struct Resets {
        frontend: OnceLock<Weak<RedisFrontend>>,
        done: AtomicBool,
    }

    impl NodeServices for Resets {
        fn unix_micros(&self) -> u64 {
            0
        }
        fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
        fn lookups(&self) -> Option<LookupTotals> {
            let frontend = self.frontend.get()?.upgrade()?;
            if !self.done.swap(true, Ordering::Relaxed) {
                frontend.metrics.stripe(0).received(1);
                frontend.reset_stats();
            }
            None
        }
    }

    impl ReplySink for Resets {
        fn complete(&self, _: u64, _: Response) {}

        fn at_work(&self, _: u64) {}
    }

    fn frontend(node: Arc<Resets>) -> RedisFrontend {
        let (config, sink) = (crate::session::Config::default(), node.clone());
        let transactions = SharedTxnState::new(StoreId(1), 1, Arc::default(), config.policy, sink);
        RedisFrontend::new(config, Arc::default(), Arc::new(transactions), node)
    }

    #[test]
    fn a_reset_may_come_in_between() {
        let node = Arc::<Resets>::default();
        let frontend = Arc::new(frontend(node.clone()));
        assert!(node.frontend.set(Arc::downgrade(&frontend)).is_ok());
        let InfoLines(lines) = own_lines(&frontend, "stats", None, "");
        let received = ("total_net_input_bytes".to_owned(), "0".to_owned());
        assert!(lines.contains(&received), "{lines:?}");
    }

    #[test]
    fn nothing_is_left_to_save() {
        let frontend = frontend(Arc::<Resets>::default());
        let text = frontend.info_text(&["INFO".into(), "persistence".into()], None, "");
        for line in ["rdb_changes_since_last_save:0\r", "rdb_last_save_time:0\r"] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn bytes_are_written_as_redis_writes_them() {
        for (bytes, expected) in [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1.00K"),
            (1_498_744, "1.43M"),
            (25_275_936_768, "23.54G"),
            (u64::MAX, "16.00E"),
        ] {
            assert_eq!(human_bytes(bytes), expected);
        }
    }
}
