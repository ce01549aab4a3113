//! Parses requests of the Redis protocol from a byte stream. RESP2 and RESP3 clients send the same format.
//!
//! Invariants:
//! - The same commands come out, however the stream is cut into reads.
//! - Memory is bounded by a constant times the bytes *received*: nothing is reserved for a length that a client merely
//!   claims.
//! - Each byte is looked at once: a parse that runs out of bytes resumes where it stopped.
//! - An argument is a slice of the buffer that received its bytes, never a copy (except for an inline argument with
//!   escapes).
//!
//! An argument of more than [`RequestLimits::large_bytes_min`] is [offered](ParseStep::Large) before it has arrived. The caller may
//! take it in [chunks](ParseStep::Chunk) as they arrive. The command then has an empty argument in its place.
//!
//! A malformed stream can't be resynchronized: the connection answers the error and closes.

use bytes::{Bytes, BytesMut};
use rangekv_model_redis::number::parse_int;
use rangekv_model_redis::script::quoted_words;

/// Most arguments of a command, and most bytes of an argument, from a client that must log in. As in Redis.
const UNAUTHENTICATED_ARGS_MAX: i64 = 10;
const UNAUTHENTICATED_BULK_BYTES_MAX: usize = 16 << 10;

/// Bounds of a client's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Most arguments of one command.
    pub args_max: usize,
    /// Most bytes of one argument.
    pub bulk_bytes_max: usize,
    /// Most bytes of one command, with its framing.
    pub request_bytes_max: usize,
    /// Most bytes of an inline command, and of any line that carries a length.
    pub inline_bytes_max: usize,
    /// Arguments of more bytes can be taken in chunks.
    pub large_bytes_min: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        RequestLimits {
            args_max: 1_048_576,
            bulk_bytes_max: 512 << 20,
            request_bytes_max: 64 << 20,
            inline_bytes_max: 64 << 10,
            large_bytes_min: 1 << 20,
        }
    }
}

/// The result of [`Parser::step`].
#[derive(Debug, PartialEq, Eq)]
pub enum ParseStep {
    /// More bytes are needed.
    Nothing,
    /// A command is complete.
    Command,
    /// A large argument begins: call [`Parser::take_whole`] or [`Parser::take_in_chunks`].
    Large,
    /// The next bytes of an argument that is taken in chunks; never empty.
    Chunk(Bytes),
}

/// Why a stream is not RESP. `Display` is Redis's error text, without the leading `-`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// `*<count>` is no number.
    #[error("ERR Protocol error: invalid multibulk length")]
    MultibulkLength,
    /// `*<count>` exceeds [`RequestLimits::args_max`].
    #[error("ERR Protocol error: invalid multibulk length: a command has at most {0} arguments")]
    TooManyArguments(usize),
    /// `$<length>` is no number, negative, or exceeds [`RequestLimits::bulk_bytes_max`].
    #[error("ERR Protocol error: invalid bulk length")]
    BulkLength,
    /// An argument begins with something other than `$`.
    #[error("ERR Protocol error: expected '$', got '{}'", shown(*.0))]
    ExpectedDollar(u8),
    /// No line end within [`RequestLimits::inline_bytes_max`] of a `*`.
    #[error("ERR Protocol error: too big mbulk count string")]
    MultibulkLine,
    /// No line end within [`RequestLimits::inline_bytes_max`] of a `$`.
    #[error("ERR Protocol error: too big bulk count string")]
    BulkLine,
    /// No line end within [`RequestLimits::inline_bytes_max`] of an inline command.
    #[error("ERR Protocol error: too big inline request")]
    InlineTooBig,
    /// An inline command opens a quote and does not close it.
    #[error("ERR Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The command exceeds [`RequestLimits::request_bytes_max`].
    #[error("ERR Protocol error: request exceeds {0} bytes (client-query-buffer-limit)")]
    RequestTooBig(usize),
    /// A client that must log in has announced too many arguments.
    #[error("ERR Protocol error: unauthenticated multibulk length")]
    UnauthenticatedMultibulk,
    /// A client that must log in has announced too long an argument.
    #[error("ERR Protocol error: unauthenticated bulk length")]
    UnauthenticatedBulk,
}

