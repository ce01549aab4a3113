//! Deliberate bugs, which show that the simulation finds bugs of their kind.
//!
//! Without the feature `planted-bugs`, [`active`] is a constant `false`.

/// A bug that can be switched on in a build with the feature `planted-bugs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, PartialOrd, Ord)]
pub enum Bug {
    /// A write is answered when it is proposed.
    ReplyBeforeCommit,
    /// Followers acknowledge entries, and the leader counts itself, without any sync.
    ReplyBeforeSync,
    /// Term and vote are not written.
    VoteNotSynced,
    /// The lease lasts longer than an election timeout.
    LeaseTooLong,
    /// The lease is kept, and renewed, after a leader transfer began.
    LeaseKeptAfterTransfer,
    /// A restarted store votes at once.
    NoVoteBan,
    /// The applied index is written apart from the data of its entry.
    AppliedIndexApart,
    /// A failed condition that depends on the overlay is answered before the writes that it saw
    /// have committed.
    DirtyRefusal,
    /// A new leader answers reads before it has applied an entry of its own term.
    ReadBeforeFirstEntry,
    /// A split leaves the epoch's version as it was.
    SplitWithoutEpoch,
    /// A snapshot says that it was taken later than it was.
    SnapshotMislabelled,
    /// A read without a lease is answered with the commit of an entry proposed before it.
    ReadBehindOldEntry,
    /// A frozen range unfreezes by itself, when the merge takes long.
    MergeDecidedTwice,
    /// A range is absorbed when one of its replicas has frozen, not all.
    AbsorbBeforeAllFrozen,
    /// A range unfreezes when its neighbour has aborted any merge with it.
    AbortOfAnotherMerge,
    /// Requests are accepted whatever epoch they were routed by.
    StaleEpoch,
    /// A replica that was removed and destroyed is created again by a message, and votes.
    RemovedReplicaVotes,
    /// Quiesced followers sleep on when the store of their leader falls silent.
    DeafQuiescence,
    /// The lease of a quiesced leader is renewed, though no replica has promised anything.
    LeaseWhileQuiesced,
    /// A read without a lease is evaluated when leadership is shown, not when it arrives.
    ReadOvertaken,
    /// An evaluation does not know the end of its range.
    ScanNotClipped,
    /// A transaction does not check whether its watched keys were written.
    WatchNotCompared,
    /// An acknowledgement leaves while another thread still syncs the acknowledged entries.
    AckBeforeSync,
    /// Records from before an installed snapshot stay in the record cache.
    CacheOutlivesSnapshot,
    /// Records expire by the leader's own clock.
    OwnClock,
    /// A leader does not look for the locks of transactions when it begins to serve, or when its
    /// bounds have changed.
    LocksNotRead,
    /// Snapshots lack the locks of transactions.
    LocksNotSent,
    /// The locks of transactions stay when a replica is destroyed.
    LocksNotDeleted,
    /// An expired record is removed although a transaction has locked its unit.
    ExpiryOverLocks,
    /// Readers on other threads see the old value of a unit that a committed transaction has
    /// locked.
    HeldAfterYes,
    /// A participant of a transaction is said to be prepared before its locks have committed.
    YesBeforeApplied,
    /// A new leader prepares a transaction whose steps an earlier one has answered.
    StepsNotCounted,
    /// Nothing shows that a transaction was committed in a range.
    CommitWithoutMark,
    /// A leader that is asked about a transaction ignores locks that are not applied yet.
    ProbeOfUnapplied,
    /// A leader denies a transaction, and prepares it later.
    ProbeWithoutFence,
    /// Others create keys where a transaction has scanned, before it is over.
    GapsOpen,
    /// A speculative run leaves the writes of the commands that it replaces.
    TrialKeepsWrites,
    /// A `WATCH` in a batch does not see the writes of earlier members.
    WatchMissesMembers,
    /// A sequencer's idempotency record is written over a fence.
    ReceiptNotCompared,
    /// Later commands of a connection pass one that waits at the leader.
    LaneOvertaken,
    /// The commands behind a script take effect, although the script is handed back to its door.
    LaneNotBroken,
    /// What was written earlier in the same round survives when a span is cleared.
    ClearedTooEarly,
    /// Watched keys do not count as written when their span is cleared.
    ClearUnnoticed,
    /// A replica says that a write is absent although an earlier leader's entries may still arrive.
    AbsentTooEarly,
    /// A leader says that a write is absent, and carries it out later.
    AbsentWithoutRefusal,
    /// A replica says that a write is absent although it has forgotten some.
    ForgottenIsAbsent,
    /// A memtable of the write buffer reaches the engine in two batches.
    MemtableInHalves,
    /// A cut takes the applied index of a leader that has applied no entry of its term.
    CutBeforeFirstEntry,
    /// A cut believes whoever says that it leads.
    CutWithoutQuorum,
    /// A cut leaves out the ranges that have no leader.
    CutWithGap,
    /// A cut counts a store whose barrier has ended before the release.
    HoldNotConfirmed,
    /// A step has pages that were read after its cut.
    PageAfterCut,
    /// A replica serves a page that is older than the last cut.
    PageTooOld,
    /// A step forgets the chunks of a large write that began before its first cut.
    EntriesFromApplied,
    /// Chunks go to the archive before the last one has come.
    ChunksPassedEarly,
    /// Cleared spans stay in the archive.
    ClearNotPassed,
    /// A step ignores what an absorbed range has written.
    MergeWithoutHole,
    /// A cut is a restore point although a range could not be followed.
    PointWithHoles,
    /// A restore point lacks the new values in the locks of committed transactions.
    LocksNotSettled,
    /// A restore point has the new values of a transaction that is not prepared everywhere.
    UnpreparedSettled,
    /// A tailer that goes on behind another one knows no earlier locks.
    LocksNotReadAgain,
    /// A tailer goes on although another one has written its object.
    LostRaceIgnored,
    /// Retention removes the full backup of the oldest restore points that it keeps.
    BaseRemovedEarly,
}

