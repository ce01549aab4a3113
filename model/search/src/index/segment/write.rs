//! Writes a segment from front to back, from documents or from other segments.
//!
//! A merge holds the postings of one word at a time, and a few numbers for each document and for each word of one field.

use super::dictionary::{DictionaryWriter, has_stems};
use super::postings::Posting;
use super::{IndexSegment, RowTable};
use crate::args::Result;
use crate::document::{Document, DocumentHeader};
use crate::guard;
use crate::index::bitset::Bitset;
use crate::index::contents::LiveSegment;
use crate::index::storage::{SegmentOutput, SegmentStorage};
use crate::schema::{FieldKind, Schema};
use crate::tokenizer::GAP;
use foldhash::fast::RandomState;
use prost::encoding::encode_varint;
use rangekv_model::memory;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A [gap](GAP) counts as so many words, as in Redis.
const GAP_WORDS: usize = 100;

/// Writes one table after the other.
pub(super) struct RowTableWriter<'a> {
    output: &'a mut SegmentOutput,
    offsets: Vec<[u8; 4]>,
}

impl<'a> RowTableWriter<'a> {
    pub fn new(output: &'a mut SegmentOutput) -> Self {
        RowTableWriter {
            output,
            offsets: Vec::new(),
        }
    }

    /// Returns the row's number.
    pub fn add(&mut self, row: &[u8]) -> Result<u32> {
        let number = self.offsets.len() as u32;
        guard::spend(u64::from(number & 15 == 15) + row.len() as u64 / 1_024);
        self.offsets.push(self.output.position()?.to_le_bytes());
        self.output.write(row).map(|()| number)
    }

    pub fn finish(&mut self) -> Result<RowTable> {
        let table = RowTable {
            offsets: self.output.position()?,
            rows: self.add(&[])?,
        };
        self.output.write(self.offsets.as_flattened())?;
        self.offsets.clear();
        Ok(table)
    }
}

fn write_table(
    output: &mut SegmentOutput,
    rows: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> Result<RowTable> {
    let mut table = RowTableWriter::new(output);
    for row in rows {
        table.add(row.as_ref())?;
    }
    table.finish()
}

/// A document of the new segment. `origin` says where its fields are.
struct SegmentDocument<'a, T> {
    key: &'a [u8],
    failure: &'a [u8],
    header: DocumentHeader,
    origin: T,
}

/// Counts the work and the memory for so many entries, and for their arrays.
fn spend_on_entries(count: usize) {
    guard::spend(count as u64);
    memory::make(256 * count);
}

impl IndexSegment {
    /// The documents have distinct keys.
    pub fn new(
        schema: &Schema,
        storage: &Arc<SegmentStorage>,
        mut documents: Vec<Document>,
    ) -> Result<IndexSegment> {
        spend_on_entries(documents.len());
        documents.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        let entries = Vec::from_iter(documents.iter().map(|it| SegmentDocument {
            key: &it.key,
            failure: it.fields.as_ref().err().map_or(&[][..], String::as_bytes),
            header: it.header,
            origin: it,
        }));
        IndexSegment::write(
            (schema, storage),
            &entries,
            |document, field| document.field(field).map_or(&[][..], |it| &it.column[..]),
            |field, dictionary| invert(schema, &documents, field, dictionary),
        )
    }

