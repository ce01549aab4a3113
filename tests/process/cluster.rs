//! A cluster of `rangekv start` processes on this machine.
//!
//! Each node has its own loopback address, as each VM has. The port chosen for a node therefore
//! stays free while the node is down: outgoing connections on this machine take their ports at
//! 127.0.0.1.

use crate::process::Process;
use crate::resp::{RedisClient, Reply, describe};
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Timeout for anything that must happen eventually. Generous, because no test measures speed.
pub const TIME_BUDGET: Duration = Duration::from_secs(120);

/// How much of the end of a node's log is shown when a test fails.
const LOG_BYTES_SHOWN: usize = 6000;

/// Enough keys to hit every data range of a new cluster.
const SPREAD_KEYS: usize = 64;

/// Waits until no other test of this process uses what the machine has only once: the guides' ports, or its packages. nextest gives
/// each test a process of its own, and has a test group for this (`.config/nextest.toml`).
pub fn take_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Nodes, running or not. Dropping the cluster kills its processes and removes its files, and fails
/// the test if a node panicked or exited by itself. If the test fails, diagnostics are kept first.
pub struct Cluster {
    /// n1 first.
    pub nodes: Vec<Node>,
    root: TempDir,
}

/// One node: its addresses, its directory and, while it runs, its process.
pub struct Node {
    /// `n1`, `n2`, …
    pub name: String,
    /// Port for Raft and the admin services.
    pub grpc: SocketAddr,
    /// Redis port.
    pub redis: SocketAddr,
    /// DynamoDB port.
    pub dynamo: SocketAddr,
    /// Port for status over HTTP.
    pub http: SocketAddr,
    pub data_dir: PathBuf,
    /// Additional environment variables of the process, such as `LD_PRELOAD`.
    pub environment: Vec<(&'static str, OsString)>,
    /// Flags that say how the node finds its cluster: `--bootstrap` with the members on n1,
    /// `--join` on nodes that join.
    pub flags: Vec<String>,
    /// Data ranges of the cluster that the node bootstraps, unless the flags say so.
    ranges: usize,
    /// The node is started without `--id`, and so makes a cluster of its own.
    pub single: bool,
    /// The node is a placement node: `rangekv pd`. Only its addresses for gRPC and HTTP are used.
    pub placement: bool,
    /// Makes every sync take this many milliseconds longer (`tests/launcher/slowsync.py`).
    pub sync_ms: Option<u32>,
    /// The control group in which the process starts.
    pub control_group: Option<PathBuf>,
    log: PathBuf,
    process: Option<Process>,
}

impl Cluster {
    /// Draws addresses and directories for `size` nodes, and starts none of them. n1 bootstraps.
    pub fn new(size: usize) -> Cluster {
        let root = tempfile::tempdir().unwrap();
        let mut nodes: Vec<Node> = (1..=size).map(|n| Node::new(n, root.path())).collect();
        let members: Vec<String> = nodes
            .iter()
            .map(|node| format!("{}={}", node.name, node.grpc))
            .collect();
        if let Some(first) = nodes.first_mut() {
            // Most tests are about several ranges, with a leader on each node.
            first.ranges = size.max(3);
            first.flags = vec![
                "--bootstrap".into(),
                "--bootstrap-members".into(),
                members.join(","),
            ];
        }
        Cluster { nodes, root }
    }

    /// Starts `size` nodes and waits until they serve.
    pub fn serving(size: usize) -> Cluster {
        let mut cluster = Cluster::new(size);
        cluster.start_all();
        cluster.wait_until_serving();
        cluster
    }

    /// Adds and starts a node that joins through any of the others.
    pub fn join(&mut self) {
        let others: Vec<String> = self.nodes.iter().map(|n| n.grpc.to_string()).collect();
        let mut node = Node::new(self.nodes.len() + 1, self.root.path());
        node.flags = vec!["--join".into(), others.join(",")];
        node.start();
        self.nodes.push(node);
    }

    /// Adds a node that joins through n1, without starting it.
    pub fn add_joining(&mut self) -> &mut Node {
        let mut node = Node::new(self.nodes.len() + 1, self.root.path());
        node.flags = vec!["--join".into(), self.nodes[0].grpc.to_string()];
        self.nodes.push(node);
        self.nodes.last_mut().expect("just added")
    }

    /// The temporary directory that holds all nodes' files.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Starts all nodes that are not running.
    pub fn start_all(&mut self) {
        for node in &mut self.nodes {
            if node.process.is_none() {
                node.start();
            }
        }
    }

