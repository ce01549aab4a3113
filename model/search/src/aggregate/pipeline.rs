//! Runs the steps of an aggregation. Rows pass through one by one. Only groups, sorted rows and results are kept.

use super::reducers::ReducerState;
use super::{AggregateStep, SortAndLimit};
use crate::args::Result;
use crate::guard;
use crate::plan::Aggregation;
use crate::value::{ResultRow, ResultValue};
use crate::wire::Hit;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::mem::take;

/// The steps of one aggregation, and the rows that they keep.
pub struct AggregatePipeline<'a> {
    stages: Vec<PipelineStage<'a>>,
    results: Vec<ResultRow>,
    /// About the memory of all that is kept.
    pub bytes: usize,
}

/// A step, and what it keeps.
struct PipelineStage<'a> {
    step: &'a AggregateStep,
    seen: usize,
    rows: Vec<ResultRow>,
    groups: BTreeMap<Vec<ResultValue>, Vec<ReducerState>>,
}

impl<'a> AggregatePipeline<'a> {
    /// No rows yet.
    pub fn new(Aggregation { steps, .. }: &'a Aggregation) -> Self {
        guard::allocate(steps.len() * size_of::<PipelineStage<'_>>());
        let stages = steps.iter().map(|step| PipelineStage {
            step,
            seen: 0,
            rows: Vec::new(),
            groups: BTreeMap::new(),
        });
        AggregatePipeline {
            stages: stages.collect(),
            results: Vec::new(),
            bytes: 0,
        }
    }

    /// Takes in the row of a hit.
    pub fn push(&mut self, hit: &Hit) -> Result<()> {
        self.push_at(0, hit.copied_row())
    }

    /// Counts rows that the ranges have left out, because they lie behind the first `LIMIT` or `SORTBY`.
    pub fn skip(&mut self, rows: usize) {
        let mut stages = self.stages.iter_mut();
        if let Some(limit) = stages.find(|it| matches!(it.step, AggregateStep::Arrange(_))) {
            limit.seen += rows;
        }
    }

    fn push_at(&mut self, first: usize, mut row: ResultRow) -> Result<()> {
        guard::allocate(2 * size_of::<ResultRow>() + size_of_val(&row.0[..]));
        for stage in &mut self.stages[first..] {
            match stage.take(row, &mut self.bytes)? {
                Some(passed) => row = passed,
                None => return Ok(()),
            }
        }
        self.bytes += row.bytes();
        self.results.push(row);
        Ok(())
    }

    /// The number of rows before the last `LIMIT`, the results, and about their memory.
    pub fn finish(mut self) -> Result<(usize, Vec<ResultRow>, usize)> {
        for at in 0..self.stages.len() {
            for row in self.stages[at].flush() {
                self.push_at(at + 1, row)?;
            }
        }
        let is_apply = |it: &PipelineStage<'_>| matches!(it.step, AggregateStep::Apply(..));
        let last = self.stages.iter().rfind(|stage| !is_apply(stage));
        let limited = last.filter(|stage| matches!(stage.step, AggregateStep::Arrange(_)));
        let total = limited.map_or(self.results.len(), |stage| stage.seen);
        Ok((total, self.results, self.bytes))
    }
}

impl SortAndLimit {
    /// How many rows it skips or passes on.
    pub fn end(&self) -> usize {
        self.offset.saturating_add(self.count.unwrap_or(10))
    }

    /// Sorts, and returns the rows behind the end.
    fn trim(&self, rows: &mut Vec<ResultRow>) -> Vec<ResultRow> {
        guard::allocate(size_of_val(&rows[..]));
        rows.sort_by(|a, b| {
            guard::spend(self.keys.len() as u64);
            let order =
                |(name, descends): &(Bytes, _)| a.value(name).compare(b.value(name), *descends);
            let first = self.keys.iter().map(order).find(|it| it.is_ne());
            first.unwrap_or(Ordering::Equal)
        });
        rows.split_off(self.end().min(rows.len()))
    }
}

impl PipelineStage<'_> {
    /// Returns the row if it goes on at once.
    fn take(&mut self, mut row: ResultRow, bytes: &mut usize) -> Result<Option<ResultRow>> {
        guard::allocate(2 * size_of::<(Bytes, ResultValue)>());
        self.seen += 1;
        match self.step {
            AggregateStep::Apply(expression, name) => {
                row.set(name, expression.evaluate(&row)?);
                return Ok(Some(row));
            }
            AggregateStep::Filter(expression) => {
                return Ok(expression.evaluate(&row)?.is_true().then_some(row));
            }
            AggregateStep::Arrange(it) if it.keys.is_empty() => {
                let is_shown = (it.offset..it.end()).contains(&(self.seen - 1));
                return Ok(is_shown.then_some(row));
            }
            AggregateStep::Arrange(it) => {
                *bytes += row.bytes();
                self.rows.push(row);
                if self.rows.len() / 2 > it.end() {
                    let dropped = it.trim(&mut self.rows);
                    *bytes -= dropped.iter().map(ResultRow::bytes).sum::<usize>();
                }
            }
            AggregateStep::Group(names, reducers) => {
                for key in combinations(names.iter().map(|name| row.value(name))) {
                    let states = self.groups.entry(key).or_insert_with_key(|key| {
                        guard::allocate((1 + reducers.len()) * size_of::<ReducerState>());
                        *bytes += key.iter().map(ResultValue::bytes).sum::<usize>()
                            + (1 + reducers.len()) * size_of::<ReducerState>();
                        reducers.iter().map(|_| ReducerState::default()).collect()
                    });
                    for (reducer, state) in reducers.iter().zip(states) {
                        *bytes += reducer.add(state, &row);
                    }
                }
            }
        }
        Ok(None)
    }

    /// The rows that it has kept back.
    fn flush(&mut self) -> Vec<ResultRow> {
        match self.step {
            AggregateStep::Apply(..) | AggregateStep::Filter(_) => Vec::new(),
            AggregateStep::Arrange(it) => {
                it.trim(&mut self.rows);
                take(&mut self.rows).into_iter().skip(it.offset).collect()
            }
            AggregateStep::Group(names, reducers) => {
                let row = |(key, states): (Vec<ResultValue>, Vec<ReducerState>)| {
                    guard::allocate(size_of::<ResultRow>() + 2 * size_of_val(&key[..]));
                    let states = reducers.iter().zip(states);
                    let reduced = states.map(|(it, state)| (it.name.clone(), it.finish(state)));
                    ResultRow(names.iter().cloned().zip(key).chain(reduced).collect())
                };
                take(&mut self.groups).into_iter().map(row).collect()
            }
        }
    }
}

/// A row with lists among its keys is in a group for each combination of their elements.
fn combinations<'a>(
    values: impl Iterator<Item = &'a ResultValue>,
) -> impl Iterator<Item = Vec<ResultValue>> + 'a {
    // Each with the position of its next element.
    let mut lists = Vec::from_iter(values.map(|value| match value {
        ResultValue::List(elements) => (&elements[..], 0),
        one => (std::slice::from_ref(one), 0),
    }));
    guard::read(size_of_val(&lists[..]));
    let mut is_done = lists.iter().any(|(list, _)| list.is_empty());
    std::iter::from_fn(move || {
        if is_done {
            return None;
        }
        guard::allocate(lists.len() * size_of::<ResultValue>());
        let key = Vec::from_iter(lists.iter().map(|(list, at)| list[*at].clone()));
        // The positions count up like the digits of a number.
        is_done = lists.iter_mut().all(|(list, at)| {
            *at = (*at + 1) % list.len();
            *at == 0
        });
        Some(key)
    })
}
