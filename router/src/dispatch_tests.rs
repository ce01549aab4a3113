//! Orders of events that random tests hardly meet.

use super::*;
use rangekv_proto::{Epoch, EvaluatorId, LeaderHint, Replica, ReplicaId, ReplicaRole};

/// Loses all requests. The test gives the responses.
struct Silent;

impl ReplySink for Silent {
    fn complete(&self, _: u64, _: Response) {}
}

impl Stores for Silent {
    fn local(&self) -> StoreId {
        StoreId(1)
    }
    fn send(&self, _: StoreId, _: Request, _: &Arc<dyn ReplySink>, _: u64) {}
    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }
    fn local_routes(&self) -> Vec<Route> {
        Vec::new()
    }
}

fn route(id: u64, start: &'static str, end: &'static str, version: u64) -> Route {
    let store = StoreId(1);
    let range = RangeDescriptor {
        id: RangeId(id),
        start: start.into(),
        end: end.into(),
        epoch: Epoch {
            conf_version: 1,
            version,
        },
        replicas: vec![Replica {
            id: ReplicaId(id),
            store,
            role: ReplicaRole::Voter,
        }],
    };
    let leader = Some(LeaderHint { store, term: 6 });
    Route { range, leader }
}

#[test]
fn a_call_is_not_overtaken_when_its_range_is_absorbed_and_split_off_again() {
    let cache = Arc::new(SharedCache::new());
    cache.apply_routes([route(2, "a", "m", 1), route(3, "m", "z", 1)]);
    let mut calls = Dispatcher::new(cache.clone(), Arc::new(Silent), Policy::default());
    for (command, key) in [(1, "b"), (2, "x")] {
        let id = CallId { command, part: 0 };
        let call = Call::new(id, key.into(), EvaluatorId::REDIS, false, "".into(), 5_000);
        calls.start(call, calls.lookup(key.as_bytes()), 0, &Silent);
    }

    // The call for x starts over in the left range, whose lane still has the old bounds.
    let current = vec![route(2, "a", "z", 2).range];
    calls.on_response(2, Err(RequestError::EpochNotMatch { current }), 0, &Silent);
    for call in calls.take_due(100, &mut Vec::new()).unwrap() {
        calls.start(call, calls.lookup(b"x"), 100, &Silent);
    }

    cache.apply_routes([route(2, "a", "m", 3), route(4, "m", "z", 3)]);
    calls.refresh();
    let later = calls.lookup(b"x").unwrap();
    assert!(!calls.admits(Some(&later)) && !calls.is_clear(Some(&later.range)));

    calls.on_response(1, Ok("done".into()), 100, &Silent);
    let due = calls.take_due(100, &mut Vec::new()).unwrap();
    assert_eq!(due[0].key, "x");
    calls.check_invariants();
}
