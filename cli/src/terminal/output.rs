//! Results on standard output, and messages on standard error. Unlike `println!`, nothing here panics at a closed pipe or a full disk.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fmt::Display;
use std::io::{self, Write};

/// Prints `result` and a line end. A reader that has read enough (`| head`) is no error.
pub fn print(result: impl Display) -> Result<(), String> {
    let mut out = io::stdout().lock();
    match writeln!(out, "{result}").and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(format!("can't write to standard output: {error}"))
        }
        _ => Ok(()),
    }
}

/// Prints `message` and a line end on standard error. If that fails, the command goes on, since there is no other place to say so.
pub fn note(message: impl Display) {
    prompt(format_args!("{message}\n"));
}

/// As [`note`], without a line end.
pub fn prompt(message: impl Display) {
    _ = io::stderr().write_all(message.to_string().as_bytes());
}

/// Whether standard output is a pipe whose reader has ended.
pub fn is_unread() -> bool {
    let stdout = io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    let result = poll(&mut polled, Some(&Timespec::default()));
    result.is_ok() && polled[0].revents().contains(PollFlags::ERR)
}
