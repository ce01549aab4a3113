//! A log shipper beside a scripted store, for what the simulation does not cause.

use super::memory::{Counting, Memory, archive};
use futures::FutureExt;
use futures::executor::block_on;
use futures::future::ready;
use rangekv_backup::archive::Archive;
use rangekv_backup::environment::{BackupEnvironment, CallFuture, SourceCluster};
use rangekv_backup::log_shipper::{LogShipper, Settings};
use rangekv_backup::{Error, checksums, verify};
use rangekv_proto::backup::entries::{Entry, OfRange};
use rangekv_proto::backup::{
    Description, Entries, Held, Led, LogPosition, Page, ReplicaTerm, Sums, answer, question,
};
use rangekv_proto::internal::StoreAddress;
use rangekv_proto::{ClusterVersion, RangeDescriptor, Replica, ReplicaId, ReplicaRole, StoreId};
use rangekv_store::payload::timeline_hash_after;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// One store with one range, which has no records.
#[derive(Default)]
struct Store {
    world: Rc<Counting>,
    log: RefCell<Vec<Entry>>,
    /// Its checksums show a record that neither pages nor entries have.
    has_secret: Cell<bool>,
    refuses_sums: Cell<bool>,
}

impl SourceCluster for Store {
    fn describe(&self) -> CallFuture<Description> {
        let stores = vec![StoreAddress {
            store: 1,
            ..StoreAddress::default()
        }];
        Box::pin(ready(Ok(Description {
            cluster_version: ClusterVersion::CURRENT.0,
            stores,
            ..Description::default()
        })))
    }

    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind> {
        let log = self.log.borrow();
        let (index, term) = (log.len() as u64, log.last().map_or(0, |entry| entry.term));
        let answer = match question {
            question::Kind::Barrier(_) => {
                let replicas = vec![Replica {
                    id: ReplicaId(1),
                    store,
                    role: ReplicaRole::Voter,
                }];
                let range = Some(
                    (&RangeDescriptor {
                        replicas,
                        ..RangeDescriptor::default()
                    })
                        .into(),
                );
                let timeline = log.iter().fold(1, |hash, it| {
                    timeline_hash_after(hash, it.term, &it.payload)
                });
                let applied = Some(LogPosition {
                    index,
                    term,
                    timeline,
                });
                answer::Kind::Held(Held {
                    replicas: vec![ReplicaTerm { replica: 1, term }],
                    led: vec![Led {
                        range,
                        store: 1,
                        applied,
                        replayed_from: applied,
                    }],
                    time_ms: 1_000_000 + self.world.now_us() / 1_000,
                    cluster_version: ClusterVersion::CURRENT.0,
                    records: None,
                })
            }
            question::Kind::FlushPoints(_) => answer::Kind::FlushPoints(Default::default()),
            question::Kind::Deletions(_) => answer::Kind::Deletions(Default::default()),
            question::Kind::Sums(_) if self.refuses_sums.get() => {
                return Box::pin(ready(Err("no snapshot".into())));
            }
            question::Kind::Sums(wanted) => {
                let (mut sums, end) = (checksums::empty(Vec::new()).sums, wanted.span.unwrap().end);
                sums[7] = self.has_secret.get().into();
                answer::Kind::Sums(Sums { sums, end })
            }
            question::Kind::Release(_) => answer::Kind::Released(true),
            question::Kind::Page(wanted) => answer::Kind::Page(Page {
                end: wanted.span.unwrap().end,
                ..Page::default()
            }),
            question::Kind::Entries(wanted) => {
                let entries = log[wanted.log_spans[0].after.unwrap().index as usize..].to_vec();
                answer::Kind::Entries(Entries {
                    ranges: vec![OfRange {
                        entries,
                        refusal: String::new(),
                    }],
                })
            }
            other => unreachable!("a log shipper does not ask {other:?}"),
        };
        Box::pin(ready(Ok(answer)))
    }
}

/// Two stores that each lead a range. With `true`, the second has changed when its release comes.
struct TwoStores(Store, bool);

impl SourceCluster for TwoStores {
    fn describe(&self) -> CallFuture<Description> {
        let mut description = self.0.describe().now_or_never().unwrap().unwrap();
        description.stores.push(StoreAddress {
            store: 2,
            ..StoreAddress::default()
        });
        Box::pin(ready(Ok(description)))
    }

    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind> {
        let mut answer = self.0.ask(store, question).now_or_never().unwrap().unwrap();
        if let answer::Kind::Held(held) = &mut answer {
            let range = held.led[0].range.as_mut().unwrap();
            range.id = 1 + store.0;
            *if store.0 == 1 {
                &mut range.end
            } else {
                &mut range.start
            } = "middle".into();
            (held.led[0].store, held.records) = (store.0, Some(Default::default()));
        } else if self.1 && store.0 == 2 {
            answer = answer::Kind::Released(false);
        }
        Box::pin(ready(Ok(answer)))
    }
}

