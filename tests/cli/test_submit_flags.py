"""The flags of ``hansa submit`` win over the plan's ``[deployment]`` table."""

from pathlib import Path

import pytest

from hansa.cli.app import main
from hansa.deployment import client


def test_submit_flags_override_the_deployment_table(tmp_path, monkeypatch):
    plan = tmp_path / "plan.toml"
    good_plan = Path(__file__).with_name("good.toml").read_text()
    plan.write_text(good_plan + "\n[deployment]\nmin_parties = 3\njoin_timeout = 5.0\n")

    requests = []
    monkeypatch.setattr(client, "credentials_at", lambda _: None)
    monkeypatch.setattr(client, "list_nodes", lambda _: [])
    monkeypatch.setattr(client, "submit", lambda _, request, files: requests.append(request) or "0" * 16)
    with pytest.raises(SystemExit) as stopped:
        main(["submit", str(plan), "--no-check", "--min-parties", "2", "--timeout", "9"])

    assert not stopped.value.code
    assert [(request.least, request.seconds) for request in requests] == [(2, 9.0)]
