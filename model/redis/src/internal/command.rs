//! The table of internal commands. Users can't type them: their names begin with a zero byte, which the router refuses.

use super::{download, dry_run, flush, migrate, paging, sub_request, records, serialized_value, gc, upload};
use crate::call::{Call, Outcome};
use crate::error::CommandError;
use crate::layout::keys::{self, Database};
use crate::types::stream::blocking_read;
use crate::{blocking, cache, exec, functions};
use bytes::Bytes;
use std::ops::RangeInclusive;

/// The positions of the record keys among the arguments.
#[derive(Clone, Copy)]
enum Keys {
    /// The command names none. Its range finds out what it uses.
    Unnamed,
    /// The command is a page of a keyspace scan that clients can ask for, and visits all keys of its range.
    All,
    /// The first argument is a user key.
    First,
    /// All arguments are user keys.
    Each,
    /// Record keys stand from the first index on, at this distance.
    Records(usize, usize),
    /// The record of all libraries of functions.
    Functions,
    /// A function of the database and the arguments finds them.
    Found(fn(Database, &[Bytes]) -> Vec<Bytes>),
}

/// Whether a command may make the data larger.
#[derive(Clone, Copy)]
enum MayGrow {
    No,
    Yes,
    If(fn(&[Bytes]) -> bool),
}

struct Row {
    /// Number of arguments, including the name.
    arity: RangeInclusive<usize>,
    keys: Keys,
    grows: MayGrow,
    evaluate: fn(&mut Call<'_, '_>) -> Outcome,
}

