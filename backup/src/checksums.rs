//! Checksums of all clients' records at one consistent point, by which an archive is compared with its source, as by TiDB's BR.
//!
//! Keys fall into 256 *buckets* by their hashes. A bucket's checksum is the sum of its records' XXH3 hashes, so it depends neither on
//! their order nor on ranges. Leaders compute them from their engines. That shares nothing with pages and log entries.
//!
//! An archive is summed without a scratch disk, backwards: the first write of a key that is met is the one that counts. That takes memory
//! for each key that was written since the full backup began. Beyond [`KEYS_MAX`], buckets are given up, others each time.

use crate::archive::{Archive, REPLACED};
use crate::environment::{BackupEnvironment, persist};
use crate::pb::{Batch, Checksums, Span, Verification};
use crate::replay::is_data;
use crate::spans::{DisjointSpans, span};
use crate::{Result, writes};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use rangekv_model::eval::View;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

const BUCKETS: usize = 256;

/// Their hashes take about 16 MiB.
const KEYS_MAX: usize = 600_000;

/// The checksums of no records. These keys will never count.
pub fn without<'a>(keys: impl Iterator<Item = &'a Bytes>) -> Checksums {
    let hashes = BTreeSet::from_iter(keys.map(|key| xxh3_128(key) as u64));
    empty(hashes.into_iter().collect())
}

/// The checksums of no records.
pub fn empty(excluded: Vec<u64>) -> Checksums {
    let sums = vec![0; BUCKETS];
    Checksums { sums, excluded }
}

fn bucket(hash: u128) -> usize {
    (hash >> 120) as usize
}

/// Adds a record, if it is data of clients. Interleaved records count too, as in the verifications that release 0.2.0 has stored.
fn add(checksums: &mut Checksums, key: &[u8], value: &[u8]) {
    let hash = xxh3_128(key);
    if is_data(key) && checksums.excluded.binary_search(&(hash as u64)).is_err() {
        let sum = &mut checksums.sums[bucket(hash)];
        *sum = sum.wrapping_add(xxh3_64_with_seed(value, hash as u64));
    }
}

/// Adds the first records of `span`, of about `bytes_max`. Returns where they end, and their bytes. The error is that of a damaged file.
pub fn add_span(
    checksums: &mut Checksums,
    state: &dyn View,
    span: &Span,
    bytes_max: u64,
) -> Result<(Bytes, u64), String> {
    let (mut end, mut bytes) = (span.end.clone(), 0);
    state.try_scan(&span.start, &span.end, &mut |key, value| {
        if bytes >= bytes_max {
            end = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        bytes += (key.len() + value.len()) as u64;
        add(checksums, key, value);
        ControlFlow::Continue(())
    })?;
    Ok((end, bytes))
}

/// Sums batches from the last to the first.
struct ReverseChecksummer {
    checksums: Checksums,
    /// By later batches.
    cleared: DisjointSpans,
    /// The hashes of the keys that later batches write, each XOR `order`.
    written: BTreeSet<u128>,
    /// Decides which buckets are given up first.
    order: u128,
    /// How many are left.
    buckets: usize,
}

impl ReverseChecksummer {
    fn add(&mut self, batch: &Batch) -> Option<()> {
        let mut all = Vec::new();
        writes::decode(batch.writes.clone(), |write| all.push(write))?;
        // The keys of a page take no memory: its span hides all earlier writes.
        let page = batch.cleared.first();
        let page = page.filter(|_| all.is_sorted_by(|a, b| a.0 < b.0));
        for (key, value) in all.iter().rev() {
            let hash = xxh3_128(key) ^ self.order;
            if bucket(hash) >= self.buckets
                || self.written.contains(&hash)
                || self.cleared.contains(key)
            {
                continue;
            }
            if let Some(value) = value {
                add(&mut self.checksums, key, value);
            }
            if !page.is_some_and(|it| it.start <= key && *key < it.end) {
                self.written.insert(hash);
            }
            if self.written.len() > KEYS_MAX && self.buckets > 1 {
                self.buckets -= 1;
                self.written.split_off(&((self.buckets as u128) << 120));
            }
        }
        // Copies, so that the object can go.
        let copy = |it: &Span| span(it.start.to_vec(), it.end.to_vec());
        self.cleared.extend(batch.cleared.iter().map(copy));
        Some(())
    }
}

/// Reads all objects that the point of `verification` needs, and compares it with `expected`. Returns `verification` with the result. With a `pace`, it
/// reads no more than so many bytes a second, and waits a minute for a target that fails.
pub async fn compare(
    archive: &Archive,
    verification: Verification,
    expected: &Checksums,
    pace: Option<(&dyn BackupEnvironment, u64)>,
) -> Result<Verification> {
    let mut sum = ReverseChecksummer {
        checksums: empty(expected.excluded.clone()),
        cleared: DisjointSpans::default(),
        written: BTreeSet::new(),
        order: u128::from(verification.time_ms ^ verification.object) << 120,
        buckets: BUCKETS,
    };
    let (end, mut next) = (verification.end.unwrap_or_default(), None);
    let fetch = |number| async move {
        match pace {
            Some((world, _)) => (number, persist(world, 7, || archive.fetch(number)).await),
            None => (number, archive.fetch(number).await),
        }
    };
    let numbers = (verification.full_backup..=end.object).rev();
    let mut objects = stream::iter(numbers).map(fetch).buffered(2);
    while let Some((number, fetched)) = objects.next().await {
        let added = archive.open(fetched?).and_then(|stored| {
            // chain-or-error
            let named = next.replace(stored.object.previous.clone());
            if named.is_some_and(|it| it != stored.checksum) {
                return Err(REPLACED.into());
            }
            let count = (number == end.object).then_some(end.batches as usize);
            let batches = stored.object.batches.iter();
            for batch in batches.take(count.unwrap_or(usize::MAX)).rev() {
                let added = sum.add(batch);
                added.ok_or("is damaged: its batches do not decode")?;
            }
            Ok(prost::Message::encoded_len(&stored.object) as u64)
        });
        match (added, pace) {
            (Err(fault), _) => return Err(archive.fault(number, fault).await),
            (Ok(bytes), Some((world, rate))) => world.sleep(bytes * 1_000_000 / rate).await,
            (Ok(_), None) => {}
        }
    }
    let mut compared = (0..sum.buckets).map(|n| n ^ bucket(sum.order));
    Ok(Verification {
        percent: (100 * sum.buckets / BUCKETS).max(1) as u32,
        has_failed: compared.any(|n| expected.sums.get(n) != sum.checksums.sums.get(n)),
        ..verification
    })
}
