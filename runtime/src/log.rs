//! The log, on standard error. A thread of its own writes it. A line that can't be written is lost, and the node goes on.

use crate::line_writer::LineWriter;
use crate::recent_log::RecentLogLines;
use crate::service_manager::replace_stream;
use clap::ValueEnum;
use parking_lot::Mutex;
use rangekv_node::metadata::MetadataCache;
use rangekv_proto::settings::{LOG_LEVEL, SettingValues};
use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

/// The longest wait for lines to be written.
const FLUSH_MAX: Duration = Duration::from_millis(500);

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();
static WRITER: OnceLock<Arc<LineWriter>> = OnceLock::new();
/// Lines that have found the queue full, and are not reported yet.
static LOST: AtomicU64 = AtomicU64::new(0);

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
    let (filter, handle) = reload::Layer::new(filter(None));
    FILTER.get_or_init(|| handle);
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(io::stderr().is_terminal())
        // Such an error would be printed to standard error as well, which panics if that fails.
        .log_internal_errors(false)
        .with_writer(|| QueuedStderr);
    let lines = match format {
        LogFormat::Text => lines.with_target(false).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    let registry = tracing_subscriber::registry().with(filter).with(lines);
    registry.with(RecentLogLines).with(FlushAfterErrors).init();
    let write = |line: &[u8]| {
        _ = io::stderr().write_all(line);
        if let lines @ 1.. = LOST.swap(0, Relaxed) {
            tracing::warn!(
                lines,
                "lines of the log were lost, because standard error was too slow"
            );
        }
    };
    match LineWriter::start("log", write) {
        Ok(writer) => drop(WRITER.set(writer)),
        Err(error) => tracing::warn!(%error, "the log has no thread of its own"),
    }
}

/// Waits briefly until the lines so far are written. Call it before the process ends.
pub fn flush() {
    WRITER.get().map(|writer| writer.flush(FLUSH_MAX));
}

/// Changes how much this process logs. `level` is a value of [`LOG_LEVEL`]; `None` = `RANGEKV_LOG` decides again.
pub fn set_level(level: Option<&str>) {
    if let Some(Err(error)) = FILTER.get().map(|handle| handle.reload(filter(level))) {
        tracing::warn!(%error, "the level of the log can't be changed");
    }
}

/// Applies each change of the cluster's setting [`LOG_LEVEL`].
pub fn follow_level(metadata: &MetadataCache) {
    let applied = Mutex::new(None);
    metadata.watch(Box::new(move |set, _| {
        let values = SettingValues::new(&set.records);
        let level = values.has(&LOG_LEVEL).then(|| values.text(&LOG_LEVEL));
        if std::mem::replace(&mut *applied.lock(), level.map(String::from)).as_deref() != level {
            tracing::warn!(
                loglevel = level.unwrap_or("default"),
                "the level of the log changes"
            );
            set_level(level);
        }
    }));
}

/// The libraries' lines for debugging are left to `RANGEKV_LOG`: they are many, and may quote what clients have sent.
fn filter(level: Option<&str>) -> EnvFilter {
    match level {
        None => EnvFilter::try_from_env("RANGEKV_LOG").unwrap_or_else(|_| EnvFilter::new("info")),
        Some("trace") => EnvFilter::new("info,rangekv=trace"),
        Some("debug" | "verbose") => EnvFilter::new("info,rangekv=debug"),
        Some("warning" | "warn") => EnvFilter::new("warn"),
        Some("error") => EnvFilter::new("error"),
        Some("nothing") => EnvFilter::new("off"),
        Some(_) => EnvFilter::new("info"),
    }
}

/// Takes one whole line with each write.
struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match WRITER.get() {
            Some(writer) => _ = LOST.fetch_add((!writer.push(line)).into(), Relaxed),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An error may be the last line of the process.
struct FlushAfterErrors;

impl<S: Subscriber> Layer<S> for FlushAfterErrors {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() == Level::ERROR {
            flush();
        }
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
            let opened = File::options().append(true).create(true).open(path);
            if let Err(error) = opened.and_then(|file| replace_stream(*fd, &file)) {
                tracing::warn!(%error, path = %path.display(), "the log can't be opened again");
            }
        }
    }
}
