//! Admin commands and their answers, as `rangekv ctl` and the stores exchange them: the JSON in `CtlRequest`
//! and `CtlReply` of proto/internal.proto. Any store answers for the whole cluster.
//!
//! A refusal that no retry would change is `CtlReply.error`. If another store may answer, or the same one
//! later, the gRPC status is UNAVAILABLE, and the client asks the next endpoint. So every command may be
//! repeated.
//!
//! `--json` prints the answers as they are, so their names and units are an interface. Keys are bytes,
//! written in hex.

use super::upgrade::UpgradeProgress;
use crate::health::history::HealthEvent;
use crate::health::recorder::HistoryExchange;
use crate::health::{FailingCheck, Severity};
use serde::{Deserialize, Serialize};

pub use rangekv_pd::catch_up::CatchUpProgress;
pub use rangekv_pd::move_progress::MoveProgress;
pub use rangekv_pd::operator::ManualConfChange;
pub use rangekv_pd::version::UpgradeBlocker;
pub use rangekv_proto::internal::StoreResources;

/// Metadata of an UNAVAILABLE: where the placement driver's leader is.
pub const LEADER_HINT: &str = "rangekv-leader";

/// How the error begins with which every release answers a [`CtlCommand`] of a later one. Nothing was done.
pub const UNKNOWN_COMMAND: &str = "not a command of this version";

