//! Measures how much of its processor time the process uses: of its cores, or of the quota of a control group (cgroups(7)).
//!
//! A group's quota may be shared with other processes. So the periods in which the kernel has throttled the group count, too.

use crate::{clock, procfs};
use std::fs;
use std::path::Path;

/// The use is averaged over at least this long, µs. A small quota has only a few clock ticks in a second.
const AVERAGE_US: u64 = 1_900_000;

/// Measures the share of its cores or of its processor quota that the process uses.
#[derive(Default)]
pub struct CpuUsageMeter {
    last: Option<CpuReading>,
    percent: u64,
}

#[derive(Clone, Copy)]
struct CpuReading {
    /// Monotonic.
    at_us: u64,
    used_seconds: f64,
    limit: CpuLimit,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct CpuLimit {
    cores: f64,
    /// The length of all periods in which the quota ran out.
    throttled_us: u64,
}

impl CpuUsageMeter {
    /// The recent use, from 0 to 100; 0 if the kernel does not say. A quota may change while the process runs.
    pub fn percent(&mut self) -> u64 {
        let at_us = clock::mono_ns() / 1_000;
        if self.last.is_none_or(|it| at_us >= it.at_us + AVERAGE_US) {
            let now = CpuReading::take(at_us);
            self.percent = now
                .zip(self.last)
                .map_or(0, |(now, last)| now.percent_since(last));
            self.last = now;
        }
        self.percent
    }
}

impl CpuReading {
    fn take(at_us: u64) -> Option<CpuReading> {
        let stat = procfs::stat()?;
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let files = procfs::group_files(&groups, "cpu", ["cpu.cfs_quota_us", "cpu.max"]);
        let quotas = files.iter().filter_map(|file| CpuLimit::read(file));
        // This rounds a quota down. A quota above the machine's cores is never reached.
        let cores = std::thread::available_parallelism().ok()?.get() as f64;
        let limit = quotas
            .filter(|it| it.cores < cores + 1.0)
            .min_by(|a, b| a.cores.total_cmp(&b.cores))
            .unwrap_or(CpuLimit {
                cores,
                throttled_us: 0,
            });
        Some(CpuReading {
            at_us,
            used_seconds: stat.user_seconds + stat.system_seconds,
            limit,
        })
    }

    fn percent_since(self, last: CpuReading) -> u64 {
        let used_us = (self.used_seconds - last.used_seconds) * 1e6 / self.limit.cores;
        let (now, before) = (self.limit, last.limit);
        let throttled_us = now.throttled_us.saturating_sub(before.throttled_us);
        (throttled_us.max(used_us as u64) * 100 / (self.at_us - last.at_us)).min(100)
    }
}

impl CpuLimit {
    /// `None` = the group has no quota, which the file says by `max` or -1.
    fn read(quota_file: &Path) -> Option<CpuLimit> {
        let beside = |name| fs::read_to_string(quota_file.with_file_name(name)).ok();
        let text = fs::read_to_string(quota_file).ok()?;
        let mut words = text.split_whitespace();
        let quota_us: u64 = words.next()?.parse().ok()?;
        let period = words.next().map(String::from);
        let period = period.or_else(|| beside("cpu.cfs_period_us"));
        let period_us: u64 = period?.trim().parse().ok()?;
        let stat = beside("cpu.stat").unwrap_or_default();
        let periods = stat
            .lines()
            .find_map(|it| it.strip_prefix("nr_throttled ")?.parse::<u64>().ok());
        Some(CpuLimit {
            cores: quota_us as f64 / period_us as f64,
            throttled_us: periods.unwrap_or(0) * period_us,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_of_both_versions() {
        let group = tempfile::tempdir().unwrap();
        let at = |name| group.path().join(name);
        fs::write(at("cpu.cfs_period_us"), "100000\n").unwrap();
        fs::write(at("cpu.stat"), "nr_periods 9\nnr_throttled 2\n").unwrap();
        for (text, expected) in [
            ("25000\n", Some((0.25, 200_000))),
            ("3000 2000\n", Some((1.5, 4_000))),
            ("-1\n", None),
            ("max 100000\n", None),
        ] {
            fs::write(at("quota"), text).unwrap();
            let limit = CpuLimit::read(&at("quota"));
            assert_eq!(limit.map(|it| (it.cores, it.throttled_us)), expected);
        }
    }

    #[test]
    fn the_use_of_the_quota_counts_or_else_the_throttling() {
        let reading = |at_us, used_seconds, throttled_us| CpuReading {
            at_us,
            used_seconds,
            limit: CpuLimit {
                cores: 0.25,
                throttled_us,
            },
        };
        let percent =
            |throttled_us| reading(2_000_000, 0.25, throttled_us).percent_since(reading(0, 0.0, 0));
        assert_eq!([0, 1_800_000].map(percent), [50, 90]);
    }
}
