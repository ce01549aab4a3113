//! Snapshots of the routes.

#[path = "../src/cache/shared.rs"]
mod shared;

use crate::sync::explore;
use rangekv_proto::{Epoch, RangeDescriptor, RangeId, Route};
use rangekv_router::cache::{RequestTarget, Routes};
use shared::SharedRouteCache;
use std::sync::Arc;

fn learn(shared: &SharedRouteCache, version: u64) {
    let epoch = Epoch {
        conf_version: 1,
        version,
    };
    let id = RangeId(1);
    let range = RangeDescriptor {
        id,
        epoch,
        ..Default::default()
    };
    let leader = None;
    assert!(shared.apply_routes([Route { range, leader }]));
}

#[test]
fn a_snapshot_that_counts_as_current_is() {
    explore(|| {
        let shared = Arc::new(SharedRouteCache::new());
        learn(&shared, 1);
        let writer = shared.clone();
        let writer = loom::thread::spawn(move || learn(&writer, 2));
        let mut snapshot = shared.snapshot();
        writer.join().unwrap();
        shared.refresh(&mut snapshot);
        let route = snapshot.cache.lookup(b"k").expect("a route");
        assert_eq!(route.range.epoch.version, 2);
    });
}
