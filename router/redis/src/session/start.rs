//! Starts commands on ranges, and starts them over when a store has refused them.
//!
//! A command goes to one range as it is, runs as a transaction across ranges, or walks through all ranges.
//! Each start looks up the ranges of the keys again, since ranges may have split or merged.

use super::commands::pubsub::{asks_others, Asking};
use super::jobs::blocking;
use super::jobs::download::Download;
use super::jobs::flush::Flush;
use super::jobs::follow;
use super::jobs::gather;
use super::jobs::together::{self, Together};
use super::jobs::walk::Walk;
use super::unanswered::{Context, Stage};
use super::Session;
use bytes::Bytes;
use rangekv_model_redis::answer::Answer;
use rangekv_model_redis::codec::{encode_command, with_author};
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::spec::{self, Spec};
use rangekv_proto::{EvaluatorId, Route};
use rangekv_router::bugs::{self, Bug};
use rangekv_router::dispatch::{Call, CallId, Dispatcher, Outcome};
use rangekv_router::stores::Stores;
use std::sync::Arc;

/// The result of an attempt to start a command.
pub(crate) enum Begun {
    Reply(Bytes),
    Single,
    Together(Box<Together>),
    Walk(Box<Walk>),
    Flush(Box<Flush>),
    Download(Box<Download>),
    Others(Box<Asking>),
    Errand,
    Blocked,
    /// It has found nothing, and [waits](super::jobs::blocking).
    Waits,
}

/// A command that is to start.
pub(crate) struct Starting {
    /// The command's number on its connection.
    pub number: u64,
    pub spec: &'static Spec,
    pub context: Context,
    pub deadline_ms: u64,
}

impl Starting {
    /// The call that carries the whole command.
    fn call(&self, key: Bytes, encoded: Bytes) -> Call {
        let id = CallId {
            command: self.number,
            part: 0,
        };
        let is_repeated = match self.spec.name {
            "blpop" | "bzpopmin" => bugs::active(Bug::PopsRepeated),
            "xreadgroup" => bugs::active(Bug::DeliveriesRepeated),
            _ => false,
        };
        let (redis, reads) = (EvaluatorId::REDIS, self.spec.is_readonly() || is_repeated);
        Call::new(id, key, redis, reads, encoded, self.deadline_ms)
    }
}

impl Session {
    /// Starts a command unless it would overtake an earlier one. Takes `args` if they have to be
    /// kept in another form.
    pub(crate) fn begin(
        &mut self,
        command: &Starting,
        args: &mut Vec<Bytes>,
        now_ms: u64,
        stores: &dyn Stores,
    ) -> Begun {
        let spec = command.spec;
        if self.walking.is_some() || self.fetches_before(command.number) {
            return Begun::Blocked;
        }
        // First, since a pause of writes depends on a function's flags.
        if let Some(begun) = self.find_functions(command, args, now_ms) {
            return begun;
        }
        if self.is_held(spec, args, now_ms) {
            return Begun::Blocked;
        }
        if command.context.is_tracked {
            self.remember(command, args);
        }
        if asks_others(spec, args) {
            return self.begin_pubsub(command, args, now_ms, stores);
        }
        if spec.scope == spec::Scope::Node {
            return self.begin_for_node(command, args, stores);
        }
        if spec.scope == spec::Scope::Keyspace || spec.name == "info" {
            let begun = self.begin_for_keyspace(command, args);
            if matches!(begun, Begun::Flush(_)) {
                self.tell_flushed(stores);
            }
            return begun;
        }
        self.calls.refresh();
        let db = command.context.db;
        let first = usize::from(spec.first_key);
        let record_keys = together::record_keys(spec, db, args);
        let first_key = match (record_keys.first(), args.get(first)) {
            (Some(key), _) => key.clone(),
            (None, Some(key)) if spec.name == "get" => {
                let short = self.short_gets.record_key(db, key);
                short.unwrap_or_else(|| keys::record_key(db, key))
            }
            (None, Some(key)) if first > 0 => keys::record_key(db, key),
            // `OBJECT HELP` and others have no key: any range can answer.
            _ => keys::slot_start(0),
        };
        let placed = match record_keys.len() {
            2.. => place(&self.calls, spec, &record_keys),
            _ => Placed::of(&self.calls, &first_key),
        };
        if self.door.config.orders_pipelines && !self.is_next(&placed, now_ms) {
            return Begun::Blocked;
        }
        if !spec.is_readonly() {
            if self.reading.is_some() && self.is_being_read(spec, args, &record_keys) {
                return Begun::Blocked;
            }
            self.last_write = Some(first_key.clone());
        }
        let is_apart = matches!(placed, Placed::Apart)
            || self.scattered == Some(command.number)
            || self.transaction.has_turns(command.number)
            || follow::has_open_end(spec, args);
        if is_apart && self.transactions().is_some() {
            return self.begin_together(command, args, record_keys, now_ms, stores);
        }
        match placed {
            Placed::One(route) => {
                self.begin_in_one(command, args, first_key, Some(route), now_ms, stores)
            }
            Placed::Unknown(key) => self.begin_in_one(command, args, key, None, now_ms, stores),
            Placed::Apart => Begun::Reply(cross_range(spec)),
        }
    }

