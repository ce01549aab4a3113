//! Stores are each other's witnesses: they shut out a copy of a data directory, and one that was set back.
//!
//! Each process is a *run* with a random number. A directory keeps its latest runs, each with the last durable record of the raft log (file
//! `RUNS`). Each store keeps a *mark* for every other store: the run that it has accepted, and the last record that this run has
//! reported in the answer to a ping (file `WITNESS`). A count of starts would not do, because a copy and its original reach equal counts.
//!
//! Invariant one-living-run: a store takes links and snapshots of another one only from the run of its mark. The mark passes to another run
//! only if the directory of that run contains the mark, and the marked run does not answer any more.
//!
//! A run asks all stores before its worker starts. If it is refused then or later, it notes that (file `SHUT_OUT`), and the directory's replicas
//! never run again. Unless it has met a living twin, it may still ask for its [replacement](super::replacement).
//! Release 0.2.0 names no run, and is not judged. docs/design/replication.md lists what goes unnoticed.

use super::atomic_file::{self, DurableFileError};
use super::membership::Membership;
use super::{FORMAT, SeedAddresses, rejoin};
use crate::Node;
use crate::bugs::is_planted;
use crate::rpc::Peer;
use crate::world::{DataDirFiles, World};
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use prost::Message;
use rangekv_net::greeting::StoreHandshake;
use rangekv_proto::StoreId;
use rangekv_proto::internal::{self as pb, RunMark};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;

/// The refusal of a link whose run has yet to [`introduce`] itself.
pub const UNKNOWN_RUN: &str = "another process is known for the calling store";

/// Why a run is refused whose directory lacks a mark.
const OLDER_COPY: &str = "its data directory is an older copy";
/// Why a run is refused while another one lives. The address of that follows.
pub(super) const LIVING_TWIN: &str = "its store already runs at";
/// A directory remembers so many runs.
const RUNS_MAX: usize = 32;
/// A start waits so long for stores that do not answer.
const START_WAIT_MAX: Duration = Duration::from_secs(2);
/// The marked run has this long to show that it lives. The run that asks waits twice as long.
const PROBE_TIME_MAX: Duration = Duration::from_secs(1);
/// Marks are written at most this often while they only advance.
const SAVE_PAUSE: Duration = Duration::from_millis(500);
/// How often the worker is asked whether a leader has found its log too short.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A refusal fails a health check for so long.
const REPORT_TIME: Duration = Duration::from_secs(3_600);
/// The end of a run that is not known, because the log is not open yet. It contains all marks of that run.
const UNKNOWN_END: u64 = u64::MAX;

/// The other stores have refused this process, or an earlier one of its directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "this process of {name} is shut out: {why}. {path} may lack votes and writes that {name} has acknowledged, so its replicas never run \
     again. If {name} runs elsewhere, or its newest directory still exists, use only that one. Otherwise, if a start does not have it \
     replaced, run `rangekv ctl store remove {name}`, and start {name} with an empty directory and --join. The runbook `store-shut-out` has more"
)]
pub struct ShutOutError {
    name: String,
    path: PathBuf,
    /// Names the witness, and what it says.
    pub why: String,
}

impl ShutOutError {
    fn new(membership: &Membership, why: String) -> Self {
        let (name, path) = (membership.name(), membership.path().into());
        ShutOutError { name, path, why }
    }

    /// Whether another process of the store was alive. This directory is a clone then.
    pub fn has_twin(&self) -> bool {
        self.why.contains(LIVING_TWIN)
    }
}

/// The runs of this store, and its marks of the others. The default names no run, and judges nobody.
#[derive(Default)]
pub struct DataDirCloneGuard {
    /// The number of this run, and the incarnation of its directory.
    own: OnceLock<(u64, u64)>,
    /// The last durable record of the raft log, once that is open.
    durable: OnceLock<Arc<AtomicU64>>,
    /// Set when the other stores have been asked, and none has objected.
    confirmed: OnceLock<()>,
    /// Oldest first. The first one has the number 0, and stands for all that are not remembered.
    earlier_runs: Mutex<Vec<RunMark>>,
    marks: watch::Sender<BTreeMap<u64, RunMark>>,
    /// Held while the marks are written, so that older ones never replace newer ones.
    saving: Mutex<()>,
    /// The uptime and the text of the latest refusal, by store.
    refusals: Mutex<BTreeMap<u64, (Duration, String)>>,
    /// The first reason why this run must end.
    verdict: OnceLock<String>,
}

