//! `EVALSHA`, `SCRIPT`, what scripts ask about nodes, and what others hear of scripts: messages, and for `MONITOR` the commands that they call.

use super::pubsub::{QuestionOrReply, ReplyFormat, introspection};
use super::{arity, help, info, unknown_subcommand};
use crate::pubsub::{PubSubHub, PubSubRequest, PubSubResponse};
use crate::session::{RedisFrontend, Session, token};
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::range_answer::RangeAnswer as Evaluated;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::script::ScriptSource;
use rangekv_model_redis::script::messages::ScriptMessage;
use rangekv_proto::StoreId;
use rangekv_router::stores::StoreSender;

const HELP: &[&str] = &[
    "EXISTS <sha1> [<sha1> ...]",
    "    Answers which scripts this node knows.",
    "FLUSH [ASYNC|SYNC]",
    "    Makes all nodes forget all scripts.",
    "KILL",
    "    Ends the scripts that run for long, on all nodes. They have no effect.",
    "LOAD <script>",
    "    Makes a script known on all nodes, and answers its SHA-1 hash.",
    "SHOW <sha1>",
    "    Answers the text of a script that this node knows.",
];

/// Puts the script's text in the place of its hash, if this node knows it. Remembers the script of an `EVAL`, and
/// that of a `SCRIPT LOAD`: later commands of the same transaction may name it.
pub(crate) fn resolve(hub: &PubSubHub, args: &mut [Bytes]) {
    if args.len() < 3 {
        return;
    }
    let name = args[0].to_ascii_lowercase();
    let by_hash = match &name[..] {
        b"evalsha" => Bytes::from_static(b"EVAL"),
        b"evalsha_ro" => Bytes::from_static(b"EVAL_RO"),
        b"eval" | b"eval_ro" => {
            if let Ok(source) = ScriptSource::new(args[1].clone()) {
                hub.scripts.add(&source, false);
            }
            return;
        }
        b"script" if args.len() == 3 && args[1].eq_ignore_ascii_case(b"load") => {
            let source = ScriptSource::new(args[2].clone()).ok();
            if let Some(source) = source.filter(|source| source.check().is_ok()) {
                hub.scripts.add(&source, true);
            }
            return;
        }
        // Behind a zero byte, ranges expect the text of the library.
        b"fcall" | b"fcall_ro" if args[1].contains(&0) => {
            args[1] = Bytes::new();
            return;
        }
        _ => return,
    };
    if let Some(text) = hub.scripts.find(&args[1]) {
        args[0] = by_hash;
        args[1] = text;
    }
}

/// What a `SCRIPT` command asks of all nodes, or its reply if it asks nothing.
pub(crate) fn question(hub: &PubSubHub, args: &[Bytes], protocol: RespVersion) -> QuestionOrReply {
    let lower = args[1].to_ascii_lowercase();
    match (&lower[..], &args[2..]) {
        (b"load", [text]) => {
            let source = ScriptSource::new(text.clone())?;
            source.check()?;
            let loaded = ReplyFormat::Loaded(source.name().into());
            Ok((PubSubRequest::LoadScript(text.clone()), loaded))
        }
        (b"exists", names @ [_, ..]) => {
            let mut known = ReplyWriter::new(protocol);
            known.array(names.len());
            for name in names {
                known.int(hub.scripts.find(name).is_some().into());
            }
            Err(known.finish())
        }
        (b"show", [name]) => Err(match hub.scripts.find(name) {
            Some(text) => reply::bulk(&text),
            None => reply::error("NOSCRIPT No matching script."),
        }),
        (b"flush", []) => Ok((PubSubRequest::FlushScripts, ReplyFormat::Flushed)),
        (b"flush", [mode]) => match &mode.to_ascii_lowercase()[..] {
            b"async" | b"sync" => Ok((PubSubRequest::FlushScripts, ReplyFormat::Flushed)),
            _ => Err(reply::error(
                "ERR SCRIPT FLUSH only support SYNC|ASYNC option",
            )),
        },
        (b"kill", []) => Ok((PubSubRequest::KillScripts, ReplyFormat::Killed)),
        // There is no debugger to switch off.
        (b"debug", [mode]) if mode.eq_ignore_ascii_case(b"no") => Err(reply::ok()),
        (b"debug", [_]) => Err(reply::error(
            "ERR there is no debugger for scripts in this version",
        )),
        (b"help", []) => Err(help(protocol, "SCRIPT", HELP)),
        (b"flush", _) => Err(arity("script|flush")),
        _ => Err(unknown_subcommand("SCRIPT", &args[1])),
    }
}

/// A command of a script that [asks about nodes](rangekv_model_redis::script::asks_nodes).
pub(crate) struct ScriptNodeQuery {
    /// The question for other nodes and this node's answer, or else the reply.
    asked: Result<(PubSubRequest, PubSubResponse, ReplyFormat), Bytes>,
    protocol: RespVersion,
}

