//! Bounds how much of the store's time garbage collection takes from clients.

use crate::world::World;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::Semaphore;

/// So many steps may be under way, and so many further ones of work that is behind.
const USUAL_MAX: usize = 2;
const URGENT_MAX: usize = 4;

/// A step that takes longer is stuck, and keeps no other one waiting.
const TURN_MAX: Duration = Duration::from_millis(500);

/// The queues in which the steps of all partitions wait, first come, first served.
pub(crate) struct GcTurns {
    usual: Semaphore,
    urgent: Semaphore,
}

impl Default for GcTurns {
    fn default() -> GcTurns {
        GcTurns {
            usual: Semaphore::new(USUAL_MAX),
            urgent: Semaphore::new(URGENT_MAX),
        }
    }
}

impl GcTurns {
    /// Runs `step` when it is its turn.
    pub(crate) async fn take<T>(
        &self,
        world: &dyn World,
        is_urgent: bool,
        step: impl Future<Output = T>,
    ) -> T {
        let queue = if is_urgent { &self.urgent } else { &self.usual };
        let (permit, mut step) = (
            queue.acquire().await.expect("it is never closed"),
            pin!(step),
        );
        if let Some(result) = world.timeout(TURN_MAX, step.as_mut()).await {
            return result;
        }
        drop(permit);
        step.await
    }
}
