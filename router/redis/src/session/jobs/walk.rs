//! Commands over a whole keyspace (`KEYS`, `DBSIZE`, `RANDOMKEY`, `FLUSHDB`, `FLUSHALL`). They
//! visit the ranges in key order, page by page. `SCAN` is in [`super::scan`], the last section of
//! `INFO` in [`super::keyspace`]. [`super::flush`] runs many walks at a time.
//!
//! A walk consists of its position (a record key) and the results so far. Each page is requested
//! from the range that holds the position at that moment, and the next page begins where it ended.
//! A split, merge or move during the walk changes which store is asked, never which keys the walk
//! has covered.
//!
//! In a transaction across ranges and in scripts, the pages are steps of the transaction (`txn/redis/apart.rs`).
//!
//! A connection starts no other command during a walk. So `FLUSHALL` removes what the connection
//! wrote before it, and nothing that the connection writes after it.

use super::flush::Flush;
use super::keyspace::KeyspaceFigures;
use super::scan::Scan;
use crate::reply as parse;
use crate::session::commands::info;
use crate::session::start::{Begun, Starting};
use crate::session::unanswered::{Context, Stage};
use crate::session::Session;
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::codec::{encode_command, Protocol};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::paging;
use rangekv_model_redis::internal::Internal;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::number;
use rangekv_model_redis::reply::{self, Reply};
use rangekv_model_redis::table::spec::Spec;
use rangekv_proto::EvaluatorId;
use rangekv_router::dispatch::{Call, CallId};
use rangekv_router::stores::Stores;

/// Most records that one page visits. Bounds how long the page occupies a worker.
const PAGE_RECORDS: u32 = 2_000;
/// As [`PAGE_RECORDS`], for walks through one slot. Most slots are small.
const SLOT_PAGE_RECORDS: u32 = 500;

/// Most bytes of a reply to `KEYS` in a transaction.
const KEYS_BYTES_MAX: usize = 64 << 20;

/// Pages of a walk that are evaluated on this thread before other connections get a turn.
const PAGES_PER_TURN: u32 = 4;

/// A walk in progress.
#[derive(Debug)]
pub(crate) struct Walk {
    db: u8,
    protocol: Protocol,
    /// Where the next page begins: a record key, or the start of a range.
    at: Bytes,
    /// Where the walk ends.
    end: Bytes,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Count {
        keys: i64,
    },
    Keys {
        pattern: Bytes,
        count: usize,
        found: BytesMut,
        bytes_max: usize,
    },
    Flush {
        all: bool,
        /// Whether pages name the walk's end.
        names_end: bool,
    },
    Random {
        origin: Bytes,
        wrapped: bool,
    },
    Scan(Scan),
    Info(KeyspaceFigures),
    /// Lists or counts the keys of one slot.
    Slot {
        slot: u16,
        wanted: usize,
        /// Whether the keys are only counted.
        counts: bool,
        count: usize,
        found: Vec<Bytes>,
    },
}

/// What follows a page.
pub(crate) enum AfterPage {
    /// Another page.
    Again,
    /// The command's reply.
    Reply(Bytes),
}

impl Walk {
    /// Begins the command, or returns the error reply if its arguments are wrong.
    ///
    /// `seed` decides where `RANDOMKEY` looks. A reply of `KEYS` above `bytes_max` is refused.
    pub(crate) fn new(
        spec: &Spec,
        args: &[Bytes],
        db: u8,
        protocol: Protocol,
        seed: u64,
        bytes_max: usize,
    ) -> Result<Self, Bytes> {
        let mut at = keys::slot_start(0);
        let kind = match spec.name {
            "dbsize" => Kind::Count { keys: 0 },
            "keys" => Kind::Keys {
                pattern: paging::pattern(&args[1]),
                count: 0,
                found: BytesMut::new(),
                bytes_max,
            },
            "flushdb" | "flushall" => {
                let is = |name: &[u8]| args.get(1).is_some_and(|a| a.eq_ignore_ascii_case(name));
                if args.len() > 2 || (args.len() == 2 && !is(b"sync") && !is(b"async")) {
                    return Err(CommandError::Syntax.to_reply());
                }
                Kind::Flush {
                    all: spec.name == "flushall",
                    names_end: false,
                }
            }
            "randomkey" => {
                at = keys::slot_start((seed % u64::from(keys::SLOTS)) as u16);
                Kind::Random {
                    origin: at.clone(),
                    wrapped: false,
                }
            }
            "scan" => {
                let scan = Scan::new(args)?;
                at = scan.start();
                Kind::Scan(scan)
            }
            other => {
                return Err(reply::error(&format!(
                    "ERR '{other}' does not walk a keyspace"
                )))
            }
        };
        Ok(Walk {
            db,
            protocol,
            at,
            end: keys::slot_start(keys::SLOTS),
            kind,
        })
    }

