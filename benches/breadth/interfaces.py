"""The interfaces of Folkmoot for programs and people. `frameworks` has those for AI agents."""

import http.client
import json
import selectors
import shutil
import socket
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import urlencode

from websockets.sync.client import ClientConnection, connect

import folkmoot

from . import ROOT
from .processes import TIMEOUT, Dialogue, Missing, Server, Tools, installed, output_of
from .store import Call, Fields, Store, equality

OPS = "application/vnd.folkmoot.ops+json"
# The most documents that a batch or a page can have, and the most subscriptions of a WebSocket.
DOCUMENTS_MAX = 1_000
SUBSCRIPTIONS_MAX = 64
HOUR = 3_600


class Connection(Store):
    """One HTTP connection that stays open."""

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._connection = self.connect()

    def connect(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=TIMEOUT)
        return self.cleanup.enter_context(closing(connection))

    def text(self, method: str, path: str, body: str | None = None, headers: Mapping[str, str] = {}) -> str:
        """The answer is `null` if a GET finds nothing."""
        # A server closes a connection that was idle for long, which shows as something to read.
        if self._connection.sock and _is_readable(self._connection.sock):
            self._connection.close()
        self._connection.request(method, path, body and body.encode(), {"content-type": "application/json", **headers})
        answer = self._connection.getresponse()
        text = answer.read().decode()
        if (method, answer.status) == ("GET", 404):
            return "null"
        if answer.status >= 300:
            raise RuntimeError(f"{method} {path}: {answer.status} {text}")
        return text

    def request(self, method: str, path: str, body: Any = None, headers: Mapping[str, str] = {}) -> Any:
        return json.loads(self.text(method, path, None if body is None else json.dumps(body), headers) or "null")


