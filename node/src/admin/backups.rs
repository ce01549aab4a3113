//! Backups and restores, as administrators see them, and the orders of a restore.

use super::failure::AdminError;
use super::stores::store_name;
use super::wire::{BackupInfo, ImportInfo, PromotionProgress, RestoreInfo};
use super::{CALL_TIME_MAX, ClusterAdmin, POLL_INTERVAL, read_state};
use crate::bugs::is_planted;
use crate::client::{RouteTarget, request};
use crate::{Node, backups};
use bytes::Bytes;
use prost::Message;
use rangekv_backup::closed_scopes::{self, CLUSTER};
use rangekv_backup::restore::silent_ms;
use rangekv_backup::time_text;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::record_key;
use rangekv_model_redis::{internal::InternalCommand, range_answer::RangeAnswer, reply};
use rangekv_proto::backup::restore_keys::Key;
use rangekv_proto::backup::{Load, Loaded, Outcome, Restore, load, order};
use rangekv_proto::internal::placement_command::Kind;
use rangekv_proto::{EvaluatorId, RequestBody, RequestError, settings};
use rangekv_router::cache::RequestTarget;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use std::time::Duration;

/// A load has this long. It may wait for a split, or for a new leader.
const LOAD_TIME_MAX: Duration = Duration::from_secs(15);

/// The status shows an incident of the backup for a day.
const INCIDENT_SHOWN_MS: u64 = 86_400_000;

