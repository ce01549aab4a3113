//! Redis commands over several ranges, as the work of a [`TxnCoordinator`](rangekv_router::txn::TxnCoordinator): one command, or those of an `EXEC`.
//!
//! Each command is cut into sub-requests ([`execution`]). The sub-requests of successive commands travel together, in their order within
//! each range. A command that needs a reply holds up only those that depend on it ([`schedule`]). So an `EXEC` whose commands each
//! lie in one range is prepared at once, and most others take one more hop.
//!
//! Commands that only read hold nothing. Each range answers with a stamp, as for `WATCH`. Then all ranges say whether their
//! lock keys are unchanged since. If so, all values stood together at the moment between the two rounds. If others keep
//! writing, the third try locks what it reads. So does every try that visits all keys, since others could create more of them.
//!
//! [`member`] has what the commands need to be part of a batch, at their own gateway or at a sequencer.

pub mod execution;
pub mod member;
mod positions;
mod schedule;
mod streams;
mod wait;

pub use positions::{KeyVersionKind, KeyVersionsRead};
pub use wait::CrossRangeWait;

use crate::reply as parse;
use crate::session::RedisFrontend;
use crate::session::commands::scripting::ScriptNodeQuery;
use crate::session::pipeline::{CommandContext, PendingCommand};
use ExecutionStep::{GiveUp, Inquire, Killed, Last, More, Offload};
use bytes::Bytes;
use execution::{CommandExecution, ExecutionStep};
use rangekv_model::eval::SEED_STEP;
use rangekv_model_redis::command_codec::{
    DecodedCommand, RespVersion, encode_command, with_author,
};
use rangekv_model_redis::exec;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::script::messages::{self, ScriptMessage};
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_proto::{EvaluatorId, RangeId};
use rangekv_router::bugs::{self, Bug};
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::{
    ForwardedTxn, OPTIMISTIC_READS_MAX, SubRequest, TxnNextStep, TxnProperties, TxnWork, Vote,
};
use schedule::RoundSchedule;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One Redis command, or those of an `EXEC` or a pipeline, as the work of a transaction across ranges.
pub struct CrossRangeCommands {
    request: ClientSubmission,
    commands: Vec<TxnCommand>,
    /// It holds nothing while it reads.
    reads: bool,
    /// Its moves are [eager](CommandExecution::eager), until one of them gives up.
    is_eager: bool,
    current: AttemptProgress,
}

/// The way in which a client has sent its commands. It is the same in all tries.
struct ClientSubmission {
    /// Answers what scripts ask about this node. A sequencer has none.
    frontend: Option<Arc<RedisFrontend>>,
    protocol: RespVersion,
    /// Record keys with the stamps of their `WATCH`.
    watched: Vec<(Bytes, Bytes)>,
    sent_as: SubmissionMode,
    /// See [`TxnEvalInputs::author`].
    author: u64,
}

/// The progress of one try. The next one begins without it.
#[derive(Default)]
struct AttemptProgress {
    mode: AttemptMode,
    stage: CommandsStage,
    /// The first command that is not scheduled, and has not sent its last sub-requests.
    at: usize,
    schedule: RoundSchedule,
    /// Commands with their last sub-requests in the current round.
    asked: Vec<usize>,
    round: Vec<RangeCommands>,
    /// The lock keys that were read, with their stamps, by range.
    seen: BTreeMap<RangeId, Vec<(Bytes, Bytes)>>,
    /// Something was sent in an earlier round.
    has_begun: bool,
    /// What scripts have published.
    messages: Vec<ScriptMessage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum AttemptMode {
    /// It holds the keys that it uses.
    #[default]
    Locking,
    /// It holds nothing, and confirms at its end what it has read.
    Optimistic,
    /// It runs as a [member] of a batch.
    Member,
}

/// The time, seed and author that a transaction gets when it begins. It stays the same however often the transaction is tried.
#[derive(Clone, Copy, Debug)]
pub struct TxnEvalInputs {
    /// Microseconds since the Unix epoch.
    pub unix_us: u64,
    /// For random numbers.
    pub seed: u64,
    /// Who does not want to hear of the keys that it writes: a client's number, or 0 = nobody.
    pub author: u64,
    /// Somebody sees all commands, those of scripts included.
    pub is_monitored: bool,
    /// Somebody listens for `keymiss`, so [sub-requests](rangekv_model_redis::internal::sub_request) say which keys to report.
    pub reports_misses: bool,
}

/// The form in which the client has sent the commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SubmissionMode {
    /// There is one. Its reply is the transaction's.
    Alone,
    /// Between `MULTI` and `EXEC`.
    Exec,
    /// As a pipeline. They run together only for speed, so none of them may fail for another.
    Pipeline(ScriptPlacement),
}

