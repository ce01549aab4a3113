//! Compares the replicas of each range, and replaces those that differ or have a damaged file, like CockroachDB's consistency checker.
//! `docs/design/consistency.md` has the design and its invariants.
//!
//! The leader of range 1 does it, one range at a time. It takes the next check from the [`record`], has the range's replicas [`compare`]
//! their checksums, reports what differs, and [`rebuild`]s that. Each store gives its checksums, and asks for a check if it finds a
//! damaged file by itself.

pub mod compare;
mod rebuild;
pub mod record;

use crate::Node;
use crate::activity::history::RangeEvent;
use crate::admin::failure::AdminError;
use crate::admin::raft_state::{ask, has_voter};
use crate::admin::ranges::known_route;
use crate::admin::stores::store_name;
use crate::admin::{CALL_TIME_MAX, ClusterAdmin};
use crate::client::RouteTarget;
use compare::ReplicaComparison;
use parking_lot::Mutex;
use rangekv_pd::config::Config;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::internal::admin_command::Kind;
use rangekv_proto::settings::REPLICA_REPAIR;
use rangekv_proto::{RangeDescriptor, RangeId, StoreId};
use rangekv_store::meta::spans;
use record::{
    BACKGROUND, ConsistencyCheck, ConsistencyRecord, ReplicaFault, ReplicaFaultKind,
    ReplicaFaultState,
};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// What the finding of a difference waits for when its replica has been replaced.
const REPLACED: &str = "a check in which all replicas agree with its new records";
/// How often a node looks for work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A range is left out after so many attempts in a row have got no further: if none of it is compared, and if a part is.
const ATTEMPTS_MAX: (u32, u32) = (3, 30);
/// A store with a damaged file asks for the next check after a pause, which doubles from the first of these to the second.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3_600));

/// The state of the consistency checker, which compares the replicas of each range.
#[derive(Default)]
pub struct ConsistencyChecker {
    /// As this node has last read them. The leader of range 1 reads them every second, except while it waits for a replacement.
    findings: Mutex<Vec<ReplicaFault>>,
    /// The check for which this store has last read a span.
    last_check: AtomicU64,
}

impl ConsistencyChecker {
    /// The open findings and the recent ones, oldest first.
    pub fn findings(&self) -> Vec<ReplicaFault> {
        self.findings.lock().clone()
    }
}

/// The work on the range at which a check stands. It outlasts failed calls and the turns of other checks, but not this process.
#[derive(Default)]
struct RangeCheckProgress {
    /// Identifies the check, and its place.
    of: (u64, String),
    comparison: ReplicaComparison,
    /// The most bytes that an attempt has reached, and the attempts that have failed since.
    bytes_max: u64,
    failures: u32,
    /// The range is compared a second time, after a replacement.
    is_repeated: bool,
}

impl RangeCheckProgress {
    /// That of `check`, out of the work in the background and the work that somebody waits for.
    fn of<'a>(both: &'a mut [Self; 2], check: &ConsistencyCheck) -> &'a mut Self {
        let work = &mut both[usize::from(check.id != BACKGROUND)];
        let of = (check.unique_id(), check.next.clone());
        if work.of != of {
            *work = Self {
                of,
                ..Self::default()
            };
        }
        work
    }

    /// Counts a failed attempt. Returns whether another one follows.
    fn retries(&mut self) -> bool {
        if self.comparison.bytes > self.bytes_max {
            (self.bytes_max, self.failures) = (self.comparison.bytes, 0);
        }
        self.failures += 1;
        match self.bytes_max {
            0 => self.failures < ATTEMPTS_MAX.0,
            _ => self.failures < ATTEMPTS_MAX.1,
        }
    }
}

