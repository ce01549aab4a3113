//! The words of one field in a segment, and the ways to find them: by binary search, by their stems, and by similarity.
//!
//! Lucene finds similar words by running an automaton over the dictionary. That takes nearly as long in a small dictionary as in a large
//! one, and a query here has one in each range. So words have [signatures](QgramSignature), of which several are compared in one instruction.

use super::postings::{self, Posting, Postings, take_word};
use super::write::RowTableWriter;
use super::{IndexSegment, RowTable};
use crate::args::Result;
use crate::guard;
use crate::index::storage::SegmentOutput;
use crate::schema::{FieldKind, SchemaField};
use crate::tokenizer::{TermPattern, split_character};
use rangekv_model::memory;
use std::ops::Range;

/// Longer words count as so many characters.
const LENGTH_MAX: u32 = 32;

/// The mean size of a bucket of stems.
const BUCKET_WORDS: usize = 4;

/// A word's *ordinal* is its position in `words`.
pub(super) struct TermDictionary {
    /// Sorted [`Postings`].
    words: RowTable,
    /// A hash table. A row has the hashes of some stems, and then the ordinals of their words.
    stems: RowTable,
    /// A row for each length: the letters of all such words, then their pairs, then their ordinals.
    signatures: RowTable,
}

/// The characters of a word and its pairs of adjacent characters, each hashed to one of 32 bits: a q-gram filter (Ukkonen, 1992). One edit
/// removes at most one letter and two pairs, and adds at most as many.
struct QgramSignature {
    length: u32,
    letters: u32,
    pairs: u32,
}

impl QgramSignature {
    fn of(mut word: &[u8]) -> QgramSignature {
        let pair = |a: u32, b: u32| 1u32 << (((a << 8) ^ b).wrapping_mul(0x9E37_79B1) >> 27);
        let (mut length, mut letters, mut pairs, mut last) = (0, 0, 0, 0);
        while let ([.., byte], rest) = split_character(word) {
            let letter = u32::from(*byte);
            length = LENGTH_MAX.min(length + 1);
            letters |= 1 << (letter % 32);
            pairs |= pair(last, letter);
            (last, word) = (letter, rest);
        }
        QgramSignature {
            length,
            letters,
            pairs: pairs | pair(last, 0),
        }
    }
}

fn hash(stem: &[u8]) -> u32 {
    xxhash_rust::xxh3::xxh3_64(stem) as u32
}

pub(crate) fn has_stems(field: &SchemaField) -> bool {
    matches!(field.kind, FieldKind::Text { .. }) && !field.has("NOSTEM")
}

/// Calls `visit` with the position of each of the `sets` that lacks at most `N` bits of `wanted`.
fn scan<const N: usize>(sets: &[[u8; 4]], wanted: u32, mut visit: impl FnMut(usize)) {
    const LANES: usize = 64;
    for (number, chunk) in sets.chunks(LANES).enumerate() {
        // This loop has no branch, so the compiler vectorises it.
        let mut flags = [0u8; LANES];
        for (flag, set) in flags.iter_mut().zip(chunk) {
            let lacking = wanted & !u32::from_le_bytes(*set);
            *flag = u8::from((0..N).fold(lacking, |bits, _| bits & bits.wrapping_sub(1)) == 0);
        }
        // The product moves eight flags into its highest byte.
        let mut bits = flags.as_chunks::<8>().0.iter().rfold(0u64, |bits, eight| {
            (bits << 8) | (u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56)
        });
        while bits != 0 {
            visit(number * LANES + bits.trailing_zeros() as usize);
            bits &= bits - 1;
        }
    }
}

impl IndexSegment {
    pub fn ordinals(&self, field: usize) -> Range<u32> {
        0..self.fields[field].1.words.rows
    }

