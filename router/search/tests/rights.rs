//! Who may use an index, and which keys `DD` deletes.

use crate::cluster::{Cluster, words};
use crate::commands::check;
use futures::FutureExt;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_redis::table::action::SearchCommand;

fn user(rules: &str) -> Option<AclRights> {
    let mut rights = AclRights::default();
    for rule in words(rules) {
        rights.apply(&rule).unwrap();
    }
    Some(rights)
}

fn two_indexes() -> Cluster {
    let cluster = Cluster::new(1 << 30);
    check(
        &cluster,
        r"
        HSET own:1 t a → 1
        HSET own:2 t b → 1
        HSET vault:1 t secret → 1
        FT.CREATE own PREFIX 1 own: SCHEMA t TAG → OK
        FT.CREATE vault PREFIX 1 vault: SCHEMA t TAG → OK
        FT.ALIASADD mine own → OK
        FT.ALIASADD theirs vault → OK
    ",
    );
    cluster
}

#[test]
fn a_forbidden_index_costs_one_request_to_the_catalog() {
    let mut cluster = two_indexes();
    for line in [
        "FT.SEARCH vault *",
        "FT.SEARCH vault @unknown:{",
        "FT.AGGREGATE theirs *",
        "FT.EXPLAIN vault *",
        "FT.INFO vault",
        "FT.TAGVALS vault t",
        "FT.CREATE spy PREFIX 1 vault: FILTER @t>='s' SCHEMA t TAG",
        "FT.ALTER theirs SCHEMA ADD u TAG",
        "FT.ALIASADD new vault",
        "FT.ALIASUPDATE mine vault",
        "FT.ALIASUPDATE theirs own",
        "FT.ALIASDEL theirs",
        "FT.DROPINDEX vault",
        "FT.DROPINDEX theirs DD",
    ] {
        // The coordinator now has a guess for both names.
        cluster.rights = None;
        check(&cluster, "FT.SEARCH vault * NOCONTENT → [1 vault:1]");
        check(&cluster, "FT.SEARCH theirs * NOCONTENT → [1 vault:1]");
        cluster.rights = user("~own:*");
        cluster.store.0.lock().requests = 0;
        check(&cluster, &format!("{line} → -NOPERM…"));
        assert_eq!(cluster.store.0.lock().requests, 1, "{line}");
    }
    check(
        &cluster,
        r"
        FT._LIST → [own]
        FT.ALTER mine SCHEMA ADD u TAG → OK
        FT.DROPINDEX mine DD → OK
        EXISTS own:1 own:2 vault:1 → 1
    ",
    );
}

