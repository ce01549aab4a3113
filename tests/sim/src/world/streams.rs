//! Streams of requests between stores. A stream keeps its order, and loses requests only when it breaks. Then the
//! sender gets an error for each open request. The outcome is unknown if the request may have been sent.

use super::random::exponential;
use super::schedule::MS;
use crate::cluster::{Caller, Cluster, Event, trace};
use crate::effects::StoreCall;
use rand::RngExt;
use rangekv_proto::{PeerCall, RequestError};
use std::collections::{BTreeMap, VecDeque};

/// The requests from one store to another.
#[derive(Default)]
pub(crate) struct Stream {
    /// Identifies the stream. A broken stream is replaced by one with a new id.
    id: u64,
    queue: VecDeque<(u64, PeerCall)>,
    /// A delivery is scheduled.
    turning: bool,
    /// Requests without a response, by the receiver's token.
    open: BTreeMap<u64, (StoreCall, bool)>,
}

/// All streams, by sender and receiver.
#[derive(Default)]
pub(crate) struct Streams {
    streams: BTreeMap<(usize, usize), Stream>,
    last_id: u64,
}

impl Cluster {
    /// Adds `sent` to the stream to `call.at`.
    pub(crate) fn send_on_stream(&mut self, mut call: StoreCall, sent: PeerCall) {
        let (from, to) = (call.node, call.at);
        let token = self.token();
        let streams = &mut self.streams;
        let stream = streams.streams.entry((from, to)).or_default();
        if stream.id == 0 {
            streams.last_id += 1;
            stream.id = streams.last_id;
        }
        call.stream = stream.id;
        stream.open.insert(token, (call, sent.is_harmless()));
        stream.queue.push_back((token, sent));
        if !std::mem::replace(&mut stream.turning, true) {
            let delay = 20_000 + exponential(&mut self.rng, 200_000) + self.stall();
            self.turn_after(delay, from, to, call.stream);
        }
    }

    /// How long a stream stands still while raft's messages go on. In some runs with transactions, a `Prepare` thus
    /// arrives after others have asked what became of it.
    fn stall(&mut self) -> u64 {
        let may_stall = self.workload.cross_range.is_some() && self.seed % 5 == 3 && !self.healed;
        if may_stall && self.rng.random_bool(0.03) {
            self.rng.random_range(600 * MS..1_500 * MS)
        } else {
            0
        }
    }

    fn turn_after(&mut self, delay: u64, from: usize, to: usize, stream: u64) {
        self.schedule
            .after(delay, Event::Stream { from, to, stream });
    }

    /// Delivers all or part of the queued requests, or breaks the stream.
    pub(crate) fn turn(&mut self, from: usize, to: usize, id: u64) {
        let Some(stream) = self.streams.streams.get(&(from, to)) else {
            return;
        };
        if stream.id != id {
            return;
        }
        let refused = self.nodes[to].process.is_none() || self.refuses_link(from, to);
        if refused || self.rng.random_bool(self.client_loss() / 4.0) {
            return self.break_stream(from, to);
        }
        if !self.net.is_open(from, to) {
            if self.rng.random_bool(0.3) {
                return self.break_stream(from, to);
            }
            let again = self.rng.random_range(10 * MS..400 * MS);
            return self.turn_after(again, from, to, id);
        }
        if self.net.is_clogged(from, to) {
            return self.turn_after(5 * MS, from, to, id);
        }
        let part = self.rng.random_bool(0.2);
        let stream = self
            .streams
            .streams
            .get_mut(&(from, to))
            .expect("just seen");
        let count = if part {
            stream.queue.len().div_ceil(2)
        } else {
            stream.queue.len()
        };
        let arrived: Vec<_> = stream.queue.drain(..count).collect();
        stream.turning = !stream.queue.is_empty();
        let calls: Vec<_> = arrived.iter().map(|(t, _)| stream.open[t]).collect();
        if stream.turning {
            let delay = exponential(&mut self.rng, 200_000);
            self.turn_after(delay, from, to, id);
        }
        for ((token, sent), (call, _)) in arrived.into_iter().zip(calls) {
            self.arrive(to, Caller::Store(call), token, sent);
        }
    }

    /// Whether the response under `token` reaches the sender; `None` = not yet.
    pub(crate) fn comes_back(
        &mut self,
        call: StoreCall,
        token: u64,
        is_final: bool,
    ) -> Option<bool> {
        if call.stream == 0 {
            return Some(true);
        }
        let (from, to) = (call.node, call.at);
        let stream = self.streams.streams.get_mut(&(from, to));
        let Some(stream) = stream.filter(|s| s.id == call.stream) else {
            return Some(false);
        };
        if self.net.is_open(to, from) && !self.net.is_clogged(to, from) {
            let is_open = stream.open.contains_key(&token);
            if is_final {
                stream.open.remove(&token);
            }
            return Some(is_open);
        }
        if self.rng.random_bool(0.3) {
            self.break_stream(from, to);
            return Some(false);
        }
        None
    }

    /// Breaks a stream. The callers of its open requests get an error after a while.
    pub(crate) fn break_stream(&mut self, from: usize, to: usize) {
        let Some(stream) = self.streams.streams.remove(&(from, to)) else {
            return;
        };
        trace!(
            self,
            "the stream n{from} → n{to} breaks, {} open",
            stream.open.len()
        );
        let unsent: Vec<u64> = stream.queue.iter().map(|(token, _)| *token).collect();
        let notices = 100_000 + exponential(&mut self.rng, 100 * MS);
        for (token, (mut call, read_only)) in stream.open {
            call.stream = 0;
            let known = unsent.contains(&token) && self.rng.random_bool(0.5);
            let why = "the connection broke".to_string();
            let error = if read_only || known {
                RequestError::Unavailable(why)
            } else {
                RequestError::OutcomeUnknown(why)
            };
            self.schedule.after(
                notices,
                Event::Response {
                    caller: Caller::Store(call),
                    token: 0,
                    response: Err(error),
                },
            );
        }
    }

    /// Breaks all streams of a store whose process has ended.
    pub(crate) fn break_streams_of(&mut self, node: usize) {
        let broken: Vec<(usize, usize)> = self.streams.streams.keys().copied().collect();
        for (from, to) in broken {
            if from == node {
                self.streams.streams.remove(&(from, to));
            } else if to == node {
                self.break_stream(from, to);
            }
        }
    }
}
