//! Commands and transactions over keys that lie in several ranges.
//!
//! - **Lists** get unique numbers. Transactions of appends and reads, and single commands beside them, must have an order
//!   ([`crate::checker::order`]).
//! - **Accounts** change by transfers. Whoever reads all at once must find that nothing is missing.
//! - **Wallets** are accounts that no script touches. The connections of a gateway change them at once, so their transfers share groups.
//! - **Equals** are set together. Whoever reads all at once must find one value.
//! - **A ring** of keys holds one token, which `RENAME` moves. It must be in one place.
//! - **A [lease]** expires unless a transaction keeps it. Once gone, it must stay so.
//! - **[Jobs](jobs)** pass through a queue that scripts keep.
//!
//! Some transactions over lists and accounts are scripts. Some scripts make the names of their keys themselves.
//! Some transactions over lists also count all keys, which must not change their place in a pipeline.
//!
//! Each seed favours one [`Family`]. A fault that needs two commands of a family to meet is rare in an even mix.

use super::jobs::{self, Jobs};
use super::lease::{self, Lease};
use super::transactions::{queue, words};
use crate::checker::order::{Ended, Step, Txn, check};
use crate::cluster::Cluster;
use crate::connection::{Expected, ended_by};
use crate::history::Outcome;
use crate::world::random::stream;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rangekv_model_redis::layout::keys::{Database, record_key};
use rangekv_router_redis::reply;
use std::collections::BTreeMap;

/// Appends each argument to its list, or reads that if the argument is empty. Without keys, their names follow the others.
const LISTS: &str = "local n = #KEYS > 0 and #KEYS or #ARGV / 2 local all = {} for i = 1, n do \
                     local key = KEYS[i] or ARGV[n + i] if ARGV[i] == '' then \
                     all[i] = redis.call('lrange', key, 0, -1) else all[i] = redis.call('rpush', key, ARGV[i]) end \
                     end return all";
/// Goes before [`LISTS`]. No reading of its text shows the command.
const COUNT: &str = "redis.call('db' .. 'size') ";
const TRANSFER: &str =
    "redis.call('decrby', KEYS[1], ARGV[1]) redis.call('incrby', KEYS[2], ARGV[1]) return 'done'";
const TOTAL: &str = "return redis.call('mget', unpack(KEYS))";

/// The commands about one group of keys.
#[derive(Clone, Copy)]
enum Family {
    Lists,
    /// Single commands on lists, and scripts on one list, sent at once.
    Pipeline,
    Accounts,
    Wallets,
    Equals,
    Ring,
    Lease,
    Jobs,
}

impl Family {
    fn draw(rng: &mut SmallRng) -> Family {
        use Family::*;
        let all = [
            Lists, Lists, Lists, Accounts, Equals, Ring, Lease, Jobs, Jobs,
        ];
        all[rng.random_range(0..all.len())]
    }
}

/// The keys, and what is known of them.
pub struct CrossRange {
    favourite: Family,
    /// The share of scripts among the transactions over lists and accounts.
    scripts: f64,
    lists: Vec<Bytes>,
    accounts: Vec<Bytes>,
    wallets: Vec<Bytes>,
    /// The share of the commands that are about wallets.
    wallet_share: f64,
    equals: Vec<Bytes>,
    ring: Vec<Bytes>,
    lease: Lease,
    jobs: Jobs,
    /// Whether the ring's token was sent, and whether it has arrived. If that stays unknown, the ring is not used.
    token: (bool, bool),
    numbers: u32,
    history: Vec<Txn>,
    /// The lists after the end.
    last: BTreeMap<u8, Vec<u32>>,
}

