//! The [`ExternalStorage`] of simulated nodes: archives in a target that fails, and a bucket whose files need no parsing.

use super::{draw_settings, listing};
use crate::cluster::Cluster;
use crate::effects::RpcRequest;
use crate::world::runtime::SimWorld;
use bytes::Bytes;
use futures::future::{BoxFuture, LocalBoxFuture};
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use prost::Message;
use rangekv_backup::Error;
use rangekv_backup::archive::{Archive, EncryptionKeys};
use rangekv_backup::environment::{ArchiveStorage, CallFuture, DestinationCluster, SourceCluster};
use rangekv_backup::log_shipper::Settings;
use rangekv_backup::replay::{ArchiveReplay, KeyMapping, ReplayedChanges};
use rangekv_backup::restore::{BulkLoader, RestoreTarget, everything, table};
use rangekv_model_dynamo::item_codec::encode_item;
use rangekv_model_dynamo::keys;
use rangekv_node::backups::continuous::ContinuousBackupTask;
use rangekv_node::backups::storage::{ExternalStorage, TableTransferResult};
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::jobs::external::ProgressCell;
use rangekv_node::world::World;
use rangekv_proto::StoreId;
use rangekv_proto::backup::{
    Answer, Describe, Description, Outcome, Standby, TableTransfer, answer, order, question,
};
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::json;
use rangekv_router_dynamo::transfers::ImportInput;
use serde_json::{Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The name of the bucket. Its files have the first [`FILE_ITEMS`] items. Under the prefix [`DAMAGED`], the last file can't be read.
pub(crate) const BUCKET: &str = "files";
pub(crate) const FILE_ITEMS: u64 = 20;
pub(crate) const DAMAGED: &str = "damaged";

/// The id of the archive that a standby follows.
pub(crate) const SOURCE: &str = "source";

/// The id of the directory under the mount point.
pub(super) const OWN_DISK: &str = "own disk";

/// The item with this number.
pub(crate) fn item(n: u64) -> Json {
    json!({ "pk": { "N": n.to_string() }, "g": { "N": (n % 3).to_string() } })
}

/// What all nodes share.
#[derive(Default)]
pub(crate) struct Archives {
    /// Objects, by the ids of their archives.
    pub objects: BTreeMap<String, BTreeMap<String, Bytes>>,
    pub is_healed: bool,
    /// Nodes start without `--backup-to` from now on.
    pub is_ended: bool,
    /// The addresses of the nodes that see their own disk in place of the target.
    pub unmounted: BTreeSet<String>,
    /// The address of the node that has last run a standby's job.
    pub follower: String,
    /// The target takes no new object.
    pub is_full: bool,
}

#[derive(Clone)]
struct SimStorage {
    world: SimWorld,
    address: String,
    book: Arc<AddressBook>,
    archives: Arc<Mutex<Archives>>,
}

impl Cluster {
    /// In a run with archives: gives a running node its storage. In most seeds, one of them lacks `--backup-to`.
    pub(crate) fn start_backup_task(&mut self, node: usize) {
        let (Some(archives), Some(process)) = (&self.archives, &self.nodes[node].process) else {
            return;
        };
        let storage = Arc::new(SimStorage {
            world: process.machine.world.clone(),
            address: crate::startup::address(node),
            book: process.node.book.clone(),
            archives: archives.clone(),
        });
        let has_target = !archives.lock().is_ended && node as u64 != self.seed % 5;
        let backup = has_target.then(|| ContinuousBackupTask {
            storage: storage.clone(),
            target: "the target".into(),
            settings: Settings {
                full_backup_after_bytes: draw_settings(self.seed).full_backup_after_bytes,
                object_bytes: draw_settings(self.seed).object_bytes,
                ..Settings::continuous(format!("n{node}"), 3_600_000)
            },
        });
        let task = process.node.backup_task(storage, backup);
        process.machine.world.spawn(task.map(|why| panic!("{why}")));
    }
}

impl SimStorage {
    fn rest(&self, below_ms: u64) -> BoxFuture<'static, ()> {
        self.world
            .sleep(Duration::from_millis(self.world.random() % below_ms))
    }

    /// True once in so many calls, while the faults last.
    fn fails(&self, once_in: u64) -> bool {
        !self.archives.lock().is_healed && self.world.random().is_multiple_of(once_in)
    }

    fn call<M: Message + Default>(&self, address: String, request: RpcRequest) -> CallFuture<M> {
        let reply = self.world.request(address, request, Duration::from_secs(2));
        Box::pin(async {
            Ok(M::decode(reply.await.map_err(|it| it.message().to_owned())?).expect("a reply"))
        })
    }
}

impl ExternalStorage for SimStorage {
    fn connect(&self) -> Rc<dyn DestinationCluster> {
        Rc::new(self.clone())
    }

    fn archive(&self, id: &str) -> Result<Archive, Error> {
        let target = Rc::new(SimTarget(self.clone(), id.into()));
        Ok(Archive::new(target, EncryptionKeys::default()))
    }

    fn followed(&self, standby: &Standby) -> Result<Archive, Error> {
        self.archives.lock().follower.clone_from(&self.address);
        self.archive(&standby.target)
    }

    /// Objects are written at once here.
    fn remove_partial_objects(&self, _: &str) -> std::io::Result<()> {
        Ok(())
    }