impl DataDirCloneGuard {
    /// Makes this process the run `number`, and reads the files. Then fails with a [`ShutOutError`] if the directory was shut out.
    /// Blocks on the disk.
    pub fn open(&self, membership: &Membership, number: u64) -> anyhow::Result<()> {
        let (files, incarnation) = (&*membership.files, membership.incarnation);
        let runs = atomic_file::read_expendable::<Vec<RunMark>>(files, "runs", FORMAT)?;
        let runs = runs.filter(|runs| runs.first().is_some_and(|it| it.incarnation == incarnation));
        let forgotten = RunMark {
            incarnation,
            run: 0,
            sequence: UNKNOWN_END,
        };
        *self.earlier_runs.lock() = runs.unwrap_or(vec![forgotten]);
        let marks = atomic_file::read_expendable(files, "witness", FORMAT)?;
        self.marks.send_replace(marks.unwrap_or_default());
        self.own.get_or_init(|| (number.max(1), incarnation));
        match read_verdict(files, incarnation)? {
            Some(why) => Err(ShutOutError::new(membership, why).into()),
            None => Ok(()),
        }
    }

    /// Records where the last run has ended, before this one writes to the log. `durable` follows the log. Blocks on the disk.
    pub fn begin(
        &self,
        membership: &Membership,
        durable: Arc<AtomicU64>,
    ) -> Result<(), DurableFileError> {
        let Some(own) = self.own_mark() else {
            return Ok(());
        };
        let mut runs = self.earlier_runs.lock().clone();
        runs.last_mut().expect("`open` leaves one").sequence = durable.load(Relaxed);
        runs.drain(..runs.len().saturating_sub(RUNS_MAX));
        runs[0].run = 0;
        let all = [&runs[..], &[own]].concat();
        atomic_file::write(&*membership.files, "runs", FORMAT, &all)?;
        *self.earlier_runs.lock() = runs;
        self.durable.get_or_init(|| durable);
        Ok(())
    }

    /// The answer to a ping.
    pub fn progress(&self) -> Bytes {
        let encode = |mark: RunMark| mark.encode_to_vec().into();
        self.own_mark().map_or_default(encode)
    }

    /// `greeting`, with this run as its caller.
    pub fn sign(&self, greeting: StoreHandshake) -> StoreHandshake {
        StoreHandshake {
            incarnation: self.own.get().map_or(greeting.incarnation, |own| own.0),
            ..greeting
        }
    }

    /// Refuses a greeting of another run than the marked one.
    pub fn check(&self, greeting: &StoreHandshake) -> Result<(), Status> {
        if self.accepts(greeting.from.0, greeting.incarnation)
            || is_planted("link_of_any_run_taken")
        {
            return Ok(());
        }
        Err(Status::failed_precondition(UNKNOWN_RUN))
    }

    /// Ends when [`check`](Self::check) refuses `greeting`.
    pub async fn superseded(&self, greeting: &StoreHandshake) {
        let mut marks = self.marks.subscribe();
        while self.check(greeting).is_ok() {
            marks.changed().await.expect("the sender lives in self");
        }
    }

    /// A sentence for each store of which a process was refused in the hour before `uptime`.
    pub fn refusals(&self, uptime: Duration) -> Vec<String> {
        let refusals = self.refusals.lock();
        let recent = refusals.values().filter(|it| uptime < it.0 + REPORT_TIME);
        recent.map(|it| it.1.clone()).collect()
    }

    /// Whether the process that describes itself so may speak for its store.
    pub(super) fn is_accepted(&self, other: &pb::Identity) -> bool {
        let caller = other.runs.last().map_or(other.incarnation, |it| it.run);
        !other.is_starting && self.accepts(other.store, caller)
    }

