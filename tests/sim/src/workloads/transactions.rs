//! `MULTI`, `EXEC` and `WATCH` on a client's connection. The history records them as operations that it knows:
//!
//! - A write or read of a pair between `MULTI` and `EXEC` is one operation, as with `MSET` and `MGET`.
//! - A compare-and-set of a counter consists of `WATCH`, `GET`, `MULTI`, `SET` to the next number, and `EXEC`. It is
//!   an increment if `EXEC` succeeds, and no operation if `EXEC` returns nil. If `EXEC` misses a conflict, the
//!   counter goes back, which no order of increments explains.
//! - An increment and a read in one transaction see the same value.

use super::workload::Kind;
use crate::cluster::Cluster;
use crate::connection::Expected;
use crate::history::{pair, Op, OpId, Outcome, Reply};
use crate::world::random::stream;
use bytes::Bytes;
use rand::Rng;
use rangekv_router_redis::reply;

/// The operation that a transaction stands for.
#[derive(Clone, Debug)]
pub enum Transaction {
    /// `SET SET` or `GET GET` of a pair.
    Pair(OpId),
    /// `INCRBY GET`.
    Raised(OpId),
    /// `SET` of a watched counter to this value.
    Swapped(OpId, i64),
}

/// A compare-and-set in progress.
#[derive(Clone, Debug)]
pub enum Swap {
    /// `WATCH` and `GET` were sent.
    Asked(Bytes),
    /// The counter's value was received.
    Seen(Bytes, i64),
}

/// Whether the connections of this seed use transactions: one in four.
pub fn used(seed: u64) -> bool {
    stream(seed, "transactions").random_bool(0.25)
}

/// A command, and the reply that it should get.
type Send = (Expected, Vec<Bytes>);

pub(crate) fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

/// The commands of a transaction before its `EXEC`.
pub(crate) fn queue(commands: Vec<Vec<Bytes>>) -> Vec<Send> {
    let mut sends = vec![(Expected::Word("+OK"), words("MULTI"))];
    sends.extend(commands.into_iter().map(|c| (Expected::Word("+QUEUED"), c)));
    sends
}

impl Cluster {
    /// Sends a transaction, or a part of a compare-and-set. Returns whether it sent anything.
    pub(crate) fn transact(&mut self, c: usize) -> bool {
        if !self.connections[c].rng.random_bool(0.4) {
            return false;
        }
        let sends = match self.connections[c].swap.take() {
            Some(Swap::Seen(key, seen)) => {
                let next = Bytes::from((seen + 1).to_string());
                let mut sends = queue(vec![vec!["SET".into(), key.clone(), next]]);
                let id = self.note_begin(c, &key, Op::IncrBy(1));
                let swapped = Transaction::Swapped(id, seen + 1);
                sends.push((Expected::Transaction(swapped), words("EXEC")));
                sends
            }
            Some(asked) => {
                // The reply to `GET` has not arrived yet. An `EXEC` now would end the `WATCH`.
                self.connections[c].swap = Some(asked);
                return false;
            }
            None => match self.begin_transaction(c) {
                Some(sends) => sends,
                None => return false,
            },
        };
        for (what, args) in sends {
            self.owe(c, what, &args);
        }
        true
    }

