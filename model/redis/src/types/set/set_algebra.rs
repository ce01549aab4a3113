//! Several sets at once: `SINTER SUNION SDIFF`, the same with `STORE`, and `SINTERCARD`.
//!
//! With `STORE`, all keys lie in one range: the router refuses the command otherwise. Without it,
//! the router evaluates the command over [`records`](crate::internal::raw_reads) if the keys lie in several
//! ranges. Intersections read the smallest set and look its members up in the others.

use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::meta::ObjectEncoding;
use crate::layout::value::ValueKind;
use crate::number::parse_int;
use crate::reply::{self, ReplyWriter};
use crate::types::arguments::bounded;
use crate::types::set;
use bytes::Bytes;
use rangekv_model::eval::View;
use std::cell::RefCell;
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SetOperation {
    Intersection,
    Union,
    Difference,
}

/// `SINTER key …`, `SUNION key …`, `SDIFF key …`.
pub(crate) fn evaluate(call: &mut CommandCall, operation: SetOperation) -> CommandResult {
    let sets = open_all(call, 1..call.args.len())?;
    let found = combine(call, operation, &sets, usize::MAX);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.set(found.len());
    for member in &found {
        reply.bulk(member);
    }
    Ok(reply.finish())
}

/// The same with `STORE`: returns how many members the destination then has.
pub(crate) fn store(call: &mut CommandCall, operation: SetOperation) -> CommandResult {
    let sets = open_all(call, 2..call.args.len())?;
    let found = combine(call, operation, &sets, usize::MAX);
    let destination = call.key(1);
    let mut result = call.create(&destination, ValueKind::Set);
    for member in &found {
        set::add(call, &mut result, member);
    }
    // The event has the name of the command.
    call.store_and_notify(&result, call.name);
    Ok(reply::int(found.len() as i64))
}

/// `SINTERCARD numkeys key … [LIMIT limit]`.
pub(crate) fn intercard(call: &mut CommandCall) -> CommandResult {
    let keys = bounded(&call.args[1], 1.., "ERR numkeys should be greater than 0")? as usize;
    let error = "ERR Number of keys can't be greater than number of args";
    let options = call.args.get(2 + keys..).ok_or(CommandError::Of(error))?;
    let mut limit = 0;
    for option in options.chunks(2) {
        limit = match option {
            [name, limit] if name.eq_ignore_ascii_case(b"limit") => {
                bounded(limit, 0.., "ERR LIMIT can't be negative")? as usize
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    let limit = if limit == 0 { usize::MAX } else { limit };
    let sets = open_all(call, 2..2 + keys)?;
    let found = combine(call, SetOperation::Intersection, &sets, limit);
    Ok(reply::int(found.len() as i64))
}

fn open_all(
    call: &mut CommandCall,
    indexes: std::ops::Range<usize>,
) -> CommandResult<Vec<Option<Collection>>> {
    let sets = indexes.map(|index| call.open_at(index, ValueKind::Set));
    sets.collect()
}

/// Visiting a record is so many times faster than looking it up.
const VISITS_PER_LOOKUP: usize = 8;

/// A set in which members are looked up.
enum MemberLookup<'a> {
    /// Looks members up one by one.
    Each(&'a Collection, &'a dyn View),
    /// All members, sorted. They are read at once if many are looked up.
    All(Vec<Bytes>),
}

impl<'a> MemberLookup<'a> {
    fn of(set: &'a Collection, view: &'a dyn View, lookups: usize) -> Self {
        if set.packed().is_some() || set.len() / VISITS_PER_LOOKUP > lookups {
            return MemberLookup::Each(set, view);
        }
        let mut all = Vec::from_iter(set.all_members(view).into_iter().map(|it| it.0));
        all.sort_unstable();
        MemberLookup::All(all)
    }

    fn contains(&self, member: &[u8]) -> bool {
        match self {
            MemberLookup::Each(set, view) => set.member(*view, member).is_some(),
            MemberLookup::All(all) => all.binary_search_by(|other| other[..].cmp(member)).is_ok(),
        }
    }
}

/// The members of the result. If the sets are small, they are in Redis's order: the order in which
/// they are met, or ascending if all are integers.
fn combine(
    call: &CommandCall,
    operation: SetOperation,
    sets: &[Option<Collection>],
    limit: usize,
) -> Vec<Bytes> {
    let view: &dyn View = &*call.txn;
    let mut found = Vec::new();
    let mut collect = |from: &Collection, wanted: &dyn Fn(&[u8]) -> bool| {
        from.members(view, 0, &mut |_, member, _| {
            if wanted(member) {
                found.push(Bytes::copy_from_slice(member));
            }
            continue_if(found.len() < limit)
        });
    };
    match operation {
        SetOperation::Union => {
            let seen = RefCell::new(BTreeSet::new());
            for set in sets.iter().flatten() {
                collect(set, &|member| {
                    seen.borrow_mut().insert(Bytes::copy_from_slice(member))
                });
            }
        }
        SetOperation::Intersection => {
            let present: Option<Vec<&Collection>> = sets.iter().map(Option::as_ref).collect();
            // A set that does not exist has no members.
            let Some(mut present) = present else {
                return found;
            };
            present.sort_by_key(|set| set.meta.size);
            let (smallest, others) = present.split_first().expect("a command has a key");
            let lookups = smallest.len().min(limit);
            let lookup = |set| MemberLookup::of(set, view, lookups);
            let others = Vec::from_iter(others.iter().copied().map(lookup));
            collect(smallest, &|member| {
                others.iter().all(|set| set.contains(member))
            });
        }
        SetOperation::Difference => {
            let Some(Some(first)) = sets.first() else {
                return found;
            };
            let lookup = |set| MemberLookup::of(set, view, first.len());
            let others = Vec::from_iter(sets[1..].iter().flatten().map(lookup));
            collect(first, &|member| {
                !others.iter().any(|set| set.contains(member))
            });
        }
    }
    let mut sets = sets.iter().flatten();
    if sets.all(|set| set.meta.encoding == ObjectEncoding::Integers) {
        found.sort_by_key(|member| parse_int(member));
    }
    found
}
