//! `/health`, `/health/detailed` and `/ready`, for supervisors and load balancers.
//!
//! A store is healthy if its process can work: its worker makes progress and its disk accepts
//! writes. A store is ready if clients can use it. A healthy store is not ready while it waits for
//! its place in a cluster, until its replicas have caught up after a start, while its memory is short, after its certificate
//! has ended, while it reaches no other store, or while it is stopping. Replicas that fall behind later don't count here: under too much load every store may have some, and a
//! load balancer would be left without any store.
//!
//! These answers are about one process. `/health/detailed` also lists the cluster's [checks](rangekv_node::health), which don't change its status.
//!
//! Short memory doesn't make a store unhealthy, because supervisors restart unhealthy stores. Under
//! too much load, one restart would only pass the load on to the next store.

use super::answer::JsonResponse;
use super::snapshot::{StatusSnapshot, hint};
use axum::http::StatusCode;
use futures::future::join_all;
use rangekv_node::admin::raft_state::replica_status;
use rangekv_node::health::Severity;
use rangekv_node::health::checks::CERTIFICATE_ENDED;
use rangekv_pd::heartbeat::LaggingVoters;
use rangekv_proto::internal::ReplicaStatus;
use rangekv_proto::{PLACEMENT_RANGE, RangeId, StoreId};
use rangekv_runtime::running_node::RunningNode;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;

/// Greatest number of groups whose replicas are asked for their state, because each question costs
/// the worker time. The first ones by id are asked; the answer says how many were omitted.
const GROUPS_MAX: usize = 256;

/// The facts that decide whether a store is healthy and ready.
#[derive(Clone, Debug, Default)]
pub struct ReadinessState {
    /// Name of the store.
    pub node: String,
    /// Store id. `None` = the store has no place in a cluster yet.
    pub store: Option<u64>,
    /// Time since the process started.
    pub uptime_ms: u64,
    /// Whether the worker has not finished a step for seconds.
    pub stuck: bool,
    /// Why the store carries out deletions only; `None` = its disk has space.
    pub disk_full: Option<String>,
    /// Why the store refuses requests; `None` = it has enough memory.
    pub memory_short: Option<String>,
    /// Whether clients refuse the store's certificate, because it has ended.
    pub certificate_ended: bool,
    /// Whether the store reaches none of the others.
    pub isolated: bool,
    /// Whether the cluster has accepted this store since the process started.
    pub registered: bool,
    /// The store's replicas have yet to catch up, since the process started.
    pub catching_up: Option<LaggingVoters>,
    /// Number of ranges to which the store can route requests.
    pub ranges_known: usize,
    /// Whether the store was asked to stop.
    pub stopping: bool,
    /// Why the store waits for its place, if it was told.
    pub notice: Option<String>,
}

impl ReadinessState {
    /// The facts about a store that has its place in a cluster.
    pub fn of(node: &RunningNode, stopping: bool) -> ReadinessState {
        let (findings, state) = (node.health.findings(), &node.heartbeats.membership_state);
        ReadinessState {
            node: node.identity.name.clone(),
            store: Some(node.identity.store),
            uptime_ms: node.process.started.elapsed().as_millis() as u64,
            stuck: node.machine.is_stuck(),
            disk_full: node.disk.failure(),
            memory_short: node.stores.memory.failure(),
            certificate_ended: findings.iter().any(|it| *it.kind == CERTIFICATE_ENDED),
            isolated: node.is_isolated(),
            registered: state.registered.load(Ordering::Relaxed),
            catching_up: (!state.caught_up.load(Ordering::Relaxed)).then(|| *state.behind.lock()),
            ranges_known: node.cache.snapshot().cache.routes().len(),
            stopping,
            ..ReadinessState::default()
        }
    }

    /// Why the store can't work; empty = healthy.
    fn ailments(&self) -> Vec<String> {
        let stuck = "the worker is stuck, waiting for the disk or a core";
        let stuck = self.stuck.then(|| stuck.to_owned());
        stuck.into_iter().chain(self.disk_full.clone()).collect()
    }

