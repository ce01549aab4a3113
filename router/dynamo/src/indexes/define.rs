//! Reads the definitions of keys and indexes in CreateTable and UpdateTable.
//!
//! The bounds are those of "Quotas in Amazon DynamoDB", Developer Guide.

use crate::api::tables::{in_use, read_units, unchanged};
use crate::api::throughput;
use crate::error::{DynamoError, Exception, INVALID, Result, invalid, invalid_parameter};
use crate::request::{
    RequestParams, check_attribute_name, check_length, check_table_name, missing,
};
use crate::unsupported;
use rangekv_model_dynamo::restore_record::is_defined_as;
use rangekv_model_dynamo::schema::KeyType;
use rangekv_proto::internal::{Backfill, IndexRecord, KeyRecord, TableRecord};
use std::collections::{BTreeMap, BTreeSet};

/// Most global indexes of a table.
const GLOBAL_MAX: usize = 20;
/// Most local indexes of a table.
const LOCAL_MAX: usize = 5;
/// Most attributes of the partition key of a global index, and of its sort key.
const KEY_ATTRIBUTES_MAX: usize = 4;
/// Most `NonKeyAttributes` of one index.
const INCLUDED_MAX: usize = 20;
/// Most `NonKeyAttributes` of all indexes of a table.
const ALL_INCLUDED_MAX: usize = 100;

/// `AttributeDefinitions`: types by name.
type AttributeTypes<'a> = BTreeMap<&'a str, &'static str>;

/// Reads the key and the indexes of a new table.
pub fn create(request: &RequestParams<'_>, record: &mut TableRecord) -> Result<()> {
    let types = read_types(request)?;
    let (mut partition, mut sort) = read_keys(request, &types, 1)?;
    let (partition, sort) = (partition.remove(0), sort.pop().unwrap_or_default());
    (record.partition_name, record.partition_type) = (partition.name, partition.kind);
    (record.sort_name, record.sort_type) = (sort.name, sort.kind);
    for (parameter, local, max) in [
        ("LocalSecondaryIndexes", true, LOCAL_MAX),
        ("GlobalSecondaryIndexes", false, GLOBAL_MAX),
    ] {
        let Some(all) = request.array(parameter)? else {
            continue;
        };
        if all.is_empty() {
            return invalid_parameter(format!("List of {parameter} is empty"));
        }
        if all.len() > max {
            let what = if local {
                "Number of LocalSecondaryIndexes exceeds"
            } else {
                "GlobalSecondaryIndex count exceeds the"
            };
            return invalid_parameter(format!("{what} per-table limit of {max}"));
        }
        for one in all {
            let index = read_index(&RequestParams::of(one)?, &types, local)?;
            add(record, index)?;
        }
    }
    let used = used_types(record);
    if used.len() == types.len() {
        return Ok(());
    }
    if record.indexes.is_empty() {
        return invalid_parameter(
            "Number of attributes in KeySchema does not exactly match number of attributes defined in AttributeDefinitions",
        );
    }
    invalid_parameter(format!(
        "Some AttributeDefinitions are not used. AttributeDefinitions: [{}], keys used: [{}]",
        list(types.keys().copied()),
        list(used.keys().copied())
    ))
}

