//! A client with a Redis connection. It pipelines all kinds of commands that the frontend knows, and records
//! their replies.
//!
//! - Bytes arrive in arbitrary pieces. Replies come in the order of the commands.
//! - Each command is answered within its deadline, possibly with an error. Only commands behind a keyspace scan over all
//!   ranges may take longer, commands to a paused store, and those on which a store says that it is at work. Commands behind a `WATCH` are processed after its
//!   reply, and their time starts then.
//! - A session does not spin: a timer that is due does not stay due.
//! - `MGET`, `DEL` and `EXISTS` of several keys count as one operation on each key, because they promise
//!   nothing more across ranges. The two keys of a pair lie in one range and count as one object.
//! - In one seed of three, even short values travel like large ones: ahead of their command, and in chunks.
//! - When a connection ends, the outcome of its unanswered commands is unknown. The client then connects again.

use crate::cluster::{Cluster, Event, trace};
use crate::history::{Op, OpId, Outcome, Reply};
use crate::workloads::cross_range::Asked;
use crate::workloads::keyspace_scans::{KeyspaceScan, KeyspaceScans};
use crate::workloads::transactions::{Swap, Transaction};
use crate::workloads::workload::KeyKind;
use crate::workloads::{groups, queues};
use crate::world::random::exponential;
use crate::world::schedule::{MS, SEC, Time};
use bytes::{Bytes, BytesMut};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rangekv_model_redis::blocking;
use rangekv_model_redis::table::spec::{self, CommandFlags};
use rangekv_router_redis::reply;
use rangekv_router_redis::resp::Parser;
use rangekv_router_redis::session::Session;
use std::collections::VecDeque;

/// A command that waits for its reply.
#[derive(Debug)]
struct Owed {
    what: Expected,
    sent_at: Time,
    /// Time after which the reply is late.
    late_at: Time,
    /// The frontend processes later commands only after this reply.
    holds_back: bool,
    /// It may take any time, as long as it makes progress.
    is_long: bool,
    /// It may wait for an element or entry.
    waits: bool,
}

/// How to interpret a reply.
#[derive(Debug)]
pub enum Expected {
    /// The reply to one operation.
    One(OpId),
    /// This text, or an error.
    Word(&'static str),
    /// The value of a watched key.
    Seen(OpId),
    /// The reply to an `EXEC`.
    Transaction(Transaction),
    /// `MGET`: an element per key.
    Each(Vec<OpId>),
    /// `DEL` and `EXISTS`: the number of keys that existed.
    Sum(Vec<OpId>),
    /// `FLUSHALL` and `FLUSHDB`: the deletion of each key.
    Flush(Vec<OpId>),
    /// The write of a permanent key.
    Keep(usize),
    /// `SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY`.
    KeyspaceScan(KeyspaceScan),
    /// A command over keys in several ranges.
    CrossRange(Asked),
    /// A command over queues.
    Queues(queues::Asked),
    /// A command over a stream.
    Groups(groups::Asked),
    /// Any reply. It is kept for the test that has sent the command.
    Scripted,
}

/// A simulated client that pipelines commands over a Redis connection, and records the replies.
pub struct Connection {
    /// The client's number in the history.
    pub number: u32,
    /// The store to which the client is connected, if there is a session.
    pub node: usize,
    /// Number of ended sessions.
    pub generation: u64,
    /// The store's end of the connection.
    pub session: Option<Session>,
    /// When the session's timer goes off.
    pub timer_at: Option<Time>,
    /// How many turns in a row have ended with that timer due.
    pub busy_turns: u32,
    /// Number of the valid wake-up. Earlier ones are ignored.
    pub wake: u64,
    /// The store's parser, created with the first byte.
    parser: Option<Parser>,
    /// Bytes that the store has received but not processed.
    received: BytesMut,
    /// Bytes that the client has sent but the store has not received.
    sent: BytesMut,
    /// An incomplete reply.
    heard: BytesMut,
    owed: VecDeque<Owed>,
    /// See [`Expected::Scripted`].
    pub(crate) replies: Vec<Bytes>,
    depth: usize,
    keyspace_scans: KeyspaceScans,
    /// Removals of all keys whose outcome is unknown.
    lost_flushes: usize,
    /// When the frontend has last read a removal of all keys.
    pub(crate) flush_read_at: Time,
    /// A compare-and-set in progress.
    pub(crate) swap: Option<Swap>,
    /// The random stream for choosing commands.
    pub(crate) rng: SmallRng,
}

impl Connection {
    /// Creates a client that is not connected yet.
    pub fn new(number: u32, mut rng: SmallRng) -> Connection {
        Connection {
            number,
            node: 0,
            generation: 0,
            session: None,
            timer_at: None,
            busy_turns: 0,
            wake: 0,
            parser: None,
            received: BytesMut::new(),
            sent: BytesMut::new(),
            heard: BytesMut::new(),
            owed: VecDeque::new(),
            replies: Vec::new(),
            depth: rng.random_range(1..=6),
            keyspace_scans: KeyspaceScans::default(),
            lost_flushes: 0,
            flush_read_at: 0,
            swap: None,
            rng,
        }
    }

