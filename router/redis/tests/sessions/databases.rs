//! Users that are confined to databases. tests/production/confined.py has the cases that need real nodes.

use super::common::{Faults, World, session};
use super::text;
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::{spec, subcommands};
use rangekv_router_redis::resp::{Parser, RequestLimits};
use std::collections::BTreeSet;

const OK: &str = "+OK\r\n";
const REFUSED: &str = "-NOPERM No permissions to access database\r\n";

/// The commands that need no database, besides `HELP`. Add a command only if it can't show or change any database, or
/// if its reply is filtered.
const SHARED: &str = "acl|cat acl|genpass acl|whoami asking auth client|caching client|capa client|getname \
    client|getredir client|id client|info client|list client|no-evict client|no-touch client|reply client|setinfo \
    client|setname client|tracking client|trackinginfo cluster|info cluster|keyslot cluster|links cluster|myid \
    cluster|myshardid cluster|nodes cluster|replicas cluster|shards cluster|slaves cluster|slots commandlog|get \
    commandlog|len command|count command|docs command|getkeys command|getkeysandflags command|info command|list \
    config|get discard echo exec function|dump function|list function|stats hello info lastsave latency|histogram \
    latency|history latency|latest lolwut memory|doctor memory|malloc-stats memory|purge memory|stats module|list \
    monitor multi ping psubscribe publish pubsub|numpat pubsub|numsub pubsub|shardchannels pubsub|shardnumsub \
    punsubscribe quit readonly readwrite reset role script|debug script|exists script|load script|show select \
    sentinel|ckquorum sentinel|failover sentinel|get-master-addr-by-name sentinel|get-primary-addr-by-name \
    sentinel|master sentinel|masters sentinel|myid sentinel|primaries sentinel|primary sentinel|replicas \
    sentinel|sentinels sentinel|slaves slowlog|get slowlog|len spublish ssubscribe subscribe sunsubscribe time \
    unsubscribe unwatch wait waitaof";

/// A connection of the user `t`, who has databases 3 and 4. It is still in database 0.
fn world() -> World {
    let mut world = World::new(5, 3, Faults::default());
    for db in [0, 3] {
        world.fake.split_at(&Database::new(db).slot_start(8000));
    }
    for command in [
        "CONFIG SET slowlog-log-slower-than 0",
        "SET secret 1",
        "ACL SETUSER t reset on >p ~* &* +@all db=4,3",
        "AUTH t p",
    ] {
        assert_eq!(world.ask(command), OK, "{command}");
    }
    world
}

/// The reply to a command on another connection, of the user `default` in database 0.
fn admin(world: &World, command: &str) -> String {
    let mut other = World::new(6, 3, Faults::default());
    other.frontend = world.frontend.clone();
    other.session = session(&world.frontend, 99);
    other.ask(command)
}

fn output(world: &mut World) -> String {
    world.settle();
    world.replies().iter().map(text).collect()
}

#[test]
fn every_command_needs_a_database_or_is_known_to_be_shared() {
    let mut rights = AclRights::default();
    for rule in ["~*", "&*", "+@all", "db=3"] {
        rights.apply(rule.as_bytes()).unwrap();
    }
    let mut allowed = BTreeSet::new();
    for spec in spec::all() {
        let subs = subcommands::all_of(spec);
        let own = subs.is_empty().then_some(spec.name);
        for name in subs.iter().map(|sub| sub.name).chain(own) {
            let args = Vec::from_iter(name.split('|').map(Bytes::from));
            if rights.check(spec, 0, &args).is_ok() && !name.ends_with("|help") {
                allowed.insert(name);
            }
        }
    }
    let shared = BTreeSet::from_iter(SHARED.split(' '));
    assert_eq!(&allowed ^ &shared, BTreeSet::new());
}

#[test]
fn rules_are_those_of_valkey() {
    let world = world();
    for (command, expected) in [
        ("ACL LIST", "~* &* db=3,4 +@all"),
        ("ACL LIST", "~* &* +@all"),
        ("ACL GETUSER t", "databases\r\n$6\r\ndb=3,4"),
        ("ACL DRYRUN t SELECT 5", "to access database 5"),
        ("ACL SETUSER t db=1,", "Syntax error"),
        ("ACL SETUSER t db=256", "out of range"),
        ("ACL SETUSER t resetdbs (db=0,255 +get ~a)", OK),
        ("ACL LIST", "resetdbs +@all (~a resetchannels db=0,255 "),
        ("ACL DRYRUN t GET a", OK),
        ("ACL DRYRUN t GET b", "the 'b' key"),
        ("ACL SETUSER t alldbs", OK),
        ("ACL DRYRUN t FLUSHALL", OK),
    ] {
        let reply = admin(&world, command);
        assert!(reply.contains(expected), "{command}: {reply}");
    }
}

#[test]
fn no_command_or_script_reaches_another_database() {
    let mut world = world();
    assert_eq!(world.ask("GET secret"), REFUSED);
    assert_eq!(world.ask("SELECT 3"), OK);
    assert_eq!(world.ask("SET a 1"), OK);
    for command in [
        "SELECT 0",
        "MOVE a 0",
        "COPY a b DB 4 DB 0",
        "FLUSHALL",
        "ACL SETUSER t alldbs",
        "FUNCTION FLUSH",
        "PUBSUB NUMSUB __keyspace@0__:secret",
    ] {
        assert_eq!(world.ask(command), REFUSED, "{command}");
    }
    for call in ["'select',0", "'flushall'", "'move','a',0"] {
        for keys in ["0", "2 a b"] {
            let reply = world.ask(&format!("EVAL return(redis.pcall({call})) {keys}"));
            assert!(reply.contains("to access database"), "{call}: {reply}");
        }
    }
    assert_eq!(world.ask("MOVE a 4"), ":1\r\n");
    assert!(admin(&world, "ACL LOG").contains("database"));
}

