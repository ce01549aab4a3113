//! Reads `FT.SEARCH` and `FT.AGGREGATE`. The coordinator and each range make the same plan from the same arguments.

use crate::aggregate::AggregateStep;
use crate::aggregate::expression::KEY;
use crate::args::{ArgParser, Result, quoted, unknown, unsupported, upper};
use crate::guard::{self, TIME_MAX_MS};
use crate::highlight::{HighlightOptions, Highlighter};
use crate::query::score::Scorer;
use crate::query::{self, Query, QueryNode, QueryParseOptions};
use crate::schema::{FieldLocation, Schema};
use crate::source_document::JsonMatchFormat;
use crate::tokenizer::Language;
use crate::top_k::SortDirection;
use bytes::Bytes;
use std::collections::BTreeSet;

/// The most results of a search, as in Redis.
const RESULTS_MAX: usize = 1_000_000;

/// A range answers so many rows of an aggregation at a time.
const PAGE_ROWS: usize = 20_000;

/// The default and the bound of a cursor's `MAXIDLE`, as in Redis.
const IDLE_MAX_MS: u64 = 300_000;

const SCORE: &[u8] = b"__score";

/// A parsed `FT.SEARCH` or `FT.AGGREGATE`.
pub struct QueryPlan {
    pub(crate) query: Query,
    pub(crate) scorer: Scorer,
    /// `INKEYS`.
    pub(crate) keys: Option<BTreeSet<Bytes>>,
    /// `TIMEOUT`, for the whole command.
    pub time_max_ms: u64,
    /// What a hit has, under which names.
    pub(crate) columns: Vec<(Bytes, ResultColumn)>,
    /// A hit also has all fields of its hash, or its whole JSON document.
    pub(crate) loads_all: bool,
    /// Of the [stored](ResultColumn::Stored) columns.
    pub(crate) form: JsonMatchFormat,
    /// `SORTBY` of a search, and whether it descends.
    pub(crate) sort: Option<(ResultColumn, bool)>,
    /// What the coordinator makes of the hits.
    pub output: QueryOutput,
    pub(crate) highlighter: Option<Highlighter>,
    /// See [`push_limit_down`](Self::push_limit_down).
    limit: Option<(Option<(ResultColumn, bool)>, usize)>,
}

#[derive(Clone, Debug)]
pub(crate) enum ResultColumn {
    Key,
    Score,
    /// To a probe of the query.
    Distance(usize),
    /// The first value of a field of the schema; a number if the field is `NUMERIC`.
    Field(usize),
    /// The same in lower case.
    Folded(usize),
    /// As the record has it.
    Stored(FieldLocation),
}

/// The kind of a plan's results.
pub enum QueryOutput {
    /// Of `FT.SEARCH`.
    Hits(HitListOptions),
    /// Of `FT.AGGREGATE`.
    Rows(Aggregation),
}

/// The steps of an `FT.AGGREGATE`, and its cursor.
pub struct Aggregation {
    pub(crate) steps: Vec<AggregateStep>,
    /// `None` = all rows are answered at once.
    pub cursor: Option<CursorOptions>,
}

/// Which hits an `FT.SEARCH` shows, and which parts of each.
#[derive(Default)]
pub struct HitListOptions {
    pub(crate) offset: usize,
    pub(crate) count: usize,
    pub(crate) has_content: bool,
    pub(crate) has_scores: bool,
    pub(crate) has_sort_keys: bool,
}

/// `WITHCURSOR`.
#[derive(Clone, Copy)]
pub struct CursorOptions {
    /// The rows of a page.
    pub count: usize,
    /// A cursor that is not read for so long is freed.
    pub idle_ms: u64,
}

/// The options of both commands.
struct CommonQueryOptions<'a> {
    query: QueryParseOptions<'a>,
    scorer: Scorer,
    time_max_ms: u64,
}

