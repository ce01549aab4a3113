//! What a range's leader does for a search.

use crate::args::Result;
use crate::catalog::name_of;
use crate::document::{user_key, Document};
use crate::index::corpus::Corpus;
use crate::index::Indexes;
use crate::plan::{Column, Plan};
use crate::query::matching::Matcher;
use crate::query::Node;
use crate::schema::Schema;
use crate::source::{Form, Source, BYTES_PER_STEP};
use crate::text::lower;
use crate::top::{Ranked, Top};
use crate::value::{Row, Value};
use crate::wire::{Catalog, Cell, Hit, Request, Response, Statistics, Task};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{Context, Evaluator, Txn, REPLY_BYTES_MAX};
use rangekv_model::{memory, quarantine, time_budget};
use rangekv_model_redis::acl::Rights;
use rangekv_model_redis::layout::keys::{self, ClosedDatabases, Database};
use rangekv_model_redis::table::action::Search;
use rangekv_model_redis::{closed, reply, RedisModel};
use rangekv_proto::ClusterVersion;
use std::cell::OnceCell;
use std::sync::Arc;

/// A page of an aggregation's rows ends after so many bytes.
const PAGE_BYTES: usize = 4 << 20;

/// A plan compares the names in its arguments with each other, and can't be interrupted.
const ARGUMENTS_MAX: usize = 10_000;

/// An evaluation begins no further range after this time. The door asks the rest, which then search in parallel.
const OTHER_RANGES_NS: u64 = 10_000_000;

/// Evaluates the requests of the [door](crate::door).
pub struct SearchModel {
    /// The store's shards.
    pub indexes: Arc<Indexes>,
    /// The databases that are [closed] now, in a cluster of this version.
    pub closed: Box<dyn Fn(ClusterVersion) -> ClosedDatabases + Send + Sync>,
}

impl Evaluator for SearchModel {
    fn evaluate(&self, context: &Context<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let response = quarantine::evaluating(command, || self.answer(context, command, txn))
            .unwrap_or_else(|| Err(format!("ERR {}", quarantine::REFUSAL)));
        response
            .unwrap_or_else(|error| Response {
                error: reply::error(&error),
                ..Response::default()
            })
            .encode_to_vec()
            .into()
    }

    fn split_key(&self, _: &[u8], _: &[u8], _: &[u8]) -> Option<Bytes> {
        None
    }

    fn unit<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        RedisModel.unit(record)
    }

    /// A definition is small, and a full disk must not keep anybody from dropping one.
    fn may_grow(&self, _: &Bytes) -> bool {
        false
    }
}

/// The plan of an `FT.SEARCH` or `FT.AGGREGATE`.
pub(crate) fn plan(args: &[Bytes], schema: &Schema) -> Result<Plan> {
    if args.len() > ARGUMENTS_MAX {
        return Err(format!(
            "ERR a search has at most {ARGUMENTS_MAX} arguments, not {}",
            args.len()
        ));
    }
    match name_of(args)? {
        Search::Search => Plan::search(&args[2..], schema),
        Search::Aggregate => Plan::aggregate(&args[2..], schema),
        other => Err(format!("ERR {other:?} has no query")),
    }
}

impl SearchModel {
    fn answer(
        &self,
        context: &Context<'_>,
        command: &Bytes,
        txn: &mut Txn<'_>,
    ) -> Result<Response> {
        txn.spend((command.len() / BYTES_PER_STEP) as u64);
        let malformed = "ERR a range was sent a search that it can't read";
        let request = Request::decode(command.clone()).map_err(|_| malformed)?;
        // A plan compares the names in its arguments with each other, and stems the words of its query.
        let query_bytes = request.args.get(2).map_or(0, Bytes::len);
        txn.spend((request.args.len().pow(2) / 128 + query_bytes / 2) as u64);
        let db = request.database().ok_or(malformed)?;
        if (self.closed)(context.cluster).contains(db) {
            return Ok(Response {
                error: closed::refusal(),
                ..Response::default()
            });
        }
        let task = Task::try_from(request.task).map_err(|_| malformed)?;
        if let Task::Look | Task::Change = task {
            return catalog(context, (task, db), &request.args, txn).map(|entries| Response {
                entries,
                ..Response::default()
            });
        }
        let index = self.indexes.index(db, &request.definition)?;
        let schema = &index.schema;
        let plan = match task {
            Task::Prepare => {
                return Ok(Response {
                    end: Bytes::copy_from_slice(context.end),
                    ..Response::default()
                })
            }
            Task::Describe => Plan::search(&["*".into()], schema)?,
            _ => plan(&request.args, schema)?,
        };
        let mut rights = (!request.rules.is_empty()).then(Rights::default);
        rights
            .iter_mut()
            .try_for_each(|rights| request.rules.iter().try_for_each(|rule| rights.apply(rule)))?;
        let (txn, statistics) = (&*txn, request.statistics.unwrap_or_default());
        let spend = |steps| txn.spend(steps);
        let until_ns = time_budget::now_ns() + OTHER_RANGES_NS;
        let corpus = Corpus::new(
            &self.indexes,
            index.clone(),
            (context, txn, &spend),
            (request.start, request.end),
            rights.as_ref(),
        );
        let search = RangeSearch {
            corpus: &corpus,
            plan: &plan,
            matcher: Matcher {
                query: &plan.query,
                schema,
            },
            statistics: &statistics,
        };
        let others = (0..)
            .zip(request.others)
            .take_while(|_| time_budget::now_ns() < until_ns)
            .filter_map(|(at, span)| Some((at, corpus.of_other(&self.indexes, span)?)));
        if task == Task::Search {
            return search.hits(others);
        }
        let mut response = Response::default();
        let mut counts = search.count(task == Task::Describe)?;
        for (at, other) in others {
            counts.add(search.over(&other).count(task == Task::Describe)?);
            response.covered.push(at);
        }
        (response.end, response.statistics) = (corpus.end().clone(), Some(counts));
        Ok(response)
    }
}

