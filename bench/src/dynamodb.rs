//! The same loads on DynamoDB-compatible servers: PutItem, GetItem and UpdateItem on one table,
//! over HTTP/1.1 with one connection per client. Requests carry an Authorization header like an
//! SDK's, but without a valid signature.

use super::task_driver::{BenchClient, CONNECT_DEADLINE, FailedRequest};
use super::workload::Op;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::{Value as Json, json};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;

/// The table must become active within this time.
const TABLE_DEADLINE: Duration = Duration::from_secs(15);
const AUTHORIZATION_OF_NOBODY: &str = "AWS4-HMAC-SHA256 Credential=bench/20260101/us-east-1/dynamodb/aws4_request, SignedHeaders=host;x-amz-target, Signature=0";

/// One connection. Its clones share it, one request at a time.
#[derive(Clone)]
pub struct DynamoConnection {
    http: Arc<tokio::sync::Mutex<SendRequest<Full<Bytes>>>>,
    host: String,
    table: String,
}

/// Opens a connection to each of `endpoints`, and creates `table` if it doesn't exist.
pub async fn connect(
    endpoints: Vec<String>,
    table: String,
) -> Result<Vec<DynamoConnection>, String> {
    let mut connections = Vec::with_capacity(endpoints.len());
    for address in endpoints {
        let http = open(&address)
            .await
            .map_err(|error| format!("can't connect to {address}: {error}"))?;
        connections.push(DynamoConnection {
            http: Arc::new(tokio::sync::Mutex::new(http)),
            host: address,
            table: table.clone(),
        });
    }
    if let Some(first) = connections.first_mut() {
        let made = first.make_table().await;
        made.map_err(|failed| format!("--table {table}: {}: {}", failed.kind, failed.message))?;
    }
    Ok(connections)
}

async fn open(address: &str) -> Result<SendRequest<Full<Bytes>>, Box<dyn Error>> {
    let connecting = tokio::time::timeout(CONNECT_DEADLINE, TcpStream::connect(address));
    let stream = connecting.await.map_err(|_| "no answer")??;
    stream.set_nodelay(true)?;
    let (http, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // This task ends with the connection. Its errors also reach the requests.
    tokio::spawn(connection);
    Ok(http)
}

impl DynamoConnection {
    async fn make_table(&mut self) -> Result<(), FailedRequest> {
        let table = json!({
            "TableName": self.table,
            "KeySchema": [{ "AttributeName": "pk", "KeyType": "HASH" }],
            "AttributeDefinitions": [{ "AttributeName": "pk", "AttributeType": "S" }],
            "BillingMode": "PAY_PER_REQUEST",
        });
        match self.call("CreateTable", &table).await {
            Err(failed) if failed.kind != "ResourceInUseException" => return Err(failed),
            _ => {}
        }
        let until = Instant::now() + TABLE_DEADLINE;
        let name = json!({ "TableName": self.table });
        loop {
            let described = self.call("DescribeTable", &name).await?;
            if described["Table"]["TableStatus"] == "ACTIVE" {
                return Ok(());
            }
            if Instant::now() > until {
                let why = format!("the table is still {}", described["Table"]["TableStatus"]);
                return Err(FailedRequest::new("timeout", why));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn post(
        &self,
        operation: &str,
        body: &Json,
    ) -> Result<(StatusCode, Json), Box<dyn Error>> {
        let request = Request::post("/")
            .header(HOST, &self.host)
            .header(CONTENT_TYPE, "application/x-amz-json-1.0")
            .header("x-amz-target", format!("DynamoDB_20120810.{operation}"))
            .header(AUTHORIZATION, AUTHORIZATION_OF_NOBODY)
            .body(Full::new(Bytes::from(body.to_string())))?;
        let mut http = self.http.lock().await;
        http.ready().await?;
        let (head, body) = http.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok((head.status, serde_json::from_slice(&body)?))
    }

    async fn call(&mut self, operation: &str, body: &Json) -> Result<Json, FailedRequest> {
        let broken = |error| FailedRequest::new("connection", error);
        let (status, json) = self.post(operation, body).await.map_err(broken)?;
        if status == StatusCode::OK {
            return Ok(json);
        }
        let kind = json["__type"].as_str().unwrap_or_default();
        let message = json["message"].as_str().or(json["Message"].as_str());
        let kind = kind.rsplit('#').next().unwrap_or_default();
        Err(FailedRequest::new(kind, message.unwrap_or_default()))
    }
}

impl BenchClient for DynamoConnection {
    async fn send(&mut self, op: Op, key: Bytes, value: Bytes) -> Result<bool, FailedRequest> {
        let key = String::from_utf8_lossy(&key);
        let value = String::from_utf8_lossy(&value);
        let key = json!({ "S": key });
        match op {
            Op::Set => {
                let item = json!({ "pk": key, "value": { "S": value } });
                let body = json!({ "TableName": self.table, "Item": item });
                self.call("PutItem", &body).await.map(|_| true)
            }
            Op::Get => {
                let body = json!({ "TableName": self.table, "Key": { "pk": key }, "ConsistentRead": true });
                let found = self.call("GetItem", &body).await?;
                Ok(!found["Item"].is_null())
            }
            Op::Incr => {
                let body = json!({
                    "TableName": self.table,
                    "Key": { "pk": key },
                    "UpdateExpression": "ADD n :one",
                    "ExpressionAttributeValues": { ":one": { "N": "1" } },
                });
                self.call("UpdateItem", &body).await.map(|_| true)
            }
            other => unreachable!("the flags allow no {other:?} on DynamoDB"),
        }
    }
}