class Http(Connection):
    name = "http"
    _events: Iterator[Any] | None = None

    def get(self, name: str, field: str) -> Any:
        document = self.request("GET", f"/v1/docs/{name}")
        return document and document["fields"][field]

    def put(self, name: str, fields: Fields) -> None:
        self.request("PUT", f"/v1/docs/{name}", fields)

    def patch(self, name: str, fields: Fields) -> None:
        self.request("PATCH", f"/v1/docs/{name}", fields)

    def decide(self, name: str, fields: Fields) -> None:
        self.request("PATCH", f"/v1/docs/{name}?durability=quorum", fields)

    def update(self, name: str, field: str, value: Any) -> None:
        etag = self.request("GET", f"/v1/docs/{name}")["etag"]
        self.request("PATCH", f"/v1/docs/{name}", {field: value}, {"if-match": etag})

    def incr(self, name: str, field: str) -> None:
        self._edit(name, {"field": field, "incr": 1})

    def add(self, name: str, field: str, element: str) -> None:
        self._edit(name, {"field": field, "add": element})

    def splice(self, name: str, field: str, at: int, text: str) -> None:
        self._edit(name, splice_of(field, at, text))

    def delete(self, name: str) -> None:
        self.request("DELETE", f"/v1/docs/{name}")

    def batch(self, collection: str, documents: Mapping[str, Fields]) -> None:
        writes = puts_of(collection, documents)
        for at in range(0, len(writes), DOCUMENTS_MAX):
            self.request("POST", "/v1/batch", {"writes": writes[at : at + DOCUMENTS_MAX]})

    def import_(self, collection: str, documents: Mapping[str, Fields]) -> None:
        self.text("POST", "/v1/import", export_of(collection, documents), {"content-type": "application/x-ndjson"})

    def export(self, collection: str) -> int:
        return documents_in(self.text("GET", f"/v1/export?collections={collection}"))

    def rm(self, prefix: str) -> None:
        deletions = [{"op": "delete", "collection": prefix.partition("/")[0], "id": id} for id in self.ids(prefix)]
        self.request("POST", "/v1/batch", {"writes": deletions})

    def schema(self, collection: str, schema: Fields) -> None:
        self.request("PUT", f"/v1/schemas/{collection}", schema)

    def ids(self, prefix: str) -> list[str]:
        collection, _, prefix = prefix.partition("/")
        return self._all(collection, prefix=prefix)

    def find(self, collection: str, field: str, value: Any) -> list[str]:
        return self._all(collection, where=equality(field, value))

    def top(self, collection: str, field: str) -> list[str]:
        return [it["id"] for it in self._page(collection, sort=f"-{field}", limit=10)["items"]]

    def count(self, collection: str, field: str) -> dict[str, int]:
        return {it["value"]: it["count"] for it in self._page(collection, count_by=field)["groups"]}

    def nearest(self, collection: str, vector: list[float]) -> Any:
        return self.request("POST", f"/v1/nearest/{collection}", {"vector": vector})["items"][0]["id"]

    def snapshot(self, prefix: str) -> int:
        with closing(self.connect()) as connection:
            # The first event is `ready`.
            events = islice(_watch(connection, prefix=prefix, where="true"), 1, None)
            return sum(1 for _ in takewhile(lambda it: "fields" in it, events))

    def notify(self, name: str, fields: Fields) -> Any:
        self._events = self._events or _watch(self.connect(), prefix=f"{name.partition('/')[0]}/")
        self.put(name, fields)
        return next(it["id"] for it in self._events if "fields" in it)

    def mark(self, name: str, fields: Fields) -> Any:
        return self.request("PUT", f"/v1/docs/{name}", fields)["dot"]

    def get_at(self, name: str, field: str, mark: str) -> Any:
        return self.request("GET", f"/v1/docs/{name}?{urlencode({'at': mark})}")["fields"][field]

    def versions(self, name: str, field: str) -> list[Any]:
        return [it["fields"][field] for it in self.request("GET", f"/v1/history/{name}?limit=10")["items"]]

    def diff(self, documents: str, start: str, end: str) -> int:
        query = urlencode({"documents": documents, "from": start, "to": end})
        return len(self.request("GET", f"/v1/diff?{query}")["items"])

    def restore(self, name: str, mark: str) -> None:
        self.request("POST", "/v1/restore", {"documents": name, "at": mark})

    def hold(self, name: str, lease_ms: int) -> Any:
        return self.request("POST", f"/v1/locks/{name}", {"holder": "bench", "lease_ms": lease_ms})["token"]

    def lock(self, name: str) -> Any:
        return self.request("DELETE", f"/v1/locks/{name}", {"token": self.hold(name, 30_000)})["released"]

    def push(self, queue: str, payload: Any) -> None:
        self.request("POST", f"/v1/queues/{queue}", {"payload": payload})

    def take(self, queue: str) -> Any:
        claim = self.request("POST", f"/v1/queues/{queue}/claim", {"worker": "bench", "lease_ms": 30_000})
        self.request("POST", f"/v1/tasks/{claim['task']['id']}/complete", {"token": claim["token"]})
        return claim["task"]["payload"]

    def send(self, to: str, body: Any) -> None:
        self.request("POST", "/v1/messages", {"to": to, "body": body})

    def receive(self, name: str) -> Any:
        [message] = self.request("GET", f"/v1/inboxes/{name}?limit=1")["items"]
        self.request("POST", f"/v1/inboxes/{name}/acknowledge", {"position": message["position"]})
        return message["body"]

    def heartbeat(self, worker: str) -> None:
        self.request("POST", f"/v1/workers/{worker}/heartbeat", {})

    def assign(self, needs: Fields, labels: Fields) -> Any:
        return self.request("POST", "/v1/assign", {"needs": needs, "labels": labels})["candidates"][0]["worker"]

    def cache_get(self, key: str) -> Any:
        hit = self.request("GET", f"/v1/cache/tool/entry?key={key}")
        return hit and hit["value"]

    def cache_put(self, key: str, value: Any) -> None:
        self.request("PUT", "/v1/cache/tool/entry", {"key": key, "value": value, "ttl_ms": HOUR * 1_000})

    def cache_rm(self, key: str) -> None:
        self.request("DELETE", "/v1/cache/tool", {"key": key})

    def learn(self, statement: str) -> None:
        self.request("POST", "/v1/knowledge", {"type": "fact", "content": statement})

    def recall(self, word: str) -> Any:
        return self.request("GET", f"/v1/knowledge?text={word}")["items"][0]["content"]

    def view(self, path: str, command: str) -> str:
        return self.text("GET", path)

    def fetch(self, path: str) -> str:
        return self.text("GET", path)

    def open_subscriptions(self, prefix: str, filters: Sequence[str]) -> None:
        for at in range(0, len(filters), SUBSCRIPTIONS_MAX):
            subscriber = WebSocket(self.server)
            self.cleanup.push(subscriber.cleanup)
            for where in filters[at : at + SUBSCRIPTIONS_MAX]:
                subscriber.subscribe(prefix, where)

    def keep_claiming(self, queue: str, workers: int) -> None:
        """A claim waits for 30 s at most, so each worker has a thread that repeats it."""

        def claim(worker: str) -> None:
            own = Http(self.server)
            # The end of the node ends the thread.
            with own.cleanup, suppress(OSError, http.client.HTTPException):
                while True:
                    own.text("POST", path, json.dumps({"worker": worker, "lease_ms": 30_000, "wait_ms": 30_000}))

        path = f"/v1/queues/{queue}/claim"
        threads = [threading.Thread(target=claim, args=(f"w{n}",), daemon=True) for n in range(workers)]
        for thread in threads:
            thread.start()
        time.sleep(0.5)
        if not all(thread.is_alive() for thread in threads):
            raise RuntimeError("the node has refused a claim")

    def _edit(self, name: str, op: Fields) -> None:
        self.request("PATCH", f"/v1/docs/{name}", [op], {"content-type": OPS})

    def _page(self, collection: str, **params: Any) -> Any:
        return self.request("GET", f"/v1/docs/{collection}?{urlencode(params)}")

    def _all(self, collection: str, **params: Any) -> list[str]:
        ids = list[str]()
        while True:
            page = self._page(collection, limit=DOCUMENTS_MAX, **params)
            ids += [it["id"] for it in page["items"]]
            if page["next"] is None:
                return ids
            params["after"] = page["next"]


