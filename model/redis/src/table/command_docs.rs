//! `COMMAND` and its subcommands, generated from the tables of [commands](spec) and [`subcommands`].
//!
//! The shape of the replies is documented under `COMMAND`, `COMMAND INFO` and `COMMAND DOCS`.
//! Left out on purpose: tips, and the grammar of arguments.

use super::key_specs::{self, BeginSearch, FindKeys, KeySpec, MovableKeys};
use super::spec::{self, CommandFlags, CommandGroup, CommandSpec};
use super::subcommands::{self, SubcommandSpec};
use crate::call::CommandResult;
use crate::command_codec::RespVersion;
use crate::error::CommandError;
use crate::glob;
use crate::number::parse_int;
use crate::reply::{self, ReplyWriter};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::LazyLock;

const HELP: &[&str] = &[
    "COMMAND <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "(no subcommand)",
    "    Describes all commands.",
    "COUNT",
    "    Answers how many commands there are.",
    "DOCS [<command-name> ...]",
    "    Answers the documentation of the named commands, or of all.",
    "GETKEYS <full-command>",
    "    Answers the keys of a command.",
    "GETKEYSANDFLAGS <full-command>",
    "    Answers the keys of a command, and how it uses them.",
    "INFO [<command-name> ...]",
    "    Describes the named commands, or all.",
    "LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]",
    "    Answers the names of commands.",
    "HELP",
    "    Prints this help.",
];

/// The reply to `COMMAND …`; `args` begins with `COMMAND`, and has passed [`subcommands::check`].
pub fn command(args: &[Bytes], protocol: RespVersion) -> Bytes {
    let outcome = match args {
        [] | [_] => Ok(describe_all(protocol)),
        [_, subcommand, rest @ ..] => dispatch(subcommand, rest, protocol),
    };
    outcome.unwrap_or_else(|error| error.to_reply())
}

fn dispatch(subcommand: &Bytes, rest: &[Bytes], protocol: RespVersion) -> CommandResult {
    let lower = subcommand.to_ascii_lowercase();
    match &lower[..] {
        b"count" => Ok(reply::int(spec::all().len() as i64)),
        b"docs" => Ok(docs(rest, protocol)),
        b"getkeys" | b"getkeysandflags" => getkeys(rest, protocol, lower.ends_with(b"flags")),
        b"info" if rest.is_empty() => Ok(describe_all(protocol)),
        b"info" => {
            let found = rest.iter().map(|name| CommandDocsEntry::find(name));
            Ok(reply::array_of(protocol, found, |reply, it| match it {
                Some(entry) => describe(reply, entry),
                None => reply.nil(),
            }))
        }
        b"list" => list(rest, protocol),
        b"help" => Ok(reply::lines(protocol, HELP)),
        _ => Err(CommandError::unknown_subcommand("COMMAND", subcommand)),
    }
}

/// A command, or one of its subcommands.
#[derive(Clone, Copy)]
struct CommandDocsEntry {
    spec: &'static CommandSpec,
    sub: Option<&'static SubcommandSpec>,
}

impl CommandDocsEntry {
    fn find(name: &[u8]) -> Option<CommandDocsEntry> {
        let spec = spec::lookup(name.split(|b| *b == b'|').next()?)?;
        let sub = subcommands::lookup(name);
        (sub.is_some() || !name.contains(&b'|')).then_some(CommandDocsEntry { spec, sub })
    }

    fn commands() -> impl Iterator<Item = CommandDocsEntry> {
        spec::all()
            .iter()
            .map(|spec| CommandDocsEntry { spec, sub: None })
    }

    /// All commands, each followed by its subcommands.
    fn all() -> impl Iterator<Item = CommandDocsEntry> {
        CommandDocsEntry::commands().flat_map(|it| std::iter::once(it).chain(it.subcommands()))
    }

    fn subcommands(self) -> impl ExactSizeIterator<Item = CommandDocsEntry> {
        let all = self.sub.map_or(subcommands::all_of(self.spec), |_| &[]);
        all.iter()
            .map(Some)
            .map(move |sub| CommandDocsEntry { sub, ..self })
    }

    fn name(self) -> &'static str {
        self.sub.map_or(self.spec.name, |sub| sub.name)
    }

    /// The flags that are shown. Most containers leave them to their subcommands.
    fn flags(self) -> CommandFlags {
        let has = |flag| self.spec.flags.contains(flag);
        match self.sub {
            Some(sub) => sub.flags,
            None if has(CommandFlags::CONTAINER) && !has(CommandFlags::OWN_FLAGS) => {
                CommandFlags::NONE
            }
            None => self.spec.flags,
        }
    }
}

