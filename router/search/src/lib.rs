//! Carries out the commands `FT.*` at the node that a client is connected to.
//!
//! A search takes one round trip, to all ranges and to the index's definition at once. The first one in a while reads the
//! definition beforehand. Scores of words take one more, unless their statistics are known.

mod catalog_sync;
mod cursors;
mod definitions;
mod fan_out;
mod index_changes;
mod inspect;
mod rights;
mod statistics;
mod work_limits;

use bytes::Bytes;
use cursors::Cursors;
use definitions::DefinitionCache;
use fan_out::{ask, ask_all, ask_stores};
use futures::FutureExt;
use futures::future::{OptionFuture, try_join};
use prost::Message;
use rangekv_model::memory::{MemoryCheck, new_guard};
use rangekv_model::time_budget;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::reply;
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_redis::table::action::SearchCommand;
use rangekv_model_search::args::{ArgParser, quoted, upper};
use rangekv_model_search::guard::TIME_MAX_MS;
use rangekv_model_search::plan::{
    Aggregation, CursorOptions, HitListOptions, QueryOutput, QueryPlan,
};
use rangekv_model_search::schema::DocumentAccess;
use rangekv_model_search::wire::{Entry, Hit, RangeTask, Request, Response, Statistics};
use rangekv_model_search::{AggregatePipeline, ResultRow, TopHitsMerger, replies};
use rangekv_proto::reservation::Reservation;
use rangekv_proto::{RangeId, StoreId, UserNameHash};
use rangekv_router::client::ClusterClient;
use rangekv_router::retry::RouterError;
use statistics::{TermStatsCache, TermStatsKeys, is_close};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

pub use catalog_sync::follow_catalogs;
pub use cursors::CursorRequest;

const NO_MEMORY: &str = "OOM this node has too little memory for the search";

/// The rows of an aggregation wait until they have so many bytes. So a small one needs no other thread.
const BATCH_BYTES: usize = 64 << 10;

/// What the coordinator needs from its node.
pub trait SearchNode {
    /// The way to the ranges.
    fn client(&self) -> &impl ClusterClient;

    /// The range that holds `key`, and the store that leads it. Both may be out of date.
    fn leader_of(&self, key: &[u8]) -> Option<(StoreId, RangeId)>;

    /// A reservation of no memory yet.
    fn reservation(&self) -> Reservation;

    /// Calls `work`, which computes for some milliseconds or longer, so that others don't wait for it.
    fn compute<T>(&self, work: impl FnOnce() -> T) -> T;

    /// Decides whether work within [`compute`](Self::compute) may take more memory.
    fn guard(&self) -> MemoryCheck {
        new_guard()
    }

    /// Ends at this [time](time_budget::now_ns). In a process without that clock, it never does.
    fn sleep_until(&self, _deadline_ns: u64) -> impl Future<Output = ()> {
        std::future::pending()
    }

    /// A monotonic time, ms.
    fn now_ms(&self) -> u64;

    /// This node's store, for the ids of cursors.
    fn store(&self) -> StoreId {
        StoreId(0)
    }

    /// The user whose command this is.
    fn user(&self) -> UserNameHash {
        UserNameHash::default()
    }

    /// The [reply](SearchCoordinator::answer_cursor) of the other node that has made a cursor; `None` = there is no such node.
    fn pass_on(&self, _request: &CursorRequest) -> impl Future<Output = Option<Bytes>> {
        std::future::ready(None)
    }
}

enum SearchError {
    /// The client's reply.
    Reply(Bytes),
    Cluster(RouterError),
}

impl From<String> for SearchError {
    fn from(error: String) -> SearchError {
        SearchError::Reply(reply::error(&error))
    }
}

type Result<T, E = SearchError> = std::result::Result<T, E>;

/// What a node keeps from one command to the next.
pub struct SearchCoordinator {
    cursors: Cursors,
    definitions: DefinitionCache,
    statistics: TermStatsCache,
}

impl SearchCoordinator {
    /// `seed` is random, so that a cursor of another node or process is not mistaken for one of this coordinator.
    pub fn new(seed: u32) -> SearchCoordinator {
        SearchCoordinator {
            cursors: Cursors::new(seed),
            definitions: DefinitionCache::default(),
            statistics: TermStatsCache::default(),
        }
    }

    /// The reply to a command. Fails if a range does not answer.
    pub async fn run(
        &self,
        cluster: &impl SearchNode,
        command: &SearchInvocation,
    ) -> Result<Bytes, RouterError> {
        let running = RunningSearch {
            cluster,
            coordinator: self,
            command,
            began_ns: time_budget::now_ns(),
            time_max_ms: AtomicU64::new(TIME_MAX_MS),
        };
        match running.run().await {
            Ok(reply) | Err(SearchError::Reply(reply)) => Ok(reply),
            Err(SearchError::Cluster(error)) => Err(error),
        }
    }

    /// The reply to an `FT.CURSOR` for a cursor of this node. It computes for as long as the page takes.
    pub fn answer_cursor(&self, request: &CursorRequest, now_ms: u64) -> Bytes {
        self.cursors.answer(request, now_ms)
    }