class WebSocket(Store):
    """It carries no writes, so those go over HTTP."""

    name = "websocket"

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._http = Http(server)
        self.cleanup.push(self._http.cleanup)
        url = f"ws://127.0.0.1:{server.port}/v1/ws"
        self._socket: ClientConnection = self.cleanup.enter_context(connect(url, proxy=None, max_queue=None))
        self._window = json.loads(self._socket.recv(TIMEOUT))["window_bytes"]
        self._subscriptions = self._unacknowledged = 0

    def snapshot(self, prefix: str) -> int:
        # One connection may send only 100 frames per second.
        own = WebSocket(self.server)
        with own.cleanup:
            return own.subscribe(prefix)

    def notify(self, name: str, fields: Fields) -> Any:
        if not self._subscriptions:
            self.subscribe(f"{name.partition('/')[0]}/")
        self._http.put(name, fields)
        return self._event()["id"]

    def subscribe(self, prefix: str, where: str | None = None) -> int:
        self._subscriptions += 1
        frame = {"type": "subscribe", "sub": str(self._subscriptions), "kind": "docs", "prefix": prefix}
        self._socket.send(json.dumps(frame | ({"where": where} if where else {})))
        documents = 0
        while self._event()["event"] != "synced":
            documents += 1
        return documents

    def _event(self) -> Any:
        while (frame := json.loads(text := self._socket.recv(TIMEOUT)))["type"] != "event":
            if frame["type"] == "error":
                raise RuntimeError(frame["problem"]["detail"])
        self._unacknowledged += len(text)
        if 2 * self._unacknowledged >= self._window:
            self._socket.send(json.dumps({"type": "ack", "seq": frame["seq"]}))
            self._unacknowledged = 0
        return frame