impl<'a> CommonQueryOptions<'a> {
    fn new() -> Self {
        CommonQueryOptions {
            query: QueryParseOptions {
                dialect: 1,
                ..QueryParseOptions::default()
            },
            scorer: Scorer::default(),
            time_max_ms: TIME_MAX_MS,
        }
    }

    fn take(&mut self, typed: &Bytes, args: &mut ArgParser<'a>) -> Result<()> {
        match &upper(typed)[..] {
            "VERBATIM" => self.query.is_verbatim = true,
            "NOSTOPWORDS" => self.query.keeps_stop_words = true,
            "INORDER" => self.query.in_order = true,
            "SLOP" => self.query.slop = usize::try_from(args.number::<i64>("SLOP")?).ok(),
            "INFIELDS" => self.query.fields = args.list("INFIELDS")?,
            "LANGUAGE" => self.query.language = Some(Language::parse(args.value("LANGUAGE")?)?),
            "SCORER" => self.scorer = Scorer::parse(args.value("SCORER")?)?,
            "TIMEOUT" => {
                self.time_max_ms = Some(args.number("TIMEOUT")?)
                    .filter(|ms| (1..TIME_MAX_MS).contains(ms))
                    .unwrap_or(TIME_MAX_MS)
            }
            "PARAMS" => match args.list("PARAMS")? {
                pairs if pairs.len() % 2 == 0 => self.query.parameters = pairs,
                odd => {
                    return Err(format!(
                        "ERR Parameters must be specified in PARAM VALUE pairs, and '{}' is odd",
                        odd.len()
                    ));
                }
            },
            "DIALECT" => match args.number("DIALECT")? {
                dialect @ 1..=4 => self.query.dialect = dialect,
                other => {
                    return Err(format!(
                        "ERR DIALECT requires a number from 1 to 4, not '{other}'"
                    ));
                }
            },
            // All matches are always counted.
            "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "FORMAT" if args.take("STRING") => {}
            word @ ("FORMAT" | "EXPANDER" | "EXPLAINSCORE" | "PAYLOAD" | "WITHPAYLOADS"
            | "WITHSCHEMA") => return Err(unsupported(word)),
            _ => return Err(unknown(typed)),
        }
        Ok(())
    }

    fn into_plan(
        self,
        text: &[u8],
        schema: &Schema,
        output: QueryOutput,
        form: JsonMatchFormat,
    ) -> Result<QueryPlan> {
        rangekv_model::meter::end_by(guard::deadline_ns(self.time_max_ms));
        Ok(QueryPlan {
            query: query::parse(text, schema, &self.query)?,
            scorer: self.scorer,
            keys: None,
            time_max_ms: self.time_max_ms,
            columns: Vec::new(),
            loads_all: false,
            form: if schema.is_json && self.query.dialect >= 3 {
                JsonMatchFormat::AllMatches
            } else {
                form
            },
            sort: None,
            highlighter: None,
            limit: None,
            output,
        })
    }
}

/// A name without the `@` that may stand before it.
pub(crate) fn property(typed: &Bytes) -> Bytes {
    typed.slice(usize::from(typed.starts_with(b"@"))..)
}

/// The names of `RETURN` or `LOAD`, each with the name that it gets.
fn renamed(list: &[Bytes], of: &str) -> Result<Vec<(Bytes, Bytes)>> {
    let (mut list, mut all) = (ArgParser(list), Vec::new());
    while let Some(name) = list.next().map(property) {
        let alias = list.take("AS").then(|| list.value(of)).transpose()?;
        all.push((name.clone(), alias.cloned().unwrap_or(name)));
    }
    Ok(all)
}

/// The column by which a field is sorted and grouped. As in Redis, that of a `SORTABLE` field of a hash is in lower case.
fn sortable(schema: &Schema, name: &[u8]) -> Option<ResultColumn> {
    let number = schema.find(name)?;
    let has = |flag| schema.fields[number].has(flag);
    let is_folded = has("SORTABLE") && !schema.is_json && !has("UNF") && !has("CASESENSITIVE");
    Some(if is_folded {
        ResultColumn::Folded(number)
    } else {
        ResultColumn::Field(number)
    })
}

