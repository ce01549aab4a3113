//! The checksums of a [link](crate::link), and how its two ends agree on them.
//!
//! Invariant (**checked-before-used**): between two stores that both know checksums, no byte of a greeting or a frame is
//! used before its checksum has matched. A mismatch ends the link.
//!
//! - A frame's header has a CRC-32 of its own, so a flipped length is noticed before the reader waits for that many bytes. The
//!   frame's number on its link is mixed into it, so a frame that is lost, doubled or out of order is noticed too.
//! - The caller asks for checksums by putting one into its greeting, in four bytes that release 0.2.0 sends as zeros and ignores.
//!   That checksum has at least two bits set, so one flipped bit can't turn it into zeros.
//! - Frames go without checksums only if the answer is exactly that of release 0.2.0. No flipped bit or length turns the
//!   other answer into that one.
//!
//! A [relay](crate::relay) copies bytes, so the checksums hold from end to end.

use super::frame::HEADER_BYTES;
use std::io;

/// The bytes of a header with checksums: the lengths, the checksum of the body, and that of the header.
pub(crate) const CHECKED_HEADER_BYTES: usize = HEADER_BYTES + 8;
/// The place of a greeting's checksum, counted from the magic: the upper half of its last field.
const IN_GREETING: std::ops::Range<usize> = 52..56;

/// Said by a store that accepts a link. Release 0.2.0 sends traced requests only to a store that says it.
const ANSWER_PLAIN: &str = "traces";
/// The beginning of the answer to a greeting with a checksum.
const ANSWER_CHECKED: &str = "checksums,";

/// The format of all frames of one link, in both directions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FrameChecksumMode {
    /// Without checksums, as release 0.2.0 has them.
    #[default]
    Plain,
    /// With checksums.
    Checked,
}

impl FrameChecksumMode {
    pub(crate) fn header_bytes(self) -> usize {
        match self {
            FrameChecksumMode::Plain => HEADER_BYTES,
            FrameChecksumMode::Checked => CHECKED_HEADER_BYTES,
        }
    }

    /// The format that a caller asks for with `hello`, which is all that it says before the answer.
    pub(crate) fn of_greeting(hello: &[u8]) -> io::Result<Self> {
        match &hello[IN_GREETING] {
            [0, 0, 0, 0] => Ok(FrameChecksumMode::Plain),
            found if found == greeting_checksum(hello) => Ok(FrameChecksumMode::Checked),
            _ => Err(damaged("a greeting")),
        }
    }

    /// The text of the answer that accepts a link of this format.
    pub(crate) fn answer(self) -> String {
        match self {
            FrameChecksumMode::Plain => ANSWER_PLAIN.into(),
            FrameChecksumMode::Checked => [ANSWER_CHECKED, ANSWER_PLAIN].concat(),
        }
    }

    /// The reverse of [`answer`](Self::answer). A newer store may list more features.
    pub(crate) fn of_answer(text: &str) -> io::Result<Self> {
        match text {
            ANSWER_PLAIN => Ok(FrameChecksumMode::Plain),
            _ if text.starts_with(ANSWER_CHECKED) => Ok(FrameChecksumMode::Checked),
            _ => Err(damaged("the answer to a greeting")),
        }
    }
}

/// Whether a link has ended because bytes were changed on the way. TLS reports that with the same kind of error.
pub fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