/// The categories of commands, for `ACL CAT`.
pub const CATEGORIES: &[&str] = &[
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "json",
    "search",
];

/// The names of the commands and subcommands in a category.
pub fn in_category(category: &[u8]) -> Vec<&'static str> {
    let is_it = |name: &&str| category.eq_ignore_ascii_case(name.as_bytes());
    let found =
        CommandDocsEntry::all().filter(|it| categories(it.spec, it.flags()).iter().any(is_it));
    found.map(CommandDocsEntry::name).collect()
}

/// Whether a command or subcommand is in the category with this index in [`CATEGORIES`].
pub(crate) fn is_in_category(name: &str, index: usize) -> bool {
    static MEMBERS: LazyLock<Vec<BTreeSet<&str>>> = LazyLock::new(|| {
        let members = |category: &&str| in_category(category.as_bytes()).into_iter().collect();
        CATEGORIES.iter().map(members).collect()
    });
    MEMBERS[index].contains(name)
}

fn describe_all(protocol: RespVersion) -> Bytes {
    let mut reply = ReplyWriter::with_capacity(protocol, 64 * 1024);
    reply.array(spec::all().len());
    for entry in CommandDocsEntry::commands() {
        describe(&mut reply, entry);
    }
    reply.finish()
}

fn describe(reply: &mut ReplyWriter, entry: CommandDocsEntry) -> &mut ReplyWriter {
    let (spec, flags) = (entry.spec, entry.flags());
    let arity = entry.sub.map_or(spec.arity, |sub| sub.arity);
    reply.array(10).bulk(entry.name().as_bytes());
    reply.int(arity.into());
    let shown = CommandFlags::NAMES.iter().filter(|it| flags.contains(it.0));
    words(reply, shown.map(|it| it.1));
    let ((first, last, step), keys) = match entry.sub.and_then(|sub| sub.key) {
        Some(uses) => {
            let (begin, find) = (BeginSearch::Index(2), key_specs::ONE);
            ((2, 2, 1), vec![KeySpec { uses, begin, find }])
        }
        None if spec.flags.contains(CommandFlags::CONTAINER) => ((0, 0, 0), Vec::new()),
        None => (
            (spec.first_key, spec.last_key, spec.key_step),
            key_specs::of(spec),
        ),
    };
    reply.int(first.into()).int(last.into()).int(step.into());
    let categories = categories(spec, flags);
    words(reply, categories.iter().map(|it| format!("@{it}")));
    // No tips: a command on the whole keyspace needs no more than one node.
    reply.set(0);
    describe_keys(reply, &keys);
    let subs = entry.subcommands();
    reply.set(subs.len());
    subs.fold(reply, describe)
}

/// Where keys begin, and how to find the others.
fn describe_keys(reply: &mut ReplyWriter, keys: &[KeySpec]) {
    reply.set(keys.len());
    for KeySpec { uses, begin, find } in keys {
        reply.map(3).bulk(b"flags");
        words(reply, uses.split(' '));
        reply.bulk(b"begin_search").map(2).bulk(b"type");
        match begin {
            BeginSearch::Index(index) => {
                reply.bulk(b"index").bulk(b"spec").map(1);
                reply.bulk(b"index").int(i64::from(*index));
            }
            BeginSearch::Keyword(word, from) => {
                reply.bulk(b"keyword").bulk(b"spec").map(2);
                reply.bulk(b"keyword").bulk(word.as_bytes());
                reply.bulk(b"startfrom").int(*from);
            }
            BeginSearch::Unknown => {
                reply.bulk(b"unknown").bulk(b"spec").map(0);
            }
        }
        reply.bulk(b"find_keys").map(2).bulk(b"type");
        match find {
            FindKeys::Range { last, step, limit } => {
                reply.bulk(b"range").bulk(b"spec").map(3);
                reply.bulk(b"lastkey").int(*last);
                reply.bulk(b"keystep").int(i64::from(*step));
                reply.bulk(b"limit").int(*limit);
            }
            FindKeys::Counted { step } => {
                reply.bulk(b"keynum").bulk(b"spec").map(3);
                reply.bulk(b"keynumidx").int(0);
                reply.bulk(b"firstkey").int(1);
                reply.bulk(b"keystep").int(i64::from(*step));
            }
            FindKeys::Unknown => {
                reply.bulk(b"unknown").bulk(b"spec").map(0);
            }
        }
    }
}

