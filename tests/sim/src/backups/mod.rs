//! A continuous backup beside the clients, by the product's own log shipper. Each restore point counts as a read of all keys.
//!
//! The log shipper is asynchronous. Its tasks run here, in the simulation's thread, whenever one of their calls is answered. This file
//! carries the calls. `outside.rs` has the log shipper's end of them, and a target that fails.
//! `mischief.rs` harms the archive, and `judge.rs` replays it. `storage.rs` is for runs in which the nodes run the backup themselves,
//! and `target_faults.rs` takes their target away.

mod deletions;
mod judge;
mod mischief;
mod outside;
pub(crate) mod storage;
mod target_faults;

use crate::admin::Led;
use crate::cluster::{Cluster, Event, trace};
use crate::world::random::{exponential, log_uniform, stream};
use crate::world::runtime::Effect;
use crate::world::schedule::{MS, SEC, Time};
use futures::channel::oneshot::Sender;
use futures::executor::LocalPool;
use futures::future::select;
use futures::task::LocalSpawnExt;
use mischief::Mischief;
pub(crate) use outside::listing;
use outside::{Call, EPOCH_MS, Outside, Shared};
use rand::RngExt;
use rangekv_backup::Error;
use rangekv_backup::archive::Archive;
use rangekv_backup::environment::BackupEnvironment;
use rangekv_backup::log_shipper::{LogShipper, Settings};
use rangekv_node::backups::requests;
use rangekv_proto::backup::{answer, question};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::{Route, StoreId};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

/// A question without an answer counts as lost after this time.
const ANSWER_TIME_MAX: Time = SEC;

/// A healthy cluster has a new restore point in the target within this time.
const POINT_WITHIN: Time = 60 * SEC;

pub(crate) type Answer = Result<answer::Kind, String>;

/// The events of a run with a backup.
pub(crate) enum BackupEvent {
    /// A question arrives at a store.
    Question {
        node: usize,
        token: u64,
        question: question::Kind,
    },
    /// An answer arrives at the log shipper, or it stops waiting.
    Answer(u64, Answer),
}

/// A try at a consistent point.
struct ConsistentPoint {
    log_shipper: Rc<str>,
    /// When the first barrier left, by the clocks of restore points.
    time_ms: u64,
    /// The positions in the history at which the first barrier left, and the first release.
    positions: (u64, u64),
    /// The table of the run, with the indexes that were complete all that time.
    table: Option<TableRecord>,
}

/// The answer of the product's node.
pub(crate) async fn answer(node: Arc<rangekv_node::Node>, question: question::Kind) -> Answer {
    let answer = requests::answer(node, question).await;
    answer.map_err(|failure| failure.to_string())
}

/// The tasks of a run with a backup.
pub(crate) struct Backups {
    pool: LocalPool,
    shared: Shared,
    /// Calls without an answer, by token.
    open: BTreeMap<u64, Sender<Answer>>,
    /// By the ids of their barriers.
    consistent_points: BTreeMap<u64, ConsistentPoint>,
    /// The ids of consistent points, by the tokens of their questions for a report without a barrier.
    reporting: BTreeMap<u64, u64>,
    /// The token of the last long pause of a log shipper.
    pause: u64,
    /// How many elections were won so far.
    elections: u64,
    /// When frontends have read a `FLUSHALL` or `FLUSHDB`, at the latest, by the ids of their events.
    flushes: BTreeMap<u32, Time>,
}

fn draw_settings(seed: u64) -> Settings {
    let rng = &mut stream(seed, "tailer");
    let keep_ms = [2_000, 5_000, 3_600_000][rng.random_range(0..3)];
    let mut settings = Settings {
        // Quick consistent points fall between the chunks of a write, and into the first moments of a term.
        point_every_us: if rng.random_bool(0.25) {
            4_000
        } else {
            log_uniform(rng, 100_000, 800_000)
        },
        store_every_us: log_uniform(rng, 100_000, 2_000_000),
        object_bytes: log_uniform(rng, 500, 50_000) as usize,
        page_bytes: log_uniform(rng, 30, 3_000),
        entries_bytes: log_uniform(rng, 300, 30_000),
        full_backup_after_bytes: log_uniform(rng, 500, 100_000),
        tidy_every_us: 2_000_000,
        verify_every_us: Some((1_000_000, 2_000_000)),
        ..Settings::continuous(String::new(), keep_ms)
    };
    // A regular full backup would heal the archive even if the log shipper ignored the harm.
    let is_harmed = matches!(
        Mischief::of(seed),
        Some(Mischief::Damage | Mischief::DroppedKey)
    );
    if is_harmed && seed.is_multiple_of(2) {
        (settings.keep_ms, settings.full_backup_after_bytes) = (Some(3_600_000), u64::MAX);
    }
    settings
}

