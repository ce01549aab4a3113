//! Ids, range descriptors, requests and errors.

use crate::write_outcome::WriteId;
use bytes::Bytes;
use std::fmt;
use std::num::NonZeroU64;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal, $named:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.print(f, $prefix)
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.print(f, "")
            }
        }
        impl $name {
            fn print(self, f: &mut fmt::Formatter<'_>, prefix: &str) -> fmt::Result {
                let named: fn(Self) -> Option<String> = $named;
                match named(self) {
                    Some(name) => f.write_str(&name),
                    None => write!(f, "{prefix}{}", self.0),
                }
            }
        }
    };
}

id!(
    /// A range, which is also a Raft group. Never reused.
    RangeId,
    "r",
    |_| None
);
id!(
    /// A store: one process, one data directory. Never reused.
    ///
    /// It prints as the store's [name](crate::store_names), for people. Keys, labels and other text that programs read must print `.0`.
    StoreId,
    "s",
    crate::store_names::get
);
id!(
    /// A replica of one range on one store; the Raft peer id. Unique in the cluster, never reused.
    ReplicaId,
    "p",
    |_| None
);

/// The placement driver's own range.
pub const PLACEMENT_RANGE: RangeId = RangeId(1);

/// Log index and term at which every range begins, whether made by bootstrap or by a split.
pub const INITIAL_INDEX: u64 = 5;
/// Log term at which every range begins.
pub const INITIAL_TERM: u64 = 5;

/// Counts the changes of a range descriptor. Neither part ever decreases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct Epoch {
    /// Increases with each membership change.
    pub conf_version: u64,
    /// Increases with each change of bounds: each split and each merge.
    pub version: u64,
}

/// A replica's part in the Raft configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
pub enum ReplicaRole {
    /// Votes.
    Voter,
    /// Receives the log, but doesn't vote.
    Learner,
    /// Joint configuration only: votes in the incoming configuration.
    IncomingVoter,
    /// Joint configuration only: votes in the outgoing configuration, and becomes a learner afterwards.
    DemotingVoter,
}

/// One member of a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct Replica {
    /// Raft peer id.
    pub id: ReplicaId,
    /// The store that holds the replica.
    pub store: StoreId,
    /// Its part in the Raft configuration.
    pub role: ReplicaRole,
}

/// A range `[start, end)` and its members.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash)]
pub struct RangeDescriptor {
    /// Id of the range and of its Raft group.
    pub id: RangeId,
    /// First key, inclusive.
    pub start: Bytes,
    /// Exclusive; empty = the end of the keyspace.
    pub end: Bytes,
    /// A request is accepted only if its version equals that of the epoch.
    pub epoch: Epoch,
    /// Members. A split assigns new replica ids in this order.
    pub replicas: Vec<Replica>,
}

impl RangeDescriptor {
    /// Whether `key` lies in `[start, end)`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// Whether two ranges share a key.
    pub fn overlaps(&self, other: &RangeDescriptor) -> bool {
        (self.end.is_empty() || other.start < self.end)
            && (other.end.is_empty() || self.start < other.end)
    }

    /// The replica on `store`, if any.
    pub fn replica_on(&self, store: StoreId) -> Option<&Replica> {
        self.replicas.iter().find(|r| r.store == store)
    }

    /// The store that holds `replica`, if it is a member.
    pub fn store_of(&self, replica: ReplicaId) -> Option<StoreId> {
        self.replicas
            .iter()
            .find(|r| r.id == replica)
            .map(|r| r.store)
    }

    /// Whether the range is in a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.replicas.iter().any(|r| {
            matches!(
                r.role,
                ReplicaRole::IncomingVoter | ReplicaRole::DemotingVoter
            )
        })
    }
}

/// The leader of a range and its term, as far as known.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct LeaderHint {
    /// The leader's store.
    pub store: StoreId,
    /// Raft term. A hint with a higher term replaces one with a lower term.
    pub term: u64,
}

