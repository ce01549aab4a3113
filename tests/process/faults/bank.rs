//! Money moves between accounts in many ranges, and jobs go through a queue, while nodes are killed and paused and ranges
//! are split and merged.

use crate::admin::{ask, stop_balancing};
use crate::cluster::{Cluster, TIME_BUDGET};
use crate::resp::{CallError, RedisClient, Reply, describe};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const ACCOUNTS: usize = 12;
const OPENING: i64 = 1_000;

/// A transfer as a script. The tests send it as `MULTI` as well.
const TRANSFER: &[u8] =
    b"redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

fn account(n: usize) -> Vec<u8> {
    format!("account-{n}").into_bytes()
}

/// Whether a command took effect. `None`: nobody knows.
fn took_effect(reply: &Result<Reply, CallError>) -> Option<bool> {
    match reply {
        Ok(Reply::Error(e)) if e.starts_with("UNKNOWN") => None,
        Ok(Reply::Error(e))
            if ["CLUSTERDOWN", "TRYAGAIN"]
                .iter()
                .any(|why| e.starts_with(why)) =>
        {
            Some(false)
        }
        Ok(Reply::Error(e)) => panic!("{e}"),
        Ok(_) => Some(true),
        Err(CallError::NotSent(_)) => Some(false),
        Err(CallError::Lost(_)) => None,
    }
}

/// The sum of all accounts, which are read in one step.
fn sum(client: &mut RedisClient) -> Result<i64, String> {
    let accounts: Vec<Vec<u8>> = (0..ACCOUNTS).map(account).collect();
    let mut args: Vec<&[u8]> = vec![b"MGET"];
    args.extend(accounts.iter().map(|account| &account[..]));
    match client.call(&args) {
        Ok(Reply::Array(Some(all))) => {
            let amount = |reply: &Reply| match reply {
                Reply::Bulk(Some(text)) => String::from_utf8_lossy(text).parse().unwrap_or(0),
                _ => 0,
            };
            Ok(all.iter().map(amount).sum())
        }
        other => Err(describe(&other)),
    }
}

fn transfer(client: &mut RedisClient, random: &mut SmallRng) -> Option<bool> {
    let from = random.random_range(0..ACCOUNTS);
    let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
    let (from, to) = (account(from), account(to));
    let amount = random.random_range(1..50).to_string().into_bytes();
    if random.random_bool(0.5) {
        return took_effect(&client.call(&[b"EVAL", TRANSFER, b"2", &from, &to, &amount]));
    }
    let queued = [
        &[&b"MULTI"[..]][..],
        &[b"DECRBY", &from, &amount],
        &[b"INCRBY", &to, &amount],
    ];
    for command in queued {
        if client.call(command).is_err() {
            return Some(false);
        }
    }
    // On a connection that was opened since, there is nothing to execute.
    match client.call(&[b"EXEC"]) {
        Ok(Reply::Error(e)) if e == "ERR EXEC without MULTI" => Some(false),
        reply => took_effect(&reply),
    }
}

/// Threads that go on until they are told to stop.
struct Clients<T> {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<T>>,
}

