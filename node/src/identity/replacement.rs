//! How a store whose files are damaged, or were set back, leaves its cluster, and comes back as a new store.
//!
//! Such a store may have forgotten votes and entries, so its replicas never run again. It does what an administrator would do: it asks
//! whether all ranges go on without it, has itself removed, and joins with an empty directory under the same name. The placement driver then
//! repairs the ranges by membership changes. The file REPLACEMENT carries these steps across restarts.
//!
//! Invariant replaced-only-if-spared: a damaged store has itself removed only after the placement driver's leader has seen it down, and has
//! then found a healthy majority elsewhere for each of its ranges. So of two damaged stores, at least one is judged with both counted out.
//!
//! Invariant clone-removes-nobody: a directory asks for the removal only at the store's registered address, and only if neither the placement
//! driver nor a [witness] hears another process of the store. Once it has met such a process it is shut out, and never asks again. Otherwise a
//! clone that is started again and again would have the original removed during a reboot.

use super::atomic_file::{self, DurableFileError};
use super::membership::Membership;
use super::witness::{self, LIVING_TWIN};
use super::{FORMAT, Identity};
use crate::admin::wire::{CanStopReply, ClusterStatus, CtlCommand, StoreDetail, StoreInfo};
use crate::bugs::is_planted;
use crate::rpc::Peer;
use crate::world::{DataDirFiles, World};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

const KIND: &str = "replacement";

/// A damaged store gives up if the cluster has come no closer to replacing it for so long.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// The last heartbeat of an earlier process arrives within this time.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_secs(10);

/// The contents of the file REPLACEMENT. It is written before the store asks for its removal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacementRecord {
    /// The damaged store.
    pub old: Identity,
    /// The gRPC addresses at which its successor joins.
    pub contacts: Vec<String>,
    /// The cluster has removed the damaged store, so its files may be moved.
    pub is_removed: bool,
}

impl ReplacementRecord {
    /// The replacement that is under way in this data directory, if any.
    pub fn read(files: &dyn DataDirFiles) -> Result<Option<Self>, DurableFileError> {
        atomic_file::read(files, KIND, FORMAT)
    }

    /// Ends any replacement, because the directory has a sound store.
    pub fn forget(files: &dyn DataDirFiles) -> Result<(), DurableFileError> {
        atomic_file::remove(files, KIND)
    }
}

/// Why a damaged store is not removed.
#[derive(Debug, PartialEq, Eq)]
enum RemovalError {
    /// It is passing, however long that takes.
    Passing(String),
    /// The store that was asked does not answer, or refuses. Another one may do better.
    NoAnswer(String),
    /// It may pass.
    Uncertain(String),
    /// It will not pass.
    Final(String),
    /// Another process of the store lives.
    Twin(String),
}

impl From<DurableFileError> for RemovalError {
    fn from(error: DurableFileError) -> Self {
        RemovalError::Final(error.to_string())
    }
}

/// Has the cluster remove this store, which has the given `damage`. Asks the stores of the address book, and those at `seeds`.
/// On success the file REPLACEMENT says so. The error says why the cluster can't do without the store.
pub async fn leave(
    world: &dyn World,
    membership: &Membership,
    seeds: &[String],
    damage: &str,
) -> Result<(), String> {
    let me = membership.identity().ok_or("it belongs to no cluster")?;
    let others = membership.book.others(me.store_id()).into_iter();
    let mut contacts = BTreeSet::from_iter(others.filter_map(|it| membership.book.grpc(it)));
    contacts.extend(seeds.iter().cloned());
    contacts.remove(&membership.addresses.grpc);
    let mut turn = VecDeque::from_iter(contacts);
    let (mut progress, mut last_answer, mut logged) = (world.uptime(), None, BTreeSet::new());
    while let Some(address) = turn.pop_front() {
        membership.warn(format!(
            "its files are damaged or set back, so it does not vote, and asks the cluster to replace it: {damage}"
        ));
        let attempt = RemovalAttempt {
            world,
            address: &address,
            membership,
            me: &me,
        };
        let why = match attempt.run().await {
            Ok(()) => return Ok(()),
            Err(RemovalError::Final(why)) => return Err(why),
            Err(RemovalError::Twin(why)) => {
                let why = format!("{why}, so this directory is a copy");
                witness::write_verdict(membership, &why).map_err(|it| format!("{why}; {it}"))?;
                return Err(why);
            }
            Err(RemovalError::NoAnswer(why)) => why,
            Err(RemovalError::Uncertain(why)) => last_answer.insert(why).clone(),
            Err(RemovalError::Passing(why)) => {
                (progress, last_answer) = (world.uptime(), None);
                why
            }
        };
        if world.since(progress) >= WAIT_MAX {
            let why = last_answer.unwrap_or(why);
            return Err(format!(
                "for {WAIT_MAX:?} the cluster has not confirmed that it can do without this store ({why})"
            ));
        }
        if logged.insert(why.clone()) {
            tracing::info!(why, "not replaced yet; asking again");
        }
        turn.push_back(address);
        world.sleep(PAUSE).await;
    }
    Err("it knows no other store".into())
}

/// One attempt of the store `me` to be removed, through the store at `address`.
struct RemovalAttempt<'a> {
    world: &'a dyn World,
    address: &'a str,
    membership: &'a Membership,
    me: &'a Identity,
}

