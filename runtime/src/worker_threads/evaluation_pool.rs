//! Threads that do slow work, so that the worker and the frontends go on: evaluations of slow commands, and what
//! gateways compute over the answers of several ranges.
//!
//! They yield to all other threads: a slow command takes a little longer, and no other command does. A few threads are
//! enough as long as jobs end. If none ends for a while, as beside scripts that run for seconds, another thread starts.
//!
//! Each user has a queue, and a free thread goes to the user with the fewest. A user with less than an equal share of the
//! threads does not wait for others: the job gets a thread that ends with it. [`FairShareScheduler`] divides processors and memory.

use crate::fair_share::{FairShareScheduler, WorkOwner};
use crate::memory::MemoryMonitor;
use crossbeam::channel::{Receiver, RecvTimeoutError, Select, Sender, bounded, unbounded};
use rangekv_model_redis::script;
use rangekv_proto::UserNameHash;
use rangekv_store::engine::rocks::threads::lower_priority;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

/// Threads that are always there.
const THREADS_MIN: usize = 4;
/// Threads for all users. As many again may serve users who have less than their share.
const THREADS_MAX: usize = 64;
/// How long the next job waits for a thread before another one starts.
const TIME_BUDGET: Duration = Duration::from_millis(50);
/// How much nicer than others the threads are, as nice(1) takes it. Clients wait for them, so they come before all
/// background work.
const NICENESS: i32 = 5;
/// After this time an idle thread ends, if it is not always there.
const TIDY_AFTER: Duration = Duration::from_secs(10);
/// An idle thread frees this often what it keeps of ended scripts, and looks whether memory is short.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A job for one of the threads.
pub type EvaluationJob = Box<dyn FnOnce() + Send>;

/// A pool of low-priority threads for slow commands. The threads end when all clones are dropped and there is nothing left to do.
#[derive(Clone)]
pub struct EvaluationPool {
    jobs: Sender<QueuedEvaluation>,
    /// Counts the running jobs, and slow work on other threads.
    pub shares: Arc<FairShareScheduler>,
}

struct QueuedEvaluation {
    owner: WorkOwner,
    job: EvaluationJob,
    since: Instant,
}

impl EvaluationPool {
    /// Starts the threads. Further ones start only if `memory` has `job_bytes` for each.
    pub fn start(memory: Arc<MemoryMonitor>, job_bytes: u64) -> io::Result<Self> {
        let (jobs, submitted) = unbounded();
        let (hand, receiver) = bounded(0);
        for _ in 0..THREADS_MIN {
            start(&receiver, &memory, true)?;
        }
        let shares =
            FairShareScheduler::new(std::thread::available_parallelism().map_or(1, usize::from));
        let scheduler = EvaluationScheduler {
            queues: BTreeMap::new(),
            shares: shares.clone(),
            memory,
            job_bytes,
            added: Vec::new(),
            single_use: Vec::new(),
        };
        let run = move || scheduler.run(&submitted, &hand, &receiver);
        Builder::new().name("evaluations".into()).spawn(run)?;
        Ok(EvaluationPool { jobs, shares })
    }

    /// Hands a job over. It is called even if its owner no longer waits, and must then return at once.
    pub fn submit(&self, owner: WorkOwner, job: EvaluationJob) {
        let since = Instant::now();
        let sent = self.jobs.send(QueuedEvaluation { owner, job, since });
        sent.expect("the threads live as long as this");
    }
}

/// Hands jobs to threads.
struct EvaluationScheduler {
    /// None is empty.
    queues: BTreeMap<UserNameHash, VecDeque<QueuedEvaluation>>,
    shares: Arc<FairShareScheduler>,
    memory: Arc<MemoryMonitor>,
    job_bytes: u64,
    /// Threads for all users, beyond [`THREADS_MIN`].
    added: Vec<JoinHandle<()>>,
    /// Threads for one job. If they stayed, the user with the longest queue would get them.
    single_use: Vec<JoinHandle<()>>,
}

impl EvaluationScheduler {
    fn run(
        mut self,
        submitted: &Receiver<QueuedEvaluation>,
        hand: &Sender<EvaluationJob>,
        receiver: &Receiver<EvaluationJob>,
    ) {
        let mut select = Select::new();
        let (idle, arrival) = (select.send(hand), select.recv(submitted));
        let mut since = Instant::now();
        loop {
            if self.queues.is_empty() {
                let Ok(queued) = submitted.recv() else { return };
                self.push(queued);
                since = Instant::now();
            }
            let ready = match select.try_select() {
                Ok(ready) => Ok(ready),
                Err(_) if self.start_single_use() => continue,
                Err(_) => select.select_deadline(since + TIME_BUDGET),
            };
            match ready {
                Ok(ready) if ready.index() == idle => {
                    let user = self.next_user(&self.shares.threads());
                    let sent = ready.send(hand, self.pop(user));
                    sent.expect("this thread has a receiver");
                    since = Instant::now();
                }
                Ok(ready) => match ready.recv(submitted) {
                    Ok(queued) => self.push(queued),
                    Err(_) => select.remove(arrival),
                },
                Err(_) => {
                    self.end_cancelled();
                    self.add_thread(receiver);
                    since = Instant::now();
                }
            }
        }
    }

    fn push(&mut self, queued: QueuedEvaluation) {
        let queue = self.queues.entry(queued.owner.user).or_default();
        queue.push_back(queued);
    }

