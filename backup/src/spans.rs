//! A set of keys, as spans.

use crate::pb::Span;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The span from `start` up to `end`, exclusive.
pub fn span(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Span {
    let (start, end) = (start.into(), end.into());
    Span { start, end }
}

/// The keys that both spans have; `None` if there are none.
pub fn intersection(one: &Span, other: &Span) -> Option<Span> {
    let (start, end) = ((&one.start).max(&other.start), (&one.end).min(&other.end));
    (start < end).then(|| span(start.clone(), end.clone()))
}

/// The first key behind `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Ends by their starts. Invariant: no span is empty, and no two overlap or touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DisjointSpans(BTreeMap<Bytes, Bytes>);

impl DisjointSpans {
    /// Adds the keys of a span.
    pub fn add(&mut self, Span { mut start, mut end }: Span) {
        if start >= end {
            return;
        }
        while let Some((first, behind)) = self.last_up_to(&end).filter(|(_, it)| *it >= start) {
            self.0.remove(&first);
            (start, end) = (start.min(first), end.max(behind));
        }
        self.0.insert(start, end);
    }

    /// Removes the keys of a span.
    pub fn remove(&mut self, removed: &Span) {
        if removed.start >= removed.end {
            return;
        }
        // Afterwards one span covers the removed one.
        self.add(removed.clone());
        let (start, end) = self.last_up_to(&removed.start).expect("just added");
        self.0.remove(&start);
        let rest = [(start, removed.start.clone()), (removed.end.clone(), end)];
        self.0.extend(rest.into_iter().filter(|(a, b)| a < b));
    }

    /// Whether `key` is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        let mut before = self.0.range::<[u8], _>((Unbounded, Included(key)));
        before.next_back().is_some_and(|(_, end)| key < &end[..])
    }

    /// The first part of the set that lies in `within`.
    pub fn first_in(&self, within: &Span) -> Option<Span> {
        let after = (Excluded(&within.start), Unbounded);
        let later = self.0.range::<Bytes, _>(after).next();
        let later = later.map(|(start, end)| (start.clone(), end.clone()));
        let mut nearest = self.last_up_to(&within.start).into_iter().chain(later);
        nearest.find_map(|(start, end)| intersection(&span(start, end), within))
    }

    /// Whether the set has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The spans, in key order.
    pub fn iter(&self) -> impl Iterator<Item = Span> {
        let all = self.0.iter();
        all.map(|(start, end)| span(start.clone(), end.clone()))
    }

    /// The last span that begins at `key` or before it.
    fn last_up_to(&self, key: &Bytes) -> Option<(Bytes, Bytes)> {
        let (start, end) = self.0.range::<Bytes, _>(..=key).next_back()?;
        Some((start.clone(), end.clone()))
    }
}

impl Extend<Span> for DisjointSpans {
    fn extend<I: IntoIterator<Item = Span>>(&mut self, spans: I) {
        spans.into_iter().for_each(|span| self.add(span));
    }
}

impl FromIterator<Span> for DisjointSpans {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        let mut all = DisjointSpans::default();
        all.extend(spans);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn spans_are_a_set_of_keys(changes in prop::collection::vec((any::<bool>(), 0..12u8, 0..12u8), 0..12)) {
            let (mut spans, mut keys) = (DisjointSpans::default(), [false; 12]);
            for (adds, start, end) in changes {
                let changed = span(vec![start], vec![end]);
                let first = (start..end).find(|key| keys[usize::from(*key)]);
                prop_assert_eq!(spans.first_in(&changed).map(|span| span.start[0]), first);
                if adds { spans.add(changed) } else { spans.remove(&changed) }
                (start..end).for_each(|key| keys[usize::from(key)] = adds);
                for (key, is_there) in (0..).zip(keys) {
                    prop_assert_eq!(spans.contains(&[key]), is_there);
                }
                let bounds: Vec<Bytes> = spans.iter().flat_map(|s| [s.start, s.end]).collect();
                prop_assert!(bounds.is_sorted_by(|a, b| a < b), "{:?}", spans);
            }
        }
    }
}