/// A range's descriptor and its leader, as far as known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// Bounds, epoch and members.
    pub range: RangeDescriptor,
    /// Of all leaders that were heard of, the one with the highest term.
    pub leader: Option<LeaderHint>,
}

/// The [`Evaluator`](../../model/src/eval.rs) that executes a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
pub struct EvaluatorId(pub u8);

impl EvaluatorId {
    /// The placement state, in range 1.
    pub const PLACEMENT: EvaluatorId = EvaluatorId(0);
    /// The Redis model.
    pub const REDIS: EvaluatorId = EvaluatorId(1);
    /// The DynamoDB model.
    pub const DYNAMO: EvaluatorId = EvaluatorId(2);
    /// The commands by which a restore loads records.
    pub const LOAD: EvaluatorId = EvaluatorId(3);
    /// Searches in Redis's hashes and JSON documents.
    pub const SEARCH: EvaluatorId = EvaluatorId(4);
    /// No model. Such a request is refused: only its [`RequestStreamTag`] has an effect.
    pub const NONE: EvaluatorId = EvaluatorId(u8::MAX);
}

/// Identifies a traced request. The mark is drawn at random where the trace begins, and all ids of the trace are
/// derived from it. 0 = not traced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
pub struct TraceMark(pub u64);

impl TraceMark {
    /// Not traced.
    pub const NONE: TraceMark = TraceMark(0);

    /// Whether the request is traced.
    pub fn is_some(self) -> bool {
        self != TraceMark::NONE
    }
}

/// Names the connection of a request that must not overtake the connection's earlier ones (pipeline-in-order).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestStreamTag(pub u64);

impl RequestStreamTag {
    /// The request may take effect in any order.
    pub const NONE: RequestStreamTag = RequestStreamTag(0);

    /// The tag of a request of `connection`, whose highest bit is ignored. `is_first`: all its earlier requests to the range are
    /// answered or given up.
    pub fn new(connection: NonZeroU64, is_first: bool) -> Self {
        RequestStreamTag(connection.get() << 1 | u64::from(is_first))
    }

    /// The connection; `None` for [`NONE`](Self::NONE).
    pub fn connection(self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.0 >> 1)
    }

    /// See [`new`](Self::new).
    pub fn is_first(self) -> bool {
        self.0 & 1 == 1
    }

    /// The user who has [named](UserNameHash::request_stream_name) the request stream.
    pub fn user(self) -> UserNameHash {
        UserNameHash(self.0 as u16 >> 1)
    }
}

/// A hash of a user's name, of 15 bits, by which nodes share their resources. It grants no rights. The default stands for all work
/// whose user is not known.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct UserNameHash(u16);

impl UserNameHash {
    /// The tag of the user with this name, by FNV-1a.
    pub fn of(name: &[u8]) -> Self {
        let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        UserNameHash(1 + (name.iter().fold(0x811C_9DC5, step) % 0x7FFF) as u16)
    }

    /// A name for [`RequestStreamTag::new`] that no other caller in the cluster has, made from an unused id. Its lowest bits are this tag.
    pub fn request_stream_name(self, id: TxnAttemptId) -> NonZeroU64 {
        // Boot ids are random, so the numbers that follow them don't meet.
        let first = (id.boot ^ id.store.0 << 48).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 16;
        let name = first.wrapping_add(id.number) << 15 | u64::from(self.0);
        NonZeroU64::new(name & u64::MAX >> 1).unwrap_or(NonZeroU64::MIN)
    }
}

/// The id of one try at a transaction across ranges. None is used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TxnAttemptId {
    /// The store id of the gateway that makes it.
    pub store: StoreId,
    /// The boot id of the gateway's process.
    pub boot: u64,
    /// Counts the attempts of that process, from 1. A group has its [timestamp](Self::timestamp) here, with the bit [`Self::GROUP`].
    pub number: u64,
}

