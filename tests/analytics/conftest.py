from importlib import import_module

import pytest


@pytest.fixture
def no_output_checker(monkeypatch):
    """Simulate sites' own tables as a drawn partition is simulated, so that only the query's own rules apply."""
    monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: None)
