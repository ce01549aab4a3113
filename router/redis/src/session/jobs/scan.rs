//! `SCAN`: its cursor is valid on any node, even if ranges, leaders and keys change between calls.
//!
//! A cursor names a *place*: a slot, and a hash within it. No node keeps state for it. [`scan_cursor`] says
//! how places are encoded below 2^53.
//!
//! - `hash` = 0: go on at the first key of `slot`. A page visits keys in record order, which is by slot. It returns the
//!   keys of the slots that it read to their end, and leaves the last slot to the next page if it was read in part.
//!   `COUNT` is a hint: at least one whole slot is returned.
//! - `hash` > 0: go on within `slot`, which holds more keys than one reply should. Its keys are returned in the order
//!   of a 48-bit hash of the user key. Each call reads the whole slot and returns the keys with the lowest hashes from
//!   `hash` on. Keys that no cursor can separate are returned together.
//!
//! Redis's guarantee holds: a key that exists from the first call to the last is returned. Whether a cursor has passed
//! a key depends on that key alone, not on its neighbours, which come and go. The key is returned once, unless a cursor
//! is used twice.
//!
//! Bounds: a reply carries at most `max(COUNT, 4096)` keys beyond `COUNT`, or an eighth of a larger slot, up to [`SHARE_BYTES_MAX`].
//! So a million keys under one hash tag take about nine calls, each of which reads them all.
//! Ordinals or prefixes of keys would be cheaper there, but an ordinal shifts when a key
//! before it is deleted, and a prefix that fits into 48 bits does not tell such keys apart.

use super::scan_cursor::{self, HASH_MAX, ScanCursor};
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::paging;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_model_redis::types::generic::scan;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Most keys of one slot that are returned at once if `COUNT` is smaller.
const SLOT_KEYS_MAX: usize = 4096;
/// A reply has one part in so many of a large slot, but its keys take at most about so much memory.
const SHARES: usize = 8;
const SHARE_BYTES_MAX: usize = 16 << 20;
/// Memory of a key besides its name.
const KEY_BYTES: usize = 100;
/// Most records that one page visits.
const PAGE_RECORDS_MAX: u32 = 10_000;
/// Pages that find nothing to return, after which the client gets a new cursor.
const PAGES_MAX: u32 = 64;

/// One call of `SCAN`.
#[derive(Debug)]
pub(crate) struct ScanCall {
    db: Database,
    slot: u16,
    /// `MATCH`, as [`paging::pattern`] gives it.
    pub pattern: Bytes,
    /// `TYPE`; empty = any.
    pub kind: Bytes,
    count: usize,
    keys_max: usize,
    page_records: u32,
    pages: u32,
    order: ScanOrder,
}

#[derive(Debug)]
enum ScanOrder {
    /// By slot: the keys found, in record order.
    Slots(Vec<Bytes>),
    /// Within one slot: the keys found with hashes from `from` up to, but not including, `below`, by the hash that a
    /// cursor can express.
    Hashes {
        from: u64,
        below: u64,
        found: BTreeMap<u64, Vec<Bytes>>,
        count: usize,
        /// All keys of the slot that were read, and their memory.
        seen: (usize, usize),
    },
}

impl ScanCall {
    /// Reads the arguments, or returns the error reply if they are wrong.
    pub fn new(db: Database, args: &[Bytes]) -> Result<Self, Bytes> {
        let error = |error: CommandError| error.to_reply();
        let place = scan_cursor::read(scan::parse_cursor(&args[1]).map_err(error)?);
        let place = place.ok_or_else(|| scan::INVALID_CURSOR.to_reply())?;
        let options = scan::ScanOptions::of_keys(&args[2..]).map_err(error)?;
        let pattern = options.pattern.map_or_default(paging::pattern);
        let kind = options.type_name.cloned().unwrap_or_default();
        // No reply is longer than this, so a greater count means the same.
        let count = options.count.min(1 << 20);
        let order = match place.hash {
            0 => ScanOrder::Slots(Vec::new()),
            from => ScanOrder::hashes(from),
        };
        Ok(ScanCall {
            db,
            slot: place.slot,
            pattern,
            kind,
            count,
            keys_max: count.max(SLOT_KEYS_MAX),
            page_records: (count as u32).clamp(16, PAGE_RECORDS_MAX),
            pages: 0,
            order,
        })
    }

