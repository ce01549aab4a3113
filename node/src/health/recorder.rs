//! Records the [history](super::history) of health, keeps it in the file HEALTH, and exchanges it with the other nodes.
//!
//! The placement driver's leader records the status once a second. A node whose heartbeats get no answer records its own view, so an
//! outage of range 1 is recorded by all that are left. Each node records its own restarts and pauses.
//!
//! Invariants:
//! - saved-on-change: a node writes its file when its copy has changed, at its start and stop, and once a minute during an incident.
//!   A healthy cluster writes nothing. Release 0.2.0 ignores the file, and the loss of it harms no data.
//! - ends-only-what-it-judges: a node without a leader ends only the events that it has seen itself.

use super::checks::{NO_PLACEMENT_DRIVER, STORE_DOWN};
use super::cluster::last_heard;
use super::history::{HealthEvent, HealthHistory, PASSED_AFTER_MS};
use super::{FailingCheck, Severity};
use crate::Node;
use crate::admin::ClusterAdmin;
use crate::admin::failure::AdminError;
use crate::admin::history::connected;
use crate::admin::raft_state::known_leader;
use crate::admin::wire::{ClusterStatus, CtlCommand};
use crate::identity::{FORMAT, atomic_file};
use crate::units::duration;
use futures::future::{join_all, join4};
use parking_lot::Mutex;
use rangekv_proto::{PLACEMENT_RANGE, StoreId};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const KIND: &str = "health";
const EVERY: Duration = Duration::from_secs(1);
/// A process has yet to connect and to hear of the ranges in this time.
const STARTED_AFTER: Duration = Duration::from_secs(5);
/// Without news, a node compares its copy with the leader's this often.
const COMPARE_EVERY: Duration = Duration::from_secs(10);
/// A timer that is so late means that the process has not run.
const PAUSED_AFTER: Duration = Duration::from_secs(5);
/// See saved-on-change.
const SAVE_EVERY: Duration = Duration::from_secs(60);

/// A node's part in the history of health.
#[derive(Default)]
pub struct HealthRecorder {
    pub(super) history: Mutex<HealthHistory>,
    /// Set once the file is read.
    downtime: OnceLock<Downtime>,
    /// Whether the node has stopped in order. Locked while the file is written, so that no older copy replaces a newer one.
    is_stopped: Mutex<bool>,
    /// Whether the downtime is compared with the other nodes'. Until then, the next process takes it over.
    is_compared: AtomicBool,
    /// The placement driver's leader runs a release that records nothing.
    is_leader_old: AtomicBool,
}

/// The time before a process, in which its store did not run.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct Downtime {
    node: String,
    /// Its stop, or else its last write; 0 = this is its first start.
    from_ms: u64,
    until_ms: u64,
    is_orderly: bool,
}

/// The contents of the file HEALTH.
#[derive(Serialize, Deserialize)]
struct SavedHistory {
    cluster: u64,
    written_ms: u64,
    is_stopped: bool,
    /// The downtime before the writer, unless it was compared with the other nodes'.
    #[serde(default)]
    downtime: Option<Downtime>,
    events: Vec<HealthEvent>,
}

/// The question and the answer by which two nodes merge their copies.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub struct HistoryExchange {
    digest: u32,
    /// All if the copies are known to differ, or else the ongoing ones.
    events: Vec<HealthEvent>,
    downtime: Option<Downtime>,
}

impl HealthRecorder {
    /// Takes in the message of another node, if there is one, and returns the next message to it.
    pub fn answer(&self, other: Option<HistoryExchange>) -> HistoryExchange {
        let mut history = self.history.lock();
        let theirs = other.map(|it| {
            history.merge(it.events);
            it.digest
        });
        let digest = history.digest();
        let is_sent = |it: &&HealthEvent| it.is_ongoing || theirs.is_some_and(|it| it != digest);
        HistoryExchange {
            digest,
            events: history.events.iter().filter(is_sent).cloned().collect(),
            downtime: self.downtime.get().cloned(),
        }
    }
}

/// The history, with the news of the other nodes that answer. Ongoing events come first, and then the latest.
pub async fn events(node: &Node) -> Vec<HealthEvent> {
    synchronize(node).await;
    let mut events = node.health.recorder.history.lock().shown();
    events.sort_by_key(|it| (!it.is_ongoing, !it.began_ms));
    events
}

