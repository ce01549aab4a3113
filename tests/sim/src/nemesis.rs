//! Causes the faults. Each kind is a Poisson process with its own rate, until all faults end.

use crate::cluster::{Caller, Cluster, Event, trace};
use crate::faults::{Class, Wrong};
use crate::world::random::exponential;
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{SeedableRng, rngs::SmallRng};
use rangekv_node::identity::FirstStartMode;
use rangekv_proto::Response;
use rangekv_store::event::Event as StoreEvent;
use rangekv_store::meta::MergeRole;
use rangekv_store::worker::ReplicaSummary;

/// No clock is far behind before this time. Until stores have agreed or written, nothing tells which of two clocks is
/// right, and they take the earlier one.
const BEHIND_FROM: Time = 2 * SEC;

/// A fault, its end, or another disturbing event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NemesisEvent {
    /// Cuts some links.
    Partition,
    /// Restores these links.
    Mend(Vec<(usize, usize)>),
    /// Clogs some links.
    Clog,
    /// Frees one link.
    Unclog(usize, usize),
    /// Crashes one store, or all.
    Crash,
    /// Restarts this store.
    Restart(usize),
    /// Installs the newest program on this machine.
    Upgrade(usize),
    /// Pauses a process for a while.
    Pause,
    /// Pauses this process.
    Stop(usize, Time),
    /// Keeps a leader from receiving, then pauses it.
    Deafen,
    /// Cuts a voter off from the leader, so that it campaigns. Then restarts another voter, which forgets that it has
    /// just heard from the leader.
    Amnesia,
    /// The second part of `Amnesia`: the leader, and the voter that restarts.
    Forget(usize, usize),
    /// Makes a wall clock jump.
    WallJump,
    /// Sets the wrong clock.
    WrongClock,
    /// Makes a disk slow, or lets it hang.
    SlowDisk,
    /// Restores a disk's normal speed.
    FastDisk(usize),
    /// Fills a disk.
    DiskFull,
    /// Frees space on this disk.
    DiskFree(usize),
    /// Flushes a state engine.
    Flush,
    /// Asks for a split.
    Split,
    /// Asks for a merge, or for a change that must come first.
    Merge,
    /// Causes another fault during a merge.
    Trip,
    /// Cuts off a store on which a range is frozen, as soon as there is one. Checks this many times.
    Estrange(u32),
    /// Cuts off this store.
    Isolate(usize),
    /// Asks for a transfer.
    Transfer,
    /// Asks for a membership change.
    Membership,
    /// Types a command of `rangekv ctl`.
    Command,
    /// Has replicas compared, or one replaced.
    Compare,
    /// Lets all clients pause.
    Lull,
    /// Drains a store, or uses it again.
    Drain,
    /// Loses a store for good. An empty store joins.
    Wipe,
    /// A command that repairs a range.
    Repair,
}

impl Cluster {
    /// Starts the processes of all faults.
    pub(crate) fn start_nemesis(&mut self) {
        let all = [
            NemesisEvent::Partition,
            NemesisEvent::Clog,
            NemesisEvent::Crash,
            NemesisEvent::Pause,
            NemesisEvent::Deafen,
            NemesisEvent::Amnesia,
            NemesisEvent::WallJump,
            NemesisEvent::SlowDisk,
            NemesisEvent::DiskFull,
            NemesisEvent::Flush,
            NemesisEvent::Split,
            NemesisEvent::Merge,
            NemesisEvent::Transfer,
            NemesisEvent::Membership,
            NemesisEvent::Lull,
            NemesisEvent::Drain,
            NemesisEvent::Command,
        ];
        for nemesis_event in all {
            self.come_again(nemesis_event);
        }
        match self.faults.wrong_clock {
            Some((_, Wrong::Behind, _)) => {
                let soon = self.rng.random_range(BEHIND_FROM..5 * SEC);
                self.schedule
                    .after(soon, Event::Nemesis(NemesisEvent::WrongClock));
            }
            Some(_) => self
                .schedule
                .after(1, Event::Nemesis(NemesisEvent::WrongClock)),
            None => {}
        }
        if self.faults.wipe_at > 0 {
            self.schedule.at(
                self.faults.calm + self.faults.wipe_at,
                Event::Nemesis(NemesisEvent::Wipe),
            );
        }
    }

