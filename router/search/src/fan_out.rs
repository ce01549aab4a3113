//! Asks all ranges that hold the keys of a request.

use crate::{Result, SearchError, SearchNode, reserve};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{FuturesOrdered, StreamExt};
use prost::Message;
use rangekv_model_search::wire::{RangeSpan, RangeTask, Request, Response};
use rangekv_proto::EvaluatorId;
use rangekv_router::client::{ClusterClient, RangeIterator, each_range};
use rangekv_router::dispatch::RangeCommand;
use std::collections::{BTreeMap, VecDeque};

/// Requests of one command at the same time.
const IN_FLIGHT_MAX: usize = 64;

/// Expired keys that one request removes. The range's worker does that without another thread.
const REMOVED_KEYS_MAX: usize = 128;

/// A larger request reserves its memory. Each range gets a copy of it.
const FREE_BYTES: usize = 16 << 10;

/// Asks the range that holds the request's start.
pub(crate) async fn ask(cluster: &impl SearchNode, request: &Request) -> Result<Response> {
    let memory = cluster.reservation();
    let bytes = request.encoded_len()
        + size_of_val(&request.args[..])
        + size_of_val(&request.definition[..]);
    if bytes > FREE_BYTES {
        reserve(&memory, bytes)?;
    }
    // A removal of expired keys counts as a read, since it may be repeated.
    let read_only = !matches!(request.task(), RangeTask::Change | RangeTask::Mark);
    let (start, command) = (request.start.clone(), request.encode_to_vec().into());
    let command = RangeCommand::at(start, EvaluatorId::SEARCH, read_only, command);
    let response = cluster.client().command(command).await;
    let response = Response::decode(response.map_err(SearchError::Cluster)?)
        .map_err(|why| format!("ERR the answer of a range can't be read: {why}"))?;
    if response.error.is_empty() {
        Ok(response)
    } else {
        Err(SearchError::Reply(response.error))
    }
}

/// As [`ask`]. It first has the expired documents removed that the answer would leave out (expired-means-removed).
async fn ask_after_removals(cluster: &impl SearchNode, request: &mut Request) -> Result<Response> {
    request.expired_until_ms = Some(u64::MAX);
    loop {
        let response = ask(cluster, request).await?;
        if response.expired.is_empty() {
            return Ok(response);
        }
        let pages = response.expired.chunks(REMOVED_KEYS_MAX);
        try_join_all(pages.map(|keys| remove(cluster, request, keys))).await?;
        request.expired_until_ms = Some(response.expired_until_ms);
    }
}

/// Removes what has expired of these ascending record keys, range by range.
async fn remove(cluster: &impl SearchNode, search: &Request, mut keys: &[Bytes]) -> Result<()> {
    while !keys.is_empty() {
        let end = ask(cluster, &search.removal_of(keys)).await?.end;
        keys = &keys[keys.partition_point(|key| end.is_empty() || *key < end)..];
    }
    Ok(())
}

/// Gives all responses to `take`, in the order of their keys. So the rows of an aggregation always come in the same order.
pub(crate) async fn ask_all(
    cluster: &impl SearchNode,
    request: Request,
    take: impl FnMut(Response) -> Result<()>,
) -> Result<()> {
    let ranges = known_ranges(cluster, &request).into_iter();
    let due = ranges.map(|it| (it, Vec::new())).collect();
    ask_each(cluster, request, due, take).await
}

/// As [`ask_all`], with one request for each store, and in any order.
pub(crate) async fn ask_stores(
    cluster: &impl SearchNode,
    request: Request,
    take: impl FnMut(Response) -> Result<()>,
) -> Result<()> {
    let (mut due, mut stores) = (VecDeque::new(), BTreeMap::<_, Vec<RangeSpan>>::new());
    for known in known_ranges(cluster, &request) {
        if let Some((store, range)) = cluster.leader_of(&known.rest.start) {
            let (range, start, end) = (range.0, known.rest.start, known.rest.end);
            let spans = stores.entry(store).or_default();
            spans.push(RangeSpan { range, start, end });
        } else {
            due.push_back((known, Vec::new()));
        }
    }
    for mut spans in stores.into_values() {
        // The ranges take turns, since all the work counts as load of the one that is asked.
        let asked = spans.swap_remove(cluster.now_ms() as usize % spans.len());
        due.push_back((each_range(asked.start..asked.end), spans));
    }
    ask_each(cluster, request, due, take).await
}

fn known_ranges(cluster: &impl SearchNode, request: &Request) -> Vec<RangeIterator> {
    each_range(request.start.clone()..request.end.clone()).split(cluster.client())
}

async fn ask_each(
    cluster: &impl SearchNode,
    request: Request,
    mut due: VecDeque<(RangeIterator, Vec<RangeSpan>)>,
    mut take: impl FnMut(Response) -> Result<()>,
) -> Result<()> {
    let mut in_flight = FuturesOrdered::new();
    let ask_next = |(mut ranges, others): (RangeIterator, Vec<RangeSpan>)| {
        let request = &request;
        async move {
            // Each copy is reserved before the next one is made.
            let mut request = request.clone();
            (request.start, request.end) = (ranges.rest.start.clone(), ranges.rest.end.clone());
            request.others = others;
            let response = ask_after_removals(cluster, &mut request).await?;
            ranges
                .advance(response.end.clone())
                .map_err(|why| format!("ERR {why}"))?;
            Ok::<_, SearchError>((response, ranges, request.others))
        }
    };
    loop {
        let count = due.len().min(IN_FLIGHT_MAX - in_flight.len());
        in_flight.extend(due.drain(..count).map(ask_next));
        let Some((response, ranges, others)) = in_flight.next().await.transpose()? else {
            return Ok(());
        };
        if !ranges.is_done() {
            in_flight.push_front(ask_next((ranges, Vec::new())));
        }
        for (at, span) in (0..).zip(others) {
            if response.covered.binary_search(&at).is_err() {
                due.push_back((each_range(span.start..span.end), Vec::new()));
            }
        }
        take(response)?;
    }
}
