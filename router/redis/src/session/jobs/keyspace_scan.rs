//! Commands over a whole keyspace (`KEYS`, `DBSIZE`, `RANDOMKEY`, `FLUSHDB`, `FLUSHALL`). They
//! visit the ranges of their database's span in key order, page by page. `SCAN` is in [`super::scan`], the last section of
//! `INFO` in [`super::info_keyspace`]. [`super::flush`] runs many scans at a time.
//!
//! A keyspace scan consists of its position (a record key) and the results so far. Each page is requested
//! from the range that holds the position at that moment, and the next page begins where it ended.
//! A split, merge or move during the scan changes which store is asked, never which keys the scan
//! has covered.
//!
//! In a transaction across ranges and in scripts, the pages are steps of the transaction ([`crate::cross_range`]).
//!
//! A keyspace scan is a barrier. So `FLUSHALL` removes what the connection
//! wrote before it, and nothing that the connection writes after it.

use super::flush::FlushJob;
use super::info_keyspace::KeyspaceCounts;
use super::scan::ScanCall;
use super::{CommandJob, JobContext, JobInput, JobStep};
use crate::reply as parse;
use crate::session::commands::info;
use crate::session::pipeline::{
    CommandContext, CommandStage, KeysUsed, PendingCommand, StartCondition,
};
use crate::session::{Session, router_error};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::internal::{InternalCommand, paging};
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout};
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::action::{KeyspaceCommand, RouterAction};
use rangekv_model_redis::table::spec::{CommandScope, CommandSpec};
use rangekv_router::cache::Routes;
use rangekv_router::dispatch::CallOutcome;
use rangekv_router::stores::StoreSender;
use std::ops::{ControlFlow, Range};

/// Most records that one page visits. Bounds how long the page occupies a worker.
const PAGE_RECORDS: u32 = 2_000;
/// As [`PAGE_RECORDS`], for scans through one slot. Most slots are small.
const SLOT_PAGE_RECORDS: u32 = 500;

/// Most bytes of a reply to `KEYS` in a transaction.
const KEYS_BYTES_MAX: usize = 64 << 20;

/// Pages of a scan that are evaluated on this thread before other connections get a turn.
const PAGES_PER_TURN: u32 = 4;

/// A keyspace scan in progress.
#[derive(Debug)]
pub(crate) struct KeyspaceScan {
    db: Database,
    protocol: RespVersion,
    /// Where the next page begins: a record key, or the start of a range.
    at: Bytes,
    /// Where the scan ends.
    end: Bytes,
    kind: KeyspaceScanOp,
}

#[derive(Debug)]
enum KeyspaceScanOp {
    /// With the number of keys so far.
    Count(i64),
    Keys {
        pattern: Bytes,
        count: usize,
        found: BytesMut,
        bytes_max: usize,
    },
    Flush {
        all: bool,
        /// Whether pages name the scan's end.
        names_end: bool,
    },
    Random {
        origin: Bytes,
        wrapped: bool,
    },
    Scan(ScanCall),
    Info(KeyspaceCounts),
    /// Lists or counts the keys of one slot.
    Slot {
        slot: u16,
        wanted: usize,
        /// Whether the keys are only counted.
        counts: bool,
        count: usize,
        found: Vec<Bytes>,
    },
}

/// The step that follows a page.
pub(crate) enum PageOutcome {
    /// Another page.
    Again,
    /// The command's reply.
    Reply(Bytes),
}