    /// `identity`, with the runs and the marks.
    pub(super) fn describe(&self, identity: pb::Identity) -> pb::Identity {
        let Some(own) = self.own_mark() else {
            return identity;
        };
        pb::Identity {
            runs: [&self.earlier_runs.lock()[..], &[own]].concat(),
            marks: self.marks.borrow().clone(),
            is_starting: self.confirmed.get().is_none(),
            ..identity
        }
    }

    /// The mark of `store`.
    pub(crate) fn mark(&self, store: StoreId) -> Option<RunMark> {
        self.marks.borrow().get(&store.0).copied()
    }

    /// See [`note_ping`]. Returns whether the run has gone back, as it does in a virtual machine that is restored with its memory.
    fn note_progress(&self, store: StoreId, before: Option<RunMark>, answer: Bytes) -> bool {
        // The answer of release 0.2.0 is empty.
        let Some(now) = RunMark::decode(answer).ok().filter(|it| it.run != 0) else {
            return false;
        };
        let is_after = |a: &RunMark, b: &RunMark| a.run == b.run && a.sequence > b.sequence;
        self.marks.send_if_modified(|marks| {
            let is_new = marks.get(&store.0).is_none_or(|mark| is_after(&now, mark));
            marks.extend(is_new.then_some((store.0, now)));
            is_new
        });
        before.is_some_and(|before| is_after(&before, &now))
    }

    /// `caller` is a run, or the incarnation of a process that names none.
    fn accepts(&self, store: u64, caller: u64) -> bool {
        let mark = self.mark(StoreId(store));
        mark.is_none_or(|mark| [mark.run, mark.incarnation].contains(&caller))
    }

    fn own_mark(&self) -> Option<RunMark> {
        let &(run, incarnation) = self.own.get()?;
        let durable = self.durable.get();
        Some(RunMark {
            incarnation,
            run,
            sequence: durable.map_or(UNKNOWN_END, |it| it.load(Relaxed)),
        })
    }

    /// Lets the mark of `other` pass to its run, if it may. Returns whether it has passed.
    fn accept(&self, other: &pb::Identity, run: RunMark) -> bool {
        self.marks.send_if_modified(|marks| {
            let mark = marks.get(&other.store);
            let passes = mark.is_none_or(|it| it.run != run.run && contains(&other.runs, it));
            marks.extend(passes.then_some((other.store, run)));
            passes
        })
    }

    /// Whether the directory of `other` lacks its mark. The marked run is not judged, because its mark may be newer than its description.
    fn lacks_mark(&self, other: &pb::Identity) -> bool {
        let mark = self.mark(StoreId(other.store));
        let run = other.runs.last().map(|it| it.run);
        mark.is_some_and(|mark| run != Some(mark.run) && !contains(&other.runs, &mark))
    }

    fn refuse(&self, world: &dyn World, other: &pb::Identity, why: &str) {
        let (name, address) = (&other.name, &other.grpc_address);
        let text = format!("it has shut out a process of {name} at {address}: {why}");
        let refusal = (world.uptime(), text);
        self.refusals.lock().insert(other.store, refusal);
    }

    /// Writes the marks. Blocks on the disk.
    fn save(&self, membership: &Membership) -> Result<(), DurableFileError> {
        let _saving = self.saving.lock();
        let mut marks = self.marks.borrow().clone();
        marks.retain(|store, _| membership.book.get(StoreId(*store)).is_some());
        atomic_file::write(&*membership.files, "witness", FORMAT, &marks)
    }
}

/// Why the directory with these `files` was shut out, if it was. Blocks on the disk.
pub fn read_verdict(
    files: &dyn DataDirFiles,
    incarnation: u64,
) -> Result<Option<String>, DurableFileError> {
    let verdict: Option<(u64, String)> = atomic_file::read(files, "shut_out", FORMAT)?;
    Ok(verdict.filter(|it| it.0 == incarnation).map(|it| it.1))
}

/// Keeps the replicas of this directory from running again, also when its witness is down. Blocks on the disk.
pub(super) fn write_verdict(membership: &Membership, why: &str) -> Result<(), DurableFileError> {
    let verdict = (membership.incarnation, why);
    atomic_file::write(&*membership.files, "shut_out", FORMAT, &verdict)
}

