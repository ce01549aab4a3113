//! `rangekv-relay MICROSECONDS`: a TCP relay on loopback that adds this round trip to every connection.
//!
//! `./x compare --rtt` puts it between the stores. It is not part of a release. It needs no
//! privileges, unlike `tc netem`. It has one thread, because it shares the machine with the stores.
//!
//! Standard input carries commands. Each gets one line in reply. The relay ends with its input.
//!
//! - `add HOST:PORT` listens on a new port for this target, and replies with the new address.
//! - `cut HOST:PORT` closes all connections to this target, and replies with their number.
//!
//! Invariant: bytes and the end of a stream leave in their order of arrival, and no earlier than
//! half the round trip after it. The relay does not delay TCP's handshake, and loses no packets.

#![allow(
    clippy::disallowed_methods,
    reason = "it owns sockets and a clock, see clippy.toml"
)]

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::Errno;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// A direction stops reading when it holds this much, so a slow receiver slows its sender down.
/// With a round trip of 1 ms, this bound allows 8 GiB/s.
const QUEUED_BYTES_MAX: usize = 4 << 20;
const READ_BYTES_MAX: usize = 64 << 10;
/// A connect on loopback ends at once, unless the target's backlog is full. All links wait meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// The id of standard input. An epoll token is twice an id, plus the side of a link.
const INPUT: u64 = 0;

fn main() -> io::Result<()> {
    let Some(micros) = std::env::args().nth(1).and_then(|text| text.parse().ok()) else {
        eprintln!("usage: rangekv-relay ROUND_TRIP_IN_MICROSECONDS");
        std::process::exit(2);
    };
    // By default Linux lets a timeout end 50 µs late.
    if let Err(error) = std::fs::write("/proc/self/timerslack_ns", "1") {
        eprintln!("rangekv-relay: timers keep their default slack: {error}");
    }
    Relay::new(Duration::from_micros(micros) / 2)?.run()
}

struct Relay {
    epoll: OwnedFd,
    /// Listening sockets and their targets, by id.
    listeners: BTreeMap<u64, (TcpListener, SocketAddr)>,
    links: BTreeMap<u64, RelayedConnection>,
    last_id: u64,
    /// When which link has something to send. The delay is constant, so this queue is sorted.
    timers: VecDeque<(Instant, u64)>,
    delay: Duration,
    buffer: Vec<u8>,
    /// The incomplete last line of standard input.
    input: String,
}

/// An accepted connection (side 0) and its connection to the target (side 1).
struct RelayedConnection {
    target: SocketAddr,
    sockets: [TcpStream; 2],
    /// Indexed by the side that sends.
    directions: [DelayedPipe; 2],
}

/// The bytes that travel from one socket to the other. Epoll is edge-triggered, so readiness is kept here.
#[derive(Default)]
struct DelayedPipe {
    /// Chunks with the times at which they are due. An empty chunk is the end of the stream.
    chunks: VecDeque<(Instant, Vec<u8>)>,
    queued_bytes: usize,
    /// The part of the first chunk that has been written.
    written_bytes: usize,
    readable: bool,
    /// The receiver's socket is full.
    blocked: bool,
    /// The sender has closed. No further event comes, so a short read must not end the reading.
    hung_up: bool,
    read_ended: bool,
    write_ended: bool,
}

impl Relay {
    fn new(delay: Duration) -> io::Result<Self> {
        Ok(Self {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            listeners: BTreeMap::new(),
            links: BTreeMap::new(),
            last_id: INPUT,
            timers: VecDeque::new(),
            delay,
            buffer: vec![0; READ_BYTES_MAX],
            input: String::new(),
        })
    }

