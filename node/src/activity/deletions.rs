//! Lists the [deletions](rangekv_backup::deletions) of this node's clients in memory, and finds the bursts among them.

use super::history::KEPT_MS;
use crate::Node;
use crate::bugs::is_planted;
use rangekv_backup::deletions::{PAUSE_MS, add, is_burst};
use rangekv_model_redis::layout::keys::mix;
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::backup::{Deletion, PointId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A burst has so many keys or items at least, and at least `RATE_MIN` in a second.
const BURST_MIN: u64 = 100;
const RATE_MIN: u64 = 10;

/// A burst ends when its rate falls by this factor. Another one begins when a steady rate rises by it.
const RATE_FACTOR: u64 = 4;

/// So many announced points are kept, for commands that take long.
const POINTS_MAX: usize = 600;

const SECOND: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(PAUSE_MS);

/// The kind, the object and the user of a [`Deletion`].
pub type DeletionSeries = (Kind, String, String);

/// Lists the deletions by this node's clients, and finds the bursts among them. All times are uptimes.
#[derive(Default)]
pub(super) struct DeletionRecorder {
    /// Each with the time of its announcement, newest first.
    points: VecDeque<(Duration, PointId)>,
    /// The series with deletions in the last seconds.
    runs: BTreeMap<DeletionSeries, DeletionRun>,
    list: Vec<Deletion>,
    /// Counts deletions, for their ids.
    number: u64,
}

/// Deletions of one series at a similar rate.
#[derive(Default)]
struct DeletionRun {
    deletion: Deletion,
    began: Duration,
    /// It ends then, unless it keeps its rate.
    until: Duration,
    /// The last two seconds: when each opened, when its earliest command began, and its count.
    seconds: Vec<(Duration, Duration, u64)>,
}

impl DeletionRun {
    /// Counts deletions. If they begin a new run, returns the old one's entry. The new run includes the last two seconds, in which the rate rose.
    fn count(&mut self, count: u64, began: Duration, now: Duration) -> Option<Deletion> {
        self.seconds.retain(|it| now < it.0 + 2 * SECOND);
        match self.seconds.last_mut().filter(|it| now < it.0 + SECOND) {
            Some(last) => (last.1, last.2) = (last.1.min(began), last.2 + count),
            None => self.seconds.push((now, began, count)),
        }
        let recent: u64 = self.seconds.iter().map(|it| it.2).sum();
        let age = now.saturating_sub(self.began);
        let mut rate = (self.deletion.count + count).saturating_sub(recent) / age.as_secs().max(1);
        let has_risen = age > PAUSE && recent > 2 * RATE_FACTOR * rate + BURST_MIN;
        let ended = (has_risen || now >= self.until).then(|| std::mem::take(&mut self.deletion));
        if ended.is_some() {
            (self.began, self.deletion.count, rate) = (began, recent - count, 0);
        }
        let beginnings = self.seconds.iter().map(|it| it.1);
        self.began = beginnings.fold(self.began, Ord::min);
        self.deletion.count += count;
        if recent >= RATE_MIN.max(rate / RATE_FACTOR) {
            self.until = now + PAUSE;
        }
        ended
    }
}

impl Node {
    /// Notes that a request has deleted a database, a table, or `count` keys or items. It was read at the uptime `began`.
    /// `flush_point` is the id of its [own point](crate::backups::flush_points), or 0.
    pub fn note_deletion(
        &self,
        series: DeletionSeries,
        count: u64,
        began: Duration,
        flush_point: u64,
    ) {
        let (now, now_ms) = (self.world.uptime(), self.time_ms());
        let this = &mut *self.activity.deletions.lock();
        this.number += 1;
        let id = mix(mix(now_ms ^ (self.identity.store << 44)) ^ this.number) as u32;
        // announced-before-deleted
        let takes_newest = is_planted("flush_takes_newest_point");
        let point_before = |began| this.points.iter().find(|it| it.0 < began || takes_newest);
        let entry = |id, began, count| Deletion {
            id,
            kind: series.0.into(),
            object: series.1.clone(),
            user: format!("{:.128}", series.2),
            count,
            began_ms: now_ms.saturating_sub(now.saturating_sub(began).as_millis() as u64),
            ended_ms: now_ms,
            before: point_before(began).map(|it| it.1),
            flush_point,
        };
        if !is_burst(series.0) {
            return add(&mut this.list, entry(id, began, 0));
        }
        let run = this.runs.entry(series.clone()).or_default();
        let is_earlier = began < run.began;
        let ended = run.count(count, began, now);
        if ended.is_some() || is_earlier {
            let id = ended.as_ref().map_or(run.deletion.id, |_| id);
            run.deletion = entry(id, run.began, run.deletion.count);
        }
        run.deletion.ended_ms = now_ms;
        if let Some(burst) = ended.filter(|it| it.count >= BURST_MIN) {
            add(&mut this.list, burst);
        }
    }

    /// The deletions of the last hours, oldest first. A backup passes its newest point.
    pub fn deletions(&self, announced: Option<PointId>) -> Vec<Deletion> {
        let (now, now_ms) = (self.world.uptime(), self.time_ms());
        let this = &mut *self.activity.deletions.lock();
        if let Some(point) = announced {
            this.points.push_front((now, point));
            this.points.truncate(POINTS_MAX);
        }
        this.runs.retain(|_, run| {
            if run.deletion.count >= BURST_MIN {
                add(&mut this.list, run.deletion.clone());
            }
            now < run.until.max(run.began + PAUSE)
        });
        this.list.retain(|it| now_ms < it.ended_ms + KEPT_MS);
        this.list.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which bursts begin, if keys are deleted for so many seconds at each of these rates.
    fn bursts(phases: &[(usize, u32)]) -> Vec<u64> {
        let (mut run, mut found) = (DeletionRun::default(), Vec::new());
        let rates = phases
            .iter()
            .flat_map(|(seconds, rate)| vec![*rate; *seconds]);
        for (second, rate) in (0..).zip(rates) {
            for now in (0..rate).map(|n| SECOND * second + SECOND * n / rate) {
                run.count(1, now, now);
                found.extend((run.deletion.count >= BURST_MIN).then_some(run.began.as_secs()));
            }
        }
        found.dedup();
        found
    }

    #[test]
    fn a_burst_stands_out_from_steady_deletions() {
        assert_eq!(bursts(&[(600, 2)]), [0; 0]);
        assert_eq!(bursts(&[(60, 2), (30, 500), (60, 2)]), [59]);
        assert_eq!(bursts(&[(60, 200), (30, 5_000)]), [0, 59]);
        assert_eq!(
            bursts(&[(1, 500), (3, 0), (1, 500), (9, 0), (1, 500)]),
            [0, 14]
        );
    }
}
