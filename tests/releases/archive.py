"""Builds the ``stored.tar.xz`` of a new release: its runs, its homes, and the files that commands write."""

from __future__ import annotations

import io
import json
import sys
import tarfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.releases.archive_federation import store_federation, store_invitation
from tests.releases.archive_runs import COLUMNS, ROUNDS, ROWS, SOFTMAX, make_plan, store_runs, write_inputs
from tests.releases.harness import ROOT, Table, ask_json, run_command, scratch_folder, write_text

MARKERS: Final = {
    "runs/fedavg/status.json": b"hansa.run/1",
    "runs/fedavg/manifest.json": b"hansa.run-manifest/2",
    "runs/fedavg/metrics.jsonl": b"hansa.metrics/1",
    "runs/fedavg/states.bin": b"hansa.states/2",
    "runs/fedavg-interrupted/checkpoint.bin": b"hansa.checkpoint/3",
    "runs/quarantine/metrics.jsonl": b"in quarantine",
    "files/preprocessor.safetensors": b"hansa.model/2",
    "runs/scales/model.safetensors": b"hansa.model/3",
    "runs/whole_notes/model.safetensors": b"hansa.model/4",
    "runs/bends/model.safetensors": b"hansa.model/5",
    "runs/estimated_clip/plan.toml": b"adaptive_clip",
    "runs/fleet/plan.toml": b"verify_norms = true",
    "runs/private_setup/codebook.toml": b"range",
    "runs/assessed_trees/plan.toml": b"adaptive_bins = true",
    "runs/proposed_trees/plan.toml": b"propose_trees = true",
    "runs/refitted_trees-interrupted/checkpoint.bin": b"hansa.refit-state/1",
    "runs/refitted_softmax-interrupted/checkpoint.bin": b"hansa.refit-state/1",
    "runs/keyed_secureboost/plan.toml": b'split_key = "auto"',
    "runs/weighted_sum-interrupted/plan.toml": b'split_key = "site+content"',
    "runs/weighted_sum/metrics.jsonl": b'"notes"',
    "runs/network/plan.toml": b"channels_last = true",
    "runs/shared_noise/plan.toml": b'noise = "shared"',
    "runs/non_negative/model.safetensors": b"non_negative",
    "runs/hazards/model.safetensors": b"names_hazard",
    "runs/scorecard/plan.toml": b"oblivious_transfer = true",
    "homes/north/identity/hub.json": b'"defaults"',
    "files/model.enc": b"age-encryption.org/v1",
    "homes/hub/identity/format": b"hansa.home/1",
    "homes/north/identity/format": b"hansa.home/2",
}
"""What each sample is there to cover. A release that changes a format must update this table."""


def write_archive(file: Path) -> None:
    """Store a sample of everything in ``file``; its ``expected.json`` holds what the current code finds in the sample."""
    with scratch_folder() as folder:
        sys.path.insert(0, str(folder))
        write_inputs()

        expected = {}
        # One process checks several releases, so each needs its own name for the model's module.
        expected["runs"] = store_runs(module=f"net_{file.parent.name}")
        expected["federation"], address = store_federation()
        store_invitation(address)
        expected["commands"] = _store_plan_inputs() + _store_search() + _store_grid()
        expected["commands"] += _store_model_files() + _store_audit_files() + _store_payouts()
        write_text("expected.json", json.dumps(expected))

        for name, marker in MARKERS.items():
            assert marker in Path(name).read_bytes(), f"{name} has no marker {marker!r}"
        pack(file, sorted(Path().iterdir()))


