//! Restores an archive into the cluster, by the product's own loader: one database, all of it, or as a standby that is promoted.
//!
//! The archive grows meanwhile, its newest object is replaced, and a standby may lose it in the middle of a load. The restore often
//! begins while a store is down. It is killed and run again, at times beside a rival, and some loads and copies of other orders arrive
//! seconds late. Clients read all the time, and write once they have seen data. The checks:
//! - half a restore never serves: all that a client reads is of the point at which the restore ends.
//! - At the end the cluster has exactly the records of that point, and what clients have written. No late load has overwritten either.
//! - A standby has each point that was stored before its promotion, even if one node has lost its mount. Without its archive, it still opens.
//! - No store has a loaded record before it has the closing on its disk.
//! - A point in the middle of an import is refused.

use super::clients::Notes;
use super::gateway::{Call, TaskGateway};
use crate::backups::storage::SOURCE;
use crate::world::schedule::{MS, SEC};
use bytes::Bytes;
use futures::future::{Either, LocalBoxFuture, select};
use futures::{FutureExt, join};
use rangekv_backup::Error;
use rangekv_backup::archive::writer::ArchiveWriter;
use rangekv_backup::archive::{Archive, EncryptionKeys};
use rangekv_backup::closed_scopes::{self, CLUSTER};
use rangekv_backup::environment::{
    self, ArchiveStorage, BackupEnvironment, DestinationCluster, SourceCluster,
};
use rangekv_backup::restore::{
    BulkLoader, RestoreObserver, RestoreScope, RestoreTarget, everything, restore, standby,
};
use rangekv_model_redis::layout::{keys, value};
use rangekv_node::Node;
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::backups::requests::describe;
use rangekv_node::tables::DynamoBackend;
use rangekv_proto::backup::{
    Catalog, Description, Outcome, Standby, answer, load, order, question,
};
use rangekv_proto::{ClusterVersion, StoreId};
use rangekv_router_redis::reply;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// Key 0 holds the number of the point. Clients read the even keys, and write the odd ones.
const KEYS: u64 = 40;

/// The copy of a write of the restore's record is at most so late, ns.
const COPY_LATE_MAX: u64 = 4 * SEC;

/// The value that clients write.
const WRITTEN: u64 = u64::MAX;

/// The number of the point that has last written each key.
type Contents = BTreeMap<u64, u64>;

fn record_key(key: u64) -> Bytes {
    keys::record_key(keys::Database::new(0), format!("k{key}").as_bytes())
}

fn record(number: u64) -> Bytes {
    value::string(0, None, &[number.to_string().as_bytes()])
}

struct Scenario<'a> {
    gateway: &'a TaskGateway,
    notes: &'a Notes,
    part: RestoreScope,
    is_standby: bool,
    is_lost: Cell<bool>,
    /// By their numbers.
    points: RefCell<Vec<Contents>>,
    /// The newest point that is stored, and the oldest at which the restore may end.
    stored: Cell<usize>,
    least: Cell<usize>,
    is_restored: Cell<bool>,
}

/// The source's side of the archive.
struct History {
    writer: ArchiveWriter,
    /// For each object: the number of its point, and its full backup.
    objects: Vec<(usize, u64)>,
}

/// Checks fenced-gets-no-data, from the first closing until a node hears of its end.
#[derive(Default)]
pub(super) struct FenceCheck {
    pub has_begun: bool,
    has_ended: bool,
}

impl FenceCheck {
    /// For each round of a store, since a load may be the last step of a restore.
    pub fn check(&mut self, node: &Node) {
        self.has_ended |= closed_scopes::ended(&node.metadata.latest().records) > 0;
        if self.has_ended {
            return;
        }
        let is_aware = !closed_scopes::restores(&node.metadata.durable().records).is_empty();
        self.has_begun |= is_aware;
        let has_data = || (0..KEYS).any(|key| node.engine.get(&record_key(key)).is_some());
        assert!(
            is_aware || !self.has_begun || !has_data(),
            "{} has loaded records, and knows of no closing",
            node.identity.name
        );
    }
}

