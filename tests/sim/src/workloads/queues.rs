//! Queues, as job systems use them: clients add unique elements to lists and sorted sets, and others wait for them
//! ([`crate::checker::queue`] has the rules).
//!
//! - Some connections only add: by a single command, in `MULTI`, or by a script, also to queues in different ranges.
//! - The others add less, and take with `BLPOP`, `BZPOPMIN` and `BLMOVE`. The last list only gets what is moved there.
//! - A connection that waits sends nothing else.

use super::transactions::{queue, words};
use crate::checker::order::Ended;
use crate::checker::queue::{Last, Use, check};
use crate::cluster::Cluster;
use crate::connection::{Expected, ended_by};
use crate::history::Outcome;
use crate::world::random::{log_uniform, stream};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rangekv_model_redis::layout::keys::{Database, record_key};
use rangekv_router_redis::reply;

/// Adds an element to each list.
const ADD: &str =
    "for i, key in ipairs(KEYS) do redis.call('rpush', key, ARGV[i]) end return #KEYS";

/// The queues, and what is known of them.
pub struct Queues {
    /// Lists, then sorted sets.
    names: Vec<Bytes>,
    /// Number of lists.
    lists: u8,
    elements: u32,
    history: Vec<Use>,
    last: Last,
}

/// A command of this module that waits for its reply.
#[derive(Clone, Debug)]
pub enum Asked {
    /// A command of the history.
    Use(usize),
    /// A queue after the end.
    Last(u8),
}

impl Queues {
    /// The queues of `seed`.
    pub fn draw(seed: u64) -> Queues {
        let mut rng = stream(seed, "queues");
        let lists = rng.random_range(2..=4);
        let sets = rng.random_range(1..=2);
        let name = |n| Bytes::from(format!("queue-{n}-{}", rng.random_range(0..1_000)));
        Queues {
            names: (0..lists + sets).map(name).collect(),
            lists,
            elements: 0,
            history: Vec::new(),
            last: Last::default(),
        }
    }

    /// All keys.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        self.names.iter().cloned()
    }

    /// The records of all keys, near which ranges are split.
    pub fn records(&self) -> impl Iterator<Item = Bytes> {
        self.names().map(|name| record_key(Database::new(0), &name))
    }

    /// Whether what has happened to the queues can be explained.
    pub fn judge(&self) -> Result<(), String> {
        check(&self.history, &self.last)
    }

    fn name(&self, queue: u8) -> Bytes {
        self.names[usize::from(queue)].clone()
    }

    /// One or two new elements for different queues, and the commands that add them.
    fn add(&mut self, rng: &mut SmallRng) -> (Vec<(u8, u32)>, Vec<Vec<Bytes>>) {
        let count = rng.random_range(1..=2);
        // Not to the last list.
        let all = (0..self.names.len() as u8).filter(|queue| queue + 1 != self.lists);
        let chosen = all.sample(rng, count);
        let mut adds = Vec::new();
        let mut commands = Vec::new();
        for queue in chosen {
            self.elements += 1;
            let element = Bytes::from(self.elements.to_string());
            adds.push((queue, self.elements));
            commands.push(if queue < self.lists {
                vec!["RPUSH".into(), self.name(queue), element]
            } else {
                let score = rng.random_range(0..100);
                self.last.scores.insert(self.elements, score);
                let score = Bytes::from(score.to_string());
                vec!["ZADD".into(), self.name(queue), score, element]
            });
        }
        if adds.iter().all(|(queue, _)| *queue < self.lists) && rng.random_bool(0.3) {
            let mut script = vec![
                "EVAL".into(),
                ADD.into(),
                Bytes::from(adds.len().to_string()),
            ];
            script.extend(commands.iter().map(|command| command[1].clone()));
            script.extend(commands.iter().map(|command| command[2].clone()));
            commands = vec![script];
        }
        (adds, commands)
    }

    /// The queues from which a command takes, where it puts the element, and the command.
    fn take(&self, rng: &mut SmallRng) -> (Vec<u8>, Option<u8>, Vec<Bytes>) {
        let ms = log_uniform(rng, 10, 1_500);
        let timeout = Bytes::from(format!("{}.{:03}", ms / 1000, ms % 1000));
        let last = self.lists - 1;
        if rng.random_bool(0.3) {
            let from = rng.random_range(0..last);
            let mut command = vec!["BLMOVE".into(), self.name(from), self.name(last)];
            command.extend(words("LEFT RIGHT"));
            command.push(timeout);
            return (vec![from], Some(last), command);
        }
        let (name, all) = if rng.random_bool(0.7) {
            ("BLPOP", 0..self.lists)
        } else {
            ("BZPOPMIN", self.lists..self.names.len() as u8)
        };
        let count = rng.random_range(1..=2);
        let sources = all.sample(rng, count);
        let mut command = vec![name.into()];
        command.extend(sources.iter().map(|queue| self.name(*queue)));
        command.push(timeout);
        (sources, None, command)
    }

    /// Takes in the reply to a command that was carried out.
    fn replied(&mut self, n: usize, reply: &Bytes, at: u64) -> Option<()> {
        let is_nothing = matches!(&reply[..], b"*-1\r\n" | b"$-1\r\n");
        let command = &self.history[n];
        let taken = match (&command.sources[..], command.to) {
            ([], _) if reply.starts_with(b"-") || is_nothing => return None,
            ([], _) => None,
            _ if is_nothing => None,
            ([from], Some(_)) => Some((*from, number(reply)?)),
            (sources, _) => {
                let parts = reply::array(reply)?;
                let key = reply::bulk(parts.first()?)??;
                let from = sources.iter().find(|queue| self.name(**queue) == key)?;
                Some((*from, number(parts.get(1)?)?))
            }
        };
        let command = &mut self.history[n];
        (command.ended, command.outcome, command.taken) = (at, Ended::Yes, taken);
        Some(())
    }
}

