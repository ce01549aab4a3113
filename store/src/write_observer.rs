//! Lets the node see the writes that replicas apply. Installed snapshots pass it by.

use crate::engine::{StateEngine, WriteBatch};
use std::sync::{Arc, OnceLock};

/// Is called on the workers' threads.
pub trait WriteObserver: Send + Sync {
    /// Writes `batch` to `engine`. It may first read the records that the batch replaces.
    fn write(&self, engine: &dyn StateEngine, batch: &WriteBatch);
}

/// The observer of a store, if it has one.
#[derive(Default)]
pub struct WriteObserverSlot(pub OnceLock<Arc<dyn WriteObserver>>);

impl WriteObserverSlot {
    pub(crate) fn write(&self, engine: &dyn StateEngine, batch: &WriteBatch) {
        match self.0.get() {
            Some(observer) => observer.write(engine, batch),
            None => engine.write(batch),
        }
    }
}