/// Whether a directory with these `runs` has all that was durable at `mark`. A mark of another incarnation says nothing about it.
fn contains(runs: &[RunMark], mark: &RunMark) -> bool {
    let run = runs.iter().find(|it| it.run == mark.run).or(runs.first());
    run.is_none_or(|it| it.incarnation != mark.incarnation || it.sequence >= mark.sequence)
        || is_planted("older_copy_accepted")
}

/// Asks all stores that answer in time whether this run may start. The error is final.
pub async fn confirm_start(
    world: &dyn World,
    membership: &Arc<Membership>,
    contacts: &SeedAddresses,
) -> anyhow::Result<()> {
    // A silent status port would use up the time before any store is asked.
    let contacts = SeedAddresses {
        http: Vec::new(),
        ..contacts.clone()
    };
    let asking = rejoin::ask_around(world, membership, &contacts);
    world.timeout(START_WAIT_MAX, asking).await;
    if let Some(why) = membership.witness.verdict.get().cloned() {
        return Err(record_verdict(world, membership, why).await);
    }
    membership.witness.confirmed.get_or_init(|| ());
    Ok(())
}

/// Asks the stores at `addresses` whether another process of this store lives. Returns the words of one that says so.
pub(super) async fn find_twin(
    world: &dyn World,
    membership: &Membership,
    addresses: &[String],
) -> Option<String> {
    let ask = |address| introduce(world, membership, Peer::at(address));
    let answers = futures::future::join_all(addresses.iter().map(|it| ask(it.as_str()))).await;
    let mut witnesses = answers.into_iter().flatten();
    let witness = witnesses.find(|it| it.refusal.starts_with(LIVING_TWIN))?;
    Some(testimony(&witness, &witness.refusal))
}

/// Tells `peer` who this run is, and heeds what it says. Returns its identity.
pub async fn introduce(
    world: &dyn World,
    membership: &Membership,
    peer: Peer,
) -> Result<pb::Identity, Status> {
    let other = peer.identify(world, Some(membership.describe())).await?;
    if is_judged(membership, &other) {
        if membership.witness.lacks_mark(&other) {
            membership.witness.refuse(world, &other, OLDER_COPY);
        } else {
            heed(membership, &other);
        }
    }
    Ok(other)
}

/// Takes in the answer of `store` to a ping, which was sent when its mark was `before`. A run that has gone back is shown its mark.
pub(crate) async fn note_ping(node: &Node, store: StoreId, before: Option<RunMark>, answer: Bytes) {
    let has_gone_back = node.membership.witness.note_progress(store, before, answer);
    if let Some(peer) = has_gone_back.then(|| node.book.peer(store)).flatten()
        && let Err(status) = introduce(&*node.world, &node.membership, peer).await
    {
        tracing::warn!(%store, %status, "a store has gone back, and can't be told so");
    }
}

/// Judges a run that has introduced itself, and heeds what it says. Returns why it is refused.
pub async fn judge(
    world: &dyn World,
    membership: &Arc<Membership>,
    caller: &pb::Identity,
) -> Option<String> {
    let (witness, run) = (&membership.witness, *caller.runs.last()?);
    if !is_judged(membership, caller) {
        return None;
    }
    let twin = living_twin(world, membership, caller).await;
    let twin = twin.filter(|_| !is_planted("living_twin_ignored"));
    let mut refusal = twin.map(|address| format!("{LIVING_TWIN} {address}"));
    if refusal.is_none() && !caller.is_starting && witness.accept(caller, run) {
        let member = membership.clone();
        // A store whose disk fails must still take links. `keep` writes the marks again.
        if let Ok(Err(error)) = world.blocking(move || member.witness.save(&member)).await {
            tracing::warn!(%error, "a restart of another store can't be kept yet");
        }
    }
    if witness.lacks_mark(caller) {
        refusal.get_or_insert(OLDER_COPY.into());
    }
    match &refusal {
        Some(why) => witness.refuse(world, caller, why),
        None => heed(membership, caller),
    }
    refusal
}

