//! The unanswered commands of a connection, in the order in which they were sent. Decides which command may start.
//!
//! ```text
//! Waiting ──start──► a job ──► Done, or Answered ──► Done, or Streaming ──► Done
//!    ▲                 │
//!    └─────────────────┘  its keys lie in other ranges now, or a blocked command has woken up
//! ```
//!
//! Two declarations order the commands. Before it starts, a job says what it [waits for](StartCondition). While it runs, it
//! says what it [holds back](PipelineBarrier). [`super::jobs`] has both for each kind of job.
//!
//! Invariants:
//! - **replies-in-order**: only the first command leaves the pipeline, and only when it is [done](CommandStage::Done).
//! - **starts-in-order**: of the waiting commands, only the earliest may start. A command that waits again takes its old
//!   place among them.
//! - **holds-end-with-their-job**: a command holds back what its current job declares, and nothing else. Only
//!   [`Pipeline::push`] and [`Pipeline::set_stage`] change a stage, so no hold is forgotten or ends early.
//! - **one-barrier**: at most one job holds back all commands.
//! - **held-commands-keep-their-time**: a command does not time out while a job or a pause holds it back. Its deadline
//!   starts anew when that job is answered or the pause ends.

use super::commands::functions::PendingLibraryRead;
use super::jobs::CommandJob;
use super::jobs::blocking::BlockingState;
use super::jobs::cross_range::runs_scripts;
use super::jobs::download::StreamedReply;
use super::jobs::one_range::SingleRangeJob;
use super::jobs::wait_queue::WaitTicket;
use super::replies::router_error;
use super::reply_estimate::ExpectedReplySizes;
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_proto::Route;
use rangekv_router::retry::RouterError;
use std::collections::VecDeque;

/// Bytes that an entry counts for, besides its arguments and its reply.
const ENTRY_BYTES: usize = 64;
/// A connection keeps so many spare vectors, each for so many arguments, at most.
const SPARES_MAX: usize = 16;
const SPARE_ARGS_MAX: usize = 8;

/// The unanswered commands of a connection, numbered from 0 in the order in which they were sent.
#[derive(Default)]
pub(crate) struct Pipeline {
    entries: VecDeque<PipelineEntry>,
    /// Number of the first entry.
    first: u64,
    /// Numbers of the waiting commands, ascending.
    waiting: VecDeque<u64>,
    /// The commands whose jobs hold something back, ascending. Most often none or one.
    holders: Vec<(u64, PipelineBarrier)>,
    /// Timers of the jobs that hold nothing back, with their commands' numbers. They all run for the same time, so the
    /// earliest is the first.
    alarms: VecDeque<(u64, u64)>,
    /// End of the pause that holds the waiting commands.
    paused_until_ms: Option<u64>,
    /// How long a command may go without an answer.
    timeout_ms: u64,
    /// No waiting command times out before this: an earlier one has been answered by its range.
    earliest_deadline_ms: u64,
    /// Commands with a lower number go one by one.
    grouped_from: u64,
    held_bytes: usize,
    /// Bytes of the replies that stores will send, as far as they can be foreseen.
    awaited_bytes: usize,
    expected: ExpectedReplySizes,
    /// Empty vectors of answered commands, for the arguments of later ones.
    spare_args: Vec<Vec<Bytes>>,
}