fn catalog(
    context: &Context<'_>,
    (task, db): (Task, Database),
    args: &[Bytes],
    txn: &mut Txn<'_>,
) -> Result<Vec<crate::wire::Entry>> {
    let mut catalog = Catalog::read(txn, db)?;
    match (task, args) {
        (Task::Look, []) => Ok(catalog.entries),
        (Task::Look, [name, ..]) => Ok(vec![catalog.entries.swap_remove(catalog.find(name)?)]),
        _ if context.cluster < ClusterVersion::SEARCH => {
            Err("ERR indexes need all nodes to be upgraded".into())
        }
        _ => {
            let changed = catalog.change(args)?;
            catalog.write(txn, db).map(|()| Vec::from_iter(changed))
        }
    }
}

#[derive(Clone, Copy)]
struct RangeSearch<'a> {
    corpus: &'a Corpus<'a>,
    plan: &'a Plan,
    matcher: Matcher<'a>,
    statistics: &'a Statistics,
}

/// A key's value, which is read when a column first needs it.
type Lazy<'a> = OnceCell<Option<Source<'a>>>;

impl<'a> RangeSearch<'a> {
    fn over(self, corpus: &'a Corpus<'a>) -> Self {
        RangeSearch { corpus, ..self }
    }

    /// With `is_exact`, it looks at every document.
    fn count(&self, is_exact: bool) -> Result<Statistics> {
        let terms = &self.plan.query.terms;
        let mut counts = Statistics {
            with_term: vec![0; terms.len()],
            ..self.corpus.usage()
        };
        let totals = self.corpus.totals().filter(|_| !is_exact);
        let node = totals.map_or(Node::ALL, |_| {
            Node::Or((0..terms.len()).map(Node::Term).collect())
        });
        self.corpus.visit(
            (self.matcher, &node),
            None,
            self.plan.time_max_ms,
            &mut |document| {
                match &document.fields {
                    Ok(_) => {
                        (counts.documents, counts.length) = (
                            counts.documents + 1,
                            counts.length + f64::from(document.length),
                        )
                    }
                    Err(why) => {
                        (counts.failures, counts.failed_key, counts.failure) = (
                            counts.failures + 1,
                            user_key(&document.key),
                            why.to_string(),
                        )
                    }
                }
                counts
                    .with_term
                    .iter_mut()
                    .zip(terms)
                    .for_each(|(count, term)| *count += u64::from(term.is_in(document)));
                Ok(())
            },
        )?;
        (counts.documents, counts.length) = totals.unwrap_or((counts.documents, counts.length));
        Ok(counts)
    }

    /// Offers the matches to `top`, each with the number `of` its corpus. Returns their count.
    fn select(&self, top: &mut Top<(usize, Arc<Document>)>, of: usize) -> Result<u64> {
        let (plan, query, mut total) = (self.plan, &self.plan.query, 0);
        let (ranked, _, count) = plan.selection();
        // A graph knows nothing of `INKEYS`.
        let nearest = query.nearest.as_ref().filter(|_| plan.keys.is_none());
        self.corpus.visit(
            (self.matcher, &query.root),
            nearest,
            plan.time_max_ms,
            &mut |document| {
                let is_named = plan
                    .keys
                    .as_ref()
                    .is_none_or(|keys| keys.contains(&user_key(&document.key)));
                if !is_named
                    || document.fields.is_err()
                    || !self.matcher.matches(&query.root, document)
                {
                    return Ok(());
                }
                let rank = match (&query.nearest, &ranked) {
                    // Nearly all documents are too far, so they take no step more than needed.
                    (Some(nearest), _) => {
                        match (self.matcher.distance(nearest.probe, document), top.bound()) {
                            (Some(distance), Some(Value::Number(bound))) if distance > *bound => {
                                return Ok(())
                            }
                            (Some(distance), _) => Value::Number(distance),
                            (None, _) => return Ok(()),
                        }
                    }
                    (None, Some(column)) if count > 0 => self.rank(column, document, &Lazy::new()),
                    (None, _) => Value::Null,
                };
                total += 1;
                top.offer(rank, &document.key, || (of, document.clone()));
                Ok(())
            },
        )?;
        Ok(total)
    }

