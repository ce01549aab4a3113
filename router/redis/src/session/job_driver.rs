//! Hands responses and the time to the [jobs](super::jobs) of a connection, and carries out their [steps](JobStep).

use super::commands::transaction;
use super::jobs::blocking::BlockedWait;
use super::jobs::download::StringDownload;
use super::jobs::{CommandJob, JobContext, JobInput, JobStep};
use super::pipeline::{CommandStage, PendingCommand};
use super::{ClientHandle, Session, invalidations, router_error, token};
use bytes::Bytes;
use rangekv_model_redis::blocking::may_block;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::spec::{CommandFlags, CommandGroup};
use rangekv_proto::{RequestError, Response};
use rangekv_router::dispatch::CallOutcome;
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use rangekv_router::txn;
use std::sync::Arc;

impl Session {
    /// Takes in the response of a store, of another node, or of this process.
    pub fn on_response(
        &mut self,
        token: u64,
        answer: Response,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) {
        if token & (token::NODE_REQUEST | token::QUESTION) != 0 {
            return self.on_other(token, answer, now_ms, stores);
        }
        if matches!(&answer, Err(it) if *it == RequestError::AtWork || it.is_backpressure()) {
            // The commands behind it get more time as well.
            self.pipeline.renew_deadlines(now_ms);
        }
        if let Some(outcome) = self.calls.on_response(token, answer, now_ms, stores) {
            self.settle(outcome, now_ms, stores);
        }
    }

    /// Takes in a response that is not for the dispatcher.
    fn on_other(&mut self, token: u64, response: Response, now_ms: u64, stores: &dyn StoreSender) {
        if token & txn::run::TOKENS == txn::run::TOKENS {
            // The token does not name a command. Each transaction knows its own tokens.
            return self.each_holder(|session, number| {
                let heard = JobInput::Transaction(token, response.clone());
                session.hear(number, heard, now_ms, stores);
            });
        }
        let (number, place) = token::command(token, self.pipeline.first());
        if token & token::NODE_REQUEST != 0 {
            let reply = response.unwrap_or_else(|error| reply::error(&format!("ERR {error}")));
            if self.reads_functions(number) {
                return self.functions_read(number, reply, now_ms);
            }
            self.hear(number, JobInput::OwnNode { place, reply }, now_ms, stores);
        } else if place == invalidations::PLACE {
            self.on_redirect(token, Some(response), now_ms, stores);
        } else {
            let heard = JobInput::OtherNode { place, response };
            self.hear(number, heard, now_ms, stores);
        }
    }

    /// Takes in the outcome of a call.
    #[inline]
    pub(super) fn settle(&mut self, outcome: CallOutcome, now_ms: u64, stores: &dyn StoreSender) {
        let number = outcome.id.command;
        if self.is_arriving(number) {
            return self.chunk_ended(outcome);
        }
        self.hear(number, JobInput::Call(outcome), now_ms, stores);
    }

    /// Lets the jobs do what is due.
    #[inline]
    pub(super) fn poll_jobs(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        self.each_holder(|session, number| session.poll(number, now_ms, stores));
        while let Some(number) = self.pipeline.take_due(now_ms) {
            self.poll(number, now_ms, stores);
        }
    }

    /// Lets the job of one command do what is due.
    pub(super) fn poll(&mut self, number: u64, now_ms: u64, stores: &dyn StoreSender) {
        self.drive(number, now_ms, stores, |job, cx| job.on_timer(cx));
    }

    #[inline]
    fn hear(&mut self, number: u64, heard: JobInput, now_ms: u64, stores: &dyn StoreSender) {
        self.drive(number, now_ms, stores, |job, cx| job.on_response(heard, cx));
    }

    #[inline]
    fn each_holder(&mut self, mut visit: impl FnMut(&mut Self, u64)) {
        let mut from = 0;
        while let Some(number) = self.pipeline.holder_from(from) {
            visit(self, number);
            from = number + 1;
        }
    }

