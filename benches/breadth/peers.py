"""The systems that a user would pick instead. Each has the usual form of a call, and syncs each write."""

import json
import sqlite3
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

import redis

from . import processes
from .interfaces import HOUR, Connection
from .processes import Server, installed, output_of
from .store import Fields, Store

# The most writes that etcd takes in one transaction.
TRANSACTION_MAX = 128


class Etcd(Connection):
    """It uses the JSON gateway. Each document is one value."""

    name = "etcd"
    start = processes.etcd
    _events: Iterator[Any] | None = None
    _lease: str | None = None

    def get(self, name: str, field: str) -> Any:
        return self.get_at(name, field, "0")

    def put(self, name: str, fields: Fields) -> None:
        self._call("kv/put", **_entry(name, fields))

    def update(self, name: str, field: str, value: Any) -> None:
        [old] = self._call("kv/range", key=_packed(name))["kvs"]
        unchanged = {"key": old["key"], "target": "MOD", "mod_revision": old["mod_revision"]}
        put = {"request_put": _entry(name, _fields(old) | {field: value})}
        self._call("kv/txn", compare=[unchanged], success=[put])

    def delete(self, name: str) -> None:
        self._call("kv/deleterange", key=_packed(name))

    def batch(self, collection: str, documents: Mapping[str, Fields]) -> None:
        puts = [{"request_put": _entry(f"{collection}/{id}", fields)} for id, fields in documents.items()]
        for at in range(0, len(puts), TRANSACTION_MAX):
            self._call("kv/txn", success=puts[at : at + TRANSACTION_MAX])

    def rm(self, prefix: str) -> None:
        self._call("kv/deleterange", **_range(prefix))

    def ids(self, prefix: str) -> list[str]:
        return list({_id(it): _fields(it) for it in self._call("kv/range", **_range(prefix)).get("kvs", [])})

    def snapshot(self, prefix: str) -> int:
        with closing(self.connect()) as connection:
            self._watch(connection, prefix)
            return len(self.ids(prefix))

    def notify(self, name: str, fields: Fields) -> str:
        self._events = self._events or self._watch(self.connect(), f"{name.partition('/')[0]}/")
        self.put(name, fields)
        return _id(next(self._events)["result"]["events"][0]["kv"])

    def mark(self, name: str, fields: Fields) -> Any:
        return self._call("kv/put", **_entry(name, fields))["header"]["revision"]

    def get_at(self, name: str, field: str, mark: str) -> Any:
        found = self._call("kv/range", key=_packed(name), revision=mark).get("kvs")
        return found and _fields(found[0])[field]

    def hold(self, name: str, lease_ms: int) -> Any:
        self._lease = self._lease or self._call("lease/grant", TTL=HOUR)["ID"]
        return self._call("lock/lock", name=_packed(name), lease=self._lease)["key"]

    def lock(self, name: str) -> bool:
        return "header" in self._call("lock/unlock", key=self.hold(name, 30_000))

    def _call(self, method: str, **body: Any) -> Any:
        return self.request("POST", f"/v3/{method}", body)

    def _watch(self, connection: Any, prefix: str) -> Iterator[Any]:
        connection.request("POST", "/v3/watch", json.dumps({"create_request": _range(prefix)}))
        events = map(json.loads, connection.getresponse())
        # The first line confirms the watch.
        next(events)
        return events


class Etcdctl(Store):
    name = "etcdctl"
    start = processes.etcd

    def get(self, name: str, field: str) -> Any:
        return self.get_at(name, field, "0")

    def put(self, name: str, fields: Fields) -> None:
        self._run("put", name, json.dumps(fields))

    def delete(self, name: str) -> None:
        self._run("del", name)

    def rm(self, prefix: str) -> None:
        self._run("del", "--prefix", prefix)

    def ids(self, prefix: str) -> list[str]:
        return [name.partition("/")[2] for name in self._run("get", "--prefix", prefix).splitlines()[::2]]

    def get_at(self, name: str, field: str, mark: str) -> Any:
        return json.loads(self._run("get", name, f"--rev={mark}", "--print-value-only"))[field]

    def lock(self, name: str) -> bool:
        return self._run("lock", name, "echo", "held") == "held\n"

    def _run(self, *arguments: str) -> str:
        command = [installed("etcdctl"), f"--endpoints={self.server.url}", *arguments]
        return output_of(command, self.server.site.directory)