/// held-together
#[test]
fn a_report_that_is_no_longer_true_at_the_release_gives_no_point() {
    for has_changed in [false, true] {
        let stores = TwoStores(Store::default(), has_changed);
        let point = rangekv_backup::log_shipper::flush_points::take(
            &stores,
            &*stores.0.world,
            "flush".into(),
        );
        assert_eq!(block_on(point).is_err(), has_changed);
    }
}

/// A log shipper that keeps five seconds, and has made its first point.
fn shipping() -> (Rc<Store>, Rc<Memory>, LogShipper) {
    let (store, target) = (Rc::<Store>::default(), Rc::default());
    let settings = Settings::continuous("log shipper".into(), 5_000);
    let mut log_shipper = block_on(LogShipper::open(
        store.clone(),
        Rc::new(archive(&target, "")),
        store.world.clone(),
        settings,
    ))
    .unwrap();
    assert!((0..5).any(|_| block_on(log_shipper.step(true)).unwrap()));
    (store, target, log_shipper)
}

#[test]
fn a_range_that_is_revived_without_its_majority_is_read_again() {
    let (store, _, mut log_shipper) = shipping();
    let mut is_point_after = |term, changes_members| {
        store.log.borrow_mut().push(Entry {
            term,
            changes_members,
            ..Entry::default()
        });
        block_on(log_shipper.step(false)).unwrap()
    };
    assert!(is_point_after(6, false) && is_point_after(6, true));
    assert!(!is_point_after(7, true));
    assert!(is_point_after(8, false));
}

#[test]
fn a_target_that_removes_nothing_still_gets_points() {
    let (_, target, mut log_shipper) = shipping();
    for refuses in [true, false] {
        target.refuses_deletes.set(refuses);
        assert!((0..60).all(|_| block_on(log_shipper.step(false)).unwrap()));
        assert_eq!(log_shipper.failure().is_some(), refuses);
        assert_eq!(
            target.objects.borrow().contains_key("000000000001"),
            refuses
        );
    }
}

/// Makes steps until `is_done`.
fn step_until(
    store: &Store,
    log_shipper: &mut LogShipper,
    mut is_done: impl FnMut(&mut LogShipper) -> bool,
) {
    assert!((0..200).any(|_| {
        block_on(store.world.sleep(100_000));
        block_on(log_shipper.step(false)).is_ok() && is_done(log_shipper)
    }));
}

fn reopen(store: &Rc<Store>, archive: Archive, keep_ms: u64) -> Result<LogShipper, Error> {
    let settings = Settings::continuous("another log shipper".into(), keep_ms);
    block_on(LogShipper::open(
        store.clone(),
        Rc::new(archive),
        store.world.clone(),
        settings,
    ))
}

#[test]
fn an_error_that_only_the_checksums_show_is_neither_listed_nor_restored() {
    let (store, target, mut log_shipper) = shipping();
    step_until(&store, &mut log_shipper, |it| {
        it.points().verification.is_some()
    });
    let verified_ms = log_shipper.points().verification.unwrap().time_ms;
    store.has_secret.set(true);
    let mut log_shipper = reopen(&store, archive(&target, ""), 3_600_000).unwrap();
    step_until(&store, &mut log_shipper, |it| it.failure().is_some());
    assert!(
        log_shipper
            .take_incident()
            .unwrap()
            .contains("differs from the cluster's checksums")
    );
    let wrong_ms = log_shipper.stored()[0].last_ms;
    store.has_secret.set(false);
    step_until(&store, &mut log_shipper, |it| it.failure().is_none());
    let restore =
        |at_ms, force| block_on(archive(&target, "").forced(force).checked_point(at_ms)).map(drop);
    assert!(
        restore(Some(wrong_ms), false)
            .unwrap_err()
            .to_string()
            .contains("--force")
    );
    for (at_ms, force) in [
        (Some(wrong_ms), true),
        (Some(verified_ms), false),
        (None, false),
    ] {
        assert_eq!(restore(at_ms, force), Ok(()));
    }
    assert_eq!(
        block_on(archive(&target, "").contents()).unwrap().windows[0].last_ms,
        verified_ms
    );
}

#[test]
fn verifications_that_cannot_be_made_are_a_failure() {
    let (store, _, mut log_shipper) = shipping();
    store.refuses_sums.set(true);
    step_until(&store, &mut log_shipper, |it| it.failure().is_some());
    assert!(log_shipper.failure().unwrap().contains("no snapshot"));
    store.refuses_sums.set(false);
    step_until(&store, &mut log_shipper, |it| it.failure().is_none());
}

