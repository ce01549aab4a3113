//! The contents of a stopped store's data directory, as `rangekv ctl recover survey` prints them.

use anyhow::Context;
use rangekv_proto::{RangeDescriptor, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Version of the format of surveys and plans.
pub const FORMAT: u32 = 1;

/// The survey of a stopped store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSurvey {
    /// Always [`FORMAT`].
    pub format: u32,
    /// Cluster id, in hex.
    pub cluster: String,
    pub store: u64,
    pub name: String,
    /// Incarnation of the store's data directory, in hex.
    pub incarnation: String,
    /// Names of all stores that this one knows, by id, including itself.
    pub stores: BTreeMap<u64, String>,
    /// Ids of the stores that this one knows to be removed from the cluster. Release 0.2.0 does not record them.
    #[serde(default)]
    pub removed: Vec<u64>,
    /// The greatest id of a range, replica or store that this store knows.
    pub highest_id: u64,
    /// The store's replicas, in the order of their ranges.
    pub replicas: Vec<SurveyedReplica>,
}

/// A replica of a stopped store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedReplica {
    pub range: u64,
    pub replica: u64,
    /// The range descriptor with the members by which the replica votes: protobuf, in hex. Bounds
    /// are as applied.
    pub committed_range: String,
    /// The range descriptor after the whole log is applied: protobuf, in hex. Bounds are as
    /// applied.
    pub final_range: String,
    /// The replica's current term.
    pub term: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index up to which the replica knows entries to be committed.
    pub committed: u64,
    /// Index of the last entry in the log.
    pub last: u64,
    /// Term of the last entry in the log.
    pub last_term: u64,
    /// Whether the log contains a split that is not applied yet.
    pub splits: bool,
    /// Why the range can't be recovered from this replica; empty = it can.
    pub refused: String,
}

impl StoreSurvey {
    /// A checksum of the replicas' state. It changes once the store has run.
    pub fn fingerprint(&self) -> String {
        let json = serde_json::to_vec(&self.replicas).expect("our own types serialise");
        format!("{:08x}", crc32fast::hash(&json))
    }

    pub fn store_id(&self) -> StoreId {
        StoreId(self.store)
    }
}

impl SurveyedReplica {
    /// The range descriptor with the members by which the replica votes.
    pub fn committed_range(&self) -> anyhow::Result<RangeDescriptor> {
        decode(&self.committed_range)
    }

    /// The range descriptor after the whole log is applied.
    pub fn final_range(&self) -> anyhow::Result<RangeDescriptor> {
        decode(&self.final_range)
    }
}

fn decode(text: &str) -> anyhow::Result<RangeDescriptor> {
    let bytes = rangekv_proto::hex::unhex(text).context("a range in it is not hex")?;
    RangeDescriptor::decode(&bytes).map_err(|e| anyhow::anyhow!("a range in it: {e}"))
}
