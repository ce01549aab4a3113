//! Tests of strings in chunks.

use super::*;
use crate::RedisModel;
use crate::harness::Keyspace;
use crate::internal::InternalCommand;
use crate::internal::gc::GcPageResult;
use crate::layout::keys::Database;
use proptest::prelude::*;
use rangekv_model::eval::{Evaluator, attempt};

const CHUNK: usize = CHUNK_BYTES;

fn command(words: &[&[u8]]) -> Vec<Bytes> {
    words
        .iter()
        .map(|word| Bytes::copy_from_slice(word))
        .collect()
}

/// The bytes of a string of `length`, none of them zero.
fn filling(length: usize, seed: usize) -> Vec<u8> {
    (0..length)
        .map(|at| ((at * 7 + seed) % 255) as u8 + 1)
        .collect()
}

fn bulk(reply: &Bytes) -> &[u8] {
    let header = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    &reply[header..reply.len() - 2]
}

fn large(keyspace: &Keyspace, user_key: &str) -> Option<LargeStringMeta> {
    let key = keys::record_key(Database::new(0), user_key.as_bytes());
    LargeStringMeta::parse(&ValueRecord::parse(keyspace.records.get(&key)?.clone()))
}

/// The number of chunk records that a string has.
fn chunks(keyspace: &Keyspace, user_key: &str) -> usize {
    let large = large(keyspace, user_key).expect("a string in chunks");
    let key = keys::record_key(Database::new(0), user_key.as_bytes());
    let start = keys::version_prefix(&key, large.version);
    let of_version = keyspace
        .records
        .iter()
        .filter(|(key, _)| key.starts_with(&start));
    of_version
        .map(|(key, chunk)| {
            let number = u32::from_be_bytes(*key.last_chunk::<4>().unwrap());
            assert_eq!(&key[..], large.chunk_key(&key[..start.len() - 8], number));
            assert!(chunk.len() <= large.chunk_bytes);
            assert!(
                chunk.last().is_some_and(|byte| *byte != 0),
                "ends with a zero"
            );
            assert!(start_of(number, large.chunk_bytes) + chunk.len() as u64 <= large.length);
        })
        .count()
}

/// Collects all garbage; returns how many records were removed.
fn collect_garbage(keyspace: &mut Keyspace) -> usize {
    let before = keyspace.records.len();
    let reply = keyspace.run_args(&command(&[InternalCommand::Gc.name(), b"", b"1000000"]));
    assert!(
        GcPageResult::parse(&reply).unwrap().next.is_empty(),
        "one page"
    );
    before - keyspace.records.len()
}

/// A worker gives commands up that take too many steps. Zeros that are stored nowhere take time as well.
#[test]
fn zeros_are_work() {
    let mut keyspace = Keyspace::new();
    keyspace.run("SETBIT b 4294967295 1");
    keyspace.steps = 4_000;
    for line in [
        "GETRANGE b 0 99999999",
        "PFADD b x",
        "BITOP NOT c b",
        "EVAL return(redis.call('get',KEYS[1])) 1 b",
    ] {
        assert_eq!(attempt(|| keyspace.run(line)), None, "{line}");
    }
    assert_eq!(keyspace.run("BITCOUNT b"), ":1 ");
}

#[test]
fn a_bit_far_out_costs_one_chunk() {
    let mut keyspace = Keyspace::new();
    assert_eq!(keyspace.run("SETBIT b 4294967295 1"), ":0 ");
    assert_eq!((keyspace.writes, chunks(&keyspace, "b")), (2, 1));
    for (line, reply) in [
        ("SETBIT b 4294967295 1", ":1 "),
        ("GETBIT b 4294967295", ":1 "),
        ("GETBIT b 4294967294", ":0 "),
        ("STRLEN b", ":536870912 "),
        ("BITCOUNT b", ":1 "),
        ("BITCOUNT b 5 536870910", ":0 "),
        ("BITCOUNT b -1 -1", ":1 "),
        ("BITPOS b 1", ":4294967295 "),
        ("BITPOS b 0", ":0 "),
        ("BITPOS b 0 -1 -1", ":4294967288 "),
        ("GETRANGE b 100000000 100000002", "$3 \0\0\0 "),
        ("BITFIELD b GET u8 4294967288", "*1 :1 "),
        ("BITFIELD b INCRBY u16 4294967280 1", "*1 :2 "),
        ("SETBIT b 4294967295 1", ":0 "),
        ("SETRANGE b 100000000 x", ":536870912 "),
        (
            "APPEND b x",
            "-ERR string exceeds maximum allowed size (proto-max-bulk-len) ",
        ),
        ("INCR b", "-ERR value is not an integer or out of range "),
        ("OBJECT ENCODING b", "$3 raw "),
        ("TYPE b", "+string "),
        ("COPY b c", ":1 "),
        ("RENAME b d", "+OK "),
        ("BITOP XOR e c d", ":536870912 "),
        ("BITCOUNT e", ":0 "),
        ("BITOP OR e c none", ":536870912 "),
        ("BITCOUNT e", ":6 "),
        ("BITOP AND f c e", ":536870912 "),
        ("BITPOS f 1", ":800000001 "),
        (
            "LCS c d LEN",
            "-ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len ",
        ),
    ] {
        assert_eq!(keyspace.run(line), reply, "{line}");
        assert!(keyspace.writes <= 5, "{line}: {}", keyspace.writes);
    }
    assert!(keyspace.run("BITOP NOT f c").starts_with("-ERR"));
    assert_eq!([chunks(&keyspace, "c"), chunks(&keyspace, "f")], [2, 2]);
    let bytes: usize = keyspace.records.values().map(Bytes::len).sum();
    assert!(bytes < 20 * CHUNK, "{bytes}");
}

