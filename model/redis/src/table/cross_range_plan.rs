//! How a command is carried out if its keys lie in several ranges.
//!
//! Each row of the table names a [`CrossRangePlan`]. The router has one arm for each plan, in `router/redis/src/cross_range/`. If all
//! keys lie in one range, the command's handler runs there, whatever its plan is.

use crate::events::EventClasses;

/// The strategy for a command whose keys lie in several ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrossRangePlan {
    /// The command has at most one key.
    OneKey,
    /// The session answers the command, and finds the ranges itself.
    BySession,
    /// Each range runs the command for its own keys. The elements of the replies are put into the order of the keys.
    JoinArrays,
    /// Each range runs the command for its own keys. The integer replies are added.
    AddIntegers,
    /// The router fetches both strings with `GET`, and calls [`lcs`](crate::lcs).
    Lcs,
    /// The router fetches the [records](crate::internal::raw_reads) of all keys, and runs the handler over them. The command
    /// only reads.
    OverRecords,
    /// The handler runs where the sources are, or over their records. Its result then replaces one key.
    Store(ResultDestination),
    /// `SORT`: as [`Store`](Self::Store) or [`OverRecords`](Self::OverRecords), but its patterns name further keys.
    Sort,
    /// A whole value goes from the first key to the second one.
    Transfer(ValueTransferKind),
    /// Each range sets its own pairs of keys and values.
    SetPairs,
    /// As [`SetPairs`](Self::SetPairs), if none of the keys exists.
    SetPairsIfAbsent,
    /// As [`SetPairs`](Self::SetPairs), with the condition and the expiry that the options name.
    SetPairsWithOptions,
    /// Each range sets its own triples of key, path and value, after a [dry run](crate::internal::dry_run) in all ranges.
    SetTriples,
    /// An element goes from one list to another. The third and fourth argument name the ends.
    MoveElement,
    /// The last element of one list goes to the beginning of another.
    MoveLastElement,
    /// A member goes from one set to another.
    MoveMember,
    /// The command runs on the first of its lists that exists.
    FirstList,
    /// The command runs on the first of its sorted sets that exists.
    FirstSortedSet,
    /// Each range reads its own streams.
    ReadStreams,
    /// As [`ReadStreams`](Self::ReadStreams), after all ranges have said that the consumer group exists.
    ReadStreamsInGroup,
    /// The router runs the script. Each command that the script calls follows its own plan.
    Script,
    /// The session replaces the hash of a known script by its text. So a command that still has a hash fails.
    UnknownScript,
}

/// The key at which a command stores its result, and the keyspace event of the range that stores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResultDestination {
    /// The key that gets the result.
    pub destination: DestinationKey,
    pub(crate) class: EventClasses,
    pub(crate) event: &'static str,
}

/// The key of a command that gets its result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DestinationKey {
    /// The first key. Its old value does not matter.
    First,
    /// The first key, which is also one of the sources.
    FirstAndSource,
    /// The last key. Its old value does not matter.
    Last,
}

/// The ways in which a whole value goes to another key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueTransferKind {
    /// `RENAME`.
    Rename,
    /// `RENAMENX`.
    RenameIfAbsent,
    /// `COPY`.
    Copy,
    /// `MOVE`.
    Move,
}

impl CrossRangePlan {
    /// Where the command stores a result that it has computed, if it may do so.
    pub fn store(self) -> Option<ResultDestination> {
        match self {
            CrossRangePlan::Store(store) => Some(store),
            CrossRangePlan::Sort => Some(ResultDestination {
                destination: DestinationKey::Last,
                class: EventClasses::LIST,
                event: "sortstore",
            }),
            _ => None,
        }
    }
}

/// The plan of a command that stores its result. `event` is the keyspace event that its handler emits.
pub(crate) const fn store(
    destination: DestinationKey,
    class: EventClasses,
    event: &'static str,
) -> CrossRangePlan {
    CrossRangePlan::Store(ResultDestination {
        destination,
        class,
        event,
    })
}
