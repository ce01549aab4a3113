//! Carries out one survivor's part of a plan.

use super::RecoverApplyArgs;
use super::survey::StoppedStore;
use crate::terminal::output;
use anyhow::Context;
use prost::Message;
use rangekv_model::eval::View;
use rangekv_node::identity::atomic_file;
use rangekv_node::recover::plan::{RangeRecovery, RecoveryPlan};
use rangekv_node::recover::survey::FORMAT;
use rangekv_pd::bootstrap::FIRST_ALLOCATED_ID;
use rangekv_pd::keys;
use rangekv_pd::state::StoreState;
use rangekv_proto::internal::StoreRecord;
use rangekv_proto::{PLACEMENT_RANGE, RangeId, StoreId};
use rangekv_store::log::RaftLog;
use rangekv_store::payload::{self, EntryPayload, Writes};
use rangekv_store::unsafe_recovery::SurvivingReplica;
use std::collections::BTreeMap;
use std::io::{self, BufRead, IsTerminal};

/// The ranges that live on or end on this store.
#[derive(Default)]
struct LocalRecoveryPlan {
    alone: Vec<RangeId>,
    ends: Vec<RangeId>,
}

/// Carries out the plan after the administrator has agreed.
pub fn run(args: &RecoverApplyArgs) -> anyhow::Result<String> {
    let plan: RecoveryPlan = super::read(&args.plan, "plan")?;
    anyhow::ensure!(
        plan.format == FORMAT,
        "the plan has format {}, this version knows {FORMAT}",
        plan.format
    );
    let mut store = StoppedStore::open(&args.data_dir)?;
    let (id, name) = (plan.id(), store.identity.name.clone());
    let Some(part) = check(&plan, &store)? else {
        return Ok(format!("{name} has done its part of plan {id} already"));
    };
    if !args.yes_i_accept_data_loss {
        agree(&id, &name)?;
    }
    for range in &part.ends {
        store.survivors[range].stand_down(&mut store.log);
    }
    for range in &part.alone {
        let survivor = &store.survivors[range];
        let writes = if *range == PLACEMENT_RANGE {
            Some(forget_lost(&plan, &store, survivor)?)
        } else {
            None
        };
        survivor.stand_alone(&mut store.log, writes)?;
    }
    // All changes are in one record of the log, so a crash leaves either all or none of them.
    store.log.write().context("the raft log")?;
    store.log.sync().context("the raft log")?;

    atomic_file::write(&*store.data.files, "recovered", FORMAT, &id)?;
    Ok(format!(
        "{name}: {} ranges live on here alone, {} end here. Start it when every survivor has done \
         its part of plan {id}.",
        part.alone.len(),
        part.ends.len()
    ))
}

/// Checks that the plan fits this store, and returns the store's part. `None` = it is already done.
fn check(plan: &RecoveryPlan, store: &StoppedStore) -> anyhow::Result<Option<LocalRecoveryPlan>> {
    let me = &store.identity;
    let survey = store.survey()?;
    let planned = plan.stores.iter().find(|s| s.store == me.store);
    let planned = planned.filter(|s| s.incarnation == survey.incarnation);
    anyhow::ensure!(
        planned.is_some() && plan.cluster == survey.cluster,
        "{} was not surveyed for this plan: survey it, and plan again",
        me.name
    );
    let mut part = LocalRecoveryPlan::default();
    for range in &plan.ranges {
        let RangeRecovery::Recovered { on, ends_on } = &range.outcome else {
            continue;
        };
        if *on == me.store {
            part.alone.push(RangeId(range.range));
        } else if ends_on.contains(&me.store) {
            part.ends.push(RangeId(range.range));
        }
    }
    let is_alone = |range: &RangeId| {
        let survivor = store.survivors.get(range);
        let members = survivor.and_then(|s| Some((s.id, s.members().ok()?)));
        members.is_some_and(|(id, d)| d.replicas.len() == 1 && d.replicas[0].id == id)
    };
    let has_ended = |range: &RangeId| !store.survivors.contains_key(range);
    if part.alone.iter().all(is_alone) && part.ends.iter().all(has_ended) {
        return Ok(None);
    }
    anyhow::ensure!(
        planned.is_some_and(|s| s.fingerprint == survey.fingerprint()),
        "{} is not as it was when it was surveyed: it has run since, or another plan was applied to \
         it, and this one could make two timelines of its ranges; survey all survivors and plan again",
        me.name
    );
    Ok(Some(part))
}

fn counter(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

/// Asks the administrator to type the plan's id.
fn agree(id: &str, name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        io::stdin().is_terminal(),
        "acknowledged writes may be lost by this; nothing was changed. Read what `rangekv ctl recover \
         plan` says, then give --yes-i-accept-data-loss"
    );
    output::prompt(format_args!(
        "Acknowledged writes may be lost on {name}. Type the plan's name, {id}, to go on: "
    ));
    let mut typed = String::new();
    io::stdin().lock().read_line(&mut typed)?;
    anyhow::ensure!(typed.trim() == id, "not agreed to; nothing was changed");
    Ok(())
}

/// Upper bound for the ids that were assigned and then lost with the majority. Far more than can be
/// in use.
const IDS_FORGOTTEN_MAX: u64 = 1_000_000;

/// Builds the log entry that removes the lost stores from the registry. It also raises the id
/// counters, so that no id is assigned twice, even if the registry has lost the first assignment.
fn forget_lost(
    plan: &RecoveryPlan,
    store: &StoppedStore,
    survivor: &SurvivingReplica,
) -> anyhow::Result<Vec<u8>> {
    let mut clock_ms = survivor.applied.clock_ms;
    let registered = store.registered().into_iter();
    let mut records: BTreeMap<u64, StoreRecord> = registered.map(|r| (r.store, r)).collect();
    let mut counters = [keys::NEXT_ID, keys::CATALOG_VERSION].map(|key| {
        let value = store.engine.get(key).and_then(|it| counter(&it));
        (key, value.unwrap_or(FIRST_ALLOCATED_ID))
    });
    // Changes that are in the log but not yet applied.
    for entry in survivor.tail().filter(|e| !e.data.is_empty()) {
        let Ok(EntryPayload::Data {
            clock_ms: then,
            writes,
            ..
        }) = payload::decode(entry.data.clone())
        else {
            continue;
        };
        clock_ms = clock_ms.max(then);
        for (key, value) in writes {
            if let (Some(known), Some(value)) =
                (counters.iter_mut().find(|(k, _)| key == *k), &value)
            {
                known.1 = counter(value).unwrap_or(known.1);
                continue;
            }
            let record = value.and_then(|v| StoreRecord::decode(v).ok());
            if let (Some(StoreId(id)), Some(record)) = (keys::decode_store(&key), record) {
                records.insert(id, record);
            }
        }
    }
    let mut writes = Writes::new();
    for (key, value) in counters {
        let above = value.max(plan.highest_id) + IDS_FORGOTTEN_MAX;
        writes.insert(key.into(), Some(above.to_be_bytes().to_vec().into()));
    }
    for (id, name) in &plan.lost {
        let known = records.remove(id);
        let gone = StoreRecord {
            removed_ms: rangekv_runtime::clock::wall_ms(),
            state: StoreState::Removed as u32,
            // A member of a new cluster may not have registered yet, but its id is taken.
            ..known.unwrap_or_else(|| StoreRecord {
                store: *id,
                name: name.clone(),
                ..StoreRecord::default()
            })
        };
        writes.insert(keys::store(StoreId(*id)), Some(gone.encode_to_vec().into()));
    }
    Ok(payload::encode_data(clock_ms, &writes, 0))
}
