//! Long strings on their way out: fetched in parts that together show the string as it was at one moment, see
//! [`download`].
//!
//! If a string is long, the range's answer to `GET` says only that. When all earlier replies have gone out, the string
//! is fetched page by page, and then sealed or mended. Only then is its first byte sent, since a reply can't be taken
//! back. The string stays in its pages, is never copied into one buffer, and is sent as the client reads.
//!
//! Invariants:
//! - `GET` sees no effect of commands that its connection has sent behind it. While a string is to be fetched, no
//!   command starts. But commands may have started before that. If one of them may have written to the key, the string
//!   as it was is gone, and the client gets an error. If one of them has read the key, `GET` may not show a later
//!   moment than that command did: the string can be sealed, but not mended.
//! - If nothing had been received behind a `GET`, writes to its key wait until it is answered ([`Session::reading`]).
//! - The bytes of such strings are bounded for all connections together ([`Config::downloads_bytes_max`]).

use super::together::runs_scripts;
use crate::session::start::Begun;
use crate::session::unanswered::{Did, Stage, Unanswered};
use crate::session::{door_error, Config, Session};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::answer::Answer;
use rangekv_model_redis::codec::{encode_slices, Protocol};
use rangekv_model_redis::internal::download::{self, Answer as Large};
use rangekv_model_redis::internal::Internal;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::layout::text::PIECE_BYTES;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::spec::Spec;
use rangekv_proto::EvaluatorId;
use rangekv_router::dispatch::{Call, CallId};
use rangekv_router::retry::DoorError;
use rangekv_router::stores::Stores;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::Arc;

/// Pages that are read on this thread before other connections get a turn.
const PAGES_PER_TURN: u32 = 4;
/// Bytes of a string that are in the connection's buffer at a time if no command follows.
const STREAMED_BYTES: usize = 256 << 10;
/// How often a fetch may begin. It begins again if the string is replaced meanwhile.
const BEGINNINGS_MAX: u32 = 4;
/// Time between two checks for room, in milliseconds.
const ROOM_EVERY_MS: u64 = 20;

const OVERTAKEN: &str = "TRYAGAIN the string is long, and was written while commands for its key were sent behind this \
                         GET: send them when GET is answered";

/// The strings that a door fetches in parts.
pub(crate) struct Downloading {
    /// Bytes of the strings that are under way.
    bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    /// Limits for `\0GET`: if no command follows, and otherwise.
    whole_max: [[u8; 4]; 2],
}

impl Downloading {
    pub fn new(config: &Config) -> Self {
        let (short, long) = (config.limits.long_bytes_min, config.whole_reply_bytes_max);
        Downloading {
            bytes: Arc::default(),
            bytes_max: config.downloads_bytes_max,
            whole_max: [short, long.max(short)].map(download::whole_max),
        }
    }

    /// Reserves room for a string, if there is enough. A single string always gets room.
    fn reserve(&self, bytes: usize) -> Option<Room> {
        let with = |held: usize| {
            let sum = held.saturating_add(bytes);
            (held == 0 || sum <= self.bytes_max).then_some(sum)
        };
        let order = Ordering::Relaxed;
        self.bytes.fetch_update(order, order, with).ok()?;
        Some(Room {
            of: self.bytes.clone(),
            bytes,
        })
    }
}

/// Reserved room, which is given back on drop.
struct Room {
    of: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.of.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A string that is being fetched.
pub(crate) struct Download {
    key: Bytes,
    db: u8,
    protocol: Protocol,
    length: u64,
    stamp: Bytes,
    /// Pieces by number. A missing piece consists of zeros.
    pieces: BTreeMap<u32, Bytes>,
    next: Next,
    /// A command behind the `GET` has read the key.
    overtaken: bool,
    beginnings: u32,
    room: Option<Room>,
    /// When the next request is due; `None` while one is unanswered.
    due_ms: Option<u64>,
    /// The fetch fails if there is no room by this time.
    deadline_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Fetches a page that begins with this piece.
    Page(u64),
    Seal,
    Mend,
}

enum AfterAnswer {
    Again,
    Reply(Bytes),
    Complete,
}

impl Download {
    /// Returns `None` if `answer` is not the answer for a long string.
    fn new(key: &Bytes, db: u8, protocol: Protocol, answer: Large) -> Option<Self> {
        let Large::Long { length, stamp } = answer else {
            return None;
        };
        Some(Download {
            key: key.clone(),
            db,
            protocol,
            length,
            stamp,
            pieces: BTreeMap::new(),
            next: Next::Page(0),
            overtaken: false,
            beginnings: 1,
            room: None,
            due_ms: Some(0),
            deadline_ms: None,
        })
    }

