//! A cluster over gRPC, for a backup or a restore. The connections stay open, so a barrier takes one round trip.

use super::world::{TokioEnvironment, begin};
use crate::secure::login::ClientCredentials;
use futures::future::join_all;
use parking_lot::Mutex;
use rangekv_backup::environment::{CallFuture, DestinationCluster, SourceCluster};
use rangekv_backup::restore::RestoreTarget;
use rangekv_net::dial::GRPC_MESSAGE_BYTES_MAX;
use rangekv_proto::StoreId;
use rangekv_proto::backup::backup_client::BackupClient;
use rangekv_proto::backup::{
    Describe, Description, Order, Outcome, Question, answer, order, question,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A store has this long for a barrier, a release or a description,
const QUICK_MAX: Duration = Duration::from_secs(3);
/// and this long for anything else. A connection to a store that hangs breaks sooner.
const CALL_MAX: Duration = Duration::from_secs(30);

/// A description waits so long for new connections to all stores.
const CONNECT_WAIT: Duration = Duration::from_millis(200);

/// The pause after all stores were asked in vain.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A client of a cluster over gRPC, for a backup or a restore.
#[derive(Clone)]
pub struct RemoteCluster(Arc<RemoteClusterState>);

struct RemoteClusterState {
    login: ClientCredentials,
    /// How long to look for a store that answers.
    timeout: Duration,
    known: Mutex<KnownStores>,
}

#[derive(Default)]
struct KnownStores {
    /// The cluster that has answered first; 0 = none has. No other one is accepted later.
    cluster: u64,
    /// The addresses at which any store is asked, in turn. One that fails goes to the end.
    turn: Vec<String>,
    stores: BTreeMap<StoreId, String>,
    clients: BTreeMap<String, BackupClient<Channel>>,
}

/// What went wrong where.
fn about(address: &str, status: &Status) -> String {
    let (message, hint) = match (status.message(), status.code()) {
        (message, Code::Unauthenticated) => (message, "; see --secure and --token-file"),
        ("", Code::Unimplemented) => ("this server knows no backups", ": is it a store?"),
        (message, _) => (
            message.trim_start_matches(address).trim_start_matches(": "),
            "",
        ),
    };
    format!("{address}: {message}{hint}")
}

impl RemoteCluster {
    /// The cluster of the stores at `endpoints`.
    pub fn new(
        login: ClientCredentials,
        endpoints: Vec<String>,
        timeout: Duration,
    ) -> RemoteCluster {
        let known = Mutex::new(KnownStores {
            turn: endpoints,
            ..KnownStores::default()
        });
        RemoteCluster(Arc::new(RemoteClusterState {
            login,
            timeout,
            known,
        }))
    }

    /// This cluster as the place where a restore or an import goes.
    pub fn site(&self) -> RestoreTarget<'_> {
        RestoreTarget {
            destination: self,
            world: &TokioEnvironment,
        }
    }

    async fn client(&self, address: &str) -> Result<BackupClient<Channel>, Status> {
        if let Some(client) = self.0.known.lock().clients.get(address) {
            return Ok(client.clone());
        }
        let client = BackupClient::new(self.0.login.dialer.connect(address).await?)
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(usize::MAX);
        let mut known = self.0.known.lock();
        let entry = known.clients.entry(address.to_owned());
        Ok(entry.or_insert(client).clone())
    }

    async fn ask_at(
        &self,
        address: &str,
        store: u64,
        kind: question::Kind,
    ) -> Result<answer::Kind, Status> {
        let question = Question {
            cluster: self.0.known.lock().cluster,
            store,
            kind: Some(kind),
        };
        let mut client = self.client(address).await?;
        let answer = client
            .ask(self.0.login.request(question))
            .await
            .inspect_err(|_| self.0.login.dialer.suspect(address))?
            .into_inner();
        answer
            .kind
            .ok_or_else(|| Status::unimplemented("an answer of a newer version of rangekv"))
    }

    /// Asks the others first from now on.
    fn pass_over(&self, address: &str) {
        let mut known = self.0.known.lock();
        known.turn.sort_by_key(|other| other == address);
    }

    async fn find_description(&self) -> Result<Description, String> {
        let deadline = Instant::now() + self.0.timeout;
        loop {
            let (mut failures, turn) = (Vec::new(), self.0.known.lock().turn.clone());
            for address in turn {
                let asked = self.ask_at(&address, 0, question::Kind::Describe(Describe {}));
                let status = match tokio::time::timeout(QUICK_MAX, asked).await {
                    Ok(Ok(answer::Kind::Description(description))) => return Ok(description),
                    Ok(Err(status)) => status,
                    _ => Status::unavailable("no answer"),
                };
                if matches!(
                    status.code(),
                    Code::Unauthenticated | Code::PermissionDenied
                ) {
                    return Err(about(&address, &status));
                }
                self.pass_over(&address);
                failures.push(about(&address, &status));
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(format!("no store answers: {}", failures.join("; ")));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Takes over the stores of a description, and connects to them.
    async fn learn(&self, description: &Description) {
        let stores = description.stores.iter();
        let stores = stores.map(|it| (StoreId(it.store), it.grpc_address.clone()));
        let stores: BTreeMap<StoreId, String> = stores.collect();
        let mut connecting = Vec::new();
        {
            let mut known = self.0.known.lock();
            for address in stores.values().cloned() {
                if !known.turn.contains(&address) {
                    known.turn.push(address.clone());
                }
                if !known.stores.values().any(|it| *it == address) {
                    let this = self.clone();
                    // Whoever needs the connection later hears why there is none.
                    connecting.push(tokio::spawn(
                        async move { this.client(&address).await.is_ok() },
                    ));
                }
            }
            (known.cluster, known.stores) = (description.cluster, stores);
        }
        drop(tokio::time::timeout(CONNECT_WAIT, join_all(connecting)).await);
    }
}

impl SourceCluster for RemoteCluster {
    fn describe(&self) -> CallFuture<Description> {
        let this = self.clone();
        Box::pin(async move {
            let description = this.find_description().await?;
            this.learn(&description).await;
            Ok(description)
        })
    }

    fn ask(&self, store: StoreId, question: question::Kind) -> CallFuture<answer::Kind> {
        let this = self.clone();
        let address = self.0.known.lock().stores.get(&store).cloned();
        let within = match question {
            question::Kind::Describe(_)
            | question::Kind::Barrier(_)
            | question::Kind::Deletions(_)
            | question::Kind::FlushPoints(_)
            | question::Kind::Release(_) => QUICK_MAX,
            _ => CALL_MAX,
        };
        let late = move || format!("store {store} has not answered within {within:?}");
        begin(within, late, async move {
            let address =
                address.ok_or_else(|| format!("the address of store {store} is not known"))?;
            let answer = this.ask_at(&address, store.0, question).await;
            answer.map_err(|status| about(&address, &status))
        })
    }
}

impl DestinationCluster for RemoteCluster {
    fn order(&self, kind: order::Kind) -> CallFuture<Outcome> {
        let (this, known) = (self.clone(), self.0.known.lock());
        let address = known.turn.first().cloned().unwrap_or_default();
        let order = self.0.login.request(Order {
            cluster: known.cluster,
            kind: Some(kind),
        });
        let late = || format!("the cluster has not answered within {CALL_MAX:?}");
        begin(CALL_MAX, late, async move {
            let outcome = async { this.client(&address).await?.change(order).await };
            match outcome.await {
                Ok(outcome) => Ok(outcome.into_inner()),
                Err(status) if status.code() == Code::PermissionDenied => Ok(Outcome {
                    refusal: about(&address, &status),
                    ..Outcome::default()
                }),
                Err(status) => {
                    this.pass_over(&address);
                    Err(about(&address, &status))
                }
            }
        })
    }
}
