//! The seeds that every change must pass, and those of the long tier. `./x sim` runs any others.
//!
//! The usual tests have fixed seeds. Those of the long tier begin at `RANGEKV_FIRST_SEED`, which is 1 by default. A failing seed
//! prints the command that repeats it.

mod checker;
mod debts;
mod eviction;
mod marks;
mod races;
mod scaling;

use rangekv_sim::cluster::Cluster;
use rangekv_sim::faults::{Class, Faults};
use rangekv_sim::measures::colocate::{Steady, settle};
use rangekv_sim::measures::consistency::change_records;
use rangekv_sim::measures::dead_link::kill_link;
use rangekv_sim::measures::failover::{Case, failover};
use rangekv_sim::measures::full_disk::fill_disks;
use rangekv_sim::measures::health_history::record_a_night;
use rangekv_sim::measures::hung_disk::hang_disk;
use rangekv_sim::measures::limp::{Limp, all_limp, limp};
use rangekv_sim::measures::maintenance::{replace_store, stop_together};
use rangekv_sim::measures::narrow::drain_slowly;
use rangekv_sim::measures::outage::{Outage, hold, lose_one_of_three, reshape_in_health};
use rangekv_sim::measures::zones::lose_zones;
use rangekv_sim::run::{Clients, Report, RunParameters, run};
use rangekv_sim::timing::restart_under_a_long_lease;
use rangekv_sim::world::schedule::{MS, SEC};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// Runs `seeds` on all cores. Returns the reports, sorted by seed.
fn run_all(seeds: std::ops::Range<u64>, one: impl Fn(u64) -> Report + Sync) -> Vec<(u64, Report)> {
    let next = AtomicU64::new(seeds.start);
    let reports = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, |n| n.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let report = one(seed);
                    reports.lock().unwrap().push((seed, report));
                }
            });
        }
    });
    let mut reports = reports.into_inner().unwrap();
    reports.sort_by_key(|(seed, _)| *seed);
    reports
}

/// Fails if a seed failed, and prints the commands that repeat the failing runs.
fn none_failed(reports: &[(u64, Report)], of: impl Fn(u64) -> RunParameters) {
    let failed = |(seed, r): &(u64, Report)| {
        let command = of(*seed).command();
        Some(format!("{command}: {}", r.failure.as_ref()?))
    };
    let failed: Vec<String> = reports.iter().filter_map(failed).collect();
    assert!(
        failed.is_empty(),
        "{} seeds failed\n{}",
        failed.len(),
        failed.join("\n")
    );
}

/// Runs seeds 1 to `last`, none of which may fail. Returns a function that adds up a metric of all runs.
fn sums(last: u64, of: fn(u64) -> RunParameters) -> impl Fn(fn(&Report) -> u64) -> u64 {
    let reports = run_all(1..last + 1, |seed| run(&of(seed)));
    none_failed(&reports, of);
    move |metric| reports.iter().map(|(_, report)| metric(report)).sum()
}

/// Fails if something happened too rarely to test anything. Each row: name, count, and minimum.
fn at_least(happened: &[(&str, u64, u64)]) {
    for (what, count, _) in happened {
        println!("{count:9} {what}");
    }
    for (what, count, least) in happened {
        assert!(count >= least, "{count} {what}, expected at least {least}");
    }
}

