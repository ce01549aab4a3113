//! Checks whether a history is linearizable.
//!
//! Linearizability is a local property (Herlihy and Wing, 1990), so each key is checked separately.
//! [`jit::linearize`] uses [`model`] for a Redis string, or [`expiry`] if the string can expire. Transactions over several
//! keys have a check of their own, [`order`], and so have queues ([`queue`]) and consumer groups ([`group`]).
//!
//! Invariant: `Verdict::Linearizable` is a proof. If the budget runs out, the result is [`Verdict::Undecided`], which
//! a run reports as a failure.

pub mod expiry;
pub mod group;
pub(crate) mod health;
pub mod jit;
pub mod model;
pub mod order;
pub mod queue;
pub mod refusals;

pub use jit::Verdict;

use crate::history::{History, Outcome, Record};
use crate::world::clock::WallBounds;
use bytes::Bytes;
use expiry::ExpiryModel;
use jit::{Interval, linearize};
use model::StringModel;
use std::collections::BTreeMap;

/// Budget of steps for one key, in addition to [`BUDGET_PER_OPERATION`]. Histories of the simulation need some
/// thousands.
pub const BUDGET: u64 = 5_000_000;
/// Additional budget for each operation on the key.
pub const BUDGET_PER_OPERATION: u64 = 200;

/// A key whose history is not linearizable, or could not be decided.
#[derive(Debug)]
pub struct Failure {
    /// The user key, as clients wrote it.
    pub key: Bytes,
    /// The violation, and the operations around it.
    pub description: String,
    /// The budget ran out before a result was found.
    pub undecided: bool,
}

/// Checks one key. `clocks` are the bounds of the machines' clocks.
pub fn check_key(records: &[Record], clocks: &WallBounds, budget: u64) -> Verdict {
    let (kept, intervals) = prepare(records);
    let kept = kept.iter().map(|i| &records[*i]);
    if records.iter().any(|r| ExpiryModel::concerns(&r.op)) {
        return linearize(&ExpiryModel::new(kept, clocks), &intervals, budget);
    }
    let operations: Vec<_> = kept
        .map(|record| match &record.outcome {
            Outcome::Replied { reply, .. } => (&record.op, Some(reply)),
            _ => (&record.op, None),
        })
        .collect();
    linearize(&StringModel::new(&operations), &intervals, budget)
}

/// Checks all keys. An empty list means that the whole history is linearizable.
pub fn check(history: &History, budget: u64) -> Vec<Failure> {
    let mut failures = Vec::new();
    for (key, records) in history.keys() {
        let budget = budget + BUDGET_PER_OPERATION * records.len() as u64;
        let (undecided, around, states) = match check_key(records, &history.clocks, budget) {
            Verdict::Linearizable { .. } => continue,
            Verdict::Undecided { at } => (true, at, Vec::new()),
            Verdict::Violation { at, states } => (false, at, states),
        };
        let culprit = prepare(records).0[around];
        failures.push(Failure {
            key: key.clone(),
            description: describe(records, culprit, &states, undecided),
            undecided,
        });
    }
    failures
}

/// Drops operations that can't matter: those that were not executed, and reads without a reply. Returns the indexes
/// of the others in `records`, and their intervals.
fn prepare(records: &[Record]) -> (Vec<usize>, Vec<Interval>) {
    let mut intervals: Vec<Interval> = Vec::new();
    let mut kept = Vec::new();
    // Each client's last operation with a reply.
    let mut last: BTreeMap<u32, usize> = BTreeMap::new();
    for (i, record) in records.iter().enumerate() {
        let end = match &record.outcome {
            Outcome::Replied { at, .. } => Some(*at),
            Outcome::Unknown if !record.op.is_read_only() => None,
            Outcome::Unknown | Outcome::NotExecuted => continue,
        };
        let this = intervals.len();
        let before = end.and_then(|_| last.insert(record.client, this));
        let overlaps = |first: &usize| intervals[*first].end.is_some_and(|e| e > record.call);
        intervals.push(Interval {
            call: record.call,
            end,
            after: before.filter(overlaps),
        });
        kept.push(i);
    }
    (kept, intervals)
}

/// Describes the operation that fits nowhere, the possible values of the key, and the operations nearby.
fn describe(records: &[Record], culprit: usize, states: &[String], undecided: bool) -> String {
    use std::fmt::Write as _;
    let mut text = String::new();
    let culprit = &records[culprit];
    if undecided {
        writeln!(text, "undecided: the budget ran out at").unwrap();
    } else {
        writeln!(text, "not linearizable: no order explains").unwrap();
    }
    writeln!(text, "  {}", line(culprit)).unwrap();
    if !states.is_empty() {
        writeln!(
            text,
            "before it the key could only have held one of: {}",
            states.join(", ")
        )
        .unwrap();
    }
    let Outcome::Replied { at, .. } = culprit.outcome else {
        return text;
    };
    writeln!(text, "operations that overlap it or ended shortly before:").unwrap();
    let mut near: Vec<&Record> = records
        .iter()
        .filter(|r| r.call < at && r.outcome != Outcome::NotExecuted)
        .filter(|r| match r.outcome {
            Outcome::Replied { .. } => true,
            _ => !r.op.is_read_only(),
        })
        .collect();
    near.sort_by_key(|r| match r.outcome {
        Outcome::Replied { at, .. } => at,
        _ => r.call,
    });
    for record in &near[near.len().saturating_sub(24)..] {
        writeln!(text, "  {}", line(record)).unwrap();
    }
    text
}

fn line(record: &Record) -> String {
    let outcome = match &record.outcome {
        Outcome::Replied { at, reply } => format!("..{at:<9} -> {reply:?}"),
        Outcome::Unknown => ".. ?        -> unknown".to_string(),
        Outcome::NotExecuted => "            -> not executed".to_string(),
    };
    format!(
        "[{:>9}{outcome}  client {} {:?}",
        record.call, record.client, record.op
    )
}