    /// Gives an input to a command's job. The input is dropped if the command has none, as when it has timed out.
    #[inline]
    fn drive(
        &mut self,
        number: u64,
        now_ms: u64,
        stores: &dyn StoreSender,
        input: impl FnOnce(&mut dyn CommandJob, &mut JobContext<'_>) -> JobStep,
    ) {
        let is_first = number == self.pipeline.first();
        let Some((command, job)) = self.pipeline.get_mut(number).and_then(|entry| entry.job())
        else {
            return;
        };
        let mut cx = JobContext {
            command,
            is_first,
            frontend: &self.frontend,
            client: &self.client,
            sink: &self.sink,
            calls: &mut self.calls,
            ending: &mut self.ending,
            replies: &mut self.output.buffer,
            now_ms,
            stores,
        };
        match input(job, &mut cx) {
            JobStep::Running => {}
            JobStep::Evaluated(answer) => {
                self.pipeline.note_progress(now_ms);
                self.evaluated(number, answer, now_ms);
            }
            JobStep::Members(count, answer) => self.answer_members(number, count, answer, now_ms),
            JobStep::Replies(replies) => self.set_replies(number, replies, now_ms),
            JobStep::OneByOne(count) => {
                self.pipeline.ungroup(number, count);
                self.pipeline.wait_again(number, now_ms);
            }
            JobStep::Reply(reply) => self.set_reply(number, reply, now_ms),
            JobStep::NodeReply(reply) => {
                self.discount_wait(number);
                self.pipeline.set_done(number, reply, now_ms);
            }
            JobStep::Stream(streamed) => {
                self.log_if_slow(number);
                self.pipeline
                    .set_stage(number, CommandStage::Streaming(streamed), now_ms);
            }
            JobStep::StartAgain => self.pipeline.wait_again(number, now_ms),
            JobStep::Woken => {
                self.pipeline.wait_again(number, now_ms);
                self.pipeline.renew_deadlines(now_ms);
            }
        }
        if !self.pubsub.early.is_empty() {
            self.take_early_messages();
        }
    }

    /// Takes in what ranges have answered to a whole command.
    #[inline]
    fn evaluated(&mut self, number: u64, answer: RangeAnswer, now_ms: u64) {
        let reply = match answer {
            RangeAnswer::Done(reply) => reply,
            RangeAnswer::Large(large) => {
                let stage = StringDownload::start_late(&self.pipeline, number, large);
                return self.pipeline.set_stage(number, stage, now_ms);
            }
            // Scripts that travel together may be answered in any order.
            RangeAnswer::WithMessages(messages, reply) if !self.pipeline.holds_back(number) => {
                self.pubsub.early.insert(number, messages);
                reply
            }
            answer => self.reply_in(answer),
        };
        let Some(command) = self.pipeline.command_mut(number) else {
            return;
        };
        match after_reply(command, reply, &self.client, self.ending.may_wait(), now_ms) {
            CommandStage::Done(reply) => self.set_reply(number, reply, now_ms),
            stage => self.pipeline.set_stage(number, stage, now_ms),
        }
    }

    /// Takes in what ranges have answered to a batch of `count` commands.
    fn answer_members(
        &mut self,
        first: u64,
        count: usize,
        answer: Result<RangeAnswer, RouterError>,
        now_ms: u64,
    ) {
        let replies = answer.and_then(|answer| {
            let replies = crate::reply::array(&self.reply_in(answer));
            let unreadable = || RouterError::ReplyLost("it can't be read".into());
            let complete = replies.filter(|it| it.len() == count);
            complete.ok_or_else(unreadable)
        });
        let replies = match replies {
            Ok(all) => all.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error); count],
        };
        self.set_replies(first, replies, now_ms);
    }

    /// Answers the commands from `first` on, which have run together.
    fn set_replies(&mut self, first: u64, replies: Vec<Result<Bytes, RouterError>>, now_ms: u64) {
        for (number, reply) in (first..).zip(replies) {
            let command = self.pipeline.command(number);
            let reads = || command.is_some_and(|it| it.spec.is_readonly());
            let reply = match reply {
                Ok(reply) => reply,
                // It can't be tried again: the commands behind it may have taken effect.
                Err(_) if reads() => {
                    router_error(&RouterError::Unavailable("the reply is lost".into()))
                }
                Err(error) => router_error(&error),
            };
            self.set_reply(number, reply, now_ms);
        }
    }

    /// Takes in the whole reply to an unanswered command.
    #[inline]
    pub(super) fn set_reply(&mut self, number: u64, reply: Bytes, now_ms: u64) {
        self.log_if_slow(number);
        self.pipeline.set_reply(number, reply, now_ms);
    }

    /// If this command may have waited at its client's request, times the commands behind it from now on, and returns true.
    #[inline]
    fn discount_wait(&mut self, number: u64) -> bool {
        let waits = self.pipeline.command(number).is_some_and(|it| {
            it.spec.flags.contains(CommandFlags::BLOCKING)
                && (it.spec.group == CommandGroup::Generic || may_block(it.spec, &it.args))
        });
        if waits {
            let now_us = self.telemetry.tally.turn_us;
            self.pipeline.begin_behind(number, now_us);
        }
        waits
    }

    #[inline]
    fn log_if_slow(&mut self, number: u64) {
        let waits = self.discount_wait(number);
        let Some(entry) = self.pipeline.get(number) else {
            return;
        };
        let args = || {
            let name = match entry.stage() {
                CommandStage::Running(job) => job.logged_as(),
                _ => None,
            };
            match (name, &entry.command) {
                (Some(name), _) => vec![Bytes::from_static(name.as_bytes())],
                (None, command) => command.iter().flat_map(|it| it.args.clone()).collect(),
            }
        };
        let now_us = self.telemetry.tally.turn_us;
        let began_us = if waits { now_us } else { entry.began_us };
        let took_us = now_us.saturating_sub(began_us);
        self.log_time(entry.context.db.number, args, took_us);
    }
}

/// The stage of a command to which ranges have given this reply.
#[inline]
pub(super) fn after_reply(
    command: &mut PendingCommand,
    reply: Bytes,
    client: &Arc<ClientHandle>,
    may_wait: bool,
    now_ms: u64,
) -> CommandStage {
    if transaction::is_finished_here(command.spec) {
        CommandStage::Answered(reply)
    } else if may_wait && BlockedWait::follows(command, &reply) {
        BlockedWait::start(command, client, Some(&reply), now_ms)
    } else {
        CommandStage::Done(reply)
    }
}
