//! Runs the stores: their rounds, syncs and frames, and their starts and ends.

use crate::checks::check_departure;
use crate::cluster::{Caller, Cluster, Event, trace};
use crate::nemesis::NemesisEvent;
use crate::node::{Process, Ran};
use crate::world::net::SendOutcome;
use crate::world::random::exponential;
use crate::world::schedule::{MS, Time};
use bytes::Bytes;
use rand::RngExt;
use rangekv_proto::{RequestError, Route, StoreId};
use rangekv_store::clocks::uncertainty_ms;
use rangekv_store::event::{Event as StoreEvent, OffloadedWork, Outbox};
use rangekv_store::wire;
use std::collections::BTreeMap;

impl Cluster {
    /// Adds an event to a store's mailbox, if its process runs.
    pub(crate) fn deliver(&mut self, node: usize, event: StoreEvent) {
        if let Some(process) = self.nodes[node].process.as_mut() {
            process.deliver(event);
            self.arm(node);
        }
    }

    /// Schedules the store's next round.
    pub(crate) fn arm(&mut self, node: usize) {
        let now = self.schedule.now();
        let next_tick = self.nodes[node].next_tick();
        let incarnation = self.nodes[node].incarnation;
        let wakes_in = self.rng.random_range(2_000..40_000);
        let core_in = match self.nodes[node].core_wait {
            0 => 0,
            mean => exponential(&mut self.rng, mean),
        };
        let process = self.nodes[node].process();
        if process.syncing {
            return;
        }
        let due = if process.has_work() {
            now + wakes_in
        } else {
            next_tick
        };
        if process.round_at.is_none_or(|_| due < process.called_at) {
            process.called_at = due;
            let due = due + core_in;
            process.round_at = Some(due);
            self.schedule.at(due, Event::Round { node, incarnation });
        }
    }

    pub(crate) fn running(&mut self, node: usize, incarnation: u64) -> Option<&mut Process> {
        let node = &mut self.nodes[node];
        if node.incarnation != incarnation {
            return None;
        }
        node.process.as_mut()
    }

    pub(crate) fn round(&mut self, node: usize, incarnation: u64) -> Result<(), String> {
        let now = self.schedule.now();
        let clock = self.nodes[node].now(now);
        let Some(process) = self.running(node, incarnation) else {
            return Ok(());
        };
        if process.syncing || process.round_at.is_none_or(|at| at > now) {
            return Ok(());
        }
        process.round_at = None;
        if process.overdue.is_some() {
            return Ok(());
        }
        let called_ns = clock
            .mono_ns
            .saturating_sub(now.saturating_sub(process.called_at));
        process
            .machine
            .gauges
            .lock()
            .pacer
            .waited(clock.mono_ns / 1_000, called_ns / 1_000);
        let mut out = Outbox::default();
        let must_sync = match process.begin(clock, &mut out) {
            Ran::Done(must_sync) => must_sync,
            Ran::Died(why) => return self.died(node, &why),
        };
        self.counts.rounds += 1;
        self.after(node, out)?;
        if !must_sync {
            return self.finish(node);
        }
        let latency = self.sync_time(node);
        let later = self.nodes[node].process().syncs_later();
        if later > 0.0 && self.rng.random_bool(later) {
            match self.nodes[node].process().sync_later(now) {
                Ran::Done(None) => {}
                Ran::Done(Some(sequence)) => {
                    self.counts.syncs_later += 1;
                    let synced = Event::SyncedLater {
                        node,
                        incarnation,
                        sequence,
                    };
                    self.schedule.after(latency, synced);
                    return self.finish(node);
                }
                Ran::Died(why) => return self.died(node, &why),
            }
        }
        self.nodes[node].process().sync_began = now;
        self.schedule
            .after(latency, Event::Synced { node, incarnation });
        Ok(())
    }

    /// How long a sync takes that begins now.
    fn sync_time(&mut self, node: usize) -> Time {
        let node = &self.nodes[node];
        let hangs = node.disk_hangs_until.saturating_sub(self.schedule.now());
        hangs + 20_000 + exponential(&mut self.rng, node.sync_mean)
    }

    /// A check of the watchdog. It stands for the refusals between two checks, too.
    pub(crate) fn watch_worker(&mut self, node: usize) -> Result<(), String> {
        let now = self.schedule.now();
        if self.nodes[node].process().watch_worker(now) {
            trace!(self, "n{node} is stuck");
            for (token, response) in self.nodes[node].process().take_responses() {
                self.respond(node, token, response)?;
            }
        }
        Ok(())
    }

    /// Schedules the next round of a secondary worker. Now and then it gets no core for a while.
    fn call_secondary_worker(&mut self, node: usize, secondary: usize) {
        let mean = if self.rng.random_bool(0.02) {
            5 * MS
        } else {
            MS / 20
        };
        let delay = exponential(&mut self.rng, mean + self.nodes[node].core_wait);
        let help = Event::Help {
            node,
            incarnation: self.nodes[node].incarnation,
            secondary,
        };
        self.schedule.after(delay, help);
    }