    /// Frees what has been idle for too long. To be called every few seconds, with [`SearchNode::now_ms`].
    pub fn expire(&self, now_ms: u64) {
        self.cursors.expire(now_ms);
        self.definitions.expire(now_ms);
    }
}

/// The entry with the name or alias in `args`; without one, all entries. No rights are checked.
async fn catalog(cluster: &impl SearchNode, db: Database, args: &[Bytes]) -> Result<Vec<Entry>> {
    let request = Request::to_catalog(RangeTask::Read, db, args);
    Ok(ask(cluster, &request).await?.entries)
}

fn reserve(reservation: &Reservation, bytes: usize) -> Result<(), String> {
    // The reply is a second copy.
    let is_granted = reservation.raise_to(2 * bytes);
    is_granted.ok_or_else(|| NO_MEMORY.into())
}

/// The result of a query. It has changed nothing yet, so it may be dropped.
enum QueryResult {
    Reply(Bytes),
    /// For a cursor: the total, the rows, and their memory.
    Rows(CursorOptions, (usize, Vec<ResultRow>, Reservation)),
}

struct RunningSearch<'a, C> {
    cluster: &'a C,
    coordinator: &'a SearchCoordinator,
    command: &'a SearchInvocation,
    began_ns: u64,
    /// `TIMEOUT`, once it is parsed.
    time_max_ms: AtomicU64,
}