impl<T: Send + 'static> Clients<T> {
    /// `each` is called again and again with its client's connection, and returns whether something was done. A client keeps to
    /// its node. If clients went to others, they could all end up waiting at the one that is paused.
    fn start<S: Default + Send + 'static>(
        addresses: &[SocketAddr],
        count: usize,
        each: impl Fn(&mut RedisClient, &mut SmallRng, &mut S) -> bool + Clone + Send + 'static,
        end: impl Fn(S) -> T + Clone + Send + 'static,
    ) -> Self {
        let (stop, done) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicUsize::new(0)),
        );
        let client = |n: usize| {
            let (stop, done, each, end) = (stop.clone(), done.clone(), each.clone(), end.clone());
            let address = addresses[n % addresses.len()];
            thread::spawn(move || {
                let mut random = SmallRng::seed_from_u64(n as u64);
                let mut state = S::default();
                let mut client = RedisClient::new(address, TIME_BUDGET);
                while !stop.load(Ordering::Relaxed) {
                    if each(&mut client, &mut random, &mut state) {
                        done.fetch_add(1, Ordering::Relaxed);
                    } else {
                        client = RedisClient::new(address, TIME_BUDGET);
                        thread::sleep(Duration::from_millis(5));
                    }
                }
                end(state)
            })
        };
        let threads = (0..count).map(client).collect();
        Clients {
            stop,
            done,
            threads,
        }
    }

    fn wait_for(&self, more: usize) {
        let done = || self.done.load(Ordering::Relaxed);
        let before = done();
        let (mut seen, mut since) = (before, Instant::now());
        while seen < before + more {
            if done() > seen {
                (seen, since) = (done(), Instant::now());
            }
            assert!(
                since.elapsed() < TIME_BUDGET,
                "the clients make no progress"
            );
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn finish(self) -> Vec<T> {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.threads.into_iter().map(JoinHandle::join);
        ended.map(|ended| ended.expect("a client failed")).collect()
    }
}

/// What became of the jobs that a client has pushed or popped.
#[derive(Default)]
struct Jobs {
    pushes: Option<bool>,
    next: usize,
    pushed: BTreeMap<String, Option<bool>>,
    popped: Vec<String>,
    /// Pops of unknown outcome.
    lost: usize,
}

/// Half of the clients push jobs, the others wait for them.
fn work(client: &mut RedisClient, random: &mut SmallRng, jobs: &mut Jobs) -> bool {
    let queue = [&b"jobs-a"[..], b"jobs-b", b"jobs-c"];
    if *jobs.pushes.get_or_insert_with(|| random.random_bool(0.5)) {
        let job = format!("{}-{}", random.random::<u32>(), jobs.next);
        jobs.next += 1;
        let at = random.random_range(0..queue.len());
        let outcome = took_effect(&client.call(&[b"RPUSH", queue[at], job.as_bytes()]));
        jobs.pushed.insert(job, outcome);
        thread::sleep(Duration::from_millis(2));
        return outcome == Some(true);
    }
    let reply = client.call(&[b"BLPOP", queue[0], queue[1], queue[2], b"0.5"]);
    match &reply {
        Ok(Reply::Array(None)) => true,
        Ok(Reply::Array(Some(found))) => {
            if let Some(Reply::Bulk(Some(job))) = found.get(1) {
                jobs.popped.push(String::from_utf8_lossy(job).into_owned());
            }
            true
        }
        _ => {
            jobs.lost += usize::from(took_effect(&reply).is_none());
            false
        }
    }
}

#[test]
fn money_and_jobs_survive_kills_pauses_splits_and_merges() {
    let mut cluster = Cluster::serving(3);
    stop_balancing(&cluster);
    let mut client = cluster.nodes[0].client();
    for n in 0..ACCOUNTS {
        let opened = client.call(&[b"SET", &account(n), OPENING.to_string().as_bytes()]);
        assert_eq!(took_effect(&opened), Some(true), "{}", describe(&opened));
    }
    let addresses = cluster.redis_addresses();
    let all = OPENING * ACCOUNTS as i64;
    let each = move |client: &mut RedisClient, random: &mut SmallRng, _: &mut ()| {
        if random.random_bool(0.3) {
            return match sum(client) {
                Ok(sum) => {
                    assert_eq!(sum, all, "money was made or lost");
                    true
                }
                Err(_) => false,
            };
        }
        transfer(client, random) == Some(true)
    };
    let bank = Clients::start(&addresses, 4, each, |()| ());
    let queue = Clients::start(&addresses, 6, work, |jobs: Jobs| jobs);

    for round in 0..6 {
        let victim = round % 3;
        let slot = (2_700 * (round + 1)).to_string();
        let split = ask(&cluster, &["range", "split", "--slot", &slot]);
        println!("split at {slot}: {:?}", split.err());
        bank.wait_for(60);
        if round % 2 == 0 {
            cluster.nodes[victim].kill();
            bank.wait_for(60);
            cluster.start_all();
        } else {
            cluster.nodes[victim].pause();
            bank.wait_for(60);
            cluster.nodes[victim].resume();
        }
        let ranges = ask(&cluster, &["range", "list"]).unwrap_or_default();
        let ids = ranges.as_array().into_iter().flatten();
        if let Some(left) = ids
            .filter_map(|range| range["id"].as_u64())
            .nth(1 + round % 2)
        {
            let merge = ask(&cluster, &["range", "merge", &left.to_string()]);
            println!("merge of {left}: {:?}", merge.err());
        }
        queue.wait_for(60);
    }

    bank.finish();
    cluster.wait_until_serving();
    assert_eq!(sum(&mut client), Ok(all));

    let jobs = queue.finish();
    let (mut pushed, mut taken, mut lost) = (BTreeMap::new(), Vec::new(), 0);
    for mut jobs in jobs {
        pushed.append(&mut jobs.pushed);
        taken.append(&mut jobs.popped);
        lost += jobs.lost;
    }
    for queue in [&b"jobs-a"[..], b"jobs-b", b"jobs-c"] {
        if let Ok(Reply::Array(Some(left))) = client.call(&[b"LRANGE", queue, b"0", b"-1"]) {
            let text = |job| match job {
                Reply::Bulk(Some(job)) => String::from_utf8_lossy(&job).into_owned(),
                other => panic!("{other:?} in a queue"),
            };
            taken.extend(left.into_iter().map(text));
        }
    }
    let count = taken.len();
    taken.sort();
    taken.dedup();
    assert_eq!(taken.len(), count, "a job was given twice");
    for job in &taken {
        let outcome = pushed.get(job).expect("a job that nobody pushed");
        assert_ne!(*outcome, Some(false), "{job} was refused, and is there");
    }
    let is_missing = |(job, outcome): &(&String, &Option<bool>)| {
        **outcome == Some(true) && taken.binary_search(job).is_err()
    };
    let missing = pushed.iter().filter(is_missing).count();
    println!(
        "{} jobs, {missing} missing, {lost} pops of unknown outcome",
        pushed.len()
    );
    assert!(missing <= lost, "{missing} jobs are lost, by {lost} pops");
    assert!(count > 100, "{count} jobs are too few to mean anything");
}
