//! Commands about the connection or the frontend. They are answered without asking a store.
//!
//! Error texts and their precedence are those of Redis 7.4.

use super::client_filter::{ClientFilter, FilterCommand};
use super::clients::ClientState;
use super::info::{self, REDIS_VERSION};
use super::{arity, help, integer, unknown_subcommand};
use crate::session::Session;
use crate::settings::SettingValues;
use bytes::Bytes;
use rangekv_model_redis::acl::AllowedDatabases;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::action::ConnectionCommand;
use rangekv_model_redis::table::{command_docs, modules};

const CLIENT_HELP: &[&str] = &[
    "CACHING (YES|NO)",
    "    Has the keys of the next command tracked, or not, if tracking is on with OPTIN or OPTOUT.",
    "CAPA <capability> [<capability> ...]",
    "    Is remembered and shown, if it is REDIRECT: no client is redirected.",
    "GETNAME",
    "    Answers the name of the connection.",
    "GETREDIR",
    "    Answers the id of the connection that hears of changed keys: 0 = this one, -1 = none.",
    "ID",
    "    Answers the id of the connection.",
    "INFO",
    "    Describes the connection.",
    "KILL <ip:port>",
    "    Closes the connection from there.",
    "KILL <option> <value> [<option> <value> ...]",
    "    Closes the connections of all nodes that match all options; the own one only with SKIPME no. The options are",
    "    ID, ADDR, LADDR, IP, TYPE, USER, NAME, LIB-NAME, LIB-VER, DB, FLAGS and CAPA, each also with NOT- before it,",
    "    and MAXAGE and IDLE.",
    "LIST [<option> <value> ...]",
    "    Describes all connections to this node, or those that match the options of KILL.",
    "NO-EVICT (ON|OFF)",
    "    Keeps the connection open even if all clients together hold too much (maxmemory-clients).",
    "NO-TOUCH (ON|OFF)",
    "    Is remembered and shown: no use of a key is recorded.",
    "PAUSE <timeout> [WRITE|ALL]",
    "    Lets writes, or all commands on data, wait for so many milliseconds, on all nodes.",
    "REPLY (ON|OFF|SKIP)",
    "    Sets whether commands of the connection are replied to.",
    "SETINFO (LIB-NAME|LIB-VER) <value>",
    "    Sets what the connection is used by.",
    "SETNAME <name>",
    "    Names the connection.",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
    "    Tells the client when keys change that it has read, or that begin with a prefix.",
    "TRACKINGINFO",
    "    Answers how the connection tracks keys.",
    "UNBLOCK <id> [TIMEOUT|ERROR]",
    "    Ends the blocking command of another connection, on any node.",
    "UNPAUSE",
    "    Ends a PAUSE, on all nodes.",
];
const HELLO_FIRST: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
                           <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
                           RESP protocol version at the same time";

impl Session {
    /// Answers a command about the connection or its frontend.
    pub(crate) fn connection_command(
        &mut self,
        action: ConnectionCommand,
        args: &[Bytes],
        now_ms: u64,
    ) -> Bytes {
        let answer = match action {
            ConnectionCommand::Ping => match args {
                [_] => Ok(reply::simple("PONG")),
                [_, text] => Ok(reply::bulk(text)),
                _ => Err(arity("ping")),
            },
            ConnectionCommand::Echo => Ok(reply::bulk(&args[1])),
            ConnectionCommand::Select => self.select(&args[1]),
            ConnectionCommand::Hello => self.hello(args),
            ConnectionCommand::Auth => self.auth(args),
            ConnectionCommand::Quit => {
                self.ending.is_closing = true;
                self.end_subscriptions();
                Ok(reply::ok())
            }
            ConnectionCommand::Reset => {
                self.end_subscriptions();
                self.end_tracking();
                self.frontend.pubsub.monitors.lock().remove(&self.client.id);
                self.state = ClientState {
                    db: self.state.db.layout.first(),
                    ..ClientState::default()
                };
                self.transaction.reset();
                self.log_out();
                Ok(reply::simple("RESET"))
            }
            ConnectionCommand::Client => self.client_command(args, now_ms),
            ConnectionCommand::Command => Ok(command_docs::command(args, self.state.protocol)),
            ConnectionCommand::Info => Ok(self.info(args)),
            ConnectionCommand::Config => self.config_command(args, &SettingValues::default()),
            ConnectionCommand::Sentinel => self.sentinel_command(args),
            ConnectionCommand::Slowlog => self.slowlog_command(args),
            ConnectionCommand::CommandLog => self.commandlog_command(args),
            ConnectionCommand::Latency => self.latency_command(args),
            ConnectionCommand::Acl => self.acl_command(args),
            ConnectionCommand::Memory => self.memory_command(args),
            // Reads are linearizable on every node, and slots do not migrate between nodes.
            ConnectionCommand::ClusterOption => self.as_cluster().map(|()| reply::ok()),
            ConnectionCommand::Time => Ok(self.time()),
            ConnectionCommand::Monitor => Ok(self.monitor()),
        };
        answer.unwrap_or_else(|error| error)
    }