    /// Whether a command can't overtake an earlier one: all are answered, or went to the same range. Then those behind it
    /// get more time, since they wait for each other.
    fn is_next(&mut self, placed: &Placed, now_ms: u64) -> bool {
        let is_next = match placed {
            Placed::One(route) => self.calls.are_all_over(Some(route)),
            _ => self.calls.is_idle(),
        };
        if is_next && self.calls.is_idle() {
            self.give_time(now_ms);
        }
        is_next
    }

    /// Sends a command as it is to the range that holds its keys.
    fn begin_in_one(
        &mut self,
        command: &Starting,
        args: &mut Vec<Bytes>,
        key: Bytes,
        route: Option<Arc<Route>>,
        now_ms: u64,
        stores: &dyn Stores,
    ) -> Begun {
        if !self.calls.admits(route.as_deref()) {
            return Begun::Blocked;
        }
        let Starting { number, spec, .. } = *command;
        // Its range finds out what else it uses. By then, the range may have absorbed one that has yet to carry out an
        // earlier command.
        let finds_keys = self.finds_keys(spec, args);
        if finds_keys && !self.calls.are_all_over(route.as_deref()) {
            return Begun::Blocked;
        }
        let Context { db, protocol, .. } = command.context;
        let is_get = spec.name == "get";
        let encoded = if is_get {
            self.get_command(protocol, db, &args[1])
        } else {
            encode_command(protocol, db, args)
        };
        let author = if spec.is_readonly() {
            None
        } else {
            self.tracking.author()
        };
        let encoded = match author {
            Some(author) => with_author(author, &encoded),
            None => encoded,
        };
        let alone = is_get && self.reads_alone();
        let call = command.call(key, encoded);
        let answer = self.calls.start(call, route, now_ms, stores);
        let begun = match answer.map(Answer::decode) {
            Some(Answer::NeedsOtherRanges)
                if together::may_reach_out(spec) && self.transactions().is_some() =>
            {
                self.scattered = Some(number);
                let keys = together::record_keys(spec, db, args);
                return self.begin_together(command, args, keys, now_ms, stores);
            }
            Some(Answer::Large(large)) => {
                return self.found_long(&args[1], db, protocol, large);
            }
            Some(Answer::Done(reply)) if self.is_to_wait(spec, args, &reply) => {
                (self.to_block, self.walking) = (Some(number), Some(number));
                return Begun::Waits;
            }
            Some(answer) => return Begun::Reply(self.reply_in(answer)),
            None => Begun::Single,
        };
        if alone {
            self.reading = Some(number);
        }
        // Nothing may be written before the keys are known.
        if finds_keys || blocking::may_block(spec, args) {
            self.walking = Some(number);
        }
        begun
    }

    /// Whether a command may use keys that it does not name: a script, a walk, or a `SORT` with patterns. It may wait for
    /// them or begin again, even if there is only one range. So nothing behind it may start.
    fn finds_keys(&self, spec: &Spec, args: &[Bytes]) -> bool {
        together::runs_scripts(spec, args)
            || together::walks_keyspace(spec, args)
            || spec.is_sort() && args.iter().any(|arg| arg.contains(&b'*'))
            || together::is_exec(spec) && together::sorts(args)
    }

    /// Starts refused calls over when their lane is answered and their wait is over.
    pub(crate) fn restart(&mut self, now_ms: u64, stores: &dyn Stores) {
        let mut outcomes = std::mem::take(&mut self.outcomes);
        while let Some(calls) = self.calls.take_due(now_ms, &mut outcomes) {
            for call in calls {
                self.restart_call(call, now_ms, stores, &mut outcomes);
            }
            outcomes.drain(..).for_each(|outcome| self.settle(outcome));
        }
        outcomes.drain(..).for_each(|outcome| self.settle(outcome));
        self.outcomes = outcomes;
    }