    /// As [`new`](Self::new), for a part of a transaction across ranges.
    pub fn in_transaction(
        spec: &Spec,
        args: &[Bytes],
        db: u8,
        protocol: Protocol,
        seed: u64,
    ) -> Result<Self, Bytes> {
        Self::new(spec, args, db, protocol, seed, KEYS_BYTES_MAX)
    }

    /// An `INFO` command whose other sections are `before`; see [`KeyspaceFigures::new`].
    pub fn info(insists: bool, before: String, protocol: Protocol) -> Self {
        Walk {
            db: 0,
            protocol,
            at: keys::slot_start(0),
            end: keys::slot_start(keys::SLOTS),
            kind: Kind::Info(KeyspaceFigures::new(insists, before)),
        }
    }

    /// `CLUSTER COUNTKEYSINSLOT slot`, or `CLUSTER GETKEYSINSLOT slot wanted`.
    pub fn slot(slot: u16, wanted: Option<usize>, db: u8, protocol: Protocol) -> Self {
        let kind = Kind::Slot {
            slot,
            wanted: wanted.unwrap_or(usize::MAX),
            counts: wanted.is_none(),
            count: 0,
            found: Vec::new(),
        };
        Walk {
            db,
            protocol,
            at: keys::database_start(slot, db),
            end: keys::database_start(slot, db + 1),
            kind,
        }
    }

