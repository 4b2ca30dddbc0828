"""The reports of failed tests show where long values differ."""

import random
from typing import Any

import pytest

from folkmoot.testing import Cluster
from folkmoot.testing.excerpt import excerpt

RULES = [{"from": "10.0.0.0/8", "port": 1000 + n} for n in range(100)]
OPEN = {"from": "0.0.0.0/0", "port": 22}
IMAGE = "registry.example/team/" * 20


@pytest.mark.folkmoot(nodes=2)
def test_a_story_shows_the_differences_and_only_the_leaves_that_a_node_wrote(cluster: Cluster) -> None:
    a, b = cluster.nodes
    a.put("fw/edge", {"rules": RULES, "image": IMAGE, "env": {"db": {"port": 0}}})
    cluster.assert_no_conflicts()
    with cluster.partition(a):
        a.patch("fw/edge", {"rules": RULES[1:], "image": IMAGE + "west", "env": {"db": {"port": 1, "host": "w"}}})
        b.patch("fw/edge", {"rules": [*RULES, OPEN], "image": IMAGE + "east", "env": {"db": {"port": 2}}})
    with pytest.raises(AssertionError) as raised:
        cluster.assert_no_conflicts()
    story = str(raised.value)
    for part in '{"from":"0.0.0.0/0","port":22}]', 'team/west"', 'team/east"', 'node-2  fw/edge  {"port":2}':
        assert part in story, story
    assert ":1050" not in story


def test_a_list_is_compared_by_element() -> None:
    shown = excerpt([*RULES[:80], OPEN, *RULES[80:]], [RULES], 100)
    assert shown == '[…80 equal…,{"from":"0.0.0.0/0","port":22},…20 equal…]'
    assert excerpt([1] * 99 + [True], [[1] * 100], 100) == "[…99 equal…,true]"
    assert excerpt([2**64 - 1 - n for n in range(99)], [[*range(99)]], 100).endswith(" different…]")


def test_an_emoji_stays_whole() -> None:
    family = "👨\u200d👩\u200d👧"
    one, other = (family * 200 + middle + family * 200 for middle in "ab")
    assert excerpt(one, [other], 100).replace(family, "") == '"…a…"'


def test_values_that_differ_have_excerpts_that_differ() -> None:
    rng = random.Random(133)

    def variant() -> Any:
        numbers, text, at = [n * 1000 for n in range(60)], "ab" * 150, rng.randrange(59)
        match rng.randrange(4):
            case 0:
                numbers.insert(at, 7)
            case 1:
                numbers.append(numbers.pop(at))
            case 2:
                text += "ab" * at
            case _:
                text = f"{text[:150]}{at}{text[150:]}"
        return {"outer": {"list": numbers, "text": text}, "same": "x" * 300}

    for _ in range(200):
        both = [variant(), variant()]
        first, second = (excerpt(value, both, 100) for value in both)
        assert (first == second) == (both[0] == both[1]), both
        assert len(first) < 400, first
