//! A cluster in the interleaved layout migrates its databases, by the product's own job, while clients use them.
//!
//! The clients behave worse than doors. They keep a layout for seconds, write fastest during the pause, and stand still inside
//! transactions. Each key has one client, which gives the key up after an unknown outcome. So it knows what the key holds. The checks:
//! - Each reply is the expected one, or it is `LOADING` and the command has had no effect. Database 0 never answers `LOADING`.
//! - At the end the cluster has the version of separate databases, all keys are as expected, and no interleaved record is left.

use super::clients::Notes;
use super::door::{words, Call, Door};
use super::Tasks;
use crate::cluster::{Cluster, Event};
use crate::door::{response, DoorRequest, TIME_BUDGET};
use crate::nemesis::Trouble;
use crate::world::schedule::{Time, MS, SEC};
use bytes::Bytes;
use futures::future::join_all;
use futures::FutureExt;
use rangekv_backup::closed::scope_of_databases;
use rangekv_backup::restore::{everything, Site};
use rangekv_model_redis::codec::{encode_command, Protocol};
use rangekv_model_redis::layout::keys::{self, Database, Layout, DATABASES_DEFAULT};
use rangekv_node::tables::Ranges;
use rangekv_proto::backup::{load, Scope};
use rangekv_proto::migration::{self, Phase};
use rangekv_proto::{ClusterVersion, EvaluatorId, RequestError, Response};
use rangekv_router::cache::Routes;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::txn::work::{Ask, Next, Vote, Work};
use rangekv_router_dynamo::backend::Destination;
use rangekv_router_redis::reply;
use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

/// No node can run the job before clients have made so many writes.
const WRITES_BEFORE: u64 = 40;

/// The year 2100, ms. No clock of a run gets there.
const FAR_MS: u64 = 4_102_444_800_000;

/// The databases of a client's keys. Only the first key is in database 0.
const SHARED: [u8; 5] = [0, 1, 1, 15, 15];

/// The flusher owns these databases. It leaves one for the next when a flush may still arrive there, and never flushes the last.
const OWNED: std::ops::RangeInclusive<u8> = 2..=14;

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Plain,
    /// It flushes a database of its own.
    Flusher,
    /// Its transactions stand still between their first write and their commit.
    Slow,
}

/// A counter, or a hash of counters with a record for each field.
#[derive(Clone, Debug)]
struct Key {
    db: u8,
    name: String,
    is_hash: bool,
    value: Option<Value>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Value {
    /// 0 = the hash lacks this field. A plain counter uses only the first.
    counts: [u64; 3],
    expiry_ms: Option<u64>,
}

/// A command, and the reply that it must get.
type Expected = (String, String);

struct Client<'a> {
    door: &'a Door,
    notes: &'a Notes,
    /// All keys of all clients, as they began.
    all: &'a RefCell<Vec<Key>>,
    role: Role,
    layout: Layout,
    /// When it asks for the layout again.
    layout_until: Time,
    own: Vec<Key>,
    /// Keys that it no longer writes, so that no later write mends their copies.
    retired: Vec<Key>,
}

impl Cluster {
    /// Tells the clients the latest phase that any node knows. Once there is data, gives the nodes the storage that jobs need.
    pub(super) fn watch_migration(&mut self, Tasks { door, notes, .. }: &Tasks) {
        let nodes = self
            .nodes
            .iter()
            .filter_map(|it| Some(&it.process.as_ref()?.node));
        let phases = nodes
            .map(|it| migration::phase(&it.metadata.latest().records, it.shared.cluster_version()));
        notes.phase.set(phases.max().unwrap_or(Phase::Waiting));
        if self
            .faults
            .spared_until
            .take_if(|it| notes.phase.get() >= *it)
            .is_some()
        {
            for (every, trouble) in [
                (self.faults.crash_every, Trouble::Crash),
                (self.faults.partition_every, Trouble::Partition),
            ] {
                if every > 0 {
                    self.schedule
                        .after(door.draw(200 * MS), Event::Trouble(trouble));
                }
            }
        }
        self.counts.migrations |= u64::from(notes.phase.get() >= Phase::Paused && !self.healed);
        if self.archives.is_none() && notes.entries.get() >= WRITES_BEFORE {
            let archives = door.world().archives.clone();
            archives.lock().is_ended = true;
            archives.lock().is_healed = self.healed;
            self.archives = Some(archives);
            (0..self.nodes.len()).for_each(|node| self.start_backup_task(node));
        }
    }
}

