//! One Redis command whose keys may lie in several ranges, as commands that each have their keys in one.
//!
//! The [`CrossRangePlan`] in the command's row says how.
//!
//! | command | sub-requests, round by round |
//! |---|---|
//! | keys in one range | the command itself |
//! | `MGET DEL UNLINK EXISTS TOUCH MSET` | the same command for the keys of each range |
//! | `MSETNX` | does any key exist? then `MSET` |
//! | `MSETEX` | with a condition, which keys exist? then a `SET` for each key |
//! | `JSON.MGET` | as `MGET` |
//! | `JSON.MSET` | a dry run of the same command for the keys of each range; then that command |
//! | `SINTER … PFCOUNT LCS` | the records of the keys, over which the command is evaluated here |
//! | `SORT` | the records of the collection; those that the patterns name; with `STORE`, the result |
//! | `RENAME RENAMENX COPY` | the value, [serialized_value]; then it is put there |
//! | `…STORE BITOP PFMERGE` | the result, made where all sources are, or here over their records; then it is put there |
//! | `LMOVE RPOPLPUSH SMOVE LMPOP ZMPOP BLPOP …` | what would move, and the types; then it is removed here and added there |
//! | `XREAD` | the same command for the keys of each range |
//! | `XREADGROUP` | do all groups exist? then as `XREAD` |
//! | `KEYS SCAN DBSIZE RANDOMKEY FLUSHDB FLUSHALL` | the pages of a [keyspace scan](KeyspaceScan) |
//! | `EVAL` | the sub-requests of each command that the [script](CrossRangeScript) calls |
//!
//! Invariant: a command that answers an error has written nothing. So everything that may fail is asked before the last
//! round. An [eager](CommandExecution::eager) move gives up its transaction instead.

use super::TxnEvalInputs;
use super::schedule::KeyUseTiming;
use crate::reply as parse;
use crate::session::jobs::gather::{self, ReplyMerge, ScatterGatherJob};
use crate::session::jobs::keyspace_scan::{KeyspaceScan, PageOutcome};
use bytes::Bytes;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::serialized_value::{self, DestinationEffect};
use rangekv_model_redis::internal::{InternalCommand, raw_reads, sub_request, upload};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::reply;
use rangekv_model_redis::script::{self, CrossRangeScript, RecordedReplies, ScriptProgress};
use rangekv_model_redis::table::cross_range_plan::{
    CrossRangePlan, DestinationKey, ValueTransferKind,
};
use rangekv_model_redis::table::key_specs;
use rangekv_model_redis::table::spec::{self, CommandScope, CommandSpec};
use rangekv_model_redis::types::string::msetex::PerKeyMsetex;
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::SubRequest;
use std::collections::BTreeMap;

/// The next step of a command.
#[derive(Debug)]
pub enum ExecutionStep {
    /// It goes on when these are answered.
    More(Vec<SubRequest>),
    /// It needs the replies to these only for its own. So the commands behind it can go on.
    Last(Vec<SubRequest>),
    /// It is answered.
    Reply(Bytes),
    /// The whole transaction must have no effect.
    GiveUp(Bytes),
    /// A script was killed. Its writes must be undone, and this is its reply.
    Killed(Bytes),
    /// Its next step is slow. It is to be asked again on another thread, without replies.
    Offload,
    /// A script has called this command in this database, and it [asks about nodes](script::asks_nodes). It goes on with the reply.
    Inquire(RespVersion, u8, Vec<Bytes>),
}

pub(super) type RoundContinuation = fn(&mut CommandExecution, Vec<Bytes>, &Routes) -> ExecutionStep;

/// The execution of one Redis command as rounds of sub-requests, each with its keys in one range.
#[derive(Debug)]
pub struct CommandExecution {
    pub(super) protocol: RespVersion,
    pub(super) db: Database,
    pub(super) spec: &'static CommandSpec,
    pub(super) args: Vec<Bytes>,
    /// Record keys, and where they stand among the arguments.
    pub(super) keys: Vec<Bytes>,
    pub(super) positions: Vec<usize>,
    /// The keys that each sub-request of an `XREAD` or a `JSON.MSET` has.
    pub(super) groups: Vec<Vec<u32>>,
    /// The record keys that get a `keymiss` event if they are missing, and that no sub-request has named yet.
    unreported: Vec<Bytes>,
    /// It is not part of an `EXEC`.
    is_alone: bool,
    /// The replies to its sub-requests may be predictions.
    is_speculative: bool,
    /// See [`eager`](Self::eager).
    is_eager: bool,
    /// What follows the replies to the sub-requests.
    pub(super) then: RoundContinuation,
    gather: Option<Box<ScatterGatherJob>>,
    fetched: BTreeMap<Bytes, Bytes>,
    /// The reply, if it does not depend on those to the last sub-requests.
    reply: Option<Bytes>,
    origin: TxnEvalInputs,
    script: Option<Box<CoordinatedScript>>,
    keyspace_scan: Option<Box<KeyspaceScan>>,
}

