//! `CLIENT PAUSE`: holds commands until a given time, on all connections of the cluster.
//!
//! Every node is told until when, as Unix time, and counts from there by its own clock. Commands on data or messages wait,
//! and their deadlines start anew when the pause ends. Commands about the connection or the frontend are answered even during
//! a pause of `ALL`. In Redis they wait too, so that not even `CLIENT UNPAUSE` gets through.

use super::clients::ConnectionControl;
use super::pubsub::{QuestionOrReply, ReplyFormat};
use crate::functions::FunctionCache;
use crate::pubsub::PubSubRequest;
use crate::session::Session;
use crate::session::jobs::cross_range::is_exec;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::command_codec::DecodedCommand;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::script::ScriptSource;
use rangekv_model_redis::table::action::{BroadcastCommand, ConnectionCommand, RouterAction};
use rangekv_model_redis::table::spec::{CommandFlags, CommandSpec, lookup};
use rangekv_model_redis::table::subcommands;
use rangekv_model_redis::{exec, number, reply};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A pause of a node's connections, or none. It has a cache line of its own: each command reads it, and nothing that is
/// written often may lie beside it.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct ClientPause {
    /// Read by each command; the rest only while this is true.
    is_on: AtomicBool,
    order: Mutex<PauseState>,
}

#[derive(Default)]
struct PauseState {
    until_unix_ms: u64,
    /// The same by the clock of the sessions; `None` = none has looked yet.
    until_ms: Option<u64>,
    /// Reads wait as well.
    all: bool,
    /// Connections that wait, by id.
    held: BTreeMap<u64, Arc<dyn ConnectionControl>>,
}

impl ClientPause {
    /// Begins a pause, or extends the current one, which never becomes shorter or less strict.
    pub fn begin(&self, now_unix_ms: u64, until_unix_ms: u64, all: bool) {
        let mut order = self.order.lock();
        let is_on = self.is_on.load(Ordering::Relaxed);
        let under_way = is_on && order.until_unix_ms > now_unix_ms;
        order.all = all || (under_way && order.all);
        if !under_way || until_unix_ms > order.until_unix_ms {
            order.until_unix_ms = until_unix_ms;
            order.until_ms = None;
        }
        self.is_on.store(true, Ordering::Relaxed);
    }

    /// Ends the pause, and gives the connections that wait a turn.
    pub fn end(&self) {
        self.is_on.store(false, Ordering::Relaxed);
        let held = std::mem::take(&mut self.order.lock().held);
        held.values().for_each(|client| client.wake());
    }

    /// Whether a pause may be under way.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Whether commands wait for the end of a pause at this time.
    pub fn holds_clients(&self, now_unix_ms: u64) -> bool {
        let order = self.order.lock();
        !order.held.is_empty() && now_unix_ms < order.until_unix_ms
    }

    /// Until when a command has to wait that `writes` or not. `unix_ms` tells the time.
    fn holds(&self, writes: bool, now_ms: u64, unix_ms: impl Fn() -> u64) -> Option<u64> {
        if !self.is_on() {
            return None;
        }
        let mut order = self.order.lock();
        let until_unix_ms = order.until_unix_ms;
        let left_ms = || until_unix_ms.saturating_sub(unix_ms());
        let end_ms = || now_ms.saturating_add(left_ms());
        let until_ms = *order.until_ms.get_or_insert_with(end_ms);
        if until_ms <= now_ms {
            self.is_on.store(false, Ordering::Relaxed);
            order.held.clear();
            return None;
        }
        (writes || order.all).then_some(until_ms)
    }
}

impl Session {
    /// Whether a command must wait. If so, no waiting command times out before the pause ends.
    #[inline]
    pub(crate) fn is_held(&mut self, spec: &CommandSpec, args: &[Bytes], now_ms: u64) -> bool {
        use BroadcastCommand::{Clients, Listen};
        // `CLIENT` may end the pause.
        let is_client = matches!(
            spec.action,
            RouterAction::Broadcast(Clients | Listen(ConnectionCommand::Client))
        );
        self.frontend.pubsub.pause.is_on() && !is_client && self.hold_back(spec, args, now_ms)
    }