impl KeyspaceScan {
    /// Begins the command, or returns the error reply if its arguments are wrong.
    ///
    /// `seed` decides where `RANDOMKEY` looks. A reply of `KEYS` above `bytes_max` is refused.
    pub(crate) fn new(
        spec: &CommandSpec,
        args: &[Bytes],
        db: Database,
        protocol: RespVersion,
        seed: u64,
        bytes_max: usize,
    ) -> Result<Self, Bytes> {
        let Range { mut start, mut end } = db.span();
        let RouterAction::Keyspace(action) = spec.action else {
            let text = format!("ERR '{}' does not scan a keyspace", spec.name);
            return Err(reply::error(&text));
        };
        let kind = match action {
            KeyspaceCommand::DbSize => KeyspaceScanOp::Count(0),
            KeyspaceCommand::Keys => KeyspaceScanOp::Keys {
                pattern: paging::pattern(&args[1]),
                count: 0,
                found: BytesMut::new(),
                bytes_max,
            },
            KeyspaceCommand::FlushDb | KeyspaceCommand::FlushAll => {
                let is = |name: &[u8]| args.get(1).is_some_and(|a| a.eq_ignore_ascii_case(name));
                if args.len() > 2 || (args.len() == 2 && !is(b"sync") && !is(b"async")) {
                    return Err(CommandError::Syntax.to_reply());
                }
                let all = action == KeyspaceCommand::FlushAll;
                if all {
                    Range { start, end } = keys::all_databases();
                }
                KeyspaceScanOp::Flush {
                    all,
                    names_end: false,
                }
            }
            KeyspaceCommand::RandomKey => {
                start = db.slot_start((seed % u64::from(keys::SLOTS)) as u16);
                KeyspaceScanOp::Random {
                    origin: start.clone(),
                    wrapped: false,
                }
            }
            KeyspaceCommand::Scan => {
                let scan = ScanCall::new(db, args)?;
                start = scan.start();
                KeyspaceScanOp::Scan(scan)
            }
        };
        Ok(Self::over(start..end, kind, db, protocol))
    }

    fn over(span: Range<Bytes>, kind: KeyspaceScanOp, db: Database, protocol: RespVersion) -> Self {
        KeyspaceScan {
            db,
            protocol,
            at: span.start,
            end: span.end,
            kind,
        }
    }

    /// As [`new`](Self::new), for use within a cross-range transaction.
    pub fn in_transaction(
        spec: &CommandSpec,
        args: &[Bytes],
        db: Database,
        protocol: RespVersion,
        seed: u64,
    ) -> Result<Self, Bytes> {
        Self::new(spec, args, db, protocol, seed, KEYS_BYTES_MAX)
    }

    /// An `INFO` command with the section `keyspace`.
    pub fn info(metrics: KeyspaceCounts, layout: DatabaseLayout, protocol: RespVersion) -> Self {
        let kind = KeyspaceScanOp::Info(metrics);
        Self::over(keys::all_databases(), kind, layout.first(), protocol)
    }

    /// `CLUSTER COUNTKEYSINSLOT slot`, or `CLUSTER GETKEYSINSLOT slot wanted`.
    pub fn slot(slot: u16, wanted: Option<usize>, db: Database, protocol: RespVersion) -> Self {
        let kind = KeyspaceScanOp::Slot {
            slot,
            wanted: wanted.unwrap_or(usize::MAX),
            counts: wanted.is_none(),
            count: 0,
            found: Vec::new(),
        };
        Self::over(db.slot_span(slot), kind, db, protocol)
    }

