//! The parsers of search: schemas, queries and aggregations. No command may crash the process, and a shard must answer as a scan does.

use crate::search_cluster::{words, Cluster};
use bytes::Bytes;

const SETUP: [&str; 5] = [
    "FT.CREATE i SCHEMA t TEXT SORTABLE g TAG INDEXMISSING n NUMERIC p GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2",
    "HSET a t `red shoes and hats` g x,y n 1 p 13.4,52.5 v abcd",
    "HSET b t `a blue shoe` g y n -2.5 v dcba",
    "HSET c t hat n 1e3",
    r#"JSON.SET d $ {"t":"red","g":["x","z"],"n":[1,2],"v":[0.5]}"#,
];

/// The input is `CREATE`, `ALTER`, `SEARCH` or `AGGREGATE`, and the arguments behind the index, with tabs between them.
pub fn check(input: &[u8]) -> bool {
    let mut args = Vec::from_iter(
        input
            .split(|byte| *byte == b'\t')
            .map(Bytes::copy_from_slice),
    );
    // The session checks the number of arguments.
    let (name, index) = match (&args[0][..], args.len()) {
        (b"CREATE", 4..) => ("FT.CREATE", "new"),
        (b"ALTER", 5..) => ("FT.ALTER", "i"),
        (b"SEARCH", 2..) => ("FT.SEARCH", "i"),
        (b"AGGREGATE", 2..) => ("FT.AGGREGATE", "i"),
        _ => return false,
    };
    args.splice(..1, [name.into(), index.into()]);
    let [shard, scan] = [1 << 20, 0].map(|memory_bytes| {
        let cluster = Cluster::new(memory_bytes);
        for line in SETUP {
            assert!(!cluster.run(line).starts_with('-'), "{line}");
        }
        let all = words(&format!("FT.SEARCH {index} *"));
        (cluster.run_args(args.clone()), cluster.run_args(all))
    });
    assert_eq!(shard, scan);
    !shard.0.starts_with('-')
}
