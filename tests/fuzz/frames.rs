//! Bytes on a link between stores: frames, Raft's messages, calls and responses. What is read can be written and read again.

use bytes::{Bytes, BytesMut};
use rangekv_net::reader::FrameReader;
use rangekv_proto::request_codec::{get_call, get_response, put_call, put_response};
use rangekv_router_redis::pubsub::{PubSubRequest, PubSubResponse};
use rangekv_store::wire;

/// The first byte says which part the rest is. A fuzzer would hardly find lengths that fit around each part.
pub fn check(input: &[u8]) -> bool {
    let Some((kind, rest)) = input.split_first() else {
        return false;
    };
    let mut bytes = Bytes::copy_from_slice(rest);
    let mut out = BytesMut::new();
    match kind % 7 {
        0 => {
            let whole = frames(rest, usize::MAX);
            assert_eq!(whole, frames(rest, 5));
            !whole.is_empty()
        }
        1 => wire::decode(bytes)
            .inspect(|all| {
                // As text: for protobuf's `==`, unknown fields that were cleared differ from none.
                let again = wire::decode(wire::encode(all)).unwrap();
                assert_eq!(format!("{again:?}"), format!("{all:?}"));
            })
            .is_ok(),
        2 => get_call(&mut bytes).is_ok_and(|(token, call)| {
            put_call(&mut out, token, &call);
            assert_eq!(get_call(&mut out.freeze()).unwrap().0, token);
            true
        }),
        3 => get_response(&mut bytes).is_ok_and(|(token, response)| {
            put_response(&mut out, token, &response);
            assert_eq!(get_response(&mut out.freeze()).unwrap(), (token, response));
            true
        }),
        4 => PubSubRequest::decode(&bytes)
            .inspect(|ask| assert!(PubSubRequest::decode(&ask.encode()).is_some()))
            .is_some(),
        5 => PubSubResponse::decode(&bytes).is_some(),
        _ => rangekv_model_redis::command_codec::decode_command(&bytes).is_ok(),
    }
}

/// The frames before the first error.
fn frames(input: &[u8], chunk_bytes: usize) -> Vec<[Bytes; 3]> {
    let (mut reader, mut all) = (FrameReader::default(), Vec::new());
    for chunk in input.chunks(chunk_bytes) {
        reader.push(chunk);
        while let Ok(Some(frame)) = reader.next_frame() {
            all.push([frame.raft, frame.requests, frame.responses]);
        }
    }
    all
}
