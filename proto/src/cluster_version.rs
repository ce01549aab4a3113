//! The cluster's version: the formats that all its nodes understand.
//!
//! A new node must not write a record or send a message that an older node would misread. So each node reports the
//! newest [`ClusterVersion`] that it supports. The placement driver keeps the lowest of these as the cluster's version,
//! and a new format is used only from its version on. Reading is not restricted: a program reads all formats that it
//! knows.
//!
//! Invariant: the cluster's version never goes back.

use std::fmt;

/// The version of the record and message formats. A program of version n knows the formats of all versions up to n.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of nodes that don't report one.
    pub const FIRST: ClusterVersion = ClusterVersion(1);
    /// The newest version that this program supports.
    pub const CURRENT: ClusterVersion = ClusterVersion(8);

    /// DynamoDB transactions that are recognised by their client token. The latest programs that report no version
    /// support them, earlier ones don't. So until the cluster has this version, the router tries a token first, and
    /// sends the transaction without it if the leader doesn't know tokens.
    pub const TOKENS: ClusterVersion = ClusterVersion(2);
    /// The keyspace section of `INFO`. Until the cluster has this version, ranges that can't provide the figures are
    /// left out.
    pub const KEYSPACE_FIGURES: ClusterVersion = ClusterVersion(2);
    /// Small collections are stored in the record of their key.
    pub const SMALL_COLLECTIONS: ClusterVersion = ClusterVersion(2);
    /// Long strings are stored in several records.
    pub const LONG_STRINGS: ClusterVersion = ClusterVersion(2);
    /// Long values are sent ahead of their command, and fetched in parts.
    pub const LONG_VALUES: ClusterVersion = ClusterVersion(3);
    /// Stores report that they are still working on a request.
    pub const AT_WORK: ClusterVersion = ClusterVersion(2);
    /// `SCAN` cursors are below 2^53.
    pub const SHORT_CURSORS: ClusterVersion = ClusterVersion(3);
    /// The writes of one command may be split into several log entries.
    pub const LARGE_WRITES: ClusterVersion = ClusterVersion(2);
    /// The record of a sorted set's count stands where the counted stretch ends.
    pub const CLOSING_COUNTS: ClusterVersion = ClusterVersion(3);
    /// Transactions across ranges. All leaders heed their locks. The tokens of DynamoDB's transactions have places of
    /// their own.
    pub const TRANSACTIONS: ClusterVersion = ClusterVersion(4);
    /// Streams.
    pub const STREAMS: ClusterVersion = ClusterVersion(4);
    /// Nodes tell each other of changes of keys: events, tracked keys, and `MONITOR`.
    pub const KEY_EVENTS: ClusterVersion = ClusterVersion(4);
    /// Fields of hashes that expire.
    pub const FIELD_DEADLINES: ClusterVersion = ClusterVersion(4);
    /// One log entry removes all records of a span.
    pub const CLEARED_SPANS: ClusterVersion = ClusterVersion(5);
    /// Doors name their writes, and ask for outcomes that they have not heard.
    pub const NAMED_WRITES: ClusterVersion = ClusterVersion(6);
    /// Users and keys are replicated, and scripts carry the rights of their users.
    pub const CREDENTIALS: ClusterVersion = ClusterVersion(7);
    /// DynamoDB tables have plans, which all leaders heed: secondary indexes and streams.
    pub const TABLE_PLANS: ClusterVersion = ClusterVersion(7);
    /// A page of `FLUSHDB` or `FLUSHALL` may name where it ends. So doors clear many ranges at a time.
    pub const BOUNDED_FLUSHES: ClusterVersion = ClusterVersion(8);
}

impl ClusterVersion {
    /// Decodes a version from a message. Nodes that don't report a version send 0.
    pub fn of_wire(number: u32) -> Self {
        ClusterVersion(number).max(Self::FIRST)
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
