//! A private `redis-server`, on a Unix socket in a directory of its own.

use bytes::Bytes;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Why a test is skipped unless [`is_current`].
pub const NOT_CURRENT: &str = "needs Redis 8.8 from conda-forge";

/// Whether `redis-server` is of version 8.8 or newer, as the one that `./x` installs. False if there is none.
pub fn is_current() -> bool {
    static IS_CURRENT: OnceLock<bool> = OnceLock::new();
    *IS_CURRENT.get_or_init(|| {
        let Ok(told) = Command::new("redis-server").arg("--version").output() else {
            return false;
        };
        let told = String::from_utf8(told.stdout).expect("text");
        let version = told.split_once("v=").expect("a version").1;
        let mut numbers = version.split('.').map(str::parse::<u32>);
        let mut next = || numbers.next().expect("two numbers").expect("a number");
        (next(), next()) >= (8, 8)
    })
}

/// Dropping it ends the process and removes its directory.
pub struct Server {
    process: Child,
    directory: PathBuf,
    stream: BufReader<UnixStream>,
    other: BufReader<UnixStream>,
    replica: Option<BufReader<UnixStream>>,
}

impl Server {
    /// Starts a server and connects to it. Fails if there is no `redis-server`.
    pub fn start() -> std::io::Result<Server> {
        const START_SECONDS_MAX: u64 = 30;
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let (process, number) = (std::process::id(), STARTED.fetch_add(1, Relaxed));
        let name = format!("rangekv-differential-{process}-{number}");
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&directory)?;
        let socket = directory.join("s");
        let mut process = Command::new("redis-server")
            .args(["--port", "0", "--save", "", "--appendonly", "no"])
            .args(["--repl-diskless-sync", "no"])
            .arg("--unixsocket")
            .arg(&socket)
            .arg("--dir")
            .arg(&directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let deadline = Instant::now() + Duration::from_secs(START_SECONDS_MAX);
        loop {
            match UnixStream::connect(&socket) {
                Ok(stream) => {
                    let other = UnixStream::connect(&socket)?;
                    return Ok(Server {
                        process,
                        directory,
                        stream: BufReader::new(stream),
                        other: BufReader::new(other),
                        replica: None,
                    });
                }
                Err(error) if Instant::now() > deadline => {
                    process.kill()?;
                    process.wait()?;
                    return Err(error);
                }
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }

    /// Swaps the connection in use with the other one.
    pub fn change_connection(&mut self) {
        std::mem::swap(&mut self.stream, &mut self.other);
    }

    /// Reads a reply, or a message to a subscriber.
    pub fn read(&mut self) -> Bytes {
        let mut reply = Vec::new();
        read_reply(&mut self.stream, &mut reply);
        reply.into()
    }

    /// Connects as a replica, unless that was done before. The snapshot is skipped.
    pub fn attach_replica(&mut self) {
        if self.replica.is_some() {
            return;
        }
        let mut stream = BufReader::new(UnixStream::connect(self.directory.join("s")).unwrap());
        stream.get_mut().write_all(b"PSYNC ? -1\r\n").unwrap();
        let mut lines = (&mut stream).lines().map(Result::unwrap);
        let length = lines.find_map(|line| line.strip_prefix('$')?.parse().ok());
        stream.read_exact(&mut vec![0; length.unwrap()]).unwrap();
        self.replica = Some(stream);
    }

    /// Reads the next command of the replication stream.
    pub fn read_replicated(&mut self) -> Bytes {
        let mut command = Vec::new();
        read_reply(self.replica.as_mut().expect("it is attached"), &mut command);
        command.into()
    }

    /// Empties the server, and sets the protocol version and the database.
    pub fn reset(&mut self, protocol: u8, db: u8) {
        let words = |text: String| text.split(' ').map(|word| word.to_owned().into()).collect();
        self.run(&[
            words(format!("HELLO {protocol}")),
            words("FLUSHALL".to_owned()),
            words(format!("SELECT {db}")),
        ]);
    }

    /// Sends all commands at once; returns the replies as bytes.
    pub fn run(&mut self, commands: &[Vec<Bytes>]) -> Vec<Bytes> {
        let mut out = Vec::new();
        for command in commands {
            out.extend(format!("*{}\r\n", command.len()).bytes());
            for arg in command {
                out.extend(format!("${}\r\n", arg.len()).bytes());
                out.extend_from_slice(arg);
                out.extend_from_slice(b"\r\n");
            }
        }
        self.stream.get_mut().write_all(&out).unwrap();
        let read = |_| {
            let mut reply = Vec::new();
            read_reply(&mut self.stream, &mut reply);
            reply.into()
        };
        commands.iter().map(read).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Nothing can be done about a failure here, and the directory is temporary anyway.
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Reads one whole reply into `reply`.
fn read_reply(from: &mut impl BufRead, reply: &mut Vec<u8>) {
    let start = reply.len();
    from.read_until(b'\n', reply).unwrap();
    let line = String::from_utf8_lossy(&reply[start..]).into_owned();
    let length = || line[1..].trim_end().parse::<i64>().unwrap();
    let elements = match line.as_bytes().first() {
        Some(b'$' | b'=') if length() >= 0 => {
            let body = reply.len();
            let size = length() as usize;
            reply.resize(body + size + 2, 0);
            from.read_exact(&mut reply[body..]).unwrap();
            0
        }
        Some(b'*' | b'~' | b'>') => length().max(0),
        Some(b'%') => length() * 2,
        Some(_) => 0,
        None => panic!("the server closed the connection"),
    };
    for _ in 0..elements {
        read_reply(from, reply);
    }
}
