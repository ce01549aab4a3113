//! The record in range 1 that has the checks and the findings. So the next leader of range 1 goes on with the range that was being compared.
//!
//! It is JSON, among the records that nodes replace by compare-and-swap ([`crate::backups`]). Keys are in hex, an empty end is the end of
//! the keyspace, and times are milliseconds since the Unix epoch.
//!
//! Invariant: each change may be made twice, because the reply to a write may be lost.

use crate::admin::failure::AdminError::{self, Invalid, Refused, Unavailable};
use crate::{Node, backups};
use ReplicaFaultKind::{Damaged, DamagedStore, Differs, NoMajority};
use prost::Message;
use rangekv_pd::config::Config;
use rangekv_proto::RangeDescriptor;
use rangekv_proto::hex::{hex, unhex};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

const NAME: &str = "consistency";
/// The id of the check in the background.
pub(super) const BACKGROUND: u64 = 0;
/// A check ends if nobody has asked about it for so long.
const ASKED_MS: u64 = 30_000;
/// Open findings are checked again after this time. A process that has just started waits as long before its first check.
const AGAIN_MS: u64 = 600_000;
/// A closed finding is kept for so long.
const KEPT_MS: u64 = 7 * 86_400_000;
/// Bounds of the record's lists.
const CHECKS_MAX: usize = 16;
const FINDINGS_MAX: usize = 50;
const SKIPPED_MAX: usize = 20;
/// A change is given up if the record has changed so often between its read and its write.
const ATTEMPTS_MAX: usize = 10;

/// A replica that is not as it should be.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReplicaFault {
    pub range: u64,
    pub store: u64,
    pub kind: ReplicaFaultKind,
    /// The checksums, or the error of the file. They name no key.
    pub facts: String,
    pub state: ReplicaFaultState,
    /// While it is open: what its replacement waits for.
    pub waits_for: String,
    pub found_ms: u64,
    /// `None` while it is open.
    pub closed_ms: Option<u64>,
    /// The bounds that the range had.
    pub start: String,
    pub end: String,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaFaultKind {
    /// Its records are not those of the majority.
    Differs,
    /// It has keys in a file that can't be read.
    Damaged,
    /// Its store has a damaged file that it can't get rid of.
    DamagedStore,
    /// The replicas differ, and no majority of them agrees, or only one that is made of copies.
    NoMajority,
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaFaultState {
    Open,
    /// The replica has got a snapshot from one that was right.
    Replaced,
    /// A later check has found all replicas equal. Or the replica was only damaged, and is so no more, or has left the store.
    Gone,
}

impl fmt::Display for ReplicaFaultKind {
    /// A predicate for "the replica".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Differs => "differs from the majority",
            Self::Damaged => "has a damaged file",
            Self::DamagedStore => "lies on a store with a damaged file that can't be removed",
            Self::NoMajority => {
                "differs from others, and no majority of independent replicas agrees"
            }
        })
    }
}

impl ReplicaFault {
    pub(super) fn close(&mut self, state: ReplicaFaultState, now_ms: u64) {
        (self.state, self.closed_ms) = (state, Some(now_ms));
        self.waits_for.clear();
    }

    fn begins_in(&self, range: &RangeDescriptor) -> bool {
        unhex(&self.start).is_some_and(|key| range.contains(&key))
    }

    fn is_open(&self) -> bool {
        self.state == ReplicaFaultState::Open
    }

    /// Whether it says that records differ. Snapshots may have spread them to other replicas since.
    pub(super) fn is_difference(&self) -> bool {
        matches!(self.kind, Differs | NoMajority)
    }
}

/// A check of the ranges between two keys, in key order.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsistencyCheck {
    pub id: u64,
    /// A key of the range that is compared next.
    pub next: String,
    pub end: String,
    /// A range, and the store whose replica of it a person has declared right.
    pub trust: Option<(u64, u64)>,
    /// When somebody has last asked about it; for the one in the background, when it began.
    pub asked_ms: u64,
    pub done: bool,
    /// For people.
    pub waits_for: String,
    /// The ranges so far, and the bytes that were compared in them.
    pub ranges: u64,
    pub bytes: u64,
    pub findings: Vec<ReplicaFault>,
    /// The first ranges of which not all replicas were compared, a sentence each.
    #[serde(rename = "left_out")]
    pub skipped: Vec<String>,
}

impl ConsistencyCheck {
    /// A number that only this check has. All checks in the background have one id, but each its own time.
    pub(super) fn unique_id(&self) -> u64 {
        match self.id {
            BACKGROUND => self.asked_ms,
            id => id,
        }
    }