#[test]
fn fixed_seeds() {
    let sum = sums(150, |seed| Clients::Plain.run(seed));
    at_least(&[
        (
            "operations with a reply",
            sum(|r| r.operations.0 as u64),
            50_000,
        ),
        (
            "operations of unknown outcome",
            sum(|r| r.operations.1 as u64),
            250,
        ),
        (
            "lost replies that were found out",
            sum(|r| r.counts.found_done),
            50,
        ),
        (
            "lost writes that were sent again",
            sum(|r| r.counts.found_absent),
            50,
        ),
        ("elections", sum(|r| r.elections.0), 1_000),
        (
            "entries compared between replicas",
            sum(|r| r.elections.1),
            25_000,
        ),
        (
            "reads without the worker",
            sum(|r| r.counts.local_reads),
            5_000,
        ),
        ("reads at followers", sum(|r| r.counts.follower_reads), 500),
        (
            "reads that were not valid after all",
            sum(|r| r.counts.invalid_reads),
            25,
        ),
        (
            "parts of values sent ahead of their command",
            sum(|r| r.counts.uploaded_chunks),
            2_500,
        ),
        (
            "strings fetched in parts",
            sum(|r| r.counts.downloads),
            1_000,
        ),
        ("crashes", sum(|r| r.counts.crashes), 200),
        (
            "log writes lost in power cuts",
            sum(|r| r.counts.lost_writes),
            5,
        ),
        (
            "syncs that no round waited for",
            sum(|r| r.counts.syncs_later),
            50_000,
        ),
        (
            "rounds of secondary workers",
            sum(|r| r.counts.secondary_rounds),
            5_000,
        ),
        ("partitions", sum(|r| r.counts.partitions), 100),
        ("pauses", sum(|r| r.counts.pauses), 200),
        ("splits", sum(|r| r.counts.splits), 50),
        ("merges", sum(|r| r.counts.merges), 50),
        ("transfers", sum(|r| r.counts.transfers), 250),
        ("membership changes", sum(|r| r.counts.member_changes), 250),
        ("snapshots", sum(|r| r.counts.snapshots), 100),
        ("groups quiesced", sum(|r| r.counts.quiesced), 250),
        ("replicas woken", sum(|r| r.counts.woken), 250),
        (
            "keyspace scans over all ranges",
            sum(|r| r.counts.keyspace_scans),
            1_000,
        ),
        ("removals of all keys", sum(|r| r.counts.flushes), 50),
        ("transactions", sum(|r| r.counts.transactions), 250),
        (
            "heartbeats that the placement driver answered",
            sum(|r| r.counts.heartbeats),
            15_000,
        ),
        ("stores that joined", sum(|r| r.counts.joins), 3),
        (
            "pages of garbage collection",
            sum(|r| r.counts.gc_pages),
            30,
        ),
        ("commands of rangekv ctl", sum(|r| r.counts.commands), 200),
        ("its orders", sum(|r| r.counts.orders), 500),
        ("timeouts heard", sum(|r| r.counts.timeouts_heard), 300),
        ("bytes compared", sum(|r| r.counts.checked_bytes), 20_000),
        ("links that ended", sum(|r| r.counts.disconnects), 2_500),
    ]);
}

/// Without them the simulation checks much less, and would pass all the same.
#[test]
fn debug_assertions_are_on() {
    let checked = std::panic::catch_unwind(|| debug_assert!(false));
    assert!(checked.is_err(), "run the tests without --release");
}

/// Counters in items: no increment is lost or counted twice.
#[test]
fn fixed_seeds_of_items() {
    let sum = sums(50, |seed| Clients::Items.run(seed));
    at_least(&[
        (
            "operations with a reply",
            sum(|r| r.operations.0 as u64),
            15_000,
        ),
        (
            "operations of unknown outcome",
            sum(|r| r.operations.1 as u64),
            25,
        ),
        ("elections", sum(|r| r.elections.0), 250),
        (
            "commands through a gateway",
            sum(|r| r.counts.single_calls),
            1_500,
        ),
        ("splits", sum(|r| r.counts.splits), 15),
        ("merges", sum(|r| r.counts.merges), 15),
        (
            "transactions sent again that were known",
            sum(|r| r.counts.repeated),
            10,
        ),
    ]);
}

