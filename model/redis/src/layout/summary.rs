//! What a store's statistics need to know of Redis's records. Those of other models count as records and bytes only.

use super::collection::position_bytes;
use super::keys::{self, VERSION_BYTES};
use super::meta::CollectionMeta;
use super::strings::LargeStringMeta;
use super::value::{ValueKind, ValueRecord};
use crate::RedisModel;
use crate::internal::gc;
use rangekv_model::eval::View;
use rangekv_model::statistics::{ElementExtent, RecordCounts, RecordSummarizer, RecordSummary};

impl RecordSummarizer for RedisModel {
    fn summarize(&self, key: &[u8], record: &[u8]) -> RecordSummary {
        let mut summary = match keys::user_key_prefix(key).map(|own| &key[own.len()..]) {
            None => RecordSummary::default(),
            Some([]) => ValueRecord::parse(record).summary(),
            Some(sub_key) => RecordSummary {
                extent: place(sub_key).unwrap_or(ElementExtent::Unknown),
                ..RecordSummary::default()
            },
        };
        (summary.counts.records, summary.counts.bytes) = (1, (key.len() + record.len()) as i64);
        summary
    }

    fn owner<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        keys::user_key_prefix(key).filter(|own| own.len() < key.len())
    }

    fn has_garbage(&self, view: &dyn View, owner: &[u8]) -> bool {
        gc::has_garbage(view, owner)
    }
}

fn place(sub_key: &[u8]) -> Option<ElementExtent> {
    let (version, rest) = sub_key.split_first_chunk::<VERSION_BYTES>()?;
    let position = match rest {
        [keys::POSITIONS, position @ ..] => u64::from_be_bytes(*position.first_chunk()?),
        _ => 0,
    };
    let version = u64::from_be_bytes(*version);
    Some(ElementExtent::Positions(version, position, position))
}

impl ValueRecord<&[u8]> {
    /// Without the count of records and bytes.
    pub(crate) fn summary(&self) -> RecordSummary {
        let fields_ms = CollectionMeta::next_expiry_of(self);
        RecordSummary {
            counts: RecordCounts {
                keys: 1,
                expiring: self.expires_at_ms.is_some().into(),
                expiry_sum_ms: self.expires_at_ms.unwrap_or(0) as i64,
                with_expiring_fields: fields_ms.is_some().into(),
                ..RecordCounts::default()
            },
            due_ms: self.expires_at_ms.into_iter().chain(fields_ms).min(),
            extent: self.extent().unwrap_or(ElementExtent::Unknown),
        }
    }

    fn extent(&self) -> Option<ElementExtent> {
        let position = |whole| u64::from_be_bytes(position_bytes(whole));
        Some(match self.kind {
            ValueKind::String | ValueKind::Json => ElementExtent::Empty,
            _ if self.is_packed() => ElementExtent::Empty,
            ValueKind::LargeString => {
                ElementExtent::Positions(LargeStringMeta::parse(self)?.version, 0, 0)
            }
            ValueKind::Hash | ValueKind::Set | ValueKind::SortedSet | ValueKind::Suggestions => {
                ElementExtent::Positions(CollectionMeta::parse(self)?.version, 0, 0)
            }
            ValueKind::List => CollectionMeta::parse(self).map(|it| {
                ElementExtent::Positions(it.version, position(it.first), position(it.last))
            })?,
            ValueKind::Stream | ValueKind::Unknown => ElementExtent::Unknown,
        })
    }
}
