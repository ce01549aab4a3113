//! The last lines of this process's log, for `rangekv ctl report`.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// So many lines are kept, each of so many characters at most.
const LINES_MAX: usize = 2_000;
const LINE_CHARS_MAX: usize = 400;

static LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps the lines from `info` up. Those for debugging, and those of scripts, may quote what clients have sent.
pub struct RecentLogLines;

impl<S: Subscriber> Layer<S> for RecentLogLines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        if level > Level::INFO || event.metadata().name() == "script" {
            return;
        }
        let mut line = format!(
            "{} {level:>5}",
            chrono::Utc::now().format("%Y-%m-%dT%H:%M:%S%.3fZ")
        );
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => line += &format!(" {value:?}"),
            name => line += &format!(" {name}={value:?}"),
        });
        let mut lines = LINES.lock();
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(format!("{line:.LINE_CHARS_MAX$}\n"));
    }
}

/// The lines, oldest first.
pub fn text() -> String {
    LINES.lock().iter().map(String::as_str).collect()
}
