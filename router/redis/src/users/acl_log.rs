//! `ACL LOG`: the latest commands and logins that were refused. Each node keeps its own, and the asked node merges those of all.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::command_codec::{RespVersion, decode_command, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::number::parse_int;
use rangekv_model_redis::reply::ReplyWriter;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

/// A refusal is counted in the entry of an equal one, if that is among so many latest entries,
const GROUPED_ENTRIES: usize = 10;
/// and no older than this, in milliseconds.
const GROUPED_MS: u64 = 60_000;
/// Longer names are cut.
const NAME_BYTES_MAX: usize = 1024;
/// A node adds no further entry to an answer of this size.
const ANSWER_BYTES_MAX: usize = 4 << 20;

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

    /// The latest `count` entries, encoded for [`reply`].
    pub fn latest(&self, count: usize) -> Vec<Bytes> {
        let (log, mut bytes) = (self.0.lock(), 0);
        let encode = |(place, it): (usize, &AclLogEntry)| {
            let numbers = [
                it.updated_ms as i64,
                place as i64,
                it.count,
                it.id,
                it.created_ms as i64,
            ];
            let denial = &it.refusal;
            let (reason, context) = (denial.reason.as_bytes(), denial.context.as_bytes());
            let texts = [
                reason,
                context,
                &denial.object,
                &denial.user,
                it.client.as_bytes(),
            ];
            let numbers = numbers.map(|it| Bytes::from(it.to_string()));
            let words = [numbers, texts.map(Bytes::copy_from_slice)].concat();
            encode_command(RespVersion::Resp2, Database::ZERO, &words)
        };
        let entries = log.entries.iter().take(count).enumerate().map(encode);
        let fits = |entry: &Bytes| {
            bytes += entry.len();
            bytes - entry.len() < ANSWER_BYTES_MAX
        };
        entries.take_while(fits).collect()
    }
}

/// The reply with the latest `count` of the `entries` of all nodes.
pub(crate) fn reply(entries: &[Bytes], count: usize, unix_ms: u64, protocol: RespVersion) -> Bytes {
    let decode = |entry: &Bytes| {
        let words = decode_command(entry).ok()?.args;
        let (numbers, texts) = words.split_first_chunk::<5>()?;
        let numbers: Option<Vec<i64>> = numbers.iter().map(|it| parse_int(it)).collect();
        Some((
            <[i64; 5]>::try_from(numbers?).ok()?,
            texts.first_chunk::<5>()?.clone(),
        ))
    };
    let mut entries = Vec::from_iter(entries.iter().filter_map(decode));
    entries.sort_by_key(|([updated_ms, place, ..], _)| (Reverse(*updated_ms), *place));
    entries.truncate(count);
    let mut reply = ReplyWriter::new(protocol);
    reply.array(entries.len());
    for ([updated_ms, _, count, id, created_ms], [reason, context, object, user, client]) in entries
    {
        let age_ms = unix_ms.saturating_sub(updated_ms as u64);
        reply.map(10).bulk(b"count").int(count);
        reply.bulk(b"reason").bulk(&reason);
        reply.bulk(b"context").bulk(&context);
        reply.bulk(b"object").bulk(&object);
        reply.bulk(b"username").bulk(&user);
        reply.bulk(b"age-seconds").double(age_ms as f64 / 1000.0);
        reply.bulk(b"client-info").bulk(&client);
        reply.bulk(b"entry-id").int(id);
        reply.bulk(b"timestamp-created").int(created_ms);
        reply.bulk(b"timestamp-last-updated").int(updated_ms);
    }
    reply.finish()
}
