//! The connections of a Redis frontend: `CLIENT LIST` shows them, `CLIENT KILL` closes them.
//!
//! An id has 53 bits, so that JavaScript holds it exactly: the low 20 bits of the store's id, and a counter of 33 bits. So
//! ids are unique in the cluster, and say which node to ask. The counter begins at the time of the process's start, so a
//! restart does not repeat the ids of the process before, unless that accepted more than 10,000 connections a second.

use crate::pubsub::PubSubOutbox;
use crate::pubsub::invalidation_queue::{InvalidatedKeys, InvalidationQueue};
use crate::session::RedisFrontend;
use crate::session::usage::{ClientIdentity, ClientUsage, ClientUsageTable};
use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::spec::{CommandFlags, CommandSpec};
use rangekv_proto::StoreId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

const COUNTER_BITS: u32 = 33;
const STORE_BITS: u32 = 20;
/// The counter's beginning grows by 1 in so many microseconds.
const COUNTER_STEP_US: u64 = 100;

/// Those of `stores` whose nodes may have the connection with this id.
pub(crate) fn owners(id: u64, mut stores: Vec<StoreId>) -> Vec<StoreId> {
    stores.retain(|store| may_own(*store, id));
    stores
}

/// Whether the node of `store` may have the connection with this id.
pub(crate) fn may_own(store: StoreId, id: u64) -> bool {
    store.0 % (1 << STORE_BITS) == id >> COUNTER_BITS
}

/// Reaches a connection from outside its own thread.
pub trait ConnectionControl: Send + Sync {
    /// Closes the connection soon. Called from any thread, never blocks.
    fn hang_up(&self);

    /// Closes the connection when the commands that it has read are answered. Called from any
    /// thread, never blocks.
    fn finish(&self);

    /// Gives the connection a turn, because Pub/Sub messages wait for it. Called from any thread,
    /// never blocks.
    fn wake(&self);
}

/// The state of a connection that commands change.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ClientState {
    pub db: Database,
    pub protocol: RespVersion,
    pub name: String,
    pub lib_name: String,
    pub lib_version: String,
    pub no_evict: bool,
    pub no_touch: bool,
    /// `CLIENT CAPA redirect`.
    pub follows_redirects: bool,
    /// `CLIENT REPLY OFF`.
    pub muted: bool,
    /// `CLIENT REPLY SKIP`: the next reply is left out.
    pub skip_one: bool,
    pub last_command: &'static str,
    /// Subcommand of `last_command`, in lower case; empty if it has none.
    pub last_subcommand: String,
    /// What `SYNC` is to send.
    pub snapshot: crate::session::jobs::rdb_sync::ReplconfOptions,
}

impl ClientState {
    /// Notes the last command, for `CLIENT LIST`.
    pub fn note_command(&mut self, spec: &CommandSpec, args: &[Bytes]) {
        self.last_command = spec.name;
        self.last_subcommand.clear();
        if spec.flags.contains(CommandFlags::CONTAINER) {
            let sub = args.get(1).filter(|sub| is_word(sub));
            let sub = sub.map(|sub| String::from_utf8_lossy(sub).to_ascii_lowercase());
            self.last_subcommand = sub.unwrap_or_default();
        }
    }
}

/// Whether `text` may be the name of a subcommand.
fn is_word(text: &[u8]) -> bool {
    let in_word = |b: &u8| b.is_ascii_alphanumeric() || *b == b'-';
    text.len() <= 32 && text.iter().all(in_word)
}

