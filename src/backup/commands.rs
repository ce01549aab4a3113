//! Carries out `rangekv backup` and `rangekv restore`, and prints their results.

use super::args::{self, BackupArgs, BackupCommand, CommonArgs, RestoreArgs};
use super::progress::Display;
use super::remote::Remote;
use super::target::{self, Location};
use super::world::Process;
use crate::clock;
use crate::ctl::args::{ClusterArgs, CTL_EXIT};
use crate::ctl::table::{bytes, duration, table};
use crate::terminal::{output, with_causes, Invalid};
use futures::future::join_all;
use rangekv_backup::archive::points::Contents;
use rangekv_backup::archive::writer::GAP_MS;
use rangekv_backup::archive::Archive;
use rangekv_backup::outside::{Progress, Source};
use rangekv_backup::restore::{self, Part, Restored, Site, When};
use rangekv_backup::tailer::{self, Settings, Tailer};
use rangekv_backup::verify;
use rangekv_backup::{time_text, Error};
use rangekv_proto::backup::{answer, question, Describe, Description, StoredPoints};
use rangekv_proto::internal::StoreAddress;
use rangekv_proto::StoreId;
use rangekv_router_dynamo::request::check_table_name;
use rangekv_router_dynamo::table::layout;
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use serde_json::{json, Value as Json};
use std::future::Future;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A backup gives up after errors for this long.
const TRY_FOR: Duration = Duration::from_secs(30);

/// A continuous backup has stored a restore point after this time, ms.
const STORED_WITHIN_MS: u64 = 15_000;

/// A result for people, and the same as JSON.
pub(super) type Report = (String, Json);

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
            match args::check_encrypted(is_secure, common.backup_key.is_some(), *backup_unencrypted)
            {
                Ok(()) => run(common, create(common, to, cluster)),
                Err(invalid) => invalid.exit(),
            }
        }
        BackupCommand::List { from } => run(common, list(common, from)),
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
    let invalid = |why| Invalid(format!("--as '{}': {why}", renamed.unwrap_or_default())).exit();
    let part = match (args.database, renamed) {
        (None, _) => Part::Cluster { users: args.users },
        (Some(from), None) => Part::Database { from, to: from },
        (Some(from), Some(to)) => match args::database(to) {
            Ok(to) => Part::Database { from, to },
            Err(why) => return invalid(why),
        },
    };
    match renamed
        .filter(|_| args.table.is_some())
        .map(check_table_name)
    {
        Some(Err(error)) => invalid(error.message),
        _ => run(&args.common, restore_part(args, part)),
    }
}

fn run(common: &CommonArgs, command: impl Future<Output = Result<Report, Error>>) -> ExitCode {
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
    let text = report.map(|(text, json)| {
        if common.json {
            format!("{json:#}")
        } else {
            text
        }
    });
    match text.and_then(|text| output::print(text).map_err(Error::Refused)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rangekv: {error}");
            ExitCode::from(if error.is_passing() {
                CTL_EXIT.unavailable
            } else {
                CTL_EXIT.refused
            })
        }
    }
}

pub(super) fn open(
    common: &CommonArgs,
    location: &Location,
    create: bool,
) -> Result<Archive, Error> {
    let keys = target::keys(common.backup_key.as_deref()).map_err(Error::Refused)?;
    Ok(Archive::new(
        Rc::new(location.open(create).map_err(Error::Refused)?),
        keys,
    ))
}

pub(super) fn connect(cluster: &ClusterArgs) -> Result<Remote, Error> {
    let login = cluster
        .log_in()
        .map_err(|error| Error::Refused(with_causes(&error)))?;
    Ok(Remote::new(login, cluster.endpoints(), cluster.timeout))
}

/// Asks all stores of a cluster.
async fn ask_all(
    remote: &Remote,
    description: &Description,
    question: question::Kind,
) -> Vec<Result<answer::Kind, String>> {
    let ask = |store: &StoreAddress| remote.ask(StoreId(store.store), question.clone());
    join_all(description.stores.iter().map(ask)).await
}

