//! `EVAL`: scripts in Lua 5.1, as Redis 7.4 runs them.
//!
//! A script is one evaluation, like an [`EXEC`](super::exec): its commands are evaluated one after the other, each on top
//! of the writes of those before it, and all writes are one entry of the log. As in Redis, an error ends the script, and
//! what it wrote before stays.
//!
//! The leader of the range that holds the script's keys runs it. If the script touches a key of another range, its
//! evaluation has no effect, and the router runs the script itself, as a transaction across ranges: see
//! `router/redis/src/cross_range/execution.rs`. It gives the commands to the ranges step by step.
//!
//! The router also runs a script that [asks about nodes](asks_nodes), since a range can't answer that.
//!
//! `FCALL` runs a function of a [library](super::functions) in the same way. The router puts the library's text behind the
//! function's name ([`called`]). The library is loaded for each call.
//!
//! Files: [`interpreter`] runs scripts, [`convert`] turns replies into values and back, `prelude.lua` has what scripts see.
//! [`allowlist`] has the functions that scripts can reach, and [`metering`] enforces their bounds. [`mod@kill`] ends slow scripts.
//! The libraries are [`bits`], [`json`], [`msgpack`] and [`packing`].
//!
//! Invariants:
//! - A script is a function of its source, its arguments, the seed, the time, and the replies to its commands. So it can be
//!   run again from the start.
//! - Its messages (`PUBLISH`) travel with the reply ([`messages`]), and are sent once it has taken effect. So do the commands
//!   that it calls, for `MONITOR`.

mod allowlist;
mod bits;
pub mod busy;
mod convert;
mod coroutines;
mod fault;
mod interpreter;
mod json;
mod kill;
pub mod messages;
mod metering;
mod msgpack;
mod packing;
mod patterns;
mod publish_counts;
pub mod words;

use super::acl::script_rights::{self, ScriptCaller};
use super::call::{CommandCall, CommandResult};
use super::codec::{encode_command, Args, DecodedCommand, Protocol};
use super::error::CommandError;
use super::events::CALLS;
use super::exec::COMMANDS_MAX;
use super::number::parse_int;
use super::reply::{self, ReplyWriter};
use super::wait::WaitTarget;
use crate::layout::keys::{Database, DatabaseSet};
use crate::table::spec::{
    self, CommandFlags, CommandGroup, CommandScope, CommandSpec, ScriptBehavior,
};
use crate::table::subcommands;
use bytes::Bytes;
pub use coroutines::{forget_all, forget_ended};
use coroutines::{on_own_stack, ScriptYielder, SuspensionPermit, COMMANDS_FEW};
pub use interpreter::{limit_memory, memory_max, RegisteredFunction, FLAGS};
use interpreter::{ScriptCode, ScriptHost, ScriptInput, ScriptOutcome};
pub use kill::kill;
use kill::{SlowScriptGuard, SlowScriptStart};
use messages::ScriptMessage;
use rangekv_model::eval::{Context, Txn, SEED_STEP};
use rangekv_model::quarantine;
use rangekv_proto::backup::deletion;
use sha1::{Digest, Sha1};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";
const UNKNOWN_COMMAND: &str = "ERR Unknown Redis command called from script";
const WRONG_ARITY: &str = "ERR Wrong number of args calling Redis command from script";
const TOO_MANY: &str = "ERR a script may call 131072 commands on keys";

/// A script's text.
#[derive(Clone, Debug)]
pub struct ScriptSource {
    text: Bytes,
    sha1: [u8; 20],
    /// Bytes of the first line if that is a shebang.
    shebang: usize,
    /// The script has said that it writes nothing.
    is_read_only: bool,
    /// It has the flag `allow-oom`.
    allows_oom: bool,
    /// The name of the library if it is one.
    library: Option<String>,
}

/// The words of a line that begins with `#!`; `None` if it has unbalanced quotes or a zero byte.
fn shebang_words(line: Bytes) -> Option<Vec<String>> {
    let mut words = Vec::new();
    words::split(&line, &mut words)
        .ok()
        .filter(|()| !line.contains(&0))?;
    Some(
        words
            .iter()
            .map(|word| String::from_utf8_lossy(word).into_owned())
            .collect(),
    )
}

