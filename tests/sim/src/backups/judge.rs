//! Replays each restore point that was ever stored. What it shows goes into the history, as reads that lasted from the first barrier
//! of its consistent point to the first release. So the checkers of all workloads judge it.

use super::ConsistentPoint;
use super::mischief::{self, JUMP_MS, Mischief};
use super::outside::{EPOCH_MS, Frozen, Shared};
use crate::cluster::Cluster;
use crate::history::{Op, Outcome, Reply};
use crate::workloads::workload::KeyKind;
use bytes::Bytes;
use futures::FutureExt;
use futures::executor::block_on;
use rangekv_backup::archive::Archive;
use rangekv_backup::archive::contents::verifications_of;
use rangekv_backup::replay::{ArchiveReplay, KeyMapping};
use rangekv_backup::{Error, verify};
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_proto::ClusterVersion;
use rangekv_proto::backup::Catalog;
use rangekv_router_dynamo::table;
use rangekv_store::engine::mem::MemEngine;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The numbers of the clients that stand for restore points begin here.
const FIRST_CLIENT: u32 = 10_000;

fn archive(objects: &BTreeMap<String, Bytes>, keys: &str) -> Archive {
    Archive::new(Rc::new(Frozen(objects.clone())), mischief::keys(keys))
}

/// The keys of a new log shipper. The old one is dropped as soon as the newest object has the new one.
pub(super) fn next_keys(shared: &Shared) -> &'static str {
    let shared = &mut *shared.borrow_mut();
    let newest = shared
        .objects
        .keys()
        .rev()
        .find_map(|name| name.parse().ok());
    let is_new = |number| {
        matches!(
            archive(&shared.objects, "b").read(number).now_or_never(),
            Some(Ok(_))
        )
    };
    shared.used_keys = if shared.keys == "ba" && newest.is_some_and(is_new) {
        "b"
    } else {
        shared.keys
    };
    shared.used_keys
}

/// Checks that the newest point has a true date from `from_ms` on, is found by that, and is verified. All listed points must be restorable.
pub(super) fn has_point_after(shared: &Shared, from_ms: u64) -> Result<(), Error> {
    let (shared, fail) = (shared.borrow(), |why: String| Err(Error::Refused(why)));
    // A rival may have been the last to start, with fewer keys than the log shipper.
    let archive = archive(
        &shared.objects,
        if shared.has_rival {
            "ab"
        } else {
            shared.used_keys
        },
    );
    let contents = block_on(archive.contents())?;
    let newest = contents.windows.last().copied().unwrap_or_default();
    let is_verified = verifications_of(&contents.newest.object, newest.full_backup)
        .next()
        .is_some();
    if !is_verified || !(from_ms..EPOCH_MS + JUMP_MS).contains(&newest.last_ms) {
        return fail(format!(
            "the last is {newest:?}, and verified: {is_verified}"
        ));
    }
    block_on(verify::verify(&archive, &|_, _| {}))?;
    let (found, _) = block_on(archive.checked_point(Some(newest.last_ms + 1)))?;
    if found.time_ms != newest.last_ms {
        return fail(format!(
            "{found:?} is chosen instead of the end of {newest:?}"
        ));
    }
    Ok(())
}

/// The reply to a command on a restored state, before any key has expired.
fn evaluate(model: &dyn Evaluator, state: &dyn View, command: &Bytes) -> Bytes {
    let context = EvalContext {
        now_ms: 1,
        uncertainty_ms: 0,
        latest_ms: 1,
        seed: 0,
        start: b"",
        end: b"",
        cluster: ClusterVersion::CURRENT,
        cache: None,
    };
    model.evaluate(&context, command, &mut Txn::new(state))
}