impl ClusterAdmin<'_> {
    /// Has a standby load the newest restore point, and open.
    pub async fn promote(self) -> Result<PromotionProgress, AdminError> {
        let promote = |records: &mut _| {
            let follows = closed_scopes::promote(records);
            let loss = closed_scopes::promotion_loss(records);
            let restore = closed_scopes::restores(records).remove(CLUSTER);
            Ok((follows, restore, loss))
        };
        let (follows, restore, loss) = self.change_metadata(promote).await?;
        let waits_for = match (follows, restore) {
            (_, None) => String::new(),
            (false, Some(_)) => {
                let why = "the cluster is no standby yet, or is being restored without --follow";
                return Err(AdminError::Refused(why.into()));
            }
            (true, Some(it)) => {
                let doing = if it.is_whole || it.is_staged {
                    let point = time_text(it.point_ms);
                    format!("is at {point}, and loads the last changes")
                } else {
                    "has no whole restore point yet".into()
                };
                let failure = it.standby.unwrap_or_default().failure;
                let colon = if failure.is_empty() { "" } else { ": " };
                format!("the standby {doing}{colon}{failure}")
            }
        };
        Ok(PromotionProgress {
            done: waits_for.is_empty(),
            loss: loss.filter(|_| waits_for.is_empty()),
            waits_for,
        })
    }

    /// As [`restore`](Self::restore), for the process that restores: a refusal is part of the outcome, and an error may pass.
    pub async fn answer_restore(self, order: order::Kind) -> Result<Outcome, AdminError> {
        match self.restore(order).await {
            Err(AdminError::Refused(refusal) | AdminError::Invalid(refusal)) => Ok(Outcome {
                refusal,
                ..Outcome::default()
            }),
            outcome => outcome,
        }
    }

    /// Carries out an order of a restore.
    pub async fn restore(self, order: order::Kind) -> Result<Outcome, AdminError> {
        let (node, mut outcome) = (self.node, Outcome::default());
        match order {
            order::Kind::Load(load) => outcome.loaded = Some(self.load(load).await?),
            order::Kind::Keys(it) => {
                let replies = it.keys.into_iter().map(|key| self.key(it.database, key));
                outcome.replies = futures::future::try_join_all(replies).await?;
            }
            order::Kind::ReadRestores(_) => {
                let metadata = node.metadata.read(node, CALL_TIME_MAX).await?;
                outcome.restores = closed_scopes::restores(&metadata.records);
            }
            order::Kind::SetRestore(set) => {
                let change = |records: &mut _| {
                    closed_scopes::set_restore(records, &set).map_err(AdminError::Refused)?;
                    let restores = closed_scopes::restores(records);
                    Ok((restores, closed_scopes::ended(records)))
                };
                (outcome.restores, outcome.ended) = self.change_metadata(change).await?;
            }
            order::Kind::CutOver(request) => {
                let change = |records: &mut _| {
                    closed_scopes::cut_over(records, &request);
                    Ok(closed_scopes::restores(records))
                };
                outcome.restores = self.change_metadata(change).await?;
            }
            order::Kind::ResetBackup(_) => drop(backups::change_continuous(node, |_| None).await?),
            order::Kind::AddUsers(mut added) => {
                added.users.retain(|name, _| closed_scopes::is_user(name));
                let add = |records: &mut closed_scopes::MetadataEntries| {
                    records.extend(added.users.clone());
                    crate::secrets::close_default_user(records, None);
                    let more = u32::from(settings::last_database(records)) + 2..=256;
                    if more.contains(&added.databases) {
                        let count = added.databases.to_string().into();
                        records.insert(settings::DATABASES.record_name(), count);
                    }
                    Ok(())
                };
                self.change_metadata(add).await?;
            }
            order::Kind::Confirm(fences) => self.confirm(fences).await?,
            order::Kind::Catalog(command) => {
                let Some(
                    kind @ (Kind::ReadTables(_)
                    | Kind::CreateTable(_)
                    | Kind::UpdateTable(_)
                    | Kind::RestoreTable(_)),
                ) = command.kind
                else {
                    return Err(AdminError::Invalid("a restore changes only tables".into()));
                };
                let reply = node.client.placement_once(kind, CALL_TIME_MAX).await?;
                (outcome.refusal, outcome.tables) = (reply.error, reply.tables);
            }
        }
        Ok(outcome)
    }

    /// Reads the digest of a key, or replaces the key, at most once. The failure of a write is its reply: other keys go on.
    async fn key(self, database: u32, key: Key) -> Result<Bytes, AdminError> {
        let db = self.node.layout().database(database);
        let db =
            db.ok_or_else(|| AdminError::Invalid(format!("there is no database {database}")))?;
        let (at, reads) = (record_key(db, &key.name), key.value.is_empty());
        let args = if reads {
            vec![InternalCommand::Digest.arg(), key.name]
        } else {
            let put = InternalCommand::PutIf.arg();
            vec![put, key.name, key.value, key.expected]
        };
        let command = encode_command(RespVersion::Resp2, db, &args);
        let command = RangeCommand::at(at, EvaluatorId::REDIS, reads, command);
        let client = self.node.client.within(LOAD_TIME_MAX);
        match client.command(command).await {
            Err(error) if !reads => Ok(reply::error(&error.to_string())),
            answer => Ok(RangeAnswer::decode(answer?).into_reply().1),
        }
    }

    /// fenced-gets-no-data: succeeds if each store has one revision of the metadata on its disk, or is fenced in that revision.
    async fn confirm(self, fences: bool) -> Result<(), AdminError> {
        let (node, metadata) = (self.node, &self.node.metadata);
        let fenced = closed_scopes::fenced(&metadata.read(node, CALL_TIME_MAX).await?.records);
        let silent = |who| AdminError::Unavailable(format!("{who} has not confirmed the closing"));
        let state = read_state(node).await?;
        let lacking = metadata.spread(node, &state.stores).await;
        let mut lacking = lacking.ok_or_else(|| silent("a majority of the stores".into()))?;
        lacking.retain(|store| !fenced.contains(store));
        if fences && !lacking.is_empty() {
            let fence = |records: &mut _| {
                for store in &lacking {
                    closed_scopes::set_fenced(records, *store, true);
                }
                Ok(())
            };
            self.change_metadata(fence).await?;
        }
        let first = lacking.first().map(|it| store_name(node, *it));
        first.map_or(Ok(()), |name| Err(silent(name)))
    }

    /// Ends the fence of this store, if it has one, and has all closings on its disk.
    pub(crate) async fn end_own_fence(self) -> Result<(), AdminError> {
        let (me, metadata) = (self.node.identity.store_id(), &self.node.metadata);
        if !closed_scopes::fenced(&metadata.latest().records).contains(&me) {
            return Ok(());
        }
        let end = |records: &mut _| {
            if metadata.durable().records == *records {
                closed_scopes::set_fenced(records, me, false);
            }
            Ok(())
        };
        self.change_metadata(end).await
    }

    async fn load(self, mut load: Load) -> Result<Loaded, AdminError> {
        if is_planted("stale_load_taken") {
            let first = self.node.backups.closed.restores().pop_first();
            load.owner = first.map_or(0, |it| it.1.owner);
        }
        let reply = match load.kind {
            Some(load::Kind::Read(_) | load::Kind::Get(_)) => self.read(&load).await?,
            _ => {
                let written = self.node.world.timeout(LOAD_TIME_MAX, self.write(&load));
                let late = || format!("a load has no answer after {LOAD_TIME_MAX:?}");
                written.await.ok_or_else(|| AdminError::Unknown(late()))??
            }
        };
        Loaded::decode(reply).map_err(|error| AdminError::Unknown(error.to_string()))
    }

    async fn read(self, load: &Load) -> Result<Bytes, AdminError> {
        let start = load.span.clone().unwrap_or_default().start;
        let read = RangeCommand::at(start, EvaluatorId::LOAD, true, load.encode_to_vec().into());
        Ok(self.node.client.within(LOAD_TIME_MAX).command(read).await?)
    }

    /// load-has-a-term: a new leader may have missed a change of the owner. So a load is valid only in a term that had begun before range 1
    /// confirmed its owner. If a later owner's load comes first, it does so in that same term, and so the leader knows that owner.
    async fn write(self, load: &Load) -> Result<Bytes, AdminError> {
        let (node, start) = (self.node, load.span.clone().unwrap_or_default().start);
        let began = node.world.uptime();
        let body = RequestBody::Command {
            evaluator: EvaluatorId::LOAD,
            read_only: false,
            command: load.encode_to_vec().into(),
        };
        loop {
            let route = node.client.route(RouteTarget::Key(&start));
            let leader = route.and_then(|route| {
                let hint = route.leader.filter(|hint| hint.term > 0)?;
                Some(RequestTarget {
                    range: route.range.id,
                    version: route.range.epoch.version,
                    store: hint.store,
                    term: hint.term,
                })
            });
            let metadata = node.metadata.read(node, CALL_TIME_MAX).await?;
            // A fenced leader must not even count: it may take a client's write after it has found the scope empty.
            let fenced = closed_scopes::fenced(&metadata.records);
            if let Some(asked) = leader.filter(|it| !fenced.contains(&it.store)) {
                let restores = closed_scopes::restores(&metadata.records);
                let counts = matches!(load.kind, Some(load::Kind::Count(_)));
                if !counts && !restores.values().any(|it| it.owner == load.owner) {
                    return Err(AdminError::Unavailable(
                        "the owner of this load has been replaced".into(),
                    ));
                }
                let (sink, response) = crate::responses::once();
                let request = request(asked.range, asked.version, asked.term, body.clone());
                node.stores.send(asked.store, request, &sink, 0);
                match response.await {
                    Ok(reply) => return Ok(reply),
                    Err(error @ (RequestError::OutcomeUnknown(_) | RequestError::Invalid(_))) => {
                        return Err(error.into());
                    }
                    Err(error) if node.cache.on_error(&asked, &error) => continue,
                    // The reason, such as a full disk, reaches the administrator.
                    Err(error) if node.world.since(began) > CALL_TIME_MAX => {
                        return Err(error.into());
                    }
                    Err(_) => {}
                }
            }
            node.world.sleep(POLL_INTERVAL).await;
            // An empty read finds the leader.
            node.stores.want_route(&start);
            let mut empty = load.clone();
            empty.kind = Some(load::Kind::Get(Bytes::new()));
            self.read(&empty).await?;
        }
    }
}

