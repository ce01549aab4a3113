//! Asks the stores, one after the other, until one answers or the time is up. An order that takes its time is
//! asked about again until it is done.

use super::args::{CtlArgs, CtlSubcommand, ProbeArgs, exit};
use super::table::{self, StoreNameMap};
use super::{recover, report};
use crate::container::noted_address;
use crate::terminal::{exit_code, output};
use rangekv_node::admin::failure::AdminError;
use rangekv_node::admin::wire::{
    self, CtlCommand, LEADER_HINT, ProgressReply, StoreInfo, UNKNOWN_COMMAND,
};
use rangekv_node::consistency::record::ConsistencyCheck;
use rangekv_node::health::Severity;
use rangekv_proto::internal as pb;
use rangekv_runtime::secure::login::ClientCredentials;
use rangekv_runtime::with_causes;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Pause after all endpoints were asked in vain; doubles up to `RETRY_PAUSE_MAX`.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often the command polls what is under way.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Says why there is nothing to print.
fn fail(error: AdminError) -> ExitCode {
    output::note(format_args!("rangekv: {error}"));
    ExitCode::from(match error {
        AdminError::Unavailable(_) => exit::UNAVAILABLE,
        AdminError::Unknown(_) => exit::UNKNOWN,
        _ => exit::REFUSED,
    })
}

/// Runs one command of `rangekv ctl`; see [`exit`].
pub fn ctl(args: &CtlArgs) -> ExitCode {
    if let CtlSubcommand::Recover(command) = &args.command {
        return recover::run(command);
    }
    let command = match args.command.clone().command() {
        Ok(command) => command,
        Err(invalid) => return invalid.exit(),
    };
    let run = || {
        let runtime = runtime().map_err(AdminError::Refused)?;
        runtime.block_on(carry_out(args, &command))
    };
    run().unwrap_or_else(fail)
}

async fn carry_out(args: &CtlArgs, command: &CtlCommand) -> Result<ExitCode, AdminError> {
    let login = args.cluster.log_in();
    let login = &login.map_err(|error| AdminError::Refused(with_causes(&error)))?;
    let (json, done) = pursue(args, login, command).await?;
    if let CtlSubcommand::Report { file } = &args.command {
        let written = write_report(args, login, file.as_deref(), &json).await;
        written.map_err(AdminError::Refused)?;
        return Ok(ExitCode::SUCCESS);
    }
    let names = if args.json {
        StoreNameMap::new()
    } else {
        names(args, login).await
    };
    print(args, command, &json, &names).map_err(AdminError::Refused)?;
    let status = exit_status(command, &json).or((!done).then_some(exit::UNDERWAY));
    Ok(status.map_or(ExitCode::SUCCESS, ExitCode::from))
}

/// The exit status for the answer `json` to `command`; `None` = it shows no problem.
fn exit_status(command: &CtlCommand, json: &str) -> Option<u8> {
    let status = || serde_json::from_str::<wire::ClusterStatus>(json).ok();
    match command {
        CtlCommand::Status if status()?.health == Some(Severity::Critical) => Some(exit::UNHEALTHY),
        CtlCommand::RangeCheck { .. } => match serde_json::from_str::<ConsistencyCheck>(json) {
            Ok(check) if !check.findings.is_empty() => Some(exit::UNHEALTHY),
            Ok(check) if check.skipped.is_empty() => None,
            _ => Some(exit::REFUSED),
        },
        _ => None,
    }
}

async fn write_report(
    args: &CtlArgs,
    login: &ClientCredentials,
    file: Option<&std::path::Path>,
    overview: &str,
) -> Result<(), String> {
    let ask = |command| async move {
        let answer = ask(args, login, &command).await;
        answer.map_err(|error| error.to_string())
    };
    let (path, missing) = report::write(file, overview, ask).await?;
    if args.json {
        let json = serde_json::json!({ "file": path.to_string_lossy(), "missing": missing });
        return output::print(format_args!("{json:#}"));
    }
    missing
        .iter()
        .for_each(|why| output::note(format_args!("without {why}")));
    output::print(format_args!("wrote {}", path.display()))
}

