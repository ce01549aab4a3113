//! `MIGRATE`: keys move to another Redis or cluster, the *target*, as `RESTORE` commands.
//!
//! Redis stands still while it moves a key. Here other clients go on, and so do other `MIGRATE`s of the same key, in
//! either direction. So both ends use optimistic locking (`WATCH`). These rules keep the last copy of a value:
//!
//! - A key is removed here only if the target has answered `OK`, and nobody has written the key since it was read. An
//!   equal value is not enough: a `MIGRATE` in the other direction may have brought it back.
//! - A key at the target is overwritten only under a `WATCH` there that began before the key was read here. So an older
//!   value never replaces one that another `MIGRATE` has brought meanwhile.
//! - A key that has changed here is sent again only while the target still has the value that was sent before. Without
//!   `REPLACE`, no other `MIGRATE` must have removed the key here since: that value would then be the other one's.
//! - That value is removed from the target only while the key has another value here. If the key is gone here, the
//!   target keeps it: another `MIGRATE` may have moved it there.
//!
//! A key that can't be moved stays, and the other keys move. The reply is then the first error.

mod server;

use super::error;
use bytes::Bytes;
use futures::future::join_all;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::{InternalCommand, migrate};
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::types::generic::dump;
use rangekv_model_redis::{exec, reply};
use rangekv_proto::EvaluatorId;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::RouterError;
use rangekv_router_redis::reply as parse;
use rangekv_router_redis::session::Migration;
use rangekv_runtime::clock;
use rangekv_runtime::running_node::RunningNode;
use server::{TargetConnection, command};
use std::time::{Duration, Instant};

/// A range has this long to answer.
const TIME_MAX: Duration = Duration::from_secs(5);

/// Keys that are read and sent together. Each may have 64 MiB.
const KEYS_AT_ONCE: usize = 16;

/// A key that others change all the time is sent again so often at most.
const TRIES_MAX: usize = 10;

/// By so many milliseconds the target's clock may jump while it holds a copy.
const CLOCK_JUMP_MS: i64 = 1000;

/// The reason why a key stays, with the reply that says so.
#[derive(Debug, PartialEq, Eq)]
enum MigrateError {
    /// Other keys may still move.
    Key(Bytes),
    /// The target is of no use. The command ends.
    Server(Bytes),
}

type Result<T> = std::result::Result<T, MigrateError>;

/// Carries out a `MIGRATE`; its reply.
pub async fn run(node: &RunningNode, job: &Migration) -> Bytes {
    let mut moving = KeyMigration {
        node,
        job,
        idle: None,
        has_sent: false,
        first_error: None,
    };
    for some in job.keys.chunks(KEYS_AT_ONCE) {
        let moved = moving.move_some(some).await;
        if let Err(MigrateError::Key(error) | MigrateError::Server(error)) = moved {
            return error;
        }
    }
    match moving.first_error {
        Some(error) => error,
        None if moving.has_sent => reply::ok(),
        None => reply::simple("NOKEY"),
    }
}

struct KeyMigration<'a> {
    node: &'a RunningNode,
    job: &'a Migration,
    /// A connection with no open transaction. The first is made when a key is found.
    idle: Option<TargetConnection>,
    /// Whether the target has taken a key.
    has_sent: bool,
    first_error: Option<Bytes>,
}

/// A key as it was when it was read.
struct DumpedKey {
    key: Bytes,
    /// Tells whether it was changed since.
    stamp: Bytes,
    payload: Bytes,
    /// Milliseconds from `read_at` until it expires.
    ttl_ms: Option<i64>,
    read_at: Instant,
}