class Command(Store):
    name = "command"

    def get(self, name: str, field: str) -> Any:
        return self._json("get", name)["fields"][field]

    def put(self, name: str, fields: Fields) -> None:
        self._run("put", name, json.dumps(fields))

    def patch(self, name: str, fields: Fields) -> None:
        self._run("patch", name, json.dumps(fields))

    def decide(self, name: str, fields: Fields) -> None:
        self._run("patch", name, json.dumps(fields), "--durability=quorum")

    def incr(self, name: str, field: str) -> None:
        self._run("incr", name, field)

    def add(self, name: str, field: str, element: str) -> None:
        self._run("set", "add", name, field, element)

    def splice(self, name: str, field: str, at: int, text: str) -> None:
        self._run("patch", name, "--ops", json.dumps([splice_of(field, at, text)]))

    def delete(self, name: str) -> None:
        self._run("rm", name)

    def import_(self, collection: str, documents: Mapping[str, Fields]) -> None:
        self._run("import", stdin=export_of(collection, documents))

    def export(self, collection: str) -> int:
        return documents_in(self._run("export", collection))

    def rm(self, prefix: str) -> None:
        self._run("rm", f"{prefix}*", "--force")

    def ids(self, prefix: str) -> list[str]:
        return self._first_column("ls", prefix)

    def find(self, collection: str, field: str, value: Any) -> list[str]:
        return self._first_column("ls", collection, "--where", equality(field, value))

    def top(self, collection: str, field: str) -> list[str]:
        return self._first_column("ls", collection, f"--sort=-{field}", "--limit=10")

    def count(self, collection: str, field: str) -> dict[str, int]:
        lines = self._run("ls", collection, "--count-by", field).splitlines()
        return {value: int(count) for value, count in map(str.split, lines)}

    def nearest(self, collection: str, vector: list[float]) -> Any:
        return json.loads(self._run("--json", "nearest", collection, json.dumps(vector)).splitlines()[0])["id"]

    def get_at(self, name: str, field: str, mark: str) -> Any:
        return self._json("get", name, "--at", mark)["fields"][field]

    def versions(self, name: str, field: str) -> list[Any]:
        lines = self._run("--json", "history", name, "--limit=10").splitlines()
        return [json.loads(line)["fields"][field] for line in lines]

    def diff(self, documents: str, start: str, end: str) -> int:
        return len(self._run("--json", "history", "diff", documents, "--from", start, "--to", end).splitlines())

    def restore(self, name: str, mark: str) -> None:
        self._run("restore", name, "--at", mark)

    def lock(self, name: str) -> bool:
        return self._run("lock", "run", name, "--", "echo", "held") == "held\n"

    def push(self, queue: str, payload: Any) -> None:
        self._run("task", "create", "--queue", queue, "--payload", json.dumps(payload))

    def take(self, queue: str) -> Any:
        claim = self._json("task", "claim", "--queue", queue, "--worker=bench")
        self._run("task", "complete", claim["task"]["id"], f"--token={claim['token']}")
        return claim["task"]["payload"]

    def send(self, to: str, body: Any) -> None:
        self._run("message", "send", to, json.dumps(body))

    def receive(self, name: str) -> Any:
        return self._json("message", "ls", name, "--limit=1", "--ack")["body"]

    def heartbeat(self, worker: str) -> None:
        self._run("worker", "heartbeat", worker)

    def cache_get(self, key: str) -> Any:
        return json.loads(self._run("cache", "get", "tool", key))

    def cache_put(self, key: str, value: Any) -> None:
        self._run("cache", "put", "tool", key, json.dumps(value), "--ttl=1h")

    def cache_rm(self, key: str) -> None:
        self._run("cache", "rm", "tool", key)

    def learn(self, statement: str) -> None:
        self._run("agent", "knowledge", "add", statement)

    def recall(self, word: str) -> Any:
        return self._json("agent", "knowledge", "ls", "--text", word)["content"]

    def view(self, path: str, command: str) -> str:
        return self._run(*command.split())

    def _run(self, *arguments: str, stdin: str = "") -> str:
        site = self.server.site
        return output_of([site.tools.program, "--api", self.server.url, *arguments], site.directory, stdin)

    def _json(self, *arguments: str) -> Any:
        return json.loads(self._run("--json", *arguments))

    def _first_column(self, *arguments: str) -> list[str]:
        return [line.partition("\t")[0] for line in self._run(*arguments).splitlines()]


