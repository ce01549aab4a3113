//! `ACL LOG`: the latest commands and logins that this node has refused.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::reply::ReplyWriter;
use std::collections::{BTreeMap, VecDeque};

/// A refusal is counted in the entry of an equal one, if that is among so many latest entries,
const GROUPED_ENTRIES: usize = 10;
/// and no older than this, in milliseconds.
const GROUPED_MS: u64 = 60_000;
/// Longer names are cut.
const NAME_BYTES_MAX: usize = 1024;

/// A refused action, and its user.
#[derive(PartialEq, Eq)]
pub(crate) struct AclDenial {
    /// `auth`, `command`, `key`, `channel` or `database`.
    reason: &'static str,
    /// `toplevel`, `multi` or `lua`.
    context: &'static str,
    object: Vec<u8>,
    user: Vec<u8>,
}

impl AclDenial {
    pub fn new(reason: &'static str, context: &'static str, object: &[u8], user: &[u8]) -> Self {
        let [object, user] =
            [object, user].map(|name| name[..name.len().min(NAME_BYTES_MAX)].to_vec());
        AclDenial {
            reason,
            context,
            object,
            user,
        }
    }
}

/// The log of a frontend.
#[derive(Default)]
pub(crate) struct AclLog(Mutex<AclLogState>);

#[derive(Default)]
struct AclLogState {
    /// The latest first.
    entries: VecDeque<AclLogEntry>,
    next_id: i64,
    /// Refusals by reason.
    counts: BTreeMap<&'static str, u64>,
}

struct AclLogEntry {
    refusal: AclDenial,
    id: i64,
    count: i64,
    /// The line in `CLIENT LIST` of the client that was refused last.
    client: String,
    /// Since the Unix epoch.
    created_ms: u64,
    updated_ms: u64,
}

impl AclLog {
    pub fn add(&self, refusal: AclDenial, client: String, unix_ms: u64, entries_max: usize) {
        let mut log = self.0.lock();
        *log.counts.entry(refusal.reason).or_default() += 1;
        let is_same = |entry: &AclLogEntry| {
            entry.refusal == refusal && entry.updated_ms.abs_diff(unix_ms) <= GROUPED_MS
        };
        let same = log.entries.iter().take(GROUPED_ENTRIES).position(is_same);
        let (id, count, created_ms) = match same.and_then(|at| log.entries.remove(at)) {
            Some(entry) => (entry.id, entry.count + 1, entry.created_ms),
            None => {
                log.next_id += 1;
                (log.next_id - 1, 1, unix_ms)
            }
        };
        log.entries.push_front(AclLogEntry {
            refusal,
            id,
            count,
            client,
            created_ms,
            updated_ms: unix_ms,
        });
        log.entries.truncate(entries_max);
    }

    /// `ACL LOG RESET`.
    pub fn clear(&self) {
        self.0.lock().entries.clear();
    }

    /// How many refusals had this reason since the process started.
    pub fn count(&self, reason: &str) -> u64 {
        self.0.lock().counts.get(reason).copied().unwrap_or(0)
    }

    /// The reply with the latest `count` entries.
    pub fn reply(&self, count: usize, unix_ms: u64, protocol: RespVersion) -> Bytes {
        let log = self.0.lock();
        let mut reply = ReplyWriter::new(protocol);
        reply.array(count.min(log.entries.len()));
        for entry in log.entries.iter().take(count) {
            let refusal = &entry.refusal;
            let (created_ms, updated_ms) = (entry.created_ms, entry.updated_ms);
            let age_ms = unix_ms.saturating_sub(updated_ms);
            reply.map(10).bulk(b"count").int(entry.count);
            reply.bulk(b"reason").bulk(refusal.reason.as_bytes());
            reply.bulk(b"context").bulk(refusal.context.as_bytes());
            reply.bulk(b"object").bulk(&refusal.object);
            reply.bulk(b"username").bulk(&refusal.user);
            reply.bulk(b"age-seconds").double(age_ms as f64 / 1000.0);
            reply.bulk(b"client-info").bulk(entry.client.as_bytes());
            reply.bulk(b"entry-id").int(entry.id);
            reply.bulk(b"timestamp-created").int(created_ms as i64);
            reply.bulk(b"timestamp-last-updated").int(updated_ms as i64);
        }
        reply.finish()
    }
}
