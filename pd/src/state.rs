//! The replicated placement state: a data model in the keyspace of range 1.
//!
//! It holds what must outlive every leader: the registry of stores, the next free id, the
//! configuration and the catalog version. The routes are soft state, rebuilt from heartbeats
//! (routes.rs).
//!
//! Invariants:
//! - A refused command changes nothing. The reply's `error` gives the reason and the remedy.
//! - No id is handed out twice, and none below [`FIRST_ALLOCATED_ID`].
//! - Names and gRPC addresses are unique among the stores that are not removed.
//! - A store id belongs to one data directory (incarnation) for ever, and a removed store never
//!   returns. Otherwise a store that has lost its directory could vote again in a term in which it
//!   has voted.
//! - A store never changes its role, store or placement node, because the role decides what it may
//!   hold.
//! - The catalog version and the cluster's version (version.rs) never decrease.
//!
//! This module doesn't check whether a store may be removed while it still holds replicas. That
//! needs the soft state; see [`check_removal`](crate::leader::DriverLeaderState::check_removal).

mod backups;
mod metadata;
mod stop_leases;
mod tables;

use crate::bootstrap::FIRST_ALLOCATED_ID;
use crate::leader::present;
use crate::{boundary_hints, config, data_bootstrap, keys, version};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use rangekv_proto::StoreId;
use rangekv_proto::internal::placement_command::{self as command, Kind};
use rangekv_proto::internal::{
    PlacementCommand, PlacementReply, PlacementState, RangeDescriptor, StoreRecord,
};
use rangekv_proto::settings::{self, SettingArea};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// Maximum number of ids that one `AllocateIds` hands out.
pub const ALLOCATE_IDS_MAX: u64 = 1 << 20;

/// Maximum length in bytes of a store's name, and of each of its addresses.
pub const NAME_BYTES_MAX: usize = 255;

/// The state of a store in the registry. The values are those of `StoreRecord::state`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreState {
    /// In use.
    Up = 0,
    /// The store is being emptied and gets nothing new.
    Draining = 1,
    /// Removed for good. The name and address can be used again, the id can't.
    Removed = 2,
}

impl StoreState {
    /// The state of `record`. An unknown value from a later version counts as draining. That is
    /// safe: the store gets nothing new.
    pub fn of(record: &StoreRecord) -> StoreState {
        match record.state {
            0 => StoreState::Up,
            2 => StoreState::Removed,
            _ => StoreState::Draining,
        }
    }
}

/// The role of a store. The values are those of `StoreRecord::role`. It never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum StoreRole {
    /// Holds data, and also range 1 if the cluster has no placement nodes.
    #[default]
    Store = 0,
    /// Holds range 1 and no data.
    Placement = 1,
}

impl StoreRole {
    /// The role of `record`. A record from a version without roles is that of a store.
    pub fn of(record: &StoreRecord) -> StoreRole {
        match record.role {
            1 => StoreRole::Placement,
            _ => StoreRole::Store,
        }
    }

    /// The role as text for people.
    pub fn name(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Placement => "placement node",
        }
    }

    /// The command that starts a process with this role.
    pub fn command(self) -> &'static str {
        match self {
            Self::Store => "rangekv start",
            Self::Placement => "rangekv pd",
        }
    }
}

/// The placement state as an [`Evaluator`]. Commands are `PlacementCommand`, replies
/// `PlacementReply`, both in protobuf. The reply to an accepted command carries the resulting
/// state. There are exceptions: the reply to `AllocateIds` carries only `first_id`, and the
/// commands in tables.rs, metadata.rs and backups.rs return what they are about.
#[derive(Clone, Copy, Default, Debug)]
pub struct PlacementEvaluator;

impl Evaluator for PlacementEvaluator {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let reply = match PlacementCommand::decode(&command[..]) {
            _ if context.start >= keys::PLACEMENT_END => {
                refused("placement commands are for range 1 alone")
            }
            Ok(PlacementCommand { kind: Some(kind) }) => {
                execute(kind, context.now_ms, txn).unwrap_or_else(refused)
            }
            Ok(PlacementCommand { kind: None }) => {
                refused("a placement command that this version doesn't know")
            }
            Err(e) => refused(format!("not a placement command: {e}")),
        };
        reply.encode_to_vec().into()
    }

    /// Range 1 is never split, because its commands read all of it.
    fn split_key(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Bytes> {
        None
    }

    /// These commands write little. They must also work on a full disk: without them no store could
    /// be emptied and no table removed.
    fn may_grow(&self, _: &Bytes) -> bool {
        false
    }
}

/// Encodes a `PlacementCommand` of `kind`.
pub fn encode(kind: Kind) -> Bytes {
    PlacementCommand { kind: Some(kind) }.encode_to_vec().into()
}