/// Has `range` checked, or all ranges, and returns how far that is. The check goes on while this call, or [`follow`], is repeated with the
/// same `id`. With `trust`, the replica of `range` on that store is right, whatever the others say. Fails if it has no voter there.
pub async fn check(
    node: &Node,
    range: Option<RangeId>,
    trust: Option<&str>,
    id: u64,
) -> Result<ConsistencyCheck, AdminError> {
    let trust = match trust {
        Some(name) => Some(ClusterAdmin::of(node).find(name, "").await?),
        None => None,
    };
    let new = || {
        let range = match range {
            Some(id) => known_route(node, id)?.range.clone(),
            None => RangeDescriptor::default(),
        };
        if let Some(store) = trust.filter(|it| !has_voter(&range, *it)) {
            let name = store_name(node, store);
            return Err(AdminError::Invalid(format!(
                "store {name} has no voter of range {}",
                range.id
            )));
        }
        Ok(ConsistencyCheck {
            trust: trust.map(|store| (range.id.0, store.0)),
            ..ConsistencyCheck::between(hex(&range.start), hex(&range.end))
        })
    };
    record::update(node, |record| record.ask(id, new(), node.time_ms())).await?
}

/// Keeps the [`check`] `id` going, and returns how far it is. Begins none: fails if it has ended because nobody asked.
pub async fn follow(node: &Node, id: u64) -> Result<ConsistencyCheck, AdminError> {
    let why =
        "the check has ended, because it was not asked about for half a minute; begin it again";
    let ended = || AdminError::Refused(why.into());
    record::update(node, |record| record.ask(id, Err(ended()), node.time_ms())).await?
}

/// Releases pinned states, and has the replicas on a damaged file checked, until the process ends.
pub async fn watch_engine(node: Arc<Node>) {
    let (mut id, mut due, mut pause) = (None, Duration::ZERO, ASK_AGAIN.0);
    loop {
        node.world.sleep(POLL_INTERVAL).await;
        node.shared.checksums.expire(node.world.now().mono_ns);
        let Some(damage) = node.engine.damage() else {
            (id, due, pause) = (None, Duration::ZERO, ASK_AGAIN.0);
            continue;
        };
        let mut hit = Vec::from_iter(node.shared.routes().into_iter().map(|it| it.range));
        hit.retain(|range| damage.is_permanent || damage.overlaps(&spans(range).all()));
        hit.sort_by(|a, b| a.start.cmp(&b.start));
        // One range is enough to report a store that must be replaced.
        let last = if damage.is_permanent {
            hit.first()
        } else {
            hit.last()
        };
        let Some((first, last)) = hit.first().zip(last).filter(|_| node.world.uptime() >= due)
        else {
            continue;
        };
        let own = *id.get_or_insert_with(|| node.world.random().max(1));
        let new = ConsistencyCheck::between(hex(&first.start), hex(&last.end));
        let ask = |record: &mut ConsistencyRecord| record.ask(own, Ok(new.clone()), node.time_ms());
        match record::update(&node, ask).await.and_then(|check| check) {
            Ok(check) if check.done => {
                (id, due) = (None, node.world.uptime() + pause);
                pause = ASK_AGAIN.1.min(pause * 2);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "the replicas on a damaged file are not checked yet")
            }
        }
    }
}

/// Carries out the checks whenever this store leads range 1, until the process ends.
pub async fn run(node: Arc<Node>) {
    let mut work = <[RangeCheckProgress; 2]>::default();
    loop {
        match step(&node, &mut work).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::trace!(%error, "this store compares no replicas now"),
        }
        node.world.sleep(POLL_INTERVAL).await;
    }
}

/// The cluster's settings. Fails unless this store leads range 1.
async fn settings(node: &Node) -> Result<Config, AdminError> {
    let config = node.placement.inspect(|_, _, state| Config::of(state));
    Ok(config.await?)
}

/// The settings, and the check that has its turn. It begins the one in the background if that is due.
async fn turn(node: &Node) -> Result<(Config, Option<ConsistencyCheck>), AdminError> {
    let config = settings(node).await?;
    let next =
        |record: &mut ConsistencyRecord| record.next(&config, node.time_ms(), node.world.uptime());
    let check = record::update(node, next).await?;
    Ok((config, check))
}

