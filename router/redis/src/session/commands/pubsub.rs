//! Pub/Sub commands of one connection. Replies and error texts are those of Redis 7.4.
//!
//! - `SUBSCRIBE` and its relatives run when all earlier commands of the connection are answered. Until then the
//!   connection takes in no further command. So confirmations precede the messages, and a RESP2 connection is in
//!   subscriber mode for the commands that follow.
//! - `PUBLISH` runs after the connection's earlier commands on data, so a subscriber that hears of a write can read it.
//!   It replies when all other nodes have answered, or after [`Config::others_ms`](crate::session::Config::others_ms), and
//!   counts the subscribers of the nodes that answered.
//! - A subscriber gets its own message behind the reply to its `PUBLISH`. That command therefore runs when all earlier ones are answered.
//! - `PUBSUB` asks the whole cluster in the same way.
//! - Between `MULTI` and `EXEC`, all these commands are queued. They run when the transaction has been executed
//!   ([`super::transaction`]).
//! - No message is written into a reply that has begun, or before that of a transaction that has taken effect.

use super::kill::{self, KillReplyRule};
use super::{help, scripting};
use crate::pubsub::wire::{bulk, header};
use crate::pubsub::{
    ChannelKind, PubSubHub, PubSubOutbox, PubSubRequest, PubSubResponse, SWITCH_MASTER,
};
use crate::reply as parse;
use crate::session::jobs::{CommandJob, JobContext, JobInput, JobStep};
use crate::session::pipeline::{
    CommandStage, KeysUsed, PendingCommand, PipelineBarrier, StartCondition,
};
use crate::session::{Session, token};
use crate::users::acl_log;
use RouterAction::{Local, Multi, Subscription};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::script::messages::ScriptMessage;
use rangekv_model_redis::table::action::{
    BroadcastCommand, ConnectionCommand, RouterAction, SubscriptionCommand, TransactionCommand,
};
use rangekv_model_redis::table::spec::{CommandFlags, CommandSpec};
use rangekv_proto::{Response, StoreId};
use rangekv_router::stores::StoreSender;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::repeat;
use std::sync::Arc;

/// Messages are moved to the buffer of replies until it holds this many bytes.
const MOVED_BYTES: usize = 256 << 10;
const HELP: &[&str] = &[
    "CHANNELS [<pattern>]",
    "    Answers the channels with subscribers, or those that match a pattern.",
    "NUMPAT",
    "    Answers how many patterns have subscribers.",
    "NUMSUB [<channel> ...]",
    "    Answers how many subscribers channels have, without those of patterns.",
    "SHARDCHANNELS [<pattern>]",
    "    Answers the shard channels with subscribers, or those that match a pattern.",
    "SHARDNUMSUB [<shardchannel> ...]",
    "    Answers how many subscribers shard channels have.",
];

/// The subscriptions of a connection. They end with the connection.
pub(crate) struct Subscriptions {
    hub: Arc<PubSubHub>,
    /// The connection's id.
    id: u64,
    names: [BTreeSet<Bytes>; 3],
    /// Created with the first subscription.
    outbox: Option<Arc<PubSubOutbox>>,
    /// Bytes of messages that still wait in the outbox.
    left: usize,
    /// Since when `left` has been above the soft limit.
    over_since_ms: Option<u64>,
    /// What others are to hear of this connection's scripts that have taken effect.
    pub unsent: VecDeque<ScriptMessage>,
    /// The messages of scripts that were answered before earlier commands, by the commands' numbers.
    pub early: BTreeMap<u64, Vec<ScriptMessage>>,
    /// Messages that follow the reply at the front of the pipeline; `None` = messages need not wait for it.
    pub behind_reply: Option<BytesMut>,
}

/// A question to other nodes, and the job of a command that asks one.
pub(crate) struct PeerQuery {
    answer: PubSubResponse,
    /// Nodes that have not answered.
    missing: usize,
    /// A node has answered with an error.
    has_failed: bool,
    /// The reply is made without the missing nodes at this time.
    pub until_ms: u64,
    reply_format: ReplyFormat,
}

/// The question of a command to all nodes and the form of its reply, or the reply itself if it asks nothing.
pub(crate) type QuestionOrReply = Result<(PubSubRequest, ReplyFormat), Bytes>;

