//! The functions of `REDUCE`.

use crate::args::{ArgParser, Result, number, quoted, upper};
use crate::guard;
use crate::plan::property;
use crate::value::{ResultRow, ResultValue, ResultValue::Null};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The memory of a B-tree with one entry.
const NODE_BYTES: usize = 24 * size_of::<ResultValue>();

#[derive(Debug)]
pub(crate) struct Reducer {
    /// Of its result.
    pub name: Bytes,
    input: Option<Bytes>,
    function: ReducerKind,
}

#[derive(Debug)]
enum ReducerKind {
    Count,
    CountDistinct,
    ToList,
    Sum,
    Min,
    Max,
    Mean,
    Deviation,
    Quantile(f64),
    /// In the order of this name, which may descend.
    First(Option<(Bytes, bool)>),
    Sample(usize),
}

/// A reducer's state for one group. Each uses a part of it.
#[derive(Default)]
pub(crate) struct ReducerState {
    count: u64,
    /// The sum, the least or the greatest number, or the mean of Welford's algorithm.
    number: f64,
    /// The sum of squared deviations.
    squares: f64,
    numbers: Vec<f64>,
    distinct: BTreeSet<ResultValue>,
    /// By their ranks.
    best: BTreeMap<ResultValue, ResultValue>,
}

impl Reducer {
    /// Reads what follows `REDUCE`.
    pub fn parse(args: &mut ArgParser<'_>) -> Result<Reducer> {
        let (typed, list) = (args.value("REDUCE")?, args.list("REDUCE")?);
        let by = |word: &Bytes, name: &Bytes, is_descending| {
            word.eq_ignore_ascii_case(b"by")
                .then(|| ReducerKind::First(Some((property(name), is_descending))))
        };
        let function = match (&upper(typed)[..], list) {
            ("COUNT", []) => Some(ReducerKind::Count),
            ("COUNT_DISTINCT" | "COUNT_DISTINCTISH", [_]) => Some(ReducerKind::CountDistinct),
            ("TOLIST", [_]) => Some(ReducerKind::ToList),
            ("SUM", [_]) => Some(ReducerKind::Sum),
            ("MIN", [_]) => Some(ReducerKind::Min),
            ("MAX", [_]) => Some(ReducerKind::Max),
            ("AVG", [_]) => Some(ReducerKind::Mean),
            ("STDDEV", [_]) => Some(ReducerKind::Deviation),
            ("QUANTILE", [_, share]) => Some(number(share, "QUANTILE")?)
                .filter(|it| (0.0..=1.0).contains(it))
                .map(ReducerKind::Quantile),
            ("FIRST_VALUE", [_]) => Some(ReducerKind::First(None)),
            ("FIRST_VALUE", [_, word, name]) => by(word, name, false),
            ("FIRST_VALUE", [_, word, name, direction])
                if ["ASC", "DESC"].contains(&&upper(direction)[..]) =>
            {
                by(word, name, upper(direction) == "DESC")
            }
            ("RANDOM_SAMPLE", [_, size]) => Some(number(size, "RANDOM_SAMPLE")?)
                .filter(|it| *it <= 1_000)
                .map(ReducerKind::Sample),
            _ => None,
        };
        let function = function.ok_or_else(|| {
            let (name, list) = (quoted(typed), quoted(list.join(&b' ')));
            format!("ERR No such reducer: {name} with the arguments {list}")
        })?;
        let generated = || {
            let inputs = Vec::from_iter(list.iter().map(property)).join(&b',');
            let name = [b"__generated_alias", &typed[..], &inputs].concat();
            name.to_ascii_lowercase()
        };
        let name = args.option("AS")?.cloned();
        Ok(Reducer {
            name: name.unwrap_or_else(|| generated().into()),
            input: list.first().map(property),
            function,
        })
    }

    pub fn inputs(&self) -> impl Iterator<Item = &Bytes> {
        self.input.iter().chain(match &self.function {
            ReducerKind::First(Some((name, _))) => Some(name),
            _ => None,
        })
    }

