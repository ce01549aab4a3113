//! HTTP requests that web pages send to the Redis port.
//!
//! A page can make its reader's browser `POST` to any address, even to one that only the reader's machine can reach.
//! Each line of the body would be executed as a command. An HTTP request has `POST` or `Host:` before its body, so a
//! connection that sends either word as a command is closed at once: nothing behind it is executed, and nothing is
//! answered. Redis does the same.

use super::Session;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Least time between two log lines about such requests, in milliseconds: pages can try often.
const LOG_EVERY_MS: u64 = 60_000;

/// When the log last reported a web page's request, in milliseconds of the frontend's clock; 0 = never.
#[derive(Default)]
pub(super) struct LastWarningTime(AtomicU64);

impl LastWarningTime {
    fn is_due(&self, now_ms: u64) -> bool {
        let is_due = |last_ms| last_ms == 0 || now_ms >= last_ms + LOG_EVERY_MS;
        // Only one of several threads logs it.
        let renew = |last_ms| is_due(last_ms).then_some(now_ms.max(1));
        self.0.try_update(Relaxed, Relaxed, renew).is_ok()
    }
}

/// Whether the first word of a request shows that it is HTTP.
pub(super) fn is_http(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"post") || word.eq_ignore_ascii_case(b"host:")
}

impl Session {
    /// Ends the connection at once, because of an HTTP request.
    pub(super) fn cut_http(&mut self, now_ms: u64) {
        if self.frontend.http_logged.is_due(now_ms) {
            tracing::warn!(
                client = %self.client.address,
                "possible security attack: HTTP on the Redis port. A web page may try to have commands executed by way \
                 of its reader's browser. The connection is cut"
            );
        }
        self.close(None);
        self.ending.is_cut = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_tells_once_a_minute() {
        let logged = LastWarningTime::default();
        let told = [0, 1, 59_999, 60_001, 60_002, 130_000].map(|now_ms| logged.is_due(now_ms));
        assert_eq!(told, [true, false, false, true, false, true]);
    }
}
