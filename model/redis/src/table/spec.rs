//! The specification of each command. The router finds the command's keys by it, and `COMMAND` prints it.
//!
//! The commands themselves are in [`commands`](super::commands), a row for each.

use super::action::{KeyspaceCommand, RouterAction};
use super::commands::TABLE;
use super::cross_range_plan::CrossRangePlan;
use super::key_specs::{KeyAccessModes, MovableKeys, NOT_KEY};
use super::row_builders::Handler;
use crate::layout::keys::{self, Database};
use crate::number;
use crate::types::generic::{keyspace, sort};
use crate::types::{geo, stream};
use bytes::Bytes;
use rangekv_proto::backup::deletion;

/// The part of the cluster that a command concerns, which decides who answers it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandScope {
    /// The router itself, at once: the command concerns the connection or the frontend, not the data.
    Connection,
    /// The router itself, in its turn: the answer may need other stores, or a keyspace scan.
    Node,
    /// The leader of the range in which the keys lie, in one evaluation. For keys in several ranges, see [`CommandSpec::plan`].
    Data,
    /// The router scans all ranges with the paged commands of [`paging`](crate::internal::paging).
    Keyspace,
}

/// The arguments of a command that are channels to which a user needs the right. Anybody may end a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChannelArguments {
    None,
    First,
    All,
    /// All, and they are patterns.
    Patterns,
}

/// The handling of a command that a script calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InScriptPolicy {
    /// A command on data is evaluated. A command of the router is refused.
    ByScope,
    /// With the time of the evaluation.
    Time,
    /// It changes the script's database.
    Select,
    /// At once, because a script never waits for replicas.
    Wait,
    /// With its argument, or `PONG`.
    Echo,
    /// The router asks the nodes.
    AsksNodes,
    /// The message travels with the script's reply. The router counts the receivers.
    Publish { is_shard: bool },
}

/// The chapter of the documentation that a command belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // Most variants have the name of their chapter.
pub enum CommandGroup {
    String,
    /// Keys of any type.
    Generic,
    Hash,
    List,
    Set,
    SortedSet,
    /// Sorted sets of places.
    Geo,
    /// Bits of strings.
    Bitmap,
    HyperLogLog,
    Stream,
    Json,
    /// Indexes over hashes and JSON documents.
    Search,
    Suggestion,
    Connection,
    Server,
    /// `MULTI` and what belongs to it.
    Transactions,
    PubSub,
    Scripting,
    Cluster,
}

impl CommandGroup {
    /// The name in `COMMAND DOCS`.
    pub fn name(self) -> &'static str {
        match self {
            CommandGroup::String => "string",
            CommandGroup::Generic => "generic",
            CommandGroup::Hash => "hash",
            CommandGroup::List => "list",
            CommandGroup::Set => "set",
            CommandGroup::SortedSet => "sorted-set",
            CommandGroup::Geo => "geo",
            CommandGroup::Bitmap => "bitmap",
            CommandGroup::HyperLogLog => "hyperloglog",
            CommandGroup::Stream => "stream",
            CommandGroup::Json => "json",
            CommandGroup::Search => "search",
            CommandGroup::Suggestion => "suggestion",
            CommandGroup::Connection => "connection",
            CommandGroup::Server => "server",
            CommandGroup::Transactions => "transactions",
            CommandGroup::PubSub => "pubsub",
            CommandGroup::Scripting => "scripting",
            CommandGroup::Cluster => "cluster",
        }
    }
}

/// A set of command flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommandFlags(u32);

impl CommandFlags {
    /// No flags.
    pub const NONE: CommandFlags = CommandFlags(0);
    /// May change data.
    pub const WRITE: CommandFlags = CommandFlags(1);
    /// Never changes data, except that it removes expired keys.
    pub const READONLY: CommandFlags = CommandFlags(1 << 1);
    /// Takes constant or logarithmic time.
    pub const FAST: CommandFlags = CommandFlags(1 << 2);
    /// May make the data larger.
    pub const DENYOOM: CommandFlags = CommandFlags(1 << 3);
    /// For administrators.
    pub const ADMIN: CommandFlags = CommandFlags(1 << 4);
    /// Allowed while data is loading.
    pub const LOADING: CommandFlags = CommandFlags(1 << 5);
    /// Allowed on a replica that lost its master.
    pub const STALE: CommandFlags = CommandFlags(1 << 6);
    /// Not allowed in scripts.
    pub const NOSCRIPT: CommandFlags = CommandFlags(1 << 7);
    /// Needs no authentication.
    pub const NO_AUTH: CommandFlags = CommandFlags(1 << 8);
    /// Allowed while a script is busy.
    pub const ALLOW_BUSY: CommandFlags = CommandFlags(1 << 9);
    /// Of the ACL category `@dangerous`; not shown as a flag.
    pub const DANGEROUS: CommandFlags = CommandFlags(1 << 10);

