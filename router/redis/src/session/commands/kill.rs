//! `CLIENT KILL` and `CLIENT UNBLOCK`: they reach a connection on whichever node it is.
//!
//! A command that names an id asks that id's node. Any other `CLIENT KILL` asks all nodes.

use super::clients::{owners, Client, ClientType, Clients};
use super::connection::client_type;
use super::pubsub::Shape;
use crate::pubsub::Ask;
use crate::session::jobs::keyspace_scan::integer;
use crate::session::Session;
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply;
use rangekv_proto::StoreId;

/// The options of `CLIENT KILL`. A connection must match all of them.
#[derive(Default)]
struct Filter<'a> {
    id: Option<u64>,
    address: Option<&'a [u8]>,
    local_address: Option<&'a [u8]>,
    kind: Option<ClientType>,
    user: Option<&'a [u8]>,
    /// `MAXAGE`.
    age_ms_min: u64,
    /// `SKIPME no`.
    includes_asker: bool,
}

/// How the reply is made from the number of connections that the nodes have reached.
pub(crate) struct KillCount {
    /// The connection that asks is closed too.
    is_own: bool,
    /// The command names one connection.
    is_single: bool,
    /// `CLIENT KILL address`, which answers `OK`.
    is_old_form: bool,
}

impl<'a> Filter<'a> {
    /// Of two equal options the later one counts, as in Redis. The error is the reply.
    fn parse(options: &'a [Bytes], is_user: impl Fn(&[u8]) -> bool) -> Result<Self, Bytes> {
        let mut filter = Filter::default();
        for option in options.chunks(2) {
            let [name, value] = option else {
                return Err(CommandError::Syntax.to_reply());
            };
            match &name.to_ascii_lowercase()[..] {
                b"id" => {
                    let id = integer(value).ok().filter(|id| *id > 0);
                    let text = "ERR client-id should be greater than 0";
                    filter.id = Some(id.ok_or_else(|| reply::error(text))? as u64);
                }
                b"maxage" => {
                    let text = "ERR maxage is not an integer or out of range";
                    let seconds = integer(value).map_err(|_| reply::error(text))?;
                    if seconds <= 0 {
                        return Err(reply::error("ERR maxage should be greater than 0"));
                    }
                    filter.age_ms_min = (seconds as u64).saturating_mul(1000);
                }
                b"addr" => filter.address = Some(value),
                b"laddr" => filter.local_address = Some(value),
                b"type" => filter.kind = Some(client_type(value)?),
                b"user" if is_user(value) => filter.user = Some(value),
                b"user" => {
                    let user = String::from_utf8_lossy(value);
                    return Err(reply::error(&format!("ERR No such user '{user}'")));
                }
                b"skipme" if value.eq_ignore_ascii_case(b"yes") => filter.includes_asker = false,
                b"skipme" if value.eq_ignore_ascii_case(b"no") => filter.includes_asker = true,
                _ => return Err(CommandError::Syntax.to_reply()),
            }
        }
        Ok(filter)
    }

    fn matches(&self, client: &Client, clients: &Clients) -> bool {
        let is = |wanted: Option<&[u8]>, has: &str| wanted.is_none_or(|it| it == has.as_bytes());
        self.id.is_none_or(|id| id == client.id)
            && is(self.address, &client.address)
            && is(self.local_address, &client.local_address)
            && self.kind.is_none_or(|kind| client.is_a(kind))
            && self.user.is_none_or(|user| client.user() == user)
            && client.age_ms(clients.now_ms()) >= self.age_ms_min
    }
}

impl Clients {
    /// Closes the connections that match the options of a `CLIENT KILL`, except `asker`. Returns how many.
    pub(crate) fn kill(&self, options: &[Bytes], asker: u64) -> u64 {
        // The asker's node has checked the options. One that this version does not know matches nothing.
        let Ok(filter) = Filter::parse(options, |_| true) else {
            return 0;
        };
        let mut doomed = self.all();
        doomed.retain(|client| client.id != asker && filter.matches(client, self));
        doomed.iter().for_each(|client| client.kill());
        doomed.len() as u64
    }
}

impl KillCount {
    /// The reply. `is_complete`: all nodes that were asked have answered.
    pub(crate) fn reply(&self, count: u64, is_complete: bool) -> Bytes {
        match count + u64::from(self.is_own) {
            0 if self.is_single && !is_complete => reply::error(
                "UNKNOWN outcome unknown: a node that may have this client did not answer",
            ),
            0 if self.is_old_form => reply::error("ERR No such client"),
            _ if self.is_old_form => reply::ok(),
            count => reply::int(count as i64),
        }
    }
}

impl Session {
    /// What `CLIENT KILL` asks. Leaves in `others` the nodes to ask. `Err` is the reply if the command is wrong.
    pub(crate) fn kill_question(
        &mut self,
        args: &[Bytes],
        others: &mut Vec<StoreId>,
        now_ms: u64,
    ) -> Result<(Ask, Shape), Bytes> {
        let is_old_form = args.len() == 3;
        let options = if is_old_form {
            vec!["addr".into(), args[2].clone(), "skipme".into(), "no".into()]
        } else {
            args[2..].to_vec()
        };
        let filter = Filter::parse(&options, |name| self.login.users.get(name).is_some())?;
        self.client.update(&self.state, self.holdings(), now_ms);
        self.door.clients.note_time(now_ms);
        let is_own = filter.includes_asker && filter.matches(&self.client, &self.door.clients);
        // It still gets the reply.
        self.ending.is_closing |= is_own;
        if let Some(id) = filter.id {
            *others = owners(id, std::mem::take(others));
        }
        let shape = Shape::KillCount(KillCount {
            is_own,
            is_single: filter.id.is_some() || filter.address.is_some(),
            is_old_form,
        });
        let (asker, filter) = (self.client.id, options);
        Ok((Ask::Kill { asker, filter }, shape))
    }
}

/// As [`Session::kill_question`], for `CLIENT UNBLOCK id [TIMEOUT|ERROR]`.
pub(crate) fn unblock_question(
    args: &[Bytes],
    others: &mut Vec<StoreId>,
) -> Result<(Ask, Shape), Bytes> {
    let with_error = match &args[3..] {
        [] => false,
        [how] if how.eq_ignore_ascii_case(b"timeout") => false,
        [how] if how.eq_ignore_ascii_case(b"error") => true,
        [_] => {
            let text = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
            return Err(reply::error(text));
        }
        _ => return Err(CommandError::subcommand_syntax("CLIENT", &args[1]).to_reply()),
    };
    // No connection has the id 0.
    let client = u64::try_from(integer(&args[2])?).unwrap_or(0);
    *others = owners(client, std::mem::take(others));
    let shape = Shape::KillCount(KillCount {
        is_own: false,
        is_single: true,
        is_old_form: false,
    });
    Ok((Ask::Unblock { client, with_error }, shape))
}