    /// The Redis ports of all nodes.
    pub fn redis_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.redis).collect()
    }

    /// Waits until every running node serves keys of every range.
    pub fn wait_until_serving(&self) {
        let started = Instant::now();
        for node in self.nodes.iter().filter(|node| node.process.is_some()) {
            node.wait_until_serving();
        }
        println!("serving after {:?}", started.elapsed());
    }

    /// Keeps the nodes' logs and status pages, and the stacks of nodes that don't answer, in a new
    /// directory in `results`; by default in `$RANGEKV_TEST_RESULTS`. Returns a message with the
    /// path, or with the error: a panic would abort a test that is already failing.
    pub fn keep_diagnostics(&self, results: Option<&Path>) -> String {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/launcher/diagnostics.py");
        let mut command = Command::new("python3");
        command.args([script, std::thread::current().name().unwrap_or("process")]);
        command.envs(results.map(|results| ("RANGEKV_TEST_RESULTS", results)));
        for node in &self.nodes {
            let pid = node.process.as_ref().map_or(0, Process::pid);
            let redis = (!node.placement).then(|| node.redis.to_string());
            command.args(["--node", &node.name]).arg(&node.log);
            command.args([pid.to_string(), node.http.to_string()]);
            command.arg(redis.unwrap_or_default());
        }
        match command.output() {
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
            Err(error) => format!("no diagnostics are kept: python3: {error}"),
        }
    }
}

impl Node {
    fn new(n: usize, root: &Path) -> Node {
        let [grpc, redis, dynamo, http] = draw_ports();
        let name = format!("n{n}");
        Node {
            grpc,
            redis,
            dynamo,
            http,
            data_dir: root.join(&name).join("data"),
            environment: Vec::new(),
            flags: Vec::new(),
            ranges: 1,
            single: false,
            placement: false,
            sync_ms: None,
            control_group: None,
            log: root.join(format!("{name}.log")),
            name,
            process: None,
        }
    }

    /// Gives the node new addresses, used from its next start.
    pub fn move_away(&mut self) {
        assert!(self.process.is_none(), "{} runs", self.name);
        [self.grpc, self.redis, self.dynamo, self.http] = draw_ports();
    }

    /// The command line arguments of the process.
    pub fn arguments(&self) -> Vec<OsString> {
        if self.placement {
            let named = [
                ("--id", self.name.clone()),
                ("--addr", self.grpc.to_string()),
                ("--http-port", self.http.port().to_string()),
            ];
            let named = named.iter().flat_map(|(flag, value)| [*flag, value]);
            return ["pd"]
                .into_iter()
                .chain(named)
                .chain(["--storage-dir"])
                .map(OsString::from)
                .chain([self.data_dir.clone().into()])
                .chain(self.flags.iter().map(Into::into))
                .collect();
        }
        let mut arguments: Vec<OsString> = vec!["start".into()];
        if !self.single {
            arguments.extend(["--id".into(), self.name.clone().into()]);
        }
        for (flag, value) in [
            ("--address", self.grpc.to_string()),
            ("--redis-address", self.redis.to_string()),
            ("--dynamo-address", self.dynamo.to_string()),
            ("--http-address", self.http.to_string()),
        ] {
            arguments.extend([flag.into(), value.into()]);
        }
        arguments.extend(["--data-dir".into(), self.data_dir.clone().into()]);
        arguments.extend(self.flags.iter().map(Into::into));
        let has = |flag: &str| self.flags.iter().any(|given| given == flag);
        if has("--bootstrap") && !has("--initial-ranges") {
            arguments.extend(["--initial-ranges".into(), self.ranges.to_string().into()]);
        }
        // Whatever a test does, it does to a store with several workers, too.
        if self.name == "n2" {
            arguments.extend(["--workers-min", "3"].map(OsString::from));
        }
        arguments
    }

    pub fn start(&mut self) {
        assert!(self.process.is_none(), "{} runs", self.name);
        std::fs::create_dir_all(self.data_dir.parent().expect("below the root")).unwrap();
        let mut command = match self.sync_ms {
            None => rangekv(),
            Some(ms) => {
                let mut slow = Command::new("/usr/bin/env");
                let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/launcher/slowsync.py");
                slow.args(["python3", script, &ms.to_string()]);
                slow.arg(rangekv().get_program());
                slow
            }
        };
        if let Some(group) = &self.control_group {
            let program = command.get_program().to_owned();
            command = Command::new("/bin/sh");
            let enter = "echo $$ > \"$0\" && exec \"$@\"";
            command.args(["-c", enter]).arg(group.join("cgroup.procs"));
            command.arg(program);
        }
        command
            .args(self.arguments())
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        self.process = Some(Process::spawn(&self.name, &mut command, &self.log));
    }

    /// The running process. Panics if there is none.
    pub fn process(&mut self) -> &mut Process {
        self.process
            .as_mut()
            .unwrap_or_else(|| panic!("{} does not run", self.name))
    }

    /// Hands the running process over to the caller, who must end it.
    pub fn take_process(&mut self) -> Process {
        self.process
            .take()
            .unwrap_or_else(|| panic!("{} does not run", self.name))
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        match self.sync_ms {
            None => self.take_process().kill(),
            Some(_) => self.take_process().kill_all(),
        }
    }

