//! The access keys of the DynamoDB frontend. Each is a record of the cluster metadata: `dynamo/ID` → [`SecretKey`] in JSON.
//!
//! A signature can be verified only with the secret itself, so the record holds the secret and no hash of it.
//!
//! Invariants: no command carries a secret, and only the answer to a key's creation does. Names are unique.

use super::failure::AdminError::{self, Invalid, NotFound, Refused};
use super::wire::{AccessKey, SecretKey};
use super::{CALL_TIME_MAX, ClusterAdmin};
use bytes::Bytes;
use rand::distr::{Alphanumeric, SampleString};
use rand::{SeedableRng, rngs::StdRng};
use rangekv_router_dynamo::access::Grant;
use std::collections::BTreeMap;

type Records = BTreeMap<String, Bytes>;

const PREFIX: &str = "dynamo/";
/// Most bytes of a name or an id.
const NAME_BYTES_MAX: usize = 64;
/// So long after its creation, in milliseconds, the command that has made a key may be repeated for a lost answer.
const REPEAT_MS: u64 = 60_000;

impl ClusterAdmin<'_> {
    /// The cluster's keys, by name. Keys in the files of nodes are not among them.
    pub async fn keys(self) -> Result<Vec<AccessKey>, AdminError> {
        let metadata = self.node.metadata.read(self.node, CALL_TIME_MAX).await?;
        let keys = stored(&metadata.records).map(|(_, stored)| Ok(stored?.key));
        let mut keys = keys.collect::<Result<Vec<_>, AdminError>>()?;
        keys.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(keys)
    }

    /// Makes a key with a random secret. The client chooses `id`, so that a repeated command is recognised.
    pub async fn create_key(
        self,
        id: String,
        name: String,
        allow: Vec<String>,
    ) -> Result<SecretKey, AdminError> {
        let created_ms = self.node.time_ms();
        // This generator is a cryptographic one.
        let mut rng = StdRng::from_seed(std::array::from_fn(|_| self.node.world.random() as u8));
        let new = SecretKey {
            key: AccessKey {
                id,
                name,
                allow,
                created_ms,
            },
            secret: Alphanumeric.sample_string(&mut rng, 40),
        };
        self.change_metadata(|records| create(records, &new)).await
    }

    /// Replaces the grants of the key with this name or id.
    pub async fn set_key(self, key: &str, allow: &[String]) -> Result<AccessKey, AdminError> {
        self.change_metadata(|records| {
            let mut found = find(records, key)?;
            found.key.allow = allow.to_vec();
            put(records, &found)?;
            Ok(found.key)
        })
        .await
    }

    /// Deletes the key with this name or id. That opens the frontend if it is the last one, which `may_open` must allow.
    pub async fn delete_key(self, key: &str, may_open: bool) -> Result<AccessKey, AdminError> {
        let may_be_last = may_open || self.node.has_own_keys;
        self.change_metadata(|records| {
            let found = find(records, key)?.key;
            if !may_be_last && stored(records).count() == 1 {
                return Err(Refused(format!(
                    "{} is the last access key. Without keys, everybody who reaches a DynamoDB address may do everything. \
                     Create another key first, or add --open", found.name
                )));
            }
            records.remove(&format!("{PREFIX}{}", found.id));
            Ok(found)
        }).await
    }
}

/// The keys among `records`, with their ids.
pub fn stored(records: &Records) -> impl Iterator<Item = (&str, Result<SecretKey, AdminError>)> {
    records.iter().filter_map(|(name, record)| {
        let id = name.strip_prefix(PREFIX)?;
        // The parser's own error might quote the secret.
        let unreadable = |_| Refused(format!("the record of access key {id} is unreadable"));
        Some((id, serde_json::from_slice(record).map_err(unreadable)))
    })
}

/// Parses the grants of a key.
pub fn grants(allow: &[String]) -> Result<Vec<Grant>, AdminError> {
    let parsed = allow.iter().map(|text| text.parse().map_err(Invalid));
    parsed.collect()
}

fn create(records: &mut Records, new: &SecretKey) -> Result<SecretKey, AdminError> {
    for text in [&new.key.name, &new.key.id] {
        let legal = |b: u8| b.is_ascii_alphanumeric() || b"_-.@".contains(&b);
        if !(1..=NAME_BYTES_MAX).contains(&text.len()) || !text.bytes().all(legal) {
            return Err(Invalid(format!(
                "{text:?}: expected 1 to {NAME_BYTES_MAX} letters, digits, or any of _-.@"
            )));
        }
        let Ok(old) = find(records, text) else {
            continue;
        };
        let is_same = (&old.key.id, &old.key.name) == (&new.key.id, &new.key.name);
        if is_same && new.key.created_ms < old.key.created_ms + REPEAT_MS {
            return Ok(old);
        }
        return Err(Refused(format!(
            "access key {text} exists, and its secret is not shown again. Delete it, or choose another name"
        )));
    }
    put(records, new)?;
    Ok(new.clone())
}

fn find(records: &Records, key: &str) -> Result<SecretKey, AdminError> {
    let mut readable = stored(records).filter_map(|(_, stored)| stored.ok());
    let found = readable.find(|stored| stored.key.name == key || stored.key.id == key);
    found.ok_or_else(|| {
        NotFound(format!(
            "there is no access key {key}; see `rangekv ctl key list`"
        ))
    })
}

fn put(records: &mut Records, stored: &SecretKey) -> Result<(), AdminError> {
    grants(&stored.key.allow)?;
    let record = serde_json::to_vec(stored).map_err(|error| Invalid(error.to_string()))?;
    records.insert(format!("{PREFIX}{}", stored.key.id), record.into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prompt_repetition_hears_the_secret_again() {
        let mut records = Records::new();
        let mut secret = |id: &str, name: &str, created_ms: u64| {
            let key = AccessKey {
                id: id.into(),
                name: name.into(),
                allow: Vec::new(),
                created_ms,
            };
            let new = SecretKey {
                key,
                secret: format!("of {created_ms}"),
            };
            create(&mut records, &new).ok().map(|made| made.secret)
        };
        assert_eq!(secret("A", "app", 0).unwrap(), "of 0");
        assert_eq!(secret("A", "app", 1).unwrap(), "of 0");
        for (id, name, at_ms) in [
            ("A", "app", REPEAT_MS),
            ("B", "app", 1),
            ("A", "b", 1),
            ("B", "A", 1),
            ("B", "a]", 1),
        ] {
            assert_eq!(secret(id, name, at_ms), None, "{id} {name}");
        }
    }
}
