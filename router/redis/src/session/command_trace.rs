//! Traces commands from the moment they are read until the reply is in the connection's buffer.

use super::Session;
use rangekv_model_redis::table::spec::CommandSpec;
use rangekv_proto::TraceMark;
use rangekv_router::trace::{AnsweredTrace, PendingTrace, TracedCalls};

/// Stands for unknown commands, whose names may be private to the client.
const UNKNOWN: &str = "unknown";
/// Most letters of an error's first word that are reported.
const WORD_MAX: usize = 32;

impl Session {
    /// Begins to trace the command that is being taken in.
    pub(super) fn begin_trace(&mut self, mark: TraceMark, spec: Option<&'static CommandSpec>) {
        let Some(tracer) = &self.frontend.tracer else {
            return;
        };
        self.calls.trace(PendingTrace {
            command: self.pipeline.next_number(),
            mark,
            name: spec.map_or(UNKNOWN, |spec| spec.name),
            began_ns: tracer.unix_ns(),
            asked: TracedCalls::default(),
        });
    }

    /// Reports a command that has its reply, if it is traced. Called
    /// only while some command is traced.
    #[cold]
    pub(super) fn end_trace(&mut self, number: u64, reply: &[u8]) {
        let (Some(open), Some(tracer)) = (self.calls.end_trace(number), &self.frontend.tracer)
        else {
            return;
        };
        tracer.answered(AnsweredTrace {
            mark: open.mark,
            name: open.name,
            began_ns: open.began_ns,
            ended_ns: tracer.unix_ns(),
            asked: open.asked,
            error: error_word(reply),
        });
    }
}

/// The first word of an error, such as `WRONGTYPE`.
fn error_word(reply: &[u8]) -> Option<String> {
    let text = reply.strip_prefix(b"-")?;
    let end = text.iter().position(|b| !b.is_ascii_alphanumeric());
    let word = &text[..end.unwrap_or(text.len()).min(WORD_MAX)];
    Some(String::from_utf8_lossy(word).into_owned())
}

#[cfg(test)]
mod tests {
    use super::error_word;

    #[test]
    fn an_error_is_told_by_its_first_word() {
        assert_eq!(
            error_word(b"-WRONGTYPE Operation\r\n").as_deref(),
            Some("WRONGTYPE")
        );
        assert_eq!(error_word(b"-ERR\r\n").as_deref(), Some("ERR"));
        assert_eq!(error_word(b"+OK\r\n"), None);
        assert_eq!(error_word(b"$-1\r\n"), None);
    }
}
