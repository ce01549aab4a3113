//! Verifies signatures of version 4 ("AWS Signature Version 4 for API requests", IAM User Guide).
//!
//! `ring` hashes, and compares in constant time. AWS's own crate only signs, and the crates that verify bring a second
//! provider of cryptography.
//!
//! Invariant: no error quotes the `Authorization` header. Somebody may have typed a secret into it.

use axum::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rangekv_proto::hex::{hex, unhex};
use rangekv_router_dynamo::error::{DynamoError, Exception};
use ring::{digest, hmac};
use time::{Date, OffsetDateTime};

type Result<T> = std::result::Result<T, DynamoError>;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// How far the time of a signature may be from the cluster's, in seconds.
const SKEW_MAX_S: i64 = 15 * 60;
/// The bytes of a path that a canonical request encodes.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// The signature that a request states. Nothing of it is verified yet.
pub struct UnverifiedSignature<'a> {
    /// The id of the access key.
    pub id: &'a str,
    /// `day/region/service/aws4_request`.
    scope: &'a str,
    /// As `20260131T235959Z`.
    time: &'a str,
    /// The canonical request without its last line, which stands for the body.
    head: Vec<u8>,
    signature: &'a str,
}

/// A verified signature. The signature of the next chunk of the body builds on it.
pub struct SignatureChain {
    key: hmac::Key,
    time_and_scope: String,
    last: String,
}

impl<'a> UnverifiedSignature<'a> {
    /// Reads the signature from the head of a request. `now_s` is in seconds since the Unix epoch.
    pub fn of(request: &'a Parts, now_s: i64) -> Result<UnverifiedSignature<'a>> {
        if request.uri.query().is_some_and(|query| !query.is_empty()) {
            return Err(incomplete(
                "Presigned requests and query strings are not supported. Sign with the Authorization header.",
            ));
        }
        let Some(authorization) = header(request, "authorization") else {
            let why = "Request is missing Authentication Token";
            return Err(DynamoError::new(Exception::MissingAuthenticationToken, why));
        };
        let Some((ALGORITHM, parameters)) = authorization.split_once(' ') else {
            return Err(incomplete(format!(
                "Authorization header requires the algorithm {ALGORITHM}."
            )));
        };
        let parameter = |name: &str| {
            let mut all = parameters.split([',', ' ']);
            let value = all.find_map(|one| one.strip_prefix(name)?.strip_prefix('='));
            value.ok_or_else(|| {
                incomplete(format!("Authorization header requires '{name}' parameter."))
            })
        };
        let (id, scope) = parameter("Credential")?.split_once('/').unwrap_or_default();
        let signature = parameter("Signature")?;
        let head = canonical_head(request, parameter("SignedHeaders")?)?;
        let time = header(request, "x-amz-date").unwrap_or_default();
        check_time(time, now_s)?;
        match scope.splitn(5, '/').collect::<Vec<_>>()[..] {
            [day, _, "dynamodb", "aws4_request"] if day == &time[..8] => Ok(UnverifiedSignature {
                id,
                scope,
                time,
                head,
                signature,
            }),
            [_, _, "dynamodb", "aws4_request"] => Err(invalid(
                "Date in Credential scope does not match YYYYMMDD from ISO-8601 version of date from HTTP.",
            )),
            [_, _, _, "aws4_request"] => Err(invalid(
                "Credential should be scoped to correct service: 'dynamodb'.",
            )),
            _ => Err(incomplete(
                "Credential must have exactly 5 slash-delimited elements, e.g. keyid/date/region/service/term.",
            )),
        }
    }

    /// Verifies the signature. `payload` is the [`sha256`] of the body, or the word that the client has signed instead.
    pub fn verify(&self, secret: &str, payload: &str) -> Result<SignatureChain> {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive = |from: hmac::Key, part: &str| key(hmac::sign(&from, part.as_bytes()).as_ref());
        let first = key(format!("AWS4{secret}").as_bytes());
        let mut chain = SignatureChain {
            key: self.scope.split('/').fold(first, derive),
            time_and_scope: format!("{}\n{}", self.time, self.scope),
            last: String::new(),
        };
        let request = sha256(&[&self.head, payload.as_bytes()].concat());
        chain.extend("", &request, self.signature)?;
        Ok(chain)
    }
}

impl SignatureChain {
    /// Verifies the signature of the next chunk.
    pub fn verify_chunk(&mut self, chunk: &[u8], signature: &str) -> Result<()> {
        let signed = format!("{}\n{}\n{}", self.last, sha256(b""), sha256(chunk));
        self.extend("-PAYLOAD", &signed, signature)
    }

