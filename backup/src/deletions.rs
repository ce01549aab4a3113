//! Flushes, dropped tables and bursts of deletions: the events of `backup list` and `restore --before`.
//!
//! Each node lists what its own clients have deleted (`node/src/activity/deletions.rs`). After each restore point, the log shipper announces
//! the point to all nodes, and gets their lists. Each object has the joined list.
//!
//! Invariant (announced-before-deleted): a deletion names a point that its node had heard of before it read the first command. So the point
//! has none of its effects. No clocks are compared, and a late report does no harm.

use crate::pb::Deletion;
use crate::pb::deletion::Kind;
use std::collections::BTreeMap;

/// The most deletions in a list.
pub const DELETIONS_MAX: usize = 128;

/// A longer pause ends a burst, ms.
pub const PAUSE_MS: u64 = 5_000;

/// Whether deletions of this kind are listed only if there are many.
pub fn is_burst(kind: Kind) -> bool {
    matches!(kind, Kind::Keys | Kind::Items)
}

/// What was deleted and by whom, for people.
pub fn text(deletion: &Deletion) -> String {
    let (object, count) = (deletion.object.escape_debug(), deletion.count);
    let what = match deletion.kind() {
        Kind::Flushall => "FLUSHALL".into(),
        Kind::Flushdb => format!("FLUSHDB of database {object}"),
        Kind::Table => format!("DeleteTable {object}"),
        Kind::Keys => format!("{count} keys deleted in database {object}"),
        Kind::Items => format!("{count} items deleted in table {object}"),
    };
    match &deletion.user[..] {
        "" => what,
        user => format!("{what} by {}", user.escape_debug()),
    }
}

/// Adds a deletion to a list, or updates it there. A full list loses one of its most frequent kind, user and object: the smallest, or else
/// the oldest. So an application that deletes all day pushes out only its own entries.
pub fn add(list: &mut Vec<Deletion>, new: Deletion) {
    list.retain(|it| it.id != new.id);
    list.insert(list.partition_point(|it| it.began_ms <= new.began_ms), new);
    if list.len() > DELETIONS_MAX {
        let keys: [fn(&Deletion) -> &str; 3] =
            [|it| it.kind().as_str_name(), |it| &it.user, |it| &it.object];
        let mut group = Vec::from_iter(list.iter());
        for key in keys {
            let mut counts = BTreeMap::<&str, usize>::new();
            for deletion in &group {
                *counts.entry(key(deletion)).or_default() += 1;
            }
            let most = counts.values().max();
            group.retain(|it| counts.get(key(it)) == most);
        }
        let least = group.iter().min_by_key(|it| it.count).map(|it| it.id);
        list.retain(|it| Some(it.id) != least);
    }
}

/// The deletion with this id. A burst that went through several nodes has an entry of each: this gives the one with the earliest point.
pub fn find(list: &[Deletion], id: u32) -> Option<&Deletion> {
    let named = list.iter().find(|it| it.id == id)?;
    let is_same = |it: &&Deletion| {
        (it.kind, &it.object, &it.user) == (named.kind, &named.object, &named.user)
            && it.began_ms.abs_diff(named.began_ms) < PAUSE_MS
            && (is_burst(it.kind()) || it.id == id)
    };
    let point = |it: &&Deletion| it.before.map(|point| (point.object, point.time_ms));
    list.iter().filter(is_same).min_by_key(point)
}
