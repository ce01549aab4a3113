//! One Redis connection without its socket: commands in, replies out, in order.
//!
//! Inputs are parsed commands, responses of stores, and the time. Effects go through `&dyn Stores`
//! and a buffer of replies. After a batch of inputs the driver calls [`pump`](Session::pump) once.
//!
//! Invariants:
//! - Each command has exactly one reply (none under `CLIENT REPLY OFF` and `SKIP`). Replies keep
//!   the order of the commands, although several ranges may evaluate commands at once.
//! - A command sees the effects of all earlier commands of its connection, also when pipelined.
//!   Commands on the same key share a lane of the [`Dispatcher`], and a read is served on this
//!   thread only if no call to its range is unanswered.
//! - Commands start in order. A command that may not start yet holds back those behind it.
//! - Unanswered commands are bounded in number and bytes: see
//!   [`accepts_more`](Session::accepts_more).

mod acl;
mod browser;
pub(crate) mod commands;
mod door;
mod expected;
mod invalidations;
pub(crate) mod jobs;
mod rates;
mod replies;
mod start;
mod tally;
mod traced;
mod unanswered;

pub use commands::clients::{Client, Clients, HangUp};
pub use commands::cluster::{Errand, Metaraft};
pub use commands::info::{human_bytes, Lookups};
pub use commands::migrate::Migration;
pub use commands::slots::{node_id, ClusterView, StoreView};
pub use door::{ClusterMode, Config, Door, Node};
pub use rates::SAMPLE_EVERY_MS;

use acl::audited;
use acl::login;
use bytes::{Bytes, BytesMut};
use commands::clients::{ClientState, Holdings};
use commands::functions;
use commands::info;
use commands::pubsub;
use commands::pubsub::Subscriptions;
use commands::scripting;
use commands::tracking::Tracking;
use commands::transaction;
use commands::transaction::{Taken, Transaction};
use expected::Expected;
use invalidations::Invalidations;
use jobs::blocking;
use jobs::blocking::Blocked;
use jobs::upload::Uploads;
use jobs::walk::AfterPage;
use rangekv_model_redis::answer::Answer;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::script::messages::Message;
use rangekv_model_redis::table::spec::{self, Spec};
use rangekv_model_redis::table::subcommands;
use rangekv_model_redis::{reply, short_get};
use rangekv_proto::ReplySink;
use rangekv_router::dispatch::{Dispatcher, Outcome};
use rangekv_router::retry::DoorError;
use rangekv_router::stores::Stores;
use rangekv_router::trace::Sampler;
use rangekv_router::txn;
use start::{Begun, Starting};
use std::collections::VecDeque;
use std::sync::Arc;
use tally::Tally;
use unanswered::{door_error, Context, Did, Stage, Unanswered};

/// Bit in the tokens of errands.
const ERRAND: u64 = 1 << 63;
/// Bit in the tokens of questions to other nodes. Tokens of calls count from 1 and never reach it.
const QUESTION: u64 = 1 << 62;
/// The lower bits of both kinds of tokens hold the command's place in its transaction, which has
/// fewer than 2^18 commands, and the low bits of the command's number. Fewer than 2^44 commands are
/// unanswered.
const NUMBER_BITS: u32 = 44;
const PLACE_BITS: u32 = 18;

