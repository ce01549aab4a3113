//! What people call the keys of records, and the rows of the heat map.

use crate::Node;
use rangekv_model::database::HEADER_BYTES;
use rangekv_model_dynamo::keys as items;
use rangekv_model_redis::layout::keys;
use rangekv_proto::hex::unhex;
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_router_dynamo::json::item_json;
use rangekv_router_dynamo::table::layout;
use std::time::Duration;

/// Tables are shown by number if the catalog does not answer within this time.
const CATALOG_TIME_MAX: Duration = Duration::from_millis(500);

/// Bytes that a client has chosen, as text without control characters.
pub(super) fn shown(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// The catalog of tables.
pub(super) struct TableNameLookup(pub Vec<TableRecord>);

impl TableNameLookup {
    pub async fn read(node: &Node) -> TableNameLookup {
        let read = node
            .client
            .placement(Kind::ReadTables(ReadTables {}), CATALOG_TIME_MAX);
        TableNameLookup(read.await.map_or_default(|reply| reply.tables))
    }

    fn table(&self, id: u32) -> String {
        let name = |table: &TableRecord| match table.indexes.iter().find(|it| it.id == id) {
            Some(index) => Some(format!("index {} of table {}", index.name, table.name)),
            None => (table.id == id).then(|| format!("table {}", table.name)),
        };
        if id == items::TOKENS {
            return "tokens of transactions".into();
        }
        let found = self.0.iter().find_map(name);
        found.unwrap_or_else(|| format!("table #{id}"))
    }

    /// The name of a [band](crate::activity::history::band_of).
    pub fn band(&self, band: &str) -> String {
        match unhex(band).unwrap_or_default()[..] {
            [_, high] => {
                let first = u32::from(high) << 8;
                format!("Redis slots {first} to {}", first | 0xFF)
            }
            [_, _, db, slot] => format!("database {db}, quarter {}", 1 + (slot >> 6)),
            [_, a, b, c, d, hash] => format!(
                "{}, quarter {}",
                self.table(u32::from_be_bytes([a, b, c, d])),
                1 + (hash >> 6)
            ),
            _ => band.to_owned(),
        }
    }

    /// Where a lock key lies, such as `database 0`, and its key there. Keys that no client has made have none.
    pub fn lock_key(&self, lock_key: &[u8]) -> (String, Option<String>) {
        if let Some((_, db)) = keys::slot_and_database(lock_key) {
            let cut_off = || format!("{}…", shown(&lock_key[HEADER_BYTES..]));
            let key = keys::decode(lock_key).map_or_else(cut_off, |it| shown(&it.2));
            return (format!("database {db}"), Some(key));
        }
        let id = items::table_of(lock_key).unwrap_or_default();
        if let [_, _, _, _, _, hash] = lock_key {
            let scans = format!("(scans of quarter {})", 1 + (hash >> 6));
            return (self.table(id), Some(scans));
        }
        let table = self.0.iter().find(|it| it.id == id);
        let schema = table.and_then(|it| layout(it).ok());
        // The lock key of a query has no sort key.
        let key = schema.and_then(|(schema, _)| {
            let decode = |count| items::decode(schema.attributes().take(count), lock_key);
            decode(2).or_else(|| decode(1))
        });
        (self.table(id), key.map(|it| item_json(&it).to_string()))
    }
}
