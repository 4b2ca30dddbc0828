"""Each node of a large cluster lists exactly the instances of its side: members.py PROGRAM NODES"""

import json
import sys
import time

from rig import Node, equal, ok, until

nodes = [Node("n0", "--chaos")]
nodes += [Node(f"n{number}", "--chaos", join=nodes[0].listen) for number in range(1, int(sys.argv[2]))]
ids = {node: ok(node.api, "GET", "/v1/cluster")["node"] for node in nodes}


def wrong(*sides):
    return [node.name for side in sides for node in side if node.passing("web") != sorted(it.name for it in side)]


until(lambda: {(len(node.voters()["voters"]), node.voters()["changing"]) for node in nodes}, {(5, False)}, 120)
for node in nodes:
    node.register("web", ID=node.name, Port=80)
print(f"{len(nodes)} nodes list all instances: {until(lambda: wrong(nodes), [], 30):.1f} s", flush=True)
# The nodes close their spare links after 10 s.
for _ in range(15):
    time.sleep(1)
    equal(wrong(nodes), [])

voters = json.dumps(nodes[0].voters()["voters"])
small = [node for node in nodes if ids[node] not in voters][: len(nodes) // 4]
large = [node for node in nodes if node not in small]
for node in small:
    ok(node.api, "POST", "/v1/chaos/block", {"peers": [ids[other] for other in large]})
print(f"{len(small)} nodes are cut off from all voters: {until(lambda: wrong(small, large), [], 30):.1f} s", flush=True)
small[0].register("new")
print(f"they all find a new instance: {until(lambda: all(node.passing('new') for node in small), True, 30):.1f} s")
for node in small:
    ok(node.api, "DELETE", "/v1/chaos/block")
print(f"the network heals: {until(lambda: wrong(nodes), [], 30):.1f} s")