impl<C: SearchNode> RunningSearch<'_, C> {
    async fn run(&self) -> Result<Bytes> {
        match self.command.name {
            SearchCommand::Search | SearchCommand::Aggregate => self.query().await,
            SearchCommand::Cursor => self.cursor().await,
            SearchCommand::Info => {
                let entry = self.entry().await?;
                let request = self.request(RangeTask::Describe, &entry.definition, &[]);
                let statistics = self.statistics(request).await?;
                let cursors = self.cursor_counts(&entry.name);
                self.attempt(|| replies::info(self.command.protocol, &entry, &statistics, cursors))
            }
            SearchCommand::Explain => self.explain().await,
            SearchCommand::TagVals => self.tag_values().await,
            SearchCommand::List => self.index_names().await,
            SearchCommand::DropIndex => self.drop_index().await,
            SearchCommand::Create
            | SearchCommand::Alter
            | SearchCommand::AliasAdd
            | SearchCommand::AliasDel
            | SearchCommand::AliasUpdate => self.change(&self.command.args, None).await,
        }
    }

    fn request(&self, task: RangeTask, definition: &[Bytes], args: &[Bytes]) -> Request {
        let mut request = Request::new(task, self.command.db, args);
        request.definition = definition.to_vec();
        request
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
        let SearchInvocation { args, db, .. } = self.command;
        // A copy, since the argument shares the memory of its connection.
        let name = (db.number, Bytes::copy_from_slice(&args[1]));
        let (definitions, cursors) = (&self.coordinator.definitions, &self.coordinator.cursors);
        let guess = definitions.get(&name);
        let guess = guess.filter(|it| self.authorize(it, DocumentAccess::Read).is_ok());
        let early = OptionFuture::from(guess.as_deref().map(|it| self.find(it)));
        let confirmed = self.entry().map(|entry| {
            let current = entry.as_ref().ok().map(|it| &it.definition[..]);
            definitions.set(name, current, self.cluster.now_ms());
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
            QueryResult::Reply(reply) => Ok(reply),
            QueryResult::Rows(paging, rows) => self.compute(|| {
                cursors.open((self.cluster, self.command), (&entry.name, paging), rows)
            }),
        }
    }

    async fn find(&self, definition: &[Bytes]) -> Result<QueryResult> {
        let SearchInvocation { args, db, .. } = self.command;
        let (plan, keys) = self.attempt(|| {
            let plan = QueryPlan::for_coordinator(args, definition)?;
            let keys = || TermStatsKeys::new(db.number, definition, &plan);
            let keys = plan.needs_statistics().then(keys);
            Ok((plan, keys))
        })?;
        self.time_max_ms.store(plan.time_max_ms, Relaxed);
        self.in_time(self.execute(&plan, definition, keys)).await
    }

    /// There are `keys` if the plan needs statistics.
    async fn execute(
        &self,
        plan: &QueryPlan,
        definition: &[Bytes],
        keys: Option<TermStatsKeys>,
    ) -> Result<QueryResult> {
        let (args, cache) = (&self.command.args, &self.coordinator.statistics);
        let memory = self.cluster.reservation();
        let mut request = self.request(RangeTask::Search, definition, args);
        if let Some(keys) = &keys {
            if let (QueryOutput::Hits(listing), Some(guess)) = (&plan.output, cache.get(keys)) {
                request.statistics = Some(guess.clone());
                let mut found = self.first_hits(plan, request.clone(), &memory).await?;
                request.statistics = found.statistics.take().inspect(|it| cache.set(keys, it));
                let counted = request.statistics.as_ref();
                if counted.is_some_and(|it| is_close(&guess, it)) {
                    return self.list(plan, listing, found).map(QueryResult::Reply);
                }
            }
            if request.statistics.is_none() {
                let count = self.request(RangeTask::Count, definition, args);
                let counted = self.statistics(count).await?;
                cache.set(keys, request.statistics.insert(counted));
            }
        }
        match &plan.output {
            QueryOutput::Hits(listing) => {
                let found = self.first_hits(plan, request, &memory).await?;
                self.list(plan, listing, found).map(QueryResult::Reply)
            }
            QueryOutput::Rows(aggregation) => {
                self.aggregate(plan, aggregation, request, memory).await
            }
        }
    }

    /// The responses of all ranges as one: the number of matches, the first hits, and statistics if each range has sent some.
    async fn first_hits(
        &self,
        plan: &QueryPlan,
        request: Request,
        memory: &Reservation,
    ) -> Result<Response> {
        let mut top = TopHitsMerger::new(plan);
        let (count, mut total, mut statistics) = (top.wanted(), 0, Some(Statistics::default()));
        let take = |response: Response| {
            total += response.total;
            match (&mut statistics, response.statistics) {
                (Some(all), Some(more)) => all.add(more),
                _ => statistics = None,
            }
            self.compute_if_many(count, || reserve(memory, top.add(response.hits)))
        };
        ask_stores(self.cluster, request, take).await?;
        let hits = self.compute_if_many(count, || Ok(top.into_sorted()))?;
        Ok(Response {
            total,
            hits,
            statistics,
            ..Response::default()
        })
    }

    fn list(&self, plan: &QueryPlan, listing: &HitListOptions, found: Response) -> Result<Bytes> {
        let items = if plan.highlights() {
            usize::MAX
        } else {
            let hits = found.hits.iter();
            hits.map(|it| 1 + it.encoded_len() / 4_096).sum()
        };
        let protocol = self.command.protocol;
        self.compute_if_many(items, || Ok(replies::hits(protocol, plan, listing, found)))
    }

    async fn aggregate(
        &self,
        plan: &QueryPlan,
        aggregation: &Aggregation,
        request: Request,
        memory: Reservation,
    ) -> Result<QueryResult> {
        let finish = |mut pipeline: AggregatePipeline<'_>, hits: &[Hit], skipped: usize| {
            hits.iter().try_for_each(|hit| pipeline.push(hit))?;
            pipeline.skip(skipped);
            let (total, rows, bytes) = pipeline.finish()?;
            let kept = self.cluster.reservation();
            memory.release();
            reserve(&kept, bytes)?;
            Ok::<_, String>(match aggregation.cursor {
                None => QueryResult::Reply(replies::rows(self.command.protocol, total, &rows)),
                Some(paging) => QueryResult::Rows(paging, (total, rows, kept)),
            })
        };
        let at_once = |hits: &[Hit], skipped: usize| {
            self.attempt(|| finish(AggregatePipeline::new(aggregation), hits, skipped))
        };
        if plan.is_knn() {
            return at_once(&self.first_hits(plan, request, &memory).await?.hits, 0);
        }
        if !plan.is_paged() {
            let mut first = request.clone();
            first.set_task(RangeTask::First);
            match self.first_hits(plan, first, &memory).await {
                Ok(Response { total, hits, .. }) => {
                    return at_once(&hits, total as usize - hits.len());
                }
                // Pages need less memory. Any other error recurs with them.
                Err(SearchError::Reply(_)) => memory.release(),
                Err(other) => return Err(other),
            }
        }
        let (mut begun, mut waiting, mut bytes) = (None, Vec::<Hit>::new(), 0);
        let take = |response: Response| {
            bytes += response.encoded_len();
            waiting.extend(response.hits);
            if bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            self.compute(|| {
                let pipeline: &mut AggregatePipeline<'_> =
                    begun.get_or_insert_with(|| AggregatePipeline::new(aggregation));
                waiting.drain(..).try_for_each(|hit| pipeline.push(&hit))?;
                reserve(&memory, pipeline.bytes)
            })
        };
        ask_all(self.cluster, request, take).await?;
        match begun {
            Some(pipeline) => self.compute(|| finish(pipeline, &waiting, 0)),
            None => at_once(&waiting, 0),
        }
    }

    /// `FT.CURSOR READ index id [COUNT count]`, `FT.CURSOR DEL index id`.
    async fn cursor(&self) -> Result<Bytes> {
        let (args, mut request) = (&self.command.args, CursorRequest::of(self.command));
        let mut rest = ArgParser(&args[3..]);
        request.id = rest.number("the cursor")?;
        if rest.take("COUNT") {
            request.count = rest.number("COUNT")?;
        }
        rest.end()?;
        request.deletes = match &upper(&args[1])[..] {
            "READ" => false,
            "DEL" => true,
            _ => {
                let name = quoted(&args[1]);
                Err(format!(
                    "ERR Unknown subcommand {name} of FT.CURSOR: it is READ or DEL"
                ))?
            }
        };
        if let Some(reply) = self.cluster.pass_on(&request).await {
            return Ok(reply);
        }
        let now_ms = self.cluster.now_ms();
        self.compute(|| Ok(self.coordinator.answer_cursor(&request, now_ms)))
    }
}
