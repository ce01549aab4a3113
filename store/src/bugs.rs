//! Deliberate bugs, which show that the simulation finds bugs of their kind.
//!
//! Without the feature `planted-bugs`, [`active`] is a constant `false`.

rangekv_proto::declare_bugs! {
    /// All bugs, except [those of backups](Self::OF_BACKUPS).
    ALL {
        /// A write is answered when it is proposed.
        ReplyBeforeCommit = "reply_before_commit",
        /// Followers acknowledge entries, and the leader counts itself, without any sync.
        ReplyBeforeSync = "reply_before_sync",
        /// Term and vote are not written.
        VoteNotSynced = "vote_not_synced",
        /// The lease lasts longer than an election timeout.
        LeaseTooLong = "lease_too_long",
        /// The lease is kept, and renewed, after a leader transfer began.
        LeaseKeptAfterTransfer = "lease_kept_after_transfer",
        /// A restarted store votes at once.
        NoVoteBan = "no_vote_ban",
        /// The applied index is written apart from the data of its entry.
        AppliedIndexApart = "applied_index_apart",
        /// A failed condition that depends on the pending writes is answered before the writes that it saw
        /// have committed.
        DirtyRefusal = "dirty_refusal",
        /// A new leader answers reads before it has applied an entry of its own term.
        ReadBeforeFirstEntry = "read_before_first_entry",
        /// A leader without a lease tells its followers an index to read at.
        IndexWithoutLease = "index_without_lease",
        /// A follower reads before it has applied the index that its leader has named.
        ReadBeforeApply = "read_before_apply",
        /// A follower reads lock keys that a transaction holds at the leader.
        FollowerIgnoresLocks = "follower_ignores_locks",
        /// A split leaves the epoch's version as it was.
        SplitWithoutEpoch = "split_without_epoch",
        /// A snapshot says that it was taken later than it was.
        SnapshotMislabelled = "snapshot_mislabelled",
        /// A read without a lease is answered with the commit of an entry proposed before it.
        ReadBehindOldEntry = "read_behind_old_entry",
        /// A frozen range unfreezes by itself, when the merge takes long.
        MergeDecidedTwice = "merge_decided_twice",
        /// A range is absorbed when one of its replicas has frozen, not all.
        AbsorbBeforeAllFrozen = "absorb_before_all_frozen",
        /// A range unfreezes when its neighbour has aborted any merge with it.
        AbortOfAnotherMerge = "abort_of_another_merge",
        /// Requests are accepted whatever epoch they were routed by.
        StaleEpoch = "stale_epoch",
        /// A replica that was removed and destroyed is created again by a message, and votes.
        RemovedReplicaVotes = "removed_replica_votes",
        /// Quiesced followers sleep on when the store of their leader falls silent.
        DeafQuiescence = "deaf_quiescence",
        /// The lease of a quiesced leader is renewed, though no replica has promised anything.
        LeaseWhileQuiesced = "lease_while_quiesced",
        /// A read without a lease is evaluated when leadership is shown, not when it arrives.
        ReadOvertaken = "read_overtaken",
        /// An evaluation does not know the end of its range.
        ScanNotClipped = "scan_not_clipped",
        /// A transaction does not check whether its watched keys were written.
        WatchNotCompared = "watch_not_compared",
        /// An acknowledgement leaves while another thread still syncs the acknowledged entries.
        AckBeforeSync = "ack_before_sync",
        /// Records from before an installed snapshot stay in the record cache.
        CacheOutlivesSnapshot = "cache_outlives_snapshot",
        /// Records expire by the leader's own clock.
        OwnClock = "own_clock",
        /// A leader does not look for the locks of transactions when it begins to serve, or when its
        /// bounds have changed.
        LocksNotRead = "locks_not_read",
        /// Snapshots lack the locks of transactions.
        LocksNotSent = "locks_not_sent",
        /// The locks of transactions stay when a replica is destroyed.
        LocksNotDeleted = "locks_not_deleted",
        /// An expired record is removed although a transaction has locked its lock key.
        ExpiryOverLocks = "expiry_over_locks",
        /// Readers on other threads see the old value of a lock key that a committed transaction has
        /// locked.
        HeldAfterYes = "held_after_yes",
        /// A participant of a transaction is said to be prepared before its locks have committed.
        YesBeforeApplied = "yes_before_applied",
        /// A new leader prepares a transaction whose steps an earlier one has answered.
        StepsNotCounted = "steps_not_counted",
        /// Nothing shows that a transaction was committed in a range.
        CommitWithoutMark = "commit_without_mark",
        /// A leader that is asked about a transaction ignores locks that are not applied yet.
        ProbeOfUnapplied = "probe_of_unapplied",
        /// A leader denies a transaction, and prepares it later.
        ProbeWithoutFence = "probe_without_fence",
        /// Others create keys where a transaction has scanned, before it is over.
        GapsOpen = "gaps_open",
        /// A speculative run leaves the writes of the commands that it replaces.
        SpeculativeRunKeepsWrites = "speculative_run_keeps_writes",
        /// A `WATCH` in a batch does not see the writes of earlier members.
        WatchMissesMembers = "watch_misses_members",
        /// A sequencer's idempotency record is written over a fence.
        IdempotencyRecordNotCompared = "idempotency_record_not_compared",
        /// A split leaves packed locks with their anchor.
        LocksNotUnpacked = "locks_not_unpacked",
        /// The `Commit` of a group also writes the values of members that another participant has refused.
        GroupCommitsAll = "group_commits_all",
        /// Later commands of a connection pass one that waits at the leader.
        RequestStreamOvertaken = "request_stream_overtaken",
        /// The commands behind a script take effect, although the script is handed back to its gateway.
        RequestStreamNotRejected = "request_stream_not_rejected",
        /// What was written earlier in the same round survives when a span is cleared.
        ClearedTooEarly = "cleared_too_early",
        /// Watched keys do not count as written when their span is cleared.
        ClearUnnoticed = "clear_unnoticed",
        /// A replica says that a write is absent although an earlier leader's entries may still arrive.
        AbsentTooEarly = "absent_too_early",
        /// A leader says that a write is absent, and carries it out later.
        AbsentWithoutRefusal = "absent_without_refusal",
        /// A replica says that a write is absent although it has forgotten some.
        ForgottenIsAbsent = "forgotten_is_absent",
        /// A memtable of the write buffer reaches the engine in two batches.
        MemtableInHalves = "memtable_in_halves",
        /// A log is opened although it has less than its sync mark says.
        SyncMarkIgnored = "sync_mark_ignored",
        /// A state that is older than the log's first entry is taken for a snapshot, and the log is discarded.
        OldStateTakenForSnapshot = "old_state_taken_for_snapshot",
    }

    /// Those that only backups can show. Most lie in the crate `rangekv-backup`.
    OF_BACKUPS {
        /// A consistent point takes the applied index of a leader that has applied no entry of its term.
        PointBeforeFirstEntry = "point_before_first_entry",
        /// A consistent point believes whoever says that it leads.
        PointWithoutQuorum = "point_without_quorum",
        /// A consistent point leaves out the ranges that have no leader.
        PointWithMissingRange = "point_with_missing_range",
        /// A consistent point counts a store whose barrier has ended before the release.
        BarrierNotConfirmed = "barrier_not_confirmed",
        /// A step has pages that were read after its consistent point.
        PageAfterPoint = "page_after_point",
        /// A replica serves a page that is older than the last consistent point.
        PageTooOld = "page_too_old",
        /// A step forgets the chunks of a large write that began before its first consistent point.
        EntriesFromApplied = "entries_from_applied",
        /// Chunks go to the archive before the last one has come.
        ChunksPassedEarly = "chunks_passed_early",
        /// Cleared spans stay in the archive.
        ClearNotPassed = "clear_not_passed",
        /// A step ignores what an absorbed range has written.
        MergeWithoutGap = "merge_without_gap",
        /// A consistent point is a restore point although a range could not be followed.
        PointWithGaps = "point_with_gaps",
        /// A restore point lacks the new values in the locks of committed transactions.
        LocksNotSettled = "locks_not_settled",
        /// A restore point has the new values of a transaction that is not prepared everywhere.
        UnpreparedSettled = "unprepared_settled",
        /// A log shipper that goes on behind another one knows no earlier locks.
        LocksNotReadAgain = "locks_not_read_again",
        /// A log shipper goes on although another one has written its object.
        LostRaceIgnored = "lost_race_ignored",
        /// Retention removes the full backup of the oldest restore points that it keeps.
        FullBackupRemovedEarly = "full_backup_removed_early",
        /// A log shipper goes on behind the entries of another timeline.
        ForkIgnored = "fork_ignored",
        /// New restore points build on a damaged object.
        DamageIgnored = "damage_ignored",
    }
}

impl Bug {
    /// Those that only a harmed disk can show.
    pub const OF_DISKS: [Bug; 2] = [Bug::SyncMarkIgnored, Bug::OldStateTakenForSnapshot];

    /// Those that only transactions across ranges can show.
    pub const OF_TRANSACTIONS: [Bug; 19] = [
        Bug::FollowerIgnoresLocks,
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
        Bug::SpeculativeRunKeepsWrites,
        Bug::WatchMissesMembers,
        Bug::IdempotencyRecordNotCompared,
        Bug::LocksNotUnpacked,
        Bug::GroupCommitsAll,
        Bug::RequestStreamOvertaken,
        Bug::RequestStreamNotRejected,
    ];
}
