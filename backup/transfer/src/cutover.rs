//! `rangekv import cutover`: asks the processes of imports to catch up and to open their destinations, and waits for them.
//!
//! The request is a part of an import's record. It lapses unless it is renewed. So a command that was interrupted causes no cut-over later.

use crate::{Error, ImportCluster, Result};
use rangekv_backup::restore::imports::{self, HOLDS_MS, ImportSelection, SILENT_MS};
use rangekv_backup::restore::{BulkLoader, silent_ms};
use rangekv_proto::backup::import::Phase;
use rangekv_proto::backup::{Cutover, Restore, order};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const RENEW_EVERY: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why an import can't cut over now, and whether that may pass; `None` = it can.
///
/// The record was read at some moment between the two times, which may be far apart.
fn obstacle(record: &Restore, (before_ms, after_ms): (u64, u64)) -> Option<(String, bool)> {
    let now_ms = record.noted_ms.max(before_ms).min(after_ms);
    let status = record.import.clone().unwrap_or_default();
    let (why, may_pass) = match status.phase() {
        _ if silent_ms(record, now_ms) > SILENT_MS => {
            let last = Some(status.failure).filter(|it| !it.is_empty());
            let why =
                last.unwrap_or_else(|| "its process has ended, or can't reach the cluster".into());
            let advice = match &record.cutover {
                _ if imports::may_open_alone(record) => imports::MAY_OPEN,
                Some(it) if !it.writes_stopped && imports::is_redis(record) => {
                    "Start it again. If it has left the source paused, CLIENT UNPAUSE ends that"
                }
                _ => "Start it again",
            };
            (format!("does not run: {why}. {advice}"), false)
        }
        Phase::Copying => {
            let keys = status.keys;
            let why = format!("is still copying, and has {keys} keys or items. See --wait");
            (why, true)
        }
        Phase::Comparing => ("is still comparing. See --wait".into(), true),
        Phase::Following => return None,
    };
    Some((format!("the import from {} {why}", record.what), may_pass))
}

/// Cuts the chosen imports over, at about the same time. With `waits`, imports that are not ready yet are waited for. Returns their records.
pub fn cut_over(
    cluster: ImportCluster<'_>,
    chosen: &ImportSelection,
    wanted: &Cutover,
    waits: bool,
) -> Result<Vec<Restore>> {
    let ImportCluster { site, process } = cluster;
    let waiting = loop {
        let now_ms = || cluster.wait(imports::time_ms(site));
        let before_ms = now_ms()?;
        let all = cluster.wait(imports::find(site, chosen))?;
        let between = (before_ms, now_ms()?);
        let obstacles = all.values().filter_map(|it| obstacle(it, between));
        match obstacles.min_by_key(|it| it.1) {
            None => break all,
            Some((_, true)) if waits => std::thread::sleep(5 * POLL_INTERVAL),
            Some((why, _)) => return Err(Error::Refused(why)),
        }
        process.stop.check()?;
    };
    let request = Cutover {
        id: (site.world.random() as u64).max(1),
        ..wanted.clone()
    };
    let done = await_all(cluster, waiting.clone(), &request).inspect_err(|_| {
        // If this fails, too, the requests lapse.
        for name in waiting.keys().cloned() {
            let withdrawn = Cutover {
                name,
                ..request.clone()
            };
            let order = order::Kind::CutOver(withdrawn);
            let sent = async { site.destination.order(order).await };
            drop(process.runtime.block_on(sent));
        }
    })?;
    for (name, record) in &waiting {
        let late = |why| format!("the cut-over is done, but clients may have to wait: {why}");
        let served = cluster.wait(imports::wait_until_served(site, name, record));
        served.map_err(|error| error.reworded(late))?;
    }
    Ok(done)
}

