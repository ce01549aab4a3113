//! The HNSW graph of one field in one segment. It only proposes neighbours: the caller computes their distances again.

use super::bitset::Bitset;
use super::storage::{SegmentStorage, StorageReservation};
use crate::args::Result;
use crate::guard;
use crate::vector::{DistanceMetric, VectorField};
use std::sync::Arc;
use usearch::{IndexOptions, MetricKind, ScalarKind};

/// Searches at the same time. A further one is exact.
const SEARCHES_MAX: usize = 16;

/// About the steps to add a vector.
const ADD_STEPS: u64 = 2_000;

pub(super) struct HnswGraph {
    /// Its keys are the ids of the documents.
    index: usearch::Index,
    reservation: StorageReservation,
}

fn failure(why: impl std::fmt::Display) -> String {
    format!("ERR a graph can't be built: {why}")
}

impl HnswGraph {
    /// An empty graph, with the memory for so many bytes of vectors.
    pub fn new(
        field: &VectorField,
        vector_bytes: usize,
        storage: &Arc<SegmentStorage>,
    ) -> Result<HnswGraph> {
        let hnsw = field.hnsw.ok_or_else(|| failure("the field is FLAT"))?;
        let count = vector_bytes / 4 / field.dimensions;
        let mut reservation = StorageReservation::new(storage);
        // The library keeps a copy of each vector.
        reservation.add_memory(vector_bytes + count * (8 * hnsw.m + 64))?;
        let options = IndexOptions {
            dimensions: field.dimensions,
            // The vectors of `COSINE` have length 1.
            metric: if field.metric == DistanceMetric::L2 {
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
        let index = usearch::Index::new(&options).map_err(failure)?;
        index
            .reserve_capacity_and_threads(count.max(1), SEARCHES_MAX)
            .map_err(failure)?;
        Ok(HnswGraph { index, reservation })
    }

    /// About its memory.
    pub fn bytes(&self) -> usize {
        self.reservation.memory_bytes
    }

    /// Adds the vectors of a document.
    pub fn add(&self, id: u32, column: &[u8]) -> Result<()> {
        let (elements, _) = column.as_chunks::<4>();
        for vector in elements.chunks_exact(self.index.dimensions()) {
            guard::spend(ADD_STEPS);
            let vector = Vec::from_iter(vector.iter().copied().map(f32::from_le_bytes));
            self.index.add(id.into(), &vector[..]).map_err(failure)?;
        }
        Ok(())
    }

    /// The ids of up to `count` documents of `within` that are near `vector`. They may repeat.
    pub fn search(&self, vector: &[f32], count: usize, within: &Bitset) -> Option<Vec<u64>> {
        let is_within = |id: u64| within.contains(id as u32);
        let found = self.index.filtered_search(vector, count, is_within);
        Some(found.ok()?.keys)
    }
}
