//! Runs clients as tasks on a single-threaded runtime, for protocols whose client libraries are
//! asynchronous.
//!
//! Tokio's timer has a resolution of 1 ms. An open loop may therefore send a request up to 1 ms
//! after it was due, and this delay counts as latency.

use super::ThreadBody;
use super::pace::{AdmittedRequest, RequestPacer, nanos};
use super::results::BenchResults;
use super::workload::{Op, RequestGenerator};
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, LocalSet};

/// All connections of a run must be established within this time.
pub const CONNECT_DEADLINE: Duration = Duration::from_secs(5);

/// A request that failed.
pub struct FailedRequest {
    /// Errors are counted by this text.
    pub kind: String,
    pub message: String,
}

impl FailedRequest {
    pub fn new(kind: &str, message: impl ToString) -> Self {
        let (kind, message) = (kind.to_owned(), message.to_string());
        FailedRequest { kind, message }
    }
}

/// One connection, or a share in one, with one request at a time.
pub trait BenchClient: Send + 'static {
    /// Sends one request. Returns false if a read found nothing, else true.
    async fn send(&mut self, op: Op, key: Bytes, value: Bytes) -> Result<bool, FailedRequest>;
}

/// The work of one thread.
pub struct TaskDriver {
    /// Number of clients. Each has one request in flight.
    pub count: usize,
    pub requests: RequestGenerator,
    /// When requests are due, and when the run ends.
    pub pace: RequestPacer,
    /// A request without a reply fails after this time.
    pub timeout: Duration,
}

/// Awaits `connecting`, and assigns its connections to the clients in turn. The clients run when
/// the returned function is called with the start of the run, from which all threads count time.
pub fn connect<C: BenchClient + Clone>(
    clients: TaskDriver,
    connecting: impl Future<Output = Result<Vec<C>, String>>,
) -> Result<ThreadBody, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("can't start a runtime: {error}"))?;
    let connections = runtime.block_on(connecting)?;
    Ok(Box::new(move |start| {
        let shared = Rc::new(TaskDriverState {
            start,
            timeout: clients.timeout,
            tally: RefCell::new(BenchResults::new(clients.pace.warm_at())),
            requests: RefCell::new(clients.requests),
            pace: RefCell::new(clients.pace),
            turn: tokio::sync::Mutex::new(()),
        });
        let running = async {
            let mut tasks = JoinSet::new();
            for client in 0..clients.count {
                let connection = connections[client % connections.len()].clone();
                tasks.spawn_local(run(shared.clone(), connection));
            }
            while let Some(ended) = tasks.join_next().await {
                ended.map_err(|error| format!("a client failed: {error}"))?;
            }
            Ok::<_, String>(())
        };
        runtime.block_on(LocalSet::new().run_until(running))?;
        Ok(shared.tally.replace(BenchResults::new(0)))
    }))
}

struct TaskDriverState {
    start: Instant,
    timeout: Duration,
    requests: RefCell<RequestGenerator>,
    pace: RefCell<RequestPacer>,
    tally: RefCell<BenchResults>,
    /// Held by the client that waits for the next due request.
    turn: tokio::sync::Mutex<()>,
}

async fn run(shared: Rc<TaskDriverState>, mut client: impl BenchClient) {
    while let Some(request) = shared.next_admitted().await {
        let (op, key, value) = shared.requests.borrow_mut().next();
        let sending = client.send(op, key, value);
        let late = |_| Err(FailedRequest::new("timeout", "no reply within --timeout"));
        let result = tokio::time::timeout(shared.timeout, sending).await;
        shared.record(op, request, &result.unwrap_or_else(late));
    }
}

impl TaskDriverState {
    fn now(&self) -> u64 {
        nanos(self.start.elapsed())
    }

    /// Waits until the next request is due. `None` = the run is over.
    async fn next_admitted(&self) -> Option<AdmittedRequest> {
        let _turn = self.turn.lock().await;
        loop {
            let now = self.now();
            if let Some(request) = self.pace.borrow_mut().admit(now) {
                return Some(request);
            }
            let due_at = self.pace.borrow().next_due_at()?;
            tokio::time::sleep(Duration::from_nanos(due_at.saturating_sub(now))).await;
        }
    }

    fn record(&self, op: Op, request: AdmittedRequest, result: &Result<bool, FailedRequest>) {
        if !request.measured {
            return;
        }
        let now = self.now();
        let mut tally = self.tally.borrow_mut();
        match result {
            Ok(found) => {
                tally.nulls += u64::from(!found);
                tally.succeeded(op, request.due_at, now);
            }
            Err(failed) => tally.failed(&failed.kind, &failed.message, now),
        }
    }
}
