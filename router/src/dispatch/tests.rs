//! Orders of events that random tests hardly meet.

use super::*;
use rangekv_proto::read_index::{ReadIndex, decode_question};
use rangekv_proto::{Epoch, EvaluatorId, LeaderHint, PeerCall, Replica, ReplicaId, ReplicaRole};

/// Loses all requests. The test gives the responses.
struct Silent;

impl ReplySink for Silent {
    fn complete(&self, _: u64, _: Response) {}

    fn at_work(&self, _: u64) {}
}

impl StoreSender for Silent {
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

pub(super) fn route(id: u64, start: &'static str, end: &'static str, version: u64) -> Route {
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
    let cache = Arc::new(SharedRouteCache::new());
    cache.apply_routes([route(2, "a", "m", 1), route(3, "m", "z", 1)]);
    let mut calls = Dispatcher::new(cache.clone(), Arc::new(Silent), RetryPolicy::default());
    for (command, key) in [(1, "b"), (2, "x")] {
        let id = CallId { command, part: 0 };
        let call = RangeCall::new(id, key.into(), EvaluatorId::REDIS, false, "".into(), 5_000);
        calls.start(call, calls.lookup(key.as_bytes()), 0, &Silent);
    }

    // The call for x starts over in the left range, whose request stream still has the old bounds.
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

/// A dispatcher that has sent one call at time 0, with the token 1.
fn sent(read_only: bool) -> Dispatcher {
    let cache = Arc::new(SharedRouteCache::new());
    cache.apply_routes([route(2, "a", "z", 1)]);
    let mut calls = Dispatcher::new(cache, Arc::new(Silent), RetryPolicy::default());
    calls.name_writes(Arc::new(crate::ambiguous_result::WriteIdAllocator::new(1)));
    let id = CallId {
        command: 1,
        part: 0,
    };
    let call = RangeCall::new(
        id,
        "b".into(),
        EvaluatorId::REDIS,
        read_only,
        "".into(),
        5_000,
    );
    calls.start(call, calls.lookup(b"b"), 0, &Silent);
    calls
}

#[test]
fn a_call_under_which_two_stores_are_lost_goes_to_no_third() {
    let mut calls = sent(true);
    let broken = || Err(RequestError::Unavailable("the connection broke".into()));
    // The first store is lost before it has worked on the call, which does not count.
    for (token, is_at_work) in [(1, false), (2, true)] {
        let now_ms = token * 1_000;
        if is_at_work {
            calls.on_response(token, Err(RequestError::AtWork), now_ms, &Silent);
        }
        assert!(
            calls
                .on_response(token, broken(), now_ms, &Silent)
                .is_none()
        );
        for call in calls.take_due(now_ms + 500, &mut Vec::new()).unwrap() {
            calls.start(call, calls.lookup(b"b"), now_ms + 500, &Silent);
        }
    }
    calls.on_response(3, Err(RequestError::AtWork), 3_000, &Silent);
    let outcome = calls.on_response(3, broken(), 3_000, &Silent).unwrap();
    assert!(matches!(outcome.result, Err(RouterError::Unavailable(_))));
    assert!(calls.is_idle());
}

#[test]
fn neither_a_write_nor_a_read_that_waits_briefly_is_abandoned_as_slow() {
    for (read_only, times, ended) in [(true, 1, 0), (true, 3, 1), (false, 3, 0)] {
        let mut calls = sent(read_only);
        calls.connection = Some(NonZeroU64::MIN);
        for _ in 0..times {
            calls.on_response(1, Err(RequestError::AtWork), 0, &Silent);
        }
        assert_eq!(calls.abandon_slow_reads(&Silent).len(), ended);
        calls.check_invariants();
    }
}

/// As [`Silent`], and says so.
struct Stuck;

impl StoreSender for Stuck {
    fn local(&self) -> StoreId {
        StoreId(1)
    }
    fn is_silent(&self, _: StoreId) -> bool {
        true
    }
    fn send(&self, _: StoreId, _: Request, _: &Arc<dyn ReplySink>, _: u64) {}
    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }
    fn local_routes(&self) -> Vec<Route> {
        Vec::new()
    }
}

#[test]
fn a_write_to_a_silent_store_is_asked_for_and_its_late_reply_still_counts() {
    let (mut calls, mut outcomes) = (sent(false), Vec::new());
    calls.on_timer(1_000, &Silent, &mut outcomes);
    assert_eq!((calls.recovering, calls.next_timer()), (0, Some(1_250)));
    calls.on_timer(1_250, &Stuck, &mut outcomes);
    assert!(calls.recovering == 1 && outcomes.is_empty());
    let outcome = calls.on_response(1, Ok("done".into()), 1_300, &Stuck);
    assert_eq!(outcome.unwrap().result, Ok("done".into()));
    assert!(calls.is_idle() && calls.next_timer().is_none());
    calls.check_invariants();
}

#[test]
fn a_write_to_a_deposed_leader_is_asked_for() {
    let (mut calls, mut outcomes) = (sent(false), Vec::new());
    let mut route = Route::clone(&calls.lookup(b"b").unwrap());
    route.leader = Some(LeaderHint {
        store: StoreId(2),
        term: 7,
    });
    calls.shared.apply_routes([route]);
    // As on a connection with older calls to other ranges.
    calls.expiry_ms = 900;
    calls.on_timer(900, &Silent, &mut outcomes);
    assert_eq!(calls.recovering, 0, "the old leader may yet answer");
    calls.on_timer(1_150, &Silent, &mut outcomes);
    assert!(calls.recovering == 1 && outcomes.is_empty());
}

#[test]
fn a_release_is_repeated_until_a_broken_link_is_back() {
    use crate::cache::RequestTarget;
    use crate::txn::{SharedTxnState, lock_resolver::LOCK_RESOLVER_TOKENS};

    let cache = Arc::new(SharedRouteCache::new());
    let all = SharedTxnState::new(
        StoreId(1),
        1,
        cache,
        RetryPolicy::default(),
        Arc::new(Silent),
    );
    let (store, lock_resolver) = (StoreId(2), &all.lock_resolver);
    let id = rangekv_proto::TxnAttemptId {
        store,
        boot: 1,
        number: 1,
    };
    let place = RequestTarget {
        range: RangeId(2),
        version: 1,
        store,
        term: 6,
    };
    lock_resolver.release(id, vec![place], 0, &Silent);
    let mut sent_ms = 0;
    while !lock_resolver.is_empty() {
        let broken = Err(RequestError::Unavailable("no connection".into()));
        lock_resolver.on_response(LOCK_RESOLVER_TOKENS | 1, broken, sent_ms, &Silent);
        let due_ms = lock_resolver.next_timer().unwrap();
        assert!(due_ms - sent_ms <= 250, "{sent_ms} → {due_ms}");
        lock_resolver.on_timer(due_ms, &Silent);
        sent_ms = due_ms;
    }
    // The leader drops the reservations by itself then.
    assert!((6_000..6_300).contains(&sent_ms), "{sent_ms}");
}

/// Store 2, which follows. It answers each read but "slow" with its command, and keeps what it sends to the leader.
#[derive(Default)]
struct Follower {
    sent: parking_lot::Mutex<Vec<crate::stores::OutgoingCall>>,
    responses: parking_lot::Mutex<Vec<(u64, Response)>>,
}

impl ReplySink for Follower {
    fn complete(&self, token: u64, response: Response) {
        self.responses.lock().push((token, response));
    }

