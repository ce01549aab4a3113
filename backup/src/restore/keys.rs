//! Restores some keys into a Redis database that serves. Nothing is closed: each key is one ordinary write.
//!
//! [`KeyRestore::compare`] replays the matching keys into a scratch engine, and notes there which digest each has in the cluster. The
//! administrator decides. [`KeyRestore::write`] then replaces each key by a compare-and-set on that digest.
//!
//! Invariants:
//! - only-what-was-compared: a key whose value or expiry is no longer that of the comparison stays as it is.
//! - sent-once: no write is sent again. A client may have removed the restored key meanwhile, as a worker takes a job.

use super::{RestoreObserver, RestoreTarget, check_database, check_whole, find};
use crate::archive::{Archive, bytes_of};
use crate::pb::{RestoreKeys, order, restore_keys::Key};
use crate::replay::{ArchiveReplay, KeyMapping};
use crate::spans::successor;
use crate::{Error, Result, time_text, verify};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, continue_if};
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::{InternalCommand, serialized_value};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::reply::{self, parse};
use rangekv_model_redis::{RedisModel, glob};
use rangekv_store::engine::{StateEngine, WriteBatch};

/// An order has at most so many keys, and ends with the value that exceeds so many bytes.
const KEYS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

/// In the scratch engine, this byte and the name of a key lead to the digest that the key had in the cluster.
const COMPARED: u8 = keys::TAG + 1;

/// What the comparison has found out about a key of the backup, or what became of it afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRestoreState {
    /// Its expiry time has passed. It is not restored.
    Expired,
    /// The cluster has the same value and expiry.
    Same,
    /// The cluster has no such key.
    Missing,
    /// The cluster has another value or expiry.
    Different,
    /// It is written.
    Restored,
    /// A client has changed it since the comparison. It is not restored.
    Changed,
    /// It is not restored, or that is unknown, for this reason.
    Failed(String),
}

/// A restore of some keys into a Redis database that goes on serving.
pub struct KeyRestore<'a> {
    /// The cluster.
    pub site: RestoreTarget<'a>,
    /// It is empty at first.
    pub scratch: &'a dyn StateEngine,
    /// As in `KEYS`. A key must match one of them.
    pub patterns: &'a [String],
    /// The number of the database in the archive, and in the cluster.
    pub databases: (u8, u8),
    /// Hears the name and the state of each key, in both steps.
    pub report: &'a dyn Fn(&[u8], KeyRestoreState),
}

