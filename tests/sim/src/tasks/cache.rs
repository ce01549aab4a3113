//! Redis as a cache: hashes with a record for each field, beside the product's garbage collection and eviction. The policy is a volatile one.
//!
//! Each key has one client, which gives the key up after an unknown outcome. So it knows what the key holds. The checks:
//! - A hash is whole or absent. It may be absent only if it has a TTL, and that is short or the data can reach `maxmemory`.
//! - At the end all keys are deleted, or `maxmemory` falls to one byte. Soon no record is left, of any key.

use super::clients::Notes;
use super::gateway::{AtomicCommands, Call, TaskGateway, words};
use crate::frontend::GatewayRequest;
use crate::world::schedule::{MS, SEC};
use bytes::Bytes;
use futures::future::join_all;
use futures::join;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_node::admin::ClusterAdmin;
use rangekv_proto::{RequestError, Response};
use rangekv_router::txn::work::SubRequest;
use rangekv_router_redis::reply;
use std::cell::Cell;
use std::collections::BTreeSet;

/// No clock of a run is wrong by so much, ms.
const LONG_TTL: u64 = 1 << 36;

/// What a client knows of a key.
#[derive(Debug, Default)]
struct Hash {
    name: String,
    /// Empty = it does not exist.
    fields: BTreeSet<u64>,
    may_vanish: bool,
    has_ttl: bool,
}

struct Clients<'a> {
    gateway: &'a TaskGateway,
    notes: &'a Notes,
    /// `maxmemory` is so low that keys are evicted.
    is_tight: bool,
    /// The number of keys that were used.
    keys: Cell<u64>,
}

/// All tasks, up to their last checks.
pub(super) async fn run(gateway: &TaskGateway, notes: &Notes) {
    let clients = Clients {
        gateway,
        notes,
        is_tight: gateway.draw(4) > 0,
        keys: Cell::new(0),
    };
    let configure = async {
        let policy = ["volatile-random", "volatile-ttl", "volatile-lru"][gateway.draw(3) as usize];
        set(gateway, "maxmemory-policy", policy.into()).await;
        set(gateway, "notify-keyspace-events", "Ex".into()).await;
        let limit = if clients.is_tight {
            1 + gateway.draw(80_000)
        } else {
            1 << 24
        };
        set(gateway, "maxmemory", limit.to_string()).await;
    };
    join!(configure, join_all((0..4).map(|_| clients.keep_using())));
    gateway.wait_for_late_writes().await;
    let evicts = gateway.draw(2) == 0;
    set(gateway, "maxmemory", u8::from(evicts).to_string()).await;
    for key in 0..clients.keys.get() {
        let last = if evicts {
            format!("PEXPIRE h{key} {LONG_TTL}")
        } else {
            format!("DEL h{key}")
        };
        while gateway.redis(&last).await.is_err() {}
    }
    let deadline = gateway.world().now + 60 * SEC;
    while let Some((key, _)) = gateway.redis_records().await.pop_first() {
        assert!(
            gateway.world().now < deadline,
            "garbage stays: {key:?}; eviction is on: {evicts}"
        );
        gateway.rest(2 * SEC).await;
    }
}

async fn set(gateway: &TaskGateway, name: &'static str, value: String) {
    gateway
        .insist(move |ranges| async move { ClusterAdmin::of(&ranges.node).set(name, &value).await })
        .await;
}

