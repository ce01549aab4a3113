//! What an import or export gets from its process: a runtime, signals, a scratch directory, and the screen.

use crate::backup_restore::commands::Report;
use crate::backup_restore::progress::ProgressDisplay;
use crate::ctl::args::exit;
use crate::terminal::output;
use parking_lot::Mutex;
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_transfer::{
    Error, ProgressUnit, Result, ScratchSpace, StopFlag, TransferContext, TransferObserver,
};
use serde_json::Value as Json;
use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// With the batches and buffers of an import, that stays within 256 MiB.
const ENGINE: RocksConfig = RocksConfig {
    memtable_bytes: 16 << 20,
    block_cache_bytes: 32 << 20,
    flush_on_close: false,
};

/// The members of events that the result in JSON lists.
const LISTED: [&str; 2] = ["differs", "unsupported"];

/// Shows progress and events on standard error.
struct TerminalObserver {
    is_json: bool,
    /// Of the present step.
    display: Mutex<Option<ProgressDisplay>>,
    /// The events about single keys.
    listed: Mutex<Vec<Json>>,
}

impl TransferObserver for TerminalObserver {
    fn progress(&self, doing: &'static str, unit: ProgressUnit, done: u64, total: u64) {
        let mut display = self.display.lock();
        drop(display.take_if(|it| it.doing != doing));
        display
            .get_or_insert_with(|| ProgressDisplay::counting(doing, unit, self.is_json))
            .set(done, total);
    }

    fn event(&self, text: &str, json: Json) {
        // The next progress brings the bar back.
        drop(self.display.lock().take());
        if self.is_json {
            output::note(&json);
        } else {
            output::note(text);
        }
        if LISTED.iter().any(|name| json.get(name).is_some()) {
            self.listed.lock().push(json);
        }
    }
}

/// The result of a command that has run to its end.
pub struct TransferReport {
    pub report: Report,
    /// Otherwise it has found something wrong.
    pub is_well: bool,
}

impl From<Report> for TransferReport {
    fn from(report: Report) -> Self {
        TransferReport {
            report,
            is_well: true,
        }
    }
}

/// The first signal stops the work, which then cleans up. The second one ends the process.
fn heed_signals(stop: StopFlag) -> std::io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        for _ in 0..2 {
            tokio::select! {
                _ = interrupt.recv() => stop.set(),
                _ = terminate.recv() => stop.set(),
            }
        }
        std::process::exit(exit::REFUSED.into());
    });
    Ok(())
}

/// Runs a command, and prints its result.
pub fn run(
    is_json: bool,
    command: impl FnOnce(&TransferContext<'_>) -> Result<TransferReport>,
) -> ExitCode {
    let screen = TerminalObserver {
        is_json,
        display: Mutex::default(),
        listed: Mutex::default(),
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let mut outcome = runtime.map_err(Error::from).and_then(|runtime| {
        let process = TransferContext {
            runtime: runtime.handle().clone(),
            observer: &screen,
            stop: StopFlag::default(),
        };
        let heeded = runtime.block_on(async { heed_signals(process.stop.clone()) });
        let outcome = heeded.map_err(Error::from).and_then(|()| command(&process));
        runtime.shutdown_background();
        outcome
    });
    drop(screen.display.into_inner());
    let listed = screen.listed.into_inner();
    if let (Ok(done), false) = (&mut outcome, listed.is_empty()) {
        done.report.1["listed"] = listed.into();
    }
    finish(is_json, outcome)
}

/// Prints the result of a command, or its error, and returns the exit status.
pub fn finish(is_json: bool, outcome: Result<TransferReport>) -> ExitCode {
    let printed = outcome.and_then(|TransferReport { report, is_well }| {
        let (text, json) = report;
        let printed = output::print(if is_json { format!("{json:#}") } else { text });
        printed.map(|()| is_well).map_err(Error::Refused)
    });
    match printed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(exit::REFUSED),
        Err(error) => {
            output::note(format_args!("rangekv: {error}"));
            ExitCode::from(match error {
                Error::Refused(_) => exit::REFUSED,
                Error::Unavailable(_) | Error::Gap(_) => exit::UNAVAILABLE,
            })
        }
    }
}

/// Opens a directory, and locks it for as long as the file is open. Fails if a process has done so.
fn lock(directory: &Path) -> std::io::Result<File> {
    let file = File::open(directory)?;
    file.try_lock()?;
    Ok(file)
}

/// Runs `work` with a new directory inside `parent`, which is removed afterwards. So are those that killed processes have left.
pub fn with_scratch<T>(
    parent: Option<&Path>,
    work: impl FnOnce(ScratchSpace<'_>) -> Result<T>,
) -> Result<T> {
    const PREFIX: &str = "rangekv-transfer-";
    const ENGINE_FOLDER: &str = "engine";
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let failed = |error: &dyn std::fmt::Display| {
        Error::Refused(format!("--scratch '{}': {error}", parent.display()))
    };
    let entries = std::fs::read_dir(&parent).map_err(|error| failed(&error))?;
    for entry in entries.flatten() {
        // A process locks its directory before it makes the engine there.
        let is_scratch = entry.file_name().to_string_lossy().starts_with(PREFIX)
            && entry.path().join(ENGINE_FOLDER).exists();
        if is_scratch && lock(&entry.path()).is_ok() {
            // It may be another user's.
            drop(std::fs::remove_dir_all(entry.path()));
        }
    }
    let directory = tempfile::Builder::new()
        .prefix(PREFIX)
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir_in(&parent);
    let directory = directory.map_err(|error| failed(&error))?;
    let _locked = lock(directory.path()).map_err(|error| failed(&error))?;
    let engine = RocksEngine::open(&directory.path().join(ENGINE_FOLDER), &ENGINE)
        .map_err(|error| failed(&error))?;
    work(ScratchSpace {
        directory: directory.path(),
        engine: &engine,
    })
}
