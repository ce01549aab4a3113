//! A connection that a thread polls itself, with or without TLS. Its handshake is over.
//!
//! With TLS, a socket keeps the two promises of TCP that its users rely on:
//!
//! - A read that does not fill its buffer has left nothing behind. So the next bytes come with an event.
//! - Bytes that count as written are in the kernel. So there is nothing to flush.
//!
//! It asks two things in return. The first read must not wait for an event, because bytes may have come with the
//! handshake. After `WouldBlock`, the next write must begin with the same bytes, because they are encrypted already.

use crate::acceptor::fd_budget::ConnectionPermit;
use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use std::io::{self, BufRead, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};

/// A larger buffer for decrypted bytes is freed when it is empty.
const KEPT_BYTES: usize = 4 << 10;

/// An established connection, with or without TLS, that a thread polls itself. One thread may read while another one writes.
pub struct Socket {
    tcp: TcpStream,
    /// Held for one read or one write of about 64 KiB, which never blocks.
    tls: Option<Box<Mutex<TlsSession>>>,
    _permit: Option<ConnectionPermit>,
}

struct TlsSession {
    connection: rustls::Connection,
    /// Decrypted, and not yet read.
    received: BytesMut,
    /// The other side has sent its last byte.
    ended: bool,
    /// Bytes that are encrypted, and not yet reported as written.
    taken: usize,
}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Self {
        Socket::new(tcp, None, None)
    }
}

impl Socket {
    pub(crate) fn new(
        tcp: TcpStream,
        tls: Option<rustls::Connection>,
        permit: Option<ConnectionPermit>,
    ) -> Self {
        let session = |connection| TlsSession {
            connection,
            received: BytesMut::new(),
            ended: false,
            taken: 0,
        };
        let tls = tls.map(|it| Box::new(Mutex::new(session(it))));
        Socket {
            tcp,
            tls,
            _permit: permit,
        }
    }

    /// For addresses and options, not for reading or writing.
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Whether the connection is encrypted.
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// As [`TcpStream::shutdown`], for writing or for both directions.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        self.announce_end();
        self.tcp.shutdown(how)
    }

    fn announce_end(&self) {
        if let Some(session) = &self.tls {
            let mut session = session.lock();
            session.connection.send_close_notify();
            // If the socket is full or broken, the other side sees a connection that was cut.
            let _ = session.send(&self.tcp);
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.announce_end();
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tcp.as_fd()
    }
}

impl Read for &Socket {
    #[inline]
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match &self.tls {
            None => (&self.tcp).read(into),
            Some(session) => session.lock().read(&self.tcp, into),
        }
    }
}

impl Write for &Socket {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.tls {
            None => (&self.tcp).write(bytes),
            Some(session) => session.lock().write(&self.tcp, &[IoSlice::new(bytes)]),
        }
    }

    #[inline]
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.tls {
            None => (&self.tcp).write_vectored(parts),
            Some(session) => session.lock().write(&self.tcp, parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TlsSession {
    fn read(&mut self, mut tcp: &TcpStream, into: &mut [u8]) -> io::Result<usize> {
        self.collect()?;
        // The encrypted bytes pass through `into`: rustls itself would ask the kernel for 4 KiB at a time.
        while self.received.len() < into.len() && !self.ended {
            match tcp.read(into) {
                // Commands and frames say where they end, so a cut connection can't pass for a whole message.
                Ok(0) => self.ended = true,
                Ok(count) => {
                    self.decrypt(&into[..count])?;
                    if count < into.len() && !self.received.is_empty() {
                        break;
                    }
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock && !self.received.is_empty() => break,
                Err(error) => return Err(error),
            }
        }
        let count = self.received.len().min(into.len());
        self.received.copy_to_slice(&mut into[..count]);
        if self.received.is_empty() && self.received.try_reclaim(KEPT_BYTES + 1) {
            self.received = BytesMut::new();
        }
        Ok(count)
    }

    fn decrypt(&mut self, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() && !self.ended {
            self.connection.read_tls(&mut records)?;
            let processed = self.connection.process_new_packets();
            processed.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
            self.collect()?;
        }
        Ok(())
    }

    /// Takes what rustls has decrypted.
    fn collect(&mut self) -> io::Result<()> {
        let mut reader = self.connection.reader();
        while !self.ended {
            match reader.fill_buf() {
                Ok([]) => self.ended = true,
                Ok(bytes) => {
                    let count = bytes.len();
                    self.received.extend_from_slice(bytes);
                    reader.consume(count);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => self.ended = true,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn write(&mut self, tcp: &TcpStream, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.send(tcp)?;
        if self.taken == 0 {
            self.taken = self.connection.writer().write_vectored(parts)?;
            self.send(tcp)?;
        } else if self.taken > parts.iter().map(|part| part.len()).sum() {
            return Err(io::Error::other("a write was repeated with fewer bytes"));
        }
        Ok(std::mem::take(&mut self.taken))
    }

    /// Hands all that is encrypted to the kernel.
    fn send(&mut self, mut tcp: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            if self.connection.write_tls(&mut tcp)? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}