/// Runs one log shipper after the other. While the faults last, each is killed within `life`. A `rival` runs only then, and seldom.
async fn ship_logs(shared: Shared, settings: Settings, life: Time, is_rival: bool) {
    for n in 0.. {
        let name = format!("{} {n}", if is_rival { "rival" } else { "log shipper" });
        let outside = Rc::new(Outside::new(shared.clone(), &name));
        outside
            .rest(if is_rival { 8 * SEC } else { life / 20 })
            .await;
        if is_rival && shared.borrow().is_healed {
            return;
        }
        let work = async {
            let keys = judge::next_keys(&shared);
            let archive = Rc::new(Archive::new(outside.clone(), mischief::keys(keys)));
            let settings = Settings {
                name,
                ..settings.clone()
            };
            let mut log_shipper =
                LogShipper::open(outside.clone(), archive, outside.clone(), settings).await?;
            loop {
                let (before, hurry) = (log_shipper.metrics(), outside.random().is_multiple_of(30));
                let stepped = log_shipper.step(hurry).await;
                shared.borrow_mut().breaks += log_shipper.metrics().breaks - before.breaks;
                let is_healed = shared.borrow().is_healed;
                if let Some(incident) = log_shipper.take_incident() {
                    let is_caused = match shared.borrow().mischief {
                        // A rival may have removed it.
                        _ if incident.contains(" is missing") && shared.borrow().has_rival => true,
                        Some(Mischief::Damage) => {
                            incident.contains("damaged") || incident.contains(" is missing")
                        }
                        Some(Mischief::DroppedKey) => incident.contains("is encrypted"),
                        Some(Mischief::Rollback) => incident.contains("another timeline"),
                        Some(Mischief::ClockJump) | None => false,
                    };
                    assert!(is_caused, "the log shipper finds: {incident}");
                }
                match stepped {
                    Err(error) if error.is_passing() => outside.rest(100 * MS).await,
                    Err(error) => return Err::<(), _>(error),
                    Ok(true) if is_healed => outside.rest(500 * MS).await,
                    Ok(_) => {}
                }
            }
        };
        let work = async {
            match work.await {
                Err(Error::Object { fault, .. }) if fault.starts_with("was written by") => {
                    shared.borrow_mut().lost_races += 1
                }
                // The other timeline goes on, as that of a clone does.
                Err(error) if error.shuts_out() => {
                    assert!(
                        shared.borrow().mischief == Some(Mischief::Rollback),
                        "{error}"
                    )
                }
                // A rival may have removed the object that was the newest one a moment ago.
                Err(Error::Object { fault, .. }) if fault == "is missing" => {}
                // Or have written another one with the old key.
                Err(Error::Object { fault, .. }) if fault.starts_with("is encrypted") => {}
                Err(error) => assert!(error.is_passing(), "the log shipper fails: {error}"),
                Ok(()) => unreachable!("it has no end"),
            }
        };
        let killed = async {
            outside.rest(life).await;
            if !is_rival && shared.borrow().is_healed {
                std::future::pending::<()>().await;
            }
        };
        select(pin!(work), pin!(killed)).await;
    }
}

impl Cluster {
    /// Adds a continuous backup to the run. What its tasks find wrong ends the run with a panic.
    pub(crate) fn begin_backups(&mut self) {
        let (pool, shared) = (LocalPool::new(), outside::shared(self.seed));
        // A store whose neighbours' clocks all arrive late is behind by that much (`store/src/clocks.rs`). Other runs judge expiry.
        self.history.clocks.allowed_ms = (5_000, 5_000);
        let rng = &mut stream(self.seed, "rival");
        let (has_rival, life) = (rng.random_bool(0.3), log_uniform(rng, SEC / 2, 10 * SEC));
        shared.borrow_mut().has_rival = has_rival;
        for is_rival in [false].into_iter().chain(has_rival.then_some(true)) {
            let task = ship_logs(shared.clone(), draw_settings(self.seed), life, is_rival);
            pool.spawner().spawn_local(task).expect("the pool is there");
        }
        if let Some(mischief) = Mischief::of(self.seed) {
            let task = mischief::run(shared.clone(), mischief);
            pool.spawner().spawn_local(task).expect("the pool is there");
        }
        self.backups = Some(Backups {
            pool,
            shared,
            open: BTreeMap::new(),
            consistent_points: BTreeMap::new(),
            reporting: BTreeMap::new(),
            pause: 0,
            elections: 0,
            flushes: BTreeMap::new(),
        });
        self.run_backups();
    }

