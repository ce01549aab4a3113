//! Archives that are written, damaged and replayed.

use super::memory::{Memory, Records, archive, replay, writer};
use bytes::Bytes;
use futures::executor::block_on;
use proptest::prelude::*;
use rangekv_backup::archive::Archive;
use rangekv_backup::replay::KeyMapping;
use rangekv_backup::restore::everything;
use rangekv_backup::spans::span;
use rangekv_backup::{Error, checksums, verify};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::layout::value;
use rangekv_proto::backup::{Catalog, Checksums, Verification};
use rangekv_store::engine::mem::MemEngine;
use std::cell::RefCell;
use std::rc::Rc;

const KEY: &str = "0123456789abcdef0123456789abcdef";
const NEW_KEY: &str = "fedcba9876543210fedcba9876543210";

/// Eight objects. Object n sets a key to n, and has the point of second 10 × n. Full backups begin at the objects 1 and 5.
fn eight_objects(keys: &str) -> Rc<Memory> {
    let target = Rc::default();
    let mut writer = writer(&target, keys, 1, "first").unwrap();
    for n in 1..=8 {
        writer.write(
            &keys::record_key(Database::new(0), b"key"),
            Some(&[n as u8]),
        );
        writer.point(
            n * 10_000,
            if n < 5 { 1 } else { 5 },
            13,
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
        &KeyMapping::Cluster,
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

/// Runs `check` once for each of its reads, on an archive that loses the objects `lost` just before that read. Returns the results, and
/// how often object 10 was read. Full backups begin at 1, 5 and 9. If `is_announced`, a new object first gives their points up.
fn checks_beside_removal<T>(
    (lost, is_announced): (&[u64], bool),
    check: impl Fn(&Archive) -> T,
) -> Vec<(T, usize)> {
    let target = Rc::<Memory>::default();
    let mut writer = writer(&target, "", 1, "").unwrap();
    for n in 1..=12 {
        let full_backup = n - (n - 1) % 4;
        writer.point(n * 10_000, full_backup, 13, Catalog::default());
        if n == full_backup + 1 {
            let verification = Verification {
                full_backup,
                end: Some(writer.position()),
                ..Verification::default()
            };
            writer.verification(verification, checksums_of(&Records::new()));
        }
        block_on(writer.store(None)).unwrap();
    }
    let before = target.objects.borrow().clone();
    if is_announced {
        writer.forget_before(lost.last().unwrap() / 4 * 4 + 1);
        block_on(writer.store(None)).unwrap();
    }
    let mut after = target.objects.take();
    after.retain(|it, _| lost.iter().all(|number| name(*number) != *it));
    let run = |reads| {
        let target = Rc::new(Memory {
            objects: before.clone().into(),
            becomes: RefCell::new([(reads, after.clone())].into()),
            ..Memory::default()
        });
        let result = check(&archive(&target, ""));
        let reads = target.reads.take().into_iter().filter(|it| *it == name(10));
        target
            .becomes
            .take()
            .is_empty()
            .then(|| (result, reads.count()))
    };
    (0..).map_while(run).collect()
}

fn first_point(archive: &Archive) -> Result<u64, Error> {
    block_on(verify::verify(archive, &|_, _| {})).map(|it| it.windows[0].first_ms)
}

#[test]
fn a_check_goes_on_when_retention_overtakes_it() {
    let all = [1, 2, 3, 4, 5, 6, 7, 8];
    // Objects are removed side by side, so some may be left between the others.
    for (removal, first_ms) in [
        ((&all[..4], false), 50_000),
        ((&all[..4], true), 50_000),
        ((&[2, 4][..], true), 50_000),
        ((&all[..], false), 90_000),
        ((&[1, 2, 5, 8][..], true), 90_000),
    ] {
        let mut results = checks_beside_removal(removal, first_point);
        results.dedup();
        assert_eq!(results, [(Ok(first_ms), 1), (Ok(10_000), 1)]);
        let deep = checks_beside_removal(removal, |archive| {
            let (contents, scratch) = (block_on(archive.contents())?, MemEngine::new());
            block_on(verify::verify_deep(
                archive,
                &contents,
                (&scratch, &|_| unreachable!()),
                &|_, _| {},
            ))
            .map(|it| it.is_compared)
        });
        assert_eq!(deep[0].0, Ok(first_ms == 50_000));
        assert!(deep.iter().all(|(it, _)| it.is_ok()), "{deep:?}");
    }
}

#[test]
fn a_check_waits_for_a_slow_removal_that_is_not_announced() {
    let target = Rc::<Memory>::default();
    let mut writer = writer(&target, "", 1, "").unwrap();
    for n in 1..=60 {
        let full_backup = if n < 50 { 1 } else { 50 };
        writer.point(n * 10_000, full_backup, 13, Catalog::default());
        block_on(writer.store(None)).unwrap();
    }
    let mut objects = target.objects.borrow().clone();
    target.reads.take();
    for n in 1..50 {
        objects.remove(&name(n));
        target
            .becomes
            .borrow_mut()
            .insert(n as usize, objects.clone());
    }
    assert_eq!(first_point(&archive(&target, "")), Ok(500_000));
}

#[test]
fn a_check_finds_objects_that_go_while_points_need_them() {
    for (lost, missing) in [(&[1][..], 1), (&[1, 2, 3, 4, 6], 6), (&[1, 2, 3, 4, 5], 5)] {
        let (result, _) = checks_beside_removal((lost, false), first_point).remove(0);
        assert!(
            matches!(result, Err(Error::Object { number, .. }) if number == missing),
            "{result:?}"
        );
    }
}

#[test]
fn a_table_backup_that_is_deleted_during_its_check_is_incomplete() {
    let check = |archive: &Archive| block_on(verify::verify_table(archive, &|_, _| {}));
    let results = checks_beside_removal((&Vec::from_iter(1..=12), false), check);
    assert!(
        results.iter().all(|(it, _)| *it == Ok(false)),
        "{results:?}"
    );
    let target = eight_objects("");
    assert_eq!(check(&archive(&target, "")), Ok(true));
    target.objects.borrow_mut().remove(&name(7));
    assert!(check(&archive(&target, "")).is_err());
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
    assert!(
        restored(&target, "", 9)
            .unwrap_err()
            .to_string()
            .contains("Its oldest one is 1970-01-01T00:00:10.000Z")
    );
}

#[test]
fn a_key_is_changed_by_putting_the_new_one_first() {
    let (target, both) = (
        eight_objects(KEY),
        format!("{NEW_KEY}\n# until March\n{KEY}\n"),
    );
    let mut writer = writer(&target, &both, 1, "second").unwrap();
    writer.point(90_000, 5, 13, Catalog::default());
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
    assert!(
        restored(&eight_objects(""), KEY, 80)
            .unwrap_err()
            .to_string()
            .contains("is not encrypted")
    );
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
fn a_listing_shows_objects_that_are_gone_or_cut_short() {
    for left in [None, Some(0), Some(128), Some(250)] {
        let target = eight_objects(KEY);
        let whole = target.objects.borrow_mut().remove(&name(3)).unwrap();
        target
            .objects
            .borrow_mut()
            .extend(left.map(|left| (name(3), whole.slice(..left))));
        let windows = block_on(archive(&target, KEY).contents()).unwrap().windows;
        let times = Vec::from_iter(windows.iter().map(|it| (it.first_ms, it.last_ms)));
        assert_eq!(times, [(10_000, 20_000), (50_000, 80_000)]);
    }
}

#[test]
fn clocks_that_were_wrong_misdate_only_their_own_points() {
    for wrong in [1_001, 9_000] {
        let target = Rc::default();
        let mut writer = writer(&target, "", 1, "").unwrap();
        for (n, second) in (1..).zip([1_000, 1_009, 1_018, wrong, 1_020, 1_028]) {
            writer.write(&keys::record_key(Database::new(0), b"key"), Some(&[n]));
            writer.point(second * 1_000, 1, 13, Catalog::default());
            if second == wrong {
                writer.point((second + 2) * 1_000, 1, 13, Catalog::default());
            }
            block_on(writer.store(None)).unwrap();
        }
        assert_eq!(restored(&target, "", wrong), Ok(4));
        let found = [1_002, 1_012, 1_019, 1_023, 1_038].map(|second| restored(&target, "", second));
        assert_eq!(found, [1, 2, 3, 5, 6].map(Ok));
        assert_eq!(
            replay(&archive(&target, ""), None, &KeyMapping::Cluster)
                .unwrap()
                .0,
            1_028_000
        );
    }
}

/// The backup of a table knows only the time of its point.
#[test]
fn an_exact_time_names_its_point_although_the_clocks_have_gone_back() {
    let seconds = [1_000, 1_009, 1_018, 1_027, 1_010, 1_012];
    for points_per_object in [1, 2, 3, 6] {
        let target = Rc::default();
        let mut writer = writer(&target, "", 1, "").unwrap();
        for (n, second) in (1..).zip(seconds) {
            writer.write(&keys::record_key(Database::new(0), b"key"), Some(&[n]));
            writer.point(second * 1_000, 1, 13, Catalog::default());
            if n % points_per_object == 0 {
                block_on(writer.store(None)).unwrap();
            }
        }
        let found = seconds.map(|second| restored(&target, "", second));
        assert_eq!(found, [1, 2, 3, 4, 5, 6].map(Ok));
    }
}

#[test]
fn damage_in_another_window_with_the_same_times_fails_no_restore() {
    let target = Rc::<Memory>::default();
    let mut writer = writer(&target, "", 1, "").unwrap();
    let objects: [(u64, &[u64]); 4] = [
        (1, &[101]),
        (1, &[]),
        (1, &[110, 119]),
        (4, &[100, 109, 118, 127]),
    ];
    for (full_backup, seconds) in objects {
        writer.write(
            &keys::record_key(Database::new(0), b"key"),
            Some(&[full_backup as u8]),
        );
        for second in seconds {
            writer.point(second * 1_000, full_backup, 13, Catalog::default());
        }
        block_on(writer.store(None)).unwrap();
    }
    target
        .objects
        .borrow_mut()
        .get_mut(&name(1))
        .unwrap()
        .truncate(10);
    assert_eq!(restored(&target, "", 109), Ok(4));
}

fn checksums_of(records: &Records) -> Checksums {
    let mut sums = checksums::empty(Vec::new());
    checksums::add_span(&mut sums, records, &everything(), u64::MAX).unwrap();
    sums
}

/// Compares a point with `expected`.
fn verify_point(target: &Rc<Memory>, at_ms: u64, expected: &Checksums) -> Verification {
    let archive = archive(target, "");
    let listing = block_on(archive.list(0)).unwrap();
    let point = block_on(archive.point(&listing, Some(at_ms))).unwrap();
    let verification = Verification {
        full_backup: 1,
        end: Some(point.end),
        time_ms: at_ms,
        ..Verification::default()
    };
    block_on(checksums::compare(&archive, verification, expected, None)).unwrap()
}

#[test]
fn of_very_many_changed_keys_a_share_is_compared() {
    let (target, mut records) = (Rc::default(), Records::new());
    let mut writer = writer(&target, "", 1, "").unwrap();
    for n in 0..900_000_u32 {
        let (key, value) = (
            keys::record_key(Database::new(0), &(n % 800_000).to_be_bytes()),
            n.to_be_bytes(),
        );
        let is_kept = n < 1_000 || n % 1_000 == 0;
        writer.write(&key, is_kept.then_some(&value));
        records.extend((n % 1_000 == 0).then(|| (key, value.to_vec().into())));
    }
    writer.point(77, 1, 13, Catalog::default());
    block_on(writer.store(None)).unwrap();
    let verification = verify_point(&target, 77, &checksums_of(&records));
    assert!(
        !verification.has_failed && (70..=75).contains(&verification.percent),
        "{verification:?}"
    );
}

#[test]
fn a_restore_and_a_deep_check_compare_the_checksums_themselves() {
    let target = eight_objects("");
    let mut writer = writer(&target, "", 1, "").unwrap();
    let (point, _) = block_on(archive(&target, "").checked_point(None)).unwrap();
    let verification = Verification {
        full_backup: 5,
        end: Some(point.end),
        ..Verification::default()
    };
    writer.verification(verification, checksums_of(&Records::new()));
    block_on(writer.store(None)).unwrap();
    let (archive, scratch) = (archive(&target, ""), MemEngine::new());
    let contents = block_on(archive.contents()).unwrap();
    let deep = block_on(verify::verify_deep(
        &archive,
        &contents,
        (&scratch, &|_| unreachable!()),
        &|_, _| {},
    ));
    for error in [deep.err(), block_on(archive.checked_point(None)).err()] {
        assert!(
            error
                .unwrap()
                .to_string()
                .contains("differs from the cluster's checksums")
        );
    }
}

/// The key that release 0.1 gave a record of the databases 0 to 15.
fn interleaved(number: u8, name: &[u8]) -> Bytes {
    let mut key = keys::record_key(Database::ZERO, name).to_vec();
    key[3] = number;
    key.into()
}

#[test]
fn a_deep_check_sums_interleaved_records_but_counts_none_and_refuses_an_old_point() {
    let separate = keys::record_key(Database::new(2), b"key");
    let all = [0, 1, 15]
        .map(|db| interleaved(db, b"key"))
        .into_iter()
        .chain([separate]);
    let records =
        Records::from_iter(all.map(|key| (key, value::string(0, None, &[&b"value"[..]]))));
    for version in [12, 13] {
        let target = Rc::default();
        let mut writer = writer(&target, "", 1, "").unwrap();
        writer.clear(everything());
        for (key, value) in &records {
            writer.write(key, Some(&value[..]));
        }
        writer.point(77, 1, version, Catalog::default());
        block_on(writer.store(None)).unwrap();
        let sums = checksums_of(&records);
        writer.verification(verify_point(&target, 77, &sums), sums);
        block_on(writer.store(None)).unwrap();
        let (archive, scratch) = (archive(&target, ""), MemEngine::new());
        let contents = block_on(archive.contents()).unwrap();
        let deep = block_on(verify::verify_deep(
            &archive,
            &contents,
            (&scratch, &|_| unreachable!()),
            &|_, _| {},
        ));
        match deep {
            Ok(it) => assert_eq!((version, it.keys, it.checksums_ms), (13, 2, Some(77))),
            Err(why) => assert!(why.to_string().contains("cluster version 12"), "{why}"),
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write(Bytes, Option<u8>),
    Clear(Bytes, Bytes),
    /// So many ms later.
    Point(u64),
    Store,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let record = |(is_interleaved, db, n): (bool, u8, u8)| {
        if is_interleaved {
            interleaved(db, &[n])
        } else {
            keys::record_key(Database::new(db), &[n])
        }
    };
    let key = || (any::<bool>(), 0..3_u8, 0..6_u8).prop_map(record);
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
                    writer.point(writer.newest_ms() + later_ms, 1, 13, Catalog::default());
                    points.push((writer.newest_ms(), state.clone()));
                }
                Step::Store => block_on(writer.store(None)).unwrap(),
            }
        }
        let archive = archive(&target, "");
        for (n, (time_ms, state)) in points.iter().enumerate() {
            let last_ms = points.get(n + 1).map_or(u64::MAX, |(next_ms, ..)| next_ms - 1);
            let seen = |to: &dyn Fn(u8) -> Option<u8>| Records::from_iter(state.iter().filter_map(|(key, value)| {
                let (_, db, name) = keys::decode(key)?;
                Some((keys::record_key(Database::new(to(db.number)?), &name), value.clone()))
            }));
            prop_assert_eq!(replay(&archive, Some(last_ms), &KeyMapping::Cluster).unwrap(), (*time_ms, seen(&Some)));
            prop_assert!(!verify_point(&target, *time_ms, &checksums_of(state)).has_failed);
            prop_assert_eq!(verify_point(&target, *time_ms, &checksums_of(&points[0].1)).has_failed, *state != points[0].1);
            for (from, to) in [(0, 255), (1, 0), (2, 16)] {
                let found = replay(&archive, Some(*time_ms), &KeyMapping::Database { from, to });
                prop_assert_eq!(found.unwrap().1, seen(&|db| (db == from).then_some(to)));
            }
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
            drop(replay(&archive(&target, ""), at_ms, &KeyMapping::Cluster));
        }
        drop(block_on(verify::verify(&archive(&target, ""), &|_, _| {})));
    }
}