/// A byte in the text of an error. A control character would break the error's own line.
fn shown(byte: u8) -> String {
    match byte {
        b' '..=b'~' => char::from(byte).into(),
        _ => format!("\\x{byte:02x}"),
    }
}

/// A parser, with its position in the command at the front of the buffer.
///
/// Offsets are relative to the front of the buffer. They hold because bytes are only appended
/// between two calls.
#[derive(Debug, Default)]
pub struct Parser {
    limits: RequestLimits,
    is_unauthenticated: bool,
    /// Bytes parsed so far.
    at: usize,
    /// Bytes searched for a line end so far.
    searched: usize,
    /// Arguments announced and not yet read; `None` = the header is not read yet.
    missing: Option<usize>,
    /// Length of the argument being read, once its header is read.
    bulk: Option<usize>,
    /// `(start, end)` of the arguments read.
    found: Vec<(u32, u32)>,
    /// Length of the argument that is offered.
    offered: Option<usize>,
    /// Bytes still to come of an argument that is taken in chunks.
    left: Option<usize>,
    /// The arguments up to the last one that was taken in chunks.
    taken: Vec<Bytes>,
    /// Bytes of `taken`, with their framing.
    taken_bytes: usize,
}

impl Parser {
    /// A parser at the start of a stream.
    pub fn new(limits: RequestLimits) -> Self {
        // Offsets are kept in 32 bits.
        let request_bytes_max = limits.request_bytes_max.min(u32::MAX as usize / 2);
        Parser {
            limits: RequestLimits {
                request_bytes_max,
                ..limits
            },
            ..Parser::default()
        }
    }

    /// Number of arguments that the unfinished command has so far.
    pub fn arguments(&self) -> usize {
        self.taken.len() + self.found.len()
    }

    /// Says whether the client must log in. Until it has, its commands must be short.
    pub fn set_unauthenticated(&mut self, is_unauthenticated: bool) {
        self.is_unauthenticated = is_unauthenticated;
    }

    /// Takes the next command off the front of `buffer` into `args` (which is cleared).
    /// `false`: more bytes are needed. Empty lines and empty arrays are skipped, as Redis does.
    pub fn next(
        &mut self,
        buffer: &mut BytesMut,
        args: &mut Vec<Bytes>,
    ) -> Result<bool, ProtocolError> {
        loop {
            match self.step(buffer, args)? {
                ParseStep::Nothing => return Ok(false),
                ParseStep::Command => return Ok(true),
                ParseStep::Large => self.take_whole()?,
                ParseStep::Chunk(_) => {}
            }
        }
    }

