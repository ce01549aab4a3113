//! The work behind DynamoDB's ImportTable and ExportTableToPointInTime, for [`crate::backup::jobs`]. The functions here block.

use crate::backup::continuous::Continuous;
use crate::backup::target::Location;
use crate::node::exports;
use crate::node::running::Running;
use anyhow::{anyhow, Context, Result};
use base64::prelude::{Engine, BASE64_STANDARD};
use prost::Message;
use rangekv_backup::restore::Site;
use rangekv_backup::time_text;
use rangekv_node::backups::replace_transfer;
use rangekv_node::jobs::external::ProgressCell;
use rangekv_proto::backup::TableTransfer;
use rangekv_router_dynamo::request::Parameters;
use rangekv_router_dynamo::transfers::{request_of, Input, Output};
use rangekv_transfer::dynamo::files;
use rangekv_transfer::{Cluster, Error, Observer, Process, Stop, Unit};
use serde_json::Value as Json;
use std::cell::OnceCell;
use std::path::Path;
use std::process::Command;
use tokio::runtime::Runtime;

/// The files of an import, and where this node finds their bucket.
pub fn source(node: &Running, job: &TableTransfer) -> Result<(Input, Location)> {
    let input = Parameters::of(&request_of(job)).and_then(|it| Input::of(&it));
    let input = input.map_err(|error| anyhow!(error.message))?;
    let target = node.backups.buckets.get(&input.bucket);
    let location = target.context("the node lacks the bucket")?.parse();
    Ok((input, location.map_err(Error::Refused)?))
}

/// Takes the next step of an import. It is never interrupted, because it would then delete its table. It stops by itself within a
/// second when the table is deleted, or when another attempt has taken the table's fencing token.
pub fn import(
    node: &Running,
    runtime: &Runtime,
    site: Site<'_>,
    job: &TableTransfer,
) -> Result<()> {
    let (input, location) = source(node, job)?;
    let bucket = location.bucket(false).map_err(Error::Refused)?;
    let process = &Process {
        runtime: runtime.handle().clone(),
        observer: &Logged,
        stop: Stop::default(),
    };
    let note = |noted: &TableTransfer| {
        let replaced = runtime.block_on(replace_transfer(&node.client, Some(job), Some(noted)));
        replaced.map_err(|error| Error::Unavailable(error.to_string()))
    };
    let done = files::import(Cluster { site, process }, job, (&bucket, &input), note)?;
    done.map_or(Ok(()), |done| end(node, runtime, job, done))
}

/// Runs an export until it ends, or is no longer wanted.
pub fn export(
    node: &Running,
    runtime: &Runtime,
    backup: &Continuous,
    job: &TableTransfer,
    progress: &ProgressCell,
    is_wanted: impl Fn() -> bool,
) -> Result<()> {
    let bucket = Output::of(job).map_err(|it| anyhow!(it.message))?.bucket;
    let mut done = job.clone();
    let Some(target) = node.backups.buckets.get(&bucket) else {
        done.failure_code = "S3AccessDenied".into();
        done.failure = format!(
            "The node {} runs the continuous backup, and lacks --dynamo-bucket {bucket}",
            node.identity.name
        );
        return end(node, runtime, job, done);
    };
    let scratch = OnceCell::new();
    let flags = |command: &mut Command, file: &Path| {
        scratch.get_or_init(|| file.to_owned());
        command.args(["--table", &job.table_name, "--to", target]);
        command.args(["--from", &backup.options.target]);
        command.args(["--at", &time_text(job.export_ms)]);
        command.args(["--job", &BASE64_STANDARD.encode(job.encode_to_vec())]);
        if let Some(file) = &backup.options.key_file {
            command.arg("--backup-key").arg(file);
        }
    };
    let mut watch = || {
        let now = scratch.get().and_then(|file| exports::progress(file));
        *progress.lock() = now;
        is_wanted()
    };
    match node.exports.run(node, flags, &mut watch) {
        Ok((result, _)) => {
            let number = |name: &str| result[name].as_u64().unwrap_or_default();
            (done.items, done.bytes) = (number("items"), number("bytes"));
        }
        // It was stopped, and has not failed.
        Err(_) if !is_wanted() => return Ok(()),
        Err(why) => (done.failure_code, done.failure) = ("ExportError".into(), why),
    }
    end(node, runtime, job, done)
}

/// Writes how a job has ended, unless its record has changed meanwhile.
fn end(
    node: &Running,
    runtime: &Runtime,
    job: &TableTransfer,
    mut done: TableTransfer,
) -> Result<()> {
    done.ended_ms = node.time_ms();
    if runtime.block_on(replace_transfer(&node.client, Some(job), Some(&done)))? {
        tracing::info!(
            table = job.table_name,
            id = job.id,
            items = done.items,
            failure = done.failure,
            "an import or export has ended"
        );
    }
    Ok(())
}

/// An import notes its progress in the record that closes its table.
struct Logged;

impl Observer for Logged {
    fn progress(&self, _: &'static str, _: Unit, _: u64, _: u64) {}

    fn event(&self, text: &str, _: Json) {
        tracing::warn!("{}", text.trim_start_matches("warning: "));
    }
}
