//! Reads this process's metrics from /proc. A metric is `None` where the system lacks it (proc(5)).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Of `/proc/self/stat`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ProcessStat {
    /// Processor time in user mode.
    pub user_seconds: f64,
    /// Processor time in system mode.
    pub system_seconds: f64,
    pub threads: u64,
}

/// Of `/proc/self/statm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessMemory {
    /// Address space in use.
    pub virtual_bytes: u64,
    /// What of it is resident (RSS).
    pub resident_bytes: u64,
    /// What of that is in no file, so that the kernel can't take it back.
    pub own_bytes: u64,
}

/// Processor time and threads of this process; `None` if the kernel does not say.
pub fn stat() -> Option<ProcessStat> {
    parse_stat(&fs::read_to_string("/proc/self/stat").ok()?)
}

/// How much memory this process uses; `None` if the kernel does not say.
pub fn memory() -> Option<ProcessMemory> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = statm.split_whitespace().map(str::parse::<u64>);
    let page_bytes = rustix::param::page_size() as u64;
    let mut bytes = || Some(pages.next()?.ok()? * page_bytes);
    let (virtual_bytes, resident_bytes, shared_bytes) = (bytes()?, bytes()?, bytes()?);
    Some(ProcessMemory {
        virtual_bytes,
        resident_bytes,
        own_bytes: resident_bytes.saturating_sub(shared_bytes),
    })
}

/// The most memory that was ever resident, bytes.
pub fn peak_memory() -> Option<u64> {
    parse_kib(&fs::read_to_string("/proc/self/status").ok()?, "VmHWM:")
}

/// Memory of the machine, bytes.
pub fn machine_memory() -> Option<u64> {
    parse_kib(&fs::read_to_string("/proc/meminfo").ok()?, "MemTotal:")
}

/// The system's name and release.
pub fn system() -> Option<String> {
    let read = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok();
    let (name, release) = (read("ostype")?, read("osrelease")?);
    Some(format!("{} {}", name.trim(), release.trim()))
}

static MEMORY_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

/// Lowers [`usable_memory`] to at most `bytes`. A process calls this before it shares out its memory.
pub fn limit_memory(bytes: u64) {
    MEMORY_MAX.store(bytes, Ordering::Relaxed);
}

/// Memory that this process may use, bytes: the machine's, its [limit](limit_memory), or less if a control group of its own or one
/// above it is limited to less (cgroups(7), `memory.max`; version 1: `memory.limit_in_bytes`).
pub fn usable_memory() -> Option<u64> {
    let machine = machine_memory()?.min(MEMORY_MAX.load(Ordering::Relaxed));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let files = limit_files(&groups).into_iter();
    let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    Some(limits.fold(machine, u64::min))
}

/// A line in kibibytes, in bytes.
fn parse_kib(lines: &str, name: &str) -> Option<u64> {
    let line = lines.lines().find_map(|l| l.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Where the limits of memory stand, if there are some.
fn limit_files(groups: &str) -> Vec<PathBuf> {
    group_files(groups, "memory", ["memory.limit_in_bytes", "memory.max"])
}

/// A file of `controller`, by its names in versions 1 and 2, for the control groups in `/proc/self/cgroup`: the process's own group
/// and all above it. A container may see its own group as the root, whatever is said here.
pub fn group_files(groups: &str, controller: &str, names: [&str; 2]) -> Vec<PathBuf> {
    let root_v1 = format!("/sys/fs/cgroup/{controller}");
    let lines = groups.lines().filter_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        Some((fields.next()?, fields.next()?.trim_start_matches('/')))
    });
    let limits = lines.filter_map(|(controllers, group)| match controllers {
        "" => Some(("/sys/fs/cgroup", group, names[1])),
        _ if controllers.split(',').any(|c| c == controller) => {
            Some((root_v1.as_str(), group, names[0]))
        }
        _ => None,
    });
    let files = limits.flat_map(|(root, group, file)| {
        let own = Path::new(root).join(group);
        let groups = own.ancestors().take_while(|path| path.starts_with(root));
        groups.map(|path| path.join(file)).collect::<Vec<_>>()
    });
    files.collect()
}

fn parse_stat(stat: &str) -> Option<ProcessStat> {
    // The name stands in brackets and may hold anything; behind it, 0 = the state.
    let (_, rest) = stat.rsplit_once(')')?;
    let field = |number| rest.split_whitespace().nth(number)?.parse::<u64>().ok();
    let per_second = rustix::param::clock_ticks_per_second() as f64;
    Some(ProcessStat {
        user_seconds: field(11)? as f64 / per_second,
        system_seconds: field(12)? as f64 / per_second,
        threads: field(17)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_behind_any_name() {
        let stat = "17 (a) b (c) S 1 17 17 0 -1 4194560 900 0 2 0 31 12 0 0 20 0 9 0 1234 5 6";
        let per_second = rustix::param::clock_ticks_per_second() as f64;
        let parsed = parse_stat(stat).unwrap();
        assert_eq!(parsed.user_seconds * per_second, 31.0);
        assert_eq!(parsed.system_seconds * per_second, 12.0);
        assert_eq!(parsed.threads, 9);
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn the_least_limit_counts() {
        assert_eq!(
            parse_kib("MemTotal:       16 kB\nMemFree: 1 kB\n", "MemTotal:"),
            Some(16 << 10)
        );
        assert_eq!(parse_kib("MemFree: 1 kB\n", "MemTotal:"), None);
        let files = |groups| -> Vec<String> {
            let files = limit_files(groups).into_iter();
            files.map(|file| file.display().to_string()).collect()
        };
        let expected = [
            "/sys/fs/cgroup/a.slice/b.service/memory.max",
            "/sys/fs/cgroup/a.slice/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files("0::/a.slice/b.service\n"), expected);
        let both = "9:name=systemd:/x\n4:cpu,memory:/a:b/c\n0::/\n";
        let expected = [
            "/sys/fs/cgroup/memory/a:b/c/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/a:b/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files(both), expected);
        assert!(files("").is_empty());
        assert!(usable_memory().is_some_and(|bytes| bytes > 1 << 20));
    }

    #[test]
    fn this_process_has_metrics() {
        assert!(stat().is_some_and(|s| s.user_seconds + s.system_seconds >= 0.0 && s.threads > 0));
        assert!(memory().is_some_and(|m| m.resident_bytes > 1 << 20));
        assert!(peak_memory().is_some_and(|bytes| bytes > 1 << 20));
        assert!(system().is_some_and(|system| system.starts_with("Linux ")));
    }
}