    /// The command's name.
    pub fn name(&self) -> &'static str {
        match &self.kind {
            Kind::Count { .. } => "DBSIZE",
            Kind::Keys { .. } => "KEYS",
            Kind::Flush { all: false, .. } => "FLUSHDB",
            Kind::Flush { all: true, .. } => "FLUSHALL",
            Kind::Random { .. } => "RANDOMKEY",
            Kind::Scan(_) => "SCAN",
            Kind::Info(_) => "INFO",
            Kind::Slot { .. } => "CLUSTER",
        }
    }

    /// Where the next page begins. The range that holds this key is asked for the page.
    pub fn at(&self) -> &Bytes {
        &self.at
    }

    /// Lets a walk that removes keys end at `key`, and returns a walk through the rest. `None` if there is no rest.
    /// `key` lies behind the walk's position, or is empty.
    pub(crate) fn split_off(&mut self, key: &Bytes) -> Option<Walk> {
        let Kind::Flush { all, names_end } = &mut self.kind else {
            return None;
        };
        if key.is_empty() || *key >= self.end {
            return None;
        }
        let kind = Kind::Flush {
            all: *all,
            names_end: std::mem::replace(names_end, true),
        };
        Some(Walk {
            at: key.clone(),
            end: std::mem::replace(&mut self.end, key.clone()),
            kind,
            ..*self
        })
    }

    /// The next page's command, in the model's encoding.
    pub fn page(&self) -> Bytes {
        let word = Bytes::from_static;
        let number = |n: u32| Bytes::from(n.to_string());
        let start = self.at.clone();
        let args = match &self.kind {
            Kind::Count { .. } => vec![Internal::Count.arg(), start, number(PAGE_RECORDS)],
            Kind::Info(_) => vec![
                Internal::Figures.arg(),
                start,
                number(PAGE_RECORDS),
                word(b"HASHES"),
            ],
            Kind::Keys { pattern, .. } => vec![
                Internal::Keys.arg(),
                start,
                number(PAGE_RECORDS),
                pattern.clone(),
                Bytes::new(),
            ],
            Kind::Flush { all, names_end } => {
                let mut args = vec![Internal::Flush.arg(), start, number(PAGE_RECORDS)];
                if *all || *names_end {
                    args.push(word(if *all { b"ALL" } else { b"ONE" }));
                }
                args.extend(names_end.then(|| self.end.clone()));
                args
            }
            Kind::Slot { wanted, .. } => vec![
                Internal::Keys.arg(),
                start,
                // Records behind the slot are read in vain.
                number(
                    SLOT_PAGE_RECORDS
                        .min(u32::try_from(*wanted).unwrap_or(u32::MAX))
                        .max(1),
                ),
                Bytes::new(),
                Bytes::new(),
            ],
            // An empty start lets the range choose by its own seed.
            Kind::Random { .. } => vec![Internal::Random.arg(), Bytes::new()],
            Kind::Scan(scan) => vec![
                Internal::Keys.arg(),
                start,
                number(scan.page_records()),
                scan.pattern(),
                scan.kind(),
            ],
        };
        encode_command(Protocol::Resp2, self.db, &args)
    }

    /// The most that a page may take, in milliseconds, if that is less than a command may take.
    pub fn patience_ms(&self) -> Option<u64> {
        match &self.kind {
            Kind::Info(figures) => figures.patience_ms(),
            _ => None,
        }
    }

    /// The reply when a page failed with `error`.
    pub fn fail(&self, error: Bytes) -> Bytes {
        match &self.kind {
            Kind::Info(figures) => figures.without(self.protocol).unwrap_or(error),
            _ => error,
        }
    }

    /// Takes in a page from a range that ends at `range_end`.
    pub fn on_page(&mut self, page: &Bytes, range_end: &Bytes) -> AfterPage {
        if parse::is_error(page) {
            return AfterPage::Reply(self.fail(page.clone()));
        }
        self.take(page, range_end).unwrap_or_else(|| {
            AfterPage::Reply(reply::error(
                "ERR a range answered with a page that can't be read",
            ))
        })
    }

    /// Returns `None` if the page does not have the requested shape.
    fn take(&mut self, page: &Bytes, range_end: &Bytes) -> Option<AfterPage> {
        if matches!(self.kind, Kind::Random { .. }) {
            return self.take_random(page, range_end);
        }
        let parts = parse::array(page)?;
        let [next, found] = &parts[..] else {
            return None;
        };
        let mut next = next_start(&parse::bulk(next)??, range_end, &self.end);
        match &mut self.kind {
            Kind::Count { keys } => *keys += parse::int(found)?,
            Kind::Flush { .. } => _ = parse::int(found)?,
            Kind::Keys {
                count,
                found: bytes,
                bytes_max,
                ..
            } => {
                let elements = parse::array(found)?;
                *count += elements.len();
                for element in elements {
                    bytes.extend_from_slice(&element);
                }
                if bytes.len() > *bytes_max {
                    let text = format!("ERR the reply to KEYS exceeds {bytes_max} bytes; use SCAN");
                    return Some(AfterPage::Reply(reply::error(&text)));
                }
            }
            Kind::Scan(scan) => {
                let mut user_keys = Vec::new();
                for element in parse::array(found)? {
                    user_keys.push(parse::bulk(&element)??);
                }
                let Some(at) = scan.on_page(user_keys, next) else {
                    return Some(AfterPage::Reply(scan.reply()));
                };
                self.at = at;
                return Some(AfterPage::Again);
            }
            Kind::Info(figures) => {
                let numbers = parse::array(found)?;
                let numbers: Option<Vec<i64>> = numbers.iter().map(|n| parse::int(n)).collect();
                figures.add(&numbers?)?;
                if figures.is_enough() {
                    let at = next.as_ref().map(|next| keys::slot_at(next));
                    return Some(AfterPage::Reply(figures.reply(at, self.protocol)));
                }
            }
            Kind::Slot {
                slot,
                wanted,
                counts,
                count,
                found: taken,
            } => {
                for element in parse::array(found)? {
                    let user_key = parse::bulk(&element)??;
                    if keys::slot(&user_key) != *slot {
                        next = None;
                        break;
                    }
                    *count += 1;
                    if !*counts && taken.len() < *wanted {
                        taken.push(user_key);
                    }
                }
                if *count >= *wanted {
                    next = None;
                }
            }
            Kind::Random { .. } => return None,
        }
        if let Some(next) = next {
            self.at = next;
            return Some(AfterPage::Again);
        }
        self.reply().map(AfterPage::Reply)
    }

    /// Takes in what a range answered to `RANDOMKEY`: a key, or that it has none.
    fn take_random(&mut self, page: &Bytes, range_end: &Bytes) -> Option<AfterPage> {
        let Kind::Random { origin, wrapped } = &mut self.kind else {
            return None;
        };
        if parse::bulk(page)?.is_some() {
            return Some(AfterPage::Reply(page.clone()));
        }
        let next = next_start(&Bytes::new(), range_end, &self.end);
        if *wrapped && next.as_ref().is_none_or(|next| *next > *origin) {
            return Some(AfterPage::Reply(reply::nil(self.protocol)));
        }
        *wrapped |= next.is_none();
        self.at = next.unwrap_or_else(|| keys::slot_start(0));
        Some(AfterPage::Again)
    }

    /// The reply at the end of the walk; `None` if the last page gives it.
    fn reply(&self) -> Option<Bytes> {
        Some(match &self.kind {
            Kind::Count { keys } => reply::int(*keys),
            Kind::Keys { count, found, .. } => {
                let mut whole = BytesMut::with_capacity(found.len() + 16);
                whole.extend_from_slice(format!("*{count}\r\n").as_bytes());
                whole.extend_from_slice(found);
                whole.freeze()
            }
            Kind::Flush { .. } => reply::ok(),
            Kind::Info(figures) => figures.reply(None, self.protocol),
            Kind::Slot {
                counts: true,
                count,
                ..
            } => reply::int(*count as i64),
            Kind::Slot { found, .. } => {
                let mut reply = Reply::new(self.protocol);
                reply.array(found.len());
                for key in found {
                    reply.bulk(key);
                }
                reply.finish()
            }
            Kind::Random { .. } | Kind::Scan(_) => return None,
        })
    }
}