/// All tasks, up to their last checks.
pub(super) async fn run(door: &Door, notes: &Notes) {
    let all = RefCell::default();
    let client = |role| Client {
        door,
        notes,
        all: &all,
        role,
        layout: Layout::Interleaved,
        layout_until: 0,
        own: Vec::new(),
        retired: Vec::new(),
    };
    let roles = [
        Role::Plain,
        Role::Plain,
        Role::Plain,
        Role::Flusher,
        Role::Slow,
    ];
    let known = join_all(roles.map(|role| client(role).keep_using()))
        .await
        .concat();
    door.insist(|it| async move {
        let has_ended = it.node.shared.cluster_version() >= ClusterVersion::SEPARATE_DATABASES;
        has_ended.then_some(()).ok_or(())
    })
    .await;
    door.wait_for_late_writes().await;

    join_all(known.iter().map(|key| async move {
        for (line, expected) in key.reads() {
            assert_eq!(
                insist(door, key, &line).await,
                expected,
                "{line} after the migration, of {key:?}"
            );
        }
    }))
    .await;
    let site = Site {
        destination: door,
        world: door,
    };
    let old = load::Kind::Read(Scope {
        is_interleaved: Some(true),
        ..scope_of_databases((1..DATABASES_DEFAULT).collect())
    });
    let left = site
        .read_all(everything(), old)
        .await
        .expect("a healthy cluster");
    assert_eq!(
        left.first().map(|it| &it.0),
        None,
        "an interleaved record is left"
    );
    // The last scan of the run expects none of these keys.
    let delete = |key: Key| async move { insist(door, &key, &format!("DEL {}", key.name)).await };
    join_all(all.take().into_iter().map(delete)).await;
}

/// Repeats a command in the new layout until it is answered.
async fn insist(door: &Door, key: &Key, line: &str) -> Bytes {
    loop {
        door.rest(200 * MS).await;
        if let Ok(reply) = door.redis_in(key.db, line).await {
            return reply;
        }
    }
}