/// Transactions over several ranges have one order, which agrees with real time.
#[test]
fn fixed_seeds_of_cross_range_keys() {
    let sum = sums(60, |seed| Clients::CrossRange.run(seed));
    at_least(&[
        (
            "writes over several ranges",
            sum(|r| r.counts.cross_range),
            3_000,
        ),
        (
            "transactions that others were to end",
            sum(|r| r.counts.orphans),
            30,
        ),
        (
            "transactions for sequencers",
            sum(|r| r.counts.forwarded),
            1_200,
        ),
        (
            "members that shared a batch",
            sum(|r| r.counts.members - r.counts.batches),
            180,
        ),
        ("groups", sum(|r| r.counts.groups), 600),
        (
            "members that shared a group",
            sum(|r| r.counts.group_members - r.counts.groups),
            60,
        ),
        ("snapshot reads", sum(|r| r.counts.snapshot_reads), 300),
        ("repeated reads", sum(|r| r.counts.reads_repeated), 60),
        ("stores that were at work", sum(|r| r.counts.at_work), 60),
        (
            "idempotency records that were read",
            sum(|r| r.counts.fenced),
            18,
        ),
        ("crashes", sum(|r| r.counts.crashes), 60),
        ("splits", sum(|r| r.counts.splits), 18),
        ("merges", sum(|r| r.counts.merges), 18),
    ]);
}

/// Indexes hold what their table implies, and its stream has each change once.
#[test]
fn fixed_seeds_of_tables() {
    let sum = sums(40, |seed| Clients::Tables.run(seed));
    at_least(&[
        ("entries of indexes", sum(|r| r.counts.entries), 4_000),
        ("changes in streams", sum(|r| r.counts.changes), 2_000),
        ("closed shards", sum(|r| r.counts.shards), 2),
        ("items of backfills", sum(|r| r.counts.backfilled), 500),
        ("transactions", sum(|r| r.counts.cross_range), 800),
        ("splits", sum(|r| r.counts.splits), 20),
        ("absorbed ranges", sum(|r| r.counts.absorbed), 4),
        ("crashes", sum(|r| r.counts.crashes), 20),
    ]);
}

/// A search sees each write that was acknowledged before it.
#[test]
fn fixed_seeds_of_search() {
    let sum = sums(24, |seed| Clients::Search.run(seed));
    at_least(&[
        ("hits", sum(|r| r.counts.entries), 3_000),
        ("transactions", sum(|r| r.counts.cross_range), 600),
        ("splits", sum(|r| r.counts.splits), 18),
        ("absorbed ranges", sum(|r| r.counts.absorbed), 3),
        ("snapshots", sum(|r| r.counts.snapshots), 3),
        ("crashes", sum(|r| r.counts.crashes), 18),
    ]);
}

/// Each restore point is a state that the cluster had between the first barrier of its consistent point and the first release.
#[test]
fn fixed_seeds_of_backups() {
    let sum = sums(48, RunParameters::of_backups);
    at_least(&[
        ("restore points", sum(|r| r.counts.points), 1_200),
        ("full backups", sum(|r| r.counts.full_backups), 90),
        ("groups", sum(|r| r.counts.groups), 150),
        (
            "members that shared a group",
            sum(|r| r.counts.group_members - r.counts.groups),
            15,
        ),
        ("snapshot reads", sum(|r| r.counts.snapshot_reads), 75),
        ("gaps", sum(|r| r.counts.gaps), 18),
        ("lost races", sum(|r| r.counts.lost_races), 1),
        ("removed objects", sum(|r| r.counts.removed_objects), 120),
        ("crashes", sum(|r| r.counts.crashes), 30),
        ("absorbed ranges", sum(|r| r.counts.absorbed), 12),
    ]);
}

/// Garbage collection and eviction remove all garbage, and nothing else.
#[test]
fn fixed_seeds_of_a_cache() {
    let sum = sums(24, |seed| Clients::Cache.run(seed));
    at_least(&[
        ("hashes that were read", sum(|r| r.counts.entries), 1_000),
        ("evicted keys", sum(|r| r.counts.evicted), 200),
        (
            "pages of garbage collection",
            sum(|r| r.counts.gc_pages),
            200,
        ),
        (
            "changes of the metadata",
            sum(|r| r.counts.metadata_changes),
            100,
        ),
        ("crashes", sum(|r| r.counts.crashes), 18),
    ]);
}

