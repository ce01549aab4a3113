//! Records the contents of a stopped store's data directory.

use anyhow::Context;
use prost::Message as _;
use rangekv_model::eval::View;
use rangekv_node::identity::address_book::AddressBook;
use rangekv_node::identity::{DataDir, Identity, witness};
use rangekv_node::recover::survey::{FORMAT, StoreSurvey, SurveyedReplica};
use rangekv_pd::keys;
use rangekv_pd::state::StoreState;
use rangekv_proto::RangeId;
use rangekv_proto::hex::hex;
use rangekv_proto::internal::StoreRecord;
use rangekv_store::engine::rocks::{RocksConfig, RocksEngine};
use rangekv_store::log::ReplicaTombstone;
use rangekv_store::log::disk::FileDisk;
use rangekv_store::log::segmented::{LogConfig, SegmentedLog};
use rangekv_store::meta;
use rangekv_store::unsafe_recovery::SurvivingReplica;
use rangekv_store::worker::inspection::inspect;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

/// The opened data directory of a stopped store.
pub struct StoppedStore {
    /// Keeps the directory locked.
    pub data: DataDir,
    pub identity: Identity,
    /// State engine.
    pub engine: RocksEngine,
    /// Raft log.
    pub log: SegmentedLog<FileDisk>,
    /// The store's replicas.
    pub survivors: BTreeMap<RangeId, SurvivingReplica>,
    /// Tombstones of replicas that were removed from this store.
    pub tombstones: BTreeMap<RangeId, ReplicaTombstone>,
}

impl StoppedStore {
    /// Opens a data directory that no process uses.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let shown = path.display();
        anyhow::ensure!(path.is_dir(), "{shown} is no directory");
        anyhow::ensure!(
            path.join("IDENTITY").exists(),
            "{shown} is not the data directory of a store that had a place in a cluster"
        );
        let data = DataDir::open(path)?;
        let identity = data.identity().cloned().context("it has no identity")?;
        if let Some(why) = witness::read_verdict(&*data.files, data.incarnation())? {
            anyhow::bail!(
                "{shown} is shut out and does not start again, so it counts as lost: {why}. The runbook `store-shut-out` has more"
            );
        }
        if !data.initial_ranges()?.is_empty() {
            anyhow::bail!("{shown} has never run: its first ranges are not made yet");
        }
        data.check_state(&inspect(&data.state(), &data.log())?)?;
        let engine = RocksEngine::open(&data.state(), &RocksConfig::default())?;
        let (log, mut recovered) =
            SegmentedLog::open(FileDisk::open(&data.log())?, LogConfig::default())?;
        let mut survivors = BTreeMap::new();
        for (id, descriptor, applied) in meta::all_ranges(&engine).map_err(anyhow::Error::msg)? {
            let range = descriptor.id;
            let dead = recovered.tombstones.get(&range);
            if dead.is_some_and(|tombstone| tombstone.replica >= id) {
                continue;
            }
            let merging = engine.get(&meta::merging_key(range)).is_some();
            let log = recovered.groups.remove(&range);
            let survivor =
                SurvivingReplica::new((id, identity.store_id()), descriptor, applied, merging, log);
            survivors.insert(range, survivor);
        }
        // A plan can't see such a range, and might end the only log that can make it again.
        for (range, log) in recovered.groups {
            anyhow::ensure!(
                log.truncated_index == 0 || engine.get(&meta::merged_key(range)).is_some(),
                "{shown} has not saved the split that made range {range}: start it, stop it with SIGTERM, and survey it again"
            );
        }
        Ok(StoppedStore {
            data,
            identity,
            engine,
            log,
            survivors,
            tombstones: recovered.tombstones,
        })
    }

    /// Records the contents of the store.
    pub fn survey(&self) -> anyhow::Result<StoreSurvey> {
        let known = AddressBook::open(self.data.files.clone())?.all();
        let mut stores = BTreeMap::from_iter(known.into_iter().map(|(id, it)| (id.0, it.name)));
        let registered = self.registered().into_iter();
        stores.extend(registered.map(|record| (record.store, record.name)));
        stores.insert(self.identity.store, self.identity.name.clone());
        let mut removed = self.registered();
        removed.retain(|record| StoreState::of(record) == StoreState::Removed);
        Ok(StoreSurvey {
            removed: removed.iter().map(|record| record.store).collect(),
            format: FORMAT,
            cluster: format!("{:016x}", self.identity.cluster),
            store: self.identity.store,
            name: self.identity.name.clone(),
            incarnation: format!("{:016x}", self.identity.incarnation),
            highest_id: self.highest_id(&stores),
            stores,
            replicas: self.survivors.values().map(found).collect(),
        })
    }

    fn highest_id(&self, stores: &BTreeMap<u64, String>) -> u64 {
        let mut ids = Vec::from_iter(stores.keys().copied());
        for (range, tombstone) in &self.tombstones {
            ids.extend([range.0, tombstone.replica.0]);
        }
        for survivor in self.survivors.values() {
            for range in survivor.members().iter().chain([&survivor.descriptor]) {
                ids.extend(range.replicas.iter().map(|it| it.id.0).chain([range.id.0]));
            }
        }
        ids.into_iter().max().unwrap_or(0)
    }

    /// The registered stores, as far as this store has applied them. Empty if it holds no replica of range 1.
    pub fn registered(&self) -> Vec<StoreRecord> {
        let mut records = Vec::new();
        self.engine
            .scan(keys::STORES, keys::STORES_END, &mut |_, value| {
                records.extend(StoreRecord::decode(value).ok());
                ControlFlow::Continue(())
            });
        records
    }
}

fn found(survivor: &SurvivingReplica) -> SurveyedReplica {
    let committed = survivor.committed_members();
    let committed = committed.unwrap_or_else(|_| survivor.descriptor.clone());
    let (members, refused) = match survivor.members() {
        Ok(members) if survivor.is_merging() => {
            (members, "it was being merged with a neighbour".into())
        }
        Ok(members) => (members, String::new()),
        Err(why) => (survivor.descriptor.clone(), why.to_string()),
    };
    let position = survivor.position();
    SurveyedReplica {
        range: survivor.descriptor.id.0,
        replica: survivor.id.0,
        committed_range: hex(&committed.encode()),
        final_range: hex(&members.encode()),
        term: survivor.term(),
        applied: survivor.applied.index,
        committed: survivor.commit(),
        last: position.index,
        last_term: position.term,
        splits: survivor.splits(),
        refused,
    }
}

/// Surveys a data directory, and returns the survey as JSON.
pub fn run(data_dir: &Path) -> anyhow::Result<String> {
    let survey = StoppedStore::open(data_dir)?.survey()?;
    Ok(serde_json::to_string_pretty(&survey)?)
}
