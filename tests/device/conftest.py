from collections.abc import Iterator
from typing import Any

import pytest


@pytest.fixture
def gateway() -> Iterator[Any]:
    from tests.device.mock_gateway import serve

    with serve() as mock:
        yield mock