/// The form of the reply that is made from an answer.
pub(crate) enum ReplyFormat {
    Published,
    /// The hash of a script.
    Loaded(Bytes),
    Flushed,
    /// This is the reply, and the others know of it.
    Told(Bytes),
    Killed,
    /// Of `CLIENT KILL` and `CLIENT UNBLOCK`.
    KillCount(KillReplyRule),
    Names,
    HowManyNames,
    /// The most entries, and the time in ms since the Unix epoch.
    AclLog(usize, u64),
    /// The channels that were asked for.
    Counts(Vec<Bytes>),
}

impl Subscriptions {
    pub(crate) fn new(hub: Arc<PubSubHub>, id: u64) -> Self {
        Subscriptions {
            hub,
            id,
            names: Default::default(),
            outbox: None,
            left: 0,
            over_since_ms: None,
            unsent: VecDeque::new(),
            early: BTreeMap::new(),
            behind_reply: None,
        }
    }

    /// The numbers of subscriptions to channels, patterns and shard channels.
    pub(crate) fn counts(&self) -> [usize; 3] {
        [0, 1, 2].map(|space| self.names[space].len())
    }

    /// All subscriptions.
    pub(crate) fn all(&self) -> impl Iterator<Item = (ChannelKind, &Bytes)> {
        let spaces = ChannelKind::ALL.into_iter();
        spaces.flat_map(|space| repeat(space).zip(&self.names[space as usize]))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.names.iter().all(BTreeSet::is_empty)
    }

    /// The number in a confirmation: subscriptions to shard channels, or to channels and patterns.
    fn count(&self, space: ChannelKind) -> usize {
        let [channels, patterns, shard_channels] = self.counts();
        match space {
            ChannelKind::Shard => shard_channels,
            ChannelKind::Channel | ChannelKind::Pattern => channels + patterns,
        }
    }

    /// Ends all subscriptions. Messages that already wait for the connection stay.
    pub(crate) fn end(&mut self) {
        for space in ChannelKind::ALL {
            for name in std::mem::take(&mut self.names[space as usize]) {
                self.hub.registry.write().unsubscribe(space, &name, self.id);
            }
        }
    }
}

impl Drop for Subscriptions {
    fn drop(&mut self) {
        self.end();
        if let Some(outbox) = &self.outbox {
            outbox.close();
        }
    }
}

impl Session {
    /// Whether messages wait until the buffer of replies is written.
    pub fn has_messages(&self) -> bool {
        self.pubsub.left > 0 && self.pubsub.behind_reply.is_none()
    }

    /// Whether the last command taken in must run before the next is taken in.
    pub(crate) fn awaits_subscription(&self) -> bool {
        let last = self.pipeline.last_waiting();
        last.is_some_and(|command| matches!(command.spec.action, Subscription(_)))
    }

    /// The reply in the subscriber mode of RESP2 to a command that is refused or answered
    /// differently there.
    pub(crate) fn in_subscriber_mode(&self, spec: &CommandSpec, args: &[Bytes]) -> Option<Bytes> {
        if self.state.protocol == RespVersion::Resp3 || self.pubsub.is_empty() {
            return None;
        }
        if spec.action == Local(ConnectionCommand::Ping) && args.len() <= 2 {
            let mut reply = ReplyWriter::new(RespVersion::Resp2);
            let text = args.get(1).map_or(&b""[..], |text| text);
            reply.array(2).bulk(b"pong").bulk(text);
            return Some(reply.finish());
        }
        use ConnectionCommand::{Ping, Quit, Reset};
        if let Subscription(_) | Local(Ping | Quit | Reset) = spec.action {
            return None;
        }
        let mut name = spec.name.to_owned();
        if let (true, Some(sub)) = (spec.flags.contains(CommandFlags::CONTAINER), args.get(1)) {
            name.push('|');
            name.push_str(&String::from_utf8_lossy(sub).to_ascii_lowercase());
        }
        let said = match spec.action {
            Multi(TransactionCommand::Exec) => "EXECABORT Transaction discarded because of:",
            _ => "ERR",
        };
        Some(reply::error(&format!(
            "{said} Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
             RESET are allowed in this context"
        )))
    }

    /// Runs `SUBSCRIBE` or one of its relatives outside a transaction.
    pub(crate) fn start_subscription(
        &mut self,
        action: SubscriptionCommand,
        command: &PendingCommand,
    ) -> CommandStage {
        if !self.may_start(command, StartCondition::AllReplies) {
            return CommandStage::Waiting;
        }
        let confirmations = self.change_subscriptions(action, command.spec, &command.args);
        if matches!(action, SubscriptionCommand::End(_)) {
            // No message of a subscription follows its end.
            self.take_all();
        }
        self.output.buffer.extend_from_slice(&confirmations);
        // Confirmations are no replies: they are written whatever CLIENT REPLY says.
        CommandStage::Done(Bytes::new())
    }