def pack(file: Path, paths: Iterable[Path]) -> None:
    """Write files of the working directory into an archive, without anything that names this machine."""
    machine_paths = [str(path).encode() for path in (Path.cwd(), ROOT, sys.prefix, sys.base_prefix)]

    def anonymize(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if "__pycache__" in member.name:
            return None
        if member.isfile():
            content = Path(member.name).read_bytes()
            assert not any(path in content for path in machine_paths), f"{member.name} holds a path of this machine"
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    # In memory, so that a failure leaves no partial archive to be taken for the recording.
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as archive:
        for path in paths:
            archive.add(path, filter=anonymize)
    file.write_bytes(packed.getvalue())


# Each function below stores files, and returns commands that read them, with the answers that they must give.


def _record_answer(*words: str) -> Table:
    return {"words": list(words), "answer": ask_json(*words)}


def _store_plan_inputs() -> list[Table]:
    """Store a partition and a model file, and plans that start from them or from earlier runs."""
    run_command("partition", "fedavg.toml", "partition")
    Path("files").mkdir()
    run_command("export", "runs/fedavg", "files/initial.safetensors")

    further = '[inputs]\nmodel = "run:ditto"\nhistory = "run:ditto"\n'
    plans = {
        "partitioned.toml": make_plan("fedavg", ROUNDS, SOFTMAX, '[data]\nsource = "partition:partition"\n'),
        "further.toml": make_plan("ditto", ROUNDS, SOFTMAX, further, ROWS),
        "from-file.toml": make_plan(
            "fedavg", ROUNDS, SOFTMAX, '[inputs]\nmodel = "file:files/initial.safetensors"\n', ROWS
        ),
        "from-noised.toml": make_plan("fedavg", ROUNDS, SOFTMAX, '[inputs]\nmodel = "run:gaussian"\n', ROWS),
        "joint.toml": make_plan("joint_prediction", "", '[inputs]\nmodel = "run:shared_regression"\n', COLUMNS),
    }
    for name, text in plans.items():
        write_text(name, text)
    return [{"words": ["simulate", name], "answer": {"status": "completed"}} for name in plans]


def _store_search() -> list[Table]:
    space = '[search.space]\n"learner.optimizer.learning_rate" = { low = 0.01, high = 1.0 }\n'
    write_text("search.toml", make_plan("fedavg", "rounds = 2\ncohort = 3", SOFTMAX, ROWS, space))

    # The second call finds the trials of the first.
    command = ("tune", "search.toml", "--trials", "2", "--out", "search")
    run_command(*command)
    answer = _record_answer(*command)

    Path("search/best.toml").unlink()  # it names the data by an absolute path, and each call writes it again
    return [answer]


def _store_grid() -> list[Table]:
    # The second call reuses the runs of the first, although their plan names code.
    command = ("grid", "driver.toml", "--vary", "protocol.rounds=1,2", "--seeds", "1", "--out", "grid")
    run_command(*command)
    return [_record_answer(*command)]


def _store_model_files() -> list[Table]:
    """Store signed, encrypted and watermarked models, and one that carries a preprocessor."""
    address = ask_json("model", "key", "files/key")["address"]
    model = "files/model.safetensors"
    run_command("export", "runs/fedavg", model, "--key", "files/key")
    run_command("model", "encrypt", model, "--key", "files/key", "--to", address, "--out", "files/model.enc")
    run_command("watermark", "embed", "fetched/ada", "--key", "files/mark.key", "--out", "files/marked.safetensors")
    run_command("export", "runs/preprocessor", "files/preprocessor.safetensors")

    answers = [
        _record_answer("model", "verify", model, "--from", address),
        _record_answer(
            "model", "decrypt", "files/model.enc", "--key", "files/key", "--from", address, "--out", "plain"
        ),
        _record_answer("watermark", "detect", "files/marked.safetensors", "--key", "files/mark.key"),
        _record_answer("predict", "files/preprocessor.safetensors", "tables/mixed.csv", "--probabilities"),
        _record_answer("predict", "runs/scales/model.safetensors", "tables/untidy/north.csv", "--probabilities"),
        _record_answer("predict", "runs/secure_trees", "tables/untidy/north.csv", "--probabilities"),
        _record_answer("predict", "runs/secureboost", "tables/bank.csv"),
        _record_answer("predict", "runs/assessed_trees", "tables/untidy/north.csv", "--threshold", "0.55"),
        _record_answer("predict", "runs/refitted_trees", "tables/new.csv", "--probabilities", "--best"),
        _record_answer("predict", "runs/scorecard", "tables/bank.csv"),
        _record_answer("predict", "runs/bends", "tables/new.csv", "--probabilities"),
        _record_answer("predict", "runs/hazards", "tables/new.csv"),
        _record_answer("predict", "runs/transfer", "tables/shop.csv", "--probabilities"),
    ]
    Path("plain").unlink()
    return answers


def _store_audit_files() -> list[Table]:
    """Store an exported audit log and an inclusion proof."""
    key = ask_json("audit", "export", "files/log", "--home", "homes/hub")["key"]
    write_text("files/proof", ask_json("audit", "prove", 3, "--home", "homes/hub")["proof"])
    return [
        _record_answer("audit", "verify", "--log", "files/log", "--key", key),
        _record_answer("audit", "verify-proof", "files/proof", "--home", "homes/hub"),
        _record_answer("audit", "head", "--hub", "--home", "homes/north"),
    ]


def _store_payouts() -> list[Table]:
    """Divide a budget by stored credits: those of a simulation, and those that the exported audit log confirms."""
    return [
        _record_answer("payouts", "runs/credits", "--budget", "100"),
        _record_answer("payouts", "fetched/credits", "--budget", "100", "--log", "files/log", "--home", "homes/north"),
    ]
