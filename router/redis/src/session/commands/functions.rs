//! `FUNCTION`, and the functions that `FCALL` runs. This node may have to [read](crate::functions) them first.

use super::cluster::{LocalNodeTask, NodeCommandAction};
use super::{help, unknown_subcommand};
use crate::functions::{FunctionCache, LibraryRead};
use crate::reply as parse;
use crate::session::Session;
use crate::session::jobs::cross_range::{is_exec, is_or_has};
use crate::session::pipeline::{CommandStage, PendingCommand};
use bytes::Bytes;
use rangekv_model::memory::make;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::spec::CommandSpec;
use rangekv_model_redis::{exec, reply, script};

const HELP: &[&str] = &[
    "DELETE <library-name>",
    "    Removes a library.",
    "DUMP",
    "    Answers all libraries in the format that RESTORE takes.",
    "FLUSH [ASYNC|SYNC]",
    "    Removes all libraries.",
    "KILL",
    "    Ends the functions and scripts that run for long, on all nodes. They have no effect.",
    "LIST [LIBRARYNAME <pattern>] [WITHCODE]",
    "    Describes the libraries.",
    "LOAD [REPLACE] <code>",
    "    Adds a library, and answers its name. All nodes know it then.",
    "RESTORE <payload> [FLUSH|APPEND|REPLACE]",
    "    Adds the libraries of a payload: in the place of all others, if none has the same name, or in the place of those",
    "    with the same names.",
    "STATS",
    "    Answers how many libraries and functions there are.",
];

/// A read of the functions for a command that waits for it.
pub(crate) struct PendingLibraryRead {
    reading: LibraryRead,
    is_done: bool,
}

/// What a `FUNCTION` command takes. `Err` is its reply.
pub(crate) fn start(args: &[Bytes], protocol: RespVersion) -> Result<NodeCommandAction, Bytes> {
    let name = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
    let changes = match &name[..] {
        "help" => return Ok(NodeCommandAction::Reply(help(protocol, "FUNCTION", HELP))),
        "load" | "delete" | "flush" | "restore" => true,
        "list" | "stats" | "dump" => false,
        _ => return Err(unknown_subcommand("FUNCTION", &args[1])),
    };
    let mut sent = args.to_vec();
    sent[0] = InternalCommand::Function.arg();
    let command = encode_command(protocol, Database::ZERO, &sent);
    let request = LocalNodeTask::Functions { command, changes };
    Ok(NodeCommandAction::Request(request))
}

impl Session {
    /// Puts the text of libraries into a command that calls functions. Returns the command's stage if that is not
    /// possible: it waits while the functions are read, or is answered with an error.
    #[inline]
    pub(crate) fn find_functions(
        &mut self,
        command: &mut PendingCommand,
        now_ms: u64,
    ) -> Option<CommandStage> {
        if !is_or_has(command.spec, &command.args, lacks_library) {
            return None;
        }
        let functions = &self.frontend.pubsub.functions;
        loop {
            let learning = command.state.as_ref().and_then(|it| it.learning.as_ref());
            if learning.is_some_and(|learning| !learning.is_done) {
                return Some(CommandStage::Waiting);
            }
            let since = learning.map(|learning| learning.reading);
            let found = if is_exec(command.spec) {
                in_transaction(functions, &command.args, now_ms, since)
            } else {
                in_call(functions, &command.args, now_ms, since)
            };
            if let Some(found) = found {
                command.args = found;
                return None;
            }
            let mut learning = PendingLibraryRead {
                reading: functions.begin(now_ms),
                is_done: false,
            };
            let read = [InternalCommand::Libraries.arg()];
            let request = LocalNodeTask::Functions {
                command: encode_command(RespVersion::Resp2, Database::ZERO, &read),
                changes: false,
            };
            if let Some(reply) = self.request(request, command.number, 0)
                && let Err(error) = learning.learn(functions, reply)
            {
                return Some(CommandStage::Done(error));
            }
            command.state().learning = Some(learning);
        }
    }

    /// Whether the process reads the functions for this command.
    pub(crate) fn reads_functions(&self, number: u64) -> bool {
        let command = self.pipeline.command(number);
        let learning = command.and_then(|it| it.state.as_ref()?.learning.as_ref());
        learning.is_some_and(|learning| !learning.is_done)
    }

    /// Takes in the functions that were read for a command. The command can start now.
    pub(crate) fn functions_read(&mut self, number: u64, reply: Bytes, now_ms: u64) {
        let command = self.pipeline.command_mut(number);
        let Some(learning) = command.and_then(|it| it.state().learning.as_mut()) else {
            return;
        };
        if let Err(error) = learning.learn(&self.frontend.pubsub.functions, reply) {
            self.pipeline.set_done(number, error, now_ms);
        }
    }
}

impl PendingLibraryRead {
    /// Takes in the libraries. The error is the reply to the command.
    fn learn(&mut self, functions: &FunctionCache, reply: Bytes) -> Result<(), Bytes> {
        let record = parse::bulk(&reply).flatten();
        self.is_done = record.is_some_and(|record| functions.learn(self.reading, &record));
        if self.is_done {
            Ok(())
        } else if parse::is_error(&reply) {
            Err(reply)
        } else {
            Err(reply::error(
                "ERR the functions were written by another version",
            ))
        }
    }
}

/// The arguments of a command as the client typed them, without the text of a library.
pub(crate) fn typed(mut args: Vec<Bytes>) -> Vec<Bytes> {
    if let [name, function, ..] = &mut args[..] {
        let end = function.iter().position(|byte| *byte == 0);
        if let Some(end) = end.filter(|_| script::calls_function(name)) {
            function.truncate(end);
        }
    }
    args
}

/// Whether a command with this first argument calls a function, and does not have the text of its library yet.
fn lacks_library(spec: &CommandSpec, function: &[u8]) -> bool {
    script::calls_function(spec.name.as_bytes()) && !function.contains(&0)
}

/// The arguments of an `FCALL` with the text of its library.
fn in_call(
    functions: &FunctionCache,
    args: &[Bytes],
    now_ms: u64,
    since: Option<LibraryRead>,
) -> Option<Vec<Bytes>> {
    let mut args = args.to_vec();
    args[1] = functions.find(&args[1], now_ms, since)?;
    // Each call is sent with a copy of its own.
    make(args[1].len());
    Some(args)
}

/// The arguments of a transaction, with the text of libraries in each `FCALL`.
fn in_transaction(
    functions: &FunctionCache,
    args: &[Bytes],
    now_ms: u64,
    since: Option<LibraryRead>,
) -> Option<Vec<Bytes>> {
    let commands = exec::commands(args).unwrap_or_default().into_iter();
    let commands = commands.map(|command| {
        let is_call = script::calls_function(&command.args[0]);
        let args = if is_call && !command.args[1].contains(&0) {
            in_call(functions, &command.args, now_ms, since)?
        } else {
            command.args.to_vec()
        };
        Some(encode_command(command.protocol, command.db, &args))
    });
    let watched = exec::watched(args).unwrap_or_default();
    let commands: Vec<Bytes> = commands.collect::<Option<_>>()?;
    make(commands.iter().map(Bytes::len).sum());
    Some(exec::arguments(&watched, commands))
}
