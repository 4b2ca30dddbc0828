"""Checks the clients against three real nodes: first in fixed scenes, and then under random faults.

`just test-ignored all_clients` runs this script. It needs the packages that `.ci/install python npm` installs.
"""

import argparse
import asyncio
import os
import random
import shlex
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path

import events
import holders
import manual
import scenes
import sessions
import sharing
import together
import tools
from cluster import Cluster
from driver import Driver
from faults import DECK, Faults
from network import Network


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the path of the program `folkmoot`")
    parser.add_argument("--faults", type=int, default=len(DECK), help="the number of random faults")
    parser.add_argument("--seed", type=int, default=1, help="chooses the faults")
    parser.add_argument("--clients", default="python,blocking,typescript", help="the clients to check, besides Rust")
    parser.add_argument("--rust", metavar="COMMAND", help="the command of the Rust adapter")
    parser.add_argument("--timed", action="store_true", help="check only times, which needs an idle machine")
    return parser.parse_args()


async def adapters(args: argparse.Namespace, directory: Path) -> dict[str, tools.Adapter]:
    found: dict[str, tools.Adapter] = {"rust": (shlex.split(args.rust), {})} if args.rust else {}
    for name in filter(None, args.clients.split(",")):
        found[name] = await asyncio.to_thread(getattr(tools, name), directory)
    if "typescript" in found:
        await asyncio.to_thread(tools.run_typescript_tests, directory)
    return found


async def check(args: argparse.Namespace, directory: Path, cleanup: AsyncExitStack) -> None:
    program = str(Path(args.program).resolve())
    # The unit tests of the TypeScript client start their own nodes.
    os.environ["FOLKMOOT_PROGRAM"] = program
    cluster = Cluster(program, directory)
    for node in cluster.nodes:
        cleanup.push_async_callback(node.stop)
    found, _ = await asyncio.gather(adapters(args, directory), cluster.start())
    # Every client must skip the byte order mark that some editors on Windows write.
    (directory / "ca.pem").write_text(await cluster.command("keys", "show", "--ca"), encoding="utf-8-sig")
    clients = [Driver(name, Network(cluster, random.Random(f"{args.seed} {name}"))) for name in found]
    for client in clients:
        await client.start(*found[client.name])
        cleanup.push_async_callback(client.stop)

    if args.timed:
        await asyncio.gather(*(events.long_outage(cluster, client, is_timed=True) for client in clients))
        return

    async def play(client: Driver) -> None:
        for scene in scenes.OF_ONE_CLIENT + together.OF_ONE_CLIENT + events.OF_ONE_CLIENT:
            await scene(cluster, client)
        await events.long_outage(cluster, client, is_timed=False)

    await asyncio.gather(manual.check(cluster, found), *map(play, clients))
    await scenes.conflicts(cluster, [client for client in clients if client.name != "rust"])
    await sharing.check(cluster, clients)
    await holders.check(cluster, clients)
    await events.full_node(cluster, clients)
    await scenes.lagging_node(cluster, clients)
    await sessions.check(cluster, clients)
    await scenes.lost_node(cluster, clients)
    await scenes.frozen_node(cluster, clients)
    await scenes.forgotten_client(cluster, clients)
    summary = await Faults(cluster, clients, args.seed).run(args.faults)
    print(f"passed: {', '.join(found)}; seed {args.seed}; {summary}")


async def main() -> None:
    args, start = arguments(), time.monotonic()
    async with AsyncExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        try:
            await check(args, directory, cleanup)
        except Exception:
            for log in directory.glob("*.log"):
                print(f"the end of {log.name}:\n{log.read_text()[-1500:]}", file=sys.stderr)
            print(f"failed with the seed {args.seed}", file=sys.stderr)
            raise
    print(f"took {time.monotonic() - start:.0f} s")


asyncio.run(main())