    /// One segment with the live documents of `sources`. An error of `goes_on` ends the merge.
    pub fn merge(
        schema: &Schema,
        storage: &Arc<SegmentStorage>,
        sources: &[LiveSegment],
        goes_on: &dyn Fn() -> Result<()>,
    ) -> Result<IndexSegment> {
        let (mut entries, mut new_ids) =
            (Vec::<SegmentDocument<'_, (usize, u32)>>::new(), Vec::new());
        for (source, LiveSegment { segment, live, .. }) in sources.iter().enumerate() {
            spend_on_entries(segment.count() as usize);
            new_ids.push(vec![None; segment.count() as usize]);
            entries.extend(live.iter().map(|id| SegmentDocument {
                key: segment.key(id),
                failure: segment.failure(id),
                header: segment.header(id),
                origin: (source, id),
            }));
        }
        entries.sort_by_key(|it| it.key);
        for (new_id, entry) in (0u32..).zip(&entries) {
            new_ids[entry.origin.0][entry.origin.1 as usize] = Some(new_id);
        }
        IndexSegment::write(
            (schema, storage),
            &entries,
            |(source, id), field| sources[source].segment.column(field, id),
            |field, dictionary| {
                goes_on().and_then(|()| merge_words(sources, &new_ids, field, dictionary))
            },
        )
    }

    fn write<'a, T: Copy>(
        (schema, storage): (&Schema, &Arc<SegmentStorage>),
        entries: &[SegmentDocument<'_, T>],
        column: impl Fn(T, usize) -> &'a [u8],
        add_words: impl Fn(usize, &mut DictionaryWriter<'_>) -> Result<()>,
    ) -> Result<IndexSegment> {
        debug_assert!(
            entries.is_sorted_by(|a, b| a.key < b.key),
            "a key has two documents"
        );
        let (mut failed, mut by_expiry) = (Bitset::new(entries.len() as u32), Vec::new());
        for (id, entry) in (0u32..).zip(entries) {
            if !entry.failure.is_empty() {
                failed.insert(id);
            }
            if entry.header.next_expiry_ms < u64::MAX {
                by_expiry.push((entry.header.next_expiry_ms, id));
            }
        }
        by_expiry.sort_unstable();
        let headers = || entries.iter().map(|it| it.header);
        let arrays: [Vec<u8>; 5] = [
            headers().flat_map(|it| it.length.to_le_bytes()).collect(),
            headers().flat_map(|it| it.score.to_le_bytes()).collect(),
            headers()
                .flat_map(|it| it.expires_at_ms.to_le_bytes())
                .collect(),
            headers()
                .flat_map(|it| it.next_expiry_ms.to_le_bytes())
                .collect(),
            by_expiry.iter().flat_map(|it| it.1.to_le_bytes()).collect(),
        ];
        let mut output = SegmentOutput::new(storage);
        let mut fields = Vec::with_capacity(schema.fields.len());
        let arrays = write_table(&mut output, arrays)?;
        let keys = write_table(&mut output, entries.iter().map(|it| it.key))?;
        let failures = write_table(&mut output, entries.iter().map(|it| it.failure))?;
        for (number, field) in schema.fields.iter().enumerate() {
            guard::spend(1);
            let values = entries.iter().map(|it| column(it.origin, number));
            let values = write_table(&mut output, values)?;
            let mut dictionary = DictionaryWriter::new(&mut output, field);
            add_words(number, &mut dictionary)?;
            fields.push((values, dictionary.finish()?));
        }
        let (bytes, mut reservation) = output.finish()?;
        // A document has one bit among the failed ones, and one among the live ones.
        reservation
            .add_memory(size_of::<IndexSegment>() + size_of_val(&fields[..]) + entries.len() / 4)?;
        Ok(IndexSegment {
            bytes,
            keys,
            failures,
            arrays,
            fields,
            failed,
            graphs: Vec::new(),
            is_merging: AtomicBool::new(false),
            reservation,
        })
    }
}

/// The occurrences of a word so far.
#[derive(Default)]
struct Occurrences {
    /// Of each document: the id, the frequency, and the bytes that it has in `gaps`.
    documents: Vec<[u32; 3]>,
    gaps: Vec<u8>,
    last_position: usize,
}

impl Occurrences {
    fn add(&mut self, id: u32, position: Option<usize>) {
        if self.documents.last().is_none_or(|it| it[0] != id) {
            memory::make(if self.documents.is_empty() { 256 } else { 24 });
            self.documents.push([id, 0, 0]);
            self.last_position = 0;
        }
        if let (Some(position), Some([_, frequency, bytes])) = (position, self.documents.last_mut())
        {
            let before = self.gaps.len();
            encode_varint((position - self.last_position) as u64, &mut self.gaps);
            self.last_position = position;
            *frequency += 1;
            *bytes += (self.gaps.len() - before) as u32;
        }
    }
}

/// Adds the words of one field. Each distinct word is stemmed once.
fn invert(
    schema: &Schema,
    documents: &[Document],
    number: usize,
    dictionary: &mut DictionaryWriter<'_>,
) -> Result<()> {
    let field = &schema.fields[number];
    let is_text = matches!(field.kind, FieldKind::Text { .. });
    let is_stemmed = has_stems(field);
    // Clients choose the words, so the hash has a random seed. Its order never shows, since the words are sorted.
    let mut words = HashMap::<&[u8], Occurrences, RandomState>::default();
    let numbered = (0u32..).zip(documents);
    for (id, values) in numbered.filter_map(|(id, it)| Some((id, it.field(number)?))) {
        guard::spend(1 + values.words.bytes() as u64 / 64);
        memory::make(values.words.bytes());
        let mut position = 0;
        for word in values.words.iter() {
            if is_text && word == GAP {
                position += GAP_WORDS;
            } else {
                position += 1;
                let occurrences = words.entry(word).or_default();
                occurrences.add(id, is_text.then_some(position));
            }
        }
    }
    guard::spend(words.len() as u64 / 2);
    let mut sorted = Vec::from_iter(words.iter().map(|(word, it)| (*word, it)));
    let mut postings = Vec::new();
    sorted.sort_unstable_by_key(|it| it.0);
    for (word, occurrences) in sorted {
        let mut rest = &occurrences.gaps[..];
        postings.clear();
        for &[id, frequency, bytes] in &occurrences.documents {
            let (gaps, later) = rest.split_at(bytes as usize);
            rest = later;
            postings.push(Posting {
                id,
                frequency,
                gaps,
            });
        }
        guard::spend(2 * u64::from(is_stemmed));
        let stem = if is_stemmed {
            schema.language.stem(word)
        } else {
            Cow::Borrowed(word)
        };
        dictionary.add(word, &stem, &postings)?;
    }
    Ok(())
}

/// Merges the dictionaries of one field. `new_ids` are by source and by old id.
fn merge_words(
    sources: &[LiveSegment],
    new_ids: &[Vec<Option<u32>>],
    field: usize,
    dictionary: &mut DictionaryWriter<'_>,
) -> Result<()> {
    let head = |source: usize, ordinal: u32| {
        let segment = &sources[source].segment;
        let exists = segment.ordinals(field).contains(&ordinal);
        exists.then(|| Reverse((segment.postings(field, ordinal).word, source, ordinal)))
    };
    let mut heads = BinaryHeap::from_iter((0..sources.len()).filter_map(|source| head(source, 0)));
    let mut postings = Vec::new();
    while let Some(Reverse((word, source, ordinal))) = heads.pop() {
        let list = sources[source].segment.postings(field, ordinal);
        list.append_to(&mut postings, |id| new_ids[source][id as usize]);
        heads.extend(head(source, ordinal + 1));
        if !postings.is_empty() && heads.peek().is_none_or(|Reverse(next)| next.0 != word) {
            // This sort finds the sorted runs, and merges them.
            postings.sort_by_key(|it| it.id);
            match list.stem {
                [stem, []] => dictionary.add(word, stem, &postings)?,
                parts => dictionary.add(word, &parts.concat(), &postings)?,
            }
            postings.clear();
        }
    }
    Ok(())
}
