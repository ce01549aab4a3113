//! Deliberate bugs, which show that the simulation finds bugs of their kind; see
//! `store/src/bugs.rs`.
//!
//! Without the feature `planted-bugs`, [`active`] is `false` at compile time.

/// A bug that can be switched on in a build with the feature `planted-bugs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, PartialOrd, Ord)]
pub enum Bug {
    /// A known route is never replaced by a newer one, and its leader is never forgotten.
    RangeCacheNeverInvalidated,
    /// `BLPOP` and `BZPOPMIN` are sent again if their answer is lost, as reads are.
    PopsRepeated,
    /// `XREADGROUP` is sent again if its answer is lost.
    DeliveriesRepeated,
    /// A script over several ranges that is tried again goes on where it was, though what it wrote is gone.
    ScriptGoesOn,
    /// A write is sent again if its answer is lost, and nobody is asked what became of it.
    WritesRepeated,
    /// A [`SingleCall`](crate::dispatch::SingleCall) takes a lost answer for a refusal, and so sends its write again.
    SingleWriteRepeated,
    /// Pipelined commands that a split has refused are sent to their new ranges all at once.
    OrderLostInSplit,
    /// A batch commits what its members have made of predicted replies.
    GuessTrusted,
    /// A member of a batch that one range has refused keeps its writes in the others.
    RefusedMemberWrites,
    /// A door that has lost its sequencer runs the transaction itself, without a fence.
    ForwardedTwice,
    /// A `debug_assert!` in `Session::pump` is false. Nothing else goes wrong.
    FalseAssertion,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Bug; 11] = [
        Bug::RangeCacheNeverInvalidated,
        Bug::PopsRepeated,
        Bug::DeliveriesRepeated,
        Bug::ScriptGoesOn,
        Bug::WritesRepeated,
        Bug::SingleWriteRepeated,
        Bug::OrderLostInSplit,
        Bug::GuessTrusted,
        Bug::RefusedMemberWrites,
        Bug::ForwardedTwice,
        Bug::FalseAssertion,
    ];

    /// Those that only commands over queues and consumer groups can show.
    pub const OF_QUEUES: [Bug; 2] = [Bug::PopsRepeated, Bug::DeliveriesRepeated];

    /// Those that only transactions across ranges can show.
    pub const OF_TRANSACTIONS: [Bug; 4] = [
        Bug::ScriptGoesOn,
        Bug::OrderLostInSplit,
        Bug::GuessTrusted,
        Bug::ForwardedTwice,
    ];

    /// The bug's name in snake case.
    pub fn name(self) -> &'static str {
        match self {
            Bug::RangeCacheNeverInvalidated => "range_cache_never_invalidated",
            Bug::PopsRepeated => "pops_repeated",
            Bug::DeliveriesRepeated => "deliveries_repeated",
            Bug::ScriptGoesOn => "script_goes_on",
            Bug::WritesRepeated => "writes_repeated",
            Bug::SingleWriteRepeated => "single_write_repeated",
            Bug::OrderLostInSplit => "order_lost_in_split",
            Bug::GuessTrusted => "guess_trusted",
            Bug::RefusedMemberWrites => "refused_member_writes",
            Bug::ForwardedTwice => "forwarded_twice",
            Bug::FalseAssertion => "false_assertion",
        }
    }
}

#[cfg(feature = "planted-bugs")]
mod selector {
    use super::Bug;
    use std::cell::Cell;

    thread_local! {
        static ACTIVE: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Switches one bug on for this thread, or all off.
    pub fn set(bug: Option<Bug>) {
        ACTIVE.with(|a| a.set(bug));
    }

    /// Whether `bug` is on.
    pub fn active(bug: Bug) -> bool {
        ACTIVE.with(|a| a.get()) == Some(bug)
    }
}

#[cfg(feature = "planted-bugs")]
pub use selector::{active, set};

/// Always false: this build has no planted bugs.
#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub fn active(_: Bug) -> bool {
    false
}
