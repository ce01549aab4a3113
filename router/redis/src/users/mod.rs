//! Redis's users, as one node knows them.
//!
//! Each user is a record of the cluster metadata. The process replicates the records, applies an [`AclChange`] to them,
//! and gives its frontend a new [`Users`] after each change.
//!
//! A node may be started with a password. The user `default` then needs this password on this node whenever the records
//! would let `default` in without one. So such a node is never open, even before it has stored its password in the records.

pub(crate) mod acl_log;
mod change;
mod directives;
mod lease;
pub(crate) mod limit;
mod user;

pub use change::AclChange;
pub use directives::{default_takes_any_password, define, require_password};
pub use lease::MetadataLease;
pub use limit::RateLimit;
pub use user::PasswordHash;
pub(crate) use user::User;

use bytes::Bytes;
use limit::{RateLimiter, SharedLimiter};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The cluster metadata by name. Those of Redis's users begin with `redis/`.
pub type MetadataByName = BTreeMap<String, Bytes>;

/// The user of a new connection. It always exists.
pub const DEFAULT: &[u8] = b"default";

/// The names of the records with the hashes of the nodes' own passwords begin with this.
pub const NODE_PASSWORD: &str = "node-password/";

const PREFIX: &str = "redis/";

/// All users at one moment.
pub struct Users {
    by_name: BTreeMap<Bytes, Arc<User>>,
    /// Of the users that have a limit, by name.
    pub(crate) limiters: BTreeMap<Bytes, SharedLimiter>,
    /// The password that the node was started with.
    pub(crate) required: Option<PasswordHash>,
    /// If not, the node has just started, and may have missed changes.
    pub(crate) are_confirmed: bool,
    /// Everybody may do everything without a password, so these users need no lease.
    are_unrestricted: bool,
    /// The [`MetadataLease`]. It is renewed only while these are the frontend's users.
    current_until_ms: AtomicU64,
    usable_until_ms: AtomicU64,
}

impl Users {
    /// Reads the records. A user whose record can't be read can't log in.
    pub fn new(
        records: &MetadataByName,
        required: Option<PasswordHash>,
        are_confirmed: bool,
    ) -> Self {
        let mut by_name = BTreeMap::new();
        for (name, record) in records.iter().filter(|(name, _)| name.starts_with(PREFIX)) {
            match User::decode(record) {
                Some(user) => drop(by_name.insert(user.name.clone(), Arc::new(user))),
                None => tracing::error!(name, "this version can't read the record of a user"),
            }
        }
        let mut default = stored(records, DEFAULT, 0);
        if let Some(hash) = required.clone().filter(|_| default.takes_any_password) {
            default.add_password(hash);
        }
        let are_unrestricted =
            default.is_on && default.takes_any_password && default.rights.allow_everything();
        by_name.insert(default.name.clone(), Arc::new(default));
        let limited = by_name
            .values()
            .filter(|it| it.limit != RateLimit::default());
        let limiters = limited
            .map(|it| (it.name.clone(), RateLimiter::shared(it.limit)))
            .collect();
        Users {
            by_name,
            limiters,
            required,
            are_confirmed,
            are_unrestricted,
            current_until_ms: u64::MAX.into(),
            usable_until_ms: u64::MAX.into(),
        }
    }

    /// The lease, which has no end until one is set.
    pub(crate) fn lease(&self) -> MetadataLease {
        MetadataLease {
            current_until_ms: self.current_until_ms.load(SeqCst),
            usable_until_ms: self.usable_until_ms.load(SeqCst),
        }
    }

    pub(crate) fn set_lease(&self, lease: MetadataLease) {
        self.current_until_ms.store(lease.current_until_ms, SeqCst);
        self.usable_until_ms.store(lease.usable_until_ms, SeqCst);
    }

    /// Whether commands may be checked by these users at this time.
    #[inline]
    pub(crate) fn are_usable(&self, now_ms: u64) -> bool {
        self.are_confirmed && (self.are_unrestricted || now_ms < self.usable_until_ms.load(SeqCst))
    }

    /// The users that have a limit, and how many milliseconds their connections have waited for it.
    pub fn limits(&self) -> Vec<(Bytes, RateLimit, u64)> {
        Vec::from_iter(self.limiters.iter().map(|(name, limiter)| {
            let limiter = limiter.lock();
            (name.clone(), limiter.limit, limiter.waited_ms)
        }))
    }

    /// Takes over the debts and queues of the users whose limits have not changed.
    pub(crate) fn keep_limiters(&mut self, before: &Users) {
        for (name, limiter) in &mut self.limiters {
            let limit = limiter.lock().limit;
            let old = before.limiters.get(name);
            if let Some(old) = old.filter(|it| it.lock().limit == limit) {
                *limiter = Arc::clone(old);
            }
        }
    }

    /// Whether clients are served without logging in.
    pub fn are_open(&self) -> bool {
        let default = self.default_user();
        default.is_on && default.takes_any_password
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(name)
    }

    pub(crate) fn default_user(&self) -> &Arc<User> {
        &self.by_name[DEFAULT]
    }

    /// Sorted by name.
    pub(crate) fn all(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.by_name.values()
    }
}

impl Default for Users {
    /// The users of a new cluster: `default` needs no password, and may do everything.
    fn default() -> Self {
        Users::new(&MetadataByName::new(), None, true)
    }
}

/// The name of a user's record. Without its record, `default` is as in a new cluster.
pub fn record_name(user: &[u8]) -> String {
    format!("{PREFIX}{}", user.escape_ascii())
}

/// Whether a user that exists in `old` is changed or deleted in `new`.
pub fn changes_a_user(old: &MetadataByName, new: &MetadataByName) -> bool {
    let differs = |name: &String| old.get(name) != new.get(name);
    let mut names = old.keys().filter(|name| name.starts_with(PREFIX));
    differs(&record_name(DEFAULT)) || names.any(differs)
}

/// Whether `records` let `default` do everything without a password, as in a new cluster.
pub fn default_is_unrestricted(records: &MetadataByName) -> bool {
    if !records.contains_key(&record_name(DEFAULT)) {
        return true;
    }
    let user = stored(records, DEFAULT, 0);
    let new = stored(&MetadataByName::new(), DEFAULT, 0);
    user.is_on
        && user.takes_any_password
        && user.rights.root.describe() == new.rights.root.describe()
}

/// The hashes of the passwords of `default`; `None` = it needs no password.
pub fn default_passwords(records: &MetadataByName) -> Option<Vec<Bytes>> {
    let user = stored(records, DEFAULT, 0);
    (!user.takes_any_password).then(|| user.passwords.into_iter().map(Bytes::from).collect())
}

/// Makes the password with this hash the only one of `default`.
pub fn set_default_password(records: &mut MetadataByName, hash: &[u8]) {
    let mut user = stored(records, DEFAULT, 0);
    (user.takes_any_password, user.passwords) = (false, vec![PasswordHash(hash.to_vec())]);
    records.insert(record_name(DEFAULT), user.encode());
}

/// The user of this name, or else a new one.
fn stored(records: &MetadataByName, name: &[u8], incarnation: u64) -> User {
    let record = records.get(&record_name(name));
    if record.is_none() && name == DEFAULT {
        let mut user = User::new(name, 0);
        for rule in ["on", "nopass", "~*", "&*", "+@all"] {
            user.apply(rule.as_bytes()).expect("a valid rule");
        }
        return user;
    }
    let user = record.and_then(User::decode);
    user.unwrap_or_else(|| User::new(name, incarnation))
}