/// All tasks, up to their last checks.
pub(super) async fn run(gateway: &TaskGateway, notes: &Notes) {
    let (cluster, database) = (
        RestoreScope::Cluster { users: false },
        RestoreScope::Database { from: 0, to: 0 },
    );
    let kind = gateway.draw(4);
    let it = Scenario {
        gateway,
        notes,
        part: if kind == 0 { database } else { cluster },
        is_standby: kind >= 2,
        is_lost: Cell::new(false),
        points: RefCell::default(),
        stored: Cell::new(0),
        least: Cell::new(0),
        is_restored: Cell::new(false),
    };
    let mut history = History {
        writer: it.writer().await,
        objects: Vec::new(),
    };
    for _ in 0..2 + gateway.draw(20) {
        it.add_point(&mut history).await;
    }
    it.least.set(it.stored.get());
    let (.., (seen, written)) = join!(
        it.keep_storing(history),
        it.restore_keys(),
        it.keep_restoring(),
        it.promote(),
        it.use_data()
    );
    gateway.wait_for_late_writes().await;
    super::restore_keys::clean_up(gateway).await;

    let mut found = gateway.redis_records().await;
    let points = it.points.take();
    let is_reached = |n: &usize| found.get(&record_key(0)) == Some(&record(*n as u64));
    let reached = (it.least.get()..points.len()).find(is_reached);
    let point = &points[reached
        .unwrap_or_else(|| panic!("the restore has ended before point {}", it.least.get()))];
    for (key, shown) in &seen {
        assert_eq!(
            shown.as_ref(),
            point.get(key),
            "a client has read k{key} of half a restore"
        );
    }
    for key in 0..KEYS {
        let found = found.remove(&record_key(key));
        let is_written = written
            .get(&key)
            .is_some_and(|is_sure| *is_sure || found == Some(record(WRITTEN)));
        let expected = if is_written {
            Some(WRITTEN)
        } else {
            point.get(&key).copied()
        };
        assert_eq!(found, expected.map(record), "k{key} after the restore");
    }
    assert_eq!(found, BTreeMap::new(), "records of no key");
    notes.entries.set(seen.len() as u64);
    // The last scan of the run expects none of these keys.
    for key in 0..KEYS {
        while !gateway
            .redis(&format!("DEL k{key}"))
            .await
            .is_ok_and(|it| reply::int(&it).is_some())
        {
            gateway.rest(100 * MS).await;
        }
    }
}

