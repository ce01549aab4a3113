//! Compares the query language with a scan of a plain map: what a query finds, and how it ranks.
//!
//! A [`Query`] is built from its parts together with its answer, so the model has no parser and shares no code with the product.

use crate::cluster::Cluster;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// Only the words that begin with `ink` share a stem. Earlier words are more frequent in documents.
const WORDS: [&str; 11] = [
    "red", "ink", "entré", "john doe", "redx", "inks", "日本", "e-bike", "entry", "inking", "redxy",
];

/// Names, and the rest of their definitions.
const FIELDS: [(&str, &str); 6] = [
    ("title", "TEXT WEIGHT 2 NOSTEM"),
    ("body", "TEXT"),
    ("tags", "TAG INDEXMISSING"),
    ("n", "NUMERIC"),
    ("at", "GEO"),
    ("v", "VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2"),
];
const TITLE: usize = 0;
const BODY: usize = 1;
const TAGS: usize = 2;
const NUMBER: usize = 3;
const PLACE: usize = 4;
const VECTOR: usize = 5;
const TEXTS: &[usize] = &[TITLE, BODY];
const WEIGHTS: [f64; 2] = [2.0, 1.0];

// The kinds of tokens that precedence depends on, as bits of a set.
const WORD: u8 = 1;
const QUOTE: u8 = 2;
const MINUS: u8 = 4;
const TILDE: u8 = 8;
const BAR: u8 = 16;
const OTHER: u8 = 32;

const TEXT_FORMS: usize = 14;
const FORMS: usize = TEXT_FORMS + 12;
const ENOUGH_MEMORY: usize = usize::MAX / 2;

#[derive(Default)]
struct Document {
    /// For each field: numbers, or positions in [`WORDS`].
    values: [Vec<usize>; 6],
    fields_expire_at_ms: [Option<u64>; 6],
    expires_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Default)]
struct Hit {
    score: f64,
    /// The weights of the matching tag conditions.
    tags: f64,
}

/// For each document, in the order of the keys.
type Hits = Vec<Option<Hit>>;

#[derive(Clone)]
struct Query {
    text: String,
    hits: Hits,
    /// It has tags outside of negations.
    has_tags: bool,
    /// One of those is optional or weighted. Then all of them add to the score.
    ranks_tags: bool,
    dialect: u8,
    first_token: u8,
    /// The tokens that follow its outermost operands.
    joints: u8,
    /// The tokens that would continue its last operand if they followed it.
    reach: u8,
}

fn both(left: Option<Hit>, right: Option<Hit>) -> Option<Hit> {
    Some(Hit {
        score: left?.score + right?.score,
        tags: left?.tags + right?.tags,
    })
}

/// Each operator names the tokens that its right operand reaches over in dialects 1 and 2. It adds only the parentheses that follow from these.
impl Query {
    fn and(self, right: Query) -> Query {
        self.infix(" ", [BAR, 0], right, both)
    }

    fn or(self, right: Query) -> Query {
        self.infix("|", [0, !BAR], right, |a, b| both(a, b).or(a).or(b))
    }

    fn negated(mut self) -> Query {
        (self.has_tags, self.ranks_tags) = (false, false);
        self.prefix("-", MINUS, [WORD | BAR | OTHER, 0])
            .map(|hit| hit.is_none().then(Hit::default))
    }

    fn optional(mut self) -> Query {
        self.ranks_tags = self.has_tags;
        self.prefix("~", TILDE, [!TILDE, 0])
            .map(|hit| Some(hit.unwrap_or_default()))
    }

    /// Its words must have been looked for in that field only.
    fn in_field(self, field: usize) -> Query {
        self.prefix(&format!("@{}:", FIELDS[field].0), OTHER, [BAR, 0])
    }

    fn weighted(mut self, weight: f64) -> Query {
        self.enclose_if(true);
        self.text += &format!("=>{{$weight: {weight}}}");
        self.ranks_tags = self.has_tags;
        self.map(|hit| {
            hit.map(|it| Hit {
                score: weight * it.score,
                tags: weight * it.tags,
            })
        })
    }

