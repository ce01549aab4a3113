//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`: queued commands and watched keys.
//!
//! A transaction is sent as one command to the range that holds all its keys ([`exec`]). It starts,
//! waits and starts over like any other command. Queued commands about the connection (`PING`,
//! `SELECT`, …) are answered here when the range has replied, and each reply takes its place in the
//! array. `PUBLISH` and `WAIT` then ask other nodes.
//!
//! Invariants:
//! - An `EXEC` carries the stamp of every `WATCH` before it. While a `WATCH` is unanswered, the
//!   connection takes in no further command ([`Session::accepts_more`]). After a failed `WATCH`,
//!   `EXEC` does nothing.
//! - The transaction's commands about the connection take effect only if the transaction was
//!   executed, and before the connection takes in any command behind the `EXEC`. The same holds for
//!   its messages: none is published if the transaction was not executed, or if its outcome is
//!   unknown.
//! - Messages leave in the order of their commands, those of scripts included. A range does not say which script has
//!   published what. So the router runs a transaction in which [a script follows a `PUBLISH`](MultiState::has_turns).
//! - Queued commands are bounded in number and bytes.

use super::pubsub::PeerQuery;
use super::{arity, array_of, scripting};
use crate::pubsub::PubSubHub;
use crate::reply as parse;
use crate::session::acl::rights::REFUSED;
use crate::session::acl::users::changes_users;
use crate::session::jobs::{CommandJob, JobContext, JobInput, JobStep};
use crate::session::pipeline::{CommandContext, CommandStage, PendingCommand, PipelineBarrier};
use crate::session::{LocalNodeTask, Session};
use crate::settings::{SettingValues, SettingsChange};
use BroadcastCommand::{Clients, Listen, Scripts};
use ConnectionCommand::{Client, Config, Hello, Ping, Quit, Reset};
use TransactionCommand::{Begin, Discard, Exec, Unwatch, Watch};
use bytes::Bytes;
use rangekv_model::memory::make;
use rangekv_model_redis::command_codec::{DecodedCommand, RespVersion, encode_command};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::exec::COMMANDS_MAX;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout};
use rangekv_model_redis::table::action::{
    BroadcastCommand, ChannelKind, ConnectionCommand, CrossNodeCommand, RouterAction,
    SubscriptionCommand, TransactionCommand,
};
use rangekv_model_redis::table::spec::{self, CommandFlags, CommandGroup, CommandSpec};
use rangekv_model_redis::table::subcommands;
use rangekv_model_redis::{exec, number, reply};
use rangekv_proto::Response;
use rangekv_router::stores::StoreSender;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

