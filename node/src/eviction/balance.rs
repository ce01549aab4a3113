//! Decides how many bytes this store evicts.
//!
//! All stores report their bytes, and hear the sum. If that exceeds the limit, each one gives up the same part of its own. So a store with
//! many new keys grows, and one with old keys shrinks, as they would in one Redis. A store reports at once when it has grown by
//! [`Balance::is_news`]. If it hears no sum, it evicts what it grows beyond twice that.

/// A change by one part in so many of the limit is reported at once.
const NEWS_DIVISOR: u64 = 50;

/// The bytes of Redis's records, at the last heartbeat that brought a sum, and since.
#[derive(Clone, Copy, Debug, Default)]
pub struct Balance {
    /// `maxmemory`; above 0.
    pub limit: u64,
    /// Of the whole cluster, then.
    pub total: u64,
    /// Of the ranges that this store led then, and still leads.
    pub own_then: u64,
    pub own_now: u64,
    /// What it has evicted since.
    pub freed: u64,
}

impl Balance {
    /// The bytes of the whole cluster, as far as this store knows.
    pub fn estimate(&self) -> u64 {
        (self.total + self.own_now).saturating_sub(self.own_then)
    }

    /// Whether the other stores should hear of this one's bytes now.
    pub fn is_news(&self) -> bool {
        self.own_now.abs_diff(self.own_then) > self.limit / NEWS_DIVISOR
    }

    /// Whether the data is within the limit, and other stores hold some of it. They have had no reason to evict then, and may
    /// well do so when the limit is exceeded.
    pub fn others_may_evict(&self) -> bool {
        self.estimate() <= self.limit && self.total > self.own_then
    }

    /// How many bytes to evict now.
    pub fn excess(&self) -> u64 {
        let share = u128::from(self.own_then) * u128::from(self.limit)
            / u128::from(self.total.max(self.limit));
        let grown = (self.own_now + self.freed).saturating_sub(self.own_then);
        let may_grow = self.limit.saturating_sub(self.total) + 2 * (self.limit / NEWS_DIVISOR);
        self.own_now
            .saturating_sub(share as u64 + grown.min(may_grow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_frees_its_part_of_the_excess_once() {
        for (total, own_then, own_now, freed, expected) in [
            // Below the limit of 1000, one store may take all that is left.
            (0, 0, 900, 0, 0),
            (500, 100, 700, 0, 60),
            // A fifth of the cluster's bytes must go.
            (1250, 500, 500, 0, 100),
            (1250, 500, 430, 70, 30),
            (1250, 500, 430, 100, 0),
            // Clients have deleted enough.
            (1250, 500, 300, 0, 0),
            // No sum has come for a while.
            (1000, 500, 600, 300, 60),
        ] {
            let balance = Balance {
                limit: 1000,
                total,
                own_then,
                own_now,
                freed,
            };
            assert_eq!(balance.excess(), expected, "{balance:?}");
        }
    }
}
