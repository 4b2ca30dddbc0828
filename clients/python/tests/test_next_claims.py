"""A worker's report also claims its next task."""

import asyncio
import json
import uuid
from typing import Any

import pytest

import folkmoot
from folkmoot import AsyncClient, AsyncTask, OutcomeUnknown, Refused
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request


class EnoughError(BaseException):
    """Ends a blocking worker."""


@pytest.fixture
def name() -> str:
    return f"q{uuid.uuid4().hex}"


async def work_off(client: AsyncClient, name: str, count: int, **options: Any) -> list[tuple[int, int]]:
    """Pushes tasks and runs them. Returns the payload and the attempt of each run. The task 2 fails once."""
    runs = list[tuple[int, int]]()

    async def handle(task: AsyncTask) -> int:
        runs.append((task.payload, task.attempt))
        if runs[-1] == (2, 1):
            raise ValueError("not yet")
        return -runs[-1][0]

    ids = await asyncio.gather(*(client.queue(name).push(n, backoff=0.001) for n in range(count)))
    worker = asyncio.create_task(client.queue(name).work(handle, **options))
    assert [await client.tasks.result(id) for id in ids] == [-n for n in range(count)]
    worker.cancel()
    await asyncio.wait([worker])
    return runs


@pytest.mark.parametrize("concurrency", [None, 3])
def test_a_task_costs_one_request(nodes: list[str], name: str, requests: list[str], concurrency: int | None) -> None:
    async def main() -> list[tuple[int, int]]:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):
            return await work_off(client, name, 40, concurrency=concurrency)

    assert sorted(asyncio.run(main())) == sorted([(2, 2), *((n, 1) for n in range(40))])
    # A claim passes through `Nodes.send` twice, because it can be withdrawn.
    assert requests.count(f"/v1/queues/{name}/claim") <= 2 * 10


def test_a_repeated_report_gets_the_same_task(nodes: list[str], name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    lost, send = dict[str, Any](), Nodes.send

    async def losing(nodes: Nodes, node: int, request: Request, *arguments: Any, **options: Any) -> Answer:
        answer = await send(nodes, node, request, *arguments, **options)
        if request.path.endswith(("/complete", "/fail")) and request.path not in lost:
            lost[request.path] = answer.body.get("next")
            raise OutcomeUnknown("the answer is lost")
        return answer

    async def main() -> list[tuple[int, int]]:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):
            return await work_off(client, name, 5, lease=3_600)

    monkeypatch.setattr(Nodes, "send", losing)
    assert sorted(asyncio.run(main())) == [(0, 1), (1, 1), (2, 1), (2, 2), (3, 1), (4, 1)]
    assert len([claim for claim in lost.values() if claim]) >= 4


@pytest.mark.parametrize("concurrency", [None, 2])
@pytest.mark.parametrize("is_answered", [True, False])
def test_a_worker_that_stops_during_its_report_gives_the_next_task_back(
    nodes: list[str], name: str, monkeypatch: pytest.MonkeyPatch, concurrency: int | None, is_answered: bool
) -> None:
    runs, claimed, send = list[int](), list[str](), Nodes.send

    async def main() -> None:
        async def stopping(nodes: Nodes, node: int, request: Request, *arguments: Any, **options: Any) -> Answer:
            answer = await send(nodes, node, request, *arguments, **options)
            if request.path.endswith("/complete") and not claimed:
                claimed.append(answer.body["next"]["task"]["id"])
                worker.cancel()
                if not is_answered:
                    await nodes.driver.wait()
            return answer

        async def handle(task: AsyncTask) -> None:
            runs.append(task.payload)
            # The first task ends once the worker is full.
            while task.payload or len(runs) < (concurrency or 1):
                await asyncio.sleep(0.01)

        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):
            ids = [await client.queue(name).push(n) for n in range(3)]
            monkeypatch.setattr(Nodes, "send", stopping)
            worker = asyncio.create_task(client.queue(name).work(handle, lease=3_600, concurrency=concurrency))
            await asyncio.wait([worker])
        assert claimed == [ids[concurrency or 1]]
        async with AsyncClient(nodes[0]) as client:
            tasks = [await client.tasks.get(id) for id in ids]
        assert [(it["state"], it["attempt"]) for it in tasks] == [("done", 1), ("pending", 0), ("pending", 0)]

    # A cancelled worker waits twice this long for its report, before it repeats it.
    monkeypatch.setattr("folkmoot.worker.RELEASE_MAX", 0.5)
    asyncio.run(main())
    assert runs == list(range(concurrency or 1))


