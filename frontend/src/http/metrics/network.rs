//! Metrics of the network between stores, and of TLS.

use super::{MetricFamily, counter, gauge, labelled};
use rangekv_proto::checked_codec::damaged_messages;
use rangekv_runtime::secure::certificate_info::CertificateInfo;

/// The failed checksums, given those of the frames on links.
pub(super) fn of(damaged_frames: u64) -> MetricFamily {
    let family = counter(
        "rangekv_network_checksum_failures_total",
        "Frames on links and gRPC messages that have arrived damaged and were refused, by kind.",
    );
    let kinds = [("frame", damaged_frames), ("grpc", damaged_messages())];
    labelled(family, "kind", kinds)
}

/// The ends of the node's certificate and of its authority. A node without TLS has no series.
pub(super) fn of_certificate(certificate: Option<&CertificateInfo>) -> MetricFamily {
    let family = gauge(
        "rangekv_certificate_expiry_timestamp_seconds",
        "When the certificate that this node uses ends (node), and that of the authority which has signed it (ca), since the Unix epoch.",
    );
    let node = certificate.map(|it| ("node", it.ends_ms));
    let ca = certificate.and_then(|it| Some(("ca", it.authority_ends_ms?)));
    let ends = node.into_iter().chain(ca).map(|(of, ms)| (of, ms / 1_000));
    labelled(family, "certificate", ends)
}
