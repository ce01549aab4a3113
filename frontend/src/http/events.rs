//! `/events`: the state of the cluster as server-sent events, for the status page.
//!
//! The event `snapshot` carries the whole state, and is sent when it differs from the last one.
//! Otherwise `tick` says that the store is alive, and how old its information is. If the state is
//! unavailable, `trouble` says why. A page that receives no events therefore knows that its
//! connection is broken.

use super::answer::HttpError;
use super::routes::StatusServerState;
use axum::extract::State;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::stream::{self, Stream};
use serde_json::json;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Greatest number of pages that follow one store. Further ones get a 503.
const VIEWERS_MAX: usize = 64;

/// A page that follows the events.
struct EventSubscriber {
    site: Arc<StatusServerState>,
    turn: Duration,
    first: bool,
    seen: Option<Arc<str>>,
}

impl Drop for EventSubscriber {
    fn drop(&mut self) {
        self.site.viewers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// `GET /events`
pub async fn follow(State(site): State<Arc<StatusServerState>>) -> Response {
    let viewers = site.viewers.fetch_add(1, Ordering::Relaxed);
    let viewer = EventSubscriber {
        site,
        turn: Duration::from_secs(1),
        first: true,
        seen: None,
    };
    if viewers >= VIEWERS_MAX {
        let why = format!("{VIEWERS_MAX} pages follow this store already; try another store");
        return HttpError::unavailable(why).into_response();
    }
    Sse::new(events(viewer)).into_response()
}

fn events(viewer: EventSubscriber) -> impl Stream<Item = Result<Event, Infallible>> {
    stream::unfold(viewer, |mut viewer| async move {
        if !std::mem::take(&mut viewer.first) {
            tokio::time::sleep(viewer.turn).await;
        }
        let event = viewer.next().await;
        Some((Ok(event), viewer))
    })
}

impl EventSubscriber {
    async fn next(&mut self) -> Event {
        let snapshot = match self.site.snapshot().await {
            Ok(snapshot) => snapshot,
            Err(HttpError::Unavailable { why, .. }) => {
                self.seen = None;
                let failure = json!({ "why": why });
                return Event::default().event("trouble").data(failure.to_string());
            }
            Err(other) => return Event::default().event("trouble").data(format!("{other:?}")),
        };
        let ranges = snapshot.overview.ranges.len();
        self.turn = turn(ranges);
        let page = snapshot.page();
        if matches!(&self.seen, Some(seen) if Arc::ptr_eq(seen, &page)) {
            let tick = json!({ "taken_ms": snapshot.taken_ms });
            return Event::default().event("tick").data(tick.to_string());
        }
        let event = Event::default().event("snapshot").data(&*page);
        self.seen = Some(page);
        event
    }
}

/// Time between two events. It is longer for large clusters, so that each viewer costs about the
/// same.
fn turn(ranges: usize) -> Duration {
    Duration::from_secs(match ranges {
        0..=500 => 1,
        501..=2_000 => 2,
        _ => 5,
    })
}
