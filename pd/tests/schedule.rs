//! Scheduling scripts: `tests/schedule/*.txt`, each named for its scenario.
//!
//! A script is a sequence of blocks, separated by empty lines. A block changes the view and runs
//! one round of all schedulers. The results are below `---`. When the next block begins, all orders
//! have been carried out, and the ranges whose leaders moved are cooling down.
//!
//! ```text
//! config NAME=VALUE      (range-merge is off until a script switches it on)
//! store ID NAME [@ZONE] [silent] [lost] [draining] [low] [full] [placement] [slow] [>SUCCESSOR]
//! only SCHEDULER...      (shows only the results of these)
//! range ID[-ID] on STORE... led-by STORE|nobody [moving-to STORE] [lagging STORE] [cooling]
//!     [held] [backing-off] [hot] [needed] [going-to STORE... [for SCHEDULER]]
//!     [size BYTES] [reads QPS] [writes QPS] [load-key KEY]
//! leaving ID             (shows in this block why the store can't be emptied)
//! cooled                 (ends the cooldown of all ranges)
//! gone ID                (removes the store)
//! ```
//!
//! After a store in `on STORE...`: `?` learner, `+` incoming voter, `-` demoting voter.
//!
//! `UPDATE_GOLDEN=1` rewrites the scripts. Review the difference like code.

use crate::model;

use model::pursue;
use proptest::prelude::*;
use rangekv_pd::config::{self, Config};
use rangekv_pd::operator::{OperatorGoal, OperatorProposal, SchedulerKind};
use rangekv_pd::schedule::{drain_status, merge_ranges, schedule};
use rangekv_pd::view::{ClusterView, FreeSpaceLevel, RangeView, StoreView};
use rangekv_proto::{Epoch, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

/// A script's state.
#[derive(Default)]
struct Script {
    view: ClusterView,
    settings: BTreeMap<String, String>,
    shown: BTreeSet<String>,
    leaving: Option<StoreId>,
}

#[test]
fn scripts() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/schedule");
    let mut paths: Vec<_> = std::fs::read_dir(&dir)
        .unwrap()
        .map(|e| e.unwrap().path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {dir:?}");
    for path in paths {
        let script = std::fs::read_to_string(&path).unwrap();
        let played = play(&script);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, played).unwrap();
        } else {
            let difference = similar::TextDiff::from_lines(&script, &played);
            let difference = difference.unified_diff().to_string();
            let why = format!("{path:?}; UPDATE_GOLDEN=1 rewrites it");
            assert!(difference.is_empty(), "{why}\n{difference}");
        }
    }
}

#[test]
fn a_requested_merge_waits_until_a_new_learner_is_gone() {
    for (left, goes_on) in [("1 2 3", true), ("1 2 3 4?", false)] {
        let mut script = Script::default();
        command(&mut script, &format!("range 2 on {left} led-by 1"));
        command(&mut script, "range 3 on 1 2 3 led-by 1");
        let [left, right] = [0, 1].map(|at| &script.view.ranges[at]);
        let step = merge_ranges::step(left, right, SchedulerKind::Manual, String::new());
        assert_eq!(step.is_some(), goes_on);
    }
}

fn play(text: &str) -> String {
    let mut script = Script::default();
    // Most scripts are about something else, but their few ranges are small and cold.
    command(&mut script, "config range-merge=off");
    let mut blocks = Vec::new();
    for block in text.split("\n\n") {
        let input: Vec<&str> = block.lines().take_while(|line| *line != "---").collect();
        for line in &input {
            command(&mut script, line);
        }
        blocks.push(format!("{}\n---\n{}", input.join("\n"), round(&mut script)));
    }
    blocks.join("\n")
}

