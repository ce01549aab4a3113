//! Checks stored records without a command, for `rangekv backup verify --deep`.

use super::collection::Collection;
use super::keys::{self, DatabaseSet};
use super::meta::CollectionMeta;
use super::value::{ValueKind, ValueRecord};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// Counts the keys of all databases that are not `closed`, expired ones included. The error names the first key whose metadata record does not
/// decode, or whose collection has another number of elements than that record says.
pub fn check_all(view: &dyn View, closed: DatabaseSet) -> Result<u64, String> {
    let (mut count, mut result) = (0, Ok(()));
    let span = keys::all_databases();
    view.scan(&span.start, &span.end, &mut |key, record| {
        let is_open =
            keys::slot_and_database(key).is_some_and(|(_, db)| !closed.contains(db.number));
        if is_open && keys::is_metadata(key) {
            count += 1;
            result = check(view, key, record).map_err(|why| {
                let (_, db, name) = keys::decode(key).expect("it is a key's metadata record");
                format!("the key \"{}\" of database {db} {why}", name.escape_ascii())
            });
        }
        crate::continue_if(result.is_ok())
    });
    result.map(|()| count)
}

fn check(view: &dyn View, key: &[u8], record: &[u8]) -> Result<(), String> {
    let value = ValueRecord::parse(record);
    let sub_keys: &[u8] = match value.kind {
        ValueKind::Unknown => return Err("has a type that this version does not know".into()),
        ValueKind::Hash | ValueKind::Set => &[keys::MEMBERS],
        ValueKind::SortedSet => &[keys::MEMBERS, keys::SCORES],
        ValueKind::List => &[keys::POSITIONS],
        ValueKind::Suggestions => &[keys::SUGGESTIONS],
        _ => return Ok(()),
    };
    let meta = CollectionMeta::parse(&value).ok_or("has a record that does not decode")?;
    // Garbage collection removes the elements of an expired key in several steps, but its metadata record in the first.
    for sub_key in sub_keys.iter().filter(|_| !value.is_packed()) {
        let bound = |sub_key| -> Bytes {
            let prefix = keys::version_prefix(key, meta.version);
            [&prefix[..], &[sub_key]].concat().into()
        };
        let mut found = 0;
        let collection = Collection::new(Bytes::copy_from_slice(key), meta.clone());
        view.scan(&bound(*sub_key), &bound(sub_key + 1), &mut |element, _| {
            // A trim leaves garbage in a list.
            found += u64::from(collection.is_live(element));
            ControlFlow::Continue(())
        });
        if found != meta.size {
            return Err(format!("has {found} of its {} elements", meta.size));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    #[test]
    fn what_a_trim_has_left_is_no_element() {
        let mut keyspace = Keyspace::new();
        keyspace.run(&format!("RPUSH l{}", " x".repeat(5_000)));
        keyspace.run("LTRIM l 4000 4001");
        assert!(keyspace.records.len() > 3);
        assert_eq!(check_all(&keyspace.records, DatabaseSet::NONE), Ok(1));
    }
}
