//! The simulated cluster: nodes, network, clients and faults, driven by one schedule in one thread.
//!
//! This file is the event loop. [`crate::stores`] runs stores, [`crate::requests`] serves clients,
//! [`crate::snapshots`] streams snapshots, [`crate::nemesis`] causes faults, and [`crate::ending`] heals and
//! checks the cluster.
//!
//! Invariant: every event follows from the schedule and the seed, so two runs of a seed have the same event
//! hash.

use crate::admin::{Admin, Led};
use crate::backups::storage::Archives;
use crate::backups::{BackupEvent, Backups};
use crate::checker::refusals::Refusals;
use crate::checks::{Changed, Checks};
use crate::client::Client;
use crate::connection::Connection;
use crate::effects::RpcMessage;
use crate::effects::StoreCall;
use crate::faults::{Class, Faults};
use crate::history::History;
use crate::node::{Node, Tuning};
use crate::snapshots::Transfers;
use crate::timing::{Timeouts, TimingEvent};
use crate::workloads::cross_range::CrossRange;
use crate::workloads::groups::Groups;
use crate::workloads::queues::Queues;
use crate::workloads::workload::Workload;
use crate::world::clock::Clock;
use crate::world::net::Net;
use crate::world::random::{Fnv, stream, stream_of};
use crate::world::runtime::RpcSender;
use crate::world::schedule::{MS, Schedule, Time};
use crate::world::streams::Streams;
use bytes::Bytes;
use futures::future::AbortHandle;
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_pd::bootstrap::FIRST_ALLOCATED_ID;
use rangekv_proto::{Request, Response, Route, StoreId};
use rangekv_router_redis::session::Config as FrontendConfig;
use rangekv_store::event::Event as StoreEvent;
use rangekv_store::wire;
use std::collections::{BTreeMap, BTreeSet};

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Client(usize),
    Admin,
    /// A task of [`crate::tasks`].
    Tasks,
    /// A session or a task of a process.
    Store(StoreCall),
}

/// An event of the schedule.
pub(crate) enum Event {
    /// A node's worker runs a round.
    Round { node: usize, incarnation: u64 },
    /// A secondary worker of a node runs a round.
    Help {
        node: usize,
        incarnation: u64,
        secondary: usize,
    },
    /// A node's sync is complete.
    Synced { node: usize, incarnation: u64 },
    /// A sync completes for which no round waits.
    SyncedLater {
        node: usize,
        incarnation: u64,
        sequence: u64,
    },
    /// Another thread of a node has done its work.
    OffloadedDone {
        node: usize,
        incarnation: u64,
        heard: Box<StoreEvent>,
    },
    /// A frame arrives.
    Frame {
        from: usize,
        to: usize,
        bytes: Bytes,
    },
    /// A process notices that it can't reach a store.
    Unreachable {
        node: usize,
        incarnation: u64,
        store: StoreId,
    },
    /// A request arrives at a store.
    Request {
        node: usize,
        caller: Caller,
        token: u64,
        request: Request,
    },
    /// A local read reaches its second step, validation.
    Validate {
        node: usize,
        incarnation: u64,
        token: u64,
        request: Request,
    },
    /// A response arrives at the sender of the request.
    Response {
        caller: Caller,
        token: u64,
        response: Response,
    },
    /// A client starts or retries an operation.
    Client { client: usize, wake: u64 },
    /// A client checks whether its attempt counts as lost.
    Timer { client: usize },
    /// A connection sends commands.
    Connection { connection: usize, wake: u64 },
    /// A session's timer goes off.
    SessionTimer {
        node: usize,
        connection: usize,
        generation: u64,
    },
    /// Requests on a stream between stores arrive.
    Stream { from: usize, to: usize, stream: u64 },
    /// A timer of a process's tasks goes off.
    Alarm { node: usize },
    /// A message of a call to an address arrives.
    Rpc {
        from: usize,
        to: usize,
        message: Box<RpcMessage>,
        sender: RpcSender,
    },
    /// A process looks at its links.
    Poll { node: usize, incarnation: u64 },
    /// A flush that a store started in the background is complete.
    Flushed { node: usize },
    /// The next chunk of a snapshot arrives.
    Snapshot { id: u64 },
    /// Something happens for the backup.
    Backup(BackupEvent),
    /// A link ends, or the election timeout changes.
    Timing(TimingEvent),
    /// A fault begins or ends.
    Nemesis(crate::nemesis::NemesisEvent),
    /// The regular repair after the faults have ended.
    Ending,
}

