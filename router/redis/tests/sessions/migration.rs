//! A connection while the databases migrate, and the setting `databases`. Nothing copies records here, so a key shows its layout.

use super::common::{door, session, Faults, World};
use super::text;
use bytes::Bytes;
use rangekv_model_redis::closed;
use rangekv_proto::migration::Phase;
use rangekv_proto::ClusterVersion;
use rangekv_router_redis::session::{Config, Node};
use std::sync::Arc;

struct Migrating;

impl Node for Migrating {
    fn unix_micros(&self) -> u64 {
        0
    }
    fn info(&self, _: &str, _: &mut Vec<(String, String)>) {}
    fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::MIGRATION
    }
}

/// A connection to database 1 in the old layout.
pub fn interleaved() -> World {
    let mut world = World::new(7, 3, Faults::default());
    let cache = world.door.cache.clone();
    world.door = Arc::new(door(Config::default(), cache, Arc::new(Migrating)));
    world.session = session(&world.door, 7);
    world.ask("SELECT 1");
    world
}

/// The replies to these commands within so many milliseconds.
fn run(world: &mut World, commands: &[&str], ms: u64) -> String {
    commands.iter().for_each(|command| world.send(command));
    (0..ms).for_each(|_| world.step());
    world.replies().iter().map(text).collect()
}

#[test]
fn held_commands_keep_their_time_and_start_in_the_new_layout() {
    let mut world = interleaved();
    world.ask("SET n 100");
    world.door.set_migration(Phase::Paused, 15);
    let commands = [
        "PING",
        "CLIENT UNPAUSE",
        "INCR n",
        "MULTI",
        "INCR n",
        "EXEC",
    ];
    assert_eq!(run(&mut world, &commands, 7_000), "+PONG\r\n+OK\r\n");
    world.door.set_migration(Phase::Switched, 15);
    assert_eq!(
        run(&mut world, &["INCR n"], 200),
        ":1\r\n+OK\r\n+QUEUED\r\n*1\r\n:2\r\n:3\r\n"
    );
}

#[test]
fn each_pause_lasts_ten_seconds_at_most() {
    let mut world = interleaved();
    for _ in 0..2 {
        world.door.set_migration(Phase::Paused, 15);
        assert_eq!(run(&mut world, &["SET k v"], 9_900), "");
        world.door.set_migration(Phase::Frozen, 15);
        assert_eq!(run(&mut world, &[], 300), "+OK\r\n");
        world.door.set_migration(Phase::Copying, 15);
    }
}

#[test]
fn only_a_watch_of_database_0_outlives_the_switch() {
    for (select, expected) in [("SELECT 0", "*1\r\n:1\r\n"), ("SELECT 1", "*-1\r\n")] {
        let mut world = interleaved();
        for command in [select, "WATCH n", "MULTI", "INCR n"] {
            world.ask(command);
        }
        world.door.set_migration(Phase::Switched, 15);
        assert_eq!(world.ask("EXEC"), expected);
    }
}

#[test]
fn a_blocked_client_outlasts_refusals_and_moves_to_the_new_keys() {
    for (asks, gives) in [
        ("BLPOP q r 0", "RPUSH q new"),
        ("XREAD BLOCK 0 STREAMS q $", "XADD q 1-1 f new"),
    ] {
        let mut world = interleaved();
        world.door.set_migration(Phase::Switched, 15);
        world.ask(gives);
        // The connection that has pushed would begin with a wait, not with a try.
        world.session = session(&world.door, 8);
        world.ask("SELECT 1");
        world.door.set_migration(Phase::Copying, 15);
        assert_eq!(run(&mut world, &[asks], 200), "");
        // The leaders are frozen before the door hears of it.
        for _ in 0..2_000 {
            world.now += 1;
            for (token, response) in world.fake.step() {
                let refusal = response.map(|_| closed::refusal());
                world
                    .session
                    .on_response(token, refusal, world.now, &*world.fake);
            }
            world.session.pump(world.now, &*world.fake);
        }
        assert_eq!(world.replies(), Vec::<Bytes>::new(), "{asks}");
        world.door.set_migration(Phase::Switched, 15);
        assert!(run(&mut world, &[], 200).ends_with("new\r\n"), "{asks}");
    }
}

#[test]
fn a_blocked_client_keeps_its_timeout() {
    for phase in [Phase::Frozen, Phase::Switched] {
        let mut world = interleaved();
        assert_eq!(run(&mut world, &["BLPOP q 1"], 500), "");
        world.door.set_migration(phase, 15);
        assert_eq!(run(&mut world, &[], 450), "");
        assert_eq!(run(&mut world, &[], 200), "*-1\r\n");
    }
}

#[test]
fn databases_can_only_be_raised_and_only_after_the_migration() {
    assert!(interleaved()
        .ask("CONFIG SET databases 17")
        .contains("migrat"));
    let mut world = World::new(7, 3, Faults::default());
    for (command, expected) in [
        ("SELECT 16", "out of range"),
        ("CONFIG SET databases 257", "between 16 and 256"),
        ("CONFIG SET databases 256", "+OK"),
        ("CONFIG SET databases 255", "only be raised"),
        ("CONFIG GET databases", "256"),
        ("SELECT 255", "+OK"),
        ("INCR n", ":1"),
    ] {
        let reply = world.ask(command);
        assert!(reply.contains(expected), "{command}: {reply}");
    }
}
