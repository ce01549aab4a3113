"""LlamaIndex: the vector store under an index and an ingestion pipeline, the document store and the chat store."""

from common import DIMENSIONS, FILMS, embed, run, same, url
from llama_index.core import Document, Settings, StorageContext, VectorStoreIndex
from llama_index.core.embeddings import BaseEmbedding
from llama_index.core.ingestion import IngestionPipeline
from llama_index.core.llms import ChatMessage, MockLLM
from llama_index.core.node_parser import TokenTextSplitter
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters
from llama_index.storage.chat_store.redis import RedisChatStore
from llama_index.storage.docstore.redis import RedisDocumentStore
from llama_index.storage.kvstore.redis import RedisKVStore
from llama_index.vector_stores.redis import RedisVectorStore
from redisvl.schema import IndexSchema


class Words(BaseEmbedding):
    def _get_text_embedding(self, text):
        return embed(text)

    def _get_query_embedding(self, query):
        return embed(query)

    async def _aget_query_embedding(self, query):
        return embed(query)


Settings.embed_model, Settings.llm, Settings.tokenizer = Words(), MockLLM(), str.split
Settings.node_parser = TokenTextSplitter()


def documents():
    return [Document(id_=title, text=text, metadata={"genre": genre, "year": year}) for title, text, genre, year in FILMS]


def vector_store(name):
    kinds = {"id": "tag", "doc_id": "tag", "text": "text", "genre": "tag", "year": "numeric"}
    fields = [{"name": field, "type": kind} for field, kind in kinds.items()]
    fields.append({"name": "vector", "type": "vector", "attrs": {"dims": DIMENSIONS, "algorithm": "hnsw"}})
    return RedisVectorStore(IndexSchema.from_dict({"index": {"name": name, "prefix": name}, "fields": fields}), redis_url=url())


def titles(nodes):
    return [it.node.ref_doc_id for it in nodes]


def retrieval():
    writer = VectorStoreIndex.from_documents(documents(), StorageContext.from_defaults(vector_store=vector_store("films")))
    index = VectorStoreIndex.from_vector_store(vector_store("films"))
    same(titles(index.as_retriever().retrieve("thieves robbing banks")), ["Heat", "Inception"])
    conditions = [MetadataFilter(key="genre", value="sci-fi"), MetadataFilter(key="year", value=2010, operator=">")]
    same(titles(index.as_retriever(filters=MetadataFilters(filters=conditions)).retrieve("thieves")), ["Dune"])
    assert FILMS[4][1] in str(index.as_query_engine().query("guitar"))
    writer.delete_ref_doc("Heat")
    same(titles(index.as_retriever().retrieve("thieves robbing banks"))[0], "Inception")
    index.vector_store.delete_index()


async def ingestion():
    store = vector_store("ingested")
    pipeline = IngestionPipeline(transformations=[Settings.node_parser, Words()], vector_store=store,
                                 docstore=RedisDocumentStore(RedisKVStore(url())))
    same([len(pipeline.run(documents=documents())) for _ in range(2)], [6, 0])
    same(len(pipeline.run(documents=[Document(id_="Up", text="talking dogs")])), 1)
    found = await VectorStoreIndex.from_vector_store(store).as_retriever(similarity_top_k=10).aretrieve("dogs")
    same((len(found), found[0].text), (6, "talking dogs"))


def chat_store():
    RedisChatStore(url(), ttl=600).set_messages("ann", [ChatMessage(content=it[0]) for it in FILMS])
    same([it.content for it in RedisChatStore(url()).get_messages("ann")], [it[0] for it in FILMS])


run(retrieval, ingestion, chat_store)