    /// A transaction on a random key, or the start of a compare-and-set; `None` = the key has no transactions.
    fn begin_transaction(&mut self, c: usize) -> Option<Vec<Send>> {
        let connection = &mut self.connections[c];
        let (key, op) = self.workload.next(&mut connection.rng, connection.number);
        let swaps = connection.rng.random_bool(0.6);
        self.replace_spent(key);
        let key = &self.workload.keys[key];
        let (kind, name) = (key.kind, key.name.clone());
        let read: Vec<Bytes> = vec!["GET".into(), name.clone()];
        let (mut sends, transaction) = match kind {
            Kind::Counter if swaps => {
                let watch = vec!["WATCH".into(), name.clone()];
                let id = self.note_begin(c, &name, Op::Get);
                self.connections[c].swap = Some(Swap::Asked(name));
                return Some(vec![
                    (Expected::Word("+OK"), watch),
                    (Expected::Seen(id), read),
                ]);
            }
            Kind::Counter => {
                let raise = vec!["INCRBY".into(), name.clone(), "1".into()];
                let id = self.note_begin(c, &name, Op::IncrBy(1));
                (queue(vec![raise, read]), Transaction::Raised(id))
            }
            Kind::Pair => {
                let each = pair(&name).into_iter();
                let commands = match op.value() {
                    Some(value) => each
                        .map(|key| vec!["SET".into(), key, value.clone()])
                        .collect(),
                    None => each.map(|key| vec!["GET".into(), key]).collect(),
                };
                let id = self.note_begin(c, &name, op);
                (queue(commands), Transaction::Pair(id))
            }
            _ => return None,
        };
        sends.push((Expected::Transaction(transaction), words("EXEC")));
        Some(sends)
    }

    /// Processes the value of a watched counter.
    pub(crate) fn watched_is(
        &mut self,
        c: usize,
        id: &OpId,
        ended: Option<Outcome>,
        reply: Option<Reply>,
        at: u64,
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let swap = self.connections[c].swap.take();
        if let Some(ended) = ended {
            if ended == Outcome::NotExecuted {
                self.history.end(id, ended, now);
            }
            return Ok(());
        }
        let seen = match &reply {
            Some(Reply::Nil) => Some(0),
            Some(Reply::Bulk(text)) => std::str::from_utf8(text).ok().and_then(|t| t.parse().ok()),
            _ => None,
        };
        let (Some(reply), Some(seen)) = (reply, seen) else {
            return Err(format!("connection {c}: a counter is no number: {id:?}"));
        };
        if let Some(Swap::Asked(key)) = swap {
            self.connections[c].swap = Some(Swap::Seen(key, seen));
        }
        self.history.end(id, Outcome::Replied { at, reply }, now);
        Ok(())
    }

    /// Processes the reply to `EXEC`.
    pub(crate) fn executed(
        &mut self,
        transaction: &Transaction,
        ended: Option<Outcome>,
        reply: &Bytes,
        at: u64,
    ) -> Result<(), String> {
        let now = self.schedule.now();
        let (Transaction::Pair(id) | Transaction::Raised(id) | Transaction::Swapped(id, _)) =
            transaction;
        // The `WATCH` may have failed.
        let refused = reply.starts_with(b"-EXECABORT ");
        let nil = reply[..] == b"*-1\r\n"[..];
        let outcome = match ended {
            Some(Outcome::Unknown) => return Ok(()),
            Some(ended) => ended,
            None if nil || refused => Outcome::NotExecuted,
            None => {
                self.counts.transactions += 1;
                let reply = said(transaction, reply).ok_or_else(|| {
                    format!("{transaction:?} is answered {}", reply.escape_ascii())
                })?;
                Outcome::Replied { at, reply }
            }
        };
        self.history.end(id, outcome, now);
        Ok(())
    }
}

/// Converts the array in an `EXEC` reply to the reply of the recorded operation.
fn said(transaction: &Transaction, reply: &Bytes) -> Option<Reply> {
    let elements = reply::array(reply)?;
    match (transaction, &elements[..]) {
        (Transaction::Pair(_), [a, b]) if a[..] == b"+OK\r\n"[..] && a == b => Some(Reply::Ok),
        (Transaction::Pair(_), [a, b]) => {
            Some(Reply::Array(vec![reply::bulk(a)?, reply::bulk(b)?]))
        }
        (Transaction::Raised(_), [raised, seen]) => {
            let raised = reply::int(raised)?;
            let seen = reply::bulk(seen)??;
            (seen == raised.to_string()).then_some(Reply::Int(raised))
        }
        (Transaction::Swapped(_, to), [done]) if done[..] == b"+OK\r\n"[..] => {
            Some(Reply::Int(*to))
        }
        _ => None,
    }
}