/// The subscriptions, watches and memory that a connection holds at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClientResources {
    /// Subscriptions to channels, patterns and shard channels.
    pub subscriptions: [usize; 3],
    /// Commands queued since `MULTI`, and their bytes.
    pub queued: Option<(usize, usize)>,
    /// Watched keys.
    pub watched: usize,
    /// Their bytes.
    pub watched_bytes: usize,
    /// Bytes of unanswered commands, and of replies that wait for earlier ones.
    pub held_bytes: usize,
    /// The connection that hears of changed keys, if this one tracks keys; 0 = itself.
    pub redirect: Option<u64>,
    /// The client hears of all keys with some prefix.
    pub broadcasts: bool,
    /// Commands that have been answered.
    pub answered: u64,
    /// Commands that have been taken in, and the number of turns that have taken in any.
    pub pipelines: (u64, u64),
}

/// A connection, as other connections see it.
pub struct ClientHandle {
    /// Unique in the cluster, because it holds the low 20 bits of the store's id beside a counter.
    pub id: u64,
    /// The client's address.
    pub address: String,
    /// The address it connected to.
    pub local_address: String,
    pub(in crate::session) since_ms: u64,
    /// Reaches the connection's thread.
    pub control: Arc<dyn ConnectionControl>,
    // Copied by its own session once per batch, read by `CLIENT LIST`: hardly ever contended.
    pub(in crate::session) seen: Mutex<ClientSnapshot>,
    pub(crate) gauges: ClientGauges,
    /// Created with the first subscription.
    pub(super) outbox: OnceLock<Arc<PubSubOutbox>>,
    /// Changes of the keys that this connection tracks.
    pub(crate) changes: InvalidationQueue,
    /// Changes of the keys that others track, and redirect to this connection.
    pub(crate) redirected: InvalidationQueue,
}

/// The numbers and flags that a connection's thread shows to others without a lock.
#[derive(Default)]
pub(crate) struct ClientGauges {
    /// Bytes received and not yet parsed; `unsent`: bytes of replies that the socket has not taken.
    unread: AtomicUsize,
    unsent: AtomicUsize,
    /// Bytes that the buffers of both have room for.
    pub input_capacity: AtomicUsize,
    pub replies_capacity: AtomicUsize,
    /// The number of the connection's socket, and the index of the thread that serves it.
    pub socket: OnceLock<(i32, usize)>,
    /// Bytes that were received and sent, reads that brought bytes, and answered commands. Only its own thread writes them.
    received: AtomicU64,
    sent: AtomicU64,
    reads: AtomicU64,
    pub answered: AtomicU64,
    /// Whether a blocking command waits, and what `CLIENT UNBLOCK` has said: [`RUNS`], [`WAITS`], or an [`UnblockMode`].
    waits: AtomicU8,
    /// The connection that hears of changed keys in the place of this one is gone.
    pub lost_redirect: AtomicBool,
    /// `CLIENT PAUSE` holds a command.
    pub is_paused: AtomicBool,
    /// Commands wait because of the user's limit. Such a client is not idle.
    pub is_throttled: AtomicBool,
    /// It waits for flow control.
    pub is_paced: AtomicBool,
}

const RUNS: u8 = 0;
const WAITS: u8 = 1;

/// A client counts as blocked, and `CLIENT UNBLOCK` can reach it, as long as this exists.
pub(crate) struct BlockedGuard(Arc<ClientHandle>);

impl Drop for BlockedGuard {
    fn drop(&mut self) {
        self.0.gauges.waits.store(RUNS, Relaxed);
    }
}

/// The reply with which `CLIENT UNBLOCK` ends a blocking command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnblockMode {
    /// As if its time were over.
    Timeout = 2,
    /// With `UNBLOCKED client unblocked via CLIENT UNBLOCK`.
    Error = 3,
}

#[derive(Default)]
pub(in crate::session) struct ClientSnapshot {
    pub user: Bytes,
    pub state: ClientState,
    holdings: ClientResources,
    /// When the client sent its last command.
    last_ms: u64,
    /// The counters at the last [`take_growth`](ClientHandle::take_growth).
    collected: [u64; 3],
}

/// Kinds of connections, by which `CLIENT LIST` and `CLIENT KILL` select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientType {
    Normal,
    PubSub,
    /// Connections of a master or replica. There are none.
    Other,
}

