//! The body of a gRPC call: its framing, its messages, and the descriptors and envelopes in them.

use bytes::Bytes;
use futures::executor::block_on;
use http_body_util::Full;
use prost::Message;
use rangekv_proto::{RangeDescriptor, admin, internal};
use tonic::codec::{Codec, Streaming};
use tonic_prost::ProstCodec;

/// The first byte chooses the type of the messages. If its top bit is set, the rest is one message without its prefix.
pub fn check(input: &[u8]) -> bool {
    let Some((kind, rest)) = input.split_first() else {
        return false;
    };
    let body = match kind {
        0x80.. => [&[0][..], &(rest.len() as u32).to_be_bytes(), rest].concat(),
        _ => rest.to_vec(),
    };
    match kind % 16 {
        0 => read(body, |chunk: internal::SnapshotChunk| {
            drop(rangekv_store::wire::decode(chunk.envelope))
        }),
        1 => read(body, |range: internal::RangeDescriptor| {
            drop(RangeDescriptor::from(&range))
        }),
        2 => read::<internal::Initialise>(body, drop),
        3 => read::<internal::JoinRequest>(body, drop),
        4 => read::<internal::ProbeRequest>(body, drop),
        5 => read::<internal::CtlRequest>(body, drop),
        6 => read::<admin::AddVoterRequest>(body, drop),
        7 => read::<admin::RemoveServerRequest>(body, drop),
        8 => read::<admin::SplitRangeRequest>(body, drop),
        9 => read::<admin::MoveReplicaRequest>(body, drop),
        10 => read::<admin::WatchCatalogRequest>(body, drop),
        _ => read::<admin::StatusRequest>(body, drop),
    }
}

fn read<M: Message + Default + PartialEq + 'static>(body: Vec<u8>, take: impl Fn(M)) -> bool {
    let decoder = ProstCodec::<M, M>::default().decoder();
    let mut stream = Streaming::new_request(decoder, Full::new(Bytes::from(body)), None, None);
    let mut has_any = false;
    while let Ok(Some(message)) = block_on(stream.message()) {
        assert!(M::decode(&message.encode_to_vec()[..]).unwrap() == message);
        take(message);
        has_any = true;
    }
    has_any
}
