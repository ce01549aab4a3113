//! Counters of a session. They are added to the frontend's counters once per batch of inputs, so a pipeline of a thousand
//! GETs costs one addition.
//!
//! A command's latency runs from the turn of the driver's loop that took it in, to the moment when its reply is in the
//! connection's buffer. The clock is read once per turn, and again at the end of a turn that has answered commands of
//! its own. Such commands run one after the other, so `INFO commandstats` divides the turn's time evenly among them.

use super::Session;
use super::pipeline::CommandContext;
use crate::metrics::{FrontendMetrics, RESP_ERRORS};
use crate::tenant_load::TenantLoads;
use bytes::Bytes;
use rangekv_model_redis::table::spec::{self, CommandSpec};

/// The counters of a session, which are added to the shared ones once per batch of inputs.
#[derive(Default)]
pub(super) struct SessionCounters {
    /// The connection's id, which selects the stripe of counters.
    stripe: u64,
    /// Index of the last command's name, and how many commands of that name came in a row.
    run: (usize, u64),
    /// Commands since the last [`flush`](Self::flush).
    commands: u64,
    /// Commands of all earlier flushes, and the number of those that had any.
    flushed: (u64, u64),
    /// Commands taken in and answered in this turn: the index of each name, and how many. Most turns have few names.
    fresh: Vec<(usize, u64)>,
    /// When this turn of the driver's loop began.
    pub turn_us: u64,
    /// The replies of this turn, for the counters of databases.
    replies: Vec<ReplyTally>,
}

/// Consecutive replies to commands of one database that were taken in together.
struct ReplyTally {
    db: u8,
    /// `None` = the commands may block, so their time says nothing.
    began_us: Option<u64>,
    count: u64,
    errors: u64,
}

impl SessionCounters {
    pub(super) fn new(connection: u64) -> Self {
        SessionCounters {
            stripe: connection,
            ..SessionCounters::default()
        }
    }

    /// Counts a command that was taken in, by its [`position`].
    pub(super) fn command(&mut self, index: usize, metrics: &FrontendMetrics) {
        self.commands += 1;
        if self.run.0 != index {
            self.end_run(metrics);
            self.run.0 = index;
        }
        self.run.1 += 1;
    }

    /// Counts the reply to a command that was taken in at `began_us`.
    pub(super) fn replied(
        &mut self,
        context: CommandContext,
        began_us: u64,
        reply: &[u8],
        metrics: &FrontendMetrics,
    ) {
        self.replied_in(context, began_us, reply);
        let command = context.command;
        if reply.first() == Some(&b'-') {
            let end = reply.iter().position(|b| matches!(b, b' ' | b'\r'));
            let kind = metrics.kind(&reply[1..end.unwrap_or(reply.len())]);
            metrics.stripe(self.stripe).error(kind);
            metrics.stripe(self.stripe).failed(command);
        }
        if began_us != self.turn_us {
            let took = self.turn_us.saturating_sub(began_us);
            metrics.stripe(self.stripe).answered(command, took, 1);
            metrics.stripe(self.stripe).took(command, took);
            return;
        }
        match self.fresh.iter_mut().find(|(name, _)| *name == command) {
            Some((_, count)) => *count += 1,
            None => self.fresh.push((command, 1)),
        }
    }

    /// Notes the same reply for the command's database.
    #[inline]
    fn replied_in(&mut self, context: CommandContext, began_us: u64, reply: &[u8]) {
        let row = spec::all().get(context.command);
        let is_timed = row.is_none_or(|it| !it.flags.contains(spec::CommandFlags::BLOCKING));
        let (db, began_us) = (context.db.number, is_timed.then_some(began_us));
        let errors = u64::from(reply.first() == Some(&b'-'));
        match self.replies.last_mut() {
            Some(last) if last.db == db && last.began_us == began_us => {
                last.count += 1;
                last.errors += errors;
            }
            _ => self.replies.push(ReplyTally {
                db,
                began_us,
                count: 1,
                errors,
            }),
        }
    }

    /// Adds the replies of a turn that ends at `now_us` to the counters of their databases.
    pub(super) fn count_databases(&mut self, now_us: u64, databases: &TenantLoads) {
        for it in self.replies.drain(..) {
            let took_us = it.began_us.map(|began_us| now_us.saturating_sub(began_us));
            databases.count(self.stripe, it.db.into(), it.count, it.errors, took_us);
        }
    }

    /// Whether [`end_turn`](Self::end_turn) has something to count, and so needs the time.
    pub(super) fn has_fresh(&self) -> bool {
        !self.fresh.is_empty()
    }

