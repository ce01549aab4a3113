//! A store's identity. The data directory keeps it, and every greeting of the store carries it.

use rangekv_net::greeting::StoreHandshake;
use rangekv_pd::state::StoreRole;
use rangekv_pd::version::unsupported;
use rangekv_proto::{ClusterVersion, StoreId};
use serde::{Deserialize, Serialize};
use tonic::Status;

/// Who a store is, for as long as its data directory lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster; never 0.
    pub cluster: u64,
    /// The store's id in it.
    pub store: u64,
    /// The administrator's name for it, such as `n1`.
    pub name: String,
    /// Drawn when the directory was made: tells it from the one it replaces.
    pub incarnation: u64,
    /// It is a placement node's: it holds range 1 and no data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub placement: bool,
}

impl Identity {
    /// The store's id.
    pub fn store_id(&self) -> StoreId {
        StoreId(self.store)
    }

    /// What the store is for.
    pub fn role(&self) -> StoreRole {
        if self.placement {
            StoreRole::Placement
        } else {
            StoreRole::Store
        }
    }

    /// The greeting from this store to `to`, for which `incarnation` is registered.
    pub fn greeting(&self, to: StoreId, incarnation: u64) -> StoreHandshake {
        StoreHandshake {
            cluster: self.cluster,
            from: self.store_id(),
            incarnation: self.incarnation,
            to,
            to_incarnation: incarnation,
            supports: ClusterVersion::CURRENT,
        }
    }

    /// Refuses a caller that does not mean this store, or whose program does not support the cluster's
    /// `version`.
    pub fn check(&self, greeting: &StoreHandshake, version: ClusterVersion) -> Result<(), Status> {
        let (store, name) = (self.store, &self.name);
        let refusal = if greeting.cluster != self.cluster {
            Some(format!(
                "store {store} ({name}) belongs to cluster {:016x}, not to {:016x}",
                self.cluster, greeting.cluster
            ))
        } else if greeting.to != self.store_id() {
            let meant = greeting.to.0;
            Some(format!("this is store {store} ({name}), not store {meant}"))
        } else if greeting.to_incarnation != 0 && greeting.to_incarnation != self.incarnation {
            Some(wiped(name, greeting.to))
        } else {
            let caller = format!("store {}", greeting.from);
            unsupported(&caller, greeting.supports, version)
        };
        refusal.map_or(Ok(()), |why| Err(Status::failed_precondition(why)))
    }
}

/// What to say when a store's place is claimed by another data directory than the one it had.
pub fn wiped(name: &str, store: StoreId) -> String {
    // The name stands for both directories.
    let store = store.0;
    format!(
        "store {store} is registered with another data directory than the one of {name:?}: it was \
         wiped, or --data-dir names the wrong one. Its votes are lost with the old directory, so it \
         can't have its place back: remove it (`rangekv ctl store remove {store}` on another store), \
         then start {name} with --join to add it as a new store"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::metadata::MetadataMap;

    #[test]
    fn refuses_foreign_clusters_wrong_stores_and_silence() {
        let me = Identity {
            cluster: 7,
            store: 2,
            name: "n2".into(),
            incarnation: 5,
            placement: false,
        };
        let caller = Identity {
            cluster: 7,
            store: 1,
            name: "n1".into(),
            incarnation: 4,
            placement: false,
        };
        let check = |greeting: StoreHandshake| {
            let mut metadata = MetadataMap::new();
            greeting.put(&mut metadata);
            assert_eq!(StoreHandshake::read(&metadata).unwrap(), greeting);
            assert_eq!(StoreHandshake::from_bytes(&greeting.to_bytes()), greeting);
            let checked = me.check(&greeting, ClusterVersion::CURRENT);
            checked.map_err(|e| e.message().to_string())
        };
        let greeting = caller.greeting(StoreId(2), 5);
        check(greeting).unwrap();
        check(StoreHandshake {
            to_incarnation: 0,
            ..greeting
        })
        .unwrap();
        let foreign = check(StoreHandshake {
            cluster: 8,
            ..greeting
        })
        .unwrap_err();
        assert!(
            foreign.contains("belongs to cluster 0000000000000007"),
            "{foreign}"
        );
        let astray = check(StoreHandshake {
            to: StoreId(3),
            ..greeting
        })
        .unwrap_err();
        assert_eq!(astray, "this is store 2 (n2), not store 3");
        let wiped = check(StoreHandshake {
            to_incarnation: 4,
            ..greeting
        })
        .unwrap_err();
        assert!(wiped.contains("ctl store remove 2"), "{wiped}");
        for (version, program) in [(0, "names no version"), (8, "supports versions up to 8")] {
            let supports = ClusterVersion(version);
            let old = check(StoreHandshake {
                supports,
                ..greeting
            })
            .unwrap_err();
            let said = format!(
                "the program of store 1 {program}: start it with a newer version of rangekv"
            );
            assert!(old.ends_with(&said), "{old}");
        }
        assert!(StoreHandshake::read(&MetadataMap::new()).is_err());
    }
}
