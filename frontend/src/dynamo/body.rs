//! Reads the body of a request, and undoes its encodings: `aws-chunked` and `gzip`.

use super::super::http::body::next_bytes;
use super::signature::{SignatureChain, header};
use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::bufread::MultiGzDecoder;
use http_body_util::BodyExt;
use rangekv_router_dynamo::REQUEST_BYTES_MAX;
use rangekv_router_dynamo::error::{DynamoError, Exception};
use std::io::Read;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

type Result<T> = std::result::Result<T, DynamoError>;

/// The header that has the hash of the body, or says why there is none.
const PAYLOAD: &str = "x-amz-content-sha256";
const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const SIGNED_CHUNKS: &str = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD";
const UNSIGNED_CHUNKS: &str = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";

/// So many bytes of each body need no memory budget. Small requests are served even while unverified requests take all of it.
const FREE_BYTES: usize = 16 << 10;
/// How long the body of a refused request is read.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(2);

/// The word that the client has signed in place of the body's hash, if it did so.
pub fn word_for_hash(request: &Parts) -> Option<&str> {
    header(request, PAYLOAD).filter(|word| *word == UNSIGNED || word.starts_with("STREAMING-"))
}

/// The body as it was sent. While it arrives, its bytes take permits of `memory_budget`, and `reserve` is asked for them.
pub async fn read(
    mut body: Body,
    memory_budget: Option<&Semaphore>,
    reserve: fn(usize) -> bool,
) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut taken: Option<SemaphorePermit<'_>> = None;
    let broken = |why| DynamoError::serialization(format!("the request broke off: {why}"));
    while let Some(data) = next_bytes(&mut body).await.map_err(broken)? {
        let length = bytes.len() + data.len();
        if let Err(error) = check_length(length) {
            drop((bytes, taken));
            discard(body).await;
            return Err(error);
        }
        if length > FREE_BYTES {
            let more = memory_budget.map(|it| it.try_acquire_many(data.len() as u32));
            let Some(more) = more.transpose().ok().filter(|_| reserve(data.len())) else {
                drop((bytes, taken));
                discard(body).await;
                let why = "too many large requests are arriving at the same time";
                return Err(DynamoError::new(Exception::Throttling, why));
            };
            match (&mut taken, more) {
                (Some(before), Some(more)) => before.merge(more),
                (_, more) => taken = more,
            }
        }
        bytes.extend_from_slice(&data);
        if body.is_end_stream() {
            break;
        }
    }
    Ok(bytes)
}

/// Reads a body and keeps nothing. Otherwise a client that is still sending would see a reset, and not its error.
pub async fn discard(mut body: Body) {
    let all = async { while let Some(Ok(_)) = body.frame().await {} };
    // The connection of a slower client is closed after the answer.
    tokio::time::timeout(DISCARD_TIME_MAX, all).await.ok();
}

/// The JSON in a body. `chain` verifies signed chunks; `None` = signatures don't count.
pub fn decode(request: &Parts, sent: Vec<u8>, chain: Option<SignatureChain>) -> Result<Vec<u8>> {
    let bytes = match word_for_hash(request) {
        None | Some(UNSIGNED) => sent,
        Some(SIGNED_CHUNKS) => unchunk(&sent, chain)?,
        Some(UNSIGNED_CHUNKS) => unchunk(&sent, None)?,
        Some(other) => return Err(unsupported(PAYLOAD, other)),
    };
    let encodings = header(request, "content-encoding").unwrap_or_default();
    let encodings = encodings.to_ascii_lowercase();
    let mut is_gzip = false;
    for encoding in encodings.split(',').map(str::trim) {
        match encoding {
            // Some clients name their protocol or their character set here.
            "" | "identity" | "aws-chunked" | "amz-1.0" | "utf-8" => {}
            "gzip" if !is_gzip => is_gzip = true,
            _ => return Err(unsupported("Content-Encoding", &encodings)),
        }
    }
    if !is_gzip {
        return Ok(bytes);
    }
    let mut plain = Vec::new();
    let mut decoder = MultiGzDecoder::new(&bytes[..]).take(REQUEST_BYTES_MAX as u64 + 1);
    let broken = |why| DynamoError::serialization(format!("the body is not gzip: {why}"));
    check_length(decoder.read_to_end(&mut plain).map_err(broken)?)?;
    Ok(plain)
}

