//! What a range's leader does for a search.

use crate::args::Result;
use crate::catalog::name_of;
use crate::expiry::{self, ExpiredKeys};
use crate::guard;
use crate::hits::RangeSearch;
use crate::index::corpus::RangeCorpus;
use crate::index::{IndexDefinition, StoreIndexes};
use crate::plan::QueryPlan;
use crate::schema::Schema;
use crate::source_document::BYTES_PER_STEP;
use crate::wire::{Catalog, RangeTask, Request, Response};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{EvalContext, Evaluator, REPLY_BYTES_MAX, Txn};
use rangekv_model::{quarantine, time_budget};
use rangekv_model_redis::layout::keys::{ClosedDatabases, Database};
use rangekv_model_redis::table::action::SearchCommand;
use rangekv_model_redis::{RedisModel, closed_databases, reply};
use std::collections::BTreeSet;
use std::sync::Arc;

const MALFORMED: &str = "ERR a range was sent a search that it can't read";

/// The memory of an argument, as a part of a plan.
const ARGUMENT_BYTES: usize = 256;

/// An evaluation begins no further range after this time. The coordinator asks the rest, which then search in parallel.
const OTHER_RANGES_NS: u64 = 10_000_000;

/// Evaluates the requests of the coordinator (`router/search`).
pub struct SearchModel {
    /// The store's shards.
    pub indexes: Arc<StoreIndexes>,
    /// The databases that are [closed_databases] now.
    pub closed: Box<dyn Fn() -> ClosedDatabases + Send + Sync>,
}

impl Evaluator for SearchModel {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let answer = || guard::evaluation(txn, |txn| self.answer(context, command, txn));
        let response = quarantine::evaluating(command, answer)
            .unwrap_or_else(|| Err(format!("ERR {}", quarantine::REFUSAL)));
        let response = response.unwrap_or_else(|error| failure(reply::error(&error)));
        response.encode_to_vec().into()
    }

    fn split_key(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Bytes> {
        None
    }

    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        RedisModel.lock_key(record)
    }

    /// A leader searches its other ranges for the same request, and a follower can't.
    fn is_for_followers(&self, command: &Bytes) -> bool {
        (self.closed)() == ClosedDatabases::default()
            && Request::decode(command.clone()).is_ok_and(|it| it.others.is_empty())
    }

    /// A definition is small, and a full disk must not keep anybody from dropping one.
    fn may_grow(&self, command: &Bytes) -> bool {
        // The task is the first field of a request: tag 1, a varint.
        command.starts_with(&[1 << 3, RangeTask::Mark as u8])
    }
}

/// The plan of an `FT.SEARCH`, `FT.EXPLAIN` or `FT.AGGREGATE`.
pub(crate) fn plan(args: &[Bytes], schema: &Schema) -> Result<QueryPlan> {
    // As text, a byte that is no UTF-8 takes three.
    args.iter()
        .for_each(|it| guard::allocate(ARGUMENT_BYTES + 3 * it.len()));
    match name_of(args)? {
        SearchCommand::Search | SearchCommand::Explain => QueryPlan::search(&args[2..], schema),
        SearchCommand::Aggregate => QueryPlan::aggregate(&args[2..], schema),
        other => Err(format!("ERR {other:?} has no query")),
    }
}

impl SearchModel {
    fn answer(
        &self,
        context: &EvalContext<'_>,
        command: &Bytes,
        txn: &mut Txn<'_>,
    ) -> Result<Response> {
        txn.spend((command.len() / BYTES_PER_STEP) as u64);
        let request = Request::decode(command.clone()).map_err(|_| MALFORMED)?;
        let db = request.database().ok_or(MALFORMED)?;
        if (self.closed)().contains(db) {
            return Ok(failure(closed_databases::refusal()));
        }
        let task = RangeTask::try_from(request.task).map_err(|_| MALFORMED)?;
        if let RangeTask::Read | RangeTask::Change = task {
            return catalog(context, (task, db), &request, txn);
        }
        if task == RangeTask::Mark {
            return crate::skip_initial_scan::mark_page(context, db, &request, txn);
        }
        let index = self.indexes.index(db, &request.definition)?;
        if task == RangeTask::Prepare {
            expiry::remove(context, db, &request.expired, txn)?;
            return Ok(Response {
                end: Bytes::copy_from_slice(context.end),
                ..Response::default()
            });
        }
        let expired = ExpiredKeys::new(context, &request);
        let response = self.search((context, txn), &index, request, &expired)?;
        Ok(expired.into_response().unwrap_or(response))
    }

