//! One connection: its socket, its parser and its session, and what it does in a turn.
//!
//! Commands that were read are carried out even if the socket breaks, as in Redis. Otherwise a client that sends and closes
//! would leave a part of its pipeline undone, or a transaction without its messages.

use super::backlog::StallTimer;
use super::inbox::ConnectionMailbox;
use super::unauthenticated::{OWN_BYTES, PreAuthAccount};
use crate::resp::Parser;
use crate::session::{ClientHandle, ConnectionControl, RedisFrontend, Session};
use bytes::{Buf, Bytes, BytesMut};
use rangekv_model::memory::is_safe;
use rangekv_net::acceptor::PeerInfo;
use rangekv_net::poll::Readiness;
use rangekv_net::poll::ports::PollAction;
use rangekv_net::socket::Socket;
use rangekv_proto::ReplySink;
use rangekv_proto::reservation::{copies, overhead};
use rangekv_router::stores::StoreSender;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// The kernel gives up a client after 11 s without an answer. Until then, the blocking pop of a machine that has lost its power can take
/// a job. Redis waits for ten minutes.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(5))
    .with_interval(Duration::from_secs(2))
    .with_retries(3);
/// A connection asks whether the process is still safe each time that it has moved so many bytes. They may have
/// become subscriptions or a name, which no buffer counts. And thousands of small buffers are a large one.
const UNASKED_BYTES_MAX: usize = 4 << 10;
/// So many connections are accepted whatever memory is left: an administrator must be able to come in.
const CLIENTS_MIN: usize = 64;
/// A connection that has moved more bytes than this in a turn frees its buffers when it has been quiet for [`TIDY_MS`].
const TIDY_BYTES: usize = 16 << 10;
const TIDY_MS: u64 = 1_000;
/// A client that has closed its side may still wait for replies, and TCP does not tell. Its slow reads go on for so long.
const HALF_CLOSED_MS: u64 = 2_000;
const TOO_MANY: &[u8] = b"-ERR max number of clients reached\r\n";

/// One client's connection: its socket, its parser and its session.
pub(super) struct RedisClientConnection {
    pub(super) id: u64,
    pub(super) stream: Socket,
    frontend: Arc<RedisFrontend>,
    client: Arc<ClientHandle>,
    pub(super) session: Session,
    parser: Parser,
    /// Bytes received and not yet parsed.
    pub(super) buffer: BytesMut,
    args: Vec<Bytes>,
    pub(super) ready: Readiness,
    /// The socket has failed. Nothing more is read, and replies are dropped.
    is_broken: bool,
    backlog: StallTimer,
    /// Bytes that the connection held after its last turn.
    held_bytes: usize,
    /// The session's bytes when it was closed for lack of memory, its error included.
    closing_bytes: usize,
    /// Received, and of replies. See [`UNASKED_BYTES_MAX`].
    unasked_bytes: (usize, usize),
    /// The most bytes that the buffer of replies has had. It keeps their memory, however few are left.
    replies_bytes: usize,
    /// See [`TIDY_BYTES`].
    tidy_at_ms: Option<u64>,
    /// See [`HALF_CLOSED_MS`].
    reads_end_ms: Option<u64>,
    /// While the client must log in.
    unauthenticated: Option<PreAuthAccount>,
    /// Until when the client may read the error that ends the connection; `None` = the connection
    /// goes on.
    pub(super) linger_until_ms: Option<u64>,
    /// Whether the connection is in its thread's queue.
    pub(super) queued: bool,
    /// When the thread's timer for the connection goes off: never later than needed, sometimes
    /// earlier.
    pub(super) timer_at_ms: Option<u64>,
}

impl Drop for RedisClientConnection {
    fn drop(&mut self) {
        self.frontend.clients.close(self.client.id);
    }
}