    /// Whether a command waits for its reply.
    pub fn is_waiting(&self) -> bool {
        !self.owed.is_empty()
    }

    /// Whether its session would take in bytes that it had no room for.
    pub fn has_more_to_take(&self) -> bool {
        !self.received.is_empty() && self.session.as_ref().is_some_and(|it| it.accepts_more())
    }

    /// Whether the last command waits for an element or entry. No other one is sent behind it.
    fn is_blocked(&self) -> bool {
        self.owed.back().is_some_and(|owed| owed.waits)
    }

    /// Sets the maximum number of commands sent at once.
    pub fn pipeline(&mut self, depth: usize) {
        self.depth = depth;
    }

    /// Whether a command sent before `time` still waits for its reply.
    pub fn is_waiting_since(&self, time: Time) -> bool {
        self.owed.front().is_some_and(|owed| owed.sent_at < time)
    }

    /// Describes the waiting commands.
    pub fn show(&self) -> String {
        format!(
            "connection {} to n{} waits: {:?}",
            self.number, self.node, self.owed
        )
    }

    /// Extends the deadlines, because the store is paused until `until`.
    pub fn is_held_up(&mut self, until: Time) {
        for owed in &mut self.owed {
            owed.late_at = owed.late_at.max(until.saturating_add(8 * SEC));
        }
    }

    fn send(&mut self, args: &[Bytes]) {
        self.sent
            .extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
        for arg in args {
            self.sent
                .extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            self.sent.extend_from_slice(arg);
            self.sent.extend_from_slice(b"\r\n");
        }
    }

    /// Ends the session, and forgets unanswered commands.
    fn hang_up(&mut self) {
        self.session = None;
        self.generation += 1;
        self.timer_at = None;
        self.parser = None;
        self.received.clear();
        self.sent.clear();
        self.heard.clear();
        self.swap = None;
        for owed in std::mem::take(&mut self.owed) {
            match owed.what {
                Expected::KeyspaceScan(_) => self.keyspace_scans.lost(),
                Expected::Flush(_) => self.lost_flushes += 1,
                _ => {}
            }
        }
    }
}

/// For how long a command may wait for an element or entry.
fn waits_for(args: &[Bytes]) -> Time {
    let spec = spec::lookup(&args[0]);
    let may_wait = spec.is_some_and(|spec| spec.flags.contains(CommandFlags::BLOCKING));
    let ms = may_wait.then(|| blocking::timeout_ms(args).unwrap_or(0));
    ms.unwrap_or(0) * MS
}

/// The outcome that an error reply stands for; `None` for a normal reply.
pub(crate) fn ended_by(reply: &[u8]) -> Option<Outcome> {
    let begins = |word: &[u8]| reply.starts_with(word);
    if begins(b"-CLUSTERDOWN ") || begins(b"-TRYAGAIN ") {
        Some(Outcome::NotExecuted)
    } else if begins(b"-UNKNOWN ") {
        Some(Outcome::Unknown)
    } else {
        None
    }
}

impl Cluster {
    /// Sends commands, after connecting if necessary.
    pub(crate) fn connection(&mut self, c: usize) -> Result<(), String> {
        if self.connections[c].session.is_none() {
            if self.clients_stopped || !self.connect(c) {
                if !self.clients_stopped {
                    let again = self.schedule.now() + 100 * MS;
                    self.wake_connection(c, again);
                }
                return Ok(());
            }
        } else if !self.healed && self.connections[c].rng.random_bool(0.003) {
            trace!(self, "connection {c} hangs up");
            self.connections[c].hang_up();
        } else if !self.clients_stopped {
            let depth = self.connections[c].depth;
            let count = self.connections[c].rng.random_range(1..=depth);
            for _ in 0..count {
                let connection = &self.connections[c];
                if connection.owed.len() < 2 * depth && !connection.is_blocked() {
                    self.command(c);
                }
            }
        }
        self.receive(c)?;
        let connection = &self.connections[c];
        let unread = connection.session.is_some()
            && !(connection.sent.is_empty() && connection.received.is_empty());
        if !self.clients_stopped || unread {
            let count = self.connections[c].depth as u64;
            let mean = if unread {
                MS
            } else if self.keeps_pace {
                self.workload.think_mean * count
            } else {
                // The history is checked. Slow down: long histories of one key are expensive to check and show
                // little.
                self.workload.think_mean * count * (1 + self.position / 8_000)
            };
            let pause = exponential(&mut self.rng, mean);
            let next = self.schedule.now() + pause;
            self.wake_connection(c, next);
        }
        Ok(())
    }

