"""The interfaces for AI agents, each with its peer, which takes the same calls."""

import operator
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import closing
from itertools import count
from typing import Annotated, Any, TypedDict

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, StateGraph
from langgraph.store.base import BaseStore, PutOp
from langgraph.store.sqlite import SqliteStore

from folkmoot.langgraph import FolkmootSaver, FolkmootStore

from . import ROOT, processes
from .processes import Dialogue, Missing, Server, installed
from .store import Fields, Store, equality

# The most entities or relations that one call can have.
ENTITIES_MAX = 1_000
THREAD: RunnableConfig = {"configurable": {"thread_id": "chat"}}


class MemoryTools(Store):
    """A client of an MCP server on stdio."""

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._dialogue = self.cleanup.enter_context(closing(self.launch()))
        self.pids, self._ids = [self._dialogue.pid], count()
        client = {"name": "breadth", "version": "1"}
        self._ask("initialize", {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client})
        self._dialogue.tell({"jsonrpc": "2.0", "method": "notifications/initialized"})

    def launch(self) -> Dialogue:
        raise NotImplementedError

    def create_entities(self, facts: Mapping[str, list[str]]) -> None:
        entities = [{"name": name, "entityType": "thing", "observations": it} for name, it in facts.items()]
        for at in range(0, len(entities), ENTITIES_MAX):
            self.tool("create_entities", entities=entities[at : at + ENTITIES_MAX])

    def create_relations(self, pairs: Sequence[tuple[str, str]]) -> None:
        relations = [{"from": one, "to": other, "relationType": "knows"} for one, other in pairs]
        for at in range(0, len(relations), ENTITIES_MAX):
            self.tool("create_relations", relations=relations[at : at + ENTITIES_MAX])

    def add_observation(self, name: str, fact: str) -> None:
        self.tool("add_observations", observations=[{"entityName": name, "contents": [fact]}])

    def delete_entity(self, name: str) -> None:
        self.tool("delete_entities", entityNames=[name])

    def open_node(self, name: str) -> Any:
        return next((it["observations"] for it in self.tool("open_nodes", names=[name])["entities"]), None)

    def search_nodes(self, query: str) -> list[str]:
        return [it["name"] for it in self.tool("search_nodes", query=query)["entities"]]

    def read_graph(self) -> int:
        return len(self.tool("read_graph")["entities"])

    def tool(self, name: str, /, **arguments: Any) -> Any:
        result = self._ask("tools/call", {"name": name, "arguments": arguments})
        if result.get("isError"):
            raise RuntimeError(f"{name}: {result['content']}")
        return result["structuredContent"]

    def _ask(self, method: str, params: Fields) -> Any:
        answer = self._dialogue.ask({"jsonrpc": "2.0", "id": next(self._ids), "method": method, "params": params})
        if "result" not in answer:
            raise RuntimeError(f"{method}: {answer}")
        return answer["result"]


class ReferenceMemory(MemoryTools):
    name = "reference"
    start = processes.embedded

    def launch(self) -> Dialogue:
        script = ROOT / "tests/mcp/node_modules/@modelcontextprotocol/server-memory/dist/index.js"
        if not script.exists():
            raise Missing("the reference memory server is missing: run `just install npm`")
        directory = self.server.site.directory
        return Dialogue([installed("node"), script], directory, {"MEMORY_FILE_PATH": str(directory / "memory.jsonl")})