    /// One that has not begun, with the id of the one in the background.
    pub(super) fn between(next: String, end: String) -> ConsistencyCheck {
        ConsistencyCheck {
            next,
            end,
            ..ConsistencyCheck::default()
        }
    }
}

/// The record in range 1 with the running consistency checks and their findings.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(default)]
pub(super) struct ConsistencyRecord {
    /// Oldest first.
    #[serde(rename = "sweeps")]
    checks: Vec<ConsistencyCheck>,
    findings: Vec<ReplicaFault>,
    /// The last difference for which `findings` had no room. It makes each range suspect that has no difference of its own, until a whole check has dropped none.
    dropped: Option<ReplicaFault>,
    /// When the last background check over all ranges began, and when the last one of any kind ended.
    began_ms: u64,
    ended_ms: u64,
}

/// Adds `new`, or updates the open finding of its replica, or of its damaged store. Returns whether there was none; `None` = there is no room.
fn add(findings: &mut Vec<ReplicaFault>, new: &ReplicaFault) -> Option<bool> {
    let place = |it: &ReplicaFault| (it.kind != DamagedStore).then(|| it.start.clone());
    let is_same =
        |it: &&mut ReplicaFault| it.is_open() && it.store == new.store && place(it) == place(new);
    if let Some(known) = findings.iter_mut().find(is_same) {
        // suspects-last: damage must not hide a difference.
        if new.is_difference() || known.kind == Damaged {
            *known = ReplicaFault {
                found_ms: known.found_ms,
                ..new.clone()
            };
        }
        return Some(false);
    }
    if findings.len() >= FINDINGS_MAX {
        // A store reports its damage again by itself. An open difference is never dropped.
        let closed = findings.iter().position(|it| !it.is_open());
        let least = closed.or(findings.iter().position(|it| !it.is_difference()))?;
        findings.remove(least);
    }
    findings.push(new.clone());
    Some(true)
}

impl ConsistencyRecord {
    fn check(&mut self, id: u64) -> Option<&mut ConsistencyCheck> {
        self.checks.iter_mut().find(|it| it.id == id)
    }

    fn begin(&mut self, check: ConsistencyCheck, asked_ms: u64) {
        self.checks.push(ConsistencyCheck {
            asked_ms,
            waits_for: "the first range is being compared".into(),
            ..check
        });
    }

    /// Keeps the check `id` going. If there is none, it begins `new` under that id.
    pub fn ask(
        &mut self,
        id: u64,
        new: Result<ConsistencyCheck, AdminError>,
        now_ms: u64,
    ) -> Result<ConsistencyCheck, AdminError> {
        if id == BACKGROUND {
            return Err(Invalid(format!(
                "the id {id} is that of the background check"
            )));
        }
        if self.check(id).is_none() {
            let new = ConsistencyCheck { id, ..new? };
            if self.checks.len() >= CHECKS_MAX {
                let oldest = self.checks.iter().position(|it| it.done);
                let busy = || Refused(format!("{CHECKS_MAX} checks are under way; wait for them"));
                self.checks.remove(oldest.ok_or_else(busy)?);
            }
            self.begin(new, now_ms);
        }
        let check = self.check(id).expect("it was there, or has begun");
        if now_ms.abs_diff(check.asked_ms) > ASKED_MS / 3 {
            check.asked_ms = now_ms;
        }
        Ok(check.clone())
    }

    /// The check that has its turn: the oldest one that somebody waits for, or else the one in the background. Drops what is too old.
    pub fn next(
        &mut self,
        config: &Config,
        now_ms: u64,
        uptime: Duration,
    ) -> Option<ConsistencyCheck> {
        // A clock that was set far back must not make anything last.
        let is_over = |since_ms: u64, ms| now_ms.abs_diff(since_ms) >= ms;
        let is_wanted = |it: &ConsistencyCheck| match it.id {
            BACKGROUND => !it.done,
            _ => !is_over(it.asked_ms, ASKED_MS),
        };
        self.checks.retain(is_wanted);
        self.findings
            .retain(|it| it.closed_ms.is_none_or(|ms| !is_over(ms, KEPT_MS)));
        let is_asked = |it: &&ConsistencyCheck| it.id != BACKGROUND && !it.done;
        let asked = self.checks.iter().find(is_asked);
        if asked.is_some() || config.replica_check_rate == 0 {
            return asked.cloned();
        }
        let again_ms = AGAIN_MS.min(config.replica_check_interval_ms);
        if self.check(BACKGROUND).is_none() && uptime.as_millis() >= again_ms.into() {
            let open = || self.findings.iter().filter(|it| it.is_open());
            let start = open().map(|it| it.start.clone()).min();
            let ends = open().map(|it| it.end.clone());
            let end = ends.max_by_key(|it| (it.is_empty(), it.clone()));
            if is_over(self.began_ms, config.replica_check_interval_ms) {
                self.dropped.take_if(|it| it.found_ms < self.began_ms);
                self.began_ms = now_ms;
                self.begin(ConsistencyCheck::default(), now_ms);
            } else if let Some((start, end)) =
                start.zip(end).filter(|_| is_over(self.ended_ms, again_ms))
            {
                self.begin(ConsistencyCheck::between(start, end), now_ms);
            }
        }
        self.check(BACKGROUND).cloned()
    }