    pub(crate) fn wake_connection(&mut self, c: usize, time: Time) {
        self.connections[c].wake += 1;
        let wake = self.connections[c].wake;
        self.schedule.at(
            time,
            Event::Connection {
                connection: c,
                wake,
            },
        );
    }

    /// Opens a session to a random store, if it runs.
    fn connect(&mut self, c: usize) -> bool {
        let node = self.rng.random_range(0..self.nodes.len());
        self.connect_to(c, node)
    }

    pub(crate) fn connect_to(&mut self, c: usize, node: usize) -> bool {
        let now = self.schedule.now();
        let clock = self.nodes[node].now(now);
        let seed = self.rng.random();
        let Some(process) = self.nodes[node].process.as_ref() else {
            return false;
        };
        if process.paused_until > now {
            return false;
        }
        let session = process
            .frontends
            .open(clock, (c, self.connections[c].generation), seed);
        trace!(self, "connection {c} is made to n{node}");
        let connection = &mut self.connections[c];
        connection.session = Some(session);
        connection.node = node;
        true
    }

    /// Ends the connections to a store whose process has ended.
    pub(crate) fn end_connections(&mut self, node: usize) {
        for c in 0..self.connections.len() {
            if self.connections[c].session.is_some() && self.connections[c].node == node {
                self.connections[c].hang_up();
                let again = self.schedule.now() + self.rng.random_range(MS..200 * MS);
                self.wake_connection(c, again);
            }
        }
    }

    /// Chooses a command, records it and sends it.
    fn command(&mut self, c: usize) {
        let connection = &mut self.connections[c];
        // Not within a compare-and-set: an `EXEC` would end its `WATCH`.
        let may_cross_ranges = self.workload.cross_range.is_some() && connection.swap.is_none();
        if may_cross_ranges && connection.rng.random_bool(0.9) {
            self.send_cross_range(c);
            return;
        }
        let has_queues = self.workload.queues.is_some() && connection.swap.is_none();
        if has_queues && connection.rng.random_bool(0.9) {
            if connection.rng.random_bool(0.6) {
                self.send_to_queues(c);
            } else {
                self.send_to_group(c);
            }
            return;
        }
        if self.transacts && self.transact(c) {
            return;
        }
        let connection = &mut self.connections[c];
        let behind_scan = connection
            .owed
            .iter()
            .any(|o| matches!(o.what, Expected::KeyspaceScan(_)));
        let may_scan = !behind_scan && !self.workload.keeps.is_empty();
        match connection.rng.random_range(0..100) {
            0..=2 if may_scan => self.begin_scan(c),
            3..=8 if self.kept < self.workload.keeps.len() => {
                let keep = self.kept;
                self.kept += 1;
                let name = self.workload.keeps[keep].0.clone();
                self.scan_names.insert(name.clone());
                let args = ["SET".into(), name, Bytes::from_static(b"kept")];
                self.owe(c, Expected::Keep(keep), &args);
            }
            9..=16 => {
                let number = connection.rng.random_range(2..5);
                let keys = self.some_keys(c, number, |kind| kind != KeyKind::Pair);
                self.many(c, "MGET", &keys, Op::Get);
            }
            n @ 17..=22 => {
                // Only on keys whose checker can handle replies that say no more than whether there is a value.
                let keys = self.some_keys(c, 3, |kind| {
                    matches!(kind, KeyKind::Cas | KeyKind::Expiring)
                });
                match n {
                    17..=19 => self.many(c, "EXISTS", &keys, Op::Exists),
                    _ => self.many(c, "DEL", &keys, Op::Del),
                }
            }
            23 if self.workload.flushes > 0 => self.remove_all(c),
            _ => {
                let number = connection.number;
                let (key, op) = self.workload.next(&mut connection.rng, number);
                self.replace_spent(key);
                let key = &self.workload.keys[key];
                let name = key.name.clone();
                let args = op.arguments(&name);
                let id = self.note_begin(c, &name, op);
                self.owe(c, Expected::One(id), &args);
            }
        }
    }

