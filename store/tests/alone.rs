//! A store in memory with one range over all keys, which has no other replica.

use rangekv_proto::*;
use rangekv_store::config::Config;
use rangekv_store::engine::StateEngine;
use rangekv_store::event::{ClockReading, Event};
use rangekv_store::log::disk::SimDisk;
use rangekv_store::log::segmented::{LogConfig, SegmentedLog};
use rangekv_store::shared::StoreShared;
use rangekv_store::worker::{Evaluators, Worker};
use std::sync::Arc;

/// The only range of the store.
pub const RANGE: RangeId = RangeId(2);

/// The worker of store 1. It leads the range after some rounds.
pub fn worker(
    config: Config,
    engine: Arc<dyn StateEngine>,
    shared: Arc<StoreShared>,
    evaluators: Evaluators,
    now: ClockReading,
) -> Worker {
    let (log, recovered) = SegmentedLog::open(SimDisk::new(), LogConfig::default()).unwrap();
    let worker = Worker::recover(
        config,
        Box::new(|_| 20),
        engine,
        Box::new(log),
        recovered,
        shared,
        evaluators,
        now,
    );
    let mut worker = worker.unwrap();
    let replica = Replica {
        id: ReplicaId(1),
        store: StoreId(1),
        role: ReplicaRole::Voter,
    };
    let whole = RangeDescriptor {
        id: RANGE,
        epoch: Epoch {
            conf_version: 1,
            version: 1,
        },
        replicas: vec![replica],
        ..Default::default()
    };
    worker.handle(now, Event::Initialise(vec![whole]));
    worker.check_invariants();
    worker.with_replica(now, RANGE, |replica, _| replica.campaign(now));
    worker.handle(now, Event::DiskFull(false));
    worker.check_invariants();
    worker
}