/// Checks one range. Returns whether the next one may follow at once.
async fn step(node: &Node, both: &mut [RangeCheckProgress; 2]) -> Result<bool, AdminError> {
    let (config, Some(check)) = turn(node).await? else {
        return Ok(false);
    };
    let work = RangeCheckProgress::of(both, &check);
    let key = unhex(&check.next).unwrap_or_default();
    let route = node.client.route(RouteTarget::Key(&key));
    let compared = match &route {
        Some(route) => {
            compare::range(node, (route.range.id, &key), &check, &mut work.comparison).await
        }
        None => {
            node.stores.want_route(&key);
            let why = format!("no range is known at the key {:?}", check.next);
            Err(AdminError::Unavailable(why))
        }
    };
    // A difference is recorded even if the range is never finished.
    if matches!(compared, Ok(true)) || !work.comparison.wrong.is_empty() {
        report(node, check.id, &work.comparison).await?;
    }
    let (range, bytes, skipped) = match (compared, route) {
        (Ok(false), _) => return Ok(true),
        (Ok(true), _) => {
            let (of, is_repeated) = (work.of.clone(), work.is_repeated);
            let comparison = std::mem::take(work).comparison;
            remove_copy_marks(node, &comparison).await;
            if mend(node, &comparison, &config).await? && !is_repeated {
                (work.of, work.is_repeated) = (of, true);
                return Ok(true);
            }
            let (id, silent) = (comparison.range.id, comparison.silent.iter());
            let silent = silent
                .map(|(store, why)| format!("range {id} on {} ({why})", store_name(node, *store)));
            let skipped = Vec::from_iter(silent).join("; ");
            (comparison.range, comparison.bytes, skipped)
        }
        (Err(error), _) if work.retries() => return Err(error),
        (Err(error), Some(route)) => {
            let skipped = format!("range {}: {error}", route.range.id);
            (route.range.clone(), 0, skipped)
        }
        (Err(error), None) => {
            let known = node.client.routes();
            let gap = gap(known.iter().map(|it| &it.range), &key);
            (gap, 0, error.to_string())
        }
    };
    if !skipped.is_empty() {
        tracing::info!(why = skipped, "not all replicas were compared");
    }
    let passed = |record: &mut ConsistencyRecord| {
        record.pass(&check, (&range, bytes), &skipped, node.time_ms())
    };
    record::update(node, passed).await?;
    Ok(true)
}

/// The keys from `key` up to the next one of the `known` ranges.
fn gap<'a>(known: impl Iterator<Item = &'a RangeDescriptor>, key: &[u8]) -> RangeDescriptor {
    let later = known.map(|it| &it.start).filter(|start| start[..] > *key);
    RangeDescriptor {
        start: key.to_vec().into(),
        end: later.min().cloned().unwrap_or_default(),
        ..RangeDescriptor::default()
    }
}

/// Records what a comparison has found, and closes the findings that it refutes.
async fn report(
    node: &Node,
    check_id: u64,
    comparison: &ReplicaComparison,
) -> Result<(), AdminError> {
    let (range, now_ms) = (&comparison.range, node.time_ms());
    let finding = |(store, (kind, facts)): (&StoreId, &(ReplicaFaultKind, String))| ReplicaFault {
        range: range.id.0,
        store: store.0,
        kind: *kind,
        facts: facts.clone(),
        state: ReplicaFaultState::Open,
        waits_for: match comparison.next {
            Some(_) => "a check of the rest of the range".into(),
            None => "its replacement".into(),
        },
        found_ms: now_ms,
        closed_ms: None,
        start: hex(&range.start),
        end: hex(&range.end),
    };
    let found = Vec::from_iter(comparison.wrong.iter().map(finding));
    let note = |record: &mut ConsistencyRecord| {
        record.amend(range, |it| match comparison.refutes(it) {
            true if it.waits_for == REPLACED => it.close(ReplicaFaultState::Replaced, now_ms),
            true => it.close(ReplicaFaultState::Gone, now_ms),
            false => {}
        });
        Vec::from_iter(found.iter().filter(|it| record.add(check_id, it)))
    };
    for new in record::update(node, note).await? {
        let (store, facts) = (store_name(node, StoreId(new.store)), &new.facts);
        tracing::error!(range = new.range, store, facts, "a replica {}", new.kind);
        node.shared.metrics.findings.increment();
        node.activity.note(RangeEvent::Mismatch, range.id);
    }
    Ok(())
}

/// Makes witnesses of the copies that were equal to all other replicas. The next check repeats what fails.
async fn remove_copy_marks(node: &Node, comparison: &ReplicaComparison) {
    let range = comparison.range.id;
    for (store, mark) in comparison.proven_copies() {
        let asked = ask(node, range, 0, store, Kind::RemoveCopyMark(mark));
        let reply = node.world.timeout(CALL_TIME_MAX, asked).await;
        if !matches!(reply, Some(Ok(_))) {
            let (range, store) = (range.0, store_name(node, store));
            tracing::info!(range, store, ?reply, "a replica keeps its copy mark");
        }
    }
}

