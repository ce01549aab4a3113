//! Fields of hashes that expire: `HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT HTTL HPTTL HEXPIRETIME HPEXPIRETIME HPERSIST
//! HGETEX HSETEX HGETDEL`, as in Redis 8.
//!
//! A hash with such fields has a record per field. Two more records say when a field expires:
//!
//! ```text
//! version, 8 bytes | 70 | hash, 6 bytes | field      milliseconds since the Unix epoch, 8 bytes big-endian
//!                  | 71 | these 8 bytes | field      nothing
//! ```
//!
//! The second one is for finding the fields that are due. No field expires before the time in the metadata. Whoever
//! [reads](CommandCall::read) a hash after that time removes the fields that are due first. So no command finds an expired
//! field, and `HLEN` needs no counting. A hash without such fields pays nothing.

use crate::call::{CommandCall, CommandResult};
use crate::continue_if;
use crate::error::{CommandError, printable};
use crate::events::EventClasses;
use crate::layout::collection::Collection;
use crate::layout::keys::{self, DUE, EXPIRIES};
use crate::layout::meta::CollectionMeta;
use crate::layout::value::{ValueKind, ValueRecord};
use crate::number::parse_int;
use crate::reply::{self, ReplyWriter};
use crate::types::arguments::{bounded, unsigned};
use crate::types::generic::expire::{ExpireConditions, ExpiryOrigin, ExpiryUnit, moment_ms};
use crate::types::hash::{self, open};
use crate::types::string::set_options::expiry_option;
use bytes::Bytes;
use rangekv_model::eval::{KeyLookupCounts, View};

/// Redis refuses later moments, in milliseconds since the Unix epoch.
const EXPIRY_MAX: u64 = (1 << 46) - 1;

fn expiry_key(hash: &Collection, field: &[u8]) -> Vec<u8> {
    let place = keys::member_hash(field).to_be_bytes();
    hash.sub_key(EXPIRIES, &[&place[2..], field])
}

/// When a field expires.
pub(crate) fn expiry_of(hash: &Collection, view: &dyn View, field: &[u8]) -> Option<u64> {
    hash.meta.next_expiry_ms?;
    let record = view.get(&expiry_key(hash, field))?;
    Some(u64::from_be_bytes(*record.first_chunk()?))
}

/// Lets a field expire at another time, or never. The field exists.
pub(crate) fn set_expiry(
    call: &mut CommandCall,
    hash: &mut Collection,
    field: &[u8],
    at_ms: Option<u64>,
) {
    if at_ms.is_some() {
        hash.use_records(call);
    }
    let before = expiry_of(hash, &*call.txn, field);
    if before == at_ms {
        return;
    }
    if let Some(before) = before {
        call.txn
            .delete(hash.sub_key(DUE, &[&before.to_be_bytes(), field]));
    }
    // After a removal this may be too early. Then the next removal of fields that are due finds none.
    let next = hash.meta.next_expiry_ms.into_iter().chain(at_ms).min();
    hash.meta.next_expiry_ms = next;
    match at_ms {
        Some(at_ms) => {
            let time = at_ms.to_be_bytes();
            call.txn
                .put(expiry_key(hash, field), Bytes::copy_from_slice(&time));
            call.txn
                .put(hash.sub_key(DUE, &[&time, field]), Bytes::new());
        }
        None => call.txn.delete(expiry_key(hash, field)),
    }
}

/// A field is overwritten or removed: it no longer expires.
pub(crate) fn forget(call: &mut CommandCall, hash: &mut Collection, field: &[u8]) {
    if hash.meta.next_expiry_ms.is_some() {
        set_expiry(call, hash, field, None);
    }
}

/// When the first field expires. The hash has a record per field.
pub(crate) fn next_expiry(hash: &Collection, view: &dyn View) -> Option<u64> {
    let (start, end) = (hash.sub_key(DUE, &[]), hash.sub_key(DUE + 1, &[]));
    let key = view.first_key(&start, &end)?;
    Some(u64::from_be_bytes(*hash.tail(&key).first_chunk()?))
}

/// Whether fields of a hash are due.
pub(crate) fn is_due<B: AsRef<[u8]>>(value: &ValueRecord<B>, now_ms: u64) -> bool {
    let next = CollectionMeta::next_expiry_of(value);
    next.is_some_and(|next| next <= now_ms)
}