impl KeyMigration<'_> {
    /// Sends keys together, overwriting nothing. Then sends those again, one by one, that must overwrite something.
    async fn move_some(&mut self, keys: &[Bytes]) -> Result<()> {
        let mut values = Vec::new();
        for read in join_all(keys.iter().map(|key| self.read(key))).await {
            values.extend(self.note(read)?.flatten());
        }
        if values.is_empty() {
            return Ok(());
        }
        let mut server = self.connection().await?;
        for value in &values {
            server.send(&value.restore(&server).await).await?;
        }
        let (mut taken, mut again) = (Vec::new(), Vec::new());
        for value in values {
            match server.restored().await {
                Ok(false) if self.job.replaces => again.push((value.key, None)),
                Ok(false) => drop(self.note::<()>(Err(server::name_is_taken()))?),
                restored => taken.extend(self.note(restored)?.map(|_| value)),
            }
        }
        self.idle = Some(server);
        self.has_sent |= !taken.is_empty();
        let finished = join_all(taken.iter().map(|value| self.finish(value))).await;
        for (value, finished) in taken.into_iter().zip(finished) {
            if self.note(finished)? == Some(false) {
                again.push((value.key.clone(), Some(value)));
            }
        }
        for (key, sent) in again {
            let replaced = self.replace(&key, sent).await;
            self.note(replaced)?;
        }
        Ok(())
    }

    /// Moves a key that the target has, too. `sent` is the value that this command has put there, if any.
    async fn replace(&mut self, key: &Bytes, mut sent: Option<DumpedKey>) -> Result<()> {
        let stays = |why: &str| {
            let key = String::from_utf8_lossy(key);
            MigrateError::Key(reply::error(&format!("ERR '{key}' {why}, and stays here")))
        };
        for tries in 0..=TRIES_MAX {
            let mut server = self.connection().await?;
            server.watch(key).await?;
            let may_overwrite = match &sent {
                Some(sent) => sent.is_at(&mut server).await?,
                None => true,
            };
            server.begin().await?;
            let Some(value) = self.read(key).await? else {
                return Ok(());
            };
            if !may_overwrite {
                return Err(stays("was changed on both servers meanwhile"));
            }
            if let Some(sent) = sent.as_ref().filter(|_| !self.job.replaces)
                && self.may_have_migrated(sent).await?
            {
                return Err(stays(
                    "may have been moved by another MIGRATE, was made again",
                ));
            }
            if tries == TRIES_MAX {
                // The copy is outdated, and has replaced nothing.
                if let Some(sent) = sent.filter(|_| !self.job.replaces)
                    && !is_same(sent.payload, value.payload).await
                {
                    server.commit(&command("DEL", key)).await?;
                }
                break;
            }
            let mut restore = value.restore(&server).await;
            restore.push(Bytes::from_static(b"REPLACE"));
            let is_taken = server.commit(&restore).await?;
            self.idle = Some(server);
            if is_taken {
                self.has_sent = true;
                if self.finish(&value).await? {
                    return Ok(());
                }
                sent = Some(value);
            }
        }
        Err(stays("is changed all the time"))
    }

    /// Keeps an error that concerns one key for the reply, and gives `None` for it.
    fn note<T>(&mut self, outcome: Result<T>) -> Result<Option<T>> {
        if let Err(MigrateError::Key(error)) = outcome {
            self.first_error.get_or_insert(error);
            return Ok(None);
        }
        outcome.map(Some)
    }

    /// The idle connection, or a new one. Dropping it ends its transaction.
    async fn connection(&mut self) -> Result<TargetConnection> {
        match self.idle.take() {
            Some(server) => Ok(server),
            None => TargetConnection::connect(self.job, self.node.identity.cluster).await,
        }
    }

    /// The key's current value; `None` if there is no such key.
    async fn read(&self, key: &Bytes) -> Result<Option<DumpedKey>> {
        let record_key = keys::record_key(self.job.from_db, key);
        let lock_keys =
            [migrate::mark(&record_key), record_key].map(|lock_key| (lock_key, Bytes::new()));
        let commands = ["DUMP", "PTTL"].map(|name| self.encode(&command(name, key)));
        // A slow evaluation begins to watch its lock keys only when it ends, so its stamp would be too old for them.
        let watch = exec::optimistic_read_arguments(&lock_keys, commands[1..].to_vec());
        self.evaluate(key, true, &watch).await?;
        let optimistic_read = exec::optimistic_read_arguments(&lock_keys, commands.to_vec());
        let seen = self.evaluate(key, true, &optimistic_read).await?;
        let unreadable = || {
            let text = "ERR a range answered with a reply that can't be read";
            MigrateError::Key(reply::error(text))
        };
        let seen = parse::array(&seen).ok_or_else(unreadable)?;
        let [stamp, both] = &seen[..] else {
            return Err(unreadable());
        };
        let stamp = parse::bulk(stamp).flatten().ok_or_else(unreadable)?;
        let replies = parse::array(both).ok_or_else(unreadable)?;
        let [dumped, ttl] = &replies[..] else {
            return Err(unreadable());
        };
        if parse::is_error(dumped) {
            return Err(MigrateError::Key(dumped.clone()));
        }
        let Some(payload) = parse::bulk(dumped).ok_or_else(unreadable)? else {
            return Ok(None);
        };
        Ok(Some(DumpedKey {
            key: key.clone(),
            stamp,
            payload,
            ttl_ms: Some(parse::int(ttl).ok_or_else(unreadable)?).filter(|ttl| *ttl != -1),
            read_at: Instant::now(),
        }))
    }

    /// Removes a key that the target has taken, unless it is only copied. `false` if it may have changed, and stays.
    async fn finish(&self, value: &DumpedKey) -> Result<bool> {
        if self.job.copies {
            return Ok(true);
        }
        let key = &value.key;
        let watched = [(keys::record_key(self.job.from_db, key), value.stamp.clone())];
        let mark = vec![InternalCommand::Migrated.arg(), key.clone()];
        let commands = [command("DEL", key), mark];
        let args = exec::arguments(&watched, commands.map(|args| self.encode(&args)).to_vec());
        let done = self.evaluate(key, false, &args).await?;
        let Some(replies) = parse::array(&done) else {
            return Ok(false);
        };
        let error = replies.into_iter().find(|reply| parse::is_error(reply));
        error.map_or(Ok(true), |error| Err(MigrateError::Key(error)))
    }

    /// Whether a `MIGRATE` has removed the key since this value was read, or the leader can't tell.
    async fn may_have_migrated(&self, value: &DumpedKey) -> Result<bool> {
        let mark = migrate::mark(&keys::record_key(self.job.from_db, &value.key));
        let check = exec::arguments(&[(mark, value.stamp.clone())], Vec::new());
        let unchanged = self.evaluate(&value.key, true, &check).await?;
        Ok(parse::array(&unchanged).is_none())
    }

    fn encode(&self, args: &[Bytes]) -> Bytes {
        encode_command(RespVersion::Resp2, self.job.from_db, args)
    }

    /// Evaluates a command in the range of `key`.
    async fn evaluate(&self, key: &[u8], reads: bool, args: &[Bytes]) -> Result<Bytes> {
        let record_key = keys::record_key(self.job.from_db, key);
        let command = RangeCommand::at(record_key, EvaluatorId::REDIS, reads, self.encode(args));
        let answer = self.node.client.within(TIME_MAX).command(command).await;
        let answer = answer.map(|answer| RangeAnswer::decode(answer).into_reply().1);
        Err(MigrateError::Key(match answer {
            Ok(answer) if !parse::is_error(&answer) => return Ok(answer),
            Ok(error) => error,
            Err(RouterError::Busy(why)) => {
                let key = String::from_utf8_lossy(key);
                reply::error(&format!("TRYAGAIN '{key}' is busy, and stays here: {why}"))
            }
            Err(failure) => error(&failure.into()),
        }))
    }
}

