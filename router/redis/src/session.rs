//! One Redis connection without its socket: commands in, replies out, in order.
//!
//! Inputs are parsed commands, responses of stores, and the time. Effects go through `&dyn StoreSender`
//! and a buffer of replies. After a batch of inputs the driver calls [`pump`](Session::pump) once.
//!
//! A command passes these modules:
//! 1. This one checks it, and answers it at once if it is about the connection (`commands/`).
//! 2. `pipeline.rs` keeps it until it is answered, and decides when it may start.
//! 3. `start.rs` chooses its kind of job (`jobs/`), and `job_driver.rs` gives that job its responses and the time.
//! 4. `replies.rs` moves its reply into the buffer.
//!
//! Invariants:
//! - Each command has exactly one reply (none under `CLIENT REPLY OFF` and `SKIP`). Replies keep
//!   the order of the commands, although several ranges may evaluate commands at once.
//! - A command sees the effects of all earlier commands of its connection, also when pipelined.
//!   Commands on the same key share a request stream of the [`Dispatcher`], and a read is served on this
//!   thread only if no call to its range is unanswered.
//! - Commands start in order. A command that may not start yet holds back those behind it.
//! - Unanswered commands are bounded in number and bytes (backpressure): see
//!   [`accepts_more`](Session::accepts_more).

mod acl;
mod close;
mod command_trace;
pub(crate) mod commands;
mod counters;
mod cross_protocol;
mod database_count;
mod deletions;
mod frontend;
mod invalidations;
mod job_driver;
pub(crate) mod jobs;
mod pacing;
pub(crate) mod pipeline;
mod rates;
mod recent_pushes;
mod replies;
mod reply_estimate;
mod start;
mod throttle;
mod token;
mod usage;

pub use commands::clients::{ClientHandle, ClientRegistry, ConnectionControl, ConnectionCounts};
pub use commands::cluster::{LocalNodeTask, MetaraftCommand};
pub use commands::info::{LookupTotals, REDIS_VERSION, human_bytes};
pub use commands::migrate::Migration;
pub use commands::sentinel::SentinelView;
pub use commands::slots::{ClusterView, StoreView, node_id};
pub use commands::slowlog::SlowEntry;
pub use frontend::{ClusterMode, Config, NodeServices, RedisFrontend};
pub use rates::SAMPLE_EVERY_MS;
pub use usage::{ClientIdentity, ClientUsage};

use RouterAction::{Forward, Get, Local, Multi, Server};
use acl::audit_log::AuditedCommand;
use acl::login::LoginState;
use bytes::Bytes;
use close::CloseState;
use commands::clients::{ClientResources, ClientState};
use commands::pubsub::Subscriptions;
use commands::tracking::TrackingState;
use commands::transaction::{MultiState, MultiStep};
use commands::{info, scripting};
use counters::SessionCounters;
use invalidations::Invalidations;
use jobs::upload::UploadState;
use pipeline::{CommandContext, CommandStage, PendingCommand, Pipeline};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::get_fast_path;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::action::{ConnectionCommand, RouterAction, TransactionCommand};
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_model_redis::table::subcommands;
use rangekv_proto::ReplySink;
use rangekv_router::bugs::{self, Bug};
use rangekv_router::dispatch::Dispatcher;
use rangekv_router::stores::StoreSender;
use rangekv_router::trace::TraceSampler;
use recent_pushes::PushLocation;
use replies::ReplyBuffer;
pub use replies::router_error;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// One Redis connection without its socket: it takes commands, and gives their replies in order.
pub struct Session {
    frontend: Arc<RedisFrontend>,
    client: Arc<ClientHandle>,
    /// Receives the responses of stores and nodes.
    sink: Arc<dyn ReplySink>,

    // The way of a command.
    input: UploadState,
    pipeline: Pipeline,
    calls: Dispatcher,
    output: ReplyBuffer,
    ending: CloseState,

