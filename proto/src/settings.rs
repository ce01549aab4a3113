//! The table of the cluster's settings, each with its default, unit and bounds. Range 1 replicates their values.
//!
//! Values are stored in canonical form (`64MiB` as `67108864`, `30s` as `30000`). A setting without a record has its default, so a
//! later version can change the default. A value that this version does not understand counts as not set.

use bytes::Bytes;
use std::collections::BTreeMap;

/// A row of the table.
#[derive(Debug)]
pub struct SettingSpec {
    /// Decides where its value is stored.
    pub scope: SettingArea,
    /// As in `rangekv ctl config set`, in lower case.
    pub name: &'static str,
    /// In canonical form.
    pub default: &'static str,
    /// One line of help text.
    pub help: &'static str,
    kind: SettingKind,
}

/// The part of the product that a setting configures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingArea {
    /// The value is in `PlacementState::config`, and reaches the stores in the replies to their heartbeats.
    Placement,
    /// `CONFIG` knows it too, and its errors are Redis's. The value is in the cluster metadata, which each node keeps on disk.
    Redis,
}

/// The type and bounds of a value.
#[derive(Clone, Copy, Debug)]
enum SettingKind {
    /// One of these words.
    Word(&'static [&'static str]),
    /// A number within two bounds.
    Count(u64, u64),
    /// The same, with [`BYTE_UNITS`].
    Bytes(u64, u64),
    /// The same, with [`TIME_UNITS`].
    Millis(u64, u64),
    /// The name of a zone, or nothing.
    Zone,
    /// An integer within two bounds, as Redis reads it.
    Integer(i64, i64),
    /// Bytes, with [`MEMORY_UNITS`].
    Memory,
    /// Some of the [`EVENT_CLASSES`].
    Events,
    /// Names with commas between them.
    Names,
}

/// Declares a constant for each row, and [`SETTINGS`].
macro_rules! settings {
    ($($constant:ident = $scope:ident, $name:literal, $default:literal, $kind:ident $(($($bounds:expr),+))?, $help:literal;)+) => {
        $(
            #[doc = concat!("`", $name, "`: ", $help)]
            pub const $constant: SettingSpec =
                SettingSpec { scope: SettingArea::$scope, name: $name, default: $default, help: $help, kind: SettingKind::$kind $(($($bounds),+))? };
        )+
        /// All settings. Those of one scope are sorted by name.
        pub const SETTINGS: &[SettingSpec] = &[$($constant),+];
    };
}

