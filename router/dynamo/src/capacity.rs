//! Capacity units: what DynamoDB would charge for a request ("Read and write capacity consumption",
//! Amazon DynamoDB Developer Guide).
//!
//! All our reads are strongly consistent. A read that did not ask for that is charged half, as in
//! DynamoDB.

use super::error::Result;
use super::request::RequestParams;
use rangekv_model_dynamo::command::OperationOutput;
use rangekv_proto::internal::TableRecord;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;

/// `ReturnConsumedCapacity`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CapacityDetail {
    /// Nothing.
    #[default]
    None,
    /// By table.
    Total,
    /// By table and index.
    Indexes,
}

impl CapacityDetail {
    /// The choice that `request` makes.
    pub fn of(request: &RequestParams<'_>) -> Result<CapacityDetail> {
        let choice = request.choice("ReturnConsumedCapacity", &["NONE", "TOTAL", "INDEXES"])?;
        Ok(CapacityDetail::named(choice).unwrap_or(CapacityDetail::None))
    }

    /// The choice of this name.
    pub fn named(name: &str) -> Option<CapacityDetail> {
        match name {
            "NONE" => Some(CapacityDetail::None),
            "TOTAL" => Some(CapacityDetail::Total),
            "INDEXES" => Some(CapacityDetail::Indexes),
            _ => None,
        }
    }

    /// `ConsumedCapacity` of one table; `None` if it was not asked for.
    pub fn json(self, table: &TableRecord, units: &ConsumedUnits) -> Option<Json> {
        if self == CapacityDetail::None {
            return None;
        }
        let mut json = json!({ "TableName": table.name, "CapacityUnits": units.total() });
        if self == CapacityDetail::Indexes {
            json["Table"] = json!({ "CapacityUnits": units.table });
            for index in &table.indexes {
                let kind = if index.local {
                    "LocalSecondaryIndexes"
                } else {
                    "GlobalSecondaryIndexes"
                };
                if let Some(units) = units.indexes.get(&index.id) {
                    json[kind][&index.name] = json!({ "CapacityUnits": units });
                }
            }
        }
        Some(json)
    }

    /// `ConsumedCapacity` of a transaction's part.
    pub fn transaction_json(
        self,
        table: &TableRecord,
        units: &ConsumedUnits,
        reads: bool,
    ) -> Option<Json> {
        let mut json = self.json(table, units)?;
        let kind = if reads {
            "ReadCapacityUnits"
        } else {
            "WriteCapacityUnits"
        };
        json[kind] = units.total().into();
        if self == CapacityDetail::Indexes {
            json["Table"][kind] = units.table.into();
        }
        Some(json)
    }
}

/// The units of a request in one table.
#[derive(Clone, Debug, Default)]
pub struct ConsumedUnits {
    /// Those for items.
    pub table: f64,
    /// Those for entries, by the id of their index.
    pub indexes: BTreeMap<u32, f64>,
}

impl ConsumedUnits {
    /// Units for items alone.
    pub fn of(table: f64) -> ConsumedUnits {
        let indexes = BTreeMap::new();
        ConsumedUnits { table, indexes }
    }

    /// Units for writing an item and its entries. Those for the item count `times` times.
    pub fn of_write(done: &OperationOutput, times: f64) -> ConsumedUnits {
        let mut units = ConsumedUnits::of(times * write(done.old_bytes.max(done.new_bytes)));
        for (index, bytes) in &done.entries {
            *units.indexes.entry(*index).or_default() += write(*bytes);
        }
        units
    }

    /// Adds further units.
    pub fn add(&mut self, more: ConsumedUnits) {
        self.table += more.table;
        for (index, units) in more.indexes {
            *self.indexes.entry(index).or_default() += units;
        }
    }

    fn total(&self) -> f64 {
        self.table + self.indexes.values().sum::<f64>()
    }
}

/// Units for reading `bytes`.
pub fn read(bytes: u64, consistent: bool) -> f64 {
    let units = bytes.div_ceil(4096).max(1) as f64;
    units * if consistent { 1.0 } else { 0.5 }
}

/// Units for writing `bytes`.
fn write(bytes: u32) -> f64 {
    f64::from(bytes.div_ceil(1024).max(1))
}
