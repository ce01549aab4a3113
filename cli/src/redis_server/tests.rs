use super::*;
use rangekv_router_redis::settings::{DATABASES, MEMORY_MAX};

/// The options, or the error. FILE stands for a file with `text`, and DIR for its directory. Arguments are separated by `|`.
fn planned(line: &str, text: &str) -> Result<RedisServerOptions, String> {
    let dir = tempfile::tempdir().unwrap();
    let (file, dir) = (dir.path().join("redis.conf"), dir.path().to_str().unwrap());
    let real = |it: &str| it.replace("FILE", "DIR/redis.conf").replace("DIR", dir);
    std::fs::write(file, real(text)).unwrap();
    let words = ["redis-server"]
        .into_iter()
        .chain(line.split('|').filter(|_| !line.is_empty()));
    let Ok((crate::CliCommand::RedisServer(args), None)) =
        crate::Cli::from_arguments(words.map(|it| real(it).into()))
    else {
        panic!("{line}");
    };
    args.plan().map_err(|error| error.0.replace(dir, "DIR"))
}

fn bound(options: &RedisServerOptions) -> Vec<String> {
    options.bind.iter().map(|it| it.ip.to_string()).collect()
}

#[test]
fn the_command_line_overrides_the_file() {
    let text = "# a comment with a \" in it\r\n\n  PORT 1\r\nmaxmemory 1mb\nsave 900 1\nsave 300 10\nhz 10\ndatabases 8\nlogfile \"\"";
    let options = planned("FILE|--port|2|--save|--maxmemory 2mb|--appendonly|no", text).unwrap();
    let values = SettingValues::new(&options.metadata);
    assert_eq!((options.redis_port, options.logfile), (2, None));
    assert_eq!(
        [&MEMORY_MAX, &DATABASES].map(|it| values.number(it)),
        [2 << 20, 8]
    );
    assert_eq!(options.without_effect, ["hz"]);
}

#[test]
fn a_later_directive_lifts_a_refusal() {
    let text = "tls-port 6380\nreplicaof a 1\nsave 60 1\naclfile none.acl";
    planned(
        "FILE|--tls-port|0|--replicaof|no|one|--save|\"\"|--aclfile|",
        text,
    )
    .unwrap();
}

#[test]
fn other_machines_are_served_only_with_a_password_or_on_request() {
    let (own, all) = (["127.0.0.1", "::1"], ["0.0.0.0", "::"]);
    for (line, expected) in [
        ("", &own[..]),
        ("--bind|0.0.0.0", &own[..1]),
        ("--requirepass|x|--requirepass|", &own),
        ("--user|default|on|nopass|+@all|--requirepass|x", &own),
        ("--requirepass|--x", &all),
        ("--user|default|off", &all),
        ("--protected-mode|no", &all),
        ("--bind|127.0.0.1 -::1|--requirepass|x", &own),
    ] {
        assert_eq!(bound(&planned(line, "").unwrap()), expected, "{line}");
    }
}

#[test]
fn refusals_name_the_directive_and_its_place() {
    for (line, text, expected) in [
        (
            "FILE",
            "\nappendonly yes",
            "DIR/redis.conf, line 2: 'appendonly': 'yes' is refused: this node keeps nothing",
        ),
        (
            "--save 60 1",
            "",
            "the command line: 'save': '60 1' is refused",
        ),
        (
            "--replicaof|a|1",
            "",
            "'replicaof': 'a 1' is refused: a throwaway node can never join",
        ),
        (
            "--rename-command|KEYS||--prot|1",
            "",
            "'rename-command': RangeKV does not support this directive\n       the command line: 'prot'",
        ),
        ("--port|65536", "", "'port': '65536' is no port"),
        ("--port|0", "", "no Redis client could connect"),
        ("--daemonize|maybe", "", "'maybe' is neither yes nor no"),
        ("--maxmemory-policy|lru", "", "'maxmemory-policy': 'lru': "),
        ("--requirepass|a|b", "", "it takes one value, not 2"),
        ("--unixsocketperm|800", "", "'800' are no permissions"),
        ("--bind|192.0.2.1", "", "other machines reach 192.0.2.1"),
        (
            "--loadmodule|/lib/redisbloom.so",
            "",
            "redisbloom.so can't be loaded",
        ),
        (
            "--aclfile|redis.conf|--dir|DIR",
            "user a on +nothing",
            "line 1: 'user': the rule '+nothing'",
        ),
        (
            "--dir|DIR|--dbfilename|redis.conf",
            "",
            "Redis would load DIR/redis.conf",
        ),
        ("FILE", "dir DIR\ninclude redis.conf", "includes itself"),
        ("FILE", "requirepass \"a", "line 1: a quote is not closed"),
        ("FILE|7000", "", "'7000' follows the file"),
        ("DIR/none.conf", "", "DIR/none.conf: No such file"),
    ] {
        let error = planned(line, text).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}