    fn map(mut self, change: impl Fn(Option<Hit>) -> Option<Hit>) -> Query {
        self.hits.iter_mut().for_each(|hit| *hit = change(*hit));
        self
    }

    fn prefix(mut self, operator: &str, token: u8, reach: [u8; 2]) -> Query {
        self.become_operand(reach);
        self.text.insert_str(0, operator);
        (self.first_token, self.joints) = (token, 0);
        self
    }

    fn infix(
        mut self,
        operator: &str,
        reach: [u8; 2],
        mut right: Query,
        combine: fn(Option<Hit>, Option<Hit>) -> Option<Hit>,
    ) -> Query {
        right.become_operand(reach);
        let token = if operator == "|" {
            BAR
        } else {
            right.first_token
        };
        self.enclose_if(self.reach & token != 0);
        self.text.extend([operator, right.text.as_str()]);
        (self.joints, self.reach) = (self.joints | token, right.reach);
        self.has_tags |= right.has_tags;
        self.ranks_tags |= right.ranks_tags;
        for (hit, other) in self.hits.iter_mut().zip(right.hits) {
            *hit = combine(*hit, other);
        }
        self
    }

    fn become_operand(&mut self, reach: [u8; 2]) {
        let reach = reach[usize::from(self.dialect > 1)];
        self.enclose_if(self.joints & !reach != 0);
        self.reach |= reach;
    }

    fn enclose_if(&mut self, is_needed: bool) {
        if is_needed {
            self.text = format!("({})", self.text);
            (self.first_token, self.joints, self.reach) = (OTHER, 0, 0);
        }
    }
}

fn escaped(word: &str) -> String {
    word.replace(' ', "\\ ").replace('-', "\\-")
}

fn stem(word: &str) -> &str {
    if word.starts_with("ink") { "ink" } else { word }
}

fn letters(word: &str, skipped: usize, count: usize) -> String {
    word.chars().skip(skipped).take(count).collect()
}

fn without_last_letter(word: &str) -> String {
    letters(word, 0, word.chars().count() - 1)
}

fn levenshtein(left: &str, right: &str) -> usize {
    let mut row = Vec::from_iter(0..=right.chars().count());
    for a in left.chars() {
        let above = row.clone();
        row[0] += 1;
        for (at, b) in right.chars().enumerate() {
            row[at + 1] = (above[at] + usize::from(a != b)).min(1 + row[at].min(above[at + 1]));
        }
    }
    row[row.len() - 1]
}

/// For each text field, which of the [`WORDS`] match.
type Term = [[bool; WORDS.len()]; 2];

fn term(matches: impl Fn(&str) -> bool) -> Term {
    [WORDS.map(matches); 2]
}

fn stemmed(word: &str) -> Term {
    [
        WORDS.map(|it| it == word),
        WORDS.map(|it| stem(it) == stem(word)),
    ]
}

/// One of the five patterns that words and tags have in common.
fn pattern(form: usize, word: &str) -> (String, Term) {
    let (head, middle, tail) = (
        letters(word, 0, 2),
        letters(word, 1, 2),
        letters(word, 1, 9),
    );
    let most = without_last_letter(word);
    match form {
        0 => (
            format!("{}*", escaped(&head)),
            term(|it| it.starts_with(&head)),
        ),
        1 => (
            format!("*{}", escaped(&tail)),
            term(|it| it.ends_with(&tail)),
        ),
        2 => (
            format!("*{}*", escaped(&middle)),
            term(|it| it.contains(&middle)),
        ),
        3 => (
            format!("w'{most}?'"),
            term(|it| without_last_letter(it) == most),
        ),
        _ => (
            format!("w'*?{middle}*'"),
            term(|it| letters(it, 1, 9).contains(&middle)),
        ),
    }
}

/// A cluster, and the documents that it should have.
struct Model {
    cluster: Cluster,
    documents: BTreeMap<String, Document>,
    random: SmallRng,
    seed: u64,
    is_json: bool,
    dialect: u8,
    /// How many documents all queries have found.
    found: usize,
}

