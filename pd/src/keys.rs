//! The key layout of the placement state in range 1, `["", 0x10)`.
//!
//! ```text
//! 01 01                   cluster id, u64 big-endian
//! 01 02                   next id to hand out, u64 big-endian
//! 01 03                   catalog version, u64 big-endian
//! 01 04                   internal::DataFounding, protobuf; see data_bootstrap.rs
//! 01 05                   the cluster's version, u64 big-endian; see version.rs
//! 01 06                   internal::MetadataSet, protobuf; see metadata.rs
//! 01 07                   internal::LayoutHints, protobuf; see boundary_hints.rs
//! 01 08                   internal::StopLeases, protobuf; see stop_leases.rs
//! 01 10 <store, u64 BE>   internal::StoreRecord, protobuf
//! 01 20 <name, UTF-8>     configuration value, UTF-8, in canonical form (see config.rs)
//! 01 30 <name, UTF-8>     internal::TableRecord, protobuf
//! 01 40 <name, UTF-8>     a record about backups; see backups.rs
//! ```
//!
//! A constant `X_END` is the exclusive end of the records that begin with `X`.
//! An absent counter has its initial value: cluster id 0 (none yet), next id
//! [`FIRST_ALLOCATED_ID`](crate::bootstrap::FIRST_ALLOCATED_ID), 1 for both versions.
//! Stores are sorted by id, settings and tables by name. `00`, `02`…`0f` and the unused second bytes
//! are reserved for later parts of the placement state.

#![allow(missing_docs, reason = "the table above explains the keys")]

use bytes::Bytes;
use rangekv_proto::StoreId;

/// Exclusive end of range 1, and the first key of user data.
pub const PLACEMENT_END: &[u8] = &[0x10];

pub const CLUSTER: &[u8] = &[0x01, 0x01];
pub const NEXT_ID: &[u8] = &[0x01, 0x02];
pub const CATALOG_VERSION: &[u8] = &[0x01, 0x03];
pub const DATA_FOUNDING: &[u8] = &[0x01, 0x04];
pub const CLUSTER_VERSION: &[u8] = &[0x01, 0x05];
pub const METADATA: &[u8] = &[0x01, 0x06];
pub const LAYOUT_HINTS: &[u8] = &[0x01, 0x07];
pub const STOP_LEASES: &[u8] = &[0x01, 0x08];
pub const STORES: &[u8] = &[0x01, 0x10];
pub const STORES_END: &[u8] = &[0x01, 0x11];
pub const CONFIG: &[u8] = &[0x01, 0x20];
pub const CONFIG_END: &[u8] = &[0x01, 0x21];

pub const TABLES: &[u8] = &[0x01, 0x30];
pub const TABLES_END: &[u8] = &[0x01, 0x31];
pub const BACKUPS: &[u8] = &[0x01, 0x40];
pub const BACKUPS_END: &[u8] = &[0x01, 0x41];

/// Key of a store's record.
pub fn store(id: StoreId) -> Bytes {
    [STORES, &id.0.to_be_bytes()].concat().into()
}

/// Decodes a key made by [`store`].
pub fn decode_store(key: &[u8]) -> Option<StoreId> {
    let id = key.strip_prefix(STORES)?;
    Some(StoreId(u64::from_be_bytes(id.try_into().ok()?)))
}

/// Key of a setting's value.
pub fn config(name: &str) -> Bytes {
    [CONFIG, name.as_bytes()].concat().into()
}

/// Decodes a key made by [`config`].
pub fn decode_config(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.strip_prefix(CONFIG)?).ok()
}

/// Key of a record about backups.
pub fn backup_record(name: &str) -> Bytes {
    [BACKUPS, name.as_bytes()].concat().into()
}

/// Key of a table's record.
pub fn table(name: &str) -> Bytes {
    [TABLES, name.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn stores_round_trip_in_order(a: u64, b: u64) {
            let (ka, kb) = (store(StoreId(a)), store(StoreId(b)));
            prop_assert_eq!(decode_store(&ka), Some(StoreId(a)));
            prop_assert_eq!(ka.cmp(&kb), a.cmp(&b));
            prop_assert!(&ka[..] >= STORES && &ka[..] < STORES_END && &ka[..] < PLACEMENT_END);
        }

        #[test]
        fn config_round_trips_in_order(a in ".*", b in ".*") {
            let (ka, kb) = (config(&a), config(&b));
            prop_assert_eq!(decode_config(&ka), Some(&a[..]));
            prop_assert_eq!(ka.cmp(&kb), a.as_bytes().cmp(b.as_bytes()));
            prop_assert!(&ka[..] >= CONFIG && &ka[..] < CONFIG_END && &ka[..] < PLACEMENT_END);
        }

        #[test]
        fn decoding_never_panics(key in prop::collection::vec(any::<u8>(), 0..24)) {
            let _ = (decode_store(&key), decode_config(&key));
        }
    }
}