pub(crate) fn not_loaded(name: &[u8]) -> String {
    format!("ERR Property {} not loaded nor in schema", quoted(name))
}

impl QueryPlan {
    /// The coordinator's plan of the command in `args`, for the index with this `definition`.
    pub fn for_coordinator(args: &[Bytes], definition: &[Bytes]) -> Result<QueryPlan> {
        let mut plan = crate::range_evaluator::plan(args, &Schema::parse(definition)?)?;
        plan.push_limit_down();
        Ok(plan)
    }

    /// `args` begin with the query.
    pub(crate) fn search(args: &[Bytes], schema: &Schema) -> Result<QueryPlan> {
        let (text, mut args, mut shared) =
            (&args[0], ArgParser(&args[1..]), CommonQueryOptions::new());
        let mut listing = HitListOptions {
            count: 10,
            has_content: true,
            ..HitListOptions::default()
        };
        let (mut returned, mut sort, mut keys, mut filters) = (None, None, None, Vec::new());
        let mut clauses = HighlightOptions::default();
        let field = |name: &Bytes, kind: &str| {
            let is_of_kind = |it: &usize| schema.fields[*it].kind.name() == kind;
            let found = schema.find(name).filter(is_of_kind);
            found.ok_or_else(|| format!("ERR {} is no {kind} field", quoted(name)))
        };
        while let Some(typed) = args.next() {
            let option = upper(typed);
            let mut value = || args.value(&option);
            match &option[..] {
                "NOCONTENT" => listing.has_content = false,
                "WITHSCORES" => listing.has_scores = true,
                "WITHSORTKEYS" => listing.has_sort_keys = true,
                "FILTER" => filters.push(query::range(
                    field(value()?, "NUMERIC")?,
                    [value()?, value()?],
                )?),
                "GEOFILTER" => filters.push(query::circle(
                    field(value()?, "GEO")?,
                    [value()?, value()?, value()?, value()?],
                )?),
                "SORTBY" => {
                    sort = Some((property(value()?), !args.take("ASC") && args.take("DESC")))
                }
                "LIMIT" => {
                    (listing.offset, listing.count) = (args.number("LIMIT")?, args.number("LIMIT")?)
                }
                "RETURN" => returned = Some(renamed(args.list("RETURN")?, "RETURN")?),
                "HIGHLIGHT" => clauses.highlight(&mut args)?,
                "SUMMARIZE" => clauses.summarize(&mut args)?,
                "INKEYS" => keys = Some(args.list("INKEYS")?.iter().cloned().collect()),
                _ => shared.take(typed, &mut args)?,
            }
        }
        if listing.offset.max(listing.count) > RESULTS_MAX {
            return Err(format!(
                "ERR LIMIT exceeds maximum of {RESULTS_MAX}: '{} {}'",
                listing.offset, listing.count
            ));
        }
        listing.has_content &= returned.as_ref().is_none_or(|names| !names.is_empty());
        let has_content = listing.has_content;
        let output = QueryOutput::Hits(listing);
        let mut plan = shared.into_plan(text, schema, output, JsonMatchFormat::Text)?;
        plan.keys = keys;
        if !filters.is_empty() {
            filters.push(plan.query.root);
            plan.query.root = QueryNode::And(filters);
        }
        if let Some((name, is_descending)) = &sort {
            let column = plan.computed(name).or(sortable(schema, name));
            plan.sort = Some((column.ok_or_else(|| not_loaded(name))?, *is_descending));
        }
        if has_content {
            plan.loads_all = returned.is_none();
            let implied = || {
                let names = plan.distances().chain(sort.map(|it| it.0));
                names.map(|name| (name.clone(), name)).collect()
            };
            for (name, shown) in returned.unwrap_or_else(implied) {
                let stored = || schema.locate(&name).map(ResultColumn::Stored);
                plan.add(shown, plan.computed(&name).map_or_else(stored, Ok)?);
            }
            plan.highlighter = clauses.into_highlighter(&plan, schema)?;
        }
        Ok(plan)
    }