    /// Runs a command that asks all nodes. Returns the reply, or the question that they have yet to answer.
    pub(crate) fn ask(
        &mut self,
        number: u64,
        place: usize,
        action: BroadcastCommand,
        args: &[Bytes],
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Result<Bytes, Box<PeerQuery>> {
        // What earlier scripts have published comes first.
        self.send_messages(stores);
        let protocol = self.state.protocol;
        let mut others = stores.others();
        let (ask, reply_format) = match self.question(action, args, &mut others, now_ms) {
            Ok(question) => question,
            Err(reply) => return Ok(reply),
        };
        let hub = &self.pubsub.hub;
        let answer = match &ask {
            PubSubRequest::Publish {
                shard,
                channel,
                payload,
            } => PubSubResponse::Count(hub.publish(*shard, channel, payload)),
            ask => hub.answer(ask),
        };
        if others.is_empty() {
            return Ok(reply_format.reply(&answer, protocol));
        }
        let asking = PeerQuery {
            answer,
            missing: others.len(),
            has_failed: false,
            until_ms: now_ms + self.frontend.config.others_ms,
            reply_format,
        };
        let token = token::new(token::QUESTION, number, place);
        hub.send(&others, &ask, stores, (&self.sink, token));
        Err(Box::new(asking))
    }

    /// What a command asks, or its reply if it asks nothing. Leaves in `others` the nodes to ask.
    fn question(
        &mut self,
        action: BroadcastCommand,
        args: &[Bytes],
        others: &mut Vec<StoreId>,
        now_ms: u64,
    ) -> QuestionOrReply {
        let protocol = self.state.protocol;
        match action {
            BroadcastCommand::Publish(_) if args[1] == SWITCH_MASTER => Err(reply::error(
                "ERR only sentinels publish to '+switch-master'",
            )),
            BroadcastCommand::Publish(space) => {
                let ask = PubSubRequest::Publish {
                    shard: space == ChannelKind::Shard,
                    channel: args[1].clone(),
                    payload: args[2].clone(),
                };
                Ok((ask, ReplyFormat::Published))
            }
            BroadcastCommand::AclLog => self.acl_log_question(args),
            BroadcastCommand::KillFunction => Ok((PubSubRequest::KillScripts, ReplyFormat::Killed)),
            BroadcastCommand::Clients => match &args[1].to_ascii_lowercase()[..] {
                b"kill" => self.kill_question(args, others, now_ms),
                b"unblock" => kill::unblock_question(args, others),
                _ => self.pause_question(args),
            },
            BroadcastCommand::Listen(local) => match self.connection_command(local, args, now_ms) {
                reply if parse::is_error(&reply) => Err(reply),
                reply => Ok((self.frontend.pubsub.greeting(), ReplyFormat::Told(reply))),
            },
            BroadcastCommand::Scripts => scripting::question(&self.pubsub.hub, args, protocol),
            BroadcastCommand::Subscribers => introspection(args, protocol),
        }
    }

    /// Disconnects a client that was above the soft limit for too long.
    pub(crate) fn pubsub_timer(&mut self, now_ms: u64) {
        let is_due = self.next_pubsub_timer().is_some_and(|at| at <= now_ms);
        if let Some(outbox) = self.pubsub.outbox.as_ref().filter(|_| is_due) {
            self.pubsub.over_since_ms = None;
            outbox.cut_off();
        }
    }

    /// The latest time for the next call of [`pubsub_timer`](Self::pubsub_timer).
    pub(crate) fn next_pubsub_timer(&self) -> Option<u64> {
        Some(self.pubsub.over_since_ms? + self.pubsub.outbox.as_ref()?.limit.soft_ms)
    }

    /// Moves messages to the buffer of replies until it is full.
    pub(crate) fn take_messages(&mut self, now_ms: u64) {
        self.release_changes();
        let Some(outbox) = self.client.outbox.get().cloned() else {
            return;
        };
        let protocol = self.state.protocol;
        let before = self.output.buffer.len();
        let left = outbox.take(self.messages_buffer(), MOVED_BYTES, protocol);
        // Other users send these messages, so they don't count towards this user's limit.
        if let Some(throttle) = &mut self.throttle {
            throttle.replies_bytes += self.output.buffer.len() - before;
        }
        let pubsub = &mut self.pubsub;
        pubsub.left = left;
        pubsub.outbox.get_or_insert_with(|| outbox.clone());
        let since_ms = pubsub.over_since_ms.unwrap_or(now_ms);
        pubsub.over_since_ms = (left > outbox.limit.soft_bytes).then_some(since_ms);
        if self.ending.is_closing {
            self.end_subscriptions();
        }
    }

    /// Ends all subscriptions, and moves the messages so far to the buffer.
    pub(crate) fn end_subscriptions(&mut self) {
        self.pubsub.end();
        self.take_all();
    }

    fn take_all(&mut self) {
        if let Some(outbox) = self.pubsub.outbox.clone() {
            let protocol = self.state.protocol;
            self.pubsub.left = outbox.take(self.messages_buffer(), usize::MAX, protocol);
            self.pubsub.over_since_ms = None;
        }
    }

    /// Where messages are written now.
    fn messages_buffer(&mut self) -> &mut BytesMut {
        if self.is_streaming() {
            self.pubsub.behind_reply.get_or_insert_default();
        }
        let behind_reply = self.pubsub.behind_reply.as_mut();
        behind_reply.unwrap_or(&mut self.output.buffer)
    }

    /// Runs `SUBSCRIBE` or one of its relatives, and returns the confirmations. The caller writes them before it
    /// takes further messages of new subscriptions.
    pub(crate) fn change_subscriptions(
        &mut self,
        action: SubscriptionCommand,
        spec: &CommandSpec,
        args: &[Bytes],
    ) -> Bytes {
        let (SubscriptionCommand::Start(space) | SubscriptionCommand::End(space)) = action;
        let (pubsub, protocol) = (&mut self.pubsub, self.state.protocol);
        let names = match &args[1..] {
            [] => pubsub.names[space as usize].iter().cloned().collect(),
            names => names.to_vec(),
        };
        let mut out = BytesMut::new();
        let mut confirm = |name: Option<&Bytes>, count: usize| {
            header(&mut out, push_byte(protocol), 3);
            bulk(&mut out, spec.name.as_bytes());
            match name {
                Some(name) => bulk(&mut out, name),
                None => out.extend_from_slice(&reply::nil(protocol)),
            }
            header(&mut out, b':', count);
        };
        if names.is_empty() {
            confirm(None, pubsub.count(space));
        }
        for name in &names {
            let known = &mut pubsub.names[space as usize];
            if matches!(action, SubscriptionCommand::End(_)) {
                if known.remove(name) {
                    let mut registry = pubsub.hub.registry.write();
                    registry.unsubscribe(space, name, pubsub.id);
                }
            } else if known.insert(Bytes::copy_from_slice(name)) {
                let outbox = self.client.outbox(&self.frontend);
                let mut registry = pubsub.hub.registry.write();
                registry.subscribe(space, name, pubsub.id, outbox.clone());
                pubsub.outbox = Some(outbox);
            }
            confirm(Some(name), pubsub.count(space));
        }
        out.freeze()
    }
}

impl CommandJob for PeerQuery {
    /// The commands behind a `MONITOR` or `CLIENT TRACKING` may rely on the other nodes knowing of it.
    fn holds(&self) -> PipelineBarrier {
        match self.reply_format {
            ReplyFormat::Told(_) => PipelineBarrier::AllCommands,
            _ => PipelineBarrier::Nothing,
        }
    }

    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> JobStep {
        let JobInput::OtherNode { response, .. } = heard else {
            return JobStep::Running;
        };
        let reply = self.heard(&response, &cx.frontend.pubsub, cx.command.context.protocol);
        reply.map_or(JobStep::Running, JobStep::NodeReply)
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        Some(self.until_ms)
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        if cx.now_ms < self.until_ms {
            return JobStep::Running;
        }
        JobStep::NodeReply(self.give_up(&cx.frontend.pubsub, cx.command.context.protocol))
    }
}

impl PeerQuery {
    /// Starts a command that asks all nodes.
    pub(crate) fn start(
        session: &mut Session,
        action: BroadcastCommand,
        command: &PendingCommand,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        let may_hear_itself =
            matches!(action, BroadcastCommand::Publish(_)) && !session.pubsub.is_empty();
        let waits_for = if may_hear_itself {
            StartCondition::AllReplies
        } else {
            StartCondition::AllCalls
        };
        if !session.may_start(command, waits_for) {
            return CommandStage::Waiting;
        }
        let asked = session.ask(command.number, 0, action, &command.args, now_ms, stores);
        if may_hear_itself {
            session.pubsub.behind_reply.get_or_insert_default();
            session.take_messages(now_ms);
        }
        match asked {
            // The reply must pass through the pipeline, for the messages to follow it.
            Ok(reply) if may_hear_itself => CommandStage::Answered(reply),
            Ok(reply) => CommandStage::Done(reply),
            Err(asking) => CommandStage::Running(asking),
        }
    }

