//! Subcommands: a row for each, as [`commands`](super::commands) has one for each command.
//!
//! Their names and numbers of arguments are checked here, before anything else is done. The functions that carry them out
//! are those of their commands.
//!
//! Invariant: the rows are sorted by name, lower case.

use super::action::{BroadcastCommand, ConnectionCommand, CrossNodeCommand, RouterAction};
use super::key_specs::{DELETES, INSERTS, KeyUseFlags, READS, READS_METADATA, UPDATES};
use super::row_builders::{Handler, NONE, in_router};
use super::spec::{self, CommandFlags, CommandGroup, CommandSpec};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::unsupported;
use bytes::Bytes;

/// A row of the table.
#[derive(Debug)]
pub struct SubcommandSpec {
    /// The command's name, a bar, and the subcommand's name, as in `client|list`.
    pub name: &'static str,
    /// Number of arguments, including both names. Negative: at least so many.
    pub arity: i8,
    /// What kind of command it is.
    pub flags: CommandFlags,
    /// The first Redis version that had it.
    pub since: &'static str,
    /// One sentence about it.
    pub summary: &'static str,
    /// How it uses the key in its first argument; `None` if it has no key.
    pub(crate) key: Option<KeyUseFlags>,
}

const fn of(
    name: &'static str,
    arity: i8,
    flags: CommandFlags,
    since: &'static str,
    summary: &'static str,
) -> SubcommandSpec {
    SubcommandSpec {
        name,
        arity,
        flags,
        since,
        summary,
        key: None,
    }
}

/// A subcommand whose first argument is a key.
const fn on_key(
    name: &'static str,
    arity: i8,
    flags: CommandFlags,
    uses: KeyUseFlags,
    since: &'static str,
    summary: &'static str,
) -> SubcommandSpec {
    SubcommandSpec {
        key: Some(uses),
        ..of(name, arity, flags, since, summary)
    }
}

const HELP: CommandFlags = CommandFlags::LOADING.and(CommandFlags::STALE);
/// Flags of subcommands about the client's own connection.
const OWN: CommandFlags = HELP.and(CommandFlags::NOSCRIPT);
const ADMIN: CommandFlags = OWN.and(CommandFlags::ADMIN);
const CLUSTER_ADMIN: CommandFlags = CommandFlags::ADMIN.and(CommandFlags::STALE);
const LIBRARY: CommandFlags = CommandFlags::WRITE.and(CommandFlags::NOSCRIPT);
const LOG: CommandFlags = HELP.and(CommandFlags::ADMIN);
const MESSAGES: CommandFlags = HELP.and(CommandFlags::PUBSUB);

