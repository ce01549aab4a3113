//! Large strings on their way out: fetched in pages that together show the string as it was at one moment, see
//! [`download`].
//!
//! If a string is large, the range's answer to `GET` says only that. When all earlier replies have gone out, the string
//! is fetched page by page, and then sealed or mended. Only then is its first byte sent, since a reply can't be taken
//! back. The string stays in its pages, is never copied into one buffer, and is sent as the client reads.
//!
//! Invariants:
//! - `GET` sees no effect of commands that its connection has sent behind it. While a string is to be fetched, no
//!   command starts. But commands may have started before that. If one of them may have written to the key, the string
//!   as it was is gone, and the client gets an error. If one of them has read the key, `GET` may not show a later
//!   moment than that command did: the string can be sealed, but not mended.
//! - If nothing had been received behind a `GET`, writes to its key wait until it is answered ([`PipelineBarrier::WritesToItsKey`]).
//! - The bytes of such strings are bounded for all connections together ([`Config::downloads_bytes_max`]).

use super::{CommandJob, JobContext, JobInput, JobStep};
use crate::session::pipeline::{
    CommandContext, CommandStage, KeyAccessLevel, KeysUsed, PendingCommand, Pipeline,
    PipelineBarrier,
};
use crate::session::{Config, Session, router_error};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::command_codec::{RespVersion, encode_slices};
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::internal::download::{self, DownloadReply};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::layout::strings::CHUNK_BYTES;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::reply;
use rangekv_proto::reservation::{FixedMemoryPool, Reservation};
use rangekv_router::retry::RouterError;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Pages that are read on this thread before other connections get a turn.
const PAGES_PER_TURN: u32 = 4;
/// Bytes of a string that are in the connection's buffer at a time if no command follows.
const STREAMED_BYTES: usize = 256 << 10;
/// How often a fetch may begin. It begins again if the string is replaced meanwhile.
const BEGINNINGS_MAX: u32 = 4;
/// Time between two tries to reserve memory, in milliseconds.
const RESERVE_EVERY_MS: u64 = 20;

const OVERTAKEN: &str = "TRYAGAIN the string is long, and was written while commands for its key were sent behind this \
                         GET: send them when GET is answered";

/// The strings that a frontend fetches in chunks.
pub(crate) struct DownloadBudget {
    /// Bytes of the strings that are under way.
    pool: Arc<FixedMemoryPool>,
    /// Limits for `\0GET`: if no command follows, and otherwise.
    whole_max: [[u8; 4]; 2],
}

impl DownloadBudget {
    pub fn new(config: &Config) -> Self {
        let (short, large) = (config.limits.large_bytes_min, config.whole_reply_bytes_max);
        DownloadBudget {
            pool: FixedMemoryPool::new(config.downloads_bytes_max),
            whole_max: [short, large.max(short)].map(download::whole_max),
        }
    }
}

/// A string that is being fetched.
pub(crate) struct StringDownload {
    length: u64,
    stamp: Bytes,
    /// Chunks by number. A missing chunk consists of zeros.
    chunks: BTreeMap<u32, Bytes>,
    next: DownloadStep,
    /// A command behind the `GET` has read the key.
    overtaken: bool,
    beginnings: u32,
    reservation: Option<Reservation>,
    /// When the next request is due; `None` while one is unanswered.
    due_ms: Option<u64>,
    /// The fetch fails if there is no memory for it by this time.
    deadline_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DownloadStep {
    /// Fetches a page that begins with this chunk.
    Page(u64),
    Seal,
    Mend,
}

impl StringDownload {
    /// Takes in a range's answer to `GET`: the string is large. `overtaken`: a command behind the `GET` has read the key.
    #[cold]
    pub(crate) fn start(answer: DownloadReply, overtaken: bool) -> CommandStage {
        let DownloadReply::Large { length, stamp } = answer else {
            return CommandStage::Done(unreadable());
        };
        CommandStage::running(StringDownload {
            length,
            stamp,
            chunks: BTreeMap::new(),
            next: DownloadStep::Page(0),
            overtaken,
            beginnings: 1,
            reservation: None,
            due_ms: Some(0),
            deadline_ms: None,
        })
    }

    /// As [`start`](Self::start), for a `GET` behind which commands may have started.
    #[cold]
    pub fn start_late(pipeline: &Pipeline, number: u64, answer: DownloadReply) -> CommandStage {
        let Some(get) = pipeline.command(number) else {
            return CommandStage::Done(unreadable());
        };
        match pipeline.access_behind(number, &keys::record_key(get.context.db, &get.args[1])) {
            KeyAccessLevel::Write => CommandStage::Done(reply::error(OVERTAKEN)),
            access => StringDownload::start(answer, access == KeyAccessLevel::Read),
        }
    }

