//! Replies as RESP bytes in the client's own protocol version.
//!
//! The router forwards them without parsing. The most common replies are static; a bulk string takes one allocation
//! of exactly its size. [`ReplyWriter`] writes nested replies front to back, and turns the types that RESP3 added into
//! their RESP2 equivalents. The source is the Redis documentation's "Redis serialization protocol specification".

pub mod parse;

use super::command_codec::RespVersion;
use super::float;
use bytes::Bytes;
use rangekv_model::memory::make;

/// The most bytes of values in one reply.
pub const BYTES_MAX: usize = rangekv_model::eval::REPLY_BYTES_MAX;

/// The most bytes of an integer, or around a text.
const FRAME_BYTES: usize = 24;

/// `+OK`.
pub fn ok() -> Bytes {
    Bytes::from_static(b"+OK\r\n")
}

/// A status such as `+string`; `text` is a single line.
pub fn simple(text: &'static str) -> Bytes {
    debug_assert!(!text.contains(['\r', '\n']));
    Bytes::from(["+", text, "\r\n"].concat())
}

/// `:value`.
pub fn int(value: i64) -> Bytes {
    match value {
        -2 => Bytes::from_static(b":-2\r\n"),
        -1 => Bytes::from_static(b":-1\r\n"),
        0 => Bytes::from_static(b":0\r\n"),
        1 => Bytes::from_static(b":1\r\n"),
        2 => Bytes::from_static(b":2\r\n"),
        3 => Bytes::from_static(b":3\r\n"),
        _ => {
            let mut out = Vec::with_capacity(24);
            push_line(&mut out, b':', value);
            out.into()
        }
    }
}

/// `$length`, then `payload`.
pub fn bulk(payload: &[u8]) -> Bytes {
    if payload.is_empty() {
        return Bytes::from_static(b"$0\r\n\r\n");
    }
    let mut out = Vec::with_capacity(bulk_size(payload));
    push_bulk(&mut out, payload);
    // A vector that is exactly full becomes `Bytes` without another allocation.
    debug_assert_eq!(out.len(), out.capacity());
    out.into()
}

/// The null of RESP3, the null bulk string of RESP2.
pub fn nil(protocol: RespVersion) -> Bytes {
    Bytes::from_static(match protocol {
        RespVersion::Resp2 => b"$-1\r\n",
        RespVersion::Resp3 => b"_\r\n",
    })
}

/// The null of RESP3, the null array of RESP2.
pub fn nil_array(protocol: RespVersion) -> Bytes {
    Bytes::from_static(match protocol {
        RespVersion::Resp2 => b"*-1\r\n",
        RespVersion::Resp3 => b"_\r\n",
    })
}

/// A double: see [`ReplyWriter::double`].
pub(crate) fn double(protocol: RespVersion, value: f64) -> Bytes {
    let mut reply = ReplyWriter::with_capacity(protocol, 32);
    reply.double(value);
    reply.finish()
}

/// An array of statuses, such as the lines of a help text.
pub fn lines(protocol: RespVersion, lines: &[&str]) -> Bytes {
    array_of(protocol, lines, |reply, line| reply.simple(line))
}

/// An array of bulk strings.
pub(crate) fn bulks(
    protocol: RespVersion,
    all: impl ExactSizeIterator<Item: AsRef<[u8]>>,
) -> Bytes {
    array_of(protocol, all, |reply, it| reply.bulk(it.as_ref()))
}

/// An array of bulk strings and nulls.
pub(crate) fn bulks_or_nils(
    protocol: RespVersion,
    all: impl ExactSizeIterator<Item = Option<Bytes>>,
) -> Bytes {
    array_of(protocol, all, ReplyWriter::bulk_or_nil)
}