/// Reads the whole cluster into `archive`, up to a restore point. `progress` hears the bytes that are read, and about how many there are.
pub(super) async fn back_up(
    remote: Rc<Remote>,
    archive: Rc<Archive>,
    progress: Progress<'_>,
) -> Result<Tailer, Error> {
    let description = tailer::describe(&*remote).await?;
    let led_bytes = |answer| match answer {
        Ok(answer::Kind::Description(description)) => description.led_bytes,
        _ => 0,
    };
    let answers = ask_all(&remote, &description, question::Kind::Describe(Describe {})).await;
    let total = answers.into_iter().map(led_bytes).sum();
    let settings = Settings::single(format!(
        "`rangekv backup create` (process {})",
        std::process::id()
    ));
    let mut tailer = Tailer::open(remote, archive, Rc::new(Process), settings).await?;
    let mut worked = Instant::now();
    loop {
        match tailer.step(true).await {
            Ok(true) => return Ok(tailer),
            Ok(false) => worked = Instant::now(),
            Err(error) if error.is_passing() && worked.elapsed() < TRY_FOR => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(error) => return Err(error),
        }
        progress(tailer.metrics().disk_bytes, total);
    }
}

async fn create(
    common: &CommonArgs,
    to: &Location,
    cluster: &ClusterArgs,
) -> Result<Report, Error> {
    let (remote, began) = (Rc::new(connect(cluster)?), Instant::now());
    let description = tailer::describe(&*remote).await?;
    let archive = Rc::new(open(common, to, true)?);
    let display = Display::new("backing up", common.json);
    let tailer = back_up(remote.clone(), archive.clone(), &|done, total| {
        display.set(done, total)
    })
    .await?;

    let (windows, time) = (tailer.stored(), time_text(tailer.newest_ms()));
    let (oldest, newest) = windows
        .first()
        .zip(windows.last())
        .expect("a point is stored");
    let note = question::Kind::Note(StoredPoints {
        target: to.to_string(),
        oldest_ms: oldest.first_ms,
        newest_ms: newest.last_ms,
    });
    if let Some(Err(why)) = ask_all(&remote, &description, note)
        .await
        .into_iter()
        .min_by_key(Result::is_err)
    {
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

/// The times that can be restored, and the size of the archive.
fn contents_report(from: &Location, contents: &Contents) -> Report {
    let mut spans: Vec<(u64, u64)> = Vec::new();
    for window in &contents.windows {
        // A full backup that lies between two points is no gap for those who restore. Two single backups are.
        match spans.last_mut() {
            Some((first, last)) if first != last && window.first_ms <= *last + GAP_MS => {
                *last = window.last_ms
            }
            _ => spans.push((window.first_ms, window.last_ms)),
        }
    }
    let cluster = format!("{:016x}", contents.cluster);
    let size = contents.listing.values().sum();
    let objects = contents.listing.len();
    let row = |(first, last): &(u64, u64)| {
        let points = if first == last {
            "one"
        } else {
            "about one a second"
        };
        [time_text(*first), time_text(*last), points.to_owned()]
    };
    let rows = match spans.last() {
        None => "There is no restore point yet: the first backup is not complete.".into(),
        Some((_, newest)) => format!(
            "{}\nThe newest restore point is {} old.",
            table(["FROM", "TO", "RESTORE POINTS"], &[], spans.iter().map(row)),
            duration(clock::wall_ms().saturating_sub(*newest))
        ),
    };
    let window = |&(first, last): &(u64, u64)| json!({ "first": time_text(first), "last": time_text(last), "first_ms": first, "last_ms": last });
    (
        format!(
            "{from}: cluster {cluster}, {objects} objects, {}\n{rows}",
            bytes(size)
        ),
        json!({
            "target": from.to_string(), "cluster": cluster, "objects": objects, "bytes": size,
            "windows": spans.iter().map(window).collect::<Json>(),
        }),
    )
}

async fn list(common: &CommonArgs, from: &Location) -> Result<Report, Error> {
    let archive = open(common, from, false)?;
    let (mut contents, mut fault) = (archive.contents().await?, None);
    for window in std::mem::take(&mut contents.windows) {
        match archive
            .check_listed(&contents.listing, window.full_backup, window.last_object)
            .await
        {
            Ok(()) => contents.windows.push(window),
            Err(error) => fault = Some(error),
        }
    }
    let (text, json) = contents_report(from, &contents);
    match fault {
        None => Ok((text, json)),
        Some(fault) if contents.windows.is_empty() => Err(fault),
        Some(fault) => Err(Error::Refused(format!(
            "{fault}
These points have all their objects:
{text}"
        ))),
    }
}

/// With a directory for the `scratch` engine, the check is deep.
async fn verify(
    common: &CommonArgs,
    from: &Location,
    scratch: Option<&Path>,
) -> Result<Report, Error> {
    let archive = open(common, from, false)?;
    let display = Display::new("reading", common.json);
    let contents = verify::verify(&archive, &|done, total| display.set(done, total)).await?;
    drop(display);
    let (mut text, mut json) = contents_report(from, &contents);
    text += "\nAll objects are sound.";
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
        let display = Display::new("restoring", common.json);
        let progress = |done, total| display.set(done, total);
        let checked =
            verify::verify_deep(&archive, &contents, (&engine, &layout), &progress).await?;
        let time = time_text(checked.time_ms);
        let (keys, items, entries) = (checked.keys, checked.items, checked.entries);
        text += &format!("\nThe point of {time} has {keys} keys, {items} items and {entries} entries of indexes, all sound.");
        if checked.is_compared {
            text += " A replay from the previous full backup gives the same records.";
        }
        json["deep"] = json!({
            "point": time, "keys": keys, "items": items, "index_entries": entries, "compared": checked.is_compared,
        });
    }
    Ok((text, json))
}

/// Waits for a continuous backup that has yet to store the points up to `at_ms`.
pub(super) async fn await_point(archive: &Archive, at_ms: u64, display: &Display) {
    if at_ms > clock::wall_ms() + STORED_WITHIN_MS {
        return display.warn(&format!("{} lies in the future", time_text(at_ms)));
    }
    let mut is_told = false;
    while clock::wall_ms() < at_ms + STORED_WITHIN_MS {
        // The restore itself reports an archive that can't be read.
        let newest = archive
            .contents()
            .await
            .ok()
            .and_then(|it| it.windows.last().copied());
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

async fn restore_part(args: &RestoreArgs, part: Part) -> Result<Report, Error> {
    let (remote, began) = (connect(&args.cluster)?, Instant::now());
    let site = Site {
        destination: &remote,
        world: &Process,
    };
    let (mut what, database) = match part {
        Part::Cluster { .. } => ("the cluster".to_owned(), None),
        Part::Database { from, to } => (format!("database {from} as database {to}"), Some(to)),
    };
    let Some(from) = args.from.as_ref().filter(|_| !args.abort) else {
        restore::abort(site, database).await?;
        return Ok((
            "the restore is given up: its destination is empty and open".into(),
            json!({ "aborted": true }),
        ));
    };
    let archive = open(&args.common, from, false)?;
    let display = Display::new("restoring", args.common.json);
    if let Some(at_ms) = args.at {
        await_point(&archive, at_ms, &display).await;
    }
    let restored = if let Some(name) = &args.table {
        let new_name = args.renamed.as_ref().unwrap_or(name);
        what = format!("table {name} as {new_name}");
        let uuid = uuid::Builder::from_random_bytes(rand::random())
            .into_uuid()
            .to_string();
        restore::table::restore(site, &archive, (name, new_name, uuid), args.at, &display).await
    } else {
        let when = if args.follow {
            When::Promoted
        } else {
            args.at.map_or(When::Newest, When::At)
        };
        restore::restore(site, &archive, (part, when), &display).await
    };
    Ok(restored_report(&what, restored?, began.elapsed()))
}

fn restored_report(what: &str, restored: Restored, took: Duration) -> Report {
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