/// The place where the scripts of a [pipeline](CrossRangeCommands::pipeline) run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScriptPlacement {
    /// There are none. The transaction [yields](TxnProperties::yields) to all obstacles.
    None,
    /// Whole, in the ranges of their declared keys. The transaction yields as well.
    InRanges,
    /// At the coordinator, on predicted replies. The commands must be the member of a batch.
    Predicted,
}

/// The event with which a try goes on.
#[derive(Default)]
enum CommandsStage {
    /// A member asks first whether its watched keys are unchanged.
    Watching,
    /// The replies to a round, or the beginning.
    #[default]
    Commands,
    /// It goes on where it stopped, on another thread.
    Offloaded,
    /// A script has asked other nodes.
    Inquiring(ScriptNodeQuery),
    Confirming,
    Committing,
}

/// One of the commands.
struct TxnCommand {
    db: Database,
    protocol: RespVersion,
    /// `None`: the session answers it.
    spec: Option<&'static CommandSpec>,
    args: Vec<Bytes>,
    origin: TxnEvalInputs,
    /// The reply of a script that was killed. Later tries go without the script.
    killed: Option<Bytes>,
    // Of the current try:
    execution: Option<CommandExecution>,
    /// The replies to its sub-requests in this round.
    sub_replies: Vec<Bytes>,
    reply: Option<Bytes>,
}

/// The commands for one range in one round.
#[derive(Default)]
struct RangeCommands {
    range: Option<RangeId>,
    lock_keys: BTreeMap<Bytes, bool>,
    watched: Vec<(Bytes, Bytes)>,
    commands: Vec<Bytes>,
    /// For each of `commands`: the command that it is a sub-request of, and its place among the sub-requests.
    of: Vec<(usize, usize)>,
}

impl ClientSubmission {
    /// At the client's own gateway, without watched keys.
    fn at(
        frontend: Arc<RedisFrontend>,
        protocol: RespVersion,
        sent_as: SubmissionMode,
        origin: TxnEvalInputs,
    ) -> Self {
        ClientSubmission {
            frontend: Some(frontend),
            protocol,
            watched: Vec::new(),
            sent_as,
            author: origin.author,
        }
    }
}

impl CrossRangeCommands {
    /// A command that a client has sent alone.
    pub fn one(
        frontend: Arc<RedisFrontend>,
        protocol: RespVersion,
        db: Database,
        spec: &'static CommandSpec,
        args: Vec<Bytes>,
        origin: TxnEvalInputs,
    ) -> Self {
        let one = TxnCommand::new(protocol, db, Some(spec), args, origin);
        let request = ClientSubmission::at(frontend, protocol, SubmissionMode::Alone, origin);
        CrossRangeCommands::new(request, vec![one])
    }

