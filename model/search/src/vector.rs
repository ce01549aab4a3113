//! Fields of vectors: their options, their formats and their distances. All arithmetic is in floats of 32 bits.

use crate::args::{self, Result, number, quoted, upper};
use bytes::Bytes;
use wide::f32x8;

const DIMENSIONS_MAX: usize = 32_768;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DistanceMetric {
    /// The square of the Euclidean distance.
    L2,
    /// 1 minus the inner product.
    InnerProduct,
    /// The same, of vectors of length 1.
    Cosine,
}

pub(crate) const METRICS: [(&str, DistanceMetric); 3] = [
    ("L2", DistanceMetric::L2),
    ("IP", DistanceMetric::InnerProduct),
    ("COSINE", DistanceMetric::Cosine),
];

/// A type of the numbers in a blob: its name, its bytes, and how it is read. Blobs are little-endian.
type VectorElementType = (&'static str, usize, fn(&[u8]) -> f32);

const ELEMENTS: [VectorElementType; 6] = [
    ("FLOAT32", 4, |b| {
        f32::from_le_bytes([b[0], b[1], b[2], b[3]])
    }),
    ("FLOAT64", 8, |b| {
        f64::from_le_bytes(b.try_into().expect("it has 8 bytes")) as f32
    }),
    ("FLOAT16", 2, |b| {
        half::f16::from_le_bytes([b[0], b[1]]).to_f32()
    }),
    ("BFLOAT16", 2, |b| {
        half::bf16::from_le_bytes([b[0], b[1]]).to_f32()
    }),
    ("INT8", 1, |b| (b[0] as i8).into()),
    ("UINT8", 1, |b| b[0].into()),
];

/// The parameters of a graph, under the names of the paper (Malkov and Yashunin, 2016).
#[derive(Clone, Copy, Debug)]
pub(crate) struct HnswParameters {
    pub m: usize,
    pub ef_construction: usize,
    pub ef_runtime: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct VectorField {
    pub element: VectorElementType,
    pub dimensions: usize,
    pub metric: DistanceMetric,
    /// `None` = `FLAT`.
    pub hnsw: Option<HnswParameters>,
}

impl VectorField {
    /// `attributes` are names, each followed by its value.
    pub fn parse(algorithm: &[u8], attributes: &[Bytes]) -> Result<VectorField> {
        let bad = |why: String| args::bad("vector similarity", &why);
        let mut hnsw = match &upper(algorithm)[..] {
            "FLAT" => None,
            "HNSW" => Some(HnswParameters {
                m: 16,
                ef_construction: 200,
                ef_runtime: 10,
            }),
            _ => {
                let name = quoted(algorithm);
                return Err(bad(format!(
                    "the algorithm {name} is neither FLAT nor HNSW"
                )));
            }
        };
        let (mut element, mut dimensions, mut metric) = (None, None, None);
        for pair in attributes.chunks(2) {
            let [name, value] = pair else {
                return Err(bad(format!("{} has no value", quoted(&pair[0]))));
            };
            let (option, word) = (upper(name), upper(value));
            let wrong = || bad(format!("{option} can't be {}", quoted(value)));
            let within = |least: usize, most: usize| {
                Some(number(value, &option)?)
                    .filter(|it| (least..=most).contains(it))
                    .ok_or_else(wrong)
            };
            match (&option[..], &mut hnsw) {
                ("TYPE", _) => {
                    element = Some(*ELEMENTS.iter().find(|it| it.0 == word).ok_or_else(wrong)?)
                }
                ("DIM", _) => dimensions = Some(within(1, DIMENSIONS_MAX)?),
                ("DISTANCE_METRIC", _) => {
                    metric = Some(METRICS.iter().find(|it| it.0 == word).ok_or_else(wrong)?.1)
                }
                ("M", Some(hnsw)) => hnsw.m = within(2, 512)?,
                ("EF_CONSTRUCTION", Some(hnsw)) => hnsw.ef_construction = within(1, 100_000)?,
                ("EF_RUNTIME", Some(hnsw)) => hnsw.ef_runtime = within(1, 100_000)?,
                // They tune Redis's allocations and its approximate ranges. Ranges are exact here.
                ("INITIAL_CAP" | "BLOCK_SIZE", _) | ("EPSILON", Some(_)) => {
                    _ = number::<f64>(value, &option)?
                }
                _ => {
                    let (name, algorithm) = (quoted(name), upper(algorithm));
                    return Err(bad(format!("{name} is no attribute of {algorithm}")));
                }
            }
        }
        let missing = |name| {
            format!(
                "ERR Missing mandatory parameter: cannot create {} index without specifying {name} argument",
                upper(algorithm)
            )
        };
        Ok(VectorField {
            element: element.ok_or_else(|| missing("TYPE"))?,
            dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
            metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
            hnsw,
        })
    }

    /// The vector in a blob, ready for [`distance`](Self::distance). The error says what is wrong.
    pub fn read(&self, blob: &[u8]) -> Result<Vec<f32>> {
        let (_, bytes, read) = self.element;
        if blob.len() != bytes * self.dimensions {
            return Err(format!(
                "vector blob size ({}) does not match index's expected size ({})",
                blob.len(),
                bytes * self.dimensions
            ));
        }
        self.prepare(blob.chunks_exact(bytes).map(read).collect())
    }

    /// As [`read`](Self::read), for numbers.
    pub fn prepare(&self, mut vector: Vec<f32>) -> Result<Vec<f32>> {
        if vector.len() != self.dimensions {
            let (has, wanted) = (vector.len(), self.dimensions);
            return Err(format!("vector has {has} dimensions instead of {wanted}"));
        }
        if let Some(wrong) = vector.iter().find(|it| !it.is_finite()) {
            return Err(format!("vector has the element '{wrong}'"));
        }
        if self.metric == DistanceMetric::Cosine {
            let squares: f64 = vector.iter().map(|it| f64::from(*it).powi(2)).sum();
            let length = squares.sqrt().max(f64::MIN_POSITIVE);
            for element in &mut vector {
                *element = (f64::from(*element) / length) as f32;
            }
        }
        Ok(vector)
    }

    /// The distance from `query` to the nearest of `vectors`, which follow each other as little-endian floats.
    pub fn distance(&self, query: &[f32], vectors: &[[u8; 4]]) -> f64 {
        let vectors = vectors.chunks_exact(self.dimensions);
        let distances = vectors.map(|vector| match self.metric {
            DistanceMetric::L2 => sum(query, vector, |a, b| (a - b) * (a - b)),
            DistanceMetric::InnerProduct => 1.0 - sum(query, vector, |a, b| a * b),
            // Rounding may make it negative.
            DistanceMetric::Cosine => (1.0 - sum(query, vector, |a, b| a * b)).max(0.0),
        });
        distances.fold(f32::INFINITY, f32::min).into()
    }
}

/// The sum of `term` over all pairs of elements. `term` is 0 for two zeros.
#[inline]
fn sum(a: &[f32], b: &[[u8; 4]], term: impl Fn(f32x8, f32x8) -> f32x8) -> f32 {
    // Four sums, so that an addition need not wait for the one before.
    let ((blocks, rest), (other_blocks, other_rest)) = (a.as_chunks::<32>(), b.as_chunks::<32>());
    let mut sums = [f32x8::ZERO; 4];
    for (a, b) in blocks.iter().zip(other_blocks) {
        let (a, b) = (a.as_chunks::<8>().0, b.as_chunks::<8>().0);
        for ((sum, a), b) in sums.iter_mut().zip(a).zip(b) {
            *sum += term((*a).into(), b.map(f32::from_le_bytes).into());
        }
    }
    for (a, b) in rest.chunks(8).zip(other_rest.chunks(8)) {
        let a: [f32; 8] = std::array::from_fn(|at| a.get(at).copied().unwrap_or(0.0));
        let b: [f32; 8] =
            std::array::from_fn(|at| b.get(at).copied().map_or(0.0, f32::from_le_bytes));
        sums[0] += term(a.into(), b.into());
    }
    (sums[0] + sums[1] + sums[2] + sums[3]).reduce_add()
}
