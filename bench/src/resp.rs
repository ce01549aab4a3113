//! Finds the ends of RESP replies in a stream that may be cut anywhere.
//!
//! The scanner does not store replies. It counts them, tells errors and nulls from other replies,
//! and keeps the beginning of an error's text. One read buffer can therefore serve all connections
//! of a thread. The scanner knows RESP2 and RESP3 except for pushes and attributes, which servers
//! send only to clients that asked for them.

/// Longest part of an error's text that is kept.
const ERROR_BYTES_MAX: usize = 120;

/// Greatest length of a length line: a sign and 19 digits.
const LENGTH_BYTES_MAX: usize = 20;

/// The kind of a complete reply.
#[derive(Debug, PartialEq, Eq, Clone, Copy)]
pub enum RespReplyKind<'a> {
    /// Anything but an error or a null.
    Value,
    /// Null bulk, null array, or RESP3 null.
    Null,
    /// The text of an error, cut at [`ERROR_BYTES_MAX`].
    Error(&'a [u8]),
}

/// The state between two reads of one connection.
#[derive(Default)]
pub struct ReplyScanner {
    state: RespScanState,
    /// Number of elements still missing from the current reply; 0 = between replies.
    pending: u64,
    /// The kind of the current reply, given by its outermost element.
    outcome: RespScanOutcome,
    error: Vec<u8>,
}

#[derive(Clone, Copy, Default)]
enum RespScanState {
    #[default]
    Type,
    /// A line of text. `keep` is set for the text of an outermost error.
    Text { keep: bool },
    /// The digits of a length.
    Length(LengthLine),
    /// The line feed after a length's carriage return.
    LengthEnd(LengthLine),
    /// The bytes of a bulk string and its line end. `keep` as in `Text`.
    Skip { left: u64, keep: bool },
}

/// The length of the element that began with the byte `of`, as far as it is read.
#[derive(Clone, Copy, Default)]
struct LengthLine {
    of: u8,
    value: u64,
    negative: bool,
    digits: usize,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum RespScanOutcome {
    #[default]
    Value,
    Null,
    Error,
}

impl ReplyScanner {
    /// Whether no reply is partly read.
    pub fn is_between_replies(&self) -> bool {
        self.pending == 0 && matches!(self.state, RespScanState::Type)
    }

