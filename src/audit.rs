//! The audit log's file: one JSON object per line.
//!
//! The file is opened for each line, so it can be moved away at any time. A line that can't be written goes to the
//! ordinary log. A thread of its own writes the lines, so a disk that hangs holds up one request for a moment, and no other.
//!
//! Invariant: unauthenticated clients can't fill the disk. Fields are cut, refusals have a rate, and the file has a size.

use anyhow::Context;
use parking_lot::Mutex;
use rangekv_net::audit::{self, AuditOutcome, Entry};
use rangekv_runtime::line_writer::LineWriter;
use rangekv_runtime::options::NodeOptions;
use serde::Serialize;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// A file of this size is renamed to `NAME.1`, which replaces the file before it.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Longer fields are cut.
const FIELD_CHARS_MAX: usize = 4096;
/// The same for refusals, whose fields an unauthenticated client chooses.
const REFUSED_CHARS_MAX: usize = 200;
/// So many refusals are written at once. After that one is written each second.
const REFUSALS_MAX: u64 = 1000;
/// A reply waits so long for its line to be in the file.
const FLUSH_MAX: Duration = Duration::from_millis(200);

/// Begins to keep the audit log. Fails if a file that the administrator has named can't be written.
pub fn keep(options: &NodeOptions) -> anyhow::Result<()> {
    let path = match &options.audit_log {
        None => Some(options.data_dir.join("audit.log")),
        Some(path) if path == Path::new("-") => None,
        Some(path) => {
            open(path).with_context(|| format!("--audit-log '{}'", path.display()))?;
            Some(path.clone())
        }
    };
    let writer = LineWriter::start("audit", move |line| {
        if let Err(error) = write(path.as_deref(), line) {
            let line = &*String::from_utf8_lossy(line);
            tracing::error!(%error, line, "the audit log can't be written");
        }
    })?;
    let (log, began) = (Mutex::new(AuditLog::default()), Instant::now());
    audit::keep_with(move |entry| {
        let line = log.lock().line(entry, began.elapsed().as_secs());
        if let Some(line) =
            line.filter(|it| !writer.push(it.as_bytes()) || !writer.flush(FLUSH_MAX))
        {
            tracing::error!(line, "the audit log may lack this line: its disk hangs");
        }
    });
    Ok(())
}

#[derive(Default)]
struct AuditLog {
    /// Each written refusal uses up one second. This is the first unused one, counted from the start.
    unused_second: u64,
    /// Refusals that were not written since the last line.
    omitted: u64,
}

#[derive(Serialize)]
struct AuditLine<'a> {
    time: String,
    /// Programs that read the log know this field by its name in release 0.2.0.
    #[serde(rename = "door")]
    frontend: &'a str,
    who: String,
    from: &'a str,
    action: String,
    object: String,
    outcome: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    #[serde(rename = "refusals_left_out", skip_serializing_if = "Option::is_none")]
    refusals_omitted: Option<u64>,
}

impl AuditLog {
    /// The line of `entry`; `None` = it is left out.
    fn line(&mut self, entry: &Entry<'_>, second: u64) -> Option<String> {
        let (outcome, reason, chars_max) = match entry.outcome {
            AuditOutcome::Done => ("done", None, FIELD_CHARS_MAX),
            AuditOutcome::Failed(why) => ("failed", Some(why), FIELD_CHARS_MAX),
            AuditOutcome::Refused(_) if self.unused_second >= second + REFUSALS_MAX => {
                self.omitted += 1;
                return None;
            }
            AuditOutcome::Refused(why) => {
                self.unused_second = self.unused_second.max(second) + 1;
                ("refused", Some(why), REFUSED_CHARS_MAX)
            }
        };
        let cut = |text: &str| match text.char_indices().nth(chars_max) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text.to_owned(),
        };
        let mut time = String::new();
        let written = SystemTime.format_time(&mut Writer::new(&mut time));
        debug_assert!(written.is_ok(), "a String takes whatever is written to it");
        let line = AuditLine {
            time,
            frontend: entry.frontend,
            who: cut(entry.who),
            from: entry.from,
            action: cut(entry.action),
            object: cut(entry.object),
            outcome,
            reason: reason.map(cut),
            refusals_omitted: Some(std::mem::take(&mut self.omitted)).filter(|n| *n > 0),
        };
        Some(serde_json::to_string(&line).expect("our own types serialise") + "\n")
    }
}

/// Without a `path`, the line goes to standard output.
fn write(path: Option<&Path>, line: &[u8]) -> io::Result<()> {
    let Some(path) = path else {
        return io::stdout().write_all(line);
    };
    let mut file = open(path)?;
    file.write_all(line)?;
    if file.metadata()?.len() >= FILE_BYTES_MAX {
        let mut older = path.as_os_str().to_owned();
        older.push(".1");
        fs::rename(path, older)?;
    }
    Ok(())
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.append(true).create(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_counted_and_hides_no_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let mut log = AuditLog::default();
        let mut add = |entry: &Entry<'_>, second| {
            let line = log.line(entry, second).unwrap_or_default();
            write(Some(&path), line.as_bytes()).unwrap();
        };
        let who = "é\n\"".repeat(1000);
        let entry = |outcome| Entry {
            frontend: "redis",
            who: &who,
            from: "10.0.0.1:1",
            action: "auth",
            object: "",
            outcome,
        };
        for _ in 0..REFUSALS_MAX + 7 {
            add(&entry(AuditOutcome::Refused("wrong")), 50);
        }
        add(&entry(AuditOutcome::Done), 50);
        add(&entry(AuditOutcome::Refused("again")), 51);
        add(&entry(AuditOutcome::Refused("too soon")), 51);
        let text = fs::read_to_string(&path).unwrap();
        let parse = |line| serde_json::from_str::<serde_json::Value>(line).unwrap();
        let lines: Vec<_> = text.lines().map(parse).collect();
        let [done, again] = &lines[REFUSALS_MAX as usize..] else {
            panic!("{} lines", lines.len());
        };
        assert_eq!(done["refusals_left_out"], 7);
        assert_eq!(done["who"], who);
        assert_eq!(again["reason"], "again");
        assert_eq!(again["who"].as_str().unwrap().chars().count(), 201);

        open(&path).unwrap().set_len(FILE_BYTES_MAX).unwrap();
        add(&entry(AuditOutcome::Done), 52);
        assert!(!path.exists() && dir.path().join("audit.log.1").exists());
    }
}