    // What commands have set.
    state: ClientState,
    login: LoginState,
    /// `None` = the user has no limit.
    throttle: Option<throttle::Throttle>,
    pacing: pacing::Pacing,
    transaction: MultiState,
    pubsub: Subscriptions,
    tracking: TrackingState,
    invalidations: Invalidations,
    /// A key of the last write that was started, for `WAIT`.
    last_write: Option<LastWrite>,
    /// The last command that had to wait began a batch. So the first command of the next pipeline waits for those behind it.
    expects_batch: bool,

    get_fast_path: get_fast_path::GetRequestWriter,
    seed: u64,
    telemetry: Telemetry,
}

/// The statistics, traces and audit entries of a connection's commands. It decides nothing.
struct Telemetry {
    tally: SessionCounters,
    /// Chooses the commands that are traced.
    sampler: TraceSampler,
    /// Unanswered commands for the audit log, in order.
    audited: VecDeque<AuditedCommand>,
    /// Unanswered commands that delete, in order.
    deleting: VecDeque<deletions::DeletionGuard>,
    /// For the slow log: when the last command was answered, if it was answered at once and in this turn.
    lap_us: Option<u64>,
}

/// The last command of a connection that may have written.
pub(crate) struct LastWrite {
    /// Its first record key.
    key: Bytes,
    pushed: PushLocation,
}

impl Session {
    /// The session of a new connection. Responses of stores go to `sink`, and come back through
    /// [`on_response`](Self::on_response). `seed` decides what `RANDOMKEY` finds.
    pub fn new(
        frontend: Arc<RedisFrontend>,
        client: Arc<ClientHandle>,
        sink: Arc<dyn ReplySink>,
        seed: u64,
    ) -> Self {
        let mut calls =
            Dispatcher::new(frontend.cache.clone(), sink.clone(), frontend.config.policy);
        calls.name_writes(frontend.transactions.names.clone());
        let sampler = match &frontend.tracer {
            Some(tracer) => TraceSampler::new(tracer.share(), tracer.seed()),
            None => TraceSampler::new(0.0, 0),
        };
        let mut session = Session {
            input: UploadState::default(),
            pipeline: Pipeline::new(frontend.config.deadline_ms),
            calls,
            output: ReplyBuffer::new(),
            ending: CloseState::new(),
            state: ClientState::default(),
            login: LoginState::new(&frontend, client.id, client.since_ms),
            throttle: None,
            pacing: pacing::Pacing::new(client.since_ms),
            transaction: MultiState::default(),
            pubsub: Subscriptions::new(frontend.pubsub.clone(), client.id),
            tracking: TrackingState::new(frontend.pubsub.clone(), client.id),
            invalidations: Invalidations::default(),
            last_write: None,
            expects_batch: false,
            get_fast_path: get_fast_path::GetRequestWriter::default(),
            seed: seed | 1,
            telemetry: Telemetry {
                tally: SessionCounters::new(client.id),
                sampler,
                audited: VecDeque::new(),
                deleting: VecDeque::new(),
                lap_us: None,
            },
            frontend,
            client,
            sink,
        };
        session.follow_limit();
        session
    }

    /// Whether another command may be passed to [`execute`](Self::execute). If not, the driver
    /// stops reading until replies have gone out.
    pub fn accepts_more(&self) -> bool {
        let config = &self.frontend.config;
        self.pipeline.len() < config.window_commands
            && self.pipeline.expected_bytes() < config.window_bytes
            && self.output.buffer.len() < config.replies_bytes
            && self.transaction.admits()
            && self.input.admits()
            && !self.ending.is_closing
            && self.login.waits_until_ms.is_none()
            && !self.invalidations.looks_up()
            && !self.awaits_subscription()
            && !self.is_throttled()
            && self.pacing.due_ms.is_none()
            && self.output.buffer.len() < self.output.turn_bytes_max
    }

    /// Whether all commands are answered.
    pub fn is_idle(&self) -> bool {
        self.pipeline.is_empty()
            && self.login.waits_until_ms.is_none()
            && !self.invalidations.looks_up()
    }

