"""The table of the features."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from .agents import Items, Knowledge, Memory, Thread
from .documents import Indexed, Records, Registers, Vectors, Versions, Watched, Wide
from .fleet import (
    Backlog,
    Blocked,
    Cache,
    Delayed,
    Finished,
    IdleWorkers,
    Inbox,
    Instances,
    Locks,
    Mailboxes,
    Queues,
    Unfit,
    Vms,
    Workers,
)
from .frameworks import LangGraph, Mcp, ReferenceMemory, SqliteLangGraph
from .interfaces import Command, Http, Python, Rust, TypeScript, WebSocket
from .peers import Etcd, Etcdctl, Redis, Sqlite
from .store import Call, Data, Store

INTERFACES: list[type[Store]] = [Http, WebSocket, Command, Rust, Python, TypeScript, Mcp, LangGraph]


@dataclass(frozen=True)
class Feature:
    name: str
    data: type[Data]
    # The method of the data set that makes the next call.
    make: Callable[[Any], Call]
    verb: str
    peer: type[Store] | None = None
    # True if the job of the call is to read all the data, so that its cost may grow with it.
    reads_all: bool = False

    def filler(self) -> type[Store]:
        """The interface through which the data set fills a node."""
        return next(it for it in INTERFACES if it.offers(self.verb))

    def peer_of(self, interface: type[Store]) -> type[Store] | None:
        """A command or a tool for agents stands only beside its like."""
        if interface is Command:
            return Etcdctl if self.peer is Etcd and Etcdctl.offers(self.verb) else None
        if interface is Mcp and self.peer is not ReferenceMemory:
            return None
        return self.peer


F = Feature
FEATURES = [
    F("document.get", Records, Records.get, "get", Etcd),
    F("document.put", Records, Records.put, "put", Etcd),
    F("document.patch", Records, Records.patch, "patch", Redis),
    F("document.update", Records, Records.update, "update", Etcd),
    F("document.delete", Records, Records.delete, "delete", Etcd),
    F("document.batch-of-100", Records, Records.batch, "batch", Etcd),
    F("list.folder", Records, Records.folder, "ids", Etcd),
    F("list.all", Records, Records.all, "ids", Etcd, reads_all=True),
    F("scan.first-page", Records, Records.filtered_page, "view"),
    F("scan.filter", Records, Records.filter, "find", Sqlite, reads_all=True),
    F("scan.nested-filter", Records, Records.nested_filter, "find", Sqlite, reads_all=True),
    F("scan.sort", Records, Records.top, "top", Sqlite, reads_all=True),
    F("scan.count", Records, Records.count, "count", Sqlite, reads_all=True),
    F("subscribe.folder", Records, Records.snapshot, "snapshot", Etcd),
    F("subscribe.all", Records, Records.whole_snapshot, "snapshot", Etcd, reads_all=True),
    F("subscribe.change", Records, Records.notify, "notify", Etcd),
    F("history.diff", Records, Records.diff, "diff"),
    F("history.restore", Records, Records.restore, "restore"),
    F("bulk.export-of-10", Records, Records.export_few, "export"),
    F("bulk.export-all", Records, Records.export, "export", reads_all=True),
    F("bulk.import-of-100", Records, Records.import_, "import_"),
    F("bulk.rm-of-100", Records, Records.rm, "rm", Etcd),
    F("type.counter", Records, Records.incr, "incr", Redis),
    F("status.documents", Records, Records.status, "view"),
    F("metrics.documents", Records, Records.metrics, "fetch"),
    F("alerts.documents", Records, Records.alerts, "view"),
    F("index.put", Indexed, Indexed.put, "put", Sqlite),
    F("index.filter", Indexed, Indexed.filter, "find", Sqlite),
    F("index.nested-filter", Indexed, Indexed.nested_filter, "find", Sqlite),
    F("index.sort", Indexed, Indexed.top, "top", Sqlite),
    F("index.count", Indexed, Indexed.count, "count", Sqlite, reads_all=True),
    *(
        F(f"type.{it}", Registers, partial(Registers.write, field=it), "decide" if it == "quorum" else "patch")
        for it in (*Registers.TYPES, "ttl")
    ),
    F("wide.get", Wide, Wide.get, "get", Redis, reads_all=True),
    F("wide.select", Wide, Wide.select, "view"),
    F("wide.patch-beside", Wide, Wide.patch_beside, "patch", Redis),
    F("wide.incr-beside", Wide, Wide.incr_beside, "incr", Redis),
    F("type.map", Wide, Wide.set_key, "patch", Redis),
    F("type.set", Wide, Wide.add, "add", Redis),
    F("type.text", Wide, Wide.splice, "splice"),
    F("type.json", Wide, Wide.set_json_key, "patch"),
    F("history.get", Versions, Versions.get_at, "get_at", Etcd),
    F("history.newest", Versions, Versions.newest, "versions"),
    F("search.nearest", Vectors, Vectors.nearest, "nearest", reads_all=True),
    F("put-beside.subscriptions", Watched, Watched.put, "put"),
    F("put-beside.idle-workers", IdleWorkers, IdleWorkers.put, "put"),
    F("lock.run", Locks, Locks.lock, "lock", Etcd),
    F("lock.show", Locks, Locks.show, "view"),
    F("lock.page", Locks, Locks.page, "fetch"),
    F("metrics.locks", Locks, Locks.metrics, "fetch"),
    F("task.take", Backlog, Backlog.take, "take", Redis),
    F("task.page", Backlog, Backlog.page, "fetch"),
    F("queue.depth", Backlog, Backlog.depth, "view"),
    F("status.tasks", Backlog, Backlog.status, "view"),
    F("metrics.tasks", Backlog, Backlog.metrics, "fetch"),
    F("task.push", Backlog, Backlog.push, "push", Redis),
    F("task.take-after-finished", Finished, Finished.take, "take"),
    F("task.take-behind-delayed", Delayed, Delayed.take, "take"),
    F("task.take-behind-blocked", Blocked, Blocked.take, "take"),
    F("task.take-behind-unfit", Unfit, Unfit.take, "take"),
    F("task.take-beside-queues", Queues, Queues.take, "take"),
    F("message.receive", Inbox, Inbox.receive, "receive", Redis),
    F("message.receive-beside-others", Mailboxes, Mailboxes.receive, "receive", Redis),
    F("message.send", Mailboxes, Mailboxes.send, "send", Redis),
    F("worker.heartbeat", Workers, Workers.heartbeat, "heartbeat"),
    F("worker.show", Workers, Workers.show, "view"),
    F("worker.page", Workers, Workers.page, "fetch"),
    F("worker.assign", Workers, Workers.assign, "assign", reads_all=True),
    F("service.find", Instances, Instances.find, "view"),
    F("vm.show", Vms, Vms.show, "view"),
    F("vm.page", Vms, Vms.page, "fetch"),
    F("cache.get", Cache, Cache.get, "cache_get", Redis),
    F("cache.put", Cache, Cache.put, "cache_put", Redis),
    F("cache.invalidate", Cache, Cache.invalidate, "cache_rm", Redis),
    F("knowledge.search", Knowledge, Knowledge.search, "recall", reads_all=True),
    # A new statement is compared with all others.
    F("knowledge.add", Knowledge, Knowledge.add, "learn", reads_all=True),
    F("memory.open", Memory, Memory.open, "open_node", ReferenceMemory),
    F("memory.search", Memory, Memory.search, "search_nodes", ReferenceMemory, reads_all=True),
    F("memory.read", Memory, Memory.read, "read_graph", ReferenceMemory, reads_all=True),
    F("memory.observe", Memory, Memory.observe, "add_observation", ReferenceMemory),
    F("memory.delete", Memory, Memory.delete, "delete_entity", ReferenceMemory),
    F("memory.create", Memory, Memory.create, "create_entities", ReferenceMemory),
    F("item.get", Items, Items.get, "get_item", SqliteLangGraph),
    F("item.put", Items, Items.put, "put_items", SqliteLangGraph),
    F("item.page", Items, Items.page, "search_items", SqliteLangGraph),
    F("item.filter", Items, Items.filter, "search_items", SqliteLangGraph, reads_all=True),
    F("item.nested-filter", Items, Items.nested_filter, "search_items", SqliteLangGraph, reads_all=True),
    F("item.namespaces", Items, Items.namespaces, "namespaces", SqliteLangGraph),
    F("item.top-namespaces", Items, Items.roots, "namespaces", SqliteLangGraph),
    F("thread.state", Thread, Thread.state, "state", SqliteLangGraph),
    F("thread.history", Thread, Thread.history, "checkpoints", SqliteLangGraph),
    F("thread.invoke", Thread, Thread.invoke, "invoke", SqliteLangGraph),
]