/// Reads the whole state, except for the [`boundary_hints`] and the stop leases. The error names a record that this version can't read.
pub fn read_state(view: &dyn View) -> Result<PlacementState, String> {
    let mut stores = Vec::new();
    view.scan(keys::STORES, keys::STORES_END, &mut |key, value| {
        let is_own = |it: &StoreRecord| keys::decode_store(key) == Some(StoreId(it.store));
        let record = StoreRecord::decode(value).ok().filter(is_own);
        stores.push(record.ok_or_else(|| unreadable(key)));
        ControlFlow::Continue(())
    });
    let stores = stores.into_iter().collect::<Result<_, _>>()?;
    let mut settings = Vec::new();
    view.scan(keys::CONFIG, keys::CONFIG_END, &mut |key, value| {
        // Skip a name or value that isn't text: no command writes one.
        if let (Some(name), Ok(value)) = (keys::decode_config(key), std::str::from_utf8(value)) {
            settings.push((name.to_owned(), value.to_owned()));
        }
        ControlFlow::Continue(())
    });
    Ok(PlacementState {
        cluster: read_counter(view, keys::CLUSTER, 0)?,
        catalog_version: read_counter(view, keys::CATALOG_VERSION, 1)?,
        next_id: read_counter(view, keys::NEXT_ID, FIRST_ALLOCATED_ID)?,
        stores,
        config: settings.into_iter().collect(),
        cluster_version: version::read(view)?,
        hints: None,
        stop_leases: None,
    })
}

/// The store called `name` that is not removed.
pub fn store_named<'a>(state: &'a PlacementState, name: &str) -> Option<&'a StoreRecord> {
    present(state).find(|s| s.name == name)
}

/// The number of stores that have ever been removed.
pub fn removed_count(state: &PlacementState) -> u64 {
    (state.stores.len() - present(state).count()) as u64
}

/// Refuses a command. The error becomes that of the reply.
pub(crate) fn refuse<T>(why: impl Into<String>) -> Result<T, String> {
    Err(why.into())
}

fn refused(why: impl Into<String>) -> PlacementReply {
    PlacementReply {
        error: why.into(),
        ..Default::default()
    }
}

/// Executes a command. Each arm checks everything before it writes anything.
fn execute(kind: Kind, now_ms: u64, txn: &mut Txn<'_>) -> Result<PlacementReply, String> {
    let mut state = read_state(txn)?;
    let mut reply = PlacementReply::default();
    match kind {
        Kind::ReadState(_) => {
            state.hints = boundary_hints::BoundaryHints::read(txn, now_ms)?.into_hints();
            state.stop_leases = stop_leases::read(txn, &state, now_ms)?;
            reply.state = Some(state);
            return Ok(reply);
        }
        Kind::AllocateIds(c) => {
            let hints = boundary_hints::BoundaryHints::read(txn, now_ms)?;
            reply.first_id = allocate_ids(&state, c.count, txn)?;
            if c.is_manual_split {
                hints.note_manual(reply.first_id..reply.first_id + c.count, txn);
            }
            return Ok(reply);
        }
        Kind::RegisterStore(c) => {
            let hints = boundary_hints::BoundaryHints::read(txn, now_ms)?;
            (reply.first_id, reply.ranges) = register_store(&state, c, txn)?;
            let given = reply.ranges.iter().map(|range| range.id);
            hints.registered(state.next_id, given, state.stores.is_empty(), txn);
        }
        Kind::SetStoreState(c) => set_store_state(&state, c, now_ms, txn)?,
        Kind::GrantStopLease(c) => stop_leases::grant(&state, &c, now_ms, txn)?,
        Kind::RaiseVersion(c) => version::raise(&state, &c, txn)?,
        Kind::CreateTable(_)
        | Kind::UpdateTable(_)
        | Kind::RemoveTable(_)
        | Kind::RestoreTable(_)
        | Kind::ReadTables(_) => {
            reply.tables = tables::execute(&state, kind, txn)?;
            return Ok(reply);
        }
        Kind::ReadBackupRecords(c) => return Ok(backups::read(&c.prefix, txn)),
        Kind::WriteBackupRecord(c) => return backups::write(c, txn),
        Kind::ReadMetadata(c) => return metadata::read(c.known, txn),
        Kind::WriteMetadata(c) => return metadata::write(c, txn),
        Kind::SetConfig(c) => set_config(&state, c, txn)?,
        Kind::BumpCatalog(c) => {
            if c.expected != 0 && c.expected != state.catalog_version {
                return refuse(format!(
                    "catalog version is {}, not {} as expected; read it and try again",
                    state.catalog_version, c.expected
                ));
            }
            write_counter(txn, keys::CATALOG_VERSION, state.catalog_version + 1);
        }
    }
    reply.state = Some(read_state(txn)?);
    Ok(reply)
}