/// The state of a connection's transaction.
#[derive(Default)]
pub(crate) struct MultiState {
    /// `MULTI` was called.
    open: bool,
    /// A command could not be queued.
    failed: bool,
    queued: Vec<(&'static CommandSpec, Vec<Bytes>)>,
    queued_bytes: usize,
    /// The database of the last queued `SELECT`.
    pub selected: Option<u8>,
    /// A search is queued. It runs when the rest has taken effect, so no write may follow it.
    has_search: bool,
    /// Record keys with the stamps of their `WATCH`.
    watched: Vec<(Bytes, Bytes)>,
    /// `WATCH`es that failed or are unanswered.
    unconfirmed: usize,
    /// Number of a command that must be answered before the next command is taken in.
    awaited: Option<u64>,
    /// Number of the last `EXEC` in which a script follows a `PUBLISH`. It is awaited.
    with_turns: Option<u64>,
}

/// The next step of a command of this family.
pub(crate) enum MultiStep {
    Reply(Bytes),
    /// It is sent to a range, with this specification.
    Send(&'static CommandSpec),
    /// It goes on as if a range had answered this.
    Answered(Bytes),
}

/// The job of a transaction that was executed, and whose reply waits for nodes.
#[derive(Default)]
pub(crate) struct ExecReplyJob {
    protocol: RespVersion,
    /// Replies by place; empty where a reply is missing.
    places: Vec<Bytes>,
    /// Questions to other nodes, by place.
    asking: Vec<(usize, Box<PeerQuery>)>,
    /// Places of `CONFIG SET`s. Their changes are stored together, so all get the reply of the first.
    configuring: Vec<usize>,
    /// These changes, until they are stored.
    settings: SettingValues,
    /// Places without a reply.
    missing: usize,
}

impl CommandJob for ExecReplyJob {
    /// The connection takes in no command behind the `EXEC`, and all commands before it are answered.
    fn holds(&self) -> PipelineBarrier {
        PipelineBarrier::Nothing
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        let reply = match heard {
            JobInput::OwnNode { place, reply } => self.answered(place, reply),
            JobInput::OtherNode { place, response } => {
                self.heard(place, &response, &cx.frontend.pubsub)
            }
            JobInput::Call(_) | JobInput::Transaction(..) => None,
        };
        reply.map_or(JobStep::Running, JobStep::NodeReply)
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        self.asking.first().map(|(_, asking)| asking.until_ms)
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        let due_ms = self.next_timer(cx.is_first);
        if due_ms.is_none_or(|at_ms| cx.now_ms < at_ms) {
            return JobStep::Running;
        }
        let reply = self.give_up(&cx.frontend.pubsub);
        reply.map_or(JobStep::Running, JobStep::NodeReply)
    }
}

impl ExecReplyJob {
    /// Takes in another node's answer. Returns the whole reply if it was the last answer.
    fn heard(&mut self, place: usize, response: &Response, hub: &PubSubHub) -> Option<Bytes> {
        let at = self.asking.binary_search_by_key(&place, |it| it.0).ok()?;
        let reply = self.asking[at].1.heard(response, hub, self.protocol)?;
        self.answered(place, reply)
    }

    /// Takes in the reply at a place. Returns the whole reply if it was the last.
    fn answered(&mut self, place: usize, reply: Bytes) -> Option<Bytes> {
        let at = self.places.get_mut(place).filter(|at| at.is_empty())?;
        *at = reply;
        self.missing -= 1;
        if self.configuring.first() == Some(&place) {
            for &other in &self.configuring[1..] {
                self.places[other] = self.places[place].clone();
                self.missing -= 1;
            }
        }
        (self.missing == 0).then(|| array_of(self.protocol, &self.places))
    }

    /// Goes on without the nodes that have not answered. Returns the whole reply if nothing else is
    /// missing.
    fn give_up(&mut self, hub: &PubSubHub) -> Option<Bytes> {
        let mut whole = None;
        for (place, asking) in std::mem::take(&mut self.asking) {
            if self.places[place].is_empty() {
                whole = self.answered(place, asking.give_up(hub, self.protocol));
            }
        }
        whole
    }
}

impl MultiState {
    /// Whether the next command may be taken in.
    pub fn admits(&self) -> bool {
        self.awaited.is_none()
    }

    /// Whether this is the number of an `EXEC` in which a script follows a `PUBLISH`.
    pub fn has_turns(&self, number: u64) -> bool {
        self.with_turns == Some(number)
    }

    /// Number and bytes of the commands queued since `MULTI`; `None` outside a transaction.
    pub fn queued(&self) -> Option<(usize, usize)> {
        self.open.then_some((self.queued.len(), self.queued_bytes))
    }

    /// Frees the queued commands. The transaction can't be executed afterwards.
    pub fn drop_queued(&mut self) {
        self.failed |= self.open;
        (self.queued, self.queued_bytes) = (Vec::new(), 0);
    }

    /// Bytes of the watched keys and their stamps.
    pub fn watched_bytes(&self) -> usize {
        let watched = self.watched.iter();
        watched.map(|(key, stamp)| key.len() + stamp.len()).sum()
    }

    /// Number of watched keys.
    pub fn watched(&self) -> usize {
        self.watched.len()
    }

    /// Forgets everything but the awaited command.
    pub fn reset(&mut self) {
        *self = MultiState {
            awaited: self.awaited,
            ..MultiState::default()
        };
    }

    /// Takes in that a command was refused before it could be queued.
    pub fn fail(&mut self) {
        self.failed |= self.open;
    }