    fn import<'a>(
        &'a self,
        site: RestoreTarget<'a>,
        (table, loader): (&'a TableRecord, &'a mut BulkLoader<'_>),
        input: &'a ImportInput,
        mut job: TableTransfer,
    ) -> LocalBoxFuture<'a, Result<TableTransferResult, Error>> {
        Box::pin(async move {
            let scope = loader.record.scope.clone().expect("a table");
            loader.clear(&scope, [everything()]).await?;
            while job.items < FILE_ITEMS {
                self.rest(400).await;
                loader.note().await?;
                let current = table::current(site, table.id).await?;
                current.ok_or(Error::Refused("its table was deleted".into()))?;
                let mut changes = ReplayedChanges::default();
                for n in job.items..job.items + 5 {
                    let item = json::item(&item(n)).expect("an item");
                    let key = keys::item(table.id, &item["pk"], None);
                    changes.writes.push((key, Some(encode_item(&item).into())));
                }
                changes.writes.sort();
                loader.apply(&changes, &scope).await?;
                job.items += 5;
            }
            Ok((input.prefix != DAMAGED)
                .then_some(job)
                .ok_or("a file is damaged".into()))
        })
    }

    /// Counts the items that the table has ever had up to that point.
    fn export<'a>(
        &'a self,
        mut job: TableTransfer,
        _: &'a str,
        _: &'a ProgressCell,
        _: &'a dyn Fn() -> bool,
    ) -> LocalBoxFuture<'a, TableTransferResult> {
        let export = async move {
            let (archive, mut items) = (self.archive("")?, BTreeSet::new());
            let point = archive
                .point(&archive.list(0).await?, Some(job.export_ms))
                .await?;
            let mapping = KeyMapping::Tables([(job.table_id, job.table_id)].into());
            let mut replay = ArchiveReplay::of_point(&archive, &point, &mapping, point.start)?;
            while let Some(changes) = replay.next().await? {
                items.extend(changes.writes.into_iter().map(|it| it.0));
            }
            job.items = items.len() as u64;
            Ok(job)
        };
        Box::pin(export.map_err(|error: Error| error.to_string()))
    }
}

impl SourceCluster for SimStorage {
    fn describe(&self) -> CallFuture<Description> {
        let question = RpcRequest::Question(question::Kind::Describe(Describe {}));
        let answer = self.call(self.address.clone(), question);
        Box::pin(answer.map_ok(|it: Answer| match it.kind {
            Some(answer::Kind::Description(description)) => description,
            other => panic!("{other:?} is no description"),
        }))
    }

    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind> {
        let Some(address) = self.book.grpc(store) else {
            return Box::pin(async { Err("its address is not known".into()) });
        };
        let answer = self.call(address, RpcRequest::Question(question));
        Box::pin(answer.map_ok(|it: Answer| it.kind.expect("an answer")))
    }
}

impl DestinationCluster for SimStorage {
    /// Some orders arrive seconds after their connection has broken.
    fn order(&self, order: order::Kind) -> CallFuture<Outcome> {
        let (this, address, order) = (
            self.clone(),
            self.address.clone(),
            RpcRequest::Order(order.into()),
        );
        if !self.fails(25) {
            return self.call(address, order);
        }
        let send = move |()| drop(this.call::<Outcome>(address, order));
        self.world.spawn(self.rest(4_000).map(send));
        Box::pin(async { Err("the connection broke".into()) })
    }
}

/// The archive with this id.
struct SimTarget(SimStorage, String);

impl SimTarget {
    fn is_mounted(&self) -> bool {
        !self.0.archives.lock().unmounted.contains(&self.0.address)
    }

    /// Does `work` after a while. The call may fail before that, or afterwards.
    fn later<T>(
        &self,
        name: &str,
        work: impl FnOnce(&mut BTreeMap<String, Bytes>, String) -> T + 'static,
    ) -> CallFuture<T> {
        let id = if self.is_mounted() {
            self.1.as_str()
        } else {
            OWN_DISK
        };
        let (storage, id, name) = (self.0.clone(), id.to_owned(), name.to_owned());
        Box::pin(async move {
            storage.rest(40).await;
            // A standby that is promoted does without a target that keeps failing.
            let once_in = if id == SOURCE { 600 } else { 60 };
            let work = || work(storage.archives.lock().objects.entry(id).or_default(), name);
            let done = (!storage.fails(once_in))
                .then(work)
                .filter(|_| !storage.fails(once_in));
            done.ok_or("the target does not answer".into())
        })
    }
}

impl ArchiveStorage for SimTarget {
    fn name(&self) -> &str {
        "the target"
    }

    fn create(&self, name: &str, bytes: Bytes) -> CallFuture<bool> {
        let is_full = self.0.archives.lock().is_full;
        let is_mounted = self.is_mounted();
        let created = self.later(name, move |all, name| {
            if is_full {
                return Err("no space is left");
            }
            // The unmounting has met a write. A new archive begins with its marker.
            if !is_mounted && all.is_empty() && name != "README" {
                return Err("the file handle is stale");
            }
            Ok(!all.contains_key(&name) && all.insert(name, bytes).is_none())
        });
        Box::pin(async { created.await?.map_err(String::from) })
    }

    fn get(&self, name: &str) -> CallFuture<Option<Bytes>> {
        self.later(name, |all, name| all.get(&name).cloned())
    }

    fn list(&self, after: &str) -> CallFuture<Vec<(String, u64)>> {
        self.later(after, |all, after| listing(all, &after))
    }

    fn delete(&self, name: &str) -> CallFuture<()> {
        self.later(name, |all, name| drop(all.remove(&name)))
    }
}
