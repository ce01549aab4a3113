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
    assert!(drawn.contains("Redis ver. 8.2.0"), "{drawn}");
    // Libraries choose their commands by the version.
    for (command, expected) in [
        ("INFO server", "\nredis_version:8.2.0\r"),
        ("HELLO", "\n8.2.0\r"),
        ("EVAL return(redis.REDIS_VERSION) 0", "\n8.2.0\r"),
        ("EVAL return(redis.REDIS_VERSION_NUM) 0", ":524800\r"),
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
        ("MODULE LOAD x", "there are no other modules"),
        (
            "ARSET k 0 v",
            "unknown command 'ARSET': RangeKV has no arrays",
        ),
        (
            "vadd k",
            "unknown command 'vadd': RangeKV has no vector sets",
        ),
        ("TS.ADD k * 1", "'TS.ADD': RangeKV has no time series"),
        ("BF.ADD k a", "'BF.ADD': RangeKV has no Bloom filters"),
        ("HOTKEYS GET", "'HOTKEYS': RangeKV measures load by range"),
        ("CLUSTERSCAN 0", "SCAN on any node"),
        ("TRIMSLOTS RANGES 1 0 1", "placement driver"),
        (
            "CLUSTER SLOT-STATS ORDERBY key-count",
            "unknown subcommand 'SLOT-STATS': RangeKV measures",
        ),
        (
            "CLUSTER MIGRATION STATUS ALL",
            "'MIGRATION': RangeKV's placement driver",
        ),
        (
            "CLUSTER SYNCSLOTS x",
            "'SYNCSLOTS': RangeKV's placement driver",
        ),
        (
            "CLIENT IMPORT-SOURCE ON",
            "'IMPORT-SOURCE': RangeKV has no import mode",
        ),
        ("COMMANDLOG LEN large-reply", "large-reply is not supported"),
        (
            "CONFIG SET notify-keyspace-events KEhS",
            "class 'S' is not supported",
        ),
        (
            "CONFIG SET notify-keyspace-events Ka",
            "class 'a' is not supported",
        ),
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
fn libraries_find_search_and_json_as_modules() {
    let mut world = world();
    let both = "*2 *8 $4 name $6 search $3 ver :80000 $4 path $0  $4 args *0 \
                *8 $4 name $6 ReJSON $3 ver :80000 $4 path $0  $4 args *0 ";
    assert_eq!(world.ask("MODULE LIST").replace("\r\n", " "), both);
    assert!(world.ask("HELLO").replace("\r\n", " ").ends_with(both));
    let info = world.ask("INFO modules");
    for name in ["search", "ReJSON"] {
        assert!(
            info.contains(&format!("\nmodule:name={name},ver=80000,api=1,")),
            "{info}"
        );
    }
}

/// The expected replies are those of Valkey 9.1.
#[test]
fn scripts_and_the_slow_log_have_the_names_of_valkey() {
    let mut world = world();
    let names = "return {server == redis, server.call('incr', 'n'), server.SERVER_NAME, server.VALKEY_VERSION, server.VALKEY_VERSION_NUM}";
    world.send_args(&["EVAL", names, "0"]);
    world.settle();
    assert_eq!(
        world.replies(),
        ["*5\r\n:1\r\n:1\r\n$6\r\nvalkey\r\n$5\r\n9.1.0\r\n:590080\r\n"]
    );
    let library = "#!lua name=a\nserver.register_function('f', function() return server.call('incr', 'n') end)";
    world.send_args(&["FUNCTION", "LOAD", library]);
    world.settle();
    assert_eq!(world.replies(), ["$1\r\na\r\n"]);
    let name = world.ask("SCRIPT LOAD return(1)");
    let show = format!(
        "SCRIPT SHOW {}",
        name.lines().nth(1).unwrap().to_uppercase()
    );
    for (command, expected) in [
        ("FCALL f 0", ":2"),
        (&show, "$9\r\nreturn(1)"),
        ("SCRIPT SHOW x", "-NOSCRIPT No matching script."),
        ("COMMANDLOG GET 1 slow", "*0"),
        (
            "COMMANDLOG GET -2 slow",
            "-ERR count should be greater than or equal to -1",
        ),
        (
            "COMMANDLOG LEN x",
            "-ERR type should be one of the following: slow, large-request, large-reply",
        ),
        ("CONFIG SET slowlog-log-slower-than 0", "+OK"),
        ("COMMANDLOG RESET SLOW", "+OK"),
        ("COMMANDLOG LEN slow", ":1"),
    ] {
        assert_eq!(world.ask(command), format!("{expected}\r\n"), "{command}");
    }
    assert!(world.ask("COMMANDLOG GET -1 slow").contains("RESET"));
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
    super::common::node::replicate(&other.frontend);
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
    let client = closed.open(&world.frontend, 5_000);
    world.frontend.sample(15_000);
    assert!(!closed.is_closed());
    world.frontend.sample(15_001);
    assert!(closed.is_closed());
    world.frontend.clients.close(client.id);
}
