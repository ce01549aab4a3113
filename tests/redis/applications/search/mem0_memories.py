"""mem0 with its providers for Redis and for Valkey."""

import json
import os
from types import SimpleNamespace

os.environ |= {"MEM0_TELEMETRY": "False", "OPENAI_API_KEY": "none"}

from common import DIMENSIONS, FILMS, embed, run, same, url  # noqa: E402
from mem0 import Memory  # noqa: E402
from mem0.embeddings.base import EmbeddingBase  # noqa: E402


class Words(EmbeddingBase):
    def embed(self, text, memory_action=None):
        return embed(text)


def connect(provider):
    config = {f"{provider}_url": url(), "collection_name": provider, "embedding_model_dims": DIMENSIONS}
    memory = Memory.from_config({"vector_store": {"provider": provider, "config": config}})
    memory.embedding_model = Words()
    memory.llm = SimpleNamespace(generate_response=lambda **_: json.dumps({"memory": [{"id": "0", "text": "likes green tea"}]}))
    return memory


def texts(answer):
    return [it["memory"] for it in answer["results"]]


def memories(provider):
    first, second, ann = connect(provider), connect(provider), {"user_id": "ann-1@example.com"}
    ids = [first.add(it[1], **ann, metadata={"year": it[3]}, infer=False)["results"][0]["id"] for it in FILMS]
    same(texts(first.add("I drink green tea all day", user_id="bob")), ["likes green tea"])
    same(texts(second.search("thieves robbing banks", filters=ann, top_k=2)), [FILMS[1][1], FILMS[3][1]])
    same(texts(second.search("tea", filters={"user_id": "bob"})), ["likes green tea"])
    same(sorted(texts(second.get_all(filters=ann))), sorted(it[1] for it in FILMS))
    first.update(ids[0], "talking dogs")
    same(second.get(ids[0])["memory"], "talking dogs")
    same(texts(second.search("dogs", filters=ann, top_k=1)), ["talking dogs"])
    first.delete(ids[0])
    same(len(texts(second.get_all(filters=ann))), 5)
    first.delete_all(**ann)
    same((texts(second.get_all(filters=ann)), texts(second.get_all(filters={"user_id": "bob"}))), ([], ["likes green tea"]))
    return second


def redis():
    memory = memories("redis")
    # mem0 goes on without its search for words if that fails.
    same([it.payload["data"] for it in memory.vector_store.keyword_search("liking teas")], ["likes green tea"])
    memory.reset()
    same(texts(memory.get_all(filters={"user_id": "bob"})), [])


def valkey():
    memories("valkey")


run(redis, valkey)
