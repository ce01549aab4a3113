//! Threads that do slow work, so that the worker and the doors go on: evaluations of slow commands, and what
//! doors compute over the answers of several ranges.
//!
//! They yield to all other threads: a slow command takes a little longer, and no other command does. A few threads are
//! enough as long as jobs end. If none ends for a while, as beside scripts that run for seconds, another thread starts.

use crate::node::memory::MemoryWatch;
use crossbeam::channel::{
    bounded, unbounded, Receiver, RecvTimeoutError, SendTimeoutError, Sender,
};
use rangekv_model_redis::script;
use rangekv_store::engine::rocks::threads::lower_priority;
use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

/// Threads that are always there.
const THREADS_MIN: usize = 4;
/// Jobs at the same time; others wait for their turn.
const THREADS_MAX: usize = 64;
/// How long the next job waits for a thread before another one starts.
const TIME_BUDGET: Duration = Duration::from_millis(50);
/// How much nicer than others the threads are, as nice(1) takes it. Clients wait for them, so they come before all
/// background work.
const NICENESS: i32 = 5;
/// After this time an idle thread ends, if it is not always there.
const TIDY_AFTER: Duration = Duration::from_secs(10);
/// An idle thread frees this often what it keeps of ended scripts, and looks whether memory is short.
const LOOK: Duration = Duration::from_secs(1);

/// What one of the threads does.
pub type Job = Box<dyn FnOnce() + Send>;

/// See the module's documentation. The threads end when all clones are dropped and there is nothing left to do.
#[derive(Clone)]
pub struct Evaluations(Sender<Job>);

impl Evaluations {
    /// Starts the threads. Further ones start only if `memory` has `job_bytes` for each.
    pub fn start(memory: Arc<MemoryWatch>, job_bytes: u64) -> io::Result<Self> {
        let (sender, jobs) = unbounded();
        let (hand, receiver) = bounded(0);
        for _ in 0..THREADS_MIN {
            start(&receiver, &memory, true)?;
        }
        let deal = move || deal(&jobs, &hand, &receiver, &memory, job_bytes);
        Builder::new().name("evaluations".into()).spawn(deal)?;
        Ok(Evaluations(sender))
    }

    /// Hands a job over.
    pub fn submit(&self, job: Job) {
        let sent = self.0.send(job);
        sent.expect("the threads live as long as this");
    }
}

/// Hands each job to an idle thread, in order.
fn deal(
    jobs: &Receiver<Job>,
    hand: &Sender<Job>,
    receiver: &Receiver<Job>,
    memory: &Arc<MemoryWatch>,
    job_bytes: u64,
) {
    let fits = |jobs: usize| memory.has_memory_for(jobs as u64 * job_bytes);
    let mut added: Vec<JoinHandle<()>> = Vec::new();
    for mut job in jobs {
        while let Err(SendTimeoutError::Timeout(waiting)) = hand.send_timeout(job, TIME_BUDGET) {
            job = waiting;
            added.retain(|thread| !thread.is_finished());
            if THREADS_MIN + added.len() < THREADS_MAX && fits(added.len() + 1) {
                let warn =
                    |error: &io::Error| tracing::warn!("no thread for a long command: {error}");
                added.extend(start(receiver, memory, false).inspect_err(warn));
            }
        }
    }
}

fn start(
    jobs: &Receiver<Job>,
    memory: &Arc<MemoryWatch>,
    stays: bool,
) -> io::Result<JoinHandle<()>> {
    let (jobs, memory) = (jobs.clone(), memory.clone());
    let thread = Builder::new().name("evaluation".into());
    thread.spawn(move || run(&jobs, &memory, stays))
}

fn run(jobs: &Receiver<Job>, memory: &MemoryWatch, stays: bool) {
    lower_priority(NICENESS);
    let mut idle_since = Instant::now();
    loop {
        match jobs.recv_timeout(LOOK) {
            Ok(job) => {
                job();
                idle_since = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) if stays || idle_since.elapsed() < TIDY_AFTER => {}
            Err(_) => return,
        }
        script::forget_ended();
        memory.give_back_if_scarce();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_does_not_wait_for_jobs_that_never_end() {
        let evaluations = Evaluations::start(MemoryWatch::new(), 0).unwrap();
        let (_never, endless) = unbounded::<()>();
        for _ in 0..2 * THREADS_MIN {
            let endless = endless.clone();
            evaluations.submit(Box::new(move || _ = endless.recv()));
        }
        let (done, ended) = unbounded();
        evaluations.submit(Box::new(move || done.send(()).unwrap()));
        ended.recv_timeout(Duration::from_secs(60)).unwrap();
    }
}
