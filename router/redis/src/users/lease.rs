//! How long a node may rely on its copy of the users and access keys. `docs/design/redis.md` has the reasons.

/// The lease on a node's copy of the cluster metadata. Times are milliseconds since the process started. The default has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetadataLease {
    /// No change of a user that the copy lacks is acknowledged before this time. A later login is provisional.
    pub current_until_ms: u64,
    /// From this time on the copy lets nobody in, unless it lets everybody do everything.
    pub usable_until_ms: u64,
}