    /// Takes in a command. `args` must not be empty; its content afterwards is unspecified.
    pub fn execute(&mut self, args: &mut Vec<Bytes>, now_ms: u64, stores: &dyn StoreSender) {
        self.follow_users();
        if self.ending.is_closing {
            return;
        }
        let found = spec::lookup(&args[0]);
        let are_usable = self.login.users.are_usable(now_ms);
        if !are_usable && found.is_some_and(|spec| self.hold(spec, args, now_ms)) {
            return;
        }
        let is_client = found.is_some_and(|spec| spec.action == Local(ConnectionCommand::Client));
        if is_client && self.look_up_target(args, now_ms, stores) {
            return;
        }
        self.execute_as(found, args, now_ms, stores);
    }

    /// As [`execute`](Self::execute), for a command that was looked up.
    fn execute_as(
        &mut self,
        found: Option<&'static CommandSpec>,
        args: &mut Vec<Bytes>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) {
        self.follow_layout();
        let context = self.context();
        self.state.skip_one = false;
        self.spend_caching(found);
        let (command, metrics) = (counters::position(found), &self.frontend.metrics);
        self.telemetry.tally.command(command, metrics);
        let mark = self.telemetry.sampler.mark();
        if mark.is_some() {
            self.begin_trace(mark, found);
        }
        if found.is_none() && cross_protocol::is_http(&args[0]) {
            return self.cut_http(now_ms);
        }
        let context = CommandContext { command, ..context };
        self.login.now_ms = now_ms;
        let checked = found.filter(|_| !self.login.is_free || !self.login.users.are_usable(now_ms));
        let refusal = checked.and_then(|spec| self.refuse(spec, args));
        if let Some(reply) = refusal.or_else(|| self.queue(found, args, now_ms)) {
            return self.answer_instead(context, reply);
        }
        let Some(mut spec) = found else {
            let reply = CommandError::unknown_command(args).to_reply();
            return self.push_reply(context, reply);
        };
        let began_us = self.start_lap();
        self.state.note_command(spec, args);
        if !spec.accepts(args.len()) {
            return self.answer_instead(context, commands::arity(spec.name));
        }
        if spec.flags.contains(spec::CommandFlags::CONTAINER) {
            if let Err(error) = subcommands::check(spec, args) {
                return self.answer_instead(context, error.to_reply());
            }
            spec = subcommands::row(spec, args);
        }
        let refusal = self.in_subscriber_mode(spec, args);
        if let Some(reply) = refusal.or_else(|| self.out_of_memory(self.state.db, spec, args)) {
            return self.answer_instead(context, reply);
        }
        if self.frontend.pubsub.peer_subscriptions.is_monitored()
            && spec.action != Multi(TransactionCommand::Exec)
        {
            self.show(spec, args, context.db, stores);
        }
        self.audit(spec, args, None);
        self.expect_deletion(spec, args, context.db.number, None);
        if spec.group == spec::CommandGroup::Scripting {
            self.attach_rights(args);
            scripting::resolve(&self.frontend.pubsub, args);
            if spec.plan == CrossRangePlan::UnknownScript {
                // A known hash has been replaced by its script, and the command's name with it.
                spec = spec::lookup(&args[0]).unwrap_or(spec);
                if spec.plan == CrossRangePlan::UnknownScript {
                    return self.push_reply(context, CommandError::NoScript.to_reply());
                }
            }
        }
        if let Multi(action) = spec.action {
            let taken = self.transaction_command(action, spec, args, context);
            let is_executed =
                action == TransactionCommand::Exec && !matches!(taken, MultiStep::Reply(_));
            if is_executed && self.frontend.pubsub.peer_subscriptions.is_monitored() {
                self.show_transaction(args, context.db, stores);
            }
            match taken {
                MultiStep::Reply(reply) => return self.push_reply(context, reply),
                MultiStep::Send(sent_as) => spec = sent_as,
                MultiStep::Answered(reply) => {
                    let command = self.pending(spec, args, context, now_ms);
                    return self.push(command, CommandStage::Answered(reply), args);
                }
            }
        }
        match spec.action {
            Local(ConnectionCommand::Info) if info::shows(args, info::KEYSPACE) => {}
            Local(action) => return self.answer_here(action, args, context, began_us, now_ms),
            Server(action) => {
                let (Ok(reply) | Err(reply)) = self.server_command(action, spec, args);
                self.end_lap(began_us, args);
                return self.push_reply(context, reply);
            }
            Forward if !spec.is_readonly() => self.count_write(context.db.number, args, now_ms),
            _ => {}
        }
        let mut command = self.pending(spec, args, self.tracked(context, spec), now_ms);
        let stage = self.start_if_next(&mut command, now_ms, stores);
        match stage {
            CommandStage::Done(reply) => {
                *args = command.args;
                self.end_lap(began_us, args);
                return self.push_reply(command.context, reply);
            }
            // It has taken no time worth a check of the clock.
            CommandStage::OneRange(_) if spec.action == Get => self.telemetry.lap_us = began_us,
            _ => {}
        }
        self.await_reply(&command);
        self.push(command, stage, args);
    }