    fn interval(&self, nemesis_event: &NemesisEvent) -> Time {
        let f = &self.faults;
        match nemesis_event {
            NemesisEvent::Partition => f.partition_every,
            NemesisEvent::Clog => f.clog_every,
            NemesisEvent::Crash => f.crash_every,
            NemesisEvent::Pause => f.pause_every,
            NemesisEvent::Deafen => f.deafen_every,
            NemesisEvent::Amnesia => f.amnesia_every,
            NemesisEvent::WallJump => f.wall_jump_every,
            NemesisEvent::SlowDisk => f.slow_disk_every,
            NemesisEvent::DiskFull => f.disk_full_every,
            NemesisEvent::Flush => f.flush_every,
            NemesisEvent::Split => f.split_every,
            NemesisEvent::Merge => f.merge_every,
            NemesisEvent::Transfer => f.transfer_every,
            NemesisEvent::Membership => f.membership_every,
            NemesisEvent::Lull => f.lull_every,
            NemesisEvent::Drain => f.drain_every,
            NemesisEvent::Command if self.has(Class::Commands) => SEC / 2,
            NemesisEvent::Compare => 2 * SEC,
            _ => 0,
        }
    }

    fn come_again(&mut self, nemesis_event: NemesisEvent) {
        let every = self.interval(&nemesis_event);
        if every > 0 {
            let delay = exponential(&mut self.rng, every) + MS;
            self.schedule.at(
                self.schedule.now().max(self.faults.calm) + delay,
                Event::Nemesis(nemesis_event),
            );
        }
    }

    /// Starts or ends a fault.
    pub(crate) fn on_nemesis_event(&mut self, nemesis_event: NemesisEvent) -> Result<(), String> {
        match &nemesis_event {
            NemesisEvent::Restart(node) => {
                if self.nodes[*node].program.is_none() && !self.nodes[*node].wiped {
                    return self.start_node(*node);
                }
                return Ok(());
            }
            NemesisEvent::Upgrade(_)
            | NemesisEvent::Mend(_)
            | NemesisEvent::Unclog(..)
            | NemesisEvent::FastDisk(_)
            | NemesisEvent::DiskFree(_) => {}
            _ if self.healed => return Ok(()),
            _ => self.note(9, self.nodes.len(), self.interval(&nemesis_event)),
        }
        match nemesis_event.clone() {
            NemesisEvent::Partition => self.partition(),
            NemesisEvent::Mend(cuts) => cuts
                .into_iter()
                .for_each(|(from, to)| self.net.mend(from, to)),
            NemesisEvent::Clog => self.clog(),
            NemesisEvent::Unclog(from, to) => self.unclog(from, to),
            NemesisEvent::Crash => self.crash(),
            NemesisEvent::Pause => self.pause(),
            NemesisEvent::Stop(node, time) => self.stop(node, time),
            NemesisEvent::Deafen => self.deafen(),
            NemesisEvent::Amnesia => self.amnesia(),
            NemesisEvent::Forget(leader, voter) => self.forget(leader, voter),
            NemesisEvent::WallJump => self.jump_wall(),
            NemesisEvent::WrongClock => self.set_wrong_clock(),
            NemesisEvent::SlowDisk => self.slow_disk(),
            NemesisEvent::FastDisk(node) => self.nodes[node].sync_mean = self.faults.sync_mean,
            NemesisEvent::DiskFull => self.disk_full(),
            NemesisEvent::DiskFree(node) => self.disk_free(node),
            NemesisEvent::Flush => {
                let node = self.any_node();
                let unflushed = self.nodes[node].settled().unflushed_batches();
                let upto = self.rng.random_range(0..=unflushed);
                self.nodes[node].engine.complete_flush(upto);
            }
            NemesisEvent::Split if self.tasks.is_some() => {
                let (led, cuts) = (self.led(), self.task_cuts());
                // Most tries choose a slot of Redis that lies in another range.
                let command = (0..8).find_map(|_| self.admin.split(&led, &cuts));
                self.ask(command, NemesisEvent::Split);
            }
            NemesisEvent::Split => {
                let keys: Vec<_> = self
                    .workload
                    .keys
                    .iter()
                    .map(|k| k.record.clone())
                    .chain(self.workload.keeps.iter().map(|(_, record)| record.clone()))
                    .collect();
                let led = self.led();
                let command = self.admin.split(&led, &keys);
                self.ask(command, NemesisEvent::Split);
            }
            NemesisEvent::Merge => self.merge(),
            NemesisEvent::Estrange(tries) => self.estrange(tries),
            NemesisEvent::Isolate(node) => self.isolate(node),
            NemesisEvent::Trip => match self.rng.random_range(0..3) {
                0 if self.has(Class::Crash) => self.crash(),
                1 if self.has(Class::Pause) => self.pause(),
                2 if self.has(Class::Partition) => self.partition(),
                _ => {}
            },
            NemesisEvent::Transfer => {
                let led = self.led();
                let command = self.admin.transfer(&led);
                self.ask(command, NemesisEvent::Transfer);
            }
            NemesisEvent::Membership => {
                let (led, stores) = (self.led(), self.eligible_stores());
                let careful = self.has(Class::Wipe);
                let command = self.admin.change_members(&led, &stores, careful);
                self.ask(command, NemesisEvent::Membership);
            }
            NemesisEvent::Lull => {
                let time = self.rng.random_range(500 * MS..=self.faults.lull_max);
                self.lull_until = self.schedule.now() + time;
                trace!(self, "a lull of {} ms", time / MS);
            }
            NemesisEvent::Drain => self.drain(),
            NemesisEvent::Command => _ = self.type_command(),
            NemesisEvent::Compare => self.compare()?,
            NemesisEvent::Wipe => self.wipe()?,
            NemesisEvent::Upgrade(node) => self.upgrade(node)?,
            NemesisEvent::Restart(_) | NemesisEvent::Repair => {}
        }
        if nemesis_event != NemesisEvent::Deafen {
            self.come_again(nemesis_event);
        }
        Ok(())
    }

