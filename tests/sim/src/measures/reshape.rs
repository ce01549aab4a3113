//! Measures how long clients wait while a range changes and nothing fails: the longest time from a command to its
//! reply during a leader transfer, a split, a merge and a replica move.
//!
//! There are four stores and three replicas of each range. Connections to all stores pipeline commands. Time is
//! virtual, so the measurement covers syncs, network hops, retries and ticks, but not CPU time.

use crate::admin::Led;
use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::nemesis::NemesisEvent;
use crate::workloads::workload::Workload;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, Request, StoreId};
use std::fmt;
use std::str::FromStr;

/// A change of a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Transfer the leadership to another store.
    Transfer,
    /// Split the range in two.
    Split,
    /// Merge the right neighbour into the range.
    Merge,
    /// Move a replica that doesn't lead to another store.
    Move,
}

impl Change {
    /// All changes.
    pub const ALL: [Change; 4] = [Change::Transfer, Change::Split, Change::Merge, Change::Move];
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Change::Transfer => "transfer",
            Change::Split => "split",
            Change::Merge => "merge",
            Change::Move => "move",
        })
    }
}

impl FromStr for Change {
    type Err = String;

    fn from_str(s: &str) -> Result<Self, String> {
        let found = Change::ALL.into_iter().find(|c| c.to_string() == s);
        found.ok_or_else(|| format!("no change {s:?}"))
    }
}

/// The longest times from a command to its reply.
#[derive(Clone, Copy, Debug)]
pub struct Longest {
    /// In the second before the change.
    pub before: Time,
    /// During the change, and for `AFTER` after it.
    pub with: Time,
}

/// A command delayed by the change must be answered within this time after it.
const AFTER: Time = SEC;
/// Time limit for a change, including refused attempts.
const CHANGE_MAX: Time = 10 * SEC;

/// Makes one `change` and measures it. An error is a bug that was found, for example a failed command.
pub fn reshape(seed: u64, change: Change) -> Result<Longest, String> {
    let mut rng = stream(seed, "reshape");
    let mut faults = Faults::none();
    faults.stores = 4;
    faults.clock_rate = rng.random_range(0..100);
    faults.sync_mean = rng.random_range(MS..4 * MS);
    faults.idle = 3_600 * SEC;
    let workload = Workload::even(60, 16, MS);
    let mut cluster = Cluster::with_workload(seed, faults, workload, false)?;
    // Until all ranges have a leader that is known.
    cluster.run_until(4 * SEC)?;
    for connection in &mut cluster.connections {
        connection.pipeline(2);
    }
    (cluster.waits, cluster.keeps_pace) = (Some(Vec::new()), true);
    cluster.run_until(rng.random_range(6 * SEC..7 * SEC))?;
    if change == Change::Merge {
        cluster.reshape(Change::Split)?;
        cluster.run_until(cluster.schedule.now() + rng.random_range(SEC..2 * SEC))?;
        cluster.colocate_leaders()?;
        cluster.run_until(cluster.schedule.now() + 2 * SEC)?;
    }
    let began = cluster.schedule.now();
    cluster.reshape(change)?;
    let done = cluster.schedule.now();
    cluster.run_until(done + AFTER)?;
    if let Some(waiting) = cluster
        .connections
        .iter()
        .find(|c| c.is_waiting_since(began))
    {
        return Err(format!("no answer in {AFTER} ns: {}", waiting.show()));
    }
    Ok(Longest {
        before: cluster.longest_wait(began - SEC, began),
        with: cluster.longest_wait(began, done + AFTER),
    })
}

/// Whether `right` is the right neighbour of `left`, on the same stores.
fn adjoins(left: &RangeDescriptor, right: &RangeDescriptor) -> bool {
    left.id != PLACEMENT_RANGE
        && left.end == right.start
        && left.replicas.len() == right.replicas.len()
        && left
            .replicas
            .iter()
            .all(|r| right.replica_on(r.store).is_some())
}