/// A command; each names its reply. A store that is a `String` is named by its id or its name. A `range` is an id.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum CtlCommand {
    /// → [`ClusterStatus`]
    Status,
    /// All of the below at once, for the status page. → [`ClusterOverview`]
    Overview,
    /// The checks that have failed, and the restarts. → `Vec<`[`HealthEvent`]`>`, ongoing ones first, and then the latest.
    HealthHistory,
    /// Two nodes merge their copies of that history. → [`HistoryExchange`]
    NodeHealthHistory { known: HistoryExchange },
    /// The load of the last hours. → [`LoadTimeline`](super::history::LoadTimeline)
    Timeline,
    /// → [`HotKeys`](super::hot_keys::HotKeys)
    HotKeys {
        /// Have all stores look for their largest keys, too.
        largest: bool,
    },
    /// → [`ClientLoadReport`](super::clients::ClientLoadReport)
    Clients,
    /// The log and metrics of one node. → [`NodeDiagnostics`]
    NodeReport { store: u64 },
    /// One node asks another for its part of `HotKeys`,
    NodeKeys { largest: bool },
    /// for its part of `Clients`,
    NodeClients,
    /// for its part of `DatabaseList`,
    NodeTenants,
    /// for the reply to an `FT.CURSOR`, both in base64,
    NodeCursor { request: String },
    /// for its whole history,
    NodeHistory,
    /// and for its own columns that began after this time.
    NodeColumns { after_ms: u64 },
    /// → `Vec<`[`StoreInfo`]`>`, by id.
    StoreList,
    /// → [`StoreDetail`]
    StoreShow { store: String },
    /// Has a store emptied, or used again. → [`DrainReply`]
    StoreDrain {
        store: String,
        /// Use it again.
        undo: bool,
    },
    /// Has a store emptied into another one. → [`DrainReply`]
    StoreReplace {
        store: String,
        /// The id or name of the other one, or the name under which it will join.
        successor: String,
    },
    /// Asks for the permission to stop a store. A yes is a lease, which holds other stores back. → [`CanStopReply`]
    StoreCanStop {
        /// `None` = the store that is asked.
        store: Option<String>,
    },
    /// What `StoreCanStop` would answer now. It takes no lease. → [`CanStopReply`]
    StoreCheckStop {
        /// `None` = the store that is asked.
        store: Option<String>,
    },
    /// Takes a store that is down, or holds nothing, out of the cluster for ever.
    /// → [`StoreInfo`]
    StoreRemove {
        store: String,
        /// Even if a range needs it for its majority. Left out if false, because release 0.2.0 refuses unknown fields.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    },
    /// → `Vec<`[`AccessKey`]`>`, by name.
    KeyList,
    /// Makes an access key. The fields are those of [`AccessKey`]. → [`SecretKey`]
    KeyCreate {
        id: String,
        name: String,
        allow: Vec<String>,
    },
    /// Replaces the grants of an access key. → [`AccessKey`]
    KeySet {
        /// Its name or id.
        key: String,
        allow: Vec<String>,
    },
    /// → [`AccessKey`], as it was.
    KeyDelete {
        /// Its name or id.
        key: String,
        /// Even if it is the last one.
        open: bool,
    },
    /// → `Vec<`[`RangeInfo`]`>`, in key order.
    RangeList,
    /// → [`RangeDetail`]
    RangeShow { range: u64 },
    /// → [`SplitSummary`]
    RangeSplit {
        /// The range's id; `None` = the one that holds `key`.
        range: Option<u64>,
        /// First key of the new range, in the layout of the keyspace; hex.
        key: String,
    },
    /// → [`LeaderTransferSummary`], once `store` leads.
    RangeTransferLeader { range: u64, store: String },
    /// Joins a range with its right neighbour. → [`RangeInfo`]
    RangeMerge {
        /// The one on the left, which keeps its id.
        range: u64,
    },
    /// Replaces the replica on the store `from` by one on `to`. → [`MemberChangeReply`]
    RangeMove {
        range: u64,
        from: String,
        to: String,
    },
    /// Compares replicas, and replaces those that differ. It goes on while it is repeated. → [`ConsistencyCheck`](crate::consistency::record::ConsistencyCheck)
    RangeCheck {
        /// The range's id; `None` = all ranges.
        range: Option<u64>,
        /// Drawn at random, not 0, and the same in each repetition.
        id: u64,
        /// Id or name of the store whose replica of `range` is right, whatever the others say.
        trust: Option<String>,
        /// It only follows a check that has begun, and is left out of the audit log.
        #[serde(default)]
        again: bool,
    },
    /// One node asks another for the checksum at an entry of a range. → `Option<`[`ChecksumAnswer`](crate::consistency::compare::ChecksumAnswer)`>`
    NodeChecksum {
        range: u64,
        index: u64,
        #[serde(rename = "sweep")]
        check_id: u64,
    },
    /// → `Vec<`[`PlacementReason`]`>`
    RangeWhy { range: u64 },
    /// A member more of the placement driver's group. → [`MemberChangeReply`]
    PlacementAdd {
        store: String,
        /// Without a vote.
        learner: bool,
    },
    /// A member less. → [`MemberChangeReply`]
    PlacementRemove { store: String },
    /// Has the placement driver change the members of a range. → [`OperatorInfo`], as it begins;
    /// of the change that is under way, if a person has ordered one already.
    RangeChange {
        range: u64,
        change: ManualConfChange,
    },
    /// Under way. → `Vec<`[`OperatorInfo`]`>`
    OperatorList,
    /// Ended, the newest last. → `Vec<`[`OperatorInfo`]`>`
    OperatorHistory,
    /// Stops one. → [`OperatorInfo`]
    OperatorCancel { id: u64 },
    /// → `Vec<`[`JobInfo`]`>`
    JobList,
    /// → [`JobInfo`]
    JobCancel { job: String },
    /// From the owner of a job to a store that may execute it. → [`JobExecutionState`](crate::jobs::external::JobExecutionState)
    NodeJob {
        job: String,
        order: JobControlRequest,
    },
    /// → `Vec<`[`SchedulerInfo`]`>`, in order of urgency.
    SchedulerList,
    /// → `Option<`[`OperatorInfo`]`>`; `None` = not known, or no longer
    OperatorShow { id: u64 },
    /// → `Vec<`[`Setting`]`>`, by name.
    ConfigList,
    /// → [`Setting`]
    ConfigGet { name: String },
    /// → `null`
    UserResetDefault,
    /// Changes the limits of a Redis user. → `null`
    UserSet {
        user: String,
        settings: Vec<(String, String)>,
    },
    /// → [`TenantReport`](super::tenants::TenantReport)
    DatabaseList,
    /// → `null`
    DatabaseSet {
        /// Its number or name.
        database: String,
        settings: Vec<(String, String)>,
    },
    /// → [`UpgradeProgress`]
    UpgradeStatus,
    /// Lets the cluster's version rise, for good. → [`UpgradeProgress`]
    UpgradeFinalize,
    /// Has a standby open. → [`PromotionProgress`]
    Promote,
    /// → [`Setting`]
    ConfigSet {
        name: String,
        /// With a unit where it has one, such as `30s` or `64MiB`.
        value: String,
    },
}