settings! {
    AUTO_FINALIZE = Placement, "auto-finalize", "off", Word(ON_OFF),
        "whether an upgrade is finalized as soon as all nodes run the new release; no node can be rolled back afterwards";
    ELECTION_TIMEOUT = Placement, "election-timeout", "1000", Millis(150, 10 * SECOND),
        "how long a leader may be silent before another is elected; a quarter of that if its connections have ended";
    ENCRYPTED_VOLUMES = Placement, "encrypted-volumes", "off", Word(ON_OFF),
        "your declaration that all data directories are encrypted at rest, so that DynamoDB's SSESpecification is accepted; it encrypts nothing";
    HEARTBEAT_INTERVAL = Placement, "heartbeat-interval", "1000", Millis(100, 60 * SECOND),
        "how often a store reports when nothing changed; changes are reported at once";
    HOT_LEADER_SPREAD = Placement, "hot-leader-spread", "on", Word(ON_OFF),
        "whether leaders are moved from stores that serve many requests to those that serve few";
    LEADER_BALANCE = Placement, "leader-balance", "on", Word(ON_OFF),
        "whether the placement driver evens out the number of leaders per store";
    LEADER_BALANCE_TOLERANCE = Placement, "leader-balance-tolerance", "1", Count(1, 1_000),
        "difference in leaders between two stores that is left alone";
    LEADER_TRANSFER_COOLDOWN = Placement, "leader-transfer-cooldown", "30000", Millis(SECOND, 24 * HOUR),
        "how long a range is left alone after its leader was told to move";
    LEADER_TRANSFERS_MAX = Placement, "leader-transfers-max", "4", Count(1, 64),
        "leader transfers that may be under way at one time";
    LEADER_ZONE = Placement, "leader-zone", "", Zone,
        "the zone whose stores lead the data, as long as one of them can; empty = any";
    MAX_STORE_DOWN_TIME = Placement, "max-store-down-time", "300000", Millis(SECOND, 7 * 24 * HOUR),
        "a store that has been silent for so long is given up: its replicas are made anew elsewhere";
    PLACEMENT_REPLICAS = Placement, "placement-replicas", "auto", Word(&["auto", "manual", "1", "3", "5"]),
        "voters of the placement driver's own range; auto = the largest odd number ≤ min(stores, 5); manual = whoever was put there by hand";
    RANGE_GATHER = Placement, "range-gather", "on", Word(ON_OFF),
        "whether splits that slow the load down are undone at once, and one store leads the ranges of a job queue";
    RANGE_MERGE = Placement, "range-merge", "on", Word(ON_OFF),
        "whether neighbours are merged when neither their size nor their load needs two ranges";
    RANGE_MERGE_AFTER = Placement, "range-merge-after", "3600000", Millis(SECOND, 30 * 24 * HOUR),
        "how long a range stays after it was split off or last had much load, and how long a manual split stays at least";
    RANGE_SPLIT = Placement, "range-split", "on", Word(ON_OFF),
        "whether ranges are split so that stores can share data and load";
    RANGE_SPLIT_QPS = Placement, "range-split-qps", "50000", Count(10, 100_000_000),
        "requests per second from which on, if they last, a range is split although its leader is not busy";
    RANGE_SPLIT_SIZE = Placement, "range-split-size", "0", Bytes(0, 1 << 50),
        "size from which on a range is split in any case, at least 1MiB; 0 = no limit";
    RANGE_SPREAD_SIZE = Placement, "range-spread-size", "1073741824", Bytes(MIB, 1 << 50),
        "size of all data from which on it is split among the stores, if these are more than three or more than the replicas";
    REPLICA_BALANCE = Placement, "replica-balance", "on", Word(ON_OFF),
        "whether the placement driver evens out the replicas and bytes per store";
    REPLICA_BALANCE_TOLERANCE = Placement, "replica-balance-tolerance", "1", Count(1, 1_000),
        "difference in replicas between two stores that is left alone";
    REPLICA_CHECK_INTERVAL = Placement, "replica-check-interval", "86400000", Millis(SECOND, 365 * 24 * HOUR),
        "how often the replicas of all ranges are compared in the background, if replica-check-rate allows that";
    REPLICA_CHECK_RATE = Placement, "replica-check-rate", "4194304", Bytes(0, 1024 * MIB),
        "bytes per second that a store reads at most to compare replicas in the background; 0 = only `range check` compares them";
    REPLICA_MOVES_MAX = Placement, "replica-moves-max", "4", Count(1, 64),
        "moves of replicas that may be under way at one time to even them out";
    REPLICA_REPAIR = Placement, "replica-repair", "on", Word(ON_OFF),
        "whether replicas that differ or lie on lost stores are replaced, missing ones added, and extra ones removed";
    REPLICATION_FACTOR = Placement, "replication-factor", "auto", Word(&["auto", "1", "3", "5"]),
        "voters per range; auto = the largest odd number ≤ min(stores, 5). Ranges keep their healthy replicas when a store leaves, until this is lowered";
    SLOW_STORE_RELIEF = Placement, "slow-store-relief", "on", Word(ON_OFF),
        "whether leaders are moved away from a store that is several times slower than the others";
    SLOW_STORE_WELL_AFTER = Placement, "slow-store-well-after", "30000", Millis(SECOND, 24 * HOUR),
        "how long a store that was slow must be well before it leads again";
    STOP_LEASE_TIME = Placement, "stop-lease-time", "90000", Millis(SECOND, HOUR),
        "how long a yes of `store can-stop` holds the other stores back, unless the store has restarted and caught up by then";
    STORE_DRAIN = Placement, "store-drain", "on", Word(ON_OFF),
        "whether leaders and replicas are moved off draining stores";
    STORE_SILENT_AFTER = Placement, "store-silent-after", "5000", Millis(SECOND, HOUR),
        "a store that has not reported for this long is not given anything";
    STORE_SNAPSHOTS_MAX = Placement, "store-snapshots-max", "2", Count(1, 64),
        "replicas that one store may be receiving at one time";

    NEW_CHANNELS = Redis, "acl-pubsub-default", "resetchannels", Word(&["allchannels", "resetchannels"]),
        "Redis: the channels that a new user, a new selector and a user after the rule reset may use";
    REFUSALS_MAX = Redis, "acllog-max-len", "128", Integer(0, 100_000),
        "Redis: entries of ACL LOG that each node keeps";
    BUSY_AFTER = Redis, "busy-reply-threshold", "0", Integer(0, i64::MAX),
        "Redis: milliseconds that a script may run before commands that wait for its keys get BUSY; 0 = for ever";
    DATABASES = Redis, "databases", "16", Integer(1, 256),
        "Redis: the number of databases that clients may select; it can only be raised";
    LATENCY = Redis, "latency-monitor-threshold", "0", Integer(0, i64::MAX),
        "Redis: milliseconds from which on LATENCY records a command; 0 = never";
    LOG_LEVEL = Redis, "loglevel", "notice", Word(&["debug", "verbose", "notice", "warning", "nothing", "trace", "info", "warn", "error"]),
        "how much all nodes log; `rangekv ctl config` also calls it log-level. While it is set, it takes the place of RANGEKV_LOG";
    CLIENTS_MAX = Redis, "maxclients", "10000", Integer(1, u32::MAX as i64),
        "Redis: connections that each node takes, if its limit of open files allows so many";
    MEMORY_MAX = Redis, "maxmemory", "0", Memory,
        "Redis: bytes of keys and values of all databases without a maxmemory of their own, each counted once, such as 4gb; 0 = as many as the disks hold";
    POLICY = Redis, "maxmemory-policy", "noeviction", Word(&POLICIES),
        "Redis: which keys are evicted beyond maxmemory, such as allkeys-lru; noeviction = writes are refused";
    EVENTS = Redis, "notify-keyspace-events", "", Events,
        "Redis: the classes of keyspace events that are published, such as Ex";
    MASTER_NAMES = Redis, "sentinel-master-name", "mymaster", Names,
        "Redis: the name for which clients ask the nodes as sentinels; several names have commas between them";
    SLOWER_THAN = Redis, "slowlog-log-slower-than", "10000", Integer(-1, i64::MAX),
        "Redis: microseconds from which on SLOWLOG records a command; -1 = never";
    // Each entry takes a few kilobytes at most.
    SLOW_MAX_LEN = Redis, "slowlog-max-len", "128", Integer(0, 100_000),
        "Redis: entries of SLOWLOG that each node keeps";
    TIMEOUT = Redis, "timeout", "0", Integer(0, i32::MAX as i64),
        "Redis: seconds after which an idle client is disconnected; 0 = never";
    TRACKED_KEYS_MAX = Redis, "tracking-table-max-keys", "1000000", Integer(0, i64::MAX),
        "Redis: keys that each node remembers for client-side caches; 0 = as many as its memory allows";
}

