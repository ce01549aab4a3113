//! Finds the keys or items that differ between a source and the destination.
//!
//! Each side is read in whatever order it has. A [`ValueSummary`] of each value goes to the scratch engine, which sorts them. Then one pass over
//! both sides finds what only one has, and what is not the same.

use crate::TransferObserver;
use bytes::Bytes;
use rangekv_backup::spans::successor;
use rangekv_backup::time_text;
use rangekv_model::eval::continue_if;
use rangekv_store::engine::{StateEngine, WriteBatch};
use std::cmp::Ordering;

/// Summaries that are written or read at once.
const BATCH: usize = 4_096;

/// So many differences are listed. The others are counted.
const LISTED_MAX: u64 = 1_000;

/// The first byte of a side's keys in the scratch engine. They lie behind all records of a cluster.
#[derive(Clone, Copy)]
pub enum ComparisonSide {
    Source = 0xF0,
    Destination = 0xF2,
}

/// The properties of a value that are compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValueSummary {
    /// Its type, for people.
    pub kind: Bytes,
    /// When it expires, ms since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    pub digest: u128,
}

impl ValueSummary {
    fn encode(&self) -> Vec<u8> {
        let expiry = self.expires_at_ms.unwrap_or(0).to_le_bytes();
        [&self.digest.to_le_bytes()[..], &expiry, &self.kind].concat()
    }

    fn decode(record: &[u8]) -> Option<ValueSummary> {
        let (digest, rest) = record.split_first_chunk()?;
        let (expiry, kind) = rest.split_first_chunk()?;
        Some(ValueSummary {
            kind: Bytes::copy_from_slice(kind),
            expires_at_ms: Some(u64::from_le_bytes(*expiry)).filter(|at| *at != 0),
            digest: u128::from_le_bytes(*digest),
        })
    }
}

/// Collects the summaries of one side.
pub struct ValueSummaryWriter<'a> {
    engine: &'a dyn StateEngine,
    side: ComparisonSide,
    batch: WriteBatch,
    bytes: usize,
}

impl<'a> ValueSummaryWriter<'a> {
    /// Forgets the earlier summaries of `side`.
    pub fn new(engine: &'a dyn StateEngine, side: ComparisonSide) -> Self {
        let mut batch = WriteBatch::default();
        if !page(engine, side as u8, &[]).is_empty() {
            batch.clear(vec![side as u8].into(), vec![side as u8 + 1].into());
        }
        ValueSummaryWriter {
            engine,
            side,
            batch,
            bytes: 0,
        }
    }

    /// Adds the value whose record has the key `id`, or replaces it.
    pub fn add(&mut self, id: &[u8], summary: &ValueSummary) {
        self.batch
            .put([&[self.side as u8], id].concat(), summary.encode());
        self.bytes += id.len();
        if self.batch.puts.len() >= BATCH || self.bytes >= BATCH << 8 {
            self.flush();
        }
    }

    /// Must follow the last value.
    pub fn flush(&mut self) {
        self.engine.write(&std::mem::take(&mut self.batch));
        self.bytes = 0;
    }
}

/// Forgets the value `id` on both sides.
pub fn excuse(engine: &dyn StateEngine, id: &[u8]) {
    let mut batch = WriteBatch::default();
    for side in [ComparisonSide::Source, ComparisonSide::Destination] {
        batch.delete([&[side as u8], id].concat());
    }
    engine.write(&batch);
}

fn page(engine: &dyn StateEngine, tag: u8, from: &[u8]) -> Vec<(Bytes, Bytes)> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    engine.scan(&[&[tag], from].concat(), &[tag + 1], &mut |key, record| {
        found.push([&key[1..], record].map(Bytes::copy_from_slice).into());
        bytes += key.len();
        continue_if(found.len() < BATCH && bytes < BATCH << 8)
    });
    found
}

/// The records whose keys begin with `tag`, without that byte.
pub fn records(engine: &dyn StateEngine, tag: u8) -> impl Iterator<Item = (Bytes, Bytes)> + '_ {
    let mut from = Bytes::new();
    let pages = std::iter::from_fn(move || {
        let page = page(engine, tag, &from);
        from = successor(&page.last()?.0);
        Some(page)
    });
    pages.flatten()
}

/// A value as both sides have it.
pub struct ValueSummaryPair {
    pub id: Bytes,
    pub source: Option<ValueSummary>,
    pub destination: Option<ValueSummary>,
}

/// The allowed difference between the expiry times of the two sides.
#[derive(Clone, Copy, Default)]
pub struct ExpiryTolerance {
    /// Expiry times may differ by so much, ms.
    pub expiry_ms: u64,
    /// A value that has expired at this time counts as absent, ms since the Unix epoch.
    pub now_ms: u64,
}