    pub(crate) fn run_secondary(
        &mut self,
        node: usize,
        incarnation: u64,
        secondary: usize,
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let clock = self.nodes[node].now(now);
        let events_max = if self.rng.random_bool(0.2) {
            1
        } else {
            usize::MAX
        };
        let Some(process) = self.running(node, incarnation) else {
            return Ok(());
        };
        let mut out = Outbox::default();
        let job = match process.run_secondary(secondary, (clock, now), events_max, &mut out) {
            Ran::Done(None) => return Ok(()),
            Ran::Done(Some(job)) => job,
            Ran::Died(why) => return self.died(node, &why),
        };
        self.counts.secondary_rounds += 1;
        if let Some(sequence) = job {
            let latency = self.sync_time(node);
            let synced = Event::SyncedLater {
                node,
                incarnation,
                sequence,
            };
            self.schedule.after(latency, synced);
        }
        self.call_secondary_worker(node, secondary);
        self.after(node, out)
    }

    pub(crate) fn synced_later(
        &mut self,
        node: usize,
        incarnation: u64,
        sequence: u64,
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let clock = self.nodes[node].now(now);
        let Some(process) = self.running(node, incarnation) else {
            return Ok(());
        };
        match process.end_job((clock, now), sequence) {
            Ran::Done(()) => {
                self.arm(node);
                Ok(())
            }
            Ran::Died(why) => self.died(node, &why),
        }
    }

    pub(crate) fn synced(&mut self, node: usize, incarnation: u64) -> Result<(), String> {
        let now = self.schedule.now();
        let clock = self.nodes[node].now(now);
        let Some(process) = self.running(node, incarnation) else {
            return Ok(());
        };
        let took = now - process.sync_began;
        process
            .machine
            .gauges
            .lock()
            .pacer
            .synced(clock.mono_ns / 1_000, took / 1_000);
        match process.sync(clock) {
            Ran::Done(()) => self.finish(node),
            Ran::Died(why) => self.died(node, &why),
        }
    }

    pub(crate) fn finish(&mut self, node: usize) -> Result<(), String> {
        let now = self.schedule.now();
        let (clock, mut out) = (self.nodes[node].now(now), Outbox::default());
        match self.nodes[node].process().finish((clock, now), &mut out) {
            Ran::Done(()) => {}
            Ran::Died(why) => return self.died(node, &why),
        }
        self.after(node, out)?;
        self.arm(node);
        if !self.nodes[node].flushing && self.nodes[node].engine.flush_requested().is_some() {
            self.nodes[node].flushing = true;
            let time = self.rng.random_range(MS..300 * MS);
            self.schedule.after(time, Event::Flushed { node });
        }
        Ok(())
    }

    /// Handles a process that has ended itself.
    pub(crate) fn died(&mut self, node: usize, why: &str) -> Result<(), String> {
        trace!(self, "n{node} ends itself: {why}");
        self.crash_node(node, false);
        let down = self.rng.random_range(10 * MS..500 * MS);
        self.schedule
            .after(down, Event::Nemesis(NemesisEvent::Restart(node)));
        Ok(())
    }

    /// Runs after each half of a round: checks the store, and sends its messages.
    pub(crate) fn after(&mut self, node: usize, out: Outbox) -> Result<(), String> {
        let now = self.schedule.now();
        let n = &self.nodes[node];
        let process = n.process.as_ref().expect("it has just run");
        process.node.after_round();
        {
            let log_copy = n.log_copy.lock().expect("one thread");
            let (worker, changed) = (process.worker(), &mut self.changed);
            self.checks
                .observe(node, now, worker, &log_copy, &n.clock, changed)?;
            for (_, envelope) in &out.envelopes {
                let applied = self.checks.applied(node, envelope.range);
                check_departure(envelope, &log_copy, applied)?;
            }
            for snapshot in &out.snapshots {
                check_departure(&snapshot.envelope, &log_copy, None)?;
            }
        }
        for change in std::mem::take(&mut self.changed) {
            let (term, committed, applied) = change.position;

            self.note(4, node, change.range.0);
            self.note(5, node, term << 40 | committed << 20 | applied);
            if self.is_traced() {
                let role = if change.is_leader { " leads" } else { "" };
                self.print(format!(
                    "n{node} r{}{role} term {term} commit {committed} applied {applied}",
                    change.range
                ));
            }
        }
        self.note_uncertainty(node);
        self.note_catalog(node);
        self.check_fence(node);
        self.point_after_election();
        for work in out.offloaded {
            let mut usual = 5 * MS;
            match work {
                OffloadedWork::Evaluate(_) => self.counts.long_evaluations += 1,
                OffloadedWork::Read(_) => self.counts.backlog_reads += 1,
                // It waits for a flush and for syncs.
                OffloadedWork::Install(_) => usual = 100 * MS,
            }
            let done = Event::OffloadedDone {
                node,
                incarnation: self.nodes[node].incarnation,
                heard: Box::new(self.nodes[node].process().run_offloaded(work)?),
            };
            let takes = exponential(&mut self.rng, usual);
            self.schedule.after(takes, done);
        }
        for secondary in self.nodes[node].process().take_called() {
            self.call_secondary_worker(node, secondary);
        }
        for orphan in out.orphans {
            trace!(self, "n{node} is to end {orphan:?}");
            self.counts.orphans += 1;
            self.nodes[node].process().node.recovery.push(orphan);
        }
        self.send_frames(node, out.envelopes);
        for snapshot in out.snapshots {
            self.start_snapshot(node, snapshot);
        }
        for (token, response) in self.nodes[node].process().take_responses() {
            self.respond(node, token, response)?;
        }
        Ok(())
    }