impl ScriptSource {
    /// Reads the first line. The error is the reply to the client.
    pub fn new(text: Bytes) -> Result<ScriptSource, Bytes> {
        let mut source = ScriptSource {
            sha1: Sha1::digest(&text).into(),
            text,
            shebang: 0,
            is_read_only: false,
            allows_oom: false,
            library: None,
        };
        if !source.text.starts_with(b"#!") {
            return Ok(source);
        }
        let refuse = |why: String| Err(reply::error(&why));
        let Some(end) = source.text.iter().position(|byte| *byte == b'\n') else {
            return refuse("ERR Invalid script shebang".into());
        };
        source.shebang = end;
        let Some(words) = shebang_words(source.text.slice(..end)) else {
            return refuse("ERR Invalid engine in script shebang".into());
        };
        let mut words = words.into_iter();
        let engine = words.next().unwrap_or_default();
        if engine != "#!lua" {
            return refuse(format!("ERR Unexpected engine in script shebang: {engine}"));
        }
        for option in words {
            let Some(flags) = option.strip_prefix("flags=") else {
                return refuse(format!("ERR Unknown lua shebang option: {option}"));
            };
            for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
                match flag {
                    "no-writes" => source.is_read_only = true,
                    "allow-oom" => source.allows_oom = true,
                    "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => return refuse(format!("ERR Unexpected flag in script shebang: {flag}")),
                }
            }
        }
        Ok(source)
    }

    /// Reads the first line of a library of functions. The error is the reply to the client.
    pub fn of_library(text: Bytes) -> Result<ScriptSource, Bytes> {
        let refuse = |why: String| Err(reply::error(&format!("ERR {why}")));
        if !text.starts_with(b"#!") {
            return refuse("Missing library metadata".into());
        }
        let shebang = text.iter().position(|byte| *byte == b'\n');
        let words = shebang.and_then(|end| shebang_words(text.slice(..end)));
        let Some((shebang, words)) = shebang.zip(words) else {
            return refuse("Invalid library metadata".into());
        };
        let (engine, options) = (&words[0]["#!".len()..], &words[1..]);
        let mut library = None;
        for option in options {
            let (name, value) = option.split_at_checked(5).unwrap_or_default();
            if !name.eq_ignore_ascii_case("name=") {
                return refuse(format!("Invalid metadata value given: {option}"));
            }
            if library.replace(value.to_owned()).is_some() {
                let why = "Invalid metadata value, name argument was given multiple times";
                return refuse(why.into());
            }
        }
        let Some(name) = &library else {
            return refuse("Library name was not given".into());
        };
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        if name.is_empty() || !name.bytes().all(fits) {
            return refuse(
                "Library names can only contain letters, numbers, or underscores(_) and must be at \
                 least one character long"
                    .into(),
            );
        }
        if !engine.eq_ignore_ascii_case("lua") {
            return refuse(format!("Engine '{engine}' not found"));
        }
        Ok(ScriptSource {
            sha1: Sha1::digest(&text).into(),
            text,
            shebang,
            is_read_only: false,
            allows_oom: false,
            library,
        })
    }

    /// Whether the first line has the flag `no-writes`.
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// The name of the library; empty if it is none.
    pub fn library_name(&self) -> &str {
        self.library.as_deref().unwrap_or_default()
    }

    /// Loads a library; returns its functions. The error is the reply to the client.
    pub(super) fn load(&self, steps: u64) -> Result<Vec<RegisteredFunction>, Bytes> {
        on_own_stack(|| interpreter::load(self, steps))
    }

    /// Checks that the script can be compiled. The error is the reply to the client.
    pub fn check(&self) -> Result<(), Bytes> {
        let compiled = quarantine::evaluating(&self.text, || interpreter::compile(self));
        compiled.unwrap_or_else(|| Err(super::quarantined()))
    }

    /// The SHA-1 hash, by which clients name the script.
    pub fn name(&self) -> String {
        interpreter::hexadecimal(&self.sha1)
    }

    /// The whole text.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// What is compiled. A shebang leaves an empty line.
    fn code(&self) -> &[u8] {
        &self.text[self.shebang..]
    }
}

