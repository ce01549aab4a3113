//! A job queue in the shape of BullMQ's, for [batches](rangekv_router::txn::batch): what its scripts call depends on their replies.
//!
//! - One script adds a job. A counter gives its id, and the id names the key that holds it.
//! - Another takes the oldest job, and notes that it is done. It declares no keys.
//! - A transaction counts in two keys if the first is unchanged since its `WATCH`. It reads the queue too, and so meets the scripts.
//! - Some scripts are poisonous for a batch.
//!
//! So the done jobs and the waiting ones stand in the order of their ids. None is missing or there twice.

use super::transactions::{queue, words};
use crate::connection::Expected;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_router_redis::reply;
use std::collections::{BTreeMap, BTreeSet};

const ADD: &str = "local id = redis.call('incr', KEYS[1]) \
                   redis.call('hset', ARGV[1] .. id % 3, id, ARGV[2]) redis.call('rpush', KEYS[2], id) return id";
const TAKE: &str = "local id = redis.call('lpop', ARGV[1] .. 'wait') if not id then return 0 end \
                    local key = ARGV[1] .. id % 3 local job = redis.call('hget', key, id) redis.call('hdel', key, id) \
                    redis.call('rpush', ARGV[1] .. 'done', job) return tonumber(job)";
/// One of these goes before some scripts. None changes what the script does to the queue.
const POISONS: [&str; 4] = [
    // The two keys are always equal, but the predictions for them are not.
    "if redis.call('get', ARGV[1] .. 'version') ~= redis.call('get', ARGV[1] .. 'copy') then \
     redis.call('del', ARGV[1] .. 'wait', ARGV[1] .. 'id') end ",
    "while redis.call('get', ARGV[1] .. 'version') ~= redis.call('get', ARGV[1] .. 'copy') do end ",
    // No batch can scan the keyspace.
    "redis.call('db' .. 'size') ",
    // Each call depends on the reply before it, so the member settles late.
    "local n = 0 for i = 1, 7 do n = redis.call('incrby', ARGV[1] .. 'noise', n % 7 + 1) end ",
];
/// The counter, the two keys of the transaction, and all jobs.
const AUDIT: &str = "local all = {} for _, name in ipairs{'id', 'version', 'copy'} do \
                     all[#all + 1] = tonumber(redis.call('get', ARGV[1] .. name) or 0) end \
                     for _, job in ipairs(redis.call('lrange', ARGV[1] .. 'done', 0, -1)) do all[#all + 1] = tonumber(job) end \
                     for _, id in ipairs(redis.call('lrange', ARGV[1] .. 'wait', 0, -1)) do \
                     all[#all + 1] = tonumber(redis.call('hget', ARGV[1] .. id % 3, id) or 0) end return all";

/// What is known of the queue. Jobs are numbers from 1.
pub struct Jobs {
    prefix: String,
    last_job: i64,
    /// The ids that were answered, by job.
    ids: BTreeMap<i64, i64>,
    /// Jobs that were certainly not added.
    failed: BTreeSet<i64>,
    taken: BTreeSet<i64>,
    /// For each transaction, the version that it has read after its `WATCH`.
    versions: Vec<Option<i64>>,
}

/// A command of this module that waits for its reply.
#[derive(Clone, Debug)]
pub enum Asked {
    /// Adds this job.
    Add(i64),
    /// Takes a job.
    Take,
    /// The `GET` of the transaction with this index,
    Version(usize),
    /// and its `EXEC`.
    Counted(usize),
    /// Everything, after the end.
    Audit,
}

type Send = (Expected, Vec<Bytes>);

fn expected(asked: Asked) -> Expected {
    Expected::CrossRange(super::cross_range::Asked::Jobs(asked))
}

impl Jobs {
    /// An empty queue whose keys begin with `prefix`.
    pub fn new(prefix: String) -> Self {
        Jobs {
            prefix,
            last_job: 0,
            ids: BTreeMap::new(),
            failed: BTreeSet::new(),
            taken: BTreeSet::new(),
            versions: Vec::new(),
        }
    }