impl TxnAttemptId {
    /// This bit of the number marks a group: an attempt whose members commit or fail independently of each other.
    pub const GROUP: u64 = 1 << 55;

    /// When a group was sent, in microseconds of its coordinator's clock. `None` for other attempts.
    pub fn timestamp(self) -> Option<u64> {
        self.number.checked_sub(Self::GROUP)
    }

    /// Whether the attempt is a [group](Self::GROUP).
    pub fn is_group(self) -> bool {
        self.number >= Self::GROUP
    }
}

/// The known votes of the participants of a group, as sets with a bit for each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ParticipantVotes {
    /// Those that have logged their locks.
    pub prepared: u64,
    /// Those that never will.
    pub refused: u64,
}

impl ParticipantVotes {
    /// Whether a member that `needs` these participants has committed; `None` = that is not known yet.
    pub fn decide(self, needs: u64) -> Option<bool> {
        if needs & self.refused != 0 {
            return Some(false);
        }
        (needs & !self.prepared == 0).then_some(true)
    }
}

/// An attempt that a leader wants to be ended, because it holds lock keys for too long or its gateway is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OrphanedTxnAttempt {
    /// Which attempt of which transaction.
    pub id: TxnAttemptId,
    /// The anchor of the participant that the leader found.
    pub anchor: Bytes,
    /// Locked keys of the participant, if its anchor lies in another range.
    pub lock_keys: Vec<Bytes>,
    /// The process of the attempt's gateway has ended, for certain, or has stopped to ask for the outcome. Silence is not
    /// enough. So the attempt's marks may go.
    pub is_gateway_gone: bool,
}

/// A request to the leader of one range.
#[derive(Clone, Debug)]
pub struct Request {
    /// The range whose leader should execute the request.
    pub range: RangeId,
    /// `epoch.version` of the descriptor that the sender used for routing. The range must still have this version.
    pub version: u64,
    /// Term of the leader that the sender used for routing; 0 = any. A store refuses a request for another term. So
    /// once a leader has refused one request of a connection, it refuses all later ones that were sent by the same
    /// route, and a retry preserves their order.
    pub term: u64,
    /// Set if the request is traced. It doesn't affect how the request is executed.
    pub mark: TraceMark,
    /// Which earlier requests it follows.
    pub request_stream: RequestStreamTag,
    /// What the range's leader is asked to do.
    pub body: RequestBody,
}

impl Request {
    /// Whether nothing can have been proposed, whatever has become of the request.
    pub fn is_harmless(&self) -> bool {
        match self.body {
            RequestBody::Command { read_only, .. } => read_only,
            RequestBody::Outcome { .. } => true,
            RequestBody::Write { .. } | RequestBody::Admin(_) | RequestBody::Txn(_) => false,
        }
    }
}

/// The operation of a [`Request`].
#[derive(Clone, Debug)]
pub enum RequestBody {
    /// Execute a command of a data model. The store doesn't interpret the command.
    Command {
        /// The data model.
        evaluator: EvaluatorId,
        /// The command writes nothing, except that it may remove expired records.
        read_only: bool,
        /// The command in the model's encoding.
        command: Bytes,
    },
    /// Execute a command that may write. Its outcome can be asked for later. Always sent
    /// with the term of a leader.
    Write {
        /// The id under which the outcome is remembered.
        id: WriteId,
        /// The data model.
        evaluator: EvaluatorId,
        /// The command in the model's encoding.
        command: Bytes,
    },
    /// Say what became of a write. The answer is a [`WriteOutcome`](crate::WriteOutcome). Any replica of the range may know it, whatever
    /// the range's bounds are now.
    Outcome {
        /// The id of the write.
        id: WriteId,
        /// The term that the write was sent with.
        term: u64,
    },
    /// Split, merge, membership change or leader transfer: `internal::AdminCommand`, encoded.
    Admin(Bytes),
    /// A message about a transaction across ranges: `internal::TxnRequest`, encoded.
    Txn(Bytes),
}