/// Counts of events. They show whether a run tested anything.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Events of the schedule.
    pub events: u64,
    /// DynamoDB commands of one range that a gateway has carried out.
    pub single_calls: u64,
    /// Rounds of workers.
    pub rounds: u64,
    /// Rounds of their secondary workers.
    pub secondary_rounds: u64,
    /// Syncs for which no round waited.
    pub syncs_later: u64,
    /// Evaluations outside the worker.
    pub long_evaluations: u64,
    /// Reads of a log for replicas that lagged.
    pub backlog_reads: u64,
    /// Frames sent.
    pub frames: u64,
    /// Local reads that were answered without the worker.
    pub local_reads: u64,
    /// Reads that followers have served.
    pub follower_reads: u64,
    /// Chunks of large values that were sent ahead of their command.
    pub uploaded_chunks: u64,
    /// Strings that were fetched in chunks.
    pub downloads: u64,
    /// Local reads that failed validation.
    pub invalid_reads: u64,
    /// Processes that were ended without warning.
    pub crashes: u64,
    /// Log writes that a power cut lost.
    pub lost_writes: u64,
    /// How often some stores could not reach others.
    pub partitions: u64,
    /// Processes that stood still for a while.
    pub pauses: u64,
    /// How often a store was told that a link had ended.
    pub disconnects: u64,
    /// How often a store was told the election timeout.
    pub timeouts_heard: u64,
    /// Splits that were acknowledged.
    pub splits: u64,
    /// Merges that were acknowledged.
    pub merges: u64,
    /// Ranges absorbed by merges, counted on each store.
    pub absorbed: u64,
    /// Transactions that gateways have sent to sequencers.
    pub forwarded: u64,
    /// Of these, those whose idempotency records were read.
    pub fenced: u64,
    /// How often a gateway has heard that a leader or a sequencer is still working on its request.
    pub at_work: u64,
    /// Batches of sequencers,
    pub batches: u64,
    /// and their members.
    pub members: u64,
    /// Groups of the group commit,
    pub groups: u64,
    /// and their members.
    pub group_members: u64,
    /// Snapshot reads that were answered.
    pub snapshot_reads: u64,
    /// Rounds that reads of several ranges had to repeat.
    pub reads_repeated: u64,
    /// Calls of processes to ranges and sequencers, and for snapshot reads.
    pub calls: u64,
    /// Writes that had taken effect although their leader was lost, and whose replies were found out.
    pub found_done: u64,
    /// Writes that were sent again because they had not taken effect.
    pub found_absent: u64,
    /// Writes of which nobody knew in time.
    pub not_found: u64,
    /// Transfers that were acknowledged.
    pub transfers: u64,
    /// Membership changes that were acknowledged.
    pub member_changes: u64,
    /// Snapshots delivered.
    pub snapshots: u64,
    /// Leaders that quiesced their groups.
    pub quiesced: u64,
    /// Quiesced replicas that woke.
    pub woken: u64,
    /// Keyspace scans over all ranges that were completed.
    pub keyspace_scans: u64,
    /// Times that all keys were removed.
    pub flushes: u64,
    /// Transactions that were executed.
    pub transactions: u64,
    /// Writes and transactions over keys in several ranges that took effect.
    pub cross_range: u64,
    /// Elements that were taken from queues.
    pub queued: u64,
    /// Entries of streams that were given to consumers.
    pub delivered: u64,
    /// Entries of secondary indexes, hits of searches, and other reads of tasks that were checked.
    pub entries: u64,
    /// Items that backfills have looked at.
    pub backfilled: u64,
    /// Writes that were found in a table's stream.
    pub changes: u64,
    /// Shards that were read to their end.
    pub shards: u64,
    /// Transactions that leaders wanted others to end.
    pub orphans: u64,
    /// Transactions with a token that were sent again and recognised.
    pub repeated: u64,
    /// Heartbeats to which the placement driver replied.
    pub heartbeats: u64,
    /// Orders of the placement driver that were passed to replicas.
    pub orders: u64,
    /// Pages that garbage collection has sent to a worker.
    pub gc_pages: u64,
    /// Keys that were evicted.
    pub evicted: u64,
    /// Changes of the metadata that were acknowledged.
    pub metadata_changes: u64,
    /// Restores that have gone on where another had ended.
    pub resumed: u64,
    /// Commands of `rangekv ctl`.
    pub commands: u64,
    /// Bytes that the last processes have read for checksums.
    pub checked_bytes: u64,
    /// Statuses that were judged after clients had failed for ten seconds.
    pub outages: u64,
    /// Loads of restores while the faults lasted.
    pub loads: u64,
    /// Stores that were told to join.
    pub joins: u64,
    /// Founders that were started again without their directories.
    pub wiped_founders: u64,
    /// Harms to a disk after which its store would refuse to start.
    pub refused_harms: u64,
    /// Stores that have started on a harmed disk.
    pub harmed_starts: u64,
    /// States that were set back over a split or a merge.
    pub reshaped_states: u64,
    /// Copies of data directories that were started, and have ended.
    pub ended_copies: u64,
    /// Links that were refused because another run was known for their store.
    pub refused_links: u64,
    /// How often a store has taken a link of a copy.
    pub links_of_copies: u64,
    /// Stores whose removal had to wait for another store.
    pub refused_removals: u64,
    /// Restore points that were judged,
    pub points: u64,
    /// and their full backups.
    pub full_backups: u64,
    /// Steps of log shippers that have made a gap.
    pub gaps: u64,
    /// Log shippers that have stopped because another one was faster.
    pub lost_races: u64,
    /// Objects that retention has removed.
    pub removed_objects: u64,
}