    fn some_keys(&mut self, c: usize, most: usize, of: impl Fn(KeyKind) -> bool) -> Vec<Bytes> {
        let keys = self.workload.current().filter(|k| of(k.kind));
        let names = keys.map(|k| k.name.clone());
        names.sample(&mut self.connections[c].rng, most)
    }

    /// Sends one command for several keys.
    fn many(&mut self, c: usize, name: &'static str, keys: &[Bytes], op: Op) {
        if keys.is_empty() {
            return;
        }
        let ids = keys
            .iter()
            .map(|key| self.note_begin(c, key, op.clone()))
            .collect();
        let mut args = vec![Bytes::from_static(name.as_bytes())];
        args.extend_from_slice(keys);
        let what = match op {
            Op::Get => Expected::Each(ids),
            _ => Expected::Sum(ids),
        };
        self.owe(c, what, &args);
    }

    /// Removes all keys, those that are no longer in use included. Each range is emptied at a moment of its own.
    pub(crate) fn remove_all(&mut self, c: usize) {
        self.workload.flushes -= 1;
        let names: Vec<Bytes> = self
            .workload
            .keys
            .iter()
            .flat_map(|key| key.names())
            .collect();
        let ids = names
            .iter()
            .map(|name| self.note_begin(c, name, Op::Del))
            .collect();
        let name = ["FLUSHALL", "FLUSHDB"][self.workload.flushes % 2];
        self.owe(
            c,
            Expected::Flush(ids),
            &[Bytes::from_static(name.as_bytes())],
        );
    }

    /// Removals of all keys that are under way will also find these new keys. Those of unknown outcome may.
    pub(crate) fn removed_meanwhile(&mut self, names: &[Bytes]) {
        for c in 0..self.connections.len() {
            for name in names {
                for _ in 0..self.connections[c].lost_flushes {
                    self.note_begin(c, name, Op::Del);
                }
                for at in 0..self.connections[c].owed.len() {
                    let is_flush = |owed: &Owed| matches!(owed.what, Expected::Flush(_));
                    if !is_flush(&self.connections[c].owed[at]) {
                        continue;
                    }
                    let id = self.note_begin(c, name, Op::Del);
                    if let Expected::Flush(ids) = &mut self.connections[c].owed[at].what {
                        ids.push(id);
                    }
                }
            }
        }
    }

    fn begin_scan(&mut self, c: usize) {
        let position = self.position;
        let connection = &mut self.connections[c];
        let (keyspace_scan, args) = connection
            .keyspace_scans
            .next(&mut connection.rng, position);
        self.owe(c, Expected::KeyspaceScan(keyspace_scan), &args);
    }

    pub(crate) fn note_begin(&mut self, c: usize, name: &Bytes, op: Op) -> OpId {
        self.position += 1;
        let (number, at, now) = (
            self.connections[c].number,
            self.position,
            self.schedule.now(),
        );
        self.history.begin(number, name, op, at, now)
    }

