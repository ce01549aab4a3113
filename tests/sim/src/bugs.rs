//! The planted bugs of all crates, by name. They exist only with the feature `planted-bugs`.

/// Bugs in the simulation's own code, which stands in for the product's shell.
#[cfg(feature = "planted-bugs")]
const OWN: [&str; 1] = ["deposed_placement_leader"];

/// Bugs that only runs with items ([`crate::workloads::items`]) can find.
#[cfg(feature = "planted-bugs")]
pub const OF_ITEMS: [&str; 4] = [
    "refused_member_writes",
    "condition_below_overlay",
    "token_forgotten",
    "single_write_repeated",
];

/// Bugs that only runs with a table can find.
#[cfg(feature = "planted-bugs")]
pub const OF_TABLES: [&str; 1] = ["plan_not_copied"];

pub(crate) use rangekv_node::bugs::is_planted;

/// Names of the bugs in this build that ordinary runs find: not those in `OF_ITEMS`, nor those of transactions across
/// ranges and of queues.
pub fn names() -> Vec<&'static str> {
    #[cfg(feature = "planted-bugs")]
    {
        use rangekv_router::bugs::Bug as Router;
        use rangekv_store::bugs::Bug;
        let store = Bug::ALL
            .iter()
            .filter(|bug| !Bug::OF_TRANSACTIONS.contains(bug));
        let store = store.map(|bug| bug.name());
        let is_special = |bug: &&Router| {
            OF_ITEMS.contains(&bug.name())
                || Router::OF_QUEUES.contains(bug)
                || Router::OF_TRANSACTIONS.contains(bug)
        };
        let router = Router::ALL.iter().filter(|bug| !is_special(bug));
        let router = router.map(|bug| bug.name());
        store.chain(router).chain(OWN).collect()
    }
    #[cfg(not(feature = "planted-bugs"))]
    Vec::new()
}

/// Names of the bugs in this build that only runs with cross-range keys ([`crate::workloads::cross_range`]) can find.
pub fn of_transactions() -> Vec<&'static str> {
    #[cfg(feature = "planted-bugs")]
    {
        let store = rangekv_store::bugs::Bug::OF_TRANSACTIONS;
        let router = rangekv_router::bugs::Bug::OF_TRANSACTIONS;
        let store = store.iter().map(|bug| bug.name());
        store.chain(router.iter().map(|bug| bug.name())).collect()
    }
    #[cfg(not(feature = "planted-bugs"))]
    Vec::new()
}

/// Names of the bugs in this build that only runs with queues ([`crate::workloads::queues`], [`crate::workloads::groups`]) can find.
pub fn of_queues() -> Vec<&'static str> {
    #[cfg(feature = "planted-bugs")]
    return rangekv_router::bugs::Bug::OF_QUEUES
        .iter()
        .map(|bug| bug.name())
        .collect();
    #[cfg(not(feature = "planted-bugs"))]
    Vec::new()
}

/// Names of the bugs in this build that only runs with a backup can find.
pub fn of_backups() -> Vec<&'static str> {
    #[cfg(feature = "planted-bugs")]
    return rangekv_store::bugs::Bug::OF_BACKUPS
        .map(|bug| bug.name())
        .into();
    #[cfg(not(feature = "planted-bugs"))]
    Vec::new()
}

/// Plants one bug in this thread, or with `None` removes it. The error lists the known bugs.
pub fn plant(name: Option<&str>) -> Result<(), String> {
    #[cfg(feature = "planted-bugs")]
    let is_special = name.is_some_and(|name| {
        OF_ITEMS.contains(&name)
            || OF_TABLES.contains(&name)
            || [of_transactions(), of_queues(), of_backups()]
                .concat()
                .contains(&name)
    });
    #[cfg(not(feature = "planted-bugs"))]
    let is_special = false;
    if !is_special && name.is_some_and(|name| !names().contains(&name)) {
        return Err(if names().is_empty() {
            "this build has no planted bugs: build with --features planted-bugs".into()
        } else {
            format!("there is no such bug; there are {}", names().join(", "))
        });
    }
    #[cfg(feature = "planted-bugs")]
    {
        use rangekv_router::bugs as router;
        use rangekv_store::bugs as store;
        rangekv_node::bugs::PLANTED.with(|p| {
            p.set({
                let mut own = OWN.into_iter().chain(OF_ITEMS).chain(OF_TABLES);
                own.find(|own| name == Some(own))
            })
        });
        let called = |bug: &str| name == Some(bug);
        let mut of_stores = store::Bug::ALL.into_iter().chain(store::Bug::OF_BACKUPS);
        store::set(of_stores.find(|b| called(b.name())));
        router::set(router::Bug::ALL.into_iter().find(|b| called(b.name())));
    }
    Ok(())
}