/// The values of `maxmemory-policy`, in Redis's order.
pub const POLICIES: [&str; 10] = [
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "volatile-lrm",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "allkeys-lrm",
    "noeviction",
];

const ON_OFF: &[&str] = &["on", "off"];
/// The letters of `notify-keyspace-events`.
const EVENT_CLASSES: &str = "Ag$lshzxeKEtmdnoc";
/// The longest name, bytes, as for a label of Kubernetes.
const ZONE_BYTES_MAX: usize = 63;

const MIB: u64 = 1 << 20;
const SECOND: u64 = 1_000;
const HOUR: u64 = 3_600 * SECOND;

/// Suffixes and their factors. The first suffix that matches is used.
type Units = &'static [(&'static str, u64)];
const BYTE_UNITS: Units = &[("KiB", 1 << 10), ("MiB", MIB), ("GiB", 1 << 30)];
const TIME_UNITS: Units = &[("ms", 1), ("s", SECOND), ("m", 60 * SECOND), ("h", HOUR)];
/// Redis's units, and those of the other settings, in lower case.
#[rustfmt::skip]
const MEMORY_UNITS: Units = &[
    ("kib", 1 << 10), ("mib", MIB), ("gib", 1 << 30),
    ("kb", 1 << 10), ("mb", MIB), ("gb", 1 << 30),
    ("k", 1_000), ("m", 1_000_000), ("g", 1_000_000_000), ("b", 1),
];

