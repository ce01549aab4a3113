//! Calls to the address of another process, which need not be a member of the cluster. Members also have
//! [`PeerCall`](rangekv_proto::PeerCall)s, which travel on their links.

use crate::identity::discovery::PeerIdentityReply;
use crate::world::World;
use prost::Message;
use rangekv_proto::internal::{
    CtlReply, Identity, Initialise, InitialiseReply, JoinReply, JoinRequest,
};
use std::time::Duration;
use tonic::Status;

/// A process has this long to say who it is.
const QUESTION_TIME_MAX: Duration = Duration::from_secs(2);
/// It has this long for what needs its disk, or range 1.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(10);

/// The request of the method of [`Peer`] that has the same name.
#[derive(Clone, Debug)]
pub enum Rpc {
    Identify(Option<Identity>),
    Introduce,
    Initialise(Initialise),
    Join(JoinRequest),
    Ctl(String),
    AskCluster(String),
}

/// Another process.
#[derive(Clone, Debug)]
pub struct Peer {
    /// `host:port`.
    pub address: String,
    /// With TLS, its certificate must have this name; `None` = that of any store.
    pub name: Option<String>,
}

impl Peer {
    /// Whichever store listens at `address`.
    pub fn at(address: &str) -> Peer {
        Peer {
            address: address.into(),
            name: None,
        }
    }

    /// The store called `name`.
    pub fn named(name: &str, address: &str) -> Peer {
        Peer {
            address: address.into(),
            name: Some(name.into()),
        }
    }

    /// Asks for its identity. `caller` tells it the identity of this store.
    pub async fn identify(
        self,
        world: &dyn World,
        caller: Option<Identity>,
    ) -> Result<Identity, Status> {
        self.call(world, Rpc::Identify(caller), QUESTION_TIME_MAX)
            .await
    }

    /// Asks the status port of a placement node who it is. The reply is JSON.
    pub async fn introduce(self, world: &dyn World) -> Result<PeerIdentityReply, Status> {
        let json = world.call(self, Rpc::Introduce, QUESTION_TIME_MAX).await?;
        serde_json::from_slice(&json).map_err(|error| {
            Status::internal(format!(
                "the address is not a status port of RangeKV: {error}"
            ))
        })
    }

    /// Offers it a membership.
    pub async fn initialise(
        self,
        world: &dyn World,
        offer: Initialise,
    ) -> Result<InitialiseReply, Status> {
        self.call(world, Rpc::Initialise(offer), CHANGE_TIME_MAX)
            .await
    }

    /// Asks for a membership in its cluster.
    pub async fn join(self, world: &dyn World, request: JoinRequest) -> Result<JoinReply, Status> {
        self.call(world, Rpc::Join(request), CHANGE_TIME_MAX).await
    }

    /// Passes on a command of `rangekv ctl`, in JSON.
    pub async fn ctl(
        self,
        world: &dyn World,
        json: String,
        within: Duration,
    ) -> Result<CtlReply, Status> {
        self.call(world, Rpc::Ctl(json), within).await
    }

    /// Sends a command as `rangekv ctl` does, so the other store may pass it on to the placement driver's leader.
    pub async fn ask_cluster(self, world: &dyn World, json: String) -> Result<CtlReply, Status> {
        self.call(world, Rpc::AskCluster(json), CHANGE_TIME_MAX)
            .await
    }

    async fn call<M: Message + Default>(
        self,
        world: &dyn World,
        rpc: Rpc,
        within: Duration,
    ) -> Result<M, Status> {
        M::decode(world.call(self, rpc, within).await?)
            .map_err(|error| Status::internal(error.to_string()))
    }
}
