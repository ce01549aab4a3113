//! `SORT`, `SORT_RO`: the elements of a list, set or sorted set, sorted by themselves or by the
//! values of other keys.
//!
//! `BY` and `GET` name these other keys by a pattern, so they are known only when the command is
//! evaluated. If one lies in another range, the range refuses the command. Unless the result is to
//! be stored, the router then fetches the [records](crate::internal::raw_reads) of the collection and of the
//! keys that the patterns name for its elements ([`named`]), and evaluates the command itself.
//! `ALPHA` compares bytes, as Redis does with `LC_COLLATE=C`.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::keys::{self, Database};
use crate::layout::position::{self, ListEnd};
use crate::layout::value::{ValueKind, ValueRecord};
use crate::number::integer;
use crate::types::{list, zset};
use crate::{float, reply};
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_model::memory::{RECORD_BYTES, make};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

#[derive(Default)]
struct SortOptions<'a> {
    descending: bool,
    alpha: bool,
    offset: i64,
    /// Negative: all.
    count: Option<i64>,
    by: Option<&'a Bytes>,
    /// There is a `BY` pattern without a star. It names the same key for all elements, so there is nothing to sort by.
    unsorted: bool,
    get: Vec<&'a Bytes>,
    store: Option<&'a Bytes>,
}

fn parse<'a>(args: &'a [Bytes], readonly: bool) -> CommandResult<SortOptions<'a>> {
    let mut options = SortOptions::default();
    let mut rest = args.iter();
    while let Some(option) = rest.next() {
        match (&option.to_ascii_lowercase()[..], rest.len()) {
            (b"asc", _) => options.descending = false,
            (b"desc", _) => options.descending = true,
            (b"alpha", _) => options.alpha = true,
            (b"limit", 2..) => {
                let mut number = || integer(rest.next().expect("there are two"));
                options.offset = number()?;
                options.count = Some(number()?);
            }
            (b"store", 1..) if !readonly => options.store = rest.next(),
            (b"by", 1..) => {
                options.by = rest.next();
                options.unsorted |= options.by.is_some_and(|pattern| !pattern.contains(&b'*'));
            }
            (b"get", 1..) => options.get.extend(rest.next()),
            _ => return Err(CommandError::Syntax),
        }
    }
    Ok(options)
}

/// The index of the key that `STORE` names among the arguments of a `SORT`.
pub(crate) fn destination_at(args: &[Bytes]) -> Option<usize> {
    let mut found = None;
    let mut at = 2;
    while let Some(option) = args.get(at) {
        at += match &option.to_ascii_lowercase()[..] {
            b"store" => {
                found = Some(at + 1).filter(|at| *at < args.len());
                2
            }
            b"limit" => 3,
            b"by" | b"get" => 2,
            _ => 1,
        };
    }
    found
}

/// If a `SORT` leaves the order of a set open, the command that sorts it instead. Scripts get sets in that order.
pub(crate) fn of_open_order(args: &[Bytes]) -> Option<Vec<Bytes>> {
    let name = args.first()?;
    let readonly = name.eq_ignore_ascii_case(b"sort_ro");
    if !readonly && !name.eq_ignore_ascii_case(b"sort") {
        return None;
    }
    let options = parse(args.get(2..)?, readonly).ok()?;
    if !options.unsorted || options.store.is_some() {
        return None;
    }
    let mut sorted = args[..2].to_vec();
    sorted.push(Bytes::from_static(b"ALPHA"));
    let mut at = 2;
    while let Some(option) = args.get(at) {
        let (length, is_kept) = match &option.to_ascii_lowercase()[..] {
            b"by" => (2, false),
            b"get" => (2, true),
            b"limit" => (3, true),
            _ => (1, true),
        };
        if is_kept {
            sorted.extend_from_slice(&args[at..at + length]);
        }
        at += length;
    }
    Some(sorted)
}

