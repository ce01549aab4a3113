//! Backs up, restores, imports and exports tables through DynamoDB's operations. The nodes run the continuous backup and all jobs.
//!
//! A writer adds the items 0, 1, 2 … to one table, so each of its states is a number. Some jobs are cancelled, and some tables and backups
//! are deleted. The checks:
//! - A table that clients can use is complete: it and its index have all items that were acknowledged before the request, and no gap.
//! - What a client writes to it then stays.
//! - Each job ends, and a request that was accepted gets its table unless somebody interferes. A cancelled one never does.
//! - The status of an import says whether its table exists. Deleted tables leave no records.

use super::clients::{Notes, definitions, integer, schema};
use super::gateway::TaskGateway;
use crate::backups::storage::{BUCKET, DAMAGED, FILE_ITEMS, item};
use crate::world::schedule::{MS, SEC};
use futures::join;
use rangekv_backup::restore::{RestoreTarget, everything, table};
use rangekv_node::admin::jobs;
use rangekv_proto::backup::table_backup::State;
use rangekv_proto::backup::{Scope, TableTransfer, load};
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::backend::Backend;
use rangekv_router_dynamo::error::Exception;
use rangekv_router_dynamo::transfers::request_of;
use serde_json::{Value as Json, json};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

const SOURCE: &str = "source";

/// What is known of a table that was asked for.
#[derive(Clone, Debug)]
struct Expected {
    items: RangeInclusive<u64>,
    is_accepted: bool,
    may_be_removed: bool,
    is_cancelled: bool,
    /// It was checked, and a client has deleted its item 0 since.
    is_used: bool,
}

struct Scenario<'a> {
    gateway: TaskGateway,
    notes: &'a Notes,
    /// Items of the source that are acknowledged.
    written: Cell<u64>,
    expected: RefCell<BTreeMap<String, Expected>>,
    /// Of all tables that the catalog has shown.
    ids: RefCell<BTreeSet<u32>>,
}

fn definition(name: &str) -> Json {
    json!({
        "TableName": name, "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{ "AttributeName": "pk", "KeyType": "HASH" }], "AttributeDefinitions": definitions(&["pk"]),
    })
}

fn is_usable(table: &TableRecord) -> bool {
    !table.creating && !table.deleting
}

/// All tasks, up to their last checks.
pub(super) async fn run(gateway: &TaskGateway, notes: &Notes) {
    let it = Scenario {
        gateway: gateway.of_nodes(),
        notes,
        written: Cell::new(0),
        expected: RefCell::default(),
        ids: RefCell::default(),
    };
    gateway.skip_first_table_id().await;
    let mut create = definition(SOURCE);
    create["AttributeDefinitions"] = definitions(&["pk", "g"]);
    create["GlobalSecondaryIndexes"] = json!([{ "IndexName": "by-g", "KeySchema": schema("g", "pk"), "Projection": { "ProjectionType": "ALL" } }]);
    while !it.tables().await.iter().any(is_usable) {
        it.ask("CreateTable", &create).await;
        gateway.rest(300 * MS).await;
    }
    let user = async {
        while !notes.stop.get() {
            gateway.rest(400 * MS).await;
            it.use_new_tables().await;
        }
    };
    join!(
        it.write(),
        it.request("one"),
        it.request("two"),
        it.interfere(),
        user
    );
    gateway.wait_for_late_writes().await;
    it.check_end().await;
}

