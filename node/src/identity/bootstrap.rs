//! Makes a cluster of a list of members. One member, the founder, does this once, before any Raft group exists.
//!
//! 1. The founder asks the members until a majority of them has answered. If one of them belongs to a cluster, the founder makes
//!    none: its directory was wiped, or the flags are wrong. If several members were told to found a cluster,
//!    one goes ahead. Each answers calls before it asks, so of two that ask at the same time at least one
//!    sees the other, and the first on the list wins.
//! 2. The founder draws the cluster's id, lays out the ranges over *all* members, and takes its own membership. All
//!    members are voters of the groups, so the founder can't elect itself alone.
//! 3. The founder offers each other member its membership until the offer is taken. It records durably which
//!    incarnation it makes an offer to, *before* the offer leaves. A member that took its membership and lost its
//!    directory never gets a second offer, because it may have voted.
//!
//! Invariant silence-founds-nothing: a store never takes unanswered questions for proof that there is no cluster. So a founder that has
//! lost its directory makes no second one, unless the members that it needs have lost theirs, too.

use super::atomic_file::{self, DurableFileError};
use super::membership::{BootstrapPhase, Membership};
use crate::Node;
use crate::bugs::is_planted;
use crate::identity::{FORMAT, InitialMember, wiped};
use crate::rpc::Peer;
use crate::world::World;
use futures::future::join_all;
use parking_lot::Mutex;
use rangekv_net::dial::Backoff;
use rangekv_pd::bootstrap::{BootstrapError, InitialLayout};
use rangekv_pd::version::unsupported;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::{ClusterVersion, RangeDescriptor, StoreId, internal as pb};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// A member that finds its cluster made by another is offered its membership within this.
const MEMBERSHIP_WAIT: Duration = Duration::from_secs(15);
/// The pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);

