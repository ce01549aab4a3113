//! Admission control: keeps snapshots from filling the disk of the store that receives them.
//!
//! A snapshot must leave the disk's reserve free, after all that it and the others under way have yet to write. A small
//! one need only leave its own size: a store with a full disk may need it to learn that its data was deleted.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// The disk as the receiver of snapshots sees it.
pub struct SnapshotDiskBudget {
    free_bytes: Box<dyn Fn() -> io::Result<u64> + Send + Sync>,
    reserve_bytes: u64,
    /// What the snapshots under way have yet to write.
    reserved_bytes: AtomicU64,
}

/// The disk space for one snapshot. Dropping it gives back what was not written.
pub struct DiskReservation<'a> {
    budget: &'a SnapshotDiskBudget,
    size_bytes: u64,
    left_bytes: u64,
}

impl SnapshotDiskBudget {
    /// `free_bytes` asks the disk.
    pub fn new(
        free_bytes: impl Fn() -> io::Result<u64> + Send + Sync + 'static,
        reserve_bytes: u64,
    ) -> SnapshotDiskBudget {
        SnapshotDiskBudget {
            free_bytes: Box::new(free_bytes),
            reserve_bytes,
            reserved_bytes: AtomicU64::new(0),
        }
    }

    /// Reserves disk space for a snapshot of about this size. The error says how much is missing.
    pub fn reserve(&self, size_bytes: u64) -> Result<DiskReservation<'_>, String> {
        let reserved = self.reserved_bytes.fetch_add(size_bytes, Ordering::Relaxed);
        let reservation = DiskReservation {
            budget: self,
            size_bytes,
            left_bytes: size_bytes,
        };
        reservation.check(reserved.saturating_add(size_bytes))?;
        Ok(reservation)
    }
}

impl DiskReservation<'_> {
    /// Counts records that were staged. An error ends the snapshot: others have filled the disk meanwhile.
    pub fn wrote(&mut self, bytes: u64) -> Result<(), String> {
        let bytes = bytes.min(self.left_bytes);
        self.left_bytes -= bytes;
        self.budget
            .reserved_bytes
            .fetch_sub(bytes, Ordering::Relaxed);
        self.check(0)
    }

    fn check(&self, coming_bytes: u64) -> Result<(), String> {
        let free = (self.budget.free_bytes)()
            .map_err(|e| format!("the free space of the disk is unknown: {e}"))?;
        let needed = coming_bytes.saturating_add(self.size_bytes.min(self.budget.reserve_bytes));
        if free >= needed {
            return Ok(());
        }
        let size = self.size_bytes;
        Err(format!(
            "the disk has no room for a range of {size} bytes: {free} bytes are free, and {needed} are needed"
        ))
    }
}

impl Drop for DiskReservation<'_> {
    fn drop(&mut self) {
        self.budget
            .reserved_bytes
            .fetch_sub(self.left_bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn snapshots_leave_the_reserve_free_and_small_ones_their_own_size() {
        let free = Arc::new(AtomicU64::new(1_000));
        let disk = free.clone();
        let budget = SnapshotDiskBudget::new(move || Ok(disk.load(Ordering::Relaxed)), 100);
        let refusal = budget.reserve(901).err().unwrap();
        assert_eq!(
            refusal,
            "the disk has no room for a range of 901 bytes: 1000 bytes are free, and 1001 are needed"
        );
        let mut first = budget.reserve(600).unwrap();
        assert!(budget.reserve(301).is_err() && budget.reserve(300).is_ok());

        free.store(500, Ordering::Relaxed);
        first.wrote(500).unwrap();
        assert!(budget.reserve(301).is_err() && budget.reserve(300).is_ok());
        free.store(99, Ordering::Relaxed);
        assert!(first.wrote(1).is_err(), "others have filled the disk");
        drop(first);
        assert!(budget.reserve(50).is_err() && budget.reserve(49).is_ok());
    }
}
