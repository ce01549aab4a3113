//! Runs the coordinator's own work under the [`guard`], and ends a command at its deadline.
//!
//! Each piece of work has its own memory guard. What a command keeps between two pieces is in its reservation. So an
//! aggregation over many pages pays for what it keeps, not for what has passed through it.

use crate::{NO_MEMORY, Result, RunningSearch, SearchNode};
use futures::future::{Either, select};
use rangekv_model::{memory, meter};
use rangekv_model_search::{args, guard};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;

impl<C: SearchNode> RunningSearch<'_, C> {
    /// Runs `work` at once. If it proves slow or large, it begins again as in [`compute`](Self::compute).
    pub(crate) fn attempt<T>(&self, work: impl Fn() -> args::Result<T>) -> Result<T> {
        match guard::briefly(self.deadline_ns(), &work) {
            Some(result) => Ok(result?),
            None => self.compute(work),
        }
    }

    /// Runs `work` with the coordinator's thread left to others.
    pub(crate) fn compute<T>(&self, work: impl FnOnce() -> args::Result<T>) -> Result<T> {
        let work = || guard::query(self.deadline_ns(), work);
        let result = self
            .cluster
            .compute(|| memory::guarded(&self.cluster.guard(), work));
        Ok(result.unwrap_or_else(|| Err(NO_MEMORY.into()))?)
    }

    /// For work that can't begin again, and is known to be brief if it has few `items`.
    pub(crate) fn compute_if_many<T>(
        &self,
        items: usize,
        work: impl FnOnce() -> args::Result<T>,
    ) -> Result<T> {
        if items > 100 {
            return self.compute(work);
        }
        Ok(guard::query(self.deadline_ns(), work)?)
    }

    /// Drops `answer` at the deadline, which cancels its requests.
    pub(crate) async fn in_time<T>(&self, answer: impl Future<Output = Result<T>>) -> Result<T> {
        let answer = pin!(answer);
        let late = pin!(self.cluster.sleep_until(self.deadline_ns()));
        match select(answer, late).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => Err(meter::TIMED_OUT.to_owned().into()),
        }
    }

    fn deadline_ns(&self) -> u64 {
        self.began_ns + self.time_max_ms.load(Relaxed) * 1_000_000
    }
}
