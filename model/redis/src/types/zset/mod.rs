//! Sorted sets, member by member: `ZADD ZINCRBY ZREM ZSCORE ZMSCORE ZRANK ZREVRANK`.
//! Ranges are in [`zset_range`], several sets at once in
//! [`zset_algebra`], `ZPOPMIN` and its kin in [`zset_pop`].
//! [`collection_type`](super::collection_type) has the commands that other collections share, such as `ZCARD`.
//!
//! A small sorted set is [`packed`](crate::layout::packed) in the order of scores. In a large one each
//! member has two records: one to find its score, and one in the order of scores. [`mod@rank`] keeps
//! counts beside them.
//!
//! The two zeros are equal as scores. Only large sets answer a negative zero as such, because
//! Redis's `listpack` does not store its sign. The member's record has the score's own bits; the
//! record in the order of scores contains `-` if the score is a negative zero.

pub(crate) mod zset_algebra;
pub(crate) mod zset_pop;
pub(crate) mod zset_range;

use super::data_type::{BAD_CONTENT, TypeResult};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::keys::{self, SCORES};
use crate::layout::meta::ObjectEncoding;
use crate::layout::rank;
use crate::layout::value::ValueKind;
use crate::rdb::{RdbWriter, kind};
use crate::reply::{self, ReplyWriter};
use crate::{continue_if, float};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// Redis's `zset-max-listpack-entries` and `zset-max-listpack-value`.
pub(crate) const SMALL_ENTRIES_MAX: usize = 128;
pub(crate) const SMALL_BYTES_MAX: usize = 64;

/// The score in a member's record.
pub(crate) fn score_from(record: &[u8]) -> f64 {
    let bits = record
        .first_chunk()
        .expect("a member's record has eight bytes");
    f64::from_be_bytes(*bits)
}

/// A member's score.
pub(crate) fn score(set: &Collection, view: &dyn View, member: &[u8]) -> Option<f64> {
    set.member(view, member).map(|record| score_from(&record))
}

fn score_key(set: &Collection, place: &[u8]) -> Vec<u8> {
    set.sub_key(SCORES, &[place])
}

/// Gives a member a score. `old` is its old score, `None` if the member is new.
pub(crate) fn put(
    call: &mut CommandCall,
    set: &mut Collection,
    member: &[u8],
    old: Option<f64>,
    score: f64,
) {
    let size = set.len() + usize::from(old.is_none());
    set.grow_if(is_large(size, [member]));
    let score = match set.meta.encoding {
        ObjectEncoding::Large => score,
        _ => score + 0.0,
    };
    let bits = score.to_bits().to_be_bytes();
    if set.put_packed(call, member, &bits).is_some() {
        return;
    }
    let Some(old) = old else {
        return insert(call, set, member, score);
    };
    let (from, to) = (rank::place(old, member), rank::place(score, member));
    call.txn.delete(score_key(set, &from));
    rank::shift(set, call.txn, (&from, &to), member);
    put_records(call, set, &to, member, score);
}

/// Writes the records of a member that is new in a sorted set that is not packed.
pub(crate) fn insert(call: &mut CommandCall, set: &mut Collection, member: &[u8], score: f64) {
    let place = rank::place(score, member);
    rank::insert(set, call.txn, &place, member);
    set.meta.size += 1;
    put_records(call, set, &place, member, score);
}

fn put_records(call: &mut CommandCall, set: &Collection, place: &[u8], member: &[u8], score: f64) {
    let negative_zero = score == 0.0 && score.is_sign_negative();
    let mark: &'static [u8] = if negative_zero { b"-" } else { b"" };
    call.txn
        .put(score_key(set, place), Bytes::from_static(mark));
    let bits = Bytes::copy_from_slice(&score.to_bits().to_be_bytes());
    call.txn.put(set.member_key(member), bits);
}

/// Whether a sorted set of so many members, with these among them, is too large for a `listpack` of Redis.
pub(crate) fn is_large<'m>(count: usize, members: impl IntoIterator<Item = &'m [u8]>) -> bool {
    let mut members = members.into_iter();
    count > SMALL_ENTRIES_MAX || members.any(|member| member.len() > SMALL_BYTES_MAX)
}

