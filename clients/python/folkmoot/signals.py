"""Lets workers end their tasks after SIGTERM. Then the signal ends the program, as it would have done at once.

A program that has its own handler for SIGTERM keeps it.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_listeners: list[Callable[[], object]] = []
_is_signalled = False


@contextmanager
def delaying_sigterm(listener: Callable[[], object]) -> Iterator[None]:
    """Calls `listener` for each SIGTERM during the block. This needs such a block on the main thread."""
    is_main = threading.current_thread() is threading.main_thread()
    _listeners.append(listener)
    try:
        if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, _on_signal)
        if _is_signalled:
            listener()
        yield
    finally:
        # The child of a fork has forgotten it.
        if listener in _listeners:
            _listeners.remove(listener)
        if not _listeners and is_main:
            _restore()
        if not _listeners and _is_signalled:
            os.kill(os.getpid(), signal.SIGTERM)


def is_signalled() -> bool:
    return _is_signalled


def awaits_workers() -> bool:
    return _is_signalled and bool(_listeners)


def _on_signal(*_: object) -> None:
    global _is_signalled
    _is_signalled = True
    for listener in (listeners := list(_listeners)):
        listener()
    if not listeners:
        _restore()
        signal.raise_signal(signal.SIGTERM)


def _restore() -> None:
    if signal.getsignal(signal.SIGTERM) is _on_signal:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _forget() -> None:
    global _is_signalled
    _is_signalled = False
    _listeners.clear()
    _restore()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)