    /// Whether the bounds have changed under a command that [finds keys](Self::finds_keys). The calls that shared its lane
    /// may go to other ranges now. So it must begin anew: behind the earlier ones, and before the later ones.
    fn has_lost_its_place(&self, call: &Call) -> bool {
        let index = call.id.command.checked_sub(self.first);
        let entry = index.and_then(|index| self.queue.get(index as usize));
        let Some(Stage::Single { spec, args }) = entry.map(|entry| &entry.stage) else {
            return false;
        };
        let route = self.calls.lookup(&call.key);
        route.is_some_and(|route| call.has_moved_to(&route.range)) && self.finds_keys(spec, args)
    }

    /// Routes a call again: another range may hold its keys, or several ranges.
    fn restart_call(
        &mut self,
        mut call: Call,
        now_ms: u64,
        stores: &dyn Stores,
        outcomes: &mut Vec<Outcome>,
    ) {
        let id = call.id;
        if self.is_arriving(id.command) {
            let route = self.calls.lookup(&call.key);
            self.calls.start(call, route, now_ms, stores);
            return;
        }
        // An earlier command waits again, because its keys lie in several ranges by now.
        let is_behind = self.waiting.front().is_some_and(|n| *n < id.command);
        if (is_behind || self.has_lost_its_place(&call)) && self.wait_again(id.command) {
            return;
        }
        let Some(index) = id.command.checked_sub(self.first) else {
            return;
        };
        let Some(entry) = self.queue.get(index as usize) else {
            return;
        };
        let db = entry.context.db;
        let mut start = |calls: &mut Dispatcher, call: Call, route: Option<Arc<Route>>| {
            outcomes.extend(calls.start_for_outcome(call, route, now_ms, stores));
        };
        match &entry.stage {
            Stage::Single { spec, args } => {
                let record_keys = together::record_keys(spec, db, args);
                let placed = if record_keys.len() > 1 {
                    place(&self.calls, spec, &record_keys)
                } else {
                    Placed::of(&self.calls, &call.key)
                };
                match placed {
                    Placed::One(route) => start(&mut self.calls, call, Some(route)),
                    Placed::Unknown(key) => {
                        call.key = key;
                        start(&mut self.calls, call, None);
                    }
                    Placed::Apart => {
                        self.wait_again(id.command);
                    }
                }
            }
            Stage::Walk(_) | Stage::Flush(_) | Stage::Download(_) => {
                let route = self.calls.lookup(&call.key);
                start(&mut self.calls, call, route);
            }
            Stage::Together(_)
            | Stage::Waiting { .. }
            | Stage::Answered { .. }
            | Stage::Others(_)
            | Stage::Executed(_)
            | Stage::Errand
            | Stage::Stream(_)
            | Stage::Done(_) => {}
        }
    }
}

/// Where the keys of a command lie.
enum Placed {
    /// In one range.
    One(Arc<Route>),
    /// The range of this key is not known yet.
    Unknown(Bytes),
    /// In several ranges.
    Apart,
}

impl Placed {
    /// Of a command with one key.
    fn of(calls: &Dispatcher, key: &Bytes) -> Placed {
        match calls.lookup(key) {
            Some(route) => Placed::One(route),
            None => Placed::Unknown(key.clone()),
        }
    }
}

fn place(calls: &Dispatcher, spec: &Spec, keys: &[Bytes]) -> Placed {
    // Most often the first key's range holds all keys.
    let first = keys.first().and_then(|key| calls.lookup(key));
    if let Some(route) = first {
        if keys.iter().all(|key| route.range.contains(key)) {
            return Placed::One(route);
        }
    }
    let groups = gather::group_all(calls.routes(), keys);
    let unknown = groups.iter().find(|(route, _)| route.is_none());
    // The transaction of a command that can be split looks up the unknown ranges itself.
    let is_split = groups.len() > 1 && gather::merge_of(spec).is_some();
    match unknown {
        Some((_, of)) if !is_split => Placed::Unknown(keys[of[0] as usize].clone()),
        _ => Placed::Apart,
    }
}

/// The reply of a door without [transactions](super::Door::transactions).
fn cross_range(spec: &Spec) -> Bytes {
    reply::error(&format!(
        "CROSSSLOT Keys of '{}' lie in different ranges",
        spec.name
    ))
}