impl Model {
    /// An odd seed has JSON documents, and an even one hashes.
    fn new(seed: u64, memory_bytes: usize, documents: usize) -> Model {
        let mut model = Model {
            cluster: Cluster::new(memory_bytes),
            documents: BTreeMap::new(),
            random: SmallRng::seed_from_u64(seed),
            seed,
            is_json: seed % 2 == 1,
            dialect: 1,
            found: 0,
        };
        (0..documents).for_each(|number| model.set(&format!("d:{number}"), 0.8));
        let (on, root) = if model.is_json {
            ("JSON", "$.")
        } else {
            ("HASH", "")
        };
        let fields = FIELDS.map(|(name, kind)| format!("{root}{name} AS {name} {kind}"));
        model.run(&format!(
            "FT.CREATE i ON {on} PREFIX 1 d: SCHEMA {}",
            fields.join(" ")
        ));
        model
    }

    fn run(&self, line: &str) -> String {
        let reply = self.cluster.run(line);
        assert!(
            !reply.starts_with('-'),
            "seed {}: {line}: {reply}",
            self.seed
        );
        reply
    }

    fn below(&mut self, end: usize) -> usize {
        self.random.random_range(0..end)
    }

    /// A value as a command has it.
    fn stored(&self, field: usize, values: &[usize]) -> String {
        let words = || values.iter().map(|it| WORDS[*it]);
        let text = match (field, self.is_json) {
            (TITLE, _) => Vec::from_iter(words().map(escaped))
                .join(", ")
                .to_uppercase(),
            (BODY, _) => Vec::from_iter(words().map(escaped))
                .join(" ")
                .replace("x ", "x the "),
            (TAGS, true) => return format!("{:?}", Vec::from_iter(words())),
            (TAGS, false) => Vec::from_iter(words()).join(", ").to_uppercase(),
            (NUMBER, _) => return (values[0] as i64 - 3).to_string(),
            (PLACE, _) => format!("{},0", values[0]),
            (_, true) => return format!("[97,{}]", 97 + values[0]),
            (_, false) => format!("a{}", char::from(b'a' + values[0] as u8)),
        };
        if self.is_json {
            format!("{text:?}")
        } else {
            text
        }
    }

    /// Writes one field, and each other field with a probability.
    fn set(&mut self, key: &str, probability: f64) {
        let mut document = self.documents.remove(key).unwrap_or_default();
        let (certain, mut pairs) = (self.below(FIELDS.len()), Vec::new());
        for (field, count_max) in [3, 9, 3, 1, 1, 1].into_iter().enumerate() {
            if field != certain && !self.random.random_bool(probability) {
                continue;
            }
            let count = 1 + self.below(count_max);
            let values = (0..count).map(|_| self.below(WORDS.len()).min(self.below(WORDS.len())));
            document.values[field] = values.collect();
            document.fields_expire_at_ms[field] = None;
            let (name, value) = (FIELDS[field].0, self.stored(field, &document.values[field]));
            pairs.push(if self.is_json {
                format!("{name:?}:{value}")
            } else {
                format!("{name} `{value}`")
            });
        }
        self.run(&if self.is_json {
            format!("JSON.MERGE {key} $ `{{{}}}`", pairs.join(","))
        } else {
            format!("HSET {key} {}", pairs.join(" "))
        });
        self.documents.insert(key.into(), document);
    }

    /// Changes one of so many keys, and lets a millisecond pass.
    fn write(&mut self, keys: usize) {
        let now_ms = self.cluster.store.0.lock().now_ms + 1;
        let (key, field) = (format!("d:{}", self.below(keys)), self.below(FIELDS.len()));
        let (name, at_ms, choice) = (
            FIELDS[field].0,
            now_ms + self.below(60) as u64,
            self.below(12),
        );
        let document = self.documents.entry(key.clone()).or_default();
        match (choice, self.is_json) {
            (0, _) => {
                *document = Document::default();
                self.run(&format!("DEL {key}"));
            }
            (1, _) => {
                document.expires_at_ms = Some(at_ms);
                self.run(&format!("PEXPIREAT {key} {at_ms}"));
            }
            (2, false) => {
                document.fields_expire_at_ms[field] = Some(at_ms);
                self.run(&format!("HPEXPIREAT {key} {at_ms} FIELDS 1 {name}"));
            }
            (3, is_json) => {
                document.values[field].clear();
                let (command, root) = if is_json {
                    ("JSON.DEL", "$.")
                } else {
                    ("HDEL", "")
                };
                self.run(&format!("{command} {key} {root}{name}"));
            }
            _ => self.set(&key, 0.3),
        }
        self.cluster.store.0.lock().now_ms = now_ms;
        let has_passed = |time: Option<u64>| time.is_some_and(|at_ms| at_ms <= now_ms);
        self.documents.retain(|_, it| {
            for (values, time) in it.values.iter_mut().zip(it.fields_expire_at_ms) {
                if has_passed(time) {
                    values.clear();
                }
            }
            !has_passed(it.expires_at_ms) && it.values.iter().any(|values| !values.is_empty())
        });
    }