#[test]
fn a_full_target_is_freed_by_a_shorter_time_or_by_a_person() {
    for prunes in [false, true] {
        let (store, target, _) = shipping();
        let mut log_shipper = reopen(&store, archive(&target, ""), 3_600_000).unwrap();
        log_shipper.want_full_backup(2);
        step_until(&store, &mut log_shipper, |it| {
            it.points()
                .verification
                .is_some_and(|it| it.full_backup > 1)
        });
        let second = *log_shipper.stored().last().unwrap();
        step_until(&store, &mut log_shipper, |it| {
            it.points().newest_ms > second.first_ms + 3_000
        });
        target.is_full.set(true);
        assert!(block_on(log_shipper.step(true)).is_err());
        if prunes {
            let prune = |from_ms| {
                block_on(verify::prune(
                    &archive(&target, ""),
                    (from_ms, u64::MAX),
                    &|_, _| {},
                ))
                .unwrap()
                .0
            };
            assert_eq!(
                [second.first_ms - 1, second.first_ms, u64::MAX].map(prune),
                [0, second.full_backup as usize - 1, 0]
            );
        } else {
            log_shipper = reopen(&store, archive(&target, ""), 1_000).unwrap();
        }
        step_until(&store, &mut log_shipper, |it| {
            it.stored()[0].full_backup > 1
        });
        let names_prune = log_shipper
            .take_incident()
            .map(|it| it.contains("backup prune"));
        assert_eq!(names_prune, prunes.then_some(true));
        block_on(verify::verify(&archive(&target, ""), &|_, _| {})).unwrap();
    }
}

#[test]
fn a_lost_end_gets_a_new_full_backup_and_a_lost_archive_nothing() {
    let (store, target, mut log_shipper) = shipping();
    step_until(&store, &mut log_shipper, |it| it.end().unwrap().1 > 3);
    let (id, last) = log_shipper.end().unwrap();
    let reopen = |target| reopen(&store, archive(target, "").expecting(id, last), 3_600_000);
    let (empty, other) = (Rc::default(), shipping().1);
    for target in [&empty, &other] {
        assert!(
            reopen(target)
                .err()
                .unwrap()
                .to_string()
                .contains("has lost the archive")
        );
    }
    assert!(empty.objects.borrow().is_empty());
    target.objects.borrow_mut().remove(&format!("{last:012}"));
    let mut log_shipper = reopen(&target).unwrap();
    step_until(&store, &mut log_shipper, |it| it.failure().is_none());
    assert_eq!(log_shipper.stored().last().unwrap().full_backup, last + 1);
    target.vanishes.set(true);
    let refusal = reopen(&target).err().unwrap().to_string();
    assert!(refusal.contains("has lost the archive"), "{refusal}");
    assert!(target.objects.borrow().is_empty());
}

/// An archive with two verified full backups, and the first object of the second one.
fn two_full_backups() -> (Rc<Store>, Rc<Memory>, LogShipper, u64) {
    let (store, target, _) = shipping();
    let mut log_shipper = reopen(&store, archive(&target, ""), 3_600_000).unwrap();
    step_until(&store, &mut log_shipper, |it| it.end().unwrap().1 > 2);
    log_shipper.want_full_backup(2);
    step_until(&store, &mut log_shipper, |it| {
        it.points()
            .verification
            .is_some_and(|it| it.full_backup > 1)
    });
    let second = log_shipper.stored().last().unwrap().full_backup;
    (store, target, log_shipper, second)
}

#[test]
fn retention_reads_the_full_backup_that_stays() {
    let (store, target, mut log_shipper, second) = two_full_backups();
    target.is_full.set(true);
    assert!(block_on(log_shipper.step(true)).is_err());
    let name = format!("{second:012}");
    let mut flipped = target.objects.borrow()[&name].to_vec();
    flipped[40] ^= 1;
    target
        .objects
        .borrow_mut()
        .insert(name.clone(), flipped.into());
    for _ in 0..5 {
        block_on(store.world.sleep(3_600_000_000));
        assert!(block_on(log_shipper.step(true)).is_err());
    }
    assert!(log_shipper.take_incident().unwrap().contains(&name));
    assert!(target.objects.borrow().contains_key("000000000001"));
}

#[test]
fn an_object_of_another_archive_in_an_older_full_backup_is_an_incident() {
    let (store, target, mut log_shipper, _) = two_full_backups();
    let foreign = shipping().1.objects.take().pop_first();
    target.objects.borrow_mut().extend(foreign);
    step_until(&store, &mut log_shipper, |it| {
        it.take_incident()
            .is_some_and(|it| it.contains("another archive"))
    });
    let contents = block_on(archive(&target, "").contents()).unwrap();
    assert!(contents.windows.iter().all(|it| it.full_backup > 1));
}
