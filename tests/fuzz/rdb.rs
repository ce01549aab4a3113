//! RDB files. One that is well-formed is stored, written and read again, and must then have the same values.

use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Txn};
use rangekv_model_redis::import;
use rangekv_model_redis::layout::keys::DatabaseLayout;
use rangekv_model_redis::rdb::RdbDialect;
use rangekv_model_redis::rdb::digest::ValueDigest;
use rangekv_model_redis::rdb::file::{self, ExportSelection, RdbEntry, RdbFileError};
use rangekv_proto::ClusterVersion;
use std::collections::BTreeMap;
use std::io::Read;

/// The type, expiry and digest of each key, by database and name.
type Values = BTreeMap<(u64, Bytes), (&'static str, Option<u64>, Option<u128>)>;

fn load(input: &mut dyn Read) -> Result<(BTreeMap<Bytes, Bytes>, Values), RdbFileError> {
    let (mut records, mut values) = (BTreeMap::new(), Values::new());
    let (mut digest, mut seed) = (ValueDigest::default(), 0);
    file::read(input, &mut |entry| {
        let RdbEntry::Chunk(chunk) = entry else {
            return Ok(());
        };
        let db = DatabaseLayout::DEFAULT.database(chunk.name.db);
        let db = db.ok_or(RdbFileError::Data("no such database".into()))?;
        digest.add(&chunk, 0);
        if chunk.is_last {
            let value = (
                chunk.type_name(),
                chunk.expires_at_ms,
                std::mem::take(&mut digest).finish(),
            );
            values.insert((chunk.name.db, chunk.name.key.clone()), value);
        }
        seed += 1;
        let context = EvalContext {
            now_ms: 0,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed,
            start: &[],
            end: &[],
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&records);
        import::put(&context, db, chunk, &mut txn).map_err(RdbFileError::Data)?;
        for (key, value) in txn.into_writes() {
            match value {
                Some(value) => records.insert(key, value),
                None => records.remove(&key),
            };
        }
        Ok::<_, RdbFileError>(())
    })?;
    Ok((records, values))
}

/// A checksum of 0 is none, so most changes of the corpus get past it.
pub fn check(mut input: &[u8]) -> bool {
    let Ok((records, values)) = load(&mut input) else {
        return false;
    };
    let (mut reader, writer) = std::io::pipe().unwrap();
    let again = std::thread::spawn(move || load(&mut reader).unwrap().1);
    let selection = ExportSelection {
        view: &records,
        dialect: RdbDialect::Redis8_8,
        now_ms: 0,
        progress: &|_, _| {},
    };
    file::write(&selection, Box::new(writer)).unwrap();
    assert_eq!(again.join().unwrap(), values);
    true
}

/// Without `cargo fuzz`: each file of the corpus cut short, with other checksums, and with random bytes changed.
#[test]
fn damaged_files_are_refused_or_stay_the_same() {
    let (mut random, mut accepted) = (1u64, 0);
    let mut below = |bound: usize| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (random >> 33) as usize % bound
    };
    let files = include_str!("corpus/rdb.txt").lines();
    let files = files.map(|line| Vec::from_iter(percent_encoding::percent_decode_str(line)));
    for file in files.filter(|file| file.ends_with(&[0; 8]) && check(file)) {
        assert!((0..file.len()).all(|length| !check(&file[..length])));
        assert!(!check(&[&file[..file.len() - 1], &[1]].concat()));
        for _ in 0..1_000 {
            let mut changed = file.clone();
            for _ in 0..=below(3) {
                changed[below(file.len())] =
                    [0, 1, 0x40, 0x80, 0x81, 0xC3, 0xFF, below(256) as u8][below(8)];
            }
            accepted += u32::from(check(&changed));
        }
    }
    assert!(accepted > 100, "{accepted}");
}
