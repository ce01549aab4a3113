//! Faults of failure detection: links that end, and changes of the setting `election-timeout`.
//!
//! Every run has the product's ticks, promises and retries, and begins with its default election timeout. A store hears that a
//! link has ended whenever the process at the other end dies.

use crate::cluster::{Cluster, Event, trace};
use crate::faults::{Class, Faults};
use crate::workloads::workload::Workload;
use crate::world::random::{exponential, log_uniform, stream};
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_store::event::Event as StoreEvent;

/// The bounds of `election-timeout`, ms.
const TIMEOUT_MS_MIN: u64 = 150;
const TIMEOUT_MS_MAX: u64 = 10_000;
/// Mean time between two checks for links that end.
const LINKS_EVERY: Time = 60 * MS;

/// The cluster's `election-timeout`, and the random stream of this module.
pub(crate) struct Timeouts {
    /// `None` = it was never set.
    pub setting_ms: Option<u64>,
    rng: SmallRng,
}

impl Timeouts {
    pub fn new(seed: u64) -> Timeouts {
        Timeouts {
            setting_ms: None,
            rng: stream(seed, "timeouts"),
        }
    }
}

/// An event of the schedule.
pub(crate) enum TimingEvent {
    /// The setting changes.
    Change,
    /// This node hears the present setting.
    Hear(usize),
    /// Some links end.
    EndLinks,
    /// `node` notices that its link to `other` has ended.
    Disconnected { node: usize, other: usize },
}

impl Cluster {
    /// Starts the faults of this module that the run has.
    pub(crate) fn begin_timing(&mut self) {
        if self.has(Class::ElectionTimeout) {
            self.schedule.after(MS, Event::Timing(TimingEvent::Change));
        }
        if self.has(Class::LinkReset) {
            self.schedule
                .after(MS, Event::Timing(TimingEvent::EndLinks));
        }
    }

    pub(crate) fn timing_event(&mut self, event: TimingEvent) {
        let (again, mean) = match event {
            TimingEvent::Hear(node) => return self.hear_timeout(node),
            TimingEvent::Disconnected { node, other } => return self.disconnect(node, other),
            _ if self.healed => return,
            TimingEvent::Change => {
                self.change_timeout();
                (event, self.faults.timeout_change_every)
            }
            TimingEvent::EndLinks => {
                self.end_links();
                (event, LINKS_EVERY)
            }
        };
        let delay = MS + exponential(&mut self.timeouts.rng, mean);
        self.schedule.after(delay, Event::Timing(again));
    }

    fn change_timeout(&mut self) {
        let rng = &mut self.timeouts.rng;
        let ms = match rng.random_range(0..4) {
            0 => TIMEOUT_MS_MIN,
            1 => TIMEOUT_MS_MAX,
            _ => log_uniform(rng, TIMEOUT_MS_MIN, TIMEOUT_MS_MAX),
        };
        trace!(self, "election-timeout is {ms} ms");
        self.timeouts.setting_ms = Some(ms);
        (0..self.nodes.len()).for_each(|node| self.announce_timeout(node));
    }

    /// Lets `node` hear the setting after a while, or never. A new process knows only the default.
    pub(crate) fn announce_timeout(&mut self, node: usize) {
        if self.timeouts.setting_ms.is_none() {
            return;
        }
        let rng = &mut self.timeouts.rng;
        if self.healed || !rng.random_bool(self.faults.timeout_unheard) {
            // Some stores hear later than the product expects.
            let delay = log_uniform(rng, MS, if self.healed { SEC } else { 6 * SEC });
            self.schedule
                .after(delay, Event::Timing(TimingEvent::Hear(node)));
        }
    }

    fn hear_timeout(&mut self, node: usize) {
        let ms = self.timeouts.setting_ms.expect("it was announced");
        trace!(self, "n{node} hears that election-timeout is {ms} ms");
        self.counts.timeouts_heard += 1;
        self.deliver(node, StoreEvent::ElectionTimeout(ms));
    }

    fn end_links(&mut self) {
        let (now, nodes) = (self.schedule.now(), self.nodes.len());
        for node in 0..nodes {
            for other in (0..nodes).filter(|other| *other != node) {
                let process = self.nodes[other].process.as_ref();
                let runs = process.is_some_and(|it| it.paused_until <= now);
                let share = if runs && self.net.trip(node, other).is_some() {
                    self.faults.healthy_link_reset
                } else {
                    self.faults.silent_link_reset
                };
                if self.timeouts.rng.random_bool(share) {
                    self.disconnect(node, other);
                }
            }
        }
    }

    /// The operating system closes the connections of a process that has died.
    pub(crate) fn close_links_of(&mut self, other: usize) {
        for node in (0..self.nodes.len()).filter(|node| *node != other) {
            let delay = log_uniform(&mut self.timeouts.rng, MS / 10, 50 * MS);
            let event = TimingEvent::Disconnected { node, other };
            self.schedule.after(delay, Event::Timing(event));
        }
    }

    pub(crate) fn disconnect(&mut self, node: usize, other: usize) {
        trace!(self, "n{node} loses its link to n{other}");
        self.counts.disconnects += 1;
        self.deliver(node, StoreEvent::Disconnected(self.nodes[other].store));
    }
}

/// A follower gives a long promise and restarts. Its leader then asks for short promises, and is cut off while its long
/// lease lasts. The follower must not be elected before that lease ends. An error is a bug that was found.
pub fn restart_under_a_long_lease(seed: u64) -> Result<(), String> {
    let mut faults = Faults::none();
    (faults.stores, faults.idle) = (3, 3_600 * SEC);
    let mut cluster = Cluster::with_workload(seed, faults, Workload::even(8, 3, 20 * MS), false)?;
    (0..3).for_each(|node| cluster.deliver(node, StoreEvent::ElectionTimeout(TIMEOUT_MS_MAX)));
    cluster.run_until(4 * SEC)?;
    let (_, hint) = cluster.led().pop().ok_or("nobody leads")?;
    let leader = cluster.node_of(hint.store).expect("a store of the cluster");
    let (follower, voter) = ((leader + 1) % 3, (leader + 2) % 3);
    let cut_off = |cluster: &mut Cluster, node: usize| {
        cluster.net.cut(leader, node);
        cluster.net.cut(node, leader);
        cluster.disconnect(node, leader);
    };
    // The voter's own promise runs out.
    cut_off(&mut cluster, voter);
    cluster.run_until(6 * SEC)?;
    cluster.crash_node(follower, false);
    cluster.deliver(leader, StoreEvent::ElectionTimeout(TIMEOUT_MS_MIN));
    cluster.run_until(6 * SEC + 60 * MS)?;
    cluster.start_node(follower)?;
    cluster.deliver(follower, StoreEvent::ElectionTimeout(TIMEOUT_MS_MIN));
    cluster.run_until(6 * SEC + 160 * MS)?;
    cut_off(&mut cluster, follower);
    cluster.run_until(9 * SEC)
}
