//! Runs the steps of an aggregation. Rows pass through one by one. Only groups, sorted rows and results are kept.

use super::reducers::ReducerState;
use super::{Arrangement, Step};
use crate::args::Result;
use crate::value::{Row, Value};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// A row with lists among its keys is in a group for each combination of their elements, up to so many.
const COMBINATIONS_MAX: usize = 10_000;

/// One row gives its groups so many keys and reducers at most.
const CELLS_MAX: usize = 1_000_000;

/// A row may grow to so many bytes by `APPLY`. Memory is reserved only between rows.
const ROW_BYTES_MAX: usize = 256 << 20;

pub(crate) struct Pipeline<'a> {
    stages: Vec<Stage<'a>>,
    results: Vec<Row>,
    /// About the memory of all that is kept.
    pub bytes: usize,
}

/// A step, and what it keeps.
struct Stage<'a> {
    step: &'a Step,
    seen: usize,
    rows: Vec<Row>,
    groups: BTreeMap<Vec<Value>, Vec<ReducerState>>,
}

impl<'a> Pipeline<'a> {
    pub fn new(steps: &'a [Step]) -> Self {
        let stages = steps.iter().map(|step| Stage {
            step,
            seen: 0,
            rows: Vec::new(),
            groups: BTreeMap::new(),
        });
        Pipeline {
            stages: stages.collect(),
            results: Vec::new(),
            bytes: 0,
        }
    }

    pub fn push(&mut self, row: Row) -> Result<()> {
        self.push_at(0, row)
    }

    fn push_at(&mut self, first: usize, mut row: Row) -> Result<()> {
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

    /// The number of rows before the last `LIMIT`, and the results. `reserve` gets [`bytes`](Self::bytes) now and then.
    pub fn finish(mut self, reserve: &dyn Fn(usize) -> Result<()>) -> Result<(usize, Vec<Row>)> {
        for at in 0..self.stages.len() {
            for row in self.stages[at].flush() {
                self.push_at(at + 1, row)?;
                reserve(self.bytes)?;
            }
        }
        let last = self
            .stages
            .iter()
            .rfind(|stage| !matches!(stage.step, Step::Apply(..)));
        let limited = last.filter(|stage| matches!(stage.step, Step::Arrange(_)));
        Ok((
            limited.map_or(self.results.len(), |stage| stage.seen),
            self.results,
        ))
    }
}

impl Arrangement {
    fn end(&self) -> usize {
        self.offset.saturating_add(self.count.unwrap_or(10))
    }

    /// Sorts, and returns the rows behind the end.
    fn trim(&self, rows: &mut Vec<Row>) -> Vec<Row> {
        rows.sort_by(|a, b| {
            let mut orders = self
                .keys
                .iter()
                .map(|(name, is_descending)| a.value(name).compare(b.value(name), *is_descending));
            orders
                .find(|order| order.is_ne())
                .unwrap_or(Ordering::Equal)
        });
        rows.split_off(self.end().min(rows.len()))
    }
}

impl Stage<'_> {
    /// Returns the row if it goes on at once.
    fn take(&mut self, mut row: Row, bytes: &mut usize) -> Result<Option<Row>> {
        self.seen += 1;
        match self.step {
            Step::Apply(expression, name) => {
                row.set(name, expression.evaluate(&row)?);
                if row.bytes() > ROW_BYTES_MAX {
                    return Err("ERR APPLY has made a row of more than 256 MiB".into());
                }
                return Ok(Some(row));
            }
            Step::Filter(expression) => {
                return Ok(expression.evaluate(&row)?.is_true().then_some(row))
            }
            Step::Arrange(it) if it.keys.is_empty() => {
                return Ok((it.offset..it.end())
                    .contains(&(self.seen - 1))
                    .then_some(row))
            }
            Step::Arrange(it) => {
                *bytes += row.bytes();
                self.rows.push(row);
                if self.rows.len() / 2 > it.end() {
                    *bytes -= it
                        .trim(&mut self.rows)
                        .iter()
                        .map(Row::bytes)
                        .sum::<usize>();
                }
            }
            Step::Group(names, reducers) => {
                let most = COMBINATIONS_MAX.min(CELLS_MAX / (1 + names.len() + reducers.len()));
                for key in combinations(names.iter().map(|name| row.value(name)), most)? {
                    let states = self.groups.entry(key).or_insert_with_key(|key| {
                        *bytes += key.iter().map(Value::bytes).sum::<usize>()
                            + (1 + reducers.len()) * size_of::<ReducerState>();
                        reducers.iter().map(|_| ReducerState::default()).collect()
                    });
                    *bytes += reducers
                        .iter()
                        .zip(states)
                        .map(|(reducer, state)| reducer.add(state, &row))
                        .sum::<usize>();
                }
            }
        }
        Ok(None)
    }

    /// The rows that it has kept back.
    fn flush(&mut self) -> Vec<Row> {
        match self.step {
            Step::Apply(..) | Step::Filter(_) => Vec::new(),
            Step::Arrange(it) => {
                it.trim(&mut self.rows);
                std::mem::take(&mut self.rows)
                    .into_iter()
                    .skip(it.offset)
                    .collect()
            }
            Step::Group(names, reducers) => {
                let row = |(key, states): (Vec<Value>, Vec<ReducerState>)| {
                    let reduced = reducers
                        .iter()
                        .zip(states)
                        .map(|(reducer, state)| (reducer.name.clone(), reducer.finish(state)));
                    Row(names.iter().cloned().zip(key).chain(reduced).collect())
                };
                std::mem::take(&mut self.groups)
                    .into_iter()
                    .map(row)
                    .collect()
            }
        }
    }
}

fn combinations<'a>(
    values: impl Iterator<Item = &'a Value>,
    most: usize,
) -> Result<Vec<Vec<Value>>> {
    let mut keys = vec![Vec::new()];
    for value in values {
        match value {
            Value::List(elements) if keys.len() * elements.len() > most => {
                return Err(format!(
                    "ERR GROUPBY would put one row into more than {most} groups"
                ))
            }
            Value::List(elements) => {
                keys = keys
                    .iter()
                    .flat_map(|key| {
                        elements
                            .iter()
                            .map(move |it| [&key[..], std::slice::from_ref(it)].concat())
                    })
                    .collect()
            }
            one => keys.iter_mut().for_each(|key| key.push(one.clone())),
        }
    }
    Ok(keys)
}