    /// The transaction in [`exec::arguments`]; `None` if they are malformed. The reply has a null in place of each command
    /// that the session answers.
    pub fn exec(
        frontend: Arc<RedisFrontend>,
        protocol: RespVersion,
        args: &[Bytes],
        origin: TxnEvalInputs,
    ) -> Option<Self> {
        let mut request = ClientSubmission::at(frontend, protocol, SubmissionMode::Exec, origin);
        request.watched = exec::watched(args)?;
        let one = |(count, it): (u64, DecodedCommand)| {
            let seed = origin.seed.wrapping_add(count);
            let is_ours = !exec::is_answered_by_router(&it.args);
            let spec = spec::lookup(&it.args[0]).filter(|_| is_ours);
            let origin = TxnEvalInputs { seed, ..origin };
            TxnCommand::new(it.protocol, it.db, spec, it.args.to_vec(), origin)
        };
        let commands = (1..).zip(exec::commands(args)?).map(one).collect();
        Some(CrossRangeCommands::new(request, commands))
    }

    /// Pipelined commands, which take effect in their order. The reply is an array of theirs.
    pub(crate) fn pipeline<'a>(
        frontend: Arc<RedisFrontend>,
        commands: impl Iterator<Item = &'a PendingCommand>,
        scripts: ScriptPlacement,
        origin: TxnEvalInputs,
    ) -> Self {
        let one = |(count, it): (u64, &PendingCommand)| {
            let CommandContext { protocol, db, .. } = it.context;
            let seed = origin.seed.wrapping_add(count.wrapping_mul(SEED_STEP));
            let origin = TxnEvalInputs { seed, ..origin };
            TxnCommand::new(protocol, db, Some(it.spec), it.args.clone(), origin)
        };
        let sent_as = SubmissionMode::Pipeline(scripts);
        let request = ClientSubmission::at(frontend, RespVersion::Resp2, sent_as, origin);
        CrossRangeCommands::new(request, (0..).zip(commands).map(one).collect())
    }

    fn new(request: ClientSubmission, commands: Vec<TxnCommand>) -> Self {
        CrossRangeCommands {
            reads: match request.sent_as {
                // A whole script may read keys that it has not declared, and that get no stamps.
                SubmissionMode::Pipeline(ScriptPlacement::InRanges) => false,
                // Consumers find their queues empty most of the time.
                SubmissionMode::Alone if commands[0].pops() => true,
                _ => commands.iter().all(TxnCommand::reads),
            },
            is_eager: commands.len() > 1,
            request,
            commands,
            current: AttemptProgress::default(),
        }
    }

    /// Begins a try.
    fn reset(&mut self, mode: AttemptMode) {
        let is_member = mode == AttemptMode::Member;
        for one in &mut self.commands {
            let execution = |spec| {
                let args = one.args.clone();
                let is_alone = self.request.sent_as == SubmissionMode::Alone && !is_member;
                let execution =
                    CommandExecution::new(one.protocol, one.db, spec, args, is_alone, one.origin);
                match self.request.sent_as {
                    SubmissionMode::Pipeline(ScriptPlacement::InRanges)
                        if spec.plan == CrossRangePlan::Script =>
                    {
                        execution.in_one_range()
                    }
                    _ if is_member => execution.speculative(),
                    _ if self.is_eager => execution.eager(),
                    _ => execution,
                }
            };
            let execution = one.spec.map(execution);
            let before = std::mem::replace(&mut one.execution, execution);
            let before = before.filter(|_| bugs::active(Bug::ScriptGoesOn) && !is_member);
            if let Some((execution, before)) = one.execution.as_mut().zip(before) {
                execution.go_on_as(before);
            }
            one.sub_replies.clear();
            one.reply = None;
        }
        self.current = AttemptProgress {
            mode,
            ..AttemptProgress::default()
        };
        if is_member && !self.request.watched.is_empty() {
            self.current.stage = CommandsStage::Watching;
        }
    }

    /// Adds sub-requests of a command to the round.
    fn add(&mut self, command: usize, sub_requests: Vec<SubRequest>, routes: &Routes) {
        self.commands[command].sub_replies = vec![Bytes::new(); sub_requests.len()];
        // Two consumers that shared their keys could both not go on to take an element.
        let may_take = self.commands[command].pops();
        for (place, sub_request) in sub_requests.into_iter().enumerate() {
            let group = self.group(&sub_request.lock_keys[0].0, routes);
            for (lock_key, write) in sub_request.lock_keys {
                *group.lock_keys.entry(lock_key).or_default() |= write || may_take;
            }
            group.commands.push(sub_request.command);
            group.of.push((command, place));
        }
    }

    fn group(&mut self, lock_key: &Bytes, routes: &Routes) -> &mut RangeCommands {
        let range = routes.lookup(lock_key).map(|route| route.range.id);
        let round = &mut self.current.round;
        let at = match self.request.sent_as {
            // The messages of scripts come with the group's reply. So they keep their order if each sub-request is a group.
            SubmissionMode::Pipeline(ScriptPlacement::InRanges) => None,
            // Each sub-request gets its own prediction.
            _ if self.current.mode == AttemptMode::Member => None,
            _ => round.iter().position(|group| group.range == range),
        };
        let at = at.unwrap_or_else(|| {
            round.push(RangeCommands {
                range,
                ..RangeCommands::default()
            });
            round.len() - 1
        });
        &mut round[at]
    }

    /// Makes the replies to the commands whose last sub-requests are answered.
    fn finish(&mut self, routes: &Routes) {
        for command in std::mem::take(&mut self.current.asked) {
            let one = &mut self.commands[command];
            let sub_replies = std::mem::take(&mut one.sub_replies);
            if let Some(execution) = &mut one.execution {
                match execution.next(sub_replies, routes) {
                    ExecutionStep::Reply(reply) => one.reply = Some(reply),
                    round => unreachable!("after its last sub-requests: {round:?}"),
                }
            }
        }
    }

    /// Lets commands go on as far as they can without replies. Returns whether all have made their last sub-requests.
    fn fill_round(&mut self, routes: &Routes) -> Result<bool, TxnNextStep> {
        loop {
            for (at, first) in self.current.schedule.pop_front().unwrap_or_default() {
                self.advance(at, first, routes)?;
            }
            let AttemptProgress { at, schedule, .. } = &mut self.current;
            if !schedule.is_empty() || *at == self.commands.len() {
                return Ok(schedule.is_empty());
            }
            if !self.commands[*at].is_barrier() {
                *schedule = schedule::up_to_barrier(&mut self.commands, at, routes);
            } else if self.advance(self.current.at, None, routes)? {
                self.current.at += 1;
            } else {
                return Ok(false);
            }
        }
    }

    /// Adds a command's next sub-requests to the round. Returns whether it has no more. `Err` takes the place of the round.
    fn advance(
        &mut self,
        at: usize,
        first: Option<ExecutionStep>,
        routes: &Routes,
    ) -> Result<bool, TxnNextStep> {
        let (one, mode) = (&mut self.commands[at], self.current.mode);
        let sub_replies = std::mem::take(&mut one.sub_replies);
        let round = match (&one.killed, &mut one.execution) {
            (Some(reply), _) => ExecutionStep::Reply(reply.clone()),
            (None, Some(execution)) => first.unwrap_or_else(|| execution.next(sub_replies, routes)),
            (None, None) => {
                self.current.messages.push(ScriptMessage::Turn);
                ExecutionStep::Reply(reply::nil(self.request.protocol))
            }
        };
        Err(match round {
            ExecutionStep::Reply(reply) => {
                let (mut messages, reply) = RangeAnswer::decode(reply).into_reply();
                self.current.messages.append(&mut messages);
                one.reply = Some(reply);
                return Ok(true);
            }
            Killed(reply) if self.request.sent_as == SubmissionMode::Exec => {
                one.killed = Some(reply);
                TxnNextStep::Again
            }
            GiveUp(_) if self.is_eager && !one.is_barrier() => {
                self.is_eager = false;
                TxnNextStep::Again
            }
            Killed(reply) | GiveUp(reply) => TxnNextStep::GiveUp(reply),
            Offload => {
                self.current.stage = CommandsStage::Offloaded;
                TxnNextStep::Offload
            }
            Inquire(protocol, db, args) => {
                let frontend = self.request.frontend.as_ref();
                let frontend = frontend.filter(|_| mode != AttemptMode::Member);
                let frontend = frontend.ok_or(TxnNextStep::Yield)?;
                let inquiry = ScriptNodeQuery::new(frontend, db, &args, protocol);
                let question = inquiry.question();
                self.current.stage = CommandsStage::Inquiring(inquiry);
                TxnNextStep::Inquire(question)
            }
            Last(sub_requests)
                if mode == AttemptMode::Optimistic
                    && sub_requests.iter().any(SubRequest::writes) =>
            {
                self.reads = false;
                TxnNextStep::Again
            }
            Last(sub_requests) => {
                self.current.asked.push(at);
                self.add(at, sub_requests, routes);
                return Ok(true);
            }
            // What a scan finds can't be predicted.
            More(_) if mode == AttemptMode::Member && one.scans_keyspace() => TxnNextStep::Yield,
            More(_) if mode == AttemptMode::Optimistic && one.scans_keyspace() => {
                self.reads = false;
                TxnNextStep::Again
            }
            More(sub_requests) => {
                self.add(at, sub_requests, routes);
                return Ok(false);
            }
        })
    }

    /// Sends the round. With `all`, nothing follows it.
    fn send(&mut self, all: bool, routes: &Routes) -> TxnNextStep {
        let mode = self.current.mode;
        let checks_watches = match mode {
            AttemptMode::Locking => all,
            AttemptMode::Optimistic => !self.current.has_begun,
            AttemptMode::Member => false,
        };
        if checks_watches {
            for (key, stamp) in self.request.watched.clone() {
                let group = self.group(&key, routes);
                group.lock_keys.entry(key.clone()).or_default();
                group.watched.push((key, stamp));
            }
        }
        if self.current.round.is_empty() && !self.current.has_begun {
            return TxnNextStep::Reply(self.reply());
        }
        if mode == AttemptMode::Optimistic && self.current.round.is_empty() {
            return self.confirm();
        }
        self.current.has_begun = true;
        let sub_requests = self.current.round.iter_mut().map(|group| {
            let mut commands = std::mem::take(&mut group.commands);
            let mut watched = std::mem::take(&mut group.watched);
            let command = match mode {
                AttemptMode::Locking => encode(exec::arguments(&watched, commands)),
                AttemptMode::Optimistic => {
                    let lock_keys = group.lock_keys.keys();
                    watched.extend(lock_keys.map(|lock_key| (lock_key.clone(), Bytes::new())));
                    encode(exec::optimistic_read_arguments(&watched, commands))
                }
                AttemptMode::Member => commands.swap_remove(0),
            };
            let lock_keys = group.lock_keys.iter();
            SubRequest {
                lock_keys: lock_keys.map(|(it, write)| (it.clone(), *write)).collect(),
                command: match self.request.author {
                    author if author != 0 && mode != AttemptMode::Optimistic => {
                        with_author(author, &command)
                    }
                    _ => command,
                },
            }
        });
        let sub_requests = sub_requests.collect();
        if mode == AttemptMode::Optimistic {
            return TxnNextStep::OptimisticRead(sub_requests);
        }
        if all {
            self.current.stage = CommandsStage::Committing;
            return TxnNextStep::Commit(sub_requests);
        }
        TxnNextStep::Step(sub_requests)
    }

    /// Asks whether everything is still as it was read.
    fn confirm(&mut self) -> TxnNextStep {
        let seen = &self.current.seen;
        if seen.len() == 1 && seen.values().all(|it| same_stamp(it)) {
            return TxnNextStep::Reply(self.reply());
        }
        self.current.stage = CommandsStage::Confirming;
        TxnNextStep::OptimisticRead(seen.values().map(|it| are_unchanged(it)).collect())
    }

    /// Hands the replies of the ranges to the commands. `Err` ends the try.
    fn take_in(&mut self, replies: Vec<Bytes>) -> Result<(), TxnNextStep> {
        let round = std::mem::take(&mut self.current.round);
        for (group, whole) in round.into_iter().zip(replies) {
            let (mut messages, mut replies) = match RangeAnswer::decode(whole) {
                RangeAnswer::NeedsOtherRanges if self.yields() => return Err(TxnNextStep::Yield),
                RangeAnswer::NeedsOtherRanges => return Err(TxnNextStep::Again),
                answer => answer.into_reply(),
            };
            self.current.messages.append(&mut messages);
            if self.current.mode == AttemptMode::Optimistic {
                let both = parse::array(&replies);
                let Some([stamp, inner]) = both.as_deref() else {
                    return Err(self.refusal(replies));
                };
                let stamp = parse::bulk(stamp).flatten().unwrap_or_default();
                let range = group.range.unwrap_or_default();
                let seen = self.current.seen.entry(range).or_default();
                seen.extend(group.lock_keys.into_keys().map(|it| (it, stamp.clone())));
                replies = inner.clone();
            }
            let each = if self.current.mode == AttemptMode::Member {
                Some(vec![replies.clone()])
            } else {
                parse::array(&replies).filter(|each| each.len() == group.of.len())
            };
            let Some(each) = each else {
                return Err(self.refusal(replies));
            };
            for ((command, place), reply) in group.of.into_iter().zip(each) {
                self.commands[command].sub_replies[place] = reply;
            }
        }
        Ok(())
    }

    /// See [`TxnProperties::yields`].
    fn yields(&self) -> bool {
        let sent_as = self.request.sent_as;
        matches!(sent_as, SubmissionMode::Pipeline(it) if it != ScriptPlacement::Predicted)
    }

    /// Whether no command writes.
    fn is_read_only(&self) -> bool {
        self.commands.iter().all(TxnCommand::reads)
    }

    /// What the client gets if a range has refused its sub-requests with this reply.
    fn refusal(&self, reply: Bytes) -> TxnNextStep {
        TxnNextStep::Reply(match parse::bulk(&reply) {
            // A watched key has changed.
            Some(None) => reply::nil_array(self.request.protocol),
            _ => reply,
        })
    }

    fn reply(&self) -> Bytes {
        // Nothing waits for the last turns.
        let all = &self.current.messages;
        let last = all.iter().rposition(|it| *it != ScriptMessage::Turn);
        let messages = &all[..last.map_or(0, |last| last + 1)];
        messages::wrap(messages, self.own_reply())
    }

    fn own_reply(&self) -> Bytes {
        let of = |one: &TxnCommand| one.reply.clone().unwrap_or_default();
        if self.request.sent_as == SubmissionMode::Alone {
            return self.commands.first().map_or_default(of);
        }
        let replies: Vec<Bytes> = self.commands.iter().map(of).collect();
        let bytes = replies.iter().map(Bytes::len).sum::<usize>();
        let mut whole = ReplyWriter::with_capacity(self.request.protocol, bytes + 16);
        whole.array(replies.len());
        for reply in &replies {
            whole.raw(reply);
        }
        whole.finish()
    }
}

