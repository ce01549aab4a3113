//! Imports DynamoDB's tables: a [`live`] one through its API, or [`files`] for `ImportTable`.
//!
//! The new table is `CREATING` until it has all its [`items`]. Only then does it get its stream and its time to live. So no item expires
//! here before the source has removed it, and the stream begins with the first write of a client.

mod client;
pub mod files;
mod items;
mod live;
mod stream;

pub use client::Client;

use self::items::ItemLayout;
use crate::compare::ComparisonResult;
use crate::destination::{self, ImportDestination};
use crate::{Error, ImportCluster, Result, ScratchSpace, TransferContext};
use rangekv_backup::replay::KeyMapping;
use rangekv_backup::restore::{self, imports, table};
use rangekv_model_dynamo::restore_record::awaiting_import;
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::define_table;
use rangekv_router_dynamo::request::RequestParams;
use serde_json::{Value as Json, json};

/// One run of a command.
pub struct DynamoImporter<'a> {
    /// Reaches the source.
    pub client: &'a Client,
    /// The table's name in the source.
    pub name: &'a str,
    /// Its name here.
    pub new_name: &'a str,
    /// For the new table.
    pub uuid: String,
    /// Apply the source's changes until the cut-over.
    pub follows: bool,
    /// Compare the table with its source before it opens.
    pub compares: bool,
    /// Parts of the table that are scanned at the same time; at least 1.
    pub segments: u32,
    /// For the changes that wait, and for the comparison.
    pub scratch: ScratchSpace<'a>,
}

/// The result of a finished import.
#[derive(Clone, Debug, Default)]
pub struct TableImportSummary {
    /// Items that the scan has found.
    pub items: u64,
    /// Records of the stream.
    pub changes: u64,
    /// `None` = nothing was compared.
    pub compared: Option<ComparisonResult>,
}

/// A table of the source.
struct SourceTable {
    /// As it is to be here.
    record: TableRecord,
    /// About so many.
    items: u64,
    /// The ARN of its stream, or why that can't be followed.
    stream: Result<String, String>,
}

/// Empty unless `json` is a string.
fn text(json: &Json) -> &str {
    json.as_str().unwrap_or_default()
}

/// Empty unless `json` is an array.
fn elements(json: &Json) -> &[Json] {
    json.as_array().map_or(&[], Vec::as_slice)
}

/// The request of a CreateTable for the table that this describes. Encryption, replicas and limits of throughput stay behind.
fn creation(table: &Json, name: &str) -> Json {
    let has_units = |of: &Json| of["ProvisionedThroughput"]["ReadCapacityUnits"].as_u64() > Some(0);
    let is_on_demand =
        table["BillingModeSummary"]["BillingMode"] == "PAY_PER_REQUEST" || !has_units(table);
    let members = |of: &Json, names: &[&str]| {
        Json::from_iter(names.iter().map(|name| (*name, of[name].clone())))
    };
    let with_units = |of: &Json, names: &[&str]| {
        let mut json = members(of, names);
        if !is_on_demand && has_units(of) {
            let units = ["ReadCapacityUnits", "WriteCapacityUnits"];
            json["ProvisionedThroughput"] = members(&of["ProvisionedThroughput"], &units);
        }
        json
    };
    let mut request = with_units(table, &["AttributeDefinitions", "KeySchema"]);
    request["DeletionProtectionEnabled"] = table["DeletionProtectionEnabled"].clone();
    request["TableName"] = name.into();
    request["BillingMode"] = "PROVISIONED".into();
    if is_on_demand {
        request["BillingMode"] = "PAY_PER_REQUEST".into();
    }
    request["TableClass"] = table["TableClassSummary"]["TableClass"].clone();
    if table["StreamSpecification"]["StreamEnabled"] == true {
        request["StreamSpecification"] = table["StreamSpecification"].clone();
    }
    for kind in ["GlobalSecondaryIndexes", "LocalSecondaryIndexes"] {
        if let Some(indexes) = table[kind].as_array().filter(|it| !it.is_empty()) {
            let index = |it| with_units(it, &["IndexName", "KeySchema", "Projection"]);
            request[kind] = indexes.iter().map(index).collect();
        }
    }
    request
}

