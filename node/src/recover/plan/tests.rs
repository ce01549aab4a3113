//! Tests of plans, on made-up surveys.

use super::*;
use bytes::Bytes;
use rangekv_proto::{Epoch, RangeId, Replica, ReplicaId, ReplicaRole};

/// Range `id` in `version`, with one replica on each of `stores`, whose id is 10 × `id` + store.
fn range(
    id: u64,
    bounds: (&'static str, &'static str),
    version: u64,
    stores: &[u64],
) -> RangeDescriptor {
    RangeDescriptor {
        id: RangeId(id),
        start: Bytes::from_static(bounds.0.as_bytes()),
        end: Bytes::from_static(bounds.1.as_bytes()),
        epoch: Epoch {
            conf_version: 1,
            version,
        },
        replicas: stores
            .iter()
            .map(|s| Replica {
                id: ReplicaId(10 * id + s),
                store: StoreId(*s),
                role: ReplicaRole::Voter,
            })
            .collect(),
    }
}

/// A replica of `range` on `store` whose log ends with entry `last` of `last_term`.
fn replica(range: &RangeDescriptor, store: u64, last_term: u64, last: u64) -> SurveyedReplica {
    SurveyedReplica {
        range: range.id.0,
        replica: 10 * range.id.0 + store,
        committed_range: hex(&range.encode()),
        final_range: hex(&range.encode()),
        term: last_term,
        applied: last - 1,
        committed: last - 1,
        last,
        last_term,
        splits: false,
        refused: String::new(),
    }
}

fn survey(store: u64, replicas: Vec<SurveyedReplica>) -> StoreSurvey {
    StoreSurvey {
        format: FORMAT,
        cluster: "7".into(),
        store,
        name: format!("n{store}"),
        incarnation: format!("{store}"),
        stores: (1..=5).map(|id| (id, format!("n{id}"))).collect(),
        removed: Vec::new(),
        highest_id: 10 * store,
        replicas,
    }
}

fn names(list: &str) -> Vec<String> {
    list.split(',').map(str::to_owned).collect()
}

fn outcomes(plan: &RecoveryPlan) -> Vec<(u64, RangeRecovery)> {
    plan.ranges
        .iter()
        .map(|r| (r.range, r.outcome.clone()))
        .collect()
}

const ALL: (&str, &str) = ("", "");

#[test]
fn the_most_advanced_log_lives_on() {
    let r1 = range(1, ("", "b"), 1, &[1, 2, 3, 4, 5]);
    let r2 = range(2, ("b", ""), 1, &[1, 2, 3, 4, 5]);
    let surveys = [
        survey(1, vec![replica(&r1, 1, 9, 40), replica(&r2, 1, 6, 99)]),
        survey(2, vec![replica(&r1, 2, 9, 41), replica(&r2, 2, 7, 50)]),
    ];
    let plan = plan(&surveys, &names("n3,n4,5")).unwrap();
    let on_two = RangeRecovery::Recovered {
        on: 2,
        ends_on: vec![1],
    };
    assert_eq!(
        outcomes(&plan),
        [(1, on_two.clone()), (2, on_two)],
        "term before index"
    );
    assert_eq!(plan.highest_id, 20);
    assert_eq!(plan.lost.values().collect::<Vec<_>>(), ["n3", "n4", "n5"]);
    let text = describe(&plan, &surveys);
    for said in [
        "n1: replica 11, term 9, last entry 40",
        "1 entries that are not known",
        "n1, n2",
    ] {
        assert!(text.contains(said), "{said}: {text}");
    }
    assert!(!text.contains("NOBODY"), "{text}");
    assert_eq!(
        super::plan(&surveys, &names("n5,n4,n3")).unwrap(),
        plan,
        "decided once"
    );
}

#[test]
fn a_majority_that_is_left_is_left_alone() {
    let r2 = range(2, ALL, 1, &[1, 2, 3]);
    let surveys = [
        survey(1, vec![replica(&r2, 1, 5, 9)]),
        survey(2, vec![replica(&r2, 2, 5, 9)]),
    ];
    let plan = plan(&surveys, &names("n3")).unwrap();
    assert_eq!(outcomes(&plan), [(2, RangeRecovery::Healthy)]);
    assert!(describe(&plan, &surveys).contains("nothing is to be recovered"));
}

