//! What a node gets from a real process: tokio, gRPC, and the threads and gauges of its store.

use super::rate_limiter::{RateLimiter, least_rate};
use super::transport::Transport;
use super::worker_threads::disk_space::DiskSpaceMonitor;
use super::worker_threads::mailbox::Mailbox;
use super::worker_threads::store_latency::try_disk;
use crate::clock;
use crate::trace::Tracer;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use prost::Message;
use rangekv_net::dial::Dialer;
use rangekv_net::tls::HTTP1;
use rangekv_node::rpc::{Peer, Rpc};
use rangekv_node::trace::BackgroundSpan;
use rangekv_node::world::{LocalMachine, LocalTask, World};
use rangekv_proto::internal::{CtlRequest, Heartbeat, ProbeRequest};
use rangekv_proto::{RangeId, ReplySink, StoreId};
use rangekv_store::event::{ClockReading, Event};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};

/// More of an answer to `/identity` is not read.
const INTRODUCTION_BYTES_MAX: usize = 1 << 20;

/// Metadata of a request that another store has passed on.
pub const PASSED_ON: &str = "rangekv-passed-on";

/// Marks a request to the leader as passed on.
pub fn passed_on<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let yes = tonic::metadata::MetadataValue::from(1);
    request.metadata_mut().insert(PASSED_ON, yes);
    request
}

/// The [`World`] of this process.
pub struct RealWorld {
    pub started: Instant,
    pub runtime: Handle,
    /// Opens connections to other stores.
    pub dialer: Dialer,
}

impl RealWorld {
    /// A dialer that accepts only the certificate of `peer`.
    pub fn dialer_of(&self, peer: &Peer) -> Dialer {
        match &peer.name {
            Some(name) => self.dialer.expecting(name),
            None => self.dialer.clone(),
        }
    }
}

impl World for RealWorld {
    fn now(&self) -> ClockReading {
        clock::now()
    }

    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(time))
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(task);
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.runtime.spawn_blocking(work);
    }

    /// The task has a runtime of its own, so its connections hold up no clients.
    fn spawn_thread(&self, name: &str, task: LocalTask) -> std::io::Result<()> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).thread_name(format!("{name}-io"));
        super::spawn_thread(name, move || match runtime.enable_all().build() {
            Ok(runtime) => runtime.block_on(async { task().await }),
            Err(error) => tracing::error!(%error, "a background task gets no runtime"),
        })
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn call(
        &self,
        peer: Peer,
        rpc: Rpc,
        within: Duration,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let (dialer, is_grpc) = (self.dialer_of(&peer), !matches!(rpc, Rpc::Introduce));
        Box::pin(async move {
            let reply = call(dialer.clone(), peer.address.clone(), rpc, within).await;
            reply.inspect_err(|_| {
                if is_grpc {
                    dialer.suspect(&peer.address);
                }
            })
        })
    }
}

async fn call(
    dialer: Dialer,
    address: String,
    rpc: Rpc,
    within: Duration,
) -> Result<Bytes, Status> {
    fn request<T>(message: T, within: Duration) -> Request<T> {
        let mut request = passed_on(message);
        request.set_timeout(within);
        request
    }
    fn encode(reply: Response<impl Message>) -> Bytes {
        reply.get_ref().encode_to_vec().into()
    }
    let client = dialer.dial(&address);
    Ok(match rpc {
        Rpc::Identify(caller) => {
            let request = request(ProbeRequest { caller }, within);
            encode(client.await?.identify(request).await?)
        }
        Rpc::Initialise(offer) => {
            let request = request(offer, within);
            encode(client.await?.initialise_store(request).await?)
        }
        Rpc::Join(join) => encode(client.await?.join(request(join, within)).await?),
        Rpc::Ctl(json) => {
            let request = request(CtlRequest { json }, within);
            encode(client.await?.ctl(request).await?)
        }
        Rpc::AskCluster(json) => {
            let mut request = Request::new(CtlRequest { json });
            request.set_timeout(within);
            encode(client.await?.ctl(request).await?)
        }
        Rpc::Introduce => tokio::time::timeout(within, introduce(&dialer, &address))
            .await
            .map_err(|_| Status::unavailable(format!("nothing within {within:?}")))?
            .map_err(|error| Status::unavailable(format!("{error:#}")))?,
    })
}

