//! Evaluates the condition of a filter, such as `[?(@.price < 10)]` (RFC 9535, sections 2.3.5 and 2.4).
//!
//! As in Redis, and unlike the RFC, two missing values are not equal.

use super::select::{PathEvaluation, element};
use crate::types::data_type::TypeResult;
use crate::types::json::Json;
use crate::types::json::compare::{self, NumberEquality};
use jsonpath_rust::parser::model::{
    Comparable, Comparison, Filter, FilterAtom, FnArg, Literal, SingularQuery,
    SingularQuerySegment, Test, TestFunction,
};
use std::borrow::Cow;
use std::cmp::Ordering;

/// A side of a comparison, or an argument; `None` = it is missing.
type Operand<'j> = Option<Cow<'j, Json>>;

impl<'j> PathEvaluation<'_, 'j> {
    /// `current` is what `@` stands for.
    pub(super) fn holds(&mut self, current: &'j Json, filter: &Filter) -> TypeResult<bool> {
        self.work.charge(1)?;
        let (parts, deciding) = match filter {
            Filter::Or(parts) => (parts, true),
            Filter::And(parts) => (parts, false),
            Filter::Atom(FilterAtom::Filter { expr, not }) => {
                return Ok(self.holds(current, expr)? != *not);
            }
            Filter::Atom(FilterAtom::Test { expr, not }) => {
                return Ok(self.test(current, expr)? != *not);
            }
            Filter::Atom(FilterAtom::Comparison(it)) => return self.compare(current, it),
        };
        for part in parts {
            if self.holds(current, part)? == deciding {
                return Ok(deciding);
            }
        }
        Ok(!deciding)
    }

    fn test(&mut self, current: &'j Json, test: &Test) -> TypeResult<bool> {
        let found = self.results(current, test)?;
        Ok(match test {
            Test::Function(_) => found.iter().any(|it| **it == Json::Bool(true)),
            Test::RelQuery(_) | Test::AbsQuery(_) => !found.is_empty(),
        })
    }

    fn compare(&mut self, current: &'j Json, comparison: &Comparison) -> TypeResult<bool> {
        let (left, right, accepts): (_, _, fn(Ordering) -> bool) = match comparison {
            Comparison::Eq(left, right) | Comparison::Ne(left, right) => {
                (left, right, Ordering::is_eq)
            }
            Comparison::Gt(left, right) => (left, right, Ordering::is_gt),
            Comparison::Gte(left, right) => (left, right, Ordering::is_ge),
            Comparison::Lt(left, right) => (left, right, Ordering::is_lt),
            Comparison::Lte(left, right) => (left, right, Ordering::is_le),
        };
        let order = match (self.side(current, left)?, self.side(current, right)?) {
            (Some(left), Some(right)) => {
                compare::order(self.work, &left, &right, NumberEquality::ByValue)?
            }
            _ => None,
        };
        Ok(order.is_some_and(accepts) != matches!(comparison, Comparison::Ne(..)))
    }

    fn side(&mut self, current: &'j Json, side: &Comparable) -> TypeResult<Operand<'j>> {
        let (mut value, segments) = match side {
            Comparable::Literal(literal) => return self.literal(literal),
            Comparable::Function(function) => return self.call(current, function),
            Comparable::SingularQuery(SingularQuery::Current(it)) => (Some(current), it),
            Comparable::SingularQuery(SingularQuery::Root(it)) => (Some(self.root), it),
        };
        self.work.charge(segments.len())?;
        for segment in segments {
            value = match segment {
                SingularQuerySegment::Index(index) => value.and_then(|it| element(it, *index)),
                SingularQuerySegment::Name(name) => {
                    self.work.charge_text(name.len())?;
                    value.and_then(|it| it.get(name))
                }
            };
        }
        Ok(value.map(Cow::Borrowed))
    }

    fn literal(&self, literal: &Literal) -> TypeResult<Operand<'j>> {
        Ok(Some(Cow::Owned(match literal {
            Literal::Int(number) => (*number).into(),
            Literal::Float(number) => number.clamp(f64::MIN, f64::MAX).into(),
            Literal::Bool(flag) => (*flag).into(),
            Literal::Null => Json::Null,
            Literal::String(text) => {
                self.work.charge_text(text.len())?;
                text.as_str().into()
            }
        })))
    }

    fn call(&mut self, current: &'j Json, function: &TestFunction) -> TypeResult<Operand<'j>> {
        let result: Option<Json> = match function {
            TestFunction::Value(argument) => return self.single(current, argument),
            TestFunction::Count(argument) => Some(self.argument(current, argument)?.len().into()),
            TestFunction::Length(argument) => match self.single(current, argument)?.as_deref() {
                Some(Json::Array(elements)) => Some(elements.len().into()),
                Some(Json::Object(members)) => Some(members.len().into()),
                Some(Json::String(text)) => {
                    self.work.charge_text(text.len())?;
                    Some(text.chars().count().into())
                }
                _ => None,
            },
            TestFunction::Search(text, pattern) | TestFunction::Match(text, pattern) => {
                let is_whole = matches!(function, TestFunction::Match(..));
                let (text, pattern) = (self.single(current, text)?, self.single(current, pattern)?);
                match (text.as_deref(), pattern.as_deref()) {
                    (Some(Json::String(text)), Some(Json::String(pattern))) => {
                        let found = self.patterns.is_match(self.work, (pattern, is_whole), text);
                        Some(found?.into())
                    }
                    _ => None,
                }
            }
            // The translation refuses these.
            TestFunction::Custom(..) => None,
        };
        Ok(result.map(Cow::Owned))
    }

    /// The value of an argument, if it has exactly one.
    fn single(&mut self, current: &'j Json, argument: &FnArg) -> TypeResult<Operand<'j>> {
        let mut values = self.argument(current, argument)?;
        Ok(values.pop().filter(|_| values.is_empty()))
    }

    fn argument(&mut self, current: &'j Json, argument: &FnArg) -> TypeResult<Vec<Cow<'j, Json>>> {
        match argument {
            FnArg::Literal(literal) => Ok(Vec::from_iter(self.literal(literal)?)),
            FnArg::Test(test) => self.results(current, test),
            FnArg::Filter(filter) => Ok(vec![Cow::Owned(self.holds(current, filter)?.into())]),
        }
    }

    fn results(&mut self, current: &'j Json, test: &Test) -> TypeResult<Vec<Cow<'j, Json>>> {
        let found = match test {
            Test::RelQuery(segments) => self.find(current, segments)?,
            Test::AbsQuery(query) => self.find(self.root, &query.segments)?,
            Test::Function(function) => return self.call(current, function).map(Vec::from_iter),
        };
        if found.len() > 1 {
            rangekv_model::memory::make(found.len() * size_of::<Json>());
        }
        Ok(found.into_iter().map(Cow::Borrowed).collect())
    }
}
