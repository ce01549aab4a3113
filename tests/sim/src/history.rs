//! The operations of all clients and their replies. The checker judges the store by nothing else.
//!
//! Invariants:
//! - Times are positions in one global order of the simulation's events. So "A returned before B was called" is
//!   exact, even for events at the same virtual nanosecond.
//! - Values written to one key are unique, so a reply shows which write it saw.
//! - An operation is [`Outcome::NotExecuted`] only if the store *promised* that nothing was proposed. If a value of
//!   such an operation appears later, that is a violation.
//! - The operations of one client on one key take effect in the order in which they began, even if they were
//!   pipelined.

use crate::workloads::items::ItemOp;
use crate::world::clock::WallBounds;
use crate::world::schedule::Time;
use bytes::Bytes;
use rangekv_router_redis::reply;
use std::collections::BTreeMap;

/// One operation on one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// `GET key`
    Get,
    /// `STRLEN key`
    Strlen,
    /// `EXISTS key`
    Exists,
    /// `SET key value`
    Set(Bytes),
    /// `SET key value GET`: returns the old value.
    GetSet(Bytes),
    /// `SET key value NX`
    SetNx(Bytes),
    /// `SET key value NX GET`: writes only if the key is absent, and returns the old value.
    SetNxGet(Bytes),
    /// `DEL key`
    Del,
    /// `GETDEL key`
    GetDel,
    /// `INCRBY key n`
    IncrBy(i64),
    /// `APPEND key value`. The value is not empty and doesn't consist of digits only.
    Append(Bytes),
    /// `GETSET key value`: the older form of [`Op::GetSet`].
    OldGetSet(Bytes),
    /// `SET key value PX ms`
    SetPx(Bytes, u64),
    /// `SET key value NX GET PX ms`
    SetNxPxGet(Bytes, u64),
    /// `GETEX key PX ms`
    GetEx(u64),
    /// `PEXPIRE key ms`
    PExpire(u64),
    /// `PTTL key`
    PTtl,
    /// `MSET key:a value key:b value`: the same value in two keys of one slot.
    PairSet(Bytes),
    /// `MGET key:a key:b`
    PairGet,
    /// An operation on an item of a DynamoDB table.
    Item(ItemOp),
}

impl Op {
    /// Whether the operation never changes anything.
    pub fn is_read_only(&self) -> bool {
        matches!(
            self,
            Op::Get | Op::Strlen | Op::Exists | Op::PTtl | Op::PairGet | Op::Item(ItemOp::Get)
        )
    }

    /// Whether the operation may be sent again when its outcome is unknown.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Op::Item(op) => op.is_repeatable(),
            op => op.is_read_only(),
        }
    }

    /// The operation as a Redis command.
    pub fn arguments(&self, key: &Bytes) -> Vec<Bytes> {
        let word = Bytes::from_static;
        let number = |ms: &u64| Bytes::from(ms.to_string());
        let key = key.clone();
        match self {
            Op::Get => vec![word(b"GET"), key],
            Op::Strlen => vec![word(b"STRLEN"), key],
            Op::Exists => vec![word(b"EXISTS"), key],
            Op::Set(v) => vec![word(b"SET"), key, v.clone()],
            Op::GetSet(v) => vec![word(b"SET"), key, v.clone(), word(b"GET")],
            Op::SetNx(v) => vec![word(b"SET"), key, v.clone(), word(b"NX")],
            Op::SetNxGet(v) => vec![word(b"SET"), key, v.clone(), word(b"NX"), word(b"GET")],
            Op::Del => vec![word(b"DEL"), key],
            Op::GetDel => vec![word(b"GETDEL"), key],
            Op::IncrBy(n) => vec![word(b"INCRBY"), key, Bytes::from(n.to_string())],
            Op::Append(v) => vec![word(b"APPEND"), key, v.clone()],
            Op::OldGetSet(v) => vec![word(b"GETSET"), key, v.clone()],
            Op::SetPx(v, ms) => vec![word(b"SET"), key, v.clone(), word(b"PX"), number(ms)],
            Op::SetNxPxGet(v, ms) => vec![
                word(b"SET"),
                key,
                v.clone(),
                word(b"NX"),
                word(b"GET"),
                word(b"PX"),
                number(ms),
            ],
            Op::GetEx(ms) => vec![word(b"GETEX"), key, word(b"PX"), number(ms)],
            Op::PExpire(ms) => vec![word(b"PEXPIRE"), key, number(ms)],
            Op::PTtl => vec![word(b"PTTL"), key],
            Op::PairSet(v) => {
                let [a, b] = pair(&key);
                vec![word(b"MSET"), a, v.clone(), b, v.clone()]
            }
            Op::PairGet => {
                let [a, b] = pair(&key);
                vec![word(b"MGET"), a, b]
            }
            Op::Item(op) => unreachable!("{op:?} is no Redis command"),
        }
    }

    /// The value that the operation writes, if any.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Op::Set(v)
            | Op::GetSet(v)
            | Op::OldGetSet(v)
            | Op::SetNx(v)
            | Op::SetNxGet(v)
            | Op::Append(v)
            | Op::SetPx(v, _)
            | Op::SetNxPxGet(v, _)
            | Op::PairSet(v) => Some(v),
            _ => None,
        }
    }
}