/// The name of a function, with the text of its library, in the place of the name in an `FCALL`.
pub fn called(function: &[u8], library: &[u8]) -> Bytes {
    [function, &[0], library].concat().into()
}

/// The text, keys and other arguments of an `EVAL` or `FCALL`.
struct Invocation<'a> {
    source: ScriptSource,
    /// What an `FCALL` calls.
    function: Option<String>,
    keys: &'a [Bytes],
    args: &'a [Bytes],
}

impl Invocation<'_> {
    fn code(&self, is_read_only: bool) -> ScriptCode<'_> {
        ScriptCode {
            source: &self.source,
            function: self.function.as_deref(),
            is_read_only,
        }
    }
}

/// Whether the command is `FCALL` or `FCALL_RO`.
pub fn calls_function(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"fcall") || name.eq_ignore_ascii_case(b"fcall_ro")
}

/// Whether the router answers this command of a script. It only counts the receivers of a `PUBLISH`.
pub fn asks_nodes(spec: &CommandSpec) -> bool {
    matches!(
        spec.in_script,
        ScriptBehavior::AsksNodes | ScriptBehavior::Publish { .. }
    )
}

/// Reads the arguments of an `EVAL` or `FCALL`. The error is the reply to the client.
fn asked(args: &[Bytes]) -> Result<Invocation<'_>, Bytes> {
    let args = script_rights::typed(args);
    let calls_function = calls_function(&args[0]);
    // A script's text may be long, so only a function's name is searched.
    let zero = || args[1].iter().position(|byte| *byte == 0);
    let function = match calls_function.then(zero).flatten() {
        Some(end) => Some((
            String::from_utf8_lossy(&args[1][..end]).into_owned(),
            args[1].slice(end + 1..),
        )),
        None if calls_function => return Err(reply::error("ERR Function not found")),
        None => None,
    };
    let count = parse_int(&args[2]).ok_or_else(|| {
        if calls_function {
            reply::error("ERR Bad number of keys provided")
        } else {
            CommandError::NotInteger.to_reply()
        }
    })?;
    let rest = &args[3..];
    let refuse = |why| Err(reply::error(why));
    let Ok(count) = usize::try_from(count) else {
        return refuse("ERR Number of keys can't be negative");
    };
    let Some((keys, args_of)) = rest.split_at_checked(count) else {
        return refuse("ERR Number of keys can't be greater than number of args");
    };
    let (source, function) = match function {
        Some((name, library)) => (ScriptSource::of_library(library)?, Some(name)),
        None => (ScriptSource::new(args[1].clone())?, None),
    };
    Ok(Invocation {
        source,
        function,
        keys,
        args: args_of,
    })
}

/// So many bytes of the commands that a script calls are shown by `MONITOR`. They travel with the script's reply.
const SHOWN_BYTES_MAX: usize = 1 << 20;

/// So many bytes of the keys that a script reads are named to a client that tracks keys. Each counts 16 more than it has.
const READ_BYTES_MAX: usize = 1 << 20;

/// So many denials of one script are logged.
const DENIALS_MAX: usize = 16;

