//! Commands that a connection has taken in, and whose replies are not yet in its buffer.

use super::commands::pubsub::Asking;
use super::commands::transaction::{self, Executed};
use super::jobs::download::{Download, Streamed};
use super::jobs::flush::Flush;
use super::jobs::together::{runs_scripts, Together};
use super::jobs::walk::Walk;
use super::start::Begun;
use bytes::Bytes;
use rangekv_model_redis::codec::Protocol;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::spec::{self, Spec};
use rangekv_router::retry::DoorError;

/// A command whose reply is not yet in the connection's buffer.
pub(crate) struct Unanswered {
    pub context: Context,
    pub began_us: u64,
    pub deadline_ms: u64,
    pub bytes: usize,
    /// What the reply is [expected](super::expected) to take; 0 once it is there.
    pub awaited_bytes: usize,
    /// What the command may have done to keys; known once it is answered.
    pub did: Did,
    /// Its stage before it was answered, if that names its keys.
    pub was: Option<Stage>,
    pub stage: Stage,
}

/// What a command does to keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Did {
    Nothing,
    Read,
    Write,
}

/// The connection's settings when a command was read.
#[derive(Clone, Copy)]
pub(crate) struct Context {
    pub db: u8,
    pub protocol: Protocol,
    pub muted: bool,
    /// The keys that the command reads are [remembered](super::commands::tracking).
    pub remembered: bool,
    /// It is a command on data of a client that tracks keys. [Changes](super::invalidations) wait for its reply.
    pub is_tracked: bool,
    /// Index of the command's [counters](super::tally::position).
    pub command: usize,
}

/// How far a command is.
pub(crate) enum Stage {
    /// Not started.
    Waiting {
        spec: &'static Spec,
        args: Vec<Bytes>,
    },
    /// Sent to one range as it is.
    Single {
        spec: &'static Spec,
        args: Vec<Bytes>,
    },
    /// Runs as a transaction across ranges.
    Together(Box<Together>),
    /// Walks through a keyspace.
    Walk(Box<Walk>),
    /// Removes the keys of many ranges.
    Flush(Box<Flush>),
    /// Fetches a long string.
    Download(Box<Download>),
    /// Answered with a long string, whose rest waits for the client.
    Stream(Box<Streamed>),
    /// Answered by a range. The reply is made from that answer when the command is at the front of
    /// the queue.
    Answered {
        spec: &'static Spec,
        args: Vec<Bytes>,
        reply: Bytes,
    },
    /// Waits for the answers of other nodes.
    Others(Box<Asking>),
    /// A transaction that was executed and waits for the answers of other nodes.
    Executed(Box<Executed>),
    /// The node is running it.
    Errand,
    /// Answered; waits for the replies before it.
    Done(Bytes),
}

impl Stage {
    /// The command's arguments, as far as they are kept.
    pub fn args(&self) -> Vec<Bytes> {
        match self {
            Stage::Waiting { args, .. }
            | Stage::Single { args, .. }
            | Stage::Answered { args, .. } => args.clone(),
            Stage::Together(together) => together.args().to_vec(),
            Stage::Walk(walk) => vec![Bytes::from_static(walk.name().as_bytes())],
            Stage::Flush(flush) => vec![Bytes::from_static(flush.name.as_bytes())],
            Stage::Download(download) => download.args(),
            Stage::Others(_)
            | Stage::Stream(_)
            | Stage::Executed(_)
            | Stage::Errand
            | Stage::Done(_) => Vec::new(),
        }
    }

    /// What the command may do to keys, as far as is known.
    pub fn does(&self) -> Did {
        let writes = match self {
            Stage::Single { spec, .. } | Stage::Answered { spec, .. } => !spec.is_readonly(),
            Stage::Together(together) => !together.is_read_only(),
            Stage::Executed(_) => true,
            _ => return Did::Nothing,
        };
        if writes {
            Did::Write
        } else {
            Did::Read
        }
    }

    /// Whether the command names a record key in database `db`; `None` if it may use any.
    pub fn names(&self, db: u8, key: &Bytes) -> Option<bool> {
        match self {
            Stage::Single { spec, args } | Stage::Answered { spec, args, .. } => {
                let names = || spec::record_keys(spec, db, args).contains(key);
                (!runs_scripts(spec, args)).then(names)
            }
            _ => None,
        }
    }

    /// Bytes that are kept for the command.
    pub fn bytes(&self) -> usize {
        match self {
            Stage::Waiting { args, .. }
            | Stage::Single { args, .. }
            | Stage::Answered { args, .. } => {
                args.iter().map(|arg| arg.len() + size_of::<Bytes>()).sum()
            }
            Stage::Together(together) => together.bytes(),
            Stage::Walk(_) | Stage::Flush(_) | Stage::Errand => 0,
            // Long strings have a bound of their own.
            Stage::Download(_) | Stage::Stream(_) => 0,
            Stage::Others(asking) => asking.bytes(),
            Stage::Executed(executed) => executed.bytes(),
            Stage::Done(reply) => reply.len(),
        }
    }
}

impl Begun {
    /// How far a command is after it began so. Takes `args` if they are needed later.
    pub fn stage(self, spec: &'static Spec, args: &mut Vec<Bytes>) -> Stage {
        let mut args = || std::mem::take(args);
        match self {
            Begun::Reply(reply) if transaction::is_finished_here(spec) => Stage::Answered {
                spec,
                args: args(),
                reply,
            },
            Begun::Reply(reply) => Stage::Done(reply),
            Begun::Single => Stage::Single { spec, args: args() },
            Begun::Together(together) => Stage::Together(together),
            Begun::Walk(walk) => Stage::Walk(walk),
            Begun::Flush(flush) => Stage::Flush(flush),
            Begun::Download(download) => Stage::Download(download),
            Begun::Others(asking) => Stage::Others(asking),
            Begun::Errand => Stage::Errand,
            Begun::Blocked | Begun::Waits => Stage::Waiting { spec, args: args() },
        }
    }
}

/// The error that a Redis client gets when there is no result.
///
/// - `CLUSTERDOWN …`: nothing was written; no leader could be reached in time.
/// - `UNKNOWN …`: the write may or may not take effect, even later. Redis has no such error; its
///   clients must conclude the same from a broken connection. If only the reply is unknown, the text says so.
/// - `TRYAGAIN …`: nothing was written; the range is busy.
pub(crate) fn door_error(error: &DoorError) -> Bytes {
    reply::error(&match error {
        DoorError::Unavailable(why) => format!("CLUSTERDOWN The cluster is down: {why}"),
        DoorError::OutcomeUnknown(why) => {
            format!("UNKNOWN outcome unknown: {why}; the write may or may not take effect")
        }
        DoorError::ReplyLost(_) => format!("UNKNOWN {error}; do not repeat it"),
        DoorError::Busy(why) => format!("TRYAGAIN The range is busy, nothing was written: {why}"),
        DoorError::Invalid(why) => format!("ERR {why}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_says_one_thing_about_the_effect() {
        let text = |error| String::from_utf8(door_error(&error).to_vec()).unwrap();
        let lost = text(DoorError::ReplyLost("a leader was lost".into()));
        assert!(
            lost.contains("has taken effect") && !lost.contains("may not"),
            "{lost}"
        );
        let unknown = text(DoorError::OutcomeUnknown("a leader was lost".into()));
        assert!(
            unknown.contains("may not") && !unknown.contains("has taken"),
            "{unknown}"
        );
    }
}