    /// Which arguments are keys depends on the arguments.
    pub const MOVABLE_KEYS: CommandFlags = CommandFlags(1 << 11);
    /// About publish and subscribe.
    pub const PUBSUB: CommandFlags = CommandFlags(1 << 13);

    /// Not allowed between `MULTI` and `EXEC`.
    pub const NO_MULTI: CommandFlags = CommandFlags(1 << 12);
    /// Waits if there is nothing to answer.
    pub const BLOCKING: CommandFlags = CommandFlags(1 << 15);
    /// Has subcommands, and is known by both names; not shown as a flag.
    pub const CONTAINER: CommandFlags = CommandFlags(1 << 14);
    /// A container whose own flags `COMMAND INFO` shows.
    pub(crate) const OWN_FLAGS: CommandFlags = CommandFlags(1 << 16);
    /// Of the ACL category `@keyspace`, although its group is another.
    pub(crate) const OF_KEYSPACE: CommandFlags = CommandFlags(1 << 17);
    /// Of the ACL category `@connection`, although its group is another.
    pub(crate) const OF_CONNECTION: CommandFlags = CommandFlags(1 << 18);
    /// Of the ACL category `@admin`, although it lacks the flag [`ADMIN`](Self::ADMIN).
    pub(crate) const OF_ADMIN: CommandFlags = CommandFlags(1 << 19);
    /// Redis may replicate it, so a read-only script must not call it.
    pub(crate) const MAY_REPLICATE: CommandFlags = CommandFlags(1 << 20);
    /// Only reads, although Redis does not flag it as [`READONLY`](Self::READONLY).
    pub(crate) const ONLY_READS: CommandFlags = CommandFlags(1 << 21);
    /// Its purpose is to delete whole keys; not shown as a flag.
    pub(crate) const DELETES: CommandFlags = CommandFlags(1 << 24);
    /// Affects or shows other databases, so its user needs all of them. [`ADMIN`](Self::ADMIN) implies it.
    pub(crate) const ALL_DATABASES: CommandFlags = CommandFlags(1 << 27);
    /// Needs no database, although it has the flag [`ADMIN`](Self::ADMIN). Its reply is filtered, or concerns no database.
    pub(crate) const ANY_DATABASE: CommandFlags = CommandFlags(1 << 28);
    /// A subcommand that reads the selected database, although it names no key.
    pub(crate) const READS_DATABASE: CommandFlags = CommandFlags(1 << 29);

    /// Flags with their names, in the order in which `COMMAND INFO` lists them.
    pub const NAMES: &'static [(CommandFlags, &'static str)] = &[
        (CommandFlags::WRITE, "write"),
        (CommandFlags::READONLY, "readonly"),
        (CommandFlags::DENYOOM, "denyoom"),
        (CommandFlags::ADMIN, "admin"),
        (CommandFlags::PUBSUB, "pubsub"),
        (CommandFlags::NOSCRIPT, "noscript"),
        (CommandFlags::BLOCKING, "blocking"),
        (CommandFlags::LOADING, "loading"),
        (CommandFlags::STALE, "stale"),
        (CommandFlags::FAST, "fast"),
        (CommandFlags::NO_AUTH, "no_auth"),
        (CommandFlags::ALLOW_BUSY, "allow_busy"),
        (CommandFlags::NO_MULTI, "no_multi"),
        (CommandFlags::MOVABLE_KEYS, "movablekeys"),
    ];

    /// Both sets together.
    pub const fn and(self, other: CommandFlags) -> CommandFlags {
        CommandFlags(self.0 | other.0)
    }

    /// Whether all of `other` are in this set.
    pub const fn contains(self, other: CommandFlags) -> bool {
        self.0 & other.0 == other.0
    }
}

