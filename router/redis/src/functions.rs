//! This node's copy of the functions that `FCALL` runs.
//!
//! The libraries stand in a record of their own (`model/redis/src/functions.rs`). The frontend puts the library's text into
//! the command, as it does with the script of an `EVALSHA`.
//!
//! A copy older than [`FRESH_MS`] is read again before it is used, and so is one that lacks the function asked for. When a
//! client changes the libraries, all nodes are told to [forget](FunctionCache::forget) their copies before it is answered. So
//! a node uses an old function only if the message was lost, and no longer than that time.

use bytes::Bytes;
use parking_lot::RwLock;
use rangekv_model_redis::{functions, script};
use std::collections::HashMap;

/// A copy of this age is as good as new.
pub const FRESH_MS: u64 = 1000;

/// This node's cache of the function libraries that `FCALL` runs.
#[derive(Default)]
pub struct FunctionCache(RwLock<CachedLibraries>);

#[derive(Default)]
struct CachedLibraries {
    /// When the read began that brought them, by the frontend's clock. `None` if they were forgotten.
    as_of_ms: Option<u64>,
    /// How often they were forgotten.
    changes: u64,
    /// The text of each function's library, and whether the function has the flag `no-writes`, by its name in lower case.
    libraries: HashMap<Vec<u8>, (Bytes, bool)>,
}

/// A read of the libraries.
#[derive(Clone, Copy, Debug)]
pub struct LibraryRead {
    began_ms: u64,
    changes: u64,
}

impl FunctionCache {
    /// The function's name as `FCALL` sends it to a range, with the library's text. `None` if the libraries must be read
    /// first. `since` is the read that was made for this command.
    pub fn find(&self, name: &[u8], now_ms: u64, since: Option<LibraryRead>) -> Option<Bytes> {
        let known = self.0.read();
        let is_fresh = |as_of_ms: u64| {
            now_ms < as_of_ms + FRESH_MS || since.is_some_and(|read| as_of_ms >= read.began_ms)
        };
        if !known.as_of_ms.is_some_and(is_fresh) {
            return None;
        }
        match known.libraries.get(&name.to_ascii_lowercase()) {
            Some((library, _)) => Some(script::called(name, library)),
            // The range answers that there is no such function.
            None => since.map(|_| Bytes::copy_from_slice(name)),
        }
    }

    /// Whether a function is known to write nothing. `called` is what [`find`](Self::find) has returned.
    pub fn is_read_only(&self, called: &[u8]) -> bool {
        let name = called.split(|byte| *byte == 0).next().unwrap_or_default();
        let known = self.0.read();
        let found = known.libraries.get(&name.to_ascii_lowercase());
        found.is_some_and(|(_, is_read_only)| *is_read_only)
    }

    /// Notes when a read of the libraries begins, for [`learn`](Self::learn).
    pub fn begin(&self, now_ms: u64) -> LibraryRead {
        LibraryRead {
            began_ms: now_ms,
            changes: self.0.read().changes,
        }
    }

    /// A read has brought this record. Returns whether it can be read. If the libraries have changed meanwhile, they have
    /// to be read again.
    pub fn learn(&self, reading: LibraryRead, record: &Bytes) -> bool {
        let Some(all) = functions::read(record) else {
            return false;
        };
        let mut known = self.0.write();
        let is_newer = known.as_of_ms.is_none_or(|at| at <= reading.began_ms);
        if known.changes == reading.changes && is_newer {
            known.as_of_ms = Some(reading.began_ms);
            known.libraries.clear();
            for library in all {
                for function in &library.functions {
                    let name = function.name.to_ascii_lowercase().into_bytes();
                    // The first of `script::FLAGS`.
                    let entry = (library.code.clone(), function.flags & 1 != 0);
                    known.libraries.insert(name, entry);
                }
            }
        }
        true
    }

    /// The libraries have changed.
    pub fn forget(&self) {
        let mut known = self.0.write();
        known.as_of_ms = None;
        known.changes += 1;
        known.libraries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::internal::InternalCommand;

    #[test]
    fn a_copy_is_used_while_it_is_fresh_and_until_it_is_forgotten() {
        let functions = FunctionCache::default();
        let code = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
        let record = record_of(code);
        assert_eq!(functions.find(b"f", 0, None), None);
        let first = functions.begin(0);
        assert!(functions.learn(first, &record));
        let called = Some(script::called(b"F", code.as_bytes()));
        assert_eq!(functions.find(b"F", FRESH_MS - 1, None), called);
        assert_eq!(functions.find(b"F", FRESH_MS, None), None);
        // What is not there is read again, once.
        assert_eq!(functions.find(b"g", 1, None), None);
        assert_eq!(functions.find(b"g", 1, Some(first)), Some("g".into()));
        // A read that began before a change brings nothing.
        let late = functions.begin(10);
        functions.forget();
        assert!(functions.learn(late, &record));
        assert_eq!(functions.find(b"F", 10, Some(late)), None);
        assert!(!functions.learn(late, &Bytes::from_static(b"x")));
    }

    /// What the range of the libraries would answer after `FUNCTION LOAD`.
    fn record_of(code: &str) -> Bytes {
        use rangekv_model::eval::{EvalContext, Evaluator, Txn};
        use rangekv_model_redis::command_codec::{RespVersion, encode_command};
        use rangekv_model_redis::layout::keys::Database;
        let context = EvalContext {
            now_ms: 0,
            uncertainty_ms: 0,
            latest_ms: 0,
            seed: 0,
            start: b"",
            end: b"",
            cluster: rangekv_proto::ClusterVersion::CURRENT,
            cache: None,
        };
        let records = std::collections::BTreeMap::new();
        let mut txn = Txn::new(&records);
        let args = [InternalCommand::Function.name(), b"LOAD", code.as_bytes()]
            .map(Bytes::copy_from_slice);
        let command = encode_command(RespVersion::Resp2, Database::ZERO, &args);
        let reply = rangekv_model_redis::RedisModel.evaluate(&context, &command, &mut txn);
        assert_eq!(&reply[..], b"$1\r\nl\r\n");
        let mut writes = txn.into_writes();
        writes
            .pop_first()
            .and_then(|(_, record)| record)
            .expect("a record")
    }
}