/// Makes the changes of `GlobalSecondaryIndexUpdates`.
pub fn update(request: &RequestParams<'_>, record: &mut TableRecord) -> Result<()> {
    let mut seen = BTreeSet::new();
    let version = record.plan_version;
    let updates = request.array("GlobalSecondaryIndexUpdates")?;
    for update in updates.into_iter().flatten() {
        let update = RequestParams::of(update)?;
        let actions = ["Create", "Update", "Delete"].into_iter();
        let mut actions = actions.filter_map(|action| Some((action, update.get(action)?)));
        let Some((action, body)) = actions.next() else {
            return invalid_parameter(
                "One of GlobalSecondaryIndexUpdate.Update, GlobalSecondaryIndexUpdate.Create, GlobalSecondaryIndexUpdate.Delete must not be null",
            );
        };
        if actions.next().is_some() {
            return invalid_parameter(
                "Only one global secondary index action is allowed per GlobalSecondaryIndexUpdate object",
            );
        }
        let body = RequestParams::of(body)?;
        let name = read_name(&body)?;
        if !seen.insert(name) {
            return invalid_parameter(format!(
                "Only one global secondary index update per index is allowed simultaneously. Index: {name}"
            ));
        }
        match action {
            "Create" => create_later(request, &body, record)?,
            "Update" => {
                let units = read_throughput(&body)?;
                let index = global(record, name, "update")?;
                match (units, throughput::read(&body, &mut index.throughput)?) {
                    (Some(units), false) if units == (index.read_units, index.write_units) => {
                        return Err(unchanged(&format!("index {name}"), units.0, units.1));
                    }
                    (Some(units), _) => (index.read_units, index.write_units) = units,
                    (None, true) => {}
                    (None, false) => return Err(missing("ProvisionedThroughput")),
                }
                continue;
            }
            _ => {
                let index = global(record, name, "delete")?;
                (index.deleting, index.backfill) = (true, None);
            }
        }
        record.plan_version += 1;
    }
    let filled = record.indexes.iter().filter(|i| i.backfill.is_some());
    if record.plan_version > version + 1 || filled.count() > 1 {
        let why = "Subscriber limit exceeded: Only 1 online index can be created or deleted simultaneously per table";
        return Err(DynamoError::new(Exception::LimitExceeded, why));
    }
    Ok(())
}

/// Keeps only those indexes of a restored table that the request lists, of each kind for which it has a list. They take their
/// throughput from there.
pub fn choose(request: &RequestParams<'_>, record: &mut TableRecord) -> Result<()> {
    let source = record.clone();
    let kinds = used_types(&source).into_iter();
    let types: AttributeTypes<'_> = kinds
        .filter_map(|(name, kind)| Some((name, KeyType::named(kind)?.name())))
        .collect();
    for (parameter, local) in [
        ("LocalSecondaryIndexes", true),
        ("GlobalSecondaryIndexes", false),
    ] {
        let Some(chosen) = request.array(parameter)? else {
            continue;
        };
        record.indexes.retain(|index| index.local != local);
        for one in chosen {
            let index = read_index(&RequestParams::of(one)?, &types, local)?;
            if !source.indexes.iter().any(|old| is_defined_as(&index, old)) {
                let name = index.name;
                return invalid_parameter(format!(
                    "Index {name} does not match an existing secondary index of the source table"
                ));
            }
            add(record, index)?;
        }
    }
    Ok(())
}

/// Whether `GlobalSecondaryIndexUpdates` creates or deletes an index.
pub fn adds_or_removes(request: &RequestParams<'_>) -> Result<bool> {
    let updates = request.array("GlobalSecondaryIndexUpdates")?;
    let mut updates = updates.into_iter().flatten();
    Ok(updates.any(|update| !update["Create"].is_null() || !update["Delete"].is_null()))
}

/// Refuses global indexes whose throughput contradicts the billing mode of their table. `is_new`: the table is being
/// created.
pub fn check_throughput(record: &TableRecord, is_new: bool) -> Result<()> {
    let mut global = record.indexes.iter().filter(|i| !i.local && !i.deleting);
    let Some(IndexRecord { name, .. }) = global.find(|i| record.on_demand != (i.read_units == 0))
    else {
        return Ok(());
    };
    invalid_parameter(match (is_new, record.on_demand) {
        (true, true) => format!(
            "ProvisionedThroughput should not be specified for index: {name} when BillingMode is PAY_PER_REQUEST"
        ),
        (true, false) => format!("ProvisionedThroughput is not specified for index: {name}"),
        (false, true) => format!(
            "Neither ReadCapacityUnits nor WriteCapacityUnits can be specified for index: {name} when BillingMode is PAY_PER_REQUEST"
        ),
        (false, false) => format!("ProvisionedThroughput must be specified for index: {name}"),
    })
}