/// The reason why no cluster is founded.
#[derive(Debug, thiserror::Error)]
pub enum FoundingError {
    /// One of the members belongs to a cluster already.
    #[error(
        "{member} belongs to cluster {cluster:016x} already, but the data directory of this member is \
         empty, and the cluster has no unused membership for it. If the directory was wiped: remove this store \
         (`rangekv ctl store remove {me}`), then start it with --join {address} instead of the bootstrap \
         flags. To make a new cluster, empty the data directories of all members"
    )]
    Exists {
        /// Who said so.
        member: String,
        /// Where.
        address: String,
        cluster: u64,
        /// This member.
        me: String,
    },
    /// A store of a cluster has called this address, and has expected another data directory there.
    #[error("{0}")]
    Wiped(String),
    /// This process is not among the members.
    #[error(
        "the bootstrap members don't include this node, {0:?}: add {0}=host:port, or correct its name"
    )]
    NotAMember(String),
    /// The members make no cluster.
    #[error(transparent)]
    Plan(#[from] BootstrapError),
    /// The record can't be kept.
    #[error(transparent)]
    Record(#[from] DurableFileError),
    /// Our own membership can't be taken.
    #[error("{0}")]
    Membership(String),
}

/// The founder's record, in the file BOOTSTRAP.
#[derive(Clone, Serialize, Deserialize)]
struct BootstrapRecord {
    cluster: u64,
    members: Vec<InvitedStore>,
    /// All ranges, in protobuf and hex.
    ranges: Vec<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct InvitedStore {
    store: u64,
    name: String,
    address: String,
    /// To whom the membership was offered; 0 = to nobody yet.
    incarnation: u64,
    /// The file has the name of release 0.2.0.
    #[serde(rename = "seated")]
    has_joined: bool,
}

/// The result of asking the other members for a cluster.
#[allow(clippy::large_enum_variant, reason = "a start makes only one")]
enum ClusterProbeResult {
    /// Nobody else makes a cluster.
    Nobody,
    /// Another member does.
    Another(String),
    /// A cluster exists.
    Exists(pb::Identity),
}

/// Makes a cluster of `members`, this store among them, by `plan`, unless one exists. Returns when this
/// store is a member, of its own cluster or of one that another member made at the same time.
pub async fn found(
    world: &dyn World,
    membership: &Arc<Membership>,
    members: &[InitialMember],
    plan: impl FnOnce(&[InitialMember]) -> Result<InitialLayout, BootstrapError>,
) -> Result<(), FoundingError> {
    let me = membership.name();
    let Some(mine) = members.iter().position(|m| m.name == me) else {
        return Err(FoundingError::NotAMember(me));
    };
    *membership.founding.lock() = BootstrapPhase::Asking;
    match ask_around(world, membership, members, mine).await? {
        ClusterProbeResult::Nobody => *membership.founding.lock() = BootstrapPhase::Decided,
        ClusterProbeResult::Another(name) => {
            *membership.founding.lock() = BootstrapPhase::No;
            tracing::info!("{name} makes the cluster; waiting to become a member");
            membership.taken().await;
            return Ok(());
        }
        ClusterProbeResult::Exists(other) => {
            *membership.founding.lock() = BootstrapPhase::No;
            let waited = world.timeout(MEMBERSHIP_WAIT, membership.taken()).await;
            return waited.map(drop).ok_or(FoundingError::Exists {
                member: other.name,
                address: other.grpc_address,
                cluster: other.cluster,
                me,
            });
        }
    }
    let plan = plan(members)?;
    let cluster = world.random().max(1);
    let invited = |(store, member): &(StoreId, InitialMember)| InvitedStore {
        store: store.0,
        name: member.name.clone(),
        address: member.address.clone(),
        incarnation: 0,
        has_joined: false,
    };
    let record = BootstrapRecord {
        cluster,
        members: plan.stores.iter().map(invited).collect(),
        ranges: plan.ranges.iter().map(|r| hex(&r.encode())).collect(),
    };
    atomic_file::write(&*membership.files, "bootstrap", FORMAT, &record)?;
    let (store, _) = plan.stores[mine];
    let version = membership.supports;
    let offer = plan.initialise(cluster, version, store, membership.incarnation);
    let offer = offer.expect("the plan has a place for each member");
    membership.take(&offer).map_err(FoundingError::Membership)
}

async fn ask_around(
    world: &dyn World,
    membership: &Membership,
    members: &[InitialMember],
    mine: usize,
) -> Result<ClusterProbeResult, FoundingError> {
    let mut last_silent = Vec::new();
    loop {
        let others = members.iter().enumerate().filter(|(i, _)| *i != mine);
        let answers = others
            .map(|(i, m)| async move { (i, Peer::at(&m.address).identify(world, None).await) });
        let (mut wait, mut silent) = (false, Vec::new());
        for (i, answer) in join_all(answers).await {
            // Two names may lead to this process.
            let is_other = |it: &pb::Identity| it.incarnation != membership.incarnation;
            let Some(other) = answer.ok().filter(is_other) else {
                silent.push(&members[i].name);
                continue;
            };
            if other.cluster != 0 && !is_planted("wiped_founder_founds_again") {
                return Ok(ClusterProbeResult::Exists(other));
            }
            let asks = other.founding == BootstrapPhase::Asking as u32;
            if other.founding == BootstrapPhase::Decided as u32 || asks && i < mine {
                return Ok(ClusterProbeResult::Another(other.name));
            }
            wait |= asks;
        }
        if membership.identity().is_some() {
            return Ok(ClusterProbeResult::Another("another member".into()));
        }
        if let Some(why) = membership.notice() {
            return Err(FoundingError::Wiped(why));
        }
        // silence-founds-nothing
        if 2 * silent.len() >= members.len() && !is_planted("cut_off_founder_founds") {
            if silent != last_silent {
                tracing::info!(?silent, "waiting for a majority of the bootstrap members");
            }
            last_silent = silent;
        } else if !wait {
            return Ok(ClusterProbeResult::Nobody);
        }
        world.sleep(PAUSE).await;
    }
}

/// Whether this store is to make a cluster of one, which the stores at the other `addresses` then join. That is so if it has the first
/// address, and all others say that they belong to no cluster. It waits for their answers (silence-founds-nothing).
pub async fn is_founder(world: &dyn World, membership: &Membership, addresses: &[String]) -> bool {
    let mut last_silent = Vec::new();
    loop {
        let identify = |it: &String| Peer::at(it).identify(world, None);
        let answers = join_all(addresses.iter().map(identify)).await;
        let is_other = |it: &pb::Identity| it.incarnation != membership.incarnation;
        if answers.iter().take(1).flatten().any(is_other)
            || answers.iter().flatten().any(|it| it.cluster != 0)
            || membership.notice().is_some()
        {
            return false;
        }
        let silent = addresses.iter().zip(&answers).filter(|it| it.1.is_err());
        let silent = Vec::from_iter(silent.map(|it| it.0));
        if silent.is_empty() {
            return true;
        }
        if silent != last_silent {
            tracing::info!(?silent, "waiting for the stores of --join");
        }
        last_silent = silent;
        world.sleep(PAUSE).await;
    }
}

/// Offers the other members their memberships, if this store made the cluster and some are free.
/// Ends only if its record can't be read.
pub(crate) async fn offer_memberships(node: Arc<Node>) -> anyhow::Error {
    match register_members(node).await {
        Ok(()) => std::future::pending().await,
        Err(error) => error.into(),
    }
}

async fn register_members(node: Arc<Node>) -> Result<(), DurableFileError> {
    let files = &*node.membership.files;
    let path = atomic_file::path(files, "bootstrap");
    // A founder that ended before it took its own membership may have entered another member's cluster.
    // Without the record no offer is made, so nobody gets a second one.
    let record = atomic_file::read_expendable::<BootstrapRecord>(files, "bootstrap", FORMAT)?;
    let Some(record) = record.filter(|it| it.cluster == node.identity.cluster) else {
        return Ok(());
    };
    let decode = |text: &String| RangeDescriptor::decode(&unhex(text)?).ok();
    let Some(ranges) = record.ranges.iter().map(decode).collect() else {
        let why = "its ranges can't be read".into();
        return Err(DurableFileError::Damaged { path, why });
    };
    let plan = InitialLayout {
        stores: record.members.iter().map(planned).collect(),
        ranges,
    };
    let (members, record) = (0..plan.stores.len(), Mutex::new(record));
    let founder = ClusterFounder { node, plan, record };
    join_all(members.map(|i| founder.register_member(i))).await;
    Ok(())
}

struct ClusterFounder {
    node: Arc<Node>,
    plan: InitialLayout,
    /// Held while it is written to disk.
    record: Mutex<BootstrapRecord>,
}

impl ClusterFounder {
    /// Offers member `i` its membership until it is taken.
    async fn register_member(&self, i: usize) {
        let (world, me) = (&*self.node.world, &self.node.membership);
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        let mut last_problem = String::new();
        loop {
            let member = self.record.lock().members[i].clone();
            if member.has_joined || me.identity().is_some_and(|mine| mine.store == member.store) {
                return;
            }
            let (node, store, address) = (&member.name, member.store, &member.address);
            match self.offer(i, &member, me).await {
                Ok(()) => tracing::info!(node, store, "member has joined"),
                Err(problem) => {
                    if problem != last_problem {
                        tracing::warn!(node, address, problem, "member has not joined yet");
                        last_problem = problem;
                    }
                    world.sleep(backoff.step(world.random())).await;
                }
            }
        }
    }

    async fn offer(&self, i: usize, member: &InvitedStore, me: &Membership) -> Result<(), String> {
        let (world, version) = (&*self.node.world, me.versions().cluster);
        let peer = Peer::named(&member.name, &member.address);
        let other = peer.clone().identify(world, None).await;
        let other = other.map_err(|e| e.message().to_string())?;
        let cluster = self.record.lock().cluster;
        if other.cluster != 0 {
            if (other.cluster, other.store) != (cluster, member.store) {
                return Err(format!(
                    "it is store {} of cluster {:016x}: check the list of members",
                    other.store, other.cluster
                ));
            }
            return self.note(i, |m| m.has_joined = true);
        }
        let supports = ClusterVersion(other.supports);
        if let Some(why) = unsupported(&member.name, supports, version) {
            return Err(why);
        }
        let known = member.incarnation;
        if known == 0 {
            self.note(i, |m| m.incarnation = other.incarnation)?;
        }
        // To a wiped member the offer goes with the number of the directory that it was for,
        // so that it hears what has happened, and refuses.
        let incarnation = if known == 0 { other.incarnation } else { known };
        let store = StoreId(member.store);
        let offer = self.plan.initialise(cluster, version, store, incarnation);
        let offer = offer.ok_or("the plan has no place for it")?;
        let answer = peer.initialise(world, offer).await;
        let answer = answer.map_err(|e| e.message().to_string())?;
        if answer.accepted {
            self.note(i, |m| m.has_joined = true)
        } else if known != 0 && known != other.incarnation {
            Err(wiped(&member.name, store))
        } else {
            Err(answer.reason)
        }
    }

    /// Changes the record, durably.
    fn note(&self, i: usize, change: impl FnOnce(&mut InvitedStore)) -> Result<(), String> {
        let mut record = self.record.lock();
        change(&mut record.members[i]);
        atomic_file::write(&*self.node.membership.files, "bootstrap", FORMAT, &*record)
            .map_err(|e| e.to_string())
    }
}

fn planned(member: &InvitedStore) -> (StoreId, InitialMember) {
    let planned = InitialMember {
        name: member.name.clone(),
        address: member.address.clone(),
    };
    (StoreId(member.store), planned)
}
