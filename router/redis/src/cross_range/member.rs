//! Redis commands as a member of a [batch](rangekv_router::txn::batch): which replies are alike, and how the commands travel to a sequencer.
//!
//! A member sends each sub-request as a command of its own, and holds what it reads. Its `WATCH`ed keys are checked in a round before all
//! others, so a failed check leaves nothing to undo.
//!
//! ```text
//! member = how it was sent, flags | number of watched keys | (record key | stamp) × number | (seed, command) × any number
//! ```
//!
//! These are the arguments of one command in the model's [encoding](rangekv_model_redis::command_codec). Each command in it has its own database
//! and layout.

use super::{
    AttemptMode, ClientSubmission, CrossRangeCommands, ScriptPlacement, SubmissionMode, TxnCommand,
    TxnEvalInputs, are_unchanged,
};
use crate::reply as parse;
use crate::session::jobs::gather;
use bytes::{Buf, Bytes};
use rangekv_model_redis::acl::script_rights;
use rangekv_model_redis::command_codec::{self, decode_command, encode_command};
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::number::parse_int;
use rangekv_model_redis::table::cross_range_plan::CrossRangePlan;
use rangekv_model_redis::table::spec::{self, CommandScope, CommandSpec};
use rangekv_model_redis::{exec, reply};
use rangekv_router::cache::Routes;
use rangekv_router::txn::expiring_set::hash;
use rangekv_router::txn::work::{BatchMember, ForwardedTxn, SubRequest, TxnNextStep, WorkName};

/// Commands with more bytes of arguments are no member.
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// Nor are more commands than this.
const COMMANDS_MAX: usize = 1024;

/// So many bytes at each end of a script's text or a key stand for all of it.
const SAMPLE_BYTES: usize = 96;

const SENT_AS: [SubmissionMode; 3] = [
    SubmissionMode::Alone,
    SubmissionMode::Exec,
    SubmissionMode::Pipeline(ScriptPlacement::Predicted),
];

/// The [name](rangekv_router::txn::work::WorkName) of a command that runs a script: a hash of the script, and of the first key that it declares.
pub(crate) fn name(spec: &CommandSpec, args: &[Bytes]) -> Option<WorkName> {
    let script = (spec.plan == CrossRangePlan::Script).then(|| hash_of_script(args))?;
    let key = spec::keys(spec, args).next().map(|at| &args[at][..]);
    Some(hash(script, key.unwrap_or_default()).to_le_bytes())
}

/// A hash of a script, and of the user whose rights it carries. So no user's script runs on another's replies.
fn hash_of_script(args: &[Bytes]) -> u64 {
    let text = &args[1];
    let sample = text.len().min(SAMPLE_BYTES);
    let middle = (text.len() - sample) / 2;
    let rights = &args[script_rights::typed(args).len()..];
    let samples = [0, middle, text.len() - sample].map(|at| &text[at..at + sample]);
    let parts = samples.into_iter().chain(rights.iter().map(|it| &it[..]));
    parts.fold(text.len() as u64, hash)
}

/// Goes on with a hash of the words of a key that have no digit. So `job:17` and `job:3f2a` are alike.
fn hash_without_ids(earlier: u64, key: &[u8]) -> u64 {
    let words = key[..key.len().min(SAMPLE_BYTES)].split(|byte| !byte.is_ascii_alphanumeric());
    let words = words.filter(|word| !word.iter().any(u8::is_ascii_digit));
    words.fold(earlier, hash)
}

impl CrossRangeCommands {
    /// Whether the commands can be a member: they are not too large, and no value of theirs was uploaded ahead.
    pub(crate) fn fit_batch(&self) -> bool {
        let args = self.commands.iter().flat_map(|one| &one.args);
        let fits = |one: &TxnCommand| {
            let scope = one.spec.map(|spec| spec.scope);
            !InternalCommand::is_reserved(&one.args[0]) && scope != Some(CommandScope::Keyspace)
        };
        self.commands.len() + self.request.watched.len() <= COMMANDS_MAX
            && args.map(Bytes::len).sum::<usize>() <= BYTES_MAX
            && self.commands.iter().all(fits)
    }

    /// Asks each range whether its watched keys are unchanged.
    pub(super) fn watches(&self, routes: &Routes) -> Vec<SubRequest> {
        let watched = &self.request.watched;
        let keys: Vec<Bytes> = watched.iter().map(|(key, _)| key.clone()).collect();
        let share = |of: Vec<u32>| Vec::from_iter(of.iter().map(|i| watched[*i as usize].clone()));
        let groups = gather::group_all(routes, &keys).into_iter();
        groups.map(|(_, of)| are_unchanged(&share(of))).collect()
    }

    /// What a sequencer needs to run the commands; `None` if it can't.
    pub(super) fn forwarded(&self) -> Option<ForwardedTxn> {
        let sent_as = SENT_AS.iter().position(|it| *it == self.request.sent_as)?;
        let origin = self.commands.first()?.origin;
        // A leader knows one author for a whole attempt.
        if self.request.author != 0 || !self.fit_batch() {
            return None;
        }
        let head = [
            sent_as as u8,
            origin.is_monitored.into(),
            origin.reports_misses.into(),
        ];
        let encode = |one: &TxnCommand| -> Bytes {
            let command = encode_command(one.protocol, one.db, &one.args);
            Bytes::from([&one.origin.seed.to_le_bytes()[..], &command].concat())
        };
        let commands = self.commands.iter().map(encode).collect();
        let mut args = exec::arguments(&self.request.watched, commands);
        args[0] = Bytes::copy_from_slice(&head);
        let named = |one: &TxnCommand| Some(spec::record_keys(one.spec?, one.db, &one.args));
        let named = self.commands.iter().filter_map(named).flatten();
        let watched = self.request.watched.iter().map(|(key, _)| key.clone());
        Some(ForwardedTxn {
            encoded: encode_command(self.request.protocol, Database::ZERO, &args),
            lock_keys: named.chain(watched).collect(),
        })
    }
}

