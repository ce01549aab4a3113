"""LangGraph: checkpoints of graphs, and the store of long-term memories."""

import asyncio
import operator
from typing import Annotated, TypedDict

from common import DIMENSIONS, FILMS, embed, eventually, run, same, url
from langchain_core.messages import AIMessage
from langgraph.checkpoint.redis import RedisSaver
from langgraph.checkpoint.redis.aio import AsyncRedisSaver
from langgraph.checkpoint.redis.ashallow import AsyncShallowRedisSaver
from langgraph.checkpoint.redis.shallow import ShallowRedisSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.redis import AsyncRedisStore, RedisStore
from langgraph.types import Command, Send, interrupt

INDEX = {"dims": DIMENSIONS, "embed": lambda texts: [embed(it) for it in texts], "fields": ["text"]}


class Steps(TypedDict):
    steps: Annotated[list, operator.add]


def approval(saver):
    """Three workers run at once. Then a subgraph waits for a person."""
    inner = StateGraph(MessagesState).add_node("ask", lambda _: {"messages": [interrupt("go on?")]}).add_edge(START, "ask").compile()
    graph = StateGraph(Steps).add_node("work", lambda number: {"steps": [number]})
    graph.add_node("approve", lambda _: {"steps": [inner.invoke({"messages": []})["messages"][-1].content]})
    graph.add_conditional_edges(START, lambda _: [Send("work", number) for number in range(3)])
    return graph.add_edge("work", "approve").compile(checkpointer=saver)


def chat(saver):
    graph = StateGraph(MessagesState).add_node("model", lambda state: {"messages": [AIMessage(f'"é" 😀\n{len(state["messages"])}')]})
    return graph.add_edge(START, "model").compile(checkpointer=saver)


def thread(name):
    return {"configurable": {"thread_id": name}}


def resumed(kind, name):
    with kind.from_conn_string(url()) as first, kind.from_conn_string(url()) as second:
        first.setup()
        second.setup()
        same(approval(first).invoke({"steps": []}, thread(name))["__interrupt__"][0].value, "go on?")
        same(approval(second).get_state(thread(name)).next, ("approve",))
        same(approval(second).invoke(Command(resume="yes"), thread(name))["steps"], [0, 1, 2, "yes"])
        for turn in range(4):
            messages = chat([first, second][turn % 2]).invoke({"messages": ["hello"]}, thread(f"{name} chat"))["messages"]
            same(messages[-1].content, f'"é" 😀\n{2 * turn + 1}')


def checkpoints():
    name = "ann@example.com:7f-1"
    resumed(RedisSaver, name)
    with RedisSaver.from_conn_string(url()) as saver:
        saver.setup()
        graph, config = chat(saver), thread(f"{name} chat")
        history = list(graph.get_state_history(config))
        same([it.metadata["step"] for it in history], list(range(10, -2, -1)))
        same(len(list(saver.list(config, filter={"source": "input"}))), 4)
        same([it.metadata["step"] for it in saver.list(config, filter={"step": 4})], [4])
        same([it.metadata["step"] for it in saver.list(config, limit=2)], [10, 9])
        fork = graph.update_state(history[9].config, {"messages": ["another way"]})
        same(len(graph.invoke({"messages": ["go"]}, fork)["messages"]), 5)
        saver.prune([f"{name} chat"])
        same(len(list(saver.list(config))), 1)
        saver.delete_thread(f"{name} chat")
        same((saver.get_tuple(config), list(saver.list(config))), (None, []))
        assert saver.get_tuple(thread(name))


def expiring_checkpoints():
    with RedisSaver.from_conn_string(url(), ttl={"default_ttl": 3 / 60}) as saver:
        saver.setup()
        chat(saver).invoke({"messages": ["hello"]}, thread("short"))
        eventually(lambda: not list(saver.list(thread("short"))))
        same(saver.get_tuple(thread("short")), None)


def shallow_checkpoints():
    resumed(ShallowRedisSaver, "shallow-1")
    with ShallowRedisSaver.from_conn_string(url()) as saver:
        saver.setup()
        same(len(list(saver.list(thread("shallow-1 chat")))), 1)


async def asynchronous_checkpoints():
    async def talk(kind, name, count):
        async with kind.from_conn_string(url()) as first, kind.from_conn_string(url()) as second:
            await approval(first).ainvoke({"steps": []}, thread(name))
            same((await approval(second).ainvoke(Command(resume="yes"), thread(name)))["steps"], [0, 1, 2, "yes"])
            for saver in first, second:
                await chat(saver).ainvoke({"messages": ["hello"]}, thread(f"{name}-chat"))
            same(len([it async for it in first.alist(thread(f"{name}-chat"))]), count)
            await second.adelete_thread(name)
            same(await first.aget_tuple(thread(name)), None)

    await asyncio.gather(*(talk(AsyncRedisSaver, f"async-{n}", 6) for n in range(4)))
    await talk(AsyncShallowRedisSaver, "async-shallow", 1)


def store():
    with RedisStore.from_conn_string(url(), index=INDEX) as first, RedisStore.from_conn_string(url(), index=INDEX) as second:
        first.setup()
        second.setup()
        films = ("users", "ann-1", "films")
        for title, text, genre, year in FILMS:
            first.put(films, title, {"text": text, "genre": genre, "year": year})
        for key in "the", "a b", "x@y:z/1", "550e8400-e29b-41d4-a716-446655440000", "Grüße":
            for version in range(3):
                first.put(("users", "bob_2", "notes"), key, {"text": "a note", "version": version})
                same(second.get(("users", "bob_2", "notes"), key).value["version"], version)
        same(len(second.search(("users",), limit=100)), 11)
        same(len(second.search(films, limit=4, offset=4)), 2)
        same({it.key for it in second.search(films, filter={"genre": "family"})}, {"Up", "Coco"})
        same([it.key for it in second.search(films, query="thieves robbing banks", limit=2)], ["Heat", "Inception"])
        [best] = second.search(films, query=FILMS[1][1], limit=1)
        assert best.key == "Heat" and abs(best.score - 1) < 1e-4, best
        same(sorted(second.list_namespaces(prefix=("users",))), [films, ("users", "bob_2", "notes")])
        first.delete(films, "Heat")
        same(second.get(films, "Heat"), None)
        same(second.search(films, query="thieves robbing banks", limit=1)[0].key, "Inception")


def expiring_store():
    with RedisStore.from_conn_string(url(), index=INDEX, ttl={"default_ttl": 60}) as memories:
        memories.setup()
        memories.put(("drafts",), "long", {"text": "stays"})
        memories.put(("drafts",), "short", {"text": "goes"}, ttl=2 / 60)
        eventually(lambda: memories.get(("drafts",), "short", refresh_ttl=False) is None)
        eventually(lambda: [it.key for it in memories.search(("drafts",), query="goes", refresh_ttl=False)] == ["long"])


async def asynchronous_store():
    async with AsyncRedisStore.from_conn_string(url(), index=INDEX) as memories:
        await memories.setup()
        await asyncio.gather(*(memories.aput(("shelf", "top"), title, {"text": text}) for title, text, *_ in FILMS))
        same((await memories.aget(("shelf", "top"), "Up")).value, {"text": FILMS[2][1]})
        same((await memories.asearch(("shelf",), query="desert planet", limit=1))[0].key, "Dune")
        await memories.adelete(("shelf", "top"), "Up")
        same(len(await memories.asearch(("shelf", "top"))), 5)


run(checkpoints, expiring_checkpoints, shallow_checkpoints, asynchronous_checkpoints, store, expiring_store, asynchronous_store)