    fn run(&mut self) -> io::Result<()> {
        self.watch(io::stdin(), 2 * INPUT, EventFlags::IN)?;
        let mut events = Vec::with_capacity(256);
        loop {
            let timeout = self.timers.front().map(|(due, _)| {
                let left = due.saturating_duration_since(Instant::now());
                Timespec::try_from(left).expect("a delay fits into a timespec")
            });
            match epoll::wait(&self.epoll, spare_capacity(&mut events), timeout.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            for event in events.drain(..) {
                let token = event.data.u64();
                let (id, side) = (token / 2, (token % 2) as usize);
                if let Some(link) = self.links.get_mut(&id) {
                    link.note(side, event.flags);
                    self.pump(id);
                } else if self.listeners.contains_key(&id) {
                    self.accept(id)?;
                } else if id == INPUT && !self.read_commands()? {
                    return Ok(());
                }
            }
            let now = Instant::now();
            while let Some((_, id)) = self.timers.pop_front_if(|(due, _)| *due <= now) {
                self.pump(id);
            }
        }
    }

    /// Carries out the commands that have arrived. Returns false at the end of the input.
    fn read_commands(&mut self) -> io::Result<bool> {
        let count = rustix::io::read(io::stdin(), &mut self.buffer[..])?;
        self.input += &String::from_utf8_lossy(&self.buffer[..count]);
        while let Some(end) = self.input.find('\n') {
            let line: String = self.input.drain(..=end).collect();
            println!("{}", self.execute(line.trim())?);
        }
        Ok(count > 0)
    }

    fn execute(&mut self, line: &str) -> io::Result<String> {
        let (verb, target) = line.split_once(' ').unwrap_or((line, ""));
        match (verb, target.parse::<SocketAddr>()) {
            ("add", Ok(target)) => {
                let listener = TcpListener::bind("127.0.0.1:0")?;
                listener.set_nonblocking(true)?;
                let address = listener.local_addr()?;
                self.last_id += 1;
                self.watch(&listener, 2 * self.last_id, EventFlags::IN)?;
                self.listeners.insert(self.last_id, (listener, target));
                Ok(address.to_string())
            }
            ("cut", Ok(target)) => {
                let before = self.links.len();
                self.links.retain(|_, link| link.target != target);
                Ok((before - self.links.len()).to_string())
            }
            _ => Err(io::Error::other(format!(
                "'{line}': expected 'add HOST:PORT' or 'cut HOST:PORT'"
            ))),
        }
    }

    fn accept(&mut self, id: u64) -> io::Result<()> {
        let (listener, target) = &self.listeners[&id];
        let accepted = match listener.accept() {
            Ok((socket, _)) => socket,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => return Ok(()),
            Err(error) => return Err(error),
        };
        // If the target is down, the caller sees its connection closed.
        let Ok(connected) = TcpStream::connect_timeout(target, CONNECT_TIMEOUT) else {
            return Ok(());
        };
        let link = RelayedConnection {
            target: *target,
            sockets: [accepted, connected],
            directions: Default::default(),
        };
        self.last_id += 1;
        for (side, socket) in (0..).zip(&link.sockets) {
            socket.set_nonblocking(true)?;
            socket.set_nodelay(true)?;
            let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
            self.watch(socket, 2 * self.last_id + side, flags)?;
        }
        self.links.insert(self.last_id, link);
        Ok(())
    }

    fn watch(&self, source: impl AsFd, token: u64, flags: EventFlags) -> io::Result<()> {
        epoll::add(&self.epoll, source, EventData::new_u64(token), flags).map_err(Into::into)
    }

    /// Sends what is due on a link, then reads what fits. Closes the link when both directions have ended.
    fn pump(&mut self, id: u64) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        for (side, direction) in link.directions.iter_mut().enumerate() {
            direction.send(&link.sockets[1 - side], Instant::now());
            while let Some(chunk) = direction.receive(&link.sockets[side], &mut self.buffer) {
                let due = Instant::now() + self.delay;
                direction.queued_bytes += chunk.len();
                direction.chunks.push_back((due, chunk));
                self.timers.push_back((due, id));
            }
        }
        if link.directions.iter().all(|one| one.write_ended) {
            self.links.remove(&id);
        }
    }
}

impl RelayedConnection {
    /// Records what epoll has reported for one socket.
    fn note(&mut self, side: usize, flags: EventFlags) {
        let broken = EventFlags::HUP | EventFlags::ERR;
        let from = &mut self.directions[side];
        from.hung_up |= flags.intersects(broken | EventFlags::RDHUP);
        from.readable |= from.hung_up || flags.contains(EventFlags::IN);
        if flags.intersects(broken | EventFlags::OUT) {
            self.directions[1 - side].blocked = false;
        }
    }
}

impl DelayedPipe {
    /// Reads the next chunk, if there is one and the queue has room. An error ends the stream.
    fn receive(&mut self, mut from: &TcpStream, buffer: &mut [u8]) -> Option<Vec<u8>> {
        let ended = self.read_ended || self.write_ended;
        if ended || !self.readable || self.queued_bytes >= QUEUED_BYTES_MAX {
            return None;
        }
        let count = match from.read(buffer) {
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.readable = false;
                return None;
            }
            Err(_) => 0,
        };
        // A short read has emptied the socket. Relying on that saves a system call for each message.
        self.readable = count == buffer.len() || self.hung_up;
        self.read_ended = count == 0;
        Some(buffer[..count].to_vec())
    }

    /// Writes the chunks that are due, until the socket is full.
    fn send(&mut self, mut to: &TcpStream, now: Instant) {
        while !self.blocked && !self.write_ended {
            let Some((_, chunk)) = self.chunks.front().filter(|(due, _)| *due <= now) else {
                return;
            };
            if chunk.is_empty() {
                // This fails only if the receiver is gone, and the other direction notices that.
                let _ = to.shutdown(Shutdown::Write);
                self.write_ended = true;
                return;
            }
            match to.write(&chunk[self.written_bytes..]) {
                Ok(count) => self.written_bytes += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.blocked = true,
                Err(_) => self.write_ended = true,
            }
            if self.written_bytes == chunk.len() {
                self.queued_bytes -= chunk.len();
                self.written_bytes = 0;
                self.chunks.pop_front();
            }
        }
    }
}
