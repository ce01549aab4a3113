//! Helpers for the program's commands: refusals of a command line, addresses as they are typed, results
//! on standard output, and errors with their causes.

pub mod address;
pub mod output;

use std::fmt;
use std::process::ExitCode;

/// A command line that makes no sense; the message quotes what, and says what is expected.
#[derive(Debug, PartialEq, Eq)]
pub struct Invalid(pub String);

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Invalid {}

impl Invalid {
    /// Prints the message as clap prints its own, with clap's exit status.
    pub fn exit(&self) -> ExitCode {
        eprintln!("error: {self}\n\nFor more information, try '--help'.");
        ExitCode::from(2)
    }
}

/// An error and its causes, save those that the text before them contains.
pub fn with_causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !text.contains(&cause) {
            text = if text.is_empty() {
                cause
            } else {
                format!("{text}: {cause}")
            };
        }
    }
    text
}

/// The exit status of a command. An error is printed on standard error.
pub fn exit_code(result: Result<(), impl fmt::Display>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rangekv: {error}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_named_once() {
        let full = std::io::Error::other("no space");
        let error = anyhow::Error::new(full)
            .context("the log: no space")
            .context("starting");
        assert_eq!(with_causes(&error), "starting: the log: no space");
    }
}