/// A script that runs here.
#[derive(Debug)]
struct CoordinatedScript {
    rerun: CrossRangeScript,
    replies: RecordedReplies,
    /// The command that it waits for.
    current: Option<CommandExecution>,
    /// It waits for what nodes answer.
    inquires: bool,
    /// Its computation is slow.
    is_slow: bool,
    /// It is on a thread where it may do so.
    is_offloaded: bool,
}

const ONE: Bytes = Bytes::from_static(b"1");

impl CommandExecution {
    /// A command that has not begun. Its number of arguments is right.
    pub fn new(
        protocol: RespVersion,
        db: Database,
        spec: &'static CommandSpec,
        args: Vec<Bytes>,
        is_alone: bool,
        origin: TxnEvalInputs,
    ) -> Self {
        CommandExecution {
            protocol,
            db,
            spec,
            keys: spec::record_keys(spec, db, &args),
            positions: spec::keys(spec, &args).collect(),
            groups: Vec::new(),
            unreported: if origin.reports_misses {
                key_specs::read_keys(spec, db, &args)
            } else {
                Vec::new()
            },
            args,
            is_alone,
            is_speculative: false,
            is_eager: false,
            then: CommandExecution::begin,
            gather: None,
            fetched: BTreeMap::new(),
            reply: None,
            origin,
            script: None,
            keyspace_scan: None,
        }
    }

    /// Sends the command whole to the range of its first key, whatever its plan is.
    pub(super) fn in_one_range(mut self) -> Self {
        self.then = |this, _, _| this.whole();
        self
    }

    /// Says that the replies to its sub-requests may be predictions.
    pub(super) fn speculative(mut self) -> Self {
        self.is_speculative = true;
        self
    }

    /// Lets `LMOVE` or `SMOVE` remove its element in the first round, so that the next command on the source need not wait. It
    /// [gives up](ExecutionStep::GiveUp) if the destination has the wrong type.
    pub(super) fn eager(mut self) -> Self {
        self.is_eager = true;
        self
    }

    /// Whether it may use keys that it does not name. All other commands take two rounds at most.
    pub(super) fn is_barrier(&self) -> bool {
        match self.spec.plan {
            CrossRangePlan::Script => true,
            CrossRangePlan::Sort => self.args.iter().any(|arg| arg.contains(&b'*')),
            _ => self.keys.is_empty(),
        }
    }

    /// Its record keys, and when it uses them.
    pub(super) fn accesses(
        &self,
        has_two_rounds: bool,
    ) -> impl Iterator<Item = (&Bytes, KeyUseTiming)> {
        let plan = self.spec.plan;
        use CrossRangePlan::{MoveElement, MoveLastElement, MoveMember};
        let moves = matches!(plan, MoveElement | MoveLastElement | MoveMember);
        let access = move |key: usize| match plan {
            _ if !has_two_rounds => KeyUseTiming::FirstRound,
            CrossRangePlan::Transfer(ValueTransferKind::Copy) if key == 0 => {
                KeyUseTiming::FirstRound
            }
            CrossRangePlan::Store(_) if key != self.destination() => KeyUseTiming::FirstRound,
            _ if moves && key == 1 => KeyUseTiming::Adds(plan),
            _ if moves && self.is_eager => KeyUseTiming::FirstRound,
            _ => KeyUseTiming::BothRounds,
        };
        self.keys.iter().zip((0..).map(access))
    }

    /// Begins, or goes on with the replies to its sub-requests.
    pub fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> ExecutionStep {
        (self.then)(self, replies, routes)
    }

    /// The reply, as soon as only the replies to the last sub-requests are missing and don't matter.
    pub fn certain(&self) -> Option<Bytes> {
        self.reply.clone()
    }

    /// Lets a script go on where it was in an earlier try. Only a planted bug does so.
    pub(super) fn go_on_as(&mut self, before: CommandExecution) {
        if let Some(script) = before.script {
            let current = None;
            self.script = Some(Box::new(CoordinatedScript { current, ..*script }));
            self.then = CommandExecution::run_script;
        }
    }

    /// Whether it is in a [keyspace scan](KeyspaceScan). What it finds must be locked, gaps included.
    pub fn scans_keyspace(&self) -> bool {
        let script = self.script.as_ref();
        let current = script.and_then(|script| script.current.as_ref());
        self.keyspace_scan.is_some() || current.is_some_and(CommandExecution::scans_keyspace)
    }

