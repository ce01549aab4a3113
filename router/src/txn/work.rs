//! What a transaction does, whatever ranges its keys lie in and however often it is tried.

use crate::cache::Routes;
use bytes::Bytes;
use rangekv_proto::EvaluatorId;
use rangekv_proto::internal::IdempotencyRecord;
use std::any::Any;

/// How often what is read may turn out not to be of one moment, before it is locked.
pub const OPTIMISTIC_READS_MAX: u32 = 2;

/// A command for the leader of one range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SubRequest {
    /// The lock keys that it names, all in one range, and whether it may write them. At least one.
    pub lock_keys: Vec<(Bytes, bool)>,
    /// The command in the model's encoding.
    pub command: Bytes,
}

impl SubRequest {
    /// A command that may write all these lock keys, or none of them.
    pub fn new(lock_keys: impl IntoIterator<Item = Bytes>, write: bool, command: Bytes) -> Self {
        let lock_keys = lock_keys.into_iter().map(|it| (it, write)).collect();
        SubRequest { lock_keys, command }
    }

    /// Whether it may write.
    pub fn writes(&self) -> bool {
        self.lock_keys.iter().any(|(_, write)| *write)
    }
}

/// The lock keys of all these commands, and whether each may be written.
pub fn lock_keys_of(all: &[SubRequest]) -> impl Iterator<Item = &(Bytes, bool)> + Clone {
    all.iter().flat_map(|it| &it.lock_keys)
}

/// The next step of a transaction.
#[derive(Clone, PartialEq, Debug)]
pub enum TxnNextStep {
    /// Read, without holding anything.
    OptimisticRead(Vec<SubRequest>),
    /// Evaluate these commands on top of the transaction's earlier ones. Nobody else sees what they write.
    Step(Vec<SubRequest>),
    /// Evaluate these commands as well, and make everything permanent if all ranges agree.
    Commit(Vec<SubRequest>),
    /// These are all the transaction's commands now, in the place of those of its last speculative run. Only a [batch](super::batch) has it.
    SpeculativeRun {
        /// The commands.
        sub_requests: Vec<SubRequest>,
        /// For each command: it is evaluated only for its reply, and what it writes is dropped.
        dry: Vec<bool>,
    },
    /// Make the last speculative run permanent, if there was one, together with these idempotency records. There is a vote for each idempotency record.
    CommitSpeculativeRun(Vec<IdempotencyRecord>),
    /// The transaction is over, and the client gets this. Only after a commit, or if there was no step.
    Reply(Bytes),
    /// The transaction must not take effect, whatever it has done so far. The client gets this.
    GiveUp(Bytes),
    /// The transaction must not take effect. It ends as a conflict, and its caller goes on in another way.
    Yield,
    /// Begin anew: what was read is not of one moment, or the ranges have changed.
    Again,
    /// The next step is slow. Another thread asks for it, without replies.
    Offload,
    /// Put this question to all other nodes. The replies are the answers that come in time.
    /// Without a question, only let the thread's other connections have a turn.
    Inquire(Option<Bytes>),
}

/// The answer to one command of a commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Vote {
    /// The command is done if the transaction commits.
    Yes(Bytes),
    /// The model refuses the transaction.
    No(Bytes),
    /// The range has not answered.
    Missing,
}

impl Vote {
    /// The reply of a command that is done.
    pub fn reply(self) -> Option<Bytes> {
        match self {
            Vote::Yes(reply) => Some(reply),
            Vote::No(_) | Vote::Missing => None,
        }
    }
}

/// A hash of what a transaction shares with others that probably use the same lock keys, for example its script.
pub type WorkName = [u8; 8];

/// The properties of a transaction that stay the same in all its tries.
#[derive(Clone, Debug)]
pub struct TxnProperties {
    /// The model that evaluates the commands.
    pub evaluator: EvaluatorId,
    /// Only a transaction that does not name all its lock keys has one.
    pub name: Option<WorkName>,
    /// It is known to write nothing.
    pub is_read_only: bool,
    /// It ends at the first lock key that another transaction holds, instead of waiting for it.
    pub yields: bool,
    /// [`TxnWork::refused`] needs the votes of all ranges.
    pub wants_all_votes: bool,
    /// Its optimistic reads wait at their leaders until a key is written.
    pub wait: Option<BlockingReadRule>,
}

