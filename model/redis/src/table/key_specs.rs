//! How commands use their keys: what `COMMAND INFO` and `COMMAND GETKEYSANDFLAGS` answer about them.
//!
//! `RO`, `RW`, `OW` and `RM` say that a command reads, changes, overwrites or removes a key. `access`, `update`, `insert`
//! and `delete` say what it does to the value.

use super::spec::{self, CommandFlags, CommandSpec};
use crate::layout::keys::Database;
use crate::types::string::conditional::ValueCondition;
use bytes::Bytes;

/// The flags that describe a command's use of a key, as words. The rights that a user needs follow from them.
pub(crate) type KeyUseFlags = &'static str;

/// Answers the value, or a part of it.
pub(crate) const READS: KeyUseFlags = "RO access";
/// Answers only facts about the value, such as its length.
pub(crate) const READS_METADATA: KeyUseFlags = "RO";
/// Answers from the value, and may store what it has computed there.
pub(crate) const CACHES: KeyUseFlags = "RW access";
/// Changes the value, and answers from it.
pub(crate) const CHANGES: KeyUseFlags = "RW access update";
/// Changes the value, and answers nothing from it.
pub(crate) const UPDATES: KeyUseFlags = "RW update";
/// Only adds to the value.
pub(crate) const INSERTS: KeyUseFlags = "RW insert";
/// Reads the value, and adds to it.
pub(crate) const MERGES: KeyUseFlags = "RW access insert";
/// Removes parts of the value.
pub(crate) const DELETES: KeyUseFlags = "RW delete";
/// Changes some parts of the value, and removes others.
pub(crate) const UPDATES_AND_DELETES: KeyUseFlags = "RW update delete";
/// Removes parts of the value, and answers them.
pub(crate) const TAKES: KeyUseFlags = "RW access delete";
/// Replaces the value.
pub(crate) const STORES: KeyUseFlags = "OW update";
/// Sets a key that does not exist.
pub(crate) const CREATES: KeyUseFlags = "OW insert";
/// Removes the key.
pub(crate) const REMOVES: KeyUseFlags = "RM delete";
/// The argument has a slot, but needs no right to a key. A shard channel is an example.
pub(crate) const NOT_KEY: KeyUseFlags = "not_key";

/// What `COMMAND INFO` shows for a command whose options say whether it reads or changes its key.
pub(crate) const MAY_CHANGE: KeyUseFlags = "RW access update variable_flags";
/// The same for a command whose options say whether it looks at the key that it removes.
pub(crate) const MAY_DELETE: KeyUseFlags = "RW delete variable_flags";

/// The use that a command makes of each of its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyAccessModes {
    /// All keys in the same way.
    All(KeyUseFlags),
    /// The first key in one way, and the others in another.
    FirstThen(KeyUseFlags, KeyUseFlags),
    /// As this function of the arguments says. `COMMAND INFO` shows the first field.
    ByOptions(KeyUseFlags, fn(&[Bytes]) -> KeyUseFlags),
}

/// The rule for finding a command's keys that have no fixed position, or that lie in another database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MovableKeys {
    /// It has none.
    No,
    /// The argument at this index gives the number of keys behind it.
    Counted(u8),
    /// The same, but a value follows each key.
    CountedPairs(u8),
    /// The first half of what follows the word `STREAMS`. That word stands at this index or later.
    AfterStreams(u8),
    /// The key behind `STORE` or `STOREDIST`.
    StoreOption,
    /// The keys that the patterns of `SORT` name, and the key behind `STORE` if the command has that option.
    SortOptions { stores: bool },
    /// All arguments behind the word `KEYS`.
    KeysOption,
    /// The first key's name again, in the database that the second argument names.
    SameInDatabase,
    /// The second key lies in the database that the option `DB` names.
    DatabaseOption,
    /// The keys of the commands in a transaction.
    Transaction,
}

impl MovableKeys {
    /// The distance between these keys.
    pub(super) const fn step(self) -> usize {
        match self {
            MovableKeys::CountedPairs(_) => 2,
            _ => 1,
        }
    }

    /// The flags that follow from it. A key in another database has a fixed position.
    pub(super) const fn flags(self) -> CommandFlags {
        match self {
            Self::No | Self::SameInDatabase | Self::DatabaseOption => CommandFlags::NONE,
            MovableKeys::Counted(_)
            | MovableKeys::CountedPairs(_)
            | MovableKeys::AfterStreams(_)
            | MovableKeys::StoreOption
            | MovableKeys::SortOptions { .. }
            | MovableKeys::KeysOption
            | MovableKeys::Transaction => CommandFlags::MOVABLE_KEYS,
        }
    }
}

