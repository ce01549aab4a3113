//! Tells a store which indexes exist, so that it has their shards before any query asks for them.

use super::{catalog, SearchNode};
use crate::index::Indexes;
use futures::future::join_all;
use rangekv_model_redis::layout::keys::{Database, Layout};

impl Indexes {
    /// Reads the definitions of the `indexed` databases, and of those in which the store knows an index. Then it keeps exactly these
    /// indexes, and none of a database that has migrated to the node's `layout`. Without any index it asks nobody.
    pub async fn follow_catalogs(
        &self,
        cluster: &impl SearchNode,
        layout: Layout,
        indexed: &[Database],
    ) {
        let mut databases = self.databases();
        databases.extend(indexed);
        let follow = |db: Database| async move {
            let entries = if db.is_interleaved() && !layout.serves(db) {
                Ok(Vec::new())
            } else {
                catalog(cluster, db, &[]).await
            };
            // After a failure, the next call tries again.
            if let Ok(entries) = entries {
                self.define(db, entries.into_iter().map(|it| it.definition).collect());
            }
        };
        join_all(databases.into_iter().map(follow)).await;
    }
}
