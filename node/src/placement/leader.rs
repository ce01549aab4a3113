//! The placement driver's end of heartbeats, on the store that leads range 1.
//!
//! The replicated state is read through the worker, by a command that is valid only in the term in which this
//! store believes to lead. So an answer proves that it does lead. The rest is soft state of that term, which
//! the `pd` crate keeps.

use crate::client::{placement_body, request};
use crate::world::{LocalMachine, World};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rangekv_pd::leader::DriverLeaderState;
use rangekv_pd::state::encode;
use rangekv_proto::internal::placement_command::{Kind, ReadState};
use rangekv_proto::internal::{Heartbeat, PlacementReply, PlacementState};
use rangekv_proto::{PLACEMENT_RANGE, ReplySink, RequestError, Response, StoreId};
use rangekv_router::control::PLACEMENT_VERSION;
use rangekv_store::shared::StoreShared;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Whoever waits for the leader notices within this time that it was deposed.
const DEPOSED_WITHIN: Duration = Duration::from_millis(500);

/// Answers heartbeats and runs the placement driver while this store leads range 1.
pub struct PlacementServer {
    me: StoreId,
    shared: Arc<StoreShared>,
    machine: Arc<dyn LocalMachine>,
    world: Arc<dyn World>,
    /// The soft state of the last term in which this store has led. Held for one heartbeat, without waiting.
    pub leader: Mutex<DriverLeaderState>,
    /// A heartbeat has arrived.
    heard: Notify,
}

impl PlacementServer {
    /// Knows nothing yet.
    pub fn new(
        me: StoreId,
        shared: Arc<StoreShared>,
        machine: Arc<dyn LocalMachine>,
        world: Arc<dyn World>,
    ) -> Arc<Self> {
        Arc::new(PlacementServer {
            me,
            shared,
            machine,
            world,
            heard: Notify::new(),
            leader: Mutex::default(),
        })
    }

    /// Answers a heartbeat, or says who can.
    pub fn answer(self: &Arc<Self>, heartbeat: Bytes, sink: Arc<dyn ReplySink>, token: u64) {
        let this = self.clone();
        self.world.spawn(async move {
            let response = this.heartbeat(heartbeat).await;
            sink.complete(token, response);
        });
    }

    /// Looks at the soft state, if this store leads range 1 now; with the replicated state.
    pub async fn inspect<T>(
        &self,
        inspector: impl FnOnce(&mut DriverLeaderState, u64, &PlacementState) -> T,
    ) -> Result<T, RequestError> {
        let (term, state) = self.command(Kind::ReadState(ReadState {})).await?;
        let mut leader = self.leader.lock();
        leader.enter(self.world.now_ms(), term);
        Ok(inspector(&mut leader, term, &state))
    }

    /// Ends when a heartbeat has changed the soft state after this call, or at `deadline`. A store that no longer leads gets none, so
    /// it ends after [`DEPOSED_WITHIN`] at the latest.
    pub fn changed(&self, deadline: Duration) -> impl Future<Output = Option<()>> {
        let deadline = deadline.min(self.world.uptime() + DEPOSED_WITHIN);
        self.world.timeout_at(deadline, self.heard.notified())
    }

    async fn heartbeat(&self, heartbeat: Bytes) -> Response {
        let invalid = |e| RequestError::Invalid(format!("not a heartbeat: {e}"));
        let heartbeat = Heartbeat::decode(heartbeat).map_err(invalid)?;
        let heard = self.inspect(|leader, term, state| {
            let reply = leader.heartbeat(self.world.now_ms(), term, &heartbeat, state);
            (reply, leader.version_to_raise(state))
        });
        let (mut reply, raise) = heard.await?;
        self.heard.notify_waiters();
        if let Some(raise) = raise {
            match self.command(Kind::RaiseVersion(raise)).await {
                Ok((_, state)) => {
                    reply.cluster_version = state.cluster_version;
                    tracing::info!(
                        version = state.cluster_version,
                        "the cluster's version is raised"
                    );
                }
                // The next heartbeat asks again.
                Err(error) => tracing::info!(%error, "the cluster's version is not raised yet"),
            }
        }
        Ok(reply.encode_to_vec().into())
    }

    /// The replicated state after a command to it, and the term in which this store leads range 1.
    async fn command(&self, kind: Kind) -> Result<(u64, PlacementState), RequestError> {
        let (range, store) = (PLACEMENT_RANGE, self.me);
        // The worker of a stuck store hears of no new leader.
        let cell = self.shared.cell(range).filter(|_| !self.machine.is_stuck());
        let route = cell.and_then(|cell| cell.route());
        let route = route.ok_or(RequestError::RangeNotFound { range, store })?;
        let term = match route.leader {
            Some(hint) if hint.store == self.me => hint.term,
            leader => return Err(RequestError::NotLeader { range, leader }),
        };
        let body = placement_body(matches!(kind, Kind::ReadState(_)), encode(kind));
        let request = request(range, PLACEMENT_VERSION, term, body);
        let reply = self.machine.ask(request);
        let reply = PlacementReply::decode(reply.await?)
            .map_err(|e| RequestError::Unavailable(format!("the placement state: {e}")))?;
        match reply.state {
            Some(state) => Ok((term, state)),
            None => Err(RequestError::Unavailable(reply.error)),
        }
    }
}