impl RedisClientConnection {
    /// Opens a connection. Returns `None` if there are too many, or if the client is already gone.
    pub(super) fn open(
        stream: Socket,
        visitor: &PeerInfo,
        frontend: &Arc<RedisFrontend>,
        mailbox: &Arc<ConnectionMailbox>,
        epoch: Instant,
    ) -> Option<Self> {
        let tcp = stream.tcp();
        let (peer, local) = if let Some(path) = &visitor.unix_socket {
            let both = format!("{}:0", path.display());
            (both.clone(), both)
        } else {
            let (peer, local) = (tcp.peer_addr().ok()?, tcp.local_addr().ok()?);
            if let Err(error) = SockRef::from(tcp).set_tcp_keepalive(&KEEPALIVE) {
                tracing::debug!(%error, %peer, "can't set options of a Redis connection");
            }
            (peer.to_string(), local.to_string())
        };
        let now_ms = epoch.elapsed().as_millis() as u64;
        let by_memory = if is_safe(0) { usize::MAX } else { CLIENTS_MIN };
        let mut clients_max = frontend.settings.clients_max().min(by_memory);
        if visitor.is_over_budget {
            clients_max = clients_max.min(frontend.clients.count());
        }
        let hang_up: Arc<dyn ConnectionControl> = mailbox.clone();
        let clients = &frontend.clients;
        let Some(client) = clients.open(peer, local, hang_up, now_ms, clients_max) else {
            if let Err(error) = (&stream).write(TOO_MANY) {
                tracing::debug!(%error, "a refused Redis client was not told why");
            }
            return None;
        };
        let socket = (tcp.as_raw_fd(), mailbox.thread);
        client.gauges.socket.get_or_init(|| socket);
        let sink: Arc<dyn ReplySink> = mailbox.clone();
        let seed = frontend.node.unix_micros() ^ client.id.rotate_left(32);
        let session = Session::new(frontend.clone(), client.clone(), sink, seed);
        let unauthenticated = session
            .is_unauthenticated()
            .then(|| PreAuthAccount::new(frontend, client.id, now_ms));
        // Commands may have come with the handshake.
        let read = stream.is_tls();
        Some(RedisClientConnection {
            id: mailbox.id,
            stream,
            session,
            unauthenticated,
            frontend: frontend.clone(),
            client,
            parser: Parser::new(frontend.config.limits),
            buffer: BytesMut::new(),
            args: Vec::new(),
            ready: Readiness {
                read,
                write: true,
                ended: false,
            },
            is_broken: false,
            backlog: StallTimer::default(),
            held_bytes: 0,
            closing_bytes: 0,
            unasked_bytes: (0, 0),
            replies_bytes: 0,
            tidy_at_ms: None,
            reads_end_ms: None,
            linger_until_ms: None,
            queued: false,
            timer_at_ms: None,
        })
    }

    /// Takes in that the socket has become ready.
    pub(super) fn is_ready(&mut self, ready: Readiness) {
        self.ready.note(ready);
        if ready.ended {
            self.session.end_waits();
        }
    }

    /// Executes the buffered commands and those that one read brings, starts what can be started,
    /// and writes the replies that are ready. The read uses `scratch`; times count from `epoch`.
    pub(super) fn turn(
        &mut self,
        scratch: &mut [u8],
        now_us: u64,
        epoch: Instant,
        stores: &dyn StoreSender,
    ) -> io::Result<PollAction> {
        let now_ms = now_us / 1000;
        let left_over = self.session.replies().len();
        // The next bytes may complete a large command.
        if self.buffer.len() > ClientHandle::LARGE_BYTES
            && self.ready.read
            && let Some(next) = self.end_if_memory_is_short()
        {
            return Ok(next);
        }
        self.session.begin_turn(now_us);
        let mut executed = self.execute_buffered(now_ms, stores);
        let (unread, mut received) = (self.buffer.len(), 0);
        let room = if self.session.is_unauthenticated() {
            OWN_BYTES
        } else {
            scratch.len()
        };
        if executed && self.ready.read && self.read(&mut scratch[..room]) {
            received = self.buffer.len() - unread;
            self.session.note_received();
            executed = self.execute_buffered(now_ms, stores);
        }
        if self.is_due(now_ms) {
            self.session.on_timer(now_ms, stores);
        }
        if self.ready.ended || self.is_broken {
            self.limit_slow_reads(now_ms, stores);
        }
        self.session.pump(now_ms, stores);
        self.session.end_turn(|| epoch.elapsed().as_micros() as u64);
        if self.session.is_cut() {
            return Ok(PollAction::Close);
        }
        let to_send = self.session.replies().len();
        self.write();
        let made = to_send.saturating_sub(left_over);
        if !self.may_stay(received + made, now_ms) {
            return Ok(PollAction::Close);
        }
        if !self.is_bearable(received, made) {
            return Ok(self.end_for_memory());
        }
        self.tidy(received.max(to_send), now_ms);
        let unsent = self.session.replies().len();
        let written = self.replies_bytes.saturating_sub(unsent);
        let held = self.buffer.len() + self.session.memory_bytes() + written;
        let has_grown = held > std::mem::replace(&mut self.held_bytes, held);
        if held > ClientHandle::LARGE_BYTES
            && has_grown
            && let Some(next) = self.end_if_memory_is_short()
        {
            return Ok(next);
        }
        let unsent = self.session.replies().len();
        let unexecuted = self.buffer.len() + self.session.upload_bytes();
        self.client.buffers(unexecuted, unsent);
        let replies = self.session.replies().capacity();
        let gauges = &self.client.gauges;
        gauges.input_capacity.store(self.buffer.capacity(), Relaxed);
        gauges.replies_capacity.store(replies, Relaxed);
        if self.session.is_finished() && self.session.replies().is_empty() {
            // Its timer would stay due throughout the lingering close.
            self.backlog = StallTimer::default();
            return if self.session.is_refused() && self.unauthenticated.is_none() && !self.is_broken
            {
                self.close_lingering(scratch, now_ms)
            } else {
                Ok(PollAction::Close)
            };
        }
        self.session.renew_turn_budget();
        let is_stuck = unsent > 0
            && self.ready.read
            && !self.session.accepts_more()
            && !self.session.is_throttled();
        self.backlog.note(is_stuck, unsent < to_send, now_ms);
        if self.backlog_ends_ms().is_some_and(|at_ms| at_ms <= now_ms) {
            self.cut_off(unsent);
            return Ok(PollAction::Close);
        }
        // Commands may have been held back until replies were written, which may just have
        // happened.
        let more = self.session.accepts_more() && (self.ready.read || !executed)
            || self.session.has_messages() && self.session.replies().is_empty();
        Ok(if more || self.is_due(now_ms) {
            PollAction::Turn
        } else {
            PollAction::Wait
        })
    }

