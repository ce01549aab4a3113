//! Reads the body of a request, and does not wait for ever. A body that stalls would keep its memory.

use axum::body::Body;
use bytes::Bytes;
use futures::FutureExt;
use http_body_util::BodyExt;
use std::time::Duration;

/// The longest pause within a body.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// The next bytes of `body`; `None` at its end. The error says why there are no more.
pub async fn next_bytes(body: &mut Body) -> Result<Option<Bytes>, String> {
    // Most bodies come with their heads, and need no timer.
    let frame = match body.frame().now_or_never() {
        Some(frame) => frame,
        None => {
            let waited = tokio::time::timeout(PAUSE_MAX, body.frame()).await;
            waited.map_err(|_| format!("nothing came for {} s", PAUSE_MAX.as_secs()))?
        }
    };
    let frame = frame.transpose().map_err(|error| error.to_string())?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}