/// Writes a set of statuses.
fn words(reply: &mut ReplyWriter, words: impl Iterator<Item: AsRef<str>> + Clone) {
    reply.set(words.clone().count());
    for word in words {
        reply.simple(word.as_ref());
    }
}

/// The categories of a command or subcommand with these flags.
fn categories(spec: &CommandSpec, flags: CommandFlags) -> Vec<&'static str> {
    let has = |flag| flags.contains(flag);
    let is_parent = spec.flags.contains(CommandFlags::CONTAINER) && flags == CommandFlags::NONE;
    // What `EVAL_RO` and its kin read depends on the script.
    let runs_code = spec.group == CommandGroup::Scripting && spec.count_at > 0;
    let of_connection = spec.flags.contains(CommandFlags::OF_CONNECTION);
    let of_keyspace = match spec.group {
        CommandGroup::Generic => !of_connection,
        CommandGroup::Server => spec.flags.contains(CommandFlags::OF_KEYSPACE),
        _ => false,
    };
    let by_flags = [
        (of_keyspace && !is_parent && !spec.is_sort(), "keyspace"),
        (has(CommandFlags::WRITE), "write"),
        (has(CommandFlags::READONLY) && !runs_code, "read"),
        (has(CommandFlags::ADMIN), "admin"),
        (has(CommandFlags::PUBSUB), "pubsub"),
        (spec.flags.contains(CommandFlags::OF_ADMIN), "admin"),
    ];
    let mut categories = Vec::from_iter(by_flags.iter().filter(|it| it.0).map(|it| it.1));
    match spec.group {
        _ if is_parent => {}
        _ if spec.is_sort() => categories.extend(["set", "sortedset", "list"]),
        CommandGroup::SortedSet => categories.push("sortedset"),
        CommandGroup::String
        | CommandGroup::Hash
        | CommandGroup::List
        | CommandGroup::Set
        | CommandGroup::Geo
        | CommandGroup::Bitmap
        | CommandGroup::HyperLogLog
        | CommandGroup::Stream
        | CommandGroup::Json => categories.push(spec.group.name()),
        CommandGroup::Search | CommandGroup::Suggestion => categories.push("search"),
        _ => {}
    }
    let is_fast = has(CommandFlags::FAST);
    categories.push(if is_fast { "fast" } else { "slow" });
    if has(CommandFlags::BLOCKING) {
        categories.push("blocking");
    }
    if has(CommandFlags::DANGEROUS) || has(CommandFlags::ADMIN) || spec.is_sort() {
        categories.push("dangerous");
    }
    match spec.group {
        _ if is_parent => {}
        CommandGroup::Connection => categories.push("connection"),
        CommandGroup::Transactions => categories.push("transaction"),
        CommandGroup::Scripting => categories.push("scripting"),
        _ if of_connection => categories.push("connection"),
        _ => {}
    }
    categories
}

fn docs(names: &[Bytes], protocol: RespVersion) -> Bytes {
    let found: Vec<CommandDocsEntry> = match names {
        [] => CommandDocsEntry::commands().collect(),
        _ => names
            .iter()
            .filter_map(|it| CommandDocsEntry::find(it))
            .collect(),
    };
    let mut reply = ReplyWriter::with_capacity(protocol, found.len() * 160 + 16);
    reply.map(found.len());
    found.into_iter().fold(&mut reply, document);
    reply.finish()
}

/// Writes a name and its documentation, which includes that of its subcommands.
fn document(reply: &mut ReplyWriter, entry: CommandDocsEntry) -> &mut ReplyWriter {
    let (spec, subs) = (entry.spec, entry.subcommands());
    let has_subs = subs.len() > 0;
    let summary = entry.sub.map_or(spec.summary, |sub| sub.summary);
    let since = entry.sub.map_or(spec.since, |sub| sub.since);
    reply.bulk(entry.name().as_bytes());
    reply.map(3 + usize::from(has_subs));
    reply.bulk(b"summary").bulk(summary.as_bytes());
    reply.bulk(b"since").bulk(since.as_bytes());
    reply.bulk(b"group").bulk(spec.group.name().as_bytes());
    if has_subs {
        reply.bulk(b"subcommands").map(subs.len());
    }
    subs.fold(reply, document)
}

const GET_KEYS_UNKNOWN: CommandError = CommandError::Of("ERR Invalid command specified");
const GET_KEYS_NONE: CommandError = CommandError::Of("ERR The command has no key arguments");
const GET_KEYS_INVALID: CommandError =
    CommandError::Of("ERR Invalid arguments specified for command");