/// Half a restore never serves, and a whole one has exactly its point.
#[test]
fn fixed_seeds_of_restores() {
    let sum = sums(96, |seed| Clients::Restore.run(seed));
    at_least(&[
        ("loads by commands", sum(|r| r.counts.loads), 60),
        ("keys that were read", sum(|r| r.counts.entries), 100),
        ("restores that were taken up", sum(|r| r.counts.resumed), 5),
        ("crashes", sum(|r| r.counts.crashes), 18),
    ]);
}

/// Backups, restores, imports and exports of tables end, and their tables are complete.
#[test]
fn fixed_seeds_of_table_jobs() {
    let sum = sums(16, |seed| Clients::TableJobs.run(seed));
    at_least(&[
        ("loaded tables", sum(|r| r.counts.entries), 20),
        ("imports and exports", sum(|r| r.counts.changes), 10),
        ("crashes", sum(|r| r.counts.crashes), 12),
    ]);
}

/// Each element and entry reaches one client, in order.
#[test]
fn fixed_seeds_of_queues() {
    let sum = sums(50, |seed| Clients::Queues.run(seed));
    at_least(&[
        (
            "elements taken from queues",
            sum(|r| r.counts.queued),
            1_000,
        ),
        (
            "entries given to consumers",
            sum(|r| r.counts.delivered),
            1_000,
        ),
        ("crashes", sum(|r| r.counts.crashes), 50),
        ("splits", sum(|r| r.counts.splits), 15),
        ("merges", sum(|r| r.counts.merges), 15),
    ]);
}

/// A store whose disk was harmed refuses to start, or has lost nothing.
#[test]
fn fixed_seeds_of_harmed_disks() {
    let sum = sums(6, |seed| Clients::Disks.run(seed));
    at_least(&[
        ("refused harms", sum(|r| r.counts.refused_harms), 120),
        ("starts after a harm", sum(|r| r.counts.harmed_starts), 4),
        (
            "states from before a split or a merge",
            sum(|r| r.counts.reshaped_states),
            30,
        ),
        ("merges", sum(|r| r.counts.merges), 6),
        ("snapshots", sum(|r| r.counts.snapshots), 12),
    ]);
}

/// A copy of a data directory is shut out, and the newest directory is not.
#[test]
fn fixed_seeds_of_copied_directories() {
    let sum = sums(3, |seed| Clients::Copies.run(seed));
    at_least(&[
        ("copies that ended", sum(|r| r.counts.ended_copies), 12),
        ("refused links", sum(|r| r.counts.refused_links), 12),
    ]);
}

/// A store is removed only when its ranges have a majority without it.
#[test]
fn fixed_seeds_of_removals() {
    let sum = sums(2, |seed| Clients::Removals.run(seed));
    at_least(&[("refused removals", sum(|r| r.counts.refused_removals), 1)]);
}

/// The control of the check of leases: a lease is too long if the clocks' rates differ by much more than 25 %.
#[test]
fn a_lease_that_outlasts_its_promises_is_found() {
    let is_found = |seed: &u64| {
        let mut faults = Faults::none();
        faults.classes.extend([Class::Partition, Class::LinkReset]);
        (faults.partition_every, faults.partition_max) = (SEC, SEC);
        (faults.silent_link_reset, faults.clock_rate) = (1.0, 750);
        let duration = faults.duration;
        let outcome = Cluster::new(*seed, faults, false).and_then(|mut it| it.run_until(duration));
        outcome.is_err_and(|what| what.starts_with("two leases at once"))
    };
    println!("seed {}", (1..301).find(is_found).expect("a seed finds it"));
}

#[test]
fn a_restarted_store_is_not_elected_under_a_lease() {
    for seed in 1..11 {
        restart_under_a_long_lease(seed).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    }
}

#[test]
fn ranges_survive_the_loss_of_each_zone() {
    lose_zones_with([0, 3, 4, 7]);
}

