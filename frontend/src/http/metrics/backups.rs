//! Metrics of backups. Every node has the age of the newest restore point, so that a dead log shipper shows.

use super::{MetricFamily, MetricUnit, SampleValue, gauge};
use rangekv_node::admin::wire::BackupInfo;
use rangekv_store::metrics::Histogram;

/// `barriers` has the lengths of this store's barriers, ns.
pub(super) fn of(backup: Option<&BackupInfo>, barriers: &Histogram) -> [MetricFamily; 4] {
    let flag = |name, help, is: fn(&BackupInfo) -> bool| {
        let value = SampleValue::Whole(backup.is_some_and(is).into());
        gauge(name, help).with(value)
    };
    let mut age = gauge(
        "rangekv_backup_age_seconds",
        "Age of the newest restore point that is stored, or of a continuous backup that has none yet. Absent without backups.",
    );
    if let Some(backup) = backup {
        age = age.with(SampleValue::Number(backup.age_ms as f64 / 1e3));
    }
    [
        age,
        flag(
            "rangekv_backup_continuous",
            "1 if the cluster has a continuous backup.",
            |backup| backup.store.is_some(),
        ),
        flag(
            "rangekv_backup_failing",
            "1 if the continuous backup, or a job for a table's backup or restore, fails. `rangekv ctl status` says why.",
            |backup| backup.failure.is_some(),
        ),
        MetricFamily::histogram(
            "rangekv_backup_barrier_seconds",
            "How long this store's writes have stood still for a backup's consistent point.",
            MetricUnit::Seconds,
            barriers,
        ),
    ]
}