    fn begin(&mut self, _: Vec<Bytes>, routes: &Routes) -> ExecutionStep {
        if self.spec.scope == CommandScope::Keyspace {
            let (db, protocol, seed) = (self.db, self.protocol, self.origin.seed);
            return match KeyspaceScan::in_transaction(self.spec, &self.args, db, protocol, seed) {
                Ok(keyspace_scan) => {
                    self.then = CommandExecution::turn_page;
                    self.ask_for_page(keyspace_scan.into())
                }
                Err(error) => ExecutionStep::Reply(error),
            };
        }
        let groups = self.by_range(routes);
        match self.spec.plan {
            CrossRangePlan::Script => self.begin_script(routes),
            CrossRangePlan::UnknownScript => {
                ExecutionStep::Reply(CommandError::NoScript.to_reply())
            }
            // The keys that a pattern names are known only later.
            CrossRangePlan::Sort if self.is_barrier() => self.begin_sort(),
            CrossRangePlan::OneKey | CrossRangePlan::BySession => self.whole(),
            _ if groups.len() <= 1 => self.whole(),
            CrossRangePlan::JoinArrays => self.gather(ReplyMerge::Array, groups),
            CrossRangePlan::AddIntegers => self.gather(ReplyMerge::Sum, groups),
            CrossRangePlan::Lcs => self.gather(ReplyMerge::Lcs, groups),
            CrossRangePlan::OverRecords => self.gather(ReplyMerge::Records, groups),
            CrossRangePlan::Store(store) => self.combine(store.destination, routes),
            CrossRangePlan::Sort => self.begin_sort(),
            CrossRangePlan::SetPairs => self.set(&groups, false),
            CrossRangePlan::SetPairsIfAbsent => self.set(&groups, true),
            CrossRangePlan::SetPairsWithOptions => {
                self.checked(|this, _| this.set_with_options(&groups))
            }
            CrossRangePlan::SetTriples => self.try_triples(groups),
            CrossRangePlan::ReadStreams => self.read_streams(groups, false),
            CrossRangePlan::ReadStreamsInGroup => self.read_streams(groups, true),
            CrossRangePlan::Transfer(transfer) => self.checked(|this, _| this.take(transfer)),
            CrossRangePlan::MoveElement | CrossRangePlan::MoveLastElement => {
                self.checked(CommandExecution::look_at_ends)
            }
            CrossRangePlan::MoveMember => self.checked(CommandExecution::look_for_member),
            CrossRangePlan::FirstList => self.checked(|this, none| this.count(b"LLEN", none)),
            CrossRangePlan::FirstSortedSet => self.checked(|this, none| this.count(b"ZCARD", none)),
        }
    }

    /// Checks the arguments by running the handler over no keys. If they are right, `begin` gets that reply.
    fn checked(&mut self, begin: impl FnOnce(&mut Self, Bytes) -> ExecutionStep) -> ExecutionStep {
        let empty = raw_reads::evaluate_over(&self.fetched, self.protocol, self.db, &self.args);
        if parse::is_error(&empty) && empty != CommandError::NoSuchKey.to_reply() {
            return ExecutionStep::Reply(empty);
        }
        begin(self, empty)
    }

    // ---- Sub-requests

    /// The indexes of its keys, range by range.
    pub(super) fn by_range(&self, routes: &Routes) -> Vec<Vec<u32>> {
        let groups = gather::group_all(routes, &self.keys);
        groups.into_iter().map(|(_, of)| of).collect()
    }

    /// The keys with these indexes, as lock keys.
    pub(super) fn lock_keys(&self, of: &[u32], write: bool) -> Vec<(Bytes, bool)> {
        let keys = of.iter().map(|i| self.keys[*i as usize].clone());
        keys.map(|key| (key, write)).collect()
    }

    /// A sub-request that is another command than the client's. It reports the missing keys that the client's command would.
    fn auxiliary_request(
        &mut self,
        lock_keys: Vec<(Bytes, bool)>,
        protocol: RespVersion,
        db: Database,
        args: &[Bytes],
    ) -> SubRequest {
        let command = if self.origin.reports_misses {
            let is_here = |key: &mut Bytes| lock_keys.iter().any(|(lock_key, _)| lock_key == key);
            let read = self.unreported.extract_if(.., is_here).collect();
            encode_command(protocol, db, &sub_request::arguments(read, args))
        } else {
            encode_command(protocol, db, args)
        };
        SubRequest { lock_keys, command }
    }

    /// A sub-request over some of the command's keys.
    fn sub_request(&mut self, of: &[u32], write: bool, args: &[Bytes]) -> SubRequest {
        self.auxiliary_request(self.lock_keys(of, write), RespVersion::Resp2, self.db, args)
    }

    /// A sub-request over one key: a command's name, the key, and other arguments.
    pub(super) fn on(
        &mut self,
        key: usize,
        write: bool,
        name: &'static [u8],
        rest: &[Bytes],
    ) -> SubRequest {
        let user_key = self.args[self.positions[key]].clone();
        let mut args = Vec::with_capacity(2 + rest.len());
        args.extend([Bytes::from_static(name), user_key]);
        args.extend_from_slice(rest);
        let lock_keys = vec![(self.keys[key].clone(), write)];
        // The destination of a COPY may lie in another database.
        let of_key = keys::slot_and_database(&self.keys[key]);
        let number = of_key.map_or(self.db.number, |(_, db)| db.number);
        let db = Database { number, ..self.db };
        self.auxiliary_request(lock_keys, RespVersion::Resp2, db, &args)
    }

    /// Stores a [serialized_value] at a key.
    fn put_value(&mut self, key: usize, value: Bytes) -> SubRequest {
        let command = Bytes::from_static(self.spec.name.as_bytes());
        self.on(key, true, InternalCommand::Put.name(), &[value, command])
    }

