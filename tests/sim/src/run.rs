//! Runs a seed, and reduces a failing run.

use crate::cluster::{Cluster, Counts};
use crate::faults::{Class, Faults};
use crate::measures::{copies, harmed_disks, removals};
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};
use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

/// What the clients of a run do. `rangekv-sim --help` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Clients {
    Plain,
    Items,
    CrossRange,
    Queues,
    Tables,
    Search,
    Cache,
    Restore,
    TableJobs,
    Disks,
    Copies,
    Removals,
}

impl Clients {
    /// The run of `seed` with these clients.
    pub fn run(self, seed: u64) -> RunParameters {
        RunParameters {
            seed,
            clients: self,
            backup: false,
            without: Vec::new(),
            duration: None,
            trace: false,
        }
    }

    fn flag(self) -> Option<&'static str> {
        Some(match self {
            Clients::Plain => return None,
            Clients::Items => "items",
            Clients::CrossRange => "cross-range",
            Clients::Queues => "queues",
            Clients::Tables => "tables",
            Clients::Search => "search",
            Clients::Cache => "cache",
            Clients::Restore => "restore",
            Clients::TableJobs => "table-jobs",
            Clients::Disks => "disks",
            Clients::Copies => "copies",
            Clients::Removals => "removals",
        })
    }

    /// Whether a scenario causes the main faults, and decides how long they last.
    pub fn has_scenario(self) -> bool {
        matches!(self, Clients::Disks | Clients::Copies | Clients::Removals)
    }

    /// Whether they are async code, in [`crate::tasks`].
    fn are_tasks(self) -> bool {
        matches!(
            self,
            Clients::Tables
                | Clients::Search
                | Clients::Cache
                | Clients::Restore
                | Clients::TableJobs
        )
    }
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct RunParameters {
    /// Decides everything that happens in the run.
    pub seed: u64,
    /// What its clients do.
    pub clients: Clients,
    /// A continuous backup runs beside the clients.
    pub backup: bool,
    /// Classes of faults that are off, whatever the seed draws.
    pub without: Vec<Class>,
    /// The faults end after this time, unless the seed ends them sooner.
    pub duration: Option<Time>,
    /// Print all events.
    pub trace: bool,
}

impl RunParameters {
    /// The run of `seed` with a backup, and with clients of one of four kinds.
    pub fn of_backups(seed: u64) -> RunParameters {
        let run = match seed % 8 {
            0..3 => Clients::Plain.run(seed),
            3..6 => Clients::CrossRange.run(seed),
            6 => Clients::Tables.run(seed),
            _ => Clients::Items.run(seed),
        };
        RunParameters {
            backup: true,
            ..run
        }
    }

    /// The faults of this run.
    pub fn faults(&self) -> Faults {
        match self.clients {
            Clients::Disks => return harmed_disks::faults(self.seed, &self.without),
            Clients::Copies => return copies::faults(self.seed, &self.without),
            Clients::Removals => return removals::faults(self.seed, &self.without),
            _ => {}
        }
        let mut without = self.without.clone();
        if ![Clients::Plain, Clients::Items].contains(&self.clients) || self.backup {
            // The plain workload covers upgrades.
            without.push(Class::Upgrade);
        }
        // Heartbeats bring the list of stores. These report to each other for eviction, and their majority keeps the metadata.
        let needs_heartbeats =
            [Clients::Cache, Clients::Restore, Clients::TableJobs].contains(&self.clients);
        let mut faults = Faults::draw_with(
            self.seed,
            needs_heartbeats.then_some(Class::Placement),
            &without,
        );
        if self.clients.are_tasks() && !without.contains(&Class::Split) {
            // In one range, no write is a transaction and no shard closes.
            faults.split_every = SEC;
        }
        if [Clients::Restore, Clients::TableJobs].contains(&self.clients) {
            // A restore begins only when all stores answer. Most seeds let it, so that their faults meet its loads.
            faults.calm = self.seed % 4 * SEC;
            faults.duration += 10 * SEC;
        }
        faults.duration = faults.duration.min(self.duration.unwrap_or(Time::MAX));
        faults
    }