impl ClientType {
    /// The kind with this name.
    pub fn parse(name: &[u8]) -> Option<Self> {
        match &name.to_ascii_lowercase()[..] {
            b"normal" => Some(ClientType::Normal),
            b"pubsub" => Some(ClientType::PubSub),
            b"master" | b"primary" | b"replica" | b"slave" => Some(ClientType::Other),
            _ => None,
        }
    }
}

/// The connections of a frontend since its start: those that it has accepted, and those that it has turned away.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionCounts {
    /// All that were accepted.
    pub accepted: u64,
    /// Refused because there were too many.
    pub refused: u64,
    /// Closed because their clients did not read the replies.
    pub cut_off: u64,
    /// Closed because a request exceeded `client-query-buffer-limit`.
    pub too_long: u64,
    /// Closed because the buffers of all clients were too large, or memory was short.
    pub evicted: u64,
}

/// The connections of a frontend.
#[derive(Default)]
pub struct ClientRegistry {
    /// Locked while a connection is admitted, so that two threads can't both take the last free place.
    last_id: Mutex<u64>,
    pub(crate) counts: Mutex<ConnectionCounts>,
    /// The frontend's clock, at most one [sample](crate::session::RedisFrontend::sample) ago. Other nodes' questions have no clock.
    now_ms: AtomicU64,
    /// The open connections by id, in random order. [`all`](Self::all) sorts them.
    live: DashMap<u64, Arc<ClientHandle>>,
    /// The ids of the clients that must log in. Locked after `last_id`.
    unauthenticated_set: Mutex<BTreeSet<u64>>,
    pub(in crate::session) usages: ClientUsageTable,
}

impl ClientRegistry {
    /// Sets where ids begin, before the first connection. `unix_us` is the time, in microseconds since the Unix epoch.
    pub fn begin_ids(&self, store: StoreId, unix_us: u64) {
        // The lower half, so that 2^32 ids ascend before the counter wraps around.
        let counter = unix_us / COUNTER_STEP_US % (1 << (COUNTER_BITS - 1));
        let id = (store.0 % (1 << STORE_BITS)) << COUNTER_BITS | counter;
        *self.last_id.lock() = id;
    }

    fn id_after(&self, mut id: u64) -> u64 {
        let counter = (1 << COUNTER_BITS) - 1;
        loop {
            id = id & !counter | (id + 1) & counter;
            if id != 0 && !self.live.contains_key(&id) {
                return id;
            }
        }
    }

    /// Takes in the time of the frontend's clock.
    pub(crate) fn note_time(&self, now_ms: u64) {
        self.now_ms.fetch_max(now_ms, Relaxed);
        self.usages.turn(now_ms, || self.collect_usage());
    }

    fn collect_usage(&self) {
        self.all().iter().for_each(|it| self.usages.collect(it));
    }

    /// What the clients have done in the last 60 to 70 seconds, also on connections that are closed by now.
    pub fn usage(&self) -> BTreeMap<ClientIdentity, ClientUsage> {
        self.collect_usage();
        self.usages.sums()
    }

    /// The same with the names of the users, or else all that they have done `since_start`. A name may come several times.
    pub fn usage_by_user(&self, since_start: bool) -> Vec<(Bytes, ClientUsage)> {
        if since_start {
            self.collect_usage();
            return self.usages.totals();
        }
        Vec::from_iter(self.usage().into_iter().map(|(of, it)| (of.user, it)))
    }

