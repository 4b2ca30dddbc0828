"""The data sets of locks, tasks, messages, workers, services, VMs and the cache."""

import json
from collections import deque
from typing import Any, ClassVar
from urllib.parse import urlencode

from .documents import Watched
from .store import Call, Data, Fields

HOUR_MS = 3_600_000


def page_of(path: str, **params: str) -> Call:
    return Call("fetch", (f"{path}?{urlencode({**params, 'limit': 5})}",), lambda it: len(json.loads(it)["items"]) == 5)


class Locks(Data):
    """Locks that others hold."""

    small = 200

    def fill(self) -> None:
        for n in range(self.size):
            self.store.do("hold", f"held-{n}", HOUR_MS)

    def lock(self) -> Call:
        return Call("lock", (self.word(),), True)

    def show(self) -> Call:
        name = f"held-{self.random.randrange(self.size)}"
        return self.view(f"/v1/locks/{name}", f"lock show {name}", "bench")

    def page(self) -> Call:
        return page_of("/v1/locks")


class Backlog(Data):
    """Tasks that wait in one queue."""

    small = 200

    def fill(self) -> None:
        self.waiting = set[str]()
        for _ in range(self.size):
            self.add()

    def add(self) -> None:
        self.waiting.add(payload := self.word())
        self.store.do("push", "work", payload)

    def is_taken_once(self, payload: Any) -> bool:
        was_waiting = payload in self.waiting
        self.waiting.discard(payload)
        return was_waiting

    def push(self) -> Call:
        # The proof takes a task of this queue, which stays apart so that the backlog keeps its size.
        queue = self.word()
        return Call("push", (queue, queue), proof=Call("take", (queue,), queue))

    def take(self) -> Call:
        self.add()
        return Call("take", ("work",), self.is_taken_once)

    def depth(self) -> Call:
        return self.view("/v1/queues/work", "--json queue ls work", f'"pending":{len(self.waiting)},')

    def page(self) -> Call:
        return page_of("/v1/tasks", queue="work", state="pending")


class Finished(Backlog):
    def fill(self) -> None:
        super().fill()
        for _ in range(self.size):
            self.waiting.remove(self.store.do("take", "work"))


class Delayed(Backlog):
    """Older tasks that the worker cannot take."""

    obstacle: ClassVar[Fields] = {"delay_ms": HOUR_MS}

    def fill(self) -> None:
        self.waiting = set()
        self.store.do("request", "POST", "/v1/tasks/first", {"queue": "other"})
        for _ in range(self.size):
            self.store.do("request", "POST", "/v1/queues/work", {"payload": self.word(), **self.obstacle})


class Blocked(Delayed):
    obstacle = {"after": ["first"]}


class Unfit(Delayed):
    obstacle = {"labels": {"gpu": "large"}}


class Queues(Backlog):
    """Other queues with one task each."""

    def fill(self) -> None:
        self.waiting = set()
        for _ in range(self.size):
            self.store.do("push", self.word(), None)


class IdleWorkers(Watched):
    """Workers that wait for a task."""

    small = 25

    def fill(self) -> None:
        self.store.do("keep_claiming", "work", self.size)


class Inbox(Data):
    """Unread messages of one receiver."""

    small = 80

    def fill(self) -> None:
        self.unread = deque[str]()
        for _ in range(self.size):
            self.add()

    def add(self) -> None:
        self.unread.append(body := self.words(6))
        self.store.do("send", "ada", body)

    def send(self) -> Call:
        name, body = self.word(), self.words(6)
        return Call("send", (name, body), proof=Call("receive", (name,), body))

    def receive(self) -> Call:
        self.add()
        return Call("receive", ("ada",), self.unread.popleft())


class Mailboxes(Inbox):
    """Other receivers with one message each."""

    small = 200

    def fill(self) -> None:
        self.unread = deque()
        for _ in range(self.size):
            self.store.do("send", self.word(), self.words(6))


class Workers(Data):
    small = 100

    def fill(self) -> None:
        for n in range(self.size):
            self.store.do("request", "PUT", f"/v1/workers/w{n}", {"capacity": {"cpus": 8}, "labels": {"n": str(n)}})

    def heartbeat(self) -> Call:
        return Call("heartbeat", (f"w{self.random.randrange(self.size)}",))

    def show(self) -> Call:
        name = f"w{self.random.randrange(self.size)}"
        return self.view(f"/v1/workers/{name}", f"worker show {name}", name)

    def page(self) -> Call:
        return page_of("/v1/workers")

    def assign(self) -> Call:
        n = self.random.randrange(self.size)
        self.store.do("heartbeat", f"w{n}")
        return Call("assign", ({"cpus": 1}, {"n": str(n)}), f"w{n}")


class Instances(Data):
    """Services with one instance each. They have no checks, so the node connects to none of them."""

    small = 25

    def fill(self) -> None:
        for n in range(self.size):
            self.store.do("request", "PUT", f"/v1/instances/s{n}/s{n}", {"port": 10_000 + n})

    def find(self) -> Call:
        n = self.random.randrange(self.size)
        return self.view(f"/v1/instances?service=s{n}", f"service ls s{n}", str(10_000 + n))


class Vms(Data):
    small = 100

    def fill(self) -> None:
        for n in range(self.size):
            self.store.do("request", "POST", f"/v1/vms/vm-{n}", {"cpus": 2, "memory_mb": 5_000 + n})

    def show(self) -> Call:
        n = self.random.randrange(self.size)
        return self.view(f"/v1/vms/vm-{n}", f"--json vm show vm-{n}", str(5_000 + n))

    def page(self) -> Call:
        return page_of("/v1/vms")


class Cache(Data):
    small = 90

    def fill(self) -> None:
        self.values = {self.word(): self.words(6) for _ in range(self.size)}
        self.keys = list(self.values)
        for key, value in self.values.items():
            self.store.do("cache_put", key, value)

    def get(self) -> Call:
        key = self.random.choice(self.keys)
        return Call("cache_get", (key,), self.values[key])

    def put(self) -> Call:
        key = self.random.choice(self.keys)
        self.values[key] = value = self.words(6)
        return Call("cache_put", (key, value), proof=Call("cache_get", (key,), value))

    def invalidate(self) -> Call:
        self.store.do("cache_put", key := self.word(), "old")
        return Call("cache_rm", (key,), proof=Call("cache_get", (key,), None))