    /// Merges two ranges, or splits one if there is nothing to merge.
    fn merge(&mut self) {
        let (led, stores) = (self.led(), self.eligible_stores());
        let merge = self.admin.merge(&led, &stores);
        if merge.is_none() || self.rng.random_bool(0.25) {
            // Split a range, so that there is something to merge.
            let keys = self.workload.records();
            let split = self.admin.split(&led, &keys);
            self.ask(split, NemesisEvent::Split);
        } else if let Some((command, is)) = merge {
            if is == NemesisEvent::Merge && self.rng.random_bool(0.5) {
                let soon = self.rng.random_range(MS / 5..40 * MS);
                let (trip, soon) = if self.rng.random_bool(0.4) && self.has(Class::Partition) {
                    (NemesisEvent::Estrange(100), MS / 2)
                } else {
                    (NemesisEvent::Trip, soon)
                };
                self.schedule.after(soon, Event::Nemesis(trip));
            }
            self.ask(Some(command), is);
        }
    }

    fn jump_wall(&mut self) {
        let node = self.any_node();
        let by = self
            .rng
            .random_range(-self.faults.wall_jump_ms..=self.faults.wall_jump_ms);
        trace!(self, "n{node}: the wall clock jumps by {by} ms");
        self.nodes[node].clock.jump_wall(by);
        self.note_clocks();
    }

    fn set_wrong_clock(&mut self) {
        let Some((node, how, by)) = self.faults.wrong_clock else {
            return;
        };
        let offset = self.nodes[node].clock.wall_offset_ms();
        let (to, again) = match how {
            Wrong::Ahead => (by, None),
            Wrong::Behind => (-by, None),
            Wrong::Jumping => {
                let may_be_behind = self.schedule.now() >= BEHIND_FROM;
                let to = [by, 0, if may_be_behind { -by } else { by }][self.rng.random_range(0..3)];
                (to, Some(self.rng.random_range(100 * MS..3 * SEC)))
            }
            Wrong::Drifting => (offset + by / 100, Some(100 * MS)),
        };
        trace!(self, "n{node}: the clock is {to} ms ahead");
        self.nodes[node].clock.jump_wall(to - offset);
        if let Some(soon) = again {
            self.schedule
                .after(soon, Event::Nemesis(NemesisEvent::WrongClock));
        }
    }

    fn any_node(&mut self) -> usize {
        self.rng.random_range(0..self.nodes.len())
    }

    /// A random node. In half of the cases, one that leads a range.
    fn some_node(&mut self) -> usize {
        let led = self.led();
        match led.choose(&mut self.rng) {
            Some((_, hint)) if self.rng.random_bool(0.5) => self.node_of(hint.store).unwrap_or(0),
            _ => self.any_node(),
        }
    }

    // ---- network -----------------------------------------------------------------------

