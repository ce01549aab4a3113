//! The order of a sorted set's members, and ranks: how many members lie before a place in this
//! order.
//!
//! Records in score order answer ranges by score, but counting them takes a step per member.
//! Therefore a skip list lies above them, whose widths are records. A hash chooses one of `SPACING`
//! members for level 1, one of `SPACING` of these for level 2, and so on. The members on a level cut
//! the set into *intervals*: each interval begins with such a member, the first one with the beginning of
//! the set. A record holds the number of members in each interval. To find a rank, scan the top level,
//! then the level below from where that scan ended, and so on down to the members themselves.
//!
//! An interval's record stands at the place where the interval ends; the last one's stands behind all
//! members. So one step forward from any place finds the interval around it. A step backwards would cost RocksDB
//! several times as much.
//!
//! Why a skip list, and not blocks of a fixed size or a tree: an insertion never moves or splits
//! anything. It adds 1 to one record per level in use (none below some 64 members, two or three at
//! a million). The keys of these records follow from the member alone. Removing members, in any
//! order, leaves the records that there would be if they had never been added, except that a level
//! stays in use. The number of levels grows with the logarithm of the size, and a scan on one level takes `SPACING` steps on
//! average. A greater spacing would save writes, which every `ZADD` pays, but add steps, which only
//! ranks pay.
//!
//! The hash is salted with a number that clients do not see, so nobody can choose members that are
//! all on one level.
//!
//! Invariants: on each level up to `height`, the counts add up to the size; a member on a level is
//! also on all levels below; each level in use has at least one interval.
//!
//! Small sorted sets are [`packed`](super::packed): there the members themselves are counted.

use super::collection::Collection;
use super::keys::{self, COUNTS, LEVELS, SCORES};
use super::packed::PackedElement;
use crate::continue_if;
use crate::types::zset;
use bytes::Bytes;
use rangekv_model::eval::{Txn, View};
use std::ops::ControlFlow;

/// One of so many members is also on the next level; a power of two.
const SPACING: u64 = 64;
/// A place behind all members: no score has these bytes.
const END: &[u8] = &[0xff; 8];

/// A place in the order: score and member. Its bytes sort as the members do.
pub(crate) fn place(score: f64, member: &[u8]) -> Vec<u8> {
    [&keys::score_bytes(score), member].concat()
}

/// Whether a member of this score lies before a place. The empty place is before all members.
pub(crate) fn is_before(score: f64, member: &[u8], place: &[u8]) -> bool {
    let (of_score, of_member) = place.split_at(place.len().min(8));
    (&keys::score_bytes(score)[..], member) < (of_score, of_member)
}

/// The highest level that a member is on; 0 = it is on none.
fn level(set: &Collection, member: &[u8]) -> u8 {
    let bits = keys::mix(keys::member_hash(member) ^ set.meta.salt);
    let levels = bits.trailing_zeros() / SPACING.trailing_zeros();
    (levels as u8).min(LEVELS)
}

fn count_of(record: &[u8]) -> u64 {
    let bytes = record.first_chunk::<8>();
    u64::from_be_bytes(*bytes.expect("a count has eight bytes"))
}

fn put_count(txn: &mut Txn<'_>, key: Vec<u8>, count: u64) {
    txn.put(key, Bytes::copy_from_slice(&count.to_be_bytes()));
}

/// The record of the interval on `level` that a place lies in, where no interval begins: its key and count.
fn interval_of(set: &Collection, view: &dyn View, level: u8, place: &[u8]) -> (Vec<u8>, u64) {
    let at = set.sub_key(COUNTS + level, &[place]);
    let mut found = None;
    let mut visit = |key: &[u8], record: &[u8]| {
        found = Some((key.to_vec(), count_of(record)));
        ControlFlow::Break(())
    };
    view.scan(&at, &set.sub_key(COUNTS + level + 1, &[]), &mut visit);
    found.expect("a level in use covers all places")
}

/// Visits the intervals of a level from the one on that begins at `from`: the place where each begins, which is
/// empty for the first of the set, and its count.
fn intervals(
    set: &Collection,
    view: &dyn View,
    level: u8,
    from: &[u8],
    visit: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>,
) {
    let end = set.sub_key(COUNTS + level + 1, &[]);
    // The record at `from` itself is that of the interval before.
    let past: &[u8] = if from.is_empty() { &[] } else { &[0] };
    let start = set.sub_key(COUNTS + level, &[from, past]);
    let mut begin = from.to_vec();
    view.scan(&start, &end, &mut |key, record| {
        visit(&begin, count_of(record))?;
        begin.clear();
        begin.extend_from_slice(set.tail(key));
        ControlFlow::Continue(())
    });
}

