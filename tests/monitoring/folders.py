"""Helpers that write synthetic run folders, complete or partial."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

PLAN = """name = "digits"
seed = 7

[protocol]
name = "fedavg"
rounds = 3

[[aggregation]]
name = "clip"
clip_norm = 10.0

[[aggregation]]
name = "mean"
"""


def record(round: int, metrics: Mapping[str, Any], **more: Any) -> dict[str, Any]:
    return {"round": round, "metrics": metrics, "parties": {}, "note": "", "time": 0.0, "seconds": 0.5, **more}


def write(
    folder: Path,
    records: Sequence[Mapping[str, Any]] = (),
    plan: str = PLAN,
    status: Mapping[str, Any] | None = None,
    traffic: Mapping[str, Any] | None = None,
) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "metrics.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    (folder / "plan.toml").write_text(plan)
    fields = {"status": "completed", "cause": "", "name": "digits", **(status or {})}
    (folder / "status.json").write_text(json.dumps(fields))
    if traffic is not None:
        (folder / "messages.json").write_text(json.dumps(traffic))
    return folder


CURVE = [record(0, {"test_accuracy": 0.1, "test_loss": 2.3}), record(1, {"test_accuracy": 0.5, "test_loss": 1.0})]


def write_sweep(folder: Path, runs: int) -> None:
    """Write runs whose final accuracy rises with their number, and whose best accuracy falls."""
    for n in range(runs):
        curve = [
            record(r, {"test_accuracy": a, "test_loss": 1 - a}) for r, a in enumerate((0.0, 0.9 - n / 1e3, n / 1e3))
        ]
        status = {"status": "failed" if n % 10 == 0 else "completed", "began": 1.7e9 + n}
        write(folder / f"run-{n}", curve, PLAN.replace("seed = 7", f"seed = {n % 3}"), status)


def write_run_named(folder: Path, name: str) -> Path:
    """Write a run folder that uses ``name`` for every string field."""
    parties = {name: {name: 0.5, "accuracy": 0.5, "examples": 3}, "other": {"accuracy": 1.0, "examples": 2}}
    metrics: dict[str, Any] = {name: 1.0, f"test_{name}": 0.5}
    records = [
        record(0, metrics, note=name, parties=parties),
        record(1, {name: 2.0, f"test_{name}": None}, note=name, parties=parties, time=3.0),
    ]
    message = {"receiver": name, "senders": name, "message": name, "discloses": name, "models": 1}
    plan = {"protocol": {"name": name}, "learner": {"model": name}, "data": {"source": name}, name: name}
    statement = {
        "method": name,
        "model": name,
        "disclosures": [message],
        "protections": [[name, name]],
        "guarantee": name,
        "threats": [name],
        "settings": plan,
    }
    status = {
        "status": name,
        "cause": name,
        "remedy": name,
        "name": name,
        "digest": name,
        "failures": {name: name},
        "baselines": {name: {name: 1.0}, "central": {name: 0.5}},
        "settings": {name: {name: name}, "owner": name},
        "members": {name: name, f"{name}2": ""},
        "statement": statement,
    }
    write(folder, records, plan=name.replace("\x00", ""), status=status, traffic={name: {"messages": 1, "bytes": 2}})
    (folder / "environment.json").write_text('{"system": "</pre><script>"}')
    return folder