    /// Starts the command that is being taken in, unless it waits for earlier ones, or for a batch with later ones.
    #[inline]
    fn start_if_next(
        &mut self,
        command: &mut PendingCommand,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        let joins_batch = self.expects_batch
            && !self.input.is_last_received
            && matches!(command.spec.action, Forward | Get);
        if !self.pipeline.is_next(command.number) || joins_batch {
            return CommandStage::Waiting;
        }
        self.start(command, now_ms, stores)
    }

    /// The error for a command that `maxmemory` refuses.
    #[inline]
    fn out_of_memory(&self, db: Database, spec: &CommandSpec, args: &[Bytes]) -> Option<Bytes> {
        let full = (!spec.is_readonly()).then(|| self.frontend.node.full_databases())?;
        rangekv_model_redis::eviction::refusal(full, db, spec, args)
    }

    /// The command that is being taken in. Takes `args`.
    #[inline]
    fn pending(
        &self,
        spec: &'static CommandSpec,
        args: &mut Vec<Bytes>,
        context: CommandContext,
        now_ms: u64,
    ) -> PendingCommand {
        PendingCommand {
            number: self.pipeline.next_number(),
            spec,
            args: std::mem::take(args),
            context,
            deadline_ms: now_ms + self.frontend.config.deadline_ms,
            state: None,
        }
    }

    /// Adds that command to the pipeline. `next_args` gets a vector for the next command.
    #[inline]
    fn push(&mut self, command: PendingCommand, stage: CommandStage, next_args: &mut Vec<Bytes>) {
        self.pipeline
            .push(command, stage, self.telemetry.tally.turn_us);
        *next_args = self.pipeline.spare_args();
    }

    /// Answers a command about the connection.
    fn answer_here(
        &mut self,
        action: ConnectionCommand,
        args: &[Bytes],
        context: CommandContext,
        began_us: Option<u64>,
        now_ms: u64,
    ) {
        let is_skipped = context.muted && !self.state.muted;
        let reply = self.connection_command(action, args, now_ms);
        self.end_lap(began_us, args);
        // `RESET` and `CLIENT REPLY` also decide whether their own reply is sent.
        let muted = match action {
            ConnectionCommand::Reset => is_skipped,
            ConnectionCommand::Client if args[1].eq_ignore_ascii_case(b"reply") => {
                self.state.muted || self.state.skip_one
            }
            _ => context.muted,
        };
        self.push_reply(CommandContext { muted, ..context }, reply);
    }

    /// Handles the deadlines that have passed. The jobs get the time from the next [`pump`](Self::pump).
    pub fn on_timer(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        let mut outcomes = Vec::new();
        self.calls.on_timer(now_ms, stores, &mut outcomes);
        for outcome in outcomes {
            self.settle(outcome, now_ms, stores);
        }
        self.pubsub_timer(now_ms);
        self.pipeline.expire(now_ms);
    }

    /// The latest time for the next calls of [`on_timer`](Self::on_timer) and [`pump`](Self::pump).
    pub fn next_timer(&self) -> Option<u64> {
        let timers = [
            self.pipeline.next_timer(),
            self.calls.next_timer(),
            (self.can_stream() && !self.pacing.holds_replies).then_some(0),
            self.next_pubsub_timer(),
            self.login.waits_until_ms,
            self.pacing.due_ms,
            self.invalidations.next_timer(),
            self.throttle.as_ref().and_then(|it| it.due_ms),
        ];
        timers.into_iter().flatten().min()
    }

