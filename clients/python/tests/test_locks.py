"""A lock survives a lost answer, has one holder, and stops its handler when the lease is lost."""

import asyncio
import time
from typing import Any

import pytest

from folkmoot_client import Client, LockLost, OutcomeUnknown, Refused


async def same(token: int) -> int:
    return token


def test_a_lost_grant_is_fetched_from_another_node(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with Client(nodes) as client:
            send, lost = client._nodes.send, list[int]()

            async def lose_first_answer(*args: Any, **options: Any) -> Any:
                answer = await send(*args, **options)
                if lost:
                    return answer
                lost.append(answer.body["token"])
                raise OutcomeUnknown("the answer was lost")

            monkeypatch.setattr(client._nodes, "send", lose_first_answer)
            assert [await client.lock("lost").run(same, wait=0)] == lost
            assert await client.lock("lost").run(same, wait=0) > lost[0]

    asyncio.run(main())


def test_the_holder_keeps_the_lock_for_longer_than_one_lease(nodes: list[str]) -> None:
    async def main() -> None:
        async with Client(nodes) as client:

            async def hold(_: int) -> None:
                with pytest.raises(Refused, match="held"):
                    await client.lock("kept").run(same, wait=2.5)

            await client.lock("kept").run(hold, lease=2)

    asyncio.run(main())


def test_a_lost_lease_is_an_error(nodes: list[str]) -> None:
    async def main() -> None:
        async with Client(nodes) as client, asyncio.timeout(30):

            async def lose(token: int) -> None:
                await client.request("DELETE", "/v1/locks/gone", {"token": token})
                await asyncio.Event().wait()

            async def block(_: int) -> None:
                time.sleep(1.1)

            for handler in (lose, block):
                with pytest.raises(LockLost):
                    await client.lock("gone").run(handler, lease=1)

    asyncio.run(main())
