//! Large values that arrive ahead of the command that sets them.
//!
//! `SET` of 500 MB in one request would take one huge allocation at each hop, and one huge write. So the router sends
//! such a value in chunks while it arrives, and then the command, with a reference in the place of the value:
//!
//! ```text
//! \0UPLOAD key | version, empty for the first chunk | offset | bytes         answers the reference so far
//! \0WITH positions name | arguments, at these positions references         answers what the command does
//!
//! version, 8 bytes big-endian | length, 8 bytes big-endian                 a reference
//! version, 8 bytes | 4f                                                    sub-key of an upload's mark
//! length so far, 8 bytes | time of its last chunk, 8 bytes, ms since epoch   the mark
//! ```
//!
//! The bytes are stored as [chunk records](crate::layout::strings) beside the key, under a fresh version that no key has. The command then
//! *adopts* them: it writes the key's metadata record with that version, and removes the mark.
//!
//! Invariants:
//! - An upload is the chunk records under a version that has a mark. It is not a value yet: no command sees it.
//! - A mark of length n says that exactly the first n bytes are stored. So a chunk that arrives twice changes nothing,
//!   and a chunk that arrives too early is ignored: the answer says where to continue.
//! - A version is adopted once, and only at the length of its mark: never with a gap, never after it was garbage-collected.
//! - The mark precedes its chunks in key order, so garbage collection meets the mark first and skips the whole upload. Garbage collection
//!   removes an upload that got no new chunk for [`KEEP_MS`], and removes the mark no later than the chunks.
//! - A `FLUSHDB` either skips an upload, or [clears](super::flush) its mark and all its chunks at once. The command then
//!   fails: the router no longer has the chunks, and to look for marks would take as long as to remove key by key.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::internal::InternalCommand;
use crate::layout::keys::{self, Database, DatabaseSet};
use crate::layout::strings::{self, LargeStringMeta};
use crate::number::parse_int;
use crate::table::spec;
use crate::types::string::STRING_BYTES_MAX;
use bytes::Bytes;
use rangekv_model::eval::View;

/// How long an upload without new chunks is kept, ms.
pub const KEEP_MS: u64 = 10 * 60 * 1000;

/// The same while `maxmemory` refuses writes. The upload may be the cause.
const KEEP_IF_FULL_MS: u64 = 30_000;

/// The longest key, in bytes, whose value can be uploaded: every chunk repeats the key.
pub const KEY_BYTES_MAX: usize = 1 << 10;

const GIVEN_UP: CommandError = CommandError::Of(
    "TRYAGAIN the value did not arrive as a whole within 10 minutes after its last part, or was removed: nothing was \
     written, send it again",
);

/// An argument that stands in the place of an uploaded value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UploadReference {
    /// The version in the sub-keys of its chunks.
    pub version: u64,
    /// Bytes stored so far.
    pub length: u64,
}

impl UploadReference {
    /// The reference as an argument.
    pub fn to_bytes(self) -> Bytes {
        let (version, length) = (self.version.to_be_bytes(), self.length.to_be_bytes());
        [version, length].concat().into()
    }

    /// `None` if the bytes are not a reference.
    pub fn parse(bytes: &[u8]) -> Option<UploadReference> {
        let (version, length) = two_numbers(bytes)?;
        Some(UploadReference { version, length })
    }
}

/// The arguments of a chunk; `upload` is `None` for the first one.
pub fn part(key: &Bytes, upload: Option<u64>, offset: u64, bytes: Bytes) -> [Bytes; 5] {
    let version = upload.map_or_default(|it| it.to_be_bytes().to_vec());
    let (name, offset) = (InternalCommand::Upload.arg(), offset.to_string());
    [name, key.clone(), version.into(), offset.into(), bytes]
}

/// The index of the key whose value is at `position` among a command's arguments. `None` if that value can't be
/// uploaded.
pub fn key_of_value(name: &str, position: usize) -> Option<usize> {
    match (name, position) {
        ("set" | "setnx" | "getset", 2) | ("setex" | "psetex", 3) => Some(1),
        ("mset" | "msetnx", 2..) if position.is_multiple_of(2) => Some(position - 1),
        _ => None,
    }
}

