//! `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`: clients that keep what they have read.
//!
//! The node remembers which keys a client reads ([`Caches`](crate::pubsub::caches::Caches)), and hears of written keys from
//! the leaders. `CLIENT TRACKING ON` is answered when the leaders know that. Replies and error texts are those of Redis 7.4.
//!
//! Invariant: the message that a key has changed comes after the replies to all reads that were under way when it arrived.
//! Otherwise a client might keep an old value for ever.

use super::connection::on_or_off;
use super::unanswered::{Stage, Unanswered};
use super::walk::integer;
use super::Session;
use crate::pubsub::caches::Cacher;
use crate::pubsub::Hub;
use bytes::{Bytes, BytesMut};
use rangekv_model::redis::error::CommandError;
use rangekv_model::redis::exec;
use rangekv_model::redis::reply::{self, Reply};
use rangekv_model::redis::spec::{self, Flags, Spec};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What a connection has asked for.
pub(super) struct Tracking {
    hub: Arc<Hub>,
    /// The connection's id.
    id: u64,
    is_on: bool,
    options: TrackingOptions,
    /// `CLIENT CACHING` was called for the next command.
    caching: bool,
    /// Messages that wait for the replies to all commands before this number.
    held: Option<(u64, BytesMut)>,
}

#[derive(Clone, Default)]
struct TrackingOptions {
    redirect: u64,
    broadcasts: bool,
    opt_in: bool,
    opt_out: bool,
    no_loop: bool,
    prefixes: BTreeSet<Bytes>,
}

impl Drop for Tracking {
    fn drop(&mut self) {
        self.end();
        self.hub.monitors.lock().remove(&self.id);
    }
}

impl Tracking {
    pub(super) fn new(hub: Arc<Hub>, id: u64) -> Self {
        Tracking {
            hub,
            id,
            is_on: false,
            options: TrackingOptions::default(),
            caching: false,
            held: None,
        }
    }

    pub(super) fn end(&mut self) {
        if self.is_on {
            self.hub.caches.remove(self.id);
        }
        (self.is_on, self.options, self.caching) = (false, TrackingOptions::default(), false);
    }

    /// Whether the keys of the next command are remembered if it reads.
    pub(super) fn remembers(&self) -> bool {
        // Never both.
        let is_wanted = if self.options.opt_in {
            self.caching
        } else {
            !(self.options.opt_out && self.caching)
        };
        self.is_on && !self.options.broadcasts && is_wanted
    }

    /// The connection's number if it does not want to hear of its own writes.
    pub(super) fn author(&self) -> Option<u64> {
        self.options.no_loop.then(|| self.hub.author(self.id))
    }

    /// A command outside a transaction has been taken in.
    pub(super) fn next_command(&mut self) {
        self.caching = false;
    }

    /// Whether the client hears of all keys with some prefix.
    pub(super) fn broadcasts(&self) -> bool {
        self.options.broadcasts
    }

    /// The connection that hears of changes: `None` without tracking, 0 = this one.
    pub(super) fn redirect(&self) -> Option<u64> {
        self.is_on.then_some(self.options.redirect)
    }
}

/// Reads the options of `CLIENT TRACKING`.
fn parse(
    args: &[Bytes],
    exists: impl Fn(u64) -> bool,
) -> Result<(TrackingOptions, Vec<Bytes>), Bytes> {
    let (mut options, mut prefixes) = (TrackingOptions::default(), Vec::new());
    let mut rest = args;
    while let [option, more @ ..] = rest {
        rest = more;
        match (&option.to_ascii_lowercase()[..], more) {
            (b"redirect", [id, more @ ..]) => {
                if options.redirect != 0 {
                    let text = "ERR A client can only redirect to a single other client";
                    return Err(reply::error(text));
                }
                let id = u64::try_from(integer(id)?).unwrap_or(0);
                if !exists(id) {
                    let text = "ERR The client ID you want redirect to does not exist";
                    return Err(reply::error(text));
                }
                options.redirect = id;
                rest = more;
            }
            (b"prefix", [prefix, more @ ..]) => {
                prefixes.push(Bytes::copy_from_slice(prefix));
                rest = more;
            }
            (b"bcast", _) => options.broadcasts = true,
            (b"optin", _) => options.opt_in = true,
            (b"optout", _) => options.opt_out = true,
            (b"noloop", _) => options.no_loop = true,
            _ => return Err(CommandError::Syntax.to_reply()),
        }
    }
    Ok((options, prefixes))
}