/// The two keys of a pair, in the order of their records.
pub fn pair(key: &Bytes) -> [Bytes; 2] {
    let with = |end: &[u8]| Bytes::from([&key[..], end].concat());
    [with(b":a"), with(b":b")]
}

/// A Redis reply, limited to the kinds that these operations can get.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply {
    /// `+OK`
    Ok,
    /// A null reply.
    Nil,
    /// `:n`
    Int(i64),
    /// A bulk string.
    Bulk(Bytes),
    /// `-ERR ...`
    Error(String),
    /// An array of bulk strings and nulls.
    Array(Vec<Option<Bytes>>),
    /// There was a reply, but its meaning for this key is unknown.
    Any,
}

impl Reply {
    /// Decodes a RESP2 reply that fills `bytes` exactly; `None` if it doesn't.
    pub fn parse(bytes: &[u8]) -> Option<Reply> {
        let end = bytes.windows(2).position(|w| w == b"\r\n")?;
        let (kind, line) = bytes[..end].split_first()?;
        let line = std::str::from_utf8(line).ok()?;
        let rest = &bytes[end + 2..];
        if *kind == b'*' {
            let elements = reply::array(&Bytes::copy_from_slice(bytes))?;
            let elements: Option<Vec<_>> = elements.iter().map(reply::bulk).collect();
            return elements.map(Reply::Array);
        }
        let reply = match kind {
            b'+' if line == "OK" => Reply::Ok,
            b'-' => Reply::Error(line.to_string()),
            b':' => Reply::Int(line.parse().ok()?),
            b'_' => Reply::Nil,
            b'$' if line == "-1" => Reply::Nil,
            b'$' => {
                let length: usize = line.parse().ok()?;
                if rest.len() != length + 2 || &rest[length..] != b"\r\n" {
                    return None;
                }
                return Some(Reply::Bulk(Bytes::copy_from_slice(&rest[..length])));
            }
            _ => return None,
        };
        rest.is_empty().then_some(reply)
    }
}

/// The outcome of an operation, as its client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A reply arrived.
    Replied {
        /// Position of the reply.
        at: u64,
        /// The decoded reply.
        reply: Reply,
    },
    /// There was no reply, or one that leaves the outcome open. The operation may take effect at any later time, or
    /// never.
    Unknown,
    /// The store promised that the operation has no effect, now or later.
    NotExecuted,
}

/// One operation of one client.
#[derive(Clone, Debug)]
pub struct Record {
    /// The client's number.
    pub client: u32,
    /// The operation that the client requested.
    pub op: Op,
    /// Position at which the request was first sent.
    pub call: u64,
    /// True time of the call.
    pub called_at: Time,
    /// How the operation ended.
    pub outcome: Outcome,
    /// True time of the end; 0 if the outcome is unknown.
    pub ended_at: Time,
}

/// Clients stop using a key with more open operations than this. Each one of unknown outcome may take effect at any
/// later time, which makes checking expensive.
const OPEN_MAX: usize = 14;
/// Clients stop using a key with more operations than this.
const RECORDS_MAX: usize = 4_000;