    /// The command's name.
    pub fn name(&self) -> &'static str {
        match &self.kind {
            KeyspaceScanOp::Count(_) => "DBSIZE",
            KeyspaceScanOp::Keys { .. } => "KEYS",
            KeyspaceScanOp::Flush { all: false, .. } => "FLUSHDB",
            KeyspaceScanOp::Flush { all: true, .. } => "FLUSHALL",
            KeyspaceScanOp::Random { .. } => "RANDOMKEY",
            KeyspaceScanOp::Scan(_) => "SCAN",
            KeyspaceScanOp::Info(_) => "INFO",
            KeyspaceScanOp::Slot { .. } => "CLUSTER",
        }
    }

    /// Lets a `RANDOMKEY` begin at any of the known ranges of its database, if some of them begin inside a slot. A slot that fills ranges has
    /// most of the keys.
    fn spread_over(mut self, routes: &Routes, seed: u64) -> Self {
        if let KeyspaceScanOp::Random { origin, .. } = &mut self.kind {
            let (db, span) = (self.db, self.db.span());
            let ranges = routes.span(&span.start, &span.end);
            let starts = Vec::from_iter(ranges.iter().map(|it| (&it.range.start).max(&span.start)));
            if starts.iter().any(|it| **it > db.slot_start(db.slot_at(it))) {
                *origin = starts[(seed >> 32) as usize % starts.len()].clone();
                self.at = origin.clone();
            }
        }
        self
    }

    /// Where the next page begins. The range that holds this key is asked for the page.
    pub fn at(&self) -> &Bytes {
        &self.at
    }

    /// Lets a scan that removes keys end at `key`, and returns a scan through the rest. `None` if there is no rest.
    /// `key` lies behind the scan's position, or is empty.
    pub(crate) fn split_off(&mut self, key: &Bytes) -> Option<KeyspaceScan> {
        let KeyspaceScanOp::Flush { all, names_end } = &mut self.kind else {
            return None;
        };
        if key.is_empty() || *key >= self.end {
            return None;
        }
        let kind = KeyspaceScanOp::Flush {
            all: *all,
            names_end: std::mem::replace(names_end, true),
        };
        Some(KeyspaceScan {
            at: key.clone(),
            end: std::mem::replace(&mut self.end, key.clone()),
            kind,
            ..*self
        })
    }

    /// The next page's command, in the model's encoding.
    pub fn page(&self) -> Bytes {
        let page = |command: InternalCommand, records: u32, rest: &[Bytes]| {
            let first = [command.arg(), self.at.clone(), records.to_string().into()];
            [&first[..], rest].concat()
        };
        let keys = |records, pattern: &Bytes, kind: &Bytes| {
            let filters = [pattern.clone(), kind.clone()];
            page(InternalCommand::Keys, records, &filters)
        };
        let any = &Bytes::new();
        let args = match &self.kind {
            KeyspaceScanOp::Count(_) => page(InternalCommand::Count, PAGE_RECORDS, &[]),
            KeyspaceScanOp::Info(_) => {
                page(InternalCommand::Metrics, PAGE_RECORDS, &["HASHES".into()])
            }
            KeyspaceScanOp::Keys { pattern, .. } => keys(PAGE_RECORDS, pattern, any),
            KeyspaceScanOp::Flush { all, names_end } => {
                let mut args = page(InternalCommand::Flush, PAGE_RECORDS, &[]);
                if *all || *names_end {
                    args.push(if *all { "ALL" } else { "ONE" }.into());
                }
                args.extend(names_end.then(|| self.end.clone()));
                args
            }
            KeyspaceScanOp::Slot { wanted, .. } => {
                // Records behind the slot are read in vain.
                let wanted = u32::try_from(*wanted).unwrap_or(u32::MAX);
                keys(wanted.clamp(1, SLOT_PAGE_RECORDS), any, any)
            }
            KeyspaceScanOp::Random { .. } => vec![InternalCommand::Random.arg(), Bytes::new()],
            KeyspaceScanOp::Scan(scan) => keys(scan.page_records(), &scan.pattern, &scan.kind),
        };
        encode_command(RespVersion::Resp2, self.db, &args)
    }

    /// The most that a page may take, in milliseconds, if that is less than a command may take.
    pub fn time_budget_ms(&self) -> Option<u64> {
        match &self.kind {
            KeyspaceScanOp::Info(metrics) => metrics.time_budget_ms(),
            _ => None,
        }
    }

    /// The reply when a page failed with `error`.
    pub fn fail(&self, error: Bytes) -> Bytes {
        match &self.kind {
            KeyspaceScanOp::Info(metrics) => metrics.without(self.protocol).unwrap_or(error),
            _ => error,
        }
    }

    /// Takes in a page from a range that ends at `range_end`.
    pub fn on_page(&mut self, page: &Bytes, range_end: &Bytes) -> PageOutcome {
        if parse::is_error(page) {
            return PageOutcome::Reply(self.fail(page.clone()));
        }
        let unreadable = || reply::error("ERR a range answered with a page that can't be read");
        let outcome = self.take(page, range_end);
        outcome.unwrap_or_else(|| PageOutcome::Reply(unreadable()))
    }

    /// Returns `None` if the page does not have the requested shape.
    fn take(&mut self, page: &Bytes, range_end: &Bytes) -> Option<PageOutcome> {
        if matches!(self.kind, KeyspaceScanOp::Random { .. }) {
            return self.take_random(page, range_end);
        }
        let parts = parse::array(page)?;
        let [next, found] = &parts[..] else {
            return None;
        };
        let mut next = next_start(&parse::bulk(next)??, range_end, &self.end);
        match &mut self.kind {
            KeyspaceScanOp::Count(keys) => *keys += parse::int(found)?,
            KeyspaceScanOp::Flush { .. } => _ = parse::int(found)?,
            KeyspaceScanOp::Keys {
                count,
                found: bytes,
                bytes_max,
                ..
            } => {
                let elements = parse::array(found)?;
                *count += elements.len();
                for element in elements {
                    bytes.extend_from_slice(&element);
                }
                if bytes.len() > *bytes_max {
                    let text = format!("ERR the reply to KEYS exceeds {bytes_max} bytes; use SCAN");
                    return Some(PageOutcome::Reply(reply::error(&text)));
                }
            }
            KeyspaceScanOp::Scan(scan) => {
                let mut user_keys = Vec::new();
                for element in parse::array(found)? {
                    user_keys.push(parse::bulk(&element)??);
                }
                match scan.on_page(user_keys, next) {
                    ControlFlow::Break(reply) => return Some(PageOutcome::Reply(reply)),
                    ControlFlow::Continue(at) => next = Some(at),
                }
            }
            KeyspaceScanOp::Info(metrics) => {
                let numbers = parse::array(found)?;
                let numbers: Option<Vec<i64>> = numbers.iter().map(|n| parse::int(n)).collect();
                metrics.add(&numbers?)?;
                if metrics.is_enough() {
                    next = next
                        .map(|next| metrics.skip_rest(self.db.layout, &self.at, next))
                        .filter(|next| *next < self.end);
                }
            }
            KeyspaceScanOp::Slot {
                slot,
                wanted,
                counts,
                count,
                found: taken,
            } => {
                for element in parse::array(found)? {
                    let user_key = parse::bulk(&element)??;
                    if keys::slot(&user_key) != *slot {
                        next = None;
                        break;
                    }
                    *count += 1;
                    if !*counts && taken.len() < *wanted {
                        taken.push(user_key);
                    }
                }
                if *count >= *wanted {
                    next = None;
                }
            }
            KeyspaceScanOp::Random { .. } => return None,
        }
        if let Some(next) = next {
            self.at = next;
            return Some(PageOutcome::Again);
        }
        self.reply().map(PageOutcome::Reply)
    }

    /// Takes in what a range answered to `RANDOMKEY`: a key, that it has none, or that it must be asked again.
    fn take_random(&mut self, page: &Bytes, range_end: &Bytes) -> Option<PageOutcome> {
        let KeyspaceScanOp::Random { origin, wrapped } = &mut self.kind else {
            return None;
        };
        if parse::int(page).is_some() {
            return Some(PageOutcome::Again);
        }
        if parse::bulk(page)?.is_some() {
            return Some(PageOutcome::Reply(page.clone()));
        }
        let next = next_start(&Bytes::new(), range_end, &self.end);
        if *wrapped && next.as_ref().is_none_or(|next| *next > *origin) {
            return Some(PageOutcome::Reply(reply::nil(self.protocol)));
        }
        *wrapped |= next.is_none();
        self.at = next.unwrap_or_else(|| self.db.slot_start(0));
        Some(PageOutcome::Again)
    }

    /// The reply at the end of the scan; `None` if the last page gives it.
    fn reply(&self) -> Option<Bytes> {
        Some(match &self.kind {
            KeyspaceScanOp::Count(keys) => reply::int(*keys),
            KeyspaceScanOp::Keys { count, found, .. } => {
                let mut whole = BytesMut::with_capacity(found.len() + 16);
                whole.extend_from_slice(format!("*{count}\r\n").as_bytes());
                whole.extend_from_slice(found);
                whole.freeze()
            }
            KeyspaceScanOp::Flush { .. } => reply::ok(),
            KeyspaceScanOp::Info(metrics) => metrics.reply(self.protocol),
            KeyspaceScanOp::Slot { counts, count, .. } if *counts => reply::int(*count as i64),
            KeyspaceScanOp::Slot { found, .. } => {
                let mut reply = ReplyWriter::new(self.protocol);
                reply.bulks(found);
                reply.finish()
            }
            KeyspaceScanOp::Random { .. } | KeyspaceScanOp::Scan(_) => return None,
        })
    }
}

