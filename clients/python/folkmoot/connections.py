"""The HTTP connections of a client."""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import httpx

from .target import is_local, socket_of

# At most this many ordinary requests run at once. Further requests wait for their turn.
RUNNING_MAX = 100
# The client keeps at most this many idle connections to each node.
IDLE_MAX = RUNNING_MAX


class Connections:
    """Lends each request a connection of its own, in constant time.

    The pool of httpx compares each waiting request with each connection, whenever a request starts or ends. A few
    hundred requests then block the event loop for seconds. So each `AsyncClient` here has only one connection.
    """

    def __init__(self, tls: ssl.SSLContext, headers: Mapping[str, str]) -> None:
        self._tls, self._headers = tls, headers
        self._places = asyncio.Semaphore(RUNNING_MAX)
        self._open: set[httpx.AsyncClient] = set()
        self._idle: defaultdict[str, list[httpx.AsyncClient]] = defaultdict(list)
        self._is_closed = False

    @asynccontextmanager
    async def lend(self, url: str, timeout: float, is_urgent: bool) -> AsyncIterator[httpx.AsyncClient]:
        """An urgent request does not wait for its turn. The number of workers and locks limits such requests."""
        if not is_urgent:
            await self._enter(timeout)
        try:
            if self._is_closed:
                raise httpx.ConnectError("the client is closed")
            idle, is_reusable = self._idle[url], False
            http = idle.pop() if idle else self._new(url)
            self._open.add(http)
            try:
                yield http
                is_reusable = True
            finally:
                if is_reusable and len(idle) < IDLE_MAX:
                    idle.append(http)
                else:
                    self._open.discard(http)
                    await http.aclose()
        finally:
            if not is_urgent:
                self._places.release()

    async def close(self) -> None:
        self._is_closed = True
        while self._open:
            await self._open.pop().aclose()

    def _new(self, url: str) -> httpx.AsyncClient:
        # On this host, compression would only cost time.
        headers = {**self._headers, "accept-encoding": "identity" if is_local(url) else "gzip"}
        transport = httpx.AsyncHTTPTransport(verify=self._tls, uds=socket_of(url))
        return httpx.AsyncClient(transport=transport, headers=headers, trust_env=False)

    async def _enter(self, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self._places.acquire()
        except TimeoutError:
            raise httpx.PoolTimeout(f"{RUNNING_MAX} other requests of this client are still running") from None