/// See the module documentation.
pub struct Session {
    door: Arc<Door>,
    client: Arc<Client>,
    state: ClientState,
    login: login::Login,
    /// Unanswered commands for the audit log, in order.
    audited: VecDeque<audited::Audited>,
    transaction: Transaction,
    calls: Dispatcher,
    /// Receives the responses of stores.
    sink: Arc<dyn ReplySink>,
    /// A key of the last write that was started, for `WAIT`.
    last_write: Option<Bytes>,
    /// Errands of `WAIT` refer to it weakly. `None` = [no command waits](Self::end_waits) any more.
    waiter: Option<Arc<()>>,
    /// When the last command was answered, if it was answered at once and in this turn.
    lap_us: Option<u64>,
    queue: VecDeque<Unanswered>,
    /// Number of the command at the front of the queue.
    first: u64,
    /// Numbers of commands not started, in order.
    waiting: VecDeque<u64>,
    /// Number of the running walk or errand, of a `SORT` by other keys, or of a transaction. No
    /// other command starts meanwhile.
    walking: Option<u64>,
    /// The walk's next page is to be requested.
    page_due: bool,
    /// End of the pause that holds the waiting commands.
    held_until_ms: Option<u64>,
    /// Number of a command that names keys of other ranges by a pattern, as its range has said.
    scattered: Option<u64>,
    /// Long values of the command that is being received.
    uploads: Option<Box<Uploads>>,
    /// Number of a blocking command that has found nothing, and has yet to wait.
    to_block: Option<u64>,
    /// The command that waits, or is tried again.
    blocked_on: Option<Blocked>,
    /// The functions are being read for a command.
    learning: Option<functions::Learning>,
    /// What others are to hear of scripts that have taken effect.
    unsent: VecDeque<Message>,
    /// Long strings that are still to be fetched. No other command starts meanwhile.
    downloads: usize,
    /// A long string has just been fetched.
    download_ended: bool,
    /// No bytes had been received behind the last command when it was taken in.
    is_last_received: bool,
    /// Number of a `GET` that may find a long string. Writes to its key wait.
    reading: Option<u64>,
    held_bytes: usize,
    /// Bytes of the replies that stores will send, as far as they can be foreseen.
    awaited_bytes: usize,
    expected: Expected,
    out: BytesMut,
    outcomes: Vec<Outcome>,
    short_gets: short_get::Writer,
    /// Empty vectors of answered commands, for the arguments of later ones.
    spare_args: Vec<Vec<Bytes>>,
    seed: u64,
    /// Subscriptions, and questions to other nodes.
    pubsub: Subscriptions,
    tracking: Tracking,
    invalidations: Invalidations,
    tally: Tally,
    sampler: Sampler,
    closing: bool,
    /// The last reply is an error that ends the connection.
    is_refused: bool,
    is_cut: bool,
    /// A clone of the door's [`blocked`](Door::blocked) during a `WAIT`.
    blocked: Option<Arc<()>>,
    /// Another one while `CLIENT PAUSE` holds a command.
    paused: Option<Arc<()>>,
    /// Bytes of replies at which other connections get a turn.
    out_bytes_max: usize,
}

/// Bytes of replies that a connection makes in one turn.
const TURN_BYTES: usize = 16 << 20;

impl Session {
    /// The session of a new connection. Responses of stores go to `sink`, and come back through
    /// [`on_response`](Self::on_response). `seed` decides what `RANDOMKEY` finds.
    pub fn new(door: Arc<Door>, client: Arc<Client>, sink: Arc<dyn ReplySink>, seed: u64) -> Self {
        let calls = Dispatcher::new(door.cache.clone(), sink.clone(), door.config.policy);
        let sampler = match &door.tracer {
            Some(tracer) => Sampler::new(tracer.share(), tracer.seed()),
            None => Sampler::off(),
        };
        Session {
            pubsub: Subscriptions::new(door.pubsub.clone(), client.id),
            tracking: Tracking::new(door.pubsub.clone(), client.id),
            invalidations: Invalidations::default(),
            login: login::Login::new(&door),
            audited: VecDeque::new(),
            sink,
            last_write: None,
            waiter: Some(Arc::default()),
            lap_us: None,
            door,
            tally: Tally::new(client.id),
            sampler,
            client,
            state: ClientState::default(),
            transaction: Transaction::default(),
            calls,
            queue: VecDeque::new(),
            first: 0,
            waiting: VecDeque::new(),
            walking: None,
            page_due: false,
            held_until_ms: None,
            scattered: None,
            uploads: None,
            to_block: None,
            blocked_on: None,
            learning: None,
            unsent: VecDeque::new(),
            downloads: 0,
            download_ended: false,
            is_last_received: false,
            reading: None,
            held_bytes: 0,
            awaited_bytes: 0,
            expected: Expected::default(),
            out: BytesMut::new(),
            outcomes: Vec::new(),
            short_gets: short_get::Writer::default(),
            spare_args: Vec::new(),
            seed: seed | 1,
            closing: false,
            is_refused: false,
            is_cut: false,
            blocked: None,
            paused: None,
            out_bytes_max: TURN_BYTES,
        }
    }

