//! Reads of keys that lie in several ranges. Each range answers the records of its keys. The router
//! then evaluates the command over all of them, with the same code as a range.
//!
//! ```text
//! \0RECORDS | the command's name | (user key) × any number          →  [record key, record, …]
//! \0NAMED | (user key, `-` or `+` and a field) × any number          →  [record key, record, …]
//! ```
//!
//! `\0NAMED` asks for the keys that the patterns of a `SORT` name: strings, or fields of hashes.
//!
//! The answer includes the elements that the command may need: members of sets, members of sorted sets with their
//! scores, and for `SORT` the elements of lists. For any other collection the metadata is enough, because it shows
//! that the type is wrong. A small collection has its elements in the same record; of a small hash, only the fields
//! that a `SORT` names are sent.
//!
//! Each range answers its sub-command in one evaluation, without expired keys. The sub-commands are steps of one transaction
//! across ranges.

use crate::RedisModel;
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::{RespVersion, encode_command};
use crate::error::CommandError;
use crate::internal::InternalCommand;
use crate::layout::collection::Collection;
use crate::layout::keys::{self, Database};
use crate::layout::meta::{CollectionMeta, NO_VERSION};
use crate::layout::strings::StoredString;
use crate::layout::value::{self, RAW, ValueKind, ValueRecord};
use crate::reply::ReplyWriter;
use crate::table::spec::{self, CommandGroup};
use crate::types::generic::sort;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The most keys and fields that the patterns of one `SORT` may name.
const NAMED_MAX: usize = 1 << 17;

/// The most bytes of records that one range answers.
const BYTES_MAX: usize = crate::reply::BYTES_MAX;

const TOO_LARGE: CommandError = CommandError::Of(
    "ERR the keys lie in different ranges and hold more than 200 MiB, use a {hash tag}",
);

const TOO_MANY: CommandError = CommandError::Of(
    "ERR the patterns name more than 131072 keys in different ranges, use a {hash tag}",
);

/// The command that asks a range for the records of some keys of the command `name`.
pub fn arguments(name: &Bytes, user_keys: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    let mut args = vec![InternalCommand::Records.arg(), name.clone()];
    args.extend(user_keys);
    args
}

/// Pairs of a user key and a field, as `\0NAMED` has them.
pub type KeyFieldPairs = Vec<(Bytes, Bytes)>;

/// The keys and fields that the patterns of a `SORT` name, given the records of its source; or its error reply.
pub fn named(
    records: &BTreeMap<Bytes, Bytes>,
    db: Database,
    args: &[Bytes],
) -> Result<KeyFieldPairs, Bytes> {
    let named = sort::named(records, db, args).map_err(|error| error.to_reply())?;
    if named.len() > NAMED_MAX {
        return Err(TOO_MANY.to_reply());
    }
    let field = |field: Option<Bytes>| match field {
        None => Bytes::from_static(b"-"),
        Some(field) => [b"+", &field[..]].concat().into(),
    };
    let pairs = named.into_iter().map(|(key, of)| (key, field(of)));
    Ok(pairs.collect())
}

/// The command that asks a range for the keys and fields of some pairs.
pub fn named_arguments<'a>(pairs: impl Iterator<Item = &'a (Bytes, Bytes)>) -> Vec<Bytes> {
    let mut args = vec![InternalCommand::Named.arg()];
    for (key, field) in pairs {
        args.extend([key.clone(), field.clone()]);
    }
    args
}

/// Evaluates a command over the records of its keys, whichever ranges they came from.
pub fn evaluate_over(
    records: &BTreeMap<Bytes, Bytes>,
    protocol: RespVersion,
    db: Database,
    args: &[Bytes],
) -> Bytes {
    evaluate_in(&mut Txn::new(records), protocol, db, args)
}

/// Evaluates a command in a transaction over such records.
pub(crate) fn evaluate_in(
    txn: &mut Txn<'_>,
    protocol: RespVersion,
    db: Database,
    args: &[Bytes],
) -> Bytes {
    // Expired keys were left out. If the command makes a value, the range that stores it chooses the version.
    let context = EvalContext {
        now_ms: 0,
        uncertainty_ms: 0,
        latest_ms: 1,
        seed: 0,
        start: b"",
        end: b"",
        cluster: rangekv_proto::ClusterVersion::CURRENT,
        cache: None,
    };
    let command = encode_command(protocol, db, args);
    RedisModel.evaluate(&context, &command, txn)
}