    fn split_and_merge(&mut self) {
        let cuts = (0..self.below(4))
            .map(|_| 1 + self.below(16_383) as u16)
            .collect();
        self.cluster.store.0.lock().cuts = cuts;
    }

    /// BM25 with k1 = 1.2 and b = 0.75, over all documents. A word counts as often as its field's weight says.
    fn scores(&self, fields: &[usize], term: Term) -> Hits {
        let (mut counts, mut all_lengths, mut with_term) = (Vec::new(), 0.0_f64, 0.0_f64);
        for Document { values, .. } in self.documents.values() {
            let occurrences = |field: &usize| {
                WEIGHTS[*field]
                    * values[*field]
                        .iter()
                        .filter(|it| term[*field][**it])
                        .count() as f64
            };
            let frequency: f64 = fields.iter().map(occurrences).sum();
            let length: f64 = TEXTS
                .iter()
                .map(|it| WEIGHTS[*it] * values[*it].len() as f64)
                .sum();
            all_lengths += length;
            with_term += frequency.min(1.0);
            counts.push((frequency, length));
        }
        let documents = counts.len() as f64;
        let rarity = ((documents + 1.0) / (with_term + 0.5)).ln();
        Vec::from_iter(counts.into_iter().map(|(frequency, length)| {
            let saturation = 0.3 + 0.9 * length * documents / all_lengths;
            let score = rarity * 2.2 * frequency / (frequency + saturation);
            (frequency > 0.0).then_some(Hit { score, tags: 0.0 })
        }))
    }

    /// Both terms stand in one field, the second at one of the `offsets` from the first.
    fn near(&self, fields: &[usize], [a, b]: [Term; 2], offsets: &[isize]) -> Hits {
        let scores = self
            .scores(fields, a)
            .into_iter()
            .zip(self.scores(fields, b));
        Vec::from_iter(
            scores
                .zip(self.documents.values())
                .map(|(scores, document)| {
                    let is_near = |field: &usize| {
                        let words = &document.values[*field];
                        let has = |term: &Term, at: usize| {
                            words.get(at).is_some_and(|it| term[*field][*it])
                        };
                        (0..words.len()).any(|at| {
                            has(&a, at)
                                && offsets
                                    .iter()
                                    .any(|by| has(&b, at.wrapping_add_signed(*by)))
                        })
                    };
                    both(scores.0, scores.1).filter(|_| fields.iter().any(is_near))
                }),
        )
    }

    fn scan(&self, field: usize, matches: impl Fn(&[usize]) -> bool) -> Hits {
        let hit = |it: &Document| matches(&it.values[field]).then(Hit::default);
        self.documents.values().map(hit).collect()
    }