impl Bug {
    /// All bugs, except [those of backups](Self::OF_BACKUPS).
    pub const ALL: [Bug; 47] = [
        Bug::ReplyBeforeCommit,
        Bug::ReplyBeforeSync,
        Bug::VoteNotSynced,
        Bug::LeaseTooLong,
        Bug::LeaseKeptAfterTransfer,
        Bug::NoVoteBan,
        Bug::AppliedIndexApart,
        Bug::DirtyRefusal,
        Bug::ReadBeforeFirstEntry,
        Bug::SplitWithoutEpoch,
        Bug::SnapshotMislabelled,
        Bug::ReadBehindOldEntry,
        Bug::MergeDecidedTwice,
        Bug::AbsorbBeforeAllFrozen,
        Bug::AbortOfAnotherMerge,
        Bug::StaleEpoch,
        Bug::RemovedReplicaVotes,
        Bug::DeafQuiescence,
        Bug::LeaseWhileQuiesced,
        Bug::ReadOvertaken,
        Bug::ScanNotClipped,
        Bug::WatchNotCompared,
        Bug::AckBeforeSync,
        Bug::CacheOutlivesSnapshot,
        Bug::OwnClock,
        Bug::LocksNotRead,
        Bug::LocksNotSent,
        Bug::LocksNotDeleted,
        Bug::ExpiryOverLocks,
        Bug::HeldAfterYes,
        Bug::YesBeforeApplied,
        Bug::StepsNotCounted,
        Bug::CommitWithoutMark,
        Bug::ProbeOfUnapplied,
        Bug::ProbeWithoutFence,
        Bug::GapsOpen,
        Bug::TrialKeepsWrites,
        Bug::WatchMissesMembers,
        Bug::ReceiptNotCompared,
        Bug::LaneOvertaken,
        Bug::LaneNotBroken,
        Bug::ClearedTooEarly,
        Bug::ClearUnnoticed,
        Bug::AbsentTooEarly,
        Bug::AbsentWithoutRefusal,
        Bug::ForgottenIsAbsent,
        Bug::MemtableInHalves,
    ];

    /// Those that only transactions across ranges can show.
    pub const OF_TRANSACTIONS: [Bug; 16] = [
        Bug::LocksNotRead,
        Bug::LocksNotSent,
        Bug::LocksNotDeleted,
        Bug::ExpiryOverLocks,
        Bug::HeldAfterYes,
        Bug::YesBeforeApplied,
        Bug::StepsNotCounted,
        Bug::CommitWithoutMark,
        Bug::ProbeOfUnapplied,
        Bug::ProbeWithoutFence,
        Bug::GapsOpen,
        Bug::TrialKeepsWrites,
        Bug::WatchMissesMembers,
        Bug::ReceiptNotCompared,
        Bug::LaneOvertaken,
        Bug::LaneNotBroken,
    ];

