//! `FLUSHDB` and `FLUSHALL` outside of transactions: a [keyspace scan](super::keyspace_scan) for each range, many at a time.
//!
//! The command begins as one scan. Before a scan asks for a page, it hands the keys behind that range to a new scan.
//!
//! Invariants:
//! - The scans' spans are disjoint, and each page names the end of its span. So no key is removed twice, even if
//!   ranges merge meanwhile.
//! - The reply waits for all pages that were asked for. So it never precedes a removal, unless it is `UNKNOWN`.

use super::keyspace_scan::{KeyspaceScan, PageOutcome};
use super::{CommandJob, JobContext, JobInput, JobStep, page_call};
use crate::reply::is_error;
use crate::session::pipeline::KeysUsed;
use crate::session::router_error;
use bytes::Bytes;
use rangekv_model_redis::reply;
use rangekv_router::dispatch::CallOutcome;
use rangekv_router::retry::RouterError;
use std::collections::{BTreeMap, VecDeque};

/// Pages under way at the same time.
const PAGES_MAX: usize = 64;

/// A `FLUSHDB` or `FLUSHALL` in progress.
#[derive(Default)]
pub(crate) struct FlushJob {
    /// The command's name.
    name: &'static str,
    /// A page has arrived, so more may be asked for.
    may_ask: bool,
    /// Scans whose next page is to be asked for.
    due: VecDeque<KeyspaceScan>,
    /// Scans that wait for a page, by the `part` of their call's id.
    asked: BTreeMap<u32, KeyspaceScan>,
    calls: u32,
    may_have_removed: bool,
    /// The first failure: a range's error reply, or why there was no reply. No further page is asked for after it.
    failure: Option<Result<Bytes, RouterError>>,
}

impl FlushJob {
    /// Carries out `scan`.
    pub fn new(scan: KeyspaceScan) -> Self {
        FlushJob {
            name: scan.name(),
            may_ask: true,
            due: [scan].into(),
            ..FlushJob::default()
        }
    }

    /// Asks for the pages that are due, at most one of each range.
    fn ask(&mut self, cx: &mut JobContext<'_>) {
        let (command, calls) = (cx.command.number, &mut *cx.calls);
        let deadline_ms = cx.now_ms + cx.frontend.config.deadline_ms;
        calls.refresh();
        let mut later = VecDeque::new();
        while self.failure.is_none() && self.asked.len() < PAGES_MAX {
            let Some(mut scan) = self.due.pop_front() else {
                break;
            };
            let route = calls.lookup(scan.at());
            let range = route.as_ref().map(|route| &route.range);
            if !calls.is_clear(range) {
                later.push_back(scan);
                continue;
            }
            if let Some(range) = range {
                self.due.extend(scan.split_off(&range.end));
            }
            self.calls = self.calls.wrapping_add(1);
            let part = self.calls;
            let (key, page) = (scan.at().clone(), scan.page());
            let call = page_call(command, part, key, false, page, deadline_ms);
            self.asked.insert(part, scan);
            // Only reads are answered at once.
            calls.start(call, route, cx.now_ms, cx.stores);
        }
        self.due.append(&mut later);
    }

    /// Takes in the outcome of a call. Returns the command's reply, if
    /// this was the last one.
    fn on_page(&mut self, outcome: CallOutcome) -> Option<Bytes> {
        let mut scan = self.asked.remove(&outcome.id.part)?;
        let page = outcome.result;
        match page.map(|page| scan.on_page(&page, &outcome.range_end)) {
            Ok(PageOutcome::Reply(error)) if is_error(&error) => {
                self.failure.get_or_insert(Ok(error));
            }
            Ok(after) => {
                self.may_have_removed = true;
                self.due
                    .extend(matches!(after, PageOutcome::Again).then_some(scan));
            }
            Err(error) => {
                self.may_have_removed |= error.may_have_effect();
                self.failure.get_or_insert(Err(error));
            }
        }
        if !self.asked.is_empty() {
            return None;
        }
        let why = match &self.failure {
            None => return self.due.is_empty().then(reply::ok),
            Some(Ok(error)) if !self.may_have_removed => return Some(error.clone()),
            Some(Err(error)) if !self.may_have_removed => return Some(router_error(error)),
            Some(Ok(error)) => String::from_utf8_lossy(error[1..].trim_ascii()).into_owned(),
            Some(Err(error)) => error.to_string(),
        };
        let why = format!("some of the keys may be deleted; {why}");
        Some(router_error(&RouterError::OutcomeUnknown(why)))
    }
}

