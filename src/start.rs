//! `rangekv start`: the process's runtime, logging and signals around a node.

use super::process::ShutdownMode;
use rangekv_cli::terminal::exit_code;
use rangekv_router_redis::server::THREADS as REDIS_THREADS;
use rangekv_runtime::log::{LogFormat, StdioLogFiles, log};
use rangekv_runtime::memory::disable_huge_pages;
use rangekv_runtime::options::{ENDS_WITH_PARENT, NodeOptions};
use rangekv_runtime::snapshots::receive::THREADS as SNAPSHOT_THREADS;
use rangekv_runtime::with_causes;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Name of the runtime's threads.
const IO_THREADS: &str = "io";

/// Runs a node until it is told to stop.
pub trait NodeRunner: AsyncFnOnce(watch::Receiver<ShutdownMode>) -> anyhow::Result<()> {}
impl<F: AsyncFnOnce(watch::Receiver<ShutdownMode>) -> anyhow::Result<()>> NodeRunner for F {}

/// Runs a node until SIGTERM or SIGINT. A second signal skips moving leaders away. SIGHUP reopens the log; with
/// `--secure`, [`CredentialWatcher`](rangekv_runtime::secure::reload::CredentialWatcher) hears it as well.
pub fn start(options: &NodeOptions, log_format: LogFormat, run: impl NodeRunner) -> ExitCode {
    log(log_format);
    end_with_panics_of_threads();
    keep_files_from_others();
    options.limit_memory();
    disable_huge_pages();
    if std::env::var_os(ENDS_WITH_PARENT).is_some() {
        let signal = Some(rustix::process::Signal::TERM);
        if let Err(error) = rustix::process::set_parent_process_death_signal(signal) {
            tracing::warn!(%error, "this process may outlive its parent");
        }
    }
    let ended = block_on(options, run).map_err(|error| with_causes(&error));
    rangekv_runtime::log::flush();
    exit_code(ended)
}

/// Makes the files of this process unreadable for other users and groups. They hold all data, and the secrets of access keys.
fn keep_files_from_others() {
    use rustix::{fs::Mode, process::umask};
    umask(umask(Mode::empty()) | Mode::RWXG | Mode::RWXO);
}

/// A panic of a thread of ours is a broken invariant, or leaves work undone for ever: the
/// process ends, and others take over. A panic of one connection's task or turn ends that
/// connection, and one of a received snapshot that snapshot. One in search fails a document or a query.
fn end_with_panics_of_threads() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        rangekv_runtime::log::flush();
        report(panic);
        match std::thread::current().name() {
            Some(IO_THREADS | REDIS_THREADS | SNAPSHOT_THREADS) => {}
            _ if rangekv_model::meter::is_contained() => {}
            _ => std::process::abort(),
        }
    }));
}

fn block_on(options: &NodeOptions, run: impl NodeRunner) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(options.runtime_threads())
        .thread_name(IO_THREADS)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut term = signal(SignalKind::terminate())?;
        let mut int = signal(SignalKind::interrupt())?;
        let (mut hangup, files) = (signal(SignalKind::hangup())?, StdioLogFiles::find());
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                tokio::task::block_in_place(|| files.reopen());
                tracing::info!("SIGHUP: the log goes on here");
            }
        });
        let (stop, stopped) = watch::channel(ShutdownMode::No);
        tokio::spawn(async move {
            for mode in [ShutdownMode::Gracefully, ShutdownMode::AtOnce] {
                tokio::select! {
                    _ = term.recv() => {}
                    _ = int.recv() => {}
                }
                stop.send_replace(mode);
            }
        });
        run(stopped).await
    })
}
