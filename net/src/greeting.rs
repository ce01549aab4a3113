//! A greeting says which store calls, and which store it means to call. It is the first thing on each link,
//! and in the metadata of each gRPC stream between stores. So a link to the wrong cluster, or to a store that
//! has moved, ends before its first frame.

use rangekv_proto::{ClusterVersion, StoreId};
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

const CLUSTER: &str = "rangekv-cluster";
const FROM: &str = "rangekv-store";
const INCARNATION: &str = "rangekv-incarnation";
const TO: &str = "rangekv-to";
const TO_INCARNATION: &str = "rangekv-to-incarnation";
const SUPPORTS: &str = "rangekv-supports";

/// Names the calling store and the store that it wants to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreHandshake {
    /// Both stores' cluster.
    pub cluster: u64,
    /// The store that calls.
    pub from: StoreId,
    /// The number of the caller's process, its *run*. Release 0.2.0 and requests to relays name the caller's incarnation instead.
    pub incarnation: u64,
    /// Whom it means to call.
    pub to: StoreId,
    /// The incarnation that is registered for it; 0 = none is known.
    pub to_incarnation: u64,
    /// The newest cluster version that the caller's program supports; 0 = it names none.
    pub supports: ClusterVersion,
}

impl StoreHandshake {
    /// Bytes of a greeting on a link.
    pub const BYTES: usize = 6 * 8;

    /// The fields with their names in gRPC's metadata, in their order on a link.
    fn fields(&self) -> [(&'static str, u64); 6] {
        [
            (CLUSTER, self.cluster),
            (FROM, self.from.0),
            (INCARNATION, self.incarnation),
            (TO, self.to.0),
            (TO_INCARNATION, self.to_incarnation),
            (SUPPORTS, self.supports.0.into()),
        ]
    }

    /// As it stands on a link: the fields in their order, little-endian. The last four bytes are zeros, and take the
    /// [checksum](crate::checksum).
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        for (place, (_, field)) in bytes.as_chunks_mut().0.iter_mut().zip(self.fields()) {
            *place = field.to_le_bytes();
        }
        bytes
    }

    /// The reverse of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let mut fields = bytes.as_chunks().0.iter();
        let mut next = || u64::from_le_bytes(*fields.next().expect("six fields"));
        StoreHandshake {
            cluster: next(),
            from: StoreId(next()),
            incarnation: next(),
            to: StoreId(next()),
            to_incarnation: next(),
            supports: ClusterVersion(next() as u32),
        }
    }

    /// Writes it into a request's metadata.
    pub fn put(&self, metadata: &mut MetadataMap) {
        for (name, value) in self.fields() {
            metadata.insert(name, MetadataValue::from(value));
        }
    }

    /// Reads a caller's greeting.
    pub fn read(metadata: &MetadataMap) -> Result<Self, Status> {
        let given = |name: &str| {
            let text = metadata.get(name).and_then(|v| v.to_str().ok());
            text.and_then(|v| v.parse::<u64>().ok())
        };
        let number = |name: &str| {
            given(name).ok_or_else(|| {
                Status::invalid_argument(format!("a stream between stores begins with {name}"))
            })
        };
        Ok(StoreHandshake {
            cluster: number(CLUSTER)?,
            from: StoreId(number(FROM)?),
            incarnation: number(INCARNATION)?,
            to: StoreId(number(TO)?),
            to_incarnation: number(TO_INCARNATION)?,
            supports: ClusterVersion(given(SUPPORTS).unwrap_or(0) as u32),
        })
    }
}
