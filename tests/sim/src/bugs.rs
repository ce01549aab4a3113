//! The planted bugs of all crates, by name. They exist only with the feature `planted-bugs`.

use crate::run::{Clients, RunParameters};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::command_codec::decode_command;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys;
pub(crate) use rangekv_node::bugs::is_planted;
use rangekv_proto::{EvaluatorId, PeerCall, RequestBody};
use rangekv_router::bugs::Bug as RouterBug;
use rangekv_store::bugs::Bug as StoreBug;
use std::ops::ControlFlow;

/// The bugs that the node and the simulation itself ask for by name, and the clients that find them.
const NAMED: [(&str, Clients); 20] = [
    ("answer_predates_read", Clients::Plain),
    ("deposed_placement_leader", Clients::Plain),
    ("wiped_founder_founds_again", Clients::Plain),
    ("cut_off_founder_founds", Clients::Plain),
    ("condition_below_pending_writes", Clients::Items),
    ("token_forgotten", Clients::Items),
    ("plan_not_copied", Clients::Tables),
    (GC, Clients::Cache),
    (EVICTION, Clients::Cache),
    ("revoked_user_returns", Clients::Cache),
    ("stale_load_taken", Clients::Restore),
    ("fenced_store_gets_data", Clients::Restore),
    ("restore_opens_early", Clients::Restore),
    ("requested_point_not_stored", Clients::TableJobs),
    ("lost_archive_begun_anew", Clients::TableJobs),
    ("living_twin_ignored", Clients::Copies),
    ("older_copy_accepted", Clients::Copies),
    ("link_of_any_run_taken", Clients::Copies),
    ("majority_not_proven", Clients::Removals),
    ("damaged_store_forces_removal", Clients::Removals),
];

const GC: &str = "gc_removes_live_version";
const EVICTION: &str = "eviction_ignores_lock";

/// All bugs, each with the kind of run that finds it. The seed of that is 0.
pub fn all() -> Vec<(&'static str, RunParameters)> {
    let of_store = StoreBug::ALL.map(|bug| {
        if StoreBug::OF_TRANSACTIONS.contains(&bug) {
            (bug.name(), Clients::CrossRange)
        } else if StoreBug::OF_DISKS.contains(&bug) {
            (bug.name(), Clients::Disks)
        } else {
            (bug.name(), Clients::Plain)
        }
    });
    let of_router = RouterBug::ALL.map(|bug| match bug {
        RouterBug::RefusedMemberWrites | RouterBug::SingleWriteRepeated => {
            (bug.name(), Clients::Items)
        }
        _ if RouterBug::OF_QUEUES.contains(&bug) => (bug.name(), Clients::Queues),
        _ if RouterBug::OF_TRANSACTIONS.contains(&bug) => (bug.name(), Clients::CrossRange),
        _ => (bug.name(), Clients::Plain),
    });
    let of_backups = StoreBug::OF_BACKUPS.map(|bug| {
        // These need transactions, or a check of several keys.
        let clients = match bug {
            StoreBug::BarrierNotConfirmed
            | StoreBug::EntriesFromApplied
            | StoreBug::ChunksPassedEarly
            | StoreBug::LocksNotSettled
            | StoreBug::UnpreparedSettled
            | StoreBug::LocksNotReadAgain => Clients::CrossRange,
            _ => Clients::Plain,
        };
        (
            bug.name(),
            RunParameters {
                backup: true,
                ..clients.run(0)
            },
        )
    });
    let others = of_store.into_iter().chain(of_router).chain(NAMED);
    others
        .map(|(name, clients)| (name, clients.run(0)))
        .chain(of_backups)
        .chain([(
            "flush_takes_newest_point",
            RunParameters {
                backup: true,
                ..Clients::Plain.run(0)
            },
        )])
        .collect()
}

/// Plants one bug in this thread, or with `None` removes it. The error lists the known bugs.
#[cfg(feature = "planted-bugs")]
pub fn plant(name: Option<&str>) -> Result<(), String> {
    let names = Vec::from_iter(all().into_iter().map(|it| it.0));
    let found = names.iter().copied().find(|it| Some(*it) == name);
    if found != name {
        return Err(format!(
            "there is no such bug; there are {}",
            names.join(", ")
        ));
    }
    let mut of_stores = StoreBug::ALL.into_iter().chain(StoreBug::OF_BACKUPS);
    let needed = (name == Some(EVICTION)).then_some(StoreBug::ExpiryOverLocks);
    rangekv_store::bugs::set(of_stores.find(|it| Some(it.name()) == name).or(needed));
    rangekv_router::bugs::set(
        RouterBug::ALL
            .into_iter()
            .find(|it| Some(it.name()) == name),
    );
    rangekv_node::bugs::PLANTED.set(found);
    Ok(())
}

/// Fails for any bug.
#[cfg(not(feature = "planted-bugs"))]
pub fn plant(name: Option<&str>) -> Result<(), String> {
    name.map_or(Ok(()), |_| {
        Err("this build has no planted bugs: build with --features planted-bugs".into())
    })
}

/// Evaluates the commands of garbage collection while its bug is planted.
pub(crate) struct FaultyCollector;

impl FaultyCollector {
    /// No model of the product has this id.
    pub const ID: EvaluatorId = EvaluatorId(7);

    /// Addresses `call` to this model, if it is a page of garbage collection. For the bug of eviction, removals pose as reads instead, which
    /// [`StoreBug::ExpiryOverLocks`] lets pass all locks.
    pub fn divert(call: &mut PeerCall) {
        let PeerCall::Range(request) = call else {
            return;
        };
        let RequestBody::Command {
            evaluator,
            read_only,
            command,
        } = &mut request.body
        else {
            return;
        };
        let name = || InternalCommand::parse(decode_command(command).ok()?.args.first()?);
        if is_planted(GC) && matches!(name(), Some(InternalCommand::Gc)) {
            *evaluator = Self::ID;
        }
        *read_only |= is_planted(EVICTION)
            && matches!(name(), Some(InternalCommand::Gc | InternalCommand::Evict));
    }
}

impl Evaluator for FaultyCollector {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let reply = RedisModel.evaluate(context, command, txn);
        // With the records of a dead version go those of the key's other versions.
        let dead = txn.written().find(|key| !keys::is_metadata(key)).cloned();
        if let Some(dead) = dead {
            let (end, mut live) = (keys::after_user_key(RedisModel.lock_key(&dead)), Vec::new());
            txn.scan(
                &[RedisModel.lock_key(&dead), &[0]].concat(),
                &end,
                &mut |key, _| {
                    live.push(Bytes::copy_from_slice(key));
                    ControlFlow::Continue(())
                },
            );
            live.into_iter().for_each(|key| txn.delete(key));
        }
        reply
    }

    fn split_key(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Bytes> {
        None
    }
}
