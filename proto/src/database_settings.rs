//! The settings of one Redis database. Each is a record of the cluster metadata, `database/<number>/<setting>`.

use crate::settings::{MEMORY_MAX, POLICY, SettingSpec};
use bytes::Bytes;
use std::collections::BTreeMap;

type Records = BTreeMap<String, Bytes>;

const NAME_BYTES_MAX: usize = 63;

/// The name, memory limit and eviction policy of one Redis database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseSettings {
    /// Empty = it has none.
    pub name: String,
    /// Its own `maxmemory` in bytes, where 0 = no bound. `None` = it shares that of the cluster.
    pub memory_max: Option<u64>,
    /// Its own `maxmemory-policy`, or else that of the cluster.
    pub policy: String,
}

impl DatabaseSettings {
    /// A value that this version does not understand counts as not set.
    pub fn read(records: &Records, db: u8) -> DatabaseSettings {
        let checked = |row: &SettingSpec, record: String| row.check(records.get(&record)?).ok();
        let name = records.get(&record_name(db, "name"));
        DatabaseSettings {
            name: name.map_or_default(|it| String::from_utf8_lossy(it).into()),
            memory_max: checked(&MEMORY_MAX, record_name(db, "maxmemory"))
                .and_then(|it| it.parse().ok()),
            policy: checked(&POLICY, record_name(db, "policy"))
                .or_else(|| checked(&POLICY, POLICY.record_name()))
                .unwrap_or(POLICY.default.into()),
        }
    }

    /// Sets `name`, `maxmemory` or `policy`. The value `default` removes the setting. The error quotes the input.
    pub fn set(records: &mut Records, db: u8, setting: &str, typed: &str) -> Result<(), String> {
        let value = match setting {
            "name" => check_name(records, db, typed),
            "maxmemory" => MEMORY_MAX.check(typed.as_bytes()),
            "policy" => POLICY.check(typed.as_bytes()),
            _ => {
                return Err(format!(
                    "a database has the settings name, maxmemory and policy, but not {setting:?}"
                ));
            }
        };
        if typed == "default" {
            records.remove(&record_name(db, setting));
        } else {
            let value = value.map_err(|why| format!("{setting} can't be {typed:?}: {why}"))?;
            records.insert(record_name(db, setting), value.into());
        }
        Ok(())
    }
}

fn record_name(db: u8, setting: &str) -> String {
    format!("database/{db}/{setting}")
}

fn check_name(records: &Records, db: u8, name: &str) -> Result<String, String> {
    let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    if !name.starts_with(char::is_alphabetic)
        || !name.chars().all(is_allowed)
        || name.len() > NAME_BYTES_MAX
    {
        return Err(format!(
            "a name begins with a letter, and has up to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"
        ));
    }
    let has_it = |other: &u8| {
        *other != db
            && records
                .get(&record_name(*other, "name"))
                .is_some_and(|it| it == name)
    };
    match (0..=u8::MAX).find(has_it) {
        Some(other) => Err(format!("database {other} has that name")),
        None => Ok(name.into()),
    }
}
