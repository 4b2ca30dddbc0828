"""Releases the best model. One host of each site runs this controller, and the one that holds the lock leads."""

import asyncio

from folkmoot import AsyncClient, FolkmootError, Synced

# If the leader is cut off or dies, another host takes over after about this many seconds.
LEASE = 10


class Controller:
    def __init__(self, client: AsyncClient, name: str) -> None:
        self.client, self.name = client, name
        self.is_leader = False
        # The versions whose writes were acknowledged, for the checks of run.py.
        self.released: list[int] = []

    async def run(self) -> None:
        while True:
            try:
                async with self.client.lock("controller", holder=self.name, lease=LEASE):
                    await self._lead()
            except FolkmootError as error:
                # Usually this is `LockLost`. A restart of the node can also fail a read or a write.
                print(f"  {self.name} steps down: {error}")
                await asyncio.sleep(1)

    async def _lead(self) -> None:
        """Runs until the client cancels it, which it does before the lease ends."""
        print(f"  {self.name} leads")
        self.is_leader = True
        try:
            # With `marks`, `Synced` comes at the start, and again after each group of changes.
            async for change in self.client.subscribe("models", marks=True):
                if isinstance(change, Synced):
                    await self._release_best_model()
        finally:
            self.is_leader = False

    async def _release_best_model(self) -> None:
        """Compares what is with what should be, so it does not matter where the last leader has stopped."""
        best = await anext(self.client.find("models", sort="-score"), None)
        # Under the lock, a read shows each acknowledged write of the earlier leaders.
        current = await self.client.get("releases/current")
        if best is None or (current and current.fields["model"] == best.id):
            return
        version = current.fields["version"] + 1 if current else 1
        await self.client.put("releases/current", {"model": best.id, "version": version})
        self.released.append(version)
        print(f"  {self.name} releases {best.id} as version {version}")