    /// The command that repeats this run.
    pub fn command(&self) -> String {
        let mut command = format!("./x sim --seed {}", self.seed);
        if let Some(flag) = self.clients.flag() {
            command += &format!(" --{flag}");
        }
        if self.backup {
            command += " --backup";
        }
        for class in &self.without {
            command += &format!(" --without {class}");
        }
        if let Some(duration) = self.duration {
            command += &format!(" --millis {}", duration / 1_000_000);
        }
        command
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The bug that was found, if any.
    pub failure: Option<String>,
    /// Hash of all events.
    pub event_hash: u64,
    /// Counts of events.
    pub counts: Counts,
    /// Numbers of operations with a reply, with an unknown outcome, and not executed.
    pub operations: (usize, usize, usize),
    /// Numbers of elections won, and of entries compared between replicas.
    pub elections: (u64, u64),
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
    static QUIET: RefCell<bool> = const { RefCell::new(false) };
}

/// A panic inside a run is a bug that was found: its message and location are kept, not printed.
fn keep_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.with(|q| *q.borrow()) {
                return before(info);
            }
            let place = info
                .location()
                .map_or_else(String::new, |l| format!("{}:{}", l.file(), l.line()));
            let text = format!("panic at {place}: {}", message(info.payload()));
            PANIC.with(|p| *p.borrow_mut() = Some(text));
        }));
    });
}

fn message(payload: &dyn Any) -> String {
    match (
        payload.downcast_ref::<String>(),
        payload.downcast_ref::<&str>(),
    ) {
        (Some(text), _) => text.clone(),
        (_, Some(text)) => (*text).to_string(),
        _ => "(no message)".to_string(),
    }
}

/// Executes a run.
pub fn run(run: &RunParameters) -> Report {
    keep_panics();
    QUIET.with(|q| *q.borrow_mut() = true);
    let panics = rangekv_model::meter::panics();
    let mut cluster = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let workload = match run.clients {
            Clients::Plain => Workload::draw(run.seed),
            Clients::Items => Workload::items(run.seed),
            Clients::CrossRange => Workload::cross_range(run.seed),
            Clients::Queues => Workload::queues(run.seed),
            clients if clients.has_scenario() => harmed_disks::workload(),
            _ => Workload::beside_tables(run.seed),
        };
        let new = Cluster::with_workload(run.seed, run.faults(), workload, run.trace)?;
        let cluster = cluster.insert(new);
        if run.clients.are_tasks() {
            cluster.begin_tasks(run.clients);
        }
        if run.backup {
            cluster.begin_backups();
        }
        match run.clients {
            // A replica that is being replaced would be a second fault of its range.
            Clients::Disks => cluster.harm_disks()?,
            Clients::Copies => cluster.start_copies()?,
            Clients::Removals => cluster.remove_store()?,
            _ => cluster.begin_comparing(),
        }
        cluster.run()?;
        cluster.judge_comparisons()
    }));
    QUIET.with(|q| *q.borrow_mut() = false);
    let failure = match outcome {
        // A store survives a panic in search, but it is a bug all the same.
        _ if rangekv_model::meter::panics() > panics => PANIC.take(),
        Ok(Ok(())) => None,
        Ok(Err(finding)) => Some(finding),
        Err(_) => PANIC.with(|p| p.borrow_mut().take()),
    };
    match cluster {
        Some(cluster) => Report {
            failure,
            event_hash: cluster.event_hash(),
            counts: Counts {
                quiesced: cluster.checks.quiesced,
                woken: cluster.checks.woken,
                ..cluster.counts
            },
            operations: cluster.operations(),
            elections: (cluster.checks.elections, cluster.checks.compared),
        },
        None => Report {
            failure,
            ..Report::default()
        },
    }
}

/// Finds a smaller run that still fails, by switching classes off and shortening the time. The failure may change.
/// Returns the smaller run with its report.
pub fn reduce(
    failing: &RunParameters,
    mut progress: impl FnMut(&RunParameters, &Report),
) -> (RunParameters, Report) {
    let mut best = failing.clone();
    let mut report = run(&best);
    assert!(
        report.failure.is_some(),
        "seed {} does not fail",
        failing.seed
    );
    loop {
        let mut smaller = false;
        for class in best.faults().classes {
            // Some runs keep a class that is switched off, because they need it.
            if best.without.contains(&class) {
                continue;
            }
            let mut candidate = best.clone();
            candidate.without.push(class);
            let result = run(&candidate);
            if result.failure.is_some() {
                (best, report, smaller) = (candidate, result, true);
                progress(&best, &report);
            }
        }
        for (numerator, denominator) in [(1, 2), (3, 4), (9, 10)] {
            let mut candidate = best.clone();
            // In whole milliseconds, because the printed command must repeat exactly this run.
            let shorter = best.faults().duration * numerator / denominator / MS * MS;
            candidate.duration = Some(shorter);
            if shorter < SEC / 2 || best.clients.has_scenario() {
                continue;
            }
            let result = run(&candidate);
            if result.failure.is_some() {
                (best, report, smaller) = (candidate, result, true);
                progress(&best, &report);
                break;
            }
        }
        if !smaller {
            return (best, report);
        }
    }
}
