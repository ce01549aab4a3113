//! Asks all ranges that hold Redis's keys.
//!
//! Invariant: each key is covered by exactly one response, whatever splits and merges meanwhile. A request names its keys, and the response
//! says up to where the range has covered them. The rest is asked for again.

use super::{Cluster, Failure, Result};
use crate::wire::{Request, Response, Task};
use bytes::Bytes;
use futures::stream::{FuturesOrdered, StreamExt};
use prost::Message;
use rangekv_model_redis::layout::keys;
use rangekv_proto::EvaluatorId;

/// Requests of one command at the same time.
const IN_FLIGHT_MAX: usize = 64;

/// Asks the range that holds the request's start.
pub(super) async fn ask(cluster: &impl Cluster, request: Request) -> Result<Response> {
    let (read_only, command) = (
        request.task() != Task::Change,
        request.encode_to_vec().into(),
    );
    let response = cluster
        .evaluate(request.start, EvaluatorId::SEARCH, read_only, command)
        .await
        .map_err(Failure)?;
    let response = Response::decode(response)
        .map_err(|why| format!("ERR the answer of a range can't be read: {why}"))?;
    if response.error.is_empty() {
        Ok(response)
    } else {
        Err(Failure(response.error))
    }
}

/// Gives all responses to `take`, in the order of their keys. So the rows of an aggregation always come in the same order.
pub(super) async fn ask_all(
    cluster: &impl Cluster,
    request: Request,
    mut take: impl FnMut(Response) -> Result<()>,
) -> Result<()> {
    let (first, last) = (keys::slot_start(0), keys::slot_start(keys::SLOTS));
    let inner = cluster
        .starts()
        .into_iter()
        .filter(|start| first < *start && *start < last);
    let cuts = Vec::from_iter(
        std::iter::once(first.clone())
            .chain(inner)
            .chain([last.clone()]),
    );
    let mut due = Vec::from_iter(
        cuts.windows(2)
            .rev()
            .map(|pair| (pair[0].clone(), pair[1].clone())),
    );
    let mut in_flight = FuturesOrdered::new();
    loop {
        let spans = std::iter::from_fn(|| due.pop()).take(IN_FLIGHT_MAX - in_flight.len());
        in_flight.extend(spans.map(|(start, end)| {
            ask_up_to(
                cluster,
                Request {
                    start,
                    end,
                    ..request.clone()
                },
            )
        }));
        let Some((response, end)) = in_flight.next().await.transpose()? else {
            return Ok(());
        };
        if !response.end.is_empty() && response.end < end {
            let start = response.end.clone();
            in_flight.push_front(ask_up_to(
                cluster,
                Request {
                    start,
                    end,
                    ..request.clone()
                },
            ));
        }
        take(response)?;
    }
}

/// As [`ask`]. Also returns the request's end.
async fn ask_up_to(cluster: &impl Cluster, request: Request) -> Result<(Response, Bytes)> {
    let end = request.end.clone();
    Ok((ask(cluster, request).await?, end))
}
