//! PartiQL: statements, batches and transactions.

use super::cluster::{Cluster, create};
use proptest::prelude::*;
use serde_json::{Value as Json, json};

const KEY: &str = "WHERE pk = 'a' AND sk = 1";

fn run(c: &Cluster, statement: &str) -> Json {
    c.ok("ExecuteStatement", json!({ "Statement": statement }))["Items"].take()
}

fn refused(c: &Cluster, statement: &str) -> (String, String) {
    c.refused("ExecuteStatement", json!({ "Statement": statement }))
}

fn several(parameter: &str, statements: &[&str]) -> Json {
    let statements: Vec<Json> = statements
        .iter()
        .map(|one| json!({ "Statement": one }))
        .collect();
    json!({ parameter: statements, "ReturnConsumedCapacity": "TOTAL" })
}

/// Partitions `a` to `c` with sort keys 0 to 4. `id` is both keys together, and `n` is 1 for odd sort keys.
fn filled() -> Cluster {
    let c = Cluster::with_table();
    for (pk, sk) in ["a", "b", "c"]
        .iter()
        .flat_map(|pk| (0..5).map(move |sk| (pk, sk)))
    {
        run(
            &c,
            &format!(
                "INSERT INTO tab VALUE {{'pk': '{pk}', 'sk': {sk}, 'id': '{pk}{sk}', 'n': {}}}",
                sk % 2
            ),
        );
    }
    c
}