/// The backups, as this node has last heard of them; `None` = there never was one.
pub fn backup_info(node: &Node) -> Option<BackupInfo> {
    let status = node.backups.status();
    let age_ms = status.age_ms(node.time_ms())?;
    let continuous = status.continuous.as_ref();
    let shipped = continuous.and_then(|it| it.points.as_ref());
    let points = status.newest().or(shipped)?;
    let verified_ms = points.verification.map(|it| it.time_ms);
    let unverified_since_ms = verified_ms.or(continuous.map(|it| it.since_ms));
    Some(BackupInfo {
        target: points.target.clone(),
        store: continuous.map(|it| it.store),
        oldest_ms: Some(points.oldest_ms).filter(|ms| *ms != 0),
        newest_ms: Some(points.newest_ms).filter(|ms| *ms != 0),
        age_ms,
        gaps_ms: points
            .gaps
            .iter()
            .map(|(from, to)| (*from, *to))
            .filter(|it| it.1 > points.oldest_ms)
            .collect(),
        verified_ms,
        verified_percent: points.verification.map_or(0, |it| it.percent),
        verification_age_ms: unverified_since_ms.map_or(age_ms, |ms| node.time_ms().abs_diff(ms)),
        incident: continuous
            .filter(|it| node.time_ms().abs_diff(it.incident_ms) < INCIDENT_SHOWN_MS)
            .map(|it| it.incident.clone()),
        failure: continuous
            .and_then(|it| unless_empty(it.failure.clone()))
            .or_else(|| node.jobs.failure()),
    })
}

fn unless_empty(text: String) -> Option<String> {
    Some(text).filter(|it| !it.is_empty())
}

/// The restores and imports that this node heeds.
pub fn restore_infos(node: &Node) -> Vec<RestoreInfo> {
    let info = |(into, restore): (String, Restore)| RestoreInfo {
        into,
        heard_ms_ago: silent_ms(&restore, node.time_ms()),
        import: restore.import.map(|import| ImportInfo {
            phase: import.phase().as_str_name().to_lowercase(),
            keys: import.keys,
            lag_bytes: import.lag_bytes,
            lag_ms: import.lag_ms,
            differences: import.differences,
            failure: unless_empty(import.failure),
        }),
        what: restore.what,
        point_ms: restore.point_ms,
        is_standby: restore.standby.is_some(),
        lag_ms: restore.standby.as_ref().map(|it| match it.reached_ms {
            0 => node.time_ms().saturating_sub(restore.point_ms),
            reached_ms => node.time_ms().saturating_sub(reached_ms),
        }),
        failure: restore.standby.and_then(|it| unless_empty(it.failure)),
    };
    let restores = node.backups.closed.restores();
    restores.into_iter().map(info).collect()
}
