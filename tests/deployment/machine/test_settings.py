"""``node.toml`` and ``hub.toml``: safe defaults, new files, and errors with line numbers."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.guard.policy import Policy, Required
from hansa.deployment.machine.settings import (
    HubLimits,
    HubSettings,
    Lifetimes,
    NodeLimits,
    NodeSettings,
    load_hub,
    load_node,
    parse,
    template_hub,
    template_node,
)
from hansa.deployment.process.address import Address
from hansa.errors import ConfigError

PATH = Path("/srv/hansa/node.toml")


def parse_errors(kind: type[Any], text: str) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        parse(kind, text, PATH)
    lines = str(caught.value).splitlines()
    assert all(line.startswith(f"{PATH}: ") for line in lines)
    return [line.removeprefix(f"{PATH}: ") for line in lines]


def test_templates_load(tmp_path: Path) -> None:
    node, hub = tmp_path / "node.toml", tmp_path / "hub.toml"
    node.write_text(template_node())
    hub.write_text(template_hub())
    assert load_node(node).data == {}
    assert load_hub(hub) == HubSettings()


def test_node_template_shows_defaults() -> None:
    settings = parse(NodeSettings, template_node(), PATH)
    assert replace(settings, policy=Policy()) == NodeSettings()
    assert replace(settings.policy, protocols=(), learners=()) == Policy()


@pytest.mark.parametrize(
    ("kind", "table", "key"),
    [
        (NodeSettings, "[policy]", "hubs"),
        (NodeSettings, "[limits]", "proxy"),
        (NodeSettings, '[data.visits]\nsource = "csv:visits.csv"', "ca_file"),
        (NodeSettings, '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["visits"]', "metrics_listen"),
        (HubSettings, "[limits]", "address"),
        (HubSettings, "[policy]", "log_format"),
    ],
)
def test_top_level_setting_in_a_table_is_sent_to_the_top(kind: type[Any], table: str, key: str) -> None:
    (error,) = parse_errors(kind, f'{table}\n{key} = "x"\n')
    assert key in error and "top of the file" in error


@pytest.mark.parametrize(
    ("kind", "text", "table"),
    [
        (NodeSettings, '[data.rows]\nsource = "csv:rows.csv"\nmin_parties = 4', "[policy]"),
        (NodeSettings, "threads = 4", "[limits]"),
        (NodeSettings, "[policy]\nmax_levels = 4", "[policy.disclosure]"),
        (NodeSettings, "[policy]\npublish = true", "[data.NAME]"),
        (NodeSettings, "[bundles]\nsandbox = {}", "[bundles.launcher]"),
        (HubSettings, '[limits]\nca_lifetime = "9d"', "[certificates]"),
    ],
)
def test_misplaced_setting_is_told_its_table(kind, text, table):
    (error,) = parse_errors(kind, text)
    assert table in error.partition("move it to")[2]


@pytest.mark.parametrize("text", ["[gateway]\nlisten = 3", "[limits]\ndata = []", "[data.proxy]\ntest = 0.1"])
def test_other_errors_are_not_sent_to_the_top(text: str) -> None:
    assert "top of the file" not in " ".join(parse_errors(NodeSettings, text))


def setting_names(kind: type[Any]) -> list[str]:
    return [field.name for field in fields(kind) if not field.metadata.get("aside")]


def test_empty_file_has_safe_defaults() -> None:
    node, hub = parse(NodeSettings, "", PATH), parse(HubSettings, "", PATH)
    assert node.policy.approval == "manual"
    assert not (node.policy.protocols or node.policy.learners or node.policy.submitters or node.policy.data)
    assert node.listen is None and node.metrics_listen is None and hub.metrics_listen is None
    assert hub.listen == Address("127.0.0.1", 7400)
    assert node.limits.gpus == ()


def test_timeouts_are_finite() -> None:
    """Every default timeout is finite, and every duration setting rejects infinity."""
    for kind, table in ((NodeLimits, "limits"), (HubLimits, "limits"), (Lifetimes, "certificates")):
        settings_type: Any = NodeSettings if kind is NodeLimits else HubSettings
        for field in fields(kind):
            if field.type == "Seconds":
                # retention = 0 means forever, but it is not a timeout.
                is_retention = field.name == "retention"
                may_be_zero = is_retention or field.name.endswith("_grace_period")  # 0 allows no late renewal
                default = getattr(kind(), field.name)
                assert default == 0 if is_retention else default < float("inf")
                assert default > 0 or may_be_zero
                for text in ("inf", "-1", "nan", *(() if may_be_zero else ("0",))):
                    assert any(
                        field.name in line
                        for line in parse_errors(settings_type, f"[{table}]\n{field.name} = {text}\n")
                    )


def test_full_node_config() -> None:
    text = """
    log = "json"
    health = "127.0.0.1:0"
    listen = "0.0.0.0:7402"
    address = "node.example.org:7402"
    [data.hearts]
    source = "sklearn:iris"
    partition = { name = "dirichlet", alpha = 0.3 }
    parties = 4
    party = 2
    [policy]
    approval = "automatic"
    require = ["clip", { stage = "clip", max = { clip_norm = 1 } }]
    [limits]
    memory = "8GB"
    gpus = [0, 2]
    max_run_time = "12h"
    """
    node = parse(NodeSettings, text, PATH)
    assert node.listen == Address("0.0.0.0", 7402) and node.metrics_listen == Address("127.0.0.1", 0)
    assert node.limits == NodeLimits(memory=8 * 10**9, gpus=(0, 2), max_run_time=43200.0)
    assert node.policy.require_stages == (Required("clip"), Required("clip", max={"clip_norm": 1.0}))
    assert (
        node.data["hearts"].party == 2
        and str(node.data["hearts"].partition) == "Dirichlet(alpha=0.3, min_partition_size=1)"
    )


def test_bare_numbers_are_bytes_and_seconds() -> None:
    limits = parse(
        HubSettings, "[limits]\nmax_message_size = 5000\njoin_timeout = 2.5\nmax_run_time = 100\n", PATH
    ).limits
    assert (limits.max_message_size, limits.join_timeout, limits.max_run_time) == (5000, 2.5, 100.0)


def test_reports_all_errors_with_line_numbers() -> None:
    errors = parse_errors(
        NodeSettings,
        'metrics_lisen = ""\nlisten = ":7400"\nmetrics_listen = 5\n\n[limits]\nmemory = "8 gigs"\nthread = 2\nthreads = 1.5\n\n'
        '[policy]\nprotocols = ["fedvag"]\nrequire_stages = ["clp"]\napproval = "auto"\nsubmitters = "ada"\n\n'
        '[data.Hearts]\nsource = "csv:x.csv"\ntest = 2\n\n[data.lungs]\nsorce = "csv:x.csv"\n',
    )
    assert [re.match(r"line (\d+): \[([\w.]+)\]", line).groups() for line in errors] == [  # type: ignore[union-attr]
        ("1", "metrics_lisen"),
        ("2", "listen"),
        ("3", "metrics_listen"),
        ("6", "limits.memory"),
        ("7", "limits.thread"),
        ("8", "limits.threads"),
        ("11", "policy.protocols"),
        ("12", "policy.require_stages"),
        ("13", "policy.approval"),
        ("14", "policy.submitters"),
        ("16", "data.Hearts"),
        ("18", "data.Hearts"),
        ("20", "data.lungs"),
        ("21", "data.lungs.sorce"),
    ]
    text = "\n".join(errors)
    for suggestion in ("'metrics_listen'", "'threads'", "'fedavg'", "'clip'", "'source'"):
        assert f"did you mean {suggestion}" in text


def test_range_errors_have_line_numbers() -> None:
    errors = parse_errors(
        HubSettings,
        "[limits]\nmax_concurrent_runs = 0\nconnections = 0\nmax_message_size = 1\nspool = 0\nmax_runs_per_submitter = 0\n",
    )
    assert [line.split(":")[0] for line in errors] == ["line 2", "line 3", "line 4", "line 5", "line 6"]


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (HubSettings, 'listen = "0.0.0.0:7400"', "set address to"),
        (HubSettings, 'listen = "[::]:7400"', "set address to"),
        (HubSettings, 'address = "0.0.0.0:7400"', "address must be dialable"),
        (HubSettings, 'address = "hub.example.org:0"', "address must be dialable"),
        (HubSettings, 'address = "hub.example.org"', "host:port"),
        (HubSettings, 'listen = ""', "invalid address"),
        (HubSettings, 'listen = ":7400"', "0.0.0.0:7400"),
        (HubSettings, "listen = 7400", "expected a string"),
        (HubSettings, '[listen]\nhost = "127.0.0.1"\nport = 1', "expected a string"),
        (HubSettings, 'log_format = "xml"', "invalid value 'xml'; known: json, text"),
        (NodeSettings, '[policy]\napproval = "manul"', "did you mean 'manual'"),
        (
            NodeSettings,
            '[policy]\nrequire_stages = [{ stage = "clip", max = { clip_nrm = 10.0 } }]',
            "did you mean 'clip_norm'",
        ),
        (
            NodeSettings,
            '[policy]\nrequire_stages = [{ stage = "mean", min = { clip_norm = 1.0 } }]',
            "has no setting 'clip_norm'",
        ),
        (HubSettings, '[certificates]\nuser_lifetime = "3651d"', "must not outlive"),
        (HubSettings, '[certificates]\nnode = "0s"', "at least 60"),
        (HubSettings, "[policy]\nprotocols = []", "no setting 'protocols'"),
        (HubSettings, "[limits]\nretention = 90", '"90d") must be at least 3600'),
        (NodeSettings, '[limits]\nretention = "59min"', "must be at least 3600"),
        (NodeSettings, "[limits]\nretention = -1", "must be at least 3600"),
        (HubSettings, "limits = 3", "expected a table"),
        (HubSettings, '[store]\nurl = "mysql://ada:geheim@db/hansa"', "url must be empty or start with"),
        (HubSettings, 'extra_addresses = ["hub-b:7400"]', "shared [store] url"),
        (NodeSettings, 'hubs = ["hub-a:7400", "0.0.0.0:7400"]', "hubs must be dialable"),
        (NodeSettings, 'listen = "0.0.0.0:7402"', "set address to"),
        (NodeSettings, 'address = "node.example.org:1"', "set listen too"),
        (NodeSettings, "[limits]\nthreads = 0", "threads must be at least 1"),
        (NodeSettings, "[limits]\nthreads = true", "expected 'int', got 'bool'"),
        (NodeSettings, "[limits]\ngpus = [0, 0]", "gpus must be distinct"),
        (NodeSettings, "[limits]\ngpus = [-1]", "gpus must be distinct"),
        (NodeSettings, "[limits]\nmemory = -1", "memory must be at least 0"),
        (NodeSettings, '[policy]\nforbid_stages = ["*"]', "no stage is named '*'"),
        (NodeSettings, "[policy]\nrequire_stages = [{ max = {} }]", "needs the setting 'stage'"),
        (NodeSettings, '[policy]\nsubmitters = ["Ada"]', "not a valid name"),
        (NodeSettings, '[data."../x"]\nsource = "csv:x"', "invalid dataset name"),
        (NodeSettings, '[data."x y"]\nsource = "csv:x"', "invalid dataset name"),
        (NodeSettings, 'data = "csv:hearts.csv"', "expected a table"),
        (NodeSettings, "[policy]\nmax_epsilon = 3", "got a number; write { NAME = 3 }"),
        (NodeSettings, "[policy]\nmax_queries = 100", "got a number; write { NAME = 100 }"),
        (NodeSettings, '[data.x]\nsource = "hearts"', "scheme:location"),
        (NodeSettings, "[data.x\n", "is not TOML"),
        (NodeSettings, "log_format = 'text'\nlog_format = 'text'", "is not TOML"),
    ],
)
def test_invalid_setting_is_reported(kind: type[Any], text: str, expected: str) -> None:
    errors = parse_errors(kind, text)
    assert len(errors) == 1, errors
    assert expected in errors[0]
    assert "geheim" not in errors[0]


def test_wildcard_listen_with_address() -> None:
    hub = parse(HubSettings, 'listen = "0.0.0.0:7400"\naddress = "hub.example.org:443"\n', PATH)
    assert hub.listen.wildcard and str(hub.address) == "hub.example.org:443"


def test_port_zero_is_preserved() -> None:
    assert parse(HubSettings, 'listen = "127.0.0.1:0"', PATH).listen.port == 0


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (NodeSettings, "[polcy]", "line 1: [polcy] the file has no setting 'polcy'; did you mean 'policy'?"),
        (
            NodeSettings,
            '[policy]\naproval = "manual"',
            "line 2: [policy.aproval] the table [policy] has no setting 'aproval'; did you mean 'approval'?",
        ),
        (
            HubSettings,
            "[limits]\nmax_runn_time = 3",
            "line 2: [limits.max_runn_time] the table [limits] has no setting 'max_runn_time'; did you",
        ),
        (NodeSettings, "[data.x]\ntest = 0.2", "line 1: [data.x] the table [data.x] needs the setting 'source'"),
        (NodeSettings, "limits = 3", "line 1: [limits] expected a table, got a number"),
    ],
)
def test_error_names_toml_table_not_class(kind: type[Any], text: str, expected: str) -> None:
    (error,) = parse_errors(kind, text)
    assert error.startswith(expected)


def test_relative_paths_resolve_against_config_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/node.toml").write_text('[data.x]\nsource = "csv:../x.csv"\n')
    monkeypatch.chdir(tmp_path)
    source = load_node("etc/node.toml").data["x"].source
    monkeypatch.chdir("/")
    assert Path(source.removeprefix("csv:")).resolve() == (tmp_path / "x.csv").resolve()


def test_unreadable_file_gives_one_line_error(tmp_path: Path) -> None:
    (tmp_path / "bytes.toml").write_bytes(b"\xff\xfe\x80")
    for name in ("absent.toml", "bytes.toml", "."):
        for load in (load_node, load_hub):
            with pytest.raises(ConfigError) as caught:
                load(tmp_path / name)
            assert "\n" not in str(caught.value) and str(tmp_path) in str(caught.value)


values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.slow
@given(
    st.sampled_from([NodeSettings, HubSettings]),
    st.dictionaries(
        st.sampled_from(
            ["data", "policy", "limits", "listen", "address", "metrics_listen", "log_format", "certificates", "x"]
        ),
        values
        | st.dictionaries(
            st.sampled_from(
                [
                    "require_stages",
                    "memory",
                    "max_run_time",
                    "gpus",
                    "protocols",
                    "hub",
                    "data",
                    "allowed_imports",
                    "approval",
                ]
            ),
            values,
        ),
    ),
)
def test_arbitrary_table_parses_or_raises_config_error(kind: type[Any], table: dict[str, Any]) -> None:
    """Any TOML table either parses or raises ConfigError."""
    from unittest.mock import patch

    with patch("hansa.deployment.machine.settings.tomllib.loads", return_value=table), suppress(ConfigError):
        assert is_dataclass(parse(kind, "", PATH))
