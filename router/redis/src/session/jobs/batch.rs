//! The job of pipelined commands whose keys lie in several ranges: they run as one transaction, and so keep their order.
//!
//! A command may start only when earlier ones to other ranges are answered (pipeline-in-order). One by one, a pipeline would take a
//! round of replication for each command. So the first waiting command takes those behind it along. Its job holds them back
//! meanwhile, and ends with the replies of all *members*.
//!
//! A pipeline is no transaction, so a batch never waits and never decides a member's fate (members-fail-alone):
//! - If another transaction holds a key, the batch has no effect. The door remembers the key as contended, and forms batches without
//!   it. The member that has the key goes alone, and waits at its leader.
//! - After any other failure without effect, the members go one by one.

use super::cross_range::origin;
use super::{Job, JobContext, JobInput, Step};
use crate::cross_range::{Commands, Member};
use crate::session::pipeline::{Holds, KeysUsed, Pending, Stage};
use crate::session::Session;
use bytes::Bytes;
use rangekv_model_redis::answer::Answer;
use rangekv_model_redis::internal::Internal;
use rangekv_model_redis::script;
use rangekv_model_redis::table::action::Action;
use rangekv_model_redis::table::plan::Plan;
use rangekv_model_redis::table::spec::{self, Flags};
use rangekv_proto::RangeId;
use rangekv_router::txn::run::Ended;
use rangekv_router::txn::{Failure, Run};

/// The most members of a batch, and the most bytes of their arguments.
const MEMBERS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;
/// Commands that change their range less often are cheaper one range after the other.
const RANGE_CHANGES_MIN: usize = 2;

/// See the module's documentation.
pub(crate) struct Batch {
    run: Run,
    members: usize,
    /// The record keys that the members name.
    keys: Vec<Bytes>,
}

impl Batch {
    /// The job for the next waiting command and those behind it, if they are worth one. It begins with its first timer.
    pub(crate) fn start(session: &mut Session, first: u64, now_ms: u64) -> Option<Stage> {
        let may_batch = session.door.config.orders_pipelines
            && session.calls.is_idle()
            && session.pipeline.may_be_grouped(first)
            && first >= session.login.outdated_below
            && !session.door.pubsub.pause.is_on();
        if !may_batch {
            return None;
        }
        session.calls.refresh();
        let (mut keys, mut bytes, mut commands) = (Vec::new(), 0, Vec::new());
        let (mut last_range, mut range_changes, mut last_write) = (None, 0, None);
        for command in session.pipeline.waiting_from(first).take(MEMBERS_MAX) {
            bytes += command.args.iter().map(Bytes::len).sum::<usize>();
            let placed = (bytes <= BYTES_MAX).then(|| place(session, command, now_ms));
            let Some((range, own_keys)) = placed.flatten() else {
                break;
            };
            range_changes += usize::from(last_range.replace(range).is_some_and(|it| it != range));
            if !command.spec.is_readonly() {
                last_write = own_keys.first().cloned();
            }
            keys.extend(own_keys);
            commands.push(command);
        }
        if range_changes < RANGE_CHANGES_MIN {
            return None;
        }
        let member = |command: &&Pending| Member {
            protocol: command.context.protocol,
            db: command.context.db,
            spec: command.spec,
            args: command.args.clone(),
        };
        let (door, members) = (&session.door, commands.len());
        let origin = origin(session, first);
        let work = Commands::batch(door.clone(), commands.iter().map(member).collect(), origin);
        // If a range does not answer, the members before its first one still have time.
        let deadline_ms = now_ms + door.config.deadline_ms / 2;
        let mut run = Run::new(door.transactions.clone(), Box::new(work), deadline_ms);
        run.trace(session.calls.mark(first));
        session.last_write = last_write.or(session.last_write.take());
        Some(Stage::running(Batch { run, members, keys }))
    }

    fn step(&self, ended: Option<Ended>, cx: &mut JobContext<'_>) -> Step {
        let Some(ended) = ended else {
            return Step::Running;
        };
        cx.calls.note_asked(cx.command.number, self.run.asked());
        match ended {
            Ok(replies) => Step::Members(self.members, Ok(Answer::decode(replies))),
            Err(Failure::Door(error)) if error.may_have_effect() => {
                Step::Members(self.members, Err(error))
            }
            Err(Failure::Conflict(unit)) if self.keys.contains(&unit) => Step::StartAgain,
            Err(Failure::Conflict(_) | Failure::Door(_)) => Step::OneByOne(self.members),
        }
    }
}

/// The range of a command's first key, and its record keys. `None` if it can't be a member.
fn place(session: &Session, command: &Pending, now_ms: u64) -> Option<(RangeId, Vec<Bytes>)> {
    let Pending {
        spec,
        args,
        context,
        ..
    } = command;
    let is_plain = matches!(spec.action, Action::Forward | Action::Get)
        && !spec.flags.contains(Flags::BLOCKING)
        && !spec.is_sort()
        && !script::calls_function(&args[0])
        // Its value was uploaded ahead.
        && !Internal::is_reserved(&args[0])
        && !context.is_tracked
        && command.state.is_none();
    let keys = is_plain.then(|| spec::record_keys(spec, context.db, args))?;
    let routes = session.calls.routes();
    let range = &routes.lookup(keys.first()?)?.range;
    let fits = |key: &Bytes| {
        let is_placed =
            range.contains(key) || spec.plan != Plan::Script && routes.lookup(key).is_some();
        is_placed
            && !session
                .door
                .transactions
                .conflicts
                .is_contended(key, now_ms)
    };
    keys.iter().all(fits).then_some((range.id, keys))
}

impl Job for Batch {
    fn holds(&self) -> Holds {
        Holds::AllCommands
    }

    fn uses(&self) -> KeysUsed {
        KeysUsed::AnyKey
    }

    fn on_response(&mut self, heard: JobInput, cx: &mut JobContext<'_>) -> Step {
        let JobInput::Transaction(token, response) = heard else {
            return Step::Running;
        };
        let ended = self.run.on_response(token, response, cx.io());
        self.step(ended, cx)
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        Some(self.run.next_timer())
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> Step {
        let ended = self.run.on_timer(cx.io());
        self.step(ended, cx)
    }
}
