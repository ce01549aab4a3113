//! `rangekv-sim`: simulates a cluster from seeds.
//!
//! - `rangekv-sim --seeds 5000` runs seeds 1 to 5000, two at a time;
//! - `rangekv-sim --seed 1234 --trace` repeats one seed and prints all events;
//! - `rangekv-sim --seed 1234 --reduce` searches for a smaller run that still fails;
//! - `rangekv-sim --failover --seeds 1000` measures how soon a stopped leader is replaced;
//! - `rangekv-sim --reshape --seeds 100` measures how long clients wait while a range changes.
//!
//! Exit status 1: a seed failed.

// Real time is used only to show how long the runs took.
#![allow(clippy::disallowed_methods)]

use clap::Parser;
use rangekv_sim::bugs::plant;
use rangekv_sim::faults::Class;
use rangekv_sim::measures::failover::{Case, failover};
use rangekv_sim::measures::reshape::{Change, reshape};
use rangekv_sim::run::{Clients, Report, RunParameters, reduce, run};
use rangekv_sim::world::schedule::MS;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

#[derive(Parser)]
#[command(
    version,
    about = "Simulates a whole cluster, with faults, from one seed per run"
)]
struct Args {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    start: u64,
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Print all events, and the logs of the nodes (with --seed).
    #[arg(long)]
    trace: bool,
    /// Search for a smaller run that still fails (with --seed).
    #[arg(long)]
    reduce: bool,
    /// Let clients use only counters in items of a DynamoDB table.
    #[arg(long, group = "clients")]
    items: bool,
    /// Let clients use keys in several ranges at once.
    #[arg(long, group = "clients")]
    cross_range: bool,
    /// Let clients wait for elements of queues, and for entries of streams as consumers of a group.
    #[arg(long, group = "clients")]
    queues: bool,
    /// Let clients use a DynamoDB table and its stream while indexes are added, filled and removed.
    #[arg(long, group = "clients")]
    tables: bool,
    /// Let clients write hashes, and check what searches find.
    #[arg(long, group = "clients", conflicts_with = "backup")]
    search: bool,
    /// Let clients use hashes with TTLs under `maxmemory`, beside changes of the cluster metadata.
    #[arg(long, group = "clients", conflicts_with = "backup")]
    cache: bool,
    /// Restore an archive into the cluster, or follow it as a standby, beside changes of the cluster metadata.
    #[arg(long, group = "clients", conflicts_with = "backup")]
    restore: bool,
    /// Let the nodes run the continuous backup, and back up, restore, import and export tables.
    #[arg(long, group = "clients", conflicts_with = "backup")]
    table_jobs: bool,
    /// Lose, damage and set back the files of a crashed store while another store lags.
    #[arg(long, group = "clients", conflicts_with_all = ["backup", "millis"])]
    disks: bool,
    /// Clone running stores, set whole data directories back, and move stores to other addresses.
    #[arg(long, group = "clients", conflicts_with_all = ["backup", "millis"])]
    copies: bool,
    /// Remove a store that is down or damaged, just after a second one has failed.
    #[arg(long, group = "clients", conflicts_with_all = ["backup", "millis"])]
    removals: bool,
    /// Run a continuous backup beside the clients, and judge each restore point as a read of all keys.
    #[arg(long)]
    backup: bool,
    /// Switch off a class of faults; may be repeated.
    #[arg(long)]
    without: Vec<Class>,
    /// End the faults after this many simulated milliseconds.
    #[arg(long)]
    millis: Option<u64>,
    /// Measure how soon a stopped leader is replaced: in quiesced and in awake groups, after a crash and after a power cut.
    #[arg(long)]
    failover: bool,
    /// Measure the slowest request during a leader transfer, a split, a merge and a replica move.
    #[arg(long)]
    reshape: bool,
    /// Continue after a failing seed.
    #[arg(long)]
    keep_going: bool,
    /// Switch on a planted bug (only in builds with the feature `planted-bugs`).
    #[arg(long)]
    bug: Option<String>,
}

impl Args {
    fn run(&self, seed: u64) -> RunParameters {
        let flags = [
            (self.items, Clients::Items),
            (self.cross_range, Clients::CrossRange),
            (self.queues, Clients::Queues),
            (self.tables, Clients::Tables),
            (self.search, Clients::Search),
            (self.cache, Clients::Cache),
            (self.restore, Clients::Restore),
            (self.table_jobs, Clients::TableJobs),
            (self.disks, Clients::Disks),
            (self.copies, Clients::Copies),
            (self.removals, Clients::Removals),
        ];
        RunParameters {
            seed,
            clients: flags
                .iter()
                .find(|it| it.0)
                .map_or(Clients::Plain, |it| it.1),
            backup: self.backup,
            without: self.without.clone(),
            duration: self.millis.map(|ms| ms * 1_000_000),
            trace: self.trace,
        }
    }
}

fn describe(run: &RunParameters, report: &Report) -> String {
    let classes: Vec<&str> = run.faults().classes.iter().map(|c| c.name()).collect();
    format!(
        "seed {} ({} stores, {:.1} s of {}): {}\n  again: {} --trace\n  {:?}\n  operations: {:?}, elections: {}",
        run.seed,
        run.faults().stores,
        run.faults().duration as f64 / 1e9,
        if classes.is_empty() {
            "no faults".to_string()
        } else {
            classes.join(", ")
        },
        report.failure.as_deref().unwrap_or("clean"),
        run.command(),
        report.counts,
        report.operations,
        report.elections.0,
    )
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Err(why) = plant(args.bug.as_deref()) {
        eprintln!("{why}");
        return ExitCode::from(2);
    }
    if args.trace {
        tracing_subscriber::fmt()
            .without_time()
            .with_ansi(false)
            .with_env_filter("rangekv_node=debug")
            .init();
    }
    if args.failover {
        return failovers(&args);
    }
    if args.reshape {
        return reshapes(&args);
    }
    match args.seed {
        Some(seed) => one(&args, seed),
        None => many(&args),
    }
}