    /// The last sub-requests of a command whose reply is known.
    fn last(&mut self, reply: Bytes, sub_requests: Vec<SubRequest>) -> ExecutionStep {
        self.reply = Some(reply);
        self.then = CommandExecution::done;
        ExecutionStep::Last(sub_requests)
    }

    fn done(&mut self, replies: Vec<Bytes>, _: &Routes) -> ExecutionStep {
        let error = first_error(&replies);
        let is_allowed = error.is_none() || self.is_speculative;
        debug_assert!(is_allowed, "in the last round: {error:?}");
        ExecutionStep::Reply(error.or(self.reply.take()).unwrap_or_else(unreadable))
    }

    /// The reply to the only sub-request is the command's.
    fn pass_on(&mut self, replies: Vec<Bytes>, _: &Routes) -> ExecutionStep {
        ExecutionStep::Reply(replies.into_iter().next().unwrap_or_else(unreadable))
    }

    fn whole(&mut self) -> ExecutionStep {
        self.then = CommandExecution::pass_on;
        let write = !self.spec.is_readonly();
        let mut lock_keys: Vec<_> = self.keys.iter().map(|key| (key.clone(), write)).collect();
        if lock_keys.is_empty() {
            // `OBJECT HELP` and others have no key: any range can answer.
            lock_keys.push((self.db.slot_start(0), false));
        }
        let command = encode_command(self.protocol, self.db, &self.args);
        ExecutionStep::Last(vec![SubRequest { lock_keys, command }])
    }

    // ---- EVAL

    fn begin_script(&mut self, routes: &Routes) -> ExecutionStep {
        let TxnEvalInputs { unix_us, seed, .. } = self.origin;
        let args = self.args.clone();
        let rerun = CrossRangeScript::new(self.protocol, self.db, args, unix_us, seed);
        let rerun = rerun
            .monitored(self.origin.is_monitored)
            .speculative(self.is_speculative);
        self.script = Some(Box::new(CoordinatedScript {
            rerun,
            replies: RecordedReplies::default(),
            current: None,
            inquires: false,
            is_slow: false,
            is_offloaded: false,
        }));
        self.then = CommandExecution::run_script;
        self.run_script(Vec::new(), routes)
    }

    /// Runs the script up to the next command that needs a range.
    fn run_script(&mut self, mut answers: Vec<Bytes>, routes: &Routes) -> ExecutionStep {
        let script = self.script.as_mut().expect("it has begun");
        if std::mem::take(&mut script.inquires) {
            let answer = answers.pop().unwrap_or_else(unreadable);
            script.replies.push(answer);
        }
        loop {
            if let Some(current) = &mut script.current {
                match current.next(std::mem::take(&mut answers), routes) {
                    ExecutionStep::Reply(reply) => script.replies.push(reply),
                    // The script needs the replies.
                    ExecutionStep::More(sub_requests) | ExecutionStep::Last(sub_requests) => {
                        script.is_offloaded = false;
                        return ExecutionStep::More(sub_requests);
                    }
                    round => return round,
                }
                script.current = None;
            }
            if script.is_slow && !script.is_offloaded {
                script.is_offloaded = true;
                return ExecutionStep::Offload;
            }
            let progress = script.rerun.go_on(&script.replies, script.is_offloaded);
            let (protocol, db, args) = match progress {
                ScriptProgress::Calls { protocol, db, args } => (protocol, db, args),
                ScriptProgress::Replies(reply) => return ExecutionStep::Reply(reply),
                ScriptProgress::Killed(reply) => return ExecutionStep::Killed(reply),
                ScriptProgress::Exceeded(reply) => return ExecutionStep::GiveUp(reply),
                ScriptProgress::IsSlow => {
                    script.is_slow = true;
                    continue;
                }
            };
            let spec = spec::lookup(&args[0]).expect("the script calls known commands");
            if script::asks_nodes(spec) {
                (script.inquires, script.is_offloaded) = (true, false);
                return ExecutionStep::Inquire(protocol, db.number, args);
            }
            script.current = Some(CommandExecution {
                is_speculative: self.is_speculative,
                ..CommandExecution::new(protocol, db, spec, args, false, self.origin)
            });
        }
    }

    // ---- KEYS, SCAN, DBSIZE, RANDOMKEY, FLUSHDB, FLUSHALL

    /// Asks the range that holds the keyspace scan's position for its next page.
    fn ask_for_page(&mut self, keyspace_scan: Box<KeyspaceScan>) -> ExecutionStep {
        let sub_request =
            SubRequest::new([keyspace_scan.at().clone()], false, keyspace_scan.page());
        self.keyspace_scan = Some(keyspace_scan);
        ExecutionStep::More(vec![sub_request])
    }

