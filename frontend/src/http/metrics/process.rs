//! Metrics of the process, from /proc: memory, processor time, open files.
//!
//! The names are those of Prometheus's own client libraries. Values that the system does not
//! provide are left out.

use super::{counter, gauge, MetricFamily, SampleValue};
use rangekv_runtime::procfs;
use std::fs;
use std::time::Duration;

/// The current metrics of the process.
pub fn families(uptime: Duration) -> Vec<MetricFamily> {
    let (stat, memory) = (procfs::stat(), procfs::memory());
    let files = fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let all = [
        (
            gauge("process_uptime_seconds", "Time since the process started."),
            Some(SampleValue::Number(uptime.as_secs_f64())),
        ),
        (
            counter(
                "process_cpu_seconds_total",
                "Processor time used, in user and system mode.",
            ),
            stat.map(|it| SampleValue::Number(it.user_seconds + it.system_seconds)),
        ),
        (
            gauge(
                "process_resident_memory_bytes",
                "Memory that is resident (RSS).",
            ),
            memory
                .as_ref()
                .map(|it| SampleValue::Whole(it.resident_bytes)),
        ),
        (
            gauge("process_virtual_memory_bytes", "Address space in use."),
            memory.map(|it| SampleValue::Whole(it.virtual_bytes)),
        ),
        (
            gauge("process_open_fds", "Open files, sockets among them."),
            files.map(|count| SampleValue::Whole(count as u64)),
        ),
        (
            gauge(
                "process_max_fds",
                "Files that may be open at the same time.",
            ),
            limit.current.map(SampleValue::Whole),
        ),
        (
            gauge("process_threads", "Threads."),
            stat.map(|it| SampleValue::Whole(it.threads)),
        ),
    ];
    all.into_iter()
        .filter_map(|(family, value)| Some(family.with(value?)))
        .collect()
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