    /// Waits for a restore point of the healthy cluster whose full backup is verified, and stops the backup.
    pub(crate) fn end_backups(&mut self) -> Result<(), String> {
        let Some(shared) = self.backups.as_ref().map(|it| it.shared.clone()) else {
            return Ok(());
        };
        let began = self.schedule.now();
        while let Err(why) = judge::has_point_after(&shared, EPOCH_MS + began / MS) {
            if self.schedule.now() > began + POINT_WITHIN {
                return Err(format!("a healthy cluster gets no restore point: {why}"));
            }
            self.run_until(self.schedule.now() + 500 * MS)?;
        }
        let backups = self.backups.as_mut().expect("a run with a backup");
        (backups.pool, backups.open) = Default::default();
        Ok(())
    }

    pub(crate) fn backup_event(&mut self, event: BackupEvent) {
        match event {
            BackupEvent::Answer(token, answer) => {
                if let Some(caller) = self.backups.as_mut().and_then(|it| it.open.remove(&token)) {
                    // A log shipper that was killed no longer waits.
                    let _ = caller.send(answer);
                    self.run_backups();
                }
            }
            BackupEvent::Question {
                node,
                token,
                question,
            } => {
                let Some(process) = self.nodes[node].process.as_mut() else {
                    return self.answer_backup(token, Err("the connection is refused".into()));
                };
                let (node, world) = (process.node.clone(), process.machine.world.clone());
                if !self.seed.is_multiple_of(5) {
                    node.backups.barriers.skip_rest();
                }
                process.machine.world.spawn(async move {
                    world.emit(Effect::Answer(token, answer(node, question).await))
                });
            }
        }
    }

    /// In one seed of eight, a consistent point follows each election at once.
    pub(crate) fn point_after_election(&mut self) {
        let Some(backups) = self.backups.as_mut().filter(|_| self.seed % 8 == 4) else {
            return;
        };
        if std::mem::replace(&mut backups.elections, self.checks.elections) != self.checks.elections
        {
            let woken = BackupEvent::Answer(backups.pause, Err("woken".into()));
            self.schedule.after(0, Event::Backup(woken));
        }
    }

    /// The report of a store that does not hold is the instant of its consistent point.
    fn note_report(&mut self, token: u64) {
        self.position += 1;
        let Some(backups) = &mut self.backups else {
            return;
        };
        if let Some(id) = backups.reporting.remove(&token) {
            self.end_consistent_point(id);
        }
    }

    pub(crate) fn answer_backup(&mut self, token: u64, mut answer: Answer) {
        if let Ok(answer::Kind::Held(held)) = &mut answer {
            self.note_report(token);
            // The judge finds the consistent point of a restore point by its time.
            let ahead_ms = self
                .backups
                .as_ref()
                .map_or(0, |it| it.shared.borrow().ahead_ms);
            held.time_ms = EPOCH_MS + ahead_ms + self.schedule.now() / MS;
        }
        self.send_for_backup(0, BackupEvent::Answer(token, answer));
    }

    /// The log shipper's connections have faults of their own: it reaches stores that don't reach each other.
    fn send_for_backup(&mut self, late: Time, event: BackupEvent) {
        let backups = self.backups.as_ref().expect("a run with a backup");
        let rng = &mut backups.shared.borrow_mut().rng;
        let mean = match rng.random_range(0..100) {
            0 if !self.healed => return,
            1..5 if !self.healed => 5 * MS,
            5..8 if !self.healed => 50 * MS,
            _ => 500_000,
        };
        self.schedule
            .after(late + 20_000 + exponential(rng, mean), Event::Backup(event));
    }

