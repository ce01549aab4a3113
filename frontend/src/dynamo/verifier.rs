//! Finds out which access key has signed a request. The keys are those of the cluster, and those in this node's file.
//!
//! Invariants:
//! - The frontend is open to everybody only while the node knows that there is no key. An unreadable key counts as a key.
//! - Nothing of a body is parsed or decompressed before its signature is verified.

use super::body;
use super::signature::{UnverifiedSignature, sha256};
use anyhow::{Context, bail};
use axum::body::Body;
use axum::http::request::Parts;
use parking_lot::Mutex;
use rangekv_net::acceptor::PeerInfo;
use rangekv_node::admin::access_keys;
use rangekv_node::request_memory as request;
use rangekv_proto::internal::MetadataSet;
use rangekv_router_dynamo::access::{Grant, RequestPermissions};
use rangekv_router_dynamo::error::{DynamoError, Exception};
use rangekv_runtime::memory::MemoryBudgets;
use rangekv_runtime::running_node::RunningNode;
use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Most bytes of all bodies that wait for their verification. The id of a key is no secret, so anyone can send them.
/// A store with less than 2 GiB allows fewer.
const UNVERIFIED_BYTES_MAX: usize = 128 << 20;
/// How long a request waits until a node that has just started knows the cluster's keys.
const KEYS_TIME_MAX: Duration = Duration::from_secs(5);

/// By id. `None` = the key's record can't be read.
type AccessKeyMap = HashMap<String, Option<Arc<SigningCredential>>>;

struct SigningCredential {
    name: Arc<str>,
    secret: String,
    grants: Arc<[Grant]>,
}

/// Checks the signatures of requests against the access keys of the cluster and of this node's file.
pub struct SignatureVerifier {
    of_file: AccessKeyMap,
    /// All keys, and the revision of the metadata that they were made of. Never locked while waiting.
    all: Mutex<Option<(u64, Arc<AccessKeyMap>)>>,
    memory_budget: Semaphore,
}

impl SignatureVerifier {
    /// `file` is in the format of AWS's credentials file. The key of each profile may do everything.
    pub fn new(file: Option<&Path>) -> anyhow::Result<SignatureVerifier> {
        let read = |path: &Path| profiles(&std::fs::read_to_string(path)?);
        let of_file = file.map(|path| {
            read(path).with_context(|| format!("the access keys in {}", path.display()))
        });
        let for_requests = 2 * MemoryBudgets::of_this_process(None).requests as usize;
        Ok(SignatureVerifier {
            of_file: of_file.transpose()?.unwrap_or_default(),
            all: Mutex::default(),
            memory_budget: Semaphore::new(UNVERIFIED_BYTES_MAX.min(for_requests)),
        })
    }

    /// A hash of the ids and secrets in the file; empty = there is no file.
    pub fn hash_of_file(&self) -> String {
        let line = |(id, key): (&String, &Option<Arc<SigningCredential>>)| {
            Some(format!("{id}\n{}\n", key.as_ref()?.secret))
        };
        let lines = BTreeSet::from_iter(self.of_file.iter().filter_map(line));
        match String::from_iter(lines) {
            none if none.is_empty() => none,
            keys => sha256(keys.as_bytes()),
        }
    }

    /// Returns the JSON of a request, if the frontend is open or the signature is right. `access` is set as soon as the
    /// request has named a key, so that the audit log can tell whose signature was wrong.
    pub async fn admit(
        &self,
        node: &RunningNode,
        visitor: &PeerInfo,
        head: &Parts,
        body: Body,
        access: &mut Option<RequestPermissions>,
    ) -> Result<Vec<u8>, DynamoError> {
        let (claim, key) = match self.claimed(node, head).await {
            Ok(Some(claimed)) => claimed,
            Ok(None) => {
                let sent = body::read(body, None, request::reserve).await?;
                return body::decode(head, sent, None);
            }
            Err(error) => {
                body::discard(body).await;
                return Err(error);
            }
        };
        let (name, grants) = (key.name.clone(), key.grants.clone());
        *access = Some(RequestPermissions::new(name, grants));
        // The signature covers the body. From here on `memory_budget` bounds the bytes.
        visitor.read_on();
        let sent = body::read(body, Some(&self.memory_budget), request::reserve).await?;
        let payload = body::word_for_hash(head).map_or_else(|| sha256(&sent), str::to_owned);
        body::decode(head, sent, Some(claim.verify(&key.secret, &payload)?))
    }