macro_rules! commands {
    ($($(#[$doc:meta])* $command:ident = $name:literal, $arity:expr, $keys:expr, $grows:expr, $evaluate:expr;)*) => {
        /// A command that only routers and stores send. The module of its handler gives its arguments and its reply.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Internal {
            $($(#[$doc])* $command,)*
        }

        impl Internal {
            /// The name, as it travels.
            pub const fn name(self) -> &'static [u8] {
                match self {
                    $(Internal::$command => $name,)*
                }
            }

            /// The command of this name, if it is an internal one.
            pub fn parse(name: &[u8]) -> Option<Internal> {
                if !Internal::is_reserved(name) {
                    return None;
                }
                match name {
                    $($name => Some(Internal::$command),)*
                    _ => name.starts_with(Internal::With.name()).then_some(Internal::With),
                }
            }

            fn row(self) -> Row {
                match self {
                    $(Internal::$command => Row { arity: $arity, keys: $keys, grows: $grows, evaluate: $evaluate },)*
                }
            }
        }
    };
}

const ANY: usize = usize::MAX;

commands! {
    /// The keys of a [page](paging).
    Keys = b"\0KEYS", 5..=5, Keys::All, MayGrow::No, paging::page_of_keys;
    /// The number of keys in a [page](paging).
    Count = b"\0COUNT", 3..=3, Keys::All, MayGrow::No, paging::count;
    /// Numbers about the keys of a [page](paging), in all databases.
    Metrics = b"\0FIGURES", 3..=4, Keys::Unnamed, MayGrow::No, paging::metrics;
    /// Some key of the range, see [`paging`].
    Random = b"\0RANDOM", 2..=2, Keys::All, MayGrow::No, |call| Ok(paging::random(call));
    /// Deletes the keys of a page, see [`flush`].
    Flush = b"\0FLUSH", 3..=5, Keys::All, MayGrow::No, flush::evaluate;
    /// Removes the garbage of a page, see [`gc`].
    Gc = b"\0SWEEP", 3..=ANY, Keys::Unnamed, MayGrow::No, gc::evaluate;

    /// Evicts keys, see [`cache`].
    Evict = b"\0EVICT", 2..=ANY, Keys::Records(2, 1), MayGrow::No, cache::evict;
    /// Carries a transaction, see [`exec`].
    Exec = b"\0EXEC", 2..=ANY, Keys::Found(exec::record_keys), MayGrow::If(exec::may_grow), exec::evaluate;
    /// Carries one range's share of a read-only transaction, see [`exec`].
    OptimisticRead = b"\0LOOK", 2..=ANY, Keys::Found(exec::record_keys), MayGrow::No, exec::optimistic_read;
    /// Refuses a transaction if one of the keys exists, see [`exec`].
    Absent = b"\0ABSENT", 1..=ANY, Keys::Each, MayGrow::No, exec::absent;

    /// Waits for a write to a list or a sorted set, see [`blocking`]. Without keys, it ends the wait.
    Await = b"\0AWAIT", 3..=ANY, Keys::Records(3, 1), MayGrow::No, blocking::wait;
    /// The last ids of streams, see [`blocking_read`].
    Ends = b"\0ENDS", 1..=ANY, Keys::Records(1, 1), MayGrow::No, blocking_read::ends;
    /// Waits for new entries of streams, see [`blocking_read`].
    Follow = b"\0FOLLOW", 1..=ANY, Keys::Records(4, 2), MayGrow::No, blocking_read::follow;

    /// `GET` of a string that may be large, see [`download`].
    Get = b"\0GET", 3..=3, Keys::First, MayGrow::No, download::get;
    /// Some chunks of a large string, see [`download`].
    Page = b"\0PAGE", 3..=3, Keys::First, MayGrow::No, download::page;
    /// Says whether a large string is unchanged, see [`download`].
    Seal = b"\0SEAL", 3..=3, Keys::First, MayGrow::No, download::seal;
    /// The chunks of a large string that have changed, see [`download`].
    Mend = b"\0MEND", 4..=4, Keys::First, MayGrow::No, download::mend;
    /// A chunk of a large value, see [`upload`].
    Upload = b"\0UPLOAD", 5..=5, Keys::First, MayGrow::Yes, upload::evaluate;
    /// A command whose values were uploaded. Its name goes on after these bytes, see [`upload`].
    With = b"\0WITH ", 1..=ANY, Keys::Found(upload::record_keys), MayGrow::Yes, upload::evaluate_with;

    /// A [`sub_request`] of a command across ranges.
    SubRequest = b"\0PIECE", 3..=ANY, Keys::Found(sub_request::record_keys), MayGrow::If(sub_request::may_grow), sub_request::evaluate;
    /// A command without its writes, see [`dry_run`].
    DryRun = b"\0DRYRUN", 2..=ANY, Keys::Found(dry_run::record_keys), MayGrow::If(dry_run::may_grow), dry_run::evaluate;
    /// The records of keys, for a command that the router evaluates, see [`records`].
    Records = b"\0RECORDS", 2..=ANY, Keys::Unnamed, MayGrow::No, records::evaluate;
    /// The strings and fields that the patterns of a `SORT` name, see [`records`].
    Named = b"\0NAMED", 1..=ANY, Keys::Unnamed, MayGrow::No, records::evaluate_named;
    /// Serializes a value for another range, see [`serialized_value`].
    Take = b"\0TAKE", 2..=2, Keys::First, MayGrow::No, serialized_value::take;
    /// Serializes the value that a command would store, see [`serialized_value`].
    Make = b"\0MAKE", 3..=ANY, Keys::Found(serialized_value::record_keys), MayGrow::No, serialized_value::make;
    /// Stores a serialized value, see [`serialized_value`].
    Put = b"\0PUT", 4..=4, Keys::First, MayGrow::Yes, serialized_value::put;
    /// The digest of a value, see [`serialized_value`].
    Digest = b"\0DIGEST", 2..=2, Keys::First, MayGrow::No, serialized_value::digest;
    /// Stores a serialized value if the key has a given digest, see [`serialized_value`].
    PutIf = b"\0PUTIF", 4..=4, Keys::First, MayGrow::Yes, serialized_value::put_if;
    /// Removes a key whose value another range has stored, see [`serialized_value`].
    Moved = b"\0MOVED", 2..=3, Keys::First, MayGrow::No, serialized_value::moved;
    /// Says that a `MIGRATE` has removed a key, see [`migrate`].
    Migrated = b"\0MIGRATED", 2..=2, Keys::First, MayGrow::No, migrate::evaluate;

    /// Changes the libraries of [`functions`].
    Function = b"\0FUNCTION", 2..=ANY, Keys::Functions, MayGrow::If(functions::may_grow), functions::evaluate;
    /// The record of all libraries of [`functions`].
    Libraries = b"\0LIBRARIES", 1..=1, Keys::Functions, MayGrow::No, functions::record;
}

impl Internal {
    /// Whether a name is that of an internal command, of this version or of a later one.
    pub fn is_reserved(name: &[u8]) -> bool {
        name.first() == Some(&0)
    }

    /// The name, as the first of a command's arguments.
    pub const fn arg(self) -> Bytes {
        Bytes::from_static(self.name())
    }

    /// The record keys that the command names. `args` begin with its name, and may be too few.
    pub(crate) fn record_keys(self, db: Database, args: &[Bytes]) -> Vec<Bytes> {
        let user_keys = args[1..].iter().map(|key| keys::record_key(db, key));
        match self.row().keys {
            Keys::Unnamed | Keys::All => Vec::new(),
            Keys::First => user_keys.take(1).collect(),
            Keys::Each => user_keys.collect(),
            Keys::Records(first, step) => args.iter().skip(first).step_by(step).cloned().collect(),
            Keys::Functions => vec![Bytes::from_static(keys::FUNCTIONS)],
            Keys::Found(find) => find(db, args),
        }
    }

    /// Whether the command names whole record keys, so that its database means nothing.
    pub(crate) fn names_records(self) -> bool {
        matches!(self.row().keys, Keys::Records(..) | Keys::Functions)
    }

    /// Whether the command is a page of a client's keyspace scan.
    pub(crate) fn scans(self) -> bool {
        matches!(self.row().keys, Keys::All)
    }

    /// Whether the command may make the data larger.
    pub(crate) fn may_grow(self, args: &[Bytes]) -> bool {
        match self.row().grows {
            MayGrow::No => false,
            MayGrow::Yes => true,
            MayGrow::If(grows) => grows(args),
        }
    }

    pub(crate) fn evaluate(self, call: &mut Call<'_, '_>) -> Outcome {
        let row = self.row();
        if !row.arity.contains(&call.args.len()) {
            let name = String::from_utf8_lossy(&self.name()[1..]);
            return Err(CommandError::Arity(name.to_ascii_lowercase()));
        }
        if let Keys::Records(first, step) = row.keys {
            // As for `SHORT_HEADER_LAYOUT`, the sender has missed the end of the migration.
            let mut named = call.args.iter().skip(first).step_by(step);
            if named.any(|key| crate::layout::keys::is_interleaved(key)) {
                return Err(crate::closed_databases::refuse(call.txn));
            }
        }
        (row.evaluate)(call)
    }
}
