//! The faults of a run. Each seed draws which classes of faults are on, and how strong each is. This is "swarm
//! testing": a run with all faults finds other bugs than a run with two of them.
//!
//! All values are drawn even if their class is off, so switching a class off changes nothing else.

use crate::world::random::{log_uniform, stream};
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use std::fmt;
use std::str::FromStr;

macro_rules! classes {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// A class of faults, or of other disturbing events.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
        pub enum Class { $($(#[$doc])* $name,)* }

        impl Class {
            /// All classes.
            pub const ALL: &[Class] = &[$(Class::$name,)*];

            /// The name that is printed and accepted by `--without`.
            pub fn name(self) -> &'static str {
                match self { $(Class::$name => $text,)* }
            }
        }
    };
}

classes! {
    /// Messages get lost.
    Loss = "loss",
    /// Messages arrive twice.
    Duplicate = "duplicate",
    /// Messages are delayed, some of them for a long time.
    Delay = "delay",
    /// Messages overtake each other.
    Reorder = "reorder",
    /// Groups of stores can't reach each other.
    Partition = "partition",
    /// Partitions work in one direction: a store can send but not receive, or the reverse.
    OneWay = "one-way",
    /// Links hold messages back and deliver them later.
    Clog = "clog",
    /// Single stores crash and restart.
    Crash = "crash",
    /// All stores crash at once.
    CrashAll = "crash-all",
    /// Some crashes are power cuts: unsynced log writes are lost or torn, and the monotonic clock restarts.
    PowerCut = "power-cut",
    /// Processes are paused for a while.
    Pause = "pause",
    /// Leaders stop receiving, are then paused, and get old replies when they continue.
    Deafen = "deafen",
    /// A voter restarts and forgets that it has heard from the leader, while another replica campaigns.
    Amnesia = "amnesia",
    /// Clocks run at different rates; wall clocks differ and jump.
    Clock = "clock",
    /// Syncs are slow at times, or hang.
    SlowDisk = "slow-disk",
    /// Disks are full at times.
    DiskFull = "disk-full",
    /// The state engine is flushed at random times, not only when the store asks for it.
    Flush = "flush",
    /// Local reads are delayed between reading and validation.
    SlowReader = "slow-reader",
    /// Requests and responses of clients get lost.
    ClientLoss = "client-loss",
    /// Ranges split.
    Split = "split",
    /// Leaders are transferred.
    Transfer = "transfer",
    /// Replicas are added, promoted, demoted, removed.
    Membership = "membership",
    /// Logs are short, so that lagging replicas need a snapshot.
    SmallLogs = "small-logs",
    /// A store loses its disk for good, and a new store joins.
    Wipe = "wipe",
    /// The placement driver runs.
    Placement = "placement",
    /// Stores are drained, and used again.
    Drain = "drain",
    /// Neighbouring ranges merge.
    Merge = "merge",
    /// All clients pause at times, and groups quiesce sooner.
    Lull = "lull",
    /// The clock of one machine is wrong by minutes or hours.
    WrongClock = "wrong-clock",
    /// The stores are upgraded to a pretended next version, at different times.
    Upgrade = "upgrade",
    /// The setting `election-timeout` changes, and each store hears of it at its own time or never.
    ElectionTimeout = "election-timeout",
    /// Links between stores end although both processes live.
    LinkReset = "link-reset",
    /// The machines begin empty, start at different times, and found their cluster.
    Bootstrap = "bootstrap",
    /// An administrator types commands of `rangekv ctl`.
    Commands = "commands",
    /// Snapshots stand still for seconds, while their ranges change.
    SlowSnapshot = "slow-snapshot",
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Class {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        Class::ALL
            .iter()
            .copied()
            .find(|c| c.name() == s)
            .ok_or_else(|| {
                let names: Vec<&str> = Class::ALL.iter().map(|c| c.name()).collect();
                format!("no fault class {s:?}; there are {}", names.join(", "))
            })
    }
}

/// How the clock of one machine is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wrong {
    /// It is ahead from the start.
    Ahead,
    /// It is set back while the cluster runs. It can't be wrong from the start, because a new cluster doesn't know
    /// the time yet.
    Behind,
    /// It jumps ahead, back, and to the correct time, again and again.
    Jumping,
    /// It runs far too fast: it advances by minutes each second.
    Drifting,
}

