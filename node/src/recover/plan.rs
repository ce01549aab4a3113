//! Decides which survivor of each range lives on. A pure function of the surveys of all survivors.
//!
//! - Every member of a range without a survey must be named as lost. A store that was merely
//!   forgotten could still vote.
//! - A range is left alone if its survivors can elect a leader (`election.rs`).
//! - The survivor with the most advanced log is chosen: by the term of the last entry, then by its
//!   index, then a member before a removed replica, then by the smaller store id.
//! - A range has the newest bounds that any of its survivors knows.
//! - A range is not recovered if another range holds some of its keys in a greater version. It was
//!   split or merged meanwhile, and recovering it would give those keys two timelines.

use super::election::{RecoveryCandidate, awaiting_split, goes_on, is_superseded_by};
use super::survey::{FORMAT, StoreSurvey, SurveyedReplica};
use anyhow::Context;
use rangekv_proto::hex::hex;
use rangekv_proto::{PLACEMENT_RANGE, RangeDescriptor, RangeId, StoreId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The decisions for all survivors and ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// Always [`FORMAT`].
    pub format: u32,
    /// Cluster id, in hex.
    pub cluster: String,
    /// Names of the stores that are gone for good, by id.
    pub lost: BTreeMap<u64, String>,
    /// The greatest id of a range, replica or store that any survivor knows.
    pub highest_id: u64,
    /// The survivors for which the plan was made.
    pub stores: Vec<SurvivorStore>,
    /// The outcome for each range that a survivor holds.
    pub ranges: Vec<RangeRecoveryPlan>,
}

/// A survivor, as it was surveyed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivorStore {
    pub store: u64,
    pub name: String,
    /// Incarnation of the store's data directory, in hex.
    pub incarnation: String,
    /// [Fingerprint](StoreSurvey::fingerprint) of the store's survey.
    pub fingerprint: String,
}

/// The decision for one range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRecoveryPlan {
    pub range: u64,
    /// Plans have the name of release 0.2.0, and their ids depend on it.
    #[serde(rename = "fate")]
    pub outcome: RangeRecovery,
    /// Explanation for the administrator.
    pub why: String,
}

/// The outcome of the recovery for one range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RangeRecovery {
    /// The range is left alone: it can elect a leader, or other ranges have all its keys.
    Healthy,
    /// The replica on one store lives on as the only member. Those on other stores end.
    Recovered {
        /// Id of the store on which the range lives on.
        on: u64,
        /// Ids of the stores on which a replica ends.
        ends_on: Vec<u64>,
    },
    /// The range can't be recovered. It is left as it is, and is not served.
    Refused,
}

impl RecoveryPlan {
    /// A checksum that identifies the plan.
    pub fn id(&self) -> String {
        let json = serde_json::to_vec(self).expect("our own types serialise");
        format!("{:08x}", crc32fast::hash(&json))
    }

    /// The ranges that are recovered.
    pub fn recovered(&self) -> impl Iterator<Item = &RangeRecoveryPlan> {
        let recovered =
            |r: &&RangeRecoveryPlan| matches!(r.outcome, RangeRecovery::Recovered { .. });
        self.ranges.iter().filter(recovered)
    }
}

