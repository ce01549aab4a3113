//! Drives the connections of one thread, in an epoll loop.
//!
//! The generator shares the machine with the servers that it measures, so requests must be cheap. A
//! request costs one `write`, one `read` and its share of an `epoll_wait`, and allocates nothing.
//! Requests are encoded into one buffer per connection. Replies are read into one buffer per thread
//! and scanned there. Epoll is level-triggered, so one `read` per event is enough.
//!
//! When a connection breaks, its requests in flight fail, and it is opened again after a pause. A
//! run can therefore measure a failover instead of ending with it.

use super::cluster::SlotOwners;
use super::pace::{AdmittedRequest, RequestPacer, nanos};
use super::resp::{ReplyScanner, RespReplyKind};
use super::results::BenchResults;
use super::task_driver::CONNECT_DEADLINE;
use super::workload::{Op, RequestGenerator};
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fd::OwnedFd;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pause before a broken connection is opened again.
const RECONNECT_AFTER: Duration = Duration::from_millis(100);
/// How often timeouts and pauses are checked.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(20);
/// Size of the read buffer. Large enough for the replies to one pipeline in most runs.
const READ_BYTES_MAX: usize = 64 * 1024;
/// Greatest number of events that one wait returns.
const EVENTS_MAX: usize = 256;

/// The work of one thread.
pub struct RespDriver {
    /// The server of each connection. The connections of one client are next to each other.
    pub endpoints: Vec<SocketAddr>,
    /// Which of a client's connections serves a slot. `None` = each client has only one.
    pub owners: Option<Arc<SlotOwners>>,
    /// The database of all connections.
    pub database: u8,
    pub requests: RequestGenerator,
    /// When requests are due, and when the run ends.
    pub pace: RequestPacer,
    /// Whether requests are due by the clock, rather than when their client is free.
    pub open_loop: bool,
    /// Greatest number of requests in flight per client.
    pub pipeline: usize,
    /// A request without a reply fails after this time.
    pub timeout: Duration,
}

/// Established connections, and the state of their run.
pub struct RespEventLoop {
    driver: RespDriver,
    poll: Poll,
    connections: Vec<RespConnection>,
    tally: BenchResults,
    start: Instant,
    housekeeping_at: u64,
    clients: Vec<RespClientState>,
    /// Clients that can send a request, the longest-waiting first.
    idle: VecDeque<usize>,
}

struct RespConnection {
    endpoint: SocketAddr,
    link: SocketState,
    scanner: ReplyScanner,
    in_flight: VecDeque<InFlightRequest>,
    out: Vec<u8>,
    /// Number of bytes of `out` that were already sent.
    out_sent: usize,
    /// Whether epoll also reports when the socket can be written.
    watches_write: bool,
}

#[derive(Clone, Copy, Default)]
struct RespClientState {
    /// Number of requests in flight on all of the client's connections.
    in_flight: usize,
    /// Whether the client is in the queue `RespEventLoop::idle`.
    queued: bool,
}

enum SocketState {
    Up(Socket),
    Connecting(Socket, /* give up at */ u64),
    Down(/* try again at */ u64),
}

struct InFlightRequest {
    op: Op,
    replies_left: usize,
    /// The first error among the replies so far. It fails the request, whatever the later commands answer.
    error: Option<Box<[u8]>>,
    request: AdmittedRequest,
    sent_at: u64,
}

struct Poll {
    epoll: OwnedFd,
}

impl RespDriver {
    /// Number of connections of each client.
    fn per_client(&self) -> usize {
        self.owners.as_ref().map_or(1, |owners| owners.nodes.len())
    }

