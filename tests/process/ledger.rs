//! A record of all writes and their outcomes, which determines the values that may be read later.
//!
//! Each key has one writer, which sends one write at a time. A write of unknown outcome may take
//! effect at any later time, so its key is never written again. The final value of each key is
//! therefore known exactly, except for whether that last write took effect.
//!
//! A refused write must never become visible: the server has promised that nothing was written.

use crate::cluster::TIME_BUDGET;
use crate::resp::{CallError, RedisClient, Reply, describe};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// What became of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The client was told that the write is done.
    Acknowledged,
    /// The client was told that nothing was written, or knows it because the command was never
    /// sent.
    Refused,
    /// The write may have taken effect, or may still do so.
    Unknown,
}

/// How a key is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// SET: the last write replaces all others. Reveals lost and late writes.
    Register,
    /// APPEND: all writes remain. Reveals each write that is lost, doubled or out of order.
    Journal,
}

/// One key and all writes to it, in order. Each write is a unique token that ends in `;`.
#[derive(Clone, Debug)]
pub struct Record {
    pub key: String,
    pub kind: WriteKind,
    /// Each token with its outcome.
    pub writes: Vec<(String, Outcome)>,
}

/// All keys of one or several writers.
#[derive(Default)]
pub struct Ledger {
    records: Vec<Record>,
}

impl Record {
    pub fn new(key: String, kind: WriteKind) -> Record {
        let writes = Vec::new();
        Record { key, kind, writes }
    }

    /// Sends the next write.
    pub fn write(&mut self, client: &mut RedisClient) -> Outcome {
        let token = format!("{}:{};", self.key, self.writes.len());
        let command: &[u8] = match self.kind {
            WriteKind::Register => b"SET",
            WriteKind::Journal => b"APPEND",
        };
        assert!(self.is_open(), "{} after an unknown outcome", self.key);
        let reply = client.call(&[command, self.key.as_bytes(), token.as_bytes()]);
        let outcome = self.classify(&reply);
        if outcome != Outcome::Acknowledged {
            println!("{token} {outcome:?}: {}", describe(&reply));
        }
        self.writes.push((token, outcome));
        outcome
    }

    /// Whether the key may be written again: no write to it has an unknown outcome.
    pub fn is_open(&self) -> bool {
        !matches!(self.writes.last(), Some((_, Outcome::Unknown)))
    }

    fn classify(&self, reply: &Result<Reply, CallError>) -> Outcome {
        match (self.kind, reply) {
            (WriteKind::Register, Ok(Reply::Simple(ok))) if ok == "OK" => Outcome::Acknowledged,
            (WriteKind::Journal, Ok(Reply::Integer(_))) => Outcome::Acknowledged,
            (_, Ok(Reply::Error(e))) if e.starts_with("UNKNOWN") => Outcome::Unknown,
            (_, Ok(Reply::Error(e)))
                if e.starts_with("CLUSTERDOWN") || e.starts_with("TRYAGAIN") =>
            {
                Outcome::Refused
            }
            (_, Err(CallError::NotSent(_))) => Outcome::Refused,
            (_, Err(CallError::Lost(_))) => Outcome::Unknown,
            (kind, Ok(reply)) => panic!("{kind:?} {}: unexpected reply {reply:?}", self.key),
        }
    }

    /// Checks the value that was read after the last write.
    pub fn check(&self, value: Option<&str>) -> Result<(), String> {
        let allowed = self.allowed();
        let value = value.unwrap_or("");
        if allowed.iter().any(|a| a == value) {
            return Ok(());
        }
        Err(format!(
            "{:?} {} holds {value:?}, not {}; writes: {:?}",
            self.kind,
            self.key,
            allowed
                .iter()
                .map(|a| format!("{a:?}"))
                .collect::<Vec<_>>()
                .join(" or "),
            self.writes
        ))
    }

    /// The values that the key may have; "" = the key does not exist.
    fn allowed(&self) -> Vec<String> {
        let mut allowed = vec![String::new()];
        for (token, outcome) in &self.writes {
            let last = allowed.last().expect("never empty");
            let next = match self.kind {
                WriteKind::Register => token.clone(),
                WriteKind::Journal => format!("{last}{token}"),
            };
            match outcome {
                Outcome::Acknowledged => allowed = vec![next],
                Outcome::Refused => {}
                Outcome::Unknown => allowed.push(next),
            }
        }
        allowed
    }
}