#[test]
fn nobody_is_forgotten_and_nobody_is_both() {
    let r2 = range(2, ALL, 1, &[1, 2, 3, 4, 5]);
    let surveys = [survey(1, vec![replica(&r2, 1, 5, 9)])];
    for (lost, said) in [
        (
            "n3,n4,n5",
            "range 2 has a replica on n2, whose survey is missing",
        ),
        ("n1,n3,n4,n5", "its survey is given"),
        ("n9", "no store is called so; there are n1, n2"),
    ] {
        let error = plan(&surveys, &names(lost)).unwrap_err().to_string();
        assert!(error.contains(said), "{lost}: {error}");
    }
    let mut other = survey(2, vec![]);
    other.cluster = "8".into();
    let error = plan(&[surveys[0].clone(), other], &names("n3")).unwrap_err();
    assert!(error.to_string().contains("cluster 8"), "{error}");
    let twice = [surveys[0].clone(), surveys[0].clone()];
    assert!(plan(&twice, &names("n3")).is_err());
}

#[test]
fn what_was_cut_or_absorbed_since_does_not_come_back() {
    // One survivor has applied the split of range 2 at m. The other one lags, and still holds the
    // whole range.
    let whole = range(2, ALL, 1, &[1, 2, 3, 4, 5]);
    let right = range(3, ("m", ""), 2, &[1, 2, 3, 4, 5]);
    let surveys = [
        survey(1, vec![replica(&right, 1, 5, 9)]),
        survey(2, vec![replica(&whole, 2, 5, 8)]),
    ];
    let plan = plan(&surveys, &names("n3,n4,n5")).unwrap();
    let outcomes = outcomes(&plan);
    assert_eq!(outcomes[0], (2, RangeRecovery::Refused));
    assert!(matches!(
        outcomes[1].1,
        RangeRecovery::Recovered { on: 1, .. }
    ));
    // During a merge one log alone can't decide the outcome.
    let mut merging = replica(&whole, 1, 5, 9);
    merging.refused = "it was being merged with a neighbour".into();
    let plan = super::plan(&[survey(1, vec![merging])], &names("n2,n3,n4,n5")).unwrap();
    assert_eq!(plan.ranges[0].outcome, RangeRecovery::Refused);
}

#[test]
fn keys_that_nobody_holds_are_named() {
    let r2 = range(2, ("b", "m"), 1, &[1, 2, 3]);
    let surveys = [survey(1, vec![replica(&r2, 1, 5, 9)])];
    assert_eq!(gaps(&surveys), ["[, 62)", "[6d, the end)"]);
}

#[test]
fn a_lost_name_includes_the_store_that_has_replaced_it() {
    let stores =
        BTreeMap::from([(1, "n1"), (2, "n2"), (9, "n2")].map(|(id, name)| (id, name.to_owned())));
    let alive = BTreeSet::from([StoreId(1)]);
    let ids = |word: &str| {
        let lost = find_lost(&[word.to_owned()], &stores, &alive).unwrap();
        lost.into_keys().collect::<Vec<u64>>()
    };
    assert_eq!(ids("n2"), [2, 9]);
    assert_eq!(ids("9"), [9]);
    let replacement = BTreeSet::from([StoreId(9)]);
    let lost = find_lost(&["n2".to_owned()], &stores, &replacement).unwrap();
    assert_eq!(lost.into_keys().collect::<Vec<u64>>(), [2]);
}

fn recovered(on: u64, ends_on: &[u64]) -> RangeRecovery {
    let ends_on = ends_on.to_vec();
    RangeRecovery::Recovered { on, ends_on }
}

/// The outcomes for a replica on n1 and some on n3, after the loss of all other stores.
fn of_two(first: Vec<SurveyedReplica>, third: Vec<SurveyedReplica>) -> Vec<(u64, RangeRecovery)> {
    let surveys = [survey(1, first), survey(3, third)];
    outcomes(&plan(&surveys, &names("n2,n4,n5")).unwrap())
}