class Python(Store):
    name = "python"
    _changes: Iterator[folkmoot.Change] | None = None

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._client = self.cleanup.enter_context(folkmoot.connect(server.url))

    def get(self, name: str, field: str) -> Any:
        document = self._client.get(name)
        return document and document.fields[field]

    def put(self, name: str, fields: Fields) -> None:
        self._client.put(name, fields)

    def patch(self, name: str, fields: Fields) -> None:
        self._client.patch(name, fields)

    def decide(self, name: str, fields: Fields) -> None:
        self._client.patch(name, fields, durability="quorum")

    def update(self, name: str, field: str, value: Any) -> None:
        self._client.update(name, lambda fields: fields.update({field: value}))

    def incr(self, name: str, field: str) -> None:
        self._client.incr(name, field)

    def add(self, name: str, field: str, element: str) -> None:
        self._client.add(name, field, element)

    def splice(self, name: str, field: str, at: int, text: str) -> None:
        self._client.splice(name, field, at, 0, text)

    def delete(self, name: str) -> None:
        self._client.delete(name)

    def batch(self, collection: str, documents: Mapping[str, Fields]) -> None:
        self._client.batch(puts_of(collection, documents))

    def ids(self, prefix: str) -> list[str]:
        collection, _, prefix = prefix.partition("/")
        return [it.id for it in self._client.find(collection, prefix=prefix)]

    def find(self, collection: str, field: str, value: Any) -> list[str]:
        return [it.id for it in self._client.find(collection, equality(field, value))]

    def top(self, collection: str, field: str) -> list[str]:
        return [it.id for it in islice(self._client.find(collection, sort=f"-{field}"), 10)]

    def nearest(self, collection: str, vector: list[float]) -> str:
        return self._client.nearest(collection, vector)[0].document.id

    def snapshot(self, prefix: str) -> int:
        return _until_synced(self._client.subscribe(prefix))

    def notify(self, name: str, fields: Fields) -> Any:
        if not self._changes:
            self._changes = self._client.subscribe(name.partition("/")[0])
            _until_synced(self._changes)
        self._client.put(name, fields)
        change = next(self._changes)
        return change.document.id if isinstance(change, folkmoot.Update) else change

    def get_at(self, name: str, field: str, mark: str) -> Any:
        document = self._client.get(name, at=mark)
        return document and document.fields[field]

    def versions(self, name: str, field: str) -> list[Any]:
        return [it["fields"][field] for it in islice(self._client.history.versions(name), 10)]

    def diff(self, documents: str, start: str, end: str) -> int:
        return len(list(self._client.history.diff(documents, start, end)))

    def restore(self, name: str, mark: str) -> None:
        self._client.history.restore(name, mark)

    def lock(self, name: str) -> bool:
        with self._client.lock(name) as token:
            return token > 0

    def push(self, queue: str, payload: Any) -> None:
        self._client.queue(queue).push(payload)

    def take(self, queue: str) -> Any:
        if task := self._client.queue(queue).claim(wait=TIMEOUT):
            task.complete()
        return task and task.payload

    def send(self, to: str, body: Any) -> None:
        self._client.send(to, body)

    def receive(self, name: str) -> Any:
        inbox = self._client.inbox(name)
        inbox.acknowledge(message := next(inbox.subscribe()))
        return message.body if isinstance(message, folkmoot.Message) else message

    def heartbeat(self, worker: str) -> None:
        self._client.workers.heartbeat(worker)

    def assign(self, needs: Fields, labels: Fields) -> Any:
        return self._client.workers.assign(needs, labels=labels)["candidates"][0]["worker"]

    def cache_get(self, key: str) -> Any:
        hit = self._client.cache("tool").get(key)
        return hit and hit.value

    def cache_put(self, key: str, value: Any) -> None:
        self._client.cache("tool").put(key, value, ttl=HOUR)

    def cache_rm(self, key: str) -> None:
        self._client.cache("tool").invalidate(key)

    def learn(self, statement: str) -> None:
        self._client.knowledge.add("fact", statement)

    def recall(self, word: str) -> Any:
        return next(self._client.knowledge.find(text=word))["content"]


