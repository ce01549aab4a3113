//! Metrics of the network between stores.

use super::{counter, labelled, MetricFamily};
use rangekv_proto::checked_codec::damaged_messages;

/// The failed checksums, given those of the frames on links.
pub(super) fn of(damaged_frames: u64) -> MetricFamily {
    let family = counter(
        "rangekv_network_checksum_failures_total",
        "Frames on links and gRPC messages that have arrived damaged and were refused, by kind.",
    );
    let kinds = [("frame", damaged_frames), ("grpc", damaged_messages())];
    labelled(family, "kind", kinds)
}