    /// `a` and `b` have different stems.
    fn text_form(&self, form: usize, fields: &[usize], [a, b]: [usize; 2]) -> (String, Hits) {
        let (word, other) = (WORDS[a], WORDS[b]);
        let (x, y) = (escaped(word), escaped(other));
        let exact = |word: &str| term(|it| it == word);
        let (scores, stems) = (
            |it: Term| self.scores(fields, it),
            [word, other].map(stemmed),
        );
        match form {
            0 => (x.to_uppercase(), scores(stems[0])),
            1 => {
                let pairs = scores(stems[0]).into_iter().zip(scores(stems[1]));
                (
                    format!("{x} {y}"),
                    pairs.map(|it| both(it.0, it.1)).collect(),
                )
            }
            2 => (format!("$w{a}"), scores(stems[0])),
            3 => (format!("\"{x}\""), scores(exact(word))),
            4 => (
                format!("\"{x} {y}\""),
                self.near(fields, [word, other].map(exact), &[1]),
            ),
            5 => (
                format!("\"{x} {x}\""),
                self.near(fields, [exact(word); 2], &[1]),
            ),
            6 => (
                format!("({x} {y})=>{{$slop: 1}}"),
                self.near(fields, stems, &[-2, -1, 1, 2]),
            ),
            7 => (
                format!("({x} $w{b})=>{{$slop: 2; $inorder: true}}"),
                self.near(fields, stems, &[1, 2, 3]),
            ),
            8 => {
                let signs = "%".repeat(1 + b % 3);
                (
                    format!("{signs}{x}{signs}"),
                    scores(term(|it| levenshtein(it, word) <= signs.len())),
                )
            }
            _ => {
                let (text, term) = pattern(form - 9, word);
                (text, scores(term))
            }
        }
    }

    fn other_form(&self, form: usize, [a, b]: [usize; 2]) -> (String, Hits) {
        let any = |field: usize, matches: &dyn Fn(usize) -> bool| {
            self.scan(field, |all| all.iter().any(|it| matches(*it)))
        };
        let tags = |matches: &dyn Fn(usize) -> bool, tags: f64| -> Hits {
            any(TAGS, matches)
                .iter()
                .map(|it| it.and(Some(Hit { score: 0.0, tags })))
                .collect()
        };
        let (word, n) = (WORDS[a], a as i64 - 3);
        match form {
            0 => (
                format!("@tags:{{{} | $w{b}}}", escaped(word)),
                tags(&|it| it == a || it == b, 1.0),
            ),
            1 => (
                "@tags:{$first $last}".into(),
                tags(&|it| WORDS[it] == "john doe", 1.0),
            ),
            2 => (
                format!("@tags:{{\"{word}\"}}=>{{$weight: 3}}"),
                tags(&|it| it == a, 3.0),
            ),
            3 | 4 => {
                let (text, term) = pattern(if form == 3 { b % 3 } else { 3 + b % 2 }, word);
                (format!("@tags:{{{text}}}"), tags(&|it| term[0][it], 1.0))
            }
            5 => (
                format!("@n:[({n} {b}]"),
                any(NUMBER, &|it| a < it && it <= b + 3),
            ),
            6 => (format!("@n<={n}"), any(NUMBER, &|it| it <= a)),
            7 => (
                format!("@n!={n}"),
                self.scan(NUMBER, |all| !all.contains(&a)),
            ),
            8 => (
                format!("@at:[{a} 0 150 km]"),
                any(PLACE, &|it| it.abs_diff(a) <= 1),
            ),
            9 => (
                format!("@v:[VECTOR_RANGE {a}.5 $vector]"),
                any(VECTOR, &|it| it * it <= a),
            ),
            10 => (
                "ismissing(@tags)".into(),
                self.scan(TAGS, <[usize]>::is_empty),
            ),
            _ => ("*".into(), self.scan(TAGS, |_| true)),
        }
    }

    /// A query of one form, whose words are looked for in `fields`.
    fn leaf(&mut self, form: usize, fields: &[usize]) -> Query {
        let words = [(); 2].map(|()| self.below(WORDS.len()).min(self.below(WORDS.len())));
        if stem(WORDS[words[0]]) == stem(WORDS[words[1]]) {
            return self.leaf(form, fields);
        }
        let (text, hits) = match form.checked_sub(TEXT_FORMS) {
            None => self.text_form(form, fields, words),
            Some(form) => self.other_form(form, words),
        };
        let (first_token, joints, reach) = match (form, self.dialect) {
            // Plain words in a row are one operand in dialect 1.
            (0 | 1, 1) => (WORD, 0, WORD),
            (1, _) => (WORD, WORD, 0),
            _ if text.starts_with('"') => (QUOTE, 0, 0),
            _ => (OTHER, 0, 0),
        };
        Query {
            has_tags: text.starts_with("@tags"),
            ranks_tags: text.contains("$weight"),
            text,
            hits,
            dialect: self.dialect,
            first_token,
            joints,
            reach,
        }
    }

