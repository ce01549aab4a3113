//! Ranges of sorted sets by rank, score or member: `ZRANGE` with all its forms and older names,
//! `ZRANGESTORE`, `ZCOUNT`, `ZLEXCOUNT`, `ZREMRANGEBY…`.
//!
//! Each kind of range is turned into a range of places, `[from, to)`. Finding these places costs the same whatever
//! lies between them, and counting the members takes two ranks.
//!
//! `BYLEX` is meant for members of equal score. If scores differ, members are not ordered by name, and a range has
//! the members that Redis finds as it walks: see [`among_scores`].

use super::EVERYTHING;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::float;
use crate::layout::collection::Collection;
use crate::layout::meta::ObjectEncoding;
use crate::layout::value::ValueKind;
use crate::layout::{keys, rank};
use crate::number::{integer, range_within};
use crate::reply::{self, ReplyWriter};
use crate::types::zset;
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// The kind of a range's bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ZrangeKind {
    Rank,
    Score,
    Member,
}

/// A bound of a range of members.
#[derive(Clone, PartialEq, Eq, Debug)]
enum LexBound {
    /// `-`
    Lowest,
    /// `+`
    Highest,
    Including(Bytes),
    Excluding(Bytes),
}

/// A range of members as it was typed, in ascending order.
#[derive(Clone, Debug)]
enum ZrangeBounds {
    Rank(i64, i64),
    /// Each bound, and whether it is excluded.
    Score((f64, bool), (f64, bool)),
    Member(LexBound, LexBound),
}

/// From this number on, the members to remove are counted by their ranks.
const COUNTED_MIN: usize = 1000;

/// An interval of places, `[from, to)`.
type Interval = (Vec<u8>, Vec<u8>);

fn parse_score(text: &[u8]) -> CommandResult<(f64, bool)> {
    let (excluded, text) = match text {
        [b'(', rest @ ..] => (true, rest),
        text => (false, text),
    };
    let bound = float::parse_bound(text);
    let bound = bound.ok_or(CommandError::Of("ERR min or max is not a float"))?;
    Ok((bound, excluded))
}

fn parse_lex(text: &Bytes) -> CommandResult<LexBound> {
    match &text[..] {
        b"-" => Ok(LexBound::Lowest),
        b"+" => Ok(LexBound::Highest),
        [b'[', ..] => Ok(LexBound::Including(text.slice(1..))),
        [b'(', ..] => Ok(LexBound::Excluding(text.slice(1..))),
        _ => Err(CommandError::Of(
            "ERR min or max not valid string range item",
        )),
    }
}

impl ZrangeBounds {
    fn parse(by: ZrangeKind, min: &Bytes, max: &Bytes) -> CommandResult<ZrangeBounds> {
        Ok(match by {
            ZrangeKind::Rank => ZrangeBounds::Rank(integer(min)?, integer(max)?),
            ZrangeKind::Score => ZrangeBounds::Score(parse_score(min)?, parse_score(max)?),
            ZrangeKind::Member => ZrangeBounds::Member(parse_lex(min)?, parse_lex(max)?),
        })
    }

    /// The places of its members; `reverse` if ranks count from the end. `None` if there are none.
    fn interval(&self, set: &Collection, view: &dyn View, reverse: bool) -> Option<Interval> {
        let (from, to) = match self {
            ZrangeBounds::Rank(start, stop) => {
                let size = set.meta.size;
                let (mut start, mut stop) = range_within(*start, *stop, size)?;
                if reverse {
                    (start, stop) = (size - 1 - stop, size - 1 - start);
                }
                let from = rank::place_at(set, view, start)?;
                let to = rank::place_at(set, view, stop + 1);
                (from, to.unwrap_or_else(|| EVERYTHING.to_vec()))
            }
            ZrangeBounds::Score((min, above), (max, below)) => {
                (score_edge(*min, *above), score_edge(*max, !*below))
            }
            ZrangeBounds::Member(min, max) => {
                let end = |last| zset::members_within(set, view, zset::ALL_PLACES, last, 1).pop();
                let (first, last) = (end(false)?, end(true)?);
                if first.1 != last.1 {
                    return among_scores(set, view, (min, max), (&first.0, &last.0), reverse);
                }
                (
                    member_edge(first.1, min, false),
                    member_edge(first.1, max, true),
                )
            }
        };
        (from < to).then_some((from, to))
    }
}

