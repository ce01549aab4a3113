//! The Redis frontend's entries in the [audit log](audit): refusals, changes of users, settings or the cluster, and exports of data.
//!
//! Invariant: each such command gets one entry, also if its client hangs up before the reply. No entry holds a password.

use super::secrets;
use crate::reply as parse;
use crate::session::Session;
use bytes::Bytes;
use rangekv_model_redis::table::action::{CrossNodeCommand, RouterAction, SearchCommand};
use rangekv_model_redis::table::spec::{CommandFlags, CommandGroup, CommandSpec};
use rangekv_model_redis::table::subcommands;
use rangekv_net::audit::{self, AuditOutcome, Entry};

const FRONTEND: &str = "redis";

/// A command that is to be audited. Its entry is written when it is dropped.
pub(crate) struct AuditedCommand {
    number: u64,
    /// The command's place in its transaction.
    place: Option<usize>,
    who: String,
    from: String,
    action: &'static str,
    /// The arguments behind the name, without secrets.
    words: Vec<Bytes>,
    error: Option<String>,
}

impl Drop for AuditedCommand {
    fn drop(&mut self) {
        // Behind the first word of a wrong command, a password may stand anywhere.
        if self.error.is_some() {
            self.words.truncate(1);
        }
        let error = self.error.as_deref();
        audit::record(&Entry {
            frontend: FRONTEND,
            who: &self.who,
            from: &self.from,
            action: self.action,
            object: &String::from_utf8_lossy(&self.words.join(&b' ')),
            outcome: error.map_or(AuditOutcome::Done, AuditOutcome::Failed),
        });
    }
}

impl Session {
    /// Notes the command that is being taken in, if it is audited.
    #[inline]
    pub(crate) fn audit(&mut self, spec: &CommandSpec, args: &[Bytes], place: Option<usize>) {
        let removes_keys = matches!(
            spec.action,
            RouterAction::Node(
                CrossNodeCommand::Migrate | CrossNodeCommand::Search(SearchCommand::DropIndex)
            )
        );
        let has_subcommands = spec.flags.contains(CommandFlags::CONTAINER);
        if spec.group != CommandGroup::Server && !has_subcommands && !removes_keys {
            return;
        }
        if let Some((action, words)) = action(spec, args) {
            self.telemetry.audited.push_back(AuditedCommand {
                number: self.pipeline.next_number(),
                place,
                who: String::from_utf8_lossy(&self.login.user.name).into_owned(),
                from: self.client.address.clone(),
                action,
                words,
                error: Some("UNKNOWN: the connection ended before the reply".into()),
            });
        }
    }

    /// Writes the entries of a command that has this reply.
    #[cold]
    pub(crate) fn audit_reply(&mut self, number: u64, whole: &Bytes) {
        let is_due = |audited: &&mut AuditedCommand| audited.number == number;
        let mut places = None;
        while let Some(audited) = self.telemetry.audited.front_mut().filter(is_due) {
            let reply = match audited.place {
                Some(place) if !parse::is_error(whole) => places
                    .get_or_insert_with(|| parse::array(whole).unwrap_or_default())
                    .get(place),
                _ => Some(whole),
            };
            audited.error = match reply {
                None => Some("a watched key has changed".into()),
                // The text behind the error's code may quote a password.
                Some(reply) => reply.strip_prefix(b"-").map(|text| {
                    let word = text.split(u8::is_ascii_whitespace).next();
                    // Some errors of search have no code.
                    let code = word.filter(|it| it.iter().all(u8::is_ascii_uppercase));
                    String::from_utf8_lossy(code.unwrap_or(b"ERR")).into_owned()
                }),
            };
            self.telemetry.audited.pop_front();
        }
    }

    pub(crate) fn audit_refusal(&self, who: &[u8], action: &str, object: &[u8], why: &str) {
        self.audit_now(who, action, object, AuditOutcome::Refused(why));
    }

    pub(crate) fn audit_now(&self, who: &[u8], action: &str, object: &[u8], outcome: AuditOutcome) {
        audit::record(&Entry {
            frontend: FRONTEND,
            who: &String::from_utf8_lossy(who),
            from: &self.client.address,
            action,
            object: &String::from_utf8_lossy(object),
            outcome,
        });
    }
}

/// The name of a command and its arguments without secrets, if it is audited.
fn action(spec: &CommandSpec, args: &[Bytes]) -> Option<(&'static str, Vec<Bytes>)> {
    let name = subcommands::named(spec, args).map_or(spec.name, |sub| sub.name);
    let has = |word: &[u8]| args.get(2).is_some_and(|it| it.eq_ignore_ascii_case(word));
    let words = match name {
        "acl|setuser" => {
            // If the name is forgotten, a password stands in its place.
            let words = args[2..].iter().map(|rule| match rule.first() {
                Some(b'>' | b'<' | b'#' | b'!') => [&rule[..1], b"(redacted)"].concat().into(),
                _ => rule.clone(),
            });
            words.collect()
        }
        "acl|log" if has(b"reset") => args[2..].to_vec(),
        "cluster|metaraft" if !has(b"members") && !has(b"status") => args[2..].to_vec(),
        "acl|deluser" | "client|kill" | "client|pause" | "client|unpause" | "cluster|failover"
        | "cluster|forget" | "cluster|meet" | "config|resetstat" | "config|set"
        | "function|delete" => secrets::without(args).split_off(2),
        // The target is one word, so that it stays after an error: some keys may have moved.
        "migrate" => {
            let target = [Bytes::from(args[1..3].join(&b':'))];
            [&target[..], &secrets::without(args)[3..]].concat()
        }
        // One word, so that `DD` stays after an error: some keys may have been deleted.
        "ft.dropindex" => vec![args[1..].join(&b' ').into()],
        "flushall" | "flushdb" | "function|flush" | "function|load" | "function|restore"
        | "function|dump" | "monitor" | "psync" | "shutdown" => Vec::new(),
        _ => return None,
    };
    Some((name, words))
}
