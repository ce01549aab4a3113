"""RedisVL: each kind of query over hashes and JSON, its caches, its router and its histories."""

import numpy
from common import DIMENSIONS, FILMS, embed, run, same, url
from redisvl.extensions.cache.embeddings import EmbeddingsCache
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.message_history import MessageHistory, SemanticMessageHistory
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.index import AsyncSearchIndex, SearchIndex
from redisvl.query import AggregateHybridQuery, CountQuery, FilterQuery, TextQuery, VectorQuery, VectorRangeQuery
from redisvl.query.filter import Geo, GeoRadius, Num, Tag, Text
from redisvl.utils.vectorize import CustomVectorizer

WORDS = CustomVectorizer(embed)


def schema(name, storage, algorithm):
    kinds = {"title": "tag", "plot": "text", "genre": "tag", "year": "numeric", "place": "geo"}
    vector = {"name": "vector", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": algorithm, "distance_metric": "cosine"}}
    return {"index": {"name": name, "prefix": name, "storage_type": storage},
            "fields": [*({"name": field, "type": kind} for field, kind in kinds.items()), vector]}


def records(storage):
    stored = (lambda it: it) if storage == "json" else (lambda it: numpy.array(it, "float32").tobytes())
    return [{"title": title, "plot": text, "genre": genre, "year": year, "place": f"{10 * n},50", "vector": stored(embed(text))}
            for n, (title, text, genre, year) in enumerate(FILMS)]


def queries(storage, algorithm):
    writer = SearchIndex.from_dict(schema(storage, storage, algorithm), redis_url=url())
    # An index also finds the keys that are older than itself.
    writer.load(records(storage)[:3], id_field="title")
    writer.create()
    writer.load(records(storage)[3:], id_field="title")
    index = SearchIndex.from_existing(storage, redis_url=url())
    same((index.schema.field_names, index.info()["num_docs"]), (writer.schema.field_names, 6))

    def titles(query):
        return [it["title"] for it in index.query(query)]

    for condition, expected in [
        (Tag("genre") == ["crime", "family"], "Heat Up Coco"),
        (Tag("genre") != "sci-fi", "Heat Up Coco"),
        (Num("year").between(1995, 2010, inclusive="left"), "Heat Up"),
        ((Num("year") > 2017) | (Tag("genre") == "crime"), "Heat Dune"),
        ((Num("year") != 2010) & (Tag("genre") == "sci-fi"), "Alien Dune"),
        (Text("plot") == "desert planet", "Dune"),
        (Text("plot") != "thieves", "Alien Up Coco Dune"),
        (Text("plot") % "fight", "Alien Dune"),
        (Text("plot") % "ball*|%gitar%", "Up Coco"),
        (Geo("place") == GeoRadius(10, 50, 800, "km"), "Alien Heat Up"),
    ]:
        same(titles(FilterQuery(condition, ["title"], sort_by="year")), expected.split())
        same(index.query(CountQuery(condition)), len(expected.split()))
        same(set(titles(VectorQuery(embed("any"), "vector", ["title"], condition))), set(expected.split()))
    wanted = embed("thieves robbing banks")
    same(titles(VectorQuery(wanted, "vector", ["title"], num_results=2)), ["Heat", "Inception"])
    same(titles(VectorRangeQuery(wanted, "vector", ["title"], distance_threshold=0.5)), ["Heat"])
    same(titles(VectorRangeQuery(wanted, "vector", ["title"], Tag("genre") == "sci-fi", distance_threshold=0.9)), ["Inception"])
    same(titles(TextQuery("the thieves of dreams", "plot", return_fields=["title"])), ["Inception", "Heat"])
    # The word changes the order of the two nearest.
    hybrid = AggregateHybridQuery("dreams", "plot", wanted, "vector", alpha=0.1, return_fields=["title"], num_results=2)
    same(titles(hybrid), ["Inception", "Heat"])
    pages = index.paginate(FilterQuery("*", ["title"], sort_by="year"), page_size=4)
    same([it["title"] for page in pages for it in page], [it[0] for it in FILMS])
    same([len(it) for it in index.batch_query([FilterQuery(Tag("genre") == genre) for genre in ("crime", "family")])], [1, 2])
    same((writer.clear(), index.query(CountQuery("*"))), (6, 0))
    writer.delete()
    assert not index.exists()


def hashes():
    queries("hash", "flat")


def json():
    queries("json", "hnsw")


async def asynchronous():
    async with AsyncSearchIndex.from_dict(schema("async", "hash", "hnsw"), redis_url=url()) as index:
        await index.create(overwrite=True)
        await index.load(records("hash"), id_field="title", ttl=600)
        same((await index.query(VectorQuery(embed("guitar"), "vector", ["title"])))[0]["title"], "Coco")
        await index.delete(drop=True)


def caches():
    first, second = (SemanticCache("answers", 0.2, 600, WORDS, [{"name": "user", "type": "tag"}], redis_url=url()) for _ in range(2))
    key = first.store("what is the capital of France", "Paris", metadata={"model": "m"}, filters={"user": "ann"})
    [hit] = second.check("what is the capital city of France", filter_expression=Tag("user") == "ann")
    same((hit["response"], hit["metadata"]), ("Paris", {"model": "m"}))
    same((second.check("name a colour"), second.check(hit["prompt"], filter_expression=Tag("user") == "bob")), ([], []))
    first.update(key, response="Paris!")
    same(second.check(hit["prompt"])[0]["response"], "Paris!")
    first.drop(keys=[key])
    same(second.check(hit["prompt"]), [])
    EmbeddingsCache(redis_url=url()).set("hello", "words", [0.5, 1.0])
    same(EmbeddingsCache(redis_url=url()).get("hello", "words")["embedding"], [0.5, 1.0])


def router():
    routes = [Route(name=genre, references=[it[1] for it in FILMS if it[2] == genre], distance_threshold=0.85)
              for genre in ("sci-fi", "crime", "family")]
    first = SemanticRouter("genres", routes, WORDS, redis_url=url())
    same([first(it).name for it in ("desert planet", "robbing banks", "unknown")], ["sci-fi", "crime", None])
    same([it.name for it in first.route_many("thieves robbing banks", max_k=3)], ["crime", "sci-fi"])
    first.add_route_references("family", ["unknown"])
    same((first("unknown").name, len(first.get_route_references("family"))), ("family", 3))
    first.remove_route("crime")
    same(first("robbing banks").name, None)
    first.delete()


def histories():
    plain = MessageHistory("plain", redis_url=url())
    semantic = SemanticMessageHistory("semantic", vectorizer=WORDS, distance_threshold=0.6, redis_url=url())
    for history in plain, semantic:
        for title, text, *_ in FILMS:
            history.add_message({"role": "user", "content": title})
            history.add_message({"role": "llm", "content": text})
        same(history.get_recent(2, as_text=True), list(FILMS[5][:2]))
        same(history.get_recent(2, as_text=True, role="user"), ["Coco", "Dune"])
        history.drop()
        same(len(history.get_recent(100)), 11)
    same(semantic.get_relevant("thieves robbing banks", as_text=True), [FILMS[1][1]])


run(hashes, json, asynchronous, caches, router, histories)