/// The faults of one run. If an interval is 0, the fault never happens.
#[derive(Clone, Debug)]
pub struct Faults {
    /// The classes that are on.
    pub classes: Vec<Class>,
    /// Number of stores at the beginning: 3 or 5.
    pub stores: usize,
    /// Time until all faults end.
    pub duration: Time,
    /// The nemesis begins after this time.
    pub calm: Time,
    /// Share of messages lost.
    pub loss: f64,
    /// Share of messages duplicated.
    pub duplicate: f64,
    /// Mean delay of a message.
    pub delay_mean: Time,
    /// Share of messages that take 40 times as long.
    pub delay_tail: f64,
    /// Whether messages overtake each other.
    pub reorder: bool,
    /// Mean time between partitions.
    pub partition_every: Time,
    /// Longest partition.
    pub partition_max: Time,
    /// Share of partitions that are one-way.
    pub one_way: f64,
    /// Mean time between clogs.
    pub clog_every: Time,
    /// Mean time between crashes.
    pub crash_every: Time,
    /// Share of crashes that hit all stores.
    pub crash_all: f64,
    /// Longest time that a crashed store is down.
    pub down_max: Time,
    /// Share of crashes that are power cuts.
    pub power_cut: f64,
    /// Mean time between pauses.
    pub pause_every: Time,
    /// Longest pause.
    pub pause_max: Time,
    /// Mean time between leaders that stop receiving and are paused.
    pub deafen_every: Time,
    /// One store after the other gets no cluster metadata for seconds. If it has just started, it sends no heartbeat meanwhile.
    pub withholds_metadata: bool,
    /// Mean time between restarts that make a voter forget the leader.
    pub amnesia_every: Time,
    /// Clock rates lie in 1,000 ± this.
    pub clock_rate: u64,
    /// Wall clocks differ, and jump, by at most this many ms.
    pub wall_jump_ms: i64,
    /// Mean time between jumps of a wall clock.
    pub wall_jump_every: Time,
    /// The machine with the wrong clock, how it is wrong, and by how many ms.
    pub wrong_clock: Option<(usize, Wrong, i64)>,
    /// Mean sync latency.
    pub sync_mean: Time,
    /// Mean time between slow phases of a disk.
    pub slow_disk_every: Time,
    /// Mean sync latency in a slow phase.
    pub slow_sync_mean: Time,
    /// Mean time between full disks.
    pub disk_full_every: Time,
    /// Mean time between flushes of a store's state.
    pub flush_every: Time,
    /// Share of local reads that are delayed.
    pub slow_reader: f64,
    /// Share of client messages lost.
    pub client_loss: f64,
    /// Mean time between splits.
    pub split_every: Time,
    /// Mean time between steps towards a merge.
    pub merge_every: Time,
    /// Mean time between leader transfers.
    pub transfer_every: Time,
    /// Mean time between membership changes.
    pub membership_every: Time,
    /// Mean time between starts and ends of draining.
    pub drain_every: Time,
    /// Whether logs are short.
    pub small_logs: bool,
    /// When a store loses its disk; 0 = never.
    pub wipe_at: Time,
    /// Mean time between lulls.
    pub lull_every: Time,
    /// Longest lull.
    pub lull_max: Time,
    /// Time without requests after which a group may quiesce.
    pub idle: Time,
    /// Mean time between changes of `election-timeout`.
    pub timeout_change_every: Time,
    /// Share of these changes of which a store never hears.
    pub timeout_unheard: f64,
    /// Share of the links to a store that is cut off or paused that end at each check.
    pub silent_link_reset: f64,
    /// Share of the other links that end at each check.
    pub healthy_link_reset: f64,
    /// The zone of each store; empty = no zones.
    pub zones: &'static [&'static str],
    /// Stores shut out copies of data directories. A start then waits for the other stores.
    pub has_witnesses: bool,
}

impl Faults {
    /// No faults.
    pub fn none() -> Faults {
        Faults {
            withholds_metadata: false,
            ..Faults::draw(0, Class::ALL)
        }
    }

