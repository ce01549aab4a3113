//! Runs `rangekv export` for a client of this node, as a process of its own.
//!
//! An export sorts the data in an engine, and an engine ends its process when a disk fails. That must not be the node's. The files lie in
//! the data directory, and the export is ended before they would fill its disk.

use crate::options::NodeOptions;
use crate::running_node::RunningNode;
use crate::worker_threads::disk_space::free_bytes;
use parking_lot::Mutex;
use rangekv_node::admin::wire::JobProgress;
use rangekv_store::unless_absent;
use serde_json::Value as Json;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const FILE: &str = "dump.rdb";
const LOG: &str = "log";

/// The node looks after the process this often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `rangekv export` as a child process, for a client of this node.
pub struct ExportRunner {
    /// One export at a time uses it.
    directory: Mutex<PathBuf>,
    /// That of `--secure`.
    certificates: Option<PathBuf>,
    /// So much of the disk stays free.
    free_bytes_min: u64,
}

/// Is killed when it is dropped.
struct ExportProcess(Child);

impl Drop for ExportProcess {
    fn drop(&mut self) {
        // Both fail only if it has been waited for.
        drop((self.0.kill(), self.0.wait()));
    }
}

fn remove(directory: &Path) {
    if let Err(error) = unless_absent(fs::remove_dir_all(directory)) {
        tracing::warn!(%error, directory = %directory.display(), "the files of an export stay");
    }
}

/// How far the export that was given the path `file` is in its present step; `None` = it has not said so yet.
pub fn progress(file: &Path) -> Option<JobProgress> {
    let log = fs::read_to_string(file.with_file_name(LOG)).ok()?;
    let line: Json = serde_json::from_str(log.lines().next_back()?).ok()?;
    [("bytes", "bytes"), ("keys", "items")]
        .into_iter()
        .find_map(|(member, unit)| {
            let number = |name| line[format!("{name}_{member}")].as_u64();
            let done = number("done")?;
            // A total that is not known is reported as equal to `done`.
            let total = number("total").filter(|total| *total > done);
            Some(JobProgress::new(done, total.unwrap_or(0), unit))
        })
}

impl ExportRunner {
    /// Removes what an earlier process has left.
    pub fn new(options: &NodeOptions) -> ExportRunner {
        let directory = options.data_dir.join("export-scratch");
        if !options.is_throwaway {
            remove(&directory);
        }
        ExportRunner {
            directory: Mutex::new(directory),
            certificates: options.secure.as_ref().map(|it| it.dir.0.clone()),
            free_bytes_min: options.disk_reserve_bytes.saturating_mul(2),
        }
    }

    /// Runs the export that `flags` asks for, after those that came before. It is given a path that it may write. `is_wanted` is
    /// asked again and again. Returns the export's result, and the file at that path if there is one. The error is for people.
    pub fn run(
        &self,
        node: &RunningNode,
        flags: impl FnOnce(&mut Command, &Path),
        is_wanted: &mut dyn FnMut() -> bool,
    ) -> Result<(Json, Option<File>), String> {
        if node.is_throwaway {
            return Err("a throwaway node has no directory in which to make it".into());
        }
        let directory = loop {
            match self.directory.try_lock_for(POLL_INTERVAL) {
                Some(directory) => break directory,
                None if is_wanted() => {}
                None => return Err("nobody waits for it".into()),
            }
        };
        // It is this program, even if an upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.args(["export", "--json", "--of-node", &node.identity.name]);
        command.args(["--endpoints", &node.membership.addresses.grpc]);
        command
            .arg("--scratch")
            .arg(&*directory)
            .env_remove("RANGEKV_TOKEN")
            .env_remove("RANGEKV_SECURE");
        if let Some(certificates) = &self.certificates {
            command.arg("--secure").arg(certificates);
        }
        flags(&mut command, &directory.join(FILE));
        let done = self.watch(command, &directory, is_wanted);
        let file = File::open(directory.join(FILE)).ok();
        remove(&directory);
        Ok((done.map_err(|error| error.to_string())?, file))
    }

    fn watch(
        &self,
        mut command: Command,
        directory: &Path,
        is_wanted: &mut dyn FnMut() -> bool,
    ) -> io::Result<Json> {
        fs::create_dir_all(directory)?;
        let (result, log) = (directory.join("result"), directory.join(LOG));
        command
            .stdin(Stdio::null())
            .stdout(File::create(&result)?)
            .stderr(File::create(&log)?);
        let mut process = ExportProcess(command.spawn()?);
        let status = loop {
            if let Some(status) = process.0.try_wait()? {
                break status;
            }
            if !is_wanted() {
                return Err(io::Error::other("nobody waits for it"));
            }
            if free_bytes(directory)? < self.free_bytes_min {
                return Err(io::Error::other(
                    "it would fill this node's disk. Run `rangekv export` on another machine",
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        if status.success() {
            return Ok(serde_json::from_slice(&fs::read(result)?)?);
        }
        let log = fs::read_to_string(log)?;
        let mut lines = log.lines().rev();
        let why = lines.find_map(|line| line.strip_prefix("rangekv: "));
        let ended = format!("its process has ended with {status}");
        Err(io::Error::other(why.unwrap_or(&ended)))
    }
}
