"""`hansa doctor --settings` prints a file that means the same, says where each value comes from, and hides secrets."""

import json
import tomllib

import pytest
import typer
from typer.testing import CliRunner

from hansa.cli.federation.doctor import doctor
from hansa.deployment.machine.effective_settings import EffectiveSettings
from hansa.deployment.machine.settings import load_hub, load_node, template_gateway, template_hub, template_node
from hansa.errors import ConfigError

EDITED_NODE = """
hubs = ["127.0.0.1:1", "wss://localhost/hansa"]
limits = { memory = "512MiB", max_run_time = 90.5 }
programs."a.b" = { command = ["train"], sandbox = { network = true } }
data.shard = { source = "sklearn:iris", partition = "iid", parties = 2, party = 0 }
[data.visits]
source = "csv:visits.csv"
person = "mrn"
columns = { age = "alter" }
tables = { labs = "csv:labs.csv" }
[policy]
profile = "trusted"
min_rows = 7
max_epsilon = { "*" = 8.0 }
require_stages = ["secure_sum", { stage = "clip", max = { clip_norm = 1.0 } }]
[[policy.rules]]
submitters = ["ada"]
data = ["visits"]
disclosure = { scope = "site" }
"""


@pytest.mark.parametrize(
    ("name", "text"),
    [("node", text) for text in ("", template_node(), template_gateway(), EDITED_NODE)] + [("hub", template_hub())],
    ids=["empty", "new", "gateway", "edited", "hub"],
)
def test_output_means_the_same_as_the_file(tmp_path, name, text):
    load = load_hub if name == "hub" else load_node
    (tmp_path / f"{name}.toml").write_text(text)
    effective = EffectiveSettings(tmp_path)
    (tmp_path / "printed.toml").write_text(effective.to_toml())

    assert load(tmp_path / "printed.toml") == load(effective.file)
    assert effective.to_toml().count("# set by") == len(effective.origins)


def test_command_marks_what_the_file_and_the_environment_set(tmp_path, monkeypatch):
    monkeypatch.setenv("HANSA_HOME", str(tmp_path))
    monkeypatch.setenv("HANSA_LOG_FORMAT", "json")
    (tmp_path / "node.toml").write_text('log_format = "text"\npolicy = { min_rows = 5 }')
    app = typer.Typer()
    app.command()(doctor)

    text = CliRunner().invoke(app, ["--settings"]).stdout
    printed = json.loads(CliRunner().invoke(app, ["--settings", "--json"]).stdout)

    assert 'log_format = "json" # set by HANSA_LOG_FORMAT\n' in text
    assert "min_rows = 5 # set by node.toml\n" in text and 'spool = "20GB"\n' in text
    assert printed["origins"] == {"log_format": "HANSA_LOG_FORMAT", "policy.min_rows": "node.toml"}
    assert printed["settings"] == tomllib.loads(text)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("node", 'proxy = "http://ada:hunter2@localhost:3128"'),
        ("node", 'otlp_endpoint = "https://localhost/hunter2"'),
        ("node", 'notifications = { format = "slack", url = "https://localhost/hunter2" }'),
        ("node", 'data.a.source = "sql:postgresql://ada:hunter2@localhost/db?table=t"'),
        ("node", 'data.a = { source = "a.csv", person = "p", tables.b = "sql:mysql://a:hunter2@localhost/d?table=t" }'),
        ("node", 'data.a = { source = "site:scans?pin=hunter2", options = { login = "hunter2" } }'),
        ("node", 'programs.a = { command = ["train", "-p", "hunter2"], environment = { PIN = "hunter2" } }'),
        ("node", 'bundles.launcher = { command = ["env", "PIN=hunter2", "{entry}"] }'),
        (
            "hub",
            'store = { url = "postgresql://localhost/db?password=hunter2", object_store_url = "s3://a:hunter2@bucket" }',
        ),
    ],
)
def test_secrets_are_masked(tmp_path, name, text):
    (tmp_path / f"{name}.toml").write_text(text)
    assert "hunter2" not in EffectiveSettings(tmp_path).to_toml()


def test_home_without_settings_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="--home"):
        EffectiveSettings(tmp_path)
