//! The table of internal commands. Users can't type them: their names begin with a zero byte, which the router refuses.

use super::{
    download, dry_run, flush, gc, migrate, paging, random_key, raw_reads, serialized_value,
    sub_request, upload,
};
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::{RespVersion, encode_command};
use crate::error::CommandError;
use crate::layout::keys::{self, Database};
use crate::types::stream::blocking_read;
use crate::{blocking, eviction, exec, functions};
use bytes::Bytes;
use std::ops::RangeInclusive;

/// The positions of the record keys among the arguments.
#[derive(Clone, Copy)]
enum KeyArgPositions {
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
enum DataGrowth {
    No,
    Yes,
    If(fn(&[Bytes]) -> bool),
}

struct InternalCommandSpec {
    /// Number of arguments, including the name.
    arity: RangeInclusive<usize>,
    keys: KeyArgPositions,
    grows: DataGrowth,
    evaluate: fn(&mut CommandCall) -> CommandResult,
}

macro_rules! commands {
    ($($(#[$doc:meta])* $command:ident = $name:literal, $arity:expr, $keys:expr, $grows:expr, $evaluate:expr;)*) => {
        /// A command that only routers and stores send. The module of its handler gives its arguments and its reply.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum InternalCommand {
            $($(#[$doc])* $command,)*
        }

        impl InternalCommand {
            /// The name, as it travels.
            pub const fn name(self) -> &'static [u8] {
                match self {
                    $(InternalCommand::$command => $name,)*
                }
            }

            /// The command of this name, if it is an internal one.
            pub fn parse(name: &[u8]) -> Option<InternalCommand> {
                if !InternalCommand::is_reserved(name) {
                    return None;
                }
                match name {
                    $($name => Some(InternalCommand::$command),)*
                    _ => name.starts_with(InternalCommand::With.name()).then_some(InternalCommand::With),
                }
            }

            fn row(self) -> InternalCommandSpec {
                match self {
                    $(InternalCommand::$command => InternalCommandSpec { arity: $arity, keys: $keys, grows: $grows, evaluate: $evaluate },)*
                }
            }
        }
    };
}

const ANY: usize = usize::MAX;

commands! {
    /// The keys of a [page](paging).
    Keys = b"\0KEYS", 5..=5, KeyArgPositions::All, DataGrowth::No, paging::page_of_keys;
    /// The number of keys in a [page](paging).
    Count = b"\0COUNT", 3..=3, KeyArgPositions::All, DataGrowth::No, paging::count;
    /// Numbers about the keys of a [page](paging), in all databases.
    Metrics = b"\0FIGURES", 3..=4, KeyArgPositions::Unnamed, DataGrowth::No, paging::metrics;
    /// Some key of the range, see [`random_key`].
    Random = b"\0RANDOM", 2..=2, KeyArgPositions::All, DataGrowth::No, random_key::evaluate;
    /// Deletes the keys of a page, see [`flush`].
    Flush = b"\0FLUSH", 3..=5, KeyArgPositions::All, DataGrowth::No, flush::evaluate;
    /// Removes the garbage of a page, see [`gc`].
    Gc = b"\0SWEEP", 3..=ANY, KeyArgPositions::Unnamed, DataGrowth::No, gc::evaluate;
    /// Removes all elements of a deleted value at once, see [`gc`].
    ClearVersion = b"\0CLEARVERSION", 2..=2, KeyArgPositions::Unnamed, DataGrowth::No, gc::clear_version;

    /// Evicts keys, see [`eviction`].
    Evict = b"\0EVICT", 2..=ANY, KeyArgPositions::Unnamed, DataGrowth::No, eviction::evict;
    /// Carries a transaction, see [`exec`].
    Exec = b"\0EXEC", 2..=ANY, KeyArgPositions::Found(exec::record_keys), DataGrowth::If(exec::may_grow), exec::evaluate;
    /// Carries one range's share of a read-only transaction, see [`exec`].
    OptimisticRead = b"\0LOOK", 2..=ANY, KeyArgPositions::Found(exec::record_keys), DataGrowth::No, exec::optimistic_read;
    /// Refuses a transaction if one of the keys exists, see [`exec`].
    Absent = b"\0ABSENT", 1..=ANY, KeyArgPositions::Each, DataGrowth::No, exec::absent;

    /// Waits for a write to a list or a sorted set, see [`blocking`]. Without keys, it ends the wait.
    Await = b"\0AWAIT", 3..=ANY, KeyArgPositions::Records(3, 1), DataGrowth::No, blocking::wait;
    /// The last ids of streams, see [`blocking_read`].
    Ends = b"\0ENDS", 1..=ANY, KeyArgPositions::Records(1, 1), DataGrowth::No, blocking_read::ends;
    /// Waits for new entries of streams, see [`blocking_read`].
    Follow = b"\0FOLLOW", 1..=ANY, KeyArgPositions::Records(4, 2), DataGrowth::No, blocking_read::follow;

    /// `GET` of a string that may be large, see [`download`].
    Get = b"\0GET", 3..=3, KeyArgPositions::First, DataGrowth::No, download::get;
    /// Some chunks of a large string, see [`download`].
    Page = b"\0PAGE", 3..=3, KeyArgPositions::First, DataGrowth::No, download::page;
    /// Says whether a large string is unchanged, see [`download`].
    Seal = b"\0SEAL", 3..=3, KeyArgPositions::First, DataGrowth::No, download::seal;
    /// The chunks of a large string that have changed, see [`download`].
    Mend = b"\0MEND", 4..=4, KeyArgPositions::First, DataGrowth::No, download::mend;
    /// A chunk of a large value, see [`upload`].
    Upload = b"\0UPLOAD", 5..=5, KeyArgPositions::First, DataGrowth::Yes, upload::evaluate;
    /// A command whose values were uploaded. Its name goes on after these bytes, see [`upload`].
    With = b"\0WITH ", 1..=ANY, KeyArgPositions::Found(upload::record_keys), DataGrowth::Yes, upload::evaluate_with;

    /// A [`sub_request`] of a command across ranges.
    SubRequest = b"\0PIECE", 3..=ANY, KeyArgPositions::Found(sub_request::record_keys), DataGrowth::If(sub_request::may_grow), sub_request::evaluate;
    /// A command without its writes, see [`dry_run`].
    DryRun = b"\0DRYRUN", 2..=ANY, KeyArgPositions::Found(dry_run::record_keys), DataGrowth::If(dry_run::may_grow), dry_run::evaluate;
    /// The records of keys, for a command that the router evaluates, see [`raw_reads`].
    Records = b"\0RECORDS", 2..=ANY, KeyArgPositions::Unnamed, DataGrowth::No, raw_reads::evaluate;
    /// The strings and fields that the patterns of a `SORT` name, see [`raw_reads`].
    Named = b"\0NAMED", 1..=ANY, KeyArgPositions::Unnamed, DataGrowth::No, raw_reads::evaluate_named;
    /// Serializes a value for another range, see [`serialized_value`].
    Take = b"\0TAKE", 2..=2, KeyArgPositions::First, DataGrowth::No, serialized_value::take;
    /// Serializes the value that a command would store, see [`serialized_value`].
    Make = b"\0MAKE", 3..=ANY, KeyArgPositions::Found(serialized_value::record_keys), DataGrowth::No, serialized_value::make;
    /// Stores a serialized value, see [`serialized_value`].
    Put = b"\0PUT", 4..=4, KeyArgPositions::First, DataGrowth::Yes, serialized_value::put;
    /// The digest of a value, see [`serialized_value`].
    Digest = b"\0DIGEST", 2..=2, KeyArgPositions::First, DataGrowth::No, serialized_value::digest;
    /// Stores a serialized value if the key has a given digest, see [`serialized_value`].
    PutIf = b"\0PUTIF", 4..=4, KeyArgPositions::First, DataGrowth::Yes, serialized_value::put_if;
    /// Removes a key whose value another range has stored, see [`serialized_value`].
    Moved = b"\0MOVED", 2..=3, KeyArgPositions::First, DataGrowth::No, serialized_value::moved;
    /// Says that a `MIGRATE` has removed a key, see [`migrate`].
    Migrated = b"\0MIGRATED", 2..=2, KeyArgPositions::First, DataGrowth::No, migrate::evaluate;

    /// Changes the libraries of [`functions`].
    Function = b"\0FUNCTION", 2..=ANY, KeyArgPositions::Functions, DataGrowth::If(functions::may_grow), functions::evaluate;
    /// The record of all libraries of [`functions`].
    Libraries = b"\0LIBRARIES", 1..=1, KeyArgPositions::Functions, DataGrowth::No, functions::record;
}

impl InternalCommand {
    /// Whether a name is that of an internal command, of this version or of a later one.
    pub fn is_reserved(name: &[u8]) -> bool {
        name.first() == Some(&0)
    }

    /// The name, as the first of a command's arguments.
    pub const fn arg(self) -> Bytes {
        Bytes::from_static(self.name())
    }

    /// The encoded command, as a router or store sends it by itself, with these arguments behind its name.
    pub(crate) fn encode(self, db: Database, args: impl IntoIterator<Item = Bytes>) -> Bytes {
        let args = Vec::from_iter(std::iter::once(self.arg()).chain(args));
        encode_command(RespVersion::Resp2, db, &args)
    }

    /// The record keys that the command names. `args` begin with its name, and may be too few.
    pub(crate) fn record_keys(self, db: Database, args: &[Bytes]) -> Vec<Bytes> {
        let user_keys = args[1..].iter().map(|key| keys::record_key(db, key));
        match self.row().keys {
            KeyArgPositions::Unnamed | KeyArgPositions::All => Vec::new(),
            KeyArgPositions::First => user_keys.take(1).collect(),
            KeyArgPositions::Each => user_keys.collect(),
            KeyArgPositions::Records(first, step) => {
                args.iter().skip(first).step_by(step).cloned().collect()
            }
            KeyArgPositions::Functions => vec![Bytes::from_static(keys::FUNCTIONS)],
            KeyArgPositions::Found(find) => find(db, args),
        }
    }

    /// Whether the command names whole record keys, so that its database means nothing.
    pub(crate) fn names_records(self) -> bool {
        matches!(
            self.row().keys,
            KeyArgPositions::Records(..) | KeyArgPositions::Functions
        )
    }

    /// Whether the command is a page of a client's keyspace scan.
    pub(crate) fn scans(self) -> bool {
        matches!(self.row().keys, KeyArgPositions::All)
    }

    /// Whether the command may make the data larger.
    pub(crate) fn may_grow(self, args: &[Bytes]) -> bool {
        match self.row().grows {
            DataGrowth::No => false,
            DataGrowth::Yes => true,
            DataGrowth::If(grows) => grows(args),
        }
    }

    pub(crate) fn evaluate(self, call: &mut CommandCall) -> CommandResult {
        let row = self.row();
        if !row.arity.contains(&call.args.len()) {
            let name = String::from_utf8_lossy(&self.name()[1..]);
            return Err(CommandError::Arity(name.to_ascii_lowercase()));
        }
        if let KeyArgPositions::Records(first, step) = row.keys {
            // As for `SHORT_HEADER_LAYOUT`, the sender has missed the end of the migration.
            let mut named = call.args.iter().skip(first).step_by(step);
            if named.any(|key| crate::layout::keys::is_interleaved(key)) {
                return Err(crate::closed_databases::refuse(call.txn));
            }
        }
        (row.evaluate)(call)
    }
}
