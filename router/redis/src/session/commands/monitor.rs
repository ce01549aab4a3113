//! `MONITOR`: a client sees the commands of all clients of the cluster, as they are executed.
//!
//! Each node tells the others about its commands while one of them has such a client. What a script calls comes with the
//! script's reply, and is shown then. Commands of administrators are left out, and passwords are replaced. The format is that
//! of Redis 7.4.

use crate::pubsub::PubSubRequest;
use crate::pubsub::events::COMMANDS;
use crate::session::Session;
use crate::session::acl::secrets;
use bytes::Bytes;
use rangekv_model_redis::acl::script_rights;
use rangekv_model_redis::command_codec::decode_command;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::table::spec::{self, CommandSpec};
use rangekv_model_redis::table::subcommands;
use rangekv_model_redis::{exec, reply};
use rangekv_router::stores::StoreSender;
use std::fmt::Write;

/// Whether only administrators use this command.
fn is_hidden(spec: &CommandSpec, args: &[Bytes]) -> bool {
    let sub = subcommands::named(spec, args);
    let flags = sub.map_or(spec.flags, |sub| sub.flags);
    flags.contains(spec::CommandFlags::ADMIN)
}

/// Appends an argument as Redis quotes it.
fn quote(line: &mut String, arg: &[u8]) {
    line.push_str(" \"");
    for byte in arg {
        match byte {
            b'\\' | b'"' => line.extend(['\\', char::from(*byte)]),
            b'\n' => line.push_str("\\n"),
            b'\r' => line.push_str("\\r"),
            b'\t' => line.push_str("\\t"),
            0x07 => line.push_str("\\a"),
            0x08 => line.push_str("\\b"),
            b' '..=b'~' => line.push(char::from(*byte)),
            _ => {
                let written = write!(line, "\\x{byte:02x}");
                debug_assert!(written.is_ok(), "a String takes whatever is written to it");
            }
        }
    }
    line.push('"');
}

/// The line about a command, at a time in microseconds since the Unix epoch.
fn line(micros: u64, db: u8, address: &str, args: &[Bytes]) -> Bytes {
    let (seconds, rest) = (micros / 1_000_000, micros % 1_000_000);
    let mut line = format!("+{seconds}.{rest:06} [{db} {address}]");
    for arg in secrets::without(args) {
        // A byte may take four, and the line is copied for other nodes.
        rangekv_model::memory::make(4 * arg.len());
        quote(&mut line, &arg);
    }
    line.push_str("\r\n");
    line.into()
}

impl Session {
    /// `MONITOR`. The others hear of it by a greeting.
    pub(crate) fn monitor(&mut self) -> Bytes {
        let (hub, outbox) = (&self.frontend.pubsub, self.client.outbox(&self.frontend));
        hub.monitors.lock().insert(self.client.id, outbox);
        reply::ok()
    }

    /// Shows a command to those who monitor the cluster.
    pub(crate) fn show(
        &self,
        spec: &CommandSpec,
        args: &[Bytes],
        db: Database,
        to: &dyn StoreSender,
    ) {
        if !is_hidden(spec, args) {
            self.show_from(&self.client.address, args, db, to);
        }
    }

    /// Shows a command that a script has called.
    pub(crate) fn show_called(&self, command: &Bytes, stores: &dyn StoreSender) {
        if let Ok(command) = decode_command(command) {
            self.show_from("lua", &command.args, command.db, stores);
        }
    }

    fn show_from(&self, address: &str, args: &[Bytes], db: Database, stores: &dyn StoreSender) {
        // `SELECT` is shown with the database that it chooses.
        let selected = super::transaction::selected(db.layout, args).unwrap_or(db);
        let micros = self.frontend.node.unix_micros();
        let line = line(micros, selected.number, address, args);
        let ask = PubSubRequest::Command(line);
        let me = stores.local();
        let mut listeners = self.frontend.pubsub.peer_subscriptions.listeners(COMMANDS);
        if listeners.contains(&me) {
            self.frontend.pubsub.answer(&ask);
        }
        listeners.retain(|store| *store != me);
        self.tell(&listeners, &ask, stores);
    }

    /// Shows a transaction that is executed, with its commands. `args` is what its range gets.
    pub(crate) fn show_transaction(&self, args: &[Bytes], db: Database, stores: &dyn StoreSender) {
        for command in exec::commands(args).unwrap_or_default() {
            if let Some(spec) = spec::lookup(&command.args[0]) {
                let typed = script_rights::typed(&command.args);
                self.show(spec, typed, command.db, stores);
            }
        }
        if let Some(spec) = spec::lookup(b"exec") {
            self.show(spec, &[Bytes::from_static(b"exec")], db, stores);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_those_of_redis() {
        for (words, expected) in [
            (
                &["GET", "a"][..],
                "+1.000002 [3 1.2.3.4:5] \"GET\" \"a\"\r\n",
            ),
            (
                &["set", "a\n\u{1}", "q\"\\"],
                "+1.000002 [3 1.2.3.4:5] \"set\" \"a\\n\\x01\" \"q\\\"\\\\\"\r\n",
            ),
            (
                &["auth", "x"],
                "+1.000002 [3 1.2.3.4:5] \"auth\" \"(redacted)\"\r\n",
            ),
            (
                &["hello", "3", "AUTH", "u", "p", "setname", "n"],
                "+1.000002 [3 1.2.3.4:5] \"hello\" \"3\" \"AUTH\" \"(redacted)\" \"(redacted)\" \
                 \"setname\" \"n\"\r\n",
            ),
        ] {
            let args: Vec<Bytes> = words.iter().map(|word| (*word).into()).collect();
            let got = line(1_000_002, 3, "1.2.3.4:5", &args);
            assert_eq!(String::from_utf8_lossy(&got), expected);
        }
    }

    #[test]
    fn what_administrators_do_is_not_shown() {
        for (line, hidden) in [
            ("config get x", true),
            ("client list", true),
            ("client id", false),
            ("slowlog get", true),
            ("monitor", true),
            ("acl setuser u", true),
            ("acl whoami", false),
            ("config help", false),
            ("get k", false),
        ] {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let spec = spec::lookup(&args[0]).expect("a command");
            assert_eq!(is_hidden(spec, &args), hidden, "{line}");
        }
    }
}
