//! Ranges over one map, with journals. Nothing fails, and the routes are out of date.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model::eval::{EvalContext, Evaluator, SEED_STEP, Txn, View, Visitor};
use rangekv_model::journal::{
    Bounds, JournalChanges, JournalFilter, JournalSource, WrittenKeysJournal, lock_key_bytes,
};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::{self, ClosedDatabases, Database};
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_redis::table::action::{CrossNodeCommand, RouterAction};
use rangekv_model_redis::table::spec;
use rangekv_model_search::{SearchModel, StoreIndexes};
use rangekv_proto::reservation::{MemoryPool, Reservation};
use rangekv_proto::{ClusterVersion, EvaluatorId};
use rangekv_proto::{RangeId, StoreId};
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::{RangeCommand, RangeSelector};
use rangekv_router::retry::RouterError;
use rangekv_router::txn::{run::TxnResult, work::TxnWork};
use rangekv_router_search::{SearchCoordinator, SearchNode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::Poll;

/// A journal: its lock keys, and whether a write has named them.
pub struct Written(JournalFilter, Mutex<BTreeMap<Bytes, bool>>);

#[derive(Default)]
pub struct StoreState {
    records: Arc<BTreeMap<Bytes, Bytes>>,
    pub journals: Vec<Weak<Written>>,
    /// The slots at which ranges begin, and those that the coordinator knows.
    pub cuts: BTreeSet<u16>,
    pub known_cuts: BTreeSet<u16>,
    pub now_ms: u64,
    /// The time that each request of the coordinator takes.
    pub ms_per_request: u64,
    seed: u64,
    /// The range that has no lease. An id is a position among the ranges.
    pub without_lease: Option<RangeId>,
    pub requests: usize,
    pub snapshots: usize,
    /// The records that were read from snapshots.
    pub reads: Arc<AtomicUsize>,
    /// How often responses have had the word `content`.
    pub contents: usize,
}

#[derive(Clone, Default)]
pub struct Store(pub Arc<Mutex<StoreState>>);

impl JournalSource for Store {
    fn replicas(&self) -> Vec<Bounds> {
        let cuts = self.0.lock().cuts.clone();
        let bounds = Vec::from_iter(
            [0].into_iter()
                .chain(cuts)
                .map(keys::slot_start)
                .chain([keys::all_databases().end]),
        );
        bounds
            .windows(2)
            .map(|pair| (pair[0].clone(), pair[1].clone()))
            .collect()
    }

    fn read_under_lease(&self, range: RangeId, read: &mut dyn FnMut(&Bounds)) -> bool {
        if let Some(bounds) = self.replicas().get(range.0 as usize) {
            read(bounds);
        }
        self.0.lock().without_lease != Some(range)
    }

    fn open(
        &self,
        _: &Bounds,
        (start, end): Bounds,
        filter: JournalFilter,
    ) -> Option<Box<dyn WrittenKeysJournal>> {
        let span = start..end;
        let written = Arc::new(Written(
            Box::new(move |key| filter(key).filter(|_| span.start <= key && key < span.end)),
            Mutex::default(),
        ));
        self.0.lock().journals.push(Arc::downgrade(&written));
        Some(Box::new(Open(self.clone(), written)))
    }
}

struct Open(Store, Arc<Written>);

impl WrittenKeysJournal for Open {
    fn backlog(&self) -> Option<usize> {
        Some(self.1.1.lock().keys().map(|it| lock_key_bytes(it)).sum())
    }

    fn lock_keys(&self) -> Option<Vec<Bytes>> {
        Some(self.1.1.lock().keys().cloned().collect())
    }

    /// A few keys never settle after a write.
    fn changes(&self, settled_max: usize) -> Option<JournalChanges> {
        let (mut store, lock_keys) = (self.0.0.lock(), self.1.1.lock());
        store.snapshots += 1;
        let is_held = |key: &Bytes| lock_keys[key] && key.ends_with(b"17\0\x01");
        let (unsettled, mut settled): (Vec<_>, Vec<_>) =
            lock_keys.keys().cloned().partition(is_held);
        let is_all = settled.len() <= settled_max;
        settled.truncate(settled_max);
        Some(JournalChanges {
            state: Arc::new(Snapshot(store.records.clone(), store.reads.clone())),
            settled,
            unsettled,
            is_all,
            number: 0,
        })
    }

    fn forget(&self, changes: &JournalChanges) {
        let mut lock_keys = self.1.1.lock();
        lock_keys.retain(|lock_key, _| changes.settled.binary_search(lock_key).is_err());
    }

    fn add(&self, lock_keys: Vec<Bytes>) {
        let lock_keys = lock_keys.into_iter().map(|it| (it, false));
        self.1.1.lock().extend(lock_keys);
    }
}

/// Counts the records that are read.
struct Snapshot(Arc<BTreeMap<Bytes, Bytes>>, Arc<AtomicUsize>);

impl View for Snapshot {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.1.fetch_add(1, Relaxed);
        View::get(&*self.0, key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        View::scan(&*self.0, start, end, &mut |key, record| {
            self.1.fetch_add(1, Relaxed);
            visit(key, record)
        });
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: Visitor<'_>) {
        self.0.scan_reverse(start, end, visit);
    }
}

/// Each reservation may grow by so many bytes at a time.
struct Steps(usize);

impl MemoryPool for Steps {
    fn take(&self, bytes: usize) -> bool {
        bytes <= self.0
    }

    fn give_back(&self, _: usize) {}
}

pub struct Cluster {
    pub store: Store,
    pub model: SearchModel,
    pub coordinator: SearchCoordinator,
    pub db: Database,
    pub protocol: RespVersion,
    pub rights: Option<AclRights>,
    pub reply_bytes_max: usize,
    /// What one piece of the coordinator's work may make.
    pub work_bytes_max: u64,
    /// How often requests were sent while no other was under way.
    pub round_trips: AtomicUsize,
    under_way: AtomicUsize,
}

/// The words of a line. Backticks enclose one that has blanks.
pub fn words(mut line: &str) -> Vec<Bytes> {
    std::iter::from_fn(|| {
        line = Some(line.trim_start()).filter(|it| !it.is_empty())?;
        let word;
        (word, line) = line.strip_prefix('`').map_or_else(
            || line.split_once(' ').unwrap_or((line, "")),
            |rest| rest.split_once('`').unwrap(),
        );
        Some(Bytes::from(word.to_owned()))
    })
    .collect()
}

/// A reply in short: `[…]` for arrays, `{…}` for maps.
fn show(reply: &mut &[u8]) -> String {
    let end = reply.windows(2).position(|it| it == b"\r\n").unwrap();
    let (kind, line) = (
        reply[0],
        String::from_utf8_lossy(&reply[1..end]).into_owned(),
    );
    *reply = &reply[end + 2..];
    let mut elements = |each: usize| {
        Vec::from_iter((0..each * line.parse::<usize>().unwrap()).map(|_| show(reply))).join(" ")
    };
    match kind {
        b'_' => "nil".into(),
        _ if line == "-1" && kind != b':' => "nil".into(),
        b'*' | b'~' => format!("[{}]", elements(1)),
        b'%' => format!("{{{}}}", elements(2)),
        b'$' => String::from_utf8_lossy(
            reply
                .split_off(..line.parse::<usize>().unwrap() + 2)
                .unwrap(),
        )
        .trim_end_matches("\r\n")
        .into(),
        b'-' => format!("-{line}"),
        _ => line,
    }
}

impl Cluster {
    /// Three ranges, whose shards may take `memory_bytes`.
    pub fn new(memory_bytes: usize) -> Cluster {
        let store = Store::default();
        *store.0.lock() = StoreState {
            cuts: [5_000, 11_000].into(),
            known_cuts: [3_000, 11_000].into(),
            now_ms: 1_000_000,
            ..StoreState::default()
        };
        let indexes = Arc::new(StoreIndexes::new(
            Box::new(store.clone()),
            None,
            memory_bytes,
        ));
        let model = SearchModel {
            indexes,
            closed: Box::new(ClosedDatabases::default),
        };
        Cluster {
            store,
            model,
            coordinator: SearchCoordinator::new(0),
            db: Database::new(0),
            protocol: RespVersion::Resp2,
            rights: None,
            reply_bytes_max: usize::MAX,
            work_bytes_max: u64::MAX,
            round_trips: AtomicUsize::new(0),
            under_way: AtomicUsize::new(0),
        }
    }

    pub fn run(&self, line: &str) -> String {
        self.run_args(words(line))
    }

    pub fn run_args(&self, args: Vec<Bytes>) -> String {
        let reply = match spec::lookup(&args[0]).map(|spec| spec.action) {
            Some(RouterAction::Node(CrossNodeCommand::Search(name))) => {
                let command = SearchInvocation {
                    name,
                    args,
                    db: self.db,
                    protocol: self.protocol,
                    rights: self.rights.clone(),
                };
                futures::executor::block_on(self.coordinator.run(self, &command)).unwrap()
            }
            _ => self.evaluate_in(
                &(keys::slot_start(0), Bytes::new()),
                &RedisModel,
                &encode_command(self.protocol, self.db, &args),
            ),
        };
        assert_eq!(rangekv_model::meter::panics(), 0, "a panic was contained");
        let (mut rest, mut shown) = (&reply[..], Vec::new());
        while !rest.is_empty() {
            shown.push(show(&mut rest));
        }
        shown.join(" and ")
    }

    fn evaluate_in(&self, (start, end): &Bounds, model: &dyn Evaluator, command: &Bytes) -> Bytes {
        let (records, now_ms, seed) = {
            let mut state = self.store.0.lock();
            state.seed = state.seed.wrapping_add(SEED_STEP);
            (state.records.clone(), state.now_ms, state.seed)
        };
        let mut txn = Txn::new(&*records);
        let reply = model.evaluate(
            &EvalContext {
                now_ms,
                uncertainty_ms: 0,
                latest_ms: now_ms,
                seed,
                start,
                end,
                cluster: ClusterVersion::CURRENT,
                cache: None,
            },
            command,
            &mut txn,
        );
        let (writes, mut state) = (txn.into_writes(), self.store.0.lock());
        drop(records);
        state.journals.retain(|it| it.strong_count() > 0);
        for (key, value) in writes {
            for journal in state.journals.iter().filter_map(Weak::upgrade) {
                journal
                    .1
                    .lock()
                    .extend(journal.0(&key).map(|it| (Bytes::copy_from_slice(it), true)));
            }
            let records = Arc::make_mut(&mut state.records);
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        reply
    }
}

/// Lets the coordinator send its other requests first.
async fn take_turns() {
    let mut has_waited = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

impl ClusterClient for Cluster {
    async fn command(&self, sent: RangeCommand) -> Result<Bytes, RouterError> {
        let (RangeSelector::At(at), evaluator, command) = (sent.to, sent.evaluator, sent.command)
        else {
            panic!("search scans from right to left")
        };
        let others = self.under_way.fetch_add(1, Relaxed);
        self.round_trips
            .fetch_add(usize::from(others == 0), Relaxed);
        take_turns().await;
        self.under_way.fetch_sub(1, Relaxed);
        let range = self
            .store
            .replicas()
            .into_iter()
            .find(|(_, end)| at < *end)
            .unwrap();
        let response = self.evaluate_in(
            &range,
            if evaluator == EvaluatorId::REDIS {
                &RedisModel
            } else {
                &self.model
            },
            &command,
        );
        let mut state = self.store.0.lock();
        state.requests += 1;
        state.now_ms += state.ms_per_request;
        state.contents += response.windows(7).filter(|it| *it == b"content").count();
        Ok(response)
    }

    async fn transact(&self, _: Box<dyn TxnWork>) -> TxnResult {
        panic!("search runs a transaction")
    }

    fn range_of(&self, _: &[u8]) -> Option<RangeId> {
        None
    }

    fn range_starts(&self) -> Vec<Bytes> {
        self.store
            .0
            .lock()
            .known_cuts
            .iter()
            .copied()
            .map(keys::slot_start)
            .collect()
    }
}

impl SearchNode for Cluster {
    fn client(&self) -> &impl ClusterClient {
        self
    }

    /// Three stores, each with every third pair of ranges.
    fn leader_of(&self, key: &[u8]) -> Option<(StoreId, RangeId)> {
        let at = self
            .store
            .replicas()
            .iter()
            .position(|it| key < &it.1[..])? as u64;
        Some((StoreId(1 + at / 2 % 3), RangeId(at)))
    }

    fn reservation(&self) -> Reservation {
        Reservation::new(Arc::new(Steps(self.reply_bytes_max)))
    }

    fn guard(&self) -> rangekv_model::memory::MemoryCheck {
        let bytes_max = self.work_bytes_max;
        Arc::new(move |usage| usage.made_bytes <= bytes_max)
    }

    fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    fn now_ms(&self) -> u64 {
        self.store.0.lock().now_ms
    }
}
