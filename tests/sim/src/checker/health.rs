//! Checks the health checks, in all runs with heartbeats:
//!
//! - When the Redis clients of a node have failed for ten seconds, not counting its pauses, the status at that node is critical. If the
//!   node has been alone for six seconds, the status also says that.
//!   [`outage`](crate::measures::outage) holds each kind of fault, and asks for its name.
//! - When the cluster has healed, no check fails, except for what the run has left behind, such as a lost store.

use crate::cluster::{Cluster, trace};
use crate::node::Process;
use crate::world::schedule::{MS, SEC, Time};
use parking_lot::Mutex;
use rangekv_node::admin;
use rangekv_node::health::monitor::{self, ProcessMetrics};
use rangekv_node::health::{FailingCheck, Severity};
use rangekv_pd::leader::DISK_FREE_BYTES_MIN;
use std::collections::VecDeque;
use std::sync::Arc;

/// Clients have failed for so long when the status must be critical,
const FAILED_FOR: Time = 10 * SEC;
/// with no longer gaps between their errors. A command has up to four seconds.
const GAP_MAX: Time = 5 * SEC;
/// An answer that takes longer is that of a paused process, and is about another moment.
const ANSWER_TIME_MAX: Time = 3 * SEC;
/// The checks of a healed cluster pass within this time.
const PASSED_WITHIN: Time = 30 * SEC;

/// Takes the checks of a status.
type Answer = Arc<Mutex<Option<Vec<FailingCheck>>>>;

/// What the clients of one process have heard.
#[derive(Default)]
pub(crate) struct Replies {
    /// Those of the last two seconds: when they came, and whether they were `TRYAGAIN`.
    recent: VecDeque<(Time, bool)>,
    /// The first and the last failure of the latest series.
    failing: Option<(Time, Time)>,
    /// When the status was last asked for, and its answer until that is judged.
    asked: (Time, Option<Answer>),
}

impl Replies {
    /// When a client has last failed.
    pub fn last_failure(&self) -> Option<Time> {
        self.failing.map(|(_, last)| last)
    }

    /// A pause does not count as failing, because the monitor is paused too.
    pub fn leave_out(&mut self, pause: Time) {
        if let Some((first, _)) = &mut self.failing {
            *first += pause;
        }
    }

    /// Takes in a reply, and returns whether clients have now failed for [`FAILED_FOR`]. A few conflicts are no failure.
    fn note(&mut self, now: Time, reply: &[u8]) -> bool {
        let is_refusal = reply.starts_with(b"-TRYAGAIN ");
        self.recent.push_back((now, is_refusal));
        while self.recent.front().is_some_and(|it| it.0 + 2 * SEC < now) {
            self.recent.pop_front();
        }
        let are_many = || self.recent.iter().filter(|it| it.1).count() * 10 >= self.recent.len();
        let has_failed = reply.starts_with(b"-CLUSTERDOWN ")
            || reply.starts_with(b"-UNKNOWN ")
            || is_refusal && are_many();
        if !has_failed {
            return false;
        }
        let series = self.failing.filter(|(_, last)| now <= last + GAP_MAX);
        let first = series.map_or(now, |(first, _)| first);
        self.failing = Some((first, now));
        now >= first + FAILED_FOR
    }
}

impl Process {
    /// Starts the product's monitor, with the gauges of this process and the counters of its Redis frontend.
    pub(crate) fn start_monitor(&self) {
        let (machine, redis) = (self.machine.clone(), self.frontends.redis.clone());
        let read = move || {
            let gauges = machine.gauges.lock();
            let disk_free_bytes = gauges.disk_free_bytes.unwrap_or(1 << 40);
            ProcessMetrics {
                is_disk_full: disk_free_bytes < DISK_FREE_BYTES_MIN,
                disk_free_bytes,
                memory_short: gauges.is_memory_short.then(|| "memory is short".into()),
                requests: redis.metrics.totals()[0],
                errors: redis.metrics.errors().into_iter().collect(),
                ..ProcessMetrics::default()
            }
        };
        let watch = monitor::watch(self.node.clone(), read);
        self.machine.world.spawn(watch);
    }

    fn ask_status(&self) -> Answer {
        let (answer, node) = (Answer::default(), self.node.clone());
        let slot = answer.clone();
        self.machine.world.spawn(async move {
            let status = admin::ClusterAdmin::of(&node).status().await;
            *slot.lock() = Some(status.expect("a node always has a status").checks);
        });
        answer
    }
}

