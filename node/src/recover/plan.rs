//! Decides which survivor of each range lives on. A pure function of the surveys of all survivors.
//!
//! - Every member of a range without a survey must be named as lost. A store that was merely
//!   forgotten could still vote.
//! - A range is left alone if it can elect a leader, judging by the members that any of its
//!   survivors knows to be committed.
//! - The survivor with the most advanced log is chosen: by the term of the last entry, then by its
//!   index, then by the smaller store id.
//! - A range is not recovered if another range holds some of its keys in a greater version. It was
//!   split or merged meanwhile, and recovering it would give those keys two timelines.

use super::survey::{StoreSurvey, SurveyedReplica, FORMAT};
use anyhow::Context;
use rangekv_proto::hex::hex;
use rangekv_proto::{RangeDescriptor, StoreId, PLACEMENT_RANGE};
use rangekv_store::recover::has_quorum;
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
    pub stores: Vec<PlannedStore>,
    /// The outcome for each range that a survivor holds.
    pub ranges: Vec<PlannedRange>,
}

/// A survivor, as it was surveyed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedStore {
    pub store: u64,
    pub name: String,
    /// Incarnation of the store's data directory, in hex.
    pub incarnation: String,
    /// [Fingerprint](StoreSurvey::fingerprint) of the store's survey.
    pub fingerprint: String,
}

/// The decision for one range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedRange {
    pub range: u64,
    /// Plans have the name of release 0.2.0, and their ids depend on it.
    #[serde(rename = "fate")]
    pub outcome: RangeOutcome,
    /// Explanation for the administrator.
    pub why: String,
}

/// The outcome of the recovery for one range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RangeOutcome {
    /// The range can elect a leader, and is left alone.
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
    pub fn recovered(&self) -> impl Iterator<Item = &PlannedRange> {
        let recovered = |r: &&PlannedRange| matches!(r.outcome, RangeOutcome::Recovered { .. });
        self.ranges.iter().filter(recovered)
    }
}

/// One surviving replica of a range.
struct RecoveryCandidate<'a> {
    store: &'a StoreSurvey,
    replica: &'a SurveyedReplica,
    committed: RangeDescriptor,
    last: RangeDescriptor,
}

/// Makes the plan.
pub fn plan(surveys: &[StoreSurvey], lost: &[String]) -> anyhow::Result<RecoveryPlan> {
    let stores = check_surveys(surveys)?;
    let alive: BTreeSet<StoreId> = surveys.iter().map(StoreSurvey::store_id).collect();
    let lost = find_lost(lost, &stores, &alive)?;
    let mut ranges: BTreeMap<u64, Vec<RecoveryCandidate<'_>>> = BTreeMap::new();
    for store in surveys {
        for replica in &store.replicas {
            let found = RecoveryCandidate {
                store,
                replica,
                committed: replica.committed_range()?,
                last: replica.final_range()?,
            };
            ranges.entry(replica.range).or_default().push(found);
        }
    }
    // The newest known descriptor of each range.
    let newest = ranges
        .values()
        .filter_map(|found| found.iter().max_by_key(|f| f.last.epoch.version));
    let newest = Vec::from_iter(newest.map(|f| f.last.clone()));
    let mut planned = Vec::new();
    for (range, found) in &ranges {
        let (outcome, why) = decide(found, &alive, &newest);
        if outcome != RangeOutcome::Healthy {
            check_members(*range, found, &alive, &lost, &stores)?;
        }
        planned.push(PlannedRange {
            range: *range,
            outcome,
            why,
        });
    }
    let survivor = |s: &StoreSurvey| PlannedStore {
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

fn decide(
    found: &[RecoveryCandidate<'_>],
    alive: &BTreeSet<StoreId>,
    newest: &[RangeDescriptor],
) -> (RangeOutcome, String) {
    if let Some(able) = found.iter().find(|f| has_quorum(&f.committed, alive)) {
        let voters = able.committed.replicas.len();
        let why = format!("a majority of its {voters} replicas is left");
        return (RangeOutcome::Healthy, why);
    }
    let rank =
        |f: &&RecoveryCandidate<'_>| (f.replica.last_term, f.replica.last, Reverse(f.store.store));
    let best = found.iter().max_by_key(rank).expect("found somewhere");
    let superseded = newest.iter().find(|d| {
        d.id != best.last.id && d.overlaps(&best.last) && d.epoch.version > best.last.epoch.version
    });
    if let Some(other) = superseded {
        let why = format!("range {} holds keys of it in a later version", other.id);
        return (RangeOutcome::Refused, why);
    }
    if !best.replica.refused.is_empty() {
        let why = format!("{}: {}", best.store.name, best.replica.refused);
        return (RangeOutcome::Refused, why);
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
    let outcome = RangeOutcome::Recovered {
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
    for range in &plan.ranges {
        let replicas = surveys.iter().flat_map(|s| &s.replicas);
        let own = replicas.filter(|r| r.range == range.range);
        let bounds = own
            .flat_map(|r| r.final_range())
            .max_by_key(|d| d.epoch.version);
        let bounds = bounds.map_or(String::new(), |d| {
            let end = if d.end.is_empty() {
                "the end".into()
            } else {
                hex(&d.end)
            };
            format!(" [{}, {end})", hex(&d.start))
        });
        let outcome = match &range.outcome {
            RangeOutcome::Healthy => "left alone".into(),
            RangeOutcome::Recovered { on, ends_on } if ends_on.is_empty() => {
                format!("LOST ITS MAJORITY, lives on on {}", name(*on))
            }
            RangeOutcome::Recovered { on, ends_on } => {
                let ends = Vec::from_iter(ends_on.iter().map(|s| name(*s))).join(", ");
                format!(
                    "LOST ITS MAJORITY, lives on on {}, ends on {ends}",
                    name(*on)
                )
            }
            RangeOutcome::Refused => "LOST ITS MAJORITY, can't be recovered".into(),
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
    for gap in gaps(surveys) {
        out += &format!("NOBODY HOLDS the keys {gap}: they are lost, and stay unserved\n");
    }
    let recovered = plan.recovered().count();
    if recovered == 0 {
        out += "nothing is to be recovered";
        return out;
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

/// Key ranges of which no survivor has a replica.
fn gaps(surveys: &[StoreSurvey]) -> Vec<String> {
    let replicas = surveys.iter().flat_map(|s| &s.replicas);
    let mut ranges: Vec<RangeDescriptor> = replicas.filter_map(|r| r.final_range().ok()).collect();
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    let (mut gaps, mut reached) = (Vec::new(), Some(bytes::Bytes::new()));
    for range in ranges {
        let Some(end) = reached.clone() else { break };
        if range.start > end {
            gaps.push(format!("[{}, {})", hex(&end), hex(&range.start)));
        }
        reached = (!range.end.is_empty()).then(|| end.max(range.end));
    }
    gaps.extend(reached.map(|end| format!("[{}, the end)", hex(&end))));
    gaps
}

#[cfg(test)]
mod tests;
