//! Commands over several ranges in a session: they run as [transactions](rangekv_router::txn).
//!
//! Such a command begins when the connection's earlier commands on its ranges are answered, and no other command starts
//! until it is answered itself. Its requests go past the [`Dispatcher`](rangekv_router::dispatch::Dispatcher), which would send
//! some of them twice.

use super::follow;
use crate::cross_range::{Commands, Ends, Origin, Watch};
use crate::session::start::{Begun, Starting};
use crate::session::unanswered::{Context, Stage, Unanswered};
use crate::session::{door_error, Session};
use bytes::Bytes;
use rangekv_model::eval::WOKEN;
use rangekv_model_redis::answer::Answer;
use rangekv_model_redis::codec::Command;
use rangekv_model_redis::table::spec::{self, Group, Scope, Spec};
use rangekv_model_redis::{exec, reply};
use rangekv_proto::Response;
use rangekv_router::stores::Stores;
use rangekv_router::txn::run::{Ended, Io};
use rangekv_router::txn::work::Work;
use rangekv_router::txn::{Failure, Run, Transactions};
use std::sync::Arc;

/// A command that runs as a transaction across ranges.
pub(crate) struct Together {
    run: Run,
    spec: &'static Spec,
    args: Vec<Bytes>,
    /// It only waits, until the command can be sent again ([`super::blocking`]).
    waits: bool,
}

impl Together {
    /// A blocking command that waits.
    pub(crate) fn waiting(run: Run, spec: &'static Spec, args: Vec<Bytes>) -> Self {
        Together {
            run,
            spec,
            args,
            waits: true,
        }
    }

    /// Whether it is a blocking command that waits.
    pub(crate) fn only_waits(&self) -> bool {
        self.waits
    }

    /// Puts the arguments back, for the slow log.
    pub(crate) fn give_back(&mut self, args: Vec<Bytes>) {
        self.args = args;
    }

    /// The command as it was sent.
    pub(crate) fn args(&self) -> &[Bytes] {
        &self.args
    }

    /// Bytes that are kept for the command.
    pub(crate) fn bytes(&self) -> usize {
        self.args
            .iter()
            .map(|arg| arg.len() + size_of::<Bytes>())
            .sum()
    }

    /// Whether the command only reads.
    pub(crate) fn is_read_only(&self) -> bool {
        self.spec.is_readonly()
    }
}

impl Session {
    /// The process's transactions.
    pub(crate) fn transactions(&self) -> Option<&Arc<Transactions>> {
        self.door.transactions.as_ref()
    }

    /// Begins a command whose keys lie in several ranges, unless earlier ones on these ranges are unanswered. `keys` are
    /// its record keys. Takes `args` unless it is answered at once.
    pub(crate) fn begin_together(
        &mut self,
        command: &Starting,
        args: &mut Vec<Bytes>,
        keys: Vec<Bytes>,
        now_ms: u64,
        stores: &dyn Stores,
    ) -> Begun {
        let Starting { number, spec, .. } = *command;
        let Context { db, protocol, .. } = command.context;
        let is_clear = |key: &Bytes| {
            let route = self.calls.lookup(key);
            self.calls.is_clear(route.as_ref().map(|r| &r.range))
        };
        // A pattern, a script or a walk may use more keys.
        let is_open = args.iter().any(|arg| arg.contains(&b'*'))
            || runs_scripts(spec, args)
            || walks_keyspace(spec, args);
        let is_free = self.calls.is_idle() || !is_open && keys.iter().all(is_clear);
        let Some(transactions) = self.transactions().filter(|_| is_free) else {
            return Begun::Blocked;
        };
        let origin = Origin {
            unix_us: self.door.node.unix_micros(),
            seed: self.seed.wrapping_mul(number | 1),
            author: self.tracking.author().unwrap_or(0),
            is_monitored: self.door.pubsub.news.is_monitored(),
        };
        let key_count = keys.len();
        let work: Box<dyn Work> = match spec.name {
            "watch" => Box::new(Watch::new(keys)),
            "xread" if follow::has_open_end(spec, args) => Box::new(Ends::new(keys)),
            "exec" if is_exec(spec) => {
                match Commands::exec(self.door.clone(), protocol, args, origin) {
                    Some(commands) => Box::new(commands),
                    None => return Begun::Reply(reply::error("ERR malformed transaction")),
                }
            }
            _ => Box::new(Commands::one(
                self.door.clone(),
                protocol,
                db,
                spec,
                args.clone(),
                origin,
            )),
        };
        let mut run = Run::new(transactions.clone(), work, command.deadline_ms);
        if let Err(failure) = run.claim_keys(key_count, stores) {
            return Begun::Reply(reply_of(Err(failure)));
        }
        run.trace(self.calls.mark(number));
        let io = Io {
            now_ms,
            stores,
            sink: &self.sink,
        };
        if let Some(ended) = run.begin(io) {
            return Begun::Reply(self.reply_in(Answer::decode(reply_of(ended))));
        }
        self.walking = Some(number);
        Begun::Together(Box::new(Together {
            run,
            spec,
            args: std::mem::take(args),
            waits: false,
        }))
    }

