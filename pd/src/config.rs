//! The [settings](rangekv_proto::settings) of the placement driver, as the schedulers use them.

use rangekv_proto::internal::PlacementState;
use rangekv_proto::settings::*;
use std::collections::BTreeSet;

/// The number of voters that a range should have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReplicationMode {
    /// The largest odd number ≤ min(stores, 5).
    #[default]
    Auto,
    /// 1, 3 or 5.
    Fixed(usize),
}

impl ReplicationMode {
    /// `auto` or a number, in canonical form.
    fn of(value: &str) -> Self {
        value.parse().map_or(Self::Auto, Self::Fixed)
    }

    /// The number of voters that a range should have if there are enough stores.
    pub fn replicas_max(self) -> usize {
        match self {
            Self::Auto => 5,
            Self::Fixed(n) => n,
        }
    }

    /// The number of voters that a range should have in a cluster of `stores` stores. It is always
    /// odd: an even number survives no more failures than the odd number below it.
    pub fn replicas(self, stores: usize) -> usize {
        match stores.min(self.replicas_max()) {
            0 | 1 => 1,
            n => n - (n + 1) % 2,
        }
    }
}

const MIB: u64 = 1 << 20;

/// The configuration as the schedulers use it. A field without a comment is the setting of its name.
#[allow(missing_docs, reason = "the table of settings explains them")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    pub election_timeout_ms: u64,
    pub heartbeat_interval_ms: u64,
    pub leader_balance_tolerance: u64,
    pub leader_transfer_cooldown_ms: u64,
    pub leader_transfers_max: u64,
    /// `leader-zone`; empty = any.
    pub leader_zone: String,
    /// `max-store-down-time`.
    pub max_store_down_ms: u64,
    /// Names of the switches that are off.
    pub off: BTreeSet<&'static str>,
    /// `placement-replicas`; `None` = `manual`.
    pub placement_replicas: Option<ReplicationMode>,
    pub range_merge_after_ms: u64,
    pub range_split_qps: u64,
    /// `range-split-size`; `u64::MAX` = no limit.
    pub range_split_bytes: u64,
    /// `range-spread-size`.
    pub range_spread_bytes: u64,
    pub replica_balance_tolerance: u64,
    pub replica_check_interval_ms: u64,
    /// `replica-check-rate`, bytes per second.
    pub replica_check_rate: u64,
    pub replica_moves_max: u64,
    pub replication_factor: ReplicationMode,
    pub slow_store_well_after_ms: u64,
    /// `stop-lease-time`.
    pub stop_lease_ms: u64,
    pub store_silent_after_ms: u64,
    pub store_snapshots_max: u64,
}

impl Config {
    /// Reads pairs of name and value from `PlacementState::config` or `HeartbeatReply::config`. A
    /// setting that is absent, or has a value that this version doesn't know, gets its default.
    pub fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> Config {
        let pairs = Vec::from_iter(pairs);
        let stored = |name: &str| pairs.iter().find(|it| it.0 == name).map(|it| it.1.as_str());
        // A cluster that release 0.1.0 has founded may have stored this second way to switch merges off.
        let never_merges =
            stored("range-merge-size") == Some("0") && stored(RANGE_MERGE.name).is_none();
        let values = SettingValues::default().with(pairs);
        let number = |setting: &SettingSpec| values.number(setting) as u64;
        Config {
            election_timeout_ms: number(&ELECTION_TIMEOUT),
            leader_zone: values.text(&LEADER_ZONE).into(),
            heartbeat_interval_ms: number(&HEARTBEAT_INTERVAL),
            leader_balance_tolerance: number(&LEADER_BALANCE_TOLERANCE),
            leader_transfer_cooldown_ms: number(&LEADER_TRANSFER_COOLDOWN),
            leader_transfers_max: number(&LEADER_TRANSFERS_MAX),
            max_store_down_ms: number(&MAX_STORE_DOWN_TIME),
            off: SettingArea::Placement
                .settings()
                .filter(|s| s.is_switch() && values.text(s) == "off")
                .map(|s| s.name)
                .chain(never_merges.then_some(RANGE_MERGE.name))
                .collect(),
            placement_replicas: match values.text(&PLACEMENT_REPLICAS) {
                "manual" => None,
                factor => Some(ReplicationMode::of(factor)),
            },
            range_merge_after_ms: number(&RANGE_MERGE_AFTER),
            range_split_qps: number(&RANGE_SPLIT_QPS),
            range_split_bytes: match number(&RANGE_SPLIT_SIZE) {
                0 => u64::MAX,
                bytes => bytes.max(MIB),
            },
            range_spread_bytes: number(&RANGE_SPREAD_SIZE),
            replica_balance_tolerance: number(&REPLICA_BALANCE_TOLERANCE),
            replica_check_interval_ms: number(&REPLICA_CHECK_INTERVAL),
            replica_check_rate: number(&REPLICA_CHECK_RATE),
            replica_moves_max: number(&REPLICA_MOVES_MAX),
            replication_factor: ReplicationMode::of(values.text(&REPLICATION_FACTOR)),
            slow_store_well_after_ms: number(&SLOW_STORE_WELL_AFTER),
            stop_lease_ms: number(&STOP_LEASE_TIME),
            store_silent_after_ms: number(&STORE_SILENT_AFTER),
            store_snapshots_max: number(&STORE_SNAPSHOTS_MAX),
        }
    }

