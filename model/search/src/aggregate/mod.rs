//! The steps of `FT.AGGREGATE`. They run at the coordinator, over the rows that the ranges answer (`pipeline.rs`).

pub(crate) mod expression;
mod functions;
pub(crate) mod pipeline;
mod reducers;

use crate::args::{ArgParser, Result, quoted, upper};
use crate::guard;
use crate::plan::{not_loaded, property};
use bytes::Bytes;
use expression::Expression;
use reducers::Reducer;
use std::collections::BTreeSet;

/// Each `GROUPBY` may put lists into a list. This bounds their depth, and so the stack.
const GROUPINGS_MAX: usize = 1_000;

#[derive(Debug)]
pub(crate) enum AggregateStep {
    Apply(Expression, Bytes),
    Filter(Expression),
    Group(Vec<Bytes>, Vec<Reducer>),
    /// As in Redis, a `SORTBY` and a `LIMIT` beside each other are one step, whichever comes first.
    Arrange(SortAndLimit),
}

#[derive(Debug, Default)]
pub(crate) struct SortAndLimit {
    /// Names, each with whether it descends.
    pub keys: Vec<(Bytes, bool)>,
    offset: usize,
    /// `None` = 10, as in Redis.
    count: Option<usize>,
}

impl AggregateStep {
    /// Adds the step that begins with `option`. Returns false if none does.
    pub fn parse(option: &str, args: &mut ArgParser<'_>, steps: &mut Vec<Self>) -> Result<bool> {
        let step = match option {
            "APPLY" => {
                let text = args.value(option)?;
                let expression = Expression::parse(text)?;
                AggregateStep::Apply(expression, args.option("AS")?.unwrap_or(text).clone())
            }
            "FILTER" => AggregateStep::Filter(Expression::parse(args.value(option)?)?),
            "GROUPBY" => {
                guard::read(steps.len());
                if steps.iter().filter(|it| it.groups()).count() == GROUPINGS_MAX {
                    return Err(format!(
                        "ERR GROUPBY is given more than {GROUPINGS_MAX} times"
                    ));
                }
                let names = args.list(option)?.iter().map(property).collect();
                let mut reducers = Vec::new();
                while args.take("REDUCE") {
                    reducers.push(Reducer::parse(args)?);
                }
                AggregateStep::Group(names, reducers)
            }
            "SORTBY" | "LIMIT" => {
                let is_part = |last: &mut AggregateStep| matches!(last, AggregateStep::Arrange(it) if option == "LIMIT" || it.keys.is_empty());
                let mut arrangement = match steps.pop_if(is_part) {
                    Some(AggregateStep::Arrange(arrangement)) => arrangement,
                    _ => SortAndLimit::default(),
                };
                if option == "LIMIT" {
                    (arrangement.offset, arrangement.count) =
                        (args.number(option)?, Some(args.number(option)?));
                } else {
                    arrangement.sort_by(args)?;
                }
                AggregateStep::Arrange(arrangement)
            }
            _ => return Ok(false),
        };
        steps.push(step);
        Ok(true)
    }

    /// The first `LIMIT` or `SORTBY`, if the ranges can choose its rows: only `APPLY` comes before it, and it sorts by at most
    /// one name, which no `APPLY` sets.
    pub fn first_limit(steps: &[AggregateStep]) -> Option<&SortAndLimit> {
        let at = steps.iter().position(|it| !matches!(it, Self::Apply(..)))?;
        let AggregateStep::Arrange(limit) = &steps[at] else {
            return None;
        };
        let sets_key = |step: &AggregateStep| matches!(step, AggregateStep::Apply(_, name) if limit.keys.iter().any(|it| it.0 == *name));
        (limit.keys.len() <= 1 && !steps[..at].iter().any(sets_key)).then_some(limit)
    }

    pub fn groups(&self) -> bool {
        matches!(self, AggregateStep::Group(..))
    }

    /// The names that the steps need from the documents, beside the `known` ones. Fails if a step needs what a `GROUPBY` has dropped.
    pub fn inputs(steps: &[AggregateStep], mut known: BTreeSet<Bytes>) -> Result<Vec<Bytes>> {
        let (mut inputs, mut is_grouped) = (Vec::new(), false);
        for step in steps {
            let used = match step {
                Self::Apply(expression, _) | Self::Filter(expression) => expression.names(),
                Self::Group(names, reducers) => {
                    let reduced = reducers.iter().flat_map(Reducer::inputs);
                    names.iter().chain(reduced).collect()
                }
                Self::Arrange(arrangement) => arrangement.keys.iter().map(|it| &it.0).collect(),
            };
            for name in used.into_iter().filter(|name| !known.contains(*name)) {
                if is_grouped {
                    return Err(not_loaded(name));
                }
                guard::allocate(size_of::<Bytes>());
                inputs.push(name.clone());
            }
            match step {
                AggregateStep::Apply(_, name) => _ = known.insert(name.clone()),
                AggregateStep::Group(names, reducers) => {
                    let reduced = reducers.iter().map(|it| &it.name);
                    known = names.iter().chain(reduced).cloned().collect();
                    is_grouped = true;
                }
                AggregateStep::Filter(_) | AggregateStep::Arrange(_) => {}
            }
        }
        Ok(inputs)
    }
}

impl SortAndLimit {
    fn sort_by(&mut self, args: &mut ArgParser<'_>) -> Result<()> {
        for word in args.list("SORTBY")? {
            match (&upper(word)[..], self.keys.last_mut()) {
                (direction @ ("ASC" | "DESC"), Some((_, is_descending))) => {
                    *is_descending = direction == "DESC"
                }
                _ if word.starts_with(b"@") => self.keys.push((property(word), false)),
                _ => {
                    return Err(format!(
                        "ERR SORTBY takes names with @, each perhaps with ASC or DESC, and not {}",
                        quoted(word)
                    ));
                }
            }
        }
        if args.take("MAX") {
            let count = args.number("MAX")?;
            self.count = Some(if count > 0 { count } else { usize::MAX });
        }
        Ok(())
    }
}
