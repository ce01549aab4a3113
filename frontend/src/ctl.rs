//! The answering end of `rangekv ctl`: commands in JSON, to [`rangekv_node::admin`] and back. Any store answers
//! for the whole cluster.

use rangekv_net::tls::Role;
use rangekv_node::admin::commands::carry_out;
use rangekv_node::admin::failure::AdminError;
use rangekv_node::admin::wire::{CtlCommand, UNKNOWN_COMMAND};
use rangekv_runtime::running_node::RunningNode;
use rangekv_runtime::secure::access::{AccessRefusal, Caller};
use std::sync::Arc;

/// Answers a reader's command. One that changes something needs the role `operator`, and goes to the audit log.
pub async fn answer(
    (node, passed_on): (&Arc<RunningNode>, bool),
    caller: &Caller,
    json: &str,
) -> Result<Result<String, AdminError>, AccessRefusal> {
    let command: CtlCommand = match serde_json::from_str(json) {
        Ok(command) => command,
        Err(e) => return Ok(Err(AdminError::Invalid(format!("{UNKNOWN_COMMAND}: {e}")))),
    };
    let (may_read_keys, report) = (caller.has(Role::Kv), super::report::of(node));
    use CtlCommand::{NodeClients, NodeKeys, NodeReport, NodeTenants};
    if let NodeReport { .. } | NodeKeys { .. } | NodeClients | NodeTenants = command {
        // Each of them may name keys or users.
        caller.require(Role::Operator, "ctl report")?;
    }
    if let CtlCommand::NodeJob { .. } = command {
        // It starts and stops work without an entry in the audit log.
        caller.require(Role::Store, "ctl NodeJob")?;
    }
    if let CtlCommand::NodeHealthHistory { .. } = command {
        caller.require(Role::Store, "ctl NodeHealthHistory")?;
    }
    if let CtlCommand::NodeChecksum { .. } = command {
        caller.require(Role::Store, "ctl NodeChecksum")?;
    }
    if let CtlCommand::NodeCursor { request } = &command {
        caller.require(Role::Store, "ctl NodeCursor")?;
        let reply = rangekv_runtime::search::answer_cursor(node, request);
        return Ok(reply.map(|it| serde_json::Value::from(it).to_string()));
    }
    let follows = matches!(command, CtlCommand::RangeCheck { again: true, .. });
    if follows {
        // The audit log has the command that began the check.
        caller.require(Role::Operator, "ctl RangeCheck")?;
    }
    if follows || !command.changes() {
        return Ok(carry_out(node, passed_on, may_read_keys, report, command).await);
    }
    // No command holds a secret.
    let shown = format!("{command:?}");
    let (name, fields) = shown.split_once(' ').unwrap_or((&shown, ""));
    let action = format!("ctl {name}");
    caller.require(Role::Operator, &action)?;
    let change = caller.begin(&action, fields.to_owned());
    let answer = carry_out(node, passed_on, may_read_keys, report, command).await;
    change.end(answer.as_ref().err().map(AdminError::message));
    Ok(answer)
}
