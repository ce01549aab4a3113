//! The Redis port of a store that waits for its membership. Every command is answered at once, with an error that
//! clients retry. Connections end when the store is a member, so that clients come again and find the real frontend.

use bytes::BytesMut;
use rangekv_model_redis::reply;
use rangekv_net::acceptor::Acceptor;
use rangekv_net::stream::MaybeTlsStream;
use rangekv_node::identity::membership::Membership;
use rangekv_router_redis::resp::{Parser, RequestLimits};
use rangekv_router_redis::server::admit;
use rangekv_runtime::running_node::why_waiting;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

/// A client that sends a command of this size without an end is cut off.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// Serves until `membership` is taken.
pub async fn serve(gate: &mut Acceptor, membership: &Arc<Membership>) {
    tokio::select! {
        _ = membership.taken() => {}
        never = refuse_all(gate, membership) => match never {},
    }
}

/// Serves until it is dropped, which ends all connections.
pub async fn refuse_all(gate: &mut Acceptor, membership: &Arc<Membership>) -> Infallible {
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            (stream, visitor) = gate.next() => {
                if visitor.is_at_open_port() {
                    visitor.trust();
                }
                if let Some(stream) = admit(stream, &visitor).filter(|_| !visitor.is_over_budget) {
                    clients.spawn(refuse(stream, membership.clone()));
                }
            }
            Some(_) = clients.join_next() => {}
        }
    }
}

async fn refuse(mut stream: MaybeTlsStream, membership: Arc<Membership>) -> std::io::Result<()> {
    let limits = RequestLimits {
        request_bytes_max: BUFFER_BYTES_MAX,
        ..RequestLimits::default()
    };
    let (mut parser, mut buffer, mut args) = (Parser::new(limits), BytesMut::new(), Vec::new());
    while stream.read_buf(&mut buffer).await? > 0 {
        loop {
            match parser.next(&mut buffer, &mut args) {
                Ok(true) if args[0].eq_ignore_ascii_case(b"PING") => {
                    stream.write_all(b"+PONG\r\n").await?;
                }
                // By this `CLUSTER MEET` finds where a store accepts a membership.
                Ok(true) if args[0].eq_ignore_ascii_case(b"INFO") => {
                    let (name, grpc) = (membership.name(), &membership.addresses.grpc);
                    let info =
                        format!("# Server\r\nrangekv_node:{name}\r\nrangekv_grpc:{grpc}\r\n");
                    stream.write_all(&reply::bulk(info.as_bytes())).await?;
                }
                Ok(true) => stream.write_all(error(&membership).as_bytes()).await?,
                Ok(false) => break,
                Err(malformed) => {
                    let reply = format!("-{malformed}\r\n");
                    stream.write_all(reply.as_bytes()).await?;
                    return stream.flush().await;
                }
            }
        }
        stream.flush().await?;
    }
    Ok(())
}

fn error(membership: &Membership) -> String {
    format!("-CLUSTERDOWN {}\r\n", why_waiting(membership))
}