/// The name of a command with references at `positions`.
pub fn name_with(positions: impl Iterator<Item = usize>, name: &str) -> Bytes {
    let mut with = InternalCommand::With.name().to_vec();
    for position in positions {
        with.extend_from_slice(format!("{position} ").as_bytes());
    }
    with.extend_from_slice(name.as_bytes());
    with.into()
}

/// Splits a [`name_with`] into the positions and the command's name. `None` if it is another name.
pub fn parse_name(with: &Bytes) -> Option<(Vec<usize>, Bytes)> {
    let words = with.strip_prefix(InternalCommand::With.name())?;
    let mut words: Vec<&[u8]> = words.split(|byte| *byte == b' ').collect();
    let name = with.slice_ref(words.pop()?);
    let number = |word: &&[u8]| usize::try_from(parse_int(word)?).ok();
    Some((words.iter().map(number).collect::<Option<_>>()?, name))
}

/// The record keys of `\0WITH`.
pub(super) fn record_keys(db: Database, args: &[Bytes]) -> Vec<Bytes> {
    let spec = parse_name(&args[0]).and_then(|(_, name)| spec::lookup(&name));
    spec.map_or_default(|spec| spec::record_keys(spec, db, args))
}

fn mark_key(key: &[u8], version: u64) -> Vec<u8> {
    let mut mark = keys::version_prefix(key, version);
    mark.push(keys::UPLOADS);
    mark
}

fn two_numbers(bytes: &[u8]) -> Option<(u64, u64)> {
    let (first, second) = bytes.split_first_chunk::<8>()?;
    let second = second.try_into().ok()?;
    Some((u64::from_be_bytes(*first), u64::from_be_bytes(second)))
}

/// Number of bytes of an upload that are stored.
fn uploaded(call: &CommandCall, key: &[u8], version: u64) -> CommandResult<u64> {
    let mark = call.txn.get(&mark_key(key, version));
    let mark = mark.and_then(|mark| two_numbers(&mark));
    mark.map(|(length, _)| length).ok_or(GIVEN_UP)
}

/// If `record` is the mark of an upload: until when the upload is kept, ms since the Unix epoch. `full` are the full databases.
pub(crate) fn kept_until_ms(key: &[u8], record: &[u8], full: DatabaseSet) -> Option<u64> {
    let (_, touched_ms) = two_numbers(record).filter(|_| keys::is_upload(key))?;
    let keep_ms = if full.contains(keys::slot_and_database(key)?.1.number) {
        KEEP_IF_FULL_MS
    } else {
        KEEP_MS
    };
    Some(touched_ms.saturating_add(keep_ms))
}

/// `\0UPLOAD key version offset bytes`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let [_, _, version, offset, bytes] = call.args else {
        return Err(CommandError::Syntax);
    };
    let offset = parse_int(offset).and_then(|offset| u64::try_from(offset).ok());
    let offset = offset.ok_or(CommandError::NotInteger)?;
    let key = call.key(1);
    call.contains(&key).ok_or(CommandError::OutsideRange)?;
    call.txn.hide_elements();
    let end = offset.saturating_add(bytes.len() as u64);
    if end > STRING_BYTES_MAX {
        return Err(CommandError::StringTooLong);
    }
    let mut upload = match version.first_chunk::<8>() {
        Some(version) => {
            let version = u64::from_be_bytes(*version);
            let length = uploaded(call, &key, version)?;
            UploadReference { version, length }
        }
        None => UploadReference {
            version: call.fresh_version(),
            length: 0,
        },
    };
    if (offset..end).contains(&upload.length) {
        let fresh = &bytes[(upload.length - offset) as usize..];
        let UploadReference { version, length } = upload;
        strings::add_chunks(call, &key, LargeStringMeta::new(version, length), fresh)?;
        upload.length = end;
        let now_ms = call.context.now_ms;
        let mark = [end.to_be_bytes(), now_ms.to_be_bytes()].concat();
        call.txn.put(mark_key(&key, version), mark);
    }
    Ok(crate::reply::bulk(&upload.to_bytes()))
}

