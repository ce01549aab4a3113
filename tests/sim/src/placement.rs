//! Configures the placement driver as an administrator does, and checks it. The product's node has both ends of its heartbeats.
//!
//! Two sources of changes run at once: the nemesis splits, moves and transfers ranges on its own too. In runs without
//! [`Class::Placement`] no store sends heartbeats, as if the placement driver were out of reach.
//!
//! Checked: range 1 gives out no id twice, and a leader never replies to a heartbeat that arrived after another leader had succeeded it.
//! A node that is cut off names no master as a sentinel. In the end all name the same one, and have the same metadata.

use crate::bugs;
use crate::cluster::Cluster;
use crate::faults::Class;
use crate::run::Clients;
use crate::startup::address;
use crate::world::schedule::{SEC, Time};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::abortable;
use parking_lot::MutexGuard;
use prost::Message as _;
use rand::RngExt;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use rangekv_node::identity::address_book::AddressBookEntry;
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::state::{PlacementEvaluator, encode};
use rangekv_proto::internal::placement_command::{Kind, SetConfig, SetStoreState};
use rangekv_proto::internal::{PlacementCommand, PlacementReply};
use rangekv_proto::{ClusterVersion, EvaluatorId, PLACEMENT_RANGE, PeerCall, Response, StoreId};
use std::collections::BTreeSet;
use std::time::Duration;

/// A node knows within this time that it is cut off. Its last heartbeat may be answered 2 s late, it trusts that answer for 1.5 s, and its
/// clock may be a tenth slow.
const CUT_OFF_WITHIN: Time = 4 * SEC;

/// The cluster's settings: nearly as quick as their bounds allow.
const SETTINGS: [(&str, &str); 10] = [
    ("heartbeat-interval", "300"),
    ("leader-transfer-cooldown", "1000"),
    ("max-store-down-time", "4000"),
    // So a range has several spans.
    ("replica-check-rate", "500"),
    ("replication-factor", "3"),
    ("slow-store-well-after", "2000"),
    ("stop-lease-time", "1000"),
    ("store-silent-after", "1500"),
    ("placement-replicas", "3"),
    ("range-merge-after", "1000"),
];

/// The command to range 1 that `call` carries.
pub(crate) fn command_of(call: &PeerCall) -> Option<Kind> {
    let PeerCall::Range(request) = call else {
        return None;
    };
    let (_, _, command) = request
        .body
        .command()
        .filter(|it| it.0 == EvaluatorId::PLACEMENT)?;
    PlacementCommand::decode(command.clone()).ok()?.kind
}

/// How many ids `call` asks of range 1.
pub(crate) fn ids_asked(call: &PeerCall) -> Option<u64> {
    match command_of(call)? {
        Kind::AllocateIds(ids) => Some(ids.count),
        _ => None,
    }
}

/// The encoded reply to a read of range 1, from the records of one store.
pub(crate) fn read(state: &dyn View, kind: Kind) -> Bytes {
    let context = EvalContext {
        now_ms: 1,
        uncertainty_ms: 0,
        latest_ms: 1,
        seed: 0,
        start: b"",
        end: &[0x10],
        cluster: ClusterVersion::CURRENT,
        cache: None,
    };
    PlacementEvaluator.evaluate(&context, &encode(kind), &mut Txn::new(state))
}

impl Cluster {
    pub(crate) fn has_placement(&self) -> bool {
        self.has(Class::Placement)
    }

    /// Configures the cluster. In runs with merges the placement driver merges ranges too, but only until the faults
    /// end. Otherwise a series of merges would delay the cluster's recovery.
    pub(crate) fn begin_placement(&mut self) {
        let merges = if self.has(Class::Merge) && !self.healed {
            "on"
        } else {
            "off"
        };
        // Heartbeats bring the stores the same timeout as `crate::timing` does in the end.
        let timeout = self.timeouts.setting_ms.map(|ms| ms.to_string());
        let timeout = timeout.as_deref().map(|ms| ("election-timeout", ms));
        let is_upgraded = ClusterVersion::CURRENT < self.newest();
        for (name, value) in SETTINGS
            .into_iter()
            .chain([("range-merge", merges)])
            .chain(timeout)
            .chain(is_upgraded.then_some(("auto-finalize", "on")))
        {
            let (name, value) = (name.to_string(), value.to_string());
            self.administrate(Kind::SetConfig(SetConfig { name, value }));
        }
    }