    pub fn postings(&self, field: usize, ordinal: u32) -> Postings<'_> {
        Postings::parse(self.row(self.fields[field].1.words, ordinal))
    }

    /// The ordinal of the first word that `is_before` rejects.
    pub fn seek_word(&self, field: usize, is_before: impl Fn(&[u8]) -> bool) -> u32 {
        guard::spend(1);
        self.partition_point(self.fields[field].1.words, |mut row| {
            is_before(take_word(&mut row))
        })
    }

    pub fn with_word(&self, field: usize, word: &[u8]) -> Option<u32> {
        Some(self.seek_word(field, |it| it < word)).filter(|it| {
            self.ordinals(field).contains(it) && self.postings(field, *it).word == word
        })
    }

    /// Calls `visit` with the ordinal of each word that has this stem.
    pub fn with_stem(&self, field: usize, stem: &[u8], visit: &mut dyn FnMut(u32)) {
        let (table, hash) = (self.fields[field].1.stems, hash(stem));
        let Some(bucket) = hash.checked_rem(table.rows) else {
            return;
        };
        let [hashes, ordinals] = self.group::<2>(table, bucket);
        guard::spend((hashes.len() / 16 + stem.len() / 1_024) as u64);
        let entries = hashes.iter().zip(ordinals);
        for (_, ordinal) in entries.filter(|it| *it.0 == hash.to_le_bytes()) {
            let ordinal = u32::from_le_bytes(*ordinal);
            let [beginning, ending] = self.postings(field, ordinal).stem;
            if stem.strip_prefix(beginning) == Some(ending) {
                visit(ordinal);
            }
        }
    }

    /// Calls `visit` with the ordinal of each word that matches. Only texts have fuzzy matches.
    pub fn with_pattern(&self, field: usize, pattern: &TermPattern, visit: &mut dyn FnMut(u32)) {
        let check = |ordinal: u32| {
            let word = self.postings(field, ordinal).word;
            guard::spend(u64::from(ordinal & 7 == 0) + word.len() as u64 / 256);
            if pattern.matches(word) {
                visit(ordinal);
            }
        };
        match pattern {
            TermPattern::Exact(word) => self.with_word(field, word).into_iter().for_each(check),
            TermPattern::Prefix(prefix) => {
                let start = self.seek_word(field, |it| it < &prefix[..]);
                let end = self.seek_word(field, |it| it < &prefix[..] || it.starts_with(prefix));
                (start..end).for_each(check);
            }
            TermPattern::Fuzzy(word, edits) => self.similar(field, word, *edits as u32, check),
            TermPattern::Suffix(_) | TermPattern::Infix(_) | TermPattern::Glob(_) => {
                self.ordinals(field).for_each(check)
            }
        }
    }

    /// Visits at least the words within so many `edits` of `word`.
    fn similar(&self, field: usize, word: &str, edits: u32, mut visit: impl FnMut(u32)) {
        guard::spend(word.len() as u64 / 128);
        let table = self.fields[field].1.signatures;
        let wanted = QgramSignature::of(word.as_bytes());
        for length in wanted.length.saturating_sub(edits)..table.rows.min(wanted.length + edits + 1)
        {
            let [letters, pairs, ordinals] = self.group::<3>(table, length);
            guard::spend(1 + letters.len() as u64 / 512);
            // An insertion removes no letter, and a deletion adds none.
            let removed = edits - length.saturating_sub(wanted.length);
            let added = edits - wanted.length.saturating_sub(length);
            let check = |at: usize| {
                let pairs = || u32::from_le_bytes(pairs[at]);
                if (u32::from_le_bytes(letters[at]) & !wanted.letters).count_ones() <= added
                    && (wanted.pairs & !pairs()).count_ones() <= edits + removed
                    && (pairs() & !wanted.pairs).count_ones() <= edits + added
                {
                    visit(u32::from_le_bytes(ordinals[at]));
                }
            };
            match removed {
                0 => scan::<0>(letters, wanted.letters, check),
                1 => scan::<1>(letters, wanted.letters, check),
                2 => scan::<2>(letters, wanted.letters, check),
                _ => (0..letters.len()).for_each(check),
            }
        }
    }

    /// A row of [`write_groups`].
    fn group<const N: usize>(&self, table: RowTable, number: u32) -> [&[[u8; 4]]; N] {
        let all = self.row(table, number).as_chunks::<4>().0;
        let count = all.len() / N;
        std::array::from_fn(|at| &all[at * count..][..count])
    }
}

pub(super) struct DictionaryWriter<'a> {
    words: RowTableWriter<'a>,
    row: Vec<u8>,
    /// These two are `None` if the field has none.
    stems: Option<Vec<(u32, [u32; 2])>>,
    signatures: Option<Vec<(u32, [u32; 3])>>,
}

impl<'a> DictionaryWriter<'a> {
    pub fn new(output: &'a mut SegmentOutput, field: &SchemaField) -> Self {
        DictionaryWriter {
            words: RowTableWriter::new(output),
            row: Vec::new(),
            stems: has_stems(field).then(Vec::new),
            signatures: matches!(field.kind, FieldKind::Text { .. }).then(Vec::new),
        }
    }

    /// Words come in ascending order.
    pub fn add(&mut self, word: &[u8], stem: &[u8], postings: &[Posting<'_>]) -> Result<()> {
        self.row.clear();
        postings::encode(&mut self.row, word, stem, postings);
        let ordinal = self.words.add(&self.row)?;
        memory::make(memory::RECORD_BYTES);
        if let Some(stems) = &mut self.stems {
            stems.push((0, [hash(stem), ordinal]));
        }
        if let Some(signatures) = &mut self.signatures {
            let it = QgramSignature::of(word);
            signatures.push((it.length, [it.letters, it.pairs, ordinal]));
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<TermDictionary> {
        let mut stems = self.stems.unwrap_or_default();
        let signatures = self.signatures.unwrap_or_default();
        let buckets = stems.len().div_ceil(BUCKET_WORDS) as u32;
        for (bucket, [hash, _]) in &mut stems {
            *bucket = *hash % buckets;
        }
        let lengths = signatures.iter().map(|it| it.0 + 1).max().unwrap_or(0);
        Ok(TermDictionary {
            words: self.words.finish()?,
            stems: write_groups(&mut self.words, buckets, stems)?,
            signatures: write_groups(&mut self.words, lengths, signatures)?,
        })
    }
}

/// Each entry names its row. A row has the first numbers of all its entries, then the second ones, and so on.
fn write_groups<const N: usize>(
    table: &mut RowTableWriter<'_>,
    rows: u32,
    mut entries: Vec<(u32, [u32; N])>,
) -> Result<RowTable> {
    guard::spend(entries.len() as u64 / 8);
    entries.sort_unstable_by_key(|it| it.0);
    let (mut rest, mut row) = (&entries[..], Vec::new());
    for number in 0..rows {
        let (group, later) = rest.split_at(rest.iter().take_while(|it| it.0 == number).count());
        rest = later;
        row.clear();
        (0..N).for_each(|at| row.extend(group.iter().flat_map(|it| it.1[at].to_le_bytes())));
        table.add(&row)?;
    }
    table.finish()
}
