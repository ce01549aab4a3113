//! One page of a `SELECT`: a `Query` for each of its spans, or else a `Scan`.
//!
//! The ranges evaluate the `WHERE` as a filter. But the filter of a `Query` may not name keys, so the gateway evaluates
//! the clauses that do.
//!
//! A `NextToken` holds the number of a span, the last key read in it, and a digest of the statement. No node remembers
//! anything, so any node continues.

use super::spans::{self, SortKeySpan};
use super::statement::{SelectList, Statement, StatementAction, WhereClause};
use super::to_expressions::ExpressionWriter;
use super::{Result, add_capacity, invalid, pass_on, response_of};
use crate::api::{items, pages};
use crate::backend::Backend;
use crate::request::RequestParams;
use crate::{indexes, json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rangekv_model_dynamo::expr::condition::holds;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::schema::KeySchema;
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;

/// Most requests for one page. It is more than a statement has spans.
const REQUESTS_MAX: usize = 100;

/// The plan for reading a `SELECT`.
struct SelectPlan<'a> {
    statement: &'a Statement,
    columns: &'a SelectList,
    /// The keys of the table, or of the index.
    schema: KeySchema,
    /// In the order of the answer. A scan is the only read of its plan, and has no span.
    reads: Vec<Option<SortKeySpan>>,
    descending: bool,
    at_gateway: Vec<&'a WhereClause>,
    in_ranges: Vec<&'a WhereClause>,
}

/// The position at which a page begins.
#[derive(Default)]
struct SelectPageToken {
    /// An index of [`SelectPlan::reads`].
    read: usize,
    /// `ExclusiveStartKey`, or null.
    after: Json,
}

/// The response to a `SELECT`. `limit` is the most items to look at.
pub async fn page<B: Backend>(
    backend: &B,
    statement: &Statement,
    request: &RequestParams<'_>,
    limit: Option<i64>,
) -> Result<Json> {
    let plan = SelectPlan::of(statement, schema(backend, statement, request).await?)?;
    let mut position = SelectPageToken::of(request)?;
    let mut items_left = limit.unwrap_or(i32::MAX.into());
    let (mut response, mut rows, mut bytes) = (json!({}), Vec::new(), 0);
    for _ in 0..REQUESTS_MAX {
        let Some(span) = plan.reads.get(position.read) else {
            break;
        };
        let mut read = plan.request(span.as_ref())?;
        read["Limit"] = items_left.into();
        read["ExclusiveStartKey"] = position.after.take();
        let passed = ["ConsistentRead", "ReturnConsumedCapacity"];
        pass_on(request, &passed, &mut read);
        let body = match span {
            Some(_) => pages::query(backend, RequestParams::of(&read)?).await?,
            None => pages::scan(backend, RequestParams::of(&read)?).await?,
        };
        let mut found = response_of(&body)?;
        let outside = plan.add_rows(span.as_ref(), &mut found["Items"], &mut rows)?;
        add_capacity(&mut response, &found["ConsumedCapacity"]);
        items_left -= json::integer(&found["ScannedCount"])? - outside;
        bytes += body.len();

        let is_point = matches!(span, Some(span) if span.is_point(&plan.schema));
        if is_point && statement.index.is_none() || found["LastEvaluatedKey"].is_null() {
            position.read += 1;
        } else {
            position.after = found["LastEvaluatedKey"].take();
        }
        let is_full = !position.after.is_null() && outside == 0;
        if is_full || items_left == 0 || bytes >= pages::PAGE_BYTES_MAX as usize {
            break;
        }
    }
    response["Items"] = rows.into();
    if position.read < plan.reads.len() {
        response["NextToken"] = position.token(request).into();
    }
    if !position.after.is_null() {
        response["LastEvaluatedKey"] = position.after;
    }
    Ok(response)
}

/// The keys of the table or index that `statement` reads.
async fn schema<B: Backend>(
    backend: &B,
    statement: &Statement,
    request: &RequestParams<'_>,
) -> Result<KeySchema> {
    let (mut record, table) = items::usable(backend, &statement.table).await?;
    let Some(name) = &statement.index else {
        return Ok(table.schema);
    };
    let found = indexes::read::find(backend, &mut record, name).await?;
    if request.flag("ConsistentRead")? && !found.local {
        return invalid("Strongly consistent read is not supported on Global Secondary Indexes");
    }
    let index = indexes::model(&found)?;
    let ([partition], [] | [_]) = (&index.partition[..], &index.sort[..]) else {
        return invalid(format!(
            "PartiQL does not support indexes with multi-attribute keys. Read {name} with Query or Scan"
        ));
    };
    // A clause that the gateway evaluates would not be checked by the Query.
    if spans::is_keyed(&statement.clauses, &partition.name) {
        for clause in &statement.clauses {
            indexes::read::check_filter(&index, &table.schema, &clause.condition)?;
        }
    }
    Ok(KeySchema {
        partition: partition.clone(),
        sort: index.sort.first().cloned(),
    })
}

