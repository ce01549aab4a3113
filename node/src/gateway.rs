//! Which nodes clients may use, as this one sees them, and to which one sentinels send them.
//!
//! That is the [gateway](rangekv_pd::gateway) of the placement driver. A node does not wait for the driver to notice that the gateway is
//! gone: it then names the usable store with the lowest id, as the others do.
//!
//! Clients that subscribe to `+switch-master` cut their connections when they learn of another master, by that message or by asking, and
//! send their unanswered commands again. So while a node has such subscribers, it names the same store for as long as that one serves.

use crate::Node;
use rangekv_pd::state::StoreState;
use rangekv_proto::StoreId;
use rangekv_store::shared::Presence;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A store that the placement driver has answered so lately is not cut off.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);

impl Node {
    /// A stuck worker hears nothing, so what it has heard last does not count.
    fn presence(&self, store: StoreId) -> Option<Presence> {
        self.shared
            .presence(store)
            .filter(|_| !self.machine.is_stuck())
    }

    /// Whether `store` is this one, or is connected and has not fallen silent.
    pub(crate) fn reaches(&self, store: StoreId) -> bool {
        store == self.identity.store_id()
            || self.machine.is_connected(store) && self.presence(store) != Some(Presence::Silent)
    }

    /// The stores that have a Redis door, by id.
    fn stores_for_clients(&self) -> Vec<StoreId> {
        let all = self.book.all().into_iter();
        all.filter(|(id, entry)| !entry.redis.is_empty() || *id == self.identity.store_id())
            .map(|it| it.0)
            .collect()
    }

    fn reaches_majority(&self) -> bool {
        let stores = self.stores_for_clients();
        2 * stores.iter().filter(|it| self.reaches(**it)).count() > stores.len()
    }

    /// The placement driver's choice, as it was last heard.
    fn chosen_gateway(&self) -> StoreId {
        StoreId(self.heartbeats.standing.gateway.load(Relaxed))
    }

    /// Whether this node reaches neither a majority of the stores nor the placement driver.
    pub fn is_cut_off(&self) -> bool {
        !self.reaches_majority() && self.heartbeats.silence() > ANSWERED_WITHIN
    }

    /// Whether this node may tell subscribers to move to `store`. A node that is being cut off loses its peers one by one, and takes itself
    /// for the last. Nobody would call those clients back. So it names itself only once the placement driver has chosen a store that it reaches.
    pub fn may_announce(&self, store: StoreId) -> bool {
        let chosen = self.chosen_gateway();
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
            self.heartbeats.standing.stopping.load(Relaxed) || self.machine.is_stuck()
        } else {
            self.presence(store) == Some(Presence::Leaving)
        };
        self.reaches(store) && !is_leaving
    }

    /// The store that clients should use; `None` = this node is cut off.
    pub fn gateway(&self) -> Option<StoreId> {
        let (chosen, standing) = (self.chosen_gateway(), &self.heartbeats.standing);
        let announced = StoreId(standing.announced_gateway.load(Relaxed));
        let stays = |store| store == announced && self.serves(store);
        self.stores_for_clients()
            .into_iter()
            .filter(|it| self.reaches(*it))
            .min_by_key(|it| (!stays(*it), !self.is_usable(*it), *it != chosen, *it))
            .filter(|_| !self.is_cut_off())
    }
}