impl Scenario<'_> {
    fn archive(&self) -> Archive {
        Archive::new(
            Rc::new(Bucket(self.gateway.clone())),
            EncryptionKeys::default(),
        )
    }

    fn site(&self) -> RestoreTarget<'_> {
        RestoreTarget {
            destination: self.gateway,
            world: self.gateway,
        }
    }

    async fn writer(&self) -> ArchiveWriter {
        let (archive, world) = (Rc::new(self.archive()), Rc::new(self.gateway.clone()));
        let open = ArchiveWriter::open(archive, world, 1, "the source".into());
        open.await.expect("the bucket works").0
    }

    /// Adds points until the restore has ended, or the archive is lost.
    async fn keep_storing(&self, mut history: History) {
        let (gateway, bucket) = (self.gateway, Bucket(self.gateway.clone()));
        let loses = self.is_standby && gateway.draw(2) == 0;
        while !self.is_restored.get() {
            gateway.rest(SEC).await;
            if gateway.draw(4) == 0 && history.objects.len() > 2 && !self.notes.stop.get() {
                // Another object takes the number and the time of the newest one.
                history.objects.pop();
                let (before, _) = history.objects[history.objects.len() - 1];
                self.stored.set(before);
                self.least.set(self.least.get().min(before));
                let name = format!("{:012}", history.objects.len() + 1);
                bucket.delete(&name).await.expect("the bucket works");
                history.writer = self.writer().await;
            }
            self.add_point(&mut history).await;
            if loses && self.stop_job_between_points().await {
                self.is_lost.set(true);
                self.least.set(1);
                return gateway.world().archives.lock().objects.clear();
            }
        }
    }

    /// Takes the record from the standby's job while that applies changes, as the crash of its node would. Returns whether it has.
    async fn stop_job_between_points(&self) -> bool {
        for _ in 0..30 {
            self.gateway.rest(20 * MS).await;
            let record = self.site().record(CLUSTER).await.ok().flatten();
            if let Some(record) = record.filter(|it| it.is_staged) {
                return BulkLoader::take_over(self.site(), CLUSTER, record)
                    .await
                    .is_ok();
            }
        }
        false
    }

    /// Stores an object with some changes, or with a new full backup. The source imports at its first point.
    async fn add_point(&self, History { writer, objects }: &mut History) {
        let (gateway, number) = (self.gateway, self.points.borrow().len() as u64);
        let (before, mut full_backup) = objects.last().copied().unwrap_or_default();
        let mut contents = self
            .points
            .borrow()
            .get(before)
            .cloned()
            .unwrap_or_default();
        let mut changed = BTreeSet::from_iter((0..12).map(|_| gateway.draw(KEYS)).chain([0]));
        for key in &changed {
            match gateway.draw(4) {
                0 if *key > 0 => contents.remove(key),
                _ => contents.insert(*key, number),
            };
        }
        if number == 0 || gateway.draw(10) == 0 {
            (full_backup, changed) = (writer.number(), contents.keys().copied().collect());
            writer.clear(everything());
        }
        for key in changed {
            writer.write(
                &record_key(key),
                contents.get(&key).map(|n| record(*n)).as_deref(),
            );
        }
        objects.push((number as usize, full_backup));
        writer.point(
            1_000 * objects.len() as u64,
            full_backup,
            ClusterVersion::CURRENT.0,
            Catalog {
                closed_databases: (number == 0).into(),
                // A change of this makes a standby load everything again.
                has_separate_databases: number > 3,
                ..Catalog::default()
            },
        );
        self.points.borrow_mut().push(contents);
        writer.store(None).await.expect("the bucket works");
        self.stored.set(number as usize);
    }

    /// Runs the command until it succeeds, as an administrator does.
    async fn keep_restoring(&self) {
        let during_import = (self.part, Some(1_000));
        match restore(self.site(), &self.archive(), during_import, self).await {
            Err(Error::Refused(why)) if why.contains("still loading database 0") => {}
            Err(error)
                if !matches!(error, Error::Refused(_)) || error.to_string().contains("version") => {
            }
            other => panic!("the restore of half an import gives {other:?}"),
        }
        // Until a store does not answer.
        for n in 0..self.gateway.draw(2) * 60 {
            let (asked, late) = (
                self.gateway.description(Some(StoreId(1 + n % 3))),
                self.gateway.sleep(300_000),
            );
            if !matches!(select(asked, late).await, Either::Left((Ok(_), _))) {
                break;
            }
            self.gateway.rest(100 * MS).await;
        }
        let rival = async {
            while self.gateway.draw(3) == 0 && !self.notes.stop.get() {
                self.gateway.rest(4 * SEC).await;
                self.try_restore().await;
            }
        };
        let own = || async {
            while !self.try_restore().await {
                self.gateway.rest(500 * MS).await;
            }
        };
        join!(own(), rival);
        // The rival may have closed the data again, and been killed before it found that it is not empty.
        own().await;
        self.is_restored.set(true);
    }

    /// Returns whether the data is restored and open.
    async fn try_restore(&self) -> bool {
        let (site, archive) = (self.site(), self.archive());
        let command = async {
            if !self.is_standby {
                return restore(site, &archive, (self.part, None), self)
                    .await
                    .map(drop);
            }
            // The job does the rest, so the command is run again only now and then.
            let is_begun = site.record(CLUSTER).await?.is_some_and(|it| it.is_checked);
            if !self.is_lost.get() && (!is_begun || self.gateway.draw(4) == 0) {
                let standby = Standby {
                    target: SOURCE.into(),
                    ..Standby::default()
                };
                standby::begin(site, &archive, standby, self).await?;
            }
            while site.record(CLUSTER).await?.is_some() {
                self.gateway.rest(SEC).await;
            }
            Ok(())
        };
        let killed = async {
            self.gateway
                .rest([SEC, 5 * SEC, 30 * SEC][self.gateway.draw(3) as usize])
                .await;
            if self.notes.stop.get() {
                std::future::pending::<()>().await;
            }
        };
        let (restore, killed) = (pin!(command), pin!(killed));
        let Either::Left((ended, _)) = select(restore, killed).await else {
            return false;
        };
        self.gateway
            .trace(format_args!("the restore ends: {ended:?}"));
        match ended {
            Ok(()) => true,
            // An earlier run has finished, and its administrator has not heard so.
            Err(Error::Refused(why)) => why.contains("is not empty"),
            // Objects are replaced under it.
            _ => false,
        }
    }

    /// Other databases serve while one is restored.
    async fn restore_keys(&self) {
        if let RestoreScope::Database { .. } = self.part {
            // The second object is never replaced.
            let point = (2_000, self.points.borrow()[1].clone());
            super::restore_keys::run(self.gateway, &self.archive(), &point).await;
        }
    }

    async fn promote(&self) {
        if !self.is_standby {
            return;
        }
        self.gateway.rest(20 * SEC).await;
        if self.stored.get().is_multiple_of(3) {
            self.unmount_follower().await;
        }
        if !self.is_lost.get() {
            self.least.set(self.stored.get());
        }
        while !self.is_restored.get() {
            self.gateway
                .insist(|ranges| async move { ClusterAdmin::of(&ranges.node).promote().await })
                .await;
            self.gateway.rest(SEC).await;
        }
    }

    /// Takes the archive from the one node that runs the job. It waits for the end of the faults, which could keep the others from trying.
    async fn unmount_follower(&self) {
        while !self.notes.stop.get() {
            self.gateway.rest(SEC).await;
        }
        let archives = self.gateway.world().archives.clone();
        let follower = archives.lock().follower.clone();
        archives.lock().unmounted.insert(follower);
        self.gateway.rest(3 * SEC).await;
    }

    /// Returns what reads have shown from the first value on, and the keys that were written, with whether that is certain.
    async fn use_data(&self) -> (BTreeSet<(u64, Option<u64>)>, BTreeMap<u64, bool>) {
        let (mut seen, mut written) = (BTreeSet::new(), BTreeMap::new());
        while !(self.notes.stop.get() && self.is_restored.get()) {
            self.gateway.rest(40 * MS).await;
            let key = self.gateway.draw(KEYS / 2) * 2;
            if !seen.is_empty() && written.len() < 8 {
                let reply = self
                    .gateway
                    .redis(&format!("SET k{} {WRITTEN}", key + 1))
                    .await;
                *written.entry(key + 1).or_default() |= reply.is_ok_and(|it| it == "+OK\r\n");
            }
            let reply = self.gateway.redis(&format!("GET k{key}")).await;
            let Some(reply) = reply.ok().filter(|it| !it.starts_with(b"-LOADING")) else {
                continue;
            };
            let shown = reply::bulk(&reply).expect("a string, or nil");
            if shown.is_some() || !seen.is_empty() {
                seen.insert((
                    key,
                    shown.map(|it| String::from_utf8_lossy(&it).parse().expect("a number")),
                ));
            }
        }
        (seen, written)
    }
}

