//! Finds the placement driver's leader, and passes requests on that only the leader can answer or carry out.
//!
//! The leader is the store that leads range 1. If this store is the leader, it answers itself. Otherwise it marks
//! the request and passes it on. A store never passes a marked request on. So a request ends even if two stores
//! take each other for the leader.
//!
//! Requests to the leaders of other ranges go through [`crate::client`].

use super::ClusterAdmin;
use super::failure::AdminError;
use super::stores::store_name;
use super::wire::{CtlCommand, UNKNOWN_COMMAND};
use crate::Node;
use crate::client::RouteTarget;
use crate::rpc::Peer;
use crate::world::World;
use rangekv_pd::leader::DriverLeaderState;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::{RequestError, StoreId};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tonic::{Code, Status};

/// Pause before the leader is looked for again.
pub(super) const AGAIN: Duration = Duration::from_millis(100);
/// The leader has this long to answer a question,
pub(super) const QUESTION_TIME_MAX: Duration = Duration::from_millis(2_500);
/// and this long to carry out an order.
const ORDER_TIME_MAX: Duration = Duration::from_secs(9);

/// The reason why this store can't answer in the place of the placement driver's leader.
#[derive(Debug)]
pub enum NotPdLeader {
    /// This store does not lead range 1.
    Leads(RequestError),
    /// It does, and the answer is no.
    Failed(AdminError),
}

impl From<AdminError> for NotPdLeader {
    fn from(failure: AdminError) -> Self {
        NotPdLeader::Failed(failure)
    }
}

/// Looks at what the placement driver's leader knows, if this store is the leader.
pub async fn inspect<T>(
    node: &Node,
    inspector: impl FnOnce(&mut DriverLeaderState, &PlacementState) -> Result<T, AdminError>,
) -> Result<T, NotPdLeader> {
    let placement = &node.placement;
    let seen = placement.inspect(|leader, _, state| inspector(leader, state));
    Ok(seen.await.map_err(NotPdLeader::Leads)??)
}