    /// Blocks until a new connection is in its database, so that no request reaches another one.
    fn select(&self, mut socket: &Socket) -> io::Result<()> {
        if self.database == 0 {
            return Ok(());
        }
        let (command, mut reply) = (format!("SELECT {}", self.database), String::new());
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(self.timeout))?;
        socket.write_all(format!("{command}\r\n").as_bytes())?;
        BufReader::new(socket).read_line(&mut reply)?;
        if reply != "+OK\r\n" {
            return Err(io::Error::other(format!("{command} got {reply:?}")));
        }
        socket.set_nonblocking(true)
    }

    /// Opens all connections. An error names the server that can't be reached.
    pub fn connect(self) -> Result<RespEventLoop, String> {
        let poll = Poll::new().map_err(|error| format!("can't make an epoll: {error}"))?;
        let mut connections = Vec::new();
        for (index, &endpoint) in self.endpoints.iter().enumerate() {
            let failed = |error| format!("can't connect to {endpoint}: {error}");
            let socket = connect_blocking(endpoint).map_err(failed)?;
            self.select(&socket).map_err(failed)?;
            poll.add(&socket, index, EventFlags::IN).map_err(failed)?;
            connections.push(RespConnection {
                endpoint,
                link: SocketState::Up(socket),
                scanner: ReplyScanner::default(),
                in_flight: VecDeque::with_capacity(self.pipeline),
                out: Vec::new(),
                out_sent: 0,
                watches_write: false,
            });
        }
        Ok(RespEventLoop {
            tally: BenchResults::new(self.pace.warm_at()),
            idle: VecDeque::with_capacity(connections.len()),
            clients: vec![RespClientState::default(); connections.len() / self.per_client()],
            driver: self,
            poll,
            connections,
            start: Instant::now(),
            housekeeping_at: 0,
        })
    }
}

impl RespEventLoop {
    /// Runs the load. Times count from `start`, which all threads of a run share.
    pub fn run(mut self, start: Instant) -> Result<BenchResults, String> {
        self.start = start;
        let mut buffer = vec![0; READ_BYTES_MAX];
        let mut events = Vec::with_capacity(EVENTS_MAX);
        for client in 0..self.clients.len() {
            self.make_idle(client);
        }
        loop {
            let now = self.now();
            if now >= self.housekeeping_at {
                self.keep_house(now);
                self.housekeeping_at = now + nanos(HOUSEKEEPING_INTERVAL);
            }
            self.dispatch();
            if self.is_over(now) {
                return Ok(self.tally);
            }
            let wake_at = match self.driver.pace.next_due_at() {
                Some(due_at) if !self.idle.is_empty() => due_at.min(self.housekeeping_at),
                _ => self.housekeeping_at,
            };
            self.poll
                .wait(&mut events, wake_at.saturating_sub(self.now()))
                .map_err(|error| format!("can't wait for the connections: {error}"))?;
            for event in &events {
                self.on_event(event.data.u64() as usize, event.flags, &mut buffer);
            }
        }
    }

    fn now(&self) -> u64 {
        nanos(self.start.elapsed())
    }

    /// Assigns due requests to clients that can send them, and sends them.
    fn dispatch(&mut self) {
        if self.driver.open_loop {
            let mut now = self.now();
            while let Some(&client) = self.idle.front() {
                let Some(request) = self.driver.pace.admit(now) else {
                    break;
                };
                self.idle.pop_front();
                self.clients[client].queued = false;
                self.enqueue(client, request, now);
                self.make_idle(client);
                self.flush_all(client);
                now = self.now();
            }
        } else {
            while let Some(client) = self.idle.pop_front() {
                self.clients[client].queued = false;
                self.fill(client);
            }
        }
    }

    /// Closed loop: gives a client as many requests as it may have in flight, and sends them.
    fn fill(&mut self, client: usize) {
        let now = self.now();
        for _ in 0..self.driver.pipeline {
            match self.driver.pace.admit(now) {
                Some(request) => self.enqueue(client, request, now),
                None => break,
            }
        }
        self.flush_all(client);
    }

    fn enqueue(&mut self, client: usize, request: AdmittedRequest, sent_at: u64) {
        let drawn = self.driver.requests.draw();
        let owners = self.driver.owners.as_ref();
        let owner = owners.map_or(0, |o| o.of(self.driver.requests.slot(drawn)));
        let index = client * self.driver.per_client() + owner;
        let connection = &mut self.connections[index];
        self.driver.requests.encode_resp(drawn, &mut connection.out);
        connection.in_flight.push_back(InFlightRequest {
            op: drawn.op,
            replies_left: self.driver.requests.replies,
            error: None,
            request,
            sent_at,
        });
        self.clients[client].in_flight += 1;
    }

    fn connections_of(&self, client: usize) -> Range<usize> {
        let count = self.driver.per_client();
        client * count..(client + 1) * count
    }

    /// Adds a client to the queue if it can send a request.
    fn make_idle(&mut self, client: usize) {
        let is_up = |c: &RespConnection| matches!(c.link, SocketState::Up(_));
        let own = self.connections_of(client);
        let up = self.connections[own].iter().all(is_up);
        let RespClientState { in_flight, queued } = &mut self.clients[client];
        let room = if self.driver.open_loop {
            *in_flight < self.driver.pipeline
        } else {
            *in_flight == 0
        };
        if room && !*queued && up {
            *queued = true;
            self.idle.push_back(client);
        }
    }

