//! old-archives-restore: `archives/` has a backup of a real cluster in each format. They are never made anew.

use super::memory::{archive, replay, Memory};
use futures::executor::block_on;
use rangekv_backup::replay::Mapping;
use rangekv_model_redis::layout::check::check_all;
use rangekv_model_redis::layout::keys::{Database, DatabaseSet, Layout};
use std::rc::Rc;

#[test]
fn format_1() {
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
    let (_, records) = replay(&archive, None, &Mapping::Cluster).unwrap();
    assert_eq!(
        check_all(&records, Layout::DEFAULT, DatabaseSet::NONE),
        Ok(6)
    );
    let mut headers = records.keys().filter_map(|key| Database::of_key(key));
    assert!(headers.all(|(_, db)| !db.is_interleaved()));
    let point = block_on(async { archive.point(&archive.list(0).await?, None).await }).unwrap();
    assert_eq!(
        (point.cluster_version, &point.catalog.tables[0].name[..]),
        (10, "orders")
    );
    assert!(point
        .catalog
        .users
        .keys()
        .any(|name| name.ends_with("shop")));
}