impl ScriptNodeQuery {
    /// Lets this node answer the command.
    pub fn new(frontend: &RedisFrontend, db: u8, args: &[Bytes], protocol: RespVersion) -> Self {
        let asked = match &args[0].to_ascii_lowercase()[..] {
            b"info" => {
                let text = frontend.info_text(args, Some(db), "localhost");
                Err(info::reply(&text, protocol))
            }
            b"pubsub" => introspection(args, protocol),
            publish => {
                let (shard, channel) = (publish == b"spublish", args[1].clone());
                let ask = PubSubRequest::Receivers { shard, channel };
                Ok((ask, ReplyFormat::Published))
            }
        };
        let asked = asked.map(|(ask, format)| {
            let answer = frontend.pubsub.answer(&ask);
            (ask, answer, format)
        });
        ScriptNodeQuery { asked, protocol }
    }

    /// The encoded question for other nodes, if there is one.
    pub fn question(&self) -> Option<Bytes> {
        self.asked.as_ref().ok().map(|(ask, ..)| ask.encode())
    }

    /// The reply, with the answers of those nodes that have given one.
    pub fn reply(self, others: &[Bytes]) -> Bytes {
        let (_, mut answer, format) = match self.asked {
            Ok(asked) => asked,
            Err(reply) => return reply,
        };
        for other in others.iter().filter_map(PubSubResponse::decode) {
            answer.add(other);
        }
        format.reply(&answer, self.protocol)
    }
}

impl Session {
    /// The reply in a range's answer. Its messages wait for [`send_messages`](Self::send_messages).
    pub(crate) fn reply_in(&mut self, answer: Evaluated) -> Bytes {
        if let Evaluated::Done(reply) = answer {
            return reply;
        }
        let (messages, reply) = answer.into_reply();
        for message in messages {
            match message {
                ScriptMessage::Read(keys) => self.script_has_read(keys.as_deref()),
                ScriptMessage::Deleted(kind, db, count) => {
                    self.script_has_deleted((kind, db), count)
                }
                message => self.pubsub.unsent.push_back(message),
            }
        }
        reply
    }

    /// Takes in the messages of scripts that were answered early, as far as all commands before them are answered.
    pub(crate) fn take_early_messages(&mut self) {
        while let Some(entry) = self.pubsub.early.first_entry() {
            if self.pipeline.has_call_before(*entry.key()) {
                return;
            }
            let messages = entry.remove();
            self.reply_in(Evaluated::WithMessages(messages, Bytes::new()));
        }
    }

    /// Tells all clients with caches to empty them, because the keys of a database, or all, are about to be removed. What they read again before
    /// that is told key by key.
    pub(crate) fn tell_flushed(&mut self, db: Option<u8>, stores: &dyn StoreSender) {
        self.frontend.pubsub.answer(&PubSubRequest::Flushed(db));
        self.tell(&stores.others(), &PubSubRequest::Flushed(db), stores);
    }

    /// Tells other nodes something. Nobody waits for the answers.
    pub(crate) fn tell(&self, others: &[StoreId], ask: &PubSubRequest, stores: &dyn StoreSender) {
        // No unanswered command has this number.
        let token = token::new(token::QUESTION, self.pipeline.first().wrapping_sub(1), 0);
        let hub = &self.frontend.pubsub;
        hub.send(others, ask, stores, (&self.sink, token));
    }

    /// Takes in that the session has answered a command of a transaction. The messages behind that command may leave.
    pub(crate) fn pass_turn(&mut self, stores: &dyn StoreSender) {
        self.send_messages(stores);
        self.pubsub.unsent.pop_front();
    }

    /// Publishes the messages of scripts that have taken effect, up to the next [turn](ScriptMessage::Turn), and shows their
    /// commands. Nobody waits for the answers.
    pub(crate) fn send_messages(&mut self, stores: &dyn StoreSender) {
        if self.pubsub.unsent.is_empty() {
            return;
        }
        let others = stores.others();
        while let Some(message) = self.pubsub.unsent.pop_front() {
            let (shard, channel, payload) = match message {
                ScriptMessage::Published {
                    is_shard,
                    channel,
                    payload,
                } => (is_shard, channel, payload),
                ScriptMessage::Denied(denial) => {
                    self.note_denial(&denial, "lua", "script");
                    continue;
                }
                ScriptMessage::Called(command) => {
                    self.show_called(&command, stores);
                    continue;
                }
                ScriptMessage::Read(_) | ScriptMessage::Deleted(..) => {
                    unreachable!("taken off with the reply")
                }
                ScriptMessage::Turn => return self.pubsub.unsent.push_front(message),
            };
            self.frontend.pubsub.publish(shard, &channel, &payload);
            let ask = PubSubRequest::Publish {
                shard,
                channel,
                payload,
            };
            self.tell(&others, &ask, stores);
        }
    }
}