/// Removes up to `most` fields that are due. Returns the number of their records: three for each.
pub(crate) fn remove_due(
    call: &mut CommandCall,
    key: &Bytes,
    value: &ValueRecord<Bytes>,
    most: usize,
) -> usize {
    let Some(mut hash) = Collection::parse(key, value) else {
        return 0;
    };
    let until = (call.context.now_ms + 1).to_be_bytes();
    let (start, end) = (hash.sub_key(DUE, &[]), hash.sub_key(DUE, &[&until]));
    let mut due = Vec::new();
    call.txn.scan(&start, &end, &mut |key, _| {
        due.push(Bytes::copy_from_slice(key));
        continue_if(due.len() < most)
    });
    for key in &due {
        let field = &hash.tail(key)[8..];
        call.txn.delete(hash.member_key(field));
        call.txn.delete(expiry_key(&hash, field));
        call.txn.delete(key.clone());
    }
    hash.meta.size -= due.len() as u64;
    hash.meta.next_expiry_ms = next_expiry(&hash, &*call.txn);
    call.save(&hash);
    // No client has written the key, and the fields may have expired before it was marked.
    let marks = Vec::from_iter(value.skip_marks());
    if !marks.is_empty() && hash.meta.size > 0 {
        let record = ValueRecord::parse(hash.meta.record()).with_skip_marks(&marks);
        call.put(key.clone(), record);
    }
    if !due.is_empty() {
        call.txn.count(KeyLookupCounts {
            expired_fields: due.len() as u32,
            ..KeyLookupCounts::default()
        });
        call.notify_changed(&hash, "hexpired");
    }
    3 * due.len()
}

/// The moment that an argument names, in milliseconds since the Unix epoch.
fn moment(
    call: &CommandCall,
    text: &[u8],
    unit: ExpiryUnit,
    origin: ExpiryOrigin,
) -> CommandResult<u64> {
    let number = unsigned(text, "ERR invalid expire time, must be >= 0")?;
    moment_ms(call, number as i64, unit, origin)
        .and_then(|at| u64::try_from(at).ok())
        .filter(|at| *at <= EXPIRY_MAX)
        .ok_or(CommandError::InvalidExpire(call.name))
}

const MISPLACED: CommandError =
    CommandError::Of("ERR Mandatory argument FIELDS is missing or not at the right position");

/// The fields of `FIELDS count field …`, which are the last arguments. `wrong` is the error for the count.
fn fields(args: &[Bytes], wrong: &'static str) -> CommandResult<Vec<Bytes>> {
    let [word, count, fields @ ..] = args else {
        return Err(MISPLACED);
    };
    word.eq_ignore_ascii_case(b"fields").ok_or(MISPLACED)?;
    if bounded(count, 1.., wrong)? != fields.len() as u64 {
        return Err(CommandError::Of(
            "ERR The `numfields` parameter must match the number of arguments",
        ));
    }
    Ok(fields.to_vec())
}

/// Splits `… FIELDS count field …` behind its last field, if options follow there. Redis 8.8 takes options on both sides.
fn split_options(args: &[Bytes], is_option: fn(&[u8]) -> bool) -> (&[Bytes], &[Bytes]) {
    let split = || {
        let at = args
            .iter()
            .position(|a| a.eq_ignore_ascii_case(b"fields"))?;
        let count = usize::try_from(parse_int(args.get(at + 1)?)?).ok()?;
        let (front, behind) = args.split_at_checked(count.checked_add(at + 2)?)?;
        is_option(&behind.first()?.to_ascii_lowercase()).then_some((front, behind))
    };
    split().unwrap_or((args, &[]))
}

fn is_condition(name: &[u8]) -> bool {
    matches!(
        &name.to_ascii_lowercase()[..],
        b"nx" | b"xx" | b"gt" | b"lt"
    )
}

const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";

const NO_FIELD: i64 = -2;

fn no_fields(call: &CommandCall, count: usize) -> Bytes {
    reply::array_of(call.protocol, 0..count, |reply, _| reply.int(NO_FIELD))
}

