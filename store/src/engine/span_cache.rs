//! A cache of the spans that are scanned again and again, such as the members of a leaderboard or the head of a queue.
//!
//! A seek in RocksDB takes microseconds, and it steps over every tombstone and old version. Here the records that [narrow](is_narrow)
//! scans have visited stay in *pages*, which writes keep up to date. A page has all records of its span, so it also knows where there
//! are none. Pages cover only what was scanned, so a collection may be far larger than the cache.
//!
//! Invariants:
//! - page-is-current: a page has the records that the engine has in its span, except for writes that are under way. A write reaches the
//!   pages after the engine, and before it returns.
//! - A scan adds a page only if its shard has not changed since before it read the engine. So no write has missed that page, and pages
//!   never overlap.
//! - No lock is held while a visitor runs or the engine works. A write copies a page that a scan is reading.

mod page;

use super::{HEADER_BYTES, WriteBatch, is_narrow};
use bytes::Bytes;
use foldhash::fast::FixedState;
use page::CachedPage;
use parking_lot::Mutex;
use rangekv_model::eval::{View, Visitor};
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};

const SHARDS: usize = 256;

/// A page is split when it has more bytes, or more than a 64th of the cache. A record may take a quarter of that.
const PAGE_BYTES_MAX: usize = 16 << 10;

/// One scan adds at most so many pages.
const SCAN_PAGES_MAX: usize = 64;

/// Behind a record that is too large, a page needs so many records. Each gap between pages costs a seek.
const RECORDS_BETWEEN_MIN: usize = 8;

/// So many recent scans are remembered. Only a scan that resembles one of them adds pages.
const RECENT_SCANS: usize = 1 << 15;

/// When the cache is full, only one in so many scans adds pages. Otherwise data beyond memory would be copied for nothing.
const REPLACE_EVERY: u64 = 16;

/// A page in the cache.
struct PageEntry {
    page: Arc<CachedPage>,
    /// Its place in the eviction queue.
    ticket: u64,
    /// A scan has read it since it got that place.
    is_used: bool,
}

/// The pages of the keys whose headers have the same hash.
#[derive(Default)]
struct CacheShard {
    /// By their starts.
    pages: BTreeMap<Bytes, PageEntry>,
    /// Counts its writes and new pages.
    changes: u64,
}

/// The next part of a scan.
enum ScanPart {
    Cached(Arc<CachedPage>),
    /// No page has it. It ends where the next page begins, if there is one. With the shard's count of changes.
    Gap(Option<Bytes>, u64),
}

impl CacheShard {
    fn next_part(&mut self, (start, end): (&[u8], &[u8]), reverse: bool) -> ScanPart {
        let bound = if reverse {
            Excluded(end)
        } else {
            Included(start)
        };
        let before = self
            .pages
            .range_mut::<[u8], _>((Unbounded, bound))
            .next_back();
        let gap_end = match before.filter(|it| *start < it.1.page.end) {
            Some((_, entry)) if !reverse || *end <= entry.page.end => {
                entry.is_used = true;
                return ScanPart::Cached(entry.page.clone());
            }
            Some((_, entry)) => Some(entry.page.end.clone()),
            None if reverse => None,
            None => {
                let mut later = self
                    .pages
                    .range::<[u8], _>((Included(start), Excluded(end)));
                later.next().map(|it| it.0.clone())
            }
        };
        ScanPart::Gap(gap_end, self.changes)
    }

    /// The last page that begins before `key`.
    fn before(&self, key: &[u8]) -> Option<&CachedPage> {
        let mut before = self.pages.range::<[u8], _>((Unbounded, Excluded(key)));
        before.next_back().map(|it| &*it.1.page)
    }
}

/// The order in which pages are evicted, unless they were used meanwhile (the second-chance algorithm).
#[derive(Default)]
struct EvictionQueue {
    /// The pages' starts, by their tickets.
    starts: BTreeMap<u64, Bytes>,
    tickets: u64,
}