impl Clients<'_> {
    fn fresh(&self) -> Hash {
        Hash {
            name: format!("h{}", self.keys.replace(self.keys.get() + 1)),
            ..Hash::default()
        }
    }

    async fn keep_using(&self) {
        let mut own = [(); 3].map(|()| self.fresh());
        while !self.notes.stop.get() {
            self.gateway.rest(60 * MS).await;
            own.rotate_left(self.gateway.draw(3) as usize);
            let [hash, other, _] = &mut own;
            match self.step(hash, other).await {
                Err(RequestError::OutcomeUnknown(_)) => {
                    (*hash, *other) = (self.fresh(), self.fresh())
                }
                Err(RequestError::Invalid(why)) => panic!("{hash:?}: {why}"),
                _ => {}
            }
        }
    }

    async fn step(&self, hash: &mut Hash, other: &mut Hash) -> Result<(), RequestError> {
        let (gateway, name) = (self.gateway, hash.name.clone());
        match gateway.draw(10) {
            0 => {
                hash.saw(gateway.redis(&format!("DEL {name}")).await? == ":1\r\n");
                hash.clear();
            }
            1 => {
                // This blind write leaves the fields to garbage collection, beside those of the next version.
                gateway.redis(&format!("SET {name} replaced")).await?;
                let deleted = gateway.redis(&format!("DEL {name}")).await;
                deleted.map_err(|error| RequestError::OutcomeUnknown(error.to_string()))?;
                hash.clear();
            }
            2..4 => {
                let found = gateway.redis(&format!("HKEYS {name}")).await?;
                let number = |it: &Bytes| str::from_utf8(&reply::bulk(it)??).ok()?.parse().ok();
                let found: Option<BTreeSet<u64>> =
                    reply::array(&found).and_then(|all| all.iter().map(number).collect());
                hash.saw(found != Some(BTreeSet::new()));
                assert_eq!(found.as_ref(), Some(&hash.fields), "{name} is torn");
                self.notes.entries.set(self.notes.entries.get() + 1);
            }
            _ if hash.has_ttl => {
                let replies = reply::sequence(&self.persist([hash, other]).await?)
                    .expect("two replies")
                    .0;
                for (hash, reply) in [hash, other]
                    .into_iter()
                    .zip(replies)
                    .filter(|it| it.0.has_ttl)
                {
                    hash.saw(reply == ":1\r\n");
                    (hash.has_ttl, hash.may_vanish) = (false, false);
                }
            }
            4..8 if !hash.fields.is_empty() => {
                let ttl = if gateway.draw(4) == 0 {
                    1 + gateway.draw(300)
                } else {
                    LONG_TTL
                };
                hash.saw(gateway.redis(&format!("PEXPIRE {name} {ttl}")).await? == ":1\r\n");
                (hash.has_ttl, hash.may_vanish) = (true, self.is_tight || ttl < LONG_TTL);
            }
            _ => {
                // A hash of more than 4 KiB has a record for each field.
                let fields = BTreeSet::from_iter((0..=gateway.draw(5)).map(|_| gateway.draw(12)));
                let pairs = String::from_iter(fields.iter().map(|n| format!(" {n} {n:01400}")));
                let added = reply::int(&gateway.redis(&format!("HSET {name}{pairs}")).await?);
                assert_eq!(
                    added,
                    Some(fields.difference(&hash.fields).count() as i64),
                    "{hash:?} is torn"
                );
                hash.fields.extend(fields);
            }
        }
        Ok(())
    }

    /// Takes the TTLs of two keys away in one transaction. They are victims until it commits.
    async fn persist(&self, both: [&Hash; 2]) -> Response {
        let sub_requests = both.map(|Hash { name, .. }| SubRequest {
            lock_keys: vec![(keys::record_key(Database::new(0), name.as_bytes()), true)],
            command: encode_command(
                RespVersion::Resp2,
                Database::new(0),
                &words(&format!("PERSIST {name}")),
            ),
        });
        self.gateway
            .call(Call::Ask(GatewayRequest::Transaction(Box::new(
                AtomicCommands(sub_requests.into()),
            ))))
            .await
    }
}

impl Hash {
    /// A reply has said whether the key exists.
    fn saw(&mut self, exists: bool) {
        if !exists && self.may_vanish {
            self.clear();
        }
        assert_eq!(exists, !self.fields.is_empty(), "whether {self:?} exists");
    }

    fn clear(&mut self) {
        (self.fields, self.has_ttl, self.may_vanish) = Default::default();
    }
}