fn encode(args: Vec<Bytes>) -> Bytes {
    encode_command(RespVersion::Resp2, Database::ZERO, &args)
}

/// Asks a range whether these keys are unchanged since their stamps.
fn are_unchanged(stamped: &[(Bytes, Bytes)]) -> SubRequest {
    let keys = stamped.iter().map(|(key, _)| key.clone());
    SubRequest::new(keys, false, encode(exec::arguments(stamped, Vec::new())))
}

fn same_stamp(lock_keys: &[(Bytes, Bytes)]) -> bool {
    lock_keys.windows(2).all(|two| two[0].1 == two[1].1)
}

impl TxnCommand {
    /// Whether it takes elements from the first of several keys that has any.
    fn pops(&self) -> bool {
        use CrossRangePlan::{FirstList, FirstSortedSet};
        matches!(self.plan(), Some(FirstList | FirstSortedSet))
    }

    fn plan(&self) -> Option<CrossRangePlan> {
        self.spec.map(|spec| spec.plan)
    }

    fn is_barrier(&self) -> bool {
        matches!(&self.execution, Some(it) if it.is_barrier())
    }

    fn scans_keyspace(&self) -> bool {
        matches!(&self.execution, Some(it) if it.scans_keyspace())
    }

    /// Whether it writes nothing in a range.
    fn reads(&self) -> bool {
        self.spec.is_none_or(CommandSpec::is_readonly)
    }

