//! Search: schemas, documents, queries and aggregations. Nothing may panic, not even where a guard contains the panic, and a
//! shard must answer as a scan does.

use crate::search_cluster::Cluster;
use bytes::Bytes;
use rangekv_model::{memory, meter, time_budget};
use rangekv_model_redis::table::spec;
use std::cell::Cell;
use std::sync::{Arc, Once};

const SETUP: [&str; 5] = [
    "FT.CREATE i SCHEMA t TEXT SORTABLE g TAG INDEXMISSING n NUMERIC p GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2",
    "HSET a t `red shoes and hats` g x,y n 1 p 13.4,52.5 v abcd",
    "HSET b t `a blue shoe` g y n -2.5 v dcba",
    "HSET c t hat n 1e3",
    r#"JSON.SET d $ {"t":"red","g":["x","z"],"n":[1,2],"v":[0.5]}"#,
];
const WRITES: [&str; 6] = ["hset", "hdel", "del", "pexpire", "json.set", "json.merge"];

/// The memory budget of one piece of work. The fuzzer's own limit is larger, and finds allocations that are not counted.
const MADE_BYTES_MAX: u64 = 32 << 20;
/// The clock advances so much each time it is read. So slow work reaches its timeout early, and at the same step in each run.
const TICK_NS: u64 = 1_000_000;

thread_local! {
    /// `None` outside of [`check`], so that the clock stands still for other targets.
    static NOW_NS: Cell<Option<u64>> = const { Cell::new(None) };
    static WAS_REFUSED: Cell<bool> = const { Cell::new(false) };
    static CONTAINED_PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// The input has a command in each line, with tabs between its arguments. It is well-formed if the last one succeeds.
pub fn check(input: &[u8]) -> bool {
    static PREPARED: Once = Once::new();
    PREPARED.call_once(prepare_process);
    let panics = meter::panics();
    NOW_NS.set(Some(0));
    CONTAINED_PANIC.set(None);
    let is_well_formed = compare(input) == Some(true);
    NOW_NS.set(None);
    assert_eq!(meter::panics(), panics, "a guard has contained a panic");
    is_well_formed
}

/// `None` if a limit has ended a command. A shard and a scan differ in their cost, so they may differ from then on.
fn compare(input: &[u8]) -> Option<bool> {
    let [shard, scan] = [16 << 20, 0].map(|memory_bytes| {
        let mut cluster = Cluster::new(memory_bytes);
        cluster.work_bytes_max = MADE_BYTES_MAX;
        cluster
    });
    for line in SETUP {
        for cluster in [&shard, &scan] {
            assert!(!cluster.run(line).starts_with('-'), "{line}");
        }
    }
    let run = |line: &[u8]| -> Option<bool> {
        let args = line.split(|byte| *byte == b'\t');
        let args = Vec::from_iter(args.map(Bytes::copy_from_slice));
        // The session checks the number of arguments.
        let Some(spec) = spec::lookup(&args[0])
            .filter(|it| it.name.starts_with("ft.") || WRITES.contains(&it.name))
            .filter(|it| it.accepts(args.len()))
        else {
            return Some(false);
        };
        let (found, scanned) = (answer(&shard, &args)?, answer(&scan, &args)?);
        // Its reply has the size of the shards.
        if spec.name != "ft.info" {
            assert_eq!(found, scanned, "{args:?}");
        }
        Some(!found.starts_with('-'))
    };
    let mut has_succeeded = false;
    for line in input.split(|byte| *byte == b'\n') {
        has_succeeded = run(line)?;
        // Some writes are indexed in the background, and others by the next search.
        if line.len() % 3 == 1 {
            shard.model.indexes.tick();
        }
    }
    run(b"FT.SEARCH\ti\t*")?;
    Some(has_succeeded)
}

fn answer(cluster: &Cluster, args: &[Bytes]) -> Option<String> {
    WAS_REFUSED.set(false);
    let reply = memory::guarded(&new_guard(), || cluster.run_args(args.to_vec()));
    let is_limit = |it: &str| it.contains("memory") || it.contains(meter::TIMED_OUT);
    reply.filter(|it| !WAS_REFUSED.get() && !is_limit(it))
}

fn new_guard() -> memory::MemoryCheck {
    Arc::new(|usage: memory::EvaluationMemory| {
        let fits = usage.made_bytes <= MADE_BYTES_MAX;
        WAS_REFUSED.set(WAS_REFUSED.get() || !fits);
        fits
    })
}

fn prepare_process() {
    memory::set_guards(new_guard);
    time_budget::set_clock(|| {
        NOW_NS.set(NOW_NS.get().map(|now_ns| now_ns + TICK_NS));
        NOW_NS.get().unwrap_or(0)
    });
    // libFuzzer's hook aborts at any panic, also at one that search contains.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if meter::is_contained() {
            CONTAINED_PANIC.set(Some(panic.to_string()));
            return;
        }
        if let Some(earlier) = CONTAINED_PANIC.take() {
            eprintln!("the last contained panic: {earlier}");
        }
        report(panic);
    }));
}