    /// The frontend's clock, as of the last [`note_time`](Self::note_time).
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms.load(Relaxed)
    }

    /// The open connection with this id.
    pub(crate) fn get(&self, id: u64) -> Option<Arc<ClientHandle>> {
        self.live.get(&id).map(|it| it.value().clone())
    }

    /// Registers a connection; `None` if there are `clients_max` already, and all of them are logged in.
    pub fn open(
        &self,
        address: String,
        local_address: String,
        control: Arc<dyn ConnectionControl>,
        now_ms: u64,
        clients_max: usize,
    ) -> Option<Arc<ClientHandle>> {
        let mut last_id = self.last_id.lock();
        while self.live.len() >= clients_max {
            self.counts.lock().refused += 1;
            let oldest = self.unauthenticated_set.lock().pop_first()?;
            if let Some((_, unauthenticated)) = self.live.remove(&oldest) {
                unauthenticated.control.hang_up();
            }
        }
        self.counts.lock().accepted += 1;
        let id = self.id_after(*last_id);
        *last_id = id;
        let seen = Mutex::new(ClientSnapshot {
            last_ms: now_ms,
            user: crate::users::DEFAULT.into(),
            ..ClientSnapshot::default()
        });
        let client = Arc::new(ClientHandle {
            id,
            address,
            local_address,
            since_ms: now_ms,
            control,
            seen,
            gauges: ClientGauges::default(),
            outbox: OnceLock::new(),
            changes: InvalidationQueue::default(),
            redirected: InvalidationQueue::default(),
        });
        self.live.insert(id, client.clone());
        Some(client)
    }

    /// Notes whether a client must log in. Such a client yields if there are too many.
    pub(crate) fn set_unauthenticated(&self, id: u64, is_unauthenticated: bool) {
        let mut ids = self.unauthenticated_set.lock();
        if is_unauthenticated {
            ids.insert(id);
        } else {
            ids.remove(&id);
        }
    }

    /// Removes a connection.
    pub fn close(&self, id: u64) {
        if let Some((_, client)) = self.live.remove(&id) {
            self.usages.collect(&client);
        }
    }

    /// Number of open connections.
    pub fn count(&self) -> usize {
        self.live.len()
    }

    /// The connections so far.
    pub fn counts(&self) -> ConnectionCounts {
        *self.counts.lock()
    }

    /// Closes the connections with the largest buffers until the buffers of all have no more than `bytes_max`. Clients
    /// with `CLIENT NO-EVICT` are left alone.
    pub(crate) fn evict(&self, bytes_max: usize) {
        let mut sum = self.buffered();
        if sum <= bytes_max {
            return;
        }
        let mut all = self.all();
        all.retain(|client| !client.seen.lock().state.no_evict);
        let mut by_size = Vec::from_iter(all.iter().map(|client| (client.buffered(), client)));
        by_size.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
        for (bytes, client) in by_size {
            if sum <= bytes_max || bytes == 0 {
                return;
            }
            tracing::warn!(
                client = %client.address,
                bytes,
                limit_bytes = bytes_max,
                "the buffers of all Redis clients are too large together (maxmemory-clients); the connection with the \
                 largest is closed"
            );
            sum -= bytes;
            self.counts.lock().evicted += 1;
            client.control.hang_up();
            // It still counts as open until its thread has closed it.
            client.buffers(0, 0);
        }
    }

    /// Closes the connections that keep more than [`ClientHandle::LARGE_BYTES`] while they wait for their clients. Memory is
    /// short, and would stay so as long as these clients do nothing.
    pub(crate) fn evict_large(&self) {
        for client in self.all() {
            let seen = client.seen.lock();
            let (no_evict, queued) = (seen.state.no_evict, seen.holdings.queued);
            let kept = seen.holdings.watched_bytes + seen.state.name.len();
            drop(seen);
            let messages = client.outbox.get().map_or(0, |outbox| outbox.waiting().1);
            let bytes = client.buffered() + queued.map_or(0, |(_, bytes)| bytes) + messages + kept;
            if bytes > ClientHandle::LARGE_BYTES && !no_evict {
                self.count_short_of_memory(&client, bytes);
                client.control.hang_up();
            }
        }
    }

    /// Counts and logs a connection that is closed because memory is short.
    pub(crate) fn count_short_of_memory(&self, client: &ClientHandle, bytes: usize) {
        self.counts.lock().evicted += 1;
        tracing::warn!(
            client = %client.address,
            bytes,
            "memory is short: a Redis connection with large buffers is closed"
        );
    }

    /// Closes the connections that have sent nothing for so long (`timeout`). Subscribers and clients whose command blocks
    /// stay, as in Redis.
    pub(crate) fn end_idle(&self, now_ms: u64, idle_ms_max: u64) {
        for client in self.all() {
            let is_delayed = [&client.gauges.is_throttled, &client.gauges.is_paced];
            let waits = client.is_blocked() || is_delayed.iter().any(|it| it.load(Relaxed));
            if client.idle_ms(now_ms) > idle_ms_max && !waits && client.is_a(ClientType::Normal) {
                client.control.hang_up();
            }
        }
    }

    /// Closes the connections of subscribers and of clients whose command blocks, after their replies.
    pub fn finish_waiting(&self) {
        for client in self.all() {
            if client.is_blocked() || client.is_a(ClientType::PubSub) {
                client.control.finish();
            }
        }
    }

    /// Number of clients that watch keys, and the sum of their numbers of keys.
    pub(crate) fn watching(&self) -> (usize, usize) {
        let all = self.all().into_iter();
        let watched = all.map(|client| client.seen.lock().holdings.watched);
        let watched = watched.filter(|keys| *keys > 0);
        watched.fold((0, 0), |(clients, sum), keys| (clients + 1, sum + keys))
    }

    /// Number of clients whose command blocks, or is held by `CLIENT PAUSE`.
    pub(crate) fn blocked(&self) -> usize {
        self.live.iter().filter(|it| it.is_blocked()).count()
    }

    /// Bytes in the buffers of all clients.
    pub(crate) fn buffered(&self) -> usize {
        self.live.iter().map(|client| client.buffered()).sum()
    }

    /// All open connections, by id.
    pub fn all(&self) -> Vec<Arc<ClientHandle>> {
        let mut all = Vec::from_iter(self.live.iter().map(|it| it.value().clone()));
        all.sort_unstable_by_key(|client| client.id);
        all
    }
}