/// Counts a member that is new at a place; its score record must not be there yet. Keeps `height`.
/// To be called before the set's size is changed.
pub(crate) fn insert(set: &mut Collection, txn: &mut Txn<'_>, place: &[u8], member: &[u8]) {
    let own = level(set, member);
    while set.meta.height < own {
        set.meta.height += 1;
        let key = set.sub_key(COUNTS + set.meta.height, &[END]);
        put_count(txn, key, set.meta.size);
    }
    for level in 1..=set.meta.height {
        let (key, count) = interval_of(set, txn, level, place);
        if level > own {
            put_count(txn, key, count + 1);
            continue;
        }
        // The member cuts the interval in two. The part on the side of the old record is counted on the
        // level below, where the member is counted already.
        let record = set.tail(&key);
        let part = match level {
            1 => 1 + count_between(set, txn, place, record),
            _ => sum_between(set, txn, level - 1, place, record),
        };
        put_count(txn, key, part);
        let key = set.sub_key(COUNTS + level, &[place]);
        put_count(txn, key, count + 1 - part);
    }
}

/// Stops counting a member at a place. Call this before the set's size changes.
pub(crate) fn remove(set: &Collection, txn: &mut Txn<'_>, place: &[u8], member: &[u8]) {
    let own = level(set, member);
    for level in 1..=set.meta.height {
        let mut moved = 0;
        if level <= own {
            let key = set.sub_key(COUNTS + level, &[place]);
            moved = count_of(&txn.get(&key).expect("a member that stands out has a count"));
            txn.delete(key);
        }
        let (key, count) = interval_of(set, txn, level, place);
        put_count(txn, key, count + moved - 1);
    }
}

/// Counts a member at the place `to` instead of `from`; it must have no score record. Most moves stay within an interval, and write nothing.
pub(crate) fn shift(
    set: &mut Collection,
    txn: &mut Txn<'_>,
    (from, to): (&[u8], &[u8]),
    member: &[u8],
) {
    if level(set, member) > 0 {
        remove(set, txn, from, member);
        set.meta.size -= 1;
        insert(set, txn, to, member);
        set.meta.size += 1;
        return;
    }
    let (lower, upper) = (from.min(to), from.max(to));
    for level in 1..=set.meta.height {
        let first = interval_of(set, txn, level, lower);
        if upper < set.tail(&first.0) {
            return;
        }
        let second = interval_of(set, txn, level, upper);
        let (left, entered) = if from < to {
            (first, second)
        } else {
            (second, first)
        };
        put_count(txn, left.0, left.1 - 1);
        put_count(txn, entered.0, entered.1 + 1);
    }
}

/// How many members have a place in `[from, to)`, by looking at each.
fn count_between(set: &Collection, view: &dyn View, from: &[u8], to: &[u8]) -> u64 {
    let (start, end) = (set.sub_key(SCORES, &[from]), set.sub_key(SCORES, &[to]));
    let mut count = 0;
    view.scan(&start, &end, &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    });
    count
}

/// How many members are in the intervals on `level` that begin in `[from, to)`; one begins at `from`.
fn sum_between(set: &Collection, view: &dyn View, level: u8, from: &[u8], to: &[u8]) -> u64 {
    let mut sum = 0;
    intervals(set, view, level, from, &mut |begin, count| {
        if begin >= to {
            return ControlFlow::Break(());
        }
        sum += count;
        ControlFlow::Continue(())
    });
    sum
}

/// How many members stand before a place.
pub(crate) fn rank_of(set: &Collection, view: &dyn View, place: &[u8]) -> u64 {
    if let Some(elements) = set.packed() {
        let is_before =
            |e: &PackedElement<'_>| is_before(zset::score_from(e.value), e.member, place);
        return elements.elements().take_while(is_before).count() as u64;
    }
    let mut rank = 0;
    let mut from = Vec::new();
    for level in (1..=set.meta.height).rev() {
        // Of the last interval that begins before the place: its members are counted on the level below.
        let mut last = 0;
        intervals(set, view, level, &from.clone(), &mut |begin, count| {
            if begin >= place {
                return ControlFlow::Break(());
            }
            rank += last;
            last = count;
            from.clear();
            from.extend_from_slice(begin);
            ControlFlow::Continue(())
        });
    }
    rank + count_between(set, view, &from, place)
}

