//! Divides the system's limit of open files between storage, the ports, and all else (connections-have-a-budget).

use rangekv_frontend::http::server::STATUS_CONNECTIONS_MAX;
use rangekv_net::acceptor::fd_budget::ConnectionQuota;
use rangekv_store::engine::rocks::open_files_max;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Linux allows no process more, unless it is told to.
const FILES_MAX: u64 = 1 << 20;

/// The connections that the ports may have at the same time.
#[derive(Clone, Copy, Debug)]
pub struct FdBudget {
    /// Redis, DynamoDB and KV together, with the links of other stores.
    pub clients: usize,
    /// See [`ConnectionQuota::shared`].
    pub margin: usize,
    /// The gRPC port, without its links.
    pub grpc: usize,
    /// The status port.
    pub status: usize,
}

impl FdBudget {
    /// Raises the limit as far as the system allows, and divides it.
    pub fn of_this_process() -> Self {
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
        Self::of(files.unwrap_or(FILES_MAX))
    }

    fn of(files: u64) -> Self {
        let tables = open_files_max(files) as usize;
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        // Segments of the log, small files, epolls, and outgoing connections.
        let others = (files / 8).clamp(96, 2048);
        let grpc = (files / 16).clamp(1, 1024);
        let status = (files / 32).clamp(1, STATUS_CONNECTIONS_MAX);
        let margin = (files / 64).clamp(1, 128);
        let kept = tables + others + grpc + status + ConnectionQuota::MARGINS * margin;
        FdBudget {
            clients: files.saturating_sub(kept).max(1),
            margin,
            grpc,
            status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_files_for_others() {
        let clients = [256, 1024, 2048, 65_536].map(|files| FdBudget::of(files).clients);
        assert_eq!(clients, [52, 464, 928, 44_928]);
    }
}
