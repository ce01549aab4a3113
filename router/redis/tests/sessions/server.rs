//! Commands that keep a Redis running, users, and what `COMMAND` answers. Texts are those of Redis 7.4.

use super::common::{Faults, World};

fn world() -> World {
    World::new(31, 3, Faults::default())
}

#[test]
fn what_is_always_true_is_answered_at_once() {
    let mut world = world();
    for (command, expected) in [
        ("ROLE", "*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"),
        ("SAVE", "-ERR no cluster\r\n"),
        ("LASTSAVE", ":0\r\n"),
        (
            "BGREWRITEAOF",
            "+Background append only file rewriting started\r\n",
        ),
        ("ACL WHOAMI", "$7\r\ndefault\r\n"),
        (
            "ACL LIST",
            "*1\r\n$51\r\nuser default on nopass sanitize-payload ~* &* +@all\r\n",
        ),
        ("MODULE LIST", "*0\r\n"),
        ("REPLICAOF no one", "+OK\r\n"),
        ("MEMORY PURGE", "+OK\r\n"),
        ("DEBUG SLEEP 0", "+OK\r\n"),
        ("DEBUG ERROR FOO", "-FOO\r\n"),
        (
            "DEBUG PROTOCOL bignum",
            "$37\r\n1234567999999999999999999999999999999\r\n",
        ),
        (
            "DEBUG SLEEP",
            "-ERR unknown subcommand or wrong number of arguments for 'SLEEP'. Try DEBUG HELP.\r\n",
        ),
        ("SHUTDOWN", "-ERR no cluster\r\n"),
        ("MIGRATE h 1 k 0 5", "-ERR no cluster\r\n"),
        (
            "COMMAND GETKEYS get",
            "-ERR Invalid number of arguments specified for command\r\n",
        ),
    ] {
        assert_eq!(world.ask(command), expected, "{command}");
    }
    let drawn = world.ask("LOLWUT VERSION 5");
    assert!(drawn.contains("Redis ver. 7.4.0"), "{drawn}");
    // Libraries choose their commands by the version.
    for (command, expected) in [
        ("INFO server", "\nredis_version:7.4.0\r"),
        ("HELLO", "\n7.4.0\r"),
        ("EVAL return(redis.REDIS_VERSION) 0", "\n7.4.0\r"),
        ("EVAL return(redis.REDIS_VERSION_NUM) 0", ":459776\r"),
    ] {
        let said = world.ask(command);
        assert!(said.contains(expected), "{command}: {said}");
    }
    let said = world.ask("MEMORY DOCTOR");
    assert!(said.contains("This node uses 1B"), "{said}");
}

#[test]
fn what_cannot_be_is_refused_with_the_reason() {
    let mut world = world();
    for (command, reason) in [
        ("SWAPDB 0 1", "can't change places in one step"),
        ("PSYNC ? -1", "no single stream of writes"),
        ("SYNC", "no single stream of writes"),
        ("REPLCONF listening-port 1", "no single stream of writes"),
        ("REPLICAOF h 1", "every node takes writes"),
        ("FAILOVER", "CLUSTER FAILOVER"),
        ("ACL SAVE", "Users are replicated"),
        ("MODULE LOAD x", "there are no modules"),
        (
            "CONFIG SET maxmemory-policy allkeys-lru",
            "nothing is evicted",
        ),
        ("CONFIG SET maxmemory 100mb", "nothing is evicted"),
    ] {
        let reply = world.ask(command);
        let is_refused = reply.starts_with("-ERR ") && reply.contains(reason);
        assert!(is_refused, "{command}: {reply}");
    }
    // What is true already can be set.
    assert_eq!(
        world.ask("CONFIG SET maxmemory-policy noeviction"),
        "+OK\r\n"
    );
}