/// Adds a global index to a table that may have items.
fn create_later(
    request: &RequestParams<'_>,
    body: &RequestParams<'_>,
    record: &mut TableRecord,
) -> Result<()> {
    if !request.has("AttributeDefinitions") {
        let name = read_name(body)?;
        return invalid_parameter(format!(
            "AttributeDefinitions is not specified for index: {name}"
        ));
    }
    let mut index = read_index(body, &read_types(request)?, false)?;
    // Definitions that the new index does not use are ignored.
    let used = used_types(record);
    for KeyRecord { name, kind } in index.partition.iter().chain(&index.sort) {
        if let Some(old) = used.get(name.as_str()).filter(|old| *old != kind) {
            return invalid_parameter(format!(
                "Attributes cannot be redefined. Please check that your attribute has the same type as previously defined. Attribute: {name} Existing type: {old} New type: {kind}"
            ));
        }
    }
    if record.indexes.iter().any(|other| other.name == index.name) {
        return invalid(format!(
            "Attempting to create an index which already exists: {}",
            index.name
        ));
    }
    if record.indexes.iter().filter(|other| !other.local).count() >= GLOBAL_MAX {
        let why = format!(
            "Subscriber limit exceeded: Number of global secondary indexes exceeds per-table limit of {GLOBAL_MAX}"
        );
        return Err(DynamoError::new(Exception::LimitExceeded, why));
    }
    index.backfill = Some(Backfill::default());
    add(record, index)
}

/// The global index of this name, for a change. `verb` is `update` or `delete`.
fn global<'a>(record: &'a mut TableRecord, name: &str, verb: &str) -> Result<&'a mut IndexRecord> {
    match record.indexes.iter_mut().find(|i| i.name == name) {
        Some(index) if index.local => invalid(format!(
            "Cannot {verb} an index that is not a GlobalSecondaryIndex: {name}"
        )),
        Some(index) if index.deleting => Err(in_use("Index is being deleted", name)),
        Some(index) => Ok(index),
        None => {
            let table = &record.name;
            let why = format!("Requested resource not found: Index {name} for table {table}");
            Err(DynamoError::new(Exception::ResourceNotFound, why))
        }
    }
}

/// Adds an index if it goes with its table.
fn add(record: &mut TableRecord, index: IndexRecord) -> Result<()> {
    let (name, partition) = (&index.name, &index.partition[0].name);
    let all = || record.indexes.iter().chain([&index]);
    let why = if record.indexes.iter().any(|other| other.name == *name) {
        format!("Duplicate index name: {name}")
    } else if all().map(|index| index.included.len()).sum::<usize>() > ALL_INCLUDED_MAX {
        format!("Number of projected attributes in all indexes exceeds limit of {ALL_INCLUDED_MAX}")
    } else if index.local && record.sort_name.is_empty() {
        "Table KeySchema does not have a range key, which is required when specifying a LocalSecondaryIndex".into()
    } else if index.local && index.sort.is_empty() {
        format!("Index KeySchema does not have a range key for index: {name}")
    } else if index.local && *partition != record.partition_name {
        format!(
            "Index KeySchema does not have the same leading hash key as table KeySchema for index: {name}. index hash key: {partition}, table hash key: {}",
            record.partition_name
        )
    } else {
        record.indexes.push(index);
        return Ok(());
    };
    invalid_parameter(why)
}

/// The types of all key attributes of a table and its indexes, by name.
fn used_types(record: &TableRecord) -> BTreeMap<&str, &str> {
    let own = [
        (&record.partition_name, &record.partition_type),
        (&record.sort_name, &record.sort_type),
    ];
    let indexes = record.indexes.iter();
    let keys = indexes.flat_map(|index| index.partition.iter().chain(&index.sort));
    let all = keys.map(|key| (&key.name, &key.kind)).chain(own);
    let all = all.filter(|(name, _)| !name.is_empty());
    all.map(|(name, kind)| (name.as_str(), kind.as_str()))
        .collect()
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

fn read_name<'a>(body: &RequestParams<'a>) -> Result<&'a str> {
    check_table_name(body.required_text("IndexName")?)
}

