//! How commands use their keys: what `COMMAND INFO` and `COMMAND GETKEYSANDFLAGS` answer about them.
//!
//! `RO`, `RW`, `OW` and `RM` say that a command reads, changes, overwrites or removes a key. `access`, `update`, `insert`
//! and `delete` say what it does to the value.

use super::spec::{self, Flags, Spec};
use crate::layout::keys::Database;
use crate::types::string::compare::Comparison;
use bytes::Bytes;

/// The flags that describe a command's use of a key, as words. The rights that a user needs follow from them.
pub(crate) type Use = &'static str;

/// Answers the value, or a part of it.
pub(crate) const READS: Use = "RO access";
/// Answers only facts about the value, such as its length.
pub(crate) const READS_METADATA: Use = "RO";
/// Answers from the value, and may store what it has computed there.
pub(crate) const CACHES: Use = "RW access";
/// Changes the value, and answers from it.
pub(crate) const CHANGES: Use = "RW access update";
/// Changes the value, and answers nothing from it.
pub(crate) const UPDATES: Use = "RW update";
/// Only adds to the value.
pub(crate) const INSERTS: Use = "RW insert";
/// Reads the value, and adds to it.
pub(crate) const MERGES: Use = "RW access insert";
/// Removes parts of the value.
pub(crate) const DELETES: Use = "RW delete";
/// Changes some parts of the value, and removes others.
pub(crate) const UPDATES_AND_DELETES: Use = "RW update delete";
/// Removes parts of the value, and answers them.
pub(crate) const TAKES: Use = "RW access delete";
/// Replaces the value.
pub(crate) const STORES: Use = "OW update";
/// Sets a key that does not exist.
pub(crate) const CREATES: Use = "OW insert";
/// Removes the key.
pub(crate) const REMOVES: Use = "RM delete";
/// The argument has a slot, but needs no right to a key. A shard channel is an example.
pub(crate) const NOT_KEY: Use = "not_key";

/// What `COMMAND INFO` shows for a command whose options say whether it reads or changes its key.
pub(crate) const MAY_CHANGE: Use = "RW access update variable_flags";
/// The same for a command whose options say whether it looks at the key that it removes.
pub(crate) const MAY_DELETE: Use = "RW delete variable_flags";

/// The use that a command makes of each of its keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Uses {
    /// All keys in the same way.
    All(Use),
    /// The first key in one way, and the others in another.
    FirstThen(Use, Use),
    /// As this function of the arguments says. `COMMAND INFO` shows the first field.
    ByOptions(Use, fn(&[Bytes]) -> Use),
}

/// The rule for finding a command's keys that have no fixed position, or that lie in another database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Movable {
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

impl Movable {
    /// The distance between these keys.
    pub(super) const fn step(self) -> usize {
        match self {
            Movable::CountedPairs(_) => 2,
            _ => 1,
        }
    }

    /// The flags that follow from it. A key in another database has a fixed position.
    pub(super) const fn flags(self) -> Flags {
        match self {
            Movable::No | Movable::SameInDatabase | Movable::DatabaseOption => Flags::NONE,
            Movable::Counted(_)
            | Movable::CountedPairs(_)
            | Movable::AfterStreams(_)
            | Movable::StoreOption
            | Movable::SortOptions { .. }
            | Movable::KeysOption
            | Movable::Transaction => Flags::MOVABLE_KEYS,
        }
    }
}

