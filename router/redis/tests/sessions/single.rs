//! The settings that make a frontend more like a single Redis.

use super::common::{Faults, World};
use super::text;
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_router::retry::RetryPolicy;
use rangekv_router_redis::session::{ClusterMode, Config};

#[test]
fn a_frontend_answers_cluster_but_announces_it_only_if_asked() {
    for (cluster_mode, is_standalone, is_announced) in [
        (Config::default().cluster_mode, false, false),
        (ClusterMode::Refused, true, false),
        (ClusterMode::Announced, false, true),
    ] {
        let config = Config {
            cluster_mode,
            ..Config::default()
        };
        let mut world = World::with_config(1, 3, Faults::default(), config);
        for command in ["CLUSTER SLOTS", "CLUSTER NODES", "READONLY", "ASKING"] {
            let is_refused =
                world.ask(command) == "-ERR This instance has cluster support disabled\r\n";
            assert_eq!(is_refused, is_standalone, "{command}");
        }
        let line = format!("cluster_enabled:{}", u8::from(is_announced));
        assert!(world.ask("INFO cluster").contains(&line));
        assert!(world.ask("INFO").contains(&line));
        let setting = world.ask("CONFIG GET cluster-enabled");
        assert_eq!(setting.ends_with("yes\r\n"), is_announced);
    }
}

#[test]
fn tools_that_probe_by_commands_find_a_single_redis() {
    for (introduction, cluster_mode, is_sentinel, is_cluster) in [
        (
            "CLIENT SETNAME redisinsight-common-1",
            ClusterMode::Answered,
            false,
            false,
        ),
        (
            "CLIENT SETNAME redisinsight-common-1",
            ClusterMode::Announced,
            false,
            true,
        ),
        (
            "CLIENT SETINFO lib-name SE.Redis",
            ClusterMode::Answered,
            true,
            false,
        ),
        (
            "CLIENT SETNAME web1(SE.Redis-v2.6.122)",
            ClusterMode::Answered,
            true,
            false,
        ),
        (
            "CLIENT SETINFO lib-name redis-py",
            ClusterMode::Answered,
            true,
            true,
        ),
    ] {
        let config = Config {
            cluster_mode,
            ..Config::default()
        };
        let mut world = World::with_config(1, 3, Faults::default(), config);
        assert_eq!(world.ask(introduction), "+OK\r\n");
        let answers =
            ["SENTINEL MASTERS", "CLUSTER INFO"].map(|it| !world.ask(it).starts_with('-'));
        assert_eq!(answers, [is_sentinel, is_cluster], "{introduction}");
    }
}

/// A pipeline writes a job, and then its name into a queue. Returns how often the name was there without the job.
fn overtaken(orders_pipelines: bool) -> usize {
    let config = Config {
        orders_pipelines,
        ..Config::default()
    };
    let busy = Faults {
        busy: 200,
        ..Faults::default()
    };
    let overtakes = |seed: &u64| {
        let mut world = World::with_config(*seed, 3, busy, config);
        (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
        // The frontend learns the bounds of both ranges.
        while !world.ask("MGET a b").starts_with('*') {}
        world.send("SET a job");
        world.send("RPUSH b a");
        while !world.session.is_idle() {
            world.step();
            if world.fake.has_key("b") && !world.fake.has_key("a") {
                // A busy range may have refused the job.
                world.settle();
                return text(&world.replies()[0]) == "+OK\r\n";
            }
        }
        false
    };
    (0..100).filter(overtakes).count()
}

#[test]
fn ordered_pipelines_take_effect_in_their_order() {
    assert!(overtaken(false) > 0);
    assert_eq!(overtaken(true), 0);
}

#[test]
fn an_ordered_pipeline_may_take_longer_than_the_deadline() {
    let config = Config {
        orders_pipelines: true,
        deadline_ms: 100,
        policy: RetryPolicy {
            last_try_ms: 0,
            ..RetryPolicy::default()
        },
        ..Config::default()
    };
    let mut world = World::with_config(2, 3, Faults::default(), config);
    (1..8).for_each(|n| world.fake.split_at(&slot_start(2_000 * n)));
    // These join no batch.
    (0..500).for_each(|n| world.send(&format!("BLPOP k{n} 0")));
    (0..500).for_each(|n| {
        world
            .fake
            .write(&["RPUSH".into(), format!("k{n}").into(), "e".into()])
    });
    assert!(world.settle() > 200);
    let replies: Vec<String> = world.replies().iter().map(text).collect();
    assert!(
        replies.len() == 500 && replies.iter().all(|it| it.ends_with("e\r\n")),
        "{replies:?}"
    );
}
