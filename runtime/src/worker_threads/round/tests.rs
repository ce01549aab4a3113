//! Tests of a round, and the requests that other tests of the worker's threads use too.

use super::*;
use bytes::Bytes;
use rangekv_proto::{
    RangeId, ReplySink, Request, RequestBody, RequestStreamTag, Response, TraceMark,
};
use std::sync::Arc;

struct NoReplySink;
impl ReplySink for NoReplySink {
    fn complete(&self, _: u64, _: Response) {}

    fn at_work(&self, _: u64) {}
}

/// Multiples of 10 are no requests.
fn event(number: u64) -> Event {
    if number.is_multiple_of(10) {
        return Event::Unreachable(StoreId(number));
    }
    request(number, 1, 1)
}

pub fn request(number: u64, range: u64, version: u64) -> Event {
    let request = Request {
        range: RangeId(range),
        version,
        term: 0,
        mark: TraceMark::NONE,
        request_stream: RequestStreamTag::NONE,
        body: RequestBody::Admin(Bytes::new()),
    };
    Event::Request {
        request,
        sink: Arc::new(NoReplySink),
        token: number,
        arrived_ns: 0,
    }
}

pub fn number(event: &Event) -> u64 {
    match event {
        Event::Request { token, .. } => *token,
        Event::Unreachable(store) => store.0,
        _ => unreachable!("the test has no others"),
    }
}

#[test]
fn requests_wait_for_the_next_round_when_the_time_is_up_and_nothing_else_does() {
    let mut handled = Vec::new();
    // Up at the third request only: those behind it must not overtake it.
    let asked = Cell::new(0);
    let is_time_up = || {
        asked.set(asked.get() + 1);
        asked.get() == 3
    };
    let events = [1, 10, 2, 3, 20, 4, 30].into_iter().map(event);
    let late = handle_all(events, is_time_up, |event| handled.push(number(&event)));
    assert_eq!(handled, [1, 10, 2, 20, 30]);
    assert_eq!(late.iter().map(number).collect::<Vec<_>>(), [3, 4]);
}

#[test]
fn groups_by_store_and_keeps_the_order() {
    let messages = [(1, 'a'), (2, 'b'), (1, 'c'), (3, 'd'), (2, 'e')];
    let groups = by_store(messages.into_iter().map(|(s, m)| (StoreId(s), m)));
    let want = vec![
        (StoreId(1), vec!['a', 'c']),
        (StoreId(2), vec!['b', 'e']),
        (StoreId(3), vec!['d']),
    ];
    assert_eq!(groups, want);
}