    /// Why clients should not use the store; empty = ready.
    fn obstacles(&self) -> Vec<String> {
        let mut obstacles = self.ailments();
        obstacles.extend(self.memory_short.clone());
        if self.certificate_ended {
            obstacles.push("its certificate has ended".into());
        }
        if self.isolated {
            obstacles.push("it reaches none of the other stores".into());
        }
        match self.store {
            None => {
                let notice = self.notice.clone();
                let notice = notice.map_or_default(|n| format!(": {n}"));
                obstacles.push(format!("waits for its place in a cluster{notice}"));
            }
            Some(_) if !self.registered => {
                obstacles.push("the placement driver has not heard of it since its start".into());
            }
            Some(_) if self.ranges_known == 0 => obstacles.push("it knows no ranges".into()),
            Some(_) => match self.catching_up {
                None => {}
                Some(LaggingVoters::Unknown) => obstacles
                    .push("the placement driver has yet to hear how far its replicas are".into()),
                Some(LaggingVoters::Voters(count)) => {
                    obstacles.push(format!("it is catching up: {count} of its replicas lag"));
                }
            },
        }
        if self.stopping {
            obstacles.push("it is stopping".into());
        }
        obstacles
    }

    fn body(&self, good: &str, bad: &str, why: &[String]) -> Value {
        json!({
            "success": why.is_empty(),
            "message": if why.is_empty() { good } else { bad },
            "reasons": why,
            "node": self.node,
            "store": self.store,
            "uptime_ms": self.uptime_ms,
            "version": env!("CARGO_PKG_VERSION"),
        })
    }
}

/// `/health`, and `/health/detailed` of a store without a place in a cluster.
pub fn health(local_status: &ReadinessState) -> JsonResponse {
    let why = local_status.ailments();
    with_reasons(&why, &local_status.body("healthy", "unhealthy", &why))
}

/// `/ready`. With `strictly`, it is `/ready?strict=1` of that node, for load balancers. A node that is cut off or drained then fails.
pub fn ready(local_status: &ReadinessState, strictly: Option<&RunningNode>) -> JsonResponse {
    let mut why = local_status.obstacles();
    if let Some(node) = strictly {
        if node.is_cut_off() {
            why.push("it is cut off from the other stores".into());
        }
        if node.is_draining(node.identity.store_id()) {
            why.push("it is draining".into());
        }
    }
    with_reasons(&why, &local_status.body("ready", "not ready", &why))
}

/// `/health/detailed`
pub async fn detailed(
    node: &RunningNode,
    local_status: &ReadinessState,
    snapshot: Option<&StatusSnapshot>,
) -> JsonResponse {
    let me = node.identity.store_id();
    let held: Vec<RangeId> = node.shared.routes().iter().map(|r| r.range.id).collect();
    let ask = |range| async move {
        let status = replica_status(node, range, me).await;
        group(range, &status.map_err(|error| error.to_string()))
    };
    // A stuck worker would answer none of them.
    let groups = if local_status.stuck {
        Vec::new()
    } else {
        join_all(held.iter().copied().take(GROUPS_MAX).map(ask)).await
    };
    let why = local_status.ailments();
    let health = snapshot.and_then(|s| s.overview.status.health);
    let good = match health {
        Some(Severity::Critical) => "this process works, but a check of the cluster is critical",
        _ => "healthy",
    };
    let mut body = local_status.body(good, "unhealthy", &why);
    let placement = groups.iter().find(|g| g["group"] == PLACEMENT_RANGE.0);
    let (leaders, movable) = node.led();
    let disk = &node.disk;
    let stores = node.book.all();
    let others = stores.keys().filter(|store| **store != me);
    let stream = |store: &StoreId| {
        json!({
            "store": store.0,
            "node": snapshot.map(|s| s.name(store.0)),
            "connected": node.stores.transport.is_connected(*store),
            "reach": snapshot.and_then(|s| s.store(store.0)).map(hint),
        })
    };
    let details = json!({
        "health": health,
        "checks": snapshot.map(|s| &s.overview.status.checks),
        "node_id": node.identity.store,
        "cluster": format!("{:016x}", node.identity.cluster),
        "ready": local_status.obstacles().is_empty(),
        "replicas": held.len(),
        "leaders": leaders,
        "leaders_with_replicas_elsewhere": movable,
        "placement_leader": snapshot.map(StatusSnapshot::leader),
        "raft": placement,
        "groups": groups,
        "groups_omitted": held.len() - groups.len(),
        "worker": { "stuck": local_status.stuck },
        "disk": {
            "used_bytes": disk.used_bytes(),
            "free_bytes": disk.free_bytes(),
            "full": local_status.disk_full.is_some(),
        },
        "streams": Value::from_iter(others.map(stream)),
    });
    if let (Some(body), Value::Object(details)) = (body.as_object_mut(), details) {
        body.extend(details);
    }
    with_reasons(&why, &body)
}

