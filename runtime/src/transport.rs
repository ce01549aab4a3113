//! Long-lived links to the other stores. Raft envelopes and requests go up, and responses come down. The
//! other store's envelopes and requests come on the links that it opens itself.
//!
//! The first link to a store carries Raft, Pub/Sub, and the process's own requests; the worker reads it. Each
//! thread of the Redis frontend has a link of its own, for the requests of its connections. It reads the
//! responses itself, and the other store's worker answers it directly. Heartbeats have a link, too, whose reader does
//! nothing else.
//!
//! A store that can't be reached costs its callers nothing. Envelopes to it are dropped, and the worker is
//! told. Requests are answered at once. A task per store and link keeps trying to connect, also through [relays](rangekv_net::relay).

use super::memory::MemoryMonitor;
use super::worker_threads::mailbox::Mailbox;
use super::world::RealWorld;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rangekv_net::OutgoingCall;
use rangekv_net::checksum::is_damage;
use rangekv_net::dial::Backoff;
use rangekv_net::frame::Frame;
use rangekv_net::link::{self, OpenLink};
use rangekv_net::poll::ports::PollRegistrar;
use rangekv_net::reader::FrameReader;
use rangekv_net::relay::{self, Relay};
use rangekv_net::send_queue::SendQueue;
use rangekv_net::stream::MaybeTlsStream;
use rangekv_node::identity::address_book::{AddressBook, AddressBookEntry};
use rangekv_node::identity::membership::Membership;
use rangekv_node::identity::{Identity, witness};
use rangekv_node::rpc;
use rangekv_proto::{RequestError, StoreId};
use rangekv_store::event::Event;
use rangekv_store::shared::{PeerLiveness, StoreShared};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The worker hears of a store's lost messages at most this often.
const UNREACHABLE_EVERY_NS: u64 = 200_000_000;
/// A damaged frame is reported for so long.
const DAMAGE_REPORTED_NS: u64 = 600_000_000_000;

/// Whose link to use: the worker's, that of the heartbeats, or that of a thread of the Redis frontend.
pub type LinkIndex = usize;
/// The worker's.
pub const MAIN: LinkIndex = 0;
/// That of the heartbeats.
pub const REPORTS: LinkIndex = 1;
/// That of the Redis frontend's first thread.
pub const FRONTENDS: LinkIndex = 2;

/// Links to the other stores, opened when first needed.
pub struct Transport {
    me: Identity,
    /// The place of this store in its cluster.
    pub membership: Arc<Membership>,
    book: Arc<AddressBook>,
    mailbox: Arc<Mailbox>,
    shared: Arc<StoreShared>,
    process: Arc<RealWorld>,
    /// Who reads the responses, by [`LinkIndex`].
    readers: Vec<Arc<PollRegistrar>>,
    memory: Arc<MemoryMonitor>,
    peers: RwLock<BTreeMap<StoreId, Arc<PeerLinks>>>,
    /// Stores that have opened a stream to this one since the start. Watchers also wake when a link of this store comes up.
    callers: watch::Sender<BTreeSet<StoreId>>,
    /// For each store: how many of its frames have arrived damaged, and when the last one did.
    damage: Mutex<BTreeMap<StoreId, (u64, u64)>>,
}

struct PeerLinks {
    store: StoreId,
    /// By [`LinkIndex`].
    send_queues: Vec<Arc<SendQueue>>,
    reported_ns: AtomicU64,
    /// The name of the relay of the worker's latest link; `None` = that is direct.
    relay: Mutex<Option<String>>,
}

impl PeerLinks {
    fn is_direct(&self) -> bool {
        self.send_queues[MAIN].is_open() && self.relay.lock().is_none()
    }
}

impl Transport {
    /// Connects to nobody yet. `mailbox` hears of stores that messages don't reach; `readers` are
    /// the threads that read responses, by [`LinkIndex`].
    pub fn new(
        me: Identity,
        membership: Arc<Membership>,
        (mailbox, shared): (Arc<Mailbox>, Arc<StoreShared>),
        process: Arc<RealWorld>,
        readers: Vec<Arc<PollRegistrar>>,
        memory: Arc<MemoryMonitor>,
    ) -> Arc<Self> {
        let transport = Arc::new(Transport {
            me,
            book: membership.book.clone(),
            membership,
            mailbox,
            shared,
            process,
            readers,
            memory,
            peers: RwLock::default(),
            callers: watch::Sender::default(),
            damage: Mutex::default(),
        });
        let this = Arc::downgrade(&transport);
        let find = move |address: &str| this.upgrade().map_or_default(|it| it.relays(address));
        let runtime = transport.process.runtime.clone();
        transport.process.dialer.use_relays(runtime, Box::new(find));
        transport
    }

