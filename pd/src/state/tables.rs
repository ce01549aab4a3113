//! The catalog of DynamoDB tables, a part of the placement state.
//!
//! Invariants:
//! - Names are unique. A deleting table keeps its name until its records are gone.
//! - The record of a removed table stays for as long as it has streams, under a name that no client can use.
//! - Ids come from the cluster's id counter and are never reused. A restore of a whole cluster brings its own, and raises
//!   the counter above them.
//! - The revision of a record increases with each change. A change based on an older revision is
//!   refused.
//! - Each change increases the catalog version.

use crate::keys;
use crate::state::{allocate_ids, refuse, write_counter};
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::placement_command::Kind;
use rangekv_proto::internal::{PlacementState, TableRecord};
use std::ops::ControlFlow;

/// Maximum number of tables in a cluster (the quota of an AWS account, "Service quotas").
pub const TABLES_MAX: usize = 10_000;

/// Executes a command about tables. Returns the tables that the command is about.
pub(crate) fn execute(
    state: &PlacementState,
    kind: Kind,
    txn: &mut Txn<'_>,
) -> Result<Vec<TableRecord>, String> {
    let changed = match kind {
        Kind::ReadTables(_) => return read_tables(txn),
        Kind::CreateTable(c) => create(state, c.record.unwrap_or_default(), txn)?,
        Kind::UpdateTable(c) => update(state, c.record.unwrap_or_default(), txn)?,
        Kind::RestoreTable(c) => restore(state, c.record.unwrap_or_default(), c.next_id, txn)?,
        Kind::RemoveTable(c) => {
            let tables = read_tables(txn)?;
            let Some(table) = tables.into_iter().find(|t| t.id == c.id) else {
                // The table was removed before.
                return Ok(Vec::new());
            };
            if !table.deleting {
                return refuse(format!("table {} is in use", table.name));
            }
            txn.delete(keys::table(&table.name));
            match table {
                _ if table.streams.is_empty() => table,
                TableRecord { gone: true, .. } => put(state, table, txn)?,
                _ => {
                    let rest = TableRecord {
                        name: format!("{}#{}", table.name, table.id),
                        gone: true,
                        indexes: Vec::new(),
                        ..table
                    };
                    put(state, rest, txn)?
                }
            }
        }
        other => return refuse(format!("{other:?} is not about tables")),
    };
    write_counter(txn, keys::CATALOG_VERSION, state.catalog_version + 1);
    Ok(vec![changed])
}

fn create(
    state: &PlacementState,
    record: TableRecord,
    txn: &mut Txn<'_>,
) -> Result<TableRecord, String> {
    if record.name.is_empty() || record.partition_name.is_empty() {
        return refuse("a table has a name and a partition key");
    }
    if txn.get(&keys::table(&record.name)).is_some() {
        return refuse(format!("table {} exists", record.name));
    }
    if read_tables(txn)?.len() >= TABLES_MAX {
        return refuse(format!(
            "there are {TABLES_MAX} tables, the most there may be"
        ));
    }
    let record = TableRecord {
        id: 0,
        revision: 1,
        deleting: false,
        ..record
    };
    put(state, record, txn)
}

/// Adds a table under the ids that it has.
fn restore(
    state: &PlacementState,
    record: TableRecord,
    next_id: u64,
    txn: &mut Txn<'_>,
) -> Result<TableRecord, String> {
    let tables = read_tables(txn)?;
    let is_related = |other: &&TableRecord| other.id == record.id || other.name == record.name;
    let (gone, alive): (Vec<_>, Vec<_>) = tables.iter().filter(is_related).partition(|t| t.gone);
    match alive[..] {
        [] => {}
        [same] if (same.id, &same.name) == (record.id, &record.name) => return Ok(same.clone()),
        [other, ..] => return refuse(format!("table {} exists", other.name)),
    }
    // The table comes back to the cluster in which it was deleted.
    gone.iter().for_each(|t| txn.delete(keys::table(&t.name)));
    let state = PlacementState {
        next_id: state.next_id.max(next_id),
        ..state.clone()
    };
    write_counter(txn, keys::NEXT_ID, state.next_id);
    put(&state, record, txn)
}

fn update(
    state: &PlacementState,
    record: TableRecord,
    txn: &mut Txn<'_>,
) -> Result<TableRecord, String> {
    let current = match txn.get(&keys::table(&record.name)) {
        Some(bytes) => decode(&bytes)?,
        None => return refuse(format!("there is no table {}", record.name)),
    };
    if (current.id, current.revision) != (record.id, record.revision) {
        return refuse(format!(
            "table {} was changed meanwhile; try again",
            record.name
        ));
    }
    // The last plan of a deleted table is still published, and its streams are still trimmed.
    if current.deleting && !(record.deleting && current.plan_version > 0) {
        return refuse(format!("table {} is being deleted", record.name));
    }
    let record = TableRecord {
        partition_name: current.partition_name,
        partition_type: current.partition_type,
        sort_name: current.sort_name,
        sort_type: current.sort_type,
        revision: current.revision + 1,
        ..record
    };
    put(state, record, txn)
}