#[test]
fn a_survivor_with_stale_members_makes_no_majority() {
    let (old, moved) = (range(2, ALL, 1, &[1, 2, 3]), range(2, ALL, 1, &[1, 2, 4]));
    let with_stale = |first| of_two(vec![first], vec![replica(&old, 3, 5, 9)]);
    let lost = [(2, recovered(1, &[3]))];
    assert_eq!(with_stale(replica(&moved, 1, 5, 20)), lost);

    // n1 does not know that the move is committed. It would be elected, and then find out.
    let mut unsure = replica(&moved, 1, 5, 20);
    unsure.committed_range = hex(&old.encode());
    assert_eq!(with_stale(unsure), lost);

    // The replica has moved back, but n3 still has the one from before.
    let mut back = old.clone();
    back.replicas[2].id = ReplicaId(99);
    assert_eq!(with_stale(replica(&back, 1, 5, 20)), lost);

    // n3 has been removed from n1's range, or the other way round.
    assert_eq!(
        of_two(vec![], vec![replica(&old, 3, 5, 9)]),
        [(2, recovered(3, &[]))]
    );

    // A member that has only missed the move of another one still counts.
    let other = range(2, ALL, 1, &[1, 3, 4]);
    assert_eq!(
        with_stale(replica(&other, 1, 5, 20)),
        [(2, RangeRecovery::Healthy)]
    );
}

#[test]
fn a_store_that_has_missed_a_split_counts_if_the_parent_is_served() {
    let whole = replica(&range(2, ALL, 1, &[1, 2, 3]), 3, 5, 9);
    let left = replica(&range(2, ("", "m"), 2, &[1, 2, 3]), 1, 5, 20);
    let right = replica(&range(3, ("m", ""), 2, &[1, 2, 3]), 1, 6, 8);
    assert_eq!(
        of_two(vec![left.clone(), right.clone()], vec![whole.clone()]),
        [(2, RangeRecovery::Healthy), (3, RangeRecovery::Healthy)]
    );
    assert_eq!(
        of_two(vec![right], vec![whole.clone()]),
        [(2, RangeRecovery::Refused), (3, recovered(1, &[]))]
    );
    // The stale bounds don't hide that the right half is gone.
    let surveys = [survey(1, vec![left]), survey(3, vec![whole])];
    let text = describe(&plan(&surveys, &names("n2")).unwrap(), &surveys);
    assert!(
        text.contains("NOBODY HOLDS the keys [6d, the end)"),
        "{text}"
    );
    assert!(!text.contains("nothing is to be recovered"), "{text}");
}

#[test]
fn the_best_log_lives_on_although_its_split_is_not_applied() {
    let all = [1, 2, 3, 4, 5];
    let mut whole = replica(&range(2, ALL, 1, &all), 3, 5, 30);
    whole.splits = true;
    let left = replica(&range(2, ("", "m"), 2, &all), 1, 5, 20);
    let right = replica(&range(3, ("m", ""), 2, &all), 1, 6, 8);
    assert_eq!(
        of_two(vec![left, right], vec![whole]),
        [(2, recovered(3, &[1])), (3, recovered(1, &[]))]
    );
}

#[test]
fn a_range_that_was_merged_away_is_not_reported_as_lost() {
    let merged = replica(&range(2, ALL, 3, &[1, 2, 4]), 1, 5, 20);
    let left = replica(&range(2, ("", "m"), 2, &[1, 2, 3]), 3, 5, 9);
    let right = replica(&range(3, ("m", ""), 2, &[1, 2, 3]), 3, 5, 9);
    assert_eq!(
        of_two(vec![merged], vec![left, right]),
        [(2, recovered(1, &[3])), (3, RangeRecovery::Healthy)]
    );
}

#[test]
fn a_removed_store_is_no_survivor() {
    let r2 = range(2, ALL, 1, &[1, 2, 3]);
    let mut surveys = [1, 3].map(|store| survey(store, vec![replica(&r2, store, 5, 9)]));
    surveys[0].removed = vec![3];
    let error = plan(&surveys, &names("n2")).unwrap_err().to_string();
    assert!(error.contains("n3 was removed"), "{error}");
}