    fn partition(&mut self) {
        let n = self.nodes.len();
        let mut order: Vec<usize> = (0..n).collect();
        order.shuffle(&mut self.rng);
        let victim = self.some_node();
        let one_way = self.rng.random_bool(self.faults.one_way);
        let side: Vec<usize> = match self.rng.random_range(0..4) {
            0 | 1 => vec![victim],
            2 => order[..n / 2].to_vec(),
            _ => Vec::new(),
        };
        let mut cuts = Vec::new();
        for from in 0..n {
            for to in 0..n {
                let cut = match (side.is_empty(), one_way) {
                    // A ring: each store reaches only its neighbours. With five stores, each sees a majority, and no
                    // two see the same one.
                    (true, _) => {
                        let at = |x: usize| order.iter().position(|o| *o == x).unwrap_or(0);
                        let distance = at(from).abs_diff(at(to));
                        from != to
                            && distance.min(n - distance) > n / 4
                            && (n > 3
                                || (from, to) == (order[0], order[1])
                                || (to, from) == (order[0], order[1]))
                    }
                    (false, false) => side.contains(&from) != side.contains(&to),
                    (false, true) => side.contains(&from) && !side.contains(&to),
                };
                if cut {
                    cuts.push(if one_way && self.rng.random_bool(0.5) {
                        (to, from)
                    } else {
                        (from, to)
                    });
                }
            }
        }
        if one_way {
            // Cut all links in one direction, in or out.
            let inward = self.rng.random_bool(0.5);
            cuts.iter_mut().for_each(|cut| {
                let out = side.contains(&cut.0) || side.is_empty();
                if out == inward {
                    *cut = (cut.1, cut.0);
                }
            });
        }
        cuts.sort_unstable();
        cuts.dedup();
        trace!(self, "partition: {cuts:?}");
        self.counts.partitions += 1;
        cuts.iter().for_each(|(from, to)| self.net.cut(*from, *to));
        let time = self
            .rng
            .random_range(50 * MS..=self.faults.partition_max.max(51 * MS));
        self.schedule
            .after(time, Event::Nemesis(NemesisEvent::Mend(cuts)));
    }

    /// Clogs links of a node, and frees each at another time.
    fn clog(&mut self) {
        let node = self.some_node();
        let links: Vec<(usize, usize)> = (0..self.nodes.len())
            .filter(|o| *o != node)
            .flat_map(|o| [(node, o), (o, node)])
            .collect();
        trace!(self, "clog around n{node}");
        for (from, to) in links {
            if self.rng.random_bool(0.7) {
                self.net.clog(from, to);
                let time = self.rng.random_range(10 * MS..3_000 * MS);
                self.schedule
                    .after(time, Event::Nemesis(NemesisEvent::Unclog(from, to)));
            }
        }
    }

    fn unclog(&mut self, from: usize, to: usize) {
        let now = self.schedule.now();
        for (time, bytes) in self.net.unclog(now, from, to) {
            self.schedule.at(time, Event::Frame { from, to, bytes });
        }
    }

    // ---- processes ---------------------------------------------------------------------

    fn crash(&mut self) {
        let all = self.rng.random_bool(self.faults.crash_all);
        let victims: Vec<usize> = if all {
            (0..self.nodes.len()).collect()
        } else {
            vec![self.some_node()]
        };
        for node in victims {
            let power_cut = self.rng.random_bool(self.faults.power_cut);
            self.crash_node(node, power_cut);
            let down = self.rng.random_range(MS..=self.faults.down_max.max(2 * MS));
            self.schedule
                .after(down, Event::Nemesis(NemesisEvent::Restart(node)));
        }
    }

    fn pause(&mut self) {
        let node = self.some_node();
        let time = self
            .rng
            .random_range(10 * MS..=self.faults.pause_max.max(11 * MS));
        self.stop(node, time);
    }

    fn stop(&mut self, node: usize, time: Time) {
        let until = self.schedule.now() + time;
        if let Some(process) = self.nodes[node].process.as_mut() {
            process.pause(self.schedule.now(), time);
            self.counts.pauses += 1;
            for connection in &mut self.connections {
                if connection.node == node {
                    connection.is_held_up(until);
                }
            }
            trace!(self, "n{node} is stopped until {:.3}", until as f64 / 1e9);
        }
    }

