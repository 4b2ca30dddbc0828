"""Runs the programs of the manual as a reader would."""

import asyncio
import re
from pathlib import Path
from typing import Any

from cluster import ENVIRONMENT, LIMIT, Cluster, expect, until
from tools import HERE, Adapter

PAGES = ("data/clients", "data/python", "fleet/messages", "data/nearest", "fleet/cache")


async def check(cluster: Cluster, adapters: dict[str, Adapter]) -> None:
    if "python" in adapters:
        await _finishes(await _start(cluster, adapters["python"], "first.py"), "web is gone")
    if "typescript" in adapters:
        await _finishes(await _start(cluster, adapters["typescript"], "first.mjs"), "synced")
    if "python" in adapters:
        await _finishes(await _start(cluster, adapters["python"], "receiver.py"), "ops says drain")
    if "typescript" in adapters:
        await _finishes(await _start(cluster, adapters["typescript"], "receiver.mjs"), "ops says drain")
    for client, suffix in (("python", "py"), ("typescript", "mjs")):
        if client in adapters:
            await _finishes(await _start(cluster, adapters[client], f"nearest.{suffix}"), "0.96 the disk is full")
            await _finishes(await _start(cluster, adapters[client], f"cached.{suffix}"), "removed 1")
            await _finishes(await _start(cluster, adapters[client], f"locked.{suffix}"), "saved under the token")
    if "python" in adapters:
        await _finishes(await _start(cluster, adapters["python"], "threaded.py"), "copied b.db")
        await _finishes(await _start(cluster, adapters["python"], "past.py"), "'goal': 'rest'")
        await _finishes(await _start(cluster, adapters["python"], "offline.py"), "printed False")
        await _finishes(await _start(cluster, adapters["python"], "gpus.py"), "trained on 2 GPUs")
        await _finishes(await _start(cluster, adapters["python"], "agents.py"), "'text': 'hello'")
        worker = await _start(cluster, adapters["python"], "worker.py")
        try:
            await _completes_a_task(cluster)
        finally:
            await _stop(worker)


async def _completes_a_task(cluster: Cluster) -> None:
    id = await cluster.command("task", "create", "--queue", "images", '--payload={"files":["a.png"]}')

    async def reports() -> Any:
        task = await cluster.nodes[0].ask("GET", f"/v1/tasks/{id}")
        return task["progress"], task["result"]

    await until("the reports of worker.py", reports, ({"done": 1, "of": 1}, {"resized": 1}))


async def _start(cluster: Cluster, adapter: Adapter, name: str) -> asyncio.subprocess.Process:
    page = "".join((HERE / f"../../docs/{it}.md").read_text(encoding="utf-8") for it in PAGES)
    [code] = re.findall(rf"^(?:#|//) {name}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    (program, script), variables = adapter
    # Node finds the package only beside the adapter.
    file = (Path(script).parent if program == "node" else cluster.directory) / name
    file.write_text(code.replace("http://127.0.0.1:7117", cluster.nodes[0].url), encoding="utf-8")
    pipe, variables = asyncio.subprocess.PIPE, ENVIRONMENT | variables | {"FOLKMOOT_PROGRAM": cluster.program}
    return await asyncio.create_subprocess_exec(program, file, stdout=pipe, env=variables, cwd=cluster.directory)


async def _finishes(process: asyncio.subprocess.Process, words: str) -> None:
    try:
        output, _ = await asyncio.wait_for(process.communicate(), LIMIT)
    finally:
        await _stop(process)
    expect((process.returncode, words in output.decode()), (0, True), f"the exit code, and `{words}` in {output!r}")


async def _stop(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.kill()
        await process.wait()
