//! Shows how long work goes, on standard error: a bar on a terminal, otherwise a line now and then.

use crate::ctl::table::{bytes, duration};
use crate::terminal::output;
use indicatif::{ProgressBar, ProgressStyle};
use rangekv_backup::restore::RestoreObserver;
use rangekv_backup::time_text;
use rangekv_transfer::ProgressUnit;
use serde_json::{Value as Json, json};
use std::cell::Cell;
use std::time::{Duration, Instant};

const BYTES_TEMPLATE: &str =
    "{msg} {wide_bar} {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
const KEYS_TEMPLATE: &str = "{msg} {wide_bar} {human_pos} of {human_len}, {eta} left";

/// Without a terminal, a line is written this often.
const LINE_EVERY: Duration = Duration::from_secs(5);

/// Shows progress on standard error, as a bar or as occasional lines. The bar goes when this is dropped.
pub struct ProgressDisplay {
    bar: ProgressBar,
    pub doing: &'static str,
    unit: ProgressUnit,
    /// Lines are JSON.
    json: bool,
    /// When the last line was written.
    shown: Cell<Instant>,
}

impl ProgressDisplay {
    /// For work that is counted in bytes.
    pub fn new(doing: &'static str, json: bool) -> ProgressDisplay {
        ProgressDisplay::counting(doing, ProgressUnit::Bytes, json)
    }

    pub fn counting(doing: &'static str, unit: ProgressUnit, json: bool) -> ProgressDisplay {
        let bar = if json {
            ProgressBar::hidden()
        } else {
            ProgressBar::no_length()
        };
        let template = match unit {
            ProgressUnit::Bytes => BYTES_TEMPLATE,
            ProgressUnit::Keys => KEYS_TEMPLATE,
        };
        bar.set_style(ProgressStyle::with_template(template).expect("our own template"));
        ProgressDisplay {
            bar: bar.with_message(doing),
            doing,
            unit,
            json,
            shown: Cell::new(Instant::now()),
        }
    }

    /// Writes a line above the bar: the text, or else the JSON.
    pub fn say(&self, text: &str, json: &Json) {
        let line = if self.json { &json.to_string() } else { text };
        self.bar.suspend(|| output::note(line));
    }

    /// Says that something has failed, and is tried again.
    pub fn warn(&self, warning: &dyn std::fmt::Display) {
        let json = json!({ "warning": warning.to_string() });
        self.say(&format!("warning: {warning}"), &json);
    }

    /// So much is done, of about `total`.
    pub fn set(&self, done: u64, total: u64) {
        let (is_first, total) = (self.bar.length().is_none(), total.max(done));
        self.bar.set_length(total);
        self.bar.set_position(done);
        if is_first {
            // What an earlier run has done says nothing about the rate.
            self.bar.reset_eta();
        }
        if self.bar.is_hidden() && self.shown.get().elapsed() >= LINE_EVERY {
            self.shown.set(Instant::now());
            let doing = self.doing;
            let rate = self.bar.per_sec() as u64;
            let left_ms = self.bar.eta().as_millis() as u64;
            let (unit, shown): (_, fn(u64) -> String) = match self.unit {
                ProgressUnit::Bytes => ("bytes", bytes),
                ProgressUnit::Keys => ("keys", |count| count.to_string()),
            };
            self.say(
                &format!("{doing}: {} of {}, {}/s, {} left", shown(done), shown(total), shown(rate), duration(left_ms)),
                &json!({
                    "doing": doing, format!("done_{unit}"): done, format!("total_{unit}"): total, format!("{unit}_per_second"): rate,
                    "left_ms": left_ms,
                }),
            );
        }
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

impl RestoreObserver for ProgressDisplay {
    fn chosen(&self, time_ms: u64, resumes: bool) {
        let time = time_text(time_ms);
        let how = if resumes {
            "going on with"
        } else {
            "restoring"
        };
        let json = json!({ "point": time, "resumes": resumes });
        self.say(&format!("{how} the point of {time}"), &json);
    }

    fn progress(&self, done_bytes: u64, total_bytes: u64) {
        self.set(done_bytes, total_bytes);
    }

    fn warning(&self, text: &str) {
        self.warn(&text);
    }
}
