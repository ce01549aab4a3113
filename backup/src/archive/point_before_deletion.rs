//! Finds the last restore point before one of the archive's [`deletions`].

use super::Archive;
use super::points::FAR_MS;
use crate::{Error, Result, deletions, time_text};
use rangekv_store::clocks::OFF_MS;

impl Archive {
    /// Returns the time of the point. From now on that time means this point, even if the clocks have shown it twice.
    pub async fn choose_before(&mut self, id: u32) -> Result<u64> {
        let mut listing = self.list(0).await?;
        let (newest, _) = self.newest_readable(&listing).await?;
        let Some(deletion) = deletions::find(&newest.object.deletions, id) else {
            let name = self.name();
            return Err(Error::Refused(format!(
                "{name} has no event {id:08x}: see `rangekv backup list`"
            )));
        };
        let archive = newest.object.archive;
        let own = newest.object.flush_points.get(&deletion.flush_point);
        let Some(before) = own
            .copied()
            .or(deletion.before)
            .filter(|it| it.archive == archive)
        else {
            (self.warn)("the backup had not reached the node of this event yet, so the point is chosen by the clocks".into());
            return Ok(deletion.began_ms.saturating_sub(2 * OFF_MS));
        };
        let holder = self.read(before.object).await?;
        let points = &holder.object.points;
        let point = match points.iter().find(|it| it.time_ms == before.time_ms) {
            Some(point) => self.complete(&holder, *point).await?,
            // The point was never stored. Another log shipper has written this object, perhaps after the deletion.
            None => {
                listing.split_off(&before.object);
                self.point(&listing, None).await?
            }
        };
        let early_ms = deletion.began_ms.saturating_sub(point.time_ms);
        if early_ms > 2 * FAR_MS {
            (self.warn)(format!(
                "the last point that is known to precede the event is {} s earlier. By the clocks, --at {} may give a later one",
                early_ms / 1_000,
                time_text(deletion.began_ms - 2 * OFF_MS)
            ));
        }
        Ok(self.chosen.insert(point).time_ms)
    }
}
