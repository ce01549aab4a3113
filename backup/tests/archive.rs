//! Archives that are written, damaged and replayed.

use super::memory::{archive, replay, writer, Memory, Records};
use bytes::Bytes;
use futures::executor::block_on;
use proptest::prelude::*;
use rangekv_backup::replay::Mapping;
use rangekv_backup::spans::span;
use rangekv_backup::{verify, Error};
use rangekv_model_redis::layout::keys;
use rangekv_proto::backup::Catalog;
use std::rc::Rc;

const KEY: &str = "0123456789abcdef0123456789abcdef";
const NEW_KEY: &str = "fedcba9876543210fedcba9876543210";

/// Eight objects. Object n sets a key to n, and has the point of second 10 × n. Full backups begin at the objects 1 and 5.
fn eight_objects(keys: &str) -> Rc<Memory> {
    let target = Rc::default();
    let mut writer = writer(&target, keys, 1, "first").unwrap();
    for n in 1..=8 {
        writer.write(&keys::record_key(0, b"key"), Some(&[n as u8]));
        writer.point(
            n * 10_000,
            if n < 5 { 1 } else { 5 },
            10,
            Catalog::default(),
        );
        block_on(writer.store(None)).unwrap();
    }
    target
}

fn name(number: u64) -> String {
    format!("{number:012}")
}

/// The number of the object whose state a restore to this second gives.
fn restored(target: &Rc<Memory>, keys: &str, second: u64) -> Result<u8, Error> {
    let (_, records) = replay(
        &archive(target, keys),
        Some(second * 1_000),
        &Mapping::Cluster,
    )?;
    Ok(records.values().next().unwrap()[0])
}

#[test]
fn each_fault_of_an_object_names_it_and_the_last_good_point() {
    for keys in ["", KEY] {
        let good = eight_objects(keys).objects.take();
        let object = &good[&name(7)];
        let flipped = [&object[..40], &[object[40] ^ 1], &object[41..]].concat();
        let foreign = eight_objects(keys).objects.take().remove(&name(7));
        for bad in [
            None,
            Some(Bytes::new()),
            Some(object.slice(..object.len() - 1)),
            Some(flipped.into()),
            Some(good[&name(6)].clone()),
            foreign,
        ] {
            let target = eight_objects(keys);
            let mut objects = good.clone();
            objects.remove(&name(7));
            objects.extend(bad.map(|bad| (name(7), bad)));
            target.objects.replace(objects);
            let checked = block_on(verify::verify(&archive(&target, keys), &|_, _| {})).map(drop);
            for error in [restored(&target, keys, 80).map(drop), checked] {
                assert!(
                    matches!(
                        error,
                        Err(Error::Object {
                            number: 7,
                            last_point_ms: Some(60_000),
                            ..
                        })
                    ),
                    "{error:?}"
                );
            }
            assert_eq!(
                [restored(&target, keys, 60), restored(&target, keys, 45)],
                [Ok(6), Ok(4)]
            );
        }
    }
}

#[test]
fn stray_files_and_a_damaged_earlier_full_backup_do_no_harm() {
    let target = eight_objects("");
    let strays = [
        name(2),
        "7".into(),
        format!("{}#1", name(9)),
        ".DS_Store".into(),
    ];
    target
        .objects
        .borrow_mut()
        .extend(strays.map(|name| (name, "junk".into())));
    assert_eq!(restored(&target, "", 1_000), Ok(8));
    assert!(matches!(
        restored(&target, "", 30),
        Err(Error::Object { number: 2, .. })
    ));
    assert!(restored(&target, "", 9)
        .unwrap_err()
        .to_string()
        .contains("Its oldest one is 1970-01-01T00:00:10.000Z"));
}