/// The calls that must be answered before a job starts.
#[derive(Clone, Copy)]
pub(crate) enum StartCondition<'a> {
    /// The calls that it might overtake on its way to this range. Calls in the same request stream keep their order. `None` stands
    /// for a range that is not known yet.
    RequestStream(Option<&'a Route>),
    /// The calls to all ranges but this one.
    OtherRanges(Option<&'a Route>),
    /// The calls to the ranges of these record keys.
    RangesOf(&'a [Bytes]),
    /// The calls to all ranges.
    AllCalls,
    /// All earlier commands. Their replies are in the connection's buffer then.
    AllReplies,
}

/// The commands that may not start while a job runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PipelineBarrier {
    Nothing,
    /// Commands that may write the key of this `GET`.
    WritesToItsKey,
    /// All commands behind it. An earlier command that has to start again may do so.
    LaterCommands,
    /// All other commands: the job is a barrier.
    AllCommands,
}

/// A command whose reply is not yet in the connection's buffer.
pub(crate) struct PipelineEntry {
    pub context: CommandContext,
    pub began_us: u64,
    /// `None` if the command was answered when it was taken in, and while it starts.
    pub command: Option<PendingCommand>,
    stage: CommandStage,
    uses: KeysUsed,
    bytes: usize,
    /// What the reply is [expected](super::reply_estimate) to take; 0 once it is there.
    awaited_bytes: usize,
}

/// A command that is to be carried out.
pub(crate) struct PendingCommand {
    pub number: u64,
    pub spec: &'static CommandSpec,
    pub args: Vec<Bytes>,
    pub context: CommandContext,
    pub deadline_ms: u64,
    /// Few commands have one. It ends with the reply.
    pub state: Option<Box<CommandState>>,
}

/// The state that a command keeps from one job to the next.
#[derive(Default)]
pub(crate) struct CommandState {
    /// Its range has said that it uses keys of other ranges.
    pub needs_other_ranges: bool,
    /// It has had no effect as an [independent](super::jobs::independent) command.
    pub needs_own_transaction: bool,
    /// It is a blocking command that has found nothing.
    pub blocking: Option<BlockingState>,
    /// It is a blocking pop from several keys, and others may want the same.
    pub ticket: Option<WaitTicket>,
    /// The functions are read for it.
    pub learning: Option<PendingLibraryRead>,
}

/// The connection's settings when a command was read.
#[derive(Clone, Copy)]
pub(crate) struct CommandContext {
    pub db: Database,
    pub protocol: RespVersion,
    pub muted: bool,
    /// The keys that the command reads are [remembered](super::commands::tracking).
    pub remembered: bool,
    /// It is a command on data of a client that tracks keys. [Changes](super::invalidations) wait for its reply.
    pub is_tracked: bool,
    /// Index of the command's [counters](super::counters::position).
    pub command: usize,
}

/// The progress of a command.
pub(crate) enum CommandStage {
    /// It has not started, or has to start again.
    Waiting,
    /// The most frequent job, which therefore needs no allocation.
    OneRange(SingleRangeJob),
    /// Any other job.
    Running(Box<dyn CommandJob>),
    /// A `WATCH`, an `EXEC` or a subscriber's `PUBLISH` was answered with this. The reply is made when the command is the first.
    Answered(Bytes),
    /// The reply is a large string, whose rest waits for the client.
    Streaming(Box<StreamedReply>),
    /// The reply waits for the replies before it.
    Done(Bytes),
}

/// The keys that a command may have used so far.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeysUsed {
    NoKey,
    /// Those that it names, or any if it runs a script.
    ItsKeys,
    AnyKey,
}

/// The strongest access that commands may have made to a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyAccessLevel {
    Nothing,
    Read,
    Write,
}

impl PendingCommand {
    /// The command's state, which is created if there is none.
    pub fn state(&mut self) -> &mut CommandState {
        self.state.get_or_insert_default()
    }
}

impl CommandStage {
    /// A command that runs as this job.
    pub fn running(job: impl CommandJob + 'static) -> CommandStage {
        CommandStage::Running(Box::new(job))
    }

    #[inline]
    fn holds(&self) -> PipelineBarrier {
        match self {
            CommandStage::OneRange(job) => job.holds(),
            CommandStage::Running(job) => job.holds(),
            Self::Waiting | Self::Answered(_) | Self::Streaming(_) | Self::Done(_) => {
                PipelineBarrier::Nothing
            }
        }
    }

    /// `None` if the command uses what it used before this stage.
    #[inline]
    fn uses(&self) -> Option<KeysUsed> {
        match self {
            CommandStage::Waiting => Some(KeysUsed::NoKey),
            CommandStage::OneRange(job) => Some(job.uses()),
            CommandStage::Running(job) => Some(job.uses()),
            CommandStage::Answered(_) => Some(KeysUsed::ItsKeys),
            CommandStage::Streaming(_) | CommandStage::Done(_) => None,
        }
    }
}

impl PipelineEntry {
    pub fn stage(&self) -> &CommandStage {
        &self.stage
    }

    /// The command and its job, if it has one.
    #[inline]
    pub fn job(&mut self) -> Option<(&mut PendingCommand, &mut dyn CommandJob)> {
        let job: &mut dyn CommandJob = match &mut self.stage {
            CommandStage::OneRange(job) => job,
            CommandStage::Running(job) => &mut **job,
            _ => return None,
        };
        Some((self.command.as_mut()?, job))
    }