    /// Whether another command may be passed to [`execute`](Self::execute). If not, the driver
    /// stops reading until replies have gone out.
    pub fn accepts_more(&self) -> bool {
        let config = &self.door.config;
        self.queue.len() < config.window_commands
            && self.held_bytes + self.awaited_bytes < config.window_bytes
            && self.out.len() < config.replies_bytes
            && self.transaction.admits()
            && self.uploads.as_ref().is_none_or(|uploads| uploads.admits())
            && !self.closing
            && self.login.waits_until_ms.is_none()
            && !self.invalidations.looks_up()
            && !self.holds_back()
            && self.out.len() < self.out_bytes_max
    }

    /// Allows the next turn to make replies. Called after each turn.
    pub fn make_room(&mut self) {
        self.out_bytes_max = self.out.len() + TURN_BYTES;
    }

    /// Whether the connection ends with an error that its client should see.
    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Replies that are ready. The driver removes from the front what it has written.
    pub fn replies(&mut self) -> &mut BytesMut {
        &mut self.out
    }

    /// Whether the connection is to be closed once [`replies`](Self::replies) are written.
    pub fn is_finished(&self) -> bool {
        self.closing && self.queue.is_empty()
    }

    /// Whether all commands are answered.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
            && self.login.waits_until_ms.is_none()
            && !self.invalidations.looks_up()
    }

    /// Stops taking in commands, because the stream is not RESP (`error` says why) or the process
    /// stops.
    pub fn close(&mut self, error: Option<&str>) {
        // The rest of the command will not arrive.
        self.uploads = None;
        if let Some(error) = error {
            let context = Context {
                muted: false,
                ..self.context()
            };
            self.push_reply(context, reply::error(error));
            self.is_refused = true;
        }
        self.closing = true;
        self.end_waits();
    }

    /// Takes in that the client may have gone. `BLPOP`, `WAIT` and their kin stop waiting, and later ones don't begin to.
    pub fn end_waits(&mut self) {
        self.waiter = None;
    }

    /// Takes in a command. `args` must not be empty; its content afterwards is unspecified.
    pub fn execute(&mut self, args: &mut Vec<Bytes>, now_ms: u64, stores: &dyn Stores) {
        self.follow_users();
        if self.closing {
            return;
        }
        let found = spec::lookup(&args[0]);
        if !self.login.users.are_confirmed
            && found.is_some_and(|spec| self.hold(spec, args, now_ms))
        {
            return;
        }
        let is_client = found.is_some_and(|spec| spec.name == "client");
        if is_client && self.look_up_target(args, now_ms, stores) {
            return;
        }
        self.execute_as(found, args, now_ms, stores);
    }

    /// As [`execute`](Self::execute), for a command that was looked up.
    fn execute_as(
        &mut self,
        found: Option<&'static Spec>,
        args: &mut Vec<Bytes>,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        let context = self.context();
        self.state.skip_one = false;
        self.spend_caching(found);
        self.tally.command(found, &self.door.metrics);
        let mark = self.sampler.mark();
        if mark.is_some() {
            self.begin_trace(mark, found);
        }
        if found.is_none() && browser::is_http(&args[0]) {
            return self.cut_http(now_ms);
        }
        let command = tally::position(found);
        let context = Context { command, ..context };
        let checked = found.filter(|_| !self.login.is_free);
        let refusal = checked.and_then(|spec| self.refuse(spec, args));
        if let Some(reply) = refusal.or_else(|| self.queue(found, args)) {
            return self.answer_instead(context, reply);
        }
        let Some(mut spec) = found else {
            let reply = CommandError::unknown_command(args).to_reply();
            return self.push_reply(context, reply);
        };
        let began_us = self.start_lap();
        self.state.note_command(spec, args);
        if !spec.accepts(args.len()) {
            let error = CommandError::Arity(spec.name.to_owned());
            return self.answer_instead(context, error.to_reply());
        }
        if spec.flags.contains(spec::Flags::CONTAINER) {
            if let Err(error) = subcommands::check(spec, args) {
                return self.answer_instead(context, error.to_reply());
            }
            spec = subcommands::row(spec, args);
        }
        if let Some(reply) = self.in_subscriber_mode(spec, args) {
            return self.answer_instead(context, reply);
        }
        if self.door.pubsub.news.is_monitored() && spec.name != "exec" {
            self.show(spec, args, context.db, stores);
        }
        self.audit(spec, args, None);
        if spec.group == spec::Group::Scripting {
            self.attach_rights(args);
            scripting::resolve(&self.door.pubsub, args);
            spec = spec::lookup(&args[0]).unwrap_or(spec);
            if spec.name.starts_with("evalsha") {
                return self.push_reply(context, CommandError::NoScript.to_reply());
            }
        }
        if spec.group == spec::Group::Transactions {
            let taken = self.transaction_command(spec, args, context);
            let is_executed = spec.name == "exec" && !matches!(taken, Taken::Reply(_));
            if is_executed && self.door.pubsub.news.is_monitored() {
                self.show_transaction(args, context.db, stores);
            }
            match taken {
                Taken::Reply(reply) => return self.push_reply(context, reply),
                Taken::Send(sent_as) => spec = sent_as,
                Taken::Answered(reply) => {
                    let args = std::mem::take(args);
                    let stage = Stage::Answered { spec, args, reply };
                    return self.push_unanswered(context, u64::MAX, stage);
                }
            }
        }
        let counts_keys = spec.name == "info" && info::shows(args, info::KEYSPACE);
        if spec.scope == spec::Scope::Connection && !counts_keys && !pubsub::asks_others(spec, args)
        {
            return self.answer_here(spec, args, context, began_us, now_ms);
        }
        let context = self.tracked(context, spec);
        let command = Starting {
            number: self.next_number(),
            spec,
            context,
            deadline_ms: now_ms + self.door.config.deadline_ms,
        };
        let begun = if self.waiting.is_empty() {
            self.begin(&command, args, now_ms, stores)
        } else {
            Begun::Blocked
        };
        match begun {
            Begun::Reply(reply) if !transaction::is_finished_here(spec) => {
                self.end_lap(began_us, args);
                return self.push_reply(context, reply);
            }
            Begun::Blocked => self.waiting.push_back(command.number),
            // It has taken no time worth a look at the clock.
            Begun::Single if spec.name == "get" => self.lap_us = began_us,
            _ => {}
        }
        self.await_reply(spec, args, command.number);
        self.push_unanswered(context, command.deadline_ms, begun.stage(spec, args));
        if args.capacity() == 0 {
            *args = self.spare_args.pop().unwrap_or_default();
        }
    }

    /// Answers a command about the connection.
    fn answer_here(
        &mut self,
        spec: &'static Spec,
        args: &[Bytes],
        context: Context,
        began_us: Option<u64>,
        now_ms: u64,
    ) {
        let reply = self.connection_command(spec, args, now_ms);
        self.end_lap(began_us, args);
        // `RESET` and `CLIENT REPLY` also decide whether their own reply is sent.
        let decides = spec.name == "reset"
            || (spec.name == "client" && args[1].eq_ignore_ascii_case(b"reply"));
        let muted = if decides {
            self.state.muted || self.state.skip_one
        } else {
            context.muted
        };
        self.push_reply(Context { muted, ..context }, reply);
    }

    fn push_unanswered(&mut self, context: Context, deadline_ms: u64, stage: Stage) {
        let bytes = 64 + stage.bytes();
        self.held_bytes += bytes;
        let awaited_bytes = match stage {
            Stage::Waiting { .. } | Stage::Single { .. } | Stage::Together(_) => {
                self.expected.bytes(context.command)
            }
            _ => 0,
        };
        self.awaited_bytes += awaited_bytes;
        self.queue.push_back(Unanswered {
            context,
            began_us: self.tally.turn_us(),
            deadline_ms,
            bytes,
            awaited_bytes,
            did: Did::Nothing,
            was: None,
            stage,
        });
    }

    /// Takes in a store's response.
    pub fn on_response(
        &mut self,
        token: u64,
        response: rangekv_proto::Response,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        if token & txn::run::TOKENS == txn::run::TOKENS {
            return self.drive_together(Some((token, response)), now_ms, stores);
        }
        if token & ERRAND != 0 {
            return self.on_errand(token, response);
        }
        if token & QUESTION != 0 && invalidations::is_redirects(token) {
            return self.on_redirect(token, Some(response), now_ms, stores);
        }
        if token & QUESTION != 0 {
            return self.on_other(token, &response);
        }
        if response == Err(rangekv_proto::RequestError::AtWork) {
            // The commands behind it get more time as well.
            self.give_time(now_ms);
        }
        if let Some(outcome) = self.calls.on_response(token, response, now_ms, stores) {
            self.settle(outcome);
        }
    }

    /// Handles the deadlines that have passed.
    pub fn on_timer(&mut self, now_ms: u64, stores: &dyn Stores) {
        let mut outcomes = std::mem::take(&mut self.outcomes);
        self.calls.on_timer(now_ms, stores, &mut outcomes);
        outcomes.drain(..).for_each(|outcome| self.settle(outcome));
        self.outcomes = outcomes;
        self.drive_together(None, now_ms, stores);
        self.pubsub_timer(now_ms);
        // Behind a walk, commands wait as long as it makes progress; in a pause, until it ends.
        let fetches = self
            .waiting
            .front()
            .is_some_and(|number| self.fetches_before(*number));
        if self.walking.is_none() && self.held_until_ms.is_none() && !fetches {
            let first = self.first;
            let queue = &mut self.queue;
            self.waiting.retain(|number| {
                let entry = &mut queue[(number - first) as usize];
                let expired = entry.deadline_ms <= now_ms;
                if expired {
                    let why = "an earlier request of this connection is still waiting";
                    entry.stage = Stage::Done(door_error(&DoorError::Unavailable(why.into())));
                }
                !expired
            });
        }
    }

    /// The latest time for the next calls of [`on_timer`](Self::on_timer) and [`pump`](Self::pump).
    pub fn next_timer(&self) -> Option<u64> {
        if self.page_due || self.to_block.is_some() {
            return Some(0);
        }
        let waiting = match (self.walking, self.waiting.front()) {
            (_, Some(number)) if self.fetches_before(*number) => None,
            (None, Some(_)) if self.held_until_ms.is_some() => self.held_until_ms,
            (None, Some(number)) => Some(self.queue[(number - self.first) as usize].deadline_ms),
            _ => None,
        };
        let others = self.calls.next_timer();
        let timers = others.into_iter().chain(self.next_pubsub_timer());
        let timers = timers.chain(self.front_due_ms());
        let timers = timers.chain(self.together_timer());
        let timers = timers.chain(self.login.waits_until_ms);
        let timers = timers.chain(self.invalidations.next_timer());
        waiting.into_iter().chain(timers).min()
    }

    /// Starts the commands that can start, sends their requests, and moves finished replies to
    /// [`replies`](Self::replies). Called once after each batch of inputs.
    pub fn pump(&mut self, now_ms: u64, stores: &dyn Stores) {
        self.lap_us = None;
        self.follow_users();
        self.resume(now_ms, stores);
        self.expire_lookup(now_ms, stores);
        if !self.calls.names_writes() {
            self.begin_names();
        }
        let commands = self.tally.flush(&self.door.metrics);
        if commands > 0 {
            self.client.update(&self.state, self.holdings(), now_ms);
        }
        if !self.queue.is_empty() {
            self.after_pause(now_ms);
            self.send_messages(stores);
            self.restart(now_ms, stores);
            self.block(now_ms, stores);
            self.interrupt(now_ms, stores);
            self.interrupt_wait();
            if self.page_due {
                self.walk(now_ms, stores);
            }
            self.drain(now_ms, stores);
            while self.start_waiting(now_ms, stores) {
                self.drain(now_ms, stores);
            }
            self.show_pause();
        }
        self.send_messages(stores);
        self.take_messages(now_ms);
        self.redirect_changes(now_ms, stores);
        if self.uploads.is_some() {
            self.send_parts(now_ms, stores);
        }
        self.calls.flush(stores);
        debug_assert!(!rangekv_router::bugs::active(
            rangekv_router::bugs::Bug::FalseAssertion
        ));
        if cfg!(debug_assertions) {
            self.calls.check_invariants();
        }
    }

    /// Names the writes of this connection.
    fn begin_names(&mut self) {
        if let Some(transactions) = &self.door.transactions {
            self.calls.name_writes(transactions.names.clone());
        }
    }

    /// Begins a turn of the driver's loop. Inputs until [`end_turn`](Self::end_turn) are timed as
    /// of `now_us`, from any clock that does not go back.
    pub fn begin_turn(&mut self, now_us: u64) {
        self.tally.begin_turn(now_us);
        self.follow_users();
        // Messages published before a command was read precede its reply.
        self.take_messages(now_us / 1000);
    }

    /// Ends the turn. Its replies are in [`replies`](Self::replies). `now_us` is called only if the
    /// turn has answered commands that it took in itself.
    pub fn end_turn(&mut self, now_us: impl FnOnce() -> u64) {
        if self.tally.has_fresh() {
            self.tally.end_turn(now_us(), &self.door.metrics);
        }
    }

    /// Starts the first waiting command; returns whether it did.
    fn start_waiting(&mut self, now_ms: u64, stores: &dyn Stores) -> bool {
        let Some(&number) = self.waiting.front() else {
            return false;
        };
        let entry = &mut self.queue[(number - self.first) as usize];
        let (context, deadline_ms) = (entry.context, entry.deadline_ms);
        let stage = std::mem::replace(&mut entry.stage, Stage::Done(Bytes::new()));
        let Stage::Waiting { spec, mut args } = stage else {
            entry.stage = stage;
            self.waiting.pop_front();
            return true;
        };
        if number < self.login.outdated_below && self.walking.is_none() {
            if let Err(error) = self.check_again(spec, context, &mut args) {
                self.queue[(number - self.first) as usize].stage = Stage::Waiting { spec, args };
                self.take_reply(number, error);
                return true;
            }
        }
        let command = Starting {
            number,
            spec,
            context,
            deadline_ms,
        };
        let begun = self.begin(&command, &mut args, now_ms, stores);
        let blocked = matches!(begun, Begun::Blocked);
        self.queue[(number - self.first) as usize].stage = begun.stage(spec, &mut args);
        if !blocked {
            self.waiting.pop_front();
        }
        if self.walking == Some(number) {
            self.walk(now_ms, stores);
        }
        !blocked
    }

    /// Takes in the outcome of a call.
    fn settle(&mut self, outcome: Outcome) {
        if self.is_arriving(outcome.id.command) {
            return self.part_ended(outcome);
        }
        self.reading.take_if(|number| *number == outcome.id.command);
        let Outcome {
            id,
            result,
            range_end,
        } = outcome;
        let result = match result.map(Answer::decode) {
            Ok(Answer::NeedsOtherRanges) if self.needs_other_ranges(id.command) => return,
            Ok(Answer::Large(large)) => return self.on_large(id.command, large),
            answer => answer.map(|answer| self.reply_in(answer)),
        };
        let Some(index) = id.command.checked_sub(self.first) else {
            return;
        };
        let Some(entry) = self.queue.get_mut(index as usize) else {
            return;
        };
        let reply = match (&mut entry.stage, result) {
            (Stage::Download(_), result) => {
                return self.downloaded(id.command, result.map(Answer::Done))
            }
            (Stage::Single { spec, args }, Ok(reply)) if transaction::is_finished_here(spec) => {
                let (spec, args) = (*spec, std::mem::take(args));
                entry.stage = Stage::Answered { spec, args, reply };
                None
            }
            (Stage::Single { spec, args }, Ok(reply)) if blocking::may_block(spec, args) => {
                let (spec, mut args) = (*spec, args.clone());
                self.unless_blocked(id.command, spec, &mut args, reply)
            }
            (Stage::Single { .. }, Ok(reply)) => Some(reply),
            (Stage::Single { .. }, Err(error)) => Some(door_error(&error)),
            (Stage::Walk(walk), Ok(page)) => match walk.on_page(&page, &range_end) {
                AfterPage::Reply(reply) => Some(reply),
                AfterPage::Again => {
                    self.page_due = true;
                    None
                }
            },
            (Stage::Walk(walk), Err(error)) => Some(walk.fail(door_error(&error))),
            (Stage::Flush(flush), page) => {
                let reply = flush.on_page(id.part, page, &range_end);
                self.page_due = reply.is_none();
                reply
            }
            (
                Stage::Waiting { .. }
                | Stage::Together(_)
                | Stage::Answered { .. }
                | Stage::Others(_)
                | Stage::Executed(_)
                | Stage::Errand
                | Stage::Stream(_)
                | Stage::Done(_),
                _,
            ) => None,
        };
        if let Some(reply) = reply {
            self.take_reply(id.command, reply);
        }
    }

    /// As [`take_reply`](Self::take_reply), for a command whose stage no longer has its arguments.
    fn take_reply_to(&mut self, number: u64, reply: Bytes, args: Vec<Bytes>) {
        let entry = &mut self.queue[(number - self.first) as usize];
        if let Stage::Together(together) = &mut entry.stage {
            together.give_back(args);
        }
        self.take_reply(number, reply);
    }

    /// Takes in the whole reply to an unanswered command.
    fn take_reply(&mut self, number: u64, reply: Bytes) {
        if self.blocked_on.as_ref().is_some_and(|b| b.is(number)) {
            self.stop_block();
        }
        let entry = &mut self.queue[(number - self.first) as usize];
        self.expected.note(entry.context.command, reply.len());
        self.awaited_bytes -= std::mem::take(&mut entry.awaited_bytes);
        self.held_bytes += reply.len();
        entry.bytes += reply.len();
        let took_us = self.tally.turn_us().saturating_sub(entry.began_us);
        let done = std::mem::replace(&mut entry.stage, Stage::Done(reply));
        entry.did = done.does();
        self.note(|| done.args(), took_us);
        if matches!(done, Stage::Single { .. }) {
            self.queue[(number - self.first) as usize].was = Some(done);
        }
    }

    /// Lets other commands start when the walk, errand or `SORT` is answered. An earlier command may be among them, whose
    /// range was split meanwhile.
    fn end_walk(&mut self, now_ms: u64) {
        let index = self.walking.and_then(|n| n.checked_sub(self.first));
        let entry = index.and_then(|index| self.queue.get(index as usize));
        let is_answered =
            |entry: &Unanswered| matches!(entry.stage, Stage::Done(_) | Stage::Answered { .. });
        if entry.is_some_and(is_answered) {
            self.walking = None;
            self.page_due = false;
            self.give_time(now_ms);
        }
    }

    /// The token of a question or errand of command `number`. In a transaction, `place` is the
    /// position of the queued command that asks.
    fn token(kind: u64, number: u64, place: usize) -> u64 {
        let place = place as u64 & ((1 << PLACE_BITS) - 1);
        kind | place << NUMBER_BITS | number & ((1 << NUMBER_BITS) - 1)
    }

    /// The command that a [`token`](Self::token) belongs to, and the place.
    fn of_token(&mut self, token: u64) -> Option<(&mut Unanswered, usize)> {
        let place = token >> NUMBER_BITS & ((1 << PLACE_BITS) - 1);
        let ahead = token.wrapping_sub(self.first) & ((1 << NUMBER_BITS) - 1);
        let entry = self.queue.get_mut(usize::try_from(ahead).ok()?)?;
        Some((entry, place as usize))
    }

    /// What `CLIENT LIST` shows of the connection.
    fn holdings(&self) -> Holdings {
        Holdings {
            subscriptions: self.pubsub.counts(),
            queued: self.transaction.queued(),
            watched: self.transaction.watched(),
            watched_bytes: self.transaction.watched_bytes(),
            held_bytes: self.held_bytes,
            redirect: self.tracking.redirect(),
            broadcasts: self.tracking.broadcasts(),
        }
    }

    /// Starts the deadlines of waiting commands anew.
    fn give_time(&mut self, now_ms: u64) {
        for number in &self.waiting {
            let entry = &mut self.queue[(number - self.first) as usize];
            entry.deadline_ms = now_ms + self.door.config.deadline_ms;
        }
    }

    /// The number of the command that is being taken in, or else of the next one.
    fn next_number(&self) -> u64 {
        self.first + self.queue.len() as u64
    }

    fn context(&self) -> Context {
        let state = &self.state;
        Context {
            db: state.db,
            protocol: state.protocol,
            muted: state.muted || state.skip_one,
            remembered: self.tracking.remembers(),
            is_tracked: false,
            command: usize::MAX,
        }
    }
}