pub(crate) fn allocate_ids(
    state: &PlacementState,
    count: u64,
    txn: &mut Txn<'_>,
) -> Result<u64, String> {
    if !(1..=ALLOCATE_IDS_MAX).contains(&count) {
        return refuse(format!(
            "{count} ids at once; expected 1 to {ALLOCATE_IDS_MAX}"
        ));
    }
    let Some(next) = state.next_id.checked_add(count) else {
        return refuse(format!("the ids are used up at {}", state.next_id));
    };
    write_counter(txn, keys::NEXT_ID, next);
    Ok(state.next_id)
}

fn set_config(
    state: &PlacementState,
    c: command::SetConfig,
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    // "default" deletes the record, so that the default of a later version takes effect.
    if c.value == "default" && SettingArea::Placement.find(&c.name).is_some() {
        txn.delete(keys::config(&c.name));
    } else {
        let value = config::check(&c.name, &c.value)?;
        let stores = present(state).filter(|it| StoreRole::of(it) == StoreRole::Store);
        let zones = BTreeSet::from_iter(stores.map(|it| &it.zone[..]).filter(|it| !it.is_empty()));
        let is_zone = c.name == settings::LEADER_ZONE.name;
        if is_zone && !value.is_empty() && !zones.contains(&value[..]) {
            return refuse(format!(
                "no store has the zone {value:?}; --zone names a store's zone, and there are {zones:?}"
            ));
        }
        txn.put(keys::config(&c.name), value);
    }
    Ok(())
}

fn set_store_state(
    state: &PlacementState,
    c: command::SetStoreState,
    now_ms: u64,
    txn: &mut Txn<'_>,
) -> Result<(), String> {
    let Some(record) = state.stores.iter().find(|s| s.store == c.store) else {
        return refuse(format!("there is no store {}", c.store));
    };
    if c.state > StoreState::Removed as u32 {
        return refuse(format!("{} is no store state; expected 0, 1 or 2", c.state));
    }
    if StoreState::of(record) == StoreState::Removed && c.state != StoreState::Removed as u32 {
        return refuse(was_removed(record));
    }
    // Of two removals that were decided without knowing of each other, one is refused.
    if c.expected_removed
        .is_some_and(|it| it != removed_count(state))
    {
        return refuse("another store has just been removed; ask again");
    }
    if !c.successor.is_empty() {
        check_successor(state, record, &c)?;
    }
    if record.state != c.state || record.successor != c.successor {
        let is_removed = c.state == StoreState::Removed as u32;
        let mut changed = record.clone();
        (changed.state, changed.successor) = (c.state, c.successor);
        changed.removed_ms = if is_removed { now_ms } else { 0 };
        put_store(txn, &changed);
    }
    Ok(())
}

fn check_successor(
    state: &PlacementState,
    old: &StoreRecord,
    c: &command::SetStoreState,
) -> Result<(), String> {
    let name = &c.successor;
    if c.state != StoreState::Draining as u32 || name.len() > NAME_BYTES_MAX {
        return refuse(format!(
            "only a draining store has a successor, whose name has up to {NAME_BYTES_MAX} bytes"
        ));
    }
    match store_named(state, name) {
        Some(new) if new.store == old.store => refuse(format!(
            "{name} can't replace itself. To use its name again, stop it, run `rangekv ctl store remove {name}`, and join anew"
        )),
        Some(new) if new.role != old.role => refuse(format!(
            "{name} is a {}, and {} is not",
            StoreRole::of(new).name(),
            old.name
        )),
        Some(new) if StoreState::of(new) == StoreState::Draining => refuse(format!(
            "{name} is draining; `rangekv ctl store drain {name} --undo` ends that"
        )),
        _ => Ok(()),
    }
}