    /// Takes in a node's answer. Returns the reply if it was the last answer.
    pub(crate) fn heard(
        &mut self,
        response: &Response,
        hub: &PubSubHub,
        protocol: RespVersion,
    ) -> Option<Bytes> {
        let answer = response.as_ref().ok().and_then(PubSubResponse::decode);
        if !answer.is_some_and(|answer| self.answer.add(answer)) {
            self.has_failed = true;
            self.unheard(1, hub);
        }
        self.missing -= 1;
        (self.missing == 0).then(|| self.reply(protocol))
    }

    /// The reply without the nodes that have not answered.
    pub(crate) fn give_up(&self, hub: &PubSubHub, protocol: RespVersion) -> Bytes {
        self.unheard(self.missing, hub);
        self.reply(protocol)
    }

    /// Counts `nodes` that did not answer for a message.
    fn unheard(&self, nodes: usize, hub: &PubSubHub) {
        if matches!(self.reply_format, ReplyFormat::Published) {
            (0..nodes).for_each(|_| hub.unreached());
        }
    }

    fn reply(&self, protocol: RespVersion) -> Bytes {
        match (&self.reply_format, &self.answer) {
            (ReplyFormat::KillCount(reached), PubSubResponse::Count(count)) => {
                reached.reply(*count, self.missing == 0 && !self.has_failed)
            }
            (reply_format, answer) => reply_format.reply(answer, protocol),
        }
    }
}

impl ReplyFormat {
    pub(crate) fn reply(&self, answer: &PubSubResponse, protocol: RespVersion) -> Bytes {
        match (self, answer) {
            (Self::Published, PubSubResponse::Count(count)) => reply::int(*count as i64),
            (Self::Loaded(name), _) => reply::bulk(name),
            (Self::KillCount(reached), PubSubResponse::Count(count)) => reached.reply(*count, true),
            (Self::Told(reply), _) => reply.clone(),
            (Self::Killed, PubSubResponse::Count(0)) => {
                reply::error("NOTBUSY No scripts in execution right now.")
            }
            (Self::Flushed | Self::Killed, _) => reply::ok(),
            (Self::HowManyNames, PubSubResponse::Names(names)) => reply::int(names.len() as i64),
            (Self::AclLog(count, unix_ms), PubSubResponse::Names(entries)) => {
                acl_log::reply(entries, *count, *unix_ms, protocol)
            }
            (Self::Names, PubSubResponse::Names(names)) => {
                let mut out = ReplyWriter::new(protocol);
                out.bulks(names);
                out.finish()
            }
            (Self::Counts(channels), PubSubResponse::Counts(counts)) => {
                let mut out = ReplyWriter::new(protocol);
                out.array(channels.len() * 2);
                for (channel, count) in channels.iter().zip(counts) {
                    out.bulk(channel).int(*count as i64);
                }
                out.finish()
            }
            // A node's own answer fits its question, and only fitting answers are added to it.
            _ => reply::error("ERR a node's answer does not fit its question"),
        }
    }
}

/// The question of a `PUBSUB` command to other nodes, or its reply if it asks none.
pub(crate) fn introspection(args: &[Bytes], protocol: RespVersion) -> QuestionOrReply {
    let lower = args[1].to_ascii_lowercase();
    let shard = lower.starts_with(b"shard");
    match (&lower[..], &args[2..]) {
        (b"channels" | b"shardchannels", [] | [_]) => {
            let pattern = args.get(2).cloned();
            let ask = PubSubRequest::Channels { shard, pattern };
            Ok((ask, ReplyFormat::Names))
        }
        (b"channels" | b"shardchannels", _) => {
            Err(CommandError::subcommand_syntax("PUBSUB", &args[1]).to_reply())
        }
        (b"numsub" | b"shardnumsub", channels) => {
            let channels = channels.to_vec();
            let reply_format = ReplyFormat::Counts(channels.clone());
            Ok((PubSubRequest::Subscribers { shard, channels }, reply_format))
        }
        (b"numpat", _) => Ok((PubSubRequest::Patterns, ReplyFormat::HowManyNames)),
        _ => Err(help(protocol, "PUBSUB", HELP)),
    }
}

fn push_byte(protocol: RespVersion) -> u8 {
    match protocol {
        RespVersion::Resp2 => b'*',
        RespVersion::Resp3 => b'>',
    }
}