    fn select(&mut self, index: &[u8]) -> Result<Bytes, Bytes> {
        let db = self.state.db.layout.database(integer(index)?);
        self.state.db = db.ok_or_else(|| CommandError::DatabaseOutOfRange.to_reply())?;
        Ok(reply::ok())
    }

    fn hello(&mut self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let mut protocol = self.state.protocol;
        if let Some(version) = args.get(1) {
            protocol = match integer(version) {
                Ok(2) => RespVersion::Resp2,
                Ok(3) => RespVersion::Resp3,
                Ok(_) => return Err(reply::error("NOPROTO unsupported protocol version")),
                Err(_) => {
                    let text = "ERR Protocol version is not an integer or out of range";
                    return Err(reply::error(text));
                }
            };
        }
        let (mut name, mut login) = (None, None);
        let mut options = args.get(2..).unwrap_or_default();
        while let Some(option) = options.first() {
            options = match options {
                [_, user, password, rest @ ..] if option.eq_ignore_ascii_case(b"auth") => {
                    login = Some((user, password));
                    rest
                }
                [_, value, rest @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                    name = Some(client_name(value)?);
                    rest
                }
                _ => {
                    let option = String::from_utf8_lossy(option);
                    let text = format!("ERR Syntax error in HELLO option '{option}'");
                    return Err(reply::error(&text));
                }
            };
        }
        if let Some((user, password)) = login {
            self.log_in(&args[0], user, password)?;
        }
        if !self.login.is_logged_in {
            return Err(reply::error(HELLO_FIRST));
        }
        self.state.protocol = protocol;
        if let Some(name) = name {
            self.state.name = name;
        }
        let mut reply = ReplyWriter::new(protocol);
        let zone = Some(self.frontend.node.zone()).filter(|it| !it.is_empty());
        reply.map(7 + usize::from(zone.is_some()));
        reply.bulk(b"server").bulk(b"redis");
        reply.bulk(b"version").bulk(REDIS_VERSION.as_bytes());
        reply.bulk(b"proto").int(i64::from(protocol.version()));
        reply.bulk(b"id").int(self.client.id as i64);
        reply.bulk(b"mode").bulk(b"standalone");
        reply.bulk(b"role").bulk(b"master");
        modules::list(reply.bulk(b"modules"));
        if let Some(zone) = zone {
            reply.bulk(b"availability_zone").bulk(zone.as_bytes());
        }
        Ok(reply.finish())
    }

    fn time(&self) -> Bytes {
        let micros = self.frontend.node.unix_micros();
        let mut reply = ReplyWriter::new(self.state.protocol);
        reply.bulks([micros / 1_000_000, micros % 1_000_000].map(|it| it.to_string()));
        reply.finish()
    }

