"""Counts the processes that use the node of a directory.

The node's stdin is a named pipe in the directory, and each user holds the end for writing. The kernel closes that end
even after `kill -9`. So the node sees the end of its stdin when its last user is gone, and stops.

A newcomer must not rely on a node that has seen this end. So each user also holds a shared lock on the pipe. If a
newcomer opens the pipe and then finds such a lock, the pipe has had a writer all the time.

macOS cannot lock a named pipe, so the lock is on a file beside it. `kill -9` may close the pipe a moment before that
file. A newcomer in this moment finds that its node has stopped, and starts it again.
"""

import errno
import os
import select
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from .ownership import secure

PIPE = "users.pipe"
# Everybody who can open a file can lock it. So the lock of a turn is on a private file, and not on the directory.
TURN = "users.lock"
SHARE = "users.share"
# Only Linux can lock a named pipe, and can `poll` for the end of its reader.
HAS_RICH_PIPES = sys.platform == "linux"


class User:
    """One user of a directory. Call `join`, `create` and `leave` only inside a `turn`."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._path = directory, directory / PIPE
        self._pipe: int | None = None
        self._share: int | None = None
        self._turn: int | None = None

    @contextmanager
    def turn(self, seconds: float) -> Iterator[None]:
        """Only one process at a time starts, joins or stops the node."""
        secure(self._directory)
        self._turn = turn = os.open(self._directory / TURN, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            if not wait_for(lambda: _try_lock(turn), seconds):
                raise TimeoutError(f"another program has locked it for {seconds:.0f} s: see node.log, and try again")
            yield
        finally:
            self._turn = None
            # A child that was forked meanwhile would keep the lock.
            _try_lock(turn, "LOCK_UN")
            os.close(turn)

    def join(self) -> bool:
        """Returns False unless a node runs and has other users."""
        self._pipe = self._open()
        if self._pipe is None or _try_lock(share := self._open_share(self._pipe)):
            self.close()
            return False
        return _try_lock(share, "LOCK_SH")

    @contextmanager
    def create(self) -> Iterator[int]:
        """Becomes the first user, and yields the stdin for the node."""
        self._remove()
        os.mkfifo(self._path, 0o600)
        stdin = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            self._pipe = os.open(self._path, os.O_WRONLY)
            _try_lock(self._open_share(self._pipe), "LOCK_SH")
            os.set_blocking(stdin, True)
            yield stdin
        finally:
            os.close(stdin)

    def leave(self) -> bool:
        """Returns True if the node has no users now, so that it stops."""
        is_last = self._share is not None and self.has_node() and _try_lock(self._share)
        self.close()
        return is_last

    def has_node(self) -> bool:
        """False once the node of this user has ended."""
        if (pipe := self._pipe) is None:
            return False
        if HAS_RICH_PIPES:
            (poll := select.poll()).register(pipe, select.POLLERR)
            return not poll.poll(0)
        if (current := self._open()) is None:
            return False
        try:
            # A successor has another pipe.
            return os.path.sameopenfile(pipe, current)
        except OSError:
            # Another thread has closed this user.
            return False
        finally:
            os.close(current)

    def await_end(self, seconds: float) -> bool:
        """Waits for the end of a node without users, and removes its pipe."""

        def has_ended() -> bool:
            if (pipe := self._open()) is not None:
                os.close(pipe)
            return pipe is None

        if not wait_for(has_ended, seconds):
            return False
        self._remove()
        return True

    def close(self) -> None:
        files, self._share, self._pipe = (self._share, self._pipe), None, None
        for file in files:
            if file is not None:
                os.close(file)

    def forget(self) -> None:
        """A forked child must close its copies. Otherwise it would keep the node running, or block all turns."""
        self.close()
        turn, self._turn = self._turn, None
        if turn is not None:
            os.close(turn)

    def _open_share(self, pipe: int) -> int:
        """Opens the file on which each user holds its shared lock."""
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW
        self._share = share = os.dup(pipe) if HAS_RICH_PIPES else os.open(self._directory / SHARE, flags, 0o600)
        return share

    def _remove(self) -> None:
        """The users of a dead node keep their locks, so each node gets new files."""
        self._path.unlink(missing_ok=True)
        (self._directory / SHARE).unlink(missing_ok=True)

    def _open(self) -> int | None:
        """Returns None if no node reads the pipe."""
        try:
            return os.open(self._path, os.O_WRONLY | os.O_NONBLOCK)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENXIO):
                return None
            raise


def wait_for(holds: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.005)
    return True


def _try_lock(file: int, mode: str = "LOCK_EX") -> bool:
    # The client also runs on Windows, which lacks this module.
    import fcntl

    try:
        fcntl.flock(file, getattr(fcntl, mode) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
