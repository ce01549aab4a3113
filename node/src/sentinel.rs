//! What a node does as a sentinel besides answering: it announces a new master, and sends its own clients away when they should leave.
//!
//! Most clients ask the sentinels again only when a connection ends. So a node that is drained or cut off closes its connections once, as
//! Sentinel does with a master that it has replaced. Clients that know only this node come back. Nothing of this happens in a cluster in
//! which nobody has sent `SENTINEL`.
//!
//! Subscribers and blocked clients get no error at a node that is cut off: they would wait for ever. So in any cluster such a node closes
//! their connections, and does so again for those that come back.

use crate::Node;
use rangekv_router_redis::session::{ClusterView, RedisFrontend, SentinelView, StoreView};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const UNUSED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A node that is cut off keeps its clients for so long, since the others may not name another node yet.
const CUT_OFF_FOR: Duration = Duration::from_millis(1_500);

/// All sentinels know of a drain after this time. It spans two heartbeats, so one may be late.
const DRAINED_FOR: Duration = Duration::from_millis(2_500);

/// What `node` tells a client that asks it as a sentinel.
pub fn answer(node: &Node, names: &[String]) -> SentinelView {
    let membership_state = &node.heartbeats.membership_state;
    if !membership_state.has_sentinel_clients.swap(true, Relaxed) {
        node.heartbeats.report_soon();
    }
    view(node, names)
}

fn view(node: &Node, names: &[String]) -> SentinelView {
    let mut cluster = cluster_view(node);
    for store in &mut cluster.stores {
        store.is_up = node.is_usable(store.id);
    }
    let masters = node.sentinel_masters(names);
    // Subscribers also learn of a master by asking, and so before it is announced.
    let member = &node.heartbeats.membership_state;
    member.masters.lock().clone_from(&masters);
    SentinelView { cluster, masters }
}

/// Runs until the process ends.
pub async fn watch(node: Arc<Node>, frontend: Arc<RedisFrontend>) {
    let me = node.identity.store_id();
    let mut announced = BTreeMap::<String, StoreView>::new();
    let (mut fit, mut has_closed) = (node.world.uptime(), false);
    let mut waits_kept_since = fit;
    loop {
        let membership_state = &node.heartbeats.membership_state;
        let is_used = membership_state.has_sentinel_clients.load(Relaxed);
        let names = frontend.master_names();
        let now = view(&node, &names);
        let is_heard = is_used && frontend.pubsub.has_switch_master_subscribers();
        membership_state.has_subscribers.store(is_heard, Relaxed);
        announced.retain(|name, _| names.contains(name));
        for (index, name) in names.iter().enumerate() {
            let may =
                |it: &&StoreView| !announced.contains_key(name) || node.may_announce(index, it.id);
            if let Some(new) = now.master(name).filter(may) {
                let old = announced.insert(name.clone(), new.clone());
                if let Some(old) = old.filter(|old| is_used && old.id != new.id) {
                    tracing::info!(%name, from = %old.id, to = %new.id, "sentinels send clients to another store");
                    frontend.switch_master(name, &old, new);
                }
            }
        }
        let has_masters = !now.masters.is_empty();
        let unfit_max = now.masters.first().map_or(CUT_OFF_FOR, |_| DRAINED_FOR);
        let is_master = now.masters.iter().any(|it| it.1 == me);
        if !is_used || is_master || has_masters && !node.is_draining(me) {
            (fit, has_closed) = (node.world.uptime(), false);
        } else if node.world.since(fit) >= unfit_max && !std::mem::replace(&mut has_closed, true) {
            tracing::info!(
                clients = frontend.clients.count(),
                "closing the connections of Redis clients, so that they ask the sentinels"
            );
            let clients = frontend.clients.all();
            clients.iter().for_each(|client| client.control.finish());
        }
        if has_masters {
            waits_kept_since = node.world.uptime();
        } else if node.world.since(waits_kept_since) >= CUT_OFF_FOR {
            waits_kept_since = node.world.uptime();
            frontend.clients.finish_waiting();
        }
        let pause = if is_used {
            POLL_INTERVAL
        } else {
            UNUSED_POLL_INTERVAL
        };
        node.world.sleep(pause).await;
    }
}

/// The stores as this one sees them.
pub fn cluster_view(node: &Node) -> ClusterView {
    let me = node.identity.store_id();
    let book = node.book.all().into_iter();
    let stores = book.filter_map(|(id, entry)| {
        let redis = if id == me {
            &node.membership.addresses.redis
        } else {
            &entry.redis
        };
        // The address of a store that has just joined comes with the next heartbeat.
        let (host, port) = host_and_port(redis)?;
        let is_up = id == me || node.machine.is_connected(id);
        Some(StoreView {
            id,
            host,
            port,
            bus_port: host_and_port(&entry.grpc).map_or(0, |(_, port)| port),
            is_up,
        })
    });
    ClusterView {
        cluster: node.identity.cluster,
        me,
        epoch: node.heartbeats.state.lock().catalog_version(),
        stores: stores.collect(),
        is_cut_off: node.is_cut_off(),
    }
}

/// Parts of an address; the host is empty if it is no address that a client could use.
fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_matches(['[', ']']);
    let host = match host {
        "0.0.0.0" | "::" => "",
        host => host,
    };
    Some((host.to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn addresses_that_mean_nothing_to_others_have_no_host() {
        let parts = |address| super::host_and_port(address);
        assert_eq!(parts("10.0.0.1:6379"), Some(("10.0.0.1".into(), 6379)));
        assert_eq!(parts("[::1]:6379"), Some(("::1".into(), 6379)));
        assert_eq!(parts("node1:6379"), Some(("node1".into(), 6379)));
        assert_eq!(parts("0.0.0.0:6379"), Some((String::new(), 6379)));
        assert_eq!(parts("[::]:6379"), Some((String::new(), 6379)));
        assert_eq!(parts(""), None);
    }
}