fn command(script: &mut Script, line: &str) {
    let view = &mut script.view;
    let mut words = line.split_whitespace();
    match words.next() {
        None | Some("#") => {}
        Some("only") => script.shown = words.map(str::to_owned).collect(),
        Some("config") => {
            let (name, value) = words.next().unwrap().split_once('=').unwrap();
            let value = config::check(name, value).unwrap();
            script.settings.insert(name.to_owned(), value);
            view.config = Config::from_pairs(script.settings.iter());
        }
        Some("store") => {
            let id = StoreId(words.next().unwrap().parse().unwrap());
            let name = words.next().unwrap().to_owned();
            let (zones, rest): (Vec<&str>, Vec<&str>) = words.partition(|w| w.starts_with('@'));
            let zone = zones.first().map_or("", |it| &it[1..]);
            let successor = rest.iter().find_map(|it| it.strip_prefix('>'));
            let is = |word: &str| rest.contains(&word);
            let known = [
                "silent",
                "lost",
                "draining",
                "low",
                "full",
                "placement",
                "slow",
            ];
            assert!(
                rest.iter().all(|w| known.contains(w) || w.starts_with('>')),
                "{line}"
            );
            view.stores.retain(|s| s.id != id);
            view.stores.push(StoreView {
                id,
                name,
                live: !is("silent") && !is("lost"),
                lost: is("lost"),
                draining: is("draining"),
                successor: successor.unwrap_or_default().into(),
                spare_bytes: if is("full") { 0 } else { u64::MAX },
                disk: match (is("full"), is("low")) {
                    (true, _) => FreeSpaceLevel::Full,
                    (_, true) => FreeSpaceLevel::Low,
                    _ => FreeSpaceLevel::Enough,
                },
                placement: is("placement"),
                slow: is("slow").then(|| "syncs take long".into()),
                zone: zone.into(),
                ..StoreView::default()
            });
            view.stores.sort_by_key(|s| s.id);
        }
        Some("gone") => {
            let id = StoreId(words.next().unwrap().parse().unwrap());
            view.stores.retain(|s| s.id != id);
        }
        Some("range") => {
            let ids = words.next().unwrap();
            let (first, last) = ids.split_once('-').unwrap_or((ids, ids));
            let rest: Vec<&str> = words.collect();
            for id in first.parse().unwrap()..=last.parse().unwrap() {
                let range = range(id, &rest);
                view.ranges.retain(|r| r.range.id != range.range.id);
                view.ranges.push(range);
            }
            view.ranges.sort_by_key(|r| r.range.id);
        }
        Some("leaving") => script.leaving = Some(StoreId(words.next().unwrap().parse().unwrap())),
        Some("cooled") => view.ranges.iter_mut().for_each(|r| r.cooling = false),
        Some(other) => panic!("unknown command {other}"),
    }
}

/// A range with replica `10 * id + store` on each store.
fn range(id: u64, words: &[&str]) -> RangeView {
    let mut range = RangeView {
        range: RangeDescriptor {
            id: RangeId(id),
            start: id.to_be_bytes().to_vec().into(),
            end: (id + 1).to_be_bytes().to_vec().into(),
            epoch: Epoch {
                conf_version: 1,
                version: id,
            },
            replicas: Vec::new(),
        },
        ..RangeView::default()
    };
    let store = |word: &str| StoreId(word.parse().unwrap());
    let mut clause = "";
    for word in words {
        match (*word, clause) {
            ("cooling", _) => range.cooling = true,
            ("held", _) => range.held = true,
            ("backing-off", _) => range.backing_off = true,
            ("hot", _) => range.hot = true,
            ("needed", _) => range.was_needed = true,
            (
                "on" | "led-by" | "moving-to" | "lagging" | "going-to" | "for" | "size" | "reads"
                | "writes" | "load-key",
                _,
            ) => clause = word,
            ("nobody", "led-by") => range.leader = None,
            (word, "led-by") => range.leader = Some(store(word)),
            (word, "for") => {
                range.goal_of = SchedulerKind::ALL.into_iter().find(|s| s.name() == word);
                assert!(range.goal_of.is_some(), "unknown scheduler {word}");
            }
            (word, "size") => range.size_bytes = word.parse().unwrap(),
            (word, "reads") => range.reads = word.parse().unwrap(),
            (word, "writes") => range.writes = word.parse().unwrap(),
            (word, "load-key") => range.load_key = word.to_owned().into(),
            (word, "moving-to") => range.goal = Some(OperatorGoal::Lead(store(word))),
            (word, "going-to") => {
                let mut to = match range.goal.take() {
                    Some(OperatorGoal::Place { voters, .. }) => voters,
                    _ => BTreeSet::new(),
                };
                to.insert(store(word));
                range.goal = Some(OperatorGoal::Place {
                    voters: to,
                    learners: BTreeSet::new(),
                });
            }
            (word, "lagging") => {
                let id = id * 10 + word.parse::<u64>().unwrap();
                range.lagging.insert(ReplicaId(id));
            }
            (word, "on") => {
                let number: u64 = word.trim_end_matches(['?', '+', '-']).parse().unwrap();
                let role = match word.chars().last() {
                    Some('?') => ReplicaRole::Learner,
                    Some('+') => ReplicaRole::IncomingVoter,
                    Some('-') => ReplicaRole::DemotingVoter,
                    _ => ReplicaRole::Voter,
                };
                range.range.replicas.push(Replica {
                    id: ReplicaId(id * 10 + number),
                    store: StoreId(number),
                    role,
                });
            }
            (word, _) => panic!("unknown word {word}"),
        }
    }
    range
}