    fn turn_page(&mut self, replies: Vec<Bytes>, routes: &Routes) -> ExecutionStep {
        let mut keyspace_scan = self.keyspace_scan.take().expect("it has asked for a page");
        let route = routes.lookup(keyspace_scan.at());
        let route = route.expect("the page came from there, and routes do not change during a try");
        let page = replies.into_iter().next().unwrap_or_default();
        match keyspace_scan.on_page(&page, &route.range.end) {
            PageOutcome::Again => self.ask_for_page(keyspace_scan),
            PageOutcome::Reply(reply) => ExecutionStep::Reply(reply),
        }
    }

    // ---- The same command for each range

    fn gather(&mut self, merge: ReplyMerge, groups: Vec<Vec<u32>>) -> ExecutionStep {
        let (spec, db, protocol) = (self.spec, self.db, self.protocol);
        let mut gather = ScatterGatherJob::new(merge, spec, db, protocol, self.args.clone());
        let write = !spec.is_readonly();
        let mut sub_requests = Vec::with_capacity(groups.len());
        for of in groups {
            let lock_keys = self.lock_keys(&of, write);
            let args = gather.add(of);
            sub_requests.push(match merge {
                ReplyMerge::Records => self.auxiliary_request(lock_keys, protocol, db, &args),
                // These read their keys as the client's command does.
                ReplyMerge::Array | ReplyMerge::Sum | ReplyMerge::Lcs => SubRequest {
                    lock_keys,
                    command: encode_command(protocol, db, &args),
                },
            });
        }
        self.gather = Some(Box::new(gather));
        self.then = |this, replies, _| {
            let mut gather = this.gather.take().expect("it has made the sub-requests");
            let mut whole = None;
            for (part, reply) in (0..).zip(replies) {
                whole = gather.answer(part, reply);
            }
            ExecutionStep::Reply(whole.unwrap_or_else(unreadable))
        };
        ExecutionStep::Last(sub_requests)
    }

    // ---- MSET, MSETNX, MSETEX

    fn set(&mut self, groups: &[Vec<u32>], if_none: bool) -> ExecutionStep {
        if self.args.len().is_multiple_of(2) {
            let error = CommandError::Arity(self.spec.name.to_owned());
            return ExecutionStep::Reply(error.to_reply());
        }
        if if_none && !self.is_alone {
            self.then = CommandExecution::set_if_none;
            let exists = |of: &Vec<u32>| self.keyed(of, true, b"EXISTS");
            return ExecutionStep::More(groups.iter().map(exists).collect());
        }
        let mut sub_requests = Vec::with_capacity(2 * groups.len());
        for of in groups {
            // If a key exists, its range refuses the whole transaction, and this answers 0.
            sub_requests
                .extend(if_none.then(|| self.keyed(of, true, InternalCommand::Absent.name())));
            sub_requests.push(self.pairs(of));
        }
        let reply = if if_none { reply::int(1) } else { reply::ok() };
        self.last(reply, sub_requests)
    }

    fn set_if_none(&mut self, replies: Vec<Bytes>, routes: &Routes) -> ExecutionStep {
        match replies.into_iter().find(|it| parse::int(it) != Some(0)) {
            Some(error) if parse::is_error(&error) => return ExecutionStep::Reply(error),
            Some(_) => return ExecutionStep::Reply(reply::int(0)),
            None => {}
        }
        let groups = self.by_range(routes);
        let sub_requests = groups.iter().map(|of| self.pairs(of)).collect();
        self.last(reply::int(1), sub_requests)
    }

    fn set_with_options(&mut self, groups: &[Vec<u32>]) -> ExecutionStep {
        match PerKeyMsetex::of(&self.args, self.origin.unix_us / 1000) {
            Err(error) => return ExecutionStep::Reply(error.to_reply()),
            Ok(by_key) if by_key.must_exist.is_none() => return self.set_each(),
            Ok(_) => {}
        }
        self.then = |this, replies, _| {
            if let Some(error) = first_error(&replies) {
                return ExecutionStep::Reply(error);
            }
            let found: i64 = replies.iter().filter_map(|reply| parse::int(reply)).sum();
            let wanted = match this.by_key().must_exist {
                Some(true) => this.keys.len() as i64,
                _ => 0,
            };
            if found == wanted {
                this.set_each()
            } else {
                ExecutionStep::Reply(reply::int(0))
            }
        };
        let exists = |of: &Vec<u32>| self.keyed(of, true, b"EXISTS");
        ExecutionStep::More(groups.iter().map(exists).collect())
    }

    /// Sends a `SET` for each key.
    fn set_each(&mut self) -> ExecutionStep {
        let (options, count) = (self.by_key().options, self.keys.len());
        let set = |key: usize| {
            let value = std::slice::from_ref(&self.args[self.positions[key] + 1]);
            let rest = [value, &options].concat();
            self.on(key, true, b"SET", &rest)
        };
        let sub_requests = (0..count).map(set).collect();
        self.last(reply::int(1), sub_requests)
    }

    fn by_key(&self) -> PerKeyMsetex {
        PerKeyMsetex::of(&self.args, 0).expect("the arguments were checked")
    }