    fn question(&self, get: &PendingCommand, whole_max: &[u8]) -> Bytes {
        let (key, CommandContext { db, protocol, .. }) = (&get.args[1], get.context);
        let encode = |args: &[&[u8]]| encode_slices(protocol, db, args);
        match self.next {
            DownloadStep::Page(from) => {
                let from = from.to_string();
                encode(&[InternalCommand::Page.name(), key, from.as_bytes()])
            }
            DownloadStep::Seal => encode(&[InternalCommand::Seal.name(), key, &self.stamp]),
            DownloadStep::Mend => {
                let known = download::known(self.chunks.iter());
                encode(&[InternalCommand::Mend.name(), key, whole_max, &known])
            }
        }
    }

    /// Requests the next page of the string, if there is memory for it.
    fn ask_for_chunk(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        let busy = |why: &str| JobStep::Reply(router_error(&RouterError::Busy(why.into())));
        let (frontend, now_ms) = (cx.frontend, cx.now_ms);
        let deadline_ms = now_ms + frontend.config.deadline_ms;
        if self.reservation.is_none() {
            // A single string always gets its reservation.
            let pool = frontend.downloading.pool.clone();
            self.reservation = Reservation::of(pool, self.length as usize);
        }
        if self.reservation.is_none() {
            if now_ms >= *self.deadline_ms.get_or_insert(deadline_ms) {
                return busy("too many long strings are being read through this node");
            }
            self.due_ms = Some(now_ms + RESERVE_EVERY_MS);
            return JobStep::Running;
        }
        if !frontend.node.has_memory_for(0) {
            return busy("this node has too little memory for so long a string");
        }
        self.due_ms = None;
        let get = &*cx.command;
        let key = keys::record_key(get.context.db, &get.args[1]);
        let question = self.question(get, &frontend.downloading.whole_max[0]);
        let outcome = cx.read_page(key, question, deadline_ms);
        outcome.map_or(JobStep::Running, |it| {
            self.on_response(JobInput::Call(it), cx)
        })
    }

    /// The string is complete, and is sent as the client reads.
    fn complete(&mut self) -> JobStep {
        JobStep::Stream(Box::new(StreamedReply {
            length: self.length,
            at: None,
            chunks: std::mem::take(&mut self.chunks),
            _reservation: self.reservation.take(),
        }))
    }

    fn answered(&mut self, answer: RangeAnswer) -> JobStep {
        let RangeAnswer::Large(answer) = answer else {
            // The key holds no large string any more.
            return JobStep::Reply(answer.into_reply().1);
        };
        match (self.next, answer) {
            (DownloadStep::Page(_), DownloadReply::Chunks { next, chunks }) => {
                self.chunks.extend(chunks);
                self.next = match next {
                    0 if self.stamp.is_empty() => DownloadStep::Mend,
                    0 => DownloadStep::Seal,
                    next => DownloadStep::Page(next),
                };
            }
            (DownloadStep::Seal, DownloadReply::Sealed) => return self.complete(),
            (DownloadStep::Page(_) | DownloadStep::Seal, _) if self.overtaken => {
                return JobStep::Reply(reply::error(OVERTAKEN));
            }
            (DownloadStep::Page(_) | DownloadStep::Seal, _) => self.next = DownloadStep::Mend,
            (_, DownloadReply::Chunks { next, chunks }) => {
                self.chunks.extend(chunks);
                self.length = next;
                return self.complete();
            }
            _ if self.beginnings < BEGINNINGS_MAX => {
                self.beginnings += 1;
                self.chunks.clear();
                self.stamp = Bytes::new();
                self.next = DownloadStep::Page(0);
            }
            _ => {
                let text = "TRYAGAIN the string was replaced again and again while it was read";
                return JobStep::Reply(reply::error(text));
            }
        }
        self.due_ms = Some(0);
        JobStep::Running
    }
}

impl CommandJob for StringDownload {
    /// An earlier command may have to start again, because its range was split. The string is not fetched before that one
    /// is answered.
    fn holds(&self) -> PipelineBarrier {
        PipelineBarrier::LaterCommands
    }

    fn uses(&self) -> KeysUsed {
        KeysUsed::NoKey
    }

    fn on_response(&mut self, heard: JobInput, _: &mut JobContext<'_>) -> JobStep {
        let JobInput::Call(outcome) = heard else {
            return JobStep::Running;
        };
        match outcome.result {
            Ok(answer) => self.answered(RangeAnswer::decode(answer)),
            Err(error) => JobStep::Reply(router_error(&error)),
        }
    }

    fn next_timer(&self, is_first: bool) -> Option<u64> {
        self.due_ms.filter(|_| is_first)
    }