/// A row of the table.
#[derive(Debug)]
pub struct CommandSpec {
    /// Lower case, as it stands in error messages.
    pub name: &'static str,
    /// Number of arguments, including the name. Negative: at least so many.
    pub arity: i8,
    /// What kind of command it is.
    pub flags: CommandFlags,
    /// Index of the first key among the arguments (the name is 0); 0 = has no keys.
    pub first_key: u8,
    /// Index of the last key; negative counts from the end: -1 is the last argument.
    pub last_key: i8,
    /// Distance between keys; 0 = has no keys.
    pub key_step: u8,
    /// Index of the argument that gives the number of keys after it, in addition to the keys above; 0 = none.
    pub count_at: u8,
    /// How it finds further keys.
    pub(crate) movable: MovableKeys,
    /// How it uses its keys.
    pub(crate) uses: KeyAccessModes,
    /// How it is carried out if its keys lie in several ranges.
    pub plan: CrossRangePlan,
    /// Chapter of the documentation.
    pub group: CommandGroup,
    /// The first Redis version that had it.
    pub since: &'static str,
    /// Who answers it.
    pub scope: CommandScope,
    /// What the router does for it.
    pub action: RouterAction,
    /// One sentence about it.
    pub summary: &'static str,
    /// Carries it out in a range. A command that the router answers is refused.
    pub(crate) evaluate: Handler,
    /// Whether these arguments, which include a key, let a write command only read.
    pub(super) only_reads: fn(&[Bytes]) -> bool,
    pub(crate) channels: ChannelArguments,
    pub(crate) in_script: InScriptPolicy,
}

impl CommandSpec {
    /// What the command deletes, for the timeline and for backups.
    #[inline]
    pub fn deletes(&self) -> Option<deletion::Kind> {
        self.flags
            .contains(CommandFlags::DELETES)
            .then_some(match self.action {
                RouterAction::Keyspace(KeyspaceCommand::FlushAll) => deletion::Kind::Flushall,
                RouterAction::Keyspace(KeyspaceCommand::FlushDb) => deletion::Kind::Flushdb,
                _ => deletion::Kind::Keys,
            })
    }

    /// Whether the command takes `argc` arguments, including the name.
    pub fn accepts(&self, argc: usize) -> bool {
        fits_arity(self.arity, argc)
    }

    /// Whether the command may have several keys if it has `argc` arguments, including the name.
    pub fn may_have_several_keys(&self, argc: usize) -> bool {
        let (first, last) = (usize::from(self.first_key), i16::from(self.last_key));
        let one = last == first as i16 || (last < 0 && argc == first + 1);
        !one || !matches!(self.movable, MovableKeys::No)
    }

    /// Whether it is `SORT` or `SORT_RO`. Not all of their keys are known beforehand.
    pub fn is_sort(&self) -> bool {
        matches!(self.plan, CrossRangePlan::Sort)
    }

    /// Whether it names keys that a user needs the right to.
    pub(crate) fn has_keys(&self) -> bool {
        !matches!(self.uses, KeyAccessModes::All(NOT_KEY))
    }

    /// Whether the request may be sent as read-only. This includes `WATCH`, which Redis does not flag.
    pub fn is_readonly(&self) -> bool {
        self.flags.contains(CommandFlags::READONLY) || self.flags.contains(CommandFlags::ONLY_READS)
    }
}

/// Whether `argc` arguments fit an [arity](CommandSpec::arity).
pub(super) fn fits_arity(arity: i8, argc: usize) -> bool {
    let wanted = usize::from(arity.unsigned_abs());
    argc == wanted || arity < 0 && argc > wanted
}

/// Slots of [`INDEX`], a power of two. About a quarter are used.
const SLOTS: usize = 1024;

/// A hash table with linear probing. A slot has one more than a command's place in the table, or 0.
static INDEX: [u16; SLOTS] = index();

/// The first slot of a name, whatever its cases.
const fn slot_of(mut name: &[u8]) -> usize {
    let mut hash = 0u32;
    while let [byte, rest @ ..] = name {
        hash = hash.wrapping_mul(31).wrapping_add((*byte | 0x20) as u32);
        name = rest;
    }
    (hash.wrapping_mul(0x9e37_79b1) >> (u32::BITS - SLOTS.ilog2())) as usize
}

