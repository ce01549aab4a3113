"""Redis's MCP server, called as a model's host calls it: its tools for JSON and for search."""

import contextlib
import json
import sys
from pathlib import Path

from common import DIMENSIONS, FILMS, embed, run, same, url
from mcp import ClientSession, StdioServerParameters
from mcp.client.stdio import stdio_client


@contextlib.asynccontextmanager
async def tools():
    server = StdioServerParameters(command=str(Path(sys.executable).with_name("redis-mcp-server")), args=["--url", url()])
    with open("mcp-server.log", "a") as log:
        async with stdio_client(server, log) as streams, ClientSession(*streams) as client:
            await client.initialize()

            async def call(tool, **arguments):
                result = await client.call_tool(tool, arguments)
                texts = [it.text for it in result.content]
                assert not result.isError and not any(it.startswith("Error") for it in texts), (tool, texts)
                return texts

            yield call


async def documents():
    async with tools() as call:
        async def get(path):
            return json.loads(*await call("json_get", name="order", path=path))

        order = {"id": 7, "items": [{"name": "tea", "price": 2.5}, {"name": "cup", "price": 12}]}
        await call("json_set", name="order", path="$", value=json.dumps(order), expire_seconds=600)
        same(await get("$"), [order])
        same(await get("$.items[?(@.price > 10)].name"), ["cup"])
        await call("json_set", name="order", path="$.items[0].price", value="3")
        await call("json_del", name="order", path="$.items[1]")
        same(await get("$..price"), [3])
        same(json.loads(*await call("type", key="order"))["type"], "ReJSON-RL")


async def vectors():
    async with tools() as call:
        await call("create_vector_index_hash", dim=DIMENSIONS)
        for title, text, *_ in FILMS:
            await call("hset", name=f"doc:{title}", key="title", value=title)
            await call("set_vector_in_hash", name=f"doc:{title}", vector=embed(text))
        same(json.loads(*await call("get_indexes")), ["vector_index"])
        same(json.loads(*await call("get_index_info", index_name="vector_index"))["num_docs"], 6)
        same(await call("get_indexed_keys_number", index_name="vector_index"), ["6"])
        for tool in "vector_search_hash", "hybrid_search":
            found = await call(tool, query_vector=embed("thieves robbing banks"), k=2, return_fields=["title"])
            same([json.loads(it)["title"] for it in found], ["Heat", "Inception"])


run(documents, vectors)