    /// Where the first page begins.
    pub fn start(&self) -> Bytes {
        self.db.slot_start(self.slot)
    }

    /// Most records that the next page visits.
    pub fn page_records(&self) -> u32 {
        match self.order {
            ScanOrder::Slots(_) => self.page_records,
            ScanOrder::Hashes { .. } => PAGE_RECORDS_MAX,
        }
    }

    /// Takes in the user keys of a page, after which the scan would go on at `next` (`None` = the scan's end).
    /// Returns where it goes on, or the reply.
    pub fn on_page(&mut self, page: Vec<Bytes>, next: Option<Bytes>) -> ControlFlow<Bytes, Bytes> {
        self.pages += 1;
        let reached = next.as_ref().map_or(keys::SLOTS, |at| self.db.slot_at(at));
        match &mut self.order {
            ScanOrder::Slots(found) => {
                found.extend(page);
                if reached > self.slot {
                    let enough = found.len() >= self.count || self.pages >= PAGES_MAX;
                    if enough || next.is_none() {
                        let mut found = std::mem::take(found);
                        found.retain(|key| keys::slot(key) < reached);
                        return ControlFlow::Break(reply(found, reached, 0));
                    }
                } else if found.len() > self.keys_max {
                    self.order = ScanOrder::hashes(1);
                    return ControlFlow::Continue(self.start());
                }
                self.page_records = (self.page_records * 2).min(PAGE_RECORDS_MAX);
                ControlFlow::Continue(next.expect("the end lies behind every slot"))
            }
            ScanOrder::Hashes {
                from,
                below,
                found,
                count,
                seen,
            } => {
                seen.0 += page.len();
                seen.1 += page.iter().map(|it| it.len() + KEY_BYTES).sum::<usize>();
                let share = (seen.0 / SHARES).min(seen.0 * SHARE_BYTES_MAX / seen.1.max(1));
                self.keys_max = self.keys_max.max(share);
                for key in page {
                    let hash = hash(&key);
                    if keys::slot(&key) == self.slot && (*from..*below).contains(&hash) {
                        let hash = scan_cursor::at_or_before(hash);
                        found.entry(hash).or_default().push(key);
                        *count += 1;
                    }
                }
                while let Some(last) = found.last_entry() {
                    if *count - last.get().len() < self.keys_max {
                        break;
                    }
                    *below = *last.key();
                    *count -= last.remove().len();
                }
                if let Some(next) = next.filter(|_| reached == self.slot) {
                    return ControlFlow::Continue(next);
                }
                let found = std::mem::take(found).into_values().flatten().collect();
                ControlFlow::Break(if *below > HASH_MAX {
                    reply(found, self.slot + 1, 0)
                } else {
                    reply(found, self.slot, *below)
                })
            }
        }
    }
}

/// The reply with the keys `found`, and the cursor of a place.
fn reply(found: Vec<Bytes>, slot: u16, hash: u64) -> Bytes {
    let cursor = match slot {
        keys::SLOTS => 0,
        slot => scan_cursor::write(ScanCursor { slot, hash }),
    };
    // Bulk strings and arrays are the same in both protocol versions.
    let mut reply = ReplyWriter::new(RespVersion::Resp2);
    reply.array(2).bulk(cursor.to_string().as_bytes());
    reply.bulks(found);
    reply.finish()
}

impl ScanOrder {
    fn hashes(from: u64) -> Self {
        ScanOrder::Hashes {
            from,
            below: HASH_MAX + 1,
            found: BTreeMap::new(),
            count: 0,
            seen: (0, 0),
        }
    }
}

/// The position of a key within its slot: 1 to 2^48 − 1. It is part of the meaning of a cursor, so
/// it must be the same on every node and in every version: FNV-1a, then MurmurHash3's finalizer.
fn hash(user_key: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in user_key {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    (keys::mix(hash) & HASH_MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_part_of_the_cursor_format() {
        // As computed by an independent implementation of the two published algorithms.
        assert_eq!(hash(b""), 0x1f60_ba99_2926);
        assert_eq!(hash(b"user:1000"), 0x27d0_40be_722c);
    }
}