    /// The rest of the reply, if that is a large string.
    pub fn streamed(&mut self) -> Option<&mut StreamedReply> {
        match &mut self.stage {
            CommandStage::Streaming(streamed) => Some(streamed),
            _ => None,
        }
    }

    /// What the command may have done to a record key.
    fn access(&self, key: &Bytes) -> KeyAccessLevel {
        let Some(PendingCommand { spec, args, .. }) = &self.command else {
            return KeyAccessLevel::Nothing;
        };
        let names = || spec::record_keys(spec, self.context.db, args).contains(key);
        match self.uses {
            KeysUsed::NoKey => KeyAccessLevel::Nothing,
            KeysUsed::ItsKeys if !runs_scripts(spec, args) && !names() => KeyAccessLevel::Nothing,
            _ if spec.is_readonly() => KeyAccessLevel::Read,
            _ => KeyAccessLevel::Write,
        }
    }
}

/// Which command may start.
impl Pipeline {
    /// The only waiting command that may start next (starts-in-order).
    #[inline]
    pub fn next_waiting(&self) -> Option<u64> {
        self.waiting.front().copied()
    }

    /// Whether a job keeps this command from starting, whatever the command is.
    #[inline]
    pub fn holds_back(&self, number: u64) -> bool {
        self.holders.iter().any(|(holder, holds)| match holds {
            PipelineBarrier::AllCommands => true,
            PipelineBarrier::LaterCommands => *holder < number,
            PipelineBarrier::Nothing | PipelineBarrier::WritesToItsKey => false,
        })
    }

    /// Whether it is this command's turn: no earlier command waits, and no job holds it back.
    #[inline]
    pub fn is_next(&self, number: u64) -> bool {
        self.next_waiting().is_none_or(|next| next >= number) && !self.holds_back(number)
    }

    /// Whether a command that writes leaves the key alone that a `GET` [holds](PipelineBarrier::WritesToItsKey). `record_keys` is
    /// empty if the command has one key at most.
    #[inline]
    pub fn may_write(&self, command: &PendingCommand, record_keys: &[Bytes]) -> bool {
        let Some(get) = self.reader().and_then(|number| self.command(number)) else {
            return true;
        };
        match record_keys {
            _ if runs_scripts(command.spec, &command.args) => false,
            // In any database.
            [] => !command.args[1..].contains(&get.args[1]),
            keys => !keys.contains(&keys::record_key(get.context.db, &get.args[1])),
        }
    }

    /// The `GET` that holds back writes to its key. There is one at most.
    #[inline]
    pub fn reader(&self) -> Option<u64> {
        let mut holders = self.holders.iter();
        let reader = holders.find(|(_, holds)| *holds == PipelineBarrier::WritesToItsKey);
        reader.map(|(number, _)| *number)
    }

    /// Whether a command may join a batch, or have others sent behind it before its keys are known.
    #[inline]
    pub fn may_be_grouped(&self, number: u64) -> bool {
        number >= self.grouped_from
    }

    /// Lets up to `count` commands from `first` on go one by one, as far as they have arrived.
    pub fn ungroup(&mut self, first: u64, count: usize) {
        let end = first.saturating_add(count as u64).min(self.next_number());
        self.grouped_from = self.grouped_from.max(end);
    }

    /// The waiting command with this number, and those that follow it without a gap.
    pub fn waiting_from(&self, number: u64) -> impl Iterator<Item = &PendingCommand> {
        let entries = self.entries.iter().skip((number - self.first) as usize);
        let waiting = entries.take_while(|it| matches!(it.stage, CommandStage::Waiting));
        waiting.map_while(|it| it.command.as_ref())
    }

    /// Takes in that `CLIENT PAUSE` holds the next command until this time.
    pub fn pause(&mut self, until_ms: u64) {
        self.paused_until_ms = Some(until_ms);
    }

    pub fn is_paused(&self) -> bool {
        self.paused_until_ms.is_some()
    }

    /// Forgets the pause, which may be over or may have changed. The next command finds out when it tries to start.
    pub fn forget_pause(&mut self, now_ms: u64) {
        if self.paused_until_ms.take().is_some() {
            self.renew_deadlines(now_ms);
        }
    }
}

