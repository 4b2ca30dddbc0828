"""Tests `delivery` with several nodes. The nodes' own rules have their tests in tests/it/cluster/delivery.rs."""

import pytest
from conftest import until

import folkmoot
from folkmoot.nodes import Nodes
from folkmoot.testing import Cluster


def test_another_node_does_not_vouch_for_the_writes_at_a_lost_one(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy host, the client would leave a slow node.
    monkeypatch.setattr(Nodes, "hangs", lambda *_: False)
    with Cluster(3) as cluster:
        oak, _, elm = cluster.nodes
        until(lambda: len((it := elm.request("GET", "/v1/voters"))["voters"]) == 3 and not it["changing"])
        client = folkmoot.connect([elm.api, oak.api])
        cluster.partition(elm)
        client.put("notes/1", {"text": "written offline"})
        delivery = client.delivery()
        assert not delivery and delivery.writes > 0
        # A later run of the program has no clock, and begins at the other node.
        assert not folkmoot.connect([oak.api, elm.api]).delivery()

        cluster.kill(elm)
        client.reset_session()
        delivery = client.delivery(wait=0.1)
        assert (delivery.delivered, delivery.node, delivery.obstacle) == (False, oak.name, "elsewhere")
        with pytest.raises(folkmoot.Unavailable):
            elm.delivery()

        cluster.start(elm)
        cluster.heal()
        assert client.delivery(wait=600)
        # Now the node is only one more member that is off.
        cluster.kill(elm)
        assert client.delivery(wait=600)
        client.close()
