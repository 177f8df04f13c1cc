"""``hansa data`` says what it means that a node lists no columns."""

import pytest

from hansa.cli import main
from hansa.cli.federation import catalogue
from hansa.deployment import client
from hansa.deployment.wire.catalogue import DatasetEntry, NodeEntry


@pytest.mark.parametrize("arguments", [["data"], ["data", "tumours"]])
def test_dataset_without_columns_gets_a_hint(arguments, monkeypatch, tmp_path, capsys):
    nodes = [NodeEntry("bern", connected=True, datasets=(DatasetEntry("tumours", hides_columns=True),))]
    monkeypatch.setattr(catalogue, "home_of", lambda *_: tmp_path)
    monkeypatch.setattr(client, "credentials_at", lambda _: None)
    monkeypatch.setattr(client, "list_nodes", lambda _: nodes)

    with pytest.raises(SystemExit, match="0"):
        main(arguments)
    assert "a node has not published its columns; hansa doctor" in capsys.readouterr().err