    fn tree(&mut self, depth: usize, fields: &[usize]) -> Query {
        let (choice, form, field) = (self.below(11), self.below(FORMS), self.below(2));
        if depth == 0 || choice == 0 {
            return self.leaf(form, fields);
        }
        if choice == 1 {
            let fields = Vec::from_iter(fields.contains(&field).then_some(field));
            return self.tree(depth - 1, &fields).in_field(field);
        }
        let left = self.tree(depth - 1, fields);
        match choice {
            2 => left.negated(),
            3 => left.optional(),
            4 => left.weighted([0.5, 4.0][field]),
            5..8 => left.and(self.tree(depth - 1, fields)),
            _ => left.or(self.tree(depth - 1, fields)),
        }
    }

    /// Checks the number of matches. Returns the words of the reply behind it.
    fn search(&mut self, query: &Query, options: &str) -> Vec<String> {
        let Query { text, dialect, .. } = query;
        let mut line = format!("FT.SEARCH i `{text}` NOCONTENT {options}");
        if *dialect > 1 {
            line += &format!(" DIALECT {dialect}");
        }
        if text.contains('$') {
            let used = (0..WORDS.len()).filter(|it| text.contains(&format!("$w{it}")));
            let pairs = Vec::from_iter(used.map(|it| format!("w{it} `{}`", escaped(WORDS[it]))));
            let (count, pairs) = (6 + 2 * pairs.len(), pairs.join(" "));
            line += &format!(" PARAMS {count} first John last Doe vector aa {pairs}");
        }
        let (reply, count) = (self.run(&line), query.hits.iter().flatten().count());
        let mut words = reply[1..reply.len() - 1].split(' ').map(String::from);
        assert_eq!(
            words.next(),
            Some(count.to_string()),
            "seed {}: {line}",
            self.seed
        );
        self.found += count;
        words.collect()
    }

    /// Each of the best `count` results must have the score of its key, and the score of its rank.
    fn check_ranks(&mut self, query: &Query, count: usize) {
        // From this size on, the first search after a write may rank by the statistics before it.
        if self.documents.len() >= 1_000 {
            self.search(query, "LIMIT 0 1");
        }
        let reply = self.search(query, &format!("WITHSCORES LIMIT 0 {count}"));
        let hits = self.documents.keys().zip(&query.hits);
        let total = |hit: Hit| hit.score + if query.ranks_tags { hit.tags } else { 0.0 };
        let mut scores =
            BTreeMap::from_iter(hits.filter_map(|(key, hit)| Some((key, total((*hit)?)))));
        let mut best = Vec::from_iter(scores.values().copied());
        best.sort_by(|a, b| b.total_cmp(a));
        let case = format!(
            "seed {}, dialect {}: {}",
            self.seed, query.dialect, query.text
        );
        assert_eq!(reply.len(), 2 * count.min(best.len()), "{case}");
        for (pair, of_rank) in reply.chunks(2).zip(&best) {
            // A query that ranks nothing gives each document its own score, which is 1.
            let base = if best[0] == 0.0 && reply[1] == "1" {
                1.0
            } else {
                0.0
            };
            let score = pair[1].parse::<f64>().unwrap() - base;
            let is_near = |expected: f64| (score - expected).abs() <= 1e-5 * expected;
            let of_key = scores.remove(&pair[0]);
            assert!(
                is_near(*of_rank) && of_key.is_some_and(is_near),
                "{case}: {pair:?}, but the key has {of_key:?} and the rank {of_rank}"
            );
        }
    }