    /// Repeats all settings and store states, because earlier commands may have been lost or may still arrive.
    pub(crate) fn set_all_again(&mut self) {
        if !self.has_placement() {
            return;
        }
        self.commands.iter().for_each(|command| command.abort());
        self.begin_placement();
        // A restore waits for all stores that are not removed.
        let restores = self
            .tasks
            .as_ref()
            .is_some_and(|it| it.clients == Clients::Restore);
        if let Some(lost) = self.nodes.iter().find(|it| it.wiped && restores) {
            self.set_store_state(lost.store, 2);
        }
        for store in self.lasting_stores() {
            self.set_store_state(store, u32::from(self.draining == Some(store)));
        }
    }

    /// Sets the state of a store, as an administrator does: 0 = up, 1 = draining, 2 = removed.
    fn set_store_state(&mut self, store: StoreId, state: u32) {
        let store = store.0;
        self.administrate(Kind::SetStoreState(SetStoreState {
            store,
            state,
            ..SetStoreState::default()
        }));
    }

    /// Has some running store send a command to range 1, until it is accepted or the store ends. If none runs, the command is lost.
    pub(crate) fn administrate(&mut self, kind: Kind) {
        let Some(process) = self.nodes.iter().find_map(|it| it.process.as_ref()) else {
            return;
        };
        let node = process.node.clone();
        let (task, handle) = abortable(async move {
            // It is refused while a store that it names is not registered.
            let send = || node.client.placement(kind.clone(), Duration::from_secs(5));
            while !send().await.is_ok_and(|reply| reply.error.is_empty()) {
                node.world.sleep(Duration::from_secs(1)).await;
            }
        });
        process.machine.world.spawn(task.map(drop));
        self.commands.push(handle);
    }

    /// Without heartbeats, a store takes addresses and missing routes from the stores that it reaches.
    pub(crate) fn tell_routes(&mut self, node: usize) {
        let own = self.nodes[node].process().node.clone();
        own.learn_own_routes();
        let has_missed = own.heartbeats.trigger.take_missed_route();
        for other in self.reached_from(node).filter(|_| has_missed) {
            own.cache.apply_routes(other.shared().routes());
        }
        if own.stores.others().len() + 1 < self.nodes.len() {
            let entry = |n: usize| {
                (
                    self.nodes[n].store,
                    AddressBookEntry {
                        grpc: address(n),
                        ..AddressBookEntry::default()
                    },
                )
            };
            // On a full disk the book has them all the same, until the process ends.
            drop(own.book.update((0..self.nodes.len()).map(entry)));
        }
    }

    /// A store mistakes a new replica for an old one if its id is lower than one that it had. So the ids that range 1 has given are
    /// replaced by some from the source of the nemesis.
    pub(crate) fn replace_ids(&mut self, count: u64, encoded: &mut Bytes) {
        let mut reply = PlacementReply::decode(encoded.clone()).expect("a reply of range 1");
        if reply.error.is_empty() {
            for id in reply.first_id..reply.first_id + count {
                assert!(self.ids_given.insert(id), "range 1 gave out id {id} twice");
            }
            reply.first_id = self.admin.allocate_many(count);
            *encoded = reply.encode_to_vec().into();
        }
    }

    /// A planted bug: the placement driver reads its state without the worker, which would check that it leads.
    pub(crate) fn planted_placement_reply(
        &mut self,
        node: usize,
        call: &PeerCall,
    ) -> Option<Bytes> {
        let kind = bugs::is_planted("deposed_placement_leader").then(|| command_of(call))??;
        matches!(kind, Kind::ReadState(_)).then(|| read(self.nodes[node].process().state(), kind))
    }

    /// Checks a response of a process, if it is for a heartbeat.
    pub(crate) fn check_heartbeat(
        &mut self,
        node: usize,
        token: u64,
        response: &Response,
    ) -> Result<(), String> {
        let process = self.nodes[node].process();
        let (Some(since), Ok(_)) = (process.heartbeats.remove(&token), response) else {
            return Ok(());
        };
        self.counts.heartbeats += 1;
        let own = process.node.placement.leader.lock().term();
        match self.checks.succeeded(PLACEMENT_RANGE, own) {
            Some((term, at)) if at < since => Err(format!(
                "n{node} answers a heartbeat of {:.6} s as the placement driver of term {own}, though term {term} began at {:.6} s",
                since as f64 / 1e9,
                at as f64 / 1e9
            )),
            _ => Ok(()),
        }
    }

