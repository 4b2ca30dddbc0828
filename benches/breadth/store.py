"""The calls that all interfaces and peers have in common, and the data sets that make them.

A call is a verb with its arguments. A store has a method for each verb that it offers, and a feature gets a row for
each store that has its verb. Writes answer None. These verbs answer something else:

    get(name, field), get_at(name, field, mark)   the value of the field, or None
    ids(prefix), find(collection, field, value)   the ids of the documents, in their order
    top(collection, field)                        the ids of the ten documents with the largest values
    count(collection, field)                      the number of documents for each value
    nearest(collection, vector)                   the id of the best document
    snapshot(prefix), export(collection)          the number of documents
    notify(name, fields)                          writes, and returns the id that an open subscription then reports
    mark(name, fields)                            writes, and returns the name of the moment after this write
    versions(name, field)                         the ten newest values
    diff(documents, start, end)                   the number of changed documents
    lock(name)                                    acquires and releases the lock, and returns True
    take(queue), receive(name)                    completes a task or acknowledges a message, and returns its content
    view(path, command)                           the text of a page for operators, over HTTP or from the command
    fetch(path)                                   the same for a page that has no command
"""

import json
import random
import string
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from typing import Any, ClassVar

from . import processes
from .processes import Server, Site

Fields = dict[str, Any]


@dataclass(frozen=True)
class Call:
    verb: str
    arguments: Sequence[Any]
    # The right answer, or a function that tells whether an answer is right.
    expected: Any = None
    # A read that shows the effect of a write. It is not timed.
    proof: "Call | None" = None

    def check(self, answer: Any) -> None:
        if not (self.expected(answer) if callable(self.expected) else answer == self.expected):
            raise AssertionError(f"{self.verb}{str(tuple(self.arguments)):.100} gave a wrong answer: {answer!r:.300}")


class Store:
    """A client of one server."""

    name: ClassVar[str]
    start: ClassVar[Callable[[Site], AbstractContextManager[Server]]] = processes.node

    def __init__(self, server: Server) -> None:
        self.server, self.cleanup = server, ExitStack()
        # Other processes that work for this client.
        self.pids: Sequence[int] = ()

    @classmethod
    def offers(cls, verb: str) -> bool:
        return hasattr(cls, verb)

    def warm_up(self) -> None:
        """Brings the client to the speed that it has in a program which has run for long."""

    def do(self, verb: str, *arguments: Any) -> Any:
        return getattr(self, verb)(*arguments)

    def run(self, calls: Sequence[Call]) -> list[Any]:
        return [self.do(call.verb, *call.arguments) for call in calls]


class Data:
    """Fills a server, remembers what it has, and makes calls with their right answers.

    A call keeps the size of the data, or adds little to it. Whatever a method does through `store` is not timed.
    """

    # The smaller of the two sizes.
    small: ClassVar[int] = 1_000

    def __init__(self, store: Store, size: int, seed: int) -> None:
        self.store, self.size, self.random = store, size, random.Random(seed)
        self.fill()

    def fill(self) -> None:
        raise NotImplementedError

    def word(self) -> str:
        return "".join(self.random.choices(string.ascii_lowercase, k=10))

    def words(self, count: int) -> str:
        return " ".join(self.word() for _ in range(count))

    def view(self, path: str, command: str, wanted: str) -> Call:
        return Call("view", (path, command), lambda text: wanted in text)

    def status(self) -> Call:
        return self.view("/v1/cluster", "status", "alive")

    def metrics(self) -> Call:
        return Call("fetch", ("/metrics",), lambda text: "folkmoot_" in text)


def equality(field: str, value: Any) -> str:
    return f"{field} == {json.dumps(value)}"
