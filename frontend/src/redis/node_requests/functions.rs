//! Commands on the libraries of functions.
//!
//! After a change, all nodes forget their copies before the client is answered. A node that does not confirm this uses its
//! copy for [`FRESH_MS`] at most, so the client waits that long instead.

use bytes::Bytes;
use rangekv_model_redis::layout::keys;
use rangekv_node::admin::failure::AdminError;
use rangekv_proto::{EvaluatorId, PeerCall};
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::stores::StoreSender;
use rangekv_router_redis::functions::FRESH_MS;
use rangekv_router_redis::pubsub::PubSubRequest;
use rangekv_runtime::running_node::RunningNode;
use std::time::Duration;
use tokio::task::JoinSet;

/// The range of the libraries has this long to answer.
const TIME_MAX: Duration = Duration::from_secs(3);

pub async fn run(node: &RunningNode, command: Bytes, changes: bool) -> Result<Bytes, AdminError> {
    let key = Bytes::from_static(keys::FUNCTIONS);
    let command = RangeCommand::at(key, EvaluatorId::REDIS, !changes, command);
    let reply = node.client.within(TIME_MAX).command(command).await;
    // After an error they may have changed as well.
    if changes {
        forget_everywhere(node).await;
    }
    Ok(reply?)
}

async fn forget_everywhere(node: &RunningNode) {
    node.hub.functions.forget();
    let ask = PubSubRequest::ForgetFunctions.encode();
    let mut asked = JoinSet::new();
    for store in node.stores.others() {
        let (calls, ask) = (node.client.clone(), ask.clone());
        asked.spawn(async move { calls.ask(store, PeerCall::PubSub(ask)).await.is_ok() });
    }
    let fresh = tokio::time::sleep(Duration::from_millis(FRESH_MS));
    let all = async {
        while let Some(confirmed) = asked.join_next().await {
            if !confirmed.unwrap_or(false) {
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::select! {
        () = all => {}
        () = fresh => {}
    }
}