/// The answer to `command`, and whether it is done; waits for that as long as it was asked to.
async fn pursue(
    args: &CtlArgs,
    login: &ClientCredentials,
    command: &CtlCommand,
) -> Result<(String, bool), AdminError> {
    let began = Instant::now();
    let (mut shown, mut is_first) = (String::new(), true);
    let mut command = command.clone();
    loop {
        let json = ask(args, login, &command).await?;
        if let CtlCommand::RangeCheck { again, .. } = &mut command {
            *again = true;
        }
        let Some(wait) = args.command.wait() else {
            return Ok((json, true));
        };
        let ProgressReply { done, waits_for } = serde_json::from_str(&json)
            .map_err(|error| AdminError::Unknown(not_understood(&error, &json)))?;
        if std::mem::take(&mut is_first) && done && matches!(command, CtlCommand::Promote) {
            return Err(AdminError::Refused(
                "this cluster is open, and no standby: nothing was done".into(),
            ));
        }
        // An order goes on. The answer to a question, and the refusal of a lease, are final.
        let goes_on = command.changes() && !matches!(command, CtlCommand::StoreCanStop { .. });
        if done || wait.is_zero() && goes_on {
            return Ok((json, true));
        }
        if began.elapsed() >= wait {
            return Ok((json, false));
        }
        if !args.json && waits_for != shown {
            output::note(&waits_for);
            shown = waits_for;
        }
        if command == CtlCommand::UpgradeFinalize {
            // So the audit log has the order once.
            command = CtlCommand::UpgradeStatus;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `rangekv probe`. Exit status 1: no store answered at that address in time.
pub fn probe(args: &ProbeArgs) -> ExitCode {
    let (address, login) = match probed(args) {
        Ok(probed) => probed,
        Err(why) => return exit_code(Err(why)),
    };
    if let Some(address) = address.strip_prefix(crate::container::REDIS_SCHEME) {
        return exit_code(
            crate::redis_server::probe(address, args.timeout).and_then(output::print),
        );
    }
    if let Err(invalid) = crate::terminal::address::check("the address", &address) {
        return invalid.exit();
    }
    let asking = identify(&login, &address, args.timeout);
    let identity = runtime().and_then(|runtime| runtime.block_on(asking));
    let printed = identity.and_then(|identity| {
        if args.json {
            output::print(format_args!("{:#}", identity_json(&identity)))
        } else {
            output::print(describe(&address, &identity))
        }?;
        // Without an address, this is the health check of the machine's own node.
        if identity.is_isolated && args.address.is_none() {
            return Err("this node runs, but reaches none of the other stores".into());
        }
        Ok(())
    });
    exit_code(printed)
}

/// The address and the credentials for `rangekv probe`.
fn probed(args: &ProbeArgs) -> Result<(String, ClientCredentials), String> {
    let (address, noted) = match &args.address {
        Some(address) => (address.clone(), None),
        None => noted_address()?,
    };
    let mut login = args.login.clone();
    login.secure = login.secure.or(noted);
    Ok((address, login.read().map_err(|error| with_causes(&error))?))
}

fn runtime() -> Result<tokio::runtime::Runtime, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    runtime.map_err(|error| format!("can't start a runtime: {error}"))
}

async fn ask(
    args: &CtlArgs,
    login: &ClientCredentials,
    command: &CtlCommand,
) -> Result<String, AdminError> {
    let json = serde_json::to_string(command).map_err(|e| AdminError::Refused(e.to_string()))?;
    let deadline = Instant::now() + args.cluster.timeout;
    let mut pause = RETRY_PAUSE_MIN;
    // Whether a store may have got the command, and carried it out, without an answer to us.
    let mut sent = false;
    let endpoints = args.cluster.endpoints();
    loop {
        let (mut failures, mut outdated) = (Vec::new(), Vec::new());
        let mut turn: Vec<String> = endpoints.iter().rev().cloned().collect();
        while let Some(endpoint) = turn.pop() {
            let status = match ask_one(login, &endpoint, &json, deadline).await {
                Ok(reply) if reply.error.is_empty() => return Ok(reply.json),
                Ok(reply) if reply.outcome_unknown => {
                    sent = true;
                    failures.push(format!("{endpoint}: {}", reply.error));
                    continue;
                }
                Ok(reply) if reply.error.starts_with(UNKNOWN_COMMAND) => {
                    outdated.push(format!(
                        "{endpoint}: it runs an older release, which lacks this command"
                    ));
                    continue;
                }
                Ok(reply) => return Err(AdminError::Refused(reply.error)),
                Err(status) => status,
            };
            if !may_be_asked_again(&status) {
                let (about, code) = (about(&endpoint, &status), status.code());
                return Err(AdminError::Refused(format!("{about} ({code:?})")));
            }
            sent |= status.code() != Code::Unavailable;
            if let Some(leader) = hint(&status).filter(|leader| !endpoints.contains(leader))
                && endpoint != leader
            {
                turn.push(leader);
            }
            failures.push(about(&endpoint, &status));
        }
        if failures.is_empty() && !sent {
            let why = outdated.join("; ");
            return Err(AdminError::Refused(format!(
                "{why}. Name an upgraded node in --endpoints"
            )));
        }
        if Instant::now() + pause >= deadline {
            let why = [failures, outdated].concat().join("; ");
            return Err(if sent && command.changes() {
                AdminError::Unknown(format!("it may or may not have been done: {why}"))
            } else {
                AdminError::Unavailable(format!("no answer within --timeout: {why}"))
            });
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}

async fn ask_one(
    login: &ClientCredentials,
    endpoint: &str,
    json: &str,
    deadline: Instant,
) -> Result<pb::CtlReply, Status> {
    let request = pb::CtlRequest { json: json.into() };
    let late = |what: &str| Status::unavailable(format!("{endpoint}: {what}"));
    let client = tokio::time::timeout_at(deadline, login.dialer.dial(endpoint)).await;
    let mut client = client.map_err(|_| late("no connection"))??;
    let reply = tokio::time::timeout_at(deadline, client.ctl(login.request(request))).await;
    let reply = reply.map_err(|_| Status::deadline_exceeded("no answer"))??;
    Ok(reply.into_inner())
}

/// Who leads the placement driver's group, if the store that can't answer knows.
fn hint(status: &Status) -> Option<String> {
    let leader = status.metadata().get(LEADER_HINT)?;
    leader.to_str().ok().map(str::to_owned)
}

/// What went wrong where; dialing says where by itself.
fn about(endpoint: &str, status: &Status) -> String {
    let why = status.message();
    match status.code() {
        _ if why.starts_with(endpoint) => why.to_owned(),
        Code::Unauthenticated => format!("{endpoint}: {why}; see --secure and --token-file"),
        _ => format!("{endpoint}: {why}"),
    }
}

/// Whether another endpoint, or the same one later, may answer. A connection that broke is
/// `Unknown` or `Cancelled`; see [`rangekv_node::admin::wire`] for why repeating does no harm.
fn may_be_asked_again(status: &Status) -> bool {
    use Code::{Aborted, Cancelled, DeadlineExceeded, Unavailable, Unknown};
    [Unavailable, DeadlineExceeded, Unknown, Cancelled, Aborted].contains(&status.code())
}

fn not_understood(error: &serde_json::Error, json: &str) -> String {
    format!("the store's answer is not understood ({error}): {json}")
}

/// What people call the stores; who can't be asked now is shown by number.
async fn names(args: &CtlArgs, login: &ClientCredentials) -> StoreNameMap {
    let stores = ask(args, login, &CtlCommand::StoreList).await.ok();
    let stores = stores.and_then(|json| serde_json::from_str::<Vec<StoreInfo>>(&json).ok());
    let stores = stores.unwrap_or_default().into_iter();
    stores.map(|store| (store.id, store.name)).collect()
}

fn print(
    args: &CtlArgs,
    command: &CtlCommand,
    json: &str,
    names: &StoreNameMap,
) -> Result<(), String> {
    let unexpected = |error| not_understood(&error, json);
    let text = if args.json {
        let value: serde_json::Value = serde_json::from_str(json).map_err(unexpected)?;
        format!("{value:#}")
    } else {
        table::render(command, json, names).map_err(unexpected)?
    };
    output::print(text)
}

async fn identify(
    login: &ClientCredentials,
    address: &str,
    timeout: Duration,
) -> Result<pb::Identity, String> {
    let asking = async {
        let mut client = login.dialer.dial(address).await?;
        let request = login.request(pb::ProbeRequest::default());
        Ok::<_, Status>(client.identify(request).await?.into_inner())
    };
    let late = |_| format!("{address}: no answer within {timeout:?}");
    let answer = tokio::time::timeout(timeout, asking).await.map_err(late)?;
    answer.map_err(|status| match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => about(address, &status),
        _ => format!("no RangeKV store answers: {}", about(address, &status)),
    })
}

fn describe(address: &str, identity: &pb::Identity) -> String {
    let mut text = if identity.cluster == 0 {
        format!("{address}: a RangeKV store without a cluster; it waits to be given its place\n")
    } else {
        format!(
            "{address}: RangeKV store {} \"{}\" of cluster {:016x}\n",
            identity.store, identity.name, identity.cluster
        )
    };
    for (what, address) in [
        ("gRPC", &identity.grpc_address),
        ("Redis", &identity.redis_address),
        ("DynamoDB", &identity.dynamo_address),
        ("HTTP", &identity.http_address),
    ] {
        if !address.is_empty() {
            text += &format!("  {what:<9} {address}\n");
        }
    }
    if identity.is_isolated {
        text += "  It reaches none of the other stores.";
    }
    text.truncate(text.trim_end().len());
    text
}

fn identity_json(identity: &pb::Identity) -> serde_json::Value {
    serde_json::json!({
        "cluster": format!("{:016x}", identity.cluster),
        "store": identity.store,
        "name": identity.name,
        "incarnation": format!("{:016x}", identity.incarnation),
        "grpc_address": identity.grpc_address,
        "redis_address": identity.redis_address,
        "dynamo_address": identity.dynamo_address,
        "http_address": identity.http_address,
        "format": identity.format,
        "isolated": identity.is_isolated,
    })
}
