"""LangChain: the vector store, the caches of a model's answers, and chat histories."""

from common import FILMS, embed, run, same, url
from langchain_core.embeddings import Embeddings
from langchain_core.language_models import FakeListChatModel, FakeListLLM
from langchain_redis import RedisCache, RedisChatMessageHistory, RedisSemanticCache, RedisVectorStore
from redisvl.query.filter import Num, Tag, Text

SCHEMA = [{"name": "title", "type": "text"}, {"name": "genre", "type": "tag"}, {"name": "year", "type": "numeric"}]


class Words(Embeddings):
    def embed_documents(self, texts):
        return [embed(it) for it in texts]

    def embed_query(self, text):
        return embed(text)


def titles(documents):
    return [it.metadata["title"] for it in documents]


def vector_store(name, **options):
    store = RedisVectorStore(Words(), index_name=name, redis_url=url(), metadata_schema=SCHEMA, **options)
    metadata = [{"title": title, "genre": genre, "year": year} for title, _, genre, year in FILMS]
    store.add_texts([it[1] for it in FILMS], metadata, keys=[it[0] for it in FILMS])
    same(titles(store.similarity_search("thieves robbing banks", k=2)), ["Heat", "Inception"])
    same(titles(store.similarity_search("thieves", k=1, filter=Tag("genre") == "sci-fi")), ["Inception"])
    same(titles(store.similarity_search("thieves", filter=(Num("year") < 2010) & (Tag("genre") == "family"))), ["Up"])
    same(titles(store.similarity_search("thieves", filter=Text("title") % "du*")), ["Dune"])
    [(document, distance)] = store.similarity_search_with_score(FILMS[4][1], k=1)
    assert document.page_content == FILMS[4][1] and abs(distance) < 1e-4, (document, distance)
    same(titles(store.similarity_search(FILMS[4][1], distance_threshold=0.1)), ["Coco"])
    same(titles(store.max_marginal_relevance_search("desert planet", k=2, fetch_k=5))[0], "Dune")
    same(titles(store.as_retriever(search_kwargs={"k": 1}).invoke("balloons")), ["Up"])
    other = RedisVectorStore.from_existing_index(name, Words(), redis_url=url())
    same(titles(other.similarity_search("guitar", k=1)), ["Coco"])
    same([it.page_content for it in store.get_by_ids(["Up", "none"])], [FILMS[2][1]])
    assert store.delete(["Coco"])
    same(len(other.similarity_search("guitar", k=10)), 5)
    store.index.delete(drop=True)
    same(store.index.client.keys(f"{name}*"), [])


def vectors_in_hashes():
    vector_store("films")


def vectors_in_json():
    vector_store("json-films_v1", storage_type="json", indexing_algorithm="HNSW")


def caches():
    exact = RedisCache(redis_url=url(), ttl=600)
    model = FakeListChatModel(responses=["one", "two", "three"], cache=exact)
    same([model.invoke(it).content for it in ("hello", "bye", "hello")], ["one", "two", "one"])
    exact.clear()
    same(model.invoke("hello").content, "three")

    semantic = RedisSemanticCache(Words(), redis_url=url(), distance_threshold=0.2, ttl=600)
    model = FakeListLLM(responses=["Paris", "blue", "again"], cache=semantic)
    questions = ["what is the capital of France", "name a colour", "what is the capital city of France"]
    same([model.invoke(it) for it in questions], ["Paris", "blue", "Paris"])
    semantic.clear()
    same(model.invoke(questions[0]), "again")


def chat_history():
    first = RedisChatMessageHistory("ann-1@example.com", redis_url=url(), ttl=600)
    # The library can't read FT.INFO in RESP3, not from Redis either. So only the first history can have that protocol.
    second, other = (RedisChatMessageHistory(name, redis_url=url(), protocol=2) for name in (first.session_id, "bob"))
    other.add_user_message("thieves")
    for title, text, *_ in FILMS:
        first.add_user_message(title)
        second.add_ai_message(text)
    same([it.content for it in second.messages], [part for it in FILMS for part in it[:2]])
    same(len(first), 12)
    # BM25 ranks the shorter text first.
    same([it["content"] for it in first.search_messages("thieves")], [FILMS[3][1], FILMS[1][1]])
    same([it["content"] for it in first.search_messages("rob")], [FILMS[1][1]])
    first.clear()
    same((second.messages, len(other.messages)), ([], 1))


run(vectors_in_hashes, vectors_in_json, caches, chat_history)
