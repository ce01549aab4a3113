//! `CONFIG SET` changes the settings of [`SettingArea::Redis`], which Redis calls parameters. They hold for all nodes, and take the place of `redis.conf`.
//!
//! Each parameter that was set is a record beside those of the [users], and is replicated as they are. So one
//! `CONFIG SET` changes all its parameters and `requirepass` in one write. A parameter without a record has its default.

use crate::users::{self, MetadataByName};
use bytes::Bytes;
use rangekv_model_redis::events::EventClasses;
use rangekv_model_redis::reply;

pub use rangekv_proto::settings::*;

/// The value of [`EVENTS`].
pub fn events(values: &SettingValues) -> EventClasses {
    EventClasses::parse(values.text(&EVENTS).as_bytes()).expect("checked classes")
}

/// The changes of one `CONFIG SET`.
#[derive(Clone, Debug)]
pub struct SettingsChange {
    pub(crate) values: SettingValues,
    /// `requirepass`.
    pub(crate) password: Option<users::AclChange>,
}

impl SettingsChange {
    /// As [`users::AclChange::apply`].
    pub fn apply(&self, records: &mut MetadataByName) -> Result<Bytes, String> {
        if self.values.has(&DATABASES) {
            self.values.check_raises_databases(records).map_err(|why| {
                format!("CONFIG SET failed (possibly related to argument 'databases') - {why}")
            })?;
        }
        if let Some(password) = &self.password {
            password.apply(records)?;
        }
        self.values.store(records);
        Ok(reply::ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_accepts_exactly_the_classes_of_events() {
        for letter in 0..=u8::MAX {
            assert_eq!(
                EVENTS.check(&[letter]).is_ok(),
                EventClasses::parse(&[letter]).is_some()
            );
        }
    }

    #[test]
    fn records_keep_all_classes_and_unknown_values_count_as_not_set() {
        let mut records = MetadataByName::from([(TIMEOUT.record_name(), "soon".into())]);
        let mut values = SettingValues::default();
        values.set(&EVENTS, b"AnnEA").unwrap();
        values.store(&mut records);
        let read = SettingValues::new(&records);
        assert_eq!(read.text(&EVENTS), "AnE");
        assert_eq!(Some(events(&read)), EventClasses::parse(b"EAn"));
        assert_eq!(read.number(&TIMEOUT), 0);
    }
}
