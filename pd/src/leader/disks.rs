//! Judges the free space of the stores' disks.
//!
//! A store refuses most writes below [`DISK_FREE_BYTES_MIN`], so its leaders must leave earlier: at [`LOW_BYTES`].
//! They may return at [`RECOVERED_BYTES`]. The gap is wider than the swings that compactions cause.

use crate::view::{FreeSpaceLevel, StoreView};

/// The reserve of a store. It gets no replica that would leave it fewer free bytes.
pub const DISK_FREE_BYTES_MIN: u64 = 256 << 20;

/// With fewer free bytes, a disk is low on space.
pub const LOW_BYTES: u64 = 512 << 20;

/// A disk that was low or full has enough space again with so many free bytes.
const RECOVERED_BYTES: u64 = 768 << 20;

/// A move for balance leaves its store so many spare bytes. Otherwise it could make the disk low, and be undone.
pub const BALANCE_SPARE_BYTES: u64 = RECOVERED_BYTES - DISK_FREE_BYTES_MIN;

/// The space of a disk that has reported these sizes. `before` is the last finding of this term. Without one, the disk
/// counts as recovering, so a new leader of range 1 gives back no leaders that its predecessor has moved.
pub(super) fn judge(
    used_bytes: u64,
    free_bytes: u64,
    before: Option<FreeSpaceLevel>,
) -> FreeSpaceLevel {
    let enough_bytes = match before {
        Some(FreeSpaceLevel::Enough) => LOW_BYTES,
        _ => RECOVERED_BYTES,
    };
    let is_measured = used_bytes > 0 || free_bytes > 0;
    if !is_measured || free_bytes >= enough_bytes {
        FreeSpaceLevel::Enough
    } else if free_bytes >= DISK_FREE_BYTES_MIN {
        FreeSpaceLevel::Low
    } else {
        FreeSpaceLevel::Full
    }
}

/// Lets low disks count as enough if no store could lead data otherwise. So a cluster of small disks is scheduled as any other.
pub(super) fn tolerate_low(stores: &mut [StoreView]) {
    if !stores.iter().any(|s| !s.placement && s.can_lead()) {
        for store in stores.iter_mut().filter(|s| s.disk == FreeSpaceLevel::Low) {
            store.disk = FreeSpaceLevel::Enough;
        }
    }
}