    /// Whether the switch `name` is on.
    pub fn is_on(&self, name: &str) -> bool {
        !self.off.contains(name)
    }

    /// The configuration in `state`, with defaults filled in.
    pub fn of(state: &PlacementState) -> Config {
        Config::from_pairs(&state.config)
    }
}

impl Default for Config {
    fn default() -> Self {
        Config::from_pairs([])
    }
}

/// Converts `typed`, a value of setting `name`, to canonical form. The error says why it is
/// invalid.
pub fn check(name: &str, typed: &str) -> Result<String, String> {
    match SettingArea::Placement.find(name) {
        Some(setting) => setting.check(typed.as_bytes()),
        None => {
            let known: Vec<&str> = SettingArea::Placement.settings().map(|s| s.name).collect();
            Err(format!(
                "unknown configuration name \"{name}\"; known names: {}",
                known.join(", ")
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn auto_is_the_largest_odd_number_up_to_five() {
        let auto: Vec<_> = (0..8).map(|n| ReplicationMode::Auto.replicas(n)).collect();
        assert_eq!(auto, [1, 1, 1, 3, 3, 5, 5, 5]);
        let three: Vec<_> = (0..8)
            .map(|n| ReplicationMode::Fixed(3).replicas(n))
            .collect();
        assert_eq!(three, [1, 1, 1, 3, 3, 3, 3, 3]);
    }

    #[test]
    fn values() {
        for (name, typed, result) in [
            ("range-split-size", "64MiB", Ok("67108864")),
            ("range-split-size", "1048576", Ok("1048576")),
            ("range-split-size", "1GiB", Ok("1073741824")),
            ("store-silent-after", "5s", Ok("5000")),
            ("store-silent-after", "1500ms", Ok("1500")),
            ("store-silent-after", "2m", Ok("120000")),
            ("replication-factor", "3", Ok("3")),
            (
                "replication-factor",
                "4",
                Err("replication-factor is one of auto, 1, 3, 5, not \"4\""),
            ),
            (
                "leader-transfers-max",
                "0",
                Err("leader-transfers-max is a number from 1 to 64, not \"0\""),
            ),
            (
                "leader-transfers-max",
                "+1",
                Err("leader-transfers-max is a number from 1 to 64, not \"+1\""),
            ),
            (
                "range-split-size",
                "99999999999999GiB",
                Err(
                    "range-split-size is a number from 0 to 1125899906842624 bytes, not \"99999999999999GiB\"",
                ),
            ),
        ] {
            let checked = check(name, typed);
            assert_eq!(
                checked.as_deref().map_err(String::as_str),
                result,
                "{name} {typed}"
            );
        }
        let unknown = check("replicas", "3").unwrap_err();
        assert!(unknown.starts_with("unknown configuration name \"replicas\"; known names: auto-"));
        assert!(unknown.contains("replication-factor"));
    }

    #[test]
    fn what_is_not_understood_has_its_default() {
        let (name, value) = ("replication-factor".to_owned(), "seven".to_owned());
        assert_eq!(Config::from_pairs([(&name, &value)]), Config::default());
        assert_eq!(Config::default().replication_factor, ReplicationMode::Auto);
        let retired = "range-merge-size".to_owned();
        assert_eq!(Config::from_pairs([(&retired, &value)]), Config::default());
        let [zero, merge, on] = ["0", "range-merge", "on"].map(String::from);
        assert!(!Config::from_pairs([(&retired, &zero)]).is_on(&merge));
        assert!(Config::from_pairs([(&retired, &zero), (&merge, &on)]).is_on(&merge));
        let three = "3".to_owned();
        let config = Config::from_pairs([(&name, &three)]);
        assert_eq!(config.replication_factor, ReplicationMode::Fixed(3));
    }

    proptest! {
        #[test]
        fn canonical_form_is_a_fixed_point(i in 0..SETTINGS.len(), typed in "[0-9]{1,6}(ms|s|MiB|GiB|)|auto|on") {
            if let Ok(stored) = SETTINGS[i].check(typed.as_bytes()) {
                prop_assert_eq!(SETTINGS[i].check(stored.as_bytes()), Ok(stored));
            }
        }

        #[test]
        fn no_value_panics(i in 0..SETTINGS.len(), typed in ".*") {
            let _ = SETTINGS[i].check(typed.as_bytes());
        }
    }
}
