//! Whatever clients type, settings and the slow log.

use super::common::{Faults, Rng, World};
use super::seeds;
use rangekv_model_redis::table::spec::{self, CommandFlags, CommandScope, CommandSpec};
use rangekv_model_redis::table::subcommands;

#[test]
fn connection_commands_answer_as_redis_does() {
    let mut world = World::new(12, 3, Faults::default());
    for (command, expected) in [
        ("PING", "+PONG\r\n"),
        ("ping hi", "$2\r\nhi\r\n"),
        (
            "PING a b",
            "-ERR wrong number of arguments for 'ping' command\r\n",
        ),
        ("ECHO hi", "$2\r\nhi\r\n"),
        (
            "GET",
            "-ERR wrong number of arguments for 'get' command\r\n",
        ),
        (
            "NOSUCH a b",
            "-ERR unknown command 'NOSUCH', with args beginning with: 'a' 'b' \r\n",
        ),
        (
            "\0KEYS x 1 y z",
            "-ERR unknown command '\0KEYS', with args beginning with: 'x' '1' 'y' 'z' \r\n",
        ),
        ("SELECT 16", "-ERR DB index is out of range\r\n"),
        (
            "SELECT x",
            "-ERR value is not an integer or out of range\r\n",
        ),
        ("SELECT 15", "+OK\r\n"),
        ("HELLO 4", "-NOPROTO unsupported protocol version\r\n"),
        (
            "HELLO x",
            "-ERR Protocol version is not an integer or out of range\r\n",
        ),
        (
            "HELLO 3 NOSUCH",
            "-ERR Syntax error in HELLO option 'NOSUCH'\r\n",
        ),
        ("AUTH default x", "+OK\r\n"),
        (
            "AUTH other x",
            "-WRONGPASS invalid username-password pair or user is disabled.\r\n",
        ),
        ("CLIENT ID", ":1\r\n"),
        ("CLIENT GETNAME", "$-1\r\n"),
        ("CLIENT SETNAME me", "+OK\r\n"),
        ("CLIENT GETNAME", "$2\r\nme\r\n"),
        ("CLIENT SETINFO LIB-NAME redis-py", "+OK\r\n"),
        ("CLIENT SETINFO x y", "-ERR Unrecognized option 'x'\r\n"),
        (
            "CLIENT NOSUCH",
            "-ERR unknown subcommand 'NOSUCH'. Try CLIENT HELP.\r\n",
        ),
        (
            "CLIENT SETNAME",
            "-ERR wrong number of arguments for 'client|setname' command\r\n",
        ),
        ("CLIENT KILL 1.1.1.1:1", "-ERR No such client\r\n"),
        ("CLUSTER KEYSLOT foo", ":12182\r\n"),
        (
            "CONFIG GET save appendonly",
            "*4\r\n$10\r\nappendonly\r\n$3\r\nyes\r\n$4\r\nsave\r\n$0\r\n\r\n",
        ),
        ("TIME", "*2\r\n$10\r\n1700000000\r\n$6\r\n123456\r\n"),
        ("SCAN x", "-ERR invalid cursor\r\n"),
        ("SCAN 0 COUNT 0", "-ERR syntax error\r\n"),
        ("RESET", "+RESET\r\n"),
        ("CLIENT GETNAME", "$-1\r\n"),
    ] {
        assert_eq!(world.ask(command), expected, "{command}");
    }
    let hello = world.ask("HELLO 3 SETNAME you");
    assert!(
        hello.starts_with("%7\r\n$6\r\nserver\r\n$5\r\nredis\r\n"),
        "{hello}"
    );
    assert_eq!(world.ask("GET none"), "_\r\n");
    let list = world.ask("CLIENT LIST");
    assert!(
        list.contains("id=1 addr=127.0.0.1:1 laddr=127.0.0.1:2 fd=-1 name=you"),
        "{list}"
    );
    let info = world.ask("INFO");
    assert!(info.contains("\r\nused_memory:1\r\n"), "{info}");
}