/// Writes a record. The table and its parts get new ids where they have the id 0.
fn put(
    state: &PlacementState,
    mut record: TableRecord,
    txn: &mut Txn<'_>,
) -> Result<TableRecord, String> {
    let indexes = record.indexes.iter_mut().map(|index| &mut index.id);
    let generations = record.streams.iter_mut().flat_map(|s| &mut s.generations);
    let ids = std::iter::once(&mut record.id)
        .chain(indexes)
        .chain(generations.map(|g| &mut g.id));
    let new: Vec<&mut u32> = ids.filter(|id| **id == 0).collect();
    if !new.is_empty() {
        let first = allocate_ids(state, new.len() as u64, txn)?;
        for (id, number) in new.into_iter().zip(first..) {
            *id = u32::try_from(number).or_else(|_| refuse("the ids of tables are used up"))?;
        }
    }
    txn.put(keys::table(&record.name), record.encode_to_vec());
    Ok(record)
}

fn decode(bytes: &[u8]) -> Result<TableRecord, String> {
    TableRecord::decode(bytes).map_err(|e| format!("a table's record is unreadable: {e}"))
}

fn read_tables(view: &dyn View) -> Result<Vec<TableRecord>, String> {
    let mut tables = Vec::new();
    view.scan(keys::TABLES, keys::TABLES_END, &mut |_, value| {
        tables.push(decode(value));
        ControlFlow::Continue(())
    });
    tables.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use crate::state::{PlacementEvaluator, encode};
    use bytes::Bytes;
    use prost::Message;
    use rangekv_model::eval::{EvalContext, Evaluator, Txn};
    use rangekv_proto::internal::placement_command::{
        CreateTable, Kind, ReadTables, RemoveTable, UpdateTable,
    };
    use rangekv_proto::internal::{PlacementReply, TableRecord};
    use std::collections::BTreeMap;

    fn run(records: &mut BTreeMap<Bytes, Bytes>, kind: Kind) -> Result<Vec<TableRecord>, String> {
        let context = EvalContext {
            now_ms: 1,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: 0,
            start: b"",
            end: crate::keys::PLACEMENT_END,
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let before = records.clone();
        let mut txn = Txn::new(&before);
        let reply = PlacementEvaluator.evaluate(&context, &encode(kind), &mut txn);
        let reply = PlacementReply::decode(reply).unwrap();
        for (key, value) in txn.into_writes() {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        if reply.error.is_empty() {
            Ok(reply.tables)
        } else {
            assert_eq!(*records, before, "a refused command changes nothing");
            Err(reply.error)
        }
    }

    #[test]
    fn a_table_from_its_creation_to_its_end() {
        let mut records = BTreeMap::new();
        let create = |name: &str| {
            let record = TableRecord {
                name: name.into(),
                partition_name: "pk".into(),
                ..TableRecord::default()
            };
            Kind::CreateTable(CreateTable {
                record: Some(record),
            })
        };
        let update = |record: &TableRecord| {
            Kind::UpdateTable(UpdateTable {
                record: Some(record.clone()),
            })
        };
        let first = run(&mut records, create("b")).unwrap().remove(0);
        let second = run(&mut records, create("a")).unwrap().remove(0);
        assert_ne!(first.id, second.id);
        assert!(
            run(&mut records, create("a"))
                .unwrap_err()
                .contains("exists")
        );
        let all = run(&mut records, Kind::ReadTables(ReadTables {})).unwrap();
        assert_eq!(all, [second.clone(), first.clone()]);
        let mut changed = first.clone();
        changed.read_units = 7;
        changed.partition_name = "other".into();
        let changed = run(&mut records, update(&changed)).unwrap().remove(0);
        assert_eq!((changed.revision, &*changed.partition_name), (2, "pk"));
        assert!(
            run(&mut records, update(&first))
                .unwrap_err()
                .contains("meanwhile")
        );
        let remove = |id| Kind::RemoveTable(RemoveTable { id });
        assert!(
            run(&mut records, remove(first.id))
                .unwrap_err()
                .contains("in use")
        );
        let doomed = TableRecord {
            deleting: true,
            ..changed
        };
        let doomed = run(&mut records, update(&doomed)).unwrap().remove(0);
        assert!(
            run(&mut records, create("b"))
                .unwrap_err()
                .contains("exists")
        );
        assert!(
            run(&mut records, update(&doomed))
                .unwrap_err()
                .contains("being deleted")
        );
        run(&mut records, remove(first.id)).unwrap();
        assert_eq!(run(&mut records, remove(first.id)), Ok(Vec::new()));
        let again = run(&mut records, create("b")).unwrap().remove(0);
        assert!(again.id > second.id);
    }
}