#[test]
fn a_string_that_is_deleted_or_replaced_is_garbage() {
    let mut keyspace = Keyspace::new();
    let value = filling(WHOLE_BYTES_MAX + 1, 0);
    let count = value.len().div_ceil(CHUNK);
    for replace in ["DEL k", "SET k v", "SADD k m", "SETBIT k 99999999 1"] {
        keyspace.run("DEL k");
        collect_garbage(&mut keyspace);
        keyspace.run_args(&command(&[b"SET", b"k", &value]));
        assert_eq!((keyspace.reads, keyspace.writes), (1, count + 1));
        assert_eq!(collect_garbage(&mut keyspace), 0);
        assert_eq!(chunks(&keyspace, "k"), count);
        if replace.starts_with("SADD") {
            keyspace.run("DEL k");
        }
        let replies = !replace.starts_with("SETBIT");
        keyspace.run(replace);
        assert!(keyspace.writes <= 2, "{replace}");
        let garbage = if replies { count } else { 0 };
        assert_eq!(collect_garbage(&mut keyspace), garbage, "{replace}");
    }
    // Replacing a large string by another one leaves at most the chunks by which the new one is shorter.
    keyspace.run_args(&command(&[b"SET", b"k", &value]));
    collect_garbage(&mut keyspace);
    keyspace.run_args(&command(&[b"SET", b"k", &value]));
    assert_eq!(collect_garbage(&mut keyspace), 0);
    // A key that one command sets twice has the last value, and no chunk of the first.
    keyspace.run("DEL k");
    collect_garbage(&mut keyspace);
    let mut shorter = vec![0; WHOLE_BYTES_MAX + 1];
    shorter[0] = 1;
    keyspace.run_args(&command(&[b"MSET", b"k", &value, b"k", &shorter]));
    assert_eq!(chunks(&keyspace, "k"), 1);
    assert_eq!(bulk(&keyspace.run_args(&command(&[b"GET", b"k"]))), shorter);
}

#[test]
fn gc_jumps_over_chunks_that_live() {
    let mut keyspace = Keyspace::new();
    keyspace.run_args(&command(&[b"SET", b"k", &filling(100 * CHUNK, 1)]));
    let page = keyspace.run_args(&command(&[InternalCommand::Gc.name(), b"", b"2"]));
    let page = GcPageResult::parse(&page).unwrap();
    assert_eq!((page.next.len(), page.removed), (0, 0));
}

#[test]
fn a_large_string_in_one_record_is_read_and_cut_by_its_first_edit() {
    let mut keyspace = Keyspace::new();
    let value = filling(3 * WHOLE_BYTES_MAX, 2);
    let mut value = value.to_vec();
    // The edit below sets this bit.
    value[0] |= 1;
    keyspace.set_whole("k", &value);
    keyspace.set_whole("l", &[&vec![0; 1_000_000][..], b"x"].concat());
    assert_eq!(bulk(&keyspace.run_args(&command(&[b"GET", b"k"]))), value);
    keyspace.run("SETBIT k 7 1");
    keyspace.run("SETBIT l 7 1");
    assert_eq!(chunks(&keyspace, "k"), value.len() / BITMAP_CHUNK_BYTES);
    assert_eq!(chunks(&keyspace, "l"), 2);
    assert_eq!(bulk(&keyspace.run_args(&command(&[b"GET", b"k"]))), value);
}

/// Downloads and `BITOP` rely on the bounds of the parts.
#[test]
fn a_bitmap_is_visited_as_one_of_an_older_cluster() {
    let parts = [ClusterVersion::OLDEST, ClusterVersion::CURRENT].map(|cluster| {
        let mut keyspace = Keyspace::new();
        keyspace.cluster = cluster;
        for byte in [100_000, 3, 1023, 1024, 5000, 8191, 8192, 30_000] {
            keyspace.run(&format!("SETBIT k {} 1", byte * 8));
        }
        let is_old = large(&keyspace, "k").unwrap().chunk_bytes == CHUNK;
        assert_eq!(is_old, cluster == ClusterVersion::OLDEST);
        let key = keys::record_key(Database::new(0), b"k");
        let record = ValueRecord::parse(keyspace.records[&key].clone());
        let (text, mut parts) = (StoredString::new(&key, record).unwrap(), Vec::new());
        for (from, count) in [(0, 9), (4, 9), (2000, 1), (8192, 2)] {
            let enough = parts.len() + count;
            text.visit(&keyspace.records, from, u64::MAX, &mut |at, bytes| {
                parts.push((at, bytes.to_vec()));
                continue_if(parts.len() < enough)
            });
        }
        parts
    });
    assert!(parts[0] == parts[1] && parts[0].len() == 11);
}

