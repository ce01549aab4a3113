//! Runs the tasks of one process in virtual time, and gives them the traits of [`rangekv_node::world`].
//!
//! A task changes nothing outside its process. It leaves an [`Effect`], which [`crate::effects`] carries out.
//!
//! Invariant: the seed chooses among the tasks that are ready, whatever order they were woken in. Tokio's channels wake at random.

use super::random::exponential;
use super::schedule::{MS, Time};
use crate::cluster::Caller;
use crate::effects::RpcRequest;
use bytes::Bytes;
use futures::channel::oneshot::{Sender, channel};
use futures::future::{BoxFuture, LocalBoxFuture};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rangekv_node::rpc::{Peer, Rpc};
use rangekv_node::world::{DataDirFiles, LocalTask, World};
use rangekv_proto::{PeerCall, ReplySink, Response, StoreId};
use rangekv_store::event::{ClockReading, Event};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tonic::Status;

/// Takes the reply to an [`Rpc`].
pub(crate) type RpcSender = Sender<Result<Bytes, Status>>;

/// What a process does to the rest of the cluster.
pub(crate) enum Effect {
    /// A call to any store, whose response goes to this sink under this token.
    Call(StoreId, PeerCall, Arc<dyn ReplySink>, u64),
    /// The response to the call that has arrived under this token.
    Respond(u64, Response),
    /// An event for the process's worker.
    Push(Event),
    /// The answer to a log shipper outside the cluster, under this token.
    Answer(u64, crate::backups::Answer),
    /// A request to this address.
    Rpc(String, RpcRequest, RpcSender),
    /// The reply to an [`Rpc`] of this node.
    RpcReply(usize, RpcSender, Result<Bytes, Status>),
    /// The reply to a client's request under this token.
    Reply(Caller, u64, Response),
    /// The store has its membership, and can open its data.
    Member,
    /// The process ends itself, with this error.
    Exit(String),
}

/// The part of a [`Runtime`] that its tasks reach.
#[derive(Clone)]
pub(crate) struct SimWorld(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// A task is ready, or an effect waits.
    has_work: AtomicBool,
}

struct State {
    now: ClockReading,
    rng: SmallRng,
    /// How long blocking work takes on average.
    disk_mean: Time,
    ready: BTreeSet<u64>,
    spawned: Vec<LocalTask>,
    /// By monotonic ns, and a number.
    timers: BTreeMap<(u64, u64), Waker>,
    last_timer: u64,
    effects: Vec<Effect>,
}

/// The tasks of a process. Dropping it ends them.
pub(crate) struct Runtime {
    pub world: SimWorld,
    tasks: BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>,
    last_task: u64,
}

impl Runtime {
    pub fn new(now: ClockReading, rng: SmallRng) -> Runtime {
        let state = State {
            now,
            rng,
            disk_mean: MS,
            ready: BTreeSet::new(),
            spawned: Vec::new(),
            timers: BTreeMap::new(),
            last_timer: 0,
            effects: Vec::new(),
        };
        let shared = Shared {
            state: Mutex::new(state),
            has_work: AtomicBool::new(false),
        };
        Runtime {
            world: SimWorld(Arc::new(shared)),
            tasks: BTreeMap::new(),
            last_task: 0,
        }
    }

    /// Whether [`run`](Self::run) has something to do, apart from timers.
    pub fn has_work(&self) -> bool {
        self.world.0.has_work.load(Relaxed)
    }

    /// Runs all tasks until they wait. Returns their effects, and the monotonic time of the next timer.
    pub fn run(&mut self, now: ClockReading, disk_mean: Time) -> (Vec<Effect>, Option<u64>) {
        loop {
            let mut state = self.world.0.state.lock();
            (state.now, state.disk_mean) = (now, disk_mean);
            if let Some(timer) = state
                .timers
                .first_entry()
                .filter(|it| it.key().0 <= now.mono_ns)
            {
                let waker = timer.remove();
                drop(state);
                waker.wake();
                continue;
            }
            for task in std::mem::take(&mut state.spawned) {
                self.last_task += 1;
                let waker = Arc::new(TaskWaker(self.world.clone(), self.last_task));
                let task = Box::pin(async { task().await });
                self.tasks.insert(self.last_task, (task, waker.into()));
                state.ready.insert(self.last_task);
            }
            let State { ready, rng, .. } = &mut *state;
            let Some(&id) = ready.iter().choose(rng) else {
                self.world.0.has_work.store(false, Relaxed);
                let next = state.timers.keys().next().map(|it| it.0);
                return (std::mem::take(&mut state.effects), next);
            };
            ready.remove(&id);
            drop(state);
            if let Some((task, waker)) = self.tasks.get_mut(&id)
                && task
                    .as_mut()
                    .poll(&mut Context::from_waker(waker))
                    .is_ready()
            {
                self.tasks.remove(&id);
            }
        }
    }
}