    /// The faults of `seed`, without the classes in `without`.
    pub fn draw(seed: u64, without: &[Class]) -> Faults {
        Faults::draw_with(seed, None, without)
    }

    /// As [`draw`](Self::draw), with the class `needed` in any case.
    pub fn draw_with(seed: u64, needed: Option<Class>, without: &[Class]) -> Faults {
        let mut rng = stream(seed, "faults");
        let mut classes = Faults::draw_classes(&mut rng);
        classes.retain(|class| !without.contains(class) && Some(*class) != needed);
        classes.extend(needed);
        if !classes.contains(&Class::Placement) {
            let need_it = [Class::Upgrade, Class::Bootstrap, Class::Commands];
            classes.retain(|class| !need_it.contains(class));
        }
        let on = |class| classes.contains(&class);
        let every = |on: bool, time: Time| if on { time } else { 0 };
        let share = |on: bool, share: f64| if on { share } else { 0.0 };
        let mut uniform = |low: f64, high: f64| rng.random_range(low..high);
        // Squared, to make low rates more likely: high rates let little else happen.
        let loss = uniform(0.0, 0.55).powi(2);
        let duplicate = uniform(0.0, 0.45).powi(2);
        let delay_tail = uniform(0.0, 0.02);
        let one_way = uniform(0.2, 1.0);
        let crash_all = uniform(0.05, 0.5);
        let power_cut = uniform(0.3, 1.0);
        let slow_reader = uniform(0.05, 0.5);
        let client_loss = uniform(0.0, 0.05);
        let timeout_unheard = [0.0, 0.1, 0.5][rng.random_range(0..3)];
        let silent_link_reset = [0.05, 0.5, 1.0][rng.random_range(0..3)];
        let healthy_link_reset = [0.0, 0.01, 0.2][rng.random_range(0..3)];
        let stores = if rng.random_bool(0.6) { 3 } else { 5 };
        let duration = rng.random_range(6 * SEC..16 * SEC);
        let mut time = |low: Time, high: Time| log_uniform(&mut rng, low, high);
        let mut own_rng = stream(seed, "whose clock is wrong");
        let kinds = [Wrong::Ahead, Wrong::Behind, Wrong::Jumping, Wrong::Drifting];
        let wrong_clock = (
            own_rng.random_range(0..stores),
            kinds[own_rng.random_range(0..kinds.len())],
            log_uniform(&mut own_rng, 600_000, 36_000_000) as i64,
        );
        let delay_mean = time(MS, 40 * MS);
        // Of three stores without one, two clocks are left. If those differ, stores may have to take the earlier one.
        let falls_behind = matches!(wrong_clock.1, Wrong::Behind | Wrong::Jumping);
        let is_undecidable = falls_behind && on(Class::Wipe) && stores == 3;
        Faults {
            wrong_clock: (on(Class::WrongClock) && !is_undecidable).then_some(wrong_clock),
            stores,
            duration,
            calm: 0,
            loss: share(on(Class::Loss), loss),
            duplicate: share(on(Class::Duplicate), duplicate),
            delay_mean: [200_000, delay_mean][usize::from(on(Class::Delay))],
            delay_tail: share(on(Class::Delay), delay_tail),
            reorder: on(Class::Reorder),
            partition_every: every(on(Class::Partition), time(SEC, 6 * SEC)),
            partition_max: time(200 * MS, 6 * SEC),
            one_way: share(on(Class::OneWay), one_way),
            clog_every: every(on(Class::Clog), time(500 * MS, 5 * SEC)),
            crash_every: every(on(Class::Crash), time(700 * MS, 6 * SEC)),
            crash_all: share(on(Class::CrashAll), crash_all),
            down_max: time(20 * MS, 4 * SEC),
            power_cut: share(on(Class::PowerCut), power_cut),
            pause_every: every(on(Class::Pause), time(700 * MS, 6 * SEC)),
            pause_max: time(100 * MS, 5 * SEC),
            withholds_metadata: seed.is_multiple_of(3),
            deafen_every: every(on(Class::Deafen), time(SEC, 6 * SEC)),
            amnesia_every: every(on(Class::Amnesia), time(SEC, 6 * SEC)),
            clock_rate: if on(Class::Clock) { time(1, 100) } else { 0 },
            wall_jump_ms: if on(Class::Clock) {
                time(1, 60_000) as i64
            } else {
                0
            },
            wall_jump_every: every(on(Class::Clock), time(SEC, 8 * SEC)),
            sync_mean: time(50_000, 3 * MS),
            slow_disk_every: every(on(Class::SlowDisk), time(SEC, 8 * SEC)),
            slow_sync_mean: time(10 * MS, 500 * MS),
            disk_full_every: every(on(Class::DiskFull), time(2 * SEC, 8 * SEC)),
            flush_every: every(on(Class::Flush), time(50 * MS, 4 * SEC)),
            slow_reader: share(on(Class::SlowReader), slow_reader),
            client_loss: share(on(Class::ClientLoss), client_loss),
            split_every: every(on(Class::Split), time(400 * MS, 5 * SEC)),
            merge_every: every(on(Class::Merge), time(40 * MS, SEC)),
            transfer_every: every(on(Class::Transfer), time(200 * MS, 4 * SEC)),
            membership_every: every(on(Class::Membership), time(150 * MS, 3 * SEC)),
            small_logs: on(Class::SmallLogs),
            wipe_at: every(on(Class::Wipe), time(SEC, 5 * SEC)),
            lull_every: every(on(Class::Lull), time(SEC, 5 * SEC)),
            lull_max: time(SEC, 8 * SEC),
            idle: if on(Class::Lull) {
                time(100 * MS, SEC)
            } else {
                time(100 * MS, 10 * SEC)
            },
            drain_every: every(
                on(Class::Drain) && on(Class::Placement),
                time(2 * SEC, 8 * SEC),
            ),
            timeout_change_every: every(on(Class::ElectionTimeout), time(500 * MS, 8 * SEC)),
            timeout_unheard,
            silent_link_reset: share(on(Class::LinkReset), silent_link_reset),
            healthy_link_reset: share(on(Class::LinkReset), healthy_link_reset),
            zones: &[],
            has_witnesses: false,
            classes,
        }
    }

