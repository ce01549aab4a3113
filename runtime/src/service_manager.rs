//! Tells whoever has started this process how it is: systemd by `sd_notify(3)`, or the shell that waits for a daemon.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The start has ended, and `status` says with what result. A node that waits for other machines reports that too, so that
/// `systemctl start` never depends on them.
pub fn notify_ready(status: &str) {
    notify(&format!("READY=1\nSTATUS={status}"));
}

/// The process has begun to stop.
pub fn notify_stopping() {
    notify("STOPPING=1\nSTATUS=handing over its leaders");
}

/// Does nothing unless the unit has `Type=notify`.
fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let send = || {
        let address = match socket.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            _ => SocketAddr::from_pathname(&socket)?,
        };
        UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, ?socket, "the service manager can't be notified");
    }
}

/// The two processes that [`daemonize`] leaves.
pub enum ForkSide {
    /// The first one, with all that the daemon has reported.
    Parent(String),
    /// The new one. Its parent waits until this pipe is closed.
    Daemon(File),
}

/// Forks, and gives the child a session of its own. The process must have only one thread.
#[allow(unsafe_code)]
pub fn daemonize() -> io::Result<ForkSide> {
    let (mut reader, writer) = io::pipe()?;
    // SAFETY: there is no other thread that could hold a lock.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            rustix::process::setsid()?;
            replace_stream(libc::STDIN_FILENO, &File::open("/dev/null")?)?;
            Ok(ForkSide::Daemon(OwnedFd::from(writer).into()))
        }
        _ => {
            drop(writer);
            let mut report = String::new();
            reader.read_to_string(&mut report)?;
            Ok(ForkSide::Parent(report))
        }
    }
}

/// Makes the standard stream with the number `stream` lead to `target`.
#[allow(unsafe_code)]
pub fn replace_stream(stream: i32, target: &impl AsRawFd) -> io::Result<()> {
    // SAFETY: `dup2` is atomic, so the stream is never closed for those who use it.
    match unsafe { libc::dup2(target.as_raw_fd(), stream) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