    fn at_work(&self, _: u64) {}
}

impl StoreSender for Follower {
    fn local(&self) -> StoreId {
        StoreId(2)
    }
    fn send(&self, _: StoreId, _: Request, _: &Arc<dyn ReplySink>, _: u64) {
        unreachable!("the batching sender makes calls");
    }
    fn call(&self, _: StoreId, call: PeerCall, sink: &Arc<dyn ReplySink>, token: u64) {
        self.sent.lock().push((call, sink.clone(), token));
    }
    fn read_local(&self, _: RangeId, _: u64, _: EvaluatorId, _: &Bytes) -> Option<Bytes> {
        None
    }
    fn may_read_as_follower(&self, _: RangeId, _: EvaluatorId, _: &Bytes) -> bool {
        true
    }
    fn read_as_follower(
        &self,
        range: (RangeId, u64),
        leader: &ReadIndex,
        _: EvaluatorId,
        command: &Bytes,
    ) -> Option<Bytes> {
        assert_eq!(leader.index, range.0.0, "the answer is for another range");
        Some(command.clone()).filter(|it| it != "slow")
    }
    fn local_routes(&self) -> Vec<Route> {
        Vec::new()
    }
}

#[test]
fn reads_share_a_question_and_go_to_the_leader_in_order() {
    // The commands of each turn, those that the follower serves, and those that the leader gets. The key of x lies in a second range.
    for (turns, served, forwarded, questions) in [
        ("a b x", "a b x", "", 1),
        ("a|b", "a b", "", 2),
        ("a slow b x", "a x", "slow b", 1),
        ("a b write c", "", "a b write c", 0),
        ("a|write b", "", "a write b", 1),
    ] {
        let (cache, follower) = (
            Arc::new(SharedRouteCache::new()),
            Arc::new(Follower::default()),
        );
        cache.apply_routes([route(2, "a", "x", 1), route(3, "x", "z", 1)]);
        let stores = crate::outgoing::BatchingSender::new(follower.clone());
        let mut calls = Dispatcher::new(cache, follower.clone(), RetryPolicy::default());
        let mut ids = (0..).map(|command| CallId { command, part: 0 });
        for turn in turns.split('|') {
            for (word, id) in turn.split(' ').zip(&mut ids) {
                let call = RangeCall::new(
                    id,
                    word.into(),
                    EvaluatorId::REDIS,
                    word != "write",
                    word.into(),
                    5_000,
                );
                calls.start(call, calls.lookup(word.as_bytes()), 0, &stores);
            }
            calls.flush(&stores);
            stores.flush();
        }
        let (mut replies, mut commands, mut asked) = (Vec::new(), Vec::new(), 0);
        while !follower.sent.lock().is_empty() {
            let (call, sink, token) = follower.sent.lock().remove(0);
            match call {
                PeerCall::Range(request) => {
                    commands.push(request.body.command().unwrap().2.clone())
                }
                PeerCall::ReadIndex(question) => {
                    let index = |(range, _): (RangeId, _)| ReadIndex {
                        index: range.0,
                        ..ReadIndex::default()
                    };
                    sink.complete(
                        token,
                        Ok(decode_question(&question)
                            .flat_map(|it| index(it).encode())
                            .collect()),
                    );
                    asked += 1;
                }
                other => panic!("{other:?}"),
            }
            for (token, response) in std::mem::take(&mut *follower.responses.lock()) {
                replies.extend(
                    calls
                        .on_response(token, response, 1, &stores)
                        .map(|it| it.result.unwrap()),
                );
            }
            calls.flush(&stores);
            stores.flush();
            calls.check_invariants();
        }
        let found = [replies, commands].map(|it| String::from_utf8(it.join(&b' ')).unwrap());
        assert_eq!(
            (found, asked),
            ([served, forwarded].map(String::from), questions),
            "{turns}"
        );
    }
}
