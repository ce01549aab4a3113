//! Hashes with a search index, and clients that check what the product's `FT.SEARCH` finds.
//!
//! Each write has a number, and puts it into the first and the last field of its hash. Some writes change two hashes in one transaction,
//! some have so many fields that they travel in chunks, and some clear a span of keys. The index is created beside them. The checks:
//! - A search shows each hash as a write has left it that no other had certainly replaced before the search began.
//!   A creation with `SKIPINITIALSCAN` counts as a write that deletes all hashes.
//! - No hash is found twice, or half written, or without matching the query.
//! - A hash with a TTL that a search has missed does not come back (expired-means-removed).

use super::clients::Notes;
use super::gateway::{AtomicCommands, Call, TaskGateway, words};
use crate::frontend::GatewayRequest;
use crate::world::schedule::{MS, Time};
use bytes::Bytes;
use futures::future::join_all;
use futures::join;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_redis::table::action::SearchCommand;
use rangekv_node::search::{announce, indexed_databases};
use rangekv_proto::reservation::Reservation;
use rangekv_proto::{EvaluatorId, RangeId, RequestError, StoreId};
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::{RangeCommand, RangeSelector};
use rangekv_router::txn::work::SubRequest;
use rangekv_router_redis::reply;
use rangekv_router_search::{SearchCoordinator, SearchNode, follow_catalogs};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// Other clients count the keys of database 0.
const DATABASE: Database = Database::new(3);

/// So many hashes, of which every [`SLOTS`]th lies in the same slot.
const HASHES: usize = 24;
const SLOTS: usize = 6;

/// Hashes with a TTL. With the others, they must fit into one reply.
const EXPIRING_HASHES: usize = 40;

fn name(hash: usize) -> String {
    format!("doc:{{{}}}{hash}", hash % SLOTS)
}

/// The record key of a hash.
fn record(hash: usize) -> Bytes {
    keys::record_key(DATABASE, name(hash).as_bytes())
}

/// Where ranges may be split.
pub(super) fn cuts() -> Vec<Bytes> {
    (0..HASHES).map(record).collect()
}

/// What a write does to one hash.
#[derive(Debug)]
struct Write {
    hash: usize,
    /// `None` = it deletes the hash.
    number: Option<u64>,
    began: Time,
    /// It has taken effect before this time; `Time::MAX` = that is not known.
    ended: Time,
}

struct Clients {
    gateway: TaskGateway,
    search: SearchCoordinator,
    notes: Rc<Notes>,
    /// All that may have taken effect, by their order of beginning.
    writes: RefCell<BTreeMap<u64, Write>>,
    last_number: Cell<u64>,
}

/// All tasks, up to their last checks.
pub(super) async fn run(gateway: TaskGateway, notes: Rc<Notes>) {
    let clients = Clients {
        gateway,
        search: SearchCoordinator::new(0),
        notes,
        writes: RefCell::default(),
        last_number: Cell::new(0),
    };
    clients.note_all_absent(0, 0);
    let searchers = async {
        clients.gateway.rest(1_000 * MS).await;
        clients.create().await;
        join!(
            clients.keep_searching(),
            clients.keep_searching(),
            clients.keep_expiring()
        );
    };
    let writers = join_all((0..4).map(|_| clients.keep_writing()));
    join!(writers, searchers, clients.keep_following());
    while !clients.search().await {}
}

impl Clients {
    fn next(&self) -> u64 {
        self.last_number.replace(self.last_number.get() + 1)
    }

    fn now(&self) -> Time {
        self.gateway.world().now
    }

    async fn ask(&self, name: SearchCommand, line: &str) -> Bytes {
        let command = SearchInvocation {
            name,
            args: words(line),
            db: DATABASE,
            protocol: RespVersion::Resp2,
            rights: None,
        };
        let reply = self.search.run(&self.gateway, &command).await;
        reply.unwrap_or_else(|error| format!("-TRYAGAIN {error}\r\n").into())
    }

    async fn create(&self) {
        let (began, skips) = (self.now(), self.gateway.draw(2) == 0);
        let option = if skips { " SKIPINITIALSCAN" } else { "" };
        let fields = "first NUMERIC parity TAG last NUMERIC";
        let line = format!("FT.CREATE i PREFIX 1 doc:{option} SCHEMA {fields}");
        loop {
            let reply = self.ask(SearchCommand::Create, &line).await;
            if !reply.starts_with(b"-TRYAGAIN") {
                let exists = String::from_utf8_lossy(&reply).contains("already exists");
                assert!(exists || reply == "+OK\r\n", "{reply:?}");
                break;
            }
        }
        if skips {
            self.note_all_absent(began, self.now());
        }
    }

    fn note_all_absent(&self, began: Time, ended: Time) {
        for hash in 0..HASHES {
            let absent = Write {
                hash,
                number: None,
                began,
                ended,
            };
            self.writes.borrow_mut().insert(self.next(), absent);
        }
    }