impl Scenario<'_> {
    async fn ask(&self, operation: &str, request: &Json) -> Option<Json> {
        let answer = self.gateway.ask(operation, request).await;
        self.gateway
            .trace(format_args!("{operation} {request}: {answer:?}"));
        answer
            .inspect_err(|it| assert_ne!(it.kind, Exception::Validation, "{operation}: {it:?}"))
            .ok()
    }

    async fn tables(&self) -> Vec<TableRecord> {
        let all = self
            .gateway
            .insist(|it| async move { it.tables().await })
            .await;
        self.ids.borrow_mut().extend(all.iter().map(|it| it.id));
        all
    }

    async fn transfers(&self) -> Vec<TableTransfer> {
        self.gateway
            .insist(|it| async move { it.transfers().await })
            .await
    }

    fn expected(&self, name: &str) -> RefMut<'_, Expected> {
        RefMut::map(self.expected.borrow_mut(), |all| {
            all.get_mut(name).expect("it was asked for")
        })
    }

    async fn write(&self) {
        while !self.notes.stop.get() {
            self.gateway.rest(400 * MS).await;
            let put = json!({ "TableName": SOURCE, "Item": item(self.written.get()) });
            if self.ask("PutItem", &put).await.is_some() {
                self.written.set(self.written.get() + 1);
            }
        }
    }

    async fn request(&self, client: &str) {
        let recovery = json!({ "TableName": SOURCE, "PointInTimeRecoverySpecification": { "PointInTimeRecoveryEnabled": true } });
        let mut has_recovery = false;
        for n in (0..).take_while(|_| !self.notes.stop.get()) {
            self.gateway.rest(3 * SEC).await;
            let (name, least) = (format!("{client}-{n}"), self.written.get());
            match self.gateway.draw(7) {
                0..2 => self.back_up_and_restore(&name).await,
                2..4 => {
                    let prefix = if self.gateway.draw(5) == 0 {
                        DAMAGED
                    } else {
                        ""
                    };
                    let import = json!({
                        "S3BucketSource": { "S3Bucket": BUCKET, "S3KeyPrefix": prefix },
                        "InputFormat": "DYNAMODB_JSON", "TableCreationParameters": definition(&name),
                    });
                    self.create(&name, FILE_ITEMS..=FILE_ITEMS, "ImportTable", import)
                        .await;
                    self.expected(&name).is_cancelled |= prefix == DAMAGED;
                }
                _ if !has_recovery => {
                    has_recovery = self
                        .ask("UpdateContinuousBackups", &recovery)
                        .await
                        .is_some()
                }
                4..6 => {
                    let restore = json!({ "SourceTableName": SOURCE, "TargetTableName": name, "UseLatestRestorableTime": true });
                    self.create(
                        &name,
                        least..=u64::MAX,
                        "RestoreTableToPointInTime",
                        restore,
                    )
                    .await;
                }
                _ => {
                    let export = json!({ "TableArn": SOURCE, "S3Bucket": BUCKET, "S3Prefix": least.to_string() });
                    self.ask("ExportTableToPointInTime", &export).await;
                }
            }
        }
    }

    async fn back_up_and_restore(&self, name: &str) {
        let (least, backup) = (
            self.written.get(),
            json!({ "TableName": SOURCE, "BackupName": name }),
        );
        let Some(backup) = self.ask("CreateBackup", &backup).await else {
            return;
        };
        let (arn, items) = (
            &backup["BackupDetails"]["BackupArn"],
            least..=self.written.get() + 1,
        );
        let restore = json!({ "BackupArn": arn, "TargetTableName": name });
        let delete = async {
            self.gateway
                .rest([5 * MS, 3 * SEC][self.gateway.draw(2) as usize])
                .await;
            self.ask("DeleteBackup", &json!({ "BackupArn": arn })).await
        };
        join!(
            self.create(name, items, "RestoreTableFromBackup", restore),
            delete
        );
    }

    async fn create(&self, name: &str, items: RangeInclusive<u64>, operation: &str, request: Json) {
        let expected = Expected {
            items,
            is_accepted: false,
            may_be_removed: false,
            is_cancelled: false,
            is_used: false,
        };
        self.expected.borrow_mut().insert(name.into(), expected);
        let answer = self.ask(operation, &request).await;
        self.expected(name).is_accepted = answer.is_some();
    }

    /// Cancels the job of a table that is being loaded, or deletes the table.
    async fn interfere(&self) {
        while !self.notes.stop.get() {
            self.gateway.rest(8 * SEC).await;
            let mut loading = self.tables().await.into_iter().filter(|it| it.creating);
            let Some((restore, table)) = loading.find_map(|it| Some((it.restore.clone()?, it)))
            else {
                continue;
            };
            self.expected(&table.name).may_be_removed = true;
            if self.gateway.draw(3) == 0 {
                self.ask("DeleteTable", &json!({ "TableName": table.name }))
                    .await;
                continue;
            }
            let job = match &restore.import[..] {
                "" => format!("restore-{}", table.id),
                import => format!("import-{import}"),
            };
            let cancel = self
                .gateway
                .on_node(None, |it| async move { jobs::cancel(&it.node, &job).await });
            let is_cancelled = matches!(cancel.await, Some(Ok(_)));
            self.expected(&table.name).is_cancelled |= is_cancelled;
        }
    }

    async fn use_new_tables(&self) {
        for table in self
            .tables()
            .await
            .iter()
            .filter(|it| is_usable(it) && it.name != SOURCE)
        {
            let expected = self.expected(&table.name).clone();
            if expected.is_used || expected.may_be_removed || !self.check_items(table).await {
                continue;
            }
            let delete = json!({ "TableName": table.name, "Key": { "pk": item(0)["pk"] } });
            while self.ask("DeleteItem", &delete).await.is_none()
                && !self.expected(&table.name).may_be_removed
            {
                self.gateway.rest(100 * MS).await;
            }
            self.expected(&table.name).is_used = true;
        }
    }

    /// Returns false if the table can't be read.
    async fn check_items(&self, table: &TableRecord) -> bool {
        let name = &table.name;
        for index in table.indexes.iter().map(|it| Some(&it.name)).chain([None]) {
            let scan = json!({ "TableName": name, "IndexName": index });
            let Ok(page) = self.gateway.ask("Scan", &scan).await else {
                return false;
            };
            let mut found = page["Items"].as_array().expect("a page").clone();
            found.sort_by_key(|it| integer(&it["pk"]));
            let mut expected = self.expected(name);
            let first = u64::from(expected.is_used).min(*expected.items.end());
            let end = first + found.len() as u64;
            assert!(
                expected.items.contains(&end) && found == Vec::from_iter((first..end).map(item)),
                "table {name}, index {index:?}, has {} for {expected:?}",
                Json::from(found)
            );
            expected.items = end..=end;
        }
        true
    }

    /// Waits until all jobs have ended.
    async fn settle(&self) -> (Vec<TableTransfer>, Vec<TableRecord>) {
        let until = self.gateway.world().now + 90 * SEC;
        loop {
            let (transfers, tables) = (self.transfers().await, self.tables().await);
            let backups = self
                .gateway
                .insist(|it| async move { it.table_backups().await })
                .await;
            let left = (
                transfers.iter().find(|it| it.ended_ms == 0),
                tables.iter().find(|it| !is_usable(it)),
                backups.iter().find(|it| it.state() != State::Available),
            );
            if left == (None, None, None) {
                return (transfers, tables);
            }
            if self.gateway.world().now > until {
                let list = |it: rangekv_node::tables::DynamoBackend| async move {
                    jobs::list(&it.node, rangekv_node::admin::ClusterAdmin::of(&it.node)).await
                };
                panic!(
                    "a job does not end: {:?}\n{left:?}",
                    self.gateway.insist(list).await
                );
            }
            self.gateway.rest(2 * SEC).await;
        }
    }

    async fn check_end(&self) {
        let (transfers, tables) = self.settle().await;
        let mut deleted = self.ids.take();
        deleted.retain(|id| tables.iter().all(|it| it.id != *id));
        for (name, it) in self.expected.clone().into_inner() {
            let Some(table) = tables.iter().find(|it| it.name == name) else {
                assert!(
                    !it.is_accepted || it.may_be_removed || it.is_cancelled,
                    "table {name} is missing"
                );
                continue;
            };
            assert!(
                !it.is_cancelled,
                "table {name} exists, though its job was cancelled or has failed"
            );
            while !(it.is_used && it.may_be_removed || self.check_items(table).await) {
                self.gateway.rest(200 * MS).await;
            }
            self.notes.entries.set(self.notes.entries.get() + 1);
        }
        for it in transfers {
            let (is_done, exists) = (
                it.failure_code.is_empty(),
                tables.iter().any(|table| table.id == it.table_id),
            );
            if it.is_export {
                let least = request_of(&it)["S3Prefix"]
                    .as_str()
                    .and_then(|it| it.parse().ok());
                assert!(
                    !is_done || it.items >= least.expect("a number"),
                    "an export lacks items: {it:?}"
                );
            } else {
                let may_be_removed = self.expected(&it.table_name).may_be_removed;
                assert!(
                    is_done == exists || is_done && may_be_removed,
                    "the status of an import is wrong: {it:?}"
                );
            }
            self.notes
                .changes
                .set(self.notes.changes.get() + u64::from(is_done));
        }
        // The record of a load that was cut off stays for two minutes, and so may its items.
        let site = RestoreTarget {
            destination: &self.gateway,
            world: &self.gateway,
        };
        let records = site.records().await.expect("a healthy cluster");
        deleted.retain(|id| !records.contains_key(&table::record_name(*id)));
        let scope = Scope {
            tables: deleted.into_iter().collect(),
            ..Scope::default()
        };
        let left = site.read_all(everything(), load::Kind::Read(scope)).await;
        assert_eq!(
            left.expect("a healthy cluster"),
            [],
            "records of deleted tables"
        );
    }
}