impl CtlCommand {
    /// Whether it is more than a question.
    pub fn changes(&self) -> bool {
        match self {
            Self::Status
            | Self::Overview
            | Self::HealthHistory
            | Self::NodeHealthHistory { .. }
            | Self::Timeline
            | Self::HotKeys { .. }
            | Self::NodeReport { .. }
            | Self::NodeKeys { .. }
            | Self::Clients
            | Self::NodeClients
            | Self::NodeTenants
            | Self::NodeCursor { .. }
            | Self::DatabaseList
            | Self::NodeHistory
            | Self::NodeColumns { .. }
            | Self::StoreList
            | Self::StoreShow { .. }
            | Self::StoreCheckStop { .. }
            | Self::KeyList
            | Self::RangeList
            | Self::RangeShow { .. }
            | Self::RangeWhy { .. }
            | Self::NodeChecksum { .. }
            | Self::OperatorList
            | Self::OperatorHistory
            | Self::OperatorShow { .. }
            | Self::JobList
            | Self::NodeJob { .. }
            | Self::SchedulerList
            | Self::UpgradeStatus
            | Self::ConfigList
            | Self::ConfigGet { .. } => false,
            Self::StoreDrain { .. }
            | Self::StoreCanStop { .. }
            | Self::StoreReplace { .. }
            | Self::StoreRemove { .. }
            | Self::KeyCreate { .. }
            | Self::KeySet { .. }
            | Self::KeyDelete { .. }
            | Self::RangeSplit { .. }
            | Self::RangeTransferLeader { .. }
            | Self::RangeMerge { .. }
            | Self::RangeMove { .. }
            | Self::RangeCheck { .. }
            | Self::RangeChange { .. }
            | Self::PlacementAdd { .. }
            | Self::PlacementRemove { .. }
            | Self::UserResetDefault
            | Self::UserSet { .. }
            | Self::DatabaseSet { .. }
            | Self::Promote
            | Self::UpgradeFinalize
            | Self::JobCancel { .. }
            | Self::OperatorCancel { .. }
            | Self::ConfigSet { .. } => true,
        }
    }
}

/// A background job that has not ended.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct JobInfo {
    /// Its kind and its subject, such as `backfill-7`.
    pub id: String,
    pub description: String,
    /// `waiting`, `running`, `retrying`, `interrupted` or `cancelled`.
    pub state: String,
    /// The store that runs it now.
    pub store: Option<u64>,
    pub progress: Option<JobProgress>,
    /// Why its last attempt has failed.
    pub error: Option<String>,
}

/// The progress of a job.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct JobProgress {
    pub done: u64,
    /// An estimate; `None` = not known.
    pub total: Option<u64>,
    /// `items`, `keys` or `bytes`.
    pub unit: String,
}

impl JobProgress {
    /// A `total` of 0 is not known.
    pub fn new(done: u64, total: u64, unit: &str) -> JobProgress {
        let (total, unit) = ((total > 0).then_some(total), unit.into());
        JobProgress { done, total, unit }
    }
}

/// An owner's order to a store about an external job.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum JobControlRequest {
    /// Say whether it runs the job, or could.
    Offer,
    Start,
    /// Wait a moment for the result.
    Watch,
    Stop,
}

/// An access key of the DynamoDB frontend, without its secret.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct AccessKey {
    /// Signatures name the key by this id.
    pub id: String,
    /// People name the key by this name.
    pub name: String,
    /// Its grants, each as `ACTIONS:TABLE`.
    pub allow: Vec<String>,
    /// Milliseconds since the Unix epoch.
    pub created_ms: u64,
}

/// An access key with its secret. The cluster also stores it in this form. It has no `Debug`, so no log can show it.
#[derive(Serialize, Deserialize, Clone)]
pub struct SecretKey {
    #[serde(flatten)]
    pub key: AccessKey,
    pub secret: String,
}

