//! The directives `user` and `requirepass` of a redis.conf, as records of users.

use super::change::join_selectors;
use super::{DEFAULT, MetadataByName, User, record_name, stored};
use crate::settings::{NEW_CHANNELS, SettingValues};
use bytes::Bytes;
use rangekv_model_redis::acl::has_blank;

/// `user NAME RULE…`. As in Redis, the user begins without any rights, even if it is `default`. The error names the rule.
pub fn define(records: &mut MetadataByName, words: &[Vec<u8>]) -> Result<(), String> {
    let words = Vec::from_iter(words.iter().cloned().map(Bytes::from));
    let (name, rules) = words
        .split_first()
        .filter(|it| !has_blank(it.0))
        .ok_or("it needs a name without blanks")?;
    let mut user = User::new(name, 0);
    user.apply(SettingValues::new(records).text(&NEW_CHANNELS).as_bytes())?;
    for rule in join_selectors(rules).map_err(|_| "a parenthesis is not closed")? {
        let failed = |why| format!("the rule '{}': {why}", String::from_utf8_lossy(&rule));
        user.apply(&rule).map_err(failed)?;
    }
    records.insert(record_name(name), user.encode());
    Ok(())
}

/// `requirepass PASSWORD`. With an empty password, `default` needs none.
pub fn require_password(records: &mut MetadataByName, password: &[u8]) -> Result<(), String> {
    let mut user = stored(records, DEFAULT, 0);
    user.apply(b"nopass")?;
    if !password.is_empty() {
        user.apply(&[b">", password].concat())?;
    }
    records.insert(record_name(DEFAULT), user.encode());
    Ok(())
}

/// Whether a client is served without logging in.
pub fn default_takes_any_password(records: &MetadataByName) -> bool {
    let user = stored(records, DEFAULT, 0);
    user.is_on && user.takes_any_password
}