/// `\0WITH positions name`.
pub(crate) fn evaluate_with(call: &mut CommandCall) -> CommandResult {
    let (positions, name) = parse_name(&call.args[0]).ok_or(CommandError::Syntax)?;
    let typed = name.to_ascii_lowercase();
    let typed = std::str::from_utf8(&typed).unwrap_or_default();
    let is_value = |at: &usize| key_of_value(typed, *at).is_some();
    positions.iter().all(is_value).ok_or(CommandError::Syntax)?;
    let mut args = call.args.to_vec();
    args[0] = name;
    let mut inner = CommandCall::new(call.context, call.protocol, call.db, &args, call.txn);
    inner.uploaded = &positions;
    let outcome = crate::dispatch(&mut inner);
    (call.name, call.outside) = (inner.name, inner.outside);
    outcome
}

impl CommandCall<'_, '_> {
    /// Sets a key to an uploaded value.
    pub fn adopt(
        &mut self,
        key: Bytes,
        expires_at_ms: Option<u64>,
        reference: &[u8],
    ) -> CommandResult<()> {
        if !self.contains(&key) {
            return Ok(());
        }
        let UploadReference { version, length } =
            UploadReference::parse(reference).ok_or(CommandError::Syntax)?;
        if uploaded(self, &key, version) != Ok(length) {
            // `MSET` may have set other keys already, here and in other ranges.
            self.txn.clear();
            self.txn.refuse();
            return Err(GIVEN_UP);
        }
        self.txn.delete(mark_key(&key, version));
        let meta = LargeStringMeta::new(version, length);
        strings::put_chunks(self, key, expires_at_ms, meta)
    }
}

#[cfg(test)]
mod tests {
    use super::super::gc::GcPageResult;
    use super::*;
    use crate::command_codec::{RespVersion, encode_command};
    use crate::harness::Keyspace;
    use crate::{RedisModel, exec};
    use rangekv_model::eval::{EvalContext, Evaluator, Txn};

    const PART: usize = 100_000;

    fn filling(length: usize, seed: usize) -> Bytes {
        let byte = |at: usize| ((at * 7 + at / 256 + seed) % 251) as u8;
        (0..length).map(byte).collect::<Vec<u8>>().into()
    }

    fn send(
        keyspace: &mut Keyspace,
        version: Option<u64>,
        offset: usize,
        bytes: &Bytes,
    ) -> UploadReference {
        let key = Bytes::from_static(b"k");
        let reply = keyspace.run_args(&part(&key, version, offset as u64, bytes.clone()));
        let reference = reply.strip_prefix(b"$16\r\n").expect("a reference");
        UploadReference::parse(&reference[..16]).unwrap()
    }

    fn upload(keyspace: &mut Keyspace, value: &Bytes) -> UploadReference {
        let mut upload = None;
        for (chunk, n) in value.chunks(PART).zip(0..) {
            let version = upload.map(|reference: UploadReference| reference.version);
            upload = Some(send(keyspace, version, n * PART, &value.slice_ref(chunk)));
        }
        upload.expect("a value has bytes")
    }

    fn run(
        keyspace: &mut Keyspace,
        line: &[&[u8]],
        at: usize,
        reference: UploadReference,
    ) -> String {
        let mut args: Vec<Bytes> = line.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        let name = String::from_utf8_lossy(line[0]).into_owned();
        args[0] = name_with(std::iter::once(at), &name);
        args[at] = reference.to_bytes();
        String::from_utf8_lossy(&keyspace.run_args(&args)).into_owned()
    }

    fn get(keyspace: &mut Keyspace) -> Bytes {
        let reply = keyspace.run_args(&[Bytes::from("GET"), Bytes::from("k")]);
        let header = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        reply.slice(header..reply.len().saturating_sub(2).max(header))
    }

