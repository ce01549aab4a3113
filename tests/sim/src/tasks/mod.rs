//! Clients that use the product's asynchronous code.
//!
//! Their tasks run here, in the simulation's thread, whenever one of their calls is answered. `gateway.rs` is the backend that makes these
//! calls. `clients.rs` and `consumer.rs` have the table's tasks and what they check, `search.rs` those of search. `cache.rs` checks the
//! garbage collection and eviction, `restore.rs` restores and standbys, `table_jobs.rs` external jobs, and `metadata.rs` the nodes' copies of the metadata.

mod cache;
mod clients;
mod consumer;
mod gateway;
mod metadata;
mod restore;
mod restore_keys;
mod search;
mod table_jobs;

use crate::cluster::{Caller, Cluster, Event, trace};
use crate::run::Clients;
use crate::world::schedule::{MS, SEC, Time};
use bytes::Bytes;
use clients::Notes;
use futures::channel::oneshot::Sender;
use futures::executor::LocalPool;
use futures::join;
use futures::task::LocalSpawnExt;
use gateway::{Call, TaskGateway};
use prost::Message;
use rand::RngExt;
use rangekv_model::eval::{Evaluator, View};
use rangekv_model_dynamo::{DynamoModel, keys};
use rangekv_model_redis::RedisModel;
use rangekv_proto::internal::PlacementReply;
use rangekv_proto::internal::TableRecord;
use rangekv_proto::internal::placement_command::{Kind, ReadTables};
use rangekv_proto::{RequestError, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::rc::Rc;

/// A call without an answer counts as lost after this time.
const ANSWER_TIME_MAX: Time = 3 * SEC;

/// The tasks of a run.
pub(crate) struct Tasks {
    pub clients: Clients,
    /// The applied states of range 1 whose tables were read.
    catalogs: BTreeSet<Bytes>,
    fence: restore::FenceCheck,
    pool: LocalPool,
    gateway: TaskGateway,
    notes: Rc<Notes>,
    /// Calls without an answer, by token.
    open: BTreeMap<u64, Sender<Response>>,
}

impl Tasks {
    /// The table's record, once clients can use the table.
    pub(crate) fn usable_record(&self) -> Option<TableRecord> {
        self.gateway
            .records()
            .pop()
            .filter(|record| !record.creating)
    }
}

async fn run(clients: Clients, gateway: TaskGateway, notes: Rc<Notes>) {
    let change = || metadata::keep_changing(&gateway, &notes);
    match clients {
        Clients::Tables => clients::run(&gateway, &notes).await,
        Clients::TableJobs => table_jobs::run(&gateway, &notes).await,
        Clients::Search => search::run(gateway.clone(), notes.clone()).await,
        Clients::Cache => join!(cache::run(&gateway, &notes), change(), change()).0,
        Clients::Restore => join!(restore::run(&gateway, &notes), change()).0,
        other => unreachable!("{other:?} has no tasks"),
    }
    notes.done.set(true);
}

impl Cluster {
    /// Takes the table's record from a store, if that has applied a newer one.
    pub(crate) fn note_catalog(&mut self, node: usize) {
        let Some(tasks) = self
            .tasks
            .as_mut()
            .filter(|it| it.clients == Clients::Tables)
        else {
            return;
        };
        let state = self.nodes[node].process().state();
        let applied = state.get(&rangekv_store::meta::applied_key(
            rangekv_proto::PLACEMENT_RANGE,
        ));
        if applied.is_some_and(|it| tasks.catalogs.insert(it)) {
            let reply = crate::placement::read(state, Kind::ReadTables(ReadTables {}));
            let tables = PlacementReply::decode(reply).expect("its own reply").tables;
            let revision = |tables: &[TableRecord]| tables.first().map(|it| it.revision);
            if revision(&tables) > revision(&tasks.gateway.records()) {
                tasks.gateway.world().tables = tables;
            }
        }
    }

    /// Checks a store after its round, in a run with a restore.
    pub(crate) fn check_fence(&mut self, node: usize) {
        let starved = self.starved_node().filter(|it| *it != node);
        if let Some(tasks) = self
            .tasks
            .as_mut()
            .filter(|it| it.clients == Clients::Restore)
        {
            let had_begun = tasks.fence.has_begun;
            tasks.fence.check(&self.nodes[node].process().node);
            // It stands still at the closing, and so returns as a follower. A fenced leader would get no load.
            let starved = starved.filter(|_| tasks.fence.has_begun && !had_begun);
            if let Some(process) = starved.and_then(|it| self.nodes[it].process.as_mut()) {
                process.pause(self.schedule.now(), 4 * SEC);
            }
        }
    }

    /// Adds `clients` to the run. What they find wrong ends the run with a panic.
    pub(crate) fn begin_tasks(&mut self, clients: Clients) {
        let (pool, gateway, notes) = (
            LocalPool::new(),
            TaskGateway::new(self.seed),
            Rc::<Notes>::default(),
        );
        let all = run(clients, gateway.clone(), notes.clone());
        // The restore of a whole cluster would remove their items, and jobs need the run's time.
        self.clients_stopped = [Clients::Restore, Clients::TableJobs].contains(&clients);
        let archives = gateway.world().archives.clone();
        archives.lock().is_ended = clients == Clients::Restore;
        self.archives = self.clients_stopped.then_some(archives);
        (0..self.nodes.len()).for_each(|node| self.start_backup_task(node));
        pool.spawner().spawn_local(all).expect("the pool is there");
        self.tasks = Some(Tasks {
            clients,
            catalogs: BTreeSet::new(),
            fence: Default::default(),
            pool,
            gateway,
            notes,
            open: BTreeMap::new(),
        });
        self.admin.ranges_max += 4;
        self.run_tasks();
    }

    /// Stops the clients, and waits for their last checks.
    pub(crate) fn end_tasks(&mut self) -> Result<(), String> {
        let Some(notes) = self.tasks.as_ref().map(|tasks| tasks.notes.clone()) else {
            return Ok(());
        };
        notes.stop.set(true);
        let deadline = self.schedule.now() + 120 * SEC;
        while !notes.done.get() {
            if self.schedule.now() > deadline {
                return Err("the tasks of the clients do not come to an end".into());
            }
            self.run_until(self.schedule.now() + 100 * MS)?;
        }
        self.counts.loads = self
            .tasks
            .as_ref()
            .map_or(0, |it| it.gateway.world().loads_under_faults);
        self.counts.resumed = notes.resumed.get();
        self.counts.metadata_changes = notes.metadata_changes.get();
        self.counts.changes = notes.changes.get();
        self.counts.shards = notes.shards.get();
        self.counts.entries = notes.entries.get();
        self.counts.backfilled = notes.backfilled.get();
        self.end_backup_tasks()
    }

    /// Keys of the clients' records at which a range may be split.
    pub(crate) fn task_cuts(&self) -> Vec<Bytes> {
        if self
            .tasks
            .as_ref()
            .is_some_and(|tasks| tasks.clients == Clients::Search)
        {
            return search::cuts();
        }
        let (first, model): (u8, &dyn Evaluator) = match &self.tasks {
            Some(tasks) if [Clients::Tables, Clients::TableJobs].contains(&tasks.clients) => {
                (keys::TAG, &DynamoModel)
            }
            _ => (
                rangekv_model_redis::layout::keys::slot_start(0)[0],
                &RedisModel,
            ),
        };
        let mut cuts = Vec::new();
        for node in &self.nodes {
            node.settled().scan(&[first], &[first + 1], &mut |key, _| {
                cuts.extend(model.split_key(&[], &[], key));
                ControlFlow::Continue(())
            });
        }
        cuts
    }

    /// Answers a call. Only the first answer counts.
    pub(crate) fn tasks_hear(&mut self, token: u64, response: Response) {
        if let Some(caller) = self.tasks.as_mut().and_then(|t| t.open.remove(&token)) {
            trace!(self, "a task hears ({token}) {response:?}");
            // A task that was cut off no longer waits.
            let _ = caller.send(response);
            self.run_tasks();
        }
    }

    fn run_tasks(&mut self) {
        let mut tasks = self.tasks.take().expect("a run with tasks");
        if tasks.clients == Clients::Search && self.rng.random_ratio(1, 8) {
            // This stands for the thread that keeps a store's shards.
            let node = self.rng.random_range(0..self.nodes.len());
            self.nodes[node]
                .process
                .iter()
                .for_each(|it| it.indexes.tick());
            let running = self.nodes.iter().filter_map(|node| {
                let indexes = &node.process.as_ref()?.indexes;
                Some((node.store, std::sync::Arc::downgrade(indexes)))
            });
            tasks.gateway.world().indexes = running.collect();
        }
        tasks.gateway.world().now = self.schedule.now();
        tasks.gateway.world().is_healed = self.healed;
        tasks.gateway.world().trace = self.is_traced().then(Vec::new);
        tasks.pool.run_until_stalled();
        tasks
            .gateway
            .world()
            .trace
            .take()
            .into_iter()
            .flatten()
            .for_each(|line| self.print(line));
        let calls = std::mem::take(&mut tasks.gateway.world().calls);
        for (call, caller) in calls {
            let token = self.token();
            tasks.open.insert(token, caller);
            let lost = Err(RequestError::OutcomeUnknown("no answer".into()));
            let (wait, response) = match call {
                Call::Sleep(time) => (time, Ok(Bytes::new())),
                Call::Ask(request) => {
                    tasks.gateway.world().led = self.led();
                    self.ask_gateway(Caller::Tasks, token, request);
                    (ANSWER_TIME_MAX, lost)
                }
            };
            let caller = Caller::Tasks;
            self.schedule.after(
                wait,
                Event::Response {
                    caller,
                    token,
                    response,
                },
            );
        }
        self.tasks = Some(tasks);
    }
}