/// Makes the plan.
pub fn plan(surveys: &[StoreSurvey], lost: &[String]) -> anyhow::Result<RecoveryPlan> {
    let stores = check_surveys(surveys)?;
    let alive: BTreeSet<StoreId> = surveys.iter().map(StoreSurvey::store_id).collect();
    let lost = find_lost(lost, &stores, &alive)?;
    let mut ranges: BTreeMap<RangeId, Vec<RecoveryCandidate<'_>>> = BTreeMap::new();
    for store in surveys {
        for replica in &store.replicas {
            let found = RecoveryCandidate {
                store,
                replica,
                committed: replica.committed_range()?,
                last: replica.final_range()?,
            };
            let id = RangeId(replica.range);
            ranges.entry(id).or_default().push(found);
        }
    }
    let planned = decide_all(&ranges, &newest(surveys));
    for it in planned
        .iter()
        .filter(|it| it.outcome != RangeRecovery::Healthy)
    {
        check_members(
            it.range,
            &ranges[&RangeId(it.range)],
            &alive,
            &lost,
            &stores,
        )?;
    }
    let survivor = |s: &StoreSurvey| SurvivorStore {
        store: s.store,
        name: s.name.clone(),
        incarnation: s.incarnation.clone(),
        fingerprint: s.fingerprint(),
    };
    Ok(RecoveryPlan {
        format: FORMAT,
        cluster: surveys[0].cluster.clone(),
        lost,
        highest_id: surveys.iter().map(|s| s.highest_id).max().unwrap_or(0),
        stores: surveys.iter().map(survivor).collect(),
        ranges: planned,
    })
}

/// Checks that the surveys fit together. Returns the names of all stores that any of them knows.
fn check_surveys(surveys: &[StoreSurvey]) -> anyhow::Result<BTreeMap<u64, String>> {
    let mut stores = BTreeMap::new();
    let first = surveys.first().context("no surveys")?;
    let mut seen = BTreeSet::new();
    for survey in surveys {
        anyhow::ensure!(
            survey.format == FORMAT,
            "the survey of {} has format {}, this version knows {FORMAT}",
            survey.name,
            survey.format
        );
        anyhow::ensure!(
            survey.cluster == first.cluster,
            "{} belongs to cluster {}, {} to cluster {}",
            first.name,
            first.cluster,
            survey.name,
            survey.cluster
        );
        anyhow::ensure!(seen.insert(survey.store), "two surveys of {}", survey.name);
        anyhow::ensure!(
            surveys.iter().all(|it| !it.removed.contains(&survey.store)),
            "{} was removed from the cluster, and can't run again: leave its survey out, and add it to --lost",
            survey.name
        );
        stores.extend(survey.stores.clone());
    }
    Ok(stores)
}

/// A name stands for all stores that have had it and gave no survey: a machine that was replaced has a new id under its old name.
fn find_lost(
    lost: &[String],
    stores: &BTreeMap<u64, String>,
    alive: &BTreeSet<StoreId>,
) -> anyhow::Result<BTreeMap<u64, String>> {
    let mut found = BTreeMap::new();
    for word in lost {
        let is_name = stores.values().any(|name| name == word);
        let is_meant = |id: u64, name: &String| name == word || !is_name && id.to_string() == *word;
        let mut meant = stores.clone();
        meant.retain(|id, name| is_meant(*id, name));
        if meant.is_empty() {
            let known: Vec<&str> = stores.values().map(String::as_str).collect();
            anyhow::bail!(
                "--lost {word:?}: no store is called so; there are {}",
                known.join(", ")
            );
        }
        meant.retain(|id, _| !alive.contains(&StoreId(*id)));
        anyhow::ensure!(
            !meant.is_empty(),
            "--lost {word:?}: its survey is given, so it is not lost"
        );
        found.extend(meant);
    }
    Ok(found)
}

/// The descriptor with the newest bounds of each range, in the order of ids.
fn newest(surveys: &[StoreSurvey]) -> Vec<RangeDescriptor> {
    let replicas = surveys.iter().flat_map(|s| &s.replicas);
    let mut all = Vec::from_iter(replicas.flat_map(SurveyedReplica::final_range));
    all.sort_by_key(|d| (d.id, Reverse(d.epoch.version)));
    all.dedup_by_key(|d| d.id);
    all
}

