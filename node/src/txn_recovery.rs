//! The task that ends the transactions that have an outcome, and those whose gateways are gone.

use crate::Node;
use crate::responses::ResponseQueue;
use parking_lot::Mutex;
use rangekv_proto::{OrphanedTxnAttempt, ReplySink};
use std::sync::Arc;

/// The orphaned transactions and the responses that wait for the recovery task.
#[derive(Default)]
pub struct RecoveryQueue {
    orphans: Mutex<Vec<OrphanedTxnAttempt>>,
    pub(crate) responses: Arc<ResponseQueue>,
}

impl RecoveryQueue {
    /// A leader on this store wants a transaction to be ended. Never blocks.
    pub fn push(&self, orphan: OrphanedTxnAttempt) {
        self.orphans.lock().push(orphan);
        self.responses.nudge();
    }
}

/// Runs until the process ends.
pub(crate) async fn resolve(node: Arc<Node>) {
    let lock_resolver = &node.transactions.lock_resolver;
    let world = &*node.world;
    let stores = &*node.stores;
    loop {
        let wait = world.until(lock_resolver.next_timer());
        let heard = node.recovery.responses.next(world, wait).await;
        let now_ms = world.uptime().as_millis() as u64;
        if let Some((token, response)) = heard {
            lock_resolver.on_response(token, response, now_ms, stores);
        }
        let orphans = std::mem::take(&mut *node.recovery.orphans.lock());
        for orphan in orphans {
            lock_resolver.recover(orphan, now_ms, stores);
        }
        lock_resolver.on_timer(now_ms, stores);
    }
}
