//! `HSCAN`, `SSCAN` and `ZSCAN`. A cursor is a place in the order of the elements' hashes. This keeps
//! Redis's guarantee: an element that exists from the first call to the last is returned, whatever is
//! added or removed meanwhile.
//!
//! As Redis does with a `listpack`, a small collection is answered whole, whatever `COUNT` and the cursor
//! say. So nothing is missed when a collection becomes small or large between two calls. Elements of
//! equal hash are returned together.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::float;
use crate::glob::GlobPattern;
use crate::layout::meta::ObjectEncoding;
use crate::layout::value::ValueKind;
use crate::number::integer;
use crate::reply::ReplyWriter;
use bytes::Bytes;
use std::ops::ControlFlow;

/// The error for a cursor that no scan can have returned.
pub const INVALID_CURSOR: CommandError = CommandError::Of("ERR invalid cursor");

const ONLY_IN_HSCAN: CommandError =
    CommandError::Of("ERR NOVALUES option can only be used in HSCAN");
const ONLY_IN_ZSCAN: CommandError =
    CommandError::Of("ERR NOSCORES option can only be used in ZSCAN");

const COUNT_DEFAULT: usize = 10;

/// The options of these commands, and of `SCAN`.
#[derive(Debug)]
pub struct ScanOptions<'a> {
    /// `MATCH`; `None` if everything matches.
    pub pattern: Option<&'a Bytes>,
    /// `COUNT`, at least 1.
    pub count: usize,
    /// `TYPE`, of `SCAN` alone.
    pub type_name: Option<&'a Bytes>,
    /// `NOVALUES` of `HSCAN`, or Valkey's `NOSCORES` of `ZSCAN`.
    without_values: bool,
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`, and the same of sets and sorted sets.
pub(crate) fn evaluate(call: &mut CommandCall, kind: ValueKind) -> CommandResult {
    let from = parse_cursor(&call.args[2])?;
    let Some(collection) = call.open_at(1, kind)? else {
        return Ok(page(call, 0, None, &[]));
    };
    let options = ScanOptions::parse(&call.args[3..], Some(kind))?;
    let pattern = options.pattern.map(|pattern| GlobPattern::new(pattern));
    let limit = match collection.meta.encoding {
        ObjectEncoding::Large if collection.packed().is_none() => options.count,
        _ => usize::MAX,
    };
    let mut visited = 0;
    let mut last = 0;
    let mut next = 0;
    let mut found = Vec::new();
    let from = if limit == usize::MAX { 0 } else { from };
    let txn = &*call.txn;
    let visit = &mut |hash, member: &[u8], value: &[u8]| {
        if visited >= limit && hash != last {
            next = hash;
            return ControlFlow::Break(());
        }
        visited += 1;
        last = hash;
        let is_match = |p: &GlobPattern<'_>| p.matches(member, &|steps| txn.spend(steps));
        if pattern.as_ref().is_none_or(is_match) {
            let member = Bytes::copy_from_slice(member);
            found.push((member, Bytes::copy_from_slice(value)));
        }
        ControlFlow::Continue(())
    };
    // No cursor beyond all hashes was ever given out.
    if from >> crate::layout::keys::HASH_BITS == 0 {
        collection.members(txn, from, visit);
    }
    let has_values = kind != ValueKind::Set && !options.without_values;
    Ok(page(call, next, has_values.then_some(kind), &found))
}

/// `values_of` is the kind of the collection, if each element is followed by its value.
fn page(
    call: &CommandCall,
    next: u64,
    values_of: Option<ValueKind>,
    found: &[(Bytes, Bytes)],
) -> Bytes {
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(2).bulk(next.to_string().as_bytes());
    reply.array(found.len() * if values_of.is_some() { 2 } else { 1 });
    for (member, value) in found {
        reply.bulk(member);
        match values_of {
            Some(ValueKind::Hash) => reply.bulk(value),
            Some(ValueKind::SortedSet) => {
                reply.bulk(float::text(crate::types::zset::score_from(value)).as_bytes())
            }
            _ => &mut reply,
        };
    }
    reply.finish()
}

/// Reads a cursor: an unsigned number of 64 bits. As in Redis, spaces and a plus sign may precede it.
pub fn parse_cursor(text: &[u8]) -> CommandResult<u64> {
    let text = std::str::from_utf8(text.trim_ascii_start()).ok();
    text.and_then(|text| text.parse().ok())
        .ok_or(INVALID_CURSOR)
}

impl<'a> ScanOptions<'a> {
    /// Reads the arguments behind the cursor. `kind` is that of the collection, and `None` for `SCAN`.
    fn parse(args: &'a [Bytes], kind: Option<ValueKind>) -> CommandResult<Self> {
        let mut options = ScanOptions {
            pattern: None,
            count: COUNT_DEFAULT,
            type_name: None,
            without_values: false,
        };
        let mut rest = args.iter();
        while let Some(name) = rest.next() {
            let mut value = || rest.next().ok_or(CommandError::Syntax);
            match &name.to_ascii_lowercase()[..] {
                b"count" => match integer(value()?)? {
                    count @ 1.. => options.count = count as usize,
                    _ => return Err(CommandError::Syntax),
                },
                b"match" => options.pattern = Some(value()?).filter(|pattern| *pattern != "*"),
                b"type" if kind.is_none() => options.type_name = Some(value()?),
                b"novalues" if kind != Some(ValueKind::Hash) => return Err(ONLY_IN_HSCAN),
                b"noscores" if kind != Some(ValueKind::SortedSet) => return Err(ONLY_IN_ZSCAN),
                b"novalues" | b"noscores" => options.without_values = true,
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }

    /// Reads the arguments behind the cursor of a `SCAN`.
    pub fn of_keys(args: &'a [Bytes]) -> CommandResult<Self> {
        ScanOptions::parse(args, None)
    }
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;

    /// The expected replies are those of Redis 7.4, and for `NOSCORES` those of Valkey 9.1.
    #[test]
    fn elements_are_scanned_without_values_or_scores() {
        let mut keyspace = Keyspace::new();
        keyspace.run("HSET h a 1 b 2");
        keyspace.run("ZADD z 1 a");
        for (line, expected) in [
            ("HSCAN h 0 NOVALUES", "*2 $1 0 *2 $1 a $1 b"),
            ("HSCAN h 0 novalues MATCH b COUNT 5", "*2 $1 0 *1 $1 b"),
            ("HSCAN h 0 MATCH novalues", "*2 $1 0 *0"),
            ("ZSCAN z 0 NOSCORES", "*2 $1 0 *1 $1 a"),
            (
                "HSCAN h 0 NOSCORES",
                "-ERR NOSCORES option can only be used in ZSCAN",
            ),
            ("HSCAN h -1", "-ERR invalid cursor"),
            (
                "ZSCAN z 0 NOVALUES",
                "-ERR NOVALUES option can only be used in HSCAN",
            ),
        ] {
            assert_eq!(keyspace.run(line).trim_end(), expected, "{line}");
        }
    }
}
