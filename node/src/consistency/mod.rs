//! Compares the replicas of each range, and replaces those that differ or have a damaged file, like CockroachDB's consistency checker.
//! `docs/design/consistency.md` has the design and its invariants.
//!
//! The leader of range 1 does it, one range at a time. It takes the next sweep from the [`record`], has the range's replicas [`compare`]
//! their checksums, reports what differs, and [`rebuild`]s that. Each store gives its checksums, and asks for a sweep if it finds a
//! damaged file by itself.

pub mod compare;
mod rebuild;
pub mod record;

use crate::activity::history::RangeEvent;
use crate::client::Target;
use crate::operator::failure::Failure;
use crate::operator::ranges::no_range;
use crate::operator::stores::store_name;
use crate::Node;
use compare::Comparison;
use parking_lot::Mutex;
use rangekv_pd::config::Config;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::settings::REPLICA_REPAIR;
use rangekv_proto::{RangeDescriptor, RangeId, StoreId};
use rangekv_store::meta::spans;
use record::{Finding, FindingKind, FindingState, Record, Sweep};
use std::sync::Arc;
use std::time::Duration;

/// How often a node looks for work.
const LOOK: Duration = Duration::from_secs(1);
/// A range is left out after so many attempts in a row have failed.
const ATTEMPTS_MAX: u32 = 3;
/// A store with a damaged file asks for the next sweep after a pause, which doubles from the first of these to the second.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3_600));

/// See the module's documentation.
#[derive(Default)]
pub struct Consistency {
    /// As this node has last read them. The leader of range 1 reads them every second, except while it waits for a replacement.
    findings: Mutex<Vec<Finding>>,
}

impl Consistency {
    /// The open findings and the recent ones, oldest first.
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }
}

/// Has `range` checked, or all ranges, and returns how far that is. The check goes on while the call is repeated with the same `id`.
pub async fn check(node: &Node, range: Option<RangeId>, id: u64) -> Result<Sweep, Failure> {
    let bounds = range.map_or(Ok(Default::default()), |range| {
        let route = node.client.route(Target::Range(range));
        let range = &route.ok_or_else(|| no_range(range))?.range;
        Ok((hex(&range.start), hex(&range.end)))
    });
    let ask = |record: &mut Record| record.ask(id, bounds.clone(), node.time_ms());
    record::update(node, ask).await?
}

