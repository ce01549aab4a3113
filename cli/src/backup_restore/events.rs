//! Shows an archive's [`deletions`] as the events of `backup list`.

use super::commands::Report;
use crate::ctl::table::{duration, table};
use rangekv_backup::{deletions, time_text};
use rangekv_proto::backup::Deletion;
use serde_json::json;

/// Accepts the id of an event.
pub fn id(typed: &str) -> Result<u32, &'static str> {
    let id = u32::from_str_radix(typed, 16);
    id.map_err(
        |_| "expected an event of `rangekv backup list`, such as 5f0c21d7; for a time, use --at",
    )
}

/// Appends the events to a report.
pub fn append((mut text, mut json): Report, all: &[Deletion]) -> Report {
    let id = |it: &Deletion| format!("{:08x}", it.id);
    let row = |it: &Deletion| {
        let took = duration(it.ended_ms.saturating_sub(it.began_ms));
        [id(it), time_text(it.began_ms), took, deletions::text(it)]
    };
    let event = |it: &Deletion| {
        json!({
            "id": id(it), "kind": it.kind().as_str_name().to_lowercase(), "object": it.object, "user": it.user,
            "count": it.count, "time": time_text(it.began_ms), "time_ms": it.began_ms, "ended_ms": it.ended_ms,
        })
    };
    json["events"] = all.iter().map(event).collect();
    if !all.is_empty() {
        let rows = table(["EVENT", "TIME", "TOOK", "WHAT"], &[2], all.iter().map(row));
        text += &format!(
            "\n\n{rows}\n`rangekv restore --before EVENT` takes the last point before an event."
        );
    }
    (text, json)
}