/// Records until the process ends. `last_write_ms` is when an earlier process last wrote to the store's data; `None` = there was none.
pub async fn run(node: Arc<Node>, last_write_ms: Option<u64>) {
    let is_restart = load(&node, last_write_ms).await;
    let find_stop = async {
        if is_restart {
            find_stop_of_cluster(&node).await;
            node.health.recorder.is_compared.store(true, Relaxed);
            save(&node, false).await;
        }
    };
    join4(observe(&node), find_stop, find_pauses(&node), share(&node)).await;
}

/// Records when the process was frozen. If all were, nobody else has seen that.
async fn find_pauses(node: &Node) {
    loop {
        let before = node.world.uptime();
        node.world.sleep(EVERY).await;
        let pause = node.world.since(before).saturating_sub(EVERY);
        if pause >= PAUSED_AFTER {
            let began_ms = node.time_ms().saturating_sub(pause.as_millis() as u64);
            let what = "did not run: its process or machine was frozen or starved";
            let event = own_event(node, "node-paused", Severity::Urgent, what, began_ms);
            node.health.recorder.history.lock().merge([event]);
        }
    }
}

/// An event of this node that ends now. `what` follows its name.
fn own_event(
    node: &Node,
    check: &str,
    severity: Severity,
    what: &str,
    began_ms: u64,
) -> HealthEvent {
    let (name, span_ms) = (&node.identity.name, (began_ms, node.time_ms()));
    HealthEvent {
        store: Some(node.identity.store),
        nodes: [name.clone()].into(),
        ..HealthEvent::new(check, severity, &format!("{name} {what}"), span_ms)
    }
}

/// Notes that this process stops in order.
pub async fn note_stop(node: &Arc<Node>) {
    // Otherwise the file has not been read yet.
    if node.health.recorder.downtime.get().is_some() {
        save(node, true).await;
    }
}

/// Reads the file, and records the restart. Returns whether this is one.
async fn load(node: &Node, last_write_ms: Option<u64>) -> bool {
    let files = node.membership.files.clone();
    let read = move || atomic_file::read_expendable::<SavedHistory>(&*files, KIND, FORMAT);
    let saved = node.world.blocking(read).await.unwrap_or(Ok(None));
    let saved =
        saved.inspect_err(|error| tracing::warn!(%error, "the history of health is not read"));
    let saved = saved
        .ok()
        .flatten()
        .filter(|it| it.cluster == node.identity.cluster);
    let (name, recorder) = (&node.identity.name, &node.health.recorder);
    let until_ms = node.time_ms();
    let written_ms = saved.as_ref().map(|it| it.written_ms);
    let from_ms = last_write_ms.max(written_ms).unwrap_or(0).min(until_ms);
    let is_stopped = saved.as_ref().map(|it| it.is_stopped);
    let (check, severity, what, began_ms) = match is_stopped {
        Some(true) => (
            "node-restarted",
            Severity::Warning,
            "was stopped in order, and started again".into(),
            from_ms,
        ),
        Some(false) => {
            let since = duration(until_ms - from_ms);
            let what = format!(
                "was started after a crash, a kill or a loss of power, {since} after its last write"
            );
            ("node-crashed", Severity::Urgent, what, until_ms)
        }
        None => (
            "node-restarted",
            Severity::Warning,
            "was started again".into(),
            until_ms,
        ),
    };
    let restart = last_write_ms.map(|_| own_event(node, check, severity, &what, began_ms));
    let earlier = saved.as_ref().and_then(|it| it.downtime.clone());
    let events = saved.into_iter().flat_map(|it| it.events).chain(restart);
    recorder.history.lock().merge(events);
    recorder.downtime.get_or_init(|| Downtime {
        node: name.clone(),
        from_ms: earlier.as_ref().map_or(from_ms, |it| it.from_ms),
        until_ms,
        is_orderly: earlier.map_or(is_stopped == Some(true), |it| it.is_orderly),
    });
    last_write_ms.is_some()
}