const fn index() -> [u16; SLOTS] {
    assert!(2 * TABLE.len() <= SLOTS);
    let (mut index, mut at) = ([0; SLOTS], 0);
    while at < TABLE.len() {
        let mut slot = slot_of(TABLE[at].name.as_bytes());
        while index[slot] != 0 {
            slot = (slot + 1) % SLOTS;
        }
        at += 1;
        index[slot] = at as u16;
    }
    index
}

/// The longest name in the table, in bytes.
const NAME_BYTES_MAX: usize = 20;

/// The command called `name`, in any mixture of cases. Allocates nothing.
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    let mut slot = (name.len() <= NAME_BYTES_MAX).then(|| slot_of(name))?;
    loop {
        let spec = &TABLE[usize::from(INDEX[slot]).checked_sub(1)?];
        if spec.name.as_bytes().eq_ignore_ascii_case(name) {
            return Some(spec);
        }
        slot = (slot + 1) % SLOTS;
    }
}

/// All commands, sorted by name.
pub fn all() -> &'static [CommandSpec] {
    TABLE
}

/// The indexes of a command's keys among its arguments (the name is 0). If the command has too few
/// arguments, only the keys that are there.
pub fn keys(spec: &CommandSpec, args: &[Bytes]) -> impl Iterator<Item = usize> {
    let argc = args.len() as i64;
    let last = match i64::from(spec.last_key) {
        last if last < 0 => argc + last,
        last => last.min(argc - 1),
    };
    let first = usize::from(spec.first_key);
    let end = if first == 0 {
        0
    } else {
        (last + 1).max(0) as usize
    };
    let one = |at: Option<usize>| at.map_or(0..0, |at| at..at + 1);
    let step = spec.movable.step();
    let movable = match spec.movable {
        MovableKeys::Counted(at) | MovableKeys::CountedPairs(at) => {
            let at = usize::from(at);
            let count = args.get(at).and_then(|text| number::parse_int(text));
            let count = count.map_or(0, |count| count.clamp(0, argc)) as usize;
            at + 1..(at + 1 + count * step).min(args.len())
        }
        MovableKeys::AfterStreams(_) => stream::keys_of(args),
        MovableKeys::StoreOption => one(geo::destination_at(args)),
        MovableKeys::SortOptions { stores: true } => one(sort::destination_at(args)),
        MovableKeys::SameInDatabase => 1..args.len().min(2),
        // The session reads the keys of a `MIGRATE`, and sends commands of its own for them.
        MovableKeys::KeysOption
        | MovableKeys::No
        | MovableKeys::SortOptions { stores: false }
        | MovableKeys::DatabaseOption
        | MovableKeys::Transaction => 0..0,
    };
    let fixed = (first..end).step_by(usize::from(spec.key_step).max(1));
    fixed.chain(movable.step_by(step))
}

/// The record keys that the leader will read or write for a command on database `db`. They decide
/// where the command is sent. These are the keys of [`keys()`], each in its own database, because
/// `COPY … DB` and `MOVE` name another one for their destination.
pub fn record_keys(spec: &CommandSpec, db: Database, args: &[Bytes]) -> Vec<Bytes> {
    let destination = match spec.movable {
        MovableKeys::Transaction => return crate::exec::record_keys(db, args),
        MovableKeys::DatabaseOption => keyspace::copy_destination(db.layout, args),
        MovableKeys::SameInDatabase => keyspace::move_destination(db.layout, args),
        _ => None,
    };
    let db_of = |n| destination.filter(|_| n == 1).unwrap_or(db);
    let record_key = |(n, index): (usize, usize)| keys::record_key(db_of(n), &args[index]);
    keys(spec, args).enumerate().map(record_key).collect()
}