/// `HEXPIRE key seconds [NX | XX | GT | LT] FIELDS count field …` and its kin. For each field: -2 if there is none, 0 if
/// the condition does not hold, 1 if the expiry was set, 2 if the field was deleted because the time has passed.
pub(crate) fn expire(
    call: &mut CommandCall,
    unit: ExpiryUnit,
    origin: ExpiryOrigin,
) -> CommandResult {
    let hash = open(call)?;
    let at = moment(call, &call.args[2], unit, origin)?;
    let (front, behind) = split_options(&call.args[3..], is_condition);
    let (before, rest) = front.split_at(front.iter().take_while(|a| is_condition(a)).count());
    // As in Valkey, conditions may be combined like those of `EXPIRE`.
    let conditions = ExpireConditions::parse(&[before, behind].concat()).map_err(|_| MISPLACED)?;
    let fields = fields(rest, "ERR Parameter `numFields` should be greater than 0")?;
    let Some(mut hash) = hash else {
        return Ok(no_fields(call, fields.len()));
    };
    // All fields get the same time, so they all stay or all go.
    let is_over = at <= call.expired_until_ms();
    let mut done = Vec::with_capacity(fields.len());
    for field in &fields {
        if hash.member(&*call.txn, field).is_none() {
            done.push(NO_FIELD);
            continue;
        }
        let before = expiry_of(&hash, &*call.txn, field);
        let holds = conditions.hold(before.map(|before| before as i64), at as i64);
        done.push(if !holds {
            0
        } else if is_over {
            hash.remove_member(call, field);
            2
        } else {
            set_expiry(call, &mut hash, field, Some(at));
            1
        });
    }
    if done.iter().any(|done| *done > 0) {
        call.save_and_notify(&hash, if is_over { "hdel" } else { "hexpire" });
    }
    Ok(reply::array_of(call.protocol, done, ReplyWriter::int))
}

/// `HTTL key FIELDS count field …` and its kin. For each field: -2 if there is none, -1 if it does not expire, else when.
/// Seconds are rounded up.
pub(crate) fn ttl(call: &mut CommandCall, unit: ExpiryUnit, origin: ExpiryOrigin) -> CommandResult {
    let hash = open(call)?;
    let fields = fields(&call.args[2..], NOT_POSITIVE)?;
    let since_ms = match origin {
        ExpiryOrigin::Now => call.context.now_ms,
        ExpiryOrigin::Epoch => 0,
    };
    let left = |field: &Bytes| {
        let hash = hash.as_ref()?;
        hash.member(&*call.txn, field)?;
        let Some(at) = expiry_of(hash, &*call.txn, field) else {
            return Some(-1);
        };
        let left_ms = at.saturating_sub(since_ms);
        Some(match unit {
            ExpiryUnit::Seconds => left_ms.div_ceil(1000) as i64,
            ExpiryUnit::Milliseconds => left_ms as i64,
        })
    };
    let left = fields.iter().map(|field| left(field).unwrap_or(NO_FIELD));
    Ok(reply::array_of(call.protocol, left, ReplyWriter::int))
}

/// `HPERSIST key FIELDS count field …`. For each field: -2 if there is none, -1 if it does not expire anyway, else 1.
pub(crate) fn persist(call: &mut CommandCall) -> CommandResult {
    let hash = open(call)?;
    let fields = fields(&call.args[2..], NOT_POSITIVE)?;
    let Some(mut hash) = hash else {
        return Ok(no_fields(call, fields.len()));
    };
    let mut done = Vec::with_capacity(fields.len());
    for field in &fields {
        done.push(match hash.member(&*call.txn, field) {
            None => NO_FIELD,
            Some(_) if expiry_of(&hash, &*call.txn, field).is_none() => -1,
            Some(_) => {
                set_expiry(call, &mut hash, field, None);
                1
            }
        });
    }
    if done.contains(&1) {
        call.save_and_notify(&hash, "hpersist");
    }
    Ok(reply::array_of(call.protocol, done, ReplyWriter::int))
}

