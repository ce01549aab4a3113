//! A script that the router runs. It stops at each command on keys, and goes on with the replies that the ranges have given.

use super::context::ScriptContext;
use super::coroutines::{COMMANDS_FEW, CoroutinePermit, ScriptYielder, on_own_stack};
use super::interpreter::{self, ScriptHost, ScriptInput, ScriptOutcome};
use super::kill::{SlowScriptGuard, SlowScriptStart};
use super::source::asked;
use super::{KILLED, TOO_MANY, messages};
use crate::command_codec::RespVersion;
use crate::exec::COMMANDS_MAX;
use crate::layout::keys::Database;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use rangekv_model::quarantine;
use std::sync::OnceLock;

/// A script that the router runs, because its keys lie in several ranges. See [`CrossRangeScript::go_on`].
#[derive(Clone, Debug)]
pub struct CrossRangeScript {
    protocol: RespVersion,
    db: Database,
    args: Vec<Bytes>,
    now_us: u64,
    seed: u64,
    is_monitored: bool,
    is_speculative: bool,
}

/// One try of a [`CrossRangeScript`]: the replies to the commands that the script has called so far.
#[derive(Debug, Default)]
pub struct RecordedReplies {
    pub(super) all: Vec<Bytes>,
    /// Of all of them.
    bytes: usize,
    ticket: CoroutinePermit,
    slow: OnceLock<SlowScriptGuard>,
}

impl RecordedReplies {
    /// Adds the reply to the command that the script has called last.
    pub fn push(&mut self, reply: Bytes) {
        self.bytes += reply.len();
        self.all.push(reply);
    }
}

/// The next step of a script that the router runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScriptProgress {
    /// It calls this command, whose keys may lie in several ranges, or which [`asks_nodes`](super::asks_nodes).
    Calls {
        /// The script's protocol at this moment.
        protocol: RespVersion,
        /// The database that the script has selected.
        db: Database,
        /// Name and arguments of the command.
        args: Vec<Bytes>,
    },
    /// The reply to the client, with the script's [`messages`].
    Replies(Bytes),
    /// `SCRIPT KILL`: it must have no effect, and this is its reply.
    Killed(Bytes),
    /// It has passed a limit that Redis does not have. So nothing of its transaction may have an effect.
    Exceeded(Bytes),
    /// It computes for longer than a thread with other connections may.
    IsSlow,
}

/// Steps of Lua that a script may take between two commands when the router runs it, while other connections wait,
pub(super) const STEPS_BESIDE_OTHERS: u64 = 20_000;
/// and on a thread of its own: some seconds.
const STEPS_AT_LEISURE: u64 = 20_000_000;
/// The router keeps all replies until the script has ended, up to so many bytes.
const REPLIES_BYTES_MAX: usize = 256 << 20;
/// `SCRIPT KILL` ends a script over several ranges that has called more commands.
const SLOW_COMMANDS: usize = 256;

impl CrossRangeScript {
    /// The script of an `EVAL`, whose arguments these are. `now_us` counts from the Unix epoch.
    pub fn new(
        protocol: RespVersion,
        db: Database,
        args: Vec<Bytes>,
        now_us: u64,
        seed: u64,
    ) -> Self {
        CrossRangeScript {
            protocol,
            db,
            args,
            now_us,
            seed,
            is_monitored: false,
            is_speculative: false,
        }
    }

    /// Says whether the replies may be predictions. Then they come at once, and the script's steps are bounded for its whole run. It
    /// [is slow](ScriptProgress::IsSlow) instead of writing to the node's log.
    pub fn speculative(mut self, is_speculative: bool) -> Self {
        self.is_speculative = is_speculative;
        self
    }

    /// Says whether somebody sees all commands. Then those that the script calls come with its reply.
    pub fn monitored(mut self, is_monitored: bool) -> Self {
        self.is_monitored = is_monitored;
        self
    }

    /// Runs the script up to the first command that has no reply yet. `is_offloaded`: nobody waits for this thread.
    pub fn go_on(&self, replies: &RecordedReplies, is_offloaded: bool) -> ScriptProgress {
        let progress =
            quarantine::evaluating(&self.args[1], || self.advance(replies, is_offloaded));
        progress.unwrap_or_else(|| ScriptProgress::Exceeded(crate::quarantined()))
    }