/// Renews `request` for the imports that are `waiting`, until each has opened its destination or has refused.
///
/// The end of a record means that its destination is open, if the request still holds: [`imports::discard`] waits until it does not.
fn await_all(
    cluster: ImportCluster<'_>,
    mut waiting: BTreeMap<String, Restore>,
    request: &Cutover,
) -> Result<Vec<Restore>> {
    const UNKNOWN: &str =
        "The cut-over may have taken place: `rangekv ctl status` and the import's output show that";
    let ImportCluster { site, process } = cluster;
    let unknown = |error: Error| error.reworded(|why| format!("{why}. {UNKNOWN}"));
    let (mut renewed, mut done, mut refusals) =
        (None::<Instant>, Vec::<Restore>::new(), Vec::new());
    let time_ms = || cluster.wait(imports::time_ms(site)).map_err(unknown);
    let mut now_ms = time_ms()?;
    while !waiting.is_empty() {
        process.stop.check().map_err(unknown)?;
        if renewed.is_none_or(|at| at.elapsed() >= RENEW_EVERY) {
            renewed = Some(Instant::now());
            let until_ms = time_ms()? + HOLDS_MS;
            for (name, record) in &mut waiting {
                let request = Cutover {
                    name: name.clone(),
                    until_ms,
                    ..request.clone()
                };
                let outcome = process.wait(site.order(order::Kind::CutOver(request)));
                if let Some(stored) = outcome.map_err(unknown)?.restores.remove(name) {
                    record.cutover = stored.cutover;
                }
            }
        }
        std::thread::sleep(POLL_INTERVAL);
        let all = cluster.wait(cluster.site.records()).map_err(unknown)?;
        let before_ms = std::mem::replace(&mut now_ms, time_ms()?);
        waiting.retain(|name, earlier| {
            let stored = earlier.cutover.as_ref();
            let holds = stored.is_some_and(|it| it.id == request.id && it.until_ms > now_ms);
            let refusal = match all.get(name) {
                None if holds => {
                    done.push(earlier.clone());
                    return false;
                }
                None => Some(format!(
                    "the import from {} has ended, or was given up. {UNKNOWN}",
                    earlier.what
                )),
                Some(record) => match &record.import {
                    Some(it) if it.refused == request.id => {
                        Some(format!("no cut-over from {}: {}", record.what, it.refusal))
                    }
                    _ => obstacle(record, (before_ms, now_ms)).map(|it| it.0),
                },
            };
            refusal.map(|it| refusals.push(it)).is_none()
        });
    }
    if refusals.is_empty() {
        return Ok(done);
    }
    for record in &done {
        refusals.push(format!("The cut-over from {} is done", record.what));
    }
    Err(Error::Refused(refusals.join(". ")))
}

/// Opens the chosen copies of Redis as they are. Their processes must have ended by themselves, after the copy was complete.
pub fn open_without_source(
    cluster: ImportCluster<'_>,
    chosen: &ImportSelection,
) -> Result<Vec<Restore>> {
    let all = cluster.wait(imports::find(cluster.site, chosen))?;
    if let Some(record) = all.values().find(|it| !imports::may_open_alone(it)) {
        return Err(Error::Refused(format!(
            "the import from {} has no copy that can be opened. --source-lost is for a complete copy of a Redis, whose importer has \
             stopped by itself. It does so a minute after the source has gone",
            record.what
        )));
    }
    let open = |(name, record): (String, Restore)| {
        let done = record.clone();
        let loader = cluster.wait(BulkLoader::take_over(cluster.site, &name, record))?;
        cluster.wait(loader.open()).map(|()| done)
    };
    all.into_iter().map(open).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_proto::backup::Import;

    #[test]
    fn an_import_runs_however_long_its_record_took_to_read() {
        const BEFORE_MS: u64 = 1_700_000_000_000;
        let runs = |seconds: i64| {
            let record = Restore {
                noted_ms: BEFORE_MS.saturating_add_signed(seconds * 1_000),
                import: Some(Import {
                    phase: Phase::Following.into(),
                    ..Import::default()
                }),
                ..Restore::default()
            };
            obstacle(&record, (BEFORE_MS, BEFORE_MS + 30_000)).is_none()
        };
        let expected = [false, true, true, true, false];
        assert_eq!([-10, -1, 15, 29, 3_600].map(runs), expected);
    }
}