    /// Those that only backups can show. Most lie in the crate `rangekv-backup`.
    pub const OF_BACKUPS: [Bug; 16] = [
        Bug::CutBeforeFirstEntry,
        Bug::CutWithoutQuorum,
        Bug::CutWithGap,
        Bug::HoldNotConfirmed,
        Bug::PageAfterCut,
        Bug::PageTooOld,
        Bug::EntriesFromApplied,
        Bug::ChunksPassedEarly,
        Bug::ClearNotPassed,
        Bug::MergeWithoutHole,
        Bug::PointWithHoles,
        Bug::LocksNotSettled,
        Bug::UnpreparedSettled,
        Bug::LocksNotReadAgain,
        Bug::LostRaceIgnored,
        Bug::BaseRemovedEarly,
    ];

    /// The name in snake case, as the simulation's `--bug` takes it.
    pub fn name(self) -> &'static str {
        match self {
            Bug::ReplyBeforeCommit => "reply_before_commit",
            Bug::ReplyBeforeSync => "reply_before_sync",
            Bug::VoteNotSynced => "vote_not_synced",
            Bug::LeaseTooLong => "lease_too_long",
            Bug::LeaseKeptAfterTransfer => "lease_kept_after_transfer",
            Bug::NoVoteBan => "no_vote_ban",
            Bug::AppliedIndexApart => "applied_index_apart",
            Bug::DirtyRefusal => "dirty_refusal",
            Bug::ReadBeforeFirstEntry => "read_before_first_entry",
            Bug::SplitWithoutEpoch => "split_without_epoch",
            Bug::SnapshotMislabelled => "snapshot_mislabelled",
            Bug::ReadBehindOldEntry => "read_behind_old_entry",
            Bug::MergeDecidedTwice => "merge_decided_twice",
            Bug::AbsorbBeforeAllFrozen => "absorb_before_all_frozen",
            Bug::AbortOfAnotherMerge => "abort_of_another_merge",
            Bug::StaleEpoch => "stale_epoch",
            Bug::RemovedReplicaVotes => "removed_replica_votes",
            Bug::DeafQuiescence => "deaf_quiescence",
            Bug::LeaseWhileQuiesced => "lease_while_quiesced",
            Bug::ReadOvertaken => "read_overtaken",
            Bug::ScanNotClipped => "scan_not_clipped",
            Bug::WatchNotCompared => "watch_not_compared",
            Bug::AckBeforeSync => "ack_before_sync",
            Bug::CacheOutlivesSnapshot => "cache_outlives_snapshot",
            Bug::OwnClock => "own_clock",
            Bug::LocksNotRead => "locks_not_read",
            Bug::LocksNotSent => "locks_not_sent",
            Bug::LocksNotDeleted => "locks_not_deleted",
            Bug::ExpiryOverLocks => "expiry_over_locks",
            Bug::HeldAfterYes => "held_after_yes",
            Bug::YesBeforeApplied => "yes_before_applied",
            Bug::StepsNotCounted => "steps_not_counted",
            Bug::CommitWithoutMark => "commit_without_mark",
            Bug::ProbeOfUnapplied => "probe_of_unapplied",
            Bug::ProbeWithoutFence => "probe_without_fence",
            Bug::GapsOpen => "gaps_open",
            Bug::TrialKeepsWrites => "trial_keeps_writes",
            Bug::WatchMissesMembers => "watch_misses_members",
            Bug::ReceiptNotCompared => "receipt_not_compared",
            Bug::LaneOvertaken => "lane_overtaken",
            Bug::LaneNotBroken => "lane_not_broken",
            Bug::ClearedTooEarly => "cleared_too_early",
            Bug::ClearUnnoticed => "clear_unnoticed",
            Bug::AbsentTooEarly => "absent_too_early",
            Bug::AbsentWithoutRefusal => "absent_without_refusal",
            Bug::ForgottenIsAbsent => "forgotten_is_absent",
            Bug::MemtableInHalves => "memtable_in_halves",
            Bug::CutBeforeFirstEntry => "cut_before_first_entry",
            Bug::CutWithoutQuorum => "cut_without_quorum",
            Bug::CutWithGap => "cut_with_gap",
            Bug::HoldNotConfirmed => "hold_not_confirmed",
            Bug::PageAfterCut => "page_after_cut",
            Bug::PageTooOld => "page_too_old",
            Bug::EntriesFromApplied => "entries_from_applied",
            Bug::ChunksPassedEarly => "chunks_passed_early",
            Bug::ClearNotPassed => "clear_not_passed",
            Bug::MergeWithoutHole => "merge_without_hole",
            Bug::PointWithHoles => "point_with_holes",
            Bug::LocksNotSettled => "locks_not_settled",
            Bug::UnpreparedSettled => "unprepared_settled",
            Bug::LocksNotReadAgain => "locks_not_read_again",
            Bug::LostRaceIgnored => "lost_race_ignored",
            Bug::BaseRemovedEarly => "base_removed_early",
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
