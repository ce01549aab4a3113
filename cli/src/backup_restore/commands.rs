//! Carries out `rangekv backup` and `rangekv restore`, and prints their results.

use super::args::{self, BackupArgs, BackupCommand, BackupCommonArgs, RestoreArgs};
use super::progress::ProgressDisplay;
use crate::ctl::args::ConnectionArgs;
use crate::ctl::table::{bytes, duration, table};
use crate::import_export::terminal::finish;
use crate::terminal::UsageError;
use futures::future::join_all;
use rangekv_backup::archive::Archive;
use rangekv_backup::archive::contents::{ArchiveContents, verifications_of};
use rangekv_backup::archive::writer::GAP_MS;
use rangekv_backup::environment::{ProgressCallback, SourceCluster};
use rangekv_backup::log_shipper::{self, LogShipper, Settings};
use rangekv_backup::restore::{self, RestoreOutcome, RestoreScope};
use rangekv_backup::{Error, Result, time_text, verify};
use rangekv_proto::StoreId;
use rangekv_proto::backup::{
    ContinuousBackup, Describe, Description, Window, answer, order, question,
};
use rangekv_proto::internal::StoreAddress;
use rangekv_router_dynamo::request::check_table_name;
use rangekv_router_dynamo::table::layout;
use rangekv_runtime::backup_io::remote::RemoteCluster;
use rangekv_runtime::backup_io::target::{self, ArchiveLocation};
use rangekv_runtime::backup_io::world::TokioEnvironment;
use rangekv_runtime::{clock, with_causes};
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A backup gives up after errors for this long.
const TRY_FOR: Duration = Duration::from_secs(30);

/// A continuous backup has stored a restore point after this time, ms.
const STORED_WITHIN_MS: u64 = 15_000;

/// A result for people, and the same as JSON.
pub(crate) type Report = (String, Json);

/// Runs `rangekv backup`.
pub fn backup(args: &BackupArgs) -> ExitCode {
    let common = &args.common;
    match &args.command {
        BackupCommand::Create {
            to,
            backup_unencrypted,
            cluster,
        } => {
            let is_secure = cluster.credentials().secure.is_some();
            let has_key = common.backup_key.is_some() || to.is_none();
            match args::check_encrypted(is_secure, has_key, *backup_unencrypted) {
                Ok(()) => run(common, create(common, to.as_ref(), cluster)),
                Err(invalid) => invalid.exit(),
            }
        }
        BackupCommand::List { from } => run(common, list(common, from)),
        BackupCommand::Prune { from, keep } => run(common, prune(common, from, *keep)),
        BackupCommand::Reset { cluster } => run(common, reset(cluster)),
        BackupCommand::Verify {
            from,
            deep,
            scratch,
        } => {
            let scratch = deep.then(|| scratch.clone().unwrap_or_else(std::env::temp_dir));
            run(common, verify(common, from, scratch.as_deref()))
        }
    }
}

/// Runs `rangekv restore`.
pub fn restore(args: &RestoreArgs) -> ExitCode {
    let renamed = args.renamed.as_deref();
    let invalid = |why| UsageError(format!("--as '{}': {why}", renamed.unwrap_or_default())).exit();
    let database = args.database.or(args.keys.first().map(|_| 0));
    let part = match (database, renamed) {
        (None, _) => RestoreScope::Cluster { users: args.users },
        (Some(from), None) => RestoreScope::Database { from, to: from },
        (Some(from), Some(to)) => match args::database(to) {
            Ok(to) => RestoreScope::Database { from, to },
            Err(why) => return invalid(why),
        },
    };
    match args.table.as_ref().and(renamed).map(check_table_name) {
        Some(Err(error)) => invalid(error.message),
        _ => run(&args.common, restore_part(args, part)),
    }
}

fn run(common: &BackupCommonArgs, command: impl Future<Output = Result<Report>>) -> ExitCode {
    // The connections have a thread of their own, since this one compresses.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let runtime =
        runtime.map_err(|error| Error::Refused(format!("can't start a runtime: {error}")));
    let report = runtime.and_then(|runtime| {
        let report = runtime.block_on(command);
        runtime.shutdown_background();
        report
    });
    finish(common.json, report.map(Into::into).map_err(Into::into))
}