/// The outcome for a range depends on whether its parent is served. So all are decided again until no more are served.
fn decide_all(
    ranges: &BTreeMap<RangeId, Vec<RecoveryCandidate<'_>>>,
    newest: &[RangeDescriptor],
) -> Vec<RangeRecoveryPlan> {
    let mut served = BTreeSet::new();
    loop {
        let (mut planned, before) = (Vec::new(), served.clone());
        for range in newest {
            let newer = newest.iter().filter(|d| is_superseded_by(range, d));
            let newer = Vec::from_iter(newer.cloned());
            let awaited = awaiting_split(range, ranges.values().flatten(), &before);
            let (outcome, why) = if !newer.is_empty() && uncovered(range, newer.clone()).is_empty()
            {
                let why = "it no longer exists, and other ranges have all its keys";
                (RangeRecovery::Healthy, why.into())
            } else {
                let decision = decide(&ranges[&range.id], &awaited, newer.first());
                served.extend((decision.0 != RangeRecovery::Refused).then_some(range.id));
                decision
            };
            planned.push(RangeRecoveryPlan {
                range: range.id.0,
                outcome,
                why,
            });
        }
        if served == before {
            return planned;
        }
    }
}

/// `newer` is a range that has got some of the keys.
fn decide(
    found: &[RecoveryCandidate<'_>],
    awaited: &BTreeSet<StoreId>,
    newer: Option<&RangeDescriptor>,
) -> (RangeRecovery, String) {
    let rank = |f: &&RecoveryCandidate<'_>| {
        let is_member = f.role_in(&f.last).is_some();
        (f.log_end(), is_member, Reverse(f.store.store))
    };
    let best = found.iter().max_by_key(rank).expect("found somewhere");
    if goes_on(found, awaited) {
        let replicas = best.last.replicas.len();
        let why = format!("a majority of its {replicas} replicas is left");
        return (RangeRecovery::Healthy, why);
    }
    if let Some(other) = newer {
        let why = format!("range {} holds keys of it in a later version", other.id);
        return (RangeRecovery::Refused, why);
    }
    if !best.replica.refused.is_empty() {
        let why = format!("{}: {}", best.store.name, best.replica.refused);
        return (RangeRecovery::Refused, why);
    }
    let stores = found.iter().map(|f| f.store.store);
    let SurveyedReplica {
        applied,
        committed,
        last,
        last_term,
        ..
    } = best.replica;
    let mut why = format!("its log ends with entry {last} of term {last_term}, applied {applied}");
    if last > committed {
        let count = last - committed;
        why += &format!("; {count} entries that are not known to be committed take effect");
    }
    if best.replica.splits {
        why += "; one of them cuts it in two, and the new half must be surveyed after a start";
    }
    let outcome = RangeRecovery::Recovered {
        on: best.store.store,
        ends_on: stores.filter(|s| *s != best.store.store).collect(),
    };
    (outcome, why)
}

