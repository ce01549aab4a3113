//! Deliberate bugs, which show that the simulation finds bugs of their kind; see
//! `store/src/bugs.rs`.
//!
//! Without the feature `planted-bugs`, [`active`] is `false` at compile time.

rangekv_proto::declare_bugs! {
    /// All bugs.
    ALL {
        /// A known route is never replaced by a newer one, and its leader is never forgotten.
        RangeCacheNeverInvalidated = "range_cache_never_invalidated",
        /// `BLPOP` and `BZPOPMIN` are sent again if their answer is lost, as reads are.
        PopsRepeated = "pops_repeated",
        /// `XREADGROUP` is sent again if its answer is lost.
        DeliveriesRepeated = "deliveries_repeated",
        /// A script over several ranges that is tried again goes on where it was, though what it wrote is gone.
        ScriptGoesOn = "script_goes_on",
        /// A write is sent again if its answer is lost, and nobody is asked what became of it.
        WritesRepeated = "writes_repeated",
        /// A [`SingleCall`](crate::dispatch::SingleCall) takes a lost answer for a refusal, and so sends its write again.
        SingleWriteRepeated = "single_write_repeated",
        /// Pipelined commands that a split has refused are sent to their new ranges all at once.
        OrderLostInSplit = "order_lost_in_split",
        /// A batch commits what its members have made of predicted replies.
        PredictionTrusted = "prediction_trusted",
        /// A member of a batch that one range has refused keeps its writes in the others.
        RefusedMemberWrites = "refused_member_writes",
        /// A gateway that has lost its sequencer runs the transaction itself, without a fence.
        ForwardedTwice = "forwarded_twice",
        /// A read of several stores accepts their first replies, whatever has been written meanwhile.
        StampsNotCompared = "stamps_not_compared",
        /// A `debug_assert!` in `Session::pump` is false. Nothing else goes wrong.
        FalseAssertion = "false_assertion",
    }
}

impl Bug {
    /// Those that only commands over queues and consumer groups can show.
    pub const OF_QUEUES: [Bug; 2] = [Bug::PopsRepeated, Bug::DeliveriesRepeated];

    /// Those that only transactions across ranges can show.
    pub const OF_TRANSACTIONS: [Bug; 5] = [
        Bug::StampsNotCompared,
        Bug::ScriptGoesOn,
        Bug::OrderLostInSplit,
        Bug::PredictionTrusted,
        Bug::ForwardedTwice,
    ];
}
