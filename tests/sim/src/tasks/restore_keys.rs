//! Restores some keys of the archive of [`restore`](super::restore) into other databases, which serve.
//!
//! Clients write before the comparison, and between it and the restore. Some answers are lost after a client has removed the restored
//! key. The checks: no later write is undone, a key that is reported as restored has the point's value, and no other key changes.

use super::gateway::TaskGateway;
use crate::world::schedule::{MS, SEC};
use bytes::Bytes;
use rangekv_backup::archive::Archive;
use rangekv_backup::environment::{CallFuture, DestinationCluster, SourceCluster};
use rangekv_backup::restore::keys::{KeyRestore, KeyRestoreState};
use rangekv_backup::restore::{RestoreObserver, RestoreTarget};
use rangekv_proto::StoreId;
use rangekv_proto::backup::{Description, Outcome, answer, order, question};
use rangekv_router_redis::reply;
use rangekv_store::engine::mem::MemEngine;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

/// The keys that are checked. The pattern matches those from 10 on.
const KEYS: Range<u64> = 7..20;
const DATABASES: Range<u8> = 1..5;

/// The time of a restore point, and its values.
type Point = (u64, BTreeMap<u64, u64>);

pub(super) async fn run(gateway: &TaskGateway, archive: &Archive, point: &Point) {
    for db in DATABASES {
        let (gateway, last) = (gateway.clone(), Rc::default());
        Clients { gateway, db, last }.restore(archive, point).await;
    }
}

/// The last scan of the run expects none of these keys.
pub(super) async fn clean_up(gateway: &TaskGateway) {
    for (db, key) in DATABASES.flat_map(|db| KEYS.map(move |key| (db, key))) {
        insist(gateway, db, &format!("DEL k{key}")).await;
    }
}

async fn insist(gateway: &TaskGateway, db: u8, line: &str) -> Bytes {
    loop {
        match gateway.redis_in(db, line).await {
            Ok(reply) if !reply::is_error(&reply) => return reply,
            _ => gateway.rest(100 * MS).await,
        }
    }
}

#[derive(Clone)]
struct Clients {
    gateway: TaskGateway,
    db: u8,
    /// The last write of each key. Empty = it was removed, `None` = some outcome is unknown.
    last: Rc<RefCell<BTreeMap<String, Option<&'static str>>>>,
}

impl Clients {
    async fn write(&self, name: String, value: &'static str) {
        let line = match value {
            "" => format!("DEL {name}"),
            _ => format!("SET {name} {value}"),
        };
        let reply = self.gateway.redis_in(self.db, &line).await;
        let mut last = self.last.borrow_mut();
        let is_sure = reply.is_ok_and(|it| !reply::is_error(&it)) && last.get(&name) != Some(&None);
        last.insert(name, is_sure.then_some(value));
    }

    async fn write_some(&self, value: &'static str) {
        self.gateway.rest(2 * SEC).await;
        for key in KEYS.filter(|_| self.gateway.draw(3) == 0) {
            self.write(format!("k{key}"), value).await;
        }
    }

    async fn restore(&self, archive: &Archive, (at_ms, values): &Point) {
        let (states, overwrites) = (RefCell::new(BTreeMap::new()), self.gateway.draw(3) > 0);
        let keys = KeyRestore {
            site: RestoreTarget {
                destination: self,
                world: &self.gateway,
            },
            scratch: &MemEngine::new(),
            patterns: &["k1?".into()],
            databases: (0, self.db),
            report: &|name, state| drop(states.borrow_mut().insert(name.to_vec(), state)),
        };
        self.write_some("earlier").await;
        let done = async {
            let point_ms = keys.compare(archive, Some(*at_ms), self).await?;
            self.write_some("later").await;
            keys.write(point_ms, overwrites).await
        };
        match done.await {
            // The newest object has been replaced while it was read.
            Err(rangekv_backup::Error::Object { number: 3.., .. }) => return,
            Err(error) if error.is_passing() => return,
            done => done.expect("a restore of keys"),
        }
        for key in KEYS {
            let name = format!("k{key}");
            let found = insist(&self.gateway, self.db, &format!("GET {name}")).await;
            let found = reply::bulk(&found).flatten().unwrap_or_default();
            let state = states.borrow_mut().remove(name.as_bytes());
            let stored = values.get(&key).filter(|_| key >= 10);
            let expected = match (self.last.borrow().get(&name), stored) {
                (Some(None), _) => continue,
                (Some(Some(last)), _) if *last != "earlier" || !overwrites => last.to_string(),
                (last, None) => last.copied().flatten().unwrap_or_default().to_owned(),
                _ if matches!(state, Some(KeyRestoreState::Failed(_))) => continue,
                (_, Some(stored)) => stored.to_string(),
            };
            assert_eq!(found, expected, "{name} after a restore of keys: {state:?}");
        }
    }
}

impl RestoreObserver for Clients {
    fn chosen(&self, _: u64, _: bool) {}
}

impl SourceCluster for Clients {
    fn describe(&self) -> CallFuture<Description> {
        SourceCluster::describe(&self.gateway)
    }

    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind> {
        SourceCluster::ask(&self.gateway, store, question)
    }
}

impl DestinationCluster for Clients {
    fn order(&self, order: order::Kind) -> CallFuture<Outcome> {
        let this = self.clone();
        Box::pin(async move {
            let outcome = this.gateway.order(order.clone()).await?;
            let restored = outcome.replies.iter().position(|it| it == ":1\r\n");
            if let (order::Kind::Keys(it), Some(at), 0) = (order, restored, this.gateway.draw(3)) {
                this.write(it.keys[at].name.escape_ascii().to_string(), "")
                    .await;
                return Err("the connection broke".into());
            }
            Ok(outcome)
        })
    }
}