impl Ledger {
    /// Adds a key.
    pub fn push(&mut self, record: Record) {
        self.records.push(record);
    }

    /// Adds the keys of another writer.
    pub fn merge(&mut self, other: Ledger) {
        self.records.extend(other.records);
    }

    /// Number of writes with this outcome.
    pub fn count(&self, outcome: Outcome) -> usize {
        let writes = self.records.iter().flat_map(|record| &record.writes);
        writes.filter(|(_, o)| *o == outcome).count()
    }

    /// Reads every key back through two frontends, and returns all violations.
    pub fn violations(&self, addresses: &[SocketAddr]) -> Vec<String> {
        let mut clients: Vec<RedisClient> = addresses
            .iter()
            .map(|address| RedisClient::new(*address, TIME_BUDGET))
            .collect();
        let mut violations = Vec::new();
        for (n, record) in self.records.iter().enumerate() {
            for through in [
                n % clients.len(),
                (n + 1 + n / clients.len()) % clients.len(),
            ] {
                let value = read_back(&mut clients[through], &record.key);
                violations.extend(record.check(value.as_deref()).err());
            }
        }
        violations
    }

    /// Fails if an acknowledged write is lost or a refused one is visible.
    pub fn verify(&self, addresses: &[SocketAddr]) {
        let violations = self.violations(addresses);
        println!(
            "{} keys, {} writes acknowledged, {} unknown, {} refused, {} violations",
            self.records.len(),
            self.count(Outcome::Acknowledged),
            self.count(Outcome::Unknown),
            self.count(Outcome::Refused),
            violations.len()
        );
        assert!(
            violations.is_empty(),
            "{} violations:\n{}",
            violations.len(),
            violations[..violations.len().min(20)].join("\n")
        );
    }
}

/// Reads a key, repeating the read until it is answered.
fn read_back(client: &mut RedisClient, key: &str) -> Option<String> {
    let deadline = Instant::now() + TIME_BUDGET;
    loop {
        match client.call(&[b"GET", key.as_bytes()]) {
            Ok(Reply::Bulk(value)) => {
                return value.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            }
            other if Instant::now() > deadline => panic!("{key} can't be read: {other:?}"),
            _ => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row: the kind, the outcomes of writes 0, 1, …, then valid values and invalid ones.
    #[test]
    fn knows_what_may_be_read() {
        for (kind, outcomes, right, wrong) in [
            (WriteKind::Register, "", &[""][..], &["0"][..]),
            (WriteKind::Register, "a", &["0"], &["", "1"]),
            (WriteKind::Register, "aa", &["1"], &["", "0"]),
            (WriteKind::Register, "aar", &["1"], &["", "0", "2"]),
            (WriteKind::Register, "au", &["0", "1"], &["", "2"]),
            (WriteKind::Register, "ru", &["", "1"], &["0"]),
            (
                WriteKind::Journal,
                "aaa",
                &["012"],
                &["", "2", "02", "0122", "021"],
            ),
            (WriteKind::Journal, "ara", &["02"], &["012", "0", "2", ""]),
            (
                WriteKind::Journal,
                "aau",
                &["01", "012"],
                &["0122", "02", "12"],
            ),
        ] {
            let token = |n: usize| format!("{n};");
            let mut record = Record::new("k".into(), kind);
            record.writes = outcomes
                .chars()
                .enumerate()
                .map(|(n, outcome)| {
                    let outcome = match outcome {
                        'a' => Outcome::Acknowledged,
                        'r' => Outcome::Refused,
                        _ => Outcome::Unknown,
                    };
                    (token(n), outcome)
                })
                .collect();
            let check = |digits: &str| {
                let digits = digits.chars().map(|c| c.to_digit(10).unwrap() as usize);
                let value: String = digits.map(token).collect();
                record.check((!value.is_empty()).then_some(&value))
            };
            for digits in right {
                check(digits).unwrap();
            }
            for digits in wrong {
                check(digits).expect_err(&format!("{kind:?} {outcomes} {digits:?}"));
            }
        }
    }
}