impl DumpedKey {
    /// Milliseconds from now until it expires; negative if it has expired.
    fn left_ms(&self) -> Option<i64> {
        Some(self.ttl_ms? - self.read_at.elapsed().as_millis() as i64)
    }

    /// The `RESTORE` of this value, without options.
    async fn restore(&self, server: &TargetConnection) -> Vec<Bytes> {
        let mut payload = self.payload.clone();
        if server.is_valkey {
            payload = offloaded(move || dump::for_valkey(payload)).await;
        }
        let ttl_ms = self.left_ms().map_or(0, |left| left.max(1));
        let mut args = command("RESTORE", &self.key);
        args.extend([ttl_ms.to_string().into(), payload]);
        args
    }

    /// Whether the target has this value, with this expiry.
    async fn is_at(&self, server: &mut TargetConnection) -> Result<bool> {
        let Some((payload, ttl_ms)) = server.read(&self.key).await? else {
            return Ok(false);
        };
        let expires_alike = match self.left_ms().zip(self.ttl_ms) {
            Some((least, most)) => ((least - CLOCK_JUMP_MS).max(0)..=most).contains(&ttl_ms),
            None => ttl_ms == -1,
        };
        Ok(expires_alike && is_same(self.payload.clone(), payload).await)
    }
}

async fn is_same(one: Bytes, other: Bytes) -> bool {
    offloaded(move || dump::is_same_value(&one, &other, clock::wall_ms())).await
}

/// Runs work on a payload, which may have 64 MiB, on a thread that may block.
async fn offloaded<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("work on a payload does not panic")
}
