"""The fixture that pytest finds through the package's entry point."""

from collections.abc import Iterator

import pytest

from almanac.testing import DevNode


@pytest.fixture
def almanac_node() -> Iterator[DevNode]:
    """An empty development node, whose time the test can advance."""
    with DevNode() as node:
        yield node