/// Removes a member that has this score.
pub(crate) fn remove(call: &mut CommandCall, set: &mut Collection, member: &[u8], score: f64) {
    if set.packed().is_some() {
        set.remove_member(call, member);
        return;
    }
    call.txn.delete(set.member_key(member));
    let place = rank::place(score, member);
    call.txn.delete(score_key(set, &place));
    rank::remove(set, call.txn, &place, member);
    set.meta.size -= 1;
}

/// Visits members with their scores whose places lie in `[from, to)`, in order or backwards.
pub(crate) fn visit(
    set: &Collection,
    view: &dyn View,
    (from, to): (&[u8], &[u8]),
    reverse: bool,
    visit: &mut dyn FnMut(&[u8], f64) -> ControlFlow<()>,
) {
    if let Some(elements) = set.packed() {
        let all = elements.elements().map(|e| (score_from(e.value), e.member));
        let mut within: Vec<(f64, &[u8])> = all
            .skip_while(|(score, member)| rank::is_before(*score, member, from))
            .take_while(|(score, member)| rank::is_before(*score, member, to))
            .collect();
        if reverse {
            within.reverse();
        }
        let mut within = within.into_iter();
        let _ = within.try_for_each(|(score, member)| visit(member, score));
        return;
    }
    let (start, end) = (score_key(set, from), score_key(set, to));
    let mut visit = |key: &[u8], mark: &[u8]| {
        let place = set.tail(key).split_first_chunk::<8>();
        let (score, member) = place.expect("a score has eight bytes");
        let score = if mark.is_empty() {
            keys::score_of(*score)
        } else {
            -0.0
        };
        visit(member, score)
    };
    view.scan_directed(&start, &end, reverse, &mut visit);
}

/// The first `limit` members that [`visit`] meets, with their scores. `limit` is not 0.
pub(crate) fn members_within(
    set: &Collection,
    view: &dyn View,
    places: (&[u8], &[u8]),
    reverse: bool,
    limit: usize,
) -> Vec<(Bytes, f64)> {
    let mut found = Vec::new();
    visit(set, view, places, reverse, &mut |member, score| {
        found.push((Bytes::copy_from_slice(member), score));
        continue_if(found.len() < limit)
    });
    found
}

/// The places of all members.
pub(crate) const ALL_PLACES: (&[u8], &[u8]) = (&[], EVERYTHING);

/// A place after all others.
pub(crate) const EVERYTHING: &[u8] = &[0xFF; 8];

pub(crate) fn open(call: &mut CommandCall) -> CommandResult<Option<Collection>> {
    call.open_at(1, ValueKind::SortedSet)
}

#[derive(Clone, Copy, Default)]
pub(crate) struct ZaddOptions {
    /// `NX`: only add. `XX`: only update.
    pub absent: bool,
    pub present: bool,
    /// `GT`, `LT`: update only to a greater or lesser score.
    greater: bool,
    less: bool,
    /// `CH`: count updates too.
    pub changed: bool,
    /// `INCR`: add to the score, and answer it.
    increment: bool,
}

impl ZaddOptions {
    fn parse(args: &[Bytes]) -> (ZaddOptions, usize) {
        let mut options = ZaddOptions::default();
        for (index, arg) in args.iter().enumerate() {
            match &arg.to_ascii_lowercase()[..] {
                b"nx" => options.absent = true,
                b"xx" => options.present = true,
                b"gt" => options.greater = true,
                b"lt" => options.less = true,
                b"ch" => options.changed = true,
                b"incr" => options.increment = true,
                _ => return (options, index),
            }
        }
        (options, args.len())
    }

