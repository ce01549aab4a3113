//! Limits of users, and the load of databases. A connection gets a turn only when the server would give it one.

use super::common::{Faults, World};
use bytes::BytesMut;
use rangekv_proto::{ReplySink, Response};
use rangekv_router_redis::resp::{Parser, RequestLimits};
use rangekv_router_redis::session::{ConnectionControl, Session};
use rangekv_router_redis::users::{MetadataByName, RateLimit, Users};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

struct Woken(AtomicBool);

impl ConnectionControl for Woken {
    fn hang_up(&self) {
        panic!("a throttled connection is closed");
    }
    fn finish(&self) {}
    fn wake(&self) {
        self.0.store(true, Relaxed);
    }
}

impl ReplySink for Woken {
    fn complete(&self, _: u64, _: Response) {}
    fn at_work(&self, _: u64) {}
}

struct Connection {
    session: Session,
    woken: Arc<Woken>,
    parser: Parser,
    input: BytesMut,
    replies: usize,
    turns: usize,
}

fn limit(world: &World, setting: &str, typed: &str) {
    let mut records = MetadataByName::new();
    RateLimit::set(&mut records, "default", setting, typed).unwrap();
    world.frontend.set_users(Users::new(&records, None, true));
}

fn limited(setting: &str, typed: &str) -> World {
    let world = World::new(1, 3, Faults::default());
    limit(&world, setting, typed);
    world
}

/// Connections that have each sent `input`.
fn connect(world: &World, count: usize, input: &str) -> Vec<Connection> {
    Vec::from_iter((0..count).map(|_| {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        let client =
            world
                .frontend
                .clients
                .open("a".into(), "b".into(), woken.clone(), world.now, 1_000);
        Connection {
            session: Session::new(world.frontend.clone(), client.unwrap(), woken.clone(), 1),
            woken,
            parser: Parser::new(RequestLimits::default()),
            input: input.into(),
            replies: 0,
            turns: 0,
        }
    }))
}

/// Returns the number of replies in this time.
fn run(world: &mut World, all: &mut [Connection], time_ms: u64) -> usize {
    let mut count = 0;
    for now in world.now..world.now + time_ms {
        let is_due = |it: &Connection| {
            it.woken.0.swap(false, Relaxed) || it.session.next_timer().is_some_and(|at| at <= now)
        };
        while let Some(at) = all.iter().position(is_due) {
            let (it, stores) = (&mut all[at], &*world.fake);
            it.session.begin_turn(now * 1_000);
            it.session
                .take_in(&mut it.parser, &mut it.input, &mut Vec::new(), now, stores);
            it.session.pump(now, stores);
            it.session.end_turn(|| now * 1_000);
            let output = it.session.replies().split().freeze();
            it.session.renew_turn_budget();
            let replies = rangekv_router_redis::reply::sequence(&output)
                .unwrap()
                .0
                .len();
            count += replies;
            it.replies += replies;
            it.turns += 1;
            assert!(it.turns < 10_000, "a busy loop");
        }
    }
    world.now += time_ms;
    count
}

#[test]
fn a_deep_pipeline_is_spread_evenly_until_the_limit_is_lifted() {
    let mut world = limited("requests", "1000");
    world.now = 60_000;
    let mut all = connect(&world, 1, &"PING\r\n".repeat(5_000));
    assert_eq!(run(&mut world, &mut all, 2), 12, "the burst");
    for _ in 0..10 {
        assert_eq!(run(&mut world, &mut all, 100), 100);
    }
    assert!(!all[0].session.accepts_more());
    assert_eq!(world.frontend.users().limits()[0].2, 1_000);
    limit(&world, "requests", "default");
    run(&mut world, &mut all, 1);
    assert_eq!(all[0].replies, 5_000);
}