/// Copies of the spans that are scanned often.
pub struct SpanCache {
    shards: Box<[Mutex<CacheShard>]>,
    /// Taken after the lock of a shard.
    queue: Mutex<EvictionQueue>,
    bytes: AtomicUsize,
    bytes_max: usize,
    page_bytes: usize,
    /// Parts of the hashes of recent scans.
    recent: Box<[AtomicU32]>,
    /// Scans that have found the cache full.
    crowded: AtomicU64,
    hasher: FixedState,
}

impl SpanCache {
    /// A cache of about `bytes`. `seed` should be secret: it decides which keys collide.
    pub fn new(bytes: usize, seed: u64) -> SpanCache {
        let recent = (bytes / 256).clamp(1, RECENT_SCANS);
        SpanCache {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            queue: Mutex::default(),
            bytes: AtomicUsize::new(0),
            bytes_max: bytes,
            page_bytes: PAGE_BYTES_MAX.min(bytes / 64),
            recent: (0..recent).map(|_| AtomicU32::new(0)).collect(),
            crowded: AtomicU64::new(0),
            hasher: FixedState::with_seed(seed),
        }
    }

    /// The memory of its pages.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn shard(&self, key: &[u8]) -> &Mutex<CacheShard> {
        let header = key.get(..HEADER_BYTES);
        &self.shards[self.hasher.hash_one(header) as usize % SHARDS]
    }

    /// Whether a scan begins in a page.
    pub fn has_beginning(&self, bounds: (&[u8], &[u8]), reverse: bool) -> bool {
        let part = || self.shard(bounds.0).lock().next_part(bounds, reverse);
        is_narrow(bounds) && matches!(part(), ScanPart::Cached(_))
    }

    /// Scans `engine`, whose writes must all reach [`apply`](Self::apply) or [`forget`](Self::forget).
    pub fn scan(
        &self,
        engine: &dyn View,
        bounds: (&[u8], &[u8]),
        reverse: bool,
        visit: Visitor<'_>,
    ) {
        if !is_narrow(bounds) {
            return engine.scan_directed(bounds.0, bounds.1, reverse, visit);
        }
        let (shard, mut is_admitted) = (self.shard(bounds.0), false);
        let (mut reached, mut pages_left) = (None::<Bytes>, SCAN_PAGES_MAX);
        loop {
            let rest = match &reached {
                Some(key) if reverse => (bounds.0, &key[..]),
                Some(key) => (&key[..], bounds.1),
                None => bounds,
            };
            if rest.0 >= rest.1 {
                return;
            }
            let part = shard.lock().next_part(rest, reverse);
            let (flow, next) = match part {
                ScanPart::Cached(page) => {
                    let flow = page.visit(rest, reverse, visit);
                    let next = || if reverse { &page.start } else { &page.end }.clone();
                    (flow, flow.is_continue().then(next))
                }
                ScanPart::Gap(until, changes) => {
                    is_admitted = pages_left > 0 && (is_admitted || self.admits(bounds));
                    if !is_admitted {
                        return engine.scan_directed(rest.0, rest.1, reverse, visit);
                    }
                    let gap = match &until {
                        Some(key) if reverse => (&key[..], rest.1),
                        Some(key) => (rest.0, &key[..]),
                        None => rest,
                    };
                    let filler = GapFiller {
                        cache: self,
                        reverse,
                        changes,
                        pages_left: &mut pages_left,
                        edge: Bytes::copy_from_slice(if reverse { gap.1 } else { gap.0 }),
                        page: CachedPage::default(),
                        records_min: 0,
                    };
                    (filler.scan(engine, gap, visit), until)
                }
            };
            if flow.is_break() || next.is_none() {
                return;
            }
            reached = next;
        }
    }

    /// Whether this scan may add pages. Scans resemble each other if their bounds have the same common prefix.
    fn admits(&self, (start, end): (&[u8], &[u8])) -> bool {
        let common = start.iter().zip(end).take_while(|it| it.0 == it.1).count();
        let hash = self.hasher.hash_one(&start[..common]);
        let (slot, tag) = (hash as usize % self.recent.len(), (hash >> 32) as u32);
        let is_full = self.bytes() + 2 * self.page_bytes > self.bytes_max;
        self.recent[slot].swap(tag, Relaxed) == tag
            && (!is_full
                || self
                    .crowded
                    .fetch_add(1, Relaxed)
                    .is_multiple_of(REPLACE_EVERY))
    }

    /// Brings the pages up to date with a batch that the engine has just taken.
    pub fn apply(&self, batch: &WriteBatch) {
        self.forget(&batch.delete_ranges);
        for (key, value) in &batch.puts {
            if key.len() >= HEADER_BYTES {
                self.set(&mut self.shard(key).lock(), key, value.as_deref());
            }
        }
        self.evict();
    }

    fn set(&self, shard: &mut CacheShard, key: &[u8], value: Option<&[u8]>) {
        shard.changes += 1;
        let mut before = shard.pages.range_mut::<[u8], _>((Unbounded, Included(key)));
        let Some((_, entry)) = before.next_back().filter(|it| *key < it.1.page.end) else {
            return;
        };
        if value.is_some_and(|it| !self.fits(key, it)) {
            let start = entry.page.start.clone();
            return drop(self.remove(shard, &start));
        }
        let (bytes, had_records) = (entry.page.memory_bytes(), entry.page.records().len() > 0);
        let page = Arc::make_mut(&mut entry.page);
        page.set(key, value);
        self.bytes
            .fetch_add(page.memory_bytes().wrapping_sub(bytes), Relaxed);
        // Empty pages are joined, or the scans of a queue would pass more and more of them.
        if page.filled_bytes() > self.page_bytes || had_records && page.records().len() == 0 {
            let start = page.start.clone();
            let entry = self.remove(shard, &start);
            self.repack(shard, &entry);
        }
    }

    fn fits(&self, key: &[u8], value: &[u8]) -> bool {
        key.len() + value.len() <= self.page_bytes / 4
    }

    /// Puts a page back without its old records, in two halves if it is large.
    fn repack(&self, shard: &mut CacheShard, PageEntry { page, is_used, .. }: &PageEntry) {
        let (records, mut bytes) = (page.records(), 0);
        let middle = records.clone().position(|(key, value)| {
            bytes += key.len() + value.len();
            bytes > self.page_bytes / 2 + self.page_bytes / 8
        });
        let count = middle.unwrap_or(records.len());
        let cut = records
            .clone()
            .nth(count)
            .map(|it| Bytes::copy_from_slice(it.0));
        let bounds = (page.start.clone(), cut.clone().unwrap_or(page.end.clone()));
        self.add(
            shard,
            CachedPage::of(bounds, records.clone().take(count)),
            *is_used,
        );
        if let Some(cut) = cut {
            let rest = CachedPage::of((cut, page.end.clone()), records.skip(count));
            self.add(shard, rest, *is_used);
        }
    }

    /// Adds a page, and joins it with the small or empty pages that it touches.
    fn add(&self, shard: &mut CacheShard, mut page: CachedPage, mut is_used: bool) {
        let may_join = |a: &CachedPage, b: &CachedPage| {
            let is_small = a.filled_bytes() + b.filled_bytes() <= self.page_bytes / 2;
            a.end == b.start && (is_small || a.records().len().min(b.records().len()) == 0)
        };
        let join = |a: &CachedPage, b: &CachedPage| {
            CachedPage::of(
                (a.start.clone(), b.end.clone()),
                a.records().chain(b.records()),
            )
        };
        if let Some(left) = shard.before(&page.start).filter(|it| may_join(it, &page)) {
            page = join(left, &page);
            is_used |= self.remove(shard, &page.start).is_used;
        }
        if shard
            .pages
            .get(&page.end)
            .is_some_and(|it| may_join(&page, &it.page))
        {
            let right = self.remove(shard, &page.end);
            (page, is_used) = (join(&page, &right.page), is_used || right.is_used);
        }
        self.bytes.fetch_add(page.memory_bytes(), Relaxed);
        let (ticket, page) = (self.enqueue(&page.start), Arc::new(page));
        shard.pages.insert(
            page.start.clone(),
            PageEntry {
                page,
                ticket,
                is_used,
            },
        );
    }

    fn enqueue(&self, start: &Bytes) -> u64 {
        let queue = &mut *self.queue.lock();
        queue.tickets += 1;
        queue.starts.insert(queue.tickets, start.clone());
        queue.tickets
    }

    fn remove(&self, shard: &mut CacheShard, start: &[u8]) -> PageEntry {
        let entry = shard.pages.remove(start).expect("the page was just found");
        self.queue.lock().starts.remove(&entry.ticket);
        self.bytes.fetch_sub(entry.page.memory_bytes(), Relaxed);
        entry
    }

    fn evict(&self) {
        while self.bytes() > self.bytes_max {
            let Some((ticket, start)) = self.queue.lock().starts.pop_first() else {
                return;
            };
            let shard = &mut *self.shard(&start).lock();
            match shard.pages.get_mut(&start).filter(|it| it.ticket == ticket) {
                Some(entry) if entry.is_used => {
                    (entry.ticket, entry.is_used) = (self.enqueue(&start), false);
                }
                Some(_) => drop(self.remove(shard, &start)),
                None => {}
            }
        }
    }

    /// Drops the pages of spans `[start, end)` that the engine has just cleared or replaced.
    pub fn forget(&self, spans: &[(Bytes, Bytes)]) {
        for (start, end) in spans {
            let one = is_narrow((start, end)).then(|| std::slice::from_ref(self.shard(start)));
            for shard in one.unwrap_or(&self.shards) {
                let shard = &mut *shard.lock();
                shard.changes += 1;
                while let Some(page) = shard.before(end).filter(|it| *start < it.end) {
                    let start = page.start.clone();
                    self.remove(shard, &start);
                }
            }
        }
    }
}

