//! Asks all ranges that hold Redis's keys.

use super::{Failure, Result, SearchNode};
use crate::wire::{Request, Response, Task};
use futures::stream::{FuturesOrdered, StreamExt};
use prost::Message;
use rangekv_model_redis::layout::keys;
use rangekv_proto::EvaluatorId;
use rangekv_router::client::{each_range, ClusterClient, RangeIterator};
use rangekv_router::dispatch::RangeCommand;

/// Requests of one command at the same time.
const IN_FLIGHT_MAX: usize = 64;

/// Asks the range that holds the request's start.
pub(super) async fn ask(cluster: &impl SearchNode, request: Request) -> Result<Response> {
    let (read_only, command) = (
        request.task() != Task::Change,
        request.encode_to_vec().into(),
    );
    let command = RangeCommand::at(request.start, EvaluatorId::SEARCH, read_only, command);
    let response = cluster.client().command(command).await;
    let response = Response::decode(response.map_err(Failure::Cluster)?)
        .map_err(|why| format!("ERR the answer of a range can't be read: {why}"))?;
    if response.error.is_empty() {
        Ok(response)
    } else {
        Err(Failure::Reply(response.error))
    }
}

/// Gives all responses to `take`, in the order of their keys. So the rows of an aggregation always come in the same order.
pub(super) async fn ask_all(
    cluster: &impl SearchNode,
    request: Request,
    mut take: impl FnMut(Response) -> Result<()>,
) -> Result<()> {
    let all = each_range(keys::slot_start(0)..keys::slot_start(keys::SLOTS));
    let (mut due, mut in_flight) = (
        all.split(cluster.client()).into_iter(),
        FuturesOrdered::new(),
    );
    let ask_next = |mut ranges: RangeIterator| {
        let mut request = request.clone();
        (request.start, request.end) = (ranges.rest.start.clone(), ranges.rest.end.clone());
        async move {
            let response = ask(cluster, request).await?;
            ranges
                .advance(response.end.clone())
                .map_err(|why| format!("ERR {why}"))?;
            Ok::<_, Failure>((response, ranges))
        }
    };
    loop {
        let room = IN_FLIGHT_MAX - in_flight.len();
        in_flight.extend(due.by_ref().take(room).map(ask_next));
        let Some((response, ranges)) = in_flight.next().await.transpose()? else {
            return Ok(());
        };
        if !ranges.is_done() {
            in_flight.push_front(ask_next(ranges));
        }
        take(response)?;
    }
}