fn one(args: &Args, seed: u64) -> ExitCode {
    let what = args.run(seed);
    let report = run(&what);
    println!(
        "{}\n  event hash {:016x}",
        describe(&what, &report),
        report.event_hash
    );
    if report.failure.is_none() {
        return ExitCode::SUCCESS;
    }
    if args.reduce {
        let (smaller, report) = reduce(&what, |run, report| {
            let classes = run.faults().classes.len();
            let what = report.failure.as_deref().unwrap_or_default();
            println!(
                "{classes} classes, {:.1} s: {}",
                run.faults().duration as f64 / 1e9,
                first_line(what)
            );
        });
        println!("{}", describe(&smaller, &report));
    }
    ExitCode::FAILURE
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

fn seeds(args: &Args) -> std::ops::Range<u64> {
    match args.seed {
        Some(seed) => seed..seed + 1,
        None => args.start..args.start + args.seeds,
    }
}

fn reshapes(args: &Args) -> ExitCode {
    let mut exit = ExitCode::SUCCESS;
    for change in Change::ALL {
        let (mut before, mut with) = (Vec::new(), Vec::new());
        for seed in seeds(args) {
            match reshape(seed, change) {
                Ok(longest) => {
                    before.push(longest.before / MS);
                    with.push(longest.with / MS);
                }
                Err(what) => {
                    println!("seed {seed}, {change}: {what}");
                    exit = ExitCode::FAILURE;
                }
            }
        }
        let at = |times: &mut Vec<u64>, share: usize| {
            times.sort_unstable();
            times
                .get(times.len().saturating_sub(1) * share / 100)
                .copied()
        };
        println!(
            "{change:8} {} times, slowest before: median {:?} ms, longest {:?} ms; \
             with: median {:?} ms, p90 {:?} ms, longest {:?} ms",
            with.len(),
            at(&mut before, 50),
            at(&mut before, 100),
            at(&mut with, 50),
            at(&mut with, 90),
            at(&mut with, 100)
        );
    }
    exit
}

fn failovers(args: &Args) -> ExitCode {
    let mut exit = ExitCode::SUCCESS;
    let seeds = seeds(args);
    for case in Case::ALL {
        let mut times = Vec::new();
        for seed in seeds.clone() {
            match failover(seed, case) {
                Ok(time) => times.push(time / MS),
                Err(what) => {
                    println!("seed {seed}, {case:?}: {what}");
                    exit = ExitCode::FAILURE;
                }
            }
        }
        times.sort_unstable();
        let at = |share: usize| times.get(times.len().saturating_sub(1) * share / 100);
        println!(
            "{case:?}: {} times, median {:?} ms, p99 {:?} ms, longest {:?} ms",
            times.len(),
            at(50),
            at(99),
            at(100)
        );
    }
    exit
}

fn many(args: &Args) -> ExitCode {
    let next = AtomicU64::new(args.start);
    let stop = AtomicBool::new(false);
    let failed = AtomicU64::new(0);
    let totals = Mutex::new((0u64, 0u64, (0usize, 0usize, 0usize), 0u64, (0u64, 0u64)));
    let found = Mutex::new((0, 0, 0));
    let end = args.start + args.seeds;
    let started = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..args.jobs.max(1) {
            scope.spawn(|| {
                plant(args.bug.as_deref()).expect("checked at the start");
                while !stop.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end {
                        return;
                    }
                    let what = args.run(seed);
                    let report = run(&what);
                    let mut totals = totals.lock().expect("no thread panics with it");
                    totals.0 += 1;
                    totals.1 += report.counts.events;
                    totals.2.0 += report.operations.0;
                    totals.2.1 += report.operations.1;
                    totals.2.2 += report.operations.2;
                    totals.3 += report.elections.0;
                    totals.4.0 += report.counts.quiesced;
                    totals.4.1 += report.counts.woken;
                    let mut found = found.lock().expect("no thread panics with it");
                    found.0 += report.counts.found_done;
                    found.1 += report.counts.found_absent;
                    found.2 += report.counts.not_found;
                    if report.failure.is_some() {
                        failed.fetch_add(1, Ordering::Relaxed);
                        println!("{}", describe(&what, &report));
                        stop.fetch_or(!args.keep_going, Ordering::Relaxed);
                    }
                    if totals.0.is_multiple_of(500) {
                        eprintln!(
                            "{} seeds, {:.0} s",
                            totals.0,
                            started.elapsed().as_secs_f64()
                        );
                    }
                }
            });
        }
    });
    let (seeds, events, operations, elections, (quiesced, woken)) =
        totals.into_inner().expect("no thread panics with it");
    let failed = failed.into_inner();
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "{seeds} seeds, {failed} failed, {:.3} s each; {events} events, {elections} elections, \
         {quiesced} groups quiesced, {woken} replicas woken, operations: {} replied, {} unknown, {} not executed",
        seconds * args.jobs.max(1) as f64 / seeds.max(1) as f64,
        operations.0,
        operations.1,
        operations.2
    );
    let (done, absent, unknown) = found.into_inner().expect("no thread panics with it");
    println!("writes with ambiguous results: {done} done, {absent} absent, {unknown} unknown");
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