impl Client<'_> {
    /// Runs until the faults and the migration have ended. Returns the keys whose values are known.
    async fn keep_using(mut self) -> Vec<Key> {
        let (door, notes, role) = (self.door, self.notes, self.role);
        let place = |db: u8| {
            if db > 0 && role == Role::Flusher {
                *OWNED.start()
            } else {
                db
            }
        };
        self.own = SHARED.map(|db| self.fresh(place(db))).into();
        while !notes.stop.get() || notes.phase.get() < Phase::Done {
            self.learn_layout().await;
            let began = door.world().now;
            self.step().await;
            let took = door.world().now - began;
            let rest = match notes.phase.get() {
                _ if role == Role::Slow => SEC,
                // The migration needs a moment without a write under way, however slow the cluster is.
                Phase::Paused | Phase::Frozen => (16 * took).clamp(15 * MS, 2 * SEC),
                Phase::Done => SEC,
                _ if notes.stop.get() => 400 * MS,
                _ => 150 * MS,
            };
            door.rest(rest).await;
        }
        [self.own, self.retired].concat()
    }

    fn fresh(&self, db: u8) -> Key {
        let mut all = self.all.borrow_mut();
        let key = Key {
            db,
            // Databases share slots.
            name: format!("{{{}}}m{}", self.door.draw(16), all.len()),
            is_hash: self.door.draw(3) == 0,
            value: None,
        };
        all.push(key.clone());
        key
    }

    async fn learn_layout(&mut self) {
        let (door, now) = (self.door, self.door.world().now);
        if now >= self.layout_until {
            let layout = door.on_node(None, |it| async move { it.node.layout() });
            self.layout = layout.await.unwrap_or(self.layout);
            self.layout_until = now + door.draw(if door.draw(12) == 0 { 10 * SEC } else { SEC });
        }
    }

    async fn step(&mut self) {
        let count = self.own.len();
        let [at, offset] = [count, count - 1].map(|it| self.door.draw(it as u64) as usize);
        match (self.role, self.door.draw(30)) {
            // The commit's own command is in database 0, so the freeze does not refuse it.
            (Role::Slow, _) => self.write(&[1 + offset, 0]).await,
            (Role::Flusher, 0..3) if self.own[1].db < *OWNED.end() => self.flush().await,
            (Role::Plain, 0) => {
                let fresh = self.fresh(self.own[at].db);
                self.retired
                    .push(std::mem::replace(&mut self.own[at], fresh));
            }
            (_, 3..9) => {
                let key = &self.own[at];
                let (line, expected) = &key.reads()[self.door.draw(3) as usize];
                if let Ok(reply) = self.send(key, &words(line), true).await {
                    assert_eq!(reply, *expected, "{line} in {:?}, of {key:?}", self.layout);
                }
            }
            (_, 9..15) => self.write(&[at, (at + 1 + offset) % count]).await,
            _ => self.write(&[at]).await,
        }
    }

    /// Changes the own keys at these places: one by a command, or two by a transaction.
    async fn write(&mut self, places: &[usize]) {
        let before = Vec::from_iter(places.iter().map(|at| self.own[*at].clone()));
        let mut after = before.clone();
        let (lines, expected): (Vec<String>, String) =
            after.iter_mut().map(|it| it.change(self.door)).unzip();
        let reply = match &before[..] {
            [key] => self.send(key, &words(&lines[0]), false).await,
            both => self.transact(both, &lines).await,
        };
        match reply {
            Ok(reply) => {
                assert_eq!(
                    reply, expected,
                    "a write in {:?}, from {before:?} to {after:?}",
                    self.layout
                );
                let Notes {
                    entries,
                    changes,
                    phase,
                    ..
                } = self.notes;
                entries.set(entries.get() + 1);
                changes.set(
                    changes.get() + u64::from(matches!(phase.get(), Phase::Paused | Phase::Frozen)),
                );
            }
            Err(RequestError::OutcomeUnknown(_)) => {
                after = before.iter().map(|it| self.fresh(it.db)).collect()
            }
            Err(_) => return,
        }
        for (at, key) in places.iter().zip(after) {
            self.own[*at] = key;
        }
    }

    /// Repeats `FLUSHDB` until it is complete.
    async fn flush(&mut self) {
        while let Err(error) = self.flush_ranges().await {
            if let RequestError::OutcomeUnknown(_) = error {
                let given_up = self.own.split_off(1);
                let fresh = Vec::from_iter(given_up.iter().map(|it| self.fresh(it.db + 1)));
                return self.own.extend(fresh);
            }
            self.door.rest(400 * MS).await;
            self.learn_layout().await;
        }
        self.own[1..].iter_mut().for_each(|it| it.value = None);
    }

    /// Sends the pages of `FLUSHDB` to the range of each key.
    async fn flush_ranges(&self) -> Result<(), RequestError> {
        for key in self.own[1..].iter().filter(|it| it.value.is_some()) {
            let mut start = self.database(key).span().start;
            while !start.is_empty() {
                let page = self
                    .send(key, &["\0FLUSH".into(), start, "100".into()], false)
                    .await?;
                let next = reply::array(&page).and_then(|it| reply::bulk(it.first()?)?);
                start = next.unwrap_or_else(|| panic!("{page:?} is no page"));
            }
        }
        Ok(())
    }

    fn database(&self, key: &Key) -> Database {
        self.layout.database(key.db).expect("one of the first 16")
    }

    async fn send(&self, key: &Key, args: &[Bytes], read_only: bool) -> Response {
        let db = self.database(key);
        let command = RangeCommand {
            to: Destination::At(keys::record_key(db, key.name.as_bytes())),
            evaluator: EvaluatorId::REDIS,
            read_only,
            command: encode_command(Protocol::Resp2, db, args),
        };
        self.ask(DoorRequest::Command(command), key.db > 0).await
    }

    async fn transact(&self, both: &[Key], lines: &[String]) -> Response {
        let ask = |(key, line): (&Key, &String)| Ask {
            units: vec![(
                keys::record_key(self.database(key), key.name.as_bytes()),
                true,
            )],
            command: encode_command(Protocol::Resp2, self.database(key), &words(line)),
        };
        let work = Box::new(Transaction {
            asks: both.iter().zip(lines).map(ask).collect(),
            has_step: self.role == Role::Slow,
            replies: Vec::new(),
        });
        if !work.has_step {
            return self.ask(DoorRequest::Transaction(work), true).await;
        }
        let standstill = Duration::from_nanos(self.door.draw(500 * MS));
        let slowly = move |ranges: Ranges| transact_slowly(ranges, work, standstill).boxed();
        self.ask(DoorRequest::Work(None, Box::new(slowly)), true)
            .await
    }

    /// Turns `LOADING` into an error without effect, if the request `migrates`.
    async fn ask(&self, request: DoorRequest, migrates: bool) -> Response {
        match self.door.call(Call::Ask(request)).await {
            Ok(reply) if migrates && is_loading(&reply) => {
                Err(RequestError::Unavailable("frozen".into()))
            }
            Err(RequestError::Invalid(why)) => panic!("a store calls a request invalid: {why}"),
            other => other,
        }
    }
}