    fn flush_all(&mut self, client: usize) {
        for index in self.connections_of(client) {
            if !self.connections[index].out.is_empty() {
                self.flush(index);
            }
        }
    }

    fn flush(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        let SocketState::Up(socket) = &connection.link else {
            return;
        };
        while connection.out_sent < connection.out.len() {
            match (&*socket).write(&connection.out[connection.out_sent..]) {
                Ok(0) => return self.break_up(index, "CONNECTION", "closed while writing"),
                Ok(sent) => connection.out_sent += sent,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return self.break_up(index, "CONNECTION", &error.to_string()),
            }
        }
        let blocked = connection.out_sent < connection.out.len();
        if !blocked {
            connection.out.clear();
            connection.out_sent = 0;
        }
        if blocked != connection.watches_write {
            connection.watches_write = blocked;
            let mut flags = EventFlags::IN;
            flags.set(EventFlags::OUT, blocked);
            if let Err(error) = self.poll.modify(socket, index, flags) {
                self.break_up(index, "CONNECTION", &error.to_string());
            }
        }
    }

    fn on_event(&mut self, index: usize, flags: EventFlags, buffer: &mut [u8]) {
        match &self.connections[index].link {
            SocketState::Up(_) => {
                if flags.contains(EventFlags::OUT) {
                    self.flush(index);
                }
                if flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
                    self.receive(index, buffer);
                }
            }
            SocketState::Connecting(socket, _) => match socket.take_error() {
                Ok(None) => self.finish_connecting(index),
                Ok(Some(error)) | Err(error) => {
                    self.break_up(index, "CONNECT", &error.to_string());
                }
            },
            SocketState::Down(_) => {}
        }
    }

    fn receive(&mut self, index: usize, buffer: &mut [u8]) {
        let connection = &mut self.connections[index];
        let SocketState::Up(socket) = &connection.link else {
            return;
        };
        let received = match (&*socket).read(buffer) {
            Ok(0) => return self.break_up(index, "CONNECTION", "closed by the server"),
            Ok(received) => received,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            Err(error) if error.kind() == ErrorKind::Interrupted => return,
            Err(error) => return self.break_up(index, "CONNECTION", &error.to_string()),
        };
        let now = nanos(self.start.elapsed());
        let (tally, in_flight) = (&mut self.tally, &mut connection.in_flight);
        let client = index / self.driver.per_client();
        let client_in_flight = &mut self.clients[client].in_flight;
        let mut surplus = false;
        let on_reply = |reply: RespReplyKind<'_>| match in_flight.pop_front() {
            Some(mut sent) if sent.replies_left > 1 => {
                sent.replies_left -= 1;
                if let RespReplyKind::Error(text) = reply {
                    sent.error.get_or_insert_with(|| text.into());
                }
                in_flight.push_front(sent);
            }
            Some(sent) => {
                *client_in_flight -= 1;
                record(tally, &sent, reply, now);
            }
            None => surplus = true,
        };
        if let Err(error) = connection.scanner.feed(&buffer[..received], on_reply) {
            return self.break_up(index, "PROTOCOL", &error);
        }
        if surplus || (connection.in_flight.is_empty() && !connection.scanner.is_between_replies())
        {
            return self.break_up(index, "PROTOCOL", "a reply that nobody asked for");
        }
        if !self.driver.open_loop && self.clients[client].in_flight == 0 {
            self.fill(client);
        } else {
            self.make_idle(client);
        }
    }

    /// Closes a connection and counts its requests in flight as failed.
    fn break_up(&mut self, index: usize, kind: &str, why: &str) {
        let now = self.now();
        let connection = &mut self.connections[index];
        let why = format!("{}: {why}", connection.endpoint);
        if kind == "CONNECT" || (kind == "PROTOCOL" && connection.in_flight.is_empty()) {
            self.tally.error(kind, &why);
        }
        let client = index / self.driver.per_client();
        self.clients[client].in_flight -= connection.in_flight.len();
        for sent in connection.in_flight.drain(..) {
            if sent.request.measured {
                self.tally.failed(kind, &why, now);
            }
        }
        connection.scanner = ReplyScanner::default();
        connection.out.clear();
        connection.out_sent = 0;
        connection.watches_write = false;
        // Closing the socket also removes it from the epoll.
        connection.link = SocketState::Down(now + nanos(RECONNECT_AFTER));
        if std::mem::take(&mut self.clients[client].queued) {
            self.idle.retain(|&queued| queued != client);
        }
    }

    /// Fails requests that took too long, and opens broken connections again.
    fn keep_house(&mut self, now: u64) {
        let timeout = nanos(self.driver.timeout);
        for index in 0..self.connections.len() {
            let connection = &self.connections[index];
            match &connection.link {
                SocketState::Up(_) => {
                    let oldest = connection.in_flight.front();
                    if oldest.is_some_and(|sent| now.saturating_sub(sent.sent_at) >= timeout) {
                        self.break_up(index, "TIMEOUT", "no reply within --timeout");
                    }
                }
                SocketState::Connecting(_, give_up_at) if now >= *give_up_at => {
                    self.break_up(index, "CONNECT", "no answer within --timeout");
                }
                SocketState::Down(again_at) if now >= *again_at => {
                    self.begin_connecting(index, now)
                }
                SocketState::Connecting(..) | SocketState::Down(_) => {}
            }
        }
    }

    fn begin_connecting(&mut self, index: usize, now: u64) {
        let begun = connect_nonblocking(self.connections[index].endpoint).and_then(|socket| {
            self.poll.add(&socket, index, EventFlags::OUT)?;
            Ok(socket)
        });
        match begun {
            Ok(socket) => {
                let give_up_at = now + nanos(self.driver.timeout);
                self.connections[index].link = SocketState::Connecting(socket, give_up_at);
            }
            Err(error) => self.break_up(index, "CONNECT", &error.to_string()),
        }
    }

    fn finish_connecting(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        let down = SocketState::Down(0);
        let SocketState::Connecting(socket, _) = std::mem::replace(&mut connection.link, down)
        else {
            return;
        };
        let selected = self.driver.select(&socket);
        match selected.and_then(|()| self.poll.modify(&socket, index, EventFlags::IN)) {
            Ok(()) => {
                connection.link = SocketState::Up(socket);
                self.make_idle(index / self.driver.per_client());
            }
            Err(error) => self.break_up(index, "CONNECT", &error.to_string()),
        }
    }

    /// Whether the run has ended, and every admitted request was answered or has timed out.
    fn is_over(&mut self, now: u64) -> bool {
        let pace = &mut self.driver.pace;
        if !pace.is_over(now) {
            return false;
        }
        let timeout = nanos(self.driver.timeout);
        if pace
            .ends_at()
            .is_some_and(|it| now >= it.saturating_add(timeout))
        {
            // Open loop: these requests were due before the end, and were never sent.
            while self.driver.open_loop {
                match self.driver.pace.admit(now) {
                    Some(request) if request.measured => {
                        self.tally
                            .failed("TIMEOUT", "due, but never sent: overloaded", now);
                    }
                    Some(_) => {}
                    None => break,
                }
            }
            for index in 0..self.connections.len() {
                self.break_up(index, "TIMEOUT", "no reply within --timeout");
            }
            return true;
        }
        pace.next_due_at().is_none() && self.connections.iter().all(|it| it.in_flight.is_empty())
    }
}