    /// Takes in that the command with this number is answered.
    pub fn answered(&mut self, number: u64) {
        if self.awaited == Some(number) {
            self.awaited = None;
        }
    }
}

/// Whether the command's reply goes through [`finish_first`](Session::finish_first).
pub(crate) fn is_finished_here(spec: &CommandSpec) -> bool {
    matches!(spec.action, RouterAction::Multi(_))
}

impl Session {
    /// The reply to a command between `MULTI` and `EXEC`; `None` if the command is handled as
    /// usual.
    pub(crate) fn queue(
        &mut self,
        found: Option<&'static CommandSpec>,
        args: &mut Vec<Bytes>,
        now_ms: u64,
    ) -> Option<Bytes> {
        // This applies outside a transaction, too.
        if found.is_some_and(|spec| {
            spec.action == RouterAction::Multi(Exec) && !spec.accepts(args.len())
        }) {
            self.transaction.reset();
            let why = "wrong number of arguments for 'exec' command";
            let text = format!("EXECABORT Transaction discarded because of: {why}");
            return Some(reply::error(&text));
        }
        if !self.transaction.open {
            return None;
        }
        let refusal = match found {
            None => Some(CommandError::unknown_command(args).to_reply()),
            Some(spec) if !spec.accepts(args.len()) => Some(arity(spec.name)),
            Some(spec) if is_never_queued(spec) => return None,
            // Redis checks subcommands before it queues a command, too.
            Some(spec) => match subcommands::check(spec, args) {
                Ok(()) => refusal(spec, args, self.transaction.has_search).or_else(|| {
                    let (selected, own) = (self.transaction.selected, self.state.db);
                    let db = selected.and_then(|it| own.layout.database(it));
                    self.out_of_memory(db.unwrap_or(own), spec, args)
                }),
                Err(error) => Some(error.to_reply()),
            },
        };
        let transaction = &mut self.transaction;
        let bytes: usize = args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum();
        let bytes_max = self.frontend.config.limits.request_bytes_max;
        let fits = transaction.queued.len() < COMMANDS_MAX
            && transaction.queued_bytes + bytes <= bytes_max;
        let refusal = refusal.or_else(|| {
            let limit = || format!("{COMMANDS_MAX} commands and {bytes_max} bytes");
            (!fits).then(|| reply::error(&format!("ERR a transaction has at most {}", limit())))
        });
        if refusal.is_some() {
            transaction.failed = true;
            return refusal;
        }
        transaction.queued_bytes += bytes;
        if let Some(spec) = found {
            let db = selected(self.state.db.layout, args);
            transaction.selected = db.map(|it| it.number).or(transaction.selected);
            transaction.has_search |= spec.group == CommandGroup::Search;
            let db = transaction.selected.unwrap_or(self.state.db.number);
            if spec.action == RouterAction::Forward && !spec.is_readonly() {
                self.count_write(db, args, now_ms);
            }
            self.transaction.queued.push((spec, std::mem::take(args)));
        }
        Some(reply::simple("QUEUED"))
    }

    /// Handles a command of this family. Its number of arguments is right.
    pub(crate) fn transaction_command(
        &mut self,
        action: TransactionCommand,
        spec: &'static CommandSpec,
        args: &mut Vec<Bytes>,
        context: CommandContext,
    ) -> MultiStep {
        let transaction = &mut self.transaction;
        MultiStep::Reply(match (action, transaction.open) {
            (Begin, true) => reply::error("ERR MULTI calls can not be nested"),
            (Begin, false) => {
                transaction.open = true;
                self.invalidations.forget_targets();
                reply::ok()
            }
            (Watch, true) => reply::error("ERR WATCH inside MULTI is not allowed"),
            (Watch, false) => {
                transaction.unconfirmed += 1;
                return MultiStep::Send(spec);
            }
            (Unwatch, _) | (Discard, true) => {
                transaction.reset();
                reply::ok()
            }
            (Discard | Exec, false) => {
                let name = spec.name.to_ascii_uppercase();
                reply::error(&format!("ERR {name} without MULTI"))
            }
            (Exec, true) => return self.exec(args, context),
        })
    }

