//! Writes items into a closed table, with the entries of its indexes.
//!
//! The import is the only writer there. So it can read the old items of a batch, and then write all changes blindly.

use crate::destination::{BATCH_BYTES, ImportDestination, RECORD_BYTES};
use crate::{Error, Result};
use bytes::Bytes;
use rangekv_model_dynamo::index::SecondaryIndex;
use rangekv_model_dynamo::item_codec::{decode_item, encode_item};
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::schema::KeySchema;
use rangekv_model_dynamo::value::{ITEM_BYTES_MAX, Item, item_size, item_values};
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::json::item_json;
use rangekv_router_dynamo::table::{check_key, layout};
use std::collections::BTreeMap;

/// A table's id, key schema and indexes.
pub struct ItemLayout {
    pub id: u32,
    pub schema: KeySchema,
    pub indexes: Vec<SecondaryIndex>,
}

impl ItemLayout {
    pub fn of(table: &TableRecord) -> Result<ItemLayout> {
        let (schema, indexes) = layout(table).map_err(Error::Refused)?;
        Ok(ItemLayout {
            id: table.id,
            schema,
            indexes,
        })
    }

    /// The record key of an item, or of its key attributes. The error says why the table can't have it.
    pub fn key_of(&self, item: &Item) -> Result<Bytes, String> {
        check_key(&self.schema, item, false).map_err(|why| why.to_string())?;
        if item_size(item) > ITEM_BYTES_MAX {
            return Err("Item size has exceeded the maximum allowed size".into());
        }
        let sort = self.schema.sort.as_ref().map(|sort| &item[&sort.name]);
        let partition = &item[&self.schema.partition.name];
        Ok(keys::item(self.id, partition, sort))
    }

    /// The item at a record key, for people.
    pub fn name_of(&self, key: &[u8]) -> String {
        let attributes = keys::decode(self.schema.attributes(), key).unwrap_or_default();
        format!("the item {}", item_json(&attributes))
    }
}

/// Writes items and their index entries into a closed table.
pub struct ItemWriter<'a> {
    destination: &'a ImportDestination<'a>,
    pub layout: &'a ItemLayout,
    pending: BTreeMap<Bytes, Option<Item>>,
    bytes: usize,
}

impl<'a> ItemWriter<'a> {
    pub fn new(destination: &'a ImportDestination<'a>, layout: &'a ItemLayout) -> Self {
        ItemWriter {
            destination,
            layout,
            pending: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Replaces the item at its record key; `None` removes it.
    pub fn set(&mut self, key: Bytes, item: Option<Item>) -> Result<()> {
        let size = |item: &Item| item_size(item) + item_values(item) * RECORD_BYTES / 2;
        let bytes = item.as_ref().map_or(0, size);
        self.bytes += (key.len() + bytes + RECORD_BYTES) * (1 + self.layout.indexes.len());
        self.pending.insert(key, item);
        if self.bytes >= BATCH_BYTES {
            self.send()?;
        }
        Ok(())
    }

    fn send(&mut self) -> Result<()> {
        let (schema, indexes) = (&self.layout.schema, &self.layout.indexes);
        let pending = std::mem::take(&mut self.pending);
        let mut writes = BTreeMap::new();
        self.bytes = 0;
        // Old items may be large, and are not counted in the batch.
        let keys = Vec::from_iter(pending.keys().filter(|_| !indexes.is_empty()).cloned());
        for keys in keys.chunks(256) {
            let records = self.destination.get(keys.iter().cloned())?.into_iter();
            for old in records.filter_map(|(_, record)| decode_item(&record?)) {
                let entries = indexes.iter().filter_map(|it| it.key_of(schema, &old));
                writes.extend(entries.map(|at| (at, None)));
            }
        }
        for (key, item) in pending {
            for (index, item) in indexes.iter().filter_map(|it| Some((it, item.as_ref()?))) {
                let entry = || encode_item(&index.project(schema, item)).into();
                writes.extend(index.key_of(schema, item).map(|at| (at, Some(entry()))));
            }
            writes.insert(key, item.map(|item| encode_item(&item).into()));
        }
        self.destination.write(writes.into_iter().collect())
    }

    /// Makes all items durable.
    pub fn flush(&mut self) -> Result<()> {
        self.send()?;
        self.destination.flush()
    }
}