/// The value that an element is sorted by.
#[derive(Clone, PartialEq, Debug)]
enum SortWeight {
    Number(f64),
    /// `None` if the key that a pattern names does not exist. Such an element comes first.
    Text(Option<Bytes>),
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern …] [ASC | DESC] [ALPHA] [STORE key]`.
/// `SORT_RO` is the same without `STORE`.
pub(crate) fn sort(call: &mut CommandCall, readonly: bool) -> CommandResult {
    let mut options = parse(&call.args[2..], readonly)?;
    let key = call.key(1);
    let open = |value: ValueRecord<Bytes>| match value.kind {
        ValueKind::List | ValueKind::Set | ValueKind::SortedSet => Collection::parse(&key, &value),
        _ => None,
    };
    let source = call
        .read(&key)
        .map(|value| open(value).ok_or(CommandError::WrongType));
    let source = source.transpose()?;
    let mut sorts = !options.unsorted;
    let is_set = matches!(&source, Some(it) if it.meta.kind == ValueKind::Set);
    if !sorts && is_set && options.store.is_some() {
        // The stored order must not depend on the form in which a set is kept.
        (sorts, options.alpha, options.by) = (true, true, None);
    }
    let mut elements = source.map_or_default(|source| load(&*call.txn, &source));
    if sorts {
        elements = in_order(call, elements, &options)?;
    } else if options.descending && !is_set {
        elements.reverse();
    }
    let offset = usize::try_from(options.offset.max(0)).unwrap_or(usize::MAX);
    let count = options.count.and_then(|count| usize::try_from(count).ok());
    let count = count.unwrap_or(usize::MAX);
    let mut output: Vec<Option<Bytes>> = Vec::new();
    for element in elements.into_iter().skip(offset).take(count) {
        if options.get.is_empty() {
            output.push(Some(element));
            continue;
        }
        // `#` reads nothing.
        call.txn.spend(options.get.len() as u64 / 8);
        make(options.get.len() * 2 * size_of::<Bytes>());
        for pattern in &options.get {
            output.push(lookup(call, pattern, &element));
        }
    }
    match options.store {
        Some(destination) => Ok(store(call, destination, output)),
        None => Ok(reply::bulks_or_nils(call.protocol, output.into_iter())),
    }
}

fn store(call: &mut CommandCall, destination: &Bytes, output: Vec<Option<Bytes>>) -> Bytes {
    let key = keys::record_key(call.db, destination);
    let mut result = call.create(&key, ValueKind::List);
    for value in &output {
        let element = value.as_deref().unwrap_or_default();
        list::add(call, &mut result, ListEnd::Right, element);
    }
    call.store_and_notify(&result, "sortstore");
    reply::int(output.len() as i64)
}

/// All elements, in the order in which they are kept.
fn load(view: &dyn View, source: &Collection) -> Vec<Bytes> {
    let mut elements = Vec::with_capacity(source.len().min(1 << 16));
    let mut take = |element: &[u8]| {
        elements.push(Bytes::copy_from_slice(element));
        ControlFlow::Continue(())
    };
    match source.meta.kind {
        ValueKind::List => position::visit(source, view, false, &mut |_, element| take(element)),
        ValueKind::SortedSet => {
            zset::visit(source, view, zset::ALL_PLACES, false, &mut |member, _| {
                take(member)
            });
        }
        _ => source.members(view, 0, &mut |_, member, _| take(member)),
    }
    elements
}

fn in_order(
    call: &mut CommandCall,
    elements: Vec<Bytes>,
    options: &SortOptions<'_>,
) -> CommandResult<Vec<Bytes>> {
    let mut weighted = Vec::with_capacity(elements.len());
    for element in elements {
        let text = match options.by {
            None => Some(element.clone()),
            Some(pattern) => lookup(call, pattern, &element),
        };
        let weight = match text {
            text if options.alpha => SortWeight::Text(text),
            None => SortWeight::Number(0.0),
            Some(text) => SortWeight::Number(float::parse_padded(&text).ok_or(
                CommandError::Of("ERR One or more scores can't be converted into double"),
            )?),
        };
        weighted.push((weight, element));
    }
    weighted.sort_by(|(a, first), (b, second)| {
        let order = match (a, b) {
            (SortWeight::Number(a), SortWeight::Number(b)) => {
                let order = a.partial_cmp(b).unwrap_or(Ordering::Equal);
                order.then_with(|| first.cmp(second))
            }
            (SortWeight::Text(a), SortWeight::Text(b)) if options.store.is_some() => a.cmp(b),
            // For a reply, Redis compares with C's `strcoll`.
            (SortWeight::Text(a), SortWeight::Text(b)) => {
                let seen =
                    |text: &Option<Bytes>| text.as_deref().map(|t| float::c_string(t).to_vec());
                seen(a).cmp(&seen(b))
            }
            _ => unreachable!("all weights are of one kind"),
        };
        if options.descending {
            order.reverse()
        } else {
            order
        }
    });
    Ok(weighted.into_iter().map(|(_, element)| element).collect())
}