    pub(crate) fn args(&self) -> Vec<Bytes> {
        vec![Bytes::from_static(b"GET"), self.key.clone()]
    }

    fn question(&self, whole_max: &[u8]) -> Bytes {
        let encode = |args: &[&[u8]]| encode_slices(self.protocol, self.db, args);
        match self.next {
            Next::Page(from) => encode(&[
                Internal::Page.name(),
                &self.key,
                from.to_string().as_bytes(),
            ]),
            Next::Seal => encode(&[Internal::Seal.name(), &self.key, &self.stamp]),
            Next::Mend => {
                let known = download::known(self.pieces.iter());
                encode(&[Internal::Mend.name(), &self.key, whole_max, &known])
            }
        }
    }

    fn answered(&mut self, answer: Answer) -> AfterAnswer {
        let Answer::Large(answer) = answer else {
            // The key holds no long string any more.
            return AfterAnswer::Reply(answer.into_reply().1);
        };
        match (self.next, answer) {
            (Next::Page(_), Large::Pieces { next, pieces }) => {
                self.pieces.extend(pieces);
                self.next = match next {
                    0 if self.stamp.is_empty() => Next::Mend,
                    0 => Next::Seal,
                    next => Next::Page(next),
                };
            }
            (Next::Seal, Large::Sealed) => return AfterAnswer::Complete,
            (Next::Page(_) | Next::Seal, _) if self.overtaken => {
                return AfterAnswer::Reply(reply::error(OVERTAKEN))
            }
            (Next::Page(_) | Next::Seal, _) => self.next = Next::Mend,
            (_, Large::Pieces { next, pieces }) => {
                self.pieces.extend(pieces);
                self.length = next;
                return AfterAnswer::Complete;
            }
            _ if self.beginnings < BEGINNINGS_MAX => {
                self.beginnings += 1;
                self.pieces.clear();
                self.stamp = Bytes::new();
                self.next = Next::Page(0);
            }
            _ => {
                let text = "TRYAGAIN the string was replaced again and again while it was read";
                return AfterAnswer::Reply(reply::error(text));
            }
        }
        AfterAnswer::Again
    }
}

/// The rest of a reply that is a long string.
pub(crate) struct Streamed {
    length: u64,
    /// Bytes of the string that were sent; `None` before its length was sent.
    at: Option<u64>,
    pieces: BTreeMap<u32, Bytes>,
    /// Keeps the room as long as the pieces exist.
    _room: Option<Room>,
}

impl Streamed {
    fn new(download: Download) -> Self {
        Streamed {
            length: download.length,
            at: None,
            pieces: download.pieces,
            _room: download.room,
        }
    }