    /// All stores that this one reaches directly, as relays to the store at `address`.
    fn relays(&self, address: &str) -> Vec<Relay> {
        let mut all = self.book.all();
        all.remove(&self.me.store_id());
        let Some((&target, _)) = all.iter().find(|(_, entry)| entry.grpc == address) else {
            return Vec::new();
        };
        all.retain(|store, _| *store != target && self.is_direct(*store));
        let relay = |(store, entry): (StoreId, AddressBookEntry)| Relay {
            greeting: self.me.greeting(store, entry.incarnation),
            name: entry.name,
            address: entry.grpc,
            target,
        };
        all.into_iter().map(relay).collect()
    }

    fn is_direct(&self, store: StoreId) -> bool {
        let is_direct = self
            .peers
            .read()
            .get(&store)
            .is_some_and(|it| it.is_direct());
        is_direct && !self.book.get(store).is_some_and(|it| self.is_way_dead(&it))
    }

    fn is_way_dead(&self, to: &AddressBookEntry) -> bool {
        self.process.dialer.is_way_dead(&to.grpc)
    }

    /// The stores to which the direct way is dead, with or without a relay around it.
    pub fn dead_ways(&self) -> Vec<AddressBookEntry> {
        let all = self.book.all().into_values();
        all.filter(|it| self.is_way_dead(it)).collect()
    }

    /// A connection with `store` has failed: has the direct way to it [probed](relay::probe).
    pub fn suspect(&self, store: StoreId) {
        if let Some(AddressBookEntry { name, grpc, .. }) = self.book.get(store) {
            self.process.dialer.expecting(&name).suspect(&grpc);
        }
    }

    /// Passes the bytes of another store on to `target`, if this store reaches that directly.
    pub async fn relay(&self, mut stream: MaybeTlsStream, target: StoreId) -> std::io::Result<()> {
        match self.book.grpc(target).filter(|_| self.is_direct(target)) {
            Some(address) => {
                let began = Instant::now();
                let way_died = async {
                    while !self.process.dialer.is_way_dead(&address) {
                        tokio::time::sleep(link::SUSPECTED_SILENCE_MAX).await;
                    }
                };
                // The caller then looks for another relay.
                let ended = tokio::select! {
                    ended = relay::serve(stream, &address) => ended,
                    () = way_died => return Ok(()),
                };
                // It may have stalled between here and its target. A short one, as of a probe, must not cause more probes.
                if began.elapsed() >= link::SUSPECTED_SILENCE_MAX {
                    self.suspect(target);
                }
                ended
            }
            None => link::answer(&mut stream, Some("it has no direct link to that store")).await,
        }
    }

    /// The stores that are reached only through a relay, each with the name of that.
    pub fn relayed(&self) -> Vec<(AddressBookEntry, String)> {
        let relayed = |peer: &Arc<PeerLinks>| {
            let relay = peer.relay.lock().clone();
            let relay = relay.filter(|_| peer.send_queues[MAIN].is_open())?;
            Some((self.book.get(peer.store)?, relay))
        };
        let peers = Vec::from_iter(self.peers.read().values().cloned());
        peers.iter().filter_map(relayed).collect()
    }

    /// Takes note of the end of a link to or from `store`, and returns the reason as text.
    pub fn link_ended(&self, store: StoreId, error: &std::io::Error) -> String {
        self.suspect(store);
        if is_damage(error) {
            tracing::warn!(%store, %error, "a link ends because of damaged bytes");
            let mut damage = self.damage.lock();
            let (count, last_ns) = damage.entry(store).or_default();
            (*count, *last_ns) = (*count + 1, crate::clock::mono_ns());
        }
        error.to_string()
    }

    /// Counts the frames that have arrived damaged since the start.
    pub fn damaged_frames(&self) -> u64 {
        self.damage.lock().values().map(|(count, _)| count).sum()
    }

