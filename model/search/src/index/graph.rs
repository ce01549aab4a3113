//! The HNSW graph of one field in one segment. It only proposes neighbours: the caller computes their distances again.

use crate::document::{Document, Values};
use crate::vector::{Metric, VectorField};
use std::sync::Arc;
use usearch::{IndexOptions, MetricKind, ScalarKind};

/// Searches at the same time. A further one is exact.
const SEARCHES_MAX: usize = 16;

pub(crate) struct Graph {
    /// Its keys are the places of the documents.
    index: usearch::Index,
    /// Its memory.
    pub bytes: usize,
}

impl Graph {
    /// `None` if `goes_on` has said no, or there is no memory. A vector takes about a millisecond.
    pub fn build(
        documents: &[Arc<Document>],
        number: usize,
        field: &VectorField,
        goes_on: &dyn Fn() -> bool,
    ) -> Option<Graph> {
        let hnsw = field.hnsw?;
        let options = IndexOptions {
            dimensions: field.dimensions,
            // The vectors of `COSINE` have length 1.
            metric: if field.metric == Metric::L2 {
                MetricKind::L2sq
            } else {
                MetricKind::IP
            },
            quantization: ScalarKind::F32,
            connectivity: hnsw.m,
            expansion_add: hnsw.ef_construction,
            // A search widens it to the number of results.
            expansion_search: 1,
            multi: true,
        };
        let vectors = (0..).zip(documents).flat_map(|(place, document)| {
            let all = match document.field(number) {
                Values::Vectors(all) => &all[..],
                _ => &[],
            };
            all.chunks_exact(field.dimensions)
                .map(move |vector| (place, vector))
        });
        let index = usearch::Index::new(&options).ok()?;
        index
            .reserve_capacity_and_threads(vectors.clone().count().max(1), SEARCHES_MAX)
            .ok()?;
        for (place, vector) in vectors {
            index.add(place, vector).ok().filter(|()| goes_on())?;
        }
        Some(Graph {
            bytes: index.memory_usage(),
            index,
        })
    }

    /// The places of up to `count` documents near `vector` that `accepts` takes, each once. `accepts` must not unwind.
    pub fn search(
        &self,
        vector: &[f32],
        count: usize,
        accepts: impl Fn(usize) -> bool,
    ) -> Option<Vec<u32>> {
        let found = self
            .index
            .filtered_search(vector, count, |place| accepts(place as usize))
            .ok()?;
        let mut places = Vec::from_iter(found.keys.into_iter().map(|place| place as u32));
        places.sort_unstable();
        places.dedup();
        Some(places)
    }
}
