//! Timings of traced requests and of elections, for the driver.
//!
//! A request is traced if it carries a [`TraceMark`]. The worker measures the stages of writes for all requests
//! ([`crate::metrics::WriteStageTimes`]). Here the same moments are kept for single requests, and leave with the round's
//! [`Outbox`]. They decide nothing. If no request is traced, each place that would note a moment only checks an empty
//! list.

use crate::event::Outbox;
use rangekv_proto::{RangeId, TraceMark};

/// Traced requests at a time, at most. Further ones are not recorded.
const OPEN_MAX: usize = 1024;
/// An entry that is not applied within this time is no longer waited for, ns: most likely the leadership was lost.
const WAIT_MAX_NS: u64 = 10_000_000_000;

/// Start and end, monotonic ns.
pub type TimeInterval = (u64, u64);

/// Timings of a traced request in a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestTimings {
    /// The request's mark.
    pub mark: TraceMark,
    /// The request's range.
    pub range: RangeId,
    /// Index of the log entry that the reply waited for; `None` = none: the request was a read, or
    /// was refused.
    pub index: Option<u64>,
    /// In the worker's mailbox.
    pub queue: Option<TimeInterval>,
    /// Handled with the round's other requests and messages.
    pub evaluate: Option<TimeInterval>,
    /// From staging its entry to the entry's being durable here.
    pub log: Option<TimeInterval>,
    /// From then to the entry's commit.
    pub commit: Option<TimeInterval>,
    /// From the round's taking committed entries to their being visible. `None` although it has an
    /// entry: the entry was not seen to be applied.
    pub apply: Option<TimeInterval>,
}

impl RequestTimings {
    /// The first moment and the last.
    pub fn lap(&self) -> Option<TimeInterval> {
        let laps = [self.queue, self.evaluate, self.log, self.commit, self.apply];
        let began = laps.iter().flatten().map(|lap| lap.0).min()?;
        let ended = laps.iter().flatten().map(|lap| lap.1).max()?;
        Some((began, ended))
    }
}

/// An election that a replica of this store has won.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionTrace {
    /// The replica's range.
    pub range: RangeId,
    /// The term that the replica won.
    pub term: u64,
    /// From its first campaign since it last followed a leader to its first applied entry as
    /// leader, monotonic ns.
    pub lap: TimeInterval,
}

/// The traced requests that a worker is handling.
#[derive(Default)]
pub struct RequestTraces {
    open: Vec<TraceInProgress>,
    done: Vec<RequestTimings>,
    elections: Vec<ElectionTrace>,
}

#[derive(Default)]
struct TraceInProgress {
    traced: RequestTimings,
    /// When the request reached the worker, monotonic ns.
    taken_ns: u64,
    staged_ns: Option<u64>,
    /// The sync job that makes its entry durable, if another thread does.
    job: Option<u64>,
    durable_ns: Option<u64>,
}

impl RequestTraces {
    /// A request has arrived: at the mailbox at `arrived_ns` (0 = not recorded), at the worker at
    /// `taken_ns`.
    pub(crate) fn begin(
        &mut self,
        mark: TraceMark,
        range: RangeId,
        arrived_ns: u64,
        taken_ns: u64,
    ) {
        if self.open.len() >= OPEN_MAX {
            return;
        }
        let traced = RequestTimings {
            mark,
            range,
            queue: (arrived_ns > 0).then_some((arrived_ns, taken_ns)),
            ..RequestTimings::default()
        };
        self.open.push(TraceInProgress {
            traced,
            taken_ns,
            ..TraceInProgress::default()
        });
    }

    /// The request's reply waits for the entry at `index`. The request may have been handled once before without
    /// success.
    pub(crate) fn waits_for(&mut self, mark: TraceMark, range: RangeId, index: u64, now_ns: u64) {
        if !mark.is_some() {
            return;
        }
        let is_new = |open: &&mut TraceInProgress| {
            let traced = &open.traced;
            (traced.mark, traced.range, traced.index) == (mark, range, None)
        };
        match self.open.iter_mut().find(is_new) {
            Some(open) => open.traced.index = Some(index),
            None => {
                self.begin(mark, range, 0, now_ns);
                if let Some(open) = self.open.last_mut().filter(|o| o.traced.mark == mark) {
                    open.traced.index = Some(index);
                }
            }
        }
    }

    /// All requests taken before `ended_ns` have been handled. Requests without an entry are finished.
    pub(crate) fn evaluated(&mut self, ended_ns: Option<u64>) {
        if self.open.is_empty() {
            return;
        }
        for open in &mut self.open {
            // A request whose entry is staged by now had been waiting, and was evaluated later than
            // its round's others.
            if open.traced.evaluate.is_none() && open.staged_ns.is_none() {
                open.traced.evaluate = ended_ns.map(|ended_ns| (open.taken_ns, ended_ns));
            }
        }
        let left = self.open.extract_if(.., |o| o.traced.index.is_none());
        self.done.extend(left.map(|open| open.traced));
    }

    /// All entries so far are staged.
    pub(crate) fn staged(&mut self, now_ns: Option<u64>) {
        for open in &mut self.open {
            open.staged_ns = open.staged_ns.or(now_ns);
        }
    }

    /// Another thread makes the staged entries durable, by sync job `job`.
    pub(crate) fn syncs(&mut self, job: u64) {
        for open in self.open.iter_mut().filter(|o| o.staged_ns.is_some()) {
            open.job = open.job.or(Some(job));
        }
    }

