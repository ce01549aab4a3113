//! The gRPC service for backups and restores: the answering end of `src/backup/remote.rs`.

use super::guard::caller;
use crate::node::rate_limiter::least_rate;
use crate::node::running::{Here, Running};
use rangekv_backup::page;
use rangekv_node::backups;
use rangekv_node::operator::failure::Failure;
use rangekv_node::operator::Cluster;
use rangekv_proto::backup::backup_server::Backup;
use rangekv_proto::backup::{
    answer, order, question, Answer, Entries, Held, Order, Outcome, Page, Question, ReadEntries,
    ReadPage,
};
use rangekv_proto::internal::placement_command::Kind;
use rangekv_store::event::Event;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

/// The most bytes of entries that a caller may ask for at once.
const ENTRIES_BYTES_MAX: u64 = 8 << 20;

/// See the module's documentation.
pub struct BackupService(pub Here);

impl BackupService {
    /// This store, if it is the one that the caller means. An id of 0 means any.
    fn node(&self, cluster: u64, store: u64) -> Result<&Arc<Running>, Status> {
        let node = self.0.running()?;
        let me = &node.identity;
        if ![0, me.cluster].contains(&cluster) || ![0, me.store].contains(&store) {
            let why = format!(
                "this is another store: {} of cluster {:016x}",
                me.name, me.cluster
            );
            return Err(Status::unavailable(why));
        }
        Ok(node)
    }
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn ask(&self, request: Request<Question>) -> Result<Response<Answer>, Status> {
        let (caller, question) = (caller(&request)?, request.into_inner());
        let node = self.node(question.cluster, question.store)?.clone();
        let kind = match question.kind.ok_or_else(unknown)? {
            question::Kind::Describe(_) => {
                answer::Kind::Description(blocking(move || backups::describe(&node)).await?)
            }
            question::Kind::Barrier(barrier) => {
                let held = node.barriers.enter(&node.mailbox, barrier).await;
                answer::Kind::Held(Held {
                    time_ms: node.time_ms(),
                    ..held.map_err(Status::unavailable)?
                })
            }
            question::Kind::Release(id) => answer::Kind::Released(node.barriers.release(id)),
            question::Kind::Entries(wanted) => answer::Kind::Entries(entries(&node, wanted).await?),
            question::Kind::Page(wanted) => {
                let page = blocking(move || page(&node, &wanted)).await?;
                answer::Kind::Page(page.map_err(Status::unavailable)?)
            }
            question::Kind::Note(points) => {
                let change = caller.begin("backup create", points.target.clone());
                let noted = backups::note_single(&node, &points)
                    .await
                    .map_err(Failure::from);
                change.end(noted.as_ref().err().map(Failure::message));
                noted.map_err(super::status)?;
                answer::Kind::Noted(true)
            }
        };
        Ok(Response::new(Answer { kind: Some(kind) }))
    }

    async fn change(&self, request: Request<Order>) -> Result<Response<Outcome>, Status> {
        let (caller, order) = (caller(&request)?, request.into_inner());
        let node = self.node(order.cluster, 0)?;
        let order = order.kind.ok_or_else(unknown)?;
        let change = audited(&order).map(|object| caller.begin("restore", object));
        let outcome = Cluster::of(node).answer_restore(order).await;
        if let Some(change) = change {
            let failure = outcome
                .as_ref()
                .map_or_else(Failure::message, |it| &it.refusal);
            change.end(Some(failure).filter(|why| !why.is_empty()));
        }
        outcome.map(Response::new).map_err(super::status)
    }
}

fn unknown() -> Status {
    Status::unimplemented("a call of a newer version of rangekv")
}

/// What the audit log says of an order; `None` for reads, loads, and notes of progress.
fn audited(order: &order::Kind) -> Option<String> {
    match order {
        order::Kind::SetRestore(set) => match &set.restore {
            None => Some(format!("open {}", set.name)),
            Some(it) => {
                (it.owner != set.expected).then(|| format!("close {} for {}", set.name, it.what))
            }
        },
        order::Kind::CutOver(request) => Some(format!("cut over {}", request.name)),
        order::Kind::AddUsers(added) => Some(format!("add {} users and keys", added.users.len())),
        order::Kind::Catalog(command) => {
            let record = match command.kind.as_ref()? {
                Kind::CreateTable(it) => &it.record,
                Kind::UpdateTable(it) => &it.record,
                Kind::RestoreTable(it) => &it.record,
                _ => return None,
            };
            record.as_ref().map(|table| format!("table {}", table.name))
        }
        order::Kind::Load(_)
        | order::Kind::ReadRestores(_)
        | order::Kind::KeepCatalog(_)
        | order::Kind::ReadCatalog(_) => None,
    }
}

/// Runs work that may wait for the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    spawn_blocking(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))
}

async fn entries(node: &Running, mut wanted: ReadEntries) -> Result<Entries, Status> {
    wanted.bytes_max = wanted.bytes_max.clamp(1, ENTRIES_BYTES_MAX);
    let (found, work) = oneshot::channel();
    // Nobody waits any more if the caller has hung up.
    node.mailbox.push(Event::Inspect(Box::new(move |worker| {
        drop(found.send(worker.entries(&wanted)))
    })));
    let work = work
        .await
        .map_err(|_| Status::unavailable("this store is shutting down"))?;
    blocking(work).await
}

fn page(node: &Running, wanted: &ReadPage) -> Result<Page, String> {
    let mut page = page::read(&*node.engine.snapshot(), wanted)?;
    let start = wanted.span.as_ref().map_or(&[][..], |span| &span.start);
    page.disk_bytes = node.engine.approximate_size(start, &page.end);
    node.backup_pages
        .wait(page.writes.len() as u64, least_rate(!wanted.is_urgent));
    Ok(page)
}