/// The place of the member at a rank, counted from 0; `None` if the set has fewer members.
pub(crate) fn place_at(set: &Collection, view: &dyn View, rank: u64) -> Option<Vec<u8>> {
    if rank >= set.meta.size {
        return None;
    }
    if let Some(elements) = set.packed() {
        let found = elements.elements().nth(rank as usize);
        return found.map(|e| place(zset::score_from(e.value), e.member));
    }
    let mut left = rank;
    let mut from = Vec::new();
    for level in (1..=set.meta.height).rev() {
        intervals(set, view, level, &from.clone(), &mut |begin, count| {
            if left < count {
                from = begin.to_vec();
                return ControlFlow::Break(());
            }
            left -= count;
            ControlFlow::Continue(())
        });
    }
    let found = first_place(set, view, &from, |_| {
        let is_it = left == 0;
        left = left.saturating_sub(1);
        is_it
    });
    assert!(found.is_some(), "rank {rank} of {} members", set.meta.size);
    found
}

/// The place of a member that is not `passed`, and is either the first member or follows a passed one. If all passed
/// members come first, this is the first of the others. `None` if the search ends with the last member, which is passed.
pub(crate) fn boundary(
    set: &Collection,
    view: &dyn View,
    passed: &dyn Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    if let Some(elements) = set.packed() {
        let found = elements.elements().find(|e| !passed(e.member));
        return found.map(|e| place(zset::score_from(e.value), e.member));
    }
    let mut from = Vec::new();
    for level in (1..=set.meta.height).rev() {
        intervals(set, view, level, &from.clone(), &mut |begin, _| {
            // The first interval begins before all members.
            if !begin.get(8..).is_none_or(passed) {
                return ControlFlow::Break(());
            }
            from = begin.to_vec();
            ControlFlow::Continue(())
        });
    }
    first_place(set, view, &from, |member| !passed(member))
}