/// A simulated cluster: nodes, network, clients and faults on one schedule.
pub struct Cluster {
    pub(crate) seed: u64,
    /// Whether connections use transactions.
    pub(crate) transacts: bool,
    pub(crate) faults: Faults,
    pub(crate) schedule: Schedule<Event>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) net: Net,
    pub(crate) checks: Checks,
    pub(crate) clients: Vec<Client>,
    pub(crate) connections: Vec<Connection>,
    pub(crate) streams: Streams,
    pub(crate) frontend_config: FrontendConfig,
    /// How many permanent keys were written, and at which position each was confirmed.
    pub(crate) kept: usize,
    pub(crate) kept_at: BTreeMap<Bytes, u64>,
    /// Names of all keys that may exist.
    pub(crate) scan_names: BTreeSet<Bytes>,
    pub(crate) workload: Workload,
    pub(crate) tasks: Option<crate::tasks::Tasks>,
    pub(crate) backups: Option<Backups>,
    /// In runs whose nodes back themselves up.
    pub(crate) archives: Option<std::sync::Arc<parking_lot::Mutex<Archives>>>,
    pub(crate) admin: Admin,
    /// Ids that range 1 has handed out.
    pub(crate) ids_given: BTreeSet<u64>,
    /// The draining store.
    pub(crate) draining: Option<StoreId>,
    /// Open admin requests by token, with their kind.
    pub(crate) admin_open: BTreeMap<u64, crate::nemesis::NemesisEvent>,
    pub(crate) history: History,
    pub(crate) transfers: Transfers,
    /// Requests that each node has received but not answered.
    pub(crate) open_requests: Vec<BTreeMap<u64, (Caller, bool)>>,
    pub(crate) refusals: Refusals,
    pub(crate) rng: SmallRng,
    /// The faults have ended.
    pub(crate) healed: bool,
    /// Clients start no operation before this time, unless the faults have ended.
    pub(crate) lull_until: Time,
    /// Clients start no more operations.
    pub(crate) clients_stopped: bool,
    pub(crate) tuning: Tuning,
    pub(crate) timeouts: Timeouts,
    /// If waits are measured: when each command through a frontend was answered, and how long that took. No
    /// command may fail then.
    pub(crate) waits: Option<Vec<(Time, Time)>>,
    /// Clients don't slow down as the history grows. That is for runs whose history is not checked.
    pub(crate) keeps_pace: bool,
    /// What has happened so far, for the summary of the run.
    pub counts: Counts,
    pub(crate) position: u64,
    pub(crate) next_token: u64,
    hash: Fnv,
    trace: bool,
    pub(crate) changed: Vec<Changed>,
    /// The commands of the administrator.
    pub(crate) commands: Vec<AbortHandle>,
    /// The id of the cluster, once it has a member.
    pub(crate) cluster_id: Option<u64>,
    /// The number of data ranges with which it begins; 0 = the seed has yet to choose.
    pub(crate) data_ranges: usize,
}