/// `COMMAND GETKEYS command …`, `COMMAND GETKEYSANDFLAGS command …`.
fn getkeys(args: &[Bytes], protocol: RespVersion, with_flags: bool) -> CommandResult {
    let spec = spec::lookup(&args[0]).ok_or(GET_KEYS_UNKNOWN)?;
    let sub = subcommands::named(spec, args);
    let has_subcommands = !subcommands::all_of(spec).is_empty();
    if has_subcommands && args.len() > 1 && sub.is_none() {
        return Err(GET_KEYS_UNKNOWN);
    }
    let reads_streams = matches!(spec.movable, MovableKeys::AfterStreams(_));
    if !spec.has_keys() || sub.is_some_and(|sub| !sub.has_key()) {
        return Err(GET_KEYS_NONE);
    }
    if !spec.accepts(args.len()) || subcommands::check(spec, args).is_err() {
        let error = "ERR Invalid number of arguments specified for command";
        return Err(CommandError::Of(error));
    }
    let count_at = usize::from(spec.count_at);
    if let Some(count) = args.get(count_at).filter(|_| count_at > 0) {
        let room = (args.len() - count_at - 1).div_ceil(spec.movable.step());
        let count = parse_int(count).and_then(|count| usize::try_from(count).ok());
        let least = usize::from(spec.group != CommandGroup::Scripting);
        if count.is_none_or(|count| count < least || count > room) {
            return Err(GET_KEYS_INVALID);
        }
    }
    let mut indexes: Vec<usize> = spec::keys(spec, args).collect();
    // MOVE has the same name twice, for two databases.
    indexes.dedup();
    let is_keys = |arg: &Bytes| arg.eq_ignore_ascii_case(b"keys");
    if spec.movable == MovableKeys::KeysOption && args[3].is_empty() {
        let word = args.iter().position(is_keys).unwrap_or(args.len());
        indexes = (word + 1..args.len()).collect();
    }
    if indexes.is_empty() && reads_streams {
        return Err(GET_KEYS_INVALID);
    }
    if indexes.is_empty() && spec.group != CommandGroup::Scripting {
        return Err(GET_KEYS_NONE);
    }
    let mut reply = ReplyWriter::new(protocol);
    reply.array(indexes.len());
    for (n, index) in indexes.into_iter().enumerate() {
        if with_flags {
            reply.array(2).bulk(&args[index]);
            let uses = sub.and_then(|sub| sub.key);
            let uses = uses.unwrap_or_else(|| key_specs::use_of(spec, args, n));
            words(&mut reply, uses.split(' '));
        } else {
            reply.bulk(&args[index]);
        }
    }
    Ok(reply.finish())
}