/// Why options can't be combined, or not with those in force.
fn conflict(
    new: &TrackingOptions,
    prefixes: &[Bytes],
    old: Option<&TrackingOptions>,
) -> Option<String> {
    let text = |text: &str| Some(text.to_owned());
    let switches = |what: &str| {
        Some(format!(
            "You can't switch {what} before disabling tracking for this client, and then \
             re-enabling it with a different mode."
        ))
    };
    if !new.broadcasts && !prefixes.is_empty() {
        return text("PREFIX option requires BCAST mode to be enabled");
    }
    if old.is_some_and(|old| old.broadcasts != new.broadcasts) {
        return switches("BCAST mode on/off");
    }
    if new.broadcasts && (new.opt_in || new.opt_out) {
        return text("OPTIN and OPTOUT are not compatible with BCAST");
    }
    if new.opt_in && new.opt_out {
        return text("You can't specify both OPTIN mode and OPTOUT mode");
    }
    if old.is_some_and(|old| new.opt_in && old.opt_out || new.opt_out && old.opt_in) {
        return switches("OPTIN/OPTOUT mode");
    }
    let overlaps = |a: &Bytes, b: &Bytes| a.starts_with(b) || b.starts_with(a);
    for (at, prefix) in prefixes.iter().enumerate() {
        let known = old.into_iter().flat_map(|old| &old.prefixes);
        let known = known.map(|known| (known, "an existing"));
        let others = prefixes[at + 1..].iter();
        let others = known.chain(others.map(|other| (other, "another provided")));
        for (other, which) in others {
            if overlaps(prefix, other) {
                let [prefix, other] = [prefix, other].map(|p| String::from_utf8_lossy(p));
                return Some(format!(
                    "Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a \
                     single client must not overlap."
                ));
            }
        }
    }
    None
}

/// Whether this is `CLIENT CACHING`, which is about the command behind it.
pub(super) fn is_caching(spec: &Spec, args: &[Bytes]) -> bool {
    spec.name == "client" && args.len() > 1 && args[1].eq_ignore_ascii_case(b"caching")
}

impl Session {
    /// `CLIENT TRACKING ON|OFF …`.
    pub(super) fn client_tracking(&mut self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let all = self.door.clients.all();
        let find = |id: u64| all.iter().find(|client| client.id == id);
        let (mut options, prefixes) = parse(&args[1..], |id| find(id).is_some())?;
        if !on_or_off(&args[0])? {
            self.tracking.end();
            return Ok(reply::ok());
        }
        let old = self.tracking.is_on.then_some(&self.tracking.options);
        if let Some(why) = conflict(&options, &prefixes, old) {
            return Err(reply::error(&format!("ERR {why}")));
        }
        if options.broadcasts {
            let known = old.into_iter().flat_map(|old| old.prefixes.iter().cloned());
            options.prefixes = known.chain(prefixes).collect();
            if options.prefixes.is_empty() {
                options.prefixes.insert(Bytes::new());
            }
        }
        let limit = self.door.config.messages_limit;
        let hub = &self.door.pubsub;
        let redirect = find(options.redirect).map(|client| {
            let outbox = client.outbox(hub, limit);
            (client.id, Arc::downgrade(client), outbox)
        });
        // Others look there for the protocol.
        let now_ms = self.tally.turn_us() / 1000;
        self.client.update(&self.state, self.holdings(), now_ms);
        hub.caches.add(Cacher {
            client: self.client.clone(),
            outbox: self.client.outbox(hub, limit),
            redirect,
            author: if options.no_loop {
                hub.author(self.client.id)
            } else {
                0
            },
            prefixes: options.broadcasts.then(|| options.prefixes.clone()),
        });
        self.client.lose_redirect(false);
        self.tracking.options = options;
        self.tracking.is_on = true;
        Ok(reply::ok())
    }

    /// `CLIENT CACHING YES|NO`.
    pub(super) fn client_caching(&mut self, answer: &[u8]) -> Result<Bytes, Bytes> {
        let TrackingOptions {
            opt_in, opt_out, ..
        } = self.tracking.options;
        let refuse = |text: &str| Err(reply::error(text));
        if !self.tracking.is_on {
            return refuse(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with \
                 OPTIN or OPTOUT mode enabled",
            );
        }
        match &answer.to_ascii_lowercase()[..] {
            b"yes" if !opt_in => refuse(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ),
            b"no" if !opt_out => refuse(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ),
            b"yes" | b"no" => {
                self.tracking.caching = true;
                Ok(reply::ok())
            }
            _ => Err(CommandError::Syntax.to_reply()),
        }
    }

    /// `CLIENT GETREDIR`.
    pub(super) fn client_redirect(&self) -> Bytes {
        reply::int(self.tracking.redirect().map_or(-1, |id| id as i64))
    }

