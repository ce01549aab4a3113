//! The frontend's shell with real sockets, over a store that answers from another thread.

use crate::common;

use bytes::Bytes;
use common::{Map, TestNode, apply, one_range};
use parking_lot::Mutex;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_redis::RedisModel;
use rangekv_net::poll::ports::PolledSockets;
use rangekv_proto::*;
use rangekv_router::cache::SharedRouteCache;
use rangekv_router::stores::StoreSender;
use rangekv_router_redis::server::ThreadResources;
use rangekv_router_redis::session::{Config, NodeServices, RedisFrontend};
use rangekv_router_redis::users::{MetadataByName, PasswordHash, Users};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

/// The frontend has two threads.
fn places(stores: &Arc<dyn StoreSender>) -> Vec<ThreadResources> {
    (0..2)
        .map(|_| ThreadResources {
            stores: stores.clone(),
            ports: PolledSockets::new().unwrap(),
        })
        .collect()
}

type Work = (Bytes, u64, Arc<dyn ReplySink>);

/// One range, led by this store. A worker thread answers writes.
struct OneRange {
    data: Arc<Mutex<Map>>,
    worker: Mutex<Sender<Work>>,
}

fn evaluate(data: &Mutex<Map>, command: &Bytes) -> Bytes {
    let mut data = data.lock();
    let context = EvalContext {
        now_ms: 1_700_000_000_000,
        uncertainty_ms: 0,
        latest_ms: 1_700_000_000_000,
        seed: 4,
        start: &[],
        end: &[],
        cluster: rangekv_proto::ClusterVersion::CURRENT,
        cache: None,
    };
    let mut txn = Txn::new(&*data);
    let reply = RedisModel.evaluate(&context, command, &mut txn);
    let writes = txn.into_writes();
    apply(&mut data, writes);
    reply
}

impl OneRange {
    fn start() -> Arc<Self> {
        let data = Arc::new(Mutex::new(Map::default()));
        let (worker, work) = channel::<Work>();
        let worked_on = data.clone();
        #[allow(clippy::disallowed_methods)]
        std::thread::spawn(move || {
            for (command, token, sink) in work {
                sink.complete(token, Ok(evaluate(&worked_on, &command)));
            }
        });
        Arc::new(OneRange {
            data,
            worker: Mutex::new(worker),
        })
    }
}

impl StoreSender for OneRange {
    fn local(&self) -> StoreId {
        StoreId(1)
    }

    fn send(&self, _: StoreId, request: Request, sink: &Arc<dyn ReplySink>, token: u64) {
        let (RequestBody::Command { command, .. } | RequestBody::Write { command, .. }) =
            request.body
        else {
            return sink.complete(token, Err(RequestError::Invalid("body".into())));
        };
        let sent = self.worker.lock().send((command, token, sink.clone()));
        assert!(sent.is_ok(), "the worker lives as long as the store");
    }

    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, command: &Bytes) -> Option<Bytes> {
        Some(evaluate(&self.data, command))
    }

    fn local_routes(&self) -> Vec<Route> {
        vec![Route {
            range: one_range(),
            leader: Some(LeaderHint {
                store: StoreId(1),
                term: 6,
            }),
        }]
    }
}

struct Server {
    address: SocketAddr,
    frontend: Arc<RedisFrontend>,
    stop: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<std::io::Result<()>>,
}

async fn start(config: Config) -> Server {
    start_on(Arc::new(TestNode), config).await
}

async fn start_on(node: Arc<dyn NodeServices>, config: Config) -> Server {
    start_over(OneRange::start(), node, config).await
}

async fn start_over(
    stores: Arc<dyn StoreSender>,
    node: Arc<dyn NodeServices>,
    config: Config,
) -> Server {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let cache = Arc::new(SharedRouteCache::new());
    let frontend = Arc::new(crate::common::frontend(config, cache, node));
    let (stop, stopped) = oneshot::channel();
    let served = frontend.clone();
    let task = tokio::spawn(async move {
        let stopped = async {
            stopped.await.ok();
        };
        #[allow(clippy::disallowed_methods)]
        let epoch = Instant::now();
        rangekv_router_redis::server::run(listener, served, epoch, places(&stores), stopped).await
    });
    Server {
        address,
        frontend,
        stop,
        task,
    }
}

