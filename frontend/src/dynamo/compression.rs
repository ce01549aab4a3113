//! Compresses large answers for clients that ask for it by `Accept-Encoding` (RFC 9110, section 12.5.3).
//!
//! As in DynamoDB, the weight of `identity` does not count, and no request is refused for this header.

use axum::http::header::{ACCEPT_ENCODING, HeaderMap};
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use std::io::{self, Write};

/// Answers with fewer bytes are not compressed, as in DynamoDB.
pub const BYTES_MIN: usize = 4096;
/// After so many bytes, other requests get the thread.
const STEP_BYTES: usize = 64 << 10;

/// A content coding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ContentCoding {
    /// RFC 1952.
    Gzip,
    /// RFC 1950: HTTP's `deflate` has the frame of zlib.
    Deflate,
}

impl ContentCoding {
    /// The coding with the greatest weight above 0 in a request's headers. Among equals the first that is named wins.
    pub fn accepted(headers: &HeaderMap) -> Option<ContentCoding> {
        let entries = || {
            let values = headers.get_all(ACCEPT_ENCODING).into_iter();
            let lists = values.filter_map(|value| value.to_str().ok());
            lists.flat_map(|list| list.split(',')).map(weighted)
        };
        let all = [ContentCoding::Gzip, ContentCoding::Deflate];
        let named = entries().filter_map(|(name, weight)| {
            Some((all.into_iter().find(|one| one.is_called(name))?, weight))
        });
        // `*` stands for the codings that are not named.
        let any = entries().find(|(name, _)| *name == "*");
        let others = all.into_iter().filter_map(|one| {
            let is_named = entries().any(|(name, _)| one.is_called(name));
            any.filter(|_| !is_named).map(|(_, weight)| (one, weight))
        });
        let acceptable = named.chain(others).filter(|(_, weight)| *weight > 0.0);
        let best = acceptable.reduce(|best, next| if next.1 > best.1 { next } else { best });
        best.map(|(coding, _)| coding)
    }

    /// Its name in headers.
    pub fn name(self) -> &'static str {
        match self {
            ContentCoding::Gzip => "gzip",
            ContentCoding::Deflate => "deflate",
        }
    }

    /// Compresses `body`, for speed rather than size.
    pub async fn compress(self, body: &[u8]) -> io::Result<Vec<u8>> {
        let (out, level) = (Vec::new(), Compression::fast());
        match self {
            Self::Gzip => feed(GzEncoder::new(out, level), body).await?.finish(),
            Self::Deflate => feed(ZlibEncoder::new(out, level), body).await?.finish(),
        }
    }

    fn is_called(self, name: &str) -> bool {
        name.eq_ignore_ascii_case(self.name())
    }
}

/// The name and the weight, at most 1, in an entry such as `gzip;q=0.5`. A weight that can't be read counts as 1.
fn weighted(entry: &str) -> (&str, f32) {
    let mut parts = entry.split(';').map(str::trim);
    let name = parts.next().unwrap_or_default();
    let weight = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
    let weight = weight.and_then(|text| text.trim().parse::<f32>().ok());
    (name, weight.map_or(1.0, |weight| weight.min(1.0)))
}

async fn feed<W: Write>(mut encoder: W, body: &[u8]) -> io::Result<W> {
    for (step, bytes) in body.chunks(STEP_BYTES).enumerate() {
        if step > 0 {
            tokio::task::yield_now().await;
        }
        encoder.write_all(bytes)?;
    }
    Ok(encoder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_choose_the_coding() {
        for (lines, expected) in [
            ("", ""),
            ("identity", ""),
            ("br, x-gzip, gzip br", ""),
            ("gzip ; q=0", ""),
            ("*;q=0", ""),
            ("GZIP", "gzip"),
            ("zstd,, deflate ,gzip", "deflate"),
            ("deflate;q=0.4, gzip;q=0.9", "gzip"),
            ("deflate, gzip;q=7", "deflate"),
            ("deflate;q=0.4, gzip;q=high", "gzip"),
            ("identity, gzip;q=0.001", "gzip"),
            ("*", "gzip"),
            ("*, deflate", "deflate"),
            ("gzip;Q=0, *", "deflate"),
            ("br\ndeflate", "deflate"),
        ] {
            let line = |line: &str| (ACCEPT_ENCODING, line.parse().unwrap());
            let coding = ContentCoding::accepted(&lines.lines().map(line).collect());
            assert_eq!(coding.map_or("", ContentCoding::name), expected, "{lines}");
        }
    }
}
