import os
from collections.abc import Iterator
from typing import Any

import pytest


@pytest.fixture
def gateway(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    from tests.device.mock_gateway import serve

    # Every device would parse the system's CA certificates, which the mock does not need.
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    with serve() as mock:
        yield mock