    /// The latest time for the next turn.
    pub(super) fn next_timer(&self) -> Option<u64> {
        let timers = [
            self.session.next_timer(),
            self.backlog_ends_ms(),
            self.linger_until_ms,
            self.tidy_at_ms,
            self.reads_end_ms,
            self.unauthenticated.as_ref().map(|it| it.until_ms),
        ];
        timers.into_iter().flatten().min()
    }

    /// Ends the slow reads once in every [`HALF_CLOSED_MS`], since a pipeline may start further ones.
    #[cold]
    fn limit_slow_reads(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        if self.reads_end_ms.take_if(|at| *at <= now_ms).is_some() {
            self.session.end_slow_reads(now_ms, stores);
        }
        self.reads_end_ms.get_or_insert(now_ms + HALF_CLOSED_MS);
    }

    /// Counts the bytes of a turn if the client must log in. Returns whether it is within its limits.
    fn may_stay(&mut self, bytes: usize, now_ms: u64) -> bool {
        if !self.session.is_unauthenticated() {
            self.unauthenticated = None;
        } else if let Some(unauthenticated) = &mut self.unauthenticated {
            return unauthenticated.spend(bytes, now_ms);
        } else if self.session.is_idle() {
            // The client has logged out, and its earlier commands are answered.
            self.unauthenticated =
                Some(PreAuthAccount::new(&self.frontend, self.client.id, now_ms));
        }
        true
    }

    /// Counts the bytes that a turn has received, and those of its new replies. Returns whether the process can bear the
    /// connection any longer. Beyond its [safe](is_safe) memory, it only bears those that send little and read all.
    #[inline]
    fn is_bearable(&mut self, received: usize, made: usize) -> bool {
        let is_due = |unasked: &mut usize, bytes| {
            *unasked += bytes;
            *unasked > UNASKED_BYTES_MAX && std::mem::take(unasked) > 0
        };
        let has_sent_much = is_due(&mut self.unasked_bytes.0, received);
        let has_got_much = is_due(&mut self.unasked_bytes.1, made);
        if !(has_sent_much || has_got_much) || is_safe(0) {
            return true;
        }
        self.free_buffers();
        !has_sent_much && self.session.replies().is_empty()
    }

    /// Ends the connection if the process has no memory for its next step. Replies are copied once more when their
    /// buffer grows. A command is also copied into the log and the state engine.
    #[cold]
    fn end_if_memory_is_short(&mut self) -> Option<PollAction> {
        let command =
            copies::REQUEST * self.buffer.len() + overhead::ARGUMENT * self.parser.arguments();
        let fits = self.frontend.node.has_memory_for(self.held_bytes + command);
        (!fits).then(|| self.end_for_memory())
    }

