//! Remembers the outcomes of recent writes, so that a gateway can ask what became of a write whose leader it has lost.
//!
//! A gateway names each write ([`WriteId`]) and sends it to one leader in one term. The log entry that carries the write also
//! carries the id and the reply, behind its records. Each replica remembers them as it applies the entry.
//!
//! Invariants:
//! - outcome-in-entry: the id and reply of a named write are in the same entry as its records, or in its last chunk. So
//!   a replica that has the write also has its outcome, and nobody else does.
//! - absent-is-final: a replica says that a write is absent only if no replica will ever apply it. Either this replica has
//!   applied an entry of a later term than the write was sent in. Or it leads in that term, has applied all that it
//!   has proposed, and refuses the write from now on ([`FencedWrites`]).
//! - forgotten-is-told: with the answer that a write is absent, a replica says how far back it remembers. The gateway compares
//!   that with the age of the write, and repeats it only if it would be remembered.
//!
//! A snapshot and a restart leave out the outcomes of the entries that they cover. A range that was split off remembers
//! nothing of the time before: gateways ask the range to which they sent the write. That one answers whatever its bounds are
//! now.

use super::{ReceivedRequest, Replica, ReplicaContext};
use crate::bugs::{self, Bug};
use crate::codec::{CorruptBytes, get_varint, put_varint};
use crate::metrics::Refusal;
use bytes::Bytes;
use rangekv_proto::{RequestError, WriteId, WriteOutcome};
use std::collections::{BTreeSet, VecDeque};

/// A longer reply is not remembered, bytes. It would make the log entry much larger.
const REPLY_BYTES_MAX: usize = 1 << 10;
/// The memory of a range is divided into so many chunks. Outcomes are forgotten by the chunk.
const CHUNKS: usize = 64;
/// Older outcomes are forgotten, ns. No client waits so long for an answer.
const KEPT_NS: u64 = 10_000_000_000;
/// A range without work keeps at most this much, bytes.
const IDLE_BYTES_MAX: usize = 1 << 10;
/// Most writes that one leader refuses for good.
const REFUSED_MAX: usize = 1 << 16;

/// Appends the outcome of a write to its log entry: the id, then 0, or 1 + the length of the reply and the reply.
pub(super) fn put(out: &mut Vec<u8>, id: WriteId, reply: &[u8]) {
    id.put(out);
    if reply.len() <= REPLY_BYTES_MAX {
        put_varint(out, reply.len() as u64 + 1);
        out.extend_from_slice(reply);
    } else {
        put_varint(out, 0);
    }
}

/// The most bytes that [`put`] appends.
pub(super) fn size_max(reply: &[u8]) -> usize {
    24 + reply.len().min(REPLY_BYTES_MAX)
}

fn take(from: &mut Bytes) -> Result<(WriteId, Option<Bytes>), CorruptBytes> {
    let id = WriteId::take(from).ok_or(CorruptBytes("outcome: id"))?;
    let reply = match get_varint(from)? {
        0 => None,
        length if length - 1 > from.len() as u64 => return Err(CorruptBytes("outcome: cut short")),
        length => Some(from.split_to(length as usize - 1)),
    };
    Ok((id, reply))
}

/// Outcomes in the order in which they were applied.
#[derive(Default)]
struct WriteOutcomeBatch {
    bytes: Vec<u8>,
    /// Ids and replies in the order of the ids, once somebody has asked and no more are added.
    sorted: Option<Vec<(WriteId, Option<Bytes>)>>,
    /// Term of the newest entry.
    term: u64,
    /// When the newest entry was applied, monotonic ns.
    latest_ns: u64,
}

impl WriteOutcomeBatch {
    fn all(&self) -> impl Iterator<Item = (WriteId, Option<Bytes>)> {
        let mut rest = Bytes::copy_from_slice(&self.bytes);
        std::iter::from_fn(move || {
            (!rest.is_empty())
                .then(|| take(&mut rest).expect("the raft log is checked when it is read"))
        })
    }

    /// `is_closed`: no more outcomes are added.
    fn find(&mut self, id: WriteId, is_closed: bool) -> Option<Option<Bytes>> {
        if !is_closed {
            return self.all().find(|it| it.0 == id).map(|it| it.1);
        }
        if self.sorted.is_none() {
            let mut all: Vec<_> = self.all().collect();
            all.sort_unstable_by_key(|(id, _)| *id);
            self.sorted = Some(all);
        }
        let sorted = self.sorted.as_ref()?;
        let at = sorted.binary_search_by_key(&id, |(known, _)| *known).ok()?;
        Some(sorted[at].1.clone())
    }
}

/// The outcomes of recent writes that one replica remembers.
pub(super) struct WriteOutcomes {
    chunks: VecDeque<WriteOutcomeBatch>,
    bytes: usize,
    /// No entry of a later term is forgotten.
    forgotten_term: u64,
    /// All forgotten writes were sent before this time, monotonic ns. The driver reads the clock after it has taken the
    /// messages that are handled under this reading.
    forgotten_before_ns: u64,
}