impl SettingArea {
    /// Its settings, sorted by name.
    pub fn settings(self) -> impl Iterator<Item = &'static SettingSpec> {
        SETTINGS.iter().filter(move |it| it.scope == self)
    }

    /// Its setting called `name`.
    pub fn find(self, name: &str) -> Option<&'static SettingSpec> {
        self.settings().find(|it| it.name == name)
    }
}

impl SettingSpec {
    /// Converts `typed` to canonical form. The error says why it is invalid.
    pub fn check(&self, typed: &[u8]) -> Result<String, String> {
        let (name, typed) = (self.name, &*String::from_utf8_lossy(typed));
        let within = |units, min: u64, max: u64, unit: &str| match number(units, typed) {
            Some(n) if (min..=max).contains(&n) => Ok(n.to_string()),
            _ => Err(format!(
                "{name} is a number from {min} to {max}{unit}, not \"{typed}\""
            )),
        };
        let is_name =
            |it: &str| (1..=128).contains(&it.len()) && it.bytes().all(|b| b.is_ascii_graphic());
        let lower = typed.to_ascii_lowercase();
        match self.kind {
            SettingKind::Word(words) => match (self.scope, words.join(", ")) {
                (SettingArea::Placement, _) if words.contains(&typed) => Ok(typed.into()),
                (SettingArea::Placement, all) => {
                    Err(format!("{name} is one of {all}, not \"{typed}\""))
                }
                (SettingArea::Redis, _) if words.contains(&&*lower) => Ok(lower),
                (SettingArea::Redis, all) => {
                    Err(format!("argument(s) must be one of the following: {all}"))
                }
            },
            SettingKind::Count(min, max) => within(&[], min, max, ""),
            SettingKind::Bytes(min, max) => within(BYTE_UNITS, min, max, " bytes"),
            SettingKind::Millis(min, max) => within(TIME_UNITS, min, max, " milliseconds"),
            SettingKind::Zone => check_zone(typed),
            // Redis takes no plus sign and no leading zero.
            SettingKind::Integer(min, max) => {
                match typed.parse().ok().filter(|n: &i64| n.to_string() == typed) {
                    None => Err("argument couldn't be parsed into an integer".into()),
                    Some(n) if (min..=max).contains(&n) => Ok(typed.into()),
                    Some(_) => Err(format!(
                        "argument must be between {min} and {max} inclusive"
                    )),
                }
            }
            SettingKind::Memory => match number(MEMORY_UNITS, &lower).map(i64::try_from) {
                Some(Ok(bytes)) => Ok(bytes.to_string()),
                _ => Err("argument must be a memory value".into()),
            },
            SettingKind::Events => check_events(typed),
            SettingKind::Names if typed.split(',').all(is_name) => Ok(typed.into()),
            SettingKind::Names => {
                Err("argument must be names without spaces, with commas between them".into())
            }
        }
    }

    /// Whether its values are `on` and `off`.
    pub fn is_switch(&self) -> bool {
        matches!(self.kind, SettingKind::Word(words) if words == ON_OFF)
    }

    /// The name of its record in the cluster metadata.
    pub fn record_name(&self) -> String {
        format!("config/{}", self.name)
    }
}