/// A range by member where scores differ, as Redis has it. It is empty if the last member lies below the range, or the
/// first one above. Otherwise it goes from the first member that is not below up to the next one that is above.
/// Backwards, it goes from the last member that is not above down to the next one that is below.
///
/// A large set is not searched for this first member. As in Redis, the range begins at one of the places where a member
/// that is below meets one that is not. In Redis it is a matter of chance which place this is.
fn among_scores(
    set: &Collection,
    view: &dyn View,
    (min, max): (&LexBound, &LexBound),
    (first, last): (&[u8], &[u8]),
    reverse: bool,
) -> Option<Interval> {
    if min.is_above(last) || max.is_below(first) {
        return None;
    }
    // The place of the next member in this direction that is outside the range.
    let next = |from: &[u8], to: &[u8], is_outside: &dyn Fn(&[u8]) -> bool| {
        let mut found = None;
        zset::visit(set, view, (from, to), reverse, &mut |member, score| {
            if !is_outside(member) {
                return ControlFlow::Continue(());
            }
            found = Some(rank::place(score, member));
            ControlFlow::Break(())
        });
        found
    };
    let after = |place: Vec<u8>| [&place[..], &[0]].concat();
    let (from, to) = if reverse {
        let to = match set.meta.encoding {
            ObjectEncoding::Small | ObjectEncoding::Integers => {
                after(next(&[], EVERYTHING, &|member| !max.is_below(member))?)
            }
            ObjectEncoding::Large => rank::boundary(set, view, &|member| !max.is_below(member))
                .unwrap_or_else(|| EVERYTHING.to_vec()),
        };
        let below = match min {
            LexBound::Lowest => None,
            min => next(&[], &to, &|member| min.is_above(member)),
        };
        (below.map_or_default(after), to)
    } else {
        let from = match set.meta.encoding {
            ObjectEncoding::Small | ObjectEncoding::Integers => {
                next(&[], EVERYTHING, &|member| !min.is_above(member))?
            }
            ObjectEncoding::Large => rank::boundary(set, view, &|member| min.is_above(member))?,
        };
        let above = match max {
            LexBound::Highest => None,
            max => next(&from, EVERYTHING, &|member| max.is_below(member)),
        };
        (from, above.unwrap_or_else(|| EVERYTHING.to_vec()))
    };
    (from < to).then_some((from, to))
}

impl LexBound {
    /// Whether a range that begins with this bound excludes `member`.
    fn is_above(&self, member: &[u8]) -> bool {
        match self {
            LexBound::Lowest => false,
            LexBound::Highest => true,
            LexBound::Including(bound) => member < &bound[..],
            LexBound::Excluding(bound) => member <= &bound[..],
        }
    }

    /// Whether a range that ends with this bound excludes `member`.
    fn is_below(&self, member: &[u8]) -> bool {
        match self {
            LexBound::Lowest => true,
            LexBound::Highest => false,
            LexBound::Including(bound) => member > &bound[..],
            LexBound::Excluding(bound) => member >= &bound[..],
        }
    }
}

/// The first place with this score, or the first one after all of it.
fn score_edge(score: f64, after: bool) -> Vec<u8> {
    let edge = u64::from_be_bytes(keys::score_bytes(score));
    (edge + u64::from(after)).to_be_bytes().to_vec()
}

/// For a lower bound, the first place within the range; for an upper bound, the first place beyond it.
fn member_edge(score: f64, bound: &LexBound, upper: bool) -> Vec<u8> {
    match (bound, upper) {
        (LexBound::Lowest, _) => score_edge(score, false),
        (LexBound::Highest, _) => score_edge(score, true),
        (LexBound::Including(member), false) | (LexBound::Excluding(member), true) => {
            rank::place(score, member)
        }
        (LexBound::Including(member), true) | (LexBound::Excluding(member), false) => {
            [&rank::place(score, member)[..], &[0]].concat()
        }
    }
}

/// The arguments of `ZRANGE` and its kin.
struct ZrangeQuery {
    range: ZrangeBounds,
    reverse: bool,
    with_scores: bool,
    offset: i64,
    limit: i64,
}