/// The job of a keyspace scan that only reads.
pub(crate) struct KeyspaceScanJob {
    scan: KeyspaceScan,
    /// The next page is to be requested.
    is_due: bool,
}

impl KeyspaceScanJob {
    /// Starts a command of `CommandScope::Keyspace`, or `INFO`.
    pub(crate) fn start(
        session: &mut Session,
        command: &PendingCommand,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        if !session.may_start(command, StartCondition::AllCalls) {
            return CommandStage::Waiting;
        }
        let (args, CommandContext { db, protocol, .. }) = (&command.args, command.context);
        let scan = if command.spec.scope == CommandScope::Keyspace {
            let bytes_max = session.frontend.config.keys_reply_bytes_max;
            let seed = session.next_seed();
            KeyspaceScan::new(command.spec, args, db, protocol, seed, bytes_max)
                .map(|scan| scan.spread_over(session.calls.routes(), seed))
        } else {
            let insists = info::names(args, info::KEYSPACE);
            let mut metrics = KeyspaceCounts::new(insists, session.info_text(args, db));
            metrics.visible = session.visible_databases(args);
            Ok(KeyspaceScan::info(metrics, db.layout, protocol))
        };
        match scan {
            Ok(scan) => KeyspaceScanJob::start_with(session, command, scan, stores),
            Err(error) => CommandStage::Done(error),
        }
    }