/// Valid values of some settings. The others have their defaults.
#[derive(Clone, Debug, Default)]
pub struct SettingValues(BTreeMap<&'static str, String>);

impl SettingValues {
    /// Reads the settings of [`SettingArea::Redis`] from the records of the cluster metadata.
    pub fn new(records: &BTreeMap<String, Bytes>) -> Self {
        let stored =
            |it: &SettingSpec| Some((it.name, it.check(records.get(&it.record_name())?).ok()?));
        SettingValues(SettingArea::Redis.settings().filter_map(stored).collect())
    }

    /// Adds the settings of [`SettingArea::Placement`] from pairs of name and value.
    pub fn with<'a>(mut self, pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> Self {
        self.0.extend(pairs.into_iter().filter_map(|(name, value)| {
            let setting = SettingArea::Placement.find(name)?;
            Some((setting.name, setting.check(value.as_bytes()).ok()?))
        }));
        self
    }

    /// Sets a value. The error is that of [`SettingSpec::check`].
    pub fn set(&mut self, setting: &SettingSpec, typed: &[u8]) -> Result<(), String> {
        self.0.insert(setting.name, setting.check(typed)?);
        Ok(())
    }

    /// Whether the setting is set.
    pub fn has(&self, setting: &SettingSpec) -> bool {
        self.0.contains_key(setting.name)
    }

    /// Whether no setting is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The setting's value as it is stored, or else its default.
    pub fn text(&self, setting: &SettingSpec) -> &str {
        let value = self.0.get(setting.name);
        value.map_or(setting.default, String::as_str)
    }

    /// The value of a setting that is a number.
    pub fn number(&self, setting: &SettingSpec) -> i64 {
        self.text(setting).parse().expect("a checked number")
    }

    /// Checks that [`DATABASES`] is at least that of the cluster metadata. A lower one would hide keys.
    pub fn check_raises_databases(&self, records: &BTreeMap<String, Bytes>) -> Result<(), String> {
        let stored = SettingValues::new(records).number(&DATABASES);
        let is_enough = self.number(&DATABASES) >= stored;
        is_enough.ok_or_else(|| format!("it is {stored}, and can only be raised"))
    }

    /// Writes the settings of [`SettingArea::Redis`] that are set to the records of the cluster metadata.
    pub fn store(&self, records: &mut BTreeMap<String, Bytes>) {
        for setting in SettingArea::Redis.settings().filter(|it| self.has(it)) {
            records.insert(setting.record_name(), self.text(setting).to_owned().into());
        }
    }
}

/// Returns `typed` if it is the name of a zone, or empty. The error quotes it.
pub fn check_zone(typed: &str) -> Result<String, String> {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    if typed.len() > ZONE_BYTES_MAX || !typed.chars().all(is_allowed) || typed == "default" {
        return Err(format!(
            "the name of a zone has up to {ZONE_BYTES_MAX} letters, digits, '-', '_' and '.', and is not \"default\"; it can't be {typed:?}"
        ));
    }
    Ok(typed.to_owned())
}

/// Parses a number of bytes, such as `64MiB` or `67108864`.
pub fn bytes(typed: &str) -> Option<u64> {
    number(BYTE_UNITS, typed)
}

fn number(units: Units, typed: &str) -> Option<u64> {
    let (digits, scale) = units
        .iter()
        .find_map(|(suffix, scale)| Some((typed.strip_suffix(suffix)?, *scale)))
        .unwrap_or((typed, 1));
    let digits_only = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    digits_only
        .then(|| digits.parse::<u64>().ok()?.checked_mul(scale))
        .flatten()
}

/// Keeps the first of each letter. The form that `CONFIG GET` shows would lose an `n` beside `A`.
fn check_events(typed: &str) -> Result<String, String> {
    match typed.chars().find(|letter| "aSTIV".contains(*letter)) {
        Some('a') => Err("the event class 'a' is not supported: RangeKV has no arrays".into()),
        Some(letter) => Err(format!(
            "the event class '{letter}' is not supported: RangeKV publishes no events of single fields"
        )),
        None => typed.chars().try_fold(String::new(), |mut kept, letter| {
            if !EVENT_CLASSES.contains(letter) {
                return Err(format!(
                    "Invalid event class character. Use '{EVENT_CLASSES}'."
                ));
            }
            kept.extend((!kept.contains(letter)).then_some(letter));
            Ok(kept)
        }),
    }
}