    /// A command on some of the keys.
    fn keyed(&mut self, of: &[u32], write: bool, name: &'static [u8]) -> SubRequest {
        let mut args = vec![Bytes::from_static(name)];
        let at = |i: &u32| self.args[self.positions[*i as usize]].clone();
        args.extend(of.iter().map(at));
        self.sub_request(of, write, &args)
    }

    /// An `MSET` of some of the keys. Values that were sent ahead stay where they are.
    fn pairs(&mut self, of: &[u32]) -> SubRequest {
        let (ahead, _) = upload::parse_name(&self.args[0]).unwrap_or_default();
        let mut args = vec![Bytes::from_static(b"MSET")];
        let mut positions = Vec::new();
        for index in of {
            let at = self.positions[*index as usize];
            if ahead.contains(&(at + 1)) {
                positions.push(args.len() + 1);
            }
            args.extend_from_slice(&self.args[at..at + 2]);
        }
        if !positions.is_empty() {
            args[0] = upload::name_with(positions.into_iter(), "mset");
        }
        self.sub_request(of, true, &args)
    }

    // ---- JSON.MSET

    fn try_triples(&mut self, groups: Vec<Vec<u32>>) -> ExecutionStep {
        if self.args.len() % 3 != 1 {
            let error = CommandError::Arity(self.spec.name.to_owned());
            return ExecutionStep::Reply(error.to_reply());
        }
        self.groups = groups;
        self.then = |this, replies, _| {
            if let Some(error) = first_error(&replies) {
                return ExecutionStep::Reply(error);
            }
            let sub_requests = this.triples(&[]);
            this.last(reply::ok(), sub_requests)
        };
        ExecutionStep::More(self.triples(&[InternalCommand::DryRun.arg()]))
    }

    /// For each range: `before`, and the command with the triples of that range.
    fn triples(&mut self, before: &[Bytes]) -> Vec<SubRequest> {
        let groups = self.groups.clone();
        let sub_request = |of: Vec<u32>| {
            let mut args = [before, &self.args[..1]].concat();
            for index in &of {
                args.extend_from_slice(&self.args[self.positions[*index as usize]..][..3]);
            }
            self.sub_request(&of, true, &args)
        };
        groups.into_iter().map(sub_request).collect()
    }

    // ---- RENAME, RENAMENX, COPY

    fn take(&mut self, transfer: ValueTransferKind) -> ExecutionStep {
        let moves = transfer != ValueTransferKind::Copy;
        let is = |arg: &Bytes| arg.eq_ignore_ascii_case(b"replace");
        let replaces = match transfer {
            ValueTransferKind::Rename => true,
            ValueTransferKind::RenameIfAbsent | ValueTransferKind::Move => false,
            ValueTransferKind::Copy => self.args[3..].iter().any(is),
        };
        let mut sub_requests = vec![self.on(0, moves, InternalCommand::Take.name(), &[])];
        if !replaces {
            sub_requests.push(self.on(1, true, b"EXISTS", &[]));
        }
        self.then = CommandExecution::taken;
        ExecutionStep::More(sub_requests)
    }

    fn taken(&mut self, replies: Vec<Bytes>, _: &Routes) -> ExecutionStep {
        if let Some(error) = first_error(&replies) {
            return ExecutionStep::Reply(error);
        }
        let plan = self.spec.plan;
        let is = |transfer| plan == CrossRangePlan::Transfer(transfer);
        let Some(Some(value)) = parse::bulk(&replies[0]) else {
            if is(ValueTransferKind::Rename) || is(ValueTransferKind::RenameIfAbsent) {
                return ExecutionStep::Reply(CommandError::NoSuchKey.to_reply());
            }
            return ExecutionStep::Reply(reply::int(0));
        };
        if matches!(replies.get(1), Some(found) if parse::int(found) != Some(0)) {
            return ExecutionStep::Reply(reply::int(0));
        }
        let mut sub_requests = vec![self.put_value(1, value)];
        if !is(ValueTransferKind::Copy) {
            let by = is(ValueTransferKind::Move).then(|| Bytes::from_static(b"MOVE"));
            sub_requests.push(self.on(0, true, InternalCommand::Moved.name(), by.as_slice()));
        }
        let is_rename = is(ValueTransferKind::Rename);
        let reply = if is_rename {
            reply::ok()
        } else {
            reply::int(1)
        };
        self.last(reply, sub_requests)
    }

    // ---- LMOVE, RPOPLPUSH

    /// Whether the element leaves the source on the left, and arrives on the left.
    fn ends(&self) -> (bool, bool) {
        let is_left = |at: usize| self.args[at].eq_ignore_ascii_case(b"left");
        if self.spec.plan == CrossRangePlan::MoveLastElement {
            return (false, true);
        }
        (is_left(3), is_left(4))
    }

    fn pop(&mut self) -> SubRequest {
        self.on(0, true, if self.ends().0 { b"LPOP" } else { b"RPOP" }, &[])
    }

    fn wrong_destination(&self) -> ExecutionStep {
        let error = CommandError::WrongType.to_reply();
        if self.is_eager {
            return ExecutionStep::GiveUp(error);
        }
        ExecutionStep::Reply(error)
    }

