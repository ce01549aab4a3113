//! The definitions of the indexes that this node's clients have searched lately.
//!
//! They are guesses: a query sends one to the ranges while it reads the current definition. The ranges' answers count only if both are equal.

use bytes::Bytes;
use dashmap::DashMap;

/// A definition is kept for so long after it was last read. A wrong guess may make ranges build shards that nobody needs.
const KEPT_MS: u64 = 5_000;

/// A database, and the name or alias of an index there.
pub(crate) type QualifiedIndexName = (u8, Bytes);

/// Each definition has the monotonic time at which it was read, in ms.
#[derive(Default)]
pub(crate) struct DefinitionCache(DashMap<QualifiedIndexName, (Vec<Bytes>, u64)>);

impl DefinitionCache {
    pub fn get(&self, name: &QualifiedIndexName) -> Option<Vec<Bytes>> {
        self.0.get(name).map(|it| it.value().0.clone())
    }

    /// `None` = it could not be read.
    pub fn set(&self, name: QualifiedIndexName, definition: Option<&[Bytes]>, now_ms: u64) {
        if let Some(definition) = definition {
            self.0.insert(name, (definition.to_vec(), now_ms));
        } else {
            self.0.remove(&name);
        }
    }

    pub fn clear(&self) {
        self.0.clear();
    }

    pub fn expire(&self, now_ms: u64) {
        self.0.retain(|_, it| now_ms < it.1 + KEPT_MS);
    }
}