/// Writes the file, and returns whether it has.
async fn save(node: &Arc<Node>, is_last: bool) -> bool {
    let this = node.clone();
    let write = move || {
        let recorder = &this.health.recorder;
        let mut is_stopped = recorder.is_stopped.lock();
        *is_stopped |= is_last;
        let is_open = |it: &&Downtime| it.from_ms > 0 && !recorder.is_compared.load(Relaxed);
        let saved = SavedHistory {
            cluster: this.identity.cluster,
            written_ms: this.time_ms(),
            is_stopped: *is_stopped,
            downtime: recorder.downtime.get().filter(is_open).cloned(),
            events: recorder.history.lock().events.clone(),
        };
        // A disk that is full or hangs has checks of its own.
        atomic_file::write(&*this.membership.files, KIND, FORMAT, &saved)
            .inspect_err(|error| tracing::debug!(%error, "the history of health is not saved"))
    };
    matches!(node.world.blocking(write).await, Ok(Ok(())))
}

/// The placement driver's leader, if it answers this node's heartbeats.
fn answering_leader(node: &Node) -> Option<StoreId> {
    let interval_ms = node.heartbeats.state.lock().config().heartbeat_interval_ms;
    let answers = node.heartbeats.silence() < Duration::from_millis(interval_ms) + EVERY;
    Some(
        known_leader(node, PLACEMENT_RANGE)
            .filter(|_| answers)?
            .store,
    )
}

/// Records the status, whenever no other node does that for this one.
async fn observe(node: &Node) {
    let (recorder, member) = (&node.health.recorder, &node.heartbeats.membership_state);
    let mut observer = StatusObserver::default();
    node.world.sleep(STARTED_AFTER).await;
    while !member.stopping.load(Relaxed) {
        let is_left_to_leader = answering_leader(node)
            .is_some_and(|it| it != node.identity.store_id())
            && !recorder.is_leader_old.load(Relaxed);
        // The founders of a cluster wait for each other, which is no outage.
        let is_founding = node.heartbeats.silence() == Duration::MAX
            && recorder.downtime.get().is_some_and(|it| it.from_ms == 0);
        if is_left_to_leader || is_founding {
            observer = StatusObserver::default();
        } else if let Ok(status) = ClusterAdmin::of(node).status().await {
            observer.record(node, &status);
        }
        node.world.sleep(EVERY).await;
    }
}

/// The state of a node between two samples of the status.
#[derive(Default)]
struct StatusObserver {
    /// The leader that has judged the status, and since when, in monotonic ms.
    leader: Option<(u64, u64)>,
    /// The checks of the last sample.
    last: Vec<HealthEvent>,
}

impl StatusObserver {
    fn record(&mut self, node: &Node, status: &ClusterStatus) {
        let (now_ms, mono_ms) = (node.time_ms(), node.world.now_ms());
        if self.leader.map(|it| it.0) != status.placement_leader {
            self.leader = status.placement_leader.map(|it| (it, mono_ms));
        }
        let sample = Vec::from_iter(status.checks.iter().map(|it| event_of(it, status, now_ms)));
        let mut failing = std::mem::replace(&mut self.last, sample);
        // Many checks fail for one sample while stores return or leaders change.
        failing.retain(|it| self.last.iter().any(|again| again.is_like(it)));
        let observer = self.leader.is_none().then_some(node.identity.store);
        for it in &mut failing {
            (it.observer, it.until_ms) = (observer, it.until_ms.max(now_ms));
        }
        // ends-only-what-it-judges
        let judges = |it: &HealthEvent| match self.leader {
            Some((_, since_ms)) => mono_ms >= since_ms + PASSED_AFTER_MS,
            None => it.observer == observer,
        };
        node.health
            .recorder
            .history
            .lock()
            .observe(now_ms, failing, judges);
    }
}

fn event_of(check: &FailingCheck, status: &ClusterStatus, now_ms: u64) -> HealthEvent {
    let store = status.stores.iter().find(|it| Some(it.id) == check.store);
    let silent_ms = store
        .filter(|_| check.name == STORE_DOWN.name)
        .and_then(|it| it.heartbeat_age_ms);
    let facts = silent_ms.map_or(check.facts.clone(), |ms| {
        check.facts.replace(&last_heard(ms), "")
    });
    let lacks_stores =
        store.is_none() && (!check.ranges.is_empty() || check.name == NO_PLACEMENT_DRIVER.name);
    let down = status
        .stores
        .iter()
        .filter(|it| lacks_stores && it.state == "down");
    let span_ms = (now_ms.saturating_sub(silent_ms.unwrap_or(0)), now_ms);
    HealthEvent {
        store: check.store,
        is_ongoing: true,
        nodes: down.chain(store).map(|it| it.name.clone()).collect(),
        ..HealthEvent::new(&check.name, check.severity, &facts, span_ms)
    }
}

