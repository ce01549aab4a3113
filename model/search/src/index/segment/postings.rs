//! A row of a dictionary: a word, its stem, its documents with their frequencies, and behind these its positions.
//!
//! As in Lucene and Tantivy, documents come in bit-packed blocks of 128, and the rest as varints. Tags and numbers have the frequency 0,
//! and so no positions.

use crate::guard;
use bitpacking::{BitPacker, BitPacker4x};
use prost::encoding::encode_varint;
use rangekv_model::memory;

const BLOCK: usize = BitPacker4x::BLOCK_LEN;

/// A word in one document.
pub(crate) struct Posting<'a> {
    pub id: u32,
    pub frequency: u32,
    /// For each position its distance from the one before, as a varint.
    pub gaps: &'a [u8],
}

#[derive(Clone, Copy)]
pub(crate) struct Postings<'a> {
    pub word: &'a [u8],
    /// The beginning that it shares with the word, and the rest.
    pub stem: [&'a [u8]; 2],
    /// Of documents, deleted ones included.
    pub count: usize,
    encoded: &'a [u8],
}

#[inline]
fn take<'a>(bytes: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (taken, rest) = bytes.split_at(count);
    *bytes = rest;
    taken
}

#[inline]
fn take_varint(bytes: &mut &[u8]) -> usize {
    let (mut number, mut shift) = (0, 0);
    loop {
        let byte = take(bytes, 1)[0];
        number |= usize::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

#[inline]
pub(super) fn take_word<'a>(bytes: &mut &'a [u8]) -> &'a [u8] {
    let count = take_varint(bytes);
    take(bytes, count)
}

/// Appends a row. `postings` ascend.
pub(super) fn encode(row: &mut Vec<u8>, word: &[u8], stem: &[u8], postings: &[Posting<'_>]) {
    let bytes = word.len() + postings.iter().map(|it| 4 + it.gaps.len()).sum::<usize>();
    guard::spend(1 + bytes as u64 / 128);
    memory::make(2 * bytes.saturating_sub(row.capacity()));
    let shared = word.iter().zip(stem).take_while(|(a, b)| a == b).count();
    for text in [word, &stem[shared..]] {
        encode_varint(text.len() as u64, row);
        row.extend_from_slice(text);
    }
    encode_varint(shared as u64, row);
    encode_varint(postings.len() as u64, row);
    let ((blocks, rest), mut last) = (postings.as_chunks::<BLOCK>(), 0);
    for block in blocks {
        let (packer, mut packed) = (BitPacker4x::new(), [0; 8 * BLOCK]);
        let ids = block.each_ref().map(|it| it.id);
        let frequencies = block.each_ref().map(|it| it.frequency);
        let bits = [
            packer.num_bits_sorted(last, &ids),
            packer.num_bits(&frequencies),
        ];
        let mut end = packer.compress_sorted(last, &ids, &mut packed, bits[0]);
        end += packer.compress(&frequencies, &mut packed[end..], bits[1]);
        row.extend(bits);
        row.extend_from_slice(&packed[..end]);
        last = ids[BLOCK - 1];
    }
    for posting in rest {
        encode_varint(u64::from(posting.id - last), row);
        encode_varint(u64::from(posting.frequency), row);
        last = posting.id;
    }
    for posting in postings {
        row.extend_from_slice(posting.gaps);
    }
}

impl<'a> Postings<'a> {
    pub(super) fn parse(mut row: &'a [u8]) -> Postings<'a> {
        let (word, ending) = (take_word(&mut row), take_word(&mut row));
        let (shared, count) = (take_varint(&mut row), take_varint(&mut row));
        Postings {
            word,
            stem: [&word[..shared], ending],
            count,
            encoded: row,
        }
    }

    /// Calls `visit` with each document and its frequency, ascending. Returns the bytes of the positions.
    #[inline]
    pub fn visit(self, mut visit: impl FnMut(u32, u32)) -> &'a [u8] {
        guard::spend(self.count as u64 / 128);
        let (mut rest, mut last) = (self.encoded, 0);
        for _ in 0..self.count / BLOCK {
            let (packer, bits) = (BitPacker4x::new(), take(&mut rest, 2));
            let (mut ids, mut frequencies) = ([0; BLOCK], [0; BLOCK]);
            rest = &rest[packer.decompress_sorted(last, rest, &mut ids, bits[0])..];
            rest = &rest[packer.decompress(rest, &mut frequencies, bits[1])..];
            for (id, frequency) in ids.iter().zip(&frequencies) {
                visit(*id, *frequency);
            }
            last = ids[BLOCK - 1];
        }
        for _ in 0..self.count % BLOCK {
            last += take_varint(&mut rest) as u32;
            visit(last, take_varint(&mut rest) as u32);
        }
        rest
    }

    /// Appends the postings of the documents to which `keep` gives an id, under that id.
    pub fn append_to(self, all: &mut Vec<Posting<'a>>, keep: impl Fn(u32) -> Option<u32>) {
        let mut rest = self.visit(|_, _| ());
        guard::spend(1 + rest.len() as u64 / 64);
        self.visit(|id, frequency| {
            let before = rest;
            for _ in 0..frequency {
                take_varint(&mut rest);
            }
            if let Some(id) = keep(id) {
                if all.len() == all.capacity() {
                    memory::make(2 * size_of_val(&all[..]));
                }
                all.push(Posting {
                    id,
                    frequency,
                    gaps: &before[..before.len() - rest.len()],
                });
            }
        });
    }
}

impl Posting<'_> {
    /// Ascending.
    pub fn positions(&self) -> impl Iterator<Item = usize> {
        let (mut rest, mut position) = (self.gaps, 0);
        (0..self.frequency).map(move |_| {
            position += take_varint(&mut rest);
            position
        })
    }
}