/// Whether these arguments let a command only read, although its [flags](CommandFlags) say that it may write. True of `SORT`
/// or `GEORADIUS` without `STORE`, and of `BITFIELD` with nothing but `GET`.
pub fn only_reads(args: &[Bytes]) -> bool {
    args.len() >= 2 && lookup(&args[0]).is_some_and(|spec| (spec.only_reads)(args))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RedisModel;
    use crate::command_codec::{RespVersion, encode_command};
    use rangekv_model::eval::Evaluator;

    #[test]
    fn the_table_is_sorted_and_names_fit() {
        for pair in TABLE.windows(2) {
            assert!(
                pair[0].name < pair[1].name,
                "{} {}",
                pair[0].name,
                pair[1].name
            );
        }
        for spec in TABLE {
            assert!(spec.name.len() <= NAME_BYTES_MAX);
            assert_eq!(spec.name, spec.name.to_ascii_lowercase());
            assert_eq!(spec.first_key == 0, spec.key_step == 0, "{}", spec.name);
            assert!(
                !spec
                    .flags
                    .contains(CommandFlags::WRITE.and(CommandFlags::READONLY)),
                "{}",
                spec.name
            );
        }
    }

    #[test]
    fn lookup_ignores_case() {
        for spec in TABLE {
            let upper = spec.name.to_ascii_uppercase();
            assert!(std::ptr::eq(lookup(upper.as_bytes()).unwrap(), spec));
            assert!(std::ptr::eq(lookup(spec.name.as_bytes()).unwrap(), spec));
        }
        for name in [
            &b""[..],
            b"nosuch",
            b"a name longer than any in the table",
            b"\0KEYS",
        ] {
            assert!(lookup(name).is_none());
        }
    }

    #[test]
    fn arity_is_exact_or_a_lower_bound() {
        let get = lookup(b"get").unwrap();
        assert_eq!([1, 2, 3].map(|n| get.accepts(n)), [false, true, false]);
        let set = lookup(b"set").unwrap();
        assert_eq!([2, 3, 9].map(|n| set.accepts(n)), [false, true, true]);
    }

    #[test]
    fn keys_are_found_by_position() {
        for (command, expected) in [
            ("get k", &[1][..]),
            ("get", &[]),
            ("mget a b c", &[1, 2, 3]),
            ("mset a 1 b 2", &[1, 3]),
            ("mset a 1 b", &[1, 3]),
            ("msetex 2 a 1 b 2 ex 5", &[2, 4]),
            ("lcs a b idx", &[1, 2]),
            ("lcs a", &[1]),
            ("object encoding k", &[2]),
            ("object help", &[]),
            ("ping x", &[]),
            ("zunion 2 a b weights 1 2", &[2, 3]),
            ("zunion 9 a b", &[2, 3]),
            ("zunion x a b", &[]),
            ("sort k by w* store d", &[1, 5]),
            ("zunionstore d 2 a b", &[1, 3, 4]),
        ] {
            let args: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
            let spec = lookup(&args[0]).unwrap();
            assert_eq!(keys(spec, &args).collect::<Vec<_>>(), expected, "{command}");
        }
    }

    /// On a full disk, reads are carried out.
    #[test]
    fn commands_that_only_read_may_not_grow() {
        for (command, reads) in [
            ("sort k by w* get # limit 0 5", true),
            ("sort k", true),
            ("sort k store d", false),
            ("georadius k 1 1 1 m", true),
            ("georadius k 1 1 1 m store d", false),
            ("bitfield k", true),
            ("bitfield k get u8 0 GET i4 #2", true),
            ("bitfield k get u8 0 set u8 8 1", false),
            ("bitfield k overflow sat incrby u8 8 1", false),
            ("set k v", false),
        ] {
            let args: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
            assert_eq!(only_reads(&args), reads, "{command}");
            let encoded = encode_command(RespVersion::Resp2, Database::new(0), &args);
            assert_eq!(RedisModel.may_grow(&encoded), !reads, "{command}");
        }
    }

    #[test]
    fn copy_is_routed_by_both_databases() {
        let routed = |command: &'static str| {
            let args: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
            record_keys(lookup(b"copy").unwrap(), Database::new(3), &args)
        };
        let key = |db, key: &str| keys::record_key(Database::new(db), key.as_bytes());
        assert_eq!(routed("copy a b"), [key(3, "a"), key(3, "b")]);
        let args = ["move", "a", "5"].map(Bytes::from);
        let moved = record_keys(lookup(b"move").unwrap(), Database::new(3), &args);
        assert_eq!(moved, [key(3, "a"), key(5, "a")]);
        assert_eq!(routed("copy a b replace db 5"), [key(3, "a"), key(5, "b")]);
        assert_eq!(routed("copy a b db 99"), [key(3, "a"), key(3, "b")]);
    }
}
