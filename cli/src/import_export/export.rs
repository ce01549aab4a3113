//! Carries out `rangekv export`, and words its results.

use super::args::ExportArgs;
use super::terminal::{run, with_scratch};
use crate::backup_restore::commands::{Report, await_point, back_up, connect, open};
use crate::backup_restore::progress::ProgressDisplay;
use crate::ctl::table::bytes;
use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use rangekv_backup::archive::{Archive, EncryptionKeys};
use rangekv_backup::time_text;
use rangekv_proto::backup::TableTransfer;
use rangekv_router_dynamo::transfers::{ExportOutput, new_id};
use rangekv_runtime::backup_io::target::ArchiveLocation;
use rangekv_runtime::clock;
use rangekv_transfer::export::{RdbScope, RestorePointExport};
use rangekv_transfer::{Error, ProgressUnit, Result, ScratchSpace, TransferContext};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use tempfile::NamedTempFile;

/// Runs `rangekv export`.
pub fn export(args: &ExportArgs) -> ExitCode {
    run(args.common.json, |process| {
        if args.cluster.login.of_node.is_some() {
            set_parent_process_death_signal(Some(Signal::KILL)).map_err(std::io::Error::from)?;
        }
        // First, so that a wrong place fails before the long work.
        let file = args.rdb.as_deref().map(beside).transpose()?;
        let file = args.rdb.as_deref().zip(file);
        let mut to = args.to.clone();
        if let (Some(ArchiveLocation::S3 { prefix, .. }), None) = (&mut to, &args.job) {
            // Manifests name files by their whole keys.
            *prefix = Default::default();
        }
        let bucket = to.as_ref().map(|to| to.bucket(true)).transpose();
        let bucket = bucket.map_err(Error::Refused)?;
        with_scratch(args.scratch.as_deref(), |scratch| {
            let archive = archive(args, scratch, process)?;
            let export = RestorePointExport::of(&archive, args.at, scratch, process)?;
            let (mut text, mut json) = match (file, bucket.zip(to).zip(args.table.as_deref())) {
                (Some((path, file)), _) => rdb(args, &export, path, file)?,
                (_, Some(((bucket, to), name))) => {
                    let files = export.table(name, &bucket, &output(args)?)?;
                    let folder = format!(
                        "{}/{}",
                        to.to_string().trim_end_matches('/'),
                        files.manifest.trim_end_matches("/manifest-summary.json")
                    );
                    let text = format!("exported {} items to {folder}/data/", files.items);
                    (
                        text,
                        json!({ "items": files.items, "bytes": files.bytes, "manifest": files.manifest, "folder": folder }),
                    )
                }
                _ => unreachable!("the command line has --rdb, or --table and --to"),
            };
            let time = time_text(export.time_ms());
            text += &format!("\nas of {time}");
            (json["point"], json["point_ms"]) = (time.into(), export.time_ms().into());
            Ok((text, json).into())
        })
    })
}

fn unwritable(path: &Path, error: &dyn std::fmt::Display) -> Error {
    Error::Refused(format!("--rdb '{}': {error}", path.display()))
}

/// A file that can take the place of `path` when it is complete.
fn beside(path: &Path) -> Result<NamedTempFile> {
    if path == Path::new("-") || path.metadata().is_ok_and(|it| !it.is_file()) {
        return Err(unwritable(path, &"expected the name of a file"));
    }
    let absolute = std::path::absolute(path).map_err(|error| unwritable(path, &error))?;
    NamedTempFile::new_in(absolute.parent().unwrap_or(&absolute))
        .map_err(|error| unwritable(path, &error.kind()))
}

/// The backup that is named, or else a new one of the cluster in the scratch directory. Its key is forgotten with this process.
fn archive(
    args: &ExportArgs,
    scratch: ScratchSpace<'_>,
    process: &TransferContext<'_>,
) -> Result<Rc<Archive>> {
    if let Some(from) = &args.from {
        let archive = open(&args.common, from)?;
        if let Some(at_ms) = args.at {
            let display = ProgressDisplay::new("waiting", args.common.json);
            let stored = await_point(&archive, at_ms, &display);
            process.runtime.block_on(stored);
        }
        return Ok(Rc::new(archive));
    }
    let location =
        ArchiveLocation::Directory(std::path::absolute(scratch.directory.join("archive"))?);
    let target = location.open().map_err(Error::Refused)?;
    let secret = BASE64_STANDARD.encode(rand::random::<[u8; 32]>());
    let keys = EncryptionKeys::parse(secret.as_bytes()).map_err(Error::Refused)?;
    let archive = Rc::new(Archive::new(Rc::new(target), keys));
    let remote = Rc::new(connect(&args.cluster)?);
    let progress = |done, total| process.progress("reading", ProgressUnit::Bytes, done, total);
    process.runtime.block_on(async {
        tokio::select! {
            done = back_up(remote, archive.clone(), false, &progress) => done.map(drop).map_err(Error::from),
            interrupted = process.stop.wait() => Err(interrupted),
        }
    })?;
    Ok(archive)
}

fn rdb(
    args: &ExportArgs,
    export: &RestorePointExport<'_>,
    path: &Path,
    mut file: NamedTempFile,
) -> Result<Report> {
    let part = match args.database {
        Some(db) => RdbScope::Database(db),
        None if args.only_functions => RdbScope::Functions,
        None => RdbScope::All,
    };
    let written = export.rdb(part, args.reader, file.as_file_mut())?;
    let keep = || {
        file.as_file().sync_all()?;
        let directory = file.path().parent().map(File::open);
        let size = file.persist(path)?.metadata()?.len();
        directory.map_or(Ok(()), |directory| directory?.sync_all())?;
        Ok(size)
    };
    let size = keep().map_err(|error: std::io::Error| unwritable(path, &error))?;
    let readers = match written.version {
        ..=9 => "Redis from 5.0 on, and Valkey",
        10 => "Redis from 7.0 on, and Valkey",
        11 => "Redis from 7.2 on, and Valkey",
        12 => "Redis from 7.4 on",
        13 => "Redis from 8.6 on",
        14 => "Redis from 8.8 on",
        _ => "Valkey from 9 on",
    };
    let (keys, libraries, shown) = (written.keys, written.libraries, path.display());
    Ok((
        format!(
            "exported {keys} keys and {libraries} libraries of functions to {shown}: {}, for {readers}",
            bytes(size)
        ),
        json!({ "file": shown.to_string(), "keys": keys, "libraries": libraries, "bytes": size, "rdb_version": written.version }),
    ))
}

/// What the manifest says: as a node's job has it, or else of a new export.
fn output(args: &ExportArgs) -> Result<ExportOutput> {
    if let Some(job) = &args.job {
        let bytes = BASE64_STANDARD.decode(job).ok();
        let job = bytes.and_then(|bytes| TableTransfer::decode(&bytes[..]).ok());
        let job = job.ok_or_else(|| Error::Refused("--job is no record of an export".into()))?;
        return ExportOutput::of(&job).map_err(|error| Error::Refused(error.message));
    }
    let (bucket, prefix) = match &args.to {
        Some(ArchiveLocation::S3 { bucket, prefix, .. }) => (bucket.clone(), prefix.to_string()),
        _ => Default::default(),
    };
    let started_ms = clock::wall_ms();
    let region = std::env::var("AWS_REGION").unwrap_or("us-east-1".into());
    Ok(ExportOutput {
        bucket,
        prefix,
        id: new_id(started_ms, &format!("{:08x}", rand::random::<u32>())),
        region,
        started_ms,
    })
}
