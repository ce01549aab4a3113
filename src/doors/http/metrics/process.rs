//! Metrics of the process, from /proc: memory, processor time, open files.
//!
//! The names are those of Prometheus's own client libraries. Values that the system does not
//! provide are left out.

use super::{Family, MetricKind, Unit, Value};
use crate::procfs;
use std::fs;
use std::time::Duration;

/// The current metrics of the process.
pub fn families(uptime: Duration) -> Vec<Family> {
    let mut families = vec![Family::new(
        "process_uptime_seconds",
        MetricKind::Gauge,
        Unit::Seconds,
        "Time since the process started.",
    )
    .with(Value::Number(uptime.as_secs_f64()))];
    let stat = procfs::stat();
    if let Some(stat) = stat {
        families.push(
            Family::new(
                "process_cpu_seconds_total",
                MetricKind::Counter,
                Unit::Seconds,
                "Processor time used, in user and system mode.",
            )
            .with(Value::Number(stat.user_seconds + stat.system_seconds)),
        );
    }
    if let Some(memory) = procfs::memory() {
        families.push(
            Family::new(
                "process_resident_memory_bytes",
                MetricKind::Gauge,
                Unit::Bytes,
                "Memory that is resident (RSS).",
            )
            .with(Value::Whole(memory.resident_bytes)),
        );
        families.push(
            Family::new(
                "process_virtual_memory_bytes",
                MetricKind::Gauge,
                Unit::Bytes,
                "Address space in use.",
            )
            .with(Value::Whole(memory.virtual_bytes)),
        );
    }
    if let Ok(files) = fs::read_dir("/proc/self/fd") {
        families.push(
            Family::new(
                "process_open_fds",
                MetricKind::Gauge,
                Unit::Count,
                "Open files, sockets among them.",
            )
            .with(Value::Whole(files.count() as u64)),
        );
    }
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    if let Some(max) = limit.current {
        families.push(
            Family::new(
                "process_max_fds",
                MetricKind::Gauge,
                Unit::Count,
                "Files that may be open at the same time.",
            )
            .with(Value::Whole(max)),
        );
    }
    if let Some(stat) = stat {
        families.push(
            Family::new(
                "process_threads",
                MetricKind::Gauge,
                Unit::Count,
                "Threads.",
            )
            .with(Value::Whole(stat.threads)),
        );
    }
    families
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_metrics() {
        let families = families(Duration::from_secs(1));
        assert!(families.len() >= 7, "{families:?}");
        assert!(families.iter().all(|f| f.samples.len() == 1));
    }
}
