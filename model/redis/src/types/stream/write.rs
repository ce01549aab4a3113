//! `XADD XDEL XTRIM XSETID`.
//!
//! A trim reads the entries that it removes, or those that stay if they are fewer. It deletes the records of up to
//! [`DELETED_MAX`] entries. Others it leaves to garbage collection: they lie before the stream's first id.
//!
//! With `~`, Redis removes only whole nodes of its tree, which have up to 100 entries. Applications see that, so `~`
//! removes entries by the hundred here, too.

use super::delete_refs::{PendingRefPolicy, ReferencingGroups};
use super::id::{StreamId, XaddId};
use super::producers::{IdempotentId, StreamProducer};
use super::{RedisStream, entry_record};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::keys;
use crate::types::arguments::unsigned;
use crate::{continue_if, reply};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::ops::ControlFlow;

/// The most entries whose records a trim deletes itself.
const DELETED_MAX: u64 = NODE_ENTRIES;
/// Entries of a node in Redis (`stream-node-max-entries`).
pub(super) const NODE_ENTRIES: u64 = 100;
/// The most entries that a trim with `~` removes if no `LIMIT` is given.
const LIMIT_DEFAULT: u64 = 100 * NODE_ENTRIES;

/// The rule that selects the entries that a trim keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TrimStrategy {
    /// The last so many.
    Last(u64),
    /// Those from this id on.
    From(StreamId),
}

/// The options of `MAXLEN` and `MINID`.
#[derive(Clone, Copy, Debug)]
struct TrimOptions {
    keep: TrimStrategy,
    by_nodes: bool,
    /// The most entries to remove.
    limit: u64,
    refs: PendingRefPolicy,
}

/// The options of `XADD` and `XTRIM`.
struct XaddOptions<'a> {
    trim: Option<TrimOptions>,
    if_exists: bool,
    idempotent: Option<IdempotentId<'a>>,
    /// `XADD`: the id, and the arguments behind it.
    id: Option<(XaddId, &'a [Bytes])>,
}

const NOT_BOTH: CommandError = CommandError::Of(
    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
);

