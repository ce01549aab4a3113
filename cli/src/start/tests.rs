//! Command lines, and what becomes of them.

use super::*;
use crate::{Cli, CliCommand};
use clap::Parser;

fn parse(line: &str) -> Result<StartOptions, String> {
    let words = ["rangekv", "start"]
        .into_iter()
        .chain(line.split_whitespace());
    let cli = Cli::try_parse_from(words).map_err(|error| error.to_string())?;
    match cli.command {
        CliCommand::Start(args) => args.plan(false).map_err(|error| error.to_string()),
        other => panic!("{other:?}"),
    }
}

fn options(line: &str) -> NodeOptions {
    parse(line)
        .unwrap_or_else(|error| panic!("{line}: {error}"))
        .options
}

fn members(list: &str) -> Vec<InitialMember> {
    let member = |entry: &str| {
        let (name, address) = entry.split_once('=').unwrap();
        InitialMember {
            name: name.into(),
            address: address.into(),
        }
    };
    list.split(',').map(member).collect()
}

const MEMBERS: &str = "n1=10.0.0.11:50051,n2=10.0.0.12:50051,n3=10.0.0.13:50051";
const REDIS_MAP: &str = "10.0.0.11:50051=10.0.0.11:6379,10.0.0.12:50051=10.0.0.12:6379";

#[test]
fn the_image_opens_the_client_ports_of_a_single_node_only() {
    for (flags, clients, grpc) in [
        ("0.0.0.0", "0.0.0.0", "127.0.0.1"),
        ("::", "[::]", "127.0.0.1"),
        (
            "0.0.0.0 --redis-address 127.0.0.1:6379",
            "127.0.0.1",
            "127.0.0.1",
        ),
        ("0.0.0.0 --id n1", "127.0.0.1", "127.0.0.1"),
        ("0.0.0.0 --address 10.0.0.1:50051", "10.0.0.1", "10.0.0.1"),
    ] {
        let got = options(&format!("--single-node-host {flags}"));
        assert_eq!(got.grpc.bind, format!("{grpc}:50051"), "{flags}");
        let bound = [&got.redis, &got.dynamo, &got.http, &got.kv_http].map(|it| it.bind.clone());
        let expected = [6379, 8000, 8080, 9080].map(|port| format!("{clients}:{port}"));
        assert_eq!(bound, expected, "{flags}");
    }
}

#[test]
fn credentials_for_one_port_keep_the_image_from_opening_the_others() {
    for (flags, expected) in [
        ("--requirepass-file p", [true, false, false, false]),
        ("--dynamo-credentials-file k", [false, true, false, false]),
        (
            "--requirepass-file p --dynamo-credentials-file k",
            [true, true, false, false],
        ),
        ("--requirepass-file p --secure certs", [true; 4]),
    ] {
        let got = options(&format!("--single-node-host 0.0.0.0 {flags}"));
        let ports = [&got.redis, &got.dynamo, &got.http, &got.kv_http];
        assert_eq!(
            ports.map(|it| it.bind.starts_with("0.0.0.0")),
            expected,
            "{flags}"
        );
    }
}

#[test]
fn threads_for_redis_are_given_or_follow_the_cores() {
    assert_eq!(options("--redis-threads 3").redis_threads().get(), 3);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    assert_eq!(options("").redis_threads().get(), cores.min(16));
}

#[test]
fn a_node_is_more_like_a_single_redis_only_if_asked() {
    use rangekv_router_redis::session::ClusterMode::{Announced, Answered, Refused};
    let both = |flags| {
        let options = options(flags);
        (options.redis_cluster_mode, options.redis_ordered_pipelines)
    };
    assert_eq!(both(""), (Answered, true));
    assert_eq!(both("--redis-cluster"), (Announced, true));
    assert_eq!(both("--redis-standalone"), (Refused, true));
    assert_eq!(both("--redis-unordered-pipelines"), (Answered, false));
    assert_eq!(both("--redis-ordered-pipelines"), (Answered, true));
}

#[test]
fn caches_are_of_a_given_size_or_follow_the_memory() {
    assert_eq!(options("--cache 33MiB").memory().cache, 33 << 20);
    assert_eq!(options("--cache 4GiB").cache_bytes, Some(4 << 30));
    let usual = options("").memory().cache;
    assert!((32 << 20..=1 << 30).contains(&usual), "{usual}");
}

