//! What a search has left out because it had expired does not come back when the clock does (expired-means-removed).

use crate::cluster::Cluster;

/// With shards, and without memory for them.
const MEMORY_BYTES: [usize; 2] = [1 << 30, 0];

/// Documents `doc:0` and so on, which expire in 10 ms. The journal of the tests never settles `doc:17`.
fn expiring(memory_bytes: usize, count: usize) -> Cluster {
    let cluster = Cluster::new(memory_bytes);
    cluster.run("FT.CREATE i SCHEMA n NUMERIC t TAG");
    cluster.model.indexes.tick();
    for n in 0..count {
        cluster.run(&format!("HSET doc:{n} n {n} t red"));
        cluster.run(&format!("PEXPIRE doc:{n} 10"));
    }
    cluster
}

/// Runs a command 10 ms later, and then sets the clock back.
fn run_later(cluster: &Cluster, line: &str) -> String {
    cluster.store.0.lock().now_ms += 10;
    let reply = cluster.run(line);
    cluster.store.0.lock().now_ms -= 10;
    reply
}

fn count(cluster: &Cluster) -> String {
    cluster.run("FT.SEARCH i * LIMIT 0 0")
}

#[test]
fn a_query_removes_the_expired_documents_that_it_would_have_found() {
    for memory_bytes in MEMORY_BYTES {
        for (line, reply, left) in [
            ("FT.SEARCH i `@n:[10 209]`", "[0]", "[300]"),
            ("FT.SEARCH i * INKEYS 2 doc:3 doc:17", "[0]", "[498]"),
            ("FT.SEARCH i @t:{blue}", "[0]", "[500]"),
            ("FT.AGGREGATE i `@n:[0 99]` LOAD 1 @n", "[0]", "[400]"),
            ("FT.TAGVALS i t", "[]", "[0]"),
        ] {
            let cluster = expiring(memory_bytes, 500);
            assert_eq!(run_later(&cluster, line), reply, "{line}");
            assert_eq!(count(&cluster), left, "{line}");
        }
    }
}

#[test]
fn a_query_removes_expired_fields() {
    for memory_bytes in MEMORY_BYTES {
        let cluster = expiring(memory_bytes, 0);
        for key in ["doc:1", "doc:17"] {
            cluster.run(&format!("HSET {key} n 1 t red"));
            cluster.run(&format!("HPEXPIRE {key} 10 FIELDS 1 t"));
        }
        assert_eq!(run_later(&cluster, "FT.SEARCH i @t:{red}"), "[0]");
        assert_eq!(cluster.run("HGETALL doc:1"), "[n 1]");
        assert_eq!(cluster.run("HGETALL doc:17"), "[n 1]");
    }
}

#[test]
fn documents_that_expire_during_a_search_do_not_prolong_it() {
    let cluster = expiring(1 << 30, 0);
    for n in 1..=500 {
        cluster.run(&format!("HSET doc:{{a}}{n} n {n}"));
        cluster.run(&format!("PEXPIRE doc:{{a}}{n} {n}"));
    }
    {
        let mut store = cluster.store.0.lock();
        (store.requests, store.ms_per_request) = (0, 1);
        store.now_ms += 100;
    }
    let found: usize = count(&cluster).trim_matches(['[', ']']).parse().unwrap();
    assert!((380..=400).contains(&found), "{found}");
    let requests = cluster.store.0.lock().requests;
    assert!(requests < 20, "{requests}");
}

#[test]
fn a_search_removes_a_mass_expiry_in_several_rounds() {
    let cluster = expiring(1 << 30, 0);
    for n in 0..1_100 {
        cluster.run(&format!("HSET {{a}}{n:01000} n 1"));
        cluster.run(&format!("PEXPIRE {{a}}{n:01000} 10"));
    }
    assert_eq!(run_later(&cluster, "FT.SEARCH i *"), "[0]");
    assert_eq!(count(&cluster), "[0]");
}
