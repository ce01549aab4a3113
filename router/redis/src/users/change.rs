//! `ACL SETUSER`, `ACL DELUSER` and `CONFIG SET requirepass`, as changes of the records of users.

use super::{DEFAULT, MetadataByName, NODE_PASSWORD, PasswordHash, Users, record_name, stored};
use crate::settings::{NEW_CHANNELS, SettingValues};
use bytes::Bytes;
use rangekv_model_redis::acl::has_blank;
use rangekv_model_redis::reply;
use std::fmt;

/// Most words of rules in one command. Each rule is compared with the user's other rules.
const RULES_MAX: usize = 10_000;

/// A rule, and the value of `acl-pubsub-default` with which new users and selectors begin with that rule. Records don't depend on the
/// setting: they name all channels that their users have.
const ALL_CHANNELS: &str = "allchannels";

/// A change that a client has asked for.
#[derive(Clone)]
pub struct AclChange(AclChangeKind);

#[derive(Clone)]
enum AclChangeKind {
    Set {
        name: Bytes,
        rules: Vec<Bytes>,
        /// For the user, if it is new.
        incarnation: u64,
        /// The password that the node was started with, if the user is `default`.
        required: Option<PasswordHash>,
    },
    Delete(Vec<Bytes>),
}

impl AclChange {
    /// `ACL SETUSER`. No two calls have the same `incarnation`. The error is the reply.
    pub(crate) fn set(
        users: &Users,
        name: &Bytes,
        words: &[Bytes],
        incarnation: u64,
    ) -> Result<Self, Bytes> {
        if has_blank(name) {
            return Err(reply::error(
                "ERR Usernames can't contain spaces or null characters",
            ));
        }
        let count = |word: &Bytes| word.split(u8::is_ascii_whitespace).count();
        if words.iter().map(count).sum::<usize>() > RULES_MAX {
            return Err(reply::error(&format!(
                "ERR ACL SETUSER takes at most {RULES_MAX} rules"
            )));
        }
        Ok(AclChange(AclChangeKind::Set {
            name: name.clone(),
            rules: join_selectors(words)?,
            incarnation,
            required: users.required.clone().filter(|_| name == DEFAULT),
        }))
    }

    /// `CONFIG SET requirepass`. The error is the reply.
    pub(crate) fn require(users: &Users, password: &[u8]) -> Result<Self, Bytes> {
        let rule = match password {
            [] => "nopass".into(),
            _ => [b">", password].concat().into(),
        };
        AclChange::set(users, &DEFAULT.into(), &["resetpass".into(), rule], 0)
    }

    /// `ACL DELUSER`. The error is the reply.
    pub(crate) fn delete(names: &[Bytes]) -> Result<Self, Bytes> {
        if names.iter().any(|name| name == DEFAULT) {
            return Err(reply::error("ERR The 'default' user cannot be removed"));
        }
        Ok(AclChange(AclChangeKind::Delete(names.to_vec())))
    }

    /// Changes the records, and returns the reply. After an error they are unchanged; its text is for the client alone,
    /// since it may quote a password.
    pub fn apply(&self, records: &mut MetadataByName) -> Result<Bytes, String> {
        let (mut user, rules, required) = match &self.0 {
            AclChangeKind::Delete(names) => {
                let remove = |name: &Bytes| records.remove(&record_name(name));
                return Ok(reply::int(names.iter().filter_map(remove).count() as i64));
            }
            AclChangeKind::Set {
                name,
                rules,
                incarnation,
                required,
            } => (stored(records, name, *incarnation), rules, required),
        };
        // Rules about passwords start from what the client sees. Other rules leave the node's password out of the record.
        let changes_passwords = rules.iter().any(is_about_passwords);
        let required = required.as_ref().filter(|_| changes_passwords);
        if let Some(hash) = required.filter(|_| user.takes_any_password) {
            user.add_password(hash.clone());
        }
        let gets_channels = SettingValues::new(records).text(&NEW_CHANNELS) == ALL_CHANNELS;
        if gets_channels && !records.contains_key(&record_name(&user.name)) {
            user.apply(ALL_CHANNELS.as_bytes())?;
        }
        for rule in rules {
            let applied = match &rule[..] {
                [b'(', rest @ ..] if gets_channels => {
                    user.apply(&[b"(", ALL_CHANNELS.as_bytes(), b" ", rest].concat())
                }
                _ if gets_channels && rule.eq_ignore_ascii_case(b"reset") => user
                    .apply(rule)
                    .and_then(|()| user.apply(ALL_CHANNELS.as_bytes())),
                _ => user.apply(rule),
            };
            applied.map_err(|why| {
                let rule = String::from_utf8_lossy(rule);
                format!("Error in ACL SETUSER modifier '{rule}': {why}")
            })?;
        }
        let is_required = required.is_some()
            || user.name == DEFAULT && records.keys().any(|it| it.starts_with(NODE_PASSWORD));
        if is_required && user.takes_any_password {
            return Err(
                "a node was started with a password, so the user 'default' must keep one".into(),
            );
        }
        records.insert(record_name(&user.name), user.encode());
        Ok(reply::ok())
    }
}

impl fmt::Debug for AclChange {
    /// Leaves the rules out: they hold passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Change").finish_non_exhaustive()
    }
}

fn is_about_passwords(rule: &Bytes) -> bool {
    matches!(rule.first(), Some(b'>' | b'<' | b'#' | b'!')) || rule.eq_ignore_ascii_case(b"nopass")
}

/// Makes one rule of the words of each selector.
pub(super) fn join_selectors(mut words: &[Bytes]) -> Result<Vec<Bytes>, Bytes> {
    let mut rules = Vec::new();
    while let Some(first) = words.first() {
        let ends = |word: &Bytes| !first.starts_with(b"(") || word.ends_with(b")");
        let Some(last) = words.iter().position(ends) else {
            let first = String::from_utf8_lossy(first);
            let text = format!("ERR Unmatched parenthesis in acl selector starting at '{first}'.");
            return Err(reply::error(&text));
        };
        rules.push(words[..=last].join(&b' ').into());
        words = &words[last + 1..];
    }
    Ok(rules)
}