/// The [decoder](rangekv_router::txn::sequencer::MemberDecoder) of Redis commands. Their scripts see the sequencer's time, so it grows from member
/// to member.
pub fn decode(encoded: &Bytes, unix_us: u64) -> Option<Box<dyn BatchMember>> {
    let whole = decode_command(encoded).ok()?;
    let [sent_as, is_monitored, reports_misses] = **whole.args.first()? else {
        return None;
    };
    let watched = exec::watched(&whole.args)?;
    let decode = |encoded: &Bytes| {
        let mut encoded = encoded.clone();
        let origin = TxnEvalInputs {
            unix_us,
            seed: encoded.try_get_u64_le().ok()?,
            author: 0,
            is_monitored: is_monitored != 0,
            reports_misses: reports_misses != 0,
        };
        let command = decode_command(&encoded).ok()?;
        let spec = spec::lookup(command.args.first()?);
        let spec = spec.filter(|spec| !exec::is_for_router(spec, &command.args));
        let is_whole = spec.is_none_or(|spec| spec.accepts(command.args.len()));
        let args = command.args.to_vec();
        is_whole.then(|| TxnCommand::new(command.protocol, command.db, spec, args, origin))
    };
    let commands = whole.args[2 + 2 * watched.len()..].iter().map(decode);
    let commands: Vec<TxnCommand> = commands.collect::<Option<_>>()?;
    commands.first()?;
    let request = ClientSubmission {
        frontend: None,
        protocol: whole.protocol,
        watched,
        sent_as: *SENT_AS.get(usize::from(sent_as))?,
        author: 0,
    };
    Some(Box::new(CrossRangeCommands::new(request, commands)))
}

impl BatchMember for CrossRangeCommands {
    fn begin_in_batch(&mut self) {
        self.reset(AttemptMode::Member);
    }

    /// These sub-requests take the place of the first command's own, and no command runs.
    fn begin_read(&mut self, sub_requests: &[SubRequest], routes: &Routes) -> Option<TxnNextStep> {
        let sub_request = |SubRequest { lock_keys, command }: &SubRequest| SubRequest {
            lock_keys: lock_keys.clone(),
            command: command.slice_ref(command_codec::split_author(command).1),
        };
        self.request.watched.is_empty().then(|| {
            self.reset(AttemptMode::Optimistic);
            self.current.at = self.commands.len();
            self.add(0, sub_requests.iter().map(sub_request).collect(), routes);
            self.send(true, routes)
        })
    }

    fn end_read(&mut self) -> Option<Vec<Bytes>> {
        let replies = std::mem::take(&mut self.commands[0].sub_replies);
        (!replies.iter().any(Bytes::is_empty)).then_some(replies)
    }

    /// The close likeness is the same script, command and number of arguments, and a like key and field. The loose one is the same
    /// script and command.
    fn fingerprints(&self, sub_request: &SubRequest) -> Option<[u64; 2]> {
        let command = &sub_request.command;
        let command =
            decode_command(&command.slice_ref(command_codec::split_author(command).1)).ok()?;
        let name = command.args.first()?;
        // The gateway reads the replies to its other internal commands as records, and trusts them.
        if InternalCommand::parse(name).is_some_and(|it| it != InternalCommand::Exec) {
            return None;
        }
        let waiting = self.commands.get(self.current.at);
        let script = waiting.filter(|one| one.plan() == Some(CrossRangePlan::Script));
        let script = script.map_or(0, |one| hash_of_script(&one.args));
        let loose = hash(script ^ u64::from(command.protocol.version()), name);
        let words = command.args[1..].iter().take(2);
        let words = (0..).zip(words.filter(|_| !InternalCommand::is_reserved(name)));
        let count = hash(loose, &command.args.len().to_le_bytes());
        // The argument behind the key may be a value, and those are not alike.
        let words = words.filter(|(at, word)| *at == 0 || word.len() <= 32);
        let close = words.fold(count, |all, (_, word)| hash_without_ids(all, word));
        Some([close, loose])
    }

    /// A counter goes on. So do the ids that a queue gives out, which are strings.
    fn extrapolate(&self, before: &Bytes, last: &Bytes) -> Bytes {
        let next = |before: i64, last: i64| {
            (0 < before && before < last).then(|| last.saturating_add(last - before))
        };
        let id = |reply: &Bytes| parse_int(&parse::bulk(reply)??);
        let counter = || Some(reply::int(next(parse::int(before)?, parse::int(last)?)?));
        let next_id = || next(id(before)?, id(last)?);
        let string = || Some(reply::bulk(next_id()?.to_string().as_bytes()));
        counter().or_else(string).unwrap_or_else(|| last.clone())
    }

    fn runs_alone(&self) -> bool {
        !matches!(self.request.sent_as, SubmissionMode::Pipeline(_))
    }
}