async fn exchange(stream: &mut TcpStream, request: &[u8], expected: &[u8]) {
    stream.write_all(request).await.unwrap();
    let mut reply = vec![0; expected.len()];
    let read = tokio::time::timeout(Duration::from_secs(20), stream.read_exact(&mut reply)).await;
    read.expect("an answer in time").unwrap();
    assert_eq!(
        String::from_utf8_lossy(&reply),
        String::from_utf8_lossy(expected)
    );
}

async fn rest(stream: &mut TcpStream) -> String {
    let mut rest = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await;
    read.expect("the end in time").unwrap();
    String::from_utf8_lossy(&rest).into_owned()
}

#[tokio::test]
async fn requests_in_any_chunks_are_answered_in_order() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut stream, b"PING\r\n", b"+PONG\r\n").await;
    exchange(
        &mut stream,
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n",
        b"+OK\r\n",
    )
    .await;
    for byte in b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" {
        stream.write_all(&[*byte]).await.unwrap();
    }
    exchange(&mut stream, b"", b"$1\r\nv\r\n").await;
    // Many more commands than the window admits: writes and reads of one key.
    let (mut request, mut expected) = (Vec::new(), Vec::new());
    for n in 1..=5_000 {
        request.extend_from_slice(b"INCR n\r\nGET n\r\n");
        expected
            .extend_from_slice(format!(":{n}\r\n${}\r\n{n}\r\n", n.to_string().len()).as_bytes());
    }
    exchange(&mut stream, &request, &expected).await;
    let big = vec![b'x'; 3 << 20];
    let mut request = format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${}\r\n", big.len()).into_bytes();
    request.extend_from_slice(&big);
    request.extend_from_slice(b"\r\nSTRLEN big\r\n");
    exchange(
        &mut stream,
        &request,
        format!("+OK\r\n:{}\r\n", big.len()).as_bytes(),
    )
    .await;
}

/// A pipeline of `pairs` times `SET` and `GET` with 1 MiB each, and its replies.
fn long_pipeline(pairs: usize) -> (Vec<u8>, Vec<u8>) {
    let value = "x".repeat(1 << 20);
    let bulk = format!("${}\r\n{value}\r\n", value.len());
    let pair = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{bulk}*2\r\n$3\r\nGET\r\n$1\r\nk\r\n");
    let replies = format!("+OK\r\n{bulk}");
    (
        pair.repeat(pairs).into_bytes(),
        replies.repeat(pairs).into_bytes(),
    )
}

#[tokio::test]
async fn a_client_may_write_a_long_pipeline_before_it_reads() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let (request, expected) = long_pipeline(48);
    let written = tokio::time::timeout(Duration::from_secs(60), stream.write_all(&request)).await;
    written.expect("the frontend goes on reading").unwrap();
    let mut replies = vec![0; expected.len()];
    stream.read_exact(&mut replies).await.unwrap();
    assert!(replies == expected);
}

#[tokio::test]
async fn a_client_that_never_reads_is_cut_off() {
    let server = start(Config {
        replies_bytes: 1 << 20,
        replies_ms: 50,
        ..Config::default()
    })
    .await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let (request, _) = long_pipeline(48);
    let written = tokio::time::timeout(Duration::from_secs(60), stream.write_all(&request)).await;
    written.expect("the end in time").unwrap_err();
    let clients = &server.frontend.clients;
    assert_eq!((clients.counts().cut_off, clients.count()), (1, 0));
}

