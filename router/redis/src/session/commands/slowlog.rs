//! `SLOWLOG`, and Valkey's `COMMANDLOG`: commands that took longer than `slowlog-log-slower-than` microseconds.
//!
//! Redis measures how long a command occupied the one thread that executes commands. Here the time
//! runs from the turn in which the command was read to the turn in which its reply reached the
//! connection's buffer. It includes other stores and the sync of the log. A command that is
//! answered on the connection's own thread is timed alone.
//!
//! The wait of a blocking command or of `WAIT` is no work. Such a command counts as taking no time, and the commands behind it are
//! timed from its reply.

use super::{help, unknown_subcommand};
use crate::session::acl::secrets;
use crate::session::{RedisFrontend, Session};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::acl::{AllowedDatabases, script_rights};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::number;
use rangekv_model_redis::reply::{self, ReplyWriter};
use std::collections::VecDeque;

/// Most arguments of an entry. If there were more, the last one says how many.
const ARGS_MAX: usize = 32;
/// Most bytes of an argument in an entry.
const ARG_BYTES_MAX: usize = 128;
/// Entries that `SLOWLOG GET` returns if no count is given.
const GET_DEFAULT: i64 = 10;

const HELP: &[&str] = &[
    "GET [<count>]",
    "    Answers the latest entries, 10 by default; -1 = all. An entry is: id, Unix time,",
    "    microseconds, arguments, client's address, client's name.",
    "LEN",
    "    Answers how many entries there are.",
    "RESET",
    "    Removes all entries.",
];

const COMMANDLOG_HELP: &[&str] = &[
    "GET <count> SLOW",
    "    The same as SLOWLOG GET <count>.",
    "LEN SLOW",
    "    The same as SLOWLOG LEN.",
    "RESET SLOW",
    "    The same as SLOWLOG RESET.",
];

/// The latest slow commands of all connections of a frontend.
#[derive(Default)]
pub(crate) struct SlowLog(Mutex<SlowLogEntries>);

#[derive(Default)]
struct SlowLogEntries {
    next_id: i64,
    /// The latest first.
    entries: VecDeque<SlowEntry>,
}

/// A command in the slow log.
#[derive(Clone, Debug)]
pub struct SlowEntry {
    id: i64,
    /// The database that its client had selected.
    db: u8,
    /// When it was answered, in seconds since the Unix epoch.
    pub unix_s: i64,
    /// From its arrival to its reply.
    pub took_us: u64,
    /// Its name and its arguments: shortened, and without passwords.
    pub args: Vec<Vec<u8>>,
    /// Its client's address.
    pub address: String,
    /// Its client's name; empty = none.
    pub name: String,
}

impl RedisFrontend {
    /// The entries of the slow log that are at most so many seconds old, the latest first.
    pub fn slow_commands(&self, age_max_s: i64) -> Vec<SlowEntry> {
        let since_s = (self.node.unix_micros() / 1_000_000) as i64 - age_max_s;
        let log = self.slow.0.lock();
        let recent = log.entries.iter().filter(|it| it.unix_s >= since_s);
        recent.cloned().collect()
    }
}

impl SlowLog {
    /// Gives the entry its id.
    fn add(&self, mut entry: SlowEntry, max_len: usize) {
        let mut log = self.0.lock();
        entry.id = log.next_id;
        log.next_id += 1;
        log.entries.push_front(entry);
        log.entries.truncate(max_len);
    }

    /// Keeps the latest `max_len` entries.
    pub(crate) fn trim(&self, max_len: usize) {
        self.0.lock().entries.truncate(max_len);
    }
}

fn shortened(args: &[Bytes]) -> Vec<Vec<u8>> {
    let short = |arg: &Bytes| match arg.len().checked_sub(ARG_BYTES_MAX) {
        None | Some(0) => arg.to_vec(),
        Some(more) => {
            let said = format!("... ({more} more bytes)");
            [&arg[..ARG_BYTES_MAX], said.as_bytes()].concat()
        }
    };
    if args.len() > ARGS_MAX {
        let more = args.len() - (ARGS_MAX - 1);
        let said = format!("... ({more} more arguments)").into_bytes();
        let kept = args[..ARGS_MAX - 1].iter().map(short);
        kept.chain([said]).collect()
    } else {
        args.iter().map(short).collect()
    }
}

impl Session {
    /// When the next command begins, in Unix microseconds; `None` if commands are not timed. In a
    /// pipeline this is the time when the previous command was answered.
    pub(crate) fn start_lap(&mut self) -> Option<u64> {
        let lap = self.telemetry.lap_us.take();
        let matters = self.frontend.settings.logs_slow();
        matters.then(|| lap.unwrap_or_else(|| self.frontend.node.unix_micros()))
    }