/// Enough for all writes of a run.
const OUTCOME_BYTES_MAX: usize = 1 << 20;

fn draw_tuning(seed: u64, faults: &Faults, workload: &Workload, rng: &mut SmallRng) -> Tuning {
    let small = faults.small_logs;
    Tuning {
        idle_ms: faults.idle / MS,
        waiting_max: 64,
        log_keep_bytes: if small { 1 << 10 } else { 64 << 10 },
        log_max_bytes: if small { 4 << 10 } else { 1 << 20 },
        syncs_later: [0.0, 0.7, 1.0][rng.random_range(0..3)],
        chunk_records_max: [1_000, 2, 1][rng.random_range(0..3)],
        evaluation_steps_max: [4_000, 12, 3, 1][rng.random_range(0..4)],
        segment_bytes: if small { 8 << 10 } else { 256 << 10 },
        truncated_bytes_max: [1 << 20, 16 << 10, 0][(seed % 3) as usize],
        // In some seeds replicas soon forget what became of writes.
        outcome_bytes_max: if seed.is_multiple_of(4) {
            128
        } else {
            OUTCOME_BYTES_MAX
        },
        // Leaders forget steps only when gateways stand still for seconds. Some runs make that frequent.
        reserved_ms: match workload.cross_range {
            Some(_) if seed.is_multiple_of(5) => 0,
            _ => 6_000,
        },
        secondaries: [1, 0, 3, 0][(seed / 7 % 4) as usize],
        group_delay_max: match workload.cross_range {
            Some(_) => [MS / 10, 2 * MS, 20 * MS][(seed / 3 % 3) as usize],
            None => 0,
        },
    }
}

/// The frontend's settings. In one seed of three, even the shortest values are treated as large.
fn draw_frontend_config(seed: u64) -> FrontendConfig {
    let mut rng = stream(seed, "long values");
    let mut config = FrontendConfig::default();
    if rng.random_bool(1.0 / 3.0) {
        config.limits.large_bytes_min = rng.random_range(0..5);
        config.upload_chunk_bytes = rng.random_range(1..8);
        config.whole_reply_bytes_max = rng.random_range(0..10);
        config.downloads_bytes_max = rng.random_range(1..40);
    }
    config
}

/// Prints a line if tracing is on.
macro_rules! trace {
    ($cluster:expr, $($arg:tt)*) => {
        if $cluster.is_traced() {
            $cluster.print(format!($($arg)*));
        }
    };
}
pub(crate) use trace;

impl Cluster {
    /// Creates the cluster of `seed` with `faults`.
    pub fn new(seed: u64, faults: Faults, trace: bool) -> Result<Cluster, String> {
        Cluster::with_workload(seed, faults, Workload::draw(seed), trace)
    }

    /// Like [`new`](Self::new), with the given workload instead of the seed's.
    pub fn with_workload(
        seed: u64,
        faults: Faults,
        workload: Workload,
        trace: bool,
    ) -> Result<Cluster, String> {
        Cluster::configured(seed, faults, workload, trace, |_| {})
    }

    /// For scenarios in which no command may fail. Some seeds draw limits that are so small that commands fail without any fault.
    pub(crate) fn with_usual_limits(
        seed: u64,
        faults: Faults,
        workload: Workload,
    ) -> Result<Cluster, String> {
        Cluster::configured(seed, faults, workload, false, |it| {
            it.frontend_config = FrontendConfig::default();
            it.tuning.outcome_bytes_max = OUTCOME_BYTES_MAX;
        })
    }