#[tokio::test]
async fn of_clients_that_hold_too_much_together_the_largest_are_closed() {
    let server = start(Config {
        replies_bytes: 8 << 20,
        replies_ms: 600_000,
        ..Config::default()
    })
    .await;
    let mut small = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut small, b"PING\r\n", b"+PONG\r\n").await;
    let mut kept = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut kept, b"CLIENT NO-EVICT ON\r\n", b"+OK\r\n").await;
    let mut writers = Vec::new();
    for mut large in [
        kept,
        TcpStream::connect(server.address).await.unwrap(),
        TcpStream::connect(server.address).await.unwrap(),
    ] {
        writers.push(tokio::spawn(async move {
            // A client that never reads.
            let (request, _) = long_pipeline(48);
            large.write_all(&request).await
        }));
    }
    let clients = &server.frontend.clients;
    let evicted = async {
        while clients.counts().evicted == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let evicted = tokio::time::timeout(Duration::from_secs(60), evicted).await;
    evicted.expect("a connection is closed in time");
    assert!(!writers[0].is_finished(), "it was not to be closed");
    exchange(&mut small, b"PING\r\n", b"+PONG\r\n").await;
}

/// A node whose memory is short while the flag is set.
struct ShortOfMemory(AtomicBool);

impl NodeServices for ShortOfMemory {
    fn unix_micros(&self) -> u64 {
        0
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
    fn has_memory_for(&self, _: usize) -> bool {
        !self.0.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn short_memory_closes_the_connections_that_hold_much() {
    let node = Arc::new(ShortOfMemory(AtomicBool::new(false)));
    let server = start_on(node.clone(), Config::default()).await;
    let connect = || TcpStream::connect(server.address);
    let value = "v".repeat(500_000);
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$500000\r\n{value}\r\n");
    let mut small = connect().await.unwrap();
    exchange(&mut small, set.as_bytes(), b"+OK\r\n").await;
    let mut idle = connect().await.unwrap();
    let queue = format!("MULTI\r\n{set}");
    exchange(&mut idle, queue.as_bytes(), b"+OK\r\n+QUEUED\r\n").await;
    // Only its own turns can close this one.
    let mut sending = connect().await.unwrap();
    exchange(&mut sending, b"CLIENT NO-EVICT ON\r\n", b"+OK\r\n").await;

    node.0.store(true, Ordering::Relaxed);
    // It is told why only if its last turn is still under way.
    let said = rest(&mut idle).await;
    assert!(said.is_empty() || said.starts_with("-OOM "), "{said}");
    sending.write_all(set.as_bytes()).await.unwrap();
    let said = rest(&mut sending).await;
    assert!(said.starts_with("-OOM "), "{said}");
    exchange(&mut small, b"PING\r\n", b"+PONG\r\n").await;
}

thread_local! {
    /// The flag of the [`NearItsLimit`] that has refused this thread. So other tests of the process stay safe.
    static IS_UNSAFE: RefCell<Arc<AtomicBool>> = RefCell::default();
}

/// A node that is beyond its safe memory while the flag is set. It reports each refusal.
struct NearItsLimit(Arc<AtomicBool>, Sender<()>);

impl NodeServices for NearItsLimit {
    fn unix_micros(&self) -> u64 {
        0
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
    fn has_memory_for(&self, bytes: usize) -> bool {
        if bytes == 0 || !self.0.load(Ordering::Relaxed) {
            return true;
        }
        IS_UNSAFE.set(self.0.clone());
        self.1.send(()).unwrap();
        false
    }
}

#[tokio::test]
async fn a_connection_that_is_closed_for_memory_gets_its_replies_unless_they_pile_up() {
    rangekv_model::memory::set_safety(|_| IS_UNSAFE.with_borrow(|it| !it.load(Ordering::Relaxed)));
    let time_budget = Duration::from_secs(60);
    let (small, large) = (
        "$1\r\nv\r\n",
        format!("$200000\r\n{}\r\n", "v".repeat(200_000)),
    );
    for piles_up in [false, true] {
        let ((worker, work), (refuser, refusals)) = (channel(), channel());
        let stores = Arc::new(OneRange {
            data: Arc::default(),
            worker: Mutex::new(worker),
        });
        let node = Arc::new(NearItsLimit(Arc::new(true.into()), refuser));
        let server = start_over(stores, node.clone(), Config::default()).await;
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let pops = b"PING\r\nLPOP a\r\nLPOP b\r\nLPOP c\r\n";
        exchange(&mut stream, pops, b"+PONG\r\n").await;
        let [a, b, c] = [(); 3].map(|()| work.recv_timeout(time_budget).expect("a pop"));
        let answer =
            |(_, token, sink): Work, reply: &str| sink.complete(token, Ok(reply.to_owned().into()));
        let refusal = || {
            refusals
                .recv_timeout(time_budget)
                .expect("the connection grows")
        };

        // It grows by this reply, then by its error, then by the next reply.
        answer(c, &large);
        refusal();
        refusal();
        answer(b, if piles_up { &large } else { small });
        refusal();
        if piles_up {
            assert_eq!(rest(&mut stream).await, "");
        } else {
            node.0.store(false, Ordering::Relaxed);
            answer(a, small);
            let said = rest(&mut stream).await;
            assert!(
                said.starts_with(&format!("{small}{small}{large}-OOM ")),
                "{said:.99}"
            );
        }
    }
}

#[tokio::test]
async fn the_error_that_ends_a_connection_is_seen_though_the_client_still_sends() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let mut request = b"*1048577\r\n".to_vec();
    request.resize(32 << 20, b'x');
    stream.write_all(&request).await.unwrap();
    let expected = "-ERR Protocol error: invalid multibulk length: a command has at most 1048576 arguments\r\n";
    assert_eq!(rest(&mut stream).await, expected);
}

#[tokio::test]
async fn connections_that_send_too_long_a_request_are_counted() {
    let mut config = Config::default();
    config.limits.request_bytes_max = 20_000;
    let server = start(config).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let request = format!("*9000\r\n{}", "$4\r\nECHO\r\n".repeat(9000));
    stream.write_all(request.as_bytes()).await.unwrap();
    assert!(rest(&mut stream).await.contains("request exceeds"));
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(b"INFO stats\r\nQUIT\r\n").await.unwrap();
    let info = rest(&mut stream).await;
    let counted = "client_query_buffer_limit_disconnections:1\r";
    assert!(info.contains(counted), "{info}");
}

#[tokio::test]
async fn web_pages_execute_nothing() {
    let server = start(Config::default()).await;
    let body = "SET k pwned\r\nINCR n\r\n";
    for head in [
        "POST / HTTP/1.1\r\nHost: 10.0.0.1:6379\r\n",
        "post / HTTP/1.1\r\n",
        "GET / HTTP/1.1\r\nHost: 10.0.0.1:6379\r\n",
        "MULTI\r\nPUT / HTTP/1.1\r\nhost: 10.0.0.1:6379\r\n",
    ] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(rest(&mut stream).await, "", "{head}");
    }
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut stream, b"EXISTS k n\r\n", b":0\r\n").await;
}

#[tokio::test]
async fn a_malformed_stream_closes_only_its_own_connection() {
    let server = start(Config::default()).await;
    let mut good = TcpStream::connect(server.address).await.unwrap();
    let mut bad = TcpStream::connect(server.address).await.unwrap();
    bad.write_all(b"INCR n\r\n*1\r\n!\r\nINCR n\r\n")
        .await
        .unwrap();
    let expected = ":1\r\n-ERR Protocol error: expected '$', got '!'\r\n";
    assert_eq!(rest(&mut bad).await, expected);
    exchange(&mut good, b"GET n\r\n", b"$1\r\n1\r\n").await;
}

#[tokio::test]
async fn quit_kill_half_close_and_too_many_clients() {
    let server = start(Config {
        clients_max: 2,
        ..Config::default()
    })
    .await;
    let mut first = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut first, b"CLIENT ID\r\n", b":1\r\n").await;
    let mut second = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut second, b"CLIENT ID\r\n", b":2\r\n").await;
    let mut third = TcpStream::connect(server.address).await.unwrap();
    assert_eq!(
        rest(&mut third).await,
        "-ERR max number of clients reached\r\n"
    );
    exchange(&mut first, b"CLIENT KILL ID 2\r\n", b":1\r\n").await;
    assert_eq!(rest(&mut second).await, "");
    first
        .write_all(b"INCR n\r\nQUIT\r\nINCR n\r\n")
        .await
        .unwrap();
    assert_eq!(rest(&mut first).await, ":1\r\n+OK\r\n");
    let mut fourth = TcpStream::connect(server.address).await.unwrap();
    fourth.write_all(b"INCR n\r\nGET n\r\n").await.unwrap();
    fourth.shutdown().await.unwrap();
    assert_eq!(rest(&mut fourth).await, ":2\r\n$1\r\n2\r\n");
}

