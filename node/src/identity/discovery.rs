//! How placement nodes find each other. Each node is given the status addresses of the others.
//!
//! 1. Every node asks all peers who they are, and says which nodes it has met (`/identity`).
//! 2. If no peer belongs to a cluster, the first node by name makes one, of all nodes. It waits until every
//!    node has met the same nodes, so that lists that don't agree never make two clusters. The other nodes
//!    wait for the memberships that it offers ([`bootstrap`](super::bootstrap)).
//! 3. If a peer belongs to a cluster that knows this node's name, either a membership is on its way, or this node's
//!    directory was wiped; the log says so. If the cluster doesn't know the name, this node joins it.

use super::bootstrap::found;
use super::join;
use super::membership::Membership;
use crate::identity::InitialMember;
use crate::rpc::Peer;
use crate::world::World;
use rangekv_pd::bootstrap::InitialLayout;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(200);

/// The answer to `/identity`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerIdentityReply {
    /// Of the node.
    pub name: String,
    /// `store` or `placement node`.
    pub role: String,
    /// Where others reach it.
    pub grpc_address: String,
    /// Of its data directory, in hex.
    pub incarnation: String,
    /// Its cluster in hex; `None` = it waits for its place.
    pub cluster: Option<String>,
    /// Whom it has met, itself among them, by incarnation in hex.
    pub met: BTreeSet<String>,
    /// Names of the stores of its cluster.
    pub members: Vec<String>,
}

impl PeerIdentityReply {
    /// Of the store of `membership`.
    pub fn of(membership: &Membership) -> Self {
        let identity = membership.identity();
        let names = membership.book.all().into_values().map(|it| it.name);
        PeerIdentityReply {
            name: membership.name(),
            role: membership.role.name().into(),
            grpc_address: membership.addresses.grpc.clone(),
            incarnation: hex_u64(membership.incarnation),
            cluster: identity.as_ref().map(|i| hex_u64(i.cluster)),
            met: membership.met.lock().iter().copied().map(hex_u64).collect(),
            members: names.filter(|_| identity.is_some()).collect(),
        }
    }
}

/// This node's next step, given the answers of all peers.
#[derive(Debug, PartialEq, Eq)]
enum DiscoveryDecision {
    /// Ask again; why.
    Wait(String),
    /// Make a cluster of these, in this order.
    Found(Vec<InitialMember>),
    /// Ask these for a place in theirs.
    Join(Vec<String>),
}

/// Gets this placement node its membership: in a new cluster of it and its `peers`, or in theirs.
pub async fn meet(
    world: &dyn World,
    membership: &Arc<Membership>,
    peers: &[String],
) -> anyhow::Result<()> {
    let mut last_problem = String::new();
    loop {
        let asking = peers.iter().map(|peer| async move {
            let answer = Peer::at(peer).introduce(world).await;
            answer.map_err(|status| format!("{peer} does not answer: {}", status.message()))
        });
        let answers = futures::future::join_all(asking).await;
        if membership.identity().is_some() {
            return Ok(());
        }
        let mut met = BTreeSet::from([membership.incarnation]);
        let known = answers.iter().flatten();
        met.extend(known.filter_map(|a| u64::from_str_radix(&a.incarnation, 16).ok()));
        *membership.met.lock() = met;
        match next(&PeerIdentityReply::of(membership), answers)? {
            DiscoveryDecision::Found(members) => {
                return Ok(
                    found(world, membership, &members, InitialLayout::plan_placement).await?,
                );
            }
            DiscoveryDecision::Join(addresses) => {
                return join::join(world, membership, &addresses, None).await;
            }
            DiscoveryDecision::Wait(problem) => {
                if problem != last_problem {
                    tracing::info!(problem, "not a member yet; asking again");
                    last_problem = problem;
                }
            }
        }
        if world.timeout(PAUSE, membership.taken()).await.is_some() {
            return Ok(());
        }
    }
}

