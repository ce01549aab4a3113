//! Commands that read little and make much ask for their memory first.

use crate::error::CommandError;
use crate::harness::Keyspace;
use crate::internal::InternalCommand;
use bytes::Bytes;
use rangekv_model::memory::{EvaluationMemory, MemoryCheck, briefly, guarded};
use std::sync::Arc;

const MB: u64 = 1_000_000;

fn keyspace() -> Keyspace {
    let mut keyspace = Keyspace::new();
    let long = "x".repeat(1000);
    for line in [
        format!("SET text {}", long.repeat(4)),
        format!("RPUSH list{}", format!(" {long}").repeat(100)),
        format!("HSET hash field {long}"),
        "SADD set a b c".into(),
        "SETRANGE sparse 40000000 x".into(),
    ] {
        assert!(!keyspace.run(&line).starts_with('-'), "{line}");
    }
    keyspace
}

#[test]
fn a_command_that_makes_much_is_given_up_and_writes_nothing() {
    let script = |code: &str| format!("EVAL {} 1 new", code.replace(' ', "\t"));
    let guard: MemoryCheck = Arc::new(|usage: EvaluationMemory| usage.made_bytes < 16 * MB);
    for line in [
        "LCS text text".into(),
        format!("SORT list BY nosort{}", " GET #".repeat(500)),
        format!("SORT list BY nosort{} STORE new", " GET #".repeat(500)),
        format!("HMGET hash{}", " field".repeat(50_000)),
        "HRANDFIELD hash -50000 WITHVALUES".into(),
        "SRANDMEMBER set -1000000".into(),
        "BITOP NOT new sparse".into(),
        "GETRANGE sparse 0 -1".into(),
        "MGET sparse".into(),
        "DUMP sparse".into(),
        script(
            "local v = string.rep('x', 1e5) for i = 1, 400 do redis.call('RPUSH', KEYS[1], v) end",
        ),
        script(
            "local v = string.rep('x', 1e5) for i = 1, 400 do redis.call('PUBLISH', 'c', v) end",
        ),
        script("local t, v = {}, string.rep('x', 1e5) for i = 1, 400 do t[i] = v end return t"),
        script(
            "local t, v = {}, string.rep('x', 1e5) for i = 1, 400 do t[i] = v end return #cjson.encode(t)",
        ),
        script("local t = {} for i = 1, 1e6 do t[i] = {i} end"),
    ] {
        let shown = &line[..line.len().min(90)];
        let mut keyspace = keyspace();
        let before = keyspace.records.clone();
        assert!(briefly(|| keyspace.run(&line)).is_none(), "{shown}");
        assert!(guarded(&guard, || keyspace.run(&line)).is_none(), "{shown}");
        assert!(keyspace.records == before, "{shown}");
    }
}

#[test]
fn a_command_that_makes_little_is_never_asked() {
    let (mut keyspace, never): (_, MemoryCheck) = (keyspace(), Arc::new(|_| false));
    for line in [
        "LRANGE list 0 -1",
        "SRANDMEMBER set -100",
        "BITCOUNT sparse",
    ] {
        assert!(guarded(&never, || keyspace.run(line)).is_some(), "{line}");
    }
    assert_eq!(
        keyspace.run("LCS text text LEN"),
        ":4000 ",
        "no guard is left"
    );
}

/// Each record of a collection repeats its key. These would write 1.2 GB or more.
#[test]
fn a_command_that_writes_too_much_ends_at_the_bound() {
    let mut keyspace = Keyspace::new();
    let members: String = (0..20_000).map(|n| format!(" {n} m{n}")).collect();
    keyspace.run(&format!("ZADD z{members}"));
    let (before, long) = (keyspace.records.clone(), "k".repeat(60_000));
    let taken = keyspace.run_args(&[InternalCommand::Take.name().into(), "z".into()]);
    let header = taken.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    let value = taken.slice(header..taken.len() - 2);
    let args =
        |line: &str| -> Vec<Bytes> { line.split(' ').map(|arg| arg.to_owned().into()).collect() };
    let caught = "pcall(redis.call,'ZRANGESTORE',KEYS[1],'z',0,-1)\treturn\t1";
    let guard: MemoryCheck = Arc::new(|usage: EvaluationMemory| usage.made_bytes < 400 * MB);
    for args in [
        args(&format!("ZRANGESTORE {long} z 0 -1")),
        args(&format!("ZADD {long}{members}")),
        args(&format!("EVAL {caught} 1 {long}")),
        vec![
            InternalCommand::Put.name().into(),
            long.into(),
            value,
            "rename".into(),
        ],
    ] {
        let reply = guarded(&guard, || keyspace.run_args(&args));
        assert_eq!(
            reply,
            Some(CommandError::TooMuch.to_reply()),
            "{:?}",
            args[0]
        );
        assert!(keyspace.records == before, "{:?}", args[0]);
    }
    assert_eq!(keyspace.run("EVAL return\t1 0"), ":1 ");
}
