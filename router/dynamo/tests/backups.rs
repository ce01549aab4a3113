//! The operations on backups, as far as the frontend carries them out. `tests/dynamo/backups.py` restores real tables.

use super::cluster::{Cluster, create};
use rangekv_proto::internal::placement_command::{Kind, ReadTables, UpdateTable};
use rangekv_router_dynamo::access::RequestPermissions;
use serde_json::{Value as Json, json};

/// A request for UpdateContinuousBackups.
pub fn recovery(table: &str, enabled: bool) -> Json {
    json!({ "TableName": table, "PointInTimeRecoverySpecification": { "PointInTimeRecoveryEnabled": enabled } })
}

fn index(name: &str, attribute: &str) -> Json {
    json!({
        "IndexName": name,
        "KeySchema": [{ "AttributeName": attribute, "KeyType": "HASH" }],
        "Projection": { "ProjectionType": "ALL" },
    })
}

/// A cluster with a continuous backup, and the table `tab` with two indexes.
fn cluster() -> Cluster {
    let (c, mut table) = (Cluster::default(), create("tab", "pk", Some("sk")));
    table["GlobalSecondaryIndexes"] = json!([index("one", "sk"), index("two", "pk")]);
    table["Tags"] = json!([{ "Key": "team", "Value": "a" }]);
    table["DeletionProtectionEnabled"] = true.into();
    c.ok("CreateTable", table);
    *c.points.lock() = Some(Default::default());
    c
}

fn back_up(c: &Cluster, table: &str) -> Json {
    let request = json!({ "TableName": table, "BackupName": "nightly" });
    c.ok("CreateBackup", request)["BackupDetails"]["BackupArn"].take()
}

#[test]
fn without_a_continuous_backup_the_errors_name_the_flag() {
    let c = Cluster::with_table();
    let latest = json!({ "SourceTableName": "tab", "TargetTableName": "new", "UseLatestRestorableTime": true });
    for (operation, request, exception) in [
        (
            "UpdateContinuousBackups",
            recovery("tab", true),
            "ContinuousBackupsUnavailable",
        ),
        (
            "CreateBackup",
            json!({ "TableName": "tab", "BackupName": "one" }),
            "ContinuousBackupsUnavailable",
        ),
        (
            "RestoreTableToPointInTime",
            latest,
            "PointInTimeRecoveryUnavailable",
        ),
    ] {
        let (name, why) = c.refused(operation, request);
        assert!(
            name.starts_with(exception) && why.contains("--backup-to"),
            "{name} {why}"
        );
    }
    // OpenTofu turns it off for each new table.
    let off = c.ok("UpdateContinuousBackups", recovery("tab", false));
    assert_eq!(
        off["ContinuousBackupsDescription"]["ContinuousBackupsStatus"],
        "DISABLED"
    );
    assert_eq!(
        c.ok("ListBackups", json!({})),
        json!({ "BackupSummaries": [] })
    );
    let absent = c.refused(
        "DescribeContinuousBackups",
        json!({ "TableName": "absent" }),
    );
    assert_eq!(absent.0, "TableNotFoundException");
}