    /// Chooses a leader that waits for acknowledgements. It first stops receiving, and is then paused until another
    /// replica leads. When it continues, it gets the replies to its earlier messages one by one.
    fn deafen(&mut self) {
        let now = self.schedule.now();
        let waits = |node: &crate::node::Node| match &node.process {
            Some(process) if process.paused_until <= now => process
                .groups(node.now(now))
                .iter()
                .any(|g| g.is_leader && g.last_index > g.committed),
            _ => false,
        };
        let nodes = self.nodes.len();
        let hears = |to: usize| (0..nodes).all(|from| !self.net.is_clogged(from, to));
        let waiting: Vec<usize> = (0..nodes)
            .filter(|n| waits(&self.nodes[*n]) && hears(*n))
            .collect();
        let Some(&node) = waiting.choose(&mut self.rng) else {
            let soon = self.rng.random_range(MS / 2..5 * MS);
            return self
                .schedule
                .after(soon, Event::Nemesis(NemesisEvent::Deafen));
        };
        trace!(self, "n{node} is deaf");
        let deaf = self.rng.random_range(MS / 10..20 * MS);
        let time = self.rng.random_range(1_200 * MS..4_000 * MS);
        self.schedule
            .after(deaf, Event::Nemesis(NemesisEvent::Stop(node, time)));
        for from in (0..self.nodes.len()).filter(|from| *from != node) {
            let late = self.rng.random_range(MS..700 * MS);
            self.net.clog(from, node);
            self.schedule.after(
                deaf + time + late,
                Event::Nemesis(NemesisEvent::Unclog(from, node)),
            );
        }
        let every = exponential(&mut self.rng, self.faults.deafen_every) + MS;
        self.schedule
            .after(every, Event::Nemesis(NemesisEvent::Deafen));
    }

    fn amnesia(&mut self) {
        let led: Vec<_> = self
            .led()
            .into_iter()
            .filter(|(d, _)| d.replicas.len() == 3)
            .collect();
        let Some((descriptor, hint)) = led.choose(&mut self.rng) else {
            return;
        };
        let mut others: Vec<usize> = descriptor
            .replicas
            .iter()
            .filter(|r| r.store != hint.store)
            .filter_map(|r| self.node_of(r.store))
            .collect();
        others.shuffle(&mut self.rng);
        let (Some(leader), &[candidate, voter]) = (self.node_of(hint.store), &others[..]) else {
            return;
        };
        trace!(self, "n{candidate} is cut off from n{leader}");
        self.cut_for(leader, candidate, 5_000 * MS);
        let delay = self.rng.random_range(1_000 * MS..3_500 * MS);
        self.schedule
            .after(delay, Event::Nemesis(NemesisEvent::Forget(leader, voter)));
    }

    fn forget(&mut self, leader: usize, voter: usize) {
        self.cut_for(leader, voter, 1_500 * MS);
        self.crash_node(voter, false);
        let down = self.rng.random_range(MS..40 * MS);
        self.schedule
            .after(down, Event::Nemesis(NemesisEvent::Restart(voter)));
    }

    fn estrange(&mut self, tries: u32) {
        let now = self.schedule.now();
        let frozen = |group: &ReplicaSummary| {
            !group.is_leader && matches!(group.merging, Some(MergeRole::Frozen { .. }))
        };
        let nodes: Vec<usize> = (0..self.nodes.len())
            .filter(|n| {
                let node = &self.nodes[*n];
                let process = node.process.as_ref();
                process.is_some_and(|p| p.groups(node.now(now)).iter().any(frozen))
            })
            .collect();
        let Some(&node) = nodes.choose(&mut self.rng) else {
            if tries > 0 {
                let again = Event::Nemesis(NemesisEvent::Estrange(tries - 1));
                self.schedule.after(MS / 5, again);
            }
            return;
        };
        // The store may or may not have reported by then that the range is frozen.
        let soon = self.rng.random_range(0..3 * MS);
        self.schedule
            .after(soon, Event::Nemesis(NemesisEvent::Isolate(node)));
    }

