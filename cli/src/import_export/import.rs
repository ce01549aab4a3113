//! Carries out `rangekv import`, and words its results.

use super::args::{
    DynamoImportArgs, ImportArgs, ImportCommand, ImportJobSelector, RedisImportArgs,
};
use super::terminal::{TransferReport, run, with_scratch};
use crate::backup_restore::args;
use crate::backup_restore::commands::{Report, connect, new_uuid};
use crate::ctl::table::duration;
use crate::terminal::UsageError;
use rangekv_backup::restore::imports::{self, ImportSelection};
use rangekv_proto::backup::Cutover;
use rangekv_router_dynamo::request::{check_table_name, table_of_arn};
use rangekv_transfer::redis::address::{RedisUrl, without_password};
use rangekv_transfer::redis::{Options, RedisImportCounts, RedisSource, SourceServer, TlsFiles};
use rangekv_transfer::{
    ComparisonResult, ImportCluster, Result, ScratchSpace, cutover, dynamo, redis,
};
use serde_json::{Value as Json, json};
use std::env::var_os;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Instant;

/// What the command line asks for.
enum ImportAction<'a> {
    Command(&'a ImportCommand),
    Redis(RedisSource, Options),
    /// The table's names in the source, and here.
    Table(&'a str, &'a str),
}

/// Runs `rangekv import`.
pub fn import(args: &ImportArgs) -> ExitCode {
    let plan = match plan(args) {
        Ok(plan) => plan,
        Err(why) => return UsageError(why).exit(),
    };
    run(args.json, |process| {
        let remote = connect(&args.cluster)?;
        let cluster = ImportCluster {
            site: remote.site(),
            process,
        };
        let scratch = args.scratch.as_deref();
        match plan {
            ImportAction::Command(command) => end(cluster, command).map(TransferReport::from),
            ImportAction::Redis(source, options) => with_scratch(scratch, |scratch| {
                let run = redis::RedisImporter {
                    source: &source,
                    options: &options,
                    scratch,
                };
                from_redis(args, cluster, &run)
            }),
            ImportAction::Table(name, new_name) => with_scratch(scratch, |scratch| {
                from_table(args, cluster, (name, new_name), scratch)
            }),
        }
    })
}

fn plan(args: &ImportArgs) -> Result<ImportAction<'_>, String> {
    let has_redis_flags = args.redis != RedisImportArgs::default();
    let has_dynamo_flags = args.dynamo != DynamoImportArgs::default();
    let has_mode = args.follow || args.check || args.compare;
    let has_flags = has_redis_flags || has_dynamo_flags || has_mode;
    let typed = match (&args.source, &args.command) {
        (Some(source), None) => source,
        (None, Some(command)) if !has_flags => return Ok(ImportAction::Command(command)),
        _ => {
            let why = "`cutover` and `abort` take no source, and their flags stand behind them";
            return Err(why.into());
        }
    };
    let (shown, renamed) = (without_password(typed), args.renamed.as_deref());
    if let Some(table) = typed.strip_prefix("dynamodb://") {
        if has_redis_flags {
            return Err(format!(
                "'{shown}' is a table, and takes none of the flags for Redis"
            ));
        }
        let check =
            |name| check_table_name(name).map_err(|error| format!("'{name}': {}", error.message));
        let name = check(table_of_arn(table))?;
        return Ok(ImportAction::Table(name, check(renamed.unwrap_or(name))?));
    }
    if has_dynamo_flags {
        return Err(format!(
            "'{shown}' is no dynamodb://TABLE, and takes none of the flags for DynamoDB"
        ));
    }
    let (flags, mut database) = (&args.redis, args.redis.database);
    let source = if typed.contains("://") {
        let address: RedisUrl = typed.parse().map_err(|why| format!("'{shown}': {why}"))?;
        if database.zip(address.database).is_some_and(|(a, b)| a != b) {
            return Err(format!("'{shown}' names another database than --database"));
        }
        database = database.or(address.database);
        RedisSource::Server(server(address, flags)?)
    } else if args.follow || flags.scan || flags.source_ca.is_some() || flags.source_cert.is_some()
    {
        return Err(format!(
            "'{shown}' is a file. --follow, --scan and --source-… are for a server, such as redis://{shown}"
        ));
    } else {
        let path = std::path::absolute(if typed == "-" { "/dev/stdin" } else { typed });
        RedisSource::File(path.map_err(|error| format!("'{shown}': {error}"))?)
    };
    let to = renamed
        .map(|typed| args::database(typed).map_err(|why| format!("--as '{typed}': {why}")))
        .transpose()?;
    if to.is_some() && database.is_none() {
        return Err("--as needs --database".into());
    }
    let options = Options {
        database: database.map(|from| (from, to.unwrap_or(from))),
        follows: args.follow,
        scans: flags.scan,
        skips: flags.skip_unsupported,
        compares: !args.no_compare,
    };
    Ok(ImportAction::Redis(source, options))
}