#[test]
fn a_short_bitmap_may_be_a_number() {
    let mut keyspace = Keyspace::new();
    keyspace.run(&format!("SET k 1.{}", "0".repeat(1500)));
    keyspace.run("SETBIT k 7 0");
    assert_eq!(chunks(&keyspace, "k"), 2);
    assert_eq!(keyspace.run("INCRBYFLOAT k 1"), "$1 1 ");
}

#[test]
fn long_keys_do_not_multiply() {
    let mut keyspace = Keyspace::new();
    let (key, value) = (filling(8 << 20, 3), filling(1 << 20, 4));
    keyspace.run_args(&command(&[b"SET", &key, &value]));
    assert_eq!(keyspace.writes, 1);
    keyspace.run_args(&command(&[b"SETRANGE", &key[1..], b"0", &value]));
    assert_eq!(keyspace.writes, 1);
    // A string that is already in chunks can't take many more.
    keyspace.run_args(&command(&[b"SETRANGE", &key[2..], b"100000000", b"x"]));
    assert_eq!(keyspace.writes, 2);
    let reply = keyspace.run_args(&command(&[b"SETRANGE", &key[2..], b"0", &value]));
    assert!(reply.starts_with(b"-ERR"), "{reply:?}");
    assert_eq!(keyspace.writes, 0);
}

#[test]
fn a_split_never_separates_them() {
    let mut keyspace = Keyspace::new();
    keyspace.run_args(&command(&[b"SET", b"k", &filling(100 * CHUNK, 1)]));
    let slot = keys::slot(b"k");
    let (start, end) = (keys::slot_start(slot), keys::slot_start(slot + 1));
    for near in keyspace.records.keys() {
        let cut = RedisModel.split_key(&start, &end, near).unwrap();
        let before = keyspace.records.keys().filter(|key| **key < cut).count();
        assert!(before == 0 || before == keyspace.records.len(), "{near:?}");
    }
}

/// An edit: its kind, its place in the string, and its number of bytes.
fn edit() -> impl Strategy<Value = (u8, usize, usize)> {
    let near = |max: usize| {
        let edge = (0..=max, 0..5usize).prop_map(|(n, by)| (n * CHUNK + by).saturating_sub(2));
        prop_oneof![edge, 0..max * CHUNK]
    };
    (0..7u8, near(12), prop_oneof![1..20usize, near(10)])
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn a_string_is_the_bytes_that_were_written(
        edits in proptest::collection::vec(edit(), 1..12), whole_until in 0..6usize
    ) {
        let mut keyspace = Keyspace::new();
        let mut expected: Vec<u8> = Vec::new();
        for (turn, (kind, offset, length)) in edits.into_iter().enumerate() {
            if turn <= whole_until && !expected.is_empty() {
                keyspace.set_whole("k", &expected);
            }
            let mut patch = filling(length, turn);
            if turn % 3 == 0 {
                patch.fill(0);
            }
            let at = offset.to_string();
            match kind {
                0 => {
                    keyspace.run_args(&command(&[b"SET", b"k", &patch]));
                    expected = patch;
                }
                1 => {
                    keyspace.run_args(&command(&[b"APPEND", b"k", &patch]));
                    expected.extend(patch);
                }
                2 | 3 if length > 0 => {
                    keyspace.run_args(&command(&[b"SETRANGE", b"k", at.as_bytes(), &patch]));
                    expected.resize(expected.len().max(offset + length), 0);
                    expected[offset..offset + length].copy_from_slice(&patch);
                }
                4 => {
                    keyspace.run(&format!("BITFIELD k SET i64 {} -2 GET u8 0", offset * 8 + 4));
                    expected.resize(expected.len().max(offset + 9), 0);
                    let ends = (expected[offset] & 0xF0, expected[offset + 8] & 0x0F);
                    expected[offset..offset + 9].fill(0xFF);
                    expected[offset] = ends.0 | 0x0F;
                    expected[offset + 8] = ends.1 | 0xE0;
                }
                5 => {
                    keyspace.run("RENAME k l");
                    keyspace.run("COPY l k REPLACE");
                }
                _ => {}
            }
            if large(&keyspace, "k").is_some() {
                chunks(&keyspace, "k");
            }
            let to = (offset + length).to_string();
            let range = [b"GETRANGE", &b"k"[..], at.as_bytes(), to.as_bytes()];
            let reply = keyspace.run_args(&command(&range));
            let end = expected.len().min(offset + length + 1);
            prop_assert_eq!(bulk(&reply), expected.get(offset..end).unwrap_or_default());
            let count: u32 = expected.iter().map(|byte| byte.count_ones()).sum();
            prop_assert_eq!(keyspace.run("BITCOUNT k"), format!(":{count} "));
        }
        let whole = keyspace.run_args(&command(&[b"GET", b"k"]));
        prop_assert!(expected.is_empty() || bulk(&whole) == expected);
    }
}
