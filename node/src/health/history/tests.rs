use super::*;

const HOUR: u64 = 3_600;

fn ended(check: &str, store: Option<u64>, from_s: u64, to_s: u64) -> HealthEvent {
    let kind = checks::ALL.iter().find(|it| it.name == check).unwrap();
    let span_ms = (from_s * 1_000, to_s * 1_000);
    let event = HealthEvent::new(check, kind.severity, "facts", span_ms);
    HealthEvent { store, ..event }
}

/// Lets one observer see these checks fail in each second of `seconds`.
fn see(history: &mut HealthHistory, seconds: std::ops::Range<u64>, checks: &[&str]) {
    for s in seconds {
        let failing = checks.iter().map(|check| HealthEvent {
            is_ongoing: true,
            ..ended(check, None, s, s)
        });
        history.observe(s * 1_000, failing.collect(), |_| true);
    }
}

fn spans(history: &HealthHistory) -> Vec<(u64, u64, bool)> {
    let span = |it: &HealthEvent| (it.began_ms / 1_000, it.until_ms / 1_000, it.is_ongoing);
    history.events.iter().map(span).collect()
}

#[test]
fn an_event_ends_when_its_check_was_last_seen() {
    let mut history = HealthHistory::default();
    see(&mut history, 10..20, &["no-majority"]);
    see(&mut history, 20..22, &[]);
    see(&mut history, 22..37, &["no-majority"]);
    assert_eq!(spans(&history), [(10, 36, true)]);
    see(&mut history, 37..50, &[]);
    see(&mut history, 50..52, &["no-majority"]);
    assert_eq!(spans(&history), [(10, 36, false), (50, 51, true)]);
}

#[test]
fn a_steady_state_changes_no_digest() {
    let mut history = HealthHistory::default();
    let empty = history.digest();
    see(&mut history, 0..2, &["no-backup"]);
    let before = history.digest();
    see(&mut history, 2..1_000, &["no-backup"]);
    assert_eq!(history.digest(), before);
    see(&mut history, 1_000..1_010, &[]);
    assert!(![empty, before].contains(&history.digest()));
}

#[test]
fn a_new_observer_goes_on_with_an_event_and_an_old_copy_revives_none() {
    let mut first = HealthHistory::default();
    see(&mut first, 10..20, &["store-down"]);
    let mut second = first.clone();
    see(&mut second, 500..510, &["store-down"]);
    see(&mut second, 510..520, &[]);
    second.merge(first.events.clone());
    assert_eq!(spans(&second), [(10, 509, false)]);
    // A node returns with an event that nobody else has heard of.
    let mut third = HealthHistory::default();
    see(&mut third, 900..910, &["store-down"]);
    third.merge(first.events);
    assert_eq!(spans(&third), [(10, 19, false), (900, 909, true)]);
}

#[test]
fn flapping_neither_grows_the_history_nor_displaces_the_night() {
    let night = [
        ended("client-errors", Some(1), 3 * HOUR, 3 * HOUR + 26),
        ended("no-majority", None, 3 * HOUR, 3 * HOUR + 26),
    ];
    let mut history = HealthHistory::default();
    history.merge(night.clone());
    for s in (5 * HOUR..9 * HOUR).step_by(20) {
        history.merge([ended("client-errors", Some(1), s, s + 5)]);
    }
    assert_eq!(history.events.len(), SERIES_MAX + 1);
    let times: u64 = history.events.iter().map(|it| it.times).sum();
    assert_eq!(times, 2 + 4 * HOUR / 20);
    for s in 9 * HOUR..9 * HOUR + 700 {
        history.merge([ended("no-leader", Some(s), s, s)]);
    }
    assert_eq!(history.events.len(), EVENTS_MAX);
    assert!(night.iter().all(|it| history.events.contains(it)));
}

#[test]
fn copies_converge() {
    for seed in 1..=20_u64 {
        let mut state = seed;
        let mut draw = |below: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % below
        };
        let mut copies = [(); 3].map(|()| HealthHistory::default());
        for copy in &mut copies {
            for _ in 0..400 {
                let (check, from) = (["clock", "elections"][draw(2) as usize], draw(HOUR));
                copy.merge([HealthEvent {
                    is_ongoing: draw(4) == 0,
                    facts: draw(3).to_string(),
                    ..ended(check, Some(draw(seed)), from, from + draw(20))
                }]);
            }
        }
        for (from, to) in [(1, 0), (0, 1), (2, 0), (0, 2)].repeat(4) {
            let events = copies[from].events.clone();
            copies[to].merge(events);
        }
        assert!(copies.iter().all(|it| *it == copies[0]), "seed {seed}");
    }
}

#[test]
fn the_last_incident_is_the_cause_of_the_worst_event_of_a_day() {
    let mut history = HealthHistory::default();
    history.merge([
        ended("no-majority", None, 100, 126),
        ended("client-errors", Some(1), 104, 134),
        ended("store-down", Some(2), HOUR, HOUR + 9),
        ended("slow-disk", Some(2), 2 * HOUR, 3 * HOUR),
    ]);
    let last = |hours| {
        history
            .last_incident(hours * HOUR * 1_000, &[])
            .map(|it| it.check)
    };
    assert_eq!(last(4).as_deref(), Some("no-majority"));
    assert_eq!(last(25).as_deref(), Some("store-down"));
    assert_eq!(last(26), None);
}

#[test]
fn a_short_outage_and_a_planned_restart_do_not_hide_a_long_outage() {
    let mut history = HealthHistory::default();
    let restart = HealthEvent::new(
        "node-restarted",
        Severity::Warning,
        "",
        (5_001_000, 5_100_000),
    );
    history.merge([
        ended("store-down", Some(1), 100, 160),
        ended("store-down", Some(2), HOUR, HOUR + 9),
        ended("store-down", Some(3), 5_000, 5_101),
        HealthEvent {
            store: Some(3),
            ..restart
        },
    ]);
    let incident = history.last_incident(2 * HOUR * 1_000, &[]).unwrap();
    assert_eq!(incident.store, Some(1));
}

#[test]
fn the_view_of_a_node_that_was_cut_off_is_not_shown() {
    let seen_by = |store, from_s, to_s| HealthEvent {
        observer: Some(store),
        ..ended("no-majority", None, from_s, to_s)
    };
    let mut history = HealthHistory::default();
    history.merge([
        seen_by(3, 104, 500),
        seen_by(1, 200, 230),
        seen_by(2, 201, 232),
    ]);
    history.merge([ended("store-down", Some(3), 100, 501)]);
    let expected = [
        ended("no-majority", None, 200, 232),
        ended("store-down", Some(3), 100, 501),
    ];
    assert_eq!(history.shown(), expected);
}
