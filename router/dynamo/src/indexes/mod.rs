//! Secondary indexes at the gateway. `docs/design/indexes.md` says how they are kept.
//!
//! This file has an index's catalog record, as evaluation sees it and as clients see it. [`define`] reads the
//! definitions of CreateTable and UpdateTable, and [`read`] has what Query and Scan need.

pub(super) mod define;
pub(super) mod read;

use super::backend::Backend;
use super::error::Result;
use super::json::item_json;
use super::table::{self, attribute};
use crate::api::throughput;
use rangekv_model_dynamo::index::SecondaryIndex;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::value::Item;
use rangekv_proto::internal::{Backfill, IndexRecord, KeyRecord, TableRecord};
use serde_json::{Value as Json, json};

/// The index, as evaluation sees it.
pub fn model(record: &IndexRecord) -> Result<SecondaryIndex> {
    let attributes = |all: &[KeyRecord]| {
        let all = all.iter().map(|key| attribute(&key.name, &key.kind));
        all.collect::<Result<Vec<_>>>()
    };
    Ok(SecondaryIndex {
        id: record.id,
        name: record.name.clone(),
        partition: attributes(&record.partition)?,
        sort: attributes(&record.sort)?,
        included: (record.projection != "ALL").then(|| record.included.clone()),
        is_filling: record.backfill.is_some(),
    })
}

/// How much of its table a backfill has passed, 0 to 99. Hashes spread the partitions evenly, so it follows from the key.
pub fn percent(backfill: &Backfill) -> u32 {
    u32::from(keys::hash_of(&backfill.next).unwrap_or(0)) * 100 / 0x1_0000
}

/// Adds the indexes of a table to its `TableDescription`. `size` gives the items and bytes under an id.
pub(super) fn describe(
    record: &TableRecord,
    region: &str,
    size: &dyn Fn(u32) -> (u64, u64),
    description: &mut Json,
) {
    for index in &record.indexes {
        let partition = index.partition.iter().map(|key| (key, "HASH"));
        let mut schema = Vec::new();
        for (key, role) in partition.chain(index.sort.iter().map(|key| (key, "RANGE"))) {
            schema.push(json!({ "AttributeName": key.name, "KeyType": role }));
            let definition = json!({ "AttributeName": key.name, "AttributeType": key.kind });
            add(&mut description["AttributeDefinitions"], definition);
        }
        let is_whole = index.backfill.is_none() && !index.deleting;
        let (items, bytes) = if is_whole { size(index.id) } else { (0, 0) };
        let mut one = json!({
            "IndexName": index.name,
            "KeySchema": schema,
            "Projection": { "ProjectionType": index.projection },
            "IndexSizeBytes": bytes,
            "ItemCount": items,
            "IndexArn": format!("{}/index/{}", table::arn(record, region), index.name),
        });
        if !index.included.is_empty() {
            one["Projection"]["NonKeyAttributes"] = json!(index.included);
        }
        if index.local {
            add(&mut description["LocalSecondaryIndexes"], one);
            continue;
        }
        one["ProvisionedThroughput"] = json!({
            "NumberOfDecreasesToday": 0,
            "ReadCapacityUnits": index.read_units,
            "WriteCapacityUnits": index.write_units,
        });
        let status = match &index.backfill {
            _ if index.deleting || record.deleting => "DELETING",
            None if !record.creating => "ACTIVE",
            _ => "CREATING",
        };
        one["IndexStatus"] = json!(status);
        let provisioned = (!record.on_demand).then_some((index.read_units, index.write_units));
        throughput::describe(index.throughput, provisioned, status, &mut one);
        if let Some(backfill) = &index.backfill {
            one["Backfilling"] = json!(table::is_published(record));
            // SDKs hide members that AWS does not have. So the count of items shows the progress, too.
            one["ItemCount"] = json!(backfill.items);
            one["BackfillPercent"] = json!(percent(backfill));
        }
        add(&mut description["GlobalSecondaryIndexes"], one);
    }
}

/// Adds an element to a list that may not exist yet, unless the list has it.
fn add(list: &mut Json, element: Json) {
    match list.as_array_mut() {
        Some(all) if all.contains(&element) => {}
        Some(all) => all.push(element),
        None => *list = json!([element]),
    }
}

/// `ItemCollectionMetrics` of the partition of `item`; `None` if its table has no local index.
///
/// Nothing counts the bytes of a partition. The estimate reaches from 0 to the size of the table with its local indexes.
pub(super) fn collection<B: Backend>(
    backend: &B,
    record: &TableRecord,
    item: &Item,
) -> Option<Json> {
    let mut local = record.indexes.iter().filter(|index| index.local).peekable();
    local.peek()?;
    let ids = local.map(|index| index.id).chain([record.id]);
    let bytes: u64 = ids.map(|id| backend.table_size(record, id).1).sum();
    let name = &record.partition_name;
    let key = Item::from([(name.clone(), item.get(name)?.clone())]);
    Some(json!({
        "ItemCollectionKey": item_json(&key),
        "SizeEstimateRangeGB": [0.0, ((bytes >> 30) + 1) as f64],
    }))
}

/// Adds the [`collection`] of `item` to the response to a batch or transaction.
pub(super) fn add_collection<B: Backend>(
    backend: &B,
    record: &TableRecord,
    item: &Item,
    response: &mut Json,
) {
    if let Some(metrics) = collection(backend, record, item) {
        let of_table = &mut response["ItemCollectionMetrics"][&record.name];
        add(of_table, metrics);
    }
}