    fn run_backups(&mut self) {
        let backups = self.backups.as_mut().expect("a run with a backup");
        {
            let mut shared = backups.shared.borrow_mut();
            (shared.now, shared.is_healed) = (self.schedule.now(), self.healed);
            shared.stores = self
                .nodes
                .iter()
                .map(|it| it.store.0)
                .filter(|id| *id != 0)
                .collect();
        }
        backups.pool.run_until_stalled();
        let calls = std::mem::take(&mut backups.shared.borrow_mut().calls);
        let mut late = 0;
        for (call, caller) in calls {
            // The log shipper's process stands still now and then, also between two barriers.
            let is_barrier = matches!(call, Call::Ask(_, _, question::Kind::Barrier(_)));
            if !self.healed && self.rng.random_bool(if is_barrier { 0.04 } else { 0.002 }) {
                late += exponential(&mut self.rng, 150 * MS);
                // The limit of barriers adapts to such pauses. In one seed of eight, they outlast it.
                if let Call::Ask(_, _, question::Kind::Barrier(barrier)) = &call
                    && self.seed % 8 == 3
                {
                    late += barrier.limit_us * 1_000;
                }
            }
            let token = self.token();
            let backups = self.backups.as_mut().expect("a run with a backup");
            backups.open.insert(token, caller);
            let wait = match call {
                Call::Sleep(time) => time,
                Call::Pause(time) => {
                    backups.pause = backups.pause.max(if time > 50 * MS { token } else { 0 });
                    time
                }
                Call::Ask(log_shipper, store, question) => {
                    trace!(
                        self,
                        "{log_shipper} asks store {store} ({token}) {question:?}"
                    );
                    self.note_consistent_point(log_shipper, token, &question);
                    let node = self.node_of(store).expect("a store of the description");
                    if !(is_barrier && self.hides_new_leader(store)) {
                        self.send_for_backup(
                            late,
                            BackupEvent::Question {
                                node,
                                token,
                                question,
                            },
                        );
                    }
                    ANSWER_TIME_MAX
                }
            };
            self.schedule.after(
                late + wait,
                Event::Backup(BackupEvent::Answer(token, Err("no answer".into()))),
            );
        }
    }

    /// Whether the log shipper does not reach this store now. That is so while it leads a range in which another store still believes to lead.
    fn hides_new_leader(&self, store: StoreId) -> bool {
        let led = self.led();
        let is_deposed = |other: StoreId, route: &Route| {
            let is_taken =
                |(range, leader): &Led| range.id == route.range.id && leader.store == store;
            route.leader.is_some_and(|hint| hint.store == other) && led.iter().any(is_taken)
        };
        let others = self
            .nodes
            .iter()
            .filter(|node| node.store != store && !self.healed);
        let mut others =
            others.filter_map(|node| Some((node.store, node.process.as_ref()?.shared().routes())));
        others.any(|(other, routes)| routes.iter().any(|route| is_deposed(other, route)))
    }

    /// Notes when the barriers and the releases of a consistent point leave.
    fn note_consistent_point(
        &mut self,
        log_shipper: Rc<str>,
        token: u64,
        question: &question::Kind,
    ) {
        self.position += 1;
        let backups = self.backups.as_mut().expect("a run with a backup");
        match question {
            question::Kind::Barrier(barrier) if barrier.id != 0 => {
                let new = || ConsistentPoint {
                    log_shipper,
                    time_ms: EPOCH_MS + self.schedule.now() / MS,
                    positions: (self.position, 0),
                    table: self.tasks.as_ref().and_then(|it| it.usable_record()),
                };
                backups
                    .consistent_points
                    .entry(barrier.id)
                    .or_insert_with(new);
                backups
                    .reporting
                    .extend((barrier.limit_us == 0).then_some((token, barrier.id)));
            }
            question::Kind::Release(id) => self.end_consistent_point(*id),
            _ => {}
        }
    }

    fn end_consistent_point(&mut self, id: u64) {
        let backups = self.backups.as_mut().expect("a run with a backup");
        let point = backups.consistent_points.get_mut(&id);
        if let Some(point) = point.filter(|it| it.positions.1 == 0) {
            point.positions.1 = self.position;
            let table = self.tasks.as_ref().and_then(|it| it.usable_record());
            let indexes = table.map_or(Vec::new(), |table| table.indexes);
            if let Some(table) = &mut point.table {
                table.indexes.retain(|it| indexes.contains(it));
            }
        }
    }
}
