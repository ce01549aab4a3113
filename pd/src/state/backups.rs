//! The records about backups: who runs the continuous one, how far it is, and the backups of tables. The nodes know what
//! the records mean.
//!
//! Invariant: a write replaces the value that its author has read.

use crate::keys;
use crate::state::refuse;
use bytes::Bytes;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::PlacementReply;
use rangekv_proto::internal::placement_command::WriteBackupRecord;
use std::ops::ControlFlow;

/// Most bytes of one record. The largest ones hold the definition of a table.
const BYTES_MAX: usize = 1 << 20;

/// Answers the records whose names begin with `prefix`.
pub(crate) fn read(prefix: &str, view: &dyn View) -> PlacementReply {
    let (start, mut reply) = (keys::backup_record(prefix), PlacementReply::default());
    view.scan(&start, keys::BACKUPS_END, &mut |key, value| {
        if !key.starts_with(&start) {
            return ControlFlow::Break(());
        }
        let name = String::from_utf8_lossy(&key[keys::BACKUPS.len()..]).into_owned();
        reply
            .backup_records
            .insert(name, Bytes::copy_from_slice(value));
        ControlFlow::Continue(())
    });
    reply
}

/// Replaces the expected value. Answers the record as it is afterwards, also if it is another author's.
pub(crate) fn write(write: WriteBackupRecord, txn: &mut Txn<'_>) -> Result<PlacementReply, String> {
    let WriteBackupRecord {
        name,
        expected,
        value,
    } = write;
    if value.len() > BYTES_MAX {
        return refuse(format!(
            "the record {name} would have {} bytes; expected {BYTES_MAX} at most",
            value.len()
        ));
    }
    let key = keys::backup_record(&name);
    match txn.get(&key).unwrap_or_default() {
        stored if stored != expected => {}
        _ if value.is_empty() => txn.delete(key.clone()),
        _ => txn.put(key.clone(), value),
    }
    let stored = txn.get(&key).map(|value| (name, value));
    Ok(PlacementReply {
        backup_records: stored.into_iter().collect(),
        ..PlacementReply::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_write_replaces_only_what_its_author_has_read() {
        let empty = BTreeMap::<Bytes, Bytes>::new();
        let mut txn = Txn::new(&empty);
        let mut replace = |name: &str, expected: &'static str, value: &'static str| {
            let command = WriteBackupRecord {
                name: name.into(),
                expected: expected.into(),
                value: value.into(),
            };
            let Ok(mut reply) = write(command, &mut txn) else {
                panic!("refused")
            };
            reply.backup_records.remove(name).unwrap_or_default()
        };
        assert_eq!(replace("table/1", "", "a"), "a");
        assert_eq!(replace("table/1", "", "b"), "a");
        assert_eq!(replace("table/1", "a", "b"), "b");
        assert_eq!(replace("table/2", "", "c"), "c");
        assert_eq!(replace("table/2", "c", ""), "");
        assert_eq!(replace("tail", "", "d"), "d");
        let found = read("table/", &txn).backup_records;
        assert_eq!(Vec::from_iter(found), [("table/1".into(), "b".into())]);
    }
}