#[tokio::test]
async fn a_pipeline_is_carried_out_although_its_client_has_gone() {
    let server = start(Config::default()).await;
    let mut listener = TcpStream::connect(server.address).await.unwrap();
    let subscribed = b"*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n";
    exchange(&mut listener, b"SUBSCRIBE c\r\n", subscribed).await;
    let script = "EVAL \"redis.call('incr', 'n') redis.call('publish', 'c', 'm')\" 0\r\n";
    for commands in [script, "MULTI\r\nINCR n\r\nPUBLISH c m\r\nEXEC\r\n"] {
        let mut gone = TcpStream::connect(server.address).await.unwrap();
        let pipeline = commands.repeat(100);
        gone.write_all(pipeline.as_bytes()).await.unwrap();
        drop(gone);
        let messages = b"*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nm\r\n".repeat(100);
        exchange(&mut listener, b"", &messages).await;
    }
    let mut reader = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut reader, b"GET n\r\n", b"$3\r\n200\r\n").await;
    server.stop.send(()).unwrap();
    server.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn scripts_in_a_pipeline_do_not_overtake_questions_about_them() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let (eval, hash) = (
        "EVAL return(7) 0",
        "bc70ae583496ef68242126e5f723b4224435af02",
    );
    let pipeline = format!(
        "SET k 1\r\nSCRIPT EXISTS {hash}\r\n{eval}\r\nSCRIPT FLUSH\r\nEVALSHA {hash} 0\r\n\
         SET k 1\r\nSCRIPT FLUSH\r\n{eval}\r\nSCRIPT EXISTS {hash}\r\n"
    );
    let replies = "+OK\r\n*1\r\n:0\r\n:7\r\n+OK\r\n-NOSCRIPT No matching script. Please use EVAL.\r\n\
                   +OK\r\n+OK\r\n:7\r\n*1\r\n:1\r\n";
    exchange(&mut stream, pipeline.as_bytes(), replies.as_bytes()).await;
}