    /// Moves a check behind `range`, unless it has moved since it `was`. `skipped` says what was not compared, and why.
    pub fn pass(
        &mut self,
        was: &ConsistencyCheck,
        (range, bytes): (&RangeDescriptor, u64),
        skipped: &str,
        now_ms: u64,
    ) {
        let check = self.check(was.id);
        let Some(check) = check.filter(|it| it.next == was.next && !it.done) else {
            return;
        };
        check.next = hex(&range.end);
        check.done = check.next.is_empty() || !check.end.is_empty() && check.next >= check.end;
        (check.ranges, check.bytes) = (check.ranges + 1, check.bytes + bytes);
        check.waits_for = format!("ranges so far: {}", check.ranges);
        if !skipped.is_empty() && check.skipped.len() < SKIPPED_MAX {
            check.skipped.push(skipped.into());
        }
        if check.done {
            self.ended_ms = now_ms;
        }
    }

    /// Adds a finding of a check. Returns whether it is new.
    pub fn add(&mut self, check_id: u64, finding: &ReplicaFault) -> bool {
        if let Some(check) = self.check(check_id) {
            check.waits_for = format!("a replica of range {} {}", finding.range, finding.kind);
            add(&mut check.findings, finding);
        }
        let is_new = add(&mut self.findings, finding);
        if is_new.is_none() && finding.is_difference() {
            self.dropped.insert(finding.clone()).kind = NoMajority;
        }
        is_new.unwrap_or(true)
    }

    /// The open differences in `range`. One that reaches beyond it, since a split, is cut first, so that each part closes by itself.
    pub fn suspicions(&mut self, range: &RangeDescriptor) -> Vec<ReplicaFault> {
        let is_suspicion = |it: &ReplicaFault| it.is_open() && it.is_difference();
        for key in [hex(&range.start), hex(&range.end)] {
            let holds = |it: &ReplicaFault| it.start < key && (it.end.is_empty() || key < it.end);
            let all = self.findings.iter_mut();
            let cut = all.filter(|it| is_suspicion(it) && holds(it));
            let rests = Vec::from_iter(cut.map(|it| ReplicaFault {
                start: key.clone(),
                end: std::mem::replace(&mut it.end, key.clone()),
                ..it.clone()
            }));
            self.findings.extend(rests);
        }
        let own = self.findings.iter().filter(|it| it.begins_in(range));
        let mut own = own.filter(|it| is_suspicion(it));
        let first = own.next().or(self.dropped.as_ref());
        first.into_iter().chain(own).cloned().collect()
    }

    /// Changes the open findings that begin in `range`.
    pub fn amend(&mut self, range: &RangeDescriptor, change: impl Fn(&mut ReplicaFault)) {
        let of_checks = self.checks.iter_mut().flat_map(|it| &mut it.findings);
        let all = self.findings.iter_mut().chain(of_checks);
        all.filter(|it| it.is_open() && it.begins_in(range))
            .for_each(change);
    }
}

/// Reads the record, and writes it if `change` has changed it. Returns what the last call of `change` has.
pub(super) async fn update<T>(
    node: &Node,
    change: impl Fn(&mut ConsistencyRecord) -> T,
) -> Result<T, AdminError> {
    let unreadable =
        |why: String| Refused(format!("the record of replica checks is unreadable: {why}"));
    for _ in 0..ATTEMPTS_MAX {
        let stored = backups::read(node, NAME).await?.remove(NAME);
        let stored = stored.map(String::decode).transpose();
        let stored = stored.map_err(|it| unreadable(it.to_string()))?;
        let old = serde_json::from_str(stored.as_deref().unwrap_or("{}"));
        let old: ConsistencyRecord = old.map_err(|it| unreadable(it.to_string()))?;
        let mut new = old.clone();
        let result = change(&mut new);
        let json = || serde_json::to_string(&new).expect("its maps have no keys");
        if new == old
            || backups::replace(&node.client, NAME, stored.as_ref(), Some(&json())).await?
        {
            *node.consistency.findings.lock() = new.findings;
            return Ok(result);
        }
    }
    Err(Unavailable(
        "the record of replica checks keeps changing".into(),
    ))
}

#[cfg(test)]
pub(super) mod tests;
