"""Which run a name means if several runs share it."""

from types import SimpleNamespace

import pytest

from hansa.deployment import client
from hansa.deployment.wire import api
from hansa.errors import ConfigError


def test_shared_name_means_the_newest_completed_run_only_on_request(monkeypatch):
    newest_first = [
        ("d", "bob", "completed"),
        ("c", "ada", "failed"),
        ("b", "ada", "completed"),
        ("a", "ada", "completed"),
    ]
    runs = [SimpleNamespace(run=run, name="credit", owner=owner, status=status) for run, owner, status in newest_first]
    monkeypatch.setattr(client, "ask", lambda *_: api.RunList(()))
    monkeypatch.setattr(client, "list_runs", lambda _: (runs, 0))
    ada, bank = (SimpleNamespace(identity=SimpleNamespace(name=name)) for name in ("ada", "bank"))

    said = []
    assert client.find_run(ada, "credit", on_newest=said.append).run == "b"
    assert said == ["Using b, the newest completed run named 'credit'; the later run c has not completed"]
    with pytest.raises(ConfigError, match="ambiguous"):
        client.find_run(ada, "credit")
    with pytest.raises(ConfigError, match="ambiguous"):
        client.find_run(bank, "credit", on_newest=said.append)

    del runs[0]
    assert client.find_run(bank, "credit", on_newest=said.append).run == "b"


def test_name_of_hexadecimal_digits_is_found_unless_it_also_begins_an_id(monkeypatch):
    names = {"1111111111111111": "bad", "2222222222222222": "2026", "ace0000000000000": "1111111", "3" * 16: "ace"}
    runs = [SimpleNamespace(run=run, name=name) for run, name in names.items()]

    def list_by_prefix(_, request, __):
        return api.RunList(tuple(view for view in runs if view.run.startswith(request.begins)))

    monkeypatch.setattr(client, "ask", list_by_prefix)
    monkeypatch.setattr(client, "list_runs", lambda _: (runs, 0))

    assert client.find_run(None, "bad").name == "bad"
    assert client.find_run(None, "2026").name == "2026"
    assert client.find_run(None, "ac").run == "ace0000000000000"
    assert client.find_run(None, "1111111").name == "bad", "nobody can capture another run's ID with a name"
    with pytest.raises(ConfigError, match=r"3333333333333333.*ace0000000000000"):
        client.find_run(None, "ace")