/// Evaluates `\0RECORDS`.
pub(crate) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let spec = spec::lookup(&call.args[1]).ok_or(CommandError::Syntax)?;
    let (sorts, of_sorted_sets) = (spec.is_sort(), spec.group == CommandGroup::SortedSet);
    let mut found: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let mut bytes = 0;
    for index in 2..call.args.len() {
        let key = call.key(index);
        if found.contains_key(&key) {
            continue;
        }
        let Some(value) = call.read(&key) else {
            continue;
        };
        let record = metadata_record(call, &key, &value)?;
        bytes += key.len() + record.len();
        found.insert(key.clone(), record);
        let wanted = match value.kind {
            ValueKind::Set if sorts || of_sorted_sets || spec.group == CommandGroup::Set => {
                keys::MEMBERS
            }
            ValueKind::SortedSet if sorts => keys::SCORES,
            ValueKind::SortedSet if of_sorted_sets => keys::MEMBERS,
            ValueKind::List if sorts => keys::POSITIONS,
            _ => continue,
        };
        let Some(meta) = CollectionMeta::parse(&value).filter(|meta| meta.version != NO_VERSION)
        else {
            continue;
        };
        let set = Collection::new(key, meta);
        let (start, end) = (set.sub_key(wanted, &[]), set.sub_key(wanted + 1, &[]));
        call.txn.scan(&start, &end, &mut |key, record| {
            bytes += key.len() + record.len();
            if bytes > BYTES_MAX {
                return ControlFlow::Break(());
            }
            let (key, record) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(record));
            found.insert(key, record);
            ControlFlow::Continue(())
        });
        if bytes > BYTES_MAX {
            return Err(TOO_LARGE);
        }
    }
    records(&found, bytes)
}

/// Evaluates `\0NAMED`.
pub(crate) fn evaluate_named(call: &mut CommandCall) -> CommandResult {
    let mut fields: BTreeMap<&Bytes, Vec<&[u8]>> = BTreeMap::new();
    for pair in call.args[1..].chunks(2) {
        let field = pair.get(1).and_then(|field| field.strip_prefix(b"+"));
        fields.entry(&pair[0]).or_default().extend(field);
    }
    let mut found: BTreeMap<Bytes, Bytes> = BTreeMap::new();
    let mut bytes = 0;
    for index in (1..call.args.len()).step_by(2) {
        let (key, field) = (call.key(index), call.args.get(index + 1));
        let Some(value) = call.read(&key) else {
            continue;
        };
        let record = metadata_record(call, &key, &value)?;
        if let (ValueKind::Hash, Some([b'+', field @ ..])) = (value.kind, field.map(|f| &f[..]))
            && let Some(meta) =
                CollectionMeta::parse(&value).filter(|meta| meta.version != NO_VERSION)
        {
            let element = Collection::new(key.clone(), meta).member_key(field);
            if let Some(value) = call.txn.get(&element) {
                bytes += element.len() + value.len();
                found.insert(element.into(), value);
            }
        }
        let small = Collection::parse(&key, &value);
        let part = small.and_then(|hash| hash.record_of(&fields[&call.args[index]]));
        let record = part.unwrap_or(record);
        bytes += key.len() + record.len();
        found.insert(key, record);
        if bytes > BYTES_MAX {
            break;
        }
    }
    records(&found, bytes)
}

/// The record at a key. A string in chunks is put together into one record.
fn metadata_record(call: &CommandCall, key: &Bytes, value: &ValueRecord<Bytes>) -> CommandResult {
    match StoredString::new(key, value.clone()).filter(|text| text.whole().is_none()) {
        Some(text) if text.len() > BYTES_MAX as u64 => Err(TOO_LARGE),
        Some(text) => {
            let bytes = text.all(&*call.txn);
            Ok(value::string(RAW, value.expires_at_ms, &[&bytes]))
        }
        None => Ok(call.txn.get(key).unwrap_or_default()),
    }
}