/// The cluster at a glance.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct ClusterStatus {
    /// The severity of the worst check; `None` until a node has judged the status.
    pub health: Option<Severity>,
    /// The checks that fail, the worst first.
    pub checks: Vec<FailingCheck>,
    /// The worst urgent or critical event of the last day that is over; `None` = there was none.
    pub last_incident: Option<HealthEvent>,
    /// The cluster's id, in hex.
    pub cluster: String,
    /// What all nodes understand; new formats are used from their version on.
    pub cluster_version: u32,
    /// Stores that keep an upgrade from being finalized; empty = there are none, or no
    /// `placement_leader` knows.
    pub version_held_back: Vec<UpgradeBlocker>,
    /// The highest version for which a data directory is sealed; `None` = there is no `placement_leader`.
    pub sealed_version: Option<u32>,
    /// The asked node adds it last.
    pub upgrade: Option<UpgradeProgress>,
    /// Grows with each change of the ranges.
    pub catalog_version: u64,
    /// Store that leads the placement driver's group; `None` = it has no leader.
    pub placement_leader: Option<u64>,
    /// Number of ranges, the placement driver's own included.
    pub ranges: u64,
    /// Those of which no leader is known.
    pub ranges_without_leader: u64,
    /// Those with fewer healthy voters than they should have. A voter that lags is not healthy.
    pub ranges_under_replicated: u64,
    /// Of ten thousand requests, so many are transactions across ranges.
    pub cross_range_per_10_000: u64,
    /// `None` = no replica is being copied.
    pub moves: Option<MoveProgress>,
    /// `None` = there never was a backup.
    pub backup: Option<BackupInfo>,
    /// Those that are under way.
    pub restores: Vec<RestoreInfo>,
    /// Replicas that differ or are damaged, and those that were in the last week; oldest first, about 50 at most.
    pub findings: Vec<crate::consistency::record::ReplicaFault>,
    /// How the ranges fall short of what the zones demand, a sentence each.
    pub zone_warnings: Vec<String>,
    /// By id. A removed store is left out after ten minutes.
    pub stores: Vec<StoreInfo>,
}

impl ClusterStatus {
    /// The stores that are not removed.
    pub fn present_stores(&self) -> impl Iterator<Item = &StoreInfo> {
        self.stores.iter().filter(|it| it.state != "removed")
    }

    /// What people call the store with this id.
    pub fn store_name(&self, id: u64) -> String {
        let store = self.stores.iter().find(|it| it.id == id);
        store.map_or_else(|| format!("store {id}"), |it| it.name.clone())
    }
}

/// The archive with the newest restore point. Times are milliseconds since the Unix epoch.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupInfo {
    /// A directory or a URL.
    pub target: String,
    /// The store that runs the continuous backup; `None` = there are only single backups.
    pub store: Option<u64>,
    /// The oldest restore point; `None` = the first backup is not complete.
    pub oldest_ms: Option<u64>,
    /// The newest one that is stored.
    pub newest_ms: Option<u64>,
    /// Since that point, or since the first backup began.
    pub age_ms: u64,
    /// The latest times without restore points, oldest first: the point before each, and the point after it.
    #[serde(default)]
    pub gaps_ms: Vec<(u64, u64)>,
    /// The last point that was read back, and has matched the cluster's checksums.
    #[serde(rename = "proven_ms")]
    pub verified_ms: Option<u64>,
    /// The share of its keys that was compared.
    #[serde(rename = "proven_percent")]
    pub verified_percent: u32,
    /// Since that point, or since the first backup began.
    #[serde(rename = "proof_age_ms")]
    pub verification_age_ms: u64,
    /// Why restore points were lost in the last day, or the timeline has forked.
    pub incident: Option<String>,
    /// Why the continuous backup does not do all of its work.
    #[serde(rename = "trouble")]
    pub failure: Option<String>,
}