/// Two seeds in a row give one layout a short and a long outage.
fn lose_zones_with(seeds: impl IntoIterator<Item = u64>) {
    let (five, six) = (&["a", "a", "b", "b", "c"], &["a", "a", "b", "b", "c", "c"]);
    let layouts: [(&[&str], _); 4] = [
        (five, None),
        (five, Some("c")),
        (six, None),
        (six, Some("b")),
    ];
    for seed in seeds {
        let (zones, leader_zone) = layouts[seed as usize / 2 % 4];
        let what = format!("lose_zones({seed}, {zones:?}, {leader_zone:?})");
        let time = lose_zones(seed, zones, leader_zone).unwrap_or_else(|e| panic!("{what}: {e}"));
        println!("{what}: all keys were written within {} ms", time / MS);
    }
}

#[test]
fn a_seed_does_the_same_each_time() {
    let once = |seed: u64| match seed {
        // Some seeds run with items, some with queues, some with scripts.
        12 => run(&Clients::TableJobs.run(seed)),
        11 => run(&Clients::CrossRange.run(seed)),
        9.. => run(&Clients::Items.run(seed)),
        7.. => run(&Clients::Queues.run(seed)),
        6 => run(&Clients::Tables.run(seed)),
        5 => run(&RunParameters::of_backups(seed)),
        4 => run(&Clients::Restore.run(seed)),
        3 => run(&Clients::Search.run(seed)),
        2 => run(&Clients::Cache.run(seed)),
        _ => run(&Clients::Plain.run(seed)),
    };
    let (first, second) = (run_all(1..13, once), run_all(1..13, once));
    for ((seed, a), (_, b)) in first.iter().zip(&second) {
        assert_eq!(a.event_hash, b.event_hash, "seed {seed}");
        assert_eq!(a.counts.events, b.counts.events, "seed {seed}");
    }
    assert_ne!(
        first[0].1.event_hash, first[1].1.event_hash,
        "the hash says nothing"
    );
}

#[test]
fn a_leader_that_dies_is_replaced_in_time() {
    for case in Case::ALL {
        let mut times: Vec<u64> = (1..13)
            .map(|seed| match failover(seed, case) {
                Ok(time) => time / MS,
                Err(what) => panic!("failover({seed}, {case:?}): {what}"),
            })
            .collect();
        times.sort_unstable();
        println!(
            "{case:?}: median {} ms, longest {} ms",
            times[times.len() / 2],
            times[times.len() - 1]
        );
    }
}

#[test]
fn a_store_that_limps_leads_no_data() {
    limp_in_each_way(1..3);
}

fn limp_in_each_way(seeds: std::ops::Range<u64>) {
    for how in [Limp::Disk, Limp::Core, Limp::Network] {
        let relief =
            |seed| limp(seed, how).unwrap_or_else(|e| panic!("limp({seed}, {how:?}): {e}"));
        let mut times: Vec<u64> = seeds.clone().map(|seed| relief(seed) / MS).collect();
        times.sort_unstable();
        let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
        println!("{how:?}: median {median} ms, longest {longest} ms");
    }
}

#[test]
fn ranges_are_merged_for_queues_and_the_placement_comes_to_rest() {
    settle_under_each_load(1..2);
}

fn settle_under_each_load(seeds: std::ops::Range<u64>) {
    for steady in [
        Steady::Queues,
        Steady::QueuesWithoutMerges,
        Steady::SingleKeys,
    ] {
        let settled = |seed| {
            settle(seed, steady).unwrap_or_else(|e| panic!("settle({seed}, {steady:?}): {e}"))
        };
        let times: Vec<u64> = seeds.clone().map(|seed| settled(seed) / MS).collect();
        println!("{steady:?}: the last operators began at {times:?} ms");
    }
}

#[test]
fn slow_snapshots_hold_up_nothing_else() {
    let drain = |seed| drain_slowly(seed).unwrap_or_else(|e| panic!("drain_slowly({seed}): {e}"));
    let times: Vec<u64> = (1..5).map(|seed| drain(seed) / MS).collect();
    assert!(
        times.iter().all(|ms| *ms > 2_000),
        "a drain took less than one slow snapshot: {times:?}"
    );
}

#[test]
fn no_leader_moves_if_all_stores_limp() {
    limp_everywhere(1..3);
}

fn limp_everywhere(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        all_limp(seed).unwrap_or_else(|e| panic!("all_limp({seed}): {e}"));
    }
}

