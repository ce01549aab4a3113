//! The connection of a `MIGRATE` to its target.
//!
//! The target may be any program. Each reply must be an error, or exactly what Redis answers to that command. Anything
//! else ends the `MIGRATE`.

use super::MigrateError;
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::number::parse_int;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_router_redis::session::Migration;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// The target's time counts for so many bytes at once. No line of a reply is longer.
const BYTES_AT_ONCE: usize = 64 << 10;

/// The longest string in a reply: a value of 64 MiB, in a form that takes more room than ours.
const BULK_BYTES_MAX: i64 = 128 << 20;

/// The connection of a `MIGRATE` to its target. Each method passes on an error that the target answers as a [`MigrateError::Key`].
pub(super) struct TargetConnection {
    stream: BufReader<TcpStream>,
    time_max: Duration,
    pub is_valkey: bool,
}

/// A reply in RESP2.
#[derive(PartialEq, Eq, Debug)]
enum MigrateTargetReply {
    Ok,
    Queued,
    Error(String),
    Int(i64),
    Bulk(Bytes),
    Nil,
    /// The header of an array with one element, which is the next reply.
    OneElement,
}

impl TargetConnection {
    /// Logs in, and selects the database. Refuses the keys' own database in the cluster with the id `own_cluster`.
    pub async fn connect(job: &Migration, own_cluster: u64) -> Result<Self, MigrateError> {
        let time_max = Duration::from_millis(job.timeout_ms);
        let connected = within(time_max, TcpStream::connect((&job.host[..], job.port))).await;
        // Several small commands are written before their replies are read.
        let connected = connected.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
        let stream = connected.map_err(|_| broken("connecting to the client"))?;
        let mut server = TargetConnection {
            stream: BufReader::new(stream),
            time_max,
            is_valkey: false,
        };
        let info = server.greet(job).await.map_err(|refusal| match refusal {
            MigrateError::Key(error) | MigrateError::Server(error) => MigrateError::Server(error),
        })?;
        let says = |line: &str| info.lines().any(|said| said == line);
        if says(&format!("rangekv_cluster:{own_cluster:016x}"))
            && job.to_db == i64::from(job.from_db.number)
        {
            let text = "ERR The target is this cluster, and the keys are in that database already";
            return Err(MigrateError::Server(reply::error(text)));
        }
        server.is_valkey = says("server_name:valkey");
        Ok(server)
    }

    /// Returns what the target says about itself. That is nothing if the user may not ask.
    async fn greet(&mut self, job: &Migration) -> Result<String, MigrateError> {
        if !job.auth.is_empty() {
            self.send(&[&[Bytes::from_static(b"AUTH")], &job.auth[..]].concat())
                .await?;
            self.expect(MigrateTargetReply::Ok).await?;
        }
        self.send(&command("SELECT", &job.to_db.to_string().into()))
            .await?;
        self.expect(MigrateTargetReply::Ok).await?;
        self.send(&command("INFO", &Bytes::from_static(b"server")))
            .await?;
        match self.answer().await? {
            MigrateTargetReply::Bulk(info) => Ok(String::from_utf8_lossy(&info).into_owned()),
            MigrateTargetReply::Error(_) => Ok(String::new()),
            _ => Err(not_redis()),
        }
    }

    /// Sends a command, and reads no reply.
    pub async fn send(&mut self, command: &[Bytes]) -> Result<(), MigrateError> {
        let mut out = ReplyWriter::new(RespVersion::Resp2);
        out.bulks(command);
        for bytes in out.finish().chunks(BYTES_AT_ONCE) {
            let written = within(self.time_max, self.stream.write_all(bytes)).await;
            written.map_err(|_| broken("writing to target instance"))?;
        }
        Ok(())
    }

    /// Reads the reply to a `RESTORE`. `false` if the name is taken.
    pub async fn restored(&mut self) -> Result<bool, MigrateError> {
        match self.answer().await? {
            MigrateTargetReply::Ok => Ok(true),
            MigrateTargetReply::Error(error) if error.starts_with("BUSYKEY") => Ok(false),
            other => Err(unexpected(other)),
        }
    }

    /// Lets the next [`commit`](Self::commit) fail if anybody writes the key from now on.
    pub async fn watch(&mut self, key: &Bytes) -> Result<(), MigrateError> {
        self.send(&command("WATCH", key)).await?;
        self.expect(MigrateTargetReply::Ok).await
    }