impl Cluster {
    /// Checks the target's objects, and adds the restore points to the history.
    pub(crate) fn judge_backups(&mut self) -> Result<(), String> {
        let Some(backups) = self.backups.take() else {
            return Ok(());
        };
        let shared = backups.shared.borrow();
        (self.counts.gaps, self.counts.lost_races) = (shared.breaks, shared.lost_races);
        self.counts.removed_objects = (shared.ever.len() - shared.objects.len()) as u64;
        let is_short = super::draw_settings(self.seed).keep_ms < Some(60_000);
        if self.counts.removed_objects > 0
            && !is_short
            && shared.mischief.is_none_or(|it| it == Mischief::ClockJump)
        {
            return Err("objects are removed before their time".into());
        }
        let judged =
            block_on(self.judge_points(&archive(&shared.ever, "ab"), &backups.consistent_points));
        let flushes = super::deletions::judge(archive(&shared.ever, "ab"), &backups.flushes);
        let judged = judged.and_then(|()| block_on(flushes));
        judged.map_err(|error| error.to_string())
    }

    async fn judge_points(
        &mut self,
        archive: &Archive,
        consistent_points: &BTreeMap<u64, ConsistentPoint>,
    ) -> Result<(), Error> {
        let (mut state, mut replayed) = (MemEngine::new(), None);
        for number in archive.list(0).await?.into_keys() {
            let stored = archive.read(number).await?;
            for point in &stored.object.points {
                let point = archive.complete(&stored, *point).await?;
                let from = match replayed.replace((point.start, point.end)) {
                    Some((earlier, end)) if earlier == point.start => end,
                    _ => {
                        (state, self.counts.full_backups) =
                            (MemEngine::new(), self.counts.full_backups + 1);
                        point.start
                    }
                };
                let mut replay =
                    ArchiveReplay::of_point(archive, &point, &KeyMapping::Cluster, from)?;
                while let Some(changes) = replay.next().await? {
                    verify::apply(changes, &state);
                }
                let earlier = consistent_points.values().filter(|consistent_point| {
                    *consistent_point.log_shipper == stored.object.writer
                        && consistent_point.time_ms
                            <= EPOCH_MS + (point.time_ms - EPOCH_MS) % JUMP_MS
                });
                let consistent_point = earlier
                    .max_by_key(|consistent_point| consistent_point.time_ms)
                    .expect("a restore point has a consistent point");
                self.judge_point(&state, consistent_point).map_err(|why| {
                    Error::Refused(format!(
                        "the restore point at {:?} in object {number}: {why}",
                        consistent_point.positions
                    ))
                })?;
            }
        }
        Ok(())
    }

    fn judge_point(
        &mut self,
        state: &dyn View,
        consistent_point: &ConsistentPoint,
    ) -> Result<(), String> {
        self.counts.points += 1;
        if state.get(&mischief::ghost()).is_some() {
            return Err("it has a write of another timeline".into());
        }
        let catalog = Catalog {
            tables: consistent_point.table.iter().cloned().collect(),
            ..Catalog::default()
        };
        self.counts.entries += verify::check(state, &catalog, &table::layout)?.entries;
        let redis = |args: &[Bytes]| {
            evaluate(
                &RedisModel,
                state,
                &encode_command(RespVersion::Resp2, Database::new(0), args),
            )
        };
        let (client, (began, ended)) = (
            FIRST_CLIENT + self.counts.points as u32,
            consistent_point.positions,
        );
        // A restored key has its expiry, and no clock of the history applies to it.
        for key in self
            .workload
            .keys
            .iter()
            .filter(|key| key.kind != KeyKind::Expiring)
        {
            let reply = match key.read() {
                Op::Item(op) => op.reply(&evaluate(&DynamoModel, state, &op.command(&key.name))),
                op => Reply::parse(&redis(&op.arguments(&key.name))),
            };
            let reply =
                reply.ok_or_else(|| format!("{} can't be read", key.name.escape_ascii()))?;
            let id = self.history.begin(client, &key.name, key.read(), began, 0);
            self.history
                .end(&id, Outcome::Replied { at: ended, reply }, 0);
        }
        self.read_cross_range(&redis, client, consistent_point.positions)
    }
}