/// Runs one round of all schedulers, then carries out all proposals step by step.
fn round(script: &mut Script) -> String {
    let mut out = String::new();
    let view = &mut script.view;
    let mut reasons = Vec::new();
    for verdict in schedule(view) {
        let scheduler = verdict.scheduler;
        for p in verdict.proposals {
            let epoch = view.range(p.range).unwrap().range.epoch;
            let at = format!("{}/{}", epoch.conf_version, epoch.version);
            let (range, goal, why) = (p.range, &p.goal, &p.reason);
            writeln!(out, "range {range} at {at}: {goal} because {why}").unwrap();
            arrive(view, &p, &mut out);
        }
        if script.shown.is_empty() || script.shown.contains(scheduler.name()) {
            reasons.extend(verdict.reasons);
        }
    }
    for reason in reasons {
        let about = reason
            .range
            .map_or(String::new(), |r| format!(" of range {r}"));
        writeln!(out, "{}{about}: {}", reason.scheduler.name(), reason.text).unwrap();
    }
    if let Some(store) = script.leaving.take() {
        let why = drain_status::obstacle(view, store).unwrap_or("nothing is in the way".into());
        writeln!(out, "{}: {why}", view.name(store)).unwrap();
    }
    out
}

fn arrive(view: &mut ClusterView, proposal: &OperatorProposal, out: &mut String) {
    let stores = view.stores.clone();
    let mut ranges = view.ranges.iter_mut();
    let range = ranges.find(|r| r.range.id == proposal.range).unwrap();
    range.goal = None;
    range.cooling = matches!(proposal.goal, OperatorGoal::Lead(_));
    let (steps, stopped) = pursue(range, &proposal.goal, &stores);
    if matches!(proposal.goal, OperatorGoal::Place { .. }) {
        for step in steps {
            writeln!(out, "  {step}").unwrap();
        }
    }
    if let Some(why) = stopped {
        writeln!(out, "  {why}").unwrap();
    }
}

/// Up to six stores, some silent or draining, at most one slow, and ranges with replicas on random ones.
fn any_view() -> impl Strategy<Value = ClusterView> {
    let store = (
        prop::bool::weighted(0.8),
        prop::bool::weighted(0.2),
        prop::bool::weighted(0.2),
    );
    let one = (
        any::<u64>(),
        0usize..9,
        prop::bool::weighted(0.1),
        any::<u8>(),
        0u8..10,
    );
    let stores = prop::collection::vec(store, 1..7);
    let ranges = prop::collection::vec(one, 0..40);
    (stores, ranges, 1u64..13).prop_map(|(stores, ranges, slow)| {
        let n = stores.len() as u64;
        let stores: Vec<StoreView> = stores
            .into_iter()
            .zip(1..)
            .map(|((live, draining, placement), id)| StoreView {
                id: StoreId(id),
                name: format!("n{id}"),
                live,
                lost: false,
                draining,
                spare_bytes: u64::MAX,
                placement,
                slow: (id == slow).then(String::new),
                ..StoreView::default()
            })
            .collect();
        let ranges = ranges
            .into_iter()
            .zip(1..)
            .map(|((bits, leader, cooling, lag, role), id)| {
                let on = (1..=n).filter(|s| bits >> s & 1 == 1);
                let mut replicas: Vec<Replica> = on
                    .map(|s| Replica {
                        id: ReplicaId(id * 10 + s),
                        store: StoreId(s),
                        role: ReplicaRole::Voter,
                    })
                    .collect();
                let leader = replicas.get(leader).map(|r| r.store);
                let lagging = replicas.iter().filter(|r| lag >> (r.store.0 % 8) & 1 == 1);
                let lagging = lagging.map(|r| r.id).collect();
                if let Some(last) = replicas.last_mut() {
                    last.role = match role {
                        0 => ReplicaRole::IncomingVoter,
                        1 => ReplicaRole::DemotingVoter,
                        2 => ReplicaRole::Learner,
                        _ => ReplicaRole::Voter,
                    };
                }
                let words = ["on"];
                RangeView {
                    range: RangeDescriptor {
                        replicas,
                        ..range(id, &words).range
                    },
                    leader,
                    cooling,
                    lagging,
                    ..RangeView::default()
                }
            });
        ClusterView {
            stores,
            ranges: ranges.collect(),
            ..ClusterView::default()
        }
    })
}