/// A restore or an import that is under way.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreInfo {
    /// What is closed to clients: `cluster`, `database N`, or `table ID`.
    pub into: String,
    /// What is restored, for people.
    pub what: String,
    /// The restore point that is loaded, in milliseconds since the Unix epoch.
    pub point_ms: u64,
    /// It follows its archive until it is promoted.
    pub is_standby: bool,
    /// Of a standby: the age of the point that it has loaded.
    pub lag_ms: Option<u64>,
    /// Of a standby: why it does not have all data of its source.
    #[serde(rename = "trouble")]
    pub failure: Option<String>,
    /// Since its process last noted its progress.
    pub heard_ms_ago: u64,
    /// Present for an import. `what` is its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportInfo>,
}

/// The progress of an import.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportInfo {
    /// `copying`, `comparing`, or `following`: it is ready for its cut-over.
    pub phase: String,
    /// Keys or items that are copied.
    pub keys: u64,
    /// The size of the source's changes that have arrived and are not applied.
    pub lag_bytes: u64,
    /// The age of the oldest of them.
    pub lag_ms: u64,
    /// Keys or items that differed in the comparison.
    pub differences: u64,
    /// Why it does not get on.
    #[serde(rename = "trouble")]
    pub failure: Option<String>,
}

/// The progress of a standby's promotion.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PromotionProgress {
    /// The cluster is open.
    pub done: bool,
    /// If it has opened during a failure: at which point, and what it lacks.
    pub loss: Option<String>,
    /// For people; empty when done.
    pub waits_for: String,
}

/// The whole cluster, as the placement driver's leader or, without one, a single store sees it.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct ClusterOverview {
    /// The cluster and its stores. Without a `placement_leader` no metric below is known: sizes,
    /// loads and ages are 0 or absent.
    pub status: ClusterStatus,
    /// In key order.
    pub ranges: Vec<RangeInfo>,
    /// Under way and ended in this term of the placement driver, the newest last.
    pub operators: Vec<OperatorInfo>,
    /// In order of urgency.
    pub schedulers: Vec<SchedulerInfo>,
    /// By name.
    pub settings: Vec<Setting>,
}

/// An operator: a change that the placement driver makes to a range.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct OperatorInfo {
    /// Unique among all terms of the placement driver.
    pub id: u64,
    pub range: u64,
    /// What the range should become.
    pub goal: String,
    /// Who decided it; `manual` = a person.
    pub scheduler: String,
    pub reason: String,
    /// `running`, `done`, `failed`, `timed-out` or `cancelled`.
    pub state: String,
    /// What it waits for, or why it ended without success; empty = nothing to say.
    pub detail: String,
    /// Ordered so far, the newest last.
    pub steps: Vec<OperatorStep>,
    /// Since it began.
    pub age_ms: u64,
    /// Since it ended; `None` = it runs.
    pub ended_ms_ago: Option<u64>,
}

/// The current step of an operator, and its progress.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct OperatorStep {
    /// What was ordered of the range's leader.
    pub step: String,
    /// How often.
    pub sent: u32,
    /// Since it was ordered first.
    pub age_ms: u64,
    /// The range was seen changed by it.
    pub done: bool,
    /// What the store that tried it said last; empty = nothing, or that it was carried out.
    pub error: String,
}

/// A scheduler, and what it said in its last round.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SchedulerInfo {
    pub name: String,
    /// Whether its setting lets it work.
    pub enabled: bool,
    /// Why it did nothing, or no more.
    pub reasons: Vec<String>,
}

