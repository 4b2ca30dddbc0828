"""An agent that brings its own node, and so keeps working offline. `agent.rs` is the same agent in Rust.

    FOLKMOOT_JOIN=fm1… python3 examples/laptops/agent.py NAME DIRECTORY
"""

import os
import sys

import folkmoot


def main(name: str, directory: str) -> None:
    # A node that joins does not vote, so nobody waits for this laptop. After its first start it needs no network.
    with folkmoot.start(directory, os.environ["FOLKMOOT_JOIN"], name=name) as node:
        print(node.address, node.pid, flush=True)

        def decide(task: folkmoot.Task) -> str:
            # A real agent would ask a language model here.
            choice = f"{name}'s {task.payload}"
            # A patch names only this field, and a set keeps the additions of all laptops.
            node.patch("plans/trip", {task.payload: choice})
            node.add("notes/trip", "lines", f"{name} chose the {task.payload}")
            return choice

        node.queue("trip").work(decide, worker=name, lease=300)


if __name__ == "__main__":
    main(*sys.argv[1:])