impl Session {
    /// Starts a command of `Scope::Keyspace`, or `INFO`.
    pub(crate) fn begin_for_keyspace(&mut self, command: &Starting, args: &[Bytes]) -> Begun {
        if !self.calls.is_idle() {
            return Begun::Blocked;
        }
        let Context { db, protocol, .. } = command.context;
        let walk = if command.spec.name == "info" {
            let insists = info::names(args, info::KEYSPACE);
            Ok(Walk::info(insists, self.info_text(args), protocol))
        } else {
            self.seed ^= self.seed << 13;
            self.seed ^= self.seed >> 7;
            self.seed ^= self.seed << 17;
            let bytes_max = self.door.config.keys_reply_bytes_max;
            Walk::new(command.spec, args, db, protocol, self.seed, bytes_max)
        };
        match walk {
            Ok(walk) => self.begin_walk(command.number, walk),
            Err(error) => Begun::Reply(error),
        }
    }

    /// Starts a walk; no other is under way.
    pub(crate) fn begin_walk(&mut self, number: u64, walk: Walk) -> Begun {
        self.walking = Some(number);
        self.page_due = true;
        if matches!(walk.kind, Kind::Flush { .. }) {
            return Begun::Flush(Box::new(Flush::new(walk)));
        }
        Begun::Walk(Box::new(walk))
    }

    /// Requests pages of the walk until a request is unanswered, the walk is over, or other
    /// connections are due.
    pub(crate) fn walk(&mut self, now_ms: u64, stores: &dyn Stores) {
        self.flush(now_ms, stores);
        for _ in 0..PAGES_PER_TURN {
            let Some(number) = self.walking.filter(|_| self.page_due) else {
                return;
            };
            let Some(index) = number.checked_sub(self.first) else {
                return;
            };
            let Some(entry) = self.queue.get_mut(index as usize) else {
                return;
            };
            let Stage::Walk(walk) = &mut entry.stage else {
                return;
            };
            self.page_due = false;
            let most_ms = self.door.config.deadline_ms;
            let deadline_ms = now_ms + walk.patience_ms().unwrap_or(most_ms).min(most_ms);
            let id = CallId {
                command: number,
                part: 0,
            };
            let (key, page) = (walk.at().clone(), walk.page());
            let mut call = Call::new(id, key, EvaluatorId::REDIS, true, page, deadline_ms);
            call.patient = true;
            self.calls.refresh();
            let route = self.calls.lookup(&call.key);
            match self.calls.start_for_outcome(call, route, now_ms, stores) {
                Some(outcome) => self.settle(outcome),
                None => return,
            }
        }
    }
}

/// Where a walk goes on after a page: within the range, at the range's end, or not at all.
fn next_start(next: &Bytes, range_end: &Bytes, end: &Bytes) -> Option<Bytes> {
    let at = if next.is_empty() { range_end } else { next };
    (!at.is_empty() && at < end).then(|| at.clone())
}

/// A number among a command's arguments, as Redis reads it.
pub(crate) fn integer(arg: &[u8]) -> Result<i64, Bytes> {
    number::parse_int(arg).ok_or_else(|| CommandError::NotInteger.to_reply())
}