/// The rule for finding the first key, as Redis's `begin_search`.
pub(crate) enum BeginSearch {
    /// At this argument.
    Index(u8),
    /// Behind a word, which is looked for from this argument on.
    Keyword(&'static str, i64),
    Unknown,
}

/// The rule for finding the keys from there on, as Redis's `find_keys`.
pub(crate) enum FindKeys {
    /// Up to the last one (counted from the first, or from the end if it is negative), in steps; `limit` = 2 for the first
    /// half of what is left.
    Range {
        last: i64,
        step: u8,
        limit: i64,
    },
    /// As many as the first argument says, in steps.
    Counted {
        step: u8,
    },
    Unknown,
}

impl FindKeys {
    const fn range(last: i64, step: u8, limit: i64) -> FindKeys {
        FindKeys::Range { last, step, limit }
    }
}

/// A group of keys.
pub(crate) struct KeySpec {
    pub uses: KeyUseFlags,
    pub begin: BeginSearch,
    pub find: FindKeys,
}

/// The key at the beginning alone.
pub(crate) const ONE: FindKeys = FindKeys::range(0, 1, 0);

/// The groups of a command's keys.
pub(crate) fn of(spec: &CommandSpec) -> Vec<KeySpec> {
    let (first, others) = match spec.uses {
        KeyAccessModes::All(all) => (all, None),
        KeyAccessModes::FirstThen(first, others) => (first, Some(others)),
        KeyAccessModes::ByOptions(shown, _) => (shown, None),
    };
    let mut specs = Vec::new();
    let mut add = |uses, begin, find| specs.push(KeySpec { uses, begin, find });
    let range = |last: i64| FindKeys::range(last, spec.key_step, 0);
    if spec.first_key > 0 {
        let last = i64::from(spec.last_key);
        let has_more = last < 0 || last > i64::from(spec.first_key);
        let begin = BeginSearch::Index(spec.first_key);
        match others.filter(|_| has_more) {
            Some(others) => {
                add(first, begin, ONE);
                let second = BeginSearch::Index(spec.first_key + 1);
                add(others, second, range(last.min(0)));
            }
            // Counted from the first key, unless it counts from the end.
            None if last < 0 => add(first, begin, range(last)),
            None => add(first, begin, range(last - i64::from(spec.first_key))),
        }
    }
    match spec.movable {
        MovableKeys::Counted(at) | MovableKeys::CountedPairs(at) => {
            let (uses, step) = (others.unwrap_or(first), spec.movable.step() as u8);
            add(uses, BeginSearch::Index(at), FindKeys::Counted { step });
        }
        MovableKeys::StoreOption => {
            let from = i64::from(spec.arity.unsigned_abs());
            add(STORES, BeginSearch::Keyword("STORE", from), ONE);
            add(STORES, BeginSearch::Keyword("STOREDIST", from), ONE);
        }
        MovableKeys::KeysOption => {
            let all = FindKeys::range(-1, 1, 0);
            let uses = "RW access delete incomplete";
            add(uses, BeginSearch::Keyword("KEYS", -2), all);
        }
        MovableKeys::SortOptions { stores } => {
            add(READS, BeginSearch::Unknown, FindKeys::Unknown);
            if stores {
                add(STORES, BeginSearch::Unknown, FindKeys::Unknown);
            }
        }
        MovableKeys::AfterStreams(from) => {
            let half = FindKeys::range(-1, 1, 2);
            add(first, BeginSearch::Keyword("STREAMS", from.into()), half);
        }
        MovableKeys::No
        | MovableKeys::SameInDatabase
        | MovableKeys::DatabaseOption
        | MovableKeys::Transaction => {}
    }
    specs
}

/// How a command with these arguments uses its key number `n`, from 0.
pub(crate) fn use_of(spec: &CommandSpec, args: &[Bytes], n: usize) -> KeyUseFlags {
    match spec.uses {
        KeyAccessModes::FirstThen(_, others) if n > 0 => others,
        KeyAccessModes::All(first) | KeyAccessModes::FirstThen(first, _) => first,
        KeyAccessModes::ByOptions(_, of) => of(args),
    }
}

/// The record keys that a command names to read them, sorted. Each gets a `keymiss` event if it is missing. As in Redis,
/// `WATCH` reports none, nor do subcommands that only look at a key's metadata.
pub fn read_keys(spec: &CommandSpec, db: Database, args: &[Bytes]) -> Vec<Bytes> {
    if spec.flags.contains(CommandFlags::ONLY_READS) {
        return Vec::new();
    }
    let is_read = |n: usize| match use_of(spec, args, n) {
        READS_METADATA => !spec.flags.contains(CommandFlags::CONTAINER),
        other => matches!(other, READS | CACHES | MERGES),
    };
    let keys = spec::record_keys(spec, db, args).into_iter().enumerate();
    let mut keys: Vec<Bytes> = keys
        .filter_map(|(n, key)| is_read(n).then_some(key))
        .collect();
    keys.sort_unstable();
    keys
}

/// How a `SET` uses its key.
pub(super) fn of_set(args: &[Bytes]) -> KeyUseFlags {
    let mut options = args.iter().skip(3);
    if options.any(|option| option.eq_ignore_ascii_case(b"get")) {
        CHANGES
    } else if compares(args, 3) {
        UPDATES
    } else {
        STORES
    }
}

/// How a `DELEX` uses its key.
pub(super) fn of_delex(args: &[Bytes]) -> KeyUseFlags {
    if compares(args, 2) { DELETES } else { REMOVES }
}

/// Whether `IFEQ` or one of its kin is among the arguments from this index on.
fn compares(args: &[Bytes], from: usize) -> bool {
    let mut options = args.iter().skip(from);
    options.any(|option| ValueCondition::parse(option).is_some())
}

/// How a `BITFIELD` uses its key.
pub(super) fn of_bitfield(args: &[Bytes]) -> KeyUseFlags {
    let writes = |option: &Bytes| {
        option.eq_ignore_ascii_case(b"set") || option.eq_ignore_ascii_case(b"incrby")
    };
    if args.iter().skip(2).any(writes) {
        CHANGES
    } else {
        READS
    }
}