impl Cluster {
    /// Makes `change` on a random range, and returns when it is complete.
    pub(crate) fn reshape(&mut self, change: Change) -> Result<(), String> {
        let until = self.schedule.now() + CHANGE_MAX;
        let range = self.find_for_change(change)?;
        loop {
            let led = self.led().into_iter().find(|(d, _)| d.id == range.0.id);
            match led.map(|led| self.next_step(change, &range, &led)) {
                Some(None) => return Ok(()),
                Some(Some((store, request))) => self.order(store, request)?,
                None => self.run_until(self.schedule.now() + MS)?,
            }
            if self.schedule.now() > until {
                return Err(format!("no {change} within {} s", CHANGE_MAX / SEC));
            }
        }
    }

    /// A random data range. For a merge: one whose right neighbour has the same members.
    fn find_for_change(&mut self, change: Change) -> Result<Led, String> {
        let mut ranges = self.led();
        ranges.retain(|(d, _)| d.id != PLACEMENT_RANGE);
        let all = ranges.clone();
        if change == Change::Merge {
            ranges.retain(|(d, _)| all.iter().any(|(r, _)| adjoins(d, r)));
        }
        if change == Change::Split {
            // A split is drawn near a key, so none would ever be found for a range without one.
            let keys = self.workload.records();
            ranges.retain(|(d, _)| keys.iter().any(|key| d.contains(key) && *key != d.start));
        }
        let range = ranges.choose(&mut self.rng).cloned();
        range.ok_or_else(|| format!("no range for a {change}"))
    }

    fn next_step(&mut self, change: Change, was: &Led, led: &Led) -> Option<(StoreId, Request)> {
        let d = &led.0;
        match change {
            Change::Transfer if led.1.store == was.1.store => {
                self.admin.transfer(std::slice::from_ref(led))
            }
            Change::Split if d.epoch.version == was.0.epoch.version => {
                let keys = self.workload.records();
                let mut step = None;
                while step.is_none() {
                    step = self.admin.split(std::slice::from_ref(led), &keys);
                }
                step
            }
            Change::Merge if d.epoch.version == was.0.epoch.version => {
                let right = self.led().into_iter().find(|(r, _)| adjoins(d, r))?;
                Some(self.admin.absorb(led, &right))
            }
            Change::Move => {
                let from = was.0.replicas.iter().find(|r| r.store != was.1.store)?;
                let mut stores = self.lasting_stores().into_iter();
                let to = stores.find(|store| was.0.replica_on(*store).is_none())?;
                self.admin.move_step(led, from.store, to)
            }
            _ => None,
        }
    }

    /// Moves leaders until neighbours on the same stores have the same leader store, as a merge requires.
    fn colocate_leaders(&mut self) -> Result<(), String> {
        let until = self.schedule.now() + CHANGE_MAX;
        while self.schedule.now() < until {
            let all = self.led();
            let pairs = all.iter().filter_map(|left| {
                let right = all.iter().find(|(d, _)| adjoins(&left.0, d))?;
                (left.1.store != right.1.store).then_some((left.1.store, right))
            });
            let Some((store, right)) = pairs.into_iter().next() else {
                return Ok(());
            };
            let (at, request) = self.admin.lead(right, store);
            self.order(at, request)?;
        }
        Err("neighbours are not led by one store".into())
    }

    /// Sends a command, waits for its response, and then a little longer.
    pub(super) fn order(&mut self, store: StoreId, request: Request) -> Result<(), String> {
        self.ask(Some((store, request)), NemesisEvent::Repair);
        while !self.admin_open.is_empty() {
            self.run_until(self.schedule.now() + MS)?;
        }
        self.run_until(self.schedule.now() + 20 * MS)
    }

    /// The longest wait of the commands that were answered between `from` and `to`.
    pub(crate) fn longest_wait(&self, from: Time, to: Time) -> Time {
        let within = |(at, _): &&(Time, Time)| (from..=to).contains(at);
        let waits = self.waits.iter().flatten().filter(within);
        waits.map(|(_, wait)| *wait).max().unwrap_or(0)
    }
}