impl CommandJob for FlushJob {
    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, heard: JobInput, _: &mut JobContext<'_>) -> JobStep {
        let JobInput::Call(outcome) = heard else {
            return JobStep::Running;
        };
        self.may_ask = true;
        let reply = self.on_page(outcome);
        reply.map_or(JobStep::Running, JobStep::Reply)
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        self.may_ask.then_some(0)
    }

    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        if std::mem::take(&mut self.may_ask) {
            self.ask(cx);
        }
        JobStep::Running
    }

    fn logged_as(&self) -> Option<&'static str> {
        Some(self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_redis::command_codec::RespVersion;
    use rangekv_model_redis::layout::keys::Database;
    use rangekv_model_redis::table::spec;
    use rangekv_router::dispatch::CallId;

    /// The first word of the reply after two pages with these results.
    fn reply_after(
        first: Result<&'static str, RouterError>,
        second: Result<&'static str, RouterError>,
    ) -> String {
        let args = [Bytes::from("FLUSHALL")];
        let spec = spec::lookup(&args[0]).unwrap();
        let scan = || {
            KeyspaceScan::in_transaction(spec, &args, Database::new(0), RespVersion::Resp2, 0)
                .unwrap()
        };
        let mut flush = FlushJob::new(scan());
        flush.asked.extend([(1, scan()), (2, scan())]);
        let outcome = |part, result: Result<&'static str, _>| CallOutcome {
            id: CallId { command: 0, part },
            result: result.map(Bytes::from),
            range_end: Bytes::new(),
        };
        assert_eq!(flush.on_page(outcome(2, second)), None, "one is open");
        let reply = flush.on_page(outcome(1, first)).unwrap();
        let text = String::from_utf8_lossy(&reply);
        text.split(' ').next().unwrap().to_owned()
    }

    #[test]
    fn only_flushall_leaves_the_span_of_its_database() {
        let db = Database::new(3);
        for (name, span) in [
            ("FLUSHDB", db.span()),
            (
                "FLUSHALL",
                rangekv_model_redis::layout::keys::all_databases(),
            ),
        ] {
            let args = [Bytes::from(name)];
            let spec = spec::lookup(&args[0]).unwrap();
            let mut scan =
                KeyspaceScan::in_transaction(spec, &args, db, RespVersion::Resp2, 0).unwrap();
            assert_eq!(*scan.at(), span.start);
            assert!(scan.split_off(&span.end).is_none());
            assert_eq!(scan.split_off(&db.span().end).is_some(), name == "FLUSHALL");
        }
    }

    #[test]
    fn a_failure_waits_for_the_other_pages_and_says_if_they_had_an_effect() {
        let down = || RouterError::Unavailable("no leader".into());
        let unknown = || RouterError::OutcomeUnknown("no answer".into());
        let done = || Ok("*2\r\n$0\r\n\r\n:1\r\n");
        assert_eq!(reply_after(Err(down()), Err(down())), "-CLUSTERDOWN");
        assert_eq!(reply_after(Err(down()), Ok("-ERR no\r\n")), "-ERR");
        assert_eq!(reply_after(Err(unknown()), Err(down())), "-UNKNOWN");
        assert_eq!(reply_after(done(), Err(down())), "-UNKNOWN");
        assert_eq!(reply_after(done(), Ok("-ERR no\r\n")), "-UNKNOWN");
    }
}