/// A store, as the placement driver knows it.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct StoreInfo {
    /// Given by the placement driver.
    pub id: u64,
    /// Given by the administrator.
    pub name: String,
    /// `up`, `draining`, `removed`, or `down`: no heartbeat for a while.
    pub state: String,
    /// `store`, or `placement node`: it holds range 1 and no data.
    pub role: String,
    /// Its failure domain; empty = none was named.
    pub zone: String,
    /// For Raft, admin services and forwarding.
    pub grpc_address: String,
    /// For Redis clients.
    pub redis_address: String,
    /// For status and metrics; empty = none.
    pub http_address: String,
    /// Ranges that it leads.
    pub leaders: u64,
    /// Ranges of which it holds a replica.
    pub replicas: u64,
    /// Of its data directory.
    pub disk_used_bytes: u64,
    /// Of the file system that holds it.
    pub disk_free_bytes: u64,
    /// Since its process started; 0 = unknown.
    pub uptime_ms: u64,
    /// Reads a second that it serves, as a leader or a follower.
    #[serde(default)]
    pub reads: u64,
    /// By how much its clock is ahead of the majority's.
    pub clock_ahead_ms: i64,
    /// What the checks have found about it, a sentence each.
    #[serde(rename = "troubles")]
    pub failed_checks: Vec<String>,
    /// Voters on it that lag behind their leaders. While there are any, the store is catching up. 0 if it is down.
    pub replicas_behind: u64,
    /// What they miss; `None` = nothing, or that is not known.
    pub catching_up: Option<CatchUpProgress>,
    /// Time since the store was removed; `None` = it is a member.
    pub removed_ms_ago: Option<u64>,
    /// Since its last heartbeat reached the placement driver; `None` = it never did.
    pub heartbeat_age_ms: Option<u64>,
    /// For how long its heartbeats have arrived without a gap of three seconds; `None` = that is not known.
    pub heard_for_ms: Option<u64>,
    /// Its largest debts, as multiples of their bounds. Empty if it is down, or of release 0.2.0.
    #[serde(default)]
    pub debts: Vec<DebtInfo>,
    /// `None` = it is down, or it or the placement driver's leader is of release 0.2.0.
    pub resources: Option<StoreResources>,
}

/// Work that writes have left to the background of a store (`docs/design/flow-control.md`).
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct DebtInfo {
    pub kind: String,
    /// The writers that cause it: `all`, `database NUMBER` or `table NAME`.
    pub tenant: String,
    /// Of `size` and `bound`.
    pub unit: String,
    pub size: u64,
    /// The size beyond which writes are delayed.
    pub bound: u64,
    /// The least time between two small writes of one connection; 0 = none.
    pub delay_ns: u64,
}

/// A store, and what it holds.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct StoreDetail {
    pub store: StoreInfo,
    /// If it is being emptied.
    pub drain: Option<DrainReply>,
    /// Of the whole cluster, as in [`ClusterStatus`].
    pub moves: Option<MoveProgress>,
    /// Ranges of which it holds a replica, in key order.
    pub ranges: Vec<RangeInfo>,
}

/// The fields that all replies about slow changes have in common.
#[derive(Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProgressReply {
    /// Nothing goes on any more.
    pub done: bool,
    /// For people.
    pub waits_for: String,
}

/// The answer to whether a store may be stopped.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CanStopReply {
    pub store: u64,
    pub name: String,
    /// It may be stopped now: all ranges go on.
    pub done: bool,
    /// For people; empty when done.
    pub waits_for: String,
}

/// The progress of a store that is being emptied.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DrainReply {
    pub store: u64,
    pub name: String,
    /// It is being emptied, and not used as any other.
    pub draining: bool,
    /// Ranges that it still leads.
    pub leaders: u64,
    /// Replicas that it still holds.
    pub replicas: u64,
    /// The most that it has held since it drains.
    pub replicas_at_first: u64,
    /// It is empty, or not to be.
    pub done: bool,
    /// For people; empty when done.
    pub waits_for: String,
}

/// A change of a range's members.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct MemberChangeReply {
    /// As it is now.
    pub range: RangeInfo,
    /// The range has the wanted members.
    pub done: bool,
    /// For people; empty when done.
    pub waits_for: String,
}

/// A reason why a range is where it is.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PlacementReason {
    /// Who says so.
    pub scheduler: String,
    /// About this range, not about all.
    pub about_range: bool,
    /// For people.
    pub text: String,
}

/// A range, as the placement driver knows it.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeInfo {
    /// Also its Raft group.
    pub id: u64,
    /// First key, inclusive; empty = the beginning of the keyspace.
    pub start: String,
    /// Exclusive; empty = the end of the keyspace.
    pub end: String,
    /// Grows with each membership change.
    pub conf_version: u64,
    /// Grows with each change of bounds.
    pub version: u64,
    /// The leader's store; `None` = not known.
    pub leader: Option<u64>,
    /// The leader's term; 0 = not known.
    pub term: u64,
    /// In the descriptor's order.
    pub replicas: Vec<ReplicaInfo>,
    /// Approximate.
    pub size_bytes: u64,
    /// Approximate.
    pub keys: u64,
    /// Reads per second, over the last few seconds.
    pub reads: u64,
    /// Writes per second, over the last few seconds.
    pub writes: u64,
    /// Of these reads and writes, those that use several keys, here or in other ranges too.
    pub multi_key: u64,
    /// Of those, the participants of transactions across ranges.
    pub cross_range: u64,
    /// Why the range stays whole although it is busy; `None` = it is not, or is about to be split.
    pub not_split: Option<String>,
}