    /// Ends the turn, and counts the latencies of the commands that it has taken in and answered.
    pub(super) fn end_turn(&mut self, now_us: u64, metrics: &FrontendMetrics) {
        let took = now_us.saturating_sub(self.turn_us);
        let stripe = metrics.stripe(self.stripe);
        let all: u64 = self.fresh.iter().map(|(_, count)| count).sum();
        for (command, count) in self.fresh.drain(..) {
            stripe.answered(command, took, count);
            stripe.took(command, took * count / all);
        }
    }

    /// Adds the counts to the frontend's counters. Returns the number of commands.
    pub(super) fn flush(&mut self, metrics: &FrontendMetrics) -> u64 {
        self.end_run(metrics);
        self.flushed = self.pipelines();
        std::mem::take(&mut self.commands)
    }

    /// How many commands were taken in, and in how many batches.
    pub(super) fn pipelines(&self) -> (u64, u64) {
        let (commands, batches) = self.flushed;
        let has_more = self.commands > 0;
        (commands + self.commands, batches + u64::from(has_more))
    }

    fn end_run(&mut self, metrics: &FrontendMetrics) {
        let count = std::mem::take(&mut self.run.1);
        if count > 0 {
            metrics.stripe(self.stripe).requests(self.run.0, count);
        }
    }
}

impl Session {
    /// Answers a command without running it. An error counts as a refusal.
    pub(super) fn answer_instead(&mut self, context: CommandContext, reply: Bytes) {
        let mut command = context.command;
        if reply.first() == Some(&b'-') {
            let stripe = self.frontend.metrics.stripe(self.client.id);
            stripe.rejected(command);
            command = position(None);
        }
        self.push_reply(CommandContext { command, ..context }, reply);
    }
}

/// The counters of a Redis frontend.
pub(super) fn metrics() -> FrontendMetrics {
    let names = spec::all().iter().map(|spec| spec.name);
    FrontendMetrics::new(names.collect(), RESP_ERRORS)
}

/// Index of a command's counters; `None` = its name is unknown.
pub(super) fn position(spec: Option<&'static CommandSpec>) -> usize {
    spec.map_or(usize::MAX, index)
}

/// Position in the table of commands.
pub(super) fn index(spec: &'static CommandSpec) -> usize {
    let table = spec::all().as_ptr() as usize;
    let row = std::ptr::from_ref(spec) as usize;
    (row - table) / size_of::<CommandSpec>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::CommandStats;

    #[test]
    fn every_row_knows_its_position() {
        for (at, row) in spec::all().iter().enumerate() {
            assert_eq!(index(row), at, "{}", row.name);
        }
    }

    #[test]
    fn counts_by_name_kind_and_turn() {
        let metrics = metrics();
        let mut tally = SessionCounters::new(3);
        let (get, set) = (spec::lookup(b"GET"), spec::lookup(b"set"));
        tally.turn_us = 1_000;
        for spec in [get, get, set, None] {
            tally.command(position(spec), &metrics);
        }
        assert_eq!(tally.flush(&metrics), 4);
        let [of_get, of_set] = [get, set].map(|spec| CommandContext {
            db: Default::default(),
            protocol: Default::default(),
            muted: false,
            remembered: false,
            is_tracked: false,
            command: position(spec),
        });
        tally.replied(of_get, 1_000, b"$-1\r\n", &metrics);
        tally.replied(of_get, 1_000, b"$-1\r\n", &metrics);
        let wrong = b"-WRONGTYPE Operation against a key\r\n";
        tally.replied(of_set, 1_000, wrong, &metrics);
        assert!(tally.has_fresh());
        tally.end_turn(1_015, &metrics);
        tally.turn_us = 5_000;
        tally.replied(of_set, 1_000, b"+OK\r\n", &metrics);
        assert!(!tally.has_fresh());
        let snapshot = metrics.snapshot();
        assert_eq!(snapshot.requests, [("get", 2), ("set", 1), ("other", 1)]);
        assert_eq!(snapshot.errors[1], ("WRONGTYPE", 1));
        let outcome = |time_us, failed| CommandStats {
            time_us,
            rejected: 0,
            failed,
        };
        // Of the 15 microseconds of the first turn the GETs have two thirds.
        let expected = [outcome(10, 0), outcome(5 + 4_000, 1), outcome(0, 0)];
        assert_eq!(snapshot.outcomes, expected);
        assert_eq!(snapshot.latency_buckets.iter().sum::<u64>(), 4);
        assert_eq!(snapshot.latency_sum_us, 3 * 15 + 4_000);
    }
}
