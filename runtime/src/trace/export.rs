//! Sends spans to the collector. The path is a bounded queue, a thread of the SDK that builds
//! batches, and the OTLP exporter on our runtime. A caller that hands in a span never waits,
//! whatever the collector does.

use anyhow::Context;
use opentelemetry_otlp::{WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter, SpanProcessor,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tonic::transport::Endpoint;

/// Greatest number of waiting spans; more are dropped. A traced write has seven.
const WAITING_MAX: usize = 8192;
/// Greatest number of spans in one message to the collector.
const BATCH_MAX: usize = 512;
/// A batch that is not full is sent after this time.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// Time limit for the collector to accept a batch.
const EXPORT_MAX: Duration = Duration::from_secs(3);
/// Problems with the collector are logged at most this often.
const COMPLAIN_EVERY: Duration = Duration::from_secs(60);

/// The queue and the thread that builds batches from it.
pub struct SpanBatcher {
    processor: BatchSpanProcessor,
    metrics: Arc<SpanCounts>,
}

#[derive(Debug, Default)]
struct SpanCounts {
    /// Spans that were handed in and are not yet in a batch.
    waiting: AtomicUsize,
    /// Spans dropped since the last log message about them.
    dropped: AtomicUsize,
}

impl SpanBatcher {
    /// Starts sending to the collector at the URL `endpoint`, which may not be reachable yet. Must
    /// be called within a runtime.
    pub fn start(endpoint: &str, resource: &Resource) -> anyhow::Result<Self> {
        let channel = Endpoint::from_shared(endpoint.to_owned())
            .with_context(|| format!("--otlp-endpoint '{endpoint}'"))?
            .connect_timeout(EXPORT_MAX)
            .timeout(EXPORT_MAX)
            .connect_lazy();
        let mut otlp = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_channel(channel)
            .with_timeout(EXPORT_MAX)
            .build()
            .with_context(|| format!("--otlp-endpoint '{endpoint}'"))?;
        otlp.set_resource(resource);
        let metrics = Arc::<SpanCounts>::default();
        let exporter = OtlpSpanExporter {
            otlp: Arc::new(otlp),
            endpoint: endpoint.to_owned(),
            runtime: Handle::current(),
            metrics: metrics.clone(),
            unlogged_losses: Mutex::default(),
        };
        let config = BatchConfigBuilder::default()
            .with_max_queue_size(WAITING_MAX)
            .with_max_export_batch_size(BATCH_MAX)
            .with_scheduled_delay(BATCH_DELAY)
            .build();
        let processor = BatchSpanProcessor::builder(exporter)
            .with_batch_config(config)
            .build();
        Ok(SpanBatcher { processor, metrics })
    }

    /// Queues a span, or drops it. Never blocks.
    pub fn push(&self, span: SpanData) {
        if self.metrics.waiting.fetch_add(1, Ordering::Relaxed) >= WAITING_MAX {
            self.metrics.waiting.fetch_sub(1, Ordering::Relaxed);
            self.metrics.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.processor.on_end(span);
    }

    /// Sends the waiting spans and stops, within the given time. Blocks.
    pub fn close(&self, within: Duration) {
        if let Err(error) = self.processor.shutdown_with_timeout(within) {
            tracing::warn!(%error, "the last spans did not reach the collector");
        }
    }
}

/// Runs the OTLP exporter on our runtime, because the thread that builds batches has no timers.
#[derive(Debug)]
struct OtlpSpanExporter {
    otlp: Arc<opentelemetry_otlp::SpanExporter>,
    endpoint: String,
    runtime: Handle,
    metrics: Arc<SpanCounts>,
    unlogged_losses: Mutex<LostSpanCount>,
}

/// Lost spans that have not been logged yet.
#[derive(Debug, Default)]
struct LostSpanCount {
    lost: usize,
    complained: Option<Instant>,
}

impl LostSpanCount {
    /// Adds `lost` spans. Returns the number of spans to log now, if a message is due.
    fn due(&mut self, lost: usize, now: Instant) -> Option<usize> {
        self.lost += lost;
        let waits = |then: Instant| now.duration_since(then) < COMPLAIN_EVERY;
        if self.lost == 0 || self.complained.is_some_and(waits) {
            return None;
        }
        self.complained = Some(now);
        Some(std::mem::take(&mut self.lost))
    }
}

impl SpanExporter for OtlpSpanExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let count = batch.len();
        self.metrics.waiting.fetch_sub(count, Ordering::Relaxed);
        let otlp = self.otlp.clone();
        let sending = self.runtime.spawn(async move { otlp.export(batch).await });
        let sent = sending
            .await
            .unwrap_or_else(|ended| Err(OTelSdkError::InternalFailure(ended.to_string())));
        let unsent = if sent.is_err() { count } else { 0 };
        let lost = unsent + self.metrics.dropped.swap(0, Ordering::Relaxed);
        if let Some(lost) = self.unlogged_losses.lock().due(lost, Instant::now()) {
            let endpoint = &self.endpoint;
            match &sent {
                Err(error) => {
                    tracing::warn!(endpoint, lost, %error, "spans did not reach the collector")
                }
                Ok(()) => tracing::warn!(
                    endpoint,
                    lost,
                    "spans were dropped: more were made than the collector took"
                ),
            }
        }
        sent
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.otlp.shutdown_with_timeout(timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_are_logged_once_in_a_while_and_none_is_forgotten() {
        let mut unlogged_losses = LostSpanCount::default();
        let began = Instant::now();
        let after = |seconds| began + Duration::from_secs(seconds);
        assert_eq!(unlogged_losses.due(0, after(0)), None);
        assert_eq!(unlogged_losses.due(5, after(1)), Some(5));
        assert_eq!(unlogged_losses.due(7, after(2)), None);
        assert_eq!(unlogged_losses.due(0, after(60)), None);
        assert_eq!(unlogged_losses.due(1, after(61)), Some(8));
        assert_eq!(unlogged_losses.due(0, after(200)), None);
    }
}
