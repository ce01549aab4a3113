//! Writes that depend on a string's value: `DELEX`, `DELIFEQ`, and the conditions `IFEQ IFNE IFDEQ IFDNE`, which `SET` has too.
//!
//! `DIGEST` answers the 64-bit XXH3 hash of a string. With it, a client compares a large value without sending it.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::strings::StoredString;
use crate::reply;
use crate::types::generic::keyspace;
use bytes::Bytes;
use rangekv_model::eval::Txn;
use xxhash_rust::xxh3::Xxh3Default;

/// Hexadecimal digits of a digest.
const DIGEST_DIGITS: usize = 16;
/// A large string is read in chunks of so many bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// A condition on a string, without the text that it is compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ValueCondition {
    by_digest: bool,
    wants_equal: bool,
}

impl ValueCondition {
    const EQUAL: ValueCondition = ValueCondition {
        by_digest: false,
        wants_equal: true,
    };

    /// The option with this name.
    pub fn parse(name: &[u8]) -> Option<ValueCondition> {
        let (by_digest, wants_equal) = match name {
            _ if name.eq_ignore_ascii_case(b"ifeq") => (false, true),
            _ if name.eq_ignore_ascii_case(b"ifne") => (false, false),
            _ if name.eq_ignore_ascii_case(b"ifdeq") => (true, true),
            _ if name.eq_ignore_ascii_case(b"ifdne") => (true, false),
            _ => return None,
        };
        Some(ValueCondition {
            by_digest,
            wants_equal,
        })
    }

    /// Whether the condition holds for a key's string. A missing key differs from everything.
    pub fn holds(
        self,
        txn: &Txn<'_>,
        text: Option<&StoredString<'_>>,
        other: &[u8],
    ) -> CommandResult<bool> {
        let is_equal = match text {
            None => false,
            Some(_) if self.by_digest && other.len() != DIGEST_DIGITS => {
                let error = "ERR must be exactly 16 hexadecimal characters";
                return Err(CommandError::Of(error));
            }
            Some(text) if self.by_digest => {
                other.eq_ignore_ascii_case(digest_of(txn, text).as_bytes())
            }
            Some(text) => {
                text.len() == other.len() as u64
                    && chunks(txn, text)
                        .zip(other.chunks(CHUNK_BYTES))
                        .all(|(ours, theirs)| ours == theirs)
            }
        };
        Ok(is_equal == self.wants_equal)
    }
}

/// `DIGEST key`.
pub(crate) fn digest(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    Ok(match call.read_string(&key)? {
        Some(text) => reply::bulk(digest_of(call.txn, &text).as_bytes()),
        None => reply::nil(call.protocol),
    })
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`: 1 if the key was deleted.
pub(crate) fn delex(call: &mut CommandCall) -> CommandResult {
    let (name, other) = match call.args {
        [_, _] => return keyspace::del(call),
        [_, _, name, other] => (name, other),
        _ => return Err(call.wrong_arity()),
    };
    let key = call.key(1);
    let Some(value) = call.read(&key) else {
        call.notify(EventClasses::MISS, "keymiss", 1);
        return Ok(reply::int(0));
    };
    let text = StoredString::new(&key, value).ok_or(CommandError::Of(
        "ERR Key should be of string type if conditions are specified",
    ))?;
    let comparison = ValueCondition::parse(name).ok_or(CommandError::Of(
        "ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE",
    ))?;
    let holds = comparison.holds(call.txn, Some(&text), other)?;
    Ok(delete_if(call, key, holds))
}

/// `DELIFEQ key value`, of Valkey: 1 if the key was deleted.
pub(crate) fn delifeq(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let text = call.read_string(&key)?;
    let holds = ValueCondition::EQUAL.holds(call.txn, text.as_ref(), &call.args[2])?;
    Ok(delete_if(call, key, holds))
}

fn delete_if(call: &mut CommandCall, key: Bytes, holds: bool) -> Bytes {
    if holds {
        call.delete_and_notify(key);
    }
    reply::int(holds.into())
}

fn digest_of(txn: &Txn<'_>, text: &StoredString<'_>) -> String {
    let mut hash = Xxh3Default::new();
    chunks(txn, text).for_each(|chunk| hash.update(&chunk));
    format!("{:0DIGEST_DIGITS$x}", hash.digest())
}

fn chunks<'a>(txn: &'a Txn<'_>, text: &'a StoredString<'_>) -> impl Iterator<Item = Vec<u8>> + 'a {
    (0..text.len()).step_by(CHUNK_BYTES).map(move |from| {
        let mut chunk = Vec::new();
        let to = text.len().min(from + CHUNK_BYTES as u64);
        text.append_to(txn, from, to, &mut chunk);
        chunk
    })
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;
    use bytes::Bytes;

    /// The expected replies are those of Valkey 9.1.
    #[test]
    fn delifeq_deletes_only_an_equal_string() {
        let mut keyspace = Keyspace::new();
        let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value ";
        for (line, expected) in [
            ("SET k w", "+OK "),
            ("DELIFEQ k v", ":0 "),
            ("DELIFEQ k w", ":1 "),
            ("DELIFEQ k w", ":0 "),
            ("SADD s a", ":1 "),
            ("DELIFEQ s a", wrong),
        ] {
            assert_eq!(keyspace.run(line), expected, "{line}");
        }
    }

    #[test]
    fn a_large_string_is_compared_with_its_holes() {
        let mut keyspace = Keyspace::new();
        let mut whole = vec![0; 3_000_000];
        whole.push(b'x');
        keyspace.run("SETRANGE k 3000000 x");
        let digest = xxhash_rust::xxh3::xxh3_64(&whole);
        assert_eq!(keyspace.run("DIGEST k"), format!("$16 {digest:016x} "));
        for (last, expected) in [(b'y', ":0\r\n"), (b'x', ":1\r\n")] {
            whole[3_000_000] = last;
            let args = [&b"DELIFEQ"[..], b"k", &whole].map(Bytes::copy_from_slice);
            assert_eq!(keyspace.run_args(&args), expected);
        }
    }
}