#[tokio::test]
async fn shutdown_answers_what_was_read() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut stream, b"SET k v\r\n", b"+OK\r\n").await;
    server.stop.send(()).unwrap();
    assert_eq!(rest(&mut stream).await, "");
    server.task.await.unwrap().unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

#[tokio::test]
async fn a_large_value_goes_in_and_out_by_one_connection() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    // More bytes than a command may have otherwise.
    let length = 70_000_000;
    let value: Vec<u8> = (0..length).map(|at| (at * 7 + at / 999) as u8).collect();
    let bulk = [format!("${length}\r\n").as_bytes(), &value, b"\r\n"].concat();
    let set = [
        &b"*5\r\n$3\r\nSET\r\n$1\r\nk\r\n"[..],
        &bulk,
        b"$2\r\nEX\r\n$3\r\n100\r\n",
    ]
    .concat();
    exchange(&mut stream, &set, b"+OK\r\n").await;
    stream.write_all(b"GET k\r\nPING\r\n").await.unwrap();
    let mut reply = vec![0; bulk.len()];
    stream.read_exact(&mut reply).await.unwrap();
    assert!(reply == bulk, "another value");
    exchange(&mut stream, b"TTL k\r\n", b"+PONG\r\n:100\r\n").await;
    // If the stream ends in the middle of a value, the connection ends.
    stream.write_all(&set[..5_000_000]).await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(rest(&mut stream).await, "");
    drop(server.stop);
    server.task.await.unwrap().unwrap();
}

