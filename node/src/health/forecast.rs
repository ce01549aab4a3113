//! Says when a disk will be full, by the trend of its free space.
//!
//! Compactions make the free space a saw-tooth, and an import or a deleted table makes a step. So each hour counts with its most free
//! space, and the trend is the lower quartile of the slopes between all pairs of hours, as in the Theil-Sen estimator. A nightly
//! job makes only steps. So the least loss of the last three days counts, too.

use rangekv_pd::leader::DISK_FREE_BYTES_MIN;
use std::collections::VecDeque;

const HOUR_MS: u64 = 3_600_000;
/// The trend is known after so many hours, and takes in so many at most.
const HOURS_MIN: usize = 6;
const HOURS_MAX: usize = 3 * 24 + 1;

/// Predicts when the disk will be full, from the trend of its free space.
#[derive(Default)]
pub(super) struct DiskForecast {
    /// Oldest first. The last one has not ended.
    hours: VecDeque<HourlyFreeSpace>,
    /// By how much the free space shrinks; 0 = it does not, or that is not known.
    bytes_per_hour: u64,
}

struct HourlyFreeSpace {
    /// By the monotonic clock.
    number: u64,
    least_bytes: u64,
    most_bytes: u64,
}

impl DiskForecast {
    /// Takes in the free space at this monotonic time.
    pub fn note(&mut self, now_ms: u64, free_bytes: u64) {
        let number = now_ms / HOUR_MS;
        if let Some(hour) = self.hours.back_mut().filter(|it| it.number >= number) {
            hour.least_bytes = hour.least_bytes.min(free_bytes);
            hour.most_bytes = hour.most_bytes.max(free_bytes);
            return;
        }
        if self.hours.len() > HOURS_MAX {
            self.hours.pop_front();
        }
        if self.hours.len() >= HOURS_MIN {
            self.bytes_per_hour = self.trend().max(self.least_daily_loss() / 24);
        }
        self.hours.push_back(HourlyFreeSpace {
            number,
            least_bytes: free_bytes,
            most_bytes: free_bytes,
        });
    }

    /// The hours until the low points of the saw-tooth reach the reserve, and the bytes that the disk loses in a day. `None` = it loses none.
    pub fn hours_left(&self) -> Option<(u64, u64)> {
        let recent = self.hours.iter().rev().take(2);
        let least_bytes = recent.map(|it| it.least_bytes).min()?;
        let spare_bytes = least_bytes.saturating_sub(DISK_FREE_BYTES_MIN);
        let hours = spare_bytes.checked_div(self.bytes_per_hour)?;
        Some((hours, self.bytes_per_hour.saturating_mul(24)))
    }

    fn least_daily_loss(&self) -> u64 {
        let days = Vec::from_iter(self.hours.iter().rev().step_by(24).map(|it| it.most_bytes));
        let losses = days.windows(2).map(|two| two[1].saturating_sub(two[0]));
        losses.min().filter(|_| days.len() > 3).unwrap_or(0)
    }

    fn trend(&self) -> u64 {
        let mut slopes = Vec::new();
        for (at, earlier) in self.hours.iter().enumerate() {
            slopes.extend(self.hours.range(at + 1..).map(|later| {
                earlier.most_bytes.saturating_sub(later.most_bytes)
                    / (later.number - earlier.number)
            }));
        }
        slopes.sort_unstable();
        // Not the median: a step lies between more than half of the pairs.
        slopes[slopes.len() / 4]
    }
}
