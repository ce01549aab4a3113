//! `rangekv ctl recover`: makes ranges serve again that have lost their majority for good. Writes
//! that reached no survivor are lost.
//!
//! All stores must be stopped. [`survey`] records the contents of a data directory. [`plan`]
//! decides from the surveys of all survivors. [`apply`] carries out the plan on each survivor. All
//! survivors therefore follow the same decision, although their disks are on different machines.
//!
//! Invariants:
//! - Only ranges that can't elect a leader are changed: see [`plan`].
//! - Of each such range, the survivor with the most advanced log lives on. Its other replicas end.
//! - A plan is applied only to the state that was surveyed. Applying it twice has no further
//!   effect.
//! - If the registry itself is recovered, the lost stores are removed from it, so that they are
//!   refused if they come back.

mod apply;
mod survey;

use crate::container;
use crate::terminal::{exit_code, output};
use clap::{Args, Subcommand};
use rangekv_node::identity::DataDir;
use rangekv_node::recover::plan;
use rangekv_node::recover::survey::StoreSurvey;
use rangekv_runtime::with_causes;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The three steps of a recovery.
#[derive(Subcommand, Clone, Debug)]
pub enum RecoverCommand {
    /// Print the replicas in a stopped store's data directory, as JSON for `plan`
    Survey {
        /// The store's data directory
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Show which ranges would be recovered from which store, and what may be lost; changes nothing
    Plan(RecoverPlanArgs),
    /// Carry out a plan on the data directory of a stopped store
    Apply(RecoverApplyArgs),
}

/// See [`RecoverCommand::Plan`].
#[derive(Args, Clone, Debug)]
pub struct RecoverPlanArgs {
    /// The surveys of all surviving stores
    #[arg(required = true, value_name = "SURVEY")]
    pub surveys: Vec<PathBuf>,
    /// Stores that are gone for good, by name or number: they can never rejoin
    #[arg(long, required = true, value_delimiter = ',', value_name = "STORE,…")]
    pub lost: Vec<String>,
    /// Write the plan here, for `apply`
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

/// See [`RecoverCommand::Apply`].
#[derive(Args, Clone, Debug)]
pub struct RecoverApplyArgs {
    /// The store's data directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The file that `plan --out` has written
    #[arg(long, value_name = "FILE")]
    pub plan: PathBuf,
    /// Accept that acknowledged writes may be lost, without being asked
    #[arg(long)]
    pub yes_i_accept_data_loss: bool,
}

/// Runs one of the commands. Exit status 1 means that it was refused, and nothing was changed.
pub fn run(command: &RecoverCommand) -> ExitCode {
    let done = match command {
        RecoverCommand::Survey { data_dir } => give_back(data_dir, survey::run(data_dir)),
        RecoverCommand::Plan(args) => make_plan(args),
        RecoverCommand::Apply(args) => give_back(&args.data_dir, apply::run(args)),
    };
    let done = done.map_err(|error| with_causes(&error));
    exit_code(done.and_then(output::print))
}

/// Reads the surveys, makes and describes the plan, and writes it to a file if asked to.
fn make_plan(args: &RecoverPlanArgs) -> anyhow::Result<String> {
    let surveys = args.surveys.iter().map(|path| read(path, "survey"));
    let surveys = surveys.collect::<anyhow::Result<Vec<StoreSurvey>>>()?;
    let plan = plan::plan(&surveys, &args.lost)?;
    let mut text = plan::describe(&plan, &surveys);
    if let Some(out) = &args.out {
        let json = serde_json::to_string_pretty(&plan)?;
        std::fs::write(out, json).map_err(|e| anyhow::anyhow!("{}: {e}", out.display()))?;
        text += &format!("\nPlan {} is in {}.", plan.id(), out.display());
    }
    Ok(text)
}

/// Passes on the result of a step that has opened `data_dir`. That makes new files, even if the step fails.
fn give_back(data_dir: &Path, done: anyhow::Result<String>) -> anyhow::Result<String> {
    if DataDir::check_version(data_dir).is_err() {
        // The step was refused before it made any file.
        return done;
    }
    // The exit status must still say whether the step was carried out.
    if let Err(error) = container::give_back(data_dir) {
        let path = data_dir.display();
        output::note(format_args!(
            "rangekv: new files in {path} can't be given to its owner ({error}): run \
             `chown -R --reference={path} {path}/` before the store starts"
        ));
    }
    done
}

/// Reads a JSON file that an earlier step has written.
fn read<T: serde::de::DeserializeOwned>(path: &Path, what: &str) -> anyhow::Result<T> {
    let shown = path.display();
    let text = std::fs::read(path).map_err(|e| anyhow::anyhow!("{shown}: {e}"))?;
    serde_json::from_slice(&text).map_err(|e| anyhow::anyhow!("{shown} is not a valid {what}: {e}"))
}