async fn with_password(config: Config) -> Server {
    let server = start(config).await;
    let password = Some(PasswordHash::of(b"secret"));
    server
        .frontend
        .set_users(Users::new(&MetadataByName::new(), password, true));
    server
}

/// Waits until the frontend closes or resets the connection.
async fn ends(stream: &mut TcpStream) {
    let mut rest = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await;
    assert!(read.is_ok(), "the connection is still open");
}

#[tokio::test]
async fn unauthenticated_connections_get_few_bytes_and_make_room() {
    let server = with_password(Config {
        login_ms: 3_600_000,
        clients_max: 8,
        ..Config::default()
    })
    .await;
    let connect = || async { TcpStream::connect(server.address).await.unwrap() };
    for (request, error) in [("*11\r\n", "multibulk"), ("*1\r\n$16385\r\n", "bulk")] {
        let mut stream = connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(
            rest(&mut stream).await,
            format!("-ERR Protocol error: unauthenticated {error} length\r\n")
        );
    }
    let half = format!(
        "*10\r\n{}",
        format!("$16000\r\n{}\r\n", "x".repeat(16000)).repeat(5)
    );
    for flood in [half, "PING\r\n".repeat(2000), "\n".repeat(70_000)] {
        let mut stream = connect().await;
        if stream.write_all(flood.as_bytes()).await.is_ok() {
            ends(&mut stream).await;
        }
    }
    // A large command may follow the password at once.
    let mut user = connect().await;
    let request = format!(
        "AUTH secret\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$99999\r\n{}\r\n",
        "x".repeat(99_999)
    );
    exchange(&mut user, request.as_bytes(), b"+OK\r\n+OK\r\n").await;
    let mut crowd = Vec::new();
    for _ in 0..50 {
        crowd.push(connect().await);
    }
    exchange(&mut connect().await, b"AUTH secret\r\n", b"+OK\r\n").await;
    ends(&mut crowd[0]).await;
    exchange(&mut user, b"STRLEN k\r\n", b":99999\r\n").await;
}

#[tokio::test]
async fn unauthenticated_get_little_time() {
    let server = start(Config {
        login_ms: 100,
        ..Config::default()
    })
    .await;
    let mut user = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut user, b"PING\r\n", b"+PONG\r\n").await;
    let password = Some(PasswordHash::of(b"secret"));
    server
        .frontend
        .set_users(Users::new(&MetadataByName::new(), password, true));
    for request in ["", "*2\r\n$4\r\nAUTH\r\n$6\r\nsec"] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        ends(&mut stream).await;
    }
    exchange(&mut user, b"PING\r\nRESET\r\n", b"+PONG\r\n+RESET\r\n").await;
    ends(&mut user).await;
}

#[tokio::test]
async fn a_connection_shows_its_traffic_and_its_port() {
    let server = start(Config::default()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    exchange(&mut stream, b"SET k v\r\nGET k\r\n", b"+OK\r\n$1\r\nv\r\n").await;
    stream
        .write_all(b"CLIENT INFO\r\nCONFIG GET port\r\nQUIT\r\n")
        .await
        .unwrap();
    let text = rest(&mut stream).await;
    let counters = " tot-net-in=52 tot-net-out=12 tot-cmds=2 read-events=2 avg-pipeline-len-sum=3 avg-pipeline-len-cnt=2\n";
    assert!(text.contains(counters), "{text}");
    let port = server.address.port();
    assert!(text.ends_with(&format!("\n{port}\r\n+OK\r\n")), "{text}");
}