    /// `configure` may change the settings that the seed has drawn, before there are machines.
    pub(crate) fn configured(
        seed: u64,
        faults: Faults,
        workload: Workload,
        trace: bool,
        configure: impl FnOnce(&mut Cluster),
    ) -> Result<Cluster, String> {
        let mut rng = stream(seed, "cluster");
        let tuning = draw_tuning(seed, &faults, &workload, &mut rng);
        let clients = (0..workload.clients)
            .map(|n| Client::new(n as u32, stream_of(seed, "client", n as u64)))
            .collect();
        let connections = (0..workload.connections)
            .map(|n| {
                let number = workload.clients + n;
                Connection::new(number as u32, stream_of(seed, "connection", n as u64))
            })
            .collect();
        let scan_names = workload.keys.iter().flat_map(|key| key.names());
        let scan_names = scan_names.chain(workload.cross_range.iter().flat_map(CrossRange::names));
        let scan_names = scan_names.chain(workload.queues.iter().flat_map(Queues::names));
        let scan_names = scan_names.chain(workload.groups.iter().flat_map(Groups::names));
        let frontend_config = FrontendConfig {
            deadline_ms: rng.random_range(700..4_000),
            orders_pipelines: !seed.is_multiple_of(5),
            ..draw_frontend_config(seed)
        };
        let mut cluster = Cluster {
            seed,
            transacts: crate::workloads::transactions::used(seed),
            scan_names: scan_names.collect(),
            kept: 0,
            kept_at: BTreeMap::new(),
            connections,
            streams: Streams::default(),
            frontend_config,
            schedule: Schedule::default(),
            nodes: Vec::new(),
            net: Net::new(seed, 0, &faults),
            checks: Checks::default(),
            clients,
            workload,
            tasks: None,
            backups: None,
            archives: None,
            admin: Admin::new(stream(seed, "admin"), FIRST_ALLOCATED_ID),
            ids_given: BTreeSet::new(),
            draining: None,
            admin_open: BTreeMap::new(),
            history: History::default(),
            transfers: Transfers::default(),
            open_requests: Vec::new(),
            refusals: Refusals::default(),
            healed: false,
            lull_until: 0,
            clients_stopped: false,
            tuning,
            timeouts: Timeouts::new(seed),
            waits: None,
            keeps_pace: false,
            counts: Counts::default(),
            position: 0,
            next_token: 0,
            hash: Fnv::default(),
            trace,
            changed: Vec::new(),
            commands: Vec::new(),
            cluster_id: None,
            data_ranges: 0,
            rng: stream(seed, "happenings"),
            faults,
        };
        if cluster.faults.wrong_clock.is_some() {
            // The bound that docs/runbooks/warning/clock.md promises.
            cluster.history.clocks.allowed_ms = (1_000, 1_000);
        }
        configure(&mut cluster);
        for _ in 0..cluster.faults.stores {
            cluster.add_node();
        }
        cluster.bootstrap(&mut rng)?;

        cluster.start_nemesis();
        cluster.begin_timing();
        for client in 0..cluster.clients.len() {
            let pause = rng.random_range(0..500 * MS);
            cluster.wake(client, pause);
        }
        for connection in 0..cluster.connections.len() {
            let pause = rng.random_range(0..500 * MS);
            cluster.wake_connection(connection, pause);
        }
        Ok(cluster)
    }

    /// Adds an empty machine.
    pub(crate) fn add_node(&mut self) -> usize {
        let n = self.nodes.len();
        let mut rng = stream_of(self.seed, "machine", n as u64);
        let spread = self.faults.clock_rate;
        let rate = 1_000 + rng.random_range(0..=2 * spread) - spread;
        let jump = self.faults.wall_jump_ms;
        let offset = rng.random_range(-jump..=jump);
        let mut clock = Clock::new(rate, offset);
        clock.reboot(self.schedule.now(), rng.random_range(0..1_000_000_000_000));

        self.nodes.push(Node::new(
            self.seed,
            clock,
            self.faults.sync_mean,
            self.tuning,
            self.frontend_config,
        ));

        self.note_clocks();
        self.net.add_node();
        self.checks.add_node();
        self.open_requests.push(BTreeMap::new());
        n
    }