/// `HGETDEL key FIELDS count field …`: answers fields and removes them.
pub(crate) fn hgetdel(call: &mut CommandCall) -> CommandResult {
    let hash = open(call)?;
    let fields = fields(&call.args[2..], NOT_POSITIVE)?;
    let Some(mut hash) = hash else {
        return Ok(reply::array_of(call.protocol, fields, |it, _| it.nil()));
    };
    let mut found = Vec::with_capacity(fields.len());
    for field in &fields {
        let value = hash.member(&*call.txn, field);
        if value.is_some() {
            hash.remove_member(call, field);
        }
        found.push(value);
    }
    if found.iter().any(Option::is_some) {
        call.save_and_notify(&hash, "hdel");
    }
    Ok(reply::bulks_or_nils(call.protocol, found.into_iter()))
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS count field …`: answers fields and changes when they
/// expire.
pub(crate) fn hgetex(call: &mut CommandCall) -> CommandResult {
    let hash = open(call)?;
    let is_option = |name: &[u8]| name == b"persist" || expiry_option(name).is_some();
    let (front, behind) = split_options(&call.args[2..], is_option);
    let args = [behind, front].concat();
    let option = args[0].to_ascii_lowercase();
    // `Some(None)`: never.
    let (change, taken) = match expiry_option(&option) {
        Some((unit, origin)) => (Some(Some(moment(call, &args[1], unit, origin)?)), 2),
        None if option == b"persist" => (Some(None), 1),
        None => (None, 0),
    };
    let fields = fields(&args[taken..], NOT_POSITIVE)?;
    let Some(mut hash) = hash else {
        return Ok(reply::array_of(call.protocol, fields, |it, _| it.nil()));
    };
    let (mut found, mut event) = (Vec::with_capacity(fields.len()), None);
    for field in &fields {
        let value = hash.member(&*call.txn, field);
        match change.filter(|_| value.is_some()) {
            Some(Some(at)) if at <= call.expired_until_ms() => {
                hash.remove_member(call, field);
                event = Some("hdel");
            }
            Some(Some(at)) => {
                set_expiry(call, &mut hash, field, Some(at));
                event = Some("hexpire");
            }
            Some(None) if expiry_of(&hash, &*call.txn, field).is_some() => {
                set_expiry(call, &mut hash, field, None);
                event = Some("hpersist");
            }
            _ => {}
        }
        found.push(value);
    }
    if let Some(event) = event {
        call.save_and_notify(&hash, event);
    }
    Ok(reply::bulks_or_nils(call.protocol, found.into_iter()))
}

/// The options of `HSETEX`.
#[derive(Default)]
struct HsetexOptions {
    /// Valkey's `NX` (false): the key does not exist. `XX` (true): it does.
    key_exists: Option<bool>,
    /// `FNX` (false): none of the fields exists. `FXX` (true): all exist.
    exist: Option<bool>,
    expiry: Option<u64>,
    keeps_expiry: bool,
    /// Fields, each followed by its value.
    pairs: Vec<Bytes>,
}

impl HsetexOptions {
    fn parse(call: &CommandCall) -> CommandResult<Self> {
        let mut options = HsetexOptions::default();
        let mut rest = &call.args[2..];
        while let [option, after @ ..] = rest {
            let lower = option.to_ascii_lowercase();
            rest = after;
            if let (Some((unit, origin)), [text, after @ ..]) = (expiry_option(&lower), after) {
                options.check_expiry()?;
                options.expiry = Some(moment(call, text, unit, origin)?);
                rest = after;
                continue;
            }
            match &lower[..] {
                b"fnx" | b"fxx" => {
                    if options.exist.replace(lower[1] == b'x').is_some() {
                        return Err(CommandError::Of(
                            "ERR Only one of FXX or FNX arguments can be specified",
                        ));
                    }
                }
                b"nx" | b"xx" => {
                    let wanted = lower[0] == b'x';
                    if options.key_exists.replace(wanted) == Some(!wanted) {
                        return Err(CommandError::Syntax);
                    }
                }
                // Valkey lets it be repeated.
                b"keepttl" if options.keeps_expiry => {}
                b"keepttl" => {
                    options.check_expiry()?;
                    options.keeps_expiry = true;
                }
                b"fields" if options.pairs.is_empty() => {
                    let count = after.first().map_or(&[][..], |count| count);
                    let error = "ERR invalid number of fields";
                    let count = bounded(count, 1..=i64::from(i32::MAX), error)?;
                    let split = after[1..].split_at_checked(2 * count as usize);
                    let Some((pairs, behind)) = split else { break };
                    (options.pairs, rest) = (pairs.to_vec(), behind);
                }
                _ if !options.pairs.is_empty() => {
                    return Err(call.wrong_arity());
                }
                _ => {
                    let text = format!("ERR unknown argument: {}", printable(option));
                    return Err(CommandError::Text(text));
                }
            }
        }
        if options.pairs.is_empty() {
            return Err(call.wrong_arity());
        }
        Ok(options)
    }

    fn check_expiry(&self) -> CommandResult<()> {
        if self.expiry.is_none() && !self.keeps_expiry {
            return Ok(());
        }
        Err(CommandError::Of(
            "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified",
        ))
    }
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS count field value …`: 1 if they were set.
pub(crate) fn hsetex(call: &mut CommandCall) -> CommandResult {
    let options = HsetexOptions::parse(call)?;
    let key = call.key(1);
    let mut hash = call.open_or_create(&key, ValueKind::Hash)?;
    if options.key_exists == Some(hash.len() == 0) {
        return Ok(reply::int(0));
    }
    let mut fields = options.pairs.iter().step_by(2);
    let exists = |field: &Bytes| hash.member(&*call.txn, field).is_some();
    let wanted = options.exist;
    if wanted.is_some_and(|wanted| !fields.all(|field| exists(field) == wanted)) {
        return Ok(reply::int(0));
    }
    let is_over = matches!(options.expiry, Some(at) if at <= call.expired_until_ms());
    if is_over && hash.len() == 0 {
        // Redis creates the hash, sets the fields, and removes them again.
        call.notify(EventClasses::NEW, "new", 1);
    }
    for [field, value] in options.pairs.as_chunks().0 {
        if is_over {
            hash.remove_member(call, field);
            continue;
        }
        hash::put(call, &mut hash, field, value);
        if !options.keeps_expiry {
            match options.expiry {
                Some(at) => set_expiry(call, &mut hash, field, Some(at)),
                None => forget(call, &mut hash, field),
            }
        }
    }
    call.save(&hash);
    call.notify(EventClasses::HASH, "hset", 1);
    if options.expiry.is_some() {
        call.notify_changed(&hash, if is_over { "hdel" } else { "hexpire" });
    }
    Ok(reply::int(1))
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;
    use crate::internal::InternalCommand;

    /// The expected replies are those of Redis 8.2.
    #[test]
    fn replies_are_those_of_redis() {
        let mut keyspace = Keyspace::new();
        for line in include_str!("hash_expiry_tests.txt").lines() {
            // A new part begins with a `DEL`, whose reply does not matter.
            let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
            let reply = keyspace.run(command);
            if !expected.is_empty() {
                assert_eq!(reply.trim_end(), expected, "{command}");
            }
        }
    }

    /// The expected replies are those of Valkey 9.1.
    #[test]
    fn options_of_valkey_are_understood() {
        let mut keyspace = Keyspace::new();
        for (line, expected) in [
            ("HSETEX h XX FIELDS 1 a 1", ":0 "),
            ("HSETEX h NX FNX EX 100 FIELDS 1 a 1", ":1 "),
            ("HSETEX h NX FIELDS 1 b 1", ":0 "),
            ("HSETEX h XX XX KEEPTTL KEEPTTL FIELDS 1 b 1", ":1 "),
            ("HSETEX h XX NX FIELDS 1 b 1", "-ERR syntax error "),
            ("HEXPIRE h 200 XX GT FIELDS 2 a b", "*2 :1 :0 "),
            ("HEXPIRE h 200 NX NX FIELDS 2 a b", "*2 :0 :1 "),
        ] {
            assert_eq!(keyspace.run(line), expected, "{line}");
        }
    }

    #[test]
    fn fields_expire_in_their_order_and_leave_nothing() {
        let mut keyspace = Keyspace::new();
        for n in 0..1000 {
            keyspace.run(&format!("HSET h f{n} {n}"));
            keyspace.run(&format!("HPEXPIRE h {} FIELDS 1 f{n}", 1 + n * 7919 % 1000));
        }
        for passed in [1, 400, 999] {
            keyspace.now_ms = 1_000_000 + passed;
            assert_eq!(keyspace.run("HLEN h"), format!(":{} ", 1000 - passed));
            assert!(
                keyspace
                    .run("HGETALL h")
                    .starts_with(&format!("*{} ", 2 * (1000 - passed)))
            );
        }
        // Metadata, the field, and two records about its expiry.
        assert_eq!(keyspace.records.len(), 4);
        keyspace.now_ms += 1;
        assert_eq!(keyspace.run("EXISTS h"), ":0 ");
        assert!(keyspace.records.is_empty());
    }

    /// Without a command on the hash, garbage collection removes them.
    #[test]
    fn fields_expire_while_nobody_looks() {
        let mut keyspace = Keyspace::new();
        keyspace.run("HSET h a 1 b 2 c 3");
        keyspace.run("HPEXPIRE h 10 FIELDS 2 a b");
        assert_eq!(keyspace.run("OBJECT ENCODING h"), "$10 listpackex ");
        let collect_garbage = |keyspace: &mut Keyspace| {
            let request = [InternalCommand::Gc.name(), b"", b"1000"];
            let reply = keyspace.run_args(&request.map(bytes::Bytes::copy_from_slice));
            crate::internal::gc::GcPageResult::parse(&reply).unwrap()
        };
        assert_eq!(collect_garbage(&mut keyspace).removed, 0);
        keyspace.now_ms += 10;
        assert_eq!(collect_garbage(&mut keyspace).removed, 6);
        assert_eq!(keyspace.records.len(), 2);
        assert_eq!(keyspace.run("HGETALL h"), "*2 $1 c $1 3 ");
        // The hash is one record again when it changes.
        keyspace.run("HSET h d 4");
        assert_eq!(keyspace.writes, 1);
    }
}