    fn look_at_ends(&mut self, _: Bytes) -> ExecutionStep {
        self.then = |this, replies, _| {
            if let Some(error) = first_error(&replies[..1]) {
                return ExecutionStep::Reply(error);
            }
            let Some(Some(element)) = parse::bulk(&replies[0]) else {
                return ExecutionStep::Reply(reply::nil(this.protocol));
            };
            if !is_type(&replies[1], b"list") {
                return this.wrong_destination();
            }
            let push: &[u8] = if this.ends().1 { b"LPUSH" } else { b"RPUSH" };
            let mut sub_requests = Vec::from_iter((!this.is_eager).then(|| this.pop()));
            sub_requests.push(this.on(1, true, push, &[element]));
            this.last(replies[0].clone(), sub_requests)
        };
        let source = if self.is_eager {
            self.pop()
        } else {
            let index = if self.ends().0 { "0" } else { "-1" };
            self.on(0, true, b"LINDEX", &[index.into()])
        };
        ExecutionStep::More(vec![source, self.on(1, true, b"TYPE", &[])])
    }

    // ---- SMOVE

    fn look_for_member(&mut self, _: Bytes) -> ExecutionStep {
        let member = self.args[3].clone();
        self.then = |this, replies, _| {
            let [from, found, to] = &replies[..] else {
                return ExecutionStep::Reply(unreadable());
            };
            // If the source does not exist, the command does not look at the destination.
            if parse::simple(from) == Some(b"none") {
                return ExecutionStep::Reply(reply::int(0));
            }
            if parse::is_error(found) {
                return ExecutionStep::Reply(found.clone());
            }
            if !is_type(to, b"set") {
                return this.wrong_destination();
            }
            if parse::int(found) == Some(0) {
                return ExecutionStep::Reply(reply::int(0));
            }
            let member = [this.args[3].clone()];
            let remove = (!this.is_eager).then(|| this.on(0, true, b"SREM", &member));
            let mut sub_requests = Vec::from_iter(remove);
            sub_requests.push(this.on(1, true, b"SADD", &member));
            this.last(reply::int(1), sub_requests)
        };
        let find = if self.is_eager { "SREM" } else { "SISMEMBER" };
        ExecutionStep::More(vec![
            self.on(0, true, b"TYPE", &[]),
            self.on(0, true, find.as_bytes(), &[member]),
            self.on(1, true, b"TYPE", &[]),
        ])
    }

    // ---- LMPOP, ZMPOP

    /// Asks for the size of each key by the command `name`. `none` is the reply if no key exists.
    fn count(&mut self, name: &'static [u8], none: Bytes) -> ExecutionStep {
        self.reply = Some(none);
        self.then = |this, replies, _| {
            let none = this.reply.take().unwrap_or_else(unreadable);
            let found = replies.iter().position(|size| parse::int(size) != Some(0));
            let Some(found) = found else {
                return ExecutionStep::Reply(none);
            };
            if parse::is_error(&replies[found]) {
                return ExecutionStep::Reply(replies[found].clone());
            }
            // The same command with only this key.
            let (first, last) = (this.positions[0], this.positions[this.positions.len() - 1]);
            let mut args = this.args[..first].to_vec();
            if this.spec.count_at > 0 {
                args[usize::from(this.spec.count_at)] = ONE;
            }
            args.push(this.args[this.positions[found]].clone());
            args.extend_from_slice(&this.args[last + 1..]);
            let command = encode_command(this.protocol, this.db, &args);
            let lock_keys = vec![(this.keys[found].clone(), true)];
            this.then = CommandExecution::pass_on;
            ExecutionStep::Last(vec![SubRequest { lock_keys, command }])
        };
        let each = (0..self.keys.len()).map(|key| self.on(key, false, name, &[]));
        ExecutionStep::More(each.collect())
    }

    // ---- Commands that store a result

    fn combine(&mut self, destination: DestinationKey, routes: &Routes) -> ExecutionStep {
        let reads_all = destination == DestinationKey::FirstAndSource;
        let destination = self.destination();
        let sources = (0..self.keys.len()).filter(|key| reads_all || *key != destination);
        let sources: Vec<u32> = sources.map(|key| key as u32).collect();
        let groups = gather::group(routes, &self.keys, &sources);
        if groups.len() == 1 && !reads_all {
            self.then = CommandExecution::made;
            let mut args = self.args.clone();
            let at = self.positions[destination];
            args[at] = self.args[self.positions[sources[0] as usize]].clone();
            let at = Bytes::from(at.to_string());
            args.splice(..0, [InternalCommand::Make.arg(), at]);
            let lock_keys = self.lock_keys(&sources, false);
            let make = self.auxiliary_request(lock_keys, self.protocol, self.db, &args);
            return ExecutionStep::More(vec![make]);
        }
        self.then = |this, replies, _| match this.fetch(replies) {
            Ok(()) => this.store(),
            Err(error) => ExecutionStep::Reply(error),
        };
        let name = Bytes::from_static(self.spec.name.as_bytes());
        let sub_requests = groups.iter().map(|(_, of)| {
            let at = |i: &u32| self.args[self.positions[*i as usize]].clone();
            let args = raw_reads::arguments(&name, of.iter().map(at));
            self.sub_request(of, false, &args)
        });
        ExecutionStep::More(sub_requests.collect())
    }

