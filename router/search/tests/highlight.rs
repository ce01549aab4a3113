//! `HIGHLIGHT` and `SUMMARIZE`.

use crate::cluster::Cluster;
use crate::commands::check;

#[test]
fn matching_words_are_marked() {
    let script = r#"
        FT.CREATE i SCHEMA t AS title TEXT b TEXT NOSTEM g TAG → OK
        HSET k t `Running, the Bär runs` b `runs run` g run → 3
        FT.SEARCH i run HIGHLIGHT → [1 k [t <b>Running</b>, the Bär <b>runs</b> b runs <b>run</b> g run]]
        FT.SEARCH i run HIGHLIGHT FIELDS 1 title TAGS ( ) → [1 k [t (Running), the Bär (runs) b runs run g run]]
        FT.SEARCH i @b:runs HIGHLIGHT RETURN 1 title → [1 k [title Running, the Bär runs]]
        FT.SEARCH i `runn*|%bar%|th*` HIGHLIGHT TAGS ( ) RETURN 3 title AS x → [1 k [x (Running), the (Bär) runs]]
        FT.SEARCH i `bär|(-runs)` HIGHLIGHT TAGS ( ) RETURN 1 t DIALECT 2 → [1 k [t Running, the (Bär) runs]]
        FT.SEARCH i `"bär runs"` VERBATIM HIGHLIGHT TAGS ( ) RETURN 1 t → [1 k [t Running, the (Bär) (runs)]]
        FT.SEARCH i run HIGHLIGHT NOCONTENT → [1 k]
        FT.SEARCH i run HIGHLIGHT FIELDS 1 x → -ERR Property 'x'…
        FT.SEARCH i run HIGHLIGHT TAGS ( → -ERR Bad arguments for TAGS…
        FT.CREATE j ON JSON SCHEMA $.t AS t TEXT → OK
        JSON.SET d $ {"t":"runs"} → OK
        FT.SEARCH j run HIGHLIGHT RETURN 1 t → [1 d [t <b>runs</b>]]
        FT.SEARCH j run HIGHLIGHT → -ERR HIGHLIGHT or SUMMARIZE of JSON…
    "#;
    check(&Cluster::new(usize::MAX / 2), script);
}

#[test]
fn texts_are_cut_to_fragments() {
    let script = "
        FT.CREATE i SCHEMA t TEXT → OK
        HSET k t `w0 w1 red w2 w3 w4 w5 w6 w7 w8 w9 red  fox x1 x2 x3` → 1
        FT.SEARCH i `red fox` SUMMARIZE LEN 2 → [1 k [t w1 red w2 w3... w9 red fox x1 x2... ]]
        FT.SEARCH i `red fox` SUMMARIZE FIELDS 1 t FRAGS 1 LEN 0 SEPARATOR ; HIGHLIGHT TAGS ( ) → [1 k [t (red) (fox);]]
        FT.SEARCH i x3 SUMMARIZE LEN 2 → [1 k [t x2 x3... ]]
        FT.SEARCH i * SUMMARIZE LEN 1 FRAGS 1 → [1 k [t w0 w1 red]]
        HSET k t `Henry IV` → 0
        FT.SEARCH i henry SUMMARIZE HIGHLIGHT → [1 k [t <b>Henry</b> ... ]]
        FT.SEARCH i * SUMMARIZE LEN 4294967295 FRAGS 4294967295 → [1 k [t Henry IV]]
        FT.SEARCH i * SUMMARIZE LEN -1 → -ERR Bad arguments for LEN…
    ";
    check(&Cluster::new(usize::MAX / 2), script);
}