impl Cluster {
    /// A client of `node` has got `reply`. Asks for the status if the clients have failed for long enough.
    pub(crate) fn note_reply(&mut self, node: usize, reply: &[u8]) {
        let (now, has_heartbeats) = (self.schedule.now(), self.has_placement());
        let process = self.nodes[node].process();
        let replies = &mut process.replies;
        let has_failed = has_heartbeats && replies.note(now, reply);
        if has_failed && now > replies.asked.0 + ANSWER_TIME_MAX {
            process.replies.asked = (now, Some(process.ask_status()));
        }
    }

    /// Judges the status that was asked of `node`, if it has come.
    pub(crate) fn check_health(&mut self, node: usize) -> Result<(), String> {
        let now = self.schedule.now();
        let process = self.nodes[node].process();
        let (asked_at, answer) = &process.replies.asked;
        let checks = answer.as_ref().and_then(|it| it.lock().take());
        let Some(checks) = checks.filter(|_| now <= asked_at + ANSWER_TIME_MAX) else {
            return Ok(());
        };
        let is_alone = process.is_registered() && process.reached_others_at + 6 * SEC <= *asked_at;
        trace!(self, "n{node}: its clients fail, and it shows {checks:?}");
        self.counts.outages += 1;
        let is_critical = checks.iter().any(|it| it.severity == Severity::Critical);
        let says_alone = checks.iter().any(|it| it.name == "store-down");
        if !is_critical || is_alone && !says_alone {
            return Err(format!(
                "the clients of n{node} have failed for ten seconds, and its status has only {checks:?}"
            ));
        }
        Ok(())
    }

    /// The checks that fail, as `node` shows them.
    pub(crate) fn checks_at(&mut self, node: usize) -> Result<Vec<FailingCheck>, String> {
        let answer = self.nodes[node].process().ask_status();
        let deadline = self.schedule.now() + 2 * ANSWER_TIME_MAX;
        while self.schedule.now() < deadline {
            self.run_until(self.schedule.now() + 20 * MS)?;
            if let Some(checks) = answer.lock().take() {
                return Ok(checks);
            }
        }
        Err(format!("n{node} does not show its status"))
    }

    /// Checks that the healed cluster shows no check without a reason.
    pub(crate) fn judge_health(&mut self) -> Result<(), String> {
        if !self.has_placement() {
            return Ok(());
        }
        let running = (0..self.nodes.len()).filter(|it| self.nodes[*it].process.is_some());
        let running = Vec::from_iter(running);
        let node = running[self.seed as usize % running.len()];
        let deadline = self.schedule.now() + PASSED_WITHIN;
        loop {
            let mut checks = self.checks_at(node)?;
            checks.retain(|check| !self.is_left_behind(&check.name));
            if checks.is_empty() {
                return Ok(());
            }
            if self.schedule.now() > deadline {
                return Err(format!("the cluster is well, and n{node} shows {checks:?}"));
            }
            self.run_until(self.schedule.now() + SEC)?;
        }
    }

    /// Whether the end of the faults has left a reason for this check.
    fn is_left_behind(&self, check: &str) -> bool {
        let has_lost_store = self.nodes.iter().any(|it| it.wiped);
        match check {
            // Each run makes sure that only changed records are found.
            "no-backup" | "replica-replaced" => true,
            // The backup has been stopped, so that it can be judged.
            "backup-old" | "backup-failing" => self.archives.is_some(),
            // A listing may have missed the objects.
            "backup-incident" => self.unmounts_target(),
            "clock" => self.faults.wall_jump_ms > 0 || self.faults.wrong_clock.is_some(),
            "over-maxmemory" => self.tasks.is_some(),
            "store-down" => has_lost_store,
            "one-failure-left" | "under-replicated" | "drain-stuck" => {
                has_lost_store
                    && self.lasting_stores().len() < 3 + usize::from(self.draining.is_some())
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second at which the status must be critical, if a client fails in each second.
    fn critical_at(pause: Time) -> Option<u64> {
        let mut replies = Replies::default();
        replies.note(0, b"-CLUSTERDOWN no leader");
        replies.leave_out(pause);
        (pause / SEC..60).find(|second| replies.note(second * SEC, b"-CLUSTERDOWN no leader"))
    }

    #[test]
    fn a_pause_delays_the_check_by_its_own_length() {
        assert_eq!(critical_at(0), Some(10));
        assert_eq!(critical_at(3 * SEC), Some(13));
    }
}