#[test]
fn backups_are_listed_by_table_and_time_in_pages() {
    let c = cluster();
    c.ok("CreateTable", create("other", "pk", None));
    let arns = ["tab", "other", "tab", "tab"].map(|table| back_up(&c, table));
    let list = |request: Json| {
        let answer = c.ok("ListBackups", request);
        let all = answer["BackupSummaries"].as_array().unwrap().iter();
        let places = all.map(|it| arns.iter().position(|arn| *arn == it["BackupArn"]).unwrap());
        (
            places.collect::<Vec<_>>(),
            answer["LastEvaluatedBackupArn"].clone(),
        )
    };
    assert_eq!(
        list(json!({ "TableName": "tab", "Limit": 2 })),
        (vec![0, 2], arns[2].clone())
    );
    assert_eq!(
        list(json!({ "Limit": 1, "ExclusiveStartBackupArn": arns[2] })),
        (vec![3], Json::Null)
    );
    assert_eq!(
        list(json!({ "TimeRangeLowerBound": 1_700_000_002, "TimeRangeUpperBound": 1_700_000_004 }))
            .0,
        [1, 2]
    );
    assert!(list(json!({ "BackupType": "SYSTEM" })).0.is_empty());
    c.ok("DeleteBackup", json!({ "BackupArn": arns[0] }));
    assert_eq!(list(json!({})).0, [1, 2, 3]);
    let renamed = arns[1]
        .as_str()
        .unwrap()
        .replace("table/other", "table/tab");
    for arn in [arns[0].clone(), renamed.into()] {
        assert_eq!(
            c.refused("DescribeBackup", json!({ "BackupArn": arn })).0,
            "BackupNotFoundException"
        );
    }
}

#[test]
fn a_table_that_is_being_restored_is_closed_and_keeps_its_backup() {
    let c = cluster();
    let arn = back_up(&c, "tab");
    let mut restore = json!({ "BackupArn": arn, "TargetTableName": "tab" });
    assert_eq!(
        c.refused("RestoreTableFromBackup", restore.clone()).0,
        "TableAlreadyExistsException"
    );
    restore["TargetTableName"] = "new".into();
    restore["GlobalSecondaryIndexOverride"] = json!([index("one", "pk")]);
    assert!(
        c.refused("RestoreTableFromBackup", restore.clone())
            .1
            .contains("Index one does not match")
    );
    restore["GlobalSecondaryIndexOverride"] = json!([index("one", "sk")]);
    let table = c.ok("RestoreTableFromBackup", restore)["TableDescription"].take();
    assert_eq!(
        (
            &table["TableStatus"],
            &table["RestoreSummary"]["SourceBackupArn"]
        ),
        (&json!("CREATING"), &arn)
    );
    let new = c.record("new");
    assert!(new.indexes.len() == 1 && new.tags.is_empty() && !new.deletion_protection);

    let ttl = json!({ "AttributeName": "at", "Enabled": true });
    for (operation, request, exception) in [
        ("Scan", json!({ "TableName": "new" }), "ResourceNotFound"),
        (
            "UpdateTable",
            json!({ "TableName": "new", "TableClass": "STANDARD" }),
            "ResourceInUse",
        ),
        (
            "UpdateTimeToLive",
            json!({ "TableName": "new", "TimeToLiveSpecification": ttl }),
            "ResourceInUse",
        ),
        (
            "CreateBackup",
            json!({ "TableName": "new", "BackupName": "half" }),
            "TableInUse",
        ),
        ("DeleteBackup", json!({ "BackupArn": arn }), "BackupInUse"),
    ] {
        assert_eq!(
            c.refused(operation, request).0,
            format!("{exception}Exception")
        );
    }
    c.ok("DeleteTable", json!({ "TableName": "new" }));
    c.ok("DeleteBackup", json!({ "BackupArn": arn }));
}

#[test]
fn a_time_is_restored_only_within_the_window() {
    let c = cluster();
    let at = |seconds: u64| json!({ "SourceTableName": "tab", "TargetTableName": "new", "RestoreDateTime": 1_700_000_000 + seconds });
    let refusal = |seconds| c.refused("RestoreTableToPointInTime", at(seconds)).0;
    assert_eq!(refusal(0), "PointInTimeRecoveryUnavailableException");
    let mut on = recovery("tab", true);
    on["PointInTimeRecoverySpecification"]["RecoveryPeriodInDays"] = 1.into();
    c.ok("UpdateContinuousBackups", on);
    assert_eq!(
        [refusal(0), refusal(60)],
        ["InvalidRestoreTimeException"; 2]
    );
    *c.elapsed_ms.lock() = 100_000_000;
    assert_eq!(refusal(60), "InvalidRestoreTimeException");
    c.ok("RestoreTableToPointInTime", at(100_000));
    let newest_ms = c.points.lock().as_ref().unwrap().newest_ms;
    assert!(newest_ms >= c.record("new").restore.unwrap().time_ms);
}