#[test]
fn sizes_are_checked() {
    assert_eq!(options("--memory 2GiB").memory_bytes, Some(2 << 30));
    assert!(parse("--memory 100MiB").is_err_and(|why| why.contains("at least 256MiB")));
    assert_eq!(options("--log-history 0").log_history_bytes, 0);
}

#[test]
fn no_flags_make_a_cluster_of_one() {
    let options = options("");
    assert_eq!(options.first_start, FirstStartMode::Single);
    assert_eq!(options.data_dir, PathBuf::from("rangekv-data"));
    assert_eq!(options.grpc.bind, "127.0.0.1:50051");
    assert_eq!(options.redis.bind, "127.0.0.1:6379");
    assert_eq!(options.http.bind, "127.0.0.1:8080");
    assert!(!options.http_asked_for);
    assert_eq!(options.kv_http.bind, "127.0.0.1:9080");
    assert!(!options.kv_http_asked_for);
    assert_eq!(options.name, None);
}

/// The command line of the guide for machines without containers.
#[test]
fn camel_case_flags_of_the_vm_guide() {
    let typed = format!(
        "--address 10.0.0.11:50051 --redisAddress 10.0.0.11:6379 --dynamoAddress 10.0.0.11:8000 \
         --raftId n1 --raftDataDir /var/lib/n1 --raftRedisMap {REDIS_MAP} \
         --raftBootstrapMembers {MEMBERS} --raftBootstrap"
    );
    for line in [
        typed.clone(),
        typed.replace("--raftBootstrap\n", "--raftBootstrap=true"),
        typed
            .replace("--raftId n1", "--raftId=n1")
            .replace("--address ", "--address="),
    ] {
        let start = parse(&line).unwrap();
        let options = start.options;
        assert_eq!(
            options.first_start,
            FirstStartMode::Bootstrap(members(MEMBERS))
        );
        assert_eq!(options.name.as_deref(), Some("n1"));
        assert_eq!(options.data_dir, PathBuf::from("/var/lib/n1"));
        assert_eq!(options.redis.advertise.as_deref(), Some("10.0.0.11:6379"));
        assert_eq!(options.dynamo.bind, "10.0.0.11:8000");
        assert!(options.dynamo_asked_for);
    }
}

/// Whoever makes the cluster has a list of its members, and offers the store its membership.
#[test]
fn without_bootstrap_a_named_store_waits() {
    let base = "--address 10.0.0.12:50051 --raftId n2 --raftDataDir /d";
    for line in [
        base.to_string(),
        format!("{base} --raftRedisMap {REDIS_MAP}"),
        format!("{base} --raftBootstrap=false"),
        format!("{base} --raftBootstrapMembers {MEMBERS}"),
    ] {
        assert_eq!(options(&line).first_start, FirstStartMode::Wait, "{line}");
    }
}

#[test]
fn booleans_take_true_and_false_after_an_equals_sign_only() {
    let base = "--id n1 --bootstrap";
    for (line, first_start) in [
        (base.to_string(), FirstStartMode::Single),
        (format!("{base}=true"), FirstStartMode::Single),
        (format!("{base}=false"), FirstStartMode::Wait),
        (
            format!("{base} --address 127.0.0.1:1"),
            FirstStartMode::Single,
        ),
    ] {
        assert_eq!(options(&line).first_start, first_start, "{line}");
    }
    assert!(parse("--id n1 --bootstrap=perhaps").is_err());
}

#[test]
fn joining() {
    let line = "--id n4 --address 10.0.0.14:50051 --data-dir d --join 10.0.0.11:50051,n2:50051";
    let join = vec!["10.0.0.11:50051".to_string(), "n2:50051".to_string()];
    assert_eq!(
        options(line).first_start,
        FirstStartMode::Join(join.clone())
    );
    let either = options(&format!("{line} --bootstrap"));
    assert_eq!(either.first_start, FirstStartMode::BootstrapOrJoin(join));
}

