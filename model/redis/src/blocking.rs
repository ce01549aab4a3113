//! `BLPOP BRPOP BLMOVE BRPOPLPUSH BLMPOP BZPOPMIN BZPOPMAX BZMPOP`: as their namesakes without the B, in one evaluation.
//!
//! In `MULTI` and in scripts that is all, as in Redis: if there is nothing, the reply is a null. For a command that was sent
//! alone, the router then waits, and tries again. It waits by [`InternalCommand::Await`]: the leader answers when one of these record keys
//! has been written (`store/src/replica/blocked_requests.rs`). That decides nothing, so a lost answer loses no element.

use super::call::{CommandCall, CommandResult};
use super::command_codec::DecodedCommand;
use super::error::CommandError;
use super::float;
use super::number::parse_int;
use super::reply::{self, ReplyWriter};
use crate::internal::InternalCommand;
use crate::layout::keys::{self, Database};
use crate::layout::meta::CollectionMeta;
use crate::layout::position::ListEnd;
use crate::layout::value::{ValueKind, ValueRecord};
use crate::table::cross_range_plan::CrossRangePlan;
use crate::table::key_specs::{KeyAccessModes, MovableKeys, TAKES};
use crate::table::spec::{self, CommandFlags, CommandGroup, CommandSpec};
use crate::types::list;
use crate::types::stream::blocking_read::BlockingReadArgs;
use crate::types::stream::{self, RedisStream};
use crate::types::zset::zset_pop;
use bytes::Bytes;
use rangekv_model::eval::{KeyWaitRequest, LockKeyChange, WOKEN, WaitersToWake};

/// The name of a wait for a value of this type. No other wait has this `id`.
pub fn wait_name(kind: ValueKind, id: &[u8]) -> Bytes {
    [kind.name().as_bytes(), id].concat().into()
}

/// As [`wait_name`], for a client that has not tried its command yet. A key of another type ends this wait at once.
pub fn first_wait_name(kind: ValueKind, id: &[u8]) -> Bytes {
    [kind.name().as_bytes(), FIRST, id].concat().into()
}

/// No id begins with this.
const FIRST: &[u8] = b"\xff";

/// The command that [waits](InternalCommand::Await) for a write to one of these record keys.
pub fn await_command(name: &Bytes, waited_ms: u64, keys: impl Iterator<Item = Bytes>) -> Bytes {
    let head = [name.clone(), waited_ms.to_string().into()];
    InternalCommand::Await.encode(Database::ZERO, head.into_iter().chain(keys))
}

/// The timeout among the arguments of a blocking command, in milliseconds; 0 = none.
pub fn timeout_ms(args: &[Bytes]) -> CommandResult<u64> {
    let at = match spec::lookup(&args[0]).map(|spec| spec.movable) {
        Some(MovableKeys::AfterStreams(_)) => return Ok(stream::waits_ms(args).unwrap_or(0)),
        // The timeout stands before the number of keys.
        Some(MovableKeys::Counted(at)) => usize::from(at) - 1,
        _ => args.len() - 1,
    };
    let typed = &args[at];
    let seconds = parse_int(typed).map(|whole| whole as f64);
    let seconds = seconds.or_else(|| float::parse(typed));
    let is_huge = || typed.first().is_some_and(u8::is_ascii_digit) && typed.contains(&b'e');
    let seconds = seconds.ok_or_else(|| {
        if is_huge() {
            CommandError::Of("ERR timeout is out of range")
        } else {
            CommandError::Of("ERR timeout is not a float or out of range")
        }
    })?;
    let ms = (seconds * 1000.0).ceil();
    if ms < 0.0 {
        return Err(CommandError::Of("ERR timeout is negative"));
    }
    if ms > i64::MAX as f64 / 4.0 {
        return Err(CommandError::Of("ERR timeout is out of range"));
    }
    Ok(ms as u64)
}

/// Whether the command waits if there is nothing.
#[inline]
pub fn may_block(spec: &CommandSpec, args: &[Bytes]) -> bool {
    // `WAIT` and `WAITAOF` wait for replicas, not for keys.
    let never_waits = spec.group == CommandGroup::Generic
        || spec.group == CommandGroup::Stream && BlockingReadArgs::parse(args).is_none();
    spec.flags.contains(CommandFlags::BLOCKING) && !never_waits
}

/// Whether the command takes elements from a list or a sorted set, and answers them.
pub fn pops(spec: &CommandSpec) -> bool {
    matches!(spec.group, CommandGroup::List | CommandGroup::SortedSet)
        && matches!(
            spec.uses,
            KeyAccessModes::All(TAKES) | KeyAccessModes::FirstThen(TAKES, _)
        )
}

/// Whether the command moves an element from its first key to its second.
pub fn moves(spec: &CommandSpec) -> bool {
    use CrossRangePlan::{MoveElement, MoveLastElement};
    matches!(spec.plan, MoveElement | MoveLastElement)
}

/// The record keys whose writes may give a blocking command something.
pub fn sources(spec: &CommandSpec, db: Database, args: &[Bytes]) -> Vec<Bytes> {
    let keys = spec::keys(spec, args).take(if moves(spec) { 1 } else { usize::MAX });
    keys.map(|index| keys::record_key(db, &args[index]))
        .collect()
}