    /// Records the present offsets of the wall clocks.
    pub(crate) fn note_clocks(&mut self) {
        // A majority of the clocks is correct, and stores use its time.
        let wrong = self.faults.wrong_clock.map(|(node, ..)| node);
        let right = self.nodes.iter().enumerate();
        let right = right.filter(|(n, _)| Some(*n) != wrong);
        let offsets = right.map(|(_, node)| node.clock.wall_offset_ms());
        self.history.clocks.note(self.schedule.now(), offsets);
    }

    // ---- the loop ----------------------------------------------------------------------

    /// Runs all events up to `until`. An error is a bug that was found.
    pub fn run_until(&mut self, until: Time) -> Result<(), String> {
        self.run_woken()?;
        while let Some(event) = self.schedule.next(until) {
            self.counts.events += 1;
            self.position += 1;
            self.happen(event)?;
            self.run_woken()?;
        }
        Ok(())
    }

    /// Runs all events of the next `time`.
    pub(crate) fn run_for(&mut self, time: Time) -> Result<(), String> {
        self.run_until(self.schedule.now() + time)
    }

    fn happen(&mut self, event: Event) -> Result<(), String> {
        let now = self.schedule.now();
        // A paused process receives its events when it continues.
        if let Some(node) = event_node(&event)
            && let Some(process) = &self.nodes[node].process
            && process.paused_until > now
        {
            let resume = process.paused_until;
            self.schedule.at(resume, event);
            return Ok(());
        }
        match event {
            Event::Round { node, incarnation } => self.round(node, incarnation)?,
            Event::Help {
                node,
                incarnation,
                secondary,
            } => self.run_secondary(node, incarnation, secondary)?,
            Event::Synced { node, incarnation } => self.synced(node, incarnation)?,
            Event::SyncedLater {
                node,
                incarnation,
                sequence,
            } => self.synced_later(node, incarnation, sequence)?,
            Event::OffloadedDone {
                node,
                incarnation,
                heard,
            } => {
                if self.running(node, incarnation).is_some() {
                    self.deliver(node, *heard);
                }
            }
            Event::Frame { from, to, bytes } => self.frame(from, to, bytes),
            Event::Unreachable {
                node,
                incarnation,
                store,
            } => {
                if self.nodes[node].incarnation == incarnation {
                    self.deliver(node, StoreEvent::Unreachable(store));
                }
            }
            Event::Request {
                node,
                caller,
                token,
                request,
            } => self.request(node, caller, token, request),
            Event::Validate {
                node,
                incarnation,
                token,
                request,
            } => self.validate(node, incarnation, token, request),
            Event::Response {
                caller,
                token,
                response,
            } => self.response(caller, token, response)?,
            Event::Client { client, wake } if self.clients[client].wake == wake => {
                self.client(client)?
            }
            Event::Connection { connection, wake } if self.connections[connection].wake == wake => {
                self.connection(connection)?
            }
            // The wake has been replaced by a later one.
            Event::Client { .. } | Event::Connection { .. } => {}
            Event::SessionTimer {
                connection,
                generation,
                ..
            } => self.on_session_timer(connection, generation)?,
            Event::Stream { from, to, stream } => self.turn(from, to, stream),
            Event::Poll { node, incarnation } => self.poll_process(node, incarnation)?,
            Event::Alarm { node } => self.run_program(node)?,
            Event::Rpc {
                from,
                to,
                message,
                sender,
            } => self.rpc(from, to, message, sender),
            Event::Timer { client } => {
                if let Some(step) = self.clients[client].on_timer(now) {
                    self.step(client, step)?;
                }
            }
            Event::Flushed { node } => {
                let engine = &self.nodes[node].engine;
                engine.complete_flush(engine.flush_requested().unwrap_or(0));
                self.nodes[node].flushing = false;
            }
            Event::Snapshot { id } => self.snapshot(id)?,
            Event::Timing(event) => self.timing_event(event),
            Event::Nemesis(nemesis_event) => self.on_nemesis_event(nemesis_event)?,
            Event::Backup(event) => self.backup_event(event),
            Event::Ending => self.repair(),
        }
        Ok(())
    }