    /// The length of the argument that is offered, and the arguments before it.
    pub fn offer<'b>(
        &'b self,
        buffer: &'b [u8],
    ) -> Option<(usize, impl ExactSizeIterator<Item = &'b [u8]>)> {
        let taken = self.taken.len();
        let argument = move |index: usize| match self.taken.get(index) {
            Some(taken) => &taken[..],
            None => {
                let (start, end) = self.found[index - taken];
                &buffer[start as usize..end as usize]
            }
        };
        Some((self.offered?, (0..taken + self.found.len()).map(argument)))
    }

    /// Whether another argument of this length makes the command too long.
    fn is_too_big(&self, length: usize) -> bool {
        let before = self.taken_bytes + self.at;
        before.saturating_add(length) > self.limits.request_bytes_max
    }

    /// Whether the command is still short enough if the offered argument is taken as a whole.
    pub fn can_take_whole(&self) -> bool {
        let length = self.offered.unwrap_or(0);
        !self.is_too_big(length)
    }

    /// Takes the offered argument like any other.
    pub fn take_whole(&mut self) -> Result<(), ProtocolError> {
        // A request that can't be accepted is refused before it is received.
        if !self.can_take_whole() {
            return Err(ProtocolError::RequestTooBig(self.limits.request_bytes_max));
        }
        self.bulk = self.offered.take();
        Ok(())
    }

    /// Takes the offered argument in chunks.
    pub fn take_in_chunks(&mut self, buffer: &mut BytesMut) {
        self.left = self.offered.take();
        // The arguments before it are taken off the front of the buffer.
        let read = buffer.split_to(self.at).freeze();
        let slices = self.found.drain(..);
        self.taken
            .extend(slices.map(|(a, b)| read.slice(a as usize..b as usize)));
        self.taken_bytes += self.at;
        (self.at, self.searched) = (0, 0);
    }

    /// The next bytes of an argument that is taken in chunks; `None` if it is complete.
    fn chunk(&mut self, buffer: &mut BytesMut) -> Option<ParseStep> {
        let left = self.left.as_mut()?;
        if *left > 0 {
            let length = (*left).min(buffer.len());
            *left -= length;
            return Some(match length {
                0 => ParseStep::Nothing,
                _ => ParseStep::Chunk(buffer.split_to(length).freeze()),
            });
        }
        if buffer.len() < 2 {
            return Some(ParseStep::Nothing);
        }
        let _ = buffer.split_to(2);
        self.taken.push(Bytes::new());
        self.missing = self.missing.map(|missing| missing - 1);
        self.left = None;
        None
    }

    /// Parses what follows in `buffer`. A complete command is taken off its front into `args`, which is cleared first.
    pub fn step(
        &mut self,
        buffer: &mut BytesMut,
        args: &mut Vec<Bytes>,
    ) -> Result<ParseStep, ProtocolError> {
        args.clear();
        if self.offered.is_some() {
            return Ok(ParseStep::Large);
        }
        if let Some(parsed) = self.chunk(buffer) {
            return Ok(parsed);
        }
        loop {
            // Nothing is missing if the last argument was taken in chunks.
            if self.missing != Some(0) {
                let Some(&first) = buffer.first() else {
                    return Ok(ParseStep::Nothing);
                };
                if self.missing.is_none() && first != b'*' {
                    match self.inline(buffer, args)? {
                        Some(true) => return Ok(ParseStep::Command),
                        Some(false) => return Ok(ParseStep::Nothing),
                        None => continue,
                    }
                }
            }
            let complete = self.multibulk(buffer)?;
            if self.offered.is_some() {
                return Ok(ParseStep::Large);
            }
            if !complete {
                if buffer.len() > self.limits.request_bytes_max {
                    return Err(ProtocolError::RequestTooBig(self.limits.request_bytes_max));
                }
                return Ok(ParseStep::Nothing);
            }
            if self.at > self.limits.request_bytes_max {
                return Err(ProtocolError::RequestTooBig(self.limits.request_bytes_max));
            }
            let request = buffer.split_to(self.at).freeze();
            args.append(&mut self.taken);
            self.taken_bytes = 0;
            let slices = self.found.drain(..);
            args.extend(slices.map(|(a, b)| request.slice(a as usize..b as usize)));
            self.at = 0;
            self.searched = 0;
            self.missing = None;
            // The offsets of a command with a million arguments should not stay in memory.
            if self.found.capacity() > 4096 {
                self.found = Vec::new();
            }
            if !args.is_empty() {
                return Ok(ParseStep::Command);
            }
        }
    }

    /// Whether the whole command at the front has arrived.
    fn multibulk(&mut self, buffer: &[u8]) -> Result<bool, ProtocolError> {
        let mut missing = match self.missing {
            Some(missing) => missing,
            None => {
                let Some(line) = self.line(buffer, ProtocolError::MultibulkLine)? else {
                    return Ok(false);
                };
                let count = parse_int(&buffer[line.0 + 1..line.1]);
                let count = count.ok_or(ProtocolError::MultibulkLength)?;
                if count > self.limits.args_max as i64 {
                    return Err(ProtocolError::TooManyArguments(self.limits.args_max));
                }
                if self.is_unauthenticated && count > UNAUTHENTICATED_ARGS_MAX {
                    return Err(ProtocolError::UnauthenticatedMultibulk);
                }
                self.missing = Some(count.max(0) as usize);
                count.max(0) as usize
            }
        };
        while missing > 0 {
            let length = match self.bulk {
                Some(length) => length,
                None => {
                    let Some(&first) = buffer.get(self.at) else {
                        return Ok(false);
                    };
                    if first != b'$' {
                        return Err(ProtocolError::ExpectedDollar(first));
                    }
                    let Some(line) = self.line(buffer, ProtocolError::BulkLine)? else {
                        return Ok(false);
                    };
                    let length = parse_int(&buffer[line.0 + 1..line.1])
                        .filter(|n| *n >= 0 && *n <= self.limits.bulk_bytes_max as i64)
                        .ok_or(ProtocolError::BulkLength)?
                        as usize;
                    if self.is_unauthenticated && length > UNAUTHENTICATED_BULK_BYTES_MAX {
                        return Err(ProtocolError::UnauthenticatedBulk);
                    }
                    if length > self.limits.large_bytes_min {
                        self.offered = Some(length);
                        return Ok(false);
                    }
                    // A request that can't be accepted is refused before it is received.
                    if self.is_too_big(length) {
                        return Err(ProtocolError::RequestTooBig(self.limits.request_bytes_max));
                    }
                    self.bulk = Some(length);
                    length
                }
            };
            // Redis does not check the two bytes behind an argument either.
            if buffer.len() < self.at + length + 2 {
                return Ok(false);
            }
            self.found.push((self.at as u32, (self.at + length) as u32));
            self.at += length + 2;
            self.searched = self.at;
            self.bulk = None;
            missing -= 1;
            self.missing = Some(missing);
        }
        Ok(true)
    }

    /// The line at `at` without its `\r\n`, if it is complete; moves `at` behind it.
    fn line(
        &mut self,
        buffer: &[u8],
        too_long: ProtocolError,
    ) -> Result<Option<(usize, usize)>, ProtocolError> {
        let start = self.at;
        let from = self.searched.max(start);
        let found = buffer[from..].iter().position(|b| *b == b'\r');
        let end = found.map_or(buffer.len(), |found| from + found);
        if end - start > self.limits.inline_bytes_max {
            return Err(too_long);
        }
        if buffer.len() < end + 2 {
            self.searched = end;
            return Ok(None);
        }
        self.at = end + 2;
        self.searched = self.at;
        Ok(Some((start, end)))
    }

    /// Parses an inline command. `Some(false)`: more bytes are needed; `None`: the line was empty,
    /// go on behind it.
    fn inline(
        &mut self,
        buffer: &mut BytesMut,
        args: &mut Vec<Bytes>,
    ) -> Result<Option<bool>, ProtocolError> {
        let found = buffer[self.searched..].iter().position(|b| *b == b'\n');
        let end = found.map_or(buffer.len(), |found| self.searched + found);
        if end > self.limits.inline_bytes_max {
            return Err(ProtocolError::InlineTooBig);
        }
        if found.is_none() {
            self.searched = end;
            return Ok(Some(false));
        }
        self.searched = 0;
        let mut line = buffer.split_to(end + 1).freeze();
        line.truncate(end);
        if line.last() == Some(&b'\r') {
            line.truncate(end - 1);
        }
        quoted_words::split(&line, args).map_err(|_| ProtocolError::UnbalancedQuotes)?;
        Ok((!args.is_empty()).then_some(true))
    }
}

#[cfg(test)]
mod tests;
