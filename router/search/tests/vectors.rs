//! Graphs against exact search.

use crate::cluster::{Cluster, words};
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const DIMENSIONS: usize = 37;

fn blob(vector: &[f32]) -> Bytes {
    vector.iter().flat_map(|it| it.to_le_bytes()).collect()
}

fn dot(a: &[f32], b: &[f32]) -> f64 {
    a.iter()
        .zip(b)
        .map(|(a, b)| f64::from(*a) * f64::from(*b))
        .sum()
}

#[test]
fn exact_search_finds_the_nearest_and_a_graph_nearly_all_of_them() {
    type Distance = fn(&[f32], &[f32]) -> f64;
    let metrics: [(&str, Distance); 3] = [
        ("L2", |a, b| dot(a, a) + dot(b, b) - 2.0 * dot(a, b)),
        ("IP", |a, b| 1.0 - dot(a, b)),
        ("COSINE", |a, b| {
            1.0 - dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
        }),
    ];
    for (metric, distance) in metrics {
        let (cluster, mut random) = (Cluster::new(usize::MAX / 2), SmallRng::seed_from_u64(1));
        cluster.store.0.lock().cuts.clear();
        let mut vector =
            || Vec::from_iter((0..DIMENSIONS).map(|_| random.random_range(-1.0..1.0f32)));
        cluster.run(&format!("FT.CREATE i SCHEMA n NUMERIC v VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC {metric}"));
        let (mut all, queries) = (
            Vec::from_iter((0..2_400).map(|_| vector())),
            Vec::from_iter((0..20).map(|_| vector())),
        );
        let set = |n: usize, vector: &[f32]| {
            cluster.run_args(
                [
                    words(&format!("HSET {n} n {} v", n % 100)),
                    vec![blob(vector)],
                ]
                .concat(),
            )
        };
        all.iter()
            .enumerate()
            .for_each(|(n, vector)| drop(set(n, vector)));
        // Of the ten nearest among those whose `n` is below a bound: how many in a hundred are found.
        let recall = |all: &[Vec<f32>], below: usize| {
            let found = queries.iter().map(|query| {
                let mut nearest = Vec::from_iter(
                    (0..all.len())
                        .filter(|n| n % 100 < below)
                        .map(|n| (distance(query, &all[n]), n.to_string())),
                );
                nearest.sort_by(|a, b| a.0.total_cmp(&b.0));
                let line =
                    format!("FT.SEARCH i `@n:[0 ({below}]=>[KNN 10 @v $q]` NOCONTENT PARAMS 2 q");
                let reply = cluster.run_args([words(&line), vec![blob(query)]].concat());
                let keys = Vec::from_iter(reply.trim_matches(['[', ']']).split(' ').skip(1));
                nearest[..10]
                    .iter()
                    .filter(|it| keys.contains(&&it.1[..]))
                    .count()
            });
            found.sum::<usize>() * 10 / queries.len()
        };
        assert_eq!(recall(&all, 100), 100, "{metric}");
        assert!(cluster.run("FT.INFO i").contains("docs_in_graphs 0 "));
        cluster.model.indexes.build_graphs();
        assert!(cluster.run("FT.INFO i").contains("docs_in_graphs 2400 "));
        // The graph has the earlier vectors of these keys.
        for n in (0..all.len()).step_by(5) {
            all[n] = vector();
            set(n, &all[n]);
        }
        let recalls = [100, 30, 1].map(|below| recall(&all, below));
        assert!(
            recalls[0] >= 93 && recalls[1] >= 93 && recalls[2] == 100,
            "{metric}: {recalls:?}"
        );
    }
}