    /// The stores from which a damaged frame has arrived in the last ten minutes, each with its count since the start.
    pub fn recent_damage(&self) -> Vec<(AddressBookEntry, u64)> {
        let (mut damage, now) = (self.damage.lock().clone(), crate::clock::mono_ns());
        damage.retain(|_, (_, last_ns)| now < *last_ns + DAMAGE_REPORTED_NS);
        let named = |(store, (count, _))| Some((self.book.get(store)?, count));
        damage.into_iter().filter_map(named).collect()
    }

    /// Sends encoded envelopes, or drops them: whether they are on their way.
    pub fn send_raft(self: &Arc<Self>, store: StoreId, envelopes: Bytes) -> bool {
        let Some(peer) = self.known_peer(store) else {
            // Its address comes with the next heartbeat.
            return false;
        };
        let queued = peer.send_queues[MAIN].push_raft(envelopes);
        if !queued {
            self.report(&peer);
        }
        queued
    }

    /// Sends requests in order, or answers them at once. Pub/Sub messages all go one way, in the
    /// order in which they come here.
    pub fn send_calls(
        self: &Arc<Self>,
        way: LinkIndex,
        store: StoreId,
        calls: impl Iterator<Item = OutgoingCall>,
    ) {
        match self.known_peer(store) {
            Some(peer) if way == MAIN => peer.send_queues[MAIN].push_calls(calls),
            Some(peer) => {
                let mut messages = Vec::new();
                let mut calls = calls.filter_map(|call| match call.0.message() {
                    Some(_) => {
                        messages.push(call);
                        None
                    }
                    None => Some(call),
                });
                if let Some(first) = calls.next() {
                    peer.send_queues[way].push_calls(std::iter::once(first).chain(calls));
                }
                if !messages.is_empty() {
                    peer.send_queues[MAIN].push_calls(messages.into_iter());
                }
            }
            None => {
                let why = format!("the address of store {store} is unknown");
                for (_, sink, token) in calls {
                    sink.complete(token, Err(RequestError::Unavailable(why.clone())));
                }
            }
        }
    }

    /// All stores of the cluster but this one.
    pub fn others(&self) -> Vec<StoreId> {
        self.book.others(self.me.store_id())
    }

    /// Opens links to all stores of the address book, so that none waits for the first use.
    pub fn connect_all(self: &Arc<Self>) {
        for store in self.others() {
            self.peer(store);
        }
    }

    /// Whether the worker's link to `store` is up.
    pub fn is_connected(&self, store: StoreId) -> bool {
        let peers = self.peers.read();
        peers
            .get(&store)
            .is_some_and(|p| p.send_queues[MAIN].is_open())
    }

    /// A store has opened a stream to this one.
    pub fn called_by(&self, store: StoreId) {
        self.callers.send_if_modified(|all| all.insert(store));
    }

    /// Waits until this store reaches a majority, and has been reached by it.
    pub async fn meet_majority(&self) {
        let others = self.others();
        let is_majority = |callers: &BTreeSet<StoreId>| {
            let is_met = |store: &&StoreId| callers.contains(store) && self.is_connected(**store);
            others.iter().filter(is_met).count() >= others.len().div_ceil(2)
        };
        // It can't fail: the sender lives in `self`.
        drop(self.callers.subscribe().wait_for(is_majority).await);
    }

    /// The stream to a store whose address is known.
    fn known_peer(self: &Arc<Self>, store: StoreId) -> Option<Arc<PeerLinks>> {
        if let Some(peer) = self.peers.read().get(&store) {
            return Some(peer.clone());
        }
        self.book.grpc(store).map(|_| self.peer(store))
    }

    fn peer(self: &Arc<Self>, store: StoreId) -> Arc<PeerLinks> {
        if let Some(peer) = self.peers.read().get(&store) {
            return peer.clone();
        }
        let mut peers = self.peers.write();
        let new = || {
            let send_queues = self.readers.iter().map(|_| Arc::default()).collect();
            let peer = Arc::new(PeerLinks {
                store,
                send_queues,
                reported_ns: AtomicU64::new(0),
                relay: Mutex::default(),
            });
            for way in 0..self.readers.len() {
                self.process
                    .runtime
                    .spawn(self.clone().keep_connected(peer.clone(), way));
            }
            peer
        };
        peers.entry(store).or_insert_with(new).clone()
    }