    fn advance(&self, replies: &RecordedReplies, is_offloaded: bool) -> ScriptProgress {
        let (all, ticket) = (&replies.all, &replies.ticket);
        // A speculative run is short, and its script would begin again if it were killed.
        let is_slow = is_offloaded || all.len() > SLOW_COMMANDS && !self.is_speculative;
        let slow = is_slow.then(|| replies.slow.get_or_init(SlowScriptGuard::new).0);
        if slow.is_some_and(SlowScriptStart::is_killed) {
            return ScriptProgress::Killed(reply::error(KILLED));
        }
        if all.len() > COMMANDS_MAX {
            return ScriptProgress::Exceeded(reply::error(TOO_MANY));
        }
        if replies.bytes > REPLIES_BYTES_MAX {
            return ScriptProgress::Exceeded(reply::error(
                "ERR a script may read 256 MiB from keys of several ranges; use a {hash tag}",
            ));
        }
        // Many scripts may queue for the keys of their first command. They would take all places.
        if all.is_empty() && !self.is_speculative {
            return self.run(all, is_offloaded, slow, None);
        }
        let script = || {
            let (script, replies) = (self.clone(), all.clone());
            move |pause: &ScriptYielder| script.run(&replies, is_offloaded, slow, Some(pause))
        };
        match ticket
            .resume(all)
            .or_else(|| ticket.start(all.len(), script))
        {
            Some(progress) => progress,
            None if is_offloaded || all.len() < COMMANDS_FEW => {
                self.run(all, is_offloaded, slow, None)
            }
            None => ScriptProgress::IsSlow,
        }
    }

    /// Runs the script from the start. At a command beyond `replies` it makes a `pause`, or else it ends.
    pub(super) fn run(
        &self,
        replies: &[Bytes],
        is_offloaded: bool,
        slow: Option<SlowScriptStart>,
        pause: Option<&ScriptYielder>,
    ) -> ScriptProgress {
        let asked = match asked(&self.args) {
            Ok(asked) => asked,
            Err(refusal) => return ScriptProgress::Replies(refusal),
        };
        let steps = if is_offloaded {
            STEPS_AT_LEISURE
        } else {
            STEPS_BESIDE_OTHERS
        };
        let mut host = ReplayScriptHost {
            own: ScriptContext::new(&self.args, &asked, self.db, self.now_us, self.is_monitored),
            replies: replies.iter(),
            pause,
            steps: (!self.is_speculative).then_some(steps),
            next: None,
        };
        let start = ScriptInput {
            keys: asked.keys,
            args: asked.args,
            reply: ReplyWriter::new(self.protocol),
            steps,
            slow,
            seed: self.seed,
            is_speculative: self.is_speculative,
        };
        let code = asked.code();
        let run = || rangekv_model::eval::attempt(|| interpreter::run(code, start, &mut host));
        let ran = match pause {
            Some(_) => run(),
            None => on_own_stack(run),
        };
        match (ran, host.next) {
            (Some(ScriptOutcome::Replied(reply)), _) => {
                ScriptProgress::Replies(messages::wrap(&host.own.into_messages(), reply))
            }
            (Some(ScriptOutcome::Abandoned), Some(next)) => next,
            (Some(ScriptOutcome::Killed), _) => ScriptProgress::Killed(reply::error(KILLED)),
            (Some(ScriptOutcome::Abandoned), None) => unreachable!("it was abandoned at a command"),
            (None, _) if !is_offloaded => ScriptProgress::IsSlow,
            (None, _) => ScriptProgress::Exceeded(reply::error(
                "ERR the script computes for too long over keys of several ranges; use a {hash tag}",
            )),
        }
    }
}

struct ReplayScriptHost<'a> {
    own: ScriptContext,
    replies: std::slice::Iter<'a, Bytes>,
    pause: Option<&'a ScriptYielder>,
    /// What the script may take between two commands on keys; `None` = it gets no more than it began with.
    steps: Option<u64>,
    next: Option<ScriptProgress>,
}

impl ScriptHost for ReplayScriptHost<'_> {
    fn call(&mut self, args: Vec<Bytes>, protocol: RespVersion) -> Bytes {
        if let Ok(reply) = self.own.answer(&args, protocol) {
            return reply;
        }
        self.steps.into_iter().for_each(interpreter::allow);
        if let Some(reply) = self.replies.next() {
            return reply.clone();
        }
        let db = self.own.db;
        let next = ScriptProgress::Calls { protocol, db, args };
        let wait = |pause: &ScriptYielder| interpreter::wait(|| pause.suspend(next.clone()));
        if let Some(reply) = self.pause.and_then(wait) {
            return reply;
        }
        self.next = Some(next);
        interpreter::abandon()
    }

    fn context(&mut self) -> &mut ScriptContext {
        &mut self.own
    }
}
