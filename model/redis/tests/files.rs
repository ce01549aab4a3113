//! RDB files with values of many chunks. `tests/fuzz/rdb.rs` has damaged files, and `tests/transfer/` those of real servers.

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn};
use rangekv_model_redis::import::{self, ReplicatedCommandKind};
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::rdb::RdbDialect;
use rangekv_model_redis::rdb::file::{self, ExportSelection, RdbEntry, RdbFileError};
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;
use std::io::{Cursor, Read};

/// The records of an importer.
#[derive(Default)]
struct Records(BTreeMap<Bytes, Bytes>, u64);

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| word.to_owned().into()).collect()
}

impl Records {
    fn evaluate(
        &mut self,
        evaluation: impl FnOnce(&EvalContext<'_>, &mut Txn<'_>) -> Result<(), String>,
    ) {
        self.1 += 1;
        let context = EvalContext {
            now_ms: 1_000_000,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: self.1,
            start: &[],
            end: &[],
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&self.0);
        evaluation(&context, &mut txn).unwrap();
        for (key, value) in txn.into_writes() {
            match value {
                Some(value) => self.0.insert(key, value),
                None => self.0.remove(&key),
            };
        }
    }

    fn run(&mut self, line: &str) {
        self.evaluate(|context, txn| import::run(context, Database::ZERO, &words(line), txn));
    }

    /// Returns the number of chunks of each key.
    fn load(&mut self, mut bytes: &[u8]) -> BTreeMap<Bytes, usize> {
        let mut chunks = BTreeMap::new();
        let mut take = |entry| {
            let RdbEntry::Chunk(chunk) = entry else {
                panic!("there are only keys")
            };
            *chunks.entry(chunk.name.key.clone()).or_default() += 1;
            self.evaluate(|context, txn| import::put(context, Database::ZERO, chunk, txn));
            Ok::<_, RdbFileError>(())
        };
        file::read(&mut bytes, &mut take).unwrap();
        chunks
    }

    fn write(&self, dialect: RdbDialect) -> Result<Vec<u8>, RdbFileError> {
        let (mut reader, writer) = std::io::pipe()?;
        #[allow(clippy::disallowed_methods)]
        let read = std::thread::spawn(move || {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).map(|_| Cursor::new(bytes))
        });
        let written = file::write(
            &ExportSelection {
                view: &self.0,
                dialect,
                now_ms: 2_000_000,
                progress: &|_, _| {},
            },
            Box::new(writer),
        )?;
        let mut file = read.join().unwrap()?;
        file::lower_version(&mut file, written.version)?;
        Ok(file.into_inner())
    }
}

#[test]
fn large_values_of_each_type_come_in_chunks_and_stay_the_same() {
    let mut records = Records::default();
    for n in 1..=30_000 {
        for line in [
            "RPUSH list e#",
            "SADD set m#",
            "ZADD zset #.5 m#",
            "HSET hash f# #",
            "XADD stream #-1 f #",
            "APPEND string #-#-#-#-#",
        ] {
            records.run(&line.replace('#', &n.to_string()));
        }
    }
    for line in [
        "SETRANGE zeros 900000 x",
        "PEXPIREAT set 5",
        "HPEXPIREAT hash 7 FIELDS 2 f1 f20000",
        "XGROUP CREATE stream one 0",
        "XGROUP CREATE stream two 0",
        "XREADGROUP GROUP one ann COUNT 20000 STREAMS stream >",
        "XREADGROUP GROUP one bob STREAMS stream >",
        "XREADGROUP GROUP two ann COUNT 3 STREAMS stream >",
        "XNACK stream two FAIL IDS 1 2-1",
    ] {
        records.run(line);
    }
    let (first, mut copy) = (
        records.write(RdbDialect::Redis8_8).unwrap(),
        Records::default(),
    );
    let chunks = copy.load(&first);
    assert!(
        chunks.len() == 7 && chunks.values().all(|count| *count > 2),
        "{chunks:?}"
    );
    assert!(copy.write(RdbDialect::Redis8_8).unwrap() == first);
}