impl WriteOutcomes {
    /// Remembers nothing of the entries up to one of `term`.
    pub fn after(term: u64, now_ns: u64) -> Self {
        WriteOutcomes {
            chunks: VecDeque::new(),
            bytes: 0,
            forgotten_term: term,
            forgotten_before_ns: now_ns,
        }
    }

    /// Takes in the outcomes that an applied entry carries.
    pub fn remember(&mut self, now_ns: u64, term: u64, outcomes: &[u8], bytes_max: usize) {
        if outcomes.is_empty() {
            return;
        }
        let is_full =
            |chunk: &WriteOutcomeBatch| chunk.bytes.len() + outcomes.len() > bytes_max / CHUNKS;
        if self.chunks.back().is_none_or(is_full) {
            self.chunks.push_back(WriteOutcomeBatch::default());
        }
        let chunk = self.chunks.back_mut().expect("just added");
        chunk.bytes.extend_from_slice(outcomes);
        (chunk.term, chunk.latest_ns) = (term, now_ns);
        self.bytes += outcomes.len();
        self.forget_oldest(now_ns, bytes_max);
    }

    fn forget_oldest(&mut self, now_ns: u64, bytes_max: usize) {
        // The newest chunk stays.
        while self.chunks.len() > 1 {
            let oldest = &self.chunks[0];
            if self.bytes <= bytes_max && oldest.latest_ns + KEPT_NS >= now_ns {
                return;
            }
            self.bytes -= oldest.bytes.len();
            (self.forgotten_term, self.forgotten_before_ns) = (oldest.term, oldest.latest_ns);
            self.chunks.pop_front();
        }
    }

    /// The range has no work. Most ranges of a store may be idle, so they give back their memory.
    pub fn rest(&mut self) {
        if let Some(newest) = self.chunks.back().filter(|_| self.bytes > IDLE_BYTES_MAX) {
            *self = WriteOutcomes::after(newest.term, newest.latest_ns);
        }
    }

    /// The outcome of a write, if it is remembered.
    fn find(&mut self, id: WriteId) -> Option<Option<Bytes>> {
        let last = self.chunks.len().checked_sub(1)?;
        let mut chunks = self.chunks.iter_mut().enumerate().rev();
        chunks.find_map(|(at, chunk)| chunk.find(id, at < last))
    }

    /// The outcomes of all writes of `term` or later are remembered that were applied in so many milliseconds.
    fn remembered_ms(&self, now_ns: u64, term: u64) -> u64 {
        if self.forgotten_term < term {
            return u64::MAX;
        }
        now_ns.saturating_sub(self.forgotten_before_ns) / 1_000_000
    }
}

/// Writes that a leader refuses as long as it leads, because it has said that they are absent.
#[derive(Default)]
pub(super) struct FencedWrites(BTreeSet<WriteId>);

impl FencedWrites {
    /// Whether this request must not write any more.
    pub fn has(&self, waiter: &ReceivedRequest) -> bool {
        !self.0.is_empty() && waiter.write_id().is_some_and(|id| self.0.contains(&id))
    }
}

impl Replica {
    /// Answers what became of a write that was sent in `term`.
    pub(super) fn tell_outcome(
        &mut self,
        ctx: &ReplicaContext<'_>,
        waiter: ReceivedRequest,
        id: WriteId,
        term: u64,
    ) {
        let Some(write_outcome) = self.write_outcome(ctx, id, term) else {
            let error = self.not_leader();
            return self.refuse(waiter, Refusal::NotLeader, error);
        };
        waiter.complete(Ok(write_outcome.encode()));
    }

    /// Takes in the outcomes that an entry of `term` carries, as it takes effect.
    pub(super) fn remember(&mut self, ctx: &ReplicaContext<'_>, term: u64, outcomes: &[u8]) {
        let bytes_max = ctx.config.outcome_bytes_max;
        self.outcomes
            .remember(ctx.now.mono_ns, term, outcomes, bytes_max);
    }

    /// What became of a write; `None` if this replica may learn it later than others.
    fn write_outcome(
        &mut self,
        ctx: &ReplicaContext<'_>,
        id: WriteId,
        term: u64,
    ) -> Option<WriteOutcome> {
        if let Some(reply) = self.outcomes.find(id) {
            return Some(WriteOutcome::Done(reply));
        }
        let is_over = self.applied.term > term || bugs::active(Bug::AbsentTooEarly);
        if !is_over && !self.refuse_until_over(id, term)? {
            return Some(WriteOutcome::Open);
        }
        let remembered_ms = if bugs::active(Bug::ForgottenIsAbsent) {
            u64::MAX
        } else {
            self.outcomes.remembered_ms(ctx.now.mono_ns, term)
        };
        Some(WriteOutcome::Absent { remembered_ms })
    }

