//! Which web pages may use the DynamoDB frontend.
//!
//! SDKs in web pages use DynamoDB as other programs do. AWS lets them, because it verifies who signed a
//! request. Without access keys this store does not, so any page that somebody on this network opens could read and
//! write all tables. It therefore answers only pages of the browser's own machine, which is where pages are
//! developed, and pages that the administrator names.
//!
//! Browsers name the page's site in `Origin`, which no page can change. This holds against DNS rebinding, too.

use axum::http::Uri;

/// The sites whose pages may use the frontend.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AllowedOrigins {
    /// Pages of the browser's own machine, such as `http://localhost:3000`, and of these sites, such as
    /// `https://app.example.com`.
    Of(Vec<String>),
    /// All pages.
    All,
}

impl Default for AllowedOrigins {
    fn default() -> Self {
        AllowedOrigins::Of(Vec::new())
    }
}

impl AllowedOrigins {
    /// Reads a list such as `https://app.example.com,http://10.0.0.5:3000`, or `*` for all pages.
    pub fn parse(list: &str) -> Result<AllowedOrigins, String> {
        let mut sites = Vec::new();
        for typed in list.split(',').map(str::trim).filter(|it| !it.is_empty()) {
            if typed == "*" {
                return Ok(AllowedOrigins::All);
            }
            let site = typed.strip_suffix('/').unwrap_or(typed);
            if host(site).is_none() {
                return Err(format!(
                    "'{typed}' is no site of web pages: expected *, or a scheme and a host without a path, such as https://app.example.com"
                ));
            }
            sites.push(site.to_owned());
        }
        Ok(AllowedOrigins::Of(sites))
    }

    /// Whether pages of `origin`, as a browser names it, may use the frontend.
    pub fn allow(&self, origin: &str) -> bool {
        match self {
            AllowedOrigins::All => true,
            AllowedOrigins::Of(sites) => {
                sites.iter().any(|site| site.eq_ignore_ascii_case(origin))
                    || host(origin).is_some_and(|host| is_own_machine(&host))
            }
        }
    }
}

/// The host of an origin, in lower case; `None` if the origin has another form, such as `null`.
fn host(origin: &str) -> Option<String> {
    let (_, site) = origin.split_once("://")?;
    if site.contains(['/', '?', '#', '@']) {
        return None;
    }
    let uri: Uri = origin.parse().ok()?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    Some(host.to_ascii_lowercase())
}

/// Whether browsers take `host` for the machine on which they run (Let 'localhost' be localhost, W3C's
/// Secure Contexts, section 3.1).
fn is_own_machine(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost"
        || host.ends_with(".localhost")
        || host
            .parse()
            .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_this_machine_and_named_sites_are_allowed() {
        let named =
            AllowedOrigins::parse("https://app.example.com/, http://10.0.0.5:3000").unwrap();
        for (origin, local, of_named) in [
            ("http://localhost:3000", true, true),
            ("http://LOCALHOST", true, true),
            ("https://app.localhost:8443", true, true),
            ("http://127.0.0.1:5173", true, true),
            ("http://[::1]:5173", true, true),
            ("https://app.example.com", false, true),
            ("http://10.0.0.5:3000", false, true),
            ("http://app.example.com", false, false),
            ("http://10.0.0.5", false, false),
            ("https://foreign.example", false, false),
            ("https://localhost.foreign.example", false, false),
            ("https://127.0.0.1.foreign.example", false, false),
            ("http://foreign.example/@localhost", false, false),
            ("http://localhost@foreign.example", false, false),
            ("null", false, false),
            ("", false, false),
        ] {
            assert_eq!(AllowedOrigins::default().allow(origin), local, "{origin}");
            assert_eq!(named.allow(origin), of_named, "{origin}");
            assert!(AllowedOrigins::All.allow(origin), "{origin}");
        }
    }

    #[test]
    fn lists_of_sites() {
        assert_eq!(AllowedOrigins::parse(""), Ok(AllowedOrigins::default()));
        assert_eq!(
            AllowedOrigins::parse("http://a.example,*"),
            Ok(AllowedOrigins::All)
        );
        for wrong in [
            "app.example.com",
            "https://a.example/path",
            "https://",
            "null",
        ] {
            let why = AllowedOrigins::parse(wrong).unwrap_err();
            assert!(why.starts_with(&format!("'{wrong}' is no site")), "{why}");
        }
    }
}