fn is_loading(reply: &[u8]) -> bool {
    reply.starts_with(b"-LOADING")
}

/// Sends the first step, and then stands still, as a slow script does.
async fn transact_slowly(ranges: Ranges, work: Box<dyn Work>, standstill: Duration) -> Response {
    let client = ranges.node.client.within(TIME_BUDGET);
    let mut running = pin!(client.transact(work));
    if let Some(ended) = running.as_mut().now_or_never() {
        return response(ended);
    }
    ranges.node.world.sleep(standstill).await;
    response(running.await)
}

impl Key {
    /// Draws a write, and takes on its effect.
    fn change(&mut self, door: &Door) -> Expected {
        let (name, existed) = (&self.name, self.value.is_some());
        let (value, field) = (self.value.get_or_insert_default(), door.draw(3) as usize);
        let (line, reply) = match door.draw(12) {
            0 => {
                self.value = None;
                (format!("DEL {name}"), u64::from(existed))
            }
            // A hash of more than 4 KiB has a record for each field.
            _ if self.is_hash && !existed => (
                format!("HSET {name} a {0:01400} b {0:01400} c {0:01400}", 0),
                3,
            ),
            1 | 2 if existed => {
                let at_ms = value.expiry_ms.insert(FAR_MS + door.draw(1_000));
                (format!("PEXPIREAT {name} {at_ms}"), 1)
            }
            3 if existed => (
                format!("PERSIST {name}"),
                u64::from(value.expiry_ms.take().is_some()),
            ),
            4 | 5 if self.is_hash => (
                format!("HDEL {name} {field}"),
                std::mem::take(&mut value.counts[field]).min(1),
            ),
            _ if self.is_hash => {
                value.counts[field] += 1;
                (format!("HINCRBY {name} {field} 1"), value.counts[field])
            }
            _ => {
                value.counts[0] += 1;
                (format!("INCR {name}"), value.counts[0])
            }
        };
        (line, format!(":{reply}\r\n"))
    }

    /// Reads that show its counters, its expiry, and whether its oldest record is there.
    fn reads(&self) -> [Expected; 3] {
        let (name, exists) = (&self.name, u64::from(self.value.is_some()));
        let counts = self
            .value
            .unwrap_or_default()
            .counts
            .map(|count| match count {
                0 => "$-1\r\n".to_owned(),
                _ => format!("${}\r\n{count}\r\n", count.to_string().len()),
            });
        let at_ms = self
            .value
            .map_or(-2, |it| it.expiry_ms.map_or(-1, i128::from));
        let expiry = (format!("PEXPIRETIME {name}"), format!(":{at_ms}\r\n"));
        if self.is_hash {
            let fields = (
                format!("HMGET {name} 0 1 2"),
                format!("*3\r\n{}", counts.concat()),
            );
            return [
                fields,
                expiry,
                (
                    format!("HSTRLEN {name} a"),
                    format!(":{}\r\n", 1400 * exists),
                ),
            ];
        }
        let count = (format!("GET {name}"), counts[0].clone());
        [
            count,
            expiry,
            (format!("EXISTS {name}"), format!(":{exists}\r\n")),
        ]
    }
}

/// Commands that take effect together. The reply is their replies in a row, or `LOADING`.
struct Transaction {
    asks: Vec<Ask>,
    /// The first command is evaluated before the commit.
    has_step: bool,
    replies: Vec<Bytes>,
}

impl Work for Transaction {
    fn evaluator(&self) -> EvaluatorId {
        EvaluatorId::REDIS
    }

    fn begin(&mut self, _: u32) {
        self.replies.clear();
    }

    fn next(&mut self, replies: Vec<Bytes>, _: &Routes) -> Next {
        self.replies.extend(replies);
        match &self.asks[self.replies.len()..] {
            [] => Next::Reply(self.replies.concat().into()),
            [first, _, ..] if self.has_step => Next::Step(vec![first.clone()]),
            rest => Next::Commit(rest.to_vec()),
        }
    }

    fn refused(&mut self, votes: Vec<Vote>) -> Next {
        let refusal = votes.iter().find_map(|vote| match vote {
            Vote::No(reply) if is_loading(reply) => Some(reply.clone()),
            _ => None,
        });
        Next::Reply(refusal.unwrap_or_else(|| panic!("a transaction is refused: {votes:?}")))
    }
}