def test_a_blocking_worker_claims_only_once(nodes: list[str], name: str, requests: list[str]) -> None:
    runs = list[int]()

    def handle(task: folkmoot.Task) -> None:
        runs.append(task.payload)
        if task.payload == 4:
            raise EnoughError

    with folkmoot.connect(nodes[0]) as client:
        ids = [client.queue(name).push(n) for n in range(6)]
        with pytest.raises(EnoughError):
            client.queue(name).work(handle, lease=3_600)
        assert [client.tasks.get(id)["state"] for id in ids] == ["done"] * 4 + ["pending"] * 2
    assert runs == [0, 1, 2, 3, 4]
    assert f"/v1/queues/{name}/claim" not in requests[requests.index(f"/v1/tasks/{ids[0]}/complete") :]


def test_a_handler_that_pauses_its_queue_gets_no_further_task(nodes: list[str], name: str) -> None:
    async def main() -> None:
        async def handle(_: AsyncTask) -> None:
            client.queue(name).pause()

        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):
            first, second = [await client.queue(name).push(n) for n in range(2)]
            worker = asyncio.create_task(client.queue(name).work(handle))
            await client.tasks.result(first)
            worker.cancel()
            await asyncio.wait([worker])
            task = await client.tasks.get(second)
            assert (task["state"], task.get("attempts", [])) == ("pending", [])

    asyncio.run(main())


@pytest.mark.parametrize(
    ("members", "asks"),
    [({"attempt_id": "a"}, True), ({}, False), ({"attempt_id": "a", "requires": {"needs": {"gpus": 1}}}, False)],
)
def test_a_report_claims_nothing_at_an_old_node_or_after_a_task_with_needs(
    monkeypatch: pytest.MonkeyPatch, members: dict[str, Any], asks: bool
) -> None:
    reports = list[dict[str, Any]]()

    async def send(_nodes: Nodes, _node: int, request: Request, *_: object, **_options: object) -> Answer:
        if request.path.endswith("/complete"):
            reports.append(json.loads(request.body))
            return Answer({}, {})
        if reports:
            raise Refused(403, {"type": "urn:folkmoot:problem:forbidden"})
        return Answer({"token": 7, "task": {"id": "t", "payload": None, "attempt": 1, **members}}, {})

    monkeypatch.setattr(Nodes, "send", send)
    with folkmoot.connect("http://127.0.0.1:1") as client, pytest.raises(Refused):
        client.queue("q").work(lambda _: None, concurrency=1)
    assert ["next" in it for it in reports] == [asks]


def test_shared_pushes_and_messages_get_their_own_results(nodes: list[str], name: str, requests: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):
            ids = [f"{name}-{n}" for n in [*range(20), 7, *range(20, 40)]]
            pushes = [client.queue(name).push(n, id=id, after=ids[:1] if n else ()) for n, id in enumerate(ids)]
            sends = [client.send(name, n, id=f"m{n}") for n in range(40)]
            pushed = await asyncio.gather(*pushes, return_exceptions=True)
            assert isinstance(refusal := pushed.pop(20), Refused) and refusal.code == "precondition-failed"
            assert pushed == [f"{name}-{n}" for n in range(40)]
            assert [(it.id, it.dropped) for it in await asyncio.gather(*sends)] == [(f"m{n}", []) for n in range(40)]
            assert len(requests) <= 10
            assert (await client.tasks.get(f"{name}-7"))["payload"] == 7

    asyncio.run(main())
