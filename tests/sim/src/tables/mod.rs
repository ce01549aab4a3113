//! A DynamoDB table with indexes and a stream, used through the product's own door code: requests in JSON, and upkeep.
//!
//! That code is asynchronous. Its tasks run here, in the simulation's thread, whenever one of their calls is answered.
//! `door.rs` is the backend that makes these calls. `clients.rs` and `consumer.rs` have the tasks and what they check.

mod clients;
mod consumer;
mod door;

use crate::cluster::{trace, Caller, Cluster, Event};
use crate::world::schedule::{Time, MS, SEC};
use bytes::Bytes;
use clients::Notes;
use door::{Call, Door};
use futures::channel::oneshot::Sender;
use futures::executor::LocalPool;
use futures::task::LocalSpawnExt;
use rangekv_model::eval::{Evaluator, View};
use rangekv_model_dynamo::{keys, DynamoModel};
use rangekv_proto::internal::TableRecord;
use rangekv_proto::{RequestError, Response};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;

/// A call without an answer counts as lost after this time.
const ANSWER_TIME_MAX: Time = 3 * SEC;

/// The tasks of a run with a table.
pub(crate) struct Tables {
    pool: LocalPool,
    door: Door,
    notes: Rc<Notes>,
    /// Calls without an answer, by token.
    open: BTreeMap<u64, Sender<Response>>,
}

impl Tables {
    /// The table's record, once clients can use the table.
    pub(crate) fn usable_record(&self) -> Option<TableRecord> {
        self.door.records().pop().filter(|record| !record.creating)
    }
}

impl Cluster {
    /// Adds a table and its clients to the run. What they find wrong ends the run with a panic.
    pub(crate) fn begin_tables(&mut self) {
        let (pool, door, notes) = (
            LocalPool::new(),
            Door::new(self.seed),
            Rc::<Notes>::default(),
        );
        let all = clients::run(door.clone(), notes.clone());
        pool.spawner().spawn_local(all).expect("the pool is there");
        self.tables = Some(Tables {
            pool,
            door,
            notes,
            open: BTreeMap::new(),
        });
        self.admin.ranges_max += 4;
        self.run_tables();
    }

    /// Stops the table's clients, and waits for their last checks.
    pub(crate) fn end_tables(&mut self) -> Result<(), String> {
        let Some(notes) = self.tables.as_ref().map(|tables| tables.notes.clone()) else {
            return Ok(());
        };
        notes.stop.set(true);
        let deadline = self.schedule.now() + 120 * SEC;
        while !notes.done.get() {
            if self.schedule.now() > deadline {
                return Err(
                    "the clients of the table, or its upkeep, do not come to an end".into(),
                );
            }
            self.run_until(self.schedule.now() + 100 * MS)?;
        }
        self.counts.changes = notes.changes.get();
        self.counts.shards = notes.shards.get();
        self.counts.entries = notes.entries.get();
        self.counts.backfilled = notes.backfilled.get();
        Ok(())
    }

    /// Keys of the table's records at which a range may be split.
    pub(crate) fn table_cuts(&self) -> Vec<Bytes> {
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
    pub(crate) fn tables_hear(&mut self, token: u64, response: Response) {
        if let Some(caller) = self.tables.as_mut().and_then(|t| t.open.remove(&token)) {
            trace!(self, "the table's clients hear ({token}) {response:?}");
            // A task that was cut off no longer waits.
            let _ = caller.send(response);
            self.run_tables();
        }
    }

    fn run_tables(&mut self) {
        let mut tables = self.tables.take().expect("a run with a table");
        tables.door.world().now = self.schedule.now();
        tables.pool.run_until_stalled();
        let calls = std::mem::take(&mut tables.door.world().calls);
        for (call, caller) in calls {
            let token = self.token();
            tables.open.insert(token, caller);
            let lost = Err(RequestError::OutcomeUnknown("no answer".into()));
            let (wait, response) = match call {
                Call::Sleep(time) => (time, Ok(Bytes::new())),
                Call::Ask(request) => {
                    tables.door.world().led = self.led();
                    self.ask_door(Caller::Tables, token, request);
                    (ANSWER_TIME_MAX, lost)
                }
            };
            let caller = Caller::Tables;
            self.schedule.after(
                wait,
                Event::Response {
                    caller,
                    token,
                    response,
                },
            );
        }
        self.tables = Some(tables);
    }
}