/// Changes of the entries.
impl Pipeline {
    /// An empty pipeline whose commands may wait for `timeout_ms`.
    pub fn new(timeout_ms: u64) -> Self {
        Pipeline {
            timeout_ms,
            ..Pipeline::default()
        }
    }

    /// Counts a command that was answered while the pipeline was empty. Returns its number.
    #[inline]
    pub fn pass(&mut self) -> u64 {
        debug_assert!(self.is_empty(), "a reply overtakes command {}", self.first);
        self.first += 1;
        self.first - 1
    }

    /// Adds the command that is being taken in.
    #[inline]
    pub fn push(&mut self, command: PendingCommand, stage: CommandStage, began_us: u64) {
        let context = command.context;
        let bytes_of = |arg: &Bytes| arg.len() + size_of::<Bytes>();
        let bytes = ENTRY_BYTES + command.args.iter().map(bytes_of).sum::<usize>();
        let uses = stage.uses().unwrap_or(KeysUsed::NoKey);
        let awaited_bytes = match stage {
            CommandStage::Answered(_) => 0,
            CommandStage::Running(_) if uses == KeysUsed::NoKey => 0,
            _ => self.expected.bytes(context.command),
        };
        self.held_bytes += bytes;
        self.awaited_bytes += awaited_bytes;
        self.index(command.number, &stage);
        self.entries.push_back(PipelineEntry {
            context,
            began_us,
            command: Some(command),
            stage,
            uses,
            bytes,
            awaited_bytes,
        });
    }

    /// Adds the command that is being taken in, and that has its reply already.
    pub fn push_done(&mut self, context: CommandContext, reply: Bytes, began_us: u64) {
        let bytes = ENTRY_BYTES + reply.len();
        self.held_bytes += bytes;
        self.entries.push_back(PipelineEntry {
            context,
            began_us,
            command: None,
            stage: CommandStage::Done(reply),
            uses: KeysUsed::NoKey,
            bytes,
            awaited_bytes: 0,
        });
    }

    /// Moves an unanswered command to another stage. The holds of its job end, and those of the new job begin.
    #[inline]
    pub fn set_stage(&mut self, number: u64, stage: CommandStage, now_ms: u64) {
        let at = (number - self.first) as usize;
        let entry = &mut self.entries[at];
        let was_waiting = matches!(entry.stage, CommandStage::Waiting);
        let held = entry.stage.holds();
        entry.uses = stage.uses().unwrap_or(entry.uses);
        if let (CommandStage::Done(_), Some(command)) = (&stage, &mut entry.command) {
            command.state = None;
        }
        if was_waiting {
            let place = self.waiting.partition_point(|other| *other < number);
            self.waiting.remove(place);
        }
        if held != PipelineBarrier::Nothing {
            self.holders.retain(|(holder, _)| *holder != number);
            if held != PipelineBarrier::WritesToItsKey && !matches!(stage, CommandStage::Waiting) {
                self.renew_deadlines(now_ms);
            }
        }
        self.index(number, &stage);
        self.entries[at].stage = stage;
        while self.alarms.front().is_some_and(|(_, n)| !self.runs(*n)) {
            self.alarms.pop_front();
        }
    }

    /// Answers a command. The estimate of reply sizes leaves this reply out.
    pub fn set_done(&mut self, number: u64, reply: Bytes, now_ms: u64) {
        self.set_stage(number, CommandStage::Done(reply), now_ms);
    }

    /// Lets a command that has had no effect wait for its turn again.
    pub fn wait_again(&mut self, number: u64, now_ms: u64) {
        self.set_stage(number, CommandStage::Waiting, now_ms);
    }

    /// Enters a command in the lists that its new stage belongs to.
    #[inline]
    fn index(&mut self, number: u64, stage: &CommandStage) {
        match (stage, stage.holds()) {
            (CommandStage::Waiting, _) => {
                let place = self.waiting.partition_point(|other| *other < number);
                self.waiting.insert(place, number);
            }
            (CommandStage::Running(job), PipelineBarrier::Nothing) => {
                let timer = job.next_timer(number == self.first);
                self.alarms.extend(timer.map(|at_ms| (at_ms, number)));
            }
            (_, PipelineBarrier::Nothing) => {}
            (_, holds) => {
                let place = self.holders.partition_point(|(other, _)| *other < number);
                self.holders.insert(place, (number, holds));
            }
        }
    }

