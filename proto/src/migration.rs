//! What the cluster metadata says about Redis's databases: how many there are, and how far their migration from the layout of
//! release 0.1 is (`docs/design/databases.md`).

pub use crate::backup::migration::Phase;
use crate::backup::Restore;
use crate::ClusterVersion;
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeMap;

/// The name of the record with the setting `databases`, in decimal digits.
pub const DATABASES: &str = "config/databases";

/// The name of the migration's [`Restore`] record.
pub const RECORD: &str = "restore/migration";

/// The name of the empty record that takes its place for good.
pub const DONE: &str = "migration-done";

/// The phase of a cluster with these records and this version. Both may be out of date.
pub fn phase(records: &BTreeMap<String, Bytes>, cluster: ClusterVersion) -> Phase {
    if cluster >= ClusterVersion::SEPARATE_DATABASES || records.contains_key(DONE) {
        return Phase::Done;
    }
    let record = records
        .get(RECORD)
        .and_then(|it| Restore::decode(it.clone()).ok());
    record.map_or(Phase::Waiting, |it| it.migration())
}

/// The highest number of a database: 15, unless `databases` is raised.
pub fn last_database(records: &BTreeMap<String, Bytes>) -> u8 {
    let last = |record: &Bytes| {
        let count: u16 = std::str::from_utf8(record).ok()?.parse().ok()?;
        u8::try_from(count.checked_sub(1)?).ok()
    };
    records.get(DATABASES).and_then(last).unwrap_or(15)
}