    /// What `DUMP` and `PTTL` answer for a key; `None` if there is no such key.
    pub async fn read(&mut self, key: &Bytes) -> Result<Option<(Bytes, i64)>, MigrateError> {
        self.send(&command("DUMP", key)).await?;
        self.send(&command("PTTL", key)).await?;
        match (self.answer().await?, self.answer().await?) {
            (MigrateTargetReply::Bulk(payload), MigrateTargetReply::Int(ttl_ms)) => {
                Ok(Some((payload, ttl_ms)))
            }
            (MigrateTargetReply::Nil, MigrateTargetReply::Int(_)) => Ok(None),
            (other, MigrateTargetReply::Int(_)) | (_, other) => Err(unexpected(other)),
        }
    }

    /// Begins a transaction. Its command must not be sent before this has succeeded, or it would run unguarded.
    pub async fn begin(&mut self) -> Result<(), MigrateError> {
        self.send(&[Bytes::from_static(b"MULTI")]).await?;
        self.expect(MigrateTargetReply::Ok).await
    }

    /// Ends the transaction with its one command, a `RESTORE` or a `DEL`. `false` if the watched key was written.
    pub async fn commit(&mut self, command: &[Bytes]) -> Result<bool, MigrateError> {
        self.send(command).await?;
        self.send(&[Bytes::from_static(b"EXEC")]).await?;
        self.expect(MigrateTargetReply::Queued).await?;
        match self.answer().await? {
            MigrateTargetReply::Nil => return Ok(false),
            MigrateTargetReply::OneElement => {}
            other => return Err(unexpected(other)),
        }
        match self.answer().await? {
            MigrateTargetReply::Ok => Ok(true),
            MigrateTargetReply::Int(_) if command[0] == "DEL" => Ok(true),
            other => Err(unexpected(other)),
        }
    }

    async fn expect(&mut self, expected: MigrateTargetReply) -> Result<(), MigrateError> {
        match self.answer().await? {
            answer if answer == expected => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    async fn answer(&mut self) -> Result<MigrateTargetReply, MigrateError> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stream).take(BYTES_AT_ONCE as u64);
        let read = within(self.time_max, limited.read_until(b'\n', &mut line)).await;
        if read.is_err() || !line.ends_with(b"\n") {
            return Err(broken(READING));
        }
        Ok(match line.strip_suffix(b"\r\n").ok_or_else(not_redis)? {
            b"+OK" => MigrateTargetReply::Ok,
            b"+QUEUED" => MigrateTargetReply::Queued,
            b"$-1" | b"*-1" => MigrateTargetReply::Nil,
            b"*1" => MigrateTargetReply::OneElement,
            [b'-', error @ ..] => {
                MigrateTargetReply::Error(String::from_utf8_lossy(error).into_owned())
            }
            [b':', number @ ..] => {
                MigrateTargetReply::Int(parse_int(number).ok_or_else(not_redis)?)
            }
            [b'$', length @ ..] => {
                let length = parse_int(length).filter(|n| (0..=BULK_BYTES_MAX).contains(n));
                MigrateTargetReply::Bulk(self.bulk(length.ok_or_else(not_redis)? as usize).await?)
            }
            _ => return Err(not_redis()),
        })
    }

    /// Reads a string of so many bytes, and the line end behind it.
    async fn bulk(&mut self, length: usize) -> Result<Bytes, MigrateError> {
        let mut bytes = vec![0; length + 2];
        for chunk in bytes.chunks_mut(BYTES_AT_ONCE) {
            let read = within(self.time_max, self.stream.read_exact(chunk)).await;
            read.map_err(|_| broken(READING))?;
        }
        if bytes.split_off(length) != b"\r\n" {
            return Err(not_redis());
        }
        Ok(bytes.into())
    }
}

/// A command with one argument.
pub(super) fn command(name: &'static str, argument: &Bytes) -> Vec<Bytes> {
    vec![Bytes::from_static(name.as_bytes()), argument.clone()]
}

/// The refusal of a key whose name the target has already.
pub(super) fn name_is_taken() -> MigrateError {
    unexpected(MigrateTargetReply::Error(
        "BUSYKEY Target key name already exists.".into(),
    ))
}

fn unexpected(answer: MigrateTargetReply) -> MigrateError {
    let MigrateTargetReply::Error(error) = answer else {
        return not_redis();
    };
    MigrateError::Key(reply::error(&format!(
        "ERR Target instance replied with error: {error}"
    )))
}

