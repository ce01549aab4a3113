//! Checks that each flush becomes an event, and that `restore --before` gives a point from before it.

use super::mischief::JUMP_MS;
use super::outside::EPOCH_MS;
use crate::cluster::Cluster;
use crate::world::schedule::{MS, Time};
use rangekv_backup::Error;
use rangekv_backup::archive::Archive;
use rangekv_backup::deletions::is_burst;
use std::collections::BTreeMap;

impl Cluster {
    /// Finds the event of the flush that connection `c` has just had answered.
    pub(crate) fn note_flush(&mut self, c: usize) -> Result<(), String> {
        let Some(backups) = &mut self.backups else {
            return Ok(());
        };
        let connection = &self.connections[c];
        let node = &self.nodes[connection.node].process().node;
        let mut events = node.deletions(None);
        events.retain(|it| !is_burst(it.kind()) && it.ended_ms == node.time_ms());
        if let [event] = &events[..] {
            backups.flushes.insert(event.id, connection.flush_read_at);
        } else if events.is_empty() {
            return Err("a flush has left no event".into());
        }
        Ok(())
    }
}

/// Judges the flushes that the newest object lists.
pub(super) async fn judge(mut archive: Archive, reads: &BTreeMap<u32, Time>) -> Result<(), Error> {
    let number = archive.list(0).await?.into_keys().next_back();
    let newest = archive.read(number.expect("a point is stored")).await?;
    for event in &newest.object.deletions {
        let is_announced = event.before.map(|it| it.archive) == Some(newest.object.archive);
        let Some(read_at) = reads.get(&event.id).filter(|_| is_announced) else {
            continue;
        };
        let point_ms = match archive.choose_before(event.id).await {
            // No earlier point was stored.
            Err(Error::Refused(_)) => continue,
            time_ms => (time_ms? - EPOCH_MS) % JUMP_MS,
        };
        if point_ms > read_at / MS {
            let why = format!("the point at {point_ms} ms is not before its flush: {event:?}");
            return Err(Error::Refused(why));
        }
    }
    Ok(())
}