#[test]
fn a_restore_needs_its_action_on_both_tables() {
    let c = cluster();
    let restore = json!({ "BackupArn": back_up(&c, "tab"), "TargetTableName": "new" });
    for (grants, is_allowed) in [
        ("backup:tab", false),
        ("backup:new", false),
        ("manage:*", false),
        ("backup:tab backup:new", true),
    ] {
        let parsed = grants.split(' ').map(|grant| grant.parse().unwrap());
        *c.access.lock() = Some(RequestPermissions::new("key".into(), parsed.collect()));
        assert_eq!(
            c.ask("RestoreTableFromBackup", restore.clone()).is_ok(),
            is_allowed,
            "{grants}"
        );
    }
}

#[test]
fn a_slow_frontend_takes_a_restore_back_only_while_its_table_is_loading() {
    let c = cluster();
    let restore = |name| {
        c.ask(
            "RestoreTableFromBackup",
            json!({ "BackupArn": back_up(&c, "tab"), "TargetTableName": name }),
        )
    };
    let status =
        |name| c.ok("DescribeTable", json!({ "TableName": name }))["Table"]["TableStatus"].take();
    *c.after_change.lock() = Some(|c| c.backups.lock().clear());
    assert_eq!(restore("loading").unwrap_err().0, "BackupNotFoundException");
    assert_eq!(status("loading"), "DELETING");

    *c.after_change.lock() = Some(|c| {
        let tables = c.place(Kind::ReadTables(ReadTables {})).tables;
        let mut table = tables.into_iter().find(|it| it.name == "loaded").unwrap();
        (table.creating, table.restore) = (false, None);
        c.place(Kind::UpdateTable(UpdateTable {
            record: Some(table),
        }));
        c.backups.lock().clear();
    });
    restore("loaded").unwrap();
    assert_eq!(status("loaded"), "ACTIVE");
}

#[test]
fn encryption_needs_the_declaration_and_is_restored() {
    let c = cluster();
    let (on, off) = (json!({ "Enabled": true }), json!({ "Enabled": false }));
    let enabled = json!({ "Status": "ENABLED" });
    let update = |wanted: &Json| json!({ "TableName": "tab", "SSESpecification": wanted });
    let refusal = |wanted: &Json| c.refused("UpdateTable", update(wanted)).1;
    let described = |name: &str| {
        c.ok("DescribeTable", json!({ "TableName": name }))["Table"]["SSEDescription"].take()
    };
    assert!(refusal(&on).contains("encrypted-volumes on"));
    *c.encrypted_volumes.lock() = true;
    assert!(refusal(&json!({ "Enabled": true, "KMSMasterKeyId": "k" })).contains("no KMS key"));
    assert!(described("tab").is_null());

    let mut table = create("new", "pk", None);
    table["SSESpecification"] = on.clone();
    c.ok("CreateTable", table);
    c.ok(
        "UpdateTable",
        json!({ "TableName": "new", "TableClass": "STANDARD" }),
    );
    assert_eq!(described("new"), enabled);

    c.ok("UpdateTable", update(&on));
    let arn = back_up(&c, "tab");
    c.ok("UpdateTable", update(&off));
    assert!(described("tab").is_null());
    let same = json!({ "BackupArn": arn, "TargetTableName": "same" });
    c.ok("RestoreTableFromBackup", same);
    assert_eq!(described("same"), enabled);
    let other =
        json!({ "BackupArn": arn, "TargetTableName": "other", "SSESpecificationOverride": off });
    c.ok("RestoreTableFromBackup", other);
    assert!(described("other").is_null());
}
