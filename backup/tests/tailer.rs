//! A tailer beside a scripted store, for what the simulation does not cause.

use super::memory::{archive, Counting, Memory};
use futures::executor::block_on;
use futures::future::ready;
use rangekv_backup::outside::{Call, Source, World};
use rangekv_backup::tailer::{Settings, Tailer};
use rangekv_proto::backup::entries::{Entry, OfRange};
use rangekv_proto::backup::{
    answer, question, Description, Entries, Held, Led, LogPosition, Page, ReplicaTerm,
};
use rangekv_proto::internal::StoreAddress;
use rangekv_proto::{ClusterVersion, RangeDescriptor, Replica, ReplicaId, ReplicaRole, StoreId};
use std::cell::RefCell;
use std::rc::Rc;

/// One store with one range, which has no records.
#[derive(Default)]
struct Store {
    world: Rc<Counting>,
    log: RefCell<Vec<Entry>>,
}

impl Source for Store {
    fn describe(&self) -> Call<Description> {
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

    fn ask(&self, store: StoreId, question: question::Kind) -> Call<answer::Kind> {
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
                let applied = Some(LogPosition { index, term });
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
                })
            }
            question::Kind::Release(_) => answer::Kind::Released(true),
            question::Kind::Page(wanted) => answer::Kind::Page(Page {
                end: wanted.span.unwrap().end,
                ..Page::default()
            }),
            question::Kind::Entries(wanted) => {
                let entries = log[wanted.stretches[0].after.unwrap().index as usize..].to_vec();
                answer::Kind::Entries(Entries {
                    ranges: vec![OfRange {
                        entries,
                        refusal: String::new(),
                    }],
                })
            }
            other => unreachable!("a tailer does not ask {other:?}"),
        };
        Box::pin(ready(Ok(answer)))
    }
}

/// A tailer that keeps five seconds, and has made its first point.
fn tailing() -> (Rc<Store>, Rc<Memory>, Tailer) {
    let (store, target) = (Rc::<Store>::default(), Rc::default());
    let settings = Settings::continuous("tailer".into(), 5_000);
    let mut tailer = block_on(Tailer::open(
        store.clone(),
        Rc::new(archive(&target, "")),
        store.world.clone(),
        settings,
    ))
    .unwrap();
    assert!((0..5).any(|_| block_on(tailer.step(true)).unwrap()));
    (store, target, tailer)
}

#[test]
fn a_range_that_is_revived_without_its_majority_is_read_again() {
    let (store, _, mut tailer) = tailing();
    let mut is_point_after = |term, changes_members| {
        store.log.borrow_mut().push(Entry {
            term,
            changes_members,
            ..Entry::default()
        });
        block_on(tailer.step(false)).unwrap()
    };
    assert!(is_point_after(6, false) && is_point_after(6, true));
    assert!(!is_point_after(7, true));
    assert!(is_point_after(8, false));
}

#[test]
fn a_target_that_removes_nothing_still_gets_points() {
    let (_, target, mut tailer) = tailing();
    for refuses in [true, false] {
        target.refuses_deletes.set(refuses);
        assert!((0..60).all(|_| block_on(tailer.step(false)).unwrap()));
        assert_eq!(tailer.tidy_error().is_some(), refuses);
        assert_eq!(
            target.objects.borrow().contains_key("000000000001"),
            refuses
        );
    }
}