    /// All keys.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        let names = [
            "id", "wait", "done", "0", "1", "2", "version", "copy", "noise",
        ];
        names
            .into_iter()
            .map(|name| format!("{}{name}", self.prefix).into())
    }

    fn script(poison: &str, text: &str, rest: &str) -> Vec<Bytes> {
        let text = format!("{poison}{text}");
        [vec!["EVAL".into(), text.into()], words(rest)].concat()
    }

    /// The next commands of a client.
    pub fn draw(&mut self, rng: &mut SmallRng) -> Vec<Send> {
        let prefix = &self.prefix;
        let poison = POISONS.get(rng.random_range(0..20)).unwrap_or(&"");
        match rng.random_range(0..10) {
            0..3 => {
                self.last_job += 1;
                let rest = format!("2 {prefix}id {prefix}wait {prefix} {}", self.last_job);
                vec![(
                    expected(Asked::Add(self.last_job)),
                    Jobs::script(poison, ADD, &rest),
                )]
            }
            3..7 => vec![(
                expected(Asked::Take),
                Jobs::script(poison, TAKE, &format!("0 {prefix}")),
            )],
            _ => {
                let (index, of) = (self.versions.len(), |line: &str| {
                    words(&line.replace('%', prefix))
                });
                self.versions.push(None);
                let mut sends = vec![
                    (Expected::Word("+OK"), of("WATCH %version")),
                    (expected(Asked::Version(index)), of("GET %version")),
                ];
                sends.extend(queue(
                    ["INCR %version", "INCR %copy", "LLEN %wait"].map(of).into(),
                ));
                sends.push((expected(Asked::Counted(index)), of("EXEC")));
                sends
            }
        }
    }

    /// The command that reads everything.
    pub fn audit(&self) -> Send {
        (
            expected(Asked::Audit),
            Jobs::script("", AUDIT, &format!("0 {}", self.prefix)),
        )
    }

    /// Takes in that a command has had no effect.
    pub fn failed(&mut self, asked: &Asked) -> Result<(), String> {
        match asked {
            Asked::Add(job) => drop(self.failed.insert(*job)),
            Asked::Audit => return Err("the last read of the jobs fails".into()),
            Asked::Take | Asked::Version(_) | Asked::Counted(_) => {}
        }
        Ok(())
    }

    /// Takes in the reply to a command that was carried out.
    pub fn replied(&mut self, asked: &Asked, said: &Bytes) -> Result<(), String> {
        let numbers = || {
            reply::array(said)?
                .iter()
                .map(|it| reply::int(it))
                .collect::<Option<Vec<_>>>()
        };
        let is_right = match asked {
            Asked::Add(job) => reply::int(said)
                .map(|id| self.ids.insert(*job, id))
                .is_some(),
            Asked::Take => reply::int(said).is_some_and(|job| job == 0 || self.taken.insert(job)),
            Asked::Version(index) => {
                let text = reply::bulk(said).map(|it| it.unwrap_or("0".into()));
                self.versions[*index] =
                    text.and_then(|it| std::str::from_utf8(&it).ok()?.parse().ok());
                self.versions[*index].is_some()
            }
            Asked::Counted(index) => match numbers().as_deref() {
                Some([version, copy, _]) => {
                    version == copy && self.versions[*index].is_none_or(|seen| seen + 1 == *version)
                }
                _ => false,
            },
            Asked::Audit => numbers().is_some_and(|all| self.explains(&all)),
        };
        let wrong = || format!("jobs: {asked:?} is answered {}", said.escape_ascii());
        is_right.then_some(()).ok_or_else(wrong)
    }

    /// Whether the reply to the audit fits all other replies.
    fn explains(&self, all: &[i64]) -> bool {
        let [last_id, version, copy, jobs @ ..] = all else {
            return false;
        };
        let distinct: BTreeSet<i64> = jobs.iter().copied().collect();
        version == copy
            && *last_id == jobs.len() as i64
            && distinct.len() == jobs.len()
            && !distinct.contains(&0)
            && self
                .ids
                .iter()
                .all(|(job, id)| jobs.get(*id as usize - 1) == Some(job))
            && self.taken.is_subset(&distinct)
            && self.failed.is_disjoint(&distinct)
    }
}