    fn extend(&mut self, kind: &str, signed: &str, signature: &str) -> Result<()> {
        let text = format!("{ALGORITHM}{kind}\n{}\n{signed}", self.time_and_scope);
        let tag = unhex(signature).unwrap_or_default();
        if hmac::verify(&self.key, text.as_bytes(), &tag).is_err() {
            return Err(invalid(
                "The request signature we calculated does not match the signature you provided. Check your AWS Secret Access Key and signing method. Consult the service documentation for details.",
            ));
        }
        self.last = signature.to_owned();
        Ok(())
    }
}

/// SHA-256, in hex.
pub fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

/// The first header of this name, if it is text. HTTP/2 has the host in the request's address instead.
pub fn header<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    match request.headers.get(name) {
        None if name == "host" => Some(request.uri.authority()?.as_str()),
        value => value?.to_str().ok(),
    }
}

fn canonical_head(request: &Parts, signed: &str) -> Result<Vec<u8>> {
    // Without the target, a listener could send the body of a GetItem again as a DeleteItem.
    for required in ["host", "x-amz-target"] {
        if !signed.split(';').any(|name| name == required) {
            return Err(incomplete(format!(
                "'{required}' must be a 'SignedHeader' in the AWS Authorization."
            )));
        }
    }
    // A repeated name would multiply the work.
    let is_sorted = signed.split(';').is_sorted_by(|a, b| a < b);
    if !is_sorted || signed.contains(|c: char| c.is_ascii_uppercase()) {
        return Err(incomplete(
            "SignedHeaders must be sorted, distinct and in lower case.",
        ));
    }
    let path = utf8_percent_encode(request.uri.path(), ENCODED);
    let mut head = format!("{}\n{path}\n\n", request.method).into_bytes();
    for name in signed.split(';') {
        let values = request.headers.get_all(name).into_iter();
        let mut values = Vec::from_iter(values.map(|value| squeezed(value.as_bytes())));
        if values.is_empty() {
            values.extend(header(request, name).map(Vec::from));
        }
        head.extend([name.as_bytes(), b":", &values.join(&b','), b"\n"].concat());
    }
    head.extend(format!("\n{signed}\n").bytes());
    Ok(head)
}

/// `value` with one blank between its words, and none around them.
fn squeezed(value: &[u8]) -> Vec<u8> {
    let words = value.split(u8::is_ascii_whitespace);
    Vec::from_iter(words.filter(|word| !word.is_empty())).join(&b' ')
}

/// SDKs recognise these messages, and correct their clocks.
fn check_time(time: &str, now_s: i64) -> Result<()> {
    let Some(signed_s) = seconds(time) else {
        return Err(incomplete(
            "Authorization header requires a 'X-Amz-Date' header in ISO-8601 'basic format'.",
        ));
    };
    let (state, relation, bound, sign) = match signed_s - now_s {
        ahead if ahead > SKEW_MAX_S => ("not yet current", "still later", now_s + SKEW_MAX_S, '+'),
        ahead if ahead < -SKEW_MAX_S => ("expired", "now earlier", now_s - SKEW_MAX_S, '-'),
        _ => return Ok(()),
    };
    let (bound, now, minutes) = (written(bound), written(now_s), SKEW_MAX_S / 60);
    Err(invalid(format!(
        "Signature {state}: {time} is {relation} than {bound} ({now} {sign} {minutes} min.)"
    )))
}