/// Replaces the wrong replicas, one at a time, or records why not. Returns whether a replacement waits for a second comparison.
async fn mend(
    node: &Node,
    comparison: &ReplicaComparison,
    config: &Config,
) -> Result<bool, AdminError> {
    let (range, mut is_unproven) = (&comparison.range, false);
    let mut stores = range.replicas.iter().map(|it| it.store);
    let is_damaged = |store| {
        matches!(
            comparison.wrong.get(&store),
            Some((ReplicaFaultKind::Damaged, _))
        )
    };
    let is_damaged_everywhere = stores.clone().all(is_damaged);
    let has_source = stores.any(|it| comparison.is_source(it));
    for (store, (kind, _)) in &comparison.wrong {
        let name = store_name(node, *store);
        let refuse = |why: String| Err(AdminError::Refused(why));
        let outcome = if *kind == ReplicaFaultKind::DamagedStore {
            refuse(format!("a person: `rangekv ctl store replace {name} NEW`"))
        } else if is_damaged_everywhere {
            refuse("a person, because every replica has a damaged file: put one of these files back from a copy, or restore a backup".into())
        } else if !has_source {
            // repaired-from-a-whole-source
            refuse(format!(
                "a replica that is known to be right. Start the stores that are down, or choose one: `rangekv ctl range check {} --trust STORE`",
                range.id
            ))
        } else if !config.is_on(REPLICA_REPAIR.name) && comparison.trusted.is_none() {
            let moved = rebuild::move_leader(node, comparison).await;
            moved.and(refuse("`rangekv ctl config set replica-repair on`".into()))
        } else {
            rebuild::rebuild(node, comparison, *store).await
        };
        match &outcome {
            Ok(()) => tracing::info!(range = range.id.0, store = name, "a replica was replaced"),
            Err(why) => {
                tracing::warn!(range = range.id.0, store = name, waits_for = %why, "a replica is not replaced")
            }
        }
        // The next leader of range 1 begins this range again.
        settings(node).await?;
        let amend = |it: &mut ReplicaFault| match &outcome {
            _ if it.store != store.0 => {}
            // suspects-last: the source may itself have got a snapshot from this replica since it was compared.
            Ok(()) if it.is_difference() => it.waits_for = REPLACED.into(),
            Ok(()) => it.close(ReplicaFaultState::Replaced, node.time_ms()),
            Err(why) => it.waits_for = why.to_string(),
        };
        record::update(node, |record| record.amend(range, amend)).await?;
        is_unproven |= outcome.is_ok() && *kind != ReplicaFaultKind::Damaged;
    }
    Ok(is_unproven)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_work_on_a_range_outlasts_failures_and_other_checks() {
        let mut both = <[RangeCheckProgress; 2]>::default();
        let (background, asked) = (
            ConsistencyCheck::default(),
            ConsistencyCheck {
                id: 7,
                ..ConsistencyCheck::default()
            },
        );
        let retries =
            |work: &mut RangeCheckProgress| (0..99).take_while(|_| work.retries()).count();
        for bytes in [1, 2] {
            RangeCheckProgress::of(&mut both, &background)
                .comparison
                .bytes = bytes;
            assert_eq!(
                RangeCheckProgress::of(&mut both, &asked).comparison.bytes,
                0
            );
            assert_eq!(retries(RangeCheckProgress::of(&mut both, &background)), 29);
        }
        let moved_on = ConsistencyCheck::between("6d".into(), String::new());
        assert_eq!(retries(RangeCheckProgress::of(&mut both, &moved_on)), 2);
    }

    #[test]
    fn keys_without_a_route_are_skipped_up_to_the_next_range() {
        let known = ["a", "p", "x"].map(|start| RangeDescriptor {
            start: start.into(),
            ..RangeDescriptor::default()
        });
        assert_eq!(
            [b"m", b"z"].map(|key| gap(known.iter(), key).end),
            ["p", ""]
        );
    }
}