fn server(mut address: RedisUrl, args: &RedisImportArgs) -> Result<SourceServer, String> {
    let is_set = |it: &Vec<u8>| !it.is_empty();
    let variable = |name| var_os(name).map(OsStringExt::into_vec).filter(is_set);
    if let Some(password) = variable("RANGEKV_SOURCE_PASSWORD") {
        // A single word before the @ is the user then.
        let word = address.password.replace(password);
        address.user = address.user.or(word);
    }
    let files = TlsFiles {
        authorities: args.source_ca.clone(),
        own: args.source_cert.clone().zip(args.source_key.clone()),
    };
    if !address.has_tls && (files.authorities.is_some() || files.own.is_some()) {
        return Err(format!(
            "--source-ca and --source-cert need TLS: type rediss:// in '{address}'"
        ));
    }
    let tls = address.has_tls.then(|| files.read()).transpose();
    Ok(SourceServer {
        address,
        tls: tls.map_err(|error| error.to_string())?,
        sentinel_password: variable("RANGEKV_SENTINEL_PASSWORD"),
    })
}

fn end(cluster: ImportCluster<'_>, command: &ImportCommand) -> Result<Report> {
    let chosen = |which: &ImportJobSelector| match (which.database, &which.table) {
        (Some(db), _) => ImportSelection::Database(db),
        (_, Some(table)) => ImportSelection::Table(table.clone()),
        _ => ImportSelection::All,
    };
    match *command {
        ImportCommand::Abort(ref which) => {
            let sources = cluster.wait(imports::abort(cluster.site, &chosen(which)))?;
            let line = |source| {
                format!("the import from {source} is given up: what it had loaded is removed")
            };
            let text = Vec::from_iter(sources.iter().map(line)).join("\n");
            Ok((text, json!({ "aborted": sources })))
        }
        ImportCommand::Cutover {
            ref which,
            source_lost: true,
            ..
        } => {
            let opened = cutover::open_without_source(cluster, &chosen(which))?;
            let sources = Vec::from_iter(opened.into_iter().map(|it| it.what));
            let text = format!(
                "RangeKV is open with its copy of {}. The source's last writes may be missing.",
                sources.join(" and ")
            );
            Ok((text, json!({ "opened": sources, "paused_ms": 0 })))
        }
        ImportCommand::Cutover {
            ref which,
            pause,
            writes_stopped,
            wait,
            force,
            source_lost: false,
        } => {
            let pause_ms = pause.as_millis().min(i32::MAX as u128) as u64;
            let wanted = Cutover {
                pause_ms,
                writes_stopped,
                force,
                ..Cutover::default()
            };
            let done = cutover::cut_over(cluster, &chosen(which), &wanted, wait)?;
            let line = |source| format!("RangeKV has all data of {source}, and is open.");
            let mut lines = Vec::from_iter(done.iter().map(|it| line(&it.what)));
            let is_paused = !writes_stopped && pause_ms > 0 && done.iter().any(imports::is_redis);
            lines.push(
                "Point your applications to it now: a write to the source no longer arrives here."
                    .into(),
            );
            lines.extend(is_paused.then(|| {
                format!("Redis takes no writes for {}. Stop it before then. To go back instead, send it CLIENT UNPAUSE.", duration(pause_ms))
            }));
            let sources = Json::from_iter(done.into_iter().map(|it| it.what));
            Ok((
                lines.join("\n"),
                json!({ "opened": sources, "paused_ms": if is_paused { pause_ms } else { 0 } }),
            ))
        }
    }
}