#[test]
#[expect(clippy::too_many_lines, reason = "a row for each command")]
fn settings_slow_commands_and_slots() {
    let mut world = World::new(12, 3, Faults::default());
    let failed = "-ERR CONFIG SET failed (possibly related to argument";
    for (command, expected) in [
        (
            "CONFIG GET maxclients",
            "*2\r\n$10\r\nmaxclients\r\n$5\r\n10000\r\n".to_owned(),
        ),
        (
            "CONFIG SET MaxClients 7 save x",
            format!("{failed} 'save') - can't set immutable config\r\n"),
        ),
        (
            "COMMAND COUNT x",
            "-ERR wrong number of arguments for 'command|count' command\r\n".to_owned(),
        ),
        (
            "CONFIG SET maxclients 7 maxclients 8",
            format!("{failed} 'maxclients') - duplicate parameter\r\n"),
        ),
        (
            "CONFIG SET maxclients x",
            format!("{failed} 'maxclients') - argument couldn't be parsed into an integer\r\n"),
        ),
        (
            "CONFIG SET slowlog-max-len -1",
            format!(
                "{failed} 'slowlog-max-len') - argument must be between 0 and 100000 inclusive\r\n"
            ),
        ),
        (
            "CONFIG GET hash-max-*-entries",
            "*4\r\n$25\r\nhash-max-listpack-entries\r\n$3\r\n512\r\n\
             $24\r\nhash-max-ziplist-entries\r\n$3\r\n512\r\n"
                .to_owned(),
        ),
        (
            "CONFIG SET hash-max-ziplist-entries 512 set-max-intset-entries 1000",
            format!(
                "{failed} 'set-max-intset-entries') - it only decides what OBJECT ENCODING answers\r\n"
            ),
        ),
        (
            "CONFIG SET a b",
            "-ERR Unknown option or number of arguments for CONFIG SET - 'a'\r\n".to_owned(),
        ),
        (
            "CONFIG SET maxclients",
            "-ERR wrong number of arguments for 'config|set' command\r\n".to_owned(),
        ),
        (
            "CONFIG GET maxclients",
            "*2\r\n$10\r\nmaxclients\r\n$5\r\n10000\r\n".to_owned(),
        ),
        (
            "CONFIG SET appendonly yes slowlog-log-slower-than 0",
            "+OK\r\n".to_owned(),
        ),
        ("SLOWLOG RESET", "+OK\r\n".to_owned()),
        ("SLOWLOG LEN", ":1\r\n".to_owned()),
        ("SET {t}a 1", "+OK\r\n".to_owned()),
        ("SET {t}b 2", "+OK\r\n".to_owned()),
        (
            "CONFIG SET slowlog-log-slower-than -1",
            "+OK\r\n".to_owned(),
        ),
        ("SLOWLOG LEN", ":4\r\n".to_owned()),
        (
            "SLOWLOG GET x",
            "-ERR count should be greater than or equal to -1\r\n".to_owned(),
        ),
        (
            "CLUSTER COUNTKEYSINSLOT x",
            "-ERR value is not an integer or out of range\r\n".to_owned(),
        ),
        (
            "CLUSTER COUNTKEYSINSLOT 16384",
            "-ERR Invalid slot\r\n".to_owned(),
        ),
        (
            "CLUSTER GETKEYSINSLOT 1 -1",
            "-ERR Invalid slot or number of keys\r\n".to_owned(),
        ),
        (
            "CLUSTER ADDSLOTS 1",
            "-ERR slots are managed by the placement driver\r\n".to_owned(),
        ),
        (
            "CLUSTER MEET",
            "-ERR wrong number of arguments for 'cluster|meet' command\r\n".to_owned(),
        ),
        (
            "CLUSTER MEET h 0",
            "-ERR Invalid node address specified: h:0\r\n".to_owned(),
        ),
        (
            "CLUSTER NOSUCH",
            "-ERR unknown subcommand 'NOSUCH'. Try CLUSTER HELP.\r\n".to_owned(),
        ),
        ("WAIT 1 -1", "-ERR timeout is negative\r\n".to_owned()),
        ("WAIT 1 1", ":0\r\n".to_owned()),
        ("CLUSTER FAILOVER", "-ERR no cluster\r\n".to_owned()),
        ("LATENCY LATEST", "*0\r\n".to_owned()),
    ] {
        assert_eq!(world.ask(command), expected, "{command}");
    }
}

