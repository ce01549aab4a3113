//! The permissions of a Redis user: commands, keys and channels, by the rules of Redis 7.4. Databases follow Valkey 9.1.
//!
//! The frontend checks each command. A script runs elsewhere, so its user's rights [travel with it](script_rights). Names and
//! passwords are the frontend's affair.

mod databases;
mod required_rights;
pub mod script_rights;
mod selector;

pub use databases::AllowedDatabases;
pub use selector::{AclSelector, has_blank};

use super::reply;
use crate::table::spec::{self, CommandSpec};
use bytes::Bytes;
use required_rights::CommandToAuthorize;

/// The rights of a user. A command is allowed if one selector allows all of it. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AclRights {
    /// The rules outside of parentheses.
    pub root: AclSelector,
    /// The rules of each pair of parentheses.
    pub others: Vec<AclSelector>,
}

/// The kind of right that a user lacks, in the order in which they are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingRight {
    /// To run the command.
    Command = 0,
    /// To read or write a key.
    Key = 1,
    /// To use a channel.
    Channel = 2,
    /// To use a database. It is checked first, but the numbers are part of the format of messages.
    Database = 3,
}

/// Why a command is not allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermissionDenial {
    /// The kind of `object`.
    pub lack: MissingRight,
    /// The name of the command, key or channel, or the number of the database.
    pub object: Bytes,
}

impl AclRights {
    /// Applies one rule of `ACL SETUSER`. A selector in parentheses is one rule. The error is Redis's explanation.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), &'static str> {
        match rule {
            [b'(', inner @ .., b')'] => {
                let mut selector = AclSelector::default();
                for word in inner.split(u8::is_ascii_whitespace) {
                    selector.apply(word)?;
                }
                self.others.push(selector);
            }
            _ if rule.eq_ignore_ascii_case(b"clearselectors") => self.others.clear(),
            _ => self.root.apply(rule)?,
        }
        Ok(())
    }

    /// Rules that give exactly these rights to a new user.
    pub fn rules(&self) -> Vec<Bytes> {
        let enclose = |other: &AclSelector| [b"(", &other.rules().join(&b' ')[..], b")"].concat();
        let others = self.others.iter().map(enclose);
        let all = self.root.rules().into_iter().chain(others);
        all.map(Bytes::from).collect()
    }

    /// Whether nothing needs to be checked.
    pub fn allow_everything(&self) -> bool {
        self.root.allows_everything()
    }

    /// Whether any selector lacks a database.
    pub fn are_confined(&self) -> bool {
        self.selectors()
            .any(|it| it.databases != AllowedDatabases::ALL)
    }

    /// The databases that a command such as `INFO` or `MONITOR` may show: those of the selectors that allow it.
    pub fn visible_databases(&self, args: &[Bytes]) -> AllowedDatabases {
        if !self.are_confined() {
            return AllowedDatabases::ALL;
        }
        let Some(needs) = spec::lookup(&args[0]).map(|spec| CommandToAuthorize::of(spec, args))
        else {
            return AllowedDatabases::NONE;
        };
        // Such a command does not depend on the selected database.
        let allowing = self.selectors().filter(|it| it.check(&needs, 0).is_ok());
        allowing.fold(AllowedDatabases::NONE, |all, it| all.union(it.databases))
    }

    /// Checks a command in database `db`. If all selectors refuse it, the denial is that of the selector that came furthest.
    pub fn check(
        &self,
        spec: &'static CommandSpec,
        db: u8,
        args: &[Bytes],
    ) -> Result<(), PermissionDenial> {
        let needs = CommandToAuthorize::of(spec, args);
        let mut furthest = (false, MissingRight::Database, 0);
        for selector in self.selectors() {
            match selector.check(&needs, db) {
                Ok(()) => return Ok(()),
                Err((lack, at)) => {
                    furthest = furthest.max((lack != MissingRight::Database, lack, at))
                }
            }
        }
        let (_, lack, at) = furthest;
        let object = match at {
            0 => needs.name().into(),
            _ => args[at].clone(),
        };
        Err(PermissionDenial { lack, object })
    }

    /// Only the selectors that allow a command, which finds its keys as it runs.
    pub fn narrowed(&self, spec: &'static CommandSpec, db: u8, args: &[Bytes]) -> AclRights {
        let needs = CommandToAuthorize::of(spec, args);
        let allows = |it: &&AclSelector| it.check(&needs, db).is_ok();
        let mut kept = self.selectors().filter(allows).cloned();
        AclRights {
            root: kept.next().unwrap_or_default(),
            others: kept.collect(),
        }
    }

    /// The error for a `SORT` with patterns, unless the user may read all keys. `None` for other commands.
    pub fn sort_refusal(
        &self,
        spec: &'static CommandSpec,
        db: u8,
        args: &[Bytes],
    ) -> Option<Bytes> {
        let needs = spec.is_sort().then(|| CommandToAuthorize::of(spec, args))?;
        let option = needs.sort_pattern()?;
        let text =
            format!("ERR {option} option of SORT denied due to insufficient ACL permissions.");
        (!self.narrowed(spec, db, args).read_all()).then(|| reply::error(&text))
    }

    /// Whether a subscription to a channel, or to a pattern, may go on.
    pub fn allow_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|s| s.allows_channel(name, is_pattern))
    }

    /// Whether the user may learn the name of a key. Any right to the key suffices, as it does for `EXISTS`.
    pub fn cover_key(&self, key: &[u8]) -> bool {
        self.selectors().any(|selector| selector.allows_key(key, 0))
    }

    /// Whether any selector applies in this database.
    pub fn allow_database(&self, db: u8) -> bool {
        self.selectors().any(|it| it.databases.contains(db))
    }

    /// As [`cover_key`](Self::cover_key), for a key whose database is known.
    pub fn cover_key_in(&self, db: u8, key: &[u8]) -> bool {
        self.selectors()
            .any(|it| it.databases.contains(db) && it.allows_key(key, 0))
    }

    /// Whether one selector lets the user read every key that begins with one of the `prefixes`, and with `writes` also change it.
    /// Reports its [steps](rangekv_model::eval::Txn::spend) to `spend`.
    pub fn cover_prefixes(&self, prefixes: &[Bytes], writes: bool, spend: fn(u64)) -> bool {
        let needed = required_rights::READ | if writes { required_rights::WRITE } else { 0 };
        self.selectors().any(|selector| {
            let allows = |prefix: &Bytes| selector.allows_prefix(prefix, needed, spend);
            prefixes.iter().all(allows)
        })
    }

    /// Whether the user may read all keys.
    pub fn read_all(&self) -> bool {
        self.selectors().any(AclSelector::reads_all)
    }

    fn selectors(&self) -> impl Iterator<Item = &AclSelector> {
        std::iter::once(&self.root).chain(&self.others)
    }
}

