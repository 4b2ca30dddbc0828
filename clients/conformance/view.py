"""The oracle for one subscription. It applies the events to a map, as a user does, and checks each of them."""

import time
from typing import Any

from cluster import expect, until
from driver import Driver, Message


class View:
    """Each document has a field `version`, which grows with each write."""

    def __init__(self, driver: Driver, prefix: str, where: str | None = None, failover_wait: float = 1e9) -> None:
        self.name = f"{driver.name}, subscribed to {prefix} where {where}"
        self.documents: dict[str, Any] = {}
        self.events = self.synced = self.steps_back = 0
        self._versions: dict[str, int] = {}
        self._errors: list[str] = []
        self._failover_wait, self._last_event, self._may_step_back = failover_wait, time.monotonic(), False
        self._ended = driver.send("subscribe", self._apply, prefix=prefix, where=where)

    async def reaches(self, wanted: dict[str, Any]) -> None:
        def differences() -> Any:
            expect(self._errors, [], self.name)
            assert not self._ended.done(), f"{self.name}: ended with {self._ended.result()}"
            pairs = {id: (self.documents.get(id), wanted.get(id)) for id in {*self.documents, *wanted}}
            return {id: pair for id, pair in pairs.items() if pair[0] != pair[1]} if self.synced else "not synced"

        await until(f"{self.name}: missed changes (shown, written)", differences, {})
        self._may_step_back = False

    def _apply(self, message: Message) -> None:
        # A client shows older data only after it has waited for `failover_wait`.
        self._may_step_back |= time.monotonic() - self._last_event >= self._failover_wait * 0.9
        self._last_event = time.monotonic()
        if message["event"] == "synced":
            self.synced += 1
            return
        self.events += 1
        id, fields = message["id"], message.get("fields")
        before = self.documents.pop(id, None)
        if (before is None) != (message["event"] == "enter") or before == fields:
            self._errors.append(f"{message} cannot follow {before}")
        if fields is not None:
            self.documents[id] = fields
            self._check(id, fields)

    def _check(self, id: str, fields: dict[str, Any]) -> None:
        if fields.get("count", fields["version"]) != fields["version"]:
            self._errors.append(f"{id} is {fields}: a write was lost, applied twice, or applied out of order")
        if fields["version"] <= self._versions.get(id, 0):
            self.steps_back += 1
            if not self._may_step_back:
                self._errors.append(f"{id} is {fields}, but version {self._versions[id]} was already shown")
        self._versions[id] = fields["version"]
