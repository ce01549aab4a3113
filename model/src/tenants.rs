//! Tells the tenants of a range apart, so that the flush of one does not concern the others.

use crate::database::{Database, DatabaseSet, all_databases};
use bytes::Bytes;

/// The number of a Redis database. `None` stands for all other data, such as DynamoDB's tables.
pub type Tenant = Option<u8>;

/// The tenant of a record key.
pub fn tenant_of(key: &[u8]) -> Tenant {
    Database::of_key(key).map(|(_, db)| db.number)
}

/// A set of tenants.
#[derive(Clone, Copy, Debug, Default)]
pub struct TenantSet {
    databases: DatabaseSet,
    has_others: bool,
}

impl TenantSet {
    /// Adds the tenants that have a part of `[start, end)`.
    pub fn add_span(&mut self, (start, end): &(Bytes, Bytes)) {
        let all = all_databases();
        self.databases = self.databases.union(DatabaseSet::touched_by(start, end));
        self.has_others |= *start < all.start || all.end < *end;
    }

    /// Whether the set has this tenant.
    pub fn contains(&self, tenant: Tenant) -> bool {
        tenant.map_or(self.has_others, |db| self.databases.contains(db))
    }
}
