"""Measures the processor time of ranked full-text queries, against Tantivy on the same texts.

    ./x compare ranking [RANGES ...]

20,000 texts of 250 words belong to 100 tenants. They lie on three stores, in 1 range and then in 16. A query's time is the processor
time of all stores, less what they use when idle: the median of five rounds. Each query counts its matches and returns the best ten
with their texts. So does the search for a rare tag, whose time is the cost of a request as such.

Tantivy runs in this process, with one segment, the same stop words and an English stemmer. It counts the matches and ranks the best
ten. It parses no query and fetches no text, and it gives all fuzzy matches one score. Both must count the same matches.
It also runs with one index for each range, as it would if our shards were made of it.

The queries repeat, so the coordinator knows the statistics of their words. One kind adds a word that is new each time, and takes two rounds.
"""
import itertools
import statistics
import sys
import time

import tantivy
from tantivy import Filter, Occur, Query

import resp
from lab import Failure, Lab
from report import table
from search import load
from texts import STOP_WORDS, VOCABULARY, texts

TEXTS, TENANTS, ROUNDS, ROUND_SECONDS = 20_000, 100, 5, 0.3
# Each kind of query has so many variants, with other words.
VARIANTS = 10
# The places of the six words in the vocabulary: from common to rare.
RANKS = 50, 100, 300, 1_000, 3_000, 10_000
RARE, SEARCH, AGGREGATE = "one rare tag", "FT.SEARCH * LIMIT 0 10", "FT.AGGREGATE * LOAD * LIMIT 0 10"


class Reference:
    """Tantivy's index. The field `stems` serves plain words. `words` serves fuzzy ones, which are not stemmed."""

    def __init__(self, documents):
        """`documents` are numbered."""
        fields = tantivy.SchemaBuilder()
        for name, tokenizer in ("stems", "stems"), ("words", "words"), ("tenant", "raw"):
            fields.add_text_field(name, tokenizer_name=tokenizer)
        self.schema = fields.build()
        index = tantivy.Index(self.schema)
        self.stemmer = self.analyzer().filter(Filter.stemmer("english")).build()
        index.register_tokenizer("stems", self.stemmer)
        index.register_tokenizer("words", self.analyzer().build())
        writer = index.writer(heap_size=1 << 30, num_threads=1)
        for n, text in documents:
            writer.add_document(tantivy.Document(stems=text, words=text, tenant=str(n % TENANTS)))
        writer.commit()
        writer.wait_merging_threads()
        index.reload()
        self.searcher = index.searcher()
        assert self.searcher.num_segments == 1, self.searcher.num_segments

    @staticmethod
    def analyzer():
        return tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.simple()).filter(Filter.custom_stopword(STOP_WORDS))

    def term(self, field, text):
        return Query.term_query(self.schema, field, text, index_option="freq")

    def queries(self):
        """The variants of each kind of query, as pairs: in Redis's language, and for Tantivy."""
        unions = [("|".join(words), Query.boolean_query([(Occur.Should, self.term("stems", self.stemmer.analyze(it)[0])) for it in words]))
                  for words in ([VOCABULARY[rank + 3 * n] for rank in RANKS] for n in range(VARIANTS))]
        tenant = Occur.Must, self.term("tenant", "7")
        return {
            "six words, ranked": unions,
            "six words and a new one": [(text + "|new#", it) for text, it in unions],
            "six words behind a tenant": [(f"@tenant:{{7}} ({text})", Query.boolean_query([tenant, (Occur.Must, it)])) for text, it in unions],
            "one fuzzy word": [(f"%{it}%", Query.fuzzy_term_query(self.schema, "words", it, transposition_cost_one=False))
                               for it in VOCABULARY[500::200][:VARIANTS]],
        }

    def count(self, query):
        return self.searcher.search(query, 10, count=True).count


def micros(kinds, run, clock, idle_cores=0):
    """The processor time of one `run(variant)`, by kind. The kinds take turns, so that a disturbance meets them all."""
    def one_round(variants):
        before, began, count = clock(), time.monotonic(), 0
        while time.monotonic() < began + ROUND_SECONDS:
            for variant in variants:
                run(variant)
            count += len(variants)
        return (clock() - before - idle_cores * (time.monotonic() - began)) * 1e6 / count

    rounds = [{name: one_round(variants) for name, variants in kinds.items()} for _ in range(ROUNDS)]
    return {name: statistics.median(it[name] for it in rounds) for name in kinds}


def search(query):
    return "FT.SEARCH", "texts", query, "LIMIT", 0, 10, "DIALECT", 2


def measure(cluster, client, documents, counts):
    """`counts` has the number of matches of each query, by kind."""
    def ask(words):
        return client.ask(*words[:2], words[2].replace("#", str(next(numbers))), *words[3:])

    numbers = itertools.count()
    client.ask(*"FT.CREATE texts PREFIX 1 text: SCHEMA body TEXT tenant TAG rare TAG".split())
    load(cluster, (["HSET", f"text:{n}", "body", text, "tenant", n % TENANTS, "rare", f"r{n // 10}"] for n, text in enumerate(documents)))
    counts = {SEARCH: {"*": TEXTS}, RARE: {f"@rare:{{r{n * 197}}}": 10 for n in range(VARIANTS)}} | counts
    for variants in counts.values():
        for query, expected in variants.items():
            if (found := ask(search(query))[0]) != expected:
                raise Failure(f"{query} has {found} matches, not {expected}")
    commands = {name: list(map(search, variants)) for name, variants in counts.items()}
    commands[AGGREGATE] = ["FT.AGGREGATE texts * LOAD * LIMIT 0 10".split()]
    assert len(client.ask(*commands[AGGREGATE][0])[1:]) == 10
    cluster.wait_until_idle()
    idle_cores = statistics.median(cluster.busy_cores() for _ in range(3))
    return micros(commands, ask, cluster.cpu_seconds, idle_cores)


def main():
    documents = list(itertools.islice(texts(), TEXTS))
    reference = Reference(enumerate(documents))
    queries, rows = reference.queries(), []
    counts = {name: {text: reference.count(query) for text, query in pairs} for name, pairs in queries.items()}
    theirs = micros(queries, lambda pair: reference.count(pair[1]), time.process_time)
    for ranges in sys.argv[1:] or (1, 16):
        with Lab() as lab:
            cluster = lab.cluster("ranking", 3, ["--initial-ranges", ranges])
            cluster.keep_placement()
            with resp.Connection(cluster.leader_address()) as client:
                ours = measure(cluster, client, documents, counts)
            ranges = str(len(cluster.ranges()))
        shards = [Reference(list(enumerate(documents))[n::int(ranges)]) for n in range(int(ranges))]
        sharded = micros(queries, lambda pair: [it.count(pair[1]) for it in shards], time.process_time)
        rows += [[ranges, name, f"{ours[name]:.0f}", f"{its:.0f}; {sharded[name]:.0f}", f"{(ours[name] - ours[RARE]) / its:.2f}", ""] for name, its in theirs.items()]
        rows += [[ranges, name, f"{ours[name]:.0f}", "", "", ""] for name in (RARE, SEARCH)]
        rows.append([ranges, AGGREGATE, f"{ours[AGGREGATE]:.0f}", "", "", f"{ours[AGGREGATE] / ours[SEARCH]:.2f}"])
    print(table(["ranges", "query", "stores, µs", "Tantivy; in shards, µs", "(query − rare tag) ÷ Tantivy", "aggregation ÷ search"], rows))


if __name__ == "__main__":
    main()