impl KeyRestore<'_> {
    /// Compares the last point that is not after `at_ms` with the cluster, and changes nothing there. Returns the point's time.
    pub async fn compare(
        &self,
        archive: &Archive,
        at_ms: Option<u64>,
        observer: &dyn RestoreObserver,
    ) -> Result<u64> {
        let ((point, listing), (from, to)) =
            (find(self.site, archive, at_ms).await?, self.databases);
        check_database(&self.site.describe().await?, to)?;
        check_whole(&point, &KeyMapping::Database { from, to: from }.scope())?;
        observer.chosen(point.time_ms, false);
        let mapping = KeyMapping::Database { from, to };
        let mut replay = ArchiveReplay::of_point(archive, &point, &mapping, point.start)?;
        let (mut done, total) = (0, bytes_of(&listing, point.start.object..=point.end.object));
        while let Some(mut changes) = replay.next().await? {
            changes.writes.retain(|(key, _)| self.matches(key));
            done += changes.stored_bytes;
            verify::apply(changes, self.scratch);
            observer.progress(done, total);
        }

        let now_ms = self.site.describe().await?.time_ms;
        let mut next = Bytes::from_static(&[keys::TAG]);
        while let Some(keys) = self.batch(&mut next, |record, _| {
            let (.., name) = keys::decode(record).filter(|_| keys::is_metadata(record))?;
            let name = name.into_owned().into();
            Some(Key {
                name,
                ..Key::default()
            })
        }) {
            let outcome = self.site.order(self.order(&keys, point.time_ms)).await?;
            let mut compared = WriteBatch::default();
            for (Key { name, .. }, live) in keys.iter().zip(outcome.replies) {
                let stored = self.evaluate(InternalCommand::Digest, name, now_ms);
                let live = bulk(&live).map_err(Error::Refused)?;
                let state = match stored.map_err(Error::Refused)? {
                    stored if stored.is_empty() => KeyRestoreState::Expired,
                    stored if stored == live => KeyRestoreState::Same,
                    _ if live.is_empty() => KeyRestoreState::Missing,
                    _ => KeyRestoreState::Different,
                };
                if matches!(state, KeyRestoreState::Missing | KeyRestoreState::Different) {
                    let key = [&[COMPARED], &name[..]].concat();
                    compared.puts.push((key.into(), Some(live)));
                }
                (self.report)(name, state);
            }
            self.scratch.write(&compared);
        }
        Ok(point.time_ms)
    }

    /// Restores the keys that were missing in the comparison with the point of `point_ms`, and the different ones if it `overwrites`.
    pub async fn write(&self, point_ms: u64, overwrites: bool) -> Result<()> {
        let mut next = Bytes::from_static(&[COMPARED]);
        while let Some(keys) = self.batch(&mut next, |key, digest| {
            let [name, expected] = [&key[1..], digest].map(Bytes::copy_from_slice);
            let value = Bytes::new();
            (overwrites || digest.is_empty()).then_some(Key {
                name,
                value,
                expected,
            })
        }) {
            // This also finds a store that answers, since a write has only one try.
            let now_ms = self.site.persist(|| self.site.describe()).await?.time_ms;
            let (mut ready, mut bytes) = (Vec::new(), 0);
            for key in keys {
                if bytes > BYTES_MAX {
                    next = [&[COMPARED], &key.name[..]].concat().into();
                    break;
                }
                match self.evaluate(InternalCommand::Take, &key.name, now_ms) {
                    Ok(value) if value.is_empty() => {
                        (self.report)(&key.name, KeyRestoreState::Expired)
                    }
                    Ok(value) => {
                        bytes += value.len();
                        ready.push(Key { value, ..key });
                    }
                    Err(why) => (self.report)(&key.name, KeyRestoreState::Failed(why)),
                }
            }
            // sent-once
            let replies = match self.site.order_once(self.order(&ready, point_ms)).await {
                Err(Error::Cluster(why)) => {
                    vec![reply::error(&format!("outcome unknown: {why}")); ready.len()]
                }
                outcome => outcome?.replies,
            };
            for (key, reply) in ready.iter().zip(replies) {
                let state = match parse::int(&reply) {
                    // only-what-was-compared
                    Some(0) => KeyRestoreState::Changed,
                    Some(_) => KeyRestoreState::Restored,
                    None => KeyRestoreState::Failed(error_text(&reply)),
                };
                (self.report)(&key.name, state);
            }
        }
        Ok(())
    }

    fn matches(&self, record: &[u8]) -> bool {
        let mut patterns = self.patterns.iter().map(String::as_bytes);
        // As in `KEYS`, a lone star also matches the empty name.
        keys::decode(record)
            .is_some_and(|(.., name)| patterns.any(|it| it == b"*" || glob::matches(it, &name)))
    }

    /// The keys that `pick` makes of the records from `next` on that begin with the same byte; `None` at their end.
    fn batch(
        &self,
        next: &mut Bytes,
        pick: impl Fn(&[u8], &[u8]) -> Option<Key>,
    ) -> Option<Vec<Key>> {
        let (start, end, mut batch) = (next.clone(), [next[0] + 1], Vec::new());
        self.scratch.scan(&start, &end, &mut |key, record| {
            batch.extend(pick(key, record).inspect(|_| *next = successor(key)));
            continue_if(batch.len() < KEYS_MAX)
        });
        (!batch.is_empty()).then_some(batch)
    }

    fn order(&self, keys: &[Key], point_ms: u64) -> order::Kind {
        order::Kind::Keys(RestoreKeys {
            database: self.databases.1.into(),
            what: format!("{} as of {}", self.patterns.join(" "), time_text(point_ms)),
            keys: keys.to_vec(),
        })
    }

    /// What a command answers about a key of the backup; empty if the key has expired.
    fn evaluate(
        &self,
        command: InternalCommand,
        name: &Bytes,
        now_ms: u64,
    ) -> Result<Bytes, String> {
        let context = EvalContext {
            now_ms,
            uncertainty_ms: 0,
            latest_ms: now_ms,
            seed: 0,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let args = [command.arg(), name.clone()];
        let command = encode_command(RespVersion::Resp2, Database::new(self.databases.1), &args);
        bulk(&RedisModel.evaluate(&context, &command, &mut Txn::new(self.scratch)))
    }
}

fn bulk(reply: &Bytes) -> Result<Bytes, String> {
    let payload = parse::bulk(reply).ok_or_else(|| error_text(reply))?;
    Ok(payload.unwrap_or_default())
}

fn error_text(reply: &[u8]) -> String {
    if reply == serialized_value::TOO_LARGE.to_reply() {
        return "it has more than 200 MiB: restore its whole database, with --as".into();
    }
    let text = String::from_utf8_lossy(reply);
    text.trim_start_matches('-').trim_end().to_owned()
}
