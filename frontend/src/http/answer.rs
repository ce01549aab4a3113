//! The results of handlers: JSON with an ETag, or an error in JSON.
//!
//! An error quotes the request and says what to do. If another store could answer, or this one
//! later when there is a leader again, the status is 503 and the body names the leader if it is
//! known.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Value, json};

const JSON: &str = "application/json; charset=utf-8";

/// The cause of a failed request.
#[derive(Debug, Clone, PartialEq)]
pub enum HttpError {
    /// 400: the request is malformed. The text quotes the malformed part.
    BadRequest(String),
    /// 401: the credentials are missing or wrong.
    Unauthorized(String),
    /// 403: this client may not make the request.
    Forbidden(String),
    /// 404: the requested object doesn't exist.
    NotFound(String),
    /// 405: the path does not accept the method.
    MethodNotAllowed {
        /// The method and path of the request, such as `DELETE /health`.
        asked: String,
        /// The methods that the path accepts, as in the header `Allow`.
        allowed: &'static str,
    },
    /// 415: the body has another type than expected.
    UnsupportedMediaType(String),
    /// 421: the request is for another port or another host name.
    Misdirected(String),
    /// 503: the request may succeed later.
    Unavailable {
        why: String,
        /// The placement driver's leader, if it is known.
        leader: Option<Value>,
    },
}

impl HttpError {
    /// A 503 that names no leader.
    pub fn unavailable(why: impl Into<String>) -> Self {
        HttpError::Unavailable {
            why: why.into(),
            leader: None,
        }
    }

    /// The status, and the kind of the failure in one word.
    fn kind(&self) -> (StatusCode, &'static str) {
        match self {
            Self::BadRequest(_) => (StatusCode::BAD_REQUEST, "bad-request"),
            Self::Unauthorized(_) => (StatusCode::UNAUTHORIZED, "unauthorized"),
            Self::Forbidden(_) => (StatusCode::FORBIDDEN, "forbidden"),
            Self::NotFound(_) => (StatusCode::NOT_FOUND, "not-found"),
            Self::MethodNotAllowed { .. } => (StatusCode::METHOD_NOT_ALLOWED, "method-not-allowed"),
            Self::UnsupportedMediaType(_) => {
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported-media-type")
            }
            Self::Misdirected(_) => (StatusCode::MISDIRECTED_REQUEST, "misdirected"),
            Self::Unavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        }
    }

    /// The kind of the failure in one word.
    pub fn word(&self) -> &'static str {
        self.kind().1
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let message = match &self {
            HttpError::MethodNotAllowed { asked, allowed } => {
                format!("{asked}: this path takes {allowed}")
            }
            HttpError::BadRequest(why)
            | HttpError::Unauthorized(why)
            | HttpError::Forbidden(why)
            | HttpError::NotFound(why)
            | HttpError::UnsupportedMediaType(why)
            | HttpError::Misdirected(why)
            | HttpError::Unavailable { why, .. } => why.clone(),
        };
        let mut body = json!({ "success": false, "error": self.word(), "message": message });
        if let HttpError::Unavailable { leader, .. } = &self {
            body["leader"] = leader.clone().unwrap_or(Value::Null);
        }
        let mut response = bytes_response(self.kind().0, JSON, encode(&body));
        let headers = response.headers_mut();
        match self {
            HttpError::MethodNotAllowed { allowed, .. } => {
                headers.insert(header::ALLOW, HeaderValue::from_static(allowed));
            }
            HttpError::Unauthorized(_) => {
                // A browser then asks for a password, which is the token.
                for scheme in ["Basic realm=\"RangeKV\"", "Bearer realm=\"RangeKV\""] {
                    headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
                }
            }
            HttpError::Unavailable { .. } => {
                headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
            }
            _ => {}
        }
        response
    }
}

/// JSON with an ETag, so that unchanged content is not sent again.
#[derive(Debug)]
pub struct JsonResponse {
    status: StatusCode,
    body: Vec<u8>,
    etag: String,
}

impl JsonResponse {
    /// An answer with status 200.
    pub fn json(value: &impl Serialize) -> JsonResponse {
        JsonResponse::with_status(StatusCode::OK, value)
    }

    /// As [`json`](Self::json), with another status.
    pub fn with_status(status: StatusCode, value: &impl Serialize) -> JsonResponse {
        let body = encode(value);
        let etag = format!("W/\"{}\"", digest(&body));
        JsonResponse { status, body, etag }
    }

