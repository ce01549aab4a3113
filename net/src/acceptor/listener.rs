//! The listening sockets of a port: TCP, and Unix sockets with their files.

use anyhow::{Context as _, ensure};
use socket2::{Domain, SockAddr, Socket, Type};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// A socket that accepts connections.
pub enum Listener {
    /// On a TCP port.
    Tcp(TcpListener),
    /// On a path, see [`Listener::unix`].
    Unix(UnixSocketFile),
}

/// A listening Unix socket. Dropping it removes its file, unless another one has taken the place.
pub struct UnixSocketFile {
    listener: UnixListener,
    path: Arc<Path>,
    inode: u64,
}

/// A connection, its peer's address, and the path of its Unix socket.
pub(super) type Arrival = (TcpStream, SocketAddr, Option<Arc<Path>>);

impl Listener {
    /// Listens at `path`, for the users whom the permission bits `mode` allow to write. It replaces the socket of a process
    /// that has ended. The error names the path: it may hold another kind of file, or a socket that is in use.
    pub fn unix(path: &Path, mode: u32) -> anyhow::Result<Listener> {
        let listen = || {
            if let Ok(found) = fs::symlink_metadata(path) {
                ensure!(found.file_type().is_socket(), "it exists, and is no socket");
                let probe = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
                match probe.connect(&SockAddr::unix(path)?) {
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                    Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error.into()),
                    _ => anyhow::bail!("another process listens on it"),
                }
                fs::remove_file(path)?;
            }
            // Nobody can connect before `listen`, so the file's first permissions let nobody in.
            let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
            socket.bind(&SockAddr::unix(path)?)?;
            fs::set_permissions(path, Permissions::from_mode(mode))?;
            socket.listen(crate::listen::BACKLOG)?;
            Ok(Listener::Unix(UnixSocketFile {
                listener: UnixListener::from_std(OwnedFd::from(socket).into())?,
                path: path.into(),
                inode: fs::symlink_metadata(path)?.ino(),
            }))
        };
        listen().with_context(|| format!("the Unix socket {} can't be listened on", path.display()))
    }

    /// A connection to a Unix socket has the type of TCP, too: the system reads, writes and polls both alike. Its peer counts
    /// as 127.0.0.1, with port 0.
    pub(super) fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Arrival>> {
        Poll::Ready(Ok(match self {
            Listener::Tcp(listener) => {
                let (tcp, address) = ready!(listener.poll_accept(context))?;
                if let Err(error) = tcp.set_nodelay(true) {
                    tracing::debug!(%error, %address, "can't set options of a connection");
                }
                (tcp, address, None)
            }
            Listener::Unix(file) => {
                let (stream, _) = ready!(file.listener.poll_accept(context))?;
                let stream = TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())?;
                (
                    stream,
                    (Ipv4Addr::LOCALHOST, 0).into(),
                    Some(file.path.clone()),
                )
            }
        }))
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Listener::Tcp(listener) => listener.as_fd(),
            Listener::Unix(file) => file.listener.as_fd(),
        }
    }
}

impl Drop for UnixSocketFile {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.inode)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "the Unix socket stays");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_socket_of_an_ended_process_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("redis.sock");
        let refusal = || format!("{:#}", Listener::unix(&path, 0o700).err().unwrap());
        fs::write(&path, "data").unwrap();
        assert!(
            refusal().ends_with("redis.sock can't be listened on: it exists, and is no socket")
        );
        fs::remove_file(&path).unwrap();
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let listener = Listener::unix(&path, 0o660).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o660);
        assert!(refusal().ends_with("another process listens on it"));
        drop(listener);
        assert!(!path.exists());
    }
}