/// The type of value that a blocking command waits for.
pub fn kind_of(spec: &CommandSpec) -> ValueKind {
    match spec.group {
        CommandGroup::List => ValueKind::List,
        CommandGroup::SortedSet => ValueKind::SortedSet,
        _ => ValueKind::Stream,
    }
}

/// See [`Evaluator::change`](rangekv_model::eval::Evaluator::change). It goes by the number of elements, and so holds for scripts and
/// transactions, too.
pub(crate) fn change(
    command: &DecodedCommand,
    key: &Bytes,
    records: [Option<Bytes>; 2],
) -> LockKeyChange {
    let (db, args) = (command.db, &command.args[..]);
    let spec = spec::lookup(&args[0]);
    let waits = spec.is_some_and(|spec| may_block(spec, args));
    // A delivery leaves its entries in the stream.
    if spec.is_some_and(|spec| {
        spec.group == CommandGroup::Stream && spec.flags.contains(CommandFlags::BLOCKING)
    }) {
        return if waits {
            LockKeyChange::Serves
        } else {
            LockKeyChange::Takes
        };
    }
    // A client is not woken for the destination of its move, and has no turn at a value of another type.
    let kind = records[0].as_ref().map(|it| ValueRecord::parse(it).kind);
    let is_source = |spec| kind == Some(kind_of(spec)) && sources(spec, db, args).contains(key);
    let has_turn = waits && spec.is_some_and(is_source);
    let elements = |record: Bytes| {
        let value = ValueRecord::parse(record);
        match value.kind {
            ValueKind::List | ValueKind::SortedSet => {
                CollectionMeta::parse(&value).map(|meta| meta.size)
            }
            _ => RedisStream::parse(key, &value).map(|stream| stream.length),
        }
    };
    match records.map(|record| record.and_then(elements).unwrap_or(0)) {
        [before, after] if after < before && !waits => LockKeyChange::Takes,
        // A woken client may move its element to the same list.
        [before, after] if before > 0 && after >= before + u64::from(has_turn) => {
            LockKeyChange::Keeps
        }
        _ => LockKeyChange::Other,
    }
}

/// `BLPOP key … timeout` and `BRPOP`: from the first list that exists.
pub(crate) fn pop(call: &mut CommandCall, end: ListEnd) -> CommandResult {
    timeout_ms(call.args)?;
    let keys = 1..call.args.len() - 1;
    let Some((index, mut list)) = call.open_first(keys, ValueKind::List)? else {
        return Ok(reply::nil_array(call.protocol));
    };
    let popped = crate::layout::position::pop(call, &mut list, end, 1);
    call.save_and_notify(&list, list::pop_event(end));
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(2).bulk(&call.args[index]).bulk(&popped[0]);
    Ok(reply.finish())
}

/// `BLMOVE source destination end end timeout`.
pub(crate) fn lmove(call: &mut CommandCall) -> CommandResult {
    let ends = list::ends(call.args)?;
    timeout_ms(call.args)?;
    list::move_element(call, ends)
}

/// `BRPOPLPUSH source destination timeout`.
pub(crate) fn rpoplpush(call: &mut CommandCall) -> CommandResult {
    timeout_ms(call.args)?;
    list::rpoplpush(call)
}

/// `BLMPOP timeout numkeys key … end [COUNT count]`.
pub(crate) fn lmpop(call: &mut CommandCall) -> CommandResult {
    timeout_ms(call.args)?;
    list::pop_first(call, 1)
}

/// `BZMPOP timeout numkeys key … end [COUNT count]`.
pub(crate) fn zmpop(call: &mut CommandCall) -> CommandResult {
    timeout_ms(call.args)?;
    zset_pop::pop_first(call, 1)
}

/// `BZPOPMIN key … timeout` and `BZPOPMAX`: from the first sorted set that exists.
pub(crate) fn zpop(call: &mut CommandCall, highest: bool) -> CommandResult {
    timeout_ms(call.args)?;
    let keys = 1..call.args.len() - 1;
    let Some((index, set)) = call.open_first(keys, ValueKind::SortedSet)? else {
        return Ok(reply::nil_array(call.protocol));
    };
    let popped = zset_pop::pop(call, set, highest, 1);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(3).bulk(&call.args[index]);
    for (member, score) in &popped {
        reply.bulk(member).double(*score);
    }
    Ok(reply.finish())
}