    /// Adds to `out`, until it has `out_bytes_max`. Returns whether the reply is complete.
    fn go_on(&mut self, out: &mut BytesMut, out_bytes_max: usize) -> bool {
        let mut at = self.at.unwrap_or_else(|| {
            out.extend_from_slice(format!("${}\r\n", self.length).as_bytes());
            0
        });
        while at < self.length && out.len() < out_bytes_max {
            let number = (at / PIECE_BYTES as u64) as u32;
            let piece = self.pieces.remove(&number).unwrap_or_default();
            let length = (self.length - at).min(PIECE_BYTES as u64) as usize;
            let end = out.len() + length;
            out.extend_from_slice(&piece[..piece.len().min(length)]);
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
    /// Whether a command before this one has a long string to fetch. One behind it fetches nothing before this one is
    /// answered: its range was split meanwhile, so that it starts again.
    pub(crate) fn fetches_before(&self, number: u64) -> bool {
        let before = number.saturating_sub(self.first) as usize;
        let fetches =
            |entry: &Unanswered| matches!(entry.stage, Stage::Download(_) | Stage::Stream(_));
        self.downloads > 0 && self.queue.iter().take(before).any(fetches)
    }

    /// Whether a `GET` that starts now can hold back writes to its key: no bytes were received behind it, and no other
    /// `GET` does so.
    pub(crate) fn reads_alone(&self) -> bool {
        self.is_last_received && self.reading.is_none()
    }

    /// Whether a command that writes may use the key of the `GET` that holds back writes.
    pub(crate) fn is_being_read(&self, spec: &Spec, args: &[Bytes], record_keys: &[Bytes]) -> bool {
        let index = self
            .reading
            .and_then(|number| number.checked_sub(self.first));
        let entry = index.and_then(|index| self.queue.get(index as usize));
        let Some((db, Stage::Single { args: read, .. })) =
            entry.map(|entry| (entry.context.db, &entry.stage))
        else {
            return false;
        };
        match record_keys {
            _ if runs_scripts(spec, args) => true,
            // In any database.
            [] => args[1..].contains(&read[1]),
            keys => keys.contains(&keys::record_key(db, &read[1])),
        }
    }

    /// `GET`, as it is sent to a range.
    pub(crate) fn get_command(&mut self, protocol: Protocol, db: u8, key: &[u8]) -> Bytes {
        let whole_max = self.door.downloading.whole_max[usize::from(!self.reads_alone())];
        let short = self.short_gets.request(protocol, db, key, whole_max);
        short.unwrap_or_else(|| {
            encode_slices(protocol, db, &[Internal::Get.name(), key, &whole_max])
        })
    }

    /// Handles a `GET` that was answered at once: the string is long.
    #[cold]
    pub(crate) fn found_long(
        &mut self,
        key: &Bytes,
        db: u8,
        protocol: Protocol,
        answer: Large,
    ) -> Begun {
        match Download::new(key, db, protocol, answer) {
            Some(download) => {
                self.downloads += 1;
                Begun::Download(Box::new(download))
            }
            None => Begun::Reply(unreadable()),
        }
    }

    /// Handles a range's answer about a long string: to `GET`, or to a request for a part.
    #[cold]
    pub(crate) fn on_large(&mut self, number: u64, answer: Large) {
        let index = number.wrapping_sub(self.first) as usize;
        let Some(entry) = self.queue.get(index) else {
            return;
        };
        let Stage::Single { args, .. } = &entry.stage else {
            return self.downloaded(number, Ok(Answer::Large(answer)));
        };
        let (context, key) = (entry.context, args[1].clone());
        let did = self.did_behind(index, &keys::record_key(context.db, &key));
        let stage = match Download::new(&key, context.db, context.protocol, answer) {
            Some(_) if did == Did::Write => Stage::Done(reply::error(OVERTAKEN)),
            Some(mut download) => {
                download.overtaken = did == Did::Read;
                self.downloads += 1;
                Stage::Download(Box::new(download))
            }
            None => Stage::Done(unreadable()),
        };
        self.queue[index].stage = stage;
    }

    /// What the commands behind the one at `index` may have done to a record key. Long strings that are still to be
    /// fetched have not read it yet.
    fn did_behind(&self, index: usize, key: &Bytes) -> Did {
        let did = |entry: &Unanswered| {
            let stage = entry.was.as_ref().unwrap_or(&entry.stage);
            if stage.names(entry.context.db, key).unwrap_or(true) {
                entry.did.max(entry.stage.does())
            } else {
                Did::Nothing
            }
        };
        let behind = self.queue.range(index + 1..).map(did);
        behind.max().unwrap_or(Did::Nothing)
    }

    /// When a long string at the front of the queue needs its next step.
    pub(crate) fn front_due_ms(&self) -> Option<u64> {
        match &self.queue.front()?.stage {
            Stage::Download(download) => download.due_ms,
            Stage::Stream(_) => {
                let goes_on = if self.is_followed() {
                    self.out.len() < self.streamed_bytes()
                } else {
                    self.out.is_empty()
                };
                goes_on.then_some(0)
            }
            _ => None,
        }
    }

    /// Whether the client has sent something behind the command at the front of the queue.
    fn is_followed(&self) -> bool {
        self.queue.len() > 1 || self.uploads.is_some()
    }

    /// Bytes of replies up to which a long string is added to them. A client may send more commands before it reads. If
    /// it does, the string must not hold them up, and counts like any other reply.
    fn streamed_bytes(&self) -> usize {
        if self.is_followed() {
            self.out_bytes_max.min(self.door.config.replies_bytes)
        } else {
            STREAMED_BYTES
        }
    }

    /// Lets other commands start if a string has just been fetched.
    pub(crate) fn end_download(&mut self, now_ms: u64) {
        if std::mem::take(&mut self.download_ended) {
            self.downloads -= 1;
            self.give_time(now_ms);
        }
    }

    /// Goes on with a long string at the front of the queue, if there is one. Returns whether the queue may move on.
    pub(crate) fn download_front(&mut self, now_ms: u64, stores: &dyn Stores) -> bool {
        let mut pages = 0;
        loop {
            self.end_download(now_ms);
            let out_bytes_max = self.streamed_bytes();
            let Some(entry) = self.queue.front_mut() else {
                return true;
            };
            match &mut entry.stage {
                Stage::Download(_) if pages == PAGES_PER_TURN => return false,
                Stage::Download(_) => {}
                Stage::Stream(streamed) => {
                    let complete =
                        entry.context.muted || streamed.go_on(&mut self.out, out_bytes_max);
                    if complete {
                        entry.stage = Stage::Done(Bytes::new());
                    }
                    return complete;
                }
                _ => return true,
            }
            if !self.ask_for_part(now_ms, stores) {
                return false;
            }
            pages += 1;
        }
    }

    /// Requests the next part of the string at the front of the queue. Returns whether it was
    /// answered at once.
    fn ask_for_part(&mut self, now_ms: u64, stores: &dyn Stores) -> bool {
        let Some(Stage::Download(download)) = self.queue.front_mut().map(|entry| &mut entry.stage)
        else {
            return false;
        };
        if download.due_ms.is_none_or(|due_ms| due_ms > now_ms) {
            return false;
        }
        let most_ms = self.door.config.deadline_ms;
        let downloading = &self.door.downloading;
        if download.room.is_none() {
            download.room = downloading.reserve(download.length as usize);
        }
        if download.room.is_none() {
            let deadline_ms = *download.deadline_ms.get_or_insert(now_ms + most_ms);
            download.due_ms = Some(now_ms + ROOM_EVERY_MS);
            if now_ms >= deadline_ms {
                let why = "too many long strings are being read through this node";
                self.downloaded(self.first, Err(DoorError::Busy(why.into())));
                return true;
            }
            return false;
        }
        if !self.door.node.has_memory_for(0) {
            let why = "this node has too little memory for so long a string";
            self.downloaded(self.first, Err(DoorError::Busy(why.into())));
            return true;
        }
        download.due_ms = None;
        let id = CallId {
            command: self.first,
            part: 0,
        };
        let key = keys::record_key(download.db, &download.key);
        let question = download.question(&downloading.whole_max[0]);
        let redis = EvaluatorId::REDIS;
        let mut call = Call::new(id, key, redis, true, question, now_ms + most_ms);
        call.patient = true;
        self.calls.refresh();
        let route = self.calls.lookup(&call.key);
        let reply = self.calls.start(call, route, now_ms, stores);
        let answered = reply.is_some();
        if let Some(reply) = reply {
            self.downloaded(self.first, Ok(Answer::decode(reply)));
        }
        answered
    }

    /// Takes in an answer about the string at the front of the queue.
    pub(crate) fn downloaded(&mut self, number: u64, result: Result<Answer, DoorError>) {
        let entry = &mut self.queue[(number - self.first) as usize];
        let Stage::Download(download) = &mut entry.stage else {
            return;
        };
        let step = match result {
            Ok(answer) => download.answered(answer),
            Err(error) => AfterAnswer::Reply(door_error(&error)),
        };
        let reply = match step {
            AfterAnswer::Again => return download.due_ms = Some(0),
            AfterAnswer::Reply(reply) => Some(reply),
            AfterAnswer::Complete => None,
        };
        let args = download.args();
        entry.stage = match (std::mem::replace(&mut entry.stage, Stage::Errand), reply) {
            (Stage::Download(download), None) => Stage::Stream(Box::new(Streamed::new(*download))),
            (_, reply) => Stage::Done(reply.unwrap_or_default()),
        };
        self.download_ended = true;
        let took_us = self.tally.turn_us().saturating_sub(entry.began_us);
        self.note(|| args, took_us);
    }
}

fn unreadable() -> Bytes {
    reply::error("ERR a range answered with a string that can't be read")
}