fn group(id: RangeId, status: &Result<ReplicaStatus, String>) -> Value {
    match status {
        Err(error) => json!({ "group": id.0, "error": error }),
        Ok(status) => json!({
            "group": id.0,
            "role": status.role.to_lowercase(),
            "term": status.term,
            "leader": status.leader.as_ref().map(|l| l.store),
            "commit": status.committed,
            "applied": status.applied,
            "lag": status.committed.saturating_sub(status.applied),
            "last_index": status.last_index,
        }),
    }
}

fn with_reasons(why: &[String], body: &Value) -> JsonResponse {
    let status = if why.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    JsonResponse::with_status(status, body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::{HeaderMap, Method};

    fn status(answer: JsonResponse) -> u16 {
        let response = answer.response(&Method::GET, &HeaderMap::new());
        response.status().as_u16()
    }

    #[test]
    fn what_makes_a_store_unhealthy_or_not_ready() {
        let well = ReadinessState {
            node: "n1".into(),
            store: Some(1),
            registered: true,
            ranges_known: 3,
            ..ReadinessState::default()
        };
        for (local_status, healthy, is_ready) in [
            (well.clone(), true, true),
            (
                ReadinessState {
                    stuck: true,
                    ..well.clone()
                },
                false,
                false,
            ),
            (
                ReadinessState {
                    disk_full: Some("the disk is almost full: 5 bytes are free".into()),
                    ..well.clone()
                },
                false,
                false,
            ),
            (
                ReadinessState {
                    memory_short: Some("memory is short: 350 of 400 MiB are in use".into()),
                    ..well.clone()
                },
                true,
                false,
            ),
            (
                ReadinessState {
                    store: None,
                    ..well.clone()
                },
                true,
                false,
            ),
            (
                ReadinessState {
                    registered: false,
                    ..well.clone()
                },
                true,
                false,
            ),
            (
                ReadinessState {
                    ranges_known: 0,
                    ..well.clone()
                },
                true,
                false,
            ),
            (
                ReadinessState {
                    catching_up: Some(LaggingVoters::Voters(17)),
                    ..well.clone()
                },
                true,
                false,
            ),
            (
                ReadinessState {
                    stopping: true,
                    ..well.clone()
                },
                true,
                false,
            ),
        ] {
            let code = |good| if good { 200 } else { 503 };
            assert_eq!(
                status(health(&local_status)),
                code(healthy),
                "{local_status:?}"
            );
            assert_eq!(
                status(ready(&local_status, None)),
                code(is_ready),
                "{local_status:?}"
            );
        }
    }

    #[test]
    fn a_store_whose_certificate_has_ended_is_not_ready() {
        let local_status = ReadinessState {
            store: Some(1),
            registered: true,
            ranges_known: 3,
            certificate_ended: true,
            ..ReadinessState::default()
        };
        assert_eq!(local_status.obstacles(), ["its certificate has ended"]);
        assert_eq!(status(health(&local_status)), 200);
    }

    #[test]
    fn the_words_of_the_answer() {
        let local_status = ReadinessState {
            node: "n1".into(),
            ..ReadinessState::default()
        };
        let body = local_status.body("healthy", "unhealthy", &[]);
        assert_eq!(
            (&body["success"], &body["message"]),
            (&json!(true), &json!("healthy"))
        );
        let waits = ReadinessState {
            notice: Some("wiped".into()),
            ..local_status
        }
        .obstacles();
        assert_eq!(waits, ["waits for its place in a cluster: wiped"]);
    }
}