fn records(found: &BTreeMap<Bytes, Bytes>, bytes: usize) -> CommandResult {
    if bytes > BYTES_MAX {
        return Err(TOO_LARGE);
    }
    let mut reply = ReplyWriter::with_capacity(RespVersion::Resp2, bytes + 32 * found.len() + 16);
    reply.array(2 * found.len());
    for (key, record) in found {
        reply.bulk(key).bulk(record);
    }
    Ok(reply.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    /// The records of a command's keys, each key asked for separately.
    fn gathered(keyspace: &mut Keyspace, name: &str, user_keys: &[&str]) -> BTreeMap<Bytes, Bytes> {
        let mut all = BTreeMap::new();
        for key in user_keys {
            let key = Bytes::copy_from_slice(key.as_bytes());
            let name = Bytes::copy_from_slice(name.as_bytes());
            let reply = keyspace.run_args(&arguments(&name, std::iter::once(key)));
            let mut rest = &reply[..];
            let mut bulks = Vec::new();
            while let Some(end) = rest.iter().position(|b| *b == b'\n') {
                let number = std::str::from_utf8(&rest[1..end - 1]).unwrap();
                let number: usize = number.parse().unwrap();
                rest = match rest[0] {
                    b'$' => {
                        let (bulk, after) = rest[end + 1..].split_at(number);
                        bulks.push(Bytes::copy_from_slice(bulk));
                        &after[2..]
                    }
                    kind => {
                        assert_eq!(kind, b'*');
                        &rest[end + 1..]
                    }
                };
            }
            all.extend(bulks.as_chunks::<2>().0.iter().cloned().map(<(_, _)>::from));
        }
        all
    }

    #[test]
    fn gathered_records_answer_as_the_range_would() {
        let mut keyspace = Keyspace::new();
        for line in [
            "SADD s a b c d",
            "SADD t b c x",
            "SADD u c",
            "ZADD z 1 a 2 b 3 c",
            "ZADD y 5 b 0.5 c 7 q",
            "RPUSH l a",
            "SET str x",
            "PFADD p a b c",
            "PFADD q c d",
            "SADD gone a b",
            "PEXPIRE gone 1",
        ] {
            keyspace.run(line);
        }
        // A sketch in chunks, because it was edited.
        let many: Vec<String> = (0..3000).map(|n| n.to_string()).collect();
        keyspace.run(&format!("PFADD edited {}", many.join(" ")));
        keyspace.run("SETBIT edited 0 0");
        assert!(keyspace.writes > 1, "{}", keyspace.writes);
        keyspace.now_ms += 1;
        for line in [
            "SINTER s t u",
            "SUNION s t none gone",
            "SDIFF s t gone",
            "SDIFF none s",
            "SINTER s gone",
            "SINTER s l",
            "SINTERCARD 2 s t LIMIT 1",
            "SINTERCARD 3 s t",
            "ZUNION 3 z y s WITHSCORES",
            "ZINTER 2 z y WEIGHTS 2 3 AGGREGATE MAX WITHSCORES",
            "ZDIFF 2 z y",
            "ZINTERCARD 2 z y",
            "ZUNION 2 z l",
            "ZUNION 2 z str",
            "ZINTER 2 z y FOO",
            "PFCOUNT p q",
            "PFCOUNT p q none",
            "PFCOUNT p s",
            "PFCOUNT p edited",
        ] {
            let args: Vec<Bytes> = line.split(' ').map(|arg| arg.to_owned().into()).collect();
            let spec = crate::table::spec::lookup(&args[0]).unwrap();
            let names: Vec<&str> = line.split(' ').collect();
            let user_keys: Vec<&str> = crate::table::spec::keys(spec, &args)
                .map(|at| names[at])
                .collect();
            let records = gathered(&mut keyspace, spec.name, &user_keys);
            let whole = evaluate_over(&records, RespVersion::Resp2, Database::new(0), &args);
            assert_eq!(whole, keyspace.run_args(&args), "{line}");
        }
    }
}