    /// Requests pages until a request is unanswered, the string is complete, or other connections are due.
    fn on_timer(&mut self, cx: &mut JobContext<'_>) -> JobStep {
        for _ in 0..PAGES_PER_TURN {
            let due_ms = self.next_timer(cx.is_first);
            if due_ms.is_none_or(|due_ms| due_ms > cx.now_ms) {
                break;
            }
            match self.ask_for_chunk(cx) {
                JobStep::Running => {}
                step => return step,
            }
        }
        JobStep::Running
    }
}

/// The rest of a reply that is a large string.
pub(crate) struct StreamedReply {
    length: u64,
    /// Bytes of the string that were sent; `None` before its length was sent.
    at: Option<u64>,
    chunks: BTreeMap<u32, Bytes>,
    /// Keeps the memory reserved as long as the chunks exist.
    _reservation: Option<Reservation>,
}

impl StreamedReply {
    /// Adds to `out`, until it has `out_bytes_max`. Returns whether the reply is complete.
    fn go_on(&mut self, out: &mut BytesMut, out_bytes_max: usize) -> bool {
        let mut at = self.at.unwrap_or_else(|| {
            out.extend_from_slice(format!("${}\r\n", self.length).as_bytes());
            0
        });
        while at < self.length && out.len() < out_bytes_max {
            let number = (at / CHUNK_BYTES as u64) as u32;
            let chunk = self.chunks.remove(&number).unwrap_or_default();
            let length = (self.length - at).min(CHUNK_BYTES as u64) as usize;
            let end = out.len() + length;
            out.extend_from_slice(&chunk[..chunk.len().min(length)]);
            out.resize(end, 0);
            at += length as u64;
        }
        self.at = Some(at);
        if at == self.length {
            out.extend_from_slice(b"\r\n");
        }
        at == self.length
    }
}

impl Session {
    /// Whether a `GET` that starts now can hold back writes to its key: no bytes were received behind it, and no other
    /// `GET` does so.
    #[inline]
    pub(crate) fn reads_alone(&self) -> bool {
        self.input.is_last_received && self.pipeline.reader().is_none()
    }

    /// `GET`, as it is sent to a range.
    pub(crate) fn get_command(
        &mut self,
        protocol: RespVersion,
        db: Database,
        key: &[u8],
        reads_alone: bool,
    ) -> Bytes {
        let whole_max = self.frontend.downloading.whole_max[usize::from(!reads_alone)];
        let fast = self.get_fast_path.request(protocol, db, key, whole_max);
        let name = InternalCommand::Get.name();
        fast.unwrap_or_else(|| encode_slices(protocol, db, &[name, key, &whole_max]))
    }

    /// Whether the first command's reply is a large string, more of which fits into the buffer.
    #[inline]
    pub(crate) fn can_stream(&self) -> bool {
        let (is_streaming, buffer) = (self.is_streaming(), &self.output.buffer);
        if is_streaming && self.is_followed() {
            return buffer.len() < self.streamed_bytes();
        }
        is_streaming && buffer.is_empty()
    }

    /// Whether the first command's reply is a large string that is being sent.
    #[inline]
    pub(crate) fn is_streaming(&self) -> bool {
        let stage = self.pipeline.first_stage();
        matches!(stage, Some(CommandStage::Streaming(_)))
    }

    /// Whether the client has sent something behind the first command.
    fn is_followed(&self) -> bool {
        self.pipeline.len() > 1 || self.input.uploads.is_some()
    }

    /// Bytes of replies up to which a large string is added to them. A client may send more commands before it reads. If
    /// it does, the string must not hold them up, and counts like any other reply.
    fn streamed_bytes(&self) -> usize {
        if self.is_followed() {
            let replies_bytes = self.frontend.config.replies_bytes;
            replies_bytes.min(self.output.turn_bytes_max)
        } else {
            STREAMED_BYTES
        }
    }

    /// Adds more of the first command's large string to the buffer. Returns whether the string is complete.
    #[cold]
    pub(crate) fn stream_first(&mut self, now_ms: u64) -> bool {
        let (first, bytes_max) = (self.pipeline.first(), self.streamed_bytes());
        let Some(entry) = self.pipeline.get_mut(first) else {
            return false;
        };
        let buffer = &mut self.output.buffer;
        let go_on = |rest: &mut StreamedReply| rest.go_on(buffer, bytes_max);
        let is_complete = entry.context.muted || entry.streamed().is_some_and(go_on);
        if is_complete {
            self.pipeline.set_done(first, Bytes::new(), now_ms);
        }
        is_complete
    }
}

fn unreadable() -> Bytes {
    reply::error("ERR a range answered with a string that can't be read")
}