/// Adds to a counter that has one writer, and so needs no locked instruction.
fn add(counter: &AtomicU64, count: usize) {
    counter.store(counter.load(Relaxed) + count as u64, Relaxed);
}

impl ClientHandle {
    /// A connection that holds more is closed when memory is short.
    pub(crate) const LARGE_BYTES: usize = 128 << 10;

    /// Shows the connection's current state to others.
    pub(crate) fn update(&self, state: &ClientState, holdings: ClientResources, now_ms: u64) {
        let mut seen = self.seen.lock();
        seen.last_ms = now_ms;
        seen.holdings = holdings;
        self.gauges.answered.store(holdings.answered, Relaxed);
        let old = &mut seen.state;
        old.last_command = state.last_command;
        old.db = state.db;
        // The other fields change a few times in the life of a connection. Only then are strings
        // copied.
        if *old != *state {
            *old = state.clone();
        }
    }

    /// Shows others how many bytes are unparsed and unsent.
    pub(crate) fn buffers(&self, unread: usize, unsent: usize) {
        self.gauges.unread.store(unread, Relaxed);
        self.gauges.unsent.store(unsent, Relaxed);
    }

    /// Counts a read that has brought so many bytes.
    pub(crate) fn count_received(&self, bytes: usize) {
        add(&self.gauges.received, bytes);
        add(&self.gauges.reads, 1);
    }

    /// Counts bytes that the socket has taken.
    pub(crate) fn count_sent(&self, bytes: usize) {
        add(&self.gauges.sent, bytes);
    }

