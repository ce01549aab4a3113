//! Several sorted sets at once: `ZUNION ZINTER ZDIFF`, the same with `STORE`, and `ZINTERCARD`.
//!
//! Plain sets take part as sorted sets whose scores are all 1. As in Redis, scores are added in the
//! order of the sets' sizes, because the sum of doubles depends on the order.

use super::zset_range::{reply_members, store};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::value::ValueKind;
use crate::number::integer;
use crate::types::arguments::bounded;
use crate::types::set::set_algebra::SetOperation;
use crate::types::zset;
use crate::{continue_if, float, reply};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

#[derive(Clone, Copy)]
enum ScoreAggregate {
    Sum,
    Min,
    Max,
    /// The sum of the weights: each member counts as 1.
    Count,
}

impl ScoreAggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // Opposite infinities have no sum.
            ScoreAggregate::Sum | ScoreAggregate::Count if (a + b).is_nan() => 0.0,
            ScoreAggregate::Sum | ScoreAggregate::Count => a + b,
            ScoreAggregate::Min if b < a => b,
            ScoreAggregate::Max if b > a => b,
            ScoreAggregate::Min | ScoreAggregate::Max => a,
        }
    }
}

struct WeightedSet {
    set: Option<Collection>,
    weight: f64,
    /// Whether all its scores count as 1.
    is_plain: bool,
}

impl WeightedSet {
    fn size(&self) -> u64 {
        self.set.as_ref().map_or(0, |set| set.meta.size)
    }

    fn weighted(&self, score: f64) -> f64 {
        match self.weight * score {
            product if product.is_nan() => 0.0,
            product => product,
        }
    }

    /// A member's score times the weight. An infinite score times 0 is NaN. Here Redis passes it on
    /// to the aggregation, unlike in [`visit`](Self::visit).
    fn score(&self, view: &dyn View, member: &[u8]) -> Option<f64> {
        let set = self.set.as_ref()?;
        let record = set.member(view, member)?;
        Some(self.weight * self.score_in(&record))
    }

    fn visit(&self, view: &dyn View, visit: &mut dyn FnMut(&[u8], f64) -> ControlFlow<()>) {
        if let Some(set) = &self.set {
            set.members(view, 0, &mut |_, member, record| {
                visit(member, self.weighted(self.score_in(record)))
            });
        }
    }

    fn score_in(&self, record: &[u8]) -> f64 {
        if self.is_plain {
            1.0
        } else {
            zset::score_from(record)
        }
    }
}

struct ZsetAlgebraArgs {
    sources: Vec<WeightedSet>,
    aggregate: ScoreAggregate,
    with_scores: bool,
    limit: usize,
}

/// The form of the result of a command of this family.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ZsetAlgebraOutput {
    Members,
    Stored,
    Count,
}