#[test]
fn a_compressed_string_is_never_held_whole() {
    // Each instruction of three bytes copies 264 bytes from three bytes ago.
    let compressed = [&b"\x02abc"[..], &b"\xE0\xFF\x02".repeat(40_000)].concat();
    let lengths = [compressed.len(), 3 + 264 * 40_000]
        .map(|it| [&[0x80][..], &(it as u32).to_be_bytes()].concat());
    let bytes = [
        &b"REDIS0009\0\x01k\xC3"[..],
        &lengths.concat(),
        &compressed,
        &[0xFF],
        &[0; 8],
    ]
    .concat();
    let (mut records, mut expected) = (Records::default(), Records::default());
    assert!(records.load(&bytes)[&b"k"[..]] >= 40);
    expected.run(&format!("SET k {}", "abc".repeat(1 + 88 * 40_000)));
    assert!(
        records.write(RdbDialect::Redis6_2).unwrap()
            == expected.write(RdbDialect::Redis6_2).unwrap()
    );
}

#[test]
fn a_file_has_the_oldest_version_that_holds_its_data() {
    let mut records = Records::default();
    let header = |records: &Records, dialect| {
        records
            .write(dialect)
            .map(|it| String::from_utf8_lossy(&it[..9]).into_owned())
    };
    records.run("XADD x 1-1 f v");
    assert_eq!(header(&records, RdbDialect::Valkey9).unwrap(), "REDIS0009");
    records.run("XGROUP CREATE x g 0");
    records.run("XGROUP CREATECONSUMER x g c");
    for (dialect, expected) in [
        (RdbDialect::Redis8_8, "REDIS0011"),
        (RdbDialect::Redis7_0, "REDIS0010"),
        (RdbDialect::Redis6_2, "REDIS0009"),
    ] {
        assert_eq!(header(&records, dialect).unwrap(), expected);
    }
    records.run("HSETEX h PX 5 FIELDS 1 f v");
    assert_eq!(header(&records, RdbDialect::Redis7_4).unwrap(), "REDIS0012");
    assert_eq!(header(&records, RdbDialect::Valkey9).unwrap(), "VALKEY080");
    let refusal = header(&records, RdbDialect::Redis7_2)
        .unwrap_err()
        .to_string();
    assert!(
        refusal.starts_with("the key \"h\" of database 0 has fields with TTLs"),
        "{refusal}"
    );
}

/// source-decides-expiry
#[test]
fn expiries_that_have_passed_remove_nothing() {
    let (mut records, mut expected) = (Records::default(), Records::default());
    for line in [
        "SET s a PXAT 1",
        "APPEND s b",
        "PEXPIREAT s 2",
        "PERSIST s",
        "HSETEX h PXAT 1 FIELDS 1 f 1",
        "HINCRBY h f 1",
        "HPERSIST h FIELDS 1 f",
    ] {
        records.run(line);
        records.evaluate(|context, txn| {
            import::collect_garbage(context, &Bytes::new(), 100, txn);
            Ok(())
        });
    }
    expected.run("SET s ab");
    expected.run("HSET h f 2");
    assert_eq!(
        records.write(RdbDialect::Redis6_2).unwrap(),
        expected.write(RdbDialect::Redis6_2).unwrap()
    );
}

#[test]
fn a_file_has_expired_keys_with_their_times() {
    let (mut records, mut loaded) = (Records::default(), Records::default());
    records.run("SET k v PXAT 1500000");
    let file = records.write(RdbDialect::Redis6_2).unwrap();
    assert_eq!(loaded.load(&file).len(), 1);
    assert_eq!(loaded.0, records.0);
}

#[test]
fn commands_of_the_stream_have_their_meanings() {
    for (line, expected) in [
        ("REPLCONF GETACK *", ReplicatedCommandKind::Nothing),
        ("spublish channel text", ReplicatedCommandKind::Nothing),
        ("SWAPDB 1 1", ReplicatedCommandKind::Nothing),
        ("SWAPDB 1 2", ReplicatedCommandKind::Swap([1, 2])),
        ("EVAL return 0", ReplicatedCommandKind::Script),
        ("SELECT 99", ReplicatedCommandKind::Select(99)),
        ("FLUSHALL ASYNC", ReplicatedCommandKind::FlushAll),
        ("BITOP DIFF a b", ReplicatedCommandKind::Keys(words("a b"))),
        (
            "JSON.MSET a $ 1 b $ 2",
            ReplicatedCommandKind::Keys(words("a b")),
        ),
        ("BF.ADD a 1", ReplicatedCommandKind::Unsupported),
        ("CLUSTER SYNCSLOTS x", ReplicatedCommandKind::Unsupported),
    ] {
        assert_eq!(import::meaning(&words(line)), expected, "{line}");
    }
}
