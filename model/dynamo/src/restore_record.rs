//! The catalog record of a table into which a backup is restored, or data is imported.

use rangekv_proto::internal::{IndexRecord, TableRecord, TableRestore};
use std::collections::BTreeSet;

/// Whether a table's items are being loaded, from a backup or by an import.
pub fn is_loading(record: &TableRecord) -> bool {
    record.restore.as_ref().is_some_and(|it| it.in_progress)
}

/// The record of a new table that is defined as `source` is, and waits for its items. The catalog gives it ids. As in
/// DynamoDB, it has no time to live, stream, tags, deletion protection or point-in-time recovery.
pub fn copy_of(source: &TableRecord, name: &str, uuid: String, now_ms: u64) -> TableRecord {
    let index = |index: &IndexRecord| IndexRecord {
        id: 0,
        backfill: None,
        ..index.clone()
    };
    let indexes = source.indexes.iter().filter(|index| !index.deleting);
    TableRecord {
        name: name.to_owned(),
        uuid,
        created_ms: now_ms,
        billing_changed_ms: now_ms,
        partition_name: source.partition_name.clone(),
        partition_type: source.partition_type.clone(),
        sort_name: source.sort_name.clone(),
        sort_type: source.sort_type.clone(),
        on_demand: source.on_demand,
        read_units: source.read_units,
        write_units: source.write_units,
        throughput: source.throughput,
        table_class: source.table_class.clone(),
        sse_enabled: source.sse_enabled,
        indexes: indexes.map(index).collect(),
        creating: true,
        restore: Some(TableRestore {
            in_progress: true,
            source_id: source.id,
            source_name: source.name.clone(),
            ..TableRestore::default()
        }),
        ..TableRecord::default()
    }
}

/// The record of a new table that is defined as `wanted` is, and waits for its items from `source`. It has no stream, time to live or
/// deletion protection yet.
pub fn awaiting_import(wanted: &TableRecord, source: &str) -> TableRecord {
    TableRecord {
        creating: true,
        plan_version: 0,
        streams: Vec::new(),
        ttl_attribute: String::new(),
        deletion_protection: false,
        restore: Some(TableRestore {
            in_progress: true,
            import: source.to_owned(),
            ..TableRestore::default()
        }),
        ..wanted.clone()
    }
}

/// Whether two indexes have the same name, and the same entries for the same items.
pub fn is_defined_as(one: &IndexRecord, other: &IndexRecord) -> bool {
    let included = |index: &IndexRecord| BTreeSet::from_iter(index.included.clone());
    (&one.name, one.local, &one.projection) == (&other.name, other.local, &other.projection)
        && (&one.partition, &one.sort) == (&other.partition, &other.sort)
        && included(one) == included(other)
}