impl RequestBody {
    /// The data model, whether the command never writes, and the command; `None` if this is no command.
    pub fn command(&self) -> Option<(EvaluatorId, bool, &Bytes)> {
        match self {
            RequestBody::Command {
                evaluator,
                read_only,
                command,
            } => Some((*evaluator, *read_only, command)),
            RequestBody::Write {
                evaluator, command, ..
            } => Some((*evaluator, false, command)),
            RequestBody::Outcome { .. } | RequestBody::Admin(_) | RequestBody::Txn(_) => None,
        }
    }
}

/// A call from one node to another.
#[derive(Clone, Debug)]
pub enum PeerCall {
    /// A request to the leader of a range.
    Range(Request),
    /// A store's report to the placement driver's leader: `internal::Heartbeat`, encoded.
    Heartbeat(Bytes),
    /// A message to the router of the other node, in the router's Pub/Sub encoding.
    PubSub(Bytes),
    /// The sender's copy of the cluster metadata: `internal::MetadataCopy`, encoded. The reply is the receiver's copy.
    Metadata(Bytes),
    /// The commands that have crashed a store, which all nodes refuse for a while.
    Quarantine(Bytes),
    /// `internal::EvictionReport`, encoded.
    Eviction(Bytes),
    /// `internal::WriteDelays`, encoded.
    WriteDelays(Bytes),
    /// Is answered at once, with an `internal::RunMark` or with nothing. It measures the round trip.
    Ping,
    /// A transaction for the other node's sequencer: `internal::SequencerRequest`, encoded.
    Sequencer(Bytes),
    /// Reads of several ranges that the other store leads: `internal::Reads`, encoded.
    Reads(Bytes),
    /// A follower's [question](crate::read_index) about ranges that the other store leads.
    ReadIndex(Bytes),
}

impl PeerCall {
    /// Whether nothing can have been proposed, whatever has become of the call.
    pub fn is_harmless(&self) -> bool {
        match self {
            PeerCall::Range(request) => request.is_harmless(),
            PeerCall::Heartbeat(_)
            | PeerCall::PubSub(_)
            | PeerCall::Metadata(_)
            | PeerCall::Quarantine(_)
            | PeerCall::Eviction(_)
            | PeerCall::WriteDelays(_)
            | PeerCall::Reads(_)
            | PeerCall::ReadIndex(_)
            | PeerCall::Ping => true,
            PeerCall::Sequencer(_) => false,
        }
    }

    /// The payload of a call that is for the other node rather than for its store. Such messages share one link and one queue, apart
    /// from clients' requests.
    #[inline]
    pub fn message(&self) -> Option<&Bytes> {
        match self {
            PeerCall::PubSub(bytes)
            | PeerCall::Metadata(bytes)
            | PeerCall::Quarantine(bytes)
            | PeerCall::Eviction(bytes)
            | PeerCall::WriteDelays(bytes) => Some(bytes),
            PeerCall::Range(_)
            | PeerCall::Heartbeat(_)
            | PeerCall::Sequencer(_)
            | PeerCall::Reads(_)
            | PeerCall::ReadIndex(_)
            | PeerCall::Ping => None,
        }
    }
}

impl From<Request> for PeerCall {
    fn from(request: Request) -> Self {
        PeerCall::Range(request)
    }
}

/// The reply in the model's encoding, or the reason why there is none.
pub type Response = Result<Bytes, RequestError>;

/// Receives responses, exactly one per token. Its methods may be called from any thread and never block.
pub trait ReplySink: Send + Sync {
    /// Delivers the response to the request that was sent with `token`.
    fn complete(&self, token: u64, response: Response);

    /// Like [`complete`](Self::complete), for one of several responses. The receiver need not wake up yet: the caller
    /// soon calls [`nudge`](Self::nudge).
    fn deposit(&self, token: u64, response: Response) {
        self.complete(token, response);
    }