    /// The answered commands, the received bytes and the sent bytes since the last call.
    pub(crate) fn take_growth(&self) -> [u64; 3] {
        let mut seen = self.seen.lock();
        let gauges = &self.gauges;
        let now = [&gauges.answered, &gauges.received, &gauges.sent].map(|it| it.load(Relaxed));
        let before = std::mem::replace(&mut seen.collected, now);
        std::array::from_fn(|i| now[i].saturating_sub(before[i]))
    }

    /// Bytes that are unparsed or unsent.
    fn buffered(&self) -> usize {
        self.gauges.unread.load(Relaxed) + self.gauges.unsent.load(Relaxed)
    }

    /// Shows others that a blocking command waits, until the result is dropped.
    pub(crate) fn begin_wait(self: &Arc<Self>) -> BlockedGuard {
        self.gauges.waits.store(WAITS, Relaxed);
        BlockedGuard(self.clone())
    }

    fn is_blocked(&self) -> bool {
        self.gauges.waits.load(Relaxed) != RUNS || self.gauges.is_paused.load(Relaxed)
    }

    /// What has been said to the blocking command that waits.
    pub(crate) fn interruption(&self) -> Option<UnblockMode> {
        let said = self.gauges.waits.load(Relaxed);
        [UnblockMode::Timeout, UnblockMode::Error]
            .into_iter()
            .find(|how| *how as u8 == said)
    }

    /// Ends the connection's blocking command. Returns whether one waits.
    pub(crate) fn unblock(&self, with_error: bool) -> bool {
        let how = if with_error {
            UnblockMode::Error
        } else {
            UnblockMode::Timeout
        };
        let said = &self.gauges.waits;
        let waits = said.compare_exchange(WAITS, how as u8, Relaxed, Relaxed);
        if waits.is_ok() {
            self.control.wake();
        }
        waits.is_ok()
    }

    /// The outbox in which the connection's messages wait. Creates it if there is none.
    pub(crate) fn outbox(&self, frontend: &RedisFrontend) -> Arc<PubSubOutbox> {
        let (hub, limit) = (&frontend.pubsub, frontend.config.messages_limit);
        let new = || hub.outbox(self.control.clone(), limit);
        self.outbox.get_or_init(new).clone()
    }

    /// Tells the connection that keys have changed which it tracks.
    pub(crate) fn leave_change(&self, change: InvalidatedKeys) {
        if self.changes.push(change) {
            self.control.wake();
        }
    }

    /// Tells the connection that keys have changed which another one tracks.
    pub(crate) fn leave_redirected(&self, changes: Vec<InvalidatedKeys>) {
        for change in changes {
            if self.redirected.push(change) {
                self.control.wake();
            }
        }
    }

    /// Whether the connection is of this kind.
    pub(crate) fn is_a(&self, kind: ClientType) -> bool {
        let subscribes = self.seen.lock().holdings.subscriptions != [0; 3];
        match kind {
            ClientType::Normal => !subscribes,
            ClientType::PubSub => subscribes,
            ClientType::Other => false,
        }
    }