impl RestoreObserver for Scenario<'_> {
    fn chosen(&self, _: u64, resumes: bool) {
        self.notes
            .resumed
            .set(self.notes.resumed.get() + u64::from(resumes));
    }
}

impl BackupEnvironment for TaskGateway {
    fn now_us(&self) -> u64 {
        self.world().now / 1_000
    }

    fn sleep(&self, us: u64) -> LocalBoxFuture<'static, ()> {
        let gateway = self.clone();
        Box::pin(async move { drop(gateway.call(Call::Sleep(us * 1_000)).await) })
    }

    fn random(&self) -> u128 {
        self.draw(u64::MAX).into()
    }
}

impl TaskGateway {
    fn description(&self, store: Option<StoreId>) -> environment::CallFuture<Description> {
        let gateway = self.clone();
        Box::pin(async move {
            let asked = gateway.on_node(store, |ranges| async move { describe(&ranges.node) });
            asked.await.ok_or_else(|| "no answer".into())
        })
    }
}

impl SourceCluster for TaskGateway {
    fn describe(&self) -> environment::CallFuture<Description> {
        self.description(None)
    }

    fn ask(
        &self,
        store: StoreId,
        question: question::Kind,
    ) -> environment::CallFuture<answer::Kind> {
        assert!(
            matches!(question, question::Kind::Describe(_)),
            "a restore asks {question:?}"
        );
        let description = self.description(Some(store));
        Box::pin(async { description.await.map(answer::Kind::Description) })
    }
}

