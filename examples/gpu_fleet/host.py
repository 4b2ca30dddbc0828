"""What runs on each GPU host, beside its node: it follows the feature flags, and trains as many models as fit."""

import asyncio
from collections import Counter
from typing import Any

from folkmoot import AsyncClient, AsyncTask, Enter, Leave, Synced, Update


class Host:
    """`name` is the name of the host's node, and `client` uses only that node."""

    def __init__(self, client: AsyncClient, name: str, site: str, capacity: dict[str, int]) -> None:
        self.client, self.name, self.site, self.capacity = client, name, site, capacity
        self.flags: dict[str, Any] = {}
        self._has_flags = asyncio.Event()
        # Folkmoot counts the resources. The host counts too, but only so that run.py can check it.
        self._used, self.peak = Counter[str](), Counter[str]()

    async def run(self) -> None:
        # This needs no quorum, so the program can also start while its site is cut off.
        await self.client.workers.update(self.name, capacity=self.capacity, labels={"site": self.site})
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_flags())
            await self._has_flags.wait()
            await self.client.queue("training").work(self._train, worker=self.name)

    async def _follow_flags(self) -> None:
        async for change in self.client.subscribe("flags"):
            match change:
                case Enter(flag) | Update(flag):
                    self.flags[flag.id] = flag.fields["value"]
                case Leave(id):
                    del self.flags[id]
                case Synced():
                    self._has_flags.set()

    async def _train(self, task: AsyncTask) -> None:
        precision = self.flags.get("precision", "fp32")
        needs = Counter[str](task.requires["needs"])
        self._used += needs
        self.peak |= self._used
        try:
            await asyncio.sleep(0.3)  # Your training goes here.
        finally:
            self._used -= needs
        # A task can run more than once. With its id in the name, a repeat adds no second model.
        await self.client.put(f"models/{task.id}", {"score": task.payload["score"], "precision": precision})
