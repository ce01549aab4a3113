//! One evaluation: a command, its context, and its only access to the data.
//!
//! Invariants:
//! - An expired record counts as absent, and the command that meets it removes it. So do fields that have expired.
//! - Nothing outside the range is read or written. A command that tries has no effect.

use super::command_codec::RespVersion;
use super::error::CommandError;
use super::events::{self, EventClasses};
use crate::layout::keys::{self, Database};
use crate::layout::strings::StoredString;
use crate::layout::value::ValueRecord;
use crate::types::hash::hash_expiry;
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, KeyLookupCounts, Txn, View};

/// A command's reply, or the value of one of its steps; or its error.
pub(crate) type CommandResult<T = Bytes> = Result<T, CommandError>;

/// A command being evaluated.
pub(crate) struct CommandCall<'a, 'v> {
    pub context: &'a EvalContext<'a>,
    pub protocol: RespVersion,
    pub db: Database,
    /// The command's name in lower case, for error messages.
    pub name: &'static str,
    /// The arguments, beginning with the name. Their number fits the command's arity.
    pub args: &'a [Bytes],
    /// Indexes of the arguments that are references to [uploaded](crate::internal::upload) values.
    pub uploaded: &'a [usize],
    pub txn: &'a mut Txn<'v>,
    /// Whether the command may write. As in Redis, its reads do not count as lookups.
    pub writes: bool,
    /// Whether the command asked for a key outside the range.
    pub outside: bool,
    /// Whether the command emits `keymiss` for the keys that its row says it reads.
    pub reports_misses: bool,
    /// The record keys that get a `keymiss` event if they are missing, sorted. Empty if nobody wants that event.
    pub reported_if_missing: Vec<Bytes>,
}

impl<'a, 'v> CommandCall<'a, 'v> {
    /// A command that has not been looked up yet.
    pub fn new(
        context: &'a EvalContext<'a>,
        protocol: RespVersion,
        db: Database,
        args: &'a [Bytes],
        txn: &'a mut Txn<'v>,
    ) -> Self {
        CommandCall {
            context,
            protocol,
            db,
            name: "",
            args,
            uploaded: &[],
            txn,
            writes: false,
            outside: false,
            reports_misses: true,
            reported_if_missing: Vec::new(),
        }
    }
}

impl CommandCall<'_, '_> {
    /// The record key of the user key at `index` of the arguments.
    pub fn key(&self, index: usize) -> Bytes {
        keys::record_key(self.db, &self.args[index])
    }

    /// The error for a wrong number of arguments.
    pub fn wrong_arity(&self) -> CommandError {
        CommandError::Arity(self.name.to_owned())
    }

    /// Whether an [import](crate::import) runs the command. Nobody else does in a database that is loading.
    #[inline]
    pub fn is_imported(&self) -> bool {
        self.txn.closed().loading.contains(self.db.number)
    }

    /// Expiry times up to this time have passed, ms since the Unix epoch. In an import none has: its source decides what expires.
    #[inline]
    pub fn expired_until_ms(&self) -> u64 {
        if self.is_imported() {
            0
        } else {
            self.context.now_ms
        }
    }

    /// The value at a record key, if it exists now. Removes it if it has expired.
    pub fn read(&mut self, key: &Bytes) -> Option<ValueRecord<Bytes>> {
        let value = self.inspect(key)?;
        crate::eviction::touch(self.context, key, self.writes);
        Some(value)
    }

    /// As [`read`](Self::read), but it is no access to the key that would keep it from being evicted.
    pub fn inspect(&mut self, key: &Bytes) -> Option<ValueRecord<Bytes>> {
        if !self.contains(key) {
            return None;
        }
        let mut value = self.txn.get(key).map(ValueRecord::parse);
        let now_ms = self.expired_until_ms();
        let expired = value.take_if(|value| value.is_expired(now_ms)).is_some();
        if expired {
            self.txn.delete(key.clone());
            events::note(self.txn, EventClasses::EXPIRED, "expired", key);
        }
        if let Some(hash) = value.take_if(|value| hash_expiry::is_due(value, now_ms)) {
            hash_expiry::remove_due(self, key, &hash, usize::MAX);
            value = self.txn.get(key).map(ValueRecord::parse);
        }
        if value.is_none()
            && let Ok(at) = self.reported_if_missing.binary_search(key)
        {
            // A handler may read a key again.
            self.reported_if_missing.remove(at);
            self.notify_key(EventClasses::MISS, "keymiss", key);
        }
        self.txn.count(KeyLookupCounts {
            all: u32::from(!self.writes),
            missed: u32::from(!self.writes && value.is_none()),
            expired: u32::from(expired),
            database: self.db.number,
            ..KeyLookupCounts::default()
        });
        value
    }

    /// As [`read`](Self::read), for commands on strings.
    pub fn read_string<'k>(&mut self, key: &'k Bytes) -> CommandResult<Option<StoredString<'k>>> {
        let string = |value| StoredString::new(key, value).ok_or(CommandError::WrongType);
        self.read(key).map(string).transpose()
    }

    /// Sets the key's metadata record. Emits `new` if the key did not exist.
    pub fn put(&mut self, key: Bytes, record: Bytes) {
        if self.contains(&key) {
            self.before_put(&key);
            self.txn.put(key, record);
        }
    }

    /// Removes the key's metadata record.
    pub fn delete(&mut self, key: Bytes) {
        if self.contains(&key) {
            self.txn.delete(key);
        }
    }

    /// Whether a key lies in the range; if not, the command has no effect.
    pub fn contains(&mut self, key: &[u8]) -> bool {
        let EvalContext { start, end, .. } = *self.context;
        let inside = key >= start && (end.is_empty() || key < end);
        self.outside |= !inside;
        self.txn.uses(key);
        inside
    }
}