    /// Logs a command that was answered at once, if it is slow. `began_us` is its beginning.
    pub(crate) fn end_lap(&mut self, began_us: Option<u64>, args: &[Bytes]) {
        if let Some(began_us) = began_us {
            let now_us = self.frontend.node.unix_micros();
            let took_us = now_us.saturating_sub(began_us);
            self.log_time(self.state.db.number, || args.to_vec(), took_us);
            self.telemetry.lap_us = Some(now_us);
        }
    }

    /// Logs a command if it is slow.
    pub(crate) fn log_time(&self, db: u8, args: impl FnOnce() -> Vec<Bytes>, took_us: u64) {
        let settings = &self.frontend.settings;
        let (is_slow, is_latency) = (settings.is_slow(took_us), settings.is_latency(took_us));
        if !is_slow && !is_latency {
            return;
        }
        let args = super::functions::typed(crate::session::jobs::upload::typed(args()));
        let args = secrets::without(script_rights::typed(&args));
        let unix_s = (self.frontend.node.unix_micros() / 1_000_000) as i64;
        // As in Redis, an `EXEC` is no entry.
        let is_exec = args
            .first()
            .is_some_and(|name| name[..] == *InternalCommand::Exec.name());
        if is_slow && !is_exec {
            let entry = SlowEntry {
                id: 0,
                db,
                unix_s,
                took_us,
                args: shortened(&args),
                address: self.client.address.clone(),
                name: self.client.name_up_to(ARG_BYTES_MAX),
            };
            self.frontend.slow.add(entry, settings.slow_max_len());
        }
        if is_latency {
            let name = args.first().map_or(&b""[..], |name| name);
            self.frontend.latency.add(name, unix_s, took_us / 1000);
        }
    }

    pub(crate) fn slowlog_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let visible = self.visible_databases(args);
        let sub = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        match (sub.as_str(), &args[2..]) {
            ("get", []) => Ok(self.slowlog_get(visible, GET_DEFAULT)),
            ("get", [count]) => {
                let text = "ERR count should be greater than or equal to -1";
                let count = number::parse_int(count).filter(|count| *count >= -1);
                Ok(self.slowlog_get(visible, count.ok_or_else(|| reply::error(text))?))
            }
            ("len", []) => {
                let log = self.frontend.slow.0.lock();
                let entries = log.entries.iter().filter(|it| visible.contains(it.db));
                Ok(reply::int(entries.count() as i64))
            }
            ("reset", []) => {
                self.frontend.slow.trim(0);
                Ok(reply::ok())
            }
            ("help", []) => Ok(help(self.state.protocol, "SLOWLOG", HELP)),
            ("get", [_, _, ..]) => {
                Err(CommandError::subcommand_syntax("SLOWLOG", &args[1]).to_reply())
            }
            _ => Err(unknown_subcommand("SLOWLOG", &args[1])),
        }
    }

    /// `COMMANDLOG` has the subcommands of `SLOWLOG`, with the type of the log as their last argument.
    pub(crate) fn commandlog_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let [_, _, .., kind] = args else {
            return Ok(help(self.state.protocol, "COMMANDLOG", COMMANDLOG_HELP));
        };
        match String::from_utf8_lossy(kind).to_ascii_lowercase().as_str() {
            "slow" => self.slowlog_command(&args[..args.len() - 1]),
            kind @ ("large-request" | "large-reply") => Err(reply::error(&format!(
                "ERR COMMANDLOG of the type {kind} is not supported: RangeKV logs only slow commands"
            ))),
            _ => Err(reply::error(
                "ERR type should be one of the following: slow, large-request, large-reply",
            )),
        }
    }

    fn slowlog_get(&self, visible: AllowedDatabases, count: i64) -> Bytes {
        let log = self.frontend.slow.0.lock();
        let entries = log.entries.iter().filter(|it| visible.contains(it.db));
        let entries = Vec::from_iter(entries.take(usize::try_from(count).unwrap_or(usize::MAX)));
        let mut reply = ReplyWriter::new(self.state.protocol);
        reply.array(entries.len());
        for entry in entries {
            reply.array(6).int(entry.id).int(entry.unix_s);
            reply.int(i64::try_from(entry.took_us).unwrap_or(i64::MAX));
            reply.bulks(&entry.args);
            reply.bulk(entry.address.as_bytes());
            reply.bulk(entry.name.as_bytes());
        }
        reply.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_long_is_shortened_as_redis_does() {
        let arg = |n: usize| Bytes::from(vec![b'x'; n]);
        let said = |args: &[Bytes]| -> Vec<String> {
            let text = |arg: Vec<u8>| String::from_utf8(arg).unwrap();
            shortened(args).into_iter().map(text).collect()
        };
        let long = said(&[arg(128), arg(130)]);
        assert_eq!(long[0], "x".repeat(128));
        assert_eq!(long[1], format!("{}... (2 more bytes)", "x".repeat(128)));
        assert_eq!(said(&vec![arg(1); 32]).len(), 32);
        let many = said(&vec![arg(1); 40]);
        assert_eq!((many.len(), &many[31][..]), (32, "... (9 more arguments)"));
    }
}
