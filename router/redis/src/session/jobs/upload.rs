//! Large values on their way in: sent to their range while they arrive, see [`upload`].
//!
//! The connection keeps only those chunks of a value that its range has not confirmed. When the whole command has
//! arrived, it is executed like any other, with references in place of its large values.
//!
//! - The chunks of a value are sent in order, several at a time. If the range did not take or did not confirm a chunk, it
//!   is sent again, with all chunks behind it. A chunk that arrives twice changes nothing.
//! - A command that is too long, and that can't be sent in chunks, is read to its end and refused. If the connection
//!   were closed in the middle, a client that is still writing would not see the error.
//!
//! Invariant: while a value arrives, no other command is taken in. So the calls of its chunks carry the number that the
//! command will have, and all of them have ended when the command is executed.

use super::page_call;
use crate::reply as parse;
use crate::resp::{ParseStep, Parser, ProtocolError};
use crate::session::{Session, counters, router_error};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::upload::{self, UploadReference};
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::spec;
use rangekv_router::dispatch::CallOutcome;
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use std::collections::VecDeque;

/// Most chunks of a value that are kept until they are confirmed.
const CHUNKS_MAX: usize = 16;
/// How often in a row sending chunks may fail. Each attempt may take as long as a command.
const FAILURES_MAX: u32 = 2;

/// The state of the large values that a connection is receiving.
#[derive(Default)]
pub(crate) struct UploadState {
    /// Large values of the command that is being received.
    pub uploads: Option<Box<Uploads>>,
    /// No bytes had been received behind the last command when it was taken in.
    pub is_last_received: bool,
    /// Bytes have come in this turn.
    pub has_received: bool,
}

/// The large values of a command that is arriving.
#[derive(Default)]
pub(crate) struct Uploads {
    /// References to the complete values, by their positions among the arguments.
    complete: Vec<(usize, UploadReference)>,
    arriving: Option<PartialUpload>,
    /// Why the command will not be executed. The rest of it is read and discarded.
    refusal: Option<Bytes>,
}

#[derive(Default)]
struct PartialUpload {
    position: usize,
    key: Bytes,
    /// Record key of `key`.
    record: Bytes,
    /// Bytes that the client has yet to send.
    missing: usize,
    /// The last bytes received, fewer than a chunk.
    gathered: BytesMut,
    /// Chunks that are not confirmed. The first begins at `upload.length`.
    chunks: VecDeque<Bytes>,
    /// How many of `chunks` have been sent.
    sent: usize,
    /// Calls that have not ended.
    in_flight: usize,
    calls: u32,
    /// Reference to the confirmed bytes; `None` before the first chunk is confirmed.
    upload: Option<UploadReference>,
    failures: u32,
}

impl PartialUpload {
    fn take_in(&mut self, bytes: &[u8], chunk_bytes: usize) {
        self.missing -= bytes.len();
        self.gathered.extend_from_slice(bytes);
        while self.gathered.len() >= chunk_bytes || self.missing == 0 && !self.gathered.is_empty() {
            let length = self.gathered.len().min(chunk_bytes);
            self.chunks
                .push_back(self.gathered.split_to(length).freeze());
        }
    }

    fn confirmed(&self) -> u64 {
        self.upload.map_or(0, |upload| upload.length)
    }

    /// Takes in the end of a call: how much of the value the range has, or why that is unknown.
    fn ended(&mut self, result: Result<UploadReference, RouterError>) -> Result<(), RouterError> {
        self.in_flight -= 1;
        match result {
            Ok(upload) => {
                let mut confirmed = self.confirmed();
                let fits = |confirmed, part: &Bytes| confirmed + part.len() as u64 <= upload.length;
                while let Some(part) = self.chunks.pop_front_if(|it| fits(confirmed, it)) {
                    confirmed += part.len() as u64;
                    self.sent = self.sent.saturating_sub(1);
                    self.failures = 0;
                }
                self.upload = Some(UploadReference {
                    length: confirmed,
                    ..upload
                });
            }
            // The chunk may still be written, but that has no effect.
            Err(RouterError::OutcomeUnknown(why) | RouterError::ReplyLost(why))
                if self.failures >= FAILURES_MAX =>
            {
                return Err(RouterError::Unavailable(why));
            }
            Err(error) if self.failures >= FAILURES_MAX => return Err(error),
            Err(_) => {}
        }
        if self.in_flight == 0 && self.sent > 0 {
            self.failures += 1;
            self.sent = 0;
        }
        Ok(())
    }
}

impl UploadState {
    /// Whether more bytes can be taken in.
    #[inline]
    pub(crate) fn admits(&self) -> bool {
        self.uploads.as_ref().is_none_or(|it| match &it.arriving {
            None => true,
            Some(arriving) if arriving.missing == 0 => false,
            Some(arriving) => it.refusal.is_some() || arriving.chunks.len() < CHUNKS_MAX,
        })
    }
}