    /// The staged entries are durable. With a `job`: those that this sync job and earlier ones cover.
    pub(crate) fn durable(&mut self, job: Option<u64>, now_ns: Option<u64>) {
        for open in &mut self.open {
            let covered = job.is_none_or(|job| open.job.is_some_and(|own| own <= job));
            let ends = (open.staged_ns, now_ns);
            if let (true, None, (Some(staged_ns), Some(now_ns))) = (covered, open.durable_ns, ends)
            {
                open.durable_ns = Some(now_ns);
                open.traced.log = Some((staged_ns, now_ns));
            }
        }
    }

    /// The range's entry at `index` is being applied.
    pub(crate) fn committed(&mut self, range: RangeId, index: u64, now_ns: u64) {
        for open in &mut self.open {
            let traced = &mut open.traced;
            let waited = traced.index.is_some_and(|waited| waited <= index);
            if traced.range == range && waited && traced.commit.is_none() {
                let durable_ns = open.durable_ns.unwrap_or(now_ns);
                traced.commit = Some((durable_ns, now_ns.max(durable_ns)));
            }
        }
    }

    /// The applied entries are visible.
    pub(crate) fn visible(&mut self, began_ns: Option<u64>, ended_ns: Option<u64>) {
        if self.open.is_empty() {
            return;
        }
        let left = self.open.extract_if(.., |o| o.traced.commit.is_some());
        self.done.extend(left.map(|open| RequestTimings {
            apply: began_ns.zip(ended_ns),
            ..open.traced
        }));
    }

    /// Finishes requests that have waited too long, as they are.
    pub(crate) fn tick(&mut self, now_ns: u64) {
        if self.open.is_empty() {
            return;
        }
        let left = self
            .open
            .extract_if(.., |o| o.taken_ns + WAIT_MAX_NS < now_ns);
        self.done.extend(left.map(|open| open.traced));
    }

    /// Another worker goes on with the requests of `range`.
    pub(crate) fn hand_over(&mut self, range: RangeId, to: &mut RequestTraces) {
        let of_range = self.open.extract_if(.., |o| o.traced.range == range);
        to.open.extend(of_range);
    }

    /// A replica has won an election.
    pub(crate) fn elected(&mut self, election: ElectionTrace) {
        self.elections.push(election);
    }

    /// Moves what is finished to the outbox.
    pub(crate) fn take_done(&mut self, out: &mut Outbox) {
        out.traced.append(&mut self.done);
        out.elections.append(&mut self.elections);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: TraceMark = TraceMark(7);
    const B: TraceMark = TraceMark(8);
    const RANGE: RangeId = RangeId(3);

    fn done(traces: &mut RequestTraces) -> Vec<RequestTimings> {
        let mut out = Outbox::default();
        traces.take_done(&mut out);
        out.traced
    }

    #[test]
    fn a_write_has_all_stages_and_a_read_the_first_two() {
        let mut traces = RequestTraces::default();
        traces.begin(A, RANGE, 90, 100);
        traces.begin(B, RANGE, 95, 100);
        traces.waits_for(A, RANGE, 11, 100);
        traces.waits_for(TraceMark::NONE, RANGE, 11, 100);
        traces.evaluated(Some(110));
        let read = done(&mut traces);
        assert_eq!(read.len(), 1);
        assert_eq!((read[0].mark, read[0].index), (B, None));
        assert_eq!(read[0].lap(), Some((95, 110)));
        traces.staged(Some(120));
        traces.durable(None, Some(150));
        traces.committed(RangeId(4), 11, 170);
        traces.committed(RANGE, 10, 170);
        traces.visible(Some(171), Some(180));
        assert!(done(&mut traces).is_empty());
        traces.committed(RANGE, 12, 190);
        traces.visible(Some(191), Some(200));
        let want = RequestTimings {
            mark: A,
            range: RANGE,
            index: Some(11),
            queue: Some((90, 100)),
            evaluate: Some((100, 110)),
            log: Some((120, 150)),
            commit: Some((150, 190)),
            apply: Some((191, 200)),
        };
        assert_eq!(done(&mut traces), [want]);
    }

    #[test]
    fn an_entry_is_durable_with_its_own_job_or_a_sync_of_all() {
        let mut traces = RequestTraces::default();
        for (mark, index, job) in [(A, 11, 1), (B, 12, 2)] {
            traces.begin(mark, RANGE, 0, 100);
            traces.waits_for(mark, RANGE, index, 100);
            traces.evaluated(Some(101));
            traces.staged(Some(100 + index));
            traces.syncs(job);
        }
        traces.durable(Some(1), Some(130));
        traces.durable(None, Some(140));
        traces.committed(RANGE, 12, 150);
        traces.visible(Some(150), Some(160));
        let laps: Vec<_> = done(&mut traces)
            .iter()
            .map(|t| (t.log, t.commit))
            .collect();
        let want = [
            (Some((111, 130)), Some((130, 150))),
            (Some((112, 140)), Some((140, 150))),
        ];
        assert_eq!(laps, want);
    }

    #[test]
    fn what_waits_in_vain_leaves_and_nothing_piles_up() {
        let mut traces = RequestTraces::default();
        traces.waits_for(A, RANGE, 11, 100);
        traces.tick(100 + WAIT_MAX_NS);
        assert!(done(&mut traces).is_empty());
        traces.tick(101 + WAIT_MAX_NS);
        let left = done(&mut traces);
        assert_eq!(
            (left.len(), left[0].index, left[0].apply),
            (1, Some(11), None)
        );
        for n in 0..2 * OPEN_MAX as u64 {
            traces.begin(TraceMark(n + 1), RANGE, 0, 100);
            traces.waits_for(TraceMark(n + 1), RANGE, n, 100);
        }
        assert_eq!(traces.open.len(), OPEN_MAX);
    }
}