impl<'a> SelectPlan<'a> {
    fn of(statement: &'a Statement, schema: KeySchema) -> Result<SelectPlan<'a>> {
        let StatementAction::Select { columns, order } = &statement.action else {
            return invalid("Only a SELECT has pages");
        };
        let mut spans = spans::of(&statement.clauses, &schema)?;
        let descending = match &mut spans {
            _ if order.is_empty() => false,
            Some(spans) => sort(spans, order, &schema)?,
            None => {
                let wanted = match statement.clauses[..] {
                    [] => "WHERE clause in the statement",
                    _ => "at least one non-optional hash key condition in WHERE clause",
                };
                return invalid(format!("Must have {wanted} when using ORDER BY clause."));
            }
        };
        let is_key = |name: &&str| schema.find(name).is_some();
        let at_gateway = |it: &&WhereClause| spans.is_some() && it.attributes().iter().any(is_key);
        let (at_gateway, in_ranges) = statement.clauses.iter().partition(at_gateway);
        let reads = spans.map_or(vec![None], |spans| spans.into_iter().map(Some).collect());
        Ok(SelectPlan {
            statement,
            columns,
            schema,
            reads,
            descending,
            at_gateway,
            in_ranges,
        })
    }

    /// The `Query` of a span, or the `Scan`.
    fn request(&self, span: Option<&SortKeySpan>) -> Result<Json> {
        let mut request =
            json!({ "TableName": self.statement.table, "IndexName": self.statement.index });
        let mut writer = ExpressionWriter::default();
        if let Some(span) = span {
            request["KeyConditionExpression"] =
                span.key_condition(&self.schema, &mut writer).into();
            request["ScanIndexForward"] = (!self.descending).into();
        }
        if !self.in_ranges.is_empty() {
            request["FilterExpression"] = writer.all(&self.in_ranges)?.into();
        }
        // Whole attributes are fetched, because a projection would renumber the elements of lists.
        let mut needed: BTreeSet<&str> =
            self.columns.paths().map(|path| &*path.attribute).collect();
        if !needed.is_empty() {
            needed.extend(self.at_gateway.iter().flat_map(|it| it.attributes()));
            let names: Vec<String> = needed.iter().map(|name| writer.name(name)).collect();
            request["ProjectionExpression"] = names.join(",").into();
        }
        writer.finish(&mut request);
        Ok(request)
    }

    /// Moves the wanted `items` to `rows`. Returns how many lay outside the span: these don't count against `Limit`.
    fn add_rows(
        &self,
        span: Option<&SortKeySpan>,
        items: &mut Json,
        rows: &mut Vec<Json>,
    ) -> Result<i64> {
        let mut outside = 0;
        for found in items.as_array_mut().into_iter().flatten() {
            if let Some(span) = span {
                let item = json::stored_item(found)?;
                if !span.contains(&self.schema, &item) {
                    outside += 1;
                    continue;
                }
                if !self.at_gateway.iter().all(|it| holds(&it.condition, &item)) {
                    continue;
                }
            }
            rows.push(self.columns.row(found.take())?);
        }
        Ok(outside)
    }
}

/// Puts `spans` in the order of `ORDER BY`. Returns whether sort keys descend.
fn sort(spans: &mut [SortKeySpan], order: &[(String, bool)], schema: &KeySchema) -> Result<bool> {
    if let Some((name, _)) = order.iter().find(|(name, _)| schema.find(name).is_none()) {
        return invalid(format!(
            "Attribute {name} in ORDER BY clause must be part of the primary key"
        ));
    }
    let by_sort_key = order
        .iter()
        .find(|(name, _)| *name != schema.partition.name);
    let descending = by_sort_key.is_some_and(|(_, descending)| *descending);
    if descending {
        spans.reverse();
    }
    let has_one_partition = spans.iter().all(|it| it.partition == spans[0].partition);
    match order.first().filter(|it| it.0 == schema.partition.name) {
        Some((_, false)) => spans.sort_by(|a, b| a.partition.cmp(&b.partition)),
        Some((_, true)) => spans.sort_by(|a, b| b.partition.cmp(&a.partition)),
        None if has_one_partition => {}
        None => {
            return invalid(
                "Must have hash key in ORDER BY clause when more than one hash key condition specified in WHERE clause.",
            );
        }
    }
    Ok(descending)
}

impl SelectPageToken {
    fn of(request: &RequestParams<'_>) -> Result<SelectPageToken> {
        let Some(token) = request.text("NextToken")? else {
            return Ok(SelectPageToken::default());
        };
        let bytes = BASE64.decode(token).unwrap_or_default();
        match serde_json::from_slice::<(String, usize, Json)>(&bytes) {
            Ok((made_for, read, after)) if made_for == digest(request) => {
                Ok(SelectPageToken { read, after })
            }
            Ok(_) => invalid("NextToken does not match request"),
            Err(_) => invalid("Invalid NextToken"),
        }
    }

    fn token(&self, request: &RequestParams<'_>) -> String {
        BASE64.encode(json!([digest(request), self.read, self.after]).to_string())
    }
}

fn digest(request: &RequestParams<'_>) -> String {
    let asked = json!([request.get("Statement"), request.get("Parameters")]);
    format!("{:x}", keys::digest(asked.to_string().as_bytes()))
}
