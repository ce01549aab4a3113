//! The record of the cluster metadata: Redis's users and settings, access keys. The frontends know what its entries mean.
//!
//! Invariant: the revision only grows, and a write replaces the revision that its author has read.

use crate::keys;
use crate::state::refuse;
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::internal::placement_command::WriteMetadata;
use rangekv_proto::internal::{MetadataSet, PlacementReply};

/// Most bytes of all metadata. Every node keeps them in memory, and gets all of them after each change.
const BYTES_MAX: usize = 1 << 20;

fn stored(view: &dyn View) -> Result<MetadataSet, String> {
    let record = view.get(keys::METADATA).unwrap_or_default();
    MetadataSet::decode(record).or_else(|_| refuse("the record of metadata is unreadable"))
}

/// Answers the revision, and the records if it is above `known`.
pub(crate) fn read(known: u64, view: &dyn View) -> Result<PlacementReply, String> {
    let mut set = stored(view)?;
    if set.revision <= known {
        set.records.clear();
    }
    Ok(reply(set))
}

/// Replaces the expected revision. Answers what is stored afterwards, also if it is another author's.
pub(crate) fn write(write: WriteMetadata, txn: &mut Txn<'_>) -> Result<PlacementReply, String> {
    let (old, new) = (stored(txn)?, write.set.unwrap_or_default());
    if old.revision != write.expected || new.revision <= old.revision {
        return Ok(reply(old));
    }
    if new.encoded_len() > BYTES_MAX {
        return refuse(format!(
            "all users and keys together would have {} bytes; expected {BYTES_MAX} at most",
            new.encoded_len()
        ));
    }
    txn.put(keys::METADATA, new.encode_to_vec());
    Ok(reply(new))
}

fn reply(set: MetadataSet) -> PlacementReply {
    PlacementReply {
        metadata: Some(set),
        ..PlacementReply::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn of_two_authors_the_first_wins() {
        let records = BTreeMap::new();
        let mut txn = Txn::new(&records);
        let set = |revision, bytes| MetadataSet {
            revision,
            records: [("a".into(), vec![0; bytes].into())].into(),
        };
        let mut after = |expected, set| {
            let set = Some(set);
            let reply = write(WriteMetadata { expected, set }, &mut txn);
            reply.ok().and_then(|reply| reply.metadata)
        };
        assert_eq!(after(0, set(1, 1)), Some(set(1, 1)));
        assert_eq!(after(0, set(2, 2)), Some(set(1, 1)));
        assert_eq!(after(1, set(1, 3)), Some(set(1, 1)));
        assert_eq!(after(1, set(2, BYTES_MAX)), None);
        assert_eq!(after(1, set(5, 4)), Some(set(5, 4)));
    }
}