impl RemovalAttempt<'_> {
    async fn run(&self) -> Result<(), RemovalError> {
        let files = &*self.membership.files;
        let has_asked = ReplacementRecord::read(files)?.is_some_and(|it| it.old == *self.me);
        let status: ClusterStatus = self.ask(CtlCommand::Status).await?;
        let is_member = is_member(&status, self.me, has_asked, self.world.uptime())?;
        let others = status.present_stores().filter(|it| it.id != self.me.store);
        let mut contacts = vec![self.address.to_owned()];
        contacts.extend(others.map(|it| it.grpc_address.clone()));
        contacts.retain(|it| !it.is_empty());
        let mut replacement = ReplacementRecord {
            old: self.me.clone(),
            contacts,
            is_removed: false,
        };
        if is_member {
            self.check_spared(&status).await?;
            // clone-removes-nobody: the original may be cut off from the placement driver alone.
            let twin = witness::find_twin(self.world, self.membership, &replacement.contacts);
            if let Some(why) = twin.await {
                return Err(RemovalError::Twin(why));
            }
            atomic_file::write(files, KIND, FORMAT, &replacement)?;
            let store = self.me.name.clone();
            let force = is_planted("damaged_store_forces_removal");
            let _: StoreInfo = self.ask(CtlCommand::StoreRemove { store, force }).await?;
        }
        replacement.is_removed = true;
        Ok(atomic_file::write(files, KIND, FORMAT, &replacement)?)
    }

    /// replaced-only-if-spared
    async fn check_spared(&self, status: &ClusterStatus) -> Result<(), RemovalError> {
        let (mut stores, own) = (status.present_stores(), &self.membership.addresses);
        if stores.any(|it| it.id == self.me.store && it.grpc_address != own.grpc) {
            let why = "the store last ran at another address, so this directory may be a copy";
            return Err(RemovalError::Final(why.into()));
        }
        let store = self.me.name.clone();
        let detail: StoreDetail = self.ask(CtlCommand::StoreShow { store }).await?;
        if detail.drain.is_some() {
            let why = "it is being drained, so it must not come back as a new store";
            return Err(RemovalError::Final(why.into()));
        }
        let store = Some(self.me.name.clone());
        let reply: CanStopReply = self.ask(CtlCommand::StoreCheckStop { store }).await?;
        if reply.done && reply.store == self.me.store {
            Ok(())
        } else if status.stores.iter().any(|it| it.replicas_behind > 0) {
            Err(RemovalError::Passing(reply.waits_for))
        } else {
            Err(RemovalError::Uncertain(reply.waits_for))
        }
    }

    async fn ask<T: DeserializeOwned>(&self, command: CtlCommand) -> Result<T, RemovalError> {
        let failed = |why: &str| RemovalError::NoAnswer(format!("asking {}: {why}", self.address));
        let json = serde_json::to_string(&command).expect("our own types serialise");
        let reply = Peer::at(self.address).ask_cluster(self.world, json);
        let reply = reply.await.map_err(|status| failed(status.message()))?;
        if !reply.error.is_empty() {
            return Err(failed(&reply.error));
        }
        serde_json::from_str(&reply.json).map_err(|error| failed(&error.to_string()))
    }
}

/// Whether the store `me` is a member that is down; `false` = it is removed, and `has_asked` for that. This process has sent no heartbeat in its `uptime`.
fn is_member(
    status: &ClusterStatus,
    me: &Identity,
    has_asked: bool,
    uptime: Duration,
) -> Result<bool, RemovalError> {
    let is_news = |age_ms| Duration::from_millis(age_ms) + HEARTBEAT_DELAY_MAX < uptime;
    let uncertain = |why: &str| Err(RemovalError::Uncertain(why.into()));
    if status.cluster != format!("{:016x}", me.cluster) {
        return uncertain("another cluster answers");
    }
    if status.placement_leader.is_none() {
        return uncertain("the placement driver has no leader");
    }
    match status.present_stores().find(|it| it.id == me.store) {
        None if has_asked => Ok(false),
        None => uncertain("it is no member of the cluster"),
        Some(store) if store.heartbeat_age_ms.is_some_and(is_news) => {
            let why = format!(
                "the placement driver says that {LIVING_TWIN} {}",
                store.grpc_address
            );
            Err(RemovalError::Twin(why))
        }
        Some(store) if store.state == "down" => Ok(true),
        Some(_) => {
            let why = "the placement driver does not count it as down yet";
            Err(RemovalError::Passing(why.into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_placement_driver_can_say_that_a_store_is_down_or_removed() {
        let me = Identity {
            cluster: 7,
            store: 2,
            name: "n2".into(),
            incarnation: 5,
            placement: false,
        };
        let status = |id, state: &str, heartbeat_age_ms| ClusterStatus {
            cluster: "0000000000000007".into(),
            placement_leader: Some(1),
            stores: vec![StoreInfo {
                id,
                name: "n2".into(),
                state: state.into(),
                heartbeat_age_ms,
                ..StoreInfo::default()
            }],
            ..ClusterStatus::default()
        };
        let (mut foreign, mut leaderless) = (status(2, "down", None), status(2, "removed", None));
        (foreign.cluster, leaderless.placement_leader) = ("0000000000000008".into(), None);
        for (status, has_asked, expected) in [
            (status(2, "down", None), false, "Ok(true)"),
            (status(2, "removed", None), true, "Ok(false)"),
            // An administrator has retired it.
            (status(2, "removed", None), false, "Err(Uncertain"),
            // A later store has its name.
            (status(9, "down", None), false, "Err(Uncertain"),
            // It is a copy of a store that runs.
            (status(2, "up", Some(300)), true, "Err(Twin"),
            (status(2, "down", Some(6_000)), false, "Err(Twin"),
            (status(2, "up", Some(21_000)), false, "Err(Passing"),
            (foreign, false, "Err(Uncertain"),
            (leaderless, true, "Err(Uncertain"),
        ] {
            let found = format!(
                "{:?}",
                is_member(&status, &me, has_asked, Duration::from_secs(20))
            );
            assert!(found.starts_with(expected), "{found}: {status:?}");
        }
    }
}