#[test]
fn a_key_moves_to_another_database() {
    let mut world = world();
    for (command, expected) in [
        ("RPUSH k a b", ":2\r\n"),
        ("MOVE k 3", ":1\r\n"),
        ("MOVE k 3", ":0\r\n"),
        ("EXISTS k", ":0\r\n"),
        ("SET k x", "+OK\r\n"),
        ("MOVE k 3", ":0\r\n"),
        (
            "MOVE k 0",
            "-ERR source and destination objects are the same\r\n",
        ),
        ("SELECT 3", "+OK\r\n"),
        ("LRANGE k 0 -1", "*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
        ("MULTI", "+OK\r\n"),
        ("MOVE k 4", "+QUEUED\r\n"),
        (
            "DEBUG SLEEP 1",
            "-ERR 'debug' can't be part of a transaction\r\n",
        ),
        ("DISCARD", "+OK\r\n"),
        ("MULTI", "+OK\r\n"),
        ("MOVE k 4", "+QUEUED\r\n"),
        ("MEMORY PURGE", "+QUEUED\r\n"),
        (
            "OBJECT FOO k",
            "-ERR unknown subcommand 'FOO'. Try OBJECT HELP.\r\n",
        ),
        ("DISCARD", "+OK\r\n"),
        ("MULTI", "+OK\r\n"),
        ("MOVE k 4", "+QUEUED\r\n"),
        ("MEMORY PURGE", "+QUEUED\r\n"),
        ("EXEC", "*2\r\n:1\r\n+OK\r\n"),
    ] {
        assert_eq!(world.ask(command), expected, "{command}");
    }
}

#[test]
fn commands_are_counted_by_how_long_they_took() {
    let mut world = world();
    world.session.begin_turn(5_000);
    for command in ["SET k v", "GET k", "GET k"] {
        world.ask(command);
    }
    world.session.end_turn(|| 5_015);
    assert_eq!(
        world.ask("LATENCY HISTOGRAM get set incr"),
        "*4\r\n$3\r\nget\r\n*4\r\n$5\r\ncalls\r\n:2\r\n$14\r\nhistogram_usec\r\n*2\r\n:20\r\n:2\r\n\
         $3\r\nset\r\n*4\r\n$5\r\ncalls\r\n:1\r\n$14\r\nhistogram_usec\r\n*2\r\n:20\r\n:1\r\n"
    );
}

#[test]
fn a_transaction_sees_its_own_settings_and_stores_the_last() {
    let mut world = world();
    world.ask("MULTI");
    for command in [
        "CONFIG SET timeout 5",
        "CONFIG GET timeout",
        "CONFIG SET timeout 6 maxclients 0",
        "SET k v",
        "CONFIG SET timeout 7",
    ] {
        assert_eq!(world.ask(command), "+QUEUED\r\n");
    }
    assert_eq!(
        world.ask("EXEC").replace("\r\n", " "),
        "*5 +OK *2 $7 timeout $1 5 -ERR CONFIG SET failed (possibly related to argument 'maxclients') - \
         argument must be between 1 and 4294967295 inclusive +OK +OK "
    );
    // Another node gets what was stored.
    let mut other = self::world();
    super::common::node::replicate(&other.door);
    assert!(other.ask("CONFIG GET timeout").ends_with("\r\n7\r\n"));
}

#[test]
fn idle_clients_are_disconnected_if_that_is_set() {
    let mut world = world();
    assert_eq!(world.ask("CONFIG SET timeout 10"), "+OK\r\n");
    let reply = world.ask("CONFIG GET timeout");
    assert_eq!(reply, "*2\r\n$7\r\ntimeout\r\n$2\r\n10\r\n");
    // The other connection's hang-up is noted by its thread.
    let closed = super::common::Closed::default();
    let client = closed.open(&world.door, 5_000);
    world.door.sample(15_000);
    assert!(!closed.is_closed());
    world.door.sample(15_001);
    assert!(closed.is_closed());
    world.door.clients.close(client.id);
}
