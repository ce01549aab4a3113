//! `rangekv demo`: a whole cluster on this machine, as child processes of this one.
//!
//! The children are this same binary, started as an administrator would. They have process groups
//! of their own, so that Ctrl-C reaches them through this process alone, which then stops
//! them by their ids.

use super::DemoArgs;
use crate::terminal::output;
use anyhow::{Context, bail};
use rangekv_net::dial::Dialer;
use rangekv_net::tls::TlsContext;
use rangekv_runtime::options::{CACHE_BYTES_MIN, ENDS_WITH_PARENT, NodeOptions};
use rangekv_runtime::secure::dir::{CA, REDIS_PASSWORD, SecureDir};
use rangekv_runtime::secure::issue_certs;
use rangekv_runtime::with_causes;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::signal::unix::{SignalKind, signal};

/// The cluster serves within this, or something is wrong.
const START_MAX: Duration = Duration::from_secs(30);
/// Children that were asked to stop are asked to hurry after this,
const STOP_GRACE: Duration = Duration::from_secs(2);
/// and killed after this.
const STOP_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// One question to a store that starts takes no longer.
const PROBE_MAX: Duration = Duration::from_secs(7);
/// The directory of `--secure`, within that of the demo.
const CERTS: &str = "certs";

/// Ports of one store; kept, because the stores know each other by them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct DemoStorePorts {
    redis: u16,
    grpc: u16,
    /// 0 = the system chooses at each start.
    #[serde(default)]
    http: u16,
    /// As `http`.
    #[serde(default)]
    dynamo: u16,
    /// As `http`.
    #[serde(default)]
    kv_http: u16,
}

struct DemoStore {
    name: String,
    ports: DemoStorePorts,
    log: PathBuf,
    child: Child,
}

