//! Merging iterators: scans of a view with newer records on top, as an LSM tree merges its levels.

use super::{View, Visitor, entries_within};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Scans `below` with the records of `above` in front of it: a `None` hides a record.
/// Used for a command's own writes, and by the engine for its pending writes.
pub fn merge_scan<T>(
    above: &BTreeMap<Bytes, T>,
    value_of: impl Fn(&T) -> Option<&Bytes>,
    below: &dyn View,
    start: &[u8],
    end: &[u8],
    reverse: bool,
    visit: Visitor<'_>,
) {
    if above.is_empty() {
        return below.scan_directed(start, end, reverse, visit);
    }
    let range = entries_within(above, start, end);
    merge_records(range, value_of, below, start, end, reverse, visit);
}

/// As [`merge_scan`], for records that are not in a map. `above` has those of `[start, end)`, in
/// ascending key order.
pub fn merge_records<'r, T: 'r>(
    mut above: impl DoubleEndedIterator<Item = (&'r Bytes, &'r T)> + 'r,
    value_of: impl Fn(&T) -> Option<&Bytes>,
    below: &dyn View,
    start: &[u8],
    end: &[u8],
    reverse: bool,
    visit: Visitor<'_>,
) {
    let above = std::iter::from_fn(|| {
        if reverse {
            above.next_back()
        } else {
            above.next()
        }
    });
    let mut above = above.peekable();
    if above.peek().is_none() {
        return below.scan_directed(start, end, reverse, visit);
    }
    let visit_above = |visit: Visitor<'_>, (key, value): (&Bytes, &T)| {
        value_of(value).map_or(ControlFlow::Continue(()), |value| visit(key, value))
    };
    let mut step = |key: &[u8], value: &[u8]| {
        while let Some((other, _)) = above.peek() {
            let order = if reverse {
                key.cmp(other)
            } else {
                other[..].cmp(key)
            };
            if order.is_gt() {
                break;
            }
            visit_above(visit, above.next().expect("it was just seen"))?;
            if order.is_eq() {
                return ControlFlow::Continue(());
            }
        }
        visit(key, value)
    };
    let mut flow = ControlFlow::Continue(());
    below.scan_directed(start, end, reverse, &mut |key, value| {
        flow = step(key, value);
        flow
    });
    if flow.is_continue() {
        let _ = above.try_for_each(|rest| visit_above(visit, rest));
    }
}