    /// Tells the checker of expiry if a store leads a range while it can't know the time.
    fn note_uncertainty(&mut self, node: usize) {
        let machine = &mut self.nodes[node];
        let (now, store) = (machine.now(self.schedule.now()), machine.store);
        let shared = machine.process().shared();
        let ms = uncertainty_ms(shared.time_ms(now), shared.time_max_ms(now)) as i64;
        let greatest = &mut self.history.clocks.uncertainty_ms;
        let leads = |route: &Route| route.leader.is_some_and(|it| it.store == store);
        if ms > *greatest && shared.routes().iter().any(leads) {
            *greatest = ms;
        }
    }

    /// Sends one frame to each store, with its envelopes in order.
    pub(crate) fn send_frames(
        &mut self,
        node: usize,
        envelopes: Vec<(StoreId, wire::RaftEnvelope)>,
    ) {
        let mut frames: BTreeMap<StoreId, Vec<u8>> = BTreeMap::new();
        for (store, envelope) in &envelopes {
            wire::encode_one(frames.entry(*store).or_default(), envelope);
        }
        for (store, bytes) in frames {
            let to = self.destination(node, store);
            if let Some(to) = to.filter(|to| !self.refuses_link(node, *to)) {
                self.send_frame(node, to, bytes.into());
            }
        }
    }

    /// The machine with the newest directory of `store`.
    pub(crate) fn node_of(&self, store: StoreId) -> Option<usize> {
        let mut nodes = self.nodes.iter();
        nodes.position(|node| node.store == store && !node.is_copy)
    }

    pub(crate) fn send_frame(&mut self, from: usize, to: usize, bytes: Bytes) {
        let now = self.schedule.now();
        self.counts.frames += 1;
        match self.net.send(now, from, to, &bytes) {
            SendOutcome::Arrives(times) => {
                for time in times {
                    self.schedule.at(
                        time,
                        Event::Frame {
                            from,
                            to,
                            bytes: bytes.clone(),
                        },
                    );
                }
            }
            SendOutcome::Waits => {}
            SendOutcome::Lost { cut } => {
                // The sender notices a broken connection, but not a frame that was dropped from a full queue.
                if cut && self.rng.random_bool(0.3) {
                    let incarnation = self.nodes[from].incarnation;
                    let store = self.nodes[to].store;
                    let delay = self.rng.random_range(MS..200 * MS);
                    self.schedule.after(
                        delay,
                        Event::Unreachable {
                            node: from,
                            incarnation,
                            store,
                        },
                    );
                }
            }
        }
    }

    /// Ends a store's process. The callers of its open requests learn of it soon, or never.
    pub(crate) fn crash_node(&mut self, node: usize, power_cut: bool) {
        // Its tasks end after its sessions, which may leave them something.
        let _program = self.nodes[node].program.take();
        if self.nodes[node].process.is_none() {
            return;
        }
        let now = self.schedule.now();
        self.counts.absorbed += self.nodes[node].process().absorbed();
        self.count_outcomes(node);
        let lost = self.nodes[node].crash(now, &mut self.rng, power_cut);
        self.counts.crashes += 1;
        self.counts.lost_writes += lost.1 as u64;
        trace!(
            self,
            "n{node} crashes (power cut: {power_cut}), lost {} state batches, {} log writes",
            lost.0,
            lost.1
        );
        self.note(6, node, (lost.0 as u64) << 32 | lost.1 as u64);
        self.checks.crashed(node);
        self.end_connections(node);
        self.break_streams_of(node);
        if !power_cut {
            self.close_links_of(node);
        }
        for (token, (caller, read_only)) in std::mem::take(&mut self.open_requests[node]) {
            // These callers learn of it in another way: their stream broke, or they belonged to this process.
            if matches!(caller, Caller::Store(_)) {
                continue;
            }
            if self.rng.random_bool(0.7) {
                let why = "the connection broke".to_string();
                let error = if read_only {
                    RequestError::Unavailable(why)
                } else {
                    RequestError::OutcomeUnknown(why)
                };
                let delay = self.rng.random_range(100_000..50 * MS);
                self.schedule.after(
                    delay,
                    Event::Response {
                        caller,
                        token,
                        response: Err(error),
                    },
                );
            }
        }
    }
}
