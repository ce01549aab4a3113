//! The memory of a request over HTTP, kept in a task-local variable.
//!
//! Its body, the replies of ranges and the answer each take many times their bytes, as trees of JSON do. The code
//! that meets them [reserves](reserve) that memory, which then counts as used until the request is answered.

use rangekv_proto::reservation::{Reservation, overhead};

/// Bodies and replies with fewer bytes need no reservation. So small requests are served while large ones take the whole budget.
pub const FREE_BYTES: usize = 4 << 10;
/// The reason that a client is given if a reservation fails.
pub const NO_MEMORY: &str = "this node has too little memory for the request";

tokio::task_local! {
    static RESERVATION: Reservation;
}

/// Runs `work` as one request. Tasks that `work` spawns are not part of it.
pub fn run<F: Future>(reservation: Reservation, work: F) -> impl Future<Output = F::Output> {
    RESERVATION.scope(reservation, work)
}

/// Reserves so many more bytes for the current request. Returns whether they fit. Outside of a request they always do.
pub fn reserve(bytes: usize) -> bool {
    RESERVATION.try_with(|all| all.add(bytes)).unwrap_or(true)
}

/// Gives up all that the current request has reserved.
pub fn release() {
    // Outside of a request nothing is reserved.
    RESERVATION.try_with(Reservation::release).ok();
}

/// Estimates the memory of a text of JSON once it is parsed, bytes.
pub fn tree_bytes(json: &[u8]) -> usize {
    let (mut bytes, mut is_in_string, mut rest) = (json.len(), false, json.iter());
    while let Some(byte) = rest.next() {
        match (byte, is_in_string) {
            (b'"', _) => is_in_string = !is_in_string,
            (b'\\', true) => _ = rest.next(),
            (b'{', false) => bytes += overhead::JSON_OBJECT,
            (b'[' | b',', false) => bytes += overhead::JSON_VALUE,
            _ => {}
        }
    }
    bytes
}