/// A command of this module that waits for its reply.
#[derive(Clone, Debug)]
pub enum Asked {
    /// A transaction over lists, or a single command.
    Lists {
        /// Its index in the history.
        txn: usize,
        /// It was sent in `MULTI` or as a script, so its reply is an array.
        multi: bool,
        /// The last command in `MULTI` is `DBSIZE`.
        counts: bool,
    },
    /// Anything that only has to succeed or fail.
    Write,
    /// All accounts, or all wallets.
    Total,
    /// All equals.
    Equal,
    /// The first `SET` of the ring's token.
    Token,
    /// How many keys of the ring exist.
    Ring,
    /// Which of them are found among all keys, in `MULTI`; then all keys, twice.
    Found,
    /// A command about the lease.
    Lease(lease::Asked),
    /// A command about jobs.
    Jobs(jobs::Asked),
    /// A list after the end.
    Last(u8),
}

fn with(name: &str, args: &[Bytes]) -> Vec<Bytes> {
    let mut all = words(name);
    all.extend_from_slice(args);
    all
}

impl CrossRange {
    /// The keys of `seed`.
    pub fn draw(seed: u64) -> CrossRange {
        let mut rng = stream(seed, "apart");
        let mut names = |what: &str, from: usize, to: usize| {
            let count = rng.random_range(from..=to);
            let name = |n| Bytes::from(format!("{what}-{n}-{}", rng.random_range(0..1_000)));
            (0..count).map(name).collect()
        };
        CrossRange {
            lists: names("list", 2, 6),
            accounts: names("account", 2, 6),
            wallets: (0..8)
                .map(|n| format!("wallet-{n}-{seed}").into())
                .collect(),
            wallet_share: if seed.is_multiple_of(3) { 0.5 } else { 0.05 },
            equals: names("equal", 2, 4),
            ring: names("ring", 2, 4),
            lease: Lease::new(format!("lease-{}", rng.random_range(0..1_000)).into()),
            jobs: Jobs::new(format!("jobs-{}:", rng.random_range(0..1_000))),
            favourite: Family::draw(&mut rng),
            scripts: [0.25, 0.75][rng.random_range(0..2)],
            token: (false, false),
            numbers: 0,
            history: Vec::new(),
            last: BTreeMap::new(),
        }
    }

