//! Decides which requests of web pages this store accepts. Any page in a browser that can reach the
//! store may send requests to it.
//!
//! A browser lets any page send requests to any address. It hides the answer from pages of other
//! sites, and sends a preflight request before any request that an HTML form could not have sent.
//! Two dangers are left to the server:
//!
//! - Every page can send what a form can: a POST with a text body. Browsers name the page's site in
//!   `Origin`. The store refuses changes requested by pages of other sites.
//! - The owner of a page can make the page's host name resolve to this store (DNS rebinding). To
//!   the browser, page and store are then the same site. So browsers must address the store by an
//!   IP address, or by a name that the owner of such a page can't have.
//!
//! Other clients send none of the headers that are checked here, and may use any name for the
//! store.
//!
//! The DynamoDB frontend has a rule of its own (`runtime/src/cors.rs`), because SDKs in web pages are meant to use it.

use super::answer::HttpError;
use axum::http::{HeaderMap, Method, Uri, header};
use rangekv_node::identity::membership::StoreAddresses;
use std::net::{Ipv4Addr, Ipv6Addr};

/// Endings of names that nobody can register (RFC 6761; RFC 6762, appendix G; RFC 8375), and of
/// service names in Kubernetes.
const PRIVATE: &[&str] = &[
    "localhost",
    "local",
    "test",
    "internal",
    "intranet",
    "private",
    "corp",
    "home",
    "lan",
    "home.arpa",
    "svc",
];

/// Refuses requests that a web page may not send to the store with the addresses `own`.
pub fn check(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    own: &StoreAddresses,
) -> Result<(), HttpError> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or(""));
    let called = text(header::HOST.as_str())
        .or(uri.authority().map(|authority| authority.as_str()))
        .unwrap_or_default();
    let changes = ![Method::GET, Method::HEAD, Method::OPTIONS].contains(method);
    if let (true, Some(origin)) = (changes, text(header::ORIGIN.as_str())) {
        let site = origin.split_once("://").map_or("", |(_, site)| site);
        if !site.eq_ignore_ascii_case(called) || site.is_empty() {
            return Err(HttpError::Forbidden(format!(
                "a web page of {origin:?} asked for a change: {called} takes changes from its own pages, and from clients that are no browsers"
            )));
        }
    }
    if is_browser(headers) && !is_own_name(host(called), own) {
        return Err(HttpError::Misdirected(format!(
            "a browser called this store {called:?}, a name that might belong to a page of somebody else: call it by its address, or start it with that name as --advertise-address"
        )));
    }
    Ok(())
}

/// Whether the request may come from a browser. A page can change some of these headers, but can
/// remove none.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || headers.contains_key(header::ORIGIN)
        || headers.contains_key(header::ACCEPT_LANGUAGE)
        || headers.contains_key("sec-fetch-site")
}

/// The host in `host:port`. IPv6 addresses are returned without brackets.
fn host(address: &str) -> &str {
    if let Some((inside, _)) = address.strip_prefix('[').and_then(|a| a.split_once(']')) {
        return inside;
    }
    let name = address.split_once(':').map_or(address, |(host, _)| host);
    name.strip_suffix('.').unwrap_or(name)
}

/// Whether `name` is an IP address, a name that nobody can register, or one of this store's own
/// names.
fn is_own_name(name: &str, own: &StoreAddresses) -> bool {
    let name = name.to_ascii_lowercase();
    let ends_with = |end: &&str| {
        let rest = name.strip_suffix(*end);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    name.parse::<Ipv4Addr>().is_ok()
        || name.parse::<Ipv6Addr>().is_ok()
        || !name.contains('.')
        || PRIVATE.iter().any(ends_with)
        || [&own.grpc, &own.redis, &own.dynamo, &own.http]
            .iter()
            .any(|address| host(address).eq_ignore_ascii_case(&name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::{HeaderName, HeaderValue};
    use axum::response::IntoResponse;

    /// The status of the refusal; 200 if the request is accepted.
    fn asked(method: Method, host: &str, more: &[(&'static str, &str)]) -> u16 {
        let own = StoreAddresses {
            zone: String::new(),
            grpc: "n1.db.example.com:50051".into(),
            redis: "10.0.0.11:6379".into(),
            dynamo: String::new(),
            http: "10.0.0.11:8080".into(),
        };
        let mut headers = HeaderMap::new();
        for (name, value) in [("host", host)].iter().chain(more) {
            let value = HeaderValue::from_str(value).unwrap();
            headers.insert(HeaderName::from_static(name), value);
        }
        match check(&method, &Uri::from_static("/kv/set"), &headers, &own) {
            Ok(()) => 200,
            Err(failure) => failure.into_response().status().as_u16(),
        }
    }

    #[test]
    fn changes_come_from_own_pages_and_from_other_clients() {
        let host = "10.0.0.11:9080";
        for (origin, status) in [
            ("http://10.0.0.11:9080", 200),
            ("http://10.0.0.11:3000", 403),
            ("http://10.0.0.11", 403),
            ("https://evil.example", 403),
            ("http://localhost:3000", 403),
            ("null", 403),
            ("", 403),
        ] {
            for method in [Method::POST, Method::PUT, Method::DELETE] {
                let found = asked(method.clone(), host, &[("origin", origin)]);
                assert_eq!(found, status, "{method} {origin}");
            }
            assert_eq!(asked(Method::GET, host, &[("origin", origin)]), 200);
        }
        assert_eq!(asked(Method::POST, host, &[]), 200);
        let form = [("content-type", "application/x-www-form-urlencoded")];
        assert_eq!(asked(Method::POST, host, &form), 200);
    }

    #[test]
    fn browsers_call_a_store_by_names_that_pages_elsewhere_can_not_have() {
        for (host, status) in [
            ("10.0.0.12:8080", 200),
            ("[fd00::1]:8080", 200),
            ("[fd00::1]", 200),
            ("localhost:8080", 200),
            ("n1:8080", 200),
            ("N1.Rack.LAN.:8080", 200),
            ("rangekv-0.rangekv.default.svc.cluster.local", 200),
            ("n1.db.example.com:8080", 200),
            ("n2.db.example.com:8080", 421),
            ("rebound.example:8080", 421),
            ("10.0.0.12.rebound.example:8080", 421),
            ("notlocal.example.xlocal", 421),
        ] {
            for header in [
                ("user-agent", "Mozilla/5.0"),
                ("accept-language", "de"),
                ("sec-fetch-site", "same-origin"),
            ] {
                assert_eq!(asked(Method::GET, host, &[header]), status, "{host}");
            }
            // A change requested by a page with the same host name is treated no better.
            let origin = format!("http://{host}");
            let found = asked(Method::POST, host, &[("origin", &origin)]);
            assert_eq!(found, status, "{host}");
            assert_eq!(
                asked(Method::GET, host, &[("user-agent", "curl/8")]),
                200,
                "{host}"
            );
        }
    }
}