class Redis(Store):
    """Each field has a key of its own: a hash for an object, a set for a list, and a string for the rest."""

    name = "redis"
    start = processes.redis

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._redis: Any = self.cleanup.enter_context(redis.Redis("127.0.0.1", server.port, decode_responses=True))

    def get(self, name: str, field: str) -> Any:
        key = f"{name}:{field}"
        kind = self._redis.type(key)
        if kind == "string":
            return json.loads(self._redis.get(key))
        return self._redis.hgetall(key) if kind == "hash" else self._redis.smembers(key)

    def patch(self, name: str, fields: Fields) -> None:
        for field, value in fields.items():
            if isinstance(value, dict):
                self._redis.hset(f"{name}:{field}", mapping=value)
            elif isinstance(value, list):
                self._redis.sadd(f"{name}:{field}", *value)
            else:
                self._redis.set(f"{name}:{field}", json.dumps(value))

    put = patch

    def batch(self, collection: str, documents: Mapping[str, Fields]) -> None:
        """Each document is one string, because the calls on these documents use no field of the fill."""
        self._redis.mset({f"{collection}/{id}": json.dumps(fields) for id, fields in documents.items()})

    def schema(self, collection: str, schema: Fields) -> None:
        """The first write of a key chooses its type."""

    def incr(self, name: str, field: str) -> None:
        self._redis.incr(f"{name}:{field}")

    def add(self, name: str, field: str, element: str) -> None:
        self._redis.sadd(f"{name}:{field}", element)

    def push(self, queue: str, payload: Any) -> None:
        self._redis.rpush(queue, json.dumps(payload))

    def take(self, queue: str) -> Any:
        payload = self._redis.lmove(queue, f"{queue}:running")
        self._redis.lrem(f"{queue}:running", 1, payload)
        return json.loads(payload)

    def send(self, to: str, body: Any) -> None:
        self._redis.xadd(to, {"body": json.dumps(body)})

    def receive(self, name: str) -> Any:
        [(id, message)] = self._redis.xrange(name, count=1)
        self._redis.xdel(name, id)
        return json.loads(message["body"])

    def cache_get(self, key: str) -> Any:
        return json.loads(self._redis.get(key) or "null")

    def cache_put(self, key: str, value: Any) -> None:
        self._redis.set(key, json.dumps(value), ex=HOUR)

    def cache_rm(self, key: str) -> None:
        self._redis.delete(key)


class Sqlite(Store):
    """Each collection is a table with a column of JSON."""

    name = "sqlite"
    start = processes.embedded

    def __init__(self, server: Server) -> None:
        super().__init__(server)
        self._database = self.cleanup.enter_context(closing(sqlite3.connect(server.site.directory / "documents.db")))
        self._database.executescript("pragma journal_mode = wal; pragma synchronous = full")

    def get(self, name: str, field: str) -> Any:
        collection, _, id = name.partition("/")
        return self._select(collection, "where id = ?", id)[id][field]

    def put(self, name: str, fields: Fields) -> None:
        collection, _, id = name.partition("/")
        with self._database:
            self._database.execute(f"replace into {collection} values (?, ?)", (id, json.dumps(fields)))

    def batch(self, collection: str, documents: Mapping[str, Fields]) -> None:
        self.schema(collection, {"index": []})
        with self._database:
            rows = ((id, json.dumps(fields)) for id, fields in documents.items())
            self._database.executemany(f"replace into {collection} values (?, ?)", rows)

    def schema(self, collection: str, schema: Fields) -> None:
        self._database.execute(f"create table if not exists {collection} (id text primary key, fields text)")
        for field in schema["index"]:
            self._database.execute(f'create index "{collection}.{field}" on {collection} ({_member(field)})')

    def find(self, collection: str, field: str, value: Any) -> list[str]:
        return sorted(self._select(collection, f"where {_member(field)} = ?", value))

    def top(self, collection: str, field: str) -> list[str]:
        return list(self._select(collection, f"order by {_member(field)} desc limit 10"))

    def count(self, collection: str, field: str) -> dict[str, int]:
        return dict(self._database.execute(f"select {_member(field)}, count(*) from {collection} group by 1"))

    def _select(self, collection: str, clause: str, *values: Any) -> dict[str, Fields]:
        rows = self._database.execute(f"select id, fields from {collection} {clause}", values)
        return {id: json.loads(fields) for id, fields in rows}


def _packed(text: str) -> str:
    return b64encode(text.encode()).decode()


def _entry(name: str, fields: Fields) -> Fields:
    return {"key": _packed(name), "value": _packed(json.dumps(fields))}


def _range(prefix: str) -> Fields:
    """The prefix ends with a slash, and `0` is the next character."""
    return {"key": _packed(prefix), "range_end": _packed(f"{prefix[:-1]}0")}


def _id(entry: Fields) -> str:
    return b64decode(entry["key"]).decode().partition("/")[2]


def _fields(entry: Fields) -> Fields:
    return dict(json.loads(b64decode(entry["value"])))


def _member(field: str) -> str:
    return f"json_extract(fields, '$.{field}')"
