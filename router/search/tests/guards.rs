//! Short inputs that ask for much work, and long ones that ask for little.

use crate::cluster::Cluster;
use std::mem::take;

fn with_a_long_field() -> Cluster {
    let mut cluster = Cluster::new(1 << 30);
    cluster.work_bytes_max = 32 << 20;
    cluster.run(&format!("HSET h n 1 f {}", "x".repeat(1 << 20)));
    cluster.run("FT.CREATE i SCHEMA n NUMERIC");
    cluster
}

fn list(name: &str, parts: usize) -> String {
    let parts = String::from_iter((0..parts).map(|it| format!("{it},")));
    format!("APPLY split('{parts}') AS {name}")
}

#[test]
fn whatever_grows_at_the_coordinator_draws_from_its_memory() {
    let cluster = with_a_long_field();
    let lists = [list("a", 100), list("b", 100), list("c", 10_000)].join(" ");
    let copies = String::from_iter((0..300).map(|it| format!("APPLY @f AS a{it} ")));
    for steps in [
        format!("{lists} GROUPBY 2 @a @b REDUCE FIRST_VALUE 1 @c"),
        format!("{lists} GROUPBY 2 @a @b REDUCE TOLIST 1 @c"),
        format!("{lists} GROUPBY 6 @c @c @c @c @c @c"),
        "APPLY format('%s%s',@f,@f) AS f ".repeat(40),
        format!("{copies} WITHCURSOR"),
        copies,
    ] {
        let reply = cluster.run(&format!("FT.AGGREGATE i * LOAD 1 f {steps}"));
        assert!(reply.starts_with("-OOM"), "{reply:.100}");
    }
}

#[test]
fn a_large_command_is_served_if_it_fits() {
    let cluster = with_a_long_field();
    let (parts, filters) = (list("a", 20_000), "FILTER 1 ".repeat(6_000));
    let count = "GROUPBY 0 REDUCE COUNT 0 AS n";
    let reply = cluster.run(&format!("FT.AGGREGATE i * {filters} {parts} {count}"));
    assert_eq!(reply, "[1 [n 1]]");

    let words = "b ".repeat(5_000);
    cluster.run(&format!("HSET h t `{words}`"));
    cluster.run("FT.CREATE text SCHEMA t TEXT");
    assert_eq!(
        cluster.run(&format!(r#"FT.SEARCH text `"{words}"` LIMIT 0 0"#)),
        "[1]"
    );
}

#[test]
fn a_filter_may_name_a_long_field_often() {
    let cluster = Cluster::new(1 << 30);
    cluster.run(&format!("HSET h n 1 f {}", "x".repeat(50_000)));
    let filter = ["@f!='y'"; 60].join("&&");
    cluster.run(&format!("FT.CREATE i FILTER {filter} SCHEMA n NUMERIC"));
    assert_eq!(cluster.run("FT.SEARCH i * NOCONTENT"), "[1 h]");
}

#[test]
fn a_path_that_multiplies_its_matches_fails_only_its_document() {
    let (cluster, ten) = (Cluster::new(1 << 30), "[0,0,0,0,0,0,0,0,0,0]");
    cluster.run(&format!(
        r#"JSON.SET bad $ `[[[["{}"]]]]`"#,
        "ab ".repeat(4_000)
    ));
    cluster.run("JSON.SET good $ []");
    cluster.run(&format!(
        "FT.CREATE i ON JSON SCHEMA ${} AS t TEXT",
        ten.repeat(4)
    ));
    assert_eq!(cluster.run("FT.SEARCH i * NOCONTENT"), "[1 good]");
    assert!(cluster.run("FT.INFO i").contains("out of proportion"));

    cluster.run("FT.CREATE all ON JSON SCHEMA $.n NUMERIC");
    let reply = cluster.run("FT.SEARCH all * RETURN 1 $..[?@=~'((a{99}){99}){99}']");
    assert!(reply.ends_with("is too large"), "{reply}");
}

#[test]
fn the_ranges_apply_the_first_limit_of_an_aggregation() {
    let cluster = Cluster::new(1 << 30);
    cluster.run("FT.CREATE i SCHEMA n NUMERIC");
    for n in 0..200 {
        cluster.run(&format!("HSET {n}:d n {n} body content"));
    }
    let state = || cluster.store.0.lock();
    state().cuts = (1..16).map(|it| it * 1_024).collect();
    state().known_cuts = (1..16).map(|it| it * 1_024).collect();
    for steps in [
        "LIMIT 0 10",
        "APPLY @n*2 AS m LIMIT 7 3",
        "SORTBY 2 @n DESC",
        "SORTBY 1 @n MAX 10 FILTER @n>3 LIMIT 1 2",
    ] {
        // A filter keeps the limit at the coordinator.
        let expected = cluster.run(&format!("FT.AGGREGATE i * LOAD * FILTER 1 {steps}"));
        let counts = || {
            let it = &mut *state();
            [&mut it.requests, &mut it.contents].map(take)
        };
        counts();
        assert_eq!(
            cluster.run(&format!("FT.AGGREGATE i * LOAD * {steps}")),
            expected
        );
        assert_eq!(counts(), [1 + 3, 3 * 10], "{steps}");
    }
}
