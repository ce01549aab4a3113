//! Backups and restores, as operators see them, and the orders of a restore.

use super::failure::Failure;
use super::wire::{BackupInfo, ImportInfo, Promotion, RestoreInfo};
use super::{Cluster, CALL_TIME_MAX, LOOK};
use crate::backups;
use crate::bugs::is_planted;
use crate::client::{request, Target};
use crate::Node;
use bytes::Bytes;
use prost::Message;
use rangekv_backup::closed::{self, CLUSTER};
use rangekv_proto::backup::{load, order, Load, Loaded, Outcome, Restore};
use rangekv_proto::internal::placement_command::Kind;
use rangekv_proto::{Body, ClusterVersion, EvaluatorId, RequestError};
use rangekv_router::cache::SentTo;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use std::time::Duration;

/// A load has this long. It may wait for a split, or for a new leader.
const LOAD_TIME_MAX: Duration = Duration::from_secs(15);

/// A process that follows an archive writes its record more often than this, ms.
const FOLLOWER_SILENT_MS: u64 = 10_000;

impl Cluster<'_> {
    /// Has a standby load the newest restore point, and open.
    pub async fn promote(self) -> Result<Promotion, Failure> {
        let promote = |records: &mut _| {
            let follows = closed::promote(records);
            Ok((follows, closed::restores(records).remove(CLUSTER)))
        };
        let waits_for = match self.change_metadata(promote).await? {
            (_, None) => String::new(),
            (false, Some(_)) => {
                let why = "the cluster is being restored without --follow: it opens by itself";
                return Err(Failure::Refused(why.into()));
            }
            (true, Some(standby)) if self.node.time_ms() > standby.noted_ms + FOLLOWER_SILENT_MS => {
                "`rangekv restore --follow` does not run; start it again, and it finishes the promotion".into()
            }
            (true, Some(_)) => "`rangekv restore --follow` loads the last changes".into(),
        };
        Ok(Promotion {
            done: waits_for.is_empty(),
            waits_for,
        })
    }

    /// As [`restore`](Self::restore), for the process that restores: a refusal is part of the outcome, and an error may pass.
    pub async fn answer_restore(self, order: order::Kind) -> Result<Outcome, Failure> {
        match self.restore(order).await {
            Err(Failure::Refused(refusal) | Failure::Invalid(refusal)) => Ok(Outcome {
                refusal,
                ..Outcome::default()
            }),
            outcome => outcome,
        }
    }

    /// Carries out an order of a restore.
    pub async fn restore(self, order: order::Kind) -> Result<Outcome, Failure> {
        let (node, mut outcome) = (self.node, Outcome::default());
        if node.shared.cluster_version() < ClusterVersion::BACKUPS {
            return Err(Failure::Unavailable(
                "not all nodes are upgraded yet".into(),
            ));
        }
        match order {
            order::Kind::Load(load) => outcome.loaded = Some(self.load(load).await?),
            order::Kind::ReadRestores(_) => {
                let metadata = node.metadata.read(node, CALL_TIME_MAX).await?;
                outcome.restores = closed::restores(&metadata.records);
            }
            order::Kind::SetRestore(set) => {
                let change = |records: &mut _| {
                    closed::set_restore(records, &set).map_err(Failure::Refused)?;
                    Ok((closed::restores(records), closed::ended(records)))
                };
                (outcome.restores, outcome.ended) = self.change_metadata(change).await?;
            }
            order::Kind::CutOver(request) => {
                let change = |records: &mut _| {
                    closed::cut_over(records, &request);
                    Ok(closed::restores(records))
                };
                outcome.restores = self.change_metadata(change).await?;
            }
            order::Kind::AddUsers(mut added) => {
                added.users.retain(|name, _| closed::is_user(name));
                let add = |records: &mut closed::Records| {
                    records.extend(added.users.clone());
                    Ok(())
                };
                self.change_metadata(add).await?;
            }
            order::Kind::KeepCatalog(catalog) => backups::keep_catalog(node, &catalog).await?,
            order::Kind::ReadCatalog(_) => outcome.catalog = backups::kept_catalog(node).await?,
            order::Kind::Catalog(command) => {
                let Some(
                    kind @ (Kind::ReadTables(_)
                    | Kind::CreateTable(_)
                    | Kind::UpdateTable(_)
                    | Kind::RestoreTable(_)),
                ) = command.kind
                else {
                    return Err(Failure::Invalid("a restore changes only tables".into()));
                };
                let reply = node.client.placement_once(kind, CALL_TIME_MAX).await?;
                (outcome.refusal, outcome.tables) = (reply.error, reply.tables);
            }
        }
        Ok(outcome)
    }

    async fn load(self, mut load: Load) -> Result<Loaded, Failure> {
        if is_planted("stale_load_taken") {
            let first = self.node.backups.closed.restores().pop_first();
            load.owner = first.map_or(0, |it| it.1.owner);
        }
        let reply = match load.kind {
            Some(load::Kind::Count(_) | load::Kind::Read(_) | load::Kind::Get(_)) => {
                self.read(&load).await?
            }
            _ => {
                let written = self.node.world.timeout(LOAD_TIME_MAX, self.write(&load));
                let late = || format!("a load has no answer after {LOAD_TIME_MAX:?}");
                written.await.ok_or_else(|| Failure::Unknown(late()))??
            }
        };
        Loaded::decode(reply).map_err(|error| Failure::Unknown(error.to_string()))
    }

    async fn read(self, load: &Load) -> Result<Bytes, Failure> {
        let start = load.span.clone().unwrap_or_default().start;
        let read = RangeCommand::at(start, EvaluatorId::LOAD, true, load.encode_to_vec().into());
        Ok(self.node.client.within(LOAD_TIME_MAX).command(read).await?)
    }

    /// load-has-a-term: a new leader may have missed a change of the owner. So a load is valid only in a term that had begun before range 1
    /// confirmed its owner. If a later owner's load comes first, it does so in that same term, and so the leader knows that owner.
    async fn write(self, load: &Load) -> Result<Bytes, Failure> {
        let (node, start) = (self.node, load.span.clone().unwrap_or_default().start);
        let began = node.world.uptime();
        let body = Body::Command {
            evaluator: EvaluatorId::LOAD,
            read_only: false,
            command: load.encode_to_vec().into(),
        };
        loop {
            let leader = node.client.route(Target::Key(&start)).and_then(|route| {
                let hint = route.leader.filter(|hint| hint.term > 0)?;
                Some(SentTo {
                    range: route.range.id,
                    version: route.range.epoch.version,
                    store: hint.store,
                    term: hint.term,
                })
            });
            if let Some(asked) = leader {
                let metadata = node.metadata.read(node, CALL_TIME_MAX).await?;
                let restores = closed::restores(&metadata.records);
                if !restores.values().any(|it| it.owner == load.owner) {
                    return Err(Failure::Unavailable(
                        "the owner of this load has been replaced".into(),
                    ));
                }
                let (sink, response) = crate::responses::once();
                let request = request(asked.range, asked.version, asked.term, body.clone());
                node.stores.send(asked.store, request, &sink, 0);
                match response.await {
                    Ok(reply) => return Ok(reply),
                    Err(error @ (RequestError::OutcomeUnknown(_) | RequestError::Invalid(_))) => {
                        return Err(error.into())
                    }
                    Err(error) if node.cache.on_error(&asked, &error) => continue,
                    // The reason, such as a full disk, reaches the operator.
                    Err(error) if node.world.since(began) > CALL_TIME_MAX => {
                        return Err(error.into())
                    }
                    Err(_) => {}
                }
            }
            node.world.sleep(LOOK).await;
            // An empty read finds the leader.
            node.stores.want_route(&start);
            self.read(&Load {
                kind: Some(load::Kind::Get(Bytes::new())),
                ..load.clone()
            })
            .await?;
        }
    }
}