    /// Starts the commands that can start, sends their requests, and moves finished replies to
    /// [`replies`](Self::replies). Called once after each batch of inputs.
    pub fn pump(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        self.telemetry.lap_us = None;
        self.pace(now_ms);
        self.follow_users();
        self.follow_layout();
        self.resume(now_ms, stores);
        self.expire_lookup(now_ms, stores);
        let commands = self.telemetry.tally.flush(&self.frontend.metrics);
        let has_received = std::mem::take(&mut self.input.has_received);
        if commands > 0 || has_received || self.input.uploads.is_some() {
            self.client.update(&self.state, self.holdings(), now_ms);
        }
        // The chunks of a large value are calls, too, and precede their command.
        if !self.pipeline.is_empty() || !self.calls.is_idle() {
            self.pipeline.forget_pause(now_ms);
            self.restart(now_ms, stores);
            self.poll_jobs(now_ms, stores);
            // What scripts have published precedes the commands behind them.
            self.send_messages(stores);
            self.drain(now_ms, stores);
            while self.start_waiting(now_ms, stores) {
                self.drain(now_ms, stores);
            }
            let gauges = &self.client.gauges;
            gauges.is_paused.store(self.pipeline.is_paused(), Relaxed);
            gauges.answered.store(self.pipeline.first(), Relaxed);
        }
        self.send_messages(stores);
        self.take_messages(now_ms);
        self.redirect_changes(now_ms, stores);
        if self.input.uploads.is_some() {
            self.send_chunks(now_ms, stores);
        }
        self.calls.flush(stores);
        if self.throttle.is_some() {
            self.charge_user(now_ms);
            self.follow_limit();
            let gauges = &self.client.gauges;
            gauges.is_throttled.store(self.is_throttled(), Relaxed);
        }
        debug_assert!(!bugs::active(Bug::FalseAssertion));
        if cfg!(debug_assertions) {
            self.calls.check_invariants();
            self.pipeline.check_invariants();
        }
    }

    /// Begins a turn of the driver's loop. Inputs until [`end_turn`](Self::end_turn) are timed as
    /// of `now_us`, from any clock that does not go back.
    pub fn begin_turn(&mut self, now_us: u64) {
        self.telemetry.tally.turn_us = now_us;
        self.follow_users();
        // Messages published before a command was read precede its reply.
        self.take_messages(now_us / 1000);
    }

    /// Takes in the time of the coming turn, so that the responses which precede it are timed as of `now_us`.
    pub(crate) fn note_time(&mut self, now_us: u64) {
        self.telemetry.tally.turn_us = now_us;
    }

    /// Ends the turn. Its replies are in [`replies`](Self::replies). `now_us` is called only if the
    /// turn has answered commands that it took in itself.
    pub fn end_turn(&mut self, now_us: impl FnOnce() -> u64) {
        let tally = &mut self.telemetry.tally;
        let mut end_us = tally.turn_us;
        if tally.has_fresh() {
            end_us = now_us();
            tally.end_turn(end_us, &self.frontend.metrics);
        }
        tally.count_databases(end_us, &self.frontend.databases);
    }

    /// What `CLIENT LIST` shows of the connection.
    fn holdings(&self) -> ClientResources {
        ClientResources {
            subscriptions: self.pubsub.counts(),
            queued: self.transaction.queued(),
            watched: self.transaction.watched(),
            watched_bytes: self.transaction.watched_bytes(),
            held_bytes: self.pipeline.held_bytes(),
            redirect: self.tracking.redirect(),
            broadcasts: self.tracking.broadcasts(),
            answered: self.pipeline.first(),
            pipelines: self.telemetry.tally.pipelines(),
        }
    }

    /// The next of the connection's random numbers (xorshift).
    fn next_seed(&mut self) -> u64 {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        self.seed
    }

    fn context(&self) -> CommandContext {
        let state = &self.state;
        CommandContext {
            db: state.db,
            protocol: state.protocol,
            muted: state.muted || state.skip_one,
            remembered: self.tracking.remembers(),
            is_tracked: false,
            command: usize::MAX,
        }
    }
}