    /// How long the connection has been open.
    pub(crate) fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.since_ms)
    }

    /// The beginning of the name that the client has set. Names are ASCII, and may have any length.
    pub(crate) fn name_up_to(&self, bytes_max: usize) -> String {
        let seen = self.seen.lock();
        seen.state.name.chars().take(bytes_max).collect()
    }

    /// How long the client has sent nothing.
    pub(crate) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.seen.lock().last_ms)
    }

    /// The name of the connection's user.
    pub(crate) fn user(&self) -> Bytes {
        self.seen.lock().user.clone()
    }

    /// Whether the connection came through a Unix socket. As in Redis, its address then has port 0.
    pub(super) fn is_on_unix_socket(&self) -> bool {
        self.local_address.ends_with(":0")
    }

    /// The letters that `CLIENT LIST` shows as `flags`.
    pub(super) fn flags(&self, seen: &ClientSnapshot) -> String {
        let (state, holdings) = (&seen.state, &seen.holdings);
        let has_lost_redirect = self.gauges.lost_redirect.load(Relaxed);
        let all = [
            ('P', holdings.subscriptions != [0; 3]),
            ('x', holdings.queued.is_some()),
            ('b', self.is_blocked()),
            ('t', holdings.redirect.is_some()),
            ('R', has_lost_redirect && holdings.redirect.is_some()),
            ('B', holdings.broadcasts),
            ('U', self.is_on_unix_socket()),
            ('e', state.no_evict),
            ('T', state.no_touch),
        ];
        let mut flags: String = all.iter().filter(|it| it.1).map(|it| it.0).collect();
        if flags.is_empty() {
            flags.push('N');
        }
        flags
    }

    /// The connection's line of `CLIENT LIST`, without a line end. The buffer of replies is at its peak.
    pub(crate) fn line(&self, now_ms: u64) -> String {
        let seen = self.seen.lock();
        let (state, holdings) = (&seen.state, &seen.holdings);
        let gauges = &self.gauges;
        let (socket, io_thread) = gauges.socket.get().unwrap_or(&(-1, 0));
        let [input, replies] =
            [&gauges.input_capacity, &gauges.replies_capacity].map(|it| it.load(Relaxed));
        let [unread, unsent] = [&gauges.unread, &gauges.unsent].map(|it| it.load(Relaxed));
        let free = input.saturating_sub(unread);
        let (messages, messages_bytes) = self.outbox.get().map_or((0, 0), |o| o.waiting());
        let [channels, patterns, shards] = holdings.subscriptions;
        let flags = self.flags(&seen);
        let command = match (state.last_command, &state.last_subcommand[..]) {
            ("", _) => "NULL".to_owned(),
            (name, "") => name.to_owned(),
            (name, sub) => format!("{name}|{sub}"),
        };
        let queued = holdings.queued.map_or(-1, |(count, _)| count as i64);
        let queued_bytes = holdings.queued.map_or(0, |(_, bytes)| bytes);
        let user = String::from_utf8_lossy(&seen.user);
        let events = if unsent > 0 { "rw" } else { "r" };
        let kept = unread + holdings.held_bytes + queued_bytes + unsent + messages_bytes;
        let total = size_of::<crate::session::Session>() + kept;
        let [received, sent] = [&gauges.received, &gauges.sent].map(|it| it.load(Relaxed));
        let [reads, answered] = [&gauges.reads, &gauges.answered].map(|it| it.load(Relaxed));
        let (taken, turns) = holdings.pipelines;
        let mut line = format!(
            "id={} addr={} laddr={} fd={socket} name={} age={} idle={} flags={flags} db={} sub={channels} psub={patterns} \
             ssub={shards} multi={queued} watch={} qbuf={unread} qbuf-free={free} argv-mem={} \
             multi-mem={queued_bytes} rbs={replies} rbp={replies} obl={unsent} oll={messages} omem={messages_bytes} \
             omem-shared={messages_bytes} omem-unshared=0 tot-mem={total} events={events} cmd={command} user={user} redir={} resp={} \
             lib-name={} lib-ver={} io-thread={io_thread} tot-net-in={received} tot-net-out={sent} tot-cmds={answered} \
             read-events={reads} avg-pipeline-len-sum={taken} avg-pipeline-len-cnt={turns}",
            self.id,
            self.address,
            self.local_address,
            state.name,
            self.age_ms(now_ms) / 1000,
            now_ms.saturating_sub(seen.last_ms) / 1000,
            state.db.number,
            holdings.watched,
            holdings.held_bytes,
            holdings.redirect.map_or(-1, |id| id as i64),
            state.protocol.version(),
            state.lib_name,
            state.lib_version,
        );
        // Only if it is set: some libraries refuse a line with a field that Redis does not have.
        if state.follows_redirects {
            line.push_str(" capa=r");
        }
        line
    }
}