    /// Consumes received bytes, and calls `on_reply` for each reply that they complete. Fails if they are not RESP.
    pub fn feed(
        &mut self,
        mut bytes: &[u8],
        mut on_reply: impl FnMut(RespReplyKind<'_>),
    ) -> Result<(), String> {
        while let Some(&byte) = bytes.first() {
            match self.state {
                RespScanState::Type => {
                    bytes = &bytes[1..];
                    self.begin_element(byte)?;
                }
                RespScanState::Text { keep } => {
                    let end = bytes.iter().position(|&b| b == b'\n');
                    let line = &bytes[..end.unwrap_or(bytes.len())];
                    if keep {
                        self.keep_error(line);
                    }
                    match end {
                        None => bytes = &[],
                        Some(at) => {
                            bytes = &bytes[at + 1..];
                            self.end_element(&mut on_reply);
                        }
                    }
                }
                RespScanState::Length(mut line) => {
                    bytes = &bytes[1..];
                    match byte {
                        b'-' if line.digits == 0 && !line.negative => line.negative = true,
                        b'0'..=b'9' if line.digits < LENGTH_BYTES_MAX - 1 => {
                            line.value = line.value * 10 + u64::from(byte - b'0');
                            line.digits += 1;
                        }
                        b'\r' if line.digits > 0 => {
                            self.state = RespScanState::LengthEnd(line);
                            continue;
                        }
                        _ => return Err(unexpected("a length", byte)),
                    }
                    self.state = RespScanState::Length(line);
                }
                RespScanState::LengthEnd(line) => {
                    bytes = &bytes[1..];
                    if byte != b'\n' {
                        return Err(unexpected("a line feed", byte));
                    }
                    self.begin_sized(line, &mut on_reply);
                }
                RespScanState::Skip { left, keep } => {
                    let taken = left.min(bytes.len() as u64) as usize;
                    if keep {
                        self.keep_error(&bytes[..taken]);
                    }
                    bytes = &bytes[taken..];
                    if left == taken as u64 {
                        self.end_element(&mut on_reply);
                    } else {
                        let left = left - taken as u64;
                        self.state = RespScanState::Skip { left, keep };
                    }
                }
            }
        }
        Ok(())
    }

    fn begin_element(&mut self, kind: u8) -> Result<(), String> {
        let outermost = self.pending == 0;
        if outermost {
            self.pending = 1;
            self.outcome = match kind {
                b'-' | b'!' => RespScanOutcome::Error,
                b'_' => RespScanOutcome::Null,
                _ => RespScanOutcome::Value,
            };
            self.error.clear();
        }
        let keep = outermost && self.outcome == RespScanOutcome::Error;
        self.state = match kind {
            b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => RespScanState::Text { keep },
            b'$' | b'*' | b'%' | b'~' | b'=' | b'!' => RespScanState::Length(LengthLine {
                of: kind,
                ..LengthLine::default()
            }),
            _ => return Err(unexpected("a reply", kind)),
        };
        Ok(())
    }

    fn begin_sized(&mut self, line: LengthLine, on_reply: &mut impl FnMut(RespReplyKind<'_>)) {
        let (of, value, outermost) = (line.of, line.value, self.pending == 1);
        if line.negative {
            if outermost && matches!(of, b'$' | b'*') {
                self.outcome = RespScanOutcome::Null;
            }
            return self.end_element(on_reply);
        }
        match of {
            b'$' | b'=' | b'!' => {
                // Two more bytes for the line end.
                let left = value.saturating_add(2);
                let keep = of == b'!' && self.outcome == RespScanOutcome::Error;
                self.state = RespScanState::Skip { left, keep };
            }
            _ => {
                let elements = value.saturating_mul(if of == b'%' { 2 } else { 1 });
                self.pending = self.pending.saturating_add(elements);
                self.end_element(on_reply);
            }
        }
    }

    fn end_element(&mut self, on_reply: &mut impl FnMut(RespReplyKind<'_>)) {
        self.state = RespScanState::Type;
        self.pending -= 1;
        if self.pending == 0 {
            on_reply(match self.outcome {
                RespScanOutcome::Value => RespReplyKind::Value,
                RespScanOutcome::Null => RespReplyKind::Null,
                RespScanOutcome::Error => RespReplyKind::Error(self.error.trim_ascii()),
            });
        }
    }

    fn keep_error(&mut self, text: &[u8]) {
        let room = ERROR_BYTES_MAX - self.error.len();
        self.error.extend_from_slice(&text[..text.len().min(room)]);
    }
}

fn unexpected(expected: &str, byte: u8) -> String {
    format!("expected {expected}, got '{}'", byte.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(reply: RespReplyKind<'_>) -> String {
        match reply {
            RespReplyKind::Value => "value".into(),
            RespReplyKind::Null => "null".into(),
            RespReplyKind::Error(text) => format!("error {}", String::from_utf8_lossy(text)),
        }
    }

    fn scan(chunks: &[&[u8]]) -> (Vec<String>, bool) {
        let mut scanner = ReplyScanner::default();
        let mut replies = Vec::new();
        for chunk in chunks {
            scanner
                .feed(chunk, |reply| replies.push(name(reply)))
                .unwrap();
        }
        (replies, scanner.is_between_replies())
    }

    /// Every kind of reply that a server may send, and the expected result.
    const STREAM: &[(&[u8], &str)] = &[
        (b"+OK\r\n", "value"),
        (b":42\r\n", "value"),
        (b":-1\r\n", "value"),
        (b"$5\r\nhello\r\n", "value"),
        (b"$0\r\n\r\n", "value"),
        (b"$12\r\n-ERR\r\n+OK\r\n.\r\n", "value"),
        (b"$-1\r\n", "null"),
        (b"*-1\r\n", "null"),
        (b"_\r\n", "null"),
        (b"*0\r\n", "value"),
        (b"*3\r\n:1\r\n$-1\r\n*2\r\n+a\r\n-ERR inner\r\n", "value"),
        (b"%1\r\n+key\r\n*2\r\n:1\r\n:2\r\n", "value"),
        (b"~1\r\n#t\r\n", "value"),
        (b",1.5\r\n", "value"),
        (b"-ERR unknown command\r\n", "error ERR unknown command"),
        (b"!9\r\nERR wrong\r\n", "error ERR wrong"),
        (
            b"-MOVED 3999 127.0.0.1:6381\r\n",
            "error MOVED 3999 127.0.0.1:6381",
        ),
    ];

    #[test]
    fn whole_stream_in_one_read() {
        let bytes: Vec<u8> = STREAM.iter().flat_map(|(b, _)| b.iter().copied()).collect();
        let expected: Vec<&str> = STREAM.iter().map(|(_, e)| *e).collect();
        assert_eq!(
            scan(&[&bytes]),
            (expected.iter().map(|e| e.to_string()).collect(), true)
        );
    }

    #[test]
    fn every_reply_cut_at_every_byte() {
        for (bytes, expected) in STREAM {
            for cut in 0..bytes.len() {
                let (head, tail) = bytes.split_at(cut);
                assert_eq!(
                    scan(&[head]).0,
                    [""; 0],
                    "{:?} cut at {cut}",
                    bytes.escape_ascii()
                );
                assert_eq!(scan(&[head, tail]), (vec![expected.to_string()], true));
            }
        }
    }

    #[test]
    fn stream_byte_by_byte() {
        let bytes: Vec<u8> = STREAM.iter().flat_map(|(b, _)| b.iter().copied()).collect();
        let chunks: Vec<&[u8]> = bytes.chunks(1).collect();
        assert_eq!(scan(&chunks).0.len(), STREAM.len());
    }

    #[test]
    fn half_a_reply_is_not_between_replies() {
        assert!(!scan(&[b"$5\r\nhel"]).1);
        assert!(!scan(&[b"*2\r\n:1\r\n"]).1);
    }

    #[test]
    fn long_error_is_cut_but_its_end_is_found() {
        let long = [b"-ERR ".as_slice(), &[b'x'; 500], b"\r\n+OK\r\n"].concat();
        let (replies, _) = scan(&[&long[..200], &long[200..]]);
        assert_eq!(replies[0].len(), "error ".len() + ERROR_BYTES_MAX);
        assert_eq!(replies[1], "value");
    }

    #[test]
    fn refuses_what_is_not_resp() {
        for bytes in [
            &b"HTTP/1.1 400\r\n"[..],
            b"$x\r\n",
            b"$5\n",
            b"$\r\n",
            b"$--1\r\n",
            b"\0",
        ] {
            let mut scanner = ReplyScanner::default();
            let result = scanner.feed(bytes, |_| {});
            assert!(result.is_err(), "{:?}", bytes.escape_ascii().to_string());
        }
    }
}
