//! The reply to `FT.INFO`. It has Redis's order, because node-redis 4 reads it by position.

use crate::args::Result;
use crate::schema::{FieldKind, Schema, SchemaField};
use crate::tokenizer::default_stop_words;
use crate::vector::METRICS;
use crate::wire::{Entry, Statistics};
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::reply::ReplyWriter;

/// Redis's metrics about structures that RangeKV does not have. Each is a null.
const FOREIGN: &str = "max_doc_id num_terms num_records inverted_sz_mb vector_index_sz_mb total_inverted_index_blocks offset_vectors_sz_mb \
    doc_table_size_mb sortable_values_size_mb key_table_size_mb records_per_doc_avg bytes_per_record_avg offsets_per_term_avg \
    offset_bits_per_record_avg";

/// The cursors of one node.
#[derive(Clone, Copy)]
pub struct CursorCounts {
    /// Of all indexes.
    pub all: usize,
    /// Of the index that is described.
    pub own: usize,
    /// The most that one user may have.
    pub max: usize,
}

enum InfoValue {
    Null,
    Text(Vec<u8>),
    Whole(u64),
    Number(f64),
    List(Vec<InfoValue>),
    Map(Vec<(&'static str, InfoValue)>),
    /// A map with flags. In RESP2 they follow its pairs.
    Flagged(Vec<(&'static str, InfoValue)>, Vec<&'static str>),
}

use InfoValue::{List, Map, Null, Number, Whole};

fn text(text: impl AsRef<[u8]>) -> InfoValue {
    InfoValue::Text(text.as_ref().to_vec())
}

fn texts(all: &[impl AsRef<[u8]>]) -> InfoValue {
    List(all.iter().map(text).collect())
}

impl InfoValue {
    fn write(&self, protocol: RespVersion, reply: &mut ReplyWriter) {
        let write_pairs = |pairs: &[(&str, InfoValue)], reply: &mut ReplyWriter| {
            for (name, it) in pairs {
                it.write(protocol, reply.simple(name));
            }
        };
        match self {
            Null => _ = reply.nil(),
            InfoValue::Text(text) => _ = reply.bulk(text),
            Whole(number) => _ = reply.int(*number as i64),
            Number(number) => _ = reply.double(*number),
            List(elements) => {
                reply.array(elements.len());
                elements.iter().for_each(|it| it.write(protocol, reply));
            }
            Map(pairs) => write_pairs(pairs, reply.map(pairs.len())),
            InfoValue::Flagged(pairs, flags) => {
                if protocol == RespVersion::Resp2 {
                    write_pairs(pairs, reply.array(2 * pairs.len() + flags.len()));
                } else {
                    write_pairs(pairs, reply.map(pairs.len() + 1));
                    reply.simple("flags").array(flags.len());
                }
                flags.iter().for_each(|flag| _ = reply.simple(flag));
            }
        }
    }
}

fn attribute(field: &SchemaField) -> InfoValue {
    let mut pairs = vec![
        ("identifier", text(&field.location.text)),
        ("attribute", text(&field.name)),
        ("type", text(field.kind.name())),
    ];
    match &field.kind {
        FieldKind::Tag { separator } => pairs.push(("SEPARATOR", text(separator.as_slice()))),
        FieldKind::Text { weight } => pairs.push(("WEIGHT", Number(*weight))),
        FieldKind::Numeric | FieldKind::Geo => {}
        FieldKind::Vector(vector) => {
            pairs.push(("algorithm", text(vector.hnsw.map_or("FLAT", |_| "HNSW"))));
            pairs.push(("data_type", text(vector.element.0)));
            pairs.push(("dim", Whole(vector.dimensions as u64)));
            let metric = METRICS.iter().find(|it| it.1 == vector.metric);
            pairs.extend(metric.map(|it| ("distance_metric", text(it.0))));
            if let Some(hnsw) = vector.hnsw {
                pairs.push(("M", Whole(hnsw.m as u64)));
                pairs.push(("ef_construction", Whole(hnsw.ef_construction as u64)));
            }
        }
    }
    InfoValue::Flagged(pairs, field.flags.clone())
}

/// The reply to `FT.INFO`. `statistics` are those of all ranges.
pub fn info(
    protocol: RespVersion,
    entry: &Entry,
    statistics: &Statistics,
    cursors: CursorCounts,
) -> Result<Bytes> {
    let schema = Schema::parse(&entry.definition)?;
    let key_type = if schema.is_json { "JSON" } else { "HASH" };
    let prefixes = texts(&schema.prefixes);
    let mut definition = vec![("key_type", text(key_type)), ("prefixes", prefixes)];
    if let Some((typed, _)) = &schema.filter {
        definition.push(("filter", text(typed)));
    }
    if schema.language.name() != "english" {
        definition.push(("default_language", text(schema.language.name())));
    }
    definition.push(("default_score", Number(schema.score)));
    if let Some(location) = &schema.score_field {
        definition.push(("score_field", text(&location.text)));
    }
    let (error, key) = match statistics.failures {
        0 => (text("N/A"), text("N/A")),
        _ => (text(&statistics.failure), text(&statistics.failed_key)),
    };
    let errors = vec![
        ("indexing failures", Whole(statistics.failures)),
        ("last indexing error", error),
        ("last indexing error key", key),
    ];
    let attributes = schema.fields.iter().map(attribute).collect();
    let mut all = vec![
        ("index_name", text(&entry.name)),
        ("index_options", texts(&schema.hints)),
        ("index_definition", Map(definition)),
        ("attributes", List(attributes)),
        ("num_docs", Whole(statistics.documents)),
    ];
    all.extend(FOREIGN.split_whitespace().map(|name| (name, Null)));
    all.extend([
        ("hash_indexing_failures", Whole(statistics.failures)),
        // Each range has answered with all its documents.
        ("indexing", Whole(0)),
        ("percent_indexed", Number(1.0)),
        ("gc_stats", Map(Vec::new())),
        ("cursor_stats", cursor_stats(cursors)),
    ]);
    if schema.stop_words != default_stop_words() {
        let mut words = Vec::from_iter(&schema.stop_words);
        words.sort_unstable();
        all.push(("stopwords_list", texts(&words)));
    }
    let memory_mb = statistics.memory_bytes as f64 / f64::from(1 << 20);
    all.extend([
        ("total_index_memory_sz_mb", Number(memory_mb)),
        ("docs_in_graphs", Whole(statistics.documents_in_graphs)),
        ("ranges_without_memory", Whole(statistics.scanned_ranges)),
        ("Index Errors", Map(errors)),
    ]);
    let mut reply = ReplyWriter::new(protocol);
    Map(all).write(protocol, &mut reply);
    Ok(reply.finish())
}

/// Of this node. A cursor is idle except during the command that reads it. go-redis reads these metrics by their places.
fn cursor_stats(CursorCounts { all, own, max }: CursorCounts) -> InfoValue {
    let metrics = [
        ("global_idle", all),
        ("global_total", all),
        ("index_capacity", max),
        ("index_total", own),
    ];
    let pairs = metrics.map(|(name, count)| (name, Whole(count as u64)));
    Map(pairs.into())
}