/// Runs the demo until SIGINT or SIGTERM, until the reader of its output has ended, or until a child can't start.
pub fn demo(args: &DemoArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(anyhow::Error::from);
    match runtime.and_then(|runtime| runtime.block_on(run(args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::note(format_args!("rangekv demo: {}", with_causes(&error)));
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &DemoArgs) -> anyhow::Result<()> {
    let mut int = signal(SignalKind::interrupt())?;
    let mut term = signal(SignalKind::terminate())?;
    let temporary = args.data_dir.is_none();
    let dir = match &args.data_dir {
        Some(dir) => dir.clone(),
        None => std::env::temp_dir().join(format!("rangekv-demo-{}", std::process::id())),
    };
    fs::create_dir_all(&dir).with_context(|| format!("{} can't be made", dir.display()))?;
    let mut stores = Vec::new();
    let outcome = tokio::select! {
        outcome = serve(args, &dir, &mut stores) => outcome,
        _ = int.recv() => Ok(()),
        _ = term.recv() => Ok(()),
    };
    output::note("\nstopping …");
    stop(&mut stores).await;
    if temporary && outcome.is_ok() {
        fs::remove_dir_all(&dir).with_context(|| format!("{} can't be removed", dir.display()))?;
    }
    outcome
}

/// Starts the stores, says what to type, and watches over them as long as the output can be read.
async fn serve(args: &DemoArgs, dir: &Path, stores: &mut Vec<DemoStore>) -> anyhow::Result<()> {
    let began = Instant::now();
    let is_used =
        |target: &&String| Path::new(target).join("README").exists() && !dir.join("n1").exists();
    if let Some(target) = args.backup_to.as_ref().filter(is_used) {
        bail!(
            "--backup-to '{target}' holds the backup of another cluster: name a new directory, or that demo's --data-dir"
        );
    }
    let ports = choose_ports(args, dir)?;
    let probe = if args.secure {
        RedisProbe::secure(&SecureDir(dir.join(CERTS)))?
    } else {
        RedisProbe::default()
    };
    let member = |(n, ports): (u32, &DemoStorePorts)| format!("n{n}=127.0.0.1:{}", ports.grpc);
    let members = Vec::from_iter((1..).zip(&ports).map(member));
    for (i, ports) in ports.iter().enumerate() {
        let store = start_store(args, dir, i, *ports, &members.join(","))?;
        stores.push(store);
    }
    for i in 0..stores.len() {
        while !probe.serves(stores[i].ports.redis).await {
            if began.elapsed() > START_MAX {
                let (name, log) = (&stores[i].name, stores[i].log.display());
                bail!("{name} does not serve after {START_MAX:?}; see {log}");
            }
            check_all(stores)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    print(endpoints(args, dir, stores, began.elapsed()))?;
    let mut down = vec![false; stores.len()];
    while !output::is_unread() {
        tokio::time::sleep(Duration::from_millis(500)).await;
        for (store, down) in stores.iter_mut().zip(&mut down) {
            if let (false, Some(status)) = (*down, store.child.try_wait()?) {
                *down = true;
                let how = match status.signal() {
                    Some(signal) => format!("was ended by signal {signal}"),
                    None => format!("ended with {status}"),
                };
                print(format!(
                    "{} {how}; its log: {}",
                    store.name,
                    store.log.display()
                ))?;
            }
        }
    }
    Ok(())
}

fn print(text: String) -> anyhow::Result<()> {
    output::print(text).map_err(anyhow::Error::msg)
}

/// Ports that the stores of `dir` have, or new ones.
fn choose_ports(args: &DemoArgs, dir: &Path) -> anyhow::Result<Vec<DemoStorePorts>> {
    let nodes = usize::from(args.nodes);
    let file = dir.join("ports.json");
    if let Ok(kept) = fs::read(&file) {
        let kept: Vec<DemoStorePorts> = serde_json::from_slice(&kept)
            .with_context(|| format!("{} was not written by a demo", file.display()))?;
        if kept.len() != nodes {
            bail!(
                "{1} holds a demo of {0} stores: ask for --nodes {0}, or for another --data-dir",
                kept.len(),
                dir.display()
            );
        }
        return Ok(kept);
    }
    // All are held until the last is chosen, so that they differ.
    let mut held = Vec::new();
    let mut choose = |base: u16, what: &str, flag: &str| -> anyhow::Result<Vec<u16>> {
        let wanted = (0..args.nodes).map(|i| if base == 0 { 0 } else { base.saturating_add(i) });
        let bound = wanted.map(|port| TcpListener::bind(("127.0.0.1", port)));
        let listeners = match bound.collect::<Result<Vec<_>, _>>() {
            Ok(listeners) => listeners,
            Err(error) => {
                output::note(format_args!(
                    "{what} ports from {base} on are not all free ({error}); taking others (see {flag})"
                ));
                let free = (0..nodes).map(|_| TcpListener::bind(("127.0.0.1", 0)));
                free.collect::<Result<_, _>>()?
            }
        };
        let ports = listeners.iter().map(|l| Ok(l.local_addr()?.port()));
        let ports = ports.collect::<std::io::Result<_>>()?;
        held.extend(listeners);
        Ok(ports)
    };
    let redis = choose(args.redis_port, "Redis", "--redis-port")?;
    let grpc = choose(args.grpc_port, "gRPC", "--grpc-port")?;
    let http = choose(args.http_port, "HTTP", "--http-port")?;
    let dynamo = choose(args.dynamo_port, "DynamoDB", "--dynamo-port")?;
    let kv_http = choose(args.kv_http_port, "KV", "--kv-http-port")?;
    let ports = Vec::from_iter((0..nodes).map(|i| DemoStorePorts {
        redis: redis[i],
        grpc: grpc[i],
        http: http[i],
        dynamo: dynamo[i],
        kv_http: kv_http[i],
    }));
    fs::write(&file, serde_json::to_vec(&ports)?)
        .with_context(|| format!("{} can't be written", file.display()))?;
    Ok(ports)
}

/// A store's share of the cores.
fn threads_of_each(stores: u16) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / usize::from(stores)).clamp(1, 64)
}

/// A store's share of the memory for caches, bytes.
fn cache_of_each(stores: u16) -> u64 {
    (NodeOptions::default().memory().cache / u64::from(stores)).max(CACHE_BYTES_MIN)
}

fn start_store(
    args: &DemoArgs,
    dir: &Path,
    i: usize,
    ports: DemoStorePorts,
    members: &str,
) -> anyhow::Result<DemoStore> {
    let name = format!("n{}", i + 1);
    let log = dir.join(format!("{name}.log"));
    let out = File::options().create(true).append(true).open(&log)?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("start")
        .args(["--id", &name])
        .args(["--address", &format!("127.0.0.1:{}", ports.grpc)])
        .args(["--redis-address", &format!("127.0.0.1:{}", ports.redis)])
        .args(["--http-address", &format!("127.0.0.1:{}", ports.http)])
        .args(["--dynamo-address", &format!("127.0.0.1:{}", ports.dynamo)])
        .args(["--kv-http-address", &format!("127.0.0.1:{}", ports.kv_http)])
        .arg("--data-dir")
        .arg(dir.join(&name))
        .args(["--bootstrap-members", members])
        .args(["--redis-threads", &threads_of_each(args.nodes).to_string()])
        .args(["--cache", &cache_of_each(args.nodes).to_string()])
        .args(args.single.flags())
        .env(ENDS_WITH_PARENT, "1")
        .env_remove("RANGEKV_CONFIG")
        .env_remove("RANGEKV_SECURE")
        .env_remove("RANGEKV_BACKUP_TO")
        .env_remove("RANGEKV_BACKUP_KEEP")
        .stdin(Stdio::null())
        .stdout(out.try_clone()?)
        .stderr(out)
        .process_group(0);
    if args.secure {
        command.arg("--secure").arg(dir.join(CERTS));
    }
    for (name, target) in &args.dynamo_bucket {
        command.arg(format!("--dynamo-bucket={name}={target}"));
    }
    if let Some(target) = &args.backup_to {
        command.args(["--backup-to", target]);
        if std::env::var_os("RANGEKV_BACKUP_KEY").is_none() {
            command.arg("--backup-unencrypted");
        }
    }
    if i == 0 {
        command.arg("--bootstrap");
        if let Some(ranges) = args.initial_ranges {
            command.args(["--initial-ranges", &ranges.to_string()]);
        }
    }
    let child = command.spawn().context("starting a store")?;
    Ok(DemoStore {
        name,
        ports,
        log,
        child,
    })
}

/// A Redis client that finds out whether stores serve.
#[derive(Default)]
struct RedisProbe {
    dialer: Dialer,
    password: Option<String>,
}

impl RedisProbe {
    /// Makes the authority in `certs`, unless an earlier demo has. The stores make their own certificates.
    fn secure(certs: &SecureDir) -> anyhow::Result<Self> {
        if !certs.has(CA)? {
            issue_certs::create_authority(certs)?;
        }
        Ok(RedisProbe {
            dialer: Dialer::new(Some(TlsContext::new(certs.pem(None)?.parse()?, false))),
            password: Some(certs.read(REDIS_PASSWORD)?.trim().to_owned()),
        })
    }

    /// Whether a read of the store's own frontend is answered, and not by an error.
    async fn serves(&self, port: u16) -> bool {
        let answer = tokio::time::timeout(PROBE_MAX, self.read(port)).await;
        matches!(answer, Ok(Ok(true)))
    }

    async fn read(&self, port: u16) -> std::io::Result<bool> {
        let mut stream =
            BufReader::new(self.dialer.open(&format!("127.0.0.1:{port}"), None).await?);
        let login = self.password.iter();
        let login = login.map(|password| format!("AUTH default {password:?}\r\n"));
        // Keys of three different slots, so most likely of three ranges.
        for command in login.chain(["a", "b", "c"].map(|key| format!("EXISTS {key}\r\n"))) {
            stream.write_all(command.as_bytes()).await?;
            stream.flush().await?;
            let mut reply = String::new();
            stream.read_line(&mut reply).await?;
            if !reply.starts_with([':', '+']) {
                // Somebody has changed the users of an earlier demo. The store knows them, so it runs.
                let refusals = ["-NOAUTH", "-WRONGPASS", "-NOPERM"];
                return Ok(refusals.iter().any(|kind| reply.starts_with(kind)));
            }
        }
        Ok(true)
    }
}

/// Fails with the end of its log if a store has ended.
fn check_all(stores: &mut [DemoStore]) -> anyhow::Result<()> {
    for store in stores {
        if let Some(status) = store.child.try_wait()? {
            let log = fs::read_to_string(&store.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(5)..].join("\n  ");
            bail!("{} ended with {status}:\n  {last}", store.name);
        }
    }
    Ok(())
}

fn endpoints(args: &DemoArgs, dir: &Path, stores: &[DemoStore], elapsed: Duration) -> String {
    let mut lines = Vec::new();
    let scheme = if args.secure { "https://" } else { "http://" };
    let who = match stores.len() {
        1 => "1 store serves".to_string(),
        n => format!("{n} stores serve"),
    };
    lines.push(format!(
        "{who} after {:.1} s; data and logs in {}\n",
        elapsed.as_secs_f64(),
        dir.display()
    ));
    lines.push(format!(
        "  {:<6}{:<18}{:<18}{:<18}{:<26}pid",
        "store", "redis", "dynamodb", "grpc", "status"
    ));
    for store in stores {
        let shown = |port: u16, before: &str, after: &str| match port {
            0 => "see its log".to_owned(),
            port => format!("{before}127.0.0.1:{port}{after}"),
        };
        let DemoStorePorts { redis, grpc, .. } = store.ports;
        let [redis, grpc, dynamo] = [redis, grpc, store.ports.dynamo].map(|it| shown(it, "", ""));
        let http = shown(store.ports.http, scheme, "/");
        lines.push(format!(
            "  {:<6}{redis:<18}{dynamo:<18}{grpc:<18}{http:<26}{}",
            store.name,
            store.child.id()
        ));
    }
    let rangekv = &program();
    let first = &stores[0];
    let last = &stores[stores.len() - 1];
    if args.secure {
        lines.push(secure_commands(
            rangekv,
            &dir.join(CERTS),
            first.ports,
            last.ports,
        ));
    } else {
        lines.push(plain_commands(rangekv, first.ports, last.ports));
    }
    if let Some(target) = &args.backup_to {
        lines.push(backup_commands(rangekv, target, first.ports, args.secure));
    }
    if stores.len() >= 3 {
        lines.push(format!(
            "Kill a store, and read on:\n  kill -9 {}",
            last.child.id()
        ));
    }
    lines.join("\n") + "\nCtrl-C stops them all."
}

/// The word that runs this program in a shell. After `./x demo`, the program is not on the PATH.
fn program() -> String {
    let Ok(own) = std::env::current_exe() else {
        return "rangekv".into();
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found =
        std::env::split_paths(&path).find_map(|dir| dir.join("rangekv").canonicalize().ok());
    if found.as_ref() == Some(&own) {
        "rangekv".into()
    } else {
        quoted(&own.to_string_lossy())
    }
}

/// `text` as one word of a shell.
fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

fn plain_commands(rangekv: &str, first: DemoStorePorts, last: DemoStorePorts) -> String {
    let (redis, grpc, other) = (first.redis, first.grpc, last.redis);
    let curl = match last.kv_http {
        0 => String::new(),
        port => format!("\n  curl 'http://127.0.0.1:{port}/kv/get?key=greeting'"),
    };
    format!(
        "
Write through one store, read through another:
  redis-cli -p {redis} SET greeting hello
  redis-cli -p {other} GET greeting{curl}
See who leads what:
  {rangekv} ctl status --endpoints 127.0.0.1:{grpc}
  {rangekv} ctl range list --endpoints 127.0.0.1:{grpc}
Any user of this machine can read and change everything. The flag --secure closes all ports."
    )
}

fn backup_commands(
    rangekv: &str,
    target: &str,
    DemoStorePorts { redis, grpc, .. }: DemoStorePorts,
    is_secure: bool,
) -> String {
    let target = match std::path::absolute(target) {
        Ok(path) if !target.contains("://") => path.display().to_string(),
        _ => target.to_owned(),
    };
    let target = quoted(&target);
    let (tls, secure) = if is_secure {
        ("--tls --cacert ca.crt ", "--secure . ")
    } else {
        ("", "")
    };
    format!(
        "The backup takes a restore point each second. Wait for one, lose all data, and bring it back:
  redis-cli {tls}-p {redis} SAVE; sleep 1; before=$(date +%s)
  redis-cli {tls}-p {redis} FLUSHALL
  {rangekv} backup list --from {target}
  {rangekv} restore --from {target} --at @$before --database 0 {secure}--endpoints 127.0.0.1:{grpc}"
    )
}

fn secure_commands(
    rangekv: &str,
    certs: &Path,
    first: DemoStorePorts,
    last: DemoStorePorts,
) -> String {
    let DemoStorePorts { redis, grpc, .. } = first;
    let (other, dynamo, kv_http) = (last.redis, last.dynamo, last.kv_http);
    let certs = std::path::absolute(certs).unwrap_or_else(|_| certs.to_owned());
    let certs = quoted(&certs.to_string_lossy());
    format!(
        "
Every port needs TLS and credentials. They are here:
  cd {certs}
Write through one store, read through another:
  export REDISCLI_AUTH=$(cat redis-password)
  redis-cli --tls --cacert ca.crt -p {redis} SET greeting hello
  redis-cli --tls --cacert ca.crt -p {other} GET greeting
  curl --cacert ca.crt --cert client.admin.crt --key client.admin.key 'https://127.0.0.1:{kv_http}/kv/get?key=greeting'
Use DynamoDB:
  export AWS_SHARED_CREDENTIALS_FILE=$PWD/dynamo-credentials
  aws dynamodb list-tables --region local --ca-bundle ca.crt --endpoint-url https://127.0.0.1:{dynamo}
See who leads what:
  {rangekv} ctl status --secure . --endpoints 127.0.0.1:{grpc}
The status page takes any user name, and the text of token.reader.monitor as the password."
    )
}

/// Asks all children to stop, and makes sure that they do.
async fn stop(stores: &mut [DemoStore]) {
    let began = Instant::now();
    ask_to_stop(stores);
    let mut hurried = false;
    loop {
        let mut running = Vec::from_iter(stores.iter_mut());
        running.retain_mut(|it| matches!(it.child.try_wait(), Ok(None)));
        if running.is_empty() {
            return;
        }
        if began.elapsed() > STOP_MAX {
            for store in running {
                output::note(format_args!("{} does not stop; killing it", store.name));
                if let Err(error) = store.child.kill().and_then(|()| store.child.wait()) {
                    output::note(format_args!("{}: {error}", store.name));
                }
            }
            return;
        }
        if !hurried && began.elapsed() > STOP_GRACE {
            hurried = true;
            ask_to_stop(stores);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn ask_to_stop(stores: &mut [DemoStore]) {
    for store in stores {
        // A child that has ended and was waited for has no id any more.
        if let Ok(None) = store.child.try_wait() {
            let pid = rustix::process::Pid::from_child(&store.child);
            if let Err(error) = rustix::process::kill_process(pid, rustix::process::Signal::TERM) {
                output::note(format_args!(
                    "{} can't be asked to stop: {error}",
                    store.name
                ));
            }
        }
    }
}