/// An array with an element for each of `all`, which `write` writes.
pub(crate) fn array_of<T>(
    protocol: RespVersion,
    all: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
    mut write: impl FnMut(&mut ReplyWriter, T) -> &mut ReplyWriter,
) -> Bytes {
    let (mut reply, all) = (ReplyWriter::new(protocol), all.into_iter());
    reply.array(all.len());
    for it in all {
        write(&mut reply, it);
    }
    reply.finish()
}

/// An array of no elements.
pub fn empty_array() -> Bytes {
    Bytes::from_static(b"*0\r\n")
}

/// `-message`. The message begins with its code (`ERR …`). As in Redis, line ends within it become
/// spaces, so that a user's text cannot forge a second reply.
pub fn error(message: &str) -> Bytes {
    let mut out = Vec::with_capacity(message.len() + 3);
    push_error(&mut out, message);
    out.into()
}

/// Writes a nested reply front to back. The caller announces the length of each array or map
/// before its elements, and then writes just as many.
#[derive(Debug)]
pub struct ReplyWriter {
    protocol: RespVersion,
    out: Vec<u8>,
}

impl ReplyWriter {
    /// An empty reply.
    pub fn new(protocol: RespVersion) -> Self {
        Self::with_capacity(protocol, 64)
    }

    /// As [`new`](Self::new), with room for `bytes`.
    pub fn with_capacity(protocol: RespVersion, bytes: usize) -> Self {
        make(bytes);
        let out = Vec::with_capacity(bytes);
        ReplyWriter { protocol, out }
    }

    /// Begins an array of `length` elements.
    pub fn array(&mut self, length: usize) -> &mut Self {
        self.header(b'*', length)
    }

