//! Ends a connection whose client has broken the protocol or exceeded a limit.
//!
//! Closing a socket that holds unread bytes resets the connection, and the client never sees the error that explains
//! why. So the connection is first closed for writing only. What the client still sends is discarded until it closes
//! its side, or for [`TIME_MAX_MS`].

use super::connection::RedisClientConnection;
use rangekv_net::poll::ports::PollAction;
use std::io::{self, ErrorKind};
use std::net::Shutdown;

/// Long enough for the rest of a large request.
const TIME_MAX_MS: u64 = 30_000;
/// Most reads of one turn.
const READS_MAX: u32 = 16;

impl RedisClientConnection {
    /// Called when all replies are written. The last reply was the error.
    pub fn close_lingering(&mut self, scratch: &mut [u8], now_ms: u64) -> io::Result<PollAction> {
        let until_ms = match self.linger_until_ms {
            Some(until_ms) => until_ms,
            None => {
                match self.stream.shutdown(Shutdown::Write) {
                    Err(error) if error.kind() == ErrorKind::NotConnected => {
                        return Ok(PollAction::Close);
                    }
                    result => result?,
                }
                self.buffer.clear();
                *self.linger_until_ms.insert(now_ms + TIME_MAX_MS)
            }
        };
        if now_ms >= until_ms {
            return Ok(PollAction::Close);
        }
        for _ in 0..READS_MAX {
            if !self.ready.read {
                return Ok(PollAction::Wait);
            }
            if self.ready.read(&self.stream, scratch)? == Some(0) {
                return Ok(PollAction::Close);
            }
        }
        Ok(PollAction::Turn)
    }
}
