//! `rangekv bench`: a load generator for RangeKV, Redis, etcd and DynamoDB-compatible servers.
//!
//! The requests ([`workload`], [`keys`]), their timing ([`pace`]) and the evaluation of replies
//! ([`resp`], [`results`], [`report`]) are pure code. [`resp_driver`], [`etcd`] and [`dynamodb`] own the
//! sockets and the clock. The generator is cheap, because it shares the machine with the servers
//! that it measures: see [`resp_driver`].

// These macros panic at a closed pipe or a full disk.
#![warn(clippy::print_stdout, clippy::print_stderr)]
#![allow(
    clippy::disallowed_methods,
    reason = "it measures: owns sockets, threads and clocks, see clippy.toml"
)]

pub mod args;
mod cluster;
mod dynamodb;
mod etcd;
mod keys;
mod pace;
mod report;
mod resp;
mod resp_driver;
mod results;
mod task_driver;
mod workload;

pub use args::BenchArgs;

use args::Protocol;
use cluster::SlotOwners;
use keys::KeyDistribution;
use pace::{RequestPacer, StopCondition};
use report::Report;
use results::BenchResults;
use rustix::time::{ClockId, clock_gettime};
use std::fmt::Display;
use std::io::Write;
use std::net::{SocketAddr, ToSocketAddrs};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use workload::{Op, RequestGenerator};

/// Requests in flight per client while `--preload` writes the keys.
const PRELOAD_PIPELINE: usize = 32;