/// Difference between the most and the fewest leaders on stores that may lead.
fn spread(view: &ClusterView) -> u64 {
    let leaders = view.leaders();
    let able = view.data_stores().filter(|s| s.can_lead());
    let counts: Vec<u64> = able.map(|s| leaders[&s.id]).collect();
    counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0)
}

/// The leader transfers that the schedulers propose.
fn transfers(view: &ClusterView) -> Vec<(RangeId, StoreId)> {
    let leading = [
        SchedulerKind::RelieveSlow,
        SchedulerKind::EvictLeaders,
        SchedulerKind::BalanceLeaders,
    ];
    let verdicts = schedule(view).into_iter();
    let proposals = verdicts
        .filter(|it| leading.contains(&it.scheduler))
        .flat_map(|v| v.proposals);
    let to = |p: OperatorProposal| match p.goal {
        OperatorGoal::Lead(to) => (p.range, to),
        other => panic!("{other}"),
    };
    proposals.map(to).collect()
}

proptest! {
    #[test]
    fn every_order_is_allowed_and_useful(view in any_view()) {
        let round = schedule(&view);
        prop_assert_eq!(&round, &schedule(&view));
        prop_assert!(round.iter().all(|v| !v.reasons.is_empty() || !v.proposals.is_empty()));
        let wanted = round.iter().flat_map(|v| &v.proposals);
        let mut seen = BTreeSet::new();
        for proposal in wanted {
            prop_assert!(seen.insert(proposal.range), "two operators for {}", proposal.range);
        }
        for verdict in &round {
            for proposal in &verdict.proposals {
                let OperatorGoal::Place { voters, learners } = &proposal.goal else { continue };
                let range = view.range(proposal.range).unwrap();
                let given = (voters | learners).into_iter().filter(|s| range.range.replica_on(*s).is_none());
                for store in given {
                    prop_assert!(view.belongs(proposal.range, store), "{} to {store}", proposal.range);
                }
            }
        }
        for (id, to) in transfers(&view) {
            let range = view.range(id).unwrap();
            let target = view.store(to).unwrap();
            let source = view.store(range.leader.unwrap()).unwrap();
            let replica = range.range.replica_on(to).unwrap();
            let urgent = source.draining || source.slow.is_some();
            prop_assert!(target.can_lead() && source.live && to != source.id);
            prop_assert!((!range.cooling || urgent) && !range.range.is_joint());
            prop_assert!(replica.role == ReplicaRole::Voter && !range.lagging.contains(&replica.id));
            prop_assert!(id != RangeId(1) || urgent);
        }
    }

    #[test]
    fn rounds_come_to_rest(view in any_view()) {
        let mut view = view;
        for store in &mut view.stores {
            (store.draining, store.slow) = (false, None);
        }
        // Test leaders alone.
        view.config.off.extend(["replica-repair", "replica-balance"]);
        for _ in 0..40 {
            let before = spread(&view);
            let transfers = transfers(&view);
            if transfers.is_empty() {
                return Ok(());
            }
            for (id, to) in transfers {
                let mut ranges = view.ranges.iter_mut();
                ranges.find(|r| r.range.id == id).unwrap().leader = Some(to);
            }
            prop_assert!(spread(&view) <= before, "spread {} -> {}", before, spread(&view));
        }
        prop_assert!(false, "never quiet");
    }
}
