//! Clients that use the product's asynchronous door code: those of a DynamoDB table with indexes and a stream, and those of search.
//!
//! Their tasks run here, in the simulation's thread, whenever one of their calls is answered. `door.rs` is the backend that makes these
//! calls. `clients.rs` and `consumer.rs` have the table's tasks and what they check, `search.rs` those of search.

mod clients;
mod consumer;
mod door;
mod search;

use crate::cluster::{trace, Caller, Cluster, Event};
use crate::world::schedule::{Time, MS, SEC};
use bytes::Bytes;
use clients::Notes;
use door::{Call, Door};
use futures::channel::oneshot::Sender;
use futures::executor::LocalPool;
use futures::task::LocalSpawnExt;
use futures::FutureExt;
use rand::Rng;
use rangekv_model::eval::{Evaluator, View};
use rangekv_model_dynamo::{keys, DynamoModel};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::{RequestError, Response};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;

/// A call without an answer counts as lost after this time.
const ANSWER_TIME_MAX: Time = 3 * SEC;

/// The tasks of a run with a table, or with search.
pub(crate) struct Tasks {
    searches: bool,
    pool: LocalPool,
    door: Door,
    notes: Rc<Notes>,
    /// Calls without an answer, by token.
    open: BTreeMap<u64, Sender<Response>>,
}

impl Tasks {
    /// The table's record, once clients can use the table.
    pub(crate) fn usable_record(&self) -> Option<TableRecord> {
        self.door.records().pop().filter(|record| !record.creating)
    }
}

impl Cluster {
    /// Adds a search index or a table to the run, with its clients. What they find wrong ends the run with a panic.
    pub(crate) fn begin_tasks(&mut self, searches: bool) {
        let (pool, door, notes) = (
            LocalPool::new(),
            Door::new(self.seed),
            Rc::<Notes>::default(),
        );
        let all = if searches {
            search::run(door.clone(), notes.clone()).boxed_local()
        } else {
            clients::run(door.clone(), notes.clone()).boxed_local()
        };
        pool.spawner().spawn_local(all).expect("the pool is there");
        self.tasks = Some(Tasks {
            searches,
            pool,
            door,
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
        self.counts.changes = notes.changes.get();
        self.counts.shards = notes.shards.get();
        self.counts.entries = notes.entries.get();
        self.counts.backfilled = notes.backfilled.get();
        Ok(())
    }

    /// Keys of the clients' records at which a range may be split.
    pub(crate) fn task_cuts(&self) -> Vec<Bytes> {
        if self.tasks.as_ref().is_some_and(|tasks| tasks.searches) {
            return search::cuts();
        }
        let mut cuts = Vec::new();
        for node in &self.nodes {
            node.settled().scan(&[keys::TAG], &[0xff], &mut |key, _| {
                cuts.extend(DynamoModel.split_key(&[], &[], key));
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
        if tasks.searches && self.rng.random_ratio(1, 8) {
            // This stands for the thread that keeps a store's shards.
            let node = self.rng.random_range(0..self.nodes.len());
            self.nodes[node]
                .process
                .iter()
                .for_each(|it| it.indexes.tick());
        }
        tasks.door.world().now = self.schedule.now();
        tasks.pool.run_until_stalled();
        let calls = std::mem::take(&mut tasks.door.world().calls);
        for (call, caller) in calls {
            let token = self.token();
            tasks.open.insert(token, caller);
            let lost = Err(RequestError::OutcomeUnknown("no answer".into()));
            let (wait, response) = match call {
                Call::Sleep(time) => (time, Ok(Bytes::new())),
                Call::Ask(request) => {
                    tasks.door.world().led = self.led();
                    self.ask_door(Caller::Tasks, token, request);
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
