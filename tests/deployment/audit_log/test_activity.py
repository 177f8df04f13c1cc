"""Filters and totals over an audit log, against a plain scan of its records; and ``hansa audit``'s use of them."""

from __future__ import annotations

import json
import random
from itertools import product
from pathlib import Path

import pytest

pytest.importorskip("cryptography")

from hansa.cli import main
from hansa.deployment.audit_log import reader
from hansa.deployment.audit_log.activity import Filter, LogIndex, RunLabel
from hansa.deployment.audit_log.sentences import _TEMPLATES, describe_record
from hansa.deployment.audit_log.writer import AuditLog
from hansa.errors import ConfigError

RUNS = {"aa11": ("pilot", "hub"), "ab22": ("main\x1b[2J", "lund")}
"""The name and the server's machine, by run ID."""
LONG = "one party's model update, its number of examples and its training metrics, " * 3


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a home whose log spans the first four days of 1970."""
    folder, rng, now = tmp_path_factory.mktemp("home"), random.Random(0), [0.0]
    with AuditLog(folder / "audit.log", lambda: now[0], durable=False) as log:
        for run, (name, server) in RUNS.items():
            log.append(
                "asked", run=run, plan="0" * 64, name=name, submitter="ada", data="hearts", hosts={"server": server}
            )
        for number in range(80):
            now[0] = number * 4000.0
            run, receiver = rng.choice([*RUNS]), rng.choice(["server", "oslo", "observer"])
            tag = rng.choice(["hansa.contribution/1", "hansa.scores/2"])
            log.sent(run=run, receiver=receiver, tag=tag, discloses=LONG, bytes=rng.randrange(10**7))
    return folder


def test_filters_equal_a_scan(home: Path) -> None:
    records, index = list(reader.records(home / "audit.log")), LogIndex()
    for record in records:
        index.add(record.kind, record.time, record.fields)
    assert [tuple(total) for total in index.sum_transfers(Filter())] == [
        (flow.run, flow.receiver, flow.tag, flow.discloses, flow.messages, flow.bytes)
        for flow in reader.summary(home / "audit.log")
    ]
    by_run = {"a": {*RUNS}, "ab": {"ab22"}, "pilot": {"aa11"}, "b": set()}
    for run, machine, (since, until) in product(by_run, ("hub", "lund", "oslo"), (("01", "04"), ("02", "02"))):
        expected = [
            record
            for record in records
            if record.fields.get("tag") == "hansa.scores/2" and record.fields["run"] in by_run[run]
            and {"server": RUNS[record.fields["run"]][1], "observer": "hub"}.get(record.fields["receiver"], "oslo") == machine
            and since <= record.time[8:10] <= until
        ]  # fmt: skip
        wanted = Filter(run, machine, "scores", f"1970-01-{since}", f"1970-01-{until}")
        assert index.select(wanted).tolist() == [record.n - 1 for record in expected]
        assert sum(total.bytes for total in index.sum_transfers(wanted)) == sum(r.fields["bytes"] for r in expected)
    with pytest.raises(ConfigError, match="write YYYY-MM-DD"):
        Filter(since="yesterday")


@pytest.mark.parametrize("value", [None, "", "\x1b[2J\n", 7, [{}], {"a": []}])
def test_tampered_fields_still_give_one_printable_sentence(value: object) -> None:
    names = (
        "run",
        "by",
        "bytes",
        "receiver",
        "plan",
        "epsilon",
        "answers",
        "data",
        "submitter",
        "hosts",
        "reason",
        "code",
    )
    for kind in (*_TEMPLATES, "unknown"):
        fields = dict.fromkeys(names, value)
        LogIndex().add(kind, "", fields)
        assert describe_record(kind, fields, RunLabel()).isprintable()


@pytest.mark.parametrize("columns", [60, 80, 200])
def test_commands_filter_and_fit_the_terminal(home: Path, columns: int, capfd, monkeypatch) -> None:
    def audit(*words: str) -> str:
        with pytest.raises(SystemExit) as stopped:
            main(["audit", *words, "--home", str(home)])
        assert not stopped.value.code
        return capfd.readouterr().out

    monkeypatch.setenv("COLUMNS", str(columns))
    summary, sentences = audit(), audit("records", "--run", "pilot")
    assert "aa11 'pilot' by ada, 1970-01-01" in summary and "to lund (server)" in summary
    assert "ada asked to use" in sentences and "ab22" not in sentences
    assert all(len(line) <= columns and line.isprintable() for line in (summary + sentences).splitlines())
    totals = json.loads(audit("--receiver", "lund", "--kind", "scores", "--since", "1970-01-02", "--json"))
    assert [(total["run"], total["receiver"], total["submitter"]) for total in totals] == [("ab22", "server", "ada")]
