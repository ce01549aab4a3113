//! A connection to a Redis, whose calls block.

use super::address::RedisUrl;
use super::resp::{self, SourceReply};
use crate::{Error, Result, StopFlag};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

const CONNECT_MAX: Duration = Duration::from_secs(5);

/// A server may say nothing for so long. Redis gives its replicas the same time.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A read looks up from its wait this often.
const TICK: Duration = Duration::from_millis(100);

/// A Redis with all that it takes to reach it.
#[derive(Clone)]
pub struct SourceServer {
    /// Where it is.
    pub address: RedisUrl,
    /// For [`RedisUrl::has_tls`].
    pub tls: Option<Arc<ClientConfig>>,
    /// The password of its sentinels, if that is another one.
    pub sentinel_password: Option<Vec<u8>>,
}

trait ReadWriteStream: Read + Write + Send {}
impl<T: Read + Write + Send> ReadWriteStream for T {}

/// Gives out the data that has arrived intact before it reports a record that has not. A child process of Redis 8 sends the snapshot, and
/// its parent then closes the connection with a record that nobody can decrypt.
struct TlsSocket(StreamOwned<ClientConnection, TcpStream>);

impl Read for TlsSocket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(out);
        read.or_else(|error| match self.0.conn.reader().read(out) {
            Ok(read @ 1..) => Ok(read),
            _ => Err(error),
        })
    }
}

impl Write for TlsSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Makes the bytes that a connection sends while it reads; none = nothing is due.
pub type HeartbeatFn = Box<dyn FnMut() -> Vec<u8> + Send>;

pub struct SourceSocket {
    stream: Box<dyn ReadWriteStream>,
    pub stop: StopFlag,
    pub silence_max: Duration,
    pub heartbeat: Option<HeartbeatFn>,
}

impl Read for SourceSocket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let began = Instant::now();
        loop {
            self.stop.check().map_err(io::Error::other)?;
            if let Some(heartbeat) = &mut self.heartbeat {
                self.stream.write_all(&heartbeat())?;
            }
            match self.stream.read(out) {
                Err(it) if matches!(it.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                read => return read,
            }
            if began.elapsed() >= self.silence_max {
                let why = format!("it has said nothing for {:?}", self.silence_max);
                return Err(io::Error::new(ErrorKind::TimedOut, why));
            }
        }
    }
}

/// A blocking connection to a source Redis.
pub struct SourceConnection {
    /// `HOST:PORT`.
    pub host: String,
    pub stream: BufReader<SourceSocket>,
    /// Commands that wait for [`flush`](Self::flush).
    queued: Vec<u8>,
}

/// The lines of an `INFO`.
pub struct InfoFields(pub BTreeMap<String, String>);

impl InfoFields {
    /// Empty if there is no such line.
    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }
}

/// The error of a connection to `host`.
pub fn broken(host: &str, error: io::Error) -> Error {
    let is_tls = error.get_ref().is_some_and(|it| it.is::<rustls::Error>());
    match error.downcast() {
        Ok(own) => own,
        Err(error) if is_tls => Error::Refused(format!(
            "{host}: TLS: {error}; see --source-ca, --source-cert and --source-key"
        )),
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            Error::Refused(format!("{host}: {error}"))
        }
        Err(error) => Error::Unavailable(format!("{host}: {error}")),
    }
}

impl SourceServer {
    /// Connects to a server at `host`, without logging in.
    pub(super) fn dial(&self, host: &str, stop: &StopFlag) -> Result<SourceConnection> {
        let stream = self.stream(host).map_err(|error| broken(host, error))?;
        let socket = SourceSocket {
            stream,
            stop: stop.clone(),
            silence_max: SILENCE_MAX,
            heartbeat: None,
        };
        Ok(SourceConnection {
            host: host.to_owned(),
            stream: BufReader::with_capacity(256 << 10, socket),
            queued: Vec::new(),
        })
    }

