//! The same loads on etcd: Put, Txn and linearizable Range over gRPC. Clients share HTTP/2 connections,
//! as etcd's own clients do.

use super::task_driver::{BenchClient, CONNECT_DEADLINE, FailedRequest};
use super::workload::Op;
use bytes::Bytes;
use rangekv_proto::etcd::kv_client::KvClient;
use rangekv_proto::etcd::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::transport::{Channel, Endpoint};

/// Opens a connection to each of `endpoints`. An error names the endpoint that can't be reached.
pub async fn connect(endpoints: Vec<String>) -> Result<Vec<KvClient<Channel>>, String> {
    let mut clients = Vec::with_capacity(endpoints.len());
    for address in &endpoints {
        let failed = |error| format!("can't connect to {address}: {error}");
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
        let endpoint = endpoint.connect_timeout(CONNECT_DEADLINE);
        clients.push(KvClient::new(endpoint.connect().await.map_err(failed)?));
    }
    Ok(clients)
}

impl BenchClient for KvClient<Channel> {
    async fn send(&mut self, op: Op, key: Bytes, value: Bytes) -> Result<bool, FailedRequest> {
        let sent = match op {
            Op::Set => self.put(PutRequest { key, value }).await.map(|_| true),
            Op::Get => self
                .range(RangeRequest { key })
                .await
                .map(|reply| reply.get_ref().count > 0),
            Op::Mset2 => {
                // etcd refuses a transaction that names a key twice, so the second key is not drawn.
                let other = [b"other:", &key[..]].concat().into();
                let put = |key| RequestOp {
                    request_put: Some(PutRequest {
                        key,
                        value: value.clone(),
                    }),
                };
                let success = vec![put(key), put(other)];
                self.txn(TxnRequest { success }).await.map(|_| true)
            }
            other => unreachable!("the flags allow no {other:?} on etcd"),
        };
        sent.map_err(|status| FailedRequest::new(&format!("{:?}", status.code()), status.message()))
    }
}
