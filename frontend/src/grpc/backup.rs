//! The gRPC service for backups and restores: the answering end of `runtime/src/backup_io/remote.rs`.

use super::guard::caller;
use rangekv_node::admin::ClusterAdmin;
use rangekv_node::admin::failure::AdminError;
use rangekv_node::backups::requests;
use rangekv_proto::backup::backup_server::Backup;
use rangekv_proto::backup::{Answer, Order, Outcome, Question, load, order, question};
use rangekv_proto::internal::placement_command::Kind;
use rangekv_runtime::running_node::{LocalStoreHandle, RunningNode};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The gRPC service for backups and restores.
pub struct BackupService(pub LocalStoreHandle);

impl BackupService {
    /// This store, if it is the one that the caller means. An id of 0 means any.
    fn node(&self, cluster: u64, store: u64) -> Result<&Arc<RunningNode>, Status> {
        let node = self.0.running()?;
        let me = &node.identity;
        if ![0, me.cluster].contains(&cluster) || ![0, me.store].contains(&store) {
            let (name, cluster) = (&me.name, me.cluster);
            let why = format!("this is another store: {name} of cluster {cluster:016x}");
            return Err(Status::unavailable(why));
        }
        Ok(node)
    }
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn ask(&self, request: Request<Question>) -> Result<Response<Answer>, Status> {
        let (caller, question) = (caller(&request)?, request.into_inner());
        let node = self.node(question.cluster, question.store)?.node.clone();
        let question = question.kind.ok_or_else(unknown)?;
        use question::Kind::{Entries, Page, Sums};
        if let Page(_) | Entries(_) | Sums(_) = &question {
            caller.audit_bulk("backup or export", "read all data");
        }
        let change = match &question {
            question::Kind::Note(it) => Some(caller.begin("backup create", it.target.clone())),
            question::Kind::FullBackup(true) => {
                Some(caller.begin("backup create", "the continuous backup".to_owned()))
            }
            _ => None,
        };
        let answer = requests::answer(node, question).await;
        if let Some(change) = change {
            change.end(answer.as_ref().err().map(AdminError::message));
        }
        let kind = answer.map_err(super::status)?;
        Ok(Response::new(Answer { kind: Some(kind) }))
    }

    async fn change(&self, request: Request<Order>) -> Result<Response<Outcome>, Status> {
        let (caller, order) = (caller(&request)?, request.into_inner());
        let node = self.node(order.cluster, 0)?;
        let order = order.kind.ok_or_else(unknown)?;
        if let Some(object) = bulk_access(&order) {
            caller.audit_bulk("restore or import", object);
        }
        let change = audited(&order).map(|object| caller.begin("restore", object));
        let outcome = ClusterAdmin::of(node).answer_restore(order).await;
        if let Some(change) = change {
            let failure = outcome
                .as_ref()
                .map_or_else(AdminError::message, |it| &it.refusal);
            change.end(Some(failure).filter(|why| !why.is_empty()));
        }
        outcome.map(Response::new).map_err(super::status)
    }
}

fn unknown() -> Status {
    Status::unimplemented(rangekv_node::backups::requests::UNKNOWN_CALL)
}

/// What an order does with the data of clients, if a transfer has many such orders.
fn bulk_access(order: &order::Kind) -> Option<&'static str> {
    Some(match order {
        order::Kind::Load(load) => match load.kind {
            Some(load::Kind::Put(_) | load::Kind::Clear(_)) => "write records",
            _ => "read records",
        },
        order::Kind::Keys(_) => "read records",
        _ => return None,
    })
}

/// What the audit log says of an order; `None` for reads, loads, and notes of progress.
fn audited(order: &order::Kind) -> Option<String> {
    match order {
        order::Kind::SetRestore(set) => match &set.restore {
            None => Some(format!("open {}", set.name)),
            Some(it) => {
                // The URL of its endpoint may have a password.
                let target = |it: &str| match (it.split_once('?'), it.rsplit_once('@')) {
                    (Some((bucket, _)), Some((_, host))) => {
                        format!(" as a standby of {bucket} at {host}")
                    }
                    _ => format!(" as a standby of {it}"),
                };
                let from = String::from_iter(it.standby.iter().map(|it| target(&it.target)));
                (it.owner != set.expected)
                    .then(|| format!("close {} for {}{from}", set.name, it.what))
            }
        },
        order::Kind::Keys(it) => {
            let count = it.keys.iter().filter(|key| !key.value.is_empty()).count();
            let (database, what) = (it.database, &it.what);
            (count > 0).then(|| format!("up to {count} keys into database {database}: {what}"))
        }
        order::Kind::ResetBackup(_) => Some("forget the continuous backup".into()),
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
        order::Kind::Load(_) | order::Kind::ReadRestores(_) | order::Kind::Confirm(_) => None,
    }
}
