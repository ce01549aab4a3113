//! Compares a store's statistics with a scan of its records. The simulation includes this file, too.

use bytes::Bytes;
use rangekv_model::eval::{View, continue_if};
use rangekv_model::statistics::{RecordCounts, RecordCountsQuery, RecordSummarizer};
use rangekv_model_redis::RedisModel;
use rangekv_model_redis::layout::keys::all_databases;
use rangekv_store::engine::statistics::StatisticsEngine;
use std::collections::BTreeSet;

/// Lets the background work end, and panics unless all is exact then (exact-or-marked). Returns the keys with garbage.
pub fn check(engine: &StatisticsEngine) -> Vec<Bytes> {
    while engine.read_deferred(100) > 0 {}
    while engine.recount(1 << 20).expect("no damage") {}
    assert_eq!(engine.estimated_buckets(), 0);
    let std::ops::Range { start, end } = all_databases();
    let (mut difference, mut due, mut owners) =
        (RecordCounts::default(), Vec::new(), BTreeSet::new());
    engine.scan(&start, &end, &mut |key, record| {
        let summary = RedisModel.summarize(key, record);
        difference += summary.counts;
        due.extend(summary.due_ms.map(|_| Bytes::copy_from_slice(key)));
        owners.extend(RedisModel.owner(key).map(Bytes::copy_from_slice));
        continue_if(true)
    });
    let sum = RecordCountsQuery {
        wants: &|_| true,
        may_read: &mut || panic!("a read"),
        add: &mut |_, counts| difference -= counts,
    };
    let rest = engine
        .statistics()
        .expect("it has them")
        .sum(&start, &end, sum);
    assert_eq!(
        (rest.0, difference),
        (end.clone(), RecordCounts::default()),
        "the statistics differ from the records"
    );
    assert_eq!(
        engine
            .due(engine, (&start, &end), u64::MAX - 1, usize::MAX)
            .expect("no damage")
            .keys,
        due,
        "the expiry index"
    );
    let mut summarized = Vec::new();
    // summary-is-current, as far as the counts don't show it.
    engine.scan(&[0, 0xfb], &[0, 0xfc], &mut |stored, _| {
        summarized.push(stored[2..stored.len() - 1].to_vec());
        continue_if(true)
    });
    summarized.retain(|key| {
        engine
            .get(key)
            .is_none_or(|it| key.len() + it.len() < 1 << 10)
    });
    assert!(summarized.is_empty(), "summaries outlive {summarized:?}");
    let garbage = Vec::from_iter(
        owners
            .into_iter()
            .filter(|it| RedisModel.has_garbage(engine, it)),
    );
    assert_eq!(
        engine.garbage((&start, &end), usize::MAX).keys,
        garbage,
        "the garbage index"
    );
    garbage
}
