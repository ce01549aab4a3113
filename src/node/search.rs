//! This node's part in search: the threads that keep its shards, and the way of `FT.*` to the ranges. docs/design/search.md has the rest.

use super::running::Running;
use crate::clock;
use bytes::Bytes;
use rangekv_backup::closed::Closed;
use rangekv_model_redis::search::Command;
use rangekv_model_search::door::{self, Door, SearchNode};
use rangekv_model_search::{Indexes, SearchModel};
use rangekv_node::client::Target;
use rangekv_proto::reservation::Reservation;
use rangekv_proto::{RangeId, StoreId};
use rangekv_router::client::ClusterClient;
use rangekv_router_redis::session::door_error;
use rangekv_store::engine::rocks::threads::lower_priority;
use rangekv_store::journal::StoreJournals;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The pause between two rounds of each thread.
const TICK: Duration = Duration::from_millis(100);

/// How often dropped indexes and idle cursors are freed.
const TIDY_EVERY: Duration = Duration::from_secs(2);

/// A thread's name, its niceness as nice(1) takes it, and its work.
type Keeper = (&'static str, i32, fn(&Indexes));

/// Searches wait for what the first thread leaves undone. Nobody waits for a graph.
const KEEPERS: [Keeper; 2] = [
    ("indexes", 5, Indexes::tick),
    ("graphs", 15, Indexes::build_graphs),
];

/// See the module's documentation.
pub struct Search {
    /// The shards of the ranges that this store leads.
    pub indexes: Arc<Indexes>,
    door: Door,
    /// A client or a range has used an index.
    used: Arc<Notify>,
}

impl Search {
    /// Shards may take `memory_bytes`.
    pub fn new(journals: StoreJournals, memory_bytes: usize) -> Search {
        let used = Arc::<Notify>::default();
        let on_use = used.clone();
        let on_use = Box::new(move || on_use.notify_one());
        let indexes = Indexes::new(Box::new(journals), memory_bytes, on_use);
        Search {
            indexes: Arc::new(indexes),
            door: Door::new(rand::random()),
            used,
        }
    }

    /// The model that answers for this store's ranges.
    pub fn model(&self, closed: Arc<Closed>) -> SearchModel {
        SearchModel {
            indexes: self.indexes.clone(),
            closed: Box::new(move |cluster| closed.redis(cluster)),
        }
    }
}

/// The reply to a client's command.
pub async fn answer(node: &Running, command: &Command) -> Bytes {
    node.search.used.notify_one();
    let reply = node.search.door.run(node, command).await;
    reply.unwrap_or_else(|error| door_error(&error))
}

/// Does nothing until an index is used. Then it keeps shards and cursors for as long as the process lives.
pub async fn run(node: Arc<Running>) -> anyhow::Result<()> {
    node.search.used.notified().await;
    for (name, niceness, work) in KEEPERS {
        let indexes = Arc::downgrade(&node.search.indexes);
        super::spawn_thread(name, move || {
            lower_priority(niceness);
            while indexes.upgrade().map(|indexes| work(&indexes)).is_some() {
                std::thread::sleep(TICK);
            }
        })?;
    }
    loop {
        tokio::time::sleep(TIDY_EVERY).await;
        node.search.door.expire(clock::now_ms());
        door::forget_dropped(&*node, &node.search.indexes, node.layout()).await;
    }
}

impl SearchNode for Running {
    fn client(&self) -> &impl ClusterClient {
        &self.client
    }

    fn leader_of(&self, key: &[u8]) -> Option<(StoreId, RangeId)> {
        let route = self.client.route(Target::Key(key))?;
        Some((route.leader?.store, route.range.id))
    }

    fn reservation(&self) -> Reservation {
        Reservation::new(self.stores.memory.clone())
    }

    fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        tokio::task::block_in_place(work)
    }

    fn now_ms(&self) -> u64 {
        clock::now_ms()
    }
}
