//! `MULTI`, `EXEC` and `WATCH` on a client's connection. The history records them as operations that it knows:
//!
//! - A write or read of a pair between `MULTI` and `EXEC` is one operation, as with `MSET` and `MGET`.
//! - A compare-and-set of a counter consists of `WATCH`, `GET`, `MULTI`, `SET` to the next number, and `EXEC`. It is
//!   an increment if `EXEC` succeeds, and no operation if `EXEC` returns nil. If `EXEC` misses a conflict, the
//!   counter goes back, which no order of increments explains.
//! - An increment and a read in one transaction see the same value.
//! - Where clients remove all keys, a transaction reads a watched key again. If `EXEC` succeeds, it must see the same value.

use super::workload::KeyKind;
use crate::cluster::Cluster;
use crate::connection::Expected;
use crate::history::{Op, OpId, Outcome, Reply, pair};
use crate::world::random::stream;
use bytes::Bytes;
use rand::RngExt;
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
    /// `GET` of a watched key, which had this value after the `WATCH`.
    Unchanged(OpId, Reply),
}

/// A compare-and-set in progress.
#[derive(Clone, Debug)]
pub enum Swap {
    /// `WATCH` and `GET` were sent.
    Asked(Bytes, KeyKind),
    /// The counter's value was received.
    Seen(Bytes, i64),
    /// The value of another key was received.
    Read(Bytes, Reply),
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
            Some(Swap::Read(key, seen)) => {
                if self.workload.flushes > 0 && self.connections[c].rng.random_bool(0.2) {
                    self.remove_all(c);
                }
                let mut sends = queue(vec![vec!["GET".into(), key.clone()]]);
                let unchanged = Transaction::Unchanged(self.note_begin(c, &key, Op::Get), seen);
                sends.push((Expected::Transaction(unchanged), words("EXEC")));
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
            KeyKind::Counter | KeyKind::Cas
                if swaps && (kind == KeyKind::Counter || self.workload.flushes > 0) =>
            {
                let watch = vec!["WATCH".into(), name.clone()];
                let id = self.note_begin(c, &name, Op::Get);
                self.connections[c].swap = Some(Swap::Asked(name, kind));
                return Some(vec![
                    (Expected::Word("+OK"), watch),
                    (Expected::Seen(id), read),
                ]);
            }
            KeyKind::Counter => {
                let raise = vec!["INCRBY".into(), name.clone(), "1".into()];
                let id = self.note_begin(c, &name, Op::IncrBy(1));
                (queue(vec![raise, read]), Transaction::Raised(id))
            }
            KeyKind::Pair => {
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

    /// Processes the value of a watched key.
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
        let nonsense = || format!("connection {c}: a watched key has a strange value: {id:?}");
        let reply = reply.ok_or_else(nonsense)?;
        self.connections[c].swap = match swap {
            Some(Swap::Asked(key, KeyKind::Counter)) => {
                Some(Swap::Seen(key, count(&reply).ok_or_else(nonsense)?))
            }
            Some(Swap::Asked(key, _)) => Some(Swap::Read(key, reply.clone())),
            _ => None,
        };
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
        let (Transaction::Pair(id)
        | Transaction::Raised(id)
        | Transaction::Swapped(id, _)
        | Transaction::Unchanged(id, _)) = transaction;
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

/// The value of a counter.
fn count(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Nil => Some(0),
        Reply::Bulk(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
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
        (Transaction::Unchanged(_, seen), [now]) => Reply::parse(now).filter(|now| now == seen),
        (Transaction::Swapped(_, to), [done]) if done[..] == b"+OK\r\n"[..] => {
            Some(Reply::Int(*to))
        }
        _ => None,
    }
}