pub(crate) fn open(common: &BackupCommonArgs, location: &ArchiveLocation) -> Result<Archive> {
    let keys = target::keys(common.backup_key.as_deref()).map_err(Error::Refused)?;
    let (target, json) = (location.open().map_err(Error::Refused)?, common.json);
    let warn = move |warning| ProgressDisplay::new("", json).warn(&warning);
    Ok(Archive::new(Rc::new(target), keys).with_warnings(warn))
}

pub(crate) fn connect(cluster: &ConnectionArgs) -> Result<RemoteCluster> {
    let (login, endpoints) = (cluster.log_in(), cluster.endpoints());
    let login = login.map_err(|error| Error::Refused(with_causes(&error)))?;
    Ok(RemoteCluster::new(login, endpoints, cluster.timeout))
}

/// The id of a new table.
pub(crate) fn new_uuid() -> String {
    let random = uuid::Builder::from_random_bytes(rand::random());
    random.into_uuid().to_string()
}

/// Asks all stores of a cluster.
async fn ask_all(
    remote: &RemoteCluster,
    description: &Description,
    question: question::Kind,
) -> Vec<Result<answer::Kind, String>> {
    let ask = |store: &StoreAddress| remote.ask(StoreId(store.store), question.clone());
    join_all(description.stores.iter().map(ask)).await
}

/// Reads the whole cluster into `archive`, up to a restore point, which it `verifies` if asked. `progress` hears the bytes that are read,
/// and about how many there are.
pub(crate) async fn back_up(
    remote: Rc<RemoteCluster>,
    archive: Rc<Archive>,
    verifies: bool,
    progress: ProgressCallback<'_>,
) -> Result<LogShipper> {
    let description = log_shipper::describe(&*remote).await?;
    let led_bytes = |answer| match answer {
        Ok(answer::Kind::Description(description)) => description.led_bytes,
        _ => 0,
    };
    let answers = ask_all(&remote, &description, question::Kind::Describe(Describe {})).await;
    let total = answers.into_iter().map(led_bytes).sum();
    let name = format!("`rangekv backup create` (process {})", std::process::id());
    let mut settings = Settings::single(name);
    settings.verify_every_us.take_if(|_| !verifies);
    let mut log_shipper =
        LogShipper::open(remote, archive, Rc::new(TokioEnvironment), settings).await?;
    let (mut worked, mut has_point) = (Instant::now(), false);
    loop {
        let mut stepped = log_shipper.step(true).await;
        if verifies && stepped == Ok(true) {
            stepped = log_shipper.await_verification().await.map(|()| true);
            // One long verification that is cut off leaves time for another.
            if !std::mem::replace(&mut has_point, true) {
                worked = Instant::now();
            }
        }
        match stepped {
            Ok(true) => return Ok(log_shipper),
            Ok(false) => worked = Instant::now(),
            Err(error) if error.is_passing() && worked.elapsed() < TRY_FOR => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(error) => return Err(error),
        }
        progress(log_shipper.metrics().disk_bytes, total);
    }
}

/// The record of the continuous backup, which has no store if there is none. With `is_wanted`, it is asked for a new full backup.
async fn continuous(remote: &RemoteCluster, is_wanted: bool) -> Result<ContinuousBackup> {
    let ask = || async {
        let mut why = String::new();
        for store in log_shipper::describe(remote).await?.stores {
            let question = question::Kind::FullBackup(is_wanted);
            match remote.ask(StoreId(store.store), question).await {
                Ok(answer::Kind::Continuous(record)) => return Ok(*record),
                other => why = other.err().unwrap_or_default(),
            }
        }
        Err(Error::Cluster(why))
    };
    remote.site().persist(ask).await
}

