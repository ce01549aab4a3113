//! Carries out the commands `FT.*` at the node that a client is connected to.
//!
//! A search takes one round trip, to all ranges and to the index's definition at once. The first one in a while reads the
//! [definition](definitions) beforehand. Scores of words take one more.

mod cursors;
mod definitions;
mod info;
mod ranges;
mod replies;

use crate::aggregate::pipeline::Pipeline;
use crate::aggregate::Step;
use crate::args::{quoted, upper, Args};
use crate::document::user_key;
use crate::index::Indexes;
use crate::plan::{Listing, Output, Paging, Plan};
use crate::schema::Schema;
use crate::top::{Direction, Top};
use crate::value::Row;
use crate::wire::{Entry, Hit, Request, Response, Statistics, Task};
use bytes::Bytes;
use cursors::Cursors;
use definitions::Definitions;
use futures::future::{try_join, OptionFuture};
use futures::FutureExt;
use prost::Message;
use rangekv_model_redis::answer::Answer;
use rangekv_model_redis::codec::{encode_command, Protocol};
use rangekv_model_redis::layout::keys::{self, Database, Layout};
use rangekv_model_redis::reply::{self, Reply};
use rangekv_model_redis::search::Command;
use rangekv_model_redis::table::action::Search;
use rangekv_proto::reservation::Reservation;
use rangekv_proto::{EvaluatorId, RangeId, StoreId};
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;
use rangekv_router::retry::DoorError;
use ranges::{ask, ask_all, ask_stores};

/// `DROPINDEX DD` deletes so many keys with one command.
const DELETED_AT_ONCE: usize = 500;

/// What the door needs from its node.
pub trait SearchNode {
    /// The way to the ranges.
    fn client(&self) -> &impl ClusterClient;

    /// The range that holds `key`, and the store that leads it. Both may be out of date.
    fn leader_of(&self, key: &[u8]) -> Option<(StoreId, RangeId)>;

    /// A reservation of no memory yet.
    fn reservation(&self) -> Reservation;

    /// Calls `work`, which computes for some milliseconds or longer, so that others don't wait for it.
    fn compute<T>(&self, work: impl FnOnce() -> T) -> T;

    /// A monotonic time, ms.
    fn now_ms(&self) -> u64;
}

enum Failure {
    /// The client's reply.
    Reply(Bytes),
    Cluster(DoorError),
}

impl From<String> for Failure {
    fn from(error: String) -> Failure {
        Failure::Reply(reply::error(&error))
    }
}

type Result<T, E = Failure> = std::result::Result<T, E>;

/// What a node keeps from one command to the next.
pub struct Door {
    cursors: Cursors,
    definitions: Definitions,
}

impl Door {
    /// `seed` is random, so that a cursor of another node or process is not mistaken for one of this door.
    pub fn new(seed: u32) -> Door {
        Door {
            cursors: Cursors::new(seed),
            definitions: Definitions::default(),
        }
    }

    /// The reply to a command. Fails if a range does not answer.
    pub async fn run(
        &self,
        cluster: &impl SearchNode,
        command: &Command,
    ) -> Result<Bytes, DoorError> {
        let running = Running {
            cluster,
            door: self,
            command,
        };
        match running.run().await {
            Ok(reply) | Err(Failure::Reply(reply)) => Ok(reply),
            Err(Failure::Cluster(error)) => Err(error),
        }
    }

    /// Frees what has been idle for too long. To be called every few seconds, with [`SearchNode::now_ms`].
    pub fn expire(&self, now_ms: u64) {
        self.cursors.expire(now_ms);
        self.definitions.expire(now_ms);
    }
}

/// Frees the shards of indexes that no longer have their definitions, or whose database has migrated to the node's `layout`.
/// It asks nobody while the store knows no index.
pub async fn forget_dropped(cluster: &impl SearchNode, indexes: &Indexes, layout: Layout) {
    for db in indexes.databases() {
        if db.is_interleaved() && !layout.serves(db) {
            cluster.compute(|| indexes.retain(db, &[]));
            continue;
        }
        // After a failure, the next call tries again.
        if let Ok(entries) = catalog(cluster, db, Task::Look, &[]).await {
            cluster.compute(|| {
                indexes.retain(
                    db,
                    &Vec::from_iter(entries.into_iter().map(|it| it.definition)),
                )
            });
        }
    }
}

