//! How much memory the replies will take that a connection waits for.
//!
//! Nobody knows it before they come. But a client that pipelines a thousand large `HGETALL`s sent the first ones a
//! moment ago. So a reply is taken to be as large as the last ones to the same command.

/// Bytes of a reply to a command that the connection has not used yet.
const UNKNOWN: usize = 256 << 10;

/// Sizes of the last replies by command.
#[derive(Default)]
pub(super) struct ExpectedReplySizes {
    /// Index of the command's [counters](super::counters::position), and bytes. Connections use few different commands.
    sizes: Vec<(usize, usize)>,
}

impl ExpectedReplySizes {
    /// Bytes to expect of the next reply to `command`.
    pub fn bytes(&self, command: usize) -> usize {
        let found = self.sizes.iter().find(|(known, _)| *known == command);
        found.map_or(UNKNOWN, |(_, bytes)| *bytes)
    }

    /// Takes in the size of a reply. Some small ones among large ones change little.
    ///
    /// An error never lowers the estimate. Otherwise each refusal for lack of memory would let more commands start.
    pub fn note(&mut self, command: usize, reply: &[u8]) {
        let bytes = reply.len();
        if reply.first() == Some(&b'-') && bytes < self.bytes(command) {
            return;
        }
        match self.sizes.iter_mut().find(|(known, _)| *known == command) {
            Some((_, expected)) => *expected = bytes.max(*expected / 4 * 3),
            None => self.sizes.push((command, bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_replies_are_expected_at_once_and_forgotten_slowly() {
        let mut expected = ExpectedReplySizes::default();
        assert_eq!(expected.bytes(1), UNKNOWN);
        expected.note(1, b"+OK\r\n");
        assert_eq!(expected.bytes(1), 5);
        expected.note(1, &vec![b'$'; 1 << 20]);
        expected.note(1, b"+OK\r\n");
        assert_eq!(expected.bytes(1), 3 << 18);
        (0..100).for_each(|_| expected.note(1, b"+OK\r\n"));
        assert_eq!(expected.bytes(1), 5);
        assert_eq!(expected.bytes(2), UNKNOWN);
    }

    #[test]
    fn errors_only_raise_the_estimate() {
        let mut expected = ExpectedReplySizes::default();
        expected.note(1, b"-TRYAGAIN\r\n");
        assert_eq!(expected.bytes(1), UNKNOWN);
        expected.note(1, &[b'$'; 1_000]);
        expected.note(1, b"-TRYAGAIN\r\n");
        assert_eq!(expected.bytes(1), 1_000);
        expected.note(1, &[b'-'; 2_000]);
        assert_eq!(expected.bytes(1), 2_000);
    }
}
