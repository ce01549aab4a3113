//! The log, on standard error. A line that can't be written is lost, and the node goes on.

use crate::recent_log::RecentLogLines;
use clap::ValueEnum;
use std::fs::{self, File};
use std::io::{self, IsTerminal};
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::EnvFilter;

/// How to write the log.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Begins to log. `RANGEKV_LOG` says what; without it, everything of interest to an administrator.
pub fn log(format: LogFormat) {
    let filter = EnvFilter::try_from_env("RANGEKV_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(io::stderr().is_terminal())
        // Such an error would be printed to standard error as well, which panics if that fails.
        .log_internal_errors(false)
        .with_writer(io::stderr);
    match format {
        LogFormat::Text => builder
            .with_target(false)
            .finish()
            .with(RecentLogLines)
            .init(),
        LogFormat::Json => builder
            .json()
            .flatten_event(true)
            .finish()
            .with(RecentLogLines)
            .init(),
    }
}

/// The files that standard output and standard error were redirected to, by the names that they had at the start.
pub struct StdioLogFiles(Vec<(RawFd, PathBuf)>);

impl StdioLogFiles {
    /// Leaves out terminals, pipes and sockets.
    pub fn find() -> Self {
        let named = |fd| {
            let path = fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
            (path.is_absolute() && path.is_file()).then_some((fd, path))
        };
        let streams = [io::stdout().as_raw_fd(), io::stderr().as_raw_fd()];
        StdioLogFiles(streams.into_iter().filter_map(named).collect())
    }

    /// Opens the files again, and creates those that were moved away. After a failure, the old file stays in use.
    pub fn reopen(&self) {
        for (fd, path) in &self.0 {
            if let Err(error) = redirect(*fd, path) {
                tracing::warn!(%error, path = %path.display(), "the log can't be opened again");
            }
        }
    }
}

/// Appends all that is written to the standard stream `fd` to the file at `path`.
#[allow(unsafe_code)]
fn redirect(fd: RawFd, path: &Path) -> io::Result<()> {
    let file = File::options().append(true).create(true).open(path)?;
    // SAFETY: a standard stream is open as long as the process runs. It is not closed here, and `dup2` is atomic.
    let mut stream = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(fd) });
    Ok(rustix::io::dup2(file, &mut stream)?)
}
