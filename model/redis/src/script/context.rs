//! What a script may call, the commands that need no range, and the messages that it leaves. A range and the router share this.

use super::messages::ScriptMessage;
use super::publish_counts;
use super::source::ScriptInvocation;
use crate::acl::script_rights::{self, ScriptCaller};
use crate::command_codec::{RespVersion, encode_command};
use crate::error::CommandError;
use crate::layout::keys::{Database, DatabaseSet};
use crate::number::parse_int;
use crate::reply::{self, ReplyWriter};
use crate::table::spec::{
    self, CommandFlags, CommandGroup, CommandScope, CommandSpec, InScriptPolicy,
};
use crate::table::subcommands;
use crate::wait::WaitTarget;
use bytes::Bytes;
use rangekv_proto::backup::deletion;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

const UNKNOWN_COMMAND: &str = "ERR Unknown Redis command called from script";
const WRONG_ARITY: &str = "ERR Wrong number of args calling Redis command from script";

/// So many bytes of the commands that a script calls are shown by `MONITOR`. They travel with the script's reply.
const SHOWN_BYTES_MAX: usize = 1 << 20;

/// So many bytes of the keys that a script reads are named to a client that tracks keys. Each counts 16 more than it has.
const READ_BYTES_MAX: usize = 1 << 20;

/// So many denials of one script are logged.
const DENIALS_MAX: usize = 16;

/// The part of a script's host that needs no range.
pub(super) struct ScriptContext {
    /// `None` = the script may do everything.
    caller: Option<ScriptCaller>,
    denials: usize,
    /// The databases to which it may not add data.
    pub(super) full: DatabaseSet,
    pub(super) db: Database,
    pub(super) is_read_only: bool,
    /// Microseconds since the Unix epoch.
    now_us: u64,
    code: Bytes,
    /// Whether the script ignores what `PUBLISH` answers.
    drops_counts: OnceCell<bool>,
    messages: Vec<ScriptMessage>,
    /// How many more bytes of called commands are shown. 0 if nobody monitors the cluster.
    shown_bytes: usize,
    /// The keys that were read, if the caller tracks keys, and their bytes.
    read: (BTreeSet<Bytes>, usize),
    /// How many keys it has named for deletion, by database.
    deleted: BTreeMap<(deletion::Kind, u8), u64>,
}

/// A script reports deletions from so many keys on. So the replies of locks and job queues need no message.
const DELETED_KEYS_MIN: u64 = 10;

impl ScriptContext {
    pub(super) fn new(
        args: &[Bytes],
        asked: &ScriptInvocation<'_>,
        db: Database,
        now_us: u64,
        is_monitored: bool,
    ) -> Self {
        let source = &asked.source;
        let caller = script_rights::caller(args);
        ScriptContext {
            full: caller
                .as_ref()
                .filter(|_| !source.allows_oom)
                .map_or(DatabaseSet::NONE, |it| it.full),
            caller,
            denials: 0,
            db,
            is_read_only: asked.is_read_only || source.is_read_only,
            now_us,
            code: source.text.slice(source.shebang..),
            drops_counts: OnceCell::new(),
            messages: Vec::new(),
            shown_bytes: if is_monitored { SHOWN_BYTES_MAX } else { 0 },
            read: Default::default(),
            deleted: BTreeMap::new(),
        }
    }

    fn is_tracking(&self) -> bool {
        self.caller.as_ref().is_some_and(|it| it.is_tracking)
    }

    /// Notes the keys of a command that only reads.
    fn note_read(&mut self, spec: &CommandSpec, args: &[Bytes]) {
        let (keys, bytes) = &mut self.read;
        for key in spec::keys(spec, args).map(|at| &args[at]) {
            if *bytes <= READ_BYTES_MAX && keys.insert(key.clone()) {
                *bytes += 16 + key.len();
            }
        }
    }

    /// What travels with the reply of a script that has ended.
    pub(super) fn into_messages(mut self) -> Vec<ScriptMessage> {
        if self.is_tracking() {
            let (keys, bytes) = self.read;
            let keys = (bytes <= READ_BYTES_MAX).then(|| keys.into_iter().collect());
            self.messages.push(ScriptMessage::Read(keys));
        }
        for ((kind, db), count) in self.deleted {
            if kind != deletion::Kind::Keys || count >= DELETED_KEYS_MIN {
                self.messages.push(ScriptMessage::Deleted(kind, db, count));
            }
        }
        self.messages
    }