/// Has the continuous backup make a full backup, and waits until that is verified.
async fn renew(remote: &RemoteCluster, display: &ProgressDisplay) -> Result<Report> {
    let mut record = continuous(remote, true).await?;
    let wanted = record.full_backup_wanted;
    let mut stored = (record.last_object, Instant::now());
    loop {
        let points = record.points.ok_or_else(|| {
            Error::Refused("the cluster has no continuous backup: name a target with --to".into())
        })?;
        if let Some(verification) = points.verification.filter(|it| it.full_backup >= wanted) {
            let (target, time) = (points.target, time_text(verification.time_ms));
            return Ok((
                format!(
                    "the continuous backup to {target} has a new full backup\nrestore point {time}"
                ),
                json!({ "target": target, "point": time, "point_ms": verification.time_ms }),
            ));
        }
        if record.last_object != stored.0 {
            stored = (record.last_object, Instant::now());
            if !record.failure.is_empty() {
                display.warn(&record.failure);
            }
        } else if stored.1.elapsed() > TRY_FOR {
            let why = format!("the continuous backup stores nothing. {}", record.failure);
            return Err(Error::Cluster(why));
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
        record = continuous(remote, false).await?;
    }
}

async fn create(
    common: &BackupCommonArgs,
    to: Option<&ArchiveLocation>,
    cluster: &ConnectionArgs,
) -> Result<Report> {
    let (remote, began) = (Rc::new(connect(cluster)?), Instant::now());
    let description = log_shipper::describe(&*remote).await?;
    let display = ProgressDisplay::new("backing up", common.json);
    let running = continuous(&remote, false).await?.points.map(|it| it.target);
    let Some(to) = to.filter(|to| Some(to.to_string()) != running) else {
        return renew(&remote, &display).await;
    };
    let archive = Rc::new(open(common, to)?);
    let progress = |done, total| display.set(done, total);
    let log_shipper = back_up(remote.clone(), archive.clone(), true, &progress).await?;
    let newest = log_shipper.stored().last().expect("a point is stored");
    let time = time_text(newest.last_ms);
    let note = question::Kind::Note(log_shipper.points());
    let answers = ask_all(&remote, &description, note).await;
    if let Some(Err(why)) = answers.into_iter().min_by_key(Result::is_err) {
        display.warn(&format!(
            "the backup is complete, but `rangekv ctl status` does not show it: {why}"
        ));
    }
    let size: u64 = archive.list(newest.full_backup - 1).await?.values().sum();
    let cluster = format!("{:016x}", description.cluster);
    let took_ms = began.elapsed().as_millis() as u64;
    Ok((
        format!(
            "backed up cluster {cluster} to {to}: {} in {}\nrestore point {time}",
            bytes(size),
            duration(took_ms)
        ),
        json!({
            "cluster": cluster, "target": to.to_string(), "point": time, "point_ms": newest.last_ms,
            "bytes": size, "took_ms": took_ms,
        }),
    ))
}

/// A point that is dated further ahead of this machine's clock has a wrong date.
const CLOCK_ERROR_MS: u64 = 30_000;

/// The times that can be restored, what they need, and what is lost.
fn contents_report(from: &ArchiveLocation, contents: &ArchiveContents) -> Report {
    let (index, now_ms) = (&contents.newest.object, clock::wall_ms());
    let mut runs: Vec<Window> = Vec::new();
    for window in &contents.windows {
        // A full backup that lies between two points is no gap for those who restore. Two single backups are.
        let is_continued = |run: &&mut Window| {
            let is_near = (run.last_ms..=run.last_ms + GAP_MS).contains(&window.first_ms);
            let mut later = contents.faults.range(run.full_backup..);
            let is_whole = later.all(|(first, _)| *first >= window.full_backup);
            is_near && is_whole && run.first_ms != run.last_ms && run.timeline == window.timeline
        };
        match runs.last_mut().filter(is_continued) {
            Some(run) => (run.last_ms, run.last_object) = (window.last_ms, window.last_object),
            None => runs.push(*window),
        }
    }
    let keys = |run: &Window| {
        let first = index.keys.range(..=run.full_backup).next_back();
        let later = index.keys.range(run.full_backup..);
        let later = later.take_while(|it| *it.0 <= run.last_object);
        let ids = first.into_iter().chain(later).filter(|it| *it.1 != 0);
        Vec::from_iter(BTreeSet::from_iter(ids.map(|(_, id)| format!("{id:016x}"))))
    };
    let row = |run: &Window| {
        let points = match run.first_ms {
            ms if ms > now_ms + CLOCK_ERROR_MS => "dated by a wrong clock",
            ms if ms == run.last_ms => "one",
            _ => "about one a second",
        };
        let keys = Some(keys(run).join(" ")).filter(|it| !it.is_empty());
        [
            time_text(run.first_ms),
            time_text(run.last_ms),
            points.to_owned(),
            (u64::from(run.timeline) + 1).to_string(),
            keys.unwrap_or("none".into()),
        ]
    };
    let (cluster, objects) = (format!("{:016x}", index.cluster), contents.listing.len());
    let size = contents.listing.values().sum();
    let mut text = format!(
        "{from}: cluster {cluster}, {objects} objects, {}\n",
        bytes(size)
    );
    let header = ["FROM", "TO", "RESTORE POINTS", "TIMELINE", "KEYS NEEDED"];
    text += &match runs.last() {
        None if contents.faults.is_empty() => {
            "There is no restore point yet: the first backup is not complete.".into()
        }
        None => "No point can be restored.".into(),
        Some(newest) => format!(
            "{}\nThe newest restore point is {} old.",
            table(header, &[], runs.iter().map(row)),
            duration(now_ms.saturating_sub(newest.last_ms))
        ),
    };
    let mut gaps = Vec::from_iter(runs.windows(2).map(|it| (it[0].last_ms, it[1].first_ms)));
    gaps.retain(|(from_ms, to_ms)| from_ms + GAP_MS < *to_ms);
    for gap in &gaps {
        text += &format!("\nThere is a {}.", crate::ctl::table::gap_text(*gap));
    }
    let windows = contents.windows.iter().rev();
    let mut sound = windows.filter(|it| !contents.faults.contains_key(&it.full_backup));
    let verified = sound.find_map(|it| verifications_of(index, it.full_backup).last());
    text.extend(verified.map(|it| {
        format!(
            " That of {} has matched the cluster's checksums, in {} % of its keys.",
            time_text(it.time_ms),
            it.percent
        )
    }));
    let describe = |(number, fault): &(u64, String)| format!("object {number:012} {fault}");
    let lost = BTreeSet::from_iter(contents.faults.values().map(describe));
    for why in &lost {
        text += &format!("\nPoints are left out, because {why}.");
    }
    let window = |run: &Window| {
        json!({
            "first": time_text(run.first_ms), "last": time_text(run.last_ms), "first_ms": run.first_ms, "last_ms": run.last_ms,
            "history": u64::from(run.timeline) + 1, "keys": keys(run),
        })
    };
    let json = json!({
        "target": from.to_string(), "cluster": cluster, "objects": objects, "bytes": size,
        "windows": runs.iter().map(window).collect::<Json>(), "proven": verified.map(|it| time_text(it.time_ms)), "faults": lost,
        "gaps_ms": gaps,
    });
    (text, json)
}

async fn list(common: &BackupCommonArgs, from: &ArchiveLocation) -> Result<Report> {
    let contents = open(common, from)?.contents().await?;
    let mut deletions = contents.newest.object.deletions.clone();
    let oldest = contents.listing.keys().next();
    deletions.retain(|it| it.before.is_none_or(|point| Some(&point.object) >= oldest));
    let (text, json) = super::events::append(contents_report(from, &contents), &deletions);
    if contents.faults.contains_key(&contents.newest_full_backup()) {
        return Err(Error::Refused(format!(
            "the newest point can't be restored\n{text}"
        )));
    }
    Ok((text, json))
}

async fn prune(
    common: &BackupCommonArgs,
    from: &ArchiveLocation,
    keep: Duration,
) -> Result<Report> {
    let archive = open(common, from)?;
    let display = ProgressDisplay::new("checking what stays", common.json);
    let now_ms = clock::wall_ms();
    let from_ms = now_ms.saturating_sub(keep.as_millis().try_into().unwrap_or(u64::MAX));
    let progress = |done, total| display.set(done, total);
    let (objects, size) =
        verify::prune(&archive, (from_ms, now_ms + CLOCK_ERROR_MS), &progress).await?;
    let (left, mut json) = contents_report(from, &archive.contents().await?);
    json["removed"] = json!({ "objects": objects, "bytes": size });
    let text = match objects {
        0 => format!(
            "removed nothing: the points from {} on need the oldest verified full backup",
            time_text(from_ms)
        ),
        _ => format!("removed {objects} objects, {}", bytes(size)),
    };
    Ok((format!("{text}\n{left}"), json))
}

async fn reset(cluster: &ConnectionArgs) -> Result<Report> {
    let remote = connect(cluster)?;
    let site = remote.site();
    site.describe().await?;
    site.order(order::Kind::ResetBackup(true)).await?;
    let text =
        "the cluster has forgotten its continuous backup. A node with --backup-to begins it again";
    Ok((text.into(), json!({ "reset": true })))
}

/// Reads the backups of tables. Returns the ids of the sound ones, and of those that have no restore point.
async fn verify_tables(
    common: &BackupCommonArgs,
    from: &ArchiveLocation,
) -> Result<[Vec<String>; 2]> {
    let target = from.open().map_err(Error::Refused)?;
    let (mut sound, mut incomplete) = (Vec::new(), Vec::new());
    for id in target.table_backups().await.map_err(Error::Target)? {
        let archive = open(common, &from.of_table_backup(&id))?;
        let display = ProgressDisplay::new("reading a table's backup", common.json);
        if verify::verify_table(&archive, &|done, total| display.set(done, total)).await? {
            sound.push(id);
        } else {
            incomplete.push(id);
        }
    }
    Ok([sound, incomplete])
}

/// With a directory for the `scratch` engine, the check is deep.
async fn verify(
    common: &BackupCommonArgs,
    from: &ArchiveLocation,
    scratch: Option<&Path>,
) -> Result<Report> {
    let archive = open(common, from)?;
    let display = ProgressDisplay::new("reading", common.json);
    let contents = verify::verify(&archive, &|done, total| display.set(done, total)).await?;
    drop(display);
    let (mut text, mut json) = contents_report(from, &contents);
    let [sound, incomplete] = verify_tables(common, from).await?;
    for id in &incomplete {
        text += &format!(
            "\nThe table backup {id} is incomplete: it is being copied or deleted, or has lost its last objects."
        );
    }
    let needed = contents.listing.range(contents.first_needed()..);
    let numbers = Vec::from_iter(needed.map(|(number, _)| number));
    let gaps = Vec::from_iter(numbers.windows(2).filter(|it| it[1] - it[0] > 1));
    for gap in &gaps {
        let (before, after) = (gap[0], gap[1]);
        text += &format!("\nThe objects between {before:012} and {after:012} are missing.");
    }
    json["table_backups"] = json!({ "sound": sound, "incomplete": incomplete });
    json["missing_between"] = json!(gaps);
    text += if contents.faults.is_empty() && gaps.is_empty() && incomplete.is_empty() {
        "\nAll objects are sound."
    } else {
        "\nThe objects of the listed points are sound."
    };
    if let Some(scratch) = scratch {
        let failed = |error: &dyn std::fmt::Display| {
            Error::Refused(format!("--scratch '{}': {error}", scratch.display()))
        };
        let directory = tempfile::Builder::new()
            .prefix("rangekv-verify-")
            .tempdir_in(scratch);
        let directory = directory.map_err(|error| failed(&error))?;
        let engine = RocksEngine::open(directory.path(), &RocksConfig::default())
            .map_err(|error| failed(&error))?;
        let display = ProgressDisplay::new("restoring", common.json);
        let progress = |done, total| display.set(done, total);
        let checked =
            verify::verify_deep(&archive, &contents, (&engine, &layout), &progress).await?;
        let time = time_text(checked.time_ms);
        let (keys, items, entries) = (checked.keys, checked.items, checked.entries);
        text += &format!(
            "\nThe point of {time} has {keys} keys, {items} items and {entries} entries of indexes, all sound."
        );
        if let Some(names) = &checked.excluded {
            text +=
                &format!(" Not checked, because an import or a restore was loading it: {names}.");
        }
        let checksums = checked.checksums_ms.map(time_text);
        text += &match &checksums {
            Some(time) => format!(" The replay matches the cluster's checksums of {time}."),
            None => " The archive has no checksums of the cluster for it.".into(),
        };
        if checked.is_compared {
            text += " A replay from the previous full backup gives the same records.";
        }
        json["deep"] = json!({
            "point": time, "keys": keys, "items": items, "index_entries": entries, "compared": checked.is_compared,
            "checksums": checksums,
            "excluded": checked.excluded, "left_out": checked.excluded,
        });
    }
    Ok((text, json))
}

/// Waits for a continuous backup that has yet to store the points up to `at_ms`.
pub(crate) async fn await_point(archive: &Archive, at_ms: u64, display: &ProgressDisplay) {
    if at_ms > clock::wall_ms() + STORED_WITHIN_MS {
        return display.warn(&format!("{} lies in the future", time_text(at_ms)));
    }
    let mut is_told = false;
    while clock::wall_ms() < at_ms + STORED_WITHIN_MS {
        // The restore itself reports an archive that can't be read.
        let contents = archive.contents().await.ok();
        let newest = contents.and_then(|it| it.windows.last().copied());
        if newest.is_none_or(|it| {
            it.last_ms >= at_ms || it.first_ms == it.last_ms && it.last_ms + GAP_MS < at_ms
        }) {
            return;
        }
        if !std::mem::replace(&mut is_told, true) {
            let time = time_text(at_ms);
            display.say(
                &format!("waiting for the backup to reach {time}"),
                &json!({ "waits_for": time }),
            );
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    if is_told {
        display.warn(&format!(
            "the backup has not reached {}: it has stopped before that",
            time_text(at_ms)
        ));
    }
}

async fn restore_part(args: &RestoreArgs, part: RestoreScope) -> Result<Report> {
    let (remote, began) = (connect(&args.cluster)?, Instant::now());
    let site = remote.site();
    let (mut what, database) = match part {
        RestoreScope::Cluster { .. } => ("the cluster".to_owned(), None),
        RestoreScope::Database { from, to } => {
            (format!("database {from} as database {to}"), Some(to))
        }
    };
    let Some(from) = args.from.as_ref().filter(|_| !args.abort) else {
        restore::abort(site, database).await?;
        return Ok((
            "the restore is given up: its destination is empty and open".into(),
            json!({ "aborted": true }),
        ));
    };
    let mut archive = open(&args.common, from)?.forced(args.force);
    let display = ProgressDisplay::new("restoring", args.common.json);
    if args.follow {
        let key_file = args.common.backup_key.as_ref();
        let key_file = key_file.map(std::path::absolute).transpose();
        let key_file = key_file.map_err(|why| Error::Refused(format!("--backup-key: {why}")))?;
        let standby = rangekv_proto::backup::Standby {
            target: from.with_settings(),
            key_file: key_file.unwrap_or_default().display().to_string(),
            users: args.users,
            ..Default::default()
        };
        let time = time_text(restore::standby::begin(site, &archive, standby, &display).await?);
        let text = format!(
            "the standby is at {time}. Its nodes follow {from} until `rangekv ctl promote`"
        );
        return Ok((text, json!({ "standby": time })));
    }
    let at = match args.before {
        Some(event) => Some(archive.choose_before(event).await?),
        None => args.at,
    };
    if let Some(at_ms) = args.at {
        await_point(&archive, at_ms, &display).await;
    }
    if let (RestoreScope::Database { from, to }, false) = (part, args.keys.is_empty()) {
        return super::keys::restore(args, site, (&archive, at), (from, to));
    }
    let restored = if let Some(name) = &args.table {
        let new_name = args.renamed.as_ref().unwrap_or(name);
        what = format!("table {name} as {new_name}");
        let uuid = new_uuid();
        restore::table::restore(site, &archive, (name, new_name, uuid), at, &display).await
    } else {
        restore::restore(site, &archive, (part, at), &display).await
    };
    Ok(restored_report(&what, restored?, began.elapsed()))
}

fn restored_report(what: &str, restored: RestoreOutcome, took: Duration) -> Report {
    let (time_ms, tables) = (restored.time_ms, restored.tables);
    let (time, took_ms) = (time_text(time_ms), took.as_millis() as u64);
    let mut text = format!("restored {what} to {time} in {}", duration(took_ms));
    let mut json =
        json!({ "point": time, "point_ms": time_ms, "tables": tables, "took_ms": took_ms });
    if let Some((keys, expired)) = restored.keys {
        text += &format!(": {keys} keys, and {expired} that have expired");
        (json["keys"], json["expired_keys"]) = (keys.into(), expired.into());
    }
    (text, json)
}