/// `\0AWAIT name waited-ms record-key …`: 1 if one of the keys has the type that the [name](wait_name) asks for, and more
/// than earlier clients will take. Otherwise the leader answers later, see [`KeyWaitRequest::Wait`]. Without keys, it ends the wait of this name.
pub(crate) fn wait(call: &mut CommandCall) -> CommandResult {
    let [_, name, _, keys @ ..] = call.args else {
        return Err(CommandError::Syntax);
    };
    if keys.is_empty() {
        call.txn.park(KeyWaitRequest::Leave(name.clone()));
        return Ok(reply::int(0));
    }
    let is_named = |kind: &ValueKind| name.starts_with(kind.name().as_bytes());
    let kinds = [ValueKind::List, ValueKind::SortedSet];
    let wanted = kinds.into_iter().find(is_named);
    let is_first = wanted.is_none_or(|kind| name[kind.name().len()..].starts_with(FIRST));
    let mut found = Vec::new();
    for key in keys {
        match call.read(key).map(|value| value.kind) {
            Some(kind) if Some(kind) == wanted => {
                let size = call.open(key, kind)?.map_or(0, |it| it.meta.size);
                found.push((key.clone(), size));
            }
            Some(_) if is_first => return Ok(reply::int(1)),
            _ => {}
        }
    }
    // A client that waits for a sorted set must not use up the turn of one that waits for a list.
    let group = WaitersToWake::One((wanted == Some(ValueKind::SortedSet)).into());
    park(call, group, found)
}

/// Lets the leader answer later. The first arguments are the wait's name, and for how long its client has waited before.
pub(super) fn park(
    call: &mut CommandCall,
    line: WaitersToWake,
    found: Vec<(Bytes, u64)>,
) -> CommandResult {
    let [_, name, waited_ms, ..] = call.args else {
        return Err(CommandError::Syntax);
    };
    let waited_ms = parse_int(waited_ms).and_then(|ms| u64::try_from(ms).ok());
    let waited_ms = waited_ms.ok_or(CommandError::Syntax)?;
    if call.txn.size().0 > 0 {
        // An expired record goes first.
        return Ok(WOKEN);
    }
    let reply = reply::int((!found.is_empty()).into());
    call.txn.park(KeyWaitRequest::Wait {
        name: name.clone(),
        waited_ms,
        line,
        found,
    });
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::super::harness::Keyspace;

    #[test]
    fn only_the_option_block_of_xreadgroup_is_omitted() {
        let words =
            |line: &'static str| line.split(' ').map(bytes::Bytes::from).collect::<Vec<_>>();
        let plain = |line| crate::types::stream::blocking_read::without_block(&words(line));
        assert_eq!(
            plain("XREADGROUP GROUP block 1 BLOCK 5 NOACK STREAMS block >"),
            Some(words("XREADGROUP GROUP block 1 NOACK STREAMS block >"))
        );
        assert_eq!(plain("XREADGROUP GROUP g c STREAMS s >"), None);
        assert_eq!(plain("XREAD BLOCK 5 STREAMS s 0"), None);
    }

    /// The replies of Redis 7.2.11 where nothing has to be waited for, or in `MULTI`.
    #[test]
    fn they_answer_at_once_if_they_can() {
        let mut keyspace = Keyspace::new();
        let float = "-ERR timeout is not a float or out of range ";
        let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value ";
        for (line, expected) in [
            ("BLPOP q 0", "*-1 "),
            ("BLMOVE q r LEFT RIGHT 0", "$-1 "),
            ("BRPOPLPUSH q r 0", "$-1 "),
            ("BLMPOP 0 1 q LEFT", "*-1 "),
            ("BZPOPMIN z 0", "*-1 "),
            ("BZMPOP 0 1 z MIN", "*-1 "),
            ("BLPOP q x", float),
            ("BLPOP q nan", float),
            ("BLPOP q -1", "-ERR timeout is negative "),
            ("BLPOP q 1e400", "-ERR timeout is out of range "),
            (
                "BLPOP q",
                "-ERR wrong number of arguments for 'blpop' command ",
            ),
            ("BLMPOP x 1 q LEFT", float),
            (
                "BLMPOP 0 0 q LEFT",
                "-ERR numkeys should be greater than 0 ",
            ),
            ("BLMPOP 0 1 q UP", "-ERR syntax error "),
            (
                "BLMPOP 0 1 q LEFT COUNT 0",
                "-ERR count should be greater than 0 ",
            ),
            ("BLMOVE q r UP RIGHT 0", "-ERR syntax error "),
            ("BLMOVE q r LEFT RIGHT x", float),
            ("SET s x", "+OK "),
            ("BLPOP q s 0", wrong),
            ("BRPOPLPUSH q s 0.01", "$-1 "),
            ("RPUSH q a b c d e f", ":6 "),
            ("BLPOP q 0", "*2 $1 q $1 a "),
            ("BRPOP x q 0.5", "*2 $1 q $1 f "),
            ("BLMOVE q s LEFT LEFT 0", wrong),
            ("BLMOVE q r LEFT LEFT 0", "$1 b "),
            ("BRPOPLPUSH q r 0", "$1 e "),
            ("BLMPOP 0 2 x q RIGHT COUNT 5", "*2 $1 q *2 $1 d $1 c "),
            ("EXISTS q", ":0 "),
            ("ZADD z 1 a 2.5 b 3 c", ":3 "),
            ("BZPOPMIN x z 0", "*3 $1 z $1 a $1 1 "),
            ("BZPOPMAX z 0", "*3 $1 z $1 c $1 3 "),
            ("BZMPOP 0 1 z MAX", "*2 $1 z *1 *2 $1 b $3 2.5 "),
        ] {
            assert_eq!(keyspace.run(line), expected, "{line}");
        }
    }
}