    /// Begins to wait, after [`block`](Self::block).
    pub(crate) fn begin_wait(&mut self, now_ms: u64, stores: &dyn Stores) {
        self.drive(now_ms, stores, |run, io| run.begin(io));
    }

    /// Ends the running transaction, which only waits.
    pub(crate) fn abandon_together(&mut self, now_ms: u64, stores: &dyn Stores) {
        self.drive(now_ms, stores, |run, io| {
            run.abandon(io);
            None
        });
    }

    /// Lets the running transaction take in a response, or the time.
    pub(crate) fn drive_together(
        &mut self,
        heard: Option<(u64, Response)>,
        now_ms: u64,
        stores: &dyn Stores,
    ) {
        self.drive(now_ms, stores, |run, io| match heard {
            Some((token, response)) => run.on_response(token, response, io),
            None => run.on_timer(io),
        });
    }

    fn drive(
        &mut self,
        now_ms: u64,
        stores: &dyn Stores,
        go_on: impl FnOnce(&mut Run, Io<'_>) -> Option<Ended>,
    ) {
        let Some(number) = self.walking else { return };
        let index = number.checked_sub(self.first);
        let entry = index.and_then(|index| self.queue.get_mut(index as usize));
        let Some(Unanswered { stage, .. }) = entry else {
            return;
        };
        let Stage::Together(together) = stage else {
            return;
        };
        let io = Io {
            now_ms,
            stores,
            sink: &self.sink,
        };
        let Some(ended) = go_on(&mut together.run, io) else {
            return;
        };
        if together.waits {
            let (spec, args) = (together.spec, std::mem::take(&mut together.args));
            let has_seen = ended.is_ok_and(|reply| reply != WOKEN);
            return self.waited(number, spec, args, has_seen, now_ms);
        }
        // Commands behind it may start, and so may an earlier one whose range was split meanwhile.
        self.walking = None;
        if follow::has_open_end(together.spec, &together.args) {
            let (spec, args) = (together.spec, std::mem::take(&mut together.args));
            return self.ends_known(number, spec, args, reply_of(ended));
        }
        self.calls.note_asked(number, together.run.asked());
        let spec = together.spec;
        if crate::session::commands::transaction::is_finished_here(spec) {
            let args = std::mem::take(&mut together.args);
            // Taken off first, as another command may be at the front now.
            let reply = self.reply_in(Answer::decode(reply_of(ended)));
            self.queue[(number - self.first) as usize].stage =
                Stage::Answered { spec, args, reply };
        } else {
            let mut args = std::mem::take(&mut together.args);
            let reply = self.reply_in(Answer::decode(reply_of(ended)));
            if let Some(reply) = self.unless_blocked(number, spec, &mut args, reply) {
                self.take_reply_to(number, reply, args);
            }
        }
        self.give_time(now_ms);
    }

    /// When the running transaction has something to do.
    pub(crate) fn together_timer(&self) -> Option<u64> {
        let index = self.walking?.checked_sub(self.first)?;
        match &self.queue.get(index as usize)?.stage {
            Stage::Together(together) => Some(together.run.next_timer()),
            _ => None,
        }
    }

    /// Takes in that a command needs other ranges than the one it was sent to. Returns whether it waits again, to start as a
    /// transaction.
    pub(crate) fn needs_other_ranges(&mut self, number: u64) -> bool {
        let index = number.checked_sub(self.first);
        let entry = index.and_then(|index| self.queue.get(index as usize));
        let is = |entry: &Unanswered| matches!(entry.stage, Stage::Single { spec, .. } if may_reach_out(spec));
        if !entry.is_some_and(is) || self.transactions().is_none() {
            return false;
        }
        self.scattered = Some(number);
        self.wait_again(number)
    }

    /// Lets a command wait again that was sent to one range, as its keys have turned out to lie in several ones. Returns
    /// whether it does.
    pub(crate) fn wait_again(&mut self, number: u64) -> bool {
        let index = (number - self.first) as usize;
        let Some(entry) = self.queue.get_mut(index) else {
            return false;
        };
        let Stage::Single { spec, args } = &mut entry.stage else {
            return false;
        };
        let (spec, args) = (*spec, std::mem::take(args));
        entry.stage = Stage::Waiting { spec, args };
        if self.walking == Some(number) {
            self.walking = None;
        }
        let at = self.waiting.partition_point(|other| *other < number);
        self.waiting.insert(at, number);
        true
    }
}

/// Whether a command may use keys of other ranges that it has not named: a `SORT`, a script, or a transaction.
pub(crate) fn may_reach_out(spec: &Spec) -> bool {
    spec.is_sort() || spec.group == Group::Scripting || is_exec(spec)
}

/// Whether a command runs scripts, which may use keys that they don't name.
pub(crate) fn runs_scripts(spec: &Spec, args: &[Bytes]) -> bool {
    is_or_has(spec, args, |spec, _| spec.group == Group::Scripting)
}

/// Whether a command is of a kind, or is a transaction with such a command. `kind` gets the command and its first argument.
pub(crate) fn is_or_has(spec: &Spec, args: &[Bytes], kind: impl Fn(&Spec, &[u8]) -> bool) -> bool {
    if is_exec(spec) {
        return exec::has(args, kind);
    }
    kind(spec, args.get(1).map_or(&[], |first| first))
}

/// Whether a command is a transaction with `KEYS`, `FLUSHDB` or the like.
pub(crate) fn walks_keyspace(spec: &Spec, args: &[Bytes]) -> bool {
    is_exec(spec) && exec::has(args, |spec, _| spec.scope == Scope::Keyspace)
}

/// Whether this is a transaction on its way to ranges.
pub(crate) fn is_exec(spec: &Spec) -> bool {
    std::ptr::eq(spec, &exec::READS) || std::ptr::eq(spec, &exec::WRITES)
}

/// Whether a transaction has a `SORT` with a pattern.
pub(crate) fn sorts(args: &[Bytes]) -> bool {
    let has_star = |arg: &Bytes| arg.contains(&b'*');
    let is_open = |command: &Command| {
        let spec = spec::lookup(&command.args[0]);
        spec.is_some_and(Spec::is_sort) && command.args.iter().any(has_star)
    };
    args.iter().any(has_star) && exec::commands(args).is_some_and(|all| all.iter().any(is_open))
}

/// The record keys that decide whether a command lies in one range.
pub(crate) fn record_keys(spec: &Spec, db: u8, args: &[Bytes]) -> Vec<Bytes> {
    if spec.may_have_several_keys(args.len()) {
        spec::record_keys(spec, db, args)
    } else {
        Vec::new()
    }
}

fn reply_of(ended: Ended) -> Bytes {
    match ended {
        Ok(reply) => reply,
        Err(Failure::Door(error)) => door_error(&error),
        Err(Failure::Conflict(_)) => reply::error(
            "TRYAGAIN Another transaction holds a key of this command, nothing was written",
        ),
    }
}