    fn collect_garbage(keyspace: &mut Keyspace) -> GcPageResult {
        let args = [InternalCommand::Gc.name(), b"", b"1000000"].map(Bytes::from_static);
        GcPageResult::parse(&keyspace.run_args(&args)).expect("a page")
    }

    #[test]
    fn a_value_is_set_by_its_reference() {
        for length in [1, 5_000, 70_000, 250_000] {
            let value = filling(length, length);
            let mut keyspace = Keyspace::new();
            keyspace.run("SADD k member");
            let reference = upload(&mut keyspace, &value);
            assert_eq!(keyspace.run("SCARD k"), ":1 ", "an upload is no value");
            assert_eq!(
                run(&mut keyspace, &[b"SET", b"k", b""], 2, reference),
                "+OK\r\n"
            );
            assert_eq!(get(&mut keyspace), value);
            assert!(keyspace.writes <= 1);
            assert_eq!(collect_garbage(&mut keyspace).removed, 0);
            // An uploaded string has a version of its own, and can be edited like any other.
            keyspace.run("APPEND k x");
            assert_eq!(get(&mut keyspace).len(), length + 1);
            let again = run(&mut keyspace, &[b"SET", b"k", b""], 2, reference);
            assert!(again.starts_with("-TRYAGAIN "), "adopted twice: {again}");
            assert_eq!(keyspace.writes, 0);
        }
    }

    #[test]
    fn each_command_that_sets_strings_takes_references() {
        let value = filling(80_000, 3);
        let commands: [(&[&[u8]], usize, &str); 8] = [
            (&[b"getset", b"k", b""], 2, "$3\r\nold\r\n"),
            (&[b"SetEx", b"k", b"100", b""], 3, "+OK\r\n"),
            (&[b"psetex", b"k", b"100000", b""], 3, "+OK\r\n"),
            (&[b"mset", b"{k}l", b"1", b"k", b""], 4, "+OK\r\n"),
            (&[b"set", b"k", b"", b"XX", b"GET"], 2, "$3\r\nold\r\n"),
            (&[b"set", b"k", b"", b"NX"], 2, "$-1\r\n"),
            (&[b"setnx", b"k", b""], 2, ":0\r\n"),
            (&[b"append", b"k", b""], 2, "-ERR syntax error\r\n"),
        ];
        for (args, at, expected) in commands {
            let mut keyspace = Keyspace::new();
            keyspace.run("SET k old");
            let reference = upload(&mut keyspace, &value);
            let reply = run(&mut keyspace, args, at, reference);
            assert_eq!(reply, expected, "{args:?}");
            let is_set = !matches!(expected, "$-1\r\n" | ":0\r\n") && !expected.starts_with('-');
            let expected = if is_set { value.clone() } else { "old".into() };
            assert_eq!(get(&mut keyspace), expected, "{args:?}");
        }
    }

    #[test]
    fn a_transaction_writes_nothing_if_an_uploaded_value_is_gone() {
        let mut keyspace = Keyspace::new();
        let gone = UploadReference {
            version: 1,
            length: 80_000,
        };
        let name = name_with(std::iter::once(4), "mset");
        let [l, one, k] = ["l", "1", "k"].map(Bytes::from);
        let mset = [name, l.clone(), one.clone(), k, gone.to_bytes()];
        let set = [Bytes::from("SET"), l, one];
        let encode = |args: &[Bytes]| encode_command(RespVersion::Resp2, Database::new(0), args);
        let commands = vec![encode(&set), encode(&mset)];
        let reply = keyspace.run_args(&exec::arguments(&[], commands));
        assert!(reply.starts_with(b"-TRYAGAIN "), "{reply:?}");
        assert_eq!(keyspace.writes, 0);
        let context = EvalContext {
            now_ms: 1,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: 0,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&keyspace.records);
        RedisModel.evaluate(&context, &encode(&mset), &mut txn);
        assert!(txn.is_refused(), "other ranges must not write either");
    }

