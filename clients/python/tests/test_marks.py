"""The writes of a lock's block name its grant, so that the nodes confirm them, or refuse them once it is over."""

import asyncio
import os
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from conftest import until

import folkmoot
from folkmoot import AsyncClient, LockLost, Refused, writes
from folkmoot.nodes import Nodes
from folkmoot.testing import Cluster

LONG = 3_600


@pytest.fixture
def sent(monkeypatch):
    """The marks of each request that has written documents. A busy node can make a client repeat an attempt."""
    found, send = [], Nodes.send

    async def noting(nodes, node, request, *arguments, **options):
        answer = await send(nodes, node, request, *arguments, **options)
        if request.method != "GET" and not request.path.startswith("/v1/locks/"):
            found.append(set(filter(None, request.headers.get("folkmoot-lock", "").split(","))))
        return answer

    monkeypatch.setattr(Nodes, "send", noting)
    return found


def take_over(url, name, token):
    """Ends a grant behind the back of its holder. The next holder writes `successor`."""
    with folkmoot.connect(url) as client:
        client.request("DELETE", f"/v1/locks/{name}", {"token": token})
        with client.lock(name):
            client.put(f"marked/{name}", {"by": "successor"})


def writer_of(url, name):
    with folkmoot.connect(url) as client:
        return client.get(f"marked/{name}").fields["by"]


@pytest.mark.parametrize("call", ["put", "update", "batch"])
def test_a_former_holder_cannot_overwrite_its_successor(nodes, call):
    name = f"former-{call}"
    with folkmoot.connect(nodes[0]) as client, ThreadPoolExecutor() as pool:
        with pytest.raises(LockLost), client.lock(name, lease=LONG) as grant:
            assert grant.protects_writes
            pool.submit(take_over, nodes[0], name, grant).result()
            if call == "put":
                client.put(f"marked/{name}", {"by": "former"})
            elif call == "update":
                client.update(f"marked/{name}", lambda it: it.update(by="former"))
            else:
                client.batch([{"op": "delete", "collection": "marked", "id": name}])
    assert writer_of(nodes[0], name) == "successor"


def test_each_write_has_the_marks_of_its_blocks_and_shares_a_request_only_with_its_like(nodes, sent):
    async def main():
        async with AsyncClient(nodes[0]) as client:

            def put_twice():
                return [client.put(f"marked/shared-{n}", {}) for n in range(2)]

            async with client.lock("outer") as outer, client.lock("off", protect_writes=False) as off:
                assert not off.protects_writes and off.held_locks == outer.held_locks
                queue_under_outer = asyncio.Event()

                async def under_outer():
                    await queue_under_outer.wait()
                    await asyncio.gather(*put_twice())

                task = asyncio.create_task(under_outer())
                async with client.lock("inner") as inner:
                    queue_under_outer.set()
                    await asyncio.gather(*put_twice(), task)
            await asyncio.gather(*put_twice())
            both = set(inner.held_locks.split(","))
            assert len(both) == 2 and sent == [both, {outer.held_locks}, set()]

    asyncio.run(main())


def test_a_block_waits_for_the_writes_that_it_has_queued_in_any_client(nodes, sent):
    async def main():
        async with AsyncClient(nodes[0]) as client, AsyncClient(nodes[1]) as other:

            async def slowly(fields):
                await asyncio.sleep(0.2)
                fields["n"] += 1

            async with client.lock("queued") as grant:
                results = [other.put("marked/queued", {"n": 1}), other.update("marked/queued", slowly)]
            assert sent == [{grant.held_locks}] * 2
            assert (await asyncio.gather(*results))[1] == {"n": 2}

    asyncio.run(main())


def test_a_block_fails_if_a_write_that_nobody_awaits_is_not_confirmed(nodes):
    async def main():
        async with AsyncClient(nodes[0]) as client:
            async with client.lock("unawaited"):
                missing = client.delete("marked/missing")
            with pytest.raises(Refused, match="not-found"):
                await missing
            with pytest.raises(LockLost):
                async with client.lock("unawaited", lease=LONG) as grant:
                    await client.request("DELETE", "/v1/locks/unawaited", {"token": grant})
                    late = client.put("marked/unawaited", {})
            assert late.exception()

    asyncio.run(main())


