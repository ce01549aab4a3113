//! Examples of the query language. The trees follow from Redis's grammars; `model.rs` has the combinations.

use crate::cluster::Cluster;
use crate::commands::check;

fn cluster() -> Cluster {
    let cluster = Cluster::new(usize::MAX / 2);
    check(
        &cluster,
        r"
        FT.CREATE i SCHEMA t TEXT u TEXT g TAG n NUMERIC v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2 → OK
        HSET 1 t `bill for John\ Doe` g `ours,dark blue` → 2
        HSET 2 t `invoice entré` g ours,été → 2
        HSET 3 t `invoice number one` g theirs,x*[y] → 2
    ",
    );
    cluster
}

#[test]
fn each_dialect_has_its_precedences() {
    let cluster = cluster();
    for (query, first, second) in [
        (
            "x y|z w",
            "|{ &{ x y } &{ z w } }",
            "|{ &{ x y } &{ z w } }",
        ),
        ("(x) y|z", "&{ x |{ y z } }", "|{ &{ x y } z }"),
        ("x|y (z)", "&{ |{ x y } z }", "|{ x &{ y z } }"),
        ("x the y|z", "&{ x |{ y z } }", "|{ &{ x y } z }"),
        ("-x y", "NOT{ &{ x y } }", "&{ NOT{ x } y }"),
        ("-x|y", "NOT{ |{ x y } }", "|{ NOT{ x } y }"),
        ("-x @t:y", "NOT{ &{ x @t:y } }", "&{ NOT{ x } @t:y }"),
        ("-x -y", "&{ NOT{ x } NOT{ y } }", "&{ NOT{ x } NOT{ y } }"),
        (
            "~x -y",
            "OPTIONAL{ &{ x NOT{ y } } }",
            "&{ OPTIONAL{ x } NOT{ y } }",
        ),
        ("@t:x y", "@t:&{ @t:x @t:y }", "&{ @t:x y }"),
        ("@t:(x) y", "&{ @t:x y }", "&{ @t:x y }"),
        ("@t:(x)|y", "@t:|{ @t:x @t:y }", "|{ @t:x y }"),
        (
            "x y=>{$weight:2}",
            "&{ x y } => { $weight: 2; }",
            "&{ x y => {$weight: 2;} }",
        ),
    ] {
        let trees = [1, 2].map(|dialect| {
            let tree = cluster.run(&format!(
                "FT.EXPLAIN i `{query}` VERBATIM DIALECT {dialect}"
            ));
            let line = Vec::from_iter(tree.split_whitespace()).join(" ");
            line.replace("INTERSECT ", "&").replace("UNION ", "|")
        });
        assert_eq!(trees, [first, second], "{query}");
    }
}

#[test]
fn explain_has_the_format_of_redis() {
    let query = r#"(@t:bills "x y" ~@g:{b|c*}=>{$weight:2} @n>1)=>[KNN 3 @v $q]"#;
    let tree = "\
VECTOR {
  INTERSECT {
    @t:UNION {
      @t:bills
      @t:+bill(expanded)
      @t:bill(expanded)
    }
    EXACT {
      x
      y
    }
    OPTIONAL{
      TAG:@g {
        b
        PREFIX{c*}
      } => { $weight: 2; }
    }
    NUMERIC {1.000000 < @n <= inf}
  }
} => {K=3 nearest vectors to `$q` in vector index associated with field @v, yields distance as `__v_score`}
";
    assert_eq!(
        cluster().run(&format!("FT.EXPLAIN i `{query}` PARAMS 2 q ab DIALECT 2")),
        tree
    );
}

#[test]
fn parameters_wildcards_and_ranked_tags() {
    check(
        &cluster(),
        r"
        FT.SEARCH i `@g:{ours} bill|invoice` NOCONTENT → [2 1 2]
        FT.SEARCH i `@t:($v) $v* %$v% w'$v'` NOCONTENT PARAMS 2 v `John\ Doe` DIALECT 2 → [1 1]
        FT.SEARCH i `@t:($v) invoice` NOCONTENT PARAMS 2 v the DIALECT 2 → [0]
        FT.SEARCH i `@g:{$a $b} @g:{dark  $b} @g:{x | $a bl*}` NOCONTENT PARAMS 4 a dark b Blue DIALECT 2 → [1 1]
        FT.SEARCH i @g:{$a} NOCONTENT PARAMS 2 a ours|theirs DIALECT 2 → [0]
        FT.SEARCH i `w'entr?' @g:{w'?t?'}` NOCONTENT DIALECT 2 → [1 2]
        FT.SEARCH i `w'entr??' | @g:{w'*??t?'}` NOCONTENT DIALECT 2 → [0]
        FT.SEARCH i `@g:{w'?\*[y]'}` NOCONTENT DIALECT 2 → [1 3]
        FT.SEARCH i ~@g:{theirs} NOCONTENT → [3 3 1 2]
        FT.SEARCH i `@g:{été}=>{$weight:2} | @g:{theirs}=>{$weight:5}` NOCONTENT → [2 3 2]
        FT.SEARCH i `invoice the one` NOCONTENT SLOP 0 → [0]
        FT.SEARCH i `(invoice one)=>{$weight:2}` NOCONTENT SLOP 0 → [0]
        FT.SEARCH i `(invoice one)=>{$slop:5}` NOCONTENT SLOP 0 → [1 3]
        FT.SEARCH i `(invoice|bill) one` NOCONTENT SLOP 0 → [0]
        FT.SEARCH i `(invoice|bill) one` NOCONTENT SLOP 1 → [1 3]
        FT.SEARCH i `(number|bill) one` NOCONTENT SLOP 0 → [1 3]
        FT.SEARCH i `one (number|bill)` NOCONTENT SLOP 0 INORDER → [0]
    ",
    );
}

#[test]
fn a_phrase_stays_within_one_value_of_an_array() {
    check(
        &cluster(),
        r#"
        FT.CREATE j ON JSON SCHEMA $.t AS t TEXT → OK
        JSON.SET k $ `{"t":["one two","three four"]}` → OK
        FT.SEARCH j `two "three four"` NOCONTENT → [1 k]
        FT.SEARCH j `"two three" | w'?' | %x%` NOCONTENT → [0]
    "#,
    );
}

/// Before version 1.3, rust-stemmers panicked on this word.
#[test]
fn a_greek_word_is_found_by_its_stem() {
    check(
        &cluster(),
        "
        FT.CREATE el LANGUAGE greek SCHEMA t TEXT → OK
        HSET k t αντίθετε → 1
        FT.SEARCH el αντίθετε NOCONTENT → [1 k]
        FT.SEARCH el αντίθετος NOCONTENT → [1 k]
    ",
    );
}