    /// All keys.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        let names = self.lists.iter().chain(&self.accounts).chain(&self.wallets);
        let names = names.chain(&self.equals).chain(&self.ring);
        names
            .chain([&self.lease.name])
            .cloned()
            .chain(self.jobs.names())
    }

    /// The records of all keys, near which ranges are split.
    pub fn records(&self) -> impl Iterator<Item = Bytes> {
        self.names().map(|name| record_key(Database::new(0), &name))
    }

    /// The family of the next commands.
    fn family(&self, rng: &mut SmallRng, with_pipelines: bool) -> Family {
        if with_pipelines && rng.random_bool(0.15) {
            Family::Pipeline
        } else if with_pipelines && rng.random_bool(self.wallet_share) {
            Family::Wallets
        } else if rng.random_bool(0.6) {
            self.favourite
        } else {
            Family::draw(rng)
        }
    }

    /// Adds a transaction to the history. Returns its commands.
    fn begin(
        &mut self,
        rng: &mut SmallRng,
        count: usize,
        began: u64,
        (connection, is_ordered): (u64, bool),
    ) -> Vec<Vec<Bytes>> {
        let mut steps = Vec::with_capacity(count);
        let mut commands = Vec::with_capacity(count);
        for _ in 0..count {
            let list = rng.random_range(0..self.lists.len());
            let name = self.lists[list].clone();
            if rng.random_bool(0.5) {
                self.numbers += 1;
                let number = Bytes::from(self.numbers.to_string());
                commands.push(vec!["RPUSH".into(), name, number]);
                steps.push(Step::Append(list as u8, self.numbers));
            } else {
                commands.push(vec!["LRANGE".into(), name, "0".into(), "-1".into()]);
                steps.push(Step::Read(list as u8, None));
            }
        }
        self.history.push(Txn {
            connection,
            is_ordered,
            began,
            ended: u64::MAX,
            outcome: Ended::Unknown,
            steps,
        });
        commands
    }

    /// Adds the commands of a pipeline to the history, and returns them.
    fn pipeline(
        &mut self,
        rng: &mut SmallRng,
        began: u64,
        of: (u64, bool),
    ) -> Vec<(Asked, Vec<Bytes>)> {
        let mut pipeline = Vec::new();
        for _ in 0..rng.random_range(2..=6) {
            let txn = self.history.len();
            let mut commands = self.begin(rng, 1, began, of);
            let (multi, counts) = (rng.random_bool(0.2), false);
            if multi {
                commands[0] = over_lists(&commands, rng.random_bool(0.7), false);
            }
            pipeline.push((Asked::Lists { txn, multi, counts }, commands.remove(0)));
        }
        pipeline
    }

    /// The next commands about the ring. Its token is not on its way.
    fn on_ring(&mut self, rng: &mut SmallRng) -> (Asked, Vec<Vec<Bytes>>) {
        if !std::mem::replace(&mut self.token.0, true) {
            let set = vec!["SET".into(), self.ring[0].clone(), "token".into()];
            (Asked::Token, vec![set])
        } else if rng.random_bool(0.5) {
            let two = self.ring.iter().cloned().sample(rng, 2);
            (Asked::Write, vec![with("RENAME", &two)])
        } else if rng.random_bool(0.5) {
            (Asked::Ring, vec![with("EXISTS", &self.ring)])
        } else {
            (
                Asked::Found,
                vec![words("KEYS ring-*"), words("KEYS *"), words("KEYS *")],
            )
        }
    }

    /// Takes in that a command has had no effect.
    fn failed(&mut self, asked: &Asked, reply: &Bytes) -> Result<(), String> {
        match asked {
            Asked::Lists { txn, .. } => self.history[*txn].outcome = Ended::No,
            Asked::Token => self.token.0 = false,
            Asked::Jobs(asked) => self.jobs.failed(asked)?,
            Asked::Last(_) => return Err(format!("a last read fails: {}", reply.escape_ascii())),
            _ => {}
        }
        Ok(())
    }

    /// Takes in the replies to a transaction's commands.
    fn replied(&mut self, txn: usize, replies: &[Bytes], at: u64) -> Option<()> {
        let txn = &mut self.history[txn];
        if replies.len() != txn.steps.len() {
            return None;
        }
        for (step, reply) in txn.steps.iter_mut().zip(replies) {
            match step {
                Step::Append(..) => drop(reply::int(reply)?),
                Step::Read(_, seen) => *seen = Some(numbers(reply)?),
            }
        }
        (txn.ended, txn.outcome) = (at, Ended::Yes);
        Some(())
    }

    /// Whether the lists and all transactions over them agree.
    pub fn judge(&self) -> Result<(), String> {
        check(&self.history, &self.last)
    }

    /// How many transactions over lists took effect.
    pub fn count(&self) -> u64 {
        let happened = self.history.iter().filter(|txn| txn.outcome == Ended::Yes);
        happened.count() as u64
    }
}

fn transfer(two: &[Bytes], by: Bytes) -> Vec<Vec<Bytes>> {
    let less = vec!["DECRBY".into(), two[0].clone(), by.clone()];
    vec![less, vec!["INCRBY".into(), two[1].clone(), by]]
}

/// A script with its keys and other arguments.
fn script(name: &str, text: &str, keys: &[Bytes], args: &[Bytes]) -> Vec<Bytes> {
    let count = Bytes::from(keys.len().to_string());
    let head = [name.to_owned().into(), text.to_owned().into(), count];
    [&head[..], keys, args].concat()
}