/// The backups, as this node has last heard of them; `None` = there never was one.
pub fn backup_info(node: &Node) -> Option<BackupInfo> {
    let status = node.backups.status();
    let age_ms = status.age_ms(node.time_ms())?;
    let continuous = status.continuous.as_ref();
    let points = status
        .newest()
        .or(continuous.and_then(|it| it.points.as_ref()))?;
    Some(BackupInfo {
        target: points.target.clone(),
        store: continuous.map(|it| it.store),
        oldest_ms: Some(points.oldest_ms).filter(|ms| *ms != 0),
        newest_ms: Some(points.newest_ms).filter(|ms| *ms != 0),
        age_ms,
        trouble: continuous
            .map(|it| it.trouble.clone())
            .filter(|why| !why.is_empty())
            .or_else(|| node.jobs.trouble()),
    })
}

/// The restores and imports that this node heeds.
pub fn restore_infos(node: &Node) -> Vec<RestoreInfo> {
    let info = |(into, restore): (String, Restore)| RestoreInfo {
        into,
        import: restore.import.map(|import| ImportInfo {
            phase: import.phase().as_str_name().to_lowercase(),
            keys: import.keys,
            lag_bytes: import.lag_bytes,
            lag_ms: import.lag_ms,
            differences: import.differences,
            trouble: Some(import.trouble).filter(|why| !why.is_empty()),
        }),
        what: restore.what,
        point_ms: restore.point_ms,
        is_standby: restore.follows,
        heard_ms_ago: node.time_ms().saturating_sub(restore.noted_ms),
    };
    let restores = node.backups.closed.restores();
    restores.into_iter().map(info).collect()
}