impl ClusterAdmin<'_> {
    /// The leader's answer: that of `here` if this store is the leader, else that of `there`, which
    /// calls it. Looks for the leader for as long as `time_budget` lasts, at least once.
    /// [`AdminError::Unavailable`] from `there` says that nothing was done: the leader is asked again.
    pub async fn forward<T, H, R>(
        self,
        time_budget: Duration,
        here: impl Fn() -> H,
        there: impl Fn(Peer) -> R,
    ) -> Result<T, AdminError>
    where
        H: Future<Output = Result<T, NotPdLeader>>,
        R: Future<Output = Result<T, AdminError>>,
    {
        let until = self.node.world.uptime() + time_budget;
        loop {
            let why = match here().await {
                Ok(answer) => return Ok(answer),
                Err(NotPdLeader::Failed(failure)) => return Err(failure),
                Err(NotPdLeader::Leads(why)) => why,
            };
            let problem = match self.other_leader(&why) {
                Some(leader) if !self.passed_on => {
                    match async { there(self.peer(leader)?).await }.await {
                        Err(AdminError::Unavailable(why)) => why,
                        answer => return answer,
                    }
                }
                _ => format!("the placement driver's leader is not known: {why}"),
            };
            if self.passed_on || self.node.world.uptime() + AGAIN >= until {
                return Err(AdminError::Unavailable(problem));
            }
            self.node.world.sleep(AGAIN).await;
        }
    }

    /// As [`forward`](Self::forward), where the leader is asked by `command`, once.
    pub(super) async fn of_leader<T, H>(
        self,
        command: CtlCommand,
        here: impl Fn() -> H,
    ) -> Result<T, AdminError>
    where
        T: DeserializeOwned,
        H: Future<Output = Result<T, NotPdLeader>>,
    {
        let command = &command;
        let there = |leader| async move { ask(&*self.node.world, leader, command).await };
        self.forward(Duration::ZERO, here, there).await
    }

    /// As [`of_leader`](Self::of_leader), where the leader answers by one call of [`inspect`].
    pub(super) async fn inspect<T: DeserializeOwned>(
        self,
        command: CtlCommand,
        inspector: impl Fn(&mut DriverLeaderState, &PlacementState) -> Result<T, AdminError>,
    ) -> Result<T, AdminError> {
        self.of_leader(command, || inspect(self.node, &inspector))
            .await
    }

    /// The answer of another store to a question about itself.
    pub async fn ask_store<T: DeserializeOwned>(
        self,
        store: StoreId,
        command: CtlCommand,
    ) -> Result<T, AdminError> {
        if self.passed_on {
            return Err(AdminError::Unavailable(format!(
                "another store answers at the address of store {store}"
            )));
        }
        let ask = ask(&*self.node.world, self.peer(store)?, &command);
        let answer = self.node.world.timeout(QUESTION_TIME_MAX, ask).await;
        let late = || AdminError::Unavailable(format!("no answer within {QUESTION_TIME_MAX:?}"));
        answer.ok_or_else(late)?
    }

    /// Asks all other stores at once. Returns their answers, and the names of those that have given none.
    pub(super) async fn ask_others<T: DeserializeOwned>(
        self,
        command: CtlCommand,
    ) -> (Vec<T>, Vec<String>) {
        let others = self.node.book.others(self.node.identity.store_id());
        let ask = |store: &StoreId| self.ask_store::<T>(*store, command.clone());
        let all = futures::future::join_all(others.iter().map(ask)).await;
        let (mut answers, mut missing) = (Vec::new(), Vec::new());
        for (store, answer) in others.into_iter().zip(all) {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(_) => missing.push(store_name(self.node, store)),
            }
        }
        (answers, missing)
    }

    /// Who leads range 1 instead of this store, which does not because of `why`.
    fn other_leader(self, why: &RequestError) -> Option<StoreId> {
        let told = match why {
            RequestError::NotLeader { leader, .. } => *leader,
            _ => None,
        };
        let leader = told.or_else(|| self.node.client.route(RouteTarget::Placement)?.leader);
        let other = leader
            .map(|it| it.store)
            .filter(|it| *it != self.node.identity.store_id());
        if other.is_none() && matches!(why, RequestError::RangeNotFound { .. }) {
            // Without a replica of range 1, this store hears of a leader that it has forgotten only by asking.
            self.node.stores.want_route(&[]);
        }
        other
    }

    fn peer(self, store: StoreId) -> Result<Peer, AdminError> {
        let unknown = || format!("the address of {} is unknown", store_name(self.node, store));
        let peer = self.node.book.peer(store);
        peer.ok_or_else(|| AdminError::Unavailable(unknown()))
    }
}

/// Another store's answer to `command`.
async fn ask<T: DeserializeOwned>(
    world: &dyn World,
    peer: Peer,
    command: &CtlCommand,
) -> Result<T, AdminError> {
    let json = serde_json::to_string(command).map_err(|e| AdminError::Invalid(e.to_string()))?;
    let within = if command.changes() {
        ORDER_TIME_MAX
    } else {
        QUESTION_TIME_MAX
    };
    let name = peer.name.clone().unwrap_or_default();
    let reply = peer.ctl(world, json, within).await;
    let reply = reply.map_err(|status| lost(&name, &status, command))?;
    if reply.error.starts_with(UNKNOWN_COMMAND) {
        return Err(AdminError::Refused(format!(
            "{name} must answer this command, but runs an older release that lacks it: upgrade {name} first"
        )));
    }
    if !reply.error.is_empty() {
        return Err(if reply.outcome_unknown {
            AdminError::Unknown(reply.error)
        } else {
            AdminError::Refused(reply.error)
        });
    }
    serde_json::from_str(&reply.json)
        .map_err(|e| AdminError::Unknown(format!("the leader's answer is not understood: {e}")))
}

/// What it means that no answer came to `command`: an order may have been carried out all the same.
fn lost(name: &str, status: &Status, command: &CtlCommand) -> AdminError {
    let why = format!("{name}: {}", status.message());
    if command.changes() && status.code() != Code::Unavailable {
        AdminError::Unknown(why)
    } else {
        AdminError::Unavailable(why)
    }
}