    /// Answers a command that needs no range, or that scripts may not call. `Err`: the command is for the range of its
    /// keys, or it [`asks_nodes`](super::asks_nodes).
    pub(super) fn answer(
        &mut self,
        args: &[Bytes],
        protocol: RespVersion,
    ) -> Result<Bytes, &'static CommandSpec> {
        let answered = self.answer_alone(args, protocol);
        match answered {
            Err(spec) if self.is_tracking() && spec.is_readonly() => self.note_read(spec, args),
            Err(spec) => {
                if let Some(kind) = spec.deletes() {
                    let count = spec::keys(spec, args).count() as u64;
                    *self.deleted.entry((kind, self.db.number)).or_default() += count;
                }
            }
            Ok(_) => {}
        }
        let is_refused = answered.as_ref().is_ok_and(|it| reply::parse::is_error(it));
        if self.shown_bytes > 0 && !is_refused {
            let bytes: usize = args.iter().map(Bytes::len).sum();
            self.shown_bytes = self.shown_bytes.saturating_sub(bytes);
            if self.shown_bytes > 0 {
                let command = encode_command(protocol, self.db, args);
                self.messages.push(ScriptMessage::Called(command));
            }
        }
        answered
    }

    fn answer_alone(
        &mut self,
        args: &[Bytes],
        protocol: RespVersion,
    ) -> Result<Bytes, &'static CommandSpec> {
        let refuse = |why| Ok(reply::error(why));
        let Some(spec) = spec::lookup(&args[0]) else {
            return refuse(UNKNOWN_COMMAND);
        };
        if !spec.accepts(args.len()) {
            return refuse(WRONG_ARITY);
        }
        if let Some(error) = self.refusal(spec, args) {
            return Ok(error);
        }
        let writes = || {
            spec.flags.contains(CommandFlags::WRITE) && !spec::only_reads(args)
                || spec.flags.contains(CommandFlags::MAY_REPLICATE)
        };
        if self.is_read_only && writes() {
            return refuse("ERR Write commands are not allowed from read-only scripts.");
        }
        if let Some(error) = crate::eviction::refusal(self.full, self.db, spec, args) {
            return Ok(error);
        }
        // As in Redis, a script goes on after its first write command, even if that has changed nothing.
        if !self.full.is_empty() && spec.flags.contains(CommandFlags::WRITE) && writes() {
            self.full = DatabaseSet::NONE;
        }
        match spec.in_script {
            InScriptPolicy::Time => Ok(self.time(protocol)),
            InScriptPolicy::AsksNodes => match subcommands::check(spec, args) {
                Ok(()) => Err(spec),
                Err(CommandError::Arity(_)) => refuse(WRONG_ARITY),
                Err(_) => refuse(UNKNOWN_COMMAND),
            },
            InScriptPolicy::Select => Ok(self.select(&args[1])),
            InScriptPolicy::Wait => Ok(wait(args, protocol)),
            InScriptPolicy::Echo if args.len() == 1 => Ok(reply::simple("PONG")),
            InScriptPolicy::Echo => Ok(reply::bulk(&args[1])),
            InScriptPolicy::Publish { is_shard } => {
                self.messages.push(ScriptMessage::Published {
                    is_shard,
                    channel: args[1].clone(),
                    payload: args[2].clone(),
                });
                let are_dropped = || publish_counts::are_dropped(&self.code);
                if *self.drops_counts.get_or_init(are_dropped) {
                    Ok(reply::int(0))
                } else {
                    Err(spec)
                }
            }
            _ if spec.flags.contains(CommandFlags::NOSCRIPT)
                || spec.group == CommandGroup::Transactions
                || matches!(spec.scope, CommandScope::Connection | CommandScope::Node) =>
            {
                refuse("ERR This Redis command is not allowed from script")
            }
            _ => Err(spec),
        }
    }

    /// The error for a command that the script's user may not run.
    fn refusal(&mut self, spec: &'static CommandSpec, args: &[Bytes]) -> Option<Bytes> {
        // What no script may call has an error of its own.
        let is_callable = !spec.flags.contains(CommandFlags::NOSCRIPT);
        let ScriptCaller { name, rights, .. } = self.caller.as_ref().filter(|_| is_callable)?;
        let Err(denial) = rights.check(spec, self.db.number, args) else {
            return rights.sort_refusal(spec, self.db.number, args);
        };
        let text = format!("ERR ACL failure in script: {}", denial.text(name));
        if self.denials < DENIALS_MAX {
            self.denials += 1;
            self.messages.push(ScriptMessage::Denied(denial));
        }
        Some(reply::error(&text))
    }

    pub(super) fn allows(&self, args: &[Bytes]) -> Option<bool> {
        let spec = spec::lookup(&args[0])?;
        let caller = self.caller.as_ref();
        Some(caller.is_none_or(|caller| caller.rights.check(spec, self.db.number, args).is_ok()))
    }

    fn time(&self, protocol: RespVersion) -> Bytes {
        let (seconds, rest_us) = (self.now_us / 1_000_000, self.now_us % 1_000_000);
        let mut time = ReplyWriter::new(protocol);
        time.array(2).bulk(seconds.to_string().as_bytes());
        time.bulk(rest_us.to_string().as_bytes());
        time.finish()
    }

    fn select(&mut self, typed: &[u8]) -> Bytes {
        let Some(db) = parse_int(typed) else {
            return reply::error("ERR invalid DB index");
        };
        match self.db.layout.database(db) {
            Some(db) => {
                self.db = db;
                reply::ok()
            }
            None => CommandError::DatabaseOutOfRange.to_reply(),
        }
    }
}

/// `WAIT` and `WAITAOF` answer at once, as in Redis. No disk has a script's writes before the script has ended.
fn wait(args: &[Bytes], protocol: RespVersion) -> Bytes {
    let mut counts = ReplyWriter::new(protocol);
    match WaitTarget::parse(args) {
        Ok(WaitTarget { local: None, .. }) => counts.int(0),
        Ok(_) => counts.array(2).int(0).int(0),
        Err(error) => return error.to_reply(),
    };
    counts.finish()
}