def test_a_block_fails_if_a_queued_write_never_gets_its_result(nodes, monkeypatch):
    async def main():
        async with AsyncClient(nodes[0]) as client:
            has_read, is_free = asyncio.Event(), asyncio.Event()

            async def hang(_):
                has_read.set()
                await is_free.wait()

            with pytest.raises(LockLost, match="queued writes"):
                async with client.lock("stuck", lease=LONG):
                    await client.put("marked/stuck", {})
                    stuck = client.update("marked/stuck", hang)
                    # The short timeout must not apply to the read of the update.
                    await has_read.wait()
                    monkeypatch.setattr(client._nodes, "timeout", 0.5)
            monkeypatch.undo()
            is_free.set()
            await stuck

    asyncio.run(main())


@pytest.mark.parametrize("fails", [False, True])
def test_a_task_that_outlives_its_block_may_write_only_if_the_block_has_run_to_its_end(nodes, fails):
    name = f"outlived-{fails}"

    async def main():
        async with AsyncClient(nodes[0]) as client:
            is_over = asyncio.Event()

            async def outlive():
                await is_over.wait()
                with suppress(Refused):
                    await client.put(f"marked/{name}", {"by": "task"})
                async with client.lock(name):
                    await client.put(f"marked/{name}-again", {})

            with suppress(ZeroDivisionError):
                async with client.lock(name):
                    task = asyncio.create_task(outlive())
                    assert 1 / (not fails)
            async with client.lock(name):
                await client.put(f"marked/{name}", {"by": "successor"})
            is_over.set()
            await task

    asyncio.run(main())
    assert writer_of(nodes[0], name) == ("successor" if fails else "task")


def test_a_thread_and_a_child_process_name_the_grant(nodes, sent):
    with folkmoot.connect(nodes[0]) as client, ThreadPoolExecutor() as pool:

        def write(grant):
            with grant.protecting():
                client.put("marked/named", {"by": "thread"})

        with client.lock("named") as grant:
            pool.submit(write, grant).result()
            write(pickle.loads(pickle.dumps(grant)))
            client.put("marked/named", {"by": "block"})
        assert sent == [{grant.held_locks}] * 3
        with client.lock("named"):
            client.put("marked/named", {"by": "successor"})
        with pytest.raises(Refused, match="not-holder"):
            write(grant)

    script = f"import folkmoot; folkmoot.connect({nodes[0]!r}).put('marked/named', {{'by': 'child'}})"
    variables = os.environ | {"FOLKMOOT_HELD_LOCKS": grant.held_locks}
    child = subprocess.run([sys.executable, "-c", script], env=variables, capture_output=True, text=True, check=False)
    assert "not-holder" in child.stderr
    assert writer_of(nodes[0], "named") == "successor"


def test_a_block_can_write_to_another_cluster_and_hold_a_lock_of_the_same_name_there(nodes, sent):
    with Cluster(1) as cluster, folkmoot.connect(nodes[0]) as client, folkmoot.connect(cluster.nodes[0].api) as other:
        with client.lock("mirror"):
            other.put("marked/mirror", {})
            with other.lock("mirror"):
                client.put("marked/mirror", {})
    assert [len(marks) for marks in sent] == [1, 2]


def test_without_a_quorum_a_write_under_a_lock_fails_and_the_others_go_on(monkeypatch):
    with Cluster(3) as cluster, folkmoot.connect(cluster.nodes[0].api) as client:
        until(lambda: len((view := client.request("GET", "/v1/voters"))["voters"]) == 3 and not view["changing"])
        with pytest.raises(LockLost, match="no-quorum"), client.lock("cut", lease=LONG):
            client.put("marked/cut", {"by": "connected"})
            monkeypatch.setattr(writes, "QUORUM_WAIT", 0.1)
            with cluster.partition(cluster.nodes[0]):
                until(lambda: not client.request("GET", "/v1/voters")["quorum"])
                with ThreadPoolExecutor() as pool:
                    pool.submit(client.put, "marked/beside", {}).result()
                client.put("marked/cut", {"by": "cut off"})
        assert client.get("marked/cut").fields == {"by": "connected"}
