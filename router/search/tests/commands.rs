//! Commands with their replies. A reply that ends with `…` is a beginning.

use crate::cluster::Cluster;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::layout::keys::Database;
use rangekv_proto::RangeId;
use rangekv_router_search::SearchCoordinator;
use std::mem::take;
use std::sync::atomic::Ordering::Relaxed;

pub fn check(cluster: &Cluster, script: &str) {
    let lines = script
        .lines()
        .filter_map(|line| line.trim().split_once(" → "));
    let wrong = Vec::from_iter(lines.filter_map(|(line, expected)| {
        let reply = cluster.run(line);
        let is_right = expected
            .strip_suffix('…')
            .map_or(reply == expected, |beginning| reply.starts_with(beginning));
        (!is_right).then(|| format!("{line}\n  is   {reply}\n  not  {expected}"))
    }));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn shop() -> Cluster {
    let cluster = Cluster::new(usize::MAX / 2);
    check(
        &cluster,
        r"
        HSET p:1 name `Running shoes` about `light shoes for the road` tags Sport,red price 80 at 13.4,52.5 → 5
        FT.CREATE shop PREFIX 1 p: SCHEMA name TEXT WEIGHT 2 SORTABLE about TEXT tags TAG INDEXMISSING price NUMERIC at GEO → OK
        HSET p:2 name `road bike` about `a red bike that runs on the road` tags `sport, e-bike` price 900 → 4
        HSET p:3 name `Apple\.pie` about `for runners` price 4.5 → 3
        HSET p:4 name broken price cheap → 2
        HSET q:1 name shoes → 1
        SET p:5 shoes → OK
    ",
    );
    cluster
}

#[test]
fn queries() {
    check(
        &shop(),
        r#"
        FT.SEARCH shop * NOCONTENT → [3 p:1 p:2 p:3]
        FT.SEARCH shop run NOCONTENT → [2 p:1 p:2]
        FT.SEARCH shop run NOCONTENT VERBATIM → [0]
        FT.SEARCH shop `runn*` NOCONTENT SORTBY price → [2 p:3 p:1]
        FT.SEARCH shop `*ike | %shies%` NOCONTENT SORTBY price DESC → [2 p:2 p:1]
        FT.SEARCH shop `w'r?a*'` LIMIT 0 0 → [2]
        FT.SEARCH shop `"shoes for the road"` NOCONTENT → [1 p:1]
        FT.SEARCH shop `"road shoes"` NOCONTENT → [0]
        FT.SEARCH shop `road light` NOCONTENT SLOP 1 → [1 p:1]
        FT.SEARCH shop `(road light)=>{$slop: 1; $inorder: true}` NOCONTENT → [0]
        FT.SEARCH shop `@name:apple\.p*` NOCONTENT → [1 p:3]
        FT.SEARCH shop `@name:bike red` NOCONTENT → [0]
        FT.SEARCH shop `@name:bike red` NOCONTENT DIALECT 2 → [1 p:2]
        FT.SEARCH shop `@name|about:(light)` NOCONTENT → [1 p:1]
        FT.SEARCH shop `the` NOCONTENT → [0]
        FT.SEARCH shop `runners' apple\.pie $` NOCONTENT DIALECT 2 → [1 p:3]
        FT.SEARCH shop `@price:[( -$p 80]` NOCONTENT PARAMS 2 p -4.5 → [1 p:1]
        FT.SEARCH shop `@tags:{e\-bike | RED}` NOCONTENT → [2 p:1 p:2]
        FT.SEARCH shop `@tags:{$t} -@tags:{"e-bike"}` NOCONTENT PARAMS 2 t sport DIALECT 2 → [1 p:1]
        FT.SEARCH shop `ismissing(@tags)` NOCONTENT → [1 p:3]
        FT.SEARCH shop `(@price:[-inf (80])| (@price>=$p)` NOCONTENT PARAMS 2 p 900 → [2 p:2 p:3]
        FT.SEARCH shop * NOCONTENT FILTER price (4.5 +inf INKEYS 2 p:2 p:3 → [1 p:2]
        FT.SEARCH shop `@at:[13.41 52.5 1 km]` NOCONTENT → [1 p:1]
        FT.SEARCH shop `~bike` NOCONTENT → [3 p:2 p:1 p:3]
        FT.SEARCH shop road WITHSCORES NOCONTENT SCORER DISMAX → [2 p:2 3 p:1 1]
        FT.SEARCH shop light WITHSCORES NOCONTENT → [1 p:1 0.9…
        FT.SEARCH shop * SORTBY name WITHSORTKEYS RETURN 5 price AS p none price LIMIT 1 1 → [3 p:2 $road bike [p 900 price 900]]
        FT.SEARCH shop @price:[4.5] → [1 p:3 [name Apple\.pie about for runners price 4.5]]
    "#,
    );
}

#[test]
fn errors_quote_what_is_wrong() {
    check(
        &shop(),
        r"
        FT.SEARCH none * → -Unknown index name 'none': no such index…
        FT.SEARCH shop `(a b` → -Syntax error at offset 4 near '': ) is missing, in the query '(a b'
        FT.SEARCH shop `@tags:{a` → -Syntax error at offset 7 near 'a': } is missing…
        FT.SEARCH shop `@price:[a 1]` → -Syntax error: the bound 'a' is not a number
        FT.SEARCH shop `@price:{a}` → -Syntax error at offset 8 near 'a}': Expected a TAG field, and 'price' is a NUMERIC field…
        FT.SEARCH shop @size:big DIALECT 2 → -Unknown field 'size' in the query '@size:big'
        FT.SEARCH shop $word → -No such parameter 'word'
        FT.SEARCH shop * LIMIT 0 x → -ERR Bad arguments for LIMIT: 'x'…
        FT.SEARCH shop * SORTBY size → -ERR Property 'size' not loaded nor in schema
        FT.SEARCH shop * EXPLAINSCORE → -ERR EXPLAINSCORE is not supported
        FT.SEARCH shop * FAST → -ERR Unknown argument 'FAST'
        FT.CREATE shop SCHEMA a TAG → -Index already exists
        FT.CREATE i SCHEMA a TAG a TEXT → -Duplicate field in schema - a
        FT.CREATE i SCHEMA a BLOB → -ERR Invalid field type 'BLOB' for field 'a'
        FT.CREATE i ON JSON SCHEMA $.[ TAG → -ERR Invalid JSONPath '$.['…
        FT.CREATE i SCHEMA v VECTOR FLAT 4 TYPE FLOAT32 DIM 0 → -ERR Bad arguments for vector similarity: DIM can't be '0'
        FT.AGGREGATE shop * APPLY `1 +` AS x → -Syntax error at offset 3: a value is missing, in the expression '1 +'
        FT.AGGREGATE shop * GROUPBY 0 REDUCE COUNT 0 FILTER @price>1 → -ERR Property 'price' not loaded nor in schema
        FT.AGGREGATE shop @price:[80] APPLY @name*2 AS x → -ERR Could not convert 'running shoes' to a number
        FT._LIST → [shop]
    ",
    );
    assert!(
        shop()
            .run(&format!("FT.SEARCH shop {}", "(".repeat(100_000)))
            .contains("nested too deeply")
    );
    assert!(
        shop()
            .run(&format!(
                "FT.AGGREGATE shop * FILTER {}1",
                "1+".repeat(100_000)
            ))
            .contains("too many parts")
    );
}

#[test]
fn definitions_change() {
    let cluster = shop();
    check(
        &cluster,
        r"
        FT.ALIASADD store shop → OK
        FT.ALIASADD store shop → -Alias already exists…
        FT.CREATE cheap FILTER `@price < 100 && startswith(@__key, 'p')` SCHEMA price NUMERIC → OK
        FT.SEARCH store * LIMIT 0 0 → [3]
        FT.ALIASUPDATE store cheap → OK
        FT.ALTER store SCHEMA ADD name AS n TAG → OK
        FT.SEARCH store `@n:{running shoes}` NOCONTENT → [1 p:1]
        FT.INFO store → [index_name cheap index_options [] index_definition [key_type HASH prefixes [] filter @price < 100 && startswith(@__key, 'p') default_score 1] attributes [[identifier price attribute price type NUMERIC] [identifier name attribute n type TAG SEPARATOR ,]] num_docs 2 …
        FT.DROPINDEX cheap DD → OK
        FT.ALIASDEL store → -Alias does not exist…
        EXISTS p:1 p:2 p:3 p:4 → 2
        FT.SEARCH shop * NOCONTENT → [1 p:2]
    ",
    );
    assert!(cluster.run("FT.INFO shop").ends_with("[indexing failures 1 last indexing error field 'price': it can't take 'cheap' last indexing error key p:4]]"));
    assert!(cluster.model.indexes.memory_bytes() > 0);
    cluster.run_args(["\0FLUSH", "", "100"].map(Into::into).into());
    follow_catalogs(&cluster);
    assert_eq!(
        (
            cluster.run("FT._LIST"),
            cluster.model.indexes.memory_bytes()
        ),
        ("[]".into(), 0)
    );
}

#[test]
fn a_search_pays_for_each_store_and_not_for_each_range() {
    let cluster = Cluster::new(1 << 30);
    check(&cluster, "FT.CREATE i SCHEMA tag TAG → OK");
    for n in 0..600 {
        cluster.run(&format!("HSET {n}:d tag a body content"));
    }
    let search = "FT.SEARCH i @tag:{a}";
    let (expected, state) = (cluster.run(search), || cluster.store.0.lock());
    assert!(expected.starts_with("[600 "), "{expected}");
    state().cuts = (1..32).map(|it| it * 512).collect();
    state().known_cuts = (1..32).map(|it| it * 512).collect();
    let counts = || {
        assert_eq!(cluster.run(search), expected);
        let it = &mut *state();
        [&mut it.requests, &mut it.snapshots, &mut it.contents].map(take)
    };
    counts();
    // One request reads the definition.
    assert_eq!(counts(), [1 + 3, 0, 3 * 10]);

    cluster.run("HSET other tag b");
    assert_eq!(counts(), [1 + 3, 1, 3 * 10]);

    state().without_lease = Some(RangeId(1));
    assert_eq!(counts()[0], 1 + 3 + 1);
}

#[test]
fn a_search_takes_one_round_trip_and_never_answers_by_an_old_definition() {
    let mut cluster = shop();
    let cuts = cluster.store.0.lock().cuts.clone();
    cluster.store.0.lock().known_cuts = cuts;
    let round_trips = |cluster: &Cluster, script: &str| {
        cluster.round_trips.store(0, Relaxed);
        check(cluster, script);
        cluster.round_trips.load(Relaxed)
    };
    let elsewhere = |cluster: &mut Cluster, script: &str| {
        let here = std::mem::replace(&mut cluster.coordinator, SearchCoordinator::new(1));
        check(cluster, script);
        cluster.coordinator = here;
    };
    let count = "FT.SEARCH shop * LIMIT 0 0 → [3]";
    assert_eq!([count; 2].map(|it| round_trips(&cluster, it)), [2, 1]);
    cluster.coordinator.expire(u64::MAX);
    assert_eq!(round_trips(&cluster, count), 2);

    // By the old definition, the query is an error.
    elsewhere(&mut cluster, "FT.ALTER shop SCHEMA ADD name AS n TAG → OK");
    check(
        &cluster,
        "FT.SEARCH shop `@n:{running shoes}` NOCONTENT → [1 p:1]",
    );
    elsewhere(
        &mut cluster,
        "FT.DROPINDEX shop → OK\nFT.CREATE shop PREFIX 1 p:2 SCHEMA name TAG → OK",
    );
    check(
        &cluster,
        "FT.AGGREGATE shop * LOAD 1 @__key WITHCURSOR → [[1 [__key p:2]] 0]",
    );
    elsewhere(&mut cluster, "FT.DROPINDEX shop → OK");
    check(&cluster, "FT.SEARCH shop * → -Unknown index name…");
}

#[test]
fn known_words_are_ranked_in_one_round_trip_until_their_statistics_change() {
    let mut cluster = shop();
    let cuts = cluster.store.0.lock().cuts.clone();
    cluster.store.0.lock().known_cuts = cuts;
    check(&cluster, "FT.CREATE i PREFIX 1 t: SCHEMA t TEXT → OK");
    // The round trips of a search after a write, and whether a coordinator without a cache gives the same scores.
    let after = |cluster: &mut Cluster, write: &str| {
        let search = "FT.SEARCH i red|blue WITHSCORES NOCONTENT";
        cluster.run(write);
        cluster.round_trips.store(0, Relaxed);
        let (reply, round_trips) = (cluster.run(search), cluster.round_trips.load(Relaxed));
        let here = std::mem::replace(&mut cluster.coordinator, SearchCoordinator::new(1));
        let is_exact = cluster.run(search) == reply;
        cluster.coordinator = here;
        (round_trips, is_exact)
    };
    assert_eq!(after(&mut cluster, "HSET t:a t red"), (3, true));
    assert_eq!(after(&mut cluster, "HSET other t red"), (1, true));
    // They change the number of documents, only the frequencies, and only the length.
    for text in ["red", "blue", "`blue sky`"] {
        assert_eq!(
            after(&mut cluster, &format!("HSET t:b t {text}")),
            (2, true)
        );
    }
    (0..1_000).for_each(|n| _ = cluster.run(&format!("HSET t:{n}x t red")));
    assert_eq!(after(&mut cluster, "HSET t:c t red"), (2, true));
    assert_eq!(after(&mut cluster, "HSET t:d t red"), (1, false));
    assert_eq!(after(&mut cluster, "HSET t:e t blue"), (2, true));
}

#[test]
fn an_aggregation_loads_json_values_with_their_types() {
    let cluster = Cluster::new(usize::MAX / 2);
    check(
        &cluster,
        r#"
        FT.CREATE i ON JSON SCHEMA $.t AS t TAG $.ok AS ok TAG → OK
        JSON.SET a $ {"p":9,"q":10,"t":["u","v"],"ok":true} → OK
        JSON.SET b $ {"p":100,"q":20,"ok":false} → OK
        JSON.SET c $ {"p":10.25,"q":9} → OK
        FT.AGGREGATE i * LOAD 3 $.p AS p SORTBY 2 @p ASC → [3 [p 9] [p 10.25] [p 100]]
        FT.AGGREGATE i * LOAD 6 $.p AS p $.q AS q FILTER @p<@q → [1 [p 9 q 10]]
        FT.AGGREGATE i * LOAD 2 @t @ok FILTER @ok==1 → [1 [t ["u","v"] ok 1]]
        FT.AGGREGATE i * WITHCURSOR COUNT 1 → [[3 …
    "#,
    );
    let info = cluster.run("FT.INFO i");
    assert!(
        info.contains(
            "cursor_stats [global_idle 1 global_total 1 index_capacity 10000 index_total 1]"
        ),
        "{info}"
    );
}

#[test]
fn json_documents_in_both_protocols() {
    let mut cluster = Cluster::new(usize::MAX / 2);
    check(
        &cluster,
        r#"
        FT.CREATE i ON JSON SCHEMA $.a.b AS b NUMERIC $.t[*] AS t TAG $.ok AS ok TAG $.v AS v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2 → OK
        JSON.SET x $ {"a":{"b":1.5},"t":["u,v","w"],"ok":true,"v":[97,98]} → OK
        JSON.SET y $ {"a":{"b":null},"v":[97,100]} → OK
        FT.SEARCH i `@t:{u\,v} @ok:{true}` RETURN 4 b t $.a $.none → [1 x [b 1.5 t u,v $.a {"b":1.5}]]
        FT.SEARCH i @t:{w} RETURN 1 t DIALECT 3 → [1 x [t ["u,v","w"]]]
        FT.SEARCH i `*=>[KNN 1 @v $q]` PARAMS 2 q ae → [1 y [__v_score 1 $ {"a":{"b":null},"v":[97,100]}]]
        FT.SEARCH i `(-@ok:{x})=>[KNN 5 @v $q AS d]` PARAMS 2 q ae SORTBY d DESC RETURN 1 d → [2 x [d 9] y [d 1]]
        FT.SEARCH i `@v:[VECTOR_RANGE $r $q]=>{$YIELD_DISTANCE_AS: d}` PARAMS 4 q ae r 2 RETURN 1 d → [1 y [d 1]]
        FT.SEARCH i `*=>[KNN 1 @v $q]` PARAMS 2 q abc → -Error parsing vector similarity query: query vector blob size (3) does not match index's expected size (2), in '$q'
    "#,
    );
    cluster.protocol = RespVersion::Resp3;
    check(
        &cluster,
        r"
        FT.SEARCH i @t:{w} RETURN 1 b WITHSCORES → {attributes [] format STRING results [{id x score 1 extra_attributes {b 1.5} values []}] total_results 1 warning []}
        FT.AGGREGATE i @t:{w} LOAD 1 @b → {attributes [] format STRING results [{extra_attributes {b 1.5} values []}] total_results 1 warning []}
    ",
    );
}

#[test]
fn aggregations() {
    let cluster = shop();
    check(
        &cluster,
        r"
        FT.AGGREGATE shop * GROUPBY 0 REDUCE COUNT 0 REDUCE AVG 1 @price AS mean REDUCE QUANTILE 2 @price 0.5 AS half → [1 [__generated_aliascount 3 mean 328.166666667 half 80]]
        FT.AGGREGATE shop * APPLY split(lower(@tags)) AS t GROUPBY 1 @t REDUCE SUM 1 @price AS s FILTER `@s > 80 && exists(@t)` SORTBY 2 @s DESC → [2 [t sport s 980] [t e-bike s 900]]
        FT.AGGREGATE shop * GROUPBY 0 REDUCE FIRST_VALUE 4 @__key BY @price DESC AS top REDUCE TOLIST 1 @price AS all → [1 [top p:2 all [4.5 80 900]]]
        FT.AGGREGATE shop bike ADDSCORES SCORER DISMAX APPLY `2 ^ 3 - @__score * -2` AS x → [1 [__score 3 x 14]]
        FT.AGGREGATE shop @price:[80] APPLY `format('%s %s', substr(@name, 0, 3), timefmt(day(@price * 1e5)))` AS x → [1 [name running shoes price 80 x run 1970-04-03T00:00:00Z]]
        FT.AGGREGATE shop * SORTBY 1 @price LIMIT 1 1 → [3 [price 80]]
        FT.AGGREGATE shop * SORTBY 1 @price WITHCURSOR COUNT 1 MAXIDLE 50 → [[3 [price 4.5]] 1]
        FT.CURSOR READ shop 1 COUNT 5 → [[3 [price 80] [price 900]] 0]
        FT.CURSOR DEL shop 1 → -Cursor not found…
        FT.AGGREGATE shop * WITHCURSOR COUNT 1 MAXIDLE 50 → [[3 []] 2]
    ",
    );
    cluster.store.0.lock().now_ms += 51;
    check(&cluster, "FT.CURSOR READ shop 2 → -Cursor not found…");
}

#[test]
fn an_aggregation_has_many_pages_and_keeps_within_its_memory() {
    let (mut cluster, padding) = (Cluster::new(usize::MAX / 2), "x".repeat(100_000));
    cluster.run("FT.CREATE i SCHEMA n NUMERIC");
    (0..300).for_each(|n| drop(cluster.run(&format!("HSET {n} n {n} padding {padding}"))));
    cluster.reply_bytes_max = 100_000;
    check(
        &cluster,
        r"
        FT.AGGREGATE i * LOAD * GROUPBY 0 REDUCE SUM 1 @n AS sum → [1 [sum 44850]]
        FT.AGGREGATE i * LOAD * → -OOM…
        FT.SEARCH i * → -OOM…
    ",
    );
}

#[test]
fn tags_and_queries_are_shown() {
    for protocol in [RespVersion::Resp2, RespVersion::Resp3] {
        let mut cluster = Cluster::new(1 << 30);
        cluster.protocol = protocol;
        check(
            &cluster,
            r"
            FT.CREATE i SCHEMA t TAG t AS exact TAG CASESENSITIVE n NUMERIC → OK
            FT.TAGVALS i t → []
            HSET a t Red,blue → 1
            HSET b t red,green → 1
            FT.TAGVALS i t → [blue green red]
            DEL b → 1
            FT.TAGVALS i exact → [Red blue]
            FT.TAGVALS i n → -Not a tag field…
            FT.TAGVALS i x → -No such field…
            FT.EXPLAIN j * → -Unknown index name…
        ",
        );
        let tree = cluster.run("FT.EXPLAIN i @t:{$v} PARAMS 2 v blue DIALECT 2");
        assert!(tree.contains("blue") && !tree.starts_with('-'), "{tree}");
    }
}

fn follow_catalogs(cluster: &Cluster) {
    let indexes = &cluster.model.indexes;
    let followed = rangekv_router_search::follow_catalogs(indexes, cluster, &[]);
    futures::executor::block_on(followed);
    indexes.tick();
}

/// Gives `db` an index with one document, which must be the only one found.
fn index_one(cluster: &mut Cluster, db: Database, key: &str) {
    cluster.db = db;
    cluster.run(&format!("HSET {key} n 1"));
    assert_eq!(cluster.run("FT.CREATE i SCHEMA n NUMERIC"), "OK");
    cluster.model.indexes.tick();
    assert_eq!(cluster.run("FT.SEARCH i * NOCONTENT"), format!("[1 {key}]"));
}

#[test]
fn only_the_ranges_of_its_database_work_for_an_index() {
    let mut cluster = Cluster::new(1 << 20);
    cluster.run("HSET other n 1");
    index_one(&mut cluster, Database::new(255), "own");
    let state = cluster.store.0.lock();
    // Each of the two commands asks the catalog and one range.
    assert_eq!((state.requests, state.journals.len()), (4, 1));
}