    /// As [`set_stage`](Self::set_stage) to `Done`, for a reply whose bytes were awaited. They are held from now on.
    #[inline]
    pub fn set_reply(&mut self, number: u64, reply: Bytes, now_ms: u64) {
        let entry = &mut self.entries[(number - self.first) as usize];
        self.expected.note(entry.context.command, &reply);
        self.awaited_bytes -= std::mem::take(&mut entry.awaited_bytes);
        self.held_bytes += reply.len();
        entry.bytes += reply.len();
        self.set_stage(number, CommandStage::Done(reply), now_ms);
    }

    /// Removes the first command if it is done. Returns its number, its context, when it began, and its reply.
    #[inline]
    pub fn pop_done(&mut self) -> Option<(u64, CommandContext, u64, Bytes)> {
        let entry = self.entries.front_mut()?;
        let CommandStage::Done(reply) = &mut entry.stage else {
            return None;
        };
        let reply = std::mem::take(reply);
        let done = (self.first, entry.context, entry.began_us, reply);
        self.held_bytes -= entry.bytes;
        self.awaited_bytes -= entry.awaited_bytes;
        if let Some(PendingCommand { args, .. }) = &mut entry.command
            && args.capacity() <= SPARE_ARGS_MAX
            && self.spare_args.len() < SPARES_MAX
        {
            args.clear();
            self.spare_args.push(std::mem::take(args));
        }
        self.entries.pop_front();
        self.first += 1;
        Some(done)
    }

    /// An empty vector for the arguments of the next command.
    pub fn spare_args(&mut self) -> Vec<Bytes> {
        self.spare_args.pop().unwrap_or_default()
    }
}

/// Time.
impl Pipeline {
    /// Starts the deadlines of the waiting commands anew.
    pub fn renew_deadlines(&mut self, now_ms: u64) {
        for number in &self.waiting {
            if let Some(command) = &mut self.entries[(number - self.first) as usize].command {
                command.deadline_ms = now_ms + self.timeout_ms;
            }
        }
    }

    /// Lets the commands behind this one count as begun at `now_us`.
    pub fn begin_behind(&mut self, number: u64, now_us: u64) {
        let behind = self.entries.range_mut((number + 1 - self.first) as usize..);
        behind.for_each(|entry| entry.began_us = now_us);
    }

    /// A range has answered a command. Those that have waited for it get their full time.
    #[inline]
    pub fn note_progress(&mut self, now_ms: u64) {
        self.earliest_deadline_ms = now_ms + self.timeout_ms;
    }

    /// Takes a waiting command out of its entry, to start it.
    pub fn take_waiting(&mut self, number: u64) -> PendingCommand {
        let command = self.get_mut(number).and_then(|entry| entry.command.take());
        let mut command = command.expect("a waiting entry has its command");
        command.deadline_ms = command.deadline_ms.max(self.earliest_deadline_ms);
        command
    }

    /// When a waiting command times out; `None` while something holds it back.
    fn deadline_ms(&self, number: u64) -> Option<u64> {
        let command = self.command(number)?;
        (!self.is_paused() && !self.holds_back(number))
            .then_some(command.deadline_ms.max(self.earliest_deadline_ms))
    }

    /// Answers the waiting commands whose deadline has passed.
    pub fn expire(&mut self, now_ms: u64) {
        let is_over = |number: &u64| self.deadline_ms(*number).is_some_and(|at| at <= now_ms);
        let expired: Vec<u64> = self.waiting.iter().copied().filter(is_over).collect();
        for number in expired {
            let why = "an earlier request of this connection is still waiting";
            let error = router_error(&RouterError::Unavailable(why.into()));
            self.set_stage(number, CommandStage::Done(error), now_ms);
        }
    }

    /// The earliest of the jobs' timers, the next command's deadline, and the end of its pause.
    pub fn next_timer(&self) -> Option<u64> {
        let waiting = self.next_waiting().filter(|next| !self.holds_back(*next));
        let waiting = waiting.and_then(|next| self.paused_until_ms.or(self.deadline_ms(next)));
        let timer = |(number, _): &(u64, PipelineBarrier)| match &self.get(*number)?.stage {
            CommandStage::Running(job) => job.next_timer(*number == self.first),
            _ => None,
        };
        let alarm = self.alarms.front().map(|(at_ms, _)| *at_ms);
        let timers = self.holders.iter().filter_map(timer);
        timers.chain(waiting).chain(alarm).min()
    }

