//! Loses whole zones. The ranges begin crowded into zones, and the placement driver must spread them, range 1 too.
//!
//! Then all stores of each zone crash in turn. Every range must go on serving, and the history must be linearizable. With
//! `leader-zone`, the leaders of data must come to rest there, and return when the zone is back.

use crate::cluster::Cluster;
use crate::faults::{Class, Faults};
use crate::history::{Outcome, Record};
use crate::workloads::workload::Workload;
use crate::world::schedule::{MS, SEC, Time};
use bytes::Bytes;
use rangekv_proto::internal::placement_command::{Kind, SetConfig};
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, StoreId};
use std::collections::BTreeSet;

/// The placement is at rest after this time.
const SETTLED_MAX: Time = 90 * SEC;
/// It is at rest if it has begun no operator for so long.
const REST: Time = 6 * SEC;
/// After a zone is lost, every key has been served within this time.
const SERVED_MAX: Time = 8 * SEC;
/// In even seeds a zone stays away for so long. Its replicas are replaced meanwhile, and must be spread again.
const LONG_OUTAGE: Time = 10 * SEC;
const STEP: Time = 100 * MS;

/// Runs one store in each of `zones`, and loses each zone in turn. Returns the longest time until every key was served
/// again. An error is a bug that was found.
pub fn lose_zones(
    seed: u64,
    zones: &'static [&'static str],
    leader_zone: Option<&str>,
) -> Result<Time, String> {
    let mut faults = Faults::none();
    faults.classes.push(Class::Placement);
    (faults.stores, faults.zones) = (zones.len(), zones);
    faults.sync_mean = MS / 2;
    let mut workload = Workload::even(16, 3, 40 * MS);
    workload.clients = 3;
    let mut cluster = Cluster::with_workload(seed, faults, workload, false)?;
    cluster.keeps_pace = true;
    cluster.run_until(SEC / 2)?;
    let groups = cluster.views().swap_remove(0).into_values();
    let mut ranges = groups.filter_map(|group| group.descriptor);
    if !ranges.any(|range| cluster.is_crowded(&range)) {
        return Err("no range begins crowded".into());
    }
    cluster.come_to_rest(None)?;
    if let Some(zone) = leader_zone {
        let (name, value) = ("leader-zone".into(), zone.into());
        cluster.administrate(Kind::SetConfig(SetConfig { name, value }));
        cluster.come_to_rest(leader_zone)?;
    }
    let mut longest = 0;
    for zone in BTreeSet::from_iter(zones) {
        let nodes = || (0..zones.len()).filter(|node| zones[*node] == *zone);
        let lost_at = cluster.schedule.now();
        nodes().for_each(|node| cluster.crash_node(node, seed % 4 >= 2));
        let served = cluster.serve_everything();
        longest = longest.max(served.map_err(|why| format!("without zone {zone}: {why}"))?);
        if seed.is_multiple_of(2) {
            cluster.run_until(lost_at + LONG_OUTAGE)?;
        }
        nodes().try_for_each(|node| cluster.start_node(node))?;
        let rested = cluster.come_to_rest(leader_zone);
        rested.map_err(|why| format!("zone {zone} is back: {why}"))?;
    }
    cluster.faults.duration = cluster.schedule.now();
    cluster.run().map(|()| longest)
}

impl Cluster {
    /// The zone with which `store` registers; empty = none.
    pub(crate) fn zone_of(&self, store: StoreId) -> &'static str {
        let zone = self.node_of(store).and_then(|n| self.faults.zones.get(n));
        zone.copied().unwrap_or_default()
    }

    fn is_crowded(&self, range: &RangeDescriptor) -> bool {
        let zones = range.replicas.iter().map(|it| self.zone_of(it.store));
        BTreeSet::from_iter(zones).len() < range.replicas.len()
    }

    /// Runs until the ranges lie as the zones demand, and the placement driver has begun nothing for a while.
    fn come_to_rest(&mut self, leader_zone: Option<&str>) -> Result<(), String> {
        let began = self.schedule.now();
        let (mut proposed, mut changed) = (0, began);
        while self.schedule.now() < changed + REST {
            self.run_until(self.schedule.now() + STEP)?;
            let all = self.proposed(|_| true);
            let is_new = std::mem::replace(&mut proposed, all) != all;
            let unrest = self.zone_unrest(leader_zone);
            if is_new || unrest.is_some() {
                changed = self.schedule.now();
            }
            if changed > began + SETTLED_MAX {
                let why = self.placement_history() + &self.placement_reasons();
                return Err(format!("no rest: {}{why}", unrest.unwrap_or_default()));
            }
        }
        Ok(())
    }

    /// The first way in which the ranges don't lie as the zones demand.
    fn zone_unrest(&self, leader_zone: Option<&str>) -> Option<String> {
        for (d, leader) in self.led() {
            if d.replicas.len() != 3 || self.is_crowded(&d) {
                return Some(format!("range {} has {:?}", d.id, d.replicas));
            }
            let is_outside = leader_zone.is_some_and(|zone| zone != self.zone_of(leader.store));
            if is_outside && d.id != PLACEMENT_RANGE {
                return Some(format!("store {} leads range {}", leader.store, d.id));
            }
        }
        self.leaderless().or_else(|| self.placement_unrest())
    }

    /// A range that has no leader with an applied entry of its own term.
    fn leaderless(&self) -> Option<String> {
        let views = self.views();
        let groups = || views.iter().flat_map(|view| view.values());
        let serving = groups().filter(|g| g.is_leader && g.applied.1 == g.term);
        let serving = BTreeSet::from_iter(serving.map(|g| g.range));
        let group = groups().find(|g| !serving.contains(&g.range))?;
        Some(format!("range {} has no leader", group.range))
    }

    /// Runs until each range has a leader, each key is written anew, and range 1 has answered. Returns how long that took.
    pub(super) fn serve_everything(&mut self) -> Result<Time, String> {
        let (began, heartbeats) = (self.schedule.now(), self.counts.heartbeats);
        let is_new = |record: &Record| {
            let is_replied = matches!(record.outcome, Outcome::Replied { .. });
            record.called_at > began && is_replied && !record.op.is_read_only()
        };
        loop {
            self.run_until(self.schedule.now() + STEP)?;
            let is_in_use = |name: &Bytes| self.workload.current().any(|key| key.name == name);
            let mut in_use = self.history.keys().filter(|(name, _)| is_in_use(name));
            let why = in_use
                .find(|(_, all)| !all.iter().any(is_new))
                .map(|(key, all)| format!("key {key:?} is not written; at last {:?}", all.last()))
                .or_else(|| self.leaderless())
                .or((self.counts.heartbeats == heartbeats).then(|| "range 1 is silent".into()));
            let took = self.schedule.now() - began;
            match why {
                None => return Ok(took),
                Some(why) if took > SERVED_MAX => return Err(why),
                Some(_) => {}
            }
        }
    }
}