/// Identifies an operation in the history.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId {
    key: Bytes,
    index: usize,
}

impl OpId {
    /// The key of the operation.
    pub fn key(&self) -> &Bytes {
        &self.key
    }
}

/// All operations by key. Linearizability is a local property, so each key is checked separately.
#[derive(Clone, Debug, Default)]
pub struct History {
    keys: BTreeMap<Bytes, Vec<Record>>,
    /// Number of open operations, by key.
    open: BTreeMap<Bytes, usize>,
    /// Bounds of the wall clocks. Expiry depends on them.
    pub clocks: WallBounds,
}

impl History {
    /// Records a request that is about to be sent. Its outcome is unknown until [`end`](Self::end) is called.
    pub fn begin(&mut self, client: u32, key: &Bytes, op: Op, at: u64, now: Time) -> OpId {
        *self.open.entry(key.clone()).or_default() += 1;
        let records = self.keys.entry(key.clone()).or_default();
        records.push(Record {
            client,
            op,
            call: at,
            called_at: now,
            outcome: Outcome::Unknown,
            ended_at: 0,
        });
        OpId {
            key: key.clone(),
            index: records.len() - 1,
        }
    }

    /// Records the outcome of an operation.
    pub fn end(&mut self, id: &OpId, outcome: Outcome, now: Time) {
        let record = &mut self
            .keys
            .get_mut(&id.key)
            .expect("an operation that was begun")[id.index];
        assert_eq!(
            record.outcome,
            Outcome::Unknown,
            "an operation ended twice: {record:?}"
        );
        if let Outcome::Replied { at, .. } = &outcome {
            assert!(*at > record.call, "a reply at {at} to {record:?}");
        }
        record.outcome = outcome;
        record.ended_at = now;
        *self.open.get_mut(&id.key).expect("begun") -= 1;
    }

    /// The record of an operation.
    pub fn record(&self, id: &OpId) -> &Record {
        &self.keys[&id.key][id.index]
    }

    /// Whether more operations on `key` would make its history too expensive to check.
    pub fn is_spent(&self, key: &Bytes) -> bool {
        let open = self.open.get(key).copied().unwrap_or(0);
        open > OPEN_MAX || self.keys.get(key).is_some_and(|r| r.len() > RECORDS_MAX)
    }

    /// Each key with its operations, in the order in which they began.
    pub fn keys(&self) -> impl Iterator<Item = (&Bytes, &[Record])> {
        self.keys.iter().map(|(k, v)| (k, v.as_slice()))
    }

    /// Numbers of operations with a reply, with an unknown outcome, and not executed.
    pub fn counts(&self) -> (usize, usize, usize) {
        let mut counts = (0, 0, 0);
        for record in self.keys.values().flatten() {
            match record.outcome {
                Outcome::Replied { .. } => counts.0 += 1,
                Outcome::Unknown => counts.1 += 1,
                Outcome::NotExecuted => counts.2 += 1,
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_parse_whole_or_not_at_all() {
        for (bytes, want) in [
            (&b"+OK\r\n"[..], Some(Reply::Ok)),
            (b"$-1\r\n", Some(Reply::Nil)),
            (b":-12\r\n", Some(Reply::Int(-12))),
            (b"$2\r\na\r\n\r\n", None),
            (
                b"$3\r\na\r\n\r\n",
                Some(Reply::Bulk(Bytes::from_static(b"a\r\n"))),
            ),
            (
                b"$3\r\nabc\r\n",
                Some(Reply::Bulk(Bytes::from_static(b"abc"))),
            ),
            (b"$0\r\n\r\n", Some(Reply::Bulk(Bytes::new()))),
            (b"-ERR no\r\n", Some(Reply::Error("ERR no".into()))),
            (b"+OK\r\n+OK\r\n", None),
            (b"", None),
            (b"+QUEUED\r\n", None),
            (
                b"*2\r\n$1\r\na\r\n$-1\r\n",
                Some(Reply::Array(vec![Some(Bytes::from_static(b"a")), None])),
            ),
            (b"*2\r\n$1\r\na\r\n", None),
        ] {
            assert_eq!(Reply::parse(bytes), want, "{}", bytes.escape_ascii());
        }
    }
}
