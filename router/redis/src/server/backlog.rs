//! Backpressure on clients that send commands and do not read the replies.
//!
//! A client may write a whole pipeline before it reads. So the frontend goes on reading while replies wait, up to
//! [`Config::replies_bytes`](crate::session::Config::replies_bytes). Above that it reads nothing until some replies are
//! sent. If the client still only writes, client and frontend would wait for each other for ever. So a connection is closed
//! when its client has taken no bytes for [`Config::replies_ms`](crate::session::Config::replies_ms).

/// Since when a client and the frontend have been waiting for each other, in milliseconds.
#[derive(Debug, Default)]
pub(super) struct StallTimer {
    since_ms: Option<u64>,
}

impl StallTimer {
    /// Takes in how a turn ended, and whether the client took any bytes in it.
    pub(super) fn note(&mut self, is_stuck: bool, took_some: bool, now_ms: u64) {
        let since_ms = self.since_ms.filter(|_| !took_some);
        self.since_ms = is_stuck.then(|| since_ms.unwrap_or(now_ms));
    }

    /// When the connection will be closed, if nothing changes.
    pub(super) fn ends_ms(&self, time_budget_ms: u64) -> Option<u64> {
        self.since_ms.map(|since_ms| since_ms + time_budget_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_begins_anew_with_each_byte_that_is_taken() {
        let mut backlog = StallTimer::default();
        let mut ends = |is_stuck, took_some, now_ms| {
            backlog.note(is_stuck, took_some, now_ms);
            backlog.ends_ms(100)
        };
        assert_eq!(ends(false, true, 1), None);
        assert_eq!(ends(true, false, 2), Some(102));
        assert_eq!(ends(true, false, 50), Some(102));
        assert_eq!(ends(true, true, 60), Some(160));
        assert_eq!(ends(false, false, 70), None);
        assert_eq!(ends(true, false, 80), Some(180));
    }
}