#[rustfmt::skip]
static TABLE: &[SubcommandSpec] = &[
    of("acl|cat", -2, OWN, "6.0.0",
        "Answers the categories of commands, or the commands of one."),
    of("acl|deluser", -3, ADMIN, "6.0.0",
        "Deletes users, and closes their connections on all nodes."),
    of("acl|dryrun", -4, ADMIN, "7.0.0",
        "Answers whether a user may run a command, without running it."),
    of("acl|genpass", -2, OWN, "6.0.0",
        "Answers random bits that can serve as a password."),
    of("acl|getuser", 3, ADMIN, "6.0.0",
        "Describes a user."),
    of("acl|help", 2, HELP, "6.0.0",
        "Answers the subcommands."),
    of("acl|list", 2, ADMIN, "6.0.0",
        "Answers the users with their rights."),
    of("acl|load", 2, ADMIN, "6.0.0",
        "Refused: there is no file of users."),
    of("acl|log", -2, ADMIN, "6.0.0",
        "Answers refused commands and logins."),
    of("acl|save", 2, ADMIN, "6.0.0",
        "Refused: there is no file of users."),
    of("acl|setuser", -3, ADMIN, "6.0.0",
        "Creates or changes a user, on all nodes."),
    of("acl|users", 2, ADMIN, "6.0.0",
        "Answers the names of the users."),
    of("acl|whoami", 2, OWN, "6.0.0",
        "Answers the connection's user."),
    of("client|caching", 3, OWN, "6.0.0",
        "Says whether the keys of the next command are tracked."),
    of("client|capa", -3, OWN.and(CommandFlags::ALLOW_BUSY), "8.0.0",
        "Sets what the client can handle."),
    of("client|getname", 2, OWN, "2.6.9",
        "Answers the connection's name."),
    of("client|getredir", 2, OWN, "6.0.0",
        "Answers the connection that gets this one's invalidations."),
    of("client|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    of("client|id", 2, OWN, "5.0.0",
        "Answers the connection's id."),
    of("client|info", 2, OWN, "6.2.0",
        "Describes the connection."),
    of("client|kill", -3, ADMIN, "2.4.0",
        "Closes connections to this node."),
    of("client|list", -2, ADMIN.and(CommandFlags::ANY_DATABASE), "2.4.0",
        "Describes the connections to this node."),
    of("client|no-evict", 3, ADMIN.and(CommandFlags::ANY_DATABASE), "7.0.0",
        "Protects the connection from being closed for its large buffers."),
    of("client|no-touch", 3, OWN, "7.2.0",
        "Sets whether commands of the connection count as uses of keys."),
    of("client|pause", -3, ADMIN, "3.0.0",
        "Lets commands wait, on all nodes."),
    of("client|reply", 3, OWN, "3.2.0",
        "Sets whether the connection gets replies."),
    of("client|setinfo", 4, OWN, "7.2.0",
        "Sets which library uses the connection."),
    of("client|setname", 3, OWN, "2.6.9",
        "Names the connection."),
    of("client|tracking", -3, OWN, "6.0.0",
        "Begins or ends the tracking of keys that the connection reads."),
    of("client|trackinginfo", 2, OWN, "6.2.0",
        "Describes how the connection's keys are tracked."),
    of("client|unblock", -3, ADMIN, "5.0.0",
        "Ends the blocking command of another connection."),
    of("client|unpause", 2, ADMIN, "6.2.0",
        "Ends a pause, on all nodes."),
    of("cluster|addslots", -3, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|addslotsrange", -4, CLUSTER_ADMIN, "7.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|bumpepoch", 2, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|count-failure-reports", 3, CLUSTER_ADMIN, "3.0.0",
        "Answers 0: nodes do not vote on failures."),
    of("cluster|countkeysinslot", 3, CommandFlags::STALE.and(CommandFlags::READS_DATABASE), "3.0.0",
        "Counts the keys of a slot."),
    of("cluster|delslots", -3, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|delslotsrange", -4, CLUSTER_ADMIN, "7.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|failover", -2, CLUSTER_ADMIN, "3.0.0",
        "Makes this node's store the leader wherever it has a voter."),
    of("cluster|flushslots", 2, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|forget", 3, CLUSTER_ADMIN, "3.0.0",
        "Takes a store out of the cluster."),
    of("cluster|getkeysinslot", 4, CommandFlags::STALE.and(CommandFlags::READS_DATABASE), "3.0.0",
        "Answers keys of a slot."),
    of("cluster|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    of("cluster|info", 2, CommandFlags::STALE, "3.0.0",
        "Answers how the cluster is, as this node sees it."),
    of("cluster|keyslot", 3, CommandFlags::STALE, "3.0.0",
        "Answers the slot of a key."),
    of("cluster|links", 2, CommandFlags::STALE, "7.0.0",
        "Answers the links to other nodes that are up."),
    of("cluster|meet", -4, CLUSTER_ADMIN, "3.0.0",
        "Adds a store to the cluster."),
    of("cluster|metaraft", -3, CLUSTER_ADMIN, "3.0.0",
        "Describes or changes the placement driver's group."),
    of("cluster|myid", 2, CommandFlags::STALE, "3.0.0",
        "Answers this node's id."),
    of("cluster|myshardid", 2, CommandFlags::STALE, "7.2.0",
        "Answers the id of this node's shard."),
    of("cluster|nodes", 2, CommandFlags::STALE, "3.0.0",
        "Answers all nodes with their slots."),
    of("cluster|replicas", 3, CLUSTER_ADMIN.and(CommandFlags::ANY_DATABASE), "5.0.0",
        "Answers the nodes that replicate slots of a node."),
    of("cluster|replicate", 3, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages replicas."),
    of("cluster|reset", -2, CommandFlags::ADMIN.and(CommandFlags::NOSCRIPT).and(CommandFlags::STALE), "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|saveconfig", 2, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver keeps the configuration."),
    of("cluster|set-config-epoch", 3, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|setslot", -4, CLUSTER_ADMIN, "3.0.0",
        "Refused: the placement driver manages slots."),
    of("cluster|shards", 2, HELP, "7.0.0",
        "Answers the slots by owner and replicas."),
    of("cluster|slaves", 3, CLUSTER_ADMIN.and(CommandFlags::ANY_DATABASE), "3.0.0",
        "Answers the nodes that replicate slots of a node; the older name of REPLICAS."),
    of("cluster|slots", 2, HELP, "3.0.0",
        "Answers ranges of slots with their owners and replicas."),
    of("commandlog|get", 4, LOG.and(CommandFlags::ANY_DATABASE), "8.1.0",
        "Answers the latest slow commands."),
    of("commandlog|help", 2, HELP, "8.1.0",
        "Answers the subcommands."),
    of("commandlog|len", 3, LOG.and(CommandFlags::ANY_DATABASE), "8.1.0",
        "Counts the entries of the slow log."),
    of("commandlog|reset", 3, LOG, "8.1.0",
        "Empties the slow log."),
    of("command|count", 2, HELP, "2.8.13",
        "Counts the commands."),
    of("command|docs", -2, HELP, "7.0.0",
        "Answers the documentation of commands."),
    of("command|getkeys", -3, HELP, "2.8.13",
        "Answers the keys of a command."),
    of("command|getkeysandflags", -3, HELP, "7.0.0",
        "Answers the keys of a command, and how it uses them."),
    of("command|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    of("command|info", -2, HELP, "2.8.13",
        "Describes commands."),
    of("command|list", -2, HELP, "7.0.0",
        "Answers the names of commands."),
    of("config|get", -3, ADMIN.and(CommandFlags::ANY_DATABASE), "2.0.0",
        "Answers parameters of this node."),
    of("config|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    of("config|resetstat", 2, ADMIN, "2.0.0",
        "Sets the counters of INFO to 0."),
    of("config|rewrite", 2, ADMIN, "2.8.0",
        "Refused: CONFIG SET stores each change."),
    of("config|set", -4, ADMIN, "2.0.0",
        "Sets parameters on all nodes, for good."),
    of("function|delete", 3, LIBRARY.and(CommandFlags::ALL_DATABASES), "7.0.0",
        "Deletes a library."),
    of("function|dump", 2, CommandFlags::NOSCRIPT, "7.0.0",
        "Answers all libraries in the format that RESTORE takes."),
    of("function|flush", -2, LIBRARY.and(CommandFlags::ALL_DATABASES), "7.0.0",
        "Deletes all libraries."),
    of("function|help", 2, HELP, "7.0.0",
        "Answers the subcommands."),
    of("function|kill", 2, CommandFlags::NOSCRIPT.and(CommandFlags::ALLOW_BUSY).and(CommandFlags::ALL_DATABASES), "7.0.0",
        "Ends the functions that run for long."),
    of("function|list", -2, CommandFlags::NOSCRIPT, "7.0.0",
        "Describes the libraries."),
    of("function|load", -3, LIBRARY.and(CommandFlags::DENYOOM).and(CommandFlags::ALL_DATABASES), "7.0.0",
        "Stores a library."),
    of("function|restore", -3, LIBRARY.and(CommandFlags::DENYOOM).and(CommandFlags::ALL_DATABASES), "7.0.0",
        "Stores the libraries that DUMP answered."),
    of("function|stats", 2, CommandFlags::NOSCRIPT.and(CommandFlags::ALLOW_BUSY), "7.0.0",
        "Answers what runs, and how many functions there are."),
    of("json.debug|help", 2, HELP, "1.0.0",
        "Answers the subcommands."),
    on_key("json.debug|memory", -3, CommandFlags::READONLY, READS, "1.0.0",
        "Answers how many bytes values of a document have."),
    of("latency|doctor", 2, ADMIN, "2.8.13",
        "Answers in words which commands were slow."),
    of("latency|graph", 3, ADMIN, "2.8.13",
        "Draws the latest times of an event."),
    of("latency|help", 2, HELP, "2.8.13",
        "Answers the subcommands."),
    of("latency|histogram", -2, ADMIN.and(CommandFlags::ANY_DATABASE), "7.0.0",
        "Answers how long commands took, by name."),
    of("latency|history", 3, ADMIN.and(CommandFlags::ANY_DATABASE), "2.8.13",
        "Answers the latest times of an event."),
    of("latency|latest", 2, ADMIN.and(CommandFlags::ANY_DATABASE), "2.8.13",
        "Answers the last time of each event."),
    of("latency|reset", -2, ADMIN, "2.8.13",
        "Forgets events."),
    of("memory|doctor", 2, CommandFlags::NONE, "4.0.0",
        "Answers in words whether memory is short."),
    of("memory|help", 2, HELP, "4.0.0",
        "Answers the subcommands."),
    of("memory|malloc-stats", 2, CommandFlags::NONE, "4.0.0",
        "Answers what the allocator says of itself."),
    of("memory|purge", 2, CommandFlags::NONE, "4.0.0",
        "Gives unused memory back to the system."),
    of("memory|stats", 2, CommandFlags::NONE, "4.0.0",
        "Answers what this node's memory is used for."),
    on_key("memory|usage", -3, CommandFlags::READONLY, READS_METADATA, "4.0.0",
        "Answers how many bytes the records of a key have."),
    of("module|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    of("module|list", 2, CommandFlags::ADMIN.and(CommandFlags::NOSCRIPT).and(CommandFlags::ANY_DATABASE), "4.0.0",
        "Answers the modules of Redis whose commands are built in."),
    of("module|load", -3, CommandFlags::ADMIN.and(CommandFlags::NOSCRIPT), "4.0.0",
        "Refused: modules are built in."),
    of("module|loadex", -3, CommandFlags::ADMIN.and(CommandFlags::NOSCRIPT), "7.0.0",
        "Refused: modules are built in."),
    of("module|unload", 3, CommandFlags::ADMIN.and(CommandFlags::NOSCRIPT), "4.0.0",
        "Refused: modules are built in."),
    on_key("object|encoding", 3, CommandFlags::READONLY, READS_METADATA, "2.2.3",
        "Answers how a value is represented."),
    on_key("object|freq", 3, CommandFlags::READONLY, READS_METADATA, "4.0.0",
        "Answers how often a key is used, if that is recorded."),
    of("object|help", 2, HELP, "6.2.0",
        "Answers the subcommands."),
    on_key("object|idletime", 3, CommandFlags::READONLY, READS_METADATA, "2.2.3",
        "Answers for how long a key was not used."),
    on_key("object|refcount", 3, CommandFlags::READONLY, READS_METADATA, "2.2.3",
        "Answers how many references to a value there are."),
    of("pubsub|channels", -2, MESSAGES.and(CommandFlags::ALL_DATABASES), "2.8.0",
        "Answers the channels that have subscribers."),
    of("pubsub|help", 2, HELP, "6.2.0",
        "Answers the subcommands."),
    of("pubsub|numpat", 2, MESSAGES, "2.8.0",
        "Counts the patterns that have subscribers."),
    of("pubsub|numsub", -2, MESSAGES, "2.8.0",
        "Counts the subscribers of channels."),
    of("pubsub|shardchannels", -2, MESSAGES, "7.0.0",
        "Answers the shard channels that have subscribers."),
    of("pubsub|shardnumsub", -2, MESSAGES, "7.0.0",
        "Counts the subscribers of shard channels."),
    of("script|debug", 3, CommandFlags::NOSCRIPT, "3.2.0",
        "Refused: there is no debugger."),
    of("script|exists", -3, CommandFlags::NOSCRIPT, "2.6.0",
        "Answers which scripts this node knows."),
    of("script|flush", -2, CommandFlags::NOSCRIPT.and(CommandFlags::ALL_DATABASES), "2.6.0",
        "Makes all nodes forget all scripts."),
    of("script|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    of("script|kill", 2, CommandFlags::NOSCRIPT.and(CommandFlags::ALLOW_BUSY).and(CommandFlags::ALL_DATABASES), "2.6.0",
        "Ends the scripts that run for long."),
    of("script|load", 3, CommandFlags::NOSCRIPT.and(CommandFlags::STALE), "2.6.0",
        "Makes a script known on all nodes."),
    of("script|show", 3, CommandFlags::NOSCRIPT.and(CommandFlags::STALE), "8.0.0",
        "Answers the text of a script that this node knows."),
    of("sentinel|ckquorum", 3, OWN, "2.8.4",
        "Answers whether a master can be named."),
    of("sentinel|failover", 3, OWN, "2.8.4",
        "Refused: drain the node instead."),
    of("sentinel|get-master-addr-by-name", 3, OWN, "2.8.4",
        "Answers the address of the node that clients should use."),
    of("sentinel|get-primary-addr-by-name", 3, OWN, "2.8.4",
        "The same as GET-MASTER-ADDR-BY-NAME."),
    of("sentinel|help", 2, HELP, "2.8.4",
        "Answers the subcommands."),
    of("sentinel|master", 3, OWN, "2.8.4",
        "Describes the node that clients should use."),
    of("sentinel|masters", 2, OWN, "2.8.4",
        "Describes that node under each name."),
    of("sentinel|myid", 2, OWN, "2.8.4",
        "Answers the id of this node."),
    of("sentinel|primaries", 2, OWN, "2.8.4",
        "The same as MASTERS."),
    of("sentinel|primary", 3, OWN, "2.8.4",
        "The same as MASTER."),
    of("sentinel|replicas", 3, OWN, "2.8.4",
        "Describes all nodes but the one that clients should use."),
    of("sentinel|sentinels", 3, OWN, "2.8.4",
        "Describes the other nodes."),
    of("sentinel|slaves", 3, OWN, "2.8.4",
        "The same as REPLICAS."),
    of("slowlog|get", -2, LOG.and(CommandFlags::ANY_DATABASE), "2.2.12",
        "Answers the latest slow commands."),
    of("slowlog|help", 2, HELP, "6.2.0",
        "Answers the subcommands."),
    of("slowlog|len", 2, LOG.and(CommandFlags::ANY_DATABASE), "2.2.12",
        "Counts the entries of the slow log."),
    of("slowlog|reset", 2, LOG, "2.2.12",
        "Empties the slow log."),
    on_key("xgroup|create", -5, CommandFlags::WRITE.and(CommandFlags::DENYOOM), INSERTS, "5.0.0",
        "Creates a consumer group."),
    on_key("xgroup|createconsumer", 5, CommandFlags::WRITE.and(CommandFlags::DENYOOM), INSERTS, "6.2.0",
        "Creates a consumer."),
    on_key("xgroup|delconsumer", 5, CommandFlags::WRITE, DELETES, "5.0.0",
        "Deletes a consumer."),
    on_key("xgroup|destroy", 4, CommandFlags::WRITE, DELETES, "5.0.0",
        "Deletes a consumer group."),
    of("xgroup|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    on_key("xgroup|setid", -5, CommandFlags::WRITE, UPDATES, "5.0.0",
        "Sets where a group goes on reading."),
    on_key("xinfo|consumers", 4, CommandFlags::READONLY, READS, "5.0.0",
        "Describes the consumers of a group."),
    on_key("xinfo|groups", 3, CommandFlags::READONLY, READS, "5.0.0",
        "Describes the groups of a stream."),
    of("xinfo|help", 2, HELP, "5.0.0",
        "Answers the subcommands."),
    on_key("xinfo|stream", -3, CommandFlags::READONLY, READS, "5.0.0",
        "Describes a stream."),
];

/// The longest name in the table, in bytes.
const NAME_BYTES_MAX: usize = 33;

impl SubcommandSpec {
    /// Whether its first argument is a key.
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }
}

/// The subcommands of a command, sorted by name.
pub fn all_of(spec: &CommandSpec) -> &'static [SubcommandSpec] {
    // The bar counts: `commandlog|` stands before `command|`.
    let is_before = |s: &SubcommandSpec| s.name.bytes().lt(spec.name.bytes().chain(*b"|"));
    let start = TABLE.partition_point(is_before);
    let count = TABLE[start..].partition_point(|s| s.name.split('|').next() == Some(spec.name));
    &TABLE[start..start + count]
}

