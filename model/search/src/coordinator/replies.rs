//! The replies to searches and aggregations, which differ between RESP2 and RESP3 in their shape.

use crate::document::user_key;
use crate::plan::HitListOptions;
use crate::value::{ResultValue, Row};
use crate::wire::Hit;
use bytes::Bytes;
use rangekv_model_redis::codec::Protocol;
use rangekv_model_redis::reply::ReplyWriter;

/// `write` adds the `count` results. Each takes so many elements in RESP2.
fn results(
    protocol: Protocol,
    total: u64,
    (count, elements_each): (usize, usize),
    write: impl FnOnce(&mut ReplyWriter),
) -> Bytes {
    let mut reply = ReplyWriter::new(protocol);
    if protocol == Protocol::Resp2 {
        write(reply.array(1 + count * elements_each).int(total as i64));
    } else {
        write(
            reply
                .map(5)
                .simple("attributes")
                .array(0)
                .simple("format")
                .simple("STRING")
                .simple("results")
                .array(count),
        );
        reply
            .simple("total_results")
            .int(total as i64)
            .simple("warning")
            .array(0);
    }
    reply.finish()
}

pub(super) fn hits(
    protocol: Protocol,
    listing: &HitListOptions,
    total: u64,
    hits: &[Hit],
) -> Bytes {
    let is_map = protocol == Protocol::Resp3;
    let parts = [
        ("id", true),
        ("score", listing.has_scores),
        ("sortkey", listing.has_sort_keys),
        ("extra_attributes", listing.has_content),
    ];
    let count = parts.iter().filter(|it| it.1).count();
    results(protocol, total, (hits.len(), count), |reply| {
        for hit in hits {
            let writers: [&dyn Fn(&mut ReplyWriter); 4] = [
                &|reply| _ = reply.bulk(&user_key(&hit.key)),
                &|reply| _ = reply.double(hit.score),
                &|reply| sort_key(hit.sort.value()).write(reply),
                &|reply| hit.row().write(reply),
            ];
            if is_map {
                reply.map(count + 1);
            }
            for ((name, _), write) in parts
                .iter()
                .zip(writers)
                .filter(|((_, is_shown), _)| *is_shown)
            {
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
    let mark: &[u8] = if matches!(value, ResultValue::Number(_)) {
        b"#"
    } else {
        b"$"
    };
    value.text().map_or(ResultValue::Null, |text| {
        ResultValue::Text([mark, &text].concat().into())
    })
}

pub(super) fn rows(protocol: Protocol, total: usize, rows: &[Row]) -> Bytes {
    results(protocol, total as u64, (rows.len(), 1), |reply| {
        for row in rows {
            if protocol == Protocol::Resp2 {
                row.write(reply);
            } else {
                row.write(reply.map(2).simple("extra_attributes"));
                reply.simple("values").array(0);
            }
        }
    })
}