class Mcp(MemoryTools):
    name = "mcp"

    def launch(self) -> Dialogue:
        site = self.server.site
        return Dialogue([site.tools.program, "--api", self.server.url, "mcp"], site.directory)

    def get(self, name: str, field: str) -> Any:
        return self.tool("read_document", document=name)["fields"][field]

    def patch(self, name: str, fields: Fields) -> None:
        self.tool("write_document", document=name, set=fields)

    def incr(self, name: str, field: str) -> None:
        self.tool("write_document", document=name, increment={field: 1})

    def delete(self, name: str) -> None:
        self.tool("write_document", document=name, delete=True)

    def find(self, collection: str, field: str, value: Any) -> list[str]:
        return self._found(collection=collection, where=equality(field, value))

    def top(self, collection: str, field: str) -> list[str]:
        return self._found(collection=collection, sort=f"-{field}", limit=10)

    def get_at(self, name: str, field: str, mark: str) -> Any:
        return self.tool("read_document", document=name, at=mark)["fields"][field]

    def versions(self, name: str, field: str) -> list[Any]:
        changes = self.tool("read_history", document=name, limit=10)["changes"]
        return [it["after"] for change in changes for it in change["fields"] if it["field"] == field]

    def lock(self, name: str) -> Any:
        token = self.tool("acquire_lock", name=name, holder="bench")["token"]
        return self.tool("release_lock", name=name, token=token)["released"]

    def push(self, queue: str, payload: Any) -> None:
        self.tool("create_task", queue=queue, payload=payload)

    def take(self, queue: str) -> Any:
        claim = self.tool("claim_task", queue=queue, worker="bench")
        self.tool("complete_task", id=claim["task"]["id"], token=claim["token"])
        return claim["task"]["payload"]

    def send(self, to: str, body: Any) -> None:
        self.tool("send_message", **{"from": "bench"}, to=to, body=body)

    def learn(self, statement: str) -> None:
        self.tool("add_knowledge", type="fact", content=statement)

    def recall(self, word: str) -> Any:
        return self.tool("search_knowledge", text=word)["items"][0]["content"]

    def _found(self, **arguments: Any) -> list[str]:
        return [it["id"] for it in self.tool("find_documents", **arguments)["items"]]


class Chat(TypedDict, total=False):
    text: str
    runs: Annotated[int, operator.add]


class Graph(Store):
    """The store of LangGraph, and a graph of one step with its checkpointer."""

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._store, saver = self.open()
        steps = StateGraph(Chat).add_node("count", lambda state: {"runs": 1}).add_edge(START, "count")
        self._graph = steps.compile(saver)

    def open(self) -> tuple[BaseStore, BaseCheckpointSaver[Any]]:
        raise NotImplementedError

    def get_item(self, namespace: tuple[str, ...], key: str) -> Any:
        item = self._store.get(namespace, key)
        return item and item.value

    def put_items(self, values: Mapping[tuple[tuple[str, ...], str], Fields]) -> None:
        puts = [PutOp(*place, value) for place, value in values.items()]
        # SQLite limits the variables of a statement.
        for at in range(0, len(puts), 1_000):
            self._store.batch(puts[at : at + 1_000])

    def search_items(self, prefix: tuple[str, ...], wanted: Fields | None) -> list[str]:
        return sorted(it.key for it in self._store.search(prefix, filter=wanted))

    def namespaces(self, max_depth: int | None) -> list[tuple[str, ...]]:
        return self._store.list_namespaces(max_depth=max_depth)

    def invoke(self, text: str) -> Any:
        return self._graph.invoke(Chat(text=text), THREAD)["runs"]

    def state(self) -> Any:
        return self._graph.get_state(THREAD).values["runs"]

    def checkpoints(self, limit: int) -> int:
        return len(list(self._graph.get_state_history(THREAD, limit=limit)))


class LangGraph(Graph):
    name = "langgraph"

    def open(self) -> tuple[BaseStore, BaseCheckpointSaver[Any]]:
        store = self.cleanup.enter_context(FolkmootStore(self.server.url))
        return store, self.cleanup.enter_context(FolkmootSaver(self.server.url))


class SqliteLangGraph(Graph):
    name = "sqlite"
    start = processes.embedded

    def open(self) -> tuple[BaseStore, BaseCheckpointSaver[Any]]:
        directory = self.server.site.directory
        store = self.cleanup.enter_context(SqliteStore.from_conn_string(str(directory / "store.db")))
        store.setup()
        threads = sqlite3.connect(directory / "threads.db", check_same_thread=False)
        return store, SqliteSaver(self.cleanup.enter_context(closing(threads)))