async fn catalog(
    cluster: &impl SearchNode,
    db: Database,
    task: Task,
    args: &[Bytes],
) -> Result<Vec<Entry>> {
    let request = Request {
        start: keys::indexes(db),
        end: Bytes::new(),
        ..Request::new(task, db, args)
    };
    Ok(ask(cluster, &request).await?.entries)
}

fn reserve(reservation: &Reservation, bytes: usize) -> crate::args::Result<()> {
    // The reply is a second copy.
    reservation
        .raise_to(2 * bytes)
        .then_some(())
        .ok_or_else(|| "OOM this node has too little memory for the results of the search".into())
}

/// The result of a query. It has changed nothing yet, so it may be dropped.
enum Found {
    Reply(Bytes),
    /// For a cursor: the total, the rows, and their memory.
    Rows(Paging, (usize, Vec<Row>, Reservation)),
}

struct Running<'a, C> {
    cluster: &'a C,
    door: &'a Door,
    command: &'a Command,
}

impl<C: SearchNode> Running<'_, C> {
    async fn run(&self) -> Result<Bytes> {
        let Command {
            name,
            args,
            db,
            protocol,
            ..
        } = self.command;
        match name {
            Search::Search | Search::Aggregate => self.query().await,
            Search::Cursor => self.cursor(),
            Search::Info => {
                let entry = self.entry().await?;
                let statistics = self
                    .statistics(self.request(Task::Describe, &entry.definition, &[]))
                    .await?;
                Ok(info::reply(
                    *protocol,
                    &entry,
                    &Schema::parse(&entry.definition)?,
                    &statistics,
                    self.door.cursors.counts(db.number, &entry.name),
                ))
            }
            Search::List => {
                let (entries, mut reply) = (
                    catalog(self.cluster, *db, Task::Look, &[]).await?,
                    Reply::new(*protocol),
                );
                reply.set(entries.len());
                entries.iter().for_each(|entry| _ = reply.bulk(&entry.name));
                Ok(reply.finish())
            }
            Search::DropIndex => {
                let mut options = Args(&args[2..]);
                let deletes = options.take("DD");
                // Older versions of redis-py send an empty argument in the place of DD.
                options.take("");
                options.end()?;
                if deletes {
                    self.delete_documents().await?;
                }
                self.change().await
            }
            Search::Create
            | Search::Alter
            | Search::AliasAdd
            | Search::AliasDel
            | Search::AliasUpdate => self.change().await,
        }
    }

    async fn entry(&self) -> Result<Entry> {
        let name = &self.command.args[1..2];
        Ok(catalog(self.cluster, self.command.db, Task::Look, name)
            .await?
            .pop()
            .ok_or_else(|| crate::catalog::no_index(&name[0]))?)
    }

    fn request(&self, task: Task, definition: &[Bytes], args: &[Bytes]) -> Request {
        let Command { db, rights, .. } = self.command;
        let rules = rights
            .as_ref()
            .filter(|it| !it.read_all())
            .map_or(Vec::new(), |it| it.rules());
        Request {
            definition: definition.to_vec(),
            rules,
            ..Request::new(task, *db, args)
        }
    }

    async fn change(&self) -> Result<Bytes> {
        self.door.definitions.clear();
        for entry in catalog(
            self.cluster,
            self.command.db,
            Task::Change,
            &self.command.args,
        )
        .await?
        {
            // The index exists whether this works or not. A range that has not heard of it builds its shard at the first search.
            drop(
                ask_all(
                    self.cluster,
                    self.request(Task::Prepare, &entry.definition, &[]),
                    |_| Ok(()),
                )
                .await,
            );
        }
        Ok(reply::ok())
    }

    async fn statistics(&self, request: Request) -> Result<Statistics> {
        let mut all = Statistics::default();
        let add = |response: Response| {
            all.add(response.statistics.unwrap_or_default());
            Ok(())
        };
        ask_stores(self.cluster, request, add).await?;
        Ok(all)
    }

    async fn query(&self) -> Result<Bytes> {
        let Command { args, db, .. } = self.command;
        // A copy, since the argument shares the memory of its connection.
        let name = (db.number, Bytes::copy_from_slice(&args[1]));
        let guess = self.door.definitions.get(&name);
        let early = OptionFuture::from(guess.as_deref().map(|it| self.find(it)));
        let confirmed = self.entry().map(|entry| {
            let current = entry.as_ref().ok().map(|it| &it.definition[..]);
            self.door
                .definitions
                .set(name, current, self.cluster.now_ms());
            match entry {
                Ok(entry) if guess.as_ref() == Some(&entry.definition) => Ok(entry),
                other => Err(other),
            }
        });
        // Nobody waits for the answers to a wrong guess.
        let (entry, early) = match try_join(confirmed, early.map(Ok)).await {
            Ok(both) => both,
            Err(entry) => (entry?, None),
        };
        let found = match early {
            Some(found) => found?,
            None => self.find(&entry.definition).await?,
        };
        match found {
            Found::Reply(reply) => Ok(reply),
            Found::Rows(paging, rows) => Ok(self.compute(rows.1.len(), || {
                self.door.cursors.open(
                    self.command,
                    (&entry.name, paging),
                    rows,
                    self.cluster.now_ms(),
                )
            })?),
        }
    }

    async fn find(&self, definition: &[Bytes]) -> Result<Found> {
        let (schema, args) = (Schema::parse(definition)?, &self.command.args);
        let plan = self.compute(args.len() + args[2].len() / 20, || {
            crate::range::plan(args, &schema)
        })?;
        let (mut request, memory) = (
            self.request(Task::Search, definition, args),
            self.cluster.reservation(),
        );
        if plan.needs_statistics() {
            request.statistics = Some(
                self.statistics(self.request(Task::Count, definition, args))
                    .await?,
            );
        }
        match &plan.output {
            Output::Hits(listing) => self
                .list(&plan, listing, request, &memory)
                .await
                .map(Found::Reply),
            Output::Rows { steps, cursor } => {
                self.aggregate(&plan, (steps, *cursor), request, memory)
                    .await
            }
        }
    }

    /// Calls `work` with the door's thread left to others, if it goes through many hits or rows.
    fn compute<T>(&self, count: usize, work: impl FnOnce() -> T) -> T {
        if count > 100 {
            self.cluster.compute(work)
        } else {
            work()
        }
    }

    /// The number of matches, and the first hits of all ranges.
    async fn first_hits(
        &self,
        plan: &Plan,
        request: Request,
        memory: &Reservation,
    ) -> Result<(u64, Vec<Hit>)> {
        let (_, direction, count) = plan.selection();
        let (mut total, mut top) = (0, Top::new(count, direction));
        let take = |response: Response| {
            total += response.total;
            self.compute(count, || {
                response
                    .hits
                    .into_iter()
                    .for_each(|hit| top.offer(hit.rank.value(), &hit.key.clone(), || hit));
                Ok(reserve(memory, top.kept().map(Hit::encoded_len).sum())?)
            })
        };
        ask_stores(self.cluster, request, take).await?;
        Ok((
            total,
            self.compute(count, || {
                top.into_sorted().into_iter().map(|it| it.item).collect()
            }),
        ))
    }

    async fn list(
        &self,
        plan: &Plan,
        listing: &Listing,
        request: Request,
        memory: &Reservation,
    ) -> Result<Bytes> {
        let (mut total, mut hits) = self.first_hits(plan, request, memory).await?;
        Ok(self.compute(hits.len(), || {
            if plan.query.nearest.is_some() {
                total = hits.len() as u64;
                if let Some((_, is_descending)) = plan.sort {
                    let direction = if is_descending {
                        Direction::Descending
                    } else {
                        Direction::Ascending
                    };
                    hits.sort_by(|a, b| {
                        direction.compare((&a.sort.value(), &a.key), (&b.sort.value(), &b.key))
                    });
                }
            }
            let shown = &hits[listing.offset.min(hits.len())..];
            replies::hits(
                self.command.protocol,
                listing,
                total,
                &shown[..listing.count.min(shown.len())],
            )
        }))
    }

    async fn aggregate(
        &self,
        plan: &Plan,
        (steps, paging): (&[Step], Option<Paging>),
        request: Request,
        memory: Reservation,
    ) -> Result<Found> {
        let mut pipeline = Pipeline::new(steps);
        let mut push = |hits: Vec<Hit>| {
            self.compute(hits.len() * (1 + steps.len()), || {
                Ok(hits.iter().try_for_each(|hit| {
                    pipeline
                        .push(hit.row())
                        .and_then(|()| reserve(&memory, pipeline.bytes))
                })?)
            })
        };
        match plan.query.nearest {
            Some(_) => push(self.first_hits(plan, request, &memory).await?.1)?,
            None => ask_all(self.cluster, request, |response| push(response.hits)).await?,
        }
        self.compute(pipeline.bytes / 100 * (1 + steps.len()), || {
            let (total, rows) = pipeline.finish(&|bytes| reserve(&memory, bytes))?;
            Ok(match paging {
                None => Found::Reply(replies::rows(self.command.protocol, total, &rows)),
                Some(paging) => Found::Rows(paging, (total, rows, memory)),
            })
        })
    }

    /// `FT.CURSOR READ index id [COUNT count]`, `FT.CURSOR DEL index id`.
    fn cursor(&self) -> Result<Bytes> {
        let (args, now_ms) = (&self.command.args, self.cluster.now_ms());
        let mut rest = Args(&args[3..]);
        let id = rest.number("the cursor")?;
        let count = rest
            .take("COUNT")
            .then(|| rest.number("COUNT"))
            .transpose()?;
        rest.end()?;
        Ok(match &upper(&args[1])[..] {
            "READ" => self
                .cluster
                .compute(|| self.door.cursors.read(self.command, id, count, now_ms)),
            "DEL" => self
                .cluster
                .compute(|| self.door.cursors.delete(self.command, id, now_ms)),
            _ => Err(format!(
                "ERR Unknown subcommand {} of FT.CURSOR: it is READ or DEL",
                quoted(&args[1])
            )),
        }?)
    }

    /// Deletes nothing unless the user may write all documents.
    async fn delete_documents(&self) -> Result<()> {
        let Command {
            args, db, rights, ..
        } = self.command;
        let all = ["FT.AGGREGATE".into(), args[1].clone(), "*".into()];
        let request = Request {
            rules: Vec::new(),
            ..self.request(Task::Search, &self.entry().await?.definition, &all)
        };
        let (mut pages, memory, mut bytes) = (Vec::new(), self.cluster.reservation(), 0);
        let take = |response: Response| {
            let names = Vec::from_iter(response.hits.iter().map(|hit| user_key(&hit.key)));
            if names
                .iter()
                .any(|name| rights.as_ref().is_some_and(|it| !it.may_write(name)))
            {
                return Err("NOPERM No permissions to access a key".to_owned().into());
            }
            bytes += names
                .iter()
                .map(|name| size_of::<Bytes>() + name.len())
                .sum::<usize>();
            pages.extend(names.chunks(DELETED_AT_ONCE).map(<[Bytes]>::to_vec));
            Ok(reserve(&memory, bytes)?)
        };
        ask_all(self.cluster, request, take).await?;
        while let Some(mut names) = pages.pop() {
            let command = encode_command(
                Protocol::Resp2,
                *db,
                &[&["DEL".into()], &names[..]].concat(),
            );
            let first = keys::record_key(*db, &names[0]);
            let command = RangeCommand::at(first, EvaluatorId::REDIS, false, command);
            let deleted = self.cluster.client().command(command).await;
            match Answer::decode(deleted.map_err(Failure::Cluster)?) {
                // The range was split meanwhile.
                Answer::NeedsOtherRanges if names.len() > 1 => {
                    pages.extend([names.split_off(names.len() / 2), names])
                }
                Answer::Done(reply) if reply.starts_with(b":") => {}
                other => return Err(Failure::Reply(other.into_reply().1)),
            }
        }
        Ok(())
    }
}