/// What to do about the `answers` of all peers. The error is final.
fn next(
    me: &PeerIdentityReply,
    answers: Vec<Result<PeerIdentityReply, String>>,
) -> anyhow::Result<DiscoveryDecision> {
    let other_role = answers.iter().flatten().find(|a| a.role != me.role);
    if let Some(peer) = other_role {
        anyhow::bail!(
            "--peers: {} at {} is a {}, not a {}; to give a running cluster of stores placement \
             nodes, start them with --join {} instead",
            peer.name,
            peer.grpc_address,
            peer.role,
            me.role,
            peer.grpc_address
        );
    }
    let joined = Vec::from_iter(answers.iter().flatten().filter(|a| a.cluster.is_some()));
    if let Some(one) = joined.first() {
        return Ok(if joined.iter().any(|a| a.members.contains(&me.name)) {
            DiscoveryDecision::Wait(format!(
                "the cluster of {} has a place for {}, or had one: if its directory was wiped, \
                 remove it with `rangekv ctl store remove {}`, and it joins anew",
                one.name, me.name, me.name
            ))
        } else {
            DiscoveryDecision::Join(joined.iter().map(|a| a.grpc_address.clone()).collect())
        });
    }
    let mut all = vec![me.clone()];
    for answer in answers {
        match answer {
            // An address of this process itself.
            Ok(peer) if all.iter().any(|it| it.incarnation == peer.incarnation) => {}
            Ok(peer) => all.push(peer),
            Err(problem) => return Ok(DiscoveryDecision::Wait(problem)),
        }
    }
    all.sort_by_cached_key(|a| (a.name.parse::<u64>().unwrap_or(u64::MAX), a.name.clone()));
    let wanted: BTreeSet<&String> = all.iter().map(|a| &a.incarnation).collect();
    let has_met_all = |a: &PeerIdentityReply| a.met.iter().eq(wanted.iter().copied());
    if let Some(other) = all.iter().find(|a| !has_met_all(a)) {
        return Ok(DiscoveryDecision::Wait(format!(
            "{} has met {} of the {} placement nodes; each must name all others in its --peers",
            other.name,
            other.met.len(),
            all.len()
        )));
    }
    let twice = all.windows(2).find(|pair| pair[0].name == pair[1].name);
    if let Some([one, other]) = twice {
        anyhow::bail!(
            "{} and {} both call themselves {:?}; expected another --id for each",
            one.grpc_address,
            other.grpc_address,
            one.name
        );
    }
    Ok(if all[0].incarnation == me.incarnation {
        DiscoveryDecision::Found(all.into_iter().map(member).collect())
    } else {
        DiscoveryDecision::Wait(format!("{} makes the cluster", all[0].name))
    })
}

fn member(node: PeerIdentityReply) -> InitialMember {
    InitialMember {
        name: node.name,
        address: node.grpc_address,
    }
}

fn hex_u64(number: u64) -> String {
    format!("{number:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_pd::state::StoreRole;

    /// Node `name` of an empty directory that has met `met`.
    fn node(name: &str, met: &[&str]) -> PeerIdentityReply {
        PeerIdentityReply {
            name: name.into(),
            role: StoreRole::Placement.name().into(),
            grpc_address: format!("pd{name}:50051"),
            incarnation: format!("i{name}"),
            cluster: None,
            met: met.iter().map(|name| format!("i{name}")).collect(),
            members: Vec::new(),
        }
    }

    fn names(next: &DiscoveryDecision) -> Vec<&str> {
        match next {
            DiscoveryDecision::Found(members) => members.iter().map(|m| m.name.as_str()).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_first_by_number_makes_the_cluster_when_all_have_met() {
        let all = ["2", "10", "3"];
        let two = node("2", &all);
        let others = || vec![Ok(node("10", &all)), Ok(node("3", &all))];
        assert_eq!(names(&next(&two, others()).unwrap()), ["2", "3", "10"]);
        let ten = next(
            &node("10", &all),
            vec![Ok(two.clone()), Ok(node("3", &all))],
        )
        .unwrap();
        assert_eq!(ten, DiscoveryDecision::Wait("2 makes the cluster".into()));
        let alone = node("2", &["2"]);
        assert_eq!(names(&next(&alone, vec![]).unwrap()), ["2"]);
        // Its own address among the peers.
        assert_eq!(
            names(&next(&alone, vec![Ok(alone.clone())]).unwrap()),
            ["2"]
        );
    }

    #[test]
    fn nobody_makes_one_while_somebody_is_missing_or_sees_others() {
        let me = node("1", &["1", "2", "3"]);
        let two = node("2", &["1", "2", "3"]);
        let silent = next(&me, vec![Ok(two.clone()), Err("pd3 is silent".into())]).unwrap();
        assert_eq!(silent, DiscoveryDecision::Wait("pd3 is silent".into()));
        for met in [&["1", "3"][..], &["1", "2", "3", "4"], &["2", "3", "4"]] {
            let other = next(&me, vec![Ok(two.clone()), Ok(node("3", met))]).unwrap();
            assert!(
                matches!(&other, DiscoveryDecision::Wait(why) if why.starts_with("3 has met")),
                "{other:?}"
            );
        }
    }

    #[test]
    fn a_cluster_is_joined_unless_it_knows_the_name() {
        let me = node("4", &["4", "1"]);
        let mut one = node("1", &[]);
        one.cluster = Some("7".into());
        one.members = vec!["1".into(), "2".into()];
        let joined = next(&me, vec![Ok(one.clone()), Err("down".into())]).unwrap();
        assert_eq!(joined, DiscoveryDecision::Join(vec!["pd1:50051".into()]));
        let two = next(&node("2", &["1", "2"]), vec![Ok(one.clone())]).unwrap();
        assert!(
            matches!(&two, DiscoveryDecision::Wait(why) if why.contains("store remove 2")),
            "{two:?}"
        );
        let store = PeerIdentityReply {
            role: StoreRole::Store.name().into(),
            ..one
        };
        let error = next(&me, vec![Ok(store)]).unwrap_err();
        assert!(error.to_string().contains("--join pd1:50051"), "{error}");
        let error = next(
            &node("1", &["1", "x"]),
            vec![Ok(PeerIdentityReply {
                incarnation: "ix".into(),
                ..node("1", &["1", "x"])
            })],
        );
        assert!(
            error
                .unwrap_err()
                .to_string()
                .contains("call themselves \"1\"")
        );
    }
}
