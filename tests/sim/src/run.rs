//! Runs a seed, and reduces a failing run.

use crate::cluster::{Cluster, Counts};
use crate::faults::{Class, Faults};
use crate::workloads::workload::Workload;
use crate::world::schedule::{Time, SEC};
use std::any::Any;
use std::cell::RefCell;
use std::panic::{catch_unwind, AssertUnwindSafe};
use std::sync::Once;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Run {
    /// Decides everything that happens in the run.
    pub seed: u64,
    /// Clients use only counters in items of a DynamoDB table.
    pub items: bool,
    /// Clients use keys in several ranges at once.
    pub cross_range: bool,
    /// Clients wait for elements of queues and entries of streams.
    pub queues: bool,
    /// Clients use a DynamoDB table with indexes.
    pub tables: bool,
    /// Clients write hashes, and search them.
    pub search: bool,
    /// A continuous backup runs beside the clients.
    pub backup: bool,
    /// Classes of faults that are off, whatever the seed draws.
    pub without: Vec<Class>,
    /// The faults end after this time, unless the seed ends them sooner.
    pub duration: Option<Time>,
    /// Print all events.
    pub trace: bool,
}

impl Run {
    /// The run of `seed` without changes.
    pub fn of(seed: u64) -> Run {
        Run {
            seed,
            items: false,
            cross_range: false,
            queues: false,
            tables: false,
            search: false,
            backup: false,
            without: Vec::new(),
            duration: None,
            trace: false,
        }
    }

    /// The run of `seed` with items.
    pub fn of_items(seed: u64) -> Run {
        Run {
            items: true,
            ..Run::of(seed)
        }
    }

    /// The run of `seed` with transactions over several ranges.
    pub fn of_cross_range(seed: u64) -> Run {
        Run {
            cross_range: true,
            ..Run::of(seed)
        }
    }

    /// The run of `seed` with queues and consumer groups.
    pub fn of_queues(seed: u64) -> Run {
        Run {
            queues: true,
            ..Run::of(seed)
        }
    }

    /// The run of `seed` with a table and its indexes.
    pub fn of_tables(seed: u64) -> Run {
        Run {
            tables: true,
            ..Run::of(seed)
        }
    }

    /// The run of `seed` with a search index.
    pub fn of_search(seed: u64) -> Run {
        Run {
            search: true,
            ..Run::of(seed)
        }
    }

    /// The run of `seed` with a backup, and with clients of one of four kinds.
    pub fn of_backups(seed: u64) -> Run {
        let run = match seed % 8 {
            0..3 => Run::of(seed),
            3..6 => Run::of_cross_range(seed),
            6 => Run::of_tables(seed),
            _ => Run::of_items(seed),
        };
        Run {
            backup: true,
            ..run
        }
    }

    /// The faults of this run.
    pub fn faults(&self) -> Faults {
        let mut without = self.without.clone();
        if self.cross_range || self.queues || self.tables || self.search || self.backup {
            // The plain workload covers upgrades.
            without.push(Class::Upgrade);
        }
        let mut faults = Faults::draw(self.seed, &without);
        if (self.tables || self.search) && !without.contains(&Class::Split) {
            // In one range, no write is a transaction and no shard closes.
            faults.split_every = SEC;
        }
        faults.duration = faults.duration.min(self.duration.unwrap_or(Time::MAX));
        faults
    }

    /// The command that repeats this run.
    pub fn command(&self) -> String {
        let mut command = format!("./x sim --seed {}", self.seed);
        if self.items {
            command += " --items";
        }
        if self.cross_range {
            command += " --cross-range";
        }
        if self.queues {
            command += " --queues";
        }
        if self.tables {
            command += " --tables";
        }
        if self.search {
            command += " --search";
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
pub fn run(run: &Run) -> Report {
    keep_panics();
    QUIET.with(|q| *q.borrow_mut() = true);
    let mut cluster = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let workload = match run {
            Run { items: true, .. } => Workload::items(run.seed),
            Run {
                cross_range: true, ..
            } => Workload::cross_range(run.seed),
            Run { queues: true, .. } => Workload::queues(run.seed),
            Run { tables: true, .. } | Run { search: true, .. } => {
                Workload::beside_tables(run.seed)
            }
            _ => Workload::draw(run.seed),
        };
        let new = Cluster::with_workload(run.seed, run.faults(), workload, run.trace)?;
        let cluster = cluster.insert(new);
        if run.tables || run.search {
            cluster.begin_tasks(run.search);
        }
        if run.backup {
            cluster.begin_backups();
        }
        cluster.run()
    }));
    QUIET.with(|q| *q.borrow_mut() = false);
    let failure = match outcome {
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
pub fn reduce(failing: &Run, mut progress: impl FnMut(&Run, &Report)) -> (Run, Report) {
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
            let shorter = best.faults().duration * numerator / denominator;
            candidate.duration = Some(shorter);
            if shorter < SEC / 2 {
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
