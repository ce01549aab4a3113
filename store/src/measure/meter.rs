//! Counts the requests of a range that use several keys, and turns all of the range's counters into rates for the
//! placement driver.
//!
//! Work is counted in [steps](rangekv_model::eval::Txn::with_steps), which need no clock. A request on one key counts as
//! one step, so nothing more is counted for it.

use crate::measure::load::RequestSamples;
use crate::shared::SharedRangeState;
use bytes::Bytes;
use rangekv_model::eval::Evaluator;
use rangekv_model::footprint::KeyFootprint;
use rangekv_proto::internal::TransactionLoad;
use rangekv_proto::{RangeDescriptor, RequestStreamTag};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Rates are averaged over at least this long.
const AVERAGE_MS: u64 = 2_000;

/// One request on several keys in this many is sampled. A prime, so that a job of a few requests shows all of them.
const SAMPLED: u64 = 7;

/// Steps that a message of a transaction across ranges costs besides its commands.
const MESSAGE_STEPS: u64 = 2;

/// Counters of the requests on several keys that a range has evaluated on this store.
#[derive(Debug, Default)]
pub struct MultiKeyCounters {
    reads: RequestTally,
    writes: RequestTally,
    /// Counts the prepared participants, and the steps of all messages.
    parts: RequestTally,
    /// Transactions across ranges whose first participant was prepared here.
    cross_range: AtomicU64,
    waited_ns: AtomicU64,
    /// Writes that were sent while an earlier one of their connection was unanswered.
    pipelined: AtomicU64,
}

#[derive(Debug, Default)]
struct RequestTally {
    requests: AtomicU64,
    steps: AtomicU64,
}

impl MultiKeyCounters {
    /// Counts a command of this range alone, if it has used several keys. Some of these become `samples`.
    #[inline]
    pub fn command(
        &self,
        footprint: KeyFootprint,
        steps: u64,
        writes: bool,
        samples: &RequestSamples,
    ) {
        if !footprint.has_several_keys() {
            return;
        }
        let tally = if writes { &self.writes } else { &self.reads };
        tally.steps.fetch_add(steps, Relaxed);
        if tally.requests.fetch_add(1, Relaxed).is_multiple_of(SAMPLED) {
            samples.add_footprint(footprint);
        }
    }

    /// Counts the work for a `Step` or `Prepare` of a transaction across ranges.
    pub fn message(&self, steps: u64) {
        self.parts.steps.fetch_add(MESSAGE_STEPS + steps, Relaxed);
    }

    /// Counts a write if it is pipelined. Over several ranges, an ordered pipeline of writes becomes a transaction.
    #[inline]
    pub fn in_request_stream(&self, request_stream: RequestStreamTag, writes: bool) {
        if writes && !request_stream.is_first() && request_stream.connection().is_some() {
            self.pipelined.fetch_add(1, Relaxed);
        }
    }

    /// Counts a prepared participant that knows of so many `participants`. Only the first one of a transaction knows the others.
    pub fn prepared(&self, participants: usize) {
        self.parts.requests.fetch_add(1, Relaxed);
        if participants > 1 {
            self.cross_range.fetch_add(1, Relaxed);
        }
    }

    /// Counts the time for which a transaction across ranges has waited for keys.
    pub fn waited(&self, ns: u64) {
        self.waited_ns.fetch_add(ns, Relaxed);
    }
}

/// The rates of a range that this store leads. All are 0 until two readings are [`AVERAGE_MS`] apart.
#[derive(Clone, Debug, Default)]
pub struct LoadMeter {
    /// Reads per second.
    pub reads: u64,
    /// Writes per second.
    pub writes: u64,
    /// `None` = all requests use one key each.
    pub transactions: Option<TransactionLoad>,
    /// Steps per second of the commands on several keys, and of the participants of transactions across ranges.
    work: (u64, u64),
    /// Pipelined writes per second.
    pipelined: u64,
    /// The range's `version` at the last reading. No average spans a split or merge.
    version: u64,
    /// The time and the counters of the last reading.
    last: Option<(u64, [u64; 11])>,
}

impl LoadMeter {
    /// Reads the counters of `cell`, if that is due. `now_ms` is monotonic.
    pub fn read(&mut self, now_ms: u64, cell: &SharedRangeState) {
        if self.version != cell.version() {
            (self.version, self.last) = (cell.version(), None);
        }
        if self.last.is_some_and(|(ms, _)| now_ms < ms + AVERAGE_MS) {
            return;
        }
        let counters = &cell.transactions;
        let now = [
            cell.reads(),
            cell.writes.load(Relaxed),
            counters.reads.requests.load(Relaxed),
            counters.reads.steps.load(Relaxed),
            counters.writes.requests.load(Relaxed),
            counters.writes.steps.load(Relaxed),
            counters.parts.requests.load(Relaxed),
            counters.parts.steps.load(Relaxed),
            counters.cross_range.load(Relaxed) * 60,
            counters.waited_ns.load(Relaxed) / 1_000_000,
            counters.pipelined.load(Relaxed),
        ];
        let Some((began_ms, before)) = self.last.replace((now_ms, now)) else {
            return;
        };
        let elapsed_ms = now_ms - began_ms;
        let rate =
            |at: usize| (now[at].saturating_sub(before[at]) * 1_000 + elapsed_ms / 2) / elapsed_ms;
        let [reads, writes, local_reads, read_work] = [0, 1, 2, 3].map(rate);
        let [local_writes, write_work, parts, participant_work] = [4, 5, 6, 7].map(rate);
        let [cross_range_per_minute, waiting_ms, pipelined] = [8, 9, 10].map(rate);
        let load = TransactionLoad {
            local_reads,
            local_writes,
            parts,
            cross_range_per_minute,
            write_work: write_work + participant_work,
            waiting_ms,
        };
        (self.reads, self.writes, self.pipelined) = (reads, writes, pipelined);
        self.work = (read_work + write_work, participant_work);
        self.transactions = (load != TransactionLoad::default()).then_some(load);
    }

