//! old-archives-restore: `archives/` has a backup of a real cluster in each format. They are never made anew.
//! `tests/upgrade/` restores the archive of each release.

use super::memory::{Memory, archive, replay};
use futures::executor::block_on;
use rangekv_backup::replay::KeyMapping;
use std::rc::Rc;

#[test]
fn format_1_is_read_but_a_point_below_version_13_is_refused() {
    let target = Rc::<Memory>::default();
    let objects = [
        &include_bytes!("archives/format-1/000000000001")[..],
        include_bytes!("archives/format-1/000000000002"),
    ];
    let named = (1..)
        .zip(objects)
        .map(|(n, object)| (format!("{n:012}"), object.into()));
    target.objects.borrow_mut().extend(named);
    let archive = archive(&target, "the key of the archives in the tests");
    let checked = block_on(archive.checked_point(None));
    for error in [
        checked.err(),
        replay(&archive, None, &KeyMapping::Cluster).err(),
    ] {
        let why = error.expect("it is refused").to_string();
        assert!(
            why.contains("is of cluster version 10") && why.contains("use release 0.2.0"),
            "{why}"
        );
    }
    let point = block_on(async { archive.point(&archive.list(0).await?, None).await }).unwrap();
    assert_eq!(
        (point.cluster_version, &point.catalog.tables[0].name[..]),
        (10, "orders")
    );
    assert!(
        point
            .catalog
            .users
            .keys()
            .any(|name| name.ends_with("shop"))
    );
}
