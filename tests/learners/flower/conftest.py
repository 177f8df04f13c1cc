"""These tests need flwr, which `make slow` installs into a folder of its own."""

import importlib.util
import sys
import warnings

import pytest


@pytest.fixture(autouse=True)
def flwr(monkeypatch):
    if importlib.util.find_spec("flwr") is None:
        pytest.skip("flwr is not installed")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import flwr  # noqa: F401
    monkeypatch.setattr(sys, "path", sys.path[:])
    yield
    for name in [name for name in sys.modules if name.startswith(("tiny_app", "tiny_server", "flower_app"))]:
        del sys.modules[name]