impl MissingRight {
    /// All kinds, each at the index of its number.
    pub const ALL: [MissingRight; 4] = [
        MissingRight::Command,
        MissingRight::Key,
        MissingRight::Channel,
        MissingRight::Database,
    ];

    /// The `reason` in `ACL LOG`.
    pub fn name(self) -> &'static str {
        match self {
            MissingRight::Command => "command",
            MissingRight::Key => "key",
            MissingRight::Channel => "channel",
            MissingRight::Database => "database",
        }
    }
}

impl PermissionDenial {
    /// What the refused user is told. It names no key and no channel.
    pub fn text(&self, user: &[u8]) -> String {
        match self.lack {
            MissingRight::Command => self.full_text(user),
            MissingRight::Database => "No permissions to access database".into(),
            lack => format!("No permissions to access a {}", lack.name()),
        }
    }

    /// What `ACL DRYRUN` answers.
    pub fn full_text(&self, user: &[u8]) -> String {
        let [user, object] = [user, &self.object].map(String::from_utf8_lossy);
        let verb = match self.lack {
            MissingRight::Command => "run",
            MissingRight::Key | MissingRight::Channel => "access",
            MissingRight::Database => {
                return format!("User {user} has no permissions to access database {object}");
            }
        };
        let kind = self.lack.name();
        format!("User {user} has no permissions to {verb} the '{object}' {kind}")
    }
}