    fn stream(&self, host: &str) -> io::Result<Box<dyn ReadWriteStream>> {
        let mut connected = Err(io::Error::new(ErrorKind::NotFound, "it has no address"));
        for address in host.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_MAX));
        }
        let mut socket = connected?;
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(SILENCE_MAX))?;
        let Some(config) = &self.tls else {
            socket.set_read_timeout(Some(TICK))?;
            return Ok(Box::new(socket));
        };
        let name = host.rsplit_once(':').map_or(host, |it| it.0);
        let name = name.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
        socket.set_read_timeout(Some(CONNECT_MAX))?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)
                .map_err(|error| match error.kind() {
                    ErrorKind::WouldBlock => io::Error::new(
                        ErrorKind::TimedOut,
                        "it does not answer in TLS; redis:// is without",
                    ),
                    _ => error,
                })?;
        }
        socket.set_read_timeout(Some(TICK))?;
        Ok(Box::new(TlsSocket(StreamOwned::new(tls, socket))))
    }

    /// Connects to a server at `host`, and logs in.
    pub(super) fn connect(&self, host: &str, stop: &StopFlag) -> Result<SourceConnection> {
        let mut connection = self.dial(host, stop)?;
        if let Some(password) = &self.address.password {
            connection.log_in(self.address.user.as_deref(), password)?;
        }
        Ok(connection)
    }
}

impl SourceConnection {
    pub fn log_in(&mut self, user: Option<&[u8]>, password: &[u8]) -> Result<()> {
        let args = [&b"AUTH"[..]].into_iter().chain(user).chain([password]);
        self.call(&Vec::from_iter(args)).map(drop)
    }

    /// Queues a command.
    pub fn send(&mut self, args: &[&[u8]]) {
        resp::encode(&mut self.queued, args);
    }

    pub fn flush(&mut self) -> Result<()> {
        let stream = &mut self.stream.get_mut().stream;
        let queued = std::mem::take(&mut self.queued);
        let written = stream.write_all(&queued).and_then(|()| stream.flush());
        written.map_err(|error| broken(&self.host, error))
    }

    /// The next reply, which may be an error.
    pub fn receive(&mut self) -> Result<SourceReply> {
        resp::read(&mut self.stream).map_err(|error| broken(&self.host, error))
    }

    /// The reply to a command, which may be an error.
    pub fn ask(&mut self, args: &[&[u8]]) -> Result<SourceReply> {
        self.send(args);
        self.flush()?;
        self.receive()
    }

    /// The reply to a command that must succeed.
    pub fn call(&mut self, args: &[&[u8]]) -> Result<SourceReply> {
        match self.ask(args)? {
            SourceReply::Error(error) => Err(self.refusal(args[0], &error)),
            reply => Ok(reply),
        }
    }

    /// The error for the server's `error` to `command`.
    pub fn refusal(&self, command: &[u8], error: &str) -> Error {
        let (name, why) = (command.escape_ascii(), error.trim_end_matches('.'));
        let text = format!("{} answers {name} with: {why}", self.host);
        match error.split(' ').next() {
            Some("LOADING" | "BUSY" | "NOMASTERLINK" | "MASTERDOWN" | "CLUSTERDOWN") => {
                Error::Unavailable(text)
            }
            kind if kind == Some("NOAUTH") || command == b"AUTH" => Error::Refused(format!(
                "{text}. Put the password into RANGEKV_SOURCE_PASSWORD, and a user into the URL: redis://USER@HOST"
            )),
            _ => Error::Refused(text),
        }
    }

    pub fn info(&mut self, section: &str) -> Result<InfoFields> {
        let reply = self.ask(&[b"INFO", section.as_bytes()])?;
        self.parse_info(reply)
    }

    /// Reads the server's reply to `INFO`.
    pub fn parse_info(&self, reply: SourceReply) -> Result<InfoFields> {
        let text = match reply {
            SourceReply::Error(error) => return Err(self.refusal(b"INFO", &error)),
            reply => reply.text(),
        };
        let lines = text.lines().filter_map(|line| line.split_once(':'));
        let fields = lines.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Ok(InfoFields(fields.collect()))
    }

    /// The server's time less that of this machine, ms. 0 if it does not tell.
    pub fn clock_ms(&mut self) -> Result<i64> {
        let (before_ms, time) = (crate::wall_ms(), self.ask(&[b"TIME"])?);
        let ours_ms = before_ms.midpoint(crate::wall_ms()) as i64;
        let part = |at: usize| time.items().get(at).and_then(SourceReply::number);
        Ok(part(0).zip(part(1)).map_or(0, |(seconds, micros)| {
            seconds * 1_000 + micros / 1_000 - ours_ms
        }))
    }
}