    /// Sends SIGTERM. Fails unless the process exits with status 0 within [`TIME_BUDGET`].
    pub fn stop(&mut self) {
        let started = Instant::now();
        self.process().signal(libc::SIGTERM);
        self.wait_for_exit();
        println!("{} exited {:?} after SIGTERM", self.name, started.elapsed());
    }

    /// Fails unless the process exits with status 0 within [`TIME_BUDGET`]. A process that hangs stays
    /// with the node, so that the cluster can take its stacks.
    pub fn wait_for_exit(&mut self) {
        let status = self.process().wait(TIME_BUDGET);
        let status =
            status.unwrap_or_else(|| panic!("{} still runs after {TIME_BUDGET:?}", self.name));
        self.process = None;
        assert!(status.success(), "{}: {status}", self.name);
    }

    /// Sends SIGSTOP, and waits until all threads have stopped. On a busy machine that takes a while.
    pub fn pause(&mut self) {
        self.process().signal(libc::SIGSTOP);
        let tasks = format!("/proc/{}/task", self.process().pid());
        let runs = |task: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            // The state follows the name, which is in brackets. A thread that has ended has none.
            let state = stat
                .rsplit_once(") ")
                .map(|(_, rest)| rest.starts_with(['T', 'Z', 'X']));
            state == Some(false)
        };
        while std::fs::read_dir(&tasks).unwrap().flatten().any(runs) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends SIGCONT.
    pub fn resume(&mut self) {
        self.process().signal(libc::SIGCONT);
    }

    /// A client of the node's Redis port, not yet connected.
    pub fn client(&self) -> RedisClient {
        RedisClient::new(self.redis, TIME_BUDGET)
    }

    /// Everything that the node has printed, over all its runs.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Waits until the node's Redis port gives any reply.
    pub fn wait_until_listening(&self) {
        let mut client = self.client();
        until(&format!("{} listens", self.name), || {
            match client.call(&[b"PING"]) {
                Ok(_) => Ok(()),
                other => Err(describe(&other)),
            }
        });
    }

    /// Waits until the node writes keys in every range.
    pub fn wait_until_serving(&self) {
        let mut client = self.client();
        for n in 0..SPREAD_KEYS {
            let key = format!("spread-{n}");
            until(&format!("{} serves {key}", self.name), || {
                match client.call(&[b"SET", key.as_bytes(), b"x"]) {
                    Ok(Reply::Simple(_)) => Ok(()),
                    other => Err(describe(&other)),
                }
            });
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let mut faults = Vec::new();
        for node in &mut self.nodes {
            if let Some(status) = node.process.as_mut().and_then(|p| p.wait(Duration::ZERO)) {
                faults.push(format!("{} ended by itself: {status}", node.name));
                node.process = None;
            }
            let output = node.output();
            if let Some(at) = output.find("panicked at") {
                let line = output[at..].lines().take(2).collect::<Vec<_>>().join(" ");
                faults.push(format!("{} {line}", node.name));
            }
        }
        if std::thread::panicking() || !faults.is_empty() {
            for node in &self.nodes {
                let output = node.output();
                let mut from = output.len().saturating_sub(LOG_BYTES_SHOWN);
                while !output.is_char_boundary(from) {
                    from += 1;
                }
                println!("──── {} …\n{}", node.name, &output[from..]);
            }
            if !self.nodes.is_empty() {
                println!("{}", self.keep_diagnostics(None));
            }
        }
        for node in &mut self.nodes {
            node.process = None;
        }
        if !std::thread::panicking() {
            assert!(faults.is_empty(), "{}", faults.join("\n"));
        }
    }
}

/// The binary under test, with an empty environment, because variables can stand for flags.
pub fn rangekv() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_rangekv"));
    command.env_clear();
    command
}

/// Repeats `attempt` until it succeeds. Panics with its last error after [`TIME_BUDGET`].
pub fn until<T>(what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIME_BUDGET;
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(why) if Instant::now() >= deadline => panic!("{what}: {why} after {TIME_BUDGET:?}"),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

/// Free ports, chosen by the kernel, at a loopback address that no other node uses, neither in this
/// suite nor in another that runs at the same time.
pub fn draw_ports<const N: usize>() -> [SocketAddr; N] {
    static DRAWN: AtomicUsize = AtomicUsize::new(0);
    let suite = std::process::id();
    let node = 1 + (DRAWN.fetch_add(1, Ordering::Relaxed) % 250) as u8;
    let host = Ipv4Addr::new(127, 64 + (suite >> 8) as u8 % 128, suite as u8, node);
    // All listeners are closed together, so that the ports differ.
    let listeners = [(); N].map(|()| TcpListener::bind((host, 0)).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap())
}