    /// Requests per second.
    pub fn qps(&self) -> u64 {
        self.reads + self.writes
    }

    /// The [best key](RequestSamples::best_cut) at which to split `range` for its load. With it comes the share of the range's
    /// work, percent, that would then be for transactions across ranges.
    pub fn load_key(
        &self,
        cell: &SharedRangeState,
        range: &RangeDescriptor,
        models: &[&dyn Evaluator],
    ) -> Option<(Bytes, u64)> {
        let cut = cell.samples.best_cut(range, models)?;
        let load = self.transactions.as_ref();
        let several = load.map_or(0, |l| l.local_reads + l.local_writes + l.parts);
        let (local, parts) = self.work;
        let all = self.qps().saturating_sub(several) + local + parts;
        // Every second pipelined command would go to another range than the one before it.
        let pipelined = if cut.is_database_bound {
            0
        } else {
            self.pipelined
        };
        let divided = local * cut.divided_percent + parts * 100 + pipelined * 50;
        Some((cut.key, (divided / all.max(1)).min(100)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model::database::Database;
    use rangekv_model_redis::RedisModel;
    use rangekv_model_redis::layout::keys::record_key;
    use rangekv_proto::RangeId;

    /// The rates after two seconds of so many SETs, and of so many scripts of 30 steps on the keys `of_job`.
    fn measure(sets: u64, jobs: u64, of_job: fn(u64) -> [String; 2]) -> (LoadMeter, u64) {
        let (cell, mut meter) = (SharedRangeState::default(), LoadMeter::default());
        meter.read(5_000, &cell);
        cell.writes.fetch_add(sets + jobs, Relaxed);
        for n in 0..128 {
            let key = format!("key:{n}");
            cell.samples
                .add(record_key(Database::new(0), key.as_bytes()));
        }
        for n in 0..jobs {
            let mut footprint = KeyFootprint::default();
            for key in of_job(n) {
                footprint.add(&record_key(Database::new(0), key.as_bytes()));
            }
            cell.transactions
                .command(footprint, 30, true, &cell.samples);
        }
        meter.read(6_000, &cell);
        assert_eq!(meter.qps(), 0, "too early");
        meter.read(7_000, &cell);
        let range = RangeDescriptor {
            id: RangeId(2),
            start: Bytes::from_static(&[0x10]),
            ..RangeDescriptor::default()
        };
        let (_, divided_percent) = meter.load_key(&cell, &range, &[&RedisModel]).unwrap();
        (meter, divided_percent)
    }

    #[test]
    fn a_few_dear_scripts_are_much_of_the_work() {
        // The slots are 3,300 and 15,495: every even cut divides them.
        let far_apart = |_| ["b".into(), "a".into()];
        let (meter, divided_percent) = measure(60_000, 1_000, far_apart);
        let load = meter.transactions.unwrap();
        assert_eq!((meter.writes, load.local_writes), (30_500, 500));
        assert_eq!((load.write_work, divided_percent), (15_000, 33));
        assert_eq!(measure(60_000, 100, far_apart).1, 4);
    }

    #[test]
    fn keys_with_one_hash_tag_are_not_divided() {
        let (meter, divided_percent) =
            measure(0, 5_000, |n| [format!("{{{n}}}a"), format!("{{{n}}}b")]);
        assert_eq!(
            (meter.transactions.unwrap().local_writes, divided_percent),
            (2_500, 0)
        );
    }

    #[test]
    fn only_a_write_behind_another_is_pipelined() {
        let counters = MultiKeyCounters::default();
        let tag = |is_first| RequestStreamTag::new(std::num::NonZeroU64::MIN, is_first);
        for request_stream in [RequestStreamTag::NONE, tag(true), tag(false)] {
            counters.in_request_stream(request_stream, true);
            counters.in_request_stream(request_stream, false);
        }
        assert_eq!(counters.pipelined.into_inner(), 1);
    }

    #[test]
    fn single_keys_are_no_transactions() {
        let (meter, divided_percent) = measure(60_000, 1_000, |_| ["k".into(), "k".into()]);
        assert_eq!((meter.transactions, divided_percent), (None, 0));
    }
}
