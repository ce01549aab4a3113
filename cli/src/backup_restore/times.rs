//! Times as people type them after `--at`.

use chrono::{DateTime, Days, NaiveDateTime, NaiveTime, TimeZone};
use rangekv_bench::args::parse_duration;

const EXPECTED: &str = "expected a time such as 2026-03-01T14:02:59Z, '2026-03-01 14:02:59', 14:02:59, '10m ago' or @1772373779";

/// Milliseconds since the Unix epoch. A time without a zone is in that of `now`. A time of day is its last occurrence.
pub fn parse<Zone: TimeZone>(typed: &str, now: &DateTime<Zone>) -> Result<u64, String> {
    let typed = typed.trim();
    let ms = if let Some(span) = typed.strip_suffix("ago") {
        let span = parse_duration(span.trim())?.as_millis();
        i64::try_from(span)
            .ok()
            .and_then(|span| now.timestamp_millis().checked_sub(span))
    } else if let Ok(seconds) = typed.trim_start_matches('@').parse::<f64>() {
        // A smaller number is no time of a backup, and a larger one is in milliseconds.
        (1e9..1e11)
            .contains(&seconds)
            .then(|| (seconds * 1e3).round() as i64)
    } else if let Ok(time) = typed.parse::<DateTime<chrono::FixedOffset>>() {
        Some(time.timestamp_millis())
    } else {
        let local = local(typed, now.naive_local()).ok_or(EXPECTED)?;
        let time = now.timezone().from_local_datetime(&local).single();
        Some(time.ok_or("the clocks were changed at that time: add its offset, as in 2026-10-25T02:30:00+02:00")?.timestamp_millis())
    };
    ms.and_then(|ms| u64::try_from(ms).ok())
        .ok_or_else(|| EXPECTED.into())
}

fn local(typed: &str, now: NaiveDateTime) -> Option<NaiveDateTime> {
    if let Some((date, time)) = typed.split_once([' ', 'T']) {
        return Some(NaiveDateTime::new(date.parse().ok()?, time.parse().ok()?));
    }
    let today = now.date().and_time(typed.parse::<NaiveTime>().ok()?);
    today.checked_sub_days(Days::new((today > now).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_as_they_are_typed() {
        let now = DateTime::parse_from_rfc3339("2026-03-01T14:10:00+09:00").unwrap();
        for (typed, meant) in [
            ("2026-03-01T05:02:59.250Z", "2026-03-01T05:02:59.250Z"),
            ("2026-03-01 14:02:59+01:00", "2026-03-01T13:02:59.000Z"),
            ("2026-03-01 14:02:59", "2026-03-01T05:02:59.000Z"),
            ("2026-03-01T14:02", "2026-03-01T05:02:00.000Z"),
            ("14:02:59", "2026-03-01T05:02:59.000Z"),
            ("23:00", "2026-02-28T14:00:00.000Z"),
            ("90s ago", "2026-03-01T05:08:30.000Z"),
            ("@1772341379.5", "2026-03-01T05:02:59.500Z"),
        ] {
            assert_eq!(
                rangekv_backup::time_text(parse(typed, &now).unwrap()),
                meant,
                "{typed}"
            );
        }
        for typed in [
            "",
            "14",
            "25:00",
            "2026-03-01",
            "yesterday",
            "1772341379000",
            "ago",
        ] {
            assert!(
                parse(typed, &now).unwrap_err().contains("expected"),
                "{typed}"
            );
        }
    }
}