/// A member of a range.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// The Raft peer id.
    pub id: u64,
    pub store: u64,
    /// `voter`, `learner`, or in a joint configuration `incoming-voter`, `demoting-voter`.
    pub role: String,
    /// The leader says that it is down or far behind.
    pub lagging: bool,
}

/// A range, and what each of its replicas says about itself.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RangeDetail {
    pub range: RangeInfo,
    /// In the descriptor's order.
    pub replicas: Vec<ReplicaDetail>,
}

/// The Raft state of one replica.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaDetail {
    /// The Raft peer id.
    pub id: u64,
    pub store: u64,
    /// Its state, or why there is none.
    #[serde(flatten)]
    pub state: ReplicaState,
}

/// A replica's answer about itself.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaState {
    /// It did not answer, and why.
    Error(String),
    Raft(RaftState),
}

/// The role, the log and the locks of a replica.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RaftState {
    /// `leader`, `follower`, `candidate` or `pre-candidate`.
    pub role: String,
    pub term: u64,
    /// Last index known to be committed.
    pub committed: u64,
    pub applied: u64,
    pub last_index: u64,
    /// Last index that was removed from the log.
    pub truncated: u64,
    /// Whether a membership change is under way.
    pub pending_conf_change: bool,
    /// Leader only: how long it may still serve reads by itself.
    pub lease_remaining_ms: u64,
    /// Approximate.
    pub size_bytes: u64,
    /// Leader only: keys and items that transactions across ranges hold.
    pub locked: u64,
    /// For how long the oldest of these locks has been held.
    pub oldest_lock_ms: u64,
}

/// Two ranges that were one.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SplitSummary {
    /// Keeps the id.
    pub left: RangeInfo,
    /// The new one.
    pub right: RangeInfo,
}

/// A leadership that moved.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LeaderTransferSummary {
    pub range: u64,
    /// The store that leads now.
    pub leader: u64,
    /// The new leader's term.
    pub term: u64,
}

/// One name of the cluster's configuration.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// As typed after `config set`.
    pub name: String,
    /// In force.
    pub value: String,
    /// In force unless set.
    pub default: String,
    /// For people.
    pub help: String,
}

/// The report of one process about itself. It has no flags and no environment, which may hold secrets.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NodeDiagnostics {
    /// Its version, and its machine.
    pub about: String,
    /// The last lines of its log.
    pub log: String,
    /// As `/metrics` has them for Prometheus; empty while it starts.
    pub metrics: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_on_the_wire() {
        for (command, json) in [
            (CtlCommand::Status, r#"{"command":"status"}"#),
            (
                CtlCommand::RangeSplit {
                    range: None,
                    key: "200001".into(),
                },
                r#"{"command":"range-split","range":null,"key":"200001"}"#,
            ),
            (
                CtlCommand::RangeTransferLeader {
                    range: 7,
                    store: "n2".into(),
                },
                r#"{"command":"range-transfer-leader","range":7,"store":"n2"}"#,
            ),
        ] {
            assert_eq!(serde_json::to_string(&command).unwrap(), json);
            assert_eq!(serde_json::from_str::<CtlCommand>(json).unwrap(), command);
        }
    }

    #[test]
    fn a_replica_is_its_state_or_the_reason_why_there_is_none() {
        let silent = ReplicaDetail {
            id: 4,
            store: 2,
            state: ReplicaState::Error("store 2: connection refused".into()),
        };
        let json = serde_json::to_string(&silent).unwrap();
        assert_eq!(
            json,
            r#"{"id":4,"store":2,"error":"store 2: connection refused"}"#
        );
        assert_eq!(
            serde_json::from_str::<ReplicaDetail>(&json).unwrap(),
            silent
        );
    }
}
