//! What a transaction does, whatever ranges its keys lie in and however often it is tried.

use crate::cache::Routes;
use bytes::Bytes;
use rangekv_proto::internal::IdempotencyRecord;
use rangekv_proto::EvaluatorId;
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
    /// Whether it may write.
    pub fn writes(&self) -> bool {
        self.lock_keys.iter().any(|(_, write)| *write)
    }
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
    /// These are all the transaction's commands now, in the place of those of its last speculative run. [`TxnWork::tried`] gets the votes.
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

/// See [`TxnWork::name`].
pub type WorkName = [u8; 8];

/// A transaction on its way to a sequencer.
pub struct ForwardedTxn {
    /// The sequencer's [decoder](super::sequencer::Decoder) makes a [`BatchMember`] of this.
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
    /// The model that evaluates the commands.
    fn evaluator(&self) -> EvaluatorId;

    /// A try begins. What earlier tries were told no longer counts. `repeats` is how often the work has asked for
    /// another try.
    fn begin(&mut self, repeats: u32);

    /// What comes next. `replies` are those to the commands of the last answer, in their order; empty at the beginning
    /// of a try. `routes` stays the same during a try.
    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep;

    /// What the client gets when the model has refused the transaction, or [`TxnNextStep::Again`]. `votes` are those on the
    /// commands of the commit or step.
    fn refused(&mut self, votes: Vec<Vote>) -> TxnNextStep;

    /// Takes in the votes on all commands of a [speculative run](TxnNextStep::SpeculativeRun). [`next`](Self::next) follows, without replies.
    fn tried(&mut self, _votes: Vec<Vote>) {}

    /// Whether the transaction should wait for a lock key of its last speculative run that another one holds. It should not if only a prediction has
    /// led there. Then its next try does without that prediction.
    fn decide_to_wait(&mut self, _lock_key: &Bytes) -> bool {
        true
    }

    /// Whether some members of a batch name this lock key, and others don't.
    fn is_optional(&self, _lock_key: &Bytes) -> bool {
        false
    }

    /// What the transaction shares with others that probably use the same lock keys, if it does not name them all: for example its
    /// script.
    fn name(&self) -> Option<WorkName> {
        None
    }

    /// What a [sequencer](super::sequencer) needs to run it; `None` if only this gateway can.
    fn for_sequencer(&self) -> Option<ForwardedTxn> {
        None
    }

    /// A slower way to do the same, after the transaction has failed without an effect.
    fn fallback(&mut self) -> Option<Box<dyn TxnWork>> {
        None
    }

    /// Whether it is known that the transaction writes nothing.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Whether the transaction ends at the first lock key that another one holds, instead of waiting for it.
    fn yields(&self) -> bool {
        false
    }

    /// Whether [`refused`](Self::refused) needs the votes of all ranges.
    fn wants_all_votes(&self) -> bool {
        false
    }

    /// Whether the commands only read `lock_key`, which they have touched without naming it. Then a later try shares the lock key
    /// with other readers.
    fn only_reads(&self, _lock_key: &[u8]) -> bool {
        false
    }

    /// Whether no other reply to an optimistic read is needed, now that there is this one. The missing ones are empty.
    fn is_enough(&self, _: &Bytes) -> bool {
        false
    }

    /// Tells a leader that the answer to an optimistic read is no longer needed; `None` if it need not know.
    fn cancellation(&self) -> Option<Bytes> {
        None
    }

    /// The reply if the transaction has committed, and the replies to its last commands are lost with a leader; `None`
    /// if it depends on them.
    fn without_replies(&self) -> Option<Bytes> {
        None
    }
}