/// Saves this node's copy when it has changed, and exchanges it: once a second while there is news or an incident.
async fn share(node: &Arc<Node>) {
    let history = &node.health.recorder.history;
    let (mut saved, mut shared) = ((None, Duration::ZERO), (None, Duration::ZERO));
    let is_incident = |it: &HealthEvent| it.is_ongoing && it.severity >= Severity::Urgent;
    loop {
        let (digest, now) = (Some(history.lock().digest()), node.world.uptime());
        let has_incident = history.lock().events.iter().any(is_incident);
        let is_due = saved.0 != digest || has_incident && now >= saved.1 + SAVE_EVERY;
        if is_due && save(node, false).await {
            saved = (digest, now);
        }
        if shared.0 != digest || has_incident || now >= shared.1 + COMPARE_EVERY {
            shared = (synchronize(node).await.then_some(digest).flatten(), now);
        }
        node.world.sleep(EVERY).await;
    }
}

/// Exchanges the history with the leader, or else with all nodes that are connected. Returns whether there is a leader.
async fn synchronize(node: &Node) -> bool {
    let leader = answering_leader(node);
    let answer = match leader {
        Some(leader) if leader == node.identity.store_id() => Ok(None),
        Some(leader) => exchange(node, leader).await,
        None => Err(AdminError::Unavailable("there is no leader".into())),
    };
    let is_old = matches!(answer, Err(AdminError::Refused(_)));
    node.health.recorder.is_leader_old.store(is_old, Relaxed);
    if answer.is_err() {
        // A node that does not answer is asked again the next time.
        join_all(connected(node).into_iter().map(|it| exchange(node, it))).await;
    }
    answer.is_ok() || is_old
}

/// Merges this node's copy and that of `store`, and returns the downtime of that store.
async fn exchange(node: &Node, store: StoreId) -> Result<Option<Downtime>, AdminError> {
    let ask = |known| {
        ClusterAdmin::of(node)
            .ask_store::<HistoryExchange>(store, CtlCommand::NodeHealthHistory { known })
    };
    let recorder = &node.health.recorder;
    let answer = ask(recorder.answer(None)).await?;
    let (theirs, downtime) = (answer.digest, answer.downtime.clone());
    let own = recorder.answer(Some(answer));
    if own.digest != theirs {
        recorder.answer(Some(ask(own).await?));
    }
    Ok(downtime)
}

/// Once the cluster is back, records the time in which none of the connected nodes ran, if there was one.
async fn find_stop_of_cluster(node: &Node) {
    while answering_leader(node).is_none() {
        node.world.sleep(EVERY).await;
    }
    // A node of release 0.2.0 never answers, and may have run all the time.
    for _ in 0..5 {
        node.world.sleep(2 * EVERY).await;
        let others = join_all(connected(node).into_iter().map(|it| exchange(node, it))).await;
        let own = node.health.recorder.downtime.get().cloned();
        let all = others.into_iter().map(|it| it.ok().flatten()).chain([own]);
        if let Some(all) = all.collect::<Option<Vec<Downtime>>>() {
            return node.health.recorder.history.lock().merge(common_stop(&all));
        }
    }
}

fn common_stop(all: &[Downtime]) -> Option<HealthEvent> {
    let last = all.iter().max_by_key(|it| it.from_ms)?;
    let until_ms = all.iter().map(|it| it.until_ms).min()?;
    let facts = if last.is_orderly {
        "all nodes were stopped"
    } else {
        "all nodes were down, at the earliest since the last write of any of them"
    };
    (last.from_ms < until_ms).then(|| HealthEvent {
        is_upper_bound: !last.is_orderly,
        nodes: all.iter().map(|it| it.node.clone()).collect(),
        ..HealthEvent::new(
            "cluster-stopped",
            Severity::Critical,
            facts,
            (last.from_ms, until_ms),
        )
    })
}