    fn client_command(&mut self, args: &[Bytes], now_ms: u64) -> Result<Bytes, Bytes> {
        let sub = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        match (sub.as_str(), &args[2..]) {
            ("id", []) => Ok(reply::int(self.client.id as i64)),
            ("getname", []) if self.state.name.is_empty() => Ok(reply::nil(self.state.protocol)),
            ("getname", []) => Ok(reply::bulk(self.state.name.as_bytes())),
            ("setname", [name]) => {
                self.state.name = client_name(name)?;
                Ok(reply::ok())
            }
            ("setinfo", [attribute, value]) => self.set_info(attribute, value),
            // As in Valkey, a client may name capabilities that the server does not know.
            ("capa", names) => {
                let is_redirect = |name: &Bytes| name.eq_ignore_ascii_case(b"redirect");
                self.state.follows_redirects |= names.iter().any(is_redirect);
                Ok(reply::ok())
            }
            ("no-evict", [switch]) => {
                self.state.no_evict = on_or_off(switch)?;
                Ok(reply::ok())
            }
            ("no-touch", [switch]) => {
                self.state.no_touch = on_or_off(switch)?;
                Ok(reply::ok())
            }
            ("reply", [mode]) => self.reply_mode(mode),
            ("info", []) => {
                self.client.update(&self.state, self.holdings(), now_ms);
                Ok(self.text(&format!("{}\n", self.client.line(now_ms))))
            }
            ("list", filter) => self.client_list(filter, now_ms),
            ("help", []) => Ok(help(self.state.protocol, "CLIENT", CLIENT_HELP)),
            ("getredir", []) => Ok(reply::int(self.tracking.redirect_id())),
            ("tracking", options @ [_, ..]) => self.client_tracking(options),
            ("trackinginfo", []) => Ok(self.tracking_info()),
            ("caching", [answer]) => self.client_caching(answer),
            _ => Err(unknown_subcommand("CLIENT", &args[1])),
        }
    }

    fn reply_mode(&mut self, mode: &[u8]) -> Result<Bytes, Bytes> {
        match &mode.to_ascii_lowercase()[..] {
            b"skip" => self.state.skip_one = !self.state.muted,
            switch => self.state.muted = !on_or_off(switch)?,
        }
        Ok(reply::ok())
    }

    fn set_info(&mut self, attribute: &[u8], value: &[u8]) -> Result<Bytes, Bytes> {
        let (field, name) = match &attribute.to_ascii_lowercase()[..] {
            b"lib-name" => (&mut self.state.lib_name, "lib-name"),
            b"lib-ver" => (&mut self.state.lib_version, "lib-ver"),
            _ => {
                let option = String::from_utf8_lossy(attribute);
                return Err(reply::error(&format!("ERR Unrecognized option '{option}'")));
            }
        };
        if !value.iter().all(u8::is_ascii_graphic) {
            let text = format!("ERR {name} cannot contain spaces, newlines or special characters.");
            return Err(reply::error(&text));
        }
        *field = String::from_utf8_lossy(value).into_owned();
        Ok(reply::ok())
    }

    fn client_list(&self, options: &[Bytes], now_ms: u64) -> Result<Bytes, Bytes> {
        self.client.update(&self.state, self.holdings(), now_ms);
        let is_user = |name: &[u8]| self.login.users.get(name).is_some();
        let last_db = self.state.db.layout.last();
        let filter = ClientFilter::parse(options, FilterCommand::List, last_db, is_user)?;
        let mut chosen = self.frontend.clients.all();
        let visible = self.visible_databases(&["client".into(), "list".into()]);
        if visible != AllowedDatabases::ALL {
            chosen.retain(|client| {
                let name = client.user();
                // The connections of all users begin in database 0, and subscribers may stay there.
                let user = self.login.users.get(&name);
                let theirs = user.map_or(AllowedDatabases::NONE, |it| it.rights.root.databases);
                let db = client.seen.lock().state.db.number;
                name == self.login.user.name || visible.contains(db) && theirs.contains(db)
            });
        }
        chosen.retain(|client| filter.includes_asker || client.id != self.client.id);
        chosen.retain(|client| filter.matches(client, now_ms));
        let lines = chosen.iter().map(|client| client.line(now_ms) + "\n");
        Ok(self.text(&String::from_iter(lines)))
    }

    pub(crate) fn text(&self, text: &str) -> Bytes {
        info::reply(text, self.state.protocol)
    }
}

fn client_name(name: &[u8]) -> Result<String, Bytes> {
    if !name.iter().all(u8::is_ascii_graphic) {
        let text = "ERR Client names cannot contain spaces, newlines or special characters.";
        return Err(reply::error(text));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

pub(crate) fn on_or_off(switch: &[u8]) -> Result<bool, Bytes> {
    match &switch.to_ascii_lowercase()[..] {
        b"on" => Ok(true),
        b"off" => Ok(false),
        _ => Err(CommandError::Syntax.to_reply()),
    }
}