/// The way in which the reads of a blocking command end.
#[derive(Clone, Debug)]
pub struct BlockingReadRule {
    /// Whether no other reply is needed, now that there is this one. The missing ones are empty.
    pub is_enough: fn(&Bytes) -> bool,
    /// The command that tells a leader that its answer is no longer needed.
    pub cancellation: Bytes,
}

impl TxnProperties {
    /// Of a transaction that may write, and waits for its lock keys.
    pub fn of(evaluator: EvaluatorId) -> Self {
        TxnProperties {
            evaluator,
            name: None,
            is_read_only: false,
            yields: false,
            wants_all_votes: false,
            wait: None,
        }
    }
}

/// A transaction on its way to a sequencer.
pub struct ForwardedTxn {
    /// The sequencer's [decoder](super::sequencer::MemberDecoder) makes a [`BatchMember`] of this.
    pub encoded: Bytes,
    /// The lock keys that it names.
    pub lock_keys: Vec<Bytes>,
}

/// Work that can be part of a [batch](super::batch).
pub trait BatchMember: TxnWork {
    /// As [`TxnWork::begin`], for a run in a batch. Replies may be predictions then, so the run must have no effect but its answers, and
    /// must be short. It [yields](TxnNextStep::Yield) if it needs more than steps and a commit.
    fn begin_in_batch(&mut self);

    /// Begins to read the replies to `sub_requests` as of one moment, without holding anything; `None` if it can't. [`TxnWork::next`] goes on,
    /// up to a [`TxnNextStep::Reply`] without meaning.
    fn begin_read(
        &mut self,
        _sub_requests: &[SubRequest],
        _routes: &Routes,
    ) -> Option<TxnNextStep> {
        None
    }

    /// The replies of that read; `None` if a range has refused it.
    fn end_read(&mut self) -> Option<Vec<Bytes>> {
        None
    }

    /// Hashes that a command of the last step shares with commands whose replies are like its own: first a close likeness, then a
    /// loose one. `None`: its reply is not predicted.
    fn fingerprints(&self, _sub_request: &SubRequest) -> Option<[u64; 2]> {
        None
    }

    /// The reply that probably follows these two, to commands of one fingerprint.
    fn extrapolate(&self, _before: &Bytes, last: &Bytes) -> Bytes {
        last.clone()
    }

    /// Whether it can run by itself, step by step, if no batch settles.
    fn runs_alone(&self) -> bool {
        true
    }
}

/// The logic of a transaction, apart from routes and retries. All methods are pure functions of the arguments so far.
pub trait TxnWork: Any + Send {
    /// Its properties, which never change.
    fn profile(&self) -> TxnProperties;

    /// A try begins. What earlier tries were told no longer counts. The argument is how often the work has asked for
    /// another try.
    fn begin(&mut self, _repeats: u32) {}

    /// What comes next. `replies` are those to the commands of the last answer, in their order; empty at the beginning
    /// of a try. `routes` stays the same during a try.
    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep;

    /// What the client gets when the model has refused the transaction, or [`TxnNextStep::Again`]. The votes are those on the
    /// commands of the commit or step.
    fn refused(&mut self, _votes: Vec<Vote>) -> TxnNextStep {
        TxnNextStep::Again
    }

    /// What a [sequencer](super::sequencer) needs to run it; `None` if only this gateway can.
    fn for_sequencer(&self) -> Option<ForwardedTxn> {
        None
    }

    /// Whether the commands only read `lock_key`, which they have touched without naming it. Then a later try shares the lock key
    /// with other readers.
    fn only_reads(&self, _lock_key: &[u8]) -> bool {
        false
    }

    /// The reply if the transaction has committed, and the replies to its last commands are lost with a leader; `None`
    /// if it depends on them.
    fn without_replies(&self) -> Option<Bytes> {
        None
    }
}
