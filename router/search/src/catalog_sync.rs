//! Tells a store which indexes exist, so that it has their shards before any query asks for them.

use crate::{SearchNode, catalog};
use futures::future::join_all;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_search::StoreIndexes;

/// Reads the definitions of the `indexed` databases, and of those in which the store knows an index. Then it keeps exactly these
/// indexes. Without any index it asks nobody.
pub async fn follow_catalogs(
    indexes: &StoreIndexes,
    cluster: &impl SearchNode,
    indexed: &[Database],
) {
    let mut databases = indexes.databases();
    databases.extend(indexed);
    let follow = |db: Database| async move {
        // After a failure, the next call tries again.
        if let Ok(entries) = catalog(cluster, db, &[]).await {
            indexes.define(db, entries.into_iter().map(|it| it.definition).collect());
        }
    };
    join_all(databases.into_iter().map(follow)).await;
}
