//! The cluster's settings, which range 1 replicates: those of the placement driver, and those of Redis's `CONFIG SET`.

use super::failure::AdminError;
use super::wire::Setting;
use super::{CALL_TIME_MAX, ClusterAdmin, placement_state, read_state};
use rangekv_proto::internal::placement_command::{Kind, SetConfig};
use rangekv_proto::internal::{MetadataSet, PlacementState};
use rangekv_proto::settings::{
    DATABASES, LOG_LEVEL, SETTINGS, SettingArea, SettingSpec as Row, SettingValues,
};

impl ClusterAdmin<'_> {
    /// All settings, by name.
    pub async fn settings(self) -> Result<Vec<Setting>, AdminError> {
        let state = read_state(self.node).await?;
        let metadata = self.node.metadata.read(self.node, CALL_TIME_MAX).await?;
        Ok(settings(&state, &metadata))
    }

    /// The setting called `name`.
    pub async fn setting(self, name: &str) -> Result<Setting, AdminError> {
        find(self.settings().await?, canonical(name))
    }

    /// Changes a setting, at once and for all stores; the setting as it is then.
    pub async fn set(self, name: &str, value: &str) -> Result<Setting, AdminError> {
        if let Some(row) = SettingArea::Redis.find(canonical(name)) {
            return self.set_for_redis(row, value).await;
        }
        let set = SetConfig {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let state = placement_state(self.node, Kind::SetConfig(set)).await?;
        find(settings(&state, &self.node.metadata.latest()), name)
    }

    async fn set_for_redis(self, row: &Row, value: &str) -> Result<Setting, AdminError> {
        let mut values = SettingValues::default();
        let invalid =
            |why| AdminError::Invalid(format!("{} can't be \"{value}\": {why}", row.name));
        if value != "default" {
            values.set(row, value.as_bytes()).map_err(invalid)?;
        }
        self.change_metadata(|records| {
            if row.name == DATABASES.name {
                values.check_raises_databases(records).map_err(invalid)?;
            }
            records.remove(&row.record_name());
            values.store(records);
            Ok(())
        })
        .await?;
        Ok(shown(row, &values))
    }
}

/// All settings, sorted by name.
pub fn settings(state: &PlacementState, metadata: &MetadataSet) -> Vec<Setting> {
    let values = SettingValues::new(&metadata.records).with(&state.config);
    let mut all = Vec::from_iter(SETTINGS.iter().map(|row| shown(row, &values)));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// The setting that Redis calls `loglevel` also has a name in the style of the others.
fn canonical(name: &str) -> &str {
    match name {
        "log-level" => LOG_LEVEL.name,
        name => name,
    }
}

fn shown(row: &Row, values: &SettingValues) -> Setting {
    Setting {
        name: row.name.into(),
        value: values.text(row).into(),
        default: row.default.into(),
        help: row.help.into(),
    }
}

fn find(settings: Vec<Setting>, name: &str) -> Result<Setting, AdminError> {
    let setting = settings.into_iter().find(|s| s.name == name);
    setting.ok_or_else(|| AdminError::NotFound(format!("there is no setting {name}")))
}
