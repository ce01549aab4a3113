//! Creates the data ranges of a cluster that was created by placement nodes.
//!
//! Placement nodes hold range 1 and no data. So when they create a cluster, no store can hold data
//! ranges yet. The first store that joins gets all of them, as in a cluster of one store. The
//! schedulers add replicas when more stores join.
//!
//! Invariants:
//! - The data ranges are created once. They are recorded before the store learns of them. If the
//!   store asks again with the same data directory, it gets the same ranges.
//! - They are created anew only if the store was removed before it took its place in the cluster:
//!   then it can't have served a client. After that, the store's data is the cluster's data. If it
//!   is lost, no empty ranges are created in its place.
//! - A cluster created by stores has no such record, and this module creates no ranges in it.

use crate::bootstrap::{DATA_RANGES_DEFAULT, DATA_RANGES_MAX, data_ranges_on};
use crate::keys;
use crate::state::{StoreRole, StoreState, allocate_ids, read_state, refuse};
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_proto::StoreId;
use rangekv_proto::internal::{self as pb, DataFounding, PlacementState, StoreRecord};

/// Called when the first store gives the cluster its id. If that store is a placement node, the
/// cluster needs data ranges.
pub fn named(by: &StoreRecord, txn: &mut Txn<'_>) {
    if StoreRole::of(by) == StoreRole::Placement {
        write(&DataFounding::default(), txn);
    }
}

/// Refuses a number of data ranges that is out of bounds. Runs before anything is written, so that
/// a refused command changes nothing.
pub fn check(wanted: u64, view: &dyn View) -> Result<(), String> {
    read(view)?;
    if wanted <= DATA_RANGES_MAX as u64 {
        Ok(())
    } else {
        refuse(format!(
            "{wanted} initial data ranges; expected 1 to {DATA_RANGES_MAX}"
        ))
    }
}

/// The ranges with which the registered store `store` begins: `wanted` of them, 0 = the default
/// number. `has_joined` says whether the store has taken its place in the cluster.
pub fn ranges_of(
    state: &PlacementState,
    store: &StoreRecord,
    has_joined: bool,
    wanted: u64,
    txn: &mut Txn<'_>,
) -> Result<Vec<pb::RangeDescriptor>, String> {
    let Some(mut founding) = read(txn)? else {
        return Ok(Vec::new());
    };
    if StoreRole::of(store) == StoreRole::Placement || state.cluster == 0 {
        return Ok(Vec::new());
    }
    if founding.store == store.store {
        if has_joined && !founding.has_joined {
            founding.has_joined = true;
            write(&founding, txn);
        }
        return Ok(founding.ranges);
    }
    let given_away = state.stores.iter().any(|s| {
        s.store == founding.store
            && (founding.has_joined || StoreState::of(s) != StoreState::Removed)
    });
    if given_away || has_joined {
        return Ok(Vec::new());
    }
    let count = match wanted {
        0 => DATA_RANGES_DEFAULT,
        count => count as usize,
    };
    // Read the state again: registering the store may have used an id.
    let first_id = allocate_ids(&read_state(txn)?, 2 * count as u64, txn)?;
    let ranges = data_ranges_on(StoreId(store.store), count, first_id);
    founding = DataFounding {
        store: store.store,
        ranges: ranges.iter().map(Into::into).collect(),
        has_joined: false,
    };
    write(&founding, txn);
    Ok(founding.ranges)
}

fn read(view: &dyn View) -> Result<Option<DataFounding>, String> {
    let Some(value) = view.get(keys::DATA_FOUNDING) else {
        return Ok(None);
    };
    DataFounding::decode(value)
        .map(Some)
        .map_err(|e| format!("the record of who laid out the data ranges is unreadable: {e}"))
}

fn write(founding: &DataFounding, txn: &mut Txn<'_>) {
    txn.put(keys::DATA_FOUNDING, founding.encode_to_vec());
}