impl Drop for Runtime {
    /// What is left refers to the world, and would keep itself alive.
    fn drop(&mut self) {
        self.tasks.clear();
        let left = self.world.wake(|it| {
            (
                std::mem::take(&mut it.spawned),
                std::mem::take(&mut it.effects),
            )
        });
        drop(left);
    }
}

struct TaskWaker(SimWorld, u64);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake(|state| state.ready.insert(self.1));
    }
}

struct Sleep(SimWorld, (u64, u64));

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Sleep(SimWorld(shared), key) = &*self;
        let mut state = shared.state.lock();
        if state.now.mono_ns >= key.0 {
            return Poll::Ready(());
        }
        state.timers.insert(*key, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        let Sleep(SimWorld(shared), key) = self;
        shared.state.lock().timers.remove(key);
    }
}

impl SimWorld {
    pub fn emit(&self, effect: Effect) {
        self.wake(|state| state.effects.push(effect));
    }

    /// For code of the process that runs outside its tasks.
    pub fn set_clock(&self, now: ClockReading) {
        self.0.state.lock().now = now;
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// The request leaves even if nobody waits for the reply.
    pub fn request(
        &self,
        address: String,
        request: RpcRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let ((sender, reply), this) = (channel(), self.clone());
        self.emit(Effect::Rpc(address, request, sender));
        Box::pin(async move {
            let reply = (&this as &dyn World).timeout(within, reply).await;
            reply
                .and_then(Result::ok)
                .unwrap_or_else(|| Err(Status::cancelled("no answer")))
        })
    }

    /// Draws the time of one access to the disk.
    pub fn disk_time(&self) -> Time {
        let state = &mut *self.0.state.lock();
        exponential(&mut state.rng, state.disk_mean)
    }

    fn wake<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.0.has_work.store(true, Relaxed);
        change(&mut self.0.state.lock())
    }
}

impl World for SimWorld {
    fn now(&self) -> ClockReading {
        self.0.state.lock().now
    }

    fn uptime(&self) -> Duration {
        Duration::from_nanos(self.now().mono_ns)
    }

    /// Always ends a little late, so time passes even in a loop of empty sleeps.
    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let mut state = self.0.state.lock();
        state.last_timer += 1;
        let due =
            state.now.mono_ns + time.as_nanos() as u64 + state.rng.random_range(1_000..100_000);
        Box::pin(Sleep(self.clone(), (due, state.last_timer)))
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        self.wake(|state| state.spawned.push(Box::new(|| task)));
    }

    fn spawn_thread(&self, _: &str, task: LocalTask) -> io::Result<()> {
        self.wake(|state| state.spawned.push(task));
        Ok(())
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        let disk = self.sleep(Duration::from_nanos(self.disk_time()));
        self.spawn(async {
            disk.await;
            work()
        });
    }

    fn random(&self) -> u64 {
        self.0.state.lock().rng.random()
    }

    fn call(
        &self,
        peer: Peer,
        rpc: Rpc,
        within: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        self.request(peer.address, RpcRequest::Store(rpc), within)
    }
}

/// The small files of a machine. They outlive its processes.
#[derive(Default)]
pub(crate) struct SimFiles {
    files: Mutex<BTreeMap<String, Vec<u8>>>,
    /// While the disk is full, half of the writes fail. This draws them.
    pub full: Mutex<Option<SmallRng>>,
}

impl SimFiles {
    /// The same files, on a disk that is not full.
    pub fn fork(&self) -> SimFiles {
        SimFiles {
            files: Mutex::new(self.files.lock().clone()),
            full: Mutex::default(),
        }
    }
}

impl DataDirFiles for SimFiles {
    fn path(&self) -> &Path {
        Path::new("data")
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        Ok(self.files.lock().get(name).cloned())
    }

    fn write(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        if self.full.lock().as_mut().is_some_and(|rng| rng.random()) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.files.lock().insert(name.into(), contents.into());
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.lock().remove(name);
        Ok(())
    }
}