    /// The next command from number `from` on whose job holds something back, unless that job is [`SingleRangeJob`].
    #[inline]
    pub fn holder_from(&self, from: u64) -> Option<u64> {
        let place = self.holders.partition_point(|(number, _)| *number < from);
        let mut numbers = self.holders[place..].iter().map(|(number, _)| *number);
        numbers.find(|number| self.runs(*number))
    }

    /// The next command whose job holds nothing back, and whose timer is due. Each is returned once.
    #[inline]
    pub fn take_due(&mut self, now_ms: u64) -> Option<u64> {
        Some(self.alarms.pop_front_if(|(at_ms, _)| *at_ms <= now_ms)?.1)
    }
}

/// Reading.
impl Pipeline {
    /// The number of the first unanswered command, or else of the next one.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// The number of the command that is being taken in, or else of the next one.
    pub fn next_number(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Bytes of the commands, and of the replies that wait for earlier ones.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The same, and the bytes that the missing replies are expected to take.
    pub fn expected_bytes(&self) -> usize {
        self.held_bytes + self.awaited_bytes
    }

    pub fn entries(&self) -> &VecDeque<PipelineEntry> {
        &self.entries
    }

    /// The stage of the first command.
    pub fn first_stage(&self) -> Option<&CommandStage> {
        self.entries.front().map(PipelineEntry::stage)
    }

    /// `None` if the command has left the pipeline, or has not arrived.
    #[inline]
    pub fn get(&self, number: u64) -> Option<&PipelineEntry> {
        self.entries.get(number.checked_sub(self.first)? as usize)
    }

    #[inline]
    pub fn get_mut(&mut self, number: u64) -> Option<&mut PipelineEntry> {
        self.entries
            .get_mut(number.checked_sub(self.first)? as usize)
    }

    #[inline]
    pub fn command(&self, number: u64) -> Option<&PendingCommand> {
        self.get(number)?.command.as_ref()
    }

    #[inline]
    pub fn command_mut(&mut self, number: u64) -> Option<&mut PendingCommand> {
        self.get_mut(number)?.command.as_mut()
    }

    /// Whether a command before this one waits for the answer of its range.
    pub fn has_call_before(&self, number: u64) -> bool {
        let count = number.saturating_sub(self.first) as usize;
        let mut before = self.entries.iter().take(count);
        before.any(|entry| matches!(entry.stage, CommandStage::OneRange(_)))
    }

    /// The latest of the waiting commands.
    #[inline]
    pub fn last_waiting(&self) -> Option<&PendingCommand> {
        self.command(*self.waiting.back()?)
    }

    fn runs(&self, number: u64) -> bool {
        let stage = self.get(number).map(PipelineEntry::stage);
        matches!(stage, Some(CommandStage::Running(_)))
    }

    /// What the commands behind this one may have done to a record key. Large strings that are still to be fetched have not
    /// read it yet.
    pub fn access_behind(&self, number: u64, key: &Bytes) -> KeyAccessLevel {
        let behind = self.entries.iter().skip((number + 1 - self.first) as usize);
        let access = behind.map(|entry| entry.access(key));
        access.max().unwrap_or(KeyAccessLevel::Nothing)
    }

    /// Panics unless the lists agree with the stages of the entries.
    pub fn check_invariants(&self) {
        let (mut waiting, mut holders) = (self.waiting.iter(), self.holders.iter());
        let (mut barriers, mut readers) = (0, 0);
        for (entry, number) in self.entries.iter().zip(self.first..) {
            if matches!(entry.stage, CommandStage::Waiting) {
                assert_eq!(waiting.next(), Some(&number), "starts-in-order");
            }
            let holds = entry.stage.holds();
            if holds != PipelineBarrier::Nothing {
                let listed = holders.next();
                assert_eq!(listed, Some(&(number, holds)), "holds-end-with-their-job");
                barriers += usize::from(holds == PipelineBarrier::AllCommands);
                readers += usize::from(holds == PipelineBarrier::WritesToItsKey);
            }
        }
        assert_eq!(waiting.next(), None, "starts-in-order");
        assert_eq!(holders.next(), None, "holds-end-with-their-job");
        assert!(barriers <= 1, "one-barrier: there are {barriers}");
        assert!(readers <= 1, "{readers} GETs hold back writes");
    }
}
