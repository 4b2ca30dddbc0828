"""Runs the code of docs/data/recipes.md, and checks what the page says about partitions."""

import os
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from conftest import until

from folkmoot import Refused, connect
from folkmoot.testing import Cluster, ClusterNode

PAGE = (Path(__file__).parents[3] / "docs/data/recipes.md").read_text(encoding="utf-8")
PROGRAM = shlex.quote(os.environ.get("FOLKMOOT_PROGRAM", "folkmoot"))


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def shell(node: ClusterNode, words: str) -> subprocess.Popen[bytes]:
    """Starts the block with these words."""
    [script] = [block for block in blocks("sh") if words in block]
    script = script.replace("folkmoot lock", "exec folkmoot lock").replace("15s", "5s").replace("folkmoot", PROGRAM)
    return subprocess.Popen(["bash", "-ec", script], env=os.environ | {"FOLKMOOT_API": node.api, "HOSTNAME": node.name})


def fields(node: ClusterNode, name: str) -> Any:
    return node.request("GET", f"/v1/docs/{name}")["fields"]


def test_the_recipes_keep_their_promises_in_a_partition(request: pytest.FixtureRequest) -> None:
    recipes: dict[str, Any] = {}
    exec("\n".join(blocks("python")), recipes)
    assign, add_interest, sell, register = (recipes[name] for name in ("assign", "add_interest", "sell", "register"))
    request.addfinalizer((cluster := Cluster(3)).close)
    alone, ash, elm = cluster.nodes
    assert [shell(ash, words).wait() for words in ("put stock", "put names")] == [0, 0]
    ash.create("tickets/1", {"state": "open", "owner": None})
    ash.create("accounts/ada", {"cents": 10_000})
    request.addfinalizer((leader := shell(alone, "run leader")).terminate)
    until(lambda: ash.request("GET", "/v1/locks/leader")["holder"])
    request.addfinalizer(shell(ash, "run leader").terminate)
    cluster.settle()

    with cluster.partition(alone), ThreadPoolExecutor() as pool:
        until(lambda: not alone.request("GET", "/v1/voters")["quorum"])
        refused = [pool.submit(add_interest, alone, "ada"), pool.submit(sell, alone, "mug")]
        refused.append(pool.submit(register, alone, "root", "eve"))
        assert [shell(node, "incr").wait() for node in (alone, ash)] == [0, 0]
        ash.patch("tickets/1", {"state": "closed"})
        assign(alone, 1, "bob")
        list(pool.map(add_interest, [ash, elm], ["ada"] * 2))
        assert sum(pool.map(sell, [ash, elm] * 3, ["mug"] * 6)) == 3
        assert sum(pool.map(register, [ash, elm], ["root"] * 2, ["ada", "bob"])) == 1
        for call in refused:
            assert isinstance(error := call.exception(), Refused) and error.code == "no-quorum"
        until(lambda: ash.request("GET", "/v1/locks/leader")["token"] > 1)
        assert leader.wait(60) == 124

    cluster.settle()
    assert fields(alone, "stats/today") == {"requests": 500, "hosts": [alone.name, ash.name]}
    assert fields(alone, "tickets/1") == {"state": "closed", "owner": "bob"}
    assert (fields(alone, "accounts/ada"), fields(alone, "stock/mug")) == ({"cents": 10_404}, {"left": 0})
    assert not register(alone, "root", "eve")


def test_flags_a_controller_and_quotas_work_as_the_page_says(nodes: list[str]) -> None:
    recipes: dict[str, Any] = {}
    exec("\n".join(blocks("python")), recipes)
    with connect(nodes[0]) as client:
        recipes["declare_flags"](client)
        client.put("flags/checkout", {"percent": 10})
        with pytest.raises(Refused, match="percent is 0 to 100"):
            client.put("flags/checkout", {"percent": "1OO"})
        assert sum(recipes["is_enabled"](client, "checkout", user) for user in range(0, 100, 5)) == 2

        scaled = []
        client.put("apps/web", {"wanted": 3})
        for _ in range(2):
            recipes["reconcile"](client, lambda *order: scaled.append(order))
        assert scaled == [("web", 3)]

        recipes["declare_quotas"](client)
        client.put("teams/blue", {"quota": 10})
        recipes["use_hours"](client, "blue", 6)
        with pytest.raises(Refused, match="within the quota"):
            recipes["use_hours"](client, "blue", 6)
        assert client.get("teams/blue").fields["used"] == 6