    /// `CLIENT TRACKINGINFO`.
    pub(super) fn tracking_info(&self) -> Bytes {
        let Tracking {
            is_on,
            options,
            caching,
            ..
        } = &self.tracking;
        let flags = [
            (!is_on, "off"),
            (*is_on, "on"),
            (options.broadcasts, "bcast"),
            (options.opt_in, "optin"),
            (options.opt_in && *caching, "caching-yes"),
            (options.opt_out, "optout"),
            (options.opt_out && *caching, "caching-no"),
            (options.no_loop, "noloop"),
            (*is_on && self.client.has_lost_redirect(), "broken_redirect"),
        ];
        let flags: Vec<&str> = flags.iter().filter(|f| f.0).map(|f| f.1).collect();
        let mut info = Reply::new(self.state.protocol);
        info.map(3).bulk(b"flags").set(flags.len());
        for flag in flags {
            info.bulk(flag.as_bytes());
        }
        let redirect = self.tracking.redirect().map_or(-1, |id| id as i64);
        info.bulk(b"redirect").int(redirect).bulk(b"prefixes");
        info.array(options.prefixes.len());
        for prefix in &options.prefixes {
            info.bulk(prefix);
        }
        info.finish()
    }

    /// Remembers the keys that a command is about to read.
    pub(super) fn remember(&self, spec: &Spec, args: &[Bytes]) {
        let Tracking { hub, id, .. } = &self.tracking;
        if super::together::is_exec(spec) {
            for command in exec::commands(args).unwrap_or_default() {
                if let Some(spec) = spec::lookup(&command.args[0]) {
                    self.remember(spec, &command.args);
                }
            }
        } else if spec.flags.contains(Flags::READONLY) || spec.group == spec::Group::Scripting {
            // What a script reads is known only where it runs. These are the keys that it names.
            let keys = spec::keys(spec, args).map(|at| &args[at]);
            hub.caches.read(*id, keys);
        }
    }

    /// Moves messages to the replies, or keeps them back until the reads under way are answered. `take` moves them from
    /// the outbox to a buffer.
    pub(super) fn release(&mut self, take: impl FnOnce(&mut BytesMut)) {
        if let Some((until, messages)) = &self.tracking.held {
            if self.first < *until {
                return;
            }
            self.out.extend_from_slice(messages);
            self.tracking.held = None;
        }
        let is_read = |entry: &Unanswered| {
            entry.context.remembered && !matches!(entry.stage, Stage::Waiting { .. })
        };
        match self.queue.iter().rposition(is_read) {
            Some(last) => {
                let mut messages = BytesMut::new();
                take(&mut messages);
                if !messages.is_empty() {
                    let until = self.first + last as u64 + 1;
                    self.tracking.held = Some((until, messages));
                }
            }
            None => take(&mut self.out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(old: Option<&str>, line: &str) -> String {
        let read = |line: &str| {
            let args: Vec<Bytes> = line
                .split_whitespace()
                .map(|w| w.to_owned().into())
                .collect();
            parse(&args, |id| id == 7)
        };
        let old = old.map(|old| {
            let (mut options, prefixes) = read(old).expect("options");
            options.prefixes.extend(prefixes);
            options
        });
        match read(line) {
            Ok((options, prefixes)) => {
                conflict(&options, &prefixes, old.as_ref()).unwrap_or_default()
            }
            Err(error) => String::from_utf8_lossy(&error).into_owned(),
        }
    }

    #[test]
    fn options_that_do_not_go_together_are_refused() {
        for (old, line, expected) in [
            (None, "", ""),
            (None, "prefix a", "PREFIX option requires"),
            (None, "bcast optin", "OPTIN and OPTOUT are not"),
            (None, "optin optout", "You can't specify both"),
            (None, "redirect 8", "-ERR The client ID"),
            (None, "redirect 7 redirect 7", "-ERR A client can only"),
            (None, "redirect", "-ERR syntax error"),
            (
                None,
                "bcast prefix a prefix ab",
                "Prefix 'a' overlaps with another provided prefix 'ab'",
            ),
            (None, "bcast prefix a prefix b", ""),
            (
                Some("bcast prefix foo"),
                "bcast prefix f",
                "Prefix 'f' overlaps with an existing",
            ),
            (Some("bcast"), "", "You can't switch BCAST mode"),
            (Some("optin"), "optout", "You can't switch OPTIN/OPTOUT"),
            (Some("optin"), "noloop", ""),
        ] {
            let got = check(old, line);
            assert!(got.starts_with(expected), "{line}: {got}");
            assert_eq!(got.is_empty(), expected.is_empty(), "{line}: {got}");
        }
    }
}