/// The subcommand with this name, in any mixture of cases, such as `client|list`.
pub fn lookup(name: &[u8]) -> Option<&'static SubcommandSpec> {
    let mut buffer = [0u8; NAME_BYTES_MAX];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    let lower = &*lower;
    let found = TABLE.binary_search_by(|s| s.name.as_bytes().cmp(lower));
    found.ok().map(|index| &TABLE[index])
}

/// The subcommand that a command with these arguments names; `None` if the command has no subcommands, or not this one.
pub fn named(spec: &CommandSpec, args: &[Bytes]) -> Option<&'static SubcommandSpec> {
    let sub = args.get(1).filter(|sub| sub.len() < NAME_BYTES_MAX)?;
    lookup(&[spec.name.as_bytes(), b"|", sub].concat())
}

/// Refuses a command that names no subcommand, or has the wrong number of arguments for it. Other commands pass.
pub fn check(spec: &CommandSpec, args: &[Bytes]) -> CommandResult<()> {
    if !spec.flags.contains(CommandFlags::CONTAINER) || args.len() < 2 || all_of(spec).is_empty() {
        return Ok(());
    }
    match named(spec, args) {
        Some(sub) if spec::fits_arity(sub.arity, args.len()) => Ok(()),
        Some(sub) => Err(CommandError::Arity(sub.name.to_owned())),
        None => Err(unsupported::subcommand(spec.name, &args[1])
            .unwrap_or_else(|| CommandError::unknown_subcommand(spec.name, &args[1]))),
    }
}