    fn exec(&mut self, args: &mut Vec<Bytes>, context: CommandContext) -> MultiStep {
        let mut transaction = std::mem::take(&mut self.transaction);
        self.transaction.awaited = transaction.awaited;
        if transaction.failed || transaction.unconfirmed > 0 {
            return MultiStep::Reply(reply::error(ABORTED));
        }
        let mut db = context.db;
        for (spec, queued) in &transaction.queued {
            db = selected(db.layout, queued).unwrap_or(db);
            if let Some(error) = self.out_of_memory(db, spec, queued) {
                let why = [
                    b"-EXECABORT Transaction discarded because of: ",
                    &error[1..],
                ];
                return MultiStep::Reply(why.concat().into());
            }
        }
        let mut db = context.db;
        let mut to_range = !transaction.watched.is_empty();
        let mut to_frontend = false;
        let mut sent_as = &exec::READS;
        let mut publishes = false;
        let number = self.pipeline.next_number();
        let mut commands = Vec::with_capacity(transaction.queued.len());
        for (place, (spec, queued)) in transaction.queued.iter_mut().enumerate() {
            if let Some(error) = self.refuse_queued(spec, db.number, queued) {
                let refused = [REFUSED.into(), error];
                commands.push(encode_command(context.protocol, db, &refused));
                to_frontend = true;
                continue;
            }
            self.audit(spec, queued, Some(place));
            self.expect_deletion(spec, queued, db.number, Some(place));
            if spec.group == CommandGroup::Scripting {
                self.attach_rights(queued);
                scripting::resolve(&self.frontend.pubsub, queued);
                // A short call has become its script and its user's rights. It is copied here and into the `EXEC`.
                make(2 * queued.iter().map(Bytes::len).sum::<usize>());
                if publishes {
                    self.transaction.with_turns = Some(number);
                }
            }
            publishes |= spec.action.publishes();
            commands.push(encode_command(context.protocol, db, queued));
            if exec::is_for_router(spec, queued) {
                to_frontend = true;
                // Behind a SELECT the commands use another database.
                db = selected(db.layout, queued).unwrap_or(db);
            } else {
                to_range = true;
                if !spec.is_readonly() {
                    sent_as = &exec::WRITES;
                }
            }
        }
        *args = exec::arguments(&transaction.watched, commands);
        // Only what is sent to a range can be held.
        to_range |= publishes && self.frontend.pubsub.pause.is_on();
        if to_frontend {
            self.transaction.awaited = Some(number);
        }
        if to_range {
            return MultiStep::Send(sent_as);
        }
        let places = vec![reply::nil(context.protocol); transaction.queued.len()];
        MultiStep::Answered(array_of(context.protocol, &places))
    }

    /// Awaits a command if it is a `WATCH`, or if it changes users or settings. Scripts are looked up and
    /// remembered when they are taken in, so they wait for a `SCRIPT` as well. A `SCRIPT LOAD` has had its effect here already.
    pub(crate) fn await_reply(&mut self, command: &PendingCommand) {
        let (spec, args, number) = (command.spec, &command.args, command.number);
        let is_awaited = match spec.action {
            RouterAction::Multi(Watch)
            | RouterAction::Node(CrossNodeCommand::ConfigSet | CrossNodeCommand::ChangeUsers) => {
                true
            }
            // It takes the rights of the user when it starts, and a `RESET` behind it would give it those of `default`.
            RouterAction::Node(CrossNodeCommand::Search(_)) => !self.login.is_free,
            // They change the connection when they run.
            RouterAction::Broadcast(Clients | Listen(_)) => true,
            // It must neither show nor remove the refusals of later commands.
            RouterAction::Broadcast(BroadcastCommand::AclLog) => true,
            RouterAction::Broadcast(Scripts) => !args[1].eq_ignore_ascii_case(b"load"),
            _ => false,
        };
        if is_awaited {
            self.transaction.awaited = Some(number);
        }
    }

    /// Makes the reply to the first command, a transaction or a `WATCH`, from the ranges' answer. All earlier replies have
    /// gone out.
    pub(crate) fn finish_first(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        let Some(CommandStage::Answered(reply)) = self.pipeline.first_stage() else {
            return;
        };
        let (number, reply) = (self.pipeline.first(), reply.clone());
        let command = self.pipeline.command_mut(number);
        let command = command.expect("an answered entry has its command");
        let (spec, context) = (command.spec, command.context);
        let args = std::mem::take(&mut command.args);
        let stage = match spec.action {
            RouterAction::Multi(Watch) => CommandStage::Done(self.watched(&args, reply, context)),
            _ => self.executed(&args, reply, context, now_ms, stores),
        };
        self.pipeline.set_stage(number, stage, now_ms);
    }