fn record(tally: &mut BenchResults, sent: &InFlightRequest, reply: RespReplyKind<'_>, now: u64) {
    if !sent.request.measured {
        return;
    }
    match sent.error.as_deref().map_or(reply, RespReplyKind::Error) {
        RespReplyKind::Value | RespReplyKind::Null => {
            tally.nulls += u64::from(reply == RespReplyKind::Null);
            tally.succeeded(sent.op, sent.request.due_at, now);
        }
        RespReplyKind::Error(text) => {
            let text = String::from_utf8_lossy(text);
            let kind = text.split(' ').next().unwrap_or_default();
            tally.failed(kind, &text, now);
        }
    }
}

impl Poll {
    fn new() -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        Ok(Self { epoll })
    }

    fn add(&self, socket: &Socket, index: usize, flags: EventFlags) -> io::Result<()> {
        let token = EventData::new_u64(index as u64);
        Ok(epoll::add(&self.epoll, socket, token, flags)?)
    }

    fn modify(&self, socket: &Socket, index: usize, flags: EventFlags) -> io::Result<()> {
        let token = EventData::new_u64(index as u64);
        Ok(epoll::modify(&self.epoll, socket, token, flags)?)
    }

    /// Waits for events, for at most `timeout` nanoseconds, and stores them in `events`.
    fn wait(&self, events: &mut Vec<epoll::Event>, timeout: u64) -> io::Result<()> {
        let timeout = Timespec::try_from(Duration::from_nanos(timeout)).expect("584 years fit");
        events.clear();
        match epoll::wait(&self.epoll, spare_capacity(events), Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn tcp_socket(endpoint: SocketAddr) -> io::Result<Socket> {
    let domain = Domain::for_address(endpoint);
    Socket::new(domain, Type::STREAM, Some(Protocol::TCP))
}

fn connect_blocking(endpoint: SocketAddr) -> io::Result<Socket> {
    let socket = tcp_socket(endpoint)?;
    socket.connect_timeout(&SockAddr::from(endpoint), CONNECT_DEADLINE)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn connect_nonblocking(endpoint: SocketAddr) -> io::Result<Socket> {
    let socket = tcp_socket(endpoint)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_nonblocking(true)?;
    match socket.connect(&SockAddr::from(endpoint)) {
        Ok(()) => Ok(socket),
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => Ok(socket),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::super::BenchArgs;
    use super::super::pace::StopCondition;
    use super::*;
    use std::net::{TcpListener, TcpStream};

    /// Length of `*2 $3 GET $16 key:…` with its line ends.
    const REQUEST_BYTES: usize = 4 + 4 + 5 + 5 + 18;

    /// A server that answers the `n`th request of each connection with `reply(n)`, and closes the
    /// connection on `None`.
    fn serve(reply: fn(usize) -> Option<&'static [u8]>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                std::thread::spawn(move || answer(stream.unwrap(), reply));
            }
        });
        address
    }

    fn answer(mut stream: TcpStream, reply: fn(usize) -> Option<&'static [u8]>) {
        stream.set_nodelay(true).unwrap();
        let mut request = [0; REQUEST_BYTES];
        for n in 0.. {
            if stream.read_exact(&mut request).is_err() {
                return;
            }
            let Some(reply) = reply(n) else { return };
            // Send the reply in two chunks, so that the driver reads incomplete replies.
            let (head, tail) = reply.split_at(reply.len() / 2);
            if stream
                .write_all(head)
                .and_then(|()| stream.write_all(tail))
                .is_err()
            {
                return;
            }
        }
    }

    fn load(distribution: &str) -> BenchArgs {
        let flags = format!("--command get -k 10 -d 0 --distribution {distribution}");
        BenchArgs::parse(&flags).unwrap()
    }

    /// A driver of two connections, with a timeout that no request reaches, even on a busy machine.
    fn driver(
        endpoint: SocketAddr,
        pipeline: usize,
        stop: StopCondition,
        rate: Option<f64>,
    ) -> RespDriver {
        RespDriver {
            database: 0,
            endpoints: vec![endpoint; 2],
            owners: None,
            requests: RequestGenerator::new(&load("uniform"), 0, 1),
            pace: RequestPacer::new(Duration::ZERO, stop, rate),
            open_loop: rate.is_some(),
            pipeline,
            timeout: Duration::from_secs(60),
        }
    }

    fn run(driver: RespDriver) -> BenchResults {
        driver.connect().unwrap().run(Instant::now()).unwrap()
    }

    /// Runs against a server that does not reply.
    fn run_into_timeouts(driver: RespDriver) -> BenchResults {
        let timeout = Duration::from_millis(200);
        run(RespDriver { timeout, ..driver })
    }

    #[test]
    fn counts_values_nulls_and_errors_apart() {
        let endpoint = serve(|n| match n % 4 {
            0 | 1 => Some(b"$2\r\nhi\r\n"),
            2 => Some(b"$-1\r\n"),
            _ => Some(b"-BUSY try again\r\n"),
        });
        for (pipeline, rate) in [(1, None), (4, None), (1, Some(5e3)), (4, Some(5e3))] {
            let tally = run(driver(
                endpoint,
                pipeline,
                StopCondition::Requests(400),
                rate,
            ));
            assert_eq!(tally.succeeded_total() + tally.errors["BUSY"].count, 400);
            assert_eq!(tally.errors["BUSY"].example, "BUSY try again");
            assert!(
                (98..=100).contains(&tally.errors["BUSY"].count),
                "{:?}",
                tally.errors
            );
            assert!((98..=102).contains(&tally.nulls), "{}", tally.nulls);
        }
    }

    #[test]
    fn a_request_of_several_commands_fails_with_its_first_error() {
        const REPLIES: [[&[u8]; 3]; 4] = [
            [b"$-1\r\n", b"+\r\n", b"+\r\n"],
            [b"-FIRST\r\n", b"+\r\n", b"$-1\r\n"],
            [b"+\r\n", b"-MIDDLE\r\n", b"-LAST\r\n"],
            [b"+\r\n", b"+\r\n", b"-LAST\r\n"],
        ];
        let words = ["GET key:__key__"; 3].join(" ; ");
        let args = BenchArgs::parse(&format!("-d 0 -- {words}")).unwrap();
        let endpoint = serve(|n| Some(REPLIES[n / 3 % 4][n % 3]));
        let tally = run(RespDriver {
            endpoints: vec![endpoint],
            requests: RequestGenerator::new(&args, 0, 1),
            ..driver(endpoint, 2, StopCondition::Requests(8), None)
        });
        let errors = Vec::from_iter(tally.errors.iter().map(|it| (it.0.as_str(), it.1.count)));
        assert_eq!(errors, [("FIRST", 2), ("LAST", 2), ("MIDDLE", 2)]);
        assert_eq!((tally.succeeded_total(), tally.nulls), (2, 0));
    }

    #[test]
    fn each_key_goes_to_the_owner_of_its_slot() {
        // One node has all values, the other has none.
        let full = serve(|_| Some(b"$2\r\nhi\r\n"));
        let empty = serve(|_| Some(b"$-1\r\n"));
        let nodes = format!(
            "a {full} master - 0 0 1 connected 0-8191\nb {empty} master - 0 0 2 connected 8192-16383"
        );
        let owners = SlotOwners::parse(&nodes, full).unwrap();
        let key = |n| format!("key:{n:012}");
        let slot_of = |n| rangekv_model::slots::slot(key(n).as_bytes());
        let absent = (0..10).filter(|n| owners.of(slot_of(*n)) == 1).count();
        assert!((1..10).contains(&absent));
        for (pipeline, rate) in [(1, None), (4, None), (4, Some(5e3))] {
            let clients = 3;
            let tally = run(RespDriver {
                endpoints: owners.nodes.repeat(clients),
                owners: Some(Arc::new(owners.clone())),
                requests: RequestGenerator::new(&load("sequential"), 0, 1),
                ..driver(full, pipeline, StopCondition::Requests(400), rate)
            });
            assert_eq!(tally.succeeded_total(), 400, "{:?}", tally.errors);
            assert_eq!(tally.nulls, 40 * absent as u64);
        }
    }

    #[test]
    fn connects_again_after_a_hang_up() {
        let endpoint = serve(|n| (n < 10).then_some(b"$2\r\nhi\r\n"));
        let tally = run(driver(endpoint, 1, StopCondition::Requests(44), None));
        assert_eq!(tally.succeeded_total(), 40);
        assert_eq!(tally.errors["CONNECTION"].count, 4);
    }

    #[test]
    fn a_request_without_a_reply_times_out() {
        let endpoint = serve(|n| Some(if n == 0 { b"" } else { b"+\r\n" }));
        let tally = run_into_timeouts(driver(endpoint, 1, StopCondition::Requests(2), None));
        assert_eq!(
            (tally.succeeded_total(), tally.errors["TIMEOUT"].count),
            (0, 2)
        );
    }

    #[test]
    fn what_was_due_but_never_sent_is_an_error() {
        let endpoint = serve(|_| Some(b""));
        let stop = StopCondition::After(Duration::from_millis(100));
        let tally = run_into_timeouts(driver(endpoint, 1, stop, Some(1_000.0)));
        assert_eq!(tally.errors["TIMEOUT"].count, 100);
    }

    #[test]
    fn a_reply_that_nobody_asked_for_is_an_error() {
        let endpoint = serve(|n| (n == 0).then_some(b"+a\r\n+surplus\r\n"));
        let tally = run(driver(endpoint, 1, StopCondition::Requests(2), None));
        assert!(tally.errors.contains_key("PROTOCOL"), "{:?}", tally.errors);
    }

    #[test]
    fn nobody_listens() {
        let unused = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        assert!(connect_blocking(unused).is_err());
    }
}