/// Checks that every member of a range is either surveyed or given up as lost.
fn check_members(
    range: u64,
    found: &[RecoveryCandidate<'_>],
    alive: &BTreeSet<StoreId>,
    lost: &BTreeMap<u64, String>,
    stores: &BTreeMap<u64, String>,
) -> anyhow::Result<()> {
    let members = found
        .iter()
        .flat_map(|f| f.committed.replicas.iter().chain(&f.last.replicas));
    for member in members.map(|r| r.store) {
        let name = stores.get(&member.0).cloned();
        let name = name.unwrap_or_else(|| format!("store {member}"));
        anyhow::ensure!(
            alive.contains(&member) || lost.contains_key(&member.0),
            "range {range} has a replica on {name}, whose survey is missing: give it, or, if that \
             store is gone for good, say --lost {name}"
        );
    }
    Ok(())
}

/// Describes the plan for the administrator.
pub fn describe(plan: &RecoveryPlan, surveys: &[StoreSurvey]) -> String {
    let name = |id: u64| {
        let planned = plan.stores.iter().find(|s| s.store == id);
        planned.map_or(id.to_string(), |s| s.name.clone())
    };
    let lost = Vec::from_iter(plan.lost.values().map(String::as_str)).join(", ");
    let mut out = format!("cluster {}: {lost} gone for good\n", plan.cluster);
    let newest = newest(surveys);
    for range in &plan.ranges {
        let known = newest.iter().find(|d| d.id.0 == range.range);
        let bounds = known.map_or_default(|d| format!(" {}", span(&d.start, &d.end)));
        let outcome = match &range.outcome {
            RangeRecovery::Healthy => "left alone".into(),
            RangeRecovery::Recovered { on, ends_on } if ends_on.is_empty() => {
                format!("LOST ITS MAJORITY, lives on on {}", name(*on))
            }
            RangeRecovery::Recovered { on, ends_on } => {
                let ends = Vec::from_iter(ends_on.iter().map(|s| name(*s))).join(", ");
                format!(
                    "LOST ITS MAJORITY, lives on on {}, ends on {ends}",
                    name(*on)
                )
            }
            RangeRecovery::Refused => "LOST ITS MAJORITY, can't be recovered".into(),
        };
        out += &format!("range {}{bounds}: {outcome}: {}\n", range.range, range.why);
        for survey in surveys {
            for r in survey.replicas.iter().filter(|r| r.range == range.range) {
                out += &format!(
                    "    {}: replica {}, term {}, last entry {} of term {}, committed {}, applied {}\n",
                    survey.name, r.replica, r.term, r.last, r.last_term, r.committed, r.applied
                );
            }
        }
    }
    let gaps = gaps(surveys);
    for gap in &gaps {
        out += &format!("NOBODY HOLDS the keys {gap}: they are lost, and stay unserved\n");
    }
    if surveys.iter().flat_map(|s| &s.replicas).any(|r| r.splits) {
        out += "A log holds a split that is not applied, so a range may be missing here. If keys are not served when the \
             survivors run, stop them with SIGTERM and recover again.\n";
    }
    let recovered = plan.recovered().count();
    if recovered == 0 {
        let is_left_alone = |r: &RangeRecoveryPlan| r.outcome == RangeRecovery::Healthy;
        if gaps.is_empty() && plan.ranges.iter().all(is_left_alone) {
            return out + "nothing is to be recovered";
        }
        return out + "SOME KEYS STAY UNSERVED, and no range can be recovered from these stores";
    }
    out += &format!(
        "{recovered} ranges are recovered. What may be lost: every write to them that was \
         acknowledged and reached none of the survivors; their number is unknown. Writes that \
         were answered as \"outcome unknown\" may take effect."
    );
    if !plan.recovered().any(|r| r.range == PLACEMENT_RANGE.0) {
        out += " The registry (range 1) is not among them: when the survivors run, take each lost \
             store out by `rangekv ctl store remove`.";
    }
    let names = Vec::from_iter(plan.stores.iter().map(|s| s.name.as_str())).join(", ");
    out + &format!("\nApply this plan to every survivor ({names}) before any of them starts.")
}

/// The spans of keys that lie in no range of a survivor.
fn gaps(surveys: &[StoreSurvey]) -> Vec<String> {
    uncovered(&RangeDescriptor::default(), newest(surveys))
}

/// The spans of keys of `whole` that lie in none of `ranges`, all of which overlap it.
fn uncovered(whole: &RangeDescriptor, mut ranges: Vec<RangeDescriptor>) -> Vec<String> {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let (mut gaps, mut reached) = (Vec::new(), whole.start.clone());
    for range in ranges {
        if range.start > reached {
            gaps.push(span(&reached, &range.start));
        }
        if range.end.is_empty() {
            return gaps;
        }
        reached = reached.max(range.end);
    }
    if whole.contains(&reached) {
        gaps.push(span(&reached, &whole.end));
    }
    gaps
}

fn span(start: &[u8], end: &[u8]) -> String {
    match end {
        [] => format!("[{}, the end)", hex(start)),
        _ => format!("[{}, {})", hex(start), hex(end)),
    }
}

#[cfg(test)]
mod tests;
