//! `CLIENT TRACKING`, `CACHING`, `GETREDIR` and `TRACKINGINFO`: clients that keep what they have read.
//!
//! The node remembers which keys a client reads ([`TrackedKeys`](crate::pubsub::tracked_keys::TrackedKeys)), and hears of written keys from
//! the leaders. `CLIENT TRACKING ON` is answered when the leaders know that. Replies and error texts are those of Redis 7.4.
//!
//! [`crate::session::invalidations`] tells the client of changes.
//!
//! Invariant: the connection takes in no command behind a `CLIENT TRACKING` until that is answered. So each command is
//! tracked in the way that the client has asked for.

use super::connection::on_or_off;
use super::integer;
use crate::pubsub::PubSubHub;
use crate::pubsub::tracked_keys::TrackingClient;
use crate::session::Session;
use crate::session::jobs::cross_range::is_exec;
use crate::session::pipeline::{CommandContext, CommandStage, PendingCommand};
use bytes::Bytes;
use rangekv_model_redis::command_codec::DecodedCommand;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::exec;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::action::{ConnectionCommand, RouterAction, TransactionCommand};
use rangekv_model_redis::table::spec::{
    self, CommandFlags, CommandGroup, CommandScope, CommandSpec,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The state of a connection's `CLIENT TRACKING`.
pub(crate) struct TrackingState {
    hub: Arc<PubSubHub>,
    /// The connection's id.
    id: u64,
    is_on: bool,
    options: TrackingOptions,
    /// `CLIENT CACHING` was called for the next command.
    caching: bool,
    /// There is one at a time, since nothing starts behind a script.
    script: Option<TrackedScript>,
}

/// A script, or a transaction with scripts, that is under way. Its reply says which keys it has read.
struct TrackedScript {
    /// The command's number.
    number: u64,
    /// When it began, by [the node's count of writes](crate::pubsub::tracked_keys::TrackedKeys::now).
    since: u64,
    /// The keys that it names. They count as read if the reply says nothing.
    named: BTreeSet<Bytes>,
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

impl Drop for TrackingState {
    fn drop(&mut self) {
        self.end();
        self.hub.monitors.lock().remove(&self.id);
        self.hub.confined.remove(self.id);
    }
}

impl TrackingState {
    pub(crate) fn new(hub: Arc<PubSubHub>, id: u64) -> Self {
        TrackingState {
            hub,
            id,
            is_on: false,
            options: TrackingOptions::default(),
            caching: false,
            script: None,
        }
    }

    pub(crate) fn end(&mut self) {
        if self.is_on {
            self.hub.caches.remove(self.id);
        }
        (self.is_on, self.options, self.caching) = (false, TrackingOptions::default(), false);
        self.script = None;
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether the client hears of the keys that it reads, or of some of them.
    pub(crate) fn follows_reads(&self) -> bool {
        self.is_on && !self.options.broadcasts
    }

    /// Whether the keys of the next command are remembered if it reads.
    pub(crate) fn remembers(&self) -> bool {
        // Never both.
        let is_wanted = if self.options.opt_in {
            self.caching
        } else {
            !(self.options.opt_out && self.caching)
        };
        self.follows_reads() && is_wanted
    }

    /// The connection's id if it does not want to hear of its own writes.
    pub(crate) fn author(&self) -> Option<u64> {
        self.options.no_loop.then_some(self.id)
    }

    fn end_script(&mut self) {
        if let Some(TrackedScript { since, named, .. }) = self.script.take() {
            let named = Vec::from_iter(named);
            self.hub.caches.has_read(self.id, &named, since);
        }
    }

    /// Remembers the keys that command `number`, or one of its queued commands, is about to read.
    fn remember(&mut self, number: u64, db: u8, spec: &CommandSpec, args: &[Bytes]) {
        let keys = spec::keys(spec, args).map(|at| &args[at]);
        if spec.group == CommandGroup::Scripting {
            if self.script.as_ref().is_some_and(|it| it.number != number) {
                self.end_script();
            }
            let script = self.script.get_or_insert_with(|| TrackedScript {
                number,
                since: self.hub.caches.now(),
                named: BTreeSet::new(),
            });
            script.named.extend(keys.cloned());
        } else if spec.flags.contains(CommandFlags::READONLY) {
            let databases = std::iter::once(db).collect();
            self.hub.caches.read(self.id, databases, keys);
        }
    }

    /// Whether the client hears of all keys with some prefix.
    pub(crate) fn broadcasts(&self) -> bool {
        self.options.broadcasts
    }

    /// The connection that hears of changes: `None` without tracking, 0 = this one.
    pub(crate) fn redirect(&self) -> Option<u64> {
        self.is_on.then_some(self.options.redirect)
    }

    /// The same as clients are told it: -1 without tracking.
    pub(crate) fn redirect_id(&self) -> i64 {
        self.redirect().map_or(-1, |id| id as i64)
    }
}

/// Reads the options of `CLIENT TRACKING`.
fn parse(
    args: &[Bytes],
    mut find: impl FnMut(u64) -> Result<(), Bytes>,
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
                find(id)?;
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
    let known = old.into_iter().flat_map(|old| &old.prefixes);
    // If any two overlap, two neighbours do. There may be 100,000.
    let mut sorted = Vec::from_iter(known.clone().chain(prefixes));
    sorted.sort_unstable();
    let pairs = sorted.windows(2).filter(|it| overlaps(it[0], it[1]));
    let suspects = BTreeSet::from_iter(pairs.flatten().copied());
    for (at, prefix) in prefixes
        .iter()
        .enumerate()
        .filter(|it| suspects.contains(it.1))
    {
        let known = known.clone().map(|known| (known, "an existing"));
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

/// The arguments behind a subcommand of `CLIENT`; `None` for other commands.
fn behind<'a>(subcommand: &[u8], args: &'a [Bytes]) -> Option<&'a [Bytes]> {
    let (names, rest) = args.split_at_checked(2)?;
    let is = names[0].eq_ignore_ascii_case(b"client") && names[1].eq_ignore_ascii_case(subcommand);
    is.then_some(rest)
}

impl Session {
    /// `CLIENT TRACKING ON|OFF …`.
    pub(crate) fn client_tracking(&mut self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let mut target = None;
        let find = |id| self.find_target(id).map(|found| target = Some(found));
        let (mut options, prefixes) = parse(&args[1..], find)?;
        if !on_or_off(&args[0])? {
            self.end_tracking();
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
        self.invalidations.set_target(target);
        self.frontend.pubsub.caches.add(TrackingClient {
            client: self.client.clone(),
            author: if options.no_loop { self.client.id } else { 0 },
            prefixes: options.broadcasts.then(|| options.prefixes.clone()),
        });
        self.client.gauges.lost_redirect.store(false, Relaxed);
        self.tracking.options = options;
        self.tracking.is_on = true;
        Ok(reply::ok())
    }

    /// `CLIENT CACHING YES|NO`.
    pub(crate) fn client_caching(&mut self, answer: &[u8]) -> Result<Bytes, Bytes> {
        let options = &self.tracking.options;
        let refuse = |text: &str| Err(reply::error(text));
        if !self.tracking.is_on {
            return refuse(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with \
                 OPTIN or OPTOUT mode enabled",
            );
        }
        match &answer.to_ascii_lowercase()[..] {
            b"yes" if !options.opt_in => refuse(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ),
            b"no" if !options.opt_out => refuse(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ),
            b"yes" | b"no" => {
                self.tracking.caching = true;
                Ok(reply::ok())
            }
            _ => Err(CommandError::Syntax.to_reply()),
        }
    }

    /// `CLIENT TRACKINGINFO`.
    pub(crate) fn tracking_info(&self) -> Bytes {
        let (tracking, options) = (&self.tracking, &self.tracking.options);
        let (is_on, caching) = (tracking.is_on, tracking.caching);
        let is_broken = self.client.gauges.lost_redirect.load(Relaxed);
        let flags = [
            (!is_on, "off"),
            (is_on, "on"),
            (options.broadcasts, "bcast"),
            (options.opt_in, "optin"),
            (options.opt_in && caching, "caching-yes"),
            (options.opt_out, "optout"),
            (options.opt_out && caching, "caching-no"),
            (options.no_loop, "noloop"),
            (is_on && is_broken, "broken_redirect"),
        ];
        let flags: Vec<&str> = flags.iter().filter(|f| f.0).map(|f| f.1).collect();
        let mut info = ReplyWriter::new(self.state.protocol);
        info.map(3).bulk(b"flags").set(flags.len());
        for flag in flags {
            info.bulk(flag.as_bytes());
        }
        let redirect = self.tracking.redirect_id();
        info.bulk(b"redirect").int(redirect).bulk(b"prefixes");
        info.bulks(&options.prefixes);
        info.finish()
    }

    /// Takes in a command. As in Redis, `CLIENT CACHING` holds for the next command other than `CLIENT`, or up to the end
    /// of a transaction.
    #[inline]
    pub(crate) fn spend_caching(&mut self, found: Option<&CommandSpec>) {
        if self.tracking.caching {
            use RouterAction::{Local, Multi};
            use TransactionCommand::{Begin, Discard, Exec};
            self.tracking.caching = match found.map(|spec| spec.action) {
                Some(Local(ConnectionCommand::Client) | Multi(Begin)) => true,
                Some(Multi(Exec | Discard)) => false,
                _ => self.transaction.queued().is_some(),
            };
        }
    }

    /// The context of a command that is not answered at once.
    #[inline]
    pub(crate) fn tracked(&self, context: CommandContext, spec: &CommandSpec) -> CommandContext {
        let is_on_data = !matches!(spec.scope, CommandScope::Connection | CommandScope::Node);
        CommandContext {
            is_tracked: self.tracking.is_on && is_on_data,
            ..context
        }
    }

    /// Remembers the keys that a command is about to read.
    pub(crate) fn remember(&mut self, command: &PendingCommand) {
        let args = &command.args;
        let tracking = &mut self.tracking;
        let mut is_wanted = command.context.remembered;
        if !is_exec(command.spec) || !tracking.follows_reads() {
            if is_wanted {
                let db = command.context.db.number;
                tracking.remember(command.number, db, command.spec, args);
            }
            return;
        }
        for DecodedCommand { db, args, .. } in exec::commands(args).unwrap_or_default() {
            let options = &tracking.options;
            match (behind(b"caching", &args), spec::lookup(&args[0])) {
                (Some([answer]), _) if answer.eq_ignore_ascii_case(b"yes") => {
                    is_wanted |= options.opt_in;
                }
                (Some([answer]), _) if answer.eq_ignore_ascii_case(b"no") => {
                    is_wanted &= !options.opt_out;
                }
                (None, Some(spec)) if is_wanted => {
                    tracking.remember(command.number, db.number, spec, &args)
                }
                _ => {}
            }
        }
    }

    /// Takes in the keys that a script has read; `None` = too many to name.
    pub(crate) fn script_has_read(&mut self, keys: Option<&[Bytes]>) {
        let Some(script) = &mut self.tracking.script else {
            return;
        };
        script.named.clear();
        let caches = &self.frontend.pubsub.caches;
        match keys {
            Some(keys) => caches.has_read(self.client.id, keys, script.since),
            None => self.client.leave_change(None),
        }
    }

    /// Ends the wait for a script's keys if its command has a reply.
    pub(crate) fn end_script_if_answered(&mut self) {
        let Some(script) = &self.tracking.script else {
            return;
        };
        let entry = self.pipeline.get(script.number);
        if entry.is_none_or(|entry| matches!(entry.stage(), CommandStage::Done(_))) {
            self.tracking.end_script();
        }
    }

    /// Takes in that the frontend has answered its commands of a transaction.
    ///
    /// A `CLIENT TRACKING` among them took effect only after the range had answered. So what was read behind it was not
    /// tracked in time, and counts as changed.
    pub(crate) fn track_executed(&mut self, commands: &[DecodedCommand]) {
        self.tracking.caching = false;
        if !self.tracking.is_on {
            return;
        }
        let is_earlier = |command: &&DecodedCommand| behind(b"tracking", &command.args).is_none();
        for DecodedCommand { args, .. } in commands.iter().skip_while(is_earlier) {
            match spec::lookup(&args[0]) {
                Some(spec) if spec.group == CommandGroup::Scripting => {
                    self.client.leave_change(None)
                }
                Some(spec) if spec.flags.contains(CommandFlags::READONLY) => {
                    let keys = spec::keys(spec, args).map(|at| args[at].clone());
                    self.client.leave_change(Some(keys.collect()));
                }
                _ => {}
            }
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
            parse(&args, |id| {
                (id == 7).then_some(()).ok_or("-ERR The client ID".into())
            })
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