/// The script that does the same as these commands over lists. `counts`: it counts all keys first.
fn over_lists(commands: &[Vec<Bytes>], names_keys: bool, counts: bool) -> Vec<Bytes> {
    let text = [if counts { COUNT } else { "" }, LISTS].concat();
    let keys: Vec<Bytes> = commands.iter().map(|command| command[1].clone()).collect();
    let value = |command: &Vec<Bytes>| match &command[..] {
        [_, _, number] => number.clone(),
        _ => Bytes::new(),
    };
    let mut values: Vec<Bytes> = commands.iter().map(value).collect();
    if names_keys {
        return script("EVAL", &text, &keys, &values);
    }
    values.extend(keys);
    script("EVAL", &text, &[], &values)
}

fn numbers(reply: &Bytes) -> Option<Vec<u32>> {
    let elements = reply::array(reply)?;
    let number = |element: &Bytes| {
        std::str::from_utf8(&reply::bulk(element)??)
            .ok()?
            .parse()
            .ok()
    };
    elements.iter().map(number).collect()
}

/// The numbers in an array of strings; a key that does not exist counts as 0.
fn values(reply: &Bytes) -> Option<Vec<i64>> {
    let value = |element: &Bytes| match reply::bulk(element)? {
        None => Some(0),
        Some(text) => std::str::from_utf8(&text).ok()?.parse().ok(),
    };
    reply::array(reply)?.iter().map(value).collect()
}

impl Cluster {
    /// Sends a command or transaction over keys in several ranges, if the run has such keys.
    pub(crate) fn send_cross_range(&mut self, c: usize) {
        self.position += 1;
        let began = self.position;
        let connection = &mut self.connections[c];
        let of = connection.generation << 32 | u64::from(connection.number);
        let of = (of, self.frontend_config.orders_pipelines);
        let (rng, Some(cross_range)) = (&mut connection.rng, &mut self.workload.cross_range) else {
            return;
        };
        // A steady load stands for job queues, which send transactions.
        let family = cross_range.family(rng, !self.keeps_pace);
        let (what, commands) = match family {
            Family::Lists => {
                let (txn, count) = (cross_range.history.len(), rng.random_range(1..=4));
                let mut commands = cross_range.begin(rng, count, began, of);
                let counts = rng.random_bool(0.05);
                if rng.random_bool(cross_range.scripts) {
                    let command = over_lists(&commands, rng.random_bool(0.5), counts);
                    let (multi, counts) = (true, false);
                    let asked = Asked::Lists { txn, multi, counts };
                    return self.owe(c, Expected::CrossRange(asked), &command);
                }
                commands.extend(counts.then(|| words("DBSIZE")));
                let multi = commands.len() > 1 || rng.random_bool(0.2);
                (Asked::Lists { txn, multi, counts }, commands)
            }
            Family::Pipeline => {
                let pipeline = cross_range.pipeline(rng, began, of).into_iter();
                let sends = pipeline.map(|(asked, command)| (Expected::CrossRange(asked), command));
                return self.owe_all(c, sends.collect());
            }
            Family::Wallets if rng.random_bool(0.5) => return self.send_transfers(c),
            Family::Wallets => (Asked::Total, vec![with("MGET", &cross_range.wallets)]),
            Family::Jobs => {
                let sends = cross_range.jobs.draw(rng);
                return self.owe_all(c, sends);
            }
            Family::Accounts if rng.random_bool(0.6) => {
                let two = cross_range.accounts.iter().cloned().sample(rng, 2);
                let by = rng.random_range(1..10).to_string();
                if rng.random_bool(cross_range.scripts) {
                    let command = script("EVAL", TRANSFER, &two, &[by.into()]);
                    return self.owe(c, Expected::CrossRange(Asked::Write), &command);
                }
                (Asked::Write, transfer(&two, by.into()))
            }
            Family::Accounts if rng.random_bool(0.5) => {
                (Asked::Total, vec![with("MGET", &cross_range.accounts)])
            }
            Family::Accounts => {
                let name = ["EVAL", "EVAL_RO"][rng.random_range(0..2)];
                (
                    Asked::Total,
                    vec![script(name, TOTAL, &cross_range.accounts, &[])],
                )
            }
            Family::Equals if rng.random_bool(0.4) => {
                cross_range.numbers += 1;
                let value = Bytes::from(cross_range.numbers.to_string());
                let pairs = cross_range
                    .equals
                    .iter()
                    .flat_map(|key| [key.clone(), value.clone()]);
                let pairs: Vec<Bytes> = pairs.collect();
                (Asked::Write, vec![with("MSET", &pairs)])
            }
            Family::Equals => (Asked::Equal, vec![with("MGET", &cross_range.equals)]),
            Family::Lease => {
                let (asked, commands) =
                    cross_range.lease.draw(rng, began, &cross_range.accounts[0]);
                (Asked::Lease(asked), commands)
            }
            Family::Ring if cross_range.token == (true, false) => return,
            Family::Ring => cross_range.on_ring(rng),
        };
        let multi = commands.len() > 1 || matches!(what, Asked::Lists { multi: true, .. });
        if !multi {
            return self.owe(c, Expected::CrossRange(what), &commands[0]);
        }
        self.owe_all(c, queue(commands));
        self.owe(c, Expected::CrossRange(what), &words("EXEC"));
    }