    /// Begins a map of `pairs` keys, each followed by its value; in RESP2 an array of twice
    /// as many elements.
    pub fn map(&mut self, pairs: usize) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 => self.header(b'*', pairs * 2),
            RespVersion::Resp3 => self.header(b'%', pairs),
        }
    }

    /// Begins a set of `length` elements; in RESP2 an array.
    pub fn set(&mut self, length: usize) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 => self.header(b'*', length),
            RespVersion::Resp3 => self.header(b'~', length),
        }
    }

    /// Begins an array of `length` elements. If `paired`, each element is a pair, which
    /// [`pair`](Self::pair) begins. In RESP2, pairs are not arrays of their own.
    pub fn pairs(&mut self, length: usize, paired: bool) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 if paired => self.array(length * 2),
            _ => self.array(length),
        }
    }

    /// Begins an element of [`pairs`](Self::pairs).
    pub fn pair(&mut self, paired: bool) -> &mut Self {
        match self.protocol {
            RespVersion::Resp3 if paired => self.array(2),
            _ => self,
        }
    }

    /// Begins an out-of-band message of `length` elements; in RESP2 an array.
    pub fn push(&mut self, length: usize) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 => self.header(b'*', length),
            RespVersion::Resp3 => self.header(b'>', length),
        }
    }

    /// A bulk string.
    pub fn bulk(&mut self, payload: &[u8]) -> &mut Self {
        self.reserve(payload.len());
        push_bulk(&mut self.out, payload);
        self
    }

    /// A bulk string, or a null.
    pub(crate) fn bulk_or_nil(&mut self, payload: Option<impl AsRef<[u8]>>) -> &mut Self {
        match payload {
            Some(payload) => self.bulk(payload.as_ref()),
            None => self.nil(),
        }
    }

    /// A bulk string of `length` bytes, which `append` writes directly into the reply.
    pub(crate) fn bulk_of(
        &mut self,
        length: usize,
        append: impl FnOnce(&mut Vec<u8>),
    ) -> &mut Self {
        self.reserve(length);
        push_line(&mut self.out, b'$', length as i64);
        let end = self.out.len() + length;
        append(&mut self.out);
        debug_assert_eq!(self.out.len(), end, "announced {length} bytes");
        self.out.extend_from_slice(b"\r\n");
        self
    }

    /// An array of bulk strings.
    pub fn bulks<I>(&mut self, payloads: I) -> &mut Self
    where
        I: IntoIterator<Item: AsRef<[u8]>, IntoIter: ExactSizeIterator>,
    {
        let payloads = payloads.into_iter();
        self.array(payloads.len());
        payloads.fold(self, |reply, payload| reply.bulk(payload.as_ref()))
    }

    /// A status; `text` is a single line.
    pub fn simple(&mut self, text: &str) -> &mut Self {
        debug_assert!(!text.contains(['\r', '\n']));
        self.reserve(text.len());
        self.line(b'+', text)
    }

    /// An integer.
    pub fn int(&mut self, value: i64) -> &mut Self {
        self.reserve(0);
        push_line(&mut self.out, b':', value);
        self
    }

    /// A null; in RESP2 a null bulk string.
    pub fn nil(&mut self) -> &mut Self {
        self.reserve(0);
        self.out.extend_from_slice(match self.protocol {
            RespVersion::Resp2 => b"$-1\r\n",
            RespVersion::Resp3 => b"_\r\n",
        });
        self
    }

    /// A null; in RESP2 a null array.
    pub fn nil_array(&mut self) -> &mut Self {
        self.out.extend_from_slice(match self.protocol {
            RespVersion::Resp2 => b"*-1\r\n",
            RespVersion::Resp3 => b"_\r\n",
        });
        self
    }

    /// A boolean; in RESP2 the integer 1 or 0.
    pub fn boolean(&mut self, value: bool) -> &mut Self {
        self.out.extend_from_slice(match (self.protocol, value) {
            (RespVersion::Resp2, true) => b":1\r\n",
            (RespVersion::Resp2, false) => b":0\r\n",
            (RespVersion::Resp3, true) => b"#t\r\n",
            (RespVersion::Resp3, false) => b"#f\r\n",
        });
        self
    }

    /// A double in the fewest digits that read back as the same value; in RESP2 a bulk
    /// string of them.
    pub fn double(&mut self, value: f64) -> &mut Self {
        self.number(&float::text(value))
    }

    /// A double whose digits are chosen already; in RESP2 a bulk string of them.
    pub(crate) fn number(&mut self, text: &str) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 => self.bulk(text.as_bytes()),
            RespVersion::Resp3 => self.line(b',', text),
        }
    }

    /// An integer of any size, in decimal digits; in RESP2 a bulk string.
    pub fn big_number(&mut self, digits: &str) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 => self.bulk(digits.as_bytes()),
            RespVersion::Resp3 => self.line(b'(', digits),
        }
    }

    /// A text with a three-letter format (`txt`, `mkd`); in RESP2 a bulk string of the text.
    pub fn verbatim(&mut self, format: &[u8; 3], text: &[u8]) -> &mut Self {
        match self.protocol {
            RespVersion::Resp2 => self.bulk(text),
            RespVersion::Resp3 => {
                push_line(&mut self.out, b'=', text.len() as i64 + 4);
                self.out.extend_from_slice(format);
                self.out.push(b':');
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
                self
            }
        }
    }

    /// An error; see [`error`].
    pub fn error(&mut self, message: &str) -> &mut Self {
        push_error(&mut self.out, message);
        self
    }

    /// A complete reply in the same protocol version, such as another range's answer that becomes
    /// an element of an array.
    pub fn raw(&mut self, reply: &[u8]) -> &mut Self {
        self.reserve(reply.len());
        self.out.extend_from_slice(reply);
        self
    }

    /// Number of bytes written so far.
    pub(crate) fn written(&self) -> usize {
        self.out.len()
    }

    /// The complete reply, in the protocol's encoding.
    pub fn finish(self) -> Bytes {
        self.out.into()
    }

    /// Comes before a text of so many bytes. If the reply has to grow, it is copied.
    #[inline]
    fn reserve(&mut self, bytes: usize) {
        if self.out.capacity() - self.out.len() < bytes + FRAME_BYTES {
            make(self.out.len() + bytes);
        }
    }

    fn line(&mut self, kind: u8, text: &str) -> &mut Self {
        self.out.push(kind);
        self.out.extend_from_slice(text.as_bytes());
        self.out.extend_from_slice(b"\r\n");
        self
    }

    fn header(&mut self, kind: u8, length: usize) -> &mut Self {
        self.reserve(0);
        push_line(&mut self.out, kind, length as i64);
        self
    }
}