/// The part of a script's host that needs no range.
struct ScriptContext {
    /// `None` = the script may do everything.
    caller: Option<ScriptCaller>,
    denials: usize,
    /// The databases to which it may not add data.
    full: DatabaseSet,
    db: Database,
    is_read_only: bool,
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
    fn new(
        args: &[Bytes],
        source: &ScriptSource,
        db: Database,
        is_read_only: bool,
        now_us: u64,
        is_monitored: bool,
    ) -> Self {
        let caller = script_rights::caller(args);
        ScriptContext {
            full: caller
                .as_ref()
                .filter(|_| !source.allows_oom)
                .map_or(DatabaseSet::NONE, |it| it.full),
            caller,
            denials: 0,
            db,
            is_read_only,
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
    fn into_messages(mut self) -> Vec<ScriptMessage> {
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
    /// keys, or it [`asks_nodes`].
    fn answer(
        &mut self,
        args: &[Bytes],
        protocol: Protocol,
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
        let is_refused = answered
            .as_ref()
            .is_ok_and(|reply| reply.first() == Some(&b'-'));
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
        protocol: Protocol,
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
        if let Some(error) = crate::cache::refusal(self.full, self.db, spec, args) {
            return Ok(error);
        }
        // As in Redis, a script goes on after its first write command, even if that has changed nothing.
        if !self.full.is_empty() && spec.flags.contains(CommandFlags::WRITE) && writes() {
            self.full = DatabaseSet::NONE;
        }
        match spec.in_script {
            ScriptBehavior::Time => Ok(self.time(protocol)),
            ScriptBehavior::AsksNodes => match subcommands::check(spec, args) {
                Ok(()) => Err(spec),
                Err(CommandError::Arity(_)) => refuse(WRONG_ARITY),
                Err(_) => refuse(UNKNOWN_COMMAND),
            },
            ScriptBehavior::Select => Ok(self.select(&args[1])),
            ScriptBehavior::Wait => Ok(wait(args, protocol)),
            ScriptBehavior::Echo if args.len() == 1 => Ok(reply::simple("PONG")),
            ScriptBehavior::Echo => Ok(reply::bulk(&args[1])),
            ScriptBehavior::Publish { is_shard } => {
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
                || spec.group == CommandGroup::Transactions =>
            {
                refuse("ERR This Redis command is not allowed from script")
            }
            _ => match spec.scope {
                CommandScope::Connection | CommandScope::Node => {
                    refuse("ERR This Redis command is not allowed from script")
                }
                _ => Err(spec),
            },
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

    fn allows(&self, args: &[Bytes]) -> Option<bool> {
        let spec = spec::lookup(&args[0])?;
        let caller = self.caller.as_ref();
        Some(caller.is_none_or(|caller| caller.rights.check(spec, self.db.number, args).is_ok()))
    }

    fn time(&self, protocol: Protocol) -> Bytes {
        let (seconds, rest_us) = (self.now_us / 1_000_000, self.now_us % 1_000_000);
        let mut time = ReplyWriter::new(protocol);
        time.array(2).bulk(seconds.to_string().as_bytes());
        time.bulk(rest_us.to_string().as_bytes());
        time.finish()
    }

    fn select(&mut self, typed: &[u8]) -> Bytes {
        let db = match parse_int(typed) {
            Some(db) => db,
            None => return reply::error("ERR invalid DB index"),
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
fn wait(args: &[Bytes], protocol: Protocol) -> Bytes {
    let mut counts = ReplyWriter::new(protocol);
    match WaitTarget::parse(args) {
        Ok(WaitTarget { local: None, .. }) => counts.int(0),
        Ok(_) => counts.array(2).int(0).int(0),
        Err(error) => return error.to_reply(),
    };
    counts.finish()
}

fn protocol_of(resp3: bool) -> Protocol {
    if resp3 {
        Protocol::Resp3
    } else {
        Protocol::Resp2
    }
}

/// A script at the leader of its range.
struct RangeHost<'e, 'v> {
    own: ScriptContext,
    context: &'e Context<'e>,
    txn: &'e mut Txn<'v>,
    commands: u64,
    /// The script has asked for a key of another range, or about nodes.
    is_outside: bool,
    /// The script has called a command that the disk has no space for.
    is_refused: bool,
}

impl ScriptHost for RangeHost<'_, '_> {
    fn call(&mut self, args: Vec<Bytes>, resp3: bool) -> Bytes {
        let protocol = protocol_of(resp3);
        match self.own.answer(&args, protocol) {
            Ok(reply) => return reply,
            Err(spec) if asks_nodes(spec) => {
                self.is_outside = true;
                interpreter::abandon();
            }
            Err(_) => {}
        }
        if self.txn.closed().loading.contains(self.own.db.number) {
            return crate::closed_databases::refusal();
        }
        self.commands += 1;
        if self.commands > COMMANDS_MAX as u64 {
            return reply::error(TOO_MANY);
        }
        // A short command such as `COPY` may write much, and all writes are kept until the script ends.
        if self.txn.size().1 > super::WRITTEN_BYTES_MAX && super::may_grow(&args) {
            return CommandError::TooMuch.to_reply();
        }
        if !self.txn.has_disk_space() && super::may_grow(&args) {
            self.is_refused = true;
            interpreter::abandon();
        }
        let context = Context {
            seed: self
                .context
                .seed
                .wrapping_add(self.commands.wrapping_mul(SEED_STEP)),
            ..*self.context
        };
        let command = DecodedCommand {
            protocol,
            db: self.own.db,
            args: Args::from(args),
        };
        let mut part = self.txn.nested();
        let ran = super::run(&context, &command, &mut part);
        let super::RunOutcome::Done(reply) = ran else {
            self.is_outside = true;
            interpreter::abandon();
        };
        let done = part.into_done();
        self.txn.take_over(done);
        reply
    }

    fn allows(&self, args: &[Bytes]) -> Option<bool> {
        self.own.allows(args)
    }

    fn forbid_writes(&mut self) {
        self.own.is_read_only = true;
    }

    fn allow_oom(&mut self) {
        self.own.full = DatabaseSet::NONE;
    }
}

/// `EVAL`, `FCALL` and their `_RO` forms.
pub(crate) fn eval(call: &mut CommandCall<'_, '_>) -> CommandResult {
    let asked = match asked(call.args) {
        Ok(asked) => asked,
        Err(refusal) => return Ok(refusal),
    };
    let steps = call.txn.steps_left();
    let context = call.context;
    let is_read_only = call.name.ends_with("_ro") || asked.source.is_read_only;
    let is_monitored = call.txn.subscriptions() & CALLS != 0;
    let mut host = RangeHost {
        own: ScriptContext::new(
            call.args,
            &asked.source,
            call.db,
            is_read_only,
            context.now_ms * 1_000 + call.txn.micros(),
            is_monitored,
        ),
        context,
        txn: &mut *call.txn,
        commands: 0,
        is_outside: false,
        is_refused: false,
    };
    let slow = (steps > u64::MAX / 2).then(SlowScriptGuard::new);
    let start = ScriptInput {
        keys: asked.keys,
        args: asked.args,
        reply: ReplyWriter::new(call.protocol),
        steps,
        slow: slow.as_ref().map(|slow| slow.0),
        seed: context.seed,
        is_speculative: false,
    };
    let code = asked.code(call.name.ends_with("_ro"));
    let ended = on_own_stack(|| interpreter::run(code, start, &mut host));
    let RangeHost {
        own,
        commands,
        is_outside,
        is_refused,
        ..
    } = host;
    call.txn.take_seeds(1 + commands as u32);
    match ended {
        ScriptOutcome::Replied(reply) => {
            let messages = own.into_messages();
            call.txn
                .publish(messages.iter().map(ScriptMessage::encode).collect());
            Ok(reply)
        }
        ScriptOutcome::Killed => {
            call.txn.clear();
            Err(CommandError::Of(KILLED))
        }
        ScriptOutcome::Abandoned if is_refused => {
            call.txn.clear();
            Err(CommandError::Of(
                "TRYAGAIN The disk is almost full, and the script was not carried out: it may only read and delete",
            ))
        }
        ScriptOutcome::Abandoned => {
            debug_assert!(is_outside);
            call.txn.clear();
            call.outside = true;
            Err(CommandError::OutsideRange)
        }
    }
}

/// `EVALSHA`, whose script the router did not know.
pub(crate) fn unknown(_: &mut CommandCall<'_, '_>) -> CommandResult {
    Err(CommandError::NoScript)
}

/// A script that the router runs, because its keys lie in several ranges. See [`CrossRangeScript::go_on`].
#[derive(Clone, Debug)]
pub struct CrossRangeScript {
    protocol: Protocol,
    db: Database,
    args: Vec<Bytes>,
    is_read_only: bool,
    now_us: u64,
    seed: u64,
    is_monitored: bool,
    is_speculative: bool,
}

/// One try of a [`CrossRangeScript`]: the replies to the commands that the script has called so far.
#[derive(Debug, Default)]
pub struct RecordedReplies {
    all: Vec<Bytes>,
    /// Of all of them.
    bytes: usize,
    ticket: SuspensionPermit,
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
    /// It calls this command, whose keys may lie in several ranges, or which [`asks_nodes`].
    Calls {
        /// The script's protocol at this moment.
        protocol: Protocol,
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
const STEPS_BESIDE_OTHERS: u64 = 20_000;
/// and on a thread of its own: some seconds.
const STEPS_AT_LEISURE: u64 = 20_000_000;
/// The router keeps all replies until the script has ended, up to so many bytes.
const REPLIES_BYTES_MAX: usize = 256 << 20;
/// `SCRIPT KILL` ends a script over several ranges that has called more commands.
const SLOW_COMMANDS: usize = 256;

impl CrossRangeScript {
    /// The script of an `EVAL`, whose arguments these are. `now_us` counts from the Unix epoch.
    pub fn new(protocol: Protocol, db: Database, args: Vec<Bytes>, now_us: u64, seed: u64) -> Self {
        CrossRangeScript {
            protocol,
            db,
            is_read_only: args[0].to_ascii_lowercase().ends_with(b"_ro"),
            args,
            now_us,
            seed,
            is_monitored: false,
            is_speculative: false,
        }
    }

    /// Says whether the replies may be predictions. Then they come at once, and the script's steps are bounded for its whole run. It
    /// [is slow](ScriptProgress::IsSlow) instead of writing to the node's log.
    pub fn speculative(self, is_speculative: bool) -> Self {
        CrossRangeScript {
            is_speculative,
            ..self
        }
    }

    /// Says whether somebody sees all commands. Then those that the script calls come with its reply.
    pub fn monitored(self, is_monitored: bool) -> Self {
        CrossRangeScript {
            is_monitored,
            ..self
        }
    }

    /// Runs the script up to the first command that has no reply yet. `is_offloaded`: nobody waits for this thread.
    pub fn go_on(&self, replies: &RecordedReplies, is_offloaded: bool) -> ScriptProgress {
        let progress =
            quarantine::evaluating(&self.args[1], || self.advance(replies, is_offloaded));
        progress.unwrap_or_else(|| ScriptProgress::Exceeded(super::quarantined()))
    }

    fn advance(&self, replies: &RecordedReplies, is_offloaded: bool) -> ScriptProgress {
        let RecordedReplies {
            all,
            bytes,
            ticket,
            slow,
        } = replies;
        // A speculative run is short, and its script would begin again if it were killed.
        let is_slow = is_offloaded || all.len() > SLOW_COMMANDS && !self.is_speculative;
        let slow = is_slow.then(|| slow.get_or_init(SlowScriptGuard::new).0);
        if slow.is_some_and(SlowScriptStart::is_killed) {
            return ScriptProgress::Killed(reply::error(KILLED));
        }
        if all.len() > COMMANDS_MAX {
            return ScriptProgress::Exceeded(reply::error(TOO_MANY));
        }
        if *bytes > REPLIES_BYTES_MAX {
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
    fn run(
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
        let is_read_only = self.is_read_only || asked.source.is_read_only;
        let mut host = ReplayHost {
            own: ScriptContext::new(
                &self.args,
                &asked.source,
                self.db,
                is_read_only,
                self.now_us,
                self.is_monitored,
            ),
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
        let code = asked.code(self.is_read_only);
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

struct ReplayHost<'a> {
    own: ScriptContext,
    replies: std::slice::Iter<'a, Bytes>,
    pause: Option<&'a ScriptYielder>,
    /// What the script may take between two commands on keys; `None` = it gets no more than it began with.
    steps: Option<u64>,
    next: Option<ScriptProgress>,
}

impl ScriptHost for ReplayHost<'_> {
    fn call(&mut self, args: Vec<Bytes>, resp3: bool) -> Bytes {
        let protocol = protocol_of(resp3);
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

    fn allows(&self, args: &[Bytes]) -> Option<bool> {
        self.own.allows(args)
    }

    fn forbid_writes(&mut self) {
        self.own.is_read_only = true;
    }

    fn allow_oom(&mut self) {
        self.own.full = DatabaseSet::NONE;
    }
}

#[cfg(test)]
mod tests;
