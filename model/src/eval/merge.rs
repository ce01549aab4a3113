//! Merging iterators: scans of a view with newer records on top, as an LSM tree merges its levels.

use super::{View, Visitor};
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
    use std::ops::Bound::{Excluded, Included, Unbounded};
    let upper = if end.is_empty() {
        Unbounded
    } else {
        Excluded(end)
    };
    let range = above.range::<[u8], _>((Included(start), upper));
    merge_records(range, value_of, below, start, end, reverse, visit);
}

/// As [`merge_scan`], for records that are not in a map. `above` has those of `[start, end)`, in
/// ascending key order.
pub fn merge_records<'r, T: 'r>(
    above: impl DoubleEndedIterator<Item = (&'r Bytes, &'r T)> + 'r,
    value_of: impl Fn(&T) -> Option<&Bytes>,
    below: &dyn View,
    start: &[u8],
    end: &[u8],
    reverse: bool,
    visit: Visitor<'_>,
) {
    let mut pending: Box<dyn Iterator<Item = (&Bytes, &T)>> = if reverse {
        Box::new(above.rev())
    } else {
        Box::new(above)
    };
    let mut next = pending.next();
    let mut stopped = false;
    let before = |a: &[u8], b: &[u8]| if reverse { a > b } else { a < b };
    {
        let mut step = |key: &[u8], value: &[u8]| -> ControlFlow<()> {
            while let Some((k, v)) = next {
                if before(k, key) {
                    if let Some(v) = value_of(v) {
                        if visit(k, v).is_break() {
                            stopped = true;
                            return ControlFlow::Break(());
                        }
                    }
                    next = pending.next();
                } else {
                    break;
                }
            }
            if let Some((k, v)) = next {
                if k == key {
                    next = pending.next();
                    return match value_of(v) {
                        Some(v) => {
                            let flow = visit(key, v);
                            stopped = flow.is_break();
                            flow
                        }
                        None => ControlFlow::Continue(()),
                    };
                }
            }
            let flow = visit(key, value);
            stopped = flow.is_break();
            flow
        };
        below.scan_directed(start, end, reverse, &mut step);
    }
    if stopped {
        return;
    }
    while let Some((k, v)) = next {
        if let Some(v) = value_of(v) {
            if visit(k, v).is_break() {
                return;
            }
        }
        next = pending.next();
    }
}