    fn made(&mut self, replies: Vec<Bytes>, _: &Routes) -> ExecutionStep {
        if let Some(error) = first_error(&replies) {
            return ExecutionStep::Reply(error);
        }
        let made = replies.first().and_then(parse::array);
        let Some([answer, kind, value]) = made.as_deref() else {
            return ExecutionStep::Reply(unreadable());
        };
        let stored = match (parse::int(kind), parse::bulk(value)) {
            (Some(2), Some(Some(value))) => DestinationEffect::Value(value),
            (Some(1), _) => DestinationEffect::Removed,
            _ => DestinationEffect::Nothing,
        };
        self.put(answer.clone(), stored)
    }

    /// Which of the keys gets the result.
    fn destination(&self) -> usize {
        let store = self.spec.plan.store().expect("the command stores a result");
        match store.destination {
            DestinationKey::First | DestinationKey::FirstAndSource => 0,
            DestinationKey::Last => self.keys.len() - 1,
        }
    }

    /// Stores the result of the command over the fetched records.
    fn store(&mut self) -> ExecutionStep {
        let (protocol, db) = (self.protocol, self.db);
        let destination = &self.keys[self.destination()];
        let (answer, stored) =
            serialized_value::store_over(&self.fetched, protocol, db, &self.args, destination);
        self.put(answer, stored)
    }

    fn put(&mut self, answer: Bytes, stored: DestinationEffect) -> ExecutionStep {
        let destination = self.destination();
        let sub_request = match stored {
            DestinationEffect::Nothing => return ExecutionStep::Reply(answer),
            DestinationEffect::Removed => self.on(destination, true, b"DEL", &[]),
            DestinationEffect::Value(value) => self.put_value(destination, value),
        };
        self.last(answer, vec![sub_request])
    }

    /// Takes in records from ranges.
    fn fetch(&mut self, replies: Vec<Bytes>) -> Result<(), Bytes> {
        for reply in &replies {
            if parse::is_error(reply) {
                return Err(reply.clone());
            }
            gather::take_records(&mut self.fetched, reply).ok_or_else(unreadable)?;
        }
        Ok(())
    }

    // ---- SORT

    fn begin_sort(&mut self) -> ExecutionStep {
        self.then = CommandExecution::sort;
        let sort = Bytes::from_static(b"SORT");
        let source = std::iter::once(self.args[1].clone());
        let args = raw_reads::arguments(&sort, source);
        ExecutionStep::More(vec![self.sub_request(&[0], false, &args)])
    }

    fn sort(&mut self, replies: Vec<Bytes>, routes: &Routes) -> ExecutionStep {
        let named = self.fetch(replies);
        let named = named.and_then(|()| raw_reads::named(&self.fetched, self.db, &self.args));
        let named = match named {
            Ok(named) if named.is_empty() => return self.sorted(Vec::new(), routes),
            Ok(named) => named,
            Err(error) => return ExecutionStep::Reply(error),
        };
        let of_key = |(key, _): &(Bytes, Bytes)| keys::record_key(self.db, key);
        let keys: Vec<Bytes> = named.iter().map(of_key).collect();
        let sub_requests = gather::group_all(routes, &keys).into_iter().map(|(_, of)| {
            let pairs = of.iter().map(|i| &named[*i as usize]);
            let args = raw_reads::named_arguments(pairs);
            let lock_keys = of.iter().map(|i| keys[*i as usize].clone());
            let command = encode_command(RespVersion::Resp2, self.db, &args);
            SubRequest::new(lock_keys, false, command)
        });
        let sub_requests = sub_requests.collect();
        self.then = CommandExecution::sorted;
        match self.keys.len() {
            1 => ExecutionStep::Last(sub_requests),
            _ => ExecutionStep::More(sub_requests),
        }
    }

    fn sorted(&mut self, replies: Vec<Bytes>, _: &Routes) -> ExecutionStep {
        if let Err(error) = self.fetch(replies) {
            return ExecutionStep::Reply(error);
        }
        if self.keys.len() > 1 {
            return self.store();
        }
        let (protocol, db) = (self.protocol, self.db);
        let reply = raw_reads::evaluate_over(&self.fetched, protocol, db, &self.args);
        ExecutionStep::Reply(reply)
    }
}

pub(super) fn first_error(replies: &[Bytes]) -> Option<Bytes> {
    replies.iter().find(|reply| parse::is_error(reply)).cloned()
}

/// Whether `TYPE` has answered this type, or that there is no such key.
fn is_type(reply: &Bytes, kind: &[u8]) -> bool {
    parse::simple(reply).is_some_and(|name| name == kind || name == b"none")
}

pub(crate) fn unreadable() -> Bytes {
    reply::error("ERR a range answered with a reply that can't be read")
}