    /// `args` begin with the query.
    pub(crate) fn aggregate(args: &[Bytes], schema: &Schema) -> Result<QueryPlan> {
        let (text, mut args, mut shared) =
            (&args[0], ArgParser(&args[1..]), CommonQueryOptions::new());
        let (mut steps, mut cursor, mut loaded, mut loads_all, mut has_scores) =
            (Vec::new(), None, Vec::new(), false, false);
        let mut is_grouped = false;
        while let Some(typed) = args.next() {
            is_grouped |= steps.last().is_some_and(AggregateStep::groups);
            match &upper(typed)[..] {
                "ADDSCORES" => has_scores = true,
                "LOAD" if is_grouped => {
                    return Err("ERR LOAD cannot be applied after GROUPBY".into());
                }
                "LOAD" if args.take("*") => loads_all = true,
                "LOAD" => loaded.extend(renamed(args.list("LOAD")?, "LOAD")?),
                "WITHCURSOR" => cursor = Some(CursorOptions::parse(&mut args)?),
                option if AggregateStep::parse(option, &mut args, &mut steps)? => {}
                _ => shared.take(typed, &mut args)?,
            }
        }
        let output = QueryOutput::Hits(HitListOptions::default());
        let mut plan = shared.into_plan(text, schema, output, JsonMatchFormat::Typed)?;
        plan.loads_all = loads_all;
        let mut implied = Vec::from_iter(has_scores.then(|| Bytes::from(SCORE)));
        implied.extend(plan.distances());
        let used = BTreeSet::from_iter(AggregateStep::inputs(&steps, BTreeSet::new())?);
        let implied = implied.into_iter().map(|name| (name.clone(), name));
        for (name, shown) in implied.chain(loaded) {
            let is_indexed = |field: &usize| match plan.form {
                // Steps compute with a value, not with the array of all matches.
                JsonMatchFormat::AllMatches => used.contains(&shown),
                // As in Redis, an array is loaded whole, and `true` as 1.
                _ => !schema.is_json || schema.fields[*field].has("SORTABLE"),
            };
            let field = schema.find(&name).filter(is_indexed);
            let field = field.map(ResultColumn::Field);
            let stored = || schema.locate(&name).map(ResultColumn::Stored);
            let column = plan.computed(&name).or(field).map_or_else(stored, Ok)?;
            plan.add(shown, column);
        }
        let known = plan.columns.iter().map(|it| it.0.clone()).collect();
        for name in AggregateStep::inputs(&steps, known)? {
            match plan.computed(&name).or(sortable(schema, &name)) {
                Some(column) => plan.add(name, column),
                None if loads_all => {}
                None => return Err(not_loaded(&name)),
            }
        }
        plan.output = QueryOutput::Rows(Aggregation { steps, cursor });
        Ok(plan)
    }

    fn distances(&self) -> impl Iterator<Item = Bytes> {
        self.query.probes.iter().filter_map(|it| it.name.clone())
    }

    /// The column of a name that no document has.
    fn computed(&self, name: &Bytes) -> Option<ResultColumn> {
        guard::look_up(name, self.query.probes.len());
        let mut names = self.query.probes.iter().map(|probe| probe.name.as_ref());
        match &name[..] {
            KEY => Some(ResultColumn::Key),
            SCORE => Some(ResultColumn::Score),
            _ => names
                .position(|it| it == Some(name))
                .map(ResultColumn::Distance),
        }
    }

    fn add(&mut self, name: Bytes, column: ResultColumn) {
        guard::look_up(&name, self.columns.len());
        if self.columns.iter().all(|(known, _)| *known != name) {
            self.columns.push((name, column));
        }
    }