impl Uploads {
    /// Ends the arriving value if it is complete.
    fn end_complete(&mut self) {
        let refused = self.refusal.is_some();
        let is_complete = |arriving: &mut PartialUpload| {
            arriving.missing == 0
                && arriving.in_flight == 0
                && (refused || arriving.chunks.is_empty())
        };
        if let Some(arriving) = self.arriving.take_if(is_complete) {
            let upload = arriving.upload.map(|upload| (arriving.position, upload));
            self.complete.extend(upload);
        }
    }
}

impl Session {
    /// Takes in that bytes have come. As in Redis, a client is not idle while a long command arrives.
    pub fn note_received(&mut self) {
        self.input.has_received = true;
    }

    /// Bytes of the arriving value that its range has not confirmed.
    #[inline]
    pub(crate) fn upload_bytes(&self) -> usize {
        let uploads = self.input.uploads.as_ref();
        let arriving = uploads.and_then(|it| it.arriving.as_ref());
        arriving.map_or(0, |it| {
            it.gathered.len() + it.chunks.iter().map(Bytes::len).sum::<usize>()
        })
    }

    /// Executes the commands that were received, as far as they may be taken in now. Returns
    /// whether more may be taken in.
    pub fn take_in(
        &mut self,
        parser: &mut Parser,
        buffer: &mut BytesMut,
        args: &mut Vec<Bytes>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> bool {
        // The connection leaves the limiter's queue even if it has no room for a command, or it would hold up the others.
        if self.is_throttled() && !self.is_admitted(now_ms) {
            return false;
        }
        while self.accepts_more() {
            self.follow_users();
            parser.set_unauthenticated(self.is_unauthenticated());
            let unparsed = buffer.len();
            // A command whose last value was uploaded may end without another byte.
            if self.throttle.is_some()
                && (unparsed > 0 || self.input.uploads.is_some())
                && !self.is_admitted(now_ms)
            {
                return false;
            }
            let parsed = parser.step(buffer, args);
            if let Some(throttle) = &mut self.throttle {
                throttle.parsed_bytes += unparsed.saturating_sub(buffer.len());
                if !matches!(parsed, Ok(ParseStep::Nothing)) {
                    throttle.credit = throttle.credit.saturating_sub(1);
                }
            }
            match parsed {
                Ok(ParseStep::Command) if self.input.uploads.is_some() => {
                    self.execute_uploaded(args, now_ms, stores);
                }
                Ok(ParseStep::Command) => {
                    self.input.is_last_received = buffer.is_empty();
                    self.execute(args, now_ms, stores);
                }
                Ok(ParseStep::Nothing) => return true,
                Ok(ParseStep::Large) if self.await_users(now_ms) => {}
                Ok(ParseStep::Large) => self.begin_large(parser, buffer),
                Ok(ParseStep::Chunk(bytes)) => self.on_chunk(&bytes, now_ms, stores),
                Err(error) => {
                    if matches!(error, ProtocolError::RequestTooBig(_)) {
                        self.frontend.clients.counts.lock().too_long += 1;
                    }
                    self.close(Some(&error.to_string()));
                }
            }
        }
        false
    }

    /// Decides how a large argument is taken.
    #[cold]
    fn begin_large(&mut self, parser: &mut Parser, buffer: &mut BytesMut) {
        let can = self.transaction.queued().is_none();
        let Some((length, position, spec, key)) =
            parser.offer(buffer).map(|(length, mut arguments)| {
                let position = arguments.len();
                let spec = arguments.next().and_then(spec::lookup);
                let key_at = spec.and_then(|spec| upload::key_of_value(spec.name, position));
                let key = key_at.and_then(|at| arguments.nth(at - 1));
                let key = key.filter(|key| can && key.len() <= upload::KEY_BYTES_MAX);
                (length, position, spec, key.map(Bytes::copy_from_slice))
            })
        else {
            return;
        };
        let refused = |uploads: &Uploads| uploads.refusal.is_some();
        let refused = self.input.uploads.as_deref().is_some_and(refused);
        if key.is_none() && parser.can_take_whole() && !refused {
            // This can't fail: it was checked above.
            return parser.take_whole().unwrap_or_default();
        }
        // The value is written to its range before the whole command can be checked.
        let checked = spec.zip(key.clone()).filter(|_| !refused);
        let denied = checked.and_then(|(spec, key)| {
            let args = [spec.name.into(), key];
            self.not_allowed(spec, self.state.db.number, &args)
                .or_else(|| self.out_of_memory(self.state.db, spec, &args))
        });
        let uploads = self.input.uploads.get_or_insert_default();
        uploads.refusal = uploads.refusal.take().or(denied);
        if key.is_none() && uploads.refusal.is_none() {
            uploads.refusal = Some(reply::error(&format!(
                "ERR the command has more than {} bytes. Only SET, SETNX, SETEX, PSETEX, GETSET, MSET and MSETNX take \
                 longer values, outside of MULTI and for keys of up to {} bytes",
                self.frontend.config.limits.request_bytes_max,
                upload::KEY_BYTES_MAX,
            )));
        }
        let key = key.unwrap_or_default();
        uploads.arriving = Some(PartialUpload {
            position,
            record: keys::record_key(self.state.db, &key),
            key,
            missing: length,
            ..PartialUpload::default()
        });
        parser.take_in_chunks(buffer);
    }

    fn on_chunk(&mut self, bytes: &[u8], now_ms: u64, stores: &dyn StoreSender) {
        let Some(uploads) = &mut self.input.uploads else {
            return;
        };
        if let Some(arriving) = &mut uploads.arriving {
            match uploads.refusal {
                None => arriving.take_in(bytes, self.frontend.config.upload_chunk_bytes),
                Some(_) => arriving.missing -= bytes.len(),
            }
        }
        uploads.end_complete();
        self.send_chunks(now_ms, stores);
    }

    /// Sends the chunks that have not been sent, or must be sent again.
    pub(crate) fn send_chunks(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        // Otherwise the waiting commands would have to wait for the chunks, too.
        let number = self.pipeline.next_number();
        if !self.pipeline.is_next(number) {
            return;
        }
        let uploads = self.input.uploads.as_mut();
        let accepted = uploads.filter(|uploads| uploads.refusal.is_none());
        let Some(arriving) = accepted.and_then(|uploads| uploads.arriving.as_mut()) else {
            return;
        };
        while let Some(part) = arriving.chunks.get(arriving.sent).cloned() {
            // The answer to the first chunk gives the version for the chunks behind it.
            if arriving.upload.is_none() && arriving.in_flight > 0 {
                return;
            }
            self.calls.refresh();
            let route = self.calls.lookup(&arriving.record);
            if !self.calls.admits(route.as_deref()) {
                return;
            }
            let before = arriving.chunks.iter().take(arriving.sent);
            let offset = arriving.confirmed() + before.map(|part| part.len() as u64).sum::<u64>();
            let version = arriving.upload.map(|upload| upload.version);
            let args = upload::part(&arriving.key, version, offset, part);
            let command = encode_command(RespVersion::Resp2, self.state.db, &args);
            let deadline_ms = now_ms + self.frontend.config.deadline_ms;
            let key = arriving.record.clone();
            let call = page_call(number, arriving.calls, key, false, command, deadline_ms);
            arriving.calls += 1;
            arriving.sent += 1;
            arriving.in_flight += 1;
            // Writes are never answered at once.
            self.calls.start(call, route, now_ms, stores);
        }
    }

    /// Whether the command of this number is still arriving.
    pub(crate) fn is_arriving(&self, number: u64) -> bool {
        self.input.uploads.is_some() && number == self.pipeline.next_number()
    }

    /// Takes in the outcome of a chunk's call.
    pub(crate) fn chunk_ended(&mut self, outcome: CallOutcome) {
        let Some(uploads) = &mut self.input.uploads else {
            return;
        };
        let Some(arriving) = &mut uploads.arriving else {
            return;
        };
        let mut refusal = None;
        let result = outcome.result.and_then(|reply| {
            let upload = parse::bulk(&reply).and_then(|it| UploadReference::parse(&it?));
            upload.ok_or_else(|| {
                refusal = Some(reply);
                RouterError::Invalid("the range has refused a part of the value".into())
            })
        });
        if let Err(error) = arriving.ended(result) {
            refusal.get_or_insert_with(|| router_error(&error));
        }
        if let Some(refusal) = refusal {
            uploads.refusal.get_or_insert(refusal);
            arriving.chunks.clear();
            arriving.gathered = BytesMut::new();
        }
        uploads.end_complete();
    }

    /// Executes a command that has arrived completely, or answers why it is refused. Its large
    /// values are in their ranges.
    fn execute_uploaded(&mut self, args: &mut Vec<Bytes>, now_ms: u64, stores: &dyn StoreSender) {
        let Some(uploads) = self.input.uploads.take() else {
            return;
        };
        let found = spec::lookup(&args[0]);
        if let (None, Some(spec)) = (&uploads.refusal, found) {
            let positions = uploads.complete.iter().map(|(position, _)| *position);
            args[0] = upload::name_with(positions, spec.name);
            for (position, upload) in &uploads.complete {
                args[*position] = upload.to_bytes();
            }
            return self.execute_as(found, args, now_ms, stores);
        }
        let context = self.context();
        self.state.skip_one = false;
        let (command, metrics) = (counters::position(found), &self.frontend.metrics);
        self.telemetry.tally.command(command, metrics);
        self.transaction.fail();
        self.push_reply(context, uploads.refusal.unwrap_or_default());
    }
}

/// The arguments for the slow log. A large value is replaced by its number of bytes.
pub(crate) fn typed(mut args: Vec<Bytes>) -> Vec<Bytes> {
    let with = args.first().and_then(upload::parse_name);
    if let Some((positions, name)) = with {
        args[0] = name;
        for position in positions {
            let length = UploadReference::parse(&args[position]).map_or(0, |upload| upload.length);
            args[position] = format!("... ({length} more bytes)").into();
        }
    }
    args
}
