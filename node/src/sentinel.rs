//! What a node does as a sentinel besides answering: it announces a new master, and sends its own clients away when they should leave.
//!
//! Most clients ask the sentinels again only when a connection ends. So a node that is drained or cut off closes its connections once, as
//! Sentinel does with a master that it has replaced. Clients that know only this node come back. Nothing of this happens in a cluster in
//! which nobody has sent `SENTINEL`.

use super::info::cluster_view;
use crate::Node;
use rangekv_router_redis::session::{Door, SentinelView};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::Arc;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(50);
const UNUSED_LOOK_EVERY: Duration = Duration::from_millis(500);

/// A node that is cut off keeps its clients for so long, since the others may not name another node yet.
const CUT_OFF_FOR: Duration = Duration::from_millis(1_500);

/// All sentinels know of a drain after this time. It spans two heartbeats, so one may be late.
const DRAINED_FOR: Duration = Duration::from_millis(2_500);

/// What `node` says as a sentinel.
pub fn view(node: &Node) -> SentinelView {
    let mut cluster = cluster_view(node);
    cluster
        .stores
        .iter_mut()
        .for_each(|store| store.is_up = node.is_usable(store.id));
    SentinelView {
        cluster,
        master: node.gateway(),
    }
}

/// Runs until the process ends.
pub async fn watch(node: Arc<Node>, door: Arc<Door>) {
    let (me, mut master) = (node.identity.store_id(), None);
    let (mut fit, mut has_closed) = (Instant::now(), false);
    loop {
        let (is_used, now) = (
            node.heartbeats.standing.has_sentinel_clients.load(Relaxed),
            view(&node),
        );
        if let Some(new) = now
            .master()
            .filter(|it| master.is_none() || node.may_announce(it.id))
        {
            if let Some(old) = master
                .replace(new.clone())
                .filter(|old| is_used && old.id != new.id)
            {
                tracing::info!(
                    from = old.id.0,
                    to = new.id.0,
                    "sentinels send clients to another store"
                );
                door.switch_master(&old, new);
            }
        }
        let unfit_max = now.master.map_or(CUT_OFF_FOR, |_| DRAINED_FOR);
        if !is_used
            || now
                .master
                .is_some_and(|master| master == me || !node.is_draining(me))
        {
            (fit, has_closed) = (Instant::now(), false);
        } else if fit.elapsed() >= unfit_max && !std::mem::replace(&mut has_closed, true) {
            tracing::info!(
                clients = door.clients.count(),
                "closing the connections of Redis clients, so that they ask the sentinels"
            );
            door.clients.all().iter().for_each(|client| client.finish());
        }
        tokio::time::sleep(if is_used {
            LOOK_EVERY
        } else {
            UNUSED_LOOK_EVERY
        })
        .await;
    }
}