    /// An answer with status 200 whose ETag begins with `revision`.
    pub fn revised(revision: u64, value: &impl Serialize) -> JsonResponse {
        let mut response = JsonResponse::json(value);
        response.etag = format!("W/\"{revision}-{}\"", digest(&response.body));
        response
    }

    /// The HTTP response to a request with these `headers`: 304 if the client already has the
    /// content.
    pub fn response(self, method: &Method, headers: &HeaderMap) -> Response {
        let response = bytes_response(self.status, JSON, self.body);
        match *method {
            Method::GET | Method::HEAD => with_etag(response, &self.etag, headers),
            _ => response,
        }
    }
}

/// Adds an ETag to `response`. A 200 becomes a 304 if the request's `headers` say that the client has the content.
pub fn with_etag(mut response: Response, etag: &str, headers: &HeaderMap) -> Response {
    if response.status() == StatusCode::OK && has(headers, etag) {
        response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    if let Ok(etag) = HeaderValue::from_str(etag) {
        response.headers_mut().insert(header::ETAG, etag);
    }
    response
}

/// A response with this status and body. Caches must revalidate it before each use.
pub fn bytes_response(status: StatusCode, content_type: &'static str, body: Vec<u8>) -> Response {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    let nosniff = HeaderValue::from_static("nosniff");
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// Sixteen hex digits that differ if the bytes do, except by chance.
pub fn digest(bytes: &[u8]) -> String {
    let (left, right) = bytes.split_at(bytes.len() / 2);
    let halves = crc32fast::hash(left) ^ crc32fast::hash(right).rotate_left(7);
    format!("{:08x}{halves:08x}", crc32fast::hash(bytes))
}

/// Whether the client already has the content with this ETag.
fn has(headers: &HeaderMap, etag: &str) -> bool {
    let weak = |tag: &str| tag.trim().trim_start_matches("W/").to_owned();
    let values = headers.get_all(header::IF_NONE_MATCH).into_iter();
    let lists = values.filter_map(|value| value.to_str().ok());
    let mut tags = lists.flat_map(|list| list.split(','));
    tags.any(|tag| tag.trim() == "*" || weak(tag) == weak(etag))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut body = serde_json::to_vec(value).expect("maps with text keys, and numbers");
    // In a shell, the prompt then begins on a line of its own.
    body.push(b'\n');
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: header::HeaderName, value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_str(value).unwrap());
        headers
    }

    #[test]
    fn what_a_client_has_is_not_sent_again() {
        let answer = || JsonResponse::revised(7, &json!({ "nodes": [] }));
        let etag = answer().etag;
        assert!(etag.starts_with("W/\"7-"), "{etag}");
        let status = |method: Method, asked: &str| {
            let headers = headers(header::IF_NONE_MATCH, asked);
            answer().response(&method, &headers).status().as_u16()
        };
        let strong = etag.trim_start_matches("W/");
        assert_eq!(status(Method::GET, &etag), 304);
        assert_eq!(status(Method::HEAD, strong), 304);
        assert_eq!(status(Method::GET, &format!("\"old\", {etag}")), 304);
        assert_eq!(status(Method::GET, "*"), 304);
        assert_eq!(status(Method::GET, "\"7\""), 200);
        assert_eq!(status(Method::PUT, &etag), 200);
        let fresh = answer().response(&Method::GET, &HeaderMap::new());
        assert_eq!(fresh.headers()[header::ETAG], etag.as_str());
        assert_eq!(fresh.headers()[header::CONTENT_TYPE], JSON);
    }

    #[test]
    fn other_bytes_have_another_digest() {
        let texts: [&[u8]; 5] = [b"", b"a", b"b", b"ab", b"ba"];
        let digests: std::collections::BTreeSet<String> =
            texts.iter().map(|text| digest(text)).collect();
        assert_eq!(digests.len(), texts.len());
    }

    #[test]
    fn failures_carry_their_remedy() {
        let not_allowed = HttpError::MethodNotAllowed {
            asked: "DELETE /health".into(),
            allowed: "GET, HEAD",
        };
        let response = not_allowed.into_response();
        assert_eq!(response.status(), 405);
        assert_eq!(response.headers()[header::ALLOW], "GET, HEAD");
        let unavailable = HttpError::Unavailable {
            why: "range 1 has no leader".into(),
            leader: Some(json!({ "store": 2 })),
        };
        let response = unavailable.into_response();
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()[header::RETRY_AFTER], "1");
    }
}