    /// Makes sure that a write of the current term is not proposed from now on. Returns whether nothing is under way that
    /// may contain it; `None` if this replica does not lead in `term`.
    fn refuse_until_over(&mut self, id: WriteId, term: u64) -> Option<bool> {
        let last_index = self.raw.raft.raft_log.last_index();
        let lead = self.lead.as_mut().filter(|lead| lead.term == term)?;
        // It has begun, and will end.
        if lead.slow.is_at_work_on(id) || lead.refused.0.len() >= REFUSED_MAX {
            return Some(false);
        }
        if !bugs::active(Bug::AbsentWithoutRefusal) {
            lead.refused.0.insert(id);
        }
        Some(self.applied.index == last_index && !self.pending_writes.has_batch())
    }

    /// Refuses a write that this leader has said to be absent.
    pub(super) fn refuse_absent(&self, waiter: ReceivedRequest) {
        let why = "its sender was told that it has not taken effect".into();
        self.refuse(waiter, Refusal::Absent, RequestError::Unavailable(why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const BYTES_MAX: usize = 1 << 20;

    fn id(number: u64) -> WriteId {
        WriteId { boot: 7, number }
    }

    fn entry(outcomes: &[(u64, &[u8])]) -> Bytes {
        let mut out = Vec::new();
        for (number, reply) in outcomes {
            put(&mut out, id(*number), reply);
        }
        out.into()
    }

    #[test]
    fn outcomes_are_found_by_id() {
        let mut outcomes = WriteOutcomes::after(5, 0);
        let slow = vec![b'x'; REPLY_BYTES_MAX + 1];
        let first = entry(&[(300, b":1\r\n"), (2, b""), (9, &slow)]);
        outcomes.remember(1, 6, &first, BYTES_MAX);
        outcomes.remember(2, 6, &[], BYTES_MAX);
        assert_eq!(outcomes.find(id(300)), Some(Some(":1\r\n".into())));
        assert_eq!(outcomes.find(id(2)), Some(Some(Bytes::new())));
        assert_eq!(outcomes.find(id(9)), Some(None), "too long a reply");
        assert_eq!(outcomes.find(id(3)), None);
        let cut = take(&mut first.slice(..first.len() - 1));
        assert!(cut.is_ok(), "only the last one is cut short");
        assert!(take(&mut first.slice(..9)).is_err());
    }

    #[test]
    fn what_is_forgotten_is_told() {
        let mut outcomes = WriteOutcomes::after(5, 0);
        assert_eq!(outcomes.remembered_ms(SECOND, 6), u64::MAX, "a later term");
        let reply = [b'r'; 1000];
        let written = 3 * BYTES_MAX as u64 / 1000;
        for number in 0..written {
            let outcome = entry(&[(number, &reply)]);
            outcomes.remember(SECOND + number, 6, &outcome, BYTES_MAX);
        }
        assert!(outcomes.bytes <= BYTES_MAX + BYTES_MAX / CHUNKS);
        assert_eq!(outcomes.find(id(0)), None);
        assert_eq!(
            outcomes.find(id(written - 1)),
            Some(Some(reply.to_vec().into()))
        );
        // All outcomes in closed chunks are found, too.
        let first = (0..written).find(|number| outcomes.find(id(*number)).is_some());
        let first = first.unwrap();
        assert!((first..written).all(|number| outcomes.find(id(number)).is_some()));
        assert_eq!(outcomes.remembered_ms(3 * SECOND, 7), u64::MAX);
        let before_ns = outcomes.forgotten_before_ns;
        // The last forgotten write was applied before.
        assert_eq!(before_ns, SECOND + first - 1);
        assert_eq!(outcomes.remembered_ms(before_ns + 2 * SECOND, 6), 2000);
    }

    #[test]
    fn a_range_without_work_gives_back_its_memory() {
        let mut outcomes = WriteOutcomes::after(5, 0);
        outcomes.remember(SECOND, 6, &entry(&[(1, b":1\r\n")]), BYTES_MAX);
        outcomes.rest();
        assert!(outcomes.find(id(1)).is_some());
        let slow = entry(&[(2, &[b'r'; IDLE_BYTES_MAX])]);
        outcomes.remember(2 * SECOND, 6, &slow, BYTES_MAX);
        outcomes.rest();
        assert_eq!(outcomes.find(id(1)), None);
        assert_eq!(outcomes.remembered_ms(5 * SECOND, 6), 3000);
    }

    #[test]
    fn old_outcomes_are_forgotten() {
        let mut outcomes = WriteOutcomes::after(5, 0);
        let reply = [b'r'; 1000];
        for number in 0..40 {
            let outcome = entry(&[(number, &reply)]);
            outcomes.remember(number * SECOND, 6, &outcome, BYTES_MAX);
        }
        // A chunk has 16 of them, and is forgotten when its last one is too old.
        assert_eq!(outcomes.find(id(15)), None);
        assert!(outcomes.find(id(16)).is_some());
    }
}