#[test]
fn queued_commands_are_checked_in_the_database_that_they_would_use() {
    let mut world = world();
    world.ask("MULTI");
    assert_eq!(world.ask("SELECT 0"), REFUSED);
    assert!(world.ask("EXEC").starts_with("-EXECABORT"));
    world.ask("MULTI");
    world.ask("SELECT 3");
    assert_eq!(world.ask("DEL secret"), "+QUEUED\r\n");
    admin(&world, "ACL SETUSER t db=4");
    assert_eq!(world.ask("EXEC").matches("-NOPERM").count(), 2);
    assert!(world.fake.has_key("secret"));
}

#[test]
fn a_waiting_command_loses_its_database() {
    let mut world = world();
    world.ask("SELECT 3");
    world.send("BLPOP a 1");
    world.send("GET a");
    world.send("SELECT 4");
    (0..50).for_each(|_| world.step());
    admin(&world, "ACL SETUSER t db=4");
    assert!(output(&mut world).ends_with(&format!("{REFUSED}{OK}")));
}

#[test]
fn a_change_of_the_user_gives_waiting_commands_no_other_database() {
    for (change, answer) in [("AUTH u p", OK), ("RESET", "+RESET\r\n")] {
        let mut world = world();
        assert_eq!(admin(&world, "ACL SETUSER u on >p ~* +@all db=4"), OK);
        if change == "RESET" {
            assert_eq!(admin(&world, "ACL SETUSER default >other"), OK);
        }
        world.ask("SELECT 3");
        world.send("BLPOP a 0.1");
        world.send("INFO keyspace");
        world.send("EVAL return(redis.pcall('select',0)) 0");
        world.send(change);
        let all = output(&mut world);
        assert!(all.contains("# Keyspace") && !all.contains("db0:"), "{all}");
        assert!(all.contains("to access database"), "{all}");
        assert!(all.ends_with(answer), "{all}");
    }
}

#[test]
fn no_reset_is_taken_in_behind_a_waiting_search() {
    let mut world = world();
    world.ask("SELECT 3");
    world.send("BLPOP a 0");
    assert!(world.session.accepts_more());
    world.send("FT.SEARCH index *");
    assert!(!world.session.accepts_more());
}

#[test]
fn scripts_do_not_see_the_size_of_the_shared_heap() {
    let mut world = world();
    world.ask("SELECT 3");
    for call in ["gcinfo()", "collectgarbage('count')"] {
        assert_eq!(world.ask(&format!("EVAL return({call}) 0")), ":0\r\n");
    }
}

#[test]
fn a_user_of_database_0_does_not_see_connections_that_only_began_there() {
    let mut world = world();
    admin(&world, "ACL SETUSER zero on >p +@all db=0");
    let _of_t = std::mem::replace(&mut world.session, session(&world.frontend, 7));
    assert_eq!(world.ask("AUTH zero p"), OK);
    let list = world.ask("CLIENT LIST");
    assert!(list.contains("user=zero"), "{list}");
    assert!(!list.contains("user=t"), "{list}");
}

#[test]
fn no_chunk_of_a_large_value_reaches_another_database() {
    let mut world = world();
    let value = "x".repeat(2 << 20);
    let request = format!(
        "*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{value}\r\n",
        value.len()
    );
    let (mut parser, mut buffer) = (
        Parser::new(RequestLimits::default()),
        BytesMut::from(&request[..]),
    );
    world.session.take_in(
        &mut parser,
        &mut buffer,
        &mut Vec::new(),
        world.now,
        &*world.fake,
    );
    assert_eq!(world.replies(), [REFUSED]);
}

#[test]
fn reports_show_only_the_databases_of_the_selectors_that_allow_them() {
    let mut world = world();
    admin(&world, "ACL SETUSER t (+function|load)");
    let _other = session(&world.frontend, 7);
    assert_eq!(world.ask("SLOWLOG LEN"), ":0\r\n");
    world.ask("SELECT 3");
    world.ask("SET mine 1");
    for (command, shown, hidden) in [
        ("INFO keyspace", "db3:", "db0:"),
        ("SLOWLOG GET -1", "mine", "secret"),
        ("COMMANDLOG GET -1 slow", "mine", "secret"),
        ("CLIENT LIST", "user=t", "user=default"),
    ] {
        let reply = world.ask(command);
        assert!(reply.contains(shown) && !reply.contains(hidden), "{reply}");
    }
}

#[test]
fn events_of_other_databases_are_neither_received_nor_forged() {
    let mut world = world();
    for command in [
        "SUBSCRIBE __keyspace@0__:a",
        "PUBLISH __keyevent@0__:del a",
        "PUBLISH __keyevent@x__:del a",
    ] {
        assert!(world.ask(command).starts_with("-NOPERM"), "{command}");
    }
    world.ask("PSUBSCRIBE *");
    for (channel, receivers) in [
        ("__keyspace@0__:a", 0),
        ("__keyspace@3__:a", 1),
        ("news", 1),
    ] {
        assert_eq!(
            world
                .frontend
                .pubsub
                .publish(false, channel.as_bytes(), b"set"),
            receivers
        );
    }
    admin(&world, "ACL SETUSER t db=4");
    world.step();
    assert_eq!(
        world
            .frontend
            .pubsub
            .publish(false, b"__keyspace@3__:a", b"set"),
        0
    );
}
