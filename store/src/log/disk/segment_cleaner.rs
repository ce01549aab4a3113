//! Renames and removes segments that the log no longer needs, on a thread of its own.
//!
//! Each of these steps syncs the directory, and a removal may wait for the device to discard 16 MiB. Nobody needs them
//! durable soon: a segment that a crash brings back is replayed once more. But they must become durable in their order,
//! since the segments on disk have no gaps.

#![allow(
    clippy::disallowed_methods,
    reason = "the shell: owns files and a thread"
)]

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

/// An operation on a file.
pub(super) enum FileJob {
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

/// Does background jobs in their order. Dropping it waits for them.
pub(super) struct FileJobThread {
    jobs: Option<Sender<FileJob>>,
    /// A message for each background job that is durable. The thread ends at its first error.
    done: Receiver<()>,
    thread: Option<JoinHandle<io::Result<()>>>,
    given: u64,
    ended: u64,
}

impl FileJobThread {
    /// Starts the thread for the files in `dir`.
    pub fn start(dir: &Path) -> io::Result<Self> {
        let dir = File::open(dir)?;
        let ((jobs, to_do), (report, done)) = (channel(), channel());
        let run = move || {
            for job in to_do {
                match job {
                    FileJob::Rename(from, to) => fs::rename(from, to)?,
                    FileJob::Remove(path) => fs::remove_file(path)?,
                }
                dir.sync_all()?;
                report.send(()).map_err(io::Error::other)?;
            }
            Ok(())
        };
        let thread = std::thread::Builder::new().name("log-janitor".into());
        Ok(FileJobThread {
            jobs: Some(jobs),
            done,
            thread: Some(thread.spawn(run)?),
            given: 0,
            ended: 0,
        })
    }

    /// Hands a background job over, and returns its number. The error is that of an earlier background job.
    pub fn give(&mut self, job: FileJob) -> io::Result<u64> {
        self.ended += self.done.try_iter().count() as u64;
        self.given += 1;
        match self.jobs.as_ref().map(|jobs| jobs.send(job)) {
            Some(Ok(())) => Ok(self.given),
            _ => Err(self.failure()),
        }
    }

    /// Waits until the background job of this number is durable.
    pub fn wait_for(&mut self, number: u64) -> io::Result<()> {
        while self.ended < number {
            self.done.recv().map_err(|_| self.failure())?;
            self.ended += 1;
        }
        Ok(())
    }

    /// Waits until all background jobs are durable.
    pub fn wait(&mut self) -> io::Result<()> {
        self.wait_for(self.given)
    }

    fn end(&mut self) -> io::Result<()> {
        self.jobs = None;
        let ended = self.thread.take().map(JoinHandle::join);
        ended.map_or(Ok(()), |ended| ended.expect("background jobs do not panic"))
    }

    fn failure(&mut self) -> io::Error {
        let error = self.end().err();
        error.unwrap_or_else(|| io::Error::other("an old segment could not be removed"))
    }
}

impl Drop for FileJobThread {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::warn!(%error, "an old log segment could not be removed");
        }
    }
}
