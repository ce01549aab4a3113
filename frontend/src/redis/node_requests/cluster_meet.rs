//! `CLUSTER MEET`: gives a store that waits for a cluster its place in this one.
//!
//! A store can also ask for its place itself, with `--join`. Both end in the same registration and the same
//! offer.

use bytes::Bytes;
use rangekv_model_redis::reply;
use rangekv_net::dial::Dialer;
use rangekv_node::admin::failure::AdminError;
use rangekv_node::identity::join;
use rangekv_node::rpc::Peer;
use rangekv_proto::internal::{Identity, JoinRequest};
use rangekv_runtime::running_node::RunningNode;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// A Redis port has this long to say whose it is.
const ASK_TIME_MAX: Duration = Duration::from_secs(1);
/// More of an `INFO` is not read.
const INFO_BYTES_MAX: usize = 64 << 10;

/// Meets the store whose Redis port, or port for other stores, is `port`.
pub(super) async fn meet(
    node: &RunningNode,
    host: &str,
    port: u16,
    bus_port: Option<u16>,
) -> Result<Bytes, AdminError> {
    // throwaway-stays-alone
    if node.is_throwaway {
        let why = "a throwaway node can never be part of a cluster";
        return Err(AdminError::Refused(why.into()));
    }
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    let address = format!("{host}:{port}");
    let bus = bus_port.map(|port| format!("{host}:{port}"));
    let known = node.book.all().into_values().any(|entry| {
        entry.redis == address || entry.grpc == address || bus.as_ref() == Some(&entry.grpc)
    });
    if known {
        return Ok(reply::ok());
    }
    let me = &node.membership.addresses.grpc;
    let (grpc, identity) = find(node, &address, bus).await.map_err(|why| {
        AdminError::Refused(format!(
            "no RangeKV store answers at {address}: {why}; start it with `--join {me}`, and it \
             comes by itself"
        ))
    })?;
    let ours = node.identity.cluster;
    match identity.cluster {
        0 => {}
        cluster if cluster == ours => return Ok(reply::ok()),
        cluster => {
            return Err(AdminError::Refused(format!(
                "{} at {address} belongs to another cluster, {cluster:016x}; to join this one it \
                 must be started with an empty data directory and `--join {me}`",
                identity.name
            )));
        }
    }
    if identity.founding != 0 {
        return Err(AdminError::Refused(format!(
            "{} at {address} is about to make a cluster of its own; start it with `--join {me}` \
             instead",
            identity.name
        )));
    }
    let dialer = node.process.dialer.expecting(&identity.name);
    let request = JoinRequest {
        identity: Some(identity),
        ..JoinRequest::default()
    };
    let unavailable = |status: tonic::Status| AdminError::Unavailable(status.message().into());
    let mut store = dialer.dial(&grpc).await.map_err(unavailable)?;
    let membership = join::answer(&node.client, &node.book, request).await;
    let membership = membership.map_err(unavailable)?;
    if !membership.error.is_empty() {
        return Err(AdminError::Refused(membership.error));
    }
    let Some(offer) = membership.initialise else {
        let why = "the placement driver's leader can't say yet";
        return Err(AdminError::Unavailable(why.into()));
    };
    let reply = store.initialise_store(offer).await.map_err(|status| {
        AdminError::Unknown(format!("whether it took its place: {}", status.message()))
    })?;
    let reply = reply.into_inner();
    let refused = AdminError::Refused(reply.reason);
    reply.accepted.then(reply::ok).ok_or(refused)
}

/// Where the store takes a place, and who it is.
async fn find(
    node: &RunningNode,
    address: &str,
    bus: Option<String>,
) -> Result<(String, Identity), String> {
    let grpc = match bus {
        Some(bus) => bus,
        None => match grpc_by_redis(&node.process.dialer, address).await {
            Ok(Some(grpc)) => grpc,
            // Perhaps the port that stores use.
            Ok(None) | Err(_) => address.to_owned(),
        },
    };
    let identity = Peer::at(&grpc).identify(&*node.world, None).await;
    let identity = identity.map_err(|status| status.message().to_owned())?;
    Ok((grpc, identity))
}

/// What the Redis port of a store, waiting or not, says of its port for other stores; `None` =
/// it is the Redis port of something else.
async fn grpc_by_redis(dialer: &Dialer, address: &str) -> std::io::Result<Option<String>> {
    let ask = async {
        let mut stream = dialer.open(address, None).await?;
        let info = b"*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n";
        stream.write_all(info).await?;
        stream.flush().await?;
        let mut said = Vec::new();
        while said.len() < INFO_BYTES_MAX && stream.read_buf(&mut said).await? > 0 {
            if let Some(grpc) = grpc_in(&String::from_utf8_lossy(&said)) {
                return Ok(Some(grpc));
            }
        }
        Ok(None)
    };
    timeout(ASK_TIME_MAX, ask).await?
}

fn grpc_in(info: &str) -> Option<String> {
    let (_, rest) = info.split_once("\r\nrangekv_grpc:")?;
    let (address, _) = rest.split_once("\r\n")?;
    Some(address.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_address_once_its_line_is_whole() {
        let whole = "$9\r\n# Server\r\nrangekv_grpc:10.0.0.4:50051\r\n\r\n";
        assert_eq!(grpc_in(whole).as_deref(), Some("10.0.0.4:50051"));
        assert_eq!(grpc_in(&whole[..whole.len() - 4]), None);
    }
}
