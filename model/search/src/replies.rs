//! The replies to the commands that read. Those of searches and aggregations differ between RESP2 and RESP3 in their shape.

use crate::args::Result;
use crate::document::user_key;
use crate::plan::{HitListOptions, QueryPlan};
use crate::schema::Schema;
use crate::top_k::SortDirection;
use crate::value::{ResultRow, ResultValue};
use crate::wire::Response;
use crate::{query, range_evaluator};
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::reply::ReplyWriter;

pub use crate::info::{CursorCounts, info};

/// The reply to the `FT.EXPLAIN` in `args`, for the index with this `definition`.
pub fn explain(protocol: RespVersion, args: &[Bytes], definition: &[Bytes]) -> Result<Bytes> {
    let schema = Schema::parse(definition)?;
    let plan = range_evaluator::plan(args, &schema)?;
    let mut reply = ReplyWriter::new(protocol);
    reply.bulk(query::explain(&plan.query, &schema).as_bytes());
    Ok(reply.finish())
}

/// `write` adds the `count` results. Each takes so many elements in RESP2.
fn results(
    protocol: RespVersion,
    total: u64,
    (count, elements_each): (usize, usize),
    write: impl FnOnce(&mut ReplyWriter),
) -> Bytes {
    let mut reply = ReplyWriter::new(protocol);
    if protocol == RespVersion::Resp2 {
        write(reply.array(1 + count * elements_each).int(total as i64));
    } else {
        reply.map(5).simple("attributes").array(0);
        reply.simple("format").simple("STRING");
        write(reply.simple("results").array(count));
        reply.simple("total_results").int(total as i64);
        reply.simple("warning").array(0);
    }
    reply.finish()
}

/// The reply to an `FT.SEARCH`. `found` has the first hits of all ranges, in their order.
pub fn hits(
    protocol: RespVersion,
    plan: &QueryPlan,
    listing: &HitListOptions,
    found: Response,
) -> Bytes {
    let (mut total, mut hits) = (found.total, found.hits);
    if plan.is_knn() {
        total = hits.len() as u64;
        if let Some((_, is_descending)) = plan.sort {
            let direction = SortDirection::by_rank(is_descending);
            hits.sort_by(|a, b| {
                direction.compare((&a.sort.value(), &a.key), (&b.sort.value(), &b.key))
            });
        }
    }
    hits.truncate(listing.offset + listing.count);
    hits.drain(..listing.offset.min(hits.len()));
    plan.highlight(&mut hits);

    let is_map = protocol == RespVersion::Resp3;
    let parts = [
        ("id", true),
        ("score", listing.has_scores),
        ("sortkey", listing.has_sort_keys),
        ("extra_attributes", listing.has_content),
    ];
    let count = parts.iter().filter(|it| it.1).count();
    results(protocol, total, (hits.len(), count), |reply| {
        for hit in &hits {
            let writers: [&dyn Fn(&mut ReplyWriter); 4] = [
                &|reply| _ = reply.bulk(&user_key(&hit.key)),
                &|reply| _ = reply.double(hit.score),
                &|reply| sort_key(hit.sort.value()).write(reply),
                &|reply| hit.row().write(reply),
            ];
            if is_map {
                reply.map(count + 1);
            }
            let writers = parts.iter().zip(writers);
            for ((name, _), write) in writers.filter(|((_, is_shown), _)| *is_shown) {
                write(if is_map { reply.simple(name) } else { reply });
            }
            if is_map {
                reply.simple("values").array(0);
            }
        }
    })
}

/// A number behind `#`, or a text behind `$`.
fn sort_key(value: ResultValue) -> ResultValue {
    let is_number = matches!(value, ResultValue::Number(_));
    let mark: &[u8] = if is_number { b"#" } else { b"$" };
    value.text().map_or(ResultValue::Null, |text| {
        ResultValue::Text([mark, &text].concat().into())
    })
}

/// The reply to an `FT.AGGREGATE`, or a page of its cursor.
pub fn rows(protocol: RespVersion, total: usize, rows: &[ResultRow]) -> Bytes {
    results(protocol, total as u64, (rows.len(), 1), |reply| {
        for row in rows {
            if protocol == RespVersion::Resp2 {
                row.write(reply);
            } else {
                row.write(reply.map(2).simple("extra_attributes"));
                reply.simple("values").array(0);
            }
        }
    })
}