    pub(crate) fn owe(&mut self, c: usize, what: Expected, args: &[Bytes]) {
        trace!(
            self,
            "connection {c} sends {}",
            args.join(&b' ').escape_ascii()
        );
        // A transaction whose ranges have answered a step is at work, and waits longer for its next one.
        let has_steps = matches!(what, Expected::CrossRange(_));
        let deadline = self.answer_time_max() + Time::from(has_steps) * self.at_work_time();
        // Nothing overtakes a transaction over several ranges.
        let cross_range = ["EXEC", "MGET", "MSET", "DEL", "EXISTS", "RENAME"];
        let is_cross_range = cross_range.iter().any(|name| args[0] == name.as_bytes());
        let is_script = args[0].starts_with(b"EVAL");
        let time_budget = waits_for(args);
        let waits = time_budget > 0;
        let holds_back = self.frontend_config.orders_pipelines
            || args[0][..] == *b"WATCH"
            || self.takes_chunks()
            || is_cross_range
            || is_script
            || waits;
        let connection = &mut self.connections[c];
        // Each step of a transaction puts its deadline off. A keyspace scan has many, and so may a script.
        let is_long = matches!(
            what,
            Expected::KeyspaceScan(_)
                | Expected::Flush(_)
                | Expected::CrossRange(Asked::Found | Asked::Lists { counts: true, .. })
        ) || is_script;
        // After its last wait, a command has as much time again.
        let deadline = if waits {
            2 * deadline + time_budget * 5 / 4
        } else {
            deadline
        };
        // A paused store reads the command when it continues.
        let process = self.nodes[connection.node].process.as_ref();
        let goes_on = process.map_or(0, |p| p.paused_until);
        let late_at = if is_long || connection.owed.iter().any(|o| o.is_long) {
            Time::MAX
        } else {
            self.schedule.now().max(goes_on) + deadline
        };
        let sent_at = self.schedule.now();
        connection.owed.push_back(Owed {
            what,
            sent_at,
            late_at,
            holds_back,
            is_long,
            waits,
        });
        connection.send(args);
    }

    /// Extends the deadlines of connection `c`, because a store has said that it is working on one of its commands, or has a full queue.
    pub(crate) fn give_more_time(&mut self, c: usize) {
        let late_at = self.schedule.now() + self.at_work_time() + self.answer_time_max();
        for owed in &mut self.connections[c].owed {
            owed.late_at = owed.late_at.max(late_at);
        }
    }

    /// How long a sign of progress puts a deadline off, by a clock that may be slow.
    fn at_work_time(&self) -> Time {
        self.frontend_config.policy.at_work_ms * MS * 5 / 4
    }

    /// Time limit for the reply to a command that the store has received.
    fn answer_time_max(&self) -> Time {
        // A value in chunks has this time for each chunk, and there may be several attempts.
        let times = if self.takes_chunks() { 20 } else { 1 };
        // The store's clock may be slow, by less than a quarter.
        // A transaction over several ranges has more time, to find out its outcome.
        times * self.frontend_config.deadline_ms * MS * 5 / 4 + 4 * SEC
    }

    /// Whether short values travel like large ones.
    fn takes_chunks(&self) -> bool {
        self.frontend_config.limits.large_bytes_min < 100
    }

    /// The store receives all sent bytes in one piece.
    pub(crate) fn receive_at_once(&mut self, c: usize) -> Result<(), String> {
        let connection = &mut self.connections[c];
        connection.received.unsplit(connection.sent.split());
        self.receive(c)
    }

    /// The store receives all or part of the sent bytes, and executes the complete commands.
    fn receive(&mut self, c: usize) -> Result<(), String> {
        let now = self.schedule.now();
        let connection = &mut self.connections[c];
        if connection.session.is_none() {
            return Ok(());
        }
        let all = connection.sent.len();
        let count = if connection.rng.random_bool(0.1) {
            connection.rng.random_range(0..=all)
        } else {
            all
        };
        let part = connection.sent.split_to(count);
        connection.received.extend_from_slice(&part);
        let process = self.nodes[connection.node].process.as_ref();
        if process.is_none_or(|p| p.paused_until > now) {
            return Ok(());
        }
        let mut received = std::mem::take(&mut connection.received);
        let limits = self.frontend_config.limits;
        let mut parser = connection
            .parser
            .take()
            .unwrap_or_else(|| Parser::new(limits));
        let flushes = |bytes: &[u8]| bytes.windows(5).filter(|it| it == b"FLUSH").count();
        let unread = flushes(&received);
        let driven = self.drive(c, |session, now_ms, stores| {
            let mut args = Vec::new();
            session.take_in(&mut parser, &mut received, &mut args, now_ms, stores);
        });
        if flushes(&received) < unread {
            self.connections[c].flush_read_at = now;
        }
        let connection = &mut self.connections[c];
        (connection.received, connection.parser) = (received, Some(parser));
        driven
    }

