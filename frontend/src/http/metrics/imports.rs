//! Metrics of imports and of a standby. Every node has them, so that an importer that has died shows.

use super::{MetricFamily, SampleValue, gauge};
use rangekv_node::admin::wire::{ImportInfo, RestoreInfo};

/// A process writes its record more often than this, ms.
const SILENT_MS: u64 = 5_000;

/// Each import among `loads` has a value in each family of imports.
pub(super) fn of(loads: &[RestoreInfo]) -> [MetricFamily; 5] {
    let family = |name, help, value: fn(&ImportInfo, u64) -> SampleValue| {
        let mut family = gauge(name, help);
        for load in loads {
            let Some(import) = &load.import else { continue };
            let silent_ms = Some(load.heard_ms_ago).filter(|ms| *ms > SILENT_MS);
            let value = value(import, silent_ms.unwrap_or(0));
            family.add([("into", load.into.clone().into())], value);
        }
        family
    };
    let lags = loads.iter().filter_map(|it| it.lag_ms);
    [
        lags.fold(
            gauge(
                "rangekv_standby_lag_seconds",
                "Age of the restore point that a standby has loaded. Absent on other clusters.",
            ),
            |family, ms| family.with(SampleValue::Number(ms as f64 / 1e3)),
        ),
        family(
            "rangekv_import_keys",
            "Keys or items that an import has copied.",
            |it, _| SampleValue::Whole(it.keys),
        ),
        family(
            "rangekv_import_lag_seconds",
            "Age of the oldest change that an import has received and not applied. It grows while the importer is silent.",
            |it, silent_ms| SampleValue::Number((it.lag_ms + silent_ms) as f64 / 1e3),
        ),
        family(
            "rangekv_import_lag_bytes",
            "Size of the changes that an import has received and not applied.",
            |it, _| SampleValue::Whole(it.lag_bytes),
        ),
        family(
            "rangekv_import_ready",
            "1 if an import is ready for its cut-over: it runs, follows its source, and has found no difference.",
            |it, silent_ms| {
                let follows = it.phase == "following" && silent_ms == 0;
                SampleValue::Whole((follows && it.differences == 0 && it.failure.is_none()).into())
            },
        ),
    ]
}
