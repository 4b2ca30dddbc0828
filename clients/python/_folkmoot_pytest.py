"""The fixture `cluster` for pytest.

pytest loads this file in each project whose environment has Folkmoot. So it stands outside the package, and imports the
package only when a test uses the fixture.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from folkmoot.testing import Cluster


def pytest_configure(config: "pytest.Config") -> None:
    config.addinivalue_line("markers", "folkmoot(nodes=3): the number of nodes of the fixture `cluster`")


@pytest.fixture
def cluster(request: "pytest.FixtureRequest", tmp_path_factory: "pytest.TempPathFactory") -> "Iterator[Cluster]":
    """A new Folkmoot cluster of three nodes, with a quorum. `@pytest.mark.folkmoot(nodes=5)` changes the number."""
    from folkmoot.testing import Cluster

    mark = request.node.get_closest_marker("folkmoot")
    arguments, options = (mark.args, mark.kwargs) if mark else ((), {})
    directory = tmp_path_factory.mktemp("folkmoot")
    # pytest shows this line if the test fails.
    print(f"The logs of the nodes are in {directory}")
    with Cluster(*arguments, **{"directory": directory, **options}) as started:
        yield started