    /// Replies arrive at the client.
    pub(crate) fn hear(&mut self, c: usize, replies: &Bytes) -> Result<(), String> {
        if replies.is_empty() {
            return Ok(());
        }
        self.connections[c].heard.extend_from_slice(replies);
        let heard = self.connections[c].heard.split().freeze();
        let Some((complete, count)) = reply::sequence(&heard) else {
            return Err(format!("not a reply: {}", heard.escape_ascii()));
        };
        self.connections[c].heard.extend_from_slice(&heard[count..]);
        for reply in complete {
            let mut hash = crate::world::random::Fnv::default();
            hash.write(&reply);
            self.note(10, c, hash.value());
            self.settle(c, &reply)?;
        }
        Ok(())
    }

    /// Takes off the connection's list the command that `reply` answers, unless this is late or malformed.
    fn take_owed(&mut self, c: usize, reply: &Bytes) -> Result<Owed, String> {
        let now = self.schedule.now();
        let Some(owed) = self.connections[c].owed.pop_front() else {
            return Err(format!(
                "connection {c} hears a reply that nothing is owed for: {}",
                reply.escape_ascii()
            ));
        };
        trace!(self, "connection {c} gets {}", reply.escape_ascii());
        self.note_reply(self.connections[c].node, reply);
        if now > owed.late_at {
            return Err(format!(
                "connection {c} is answered {:.3} s after the deadline: {owed:?}",
                (now - owed.late_at) as f64 / 1e9
            ));
        }
        // Even in an unordered pipeline, a command that holds others back may itself wait for those before it.
        let late_at = now + self.answer_time_max();
        let later = self.connections[c].owed.iter_mut();
        for behind in later.skip_while(|it| !owed.holds_back && !it.holds_back) {
            behind.late_at = behind.late_at.max(late_at);
        }
        if let Some(waits) = &mut self.waits {
            // A store whose disk hangs loses what it had taken, as one that crashes.
            let is_overtaken = reply.ends_with(b"of this connection went through\r\n")
                && self.nodes.iter().any(|it| it.disk_hangs_until > now);
            if reply.starts_with(b"-") && !is_overtaken {
                return Err(format!(
                    "connection {c}, {owed:?}: {}",
                    reply.escape_ascii()
                ));
            }
            waits.push((now, now - owed.sent_at));
        }
        if reply.starts_with(b"-ERR Protocol error") {
            let error = reply.escape_ascii();
            return Err(format!("a well-formed stream is refused: {error}"));
        }
        Ok(owed)
    }

    fn settle(&mut self, c: usize, reply: &Bytes) -> Result<(), String> {
        let owed = self.take_owed(c, reply)?;
        let now = self.schedule.now();
        self.position += 1;
        let at = self.position;
        let ended = ended_by(reply);
        let parsed = Reply::parse(reply);
        let nonsense = || {
            Err(format!(
                "connection {c}, {owed:?}: not the shape of a reply: {}",
                reply.escape_ascii()
            ))
        };
        let settle = |history: &mut crate::history::History, id: &OpId, reply| {
            history.end(id, Outcome::Replied { at, reply }, now);
        };
        match (&owed.what, ended, parsed) {
            (Expected::KeyspaceScan(keyspace_scan), _, _) => {
                let keyspace_scan = keyspace_scan.clone();
                let names = (&self.scan_names, &self.kept_at);
                let connection = &mut self.connections[c];
                let over = connection
                    .keyspace_scans
                    .heard(keyspace_scan, reply, names)?;
                self.counts.keyspace_scans += u64::from(over);
            }
            (Expected::CrossRange(asked), _, _) => {
                let asked = asked.clone();
                self.cross_range_replied(&asked, reply, at)?;
            }
            (Expected::Queues(asked), _, _) => {
                let asked = asked.clone();
                self.queues_replied(&asked, reply, at)?;
            }
            (Expected::Groups(asked), _, _) => self.group_replied(asked, reply, at)?,
            (Expected::Scripted, _, _) => self.connections[c].replies.push(reply.clone()),
            (Expected::Word(word), _, _) => {
                if !reply.starts_with(word.as_bytes()) && !reply.starts_with(b"-") {
                    return nonsense();
                }
            }
            (Expected::Seen(id), ended, parsed) => {
                let id = id.clone();
                self.watched_is(c, &id, ended, parsed, at)?;
            }
            (Expected::Transaction(transaction), ended, _) => {
                let transaction = transaction.clone();
                self.executed(&transaction, ended, reply, at)?;
            }
            (Expected::Keep(_), Some(_), _) => {}
            (Expected::Keep(keep), None, Some(Reply::Ok)) => {
                let name = self.workload.keeps[*keep].0.clone();
                self.kept_at.insert(name, at);
            }
            (Expected::One(id), Some(Outcome::NotExecuted), _) => {
                self.history.end(id, Outcome::NotExecuted, now);
            }
            (
                Expected::Each(ids) | Expected::Sum(ids) | Expected::Flush(ids),
                Some(Outcome::NotExecuted),
                _,
            ) => {
                for id in ids {
                    self.history.end(id, Outcome::NotExecuted, now);
                }
            }
            (Expected::Flush(_), Some(_), _) => self.connections[c].lost_flushes += 1,
            (_, Some(_), _) => {}
            (Expected::One(id), None, Some(reply)) => settle(&mut self.history, id, reply),
            (Expected::Flush(ids), None, Some(Reply::Ok)) => {
                self.counts.flushes += 1;
                self.note_flush(c)?;
                let all = ids.iter();
                all.for_each(|id| settle(&mut self.history, id, Reply::Any));
            }
            (Expected::Each(ids), None, Some(Reply::Array(values)))
                if values.len() == ids.len() =>
            {
                for (id, value) in ids.iter().zip(values) {
                    let reply = value.map_or(Reply::Nil, Reply::Bulk);
                    settle(&mut self.history, id, reply);
                }
            }
            (Expected::Sum(ids), None, Some(Reply::Int(n)))
                if (0..=ids.len() as i64).contains(&n) =>
            {
                for id in ids {
                    let reply = match n {
                        0 => Reply::Int(0),
                        n if n == ids.len() as i64 => Reply::Int(1),
                        // The sum says nothing about a single key.
                        _ if self.history.record(id).op.is_read_only() => continue,
                        _ => Reply::Any,
                    };
                    settle(&mut self.history, id, reply);
                }
            }
            _ => return nonsense(),
        }
        Ok(())
    }