    fn new(
        protocol: RespVersion,
        db: Database,
        spec: Option<&'static CommandSpec>,
        args: Vec<Bytes>,
        origin: TxnEvalInputs,
    ) -> Self {
        TxnCommand {
            db,
            protocol,
            spec,
            args,
            origin,
            killed: None,
            execution: None,
            sub_replies: Vec::new(),
            reply: None,
        }
    }
}

impl TxnWork for CrossRangeCommands {
    fn profile(&self) -> TxnProperties {
        let name = |one: &TxnCommand| member::name(one.spec?, &one.args);
        TxnProperties {
            name: self.commands.iter().find_map(name),
            is_read_only: self.is_read_only(),
            yields: self.yields(),
            ..TxnProperties::of(EvaluatorId::REDIS)
        }
    }

    fn begin(&mut self, repeats: u32) {
        let is_optimistic = self.reads && repeats < OPTIMISTIC_READS_MAX;
        self.reset(if is_optimistic {
            AttemptMode::Optimistic
        } else {
            AttemptMode::Locking
        });
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        match std::mem::take(&mut self.current.stage) {
            CommandsStage::Watching => {
                self.current.has_begun = true;
                return TxnNextStep::Step(self.watches(routes));
            }
            CommandsStage::Confirming => {
                let is_same = |reply: &Bytes| parse::array(reply).is_some_and(|it| it.is_empty());
                if !replies.iter().all(is_same) {
                    return TxnNextStep::Again;
                }
                return TxnNextStep::Reply(self.reply());
            }
            CommandsStage::Inquiring(inquiry) => {
                self.commands[self.current.at].sub_replies = vec![inquiry.reply(&replies)]
            }
            CommandsStage::Offloaded => {}
            stage @ (CommandsStage::Commands | CommandsStage::Committing) => {
                if let Err(next) = self.take_in(replies) {
                    return next;
                }
                self.finish(routes);
                if matches!(stage, CommandsStage::Committing) {
                    return TxnNextStep::Reply(self.reply());
                }
            }
        }
        match self.fill_round(routes) {
            Ok(all) => self.send(all, routes),
            Err(next) => next,
        }
    }

    fn for_sequencer(&self) -> Option<ForwardedTxn> {
        self.forwarded()
    }

    fn refused(&mut self, votes: Vec<Vote>) -> TxnNextStep {
        if matches!(self.request.sent_as, SubmissionMode::Pipeline(_)) {
            return TxnNextStep::Yield;
        }
        let reply = votes.into_iter().find_map(|vote| match vote {
            Vote::No(reply) => Some(reply),
            Vote::Yes(_) | Vote::Missing => None,
        });
        let reply = reply.unwrap_or_else(|| reply::error("ERR a range has refused its part"));
        match RangeAnswer::decode(reply) {
            RangeAnswer::NeedsOtherRanges => TxnNextStep::Again,
            answer => self.refusal(answer.into_reply().1),
        }
    }

    fn only_reads(&self, _: &[u8]) -> bool {
        self.is_read_only()
    }

    fn without_replies(&self) -> Option<Bytes> {
        let is_alone = self.request.sent_as == SubmissionMode::Alone;
        let one = self.commands.first().filter(|_| is_alone)?;
        let certain = || one.execution.as_ref().and_then(CommandExecution::certain);
        one.reply.clone().or_else(certain)
    }
}
