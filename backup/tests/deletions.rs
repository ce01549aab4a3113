//! The bounded list of deletions, and the point before each.

use super::memory::{Counting, Memory, archive};
use futures::executor::block_on;
use rangekv_backup::archive::writer::ArchiveWriter;
use rangekv_backup::deletions::{DELETIONS_MAX, add, find};
use rangekv_proto::backup::deletion::Kind;
use rangekv_proto::backup::{Catalog, Deletion, PointId};
use std::rc::Rc;

fn deletion(id: u32, kind: Kind, user: &str, object: &str, count: u64) -> Deletion {
    Deletion {
        id,
        kind: kind.into(),
        user: user.into(),
        object: object.into(),
        count,
        began_ms: id.into(),
        ..Deletion::default()
    }
}

#[test]
fn routine_deletions_push_out_only_their_like() {
    let rare = [
        deletion(1, Kind::Flushall, "app", "0", 0),
        deletion(2, Kind::Flushdb, "app", "0", 0),
        deletion(3, Kind::Table, "ada", "orders", 0),
        deletion(4, Kind::Keys, "app", "0", 50_000),
    ];
    let mut list = rare.to_vec();
    for id in (10..2_000).step_by(3) {
        add(&mut list, deletion(id, Kind::Flushdb, "app", "9", 0));
        add(
            &mut list,
            deletion(id + 1, Kind::Table, "app", &id.to_string(), 0),
        );
        add(&mut list, deletion(id + 2, Kind::Keys, "app", "0", 200));
    }
    assert_eq!((list.len(), &list[..4]), (DELETIONS_MAX, &rare[..]));
}

#[test]
fn a_burst_through_several_nodes_begins_at_the_first() {
    for (kind, first) in [(Kind::Keys, 20_000), (Kind::Flushdb, 21_000)] {
        let list = [1_000, 20_000, 21_000].map(|id| deletion(id, kind, "app", "0", 200));
        assert_eq!(find(&list, 21_000).unwrap().id, first);
    }
}

#[test]
fn the_announced_point_counts_and_not_the_clocks() {
    let target = Rc::<Memory>::default();
    let opened = ArchiveWriter::open(
        Rc::new(archive(&target, "")),
        Rc::<Counting>::default(),
        1,
        String::new(),
    );
    let (mut writer, _) = block_on(opened).unwrap();
    // The second one was never stored.
    for (id, object, time_ms) in [(1, 1, 101_000), (2, 2, 900_500)] {
        let archive = writer.index().archive;
        let before = Some(PointId {
            archive,
            object,
            time_ms,
        });
        writer.deletions().push(Deletion {
            id,
            before,
            ..Deletion::default()
        });
    }
    for times in [
        &[101_000, 102_000][..],
        &[900_000],
        &[100_000, 101_000, 102_000, 103_000],
    ] {
        for time_ms in times {
            writer.point(*time_ms, 1, 13, Catalog::default());
        }
        block_on(writer.store(None)).unwrap();
    }
    for (id, time_ms) in [(1, 101_000), (2, 102_000)] {
        let mut archive = archive(&target, "");
        let at_ms = block_on(archive.choose_before(id)).unwrap();
        let (point, _) = block_on(archive.checked_point(Some(at_ms))).unwrap();
        assert_eq!((point.end.object, point.time_ms), (1, time_ms));
    }
}