/// The value that a pattern names for an element: a string, or with `->` a field of a hash. `#` is the element itself.
fn lookup(call: &mut CommandCall, pattern: &[u8], element: &Bytes) -> Option<Bytes> {
    if pattern == b"#" {
        return Some(element.clone());
    }
    let (user_key, field) = key_of(pattern, element)?;
    let key = keys::record_key(call.db, &user_key);
    match field {
        None => {
            let text = call.read_string(&key).ok()??;
            Some(text.all(&*call.txn).into())
        }
        Some(field) => {
            let hash = call.open(&key, ValueKind::Hash).ok()??;
            hash.member(&*call.txn, field)
        }
    }
}

/// The user key, and perhaps the field, that a pattern with a star names for an element.
fn key_of<'p>(pattern: &'p [u8], element: &[u8]) -> Option<(Vec<u8>, Option<&'p [u8]>)> {
    let star = pattern.iter().position(|&byte| byte == b'*')?;
    let (before, after) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = after.windows(2).position(|two| two == b"->");
    // An arrow at the very end is part of the key.
    let arrow = arrow.filter(|at| at + 2 < after.len());
    let (after, field) = match arrow {
        Some(at) => (&after[..at], Some(&after[at + 2..])),
        None => (after, None),
    };
    Some(([before, element, after].concat(), field))
}

/// User keys, each with a field if it is a hash.
pub(crate) type SortLookupKeys = BTreeSet<(Bytes, Option<Bytes>)>;

/// The keys and fields that the patterns of a `SORT` or `SORT_RO` name for the elements of its
/// source. `records` are the source's records.
pub(crate) fn named(
    records: &BTreeMap<Bytes, Bytes>,
    db: Database,
    args: &[Bytes],
) -> CommandResult<SortLookupKeys> {
    let options = parse(&args[2..], args[0].eq_ignore_ascii_case(b"sort_ro"))?;
    let key = keys::record_key(db, &args[1]);
    let source = records
        .get(&key)
        .and_then(|record| Collection::parse(&key, &ValueRecord::parse(record.clone())));
    let Some(source) = source else {
        return Ok(SortLookupKeys::new());
    };
    let elements = load(records, &source);
    let by = options.by.filter(|_| !options.unsorted);
    let mut named = SortLookupKeys::new();
    for pattern in by.into_iter().chain(options.get) {
        for element in &elements {
            if let Some((user_key, field)) = key_of(pattern, element) {
                make(user_key.len() + field.map_or(0, <[u8]>::len) + RECORD_BYTES);
                named.insert((user_key.into(), field.map(Bytes::copy_from_slice)));
            }
        }
    }
    Ok(named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    #[test]
    fn the_destination_is_found_among_options() {
        for (line, expected) in [
            ("sort k", None),
            ("sort k store d", Some(3)),
            ("sort k by store store d", Some(5)),
            ("sort k limit store store STORE d store e", Some(8)),
            ("sort k store", None),
        ] {
            let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
            assert_eq!(destination_at(&args), expected, "{line}");
        }
    }

    #[test]
    fn patterns_reach_no_further_than_the_range() {
        let mut keyspace = Keyspace::new();
        keyspace.run("RPUSH {t}list 1 2");
        keyspace.run("SET {t}1 9");
        let slot = keys::slot(b"{t}");
        (keyspace.start, keyspace.end) = (keys::slot_start(slot), keys::slot_start(slot + 1));
        assert_eq!(keyspace.run("SORT {t}list BY {t}*"), "*2 $1 2 $1 1 ");
        let refused = keyspace.run("SORT {t}list BY w*");
        assert!(refused.starts_with("-CROSSSLOT"), "{refused}");
    }
}