    /// Stands for the task by which each store learns of the index, also one that only follows.
    async fn keep_following(&self) {
        while !self.notes.stop.get() {
            self.gateway.rest(1_000 * MS).await;
            let stores = self.gateway.world().indexes.clone();
            join_all(stores.into_iter().map(|(store, indexes)| async move {
                let heard = self.gateway.on_node(Some(store), |ranges| async move {
                    // It fails under faults, and is called again.
                    announce(&ranges.node).await.ok()?;
                    Some(indexed_databases(&ranges.node))
                });
                if let Some((indexed, indexes)) = heard.await.flatten().zip(indexes.upgrade()) {
                    follow_catalogs(&indexes, &self.gateway, &indexed).await;
                }
            }))
            .await;
        }
    }

    async fn keep_writing(&self) {
        while !self.notes.stop.get() {
            self.gateway.rest(150 * MS).await;
            let hash = self.gateway.draw(HASHES as u64) as usize;
            match self.gateway.draw(20) {
                0 => self.clear(hash).await,
                1..4 => {
                    let request = single(hash, words(&format!("DEL {}", name(hash))));
                    self.write(&[hash], None, request, |_| true).await;
                }
                4..10 => {
                    let (number, both) = (self.next(), [hash, (hash + 1) % HASHES]);
                    let sub_requests = both.map(|hash| SubRequest {
                        lock_keys: vec![(record(hash), true)],
                        command: encode_command(
                            RespVersion::Resp2,
                            DATABASE,
                            &self.set(hash, number),
                        ),
                    });
                    let request =
                        GatewayRequest::Transaction(Box::new(AtomicCommands(sub_requests.into())));
                    self.write(&both, Some(number), request, |_| true).await;
                }
                _ => {
                    let number = self.next();
                    let request = single(hash, self.set(hash, number));
                    self.write(&[hash], Some(number), request, |_| true).await;
                }
            }
        }
    }

    fn set(&self, hash: usize, number: u64) -> Vec<Bytes> {
        // A hash of more than 4 KiB has a record for each field.
        let others = if self.gateway.draw(4) == 0 { 12 } else { 0 };
        let others = String::from_iter((0..others).map(|n| format!(" g{n} {number:0350}")));
        let (key, parity) = (name(hash), number % 2);
        words(&format!(
            "HSET {key} first {number} parity p{parity}{others} last {number}"
        ))
    }

    /// Sends a page of `FLUSHDB` that covers only `hash`.
    async fn clear(&self, hash: usize) {
        let (start, end) = (record(hash), keys::after_user_key(&record(hash)));
        let page = vec![
            InternalCommand::Flush.name().into(),
            start.clone(),
            "1000".into(),
            "ONE".into(),
            end.clone(),
        ];
        let request = command(
            start,
            EvaluatorId::REDIS,
            false,
            encode_command(RespVersion::Resp2, DATABASE, &page),
        );
        let is_whole = |page: &Bytes| {
            let next = reply::array(page).and_then(|it| reply::bulk(&it[0])?);
            next.is_some_and(|next| next.is_empty() || next >= end)
        };
        self.write(&[hash], None, request, is_whole).await;
    }

    /// Sends a write and notes it. `is_whole` says of a reply whether the write is complete.
    async fn write(
        &self,
        hashes: &[usize],
        number: Option<u64>,
        request: GatewayRequest,
        is_whole: impl Fn(&Bytes) -> bool,
    ) {
        let ids = Vec::from_iter(hashes.iter().map(|_| self.next()));
        for (id, &hash) in ids.iter().zip(hashes) {
            let write = Write {
                hash,
                number,
                began: self.now(),
                ended: Time::MAX,
            };
            self.writes.borrow_mut().insert(*id, write);
        }
        let response = self.gateway.call(Call::Ask(request)).await;
        let mut writes = self.writes.borrow_mut();
        for id in ids {
            match &response {
                Ok(reply) => {
                    assert!(!reply::is_error(reply), "{reply:?}");
                    let write = writes.get_mut(&id).expect("it was noted");
                    if is_whole(reply) {
                        write.ended = write.ended.min(self.now());
                    }
                }
                Err(RequestError::OutcomeUnknown(_)) => {}
                Err(error) => {
                    let ended = writes.remove(&id).map(|it| it.ended);
                    assert_eq!(
                        ended,
                        Some(Time::MAX),
                        "a search has found a write that failed: {error}"
                    );
                }
            }
        }
    }

    /// A write that has failed may take effect at any time, so the next round takes another hash.
    async fn keep_expiring(&self) {
        let mut hash = HASHES;
        while !self.notes.stop.get() && hash < HASHES + EXPIRING_HASHES {
            self.gateway.rest(200 * MS).await;
            hash += usize::from(self.expire(hash).await.is_none());
        }
    }

