//! The cluster's version: the formats that all its nodes understand.
//!
//! A new node must not write a record or send a message that an older node would misread. So each node reports the
//! newest [`ClusterVersion`] that it supports. When an upgrade is finalized, the lowest of these becomes the cluster's version.
//! A new format is used only from its version on. Reading is not restricted: a program reads all formats that it
//! knows.
//!
//! A new format gets a named constant here, and the code that writes the format compares the cluster's version with that
//! constant. All formats that are new in one release share one number: only the first of them raises
//! [`ClusterVersion::CURRENT`]. Release 0.2.0 has version 13.
//! If users would miss the feature, name it in `FEATURES`. The constant and its checks go when [`ClusterVersion::OLDEST`] reaches it.
//!
//! Invariant: the cluster's version never goes back.

use std::fmt;

/// The features that need a later version than [`ClusterVersion::OLDEST`], each with that version.
const FEATURES: &[(ClusterVersion, &str)] = &[
    (ClusterVersion::FOLLOWER_READS, "reads at followers"),
    (ClusterVersion::IMPORT_RIGHTS, "rights to import exports"),
];

/// The version of the record and message formats. A program supports the versions from
/// [`OLDEST`](Self::OLDEST) to [`CURRENT`](Self::CURRENT). In messages and files, 0 means that no version is known.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The oldest version that this program supports: that of the previous release. Older data directories, nodes and clusters are refused.
    pub const OLDEST: ClusterVersion = ClusterVersion(13);
    /// The newest version that this program supports.
    pub const CURRENT: ClusterVersion = ClusterVersion(14);

    /// Bitmaps are stored in chunks of 1 KiB.
    pub const SMALL_BITMAP_CHUNKS: ClusterVersion = ClusterVersion(14);

    /// Followers ask their leaders for [read indexes](crate::read_index).
    pub const FOLLOWER_READS: ClusterVersion = ClusterVersion(14);

    /// The record of an import names the tables whose exports it may read. Release 0.2.0 can't update such a record.
    pub const IMPORT_RIGHTS: ClusterVersion = ClusterVersion(14);

    /// A large deleted value goes by a range deletion. After each, release 0.2.0 would rebuild the range's search indexes.
    pub const CLEARED_GARBAGE: ClusterVersion = ClusterVersion(14);

    /// The oldest version whose restore points this program reads. It need not rise with [`OLDEST`](Self::OLDEST).
    pub const OLDEST_RESTORED: ClusterVersion = ClusterVersion(13);

    /// The features that a cluster of this version lacks, for people.
    pub fn waiting_features(self) -> impl Iterator<Item = &'static str> {
        let waiting = FEATURES.iter().filter(move |it| self < it.0);
        waiting.map(|it| it.1)
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