/// Reads what [`written`] writes, and nothing else.
fn seconds(time: &str) -> Option<i64> {
    let two = |at: usize| time.get(at..at + 2)?.parse::<u8>().ok();
    let (year, month) = (time.get(..4)?.parse().ok()?, two(4)?.try_into().ok()?);
    let date = Date::from_calendar_date(year, month, two(6)?).ok()?;
    let moment = date.with_hms(two(9)?, two(11)?, two(13)?).ok()?;
    let seconds = moment.assume_utc().unix_timestamp();
    (written(seconds) == time).then_some(seconds)
}

fn written(seconds: i64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.to_hms());
    let month = u8::from(month);
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z")
}

fn incomplete(why: impl Into<String>) -> DynamoError {
    DynamoError::new(Exception::IncompleteSignature, why)
}

fn invalid(why: impl Into<String>) -> DynamoError {
    DynamoError::new(Exception::InvalidSignature, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIGNED_S: i64 = 1_767_225_600;
    /// Path, body and headers of a request that botocore has signed with the secret `secret`.
    const REQUEST: &str = "/a%20b\n{}\nhost: db:8000\nx-amz-date: 20260101T000000Z\nx-amz-target: GetItem\nx-more: a   b\n\
        authorization: AWS4-HMAC-SHA256 Credential=ID/20260101/eu-west-3/dynamodb/aws4_request, \
        SignedHeaders=host;x-amz-date;x-amz-target;x-more, \
        Signature=3282739abdc020926c134b0a7ec67a24ffcd0a1a6fe4406704ae9fc452701f1a";

    fn verdict(text: &str, secret: &str, now_s: i64) -> Option<Exception> {
        let lines: Vec<&str> = text.lines().collect();
        let headers = lines[2..].iter().filter_map(|line| line.split_once(": "));
        let request = headers.fold(
            axum::http::Request::post(lines[0]),
            |request, (name, value)| request.header(name, value.as_bytes()),
        );
        let (head, ()) = request.body(()).unwrap().into_parts();
        let verified = UnverifiedSignature::of(&head, now_s)
            .and_then(|claim| claim.verify(secret, &sha256(lines[1].as_bytes())));
        verified.err().map(|error| error.kind)
    }

    #[test]
    fn a_signature_holds_for_its_secret_and_a_quarter_of_an_hour() {
        for (secret, later_s, holds) in [
            ("secret", 900, true),
            ("secret", -900, true),
            ("secret", 901, false),
            ("secret", -901, false),
            ("Secret", 0, false),
        ] {
            assert_eq!(
                verdict(REQUEST, secret, SIGNED_S + later_s),
                (!holds).then_some(Exception::InvalidSignature)
            );
        }
        let over_http2 = format!("http://db:8000{}", REQUEST.replace("host: db:8000", ""));
        assert_eq!(verdict(&over_http2, "secret", SIGNED_S), None);
    }

    #[test]
    fn a_changed_request_is_refused() {
        use Exception::{IncompleteSignature as Incomplete, InvalidSignature as Invalid};
        for (from, to, error) in [
            ("{}", "{ }", Invalid),
            ("GetItem", "DeleteItem", Invalid),
            ("host: ", "x-amz-target: DeleteItem\nhost: ", Invalid),
            ("db:", "other:", Invalid),
            ("00Z", "01Z", Invalid),
            ("/dynamodb/", "/s3/", Invalid),
            ("Signature=", "Signature= ", Invalid),
            (";x-amz-target", "", Incomplete),
            ("=host", "=host;host", Incomplete),
            ("0101T", "0231T", Incomplete),
            ("%20b", "?X-Amz-Signature=1", Incomplete),
            ("AWS4-HMAC-SHA256", "Bearer", Incomplete),
            (
                "authorization",
                "other",
                Exception::MissingAuthenticationToken,
            ),
        ] {
            assert_eq!(
                verdict(&REQUEST.replace(from, to), "secret", SIGNED_S),
                Some(error),
                "{to}"
            );
        }
    }

    proptest! {
        #[test]
        fn no_header_passes_without_the_secret(
            from in "2026|0101|T00|Z|ID/|/aws4|Credential=|host;|, |Signature=",
            to in "[-+0-9a-zé/;=, ]{0,6}",
        ) {
            prop_assert!(verdict(&REQUEST.replace(&from, &to), "other", SIGNED_S).is_some());
        }
    }
}
