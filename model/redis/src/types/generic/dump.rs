//! `DUMP` and `RESTORE`: whole values in the [format](crate::rdb) of Redis's snapshots.
//!
//! Values that Redis has dumped can be restored here, and the other way round. When a key was last used, and how often,
//! is not recorded: `IDLETIME` and `FREQ` are checked, and have no effect.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::value::ValueRecord;
use crate::number::integer;
use crate::rdb::{self, RdbDialect, RdbValue, RdbWriter, field_ttls};
use crate::reply;
use crate::types::arguments::unsigned;
use crate::types::data_type::{self, DUMP_BYTES_MAX, DUMP_TOO_LARGE, StoredValue};
use bytes::Bytes;

/// For so many bytes, the checksum takes as long as a step.
const BYTES_PER_STEP: usize = 256;

/// `DUMP key`: a null if there is no such key.
pub(crate) fn dump(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let Some(value) = call.read(&key) else {
        return Ok(reply::nil(call.protocol));
    };
    let payload = payload(call, &key, &value)?;
    call.txn.spend((payload.len() / BYTES_PER_STEP) as u64);
    Ok(reply::bulk(&payload.finish()))
}

/// A value with its type, in the format of snapshots.
pub(super) fn payload(
    call: &CommandCall,
    key: &Bytes,
    value: &ValueRecord<Bytes>,
) -> CommandResult<RdbWriter> {
    let mut payload = RdbWriter::default();
    payload.now_ms = call.context.now_ms;
    StoredValue::open(key, value)?.dump(&*call.txn, &mut payload);
    if payload.len() > DUMP_BYTES_MAX {
        return Err(DUMP_TOO_LARGE);
    }
    Ok(payload)
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ frequency]`.
pub(crate) fn restore(call: &mut CommandCall) -> CommandResult {
    let (replace, absolute) = restore_options(&call.args[4..])?;
    let key = call.key(1);
    let exists = call.read(&key).is_some();
    if exists && !replace {
        return Err(CommandError::Of("BUSYKEY Target key name already exists."));
    }
    let expiry = unsigned(&call.args[2], "ERR Invalid TTL value, must be >= 0")?;
    let expires_at_ms = match expiry {
        0 => None,
        at if absolute => Some(at),
        after => Some(call.context.ttl_start_ms().saturating_add(after)),
    };
    let payload = &call.args[3];
    call.txn.spend((payload.len() / BYTES_PER_STEP) as u64);
    let spend = |bytes: usize| call.txn.spend((bytes / BYTES_PER_STEP) as u64);
    let mut content = rdb::value(payload, &spend)?;
    let now_ms = call.expired_until_ms();
    let mut has_expired = expires_at_ms.is_some_and(|at| at <= now_ms);
    if let RdbValue::Hash(fields) = &mut content {
        fields.retain(|field| field.is_live(now_ms));
        has_expired |= fields.is_empty();
    }
    if has_expired {
        if exists {
            call.delete_and_notify(key);
        }
        return Ok(reply::ok());
    }
    let before = call.kind_before_overwrite(&key);
    let put = call.replace(&key, |call| {
        data_type::restore(call, &key, expires_at_ms, content)
    });
    // Some elements may be written already.
    put.inspect_err(|_| call.txn.clear())?;
    call.notify(EventClasses::GENERIC, "restore", 1);
    call.notify_overwritten(&key, before);
    Ok(reply::ok())
}

/// Whether `REPLACE` is among the options, and whether `ABSTTL` is.
fn restore_options(args: &[Bytes]) -> CommandResult<(bool, bool)> {
    let (mut replace, mut absolute) = (false, false);
    let (mut idle, mut frequency) = (false, false);
    let mut rest = args.iter();
    while let Some(option) = rest.next() {
        let mut value = || rest.next().ok_or(CommandError::Syntax);
        match &option.to_ascii_lowercase()[..] {
            b"replace" => replace = true,
            b"absttl" => absolute = true,
            b"idletime" if !frequency => {
                idle = true;
                unsigned(value()?, "ERR Invalid IDLETIME value, must be >= 0")?;
            }
            b"freq" if !idle => {
                frequency = true;
                let error = CommandError::Of("ERR Invalid FREQ value, must be >= 0 and <= 255");
                u8::try_from(integer(value()?)?).map_err(|_| error)?;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok((replace, absolute))
}

/// Whether two payloads hold the same value at `now_ms`, whichever servers wrote them. `false` if one can't be read.
pub fn is_same_value(one: &Bytes, other: &Bytes, now_ms: u64) -> bool {
    let ordered = |payload| {
        let mut content = rdb::value(payload, &|_| {}).ok()?;
        content.normalize(now_ms);
        Some(content)
    };
    ordered(one).is_some_and(|one| Some(one) == ordered(other))
}

/// What `DUMP` has answered, in the form that Valkey takes. Only hashes with expiry times differ. One that is too large to be
/// read stays as it is, and Valkey refuses it.
pub fn for_valkey(payload: Bytes) -> Bytes {
    if payload.first() != Some(&field_ttls::KIND) {
        return payload;
    }
    let Ok(RdbValue::Hash(fields)) = rdb::value(&payload, &|_| {}) else {
        return payload;
    };
    let mut out = RdbWriter::default();
    out.dialect = RdbDialect::Valkey9;
    field_ttls::begin(&mut out, fields.len(), 0);
    fields
        .iter()
        .for_each(|field| field_ttls::write(&mut out, field, 0));
    out.finish().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::random::Random;

    /// Payloads that servers wrote, and the commands that made the values. The server is Redis 7.2.6 unless another is named.
    const OF_REDIS: &str = include_str!("dump_tests.txt");

    fn bytes_of(word: &str) -> Bytes {
        let mut bytes = Vec::new();
        let mut rest = word.as_bytes();
        while let [first, after @ ..] = rest {
            if *first == b'%' {
                let digits = std::str::from_utf8(&after[..2]).unwrap();
                bytes.push(u8::from_str_radix(digits, 16).unwrap());
                rest = &after[2..];
            } else {
                bytes.push(*first);
                rest = after;
            }
        }
        bytes.into()
    }

    fn run(keyspace: &mut Keyspace, args: &[&[u8]]) -> Bytes {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        keyspace.run_args(&args)
    }

    fn dumped(keyspace: &mut Keyspace, key: &[u8]) -> Bytes {
        let reply = run(keyspace, &[b"DUMP", key]);
        let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        reply.slice(start..reply.len() - 2)
    }

    /// All that a key holds. How a string is stored depends on how it was written.
    fn shown(keyspace: &mut Keyspace, key: &str) -> Vec<String> {
        let ask: &[&str] = match &keyspace.run(&format!("TYPE {key}"))[..] {
            "+string " => &["GET @"],
            "+list " => &["OBJECT ENCODING @", "LRANGE @ 0 -1"],
            "+set " => &["OBJECT ENCODING @", "SORT @ ALPHA"],
            "+hash " => &[
                "OBJECT ENCODING @",
                "HGETALL @",
                "HPEXPIRETIME @ FIELDS 3 a b c",
            ],
            "+stream " => &["XINFO STREAM @", "XINFO GROUPS @", "XRANGE @ - +"],
            _ => &["OBJECT ENCODING @", "ZRANGE @ 0 -1 WITHSCORES"],
        };
        let ask = ask.iter().map(|line| line.replace('@', key));
        ask.map(|line| keyspace.run(&line)).collect()
    }

    #[test]
    fn values_that_redis_dumped_are_restored() {
        let mut tested = 0;
        for value in OF_REDIS.split("\n\n") {
            let mut keyspace = Keyspace::new();
            let mut lines = value.lines().filter(|line| !line.starts_with('#'));
            let payload = bytes_of(lines.next().unwrap());
            for line in lines {
                let args: Vec<Bytes> = line.split(' ').map(bytes_of).collect();
                keyspace.run_args(&args);
            }
            let title = value.lines().next().unwrap();
            let restored = run(&mut keyspace, &[b"RESTORE", b"from", b"0", &payload]);
            assert_eq!(restored, "+OK\r\n", "{title}");
            let expected = shown(&mut keyspace, "k");
            assert_eq!(shown(&mut keyspace, "from"), expected, "{title}");
            let ours = dumped(&mut keyspace, b"k");
            run(&mut keyspace, &[b"RESTORE", b"own", b"0", &ours]);
            assert_eq!(shown(&mut keyspace, "own"), expected, "{title}");
            // Consumers have the times of their server.
            if !value.contains("XREADGROUP") && !value.contains("CREATECONSUMER") {
                assert!(is_same_value(&ours, &payload, 0), "{title}");
            }
            tested += 1;
        }
        assert!(tested > 20, "{tested}");
    }

    /// A value that the commands, separated by commas, make at `k`.
    fn made(commands: &str) -> Keyspace {
        let mut keyspace = Keyspace::new();
        for line in commands.split(", ") {
            let reply = keyspace.run(line);
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        }
        keyspace
    }

    /// Each line of the file has been checked with the real servers that it names.
    #[test]
    fn payloads_are_those_that_real_servers_take_and_write() {
        let lines = include_str!("dump_exchange_tests.txt").lines();
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let [what, payload, text] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line}");
            };
            let payload = bytes_of(payload);
            match what {
                "dump" => assert_eq!(dumped(&mut made(text), b"k"), payload, "{text}"),
                "valkey" => assert_eq!(for_valkey(dumped(&mut made(text), b"k")), payload),
                "refuse" => {
                    let mut keyspace = made("SET k old");
                    let reply = run(
                        &mut keyspace,
                        &[b"RESTORE", b"k", b"0", &payload, b"REPLACE"],
                    );
                    let reply = String::from_utf8_lossy(&reply);
                    assert!(
                        reply.starts_with("-ERR") && reply.ends_with(&format!("{text}\r\n")),
                        "{text}: {reply}"
                    );
                    assert_eq!(keyspace.writes, 0, "{text}");
                }
                _ => panic!("{line}"),
            }
        }
    }

    #[test]
    fn restored_fields_expire() {
        let mut keyspace =
            made("HSET k a 1 b 2, HPEXPIRE k 10 FIELDS 1 a, HPEXPIRE k 20 FIELDS 1 b");
        let payload = dumped(&mut keyspace, b"k");
        run(&mut keyspace, &[b"RESTORE", b"early", b"0", &payload]);
        keyspace.now_ms += 10;
        run(&mut keyspace, &[b"RESTORE", b"late", b"0", &payload]);
        for key in ["early", "late"] {
            assert_eq!(keyspace.run(&format!("HGETALL {key}")), "*2 $1 b $1 2 ");
            assert!(is_same_value(
                &dumped(&mut keyspace, key.as_bytes()),
                &payload,
                keyspace.now_ms
            ));
        }
        keyspace.now_ms += 10;
        keyspace.run("SET last old");
        let restored = run(
            &mut keyspace,
            &[b"RESTORE", b"last", b"0", &payload, b"REPLACE"],
        );
        assert_eq!(restored, "+OK\r\n");
        assert_eq!(keyspace.run("EXISTS early late last"), ":0 ");
    }

    #[test]
    fn values_that_differ_in_anything_are_not_the_same() {
        let payloads = [
            "SET k a",
            "SET k b",
            "SADD k a b",
            "RPUSH k a b",
            "RPUSH k b a",
            "ZADD k 1 a",
            "ZADD k 2 a",
            "HSET k a b",
            "HSET k a c",
            "HSET k a b, HEXPIRE k 5 FIELDS 1 a",
            "HSET k a b, HEXPIRE k 6 FIELDS 1 a",
            "XADD k 1 a b",
            "XADD k 1 a b, XGROUP CREATE k g 0",
        ]
        .map(|commands| dumped(&mut made(commands), b"k"));
        for one in &payloads {
            for other in &payloads {
                assert_eq!(
                    is_same_value(one, other, 0),
                    one == other,
                    "{one:?} {other:?}"
                );
            }
        }
        assert!(!is_same_value(&Bytes::new(), &Bytes::new(), 0));
    }

    /// Whatever is changed in a payload, with a checksum that is right: a reply comes, and errors write nothing.
    #[test]
    fn damaged_payloads_are_refused_or_give_another_value() {
        let mut random = Random::new(5);
        for value in OF_REDIS.split("\n\n") {
            let payload = value.lines().find(|line| !line.starts_with('#'));
            let payload = bytes_of(payload.unwrap());
            for _ in 0..300 {
                let mut damaged = payload[..payload.len() - 10].to_vec();
                for _ in 0..=random.below(3) {
                    let at = random.below(damaged.len().min(200));
                    match random.below(4) {
                        0 => damaged.truncate(at + 1),
                        1 => damaged[at] = 0xFF,
                        _ => damaged[at] = random.below(256) as u8,
                    }
                }
                let mut writer = RdbWriter::default();
                writer.begin(damaged[0]);
                writer.raw(&damaged[1..]);
                let mut keyspace = Keyspace::new();
                let reply = run(&mut keyspace, &[b"RESTORE", b"k", b"0", &writer.finish()]);
                // A hash whose expiry times have all passed is restored as nothing.
                let may_be_nothing = (22..=25).contains(&damaged[0]) && reply == "+OK\r\n";
                assert!(
                    may_be_nothing || reply.starts_with(b"-ERR") == (keyspace.writes == 0),
                    "{reply:?}"
                );
                if keyspace.writes > 0 {
                    assert!(!dumped(&mut keyspace, b"k").is_empty());
                }
            }
        }
    }

    /// The expected replies are those of Redis 7.2.
    #[test]
    fn options_are_checked_in_the_order_of_redis() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET k 10");
        let payload = dumped(&mut keyspace, b"k");
        assert_eq!(&payload[..], b"\0\xC0\n\x06\0\xF8r?\xC5\xFB\xFB_(");
        for (line, expected) in [
            (
                "RESTORE k x bad",
                "-BUSYKEY Target key name already exists. ",
            ),
            ("RESTORE k 0 bad foo", "-ERR syntax error "),
            (
                "RESTORE k 0 bad IDLETIME -1",
                "-ERR Invalid IDLETIME value, must be >= 0 ",
            ),
            (
                "RESTORE k 0 bad FREQ 256",
                "-ERR Invalid FREQ value, must be >= 0 and <= 255 ",
            ),
            ("RESTORE k 0 bad FREQ 1 IDLETIME 1", "-ERR syntax error "),
            (
                "RESTORE n x bad",
                "-ERR value is not an integer or out of range ",
            ),
            ("RESTORE n -1 bad", "-ERR Invalid TTL value, must be >= 0 "),
            (
                "RESTORE n 0 bad",
                "-ERR DUMP payload version or checksum are wrong ",
            ),
            ("DUMP n", "$-1 "),
        ] {
            assert_eq!(keyspace.run(line), expected, "{line}");
        }
        let restore: [&[u8]; 4] = [b"RESTORE", b"n", b"1000", &payload];
        run(&mut keyspace, &restore);
        assert_eq!(keyspace.run("PTTL n"), ":1000 ");
        let past: [&[u8]; 6] = [b"RESTORE", b"n", b"5", &payload, b"ABSTTL", b"REPLACE"];
        assert_eq!(run(&mut keyspace, &past), "+OK\r\n");
        assert_eq!(keyspace.run("EXISTS n"), ":0 ");
    }

    #[test]
    fn large_collections_are_dumped_and_restored() {
        let mut keyspace = Keyspace::new();
        for n in 0..3000 {
            keyspace.run(&format!("HSET h field{n} {n}"));
            keyspace.run(&format!("ZADD z {n}.5 m{n}"));
        }
        for key in ["h", "z"] {
            let payload = dumped(&mut keyspace, key.as_bytes());
            run(
                &mut keyspace,
                &[b"RESTORE", b"copy", b"0", &payload, b"REPLACE"],
            );
            let (mut copy, mut original) =
                (shown(&mut keyspace, "copy"), shown(&mut keyspace, key));
            assert_eq!(copy.pop().unwrap().len(), original.pop().unwrap().len());
            assert_eq!(copy, original);
        }
        assert_eq!(keyspace.run("ZRANK copy m1234"), ":1234 ");
    }
}