/// Runs the load and hands the results to `print`. Fails if the load can't be run or no request
/// succeeded.
pub fn main(args: &BenchArgs, print: impl Fn(&dyn Display) -> Result<(), String>) -> ExitCode {
    let succeeded = run(args).and_then(|report| {
        if args.json {
            print(&format_args!("{:#}", serde_json::json!(report)))?;
        } else {
            print(&report)?;
        }
        Ok(report.succeeded)
    });
    match succeeded {
        Ok(0) => ExitCode::FAILURE,
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            // The exit status tells of the failure if standard error can't.
            _ = writeln!(std::io::stderr(), "rangekv bench: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the load and returns the results. An error says what to change.
fn run(args: &BenchArgs) -> Result<Report, String> {
    args.check()?;
    if args.preload {
        preload(args)?;
    }
    let (tally, cpu) = run_threads(args)?;
    Ok(Report::new(describe(args), &tally, cpu, args.threads))
}

fn preload(args: &BenchArgs) -> Result<(), String> {
    let args = BenchArgs {
        command: Some(args.command.map_or(Op::Set, Op::writer)),
        distribution: KeyDistribution::Sequential,
        warmup: Duration::ZERO,
        pipeline: PRELOAD_PIPELINE,
        requests: Some(args.keys),
        rate: None,
        ..args.clone()
    };
    let (tally, _) = run_threads(&args)?;
    match tally.errors.first_key_value() {
        None => Ok(()),
        Some((kind, error)) => Err(format!(
            "--preload: {} of {} keys were written; {kind}: {}",
            tally.succeeded_total(),
            args.keys,
            error.example
        )),
    }
}

/// Runs the load on all threads. Also returns the CPU time used after the warm-up.
fn run_threads(args: &BenchArgs) -> Result<(BenchResults, Duration), String> {
    let ask_owners = || cluster::owners(&resolve(&args.endpoints)?, args.timeout).map(Arc::new);
    let owners = args.cluster.then(ask_owners).transpose()?;
    let threads = (0..args.threads).map(|thread| connect(args, owners.clone(), thread));
    let threads = threads.collect::<Result<Vec<_>, _>>()?;
    let start = Instant::now();
    let spawn = |thread: ThreadBody| std::thread::spawn(move || thread(start));
    let threads = Vec::from_iter(threads.into_iter().map(spawn));
    std::thread::sleep(args.warmup);
    let cpu_before = cpu_time();
    let mut total = BenchResults::new(pace::nanos(args.warmup));
    for thread in threads {
        match thread.join() {
            Ok(tally) => total.merge(&tally?),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
    Ok((total, cpu_time().saturating_sub(cpu_before)))
}

type ThreadBody = Box<dyn FnOnce(Instant) -> Result<BenchResults, String> + Send>;

fn connect(
    args: &BenchArgs,
    owners: Option<Arc<SlotOwners>>,
    thread: usize,
) -> Result<ThreadBody, String> {
    let clients = part(args.clients as u64, thread, args.threads) as usize;
    let requests = RequestGenerator::new(args, thread, args.threads);
    let stop = match args.requests {
        Some(all) => StopCondition::Requests(part(all, thread, args.threads)),
        None => StopCondition::After(args.duration),
    };
    let rate = args.rate.map(|rate| rate / args.threads as f64);
    let pace = RequestPacer::new(args.warmup, stop, rate);
    let (timeout, pipeline) = (args.timeout, args.pipeline);
    let tasks = |requests, pace| task_driver::TaskDriver {
        count: clients * pipeline,
        requests,
        pace,
        timeout,
    };
    match args.protocol {
        Protocol::Resp => {
            let endpoints = match &owners {
                Some(owners) => owners.nodes.repeat(clients),
                None => deal(&resolve(&args.endpoints)?, clients, thread),
            };
            let driver = resp_driver::RespDriver {
                database: args.database,
                endpoints,
                owners,
                requests,
                pace,
                open_loop: rate.is_some(),
                pipeline,
                timeout,
            };
            let connected = driver.connect()?;
            Ok(Box::new(|start| connected.run(start)))
        }
        Protocol::Etcd => {
            let connections = args.connections.unwrap_or(args.endpoints.len());
            let connections = connections.div_ceil(args.threads);
            let endpoints = deal(&args.endpoints, connections, thread);
            task_driver::connect(tasks(requests, pace), etcd::connect(endpoints))
        }
        Protocol::Dynamodb => {
            let endpoints = deal(&args.endpoints, clients * pipeline, thread);
            let connecting = dynamodb::connect(endpoints, args.table.clone());
            task_driver::connect(tasks(requests, pace), connecting)
        }
    }
}

fn resolve(endpoints: &[String]) -> Result<Vec<SocketAddr>, String> {
    let resolve = |endpoint: &String| {
        let invalid = |error| format!("--endpoints '{endpoint}': {error}; expected host:port");
        let first = endpoint.to_socket_addrs().map_err(invalid)?.next();
        first.ok_or_else(|| format!("--endpoints '{endpoint}': no such host"))
    };
    endpoints.iter().map(resolve).collect()
}

/// Assigns `choices` in turn to `count` clients, beginning with another choice on each thread.
fn deal<T: Clone>(choices: &[T], count: usize, thread: usize) -> Vec<T> {
    Vec::from_iter((0..count).map(|i| choices[(i + thread) % choices.len()].clone()))
}

/// The share of one thread in `all`. The shares of all threads add up to `all`.
fn part(all: u64, thread: usize, threads: usize) -> u64 {
    let (thread, threads) = (thread as u64, threads as u64);
    all / threads + u64::from(thread < all % threads)
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn describe(args: &BenchArgs) -> String {
    let command = match args.command {
        _ if !args.words.is_empty() => args.words.join(" "),
        None => format!("{:.0} % GET, else SET", args.read_share() * 100.0),
        Some(op) => op.name().into(),
    };
    let spread = match args.distribution {
        KeyDistribution::Uniform => "uniform".into(),
        KeyDistribution::Sequential => "sequential".into(),
        KeyDistribution::Zipf => format!("zipf {}", args.zipf_exponent),
        KeyDistribution::Hot => format!("{:.0} % on one key", args.hot_share * 100.0),
    };
    let pace = match args.rate {
        Some(rate) => format!("open loop at {rate}/s"),
        None => "closed loop".into(),
    };
    let route = args.cluster.then_some("each key's owner among ");
    let route = route.unwrap_or_default();
    format!(
        "{command}, {} clients × {} in flight, {}-byte values, {} keys ({spread}), {pace}, on {route}{}",
        args.clients,
        args.pipeline,
        args.value_size,
        args.keys,
        args.endpoints.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up() {
        for (all, threads) in [(64, 1), (64, 3), (1, 2), (7, 7)] {
            let parts = (0..threads).map(|thread| part(all, thread, threads));
            assert_eq!(parts.sum::<u64>(), all);
        }
    }

    #[test]
    fn clients_are_dealt_out_in_turn() {
        assert_eq!(deal(&["a", "b", "c"], 4, 0), ["a", "b", "c", "a"]);
        assert_eq!(deal(&["a", "b", "c"], 2, 1), ["b", "c"]);
    }

    #[test]
    fn an_unknown_host_is_named() {
        let error = resolve(&["nonsense".into()]).unwrap_err();
        assert!(
            error.contains("'nonsense'") && error.contains("host:port"),
            "{error}"
        );
    }
}