    /// Tells the worker that messages are being lost.
    fn report(&self, peer: &PeerLinks) {
        let now = crate::clock::mono_ns();
        let last = peer.reported_ns.load(Ordering::Relaxed);
        if now >= last + UNREACHABLE_EVERY_NS
            && peer
                .reported_ns
                .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
        {
            self.mailbox.push(Event::Unreachable(peer.store));
        }
    }

    /// Connects again and again, for as long as the store belongs to the cluster.
    async fn keep_connected(self: Arc<Self>, peer: Arc<PeerLinks>, way: LinkIndex) {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        let mut last_error = String::new();
        loop {
            let error = self.converse(&peer, way).await;
            if peer.send_queues[way].close() {
                backoff.reset();
                last_error.clear();
                // Raft's messages go by the worker's alone.
                if way == MAIN {
                    self.mailbox.push(Event::Disconnected(peer.store));
                    self.report(&peer);
                }
            }
            if error != last_error {
                tracing::info!(store = %peer.store, way, error, "no link to store");
                last_error = error;
            }
            if self.book.get(peer.store).is_none() {
                tracing::info!(store = %peer.store, "store was removed");
                self.peers.write().remove(&peer.store);
                return;
            }
            tokio::time::sleep(backoff.step(rand::random())).await;
        }
    }

    /// One link, from its opening to its end, and why it ended.
    async fn converse(&self, peer: &PeerLinks, way: LinkIndex) -> String {
        let Some(address) = self.book.grpc(peer.store) else {
            return "its address is unknown".into();
        };
        let registered = self.book.get(peer.store).map_or(0, |e| e.incarnation);
        let greeting = self.me.greeting(peer.store, registered);
        let greeting = self.membership.witness.sign(greeting);
        let name = self.book.get(peer.store).unwrap_or_default().name;
        let dialer = self.process.dialer.expecting(&name);
        let mut opened = link::open(&dialer, &address, &greeting).await;
        if opened.as_ref().is_err_and(|it| it == witness::UNKNOWN_RUN) {
            let store = rpc::Peer::named(&name, &address);
            opened = match witness::introduce(&*self.process, &self.membership, store).await {
                Ok(_) => link::open(&dialer, &address, &greeting).await,
                Err(status) => Err(status.message().into()),
            };
        }
        let stream = match opened {
            Ok(stream) => stream,
            Err(why) => {
                self.suspect(peer.store);
                return why;
            }
        };
        let revoked = self.process.dialer.revoked(stream.principal());
        let (relay, format) = (stream.relay.clone(), stream.format);
        if way == MAIN {
            peer.relay.lock().clone_from(&relay);
        }
        let stream = match stream.into_socket() {
            Ok(socket) => Arc::new(socket),
            Err(error) => return error.to_string(),
        };
        let send_queue = peer.send_queues[way].clone();
        let session = send_queue.open(stream.clone(), format);
        self.callers.send_modify(|_| {});
        tracing::info!(store = %peer.store, way, address, relay, tls = stream.is_tls(), ?format, "link to store is up");
        let link = OpenLink {
            stream,
            sending: send_queue.clone(),
            session,
        };
        let (memory, asked) = (self.memory.clone(), send_queue.clone());
        let reader = FrameReader::new(Box::new(move |token, bytes| {
            memory.reserve_for_reply(bytes, || asked.is_write(token))
        }))
        .of_format(format);
        let take = move |frame: Frame| match frame.skipped {
            Some((token, bytes)) => send_queue.complete_skipped(token, bytes),
            None => send_queue.complete(frame.responses),
        };
        // Its ranges get other leaders then, and the requests that wait here should go there.
        let is_silent = || self.shared.presence(peer.store) == Some(PeerLiveness::Silent);
        let dialer = &self.process.dialer;
        let why = tokio::select! {
            ended = link::run(link, &self.readers[way], reader, take, is_silent) => self.link_ended(peer.store, &ended),
            why = revoked => why,
            () = relay::direct_way_mended(dialer, &address), if relay.is_some() => "the direct way works again".into(),
            () = dialer.relay_needed(&address), if relay.is_none() => "the direct way carries no data".into(),
        };
        // The fault may lie between this store and the relay.
        let mut stores = relay.iter().flat_map(|_| self.book.all());
        if let Some((store, _)) = stores.find(|(_, it)| Some(&it.name) == relay.as_ref()) {
            self.suspect(store);
        }
        why
    }
}
