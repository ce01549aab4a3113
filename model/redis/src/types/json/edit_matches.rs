//! Changes the values that a path has selected.
//!
//! A selection borrows the document, so it can't change it. [`JsonMatchAddresses`] remembers the addresses of the values instead, and
//! a walk through the document recognizes them. Addresses are only compared.
//!
//! Invariant: a walk looks at the children of an array or object before it changes that container. So no value has moved when
//! its address is looked up. The caller must not move the document between the selection and the walk.

use super::Json;
use super::work_limit::JsonWorkBudget;
use crate::types::data_type::TypeResult;
use rangekv_model::memory::make;

/// The address of each match, and its position among the matches. Sorted.
pub(super) struct JsonMatchAddresses(Vec<(usize, usize)>);

fn address(value: &Json) -> usize {
    std::ptr::from_ref(value).addr()
}

fn for_children(value: &mut Json, visit: impl FnMut(&mut Json) -> TypeResult) -> TypeResult {
    match value {
        Json::Array(elements) => elements.iter_mut().try_for_each(visit),
        Json::Object(members) => members.values_mut().try_for_each(visit),
        _ => Ok(()),
    }
}

impl JsonMatchAddresses {
    pub fn new(work: &JsonWorkBudget, matches: &[&Json]) -> TypeResult<JsonMatchAddresses> {
        work.charge(4 * matches.len())?;
        make(2 * size_of_val(matches));
        let mut all: Vec<_> = matches.iter().map(|it| address(it)).zip(0..).collect();
        all.sort_unstable();
        Ok(JsonMatchAddresses(all))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Changes a value once for each time that it has matched, inner values first. `change` gets the match's position.
    pub fn each(
        &self,
        value: &mut Json,
        change: &mut dyn FnMut(usize, &mut Json) -> TypeResult,
    ) -> TypeResult {
        for_children(value, |child| self.each(child, change))?;
        self.positions(address(value))
            .try_for_each(|position| change(position, value))
    }

    /// Changes the matches that don't lie within another one.
    pub fn outermost(
        &self,
        value: &mut Json,
        change: &mut dyn FnMut(&mut Json) -> TypeResult,
    ) -> TypeResult {
        if self.has(value) {
            return change(value);
        }
        for_children(value, |child| self.outermost(child, change))
    }

    /// Removes the matches below `value`. Returns the number of the outermost ones.
    pub fn remove(&self, value: &mut Json) -> usize {
        let mut removed = 0;
        let mut stays = |child: &mut Json| {
            let stays = !self.has(child);
            removed += if stays { self.remove(child) } else { 1 };
            stays
        };
        match value {
            Json::Array(elements) => {
                let mut kept = Vec::from_iter(elements.iter_mut().map(&mut stays)).into_iter();
                elements.retain(|_| kept.next() == Some(true));
            }
            Json::Object(members) => {
                let mut kept = Vec::from_iter(members.values_mut().map(&mut stays)).into_iter();
                members.retain(|_, _| kept.next() == Some(true));
            }
            _ => {}
        }
        removed
    }

    fn has(&self, value: &Json) -> bool {
        self.positions(address(value)).next().is_some()
    }

    fn positions(&self, address: usize) -> impl Iterator<Item = usize> {
        let from = self.0.partition_point(|it| it.0 < address);
        let equal = self.0[from..].iter().take_while(move |it| it.0 == address);
        equal.map(|it| it.1)
    }
}
