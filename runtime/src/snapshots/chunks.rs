//! A range's records as a sequence of checked chunks: the codec of snapshots on the wire.
//!
//! A chunk's records are `key length u32 LE, value length u32 LE, key, value`, repeated.
//! Each chunk carries the CRC32 of its records; the last one the number of chunks and the
//! CRC32 over all chunk CRCs, so that neither a changed, a lost, a doubled nor an exchanged
//! chunk goes unnoticed. Keys ascend strictly across the whole snapshot. All of this holds across the streams of a
//! snapshot that is resumed.

use bytes::BufMut;
use rangekv_model::eval::Visitor;
use rangekv_proto::internal::SnapshotChunk;
use std::collections::VecDeque;
use std::ops::ControlFlow;

/// A chunk is closed once it holds this much. One record more may exceed it.
pub const CHUNK_BYTES: usize = 512 << 10;

/// An encoder can go back by so many chunks: far more than a connection holds.
const POSITIONS_MAX: usize = 256;

/// Key and value.
pub type Record<'a> = (&'a [u8], &'a [u8]);

/// What is wrong with a received snapshot.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotChunkError {
    /// The bytes are not those that were sent.
    #[error("chunk {0}: checksum does not match")]
    Checksum(u64),
    /// The bytes are as sent, but no records.
    #[error("chunk {0}: not a sequence of records")]
    Records(u64),
    /// Chunks are missing, or stand in another order.
    #[error("snapshot of {got} chunks does not match its last one, which counts {counted}")]
    Total {
        /// Chunks received.
        got: u64,
        /// Chunks sent.
        counted: u64,
    },
    /// Keys must ascend.
    #[error("chunk {0}: keys do not ascend")]
    Order(u64),
    /// A chunk after the last one.
    #[error("chunk {0} follows the last one")]
    AfterLast(u64),
}

/// Makes chunks of records. A chunk that is made again has the same bytes.
///
/// Each chunk has a scan of its own. One scan over a large range would keep all files that compactions replace meanwhile.
pub struct ChunkEncoder<'a> {
    scan: &'a dyn Fn(&[u8], Visitor<'_>),
    /// Where the latest chunks begin, and last the next one.
    positions: VecDeque<ChunkPosition>,
}

#[derive(Clone, Default)]
struct ChunkPosition {
    /// The chunks before it, and the checksum over them.
    chunks: u64,
    total: crc32fast::Hasher,
    /// The next record; `None` behind the last chunk.
    key: Option<Vec<u8>>,
}

impl<'a> ChunkEncoder<'a> {
    /// `scan` visits the records from a key on. They must not change.
    pub fn new(scan: &'a dyn Fn(&[u8], Visitor<'_>)) -> Self {
        let start = ChunkPosition {
            key: Some(Vec::new()),
            ..ChunkPosition::default()
        };
        let positions = [start].into();
        ChunkEncoder { scan, positions }
    }

    /// Goes on behind the first so many chunks. Returns false if that position is not known.
    pub fn rewind(&mut self, chunks: u64) -> bool {
        self.positions.retain(|it| it.chunks <= chunks);
        self.positions.back().is_some_and(|it| it.chunks == chunks)
    }
}

impl Iterator for ChunkEncoder<'_> {
    type Item = SnapshotChunk;

    fn next(&mut self) -> Option<SnapshotChunk> {
        let mut at = self.positions.back()?.clone();
        let from = at.key.take()?;
        let mut records = Vec::with_capacity(CHUNK_BYTES + 4096);
        (self.scan)(&from, &mut |key, value| {
            if records.len() >= CHUNK_BYTES {
                at.key = Some(key.to_vec());
                return ControlFlow::Break(());
            }
            records.put_u32_le(key.len() as u32);
            records.put_u32_le(value.len() as u32);
            records.put_slice(key);
            records.put_slice(value);
            ControlFlow::Continue(())
        });
        let mut chunk = SnapshotChunk {
            crc: crc32fast::hash(&records),
            records: records.into(),
            number: at.chunks,
            last: at.key.is_none(),
            ..SnapshotChunk::default()
        };
        at.total.update(&chunk.crc.to_le_bytes());
        at.chunks += 1;
        if chunk.last {
            (chunk.chunks, chunk.total_crc) = (at.chunks, at.total.clone().finalize());
        }
        if self.positions.len() == POSITIONS_MAX {
            self.positions.pop_front();
        }
        self.positions.push_back(at);
        Some(chunk)
    }
}

/// Checks chunks and hands out their records.
#[derive(Default)]
pub struct ChunkDecoder {
    total: crc32fast::Hasher,
    chunks: u64,
    last_key: Option<Vec<u8>>,
    complete: bool,
}

impl ChunkDecoder {
    /// The records of the next chunk, all of them checked before the first is handed out.
    pub fn records<'a>(
        &mut self,
        chunk: &'a SnapshotChunk,
    ) -> Result<Vec<Record<'a>>, SnapshotChunkError> {
        let n = self.chunks;
        if self.complete {
            return Err(SnapshotChunkError::AfterLast(n));
        }
        let crc = crc32fast::hash(&chunk.records);
        if crc != chunk.crc {
            return Err(SnapshotChunkError::Checksum(n));
        }
        self.total.update(&crc.to_le_bytes());
        self.chunks += 1;
        if chunk.last {
            if chunk.chunks != self.chunks || chunk.total_crc != self.total.clone().finalize() {
                return Err(SnapshotChunkError::Total {
                    got: self.chunks,
                    counted: chunk.chunks,
                });
            }
            self.complete = true;
        }
        let records = split(&chunk.records).ok_or(SnapshotChunkError::Records(n))?;
        for (key, _) in &records {
            if self.last_key.as_deref().is_some_and(|last| last >= *key) {
                return Err(SnapshotChunkError::Order(n));
            }
            self.last_key = Some(key.to_vec());
        }
        Ok(records)
    }

    /// Whether the last chunk has come, and all before it.
    pub fn is_complete(&self) -> bool {
        self.complete
    }
}

fn split(mut bytes: &[u8]) -> Option<Vec<Record<'_>>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let (lengths, rest) = bytes.split_at_checked(8)?;
        let length = |at: usize| {
            u32::from_le_bytes(lengths[at..at + 4].try_into().expect("4 bytes")) as usize
        };
        let (key, rest) = rest.split_at_checked(length(0))?;
        let (value, rest) = rest.split_at_checked(length(4))?;
        records.push((key, value));
        bytes = rest;
    }
    Some(records)
}

#[cfg(test)]
pub(super) mod tests;