    fn watched(&mut self, args: &[Bytes], reply: Bytes, context: CommandContext) -> Bytes {
        let stamps: Vec<(Bytes, Bytes)> = match (parse::bulk(&reply), parse::array(&reply)) {
            (Some(Some(stamp)), _) => {
                let key = |key: &Bytes| (keys::record_key(context.db, key), stamp.clone());
                args[1..].iter().map(key).collect()
            }
            // Keys of several ranges, each with its stamp.
            (_, Some(pairs)) => {
                let bulk = |reply| parse::bulk(reply).flatten().unwrap_or_default();
                let pairs = pairs.as_chunks().0.iter();
                pairs.map(|[key, stamp]| (bulk(key), bulk(stamp))).collect()
            }
            _ => return reply,
        };
        let transaction = &mut self.transaction;
        transaction.unconfirmed = transaction.unconfirmed.saturating_sub(1);
        for (key, stamp) in stamps {
            // The first WATCH of a key counts.
            if transaction.watched.iter().all(|(known, _)| *known != key) {
                transaction.watched.push((key, stamp));
            }
        }
        reply::ok()
    }

    /// Answers the transaction's commands that are for the frontend, each in its place.
    fn executed(
        &mut self,
        args: &[Bytes],
        reply: Bytes,
        context: CommandContext,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        // `exec` has noted whether the frontend answers any of the commands.
        if self.transaction.awaited != Some(self.pipeline.first()) {
            return CommandStage::Done(reply);
        }
        let commands: Vec<DecodedCommand> = exec::commands(args).unwrap_or_default();
        let is_for_frontend = |command: &DecodedCommand| exec::is_answered_by_router(&command.args);
        let places = match parse::array(&reply) {
            Some(places) if commands.iter().any(is_for_frontend) => places,
            _ => return CommandStage::Done(reply),
        };
        if commands.len() != places.len() {
            let text = "ERR a range answered with another number of replies";
            return CommandStage::Done(reply::error(text));
        }
        let mut executed = ExecReplyJob {
            protocol: context.protocol,
            places,
            ..ExecReplyJob::default()
        };
        // The transaction is at the front of the pipeline.
        let number = self.pipeline.first();
        let queued = commands.iter().enumerate();
        for (place, command) in queued.filter(|(_, it)| is_for_frontend(it)) {
            let reply = self.answer_queued(command, place, &mut executed, now_ms, stores);
            self.pass_turn(stores);
            executed.missing += usize::from(reply.is_none());
            executed.places[place] = reply.unwrap_or_default();
        }
        if let Some(&place) = executed.configuring.first() {
            let (values, password) = (std::mem::take(&mut executed.settings), None);
            let store = LocalNodeTask::Settings(SettingsChange { values, password });
            if let Some(reply) = self.request(store, number, place) {
                executed.answered(place, reply);
            }
        }
        self.track_executed(&commands);
        // The user or its rights may have changed since `EXEC` was checked.
        if !self.may_listen() {
            self.revoke();
        }
        if executed.missing == 0 {
            return CommandStage::Done(array_of(executed.protocol, &executed.places));
        }
        // The reply may confirm subscriptions that have messages already.
        self.pubsub.behind_reply.get_or_insert_default();
        CommandStage::running(executed)
    }