    /// The classes of faults that a run has.
    fn draw_classes(rng: &mut impl RngExt) -> Vec<Class> {
        // Some runs have a few classes and some have most of them.
        let density = [0.15, 0.4, 0.7][rng.random_range(0..3)];
        Class::ALL
            .iter()
            .copied()
            .filter(|class| {
                let share = match class {
                    // These classes hide other bugs, or end the run's chances to find any.
                    Class::CrashAll | Class::DiskFull | Class::Wipe => density / 2.5,
                    Class::Amnesia | Class::Deafen => 0.3,
                    Class::Upgrade
                    | Class::Bootstrap
                    | Class::WrongClock
                    | Class::ElectionTimeout => 0.4,
                    Class::Placement | Class::LinkReset => 0.5,
                    // Merges need many other faults to go wrong.
                    Class::Merge => 0.7,
                    _ => density,
                };
                rng.random_bool(share)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switching_a_class_off_changes_nothing_else() {
        for seed in 0..200 {
            let all = Faults::draw(seed, &[]);
            let less = Faults::draw(seed, &[Class::Crash]);
            assert_eq!(less.crash_every, 0);
            assert!(!less.classes.contains(&Class::Crash));
            assert_eq!(
                (
                    all.stores,
                    all.duration,
                    all.loss,
                    all.transfer_every,
                    all.sync_mean
                ),
                (
                    less.stores,
                    less.duration,
                    less.loss,
                    less.transfer_every,
                    less.sync_mean
                )
            );
        }
    }

    #[test]
    fn each_class_is_on_in_some_seeds_and_off_in_others() {
        for class in Class::ALL {
            let on = (0..300)
                .filter(|seed| Faults::draw(*seed, &[]).classes.contains(class))
                .count();
            assert!(
                (25..250).contains(&on),
                "{class} is on in {on} of 300 seeds"
            );
            assert_eq!(class.name().parse(), Ok(*class));
        }
        assert!("meteor".parse::<Class>().is_err());
    }
}