impl<'a> XaddOptions<'a> {
    fn parse(args: &'a [Bytes], adds: bool) -> CommandResult<Self> {
        let (mut keep, mut by_nodes, mut limit) = (None, false, None);
        let (mut if_exists, mut id) = (false, None);
        let (mut refs, mut idempotent) = (None, None);
        let mut at = 2;
        while let Some(option) = args.get(at) {
            let name = option.to_ascii_lowercase();
            let more = args.len() - at - 1;
            match &name[..] {
                b"maxlen" | b"minid" if more > 0 => {
                    if keep.is_some() {
                        return Err(NOT_BOTH);
                    }
                    let is_sign = more > 1 && matches!(&args[at + 1][..], b"~" | b"=");
                    by_nodes = is_sign && args[at + 1] == "~";
                    at += usize::from(is_sign) + 1;
                    let negative = "ERR The MAXLEN argument must be >= 0.";
                    keep = Some(match &name[..] {
                        b"minid" => TrimStrategy::From(StreamId::parse(&args[at], 0)?),
                        _ => TrimStrategy::Last(unsigned(&args[at], negative)?),
                    });
                }
                b"limit" if more > 0 => {
                    at += 1;
                    limit = Some(unsigned(&args[at], "ERR The LIMIT argument must be >= 0.")?);
                }
                b"nomkstream" if adds => if_exists = true,
                b"idmp" | b"idmpauto" if adds && more > usize::from(name == b"idmp") => {
                    let has_id = name == b"idmp";
                    let id = has_id.then(|| &args[at + 2]);
                    idempotent = Some(parse_idempotent(idempotent, &args[at + 1], id)?);
                    at += 1 + usize::from(has_id);
                }
                name if refs.is_none() && PendingRefPolicy::parse(name).is_some() => {
                    refs = PendingRefPolicy::parse(name)
                }
                _ if adds => {
                    let wanted = XaddId::parse(option)?;
                    if idempotent.is_some() && wanted != XaddId::Any {
                        return Err(CommandError::Of(
                            "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
                        ));
                    }
                    id = Some((wanted, &args[at + 1..]));
                    break;
                }
                _ => return Err(CommandError::Syntax),
            }
            at += 1;
        }
        // As in Redis, `LIMIT 0` is the same as none here, but not below.
        if limit.is_some_and(|limit| limit > 0) && keep.is_none() {
            return Err(CommandError::Of(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if limit.is_some() && !by_nodes && (adds || keep.is_some()) {
            return Err(CommandError::Of(
                "ERR syntax error, LIMIT cannot be used without the special ~ option",
            ));
        }
        let limit = match limit {
            None if by_nodes => LIMIT_DEFAULT,
            None | Some(0) => u64::MAX,
            Some(limit) => limit,
        };
        Ok(XaddOptions {
            trim: keep.map(|keep| TrimOptions {
                keep,
                by_nodes,
                limit,
                refs: refs.unwrap_or_default(),
            }),
            if_exists,
            idempotent,
            id,
        })
    }
}

/// Checks the arguments of `IDMP` or `IDMPAUTO`. `before` is what an earlier option has said.
fn parse_idempotent<'a>(
    before: Option<IdempotentId<'a>>,
    producer: &'a Bytes,
    id: Option<&'a Bytes>,
) -> CommandResult<IdempotentId<'a>> {
    Err(CommandError::Of(match id {
        _ if before.is_some() => "ERR syntax error, IDMP/IDMPAUTO specified multiple times",
        None if producer.is_empty() => {
            "ERR syntax error, IDMPAUTO requires a non-empty producer ID"
        }
        Some(_) if producer.is_empty() => "ERR syntax error, IDMP requires a non-empty producer ID",
        Some(id) if id.is_empty() => "ERR syntax error, IDMP requires a non-empty idempotent ID",
        _ => return Ok(IdempotentId { producer, id }),
    }))
}

/// `XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [IDMP producer id | IDMPAUTO producer]
/// [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value …`: the entry's id.
pub(crate) fn xadd(call: &mut CommandCall) -> CommandResult {
    let options = XaddOptions::parse(call.args, true)?;
    let are_pairs = |fields: &[Bytes]| !fields.is_empty() && fields.len().is_multiple_of(2);
    let Some((wanted, fields)) = options.id.filter(|(_, fields)| are_pairs(fields)) else {
        return Err(call.wrong_arity());
    };
    if wanted == XaddId::Exactly(StreamId::ZERO) {
        let error = "ERR The ID specified in XADD must be greater than 0-0";
        return Err(CommandError::Of(error));
    }
    let key = call.key(1);
    let mut stream = match call.stream(&key)? {
        Some(stream) => stream,
        None if options.if_exists => return Ok(reply::nil(call.protocol)),
        None => call.new_stream(&key),
    };
    let id = new_id(&stream, wanted, call.context.latest_ms)?;
    if let Some(idempotent) = options.idempotent {
        let name = idempotent.id_for(fields);
        let mut producer = StreamProducer::open(call, &stream, idempotent.producer);
        let known = producer.entry_of(&*call.txn, &stream, &name);
        if known.is_none() {
            producer.add(call, &mut stream, &name, id);
        }
        producer.save(call, &stream);
        if let Some(known) = known {
            stream.idempotence.count_duplicate();
            call.save_stream(&stream);
            return Ok(reply::bulk(known.to_string().as_bytes()));
        }
    }
    call.txn.put(stream.entry_key(id), entry_record(fields));
    if stream.length == 0 {
        stream.first = id;
    }
    (stream.last, stream.length) = (id, stream.length + 1);
    stream.added = stream.added.saturating_add(1);
    let trimmed = options.trim.map(|trim| remove_old(call, &mut stream, trim));
    call.save_stream(&stream);
    call.notify(EventClasses::STREAM, "xadd", 1);
    if trimmed > Some(0) {
        call.notify(EventClasses::STREAM, "xtrim", 1);
    }
    Ok(reply::bulk(id.to_string().as_bytes()))
}

/// The id of a new entry, which is greater than all before. `now_ms` never runs backwards within a range, so the ids
/// of a stream that is deleted and made again don't repeat either.
fn new_id(stream: &RedisStream, wanted: XaddId, now_ms: u64) -> CommandResult<StreamId> {
    let last = stream.last;
    let id = match wanted {
        _ if last == StreamId::MAX => {
            let error =
                "ERR The stream has exhausted the last possible ID, unable to add more items";
            return Err(CommandError::Of(error));
        }
        XaddId::Exactly(id) => Some(id),
        XaddId::At(ms) if ms == last.ms => last.next().filter(|next| next.ms == ms),
        XaddId::At(ms) => Some(StreamId { ms, seq: 0 }),
        XaddId::Any if now_ms > last.ms => Some(StreamId { ms: now_ms, seq: 0 }),
        XaddId::Any => last.next(),
    };
    id.filter(|id| *id > last).ok_or(CommandError::Of(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    ))
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]`: how many entries were removed.
pub(crate) fn xtrim(call: &mut CommandCall) -> CommandResult {
    let options = XaddOptions::parse(call.args, false)?;
    let trim = options.trim.ok_or(CommandError::Of(
        "ERR syntax error, XTRIM must be called with a trimming strategy",
    ))?;
    let Some(mut stream) = call.stream_at(1)? else {
        return Ok(reply::int(0));
    };
    let removed = remove_old(call, &mut stream, trim);
    if removed > 0 {
        call.save_stream(&stream);
        call.notify(EventClasses::STREAM, "xtrim", 1);
    }
    Ok(reply::int(removed as i64))
}

/// Removes the first entries; returns how many. The caller saves the stream.
fn remove_old(call: &mut CommandCall, stream: &mut RedisStream, trim: TrimOptions) -> u64 {
    let (below, old) = match trim.keep {
        TrimStrategy::Last(keep) => (None, stream.length.saturating_sub(keep)),
        TrimStrategy::From(id) if id <= stream.first => return 0,
        TrimStrategy::From(id) => (Some(id), stream.length),
    };
    let mut most = old.min(trim.limit);
    if trim.by_nodes && most < stream.length {
        most -= most % NODE_ENTRIES;
    }
    if most == 0 {
        return 0;
    }
    if trim.refs != PendingRefPolicy::Keep {
        return remove_each(call, stream, trim, below, most);
    }
    let kept = stream.length - most;
    let (removed, first) = if below.is_none() && most > DELETED_MAX && kept < most {
        (most, from_end(&*call.txn, stream, kept))
    } else {
        delete_first(call, stream, below, most, trim.by_nodes)
    };
    stream.first = first;
    stream.length -= removed;
    removed
}

/// As [`remove_old`], if the groups' references matter: looks at each entry before `below`, and removes at most so many.
fn remove_each(
    call: &mut CommandCall,
    stream: &mut RedisStream,
    trim: TrimOptions,
    below: Option<StreamId>,
    most: u64,
) -> u64 {
    let mut groups = ReferencingGroups::open(&*call.txn, stream);
    let mut doomed = Vec::new();
    let view = &*call.txn;
    stream.entries(view, StreamId::ALL, false, &mut |id, _| {
        if below.is_some_and(|below| id >= below) {
            return ControlFlow::Break(());
        }
        if trim.refs == PendingRefPolicy::Delete || !groups.need(view, id) {
            doomed.push(id);
        }
        continue_if((doomed.len() as u64) < most)
    });
    let removed = doomed.len() as u64;
    if trim.by_nodes && removed < stream.length && trim.refs == PendingRefPolicy::Delete {
        doomed.truncate((removed - removed % NODE_ENTRIES) as usize);
    }
    for id in &doomed {
        call.txn.delete(stream.entry_key(*id));
        if trim.refs == PendingRefPolicy::Delete {
            groups.forget(call, *id);
        }
    }
    groups.save(call);
    stream.length -= doomed.len() as u64;
    if doomed.contains(&stream.first) {
        stream.settle_first(&*call.txn);
    }
    doomed.len() as u64
}

/// The id of the entry that has `kept` entries from it on; 0-0 if that is none.
fn from_end(view: &dyn View, stream: &RedisStream, kept: u64) -> StreamId {
    let (mut first, mut seen) = (StreamId::ZERO, 0);
    if kept > 0 {
        stream.entries(view, StreamId::ALL, true, &mut |id, _| {
            (first, seen) = (id, seen + 1);
            continue_if(seen < kept)
        });
    }
    first
}

/// Finds entries before `below`, at most so many, and deletes their records if they are few. If `by_nodes`, a part of a node is
/// left, unless it is the last one. Returns their number, and the first id that stays; 0-0 if none does.
fn delete_first(
    call: &mut CommandCall,
    stream: &RedisStream,
    below: Option<StreamId>,
    most: u64,
    by_nodes: bool,
) -> (u64, StreamId) {
    let (mut seen, mut ids) = (0, Vec::new());
    // Without an entry that stays, all are removed.
    let mut stays = None;
    let mut node = (0, stream.first);
    stream.entries(&*call.txn, StreamId::ALL, false, &mut |id, _| {
        if seen % NODE_ENTRIES == 0 {
            node = (seen, id);
        }
        if seen == most || below.is_some_and(|below| id >= below) {
            stays = Some(if by_nodes { node } else { (seen, id) });
            return ControlFlow::Break(());
        }
        seen += 1;
        if seen <= DELETED_MAX {
            ids.push(id);
        }
        ControlFlow::Continue(())
    });
    let (removed, first) = stays.unwrap_or((seen, StreamId::ZERO));
    if removed <= DELETED_MAX {
        for id in &ids[..removed as usize] {
            call.txn.delete(stream.entry_key(*id));
        }
    }
    (removed, first)
}

/// `XDEL key id …`: how many entries there were.
pub(crate) fn xdel(call: &mut CommandCall) -> CommandResult {
    let Some(mut stream) = call.stream_at(1)? else {
        return Ok(reply::int(0));
    };
    let ids = StreamId::parse_all(&call.args[2..])?;
    let first = stream.first;
    let deleted = ids.iter().filter(|id| delete(call, &mut stream, **id));
    let deleted = deleted.count();
    if deleted > 0 {
        if ids.contains(&first) {
            stream.settle_first(&*call.txn);
        }
        call.save_stream(&stream);
        call.notify(EventClasses::STREAM, "xdel", 1);
    }
    Ok(reply::int(deleted as i64))
}

/// Deletes an entry; returns whether there was one. The caller [settles](RedisStream::settle_first) the stream.
pub(super) fn delete(call: &mut CommandCall, stream: &mut RedisStream, id: StreamId) -> bool {
    let exists = stream.entry(&*call.txn, id).is_some();
    if exists {
        call.txn.delete(stream.entry_key(id));
        stream.length -= 1;
        stream.max_deleted = stream.max_deleted.max(id);
    }
    exists
}

/// `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`.
pub(crate) fn xsetid(call: &mut CommandCall) -> CommandResult {
    let last = StreamId::parse(&call.args[2], 0)?;
    let (mut added, mut max_deleted) = (None, None);
    for option in call.args[3..].chunks(2) {
        let [name, value] = option else {
            return Err(CommandError::Syntax);
        };
        if name.eq_ignore_ascii_case(b"entriesadded") {
            added = Some(unsigned(value, "ERR entries_added must be positive")?);
        } else if name.eq_ignore_ascii_case(b"maxdeletedid") {
            let id = StreamId::parse(value, 0)?;
            if last < id {
                return Err(CommandError::Of(
                    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                ));
            }
            max_deleted = Some(id);
        } else {
            return Err(CommandError::Syntax);
        }
    }
    let mut stream = call.stream_at(1)?.ok_or(CommandError::NoSuchKey)?;
    if last < stream.max_deleted {
        return Err(CommandError::Of(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    let top = stream.nearest(&*call.txn, StreamId::MAX, true);
    if top.is_some_and(|top| last < top) {
        return Err(CommandError::Of(
            "ERR The ID specified in XSETID is smaller than the target stream top item",
        ));
    }
    if added.is_some_and(|added| added < stream.length) {
        return Err(CommandError::Of(
            "ERR The entries_added specified in XSETID is smaller than the target stream length",
        ));
    }
    if last < stream.last && stream.length == 0 {
        remove_garbage(call, &stream, last);
    }
    stream.last = last;
    stream.added = added.unwrap_or(stream.added);
    stream.max_deleted = max_deleted
        .filter(|id| *id > StreamId::ZERO)
        .unwrap_or(stream.max_deleted);
    call.save_stream(&stream);
    call.notify(EventClasses::STREAM, "xsetid", 1);
    Ok(reply::ok())
}

/// Removes what trims have left of entries after `last`. New entries may come to lie before it.
fn remove_garbage(call: &mut CommandCall, stream: &RedisStream, last: StreamId) {
    let (start, end) = (stream.entry_key(last), stream.sub_key(keys::GROUPS, &[]));
    let mut doomed = Vec::new();
    call.txn.scan(&start, &end, &mut |key, _| {
        doomed.push(key.to_vec());
        ControlFlow::Continue(())
    });
    doomed.into_iter().for_each(|key| call.txn.delete(key));
}