    #[cold]
    fn hold_back(&mut self, spec: &CommandSpec, args: &[Bytes], now_ms: u64) -> bool {
        let unix_ms = || self.frontend.node.unix_micros() / 1000;
        let pause = &self.frontend.pubsub.pause;
        let writes = may_write(spec, args, &self.frontend.pubsub.functions);
        let until_ms = pause.holds(writes, now_ms, unix_ms);
        if let Some(until_ms) = until_ms {
            let (id, control) = (self.client.id, self.client.control.clone());
            pause.order.lock().held.insert(id, control);
            self.pipeline.pause(until_ms);
        }
        until_ms.is_some()
    }

    /// What `CLIENT PAUSE` or `CLIENT UNPAUSE` asks of all nodes. `Err` is the reply if it is wrong.
    pub(crate) fn pause_question(&self, args: &[Bytes]) -> QuestionOrReply {
        let Some(timeout) = args.get(2) else {
            return Ok((PubSubRequest::Unpause, ReplyFormat::Flushed));
        };
        let all = match &args[3..] {
            [] => true,
            [mode] if mode.eq_ignore_ascii_case(b"all") => true,
            [mode] if mode.eq_ignore_ascii_case(b"write") => false,
            [_] => {
                let text = "ERR CLIENT PAUSE mode must be WRITE or ALL";
                return Err(reply::error(text));
            }
            _ => return Err(CommandError::subcommand_syntax("CLIENT", &args[1]).to_reply()),
        };
        let now_unix_ms = self.frontend.node.unix_micros() / 1000;
        let ask = PubSubRequest::Pause {
            now_unix_ms,
            until_unix_ms: now_unix_ms.saturating_add(pause_ms(timeout)?),
            all,
        };
        Ok((ask, ReplyFormat::Flushed))
    }
}

/// Whether a pause of writes holds this command. A script may write unless it says otherwise.
fn may_write(spec: &CommandSpec, args: &[Bytes], functions: &FunctionCache) -> bool {
    if is_exec(spec) {
        let writes = |command: &DecodedCommand| {
            lookup(&command.args[0]).is_some_and(|spec| may_write(spec, &command.args, functions))
        };
        return exec::commands(args).is_none_or(|all| all.iter().any(writes));
    }
    match spec.name {
        "eval" => !ScriptSource::new(args[1].clone()).is_ok_and(|source| source.is_read_only()),
        "fcall" => !functions.is_read_only(&args[1]),
        _ => {
            let flags = subcommands::named(spec, args).map_or(spec.flags, |sub| sub.flags);
            flags.contains(CommandFlags::WRITE) || spec.action.publishes()
        }
    }
}

/// The milliseconds of a `CLIENT PAUSE`.
fn pause_ms(timeout: &[u8]) -> Result<u64, Bytes> {
    match number::parse_int(timeout) {
        Some(ms) => u64::try_from(ms).map_err(|_| reply::error("ERR timeout is negative")),
        None => Err(reply::error(
            "ERR timeout is not an integer or out of range",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_only_grows() {
        let pause = ClientPause::default();
        // Unix time is 1000 ahead.
        let holds = |name: &str, now_ms| {
            let spec = lookup(name.as_bytes()).unwrap();
            let writes = may_write(spec, &[], &FunctionCache::default());
            pause.holds(writes, now_ms, || now_ms + 1_000)
        };
        assert_eq!(holds("set", 5), None);
        pause.begin(1_005, 1_100, false);
        assert_eq!((holds("set", 99), holds("get", 99)), (Some(100), None));
        assert_eq!(
            (holds("publish", 6), holds("subscribe", 6)),
            (Some(100), None)
        );
        pause.begin(1_006, 1_050, true);
        assert_eq!((holds("set", 99), holds("get", 99)), (Some(100), Some(100)));
        pause.begin(1_007, 1_060, false);
        assert_eq!(holds("get", 99), Some(100));
        assert_eq!((holds("set", 100), holds("get", 100)), (None, None));
        pause.begin(1_200, 1_300, false);
        assert_eq!((holds("set", 201), holds("get", 201)), (Some(300), None));
        pause.end();
        assert_eq!(holds("set", 202), None);
    }
}
