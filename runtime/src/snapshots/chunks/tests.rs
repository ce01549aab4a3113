//! Tests, and the examples that the tests of other modules share.

use super::*;
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeMap;

pub type Records = BTreeMap<Vec<u8>, Vec<u8>>;

pub fn scan(records: &Records) -> impl Fn(&[u8], Visitor<'_>) {
    move |from, visit| {
        records
            .range(from.to_vec()..)
            .any(|(key, value)| visit(key, value).is_break());
    }
}

fn encode(records: &Records) -> Vec<SnapshotChunk> {
    ChunkEncoder::new(&scan(records)).collect()
}

fn decode(chunks: &[SnapshotChunk]) -> Result<Option<Records>, SnapshotChunkError> {
    let (mut decoder, mut all) = (ChunkDecoder::default(), Records::new());
    for chunk in chunks {
        let records = decoder.records(chunk)?;
        all.extend(records.into_iter().map(|(k, v)| (k.to_vec(), v.to_vec())));
    }
    Ok(decoder.is_complete().then_some(all))
}

pub fn large() -> Records {
    (0..300u32)
        .map(|n| (n.to_be_bytes().to_vec(), vec![n as u8; 7000]))
        .collect()
}

proptest! {
    #[test]
    fn records_come_back(records in proptest::collection::btree_map(
        proptest::collection::vec(any::<u8>(), 0..20), proptest::collection::vec(any::<u8>(), 0..100), 0..50)) {
        prop_assert_eq!(decode(&encode(&records)).unwrap(), Some(records));
    }

    #[test]
    fn a_flipped_bit_is_noticed(at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut chunks = encode(&large());
        let n = at.index(chunks.len() - 1);
        let mut bytes = chunks[n].records.to_vec();
        let byte = at.index(bytes.len());
        bytes[byte] ^= 1u8 << bit;
        chunks[n].records = bytes.into();
        prop_assert_eq!(decode(&chunks), Err(SnapshotChunkError::Checksum(n as u64)));
    }
}

#[test]
fn an_encoder_goes_back_and_makes_the_same_chunks() {
    let (records, whole) = (large(), encode(&large()));
    assert!(whole.len() > 3, "{}", whole.len());
    let scan = scan(&records);
    let mut encoder = ChunkEncoder::new(&scan);
    for at in 0..=whole.len() {
        assert!(encoder.rewind(at as u64));
        assert!(Vec::from_iter(&mut encoder) == whole[at..], "from {at}");
    }
    assert!(!encoder.rewind(whole.len() as u64 + 1));
}

#[test]
fn an_empty_range_is_one_empty_chunk() {
    let chunks = encode(&Records::new());
    assert_eq!(chunks.len(), 1);
    assert_eq!(decode(&chunks).unwrap(), Some(Records::new()));
}

#[test]
fn lost_doubled_exchanged_and_trailing_chunks_are_noticed() {
    let whole = encode(&large());
    assert_eq!(
        decode(&whole[..whole.len() - 1]).unwrap(),
        None,
        "the end is missing"
    );
    let mut lost = whole.clone();
    lost.remove(1);
    assert!(matches!(
        decode(&lost),
        Err(SnapshotChunkError::Total { .. })
    ));
    let mut doubled = whole.clone();
    doubled.insert(1, whole[1].clone());
    assert_eq!(decode(&doubled), Err(SnapshotChunkError::Order(2)));
    let mut exchanged = whole.clone();
    exchanged.swap(0, 1);
    assert_eq!(decode(&exchanged), Err(SnapshotChunkError::Order(1)));
    let mut trailing = whole.clone();
    trailing.push(whole[0].clone());
    assert_eq!(
        decode(&trailing),
        Err(SnapshotChunkError::AfterLast(whole.len() as u64))
    );
}

#[test]
fn lengths_beyond_the_chunk_are_noticed() {
    let records = Bytes::from_static(&[200, 0, 0, 0, 1, 0, 0, 0, 9]);
    let crc = crc32fast::hash(&records);
    let chunk = SnapshotChunk {
        records,
        crc,
        ..SnapshotChunk::default()
    };
    assert_eq!(
        ChunkDecoder::default().records(&chunk),
        Err(SnapshotChunkError::Records(0))
    );
}