/// The place of the first member from the place `from` on that `is_wanted`.
fn first_place(
    set: &Collection,
    view: &dyn View,
    from: &[u8],
    mut is_wanted: impl FnMut(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let (start, end) = (set.sub_key(SCORES, &[from]), set.sub_key(SCORES + 1, &[]));
    let mut found = None;
    view.scan(&start, &end, &mut |key, _| {
        let place = set.tail(key);
        found = is_wanted(&place[8..]).then(|| place.to_vec());
        continue_if(found.is_none())
    });
    found
}

#[cfg(test)]
pub(crate) use tests::check;

#[cfg(test)]
mod tests {
    use super::super::meta::CollectionMeta;
    use super::super::value::ValueKind;
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use std::sync::OnceLock;

    /// Asserts that counts and members agree.
    pub(crate) fn check(set: &Collection, view: &dyn View) {
        if let Some(elements) = set.packed() {
            let places = elements
                .elements()
                .map(|e| place(zset::score_from(e.value), e.member));
            assert!(places.is_sorted());
            assert_eq!(elements.elements().count() as u64, set.meta.size);
            return;
        }
        let mut places = Vec::new();
        let (start, end) = (set.sub_key(SCORES, &[]), set.sub_key(SCORES + 1, &[]));
        view.scan(&start, &end, &mut |key, _| {
            places.push(set.tail(key).to_vec());
            ControlFlow::Continue(())
        });
        assert_eq!(places.len() as u64, set.meta.size);
        for own in 1..=LEVELS {
            let mut expected: Vec<(Vec<u8>, u64)> = Vec::new();
            if own <= set.meta.height {
                expected.push((Vec::new(), 0));
            }
            for place in &places {
                if level(set, &place[8..]) >= own {
                    expected.push((place.clone(), 0));
                }
                if let Some((_, count)) = expected.last_mut() {
                    *count += 1;
                }
            }
            let mut found = Vec::new();
            intervals(set, view, own, &[], &mut |begin, count| {
                found.push((begin.to_vec(), count));
                ControlFlow::Continue(())
            });
            assert_eq!(found, expected, "level {own}");
        }
    }

    const SCORES_USED: [f64; 5] = [f64::NEG_INFINITY, -1.5, 0.0, 2.0, f64::INFINITY];

    /// A spread sorted set without members.
    fn empty() -> Collection {
        Collection::new(
            Bytes::from("key"),
            CollectionMeta::new(ValueKind::SortedSet, 7),
        )
    }

    /// A few members on each of the levels 0 to 3. By chance, only one of 262,144 members is on level 3.
    fn members() -> &'static [String] {
        static MEMBERS: OnceLock<Vec<String>> = OnceLock::new();
        MEMBERS.get_or_init(|| {
            let (set, mut found) = (empty(), [const { Vec::new() }; 4]);
            let mut names = (0..).map(|n| format!("m{n}"));
            while found.iter().any(|on_level| on_level.len() < 8) {
                let name = names.next().expect("there is no end of names");
                let on_level = found.get_mut(usize::from(level(&set, name.as_bytes())));
                if let Some(on_level) = on_level.filter(|on_level| on_level.len() < 8) {
                    on_level.push(name);
                }
            }
            found.concat()
        })
    }

    fn add(set: &mut Collection, txn: &mut Txn<'_>, score: f64, member: &str) {
        let place = place(score, member.as_bytes());
        insert(set, txn, &place, member.as_bytes());
        txn.put(set.sub_key(SCORES, &[&place]), Bytes::new());
        set.meta.size += 1;
    }

    fn take_away(set: &mut Collection, txn: &mut Txn<'_>, place: &[u8]) {
        txn.delete(set.sub_key(SCORES, &[place]));
        remove(set, txn, place, &place[8..]);
        set.meta.size -= 1;
    }

    /// The records of counts: level, place and count.
    fn counts(set: &Collection, view: &dyn View) -> Vec<(u8, Vec<u8>, u64)> {
        let (start, end) = (
            set.sub_key(COUNTS, &[]),
            set.sub_key(COUNTS + LEVELS + 1, &[]),
        );
        let mut found = Vec::new();
        view.scan(&start, &end, &mut |key, record| {
            let level = key[key.len() - set.tail(key).len() - 1] - COUNTS;
            found.push((level, set.tail(key).to_vec(), count_of(record)));
            ControlFlow::Continue(())
        });
        found
    }

    #[test]
    fn counts_are_stored_where_intervals_end() {
        let members = members();
        let (plain, high) = (&members[..3], &members[8]);
        let (records, mut set) = (BTreeMap::new(), empty());
        let mut txn = Txn::new(&records);
        for (score, member) in [
            (1.0, &plain[0]),
            (2.0, high),
            (3.0, &plain[1]),
            (4.0, &plain[2]),
        ] {
            add(&mut set, &mut txn, score, member);
        }
        let expected = [(1, place(2.0, high.as_bytes()), 1), (1, END.to_vec(), 3)];
        assert_eq!(counts(&set, &txn), expected);
        assert_eq!(set.meta.height, 1);
    }

    proptest! {
        /// Each change adds a member, moves it, or removes it if it has this score already.
        #[test]
        fn ranks_are_those_of_a_sorted_vector(
            changes in proptest::collection::vec((0..32usize, 0..5usize), 1..150),
        ) {
            let (records, mut set) = (BTreeMap::new(), empty());
            let mut txn = Txn::new(&records);
            let mut model: Vec<Vec<u8>> = Vec::new();
            for (member, score) in changes {
                let (member, score) = (&members()[member], SCORES_USED[score]);
                let new = place(score, member.as_bytes());
                let old = model.iter().position(|place| &place[8..] == member.as_bytes());
                let old = old.map(|at| model.remove(at));
                if let Some(old) = &old {
                    take_away(&mut set, &mut txn, old);
                }
                if old.as_ref() != Some(&new) {
                    add(&mut set, &mut txn, score, member);
                    model.push(new.clone());
                    model.sort();
                }
                check(&set, &txn);
                for near in [&[][..], &new, &[&new[..], &[0]].concat(), &new[..8], END] {
                    let before = model.iter().filter(|place| &place[..] < near).count();
                    prop_assert_eq!(rank_of(&set, &txn, near), before as u64, "{:?}", near);
                }
            }
            for rank in 0..=model.len() {
                prop_assert_eq!(place_at(&set, &txn, rank as u64), model.get(rank).cloned());
            }
            for passed in 0..=model.len() {
                let found = boundary(&set, &txn, &|member| {
                    model[..passed].iter().any(|place| &place[8..] == member)
                });
                prop_assert_eq!(found, model.get(passed).cloned());
            }
        }
    }
}