    /// The signature in `head`, and the key that it names; `None` if the frontend is open.
    async fn claimed<'a>(
        &self,
        node: &RunningNode,
        head: &'a Parts,
    ) -> Result<Option<(UnverifiedSignature<'a>, Arc<SigningCredential>)>, DynamoError> {
        let Some(metadata) = node.metadata.confirmed(&*node.world, KEYS_TIME_MAX).await else {
            let why = "this node has not reached the cluster since it started, and does not know the access keys";
            return Err(DynamoError::new(Exception::Unavailable, why));
        };
        let mut keys = self.keys(&metadata);
        if !keys.is_empty() && !node.metadata.is_usable(&*node.world) {
            // credentials-are-leased
            let Some(metadata) = node.metadata.usable(&*node.world, KEYS_TIME_MAX).await else {
                let why =
                    "this node reaches too few others to know that its access keys are current";
                return Err(DynamoError::new(Exception::Unavailable, why));
            };
            keys = self.keys(&metadata);
        }
        if keys.is_empty() {
            return Ok(None);
        }
        let claim = UnverifiedSignature::of(head, (node.time_ms() / 1000) as i64)?;
        let Some(Some(key)) = keys.get(claim.id) else {
            let why = "The security token included in the request is invalid.";
            return Err(DynamoError::new(Exception::UnrecognizedClient, why));
        };
        Ok(Some((claim, key.clone())))
    }

    /// The keys of `metadata` or of a later revision, and those of the file.
    fn keys(&self, metadata: &MetadataSet) -> Arc<AccessKeyMap> {
        let mut all = self.all.lock();
        if let Some((_, keys)) = all.as_ref().filter(|it| it.0 >= metadata.revision) {
            return keys.clone();
        }
        let mut keys = AccessKeyMap::new();
        for (id, stored) in access_keys::stored(&metadata.records) {
            let key = stored.and_then(|stored| {
                let grants = access_keys::grants(&stored.key.allow)?.into();
                Ok(Arc::new(SigningCredential {
                    name: stored.key.name.into(),
                    secret: stored.secret,
                    grants,
                }))
            });
            let key =
                key.inspect_err(|error| tracing::error!(id, %error, "an access key is not usable"));
            keys.insert(id.to_owned(), key.ok());
        }
        keys.extend(self.of_file.clone());
        all.insert((metadata.revision, Arc::new(keys))).1.clone()
    }
}

/// The keys in a credentials file. Errors quote no line, because it may hold a secret.
fn profiles(text: &str) -> anyhow::Result<AccessKeyMap> {
    let mut profiles: Vec<(&str, HashMap<String, &str>)> = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        let name = line.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        match (name, line.split_once('='), profiles.last_mut()) {
            (Some(name), ..) => profiles.push((name, HashMap::new())),
            (_, Some((name, value)), Some((_, values))) => {
                values.extend([(name.trim().to_lowercase(), value.trim())])
            }
            _ => bail!("line {number} is neither `[profile]`, nor `name = value` below one"),
        }
    }
    let everything: Grant = "all:*".parse().map_err(anyhow::Error::msg)?;
    let mut keys = AccessKeyMap::new();
    for (name, values) in profiles {
        let value = |wanted: &str| {
            let value = values.get(wanted).copied().filter(|it| !it.is_empty());
            value.with_context(|| format!("[{name}] has no {wanted}"))
        };
        let key = SigningCredential {
            name: name.into(),
            secret: value("aws_secret_access_key")?.into(),
            grants: [everything.clone()].into(),
        };
        let id = value("aws_access_key_id")?;
        if keys.insert(id.into(), Some(key.into())).is_some() {
            bail!("[{name}] has the aws_access_key_id of another profile");
        }
    }
    if keys.is_empty() {
        bail!("there is no profile");
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faulty_file_is_refused_without_its_secret() {
        let good = "# first\n[default]\naws_access_key_id = A\r\naws_secret_access_key=hush=\n";
        assert_eq!(
            profiles(good).unwrap()["A"].as_ref().unwrap().secret,
            "hush="
        );
        for text in [
            "",
            "hush",
            "a = hush",
            &good.replace("hush=", ""),
            &good.replace("_id", ""),
            &good.repeat(2),
        ] {
            assert!(!format!("{:#}", profiles(text).err().unwrap()).contains("hush"));
        }
    }

    #[test]
    fn unreadable_keys_close_the_frontend_and_no_thread_gets_older_keys_than_it_knows() {
        let verifier = SignatureVerifier::new(None).unwrap();
        let follow = || {
            for revision in 0..50 {
                let records = (0..revision)
                    .map(|n| (format!("dynamo/{n}"), "?".into()))
                    .collect();
                assert!(verifier.keys(&MetadataSet { revision, records }).len() as u64 >= revision);
            }
        };
        std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(follow))));
    }
}
