//! Finds the values that the segments of a path select (RFC 9535, sections 2.3 and 2.5).

use super::patterns::RegexCache;
use crate::types::data_type::TypeResult;
use crate::types::json::work_limit::{JsonWorkBudget, TOO_MUCH};
use crate::types::json::{Json, VALUES_MAX};
use jsonpath_rust::parser::model::{Segment, Selector};
use rangekv_model::memory::make;

/// One evaluation of a path.
pub(super) struct PathEvaluation<'w, 'j> {
    pub work: &'w JsonWorkBudget<'w>,
    pub root: &'j Json,
    pub patterns: RegexCache,
}

/// The elements of an array, or the values of an object's members.
fn children(value: &Json) -> impl Iterator<Item = &Json> {
    let members = value.as_object().into_iter().flat_map(|it| it.values());
    value.as_array().into_iter().flatten().chain(members)
}

/// A negative index counts from the end.
pub(super) fn element(value: &Json, index: i64) -> Option<&Json> {
    let elements = value.as_array()?;
    let from = if index < 0 { elements.len() as i64 } else { 0 };
    elements.get(usize::try_from(from + index).ok()?)
}

impl<'j> PathEvaluation<'_, 'j> {
    pub fn find(&mut self, from: &'j Json, segments: &[Segment]) -> TypeResult<Vec<&'j Json>> {
        self.work.charge(2 + 2 * segments.len())?;
        let mut found = vec![from];
        for segment in segments {
            for value in std::mem::take(&mut found) {
                self.segment(value, segment, &mut found)?;
            }
        }
        Ok(found)
    }

    fn segment(
        &mut self,
        value: &'j Json,
        segment: &Segment,
        out: &mut Vec<&'j Json>,
    ) -> TypeResult {
        match segment {
            Segment::Selector(one) => self.select(value, one, out),
            Segment::Selectors(all) => all.iter().try_for_each(|it| self.select(value, it, out)),
            Segment::Descendant(inner) => {
                // Filters may descend again, so recursion here could go very deep.
                let mut levels = vec![children(value)];
                self.segment(value, inner, out)?;
                while let Some(level) = levels.last_mut() {
                    let Some(child) = level.next() else {
                        levels.pop();
                        continue;
                    };
                    self.segment(child, inner, out)?;
                    levels.push(children(child));
                }
                Ok(())
            }
        }
    }

    fn select(
        &mut self,
        value: &'j Json,
        selector: &Selector,
        out: &mut Vec<&'j Json>,
    ) -> TypeResult {
        self.work.charge(1)?;
        match selector {
            Selector::Name(name) => {
                self.work.charge_text(name.len())?;
                self.add(value.get(name), out)
            }
            Selector::Index(index) => self.add(element(value, *index), out),
            Selector::Wildcard => self.add(children(value), out),
            Selector::Slice(start, end, step) => {
                let all = value.as_array().map_or(&[][..], Vec::as_slice);
                let (length, step) = (all.len() as i64, step.unwrap_or(1));
                // Backwards, the start is the upper bound, and it is included.
                let bound = |index: Option<i64>, or: i64| match index {
                    None => or as usize,
                    Some(index) => {
                        let from = if index < 0 { length } else { 0 };
                        (from + index + i64::from(step < 0)).clamp(0, length) as usize
                    }
                };
                let part = |low, high| all.get(bound(low, 0)..bound(high, length)).unwrap_or(&[]);
                let stride = step.unsigned_abs() as usize;
                match step {
                    0 => Ok(()),
                    1.. => self.add(part(*start, *end).iter().step_by(stride), out),
                    _ => self.add(part(*end, *start).iter().rev().step_by(stride), out),
                }
            }
            Selector::Filter(filter) => children(value).try_for_each(|child| {
                let holds = self.holds(child, filter)?;
                self.add(holds.then_some(child), out)
            }),
        }
    }

    fn add(
        &self,
        values: impl IntoIterator<Item = &'j Json>,
        out: &mut Vec<&'j Json>,
    ) -> TypeResult {
        for value in values {
            self.work.charge(1)?;
            if out.len() == VALUES_MAX {
                return Err(TOO_MUCH);
            }
            if out.len() == out.capacity() {
                make(size_of_val(&out[..]));
            }
            out.push(value);
        }
        Ok(())
    }
}
