//! Metrics of the process, from /proc: memory, processor time, open files.
//!
//! The names are those of Prometheus's own client libraries. Values that the system does not
//! provide are left out.

use super::{MetricFamily, SampleValue, counter, gauge};
use rangekv_runtime::procfs;
use std::fs;
use std::time::Duration;

/// The current metrics of the process.
pub fn families(uptime: Duration) -> Vec<MetricFamily> {
    let (stat, memory) = (procfs::stat(), procfs::memory());
    let files = fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let whole =
        |name, help, number: Option<u64>| Some(gauge(name, help).with(SampleValue::Whole(number?)));
    let up = gauge("process_uptime_seconds", "Time since the process started.");
    let cpu = counter(
        "process_cpu_seconds_total",
        "Processor time used, in user and system mode.",
    );
    #[rustfmt::skip]
    let all = [
        Some(up.with(SampleValue::Number(uptime.as_secs_f64()))),
        stat.map(|it| cpu.with(SampleValue::Number(it.user_seconds + it.system_seconds))),
        whole("process_resident_memory_bytes", "Memory that is resident (RSS).", memory.map(|it| it.resident_bytes)),
        whole("process_virtual_memory_bytes", "Address space in use.", memory.map(|it| it.virtual_bytes)),
        whole("process_open_fds", "Open files, sockets among them.", files.map(|count| count as u64)),
        whole("process_max_fds", "Files that may be open at the same time.", limit.current),
        whole("process_threads", "Threads.", stat.map(|it| it.threads)),
    ];
    all.into_iter().flatten().collect()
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