pub(crate) fn damaged(what: &str) -> io::Error {
    let why = format!("the network has damaged {what}");
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Puts its checksum into `hello`.
pub(crate) fn seal_greeting(mut hello: Vec<u8>) -> Vec<u8> {
    let checksum = greeting_checksum(&hello);
    hello[IN_GREETING].copy_from_slice(&checksum);
    hello
}

fn greeting_checksum(hello: &[u8]) -> [u8; 4] {
    let around = [&hello[..IN_GREETING.start], &hello[IN_GREETING.end..]];
    (crc32fast::hash(&around.concat()) | 0b11).to_le_bytes()
}

/// The header of the frame with this `number` on its link, given its plain header and the checksum of its body.
pub(crate) fn seal_header(lengths: &[u8], body: u32, number: u32) -> [u8; CHECKED_HEADER_BYTES] {
    let mut header = [0; CHECKED_HEADER_BYTES];
    let (covered, own) = header.split_at_mut(HEADER_BYTES + 4);
    covered[..HEADER_BYTES].copy_from_slice(lengths);
    covered[HEADER_BYTES..].copy_from_slice(&body.to_le_bytes());
    own.copy_from_slice(&(crc32fast::hash(covered) ^ number).to_le_bytes());
    header
}

/// Checks the `header` of the frame with this `number`, and returns the checksum that its body must have.
pub(crate) fn check_header(header: &[u8], number: u32) -> io::Result<u32> {
    let (lengths, body) = header[..HEADER_BYTES + 4].split_at(HEADER_BYTES);
    let body = u32::from_le_bytes(body.try_into().expect("four bytes"));
    if seal_header(lengths, body, number) != header {
        return Err(damaged("the header of a frame"));
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{Frame, MAGIC, OutgoingFrame};
    use crate::reader::FrameReader;
    use bytes::Bytes;

    /// All copies of `bytes` with one flipped bit.
    fn flips(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        (0..bytes.len() * 8).map(|bit| {
            let mut copy = bytes.to_vec();
            copy[bit / 8] ^= 1 << (bit % 8);
            copy
        })
    }

    fn sent(mut frame: OutgoingFrame, number: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame.number = Some(number);
        assert!(frame.write(&mut bytes).unwrap());
        bytes
    }

    /// The frames that a reader without memory for large replies hands out, and whether it has then noticed damage.
    fn received(bytes: &[u8]) -> (Vec<Frame>, bool) {
        let mut reader =
            FrameReader::new(Box::new(|_, _| None)).of_format(FrameChecksumMode::Checked);
        let mut frames = Vec::new();
        for chunk in bytes.chunks(29) {
            reader.push(chunk);
            loop {
                match reader.next_frame() {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => return (frames, is_damage(&error)),
                }
            }
        }
        (frames, false)
    }

    #[test]
    fn no_flipped_bit_switches_checksums_off() {
        let plain = [&MAGIC[..], &[9; 44], &[0; 4], &[3; 8]].concat();
        let hello = seal_greeting(plain.clone());
        let format = |hello: &[u8]| FrameChecksumMode::of_greeting(hello).ok();
        assert_eq!(format(&plain), Some(FrameChecksumMode::Plain));
        assert_eq!(format(&hello), Some(FrameChecksumMode::Checked));
        assert!(flips(&hello).all(|it| format(&it).is_none()));
        let answer = FrameChecksumMode::Checked.answer().into_bytes();
        let cuts = (0..answer.len()).map(|length| answer[..length].to_vec());
        for damaged in flips(&answer).chain(cuts) {
            let format = FrameChecksumMode::of_answer(&String::from_utf8_lossy(&damaged));
            assert_ne!(format.ok(), Some(FrameChecksumMode::Plain));
        }
    }

    #[test]
    fn a_frame_that_is_changed_lost_or_doubled_is_noticed_at_once() {
        let [raft, requests] = ["raft", "SET k 1000"].map(Bytes::from);
        let first = sent(OutgoingFrame::new(vec![raft], requests, Bytes::new()), 0);
        let second = sent(OutgoingFrame::heartbeat(), 1);
        let (frames, is_damaged) = received(&[&first[..], &second].concat());
        assert!(frames.len() == 2 && frames[0].requests == "SET k 1000" && !is_damaged);
        for damaged in flips(&first).chain([second]) {
            let (frames, is_damaged) = received(&damaged);
            assert!(frames.is_empty() && is_damaged, "{damaged:?}");
        }
        let (frames, is_damaged) = received(&first.repeat(2));
        assert!(frames.len() == 1 && is_damaged);
    }

    #[test]
    fn a_reply_that_is_skipped_is_checked_too() {
        let reply = Bytes::from(vec![7; 200_000]);
        let mut bytes = sent(OutgoingFrame::of_reply(5, reply), 0);
        bytes.extend(sent(OutgoingFrame::heartbeat(), 1));
        let skipped = Vec::from_iter(received(&bytes).0.iter().map(|it| it.skipped));
        assert_eq!(skipped, [Some((5, 200_000)), None]);
        // The token.
        bytes[CHECKED_HEADER_BYTES] ^= 1;
        let (frames, is_damaged) = received(&bytes);
        assert!(frames.is_empty() && is_damaged);
    }
}
