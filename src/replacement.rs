//! What a node does about files that are damaged or set back: it has its store [replaced](rangekv_node::identity::replacement), or ends with one message.
//!
//! Once the cluster has removed the store, the program begins anew in the same process. So the successor always starts in one way, also after a crash.

use anyhow::{Context, anyhow};
use rangekv_frontend::redis::joining_port;
use rangekv_net::acceptor::Acceptor;
use rangekv_node::identity::membership::Membership;
use rangekv_node::identity::replacement::{ReplacementRecord, leave};
use rangekv_node::identity::witness::ShutOutError;
use rangekv_node::identity::{DataDir, FirstStartMode};
use rangekv_runtime::options::NodeOptions;
use rangekv_runtime::secure::marker;
use rangekv_runtime::with_causes;
use rangekv_runtime::worker_threads::damaged_files::{check_movable, is_damage, set_aside};
use rangekv_runtime::world::RealWorld;
use std::future::pending;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

/// Opens the data directory. If the cluster has removed its damaged store, sets that store's files aside, and changes `options` so that
/// the node joins under the same name, however it was first started.
pub fn open_data_dir(options: &mut NodeOptions) -> anyhow::Result<DataDir> {
    marker::check(options)?;
    let mut data = DataDir::open(&options.data_dir)?;
    let Some(replacement) = ReplacementRecord::read(&*data.files)?.filter(|it| it.is_removed)
    else {
        return Ok(data);
    };
    if data.identity() == Some(&replacement.old) {
        set_aside(data, replacement.old.store_id()).with_context(|| {
            let path = options.data_dir.display();
            format!("the damaged files in {path} can't be moved")
        })?;
        data = DataDir::open(&options.data_dir)?;
    }
    if data.identity().is_none() {
        options.name.get_or_insert(replacement.old.name);
        options.data_ranges = None;
        options.contacts.grpc.extend(replacement.contacts);
        options.first_start = FirstStartMode::Join(options.contacts.grpc.clone());
    }
    Ok(data)
}

/// Handles the `error` with which a store's data could not be opened. Returns only if the process is to end.
pub async fn handle(
    error: anyhow::Error,
    (world, membership, options): (&RealWorld, &Arc<Membership>, &NodeOptions),
    redis: Option<&mut Acceptor>,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let shut_out = error.downcast_ref::<ShutOutError>();
    let damage = match shut_out {
        // clone-removes-nobody
        Some(verdict) if !verdict.has_twin() => verdict.why.clone(),
        None if is_damage(&error) => with_causes(&error),
        _ => return Err(error),
    };
    rangekv_runtime::service_manager::notify_ready(
        "its files are damaged: asking the cluster to replace this store",
    );
    let leaving = async {
        check_movable(membership.path()).map_err(|error| error.to_string())?;
        leave(world, membership, &options.contacts.grpc, &damage).await
    };
    let refusing = async {
        match redis {
            Some(port) => joining_port::refuse_all(port, membership).await,
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        () = shutdown => Ok(()),
        left = leaving => match left {
            Ok(()) => Err(restart()).context("the damaged store is removed from the cluster; start the node again, and it joins anew"),
            Err(why) if shut_out.is_some() => Err(anyhow!("{error}. It can't have itself replaced: {why}")),
            Err(why) => Err(refusal(membership, &damage, &why)),
        },
        never = refusing => match never {},
    }
}

/// Runs this program again, with the same process id and arguments. Returns only if that fails.
fn restart() -> std::io::Error {
    rangekv_runtime::log::flush();
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "rangekv".into());
    match std::env::current_exe() {
        Ok(program) => Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error,
    }
}

fn refusal(membership: &Membership, damage: &str, why: &str) -> anyhow::Error {
    anyhow!(
        "{name} does not start, because its files are damaged: {damage}. It can't mend itself: {why}. No data was changed. \
         If the other stores are only down, start them, and then this one. If a majority is lost for good, run `rangekv ctl recover` on the \
         sound stores. If there are none, put the file back from a copy, or restore a backup into a new cluster with `rangekv restore`. \
         As a last resort, if only the end of the log is lost, removing {mark} gives up the writes in it. \
         docs/runbooks/urgent/store-mending.md has the steps",
        name = membership.name(),
        mark = membership.path().join("log.synced").display(),
    )
}
