//! Helpers for the program's commands: refusals of a command line, addresses as they are typed, and results
//! on standard output.

pub mod address;
pub mod output;

use std::fmt;
use std::process::ExitCode;

/// A command line that makes no sense; the message quotes what, and says what is expected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);

impl UsageError {
    /// Prints the message as clap prints its own, with clap's exit status.
    pub fn exit(&self) -> ExitCode {
        output::note(format_args!(
            "error: {self}\n\nFor more information, try '--help'."
        ));
        ExitCode::from(2)
    }
}

/// The exit status of a command. An error is printed on standard error.
pub fn exit_code(result: Result<(), impl fmt::Display>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::note(format_args!("rangekv: {error}"));
            ExitCode::FAILURE
        }
    }
}