#[test]
fn slots_tell_their_keys() {
    let mut world = World::new(12, 3, Faults::default());
    world.ask("MSET {t}a 1 {t}b 2");
    let slot = rangekv_model_redis::layout::keys::slot(b"t");
    assert_eq!(
        world.ask(&format!("CLUSTER COUNTKEYSINSLOT {slot}")),
        ":2\r\n"
    );
    for (count, expected) in [(0, "*0\r\n"), (1, "*1\r\n$4\r\n{t}a\r\n")] {
        let command = format!("CLUSTER GETKEYSINSLOT {slot} {count}");
        assert_eq!(world.ask(&command), expected);
    }
    assert_eq!(
        world.ask(&format!("CLUSTER COUNTKEYSINSLOT {}", slot + 1)),
        ":0\r\n"
    );
}

/// A command of the router has a row in the model's table, and an arm in the session. Nobody forgets the arm.
#[test]
fn every_row_of_the_table_is_answered() {
    let is_here = |spec: &&CommandSpec| {
        matches!(spec.scope, CommandScope::Connection | CommandScope::Node)
            || spec.flags.contains(CommandFlags::CONTAINER)
    };
    for spec in spec::all().iter().filter(is_here) {
        let subcommands = subcommands::all_of(spec).iter();
        let mut rows: Vec<_> = subcommands.map(|sub| (sub.name, sub.arity)).collect();
        if rows.is_empty() {
            rows.push((spec.name, spec.arity));
        }
        // These would end the scripts of other tests. `kill.rs` has them.
        rows.retain(|(name, _)| !["script|kill", "function|kill"].contains(name));
        for (name, arity) in rows {
            let mut args: Vec<&str> = name.split('|').collect();
            let typed = *args.last().unwrap();
            args.resize(args.len().max(usize::from(arity.unsigned_abs())), "1");
            let command = args.join(" ");
            let reply = World::new(12, 1, Faults::default()).ask(&command);
            for wrong in [
                "is not answered by this frontend".to_owned(),
                format!("unknown subcommand '{typed}'"),
                format!("wrong number of arguments for '{name}'"),
            ] {
                assert!(!reply.contains(&wrong), "{command}: {reply}");
            }
        }
    }
}

#[test]
fn whatever_is_typed_has_one_reply() {
    let words = [
        "",
        "0",
        "1",
        "-1",
        "16",
        "9223372036854775807",
        "18446744073709551615",
        "k",
        "{t}k",
        "*",
        "COUNT",
        "MATCH",
        "TYPE",
        "string",
        "ID",
        "LIST",
        "SETNAME",
        "GET",
        "INFO",
        "AUTH",
        "3",
        "KEYSLOT",
        "DOCS",
        "GETKEYS",
        "EX",
        "PX",
        "NX",
        "KILL",
        "ADDR",
        "SKIPME",
        "no",
        "\u{0}x",
        "562949953421312",
        "281474976710657",
        "LEN",
        "IDX",
        "ASYNC",
        "DB",
    ];
    for seed in 0..seeds() {
        let mut rng = Rng::new(seed);
        let mut world = World::new(
            seed,
            3,
            Faults {
                split: 20,
                merge: 10,
                ..Faults::default()
            },
        );
        let mut typed = 0;
        for _ in 0..300 {
            let specs = rangekv_model_redis::table::spec::all();
            let mut command = match rng.below(20) {
                0 => ["CONFIG", "CLUSTER", "NOSUCH", "\u{0}KEYS"][rng.below(4) as usize].to_owned(),
                _ => specs[rng.below(specs.len() as u64) as usize]
                    .name
                    .to_owned(),
            };
            // These answer once for each of their channels, late, or not at all.
            let spec = rangekv_model_redis::table::spec::lookup(command.as_bytes());
            let waits = |spec: &CommandSpec| spec.flags.contains(CommandFlags::BLOCKING);
            if command == "quit" || command.ends_with("subscribe") || spec.is_some_and(waits) {
                continue;
            }
            // Mostly as many arguments as it takes, or one more.
            for _ in 0..rng.below(5) {
                command.push(' ');
                command.push_str(words[rng.below(words.len() as u64) as usize]);
            }
            // These would end the scripts of other tests.
            if command.starts_with("script KILL") || command.starts_with("function KILL") {
                continue;
            }
            world.send(&command);
            typed += 1;
            if rng.chance(100) {
                world.step();
            }
        }
        let mut replies = world.replies().len();
        world.settle();
        replies += world.replies().len();
        // A client that has killed its own connection gets no more replies.
        if !world.session.is_finished() {
            assert_eq!(replies, typed, "seed {seed}");
        }
    }
}