    /// Writes a hash with a TTL, and tries to keep it as soon as a search misses it. `None` if a write has failed.
    async fn expire(&self, hash: usize) -> Option<()> {
        let write = |line: String| async move {
            let request = single(hash, words(&line));
            self.gateway.call(Call::Ask(request)).await.ok()
        };
        let (key, ttl_ms) = (name(hash), 1 + self.gateway.draw(200));
        write(format!("HSET {key} first 0 parity p0 last 0")).await?;
        write(format!("PEXPIRE {key} {ttl_ms}")).await?;
        let line = format!("FT.SEARCH i * INKEYS 1 {key} LIMIT 0 0");
        while !self.notes.stop.get() {
            if self.ask(SearchCommand::Search, &line).await == "*1\r\n:0\r\n" {
                let kept = write(format!("PERSIST {key}")).await?;
                assert_eq!(kept, ":0\r\n", "{key} is back after a search has missed it");
                break;
            }
            self.gateway.rest(50 * MS).await;
        }
        Some(())
    }

    async fn keep_searching(&self) {
        while !self.notes.stop.get() {
            self.gateway.rest(100 * MS).await;
            self.search().await;
        }
    }

    /// Returns whether there was an answer.
    async fn search(&self) -> bool {
        let (parity, least) = (
            self.gateway.draw(2),
            self.last_number.get().saturating_sub(40),
        );
        let (query, matches): (String, &dyn Fn(u64) -> bool) = match self.gateway.draw(3) {
            0 => ("*".into(), &|_| true),
            1 => (format!("@parity:{{p{parity}}}"), &|n| n % 2 == parity),
            _ => (format!("@last>={least}"), &|n| n >= least),
        };
        let line = format!("FT.SEARCH i {query} RETURN 2 first last LIMIT 0 100 DIALECT 2");
        let began = self.now();
        let answer = self.ask(SearchCommand::Search, &line).await;
        if answer.starts_with(b"-TRYAGAIN") {
            return false;
        }
        let found = numbers(&answer).unwrap_or_else(|| panic!("{line} is answered {answer:?}"));
        let mut writes = self.writes.borrow_mut();
        for hash in 0..HASHES {
            let shown = found.get(name(hash).as_bytes()).copied();
            let mut own = Vec::from_iter(writes.values_mut().filter(|it| it.hash == hash));
            // What had ended before this time is replaced.
            let newest = own.iter().filter(|it| it.ended < began).map(|it| it.began);
            let newest = newest.max().unwrap_or(0);
            own.retain(|it| it.ended >= newest);
            let Some(at) = own
                .iter()
                .position(|it| it.number.filter(|n| matches(*n)) == shown)
            else {
                panic!(
                    "{line}, sent at {began}, shows {shown:?} for {}, after {own:?}",
                    name(hash)
                );
            };
            if shown.is_some() {
                own[at].ended = own[at].ended.min(self.now());
            }
        }
        self.notes
            .entries
            .set(self.notes.entries.get() + found.len() as u64);
        true
    }
}

/// The hashes in the reply to a search, with their numbers. `None` if one is there twice or half written, or the total is wrong.
fn numbers(answer: &Bytes) -> Option<BTreeMap<Bytes, u64>> {
    let (parts, mut found) = (reply::array(answer)?, BTreeMap::new());
    for hit in parts[1..].chunks(2) {
        let fields = reply::array(hit.get(1)?)?;
        let number = |at: usize| {
            str::from_utf8(&reply::bulk(fields.get(at)?)??)
                .ok()?
                .parse()
                .ok()
        };
        let whole = number(1).filter(|first: &u64| Some(*first) == number(3))?;
        found.insert(reply::bulk(&hit[0])??, whole);
    }
    (reply::int(&parts[0])? as usize == found.len() && parts.len() == 1 + 2 * found.len())
        .then_some(found)
}

fn command(at: Bytes, evaluator: EvaluatorId, read_only: bool, command: Bytes) -> GatewayRequest {
    GatewayRequest::Command(RangeCommand {
        to: RangeSelector::At(at),
        evaluator,
        read_only,
        command,
    })
}

/// A write to one hash.
fn single(hash: usize, args: Vec<Bytes>) -> GatewayRequest {
    let encoded = encode_command(RespVersion::Resp2, DATABASE, &args);
    command(record(hash), EvaluatorId::REDIS, false, encoded)
}

impl SearchNode for TaskGateway {
    fn client(&self) -> &impl ClusterClient {
        self
    }

    /// It is often wrong, so that stores are asked for ranges that they don't lead.
    fn leader_of(&self, key: &[u8]) -> Option<(StoreId, RangeId)> {
        Some((StoreId(1 + self.draw(2)), self.range_of(key)?))
    }

    fn reservation(&self) -> Reservation {
        Reservation::default()
    }

    fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    fn now_ms(&self) -> u64 {
        self.world().now / MS
    }
}
