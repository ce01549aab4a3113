//! Traces: spans of sampled requests and of rare background work, sent to an OpenTelemetry
//! collector by OTLP over gRPC. Off unless `--otlp-endpoint` is given.
//!
//! The core has neither a clock nor a tracer. It only returns data: a frontend's session reports the
//! outcome of a sampled command ([`rangekv_router::trace`]), and the worker reports its work for a
//! traced request ([`rangekv_store::trace`]). This module turns the data into spans. [`spans`]
//! defines the spans and their names, [`export`] sends them, and [`rangekv_node::trace`] carries a trace
//! through a frontend's own calls.
//!
//! Invariants:
//! - All ids on which two stores must agree are computed from the trace's [`TraceMark`]. Only the mark
//!   is sent between stores.
//! - Nothing here waits for the collector. Spans that it can't take in time are dropped and
//!   counted.

pub mod export;
pub mod spans;

use crate::clock;
use export::SpanBatcher;
use opentelemetry::{KeyValue, Value};
use rand::RngExt;
use rangekv_node::identity::Identity;
use rangekv_node::trace::CurrentTrace;
use rangekv_proto::TraceMark;
use rangekv_router::trace::AnsweredTrace;
use rangekv_store::trace::{ElectionTrace, RequestTimings};
use spans::{RootSpan, root, unix};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The collector, and the share of requests that are traced.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceOptions {
    /// The collector: `http://host:port`, OTLP over gRPC.
    pub endpoint: String,
    /// The share of requests, 0 to 1.
    pub share: f64,
}

/// Makes spans and queues them for the collector.
pub struct Tracer {
    batches: SpanBatcher,
    share: f64,
}

impl Tracer {
    /// Starts a tracer for the node `me`, which sends spans as `options` say. Must be called within
    /// a runtime, which does the sending.
    pub fn start(options: &TraceOptions, me: &Identity) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Tracer {
            batches: SpanBatcher::start(&options.endpoint, &spans::resource(me))?,
            share: options.share,
        }))
    }

    /// Runs `work` for a new request, and traces it if the request is sampled. For frontends with few
    /// requests. `word` names the kind of an error.
    pub async fn sampled<T, E>(
        tracer: Option<&Arc<Self>>,
        frontend: &'static str,
        name: &'static str,
        word: impl Fn(&E) -> &'static str,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let drawn = |tracer: &&Arc<Self>| rand::rng().random::<f64>() < tracer.share;
        let Some(tracer) = tracer.filter(drawn) else {
            return work.await;
        };
        let (current, began_ns) = (CurrentTrace::new(mark()), unix_ns());
        let done = Box::pin(current.run(work)).await;
        let answered = AnsweredTrace {
            mark: current.mark,
            name,
            began_ns,
            ended_ns: unix_ns(),
            asked: current.asked(),
            error: done.as_ref().err().map(|error| word(error).to_owned()),
        };
        tracer.request(frontend, answered);
        done
    }

    /// Records a traced request that a frontend has answered.
    pub fn request(&self, frontend: &'static str, answered: AnsweredTrace) {
        let name = match frontend {
            "redis" => answered.name.to_ascii_uppercase(),
            _ => answered.name.to_owned(),
        };
        let asked = answered.asked;
        let mut attributes = vec![
            KeyValue::new("rangekv.frontend", frontend),
            KeyValue::new("db.operation.name", name.clone()),
            KeyValue::new("rangekv.questions", asked.questions as i64),
        ];
        if let Some(store) = asked.store {
            attributes.push(KeyValue::new("rangekv.asked", store.0 as i64));
        }
        match &asked.ranges[..] {
            [] => {}
            [range] => attributes.push(KeyValue::new("rangekv.range", range.0 as i64)),
            all => attributes.push(KeyValue::new("rangekv.ranges", all.len() as i64)),
        }
        self.batches.push(root(RootSpan {
            mark: answered.mark,
            serves: true,
            name: name.into(),
            began: unix(answered.began_ns),
            ended: unix(answered.ended_ns),
            attributes,
            error: answered.error,
        }));
    }

    /// Records the worker's part in traced requests, and the elections that it has won.
    pub fn worker(
        &self,
        traced: impl Iterator<Item = RequestTimings>,
        elections: impl Iterator<Item = ElectionTrace>,
    ) {
        let (now, now_ns) = (SystemTime::now(), clock::mono_ns());
        let wall_time = |mono_ns: u64| now - Duration::from_nanos(now_ns.saturating_sub(mono_ns));
        for traced in traced {
            for span in spans::stages(&traced, &wall_time, &mut || rand::rng().random()) {
                self.batches.push(span);
            }
        }
        for election in elections {
            let attributes = vec![
                KeyValue::new("rangekv.range", election.range.0 as i64),
                KeyValue::new("rangekv.term", election.term as i64),
            ];
            let mut span = internal_span("election", wall_time(election.lap.0));
            (span.ended, span.attributes) = (wall_time(election.lap.1), attributes);
            self.batches.push(root(span));
        }
    }

    /// Begins background work. All of it is traced, because there is little.
    pub fn begin(self: &Arc<Self>, name: &'static str) -> TracedWork {
        TracedWork(self.clone(), internal_span(name, SystemTime::now()))
    }

    /// Sends the waiting spans, within the given time. Later spans are not sent.
    pub fn close(&self, within: Duration) {
        self.batches.close(within);
    }
}

/// Makes the Redis frontend's spans.
impl rangekv_router::trace::Tracer for Tracer {
    fn share(&self) -> f64 {
        self.share
    }

    fn seed(&self) -> u64 {
        rand::rng().random()
    }

    fn unix_ns(&self) -> u64 {
        unix_ns()
    }

    fn answered(&self, request: AnsweredTrace) {
        self.request("redis", request);
    }
}

/// Background work that is being traced until it ends.
pub struct TracedWork(Arc<Tracer>, RootSpan);

impl TracedWork {
    /// The mark for requests that are part of this work.
    pub fn mark(&self) -> TraceMark {
        self.1.mark
    }

    /// Adds an attribute.
    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.1.attributes.push(KeyValue::new(name, value));
        self
    }

    /// Ends the work. `error` says why it failed.
    pub fn end(self, error: Option<String>) {
        let TracedWork(tracer, mut span) = self;
        (span.ended, span.error) = (SystemTime::now(), error);
        tracer.batches.push(root(span));
    }
}

/// Nanoseconds since the Unix epoch.
pub fn unix_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_nanos() as u64)
}

fn mark() -> TraceMark {
    TraceMark(rand::rng().random::<u64>().max(1))
}

/// The span of work that no client has asked for, at its beginning.
fn internal_span(name: &'static str, began: SystemTime) -> RootSpan {
    RootSpan {
        mark: mark(),
        serves: false,
        name: name.into(),
        began,
        ended: began,
        attributes: Vec::new(),
        error: None,
    }
}