    /// The first hits of its own range and the `others` together. It reads the content of these hits only.
    fn hits<'c>(&self, others: impl Iterator<Item = (u32, Corpus<'c>)>) -> Result<Response> {
        let (ranked, direction, count) = self.plan.selection();
        let (mut top, is_paged) = (Top::new(count, direction), ranked.is_none());
        let mut response = Response {
            end: self.corpus.end().clone(),
            total: self.select(&mut top, 0)?,
            ..Response::default()
        };
        let mut corpora = Vec::new();
        for (at, other) in others {
            response.total += self.over(&other).select(&mut top, corpora.len() + 1)?;
            response.covered.push(at);
            corpora.push(other);
        }
        let (mut bytes, selected) = (0, top.into_sorted());
        for Ranked { rank, item, .. } in selected {
            let hit = match item {
                (0, document) => self.hit(rank, &document)?,
                (of, document) => self.over(&corpora[of - 1]).hit(rank, &document)?,
            };
            bytes += hit.encoded_len();
            memory::make(hit.encoded_len());
            response.hits.push(hit);
            if bytes > REPLY_BYTES_MAX && !corpora.is_empty() {
                drop(response);
                return self.hits(std::iter::empty());
            }
            if bytes > REPLY_BYTES_MAX {
                return Err("ERR the documents of one range have more than 200 MiB; take a smaller LIMIT, or RETURN fewer fields".into());
            }
            if is_paged && bytes > PAGE_BYTES {
                break;
            }
        }
        if let Some(last) = response
            .hits
            .last()
            .filter(|_| is_paged && (response.hits.len() as u64) < response.total)
        {
            response.end = keys::after_user_key(&last.key);
        }
        Ok(response)
    }

    fn hit(&self, rank: Value, document: &Document) -> Result<Hit> {
        let (plan, source) = (self.plan, Lazy::new());
        let cells = plan.columns.iter().filter_map(|(name, column)| {
            Some((name.clone(), self.value(column, document, &source)?))
        });
        let mut row = Row(cells.collect());
        if let Some(source) = plan
            .loads_all
            .then(|| self.source(document, &source))
            .flatten()
        {
            source.add_all(&mut row, plan.form);
        }
        let sort = plan.sort.as_ref().map_or(Value::Null, |(column, _)| {
            self.rank(column, document, &source)
        });
        if let Some(Some(source)) = source.get() {
            source.check().map_err(|why| format!("ERR {why}"))?;
        }
        Ok(Hit {
            key: document.key.clone(),
            rank: Cell::new(Bytes::new(), rank),
            sort: Cell::new(Bytes::new(), sort),
            score: if plan.shows_scores() {
                self.score(document)
            } else {
                0.0
            },
            cells: row
                .0
                .into_iter()
                .map(|(name, value)| Cell::new(name, value))
                .collect(),
        })
    }

    fn score(&self, document: &Document) -> f64 {
        self.plan
            .scorer
            .score(self.matcher, self.statistics, document)
    }

    fn source<'s>(&self, document: &Document, source: &'s Lazy<'a>) -> Option<&'s Source<'a>> {
        source
            .get_or_init(|| self.corpus.reader(&document.key).read(&document.key))
            .as_ref()
    }

    /// `None` if the document lacks it.
    fn value(&self, column: &Column, document: &Document, source: &Lazy<'a>) -> Option<Value> {
        match column {
            Column::Key => Some(Value::Text(user_key(&document.key))),
            Column::Score => Some(Value::Number(self.score(document))),
            Column::Distance(probe) => self.matcher.distance(*probe, document).map(Value::Number),
            Column::Stored(location) => self
                .source(document, source)?
                .value(location, self.plan.form),
            Column::Folded(number) => {
                match self.value(&Column::Field(*number), document, source)? {
                    Value::Text(text) => Some(Value::Text(lower(&text).into())),
                    other => Some(other),
                }
            }
            Column::Field(number) => {
                let field = &self.matcher.schema.fields[*number];
                let stored = || {
                    self.source(document, source)?
                        .value(&field.location, Form::Text)
                };
                document
                    .field(*number)
                    .first(field)
                    .or_else(stored)
                    .filter(|it| *it != Value::Null)
            }
        }
    }

    fn rank(&self, column: &Column, document: &Document, source: &Lazy<'a>) -> Value {
        self.value(column, document, source).unwrap_or_default()
    }
}