#[test]
fn leaders_leave_a_disk_that_fills() {
    each_seed("fill_disks", fill_disks, 2..4);
}

#[test]
fn clients_of_all_nodes_are_served_while_a_disk_hangs() {
    each_seed("hang_disk", hang_disk, 1..4);
    // A read across ranges waits for the hung store, while another leader is at work.
    each_seed("hang_disk", hang_disk, 15..16);
}

#[test]
fn changed_records_are_found_and_mended() {
    each_seed("change_records", change_records, 1..6);
}

#[test]
fn health_checks_name_what_stops_clients() {
    hold_each_outage(1..2);
}

fn hold_each_outage(seeds: std::ops::Range<u64>) {
    for (outage, cause) in Outage::ALL {
        for seed in seeds.clone() {
            let held = hold(seed, outage, cause);
            let took = held.unwrap_or_else(|e| panic!("hold({seed}, {outage:?}): {e}"));
            println!("{outage:?}: {} ms", took / MS);
        }
    }
}

#[test]
fn health_checks_say_when_one_failure_is_left() {
    each_seed("lose_one_of_three", lose_one_of_three, 1..2);
}

#[test]
fn the_history_of_health_outlasts_outages_and_restarts() {
    each_seed("record_a_night", record_a_night, 1..2);
}

#[test]
fn health_checks_pass_while_ranges_change() {
    each_seed("reshape_in_health", reshape_in_health, 5..7);
}

#[test]
fn a_replacement_copies_each_range_once() {
    each_seed("replace_store", replace_store, 1..3);
}

#[test]
fn a_relay_keeps_clients_served_while_a_link_is_dead() {
    each_seed("kill_link", |seed| kill_link(seed, true), 0..2);
    let why = kill_link(0, false).expect_err("without a relay, clients fail");
    assert!(why.contains("connection"), "{why}");
}

#[test]
fn stores_that_are_allowed_to_stop_can_stop_together() {
    each_seed("stop_together", stop_together, 1..3);
}

/// Runs a scenario, and prints the times that it has measured.
fn each_seed(name: &str, scenario: fn(u64) -> Result<u64, String>, seeds: std::ops::Range<u64>) {
    let time = |seed| scenario(seed).unwrap_or_else(|e| panic!("{name}({seed}): {e}")) / MS;
    println!("{name}: {:?} ms", Vec::from_iter(seeds.map(time)));
}

/// Many more seeds, which differ from night to night.
mod seeds {
    use super::*;
    use rangekv_testing::seeds;

    macro_rules! workloads {
        ($($name:ident: $count:literal of $of:expr,)+) => {$(
            #[test]
            #[ignore = "long tier"]
            fn $name() {
                let of: fn(u64) -> RunParameters = $of;
                none_failed(&run_all(seeds($count), |seed| run(&of(seed))), of);
            }
        )+};
    }

    // Each takes 20 to 28 minutes on two cores.
    workloads! {
        plain: 5_000 of |seed| Clients::Plain.run(seed),
        items: 4_000 of |seed| Clients::Items.run(seed),
        cross_range: 2_500 of |seed| Clients::CrossRange.run(seed),
        queues: 3_500 of |seed| Clients::Queues.run(seed),
        tables: 3_500 of |seed| Clients::Tables.run(seed),
        search: 4_000 of |seed| Clients::Search.run(seed),
        cache: 2_500 of |seed| Clients::Cache.run(seed),
        restore: 3_000 of |seed| Clients::Restore.run(seed),
        table_jobs: 2_000 of |seed| Clients::TableJobs.run(seed),
        disks: 2_000 of |seed| Clients::Disks.run(seed),
        copies: 1_000 of |seed| Clients::Copies.run(seed),
        removals: 1_000 of |seed| Clients::Removals.run(seed),
        backups: 3_000 of RunParameters::of_backups,
    }

    /// Each is a test of its own, so that one failure hides no other.
    mod scenarios {
        use super::*;