/// Evaluates a command whose `handler` relies on [`check`]. The router does not check what a script calls.
pub(super) fn checked(call: &mut CommandCall, handler: Handler) -> CommandResult {
    let spec = spec::lookup(&call.args[0]).expect("its row has the handler");
    check(spec, call.args).and_then(|()| handler(call))
}

/// The row of subcommands that have another action than their command.
const fn instead(name: &'static str, group: CommandGroup, action: RouterAction) -> CommandSpec {
    let docs = (group, "", "");
    in_router(name, -2, CommandFlags::CONTAINER, NONE, action, docs)
}

/// The subcommands that a row of [`OTHER_ACTIONS`] is for.
enum SubcommandFilter {
    These(&'static [&'static str]),
    AllBut(&'static [&'static str]),
    /// All but this one, if it has a key and no further argument.
    AllButOnKey(&'static str),
}

#[rustfmt::skip]
static OTHER_ACTIONS: [(CommandSpec, SubcommandFilter); 8] = [
    (instead("acl", CommandGroup::Server, RouterAction::Broadcast(BroadcastCommand::AclLog)), SubcommandFilter::These(&["log"])),
    (instead("acl", CommandGroup::Server, RouterAction::Node(CrossNodeCommand::ChangeUsers)), SubcommandFilter::These(&["setuser", "deluser"])),
    (instead("client", CommandGroup::Connection, RouterAction::Broadcast(BroadcastCommand::Clients)), SubcommandFilter::These(&["kill", "pause", "unblock", "unpause"])),
    (instead("client", CommandGroup::Connection, RouterAction::Broadcast(BroadcastCommand::Listen(ConnectionCommand::Client))), SubcommandFilter::These(&["tracking"])),
    (instead("config", CommandGroup::Server, RouterAction::Node(CrossNodeCommand::ConfigSet)), SubcommandFilter::These(&["set"])),
    (instead("debug", CommandGroup::Server, RouterAction::Node(CrossNodeCommand::Debug)), SubcommandFilter::AllButOnKey("object")),
    (instead("function", CommandGroup::Scripting, RouterAction::Broadcast(BroadcastCommand::KillFunction)), SubcommandFilter::These(&["kill"])),
    (instead("memory", CommandGroup::Server, RouterAction::Local(ConnectionCommand::Memory)), SubcommandFilter::AllBut(&["usage", "help"])),
];