#[test]
fn many_connections_take_turns_and_go_on_when_others_close() {
    let mut world = limited("requests", "1000");
    let mut all = connect(&world, 500, &"PING\r\n".repeat(100));
    assert_eq!(run(&mut world, &mut all, 2_002), 2_002);
    assert!(all.iter().all(|it| it.replies >= 4 && it.turns <= 7));
    let mut rest = all.split_off(490);
    drop(all);
    assert_eq!(run(&mut world, &mut rest, 100), 100);
}

#[test]
fn a_large_request_passes_and_its_debt_outlasts_connections_and_changes_of_users() {
    let mut world = limited("bytes", "1k");
    let mut first = connect(&world, 1, &format!("ECHO {}\r\n", "x".repeat(2_000)));
    assert_eq!(run(&mut world, &mut first, 1), 1);
    drop(first);
    limit(&world, "bytes", "1k");
    let mut second = connect(&world, 1, "PING\r\n");
    assert_eq!(run(&mut world, &mut second, 4_000), 0);
    assert_eq!(run(&mut world, &mut second, 100), 1);
}

#[test]
fn commands_that_have_half_arrived_wait_like_others() {
    let mut world = limited("requests", "100");
    let mut all = connect(&world, 50, "*1\r\n$4\r\nPI");
    assert_eq!(run(&mut world, &mut all, 1_000), 0);
    for it in &mut all {
        it.input.extend_from_slice(b"NG\r\n");
        it.woken.wake();
    }
    assert_eq!(run(&mut world, &mut all, 1), 2, "the burst");
    for _ in 0..48 {
        assert_eq!(run(&mut world, &mut all, 10), 1);
    }
    assert!(all.iter().all(|it| it.turns <= 4));
}

#[test]
fn turns_that_overlap_on_several_threads_do_not_share_a_token() {
    let mut world = limited("requests", "10");
    let mut all = connect(&world, 8, "");
    run(&mut world, &mut all, 1_000);
    let (now, stores) = (world.now, &*world.fake);
    for it in &mut all {
        it.input.extend_from_slice(b"PING\r\n");
        it.session.begin_turn(now * 1_000);
        it.session
            .take_in(&mut it.parser, &mut it.input, &mut Vec::new(), now, stores);
    }
    assert_eq!(all.iter().filter(|it| it.input.is_empty()).count(), 1);
}

#[test]
fn logging_in_again_gains_nothing() {
    let mut world = limited("requests", "100");
    let mut all = connect(&world, 1, &"AUTH default x\r\nRESET\r\n".repeat(500));
    assert_eq!(run(&mut world, &mut all, 1_000), 100);
}

#[test]
fn a_connection_whose_client_has_given_up_does_not_keep_its_place() {
    let mut world = limited("bytes", "1");
    let mut all = connect(&world, 3, &"PING\r\n".repeat(100));
    all[2].session.end_waits();
    run(&mut world, &mut all, 1_100);
    assert_eq!(
        Vec::from_iter(all.iter().map(|it| it.session.is_finished())),
        [false, false, true]
    );
}

#[test]
fn a_throttled_connection_is_not_idle() {
    let mut world = World::new(1, 3, Faults::default());
    assert_eq!(world.ask("CONFIG SET timeout 1"), "+OK\r\n");
    limit(&world, "bytes", "1");
    let mut all = connect(&world, 2, "PING\r\nPING\r\n".repeat(100).as_str());
    run(&mut world, &mut all, 3_000);
    world.frontend.sample(world.now);
}

#[test]
fn requests_count_for_their_database_and_leave_the_last_minute() {
    let mut world = World::new(1, 3, Faults::default());
    let mut all = connect(&world, 1, "SELECT 3\r\nPING\r\nNONSENSE\r\n");
    run(&mut world, &mut all, 1);
    let loads = &world.frontend.databases;
    let counts = loads
        .last_minute()
        .into_iter()
        .map(|(db, it)| (db, it.requests, it.errors));
    assert_eq!(Vec::from_iter(counts), [(0, 1, 0), (3, 2, 1)]);
    (0..7).for_each(|_| loads.turn());
    assert_eq!((loads.last_minute().len(), loads.totals().len()), (0, 2));
}
