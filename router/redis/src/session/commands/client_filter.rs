//! The options by which `CLIENT LIST` and `CLIENT KILL` choose connections. Both take all options of Valkey 9.1.
//!
//! Where Redis has an option too, its errors are those of Redis.

use super::clients::{ClientHandle, ClientType};
use super::integer;
use bytes::Bytes;
use parking_lot::MutexGuard;
use rangekv_model_redis::error::{CommandError, printable};
use rangekv_model_redis::reply;
use std::collections::BTreeSet;
use std::mem::discriminant;

/// The letters that Valkey takes for `FLAGS`. No connection has those that [`ClientHandle::flags`] does not know.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiEN";

/// The options of one command. A connection must match all of them.
pub(super) struct ClientFilter<'a> {
    /// Each test, and the result that it must have: false for an option with `NOT-`.
    tests: Vec<(FilterCondition<'a>, bool)>,
    /// `SKIPME no`, which is the default of `CLIENT LIST`.
    pub includes_asker: bool,
}

/// The command that has the options.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FilterCommand {
    List,
    Kill,
}

enum FilterCondition<'a> {
    Ids(BTreeSet<i64>),
    Address(&'a [u8]),
    LocalAddress(&'a [u8]),
    Ip(&'a [u8]),
    Type(ClientType),
    User(&'a [u8]),
    Name(&'a [u8]),
    LibName(&'a [u8]),
    LibVersion(&'a [u8]),
    Db(u8),
    Flags(BTreeSet<u8>),
    /// `CAPA`: whether it names `r`, the only capability.
    Capabilities(bool),
    AgeMsMin(u64),
    IdleMsMin(u64),
}

impl<'a> ClientFilter<'a> {
    /// Of two equal options the later one counts, as in Redis. The error is the reply.
    pub fn parse(
        mut options: &'a [Bytes],
        purpose: FilterCommand,
        last_db: u8,
        is_user: impl Fn(&[u8]) -> bool,
    ) -> Result<Self, Bytes> {
        let mut filter = ClientFilter {
            tests: Vec::new(),
            includes_asker: purpose == FilterCommand::List,
        };
        while let [option, value, rest @ ..] = options {
            let lower = option.to_ascii_lowercase();
            let name = lower.strip_prefix(b"not-");
            let (name, wanted) = (name.unwrap_or(&lower), name.is_none());
            options = rest;
            let test = match name {
                b"skipme" if wanted => {
                    filter.includes_asker = !yes_or_no(value)?;
                    continue;
                }
                b"id" => {
                    let more = rest.iter().take_while(|id| integer(id).is_ok()).count();
                    options = &rest[more..];
                    let ids = [value].into_iter().chain(&rest[..more]);
                    let ids = ids.map(|id| client_id(id, purpose));
                    FilterCondition::Ids(ids.collect::<Result<_, _>>()?)
                }
                b"user" if !is_user(value) => {
                    let user = printable(value);
                    return Err(reply::error(&format!("ERR No such user '{user}'")));
                }
                _ => FilterCondition::parse(name, wanted, value, last_db)?,
            };
            filter.tests.retain(|(old, result)| {
                (discriminant(old), *result) != (discriminant(&test), wanted)
            });
            filter.tests.push((test, wanted));
        }
        match (options, filter.tests.last()) {
            ([], _) => Ok(filter),
            (_, Some((FilterCondition::Ids(_), _))) if purpose == FilterCommand::List => {
                Err(reply::error(INVALID_ID))
            }
            _ => Err(CommandError::Syntax.to_reply()),
        }
    }

    /// Whether a connection matches all options but `SKIPME`.
    pub fn matches(&self, client: &ClientHandle, now_ms: u64) -> bool {
        let mut tests = self.tests.iter();
        tests.all(|(test, wanted)| test.holds(client, now_ms) == *wanted)
    }

    /// The ids of `ID`, if there is such an option.
    pub fn ids(&self) -> Option<&BTreeSet<i64>> {
        self.tests.iter().find_map(|test| match test {
            (FilterCondition::Ids(ids), true) => Some(ids),
            _ => None,
        })
    }

    /// Whether the options name one connection, by its id or its address.
    pub fn is_single(&self) -> bool {
        let is_address = |test: &_| matches!(test, (FilterCondition::Address(_), true));
        self.tests.iter().any(is_address) || self.ids().is_some_and(|ids| ids.len() == 1)
    }
}

impl<'a> FilterCondition<'a> {
    /// An option with one value. `name` is in lower case, without `NOT-`.
    fn parse(name: &[u8], wanted: bool, value: &'a [u8], last_db: u8) -> Result<Self, Bytes> {
        let refused = |text: String| reply::error(&format!("ERR {text}"));
        let unknown = |what: &str| {
            let filter = if wanted {
                "provided".into()
            } else {
                format!("NOT-{}", what.to_uppercase())
            };
            let value = printable(value);
            refused(format!(
                "Unknown {what} found in the {filter} filter: {value}"
            ))
        };
        let number = |what: &str| {
            integer(value).map_err(|_| refused(format!("{what} is not an integer or out of range")))
        };
        let millis = |what: &str| match number(what)? {
            ..=0 => Err(refused(format!("{what} should be greater than 0"))),
            seconds => Ok((seconds as u64).saturating_mul(1000)),
        };
        Ok(match name {
            b"addr" => Self::Address(value),
            b"laddr" => Self::LocalAddress(value),
            b"ip" => Self::Ip(value),
            b"type" => {
                let unknown = || refused(format!("Unknown client type '{}'", printable(value)));
                Self::Type(ClientType::parse(value).ok_or_else(unknown)?)
            }
            b"user" => Self::User(value),
            b"name" => Self::Name(value),
            b"lib-name" => Self::LibName(value),
            b"lib-ver" => Self::LibVersion(value),
            b"db" => {
                let what = if wanted { "DB" } else { "NOT-DB" };
                let db = u8::try_from(number(what)?).ok().filter(|db| *db <= last_db);
                Self::Db(db.ok_or_else(|| {
                    refused(format!("{what} number should be between 0 and {last_db}"))
                })?)
            }
            b"flags" if value.iter().all(|flag| FLAGS.contains(flag)) => {
                Self::Flags(value.iter().copied().collect())
            }
            b"flags" => return Err(unknown("flags")),
            b"capa" if value.iter().all(|letter| *letter == b'r') => {
                Self::Capabilities(!value.is_empty())
            }
            b"capa" => return Err(unknown("capa")),
            b"maxage" if wanted => Self::AgeMsMin(millis("maxage")?),
            b"idle" if wanted => Self::IdleMsMin(millis("idle")?),
            _ => return Err(CommandError::Syntax.to_reply()),
        })
    }

    fn holds(&self, client: &ClientHandle, now_ms: u64) -> bool {
        // A name that was never set is equal to nothing.
        let is = |has: &str, wanted: &[u8]| !has.is_empty() && has.as_bytes() == wanted;
        let state = || MutexGuard::map(client.seen.lock(), |seen| &mut seen.state);
        match self {
            Self::Ids(ids) => ids.contains(&(client.id as i64)),
            Self::Address(address) => is(&client.address, address),
            Self::LocalAddress(address) => is(&client.local_address, address),
            Self::Ip(ip) => {
                let host = client.address.rsplit_once(':').map_or("", |(host, _)| host);
                is(host.trim_matches(['[', ']']), ip)
            }
            Self::Type(kind) => client.is_a(*kind),
            Self::User(user) => client.user() == *user,
            Self::Name(name) => is(&state().name, name),
            Self::LibName(name) => is(&state().lib_name, name),
            Self::LibVersion(version) => is(&state().lib_version, version),
            Self::Db(db) => state().db.number == *db,
            Self::Flags(flags) => {
                let has = client.flags(&client.seen.lock());
                flags.is_subset(&has.bytes().collect())
            }
            Self::Capabilities(redirect) => !redirect || state().follows_redirects,
            Self::AgeMsMin(min) => client.age_ms(now_ms) >= *min,
            Self::IdleMsMin(min) => client.idle_ms(now_ms) >= *min,
        }
    }
}

const INVALID_ID: &str = "ERR Invalid client ID";

fn client_id(text: &[u8], purpose: FilterCommand) -> Result<i64, Bytes> {
    match (integer(text), purpose) {
        (Ok(id @ 1..), _) | (Ok(id), FilterCommand::List) => Ok(id),
        (_, FilterCommand::List) => Err(reply::error(INVALID_ID)),
        (_, FilterCommand::Kill) => Err(reply::error("ERR client-id should be greater than 0")),
    }
}

fn yes_or_no(word: &[u8]) -> Result<bool, Bytes> {
    match &word.to_ascii_lowercase()[..] {
        b"yes" => Ok(true),
        b"no" => Ok(false),
        _ => Err(CommandError::Syntax.to_reply()),
    }
}
