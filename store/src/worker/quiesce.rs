//! Tracks which replicas are awake, and which stores are silent.
//!
//! For each store that shares a range with this one, the worker counts the ticks since it was last
//! heard. Any frame counts. Each store sends an empty keepalive at an interval
//! ([`Config::keepalive_ms`](crate::config::Config::keepalive_ms)), so that there always is one.
//! After an election timeout's worth of ticks a store counts as silent. Ticks never come in bursts,
//! so a process that was stopped does not take all other stores for dead when it continues.
//!
//! If the connection to a store ends, its process is probably dead. For the next election timeout, that store and its leaders may then
//! be silent only for as long as a promise lasts. A wrong guess costs a pre-vote.
//!
//! Followers that then wake with expired election clocks break no promise. A promise lasts at least one tick
//! less than that after a *heard* message, and the silence began no sooner than that
//! message. (`Replica::tick` asserts this as well, by time.)
//!
//! [`crate::replica::quiesce`] says what a replica does.

use super::Worker;
use crate::bugs::{self, Bug};
use crate::config::Config;
use crate::event::{ClockReading, Outbox};
use crate::metrics::Wake;
use crate::replica::Replica;
use crate::replica::quiesce::QuiescePoint;
use crate::replica::txn::GatewayLiveness;
use crate::shared::PeerLiveness;
use crate::txn_records::Attempt;
use crate::wire::{EnvelopePayload, RaftEnvelope};
use raft::eraftpb::Message;
use rangekv_proto::{RangeId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A quiesced replica asks only this rarely whether it is still a member, in calls of
/// [`Worker::ask_whether_members`].
pub(super) const ASK_EVERY_CHECKS: u64 = 15;

/// This store's view of another store.
#[derive(Default)]
pub(super) struct PeerStore {
    /// Ticks since the store was last heard.
    silent_ticks: usize,
    /// For so many more ticks its process is suspected to be dead.
    suspected_ticks: usize,
    /// When its connection last ended, monotonic ns; `None` = never.
    disconnected_ns: Option<u64>,
    /// When the store was last heard, monotonic ns.
    heard_ns: u64,
    /// The store was heard within an election timeout.
    live: bool,
    /// Identifies the store's process.
    boot_id: Option<u64>,
    /// When the store last said so, monotonic ns.
    told_ns: u64,
    /// The process is about to stop.
    leaving: bool,
}

pub(super) type PeerStores = BTreeMap<StoreId, PeerStore>;

/// Whether the store was heard within an election timeout.
pub(super) fn is_live(neighbours: &PeerStores, store: StoreId) -> bool {
    neighbours.get(&store).is_some_and(|n| n.live)
}

/// For how many ticks a store, or a leader on it, may be silent.
pub(super) fn timeout(neighbours: &PeerStores, config: &Config, store: Option<StoreId>) -> usize {
    let neighbour = store.and_then(|store| neighbours.get(&store));
    neighbour.map_or(config.timing.timeout, |it| it.timeout(config))
}

impl PeerStore {
    fn timeout(&self, config: &Config) -> usize {
        match self.suspected_ticks {
            0 => config.timing.timeout,
            _ => config.promise_ticks() + 1,
        }
    }
}

/// Whether the store has announced that it is about to stop.
pub(super) fn is_leaving(neighbours: &PeerStores, store: StoreId) -> bool {
    neighbours.get(&store).is_some_and(|n| n.leaving)
}

/// A keepalive may come from an older process than a request that arrived before it, but not so much later, ns.
const OVERTAKEN_NS: u64 = 5_000_000_000;
/// Most often, not even so much later.
const OVERTAKEN_OFTEN_NS: u64 = 500_000_000;

/// What is known of the process that has begun an attempt, of which this store has known since `since_ns`.
pub(super) fn gateway(
    neighbours: &PeerStores,
    config: &Config,
    attempt: Attempt,
    since_ns: u64,
) -> GatewayLiveness {
    if attempt.store == config.store {
        return if attempt.boot == config.boot_id {
            GatewayLiveness::Alive
        } else {
            GatewayLiveness::Gone
        };
    }
    let Some(n) = neighbours.get(&attempt.store) else {
        return GatewayLiveness::Alive;
    };
    let is_other = n.boot_id.is_some_and(|boot| boot != attempt.boot);
    if is_other && n.told_ns >= since_ns + OVERTAKEN_NS {
        GatewayLiveness::Gone
    } else if !n.live
        && n.disconnected_ns
            .is_some_and(|at| at + OVERTAKEN_OFTEN_NS >= since_ns)
    {
        GatewayLiveness::Disconnected
    } else if !n.live || is_other && n.told_ns >= since_ns + OVERTAKEN_OFTEN_NS {
        GatewayLiveness::Silent
    } else {
        GatewayLiveness::Alive
    }
}

impl Worker {
    /// Notes that something arrived from `store`.
    pub(super) fn heard(&mut self, now: ClockReading, store: StoreId) {
        let neighbour = self.neighbours.entry(store).or_default();
        neighbour.silent_ticks = 0;
        neighbour.heard_ns = now.mono_ns;
        if !std::mem::replace(&mut neighbour.live, true) {
            self.publish_presence();
            self.store_is_back(now, store);
        }
    }

    /// Handles a keepalive. A new process leads nothing, whatever the old one led, and its replicas know no leader.
    ///
    /// The sender shares a range with this store. If no such range is known here, a replica is still to be created on
    /// this store. Then only an answer tells that replica's leader, which may be quiesced, that it can be created. The
    /// answer is not a keepalive itself, or two stores that share nothing would answer each other for ever.
    pub(super) fn keepalive_from(
        &mut self,
        now: ClockReading,
        store: StoreId,
        keepalive: &EnvelopePayload,
    ) {
        let EnvelopePayload::Keepalive {
            boot_id,
            leaving,
            clock_ms,
            disk_full,
        } = *keepalive
        else {
            return;
        };
        let shares = |r: &Replica| r.others().iter().any(|(_, s)| *s == store);
        if !self.replicas.values().any(shares) {
            self.outbox
                .push((store, RaftEnvelope::of_store(EnvelopePayload::Wake)));
        }
        let neighbour = self.neighbours.entry(store).or_default();
        let known = neighbour.boot_id.replace(boot_id);
        neighbour.told_ns = now.mono_ns;
        if std::mem::replace(&mut neighbour.leaving, leaving) != leaving {
            self.publish_presence();
        }
        self.clocks
            .hear(now, store, clock_ms, known != Some(boot_id));
        let writes = self.replicas.values().map(|r| r.applied.clock_ms);
        self.clocks.note_writes(now, writes);
        if disk_full {
            self.full_stores.insert(store)
        } else {
            self.full_stores.remove(&store)
        };
        if known.is_some_and(|known| known != boot_id) {
            self.store_is_silent(now, store);
            self.store_is_back(now, store);
        }
    }

    /// The connection to `store` has ended.
    pub(super) fn suspect(&mut self, now: ClockReading, store: StoreId) {
        let neighbour = self.neighbours.entry(store).or_default();
        neighbour.disconnected_ns = Some(now.mono_ns);
        // A connection that ends after a silence was given up, and says nothing new.
        if neighbour.silent_ticks <= 2 * self.config.keepalive_every() as usize {
            neighbour.suspected_ticks = self.config.timing.timeout;
        }
    }

    /// Counts one tick for all stores, and sends keepalives when they are due.
    pub(super) fn tick_neighbours(&mut self, now: ClockReading) {
        let mut silent = Vec::new();
        for (store, n) in &mut self.neighbours {
            n.silent_ticks += 1;
            n.suspected_ticks = n.suspected_ticks.saturating_sub(1);
            // A quiet store that lives must have had time for a keepalive.
            let least =
                (self.config.keepalive_every() as usize + 2).min(self.config.timing.timeout);
            if n.live && n.silent_ticks >= n.timeout(&self.config).max(least) {
                n.live = false;
                silent.push(*store);
            }
        }
        if !silent.is_empty() {
            self.publish_presence();
        }
        for store in silent {
            tracing::info!(
                %store,
                node = %self.config.store,
                "nothing was heard of a store for an election timeout"
            );
            self.store_is_silent(now, store);
        }
        let every = self.config.keepalive_every();
        if self.ticks % every == 1 % every {
            self.send_keepalives(now);
            self.count_replicas();
            // A silent store whose replicas have moved away has no reason to speak when it is back.
            let is_silent =
                |store: &StoreId| self.shared.presence(*store) == Some(PeerLiveness::Silent);
            if self.neighbours.keys().any(is_silent) {
                self.publish_presence();
            }
        }
    }

    fn send_keepalives(&mut self, now: ClockReading) {
        let stores = self.sharing();
        self.clocks.ask(&stores);
        for store in stores {
            self.outbox.push((store, self.keepalive(now)));
        }
    }

    /// Stores that share a range with this one.
    pub(super) fn sharing(&self) -> BTreeSet<StoreId> {
        let all = self.replicas.values().flat_map(Replica::others);
        all.map(|(_, store)| store).collect()
    }

    fn keepalive(&self, now: ClockReading) -> RaftEnvelope {
        RaftEnvelope::of_store(EnvelopePayload::Keepalive {
            boot_id: self.config.boot_id,
            leaving: self.draining,
            clock_ms: now.wall_ms,
            disk_full: self.full_stores.contains(&self.config.store),
        })
    }

    /// Sends this store's clock to each store that asked for votes, in the same frame as the answer. So a new leader
    /// has heard the clocks of a majority.
    pub(super) fn tell_candidates(&mut self, now: ClockReading, out: &mut Outbox) {
        for store in std::mem::take(&mut self.candidates) {
            out.envelopes.push((store, self.keepalive(now)));
        }
    }

    /// Computes the time by a majority's clocks, and publishes it. A secondary worker hears no clocks.
    pub(super) fn reckon_time(&mut self, now: ClockReading) {
        if self.is_secondary {
            return;
        }
        self.reckoned_ns = now.mono_ns;
        let was_uncertain = self.clocks.is_uncertain();
        if self.clocks.reckon(now) {
            let (ahead_ms, node) = (self.clocks.own_ahead_ms(), self.config.store);
            if self.clocks.is_off() {
                tracing::warn!(
                    %node,
                    ahead_ms,
                    "this store's clock differs from the majority's: the store goes by theirs"
                )
            } else {
                tracing::info!(%node, ahead_ms, "this store's clock is right again")
            }
        }
        match (was_uncertain, self.clocks.is_uncertain()) {
            (false, true) => tracing::warn!(
                node = %self.config.store,
                uncertainty_ms = self.clocks.time_max() - self.clocks.time(),
                "the clocks disagree, and no majority decides: keys may live too long until another store starts or the wrong clock is set"
            ),
            (true, false) => {
                tracing::info!(node = %self.config.store, "a majority of the clocks has decided the time")
            }
            _ => {}
        }
        self.shared.set_time(&self.clocks);
    }

    /// This store is about to stop. Tells the other stores, so that they hand it no leadership.
    pub(super) fn leave(&mut self, now: ClockReading) {
        self.draining = true;
        self.send_keepalives(now);
        self.wake_leaders(now);
    }

    /// Publishes how the other stores are.
    fn publish_presence(&self) {
        let sharing = self.sharing();
        let presence = |(store, n): (&StoreId, &PeerStore)| match (n.live, n.leaving) {
            (true, false) => Some((*store, PeerLiveness::Heard)),
            (true, true) => Some((*store, PeerLiveness::Leaving)),
            // The others have no reason to speak.
            (false, _) => sharing
                .contains(store)
                .then_some((*store, PeerLiveness::Silent)),
        };
        self.shared
            .set_presence(self.neighbours.iter().filter_map(presence).collect());
    }

    /// Wakes the followers of leaders on `store`, and the leaders that hear no quorum any more.
    fn store_is_silent(&mut self, now: ClockReading, store: StoreId) {
        let neighbours = &self.neighbours;
        let concerned = |r: &Replica| match r.leader_store() {
            Some(leader) => leader == store && !bugs::active(Bug::DeafQuiescence),
            None => !r.has_live_quorum(&|s| is_live(neighbours, s)),
        };
        for range in self.quiesced_ranges(concerned) {
            self.wake_after(now, range, Wake::StoreSilent, usize::MAX);
        }
        // Leaders that stay quiesced don't publish by themselves.
        let neighbours = &self.neighbours;
        for range in self.quiesced_ranges(Replica::is_leader) {
            self.replicas[&range].publish_progress(&self.config, &|s| is_live(neighbours, s));
        }
    }

    /// Publishes which replicas of awake leaders keep up.
    pub(super) fn publish_progress(&self) {
        let awake = self.awake.iter().filter_map(|r| self.replicas.get(r));
        for r in awake.filter(|r| r.is_leader()) {
            r.publish_progress(&self.config, &|s| is_live(&self.neighbours, s));
        }
    }

    /// Wakes the leaders that have a replica on `store`: it may lag, or know no leader.
    fn store_is_back(&mut self, now: ClockReading, store: StoreId) {
        let has_replica = |r: &Replica| r.others().iter().any(|(_, s)| *s == store);
        for range in self.quiesced_ranges(|r| r.is_leader() && has_replica(r)) {
            self.wake(now, range, Wake::StoreBack);
        }
    }

    /// Wakes all leaders.
    pub(super) fn wake_leaders(&mut self, now: ClockReading) {
        for range in self.quiesced_ranges(Replica::is_leader) {
            self.wake(now, range, Wake::Admin);
        }
    }

    fn quiesced_ranges(&self, wanted: impl Fn(&Replica) -> bool) -> Vec<RangeId> {
        let quiesced = self.replicas.values().filter(|r| r.is_quiesced());
        quiesced.filter(|r| wanted(r)).map(|r| r.range).collect()
    }

    /// Wakes a replica if it is quiesced. Its election clock shows how long its leader's store has
    /// been silent.
    pub(super) fn wake(&mut self, now: ClockReading, range: RangeId, why: Wake) {
        let leader = self.replicas.get(&range).and_then(Replica::leader_store);
        let neighbour = leader.and_then(|store| self.neighbours.get(&store));
        let silent = neighbour.map_or(0, |n| n.silent_ticks);
        self.wake_after(now, range, why, silent);
    }

    fn wake_after(&mut self, now: ClockReading, range: RangeId, why: Wake, elapsed_ticks: usize) {
        let Some(r) = self.replicas.get_mut(&range).filter(|r| r.is_quiesced()) else {
            return;
        };
        r.wake(now, elapsed_ticks);
        self.awake.insert(range);
        self.dirty.insert(range);
        self.shared.metrics.woken.of(why).increment();
    }

    /// Wakes a replica before a message is stepped into it. If the message is not from its leader,
    /// the replica also wakes its leader.
    pub(super) fn wake_for(&mut self, now: ClockReading, range: RangeId, message: &Message) {
        let quiesced = self.replicas.get(&range).filter(|r| r.is_quiesced());
        let Some(r) = quiesced.filter(|r| r.is_woken_by(message)) else {
            return;
        };
        let vote = crate::wire::asks_for_vote(message);
        let why = if vote { Wake::Vote } else { Wake::Message };
        let leader = r.raw.raft.leader_id;
        if r.is_leader() || leader != message.from {
            self.ask_leader_to_wake(range);
            self.wake(now, range, why);
        } else if vote {
            // A replica that asks for votes doesn't lead.
            self.wake_after(now, range, why, usize::MAX);
        } else {
            self.wake(now, range, why);
        }
    }

    /// Has a replica that has handled an event take part in the next round. Wakes it if it is a quiesced leader with work.
    pub(super) fn after_event(&mut self, now: ClockReading, range: RangeId, why: Wake) {
        self.dirty.insert(range);
        if self.is_replica(range, |r| r.is_disturbed(now)) {
            self.wake(now, range, why);
        }
    }

    /// Wakes such leaders among all replicas of the round that begins. The merge of another range may have
    /// proposed an entry, for instance.
    pub(super) fn wake_all_disturbed(&mut self, now: ClockReading) {
        let disturbed = |range: &&RangeId| self.is_replica(**range, |r| r.is_disturbed(now));
        let wake: Vec<RangeId> = self.dirty.iter().filter(disturbed).copied().collect();
        for range in wake {
            self.wake(now, range, Wake::Admin);
        }
    }

    fn ask_leader_to_wake(&mut self, range: RangeId) {
        let Some(r) = self.replicas.get(&range) else {
            return;
        };
        if let Some(store) = r.leader_store().filter(|s| is_live(&self.neighbours, *s)) {
            let leader = rangekv_proto::ReplicaId(r.raw.raft.leader_id);
            self.outbox
                .push((store, r.say(leader, EnvelopePayload::Wake)));
        }
    }

    /// Another replica of the group asks this one to wake.
    pub(super) fn asked_to_wake(&mut self, now: ClockReading, e: &RaftEnvelope) {
        if self.is_replica(e.range, |r| r.id == e.to && r.is_quiesced()) {
            self.ask_leader_to_wake(e.range);
            self.wake(now, e.range, Wake::Asked);
        }
    }

    /// A leader has quiesced its group.
    pub(super) fn told_to_quiesce(
        &mut self,
        now: ClockReading,
        e: &RaftEnvelope,
        at: QuiescePoint,
    ) {
        let Some(r) = self.replicas.get_mut(&e.range) else {
            return;
        };
        if r.id == e.to && r.quiesce_as_told(now, e.from, at) {
            self.awake.remove(&e.range);
            // The entries that this has just committed must be applied.
            self.dirty.insert(e.range);
        }
    }

    /// Quiesces all groups that may be quiesced.
    pub(super) fn quiesce_idle(&mut self, now: ClockReading) {
        let neighbours = &self.neighbours;
        let is_live = |store: StoreId| is_live(neighbours, store);
        let mut quiesced = Vec::new();
        for range in &self.awake {
            let Some(r) = self.replicas.get_mut(range) else {
                continue;
            };
            if r.may_quiesce(now, &self.config, &is_live) {
                self.outbox.extend(r.quiesce(&is_live));
                quiesced.push(*range);
            }
        }
        for range in quiesced {
            self.awake.remove(&range);
            self.shared.metrics.quiesced_groups.increment();
            // The last publication may be from before a new member had caught up.
            if let Some(r) = self.replicas.get(&range) {
                r.publish_progress(&self.config, &is_live);
            }
        }
        if bugs::active(Bug::LeaseWhileQuiesced) {
            for r in self.replicas.values_mut() {
                r.pretend_lease(now);
            }
        }
    }

    /// Updates a quiesced follower's last contact before its status is read: it hears its leader
    /// through the store.
    pub(super) fn note_contact(&mut self, range: RangeId) {
        let Some(r) = self.replicas.get_mut(&range) else {
            return;
        };
        let leader = r.is_quiesced().then(|| r.leader_store()).flatten();
        if let Some(n) = leader.and_then(|store| self.neighbours.get(&store)) {
            r.heard_leader(n.heard_ns);
        }
    }

    /// Asserts that the leaders of quiesced followers are on live stores, and that quiesced leaders
    /// hear a quorum.
    pub(super) fn check_quiescence(&self) {
        for (range, r) in &self.replicas {
            assert_eq!(
                r.is_quiesced(),
                !self.awake.contains(range),
                "range {range}: awake, and quiesced"
            );
            if !r.is_quiesced() || bugs::active(Bug::DeafQuiescence) {
                continue;
            }
            match r.leader_store() {
                Some(store) => assert!(
                    is_live(&self.neighbours, store),
                    "range {range}: quiesced behind a leader on store {store}, which is silent"
                ),
                None => assert!(
                    r.has_live_quorum(&|s| is_live(&self.neighbours, s)),
                    "range {range}: a quiesced leader that hears no quorum"
                ),
            }
        }
    }
}