/// Joins chunks of the form `SIZE[;chunk-signature=…] CRLF DATA CRLF`. An empty chunk ends them. A checksum may follow.
fn unchunk(mut rest: &[u8], mut chain: Option<SignatureChain>) -> Result<Vec<u8>> {
    let broken =
        || DynamoError::serialization("the body is not a complete sequence of aws-chunked chunks");
    let mut joined = Vec::new();
    loop {
        let end = rest.windows(2).position(|two| two == b"\r\n");
        let end = end.ok_or_else(broken)?;
        let line = std::str::from_utf8(&rest[..end]).map_err(|_| broken())?;
        let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
        let size = usize::from_str_radix(size, 16).map_err(|_| broken())?;
        let (chunk, after) = rest[end + 2..].split_at_checked(size).ok_or_else(broken)?;
        if let Some(chain) = &mut chain {
            chain.verify_chunk(chunk, signature)?;
        }
        if chunk.is_empty() {
            check_trailer(&String::from_utf8_lossy(after.trim_ascii()), &joined)?;
            return Ok(joined);
        }
        joined.extend_from_slice(chunk);
        rest = after.strip_prefix(b"\r\n").ok_or_else(broken)?;
    }
}

fn check_trailer(trailer: &str, body: &[u8]) -> Result<()> {
    match trailer.strip_prefix("x-amz-checksum-crc32:") {
        Some(sum) if sum.trim() == BASE64.encode(crc32fast::hash(body).to_be_bytes()) => Ok(()),
        Some(_) => Err(DynamoError::serialization(
            "the body does not match x-amz-checksum-crc32",
        )),
        None if trailer.is_empty() => Ok(()),
        None => Err(unsupported("the trailer", trailer)),
    }
}

fn check_length(bytes: usize) -> Result<()> {
    if bytes > REQUEST_BYTES_MAX {
        let why = format!("the request is longer than {REQUEST_BYTES_MAX} bytes");
        return Err(DynamoError::new(Exception::RequestTooLarge, why));
    }
    Ok(())
}

fn unsupported(what: &str, value: &str) -> DynamoError {
    DynamoError::serialization(format!("{what} '{value:.80}' is not supported"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt, stream};

    #[test]
    fn chunks_must_be_complete() {
        assert_eq!(
            unchunk(b"1\r\n{\r\n1\r\n}\r\n0\r\n\r\n", None).unwrap(),
            b"{}"
        );
        for body in [
            "",
            "2\r\n{}\r\n",
            "1\r\n{}\r\n0\r\n",
            "ffffffffffffffff\r\n",
            "0\r\nx-amz-checksum-crc32:AAAAAQ==",
        ] {
            assert!(unchunk(body.as_bytes(), None).is_err(), "{body}");
        }
    }

    #[tokio::test]
    async fn half_a_body_holds_memory_until_its_connection_ends() {
        let memory_budget = Semaphore::new(3 * FREE_BYTES);
        let half =
            stream::iter([std::io::Result::Ok(vec![0; 3 * FREE_BYTES])]).chain(stream::pending());
        let mut stalled = Box::pin(read(Body::from_stream(half), Some(&memory_budget), |_| {
            true
        }));
        assert!((&mut stalled).now_or_never().is_none());
        let whole = |bytes| read(vec![0; bytes].into(), Some(&memory_budget), |_| true);
        assert_eq!(
            whole(FREE_BYTES + 1).await.unwrap_err().kind,
            Exception::Throttling
        );
        assert!(whole(FREE_BYTES).await.is_ok());
        drop(stalled);
        assert!(whole(3 * FREE_BYTES).await.is_ok());
    }
}