    /// Starts a command that is carried out by this scan.
    pub(crate) fn start_with(
        session: &mut Session,
        command: &PendingCommand,
        scan: KeyspaceScan,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        if !session.may_start(command, StartCondition::AllCalls) {
            return CommandStage::Waiting;
        }
        if let KeyspaceScanOp::Flush { all, .. } = scan.kind {
            session.tell_flushed((!all).then_some(scan.db.number), stores);
            return CommandStage::running(FlushJob::new(scan));
        }
        CommandStage::running(KeyspaceScanJob { scan, is_due: true })
    }

    fn on_page(&mut self, outcome: CallOutcome) -> JobStep {
        let page = outcome.result;
        match page.map(|page| self.scan.on_page(&page, &outcome.range_end)) {
            Ok(PageOutcome::Again) => {
                self.is_due = true;
                JobStep::Running
            }
            Ok(PageOutcome::Reply(reply)) => JobStep::Reply(reply),
            Err(error) => JobStep::Reply(self.scan.fail(router_error(&error))),
        }
    }
}

impl CommandJob for KeyspaceScanJob {
    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, heard: JobInput, _: &mut JobContext<'_>) -> JobStep {
        match heard {
            JobInput::Call(outcome) => self.on_page(outcome),
            _ => JobStep::Running,
        }
    }

    fn next_timer(&self, _is_first: bool) -> Option<u64> {
        self.is_due.then_some(0)
    }

    /// Requests pages until a request is unanswered, the scan is over, or other connections are due.
    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        for _ in 0..PAGES_PER_TURN {
            if !std::mem::take(&mut self.is_due) {
                break;
            }
            let most_ms = cx.frontend.config.deadline_ms;
            let deadline_ms =
                cx.now_ms + self.scan.time_budget_ms().unwrap_or(most_ms).min(most_ms);
            let outcome = cx.read_page(self.scan.at().clone(), self.scan.page(), deadline_ms);
            match outcome.map(|outcome| self.on_page(outcome)) {
                None | Some(JobStep::Running) => {}
                Some(step) => return step,
            }
        }
        JobStep::Running
    }

    fn logged_as(&self) -> Option<&'static str> {
        Some(self.scan.name())
    }
}

/// Where a scan goes on after a page: within the range, at the range's end, or not at all.
fn next_start(next: &Bytes, range_end: &Bytes, end: &Bytes) -> Option<Bytes> {
    let at = if next.is_empty() { range_end } else { next };
    (!at.is_empty() && at < end).then(|| at.clone())
}