    /// The user whose turn it is. A job must be queued.
    fn next_user(&self, threads: &BTreeMap<UserNameHash, usize>) -> UserNameHash {
        let queues = self.queues.iter();
        let next = queues.min_by_key(|(user, queue)| (threads.get(*user), queue[0].since));
        *next.expect("a job is queued").0
    }

    fn pop(&mut self, user: UserNameHash) -> EvaluationJob {
        let first = self.queues.get_mut(&user).and_then(VecDeque::pop_front);
        let QueuedEvaluation { owner, job, .. } = first.expect("no queue is empty");
        self.queues.retain(|_, queue| !queue.is_empty());
        let registration = self.shares.register(owner);
        Box::new(move || registration.run(job))
    }

    /// Frees the snapshots that cancelled jobs hold, and the requests that wait behind them.
    fn end_cancelled(&mut self) {
        for queued in std::mem::take(&mut self.queues).into_values().flatten() {
            if (queued.owner.is_waiting)() {
                self.push(queued);
            } else {
                (queued.job)();
            }
        }
    }

    fn may_add_thread(&mut self) -> bool {
        self.added.retain(|thread| !thread.is_finished());
        let bytes = (self.added.len() as u64 + 1) * self.job_bytes;
        THREADS_MIN + self.added.len() < THREADS_MAX && self.memory.has_memory_for(bytes)
    }

    fn add_thread(&mut self, jobs: &Receiver<EvaluationJob>) {
        if self.may_add_thread() {
            self.added
                .extend(start(jobs, &self.memory, false).inspect_err(warn));
        }
    }

    /// Starts the next job if its user has less than an equal share of the threads. Returns whether it has.
    fn start_single_use(&mut self) -> bool {
        let mut threads = self.shares.threads();
        let user = self.next_user(&threads);
        let own = threads.remove(&user).unwrap_or(0);
        let Some(share) = threads.values().sum::<usize>().checked_div(threads.len()) else {
            return false;
        };
        self.single_use.retain(|thread| !thread.is_finished());
        let started = self.single_use.len();
        // Reservations don't count, since they yield. A user's first job leaves memory only for the first ones of others.
        let jobs = match own {
            0 => started.min(threads.len() - 1),
            _ => started + 1,
        };
        let bytes = jobs as u64 * self.job_bytes;
        if own >= share.min(THREADS_MIN + self.added.len())
            || started >= THREADS_MAX
            || !self.memory.is_safe(bytes)
        {
            return false;
        }
        // A thread that stays is better if no other user would take it: a suspended script starts again on each new thread.
        if self.queues.len() == 1 && self.may_add_thread() {
            return false;
        }
        let (hand, receiver) = bounded(1);
        let Ok(thread) = start(&receiver, &self.memory, false).inspect_err(warn) else {
            return false;
        };
        self.single_use.push(thread);
        hand.send(self.pop(user)).expect("its receiver is here");
        true
    }
}

fn warn(error: &io::Error) {
    tracing::warn!("no thread for a long command: {error}");
}

fn start(
    jobs: &Receiver<EvaluationJob>,
    memory: &Arc<MemoryMonitor>,
    stays: bool,
) -> io::Result<JoinHandle<()>> {
    let (jobs, memory) = (jobs.clone(), memory.clone());
    let thread = Builder::new().name("evaluation".into());
    thread.spawn(move || run(&jobs, &memory, stays))
}

fn run(jobs: &Receiver<EvaluationJob>, memory: &MemoryMonitor, stays: bool) {
    lower_priority(NICENESS);
    let mut idle_since = Instant::now();
    loop {
        match jobs.recv_timeout(POLL_INTERVAL) {
            Ok(job) => {
                job();
                idle_since = Instant::now();
            }
            Err(RecvTimeoutError::Timeout) if stays || idle_since.elapsed() < TIDY_AFTER => {}
            Err(_) => return script::forget_all(),
        }
        script::forget_ended();
        memory.give_back_if_scarce();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns when a job of `owner` has run, behind so many jobs of the default user that never end.
    fn run_behind(count: usize, owner: WorkOwner) {
        let evaluations = EvaluationPool::start(MemoryMonitor::new(), 0).unwrap();
        let (_never, endless) = unbounded::<()>();
        for _ in 0..count {
            let (endless, owner) = (
                endless.clone(),
                WorkOwner::uncancellable(UserNameHash::default()),
            );
            evaluations.submit(owner, Box::new(move || _ = endless.recv()));
        }
        let (done, ended) = unbounded();
        evaluations.submit(owner, Box::new(move || done.send(()).unwrap()));
        ended.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn a_job_does_not_wait_for_jobs_that_never_end() {
        run_behind(
            2 * THREADS_MIN,
            WorkOwner::uncancellable(UserNameHash::default()),
        );
    }

    #[test]
    fn a_job_does_not_wait_for_the_queue_of_another_user() {
        run_behind(
            4 * THREADS_MAX,
            WorkOwner::uncancellable(UserNameHash::of(b"other")),
        );
    }

    #[test]
    fn a_cancelled_job_leaves_its_queue() {
        let (user, is_waiting) = (UserNameHash::default(), Arc::new(|| false));
        run_behind(4 * THREADS_MAX, WorkOwner { user, is_waiting });
    }
}