/// The rule for finding the first key, as Redis's `begin_search`.
pub(crate) enum Begin {
    /// At this argument.
    Index(u8),
    /// Behind a word, which is looked for from this argument on.
    Keyword(&'static str, i64),
    Unknown,
}

/// The rule for finding the keys from there on, as Redis's `find_keys`.
pub(crate) enum Find {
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

/// A group of keys.
pub(crate) struct KeySpec {
    pub uses: Use,
    pub begin: Begin,
    pub find: Find,
}

/// The key at the beginning alone.
pub(crate) const ONE: Find = Find::Range {
    last: 0,
    step: 1,
    limit: 0,
};

/// The groups of a command's keys.
pub(crate) fn of(spec: &Spec) -> Vec<KeySpec> {
    let (first, others) = match spec.uses {
        Uses::All(all) => (all, None),
        Uses::FirstThen(first, others) => (first, Some(others)),
        Uses::ByOptions(shown, _) => (shown, None),
    };
    let mut specs = Vec::new();
    let mut add = |uses, begin, find| specs.push(KeySpec { uses, begin, find });
    let range = |last: i64| Find::Range {
        last,
        step: spec.key_step,
        limit: 0,
    };
    if spec.first_key > 0 {
        let last = i64::from(spec.last_key);
        let has_more = last < 0 || last > i64::from(spec.first_key);
        let begin = Begin::Index(spec.first_key);
        match others.filter(|_| has_more) {
            Some(others) => {
                add(first, begin, ONE);
                let second = Begin::Index(spec.first_key + 1);
                add(others, second, range(last.min(0)));
            }
            // Counted from the first key, unless it counts from the end.
            None if last < 0 => add(first, begin, range(last)),
            None => add(first, begin, range(last - i64::from(spec.first_key))),
        }
    }
    match spec.movable {
        Movable::Counted(at) => add(
            others.unwrap_or(first),
            Begin::Index(at),
            Find::Counted { step: 1 },
        ),
        Movable::CountedPairs(at) => add(first, Begin::Index(at), Find::Counted { step: 2 }),
        Movable::StoreOption => {
            let from = i64::from(spec.arity.unsigned_abs());
            add(STORES, Begin::Keyword("STORE", from), ONE);
            add(STORES, Begin::Keyword("STOREDIST", from), ONE);
        }
        Movable::KeysOption => {
            let all = Find::Range {
                last: -1,
                step: 1,
                limit: 0,
            };
            let uses = "RW access delete incomplete";
            add(uses, Begin::Keyword("KEYS", -2), all);
        }
        Movable::SortOptions { stores } => {
            add(READS, Begin::Unknown, Find::Unknown);
            if stores {
                add(STORES, Begin::Unknown, Find::Unknown);
            }
        }
        Movable::AfterStreams(from) => {
            let half = Find::Range {
                last: -1,
                step: 1,
                limit: 2,
            };
            add(first, Begin::Keyword("STREAMS", from.into()), half);
        }
        Movable::No | Movable::SameInDatabase | Movable::DatabaseOption | Movable::Transaction => {}
    }
    specs
}

/// How a command with these arguments uses its key number `n`, from 0.
pub(crate) fn use_of(spec: &Spec, args: &[Bytes], n: usize) -> Use {
    match spec.uses {
        Uses::FirstThen(_, others) if n > 0 => others,
        Uses::All(first) | Uses::FirstThen(first, _) => first,
        Uses::ByOptions(_, of) => of(args),
    }
}

/// The record keys that a command names to read them, sorted. Each gets a `keymiss` event if it is missing. As in Redis,
/// `WATCH` reports none, nor do subcommands that only look at a key's metadata.
pub fn read_keys(spec: &Spec, db: Database, args: &[Bytes]) -> Vec<Bytes> {
    if spec.flags.contains(Flags::ONLY_READS) {
        return Vec::new();
    }
    let is_read = |n: usize| match use_of(spec, args, n) {
        READS_METADATA => !spec.flags.contains(Flags::CONTAINER),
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
pub(super) fn of_set(args: &[Bytes]) -> Use {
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
pub(super) fn of_delex(args: &[Bytes]) -> Use {
    if compares(args, 2) {
        DELETES
    } else {
        REMOVES
    }
}

/// Whether `IFEQ` or one of its kin is among the arguments from this index on.
fn compares(args: &[Bytes], from: usize) -> bool {
    let mut options = args.iter().skip(from);
    options.any(|option| Comparison::parse(option).is_some())
}

/// How a `BITFIELD` uses its key.
pub(super) fn of_bitfield(args: &[Bytes]) -> Use {
    let writes = |option: &Bytes| {
        option.eq_ignore_ascii_case(b"set") || option.eq_ignore_ascii_case(b"incrby")
    };
    if args.iter().skip(2).any(writes) {
        CHANGES
    } else {
        READS
    }
}