/// Releases pinned states, and has the replicas on a damaged file checked, until the process ends.
pub async fn watch_engine(node: Arc<Node>) {
    let (mut id, mut due, mut pause) = (None, Duration::ZERO, ASK_AGAIN.0);
    loop {
        node.world.sleep(LOOK).await;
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
        let bounds = (hex(&first.start), hex(&last.end));
        let ask = |record: &mut Record| record.ask(own, Ok(bounds.clone()), node.time_ms());
        match record::update(&node, ask).await.and_then(|sweep| sweep) {
            Ok(sweep) if sweep.done => {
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

/// Carries out the sweeps whenever this store leads range 1, until the process ends.
pub async fn run(node: Arc<Node>) {
    let mut failures = 0;
    loop {
        match step(&node, &mut failures).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::trace!(%error, "this store compares no replicas now"),
        }
        node.world.sleep(LOOK).await;
    }
}

/// The cluster's settings. Fails unless this store leads range 1.
async fn settings(node: &Node) -> Result<Config, Failure> {
    Ok(node
        .placement
        .inspect(|_, _, state| Config::of(state))
        .await?)
}

/// The settings, and the sweep that has its turn. It begins the one in the background if that is due.
async fn turn(node: &Node) -> Result<(Config, Option<Sweep>), Failure> {
    let config = settings(node).await?;
    let next = |record: &mut Record| record.next(&config, node.time_ms(), node.world.uptime());
    let sweep = record::update(node, next).await?;
    Ok((config, sweep))
}

/// Checks one range. Returns whether the next one may follow at once.
async fn step(node: &Node, failures: &mut u32) -> Result<bool, Failure> {
    let (config, Some(sweep)) = turn(node).await? else {
        *failures = 0;
        return Ok(false);
    };
    let key = unhex(&sweep.next).unwrap_or_default();
    let route = node.client.route(Target::Key(&key));
    let compared = match &route {
        Some(route) => compare::range(node, route.range.id, &key, sweep.id).await,
        None => {
            node.stores.want_route(&key);
            Err(Failure::Unavailable(format!(
                "no range is known at the key {:?}",
                sweep.next
            )))
        }
    };
    let (range, bytes, left_out) = match compared {
        Ok(None) => return Ok(true),
        Ok(Some(comparison)) => {
            report(node, sweep.id, &comparison).await?;
            mend(node, &comparison, &config).await?;
            let silent = comparison.silent.iter();
            let silent = silent.map(|(store, why)| format!("{}: {why}", store_name(node, *store)));
            let left_out = Vec::from_iter(silent).join("; ");
            (comparison.range, comparison.bytes, left_out)
        }
        Err(error) if *failures + 1 < ATTEMPTS_MAX => {
            *failures += 1;
            return Err(error);
        }
        Err(error) => {
            let range = route.map_or_else(RangeDescriptor::default, |it| it.range.clone());
            (range, 0, error.to_string())
        }
    };
    *failures = 0;
    if !left_out.is_empty() {
        tracing::info!(
            range = range.id.0,
            why = left_out,
            "not all replicas were compared"
        );
    }
    let passed =
        |record: &mut Record| record.pass(&sweep, (&range, bytes), &left_out, node.time_ms());
    record::update(node, passed).await?;
    Ok(true)
}

/// Records what a comparison has found, and closes the findings that it has not confirmed.
async fn report(node: &Node, sweep: u64, comparison: &Comparison) -> Result<(), Failure> {
    let (range, now_ms) = (&comparison.range, node.time_ms());
    let finding = |(store, (kind, facts)): (&StoreId, &(FindingKind, String))| Finding {
        range: range.id.0,
        store: store.0,
        kind: *kind,
        facts: facts.clone(),
        state: FindingState::Open,
        waits_for: "its replacement".into(),
        found_ms: now_ms,
        closed_ms: None,
        start: hex(&range.start),
        end: hex(&range.end),
    };
    let found = Vec::from_iter(comparison.wrong.iter().map(finding));
    let is_gone = |store| range.replica_on(store).is_none() || comparison.is_sound(store);
    let note = |record: &mut Record| {
        record.amend(range, |it| {
            if is_gone(StoreId(it.store)) {
                it.close(FindingState::Gone, now_ms);
            }
        });
        Vec::from_iter(found.iter().filter(|it| record.add(sweep, it)))
    };
    for new in record::update(node, note).await? {
        let (store, facts) = (store_name(node, StoreId(new.store)), &new.facts);
        tracing::error!(range = new.range, store, facts, "a replica {}", new.kind);
        node.shared.metrics.findings.increment();
        node.activity.note(RangeEvent::Mismatch, range.id);
    }
    Ok(())
}

/// Replaces the wrong replicas, one at a time, or records why not.
async fn mend(node: &Node, comparison: &Comparison, config: &Config) -> Result<(), Failure> {
    let range = &comparison.range;
    for (store, (kind, _)) in &comparison.wrong {
        let name = store_name(node, *store);
        let refuse = |why: String| Err(Failure::Refused(why));
        let outcome = if *kind == FindingKind::DamagedStore {
            refuse(format!("a person: `rangekv ctl store replace {name} NEW`"))
        } else if !range
            .replicas
            .iter()
            .any(|it| comparison.is_source(it.store))
        {
            // repaired-from-a-whole-source
            refuse("a person: no replica is known to be right in all of the range".into())
        } else if !config.is_on(REPLICA_REPAIR.name) {
            refuse("`rangekv ctl config set replica-repair on`".into())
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
        let amend = |it: &mut Finding| match &outcome {
            _ if it.store != store.0 => {}
            Ok(()) => it.close(FindingState::Replaced, node.time_ms()),
            Err(why) => it.waits_for = why.to_string(),
        };
        record::update(node, |record| record.amend(range, amend)).await?;
    }
    Ok(())
}