        macro_rules! scenarios {
            ($($name:ident: $run:expr,)+) => {$(
                #[test]
                #[ignore = "long tier"]
                fn $name() {
                    $run;
                }
            )+};
        }

        scenarios! {
            lost_zones: lose_zones_with(seeds(8)),
            steady_loads: settle_under_each_load(seeds(3)),
            one_slow_store: limp_in_each_way(seeds(20)),
            all_stores_slow: limp_everywhere(seeds(10)),
            full_disks: each_seed("fill_disks", fill_disks, seeds(20)),
            hung_disk: each_seed("hang_disk", hang_disk, seeds(60)),
            changed_records: each_seed("change_records", change_records, seeds(60)),
            replaced_store: each_seed("replace_store", replace_store, seeds(20)),
            stopped_stores: each_seed("stop_together", stop_together, seeds(20)),
            dead_link: each_seed("kill_link", |seed| kill_link(seed, true), seeds(20)),
            outages: hold_each_outage(seeds(10)),
            one_failure_left: each_seed("lose_one_of_three", lose_one_of_three, seeds(10)),
            reshaped_ranges: each_seed("reshape_in_health", reshape_in_health, seeds(10)),
        }
    }
}

/// Each planted bug is found by some seed among the first [`SEEDS`](planted::SEEDS), or by its test in [`races`].
#[cfg(feature = "planted-bugs")]
mod planted {
    use super::*;
    use rangekv_sim::bugs::{self, plant};

    pub const SEEDS: u64 = 3_000;

    /// The first seed that finds `bug`, and the failure.
    fn found_by(
        bug: &'static str,
        of: impl Fn(u64) -> RunParameters + Copy + Sync,
    ) -> Option<(u64, String)> {
        let found = AtomicU64::new(u64::MAX);
        let reports = run_all(1..SEEDS + 1, |seed| {
            if found.load(Ordering::Relaxed) < seed {
                return Report::default();
            }
            plant(Some(bug)).unwrap();
            let report = run(&of(seed));
            plant(None).unwrap();
            if report.failure.is_some() {
                // The control: a seed that fails by itself would find every bug.
                none_failed(&[(seed, run(&of(seed)))], of);
                found.fetch_min(seed, Ordering::Relaxed);
            }
            report
        });
        reports
            .into_iter()
            .find_map(|(seed, r)| Some((seed, r.failure?)))
    }

    /// Looks for each bug whose kind of run is `chosen`. Fails if one stays hidden.
    fn all_are_found(chosen: impl Fn(&RunParameters) -> bool) {
        let mut missed = Vec::new();
        for (bug, kind) in bugs::all().into_iter().filter(|it| chosen(&it.1)) {
            if let Some(race) = races::finds(bug) {
                race();
                plant(Some(bug)).unwrap();
                missed.extend(std::panic::catch_unwind(race).is_ok().then_some(bug));
                plant(None).unwrap();
                continue;
            }
            match found_by(bug, |seed| RunParameters {
                seed,
                ..kind.clone()
            }) {
                Some((seed, how)) => {
                    let first = how.lines().next().unwrap_or_default();
                    println!("{bug:28} seed {seed:4}: {first}");
                }
                None => missed.push(bug),
            }
        }
        assert!(missed.is_empty(), "not found: {}", missed.join(", "));
    }

    #[test]
    #[ignore = "long tier"]
    fn plain() {
        all_are_found(|run| !run.backup && run.clients == Clients::Plain);
    }

    #[test]
    #[ignore = "long tier"]
    fn cross_range() {
        all_are_found(|run| !run.backup && run.clients == Clients::CrossRange);
    }

    #[test]
    #[ignore = "long tier"]
    fn backups() {
        all_are_found(|run| run.backup);
    }

    #[test]
    #[ignore = "long tier"]
    fn disks() {
        all_are_found(|run| run.clients.has_scenario());
    }

    #[test]
    #[ignore = "long tier"]
    fn others() {
        let apart = [Clients::Plain, Clients::CrossRange];
        all_are_found(|run| !apart.contains(&run.clients) && !run.clients.has_scenario());
    }
}