/// The address at which another accepted run of the store of `caller` answers.
async fn living_twin(
    world: &dyn World,
    membership: &Membership,
    caller: &pb::Identity,
) -> Option<String> {
    let (witness, store) = (&membership.witness, StoreId(caller.store));
    let is_rival = |it: &RunMark| caller.runs.last().is_some_and(|own| own.run != it.run);
    if store == membership.identity()?.store_id() {
        let has_precedence = caller.is_starting && witness.confirmed.get().is_some();
        witness.own_mark().filter(is_rival)?;
        return has_precedence.then(|| membership.addresses.grpc.clone());
    }
    let mark = witness.mark(store).filter(is_rival)?;
    let peer = membership.book.peer(store)?;
    let asking = peer.clone().identify(world, None);
    let answer = world.timeout(PROBE_TIME_MAX, asking).await?.ok()?;
    (answer.runs.last()?.run == mark.run).then_some(peer.address)
}

/// Whether both this process and `other` name runs, and belong to one cluster.
fn is_judged(membership: &Membership, other: &pb::Identity) -> bool {
    let is_member = |me: super::Identity| me.cluster == other.cluster;
    let has_runs = membership.witness.own.get().is_some() && !other.runs.is_empty();
    has_runs && membership.identity().is_some_and(is_member)
}

/// Shuts this run out if `other` refuses it, or has a mark that this directory lacks. Removed stores are not believed, and neither are refused
/// ones: a copy of a whole cluster must not stop the original.
fn heed(membership: &Membership, other: &pb::Identity) {
    if membership.book.get(StoreId(other.store)).is_none() {
        return;
    }
    let me = membership.describe();
    let mark = other.marks.get(&me.store);
    let why = match mark {
        _ if !other.refusal.is_empty() => &other.refusal,
        Some(mark) if !contains(&me.runs, mark) => OLDER_COPY,
        _ => return,
    };
    membership
        .witness
        .verdict
        .get_or_init(|| testimony(other, why));
}

fn testimony(witness: &pb::Identity, why: &str) -> String {
    let (name, address) = (&witness.name, &witness.grpc_address);
    format!("{name} at {address} says that {why}")
}

/// Keeps the marks on disk. Ends when this run is shut out.
pub async fn keep(node: Arc<Node>) -> anyhow::Error {
    let (world, witness) = (&*node.world, &node.membership.witness);
    let watching = async {
        loop {
            match witness.verdict.get().or(node.shared.lost_entries.get()) {
                Some(why) => return why.clone(),
                None => world.sleep(POLL_INTERVAL).await,
            }
        }
    };
    let why = futures::select_biased! {
        why = Box::pin(watching).fuse() => why,
        never = Box::pin(save_marks(&node)).fuse() => match never {},
    };
    record_verdict(world, &node.membership, why).await
}

async fn save_marks(node: &Node) -> std::convert::Infallible {
    let (mut marks, mut has_failed) = (node.membership.witness.marks.subscribe(), false);
    loop {
        if !has_failed {
            marks.changed().await.expect("the sender lives in the node");
        }
        let member = node.membership.clone();
        let saving = node.world.blocking(move || member.witness.save(&member));
        let error = saving.await.ok().and_then(Result::err);
        if let Some(error) = error.as_ref().filter(|_| !has_failed) {
            tracing::warn!(%error, "the progress of the other stores can't be kept");
        }
        has_failed = error.is_some();
        node.world.sleep(SAVE_PAUSE).await;
    }
}

/// Calls [`write_verdict`]. Returns the error with which the store ends.
async fn record_verdict(
    world: &dyn World,
    membership: &Arc<Membership>,
    why: String,
) -> anyhow::Error {
    let (error, member) = (
        ShutOutError::new(membership, why.clone()),
        membership.clone(),
    );
    if let Ok(Err(error)) = world.blocking(move || write_verdict(&member, &why)).await {
        tracing::error!(%error, "it can't be noted that this directory is shut out");
    }
    error.into()
}

#[cfg(test)]
mod tests;
