//! The work behind DynamoDB's ImportTable and ExportTableToPointInTime. The door only writes records.
//!
//! Any node that has the bucket may take an import: the fencing token of its table lets only one write. An export needs the archive, so the
//! node that runs the continuous backup takes it. Each job may run twice, and may be cut off at any point.

use crate::backup::continuous::{remote, Continuous};
use crate::backup::target::Location;
use crate::backup::world;
use crate::node::running::Running;
use base64::prelude::{Engine, BASE64_STANDARD};
use prost::Message;
use rangekv_backup::restore::Site;
use rangekv_backup::time_text;
use rangekv_node::backups::{replace_transfer, transfers};
use rangekv_proto::backup::TableTransfer;
use rangekv_router_dynamo::request::Parameters;
use rangekv_router_dynamo::transfers::{request_of, Input, Output};
use rangekv_transfer::dynamo::files;
use rangekv_transfer::{Cluster, Error, Observer, Process, Result, Stop, Unit};
use serde_json::Value as Json;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::Arc;
use std::time::Duration;

/// Between two looks for jobs.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Starts the thread, if the node has buckets. It runs until the process ends.
pub fn start(node: &Arc<Running>, backup: Option<Arc<Continuous>>) -> anyhow::Result<()> {
    if node.backups.buckets.is_empty() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("transfer-io")
        .enable_all()
        .build()?;
    let node = node.clone();
    std::thread::Builder::new().name("transfer-jobs".into()).spawn(move || {
        let (remote, process) = (remote(&node), Process { runtime: runtime.handle().clone(), observer: &Logged, stop: Stop::default() });
        let cluster = Cluster { site: Site { destination: &remote, world: &world::Process }, process: &process };
        loop {
            std::thread::sleep(LOOK_EVERY);
            // Others report a range 1 that does not answer.
            for job in runtime.block_on(transfers(&node)).unwrap_or_default().iter().filter(|job| job.ended_ms == 0) {
                let done = if job.is_export { export(&node, backup.as_deref(), job) } else { import(&node, cluster, job) };
                if let Err(error) = done.and_then(|done| done.map_or(Ok(()), |done| end(&node, &process, job, done))) {
                    tracing::warn!(%error, table = job.table_name, id = job.id, "an import or export is tried again");
                }
            }
        }
    })?;
    Ok(())
}

/// Writes how a job has ended, unless its record has changed meanwhile.
fn end(
    node: &Running,
    process: &Process<'_>,
    job: &TableTransfer,
    mut done: TableTransfer,
) -> Result<()> {
    done.ended_ms = node.time_ms();
    tracing::info!(
        table = job.table_name,
        id = job.id,
        items = done.items,
        failure = done.failure,
        "an import or export has ended"
    );
    let replaced = process
        .runtime
        .block_on(replace_transfer(&node.client, Some(job), Some(&done)));
    replaced
        .map(drop)
        .map_err(|error| Error::Unavailable(error.to_string()))
}

fn failed(job: &TableTransfer, code: &str, failure: String) -> Option<TableTransfer> {
    Some(TableTransfer {
        failure_code: code.into(),
        failure,
        ..job.clone()
    })
}

/// Returns the job as it has ended; `None` = it has not.
fn import(
    node: &Running,
    cluster: Cluster<'_>,
    job: &TableTransfer,
) -> Result<Option<TableTransfer>> {
    let input = Parameters::of(&request_of(job))
        .and_then(|it| Input::of(&it))
        .map_err(|error| Error::Refused(error.message))?;
    let Some(target) = node.backups.buckets.get(&input.bucket) else {
        return Ok(None);
    };
    let bucket = target
        .parse::<Location>()
        .and_then(|it| it.bucket(false))
        .map_err(Error::Refused)?;
    let note = |noted: &TableTransfer| {
        let replaced = cluster.process.runtime.block_on(replace_transfer(
            &node.client,
            Some(job),
            Some(noted),
        ));
        replaced.map_err(|error| Error::Unavailable(error.to_string()))
    };
    files::import(cluster, job, (&bucket, &input), note)
}

/// As [`import`].
fn export(
    node: &Running,
    backup: Option<&Continuous>,
    job: &TableTransfer,
) -> Result<Option<TableTransfer>> {
    let Some(backup) = backup.filter(|it| it.is_chosen.load(Ordering::Relaxed)) else {
        return Ok(None);
    };
    let bucket = Output::of(job)
        .map_err(|error| Error::Refused(error.message))?
        .bucket;
    let Some(target) = node.backups.buckets.get(&bucket) else {
        let why = format!(
            "The node {} runs the continuous backup, and lacks --dynamo-bucket {bucket}",
            node.identity.name
        );
        return Ok(failed(job, "S3AccessDenied", why));
    };
    let flags = |command: &mut Command, _: &_| {
        command.args([
            "--table",
            &job.table_name,
            "--to",
            target,
            "--from",
            &backup.options.target,
            "--at",
            &time_text(job.export_ms),
        ]);
        command.args(["--job", &BASE64_STANDARD.encode(job.encode_to_vec())]);
        command.args(
            backup
                .options
                .key_file
                .iter()
                .flat_map(|file| ["--backup-key".as_ref(), file.as_os_str()]),
        );
    };
    Ok(match node.exports.run(node, flags, &mut || true) {
        Ok((result, _)) => {
            let number = |name: &str| result[name].as_u64().unwrap_or_default();
            Some(TableTransfer {
                items: number("items"),
                bytes: number("bytes"),
                ..job.clone()
            })
        }
        Err(why) => failed(job, "ExportError", why),
    })
}

/// Nobody watches a job. `rangekv ctl status` shows how far an import is.
struct Logged;

impl Observer for Logged {
    fn progress(&self, _: &'static str, _: Unit, _: u64, _: u64) {}

    fn event(&self, text: &str, _: Json) {
        tracing::warn!("{}", text.trim_start_matches("warning: "));
    }
}
