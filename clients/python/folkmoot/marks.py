"""Marks each write with the locks under which it was queued, so that the nodes protect it. A read carries marks too,
so that a node answers it only with the writes of the earlier holders.

The marks are in a context variable, which the tasks of a block inherit, and such a task can outlive the block. If the
block has run to its end, the task was meant to go on, and its later writes are ordinary ones. If the block was cut
short, the task may be the rest of its work. Its writes then keep the mark, and the nodes refuse them.
"""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar

from .drivers import Flag, Work
from .errors import FolkmootError, OutcomeUnknown, Refused
from .request import Request

T = TypeVar("T")

HEADER = "folkmoot-lock"
VARIABLE = "FOLKMOOT_HELD_LOCKS"


@dataclass(eq=False)
class Mark:
    """Names a grant. `text` is its `mark`, and `lock` is the same for all grants of one lock."""

    text: str
    lock: object = None
    # The results of its writes that are still queued, in any client.
    pending: dict[Flag[Any], None] = field(default_factory=dict)
    has_expired: bool = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets `multiprocessing` pass a grant to a child."""
        return Mark, (self.text, self.lock)


Marks = tuple[Mark, ...]

_current = ContextVar[Marks]("folkmoot_marks", default=())


def current() -> Marks:
    """The marks of the blocks around the running code."""
    marks = _current.get()
    return marks and tuple(it for it in marks if not it.has_expired)


def inherited() -> Marks:
    """The marks of each `folkmoot lock run` around this program."""
    text = os.getenv(VARIABLE, "")
    if not re.fullmatch(r"[ -~]*", text):
        raise ValueError(f"{VARIABLE} is damaged: pass it on as `folkmoot lock run` has set it, or unset it")
    return tuple(map(Mark, _items(text)))


@contextmanager
def marking(added: Marks) -> Iterator[None]:
    """Adds marks to the requests of a block. Each replaces an older mark of its lock, so a task can try again."""
    locks = {it.lock for it in added}
    replaced = tuple(it for it in current() if it.lock in locks)
    try:
        _current.set((*(it for it in current() if it not in replaced), *added))
        yield
    finally:
        # The garbage collector or another thread can end a block, in a context that has other marks.
        if any(it in added for it in _current.get()):
            _current.set((*(it for it in _current.get() if it not in added), *replaced))


def carried(work: Work[T]) -> Work[T]:
    """Gives `work` the marks of the running code, because the thread that runs it will not inherit them."""
    held = current()

    async def run() -> T:
        with marking(held):
            return await work()

    return run if held else work


def header_of(marks: Iterable[Mark], given: str = "") -> str:
    return ",".join(dict.fromkeys([*_items(given), *(it.text for it in marks)]))


def marked(request: Request, marks: Marks) -> Request:
    return request.with_header(HEADER, header_of(marks, request.headers.get(HEADER, ""))) if marks else request


def track(marks: Marks, result: Flag[Any]) -> None:
    """Makes the blocks of these marks wait for `result` before they release their locks."""

    def forget() -> None:
        for mark in marks:
            mark.pending.pop(result, None)

    for mark in marks:
        mark.pending[result] = None
    result.then(forget)


def is_about_lock(error: BaseException | None) -> bool:
    """True if a write has failed because the voters could not confirm its lock."""
    refusal = error.__cause__ if isinstance(error, OutcomeUnknown) else error
    if not isinstance(refusal, Refused):
        return False
    is_fenced = refusal.code == "not-holder" and "lock" in refusal.problem
    return is_fenced or refusal.code == "unconfirmed" or refusal._lacked_quorum_for_mark


@contextmanager
def reporting(result: Flag[None]) -> Iterator[None]:
    """Sets `result` to the outcome of the block."""
    try:
        yield
    except FolkmootError as error:
        result.set(error=error)
        raise
    finally:
        result.set()


def _items(header: str) -> list[str]:
    return header.replace(",", " ").split()
