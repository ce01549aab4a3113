//! Answers depend neither on how documents are spread over segments and ranges, nor on where the segments lie.

use crate::cluster::Cluster;
use rangekv_model_search::StoreIndexes;
use std::sync::Arc;

const QUERIES: [&str; 7] = [
    "walk|talks|w7",
    "@tag:{1} (walked|w8)",
    "%w123%",
    "%%wälkin%%",
    "\"walks talks\"",
    "w1* -@n:[100 150]",
    "~@tag:{2} @n:[(7 +inf]",
];

/// Writes documents, and replaces some of them. The shards are refreshed after every `batch` writes.
fn answers(cluster: &Cluster, batch: usize) -> [String; 7] {
    assert_eq!(
        cluster.run("FT.CREATE i SCHEMA t TEXT tag TAG n NUMERIC"),
        "OK"
    );
    for n in 0..500 {
        let words = ["walks ", "walking ", "talks walked "][n % 3].repeat(1 + n % 5);
        cluster.run(&format!(
            "HSET k{} t `{words} talks w{n}` tag {} n {n}",
            n % 400,
            n % 4
        ));
        if (n + 1) % batch == 0 {
            cluster.model.indexes.tick();
        }
    }
    QUERIES.map(|query| {
        cluster.run(&format!(
            "FT.SEARCH i `{query}` WITHSCORES NOCONTENT LIMIT 0 30 DIALECT 2"
        ))
    })
}

#[test]
fn scores_do_not_depend_on_segments_or_splits() {
    let whole = Cluster::new(usize::MAX / 2);
    whole.store.0.lock().cuts.clear();
    let expected = answers(&whole, 500);
    assert!(
        expected.iter().all(|it| it.starts_with('[') && it != "[0]"),
        "{expected:?}"
    );
    assert_eq!(answers(&Cluster::new(usize::MAX / 2), 7), expected);
    assert_eq!(answers(&Cluster::new(0), 500), expected);
}

#[test]
fn an_index_beyond_its_memory_lies_in_files_while_the_disk_has_space() {
    const MEMORY_BYTES: usize = 8 << 10;
    let expected = answers(&Cluster::new(usize::MAX / 2), 500);
    for has_space in [true, false] {
        let (mut cluster, directory) = (Cluster::new(0), tempfile::tempdir().unwrap());
        let indexes = Arc::new(StoreIndexes::new(
            Box::new(cluster.store.clone()),
            Some(directory.path().into()),
            MEMORY_BYTES,
        ));
        indexes.limit_disk(move |_| has_space);
        cluster.model.indexes = indexes.clone();
        assert_eq!(answers(&cluster, 250), expected);
        assert_eq!(indexes.disk_bytes() > MEMORY_BYTES, has_space);
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}