class Adapter(Store):
    """A client in another language. Its process gets all calls of a round in one line, and answers in one line."""

    verbs: ClassVar[str]

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        tools, key = server.site.tools, (self.name, server.site.is_large)
        self._is_new = key not in tools.adapters
        if self._is_new:
            tools.adapters[key] = tools.cleanup.enter_context(closing(Dialogue(self.command(tools), tools.scratch)))
        self._adapter = tools.adapters[key]
        self.pids = [self._adapter.pid]
        # A line without calls closes the client.
        self.cleanup.callback(self.run, [])

    def command(self, tools: Tools) -> list[str | Path]:
        raise NotImplementedError

    @classmethod
    def offers(cls, verb: str) -> bool:
        return verb in cls.verbs.split()

    def run(self, calls: Sequence[Call]) -> list[Any]:
        return list(self._adapter.ask({"api": self.server.url, "calls": [{it.verb: it.arguments} for it in calls]}))


class Rust(Adapter):
    name = "rust"
    verbs = "get put patch update incr add splice delete find top nearest snapshot notify lock push take send receive"

    def command(self, tools: Tools) -> list[str | Path]:
        if not tools.rust.exists():
            raise Missing(f"{tools.rust} does not exist: build the package folkmoot-benchmarks, or use --rust")
        return [tools.rust, "calls"]


class TypeScript(Adapter):
    name = "typescript"
    verbs = f"""{Rust.verbs} decide batch ids get_at versions diff restore heartbeat assign cache_get cache_put cache_rm
        learn recall"""

    def warm_up(self) -> None:
        # Node.js optimizes a function only after many calls.
        if self._is_new:
            self.run([Call("put", ("warm/up", {"n": 1})), *[Call("get", ("warm/up", "n"))] * 9] * 500)

    def command(self, tools: Tools) -> list[str | Path]:
        source, built = ROOT / "clients/typescript", tools.scratch / "typescript"
        if not (source / "node_modules").exists():
            raise Missing("the packages of the TypeScript client are missing: run `just install npm`")
        if not built.exists():
            shutil.copytree(source, built, ignore=lambda *_: ["node_modules", "dist"])
            (built / "node_modules").symlink_to(source / "node_modules")
            output_of([installed("npm"), "run", "--silent", "build"], built)
        return [installed("node"), shutil.copy(Path(__file__).with_name("adapter.mjs"), built)]


def splice_of(field: str, at: int, text: str) -> Fields:
    return {"field": field, "splice": {"at": at, "delete": 0, "insert": text}}


def puts_of(collection: str, documents: Mapping[str, Fields]) -> list[Fields]:
    return [{"op": "put", "collection": collection, "id": id, "fields": fields} for id, fields in documents.items()]


def export_of(collection: str, documents: Mapping[str, Fields]) -> str:
    lines = ({"collection": collection, "id": id, "fields": fields} for id, fields in documents.items())
    return "".join(f"{json.dumps(line)}\n" for line in lines)


def documents_in(export: str) -> int:
    return sum('"fields"' in line for line in export.splitlines())


def _until_synced(changes: Iterator[folkmoot.Change]) -> int:
    return sum(1 for _ in takewhile(lambda it: isinstance(it, folkmoot.Enter), changes))


def _watch(connection: http.client.HTTPConnection, **params: str) -> Iterator[Any]:
    connection.request("GET", f"/v1/watch?{urlencode(params)}")
    return (json.loads(line[5:]) for line in connection.getresponse() if line.startswith(b"data:"))


def _is_readable(connection: socket.socket) -> bool:
    with selectors.PollSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        return bool(selector.select(0))