    #[cold]
    fn end_for_memory(&mut self) -> PollAction {
        let is_told = self.session.is_refused();
        if !is_told {
            self.count_short_of_memory();
        }
        if !self.session.replies().is_empty() && !self.ready.write {
            // The error would wait behind replies that the client does not take.
            return PollAction::Close;
        }
        let has_grown =
            self.session.memory_bytes() > self.closing_bytes + ClientHandle::LARGE_BYTES;
        if is_told && has_grown && !is_safe(0) {
            // The error waits for the commands under way, whose replies pile up behind the slowest one.
            return PollAction::Close;
        }
        self.buffer = BytesMut::new();
        self.parser = Parser::new(self.frontend.config.limits);
        if !is_told {
            self.session.close_for_memory();
            self.closing_bytes = self.session.memory_bytes();
        }
        PollAction::Turn
    }

    /// Counts and logs that the connection is closed for want of memory.
    pub(super) fn count_short_of_memory(&self) {
        let clients = &self.frontend.clients;
        clients.count_short_of_memory(&self.client, self.held_bytes);
    }

    /// Frees the buffers of a connection that has been quiet. A pool has many, and each once had a large value.
    fn tidy(&mut self, moved_bytes: usize, now_ms: u64) {
        if moved_bytes > TIDY_BYTES {
            self.tidy_at_ms = Some(now_ms + TIDY_MS);
        } else if self.tidy_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
            self.free_buffers();
        }
    }

    /// Replaces buffers that hold little by ones of that size.
    fn free_buffers(&mut self) {
        // Arguments are slices of the buffer.
        self.args = Vec::new();
        for buffer in [&mut self.buffer, self.session.replies()] {
            if buffer.len() <= TIDY_BYTES {
                *buffer = BytesMut::from(&buffer[..]);
            }
        }
        self.replies_bytes = self.session.replies().len();
    }

    fn backlog_ends_ms(&self) -> Option<u64> {
        self.backlog.ends_ms(self.frontend.config.replies_ms)
    }

    /// Counts and logs a client that takes no replies.
    fn cut_off(&self, unsent: usize) {
        self.frontend.clients.counts.lock().cut_off += 1;
        tracing::warn!(
            client = %self.client.address,
            unsent_bytes = unsent,
            limit_bytes = self.frontend.config.replies_bytes,
            "a Redis client sends commands and does not read the replies (client-output-buffer-limit); its connection is cut"
        );
    }

    fn is_due(&self, now_ms: u64) -> bool {
        let timer = self.session.next_timer();
        timer.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// Executes complete commands. Returns whether the session would take more.
    fn execute_buffered(&mut self, now_ms: u64, stores: &dyn StoreSender) -> bool {
        let (parser, buffer) = (&mut self.parser, &mut self.buffer);
        self.session
            .take_in(parser, buffer, &mut self.args, now_ms, stores)
    }

    /// Reads once. Returns whether any bytes came.
    fn read(&mut self, scratch: &mut [u8]) -> bool {
        if self.is_broken {
            self.session.close(None);
            return false;
        }
        match self.ready.read(&self.stream, scratch) {
            // What was read before the client closed its side is still answered.
            Ok(Some(0)) => self.session.close(None),
            Ok(Some(count)) => {
                self.buffer.extend_from_slice(&scratch[..count]);
                self.frontend.metrics.stripe(self.client.id).received(count);
                self.client.count_received(count);
                return true;
            }
            Ok(None) => {}
            Err(error) => self.broke(&error),
        }
        false
    }

    /// Writes as many replies as the socket takes.
    fn write(&mut self) {
        self.replies_bytes = self.replies_bytes.max(self.session.replies().len());
        while self.ready.write && !self.is_broken && !self.session.replies().is_empty() {
            match (&self.stream).write(self.session.replies()) {
                Ok(0) => self.broke(&ErrorKind::WriteZero.into()),
                Ok(written) => {
                    self.frontend.metrics.stripe(self.client.id).sent(written);
                    self.client.count_sent(written);
                    self.session.replies().advance(written);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.ready.write = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => self.broke(&error),
            }
        }
        let replies = self.session.replies();
        if self.is_broken {
            replies.clear();
        }
        if replies.is_empty() && self.replies_bytes > ClientHandle::LARGE_BYTES {
            (*replies, self.replies_bytes) = (BytesMut::new(), 0);
        }
    }

    /// Takes in that the socket has failed. The next read ends the session.
    #[cold]
    fn broke(&mut self, error: &io::Error) {
        tracing::debug!(%error, client = self.id, "a Redis connection broke");
        self.is_broken = true;
        self.ready.read = true;
        self.session.end_waits();
    }
}
