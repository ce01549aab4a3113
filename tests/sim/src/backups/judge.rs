//! Replays each restore point that was ever stored. What it shows goes into the history, as reads that lasted from the first barrier
//! of its cut to the first release. So the checkers of all workloads judge it.

use super::outside::{Frozen, Shared};
use super::Cut;
use crate::cluster::Cluster;
use crate::history::{Op, Outcome, Reply};
use crate::workloads::workload::KeyKind;
use bytes::Bytes;
use futures::executor::block_on;
use rangekv_backup::archive::{Archive, Keys};
use rangekv_backup::replay::{Mapping, Replay};
use rangekv_backup::{verify, Error};
use rangekv_model::eval::{Context, Evaluator, Txn, View};
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::codec::{encode_command, Protocol};
use rangekv_model_redis::RedisModel;
use rangekv_proto::backup::Catalog;
use rangekv_proto::ClusterVersion;
use rangekv_router_dynamo::table;
use rangekv_store::engine::mem::MemEngine;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The numbers of the clients that stand for restore points begin here.
const FIRST_CLIENT: u32 = 10_000;

fn archive(objects: &BTreeMap<String, Bytes>) -> Archive {
    Archive::new(Rc::new(Frozen(objects.clone())), Keys::default())
}

/// The time of the newest point in the target; 0 = there is none.
pub(super) fn newest_ms(shared: &Shared) -> u64 {
    let contents = block_on(archive(&shared.borrow().objects).contents());
    contents
        .ok()
        .and_then(|it| it.windows.last().map(|it| it.last_ms))
        .unwrap_or(0)
}

/// The reply to a command on a restored state, before any key has expired.
fn evaluate(model: &dyn Evaluator, state: &dyn View, command: &Bytes) -> Bytes {
    let context = Context {
        now_ms: 1,
        latest_ms: 1,
        seed: 0,
        start: b"",
        end: b"",
        cluster: ClusterVersion::CURRENT,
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
        let judged = block_on(async {
            // All that the newest object promises is there.
            verify::verify(&archive(&shared.objects), &|_, _| {}).await?;
            self.judge_points(&archive(&shared.ever), &backups.cuts)
                .await
        });
        judged.map_err(|error| error.to_string())
    }

    async fn judge_points(
        &mut self,
        archive: &Archive,
        cuts: &BTreeMap<u64, Cut>,
    ) -> Result<(), Error> {
        let (mut state, mut replayed) = (MemEngine::new(), None);
        for number in archive.list(0).await?.into_keys() {
            let stored = archive.read(number).await?;
            for point in &stored.object.points {
                let point = archive.complete(&stored, *point).await?;
                let from = match replayed.replace((point.start, point.end)) {
                    Some((start, end)) if start == point.start => end,
                    _ => {
                        (state, self.counts.full_backups) =
                            (MemEngine::new(), self.counts.full_backups + 1);
                        point.start
                    }
                };
                let mut replay =
                    Replay::new(archive, point.archive, &Mapping::Cluster, from, point.end);
                while let Some(changes) = replay.next().await? {
                    verify::apply(changes, &state);
                }
                let earlier = cuts.values().filter(|cut| {
                    *cut.tailer == stored.object.writer && cut.time_ms <= point.time_ms
                });
                let cut = earlier
                    .max_by_key(|cut| cut.time_ms)
                    .expect("a point has a cut");
                self.judge_point(&state, cut).map_err(|why| {
                    Error::Refused(format!(
                        "the restore point at {:?} in object {number}: {why}",
                        cut.positions
                    ))
                })?;
            }
        }
        Ok(())
    }

    fn judge_point(&mut self, state: &dyn View, cut: &Cut) -> Result<(), String> {
        self.counts.points += 1;
        let catalog = Catalog {
            tables: cut.table.iter().cloned().collect(),
            ..Catalog::default()
        };
        self.counts.entries += verify::check(state, &catalog, &table::layout)?.entries;
        let redis = |args: &[Bytes]| {
            evaluate(
                &RedisModel,
                state,
                &encode_command(Protocol::Resp2, 0, args),
            )
        };
        let (client, (began, ended)) = (FIRST_CLIENT + self.counts.points as u32, cut.positions);
        // A restored key has its deadline, and no clock of the history applies to it.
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
        self.read_cross_range(&redis, client, cut.positions)
    }
}
