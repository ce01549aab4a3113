//! Removes the expired documents and fields that an answer would leave out, so that no clock brings them back (expired-means-removed).
//!
//! A range names their keys instead of answering. The coordinator has them removed, and asks again with the time of the first evaluation.
//! So documents that expire meanwhile cause no further round. The search itself writes nothing: garbage collection removes the same
//! keys, and each such conflict would restart a slow evaluation.

use crate::args::Result;
use crate::guard;
use crate::wire::{Request, Response};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model::journal::lock_key_bytes;
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::internal::gc::{GcPageResult, command_for};
use rangekv_model_redis::layout::keys::Database;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

/// About 10,000 short keys. If an answer would leave out more, the next round names the others.
const KEYS_BYTES_MAX: usize = 1 << 20;

/// The keys of which one evaluation has left out something because it has expired.
pub(crate) struct ExpiredKeys {
    /// Expiry times up to this one have passed, ms since the Unix epoch.
    pub until_ms: u64,
    /// `None` = the coordinator would not remove them.
    keys: RefCell<Option<BTreeSet<Bytes>>>,
    bytes: Cell<usize>,
}

impl ExpiredKeys {
    pub fn new(context: &EvalContext<'_>, request: &Request) -> ExpiredKeys {
        let asked_ms = request.expired_until_ms;
        ExpiredKeys {
            until_ms: context.now_ms.min(asked_ms.unwrap_or(u64::MAX)),
            keys: RefCell::new(asked_ms.map(|_| BTreeSet::new())),
            bytes: Cell::new(0),
        }
    }

    /// Whether [`add`](Self::add) has any effect.
    pub fn is_collecting(&self) -> bool {
        self.keys.borrow().is_some() && self.bytes.get() < KEYS_BYTES_MAX
    }

    pub fn add(&self, key: &[u8]) {
        if !self.is_collecting() {
            return;
        }
        self.bytes.set(self.bytes.get() + lock_key_bytes(key));
        if let Some(keys) = self.keys.borrow_mut().as_mut() {
            guard::allocate(lock_key_bytes(key));
            keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// The response that asks for their removal; `None` = the answer can leave.
    pub fn into_response(self) -> Option<Response> {
        let keys = self.keys.into_inner().filter(|it| !it.is_empty())?;
        Some(Response {
            expired_until_ms: self.until_ms,
            expired: Vec::from_iter(keys),
            ..Response::default()
        })
    }
}

/// Removes what has expired of those record keys that lie in the range, as garbage collection would.
pub(crate) fn remove(
    context: &EvalContext<'_>,
    db: Database,
    keys: &[Bytes],
    txn: &mut Txn<'_>,
) -> Result<()> {
    let is_inside = |key: &&Bytes| context.end.is_empty() || key[..] < *context.end;
    for key in keys.iter().take_while(is_inside) {
        let command = command_for(db.layout, std::slice::from_ref(key), key, 1);
        // A nested evaluation does not skip a held key, so the request waits for it.
        let mut nested = txn.nested();
        let reply = RedisModel.evaluate(context, &command, &mut nested);
        if GcPageResult::parse(&reply).is_none() {
            return Err(format!("ERR an expired key can't be removed: {reply:?}"));
        }
        let effects = nested.into_done();
        txn.take_over(effects);
    }
    Ok(())
}