impl DestinationCluster for TaskGateway {
    fn order(&self, order: order::Kind) -> environment::CallFuture<Outcome> {
        let writes = matches!(&order, order::Kind::Load(it) if matches!(it.kind, Some(load::Kind::Put(_) | load::Kind::Clear(_))));
        let is_healed = self.world().is_healed;
        let late = (writes && !is_healed && self.draw(10) == 0)
            .then(|| Duration::from_nanos(self.draw(4 * SEC)));
        self.trace(format_args!(
            "the restore orders, late by {late:?}: {order:?}"
        ));
        self.world().loads_under_faults += u64::from(writes && !is_healed);
        let is_copied = matches!(order, order::Kind::SetRestore(_)) && !is_healed;
        let copy = is_copied.then(|| Duration::from_nanos(self.draw(COPY_LATE_MAX)));
        let serve = move |ranges: DynamoBackend| async move {
            let answer = |order, delay| {
                let node = ranges.node.clone();
                async move {
                    node.world.sleep(delay).await;
                    ClusterAdmin::of(&node).answer_restore(order).await
                }
            };
            let world = &ranges.node.world;
            if let Some(delay) = late {
                world.spawn(answer(order, delay).map(drop));
                return Err("the connection broke".into());
            }
            let cluster = ClusterAdmin::of(&ranges.node);
            let answered = cluster.answer_restore(order.clone()).await;
            if let (Some(delay), Ok(_)) = (copy, &answered) {
                world.spawn(answer(order, delay).map(drop));
            }
            answered.map_err(|failure| failure.to_string())
        };
        let gateway = self.clone();
        Box::pin(async move { gateway.on_node(None, serve).await.ok_or("no answer")? })
    }
}

/// A slow bucket. Runs with a backup have one that fails.
struct Bucket(TaskGateway);

impl Bucket {
    fn later<T>(
        &self,
        name: &str,
        work: impl FnOnce(&mut BTreeMap<String, Bytes>, String) -> T + 'static,
    ) -> environment::CallFuture<T> {
        let (gateway, name) = (self.0.clone(), name.to_owned());
        Box::pin(async move {
            gateway.rest(10 * MS).await;
            let archives = gateway.world().archives.clone();
            let mut archives = archives.lock();
            Ok(work(
                archives.objects.entry(SOURCE.into()).or_default(),
                name,
            ))
        })
    }
}

impl ArchiveStorage for Bucket {
    fn name(&self) -> &str {
        "the bucket"
    }

    fn create(&self, name: &str, bytes: Bytes) -> environment::CallFuture<bool> {
        self.later(name, |all, name| {
            !all.contains_key(&name) && all.insert(name, bytes).is_none()
        })
    }

    fn get(&self, name: &str) -> environment::CallFuture<Option<Bytes>> {
        self.later(name, |all, name| all.get(&name).cloned())
    }

    fn list(&self, after: &str) -> environment::CallFuture<Vec<(String, u64)>> {
        self.later(after, |all, after| crate::backups::listing(all, &after))
    }

    fn delete(&self, name: &str) -> environment::CallFuture<()> {
        self.later(name, |all, name| drop(all.remove(&name)))
    }
}
