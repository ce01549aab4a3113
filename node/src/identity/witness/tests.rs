use super::*;
use crate::identity::DataDir;
use crate::identity::address_book::AddressBook;
use crate::identity::membership::StoreAddresses;
use rangekv_pd::state::StoreRole;
use std::path::Path;
use tempfile::{TempDir, tempdir};

/// Starts run `number` of `store` over a log that is durable up to `sequence`.
fn start(dir: &Path, store: u64, number: u64, sequence: u64) -> Arc<Membership> {
    let data = DataDir::open(dir).unwrap();
    let book = Arc::new(AddressBook::open(data.files.clone()).unwrap());
    let (name, role) = (format!("n{store}"), StoreRole::Store);
    let member = Membership::new(
        data,
        None,
        name.clone(),
        role,
        StoreAddresses::default(),
        book,
    );
    let address = |store| pb::StoreAddress {
        store,
        ..pb::StoreAddress::default()
    };
    let offer = pb::Initialise {
        cluster: 7,
        store,
        name,
        incarnation: member.incarnation,
        stores: vec![address(1), address(2)],
        cluster_version: rangekv_proto::ClusterVersion::CURRENT.0,
        ..pb::Initialise::default()
    };
    member.take(&offer).unwrap();
    member.witness.open(&member, number).unwrap();
    let durable = Arc::new(AtomicU64::new(sequence));
    member.witness.begin(&member, durable).unwrap();
    member
}

fn copy(dir: &Path) -> TempDir {
    let copy = tempdir().unwrap();
    for name in ["IDENTITY", "STORES", "RUNS"] {
        std::fs::copy(dir.join(name), copy.path().join(name)).unwrap();
    }
    copy
}

/// Store 1, restarted after it has heard `other` report `sequence`.
fn witness_of(dir: &Path, other: &Membership, sequence: u64) -> Arc<Membership> {
    let member = start(dir, 1, 900, 0);
    let durable = other.witness.durable.get().unwrap();
    durable.store(sequence, Relaxed);
    let answer = other.witness.progress();
    assert!(!member.witness.note_progress(StoreId(2), None, answer));
    member.witness.save(&member).unwrap();
    drop(member);
    start(dir, 1, 901, 0)
}

/// Whether `witness` refuses `other`. The latter must come to the same verdict by itself.
fn is_refused(witness: &Membership, other: &Membership) -> bool {
    heed(other, &witness.describe());
    let is_refused = witness.witness.lacks_mark(&other.describe());
    assert_eq!(other.witness.verdict.get().is_some(), is_refused);
    is_refused
}

#[test]
fn a_restart_must_have_all_that_was_reported() {
    for (sequence, refused) in [(49, true), (50, false), (51, false)] {
        let (one, two) = (tempdir().unwrap(), tempdir().unwrap());
        let witness = witness_of(one.path(), &start(two.path(), 2, 11, 5), 50);
        let restarted = start(two.path(), 2, 12, sequence);
        assert_eq!(is_refused(&witness, &restarted), refused, "{sequence}");
    }
}

#[test]
fn a_copy_stays_refused_when_its_starts_and_its_log_overtake_the_original() {
    let (one, two) = (tempdir().unwrap(), tempdir().unwrap());
    drop(start(two.path(), 2, 11, 5));
    let twin = copy(two.path());
    let witness = witness_of(one.path(), &start(two.path(), 2, 12, 50), 50);
    for (number, sequence) in [(22, 50), (23, 500), (24, 5_000)] {
        let twin = start(twin.path(), 2, number, sequence);
        assert!(is_refused(&witness, &twin), "{number}");
        let run = twin.witness.own_mark().unwrap();
        assert!(!witness.witness.accept(&twin.describe(), run));
    }
}

#[test]
fn forgotten_runs_are_no_reason_to_refuse() {
    let (one, two) = (tempdir().unwrap(), tempdir().unwrap());
    let witness = witness_of(one.path(), &start(two.path(), 2, 11, 5), 50);
    for number in 100..100 + RUNS_MAX as u64 + 3 {
        let restarted = start(two.path(), 2, number, 50);
        assert!(!is_refused(&witness, &restarted), "{number}");
        assert!(restarted.describe().runs.len() <= RUNS_MAX + 1);
    }
    for (sequence, refused) in [(50, false), (49, true)] {
        std::fs::remove_file(two.path().join("RUNS")).unwrap();
        let restarted = start(two.path(), 2, 200, sequence);
        assert_eq!(is_refused(&witness, &restarted), refused, "{sequence}");
    }
}

#[test]
fn only_the_marked_run_and_a_release_without_runs_get_links() {
    let (one, two) = (tempdir().unwrap(), tempdir().unwrap());
    let witness = witness_of(one.path(), &start(two.path(), 2, 11, 5), 50);
    let restarted = start(two.path(), 2, 12, 50);
    let unsigned = restarted.identity().unwrap().greeting(StoreId(1), 0);
    let old = StoreHandshake {
        incarnation: 11,
        ..unsigned
    };
    let greetings = [unsigned, old, restarted.witness.sign(unsigned)];
    let accepted = || greetings.map(|it| witness.witness.check(&it).is_ok());
    assert_eq!(accepted(), [true, true, false]);
    let mut superseded = Box::pin(witness.witness.superseded(&old));
    assert!(superseded.as_mut().now_or_never().is_none());
    let run = restarted.witness.own_mark().unwrap();
    assert!(witness.witness.accept(&restarted.describe(), run));
    assert_eq!(accepted(), [true, false, true]);
    assert!(superseded.now_or_never().is_some());
}

#[test]
fn a_run_that_goes_back_is_noticed_but_a_late_answer_is_harmless() {
    let (one, two) = (tempdir().unwrap(), tempdir().unwrap());
    let (other, store) = (start(two.path(), 2, 11, 5), StoreId(2));
    let (early_mark, early) = (other.witness.own_mark(), other.witness.progress());
    let member = witness_of(one.path(), &other, 50);
    let witness = &member.witness;
    assert!(!witness.note_progress(store, early_mark, early.clone()));
    assert!(!is_refused(&member, &other));
    assert!(witness.note_progress(store, witness.mark(store), early));
    assert_eq!(witness.mark(store).unwrap().sequence, 50);
    other.witness.durable.get().unwrap().store(5, Relaxed);
    heed(&other, &member.describe());
    assert!(other.witness.verdict.get().is_some());
}