/// Adds a store, or updates its addresses. Returns its id and the data ranges with which it begins.
/// Registering twice changes nothing, so a store whose reply was lost can ask again.
fn register_store(
    state: &PlacementState,
    c: command::RegisterStore,
    txn: &mut Txn<'_>,
) -> Result<(u64, Vec<RangeDescriptor>), String> {
    let Some(mut record) = c.record.clone() else {
        return refuse("a registration without a store");
    };
    check_record(&record)?;
    version::check(state, &record, c.supports)?;
    data_bootstrap::check(c.data_ranges, txn)?;
    if c.cluster != 0 && state.cluster != 0 && c.cluster != state.cluster {
        return refuse(format!(
            "store {} belongs to cluster {:016x}, this is cluster {:016x}; \
             start it with an empty data directory to join this one",
            record.name, c.cluster, state.cluster
        ));
    }
    let live = || present(state);
    let known = match record.store {
        0 => live().find(|s| s.name == record.name && s.incarnation == record.incarnation),
        id => state.stores.iter().find(|s| s.store == id),
    };
    match known {
        Some(known) => {
            check_incarnation(known, record.incarnation)?;
            check_role(known, &record)?;
            record.store = known.store;
            record.state = known.state;
            record.successor.clone_from(&known.successor);
        }
        // Only bootstrap and `AllocateIds` assign ids.
        None if record.store >= state.next_id.max(FIRST_ALLOCATED_ID) => {
            return refuse(format!("store id {} was never handed out", record.store));
        }
        None => {}
    }
    if let Some(other) = live().find(|s| s.store != record.store && s.name == record.name) {
        return refuse(other_directory(other));
    }
    let same_address =
        |s: &&StoreRecord| s.store != record.store && s.grpc_address == record.grpc_address;
    let moved_away = live().find(same_address).cloned();
    if let Some(other) = moved_away.as_ref().filter(|_| !c.address_proven) {
        return refuse(format!(
            "address {} is held by store {} (id {}); give this store another --address, or, if that \
             store is gone, remove it with `rangekv ctl store remove {}` and join again",
            other.grpc_address, other.name, other.store, other.name
        ));
    }
    // Nothing is refused below this line, unless the ids run out.
    if let Some(mut other) = moved_away {
        // The other store registers its new address itself.
        other.grpc_address.clear();
        put_store(txn, &other);
    }
    if record.store == 0 {
        record.store = allocate_ids(state, 1, txn)?;
    }
    if state.cluster == 0 && c.cluster != 0 {
        write_counter(txn, keys::CLUSTER, c.cluster);
        data_bootstrap::named(&record, txn);
    }
    version::registered(state, &c, txn);
    if known != Some(&record) {
        put_store(txn, &record);
    }
    let ranges = data_bootstrap::ranges_of(state, &record, c.cluster != 0, c.data_ranges, txn)?;
    Ok((record.store, ranges))
}

fn check_role(known: &StoreRecord, asking: &StoreRecord) -> Result<(), String> {
    let (role, asked) = (StoreRole::of(known), StoreRole::of(asking));
    if role == asked {
        return Ok(());
    }
    let command = role.command();
    refuse(format!(
        "{} (id {}) is registered as a {}, not as a {}; start it with `{command}`",
        known.name,
        known.store,
        role.name(),
        asked.name()
    ))
}

/// Checks that the data directory of `incarnation` may act as the registered store `record`.
pub(crate) fn check_incarnation(record: &StoreRecord, incarnation: u64) -> Result<(), String> {
    match StoreState::of(record) {
        StoreState::Removed => Err(was_removed(record)),
        _ if record.incarnation != incarnation => Err(other_directory(record)),
        _ => Ok(()),
    }
}

fn check_record(record: &StoreRecord) -> Result<(), String> {
    let StoreRecord {
        name, grpc_address, ..
    } = record;
    if record.role > StoreRole::Placement as u32 {
        return refuse(format!(
            "{} is no role that this version knows; expected 0 or 1",
            record.role
        ));
    }
    let fields = [
        name,
        grpc_address,
        &record.redis_address,
        &record.dynamo_address,
        &record.http_address,
    ];
    if name.is_empty() || grpc_address.is_empty() || record.incarnation == 0 {
        return refuse("a store registers with a name, a gRPC address and an incarnation");
    }
    if let Some(long) = fields.into_iter().find(|f| f.len() > NAME_BYTES_MAX) {
        return refuse(format!("\"{long}\" is longer than {NAME_BYTES_MAX} bytes"));
    }
    settings::check_zone(&record.zone)?;
    if record.state != 0 {
        return refuse("a registration doesn't change the state of a store; SetStoreState does");
    }
    Ok(())
}

fn was_removed(record: &StoreRecord) -> String {
    format!(
        "store {} (id {}) was removed from the cluster and can't return; \
         start it with an empty data directory to join as a new store",
        record.name, record.store
    )
}

fn other_directory(record: &StoreRecord) -> String {
    format!(
        "store {0} (id {1}) is registered with another data directory; \
         remove it with `rangekv ctl store remove {0}` and join again",
        record.name, record.store
    )
}

fn put_store(txn: &mut Txn<'_>, record: &StoreRecord) {
    txn.put(keys::store(StoreId(record.store)), record.encode_to_vec());
}

pub(crate) fn read_counter(view: &dyn View, key: &[u8], absent: u64) -> Result<u64, String> {
    let Some(value) = view.get(key) else {
        return Ok(absent);
    };
    let bytes = value[..].try_into().map_err(|_| unreadable(key))?;
    Ok(u64::from_be_bytes(bytes))
}

fn unreadable(key: &[u8]) -> String {
    format!("the placement record {key:02x?} is unreadable")
}

pub(crate) fn write_counter(txn: &mut Txn<'_>, key: &'static [u8], value: u64) {
    txn.put(key, value.to_be_bytes().to_vec());
}

#[cfg(test)]
pub(crate) mod tests;