/// Makes pages of what a scan reads from the engine.
struct GapFiller<'a> {
    cache: &'a SpanCache,
    reverse: bool,
    /// The shard's count of changes, from before the engine was read.
    changes: u64,
    /// 0 = it adds no more.
    pages_left: &'a mut usize,
    /// Where the page begins, in the direction of the scan.
    edge: Bytes,
    page: CachedPage,
    /// A page with fewer records is dropped.
    records_min: usize,
}

impl GapFiller<'_> {
    fn scan(
        mut self,
        engine: &dyn View,
        gap: (&[u8], &[u8]),
        visit: Visitor<'_>,
    ) -> ControlFlow<()> {
        let mut flow = ControlFlow::Continue(());
        engine.scan_directed(gap.0, gap.1, self.reverse, &mut |key, value| {
            flow = visit(key, value);
            if *self.pages_left == 0 {
                return flow;
            }
            // The bounds before and behind the record, in the direction of the scan.
            let bound = |is_upper: bool| Bytes::from([key, &[0][..is_upper.into()]].concat());
            if self.cache.fits(key, value) {
                self.page.push(key, value);
                if flow.is_break() || self.page.filled_bytes() > self.cache.page_bytes / 2 {
                    self.end_page(bound(!self.reverse));
                }
            } else {
                self.end_page(bound(self.reverse));
                (self.edge, self.records_min) = (bound(!self.reverse), RECORDS_BETWEEN_MIN);
            }
            flow
        });
        let last = if self.reverse { gap.0 } else { gap.1 };
        if flow.is_continue() && *self.pages_left > 0 {
            self.end_page(Bytes::copy_from_slice(last));
        }
        flow
    }

    fn end_page(&mut self, edge: Bytes) {
        let first = std::mem::replace(&mut self.edge, edge.clone());
        let bounds = if self.reverse {
            (edge, first)
        } else {
            (first, edge)
        };
        let page = std::mem::take(&mut self.page).complete(bounds, self.reverse);
        if page.start == page.end || page.records().len() < self.records_min {
            return;
        }
        let mut shard = self.cache.shard(&page.start).lock();
        if shard.changes != self.changes {
            *self.pages_left = 0;
            return;
        }
        self.cache.add(&mut shard, page, false);
        shard.changes += 1;
        (self.changes, *self.pages_left) = (shard.changes, *self.pages_left - 1);
        drop(shard);
        // At once, because a visitor may give the scan up.
        self.cache.evict();
    }
}