async fn introduce(dialer: &Dialer, address: &str) -> anyhow::Result<Bytes> {
    let stream = dialer.open(address, Some(HTTP1)).await?;
    let (mut http, connection) =
        hyper::client::conn::http1::handshake::<_, Empty<Bytes>>(TokioIo::new(stream)).await?;
    // Ends with the request's sender.
    let connection = tokio::spawn(connection);
    let request = hyper::Request::get("/identity").header(hyper::header::HOST, address);
    let response = http.send_request(request.body(Empty::new())?).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), INTRODUCTION_BYTES_MAX).collect();
    let body = body.await.map_err(|error| anyhow::anyhow!(error))?;
    connection.abort();
    anyhow::ensure!(status.is_success(), "HTTP status {status}");
    Ok(body.to_bytes())
}

/// The [`LocalMachine`] of this process.
pub struct RealMachine {
    pub mailbox: Arc<Mailbox>,
    pub transport: Arc<Transport>,
    pub disk: Arc<DiskSpaceMonitor>,
    pub cpu: parking_lot::Mutex<super::cpu::CpuUsageMeter>,
    pub backup_pages: Arc<RateLimiter>,
    pub data_dir: PathBuf,
    pub tracer: Option<Arc<Tracer>>,
}

impl LocalMachine for RealMachine {
    fn push(&self, event: Event) {
        self.mailbox.push(event);
    }

    fn request(&self, request: rangekv_proto::Request, sink: Arc<dyn ReplySink>) {
        self.mailbox.request(request, sink, 0);
    }

    fn throttle_backup(&self, bytes: u64, is_urgent: bool) {
        self.backup_pages.wait(bytes, least_rate(!is_urgent));
    }

    fn is_stuck(&self) -> bool {
        self.mailbox.is_stuck()
    }

    fn is_connected(&self, store: StoreId) -> bool {
        self.transport.is_connected(store)
    }

    fn connect_all(&self) {
        self.transport.connect_all();
    }

    fn note_round_trip(&self, store: StoreId, took: Duration) {
        let (now_us, took_us) = (clock::mono_ns() / 1_000, took.as_micros() as u64);
        self.mailbox.pacer.lock().answered(now_us, store, took_us);
    }

    fn store_report(&self, is_slow: bool) -> Heartbeat {
        if is_slow && let Err(error) = try_disk(&self.mailbox, &self.data_dir) {
            tracing::warn!(%error, "the disk can't be tried");
        }
        let relayed = self.transport.relayed();
        let worker_percent = self.mailbox.busy_percent.load(Ordering::Relaxed);
        Heartbeat {
            disk_used_bytes: self.disk.used_bytes(),
            disk_free_bytes: self.disk.free_bytes(),
            is_staging: self.disk.is_staging(),
            relays: relayed.into_iter().map(|(_, relay)| relay).collect(),
            busy_percent: worker_percent.max(self.cpu.lock().percent()),
            pace: Some(self.mailbox.pacer.lock().pace(clock::mono_ns() / 1_000)),
            ..Heartbeat::default()
        }
    }

    fn begin_span(
        &self,
        name: &'static str,
        range: RangeId,
        attributes: &[(&'static str, String)],
    ) -> Option<BackgroundSpan> {
        let work = self.tracer.as_ref()?.begin(name);
        let mut work = work.with("rangekv.range", range.0 as i64);
        for (name, value) in attributes {
            work = work.with(name, value.clone());
        }
        Some(BackgroundSpan {
            mark: work.mark(),
            end: Box::new(|error| work.end(error)),
        })
    }
}
