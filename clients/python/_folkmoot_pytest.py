"""The fixture `cluster` for pytest.

pytest loads this file in each project whose environment has Folkmoot. So it stands outside the package, and imports the
package only when a test uses the fixture.
"""

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from folkmoot.testing import Cluster

_CLUSTER = pytest.StashKey["Cluster"]()


def pytest_configure(config: "pytest.Config") -> None:
    config.addinivalue_line("markers", "folkmoot(nodes=3, settings={}): the nodes of the fixture `cluster`")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: "pytest.Item") -> Generator[None, Any, None]:
    report = (yield).get_result()
    if report.failed and report.when != "teardown" and _CLUSTER in item.stash:
        report.sections.append(("The story of the cluster", item.stash[_CLUSTER].story()))


@pytest.fixture
def cluster(request: "pytest.FixtureRequest", tmp_path_factory: "pytest.TempPathFactory") -> "Iterator[Cluster]":
    """A new Folkmoot cluster of three nodes, with a quorum. `@pytest.mark.folkmoot` passes arguments to it."""
    from folkmoot.testing import Cluster

    mark = request.node.get_closest_marker("folkmoot")
    arguments, options = (mark.args, mark.kwargs) if mark else ((), {})
    directory = tmp_path_factory.mktemp("folkmoot")
    # pytest shows this line if the test fails.
    print(f"The logs of the nodes are in {directory}")
    with Cluster(*arguments, **{"directory": directory, **options}) as started:
        request.node.stash[_CLUSTER] = started
        yield started
