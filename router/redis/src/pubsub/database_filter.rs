//! The connections whose users are confined to databases. Keyspace events, invalidations and lines of `MONITOR` are
//! filtered before they reach such a connection, so that other databases can't fill its outbox either.

use crate::users::User;
use bytes::Bytes;
use parking_lot::RwLock;
use rangekv_model_redis::acl::AclRights;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Users by the ids of their connections. No other lock is taken while this one is held.
#[derive(Default)]
pub(crate) struct ConfinedConnections(RwLock<BTreeMap<u64, Arc<User>>>);

impl ConfinedConnections {
    /// Notes the current user of a connection.
    pub fn set(&self, id: u64, user: &Arc<User>) {
        if user.rights.are_confined() {
            self.0.write().insert(id, user.clone());
        } else {
            self.remove(id);
        }
    }

    pub fn remove(&self, id: u64) {
        self.0.write().remove(&id);
    }

    /// Whether the connection's user is not confined, or has rights that pass `test`.
    pub fn allows(&self, id: u64, test: impl FnOnce(&AclRights) -> bool) -> bool {
        self.0.read().get(&id).is_none_or(|user| test(&user.rights))
    }

    /// Whether a subscriber of `pattern` gets the messages of `channel`.
    pub fn receives(&self, id: u64, pattern: &Bytes, channel: &[u8]) -> bool {
        self.allows(id, |rights| {
            let visible = rights.visible_databases(&["psubscribe".into(), pattern.clone()]);
            visible.cover_channel(channel)
        })
    }

    /// Whether a monitor gets a line, which begins like `+1.000002 [3 `.
    pub fn monitors(&self, id: u64, line: &[u8]) -> bool {
        self.allows(id, |rights| {
            let digits = line.split(|byte| matches!(byte, b' ' | b'[')).nth(2);
            let db = digits.and_then(|it| std::str::from_utf8(it).ok()?.parse::<u8>().ok());
            db.is_some_and(|db| rights.visible_databases(&["monitor".into()]).contains(db))
        })
    }
}