    /// Takes in a row. Returns about how many more bytes the state has.
    pub fn add(&self, state: &mut ReducerState, row: &ResultRow) -> usize {
        guard::allocate(NODE_BYTES);
        let input = self.input.as_ref();
        let value = input.map_or(&Null, |name| row.value(name));
        match (&self.function, value) {
            (ReducerKind::Count, _) => state.count += 1,
            (ReducerKind::CountDistinct | ReducerKind::ToList | ReducerKind::Sample(_), Null) => {}
            (ReducerKind::ToList, ResultValue::List(values)) => {
                return values.iter().map(|it| state.add_distinct(it)).sum();
            }
            (ReducerKind::CountDistinct | ReducerKind::ToList, _) => {
                return state.add_distinct(value);
            }
            (ReducerKind::First(order), _) => {
                let (rank, is_descending) = match order {
                    Some((name, is_descending)) => (row.value(name), *is_descending),
                    None => (&Null, false),
                };
                let is_before = |best| rank.compare(best, is_descending).is_lt();
                if state.best.keys().all(is_before) {
                    let earlier =
                        std::mem::replace(&mut state.best, [(rank.clone(), value.clone())].into());
                    let bytes = rank.bytes() + value.bytes();
                    return if earlier.is_empty() {
                        NODE_BYTES + bytes
                    } else {
                        let freed = earlier.iter().map(|it| it.0.bytes() + it.1.bytes());
                        bytes.saturating_sub(freed.sum())
                    };
                }
            }
            (ReducerKind::Sample(size), _) => {
                guard::read(value.bytes());
                state.count += 1;
                let hash = xxh3_64_with_seed(&value.text().unwrap_or_default(), state.count);
                let rank = ResultValue::Number(hash as f64);
                state.best.insert(rank, value.clone());
                if state.best.len() <= *size {
                    return usize::from(state.count == 1) * NODE_BYTES + value.bytes();
                }
                let freed = state.best.pop_last().map_or(0, |it| it.1.bytes());
                return value.bytes().saturating_sub(freed);
            }
            (function, _) => {
                return value
                    .number()
                    .map_or(0, |it| state.add_number(function, it));
            }
        }
        0
    }

    pub fn finish(&self, mut state: ReducerState) -> ResultValue {
        guard::allocate((2 + state.distinct.len() + state.best.len()) * size_of::<ResultValue>());
        guard::read(state.numbers.len());
        let count = state.count as f64;
        ResultValue::Number(match self.function {
            ReducerKind::ToList => return ResultValue::List(state.distinct.into_iter().collect()),
            ReducerKind::Sample(_) => return ResultValue::List(state.best.into_values().collect()),
            ReducerKind::First(_) => return state.best.into_values().next().unwrap_or_default(),
            ReducerKind::Count => count,
            ReducerKind::CountDistinct => state.distinct.len() as f64,
            _ if state.count == 0 => f64::NAN,
            ReducerKind::Sum | ReducerKind::Min | ReducerKind::Max => state.number,
            ReducerKind::Mean => state.number / count,
            ReducerKind::Deviation => (state.squares / (count - 1.0).max(1.0)).sqrt(),
            ReducerKind::Quantile(share) => {
                let at = ((share * count).ceil() as usize).max(1) - 1;
                *state.numbers.select_nth_unstable_by(at, f64::total_cmp).1
            }
        })
    }
}

impl ReducerState {
    fn add_distinct(&mut self, value: &ResultValue) -> usize {
        guard::allocate(2 * size_of::<ResultValue>());
        if self.distinct.insert(value.clone()) {
            usize::from(self.distinct.len() == 1) * NODE_BYTES + value.bytes()
        } else {
            0
        }
    }

    fn add_number(&mut self, function: &ReducerKind, number: f64) -> usize {
        self.count += 1;
        match function {
            ReducerKind::Min | ReducerKind::Max if self.count == 1 => self.number = number,
            ReducerKind::Min => self.number = self.number.min(number),
            ReducerKind::Max => self.number = self.number.max(number),
            ReducerKind::Deviation => {
                let deviation = number - self.number;
                self.number += deviation / self.count as f64;
                self.squares += deviation * (number - self.number);
            }
            ReducerKind::Quantile(_) => {
                self.numbers.push(number);
                return size_of::<f64>();
            }
            _ => self.number += number,
        }
        0
    }
}