fn checked(problems: u64, (text, mut json): Report) -> TransferReport {
    json["problems"] = problems.into();
    let text = match problems {
        0 => format!("nothing would stop the import{text}"),
        1 => format!("1 thing would stop the import{text}"),
        _ => format!("{problems} things would stop the import{text}"),
    };
    TransferReport {
        report: (text, json),
        is_well: problems == 0,
    }
}

fn compared(comparison: ComparisonResult) -> TransferReport {
    let (values, differences) = (comparison.values, comparison.differences);
    let text = match differences {
        0 => format!("compared {values} values: all are the same"),
        _ => format!("compared {values} values: {differences} differ"),
    };
    let json = json!({ "compared": values, "differences": differences });
    TransferReport {
        report: (text, json),
        is_well: differences == 0,
    }
}

/// Adds the time and the comparison to the report of an import.
fn imported(
    (mut text, mut json): Report,
    began: Instant,
    comparison: Option<ComparisonResult>,
) -> Report {
    let took_ms = began.elapsed().as_millis() as u64;
    text = format!("imported {text} in {}", duration(took_ms));
    json["took_ms"] = took_ms.into();
    if let Some(comparison) = comparison {
        text += &format!("\n{}", compared(comparison).report.0);
        (json["compared"], json["differences"]) =
            (comparison.values.into(), comparison.differences.into());
    }
    (text, json)
}

fn from_redis(
    args: &ImportArgs,
    cluster: ImportCluster<'_>,
    run: &redis::RedisImporter<'_>,
) -> Result<TransferReport> {
    let counted = |it: RedisImportCounts| {
        let (keys, libraries, commands) = (it.keys, it.libraries, it.commands);
        let mut text = format!("{keys} keys");
        text.extend((libraries > 0).then(|| format!(", {libraries} libraries of functions")));
        text.extend((commands > 0).then(|| format!(" and {commands} later commands")));
        (
            text,
            json!({ "keys": keys, "libraries": libraries, "commands": commands, "skipped": it.skipped, "excluded": it.excluded, "left_out": it.excluded }),
        )
    };
    if args.compare {
        return run.compare(cluster).map(compared);
    }
    if args.check {
        let tally = run.check(cluster)?;
        let (text, json) = counted(RedisImportCounts {
            skipped: 0,
            ..tally
        });
        return Ok(checked(tally.skipped, (format!(" of {text}"), json)));
    }
    let (began, done) = (Instant::now(), run.import(cluster)?);
    let (mut text, mut json) = imported(counted(done.tally), began, done.compared);
    let (skipped, excluded) = (done.tally.skipped, done.tally.excluded);
    text.extend((skipped > 0).then(|| {
        format!("\nskipped {skipped} keys, libraries or commands that RangeKV can't hold or run")
    }));
    text.extend(
        (excluded > 0)
            .then(|| format!("\nleft out {excluded} keys or libraries outside the one database")),
    );
    if let Some(stopped_ms) = done.writes_stopped.map(|it| it.as_millis() as u64) {
        text += &format!(
            "\nRangeKV was open {} after the source's writes were paused",
            duration(stopped_ms)
        );
        json["writes_stopped_ms"] = stopped_ms.into();
    }
    Ok((text, json).into())
}

fn from_table(
    args: &ImportArgs,
    cluster: ImportCluster<'_>,
    (name, new_name): (&str, &str),
    scratch: ScratchSpace<'_>,
) -> Result<TransferReport> {
    let flags = &args.dynamo;
    let (endpoint, region) = (&flags.source_endpoint, &flags.source_region);
    let client = dynamo::Client::new(endpoint.as_deref(), region.as_deref())?;
    let run = dynamo::DynamoImporter {
        client: &client,
        name,
        new_name,
        uuid: new_uuid(),
        follows: args.follow,
        compares: !args.no_compare,
        segments: flags.segments.unwrap_or(4),
        scratch,
    };
    if args.compare {
        return run.compare(cluster).map(compared);
    }
    if args.check {
        let report = (format!(" of the table {name}"), json!({}));
        return Ok(checked(run.check(cluster)?, report));
    }
    let (began, done) = (Instant::now(), run.import(cluster)?);
    let mut text = format!("{} items", done.items);
    text.extend((done.changes > 0).then(|| format!(" and {} later changes", done.changes)));
    let report = (
        format!("{text} into the table {new_name}"),
        json!({ "table": new_name, "items": done.items, "changes": done.changes }),
    );
    Ok(imported(report, began, done.compared).into())
}