    /// After the run: reads each key once, and runs keyspace scans, through each store.
    pub(crate) fn read_through_gateways(&mut self, deadline: Time) -> Result<(), String> {
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.is_none() {
                continue;
            }
            let c = self.connections.len();
            let rng = crate::world::random::stream_of(self.seed, "last reader", node as u64);
            let last = Connection::new(1_000 + node as u32, rng);
            self.connections.push(last);
            if !self.connect_to(c, node) {
                return Err(format!("nobody can connect to n{node}"));
            }
            for key in 0..self.workload.keys.len() {
                let key = &self.workload.keys[key];
                if key.kind == KeyKind::Item {
                    continue;
                }
                let (name, op) = (key.name.clone(), key.read());
                let args = op.arguments(&name);
                let id = self.note_begin(c, &name, op);
                self.owe(c, Expected::One(id), &args);
            }
            // A large string that is garbage-collected meanwhile is read again, unless commands for its key, such as
            // keyspace scans, follow the GET.
            self.receive_all(c, deadline)?;
            self.read_lists(c);
            self.read_queues(c);
            self.read_groups(c);
            let position = self.position;
            for (keyspace_scan, args) in KeyspaceScans::last(position) {
                self.owe(c, Expected::KeyspaceScan(keyspace_scan), &args);
            }
            self.receive_all(c, deadline)?;
        }
        self.last_reads_replied()
    }

    /// Runs the cluster until a connection has the replies to all its commands.
    pub(crate) fn receive_all(&mut self, c: usize, deadline: Time) -> Result<(), String> {
        while self.connections[c].is_waiting() {
            self.receive(c)?;
            let next = self.schedule.now() + MS;
            self.run_until(next)?;
            if next > deadline {
                return Err(format!(
                    "no answer through a healthy store: {}",
                    self.connections[c].show()
                ));
            }
        }
        Ok(())
    }

    /// Checks that no final read ended with an error.
    fn last_reads_replied(&self) -> Result<(), String> {
        for (key, records) in self.history.keys() {
            let failed = records
                .iter()
                .find(|r| r.client >= 1_000 && !matches!(r.outcome, Outcome::Replied { .. }));
            if let Some(failed) = failed {
                return Err(format!(
                    "a read of {} through a healthy store fails: {failed:?}",
                    key.escape_ascii()
                ));
            }
        }
        Ok(())
    }
}