    /// Checks that a node that has been cut off for a while names no master to Sentinel's clients.
    pub(crate) fn check_sentinel_master(&mut self, node: usize) -> Result<(), String> {
        let (now, is_alone) = (self.schedule.now(), self.reached_from(node).count() == 1);
        let clock = self.nodes[node].now(now);
        let process = self.nodes[node].process();
        if !is_alone || process.paused_until + SEC > now {
            process.reached_others_at = now;
        }
        if now < process.reached_others_at + CUT_OFF_WITHIN || !process.is_registered() {
            return Ok(());
        }
        process.machine.world.set_clock(clock);
        match masters(&process.node).first() {
            Some(master) => Err(format!(
                "n{node} is cut off, and names store {master} as the master"
            )),
            None => Ok(()),
        }
    }

    /// Why the placement driver has not finished; `None` = it has.
    pub(crate) fn placement_unrest(&self) -> Option<String> {
        if !self.has_placement() {
            return None;
        }
        let led = self.led();
        let leads = led.iter().find(|(d, _)| d.id == PLACEMENT_RANGE);
        let Some(node) = leads.and_then(|(_, hint)| self.node_of(hint.store)) else {
            return Some("nobody leads range 1".into());
        };
        for (n, node) in self.nodes.iter().enumerate() {
            let process = node.process.as_ref();
            if process.is_some_and(|p| !p.is_registered()) {
                return Some(format!("n{n} is not registered"));
            }
            // A lost store is never removed here, so it keeps the cluster's version from rising.
            let all_there = self.nodes.iter().all(|n| !n.wiped);
            if all_there && node.cluster != self.newest() {
                return Some(format!("n{n} knows cluster version {}", node.cluster));
            }
        }
        let all = || {
            self.nodes
                .iter()
                .filter_map(|it| Some(&it.process.as_ref()?.node))
        };
        // Only the first name is configured. The Sentinel masters of the others may change in each round.
        let masters = BTreeSet::from_iter(all().map(|it| masters(it).first().copied()));
        if masters.len() > 1 || masters.contains(&None) || masters.contains(&self.draining) {
            return Some(format!("sentinels name {masters:?} as the master"));
        }
        let revisions = BTreeSet::from_iter(all().map(|it| Some(it.metadata.current()?.revision)));
        if revisions.len() > 1 || revisions.contains(&None) {
            return Some(format!("the metadata has the revisions {revisions:?}"));
        }
        let process = self.nodes[node].process.as_ref()?;
        let leader = process.node.placement.leader.lock();
        let running = leader.operators().next();
        running.map(|operator| format!("{operator:?} is under way"))
    }

    /// The soft state of the newest term of range 1 among the running stores.
    pub(crate) fn placement_leader(&self) -> Option<MutexGuard<'_, DriverLeaderState>> {
        let running = self.nodes.iter().filter_map(|n| n.process.as_ref());
        let leaders = running.map(|process| process.node.placement.leader.lock());
        leaders.max_by_key(|leader| leader.term())
    }

    /// The operators that ended in the present term of range 1, and those that run.
    pub(crate) fn placement_history(&self) -> String {
        let leader = self.placement_leader();
        let all = leader.iter().flat_map(|l| l.history().chain(l.operators()));
        all.map(|operator| format!("\n  {operator:?}")).collect()
    }

    /// The placement driver's reasons for doing nothing, and its operators.
    pub(crate) fn placement_reasons(&self) -> String {
        self.placement_leader().map_or(String::new(), |leader| {
            let (reasons, operators) = (leader.reasons(), leader.operators());
            let operators = operators.map(|o| format!("\n  under way: {o:?}"));
            let reasons = reasons.iter().map(|r| format!("\n  {r:?}"));
            operators.chain(reasons).collect()
        })
    }

    /// Starts to drain a store, or uses the draining one again.
    pub(crate) fn drain(&mut self) {
        let lasting = self.lasting_stores();
        if let Some(store) = self.draining.take() {
            self.set_store_state(store, 0);
        } else if lasting.len() > 3 {
            let store = lasting[self.rng.random_range(0..lasting.len())];
            self.draining = Some(store);
            self.set_store_state(store, 1);
        }
    }
}

/// The masters of three names, as `node` would name them; empty = it is cut off.
pub(crate) fn masters(node: &rangekv_node::Node) -> Vec<StoreId> {
    let masters = node.sentinel_masters(&["mymaster", "jobs", "cache"].map(String::from));
    masters.into_iter().map(|it| it.1).collect()
}