    fn check_order(&mut self, query: &Query, offset: usize, count: usize) {
        let reply = self.search(query, &format!("SORTBY n DESC LIMIT {offset} {count}"));
        let hits = self.documents.iter().zip(&query.hits);
        let mut all = Vec::from_iter(hits.filter_map(|(entry, hit)| hit.and(Some(entry))));
        all.sort_by_key(|(_, it)| std::cmp::Reverse(it.values[NUMBER].first().copied()));
        let keys = Vec::from_iter(all.iter().skip(offset).take(count).map(|it| it.0.clone()));
        assert_eq!(
            reply, keys,
            "seed {}, dialect {}: {}",
            self.seed, query.dialect, query.text
        );
    }

    fn check_tree(&mut self, depth_max: usize) {
        self.dialect = 1 + self.below(2) as u8;
        let (depth, offset, count) = (1 + self.below(depth_max), self.below(4), self.below(40));
        let query = self.tree(depth, TEXTS);
        self.check_ranks(&query, count);
        self.check_order(&query, offset, count + 1);
    }
}

/// Checks each ordered pair of forms in both dialects. The left form's words are looked for in `fields`.
fn check_pairs(seed: u64, fields: &[usize], combine: fn(Query, Query) -> [Query; 2]) {
    for dialect in [1, 2] {
        let mut model = Model::new(seed + u64::from(dialect), ENOUGH_MEMORY, 30);
        model.dialect = dialect;
        for left in 0..FORMS {
            model.write(30);
            model.cluster.model.indexes.tick();
            let left = model.leaf(left, fields);
            for right in 0..FORMS {
                for query in combine(left.clone(), model.leaf(right, TEXTS)) {
                    model.check_ranks(&query, 8);
                }
            }
        }
        assert!(model.found > 2 * FORMS * FORMS, "{}", model.found);
    }
}

#[test]
fn all_pairs_of_forms_in_intersections_and_unions() {
    check_pairs(0, TEXTS, |a, b| [a.clone().and(b.clone()), a.or(b)]);
}

#[test]
fn all_pairs_of_forms_beside_a_negation() {
    check_pairs(1, TEXTS, |a, b| {
        [a.clone().negated().and(b.clone()), a.or(b.negated())]
    });
}

#[test]
fn all_pairs_of_forms_in_a_negation() {
    check_pairs(2, TEXTS, |a, b| {
        [a.clone().and(b.clone()), a.or(b)].map(Query::negated)
    });
}

#[test]
fn all_pairs_of_forms_that_are_optional_or_weighted() {
    check_pairs(3, TEXTS, |a, b| {
        [a.clone().and(b.clone().optional()), a.weighted(2.5).or(b)]
    });
}

#[test]
fn all_pairs_of_forms_beside_a_field() {
    check_pairs(4, &[BODY], |a, b| {
        [
            a.clone().in_field(BODY).and(b.clone()),
            a.in_field(BODY).or(b),
        ]
    });
}

#[test]
fn deep_queries_beside_writes_expiry_splits_and_merges() {
    // Hashes and JSON: with enough memory, with too little for some shards, and without any.
    for seed in 0..8 {
        let memory_bytes = [ENOUGH_MEMORY, ENOUGH_MEMORY, 15_000, 0][seed as usize / 2];
        let mut model = Model::new(seed, memory_bytes, 60);
        for _ in 0..500 {
            match model.below(100) {
                0 => model.split_and_merge(),
                1..8 => model.cluster.model.indexes.tick(),
                8..30 => model.check_tree(5),
                _ => model.write(90),
            }
        }
        assert!(model.cluster.model.indexes.memory_bytes() <= memory_bytes);
        assert!(model.found > 1_000, "{}", model.found);
    }
}

/// The frequent words and tags fill several blocks of 128 postings in the one range, and the rare ones none.
#[test]
fn long_postings_with_deletions() {
    let mut model = Model::new(8, ENOUGH_MEMORY, 1_200);
    model.cluster.store.0.lock().cuts.clear();
    for round in 0..4 {
        for form in 0..FORMS {
            let query = model.leaf(form, TEXTS);
            model.check_ranks(&query, if round == 1 { 1_200 } else { 10 });
            model.check_tree(3);
            (0..round).for_each(|_| model.write(1_200));
        }
        if round == 2 {
            model.cluster.store.0.lock().cuts = [8_000].into();
        }
        model.cluster.model.indexes.tick();
    }
}