/// The row by which a command with these arguments is carried out. It is the command's own, except for some subcommands.
pub fn row(spec: &'static CommandSpec, args: &[Bytes]) -> &'static CommandSpec {
    if !spec.flags.contains(CommandFlags::CONTAINER) {
        return spec;
    }
    let is = |name: &&str| {
        args.get(1)
            .is_some_and(|sub| sub.eq_ignore_ascii_case(name.as_bytes()))
    };
    let applies = |filter: &SubcommandFilter| match filter {
        SubcommandFilter::These(names) => names.iter().any(is),
        SubcommandFilter::AllBut(names) => !names.iter().any(is),
        SubcommandFilter::AllButOnKey(name) => args.len() != 3 || !is(name),
    };
    let mut rows = OTHER_ACTIONS.iter();
    let found = rows.find(|(row, filter)| row.name == spec.name && applies(filter));
    found.map_or(spec, |(row, _)| row)
}

/// The value that a `CONFIG SET` gives to `requirepass`.
pub fn required_password(args: &[Bytes]) -> Option<&Bytes> {
    let mut pairs = args.get(2..)?.as_chunks().0.iter();
    let [_, password] = pairs.find(|[name, _]| name.eq_ignore_ascii_case(b"requirepass"))?;
    Some(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_belongs_to_commands() {
        for pair in TABLE.windows(2) {
            assert!(pair[0].name < pair[1].name, "{}", pair[1].name);
        }
        let mut found = 0;
        for spec in spec::all() {
            let subs = all_of(spec);
            let is_container = spec.flags.contains(CommandFlags::CONTAINER);
            assert_eq!(
                is_container && spec.name != "debug",
                !subs.is_empty(),
                "{}",
                spec.name
            );
            found += subs.len();
        }
        assert_eq!(found, TABLE.len());
        let longest = TABLE.iter().map(|s| s.name.len()).max();
        assert_eq!(longest, Some(NAME_BYTES_MAX));
    }

    #[test]
    fn what_is_wrong_is_said_as_redis_does() {
        for (line, expected) in [
            ("client id", ""),
            ("CLIENT LIST TYPE normal", ""),
            (
                "CLIENT ID x",
                "ERR wrong number of arguments for 'client|id' command",
            ),
            (
                "XGROUP Create a b",
                "ERR wrong number of arguments for 'xgroup|create' command",
            ),
            (
                "config FOO x",
                "ERR unknown subcommand 'FOO'. Try CONFIG HELP.",
            ),
            ("get x", ""),
        ] {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let said = check(spec::lookup(&args[0]).unwrap(), &args);
            let said = said.err().map_or(String::new(), |error| error.to_string());
            assert_eq!(said, expected, "{line}");
        }
    }
}