    /// Answers a task that reads documents.
    fn search(
        &self,
        (context, txn): (&EvalContext<'_>, &Txn<'_>),
        index: &Arc<IndexDefinition>,
        request: Request,
        expired: &ExpiredKeys,
    ) -> Result<Response> {
        let (task, schema) = (request.task(), &index.schema);
        let mut plan = match task {
            RangeTask::Describe | RangeTask::Tags => QueryPlan::search(&["*".into()], schema)?,
            _ => plan(&request.args, schema)?,
        };
        if task == RangeTask::First {
            plan.push_limit_down();
        }
        let statistics = request.statistics.unwrap_or_default();
        let until_ns = time_budget::now_ns() + OTHER_RANGES_NS;
        let asked = (request.start, request.end);
        let corpus = RangeCorpus::new(&self.indexes, index.clone(), (context, txn), asked, expired);
        if task == RangeTask::Tags {
            let name = request.args.first().ok_or(MALFORMED)?;
            return tags(&corpus, schema.tag_field(name)?);
        }
        let search = RangeSearch::new(&plan, schema, &statistics);
        let others = (0..)
            .zip(request.others)
            .take_while(|_| time_budget::now_ns() < until_ns)
            .filter_map(|(at, span)| Some((at, corpus.of_other(&self.indexes, span)?)));
        if let RangeTask::Search | RangeTask::First = task {
            return search.hits(&corpus, others);
        }
        let mut response = Response::default();
        let mut counts = search.count(&corpus)?;
        for (at, other) in others {
            counts.add(search.count(&other)?);
            response.covered.push(at);
        }
        (response.end, response.statistics) = (corpus.end().clone(), Some(counts));
        Ok(response)
    }
}

fn failure(error: Bytes) -> Response {
    Response {
        error,
        ..Response::default()
    }
}

fn catalog(
    context: &EvalContext<'_>,
    (task, db): (RangeTask, Database),
    request: &Request,
    txn: &mut Txn<'_>,
) -> Result<Response> {
    let found = |entries| Response {
        entries,
        ..Response::default()
    };
    let mut catalog = Catalog::read(txn, db)?;
    match (task, &request.args[..]) {
        (RangeTask::Read, []) => Ok(found(catalog.entries)),
        (RangeTask::Read, [name, ..]) => Ok(found(vec![
            catalog.entries.swap_remove(catalog.find(name)?),
        ])),
        _ => {
            let changed = catalog.change(context, request)?;
            catalog.write(txn, db).map(|()| changed)
        }
    }
}

/// The distinct tags of a field.
fn tags(corpus: &RangeCorpus<'_>, field: usize) -> Result<Response> {
    let mut tags = BTreeSet::<Bytes>::new();
    corpus.tag_values(field, &mut |tag| {
        guard::read(tag.len());
        if !tags.contains(tag) {
            // The response is a second copy.
            guard::allocate(2 * (size_of::<Bytes>() + tag.len()));
            tags.insert(Bytes::copy_from_slice(tag));
        }
    })?;
    let response = Response {
        end: corpus.end().clone(),
        tags: Vec::from_iter(tags),
        ..Response::default()
    };
    if response.encoded_len() > REPLY_BYTES_MAX {
        return Err("ERR the tags of one range have more than 200 MiB".into());
    }
    Ok(response)
}