/// Parses `key min max [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]` from `at` on. An
/// option is refused if the command's name already implies it.
fn parse(
    args: &[Bytes],
    at: usize,
    mut by: Option<ZrangeKind>,
    mut reverse: Option<bool>,
    storing: bool,
) -> CommandResult<ZrangeQuery> {
    let (mut with_scores, mut offset, mut limit) = (false, 0, -1);
    let mut rest = args[at + 3..].iter();
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"withscores" if !storing => with_scores = true,
            b"limit" if rest.len() >= 2 => {
                let mut number = || integer(rest.next().expect("there are two"));
                offset = number()?;
                limit = number()?;
            }
            b"rev" if reverse.is_none() => reverse = Some(true),
            b"bylex" if by.is_none() => by = Some(ZrangeKind::Member),
            b"byscore" if by.is_none() => by = Some(ZrangeKind::Score),
            _ => return Err(CommandError::Syntax),
        }
    }
    let (by, reverse) = (by.unwrap_or(ZrangeKind::Rank), reverse.unwrap_or(false));
    if limit != -1 && by == ZrangeKind::Rank {
        return Err(CommandError::Of(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == ZrangeKind::Rank {
        // The count is -1: then `LIMIT` has no effect.
        offset = 0;
    }
    if with_scores && by == ZrangeKind::Member {
        return Err(CommandError::Of(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    let (mut min, mut max) = (&args[at + 1], &args[at + 2]);
    if reverse && by != ZrangeKind::Rank {
        (min, max) = (max, min);
    }
    Ok(ZrangeQuery {
        range: ZrangeBounds::parse(by, min, max)?,
        reverse,
        with_scores,
        offset,
        limit,
    })
}

impl ZrangeQuery {
    fn find(&self, set: &Collection, view: &dyn View) -> Vec<(Bytes, f64)> {
        if let ZrangeBounds::Rank(start, stop) = self.range {
            return self
                .find_by_rank(set, view, (start, stop))
                .unwrap_or_default();
        }
        let Some((from, to)) = self.interval(set, view) else {
            return Vec::new();
        };
        let limit = usize::try_from(self.limit).unwrap_or(usize::MAX);
        zset::members_within(set, view, (&from, &to), self.reverse, limit)
    }

    /// Only the first member is searched for, and not even that at an end of the set.
    fn find_by_rank(
        &self,
        set: &Collection,
        view: &dyn View,
        (start, stop): (i64, i64),
    ) -> Option<Vec<(Bytes, f64)>> {
        let (start, stop) = range_within(start, stop, set.meta.size)?;
        let rank = if self.reverse {
            set.meta.size - start
        } else {
            start
        };
        let edge = (start > 0)
            .then(|| rank::place_at(set, view, rank))
            .flatten();
        let places = match &edge {
            Some(to) if self.reverse => (&[][..], &to[..]),
            Some(from) => (&from[..], EVERYTHING),
            None => zset::ALL_PLACES,
        };
        let count = (stop - start + 1) as usize;
        Some(zset::members_within(set, view, places, self.reverse, count))
    }

    /// The places of the range behind its offset; `None` if no member is wanted.
    fn interval(&self, set: &Collection, view: &dyn View) -> Option<Interval> {
        let offset = u64::try_from(self.offset)
            .ok()
            .filter(|_| self.limit != 0)?;
        let (mut from, mut to) = self.range.interval(set, view, self.reverse)?;
        // Skipped members are not visited: ranks lead to the first wanted one.
        if offset > 0 && self.reverse {
            let rank = rank::rank_of(set, view, &to).checked_sub(offset)?;
            to = rank::place_at(set, view, rank)?;
        } else if offset > 0 {
            from = rank::place_at(set, view, rank::rank_of(set, view, &from) + offset)?;
        }
        (from < to).then_some((from, to))
    }
}

/// An array of members, with their scores if wanted.
pub(crate) fn reply_members(
    call: &CommandCall,
    members: &[(Bytes, f64)],
    with_scores: bool,
) -> Bytes {
    let mut reply = ReplyWriter::new(call.protocol);
    reply.pairs(members.len(), with_scores);
    for (member, score) in members {
        reply.pair(with_scores).bulk(member);
        if with_scores {
            reply.double(*score);
        }
    }
    reply.finish()
}

/// Replaces whatever is at a key by these members, or by nothing if there are none.
pub(crate) fn store(
    call: &mut CommandCall,
    key: &Bytes,
    members: &[(Bytes, f64)],
    event: &str,
) -> Bytes {
    let mut set = call.create(key, ValueKind::SortedSet);
    let names = members.iter().map(|(member, _)| &member[..]);
    set.grow_if(zset::is_large(members.len(), names));
    for (member, score) in members {
        zset::put(call, &mut set, member, None, *score);
    }
    call.store_and_notify(&set, event);
    reply::int(members.len() as i64)
}

/// `ZRANGE key min max [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, and its older forms such as `ZREVRANGEBYSCORE`.
/// `by` and `reverse` are given if the command's name implies them.
pub(crate) fn zrange(
    call: &mut CommandCall,
    by: Option<ZrangeKind>,
    reverse: Option<bool>,
) -> CommandResult {
    let query = parse(call.args, 1, by, reverse, false)?;
    let Some(set) = zset::open(call)? else {
        return Ok(reply::empty_array());
    };
    let found = query.find(&set, &*call.txn);
    Ok(reply_members(call, &found, query.with_scores))
}

/// `ZRANGESTORE destination source min max …`: how many members the destination has then.
pub(crate) fn zrangestore(call: &mut CommandCall) -> CommandResult {
    let query = parse(call.args, 2, None, None, true)?;
    let found = call
        .open_at(2, ValueKind::SortedSet)?
        .map_or_default(|set| query.find(&set, &*call.txn));
    let destination = call.key(1);
    Ok(store(call, &destination, &found, "zrangestore"))
}

/// `ZCOUNT key min max`, `ZLEXCOUNT key min max`.
pub(crate) fn zcount(call: &mut CommandCall, by: ZrangeKind) -> CommandResult {
    let range = ZrangeBounds::parse(by, &call.args[2], &call.args[3])?;
    let Some(set) = zset::open(call)? else {
        return Ok(reply::int(0));
    };
    let view: &dyn View = &*call.txn;
    let count = range.interval(&set, view, false).map_or(0, |(from, to)| {
        rank::rank_of(&set, view, &to) - rank::rank_of(&set, view, &from)
    });
    Ok(reply::int(count as i64))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE`, `ZREMRANGEBYLEX` `key min max`: returns how many members existed.
pub(crate) fn zremrange(call: &mut CommandCall, by: ZrangeKind) -> CommandResult {
    let range = ZrangeBounds::parse(by, &call.args[2], &call.args[3])?;
    let Some(mut set) = zset::open(call)? else {
        return Ok(reply::int(0));
    };
    let view: &dyn View = &*call.txn;
    let Some((from, to)) = range.interval(&set, view, false) else {
        return Ok(reply::int(0));
    };
    let event = match by {
        ZrangeKind::Rank => "zremrangebyrank",
        ZrangeKind::Score => "zremrangebyscore",
        ZrangeKind::Member => "zremrangebylex",
    };
    let find = |most| zset::members_within(&set, view, (&from, &to), false, most);
    let mut doomed = find(COUNTED_MIN);
    let mut count = doomed.len();
    if count == COUNTED_MIN {
        // The members are many, so they are visited only after it is known how to remove them.
        count = (rank::rank_of(&set, view, &to) - rank::rank_of(&set, view, &from)) as usize;
        let kept = set.len() - count;
        if kept > 0 && kept < count / 4 {
            keep_others(call, &set, &from, &to);
            call.notify(EventClasses::SORTED_SET, event, 1);
            return Ok(reply::int(count as i64));
        }
        if kept > 0 {
            doomed = find(usize::MAX);
        }
    }
    if count == set.len() {
        // Nothing is left: the elements are garbage.
        call.clear_and_notify(set, event);
        return Ok(reply::int(count as i64));
    }
    for (member, score) in &doomed {
        zset::remove(call, &mut set, member, *score);
    }
    if count > 0 {
        call.save_and_notify(&set, event);
    }
    Ok(reply::int(count as i64))
}

/// Replaces the whole set by a new one that has the members outside an interval. The old records become garbage.
fn keep_others(call: &mut CommandCall, set: &Collection, from: &[u8], to: &[u8]) {
    let kept = [(&[][..], from), (to, EVERYTHING)]
        .map(|places| zset::members_within(set, &*call.txn, places, false, usize::MAX));
    let mut others = call.create(&set.key, ValueKind::SortedSet);
    others.meta.encoding = set.meta.encoding;
    others.meta.expires_at_ms = set.meta.expires_at_ms;
    for (member, score) in kept.iter().flatten() {
        zset::put(call, &mut others, member, None, *score);
    }
    call.save(&others);
}