#[test]
fn a_key_is_changed_by_putting_the_new_one_first() {
    let (target, both) = (
        eight_objects(KEY),
        format!("{NEW_KEY}\n# until March\n{KEY}\n"),
    );
    let mut writer = writer(&target, &both, 1, "second").unwrap();
    writer.point(90_000, 5, 10, Catalog::default());
    block_on(writer.store(None)).unwrap();
    assert_eq!(restored(&target, &both, 90), Ok(8));
    for (keys, words) in [
        ("", "no --backup-key is given"),
        (KEY, "--backup-key has only"),
        (NEW_KEY, "--backup-key has only"),
    ] {
        let error = restored(&target, keys, 90).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
    assert!(restored(&eight_objects(""), KEY, 80)
        .unwrap_err()
        .to_string()
        .contains("is not encrypted"));
}

#[test]
fn an_archive_takes_one_cluster_and_one_writer() {
    let target = eight_objects("");
    let refusal = |target, cluster| writer(target, "", cluster, "").err().unwrap().to_string();
    assert!(refusal(&target, 2).contains("is of cluster 0000000000000001"));
    let [mut one, mut other] = ["one", "other"].map(|name| writer(&target, "", 1, name).unwrap());
    block_on(one.store(None)).unwrap();
    let lost = block_on(other.store(None)).unwrap_err().to_string();
    assert!(
        lost.contains("was written by one") && lost.ends_with("00:01:20.000Z"),
        "{lost}"
    );
    target.overwrites.set(true);
    assert!(refusal(&target, 1).contains("conditional writes"));
}

#[test]
fn retention_keeps_the_full_backup_of_the_oldest_wanted_point() {
    let target = eight_objects("");
    let mut writer = writer(&target, "", 1, "second").unwrap();
    let mut oldest = |from_ms| {
        writer.forget_before(from_ms);
        block_on(writer.store(None)).unwrap();
        assert_eq!(block_on(writer.tidy(true)).error, None);
        target.objects.borrow().keys().next().cloned()
    };
    assert_eq!(
        [49_999, 50_000, u64::MAX].map(&mut oldest),
        [1, 5, 5].map(|n| Some(name(n)))
    );
    assert_eq!(restored(&target, "", 50), Ok(5));
}

#[derive(Clone, Debug)]
enum Step {
    Write(Bytes, Option<u8>),
    Clear(Bytes, Bytes),
    Point(u64),
    Store,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = || (0..3_u8, 0..6_u8).prop_map(|(db, n)| keys::record_key(db, &[n]));
    let step = prop_oneof![
        4 => (key(), any::<Option<u8>>()).prop_map(|(key, value)| Step::Write(key, value)),
        1 => (key(), key()).prop_map(|(a, b)| Step::Clear(a.clone().min(b.clone()), a.max(b))),
        2 => prop_oneof![1..2_000_u64, Just(100_000)].prop_map(Step::Point),
        1 => Just(Step::Store),
    ];
    prop::collection::vec(step, 0..80)
}

proptest! {
    #[test]
    fn any_time_gives_the_state_of_the_last_point_before_it(steps in steps()) {
        let (target, mut state, mut points) = (Rc::default(), Records::new(), Vec::new());
        let mut writer = writer(&target, "", 1, "").unwrap();
        for step in steps.into_iter().chain([Step::Store]) {
            match step {
                Step::Write(key, value) => {
                    writer.write(&key, value.as_ref().map(std::slice::from_ref));
                    state.remove(&key);
                    state.extend(value.map(|value| (key, vec![value].into())));
                }
                Step::Clear(start, end) => {
                    state.retain(|key, _| !(&start..&end).contains(&key));
                    writer.clear(span(start, end));
                }
                Step::Point(later_ms) => {
                    writer.point(writer.newest_ms() + later_ms, 1, 10, Catalog::default());
                    points.push((writer.newest_ms(), state.clone()));
                }
                Step::Store => block_on(writer.store(None)).unwrap(),
            }
        }
        let archive = archive(&target, "");
        for (n, point @ (time_ms, state)) in points.iter().enumerate() {
            let last_ms = points.get(n + 1).map_or(u64::MAX, |(next_ms, _)| next_ms - 1);
            prop_assert_eq!(&replay(&archive, Some(last_ms), &Mapping::Cluster).unwrap(), point);
            let moved = state.iter().filter_map(|(key, value)| {
                let (_, db, name) = keys::decode(key)?;
                (db == 1).then(|| (keys::record_key(15, &name), value.clone()))
            });
            let found = replay(&archive, Some(*time_ms), &Mapping::Database { from: 1, to: 15 });
            prop_assert_eq!(found.unwrap().1, moved.collect::<Records>());
        }
    }

    /// Anybody can give a forged object a right checksum, unless the archive has a key.
    #[test]
    fn no_bytes_make_a_reader_panic(changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4), number in 1..=8_u64) {
        let target = eight_objects("");
        let object = target.objects.borrow()[&name(number)].clone();
        let mut body = zstd::decode_all(&object[32..object.len() - 32]).unwrap();
        for (at, byte) in changes {
            *at.get_mut(&mut body) = byte;
        }
        let mut forged = [&object[..32], &zstd::encode_all(&body[..], 1).unwrap()].concat();
        forged.extend_from_slice(ring::digest::digest(&ring::digest::SHA256, &forged).as_ref());
        target.objects.borrow_mut().insert(name(number), forged.into());
        for at_ms in [Some(number * 10_000), Some(65_000), None] {
            drop(replay(&archive(&target, ""), at_ms, &Mapping::Cluster));
        }
        drop(block_on(verify::verify(&archive(&target, ""), &|_, _| {})));
    }
}