/// The highest number of a database, by these records of the cluster metadata.
pub fn last_database(records: &BTreeMap<String, Bytes>) -> u8 {
    (SettingValues::new(records).number(&DATABASES) - 1) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sorted_and_unique_and_defaults_are_canonical() {
        assert!(SETTINGS.is_sorted_by_key(|it| (it.scope as u8, it.name)));
        for setting @ SettingSpec { name, default, .. } in SETTINGS {
            assert_eq!(SETTINGS.iter().filter(|it| it.name == *name).count(), 1);
            assert_eq!(setting.check(default.as_bytes()).as_deref(), Ok(*default));
        }
    }

    /// A number with the largest of the `units` that divides it.
    fn with_unit(units: Units, n: u64) -> String {
        let exact = units
            .iter()
            .rfind(|it| n > 0 && n.checked_rem(it.1) == Some(0));
        let (suffix, scale) = exact.copied().unwrap_or(("", 1));
        format!("{}{suffix}", n / scale)
    }

    fn reference_row(setting: &SettingSpec) -> String {
        let mut default = setting.default.to_owned();
        let mut within = |units: Units, min: u64, max: u64| {
            default = with_unit(units, setting.default.parse().unwrap());
            format!("{} to {}", with_unit(units, min), with_unit(units, max))
        };
        let values = match setting.kind {
            SettingKind::Word(words) => words.join(", "),
            SettingKind::Count(min, max) => within(&[], min, max),
            SettingKind::Bytes(min, max) => within(BYTE_UNITS, min, max),
            SettingKind::Millis(min, max) => within(TIME_UNITS, min, max),
            SettingKind::Zone => "a zone".into(),
            SettingKind::Integer(min, i64::MAX) => format!("{min} or more"),
            SettingKind::Integer(min, max) => format!("{min} to {max}"),
            SettingKind::Memory => "a size".into(),
            SettingKind::Events => format!("letters of `{EVENT_CLASSES}`"),
            SettingKind::Names => "names".into(),
        };
        let (name, help) = (setting.name, setting.help.trim_start_matches("Redis: "));
        format!("| `{name}` | {default} | {values} | {help} |\n")
    }

    #[test]
    fn reference_of_settings() {
        let mut page = String::from(
            "# Settings\n\n\
             `rangekv ctl config set NAME VALUE` changes a setting for the whole cluster, without a restart. \
             The options of one node are [flags](flags.md).\n",
        );
        for (scope, heading) in [
            (
                SettingArea::Placement,
                "Cluster\n\nTimes take `ms`, `s`, `m` or `h`. Sizes take `KiB`, `MiB` or `GiB`.",
            ),
            (
                SettingArea::Redis,
                "Redis\n\n`CONFIG GET` and `CONFIG SET` know these, too.",
            ),
        ] {
            page += &format!(
                "\n## {heading}\n\n| name | default | values | meaning |\n|---|---|---|---|\n"
            );
            page.extend(scope.settings().map(reference_row));
        }
        rangekv_testing::golden_page("docs/reference/settings.md", &page);
    }

    #[test]
    fn values_are_read_as_redis_reads_them() {
        for (setting, typed, stored) in [
            (MEMORY_MAX, "1k", Some("1000")),
            (MEMORY_MAX, "1KB", Some("1024")),
            (MEMORY_MAX, "1MiB", Some("1048576")),
            (MEMORY_MAX, "07b", Some("7")),
            (MEMORY_MAX, "9223372036854775808", None),
            (SLOWER_THAN, "-1", Some("-1")),
            (SLOWER_THAN, "-0", None),
            (SLOWER_THAN, "+1", None),
            (SLOWER_THAN, "01", None),
            (POLICY, "AllKeys-LRU", Some("allkeys-lru")),
            (EVENTS, "AnnEA", Some("AnE")),
            (MASTER_NAMES, "a,", None),
        ] {
            assert_eq!(
                setting.check(typed.as_bytes()).ok().as_deref(),
                stored,
                "{typed}"
            );
        }
    }
}