    /// Connection `first` sends a transfer between wallets, and so do the idle connections of its gateway.
    fn send_transfers(&mut self, first: usize) {
        let (node, now) = (self.connections[first].node, self.schedule.now());
        for c in 0..self.connections.len() {
            let it = &mut self.connections[c];
            let is_idle = it.session.is_some() && it.swap.is_none() && !it.is_waiting();
            if c == first || is_idle && it.node == node {
                let wallets = self.workload.cross_range.iter().flat_map(|it| &it.wallets);
                let two = wallets.cloned().sample(&mut it.rng, 2);
                let by = it.rng.random_range(1..1_000).to_string();
                self.owe_all(c, queue(transfer(&two, by.into())));
                self.owe(c, Expected::CrossRange(Asked::Write), &words("EXEC"));
                self.wake_connection(c, now);
            }
        }
    }

    fn owe_all(&mut self, c: usize, sends: Vec<(Expected, Vec<Bytes>)>) {
        for (expected, args) in sends {
            self.owe(c, expected, &args);
        }
    }

    /// Takes in the reply to a command of this module.
    pub(crate) fn cross_range_replied(
        &mut self,
        asked: &Asked,
        reply: &Bytes,
        at: u64,
    ) -> Result<(), String> {
        let cross_range = self.workload.cross_range.as_mut().expect("it has asked");
        let failed = match ended_by(reply) {
            Some(Outcome::Unknown) => return Ok(()),
            Some(_) => true,
            None => {
                // `RENAME` of a key that is not there; a key that was watched for a compare-and-set which was given up.
                let refusals = [&b"-ERR no such key"[..], b"-EXECABORT ", b"*-1\r\n"];
                refusals.iter().any(|refusal| reply.starts_with(refusal))
            }
        };
        if failed {
            return cross_range.failed(asked, reply);
        }
        let nonsense = || format!("{asked:?} is answered {}", reply.escape_ascii());
        match asked {
            Asked::Lists { txn, multi, counts } => {
                let mut replies = if *multi {
                    reply::array(reply).ok_or_else(nonsense)?
                } else {
                    vec![reply.clone()]
                };
                if *counts {
                    let count = replies.pop();
                    count.as_deref().and_then(reply::int).ok_or_else(nonsense)?;
                }
                cross_range
                    .replied(*txn, &replies, at)
                    .ok_or_else(nonsense)?;
                self.counts.cross_range += 1;
            }
            Asked::Write if reply.starts_with(b"-") => return Err(nonsense()),
            Asked::Write => self.counts.cross_range += 1,
            Asked::Total => {
                let values = values(reply).ok_or_else(nonsense)?;
                if values.iter().sum::<i64>() != 0 {
                    return Err(format!(
                        "a transfer is seen in part: the accounts hold {values:?}"
                    ));
                }
            }
            Asked::Equal => {
                let values = values(reply).ok_or_else(nonsense)?;
                if values.iter().any(|value| *value != values[0]) {
                    return Err(format!("an MSET is seen in part: {values:?}"));
                }
            }
            Asked::Token if reply[..] == b"+OK\r\n"[..] => cross_range.token.1 = true,
            Asked::Token => return Err(nonsense()),
            Asked::Ring => match reply::int(reply) {
                Some(1) => {}
                other => {
                    return Err(format!(
                        "a RENAME is seen in part: the token is in {other:?} places"
                    ));
                }
            },
            Asked::Found => {
                let all = reply::array(reply).ok_or_else(nonsense)?;
                let [found, first, second] = &all[..] else {
                    return Err(nonsense());
                };
                if first != second {
                    return Err(format!(
                        "keys change during a transaction: {first:?}, then {second:?}"
                    ));
                }
                let found = reply::array(found).ok_or_else(nonsense)?;
                if found.len() != 1 {
                    return Err(format!(
                        "a RENAME is seen in part: the token is found as {found:?}"
                    ));
                }
            }
            Asked::Lease(asked) => cross_range.lease.replied(asked, reply, at)?,
            Asked::Jobs(asked) => cross_range.jobs.replied(asked, reply)?,
            Asked::Last(list) => {
                let numbers = numbers(reply).ok_or_else(nonsense)?;
                let known = cross_range
                    .last
                    .entry(*list)
                    .or_insert_with(|| numbers.clone());
                if *known != numbers {
                    return Err(format!(
                        "list {list} is {known:?} at one store, {numbers:?} at another"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Judges a state of all keys that `client` has seen between two positions. `read` gives the reply to a command there.
    pub(crate) fn read_cross_range(
        &mut self,
        read: &dyn Fn(&[Bytes]) -> Bytes,
        client: u32,
        (began, ended): (u64, u64),
    ) -> Result<(), String> {
        let Some(cross_range) = &mut self.workload.cross_range else {
            return Ok(());
        };
        let step = |(list, name): (usize, &Bytes)| {
            let reply = read(&["LRANGE".into(), name.clone(), "0".into(), "-1".into()]);
            Some(Step::Read(list as u8, Some(numbers(&reply)?)))
        };
        let steps: Option<_> = cross_range.lists.iter().enumerate().map(step).collect();
        cross_range.history.push(Txn {
            connection: client.into(),
            is_ordered: true,
            began,
            ended,
            outcome: Ended::Yes,
            steps: steps.ok_or("a list can't be read")?,
        });
        let [accounts, wallets, equals] = [
            &cross_range.accounts,
            &cross_range.wallets,
            &cross_range.equals,
        ]
        .map(|keys| read(&with("MGET", keys)));
        self.cross_range_replied(&Asked::Total, &accounts, ended)?;
        self.cross_range_replied(&Asked::Total, &wallets, ended)?;
        self.cross_range_replied(&Asked::Equal, &equals, ended)
    }

    /// Reads all lists, wallets and jobs through a connection, after the end of all others.
    pub(crate) fn read_lists(&mut self, c: usize) {
        let lists = self
            .workload
            .cross_range
            .iter()
            .flat_map(|cross_range| cross_range.lists.clone());
        let lists: Vec<Bytes> = lists.collect();
        for (list, name) in lists.into_iter().enumerate() {
            let read = vec!["LRANGE".into(), name, "0".into(), "-1".into()];
            self.owe(c, Expected::CrossRange(Asked::Last(list as u8)), &read);
        }
        if let Some(read) = self
            .workload
            .cross_range
            .as_ref()
            .map(|it| with("MGET", &it.wallets))
        {
            self.owe(c, Expected::CrossRange(Asked::Total), &read);
        }
        let audit = self.workload.cross_range.iter().map(|it| it.jobs.audit());
        self.owe_all(c, audit.collect());
    }
}