/// The ids of all items that `statement` finds, with `|` between pages.
fn pages(c: &Cluster, statement: &str, limit: u32) -> String {
    let mut request = json!({ "Statement": statement, "Limit": limit });
    let mut pages = Vec::new();
    while pages.is_empty() || !request["NextToken"].is_null() {
        let page = c.ok("ExecuteStatement", request.clone());
        let ids = page["Items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["id"]["S"].as_str().unwrap());
        assert!(ids.len() <= limit as usize && pages.len() < 100);
        pages.push(ids.collect::<Vec<_>>().join(" "));
        request["NextToken"] = page["NextToken"].clone();
    }
    pages.join("|")
}

#[test]
fn literals_and_parameters_become_values() {
    let c = Cluster::with_table();
    let statement = "insert /* ? */ into \"tab\" value {'pk': ?, 'sk': -1.5e1, 's': 'it''s é?', -- ?\n\
        'm': {'l': [TRUE, null, ?, {}, .5]}, 'ss': <<'b', 'a'>>, 'ns': <<1, +2>>};";
    let parameters = json!([{ "S": "' OR 1=1" }, { "B": "AP8=" }]);
    c.ok(
        "ExecuteStatement",
        json!({ "Statement": statement, "Parameters": parameters }),
    );
    let list =
        json!([{ "BOOL": true }, { "NULL": true }, { "B": "AP8=" }, { "M": {} }, { "N": "0.5" }]);
    let items = json!([{
        "pk": { "S": "' OR 1=1" }, "sk": { "N": "-15" }, "s": { "S": "it's é?" },
        "m": { "M": { "l": { "L": list } } }, "ss": { "SS": ["a", "b"] }, "ns": { "NS": ["1", "2"] },
    }]);
    assert_eq!(c.ok("Scan", json!({ "TableName": "tab" }))["Items"], items);
    for condition in [
        "m.l[1] IS NULL AND m IS TUPLE AND s IS NOT NUMERIC",
        "x IS MISSING AND m['l'] IS NOT MISSING",
        "m.l[0] IS BOOL AND attribute_exists(s) = TRUE AND FALSE = contains(s, 'x') AND begins_with(s, 'i') <> FALSE",
        "CONTAINS(ss, 'a') AND begins_with(\"s\", 'it') AND size(ns) = 2 AND attribute_type(ns, 'NS')",
        "sk NOT BETWEEN 0 AND 1 AND sk NOT IN (1, 2) AND ((sk != 3))",
        "sk = 1 AND sk = 2 OR ss = <<'a', 'b'>>",
    ] {
        assert_eq!(
            run(&c, &format!("SELECT * FROM tab WHERE {condition}")),
            items
        );
        assert_eq!(
            run(&c, &format!("SELECT * FROM tab WHERE NOT ({condition})")),
            json!([])
        );
    }
    let row = json!([{ "l[2]": { "B": "AP8=" }, "sk": { "N": "-15" } }]);
    assert_eq!(run(&c, "SELECT m.l[2], sk, absent FROM tab"), row);
}

#[test]
fn updates_return_what_they_change() {
    let c = filled();
    let update = |changes: &str, part: &str| {
        run(
            &c,
            &format!("UPDATE tab {changes} {KEY} RETURNING {part} *"),
        )
    };
    assert_eq!(
        update("SET l = [1], s = <<1>> SET n = n + 5 - 2", "MODIFIED OLD"),
        json!([{ "n": { "N": "1" } }])
    );
    assert_eq!(
        update(
            "SET l = list_append(l, [2]) REMOVE id SET s = set_add(s, <<2>>)",
            "MODIFIED NEW"
        ),
        json!([{ "l": { "L": [{ "N": "1" }, { "N": "2" }] }, "s": { "NS": ["1", "2"] } }])
    );
    assert_eq!(update("REMOVE l", "MODIFIED NEW"), json!([]));
    let last = json!([{ "pk": { "S": "a" }, "sk": { "N": "1" }, "n": { "N": "4" }, "s": { "NS": ["2"] } }]);
    assert_eq!(update("SET s = SET_DELETE(s, <<1>>)", "ALL NEW"), last);
    assert_eq!(
        run(&c, &format!("DELETE FROM tab {KEY} RETURNING ALL OLD *")),
        last
    );
}

#[test]
fn writes_heed_whether_the_item_exists() {
    let c = filled();
    let before = run(&c, "SELECT * FROM tab");
    assert_eq!(
        refused(&c, "INSERT INTO tab VALUE {'pk': 'a', 'sk': 1}").0,
        "DuplicateItemException"
    );
    for statement in [
        "UPDATE tab SET n = 1 WHERE pk = 'z' AND sk = 1",
        "UPDATE tab SET n = 1 WHERE pk = 'z' AND sk = 1 AND (n = 1 OR n IS MISSING)",
        "UPDATE tab SET n = 7 WHERE pk = 'a' AND sk = 1 AND sk > 1",
    ] {
        assert_eq!(refused(&c, statement).0, "ConditionalCheckFailedException");
    }
    run(&c, "DELETE FROM tab WHERE pk = 'z' AND sk = 1 AND n = 0");
    let statement = format!("DELETE FROM tab {KEY} AND n = 0");
    let request =
        json!({ "Statement": statement, "ReturnValuesOnConditionCheckFailure": "ALL_OLD" });
    assert_eq!(
        c.failed("ExecuteStatement", request)["Item"]["id"]["S"],
        "a1"
    );
    assert_eq!(run(&c, "SELECT * FROM tab"), before);
}

#[test]
fn a_select_reads_only_its_keys_and_in_order() {
    let c = filled();
    for (condition, limit, expected) in [
        ("pk = 'b' AND sk = 3", 1, "b3"),
        ("pk = 'b'", 3, "b0 b1 b2|b3 b4"),
        ("pk = 'b' AND n = 1", 3, "b1|b3"),
        ("pk = 'b' AND sk > 0 AND 4 > sk", 2, "b1 b2|b3"),
        (
            "pk = 'b' AND sk IN [4, 0, 2] ORDER BY sk DESC",
            2,
            "b4 b2|b0",
        ),
        ("pk IN ['c', 'a', 'c'] AND sk >= 3", 3, "c3 c4 a3|a4"),
        (
            "pk IN ['c', 'a'] AND sk IN [1, 2] ORDER BY pk, sk DESC",
            9,
            "a2 a1 c2 c1",
        ),
        (
            "pk = 'a' AND sk = 0 OR pk = 'c' AND sk < 2 ORDER BY pk DESC",
            9,
            "c0 c1 a0",
        ),
        ("pk = 'a' AND pk = 'b'", 1, ""),
    ] {
        assert_eq!(
            pages(&c, &format!("SELECT id FROM tab WHERE {condition}"), limit),
            expected,
            "{condition}"
        );
    }
    let token = &c.ok(
        "ExecuteStatement",
        json!({ "Statement": "SELECT * FROM tab", "Limit": 1 }),
    )["NextToken"];
    for (token, why) in [
        (token, "NextToken does not match request"),
        (&json!("x"), "Invalid NextToken"),
    ] {
        let request = json!({ "Statement": "SELECT id FROM tab", "NextToken": token });
        assert_eq!(c.refused("ExecuteStatement", request).1, why);
    }
}

#[test]
fn a_prefix_of_the_sort_key_is_a_span() {
    let c = Cluster::default();
    let mut table = create("tab", "pk", Some("id"));
    table["AttributeDefinitions"][1]["AttributeType"] = "S".into();
    c.ok("CreateTable", table);
    let ids = [
        "a",
        "ab",
        "a\u{10ffff}",
        "b",
        "\u{d7ff}",
        "\u{e000}",
        "\u{10ffff}",
    ];
    for id in ids {
        run(
            &c,
            &format!("INSERT INTO tab VALUE {{'pk': 'a', 'id': '{id}'}}"),
        );
    }
    for prefix in ids.into_iter().chain([""]) {
        let expected: Vec<&str> = ids
            .into_iter()
            .rev()
            .filter(|id| id.starts_with(prefix))
            .collect();
        let statement = format!(
            "SELECT * FROM tab WHERE pk = 'a' AND begins_with(id, '{prefix}') ORDER BY id DESC"
        );
        assert_eq!(
            pages(&c, &statement, 1).trim_end_matches('|'),
            expected.join("|")
        );
    }
}

#[test]
fn statements_keep_indexes_and_read_them() {
    let c = Cluster::default();
    let mut table = create("tab", "pk", Some("sk"));
    for definition in create("", "g", Some("n"))["AttributeDefinitions"]
        .as_array()
        .unwrap()
    {
        table["AttributeDefinitions"]
            .as_array_mut()
            .unwrap()
            .push(definition.clone());
    }
    let index = |name: &str, partition: &str| {
        let projection = json!({ "ProjectionType": "INCLUDE", "NonKeyAttributes": ["id"] });
        let keys = &create("", partition, Some("n"))["KeySchema"];
        json!([{ "IndexName": name, "KeySchema": keys, "Projection": projection }])
    };
    table["GlobalSecondaryIndexes"] = index("far", "g");
    table["LocalSecondaryIndexes"] = index("near", "pk");
    c.ok("CreateTable", table);
    c.split("tab", 3);
    for (sk, n) in [3, 2, 2, 1, 0, 2].iter().enumerate() {
        run(
            &c,
            &format!(
                "INSERT INTO tab VALUE {{'pk': 'a', 'sk': {sk}, 'id': '{sk}', 'g': 'x', 'n': {n}, 'more': 7}}"
            ),
        );
    }
    let changes = [
        "UPDATE tab SET g = 'y' WHERE pk = 'a' AND sk = 4",
        "DELETE FROM tab WHERE pk = 'a' AND sk = 5",
    ];
    c.ok(
        "ExecuteTransaction",
        several("TransactStatements", &changes),
    );
    for (from, limit, expected) in [
        ("far WHERE g IN ['y', 'x']", 2, "4 3|1 2|0"),
        ("far WHERE g = 'x' AND n = 2", 1, "1|2|"),
        ("far WHERE g = 'x' AND n > 2 AND n < 9", 2, "0"),
        ("far WHERE g = 'x' AND sk > 1", 9, "3 2"),
        ("far WHERE n = 0", 9, "4"),
        ("near WHERE pk = 'a' ORDER BY n DESC", 3, "0 2 1|3 4"),
    ] {
        assert_eq!(
            pages(&c, &format!("SELECT id FROM tab.{from}"), limit),
            expected,
            "{from}"
        );
    }
    let fetched = run(&c, "SELECT more FROM tab.near WHERE pk = 'a' AND n = 0");
    assert_eq!(fetched, json!([{ "more": { "N": "7" } }]));
    for statement in [
        "SELECT more FROM tab.far",
        "SELECT * FROM tab.far WHERE g = 'x' AND (n = 1 OR more = 7)",
    ] {
        assert!(refused(&c, statement).1.contains("does not project"));
    }
    let request = json!({ "Statement": "SELECT * FROM tab.far", "ConsistentRead": true });
    assert!(
        c.refused("ExecuteStatement", request)
            .1
            .starts_with("Strongly consistent")
    );
}

#[test]
fn mistakes_have_dynamodbs_errors() {
    let c = filled();
    let cases = "\
        SELEC * FROM tab => Expected data manipulation
        SELECT * tab => Expected FROM after SELECT list
        SELECT * FROM tab WHERE => Unexpected term
        SELECT * FROM tab WHERE a = 'x => A quote is not closed
        SELECT * FROM tab; DELETE FROM tab => Only one query is allowed
        SELECT * FROM tab LIMIT 2 => Unsupported clause: LIMIT at 1:25:1
        SELECT COUNT(*) FROM tab => Unexpected path component at 1:8:5
        SELECT a AS b FROM tab => Aliasing is not supported
        SELECT a.x, b.x FROM tab => Duplicate identifiers in select clause: x
        SELECT a, a.b FROM tab => Two document paths overlap
        SELECT * FROM tab.nothing => The table does not have the specified index
        SELECT * FROM \"arn:aws:dynamodb:r:0:table/tab\" => Table name should be
        SELECT * FROM tab WHERE pk = ? => Number of parameters
        SELECT * FROM tab WHERE pk = 1 => data type in table's schema: Key pk
        SELECT * FROM tab WHERE n + 1 = 2 => Unsupported operator in Condition Expression. Operator: +
        SELECT * FROM tab WHERE \"a=a OR size\"(n) = 2 => Unrecognized function
        SELECT * FROM tab WHERE n BETWEEN 2 AND 1 => requires upper bound
        SELECT * FROM tab ORDER BY sk => Must have WHERE clause
        SELECT * FROM tab WHERE n = 1 ORDER BY sk => non-optional hash key
        SELECT * FROM tab WHERE pk = 'a' ORDER BY n => must be part of the primary key
        SELECT * FROM tab WHERE pk IN ['a', 'b'] ORDER BY sk => Must have hash key in ORDER BY
        SELECT * FROM tab WHERE pk IN ['a','b','c','d','e','f'] AND sk IN [1,2,3,4,5,6,7,8,9] => Too many decomposed
        INSERT INTO tab VALUE {'pk': 'a'} => should be present in the item: Key sk
        INSERT INTO tab VALUE {\"pk\": 'a'} => Tuple keys must be of type String
        INSERT INTO tab VALUE {'pk': \"a\"} => strings have single quotes
        INSERT INTO tab VALUE {'s': <<1, 'a'>>} => Unsupported data type in Bag
        UPDATE tab SET n = 1 => mandatory equality
        UPDATE tab SET sk = 2 WHERE pk = 'a' AND sk = 1 => Cannot update attribute sk
        UPDATE tab SET s = set_add(t, <<1>>) => The first argument to SET_ADD
        DELETE FROM tab WHERE pk = 'a' AND sk = 1 OR n = 1 => mandatory equality
        DELETE FROM tab WHERE pk = 'a' AND sk = 1 AND sk = 2 => Multiple conditions on same key sk
        DELETE FROM tab RETURNING ALL NEW * => Only RETURNING ALL OLD *
        EXISTS(SELECT * FROM tab) => EXISTS can only be used";
    for (statement, why) in cases
        .lines()
        .map(|line| line.trim().split_once(" => ").unwrap())
    {
        let (name, message) = refused(&c, statement);
        assert!(
            name == "ValidationException" && message.contains(why),
            "{statement}: {name} {message}"
        );
    }
    assert_eq!(
        refused(&c, "SELECT * FROM nothing").0,
        "ResourceNotFoundException"
    );
}

#[test]
fn no_statement_overflows_the_stack() {
    let c = filled();
    for part in [
        "(", "[", "{'a':", "- ", "NOT ", "size(", "1+", "n=1 OR ", "n IN(", "a.", "NOT(",
    ] {
        for head in ["SELECT * FROM tab WHERE", "UPDATE tab SET n ="] {
            let statement = format!("{head} {}n=1", part.repeat(8000 / part.len()));
            assert_eq!(refused(&c, &statement).0, "ValidationException");
        }
    }
    let longest = format!(
        "SELECT * FROM tab WHERE {}pk='a'{}",
        "(".repeat(149),
        " OR pk='a')".repeat(149)
    );
    assert_eq!(pages(&c, &longest, 9), "a0 a1 a2 a3 a4");
    run(
        &c,
        &format!("UPDATE tab SET n = n{} {KEY}", "+1".repeat(100)),
    );
}

#[test]
fn each_statement_of_a_batch_has_its_outcome() {
    let c = filled();
    let batch =
        |statements: &[&str]| c.ask("BatchExecuteStatement", several("Statements", statements));
    let update = format!("UPDATE tab SET n = 7 {KEY} RETURNING MODIFIED NEW *");
    let answer = batch(&[
        &update,
        "INSERT INTO tab VALUE {'pk': 'z', 'sk': 1}",
        "INSERT INTO tab VALUE {'pk': 'b', 'sk': 1}",
        "DELETE FROM tab WHERE pk = 'c' AND sk = 1 AND n = 0",
        "DELETE FROM nothing",
        "DELETE",
    ])
    .unwrap();
    let seven = json!({ "TableName": "tab", "Item": { "n": { "N": "7" } } });
    assert_eq!(answer["Responses"][0], seven);
    let codes = (1..6).map(|at| {
        answer["Responses"][at]["Error"]["Code"]
            .as_str()
            .unwrap_or("-")
    });
    assert_eq!(
        codes.collect::<Vec<_>>().join(" "),
        "- DuplicateItem ConditionalCheckFailed ResourceNotFound ValidationError"
    );
    assert_eq!(
        answer["ConsumedCapacity"],
        json!([{ "TableName": "tab", "CapacityUnits": 2.0 }])
    );

    let select = format!("SELECT n FROM tab {KEY}");
    let answer = batch(&[
        &select,
        "SELECT * FROM tab WHERE pk = 'y' AND sk = 1",
        "SELECT * FROM tab WHERE pk = 'a'",
    ])
    .unwrap();
    assert_eq!(answer["Responses"][0], seven);
    assert_eq!(answer["Responses"][1], json!({ "TableName": "tab" }));
    assert_eq!(answer["Responses"][2]["Error"]["Code"], "ValidationError");
    assert!(
        batch(&[&select, &update])
            .unwrap_err()
            .1
            .starts_with("Read and write")
    );
    assert!(
        batch(&[&update, &update])
            .unwrap_err()
            .1
            .ends_with("duplicates")
    );
    assert!(
        batch(&[&*select; 26])
            .unwrap_err()
            .1
            .ends_with("equal to 25")
    );
}

#[test]
fn a_transaction_is_done_whole_and_once() {
    let c = filled();
    let request = |statements: &[&str]| several("TransactStatements", statements);
    let update = format!("UPDATE tab SET n = n + 1 {KEY}");
    let select = format!("SELECT n FROM tab {KEY}");
    for (second, why) in [
        (
            "INSERT INTO tab VALUE {'pk': 'b', 'sk': 1}",
            "[None, DuplicateItem]",
        ),
        (
            "EXISTS(SELECT * FROM tab WHERE pk = 'b' AND sk = 1 AND n = 0)",
            "[None, ConditionalCheckFailed]",
        ),
        (
            "EXISTS(SELECT * FROM tab WHERE pk = 'b' AND sk = 1)",
            "TransactStatements[1]: EXISTS() must",
        ),
        ("DELETE FROM nothing", "[None, ResourceNotFound]"),
        (
            "DELETE FROM tab RETURNING ALL OLD *",
            "RETURNING clause is not supported",
        ),
        (&update, "multiple operations on one item"),
        (&select, "both read and write"),
    ] {
        let (_, message) = c.refused("ExecuteTransaction", request(&[&update, second]));
        assert!(message.contains(why), "{second}: {message}");
    }
    let mut once = request(&[
        &update,
        "INSERT INTO tab VALUE {'pk': 'z', 'sk': 1}",
        "EXISTS(SELECT * FROM tab WHERE pk = 'b' AND sk = 1 AND n = 1)",
        "DELETE FROM tab WHERE pk = 'c' AND sk = 1",
    ]);
    once["ClientRequestToken"] = "once".into();
    c.ok("ExecuteTransaction", once.clone());
    c.ok("ExecuteTransaction", once);
    let read = c.ok(
        "ExecuteTransaction",
        request(&[&select, "SELECT * FROM tab WHERE pk = 'c' AND sk = 1"]),
    );
    assert_eq!(
        read["Responses"],
        json!([{ "Item": { "n": { "N": "2" } } }, {}])
    );
}

fn conditions() -> impl Strategy<Value = String> {
    let leaf = "pk (=|=|=|<>|>) '[a-d]'|pk IN \\['[a-d]', '[a-d]'\\]|sk (=|<|<=|>|>=|<>) [0-4]|[0-4] (<|>=) sk|\
        sk BETWEEN [0-2] AND [2-4]|sk IN \\[[0-4], [0-4]\\]|n = [01]|sk = n";
    leaf.prop_recursive(3, 8, 2, |inner| {
        (inner.clone(), "AND|AND|OR|OR|AND NOT", inner)
            .prop_map(|(a, joint, b)| format!("({a} {joint} {b})"))
    })
}

proptest! {
    /// `NOT NOT` hides the keys, so the same condition is evaluated by a scan.
    #[test]
    fn spans_find_what_a_scan_finds(a in conditions(), b in conditions(), limit in 1..6u32) {
        let c = filled();
        let found = |condition: &str| {
            let all = pages(&c, &format!("SELECT id FROM tab WHERE {condition}"), limit).replace('|', " ");
            let mut ids: Vec<String> = all.split_whitespace().map(str::to_owned).collect();
            ids.sort();
            ids
        };
        for condition in [format!("{a} AND {b}"), format!("pk = 'a' AND {a} OR {b} AND pk IN ['b', 'a']")] {
            prop_assert_eq!(found(&condition), found(&format!("NOT NOT ({condition})")));
        }
    }

    #[test]
    fn any_text_is_answered(
        head in "SELECT |SELECT \\* FROM tab WHERE |UPDATE tab SET |INSERT INTO tab VALUE |EXISTS",
        tail in "(pk|sk|size|1|e|é|'a'| AND | IN | IS | NOT |<<|>>|[-+*/=<(){}\\[\\].,:;?'\" ]){0,12}",
    ) {
        if let Err((name, why)) = Cluster::with_table().ask("ExecuteStatement", json!({ "Statement": head + &tail })) {
            prop_assert_eq!(name, "ValidationException", "{}", why);
        }
    }
}

#[test]
fn an_update_may_begin_with_from() {
    let c = filled();
    let statement =
        "FROM tab WHERE pk = ? AND sk = 1 AND n = 1 SET n = ? REMOVE id RETURNING ALL NEW *";
    let request = json!({ "Statement": statement, "Parameters": [{ "S": "a" }, { "N": "7" }] });
    let item = json!({ "pk": { "S": "a" }, "sk": { "N": "1" }, "n": { "N": "7" } });
    assert_eq!(
        c.ok("ExecuteStatement", request.clone())["Items"],
        json!([item])
    );
    assert_eq!(
        c.refused("ExecuteStatement", request).0,
        "ConditionalCheckFailedException"
    );
    for wrong in [
        format!("FROM tab {KEY}"),
        format!("FROM tab SET n = 1 {KEY}"),
    ] {
        assert_eq!(refused(&c, &wrong).0, "ValidationException");
    }
}