fn not_redis() -> MigrateError {
    MigrateError::Server(reply::error(
        "ERR Target instance does not answer as Redis does",
    ))
}

const READING: &str = "reading from target instance";

fn broken(doing: &str) -> MigrateError {
    MigrateError::Server(reply::error(&format!("IOERR error or timeout {doing}")))
}

async fn within<T>(time: Duration, done: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(time, done).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::layout::keys::Database;
    use tokio::net::TcpListener;

    /// Replies to `AUTH`, `SELECT` and `INFO`.
    const GREETING: &str = "+OK\r\n+OK\r\n$0\r\n\r\n";

    /// Connects cluster 7 to a server that says this, whatever it is asked.
    async fn connect(says: &str, to_db: i64) -> Result<TargetConnection, MigrateError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let says = says.to_owned();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            stream.write_all(says.as_bytes()).await?;
            stream.shutdown().await?;
            stream.read_to_end(&mut Vec::new()).await
        });
        let job = Migration {
            host: "127.0.0.1".into(),
            port,
            from_db: Database::new(0),
            to_db,
            timeout_ms: 60_000,
            copies: false,
            replaces: false,
            auth: vec![Bytes::from_static(b"secret")],
            keys: Vec::new(),
        };
        TargetConnection::connect(&job, 7).await
    }

    #[tokio::test]
    async fn what_the_other_server_says_is_passed_on() {
        let error = |text| reply::error(&format!("ERR Target instance replied with error: {text}"));
        let refusal = connect("-WRONGPASS no\r\n", 0).await.err();
        assert_eq!(refusal, Some(MigrateError::Server(error("WRONGPASS no"))));

        let says = format!("{GREETING}+OK\r\n-BUSYKEY there\r\n-OOM full\r\n");
        let mut server = connect(&says, 0).await.unwrap();
        assert_eq!(server.restored().await, Ok(true));
        assert_eq!(server.restored().await, Ok(false));
        assert_eq!(
            server.restored().await,
            Err(MigrateError::Key(error("OOM full")))
        );
        assert_eq!(server.restored().await, Err(broken(READING)));
    }

    #[tokio::test]
    async fn only_the_replies_of_redis_confirm() {
        for line in [
            "HTTP/1.1 400 Bad Request",
            "",
            "+PONG",
            "+OK ready",
            "+QUEUED",
            ":1",
            "*1",
            "$-1",
            "$999999999999",
        ] {
            let mut server = connect(&format!("{GREETING}{line}\r\n"), 0).await.unwrap();
            assert_eq!(server.restored().await, Err(not_redis()), "{line}");
        }
        let always_ok = connect(&"+OK\r\n".repeat(9), 0).await;
        assert_eq!(always_ok.err(), Some(not_redis()));

        for (says, expected) in [
            ("+QUEUED\r\n*1\r\n+OK\r\n", Ok(true)),
            ("+QUEUED\r\n*-1\r\n", Ok(false)),
            ("+QUEUED\r\n*1\r\n:1\r\n", Err(not_redis())),
            ("+QUEUED\r\n+OK\r\n", Err(not_redis())),
            ("+OK\r\n+OK\r\n", Err(not_redis())),
        ] {
            let mut server = connect(&format!("{GREETING}{says}"), 0).await.unwrap();
            let restore = command("RESTORE", &Bytes::new());
            assert_eq!(server.commit(&restore).await, expected, "{says}");
        }
    }

    #[tokio::test]
    async fn the_target_is_known_by_what_it_says_of_itself() {
        let says = |info: &str| format!("+OK\r\n+OK\r\n${}\r\n{info}\r\n", info.len());
        let own = says("# Server\r\nrangekv_cluster:0000000000000007\r\n");
        assert!(connect(&own, 0).await.is_err());
        assert!(connect(&own, 1).await.is_ok());
        assert!(
            connect(&says("rangekv_cluster:0000000000000008\r\n"), 0)
                .await
                .is_ok()
        );
        assert!(
            connect(&says("server_name:valkey\r\n"), 0)
                .await
                .unwrap()
                .is_valkey
        );
        assert!(
            !connect("+OK\r\n+OK\r\n-NOPERM no\r\n", 0)
                .await
                .unwrap()
                .is_valkey
        );
    }
}