fn parse(
    call: &mut CommandCall,
    operation: SetOperation,
    output: ZsetAlgebraOutput,
) -> CommandResult<ZsetAlgebraArgs> {
    let at = 1 + usize::from(output == ZsetAlgebraOutput::Stored);
    let count = integer(&call.args[at])?;
    if count < 1 {
        let name = call.name;
        let text = format!("ERR at least 1 input key is needed for '{name}' command");
        return Err(CommandError::Text(text));
    }
    if count > (call.args.len() - at - 1) as i64 {
        return Err(CommandError::Syntax);
    }
    let end = at + 1 + count as usize;
    let mut combination = ZsetAlgebraArgs {
        sources: Vec::new(),
        aggregate: ScoreAggregate::Sum,
        with_scores: false,
        limit: 0,
    };
    for index in at + 1..end {
        let key = call.key(index);
        let is_plain = call.read(&key).is_some_and(|it| it.kind == ValueKind::Set);
        let set = if is_plain {
            call.open(&key, ValueKind::Set)?
        } else {
            call.open(&key, ValueKind::SortedSet)?
        };
        combination.sources.push(WeightedSet {
            set,
            weight: 1.0,
            is_plain,
        });
    }
    let combines = operation != SetOperation::Difference && output != ZsetAlgebraOutput::Count;
    let mut rest = call.args[end..].iter();
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"weights" if combines && rest.len() >= combination.sources.len() => {
                for source in &mut combination.sources {
                    let weight = rest.next().and_then(|text| float::parse(text));
                    source.weight =
                        weight.ok_or(CommandError::Of("ERR weight value is not a float"))?;
                }
            }
            b"aggregate" if combines && rest.len() >= 1 => {
                let name = rest.next().expect("there is one").to_ascii_lowercase();
                combination.aggregate = match &name[..] {
                    b"sum" => ScoreAggregate::Sum,
                    b"min" => ScoreAggregate::Min,
                    b"max" => ScoreAggregate::Max,
                    b"count" => ScoreAggregate::Count,
                    _ => return Err(CommandError::Syntax),
                };
            }
            b"withscores" if output == ZsetAlgebraOutput::Members => combination.with_scores = true,
            b"limit" if output == ZsetAlgebraOutput::Count && rest.len() >= 1 => {
                let limit = rest.next().expect("there is one");
                combination.limit = bounded(limit, 0.., "ERR LIMIT can't be negative")? as usize;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    for source in &mut combination.sources {
        source.is_plain |= matches!(combination.aggregate, ScoreAggregate::Count);
    }
    if combination.limit == 0 {
        combination.limit = usize::MAX;
    }
    Ok(combination)
}

/// `ZUNION numkeys key … [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]` and its kin.
pub(crate) fn evaluate(
    call: &mut CommandCall,
    operation: SetOperation,
    output: ZsetAlgebraOutput,
) -> CommandResult {
    let combination = parse(call, operation, output)?;
    let found = combination.combine(&*call.txn, operation);
    if output == ZsetAlgebraOutput::Count {
        return Ok(reply::int(found.len() as i64));
    }
    let mut members: Vec<(Bytes, f64)> = found.into_iter().collect();
    // The sort is stable: members of equal score stay in the order of their names.
    members.sort_by(|a, b| a.1.partial_cmp(&b.1).expect("no score is NaN"));
    if output == ZsetAlgebraOutput::Stored {
        let destination = call.key(1);
        // The event has the name of the command.
        return Ok(store(call, &destination, &members, call.name));
    }
    Ok(reply_members(call, &members, combination.with_scores))
}

impl ZsetAlgebraArgs {
    fn combine(&self, view: &dyn View, operation: SetOperation) -> BTreeMap<Bytes, f64> {
        let mut found: BTreeMap<Bytes, f64> = BTreeMap::new();
        let mut ordered: Vec<&WeightedSet> = self.sources.iter().collect();
        ordered.sort_by_key(|source| source.size());
        match operation {
            SetOperation::Union => {
                for source in ordered {
                    source.visit(view, &mut |member, score| {
                        let entry = found.entry(Bytes::copy_from_slice(member));
                        let add = |sum: &mut f64| *sum = self.aggregate.of(*sum, score);
                        entry.and_modify(add).or_insert(score);
                        ControlFlow::Continue(())
                    });
                }
            }
            SetOperation::Intersection => {
                let (smallest, others) = ordered.split_first().expect("there is a key");
                smallest.visit(view, &mut |member, score| {
                    let score = others.iter().try_fold(score, |sum, other| {
                        Some(self.aggregate.of(sum, other.score(view, member)?))
                    });
                    if let Some(score) = score {
                        found.insert(Bytes::copy_from_slice(member), score);
                    }
                    continue_if(found.len() < self.limit)
                });
            }
            SetOperation::Difference => {
                let (first, others) = self.sources.split_first().expect("there is a key");
                first.visit(view, &mut |member, score| {
                    let mut others = others.iter();
                    if others.all(|other| other.score(view, member).is_none()) {
                        found.insert(Bytes::copy_from_slice(member), score);
                    }
                    ControlFlow::Continue(())
                });
            }
        }
        found
    }
}