fn list(options: &[Bytes], protocol: RespVersion) -> CommandResult {
    let all = CommandDocsEntry::all().map(CommandDocsEntry::name);
    let names: Vec<&str> = match options {
        [] => all.collect(),
        [filterby, filter, argument] if filterby.eq_ignore_ascii_case(b"filterby") => {
            match &filter.to_ascii_lowercase()[..] {
                b"module" => {
                    let module = super::modules::named(argument);
                    let is_its = |name: &&str| module.is_some_and(|it| name.starts_with(it.prefix));
                    all.filter(is_its).collect()
                }
                b"aclcat" => in_category(argument),
                b"pattern" => {
                    let pattern = argument.to_ascii_lowercase();
                    all.filter(|name| glob::matches(&pattern, name.as_bytes()))
                        .collect()
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        _ => return Err(CommandError::Syntax),
    };
    Ok(reply::bulks(protocol, names.iter()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(line: &str) -> String {
        let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
        String::from_utf8(command(&args, RespVersion::Resp3).to_vec()).unwrap()
    }

    #[test]
    fn get_is_described_as_redis_does() {
        assert_eq!(
            ask("COMMAND INFO get nosuch"),
            "*2\r\n*10\r\n$3\r\nget\r\n:2\r\n~2\r\n+readonly\r\n+fast\r\n:1\r\n:1\r\n:1\r\n\
             ~3\r\n+@read\r\n+@string\r\n+@fast\r\n~0\r\n~1\r\n%3\r\n$5\r\nflags\r\n~2\r\n+RO\r\n\
             +access\r\n$12\r\nbegin_search\r\n%2\r\n$4\r\ntype\r\n$5\r\nindex\r\n$4\r\nspec\r\n\
             %1\r\n$5\r\nindex\r\n:1\r\n$9\r\nfind_keys\r\n%2\r\n$4\r\ntype\r\n$5\r\nrange\r\n\
             $4\r\nspec\r\n%3\r\n$7\r\nlastkey\r\n:0\r\n$7\r\nkeystep\r\n:1\r\n$5\r\nlimit\r\n\
             :0\r\n~0\r\n_\r\n"
        );
    }

    #[test]
    fn keys_of_streams_follow_a_word() {
        assert_eq!(
            ask("COMMAND INFO xreadgroup"),
            "*1\r\n*10\r\n$10\r\nxreadgroup\r\n:-7\r\n~3\r\n+write\r\n+blocking\r\n+movablekeys\r\n:0\r\n:0\r\n\
             :0\r\n~4\r\n+@write\r\n+@stream\r\n+@slow\r\n+@blocking\r\n~0\r\n~1\r\n%3\r\n$5\r\nflags\r\n~2\r\n\
             +RO\r\n+access\r\n$12\r\nbegin_search\r\n%2\r\n$4\r\ntype\r\n$7\r\nkeyword\r\n$4\r\nspec\r\n%2\r\n\
             $7\r\nkeyword\r\n$7\r\nSTREAMS\r\n$9\r\nstartfrom\r\n:4\r\n$9\r\nfind_keys\r\n%2\r\n$4\r\ntype\r\n\
             $5\r\nrange\r\n$4\r\nspec\r\n%3\r\n$7\r\nlastkey\r\n:-1\r\n$7\r\nkeystep\r\n:1\r\n$5\r\nlimit\r\n\
             :2\r\n~0\r\n"
        );
        let keys = |line: &str| ask(&format!("COMMAND GETKEYS {line}"));
        let two = "*2\r\n$1\r\na\r\n$1\r\nb\r\n";
        assert_eq!(keys("XREAD COUNT 5 STREAMS a b 0 0"), two);
        assert_eq!(keys("XREADGROUP GROUP STREAMS c STREAMS a b > >"), two);
        let invalid = "-ERR Invalid arguments specified for command\r\n";
        assert_eq!(keys("XREAD COUNT 5 a 0"), invalid);
    }

    #[test]
    fn subcommands() {
        let count = spec::all().len();
        assert_eq!(ask("COMMAND COUNT"), format!(":{count}\r\n"));
        assert!(ask("COMMAND").starts_with(&format!("*{count}\r\n*10\r\n$3\r\nacl\r\n")));
        assert_eq!(ask("COMMAND DOCS nosuch"), "%0\r\n");
        assert!(ask("command docs GET").starts_with("%1\r\n$3\r\nget\r\n%3\r\n$7\r\nsummary\r\n"));
        assert_eq!(
            ask("COMMAND LIST FILTERBY PATTERN MG*"),
            "*1\r\n$4\r\nmget\r\n"
        );
        assert_eq!(ask("COMMAND LIST FILTERBY MODULE x"), "*0\r\n");
        assert_eq!(ask("COMMAND LIST FILTERBY ACLCAT nosuch"), "*0\r\n");
        assert_eq!(ask("COMMAND LIST x"), "-ERR syntax error\r\n");
        assert_eq!(
            ask("COMMAND GETKEYS mset a 1 b 2"),
            "*2\r\n$1\r\na\r\n$1\r\nb\r\n"
        );
        assert_eq!(
            ask("COMMAND GETKEYSANDFLAGS rename a b"),
            "*2\r\n*2\r\n$1\r\na\r\n~3\r\n+RW\r\n+access\r\n+delete\r\n*2\r\n$1\r\nb\r\n~2\r\n+OW\r\n+update\r\n"
        );
        assert_eq!(
            ask("COMMAND GETKEYS migrate h 1  0 1 copy keys a b"),
            "*2\r\n$1\r\na\r\n$1\r\nb\r\n"
        );
        assert_eq!(
            ask("COMMAND DOCS client|id"),
            "%1\r\n$9\r\nclient|id\r\n%3\r\n$7\r\nsummary\r\n$28\r\nAnswers the connection's id.\r\n\
             $5\r\nsince\r\n$5\r\n5.0.0\r\n$5\r\ngroup\r\n$10\r\nconnection\r\n"
        );
        assert_eq!(
            ask("COMMAND FOO"),
            "-ERR unknown subcommand 'FOO'. Try COMMAND HELP.\r\n"
        );
        assert_eq!(
            ask("COMMAND GETKEYS ping x"),
            "-ERR The command has no key arguments\r\n"
        );
        assert_eq!(
            ask("COMMAND GETKEYS foo x"),
            "-ERR Invalid command specified\r\n"
        );
        assert_eq!(
            ask("COMMAND GETKEYS get a b"),
            "-ERR Invalid number of arguments specified for command\r\n"
        );
    }
}
