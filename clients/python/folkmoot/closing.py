"""Sends the queued writes when a client is closed, and when its event loop or its program ends.

The time limits count from the last result, so a long queue at a working node is never cut short.
"""

import asyncio
import atexit
import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING
from weakref import WeakSet

from .errors import OutcomeUnknown, Unavailable
from .nodes import RELEASE_MAX
from .session import log

if TYPE_CHECKING:
    from .writes import Writes

# A node restarts within this many seconds, and most supervisors allow a program at least as long to stop.
CLOSE_WAIT = 10.0
# After Ctrl-C or a cancel, somebody is waiting for the end. A working node answers within this time.
INTERRUPTED_WAIT = 2.0
# A wait looks this often whether further writes have got their results.
LOOK = 0.1
ADVICE = 'To wait through an outage, call `flush` first. See "Handle the error of `close`" in CHANGELOG.md'

# The loop keeps only a weak reference to the hook of its end.
_loops = dict[asyncio.AbstractEventLoop, tuple[AsyncGenerator[None, None], WeakSet["Writes"]]]()


async def close(writes: "Writes", patience: float) -> None:
    """Closes a client and its dependents. Raises if some of their writes were not sent, or have an unknown outcome."""
    dependents = [it for it in writes.dependents if not it.nodes.closed]
    group = [] if writes.nodes.closed else [writes, *dependents]
    for it in group:
        it.seal()
    try:
        await _drain(writes, dependents, patience)
    except BaseException:
        if count := sum(map(len, group)):
            log.error("`close` was interrupted with %d queued writes, which may be lost", count)
        raise
    finally:
        unsent = sum(it.queues.count_waiting() for it in group)
        writes.nodes.close()
    # Each remaining write now gets its error.
    await _drain(writes, dependents, RELEASE_MAX)
    unsent += sum(it.losses()[0] for it in group)
    unknown = sum(it.losses()[1] for it in group)
    if unsent or unknown:
        raise (OutcomeUnknown if unknown else Unavailable)(
            f"the client was closed before a node confirmed all its writes: {unsent} not sent, {unknown} with an "
            f"unknown outcome. {ADVICE}"
        )


def drain_at_end(writes: "Writes") -> None:
    """Makes the running event loop wait for `writes` before it ends, in case nobody closes their client."""
    if (loop := asyncio.get_running_loop()) not in _loops:
        for closed in [it for it in list(_loops) if it.is_closed()]:
            _loops.pop(closed, None)
        queues = WeakSet["Writes"]()
        _loops[loop] = (hook := _drain_when_closed(queues)), queues
        with suppress(StopIteration):
            hook.asend(None).send(None)
        # The last handler runs first, and so before the node of `start` is stopped.
        atexit.unregister(_end_loops)
        atexit.register(_end_loops, os.getpid())
    _loops[loop][1].add(writes)


async def _drain(writes: "Writes", dependents: Sequence["Writes"], patience: float) -> None:
    """A dependent may have another driver, so this only watches its length."""
    least, deadline = sum(map(len, [writes, *dependents])), monotonic() + patience
    while not await writes.flush(min(LOOK, patience)) or any(map(len, dependents)):
        if (left := sum(map(len, [writes, *dependents]))) < least:
            least, deadline = left, monotonic() + patience
        if monotonic() >= deadline:
            return
        await writes.nodes.driver.wait(seconds=LOOK / 10)


async def _drain_when_closed(queues: WeakSet["Writes"]) -> AsyncGenerator[None, None]:
    """asyncio has no hook for the end of a loop. But `asyncio.run` closes all generators after the tasks."""
    try:
        yield
    finally:
        await _drain_all(queues)


async def _drain_all(queues: WeakSet["Writes"]) -> None:
    await asyncio.gather(*(_drain(it, [], min(CLOSE_WAIT, it.nodes.timeout)) for it in queues if len(it)))


def _end_loops(owner: int) -> None:
    """Serves the loops that the program has never closed. A forked child must leave them to its parent."""
    for loop, (_, queues) in list(_loops.items()):
        if owner != os.getpid() or loop.is_closed() or not any(map(len, queues)):
            continue
        if loop.is_running():
            asyncio.run_coroutine_threadsafe(_drain_all(queues), loop).result()
        else:
            loop.run_until_complete(_drain_all(queues))