    /// Selects only the rows up to an aggregation's [first limit](AggregateStep::first_limit), if it has one.
    pub(crate) fn push_limit_down(&mut self) {
        let (None, QueryOutput::Rows(aggregation)) = (&self.query.nearest, &self.output) else {
            return;
        };
        let limit =
            AggregateStep::first_limit(&aggregation.steps).filter(|it| it.end() <= RESULTS_MAX);
        self.limit = limit.and_then(|limit| match limit.keys.first() {
            Some((name, is_descending)) => {
                let (_, column) = self.columns.iter().find(|it| it.0 == *name)?;
                Some((Some((column.clone(), *is_descending)), limit.end()))
            }
            None => Some((None, limit.end())),
        });
    }

    /// Whether the query asks for nearest neighbours.
    pub fn is_knn(&self) -> bool {
        self.query.nearest.is_some()
    }

    /// Whether it has `HIGHLIGHT` or `SUMMARIZE`.
    pub fn highlights(&self) -> bool {
        self.highlighter.is_some()
    }

    /// The terms that statistics count, in their order. It charges the guard for hashing them.
    pub fn terms(&self) -> impl Iterator<Item = &impl std::hash::Hash> {
        let terms = self.query.terms.iter();
        terms.inspect(|it| guard::read(it.fields.len()))
    }

    /// Whether all hits are wanted, page by page.
    pub fn is_paged(&self) -> bool {
        let is_limited = self.is_knn() || self.limit.is_some();
        !is_limited && matches!(self.output, QueryOutput::Rows(_))
    }

    /// Which hits are wanted: so many, with the first values of a column in a direction. Without a column, in the order of their records.
    pub(crate) fn selection(&self) -> (Option<ResultColumn>, SortDirection, usize) {
        let (sort, count) = match (&self.query.nearest, &self.output) {
            (Some(knn), _) => (Some((ResultColumn::Distance(knn.probe), false)), knn.count),
            (None, QueryOutput::Hits(HitListOptions { offset, count, .. })) => {
                let sort = self.sort.clone().or(Some((ResultColumn::Score, true)));
                (sort, if *count == 0 { 0 } else { offset + count })
            }
            (None, QueryOutput::Rows(_)) => self.limit.clone().unwrap_or((None, PAGE_ROWS)),
        };
        match sort {
            Some((column, descends)) => (Some(column), SortDirection::by_rank(descends), count),
            None => (None, SortDirection::Stored, count),
        }
    }

    pub(crate) fn shows_scores(&self) -> bool {
        matches!(&self.output, QueryOutput::Hits(listing) if listing.has_scores)
    }

    /// Whether a score is shown, or decides the order.
    pub(crate) fn needs_scores(&self) -> bool {
        let (ranked, _, count) = self.selection();
        let columns = self.columns.iter().map(|it| &it.1).chain(&ranked);
        let mut columns = columns.chain(self.sort.as_ref().map(|it| &it.0));
        let has_scores =
            self.shows_scores() || columns.any(|column| matches!(column, ResultColumn::Score));
        has_scores && count > 0
    }

    /// Whether its scores depend on how many documents have each term.
    pub fn needs_statistics(&self) -> bool {
        self.needs_scores()
            && !self.query.terms.is_empty()
            && matches!(self.scorer, Scorer::Bm25 | Scorer::TfIdf)
    }
}

impl CursorOptions {
    fn parse(args: &mut ArgParser<'_>) -> Result<CursorOptions> {
        let mut paging = CursorOptions {
            count: 1_000,
            idle_ms: IDLE_MAX_MS,
        };
        loop {
            if args.take("COUNT") {
                let count = args.number("COUNT")?;
                paging.count = if count > 0 { count } else { paging.count };
            } else if args.take("MAXIDLE") {
                paging.idle_ms = args.number::<u64>("MAXIDLE")?.clamp(1, IDLE_MAX_MS);
            } else {
                return Ok(paging);
            }
        }
    }
}