impl ValueSummaryPair {
    /// What differs, as the end of a sentence about the value; `None` = nothing does.
    pub fn difference(&self, tolerance: ExpiryTolerance) -> Option<String> {
        let is_live = |it: &&ValueSummary| it.expires_at_ms.is_none_or(|at| at > tolerance.now_ms);
        let (source, ours) = match (&self.source, &self.destination) {
            (Some(source), Some(ours)) if is_live(&source) || is_live(&ours) => (source, ours),
            (Some(source), None) if is_live(&source) => {
                return Some("is only in the source".into());
            }
            (None, Some(ours)) if is_live(&ours) => return Some("is only in RangeKV".into()),
            _ => return None,
        };
        if source.kind != ours.kind {
            let (theirs, ours) = (source.kind.escape_ascii(), ours.kind.escape_ascii());
            return Some(format!(
                "is a {theirs} in the source, and a {ours} in RangeKV"
            ));
        }
        if source.digest != ours.digest {
            return Some("has another value".into());
        }
        match (source.expires_at_ms, ours.expires_at_ms) {
            (None, None) => None,
            (Some(one), Some(other)) if one.abs_diff(other) <= tolerance.expiry_ms => None,
            (theirs, ours) => {
                let [theirs, ours] = [theirs, ours]
                    .map(|at| at.map_or("never".into(), |at| format!("at {}", time_text(at))));
                Some(format!(
                    "expires {theirs} in the source, and {ours} in RangeKV"
                ))
            }
        }
    }
}

/// All values of both sides, in order.
pub fn pairs(engine: &dyn StateEngine) -> impl Iterator<Item = ValueSummaryPair> + '_ {
    let mut source = records(engine, ComparisonSide::Source as u8).peekable();
    let mut ours = records(engine, ComparisonSide::Destination as u8).peekable();
    let decode = |it: (Bytes, Bytes)| ValueSummary::decode(&it.1).expect("we have written it");
    std::iter::from_fn(move || {
        let order = match (source.peek(), ours.peek()) {
            (Some(one), Some(other)) => one.0.cmp(&other.0),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let source = source.next_if(|_| order.is_le());
        let ours = ours.next_if(|_| order.is_ge());
        let id = source.as_ref().or(ours.as_ref())?.0.clone();
        Some(ValueSummaryPair {
            id,
            source: source.map(decode),
            destination: ours.map(decode),
        })
    })
}

/// The result of a comparison.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ComparisonResult {
    /// Keys, items and libraries that one side has at least.
    pub values: u64,
    /// Those of them that differ.
    pub differences: u64,
}

impl ComparisonResult {
    pub(crate) fn add_difference(
        &mut self,
        name: &str,
        how: &str,
        observer: &dyn TransferObserver,
    ) {
        self.differences += 1;
        if self.differences <= LISTED_MAX {
            let json = serde_json::json!({ "differs": name, "how": how });
            observer.event(&format!("{name} {how}"), json);
        }
    }
}

/// Tells the `observer` what differs. `name` says for people which value an id stands for.
pub fn list(
    engine: &dyn StateEngine,
    tolerance: ExpiryTolerance,
    name: impl Fn(&[u8]) -> String,
    observer: &dyn TransferObserver,
) -> ComparisonResult {
    let mut compared = ComparisonResult::default();
    for pair in pairs(engine) {
        compared.values += 1;
        if let Some(how) = pair.difference(tolerance) {
            compared.add_difference(&name(&pair.id), &how, observer);
        }
    }
    compared
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_store::engine::mem::MemEngine;

    fn summary(
        kind: &'static str,
        expires_at_ms: Option<u64>,
        digest: u128,
    ) -> Option<ValueSummary> {
        Some(ValueSummary {
            kind: kind.into(),
            expires_at_ms,
            digest,
        })
    }

    #[test]
    fn type_value_and_expiry_count_in_both_directions() {
        let tolerance = ExpiryTolerance {
            expiry_ms: 5,
            now_ms: 100,
        };
        for (source, destination, expected) in [
            (
                summary("set", Some(200), 1),
                summary("set", Some(205), 1),
                "",
            ),
            (
                summary("set", Some(200), 1),
                summary("set", Some(206), 1),
                "expires at 1970",
            ),
            (
                summary("set", None, 1),
                summary("set", Some(50), 1),
                "expires never",
            ),
            (
                summary("set", None, 1),
                summary("set", None, 2),
                "has another value",
            ),
            (
                summary("set", None, 1),
                summary("list", None, 1),
                "is a set in the source, and a list",
            ),
            (summary("set", Some(101), 1), None, "is only in the source"),
            (None, summary("set", None, 1), "is only in RangeKV"),
            (summary("set", Some(100), 1), None, ""),
            (
                summary("set", Some(10), 1),
                summary("list", Some(90), 2),
                "",
            ),
        ] {
            let found = ValueSummaryPair {
                id: Bytes::new(),
                source,
                destination,
            }
            .difference(tolerance);
            let found = found.unwrap_or_default();
            assert!(
                found.starts_with(expected) && found.is_empty() == expected.is_empty(),
                "{found}"
            );
        }
    }

    #[test]
    fn sides_are_joined_over_many_pages_and_forgotten() {
        let engine = MemEngine::default();
        for (side, step) in [
            (ComparisonSide::Source, 1),
            (ComparisonSide::Source, 2),
            (ComparisonSide::Destination, 3),
        ] {
            let mut summaries = ValueSummaryWriter::new(&engine, side);
            for n in (0..30_000u32).step_by(step).rev() {
                summaries.add(&n.to_be_bytes(), &summary("set", None, 0).unwrap());
            }
            summaries.flush();
        }
        excuse(&engine, &6u32.to_be_bytes());
        let found = pairs(&engine).map(|it| {
            (
                it.id.to_vec(),
                it.source.is_some(),
                it.destination.is_some(),
            )
        });
        let expected = (0..30_000u32).map(|n| {
            (
                n.to_be_bytes().to_vec(),
                n % 2 == 0 && n != 6,
                n % 3 == 0 && n != 6,
            )
        });
        assert!(found.eq(expected.filter(|it| it.1 || it.2)));
    }
}