    /// Answers the command at `place` of the executed transaction. `None` = the reply comes later, to `job`.
    fn answer_queued(
        &mut self,
        command: &DecodedCommand,
        place: usize,
        job: &mut ExecReplyJob,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<Bytes> {
        use RouterAction::{Broadcast, Local, Multi, Node, Server, Subscription};
        let (args, number) = (&command.args, self.pipeline.first());
        let row = match spec::lookup(&args[0]) {
            Some(spec) => subcommands::row(spec, args),
            None if args[0] == REFUSED => return Some(args[1].clone()),
            None => return Some(CommandError::unknown_command(args).to_reply()),
        };
        let selects = |db: Database| selected(db.layout, args).is_some();
        match row.action {
            // Only `UNWATCH` is queued.
            Multi(_) => Some(reply::ok()),
            Subscription(SubscriptionCommand::Start(ChannelKind::Shard)) => Some(reply::error(
                "ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client",
            )),
            // As in Redis, all confirmations stand in the place of one reply.
            Subscription(action) => Some(self.change_subscriptions(action, row, args)),
            Local(Config) | Node(CrossNodeCommand::ConfigSet) => {
                let reply = self.queued_config(args, &mut job.settings);
                job.configuring.extend(reply.is_none().then_some(place));
                reply
            }
            Broadcast(action) => {
                let asked = self.ask(number, place, action, args, now_ms, stores);
                asked.map_err(|query| job.asking.push((place, query))).ok()
            }
            Node(CrossNodeCommand::Wait) => self.count_replicas(number, place, args, job.protocol),
            Node(CrossNodeCommand::Search(name)) => {
                let search = self.search(name, args, command.db, job.protocol);
                self.request(search, number, place)
            }
            // An earlier command of the transaction may have subscribed.
            Local(ping @ Ping) => {
                let pong = self.in_subscriber_mode(row, args);
                pong.or_else(|| Some(self.connection_command(ping, args, now_ms)))
            }
            // `databases` was raised meanwhile. The commands behind this `SELECT` have run without it.
            Local(_) if selects(self.state.db) && !selects(command.db) => {
                Some(CommandError::DatabaseOutOfRange.to_reply())
            }
            Local(action) => Some(self.connection_command(action, args, now_ms)),
            Server(action) => {
                let (Ok(reply) | Err(reply)) = self.server_command(action, row, args);
                Some(reply)
            }
            Node(_) | RouterAction::Forward | RouterAction::Get | RouterAction::Keyspace(_) => {
                Some(not_allowed())
            }
        }
    }
}

/// Whether the command is handled as usual even between `MULTI` and `EXEC`.
fn is_never_queued(spec: &CommandSpec) -> bool {
    match spec.action {
        RouterAction::Multi(action) => action != Unwatch,
        action => matches!(action, RouterAction::Local(Reset | Quit)),
    }
}

/// Why a command that exists cannot be part of a transaction.
fn refusal(spec: &'static CommandSpec, args: &[Bytes], follows_search: bool) -> Option<Bytes> {
    let spec = subcommands::row(spec, args);
    let refuse = |why: &str| Some(reply::error(&format!("ERR '{}' {why}", spec.name)));
    let replies = |subcommand: &Bytes| subcommand.eq_ignore_ascii_case(b"reply");
    match spec.action {
        // They change how replies are written, the transaction's own reply included.
        RouterAction::Local(Hello) => Some(not_allowed()),
        RouterAction::Local(Client) if args.get(1).is_some_and(replies) => Some(not_allowed()),
        _ if spec.flags.contains(CommandFlags::NO_MULTI) => Some(not_allowed()),
        // They ask other nodes after the transaction was executed.
        RouterAction::Node(CrossNodeCommand::Wait) => None,
        RouterAction::Node(CrossNodeCommand::Search(_)) if spec.is_readonly() => None,
        _ if follows_search && !spec.is_readonly() && !exec::is_answered_by_router(args) => {
            refuse("can't follow a search in a transaction, since it may write")
        }
        _ if changes_users(spec, args) => Some(reply::error(
            "ERR users and passwords can't be changed inside a transaction",
        )),
        RouterAction::Node(CrossNodeCommand::ConfigSet) => None,
        // Their effects are not undone.
        RouterAction::Node(_) => refuse("can't be part of a transaction"),
        _ => None,
    }
}

fn not_allowed() -> Bytes {
    reply::error("ERR Command not allowed inside a transaction")
}

/// The database that a `SELECT` chooses; `None` for other commands.
pub(crate) fn selected(layout: DatabaseLayout, args: &[Bytes]) -> Option<Database> {
    if !args[0].eq_ignore_ascii_case(b"select") {
        return None;
    }
    layout.database(number::parse_int(args.get(1)?)?)
}
