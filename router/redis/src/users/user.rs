//! One Redis user: passwords and rights, and the record in which they are kept.

use super::RateLimit;
use bytes::Bytes;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::command_codec::{RespVersion, decode_command, encode_command};
use rangekv_model_redis::layout::keys::Database;
use rangekv_proto::hex::hex;
use ring::digest::{SHA256, digest};
use std::fmt;
use subtle::ConstantTimeEq;

const BAD_HASH: &str = "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters";
const NO_SUCH_PASSWORD: &str = "The password you are trying to remove from the user does not exist";

/// The SHA-256 hash of a password in hexadecimal digits, as in Redis.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash(pub(crate) Vec<u8>);

impl PasswordHash {
    /// The hash of a password.
    pub fn of(password: &[u8]) -> Self {
        PasswordHash(hex(digest(&SHA256, password).as_ref()).into_bytes())
    }

    fn parse(digits: &[u8]) -> Result<Self, &'static str> {
        let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let fits = digits.len() == 64 && digits.iter().all(is_digit);
        fits.then(|| PasswordHash(digits.to_vec())).ok_or(BAD_HASH)
    }
}

impl From<PasswordHash> for Bytes {
    fn from(hash: PasswordHash) -> Bytes {
        hash.0.into()
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}

/// The default is switched off, and may do nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub name: Bytes,
    /// Tells this user from a deleted one of the same name, whose connections must end.
    pub incarnation: u64,
    pub is_on: bool,
    pub takes_any_password: bool,
    /// Is only shown: the payload of a `RESTORE` is always checked.
    skips_sanitizing: bool,
    pub passwords: Vec<PasswordHash>,
    pub rights: AclRights,
    /// Set by administrators. No rule of `ACL SETUSER` changes it.
    pub limit: RateLimit,
}

impl User {
    pub fn new(name: &[u8], incarnation: u64) -> Self {
        User {
            name: Bytes::copy_from_slice(name),
            incarnation,
            ..User::default()
        }
    }

    /// Applies one rule of `ACL SETUSER`. The error is Redis's explanation.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), &'static str> {
        match &rule.to_ascii_lowercase()[..] {
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"skip-sanitize-payload" => self.skips_sanitizing = true,
            b"sanitize-payload" => self.skips_sanitizing = false,
            b"nopass" => (self.takes_any_password, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.takes_any_password, self.passwords) = (false, Vec::new()),
            b"reset" => {
                *self = User {
                    limit: self.limit,
                    ..User::new(&self.name, self.incarnation)
                }
            }
            [b'>', ..] => self.add_password(PasswordHash::of(&rule[1..])),
            [b'#', ..] => self.add_password(PasswordHash::parse(&rule[1..])?),
            [b'<', ..] => self.remove_password(&PasswordHash::of(&rule[1..]))?,
            [b'!', ..] => self.remove_password(&PasswordHash::parse(&rule[1..])?)?,
            _ => self.rights.apply(rule)?,
        }
        Ok(())
    }

    pub fn add_password(&mut self, hash: PasswordHash) {
        self.takes_any_password = false;
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &PasswordHash) -> Result<(), &'static str> {
        let at = self.passwords.iter().position(|known| known == hash);
        self.passwords.remove(at.ok_or(NO_SUCH_PASSWORD)?);
        Ok(())
    }

    /// Whether a client with this password may log in.
    pub fn accepts(&self, password: &PasswordHash) -> bool {
        let is_same = |known: &PasswordHash| bool::from(known.0.ct_eq(&password.0));
        self.is_on && (self.takes_any_password || self.passwords.iter().any(is_same))
    }

    /// The flags, as `ACL GETUSER` shows them.
    pub fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_on { "on" } else { "off" }];
        flags.extend(self.takes_any_password.then_some("nopass"));
        flags.push(if self.skips_sanitizing {
            "skip-sanitize-payload"
        } else {
            "sanitize-payload"
        });
        flags
    }

    /// The user's line of `ACL LIST`.
    pub fn describe(&self) -> Vec<u8> {
        let mut words = vec!["user".into(), self.name.clone()];
        words.extend(self.login_rules());
        words.push(self.rights.root.describe().into());
        for other in &self.rights.others {
            words.push([b"(", &other.describe()[..], b")"].concat().into());
        }
        words.join(&b' ')
    }

    fn login_rules(&self) -> impl Iterator<Item = Bytes> {
        let rule = |hash: &PasswordHash| [b"#", &hash.0[..]].concat().into();
        let hashes = self.passwords.iter().map(rule);
        self.flags().into_iter().map(Bytes::from).chain(hashes)
    }

    /// The record: the name, the incarnation (8 bytes, big-endian), the rules and the limit if there is one, encoded as the arguments of a command.
    pub fn encode(&self) -> Bytes {
        let incarnation = self.incarnation.to_be_bytes().to_vec();
        let mut words = vec![self.name.clone(), incarnation.into()];
        words.extend(self.login_rules().chain(self.rights.rules()));
        words.extend(self.limit.encode().map(Bytes::from));
        encode_command(RespVersion::Resp2, Database::ZERO, &words)
    }

    /// The reverse of [`encode`](Self::encode); `None` if this version can't read the record.
    pub fn decode(record: &Bytes) -> Option<User> {
        let words = decode_command(record).ok()?.args;
        let [name, incarnation, rules @ ..] = &words[..] else {
            return None;
        };
        let mut user = User::new(name, u64::from_be_bytes(incarnation[..].try_into().ok()?));
        for rule in rules {
            match RateLimit::decode(rule) {
                Some(limit) => user.limit = limit,
                None => user.apply(rule).ok()?,
            }
        }
        Some(user)
    }
}
