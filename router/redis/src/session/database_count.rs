//! Follows the number of databases, which the setting `databases` raises.

use super::{RedisFrontend, Session};
use crate::users::MetadataByName;
use rangekv_model_redis::layout::keys::DatabaseLayout;
use rangekv_proto::settings::last_database;
use std::sync::atomic::{AtomicU8, Ordering};

/// The highest number of a database. Each command reads it, so it has a cache line of its own.
#[repr(align(128))]
pub(super) struct MaxDatabaseIndex(AtomicU8);

impl Default for MaxDatabaseIndex {
    fn default() -> Self {
        MaxDatabaseIndex(AtomicU8::new(DatabaseLayout::DEFAULT.last()))
    }
}

impl RedisFrontend {
    /// Takes the number of databases from the cluster metadata.
    pub fn follow_databases(&self, records: &MetadataByName) {
        let last = last_database(records);
        self.known_layout.0.store(last, Ordering::Release);
    }
}

impl Session {
    /// Takes in the frontend's number of databases.
    #[inline]
    pub(super) fn follow_layout(&mut self) {
        self.state.db.layout =
            DatabaseLayout::up_to(self.frontend.known_layout.0.load(Ordering::Acquire));
    }
}
