//! Where a Redis is, and how to log in.

use percent_encoding::percent_decode_str;
use std::fmt;

const EXPECTED: &str = "expected redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or redis+sentinel://[USER:PASSWORD@]HOST[:PORT],…/NAME; \
                        rediss for TLS";

/// A URL of a Redis. It is shown without its user and password.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisUrl {
    /// It is reached by TLS.
    pub has_tls: bool,
    /// `HOST:PORT` of the server, of a node of its cluster, or of sentinels.
    pub hosts: Vec<String>,
    /// The name under which sentinels know the master.
    pub master_name: Option<String>,
    /// The one database that is meant.
    pub database: Option<u8>,
    /// Of Redis's ACL.
    pub user: Option<Vec<u8>>,
    /// The user's, or that of `requirepass`.
    pub password: Option<Vec<u8>>,
}

/// A URL without what stands between the scheme and the last `@`, and without its query.
pub fn without_password(typed: &str) -> String {
    let Some((scheme, rest)) = typed.split_once("://") else {
        return typed.to_owned();
    };
    let (login, rest) = rest.rsplit_once('@').map_or(("", rest), |it| ("…@", it.1));
    let (rest, query) = rest.split_once('?').map_or((rest, ""), |it| (it.0, "?…"));
    format!("{scheme}://{login}{rest}{query}")
}

impl std::str::FromStr for RedisUrl {
    type Err = String;

    fn from_str(typed: &str) -> Result<RedisUrl, String> {
        let (scheme, rest) = typed.split_once("://").ok_or(EXPECTED)?;
        let is_sentinel = scheme.ends_with("+sentinel");
        let has_tls = match scheme.strip_suffix("+sentinel").unwrap_or(scheme) {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err(EXPECTED.into()),
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        if rest.contains('?') {
            return Err(format!("it takes no query; {EXPECTED}"));
        }
        // As in redis-cli, a single word is a password.
        let (user, password) = login.split_once(':').unwrap_or(("", login));
        let decode = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        let host = |host: &str| {
            let usual = (host, if is_sentinel { "26379" } else { "6379" });
            let typed = host.rsplit_once(':').filter(|_| !host.ends_with(']'));
            let (name, port) = typed.unwrap_or(usual);
            match port.parse::<u16>() {
                Err(_) => Err(format!("'{port}' is no port; {EXPECTED}")),
                Ok(_) if name.is_empty() => Err(EXPECTED.to_owned()),
                Ok(port) => Ok(format!("{name}:{port}")),
            }
        };
        let (master_name, database) = match path.split_once('/').unwrap_or((path, "")) {
            _ if !is_sentinel => (None, path),
            ("", _) => return Err(format!("the name of the master is missing; {EXPECTED}")),
            (name, database) => (Some(name.to_owned()), database),
        };
        let invalid = |_| format!("'{database}' is no database from 0 to 255; {EXPECTED}");
        let database = (!database.is_empty()).then(|| database.parse::<u8>());
        Ok(RedisUrl {
            has_tls,
            hosts: hosts.split(',').map(host).collect::<Result<_, _>>()?,
            master_name,
            database: database.transpose().map_err(invalid)?,
            user: decode(user),
            password: decode(password),
        })
    }
}

impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.has_tls { "rediss" } else { "redis" };
        let hosts = self.hosts.join(",");
        match &self.master_name {
            Some(name) => write!(f, "{scheme}+sentinel://{hosts}/{name}"),
            None => write!(f, "{scheme}://{hosts}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_as_they_are_typed() {
        for (typed, shown, user, password, database) in [
            ("redis://old", "redis://old:6379", "", "", None),
            (
                "valkeys://:p%40ss@old:7000/3",
                "rediss://old:7000",
                "",
                "p@ss",
                Some(3),
            ),
            (
                "redis://me:a@b/c@[::1]/",
                "redis://[::1]:6379",
                "me",
                "a@b/c",
                None,
            ),
            (
                "redis://secret@[::1]:1",
                "redis://[::1]:1",
                "",
                "secret",
                None,
            ),
            (
                "redis+sentinel://a,b:1/main/2",
                "redis+sentinel://a:26379,b:1/main",
                "",
                "",
                Some(2),
            ),
        ] {
            let address: RedisUrl = typed.parse().unwrap();
            assert_eq!(
                (&address.to_string()[..], address.database),
                (shown, database)
            );
            let login = [address.user, address.password].map(Option::unwrap_or_default);
            assert_eq!(login, [user.as_bytes(), password.as_bytes()]);
        }
        for typed in [
            "http://a",
            "redis://",
            "redis://a:x",
            "redis://a/256",
            "redis://a?db=1",
            "redis+sentinel://a",
            "redis://:hush@a/x",
            "redis://a:1/0?password=hush",
        ] {
            let error = typed.parse::<RedisUrl>().err().unwrap();
            assert!(
                error.contains("expected redis://") && !error.contains("hush"),
                "{typed}: {error}"
            );
        }
        assert_eq!(
            without_password("redis://me:a@b@host/x?password=c"),
            "redis://…@host/x?…"
        );
    }
}
