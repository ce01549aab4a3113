//! Which nodes clients may use, as this one sees them, and to which one sentinels send them.
//!
//! Each master name has a [Sentinel master](rangekv_pd::sentinel_master) from the placement driver. A node does not wait for the driver to notice that one is
//! gone: it then gives the nth name the first usable store from the nth on, as the others do.
//!
//! Clients that subscribe to `+switch-master` cut their connections when they learn of another master, by that message or by asking, and
//! send their unanswered commands again. So while a node has such subscribers, it names the same store for as long as that one serves.

use crate::Node;
use crate::identity::address_book::AddressBookEntry;
use rangekv_pd::state::StoreState;
use rangekv_proto::StoreId;
use rangekv_store::shared::PeerLiveness;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A store that the placement driver has answered so lately is not cut off.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);

/// Whether the `reached` stores are a majority of `me` and those that [count](AddressBookEntry::is_counted).
fn includes_majority(
    book: &BTreeMap<StoreId, AddressBookEntry>,
    me: StoreId,
    reached: impl Fn(StoreId) -> bool,
) -> bool {
    let stores = book.iter().filter(|it| *it.0 == me || it.1.is_counted());
    2 * stores.clone().filter(|it| reached(*it.0)).count() > stores.count()
}

impl Node {
    /// A stuck worker hears nothing, so what it has heard last does not count.
    fn presence(&self, store: StoreId) -> Option<PeerLiveness> {
        self.shared
            .presence(store)
            .filter(|_| !self.machine.is_stuck())
    }

    /// Whether `store` is this one, or is connected and has not fallen silent.
    pub(crate) fn reaches(&self, store: StoreId) -> bool {
        store == self.identity.store_id()
            || self.machine.is_connected(store)
                && self.presence(store) != Some(PeerLiveness::Silent)
    }

    /// The stores that have a Redis frontend, by id.
    fn stores_for_clients(&self) -> Vec<StoreId> {
        let all = self.book.all().into_iter();
        all.filter(|(id, entry)| !entry.redis.is_empty() || *id == self.identity.store_id())
            .map(|it| it.0)
            .collect()
    }

    fn reaches_majority(&self) -> bool {
        let me = self.identity.store_id();
        includes_majority(&self.book.all(), me, |it| self.reaches(it))
    }

    /// The placement driver's choice for the name at `index`, as it was last heard.
    fn chosen_master(&self, index: usize) -> StoreId {
        let all = self.heartbeats.membership_state.sentinel_masters.lock();
        StoreId(index.checked_rem(all.len()).map_or(0, |it| all[it]))
    }

    /// For each master name, the store that this node's subscribers take for the master; 0 = it has none.
    pub(crate) fn announced_masters(&self) -> Vec<u64> {
        let member = &self.heartbeats.membership_state;
        let is_heard = member.has_subscribers.load(Relaxed);
        let announced = |(_, it): &(String, StoreId)| if is_heard { it.0 } else { 0 };
        member.masters.lock().iter().map(announced).collect()
    }

    /// Whether this node reaches neither a majority of the stores nor the placement driver.
    pub fn is_cut_off(&self) -> bool {
        !self.reaches_majority() && self.heartbeats.silence() > ANSWERED_WITHIN
    }

    /// Whether this node is cut off, and reaches no other store at all.
    pub fn is_isolated(&self) -> bool {
        let others = self.stores.others();
        !others.is_empty() && self.is_cut_off() && !others.into_iter().any(|it| self.reaches(it))
    }

    /// Whether this node may tell subscribers of the name at `index` to move to `store`. A node that is being cut off loses its peers one by one, and takes itself
    /// for the last. Nobody would call those clients back. So it names itself only once the placement driver has chosen a store that it reaches.
    pub fn may_announce(&self, index: usize, store: StoreId) -> bool {
        let chosen = self.chosen_master(index);
        let is_sure = store != self.identity.store_id() || self.serves(chosen);
        store == chosen || is_sure && self.reaches_majority()
    }

    /// Whether `store` is being emptied.
    pub fn is_draining(&self, store: StoreId) -> bool {
        let state = self.heartbeats.state.lock();
        let mut stores = state.stores().iter();
        stores.any(|it| it.store == store.0 && StoreState::of(it) != StoreState::Up)
    }

    /// Whether new clients may use `store`: it serves, and is not draining.
    pub fn is_usable(&self, store: StoreId) -> bool {
        self.serves(store) && !self.is_draining(store)
    }

    /// Whether `store` carries out commands: it is reached, and is neither stuck nor about to stop.
    fn serves(&self, store: StoreId) -> bool {
        let is_leaving = if store == self.identity.store_id() {
            self.heartbeats.membership_state.stopping.load(Relaxed) || self.machine.is_stuck()
        } else {
            self.presence(store) == Some(PeerLiveness::Leaving)
        };
        self.reaches(store) && !is_leaving
    }

    /// Each of `names`, and the store that its clients should use; empty = this node is cut off.
    pub fn sentinel_masters(&self, names: &[String]) -> Vec<(String, StoreId)> {
        let membership_state = &self.heartbeats.membership_state;
        let mut kept = membership_state.masters.lock().clone();
        kept.retain(|it| membership_state.has_subscribers.load(Relaxed) && self.serves(it.1));
        let (all, is_cut_off) = (self.stores_for_clients(), self.is_cut_off());
        let reached = all.iter().filter(|it| !is_cut_off && self.reaches(**it));
        let reached = Vec::from_iter(reached.map(|it| (*it, self.is_usable(*it))));
        let choose = |(index, name): (usize, &String)| {
            let chosen = self.chosen_master(index);
            let kept = kept.iter().find(|it| it.0 == *name).map(|it| it.1);
            let from = all[index.checked_rem(all.len())?];
            let best = reached.iter().copied().min_by_key(|&(it, is_usable)| {
                (Some(it) != kept, !is_usable, it != chosen, it < from, it)
            });
            Some((name.clone(), best?.0))
        };
        names.iter().enumerate().filter_map(choose).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether store 1 has a majority if it reaches the stores up to `last`. Each store is given by its incarnation and Redis address.
    fn has_majority(stores: &[(u64, &str)], last: u64) -> bool {
        let entries = stores.iter().map(|&(incarnation, redis)| AddressBookEntry {
            incarnation,
            redis: redis.into(),
            ..AddressBookEntry::default()
        });
        let book = BTreeMap::from_iter((1..).map(StoreId).zip(entries));
        includes_majority(&book, StoreId(1), |it| it.0 <= last)
    }

    #[test]
    fn a_store_that_has_not_heard_of_the_frontends_of_others_is_no_majority_by_itself() {
        let founders = [(7, "a:6379"), (0, ""), (0, "")];
        assert!(!has_majority(&founders, 1));
        assert!(has_majority(&founders, 2));
    }

    #[test]
    fn nodes_that_are_known_to_have_no_redis_frontend_do_not_count() {
        assert!(has_majority(&[(7, "a:6379"), (8, ""), (9, "")], 1));
        assert!(!has_majority(&[(7, ""), (8, ""), (9, "c:6379")], 2));
    }
}
