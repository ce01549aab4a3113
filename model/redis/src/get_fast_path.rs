//! The fast path for the most common command: `GET` of a plain string under a short key.
//!
//! The frontend sends an ordinary [`\0GET`](crate::internal::download). Here it is written and read in place, since allocations were a
//! fifth of its cost. Whatever is unusual takes the general path: a long key, an expired record, another type.
//!
//! Invariant: the bytes of the request, the reply, the steps and the lookups are those of the general path.

use super::command_codec::{self, RespVersion};
use super::reply;
use crate::internal::InternalCommand;
use crate::layout::keys::{self, Database};
use crate::layout::value::{ValueKind, ValueRecord};
use bytes::{Bytes, BytesMut};
use rangekv_model::eval::{BYTES_PER_STEP, EvalContext, KeyLookupCounts, Txn, View};

/// The length of a key takes one byte up to this.
const KEY_BYTES_MAX: usize = 127;
/// The count of the arguments, and the first one with its length.
const NAME: [u8; 6] = [
    3,
    4,
    InternalCommand::Get.name()[0],
    InternalCommand::Get.name()[1],
    InternalCommand::Get.name()[2],
    InternalCommand::Get.name()[3],
];
/// Requests are written into blocks of this size, bytes.
const BLOCK_BYTES: usize = 1 << 10;

/// Writes record keys and requests into a block, which is used again when all of them are dropped.
#[derive(Default)]
pub struct GetRequestWriter(BytesMut);

impl GetRequestWriter {
    /// As [`keys::record_key`]; `None` if the key is not short.
    pub fn record_key(&mut self, db: Database, key: &[u8]) -> Option<Bytes> {
        with_record_key(db, key, |record_key| self.write([record_key]))
    }

    /// `\0GET key whole_max`, [encoded](super::command_codec); `None` if the key is not short.
    pub fn request(
        &mut self,
        protocol: RespVersion,
        db: Database,
        key: &[u8],
        whole_max: [u8; 4],
    ) -> Option<Bytes> {
        let (head, length) = (command_codec::header(protocol, db), [key.len() as u8]);
        let parts = [&head[..], &NAME, &length, key, &[4], &whole_max];
        (key.len() <= KEY_BYTES_MAX).then(|| self.write(parts))
    }

    #[inline]
    fn write<const N: usize>(&mut self, parts: [&[u8]; N]) -> Bytes {
        let bytes = parts.iter().map(|part| part.len()).sum();
        if !self.0.try_reclaim(bytes) {
            self.0 = BytesMut::with_capacity(BLOCK_BYTES);
        }
        for part in parts {
            self.0.extend_from_slice(part);
        }
        self.0.split().freeze()
    }
}

fn with_record_key<T>(db: Database, key: &[u8], then: impl FnOnce(&[u8]) -> T) -> Option<T> {
    let mut buffer = [0; KEY_BYTES_MAX + keys::PLAIN_KEY_EXTRA_BYTES];
    keys::plain_record_key(db, key, &mut buffer).map(then)
}

