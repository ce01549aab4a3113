//! The table of all ranges, and the version that rises with each change of it.
//!
//! The placement driver's leader tells the table. Routes are soft state, learned from heartbeats; the version
//! is replicated. The leader raises the version before it tells a table that differs from the last one it
//! told. It also raises the version once in each of its terms, because it does not know which tables earlier
//! leaders told. So two answers with the same version come from one leader, and tell the same bounds and
//! members.

use super::CALL_TIME_MAX;
use super::failure::AdminError;
use super::forward::NotPdLeader;
use crate::Node;
use rangekv_pd::leader::DriverLeaderState;
use rangekv_proto::internal::PlacementState;
use rangekv_proto::internal::placement_command::{BumpCatalog, Kind};
use rangekv_proto::{LeaderHint, RangeDescriptor, RangeId};
use tokio::sync::Mutex;

/// Somebody else may raise the version at the same time; not this often in a row.
const TRIES_MAX: usize = 16;

/// The list of ranges that the placement driver's leader publishes; on other stores it does nothing.
#[derive(Default)]
pub struct RangeCatalog {
    /// Held across the placement command that raises the version.
    published: Mutex<Option<PublishedCatalog>>,
}

/// The catalog as it was last published.
#[derive(PartialEq)]
struct PublishedCatalog {
    term: u64,
    version: u64,
    ranges: Vec<RangeDescriptor>,
}

/// All ranges, in key order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogSnapshot {
    /// Of their bounds and members.
    pub version: u64,
    /// They cover the keyspace.
    pub entries: Vec<CatalogRange>,
}

/// One range of a [`CatalogSnapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogRange {
    /// Bounds and members.
    pub range: RangeDescriptor,
    /// Who leads, if somebody says so.
    pub leader: Option<LeaderHint>,
    /// Approximate.
    pub size_bytes: u64,
}

impl CatalogSnapshot {
    /// The range with this id.
    pub fn range(&self, id: RangeId) -> Result<&CatalogRange, AdminError> {
        let entry = self.entries.iter().find(|e| e.range.id == id);
        entry.ok_or_else(|| AdminError::NotFound(format!("there is no route {id}")))
    }

    /// The range that holds `key`.
    pub fn holder(&self, key: &[u8]) -> &CatalogRange {
        let mut entries = self.entries.iter();
        entries
            .find(|e| e.range.contains(key))
            .expect("the ranges cover the keyspace")
    }
}

impl RangeCatalog {
    /// The table as it is now. A leader that has just taken over is given time to hear of all
    /// ranges.
    pub async fn table(&self, node: &Node) -> Result<CatalogSnapshot, NotPdLeader> {
        let until = node.world.uptime() + CALL_TIME_MAX;
        loop {
            let changed = node.placement.changed(until);
            let told = publish(node, &mut *self.published.lock().await).await;
            match told {
                Err(NotPdLeader::Failed(AdminError::Unavailable(_)))
                    if node.world.uptime() < until => {}
                told => return told,
            }
            changed.await;
        }
    }

    /// The table, once it `shows` what was done.
    pub async fn table_that(
        &self,
        node: &Node,
        shows: impl Fn(&CatalogSnapshot) -> bool,
    ) -> Result<CatalogSnapshot, NotPdLeader> {
        let until = node.world.uptime() + CALL_TIME_MAX;
        loop {
            let changed = node.placement.changed(until);
            let table = self.table(node).await?;
            if shows(&table) {
                return Ok(table);
            }
            if node.world.uptime() >= until {
                let why = "it is done, but its leader has not reported it yet";
                return Err(AdminError::Unknown(why.into()).into());
            }
            changed.await;
        }
    }

    /// Uses up version `expected` for a change that `check` accepts: of all who decided by this
    /// version one goes ahead, and the others hear that it has passed.
    pub async fn claim<T>(
        &self,
        node: &Node,
        expected: u64,
        check: impl FnOnce(&CatalogSnapshot) -> Result<T, AdminError>,
    ) -> Result<T, NotPdLeader> {
        self.table(node).await?;
        let mut published = self.published.lock().await;
        let table = publish(node, &mut published).await?;
        let passed = |now| {
            AdminError::Stale(format!(
                "the catalog version is {now}, not {expected} as expected; list the routes and decide again"
            ))
        };
        if table.version != expected {
            return Err(passed(table.version).into());
        }
        let checked = check(&table)?;
        let Some(version) = raise(node, expected).await? else {
            return Err(passed(expected + 1).into());
        };
        if let Some(published) = published.as_mut() {
            published.version = version;
        }
        Ok(checked)
    }
}

async fn publish(
    node: &Node,
    published: &mut Option<PublishedCatalog>,
) -> Result<CatalogSnapshot, NotPdLeader> {
    for _ in 0..TRIES_MAX {
        let seen = node.placement.inspect(read_table).await;
        let (term, table) = seen.map_err(NotPdLeader::Leads)??;
        let mut current = PublishedCatalog {
            term,
            version: table.version,
            ranges: table.entries.iter().map(|e| e.range.clone()).collect(),
        };
        if published.as_ref() == Some(&current) {
            return Ok(table);
        }
        if let Some(version) = raise(node, table.version).await? {
            current.version = version;
            *published = Some(current);
            return Ok(CatalogSnapshot { version, ..table });
        }
    }
    let why = "the catalog version changed again and again while the routes were listed";
    Err(AdminError::Unavailable(why.into()).into())
}

/// The table as the leader knows it, with the version of the replicated state.
fn read_table(
    leader: &mut DriverLeaderState,
    term: u64,
    state: &PlacementState,
) -> Result<(u64, CatalogSnapshot), AdminError> {
    let entry = |route: &rangekv_proto::Route| CatalogRange {
        range: route.range.clone(),
        leader: leader.leader_of(route),
        size_bytes: leader.range(route.range.id).map_or(0, |s| s.size_bytes),
    };
    let entries: Vec<CatalogRange> = leader.routes().iter().map(entry).collect();
    if !leader.routes().cover_all_keys() {
        return Err(AdminError::Unavailable(
            "the placement driver's leader has not heard of all ranges yet".into(),
        ));
    }
    let version = state.catalog_version;
    Ok((term, CatalogSnapshot { version, entries }))
}

/// The version above `expected`; `None` = somebody else was first.
async fn raise(node: &Node, expected: u64) -> Result<Option<u64>, AdminError> {
    let bump = Kind::BumpCatalog(BumpCatalog { expected });
    let reply = node.client.placement(bump, CALL_TIME_MAX).await?;
    let state = reply.state.filter(|_| reply.error.is_empty());
    Ok(state.map(|state| state.catalog_version))
}
