//! Makes the [records](crate::txn_records) that a `Prepare` logs, and unpacks them before a split.
//!
//! Invariant (locks-travel-with-data): a packed lock lies in the same range as its anchor.

use super::super::large_write::WholeOrChunked;
use super::super::lock_table::LockAccess;
use super::super::{Replica, ReplicaContext};
use super::prepare::ParticipantTask;
use super::{ParticipantId, TxnLock};
use crate::bugs::{self, Bug};
use crate::payload::{self, WriteLimits, Writes};
use crate::txn_records;
use bytes::Bytes;
use rangekv_model::eval::Evaluator;
use rangekv_proto::RequestError;
use rangekv_proto::internal::lock_record::{Packed, Participant, Span};
use rangekv_proto::internal::txn_request::Prepare;
use rangekv_proto::internal::{IdempotencyRecord, LockRecord};
use std::collections::BTreeMap;

/// Replies of at most so many bytes in all are logged with the locks, so that they outlive their leader.
const LOGGED_REPLIES_BYTES_MAX: usize = 4 << 10;

/// The locks of a participant, before they are logged.
pub(super) struct ParticipantLocks {
    pub lock_keys: BTreeMap<Bytes, TxnLock>,
    pub closed: Vec<(Bytes, Bytes)>,
    pub records: WholeOrChunked,
    pub bytes: usize,
}

impl TxnLock {
    /// The locks in the record at `lock_key`.
    pub(super) fn all_in<'a>(
        lock_key: &Bytes,
        record: &'a LockRecord,
    ) -> impl Iterator<Item = (Bytes, TxnLock)> + 'a {
        let own = TxnLock {
            is_written: record.is_written,
            more: record.more,
            is_packed: false,
            needs: record.needs,
        };
        let packed = record.packed.iter().map(|it| {
            let locked = TxnLock {
                is_written: !it.writes.is_empty(),
                more: 0,
                is_packed: true,
                needs: it.needs,
            };
            (it.lock_key.clone(), locked)
        });
        let locked = record.is_locked.then(|| (lock_key.clone(), own));
        locked.into_iter().chain(packed)
    }
}

/// The replies to log. In a group the limit holds for each of them, as far as `bytes_max` allows. An empty reply stands for one that
/// is left out.
fn logged(replies: &[Bytes], is_group: bool, bytes_max: usize) -> Vec<Bytes> {
    let mut left = bytes_max.max(LOGGED_REPLIES_BYTES_MAX);
    let short = |reply: &Bytes| {
        let fits = reply.len() <= LOGGED_REPLIES_BYTES_MAX.min(left);
        let kept = if fits { reply.clone() } else { Bytes::new() };
        left -= kept.len();
        kept
    };
    let are_short =
        is_group || replies.iter().map(Bytes::len).sum::<usize>() <= LOGGED_REPLIES_BYTES_MAX;
    replies.iter().filter(|_| are_short).map(short).collect()
}

impl ParticipantTask {
    /// Makes the records that lock `lock_keys`, with their new values, and what is `closed`.
    pub(super) fn lock(
        &self,
        (prepare, replies): (&Prepare, &[Bytes]),
        lock_keys: &BTreeMap<Bytes, LockAccess>,
        closed: Vec<(Bytes, Bytes)>,
        writes: &Writes,
        model: &dyn Evaluator,
        limits: WriteLimits,
    ) -> ParticipantLocks {
        let packs = lock_keys.len().max(writes.len()) < limits.records_max
            && payload::size(writes) + lock_keys.keys().map(Bytes::len).sum::<usize>()
                < limits.bytes_max;
        let mut values = txn_records::by_lock_key(writes, |key| model.lock_key(key).len());
        let mut records = Writes::new();
        let mut lock = |lock_key: &Bytes| {
            let values = values.remove(lock_key).unwrap_or_default();
            let needs = self.needs.get(lock_key).map_or(0, |it| it.participants);
            let (record, more) =
                txn_records::lock(lock_key, (self.attempt, needs), &values, limits);
            records.extend(more);
            record
        };
        let (mut anchor, mut others) = (lock(&prepare.anchor), Vec::new());
        for lock_key in lock_keys
            .keys()
            .filter(|it| **it != prepare.anchor)
            .cloned()
        {
            let mut record = lock(&lock_key);
            if packs {
                anchor.packed.push(Packed {
                    lock_key,
                    writes: record.writes,
                    needs: record.needs,
                });
            } else {
                record.anchor = prepare.anchor.clone();
                others.push((lock_key, record));
            }
        }
        assert!(values.is_empty(), "written keys without a lock");
        let stored = |record: &IdempotencyRecord| IdempotencyRecord {
            address: None,
            ..record.clone()
        };
        anchor.participant = Some(Participant {
            committed: false,
            head: prepare.head.clone(),
            participants: prepare.participants.clone(),
            lock_keys: others.iter().map(|it| it.0.clone()).collect(),
            closed: closed
                .iter()
                .cloned()
                .map(|(start, end)| Span { start, end })
                .collect(),
            replies: logged(replies, self.attempt.is_group(), limits.bytes_max / 2),
            group: prepare.group.clone(),
            idempotency_records: prepare.idempotency_records.iter().map(stored).collect(),
        });
        let (mut locked, mut bytes) = (Vec::with_capacity(lock_keys.len()), 0);
        for (lock_key, record) in std::iter::once((prepare.anchor.clone(), anchor)).chain(others) {
            locked.extend(TxnLock::all_in(&lock_key, &record));
            let record = txn_records::encode(&record);
            bytes += record.len();
            records.insert(txn_records::key(&lock_key, self.attempt, 0), Some(record));
        }
        ParticipantLocks {
            lock_keys: locked.into_iter().collect(),
            closed,
            records: WholeOrChunked::new(records, None, limits),
            bytes,
        }
    }
}

impl Replica {
    /// Proposes a record of its own for each packed lock. After an error the range must not be split.
    pub(in crate::replica) fn unpack_locks(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
    ) -> Result<(), RequestError> {
        let lead = self.lead.as_mut().expect("only a leader splits");
        let mut packed: Vec<ParticipantId> = Vec::new();
        for (id, participant) in &mut lead.txns.participants {
            if participant.locked.values().any(|it| it.is_packed)
                && !bugs::active(Bug::LocksNotUnpacked)
            {
                participant
                    .locked
                    .values_mut()
                    .for_each(|it| it.is_packed = false);
                packed.push(id.clone());
            }
        }
        for (attempt, anchor) in packed {
            let key = txn_records::key(&anchor, attempt, 0);
            let mut record = txn_records::read(&self.pending_writes.over(&**ctx.engine), &key);
            let all = txn_records::unpack(&anchor, &mut record)
                .into_iter()
                .chain([(anchor, record)]);
            let put = |(lock_key, record): (Bytes, LockRecord)| {
                let key = txn_records::key(&lock_key, attempt, 0);
                (key, Some(txn_records::encode(&record)))
            };
            self.pending_writes.add(all.map(put).collect());
            self.propose_batch(ctx);
            if !self.lead.as_ref().is_some_and(|lead| lead.ready) {
                // The entry was dropped, and the locks are read again.
                return Err(self.not_leader());
            }
        }
        Ok(())
    }
}