#[test]
fn one_selector_must_cover_every_key_of_every_prefix() {
    for (rules, prefixes, is_allowed) in [
        ("~own:*", "PREFIX 2 own: own:x", true),
        ("%R~o?[m-o]*", "PREFIX 1 own:", true),
        ("%W~own:*", "PREFIX 1 own:", false),
        ("~own: ~own:? ~*:", "PREFIX 1 own:", false),
        ("~own:*", "PREFIX 1 own", false),
        (r"~own\* ~own[*", "PREFIX 1 own*", false),
        (r"~own\\*", r"PREFIX 1 own\", true),
        ("~a*", "PREFIX 1 b PREFIX 1 a", false),
        ("~a* (~b*)", "PREFIX 2 a b", false),
        ("`(~a* ~b*)`", "PREFIX 2 a b", true),
        ("~a*", "", false),
        ("~a*", "PREFIX 0", false),
        ("~a*", "STOPWORDS 3 PREFIX 1 a", false),
        ("%R~*", "", true),
    ] {
        let mut cluster = Cluster::new(1 << 30);
        cluster.rights = user(rules);
        let reply = cluster.run(&format!("FT.CREATE i {prefixes} SCHEMA t TAG"));
        let expected = if is_allowed { "OK" } else { "-NOPERM" };
        assert!(reply.starts_with(expected), "{rules} {prefixes}: {reply}");
    }
}

#[test]
fn a_cursor_ends_with_the_rights_that_opened_it() {
    let mut cluster = two_indexes();
    cluster.rights = user("~own:*");
    let reply = cluster.run("FT.AGGREGATE own * WITHCURSOR COUNT 1");
    assert!(reply.ends_with(" 1]"), "{reply}");
    cluster.rights = user("~vault:*");
    check(&cluster, "FT.CURSOR READ vault 1 → -Cursor not found…");
    assert!(cluster.run("FT.INFO vault").contains("global_total 0"));
}

#[test]
fn dd_needs_the_right_to_write_whether_or_not_there_are_documents() {
    let mut cluster = two_indexes();
    cluster.rights = user("%R~* ~own:1 ~own:2");
    check(
        &cluster,
        r"
        FT.CREATE empty PREFIX 1 none: SCHEMA t TAG → OK
        FT.DROPINDEX empty DD → -NOPERM…
        FT.DROPINDEX own DD → -NOPERM…
        FT.SEARCH own * LIMIT 0 0 → [2]
    ",
    );
}

#[test]
fn dd_drops_only_the_index_that_it_has_read() {
    let create =
        "FT.DROPINDEX own → OK\nFT.CREATE own PREFIX 1 own: SCHEMA t TAG → OK\nHSET own:3 t c → 1";
    for (meanwhile, afterwards) in [
        (
            "FT.ALIASUPDATE mine vault → OK",
            "FT._LIST → [vault]\nEXISTS vault:1 → 1",
        ),
        (create, "FT._LIST → [vault own]\nEXISTS own:3 → 1"),
    ] {
        // The second poll reads the definition.
        for polls in 2..100 {
            let cluster = two_indexes();
            let command = SearchInvocation {
                name: SearchCommand::DropIndex,
                args: words("FT.DROPINDEX mine DD"),
                db: cluster.db,
                protocol: cluster.protocol,
                rights: None,
            };
            let mut running = Box::pin(cluster.coordinator.run(&cluster, &command));
            if (0..polls).any(|_| running.as_mut().now_or_never().is_some()) {
                assert!(polls > 3);
                break;
            }
            check(&cluster, meanwhile);
            futures::executor::block_on(running).unwrap();
            check(&cluster, afterwards);
        }
    }
}

#[test]
fn only_a_writer_marks_keys() {
    let mut cluster = two_indexes();
    let create = "FT.CREATE late PREFIX 1 own: SKIPINITIALSCAN SCHEMA t TAG";
    let size = cluster.run("MEMORY USAGE own:1");
    for reader in ["+@all %R~own:*", "+@all %R~*"] {
        cluster.rights = user(reader);
        check(&cluster, &format!("{create} → -NOPERM SKIPINITIALSCAN…"));
    }
    assert_eq!(cluster.run("MEMORY USAGE own:1"), size);
    cluster.rights = user("+@all ~own:*");
    assert_eq!(cluster.run(create), "OK");
}

#[test]
fn dd_keeps_the_keys_that_redis_might_not_have_scanned() {
    check(
        &two_indexes(),
        r"
        FT.CREATE late PREFIX 1 own: SKIPINITIALSCAN SCHEMA t TAG → OK
        HSET own:3 t c → 1
        FT.DROPINDEX late DD → OK
        EXISTS own:1 own:2 → 2
        EXISTS own:3 → 0
        FT.CREATE wider FILTER exists(@u) SCHEMA t TAG → OK
        FT.ALTER wider SKIPINITIALSCAN SCHEMA ADD t AS u TAG → OK
        FT.DROPINDEX wider DD → -ERR DD is refused…
        FT.ALTER own SKIPINITIALSCAN SCHEMA ADD t AS u TAG → OK
        FT.DROPINDEX own DD → OK
    ",
    );
}
