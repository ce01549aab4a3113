//! How many clients the system's limit of open files allows.

use rangekv_store::engine::rocks::open_files_max;
use rustix::process::{getrlimit, setrlimit, Resource, Rlimit};

/// For segments of the log, links, and the other frontends.
const OTHERS: u64 = 512;

/// Raises the limit as far as the system allows; how many Redis clients there can be then.
pub fn clients_possible() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::warn!(%error, "can't raise the limit of open files");
            limit.current
        }
    };
    files.map_or(usize::MAX, clients_of)
}

/// Where there are few files, clients have half of them.
fn clients_of(files: u64) -> usize {
    let clients = files
        .saturating_sub(OTHERS + open_files_max(files))
        .max(files / 2);
    usize::try_from(clients).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_files_for_others() {
        let clients = [256, 1024, 4096, 65_536].map(clients_of);
        assert_eq!(clients, [128, 512, 2560, 48_640]);
    }
}