fn read_index(
    body: &RequestParams<'_>,
    types: &AttributeTypes<'_>,
    local: bool,
) -> Result<IndexRecord> {
    let name = read_name(body)?.to_owned();
    let (partition, sort) = read_keys(body, types, if local { 1 } else { KEY_ATTRIBUTES_MAX })?;
    let projection = body.required_nested("Projection")?;
    if !projection.has("ProjectionType") {
        return invalid_parameter("Unknown ProjectionType: null");
    }
    let kind = projection.choice("ProjectionType", &["ALL", "INCLUDE", "KEYS_ONLY"])?;
    let included = projection.texts("NonKeyAttributes")?;
    if let Some(names) = &included {
        check_length("[]", "NonKeyAttributes", names.len(), INCLUDED_MAX)?;
        for (at, name) in names.iter().enumerate() {
            check_attribute_name(name)?;
            if names[..at].contains(name) {
                return invalid_parameter(format!("Duplicate element in NonKeyAttributes: {name}"));
            }
        }
    }
    if included.is_some() != (kind == "INCLUDE") {
        let is = if included.is_some() { "is" } else { "is not" };
        return invalid_parameter(format!(
            "ProjectionType is {kind}, but NonKeyAttributes {is} specified"
        ));
    }
    let (read_units, write_units) = read_throughput(body)?.unwrap_or_default();
    let mut throughput = None;
    throughput::read(body, &mut throughput)?;
    Ok(IndexRecord {
        throughput,
        name,
        local,
        partition,
        sort,
        projection: kind.to_owned(),
        included: included.unwrap_or_default(),
        read_units,
        write_units,
        ..IndexRecord::default()
    })
}

fn read_throughput(body: &RequestParams<'_>) -> Result<Option<(u64, u64)>> {
    unsupported::check_table(body)?;
    let units = body.nested("ProvisionedThroughput")?;
    units.as_ref().map(read_units).transpose()
}

fn read_types<'a>(request: &RequestParams<'a>) -> Result<AttributeTypes<'a>> {
    let mut types = AttributeTypes::new();
    for definition in request.required_array("AttributeDefinitions")? {
        let definition = RequestParams::of(definition)?;
        let name = definition.required_text("AttributeName")?;
        definition.required("AttributeType")?;
        let kind = definition.choice("AttributeType", &["B", "N", "S"])?;
        if types.insert(name, kind).is_some() {
            return invalid_parameter(format!(
                "Duplicate AttributeName in AttributeDefinitions: {name}"
            ));
        }
    }
    Ok(types)
}

/// Reads a `KeySchema`: 1 to `max` attributes of the partition key, and 0 to `max` of the sort key.
fn read_keys(
    body: &RequestParams<'_>,
    types: &AttributeTypes<'_>,
    max: usize,
) -> Result<(Vec<KeyRecord>, Vec<KeyRecord>)> {
    let schema = body.required_array("KeySchema")?;
    let length_max = if max == 1 { 2 } else { usize::MAX };
    check_length("[]", "KeySchema", schema.len(), length_max)?;
    let (mut names, mut hashes) = (Vec::new(), 0);
    for (at, key) in schema.iter().enumerate() {
        let key = RequestParams::of(key)?;
        let name = key.required_text("AttributeName")?;
        check_attribute_name(name)?;
        key.required("KeyType")?;
        let is_hash = key.choice("KeyType", &["HASH", "RANGE"])? == "HASH";
        hashes += usize::from(is_hash);
        let why = if hashes == 0 {
            "Invalid KeySchema: The first KeySchemaElement is not a HASH key type".into()
        } else if hashes > 1 && max == 1 {
            "Invalid KeySchema: The second KeySchemaElement is not a RANGE key type".into()
        } else if is_hash && hashes <= at {
            format!(
                "{INVALID}All HASH key attributes must precede RANGE key attributes in the KeySchema"
            )
        } else if hashes.max(at + 1 - hashes) > max {
            let role = if is_hash { "HASH" } else { "RANGE" };
            format!(
                "{INVALID}The KeySchema exceeds the maximum allowed number of {role} key attributes"
            )
        } else if names.contains(&name) && schema.len() == 2 && !is_hash {
            "Both the Hash Key and the Range Key element in the KeySchema have the same name".into()
        } else if names.contains(&name) {
            "The KeySchema contains multiple key attributes with the same name".into()
        } else {
            names.push(name);
            continue;
        };
        return invalid(why);
    }
    let key = |name: &&str| {
        Some(KeyRecord {
            name: (*name).to_owned(),
            kind: (*types.get(name)?).to_owned(),
        })
    };
    let Some(mut partition) = names.iter().map(key).collect::<Option<Vec<_>>>() else {
        return invalid_parameter(format!(
            "Some index key attributes are not defined in AttributeDefinitions. Keys: [{}], AttributeDefinitions: [{}]",
            names.join(", "),
            list(types.keys().copied())
        ));
    };
    let sort = partition.split_off(hashes);
    Ok((partition, sort))
}