impl DynamoImporter<'_> {
    /// The source, for people.
    pub fn source(&self) -> String {
        format!("dynamodb://{} at {}", self.name, self.client.endpoint())
    }

    fn describe(&self, process: &TransferContext<'_>, now_ms: u64) -> Result<SourceTable> {
        let (client, named) = (self.client, json!({ "TableName": self.name }));
        // Only once, so that a wrong address fails at once.
        let answer = client.try_once(process, "DescribeTable", &named)?;
        let table = answer.map_err(|(_, why)| Error::Refused(why))?["Table"].take();
        let (mut request, mut tags) = (creation(&table, self.new_name), Vec::new());
        let mut page = json!({ "ResourceArn": table["TableArn"] });
        loop {
            match client.ask(process, "ListTagsOfResource", &page)? {
                // DynamoDB Local has no tags.
                Err((exception, _)) if exception == "UnknownOperationException" => break,
                Err((_, why)) => return Err(Error::Refused(why)),
                Ok(mut answer) => {
                    // Those of AWS's own services belong to the old table.
                    let is_own = |tag: &&Json| !text(&tag["Key"]).starts_with("aws:");
                    tags.extend(elements(&answer["Tags"]).iter().filter(is_own).cloned());
                    page["NextToken"] = answer["NextToken"].take();
                }
            }
            if !page["NextToken"].is_string() {
                break;
            }
        }
        request["Tags"] = (!tags.is_empty()).then_some(tags).into();
        let record = RequestParams::of(&request)
            .and_then(|request| define_table(&request, self.uuid.clone(), now_ms));
        let refused = |why| format!("RangeKV can't have the table {}: {why}", self.name);
        let mut record = record.map_err(|error| Error::Refused(refused(error.message)))?;
        let ttl =
            client.call(process, "DescribeTimeToLive", &named)?["TimeToLiveDescription"].take();
        if text(&ttl["TimeToLiveStatus"]).starts_with("ENABL") {
            record.ttl_attribute = text(&ttl["AttributeName"]).to_owned();
        }
        if !elements(&table["Replicas"]).is_empty() {
            process.warn(
                "the source is a global table. The new table has no replicas in other regions",
            );
        }
        let has_images = matches!(record.streams.last(), Some(it) if it.view.starts_with("NEW_"));
        let stream = table["LatestStreamArn"].as_str().filter(|_| has_images).map(str::to_owned).ok_or_else(|| {
            format!(
                "following the table {0} needs its stream, with new images. The import does not change its source: turn it on with `aws dynamodb \
                 update-table --table-name {0} --stream-specification StreamEnabled=true,StreamViewType=NEW_AND_OLD_IMAGES`",
                self.name
            )
        });
        Ok(SourceTable {
            record,
            items: table["ItemCount"].as_u64().unwrap_or(0),
            stream,
        })
    }

    fn copy<'a>(
        &'a self,
        items: u64,
        layout: &'a ItemLayout,
        destination: &'a ImportDestination<'a>,
    ) -> live::TableCopy<'a> {
        live::TableCopy {
            run: self,
            items,
            layout,
            destination,
        }
    }

    /// Creates the table, copies, follows if that is wanted, and opens.
    pub fn import(&self, cluster: ImportCluster<'_>) -> Result<TableImportSummary> {
        let (ImportCluster { site, process }, source) = (cluster, self.source());
        let old = self.describe(process, process.wait(imports::time_ms(site))?)?;
        let stream = self.follows.then_some(old.stream).transpose();
        let (stream, record) = (stream.map_err(Error::Refused)?, old.record);
        let table = match cluster.wait(imports::check_free(cluster.site, self.new_name, &source))? {
            Some(earlier) => earlier,
            None => process.wait(table::create(site, awaiting_import(&record, &source)))?,
        };
        let mut loader = cluster.wait(imports::close_table(cluster.site, &table, &source))?;
        let layout = ItemLayout::of(&table)?;
        let mut imported = TableImportSummary::default();
        // Otherwise an earlier process has ended in the middle of the cut-over.
        if !loader.record.is_loaded {
            let scope = loader.record.scope.clone().unwrap_or_default();
            let done = destination::serve(cluster, (&scope, Some(&mut loader)), |destination| {
                destination.clear()?;
                let copy = self.copy(old.items, &layout, destination);
                match &stream {
                    Some(arn) => copy.follow(arn),
                    None => copy.once(),
                }
            });
            imported = match done {
                Ok(imported) => imported,
                Err(error) => {
                    let error = error.reworded(|why| format!("{source}: {why}"));
                    return Err(destination::give_up(cluster, loader, error));
                }
            };
        }
        process.wait(imports::open_table(site, loader, &table, &record))?;
        Ok(imported)
    }

    /// Tells the observer all that would stop an import. Changes nothing. Returns the number of these things.
    pub fn check(&self, cluster: ImportCluster<'_>) -> Result<u64> {
        let (ImportCluster { site, process }, source) = (cluster, self.source());
        let mut found = Vec::from_iter(self.describe(process, 0)?.stream.err());
        let first = json!({ "TableName": self.name, "Limit": 1 });
        let scanned = self.client.ask(process, "Scan", &first)?;
        found.extend(scanned.err().map(|(_, why)| why));
        let described = process.wait(site.describe());
        match described
            .and_then(|_| process.wait(imports::check_free(site, self.new_name, &source)))
        {
            Err(Error::Refused(why)) => found.push(why),
            Err(error) => process.warn(&format!("the destination was not checked: {error}")),
            Ok(_) => {}
        }
        for why in &found {
            process.observer.event(why, json!({ "unsupported": why }));
        }
        Ok(found.len() as u64)
    }

    /// Tells the observer which items differ between the source and the table here. Changes nothing. An item that is written meanwhile may
    /// differ.
    pub fn compare(&self, cluster: ImportCluster<'_>) -> Result<ComparisonResult> {
        let (ImportCluster { site, process }, name) = (cluster, self.new_name);
        let old = self.describe(process, process.wait(imports::time_ms(site))?)?;
        let tables = process.wait(restore::tables(site))?;
        let table = tables.iter().find(|it| it.name == name && !it.deleting);
        let missing = || Error::Refused(format!("RangeKV has no table {name}"));
        let layout = ItemLayout::of(table.ok_or_else(missing)?)?;
        let scope = KeyMapping::Tables(vec![(layout.id, layout.id)]).scope();
        destination::serve(cluster, (&scope, None), |destination| {
            let copy = self.copy(old.items, &layout, destination);
            copy.summarize_source()?;
            copy.compare_destination()
        })
    }
}