/// Containers have variables instead of flags. Compose files set unused ones to nothing.
#[test]
fn variables_of_a_container() {
    let text = |value: &str| Some(value.to_owned());
    let container = StartArgs {
        node_name: text("node4"),
        address: text("10.0.0.14:50051"),
        http_address: text(":8080"),
        join: text("node1:50051"),
        data_dir: Some("/data".into()),
        ..Default::default()
    };
    let start = container.plan(false).unwrap();
    assert_eq!(start.options.name.as_deref(), Some("node4"));
    assert_eq!(
        start.options.first_start,
        FirstStartMode::Join(vec!["node1:50051".into()])
    );
    assert_eq!(start.options.http.bind, "0.0.0.0:8080");
    assert_eq!(start.options.http.advertise.as_deref(), Some("10.0.0.14"));
    assert!(start.options.http_asked_for);

    let first = StartArgs {
        join: text(""),
        ..container.clone()
    };
    assert_eq!(
        first.plan(false).unwrap().options.first_start,
        FirstStartMode::Wait
    );

    for (missing, named) in [
        (
            StartArgs {
                node_name: text(" "),
                ..container.clone()
            },
            "NODE_ID",
        ),
        (
            StartArgs {
                address: None,
                ..container.clone()
            },
            "RAFT_ADDR",
        ),
        (
            StartArgs {
                data_dir: None,
                ..container.clone()
            },
            "DATA_DIR",
        ),
    ] {
        let error = missing.plan(false).unwrap_err().to_string();
        assert!(error.contains(named), "{named}: {error}");
    }
}

#[test]
fn a_member_keeps_its_bootstrap_flags_at_a_new_address() {
    let moved = StartArgs {
        id: Some("n1".into()),
        address: Some("10.1.0.11:50051".into()),
        data_dir: Some("d".into()),
        bootstrap: true,
        bootstrap_members: Some(MEMBERS.into()),
        ..Default::default()
    };
    let joining = StartArgs {
        join: Some("10.1.0.12:50051".into()),
        ..moved.clone()
    };
    assert!(moved.plan(false).is_err() && moved.plan(true).is_ok());
    assert!(joining.plan(false).is_err());
    let contacts = joining.plan(true).unwrap().options.contacts.grpc;
    assert!(contacts.iter().any(|address| address == "10.1.0.12:50051"));
}

#[test]
fn id_goes_before_node_name() {
    let both = StartArgs {
        id: Some("n1".into()),
        node_name: Some("first".into()),
        ..Default::default()
    };
    assert_eq!(
        both.plan(false).unwrap().options.name.as_deref(),
        Some("n1")
    );
}

#[test]
fn refusals_quote_the_entry_and_say_what_is_expected() {
    let n1 = "--id n1 --address 10.0.0.11:50051 --bootstrap --bootstrap-members";
    let map = "--id n1 --address 10.0.0.11:50051 --redis-map";
    for (line, quoted) in [
        (format!("{n1} n1"), "'n1'"),
        (format!("{n1} n1=10.0.0.11"), "'n1=10.0.0.11'"),
        (format!("{n1} =10.0.0.11:50051"), "'=10.0.0.11:50051'"),
        (
            format!("{n1} n1=10.0.0.11:50051,n2=10.0.0.12:port"),
            "'n2=10.0.0.12:port'",
        ),
        (
            format!("{n1} n1=10.0.0.11:50051,n1=10.0.0.12:50051"),
            "'n1=10.0.0.12:50051'",
        ),
        (
            format!("{n1} n1=10.0.0.11:50051,n2=10.0.0.11:50051"),
            "'n2=10.0.0.11:50051'",
        ),
        (format!("{n1} ,"), "--bootstrap-members"),
        (format!("{n1} n2=10.0.0.12:50051"), "'n1=10.0.0.11:50051'"),
        (format!("{n1} n1=10.0.0.99:50051"), "'n1=10.0.0.99:50051'"),
        (format!("{n1} n1=0.0.0.0:50051"), "'n1=0.0.0.0:50051'"),
        (format!("--bootstrap --bootstrap-members {MEMBERS}"), "--id"),
        (format!("{map} 10.0.0.11:50051"), "'10.0.0.11:50051'"),
        (
            format!("{map} 10.0.0.11=10.0.0.11:6379"),
            "'10.0.0.11=10.0.0.11:6379'",
        ),
        (
            format!("{map} 10.0.0.11:50051=redis"),
            "'10.0.0.11:50051=redis'",
        ),
        (
            format!("{map} 10.0.0.11:50051=10.0.0.11:1,10.0.0.11:50051=10.0.0.11:2"),
            "'10.0.0.11:50051=10.0.0.11:2'",
        ),
        ("--address nowhere".into(), "'nowhere'"),
        ("--redis-address 6379".into(), "'6379'"),
        ("--dynamo-address 8000".into(), "'8000'"),
        ("--id n --address a:1 --data-dir d --join a".into(), "'a'"),
        ("--advertise-address a:b:c".into(), "'a:b:c'"),
    ] {
        let error = parse(&line).unwrap_err();
        assert!(error.contains(quoted), "{line}: {error}");
        assert!(error.to_lowercase().contains("expected"), "{line}: {error}");
    }
}