fn number(reply: &Bytes) -> Option<u32> {
    let text = reply::bulk(reply)??;
    std::str::from_utf8(&text).ok()?.parse().ok()
}

impl Cluster {
    /// Sends a command or transaction over queues, if the run has any.
    pub(crate) fn send_to_queues(&mut self, c: usize) {
        self.position += 1;
        let began = self.position;
        let connection = &mut self.connections[c];
        let only_adds = connection.number.is_multiple_of(2);
        let (rng, Some(queues)) = (&mut connection.rng, &mut self.workload.queues) else {
            return;
        };
        let mut new = Use {
            began,
            ended: u64::MAX,
            outcome: Ended::Unknown,
            adds: Vec::new(),
            sources: Vec::new(),
            to: None,
            taken: None,
        };
        let commands = if only_adds || rng.random_bool(0.2) {
            let (adds, commands) = queues.add(rng);
            new.adds = adds;
            commands
        } else {
            let (sources, to, command) = queues.take(rng);
            (new.sources, new.to) = (sources, to);
            vec![command]
        };
        let asked = Expected::Queues(Asked::Use(queues.history.len()));
        queues.history.push(new);
        match &commands[..] {
            [command] => self.owe(c, asked, command),
            _ => {
                for (expected, args) in queue(commands) {
                    self.owe(c, expected, &args);
                }
                self.owe(c, asked, &words("EXEC"));
            }
        }
    }

    /// Takes in the reply to a command of this module.
    pub(crate) fn queues_replied(
        &mut self,
        asked: &Asked,
        reply: &Bytes,
        at: u64,
    ) -> Result<(), String> {
        let queues = self.workload.queues.as_mut().expect("it has asked");
        let nonsense = || format!("{asked:?} is answered {}", reply.escape_ascii());
        match (asked, ended_by(reply)) {
            (Asked::Last(_), Some(_)) => {
                Err(format!("a last read fails: {}", reply.escape_ascii()))
            }
            (Asked::Last(queue), None) => {
                let elements = reply::array(reply).ok_or_else(nonsense)?;
                let elements: Option<Vec<u32>> = elements.iter().map(number).collect();
                let elements = elements.ok_or_else(nonsense)?;
                let known = queues.last.queues.entry(*queue);
                let known = known.or_insert_with(|| elements.clone());
                if *known != elements {
                    return Err(format!(
                        "queue {queue} is {known:?} at one store, {elements:?} at another"
                    ));
                }
                Ok(())
            }
            (Asked::Use(_), Some(Outcome::Unknown)) => Ok(()),
            (Asked::Use(n), Some(_)) => {
                queues.history[*n].outcome = Ended::No;
                Ok(())
            }
            // A key that was watched for a compare-and-set which was given up.
            (Asked::Use(n), None) if is_abandoned(&queues.history[*n], reply) => {
                queues.history[*n].outcome = Ended::No;
                Ok(())
            }
            (Asked::Use(n), None) => {
                queues.replied(*n, reply, at).ok_or_else(nonsense)?;
                self.counts.queued += u64::from(queues.history[*n].taken.is_some());
                Ok(())
            }
        }
    }

    /// Reads all queues through a connection, after the end of all others.
    pub(crate) fn read_queues(&mut self, c: usize) {
        let Some(queues) = &self.workload.queues else {
            return;
        };
        let lists = queues.lists;
        for (queue, name) in (0..).zip(queues.names.clone()) {
            let read = if queue < lists { "LRANGE" } else { "ZRANGE" };
            let read = vec![read.into(), name, "0".into(), "-1".into()];
            self.owe(c, Expected::Queues(Asked::Last(queue)), &read);
        }
    }
}

/// Whether an `EXEC` was refused.
fn is_abandoned(command: &Use, reply: &Bytes) -> bool {
    let is_refusal = reply.starts_with(b"-EXECABORT ") || reply[..] == b"*-1\r\n"[..];
    !command.adds.is_empty() && is_refusal
}
