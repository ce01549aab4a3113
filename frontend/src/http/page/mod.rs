//! `/`: the status page. Its files are part of the program. The browser may neither run nor load
//! anything else (`CONTENT_SECURITY_POLICY`).

pub mod runbook;

use super::answer::{HttpError, bytes_response, digest, with_etag};
use axum::extract::Path;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'";

/// One file of the page.
pub struct StaticFile {
    name: &'static str,
    content_type: &'static str,
    content: &'static str,
}

const fn script(name: &'static str, content: &'static str) -> StaticFile {
    StaticFile {
        name,
        content_type: "text/javascript; charset=utf-8",
        content,
    }
}

static INDEX: StaticFile = StaticFile {
    name: "",
    content_type: "text/html; charset=utf-8",
    content: include_str!("index.html"),
};

/// The files below `/assets/`.
static ASSETS: &[StaticFile] = &[
    StaticFile {
        name: "page.css",
        content_type: "text/css; charset=utf-8",
        content: include_str!("assets/page.css"),
    },
    StaticFile {
        name: "icon.svg",
        content_type: "image/svg+xml",
        content: include_str!("assets/icon.svg"),
    },
    script("page.js", include_str!("assets/page.js")),
    script("dom.js", include_str!("assets/dom.js")),
    script("stores.js", include_str!("assets/stores.js")),
    script("keyspace.js", include_str!("assets/keyspace.js")),
    script("range.js", include_str!("assets/range.js")),
    script("timeline.js", include_str!("assets/timeline.js")),
    script("keys.js", include_str!("assets/keys.js")),
    script("clients.js", include_str!("assets/clients.js")),
    script("tenants.js", include_str!("assets/tenants.js")),
    script("history.js", include_str!("assets/history.js")),
    script("work.js", include_str!("assets/work.js")),
];

/// `GET /`
pub async fn index(headers: HeaderMap) -> Response {
    INDEX.response(&headers)
}

/// `GET /assets/{name}`
pub async fn asset(Path(name): Path<String>, headers: HeaderMap) -> Response {
    if let Some(file) = ASSETS.iter().find(|file| file.name == name) {
        return file.response(&headers);
    }
    let known = Vec::from_iter(ASSETS.iter().map(|file| file.name)).join(", ");
    let why = format!("{name:?} is no file of the page; there are {known}");
    HttpError::NotFound(why).into_response()
}

impl StaticFile {
    fn response(&self, headers: &HeaderMap) -> Response {
        file_response(self.content_type, self.content, headers)
    }
}

fn file_response(content_type: &'static str, content: &str, headers: &HeaderMap) -> Response {
    let etag = format!("\"{}\"", digest(content.as_bytes()));
    let response = bytes_response(StatusCode::OK, content_type, content.into());
    let mut response = with_etag(response, &etag, headers);
    let headers = response.headers_mut();
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_FRAME_OPTIONS, "DENY"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> impl Iterator<Item = &'static StaticFile> {
        ASSETS.iter().chain([&INDEX])
    }

    #[test]
    fn a_file_is_sent_once() {
        let response = INDEX.response(&HeaderMap::new());
        assert_eq!(response.status(), 200);
        let etag = response.headers()[header::ETAG].clone();
        let mut headers = HeaderMap::new();
        headers.insert(header::IF_NONE_MATCH, etag);
        assert_eq!(INDEX.response(&headers).status(), 304);
        assert_eq!(ASSETS[0].response(&headers).status(), 200);
    }

    /// The page does nothing that the policy would forbid: it has no inline code or styles, and
    /// loads nothing from elsewhere. Text is never inserted as markup.
    #[test]
    fn the_page_keeps_to_its_policy() {
        for file in all() {
            let text = file.content.replace("http://www.w3.org/", "");
            for word in [
                "http://",
                "https://",
                "@import",
                "innerHTML",
                "eval(",
                "javascript:",
            ] {
                assert!(!text.contains(word), "{word} in {:?}", file.name);
            }
        }
        for word in ["style=", "<style", "onclick", "onload"] {
            assert!(!INDEX.content.contains(word), "{word} in the page");
        }
    }

    #[test]
    fn what_the_page_names_is_served() {
        let served = |name: &str| ASSETS.iter().any(|file| file.name == name);
        for file in all() {
            let quoted = file.content.split(['"', '\'']);
            for named in
                quoted.filter_map(|text| text.strip_prefix("/assets/").or(text.strip_prefix("./")))
            {
                assert!(served(named), "{named}, named by {:?}", file.name);
            }
        }
        // Every element that the scripts look up by its id exists.
        for file in all().filter(|file| file.name.ends_with(".js")) {
            for call in ["getElementById(\"", " at(\"", "(at(\""] {
                for rest in file.content.split(call).skip(1) {
                    let id = rest.split('"').next().unwrap_or_default();
                    let there = INDEX.content.contains(&format!("id=\"{id}\""));
                    assert!(there, "#{id}, wanted by {}", file.name);
                }
            }
        }
    }
}