#[test]
fn contradictions() {
    for (line, named) in [
        (
            "--bootstrap --bootstrap-members n=b:1 --join a:1 --id n --address b:1 --data-dir d",
            "--join and --bootstrap-members contradict",
        ),
        ("--workers 0", "1..=16"),
        ("--initial-ranges 0", "1..=16384"),
        ("--initial-ranges 16385", "1..=16384"),
        ("--redis-threads 0", "1..=64"),
        (
            "--cache 4GB",
            "'4GB' for '--cache <SIZE>': a size from 32MiB",
        ),
        ("--cache 31MiB", "a size from 32MiB to 1024GiB"),
        ("--cache 1025GiB", "a size from 32MiB to 1024GiB"),
        ("--log-format xml", "xml"),
        ("--redis-cluster --redis-standalone", "cannot be used with"),
    ] {
        let error = parse(line).unwrap_err();
        assert!(error.contains(named), "{line}: {error}");
    }
}

#[test]
fn nobody_is_told_an_address_that_means_himself() {
    let redis = |address: &str| {
        format!(
            "--id n1 --address 10.0.0.11:50051 --redis-address {address} --bootstrap \
             --bootstrap-members {MEMBERS}"
        )
    };
    let join = |flags: &str| format!("--id n4 --data-dir d --join 10.0.0.11:50051 {flags}");
    for (line, flag) in [
        (redis("127.0.0.1:6379"), "--redis-address"),
        (
            redis("10.0.0.11:6379").replace("--address 10.0.0.11", "--address 0.0.0.0"),
            "set --adv",
        ),
        (join("--address 0.0.0.0:50051"), "set --advertise-address"),
        (join("--address localhost:50051"), "set --advertise-address"),
        (
            join("--address 0.0.0.0:50051 --advertise-address localhost"),
            "change --advertise-address",
        ),
        (
            "--id n2 --address 0.0.0.0:50051".into(),
            "set --advertise-address",
        ),
        (
            format!("--id n2 --address 127.0.0.1:50051 --redis-map {REDIS_MAP}"),
            "--advertise",
        ),
    ] {
        let error = parse(&line).unwrap_err();
        assert!(error.contains(flag), "{line}: {error}");
    }
}

#[test]
fn what_is_told_instead() {
    let join = "--id n4 --data-dir d --join 10.0.0.11:50051";
    for (line, grpc, redis) in [
        (format!("{join} --address 10.0.0.14:50051"), None, None),
        (
            format!("{join} --address 0.0.0.0:50051 --advertise-address node4"),
            Some("node4"),
            Some("node4"),
        ),
        (
            format!("{join} --address 10.0.0.14:50051 --redis-address 0.0.0.0:6379"),
            None,
            Some("10.0.0.14"),
        ),
        // One machine: loopback is what its members call each other.
        (
            "--id n2 --data-dir d --address 127.0.0.1:2 --join 127.0.0.1:1".into(),
            None,
            None,
        ),
        // Nobody else is there to be misled.
        (
            "--address 0.0.0.0:50051 --redis-address 0.0.0.0:6379".into(),
            None,
            None,
        ),
    ] {
        let options = options(&line);
        assert_eq!(options.grpc.advertise.as_deref(), grpc, "{line}");
        assert_eq!(options.redis.advertise.as_deref(), redis, "{line}");
    }
}

#[test]
fn redis_listens_on_the_host_of_grpc() {
    assert_eq!(
        options("--address 10.0.0.11:7000").redis.bind,
        "10.0.0.11:6379"
    );
}