    #[test]
    fn no_reply_is_longer_than_can_be_delivered() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SETBIT k 4294967295 1");
        keyspace.run("SETRANGE l 104857600 x");
        for line in [
            "GETDEL k",
            "GETSET k v",
            "SET k v GET",
            "GETEX k EX 10",
            "GETRANGE k 0 -1",
            "MGET l l",
        ] {
            let reply = keyspace.run(line);
            assert!(
                reply.starts_with("-ERR the reply would have more"),
                "{line}"
            );
            assert_eq!(keyspace.writes, 0, "{line}");
        }
        assert!(keyspace.run("GETDEL l").starts_with("$104857601 "));
        assert!(keyspace.run("GETRANGE k 1 9").starts_with("$9 "));
    }

    #[test]
    fn chunks_may_come_twice_but_never_leave_a_gap() {
        let mut keyspace = Keyspace::new();
        let value = filling(3 * PART, 1);
        let chunks: Vec<Bytes> = value
            .chunks(PART)
            .map(|part| value.slice_ref(part))
            .collect();
        let first = send(&mut keyspace, None, 0, &chunks[0]);
        let version = Some(first.version);
        assert_eq!(first.length, PART as u64);
        assert_eq!(
            send(&mut keyspace, version, 2 * PART, &chunks[2]),
            first,
            "too early"
        );
        assert_eq!(keyspace.writes, 0);
        let second = send(&mut keyspace, version, PART, &chunks[1]);
        assert_eq!(send(&mut keyspace, version, 0, &chunks[0]), second, "twice");
        assert_eq!(keyspace.writes, 0);
        for length in [0, PART, 2 * PART - 1, 3 * PART] {
            let length = length as u64;
            let wrong = UploadReference { length, ..second };
            let reply = run(&mut keyspace, &[b"SET", b"k", b""], 2, wrong);
            assert!(reply.starts_with("-TRYAGAIN "), "{length}: {reply}");
        }
        // If a chunk overlaps the stored bytes, only the bytes after them count.
        let third = send(&mut keyspace, version, PART, &value.slice(PART..));
        run(&mut keyspace, &[b"SET", b"k", b""], 2, third);
        assert_eq!(get(&mut keyspace), value);
        let (end, more) = (STRING_BYTES_MAX.to_string(), Bytes::from("x"));
        let mut args = part(&Bytes::from("k"), version, 0, more);
        args[3] = end.into();
        assert!(keyspace.run_args(&args).starts_with(b"-ERR string exceeds"));
    }

    #[test]
    fn an_upload_is_kept_for_a_while_and_collected_as_a_whole() {
        let mut keyspace = Keyspace::new();
        let value = filling(3 * PART, 1);
        let reference = upload(&mut keyspace, &value);
        let other = upload(&mut keyspace, &value);
        keyspace.run("SET k short");
        keyspace.now_ms += KEEP_MS - 1;
        let page = collect_garbage(&mut keyspace);
        assert_eq!(page.removed, 0);
        let flush = [InternalCommand::Flush.name(), b"", b"1000000"].map(Bytes::from_static);
        keyspace.run_args(&flush);
        assert_eq!(keyspace.writes, 1, "the key alone");
        run(&mut keyspace, &[b"SET", b"k", b""], 2, other);
        let left = keyspace.records.len();
        keyspace.now_ms += 1;
        // Whatever their size, pages remove the mark no later than the chunks.
        loop {
            let start = Bytes::new();
            let args = [InternalCommand::Gc.arg(), start, Bytes::from("3")];
            keyspace.run_args(&args);
            let reply = run(&mut keyspace, &[b"SET", b"k", b""], 2, reference);
            assert!(reply.starts_with("-TRYAGAIN "), "{reply}");
            let late = part(
                &Bytes::from("k"),
                Some(reference.version),
                0,
                value.slice(..9),
            );
            assert!(keyspace.run_args(&late).starts_with(b"-TRYAGAIN "));
            if collect_garbage(&mut keyspace).removed == 0 {
                break;
            }
        }
        assert_eq!(keyspace.records.len(), left / 2);
        assert_eq!(get(&mut keyspace), value);
    }
}