/// The reply to an encoded command; `None` if it has to take the general path.
pub(super) fn evaluate(context: &EvalContext<'_>, encoded: &[u8], txn: &Txn<'_>) -> Option<Bytes> {
    let (protocol, db, at) = command_codec::read_header(encoded).ok()?;
    let (length, rest) = encoded[at..].strip_prefix(&NAME)?.split_first()?;
    let (key, rest) = rest.split_at_checked(usize::from(*length))?;
    let whole_max = u32::from_be_bytes(rest.strip_prefix(&[4])?.try_into().ok()?);
    // Somebody may want to hear of a miss.
    if txn.subscriptions() != 0 {
        return None;
    }
    with_record_key(db, key, |key| {
        if key < context.start || !context.end.is_empty() && key >= context.end {
            return None;
        }
        let (mut found, mut bytes) = (None, 0);
        txn.peek(key, &mut |record| {
            bytes = record.len();
            let value = ValueRecord::parse(record);
            let is_plain = value.kind == ValueKind::String
                && value.payload().len() as u64 <= whole_max.into()
                && !value.is_expired(context.now_ms);
            found = Some(is_plain.then(|| reply::bulk(value.payload())));
        });
        let missed = u32::from(found.is_none());
        let reply = found.unwrap_or_else(|| Some(reply::nil(protocol)))?;
        if missed == 0 {
            crate::eviction::touch(context, key, false);
        }
        txn.spend(1 + (bytes / BYTES_PER_STEP) as u64);
        txn.count(KeyLookupCounts {
            all: 1,
            missed,
            database: db.number,
            ..KeyLookupCounts::default()
        });
        Some(reply)
    })?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run;
    use rangekv_model::eval::Visitor;
    use rangekv_proto::ClusterVersion;

    /// Has this record under every key.
    struct Everywhere(Option<&'static [u8]>);

    impl View for Everywhere {
        fn get(&self, _: &[u8]) -> Option<Bytes> {
            self.0.map(Bytes::from_static)
        }
        fn scan(&self, _: &[u8], _: &[u8], _: Visitor<'_>) {}
        fn scan_reverse(&self, _: &[u8], _: &[u8], _: Visitor<'_>) {}
    }

    #[test]
    fn both_ways_agree() {
        // A record, and whether it takes the fast path.
        let records: [(Option<&[u8]>, bool); 7] = [
            (None, true),
            (Some(b"\x01\0"), true),
            (Some(b"\x01\0five!"), true),
            (Some(b"\x01\0longer"), false),
            (Some(b"\x01\x01\0\0\0\0\0\0\0\x0blives"), true),
            (Some(b"\x01\x01\0\0\0\0\0\0\0\x0aended"), false),
            (Some(b"\x7f\0new"), false),
        ];
        let long = [b'k'; KEY_BYTES_MAX + 1];
        let names: [(&[u8], bool); 5] = [
            (b"", true),
            (b"{a}b", true),
            (&long[1..], true),
            (&long, false),
            (b"a\0", false),
        ];
        let (mut writer, whole_max) = (GetRequestWriter::default(), 5u32.to_be_bytes());
        for (protocol, db) in [
            (RespVersion::Resp2, Database::ZERO),
            (RespVersion::Resp3, Database::new(255)),
        ] {
            for (key, is_short) in names {
                let record_key = keys::record_key(db, key);
                assert_eq!(
                    writer.record_key(db, key),
                    is_short.then(|| record_key.clone())
                );
                let encoded = command_codec::encode_slices(
                    protocol,
                    db,
                    &[InternalCommand::Get.name(), key, &whole_max],
                );
                let written = writer.request(protocol, db, key, whole_max);
                assert_eq!(written, (key != long).then(|| encoded.clone()));
                let behind = keys::after_user_key(&record_key);
                let bounds = [
                    (&record_key[..], &[][..], true),
                    (&[], &record_key, false),
                    (&behind, &[], false),
                ];
                for ((record, is_plain), (start, end, is_inside)) in
                    records.iter().flat_map(|r| bounds.map(|b| (*r, b)))
                {
                    let context = EvalContext {
                        now_ms: 10,
                        uncertainty_ms: 0,
                        latest_ms: 10,
                        seed: 0,
                        start,
                        end,
                        cluster: ClusterVersion::CURRENT,
                        cache: None,
                    };
                    let view = Everywhere(record);
                    let (short, mut general) = (Txn::new(&view), Txn::new(&view));
                    let command = command_codec::decode_command(&encoded).unwrap();
                    let expected = match run(&context, &command, &mut general) {
                        crate::CommandRunResult::Done(reply) => {
                            assert!(is_inside);
                            (is_short && is_plain).then(|| (reply, general.lookups()))
                        }
                        crate::CommandRunResult::NeedsOtherRanges => None,
                    };
                    let found = evaluate(&context, &encoded, &short);
                    assert_eq!(
                        found.map(|reply| (reply, short.lookups())),
                        expected,
                        "{key:?} {record:?}"
                    );
                    assert!(expected.is_some() || short.lookups() == KeyLookupCounts::default());
                }
            }
        }
    }
}