fn push_error(out: &mut Vec<u8>, message: &str) {
    out.push(b'-');
    out.extend(message.bytes().map(|b| match b {
        b'\r' | b'\n' => b' ',
        other => other,
    }));
    out.extend_from_slice(b"\r\n");
}

fn push_bulk(out: &mut Vec<u8>, payload: &[u8]) {
    push_line(out, b'$', payload.len() as i64);
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

fn bulk_size(payload: &[u8]) -> usize {
    let digits = payload.len().checked_ilog10().unwrap_or(0) as usize + 1;
    1 + digits + 2 + payload.len() + 2
}

fn push_line(out: &mut Vec<u8>, kind: u8, value: i64) {
    out.push(kind);
    push_int(out, value);
    out.extend_from_slice(b"\r\n");
}

/// Appends the decimal digits of `value`, without the machinery of `format!`: this is part of
/// nearly every reply.
pub(crate) fn push_int(out: &mut Vec<u8>, value: i64) {
    let mut digits = [0u8; 20];
    let mut at = digits.len();
    let mut rest = value.unsigned_abs();
    loop {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if value < 0 {
        at -= 1;
        digits[at] = b'-';
    }
    out.extend_from_slice(&digits[at..]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use RespVersion::{Resp2, Resp3};

    #[test]
    fn single_replies() {
        assert_eq!(&ok()[..], b"+OK\r\n");
        assert_eq!(&simple("string")[..], b"+string\r\n");
        for value in [-3, -2, -1, 0, 1, 2, 3, 4, 10, 1234567, i64::MAX, i64::MIN] {
            assert_eq!(int(value), format!(":{value}\r\n"));
        }
        for length in [0, 1, 9, 10, 99, 100, 1000] {
            let payload = "x".repeat(length);
            assert_eq!(
                bulk(payload.as_bytes()),
                format!("${length}\r\n{payload}\r\n")
            );
        }
        assert_eq!(&nil(Resp2)[..], b"$-1\r\n");
        assert_eq!(&nil(Resp3)[..], b"_\r\n");
        assert_eq!(&nil_array(Resp2)[..], b"*-1\r\n");
    }

    #[test]
    fn an_error_is_one_line() {
        assert_eq!(&error("ERR a\r\n+OK\r\n")[..], b"-ERR a  +OK  \r\n");
    }

    #[test]
    fn nested_replies_in_both_versions() {
        let write = |protocol| {
            let mut reply = ReplyWriter::new(protocol);
            reply.map(1).bulk(b"k").set(1).simple("s").push(1).nil();
            reply.array(4).boolean(true).double(1.5).int(-7);
            reply.verbatim(b"txt", b"hi").nil_array().error("ERR no");
            reply.finish()
        };
        assert_eq!(
            &write(Resp2)[..],
            b"*2\r\n$1\r\nk\r\n*1\r\n+s\r\n*1\r\n$-1\r\n*4\r\n:1\r\n$3\r\n1.5\r\n:-7\r\n\
              $2\r\nhi\r\n*-1\r\n-ERR no\r\n"
        );
        assert_eq!(
            &write(Resp3)[..],
            b"%1\r\n$1\r\nk\r\n~1\r\n+s\r\n>1\r\n_\r\n*4\r\n#t\r\n,1.5\r\n:-7\r\n\
              =6\r\ntxt:hi\r\n_\r\n-ERR no\r\n"
        );
    }
}