    fn isolate(&mut self, node: usize) {
        trace!(self, "n{node} is cut off from all");
        let time = self.rng.random_range(500 * MS..6_000 * MS);
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.cut_for(node, other, time);
        }
    }

    fn cut_for(&mut self, a: usize, b: usize, time: Time) {
        let cuts = vec![(a, b), (b, a)];
        cuts.iter().for_each(|(from, to)| self.net.cut(*from, *to));
        self.schedule
            .after(time, Event::Nemesis(NemesisEvent::Mend(cuts)));
    }

    fn slow_disk(&mut self) {
        let node = self.any_node();
        trace!(self, "n{node}: the disk is slow");
        self.nodes[node].sync_mean = self.faults.slow_sync_mean;
        let time = self.rng.random_range(100 * MS..4_000 * MS);
        if time.is_multiple_of(2) {
            trace!(self, "n{node}: the disk even hangs");
            self.nodes[node].disk_hangs_until = self.schedule.now() + time;
        }
        self.schedule
            .after(time, Event::Nemesis(NemesisEvent::FastDisk(node)));
    }

    fn disk_full(&mut self) {
        let node = self.any_node();
        trace!(self, "n{node}: the disk is full");
        self.nodes[node].engine.set_full(true);
        *self.nodes[node].files.full.lock() = Some(SmallRng::from_rng(&mut self.rng));
        // The product watches free space and reports a full disk in time. Sometimes the report is too late.
        if self.rng.random_bool(0.3) {
            self.nodes[node].disk.set_bytes_max(Some(0));
        }
        self.report_free_space(node, Some(0));
        let time = self.rng.random_range(100 * MS..3_000 * MS);
        self.schedule
            .after(time, Event::Nemesis(NemesisEvent::DiskFree(node)));
    }

    pub(crate) fn disk_free(&mut self, node: usize) {
        self.nodes[node].engine.set_full(false);
        *self.nodes[node].files.full.lock() = None;
        self.nodes[node].disk.set_bytes_max(None);
        self.report_free_space(node, None);
    }

    /// Tells the worker and the heartbeats of a running process how many bytes are free; `None` = plenty.
    pub(crate) fn report_free_space(&mut self, node: usize, bytes: Option<u64>) {
        if let Some(process) = &self.nodes[node].process {
            process.machine.gauges.lock().disk_free_bytes = bytes;
        }
        let is_full = bytes.is_some_and(|it| it < rangekv_pd::leader::DISK_FREE_BYTES_MIN);
        self.deliver(node, StoreEvent::DiskFull(is_full));
    }

    /// The stores that may get a replica. In the product only the placement driver gives one, and never before a store that has joined
    /// knows what is closed (fenced-gets-no-data).
    fn eligible_stores(&self) -> Vec<rangekv_proto::StoreId> {
        let mut stores = self.lasting_stores();
        for node in self.nodes.iter().filter(|it| !it.has_registered) {
            if matches!(node.first_start, FirstStartMode::Join(_)) {
                stores.retain(|store| *store != node.store);
            }
        }
        stores
    }

    fn wipe(&mut self) -> Result<(), String> {
        let founder = self
            .nodes
            .iter()
            .position(|it| matches!(it.first_start, FirstStartMode::Bootstrap(_)));
        let node = founder
            .filter(|_| self.rng.random())
            .unwrap_or_else(|| self.any_node());
        // A store that is lost before it has registered counts as a member that will still come. And only the founder can give the
        // others their memberships.
        let is_founded = founder != Some(node) || self.nodes.iter().all(|it| it.has_registered);
        if self.has_placement() && !(self.nodes[node].has_registered && is_founded) {
            self.schedule
                .after(300 * MS, Event::Nemesis(NemesisEvent::Wipe));
            return Ok(());
        }
        trace!(self, "n{node} is lost for ever");
        if founder == Some(node) && self.rng.random() {
            self.isolate(node);
        }
        self.replace_machine(node)
    }

    // ---- ranges ------------------------------------------------------------------------

    pub(crate) fn ask(
        &mut self,
        command: Option<(rangekv_proto::StoreId, rangekv_proto::Request)>,
        what: NemesisEvent,
    ) {
        let Some((store, request)) = command else {
            return;
        };
        let token = self.token();
        trace!(
            self,
            "admin asks s{store} ({token}) for {what:?} of range {}", request.range
        );
        self.admin_open.insert(token, what);
        self.send_request(store, Caller::Admin, token, request);
    }

    pub(crate) fn admin_heard(&mut self, token: u64, response: Response) {
        let Some(what) = self.admin_open.remove(&token) else {
            return;
        };
        if response.is_ok() {
            match what {
                NemesisEvent::Split => self.counts.splits += 1,
                NemesisEvent::Merge => self.counts.merges += 1,
                NemesisEvent::Transfer => self.counts.transfers += 1,
                NemesisEvent::Membership | NemesisEvent::Repair => self.counts.member_changes += 1,
                _ => {}
            }
        }
    }
}