    fn check(&self, elements: usize) -> CommandResult<()> {
        let error = if self.absent && self.present {
            "ERR XX and NX options at the same time are not compatible"
        } else if (self.greater || self.less) && self.absent || self.greater && self.less {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if self.increment && elements > 1 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok(());
        };
        Err(CommandError::Of(error))
    }
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member …`.
pub(crate) fn zadd(call: &mut CommandCall) -> CommandResult {
    let (options, count) = ZaddOptions::parse(&call.args[2..]);
    let elements = &call.args[2 + count..];
    if elements.is_empty() || !elements.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    add_texts(call, options, elements)
}

/// `ZINCRBY key increment member`.
pub(crate) fn zincrby(call: &mut CommandCall) -> CommandResult {
    let options = ZaddOptions {
        increment: true,
        ..ZaddOptions::default()
    };
    add_texts(call, options, &call.args[2..])
}

/// Adds members, each after its score, as they were typed.
fn add_texts(call: &mut CommandCall, options: ZaddOptions, elements: &[Bytes]) -> CommandResult {
    options.check(elements.len() / 2)?;
    let scored = elements.as_chunks().0.iter().map(|[score, member]| {
        let score = float::parse(score).ok_or(CommandError::NotFloat)?;
        Ok((score, member))
    });
    let scored = scored.collect::<CommandResult<Vec<_>>>()?;
    add(call, options, &scored)
}

/// Adds members with their scores.
pub(crate) fn add(
    call: &mut CommandCall,
    options: ZaddOptions,
    scored: &[(f64, &Bytes)],
) -> CommandResult {
    let key = call.key(1);
    let mut set = call.open_or_create(&key, ValueKind::SortedSet)?;
    let (mut added, mut updated) = (0, 0);
    let mut answer = None;
    for (given, member) in scored {
        let old = score(&set, &*call.txn, member);
        let new = match old {
            Some(_) if options.absent => continue,
            None if options.present => continue,
            Some(old) if options.increment => old + given,
            _ => *given,
        };
        if new.is_nan() {
            return Err(CommandError::Of(
                "ERR resulting score is not a number (NaN)",
            ));
        }
        if old.is_some_and(|old| options.less && new >= old || options.greater && new <= old) {
            continue;
        }
        answer = Some(new);
        if old != Some(new) {
            put(call, &mut set, member, old, new);
            added += i64::from(old.is_none());
            updated += i64::from(old.is_some());
        }
    }
    if added + updated > 0 {
        call.save_and_notify(&set, if options.increment { "zincr" } else { "zadd" });
    }
    Ok(match (options.increment, answer) {
        (true, Some(score)) => reply::double(call.protocol, score),
        (true, None) => reply::nil(call.protocol),
        (false, _) if options.changed => reply::int(added + updated),
        (false, _) => reply::int(added),
    })
}

/// `ZREM key member …`: returns how many members existed.
pub(crate) fn zrem(call: &mut CommandCall) -> CommandResult {
    let Some(mut set) = open(call)? else {
        return Ok(reply::int(0));
    };
    let mut removed = 0;
    for member in &call.args[2..] {
        if let Some(score) = score(&set, &*call.txn, member) {
            remove(call, &mut set, member, score);
            removed += 1;
        }
    }
    if removed > 0 {
        call.save_and_notify(&set, "zrem");
    }
    Ok(reply::int(removed))
}

/// `ZSCORE key member`.
pub(crate) fn zscore(call: &mut CommandCall) -> CommandResult {
    let set = open(call)?;
    let found = set.and_then(|set| score(&set, &*call.txn, &call.args[2]));
    Ok(match found {
        Some(score) => reply::double(call.protocol, score),
        None => reply::nil(call.protocol),
    })
}

/// `ZMSCORE key member …`.
pub(crate) fn zmscore(call: &mut CommandCall) -> CommandResult {
    let set = open(call)?;
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(call.args.len() - 2);
    for member in &call.args[2..] {
        let set = set.as_ref();
        match set.and_then(|set| score(set, &*call.txn, member)) {
            Some(score) => reply.double(score),
            None => reply.nil(),
        };
    }
    Ok(reply.finish())
}

/// `ZRANK key member [WITHSCORE]`, and `ZREVRANK`, which counts from the highest score.
pub(crate) fn zrank(call: &mut CommandCall, reverse: bool) -> CommandResult {
    let with_score = match &call.args[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        [_] => return Err(CommandError::Syntax),
        _ => return Err(call.wrong_arity()),
    };
    let member = &call.args[2];
    let found = open(call)?.and_then(|set| {
        let score = score(&set, &*call.txn, member)?;
        let mut rank = rank::rank_of(&set, &*call.txn, &rank::place(score, member));
        if reverse {
            rank = set.meta.size - 1 - rank;
        }
        Some((rank as i64, score))
    });
    Ok(match (found, with_score) {
        (None, false) => reply::nil(call.protocol),
        (None, true) => reply::nil_array(call.protocol),
        (Some((rank, _)), false) => reply::int(rank),
        (Some((rank, score)), true) => {
            let mut reply = ReplyWriter::new(call.protocol);
            reply.array(2).int(rank).double(score);
            reply.finish()
        }
    })
}

/// Writes the value as `DUMP` has it.
pub(super) fn dump(view: &dyn View, from: &Collection, out: &mut RdbWriter) {
    out.begin(kind::SORTED_SET).length(from.len());
    visit(from, view, ALL_PLACES, false, &mut |member, score| {
        out.text(member).score(score);
        continue_if(out.goes_on())
    });
}

/// Adds the content of a `RESTORE`.
pub(super) fn fill(
    call: &mut CommandCall,
    to: &mut Collection,
    members: &[(Bytes, f64)],
) -> TypeResult {
    for (member, given) in members {
        if score(to, &*call.txn, member).is_some() {
            return Err(BAD_CONTENT);
        }
        put(call, to, member, None, *given);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command_codec::RespVersion;
    use crate::harness::Keyspace;
    use crate::layout::keys::{self, Database};
    use proptest::prelude::*;
    use rangekv_model::eval::{EvalContext, Txn};
    use rangekv_proto::ClusterVersion;
    use std::collections::BTreeMap;

    /// Asserts that the counts agree with the members.
    fn check(keyspace: &Keyspace) {
        let mut txn = Txn::new(&keyspace.records);
        let context = EvalContext {
            now_ms: keyspace.now_ms,
            uncertainty_ms: 0,
            latest_ms: keyspace.now_ms,
            seed: 0,
            start: &keyspace.start,
            end: &keyspace.end,
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let mut call = CommandCall {
            context: &context,
            protocol: RespVersion::Resp2,
            db: Database::new(0),
            name: "",
            args: &[],
            uploaded: &[],
            txn: &mut txn,
            writes: false,
            outside: false,
            reports_misses: true,
            reported_if_missing: Vec::new(),
        };
        let key = keys::record_key(Database::new(0), b"z");
        if let Some(set) = call.open(&key, ValueKind::SortedSet).unwrap() {
            rank::check(&set, &keyspace.records);
        }
    }

    fn order(model: &BTreeMap<String, i64>) -> Vec<(i64, String)> {
        let mut order: Vec<(i64, String)> = model
            .iter()
            .map(|(member, score)| (*score, member.clone()))
            .collect();
        order.sort();
        order
    }

    #[test]
    fn counts_hold_through_growth_and_decay() {
        let mut keyspace = Keyspace::new();
        let mut model: BTreeMap<String, i64> = BTreeMap::new();
        let mut random = crate::random::Random::new(1);
        for n in 0..6000 {
            let member = format!("m{}", random.below(2000));
            if random.below(4) == 0 || n > 5000 {
                keyspace.run(&format!("ZREM z {member}"));
                model.remove(&member);
            } else {
                let score = random.below(500) as i64;
                keyspace.run(&format!("ZADD z {score} {member}"));
                model.insert(member, score);
            }
            if n % 500 == 0 {
                check(&keyspace);
            }
        }
        check(&keyspace);
        for (rank, (_, member)) in order(&model).iter().enumerate() {
            assert_eq!(
                keyspace.run(&format!("ZRANK z {member}")),
                format!(":{rank} ")
            );
            let reply = keyspace.run(&format!("ZRANGE z {rank} {rank}"));
            assert!(reply.ends_with(&format!(" {member} ")), "{reply}");
        }
    }

    /// This holds whether the members are removed one by one, or the remaining ones are written anew.
    #[test]
    fn large_ranges_are_removed_as_small_ones_are() {
        for (line, removed, left, written_max) in [
            ("ZREMRANGEBYRANK z 100 -101", 4800, 100..4900, 450),
            ("ZREMRANGEBYRANK z 0 -101", 4900, 0..4900, 230),
            ("ZREMRANGEBYSCORE z 2000 3499", 1500, 2000..3500, 5000),
            ("ZREMRANGEBYSCORE z (4990 +inf", 9, 4991..5000, 60),
            ("ZREMRANGEBYSCORE z -inf +inf", 5000, 0..5000, 1),
            ("ZREMRANGEBYRANK z 5000 6000", 0, 0..0, 0),
        ] {
            let mut keyspace = Keyspace::new();
            for first in (0..5000).step_by(500) {
                let pairs: Vec<String> =
                    (first..first + 500).map(|n| format!("{n} m{n}")).collect();
                keyspace.run(&format!("ZADD z {}", pairs.join(" ")));
            }
            keyspace.run("PEXPIRE z 100000");
            assert_eq!(keyspace.run(line), format!(":{removed} "), "{line}");
            assert!(
                keyspace.writes <= written_max,
                "{line}: {}",
                keyspace.writes
            );
            check(&keyspace);
            let kept = (0..5000).filter(|n| !left.contains(n));
            let members: Vec<String> = kept.map(|n| format!("m{n}")).collect();
            let bulks: String = members
                .iter()
                .map(|m| format!("${} {m} ", m.len()))
                .collect();
            let expected = format!("*{} {bulks}", members.len());
            assert_eq!(keyspace.run("ZRANGE z 0 -1"), expected, "{line}");
            let ttl = if members.is_empty() {
                ":-2 "
            } else {
                ":100000 "
            };
            assert_eq!(keyspace.run("PTTL z"), ttl);
        }
    }

    /// For a `listpack`, and for a `skiplist` with enough members for levels.
    #[test]
    fn all_members_lie_between_the_lowest_and_the_highest_whatever_their_scores() {
        for size in [4, 5000] {
            let mut keyspace = Keyspace::new();
            for n in 0..size {
                keyspace.run(&format!("ZADD z {} m{:04}", n % 7, n * 7919 % size));
            }
            let all = keyspace.run("ZRANGE z 0 -1");
            let backwards = keyspace.run("ZREVRANGE z 0 -1");
            assert_eq!(keyspace.run("ZLEXCOUNT z - +"), format!(":{size} "));
            assert_eq!(keyspace.run("ZRANGEBYLEX z - +"), all);
            assert_eq!(keyspace.run("ZREVRANGEBYLEX z + -"), backwards);
            assert_eq!(keyspace.run("ZLEXCOUNT z [m +"), format!(":{size} "));
            assert_eq!(keyspace.run("ZLEXCOUNT z - (m"), ":0 ");
            assert_eq!(keyspace.run("ZREMRANGEBYLEX z - +"), format!(":{size} "));
            assert_eq!(keyspace.run("EXISTS z"), ":0 ");
        }
    }

    #[test]
    fn ranges_by_member_end_at_the_first_one_outside() {
        // As Redis 7.0 answers. Members in order of their scores: d b a c.
        for (line, expected) in [
            ("ZLEXCOUNT z [b +", ":4 "),
            ("ZLEXCOUNT z - [b", ":0 "),
            ("ZLEXCOUNT z [a [b", ":0 "),
            ("ZREVRANGEBYLEX z + [b", "*1 $1 c "),
            ("ZREVRANGEBYLEX z [b -", "*0 "),
            ("ZREMRANGEBYLEX z [b +", ":4 "),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run("ZADD z 1 d 2 b 3 a 4 c");
            assert_eq!(keyspace.run(line), expected, "{line}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(50))]

        #[test]
        fn ranks_and_counts_are_those_of_a_sorted_list(
            scores in proptest::collection::vec(0i64..50, 1..400),
            (low, high) in (0i64..50, 0i64..50),
        ) {
            let mut keyspace = Keyspace::new();
            let mut model = BTreeMap::new();
            for (n, score) in scores.iter().enumerate() {
                keyspace.run(&format!("ZADD z {score} m{n}"));
                model.insert(format!("m{n}"), *score);
            }
            check(&keyspace);
            let between = scores.iter().filter(|s| low < **s && **s <= high).count();
            prop_assert_eq!(keyspace.run(&format!("ZCOUNT z ({low} {high}")), format!(":{between} "));
            keyspace.run(&format!("ZREMRANGEBYSCORE z ({low} {high}"));
            check(&keyspace);
            model.retain(|_, score| !(low < *score && *score <= high));
            let left: Vec<String> = order(&model).into_iter().map(|(_, member)| member).collect();
            let reply = keyspace.run("ZRANGE z 0 -1");
            let found: Vec<&str> = reply.split(' ').filter(|word| word.starts_with('m')).collect();
            prop_assert_eq!(found, left);
        }
    }
}