    /// A frame of raft messages arrives.
    fn frame(&mut self, from: usize, to: usize, envelopes: Bytes) {
        self.note(2, to, envelopes.len() as u64);
        if self.is_traced() {
            self.trace_frame(from, to, &envelopes);
        }
        // A store may run only for a moment between two checks of the other.
        if let Some(process) = &mut self.nodes[to].process
            && self.net.is_open(to, from)
        {
            process.reached_others_at = self.schedule.now();
        }
        let from = self.nodes[from].store;
        self.deliver(to, StoreEvent::Raft { from, envelopes });
    }

    /// Hash of all events and their order.
    pub fn event_hash(&self) -> u64 {
        self.hash.value()
    }

    pub(crate) fn note(&mut self, kind: u64, node: usize, what: u64) {
        self.hash.number(self.schedule.now());
        self.hash.number(kind << 32 | node as u64);
        self.hash.number(what);
    }

    pub(crate) fn is_traced(&self) -> bool {
        self.trace
    }

    pub(crate) fn print(&self, line: String) {
        println!("{:>12.6} {line}", self.schedule.now() as f64 / 1e9);
    }

    fn trace_frame(&self, from: usize, to: usize, bytes: &Bytes) {
        for e in wire::decode(bytes.clone()).unwrap_or_default() {
            let what = match &e.payload {
                wire::EnvelopePayload::Raft(m) => format!(
                    "{:?} term {} index {} ({}) entries {} commit {} reject {}",
                    m.get_msg_type(),
                    m.term,
                    m.index,
                    m.log_term,
                    m.entries.len(),
                    m.commit,
                    m.reject
                ),
                other => format!("{other:?}"),
            };
            self.print(format!(
                "  n{from} → n{to} r{} {}→{} {what}",
                e.range, e.from, e.to
            ));
        }
    }

    /// The ranges and their leaders, according to the stores that believe that they lead.
    pub(crate) fn led(&self) -> Vec<Led> {
        let mut led: BTreeMap<rangekv_proto::RangeId, Led> = BTreeMap::new();
        for node in &self.nodes {
            let Some(process) = &node.process else {
                continue;
            };
            for Route { range, leader } in process.shared().routes() {
                let Some(hint) = leader.filter(|hint| hint.store == node.store) else {
                    continue;
                };
                let entry = led.entry(range.id).or_insert_with(|| (range.clone(), hint));
                if hint.term > entry.1.term {
                    *entry = (range, hint);
                }
            }
        }
        led.into_values().collect()
    }

    /// Stores that are not lost for good.
    pub(crate) fn lasting_stores(&self) -> Vec<StoreId> {
        self.nodes
            .iter()
            .filter(|n| !n.wiped && n.store != StoreId(0))
            .map(|n| n.store)
            .collect()
    }

    pub(crate) fn has(&self, class: Class) -> bool {
        self.faults.classes.contains(&class)
    }
}

/// The node whose process must run for this event.
fn event_node(event: &Event) -> Option<usize> {
    match event {
        Event::Round { node, .. }
        | Event::Help { node, .. }
        | Event::Synced { node, .. }
        | Event::SyncedLater { node, .. }
        | Event::OffloadedDone { node, .. }
        | Event::Unreachable { node, .. }
        | Event::Request { node, .. }
        | Event::Validate { node, .. }
        | Event::SessionTimer { node, .. }
        | Event::Alarm { node }
        | Event::Backup(BackupEvent::Question { node, .. })
        | Event::Poll { node, .. } => Some(*node),
        Event::Response {
            caller: Caller::Store(call),
            ..
        } => Some(call.node),
        Event::Frame { to, .. } | Event::Stream { to, .. } | Event::Rpc { to, .. } => Some(*to),
        _ => None,
    }
}