    /// The store is still working on the request that was sent with `token`, and its response will follow. Called
    /// repeatedly, so that the receiver knows that waiting makes sense.
    ///
    /// A sink whose receiver has a deadline must pass this on, usually as [`RequestError::AtWork`]. There is no default,
    /// because a sink that drops it makes a working store look lost.
    fn at_work(&self, token: u64);

    /// Wakes the receiver of the deposited responses.
    fn nudge(&self) {}
}

/// The cause of a [`RequestError::Busy`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BusyReason {
    /// The command has waited too long for a key that a transaction has locked.
    KeyLocked,
    /// A queue is full, and drains by itself. So the gateway lets its client wait. The text is only for people.
    Backpressure(String),
    /// Any other cause, such as a limit that was reached. The text is only for people.
    Other(String),
}

impl From<String> for BusyReason {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl From<&str> for BusyReason {
    fn from(text: &str) -> Self {
        Self::Other(text.into())
    }
}

impl fmt::Display for BusyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KeyLocked => "a transaction holds a key of the command",
            Self::Backpressure(text) | Self::Other(text) => text,
        })
    }
}

/// Why a request has no reply. Each variant says what to do next.
///
/// Every variant except `OutcomeUnknown` and `AtWork` proves that nothing was or will be proposed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Ask `leader` instead. If it is unknown, try again a little later.
    #[error("not the leader of range {range}; {}", leader_text(*.leader))]
    NotLeader {
        /// The range of the request.
        range: RangeId,
        /// The leader, if known.
        leader: Option<LeaderHint>,
    },
    /// The bounds of the range have changed since the sender learned them.
    #[error("range bounds changed; {} current descriptors", .current.len())]
    EpochNotMatch {
        /// Descriptors on this store that cover the range that the sender had in mind.
        current: Vec<RangeDescriptor>,
    },
    /// This store holds no replica of the range.
    #[error("range {range} has no replica on store {store}")]
    RangeNotFound {
        /// The range of the request.
        range: RangeId,
        /// The store that received the request.
        store: StoreId,
    },
    /// Too many requests are in flight. Nothing was proposed.
    #[error("busy: {reason}; retry after {retry_after_ms} ms")]
    Busy {
        /// The limit that was reached, or the lock that was met.
        reason: BusyReason,
        /// The time to wait before a retry.
        retry_after_ms: u32,
    },
    /// The command may or may not take effect. RangeKV never retries it.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// There was no leader or no connection within the deadline. Nothing was proposed.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// The request itself is invalid. Every replica would refuse it.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// Not an error: the leader is still working on the request, and its response will follow. This is how a
    /// [`ReplySink::at_work`] call travels between stores. No request ends with it.
    #[error("the answer is still to come")]
    AtWork,
}

impl RequestError {
    /// A refusal that the sender may retry after `retry_after_ms`. Nothing was proposed.
    pub fn busy(reason: impl Into<BusyReason>, retry_after_ms: u32) -> Self {
        RequestError::Busy {
            reason: reason.into(),
            retry_after_ms,
        }
    }

    /// The refusal of a request that does not fit into a queue now: see [`BusyReason::Backpressure`].
    pub fn backpressure(why: impl Into<String>, retry_after_ms: u32) -> Self {
        RequestError::busy(BusyReason::Backpressure(why.into()), retry_after_ms)
    }

    /// Whether this is [backpressure](BusyReason::Backpressure).
    pub fn is_backpressure(&self) -> bool {
        matches!(
            self,
            RequestError::Busy {
                reason: BusyReason::Backpressure(_),
                ..
            }
        )
    }

    /// The refusal of a request whose reply does not fit into memory. Nothing was proposed.
    pub fn no_memory(reason: String) -> Self {
        // Gateways don't wait so long, so they don't repeat the command.
        RequestError::busy(reason, 1000)
    }
}

fn leader_text(leader: Option<LeaderHint>) -> String {
    match leader {
        Some(LeaderHint { store, term }) => format!("store {store} leads in term {term}"),
        None => "no leader known".into(),
    }
}
